//! The task that every node with an archive runs. It uploads while the node leads ([`super::feeder`]), and otherwise
//! reads the archive's record, so that [`super::monitor`] can compare it with the log.

use super::feeder::{RECORD, feed, feeds, interval};
use super::monitor::{self, fail, observe};
use super::store::{Archive, abort_unfinished};
use super::{ArchiveError, lineage};
use crate::cluster::{self, PeerRequest, PeerResponse};
use crate::node::Node;
use crate::node::archived::{Ending, Told};
use quire_raft::{NodeId, ServerState};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

/// The pause after a failure, at first and at most.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));
/// A file system that takes longer is unavailable.
const OPEN: Duration = Duration::from_secs(10);
/// How often unfinished files are removed.
const CLEAR: Duration = Duration::from_secs(300);

/// Keeps the cluster's archive complete for as long as the node runs, whichever archive the settings name.
pub(crate) async fn run(node: Arc<Node>) {
    let mut settings = node.settings().watch();
    let mut superseding = BTreeMap::<String, JoinHandle<()>>::new();
    loop {
        let url = node.archive().url();
        let switched = async {
            let switched = settings.wait_for(|shared| shared.archive != url).await;
            switched.map(|shared| shared.archive.clone())
        };
        tokio::select! {
            () = maintain(node.clone(), url.clone().unwrap_or_default()), if url.is_some() => return,
            () = monitor::run(&node), if url.is_some() => return,
            switched = switched => match switched {
                Ok(next) => {
                    // The cluster may return to an archive.
                    next.iter().filter_map(|next| superseding.remove(next)).for_each(|task| task.abort());
                    if let Some(url) = url {
                        let task = tokio::spawn(supersede(node.clone(), url.clone(), next.clone().unwrap_or_default()));
                        superseding.insert(url, task);
                    }
                    node.archive().reset(next);
                }
                Err(_) => return,
            },
        }
    }
}

/// Notes in a former archive that it is out of date, as soon as it can be reached.
async fn supersede(node: Arc<Node>, url: String, successor: String) {
    loop {
        let ours = url.clone();
        let noted = async {
            let archive = spawn_blocking(move || Archive::open(&ours, false)).await??;
            lineage::supersede(&node, &archive, &successor).await
        };
        match noted.await {
            Ok(()) | Err(ArchiveError::Away(_)) => return,
            Err(why) => {
                warn!("the former archive {url} can't be marked as out of date; don't restore it: {why}")
            }
        }
        sleep(CLEAR).await;
    }
}

/// Keeps one archive complete, until the node stops. A store that is away when the node starts may come back.
async fn maintain(node: Arc<Node>, url: String) {
    node.wait_ready().await;
    // Until then, the node may still restore the archive, or get another one from the cluster.
    let _ = node.consensus().watch().wait_for(|status| !status.voters.is_empty()).await;
    let mut pause = PAUSE.0;
    loop {
        let (began, ending) = (Instant::now(), node.archive().ending());
        let done = async {
            let archive = open(&node, &url).await;
            if let Err(ArchiveError::Away(_)) = &archive {
                observe(&node, None)?;
            }
            let archive = archive?.of_node(&node.config().data_dir);
            let is_feeding = feeds(&node);
            let work = async {
                match is_feeding {
                    true => feed(&node, &archive).await,
                    false => follow(&node, &archive).await,
                }
            };
            // The feeder waits for an unavailable store.
            tokio::select! {
                done = work => done,
                () = changes(&node, is_feeding) => Ok(false),
                () = tell(&node, &archive) => Ok(false),
                () = clear(&node, &archive) => Ok(false),
            }
        };
        let done = done.await;
        let feeds = feeds(&node);
        let is_foreign = matches!(done, Err(ArchiveError::History(_)));
        node.archive()
            .update(|status| (status.uploads, status.foreign) = (feeds, status.foreign || is_foreign));
        let is_changed = matches!(done, Err(ArchiveError::Changed));
        let why = match done {
            Ok(false) => continue,
            Ok(true) => return node.archive().end(Ending::Over(Ok(()))),
            Err(why) => why.to_string(),
        };
        warn!("the archive: {why}");
        fail(&node, &why);
        if ending == Ending::Now && !is_changed {
            return node.archive().end(Ending::Over(Err(why)));
        }
        if began.elapsed() > PAUSE.1 || is_changed {
            pause = PAUSE.0;
        }
        // A node that stops has no time for a pause.
        let _ = timeout(pause, node.archive().ends(&ending)).await;
        pause = (2 * pause).min(PAUSE.1);
    }
}

