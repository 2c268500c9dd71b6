//! Starts and stops a node. This module wires all components together, and spawns their background tasks.
//!
//! ```text
//! DIR/lock          one process at a time
//! DIR/identity      which node of which cluster this directory belongs to
//! DIR/joiner        empty; exists if the directory was created with --join
//! DIR/cluster.key   unless --cluster-key names another file, and the key was never rotated
//! DIR/archive       the archive that this node has seen
//! DIR/flags         the flags for cluster settings at the last start
//! DIR/names         the other members' names
//! DIR/restore/      databases being restored from the archive, when a cluster is formed
//! DIR/manifest      the state machine's durable position
//! DIR/raft/         Raft's log and vote
//! DIR/changes/      the change feeds
//! DIR/staging/      temporary files of loads and backups; emptied at startup
//! DIR/uploads/      records of unfinished multipart uploads to the archive
//! DIR/db/           databases, and the socket quire.sock
//! ```

use crate::api;
use crate::api::auth::Auth;
use crate::api::middleware::Middleware;
use crate::api::server::Tls;
use crate::dispatch::PeerHandler;
use crate::feed;
use crate::feed::store::{self, Feeds};
use crate::sql::service::Service;
use crate::uploader::resolver::ViewResolver;
use crate::uploader::{bootstrap, shutdown, task as archive_task};
use nix::fcntl::{Flock, FlockArg};
use quire_node_archive::ArchiveError;
use quire_node_archive::store::{Archive, abort_unfinished};
use quire_node_engine::cluster::join::{self, ClusterJoinError};
use quire_node_engine::cluster::{announce, clocks, membership, names, settings, vote_lending};
use quire_node_engine::config::Config;
use quire_node_engine::db::context::Context;
use quire_node_engine::db::registry::Registry;
use quire_node_engine::db::storage::feed_watermark::FeedWatermark;
use quire_node_engine::db::{DbError, sql};
use quire_node_engine::gate::server::{self, SocketError};
use quire_node_engine::gate::takeover;
use quire_node_engine::maintenance::checkpointer::{self, checkpoint};
use quire_node_engine::maintenance::disk;
use quire_node_engine::maintenance::{leadership, members, repair};
use quire_node_engine::node::access::{Access, AccessError};
use quire_node_engine::node::identity::Identity;
use quire_node_engine::node::machine::{Machine, MachineError};
use quire_node_engine::node::settings::NodeSettings;
use quire_node_engine::node::{Node, Parts, key};
use quire_node_engine::tasks::{self, REPLAY_TIMEOUT};
use quire_raft::{ClusterKey, KeyError, NodeId, Peer, Raft, RaftConfig, RaftError, StartError};
use quire_vfs::fault;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tracing::{error, info, warn};

/// Marks a data directory that was created to join a cluster, and so must not start one.
const JOINER_FILE: &str = "joiner";
/// Interval between checks for unused databases.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for validating the archive's URL at startup.
const ARCHIVE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long shutdown waits for running checkpoints.
const STOP_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for purging the log at shutdown.
const STOP_PURGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for cancelling the archive's unfinished uploads.
const STOP_ABORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between attempts to cancel those uploads.
const STOP_ABORT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a node can't start or keep running.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// A file in the data directory can't be read or written.
    #[error("{}: {error}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// Another process holds this lock file.
    #[error("{}: another node is running on this data directory; stop it first, or use another one", .0.display())]
    Locked(PathBuf),
    /// The identity file or the cluster key is missing, is corrupt, or belongs to another node or cluster.
    #[error("{}: {reason}", path.display())]
    Identity {
        /// The file.
        path: PathBuf,
        /// What is wrong, and how to fix it.
        reason: String,
    },
    /// The archive's URL is not valid.
    #[error("--archive {0}")]
    Archive(#[from] ArchiveError),
    /// The data directory's owner or permissions are wrong, or can't be set.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The cluster key can't be loaded or stored.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The node's VFS can't be registered with SQLite.
    #[error(transparent)]
    Sql(#[from] sql::SqlError),
    /// The state machine can't be opened.
    #[error(transparent)]
    Machine(#[from] MachineError),
    /// The directory of databases can't be opened.
    #[error(transparent)]
    Database(#[from] DbError),
    /// Raft can't start.
    #[error(transparent)]
    Raft(StartError),
    /// The node can't listen on an address.
    #[error("{flag} {address} ({protocol}) {}", describe_bind_error(error))]
    Address {
        /// The flag that sets the address.
        flag: &'static str,
        /// The address.
        address: SocketAddr,
        /// `TCP` or `UDP`.
        protocol: &'static str,
        /// The operating system's error.
        error: io::Error,
    },
    /// The HTTP threads can't be started.
    #[error(
        "can't start the threads for HTTP: {0}; lower --http-threads, or raise the limits of this process"
    )]
    Threads(io::Error),
    /// The socket for apps can't be created.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// Forming or joining a cluster failed.
    #[error("can't become part of a cluster: {0}")]
    Enter(#[from] ClusterJoinError),
    /// The node's flags don't allow it to join, or the cluster has rejected it as a member.
    #[error("can't become part of a cluster: {0}")]
    Cluster(String),
    /// Raft or its state machine has stopped after a fatal error.
    #[error("raft has stopped: {0}")]
    Stopped(String),
}

impl From<StartError> for NodeError {
    fn from(error: StartError) -> NodeError {
        match error {
            StartError::Address { address, error } => {
                NodeError::Address { flag: "--raft-addr", address, protocol: "UDP", error }
            }
            error => NodeError::Raft(error),
        }
    }
}

/// Explains why the node can't listen on an address, and what to do.
fn describe_bind_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            "is taken by another program: stop that program, or choose another port".into()
        }
        io::ErrorKind::AddrNotAvailable => {
            "is not an address of this machine: choose one that `ip address` lists".into()
        }
        io::ErrorKind::PermissionDenied => {
            format!(
                "can't be listened on: {error}; ports below 1024 need a privilege, so choose a higher one"
            )
        }
        _ => format!("can't be listened on: {error}"),
    }
}

