//! Starts and stops a server: the engine's node ([`startup`]) on the real Raft, with HTTP, the gate's socket, the change
//! feed and the archive's uploader.

use crate::api;
use crate::api::auth::Auth;
use crate::api::middleware::{Middleware, Port};
use crate::api::server::Tls;
use crate::dispatch::PeerHandler;
use crate::events::{self, EventStore};
use crate::feed;
use crate::feed::store::{self, Feeds};
use crate::health::{self, headroom};
use crate::sql::service::Service;
use quire_node_archive::ArchiveError;
use quire_node_archive::store::{Archive, abort_unfinished};
use quire_node_engine::cluster::apps::{self, claims, moves};
use quire_node_engine::cluster::{sampler, vote_lending};
use quire_node_engine::config::Config;
use quire_node_engine::gate::server::{self, SocketError};
use quire_node_engine::maintenance::checkpointer::{self, checkpoint};
use quire_node_engine::maintenance::drain;
use quire_node_engine::node::{Node, local_auth};
use quire_node_engine::startup::{self, StartupError};
use quire_node_engine::tasks::{REPLAY_TIMEOUT, RunningNode};
use quire_node_engine::uploader::resolver::ViewResolver;
use quire_node_engine::uploader::{bootstrap, shutdown, task as archive_task, writer_lease};
use quire_raft::{ClusterKey, Participation, Peer, Raft, RaftConfig, StartError};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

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
    /// The data directory can't be opened.
    #[error(transparent)]
    Open(#[from] StartupError),
    /// The archive's URL is not valid.
    #[error("--archive {0}")]
    Archive(#[from] ArchiveError),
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
    /// The node's flags don't allow it to join, or the cluster has rejected it as a member.
    #[error("can't become part of a cluster: {0}")]
    Cluster(String),
    /// The node has `--ephemeral`, and its cluster has other members.
    #[error(
        "--ephemeral is for a cluster of one node, but this one has other members: start the node without that flag, or \
         remove them first"
    )]
    NotAlone,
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

/// A node that runs on the real Raft, and serves HTTP.
#[derive(Debug)]
pub struct NodeServer {
    running: RunningNode,
    raft: Raft,
    events: Arc<EventStore>,
    is_http_closed: watch::Sender<bool>,
}

impl NodeServer {
    /// The node.
    pub fn node(&self) -> &Arc<Node> {
        self.running.node()
    }

    /// Waits until the node is refused, or Raft or its state machine stops after a fatal error.
    pub async fn failed(&self) -> NodeError {
        let mut fatal = self.node().fatal.subscribe();
        tokio::select! {
            why = self.raft.stopped() => NodeError::Stopped(why),
            Ok(why) = fatal.wait_for(Option::is_some) => NodeError::Cluster(why.clone().unwrap_or_default()),
        }
    }
}

/// Starts a node on the current runtime: locks and checks the directory, opens the databases, starts Raft and HTTP. Apps
/// can't reach it yet ([`open_gate`]). It enters its cluster in the background.
pub async fn start(config: Config, http: Http) -> Result<NodeServer, NodeError> {
    if let Some(url) = config.shared.get("archive").cloned() {
        // Only checks the URL. An unreachable network file system blocks the thread, hence the timeout.
        let opening = timeout(ARCHIVE_CHECK_TIMEOUT, spawn_blocking(move || Archive::open(&url, false)));
        if let Ok(Ok(Err(error @ ArchiveError::Url { .. }))) = opening.await {
            return Err(error.into());
        }
    }
    let opened = spawn_blocking(move || startup::open(config)).await;
    let opened = opened.map_err(|error| NodeError::Stopped(error.to_string()))??;
    let peers = Arc::new(PeerHandler::default());
    let raft =
        Raft::start(raft_config(opened.config(), opened.key()), opened.machine(), peers.clone()).await?;
    if opened.config().ephemeral && raft.status().peers.len() > 1 {
        raft.shutdown().await;
        return Err(NodeError::NotAlone);
    }
    let mut running = opened.start(Arc::new(raft.clone()), bootstrap::restorer);
    let node = running.node().clone();
    let events = Arc::new(EventStore::load(&node));
    peers.attach(&node, events.clone());
    running.spawn(events::keep_stored(events.clone()));
    running.spawn(archive_task::run(node.clone()));
    if node.config().ephemeral {
        running.spawn(writer_lease::run(node.clone()));
    }
    running.spawn(local_auth::follow(node.clone()));
    running.spawn(sampler::run(node.clone()));
    running.spawn(apps::withdraw_retired(node.clone()));
    running.spawn(headroom::measure_disks(node.clone()));
    running.spawn(moves::run(node.clone()));
    running.spawn(claims::shorten_grace_periods(node.clone()));
    let config = node.config();
    if node.context().feed_watermark.get().is_none() {
        store::remove_all(&config.data_dir);
    }
    let feeds = Arc::new(Feeds::new(&config.data_dir, config.changes_bytes));
    running.spawn(feed::reader::run(node.clone(), feeds.clone()));
    peers.attach_feeds(feeds.clone());
    let is_http_closed = serve_http(&node, &peers, feeds, events.clone(), http)?;
    Ok(NodeServer { running, raft, events, is_http_closed })
}

