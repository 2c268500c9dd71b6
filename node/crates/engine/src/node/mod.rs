//! A running node: a handle to its parts. [`crate::startup`] assembles them.

pub mod access;
pub(crate) mod apps;
pub mod archived;
pub(crate) mod commit_clock;
pub mod confirmed;
pub mod deletions;
pub mod directory;
pub mod ephemeral;
pub mod faults;
pub mod headroom;
pub mod identity;
pub mod in_flight;
pub mod key;
pub mod leader;
pub mod local_auth;
pub(crate) mod log_times;
pub mod machine;
pub mod manifest;
pub(crate) mod migrate;
pub mod names;
pub mod pending_imports;
pub mod retirement;
pub mod settings;
pub(crate) mod slow_streak;
pub(crate) mod state;
pub mod time_series;

use crate::config::{Config, Limits};
use crate::db::context::{Context, Leases};
use crate::db::registry::Registry;
use crate::node::access::Access;
use crate::node::apps::LocalApps;
use crate::node::apps::claims::Claims;
use crate::node::apps::jobs::LocalJobs;
use crate::node::apps::output::LocalOutput;
use crate::node::archived::ArchiveState;
use crate::node::confirmed::Confirmations;
use crate::node::deletions::Deletions;
use crate::node::ephemeral::LeaseSender;
use crate::node::headroom::Headroom;
use crate::node::in_flight::InFlight;
use crate::node::local_auth::LocalAuth;
use crate::node::log_times::LogTimes;
use crate::node::machine::Machine;
use crate::node::names::MemberNames;
use crate::node::settings::NodeSettings;
use crate::node::slow_streak::SlowStreak;
use crate::node::time_series::TimeSeries;
use crate::runtime::clock;
use crate::runtime::consensus::Consensus;
use crate::runtime::leadership::Leadership;
use nix::fcntl::Flock;
use quire_node_core::faults::FaultCause;
use quire_node_core::head::Decision;
use quire_node_core::lease::SessionId;
use quire_node_core::lifecycle::{Lifecycle, Phase};
use quire_node_core::witness::WitnessStatus;
use quire_node_util::lock::lock;
use quire_node_util::text::hex;
use quire_raft::{ClusterKey, Latencies, NodeId, Peer, RaftStatus};
use quire_vfs::shim::vfs::SOCKET;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Semaphore, watch};

/// Maximum number of lease requests that a node sends to the leader at a time; further requests queue locally. The
/// limit is below a connection's stream limit, so that streams remain for proposals.
const MAX_LEASE_REQUESTS: usize = 160;

/// Maximum bytes of pages in one entry while no voter is far away.
const NEARBY_PART_BYTES: u32 = 1 << 20;

/// The components of a node that exist before Raft starts.
#[derive(Debug)]
pub(crate) struct Parts {
    /// The validated configuration.
    pub(crate) config: Config,
    /// The access rights to the node's files.
    pub(crate) access: Access,
    /// The cluster key, which a rotation replaces.
    pub(crate) key: Mutex<ClusterKey>,
    /// The state that all databases share.
    pub(crate) context: Arc<Context>,
    /// The node's databases.
    pub(crate) registry: Arc<Registry>,
    /// The Raft state machine.
    pub(crate) machine: Arc<Machine>,
    /// The cluster-wide settings in effect on this node.
    pub(crate) settings: NodeSettings,
    /// The state of the lifecycle before its first step.
    pub(crate) lifecycle: Lifecycle,
    /// The lock of the data directory.
    pub(crate) _lock: Flock<File>,
}

