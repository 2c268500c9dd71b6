//! `quire node`: runs a node until a signal or a fatal error ends it.

use super::configure::{configure, save_address};
use nix::sys::signal::Signal;
use quire_node_client::local_node;
use quire_node_core::lifecycle::Lifecycle;
use quire_node_engine::config::Config;
use quire_node_engine::config::args::NodeArgs;
use quire_node_engine::node::archived::ShutdownPhase;
use quire_node_engine::node::{Node, retirement};
use quire_node_run::system::parent::{PARENT_PID_VARIABLE, STOP_SIGNAL, end_with_parent};
use quire_node_run::system::restart::{self, Invocation};
use quire_node_run::system::signal_queue::SignalQueue;
use quire_node_run::system::{stop, systemd};
use quire_node_server::api::auth::Auth;
use quire_node_server::api::server::Tls;
use quire_node_server::sql::THREAD as HTTP_THREAD;
use quire_node_server::start::{self, Http, NodeServer};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;
use tracing::{error, info, warn};

/// Minimum interval between two status lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// How long a handover waits for `quire run` to stop its app. The runner has its own timeout for each step, unless it is frozen.
const RUNNER_TIMEOUT: Duration = Duration::from_secs(600);

/// Sends the node's state to its supervisor, with the protocol of systemd (`sd_notify(3)`).
fn notify_supervisor(state: &[u8]) {
    if let Err(error) = systemd::notify(state) {
        warn!("can't send the node's state to NOTIFY_SOCKET: {error}");
    }
}

/// Reports why the node isn't in its cluster yet, and when it has applied its log.
async fn report(node: Arc<Node>) {
    while timeout(PROGRESS_INTERVAL, node.wait_for_lifecycle(Lifecycle::is_in_cluster)).await.is_err() {
        if let Some(why) = node.not_member_reason().filter(|_| node.restoring.borrow().is_none()) {
            notify_supervisor(format!("STATUS=the node {why}").as_bytes());
        }
    }
    node.wait_ready().await;
    notify_supervisor(b"STATUS=");
    notify_supervisor(b"READY=1");
}

/// Reports the progress of a restore during startup, in the log and to the supervisor.
async fn report_restore(node: Arc<Node>) {
    let (mut restoring, mut reported) = (node.restoring.subscribe(), None);
    loop {
        let next = restoring
            .wait_for(|status| status.is_some() && *status != reported)
            .await
            .ok()
            .and_then(|status| status.clone());
        let Some(progress) = next else { return };
        info!("{progress}");
        notify_supervisor(format!("STATUS={progress}").as_bytes());
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        reported = Some(progress);
    }
}

/// Aborts the node on a panic, which is safe at any time. Otherwise a task, such as replication to one member
/// or a database's worker, would stop unnoticed. A panic in an HTTP request only fails that request.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        report(info);
        if std::thread::current().name() != Some(HTTP_THREAD) {
            error!("aborting because of a bug: {info}; the node can be restarted");
            std::process::abort();
        }
    }));
}

/// Makes glibc return the memory of large transactions and values to the system. By default, glibc retains freed blocks
/// of up to 32 MiB once a block of that size was freed, so a node that had once applied 100 MB would keep that much
/// memory forever.
#[cfg(target_env = "gnu")]
fn return_large_blocks() {
    const MMAP_THRESHOLD: i32 = 1 << 20;
    // SAFETY: `mallopt` only sets an allocator parameter, and may be called at any time. If it fails, the default
    // remains.
    unsafe { nix::libc::mallopt(nix::libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD) };
    // Each further arena reserves 64 MiB of address space, and there would be eight for each core.
    if quire_node_util::limits::is_address_space_limited() {
        // SAFETY: as above.
        unsafe { nix::libc::mallopt(nix::libc::M_ARENA_MAX, 1) };
    }
}

