//! The source of a transfer.

use super::frames::{DONE, Offer, TransferRequest, encode_refusal, pages_frame};
use super::{MAX_HASHES_PER_FRAME, MAX_QUEUED_FRAMES, TransferError};
use crate::db::database::Database;
use crate::db::database::view::View;
use crate::db::registry::Registry;
use crate::runtime::blocking;
use crate::runtime::consensus::Frames;
use bytes::Bytes;
use quire_raft::{NodeId, RequestError};
use quire_vfs::fault;
use quire_vfs::format::PageNo;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tracing::{debug, info};

/// Approximate bytes of pages in one frame.
const FRAME_BYTES: usize = 256 << 10;
/// How long a source that lags may take to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves one transfer, which another node has requested with the frame `request`. `dispatched` is the last entry that
/// this node has dispatched to its databases.
pub async fn serve(
    registry: &Arc<Registry>,
    dispatched: watch::Receiver<Option<u64>>,
    peer: NodeId,
    request: Bytes,
    mut stream: impl Frames,
) {
    match send_state(registry, dispatched, peer, request, &mut stream).await {
        Ok(()) => {}
        Err(TransferError::Network(error)) => debug!(peer, "transfer: {error}"),
        Err(error) => {
            debug!(peer, "transfer refused: {error}");
            // The receiver names this node itself.
            let why = if let TransferError::Refused { why, .. } = error { why } else { error.to_string() };
            let _ = stream.send(vec![encode_refusal(&why)]).await;
        }
    }
    stream.finish();
}

async fn send_state(
    registry: &Arc<Registry>,
    mut dispatched: watch::Receiver<Option<u64>>,
    peer: NodeId,
    request: Bytes,
    stream: &mut dyn Frames,
) -> Result<(), TransferError> {
    let own_id = registry.node_id();
    let refused = move |why: String| TransferError::Refused { peer: own_id, why };
    let lost = || TransferError::Network(RequestError::Lost("the stream ended".into()));
    let request = TransferRequest::decode(request).map_err(|error| refused(error.to_string()))?;
    let database = registry.open(request.database).await.map_err(|error| refused(error.to_string()))?;
    let database = database.ok_or_else(|| refused(format!("it has no database {}", request.database)))?;
    // Hashes of pages that this node's replica doesn't have are ignored.
    let own_pages = database.pages() as usize;
    let (mut peer_hashes, mut left) = (Vec::<u64>::new(), request.hashes as usize);
    while left > 0 {
        let frame = stream.recv().await?.ok_or_else(lost)?;
        if frame.is_empty() || frame.len() % 8 != 0 || frame.len() > 8 * MAX_HASHES_PER_FRAME {
            return Err(refused("malformed list of page hashes".into()));
        }
        left = left.saturating_sub(frame.len() / 8);
        let hashes = frame.chunks_exact(8).map(|b| b.first_chunk().map_or(0, |b| u64::from_le_bytes(*b)));
        peer_hashes.extend(hashes.take(own_pages - peer_hashes.len().min(own_pages)));
    }
    let caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, async {
        let _ = dispatched.wait_for(|at| at.is_some_and(|at| at >= request.at_least)).await;
        let as_of = dispatched.borrow().unwrap_or_default();
        database.wait_until_applied().await;
        as_of
    });
    let timed_out = |_| refused(format!("it hasn't applied entry {} yet", request.at_least));
    let as_of = caught_up.await.map_err(timed_out)?.max(request.at_least);

    let (frames, mut ready) = mpsc::channel(MAX_QUEUED_FRAMES);
    let own_database = database.clone();
    let reading = own_database.context.on_thread(move || {
        // Without the state of the repair, which quotes the receiver's own refusal.
        if let Some(why) = database.with_health(|health| Some(health.fence()?.why().to_owned())) {
            return Err(refused(why));
        }
        let view = database.wait_view()?;
        if !view.consistent {
            // An offline change hides the pages, but a probe needs only the replica's position and checksum.
            if request.hashes == 0
                && database.last_index_and_checksum() == Some((view.position.index, view.checksum))
            {
                blocking::send(&frames, vec![offer(&view, as_of, view.pages).encode()]);
            }
            return Err(refused("it is replaying its log".into()));
        }
        send_pages(&database, &view, as_of, &peer_hashes, peer, &frames)
    });
    while let Some(frame) = ready.recv().await {
        stream.send(frame).await?;
    }
    reading.await.unwrap_or(Err(TransferError::Stopping))
}

fn offer(view: &View, as_of: u64, differing: u32) -> Offer {
    let &View { position, checksum, pages, .. } = view;
    Offer {
        page_size: view.page_size().get(),
        position,
        as_of: as_of.max(position.index),
        checksum,
        pages,
        differing,
    }
}

/// Reads the pages that differ, and sends them in frames.
fn send_pages(
    database: &Arc<Database>,
    view: &View,
    as_of: u64,
    peer_hashes: &[u64],
    peer: NodeId,
    frames: &mpsc::Sender<Vec<Bytes>>,
) -> Result<(), TransferError> {
    let size = database.page_size;
    let differs = |page: &PageNo| {
        let at = page.0 as usize - 1;
        peer_hashes.get(at) != view.hashes.get(at)
    };
    let differing: Vec<PageNo> = (1..=view.pages).map(PageNo).filter(differs).collect();
    let offer = offer(view, as_of, differing.len() as u32);
    let index = view.position.index;
    info!(
        database = database.name,
        peer,
        index,
        differing = differing.len(),
        pages = view.pages,
        "sending state"
    );
    let send = |frame| match blocking::send(frames, frame) {
        true => Ok(()),
        false => Err(TransferError::Network(RequestError::Lost("the receiver is gone".into()))),
    };
    send(vec![offer.encode()])?;
    let mut image = vec![0; size.bytes()];
    for pages in differing.chunks((FRAME_BYTES / size.bytes()).max(1)) {
        let mut frame = pages_frame(pages, size);
        for page in pages {
            if !view.read_verified(*page, &mut image)? {
                database.report_corrupt_page(*page, index);
                let why = format!("its page {page} is corrupt");
                return Err(TransferError::Refused { peer: database.context.node_id, why });
            }
            frame.extend_from_slice(&image);
        }
        send(vec![frame.freeze()])?;
        fault::point("transfer.sent");
    }
    send(vec![Bytes::from_static(DONE)])
}
