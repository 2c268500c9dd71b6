//! Marks the archives that the cluster has left as out of date, so that no empty node restores one of them,
//! and reports if the next archive has the same key, as after a rotation that went wrong.
//!
//! Every node does that for each change of the setting in the log. The archive in effect on a node would show too few
//! of them: a node that starts with a changed flag never has the former archive in effect.

use super::error::UploaderError;
use super::{lineage, open_archive};
use crate::cluster::read_index;
use crate::node::archived::{ROTATE_KEY, describe_kept_key};
use crate::node::{Node, confirmed};
use quire_node_archive::ArchiveError;
use quire_node_archive::store::Archive;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tracing::warn;

/// Timeout for learning the cluster's newest entry, and the backoff after that has failed.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);
/// The backoff after another node has written the manifest, and after the store has failed.
const CONFLICT_BACKOFF: Duration = Duration::from_secs(1);
const FAILURE_BACKOFF: Duration = Duration::from_secs(300);

/// Follows the setting `archive` in the log, until the node stops.
pub(super) async fn run(node: &Arc<Node>) {
    let mut cluster = node.settings().cluster();
    let mut current = node.settings().archive_at_start.clone();
    let mut superseding = BTreeMap::<String, JoinHandle<()>>::new();
    loop {
        let next = match cluster.wait_for(|cluster| cluster.archive_url() != current.as_deref()).await {
            Ok(cluster) => cluster.archive_url().map(str::to_owned),
            Err(_) => return,
        };
        // The cluster may switch back to a former archive, which must then not be marked as superseded.
        if let Some(task) = next.as_ref().and_then(|next| superseding.remove(next)) {
            task.abort();
        }
        if let Some(former) = std::mem::replace(&mut current, next) {
            superseding.insert(former.clone(), tokio::spawn(retire(node.clone(), former)));
        }
    }
}

async fn retire(node: Arc<Node>, url: String) {
    let Some(fingerprint) = supersede(&node, &url).await else { return };
    node.archive().wait_same_key(&url, &fingerprint).await;
    warn!("{}. {ROTATE_KEY}", describe_kept_key(&url, &fingerprint));
    node.archive().update(|status| status.same_key_as = Some(url));
}

/// Marks a former archive as out of date, as soon as it is reachable. Returns the fingerprint of its key, if it has one.
async fn supersede(node: &Arc<Node>, url: &str) -> Option<String> {
    loop {
        // A node that replays the log passes through outdated settings, so it must catch up before each attempt.
        let Ok(index) = confirmed::newest(node, read_index, Instant::now() + CATCH_UP_TIMEOUT).await else {
            sleep(CATCH_UP_TIMEOUT).await;
            continue;
        };
        node.wait_dispatched(index).await;
        let successor = lineage::successor(node, url)?;
        let marked = async {
            let archive = open_archive(node, url, false).await?;
            match lineage::supersede(node, &archive, &successor).await {
                // After a rotation, a node without the old key may replay the switch.
                Err(ArchiveError::Key(_)) if is_marked(&archive).await? => Ok(None),
                done => Ok(done.map(|()| archive.key_fingerprint())?),
            }
        };
        match marked.await {
            Ok(fingerprint) => return fingerprint,
            Err(UploaderError::Archive(ArchiveError::DirectoryMissing(_))) => return None,
            // The leader's last write, or another member's mark, came in between.
            Err(why) if why.needs_reload() => {
                sleep(CONFLICT_BACKOFF).await;
                continue;
            }
            Err(why) => {
                warn!("the former archive {url} can't be marked as out of date; don't restore it: {why}")
            }
        }
        sleep(FAILURE_BACKOFF).await;
    }
}

async fn is_marked(archive: &Archive) -> Result<bool, ArchiveError> {
    Ok(archive.manifest_without_key().await?.is_some_and(|manifest| manifest.successor.is_some()))
}