/// How HTTP is served.
#[derive(Debug)]
pub struct Http {
    /// The users; `None` disables authentication.
    pub auth: Option<Arc<Auth>>,
    /// The certificate; `None` serves plain HTTP.
    pub tls: Option<Arc<Tls>>,
}

/// Starts a node on the current runtime: locks and checks the directory, opens the databases, starts Raft and HTTP. Apps
/// can't reach it yet ([`open_gate`]), and it isn't part of a cluster yet ([`enter_cluster`]).
pub async fn start(config: Config, http: Http) -> Result<Arc<Node>, NodeError> {
    let (node, peers) = start_node(config).await?;
    let feeds = start_feeds(&node);
    peers.attach_feeds(feeds.clone());
    serve_http(&node, &peers, feeds, http)?;
    Ok(node)
}

fn start_feeds(node: &Arc<Node>) -> Arc<Feeds> {
    let config = node.config();
    if node.context().feed_watermark.get().is_none() {
        store::remove_all(&config.data_dir);
    }
    let feeds = Arc::new(Feeds::new(&config.data_dir, config.changes_bytes));
    tokio::spawn(feed::reader::run(node.clone(), feeds.clone()));
    feeds
}

fn serve_http(node: &Arc<Node>, peers: &PeerHandler, feeds: Arc<Feeds>, http: Http) -> Result<(), NodeError> {
    let Http { auth, tls } = http;
    let address = node.config().http_addr;
    let failed = |error| NodeError::Address { flag: "--http-addr", address, protocol: "TCP", error };
    let bound = std::net::TcpListener::bind(address).map_err(failed)?;
    bound.set_nonblocking(true).map_err(failed)?;
    let sql = Service::start(node).map_err(NodeError::Threads)?;
    let runtime = sql.runtime();
    let _guard = runtime.enter();
    let listener = TcpListener::from_std(bound).map_err(failed)?;
    peers.attach_sql(sql.clone());
    if auth.is_none() && !address.ip().is_loopback() {
        warn!("HTTP on {address} has no users: anyone who can reach it can read and write; see --auth");
    }
    let middleware = Middleware::new(node.clone(), sql.clone(), feeds, auth.clone());
    runtime.spawn(api::server::serve(listener, sql.clone(), Arc::new(middleware), tls.clone()));
    runtime.spawn(api::server::watch(auth, tls));
    Ok(())
}

/// Lets apps reach the node, until the task is aborted.
pub fn open_gate(node: &Arc<Node>) -> Result<JoinHandle<()>, NodeError> {
    let socket = server::bind(&node.socket_path(), node.access())?;
    Ok(tokio::spawn(server::serve(socket, node.clone(), Arc::new(ViewResolver::default()))))
}

