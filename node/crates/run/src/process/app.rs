//! The parts of a runner that last across the starts of its app, and the tasks that [`super::driver`] runs on them.

use super::address::{self, IdleResponse};
use super::child::if_some;
use super::driver::Driver;
use super::launcher::Launcher;
use super::marker;
use super::role_hooks::RoleHooks;
use super::signals::Signals;
use crate::cluster::banner::Banner;
use crate::cluster::catch_up::CatchUpWaiter;
use crate::cluster::claim::ClaimRequest;
use crate::cluster::heartbeat::Heartbeats;
use crate::cluster::links::AppLinks;
use crate::cluster::neighbors::{self, NearbyStandbys};
use crate::cluster::node_process::NodeProcess;
use crate::cluster::report::{Reporting, SummaryReceiver};
use crate::cluster::{identity, strays};
use crate::config::{ProxyRoute, RunConfig};
use crate::unreplicated::FileMonitor;
use anyhow::Context as _;
use quire_node_apps::data::DataKind;
use quire_node_apps::health::PROBE_INTERVAL;
use quire_node_apps::heartbeat::AppHeartbeat;
use quire_node_apps::machine::ProxyAccess;
use quire_node_apps::record::OwnListeners;
use quire_node_apps::release::{PassedReleases, StartOrigin};
use quire_node_apps::{AppPhase, Ending, Placement, RunReport};
use quire_node_core::faults::FaultCause;
use quire_node_files::{self as files, Files, FlushServer};
use quire_node_local::{faults, note};
use quire_node_proxy::drain::ProxyDrain;
use quire_node_proxy::listener::{self, ListenerGuard};
use quire_node_proxy::timer::SharedCounts;
use quire_node_proxy::{AppLocation, Forwarder, MOVE_TIMEOUT, ProxyConfig};
use quire_node_util::files::may_exist;
use quire_node_util::limits::raise_open_file_limit;
use quire_node_util::text::hex;
use quire_node_util::user_files;
use quire_vfs::shim::vfs::SOCKET;
use ring::hmac;
use std::cell::Cell;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// How long a node may take to catch up while it has the claim. After that, a standby gets its chance.
const CLAIMED_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the proxy gets to refuse the connections that still wait when the runner exits.
const REFUSE_TIMEOUT: Duration = Duration::from_millis(250);
/// Requests wait at least this long for the app, which covers a failed start and a sound one.
const MIN_HOLD_TIME: Duration = Duration::from_secs(30);

pub(super) struct App<'a> {
    pub args: &'a RunConfig,
    /// The app's name in the cluster.
    pub name: String,
    pub launcher: Launcher<'a>,
    pub hooks: RoleHooks<'a>,
    pub report: &'a watch::Sender<RunReport>,
    pub summaries: SummaryReceiver,
    /// `None` without `--single`.
    pub heartbeats: Option<Heartbeats>,
    pub monitor: FileMonitor,
    pub files: Option<Arc<Files>>,
    pub location: watch::Sender<AppLocation>,
    pub access: watch::Sender<ProxyAccess>,
    pub proxy: Arc<ProxyDrain>,
    /// One for each of [`RunConfig::app_addresses`].
    pub guards: Arc<[ListenerGuard]>,
    /// Where other nodes reach the app through this one.
    address: String,
    links: Arc<AppLinks>,
    waiter: CatchUpWaiter<'a>,
    data_dir: &'a Path,
    /// Whether a start has passed on this machine.
    has_passed: Cell<bool>,
}

/// The result of preparing a start.
pub(super) struct Preparation {
    /// `None` without `--files`, or if the last start's is kept.
    pub flush_server: Option<FlushServer>,
    /// See [`PassedReleases::needs_command`].
    pub needs_command: bool,
}

