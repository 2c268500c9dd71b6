//! One database on this node: its writers, its transactions in flight, and its applied state.
//!
//! ```text
//! app ──acquire──► lease, grant ──► app writes its WAL ──commit──► pending ──propose──► Raft
//!                                                                          │
//! Raft ──entries, in order──► queue ──► worker: verify ────────┬─ pending: tell the app; it publishes
//!                                                              └─ else: the applier publishes
//! ```
//!
//! One lock, held only briefly, protects the state; the worker ([`crate::db::database::worker`]) does file work outside it. At most
//! one app is let in, at most one transaction is *pending* (proposed, outcome unknown), and at most one is *publishing*
//! (committed, the app is writing its commit frame). No app is let in while there is a pending or publishing
//! transaction, or an entry in the queue. [`crate::db::write::admission`] answers apps, [`crate::db::write::lessor`] serves the writers of all
//! nodes on the leader, and [`crate::db::database::publish`] makes committed transactions visible.

pub mod backlog;
pub mod checkpoint;
pub mod external;
pub mod head;
pub mod install;
pub mod lag;
mod merge;
mod open;
pub mod publish;
pub mod recovering;
#[cfg(test)]
pub mod regressions;
pub mod scrub;
#[cfg(test)]
mod testing;
mod unproven;
pub mod view;
mod worker;
mod writing;

use crate::core::command::DbId;
use crate::core::heads::HeadAt;
use crate::core::lease::SessionId;
use crate::core::lock::lock;
use crate::db::DbError;
use crate::db::apply::applied::Applied;
use crate::db::apply::parts::Large;
use crate::db::apply::queue::Queue;
use crate::db::context::Context;
use crate::db::database::external::Placement;
use crate::db::database::install::{InstallError, Received};
use crate::db::database::lag::Behind;
use crate::db::database::publish::{Commit, Unpublished};
use crate::db::database::recovering::Remembered;
use crate::db::repair::fence::Fence;
use crate::db::repair::offline::kept::KeptFile;
use crate::db::repair::stats::RepairStats;
use crate::db::storage::growth::Growth;
use crate::db::storage::side_file::{Record, ScrubMark, SideFile};
use crate::db::storage::wal::Wal;
use crate::db::write::{LongWriter, WritePath};
use quire_raft::LogPosition;
use quire_vfs::format::PageSize;
use quire_vfs::format::checksum::DbChecksum;
use quire_vfs::format::wal_index::{self, WalIndex};
use quire_vfs::gate::lock::GateLock;
use quire_vfs::holder::Holder;
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::{oneshot, watch};

#[derive(Debug)]
pub enum Work {
    /// Applies a committed transaction.
    Commit(Commit),
    /// Marks entries up to this one that change nothing, or were discarded (`crate::db::database::lag`).
    Skipped(u64),
    /// A verified transaction that no app publishes.
    Publish(Unpublished),
    /// Compares the replica with a head.
    Check(HeadAt),
    /// Records the checksum for the verification at an entry.
    Verify { index: u64, files: bool, scrub: bool },
    /// Repairs the wal-index after a writer that has died.
    Tidy,
    /// Notifies when all earlier work is done.
    Signal(oneshot::Sender<()>),
    /// Pauses the worker until the other end is dropped.
    Pause {
        /// Notified when the pause begins.
        paused: std::sync::mpsc::SyncSender<()>,
        /// Dropped to end the pause.
        resume: std::sync::mpsc::Receiver<()>,
    },
    /// Copies all of the WAL into the database file while nobody publishes.
    Checkpoint,
    /// Tells waiting apps that the database was dropped.
    Drop,
    /// Install a state of another node, and tell the entry up to which the database has all then.
    Install { received: Received, done: oneshot::Sender<Result<u64, InstallError>> },
}

impl Work {
    pub(in crate::db) fn entry(&self) -> Option<u64> {
        match self {
            Work::Commit(commit) => Some(commit.logged.position.index),
            Work::Skipped(index) => Some(*index),
            _ => None,
        }
    }

    /// Bytes that it keeps in memory while it waits, if it is an entry.
    pub(in crate::db) fn held_bytes(&self) -> usize {
        match self {
            Work::Commit(commit) => size_of::<Work>() + commit.bytes(),
            _ => 0,
        }
    }
}

