//! Waits for a client that sends a body or reads results. A slow client may keep memory only while nobody else needs it.

use quire_node_engine::db::memory::budget;
use quire_vfs::fault;
use std::pin::pin;
use std::time::{Duration, Instant};

/// A client that reads nothing for this long is disconnected.
pub(crate) const CLIENT_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A client is slow once its request has waited for it this long in total.
const SLOW_AFTER: Duration = Duration::from_secs(5);
/// How often a waiting request checks whether others need its memory.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits for one `step` of a client, and adds the time to `waited`. Returns `None` after `timeout`, or if the client is
/// slow, and `holds_memory` that other requests need.
pub(crate) async fn wait_for_client<T>(
    step: impl Future<Output = T>,
    waited: &mut Duration,
    timeout: Duration,
    holds_memory: bool,
) -> Option<T> {
    let (mut step, began, before) = (pin!(step), Instant::now(), *waited);
    loop {
        let must_yield = holds_memory && *waited >= SLOW_AFTER && budget::is_contended();
        if *waited - before >= timeout || must_yield && !fault::disables_client_timeouts() {
            return None;
        }
        let done = tokio::time::timeout(POLL_INTERVAL, &mut step).await;
        *waited = before + began.elapsed();
        if let Ok(done) = done {
            return Some(done);
        }
    }
}