/// Runs the app until the runner has to end, and reports to the node meanwhile. Returns the exit status.
pub(crate) async fn run(
    args: &RunConfig,
    data_dir: &Path,
    launcher: Launcher<'_>,
    links: Arc<AppLinks>,
    waiter: CatchUpWaiter<'_>,
    node: &mut NodeProcess,
    signals: &mut Signals,
) -> anyhow::Result<u8> {
    let report = &watch::Sender::new(identity::describe(args));
    let name = report.borrow().app.clone();
    let has_passed = may_exist(&pass_marker(&name, data_dir));
    report.send_modify(|report| report.is_untried = report.single && !has_passed);
    links.count_new_files(report).await;
    tokio::spawn(links.clone().recount_new_files(report.clone()));
    let files = Files::start(args.files_config(), &name, data_dir, report.clone())?;
    let socket = data_dir.join("db").join(SOCKET);
    let responses = args.listen.map(|_| SharedCounts::default());
    let reporting =
        Reporting::start(socket, report.subscribe(), Banner::new(args, data_dir), responses.clone()).await;
    let summaries = reporting.summaries.clone();
    tokio::spawn(links.clone().link_when_recorded(summaries.clone()));
    let ended = async {
        let mut monitored = args.clone();
        monitored.files.extend(neighbors::replicated_directories(&summaries));
        let first = AppHeartbeat { app: name.clone(), ..AppHeartbeat::default() };
        let mut app = App {
            heartbeats: args.single.is_some().then(|| Heartbeats::start(data_dir, first)),
            args,
            hooks: RoleHooks::new(args, &name, data_dir),
            name,
            monitor: FileMonitor::new(&monitored, data_dir, launcher.unpacked())?,
            launcher,
            report,
            summaries,
            files,
            location: watch::Sender::new(AppLocation::Nowhere),
            access: watch::Sender::new(match args.release_id() {
                Some(_) => ProxyAccess::Closed,
                None => ProxyAccess::Open,
            }),
            proxy: Arc::default(),
            guards: args.app_addresses().into_iter().map(ListenerGuard::new).collect(),
            address: String::new(),
            links,
            waiter,
            data_dir,
            has_passed: Cell::new(has_passed),
        };
        app.listen(responses.unwrap_or_default()).await?;
        let driver = Box::pin(Driver::run(&app, node, signals));
        let Some(heartbeats) = &app.heartbeats else {
            return NearbyStandbys::new(args, app.summaries.clone()).observe(data_dir, driver).await;
        };
        let searches = app.files.as_ref().map(|files| strays::serve(&app.name, files, heartbeats));
        tokio::select! {
            ended = driver => ended,
            never = if_some(searches) => match never {},
            never = Box::pin(app.watch_addresses()) => match never {},
        }
    };
    let ended = Box::pin(ended).await;
    report.send_modify(|report| {
        report.ending = Some(ended.as_ref().map_or(Ending::Failed, |(ending, _)| *ending));
        if let Err(error) = &ended {
            report.record_exit(faults::exit_of(error));
        }
    });
    reporting.finish().await;
    ended.map(|(_, code)| code)
}

/// The file that exists once the app has passed a start on this machine.
fn pass_marker(app: &str, data_dir: &Path) -> PathBuf {
    marker::path(data_dir, app, "passed")
}

