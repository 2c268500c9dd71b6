//! Group commit: one thread for each database that is being written over HTTP.
//!
//! ```text
//! requests ──► queue ──► BEGIN IMMEDIATE · request · request · … · COMMIT ──► one entry ──► responses
//!                ▲                                            │
//!                └── what arrives while the entry is in flight ◄
//! ```
//!
//! Each request gets the results that it would have alone:
//!
//! - A statement that fails is undone by SQLite's own statement journal; a request with `transaction` has a savepoint.
//! - Some failures end the whole transaction: an interrupt at `db_timeout`, a full disk, `ON CONFLICT
//!   ROLLBACK`. No response has been sent at that point, so the batch runs again. The failed statement is
//!   skipped, and reports its recorded error.
//! - If a client stops waiting, its request is interrupted in the same way, and doesn't run again.
//! - A statement that can't run in a transaction, or would affect later requests, gets a connection of its
//!   own, which is closed after it.
//! - Clients get responses only after the outcome is known. If the commit was refused for a transient reason,
//!   the batch runs again. If the transaction itself was rejected, each request runs again alone. If the
//!   outcome is unknown, all senders search the log.
//! - Before a transaction is proposed, the nodes that wait for its requests have to consent
//!   (`consent`).

use super::batch::BatchRunner;
use super::connect::shrink_caches;
use super::consent::{Origin, PendingRequests};
use super::request::Request;
use super::results::LocalResults;
use super::write_queue::WriteQueue;
use quire_node_engine::db::database::Database;
use quire_node_engine::node::Node;
use quire_node_load::Cancellation;
use quire_node_util::lock::lock;
use std::sync::atomic::{AtomicBool, Ordering::AcqRel};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tracing::error;

#[derive(Debug)]
pub(crate) struct Job {
    pub request: Arc<Request>,
    /// How many clients' requests it consists of.
    pub requests: u16,
    /// Whether the request needs a connection of its own.
    pub exclusive: bool,
    /// When the request times out.
    pub deadline: Instant,
    /// The node that must consent before the request commits, and that node's number for the request.
    pub origin: Option<Origin>,
    /// Set once the client stops waiting for the request.
    pub cancellation: Cancellation,
    /// Claimed by the writer when the request starts, or by the client when it times out first.
    pub start: StartClaim,
    pub reply: oneshot::Sender<Result<LocalResults, WriteError>>,
}

/// Decides the race between starting a request and timing it out. The writer calls `claim` before it runs the
/// request, the client calls it at the deadline, and the first call wins. So a request behind a long
/// transaction fails on time, and never runs later. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct StartClaim(Arc<ClaimState>);

#[derive(Debug, Default)]
struct ClaimState {
    is_claimed: AtomicBool,
    /// The reason for the wait.
    why: Mutex<Option<String>>,
}

impl StartClaim {
    /// Returns true only for the first caller.
    pub(crate) fn claim(&self) -> bool {
        !self.0.is_claimed.swap(true, AcqRel)
    }

    /// Records why the request is waiting.
    pub(super) fn set_wait_reason(&self, why: &str) {
        *lock(&self.0.why) = Some(why.to_owned());
    }

    /// Why the request is waiting; by default, for the requests ahead of it.
    pub(super) fn wait_reason(&self) -> String {
        let why = lock(&self.0.why).clone();
        why.unwrap_or_else(|| "other requests are writing to this database".into())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WriteError {
    /// Nothing was changed: this node doesn't lead.
    #[error("{0}")]
    NotLeader(String),
    /// Nothing was changed: the node is at one of its limits.
    #[error("{0}")]
    Overloaded(String),
    #[error("timeout: {0}; nothing was changed")]
    TimedOut(String),
    /// Nothing was changed, and another attempt would fail, too.
    #[error("{0}")]
    Refused(String),
    #[error("outcome unknown: {0}; check before you retry")]
    Unknown(String),
}

/// A writer's settings.
#[derive(Clone, Debug)]
pub(crate) struct WriterSettings {
    pub node: Weak<Node>,
    pub foreign_keys: bool,
    /// The counters that each commit updates.
    pub stats: Arc<super::stats::Stats>,
    /// The write requests whose responses this node waits for.
    pub pending: Arc<PendingRequests>,
    /// Sends consent requests to other nodes.
    pub runtime: Handle,
}

#[derive(Debug)]
pub(crate) struct Writer {
    pub(super) database: Arc<Database>,
    pub(super) settings: WriterSettings,
    pub(super) queue: WriteQueue,
}

impl Writer {
    /// Creates a writer. Its thread starts with the first request.
    pub(crate) fn new(database: Arc<Database>, settings: WriterSettings) -> Arc<Writer> {
        Arc::new(Writer { database, settings, queue: WriteQueue::default() })
    }

    /// Whether this writer belongs to `database`, and not to an earlier database with the same name.
    pub(crate) fn belongs_to(&self, database: &Arc<Database>) -> bool {
        Arc::ptr_eq(&self.database, database)
    }

    /// Whether the writer is idle, and only the caller and the writer's own thread hold references to it.
    pub(crate) fn is_unused(self: &Arc<Self>) -> bool {
        // Count the references before checking the queue, as any other holder of a reference may still submit a
        // request.
        let references = Arc::strong_count(self);
        self.queue.idle_threads().is_some_and(|threads| references == 1 + threads)
    }

    pub(crate) fn submit(self: &Arc<Self>, job: Job) -> Result<(), WriteError> {
        self.queue.push(job, || {
            let writer = self.clone();
            std::thread::Builder::new().name(super::THREAD.into()).spawn(move || writer.work()).map(drop)
        })
    }

    fn work(self: Arc<Self>) {
        let mut runner = BatchRunner::new(&self);
        let mut last_duration = Duration::ZERO;
        while let Some(batch) = self.queue.next_batch(last_duration) {
            let began = Instant::now();
            // A panic fails only the requests of this batch.
            let run = std::panic::AssertUnwindSafe(|| runner.run(batch));
            if std::panic::catch_unwind(run).is_err() {
                error!(database = self.database.name, "a batch of requests panicked; this is a bug");
                runner.open = None;
            }
            if let Some(open) = &runner.open {
                shrink_caches(&open.connection);
            }
            last_duration = began.elapsed();
        }
    }
}