async fn start_node(config: Config) -> Result<(Arc<Node>, Arc<PeerHandler>), NodeError> {
    let dir = config.data_dir.clone();
    if let Some(url) = config.shared.get("archive").cloned() {
        // Only checks the URL. An unreachable network file system blocks the thread, hence the timeout.
        let opening = timeout(ARCHIVE_CHECK_TIMEOUT, spawn_blocking(move || Archive::open(&url, false)));
        if let Ok(Ok(Err(error @ ArchiveError::Url { .. }))) = opening.await {
            return Err(error.into());
        }
    }
    let descriptors = quire_node_util::limits::raise_open_file_limit();
    let access = Access::new(config.socket_group.as_deref())?;
    Access::create_dir(&dir)?;
    let is_group_volume = Access::is_group_volume(&dir);
    Access::check(&dir, is_group_volume)?;
    Access::check_user(&dir)?;
    Access::restrict_node_files(&dir)?;
    let _lock = lock(&dir.join("lock"))?;
    // Before the key is stored: a cluster that is started with that key would have the id of the existing one.
    if !config.join.is_empty() && !dir.join("identity").exists() {
        let path = dir.join(JOINER_FILE);
        quire_node_util::files::replace_file(&path, &[]).map_err(|error| NodeError::Io { path, error })?;
    }
    let key = cluster_key(&config)?;
    check_or_create_identity(
        &dir.join("identity"),
        Identity { cluster: key.cluster_id(), node: config.node_id },
    )?;
    quire_raft::refuse_diverged(&dir.join("raft"))?;
    sql::register()?;

    let (context, requests) = Context::new(config.node_id, config.databases);
    let context = Arc::new(context);
    let open_limits = config.open_limits.within(descriptors);
    if open_limits.max_open < config.open_limits.max_open {
        let max_open = open_limits.max_open;
        warn!(
            descriptors,
            "keeping {max_open} databases open: raise the file descriptor limit (LimitNOFILE) to keep more"
        );
    }
    let registry = Arc::new(Registry::new(&dir.join("db"), context.clone(), open_limits)?);
    // With --socket-group the directory may be group-writable: a former group has access until `share` runs.
    Access::check(registry.directory(), is_group_volume || config.socket_group.is_some())?;
    access.share(&dir, registry.directory())?;
    let machine = {
        let (dir, registry, context) = (dir.clone(), registry.clone(), context.clone());
        let open = spawn_blocking(move || Machine::open(&dir, registry, context));
        Arc::new(open.await.map_err(|error| NodeError::Stopped(error.to_string()))??)
    };
    let settings = NodeSettings::new(&dir, config.shared.clone(), machine.settings());
    // Set the watermark before the replay, whose checkpoints must wait for the feed.
    let changes = settings.get(|shared| shared.changes.clone());
    if !changes.is_empty() {
        let _ = context.feed_watermark.set(FeedWatermark::new(changes));
    }
    let handler = Arc::new(PeerHandler::default());
    let raft = Raft::start(raft_config(&config, key.clone()), machine.clone(), handler.clone()).await?;
    context.leadership.attach(raft.watch());
    let _ = context.flushed.set(raft.flushed());

    let consensus = Arc::new(raft.clone());
    let raft = Some(raft);
    let node = Node::new(Parts {
        config,
        access,
        key: key.into(),
        context,
        registry,
        machine,
        settings,
        raft,
        consensus,
        _lock,
    });
    handler.attach(&node);
    tasks::start(&node);
    tokio::spawn(repair::repair(node.clone(), requests.repairs));
    tokio::spawn(repair::scrub(node.clone()));
    tokio::spawn(repair::watch(node.clone()));
    tokio::spawn(takeover::run(node.clone(), requests.changed));
    // Log the databases that were found changed or corrupt when they were opened.
    for database in node.registry().open_databases().iter().filter(|database| database.fenced().is_some()) {
        warn!(database = database.name, "fenced: {}", database.fenced().unwrap_or_default());
    }
    tokio::spawn(checkpointer::run(node.clone(), requests.checkpoints));
    tokio::spawn(close_idle(node.clone()));
    tokio::spawn(disk::watch(node.clone()));
    tokio::spawn(leadership::balance(node.clone()));
    tokio::spawn(members::sample_log(node.clone()));
    tokio::spawn(members::remove_dead(node.clone()));
    tokio::spawn(clocks::run(Arc::downgrade(&node)));
    tokio::spawn(settings::follow(node.clone()));
    tokio::spawn(archive_task::run(node.clone()));
    Ok((node, handler))
}

