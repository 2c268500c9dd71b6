//! Downloads a file from the store, however long that takes. If the store goes silent or breaks the connection, it is
//! asked for the rest.

use super::{ArchiveError, damaged};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use std::time::Duration;

/// A connection that delivers nothing for this long is closed.
const SILENCE: Duration = Duration::from_secs(30);
/// How many attempts in a row may fail while a caller waits.
pub(super) const ATTEMPTS: u32 = 5;
/// Pause between attempts, which grows with their number.
pub(super) const PAUSE: Duration = Duration::from_millis(500);

pub(super) type ByteStream = BoxStream<'static, object_store::Result<Bytes>>;
/// Asks for the bytes from an offset on.
pub(super) type RangeRequest =
    Box<dyn Fn(u64) -> BoxFuture<'static, Result<ByteStream, ArchiveError>> + Send>;

pub(super) struct Download {
    name: String,
    size: u64,
    came: u64,
    /// As much of that as [`Download::take_came`] has reported.
    told: u64,
    /// Since something came.
    attempts: u32,
    bytes: ByteStream,
    ask: RangeRequest,
}

impl Download {
    pub(super) fn new(name: String, size: u64, bytes: ByteStream, ask: RangeRequest) -> Download {
        Download { name, size, came: 0, told: 0, attempts: 0, bytes, ask }
    }

    /// How many bytes have come since this was last asked.
    pub(super) fn take_came(&mut self) -> u64 {
        self.came - std::mem::replace(&mut self.told, self.came)
    }

    /// The next bytes. In a box, as the futures that wait for them are large already.
    pub(super) fn next(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, ArchiveError>> {
        Box::pin(self.fetch())
    }

    async fn fetch(&mut self) -> Result<Option<Bytes>, ArchiveError> {
        while self.came < self.size {
            let failure = match tokio::time::timeout(SILENCE, self.bytes.try_next()).await {
                Ok(Ok(Some(bytes))) => {
                    self.came += bytes.len() as u64;
                    self.attempts = 0;
                    return Ok(Some(bytes));
                }
                Ok(Ok(None)) => {
                    damaged(&self.name, format!("received only {} of {} bytes", self.came, self.size))
                }
                Ok(Err(error)) => error.into(),
                Err(_) => ArchiveError::Node(format!("{}: received nothing for {SILENCE:?}", self.name)),
            };
            loop {
                self.attempts += 1;
                if self.attempts > ATTEMPTS {
                    return Err(failure);
                }
                tokio::time::sleep(PAUSE * self.attempts).await;
                match (self.ask)(self.came).await {
                    Ok(rest) => self.bytes = rest,
                    // The file was merged into another one, or removed.
                    Err(gone @ ArchiveError::Store(object_store::Error::NotFound { .. })) => {
                        return Err(gone);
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

    /// What a store sends from an offset on, before it goes silent or ends.
    fn part(from: u64, bytes: u64, is_silent: bool) -> ByteStream {
        let sent = stream::iter((from..SIZE.min(from + bytes)).map(|byte| Ok(Bytes::from(vec![byte as u8]))));
        if is_silent { sent.chain(stream::pending()).boxed() } else { sent.boxed() }
    }

    async fn read(mut download: Download) -> Result<Vec<u8>, String> {
        let mut all = Vec::new();
        while let Some(bytes) = download.next().await.map_err(|error| error.to_string())? {
            all.extend_from_slice(&bytes);
        }
        Ok(all)
    }

    #[tokio::test(start_paused = true)]
    async fn the_rest_is_asked_for_as_long_as_something_comes() {
        let whole: Vec<u8> = (0..SIZE as u8).collect();
        for is_silent in [true, false] {
            let ask: RangeRequest =
                Box::new(move |from| Box::pin(async move { Ok(part(from, 3, is_silent)) }));
            let began = tokio::time::Instant::now();
            let found = read(Download::new("a".into(), SIZE, part(0, 3, is_silent), ask)).await;
            assert_eq!(found, Ok(whole.clone()));
            assert!(!is_silent || began.elapsed() > 30 * SILENCE, "longer than any deadline");
        }
        let ask: RangeRequest = Box::new(|from| Box::pin(async move { Ok(part(from, 0, true)) }));
        let why = read(Download::new("a".into(), SIZE, part(0, 3, true), ask)).await.unwrap_err();
        assert!(why.contains("received nothing"), "{why}");
    }
}
