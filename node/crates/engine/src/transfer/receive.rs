//! The receiver of a transfer.

use super::frames::{Frame, Offer, TransferRequest, decode_pages, encode_hashes};
use super::{MAX_HASHES_PER_FRAME, MAX_QUEUED_FRAMES, TransferError};
use crate::db::DbError;
use crate::db::apply::applied::Applied;
use crate::db::database::Database;
use crate::db::repair::Progress;
use crate::db::repair::install::Received;
use crate::db::storage::incoming::{StagingFile, Target};
use crate::runtime::blocking;
use crate::runtime::consensus::{Consensus, Frames};
use bytes::Bytes;
use quire_node_core::command::DbId;
use quire_node_core::head::Head;
use quire_raft::{NodeId, RequestError};
use quire_vfs::fault;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tracing::{info, warn};

/// How often progress is logged.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for this node's log to reach the state that a source offers.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Repair,
    /// Installing a Raft snapshot. This node's log hasn't reached the offered state, so the head check comes later.
    Snapshot,
}

/// Requests the position and checksum of `peer`'s replica, as of the entry `at_least` or later, without its pages.
pub(crate) async fn probe(
    consensus: &dyn Consensus,
    database: DbId,
    peer: NodeId,
    at_least: u64,
) -> Result<Offer, TransferError> {
    let mut stream = consensus.open_bulk(peer).await?;
    request(&mut *stream, peer, database, at_least, &[]).await
}

/// Sends the hashes of the pages that this node has, and returns the source's offer.
async fn request(
    stream: &mut dyn Frames,
    peer: NodeId,
    database: DbId,
    at_least: u64,
    hashes: &[u64],
) -> Result<Offer, TransferError> {
    stream.send(vec![TransferRequest { hashes: hashes.len() as u32, database, at_least }.encode()]).await?;
    for chunk in hashes.chunks(MAX_HASHES_PER_FRAME) {
        stream.send(vec![encode_hashes(chunk)]).await?;
    }
    match next(stream, peer).await? {
        Frame::Offer(offer) if offer.fits(hashes.len()) && offer.as_of >= at_least => Ok(offer),
        _ => Err(TransferError::Malformed { peer, what: "state" }),
    }
}

/// Fails unless the offered state matches `head` (the database's head at the time of the request), or a later state in
/// the log.
async fn check(
    database: &Database,
    head: Head,
    offer: &Offer,
    (peer, purpose): (NodeId, Purpose),
) -> Result<(), TransferError> {
    let (index, heads) = (offer.position.index, || database.context.heads());
    let is_valid = if index <= head.last {
        (index, Some(offer.checksum)) == (head.last, head.checksum)
    } else if purpose == Purpose::Snapshot {
        true
    } else {
        let deadline = tokio::time::Instant::now() + CATCH_UP_TIMEOUT;
        while heads().dispatched_index() < index {
            // A log that needs a snapshot can't advance until this transfer ends.
            if database.is_snapshot_waiting.load(Relaxed) || tokio::time::Instant::now() >= deadline {
                return Err(TransferError::LogBehind(index));
            }
            tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
        }
        heads().had_state(database.id, index, offer.checksum)
    };
    if is_valid {
        return Ok(());
    }
    let (checksum, last) = (offer.checksum, head.last);
    let why = format!(
        "its replica (entry {index}, checksum {checksum}) matches no state in the log since entry {last}"
    );
    Err(TransferError::Refused { peer, why })
}

