//! Repairs databases, and scrubs them to find corruption in pages that no app reads. A database that was fenced on this
//! node gets its state from another node. A database whose files were deleted or replaced gets new ones
//! (`db/repair/rebuild.rs`).
//!
//! A repair reads all of the local replica, requests the pages that differ from the leader (or else any other
//! member), and installs them as one transaction. Entries that arrive meanwhile wait, up to a bound.

use crate::db::DbError;
use crate::db::database::Database;
use crate::db::database::scrub::{self, PIECE_BYTES};
use crate::db::registry::Scrubbable;
use crate::db::repair::Health;
use crate::db::repair::fence::Fence;
use crate::db::repair::install::InstallError;
use crate::db::storage::side_file::ScrubMark;
use crate::node::Node;
use crate::runtime::clock;
use crate::transfer::{self, Purpose, TransferError};
use quire_node_core::command::DbId;
use quire_node_util::backoff::doubled;
use quire_node_util::lock::lock;
use quire_vfs::format::PageNo;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::sync::oneshot::error::RecvError;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tracing::{debug, error, info, warn};

/// Bounds of the backoff between repair attempts.
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// How often the node checks whether other programs have changed the files.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// The longest interval between checks for databases that are due for a scrub.
const SCRUB_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// A scrub records its progress after this many pieces.
const PIECES_PER_SCRUB_MARK: u32 = 4;

/// An attempt at a repair failed.
#[derive(Debug, thiserror::Error)]
enum RepairError {
    #[error("there is no other node to get its pages from")]
    Alone,
    #[error("no other node can send its pages: {0}")]
    Failed(String, Obstacle),
    #[error("this node can't install its pages: {0}")]
    Files(DbError),
}

/// Why no other node sent a database. If the nodes fail for different reasons, the last variant in this order wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    Refused,
    /// The nodes can't be reached.
    Network,
    /// The next attempt may succeed.
    Transient,
}

impl RepairError {
    /// The error message, followed by advice for the operator. With `was_disk_full`, the database needs a repair
    /// because of a full disk. The text only recommends a backup when no node has the pages, as a restore replaces the
    /// database on all nodes.
    fn remedy(&self, name: &str, directory: &Path, was_disk_full: bool) -> String {
        let backup = format!("restore a backup: quire restore FILE --db {name} --force");
        let disk = directory.display();
        match self {
            RepairError::Files(error) if error.is_disk_full() => {
                format!("{self}; free space on the disk of {disk}: the node retries automatically")
            }
            RepairError::Files(DbError::Busy { .. }) => {
                format!("{self}; end long reads of {name} on this node: the node retries automatically")
            }
            RepairError::Files(_) => {
                format!("{self}; check the disk of {disk}: the node retries automatically")
            }
            _ if was_disk_full => format!(
                "{self}. Nothing is lost: free space on the disk of {disk}, and restart the node to replay its log"
            ),
            RepairError::Alone => format!("{self}; {backup}"),
            RepairError::Failed(_, Obstacle::Transient) => format!("{self}; the node tries again"),
            RepairError::Failed(_, Obstacle::Network) => {
                format!(
                    "{self}; start the others: the node retries automatically. If they are lost permanently, {backup}"
                )
            }
            RepairError::Failed(_, Obstacle::Refused) => format!("{self}; if none has them, {backup}"),
        }
    }
}

impl Obstacle {
    fn of(error: &TransferError) -> Obstacle {
        match error {
            TransferError::Network(_) => Obstacle::Network,
            TransferError::Refused { .. } | TransferError::Malformed { .. } => Obstacle::Refused,
            _ => Obstacle::Transient,
        }
    }
}

/// Repairs databases as they are fenced, and rebuilds files that were deleted or replaced, until the node stops.
pub async fn repair(node: Arc<Node>, mut requests: mpsc::UnboundedReceiver<DbId>) {
    let under_repair: Arc<Mutex<BTreeSet<DbId>>> = Arc::default();
    while let Some(id) = requests.recv().await {
        // Fenced databases are always open.
        if node.registry().get(id).is_none() || !lock(&under_repair).insert(id) {
            continue;
        }
        let (node, under_repair) = (node.clone(), under_repair.clone());
        node.clone().spawn(async move {
            repair_one(&node, id).await;
            lock(&under_repair).remove(&id);
            // The database may have been fenced again meanwhile, and that repair request ignored.
            if let Some(database) = node.registry().get(id).filter(needs_repair) {
                database.storage.request_repair();
            }
        });
    }
}

