//! The connection to the node for an app's claim, which lasts as long as the connection.

use anyhow::{Context as _, bail};
use bytes::{Buf, BytesMut};
use quire_vfs::gate::address::SocketPath;
use quire_vfs::gate::proto::{ClaimState, MAX_RESPONSE, Request, Response, message_length};
use std::io;
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// A request to run an app, and its answer.
#[derive(Debug)]
pub(super) struct ClaimRequest {
    stream: UnixStream,
    buffer: BytesMut,
    /// The claim's number, which each of the app's transactions carries.
    pub(super) number: u64,
}

impl ClaimRequest {
    /// Tells the node at a socket that this command wants to run an app.
    pub(super) async fn ask(socket: &Path, app: &str, address: &str) -> io::Result<ClaimRequest> {
        let mut stream = UnixStream::connect(SocketPath::new(socket)?.as_path()).await?;
        let request = Request::Claim { app: app.to_owned(), address: address.to_owned() };
        stream.write_all(&request.encode()).await?;
        Ok(ClaimRequest { stream, buffer: BytesMut::new(), number: 0 })
    }

    /// The node's next message. Cancel safe.
    pub(super) async fn next(&mut self) -> anyhow::Result<ClaimState> {
        loop {
            if let Some(prefix) = self.buffer.first_chunk::<4>() {
                let len = message_length(*prefix, MAX_RESPONSE)?;
                if self.buffer.len() >= 4 + len {
                    self.buffer.advance(4);
                    return match Response::decode(&self.buffer.split_to(len))? {
                        Response::Claim(state) => {
                            if let ClaimState::Holds(number) = state {
                                self.number = number;
                            }
                            Ok(state)
                        }
                        Response::Refused(refusal) => bail!(
                            "the node runs an earlier version of Quire, which has no --single; upgrade it ({refusal})"
                        ),
                        other => bail!("malformed answer from the node: {other:?}"),
                    };
                }
            }
            if self.stream.read_buf(&mut self.buffer).await.context("the node")? == 0 {
                bail!(io::Error::from(io::ErrorKind::UnexpectedEof));
            }
        }
    }

    /// Returns once the app may no longer run here, and why.
    pub(super) async fn lost(&mut self) -> String {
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
