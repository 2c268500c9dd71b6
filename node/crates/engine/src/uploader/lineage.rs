//! Verifies that an archive has this cluster's history, before the uploader appends to it.
//!
//! | evidence | rules out |
//! |---|---|
//! | the archive's epoch is one of the cluster's ([`quire_node_core::settings`]) | another cluster, and one that has taken the archive over |
//! | nothing in it is beyond the entry at which the cluster left that epoch | commits that a recovery has lost |
//! | the log has the term of its last entry, and the checksum of each database's newest state | a disk that went back in time; any other history in an archive without epochs |
//! | a running member has met the last writer as a member; or else that has stopped cleanly, or its lease has expired | a copy of a running cluster, or one recovered from it |

use super::MANIFEST_INTERVAL;
use super::error::UploaderError;
use super::inspect::UnreadableFile;
use crate::cluster::{PeerRequest, PeerResponse, call, names, voters};
use crate::node::Node;
use crate::node::archived::ShutdownPhase;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryStreamExt as _, future, stream};
use quire_node_archive::ArchiveError;
use quire_node_archive::format::chain::{File, JOURNAL, header, records};
use quire_node_archive::history::point_in_time::now;
use quire_node_archive::store::{Archive, ArchiveManifest, ArchiveWriter, Folder};
use quire_node_core::command::Command;
use quire_node_core::settings::{ClusterSettings, Epoch};
use quire_raft::{Payload, RaftStatus, ServerState};
use quire_vfs::format::checksum::DbChecksum;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

/// Timeout for a new leader to apply what earlier leaders have committed.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a member to identify itself.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// How many databases are compared concurrently.
const MAX_CONCURRENT_CHECKS: usize = 16;
const NEW_ARCHIVE_ADVICE: &str =
    "keep it, and give the cluster a new one with `quire config set archive URL`";

/// Describes this process as the archive's writer.
pub(super) fn writer(node: &Node) -> ArchiveWriter {
    ArchiveWriter {
        node: node.id(),
        host: std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned(),
        instance: node.archive().instance().to_owned(),
        voters: voters::intended(node).count,
        time: now(),
        stopped: node.archive().shutdown_phase() == ShutdownPhase::FinalUpload,
        ephemeral: node.config().ephemeral,
    }
}

/// The check before any change of the archive's owner: fails while the writer of `manifest` may still be running.
/// `margin` extends its lease, and `advice` completes the error.
pub(super) async fn may_take_over(
    node: &Node,
    archive: &Archive,
    manifest: &ArchiveManifest,
    margin: Duration,
    advice: &'static str,
) -> Result<(), UploaderError> {
    let other = manifest.writer.as_ref();
    if node.config().archive_takeover
        || other.is_some_and(|other| other.instance == node.archive().instance())
    {
        return Ok(());
    }
    let Some(left) = remaining_owner_lease(node, archive, manifest, margin).await? else { return Ok(()) };
    let writer = other.map_or("another node".to_owned(), ToString::to_string);
    Err(UploaderError::Leased { seconds: left.as_secs() + 1, writer, advice })
}

async fn remaining_owner_lease(
    node: &Node,
    archive: &Archive,
    manifest: &ArchiveManifest,
    margin: Duration,
) -> Result<Option<Duration>, ArchiveError> {
    archive.remaining_owner_lease(manifest, margin, &node.archive().owner_lease, node.id()).await
}

/// The newest files that can't be read, by the names of their databases.
pub(super) type UnreadableFiles = BTreeMap<String, UnreadableFile>;

/// Fails unless this node may continue the archive.
pub(super) async fn verify(
    node: &Arc<Node>,
    archive: &Archive,
    manifest: &ArchiveManifest,
) -> Result<UnreadableFiles, UploaderError> {
    let mut history = manifest.clone();
    // A restore that was abandoned before it appended anything has only claimed the archive. `--archive-takeover`
    // doesn't end that lease: if this node still had the flag, no restore could ever take over from it.
    let is_claimed =
        manifest.epochs.last().is_some_and(|last| last.is_restored() && manifest.index < last.first);
    if is_claimed && remaining_owner_lease(node, archive, manifest, Duration::ZERO).await?.is_none() {
        history.epochs.pop();
    }
    let unreadable = match check(node, archive, &history).await {
        Err(why) if why.is_diverged() && is_leader(node) => {
            // A new leader may not have applied all that is committed.
            let index = node.raft().read_barrier(BARRIER_TIMEOUT).await;
            node.wait_dispatched(index.map_err(UploaderError::Unconfirmed)?).await;
            check(node, archive, &history).await
        }
        checked => checked,
    }?;
    if may_be_copy(node, &history).await {
        node.archive().may_be_copy.store(true, Relaxed);
        let advice = "That is normal after a power cut, and --archive-takeover ends the wait. If the wait doesn't \
                      end, this node is a clone, and needs an archive of its own";
        may_take_over(node, archive, manifest, Duration::ZERO, advice).await?;
    }
    node.archive().may_be_copy.store(false, Relaxed);
    Ok(unreadable)
}

