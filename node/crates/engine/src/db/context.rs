//! What all databases of a node share.

use crate::db::database::Database;
use crate::db::database::backlog::Backlog;
use crate::db::repair::stats::Repairs;
use crate::db::storage::feed_watermark::FeedWatermark;
use crate::runtime::boot::Boot;
use crate::runtime::clock;
use crate::runtime::consensus::Consensus;
use crate::runtime::leadership::Leadership;
use quire_node_core::command::DbId;
use quire_node_core::heads::{Fate, Heads};
use quire_node_core::lease::{LeaseTimeouts, SessionId, Who};
use quire_node_util::lock::lock;
use quire_node_writers::{ClusterView, Unsettled};
use quire_raft::{Commands, NodeId};
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::proto::Refusal;
use std::fmt::Debug;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot, watch};

/// Sends the lease requests of databases to other nodes.
pub(crate) trait Leases: Debug + Send + Sync {
    /// Requests the lease from the leader until `deadline`, for a waiting session. `attempt` is the session's
    /// ticket, and the number of earlier attempts.
    fn acquire(
        self: Arc<Self>,
        database: Arc<Database>,
        session: SessionId,
        attempt: (u64, u32),
        deadline: Instant,
    );
    /// Returns a lease to the node that granted it.
    fn release(self: Arc<Self>, lessor: NodeId, database: DbId, token: u64, linger: bool);
    /// Sends a liveness probe to the node of a lease's holder, and passes the reply to the write path.
    fn probe(self: Arc<Self>, database: Arc<Database>, who: Who, token: u64);
    /// Settles a proposal by a barrier, however long that takes.
    fn settle(self: Arc<Self>, database: Arc<Database>, what: Unsettled);
    /// A session number that this node has never used.
    fn new_session(&self) -> SessionId;
}

/// What all databases of a node share.
#[derive(Debug)]
pub struct Context {
    pub(crate) node_id: u64,
    /// Who leads the cluster, as far as this node knows.
    pub leadership: Leadership,
    /// The heads of all databases. This lock is last in the lock order, and is held only briefly.
    pub(crate) heads: Mutex<Heads>,
    /// Where workers run.
    pub(crate) runtime: tokio::runtime::Handle,
    /// Databases whose WAL has grown long.
    pub(crate) checkpoints: mpsc::UnboundedSender<DbId>,
    /// Databases that were fenced.
    pub(crate) repairs: mpsc::UnboundedSender<DbId>,
    /// Databases whose file was changed while the node was down.
    pub(crate) changed: mpsc::UnboundedSender<DbId>,
    pub(crate) settings: Settings,
    /// The timeouts from `settings`, unless a cluster setting has overridden them.
    pub(crate) lease_timeouts: Mutex<LeaseTimeouts>,
    /// Counts the fences and repairs of each database.
    pub repair_stats: Repairs,
    /// Entries that wait for workers.
    pub(crate) backlog: Backlog,
    /// Reads the parts of large transactions back from the log, once the log is open.
    pub(crate) commands: OnceLock<Commands>,
    /// Identifies the operating system's current boot. Set with the registry.
    pub(crate) boot: OnceLock<Boot>,
    /// The last log entry on this node's disk, once Raft has started.
    pub(crate) flushed: OnceLock<watch::Receiver<u64>>,
    /// The progress of the change feed, if there is one.
    pub feed_watermark: OnceLock<FeedWatermark>,
    /// Sends lease requests to other nodes. Set when this node has started.
    pub(crate) leases: OnceLock<Weak<dyn Leases>>,
    /// When the node started: in microseconds on the wall clock, and on the monotonic one.
    pub(crate) started: (u64, Instant),
    #[cfg(test)]
    pub(crate) sim: crate::sim::Hooks,
}

