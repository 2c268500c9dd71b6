//! Retries failed requests to a store with exponential backoff, and exposes the latest error while retrying.
//!
//! The kernel closes a connection on which nothing is acknowledged for 30 s. But a store may accept a request and
//! never respond, which looks like a slow network. So after an attempt times out, the next one gets more time.

use crate::{COLD_CODES, has_code, with_causes};
use object_store::{Error, Result};
use quire_node_util::backoff::doubled;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

/// The backoff between attempts.
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Retrying stops only once this time has passed and [`MIN_ATTEMPTS`] attempts have failed.
const GIVE_UP_AFTER: Duration = Duration::from_secs(900);
const MIN_ATTEMPTS: u32 = 6;
/// The base timeout of an attempt.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The range of the extra timeout for each MiB of a request.
const MIN_MS_PER_MIB: u64 = 2_000;
const MAX_MS_PER_MIB: u64 = 600_000;

/// The adaptive timeout, and the requests that are currently failing.
#[derive(Clone, Debug)]
pub(super) struct Retrier {
    ms_per_mib: Arc<AtomicU64>,
    failures: Arc<watch::Sender<Failures>>,
}

/// The last error of each request that is being retried, by request number.
type Failures = BTreeMap<u64, String>;

impl Default for Retrier {
    fn default() -> Retrier {
        Retrier { ms_per_mib: Arc::new(AtomicU64::new(MIN_MS_PER_MIB)), failures: Arc::default() }
    }
}

impl Retrier {
    /// Sends a request of this size until it succeeds, fails permanently, or runs out of time.
    pub(super) async fn retry<T, F>(&self, bytes: usize, request: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        self.retry_within(REQUEST_TIMEOUT, bytes, request).await
    }

    /// Like [`Self::retry`], with another base timeout.
    pub(super) async fn retry_within<T, F>(
        &self,
        base_timeout: Duration,
        bytes: usize,
        request: impl Fn() -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let (began, mut attempts, mut backoff) = (Instant::now(), 0, MIN_BACKOFF);
        let mut guard = None;
        loop {
            let error = match self.attempt(base_timeout, (bytes >> 20) as u64, request()).await {
                Err(error) if !is_permanent(&error) => error,
                result => return result,
            };
            attempts += 1;
            if attempts >= MIN_ATTEMPTS && began.elapsed() >= GIVE_UP_AFTER {
                return Err(error);
            }
            guard.get_or_insert_with(|| FailureGuard::new(&self.failures)).report(&error);
            sleep(backoff).await;
            backoff = doubled(backoff, MAX_BACKOFF);
        }
    }

    async fn attempt<T>(
        &self,
        base_timeout: Duration,
        mib: u64,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let (began, ms_per_mib) = (Instant::now(), self.ms_per_mib.load(Ordering::Relaxed));
        let deadline = base_timeout + Duration::from_millis(ms_per_mib * mib);
        let result = timeout(deadline, request).await;
        match &result {
            Ok(Ok(_)) => {
                if let Some(needed) = (4 * began.elapsed().as_millis() as u64).checked_div(mib) {
                    self.ms_per_mib.store(needed.clamp(MIN_MS_PER_MIB, MAX_MS_PER_MIB), Ordering::Relaxed);
                }
            }
            Err(_) if mib > 0 => {
                _ = self.ms_per_mib.fetch_max((2 * ms_per_mib).min(MAX_MS_PER_MIB), Ordering::Relaxed)
            }
            _ => {}
        }
        let timed_out = |_| Error::Generic {
            store: "object",
            source: format!("the store has not responded within {deadline:?}").into(),
        };
        result.map_err(timed_out)?
    }

    /// The error of a request that is being retried, if there is one.
    pub(super) fn last_error(&self) -> Option<String> {
        self.failures.borrow().values().next().cloned()
    }

    /// Waits until [`Retrier::last_error`] changes.
    pub(super) async fn changed(&self) {
        let mut failures = self.failures.subscribe();
        // This can't fail, as `self` keeps the sender alive.
        let _ = failures.changed().await;
    }
}

/// Whether an error is permanent.
fn is_permanent(error: &Error) -> bool {
    match error {
        _ if lacks_parts(error) || has_code(error, COLD_CODES) => true,
        Error::Generic { .. } => false,
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => false,
        _ => true,
    }
}

/// Whether the store has no such upload or parts: it has lost them, or has completed the upload already.
pub(super) fn lacks_parts(error: &Error) -> bool {
    matches!(error, Error::NotFound { .. }) || has_code(error, &["InvalidPart", "InvalidBlockList"])
}

/// Lists a request as failing until the guard is dropped.
struct FailureGuard<'a> {
    number: u64,
    all: &'a watch::Sender<Failures>,
}

impl<'a> FailureGuard<'a> {
    fn new(all: &'a watch::Sender<Failures>) -> FailureGuard<'a> {
        static LAST: AtomicU64 = AtomicU64::new(0);
        FailureGuard { number: LAST.fetch_add(1, Ordering::Relaxed), all }
    }

    fn report(&self, error: &Error) {
        let why = with_causes(error);
        warn!("archive request failed, retrying: {why}");
        self.all.send_modify(|all| _ = all.insert(self.number, why));
    }
}

impl Drop for FailureGuard<'_> {
    fn drop(&mut self) {
        self.all.send_modify(|all| _ = all.remove(&self.number));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    fn refusal(text: &str) -> Error {
        Error::Generic { store: "S3", source: text.into() }
    }

    /// A part of 8 MiB takes about 420 s at 20 KB/s.
    #[tokio::test(start_paused = true)]
    async fn the_timeout_adapts_to_a_slow_network() {
        let (retrier, attempts) = (Retrier::default(), Cell::new(0));
        let part = || async {
            attempts.set(attempts.get() + 1);
            sleep(Duration::from_secs(420)).await;
            Ok(())
        };
        retrier.retry(8 << 20, part).await.unwrap();
        assert!(attempts.get() < 8, "{attempts:?}");
        // The next part starts with the longer timeout.
        attempts.set(0);
        retrier.retry(8 << 20, part).await.unwrap();
        assert_eq!(attempts.get(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_request_is_retried_and_reported_until_it_succeeds() {
        let (retrier, attempts) = (Retrier::default(), Cell::new(0));
        let request = || async {
            attempts.set(attempts.get() + 1);
            match attempts.get() {
                9 => Ok(()),
                n => {
                    assert_eq!(retrier.last_error().is_some(), n > 1);
                    Err(refusal("SlowDown"))
                }
            }
        };
        retrier.retry(1, request).await.unwrap();
        assert_eq!(retrier.last_error(), None);
        let began = Instant::now();
        let lost = retrier.retry(1, || async { Err::<(), _>(refusal("<Code>InvalidPart</Code>")) }).await;
        assert!(lost.is_err() && began.elapsed().is_zero());
        retrier.retry(1, || async { Err::<(), _>(refusal("SlowDown")) }).await.unwrap_err();
        assert!((GIVE_UP_AFTER..2 * GIVE_UP_AFTER).contains(&began.elapsed()));
    }
}