/// Serves HTTP until the returned flag is set.
fn serve_http(
    node: &Arc<Node>,
    peers: &PeerHandler,
    feeds: Arc<Feeds>,
    events: Arc<EventStore>,
    http: Http,
) -> Result<watch::Sender<bool>, NodeError> {
    let Http { auth, tls } = http;
    let address = node.config().http_addr;
    let api = listen("--http-addr", address)?;
    let monitor = node.config().monitor_addr.map(|address| listen("--monitor-addr", address)).transpose()?;
    let sql = Service::start(node).map_err(NodeError::Threads)?;
    let runtime = sql.runtime();
    let _guard = runtime.enter();
    let register = |bound| TcpListener::from_std(bound).map_err(NodeError::Threads);
    let listener = register(api)?;
    let monitor = monitor.map(register).transpose()?;
    peers.attach_sql(sql.clone());
    if auth.is_none() && !node.local_auth.is_on() && !address.ip().is_loopback() {
        warn!("HTTP on {address} has no users: anyone who can reach it can read and write; see --auth");
    }
    let (is_closed, closed) = watch::channel(false);
    let (latest, evaluations) = watch::channel(None);
    runtime.spawn(health::monitor::run(node.clone(), latest, closed.clone()));
    runtime.spawn(events::run(node.clone(), events.clone(), evaluations.clone()));
    let middleware =
        Arc::new(Middleware::new(node.clone(), sql.clone(), feeds, evaluations, events, auth.clone()));
    if let Some(monitor) = monitor {
        runtime.spawn(api::server::serve(
            monitor,
            Port::Monitor,
            sql.clone(),
            middleware.clone(),
            None,
            closed.clone(),
        ));
    }
    runtime.spawn(api::server::serve(listener, Port::Api, sql.clone(), middleware, tls.clone(), closed));
    runtime.spawn(api::server::watch(node.clone(), auth, tls));
    Ok(is_closed)
}

fn listen(flag: &'static str, address: SocketAddr) -> Result<std::net::TcpListener, NodeError> {
    let failed = |error| NodeError::Address { flag, address, protocol: "TCP", error };
    let bound = std::net::TcpListener::bind(address).map_err(failed)?;
    bound.set_nonblocking(true).map_err(failed)?;
    Ok(bound)
}

/// Lets apps reach the node, until the task is aborted.
pub fn open_gate(node: &Arc<Node>) -> Result<JoinHandle<()>, NodeError> {
    let socket = server::bind(&node.socket_path(), node.access())?;
    Ok(tokio::spawn(server::serve(socket, node.clone(), Arc::new(ViewResolver::default()))))
}

fn raft_config(config: &Config, key: ClusterKey) -> RaftConfig {
    let peer = Peer { raft_addr: config.raft_adv_addr.clone(), http_addr: config.http_adv_addr.clone() };
    let mut raft = RaftConfig::new(config.node_id, config.data_dir.join("raft"), config.raft_addr, peer, key);
    raft.heartbeat = config.heartbeat;
    raft.election_min = config.election_timeout;
    raft.election_max = 2 * config.election_timeout;
    raft.adapts = config.adapts;
    raft.segment_bytes = config.segment_bytes;
    raft.participation = Participation::default();
    raft
}

/// Stops the node. It hands its apps over, [drains](drain), closes the `gate`, and checkpoints all databases, so that the
/// next start has little to replay. A cluster's last node uploads the commits that are not archived yet.
pub async fn stop(server: NodeServer, gate: Option<JoinHandle<()>>) {
    info!("stopping");
    let node = server.node();
    let is_sound = node.fatal.borrow().is_none() && node.raft_status().running.is_ok();
    let record_stop = async {
        if is_sound {
            server.events.record_stop(node).await;
        }
    };
    let drained = async {
        if is_sound {
            apps::evacuation::run(node).await;
        }
        let until = tokio::time::Instant::now() + node.config().archive_stop;
        drain::run(node, || _ = server.is_http_closed.send_replace(true)).await;
        until
    };
    let ((), until) = tokio::join!(record_stop, drained);
    if let Some(gate) = gate {
        gate.abort();
    }
    let _ = std::fs::remove_file(server.node().socket_path());
    leave(server.node(), &server.raft, until).await;
    // Only now: the uploader has to finish or abort its uploads.
    server.running.shutdown().await;
}

/// Stores the node's state, and stops Raft. Uploads to the archive may last `until` then.
async fn leave(node: &Arc<Node>, raft: &Raft, until: tokio::time::Instant) {
    if raft.divergence_reason().is_some() {
        // No other node has this history, so don't checkpoint, purge or upload. Startup rebuilds the WALs from
        // the log: let that replay finish, so that the operator finds all commits in the files.
        let databases = node.registry().open_databases();
        let replayed = futures_util::future::join_all(databases.iter().map(|database| database.caught_up()));
        let _ = timeout(REPLAY_TIMEOUT, replayed).await;
        return raft.shutdown().await;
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
    // A voter may have joined or returned since the drain.
    drain::resign(node).await;
    vote_lending::lend_vote(node).await;
    let last = shutdown::last_node(node, until).await;
    if let Some(last) = &last {
        last.catch_up().await;
    }
    raft.shutdown().await;
    if let Some(last) = last {
        last.finish().await;
        if node.config().ephemeral {
            writer_lease::finish(node).await;
        }
    }
    // The node no longer leads, so it aborts its unfinished uploads. The next start uploads the rest.
    let aborted = async {
        while abort_unfinished(&node.config().data_dir).await {
            sleep(STOP_ABORT_POLL_INTERVAL).await;
        }
    };
    let _ = timeout(STOP_ABORT_TIMEOUT, aborted).await;
}