/// The configuration of databases.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The WAL size, in bytes of pages, that triggers a checkpoint.
    pub(crate) checkpoint_bytes: u64,
    /// How long a database's file may lack a commit before it is checkpointed. `None` disables these checkpoints.
    pub(crate) checkpoint_idle: Option<Duration>,
    /// The limit on queued entries, in bytes. It applies to all databases together, and separately to each database
    /// with a stalled app.
    pub(crate) queue_bytes: usize,
    /// How long a writer may block others.
    pub(crate) lease_timeout: LeaseTimeouts,
    /// How long an app waits for the outcome of a proposal.
    pub(crate) commit_timeout: Duration,
}

/// The receivers of requests from databases.
#[derive(Debug)]
pub(crate) struct MaintenanceRequests {
    /// Databases that need a checkpoint.
    pub(crate) checkpoints: mpsc::UnboundedReceiver<DbId>,
    /// Databases that need a repair.
    pub(crate) repairs: mpsc::UnboundedReceiver<DbId>,
    /// Databases whose file was or may have been changed while the node was down.
    pub(crate) changed: mpsc::UnboundedReceiver<DbId>,
}

#[cfg(any(test, feature = "test-util"))]
impl Context {
    /// A context for tests that open databases without a running node.
    pub fn alone() -> Context {
        let lease_timeout = LeaseTimeouts::default();
        Context::new(
            1,
            Settings {
                checkpoint_bytes: 1 << 20,
                checkpoint_idle: None,
                queue_bytes: 1 << 20,
                lease_timeout,
                commit_timeout: Duration::from_secs(10),
            },
        )
        .0
    }
}

impl Context {
    /// The context of a node that starts on the current runtime.
    pub(crate) fn new(node_id: u64, settings: Settings) -> (Context, MaintenanceRequests) {
        let (checkpoints, to_checkpoint) = mpsc::unbounded_channel();
        let (repairs, to_repair) = mpsc::unbounded_channel();
        let (changed, to_take_over) = mpsc::unbounded_channel();
        let context = Context {
            node_id,
            leadership: Leadership::default(),
            heads: Mutex::default(),
            repair_stats: Repairs::default(),
            runtime: tokio::runtime::Handle::current(),
            checkpoints,
            repairs,
            changed,
            settings,
            lease_timeouts: Mutex::new(settings.lease_timeout),
            backlog: Backlog::default(),
            commands: OnceLock::new(),
            boot: OnceLock::new(),
            flushed: OnceLock::new(),
            feed_watermark: OnceLock::new(),
            leases: OnceLock::new(),
            started: (clock::unix_micros(), clock::now()),
            #[cfg(test)]
            sim: Default::default(),
        };
        (
            context,
            MaintenanceRequests { checkpoints: to_checkpoint, repairs: to_repair, changed: to_take_over },
        )
    }

    /// Connects the databases to Raft and to their node. They are older than both, as Raft replays its log into them.
    pub(crate) fn attach(&self, raft: &dyn Consensus, node: Weak<dyn Leases>) {
        self.leadership.attach(raft.watch());
        self.flushed.get_or_init(|| raft.flushed());
        self.leases.get_or_init(|| node);
    }

    pub(crate) fn set_lease_timeout(&self, timeout: Option<Duration>) {
        lock(&self.lease_timeouts).progress = timeout;
    }

    /// The start of a new sequence of tokens, tickets or session numbers. It is a time in microseconds, and so exceeds
    /// all earlier values, as the node uses fewer than one value per microsecond. The wall clock may step back, so it
    /// is read only at startup.
    pub(crate) fn first_token(&self) -> u64 {
        self.started.0 + clock::since(self.started.1).as_micros() as u64
    }

