//! Streams a file from the store, without an overall timeout. If the connection stalls or breaks, the download
//! resumes with a range request.

use crate::{ArchiveError, StoreTimeout, corrupt};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use std::time::Duration;

/// A connection that delivers nothing for this long is closed.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of consecutive retries of a request that a caller is waiting for.
pub(super) const MAX_ATTEMPTS: u32 = 5;
/// The delay before a retry, multiplied by the number of attempts.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(500);

pub(super) type ByteStream = BoxStream<'static, object_store::Result<Bytes>>;
/// Requests the bytes from an offset on.
pub(super) type RangeRequest =
    Box<dyn Fn(u64) -> BoxFuture<'static, Result<ByteStream, ArchiveError>> + Send>;

pub(super) struct Download {
    name: String,
    size: u64,
    received: u64,
    /// The part of `received` that [`Download::take_progress`] has reported.
    reported: u64,
    /// Failed attempts since bytes were last received.
    attempts: u32,
    bytes: ByteStream,
    request_range: RangeRequest,
}

impl Download {
    pub(super) fn new(name: String, size: u64, bytes: ByteStream, request_range: RangeRequest) -> Download {
        Download { name, size, received: 0, reported: 0, attempts: 0, bytes, request_range }
    }

    /// Bytes received since the last call.
    pub(super) fn take_progress(&mut self) -> u64 {
        self.received - std::mem::replace(&mut self.reported, self.received)
    }

    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// The next bytes.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, ArchiveError> {
        while self.received < self.size {
            let failure = match tokio::time::timeout(READ_TIMEOUT, self.bytes.try_next()).await {
                Ok(Ok(Some(bytes))) => {
                    self.received += bytes.len() as u64;
                    self.attempts = 0;
                    return Ok(Some(bytes));
                }
                Ok(Ok(None)) => {
                    corrupt(&self.name, format!("received only {} of {} bytes", self.received, self.size))
                }
                Ok(Err(error)) => error.into(),
                Err(_) => StoreTimeout::Download { path: self.name.clone(), timeout: READ_TIMEOUT }.into(),
            };
            loop {
                self.attempts += 1;
                if self.attempts > MAX_ATTEMPTS {
                    return Err(failure);
                }
                tokio::time::sleep(RETRY_BACKOFF * self.attempts).await;
                match (self.request_range)(self.received).await {
                    Ok(resumed) => self.bytes = resumed,
                    // The file was merged into another one, or removed.
                    Err(not_found @ ArchiveError::Store(object_store::Error::NotFound { .. })) => {
                        return Err(not_found);
                    }
                    Err(_) => continue,
                }
                break;
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::stream::{self, StreamExt as _};

    const SIZE: u64 = 100;

    /// A simulated response: `bytes` bytes from offset `from`, after which the stream stalls or ends.
    fn part(from: u64, bytes: u64, stalls: bool) -> ByteStream {
        let sent = stream::iter((from..SIZE.min(from + bytes)).map(|byte| Ok(Bytes::from(vec![byte as u8]))));
        if stalls { sent.chain(stream::pending()).boxed() } else { sent.boxed() }
    }

    async fn read(mut download: Download) -> Result<Vec<u8>, String> {
        let mut all = Vec::new();
        while let Some(bytes) = download.next().await.map_err(|error| error.to_string())? {
            all.extend_from_slice(&bytes);
        }
        Ok(all)
    }

    #[tokio::test(start_paused = true)]
    async fn a_download_resumes_for_as_long_as_it_makes_progress() {
        let expected: Vec<u8> = (0..SIZE as u8).collect();
        for stalls in [true, false] {
            let request_range: RangeRequest =
                Box::new(move |from| Box::pin(async move { Ok(part(from, 3, stalls)) }));
            let began = tokio::time::Instant::now();
            let found = read(Download::new("a".into(), SIZE, part(0, 3, stalls), request_range)).await;
            assert_eq!(found, Ok(expected.clone()));
            assert!(!stalls || began.elapsed() > 30 * READ_TIMEOUT, "longer than any deadline");
        }
        let request_range: RangeRequest = Box::new(|from| Box::pin(async move { Ok(part(from, 0, true)) }));
        let why = read(Download::new("a".into(), SIZE, part(0, 3, true), request_range)).await.unwrap_err();
        assert!(why.contains("received nothing"), "{why}");
    }
}
