//! Tracks how far the change feed (`quire_node_server::feed`) has read, so that checkpoints and log purging can wait
//! for it.
//!
//! The feed computes a transaction's changes from the database file and the log entries after the durable entry. So a
//! checkpoint waits until the feed has read and synced the entries to be copied. If the feed takes too long, the
//! checkpoint proceeds; the feed detects that and starts over.

use quire_node_util::lock::lock;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// The longest time that checkpoints wait for the feed.
const MAX_LAG: Duration = Duration::from_secs(60);
/// How long a checkpoint on the worker waits for the change feed, as writers wait meanwhile.
pub(crate) const SHORT_FEED_TIMEOUT: Duration = Duration::from_millis(100);
/// The name that means all databases.
const ALL: &str = "*";

/// The progress of a node's change feed, and the databases that it covers.
#[derive(Debug)]
pub struct FeedWatermark {
    names: Mutex<Vec<String>>,
    synced: watch::Sender<u64>,
    sync_requested: Notify,
    /// While the feed lags: when a checkpoint first timed out, and the index that the latest checkpoint needed.
    late: Mutex<Option<(Instant, u64)>>,
}

impl FeedWatermark {
    /// A feed of these databases that hasn't read anything yet.
    pub fn new(names: Vec<String>) -> FeedWatermark {
        FeedWatermark {
            names: Mutex::new(names),
            synced: watch::Sender::default(),
            sync_requested: Notify::new(),
            late: Mutex::default(),
        }
    }

    /// Whether the database with this name has a feed.
    pub fn has(&self, name: &str) -> bool {
        // An app's files hold its secrets.
        let is_in_all = !name.ends_with(quire_node_util::name::FILES_SUFFIX);
        lock(&self.names).iter().any(|configured| configured == name || configured == ALL && is_in_all)
    }

    /// The names of the databases that have a feed; `*` stands for all.
    pub fn names(&self) -> Vec<String> {
        lock(&self.names).clone()
    }

    /// Changes which databases have a feed. The caller must not read the log meanwhile.
    pub fn set_names(&self, names: Vec<String>) {
        *lock(&self.names) = names;
    }

    /// The last entry whose changes the feed has read and synced.
    pub(crate) fn synced(&self) -> u64 {
        *self.synced.borrow()
    }

    /// Records that the feed has read and synced everything up to this entry. Never moves back.
    pub fn advance_to(&self, index: u64) {
        self.synced.send_if_modified(|synced| {
            let is_new = index > *synced;
            *synced = index.max(*synced);
            is_new
        });
    }

    /// Resolves when a checkpoint needs the feed to sync.
    pub async fn sync_requested(&self) {
        self.sync_requested.notified().await;
    }

    /// Waits until the feed has synced everything up to `index`, and returns whether the checkpoint may proceed. Also
    /// returns true once the feed has lagged for `MAX_LAG`. A checkpoint that blocks writers doesn't wait if the feed
    /// hasn't even reached the entry that the previous checkpoint needed.
    pub(crate) async fn wait(&self, index: u64, timeout: Duration) -> bool {
        let late = || lock(&self.late);
        let current = self.synced();
        if current >= index {
            *late() = None;
            return true;
        }
        let is_late =
            |late: Option<(Instant, u64)>| late.is_some_and(|(since, _)| since.elapsed() >= MAX_LAG);
        let is_behind = |late: Option<(Instant, u64)>| late.is_some_and(|(_, index)| current < index);
        let last = *late();
        let is_futile = is_late(last) || timeout <= SHORT_FEED_TIMEOUT && is_behind(last);
        let timeout = if is_futile { Duration::ZERO } else { timeout };
        let mut synced = self.synced.subscribe();
        self.sync_requested.notify_one();
        let waited = tokio::time::timeout(timeout, synced.wait_for(|at| *at >= index)).await;
        let is_synced = matches!(waited, Ok(Ok(_)));
        let mut late = late();
        let since = late.map_or_else(Instant::now, |(since, _)| since);
        *late = (!is_synced).then_some((since, index));
        is_synced || is_late(*late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_checkpoint_waits_for_the_feed_but_not_for_ever() {
        let watermark = FeedWatermark::new(vec!["app".into()]);
        assert!(
            watermark.has("app")
                && !watermark.has("shop")
                && FeedWatermark::new(vec!["*".into()]).has("shop")
        );
        let brief = Duration::from_millis(1);
        assert!(!watermark.wait(7, brief).await);
        watermark.sync_requested().await;
        watermark.advance_to(7);
        watermark.advance_to(6);
        assert!(watermark.wait(7, brief).await && !watermark.wait(8, brief).await);
        let before = Instant::now().checked_sub(MAX_LAG).unwrap();
        *watermark.late.lock().unwrap() = Some((before, 8));
        assert!(watermark.wait(8, brief).await);
    }

    #[tokio::test(start_paused = true)]
    async fn writers_wait_once_for_a_feed_that_is_behind() {
        let watermark = FeedWatermark::new(vec!["app".into()]);
        let waits = async |index| {
            let began = tokio::time::Instant::now();
            assert!(!watermark.wait(index, SHORT_FEED_TIMEOUT).await);
            began.elapsed() >= SHORT_FEED_TIMEOUT
        };
        assert!(waits(7).await && !waits(8).await);
        watermark.advance_to(7);
        assert!(!waits(9).await);
        watermark.advance_to(9);
        assert!(waits(10).await);
    }
}
