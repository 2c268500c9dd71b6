//! `quire run --single`: the app runs on one node of the cluster at a time. The commands on the other nodes
//! stand by. When the node fails or the command ends, one of them starts the app.
//!
//! The leader decides which command runs it ([`crate::core::claim`]). A command that loses its claim ends its
//! app, which can't write any more by then, and stands by again. So does one whose app fails: at once, or with
//! `--restart` when the app is crash-looping. It asks again after a backoff, in which another node can take over.

use super::app::{App, AppExit, HANDOVER_DELAY, Restarts};
use super::claim::ClaimRequest;
use super::forward::{AppLocation, Forwarder};
use super::keeper::Keeper;
use super::manager;
use super::report::Summaries;
use super::signals::Signals;
use crate::config::Config;
use crate::config::args::RunArgs;
use anyhow::Context as _;
use quire_vfs::gate::proto::ClaimState;
use quire_vfs::shim::vfs::SOCKET;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Pause between two attempts to reach a node.
const PAUSE: Duration = Duration::from_millis(200);
/// After so many of those have failed, the user is told.
const QUIET_FAILURES: u64 = 25;

/// This command's role in running the app.
struct Single<'a> {
    name: String,
    socket: PathBuf,
    /// Where other nodes reach the app through this one.
    address: String,
    place: watch::Sender<AppLocation>,
    args: &'a RunArgs,
}

/// Runs the app where and when it is its turn, until it exits cleanly or is asked to end, and returns its exit status.
pub(super) async fn run(
    args: &RunArgs,
    config: &Config,
    app: &App<'_>,
    summaries: Summaries,
    keeper: &mut Keeper,
    signals: &mut Signals,
) -> anyhow::Result<u8> {
    let place = watch::Sender::new(AppLocation::Nowhere);
    let forwarder = match (args.listen, args.app_addr.clone()) {
        (Some(listen), Some(app)) => {
            Some(Forwarder::bind(listen, (app, args.client_address), place.subscribe(), summaries).await?)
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
        place,
        args,
    };
    let serving = async {
        match forwarder {
            Some(forwarder) => forwarder.serve().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        code = single.run(app, keeper, signals) => code,
        () = serving => Ok(0),
    }
}

impl Single<'_> {
    async fn run(&self, app: &App<'_>, keeper: &mut Keeper, signals: &mut Signals) -> anyhow::Result<u8> {
        let mut restarts = Restarts::default();
        let mut backoff = Duration::ZERO;
        loop {
            let mut claim = tokio::select! {
                signal = signals.end() => return Ok(128 + signal as u8),
                why = keeper.keep() => return Err(why),
                claim = self.stand_by_after(std::mem::take(&mut backoff)) => claim?,
            };
            note!("{} runs here now", self.name);
            self.tell(self.args.on_active.as_deref()).await;
            self.place.send_replace(AppLocation::Here);
            let outcome = app.run(keeper, signals, Some(&mut claim), &mut restarts).await;
            self.place.send_replace(AppLocation::Nowhere);
            self.tell(self.args.on_standby.as_deref()).await;
            // Gives up the claim, so that the next command can begin.
            drop(claim);
            match outcome? {
                AppExit::Ended(code) => return Ok(code),
                AppExit::Failed { backoff: next } => backoff = next,
                AppExit::Moved(why) => note!("{} has ended here: {why}", self.name),
            }
        }
    }

    /// Waits until the app may run here, and a backoff has passed. It leaves the claim to others only for the
    /// beginning of that: until it asks, it doesn't know where to forward connections.
    async fn stand_by_after(&self, backoff: Duration) -> anyhow::Result<ClaimRequest> {
        let restart = Instant::now() + backoff;
        sleep(backoff.min(HANDOVER_DELAY)).await;
        let claim = self.stand_by().await?;
        sleep_until(restart).await;
        Ok(claim)
    }

    /// Waits until the app may run here.
    async fn stand_by(&self) -> anyhow::Result<ClaimRequest> {
        let (mut said, mut failures) = (None, 0);
        loop {
            // The node may be restarting.
            let Ok(mut claim) = ClaimRequest::ask(&self.socket, &self.name, &self.address).await else {
                failures += 1;
                if failures == QUIET_FAILURES {
                    note!(
                        "this machine's node doesn't answer: {} can't move here until it is back",
                        self.name
                    );
                }
                sleep(PAUSE).await;
                continue;
            };
            failures = 0;
            loop {
                match claim.next().await {
                    Ok(ClaimState::Holds(_)) => return Ok(claim),
                    Ok(ClaimState::StandsBy { node, address }) => {
                        if !address.is_empty() {
                            self.place.send_replace(AppLocation::There(address));
                        }
                        if let Some(node) = node.filter(|_| said != node) {
                            note!("{} runs on node {node}; standing by", self.name);
                            // Otherwise a service manager would give up a service that stands by.
                            let _ = manager::tell(b"READY=1\nSTATUS=standing by");
                            said = Some(node);
                        }
                    }
                    Ok(ClaimState::Lost(why)) => anyhow::bail!("{} can't run here: {why}", self.name),
                    Err(error) if error.is::<std::io::Error>() => break,
                    Err(error) => return Err(error),
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Runs one of the user's commands, and waits for its end.
    async fn tell(&self, command: Option<&str>) {
        let Some(command) = command else { return };
        let patience = Duration::from_secs(self.args.stop_timeout);
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", command]).env("QUIRE_APP", &self.name).stdin(Stdio::null()).kill_on_drop(true);
        let ended = async {
            let status = shell.status().await.context("can't start it")?;
            if status.success() { Ok(()) } else { Err(anyhow::anyhow!("{status}")) }
        };
        let why = match timeout(patience, ended).await {
            Ok(Ok(())) => return,
            Ok(Err(why)) => why.to_string(),
            Err(_) => format!("it took longer than {patience:?}, and was killed"),
        };
        note!("{command}: {why}");
    }
}
