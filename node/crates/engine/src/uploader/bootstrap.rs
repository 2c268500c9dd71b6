//! Starts a new cluster from an archive, on an empty data directory.
//!
//! 1. Wait until the archive is readable and its writer's lease has expired. With `--ephemeral`, the writer may
//!    hand it over instead (`successor.rs`).
//! 2. Ask the peers again, and claim the archive ([`Archive::claim`]). The manifest gets a new epoch, which fences any
//!    previous writer (`lineage.rs`).
//! 3. Restore the databases into `DIR/restore`, as the [`RestorePlan`] says.
//! 4. Check the peers and the claim again. Append a transaction to each database, at the epoch's first entry, that leads
//!    from its newest archived state to the restored one. Files that the previous writer still had in flight end
//!    earlier, so no restore prefers them.
//! 5. Write the takeover record and the manifest, with that entry as the archive's last one.
//! 6. Install the files as a Raft snapshot at that entry. Other members fetch it as they do any snapshot.
//!
//! `stage` runs steps 1 to 5, and `install` step 6. The data directory counts as empty until then, so a restart
//! after a crash repeats the steps. `--restore-from` skips the steps that write to the archive.

use super::error::UploaderError;
use super::lineage::{may_take_over, writer};
use super::settings;
use super::successor::{self, ClaimHeartbeats, Handover};
use super::upload::LargeUpload;
use crate::cluster::lifecycle::{Recheck, RestoreAttempt, RestoreSources};
use crate::cluster::settings::epoch_id;
use crate::db::storage::creation::{RestoredFile, import_file};
use crate::db::storage::database_path;
use crate::node::{Node, local_auth, retirement};
use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use quire_node_archive::format::journal::JournalRecord;
use quire_node_archive::history::locate::History;
use quire_node_archive::history::plan::RestorePlan;
use quire_node_archive::history::point_in_time::{PointInTime, now};
use quire_node_archive::history::restore::{RestoreProgress, restore};
use quire_node_archive::history::view::HistoricalView;
use quire_node_archive::key::KeyError;
use quire_node_archive::store::{
    Archive, ArchiveManifest, ArchiveWriter, Archived, MANIFEST_REFRESH_INTERVAL, Takeover,
};
use quire_node_archive::url::store_url;
use quire_node_archive::{ArchiveError, TAKEOVERS};
use quire_node_core::command::{DbDescriptor, DbId};
use quire_node_core::settings::{ClusterSettings, EPOCH_SPAN, Epoch};
use quire_node_core::uncertain::{UncertainPeriod, Uncertainty};
use quire_node_util::files::may_exist;
use quire_node_util::user_files::Privacy;
use quire_raft::LogPosition;
use quire_vfs::fault;
use quire_vfs::format::PageNo;
use quire_vfs::format::transaction::{PartTotals, Piece, TxnId, encode_piece};
use quire_vfs::gate::proto::PART_BYTES;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirBuilder, File};
use std::future::ready;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

/// If an attempt reports no progress within this time, the node reports that it is waiting for the archive.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(2);

/// After a power cut, a cluster waits for its own lease. Empty nodes wait this much longer, so that it comes first.
const RESTORE_MARGIN: Duration = Duration::from_secs(30);

/// The first entry of the last takeover under which this process has begun to append files. A claim belongs to a process.
static APPENDED_AT: AtomicU64 = AtomicU64::new(0);

/// How many restores this process has begun after a handover. Each keeps the former writer from serving again, so the node
/// exits after a few.
static HANDOVERS: AtomicU64 = AtomicU64::new(0);
const MAX_HANDOVERS: u64 = 3;

