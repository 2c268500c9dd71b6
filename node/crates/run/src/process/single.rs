//! `quire run --single`: the app runs on one node of the cluster at a time. The `quire run` commands on the other nodes
//! stand by. When the active node fails or its command exits, a standby starts the app.
//!
//! The leader decides which command runs the app ([`quire_node_core::claim`]). A command that loses its claim stops its
//! app, which by then can't write any more, and stands by again. A command whose app fails also stands by: at once, or
//! with `--restart` when the app is crash-looping. It requests the claim again after a backoff, during which another
//! node can take over.

use super::app::{App, AppExit, HANDOVER_DELAY, Restarts};
use super::signals::Signals;
use crate::cluster::claim::ClaimRequest;
use crate::cluster::forward::{AppLocation, Forwarder};
use crate::cluster::node_process::NodeProcess;
use crate::cluster::report::SummaryReceiver;
use crate::config::RunConfig;
use crate::system::systemd;
use anyhow::Context as _;
use quire_node_engine::config::Config;
use quire_vfs::gate::proto::ClaimState;
use quire_vfs::shim::vfs::SOCKET;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The delay between attempts to reach the node.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The user is warned after this many failed attempts.
const MAX_SILENT_FAILURES: u64 = 25;

/// This command's role in running the app.
struct Single<'a> {
    name: String,
    socket: PathBuf,
    /// Where other nodes reach the app through this node.
    address: String,
    location: watch::Sender<AppLocation>,
    args: &'a RunConfig,
}

/// Runs the app whenever this command has the claim, until the app exits cleanly or is asked to stop. Returns the exit
/// status.
pub(crate) async fn run(
    args: &RunConfig,
    config: &Config,
    app: &App<'_>,
    summaries: SummaryReceiver,
    node: &mut NodeProcess,
    signals: &mut Signals,
) -> anyhow::Result<u8> {
    let location = watch::Sender::new(AppLocation::Nowhere);
    let forwarder = match (args.listen, args.app_addr.clone()) {
        (Some(listen), Some(address)) => {
            let target = (address, args.client_address);
            Some(Forwarder::bind(listen, target, location.subscribe(), summaries, app.files.clone()).await?)
        }
        _ => None,
    };
    if let Some(warning) = forwarder.as_ref().and_then(Forwarder::warning).filter(|_| !args.quiet) {
        note!("{warning}");
    }
    let address = forwarder.as_ref().map(Forwarder::address).transpose()?;
    let single = Single {
        name: app.name.clone(),
        socket: config.data_dir.join("db").join(SOCKET),
        address: address.map_or_else(String::new, |address| address.to_string()),
        location,
        args,
    };
    let serving = async {
        match forwarder {
            Some(forwarder) => forwarder.serve().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        code = single.run(app, node, signals) => code,
        () = serving => Ok(0),
    }
}

impl Single<'_> {
    async fn run(&self, app: &App<'_>, node: &mut NodeProcess, signals: &mut Signals) -> anyhow::Result<u8> {
        let mut restarts = Restarts::default();
        let mut backoff = Duration::ZERO;
        loop {
            let mut claim = tokio::select! {
                signal = signals.next_stop() => return Ok(128 + signal as u8),
                why = node.keep_running() => return Err(why),
                claim = self.stand_by_after(std::mem::take(&mut backoff)) => claim?,
            };
            note!("{} runs here now", self.name);
            self.run_hook(self.args.on_active.as_deref()).await;
            self.location.send_replace(AppLocation::Here);
            let outcome = app.run(node, signals, Some(&mut claim), &mut restarts).await;
            self.location.send_replace(AppLocation::Nowhere);
            if let Some(files) = &app.files {
                // The takeover may have ended without a start of the app.
                files.stand_by(false).await?;
            }
            self.run_hook(self.args.on_standby.as_deref()).await;
            // Release the claim, so that a standby can start the app.
            drop(claim);
            match outcome? {
                AppExit::Ended(code) => return Ok(code),
                AppExit::Failed { backoff: next } => backoff = next,
                AppExit::Moved(why) => note!("{} was stopped on this node: {why}", self.name),
            }
        }
    }

    /// Waits until the app may run here, and a backoff has passed. The claim is requested early in the backoff, as only
    /// the response shows where to forward connections.
    async fn stand_by_after(&self, backoff: Duration) -> anyhow::Result<ClaimRequest> {
        let restart = Instant::now() + backoff;
        sleep(backoff.min(HANDOVER_DELAY)).await;
        let claim = self.stand_by().await?;
        sleep_until(restart).await;
        Ok(claim)
    }

    /// Waits until the app may run here.
    async fn stand_by(&self) -> anyhow::Result<ClaimRequest> {
        let (mut reported, mut failures) = (None, 0);
        loop {
            // The node may be restarting.
            let Ok(mut claim) = ClaimRequest::send(&self.socket, &self.name, &self.address).await else {
                failures += 1;
                if failures == MAX_SILENT_FAILURES {
                    note!(
                        "this machine's node is not responding: {} can't move here until it is back",
                        self.name
                    );
                }
                sleep(RETRY_DELAY).await;
                continue;
            };
            failures = 0;
            loop {
                match claim.next().await {
                    Ok(ClaimState::Holds(_)) => return Ok(claim),
                    Ok(ClaimState::StandsBy { node, address }) => {
                        if !address.is_empty() {
                            self.location.send_replace(AppLocation::There(address));
                        }
                        if let Some(node) = node.filter(|_| reported != node) {
                            note!("{} runs on node {node}; standing by", self.name);
                            // Otherwise a service manager would time out a service that stands by.
                            let _ = systemd::notify(b"READY=1\nSTATUS=standing by");
                            reported = Some(node);
                        }
                    }
                    Ok(ClaimState::Lost(why)) => anyhow::bail!("{} can't run here: {why}", self.name),
                    Err(error) if error.is::<std::io::Error>() => break,
                    Err(error) => return Err(error),
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Runs `--on-active` or `--on-standby`, and waits for it.
    async fn run_hook(&self, command: Option<&str>) {
        let Some(command) = command else { return };
        let limit = Duration::from_secs(self.args.stop_timeout);
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", command]).env("QUIRE_APP", &self.name).stdin(Stdio::null()).kill_on_drop(true);
        let ended = async {
            let status = shell.status().await.context("can't start the hook")?;
            if status.success() { Ok(()) } else { Err(anyhow::anyhow!("{status}")) }
        };
        let why = match timeout(limit, ended).await {
            Ok(Ok(())) => return,
            Ok(Err(why)) => why.to_string(),
            Err(_) => format!("it took longer than {limit:?}, and was killed"),
        };
        note!("{command}: {why}");
    }
}
