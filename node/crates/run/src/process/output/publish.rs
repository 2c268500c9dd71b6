//! Sends a runner's tails to its node. The node may be restarting, or of a version that refuses them; the app runs anyway.

use super::tails::RunnerTails;
use anyhow::bail;
use quire_node_local::channel::GateChannel;
use quire_vfs::gate::proto::{Request, Response};
use quire_vfs::shim::vfs::SOCKET;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The shortest time between two updates, so that a flood of output costs the node nothing.
const UPDATE_INTERVAL: Duration = Duration::from_millis(250);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// How long the runner's exit waits for the node to take the last update.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends updates until it is dropped.
pub(super) struct OutputPublisher {
    is_finishing: watch::Sender<bool>,
    task: JoinSet<()>,
}

impl OutputPublisher {
    pub(super) fn start(data_dir: &Path, tails: Arc<RunnerTails>) -> OutputPublisher {
        let ((is_finishing, receiver), mut task) = (watch::channel(false), JoinSet::new());
        task.spawn(publish(data_dir.join("db").join(SOCKET), tails, receiver));
        OutputPublisher { is_finishing, task }
    }

    /// Sends the last update.
    pub(super) async fn finish(&mut self) {
        self.is_finishing.send_replace(true);
        let _ = timeout(FINISH_TIMEOUT, self.task.join_next()).await;
    }
}

async fn publish(socket: PathBuf, tails: Arc<RunnerTails>, mut is_finishing: watch::Receiver<bool>) {
    while serve_connection(&socket, &tails, &mut is_finishing).await.is_err() && !*is_finishing.borrow() {
        let _ = timeout(RECONNECT_DELAY, is_finishing.changed()).await;
    }
}

/// Returns after the last update, or when the connection fails.
async fn serve_connection(
    socket: &Path,
    tails: &RunnerTails,
    is_finishing: &mut watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let mut channel = GateChannel::open(socket, &Request::Output).await?;
    acknowledgement(&mut channel).await?;
    let mut is_first = true;
    loop {
        let is_last = *is_finishing.borrow_and_update();
        for tail in tails.take_unsent(std::mem::take(&mut is_first)) {
            channel.send(&Request::Report(serde_json::to_string(&tail)?)).await?;
            acknowledgement(&mut channel).await?;
        }
        if is_last {
            return Ok(());
        }
        let due = async {
            tokio::time::sleep(UPDATE_INTERVAL).await;
            tails.changed.notified().await;
        };
        tokio::select! {
            () = due => {}
            changed = is_finishing.changed() => changed?,
            _ = channel.receive() => bail!("the node has ended"),
        }
    }
}

async fn acknowledgement(channel: &mut GateChannel) -> anyhow::Result<()> {
    match channel.receive().await? {
        Response::Summary(_) => Ok(()),
        _ => bail!("the node keeps no output"),
    }
}
