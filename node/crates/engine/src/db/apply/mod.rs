//! Applies the committed entries of one database to its replica. [`ApplyState`] schedules that work, and
//! [`applied::Applied`] is its result.
//!
//! ```text
//! log ──entry──► queue ──► verify against the hashes ──┬─ its app is waiting: the app is notified, and publishes
//!                                                      └─ else: the applier publishes
//! ```
//!
//! | module | |
//! |---|---|
//! | [`entry`], [`queue`] | a log entry of one database; the worker's pending work |
//! | [`commit`], [`parts`] | verifies a committed transaction; keeps track of the parts of a large transaction |
//! | [`applied`] | the state after the last entry, and how much of it the files have |
//! | [`applier`] | writes transactions into the WAL without blocking readers |

pub(crate) mod applied;
pub(crate) mod applier;
pub(crate) mod commit;
pub(crate) mod entry;
pub(crate) mod parts;
pub(crate) mod queue;

use crate::db::recent::{REMEMBERED, remember};
use crate::db::storage::side_file::{RING_LEN, Record};
use crate::runtime::clock;
use commit::{Commit, Unpublished};
use parts::{LargeTxnParts, PartPages};
use queue::{Queue, Work};
use quire_node_core::heads::HeadAt;
use quire_node_core::lease::SessionId;
use quire_vfs::format::transaction::{Transaction, TxnId};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// An app that blocks the worker for longer than this is stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The entries between the log and the replica's files, and whether the worker or an app is processing them.
#[derive(Debug)]
pub(crate) struct ApplyState {
    /// The head after the last dispatched entry; `None` while a replay hasn't reached it.
    head: Option<HeadAt>,
    /// The parts of the open large transaction.
    large_txn: LargeTxnParts,
    queue: Queue,
    /// Whether the queue is registered as long in the node's backlog.
    is_long: bool,
    is_worker_running: bool,
    /// When the worker began to wait for an app to release the gate lock.
    awaits_gate_since: Option<Instant>,
    publishing: Option<Publishing>,
    /// The last publications.
    recent: VecDeque<Record>,
    /// Set if entries were discarded, so that the database needs another node's state.
    behind: Option<Behind>,
}

// An app may request the outcome of any publication that the side file has.
const _: () = assert!(REMEMBERED as u64 == RING_LEN);

/// A committed transaction that its app is about to publish. The queue waits meanwhile.
#[derive(Debug)]
struct Publishing {
    session: SessionId,
    /// When the app was notified of the commit.
    since: Instant,
    /// Whether the app has finished or is gone.
    has_ended: bool,
    /// The publication that the app has to make.
    record: Record,
    entry: Unpublished,
}

/// The entries that a database has discarded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Behind {
    /// The index of the last entry that this process has discarded; 0 if only an earlier process discarded entries.
    pub last: u64,
    /// Whether the file `NAME.db-behind` is on disk.
    pub is_recorded: bool,
}

/// What the worker does next.
pub(crate) enum WorkerStep {
    Run(Work),
    /// Complete the publication of an app that has finished or is gone.
    Complete(Record, Unpublished),
    /// Stop, as an app is publishing.
    Yield,
    /// Stop, as no work is ready.
    Drained,
}

/// The queue and its worker.
impl ApplyState {
    /// The state of a database that was just opened, with the publications that its WAL still has.
    pub(crate) fn new(recent: VecDeque<Record>, is_behind: bool) -> ApplyState {
        ApplyState {
            head: None,
            large_txn: LargeTxnParts::default(),
            queue: Queue::default(),
            is_long: false,
            is_worker_running: false,
            awaits_gate_since: None,
            publishing: None,
            recent,
            behind: is_behind.then_some(Behind { last: 0, is_recorded: true }),
        }
    }