/// A cluster could not be started from an archive.
#[derive(Debug, thiserror::Error)]
enum BootstrapError {
    #[error("--restore-from {0}: this archive is empty")]
    EmptySource(String),
    #[error(
        "the archive is empty, but this node has stopped with its data in an archive. Correct --archive, or name that \
         archive with --restore-from. If that archive is lost, {0} has the only copy of the databases"
    )]
    EmptyAfterStop(PathBuf),
    #[error("{0}")]
    Diverged(String),
    #[error(
        "the newest state of the archive {url} can't be restored: {error}. Start the node with a new --archive, \
         and load what is intact with `quire restore --archive {url} --all --into`, or an earlier state with --at"
    )]
    Unrestorable { url: String, error: Box<ArchiveError> },
    #[error("the archive {url}: {error}")]
    Key { url: String, error: KeyError },
    #[error(
        "the archive {url} was handed over, but {MAX_HANDOVERS} attempts to restore it have failed: {error}"
    )]
    HandoverFailed { url: String, error: Box<UploaderError> },
    /// The restored databases could not be installed as a Raft snapshot.
    #[error(transparent)]
    Install(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// An archive to restore.
struct Source {
    url: String,
    /// Whether the new cluster takes the archive over and appends to it.
    takes_over: bool,
    /// How many empty nodes wait to join the founders as voters.
    joiners: usize,
    peers_are_empty: Recheck,
}

/// The databases in `DIR/restore`, and the history that they continue.
struct Restoration {
    url: String,
    settings: ClusterSettings,
    position: LogPosition,
    databases: Vec<(DbDescriptor, RestoredFile)>,
}

/// The engine's [`Restorer`](crate::cluster::lifecycle::Restorer).
pub fn restorer(
    node: Arc<Node>,
    joiners: usize,
    sources: RestoreSources,
    peers_are_empty: Recheck,
) -> BoxFuture<'static, Result<RestoreAttempt, String>> {
    Box::pin(async move {
        stage(&node, joiners, sources, peers_are_empty).await.map_err(|error| error.to_string())
    })
}

/// Makes one attempt to restore `--archive`, or else `--restore-from`. It writes only to the archive and to `DIR/restore`.
///
/// Dropping the future doesn't stop the attempt, so the next one must not start before this one has returned.
async fn stage(
    node: &Arc<Node>,
    joiners: usize,
    sources: RestoreSources,
    peers_are_empty: Recheck,
) -> Result<RestoreAttempt, BootstrapError> {
    let own = sources.archive.map(|url| (url, true));
    let copied = sources.restore_from.map(|url| (url, false));
    for (url, takes_over) in own.into_iter().chain(copied) {
        let source =
            Source { url: url.clone(), takes_over, joiners, peers_are_empty: peers_are_empty.clone() };
        match restore_on_thread(node, source).await? {
            Ok(Some(restoration)) => {
                let installed = install(node.clone(), restoration).map_err(|error| error.to_string());
                return Ok(RestoreAttempt::Staged(Box::pin(installed)));
            }
            Ok(None) if takes_over && node.config().archive_takeover => {
                warn!(
                    "--archive-takeover has found nothing to restore in {url}. If you expect data there, check the URL"
                );
            }
            Ok(None) if takes_over => {}
            Ok(None) => return Err(BootstrapError::EmptySource(url)),
            Err(UploaderError::Archive(ArchiveError::Diverged(why))) => {
                return Err(BootstrapError::Diverged(why));
            }
            Err(UploaderError::Archive(ArchiveError::Key(error))) => {
                return Err(BootstrapError::Key { url, error });
            }
            Err(UploaderError::Archive(
                why @ (ArchiveError::Url { .. }
                | ArchiveError::Corrupt { .. }
                | ArchiveError::Missing(_)
                | ArchiveError::Gap(_)
                | ArchiveError::NotYetArchived(_)
                | ArchiveError::Empty(_)),
            )) => return Err(BootstrapError::Unrestorable { url, error: Box::new(why) }),
            Err(why) if HANDOVERS.load(Ordering::SeqCst) >= MAX_HANDOVERS => {
                return Err(BootstrapError::HandoverFailed { url, error: Box::new(why) });
            }
            Err(why) => return Ok(RestoreAttempt::Wait(format!("waiting for the archive {url}: {why}"))),
        }
    }
    let old_databases = node.config().data_dir.join(retirement::OLD_DATABASES);
    if node.config().ephemeral && may_exist(&old_databases) {
        return Err(BootstrapError::EmptyAfterStop(old_databases));
    }
    node.restoring.send_replace(None);
    Ok(RestoreAttempt::Nothing)
}