/// Whether the manifest's writer may be running outside this cluster, where Raft doesn't depose it: the cluster was
/// recovered since, or the writer hasn't stopped cleanly, and no running member has met it. A cluster can't tell the reboot
/// of all its machines after a power cut from the start of their copies.
async fn may_be_copy(node: &Arc<Node>, manifest: &ArchiveManifest) -> bool {
    let has_new_epoch = manifest.epochs != node.settings().cluster().borrow().epochs;
    let Some(other) = &manifest.writer else {
        // A cluster's first epoch is no sign of a recovery. Version 0 stands for files without a manifest.
        return has_new_epoch && manifest.version > 0 && node.raft().recovered_at() > 0;
    };
    if has_new_epoch {
        return true;
    }
    // A clean stop of the original doesn't make a waiting copy the original.
    if other.stopped && !node.archive().may_be_copy.load(Relaxed)
        || node.archive().has_met(other.node, &other.instance)
    {
        return false;
    }
    // This node may have restarted since.
    let request = PeerRequest::HasMet { writer: other.node, instance: other.instance.clone() };
    let ask = async |id| {
        let _ = names::greet(node, id, HELLO_TIMEOUT).await;
        node.archive().has_met(other.node, &other.instance)
            || matches!(call(node, id, &request, HELLO_TIMEOUT).await, PeerResponse::Index(1))
    };
    let members = node.raft_status().peers.into_keys().filter(|id| *id != node.id());
    !members.map(ask).collect::<FuturesUnordered<_>>().any(future::ready).await
}

/// Meets each new leader at once, so that a failover needn't wait for that leader's lease. Never returns.
pub(super) async fn meet_leaders(node: &Arc<Node>) {
    let mut raft = node.raft().watch();
    loop {
        let RaftStatus { term, leader, .. } = *raft.borrow_and_update();
        let meet = async {
            while let Some(id) = leader.filter(|id| *id != node.id())
                && names::greet(node, id, HELLO_TIMEOUT).await.is_err()
            {
                sleep(MANIFEST_INTERVAL / 4).await;
            }
            future::pending().await
        };
        tokio::select! {
            () = meet => {}
            Ok(_) = raft.wait_for(|status| (status.term, status.leader) != (term, leader)) => {}
        }
    }
}

/// Like [`verify`], for an archive without a manifest.
pub(super) async fn verify_files(node: &Arc<Node>, archive: &Archive) -> Result<(), UploaderError> {
    let term = node.raft().term_at(0).unwrap_or_default();
    verify(node, archive, &ArchiveManifest { cluster: node.cluster_id(), term, ..ArchiveManifest::default() })
        .await
        .map(drop)
}

/// The archive that has replaced `url` in the settings that this node has applied; "" if archiving is off.
pub(super) fn successor(node: &Node, url: &str) -> Option<String> {
    let current = node.settings().cluster().borrow().values.get("archive").cloned();
    current.map(Option::unwrap_or_default).filter(|current| current != url)
}

/// Marks an archive of this cluster as superseded: the cluster has switched to another archive, or turned archiving
/// off. Otherwise a node with an outdated flag and a new disk would restore an outdated state.
pub(super) async fn supersede(
    node: &Arc<Node>,
    archive: &Archive,
    successor: &str,
) -> Result<(), ArchiveError> {
    let is_cluster_epoch = |epoch: &Epoch| node.settings().cluster().borrow().epochs.contains(epoch);
    match archive.manifest().await? {
        Some(manifest)
            if manifest.successor.is_none() && manifest.epochs.last().is_some_and(is_cluster_epoch) =>
        {
            // The original of a copy still uses the archive, and shows that by renewing its lease.
            while may_be_copy(node, &manifest).await
                && may_take_over(node, archive, &manifest, Duration::ZERO, "").await.is_err()
            {
                sleep(MANIFEST_INTERVAL).await;
                if archive.manifest().await?.as_ref() != Some(&manifest) {
                    return Ok(());
                }
            }
            let marked = ArchiveManifest { successor: Some(successor.to_owned()), ..manifest.clone() };
            archive.replace_manifest(&manifest, &marked).await
        }
        _ => Ok(()),
    }
}

