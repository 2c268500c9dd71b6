//! Sends a body while a blocking thread produces it, with only a few chunks in memory. If a client reads too
//! slowly, the response is aborted, as the thread may hold a read transaction, which makes the WAL grow. No
//! response takes longer than [`MAX_DURATION`].

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use std::io::{self, Write};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

/// Size of a chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// Chunks buffered between the thread and the network.
const MAX_BUFFERED_CHUNKS: usize = 2;
/// Bytes per second that a client must read, on average and after the grace period.
const MIN_RATE: u64 = 64 << 10;
/// Default grace period.
pub(super) const DEFAULT_GRACE: Duration = Duration::from_secs(60);
/// Maximum grace period.
pub(super) const MAX_GRACE: Duration = Duration::from_secs(600);

/// Maximum duration of a response.
pub(super) const MAX_DURATION: Duration = Duration::from_secs(6 * 60 * 60);

enum Frame {
    Chunk(Bytes),
    Failed(String),
    /// The end of the body. If the sink is dropped before it sends this frame, the connection is aborted to signal
    /// truncation.
    End,
}

/// The producer's end of the body.
pub(super) struct BodySink {
    frames: mpsc::Sender<Frame>,
    runtime: Handle,
    buffer: BytesMut,
    /// The start time for the client's minimum rate. The producer may advance it to exclude its own working
    /// time.
    pub(super) began: Instant,
    grace: Duration,
    sent: u64,
}

/// Creates a response body and the sink that feeds it. Call this on the runtime that sends the response.
pub(super) fn sink(grace: Duration) -> (BodySink, Body) {
    let (frames, receiver) = mpsc::channel(MAX_BUFFERED_CHUNKS);
    let buffer = BytesMut::with_capacity(CHUNK_BYTES);
    let sink = BodySink { frames, runtime: Handle::current(), buffer, began: Instant::now(), grace, sent: 0 };
    let body = futures_util::stream::unfold(Some(receiver), |receiver| async {
        let mut receiver = receiver?;
        let why = match receiver.recv().await {
            Some(Frame::Chunk(chunk)) => return Some((Ok(chunk), Some(receiver))),
            Some(Frame::End) => return None,
            Some(Frame::Failed(why)) => why,
            None => "the response was not completed".to_owned(),
        };
        // hyper discards what it has buffered when the body fails, and flushes it when the body is pending.
        tokio::task::yield_now().await;
        Some((Err(io::Error::other(why)), None))
    });
    (sink, Body::from_stream(body))
}

/// Waits for the first chunk of a body, so that a failure before it can still become the response.
pub(super) async fn started(body: Body) -> Result<Body, axum::Error> {
    let mut chunks = body.into_data_stream();
    let Some(first) = chunks.next().await.transpose()? else { return Ok(Body::empty()) };
    Ok(Body::from_stream(futures_util::stream::iter([Ok(first)]).chain(chunks)))
}

/// Deadline for the next chunk.
fn deadline(began: Instant, now: Instant, grace: Duration, sent: u64) -> Instant {
    let average = began + grace + Duration::from_secs(sent / MIN_RATE);
    // No chunk may take longer than the grace period.
    average.min(now + grace).min(began + MAX_DURATION)
}

impl BodySink {
    fn send(&self, frame: Frame) -> io::Result<()> {
        let timed_out = |why| Err(io::Error::new(io::ErrorKind::TimedOut, why));
        let now = Instant::now();
        if now >= self.began + MAX_DURATION {
            return timed_out("the client took too long to read the response");
        }
        let deadline = deadline(self.began, now, self.grace, self.sent);
        match self.runtime.block_on(timeout_at(deadline, self.frames.send(frame))) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(io::Error::new(io::ErrorKind::BrokenPipe, "the client is gone")),
            Err(_) => timed_out("the client reads too slowly"),
        }
    }

    /// Sends what was written so far.
    pub(super) fn send_buffered(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::replace(&mut self.buffer, BytesMut::with_capacity(CHUNK_BYTES)).freeze();
        let bytes = chunk.len() as u64;
        self.send(Frame::Chunk(chunk))?;
        self.sent += bytes;
        Ok(())
    }

    /// Whether any bytes were sent.
    pub(super) fn has_started(&self) -> bool {
        self.sent > 0
    }

    /// Returns a function that reports whether the client has disconnected, even while nothing is being sent.
    pub(super) fn disconnect_check(&self) -> impl Fn() -> bool + use<> {
        let frames = self.frames.clone();
        move || frames.is_closed()
    }

    /// Completes the response.
    pub(super) fn end(mut self) -> io::Result<()> {
        self.send_buffered()?;
        // hyper stops polling the body once it has `Content-Length` bytes.
        match self.send(Frame::End) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            other => other,
        }
    }

    /// Aborts the response.
    pub(super) fn fail(self, why: &str) {
        // If the channel is full, dropping the sender aborts the response as well.
        let _ = self.frames.try_send(Frame::Failed(why.to_owned()));
    }
}

impl Write for BodySink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() >= CHUNK_BYTES {
            self.send_buffered()?;
        }
        let n = bytes.len().min(CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..n]);
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_client_gets_a_deadline() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        // The limits in turn: initial grace period, average rate, grace period per chunk, total duration.
        assert_eq!(deadline(began, began, DEFAULT_GRACE, 0), at(60));
        assert_eq!(deadline(began, at(100), DEFAULT_GRACE, 50 * MIN_RATE), at(110));
        assert_eq!(deadline(began, at(100), DEFAULT_GRACE, 5000 * MIN_RATE), at(160));
        let end = began + MAX_DURATION;
        assert_eq!(deadline(began, end - Duration::from_secs(1), MAX_GRACE, u64::MAX), end);
    }

    #[tokio::test]
    async fn a_response_that_takes_too_long_is_aborted() {
        let (mut sink, body) = sink(DEFAULT_GRACE);
        sink.began -= MAX_DURATION;
        let sending = tokio::task::spawn_blocking(move || {
            sink.write_all(b"x")?;
            sink.end()
        });
        let why = sending.await.unwrap().unwrap_err();
        assert!(why.to_string().contains("too long"), "{why}");
        let mut chunks = body.into_data_stream();
        assert!(
            chunks.next().await.is_some_and(|chunk| chunk.is_err()),
            "the client must see that it is cut off"
        );
    }
}
