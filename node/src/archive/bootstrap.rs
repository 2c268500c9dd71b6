//! Starts a new cluster from an archive, on an empty data directory.
//!
//! 1. Wait until the archive can be read, and its writer's lease has run out.
//! 2. Take it over: its record gets a new epoch, which stops any previous writer ([`super::lineage`]).
//! 3. Restore the newest state of each database into `DIR/restore`.
//! 4. Append a transaction without effect to each database, at the epoch's first entry. Files that the previous writer
//!    still had in flight end earlier, so no restore prefers them.
//! 5. Record that entry as the archive's last one.
//! 6. Install the files as a Raft snapshot at that entry. Other members fetch it as they do any snapshot.
//!
//! The directory counts as empty until step 6, so a start after a crash repeats the steps. `--restore-from` leaves out
//! those that write to the archive.

use super::ArchiveError;
use super::journal::JournalRecord;
use super::lineage::writer;
use super::locate::History;
use super::moment::{Moment, now, rfc3339};
use super::restore::{RestoreProgress, restore};
use super::store::{Archive, ArchiveHead, ArchiveWriter, Archived, REFRESH};
use super::upload::Batch;
use crate::cluster::settings::epoch_id;
use crate::core::command::{DbId, Described};
use crate::core::settings::{EPOCH_SPAN, Epoch};
use crate::core::uncertain::{UncertainPeriod, Uncertainty};
use crate::db::storage::creation::{RestoredFile, import_file};
use crate::db::storage::database_path;
use crate::node::Node;
use quire_raft::{LogPosition, NodeId, Peer};
use quire_vfs::fault;
use quire_vfs::format::PageNo;
use quire_vfs::format::transaction::{TxnId, encode_head};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

const RETRY_BACKOFF: Duration = Duration::from_secs(2);
/// An attempt that has reported nothing for this long is said to wait for the archive.
const SILENCE: Duration = Duration::from_secs(2);

/// An archive to restore.
#[derive(Clone)]
struct Source {
    url: String,
    /// Whether the new cluster continues it.
    takes_over: bool,
    /// The number of voters in the new cluster.
    voters: usize,
}

/// The result of the steps 1 to 5.
struct Restoration {
    epochs: Vec<Epoch>,
    position: LogPosition,
    databases: Vec<(Described, RestoredFile)>,
}

/// Starts a cluster of these voters from their archive, or else from that of `--restore-from`. False: they are
/// empty, or there is neither.
pub(crate) async fn restore_cluster(
    node: &Arc<Node>,
    members: BTreeMap<NodeId, Peer>,
    archive: Option<String>,
) -> Result<bool, String> {
    let own = archive.map(|url| (url, true));
    let copied = node.config().restore_from.clone().map(|url| (url, false));
    for (url, takes_over) in own.into_iter().chain(copied) {
        let source = Source { url: url.clone(), takes_over, voters: members.len() };
        let Some(Restoration { epochs, position, databases }) = retry(node, &source).await? else {
            if !takes_over {
                return Err(format!("--restore-from {url}: this archive is empty"));
            }
            continue;
        };
        let (machine, count) = (node.machine().clone(), databases.len());
        let snapshot = spawn_blocking(move || machine.open_restored(position, &databases, epochs)).await;
        let snapshot = snapshot.map_err(|error| error.to_string())?;
        node.raft().initialize_at(position, members, snapshot).await.map_err(|error| error.to_string())?;
        let _ = std::fs::remove_dir_all(staging(node));
        info!(url, databases = count, entry = position.index, "restored from the archive");
        node.restoring.send_replace(None);
        return Ok(true);
    }
    node.restoring.send_replace(None);
    Ok(false)
}

fn staging(node: &Node) -> PathBuf {
    node.config().data_dir.join("restore")
}

/// Repeats attempts for as long as the archive is unreachable or in use.
async fn retry(node: &Arc<Node>, source: &Source) -> Result<Option<Restoration>, String> {
    let url = &source.url;
    loop {
        let (ours, theirs) = (node.clone(), source.clone());
        // On a thread of its own, as a restore blocks.
        let mut attempt = spawn_blocking(move || {
            let runtime = Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(|error| ArchiveError::Node(error.to_string()))?;
            runtime.block_on(attempt(&ours, &theirs))
        });
        let done = match timeout(SILENCE, &mut attempt).await {
            Ok(done) => done,
            Err(_) => {
                if node.restoring.borrow().is_none() {
                    node.restoring.send_replace(Some(format!("waiting for the archive {url} to answer")));
                }
                attempt.await
            }
        };
        match done.map_err(|error| error.to_string())? {
            Ok(restored) => return Ok(restored),
            Err(ArchiveError::History(why)) => return Err(why),
            Err(
                why @ (ArchiveError::Url { .. }
                | ArchiveError::Damaged { .. }
                | ArchiveError::Missing(_)
                | ArchiveError::Gap(_)
                | ArchiveError::Late(_)
                | ArchiveError::Empty(_)),
            ) => {
                return Err(format!(
                    "the newest state of the archive {url} can't be restored: {why}. Start the node with a new \
                     --archive, and load what is intact with `quire restore --from {url} --all --into`, or an earlier \
                     state with --at"
                ));
            }
            Err(why) => node.restoring.send_replace(Some(format!("waiting for the archive {url}: {why}"))),
        };
        sleep(RETRY_BACKOFF).await;
    }
}

