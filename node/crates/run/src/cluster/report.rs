//! Sends the app's state to the node, and receives the node's summary ([`quire_node_core::apps`]). The app never
//! depends on this exchange: the node may be restarting, or of a version that refuses reports.

use super::banner::Banner;
use crate::channel::GateChannel;
use quire_node_core::apps::{NodeSummary, RunReport};
use quire_vfs::gate::proto::{Request, Response};
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// How often the summary is refreshed, or the connection retried, while the report doesn't change.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the app's start waits for the first response. A late response still prints the banner.
const START_TIMEOUT: Duration = Duration::from_secs(1);

/// The node's last summary, if it has sent one.
pub(crate) type SummaryReceiver = watch::Receiver<Option<NodeSummary>>;

struct Reporter {
    socket: PathBuf,
    report: watch::Receiver<RunReport>,
    summary: watch::Sender<Option<NodeSummary>>,
    banner: Banner,
}

/// Sends `report` to the node at `socket`, until the sending half of `report` is dropped.
pub(crate) async fn start(
    socket: PathBuf,
    report: watch::Receiver<RunReport>,
    banner: Banner,
) -> SummaryReceiver {
    let (summary, mut summaries) = watch::channel(None);
    tokio::spawn(Reporter { socket, report, summary, banner }.run());
    let _ = timeout(START_TIMEOUT, summaries.changed()).await;
    summaries
}

impl Reporter {
    async fn run(mut self) {
        loop {
            if self.exchange().await.is_err() {
                // Wake `start`, so that an unreachable node doesn't delay the app's start.
                self.summary.send_modify(|_| {});
            }
            if !self.wait().await {
                return;
            }
        }
    }

    /// Serves one connection.
    async fn exchange(&mut self) -> anyhow::Result<()> {
        // The first report is empty, as a connection's first message must be short.
        let mut channel = GateChannel::open(&self.socket, &Request::Report(String::new())).await?;
        let mut is_first = true;
        loop {
            let summary: Option<NodeSummary> = match channel.receive().await? {
                Response::Summary(json) => Some(serde_json::from_str(&json)?),
                _ => None,
            };
            self.banner.update(summary.as_ref()).iter().for_each(|line| note!("{line}"));
            let is_refused = summary.is_none();
            self.summary.send_replace(summary);
            if is_refused || !std::mem::take(&mut is_first) && !self.wait().await {
                return Ok(());
            }
            let json = serde_json::to_string(&*self.report.borrow_and_update())?;
            channel.send(&Request::Report(json)).await?;
        }
    }

    /// Waits until the next report is due. Returns false if the report's sender was dropped.
    async fn wait(&mut self) -> bool {
        !matches!(timeout(POLL_INTERVAL, self.report.changed()).await, Ok(Err(_)))
    }
}