/// A running node, shared by all its tasks.
#[derive(Debug)]
pub struct Node {
    parts: Parts,
    raft: Arc<dyn Consensus>,
    /// This node's addresses.
    pub peer: Peer,
    /// The names of the cluster's members.
    pub names: MemberNames,
    /// Confirmed positions of the leader.
    pub(crate) confirmations: Confirmations,
    /// The claims of apps that run on one node at a time.
    pub(crate) claims: Claims,
    pub(crate) apps: LocalApps,
    pub(crate) jobs: LocalJobs,
    pub(crate) output: LocalOutput,
    deletions: Deletions,
    archive: ArchiveState,
    /// With `--ephemeral`: whether the archive is still this node's.
    pub(crate) writer_lease: LeaseSender,
    /// Whether all entries that were in the log at startup are applied.
    pub(crate) ready: watch::Sender<bool>,
    /// Whether the node has caught up in this process.
    caught_up: AtomicBool,
    /// The progress of a new cluster's first node in restoring its archive; `None` if no restore is pending.
    pub restoring: watch::Sender<Option<String>>,
    /// The latencies of commits through this node's gate.
    pub commit_latencies: Latencies,
    /// How often a transaction of this node's apps has continued under a new leader.
    pub resumed_transactions: AtomicU64,
    /// When the log reached each index, while this node leads.
    pub log_times: Mutex<LogTimes>,
    pub(crate) commit_times: Mutex<SlowStreak>,
    /// How long the latest syncs of the log have taken.
    pub(crate) sync_ms: AtomicU64,
    /// Whether all of them have been slow.
    pub(crate) sync_times: Mutex<SlowStreak>,
    pub(crate) time_series: Mutex<TimeSeries>,
    /// Why the node has to stop.
    pub fatal: watch::Sender<Option<String>>,
    /// The state of the lifecycle, and why its last task has not succeeded.
    lifecycle: watch::Sender<(Lifecycle, String)>,
    /// Signals that the node has caught up, or has begun to stop.
    pub(crate) lifecycle_inputs: watch::Sender<()>,
    /// Held during a change of voters, from the check of its precondition on.
    pub(crate) changing_voters: tokio::sync::Mutex<()>,
    /// Held during a leadership transfer, from the choice of the successor on.
    pub(crate) transferring: tokio::sync::Mutex<()>,
    /// The open write transactions of apps, and those over several HTTP requests.
    pub transactions: InFlight,
    /// The running HTTP requests.
    pub requests: InFlight,
    /// Held while a thread makes this node's report, so that a disk that hangs blocks only one.
    pub(crate) reporting: Arc<tokio::sync::Mutex<()>>,
    /// Held while the cluster key is stored.
    rotating: Mutex<()>,
    /// The setting `local-auth`, as it is in effect.
    pub local_auth: LocalAuth,
    /// Held while that is updated.
    storing_token: Mutex<()>,
    stopping: AtomicBool,
    /// Whether a node has asked for this one's identity, as founders do with the addresses of their `--join`.
    pub(crate) was_greeted: AtomicBool,
    /// When a voter of an existing cluster last looked for its leader at this node, and that voter's address.
    pub(crate) last_announcement: Mutex<Option<(Instant, String)>>,
    /// The empty nodes that have lately asked this one to admit them: when, their ids and their Raft addresses.
    pub(crate) joiners: Mutex<Vec<(Instant, NodeId, String)>>,
    started: SystemTime,
    pub(crate) started_at: Instant,
    /// Its free space, and its certificate's expiry.
    pub headroom: Mutex<Headroom>,
    /// Whether it has read the cluster's manifest, while it waited for its first vote in a pair.
    pub(crate) has_found_archive: AtomicBool,
    /// For how long its disk has been full.
    pub(crate) full_for: Mutex<Duration>,
    /// Whether it could continue without its peer; `None` unless the setting `witness` is on.
    pub witness: Mutex<Option<WitnessStatus>>,
    /// The faults that tasks have found, and that nothing else holds.
    recorded_faults: Mutex<BTreeMap<FaultCause, String>>,
    /// Why the databases' disk is full (`maintenance::disk`).
    space_error: Mutex<Option<String>>,
    /// Which write has not finished, while a disk is stalled.
    disk_stalled: Mutex<Option<String>>,
    /// The first session id of this process. Lower ids are of earlier processes.
    pub(crate) incarnation: u64,
    /// The next session's id.
    sessions: AtomicU64,
    /// Limits the lease requests in flight to the leader.
    pub(crate) lease_permits: Semaphore,
}