fn needs_repair(database: &Arc<Database>) -> bool {
    database.fenced().is_some() && !database.is_dropped()
}

/// Repairs a database, in as many attempts as necessary.
async fn repair_one(node: &Arc<Node>, id: DbId) {
    let mut backoff = MIN_BACKOFF;
    let mut logged = String::new();
    while let Some(database) = node.registry().get(id) {
        let task_database = database.clone();
        if !matches!(node.context().on_thread(move || task_database.find_lost_file()).await, Ok(None))
            && !database.is_dropped()
        {
            drop(database);
            let registry = node.registry().clone();
            if let Err(error) = node.context().on_thread(move || registry.rebuild(id)).await {
                error!(%id, "can't rebuild the database's files: {error}");
            }
            // Back off, as the program that removed the files may still be running.
            sleep(MIN_BACKOFF).await;
            continue;
        }
        if !needs_repair(&database) {
            return;
        }
        // No state can be installed while an app is stalled in the database.
        while database.is_blocked_by_app() && !database.is_dropped() {
            sleep(MIN_BACKOFF).await;
        }
        match attempt(node, &database).await {
            Ok(peer) => {
                info!(database = database.name, peer, name = node.names.get(peer), "repaired");
            }
            Err(error) => {
                let why = error.to_string();
                if logged != why {
                    database.warn(format_args!("not repaired yet: {why}"));
                    logged = why;
                }
                let remedy = error.remedy(
                    &database.name,
                    node.registry().directory(),
                    database.with_health(|health| health.fence().is_some_and(Fence::is_disk_full)),
                );
                database.set_unrepaired(format!("not repaired yet: {remedy}"));
                drop(database);
                sleep(backoff).await;
                backoff = doubled(backoff, MAX_BACKOFF);
            }
        }
    }
}

/// Makes one repair attempt, trying each other member in turn. Returns the member that sent the state.
async fn attempt(node: &Arc<Node>, database: &Arc<Database>) -> Result<u64, RepairError> {
    let status = node.raft_status();
    let mut peers: Vec<u64> = status.peers.keys().copied().filter(|id| *id != node.id()).collect();
    peers.sort_by_key(|id| Some(*id) != status.leader);
    let (mut failed, mut obstacle) = (Vec::new(), Obstacle::Refused);
    for peer in peers {
        match transfer::get(node.raft(), database, peer, node.dispatched_index(), Purpose::Repair).await {
            Ok(_) => return Ok(peer),
            Err(TransferError::Db(error) | TransferError::Install(InstallError::Db(error))) => {
                return Err(RepairError::Files(error));
            }
            Err(error) => {
                debug!(database = database.name, peer, "repair: {error}");
                obstacle = obstacle.max(Obstacle::of(&error));
                failed.push(match error {
                    TransferError::Refused { .. } => error.to_string(),
                    _ => format!("node {peer}: {error}"),
                });
            }
        }
    }
    Err(match failed.is_empty() {
        true => RepairError::Alone,
        false => RepairError::Failed(failed.join("; "), obstacle),
    })
}

/// Checks every few seconds whether another program has changed the databases' files.
pub async fn watch(node: Arc<Node>) {
    let mut poll = interval(WATCH_INTERVAL);
    poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        poll.tick().await;
        let registry = node.registry().clone();
        let checked = node.context().on_thread(move || {
            registry.open_databases().iter().for_each(|database| database.watch_files());
            registry.check_closed();
        });
        if let Err(error) = checked.await {
            error!("checking the databases' files: {error}");
        }
    }
}