fn is_leader(node: &Node) -> bool {
    node.raft_status().state == ServerState::Leader
}

async fn check(
    node: &Node,
    archive: &Archive,
    manifest: &ArchiveManifest,
) -> Result<UnreadableFiles, UploaderError> {
    let settings = node.settings().cluster().borrow().clone();
    if manifest.epochs.is_empty() && manifest.cluster != node.cluster_id() {
        return Err(another_cluster().into());
    }
    let limit = branch_point(&settings, manifest)?;
    if manifest.index > limit.min(node.dispatched_index()) || has_other_term(node, manifest) {
        return Err(lost_transactions(manifest.index).into());
    }
    let mut newest = Vec::new();
    archive.list_all(|name, files| newest.extend(files.last_file().map(|file| (name, file)))).await?;
    if let Some((_, file)) = newest.iter().find(|(_, file)| file.max > limit) {
        return Err(lost_transactions(file.max).into());
    }
    check_files(node, archive, newest).await
}

/// The checks that a follower can make from the manifest alone, although its log may lag.
pub(super) fn check_manifest(node: &Node, manifest: &ArchiveManifest) -> Result<(), ArchiveError> {
    let settings = node.settings().cluster().borrow().clone();
    let (Some(cluster_first), Some(archive_first), Some(last)) =
        (settings.epochs.first(), manifest.epochs.first(), manifest.epochs.last())
    else {
        return Ok(());
    };
    if cluster_first != archive_first || last.is_restored() {
        branch_point(&settings, manifest)?;
    }
    if manifest.index <= node.dispatched_index() && has_other_term(node, manifest) {
        Err(lost_transactions(manifest.index))
    } else {
        Ok(())
    }
}

/// Whether historical reads may use the archive. They may once the archive has the cluster's current epoch. Fails if
/// the archive has another history.
pub(super) async fn is_readable(node: &Node, archive: &Archive) -> Result<bool, ArchiveError> {
    if node.archive().status().is_some_and(|status| status.foreign) {
        let why = node.archive().fault().unwrap_or_default();
        return Err(ArchiveError::Missing(format!(
            "the archive has another history, which only `quire restore --archive` reads: {why}"
        )));
    }
    let archive_epochs = archive.manifest().await?.map(|manifest| manifest.epochs).unwrap_or_default();
    let settings = node.settings().cluster().borrow().clone();
    Ok(archive_epochs.is_empty()
        || archive_epochs == settings.epochs && !settings.needs_epoch(node.raft().recovered_at()))
}

pub(crate) fn has_other_term(node: &Node, manifest: &ArchiveManifest) -> bool {
    node.raft().term_at(manifest.index).is_some_and(|term| term != manifest.term)
}

/// The last entry of the archive's epoch that the cluster has kept. Fails if the cluster never had that epoch.
fn branch_point(settings: &ClusterSettings, manifest: &ArchiveManifest) -> Result<u64, ArchiveError> {
    let Some(archive_epoch) = manifest.epochs.last() else { return Ok(u64::MAX) };
    if let Some(at) = settings.epochs.iter().position(|epoch| epoch == archive_epoch) {
        return Ok(settings.epochs.get(at + 1).map_or(u64::MAX, |next| next.branch));
    }
    let is_shared = |epoch: &Epoch| manifest.epochs.contains(epoch);
    if !settings.epochs.iter().any(is_shared) {
        return Err(another_cluster());
    }
    let by = manifest.writer.as_ref().map(|writer| format!(", by {writer}")).unwrap_or_default();
    Err(ArchiveError::Diverged(format!(
        "a restored or recovered copy of this cluster has taken it over{by}. If that copy replaces this cluster, stop \
         this one; otherwise {NEW_ARCHIVE_ADVICE}"
    )))
}

/// Fails if one of these files ends with a state that the cluster never had.
pub(super) async fn check_files(
    node: &Node,
    archive: &Archive,
    newest: Vec<(String, File)>,
) -> Result<UnreadableFiles, UploaderError> {
    let checks = newest.into_iter().map(|(name, file)| async move {
        match archive.unless_failing(check_file(node, archive.of(&name), file)).await {
            Ok(()) => Ok(None),
            Err(UploaderError::Archive(why)) if is_fault_of_file(&why) => {
                Ok(Some((name, UnreadableFile { file, why })))
            }
            Err(why) => Err(why),
        }
    });
    let checked = stream::iter(checks.collect::<Vec<_>>()).buffer_unordered(MAX_CONCURRENT_CHECKS);
    checked.try_filter_map(future::ok).try_collect().await
}

