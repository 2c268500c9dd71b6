//! Compares the manifest with this node's log, and tests on request whether this node could continue the archive.
//!
//! The monitor runs independently of requests to the store, so that a request that hangs is also reported.

use super::error::UploaderError;
use super::{MANIFEST_INTERVAL, STORE_UPLOAD_INTERVAL, is_uploader, open_archive};
use crate::cluster::handover;
use crate::node::Node;
use crate::node::archived::ShutdownPhase;
use quire_node_archive::ArchiveError;
use quire_node_archive::store::{Archive, ArchiveManifest, MANIFEST_REFRESH_INTERVAL};
use quire_node_core::uncertain::{UncertainPeriod, Uncertainty};
use quire_raft::ServerState;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the uploader waits for a voter that has the needed entries to take over.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(30);
/// The clock counts as set back if a commit's time is this many milliseconds ahead of it. Normal clock skew between
/// nodes is smaller.
const CLOCK_SETBACK_THRESHOLD_MS: u64 = 2000;

/// Runs the periodic checks. Never returns.
pub(super) async fn run(node: &Arc<Node>) {
    node.wait_ready().await;
    let audits = async {
        loop {
            let began = Instant::now();
            sleep(MANIFEST_INTERVAL).await;
            check_clock(node, began.elapsed());
            audit(node);
            if is_uploader(node) {
                // The uploader may be waiting for the store, and then misses new commits.
                let oldest = oldest_missing_time(node);
                node.archive().update(|status| status.record_missing(oldest));
            }
        }
    };
    let probe = || async { probe(node).await.map_err(|why| why.to_string()) };
    tokio::join!(audits, node.archive().serve_probes(probe));
}

/// Commit time of the first transaction after the entry up to which the archive is known to be complete.
pub(super) fn oldest_missing_time(node: &Node) -> Option<u64> {
    let archived = node.archive().status()?.index?;
    node.machine().commit_clock().first_time_from(archived.saturating_add(1))
}

/// Records a failure, and the commit time of the oldest transaction that waits for its upload.
pub(super) fn record_failure(node: &Node, why: &str) {
    let (archive, dispatched) = (node.archive(), node.dispatched_index());
    let archived = archive.status().and_then(|status| status.index).unwrap_or_default();
    let waiting_since = (is_uploader(node) && dispatched > archived)
        .then(|| node.machine().commit_clock().time(archived + 1));
    archive.record_failure(why.to_owned(), dispatched, waiting_since);
}

/// Records the manifest that was just read or written. Fails if the archive had a manifest before and has none now.
pub(super) fn record_manifest(node: &Node, manifest: Option<&ArchiveManifest>) -> Result<(), ArchiveError> {
    let databases = manifest.iter().flat_map(|manifest| &manifest.databases);
    node.archive().set_recorded(databases.map(|(id, archived)| (*id, archived.last)).collect());
    let complete_until = manifest.and_then(|manifest| manifest.time.filter(|_| manifest.open.is_empty()));
    node.archive().update(|status| status.complete_until = complete_until);
    audit(node);
    if node.archive().observe_record(manifest.map(|manifest| manifest.index)) {
        Ok(())
    } else {
        Err(ArchiveError::ManifestMissing)
    }
}

/// Records the key that the manifest names, after it was read or created through this handle.
pub(super) fn record_key(node: &Node, archive: &Archive) {
    node.archive().update(|status| status.key_fingerprint = archive.key_fingerprint());
}

/// Compares the last manifest with the heads of the databases.
fn audit(node: &Node) {
    let recorded = node.archive().recorded();
    let archived = |id: u64| recorded.get(&id).copied().unwrap_or_default().max(id);
    let last_commits: Vec<_> =
        node.context().heads().table().heads.iter().map(|(id, head)| (*id, head.last)).collect();
    let missing = last_commits.into_iter().filter(|(id, last)| *last > archived(id.0));
    let missing =
        missing.filter_map(|(id, last)| Some((id.0, (last, node.registry().name_of(id)?)))).collect();
    let interval = node.settings().get(|shared| shared.archive_interval).unwrap_or(STORE_UPLOAD_INTERVAL);
    // The allowed delay covers a commit's upload, the next write of the manifest, and this node's next read of it.
    node.archive()
        .update(|status| status.audit(archived, missing, 2 * MANIFEST_REFRESH_INTERVAL + 3 * interval));
}

/// If the leader's clock was set back, records the period that the clock repeats as uncertain: from the last check
/// until well after the next check.
fn check_clock(node: &Node, since_last: Duration) {
    let commit_clock = node.machine().commit_clock();
    // After a clean stop, only the archive has the time of the last commit.
    let archived = node.archive().status().map_or(0, |status| status.newest_time);
    let (clock, paused_at) = (commit_clock.clock(), commit_clock.now().max(archived));
    if is_uploader(node) && paused_at > clock + CLOCK_SETBACK_THRESHOLD_MS {
        let from = clock.saturating_sub(since_last.as_millis() as u64);
        let to = paused_at.min(clock + 2 * MANIFEST_INTERVAL.as_millis() as u64);
        UncertainPeriod { from, to, cause: Uncertainty::Clock { paused_at } }
            .add_to(&mut node.archive().uncertain());
    }
}

/// Tests whether this node can write the archive, and returns its last entry.
async fn probe(node: &Node) -> Result<u64, UploaderError> {
    let status = node.archive().status().unwrap_or_default();
    if status.foreign {
        return Err(UploaderError::Foreign);
    }
    Ok(open_archive(node, &status.url, false).await?.probe(node.id()).await?)
}

/// Waits for another voter to take over, as this node's log lacks entries that the archive needs. Returns false if no
/// voter that has them does in time; the archive then gets a gap.
pub(super) async fn await_successor(node: &Arc<Node>) -> bool {
    let deadline = Instant::now() + SUCCESSOR_TIMEOUT;
    while node.raft_status().state == ServerState::Leader
        && node.archive().shutdown_phase() == ShutdownPhase::Running
        && Instant::now() < deadline
        && handover::may_get_successor_with_log(node).await
    {
        sleep(MANIFEST_INTERVAL).await;
    }
    !is_uploader(node)
}
