//! Reads what earlier leaders have archived of each database, so that one database's trouble with the store doesn't stop
//! the uploads of the others.
//!
//! | a database's newest file | meanwhile | at the database's next commit |
//! |---|---|---|
//! | is corrupt, or in cold storage | it is reported, and checked again | the database gets a new snapshot |
//! | is refused by the store | the same | the database is [stalled](super::queue) until the file can be read |

use super::error::UploaderError;
use super::lineage::{check_file, check_files};
use super::{DatabaseState, Uploader};
use crate::node::archived::ShutdownPhase;
use quire_node_archive::ArchiveError;
use quire_node_archive::compaction::remove_truncated;
use quire_node_archive::format::chain::{ArchiveFiles, File, SNAPSHOT, header};
use quire_node_archive::store::Archive;
use quire_node_core::command::DbId;
use quire_node_core::cursor::Cursor;
use std::time::Duration;
use tokio::time::sleep;
use tracing::warn;

/// How often an unreadable file is read again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A database's newest file or snapshot, which can't be read.
#[derive(Debug)]
pub(super) struct UnreadableFile {
    pub(super) file: File,
    pub(super) why: ArchiveError,
}

impl DatabaseState {
    /// The unreadable file, unless it is only a snapshot that later files follow.
    pub(super) fn unreadable_newest(&self) -> Option<&UnreadableFile> {
        self.unreadable.as_ref().filter(|it| it.file.level != SNAPSHOT || it.file.max >= self.archived)
    }
}

/// What the archive has of a database.
struct Inventory {
    files: ArchiveFiles,
    /// The last entry of its files before any gap.
    archived: u64,
    /// The last entry and the time of its newest LTX file.
    newest: Option<(u64, u64)>,
    /// Whether that file is corrupt or cold.
    is_lost: bool,
}

/// Lists the files of a database that the manifest has up to entry `recorded`.
async fn list(archive: &Archive, name: &str, id: DbId, recorded: u64) -> Result<Inventory, ArchiveError> {
    let folder = archive.of(name);
    let mut files = folder.list().await?;
    if archive.is_directory() {
        remove_truncated(&folder, &mut files, recorded).await?;
    }
    // Files up to the database's creation belong to an earlier database of that name. An upload has two files, and the
    // second may be missing.
    let complete = files.last_contiguous_index(recorded, id.0);
    let archived = if complete > recorded.max(id.0) { complete } else { recorded };
    // Files after a gap can't be used.
    let usable = files.newest().unwrap_or_default();
    let last = files.ltx.iter().rfind(|file| file.max <= usable && archived > 0).copied();
    let mut found = Inventory { files, archived, newest: None, is_lost: false };
    if let Some(last) = last {
        match header(&folder, &last).await {
            Err(why) if why.is_lost() => found.is_lost = true,
            header => found.newest = Some((last.max, header?.time)),
        }
    }
    Ok(found)
}

impl Uploader<'_> {
    /// Before a database's first entry, at `index`: finds the files that an earlier leader uploaded after its last write
    /// of the manifest.
    pub(super) async fn find_unrecorded_files(&mut self, id: DbId, index: u64) -> Result<(), UploaderError> {
        let is_stalled = self.is_stalled(id);
        let Some(state) = self.states.get_mut(&id).filter(|state| !state.has_listed_files && !is_stalled)
        else {
            return Ok(());
        };
        let (name, recorded) = (state.name.clone(), state.archived);
        let found = match state.unreadable_newest().is_some_and(|file| !file.why.is_lost()) {
            true => None,
            false => self.archive.unless_failing(list(self.archive, &name, id, recorded)).await.ok(),
        };
        let Some(found) = found else {
            let (node, archive) = (self.node.clone(), self.archive.clone());
            self.stall_until(id, index, async move {
                match list(&archive, &name, id, recorded).await?.files.last_file() {
                    Some(file) => check_file(&node, archive.of(&name), file).await,
                    None => Ok(()),
                }
            });
            return Ok(());
        };
        if state.unreadable_newest().is_some() {
            state.unreadable = None;
        }
        if found.archived > recorded {
            state.cursor = Cursor::new(found.archived);
            (state.archived, state.sent) = (found.archived, found.archived);
        }
        (state.has_listed_files, state.newest) = (true, found.newest.unwrap_or(state.newest));
        self.node.archive().update(|status| status.newest_time = status.newest_time.max(state.newest.1));
        if found.files.newest().unwrap_or_default() < state.archived || found.is_lost {
            warn!(
                database = name,
                is_unreadable = found.is_lost,
                "files are missing from the archive; continuing with a full snapshot"
            );
            self.snapshot_after_gap(id).await?;
        }
        Ok(())
    }

    /// Describes the first database that has an unreadable file, and checks that file again from time to time.
    pub(super) fn poll_unreadable(&mut self) -> Result<Option<String>, UploaderError> {
        while let Some(done) = self.rechecks.try_join_next() {
            let (id, unreadable) = done?;
            if let Some(state) = self.states.get_mut(&id).filter(|state| state.unreadable.is_some()) {
                state.unreadable = unreadable?;
                self.recheck_delay = state.unreadable.as_ref().map_or(Duration::ZERO, |_| RECHECK_INTERVAL);
                if state.unreadable.is_none() {
                    // The file may have been deleted instead of repaired.
                    (self.next_survey_at, self.next_idle_survey_at) =
                        (self.maintained_at, self.maintained_at);
                }
            }
        }
        let first = self.states.iter().find_map(|(id, it)| Some((*id, &it.name, it.unreadable.as_ref()?)));
        let is_running = self.node.archive().shutdown_phase() == ShutdownPhase::Running;
        let Some((id, name, UnreadableFile { file, why })) = first.filter(|_| is_running) else {
            return Ok(None);
        };
        if self.rechecks.is_empty() {
            let (node, archive, delay) = (self.node.clone(), self.archive.clone(), self.recheck_delay);
            let newest = vec![(name.clone(), *file)];
            self.rechecks.spawn(async move {
                sleep(delay).await;
                (id, check_files(&node, &archive, newest).await.map(|found| found.into_values().next()))
            });
        }
        let advice = if why.is_lost() { ". Its next commit uploads a new snapshot" } else { "" };
        Ok(Some(format!("{name} can't be restored: {why}{advice}")))
    }
}