/// Whether the error of a file's check concerns only that file, and not the history, the network or this node.
fn is_fault_of_file(error: &ArchiveError) -> bool {
    !matches!(error, ArchiveError::Diverged(_) | ArchiveError::TimedOut(_) | ArchiveError::Task(_))
}

pub(super) async fn check_file(node: &Node, folder: Folder, file: File) -> Result<(), UploaderError> {
    if file.max > node.dispatched_index() {
        // A follower that uploads during shutdown may not know of the last commits.
        return if is_leader(node) { Err(lost_transactions(file.max).into()) } else { Ok(()) };
    }
    let state = match file.level {
        JOURNAL => {
            records(&folder, &file).await.map(|all| all.last().map(|last| (last.index, last.checksum)))
        }
        _ => header(&folder, &file).await.map(|header| Some((header.max, header.checksum))),
    };
    match state {
        Ok(Some((index, checksum))) if !is_consistent(node, &folder.database, index, checksum).await? => {
            Err(lost_transactions(index).into())
        }
        Ok(_) => Ok(()),
        // The survey handles files that are missing.
        Err(error) if error.is_listing_stale() => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Whether the database's head and the log agree that the database had this checksum at entry `index`. A purged entry
/// is accepted: unless the log outgrew its limit, it is purged only up to what the archive had when it was verified.
async fn is_consistent(
    node: &Node,
    name: &str,
    index: u64,
    checksum: DbChecksum,
) -> Result<bool, UploaderError> {
    let id = node.registry().id_of(name).filter(|id| id.0 <= index);
    let head = id.and_then(|id| node.context().heads().get(id)).filter(|head| head.is_verified());
    match head {
        Some(head) if head.last < index => return Ok(false),
        Some(head) if head.last == index => {
            return Ok(head.checksum.is_none_or(|head_checksum| head_checksum == checksum));
        }
        _ => {}
    }
    if node.raft_status().purged_index >= Some(index) {
        return Ok(true);
    }
    let entries = node.raft().entries(index, index + 1).await.map_err(UploaderError::Log)?;
    let Some(entry) = entries.first().filter(|entry| entry.position.index == index) else { return Ok(true) };
    let Payload::Command(bytes) = &entry.payload else { return Ok(false) };
    Ok(match Command::decode(bytes) {
        Ok(Command::Transaction { head, .. }) => head.checksum == checksum,
        Ok(Command::CreateDatabase { name: created, .. }) => created == name,
        _ => false,
    })
}

fn another_cluster() -> ArchiveError {
    ArchiveError::Diverged(format!("it belongs to another cluster: {NEW_ARCHIVE_ADVICE}"))
}

fn lost_transactions(index: u64) -> ArchiveError {
    ArchiveError::Diverged(format!(
        "it has transactions that this cluster has lost, up to entry {index}: load them first, as \
         `quire manual recovery 4-load-what-is-newer` shows. Then {NEW_ARCHIVE_ADVICE}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_is_continued_only_from_one_of_the_clusters_epochs() {
        let epochs = |ids: &[u64]| {
            ids.iter().map(|id| Epoch { id: id.to_string(), branch: 10 * id - 1, first: 10 * id }).collect()
        };
        let compare = |ours: &[u64], theirs: &[u64]| {
            let settings = ClusterSettings { epochs: epochs(ours), ..ClusterSettings::default() };
            let head = ArchiveManifest { epochs: epochs(theirs), ..ArchiveManifest::default() };
            branch_point(&settings, &head).map_err(|why| why.to_string())
        };
        assert_eq!(compare(&[1, 2], &[]), Ok(u64::MAX));
        assert_eq!(compare(&[1, 2], &[1, 2]), Ok(u64::MAX));
        assert_eq!(compare(&[1, 2, 3], &[1]), Ok(19));
        for (ours, theirs) in [(&[1][..], &[1, 2]), (&[1, 3], &[1, 2])] {
            assert!(compare(ours, theirs).unwrap_err().contains("has taken it over"));
        }
        for ours in [&[][..], &[5]] {
            assert!(compare(ours, &[1]).unwrap_err().contains("another cluster"));
        }
    }
}
