//! Length-prefixed frames on a QUIC stream.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use quinn::{ReadError, RecvStream, SendStream, VarInt, WriteError};

use super::buffer::{Buffer, PREALLOCATE_BYTES};

/// The code with which a node resets a stream of another incarnation.
pub(crate) const FOREIGN_CODE: VarInt = VarInt::from_u32(1);

/// A protocol violation, or the end of the stream.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    /// The peer doesn't speak the protocol.
    #[error("{0}")]
    Malformed(String),
    /// The stream or its connection is gone.
    #[error("{0}")]
    Gone(String),
    /// This node lacks the content to restore an abridged append.
    #[error("this node lacks the data that the leader omitted from an append request")]
    MissingContent,
    /// The peer belongs to another incarnation.
    #[error("{}", crate::RequestError::Foreign)]
    Foreign,
}

impl From<super::buffer::FrameTooLong> for FrameError {
    fn from(error: super::buffer::FrameTooLong) -> Self {
        FrameError::Malformed(error.to_string())
    }
}

impl From<crate::encode::Malformed> for FrameError {
    fn from(m: crate::encode::Malformed) -> Self {
        FrameError::Malformed(m.to_string())
    }
}

// quinn displays a lost connection as just "connection lost", so the next two conversions report its cause instead.
impl From<ReadError> for FrameError {
    fn from(error: ReadError) -> Self {
        FrameError::Gone(match error {
            ReadError::Reset(FOREIGN_CODE) => return FrameError::Foreign,
            ReadError::ConnectionLost(cause) => cause.to_string(),
            other => other.to_string(),
        })
    }
}

impl From<WriteError> for FrameError {
    fn from(error: WriteError) -> Self {
        FrameError::Gone(match error {
            WriteError::ConnectionLost(cause) => cause.to_string(),
            other => other.to_string(),
        })
    }
}

/// Reads frames. All methods may be cancelled and called again without losing anything.
pub(crate) struct FrameReader {
    stream: RecvStream,
    buffer: Buffer,
}

impl FrameReader {
    pub(crate) fn new(stream: RecvStream) -> Self {
        FrameReader { stream, buffer: Buffer::default() }
    }

    /// Reads until `n` bytes are buffered. Returns false if the stream ends while the buffer is empty.
    async fn fill(&mut self, n: usize) -> Result<bool, FrameError> {
        loop {
            let missing = self.buffer.missing(n);
            if missing == 0 {
                return Ok(true);
            }
            match self.stream.read_chunk(missing.max(PREALLOCATE_BYTES), true).await {
                Ok(Some(chunk)) => self.buffer.push(&chunk.bytes, missing),
                Ok(None) if self.buffer.is_empty() => return Ok(false),
                Ok(None) => return Err(FrameError::Gone("stream ended within a frame".into())),
                Err(e) => return Err(FrameError::from(e)),
            }
        }
    }

    /// Reads a fixed number of bytes, such as a stream's hello.
    pub(crate) async fn take<const N: usize>(&mut self) -> Result<[u8; N], FrameError> {
        let ended = || FrameError::Gone("stream ended".into());
        if !self.fill(N).await? {
            return Err(ended());
        }
        self.buffer.take().ok_or_else(ended)
    }

    /// Length of the next frame, without consuming it; `None` at the end of the stream.
    pub(crate) async fn length(&mut self, max: usize) -> Result<Option<usize>, FrameError> {
        if !self.fill(4).await? {
            return Ok(None);
        }
        self.buffer.length(max).map_err(FrameError::from)
    }

    /// The next frame; `None` at the end of the stream.
    pub(crate) async fn next(&mut self, max: usize) -> Result<Option<Bytes>, FrameError> {
        let Some(len) = self.length(max).await? else { return Ok(None) };
        self.fill(4 + len).await?;
        self.buffer.frame(max).map_err(FrameError::from)
    }

    /// The next frame. The end of the stream is an error.
    pub(crate) async fn expect_frame(&mut self, max: usize) -> Result<Bytes, FrameError> {
        self.next(max).await?.ok_or_else(|| FrameError::Gone("stream ended without a response".into()))
    }

    /// As [`FrameReader::expect_frame`], but fails once a whole `stall_timeout` has passed without a byte.
    pub(crate) async fn expect_slow_frame(
        &mut self,
        max: usize,
        stall_timeout: Duration,
    ) -> Result<Bytes, FrameError> {
        loop {
            let buffered = self.buffer.len();
            if let Ok(frame) = tokio::time::timeout(stall_timeout, self.expect_frame(max)).await {
                return frame;
            }
            if self.buffer.len() == buffered {
                return Err(FrameError::Gone("timed out waiting for the peer".into()));
            }
        }
    }
}

impl Drop for FrameReader {
    /// Consumes the end-of-stream marker, which arrives with the last frame. Otherwise QUIC sends STOP_SENDING, an
    /// extra packet for each request.
    fn drop(&mut self) {
        let _ = self.stream.read_chunk(1, true).now_or_never();
    }
}

/// The chunks of a frame: its length, then its body.
pub(crate) fn framed(mut body: Vec<Bytes>) -> Vec<Bytes> {
    let len: usize = body.iter().map(Bytes::len).sum();
    body.insert(0, Bytes::copy_from_slice(&(len as u32).to_le_bytes()));
    body
}

/// Writes a frame of few, small chunks.
pub(crate) async fn write(stream: &mut SendStream, body: Vec<Bytes>) -> Result<(), FrameError> {
    let mut chunks = framed(body);
    stream.write_all_chunks(&mut chunks).await.map_err(FrameError::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::endpoint::bind;
    use crate::net::tls::node_name;
    use crate::{ClusterKey, Peer, RaftConfig};

    #[test]
    fn a_lost_connection_is_reported_with_its_cause() {
        let cause = quinn::ConnectionError::TimedOut;
        let read = FrameError::from(ReadError::ConnectionLost(cause.clone()));
        let write = FrameError::from(WriteError::ConnectionLost(cause.clone()));
        assert_eq!(read.to_string(), cause.to_string());
        assert_eq!(write.to_string(), cause.to_string());
    }

    /// Dropping a stream before its end is read sends STOP_SENDING, which wakes the peer needlessly.
    #[tokio::test]
    async fn a_round_trip_sends_no_stop_sending_frame() {
        let dir = tempfile::tempdir().unwrap();
        let key = ClusterKey::generate(dir.path().join("key")).unwrap();
        let peer = Peer { raft_addr: String::new(), http_addr: String::new() };
        let config = RaftConfig::new(1, dir.path(), ([127, 0, 0, 1], 0).into(), peer, key);
        let endpoint = bind(&config).await.unwrap();
        let both = endpoint.get().unwrap();
        let connecting = both.connect(endpoint.local_addr(), &node_name(1)).unwrap();
        let server = both.accept().await.unwrap().await.unwrap();
        let client = connecting.await.unwrap();
        let send = async |mut stream: SendStream| {
            write(&mut stream, vec![Bytes::from_static(b"word")]).await.unwrap();
            stream.finish().unwrap();
        };
        let receive =
            async |stream| assert_eq!(FrameReader::new(stream).expect_frame(4).await.unwrap(), "word");
        for _ in 0..3 {
            let (outgoing, incoming) = client.open_bi().await.unwrap();
            send(outgoing).await;
            let (reply, request) = server.accept_bi().await.unwrap();
            receive(request).await;
            send(reply).await;
            receive(incoming).await;
        }
        assert_eq!([client, server].map(|end| end.stats().frame_tx.stop_sending), [0, 0]);
    }
}
