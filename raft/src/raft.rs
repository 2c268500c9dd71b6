//! The public handle to a Raft node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use openraft::SnapshotPolicy;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{Fatal, ForwardToLeader};
use tokio::sync::{Semaphore, watch};

use crate::election::Elections;
use crate::history::{History, refuse_diverged};
use crate::log::{self, LogOptions, LogStore};
use crate::machine::{self, Core, Machine, read_core_state};
use crate::majority::Majority;
use crate::net::client::Factory;
use crate::net::codec;
use crate::net::distance;
use crate::net::endpoint::{self, Endpoint};
use crate::net::link::{Lane, Link, Links};
use crate::net::server::Server;
use crate::read::AnnouncedCommit;
use crate::recover;
use crate::status;
use crate::timing::Timing;
use crate::types::{C, Membership, Snapshot, SnapshotMeta, StoredMembership, Vote, log_id};
use crate::{
    AppliedState, Bulk, ClusterKey, Commands, Committed, DUMMY_LEADER, Latencies, LogPosition, Message,
    NodeId, Peer, RaftConfig, RaftError, RaftStatus, RequestError, RequestHandler, ServerState, StartError,
    StateMachine,
};

/// How long a membership change, a leadership transfer or a purge may take.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the core may take to respond to a call.
pub(crate) const CORE_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A learner within this many entries of the leader counts as caught up.
pub(crate) const MAX_CAUGHT_UP_LAG: u64 = 128;
/// How long the core and the log may each take to stop at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest address of a member, in bytes.
const MAX_ADDRESS_BYTES: usize = 512;
/// The maximum number of members.
pub(crate) const MAX_MEMBERS: usize = 256;

pub(crate) type RaftResult<T> = Result<T, RaftError>;

/// A running Raft node. Clones are handles to the same node, which runs until [`Raft::shutdown`].
#[derive(Clone)]
pub struct Raft {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) config: RaftConfig,
    pub(crate) core: Core,
    pub(crate) log: LogStore,
    machine: Machine,
    endpoint: Arc<Endpoint>,
    pub(crate) links: Arc<Links>,
    pub(crate) elections: Arc<Elections>,
    pub(crate) timing: Arc<Timing>,
    /// Members that a recovery has abandoned.
    pub(crate) abandoned: BTreeSet<NodeId>,
    recovered_at: u64,
    pub(crate) history: Arc<History>,
    /// Limits the total bytes of unresolved proposals.
    pub(crate) capacity: Arc<Semaphore>,
    /// The bytes of log that unresolved proposals need.
    pub(crate) inflight: Arc<AtomicU64>,
    pub(crate) status: watch::Receiver<RaftStatus>,
    /// The voter that most recently confirmed this node's leadership.
    pub(crate) last_confirmer: AtomicU64,
    /// The last term in which this node began a leadership transfer.
    pub(crate) transfer_term: AtomicU64,
    /// Serializes membership changes and purges.
    pub(crate) admin: tokio::sync::Mutex<()>,
}

impl std::fmt::Debug for Raft {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Raft").field("node_id", &self.inner.config.node_id).finish_non_exhaustive()
    }
}

fn core_config(timing: &Timing, may_campaign: bool) -> Result<openraft::Config, StartError> {
    let ms = |d: Duration| d.as_millis() as u64;
    let times = timing.core_timeouts();
    let core = openraft::Config {
        cluster_name: "quire".into(),
        heartbeat_interval: ms(times.heartbeat),
        election_timeout_min: ms(times.election_min),
        election_timeout_max: ms(times.election_max),
        max_payload_entries: 64,
        max_append_entries: Some(256),
        api_channel_size: Some(1024),
        // The core sends a command for each commit, and blocks while this channel is full. The state machine may be at
        // capacity for seconds, during which votes and heartbeats must continue.
        state_machine_channel_size: Some(1 << 16),
        snapshot_policy: SnapshotPolicy::Never,
        // Only the caller triggers purges; see `Raft::purge`.
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: MAX_CAUGHT_UP_LAG,
        enable_elect: may_campaign,
        enable_pre_vote: Some(true),
        // A restarted leader begins with a pre-vote like any other node. openraft would raise its term at once, which
        // deposes its successor if there is one.
        enable_leader_restore: Some(false),
        // Resend the log to a member whose log was rolled back: see `history.rs`.
        allow_log_reversion: Some(true),
        ..openraft::Config::default()
    };
    core.validate().map_err(|e| StartError::Config(e.to_string()))
}