fn raft_config(config: &Config, key: ClusterKey) -> RaftConfig {
    let peer = Peer { raft_addr: config.raft_adv_addr.clone(), http_addr: config.http_adv_addr.clone() };
    let mut raft = RaftConfig::new(config.node_id, config.data_dir.join("raft"), config.raft_addr, peer, key);
    raft.heartbeat = config.heartbeat;
    raft.election_min = config.election_timeout;
    raft.election_max = 2 * config.election_timeout;
    raft.adapts = config.adapts;
    raft.segment_bytes = config.segment_bytes;
    raft.await_admission = true;
    if fault::emulates_old_protocol() {
        raft.protocol = 1;
    }
    raft
}

/// Forms a new cluster or joins the one named by `--join`, unless the node is a member already.
pub async fn enter_cluster(node: &Arc<Node>) -> Result<(), NodeError> {
    if node.raft().is_initialized() {
        join::check_join_flag(node, &node.config().join).await?;
    } else {
        let config = node.config();
        let voter = !config.non_voter;
        let entered = match config.bootstrap_expect {
            Some(expect) if expect > 1 => {
                join::bootstrap(node, &config.join, expect, voter, async |members, archive| {
                    start_cluster(node, members, archive).await
                })
                .await
            }
            _ if !config.join.is_empty() => join::join_cluster(node, &config.join, voter).await,
            _ if config.non_voter => {
                return Err(NodeError::Cluster(
                    "--non-voter needs --join: a cluster's first node votes".into(),
                ));
            }
            _ if config.data_dir.join(JOINER_FILE).exists() && !config.archive_takeover => {
                return Err(NodeError::Cluster(
                    "this node was started with --join, but hasn't joined yet. Start it with --join or --join-file \
                     again. To start a new cluster instead, use an empty --data-dir and a new key".into()
                ));
            }
            _ => start_single_node_cluster(node).await,
        };
        entered?;
    }
    let task_node = node.clone();
    tokio::spawn(async move {
        task_node
            .fatal
            .send_replace(announce::run(task_node.clone()).await.err().map(|error| error.to_string()))
    });
    tokio::spawn(names::learn(node.clone()));
    tokio::spawn(membership::end_interrupted_changes(node.clone()));
    tokio::spawn(settings::propose_flags(node.clone()));
    Ok(())
}

async fn start_single_node_cluster(node: &Arc<Node>) -> Result<(), ClusterJoinError> {
    info!("starting a cluster of one");
    let started = start_cluster(node, [(node.id(), node.peer.clone())].into(), node.archive().url()).await;
    started.map_err(|error| ClusterJoinError::Start(error.into()))?;
    join::admit(node).await
}

/// Why a new cluster can't be started.
#[derive(Debug, thiserror::Error)]
enum StartClusterError {
    #[error(transparent)]
    Restore(#[from] bootstrap::BootstrapError),
    #[error(transparent)]
    Initialize(#[from] RaftError),
}

/// Starts a cluster of these voters: from an archive that has data, or else empty.
async fn start_cluster(
    node: &Arc<Node>,
    members: BTreeMap<NodeId, Peer>,
    archive: Option<String>,
) -> Result<(), StartClusterError> {
    if bootstrap::restore_cluster(node, members.clone(), archive).await? {
        return Ok(());
    }
    Ok(node.raft().initialize(members).await?)
}

/// Stops the node. It checkpoints all databases first, so that the next start has little to replay. A cluster's last
/// node uploads the commits that are not archived yet.
pub async fn stop(node: &Arc<Node>) {
    info!("stopping");
    let until = tokio::time::Instant::now() + node.config().archive_stop;
    node.set_stopping();
    if node.raft().divergence_reason().is_some() {
        // No other node has this history, so don't checkpoint, purge or upload. Startup rebuilds the WALs from
        // the log: let that replay finish, so that the operator finds all commits in the files.
        let databases = node.registry().open_databases();
        let replayed = futures_util::future::join_all(databases.iter().map(|database| database.caught_up()));
        let _ = timeout(REPLAY_TIMEOUT, replayed).await;
        let _ = std::fs::remove_file(node.socket_path());
        return node.raft().shutdown().await;
    }
    let task_node = node.clone();
    let _ = spawn_blocking(move || {
        let deadline = Instant::now() + STOP_CHECKPOINT_TIMEOUT;
        for database in task_node.registry().open_databases() {
            // The final checkpoint would be skipped while another one is running.
            database.storage.await_checkpoint(deadline);
            let _ = checkpoint(&database);
        }
        checkpointer::store_manifest(&task_node);
    })
    .await;
    let _ = timeout(STOP_PURGE_TIMEOUT, checkpointer::purge_log(node)).await;
    // Remove the socket only now, so that apps could still open databases during the checkpoints.
    let _ = std::fs::remove_file(node.socket_path());
    vote_lending::lend_vote(node).await;
    let last = shutdown::last_node(node, until).await;
    if let Some(last) = &last {
        last.catch_up().await;
    }
    node.raft().shutdown().await;
    if let Some(last) = last {
        last.finish().await;
    }
    // The node no longer leads, so it aborts its unfinished uploads. The next start uploads the rest.
    let aborted = async {
        while abort_unfinished(&node.config().data_dir).await {
            sleep(STOP_ABORT_POLL_INTERVAL).await;
        }
    };
    let _ = timeout(STOP_ABORT_TIMEOUT, aborted).await;
}

/// Closes databases that are not in use.
async fn close_idle(node: Arc<Node>) {
    let mut tick = interval(IDLE_CHECK_INTERVAL.min(node.config().open_limits.idle_timeout));
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let registry = node.registry().clone();
        if let Err(error) = spawn_blocking(move || registry.close_idle()).await {
            error!("closing databases failed: {error}");
        }
    }
}

/// Locks a data directory through its lock file at `path`. Fails if another process holds the lock.
pub fn lock(path: &Path) -> Result<Flock<File>, NodeError> {
    let file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path);
    let file = file.map_err(|error| NodeError::Io { path: path.to_owned(), error })?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| NodeError::Locked(path.to_owned()))
}

