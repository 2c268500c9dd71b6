//! `quire restore --archive URL --into` loads databases from an archive into a cluster. With `--all`, it
//! restores every database of a lost cluster.
//!
//! The command skips a database that is already in the requested state, so an interrupted restore can be run again.

use super::archive::{ArchiveSource, check_all_restored, restore_each};
use super::cleanup::{CleanupGuard, private_directory};
use super::restore::{confirm_replace, report};
use crate::args::RestoreArgs;
use anyhow::{Context as _, ensure};
use quire_node_archive::ArchiveError;
use quire_node_archive::history::view::HistoricalView;
use quire_node_client::Client;
use quire_node_client::database::databases;
use quire_node_client::upload::{StableFile, load};
use quire_node_util::journal_mode::{JournalMode, set_journal};
use quire_node_util::user_files::Privacy;
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::page_hash;
use serde_json::Value;
use std::io::{ErrorKind, Read as _};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use tokio::task::spawn_blocking;

/// Fields of the first page that SQLite changes in a copy: the change counter, the schema cookie, and the version of
/// the SQLite that last wrote the file.
const VOLATILE_FIELDS: [std::ops::Range<usize>; 3] = [24..28, 40..44, 92..100];

impl ArchiveSource {
    pub(super) fn restore(
        &self,
        args: &RestoreArgs,
        names: &[String],
        replaces: bool,
        cleanup: &CleanupGuard,
    ) -> anyhow::Result<ExitCode> {
        let client = Client::with(&args.client)?;
        if replaces {
            confirm_replace(args.confirm, &client, names.iter())?;
        }
        let directory = private_directory("quire-")?;
        cleanup.track(directory.path());
        let (done, failed) =
            restore_each(names, |name| self.load(&client, name, replaces, directory.path()))?;
        report(&done, args.client.json);
        check_all_restored(&failed)
    }

    /// Loads one database. Returns `None` if the cluster has the requested state already.
    fn load(
        &self,
        client: &Client,
        name: &str,
        replaces: bool,
        directory: &Path,
    ) -> anyhow::Result<Option<Value>> {
        let has_content = |database: &Value| database["name"] == name && database["pages"].as_u64() > Some(1);
        if databases(client)?.iter().any(has_content) {
            if self.has_state(client, name)? {
                eprintln!("{name} is already in the requested state");
                return Ok(None);
            }
            ensure!(replaces, "{name} has other content, and was not restored; overwrite it with --force");
        }
        let file = directory.join(format!("{name}.db"));
        self.restore_one(name, &file, Privacy::Private).map_err(|why| match why.downcast_ref() {
            Some(ArchiveError::Io { error, .. }) if error.kind() == ErrorKind::StorageFull => why.context(
                "the temporary directory is too small for the restore; name a larger one with TMPDIR",
            ),
            _ => why,
        })?;
        let loaded = load(client, StableFile::open(&file)?, name, replaces);
        quire_node_util::user_files::remove(&file)?;
        loaded.map(Some)
    }

    /// Whether a database of the cluster has the requested state. Reads only the first page from the archive and from
    /// the cluster.
    fn has_state(&self, client: &Client, name: &str) -> anyhow::Result<bool> {
        let find = async {
            let view = Arc::new(HistoricalView::find(&self.archive.of(name), self.point_of(name)).await?);
            let reader = view.clone();
            let first_page =
                spawn_blocking(move || reader.image(PageNo(1))).await.map_err(std::io::Error::other);
            Ok::<_, anyhow::Error>((view, first_page??))
        };
        // Ignore archive errors here: the restore reports them.
        let Ok((view, first_page)) = self.runtime.block_on(find) else { return Ok(false) };
        let Some(checksum) = view.checksum else { return Ok(false) };
        let mut first_page = first_page.to_vec();
        set_journal(&mut first_page, JournalMode::Wal);

        let response = client.download(&format!("/db/backup?db={name}&fmt=binary&raw"))?;
        let header = |key: &str| response.headers().get(key)?.to_str().ok().map(str::to_owned);
        let cluster_checksum =
            header("x-quire-checksum").and_then(|text| u64::from_str_radix(&text, 16).ok());
        let cluster_checksum = cluster_checksum.context("the node didn't send the database's checksum")?;
        if header("x-quire-size") != Some(view.size().to_string()) {
            return Ok(false);
        }
        let mut current = vec![0; first_page.len()];
        response.into_body().into_reader().read_exact(&mut current)?;
        Ok(fingerprint(checksum.0, first_page) == fingerprint(cluster_checksum, current))
    }
}

/// A fingerprint that is equal for a database and its backup: the checksum of all pages but the first, and the first
/// page without its volatile fields.
fn fingerprint(checksum: u64, mut first_page: Vec<u8>) -> (u64, Vec<u8>) {
    let other_pages = checksum ^ page_hash(PageNo(1), &first_page);
    VOLATILE_FIELDS.into_iter().for_each(|range| first_page[range].fill(0));
    (other_pages, first_page)
}