/// Moves the staged databases into `DIR/db`, and initializes Raft with them as its snapshot.
async fn install(node: Arc<Node>, restoration: Restoration) -> Result<(), BootstrapError> {
    let Restoration { url, settings, position, databases } = restoration;
    if local_auth::is_set_in(&settings) {
        local_auth::inherit(&node).await;
    }
    let (owned_node, count) = (node.clone(), databases.len());
    let snapshot = spawn_blocking(move || {
        let (staging, directory) = (staging_dir(&owned_node), owned_node.registry().directory());
        let imported = databases.iter().try_for_each(|(database, file)| {
            import_file(&database_path(&staging, &database.name), file, directory, database, position)
        });
        imported.map(|()| owned_node.machine().open_restored(position, &databases, settings))
    });
    let snapshot = snapshot.await?.map_err(|error| BootstrapError::Install(error.into()))?;
    node.raft()
        .initialize_at(position, [(node.id(), node.peer.clone())].into(), snapshot)
        .await
        .map_err(|error| BootstrapError::Install(error.into()))?;
    let _ = std::fs::remove_dir_all(staging_dir(&node));
    info!(url, databases = count, entry = position.index, "restored from the archive");
    Ok(())
}

fn staging_dir(node: &Node) -> PathBuf {
    node.config().data_dir.join("restore")
}

/// Runs [`try_restore`] on a separate thread, as a restore blocks.
async fn restore_on_thread(
    node: &Arc<Node>,
    source: Source,
) -> Result<Result<Option<Restoration>, UploaderError>, JoinError> {
    let (owned_node, url) = (node.clone(), source.url.clone());
    let mut attempt = spawn_blocking(move || {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(UploaderError::Runtime)?;
        runtime.block_on(try_restore(&owned_node, &source))
    });
    if let Ok(done) = timeout(REPORT_WAIT_AFTER, &mut attempt).await {
        return done;
    }
    if node.restoring.borrow().is_none() {
        node.restoring.send_replace(Some(format!("waiting for the archive {url} to respond")));
    }
    attempt.await
}

impl Source {
    /// Fails unless this node may still start the cluster.
    async fn check_peers(&self) -> Result<(), UploaderError> {
        match (self.peers_are_empty)().await {
            true => Ok(()),
            false => Err(UploaderError::PeersNotEmpty),
        }
    }
}