/// Loads the cluster key from `--cluster-key`, the data directory or an invitation. A key is generated only for a
/// new single-node cluster.
fn cluster_key(config: &Config) -> Result<ClusterKey, NodeError> {
    let key = key::newest(&config.data_dir, find_key(config)?)?;
    if config.invitation_key.as_ref().is_some_and(|invited| invited.cluster_id() != key.cluster_id()) {
        let path = config.cluster_key.clone().unwrap_or_else(|| config.data_dir.join(key::KEY_FILE));
        let reason =
            "this key and the invitation belong to different clusters; use an empty data directory".into();
        return Err(NodeError::Identity { path, reason });
    }
    // An earlier join may have stored the key of an outdated invitation, and been refused. Use the newer key.
    match &config.invitation_key {
        Some(invited) if invited.generation() > key.generation() => {
            let path = config.data_dir.join(key::KEY_FILE);
            let stored = quire_node_util::files::replace_file(&path, &invited.encode());
            stored.map(|()| invited.clone()).map_err(|error| NodeError::Io { path, error })
        }
        _ => Ok(key),
    }
}

fn find_key(config: &Config) -> Result<ClusterKey, NodeError> {
    if let Some(path) = &config.cluster_key {
        return Ok(ClusterKey::load(path)?);
    }
    let path = config.data_dir.join(key::KEY_FILE);
    if path.exists() {
        return Ok(ClusterKey::load(&path)?);
    }
    if let Some(key) = &config.invitation_key {
        key.save(&path)?;
        return Ok(key.clone());
    }
    if !config.join.is_empty() {
        return Err(NodeError::Cluster(format!(
            "a node that joins needs an invitation (quire invite) or the cluster's key: copy cluster.key from a member to {}, or name it \
             with --cluster-key",
            path.display()
        )));
    }
    if config.data_dir.join("identity").exists() {
        let reason = "the cluster key is missing; restore it from another node of the cluster".into();
        return Err(NodeError::Identity { path, reason });
    }
    Ok(ClusterKey::generate(&path)?)
}

/// Checks that the directory belongs to this node of this cluster; a new directory gets its identity file.
fn check_or_create_identity(path: &Path, expected: Identity) -> Result<(), NodeError> {
    let io = |error| NodeError::Io { path: path.to_owned(), error };
    let bad = |reason: String| NodeError::Identity { path: path.to_owned(), reason };
    let found = match std::fs::read_to_string(path) {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return quire_node_util::files::replace_file(path, expected.encode().as_bytes()).map_err(io);
        }
        Err(error) => return Err(io(error)),
    };
    let found = Identity::decode(&found).map_err(|error| bad(error.to_string()))?;
    if found.cluster != expected.cluster {
        return Err(bad("this data directory belongs to another cluster (or the cluster key is wrong); \
                        use that cluster's key, or an empty directory"
            .into()));
    }
    if found.node != expected.node {
        let (configured, stored) = (expected.node, found.node);
        return Err(bad(format!(
            "this data directory belongs to node {stored}, not to node {configured}: start it with --node-id {stored}, or use an \
             empty directory"
        )));
    }
    Ok(())
}
