//! Lets the proxy's connections end without a failed request, when the app moves or the runner stops.

use quire_node_util::lock::lock;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The receivers by which a connection delays a drain.
#[derive(Default)]
pub(super) struct DrainGuards {
    pub _open: Option<watch::Receiver<()>>,
    pub delivered: Option<watch::Receiver<()>>,
}

/// The state that a proxy shares with its runner. Each connection holds receivers, so the senders count them.
#[derive(Debug, Default)]
pub struct ProxyDrain {
    /// Whether the runner is about to exit.
    pub(super) is_closed: watch::Sender<bool>,
    /// Whether `quire app move` is under way.
    pub(super) is_moving: watch::Sender<bool>,
    /// The listeners, and all connections but streams.
    pub(super) open: watch::Sender<()>,
    /// The connections that may have a request at the app on this machine.
    pub(super) delivered: watch::Sender<()>,
    /// The connections that another machine holds until its app has started.
    pub(super) held: watch::Sender<()>,
    /// Changes when a drain of the app ends.
    pub(super) ended: watch::Sender<()>,
    /// Whether the runner has stopped waiting for its connections.
    pub(super) is_exiting: watch::Sender<bool>,
    pub(super) upload_progress: Mutex<Option<Instant>>,
    pub(super) late_response: Mutex<Option<Instant>>,
}

impl ProxyDrain {
    /// Records whether the app is being moved, so that connections wait longer.
    pub fn set_moving(&self, is_moving: bool) {
        self.is_moving.send_if_modified(|last| std::mem::replace(last, is_moving) != is_moving);
    }

    /// When the app on this machine last accepted more of a request's body that had been arriving for some seconds.
    pub fn last_upload_progress(&self) -> Option<Instant> {
        *lock(&self.upload_progress)
    }

    /// When the app on this machine last responded to a request for which a probe wouldn't have waited.
    pub fn last_late_response(&self) -> Option<Instant> {
        *lock(&self.late_response)
    }

    /// Waits until the app on this machine has no requests, and then closes its streams, so that it can exit. It may
    /// still finish longer requests and other protocols after SIGTERM.
    pub async fn drain_app(&self, limit: Duration) {
        let _ = timeout(limit, self.delivered.closed()).await;
        self.ended.send_replace(());
    }

    /// Stops listening, and waits up to `limit` until all connections have ended; `start_limit` longer if clients wait for
    /// the app to start elsewhere. Closes the rest.
    pub async fn close(&self, start_limit: Duration, limit: Duration) {
        self.is_closed.send_replace(true);
        // Connections first follow the app's new location.
        tokio::task::yield_now().await;
        // An app may accept connections long before it responds.
        let limit = if self.held.is_closed() { limit } else { limit.saturating_add(start_limit) };
        let _ = timeout(limit, self.open.closed()).await;
        self.is_exiting.send_replace(true);
    }

    pub(super) async fn wait_closed(&self) {
        let _ = self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    /// The app can accept a held request early and then take long to start.
    #[tokio::test(start_paused = true)]
    async fn a_held_request_gets_the_whole_time_of_a_start() {
        let (drain, seconds) = (ProxyDrain::default(), Duration::from_secs);
        let (held, open) = (drain.held.subscribe(), drain.open.subscribe());
        let request = async {
            sleep(seconds(1)).await;
            drop(held);
            sleep(seconds(20)).await;
            assert!(!*drain.is_exiting.borrow());
            drop(open);
        };
        tokio::join!(drain.close(seconds(30), seconds(5)), request);
    }
}