pub fn node(args: NodeArgs) -> anyhow::Result<ExitCode> {
    let invocation = Invocation::record();
    end_with_parent(STOP_SIGNAL)?;
    systemd::close_sockets();
    // `quire run` starts the node as /proc/self/exe, so `ps` and `top` would show it as `exe`. Nothing depends on the
    // name.
    #[expect(clippy::disallowed_methods, reason = "not a file")]
    let _ = std::fs::write("/proc/self/comm", "quire");
    #[cfg(target_env = "gnu")]
    return_large_blocks();
    let config = configure(args)?;
    config.check_ephemeral()?;
    if config.ephemeral {
        prepare_ephemeral(&config)?;
    }
    super::temp_dir::fall_back_to(&config.data_dir);
    abort_on_panic();
    // Raft and the gate share one thread, so a commit passes from task to task without a wake-up
    // (docs/decisions/0010). HTTP has its own threads, so that a flood of requests can't delay a heartbeat.
    let raft = Builder::new_current_thread().enable_all().build()?;
    let auth = config.auth.as_deref().map(Auth::load).transpose()?.map(Arc::new);
    let tls = config.https.as_ref().map(|(cert, key)| Tls::load(cert, key)).transpose()?.map(Arc::new);
    let ending = raft.block_on(async {
        // Without a terminal, SIGHUP asks for a reload, even if there is nothing to reload.
        let _hangup = std::fs::File::open("/dev/tty").is_err().then(|| signal(SignalKind::hangup())).transpose()?;
        // The other stop signals end a start by default. This one stays pending until the node serves.
        SignalQueue::catch([Signal::SIGWINCH as i32])?;
        let server = start::start(config, Http { auth, tls }).await?;
        let node = server.node();
        save_address(node.config())?;
        if let Err(error) = local_node::publish(node.config()) {
            warn!("commands need --http-addr, as the address can't be written to the data directory: {error}");
        }
        info!(node = node.id(), name = node.config().node_name, http = %node.config().http_addr, raft = %node.config().raft_addr, "started");
        serve(server).await
    });
    // Leak the runtime: writers on other threads may still wait on its timers, which would panic if it shut
    // down.
    std::mem::forget(raft);
    if ending? == NodeEnding::HandedOver && !is_supervised() {
        invocation.restart()?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Why a node has stopped.
#[derive(PartialEq)]
enum NodeEnding {
    Signal,
    HandedOver,
}

/// Whether a `quire run` has started this node.
fn is_supervised() -> bool {
    std::env::var_os(PARENT_PID_VARIABLE).is_some()
}

/// A node with `--ephemeral` never resumes after a clean stop, as a successor may rely on that stop.
fn prepare_ephemeral(config: &Config) -> anyhow::Result<()> {
    if !is_supervised() {
        retirement::empty_if_retired(&config.data_dir)?;
    }
    if retirement::is_retired(&config.data_dir)? {
        // The runner's app may still have the databases open.
        restart::ask_runner();
        anyhow::bail!(
            "the node in {} has stopped for good, and only a new start of its command restores the archive",
            config.data_dir.display()
        );
    }
    Ok(())
}

/// Whether a signal that the node has caught stops it.
fn stops_node(signal: Signal) -> bool {
    if is_supervised() {
        return signal == STOP_SIGNAL;
    }
    // Without an app, only a resized window is a second meaning.
    signal != Signal::SIGWINCH || stop::is_stop(signal)
}

async fn serve(server: NodeServer) -> anyhow::Result<NodeEnding> {
    let node = server.node().clone();
    let mut signals = SignalQueue::catch(stop::SIGNALS.map(|signal| signal as i32))?;
    if is_supervised() {
        signals.add(STOP_SIGNAL as i32)?;
    }
    let gate = start::open_gate(&node)?;
    tokio::spawn(report_restore(node.clone()));
    tokio::spawn(report(node.clone()));
    let stopped = async { while !Signal::try_from(signals.next().await).is_ok_and(stops_node) {} };
    let replaced = async {
        node.wait_for_successor().await;
        if is_supervised() {
            restart::ask_runner();
            tokio::time::sleep(RUNNER_TIMEOUT).await;
        }
    };
    let result = tokio::select! {
        error = server.failed() => Err(error.into()),
        () = stopped => Ok(NodeEnding::Signal),
        () = replaced => Ok(NodeEnding::HandedOver),
    };
    start::stop(server, Some(gate)).await;
    // An exit status is all that a platform shows of a stop.
    if node.config().ephemeral
        && matches!(result, Ok(NodeEnding::Signal))
        && let ShutdownPhase::Done(Err(why)) = node.archive().shutdown_phase()
    {
        anyhow::bail!("the archive may lack this node's last commits: {why}");
    }
    result
}