    /// Whether no entry is queued, being applied or being published.
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_empty() && !self.is_worker_running && self.publishing.is_none()
    }

    pub(crate) fn is_worker_running(&self) -> bool {
        self.is_worker_running
    }

    pub(crate) fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Bytes that the queued entries keep in memory.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queue.bytes()
    }

    /// Records whether the queue counts as long. Returns true if the flag has changed.
    pub(crate) fn set_long(&mut self, is_long: bool) -> bool {
        std::mem::replace(&mut self.is_long, is_long) != is_long
    }

    pub(crate) fn push(&mut self, work: Work) {
        self.queue.push(work);
    }

    pub(crate) fn push_first(&mut self, work: Work) {
        self.queue.push_first(work);
    }

    /// Marks the entries up to `index` as skipped: the worker doesn't apply them.
    pub(crate) fn skip(&mut self, index: u64) {
        self.extend_behind(index);
        self.queue.skip(index);
    }

    /// Marks the worker as running if there is work and no worker. If this returns true, the caller must start it.
    pub(crate) fn claim_worker(&mut self, is_fenced: bool) -> bool {
        let has_work = match &self.publishing {
            Some(publishing) => publishing.has_ended,
            None => self.queue.is_ready(is_fenced),
        };
        has_work && !std::mem::replace(&mut self.is_worker_running, true)
    }

    /// The worker's next step. After `Yield` or `Drained`, another worker can be claimed.
    pub(crate) fn next_step(&mut self, is_fenced: bool) -> WorkerStep {
        let step = match &self.publishing {
            Some(it) if it.has_ended => WorkerStep::Complete(it.record, it.entry.clone()),
            Some(_) => WorkerStep::Yield,
            None => self.queue.pop(is_fenced).map_or(WorkerStep::Drained, WorkerStep::Run),
        };
        if matches!(step, WorkerStep::Yield | WorkerStep::Drained) {
            self.is_worker_running = false;
        }
        step
    }

    /// Whether the next work is a transaction that this node may publish together with others.
    pub(crate) fn is_next_mergeable(&self) -> bool {
        matches!(self.queue.iter().next(), Some(Work::Commit(next)) if next.is_mergeable)
    }

    /// Dequeues the next work if it is a mergeable transaction.
    pub(crate) fn pop_mergeable(&mut self) -> Option<Commit> {
        match self.is_next_mergeable().then(|| self.queue.pop(false))? {
            Some(Work::Commit(next)) => Some(next),
            _ => None,
        }
    }
}

/// The head and the open large transaction.
impl ApplyState {
    pub(crate) fn head(&self) -> Option<HeadAt> {
        self.head
    }

    /// Sets the head after an entry that is not a commit, and forgets parts outside the head's open large transaction.
    pub(crate) fn set_head(&mut self, head: Option<HeadAt>) {
        self.head = head;
        if let Some(HeadAt { head, .. }) = head {
            self.large_txn.retain(head.large_txns.open());
        }
    }

    /// Sets the head after a commit.
    pub(crate) fn set_head_after_commit(&mut self, head: Option<HeadAt>) {
        self.head = head;
    }

    pub(crate) fn large_txn(&self) -> &LargeTxnParts {
        &self.large_txn
    }

    /// Restores the parts from before the database's files were rebuilt.
    pub(crate) fn restore_large_txn(&mut self, large_txn: LargeTxnParts) {
        self.large_txn = large_txn;
    }

    pub(crate) fn add_part(&mut self, id: TxnId, sequence: u32, pages: Option<PartPages>) {
        self.large_txn.add(id, sequence, pages);
    }

    /// Ends the open large transaction, as any transaction commits. Returns that transaction's earlier parts, unless
    /// some are missing.
    pub(crate) fn end_large_txn(&mut self, txn: &Transaction<'_>) -> Option<Vec<Arc<PartPages>>> {
        std::mem::take(&mut self.large_txn).before(txn)
    }
}

/// Publications.
impl ApplyState {
    /// Records that a session was notified of its commit, and has to publish it.
    pub(crate) fn begin_publishing(
        &mut self,
        session: SessionId,
        record: Record,
        entry: Unpublished,
        now: Instant,
    ) {
        self.record_publication(record);
        self.publishing = Some(Publishing { session, since: now, has_ended: false, record, entry });
    }