/// Gets a database's state from `peer`, with at least the entry `at_least`. For a fenced database, this node rehashes
/// the files and holds back later entries; otherwise it uses the page hashes in memory.
pub(super) async fn receive(
    consensus: &dyn Consensus,
    database: &Arc<Database>,
    peer: NodeId,
    at_least: u64,
    purpose: Purpose,
) -> Result<Received, TransferError> {
    let verified_head = || database.context.heads().get(database.id).filter(Head::is_verified);
    if purpose == Purpose::Repair && verified_head().is_none() {
        return Err(TransferError::Unverified);
    }
    database.is_snapshot_waiting.fetch_or(purpose == Purpose::Snapshot, Relaxed);
    let turn = database.transfers.clone().lock_owned().await;
    database.is_snapshot_waiting.fetch_and(purpose != Purpose::Snapshot, Relaxed);
    let fenced = database.fenced().is_some();
    let task_database = database.clone();
    let prepare = move || -> Result<(StagingFile, Vec<u64>, u64, bool), DbError> {
        task_database.flush_installed()?;
        // The pages that will be overwritten may hold an offline change that the user still needs.
        if let Some(kept) = task_database.keep_offline_change()? {
            warn!(
                database = task_database.name,
                "its file was changed while the node was down; that state is kept as {}",
                kept.display()
            );
        }
        let staging = StagingFile::open(task_database.path(), task_database.id, task_database.page_size)?;
        let view = match task_database.wait_view() {
            Ok(view) => view,
            // SQLite can't open the file, or a checkpoint was interrupted: all pages are needed.
            Err(DbError::Sqlite { error, .. }) if task_database.unreadable().is_some() => {
                warn!(
                    database = task_database.name,
                    "can't read the local replica; fetching all pages: {error}"
                );
                return Ok((staging, Vec::new(), task_database.with_applied(Applied::last), true));
            }
            Err(error) => return Err(error),
        };
        task_database.save_copy_if_outvoted(&view)?;
        let read = fenced || !view.consistent;
        let mut hashes = if read { view.read_hashes() } else { view.hashes.clone() };
        // Request the dirty pages again: they may be only in the WAL, and the database file plus the received pages
        // must yield the new state.
        for page in &view.dirty {
            hashes.get_mut(page.0 as usize - 1).into_iter().for_each(|hash| *hash = 0);
        }
        Ok((staging, hashes, view.position.index, read))
    };
    let prepared = database.context.on_thread(prepare).await.map_err(|_| TransferError::Stopping)?;
    let (staging, hashes, since, read) = prepared?;
    // After an interrupted checkpoint, the hashed file may have pages of later entries.
    let base = since.max(database.with_applied(Applied::consistent_from));
    // Hold back entries only after the files were read, so that few have to wait.
    let at_least = if fenced { at_least.max(database.hold_entries()) } else { at_least };
    let resumed = staging.len();
    let mut local_hashes = hashes.clone();
    staging.overlay(&mut local_hashes);

    let head = verified_head();
    let at_least = at_least.max(head.map_or(0, |head| head.last));
    let mut stream = consensus.open_bulk(peer).await?;
    let stream = &mut *stream;
    let offer = request(stream, peer, database.id, at_least, &local_hashes).await?;
    drop(local_hashes);
    if offer.page_size != database.page_size.get() {
        return Err(TransferError::Malformed { peer, what: "state" });
    }
    match (head, purpose) {
        (Some(head), _) => check(database, head, &offer, (peer, purpose)).await?,
        (None, Purpose::Repair) => return Err(TransferError::Unverified),
        (None, Purpose::Snapshot) => {}
    }
    let total = u64::from(offer.differing);
    info!(
        database = database.name,
        peer,
        index = offer.position.index,
        pages = total,
        resumed,
        "receiving state"
    );
    let result = receive_pages(stream, peer, database, staging, (offer.pages, total)).await;
    database.set_transfer(None);
    let staging = result?;
    let target = Target { position: offer.position, as_of: offer.as_of, base, checksum: offer.checksum };
    let seal = database.context.on_thread(move || staging.seal(target, offer.pages, hashes));
    let incoming = seal.await.map_err(|_| TransferError::Stopping)??;
    Ok(Received { incoming, since, read, _turn: turn })
}

/// The next frame; fails on a refusal.
async fn next(stream: &mut dyn Frames, peer: NodeId) -> Result<Frame, TransferError> {
    let lost = || TransferError::Network(RequestError::Lost("the stream ended early".into()));
    let frame = stream.recv().await?.ok_or_else(lost)?;
    match Frame::decode(frame) {
        Some(Frame::Refused(why)) => Err(TransferError::Refused { peer, why }),
        Some(frame) => Ok(frame),
        None => Err(TransferError::Malformed { peer, what: "frame" }),
    }
}

/// Receives and stages the pages; a separate thread writes them to disk.
async fn receive_pages(
    stream: &mut dyn Frames,
    peer: NodeId,
    database: &Arc<Database>,
    mut staging: StagingFile,
    (pages, total): (u32, u64),
) -> Result<StagingFile, TransferError> {
    let (frames, mut staged) = mpsc::channel::<Bytes>(MAX_QUEUED_FRAMES);
    let task_database = database.clone();
    let writing = database.context.on_thread(move || {
        let (mut received, mut reported) = (0, Instant::now());
        while let Some(frame) = blocking::next(&mut staged) {
            let malformed = || TransferError::Malformed { peer, what: "page" };
            for (page, image) in decode_pages(&frame, task_database.page_size, pages).ok_or_else(malformed)? {
                if received == total {
                    return Err(malformed());
                }
                staging.stage(page, image)?;
                received += 1;
            }
            fault::point("transfer.staged");
            task_database.set_transfer(Some(Progress { received, total }));
            if reported.elapsed() >= PROGRESS_INTERVAL {
                reported = Instant::now();
                info!(database = task_database.name, peer, received, total, "receiving state");
            }
        }
        if received == total {
            Ok(staging)
        } else {
            Err(TransferError::Malformed { peer, what: "count of pages" })
        }
    });
    let received = async {
        loop {
            match next(stream, peer).await? {
                Frame::Pages(pages) => {
                    if frames.send(pages).await.is_err() {
                        return Ok(()); // The writer has failed; its error is returned below.
                    }
                }
                Frame::Done => return Ok(()),
                _ => return Err(TransferError::Malformed { peer, what: "frame" }),
            }
        }
    };
    let received = received.await;
    drop(frames);
    let staging = writing.await.map_err(|_| TransferError::Stopping)?;
    received.and(staging)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::database::regressions::created;
    use quire_raft::LogPosition;

    /// A repair waits for the log, and a snapshot waits for the repair, so on a fenced node that needs a snapshot the repair
    /// must give way.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_repair_stops_waiting_for_the_log_when_a_snapshot_waits() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        let head = database.context.heads().get(database.id).unwrap();
        let position = LogPosition { index: 100, ..LogPosition::default() };
        let (page_size, checksum) = (database.page_size.get(), Default::default());
        let offer = Offer { page_size, position, as_of: 100, checksum, pages: 1, differing: 0 };
        let check_once =
            || tokio::time::timeout(Duration::ZERO, check(&database, head, &offer, (2, Purpose::Repair)));
        assert!(check_once().await.is_err(), "it should wait for the log");
        database.is_snapshot_waiting.store(true, Relaxed);
        assert!(matches!(check_once().await, Ok(Err(TransferError::LogBehind(100)))));
    }
}