impl Node {
    /// Creates a node, and connects its components to Raft and to it.
    pub(crate) fn new(parts: Parts, raft: Arc<dyn Consensus>) -> Arc<Node> {
        let Config { raft_adv_addr, http_adv_addr, data_dir, node_id, node_name, .. } = &parts.config;
        parts.settings.refresh();
        let archive = ArchiveState::new(parts.config.node_id, &parts.config.data_dir);
        archive.reset(parts.settings.get(|shared| shared.archive.clone()));
        let incarnation = parts.context.first_token();
        parts.machine.attach(Arc::downgrade(&raft));
        let node = Arc::new(Node {
            peer: Peer { raft_addr: raft_adv_addr.clone(), http_addr: http_adv_addr.clone() },
            names: MemberNames::load(data_dir, (*node_id, node_name.clone())),
            apps: LocalApps::load(data_dir),
            jobs: LocalJobs::load(data_dir),
            output: LocalOutput::default(),
            local_auth: LocalAuth::new(&parts.config, raft.is_initialized()),
            storing_token: Mutex::default(),
            caught_up: AtomicBool::new(false),
            lifecycle: watch::Sender::new((parts.lifecycle, String::new())),
            parts,
            raft,
            confirmations: Confirmations::default(),
            claims: Claims::default(),
            deletions: Deletions::default(),
            archive,
            writer_lease: LeaseSender::default(),
            ready: watch::Sender::new(false),
            restoring: watch::Sender::default(),
            commit_latencies: Latencies::default(),
            resumed_transactions: AtomicU64::new(0),
            log_times: Mutex::default(),
            commit_times: Mutex::default(),
            sync_ms: AtomicU64::new(0),
            sync_times: Mutex::default(),
            time_series: Mutex::new(TimeSeries::new()),
            fatal: watch::Sender::default(),
            lifecycle_inputs: watch::Sender::default(),
            changing_voters: tokio::sync::Mutex::default(),
            transferring: tokio::sync::Mutex::default(),
            transactions: InFlight::default(),
            requests: InFlight::default(),
            reporting: Arc::default(),
            rotating: Mutex::default(),
            stopping: AtomicBool::new(false),
            was_greeted: AtomicBool::new(false),
            last_announcement: Mutex::default(),
            joiners: Mutex::default(),
            started: SystemTime::now(),
            started_at: clock::now(),
            headroom: Mutex::default(),
            has_found_archive: AtomicBool::default(),
            full_for: Mutex::default(),
            witness: Mutex::default(),
            recorded_faults: Mutex::default(),
            space_error: Mutex::default(),
            disk_stalled: Mutex::default(),
            incarnation,
            sessions: AtomicU64::new(incarnation),
            lease_permits: Semaphore::new(MAX_LEASE_REQUESTS),
        });
        node.context().attach(node.raft(), Arc::downgrade(&node) as Weak<dyn Leases>);
        node.update_local_auth();
        node
    }

    /// This node's id.
    pub fn id(&self) -> u64 {
        self.parts.config.node_id
    }

    /// The access rights to the node's files.
    pub fn access(&self) -> &Access {
        &self.parts.access
    }

    /// The validated configuration.
    pub fn config(&self) -> &Config {
        &self.parts.config
    }

    /// The cluster's id, in hexadecimal.
    pub fn cluster_id(&self) -> String {
        hex(&lock(&self.parts.key).cluster_id())
    }

    /// Bounds on transactions.
    pub(crate) fn limits(&self) -> Limits {
        self.parts.config.limits
    }

    /// The settings that all nodes share.
    pub fn settings(&self) -> &NodeSettings {
        &self.parts.settings
    }

    /// The largest transaction, in bytes of pages.
    pub fn max_transaction(&self) -> u64 {
        self.settings().get(|shared| shared.max_transaction).unwrap_or(u64::MAX)
    }

    /// Bytes of pages in one message of an app, and thus in one log entry. Commits of other databases wait behind each
    /// entry, so entries are small. If a voter is far away they are larger, as a large transaction would otherwise need
    /// many round trips.
    pub(crate) fn part_bytes(&self) -> u32 {
        let max_bytes = if self.is_far(|_| true) { u32::MAX } else { NEARBY_PART_BYTES };
        self.limits().part_bytes.min(max_bytes)
    }

    /// See [`quire_raft::Raft::is_far`].
    pub(crate) fn is_far(&self, is_selected: impl Fn(NodeId) -> bool) -> bool {
        self.raft.is_far(&is_selected)
    }

    /// This node's databases.
    pub fn registry(&self) -> &Arc<Registry> {
        &self.parts.registry
    }

    /// The Raft state machine.
    pub fn machine(&self) -> &Arc<Machine> {
        &self.parts.machine
    }

    /// The context that the node's databases share.
    pub fn context(&self) -> &Context {
        &self.parts.context
    }

    /// Whether this node may grant leases now.
    pub fn leadership(&self) -> &Leadership {
        &self.parts.context.leadership
    }

    /// The state of the archive.
    pub fn archive(&self) -> &ArchiveState {
        &self.archive
    }

    /// The node's start time, and how long it has been running.
    pub fn started(&self) -> (SystemTime, Duration) {
        (self.started, clock::since(self.started_at))
    }

    pub(crate) fn new_session(&self) -> SessionId {
        self.sessions.fetch_add(1, Ordering::Relaxed)
    }

    /// Waits until all entries that were in the log at startup are applied.
    pub async fn wait_ready(&self) {
        let _ = self.ready.subscribe().wait_for(|ready| *ready).await;
    }

    /// Whether all entries that were in the log at startup are applied.
    pub fn is_ready(&self) -> bool {
        *self.ready.borrow()
    }

    /// Records that the node has [caught up](crate::cluster::catch_up).
    pub(crate) fn record_caught_up(&self) {
        self.caught_up.store(true, Ordering::Relaxed);
        self.lifecycle_inputs.send_replace(());
    }

