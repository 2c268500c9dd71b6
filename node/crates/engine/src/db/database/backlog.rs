//! Bounds the entries in the queues of open databases. The log is read as fast as the disk or the network delivers it,
//! and workers may be slower. While the queues of all databases together exceed `--queue-mib`, the node stops reading
//! entries from the log.
//!
//! The node waits only for workers that can make progress. If a stalled app blocks a worker, the node waits only
//! briefly, as the other databases must continue; entries beyond the bound are then discarded (`super::lag`). A fenced
//! database skips its entries, or keeps them for the repair up to a separate bound (`crate::db::apply::queue`). No
//! other wait of a worker depends on further entries: disk I/O, checkpoints, snapshots and log syncs all finish
//! independently.

use super::{Database, State};
use crate::db::context::Context;
use quire_node_core::command::DbId;
use quire_node_util::lock::lock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;

/// A queue counts as long when it exceeds the node's bound divided by this number.
const LONG_QUEUE_DIVISOR: usize = 64;
/// How often to recheck the capacity without a notification from a worker.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Tracks the databases whose queues are long enough to count against the node's bound.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// The databases with long queues. Lock order: after a database's state lock.
    long: Mutex<BTreeMap<DbId, Weak<Database>>>,
    /// Notified when a long queue shrinks.
    shorter: Notify,
}

impl Backlog {
    /// Bytes in long queues whose workers can make progress.
    fn bytes(&self) -> usize {
        let long: Vec<_> = lock(&self.long).values().cloned().collect();
        let bytes = |database: Arc<Database>| {
            let state = database.state();
            // The worker of a fenced or stalled database can't drain its queue.
            if state.health.is_fenced() || state.apply.stalled_for().is_some() {
                0
            } else {
                state.apply.queued_bytes()
            }
        };
        long.iter().filter_map(Weak::upgrade).map(bytes).sum()
    }
}

impl Context {
    /// Resolves when the node may read more entries from the log.
    pub(crate) async fn wait_for_capacity(&self) {
        loop {
            // Subscribe before checking, so that no notification is missed.
            let shorter = self.backlog.shorter.notified();
            if self.backlog.bytes() <= self.settings.queue_bytes {
                return;
            }
            let _ = timeout(POLL_INTERVAL, shorter).await;
        }
    }
}

impl Database {
    /// Updates the node's backlog after the queue's length has changed.
    pub(super) fn update_backlog(self: &Arc<Self>, state: &mut State) {
        let is_long = state.apply.queued_bytes() > self.context.settings.queue_bytes / LONG_QUEUE_DIVISOR;
        if state.apply.set_long(is_long) {
            let mut long = lock(&self.context.backlog.long);
            match is_long {
                true => long.insert(self.id, Arc::downgrade(self)),
                false => long.remove(&self.id),
            };
        } else if !is_long {
            return;
        }
        self.context.backlog.shorter.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::apply::entry::{Entry, Logged};
    use crate::db::database::regressions::admit;
    use crate::db::registry::{OpenLimits, Registry};
    use bytes::Bytes;
    use quire_node_core::command::TransactionHead;
    use quire_raft::LogPosition;
    use quire_vfs::format::checksum::PageHashes;
    use quire_vfs::format::transaction::{Transaction, TxnId, encode_head};
    use quire_vfs::format::{PageNo, PageSize, database};
    use quire_vfs::gate::lock::GateLock;
    use quire_vfs::gate::proto::{Outcome, WalTarget};
    use std::path::Path;
    use std::sync::mpsc;

    const SIZE: PageSize = PageSize::DEFAULT;
    /// Pages of each transaction.
    const PAGES: u32 = 64;
    /// A number of transactions that far exceeds the queue's bound.
    const MANY_TRANSACTIONS: u64 = 40;

    fn at(index: u64) -> LogPosition {
        LogPosition { term: 1, leader: 1, index }
    }

    /// Creates a busy database at entry 1, and another one at entry 2.
    async fn create_two(dir: &Path) -> (Arc<Registry>, Arc<Context>, Arc<Database>, Arc<Database>) {
        crate::db::sql::register().unwrap();
        let context = Arc::new(Context::alone());
        let limits = OpenLimits { max_open: 16, idle_timeout: Duration::from_secs(60) };
        let registry = Arc::new(Registry::new(dir, context.clone(), limits).unwrap());
        assert!(registry.create(at(1), "busy", SIZE) && registry.create(at(2), "other", SIZE));
        let busy = registry.open(DbId(1)).await.unwrap().unwrap();
        let other = registry.open(DbId(2)).await.unwrap().unwrap();
        (registry, context, busy, other)
    }

    /// Builds the transaction at entry `index`, based on entry `base`.
    fn transaction(id: DbId, index: u64, base: u64) -> (TransactionHead, Bytes) {
        let mut first = database::empty_database(SIZE);
        first[60..64].copy_from_slice(&(index as u32).to_be_bytes());
        let filler = vec![index as u8; SIZE.bytes()];
        let image = |page: u32| if page == 1 { first.as_slice() } else { &filler };
        let pages: Vec<_> = (1..=PAGES).map(PageNo).collect();
        let mut hashes = PageHashes::new(SIZE);
        hashes.apply(&PageHashes::delta(PAGES, pages.iter().map(|page| (*page, image(page.0)))));
        let mut body = Vec::new();
        encode_head(&mut body, TxnId([index as u8; 16]), SIZE, PAGES, &pages, 0);
        (1..=PAGES).for_each(|page| body.extend_from_slice(image(page)));
        let checksum = hashes.checksum();
        (
            TransactionHead { database: id, base, lease_term: 1, checksum, origin: 1, is_chained: false },
            body.into(),
        )
    }

    /// A generous timeout, as other programs may keep the machine busy.
    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    /// Dispatches up to `MANY_TRANSACTIONS` entries, stopping if a wait for capacity exceeds `limit`. Returns the next
    /// index.
    async fn dispatch_many(
        context: &Context,
        database: &Arc<Database>,
        mut next: u64,
        base: u64,
        limit: Duration,
    ) -> u64 {
        let first = next;
        while next < first + MANY_TRANSACTIONS && timeout(limit, context.wait_for_capacity()).await.is_ok() {
            let base = if next == first { base } else { next - 1 };
            let (head, body) = transaction(database.id, next, base);
            database.dispatch(Entry::Transaction(Logged { position: at(next), head, body }), None);
            let queued = database.state().apply.queued_bytes();
            assert!(queued < context.settings.queue_bytes + (1 << 20), "{queued} bytes wait");
            next += 1;
        }
        next
    }

    /// If a worker is slower than the log, unapplied entries wait in the log, not in memory.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_slow_worker_keeps_entries_in_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, context, busy, _) = create_two(dir.path()).await;
        let (locked, is_locked) = mpsc::channel();
        let (release, released) = mpsc::channel::<()>();
        let shared = busy.clone();
        // Simulates a stalled disk.
        let disk = std::thread::spawn(move || {
            let _files = shared.storage.files();
            locked.send(()).unwrap();
            let _ = released.recv();
        });
        is_locked.recv().unwrap();
        let next = dispatch_many(&context, &busy, 3, 1, 3 * POLL_INTERVAL).await;
        assert!(next < 3 + MANY_TRANSACTIONS, "all {MANY_TRANSACTIONS} transactions were dispatched");
        assert_eq!(busy.processed_index(), 1);
        drop(release);
        disk.join().unwrap();
        // The worker has freed capacity.
        timeout(TEST_TIMEOUT, context.wait_for_capacity()).await.unwrap();
        let mut next = next;
        while next < 3 + MANY_TRANSACTIONS {
            next = dispatch_many(&context, &busy, next, next - 1, TEST_TIMEOUT).await;
        }
        busy.wait_until_applied().await;
        assert_eq!((busy.fenced(), busy.processed_index()), (None, next - 1));
        assert!(lock(&context.backlog.long).is_empty());
    }

