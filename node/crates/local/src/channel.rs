//! The gate connection over which `quire run` holds its claim or sends its reports.

use anyhow::{Context as _, bail};
use bytes::{Buf, BytesMut};
use quire_vfs::gate::address::SocketPath;
use quire_vfs::gate::proto::{MAX_REPORT, Request, Response, message_length};
use std::io;
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// A connection to the node's gate.
#[derive(Debug)]
pub struct GateChannel {
    stream: UnixStream,
    buffer: BytesMut,
}

impl GateChannel {
    /// Connects, and sends the first request.
    pub async fn open(socket: &Path, request: &Request) -> io::Result<GateChannel> {
        let stream = UnixStream::connect(SocketPath::new(socket)?.as_path()).await?;
        let mut channel = GateChannel { stream, buffer: BytesMut::new() };
        channel.send(request).await?;
        Ok(channel)
    }

    /// Sends a request.
    pub async fn send(&mut self, request: &Request) -> io::Result<()> {
        self.stream.write_all(&request.encode()).await
    }

    /// The node's next message. Fails with an [`io::Error`] if the connection has ended. Cancel safe.
    pub async fn receive(&mut self) -> anyhow::Result<Response> {
        loop {
            if let Some(prefix) = self.buffer.first_chunk::<4>() {
                let len = message_length(*prefix, MAX_REPORT)?;
                if self.buffer.len() >= 4 + len {
                    self.buffer.advance(4);
                    return Ok(Response::decode(&self.buffer.split_to(len))?);
                }
            }
            if self.stream.read_buf(&mut self.buffer).await.context("reading from the node")? == 0 {
                bail!(io::Error::from(io::ErrorKind::UnexpectedEof));
            }
        }
    }
}