    /// Whether the node has caught up since this process started.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.caught_up.load(Ordering::Relaxed)
    }

    /// The state that decides whether this node votes, campaigns, serves or is ready.
    pub fn lifecycle(&self) -> Lifecycle {
        self.lifecycle.borrow().0
    }

    pub(crate) fn publish_lifecycle(&self, lifecycle: Lifecycle, detail: &str) {
        let now = (lifecycle, detail.to_owned());
        self.lifecycle.send_if_modified(|published| std::mem::replace(published, now) != *published);
    }

    /// Waits for a state of the lifecycle.
    pub async fn wait_for_lifecycle(&self, is_reached: impl Fn(&Lifecycle) -> bool) {
        let _ = self.lifecycle.subscribe().wait_for(|(lifecycle, _)| is_reached(lifecycle)).await;
    }

    /// What the node is doing instead, if it isn't a member of a cluster.
    pub fn not_member_reason(&self) -> Option<String> {
        let (lifecycle, detail) = &*self.lifecycle.borrow();
        let what = match lifecycle.phase() {
            Phase::Member => return None,
            Phase::Removed | Phase::Refused(_) => {
                return Some(format!("is out of service: {}", self.leadership().removed()?));
            }
            Phase::Starting | Phase::Checking => "is checking its addresses",
            Phase::Empty | Phase::Restoring => "has no cluster yet",
            Phase::Founding => "has started a cluster, and waits for the other nodes to join it",
            Phase::Joining => "is joining its cluster",
        };
        Some(if detail.is_empty() { what.to_owned() } else { format!("{what}: {detail}") })
    }

    /// Records that the node has begun to shut down.
    pub(crate) fn set_stopping(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.lifecycle_inputs.send_replace(());
    }

    /// Whether the node has begun to shut down.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Raft, real or simulated.
    pub fn raft(&self) -> &dyn Consensus {
        &*self.raft
    }

    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        self.parts.context.spawn(task)
    }

    /// Raft's current status on this node.
    pub fn raft_status(&self) -> RaftStatus {
        self.raft.status()
    }

    /// The voters, as [`quire_raft::quorum`] takes them: two groups in a joint configuration.
    pub(crate) fn voter_groups(&self, status: &RaftStatus) -> Vec<BTreeSet<NodeId>> {
        self.raft.joint_voters().map_or_else(|| vec![status.voters.clone()], Vec::from)
    }

    /// Why writes are refused, if the disk of the log or of the databases is full.
    pub fn disk_full(&self) -> Option<String> {
        self.raft.disk_full().or_else(|| self.space_error())
    }

    /// Why writes are refused, if the disk of the log or of the databases is stalled.
    pub fn disk_stalled(&self) -> Option<String> {
        lock(&self.disk_stalled).clone()
    }

    /// Whether a disk is full or stalled.
    pub(crate) fn has_failing_disk(&self) -> bool {
        self.disk_full().is_some() || self.disk_stalled().is_some()
    }

    /// Whether this node can count towards a quorum, as far as its disk goes. The log may have a disk of its own, and the
    /// witness lets a pair's other node continue alone.
    pub(crate) fn counts_towards_quorum(&self) -> bool {
        let has_writable_log = self.raft.disk_full().is_none() && self.disk_stalled().is_none();
        has_writable_log
            || self.raft_status().voters.len() == 2 && self.settings().cluster().borrow().has_witness()
    }

    pub(crate) fn set_disk_stalled(&self, why: Option<String>) {
        *lock(&self.disk_stalled) = why;
    }

    /// Why the databases' disk is full, as of the last check.
    pub(crate) fn space_error(&self) -> Option<String> {
        lock(&self.space_error).clone()
    }

    /// Records whether the databases' disk has free space.
    pub(crate) fn set_space_error(&self, why: Option<String>) {
        *lock(&self.space_error) = why;
    }

    /// The path of the gate's Unix socket.
    pub fn socket_path(&self) -> PathBuf {
        self.parts.registry.directory().join(SOCKET)
    }

    /// Waits until an entry has been handed to the databases' queues.
    pub async fn wait_dispatched(&self, index: u64) {
        let mut dispatched = self.parts.machine.watch_dispatched();
        let _ = dispatched.wait_for(|at| at.is_some_and(|at| at >= index)).await;
    }

    /// What was decided about the transaction or part at an entry that has been dispatched.
    pub fn decision(&self, index: u64) -> Decision {
        self.parts.context.heads().table().decision(index)
    }

    /// The last entry that has been handed to the databases' queues.
    pub fn dispatched_index(&self) -> u64 {
        self.parts.machine.watch_dispatched().borrow().unwrap_or_default()
    }
}
