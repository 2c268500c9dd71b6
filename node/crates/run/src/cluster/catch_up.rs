//! Delays each start of the app until its node has caught up ([`quire_node_engine::cluster::catch_up`]), and shows the
//! progress. An app that started on an old state could, for example, repeat a migration.
//!
//! Apps can read without a quorum. So if none responds within [`QUORUM_TIMEOUT`], the app starts anyway, but only on a
//! node that has caught up at some time before. The same holds for a node that can't catch up, as it was removed or its
//! disk is full. Otherwise the wait has no limit.

use super::node_process::WAIT_NOTICE_DELAY;
use crate::config::RunConfig;
use crate::databases::{NO_MAJORITY, no_majority_to_eject};
use anyhow::bail;
use quire_node_apps::{CatchUpStatus, printable};
use quire_node_local::channel::GateChannel;
use quire_node_local::{note, paths};
use quire_vfs::gate::proto::{Request, Response};
use quire_vfs::shim::vfs::SOCKET;
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// How long the app's start waits for a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before the node is asked again, and between checks of its progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits for the node before each start of the app.
pub(crate) struct CatchUpWaiter<'a> {
    args: &'a RunConfig,
    /// The directory of the node's databases.
    directory: PathBuf,
    /// When the last wait ended, if it ended without a quorum.
    gave_up_at: Cell<Option<Instant>>,
}

impl<'a> CatchUpWaiter<'a> {
    pub(crate) fn new(args: &'a RunConfig, data_dir: &Path) -> CatchUpWaiter<'a> {
        CatchUpWaiter { args, directory: data_dir.join("db"), gave_up_at: Cell::new(None) }
    }

    /// Waits until the app may start.
    pub(crate) async fn wait(&self) {
        // The node's last status; `None` while it doesn't respond.
        let status = watch::Sender::new(None);
        let caught_up = async {
            loop {
                match self.ask(&status).await {
                    Ok(true) => return,
                    Ok(false) => {}
                    // The node may be restarting.
                    Err(_) => drop(status.send_replace(None)),
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = caught_up => {}
            () = self.report_until_timeout(&status) => {}
        }
    }

    /// Prints the progress. Returns only if the app should start without a quorum.
    async fn report_until_timeout(&self, status: &watch::Sender<Option<CatchUpStatus>>) {
        // Don't wait out the same outage twice in a row.
        let has_given_up = self.gave_up_at.take().is_some_and(|at| at.elapsed() < QUORUM_TIMEOUT);
        let mut deadline = Instant::now() + if has_given_up { WAIT_NOTICE_DELAY } else { QUORUM_TIMEOUT };
        let (mut printed, mut printed_at) = (String::new(), Instant::now());
        let cause = loop {
            sleep(POLL_INTERVAL).await;
            if !status.borrow().as_ref().is_some_and(|status| status.may_start) {
                // A node looks stuck for a moment between a snapshot and its next request to the leader.
                deadline = deadline.max(Instant::now() + WAIT_NOTICE_DELAY);
            }
            let line = match &*status.borrow() {
                Some(status) if !self.args.eject && Instant::now() >= deadline => {
                    break status.progress.clone();
                }
                Some(CatchUpStatus { progress: Some(progress), .. }) => {
                    format!("waiting for the node to catch up: {}", printable(progress))
                }
                Some(_) if self.args.eject => no_majority_to_eject(),
                Some(_) => NO_MAJORITY.to_owned(),
                None => {
                    format!("waiting for the node to respond on {}", self.directory.join(SOCKET).display())
                }
            };
            if line != printed && printed_at.elapsed() >= WAIT_NOTICE_DELAY {
                note!("{line}");
                (printed, printed_at) = (line, Instant::now());
            }
        };
        if !has_given_up {
            let cause = cause.map_or("there is no leader yet".into(), |cause| printable(&cause).to_string());
            note!("warning: {cause}; the app starts, but may read old data, and its writes have to wait");
        }
        self.gave_up_at.set(Some(Instant::now()));
    }

    /// Asks the node once, and publishes its responses. Returns whether it has caught up.
    async fn ask(&self, status: &watch::Sender<Option<CatchUpStatus>>) -> anyhow::Result<bool> {
        let names: Vec<_> = self.args.db.iter().filter_map(|file| paths::replicated(file)).collect();
        let request = Request::CatchUp { databases: names.join(" ") };
        let mut channel = GateChannel::open(&self.directory.join(SOCKET), &request).await?;
        let mut response = channel.receive().await?;
        while let Response::Summary(json) = response {
            let next: CatchUpStatus = serde_json::from_str(&json)?;
            if next.caught_up {
                return Ok(true);
            }
            status.send_replace(Some(next));
            // The node closes the connection if the leader refuses it. That status remains valid.
            let Ok(next) = channel.receive().await else { return Ok(false) };
            response = next;
        }
        bail!("malformed response from the node: {response:?}")
    }
}