async fn try_restore(node: &Node, source: &Source) -> Result<Option<Restoration>, UploaderError> {
    let &Source { ref url, takes_over, joiners, .. } = source;
    let voters = node.lifecycle().plan().founders.unwrap_or(1);
    let archive = Archive::open(url, takes_over)?;
    // List these first, so that the lease is that of their owner or a later one.
    let takeovers = archive.takeovers().await?;
    let mut stored_manifest = archive.manifest().await?;
    // The listing also distinguishes a missing bucket from a missing manifest.
    let mut last = stored_manifest.as_ref().map(|manifest| manifest.index);
    archive.list_all(|_, files| last = last.max(files.last_file().map(|file| file.max))).await?;
    let Some(last) = last else {
        if takes_over && takeovers.owner.is_some() {
            let why = format!(
                "the archive {url} is empty, but its folder {TAKEOVERS} shows that it belongs to another cluster. If \
                 that cluster is gone for good, remove {}/{TAKEOVERS}; otherwise pass a new --archive",
                store_url(url).trim_end_matches('/')
            );
            return Err(ArchiveError::Diverged(why).into());
        }
        return Ok(None);
    };
    let mut old = match (&stored_manifest, &takeovers.owner) {
        (None, Some(owner)) => archive.takeover_record(owner).await?,
        _ => stored_manifest.clone().unwrap_or_default(),
    };
    let is_handover =
        node.config().ephemeral && stored_manifest.as_ref().is_some_and(ArchiveManifest::is_ephemeral);
    if takes_over {
        if let Some(why) = old.superseded_reason(url) {
            let why = format!("{why}. To start from it anyway, use --restore-from {url}");
            return Err(ArchiveError::Diverged(why).into());
        }
        check_founders(node, &old, voters + joiners)?;
        // Files alone have no owner.
        if !is_handover && (stored_manifest.is_some() || takeovers.owner.is_some()) {
            let advice = "If that node's cluster runs, use --join; for a copy, use --restore-from; if it is gone for \
                          good, --archive-takeover ends the wait";
            let may_return = old.writer.as_ref().is_some_and(|writer| writer.voters > 1 && !writer.stopped);
            may_take_over(
                node,
                &archive,
                &old,
                if may_return { RESTORE_MARGIN } else { Duration::ZERO },
                advice,
            )
            .await?;
        }
    } else if is_handover {
        check_writer_has_ended(node, &old)?;
    }
    // Check that every database is restorable before writing anything.
    for name in archive.existing_databases().await? {
        History::look_up(&archive.of(&name), PointInTime::Newest, false).await?;
    }
    if node.config().ephemeral {
        let path = node.config().data_dir.clone();
        retirement::discard_old_databases(&path).map_err(|error| ArchiveError::Io { path, error })?;
    }

    let next_span = (last.max(old.index) / EPOCH_SPAN + 1).saturating_mul(EPOCH_SPAN);
    let id = epoch_id()?;
    if !takes_over {
        let position = LogPosition { term: 0, leader: node.id(), index: next_span };
        let databases = restore_all(node, &archive, &old, position, false).await?;
        source.check_peers().await?;
        let settings = settings::restored(node, url, &old, false);
        let epochs = vec![Epoch { id, branch: old.index, first: next_span }];
        return Ok(Some(Restoration {
            url: url.clone(),
            settings: ClusterSettings { epochs, ..settings },
            position,
            databases,
        }));
    }

    source.check_peers().await?;
    let own = || ArchiveWriter { voters, ..writer(node) };
    let (takeover, is_complete, _heartbeats) = if is_handover {
        let acquired = successor::acquire(node, (&archive, url), &old, takeovers.generation(), last);
        let Handover { takeover, is_complete, heartbeats } = Box::pin(acquired).await?;
        HANDOVERS.fetch_add(1, Ordering::SeqCst);
        // The writer has continued meanwhile.
        stored_manifest = archive.manifest().await?.filter(ArchiveManifest::is_ephemeral);
        old = stored_manifest.clone().ok_or(ArchiveError::ManifestChanged)?;
        (takeover, is_complete, Some(heartbeats))
    } else {
        let takeover =
            archive.claim(&takeovers, last, id, &own(), APPENDED_AT.load(Ordering::SeqCst)).await?;
        let heartbeats =
            node.config().ephemeral.then(|| ClaimHeartbeats::start(node, url, &takeover)).transpose()?;
        (takeover, false, heartbeats)
    };
    let settings = settings::restored(node, url, &old, true);
    let Takeover { first, id } = takeover.clone();
    let position = LogPosition { term: 0, leader: node.id(), index: first };
    let mut epochs = old.epochs.clone();
    // Drop the epoch of an earlier attempt that failed before it appended anything.
    epochs.retain(|epoch| epoch.first < next_span);
    epochs.push(Epoch { id, branch: old.index, first });
    // Keep the old cluster's voters, as that cluster may still return until the restore is complete.
    let ArchiveWriter { voters: old_voters, .. } = old.writer.clone().unwrap_or_else(own);
    let mut manifest = ArchiveManifest { overwritten_at: None, ..old.clone() };
    manifest.claim(epochs.clone(), ArchiveWriter { voters: old_voters, ..own() });
    match &stored_manifest {
        Some(stored_manifest) => archive.replace_manifest(stored_manifest, &manifest).await?,
        None => archive.create_manifest(&manifest).await?,
    }
    fault::point("restore.claimed");
    let restored = async {
        let databases = restore_all(node, &archive, &old, position, is_complete).await?;
        source.check_peers().await.map(|()| databases)
    };
    let databases = with_owner_lease(&archive, &takeover, &manifest, Box::pin(restored)).await?;
    APPENDED_AT.store(first, Ordering::SeqCst);
    let clock = || node.machine().commit_clock().clock();
    let appended = async {
        for (database, file) in &databases {
            append_restored(node, &archive, database, file, first).await?;
        }
        Ok(())
    };
    with_owner_lease(&archive, &takeover, &manifest, Box::pin(appended)).await?;
    fault::point("restore.appended");
    let archived = databases.iter().map(|(db, _)| (db.id.0, Archived { name: db.name.clone(), last: first }));
    let (cluster, open, time) = (node.cluster_id(), BTreeMap::new(), Some(clock()));
    let mut uncertain = old.uncertain;
    let lost_from = old.time.filter(|_| !is_complete);
    uncertain.extend(lost_from.map(|from| UncertainPeriod {
        from,
        to: clock(),
        cause: Uncertainty::Restore,
    }));
    let manifest = ArchiveManifest {
        uncertain,
        cluster,
        index: first,
        term: position.term,
        databases: archived.collect(),
        open,
        time,
        writer: Some(own()),
        ..manifest
    };
    archive.complete_takeover(&takeover, &manifest).await?;
    fault::point("restore.recorded");
    Ok(Some(Restoration {
        url: url.clone(),
        settings: ClusterSettings { epochs, ..settings },
        position,
        databases,
    }))
}

