//! Keeps a connection to each member, and samples its round-trip time.
//!
//! QUIC measures the round trip of each connection itself. Keeping the connections open also saves the handshakes
//! during an election.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;

use super::link::{Lane, Links};
use crate::RaftStatus;
use crate::timing::Timing;

/// The interval between samples.
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait for a connection to a member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// This many consecutive samples must agree before a change is logged: a busy machine occasionally responds late.
const SAMPLES_BEFORE_REPORT: u32 = 3;

/// Measures until the core stops.
pub(crate) async fn measure(links: Arc<Links>, timing: Arc<Timing>, mut status: watch::Receiver<RaftStatus>) {
    let (mut is_reported, mut differing_samples) = (false, 0);
    loop {
        let now = status.borrow_and_update().clone();
        if now.running.is_err() {
            return;
        }
        let others = now.peers.iter().filter(|(id, _)| **id != now.node_id);
        let measured = join_all(others.map(async |(id, peer)| {
            let link = links.to(Some(*id), &peer.raft_addr, Lane::Control);
            let connection = tokio::time::timeout(CONNECT_TIMEOUT, link.connection()).await;
            (*id, connection.ok().and_then(Result::ok).map(|connection| connection.rtt()))
        }));
        timing.record_round_trips(measured.await.into_iter(), |id| now.voters.contains(&id));
        let too_far = timing.distance_warning();
        differing_samples = if too_far.is_some() == is_reported { 0 } else { differing_samples + 1 };
        if differing_samples == SAMPLES_BEFORE_REPORT {
            match &too_far {
                Some(why) => tracing::warn!("the nodes are too far apart: {why}"),
                None => tracing::info!("the nodes are no longer too far apart"),
            }
            (is_reported, differing_samples) = (!is_reported, 0);
        }
        let changed =
            status.wait_for(|s| s.voters != now.voters || s.peers != now.peers || s.running.is_err());
        if let Ok(Err(_)) =
            tokio::time::timeout(MEASURE_INTERVAL, changed).await.map(|changed| changed.map(drop))
        {
            return;
        }
    }
}