    /// The heads of all databases.
    pub fn heads(&self) -> MutexGuard<'_, Heads> {
        lock(&self.heads)
    }

    /// Starts a task of the node.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        let task = self.runtime.spawn(task);
        #[cfg(test)]
        self.sim.started(task.abort_handle());
        task
    }

    pub(crate) fn run_blocking(&self, work: impl FnOnce() + Send + 'static) {
        #[cfg(test)]
        if self.sim.is_simulated() {
            return self.sim.run(Box::new(work));
        }
        self.runtime.spawn_blocking(work);
    }

    /// Runs blocking work, and sends its result. The receiver fails if the work panics or the node stops.
    pub(crate) fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (done, result) = oneshot::channel();
        self.run_blocking(move || drop(done.send(work())));
        result
    }

    /// The sender of lease requests. `None` unless the node is running.
    pub(crate) fn leases(&self) -> Option<Arc<dyn Leases>> {
        self.leases.get().and_then(Weak::upgrade)
    }

    /// Waits until the log is on disk up to `index`. For blocking threads.
    pub(crate) fn wait_flushed(&self, index: u64, timeout: Duration) -> bool {
        let Some(mut flushed) = self.flushed.get().cloned() else { return false };
        #[cfg(test)]
        if self.sim.is_simulated() {
            return self.sim.wait_for(timeout, || *flushed.borrow() >= index);
        }
        if *flushed.borrow() >= index {
            return true;
        }
        self.runtime.block_on(async move {
            let waited = tokio::time::timeout(timeout, flushed.wait_for(|&at| at >= index)).await;
            matches!(waited, Ok(Ok(_)))
        })
    }

    /// Waits until the change feed, if there is one, has read and synced a database up to `index`. For
    /// blocking threads.
    pub(crate) fn wait_for_feed(&self, database: &str, index: u64, timeout: Duration) -> bool {
        let Some(watermark) = self.feed_watermark.get().filter(|watermark| watermark.has(database)) else {
            return true;
        };
        #[cfg(test)]
        if self.sim.is_simulated() {
            let is_left_out = crate::sim::is_broken(crate::sim::Rule::FeedWatermark);
            return is_left_out || self.sim.wait_for(timeout, || watermark.synced() >= index);
        }
        self.runtime.block_on(watermark.wait(index, timeout))
    }
}

impl ClusterView for Context {
    fn leader_term(&self) -> Result<u64, Refusal> {
        self.leadership.leading()
    }

    fn current_term(&self) -> Option<u64> {
        self.leadership.status().map(|status| status.term)
    }

    fn applied_term(&self) -> u64 {
        self.leadership.applied_term()
    }

    fn newest_term(&self) -> u64 {
        self.leadership.newest_term()
    }

    fn previous_holder(&self, term: u64, database: DbId) -> Poll<Option<Who>> {
        self.leadership.take_holder(term, database)
    }

    fn is_reachable(&self, node: u64, since: Instant) -> bool {
        self.leadership.has_heard_from(node, since)
    }

    fn lease_timeouts(&self) -> LeaseTimeouts {
        *lock(&self.lease_timeouts)
    }

    fn commit_timeout(&self) -> Duration {
        self.settings.commit_timeout
    }

    fn expects_leader_change(&self) -> bool {
        self.leadership.expects_leader_change()
    }

    fn has_paused_grants(&self) -> bool {
        self.leadership.has_paused_grants()
    }

    fn new_session(&self) -> SessionId {
        // Without a running node, no lease request is sent, so the session number is irrelevant.
        self.leases().map_or(SessionId::MAX, |leases| leases.new_session())
    }

    fn commit_index(&self, database: DbId, id: TxnId) -> Option<u64> {
        match self.heads().fate(database, id) {
            Some(Fate::Committed(index)) => Some(index),
            _ => None,
        }
    }

    fn proven_fate(&self, database: DbId, id: TxnId, base: u64) -> Option<Fate> {
        let heads = self.heads();
        heads
            .fate(database, id)
            .filter(|fate| !matches!(fate, Fate::Absent(_)) || heads.remembers_commits_on(database, base))
    }

    fn unix_time(&self, at: Instant) -> u64 {
        clock::unix_micros().saturating_sub(clock::since(at).as_micros() as u64) / 1_000_000
    }
}