/// Scrubs all databases periodically, piece by piece, at the configured rate. Opens a closed database only for its
/// scrub, and closes it again, so that databases in use stay open.
pub async fn scrub(node: Arc<Node>) {
    let rate = node.config().scrub_bytes_per_second;
    if rate == 0 {
        return;
    }
    let pace = Duration::from_secs_f64(PIECE_BYTES as f64 / rate as f64);
    let period = node.config().scrub_interval;
    // Databases whose scrub was postponed, each with the time of its next attempt.
    let mut postponed: BTreeMap<DbId, Instant> = BTreeMap::new();
    loop {
        postponed.retain(|_, until| *until > Instant::now());
        let mut all = node.registry().scrubbable();
        let closed = all.iter().filter(|it| it.is_closed).count();
        all.retain(|it| !postponed.contains_key(&it.id));
        for Scrubbable { id, is_closed, .. } in due(all, now(), period) {
            if is_closed {
                sleep(open_delay(period, closed)).await;
            }
            let database = match node.registry().open_for_scrub(id).await {
                Ok(Some(database)) => database,
                Ok(None) => continue,
                Err(why) => {
                    warn!(%id, "scrub: {why}");
                    postponed.insert(id, Instant::now() + SCRUB_POLL_INTERVAL);
                    continue;
                }
            };
            match scrub_one(&node, &database, pace, period).await {
                Ok(true) => {}
                Ok(false) => _ = postponed.insert(id, Instant::now() + SCRUB_POLL_INTERVAL),
                Err(why) => {
                    database.warn(format_args!("scrub: {why}; the scrub resumes later"));
                    postponed.insert(id, Instant::now() + SCRUB_POLL_INTERVAL);
                }
            }
            let registry = node.registry().clone();
            if let Err(error) = node.context().on_thread(move || registry.put_back(database)).await {
                warn!(%id, "scrub: {error}");
            }
        }
        sleep(period.clamp(Duration::from_secs(1), SCRUB_POLL_INTERVAL)).await;
    }
}

/// The time, in seconds since 1970.
fn now() -> u64 {
    clock::unix_millis() / 1000
}

/// Databases that are due, in order: first interrupted scrubs, then the least recently scrubbed.
fn due(mut all: Vec<Scrubbable>, now: u64, period: Duration) -> Vec<Scrubbable> {
    all.retain(|it| start_page(it.mark, now, period).is_some());
    all.sort_by_key(|it| (it.mark.next.is_none(), it.mark.ended, it.id));
    all
}

/// The delay before a closed database is opened for its scrub. The delays of all closed databases add up to half of the
/// scrub period, but each is at most a second.
fn open_delay(period: Duration, closed: usize) -> Duration {
    const MAX_DELAY: Duration = Duration::from_secs(1);
    (period / 2 / u32::try_from(closed.max(1)).unwrap_or(u32::MAX)).min(MAX_DELAY)
}

/// A scrub was interrupted by an error other than corruption.
#[derive(Debug, thiserror::Error)]
enum ScrubError {
    #[error(transparent)]
    Db(DbError),
    #[error(transparent)]
    Task(RecvError),
}

/// Scrubs a whole database if a scrub is due, or resumes an interrupted scrub, even after a restart. Returns false
/// if the scrub must resume later, after a repair.
async fn scrub_one(
    node: &Node,
    database: &Arc<Database>,
    pace: Duration,
    period: Duration,
) -> Result<bool, ScrubError> {
    let mark = database.with_health(Health::scrub_mark);
    let Some(mut from) = start_page(mark, now(), period) else { return Ok(true) };
    if database.has_offline_change() || database.is_unproven() {
        return Ok(false);
    }
    let record = async |mark| {
        let task_database = database.clone();
        let recorded = node.context().on_thread(move || task_database.set_scrub_mark(mark)).await;
        recorded.map_err(ScrubError::Task)?.map_err(ScrubError::Db)
    };
    debug!(database = database.name, from = from.0, "scrub");
    let mut pieces = 0;
    loop {
        sleep(pace).await;
        // After corruption, the scrub continues when the repair has ended.
        let next = scrub::piece(database, from).await.map_err(ScrubError::Db)?;
        let next = next.filter(|_| database.fenced().is_none());
        let Some(next) = next else {
            let is_read = database.fenced().is_none() && !database.is_dropped();
            if is_read {
                record(ScrubMark { next: None, ended: now() }).await?;
            }
            return Ok(is_read);
        };
        from = next;
        pieces += 1;
        if pieces % PIECES_PER_SCRUB_MARK == 0 {
            record(ScrubMark { next: Some(from), ..mark }).await?;
        }
    }
}