/// A committed transaction that its app is about to publish. The queue waits meanwhile.
#[derive(Debug)]
pub(in crate::db) struct Publishing {
    pub session: SessionId,
    /// When the app was told.
    pub since: Instant,
    /// Whether the app has finished or is gone.
    pub ended: bool,
    /// The publication that the app was told to make.
    pub record: Record,
    pub entry: Unpublished,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verification {
    /// The entry at which it was made.
    pub index: u64,
    /// The last entry of this database then.
    pub last_index: u64,
    pub checksum: DbChecksum,
    pub pages: u32,
    /// SHA-256 of the database file after a full checkpoint.
    pub file: Hashed,
    /// The result of reading all pages.
    pub scrubbed: Scrubbed,
}

impl Verification {
    /// A verification of only the checksum.
    pub(in crate::db) fn new(index: u64, last_index: u64, checksum: DbChecksum, pages: u32) -> Verification {
        Verification { index, last_index, checksum, pages, file: Hashed::No, scrubbed: Scrubbed::No }
    }

    /// Fails the parts that are under way.
    pub(in crate::db) fn interrupt(mut self, why: &str) -> Verification {
        if self.file == Hashed::Underway {
            self.file = Hashed::Failed(format!("not read: {why}"));
        }
        if self.scrubbed == Scrubbed::Underway {
            self.scrubbed = Scrubbed::Damaged(format!("not read: {why}"));
        }
        self
    }
}

/// The result of hashing the file for a verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hashed {
    /// It wasn't requested.
    No,
    /// Not done yet.
    Underway,
    /// In hexadecimal digits.
    Sha256(String),
    /// Why there is no hash.
    Failed(String),
}

/// The result of a scrub for a verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scrubbed {
    /// It wasn't requested.
    No,
    /// Not done yet.
    Underway,
    /// All pages match their hashes.
    Sound,
    /// Why the database is fenced.
    Damaged(String),
}

#[derive(Debug)]
pub(in crate::db) struct State {
    /// The applied state.
    pub applied: Applied,
    pub(in crate::db) remembered: Remembered,
    pub queue: Queue,
    /// Whether its queue is registered as long (`crate::db::database::backlog`).
    pub is_long: bool,
    /// Since when the worker waits for an app to release the gate lock.
    pub stuck: Option<Instant>,
    /// Whether entries were discarded, so that the database needs another node's state.
    pub(in crate::db) behind: Option<Behind>,
    pub running: bool,
    /// The head after the last entry that it was handed, ahead of `applied`; `None` while a replay hasn't reached it.
    pub head: Option<HeadAt>,
    pub write: WritePath,
    pub publishing: Option<Publishing>,
    /// The parts of the open run.
    pub large: Large,
    /// The last transactions.
    pub recent: VecDeque<Record>,
    pub fenced: Option<Fence>,
    pub verifications: VecDeque<Verification>,
    pub growth: Growth,
    /// The progress of a transfer from another node.
    pub transfer: Option<Progress>,
    /// The progress of the background scrub.
    pub scrub: ScrubMark,
}

impl State {
    /// Whether nothing waits to be applied, nor is being published.
    pub(in crate::db) fn is_quiet(&self) -> bool {
        self.queue.is_empty() && !self.running && self.publishing.is_none()
    }

    fn is_durable(&self) -> bool {
        // A fenced database needs skipped entries again, and the parts of an open run, so the log must keep
        // them.
        let is_complete = self.fenced.is_none() && self.large.parts() == 0;
        self.is_quiet() && is_complete && self.applied.is_durable()
    }
}

/// The progress of a transfer, in pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Progress {
    pub received: u64,
    /// To be received.
    pub total: u64,
}

/// Most requests for a lease that one database sends at a time, so that a busy one leaves capacity for others.
const MAX_LEASE_REQUESTS: usize = 24;

/// Recent transactions, and verifications, that are remembered.
const REMEMBERED: usize = crate::db::storage::side_file::RING_LEN as usize;

/// Adds one to the latest, and forgets the oldest if they are too many.
pub(in crate::db) fn remember<T>(latest: &mut VecDeque<T>, one: T) {
    if latest.len() == REMEMBERED {
        latest.pop_front();
    }
    latest.push_back(one);
}

/// Files that only the worker and the checkpointer write.
#[derive(Debug)]
pub(in crate::db) struct Files {
    pub wal: Wal,
    pub side: SideFile,
}

