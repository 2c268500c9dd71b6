//! Fetches changes from another member if this node's feed has removed them or never had them. A node that was
//! down for a long time receives a database's pages instead of its log entries.
//!
//! Changes are sent in chunks, each on its own stream. The next chunk is requested only after the reader has
//! consumed the previous one, so that slow readers don't hold the streams that state transfers need. The frames are
//! little-endian:
//!
//! ```text
//! client → member
//!   request  0  u8 6, u8 version 1, u8 2: the version of the records, 5 × 0
//!            8  u64 database id; u64 × 2: changes after this entry, up to this one
//!           32  u64 × 2: file and offset where the last chunk ended, as the member reported; at first 0
//!           48  optionally a JSON array of tables: other tables' records may come without their events
//! member → client
//!   records  u8 7, then records as in the member's files (`segment`), divided anywhere
//!   end      0  u8 8, u8 1 if there are more, 6 × 0
//!            8  u64 × 2: file and offset
//!   refused  u8 5, UTF-8 text
//! ```

use super::error::TailError;
use super::memory::MAX_BYTES_PER_RECORD_BYTE;
use super::segment::FeedRecord;
use super::select::FeedFilter;
use super::store::{Feeds, read_record};
use super::tail::{Bookmark, Tail, TailItem};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::select_ok;
use quire_node_core::command::DbId;
use quire_node_engine::db::memory::budget::{Exhausted, Reservation};
use quire_node_engine::node::Node;
use quire_node_engine::runtime::consensus::Frames;
use quire_raft::{NodeId, RequestError};
use quire_vfs::fault;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::debug;

const REQUEST: u8 = 6;
const RECORDS: u8 = 7;
const END: u8 = 8;
const REFUSED: u8 = 5;
const VERSION: u8 = 1;
/// The version of the records that members exchange. The later ones differ only in how they are stored.
const RECORDS_VERSION: u8 = 2;
/// The length of a request without its tables.
const REQUEST_BYTES: usize = 48;
/// The approximate size of a chunk, and the maximum size of a frame's records.
const CHUNK_BYTES: usize = 1 << 20;
/// Timeout for connecting to a member. A reader may wait this long if the member is down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for members to find out whether they have the requested changes.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a member to read its log up to the requested entry.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Bounds the chunks that this node holds for other members. They wait instead of being refused, which would read as
/// "these changes are gone".
static SERVING: Semaphore = Semaphore::const_new(2);

/// Why a chunk can't be fetched from a member.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("the response has a malformed {0}")]
    Malformed(&'static str),
    /// The member's message.
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Memory(#[from] Exhausted),
}

/// Why this node refuses a request for changes. The message is sent to the requesting node.
#[derive(Debug, thiserror::Error)]
enum ServeError {
    #[error("node {0} is not a member of this cluster")]
    NotMember(NodeId),
    #[error("this version doesn't support the request")]
    UnknownRequest,
    #[error("there is no such database")]
    NoDatabase,
    #[error("the database has no change feed")]
    NoFeed,
    #[error("the feed has not read entry {0} yet")]
    Behind(u64),
    #[error("the node is stopping")]
    Stopping,
    #[error(transparent)]
    Open(#[from] TailError),
    #[error(transparent)]
    Read(#[from] io::Error),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct FetchRequest {
    database: DbId,
    after: u64,
    upto: u64,
    bookmark: Bookmark,
    /// The tables that the reader has selected; empty for all.
    tables: Vec<String>,
}

/// Complete records, and the position of the next record, if more follow.
#[derive(Debug)]
struct Chunk {
    records: Vec<u8>,
    more: Option<Bookmark>,
    /// Of a received chunk, includes the room to format the records.
    memory: Reservation,
}

/// The records of a chunk, and the room to format them.
pub(crate) struct FetchedRecords {
    pub(crate) records: Vec<FeedRecord>,
    _memory: Reservation,
}

/// A member that has the requested changes.
pub(crate) struct PeerFeed {
    node: Arc<Node>,
    id: NodeId,
    request: FetchRequest,
    /// The first chunk, until it is consumed.
    first: Option<Chunk>,
    has_ended: bool,
}

/// Whether a frame is a request for changes.
pub(crate) fn is_request(frame: &[u8]) -> bool {
    frame.first() == Some(&REQUEST)
}

fn read_u64(frame: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*frame.get(at..)?.first_chunk()?))
}

impl FetchRequest {
    fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(REQUEST_BYTES);
        out.put_slice(&[REQUEST, VERSION, RECORDS_VERSION, 0, 0, 0, 0, 0]);
        let Bookmark { file, offset } = self.bookmark;
        [self.database.0, self.after, self.upto, file, offset]
            .iter()
            .for_each(|number| out.put_u64_le(*number));
        if !self.tables.is_empty() {
            out.put_slice(serde_json::json!(self.tables).to_string().as_bytes());
        }
        out.freeze()
    }

    fn decode(frame: &[u8]) -> Option<FetchRequest> {
        let [REQUEST, VERSION, RECORDS_VERSION, ..] = *frame else { return None };
        let bookmark = Bookmark { file: read_u64(frame, 32)?, offset: read_u64(frame, 40)? };
        let tables = match frame.get(REQUEST_BYTES..)? {
            [] => Vec::new(),
            json => serde_json::from_slice(json).ok()?,
        };
        Some(FetchRequest {
            database: DbId(read_u64(frame, 8)?),
            after: read_u64(frame, 16)?,
            upto: read_u64(frame, 24)?,
            bookmark,
            tables,
        })
    }

    /// Requests a chunk from a member.
    async fn send(&self, node: &Node, to: NodeId) -> Result<(NodeId, Chunk), FetchError> {
        let opened = timeout(CONNECT_TIMEOUT, node.raft().open_bulk(to)).await;
        let mut stream = opened.map_err(|_| RequestError::TimedOut(CONNECT_TIMEOUT))??;
        stream.send(vec![self.encode()]).await?;
        let (mut records, mut memory) = (Vec::new(), Reservation::default());
        loop {
            let frame = stream.recv().await?.ok_or(FetchError::Malformed("end frame"))?;
            match frame.first() {
                Some(&RECORDS) => {
                    memory.resize((records.len() + frame.len()) * MAX_BYTES_PER_RECORD_BYTE)?;
                    records.extend_from_slice(&frame[1..]);
                }
                Some(&REFUSED) => {
                    return Err(FetchError::Refused(String::from_utf8_lossy(&frame[1..]).into_owned()));
                }
                Some(&END) => {
                    let bookmark = read_u64(&frame, 8).zip(read_u64(&frame, 16));
                    let (file, offset) = bookmark.ok_or(FetchError::Malformed("end frame"))?;
                    let more = (frame[1] != 0).then_some(Bookmark { file, offset });
                    return Ok((to, Chunk { records, more, memory }));
                }
                _ => return Err(FetchError::Malformed("frame")),
            }
        }
    }
}

