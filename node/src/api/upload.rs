//! Receives the body of a load, of any size, as long as its client keeps sending.

use super::common::Api;
use super::refused::Refused;
use crate::backup::load::{self, LoadError, Staged};
use crate::backup::stop::Stop;
use crate::db::database::{Database, DatabaseStatus};
use crate::gate::own::WriteTarget;
use crate::node::Node;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use bytes::{Buf as _, Bytes};
use futures_util::StreamExt as _;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, timeout};

/// Default limit for a client's silence, as it occupies a place that others may wait for.
const IDLE: Duration = Duration::from_secs(30);
/// The longest such limit.
const MAX_IDLE: Duration = Duration::from_secs(600);
/// Bytes per second that the client must send, on average and after the time that it may be silent.
const MIN_RATE: u64 = 64 << 10;
/// Pieces between the network and the disk.
const BACKLOG: usize = 8;
/// How long the rest of a refused body is read, so that the client gets the reason.
const DRAIN: Duration = Duration::from_secs(5);

/// The place of a load on this node, until the last of its threads has ended, even if the client is gone.
pub(super) struct LoadPermit {
    permit: Arc<OwnedSemaphorePermit>,
    node: Arc<Node>,
}

impl LoadPermit {
    pub(super) fn new(permit: OwnedSemaphorePermit, node: Arc<Node>) -> LoadPermit {
        LoadPermit { permit: Arc::new(permit), node }
    }

    pub(super) fn target(&self, database: &Arc<Database>) -> WriteTarget {
        WriteTarget { node: self.node.clone(), database: database.clone() }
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

    /// Changes a database by work that ends when `patience` is over or the client leaves. Returns the database's
    /// state after that, too.
    pub(super) async fn write<T: Send + 'static>(
        &self,
        database: &Arc<Database>,
        patience: Duration,
        work: impl FnOnce(&WriteTarget, &Stop) -> Result<T, LoadError> + Send + 'static,
    ) -> Result<(T, DatabaseStatus), Refused> {
        let stop = Stop::after(patience);
        let _asker = stop.asker();
        let at = self.target(database);
        let done = self.blocking(move || work(&at, &stop)).await??;
        database.settled().await;
        Ok((done, database.status()))
    }
}

/// The request's body, for the thread that writes it to the disk.
struct Pieces {
    ready: mpsc::Receiver<Bytes>,
    piece: Bytes,
}

impl Read for Pieces {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            let Some(piece) = self.ready.blocking_recv() else { return Ok(0) };
            self.piece = piece;
        }
        let n = self.piece.len().min(out.len());
        self.piece.copy_to_slice(&mut out[..n]);
        Ok(n)
    }
}

/// Time limit for the next piece of a body, of which `sent` bytes came in the time `taken`; `None` if it
/// comes too slowly.
fn next_within(idle: Duration, taken: Duration, sent: u64) -> Option<Duration> {
    let average = idle + Duration::from_secs(sent / MIN_RATE);
    average.checked_sub(taken).filter(|left| !left.is_zero()).map(|left| left.min(idle))
}

/// Stages a body whose client may be silent for the time `idle`. The disk is written on a thread of its own.
pub(super) async fn receive(
    api: &Arc<Api>,
    place: &LoadPermit,
    idle: Option<Duration>,
    request: Request,
) -> Result<Staged, Refused> {
    let idle = idle.unwrap_or(IDLE).min(MAX_IDLE);
    let length = request.headers().get(header::CONTENT_LENGTH);
    let length = length.and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    length.map_or(Ok(()), |length| load::check_room_to_stage(&api.staging, length))?;
    let (pieces, ready) = mpsc::channel(BACKLOG);
    let staging = api.staging.clone();
    let staged = place.blocking(move || load::stage(&staging, Pieces { ready, piece: Bytes::new() }));
    let mut body = request.into_body().into_data_stream();
    let broken = |code, why: &str| Err(Refused(code, format!("the upload was not completed: {why}")));
    // The disk's time doesn't count.
    let (mut waited, mut sent) = (Duration::ZERO, 0);
    loop {
        let Some(patience) = next_within(idle, waited, sent) else {
            let why = format!(
                "it comes too slowly: {sent} bytes in {waited:.0?}; the least is {MIN_RATE} per second"
            );
            return broken(StatusCode::REQUEST_TIMEOUT, &why);
        };
        let began = Instant::now();
        let next = timeout(patience, body.next()).await;
        waited += began.elapsed();
        match next {
            Err(_) if patience < idle => {}
            Err(_) => {
                let why = format!("nothing came for {idle:?}; idle=… allows for more");
                return broken(StatusCode::REQUEST_TIMEOUT, &why);
            }
            Ok(None) => break,
            Ok(Some(Err(why))) => return broken(StatusCode::BAD_REQUEST, &why.to_string()),
            Ok(Some(Ok(piece))) => {
                sent += piece.len() as u64;
                if pieces.send(piece).await.is_err() {
                    break;
                }
            }
        }
    }
    drop(pieces);
    let staged = staged.await?;
    if staged.is_err() {
        let rest = async { while let Some(Ok(_)) = body.next().await {} };
        let _ = timeout(DRAIN, rest).await;
    }
    Ok(staged?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_upload_has_an_end() {
        let s = Duration::from_secs;
        assert_eq!(next_within(IDLE, s(0), 0), Some(IDLE));
        assert_eq!(next_within(IDLE, s(20), 0), Some(s(10)));
        assert_eq!(next_within(IDLE, s(30), 0), None, "nothing at all");
        assert_eq!(next_within(IDLE, s(100), 99 * MIN_RATE), Some(s(29)));
        assert_eq!(next_within(IDLE, s(100), 1000 * MIN_RATE), Some(IDLE), "however fast it was before");
        assert_eq!(next_within(IDLE, s(1000), 900 * MIN_RATE), None, "a byte now and then");
    }
}