async fn attempt(node: &Node, source: &Source) -> Result<Option<Restoration>, ArchiveError> {
    let &Source { ref url, takes_over, voters } = source;
    let archive = Archive::open(url, takes_over)?;
    let found = archive.head().await?;
    // The listing also tells a missing bucket from a missing record.
    let mut last = found.as_ref().map(|head| head.index);
    archive.list_all(|_, files| last = last.max(files.last_file().map(|file| file.max))).await?;
    let Some(last) = last else { return Ok(None) };
    let old = found.clone().unwrap_or_default();
    if takes_over {
        check_current(url, &old)?;
        check_lease(node, &old, voters)?;
    }
    // Before anything is written.
    for name in archive.existing().await? {
        History::look_up(&archive.of(&name), Moment::Newest, false).await?;
    }

    let first = (last / EPOCH_SPAN + 1).saturating_mul(EPOCH_SPAN);
    let mut epochs = if takes_over { old.epochs.clone() } else { Vec::new() };
    // An attempt that has appended nothing leaves no epoch.
    epochs.retain(|epoch| epoch.first < first);
    epochs.push(Epoch { id: epoch_id().map_err(ArchiveError::Node)?, branch: old.index, first });
    let position = LogPosition { term: 0, leader: node.id(), index: first };
    if !takes_over {
        let databases = restore_all(node, &archive, &old, position).await?;
        return Ok(Some(Restoration { epochs, position, databases }));
    }

    let mut head = old.clone();
    // Until the restore is complete, the old cluster may still return.
    let before = old.writer.as_ref().map_or(voters, |writer| writer.voters);
    head.claim(epochs.clone(), ArchiveWriter { voters: before, ..writer(node) });
    if archive.head().await? != found {
        return Err(ArchiveError::Changed);
    }
    archive.set_head(&head, found.is_none()).await?;
    fault::point("restore.claimed");
    let work = async {
        let databases = restore_all(node, &archive, &old, position).await?;
        renew_lease(&archive, &head).await?;
        for (database, file) in &databases {
            append_first(&archive, database, file, first).await?;
        }
        Ok(databases)
    };
    let databases = tokio::select! {
        databases = work => databases,
        lost = hold_lease(&archive, &head) => Err(lost),
    }?;
    fault::point("restore.appended");
    let archived = databases.iter().map(|(db, _)| (db.id.0, Archived { name: db.name.clone(), last: first }));
    let (cluster, open, time) = (node.cluster_id(), BTreeMap::new(), Some(now()));
    let mut uncertain = old.uncertain;
    uncertain.extend(old.time.map(|from| UncertainPeriod { from, to: now(), cause: Uncertainty::Restore }));
    let head = ArchiveHead {
        uncertain,
        cluster,
        index: first,
        term: position.term,
        databases: archived.collect(),
        open,
        time,
        writer: Some(ArchiveWriter { voters, ..writer(node) }),
        ..head
    };
    renew_lease(&archive, &head).await?;
    fault::point("restore.recorded");
    Ok(Some(Restoration { epochs, position, databases }))
}

/// Fails if the cluster has left the archive, which then lacks its later commits.
fn check_current(url: &str, head: &ArchiveHead) -> Result<(), ArchiveError> {
    let Some(successor) = &head.successor else { return Ok(()) };
    let why = match successor.as_str() {
        "" => "turned it off".to_owned(),
        successor => format!("continued in {successor}: use that for --archive"),
    };
    Err(ArchiveError::History(format!(
        "the archive {url} is out of date, as its cluster {why}. To start from it all the same, use --restore-from {url}"
    )))
}