#[derive(Debug)]
pub struct Database {
    pub id: DbId,
    pub name: String,
    pub page_size: PageSize,
    pub(crate) context: Arc<Context>,
    pub(in crate::db) holder: Holder,
    pub(in crate::db) gate_lock: GateLock,
    pub(in crate::db) state: Mutex<State>,
    pub(in crate::db) changed: Condvar,
    pub(in crate::db) files: Mutex<Files>,
    /// The last entry that was handled, for callers that wait for it.
    pub(in crate::db) progress: watch::Sender<u64>,
    pub(in crate::db) dropped: AtomicBool,
    pub(in crate::db) placement: Placement,
    pub(in crate::db) checkpointing: Mutex<()>,
    /// Limits the requests that wait for the lease on the leader.
    pub(crate) asking: tokio::sync::Semaphore,
    /// Permits one transfer to this node at a time.
    pub transfers: Arc<tokio::sync::Mutex<()>>,
}

/// A database in `/status`.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct DatabaseStatus {
    pub id: u64,
    pub name: String,
    pub page_size: u32,
    /// Whether this node has it open. Unused databases are closed.
    pub open: bool,
    pub pages: u32,
    /// Last entry applied.
    pub index: u64,
    /// Last entry in the database file.
    pub durable_index: u64,
    /// Checksum at `index`.
    pub checksum: String,
    pub wal_frames: u32,
    /// Frames that are also in the database file.
    pub wal_backfilled: u32,
    /// Bytes of the WAL that are in use.
    pub wal_bytes: u64,
    /// Whether a reader on this node keeps a long WAL from restarting.
    pub wal_kept_by_reader: bool,
    /// Parts of an unfinished large transaction.
    pub unfinished_parts: u32,
    /// Entries that wait to be applied here.
    pub queued: usize,
    /// The app that keeps this node from applying them, if one does.
    pub lagging: Option<String>,
    /// Waiting writers: on the leader those of all nodes, otherwise those of this node.
    pub waiting: usize,
    /// A writer that has had the lease for a second or more: on the leader that of any node, otherwise only
    /// an app of this node.
    pub writer: Option<LongWriter>,
    /// Why the database is not served, if it isn't.
    pub fenced: Option<String>,
    /// Why it can't be read, if so: it is fenced, or incomplete after a start.
    pub unreadable: Option<String>,
    /// What is being received from another node.
    pub transfer: Option<Progress>,
    /// The page that the background scrub has reached; 0 between two scrubs.
    pub scrub_page: u32,
    /// When a background scrub last ended, in seconds since 1970; 0: never.
    pub scrubbed_at: u64,
    /// Copies that were set aside for the owner. Only the registry's list has them.
    pub kept: Vec<KeptFile>,
    /// Only the registry's list has them.
    pub repairs: RepairStats,
}

impl Database {
    pub fn path(&self) -> &Path {
        self.holder.path()
    }

