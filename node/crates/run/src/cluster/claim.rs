//! Requests an app's claim from the node. The claim is held for as long as the connection stays open.

use crate::channel::GateChannel;
use anyhow::bail;
use quire_vfs::gate::proto::{ClaimState, Request, Response};
use std::io;
use std::path::Path;

/// A pending or granted request to run an app.
#[derive(Debug)]
pub(crate) struct ClaimRequest {
    channel: GateChannel,
    /// The claim's number, which each of the app's transactions carries.
    pub(crate) number: u64,
}

impl ClaimRequest {
    /// Connects to the node at `socket`, and requests the claim: the exclusive right to run `app` in the cluster.
    pub(crate) async fn send(socket: &Path, app: &str, address: &str) -> io::Result<ClaimRequest> {
        let request = Request::Claim { app: app.to_owned(), address: address.to_owned() };
        Ok(ClaimRequest { channel: GateChannel::open(socket, &request).await?, number: 0 })
    }

    /// The node's next message. Cancel safe.
    pub(crate) async fn next(&mut self) -> anyhow::Result<ClaimState> {
        match self.channel.receive().await? {
            Response::Claim(state) => {
                if let ClaimState::Holds(number) = state {
                    self.number = number;
                }
                Ok(state)
            }
            Response::Refused(refusal) => {
                bail!(
                    "the node runs an earlier version of Quire, which has no --single; upgrade it ({refusal})"
                )
            }
            other => bail!("malformed response from the node: {other:?}"),
        }
    }

    /// Waits until the claim is lost, and returns the reason.
    pub(crate) async fn wait_lost(&mut self) -> String {
        loop {
            match self.next().await {
                Ok(ClaimState::Holds(_)) => {}
                Ok(ClaimState::Lost(why)) => return why,
                Ok(ClaimState::StandsBy { .. }) => return "another node runs it".into(),
                Err(_) => return "the node has ended".into(),
            }
        }
    }
}