impl PeerFeed {
    /// Requests a database's changes in the entries `(after, upto]` from all other members, and picks the first
    /// that has them. Returns `None` if no member does.
    pub(crate) async fn find(
        node: &Arc<Node>,
        database: DbId,
        (after, upto): (u64, u64),
        tables: &[String],
    ) -> Result<Option<PeerFeed>, Exhausted> {
        let request =
            FetchRequest { database, after, upto, bookmark: Bookmark::default(), tables: tables.to_vec() };
        let others = node.raft_status().peers.into_keys().filter(|id| *id != node.id());
        let lacks_memory = &AtomicBool::new(false);
        let requests: Vec<_> = others
            .map(|id| {
                let request = request.clone();
                Box::pin(async move {
                    let response = request.send(node, id).await;
                    lacks_memory.fetch_or(matches!(response, Err(FetchError::Memory(_))), Relaxed);
                    response.inspect_err(|why| debug!(peer = id, after, upto, "can't fetch changes: {why}"))
                })
            })
            .collect();
        if requests.is_empty() {
            return Ok(None);
        }
        let Ok(Ok(((id, first), _))) = timeout(LOOKUP_TIMEOUT, select_ok(requests)).await else {
            return if lacks_memory.load(Relaxed) { Err(Exhausted) } else { Ok(None) };
        };
        Ok(Some(PeerFeed { node: node.clone(), id, request, first: Some(first), has_ended: false }))
    }

    /// The next records; `None` after the last ones.
    pub(crate) async fn next(&mut self) -> io::Result<Option<FetchedRecords>> {
        if self.has_ended {
            return Ok(None);
        }
        let lost = |why: FetchError| io::Error::other(format!("node {}: {why}", self.id));
        let chunk = match self.first.take() {
            Some(chunk) => chunk,
            None => self.request.send(&self.node, self.id).await.map_err(lost)?.1,
        };
        let (mut rest, mut records) = (chunk.records.as_slice(), Vec::new());
        while !rest.is_empty() {
            let left = rest.len() as u64;
            let (record, _) =
                read_record(&mut rest, left)?.ok_or_else(|| lost(FetchError::Malformed("record")))?;
            if !record.more {
                self.request.after = record.index;
            }
            records.push(record);
        }
        match chunk.more {
            Some(bookmark) => self.request.bookmark = bookmark,
            None => self.has_ended = true,
        }
        Ok(Some(FetchedRecords { records, _memory: chunk.memory }))
    }