/// Fails while other members of the archive's cluster may return.
fn check_founders(node: &Node, manifest: &ArchiveManifest, empty_nodes: usize) -> Result<(), UploaderError> {
    let voters = manifest.writer.as_ref().map_or(1, |writer| writer.voters);
    if empty_nodes >= voters || node.config().archive_takeover {
        return Ok(());
    }
    Err(UploaderError::VotersMayReturn(voters))
}

/// Fails while the ephemeral writer of a `--restore-from` archive may be running. If this node is taken for its replacement,
/// commits are lost. This goes by the writer's clock, as the node may have no right to write to that archive.
fn check_writer_has_ended(node: &Node, manifest: &ArchiveManifest) -> Result<(), UploaderError> {
    let Some(writer) = manifest.writer.as_ref().filter(|writer| !writer.stopped) else { return Ok(()) };
    if manifest.owner_lease_end() <= now() || node.config().archive_takeover {
        return Ok(());
    }
    Err(UploaderError::OriginalMayRun(writer.to_string()))
}

/// Runs `work` while renewing the owner lease, so that other empty nodes wait. Fails unless the claim still holds
/// afterwards.
async fn with_owner_lease<T>(
    archive: &Archive,
    takeover: &Takeover,
    manifest: &ArchiveManifest,
    work: impl Future<Output = Result<T, UploaderError>>,
) -> Result<T, UploaderError> {
    let renewals = async {
        loop {
            sleep(MANIFEST_REFRESH_INTERVAL / 2).await;
            if let Err(error) = renew_owner_lease(archive, takeover, manifest).await {
                return error;
            }
        }
    };
    let done = tokio::select! {
        done = work => done,
        lost = renewals => Err(lost.into()),
    }?;
    match manifest.is_ephemeral() {
        // An app is down meanwhile, and each write of the manifest costs a second.
        true => check_owner_lease(archive, takeover, manifest).await.map(drop)?,
        false => renew_owner_lease(archive, takeover, manifest).await?,
    }
    Ok(done)
}

/// Rewrites the manifest with the current time, unless another node has claimed or reclaimed the archive.
async fn renew_owner_lease(
    archive: &Archive,
    takeover: &Takeover,
    manifest: &ArchiveManifest,
) -> Result<(), ArchiveError> {
    let found = check_owner_lease(archive, takeover, manifest).await?;
    let writer = manifest.writer.clone().map(|writer| ArchiveWriter { time: now(), ..writer });
    let renewed = ArchiveManifest { writer, ..manifest.clone() };
    archive.replace_manifest(&found, &renewed).await
}

/// Returns the stored manifest, unless another node has claimed or reclaimed the archive.
async fn check_owner_lease(
    archive: &Archive,
    takeover: &Takeover,
    manifest: &ArchiveManifest,
) -> Result<ArchiveManifest, ArchiveError> {
    archive.check_claim(takeover).await?;
    let found = archive.manifest().await?.filter(|found| found.epochs == manifest.epochs);
    found.ok_or(ArchiveError::ManifestChanged)
}

/// Restores each database into `DIR/restore`, as of `position`. If the archive `is_complete`, its manifest isn't needed for
/// a consistent state, and may even be an earlier one that has arrived late.
async fn restore_all(
    node: &Node,
    archive: &Archive,
    manifest: &ArchiveManifest,
    position: LogPosition,
    is_complete: bool,
) -> Result<Vec<(DbDescriptor, RestoredFile)>, UploaderError> {
    let (names, staging) = (archive.existing_databases().await?, staging_dir(node));
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&staging)
        .map_err(|error| ArchiveError::Io { path: staging.clone(), error })?;
    let RestorePlan { points, warnings } = match is_complete {
        true => RestorePlan::newest(&names),
        false => RestorePlan::new(archive, manifest, &names).await?,
    };
    warnings.iter().for_each(|warning| warn!("{warning}"));
    let mut restored = Vec::new();
    for (done, (name, point)) in points.iter().enumerate() {
        let label = format!("restoring {name} from the archive, database {} of {}", done + 1, points.len());
        let progress =
            StatusProgress { node, label, bytes: Cell::default(), reported: Cell::new(Instant::now()) };
        let file = database_path(&staging, name);
        restored.push((restore(&archive.of(name), *point, &file, Privacy::Umask, &progress).await?, file));
    }
    // A database keeps its id, unless it was created after the manifest was written.
    let used_ids: BTreeSet<_> = manifest.databases.keys().collect();
    let mut unused = (manifest.index + 1..).filter(|id| !used_ids.contains(id));
    let mut databases = Vec::new();
    for (name, (state, file)) in points.into_keys().zip(restored) {
        let id = manifest
            .databases
            .iter()
            .filter(|(_, archived)| archived.name == name)
            .max_by_key(|(_, archived)| archived.last);
        let id = DbId(id.map(|(id, _)| *id).or_else(|| unused.next()).unwrap_or(position.index));
        let database = DbDescriptor { id, name, page_size: state.page_size };
        let file = RestoredFile::prepare(&file, state.page_size, state.checksum, (state.index, state.time));
        databases.push((database, file.map_err(|error| UploaderError::RestoredFile(error.into()))?));
    }
    Ok(databases)
}

