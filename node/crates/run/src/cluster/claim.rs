//! Requests an app's claim from the node. The claim is held for as long as the connection stays open.

use anyhow::bail;
use quire_node_local::channel::GateChannel;
use quire_node_local::note;
use quire_vfs::gate::proto::{ClaimState, Request, Response};
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The delay between attempts to reach the node, which may be restarting.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The user is warned after this many failed attempts.
const MAX_SILENT_FAILURES: u64 = 25;

/// A pending or granted request for the exclusive right to run an app in the cluster.
#[derive(Debug)]
pub(crate) struct ClaimRequest {
    socket: PathBuf,
    app: String,
    address: String,
    channel: Option<GateChannel>,
    retry_at: Instant,
    failures: u64,
    is_granted: bool,
}

impl ClaimRequest {
    /// `address` is where other nodes reach the app through this one.
    pub(crate) fn new(socket: PathBuf, app: String, address: String) -> ClaimRequest {
        ClaimRequest {
            socket,
            app,
            address,
            channel: None,
            retry_at: Instant::now(),
            failures: 0,
            is_granted: false,
        }
    }

    /// The claim's next state. [`ClaimState::Holds`] comes once, and only [`ClaimState::Lost`] follows it. Fails if the
    /// app can't run on this node at all. Cancel safe.
    pub(crate) async fn next(&mut self) -> anyhow::Result<ClaimState> {
        loop {
            let Some(channel) = &mut self.channel else {
                self.connect().await;
                continue;
            };
            match (channel.receive().await, self.is_granted) {
                (Ok(Response::Claim(ClaimState::Holds(_))), true) => {}
                (Ok(Response::Claim(ClaimState::Lost(why))), true) => return Ok(ClaimState::Lost(why)),
                (Ok(_), true) => return Ok(ClaimState::Lost("another node runs it".into())),
                (Err(_), true) => return Ok(ClaimState::Lost("the node has ended".into())),
                (Ok(Response::Claim(ClaimState::Lost(why))), _) => {
                    bail!("{} can't run here: {why}", self.app)
                }
                (Ok(Response::Claim(state)), _) => {
                    self.is_granted = matches!(state, ClaimState::Holds(_));
                    return Ok(state);
                }
                (Ok(other), _) => bail!("malformed response from the node: {other:?}"),
                (Err(error), _) if error.is::<io::Error>() => {
                    (self.channel, self.retry_at) = (None, Instant::now() + RETRY_DELAY);
                }
                (Err(error), _) => return Err(error),
            }
        }
    }

    async fn connect(&mut self) {
        sleep_until(self.retry_at).await;
        let request = Request::Claim { app: self.app.clone(), address: self.address.clone() };
        self.channel = GateChannel::open(&self.socket, &request).await.ok();
        self.retry_at = Instant::now() + RETRY_DELAY;
        self.failures = if self.channel.is_some() { 0 } else { self.failures + 1 };
        if self.failures == MAX_SILENT_FAILURES {
            note!("this machine's node is not responding: {} can't move here until it is back", self.app);
        }
    }
}
