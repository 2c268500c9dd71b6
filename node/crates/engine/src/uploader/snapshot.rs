//! Uploads full snapshots: when the archive starts, after a gap, and when much has changed.
//!
//! A database that is unreadable, because it is corrupt or a stalled app blocks it, doesn't delay the others. Its
//! snapshot is retried later. Until then its log entries are skipped, as the snapshot will contain them.

use super::error::UploaderError;
use super::upload::upload_snapshot;
use super::{DatabaseState, Uploader};
use crate::db::database::Database;
use crate::db::database::view::View;
use quire_node_archive::format::chain::SNAPSHOT;
use quire_node_archive::{ArchiveError, compaction};
use quire_node_core::command::DbId;
use quire_node_util::backoff::doubled;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

/// Timeout for a database to open and publish its entries.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// The backoff between attempts to read a database.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(15);
/// The retry delay for a failed snapshot of a database that can be restored without it.
const OPTIONAL_SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(600);

/// Why a database can't be read for a snapshot.
#[derive(Debug, thiserror::Error)]
enum UnreadableError {
    #[error("timed out waiting for the replica to catch up; an app or the disk is blocking it")]
    Timeout,
    #[error("it is being replayed from the log; archiving starts after that")]
    Replaying,
    #[error("{0}")]
    Fenced(String),
    #[error(transparent)]
    Open(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Task(#[from] tokio::sync::oneshot::error::RecvError),
}

/// A snapshot that is postponed because its database could not be read.
#[derive(Debug)]
pub(super) struct DeferredSnapshot {
    pub(super) name: String,
    retry_at: Instant,
    backoff: Duration,
    pub(super) why: String,
}

/// The result of a snapshot's upload.
pub(super) struct SnapshotUpload {
    id: DbId,
    index: u64,
    done: Result<u64, UploaderError>,
}

/// Whether the failure of a snapshot says nothing about the store, so that the other databases' uploads can go on.
fn is_limited_to_upload(error: &UploaderError) -> bool {
    use ArchiveError::{Encrypt, Flush, PartsLost, Task};
    match error {
        UploaderError::Snapshot { .. } | UploaderError::Thread(_) => true,
        UploaderError::Archive(error) => matches!(error, Encrypt(_) | Flush(_) | PartsLost(_) | Task(_)),
        _ => false,
    }
}

impl Uploader<'_> {
    /// Snapshots all databases, and continues from there.
    pub(super) async fn snapshot_all(&mut self) -> Result<(), UploaderError> {
        if !self.flush(|_| true).await? {
            return Err(UploaderError::Purged);
        }
        self.next = self.node.dispatched_index() + 1;
        self.states.clear();
        for known in self.node.registry().manifest_entries() {
            self.snapshot_or_defer(known.database.id, &known.database.name).await;
        }
        Ok(())
    }

    /// Snapshots a database whose archived files have a gap.
    pub(super) async fn snapshot_after_gap(&mut self, id: DbId) -> Result<(), UploaderError> {
        if !self.flush(|other| other == id).await? {
            return Ok(());
        }
        let Some(state) = self.states.remove(&id) else { return Ok(()) };
        self.node.archive().update(|status| status.gaps += 1);
        self.snapshot_or_defer(id, &state.name).await;
        Ok(())
    }

    /// Snapshots the databases that a verification has found damaged. Each counts as damaged until that has succeeded.
    pub(super) async fn repair_damaged(&mut self) -> Result<(), UploaderError> {
        let node = self.node;
        for name in node.archive().status().unwrap_or_default().damaged.into_keys() {
            let id = node.registry().id_of(&name);
            let state = id.and_then(|id| self.states.get(&id));
            // A database that was dropped or is empty gets no snapshot.
            let Some(id) = id.filter(|_| state.is_none_or(|state| state.archived > 0 || !state.has_base))
            else {
                node.archive().update(|status| _ = status.damaged.remove(&name));
                continue;
            };
            // A running snapshot may be older than the bad file.
            if state.is_some_and(|state| state.is_uploading_snapshot) {
                continue;
            }
            node.archive().update(|status| _ = status.damaged.insert(name.clone(), true));
            if state.is_some() {
                warn!(database = name, "the archive has a bad file; continuing with a full snapshot");
                self.snapshot_after_gap(id).await?;
            }
        }
        Ok(())
    }

    /// Starts uploading a snapshot of a database, or schedules a retry.
    pub(super) async fn snapshot_or_defer(&mut self, id: DbId, name: &str) {
        let view = self.open_view(id).await;
        let Err(why) =
            view.map(|view| view.map(|(database, view)| self.spawn_snapshot_upload(id, &database, view)))
        else {
            self.delayed.remove(&id);
            return;
        };
        self.defer(id, name, why.to_string());
    }

    fn defer(&mut self, id: DbId, name: &str, why: String) {
        let previous = self.delayed.remove(&id);
        if self.node.registry().contains(id) && previous.as_ref().is_none_or(|previous| previous.why != why) {
            warn!(database = name, "can't read the database for a snapshot: {why}");
        }
        let backoff = previous.map_or(MIN_BACKOFF, |previous| doubled(previous.backoff, MAX_BACKOFF));
        let retry_at = Instant::now() + backoff;
        self.delayed.insert(id, DeferredSnapshot { name: name.to_owned(), retry_at, backoff, why });
    }

    /// Opens a database, and waits until it has published all its entries, so that later entries follow without a gap.
    /// Returns `None` if the database was dropped.
    async fn open_view(&self, id: DbId) -> Result<Option<(Arc<Database>, View)>, UnreadableError> {
        let ready = async {
            let database =
                self.node.registry().open(id).await.map_err(|error| UnreadableError::Open(error.into()))?;
            if let Some(database) = &database {
                database.wait_until_fresh().await;
            }
            Ok(database)
        };
        let ready: Result<_, UnreadableError> =
            timeout(OPEN_TIMEOUT, ready).await.map_err(|_| UnreadableError::Timeout)?;
        let Some(database) = ready? else { return Ok(None) };
        if let Some(why) = database.fenced() {
            return Err(UnreadableError::Fenced(why));
        }
        let owned = database.clone();
        let view = self.node.context().on_thread(move || owned.wait_view()).await?;
        let view = view.map_err(|error| UnreadableError::Open(error.into()))?;
        match view.consistent {
            true => Ok(Some((database, view))),
            false => Err(UnreadableError::Replaying),
        }
    }

    fn spawn_snapshot_upload(&mut self, id: DbId, database: &Arc<Database>, view: View) {
        let last = view.position.index;
        if view.pages == 0 {
            self.states.insert(id, DatabaseState::new(&database.name, last, 0));
            return;
        }
        let time = self.node.machine().commit_clock().time(last);
        let state = self.states.entry(id).or_insert_with(|| DatabaseState {
            has_base: false,
            ..DatabaseState::new(&database.name, last, last)
        });
        let time = state.monotonic_time(last, time);
        if !state.has_base {
            // Later transactions must not get an earlier time than the snapshot.
            state.newest = (last, time);
        }
        state.is_uploading_snapshot = true;
        let (archive, node, database) = (self.archive.clone(), self.node.clone(), database.clone());
        self.snapshots.spawn(async move {
            let done = upload_snapshot(&archive, &node, &database, view, time).await;
            node.archive().update(|status| status.record_upload(*done.as_ref().unwrap_or(&0)));
            SnapshotUpload { id, index: last, done }
        });
    }

    /// Handles finished snapshot uploads, and retries a deferred snapshot that is due.
    pub(super) async fn poll_snapshot_uploads(&mut self) -> Result<(), UploaderError> {
        while let Some(done) = self.snapshots.try_join_next() {
            let SnapshotUpload { id, index, done } = done?;
            let Some(state) = self.states.get_mut(&id) else { continue };
            match done {
                Ok(_) => {
                    info!(database = state.name, index, "archived a full snapshot");
                    (state.has_base, state.is_uploading_snapshot) = (true, false);
                    state.snapshot_not_before = Instant::now();
                    let is_repaired = |name: &String, has_begun: bool| has_begun && *name == state.name;
                    self.node
                        .archive()
                        .update(|status| status.damaged.retain(|name, begun| !is_repaired(name, *begun)));
                    state.unreadable.take_if(|it| it.file.level == SNAPSHOT && it.file.max < index);
                }
                Err(why) if !is_limited_to_upload(&why) => return Err(why),
                // A database that has an earlier snapshot continues without this one.
                Err(why) if state.has_base => {
                    if self.node.registry().contains(id) {
                        warn!(database = state.name, "failed to upload a new snapshot; will retry: {why}");
                    }
                    (state.is_uploading_snapshot, state.snapshot_not_before) =
                        (false, Instant::now() + OPTIONAL_SNAPSHOT_RETRY_DELAY);
                }
                Err(why) => {
                    let name = state.name.clone();
                    if self.flush(|other| other == id).await? {
                        self.states.remove(&id);
                        self.defer(id, &name, why.to_string());
                    }
                }
            }
        }
        let now = Instant::now();
        let due = self.delayed.iter().find(|(_, delayed)| delayed.retry_at <= now);
        if let Some((id, name)) = due.map(|(id, delayed)| (*id, delayed.name.clone())) {
            self.snapshot_or_defer(id, &name).await;
        }
        Ok(())
    }

    /// Starts a new snapshot of a database that needs one: after many changes, so that a restore needs few files, or so
    /// that old states can expire.
    pub(super) async fn start_due_snapshot(&mut self) -> Result<(), UploaderError> {
        if !self.snapshots.is_empty() {
            return Ok(());
        }
        let due =
            self.states.iter_mut().find(|(_, state)| state.needs_snapshot && !state.is_uploading_snapshot);
        let Some((&id, state)) = due else { return Ok(()) };
        state.needs_snapshot = false;
        match self.open_view(id).await {
            Ok(Some((database, view))) => {
                // No later leader has this node's log, so a kill would leave a gap before the snapshot for good.
                if self.node.config().ephemeral {
                    self.read_log().await?;
                    self.flush(|other| other == id).await?;
                }
                if self.states.contains_key(&id) {
                    self.spawn_snapshot_upload(id, &database, view);
                }
            }
            Ok(None) => {}
            // The database's archived files are complete, so the snapshot can wait.
            Err(_) => {
                let state = self.states.get_mut(&id).into_iter();
                state.for_each(|state| {
                    state.snapshot_not_before = Instant::now() + OPTIONAL_SNAPSHOT_RETRY_DELAY
                });
            }
        }
        Ok(())
    }

    /// Uploads tombstones for databases that the cluster no longer has, so that their files can expire.
    pub(super) async fn record_dropped(&mut self, names: Vec<String>) {
        // Read the index first: a database created from now on has a higher index.
        let index = self.node.dispatched_index();
        let (Some(_), false) = (self.node.settings().get(|shared| shared.archive_keep), names.is_empty())
        else {
            return;
        };
        let known = self.node.registry().manifest_entries();
        let is_known = |name: &str| {
            known.iter().any(|known| known.database.name == name)
                || self.states.values().any(|state| state.name == name)
        };
        let time = self.node.machine().commit_clock().now();
        for name in names.into_iter().filter(|name| !is_known(name)) {
            match compaction::ensure_tombstone(&self.archive.of(&name), index, time).await {
                Ok(true) => info!(database = name, "recorded in the archive that the database was dropped"),
                Ok(false) => {}
                Err(why) => warn!(
                    database = name,
                    "failed to record in the archive that the database was dropped: {why}"
                ),
            }
        }
    }
}
