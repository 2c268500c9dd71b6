//! The task that every node with an archive runs. It uploads while the node leads, and otherwise reads the
//! manifest, so that `monitor.rs` can compare it with the log.

use super::error::UploaderError;
use super::monitor::{oldest_missing_time, record_failure, record_key, record_manifest};
use super::{
    MANIFEST_INTERVAL, former, interval, is_uploader, lineage, monitor, open_archive, run_uploader,
    unencrypted,
};
use crate::cluster::{self, PeerRequest, PeerResponse};
use crate::node::Node;
use crate::node::archived::{ArchiveStatus, FinalUploadError, LeaderReport, ShutdownPhase};
use quire_node_archive::ArchiveError;
use quire_node_archive::store::{Archive, MANIFEST_REFRESH_INTERVAL, abort_unfinished};
use quire_node_util::backoff::doubled;
use quire_raft::{NodeId, ServerState};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

/// The backoff after a failure.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(15);
/// A file system that takes longer to open the archive is reported as unavailable.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How often abandoned uploads are removed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(300);

/// Maintains the archive that the cluster's settings name, and follows changes of that setting, until the node stops.
pub async fn run(node: Arc<Node>) {
    tokio::select! {
        biased;
        () = former::run(&node) => {}
        () = unencrypted::run(&node) => {}
        () = follow_setting(&node) => {}
    }
}

async fn follow_setting(node: &Arc<Node>) {
    let mut settings = node.settings().watch();
    loop {
        let url = node.archive().url();
        let switched = async {
            let switched = settings.wait_for(|shared| shared.archive != url).await;
            switched.map(|shared| shared.archive.clone())
        };
        tokio::select! {
            // An archive whose flag the cluster has just refused must not be begun.
            biased;
            switched = switched => match switched {
                Ok(next) => node.archive().reset(next),
                Err(_) => return,
            },
            () = maintain(node.clone(), url.clone().unwrap_or_default()), if url.is_some() => return,
            () = monitor::run(node), if url.is_some() => return,
            () = lineage::meet_leaders(node), if url.is_some() => return,
        }
    }
}

/// Maintains one archive until the node stops. Errors are retried, as an unavailable store may come back.
async fn maintain(node: Arc<Node>, url: String) {
    node.wait_ready().await;
    // Until the cluster has voters, the node may still restore the archive, or get another archive's URL from the
    // cluster.
    let _ = node.raft().watch().wait_for(|status| !status.voters.is_empty()).await;
    node.settings().wait_decided("archive").await;
    let mut backoff = MIN_BACKOFF;
    loop {
        let (began, phase) = (Instant::now(), node.archive().shutdown_phase());
        let done = async {
            let archive = open(&node, &url).await;
            if let Err(UploaderError::Archive(ArchiveError::DirectoryMissing(_))) = &archive {
                record_manifest(&node, None)?;
            }
            let archive = archive?.for_node(&node.config().data_dir);
            let was_uploader = is_uploader(&node);
            let work = async {
                match was_uploader {
                    true => run_uploader(&node, &archive).await,
                    false => follow(&node, &archive).await,
                }
            };
            // The uploader blocks while the store is unavailable, so watch for other events concurrently.
            tokio::select! {
                done = work => done,
                () = role_changed(&node, was_uploader) => Ok(false),
                () = report_errors(&node, &archive) => Ok(false),
                () = clean_up(&node, &archive) => Ok(false),
            }
        };
        let done = done.await;
        let uploads = is_uploader(&node);
        let is_foreign = done.as_ref().is_err_and(UploaderError::is_diverged);
        node.archive()
            .update(|status| (status.uploads, status.foreign) = (uploads, status.foreign || is_foreign));
        let needs_reload = done.as_ref().is_err_and(UploaderError::needs_reload);
        let why = match done {
            Ok(false) => continue,
            Ok(true) => return node.archive().set_shutdown_phase(ShutdownPhase::Done(Ok(()))),
            Err(why) => why.to_string(),
        };
        warn!("the archive: {why}");
        record_failure(&node, &why);
        if phase == ShutdownPhase::FinalUpload && !needs_reload {
            return node
                .archive()
                .set_shutdown_phase(ShutdownPhase::Done(Err(FinalUploadError::Failed(why))));
        }
        if began.elapsed() > MAX_BACKOFF || needs_reload {
            backoff = MIN_BACKOFF;
        }
        // A stopping node has no time for a backoff.
        let _ = timeout(backoff, node.archive().wait_phase_change(&phase)).await;
        backoff = doubled(backoff, MAX_BACKOFF);
    }
}

/// Opens the archive, and reports if that hangs. Only one attempt runs at a time, so that no more threads block.
async fn open(node: &Node, url: &str) -> Result<Archive, UploaderError> {
    // A missing directory isn't created again at once, as its disk may return.
    let mut opening = std::pin::pin!(open_archive(node, url, node.archive().may_begin()));
    match timeout(OPEN_TIMEOUT, &mut opening).await {
        Ok(opened) => opened,
        Err(_) => {
            warn!("the archive: its file system is not responding");
            record_failure(node, "its file system is not responding");
            opening.await
        }
    }
}

