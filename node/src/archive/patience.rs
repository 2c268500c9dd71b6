//! Repeats requests that a store refuses or doesn't answer, with growing pauses, and reports the fault
//! meanwhile.
//!
//! The kernel ends a connection on which nothing is acknowledged for 30 s. But a store may accept a request
//! and never answer, which looks like a slow line. So after each time-out, the next attempt may take longer.

use super::with_causes;
use object_store::{Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

/// The pause until the next attempt, at first and at most.
const PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// A request fails after this time and this many attempts.
const GIVE_UP: (Duration, u32) = (Duration::from_secs(900), 6);
/// Time limit of any request.
const ANSWER: Duration = Duration::from_secs(60);
/// Additional time for each MiB of it, in milliseconds: at first and at most.
const MIB: (u64, u64) = (2_000, 600_000);

/// The time limits, and the requests that are failing now.
#[derive(Clone, Debug)]
pub(super) struct StoreTimeouts {
    per_mib: Arc<AtomicU64>,
    troubles: Arc<watch::Sender<Troubles>>,
}

/// The errors of repeated requests, by their numbers.
type Troubles = BTreeMap<u64, String>;

impl Default for StoreTimeouts {
    fn default() -> StoreTimeouts {
        StoreTimeouts { per_mib: Arc::new(AtomicU64::new(MIB.0)), troubles: Arc::default() }
    }
}

impl StoreTimeouts {
    /// Sends a request with this many bytes until it is answered, also with a permanent error.
    pub(super) async fn repeat<T, F>(&self, bytes: usize, request: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        self.repeat_within(ANSWER, bytes, request).await
    }

    /// The same with another time limit.
    pub(super) async fn repeat_within<T, F>(
        &self,
        wait: Duration,
        bytes: usize,
        request: impl Fn() -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let (began, mut attempts, mut pause) = (Instant::now(), 0, PAUSE.0);
        let mut trouble = None;
        loop {
            let error = match self.attempt(wait, (bytes >> 20) as u64, request()).await {
                Err(error) if !is_final(&error) => error,
                answer => return answer,
            };
            attempts += 1;
            if attempts >= GIVE_UP.1 && began.elapsed() >= GIVE_UP.0 {
                return Err(error);
            }
            trouble.get_or_insert_with(|| Trouble::new(&self.troubles)).is(&error);
            sleep(pause).await;
            pause = (2 * pause).min(PAUSE.1);
        }
    }

    async fn attempt<T>(
        &self,
        wait: Duration,
        mib: u64,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let (began, per_mib) = (Instant::now(), self.per_mib.load(Ordering::Relaxed));
        let deadline = wait + Duration::from_millis(per_mib * mib);
        let answer = timeout(deadline, request).await;
        match &answer {
            Ok(Ok(_)) => {
                if let Some(needed) = (4 * began.elapsed().as_millis() as u64).checked_div(mib) {
                    self.per_mib.store(needed.clamp(MIB.0, MIB.1), Ordering::Relaxed);
                }
            }
            Err(_) if mib > 0 => _ = self.per_mib.fetch_max((2 * per_mib).min(MIB.1), Ordering::Relaxed),
            _ => {}
        }
        let silent = |_| Error::Generic {
            store: "object",
            source: format!("the store has not responded within {deadline:?}").into(),
        };
        answer.map_err(silent)?
    }

    /// The error of a repeated request, if there is one.
    pub(super) fn trouble(&self) -> Option<String> {
        self.troubles.borrow().values().next().cloned()
    }

    /// Waits until [`StoreTimeouts::trouble`] changes.
    pub(super) async fn changed(&self) {
        let mut troubles = self.troubles.subscribe();
        // Fails only without a sender, which is here.
        let _ = troubles.changed().await;
    }
}

/// Whether an error is permanent.
fn is_final(error: &Error) -> bool {
    match error {
        // The store has lost parts of an upload.
        Error::Generic { source, .. } => source.to_string().contains("InvalidPart"),
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => false,
        _ => true,
    }
}

/// Lists a failing request until it is answered or has failed for good.
struct Trouble<'a> {
    number: u64,
    all: &'a watch::Sender<Troubles>,
}

impl<'a> Trouble<'a> {
    fn new(all: &'a watch::Sender<Troubles>) -> Trouble<'a> {
        static LAST: AtomicU64 = AtomicU64::new(0);
        Trouble { number: LAST.fetch_add(1, Ordering::Relaxed), all }
    }

    fn is(&self, error: &Error) {
        let why = with_causes(error);
        warn!("archive request failed, retrying: {why}");
        self.all.send_modify(|all| _ = all.insert(self.number, why));
    }
}

impl Drop for Trouble<'_> {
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

    /// A part of 8 MiB over a line with 20 KB/s, which took longer than any attempt was allowed to.
    #[tokio::test(start_paused = true)]
    async fn a_part_gets_through_however_slow_the_line_is() {
        let (patience, attempts) = (StoreTimeouts::default(), Cell::new(0));
        let part = || async {
            attempts.set(attempts.get() + 1);
            sleep(Duration::from_secs(420)).await;
            Ok(())
        };
        patience.repeat(8 << 20, part).await.unwrap();
        assert!(attempts.get() < 8, "{attempts:?}");
        // The next one has it at once.
        attempts.set(0);
        patience.repeat(8 << 20, part).await.unwrap();
        assert_eq!(attempts.get(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_request_is_repeated_and_said_until_it_is_answered() {
        let (patience, attempts) = (StoreTimeouts::default(), Cell::new(0));
        let request = || async {
            attempts.set(attempts.get() + 1);
            match attempts.get() {
                9 => Ok(()),
                n => {
                    assert_eq!(patience.trouble().is_some(), n > 1);
                    Err(refusal("SlowDown"))
                }
            }
        };
        patience.repeat(1, request).await.unwrap();
        assert_eq!(patience.trouble(), None);
        let lost = patience.repeat(1, || async { Err::<(), _>(refusal("InvalidPart")) }).await;
        assert!(lost.is_err());
        let began = Instant::now();
        patience.repeat(1, || async { Err::<(), _>(refusal("SlowDown")) }).await.unwrap_err();
        assert!((GIVE_UP.0..2 * GIVE_UP.0).contains(&began.elapsed()));
    }
}