/// The page at which to start or resume a scrub, or `None` if no scrub is due.
fn start_page(mark: ScrubMark, now: u64, period: Duration) -> Option<PageNo> {
    // If the clock was set back, the scrub is due now.
    let is_due = mark.ended > now || now - mark.ended >= period.as_secs();
    mark.next.or(is_due.then_some(PageNo(1)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::ErrorKind;

    /// A full disk must not lead to the advice to replace the valid replicas of all nodes with a backup.
    #[test]
    fn a_backup_is_advised_only_where_no_node_may_have_the_pages() {
        let failed = |obstacle| RepairError::Failed("node 2: …".into(), obstacle);
        let files = |kind: ErrorKind| {
            RepairError::Files(DbError::Io { path: "app.db-wal".into(), what: "writing", error: kind.into() })
        };
        let busy = DbError::Busy { path: "app.db".into(), what: "checkpointing it", why: None };
        let full = ErrorKind::StorageFull;
        let remedy =
            |error: &RepairError, was_disk_full| error.remedy("app", Path::new("/db"), was_disk_full);
        for (error, was_disk_full, advice) in [
            (RepairError::Alone, false, "no other node to get its pages from; restore a backup"),
            (RepairError::Alone, true, "free space on the disk of /db, and restart the node"),
            (failed(Obstacle::Refused), true, "free space on the disk of /db, and restart the node"),
            (files(full), true, "free space on the disk of /db: the node retries automatically"),
            (files(full), false, "free space on the disk of /db"),
            (files(ErrorKind::PermissionDenied), false, "check the disk of /db"),
            (RepairError::Files(busy), false, "end long reads of app"),
            (failed(Obstacle::Refused), false, "if none has them, restore a backup"),
            (failed(Obstacle::Network), false, "start the others"),
            (failed(Obstacle::Transient), false, "the node tries again"),
        ] {
            let text = remedy(&error, was_disk_full);
            assert!(text.contains(advice), "{text}");
            assert!(!was_disk_full || !text.contains("restore"), "{text}");
        }
    }

    #[test]
    fn a_scrub_resumes_and_begins_when_due() {
        let period = 3600;
        let at = |next, ended, now| start_page(ScrubMark { next, ended }, now, Duration::from_secs(period));
        assert_eq!(at(None, 0, 1 << 40), Some(PageNo(1)), "never before");
        assert_eq!(at(Some(PageNo(77)), 1000, 1001), Some(PageNo(77)), "cut short");
        assert_eq!(at(None, 1000, 1000 + period - 1), None, "just now");
        assert_eq!(at(None, 1000, 1000 + period), Some(PageNo(1)), "long ago");
        assert_eq!(at(None, 1000, 999), Some(PageNo(1)), "by another clock");
    }

    #[test]
    fn a_scrub_begins_with_what_was_cut_short_or_is_oldest() {
        let of = |id, next: u32, ended| Scrubbable {
            id: DbId(id),
            is_closed: true,
            mark: ScrubMark { next: (next > 0).then_some(PageNo(next)), ended },
        };
        let all = vec![of(1, 0, 9000), of(2, 0, 3000), of(3, 0, 0), of(4, 8, 5000), of(5, 0, 2000)];
        let order: Vec<_> = due(all, 10_000, Duration::from_secs(3600)).iter().map(|it| it.id.0).collect();
        assert_eq!(order, [4, 3, 5, 2]);
    }

    #[test]
    fn closed_databases_are_not_opened_all_at_once() {
        let hour = Duration::from_secs(3600);
        assert_eq!(open_delay(hour, 3), Duration::from_secs(1));
        assert_eq!(open_delay(hour, 18_000), Duration::from_millis(100));
        assert_eq!(open_delay(Duration::ZERO, 0), Duration::ZERO);
    }
}
