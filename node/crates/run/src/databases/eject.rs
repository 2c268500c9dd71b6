//! Replaces the link at an app's path with an ordinary file.

use super::import::{check_import_not_lost, roll_back};
use super::links::{remove_with_journals, replace_link};
use super::paths::{AppPath, IMPORT_SUFFIX, follow};
use super::source::{ORIGINAL_SUFFIX, are_same, check_unused, has_content, journal, set_journal};
use super::{Databases, POLL_INTERVAL};
use anyhow::{Context as _, bail, ensure};
use quire_node_engine::db::storage::creation;
use quire_node_server::backup::stop::Stop;
use quire_node_util::files::{beside, remove_if_there};
use quire_vfs::shim::reads::ReadLevel;
use rusqlite::backup::Backup;
use rusqlite::{Connection, OpenFlags};
use std::fs::File;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

/// SQLite's error code if the node can't currently guarantee a read's consistency level (`SQLITE_IOERR_SHMLOCK`).
const READ_UNCONFIRMED: i32 = 5130;

impl Databases {
    /// Opens a database for a linearizable read, waiting until a majority of nodes is up.
    fn open_linearizable(&self, database: &Path, stop: &Stop) -> anyhow::Result<Connection> {
        let mut is_reported = false;
        loop {
            let found = self.open(database, None, ReadLevel::Linearizable)?;
            match has_content(&found) {
                Ok(_) => return Ok(found),
                Err(error) if error.sqlite_extended_error_code() == Some(READ_UNCONFIRMED) => {
                    if !std::mem::replace(&mut is_reported, true) {
                        note!("{}", super::no_majority_to_eject());
                    }
                }
                Err(error) => return Err(error.into()),
            }
            if let Some(why) = stop.reason() {
                bail!("{}; {why}", super::NO_MAJORITY);
            }
        }
    }

    /// Whether an ordinary file has the content of a database, as after `--eject`.
    pub(crate) fn is_copy(&self, file: &Path, name: &str) -> bool {
        let compare = || {
            let copy = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
            anyhow::Ok(self.connect_if_exists(name)?.is_some_and(|database| are_same(&copy, &database)))
        };
        file.is_file() && !file.is_symlink() && compare().unwrap_or(false)
    }

    /// Replaces the link at an app's path with an ordinary file that has the database's content. With `is_local`, that
    /// is the content of this node's replica, however old.
    pub(crate) fn eject(&self, file: &Path, is_local: bool, stop: &Stop) -> anyhow::Result<()> {
        let (link, database) = match follow(file)? {
            AppPath::Ordinary(file) if !file.exists() => {
                bail!("there is no such link; to write a database to this path, use quire backup")
            }
            AppPath::Ordinary(file) => {
                note!("{} is not a replicated database; nothing to eject", file.display());
                return Ok(());
            }
            AppPath::Interrupted { link, .. } => return roll_back(&link),
            AppPath::Replicated { link: Some(link), database } => (link, database),
            AppPath::Replicated { .. } => {
                bail!("this is the replicated database itself; copy it with quire backup")
            }
        };
        self.check_same_node(&database)?;
        if !self.exists_in_cluster(&database)? {
            check_import_not_lost(&link, false)?;
            ensure!(
                creation::is_guarded(&database),
                "the cluster has no database {}: its data directory may be lost, or not mounted. If the database was \
                 dropped, remove this link",
                database.file_stem().unwrap_or_default().display()
            );
            creation::remove_guard(&database)?;
            std::fs::remove_file(&link)?;
            note!("{} linked to a database that was never created; removed the link", link.display());
            return Ok(());
        }
        let from = match is_local {
            true => self.open(&database, None, ReadLevel::Local)?,
            false => self.open_linearizable(&database, stop)?,
        };
        check_import_not_lost(&link, has_content(&from)?)?;
        let check_unused = || check_unused(&database.metadata()?, Some(&self.lock.metadata()?));
        check_unused()?;
        let (new, original_path) = (beside(&link, ".quire-undo"), beside(&link, ORIGINAL_SUFFIX));
        export_to_file(&from, &new, &original_path)
            .with_context(|| format!("can't write {}", new.display()))?;
        // An app that has opened the database since the last check would keep writing to the replicated one.
        check_unused()?;
        replace_link(&link, &new)?;
        remove_if_there(&beside(&link, IMPORT_SUFFIX))?;
        if original_path.exists() {
            remove_with_journals(&original_path)?;
            note!("removed {}, the file as it was before its import", original_path.display());
        }
        let name = database.file_stem().unwrap_or_default().display();
        note!(
            "{} is an ordinary file with the content of {name} now. The cluster still has that database; \
             quire db drop {name} --force removes it",
            link.display()
        );
        Ok(())
    }
}

/// Writes the content of a database to a new file, with the permissions and the journal mode of the original.
fn export_to_file(from: &Connection, file: &Path, original: &Path) -> anyhow::Result<()> {
    // A killed attempt may have left this file.
    remove_with_journals(file)?;
    let mut to = Connection::open(file)?;
    Backup::new(from, &mut to)?.run_to_completion(i32::MAX, POLL_INTERVAL, None)?;
    to.pragma_update(None, "journal_mode", "DELETE")?;
    drop(to);
    if let Ok(found) = original.metadata() {
        set_journal(file, &journal(&Connection::open(original)?)?)?;
        std::fs::set_permissions(file, found.permissions())?;
        // Only root may change the owner; other users keep the file as their own.
        let _ = chown(file, Some(found.uid()), Some(found.gid()));
    }
    Ok(File::open(file)?.sync_all()?)
}