    /// Checks that the other database keeps applying entries, and that the busy one is fenced once its app is stalled.
    async fn others_continue(context: &Context, busy: &Arc<Database>, other: &Arc<Database>, next: u64) {
        assert!(next < 3 + MANY_TRANSACTIONS, "all {MANY_TRANSACTIONS} transactions were dispatched");
        assert_eq!(busy.fenced(), None);
        timeout(TEST_TIMEOUT, context.wait_for_capacity()).await.unwrap();
        let last = dispatch_many(context, busy, next, next - 1, TEST_TIMEOUT).await;
        assert_eq!(last, next + MANY_TRANSACTIONS, "a stalled app blocks the log");
        assert!(busy.fenced().is_some_and(|why| why.contains("has stopped in the middle")));
        let (head, body) = transaction(other.id, last, 2);
        other.dispatch(Entry::Transaction(Logged { position: at(last), head, body }), None);
        timeout(TEST_TIMEOUT, other.wait_until_applied()).await.unwrap();
        assert_eq!((other.fenced(), other.processed_index()), (None, last));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stalled_app_does_not_keep_the_log_from_being_read() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, context, busy, other) = create_two(dir.path()).await;
        let app = GateLock::open(busy.path(), false).unwrap();
        assert!(app.try_lock().unwrap());
        let next = dispatch_many(&context, &busy, 3, 1, 3 * POLL_INTERVAL).await;
        others_continue(&context, &busy, &other, next).await;
        app.unlock().unwrap();
        busy.wait_until_applied().await;
    }

    /// An app was notified of its commit, and stopped before it published. No worker runs in that state, so the stall
    /// went undetected, and the commits of other nodes were queued without a bound.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_app_that_stalls_before_it_publishes_costs_a_bounded_lag() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, context, busy, other) = create_two(dir.path()).await;
        let (session, token) = (5, 7);
        admit(&busy, session, token).await;
        let (_, body) = transaction(busy.id, 3, 1);
        let target = WalTarget { salts: Default::default(), frame: quire_vfs::format::FrameNo(PAGES) };
        let txn = Transaction::decode(&body).unwrap();
        let begun = busy.begin_commit(session, token, target, &txn).unwrap();
        busy.dispatch(
            Entry::Transaction(Logged { position: at(3), head: begun.head, body: body.clone() }),
            None,
        );
        assert!(matches!(begun.outcome.await, Ok(Outcome::Committed(3))));
        let next = dispatch_many(&context, &busy, 4, 3, 3 * POLL_INTERVAL).await;
        assert!(busy.is_blocked_by_app());
        others_continue(&context, &busy, &other, next).await;
        assert!(busy.status().lagging.is_some());
        // After the app disconnects, the node publishes its transaction.
        busy.disconnect(session);
        busy.wait_until_applied().await;
        assert!(!busy.is_blocked_by_app());
        let (published, queued) = {
            let state = busy.state();
            (state.applied.is_published(3), state.apply.queued_bytes())
        };
        assert_eq!((published, queued), (true, 0));
        assert!(busy.fenced().is_some());
    }
}