impl App<'_> {
    /// Remembers that a start has passed, and where the app has listened itself.
    pub(super) fn record_pass(&self) {
        if self.args.single.is_some() && !self.guards.is_empty() {
            let listeners = self.own_listeners();
            self.report.send_modify(|report| report.listeners = Some(listeners));
        }
        // For any other runner, the marker would decide nothing.
        let needs_marker = self.args.single.is_some() || !self.guards.is_empty();
        if self.has_passed.replace(true) || !needs_marker {
            return;
        }
        self.report.send_modify(|report| report.is_untried = false);
        let marker = pass_marker(&self.name, self.data_dir);
        spawn_blocking(move || {
            if let Err(error) = user_files::write(&marker, b"") {
                note!("warning: {}: {error}", marker.display());
            }
        });
    }

    /// Whether a start is known to have passed, on any machine.
    pub(super) fn has_served(&self) -> bool {
        self.has_passed.get() || self.recorded_listeners().is_some()
    }

    /// Those of the last start that has passed, on any machine.
    fn recorded_listeners(&self) -> Option<OwnListeners> {
        self.heartbeats.as_ref()?.state().response?.listeners
    }

    /// Starts the proxy of `--listen` and `--forward`.
    async fn listen(&mut self, responses: SharedCounts) -> anyhow::Result<()> {
        let args = self.args;
        if args.listen.is_none() && args.forward.is_empty() {
            return Ok(());
        }
        let config = ProxyConfig {
            listen: args.listen.zip(args.app_addr.clone()).map(|(listen, app)| ProxyRoute { listen, app }),
            forwards: args.forward.clone(),
            mode: args.client_address,
            trusted: args.trusted_proxy.clone().into(),
            hold_time: self.hold_time(),
            descriptors: raise_open_file_limit() as usize,
            guards: self.guards.clone(),
            access: self.access.subscribe(),
            health_path: args.health.as_ref().map_or("/", |health| &health.path).to_owned(),
            responses,
        };
        let forwarder =
            Forwarder::bind(config, self.location.subscribe(), self.summaries.clone(), self.files.clone())
                .await?;
        forwarder.warnings().filter(|_| !args.quiet).for_each(|warning| note!("{warning}"));
        (self.address, self.proxy) = (forwarder.address().to_string(), forwarder.drain());
        forwarder.start();
        Ok(())
    }

    pub(super) fn request_claim(&self) -> ClaimRequest {
        ClaimRequest::new(self.data_dir.join("db").join(SOCKET), self.name.clone(), self.address.clone())
    }

    /// How the start that is being prepared under this claim has come about, and which releases had passed by then.
    async fn origin(&self, claim: Option<u64>) -> (StartOrigin, PassedReleases) {
        let Some(heartbeats) = &self.heartbeats else {
            return (StartOrigin::Other, PassedReleases::default());
        };
        let response = heartbeats.wait_for(|state| {
            let is_current =
                state.sent.claim == claim && state.sent.primary.as_ref()?.phase == Some(AppPhase::Preparing);
            is_current.then(|| state.response.clone())
        });
        let response = response.await.unwrap_or_default();
        (response.origin.unwrap_or(StartOrigin::Other), response.releases)
    }

    /// Whether this machine's release has passed somewhere.
    pub(super) fn has_passed_release(&self) -> bool {
        self.summaries.borrow().as_ref().is_some_and(|summary| summary.has_passed_release == Some(true))
    }

    /// See [`RunReport::variables_digest`]. The key is derived from the cluster's, so all machines have the same.
    pub(super) fn digest(&self, variables_hash: &[u8]) -> Option<String> {
        let key = self.summaries.borrow().as_ref()?.forwarding_keys.first()?.clone();
        let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
        Some(hex(&hmac::sign(&key, &[b"variables", variables_hash].concat()).as_ref()[..8]))
    }

    /// The leader's view of the app, if it has responded to the node's last request for that.
    pub(super) fn placement(&self) -> Option<Placement> {
        self.summaries.borrow().as_ref()?.placement.clone()
    }

    /// Whether no leader has responded to the node's last request for that.
    pub(super) fn lacks_leader(&self) -> bool {
        self.summaries.borrow().as_ref().is_some_and(|summary| summary.lacks_leader)
    }

    /// Waits until the node, the release and the links are current.
    pub(super) async fn catch_up(&self, claim: Option<u64>) -> anyhow::Result<Preparation> {
        let caught_up = async {
            self.waiter.wait().await;
            let (origin, passed) = self.origin(claim).await;
            self.launcher.refresh(origin).await?;
            let deployed = self.launcher.deployed.borrow().clone();
            let release = deployed.release_path.or(deployed.release);
            let needs_command = passed.needs_command(release.as_deref(), origin);
            if let Some(files) = &self.files {
                files.wait_idle().await;
            }
            if self.links.is_linked() {
                self.launcher.refresh_links().await;
            }
            anyhow::Ok(Preparation { flush_server: None, needs_command })
        };
        if claim.is_none() {
            return caught_up.await;
        }
        timeout(CLAIMED_CATCH_UP_TIMEOUT, caught_up).await.ok().context("this node has not caught up yet")?
    }

    /// Where the app has listened itself, as far as the guards know.
    fn own_listeners(&self) -> OwnListeners {
        let (main, forwards) = self.split_guards();
        OwnListeners {
            arguments: self.report.borrow().arguments.clone(),
            app_addr: main.iter().any(ListenerGuard::is_strict),
            forwards: forwards.iter().map(ListenerGuard::is_strict).collect(),
        }
    }

    /// The guard of `--app-addr`, if any, and those of `--forward`.
    fn split_guards(&self) -> (&[ListenerGuard], &[ListenerGuard]) {
        self.guards.split_at(usize::from(self.args.app_addr.is_some()))
    }

    /// The addresses at which the last start, on any machine, has listened itself, and whether it had another command.
    fn recorded_addresses(&self) -> (Vec<&str>, bool) {
        let Some(recorded) = self.recorded_listeners() else { return (Vec::new(), false) };
        let (main, forwards) = self.split_guards();
        let mut own = Vec::from_iter(main.iter().filter(|_| recorded.app_addr));
        // Only their order identifies the targets.
        if recorded.forwards.len() == forwards.len() {
            own.extend(
                forwards.iter().zip(recorded.forwards).filter(|(_, is_own)| *is_own).map(|(guard, _)| guard),
            );
        }
        let addresses = own.into_iter().map(|guard| guard.address.as_str()).collect();
        (addresses, recorded.arguments != self.report.borrow().arguments)
    }

    /// Before a start: decides at which addresses only the app's own processes may get requests.
    pub(super) async fn reset_guards(&self) {
        let (recorded, is_other_command) = self.recorded_addresses();
        for guard in self.guards.iter() {
            let own = guard.address.as_str();
            let is_strict = if !recorded.contains(&own) {
                false
            } else if is_other_command {
                address::find_rival(self.args, &[own], true).await.is_some()
            } else {
                // The app may have got a web server in front of it since.
                address::listeners(own).await.is_empty()
                    || address::idle_response(self.args, own).await != IdleResponse::Gateway
            };
            guard.reset(is_strict);
        }
    }

    /// Reports a standby on which another program has one of the app's addresses.
    async fn watch_addresses(&self) -> Infallible {
        let (mut known, mut _fault) = ((Vec::new(), false), None);
        loop {
            sleep(PROBE_INTERVAL).await;
            let stands_by = self.report.borrow().phase.is_some_and(AppPhase::stands_by);
            // The hook may stop that program.
            let matters = stands_by && self.args.on_active.is_none();
            let (addresses, is_other_command) =
                if matters { self.recorded_addresses() } else { (Vec::new(), false) };
            let mut listeners = Vec::new();
            for address in &addresses {
                listeners.extend(address::listeners(address).await);
            }
            let found = (listeners, is_other_command);
            if found != known {
                let rival = address::find_rival(self.args, &addresses, is_other_command).await;
                _fault = rival.map(|it| faults::raise(FaultCause::StartImpossible, &it, listener::REMEDY));
                known = found;
            }
        }
    }

    /// Catches up, and takes the files over.
    pub(super) async fn prepare(&self, claim: Option<u64>) -> anyhow::Result<Preparation> {
        let preparation = self.catch_up(claim).await?;
        let Some(claim) = claim else { return Ok(preparation) };
        self.links.link().await?;
        let Some(files) = &self.files else {
            return files::check_none(&self.name, self.data_dir).map(|()| preparation);
        };
        let server = files.take_over(claim).await?;
        self.links.first_start.withdraw(DataKind::Files);
        self.launcher.refresh_links().await;
        Ok(Preparation { flush_server: Some(server), ..preparation })
    }

    /// After the app's exit: tells its workers and jobs to end. Returns whether any still run.
    pub(super) async fn stop_sidecars(&self) -> bool {
        let Some(heartbeats) = &self.heartbeats else { return false };
        heartbeats.update(|next| next.primary.get_or_insert_default().phase = Some(AppPhase::Stopping));
        heartbeats.has_sidecars().await
    }

    /// Waits until the app may be stopped, and closes its streams. New connections are held already.
    pub(super) async fn drain(&self) {
        self.proxy.drain_app(self.drain_timeout()).await;
    }

    /// A container's runtime kills the runner after the same 10 s as the default of `--stop-timeout`, and the app needs
    /// some of them.
    fn drain_timeout(&self) -> Duration {
        Duration::from_secs(self.args.stop_timeout) / 2
    }

    /// How long requests wait for the app: a drain, a stop that takes twice as long, and a start.
    fn hold_time(&self) -> Duration {
        self.drain_timeout().saturating_mul(3).saturating_add(MOVE_TIMEOUT).max(MIN_HOLD_TIME)
    }

    /// Stops listening, and lets the proxy finish its connections.
    pub(super) async fn close(&self) {
        self.proxy.close(self.hold_time(), self.drain_timeout()).await;
        self.location.send_replace(AppLocation::Nowhere);
        self.proxy.close(Duration::ZERO, REFUSE_TIMEOUT).await;
    }
}
