//! A new node finds the cluster's archive before it becomes one of a pair ([`crate::cluster::pair`]). If its endpoint led to
//! another bucket, it would register the pair there as the leader, and its peer could never take over.

use super::error::PairError;
use super::{Location, RETRY_INTERVAL};
use crate::cluster::voters;
use crate::node::Node;
use quire_node_archive::store::witness::with_attempts;
use quire_node_core::faults::FaultCause;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::sleep;

/// Forgets the result for earlier settings.
pub(super) fn reset(node: &Node) {
    node.has_found_archive.store(false, Relaxed);
    node.set_fault(FaultCause::WitnessNotReady, None);
}

/// Searches whenever this node waits for its first vote. Returns once it has found the archive.
pub(super) async fn find_archive(node: &Node, location: &Location) {
    while !node.has_found_archive.load(Relaxed) {
        let wants_vote = node.profile(node.id()).is_some_and(|profile| profile.wants_vote);
        let mut fault = None;
        if wants_vote && !voters::intended(node).ids.contains(&node.id()) {
            match read_manifest(node, location).await {
                Ok(()) => node.has_found_archive.store(true, Relaxed),
                // No pair is ever registered in a directory.
                Err(error) if error.is_unfit() => node.has_found_archive.store(true, Relaxed),
                Err(error) => fault = Some(format!("it gets no vote until it has read the archive: {error}")),
            }
        }
        node.set_fault(FaultCause::WitnessNotReady, fault);
        sleep(RETRY_INTERVAL).await;
    }
}

async fn read_manifest(node: &Node, location: &Location) -> Result<(), PairError> {
    let store = location.open(node).await?;
    let manifest = with_attempts(|| store.archive().manifest_without_key()).await?;
    if manifest.is_some_and(|it| it.epochs.last() == node.settings().cluster().borrow().epochs.last()) {
        return Ok(());
    }
    Err(PairError::NoManifest)
}