/// Returns once this node has to upload, or no longer has to.
async fn role_changed(node: &Node, was_uploader: bool) {
    let mut raft = node.raft().watch();
    while is_uploader(node) == was_uploader {
        let phase = node.archive().shutdown_phase();
        tokio::select! {
            changed = raft.changed() => {
                if changed.is_err() {
                    // The node is shutting down.
                    return std::future::pending().await;
                }
            }
            () = node.archive().wait_phase_change(&phase) => {}
        }
    }
}

/// Reports the store's errors. Never returns.
async fn report_errors(node: &Node, archive: &Archive) {
    loop {
        if let Some(why) = archive.next_error().await {
            record_failure(node, &why);
        }
    }
}

/// Removes abandoned uploads periodically. Never returns.
async fn clean_up(node: &Node, archive: &Archive) {
    loop {
        archive.remove_abandoned().await;
        abort_unfinished(&node.config().data_dir).await;
        sleep(CLEANUP_INTERVAL).await;
    }
}

/// Polls the archive and the leader for progress, for as long as another node leads.
async fn follow(node: &Arc<Node>, archive: &Archive) -> Result<bool, UploaderError> {
    let mut raft = node.raft().watch();
    let (mut awaited, interval) = (node.archive().watch_awaited(), interval(node, archive));
    let mut reached_at = Instant::now();
    while !is_uploader(node) {
        let phase = node.archive().shutdown_phase();
        // Ask the leader first, as this node may not reach the archive.
        let report = tokio::select! {
            report = leader_report(node) => report,
            () = node.archive().wait_phase_change(&phase) => None,
        };
        let is_current = !archive.is_directory()
            && report.as_ref().is_some_and(|(_, report)| {
                node.archive()
                    .status()
                    .is_some_and(|status| status.is_current(report, node.dispatched_index()))
            });
        let has_report = report.is_some();
        if let Some((leader, report)) = report {
            node.archive().update(|status| status.record_report(leader, report, is_current));
        }
        // An object store charges for downloads, so a manifest in which only the time advances isn't read again.
        if !is_current {
            read_manifest(node, archive).await?;
            reached_at = Instant::now();
        } else if reached_at.elapsed() >= MANIFEST_REFRESH_INTERVAL {
            if archive.manifest_modified().await?.is_none() {
                read_manifest(node, archive).await?;
            }
            reached_at = Instant::now();
        }
        if !has_report {
            // The leader's last report says nothing about the commits since.
            let oldest = oldest_missing_time(node);
            node.archive().update(|status| status.waits_since = oldest);
        }
        let ArchiveStatus { index, complete_until, .. } = node.archive().status().unwrap_or_default();
        // The leader rewrites a manifest that lacks databases as soon as it has uploaded them.
        let interval = complete_until.map_or(MANIFEST_INTERVAL, |_| interval);
        let next = async {
            sleep(MANIFEST_INTERVAL).await;
            // Poll early if a client waits for transactions that aren't archived yet.
            let awaited = awaited.wait_for(|awaited| *awaited > index.unwrap_or_default());
            let _ = timeout(interval.saturating_sub(MANIFEST_INTERVAL), awaited).await;
        };
        tokio::select! {
            Ok(_) = raft.wait_for(|status| status.state == ServerState::Leader) => {}
            () = node.archive().wait_phase_change(&phase) => {}
            () = next => {}
        }
    }
    Ok(false)
}

/// On a follower: reads the manifest, and compares it with the log.
async fn read_manifest(node: &Node, archive: &Archive) -> Result<(), ArchiveError> {
    let began = Instant::now().into_std();
    let manifest = archive.manifest().await?;
    record_key(node, archive);
    manifest.iter().try_for_each(|manifest| lineage::check_manifest(node, manifest))?;
    record_manifest(node, manifest.as_ref())?;
    let index = manifest.as_ref().map(|manifest| manifest.index);
    node.archive().update(|status| {
        status.record_followed(index);
        status.read_at = index.and(Some(began));
        if let Some(manifest) = &manifest {
            (status.size, status.oldest) = (manifest.size, manifest.oldest);
        }
    });
    Ok(())
}

/// The leader's report on its uploads, if it responds.
async fn leader_report(node: &Arc<Node>) -> Option<(NodeId, LeaderReport)> {
    let leader = node.raft_status().leader.filter(|leader| *leader != node.id())?;
    match cluster::call(node, leader, &PeerRequest::Archive, MANIFEST_INTERVAL).await {
        PeerResponse::Report(report) => Some((leader, serde_json::from_value(report).ok()?)),
        PeerResponse::Refused(_) => Some((leader, LeaderReport::default())),
        _ => None,
    }
}
