//! Receives the body of a load, of any size, as long as its client keeps sending.

use super::common::Api;
use super::refused::Refused;
use crate::backup::load::{self, Staged};
use axum::extract::Request;
use axum::http::{StatusCode, header};
use bytes::{Buf as _, Bytes};
use futures_util::StreamExt as _;
use quire_node_engine::db::database::{Database, DatabaseStatus};
use quire_node_engine::gate::own::WriteTarget;
use quire_node_engine::node::Node;
use quire_node_load::{LoadError, Stop};
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, timeout};

/// Default idle timeout. An idle client holds a permit that other loads may need.
const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum idle timeout.
const MAX_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Bytes per second that the client must send, on average and after a grace period of one idle timeout.
const MIN_RATE: u64 = 64 << 10;
/// Chunks buffered between the network and the disk.
const MAX_BUFFERED_CHUNKS: usize = 8;
/// How long the rest of a refused body is read and discarded, so that the client can receive the error.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Counts a load against this node's limit until its last thread has ended, even if the client disconnects.
pub(super) struct LoadPermit {
    permit: Arc<OwnedSemaphorePermit>,
    node: Arc<Node>,
}

impl LoadPermit {
    pub(super) fn new(permit: OwnedSemaphorePermit, node: Arc<Node>) -> LoadPermit {
        LoadPermit { permit: Arc::new(permit), node }
    }

    pub(super) fn target(&self, database: &Arc<Database>) -> WriteTarget {
        WriteTarget::new(self.node.clone(), database.clone())
    }

    pub(super) fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let permit = self.permit.clone();
        spawn_blocking(move || {
            let done = work();
            drop(permit);
            done
        })
    }

    /// Runs `work`, which writes to a database, and stops it at the timeout or when the client disconnects.
    /// Also returns the database's status afterwards, with the index of the work's own commit if it made one.
    pub(super) async fn write<T: Send + 'static>(
        &self,
        database: &Arc<Database>,
        time_limit: Duration,
        work: impl FnOnce(&WriteTarget, &Stop) -> Result<T, LoadError> + Send + 'static,
    ) -> Result<(T, DatabaseStatus), Refused> {
        let stop = Stop::after(time_limit);
        let _cancel = stop.cancel_on_drop();
        let at = self.target(database);
        let (done, commit) =
            self.blocking(move || work(&at, &stop).map(|done| (done, at.last_commit()))).await??;
        database.wait_until_applied().await;
        let status = database.status();
        Ok((done, DatabaseStatus { index: commit.unwrap_or(status.index), ..status }))
    }
}

/// The request's body, for the thread that writes it to the disk.
struct ChunkReader {
    receiver: mpsc::Receiver<Bytes>,
    chunk: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(chunk) = self.receiver.blocking_recv() else { return Ok(0) };
            self.chunk = chunk;
        }
        let n = self.chunk.len().min(out.len());
        self.chunk.copy_to_slice(&mut out[..n]);
        Ok(n)
    }
}

/// Timeout for the next chunk of a body, of which `sent` bytes arrived in `elapsed`; `None` if the average
/// rate is too low.
fn next_chunk_timeout(idle: Duration, elapsed: Duration, sent: u64) -> Option<Duration> {
    let average = idle + Duration::from_secs(sent / MIN_RATE);
    average.checked_sub(elapsed).filter(|left| !left.is_zero()).map(|left| left.min(idle))
}

/// Writes the body to the staging directory, on a separate thread.
pub(super) async fn receive(
    api: &Arc<Api>,
    permit: &LoadPermit,
    idle: Option<Duration>,
    request: Request,
) -> Result<Staged, Refused> {
    let idle = idle.unwrap_or(DEFAULT_IDLE_TIMEOUT).min(MAX_IDLE_TIMEOUT);
    let length = request.headers().get(header::CONTENT_LENGTH);
    let length = length.and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    length.map_or(Ok(()), |length| load::check_space_to_stage(&api.staging, length))?;
    let (chunks, receiver) = mpsc::channel(MAX_BUFFERED_CHUNKS);
    let staging = api.staging.clone();
    let staged =
        permit.blocking(move || load::stage(&staging, ChunkReader { receiver, chunk: Bytes::new() }));
    let mut body = request.into_body().into_data_stream();
    let incomplete = |code, why: &str| Err(Refused(code, format!("the upload was not completed: {why}")));
    // Count only the time spent waiting for the client, not for the disk.
    let (mut waited, mut sent) = (Duration::ZERO, 0);
    loop {
        let Some(time_limit) = next_chunk_timeout(idle, waited, sent) else {
            let why = format!(
                "the client is too slow: {sent} bytes in {waited:.0?}; the minimum is {MIN_RATE} bytes per second"
            );
            return incomplete(StatusCode::REQUEST_TIMEOUT, &why);
        };
        let began = Instant::now();
        let next = timeout(time_limit, body.next()).await;
        waited += began.elapsed();
        match next {
            Err(_) if time_limit < idle => {}
            Err(_) => {
                let why = format!("no data for {idle:?}; raise the limit with idle=…");
                return incomplete(StatusCode::REQUEST_TIMEOUT, &why);
            }
            Ok(None) => break,
            Ok(Some(Err(why))) => return incomplete(StatusCode::BAD_REQUEST, &why.to_string()),
            Ok(Some(Ok(chunk))) => {
                sent += chunk.len() as u64;
                if chunks.send(chunk).await.is_err() {
                    break;
                }
            }
        }
    }
    drop(chunks);
    let staged = staged.await?;
    if staged.is_err() {
        let rest = async { while let Some(Ok(_)) = body.next().await {} };
        let _ = timeout(DRAIN_TIMEOUT, rest).await;
    }
    Ok(staged?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_upload_times_out() {
        let s = Duration::from_secs;
        assert_eq!(next_chunk_timeout(DEFAULT_IDLE_TIMEOUT, s(0), 0), Some(DEFAULT_IDLE_TIMEOUT));
        assert_eq!(next_chunk_timeout(DEFAULT_IDLE_TIMEOUT, s(20), 0), Some(s(10)));
        assert_eq!(next_chunk_timeout(DEFAULT_IDLE_TIMEOUT, s(30), 0), None, "nothing at all");
        assert_eq!(next_chunk_timeout(DEFAULT_IDLE_TIMEOUT, s(100), 99 * MIN_RATE), Some(s(29)));
        assert_eq!(
            next_chunk_timeout(DEFAULT_IDLE_TIMEOUT, s(100), 1000 * MIN_RATE),
            Some(DEFAULT_IDLE_TIMEOUT),
            "however fast it was before"
        );
        assert_eq!(
            next_chunk_timeout(DEFAULT_IDLE_TIMEOUT, s(1000), 900 * MIN_RATE),
            None,
            "a byte now and then"
        );
    }
}
