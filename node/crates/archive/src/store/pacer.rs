//! Spaces the writes of one object. Google Cloud Storage and R2 allow one per second, and respond with 429 beyond that.

use quire_node_util::lock::lock;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

pub(super) const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// When this process has last written an object.
#[derive(Debug, Default)]
pub(super) struct WritePacer(Mutex<Option<Instant>>);

impl WritePacer {
    pub(super) fn record_write(&self) {
        *lock(&self.0) = Some(Instant::now());
    }

    /// When the object may be written again; `None` if that is now.
    pub(super) fn next_write(&self) -> Option<Instant> {
        lock(&self.0).map(|last| last + WRITE_INTERVAL).filter(|next| *next > Instant::now())
    }

    pub(super) async fn wait(&self) {
        if let Some(next) = self.next_write() {
            sleep_until(next).await;
        }
    }
}
