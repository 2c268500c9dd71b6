//! Compares the manifest with this node's log, and transfers leadership to a node that can continue the archive.
//!
//! The monitor runs independently of requests to the store, so that a request that hangs is also reported.

use super::{MANIFEST_INTERVAL, STORE_UPLOAD_INTERVAL, is_uploader};
use futures_util::future::join_all;
use quire_node_archive::ArchiveError;
use quire_node_archive::store::{Archive, ArchiveManifest, MANIFEST_REFRESH_INTERVAL};
use quire_node_core::uncertain::{UncertainPeriod, Uncertainty};
use quire_node_engine::cluster::{PeerRequest, PeerResponse, call};
use quire_node_engine::node::Node;
use quire_node_engine::node::archived::ShutdownPhase;
use quire_raft::{NodeId, ServerState};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

/// Timeout for the leader's last attempt to read the manifest before it hands over.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a voter that has the needed entries to reach the archive. After an outage, that voter may be in its
/// longest backoff.
const CANDIDATE_TIMEOUT: Duration = Duration::from_secs(30);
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
        }
    };
    let handovers = async {
        loop {
            sleep(MANIFEST_INTERVAL).await;
            hand_over_if_cut_off(node).await;
        }
    };
    tokio::join!(audits, handovers);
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

/// Transfers leadership if only this node is cut off from the archive: another voter has read the manifest since this
/// node began to fail, and this node still can't read it. An outage of the store itself causes no leader change.
async fn hand_over_if_cut_off(node: &Arc<Node>) {
    let Some(status) = node.archive().status() else { return };
    let Some(since) = status.failing_since().filter(|_| is_leading(node)) else { return };
    let (failing_for, readers) = (since.elapsed(), upload_candidates(node, u64::MAX).await);
    let Some(&(successor, _)) = readers.iter().find(|(_, age)| age.is_some_and(|age| age < failing_for))
    else {
        return;
    };
    let mut probe = Box::pin(async {
        let archive = spawn_blocking(move || Archive::open(&status.url, false)).await??;
        archive.manifest().await
    });
    let probed = timeout(PROBE_TIMEOUT, &mut probe).await;
    if matches!(probed, Ok(Ok(Some(_)))) {
        return;
    }
    transfer_leadership(node, successor, "can read the archive").await;
    if probed.is_err() {
        // Wait for this probe before starting another, as each one blocks a thread on a hung file system.
        let _ = probe.await;
    }
}

/// Transfers leadership to a voter whose log has entry `next`, which the archive needs and this node lacks because
/// it was initialized from a snapshot. Returns false if there is no such voter; the archive then gets a gap.
pub(super) async fn hand_over_to_longer_log(node: &Arc<Node>, next: u64) -> bool {
    let deadline = Instant::now() + CANDIDATE_TIMEOUT;
    while is_leading(node) && Instant::now() < deadline {
        let readers = upload_candidates(node, next).await;
        match readers.iter().find(|(_, age)| age.is_some()) {
            Some(&(successor, _))
                if transfer_leadership(node, successor, "has entries that the archive needs").await =>
            {
                return true;
            }
            _ if readers.is_empty() => return false,
            _ => sleep(MANIFEST_INTERVAL).await,
        }
    }
    !is_uploader(node)
}

fn is_leading(node: &Node) -> bool {
    node.raft_status().state == ServerState::Leader
        && node.archive().shutdown_phase() == ShutdownPhase::Running
}

async fn transfer_leadership(node: &Node, to: NodeId, why: &str) -> bool {
    warn!("transferring the leadership: unlike this node, node {to} {why}");
    let done = node.raft().transfer_leader(to).await;
    done.inspect_err(|why| warn!("the leadership was not transferred: {why}")).is_ok()
}

/// The other voters that could upload from this entry on, each with the time since it last read the manifest; the time
/// is `None` if that voter can't read the manifest now.
async fn upload_candidates(node: &Arc<Node>, from: u64) -> Vec<(NodeId, Option<Duration>)> {
    let others = node.raft_status().voters.into_iter().filter(|id| *id != node.id());
    let responses = others.map(async |id| {
        match call(node, id, &PeerRequest::ReadsArchive { from }, MANIFEST_INTERVAL).await {
            PeerResponse::Index(age) => Some((id, (age < u64::MAX).then(|| Duration::from_millis(age)))),
            _ => None,
        }
    });
    join_all(responses).await.into_iter().flatten().collect()
}
