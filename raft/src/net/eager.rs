//! Eager commit notification. While a client on a member waits for a commit, the leader sends that member entries and
//! commits at once, instead of in batches.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};

use crate::{LogPosition, NodeId};

/// How long eager mode lasts after it is enabled.
const EAGER_DURATION: Duration = Duration::from_millis(200);
/// Once this many members are tracked, members without a replication stream are evicted.
const MAX_MEMBERS: usize = 1024;

/// The eager mode of each member.
#[derive(Default)]
pub(crate) struct EagerMembers {
    members: Mutex<HashMap<NodeId, Arc<EagerMode>>>,
}

impl EagerMembers {
    /// The state of one member, created on first use.
    pub(crate) fn of(&self, member: NodeId) -> Arc<EagerMode> {
        let mut members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        if members.len() >= MAX_MEMBERS {
            members.retain(|_, mode| Arc::strong_count(mode) > 1);
        }
        members.entry(member).or_default().clone()
    }

    /// Enables or extends eager mode for a member on which a client waits for a commit.
    pub(crate) fn enable(&self, member: NodeId) {
        let mode = self.of(member);
        let until = mode.start.elapsed() + EAGER_DURATION;
        mode.until.fetch_max(until.as_millis() as u64, Ordering::Relaxed);
        mode.wake();
    }

    /// Notifies the members in eager mode that everything up to `upto` is committed.
    pub(crate) fn notify_committed(&self, upto: LogPosition) {
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        members.values().filter(|mode| mode.is_enabled()).for_each(|mode| {
            mode.committed.send_replace(Some(upto));
        });
    }
}

/// The eager-mode state of one member.
pub(crate) struct EagerMode {
    start: Instant,
    /// When eager mode ends, in milliseconds after `start`.
    until: AtomicU64,
    wakeup: Notify,
    /// The last commit position that was published while eager mode was on.
    committed: watch::Sender<Option<LogPosition>>,
}

impl Default for EagerMode {
    fn default() -> Self {
        EagerMode {
            start: Instant::now(),
            until: AtomicU64::new(0),
            wakeup: Notify::new(),
            committed: watch::Sender::new(None),
        }
    }
}

impl EagerMode {
    pub(crate) fn is_enabled(&self) -> bool {
        (self.start.elapsed().as_millis() as u64) < self.until.load(Ordering::Relaxed)
    }

    /// Interrupts a current wait in [`EagerMode::wait_unless_enabled`].
    pub(crate) fn wake(&self) {
        self.wakeup.notify_waiters();
    }

    /// Watches the commit position, which is updated only in eager mode.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<LogPosition>> {
        self.committed.subscribe()
    }

    /// Awaits `wait`. Returns `None` if it fails, or if eager mode is or becomes enabled.
    pub(crate) async fn wait_unless_enabled<T, E>(
        &self,
        wait: impl Future<Output = Result<T, E>>,
    ) -> Option<T> {
        let wakeup = self.wakeup.notified();
        if self.is_enabled() {
            return None;
        }
        tokio::select! {
            biased;
            done = wait => done.ok(),
            () = wakeup => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn eager_mode_ends_current_and_future_waits() {
        let eager = Arc::new(EagerMembers::default());
        let mode = eager.of(2);
        assert_eq!(mode.wait_unless_enabled(async { Ok::<_, ()>(7) }).await, Some(7));
        assert_eq!(mode.wait_unless_enabled(async { Err::<u8, _>(()) }).await, None);
        let (wakeup, all_members) = (mode.clone(), eager.clone());
        let waiting = tokio::spawn(async move {
            wakeup.wait_unless_enabled(std::future::pending::<Result<u8, ()>>()).await
        });
        while !waiting.is_finished() {
            all_members.enable(2);
            tokio::task::yield_now().await;
        }
        assert_eq!(waiting.await.unwrap(), None);
        assert!(!eager.of(3).is_enabled(), "another member");
    }

    #[tokio::test]
    async fn only_eager_members_are_notified_of_commits() {
        let eager = EagerMembers::default();
        let (idle, enabled) = (eager.of(2).subscribe(), eager.of(3).subscribe());
        eager.enable(3);
        let at = LogPosition { term: 1, leader: 1, index: 5 };
        eager.notify_committed(at);
        assert!(!idle.has_changed().unwrap());
        assert_eq!(*enabled.borrow(), Some(at));
    }
}