    /// The last entry whose changes have all arrived.
    pub(crate) fn index(&self) -> u64 {
        self.request.after
    }
}

/// Sends a chunk to another node.
pub(crate) async fn serve(
    node: &Arc<Node>,
    feeds: Option<Arc<Feeds>>,
    from: NodeId,
    request: &[u8],
    stream: &mut dyn Frames,
) {
    let sent = match handle_request(node, feeds, from, request).await {
        Ok((chunk, _permit)) => send(chunk, stream).await,
        Err(why) => {
            debug!(peer = from, "changes refused: {why}");
            let message = why.to_string();
            stream.send(vec![[&[REFUSED], message.as_bytes()].concat().into()]).await
        }
    };
    if let Err(error) = sent {
        debug!(peer = from, "can't send changes: {error}");
    }
    stream.finish();
}

async fn send(chunk: Chunk, stream: &mut dyn Frames) -> Result<(), RequestError> {
    let mut records = Bytes::from(chunk.records);
    while !records.is_empty() {
        let part = records.split_to(records.len().min(CHUNK_BYTES));
        stream.send(vec![Bytes::from_static(&[RECORDS]), part]).await?;
        fault::point("feed.sent");
    }
    let mut end = BytesMut::from(&[END, chunk.more.is_some().into(), 0, 0, 0, 0, 0, 0][..]);
    let Bookmark { file, offset } = chunk.more.unwrap_or_default();
    end.put_u64_le(file);
    end.put_u64_le(offset);
    stream.send(vec![end.freeze()]).await
}

async fn handle_request(
    node: &Arc<Node>,
    feeds: Option<Arc<Feeds>>,
    from: NodeId,
    request: &[u8],
) -> Result<(Chunk, SemaphorePermit<'static>), ServeError> {
    if !node.raft_status().peers.contains_key(&from) {
        return Err(ServeError::NotMember(from));
    }
    let request = FetchRequest::decode(request).ok_or(ServeError::UnknownRequest)?;
    let name = node.registry().name_of(request.database).ok_or(ServeError::NoDatabase)?;
    let has_feed = node.context().feed_watermark.get().is_some_and(|watermark| watermark.has(&name));
    let feeds = feeds.filter(|_| has_feed).ok_or(ServeError::NoFeed)?;
    let caught_up = async {
        let mut position = feeds.position();
        position.wait_for(|at| *at >= request.upto).await.map(drop)
    };
    let behind = |_| ServeError::Behind(request.upto);
    timeout(CATCH_UP_TIMEOUT, caught_up).await.map_err(behind)?.map_err(|_| ServeError::Stopping)?;
    let tail = Tail::open(node, &feeds, request.database, request.after).await?;
    let mut tail = tail.ok_or(ServeError::NoDatabase)?;
    let permit = SERVING.acquire().await.map_err(|_| ServeError::Stopping)?;
    let read = spawn_blocking(move || {
        tail.seek(request.bookmark)?;
        read_chunk(&mut tail, request)
    });
    Ok((read.await.map_err(|_| ServeError::Stopping)??, permit))
}

/// Reads a chunk of the stored changes up to an entry.
fn read_chunk(tail: &mut Tail, request: FetchRequest) -> io::Result<Chunk> {
    let chunk =
        |records: Vec<u8>, more| Chunk { memory: Reservation::existing(records.len()), records, more };
    let mut records = Vec::new();
    let filter = FeedFilter { tables: request.tables, ..FeedFilter::default() };
    while records.len() < CHUNK_BYTES {
        match tail.step(|_| true, |record| filter.skips(record))? {
            TailItem::Record(record) if record.index <= request.upto => {
                record.encode(&mut records)?;
            }
            TailItem::Record(_) | TailItem::Wait => return Ok(chunk(records, None)),
            TailItem::Ended(_) | TailItem::Gone(_) | TailItem::NoRoom(_) => {
                return Err(io::Error::other("the changes are no longer stored"));
            }
        }
    }
    Ok(chunk(records, Some(tail.bookmark())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_round_trips() {
        let bookmark = Bookmark { file: 4, offset: 5 };
        let request = FetchRequest { database: DbId(1), after: 2, upto: 3, bookmark, tables: Vec::new() };
        let bytes = request.encode();
        assert_eq!(bytes, [0x02_01_06, 1, 2, 3, 4, 5].map(u64::to_le_bytes).concat());
        assert!(is_request(&bytes));
        assert_eq!(FetchRequest::decode(&bytes), Some(request.clone()));
        let filtered = FetchRequest { tables: vec!["a,\"b".into()], ..request };
        assert_eq!(FetchRequest::decode(&filtered.encode()), Some(filtered));
        assert!((0..bytes.len()).all(|end| FetchRequest::decode(&bytes[..end]).is_none()));
    }
}