    /// Records that a session has finished or is gone. False if it wasn't publishing.
    pub(crate) fn end_publishing(&mut self, session: SessionId) -> bool {
        let Some(publishing) = self.publishing.as_mut().filter(|it| it.session == session) else {
            return false;
        };
        publishing.has_ended = true;
        true
    }

    /// Lets the queue continue, as the app's publication was confirmed, or completed by the worker.
    pub(crate) fn clear_publishing(&mut self) {
        self.publishing = None;
    }

    /// The session that is publishing, and since when.
    pub(crate) fn publisher(&self) -> Option<(SessionId, Instant)> {
        self.publishing.as_ref().map(|it| (it.session, it.since))
    }

    /// The transaction that an app is publishing, with its record.
    pub(crate) fn publishing(&self) -> Option<(Record, &Unpublished)> {
        self.publishing.as_ref().map(|it| (it.record, &it.entry))
    }

    pub(crate) fn record_publication(&mut self, record: Record) {
        remember(&mut self.recent, record);
    }

    /// The last publications, oldest first.
    pub(crate) fn recent(&self) -> impl Iterator<Item = &Record> {
        self.recent.iter()
    }
}

/// Stalled apps, and entries that wait for a repair or are discarded.
impl ApplyState {
    /// Records that the worker has been waiting for the gate lock since `since`.
    pub(crate) fn begin_gate_wait(&mut self, since: Instant) {
        self.awaits_gate_since.get_or_insert(since);
    }

    pub(crate) fn end_gate_wait(&mut self) {
        self.awaits_gate_since = None;
    }

    /// When an app began to block the worker, by holding the gate lock or by not publishing its own transaction.
    pub(crate) fn blocked_since(&self) -> Option<Instant> {
        let publishing = self.publishing.as_ref().filter(|publishing| !publishing.has_ended);
        self.awaits_gate_since.or(publishing.map(|publishing| publishing.since))
    }

    /// How long an app has been stalled, if one is.
    pub(crate) fn stalled_for(&self) -> Option<Duration> {
        self.blocked_since().map(clock::since).filter(|blocked| *blocked > STALL_TIMEOUT)
    }

    /// While the database is fenced, keeps the entries after `index` for its repair.
    pub(crate) fn hold_after(&mut self, index: u64) {
        self.queue.hold = Some(index);
    }

    pub(crate) fn is_held(&self) -> bool {
        self.queue.hold.is_some()
    }

    pub(crate) fn release_hold(&mut self) {
        self.queue.hold = None;
    }

    /// Stops keeping entries for the repair if adding this transaction would exceed their size limit.
    pub(crate) fn limit_hold(&mut self, commit: &Commit) {
        self.queue.limit_hold(commit.index(), commit.bytes());
    }

    pub(crate) fn behind(&self) -> Option<Behind> {
        self.behind
    }

    /// Discards all queued entries.
    pub(crate) fn fall_behind(&mut self) {
        self.behind = Some(Behind { last: 0, is_recorded: false });
        if let Some(last) = self.queue.discard_entries() {
            self.skip(last);
        }
    }

    /// If the database is behind, extends the range of discarded entries up to `last`.
    pub(crate) fn extend_behind(&mut self, last: u64) {
        if let Some(behind) = &mut self.behind {
            behind.last = behind.last.max(last);
        }
    }

    /// Records that `NAME.db-behind` is on disk. False if the database was repaired meanwhile.
    pub(crate) fn mark_behind_recorded(&mut self) -> bool {
        let Some(behind) = &mut self.behind else { return false };
        behind.is_recorded = true;
        true
    }

    /// Resumes applying entries, as another node's state was installed.
    pub(crate) fn resume_after_install(&mut self) {
        (self.queue.hold, self.behind) = (None, None);
    }
}