/// Fails while another process may still write the archive, or other members of its cluster may return.
fn check_lease(node: &Node, head: &ArchiveHead, voters: usize) -> Result<(), ArchiveError> {
    if node.config().archive_takeover {
        return Ok(());
    }
    if let Some(before) =
        head.writer.as_ref().map(|writer| writer.voters).filter(|before| voters == 1 && *before > 1)
    {
        return Err(ArchiveError::Node(format!(
            "its cluster has {before} voters, and the others may still have their disks. Start this node with --join \
             and a new --node-id. If all disks are lost, use --archive-takeover, or --bootstrap-expect on all nodes"
        )));
    }
    let is_own = head.writer.as_ref().is_some_and(|other| other.instance == writer(node).instance);
    if is_own || now() >= head.lease_end() {
        return Ok(());
    }
    let other = head.writer.as_ref().map_or("another node".to_owned(), ToString::to_string);
    Err(ArchiveError::Node(format!(
        "{other} may still be writing it. This node restores it at {}, unless it is written again. If that node's \
         cluster runs, use --join; for a copy, use --restore-from; if it is gone for good, --archive-takeover ends the wait",
        rfc3339(head.lease_end())
    )))
}

/// Writes the record with the present time, unless another node has taken the archive over.
async fn renew_lease(archive: &Archive, head: &ArchiveHead) -> Result<(), ArchiveError> {
    if archive.head().await?.is_none_or(|found| found.epochs != head.epochs) {
        return Err(ArchiveError::Changed);
    }
    let writer = head.writer.clone().map(|writer| ArchiveWriter { time: now(), ..writer });
    archive.set_head(&ArchiveHead { writer, ..head.clone() }, false).await
}

/// Keeps other empty nodes waiting. Returns why it no longer can.
async fn hold_lease(archive: &Archive, head: &ArchiveHead) -> ArchiveError {
    loop {
        sleep(REFRESH / 2).await;
        if let Err(error) = renew_lease(archive, head).await {
            return error;
        }
    }
}

/// Restores each database into the node's directory of databases, as of `position`.
async fn restore_all(
    node: &Node,
    archive: &Archive,
    head: &ArchiveHead,
    position: LogPosition,
) -> Result<Vec<(Described, RestoredFile)>, ArchiveError> {
    let (names, staging) = (archive.existing().await?, staging(node));
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&staging)
        .map_err(|error| ArchiveError::Io { path: staging.clone(), error })?;
    let mut restored = Vec::new();
    for (done, name) in names.iter().enumerate() {
        let what = format!("restoring {name} from the archive, database {} of {}", done + 1, names.len());
        let progress = Progress { node, what, bytes: Cell::default(), reported: Cell::new(Instant::now()) };
        let file = database_path(&staging, name);
        restored.push((restore(&archive.of(name), Moment::Newest, &file, &progress).await?, file));
    }
    // A database keeps its id, unless it was created after the record was written.
    let known: BTreeSet<_> = head.databases.keys().collect();
    let mut unused = (head.index + 1..).filter(|id| !known.contains(id));
    let mut databases = Vec::new();
    for (name, (state, file)) in names.into_iter().zip(restored) {
        let id = head.databases.iter().filter(|(_, it)| it.name == name).max_by_key(|(_, it)| it.last);
        let id = DbId(id.map(|(id, _)| *id).or_else(|| unused.next()).unwrap_or(position.index));
        let database = Described { id, name, page_size: state.page_size };
        let imported = import_file(&file, node.registry().directory(), &database, position, state.checksum);
        let (first_page, pages) = imported.map_err(|error| ArchiveError::Node(error.to_string()))?;
        let file =
            RestoredFile { archived: (state.index, state.time), checksum: state.checksum, pages, first_page };
        databases.push((database, file));
    }
    Ok(databases)
}

/// Archives a transaction at the entry `first` that writes page 1 as it is.
async fn append_first(
    archive: &Archive,
    database: &Described,
    file: &RestoredFile,
    first: u64,
) -> Result<(), ArchiveError> {
    let (last, time) = file.archived;
    let mut body = Vec::new();
    encode_head(
        &mut body,
        TxnId(u128::from(first).to_le_bytes()),
        database.page_size,
        file.pages,
        &[PageNo(1)],
        0,
    );
    body.extend_from_slice(&file.first_page);
    let record = JournalRecord { index: first, time: now().max(time), checksum: file.checksum, pieces: 1 };
    let batch =
        Batch { name: database.name.clone(), min: last + 1, transactions: vec![(record, body.into())] };
    batch.upload(archive).await.map(drop)
}

/// Reports the restore of one database.
struct Progress<'a> {
    node: &'a Node,
    what: String,
    /// Bytes that were read, and those of all files.
    bytes: Cell<(u64, u64)>,
    reported: Cell<Instant>,
}

impl Progress<'_> {
    fn report(&self) {
        let (read, all) = self.bytes.get();
        self.reported.set(Instant::now());
        self.node.restoring.send_replace(Some(format!(
            "{}: {} of {} MiB",
            self.what,
            read >> 20,
            all.div_ceil(1 << 20)
        )));
    }
}

impl RestoreProgress for Progress<'_> {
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