/// Opens the archive on a thread of its own, as an unavailable network file system blocks the thread. There
/// is only one attempt at a time, so that no more threads block.
async fn open(node: &Node, url: &str) -> Result<Archive, ArchiveError> {
    // A missing directory isn't created again at once, as its disk may return.
    let (url, may_begin) = (url.to_owned(), node.archive().may_begin());
    let mut opening = spawn_blocking(move || Archive::open(&url, may_begin));
    let opened = match timeout(OPEN, &mut opening).await {
        Ok(opened) => opened,
        Err(_) => {
            warn!("the archive: its file system doesn't answer");
            fail(node, "its file system doesn't answer");
            opening.await
        }
    };
    opened?
}

/// Returns once this node has to upload, or no longer has to.
async fn changes(node: &Node, is_feeding: bool) {
    let mut raft = node.consensus().watch();
    while feeds(node) == is_feeding {
        let ending = node.archive().ending();
        tokio::select! {
            changed = raft.changed() => {
                if changed.is_err() {
                    // The node ends.
                    return std::future::pending().await;
                }
            }
            () = node.archive().ends(&ending) => {}
        }
    }
}

/// Reports errors of the store, for as long as it runs.
async fn tell(node: &Node, archive: &Archive) {
    loop {
        if let Some(why) = archive.other_trouble().await {
            fail(node, &why);
        }
    }
}

/// Removes unfinished files, for as long as it runs.
async fn clear(node: &Node, archive: &Archive) {
    loop {
        archive.clear().await;
        abort_unfinished(&node.config().data_dir).await;
        sleep(CLEAR).await;
    }
}

/// Reads the progress from the archive and the leader, as long as another node leads.
async fn follow(node: &Arc<Node>, archive: &Archive) -> Result<bool, ArchiveError> {
    let mut raft = node.consensus().watch();
    let (mut awaited, interval) = (node.archive().watch_awaited(), interval(node, archive));
    while !feeds(node) {
        let ending = node.archive().ending();
        // Also if this node can't reach the archive.
        let told = tokio::select! {
            told = told(node) => told,
            () = node.archive().ends(&ending) => None,
        };
        if let Some((leader, told)) = told {
            node.archive().update(|status| status.hears(leader, told));
        }
        let began = std::time::Instant::now();
        let head = archive.head().await?;
        head.iter().try_for_each(|head| lineage::check_record(node, head))?;
        observe(node, head.as_ref())?;
        let index = head.as_ref().map(|head| head.index);
        node.archive().update(|status| {
            status.followed(index);
            status.read_at = index.and(Some(began));
            if let Some(head) = &head {
                (status.size, status.oldest) = (head.size, head.oldest);
            }
        });
        let next = async {
            sleep(RECORD).await;
            // A client waits for transactions that aren't archived yet.
            let awaited = awaited.wait_for(|awaited| *awaited > index.unwrap_or_default());
            let _ = timeout(interval.saturating_sub(RECORD), awaited).await;
        };
        tokio::select! {
            Ok(_) = raft.wait_for(|status| status.state == ServerState::Leader) => {}
            () = node.archive().ends(&ending) => {}
            () = next => {}
        }
    }
    Ok(false)
}

/// The leader's report on its uploads, if it answers. Earlier versions don't.
async fn told(node: &Arc<Node>) -> Option<(NodeId, Told)> {
    let leader = node.raft_status().leader.filter(|leader| *leader != node.id())?;
    match cluster::ask(node, leader, &PeerRequest::Archive, RECORD).await {
        PeerResponse::Report(told) => Some((leader, serde_json::from_value(told).ok()?)),
        PeerResponse::Refused(_) => Some((leader, Told::default())),
        _ => None,
    }
}