/// Archives a transaction at entry `first` that rewrites page 1, and undoes the commits that the restore has left out.
async fn append_restored(
    node: &Node,
    archive: &Archive,
    database: &DbDescriptor,
    file: &RestoredFile,
    first: u64,
) -> Result<(), UploaderError> {
    let (folder, size) = (archive.of(&database.name), database.page_size);
    let ((mut last, mut time), mut pages) = (file.archived, vec![PageNo(1)]);
    if folder.list().await?.newest() > Some(last) {
        let restored = Arc::new(HistoricalView::find(&folder, PointInTime::Entry(last)).await?);
        let newest = Arc::new(HistoricalView::find(&folder, PointInTime::Newest).await?);
        let changed = newest.changed_since(&restored).await?.into_iter().map(PageNo);
        pages.extend(changed.filter(|page| (2..=file.pages).contains(&page.0) && *page != size.lock_page()));
        (last, time) = (newest.index, newest.time);
    }
    let path = database_path(&staging_dir(node), &database.name);
    let failed = |error| ArchiveError::Io { path: path.clone(), error };
    let (source, per_part) = (File::open(&path).map_err(failed)?, PART_BYTES / size.get());
    let parts = (pages.len() as u32 - 1) / per_part;
    let read_piece = |sequence: u32| {
        let piece = match parts {
            0 => Piece::Complete,
            _ if sequence < parts => Piece::Part { sequence },
            _ => Piece::Last(PartTotals { parts, pages: parts * per_part, fills: 0 }),
        };
        let numbers = pages.chunks(per_part as usize).nth(sequence as usize).unwrap_or_default();
        let (mut body, mut image) = (Vec::new(), vec![0; size.bytes()]);
        encode_piece(&mut body, piece, TxnId(u128::from(first).to_le_bytes()), size, file.pages, numbers, 0);
        for page in numbers {
            source
                .read_exact_at(&mut image, u64::from(page.0 - 1) * u64::from(size.get()))
                .map_err(failed)?;
            body.extend_from_slice(&image);
        }
        Ok::<_, UploaderError>(Bytes::from(body))
    };
    let time = node.machine().commit_clock().clock().max(time);
    let upload = LargeUpload {
        name: database.name.clone(),
        min: last + 1,
        record: JournalRecord { index: first, time, checksum: file.checksum, pieces: parts + 1 },
        parts: (0..parts.into()).collect(),
        last: read_piece(parts)?,
    };
    upload.upload(archive, node, |sequence| ready(read_piece(sequence as u32))).await.map(drop)
}

/// Reports the restore of one database.
struct StatusProgress<'a> {
    node: &'a Node,
    label: String,
    /// Bytes read, and total bytes.
    bytes: Cell<(u64, u64)>,
    reported: Cell<Instant>,
}

impl StatusProgress<'_> {
    fn report(&self) {
        let (read, all) = self.bytes.get();
        self.reported.set(Instant::now());
        self.node.restoring.send_replace(Some(format!(
            "{}: {} of {} MiB",
            self.label,
            read >> 20,
            all.div_ceil(1 << 20)
        )));
    }
}

impl RestoreProgress for StatusProgress<'_> {
    fn begin(&self, bytes: u64) {
        self.bytes.set((0, bytes));
        self.report();
    }

    fn advance(&self, bytes: u64) {
        self.bytes.update(|(read, all)| (read + bytes, all));
        if bytes > 0 && self.reported.get().elapsed().as_secs() > 0 {
            self.report();
        }
    }
}
