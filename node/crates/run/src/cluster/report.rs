//! Sends the app's state to the node, and receives the node's summary ([`quire_node_apps`]). The node may be
//! restarting; the app runs anyway.

use super::banner::Banner;
use quire_node_apps::{AppPhase, NodeSummary, RunReport};
use quire_node_local::channel::GateChannel;
use quire_node_local::{faults, note};
use quire_node_proxy::timer::SharedCounts;
use quire_node_util::lock::lock;
use quire_vfs::gate::proto::{Counterpart, ProductVersion, Request, Response, UnsupportedVersion};
use quire_vfs::shim::vfs::SOCKET;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// How often the summary is refreshed while the report doesn't change.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same while only the summary shows where the app runs, and while the node is down, as a claim waits for a report.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(200);
/// How long the app's start waits for the first response. A late response still prints the banner.
const START_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the runner's exit waits for the response to its last report.
pub(super) const FINISH_TIMEOUT: Duration = Duration::from_secs(4);

/// The node's last summary, if it has sent one.
pub(crate) type SummaryReceiver = watch::Receiver<Option<NodeSummary>>;

/// The exchange of reports and summaries. It ends with a report that has an ending.
pub(crate) struct Reporting {
    pub summaries: SummaryReceiver,
    task: JoinHandle<()>,
}

struct Reporter {
    socket: PathBuf,
    report: watch::Receiver<RunReport>,
    summary: watch::Sender<Option<NodeSummary>>,
    banner: Banner,
    responses: Option<SharedCounts>,
}

impl Reporting {
    /// Sends `report` to the node at `socket` from now on, with the `responses` of the runner's `--listen`.
    pub(crate) async fn start(
        socket: PathBuf,
        report: watch::Receiver<RunReport>,
        banner: Banner,
        responses: Option<SharedCounts>,
    ) -> Reporting {
        let (summary, mut summaries) = watch::channel(None);
        let task = tokio::spawn(Reporter { socket, report, summary, banner, responses }.run());
        let _ = timeout(START_TIMEOUT, summaries.changed()).await;
        Reporting { summaries, task }
    }

    /// Waits until the node has the last report.
    pub(crate) async fn finish(self) {
        let _ = timeout(FINISH_TIMEOUT, self.task).await;
    }
}

/// Connects with an empty report, as a connection's first message must be short.
async fn open(socket: &Path) -> std::io::Result<GateChannel> {
    GateChannel::open(socket, &Request::Report(String::new())).await
}

/// The response to a report. Fails with [`UnsupportedVersion`] if the node is too old.
async fn receive(channel: &mut GateChannel) -> anyhow::Result<NodeSummary> {
    let summary: NodeSummary = match channel.receive().await? {
        Response::Summary(json) => serde_json::from_str(&json)?,
        _ => return Err(UnsupportedVersion { program: Counterpart::Node, version: None }.into()),
    };
    Counterpart::Node.check(match &summary.version {
        Some(version) => ProductVersion::parse(version),
        None => summary.has_passed_release.map(|_| ProductVersion::UNSTATED),
    })?;
    Ok(summary)
}

/// Sends one report, or none, until the node responds.
pub(super) async fn ask(
    socket: &Path,
    report: Option<&RunReport>,
) -> Result<NodeSummary, UnsupportedVersion> {
    let attempt = async || {
        let mut channel = open(socket).await?;
        let summary = receive(&mut channel).await?;
        let Some(report) = report else { return Ok(summary) };
        channel.send(&Request::Report(serde_json::to_string(report)?)).await?;
        receive(&mut channel).await
    };
    loop {
        match attempt().await.map_err(anyhow::Error::downcast) {
            Ok(summary) => return Ok(summary),
            Err(Ok(unsupported)) => return Err(unsupported),
            Err(Err(_)) => sleep(OBSERVE_INTERVAL).await,
        }
    }
}

/// Waits until the node responds, and fails if it is too old.
pub(crate) async fn check_node(data_dir: &Path) -> Result<(), UnsupportedVersion> {
    let socket = data_dir.join("db").join(SOCKET);
    ask(&socket, None).await.map(drop)
}

/// Asks the node of a data directory how far its runner for an app has come. `None` if the node doesn't respond, or is too
/// old.
pub fn app_startup(data_dir: &Path, app: &str) -> Option<NodeSummary> {
    let version = Some(env!("CARGO_PKG_VERSION").into());
    let question = RunReport { app: app.to_owned(), version, asks_for_startup: true, ..RunReport::default() };
    let socket = data_dir.join("db").join(SOCKET);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    runtime.block_on(async { timeout(FINISH_TIMEOUT, ask(&socket, Some(&question))).await }).ok()?.ok()
}

impl Reporter {
    async fn run(mut self) {
        let mut has_warned = false;
        loop {
            if let Err(error) = self.exchange().await {
                if error.is::<UnsupportedVersion>() && !std::mem::replace(&mut has_warned, true) {
                    note!("{error}");
                }
                // This also wakes `start`, so that an unreachable node doesn't delay the app's start.
                self.summary.send_modify(|summary| {
                    summary.iter_mut().for_each(|it| (it.placement, it.lacks_leader) = (None, true));
                });
            }
            if self.report.borrow().ending.is_some() || !self.wait(OBSERVE_INTERVAL).await {
                return;
            }
        }
    }

    /// Serves one connection.
    async fn exchange(&mut self) -> anyhow::Result<()> {
        let mut channel = open(&self.socket).await?;
        let (mut is_first, mut is_last) = (true, false);
        loop {
            let summary = receive(&mut channel).await?;
            self.banner.update(&summary).iter().for_each(|line| note!("{line}"));
            self.summary.send_replace(Some(summary));
            let observes = self.report.borrow().phase.is_some_and(AppPhase::observes);
            let interval = if observes { OBSERVE_INTERVAL } else { POLL_INTERVAL };
            if is_last || !std::mem::take(&mut is_first) && !self.wait(interval).await {
                return Ok(());
            }
            let responses =
                self.responses.as_ref().map(|counts| Box::new(std::mem::take(&mut *lock(counts))));
            let report =
                RunReport { faults: faults::current(), responses, ..self.report.borrow_and_update().clone() };
            is_last = report.ending.is_some();
            channel.send(&Request::Report(serde_json::to_string(&report)?)).await?;
        }
    }

    /// Waits until the next report is due. Returns false if the report's sender was dropped.
    async fn wait(&mut self, interval: Duration) -> bool {
        !matches!(timeout(interval, self.report.changed()).await, Ok(Err(_)))
    }
}
