//! Checkpoints databases. A database is due if its WAL is long, if its changes hold back the manifest, or if its file
//! has lacked a commit for some seconds. All changed databases are checkpointed periodically, and whenever a restart would
//! have to replay much of the log. After each round, this module stores the manifest, and purges the log up to the
//! manifest's position.
//!
//! A blocked checkpoint is retried after a delay, or after a shorter backoff on request: the attempt itself may cause
//! the next request. A failed checkpoint isn't retried before its delay ends, as causes such as a full disk persist.

use crate::db::DbError;
use crate::db::database::Database;
use crate::node::Node;
use crate::runtime::clock;
use quire_node_core::command::DbId;
use quire_raft::RaftError;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::{error, info, warn};

/// Databases that changed are checkpointed this often even if their WAL is short.
const CHECKPOINT_ALL_INTERVAL: Duration = Duration::from_secs(60);
/// How often the node checks the size of its log, and checks for readers that prevent checkpoints.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A poll begins no further checkpoint of a stale file after this time, which bounds their share of the disk.
const REFRESH_BUDGET: Duration = Duration::from_millis(200);
/// If a restart would have to read more log than this, in bytes, all changed databases are checkpointed at
/// once.
const MAX_REPLAY_BYTES: u64 = 256 << 20;
/// The delay after a checkpoint that a reader or another checkpoint has prevented.
const BLOCKED_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The least delay after such a checkpoint, if another one is requested.
const BLOCKED_REQUEST_BACKOFF: Duration = Duration::from_millis(100);
/// The retry delay after a failed checkpoint. It is long because causes such as a full disk persist.
const FAILED_RETRY_DELAY: Duration = Duration::from_secs(10);
/// How long checkpoints on request wait for readers and other checkpoints, for all databases together.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum bytes of log that are kept for the change feed.
const MAX_FEED_LOG_BYTES: u64 = 1 << 30;

/// A requested checkpoint of all databases, or the log purge after it, failed.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// A reader or another checkpoint blocked this database until the deadline.
    #[error("{0} can't be checkpointed now: a long read may be in the way; try again")]
    Blocked(String),
    /// The checkpoint of this database failed.
    #[error("the checkpoint of {0} failed: {1}")]
    Failed(String, Box<DbError>),
    /// The checkpoint's task panicked or was cancelled.
    #[error("the checkpoint failed; see the node's log")]
    Aborted,
    /// The log can't be purged.
    #[error("{0}")]
    Purge(Box<RaftError>),
}

/// Checkpoints a database if necessary. Returns false if the checkpoint was blocked.
pub fn checkpoint(database: &Arc<Database>) -> Result<bool, DbError> {
    database.checkpoint().inspect_err(|error| warn!(database = database.name, "checkpoint: {error}"))
}

/// The checkpoints before the manifest is stored again.
enum Round {
    All(Vec<Arc<Database>>),
    /// Those that [`REFRESH_BUDGET`] allows, the oldest file first.
    Stale(Vec<Arc<Database>>),
}

impl Round {
    fn of_stale(databases: Vec<Arc<Database>>) -> Option<Round> {
        let mut stale: Vec<_> =
            databases.into_iter().filter_map(|it| Some((it.stale_since()?, it))).collect();
        stale.sort_by_key(|(since, _)| *since);
        (!stale.is_empty()).then(|| Round::Stale(stale.into_iter().map(|(_, database)| database).collect()))
    }

    /// Returns the result of each attempt. Blocks.
    fn run(self) -> Vec<(DbId, Result<bool, DbError>)> {
        let began = clock::now();
        match self {
            Round::All(databases) => databases.iter().map(|it| (it.id, checkpoint(it))).collect(),
            Round::Stale(databases) => databases
                .iter()
                .take_while(|_| clock::now() < began + REFRESH_BUDGET)
                .map(|it| {
                    (
                        it.id,
                        it.refresh_file()
                            .inspect_err(|error| warn!(database = it.name, "checkpoint: {error}")),
                    )
                })
                .collect(),
        }
    }
}

/// The databases that need a checkpoint.
#[derive(Debug)]
struct Due {
    requests: mpsc::UnboundedReceiver<DbId>,
    /// Databases whose last checkpoint was prevented or has failed.
    retries: BTreeMap<DbId, Retry>,
}

/// When to retry a blocked or failed checkpoint.
#[derive(Debug)]
struct Retry {
    until: Instant,
    /// The time to which a request advances `until`.
    earliest: Instant,
}

