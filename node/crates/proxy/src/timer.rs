//! Counts and times the responses on a client's connection ([`quire_node_apps::responses`]).
//!
//! The latency is the time from a request's head to that of its final response, so a long download or a stream doesn't look
//! slow. It includes the wait for an app that moves, the hop from a standby, and the flush of the app's files.

use quire_node_apps::responses::ResponseCounts;
use quire_node_util::lock::lock;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// What a proxy has counted since its runner last took that.
pub type SharedCounts = Arc<Mutex<ResponseCounts>>;

/// The default counts nothing, as for a connection that a standby has forwarded. A request that is open when the timer is
/// dropped counts as one without a response.
#[derive(Default)]
pub(super) struct ResponseTimer {
    counts: Option<SharedCounts>,
    /// When the first request began to arrive. It isn't read until the app has been reached.
    first_byte_at: Option<Instant>,
    /// When the open request arrived.
    requested_at: Option<Instant>,
    /// The status of a response that isn't sent yet.
    status: Option<u16>,
}

impl ResponseTimer {
    /// For a client whose first byte has just arrived.
    pub(super) fn new(counts: SharedCounts) -> ResponseTimer {
        let first_byte_at = Some(Instant::now());
        ResponseTimer { counts: Some(counts), first_byte_at, requested_at: None, status: None }
    }

    pub(super) fn record_request(&mut self) {
        if self.counts.is_some() {
            self.requested_at = Some(self.first_byte_at.take().unwrap_or_else(Instant::now));
        }
    }

    /// Records the head of a final response, which counts once it is sent.
    pub(super) fn record_status(&mut self, status: u16) {
        self.status = Some(status);
    }

    /// Records that all output so far was sent to the client.
    pub(super) fn record_sent(&mut self) {
        if let Some(status) = self.status.take() {
            self.finish(Some(status));
        }
    }

    /// Forgets a request whose response can't be recognized, as the connection is no longer followed.
    pub(super) fn cancel(&mut self) {
        if self.status.is_none() {
            self.requested_at = None;
        }
    }

    /// Counts a response now. The proxy may refuse a request before it has parsed that.
    pub(super) fn finish(&mut self, status: Option<u16>) {
        let Some(counts) = &self.counts else { return };
        let began = self.requested_at.take().or(self.first_byte_at.take());
        lock(counts).record(status, began.map_or(Duration::ZERO, |began| began.elapsed()));
    }
}

impl Drop for ResponseTimer {
    fn drop(&mut self) {
        if self.requested_at.is_some() {
            self.finish(None);
        }
    }
}