impl Raft {
    /// Opens the log, binds the endpoint and starts the node on the current tokio runtime.
    ///
    /// A node whose log is empty stays passive until [`Raft::initialize`], or until a leader adds it.
    pub fn start(
        config: RaftConfig,
        machine: Arc<dyn StateMachine>,
        handler: Arc<dyn RequestHandler>,
    ) -> BoxFuture<'static, Result<Raft, StartError>> {
        // Boxing makes this crate compile openraft and all tasks once. With an `async fn`, each calling crate would
        // compile them again.
        Box::pin(Self::open(config, machine, handler))
    }

    async fn open(
        config: RaftConfig,
        machine: Arc<dyn StateMachine>,
        handler: Arc<dyn RequestHandler>,
    ) -> Result<Raft, StartError> {
        config.validate()?;
        let timing = Arc::new(Timing::new(&config));
        let options = LogOptions {
            owner: log::segment::Owner { cluster: config.key.cluster_id(), node: config.node_id },
            segment_bytes: config.segment_bytes,
            cache_bytes: config.limits.cache_bytes,
            read_bytes: config.limits.append_frame_bytes,
            wait_for_space: true,
        };
        let dir = config.dir.clone();
        let opening = tokio::task::spawn_blocking(move || {
            refuse_diverged(&dir)?;
            let log = log::open(&dir, options)?;
            let applied = machine.applied().map_err(|e| StartError::StateMachine(e.to_string()));
            Ok::<_, StartError>((log, applied, machine))
        });
        let (log, applied, machine) = opening.await.map_err(|e| StartError::Raft(e.to_string()))??;
        match Self::start_on(config, timing, log.clone(), applied, machine, handler).await {
            Ok(raft) => Ok(raft),
            Err(e) => {
                log.close(CLOSE_TIMEOUT).await;
                Err(e)
            }
        }
    }

    async fn start_on(
        config: RaftConfig,
        timing: Arc<Timing>,
        log: LogStore,
        applied: Result<AppliedState, StartError>,
        machine: Arc<dyn StateMachine>,
        handler: Arc<dyn RequestHandler>,
    ) -> Result<Raft, StartError> {
        let applied = applied?;
        let core_config = core_config(&timing, config.participation.may_campaign)?;
        recover::reconcile(&applied, &log).await?;
        machine.log_opened(Commands(log.reader()));
        let target = machine.clone();
        let (abandoned, recovered_at) = recover::abandoned(&config.dir, &log)?;
        let machine_error = |e: std::io::Error| StartError::StateMachine(e.to_string());
        let announced = Arc::<AnnouncedCommit>::default();
        let machine =
            Machine::new(machine, log.clone(), applied, announced.clone()).map_err(machine_error)?;
        machine.replay().await.map_err(machine_error)?;
        // The state machine may know of later commits than the log, and the log must not truncate those entries either.
        if let Some(applied) = machine.applied().filter(|at| log.position_at(at.index) == Some(*at)) {
            log.advance_committed(applied);
        }
        let history = Arc::new(History::open(config.node_id, &config.dir, log.clone(), machine.clone())?);
        let known_term = log.term();
        let endpoint = Arc::new(endpoint::bind(&config).await?);
        let limits = &config.limits;
        let links =
            Arc::new(Links::new(endpoint.clone(), config.node_id, config.election_max, announced.clone()));
        let majority = Arc::new(Majority::new(log.clone(), machine.clone(), links.clone()));
        let factory = Factory {
            links: links.clone(),
            window: limits.append_window_bytes,
            stall_timeout: endpoint::idle_timeout(&config).max(Duration::from_secs(5)),
            machine: target.clone(),
            majority: majority.clone(),
            history: history.clone(),
        };
        let core =
            Core::new(config.node_id, Arc::new(core_config), factory, log.clone(), machine.clone()).await;
        let core = match core {
            Ok(core) => core,
            Err(e) => {
                endpoint.close().await;
                links.clear();
                return Err(StartError::Raft(e.to_string()));
            }
        };
        majority.attach(core.clone());
        let status_tx = Arc::new(watch::Sender::new(RaftStatus::of(&core, &timing)));
        let status = status_tx.subscribe();
        let elections = Elections::new(
            config.node_id,
            core.clone(),
            links.clone(),
            timing.clone(),
            status.clone(),
            history.clone(),
        );
        let elections = Arc::new(elections);
        let server = Server {
            core: core.clone(),
            log: log.clone(),
            handler,
            machine: target,
            applier: machine.clone(),
            links: links.clone(),
            elections: elections.clone(),
            history: history.clone(),
            receiving: tokio::sync::Mutex::default(),
            bulk: Semaphore::new(crate::net::server::MAX_BULK_STREAMS),
            append_frame: codec::max_append_frame(limits.command_bytes, limits.append_frame_bytes),
            append_window: limits.append_window_bytes,
            request_bytes: limits.request_bytes,
            abandoned: abandoned.clone(),
            node_id: config.node_id,
            status: status.clone(),
            request_budget: Arc::new(Semaphore::new(limits.requests_inflight_bytes)),
        };
        if let Some(endpoint) = endpoint.get() {
            tokio::spawn(Arc::new(server).run(endpoint));
        }
        tokio::spawn(status::publish_updates(core.clone(), timing.clone(), status_tx));
        tracing::info!(node = config.node_id, addr = %endpoint.local_addr(), last = ?log.last(), "raft started");
        // Wait for the core's first metrics report; the status is not valid before it.
        let last_index = log.last().map(|p| p.index);
        let mut first = status.clone();
        let report = first.wait_for(|s| s.last_log_index >= last_index && s.term >= known_term);
        if !matches!(tokio::time::timeout(CORE_CALL_TIMEOUT, report).await, Ok(Ok(_))) {
            endpoint.close().await;
            links.clear();
            return Err(StartError::Raft("the core reported no status in time".into()));
        }
        tokio::spawn(elections.clone().run());
        tokio::spawn(distance::measure(links.clone(), timing.clone(), status.clone()));
        let capacity = Arc::new(Semaphore::new(limits.inflight_bytes));
        let (inflight, admin) = (Arc::default(), tokio::sync::Mutex::new(()));
        let inner = Inner {
            config,
            core,
            log,
            machine,
            endpoint,
            links,
            elections,
            timing,
            abandoned,
            recovered_at,
            history,
            capacity,
            inflight,
            status,
            last_confirmer: AtomicU64::default(),
            transfer_term: AtomicU64::new(0),
            admin,
        };
        Ok(Raft { inner: Arc::new(inner) })
    }

    /// This node's id.
    pub fn node_id(&self) -> NodeId {
        self.inner.config.node_id
    }

    /// The UDP address that the endpoint is bound to.
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.endpoint.local_addr()
    }

    /// Switches to another key of the same cluster, which the caller has stored. Closes connections to peers that the
    /// new key doesn't trust.
    pub fn set_key(&self, key: &ClusterKey) -> Result<(), StartError> {
        self.inner.endpoint.set_key(&self.inner.config, key)?;
        self.inner.links.close_untrusted();
        Ok(())
    }

    /// Whether this node has a vote, a log or a membership: whether it ever was part of a cluster.
    pub fn is_initialized(&self) -> bool {
        let s = self.status();
        s.term > 0 || s.last_log_index.is_some() || !s.voters.is_empty()
    }

    /// Forms a new cluster of the given voters (this node among them). Call this once, on one voter; returns when the
    /// membership is in this node's log. This node then replicates the membership to the other voters.
    pub async fn initialize(&self, members: BTreeMap<NodeId, Peer>) -> RaftResult<()> {
        members.values().try_for_each(check_peer)?;
        if members.len() > MAX_MEMBERS {
            return Err(RaftError::Refused(format!("more than {MAX_MEMBERS} members")));
        }
        match timed(ADMIN_TIMEOUT, "initialize", self.inner.core.initialize(members)).await? {
            Ok(()) => Ok(()),
            Err(openraft::errors::RaftError::APIError(e)) => Err(RaftError::Refused(e.to_string())),
            Err(openraft::errors::RaftError::Fatal(e)) => Err(stopped(e)),
        }
    }

    /// Forms a new cluster whose log continues after `position`, which must have term 0. The state machine gets
    /// `snapshot` by [`StateMachine::install`], without a fetch. The other voters receive the snapshot like any lagging
    /// member.
    pub async fn initialize_at(
        &self,
        position: LogPosition,
        members: BTreeMap<NodeId, Peer>,
        snapshot: Bytes,
    ) -> RaftResult<()> {
        members.values().try_for_each(check_peer)?;
        if self.is_initialized() || position.term != 0 || members.len() > MAX_MEMBERS {
            return Err(RaftError::Refused(format!("can't start a cluster at {position}")));
        }
        let membership = Membership::new(vec![members.keys().copied().collect()], members);
        let membership = membership.map_err(|e| RaftError::Refused(e.to_string()))?;
        let last_log_id = Some(log_id(position));
        let meta =
            SnapshotMeta { last_log_id, last_membership: StoredMembership::new(last_log_id, membership) };
        // The core only installs a snapshot from a leader, and this node must not lead without an election, so use a
        // dummy leader's vote. That vote is stored first, but its term is 0, so it leaves the node uninitialized after
        // a crash.
        let vote = Vote::new_committed(0, DUMMY_LEADER);
        self.inner.core.install_full_snapshot(vote, Snapshot { meta, snapshot }).await.map_err(stopped)?;
        timed(ADMIN_TIMEOUT, "elect", self.inner.core.trigger().elect(false)).await?.map_err(stopped)
    }

    /// The log index of this node's last recovery, or 0 if there was none.
    pub fn recovered_at(&self) -> u64 {
        self.inner.recovered_at
    }

    /// Transfers leadership to a voter. Leader only. Returns when this node has seen the new leader.
    pub async fn transfer_leader(&self, to: NodeId) -> RaftResult<()> {
        let _guard = self.inner.admin.lock().await;
        let now = self.status();
        if now.leader != Some(self.node_id()) {
            return Err(self.not_leader());
        }
        if !now.voters.contains(&to) {
            return Err(RaftError::Refused(format!("node {to} is not a voter")));
        }
        if to == self.node_id() {
            return Ok(());
        }
        self.inner.transfer_term.store(now.term, Ordering::Relaxed);
        timed(ADMIN_TIMEOUT, "transfer", self.inner.core.trigger().transfer_leader(to))
            .await?
            .map_err(stopped)?;
        let limit = self.inner.timing.liveness_timeout() * 2;
        self.wait_status(limit, "leader transfer", |s| s.leader.is_some_and(|l| l != s.node_id))
            .await
            .map(|_| ())
    }

    /// This node's status, as of now.
    pub fn status(&self) -> RaftStatus {
        let mut status = RaftStatus::of(&self.inner.core, &self.inner.timing);
        if let Some(why) = self.failure() {
            status.running = Err(status::StopReason(why));
        } else if status.running.is_ok() {
            // A core that has panicked still appears to be running in its metrics, so use the status task's value.
            status.running = self.inner.status.borrow().running.clone();
        }
        status
    }

    /// Why this node has stopped permanently, if it has committed entries that its cluster lacks. The caller must then
    /// leave its files as they are.
    pub fn divergence_reason(&self) -> Option<String> {
        self.inner.history.divergence_reason()
    }

    /// Describes the missing entries, while this node's log ends before an entry that it had acknowledged. The node
    /// catches up by itself, and is not ready until then.
    pub fn rollback_reason(&self) -> Option<String> {
        let (lost, last) =
            (self.inner.history.lost_entry()?.index, self.inner.log.last().map_or(0, |at| at.index));
        Some(format!(
            "was rolled back: it ends at entry {last}, but this node had acknowledged entry {lost}. The node is \
             catching up"
        ))
    }

    /// Watches the status. The value may lag a few milliseconds behind [`Raft::status`].
    pub fn watch(&self) -> watch::Receiver<RaftStatus> {
        self.inner.status.clone()
    }

    /// The last measured round-trip time to each other member.
    pub fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        self.inner.timing.round_trips()
    }

    /// The time to add to a wait for a member's response: two round trips, by default at most a second. Zero for a member
    /// that is too slow to respond within that limit.
    pub fn round_trip_allowance(&self, member: NodeId) -> Duration {
        self.inner.timing.round_trip_allowance(member)
    }

    /// Whether the round trip to any voter selected by the filter is 5 ms or more.
    pub fn is_far(&self, filter: impl Fn(NodeId) -> bool) -> bool {
        self.inner.timing.is_far(filter)
    }

    /// How long a leader or member may be silent before it is considered down.
    pub fn liveness_timeout(&self) -> Duration {
        self.inner.timing.liveness_timeout()
    }

    /// A warning with the remedy, if a voter is too far away for this node's timeouts.
    pub fn distance_warning(&self) -> Option<String> {
        self.inner.timing.distance_warning()
    }

    /// Returns the live leader, or how long this node has been without one. In contrast, [`RaftStatus::leader`] keeps
    /// naming a dead leader until another is elected.
    pub fn leader(&self) -> Result<NodeId, Duration> {
        self.inner.elections.leader()
    }

    /// For at least this long, this node has been in no quorum of a term before `term`.
    pub fn silence_before(&self, term: u64) -> Duration {
        self.inner.elections.silence_before(term)
    }

    /// How long ago this node last heard from a leader, or voted. `None` if it never did, or the core doesn't respond.
    pub async fn time_since_leader_or_vote(&self) -> Option<Duration> {
        let modified = read_core_state(&self.inner.core, |state| state.vote_last_modified());
        let modified = timed(CORE_CALL_TIMEOUT, "leader contact", modified).await.ok()?.ok()??;
        Some(openraft::Instant::elapsed(&modified))
    }

    /// The highest log index that is durable on this node's disk (0 if no entry is durable). It decreases when a
    /// deposed leader's entries are truncated.
    pub fn flushed(&self) -> watch::Receiver<u64> {
        self.inner.log.flushed()
    }

    /// Why the log refuses proposals, while the disk is full.
    pub fn disk_full(&self) -> Option<String> {
        self.inner
            .log
            .check_space(self.inner.inflight.load(Ordering::Relaxed) + 1)
            .err()
            .map(|error| error.to_string())
    }

    /// Why the log can't allocate another segment, if allocation has failed. Proposals that fit into the current
    /// segment are still accepted.
    pub fn log_growth_error(&self) -> Option<String> {
        self.inner.log.check_space(u64::MAX).err().map(|error| error.to_string())
    }

    /// Purges the log up to `upto`, inclusive. The caller guarantees that its state machine is durable up to that
    /// index, as a member that lacks the purged entries will get that state as a snapshot. Returns once the purge has
    /// begun. A leader defers the purge while it replicates those entries.
    pub async fn purge(&self, upto: u64) -> RaftResult<()> {
        let _guard = self.inner.admin.lock().await;
        if self.inner.log.purged().is_some_and(|p| p.index >= upto) {
            return Ok(());
        }
        let applied = self.status().applied_index;
        if applied.is_none_or(|a| a < upto) {
            return Err(RaftError::Refused(format!(
                "can't purge up to {upto}: the applied index is {applied:?}"
            )));
        }
        let durable = self.inner.machine.durable().map_err(|e| RaftError::Refused(e.to_string()))?;
        if durable.is_none_or(|d| d.index < upto) {
            return Err(RaftError::Refused(format!(
                "can't purge up to {upto}: the state machine's durable position is {durable:?}"
            )));
        }
        self.inner.history.store_boundaries(&self.inner.history.boundaries()).await;
        let trigger = self.inner.core.trigger();
        timed(ADMIN_TIMEOUT, "purge", trigger.snapshot()).await?.map_err(stopped)?;
        self.wait_status(ADMIN_TIMEOUT, "purge", |s| s.snapshot_index >= Some(upto)).await?;
        timed(ADMIN_TIMEOUT, "purge", trigger.purge_log(upto)).await?.map_err(stopped)
    }

    /// Reads entries of `from..end`: up to a few megabytes, and at least one. The caller must know that they are
    /// committed. If `from` was purged, the first entry has a higher index.
    pub async fn entries(&self, from: u64, end: u64) -> io::Result<Vec<Committed>> {
        let entries = self.inner.log.read_batch(from, end).await?;
        Ok(entries.into_iter().map(machine::to_committed).collect())
    }

    /// The term of an entry, if the log has it.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.inner.log.position_at(index).map(|at| at.term)
    }

    /// How long each sync of the log has taken, with its write. Entries that arrive together share a sync.
    pub fn log_syncs(&self) -> &Latencies {
        self.inner.log.syncs()
    }

    /// The number of the batch that the log is writing now; `None` if the log is idle or the disk is full. If the same
    /// number persists, the disk is stalled.
    pub fn log_batch_in_flight(&self) -> Option<u64> {
        self.inner.log.batch_in_flight()
    }

    /// Bytes in the UDP packets that this node has sent to other nodes since it started.
    pub fn sent_bytes(&self) -> u64 {
        self.inner.endpoint.sent().bytes()
    }

    /// UDP packets that this node has sent to other nodes since it started.
    pub fn sent_packets(&self) -> u64 {
        self.inner.endpoint.sent().packets()
    }

    /// Bytes of log on this node's disk: the records of all retained segments. The oldest retained segment holds the
    /// first live entry, or the last purge mark if that is older. Segment headers and unused ends don't count, nor do
    /// entries that aren't durable yet. Does no I/O.
    pub fn log_bytes(&self) -> u64 {
        self.inner.log.log_bytes()
    }

    /// Bytes of log on this node's disk from the entry after `index` to the end, exact to the record; counted as in
    /// [`Raft::log_bytes`]. Covers all live entries if `index` is purged; 0 if no durable entry follows it. Does no
    /// I/O.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.inner.log.bytes_after(index)
    }

    /// The index for [`Raft::purge`] that frees the most disk space. The purge keeps at least `retain_bytes` bytes of
    /// records (as in [`Raft::bytes_after`]), and all entries above [`Raft::purgeable`].
    ///
    /// Space is freed in whole segments. So the result is the entry just before a segment's first entry, and any higher
    /// index within the bounds would free nothing more. `None` when not even one segment would be freed. Does no I/O.
    pub fn purge_point(&self, durable: u64, retain_bytes: u64) -> Option<u64> {
        self.inner.log.purge_point(self.purgeable(durable), retain_bytes)
    }

    /// The highest index up to `durable` that may be purged. The entries after a snapshot that a member is receiving
    /// are kept, up to [`Limits::after_snapshot_bytes`](crate::Limits::after_snapshot_bytes).
    pub fn purgeable(&self, durable: u64) -> u64 {
        let Inner { log, links, config, .. } = &*self.inner;
        let is_kept = |index: &u64| {
            let is_kept = log.bytes_after(*index) <= config.limits.after_snapshot_bytes;
            if !is_kept {
                tracing::warn!(
                    index,
                    "writes outpace a snapshot transfer: the member will need another snapshot"
                );
            }
            is_kept
        };
        links.offers.oldest(is_kept).map_or(durable, |index| index.min(durable))
    }

    /// Sends a request to a member; its [`RequestHandler`] responds.
    pub async fn request(
        &self,
        to: NodeId,
        message: impl Into<Message>,
        deadline: Duration,
    ) -> Result<Bytes, RequestError> {
        let addr = self.status().peers.get(&to).map(|p| p.raft_addr.clone());
        let addr = addr.ok_or_else(|| RequestError::Unreachable(format!("node {to} is not a member")))?;
        self.send(self.inner.links.to(Some(to), &addr, Lane::Data), message.into(), deadline).await
    }

    /// Sends a request to whichever node of this cluster is at `addr` (`host:port`), as a joining node does.
    pub async fn request_addr(
        &self,
        addr: &str,
        message: impl Into<Message>,
        deadline: Duration,
    ) -> Result<Bytes, RequestError> {
        self.send(self.inner.links.to(None, addr, Lane::Data), message.into(), deadline).await
    }

    /// Opens a bulk stream to a member, whose [`RequestHandler`] serves it.
    pub async fn open_bulk(&self, to: NodeId) -> Result<Bulk, RequestError> {
        let addr = self.status().peers.get(&to).map(|p| p.raft_addr.clone());
        let addr = addr.or_else(|| self.inner.links.offered_address(to));
        let addr = addr.ok_or_else(|| RequestError::Unreachable(format!("node {to} is not a member")))?;
        Bulk::open(&self.inner.links.to(Some(to), &addr, Lane::Bulk)).await
    }

    /// For a short time, sends a member each entry and commit at once instead of in batches, because a client on that
    /// member is waiting. Has an effect only on the leader.
    pub fn notify_eagerly(&self, member: NodeId) {
        self.inner.links.eager.enable(member);
    }

    async fn send(
        &self,
        link: Arc<Link>,
        message: Message,
        deadline: Duration,
    ) -> Result<Bytes, RequestError> {
        let limit = self.inner.config.limits.request_bytes;
        let size = message.body.iter().map(Bytes::len).sum();
        if size > limit {
            return Err(RequestError::TooLarge { size, limit });
        }
        let exchange = link.exchange(codec::StreamKind::Request, message, limit);
        match tokio::time::timeout(deadline, exchange).await {
            Ok(response) => response,
            Err(_) => Err(RequestError::TimedOut(deadline)),
        }
    }

    /// Checks that the core responds. A hung or panicked core doesn't, whatever its status says.
    pub async fn ping(&self) -> RaftResult<()> {
        timed(CORE_CALL_TIMEOUT, "ping", read_core_state(&self.inner.core, |_| ())).await?.map_err(stopped)
    }

    /// Resolves when the core has stopped, by shutdown or by a failure; returns the reason. The process
    /// should then exit.
    pub async fn stopped(&self) -> String {
        let mut status = self.inner.status.clone();
        loop {
            if self.inner.log.failed().is_some()
                || status.has_changed().is_err()
                || status.borrow_and_update().running.is_err()
            {
                return self.why_stopped().await;
            }
            if let Err(RaftError::Stopped(why)) = self.ping().await {
                return self.failure().unwrap_or(why);
            }
            let ended = status.wait_for(|s| s.running.is_err());
            let _ = tokio::time::timeout(Duration::from_secs(1), ended).await;
        }
    }

    /// Stops the node: the core, the endpoint, the log. A leader should [`Raft::hand_over`] first, to avoid an
    /// election. The directory is unlocked when this returns.
    ///
    /// The UDP address is usually released slightly later. But if a peer has just cancelled a handshake, quinn keeps
    /// the socket open until that connection's idle timeout: twice [`RaftConfig::election_max`], between 4 and 30 s.
    ///
    /// On a full disk, the log waits for space, and the core waits for the log. So the log has to stop waiting first.
    pub async fn shutdown(&self) {
        self.inner.log.stop_waiting_for_space();
        if timed(CLOSE_TIMEOUT, "shutdown", self.inner.core.shutdown()).await.is_err() {
            tracing::error!("raft core didn't stop in time");
        }
        self.inner.endpoint.close().await;
        self.inner.links.clear();
        if !self.inner.log.close(CLOSE_TIMEOUT).await {
            tracing::error!("log writer didn't stop in time");
        }
        tracing::info!(node = self.node_id(), "raft stopped");
    }

    /// Waits until this node, if it leads, has committed an entry of its own term: before that openraft refuses
    /// changes of membership.
    pub(crate) async fn wait_first_commit(&self) -> RaftResult<()> {
        if self.status().state != ServerState::Leader {
            return Err(self.not_leader());
        }
        let limit = self.inner.timing.liveness_timeout() * 2;
        // The barrier returns the index that must be committed, without waiting for it.
        let at = self.read_barrier(limit).await?;
        let done = |s: &RaftStatus| s.committed_index >= Some(at) || s.state != ServerState::Leader;
        let now = self.wait_status(limit, "commit of the leader's first entry", done).await?;
        if now.state == ServerState::Leader { Ok(()) } else { Err(self.not_leader()) }
    }

    /// Waits for a status for which `met` is true. The watch channel only triggers the checks, as its value may be
    /// older than what the caller has seen.
    pub(crate) async fn wait_status(
        &self,
        limit: Duration,
        what: &str,
        met: impl Fn(&RaftStatus) -> bool,
    ) -> RaftResult<RaftStatus> {
        let mut rx = self.inner.status.clone();
        let waiting = async {
            loop {
                rx.mark_unchanged();
                let now = self.status();
                if now.running.is_err() || met(&now) {
                    return now;
                }
                if rx.changed().await.is_err() {
                    return self.status();
                }
            }
        };
        let now = timed(limit, what, waiting).await?;
        match now.running {
            Ok(()) => Ok(now),
            Err(_) => Err(RaftError::Stopped(self.why_stopped().await)),
        }
    }

    pub(crate) fn not_leader(&self) -> RaftError {
        let s = self.status();
        let leader = s.leader.filter(|l| *l != s.node_id);
        RaftError::NotLeader { leader: leader.and_then(|l| Some((l, s.peers.get(&l)?.clone()))) }
    }

    pub(crate) fn leader_of(&self, f: ForwardToLeader<C>) -> Option<(NodeId, Peer)> {
        let id = f.leader_id.filter(|l| *l != self.node_id())?;
        let peer = f.leader_node.or_else(|| self.status().peers.get(&id).cloned())?;
        Some((id, peer))
    }

    /// Why this node has stopped, if the cause is outside the core: a divergence or a log failure.
    fn failure(&self) -> Option<String> {
        self.divergence_reason().or_else(|| Some(format!("the log failed: {}", self.inner.log.failed()?)))
    }

    pub(crate) async fn why_stopped(&self) -> String {
        if let Some(why) = self.failure() {
            return why;
        }
        let metrics = self.inner.core.metrics().borrow_watched().running_state.clone();
        match metrics {
            Err(e) => e.to_string(),
            Ok(()) => {
                match tokio::time::timeout(CORE_CALL_TIMEOUT, read_core_state(&self.inner.core, |_| ())).await
                {
                    Ok(Err(e)) => e.to_string(),
                    _ => "the raft core dropped the request".into(),
                }
            }
        }
    }
}

pub(crate) fn stopped(e: Fatal<C>) -> RaftError {
    RaftError::Stopped(e.to_string())
}

/// Limits the duration of a call. The call is boxed: openraft's futures nest so deeply that those of callers would
/// exceed the compiler's recursion limit.
pub(crate) fn timed<T>(
    limit: Duration,
    what: &str,
    f: impl Future<Output = T>,
) -> impl Future<Output = RaftResult<T>> {
    tokio::time::timeout(limit, Box::pin(f))
        .map_err(move |_| RaftError::TimedOut(format!("{what} took longer than {limit:?}")))
}

pub(crate) fn check_peer(peer: &Peer) -> RaftResult<()> {
    if peer.raft_addr.is_empty()
        || peer.raft_addr.len() > MAX_ADDRESS_BYTES
        || peer.http_addr.len() > MAX_ADDRESS_BYTES
    {
        return Err(RaftError::Refused(format!(
            "an address is empty or longer than {MAX_ADDRESS_BYTES} bytes"
        )));
    }
    Ok(())
}
