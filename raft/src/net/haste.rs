//! Eager commit notification. While a client on a member waits for a commit, the leader sends that member entries and
//! commits at once, instead of in batches.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};

use crate::{LogPosition, NodeId};

/// How long eager mode lasts after it is enabled.
const WHILE: Duration = Duration::from_millis(200);
/// The number of tracked members at which those without a replication stream are evicted.
const MAX_MEMBERS: usize = 1024;

/// The eager mode of each member.
#[derive(Default)]
pub(crate) struct Haste {
    members: Mutex<HashMap<NodeId, Arc<Hurry>>>,
}

impl Haste {
    /// The state of one member, created on first use.
    pub(crate) fn of(&self, member: NodeId) -> Arc<Hurry> {
        let mut members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        if members.len() >= MAX_MEMBERS {
            members.retain(|_, hurry| Arc::strong_count(hurry) > 1);
        }
        members.entry(member).or_default().clone()
    }

    /// Enables or extends eager mode for a member on which a client waits for a commit.
    pub(crate) fn hurry(&self, member: NodeId) {
        let hurry = self.of(member);
        let until = hurry.start.elapsed() + WHILE;
        hurry.until.fetch_max(until.as_millis() as u64, Ordering::Relaxed);
        hurry.wake();
    }

    /// Notifies the members in eager mode that everything up to `upto` is committed.
    pub(crate) fn committed(&self, upto: LogPosition) {
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        members.values().filter(|hurry| hurry.is_on()).for_each(|hurry| {
            hurry.committed.send_replace(Some(upto));
        });
    }
}

/// Whether one member is notified at once.
pub(crate) struct Hurry {
    start: Instant,
    /// When eager mode ends, in milliseconds after `start`.
    until: AtomicU64,
    begun: Notify,
    /// The last commit position that was published while eager mode was on.
    committed: watch::Sender<Option<LogPosition>>,
}

impl Default for Hurry {
    fn default() -> Self {
        Hurry {
            start: Instant::now(),
            until: AtomicU64::new(0),
            begun: Notify::new(),
            committed: watch::Sender::new(None),
        }
    }
}

impl Hurry {
    pub(crate) fn is_on(&self) -> bool {
        (self.start.elapsed().as_millis() as u64) < self.until.load(Ordering::Relaxed)
    }

    /// Interrupts a current wait in [`Hurry::unless`].
    pub(crate) fn wake(&self) {
        self.begun.notify_waiters();
    }

    /// Watches the commit position, which is updated only in eager mode.
    pub(crate) fn news(&self) -> watch::Receiver<Option<LogPosition>> {
        self.committed.subscribe()
    }

    /// Awaits `wait`. Returns `None` if it fails, or if eager mode is or becomes enabled.
    pub(crate) async fn unless<T, E>(&self, wait: impl Future<Output = Result<T, E>>) -> Option<T> {
        let begun = self.begun.notified();
        if self.is_on() {
            return None;
        }
        tokio::select! {
            biased;
            done = wait => done.ok(),
            () = begun => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hurry_ends_a_wait_that_has_begun_and_those_to_come() {
        let haste = Arc::new(Haste::default());
        let hurry = haste.of(2);
        assert_eq!(hurry.unless(async { Ok::<_, ()>(7) }).await, Some(7));
        assert_eq!(hurry.unless(async { Err::<u8, _>(()) }).await, None);
        let (begun, too) = (hurry.clone(), haste.clone());
        let waiting =
            tokio::spawn(async move { begun.unless(std::future::pending::<Result<u8, ()>>()).await });
        while !waiting.is_finished() {
            too.hurry(2);
            tokio::task::yield_now().await;
        }
        assert_eq!(waiting.await.unwrap(), None);
        assert!(!haste.of(3).is_on(), "another member");
    }

    #[tokio::test]
    async fn only_a_member_in_a_hurry_hears_of_commits() {
        let haste = Haste::default();
        let (idle, hurried) = (haste.of(2).news(), haste.of(3).news());
        haste.hurry(3);
        let at = LogPosition { term: 1, leader: 1, index: 5 };
        haste.committed(at);
        assert!(!idle.has_changed().unwrap());
        assert_eq!(*hurried.borrow(), Some(at));
    }
}