    pub(in crate::db) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(in crate::db) fn files(&self) -> MutexGuard<'_, Files> {
        lock(&self.files)
    }

    /// Queues work for the worker, in log order.
    pub fn enqueue(self: &Arc<Self>, work: Work) {
        let mut state = self.state();
        state.queue.push(work);
        self.wake(&mut state);
    }

    /// Queues work that a fenced database does at once, ahead of the entries that wait for its repair.
    pub(in crate::db) fn enqueue_before_held(self: &Arc<Self>, work: Work) {
        let mut state = self.state();
        if state.fenced.is_some() {
            state.queue.push_first(work);
        } else {
            state.queue.push(work);
        }
        self.wake(&mut state);
    }

    /// Starts the worker if it has work and isn't running.
    pub(in crate::db) fn wake(self: &Arc<Self>, state: &mut State) {
        let is_work = match &state.publishing {
            Some(publishing) => publishing.ended,
            None => state.queue.is_ready(state.fenced.is_some()),
        };
        if !state.running && is_work {
            state.running = true;
            let database = self.clone();
            self.context.run_blocking(move || database.drain());
        }
    }

    /// Waits until the entry `index` and all before it were handled.
    pub fn progress(&self) -> watch::Receiver<u64> {
        self.progress.subscribe()
    }

    /// The entry that must have been applied before the database's files are those of one state.
    pub fn consistent_from(&self) -> u64 {
        self.state().applied.consistent_from
    }

    pub fn pages(&self) -> u32 {
        self.state().applied.pages()
    }

    pub fn ask_repair(&self) {
        let _ = self.context.repairs.send(self.id);
    }

    /// Records what came of the verification at `index`.
    pub(in crate::db) fn verified(&self, index: u64, record: impl FnOnce(&mut Verification)) {
        self.state().verifications.iter_mut().find(|found| found.index == index).map(record);
    }

    /// Notes the progress of a transfer.
    pub fn set_transfer(&self, progress: Option<Progress>) {
        self.state().transfer = progress;
    }

    /// Waits until all present work in the queue is done, and the replica was compared with the head.
    pub async fn settled(self: &Arc<Self>) {
        let (done, settled) = oneshot::channel();
        self.check_head(&mut self.state());
        self.enqueue(Work::Signal(done));
        let _ = settled.await;
    }

    /// Whether nothing waits to be applied, nor is being published.
    pub fn is_idle(&self) -> bool {
        self.state().is_quiet()
    }

    /// Waits until readers see every entry that was handed to this database, or it is fenced for lack of one.
    pub async fn caught_up(self: &Arc<Self>) {
        {
            let mut state = self.state();
            if state.is_quiet() {
                return self.check_head(&mut state);
            }
        }
        self.settled().await;
    }

    /// The last entry that was handled.
    pub fn dealt_with(&self) -> u64 {
        *self.progress.borrow()
    }

    /// Prepares a fenced database for its repair: new entries wait for it. Returns the last entry before
    /// them.
    pub fn hold(&self) -> u64 {
        let mut state = self.state();
        let dealt_with = *self.progress.borrow();
        if state.fenced.is_some() {
            state.queue.hold = Some(dealt_with);
        }
        dealt_with
    }

    /// Installs another node's state. Returns the entry up to which the database has all then.
    pub async fn install_incoming(self: &Arc<Self>, received: Received) -> Result<u64, InstallError> {
        let (done, installed) = oneshot::channel();
        self.enqueue_before_held(Work::Install { received, done });
        installed.await.unwrap_or_else(|_| {
            Err(DbError::io(self.path(), "installing a state")(io::ErrorKind::Other.into()).into())
        })
    }

    pub fn status(self: &Arc<Self>) -> DatabaseStatus {
        let region0 = self.holder.region(0).ok();
        let header = region0.and_then(wal_index::read_header);
        let backfilled = region0.map_or(0, |region| wal_index::backfilled(region).0);
        let wal_bytes = header.map_or(0, |header| self.wal_bytes(header.max_frame));
        let unreadable = self.unreadable();
        let state = &mut *self.state();
        let writer = self.step(state, |path| path.long_writer());
        DatabaseStatus {
            id: self.id.0,
            name: self.name.clone(),
            page_size: self.page_size.get(),
            open: true,
            pages: state.applied.pages(),
            index: state.applied.last(),
            durable_index: state.applied.durable.position.index,
            checksum: state.applied.hashes().checksum().to_string(),
            wal_frames: header.map_or(0, |header| header.max_frame.0),
            wal_backfilled: backfilled,
            wal_bytes,
            wal_kept_by_reader: self.is_kept_by_reader(wal_bytes),
            unfinished_parts: state.large.parts(),
            queued: state.queue.len() + usize::from(state.running),
            lagging: state.lagging(),
            waiting: state.write.waiting(),
            writer,
            fenced: state.fenced.as_ref().map(Fence::to_string),
            unreadable,
            transfer: state.transfer,
            scrub_page: state.scrub.next.map_or(0, |page| page.0),
            scrubbed_at: state.scrub.ended,
            ..DatabaseStatus::default()
        }
    }

    /// Position of the last entry in the database file, and whether the database needs later ones from the
    /// log. That includes the parts of an unfinished large transaction.
    pub fn durable(&self) -> (LogPosition, bool) {
        let state = self.state();
        // A fenced database gets the rest from another node, not from the log.
        let is_given_up = state.fenced.is_some() && state.behind.is_some_and(|behind| behind.is_recorded);
        (state.applied.durable.position, !is_given_up && !state.is_durable())
    }

    /// Whether its file has all entries that were handed to it.
    pub(in crate::db) fn is_durable(&self) -> bool {
        self.state().is_durable()
    }

    /// The result of the verification at an entry.
    pub fn verification(&self, index: u64) -> Option<Verification> {
        self.state().verifications.iter().find(|v| v.index == index).cloned()
    }
}

pub fn database_path(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.{}", quire_vfs::shim::vfs::EXTENSION))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_leave() {
        let mut latest = VecDeque::new();
        (1..=REMEMBERED + 2).for_each(|one| remember(&mut latest, one));
        assert!(latest.into_iter().eq(3..=REMEMBERED + 2));
    }
}