impl Due {
    /// Waits for databases that are due. Returns `None` when the node stops. Cancel-safe.
    async fn next(&mut self) -> Option<BTreeSet<DbId>> {
        let mut ids = Vec::new();
        loop {
            let first = self.retries.values().map(|retry| retry.until).min();
            let timer = async {
                match first {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                count = self.requests.recv_many(&mut ids, usize::MAX) => if count == 0 {
                    return None;
                },
                () = timer => {}
            }
            let mut due = BTreeSet::new();
            for id in ids.drain(..) {
                match self.retries.get_mut(&id) {
                    Some(retry) => retry.until = retry.earliest,
                    None => _ = due.insert(id),
                }
            }
            let now = Instant::now();
            due.extend(self.retries.iter().filter(|(_, retry)| retry.until <= now).map(|(id, _)| *id));
            self.retries.retain(|id, _| !due.contains(id));
            if !due.is_empty() {
                return Some(due);
            }
        }
    }

    fn record_attempt(&mut self, id: DbId, result: &Result<bool, DbError>) {
        let (delay, backoff) = match result {
            Ok(true) => {
                self.retries.remove(&id);
                return;
            }
            Ok(false) => (BLOCKED_RETRY_DELAY, BLOCKED_REQUEST_BACKOFF),
            Err(_) => (FAILED_RETRY_DELAY, FAILED_RETRY_DELAY),
        };
        let now = Instant::now();
        self.retries.insert(id, Retry { until: now + delay, earliest: now + backoff });
    }
}

/// Checkpoints databases for as long as the node runs.
pub async fn run(node: Arc<Node>, requests: mpsc::UnboundedReceiver<DbId>) {
    let mut due = Due { requests, retries: BTreeMap::new() };
    let mut all = tokio::time::interval(CHECKPOINT_ALL_INTERVAL);
    let mut poll = tokio::time::interval(POLL_INTERVAL);
    let mut manifest_error = None;
    loop {
        let round = tokio::select! {
            ids = due.next() => match ids {
                // A dropped database is skipped, but the round still stores the manifest without it.
                Some(ids) => Round::All(ids.into_iter().filter_map(|id| node.registry().get(id)).collect()),
                None => return,
            },
            _ = all.tick() => Round::All(node.registry().open_databases()),
            _ = poll.tick() => {
                for database in node.registry().open_databases() {
                    database.watch_readers(|index| node.raft().bytes_after(index));
                    database.watch_wal_size();
                    database.watch_recovery(node.dispatched_index());
                }
                let durable = node.machine().durable_position().map_or(0, |position| position.index);
                let databases = node.registry().open_databases();
                if node.raft().bytes_after(durable) > MAX_REPLAY_BYTES && !databases.is_empty() {
                    Round::All(databases)
                } else if let Some(round) = Round::of_stale(databases) {
                    round
                } else {
                    continue;
                }
            }
        };
        let task_node = node.clone();
        let work = node.context().on_thread(move || {
            (round.run(), task_node.machine().store_manifest().err().map(|error| error.to_string()))
        });
        match work.await {
            Ok((tried, error)) => {
                tried.iter().for_each(|(id, result)| due.record_attempt(*id, result));
                // A cause such as a full disk persists for many rounds.
                if let Some(error) = error.as_ref().filter(|_| error != manifest_error) {
                    error!("can't write the manifest: {error}");
                }
                manifest_error = error;
            }
            Err(error) => error!("the checkpointer failed: {error}"),
        }
        purge_log(&node).await;
    }
}

/// Advances the manifest to the last position that is durable in all databases.
pub fn store_manifest(node: &Node) {
    if let Err(error) = node.machine().store_manifest() {
        error!("can't write the manifest: {error}");
    }
}

/// Purges the log entries that neither a restart nor a lagging member needs.
pub async fn purge_log(node: &Node) {
    let Some(durable) = node.machine().durable_position() else { return };
    let last = durable.index.min(consumed_index(node));
    let Some(upto) = node.raft().purge_point(last, node.config().log_retain_bytes) else { return };
    match node.raft().purge(upto).await {
        Ok(()) => info!(upto, log_bytes = node.raft().log_bytes(), "log purged"),
        Err(error) => warn!(upto, "log not purged: {error}"),
    }
}

/// The last entry that neither the archive nor the change feed needs any more.
fn consumed_index(node: &Node) -> u64 {
    let up_to = |reader, index, max_bytes| {
        if node.raft().bytes_after(index) <= max_bytes {
            return index;
        }
        warn!(index, "{reader} is too far behind: purging log entries that it has not read");
        u64::MAX
    };
    let max_bytes = node.config().archive_log_bytes;
    let archived = node.archive().status().map(|status| up_to("the archive", status.recorded, max_bytes));
    let feed = node
        .context()
        .feed_watermark
        .get()
        .map(|feed| up_to("the change feed", feed.synced(), MAX_FEED_LOG_BYTES));
    archived.into_iter().chain(feed).min().unwrap_or(u64::MAX)
}

/// Checkpoints all databases, and stores the manifest. Waits for readers and other checkpoints until the deadline.
/// The error names the first database that wasn't checkpointed. Blocks.
pub(crate) fn checkpoint_all(node: &Node, deadline: std::time::Instant) -> Result<(), CheckpointError> {
    let mut result = Ok(());
    for database in node.registry().open_databases() {
        let name = &database.name;
        result = result.and(match database.checkpoint_by(deadline) {
            Ok(true) => Ok(()),
            Ok(false) => Err(CheckpointError::Blocked(name.to_string())),
            Err(error) => {
                warn!(database = name, "checkpoint: {error}");
                Err(CheckpointError::Failed(name.to_string(), Box::new(error)))
            }
        });
    }
    store_manifest(node);
    result
}

/// Checkpoints all databases, and purges the log entries that they no longer need, except for the last `trailing` ones.
/// Returns false if there is nothing to purge.
pub async fn checkpoint_and_purge(node: &Arc<Node>, trailing: u64) -> Result<bool, CheckpointError> {
    let (task_node, deadline) = (node.clone(), clock::now() + REQUEST_TIMEOUT);
    let done = node.context().on_thread(move || checkpoint_all(&task_node, deadline)).await;
    done.map_err(|_| CheckpointError::Aborted)??;
    let durable = node.machine().durable_position().map_or(0, |position| position.index);
    let upto = node.raft().purgeable(durable.min(consumed_index(node))).saturating_sub(trailing);
    if upto <= node.raft_status().purged_index.unwrap_or(0) {
        return Ok(false);
    }
    node.raft().purge(upto).await.map_err(|error| CheckpointError::Purge(Box::new(error)))?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed() -> Result<bool, DbError> {
        let error = std::io::Error::from(std::io::ErrorKind::StorageFull);
        Err(DbError::Io { path: "app.db".into(), what: "writing it", error })
    }

    /// Counts the attempts within 100 s, if each attempt ends with `result`.
    async fn tries(
        due: &mut Due,
        sender: Option<&mpsc::UnboundedSender<DbId>>,
        result: &Result<bool, DbError>,
    ) -> usize {
        let mut tries = 0;
        for _ in 0..100 {
            // Several parts of a node request checkpoints independently.
            sender.iter().for_each(|sender| (0..3).for_each(|_| sender.send(DbId(7)).unwrap()));
            let second = Instant::now() + Duration::from_secs(1);
            while let Ok(ids) = tokio::time::timeout_at(second, due.next()).await {
                assert_eq!(ids, Some(BTreeSet::from([DbId(7)])));
                tries += 1;
                due.record_attempt(DbId(7), result);
            }
        }
        tries
    }

    /// Each blocked attempt on a fenced replica made its worker request the next one, thousands of times a second.
    #[tokio::test(start_paused = true)]
    async fn a_blocked_checkpoint_that_requests_itself_backs_off() {
        let (sender, requests) = mpsc::unbounded_channel();
        let mut due = Due { requests, retries: BTreeMap::new() };
        let began = Instant::now();
        for _ in 0..10 {
            due.record_attempt(DbId(7), &Ok(false));
            sender.send(DbId(7)).unwrap();
            assert_eq!(due.next().await, Some(BTreeSet::from([DbId(7)])));
        }
        assert_eq!(began.elapsed(), 10 * BLOCKED_REQUEST_BACKOFF);
    }

    /// If each failed attempt scheduled its own retry, the retries would multiply on a full disk until they kept a core
    /// busy.
    #[tokio::test(start_paused = true)]
    async fn a_failed_checkpoint_is_retried_once_per_delay() {
        let (sender, requests) = mpsc::unbounded_channel();
        let mut due = Due { requests, retries: BTreeMap::new() };
        let on_a_full_disk = tries(&mut due, Some(&sender), &failed()).await;
        assert!((9..=11).contains(&on_a_full_disk), "{on_a_full_disk}");
        // A checkpoint that a reader blocks is retried on request, and also without one.
        let held_up = tries(&mut due, Some(&sender), &Ok(false)).await;
        assert!((90..=201).contains(&held_up), "{held_up}");
        let held_up = tries(&mut due, None, &Ok(false)).await;
        assert!((99..=101).contains(&held_up), "{held_up}");
        // After a success, only a request starts another attempt.
        assert!(tries(&mut due, None, &Ok(true)).await <= 1);
        assert_eq!(tries(&mut due, Some(&sender), &Ok(true)).await, 100);
        drop(sender);
        assert_eq!(due.next().await, None);
    }
}
