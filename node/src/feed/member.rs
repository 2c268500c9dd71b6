//! Gets changes from another member that this node's feed has removed or never had: a node that was away for
//! long has got a database's pages instead of its entries.
//!
//! They come in pieces, each on a stream of its own. The next one is requested once the reader has taken the
//! last, so that slow readers don't occupy streams between nodes, which databases need for their states. The
//! frames, little-endian:
//!
//! ```text
//! asker → member
//!   ask      0  u8 6, u8 version 1, u8 the newest version of records that the asker reads (0 means 1), 5 × 0
//!            8  u64 database id; u64 × 2: changes after this entry, up to this one
//!           32  u64 × 2: file and offset where the last piece has ended, as the member said; at first 0
//! member → asker
//!   records  u8 7, then records as in the member's files (`segment`), divided anywhere
//!   end      0  u8 8, u8 1 if there are more, 6 × 0
//!            8  u64 × 2: file and offset
//!   refused  u8 5, UTF-8 text
//! ```
//!
//! Versions without a feed answer `refused`, too, as they parse the question as a request for a state
//! ([`crate::transfer`]).

use super::keep::{Feeds, next};
use super::segment::{self, FeedRecord};
use super::tail::{Bookmark, Tail, TailItem};
use crate::core::command::DbId;
use crate::core::consensus::Frames;
use crate::node::Node;
use anyhow::{anyhow, bail};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::select_ok;
use quire_raft::{NodeId, RequestError};
use quire_vfs::fault;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::debug;

const ASK: u8 = 6;
const RECORDS: u8 = 7;
const END: u8 = 8;
const REFUSED: u8 = 5;
const VERSION: u8 = 1;
/// Approximate bytes of a piece, and of a frame.
const PIECE: usize = 1 << 20;
/// Limit for reaching a member. Readers wait for that even if the member is down.
const CONNECT: Duration = Duration::from_secs(2);
/// Limit for members to find out whether they have the requested changes.
const PATIENCE: Duration = Duration::from_secs(10);
/// Limit for a member to read its log up to there.
const CATCH_UP: Duration = Duration::from_secs(5);

/// It has violated the protocol.
fn malformed(what: &str) -> anyhow::Error {
    anyhow!("it sent a malformed {what}")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ask {
    database: DbId,
    after: u64,
    upto: u64,
    place: Bookmark,
    /// The newest version of records that the asker reads.
    records: u8,
}

/// Complete records, and the place of the next ones, if there are any.
#[derive(Debug)]
struct Piece {
    records: Vec<u8>,
    more: Option<Bookmark>,
}

/// A member that has the requested changes.
pub(crate) struct Member {
    node: Arc<Node>,
    id: NodeId,
    ask: Ask,
    /// The piece that came first, until it is taken.
    first: Option<Piece>,
    has_ended: bool,
}

/// Whether another node asks for changes.
pub(crate) fn is_ask(frame: &[u8]) -> bool {
    frame.first() == Some(&ASK)
}

fn number(frame: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*frame.get(at..)?.first_chunk()?))
}

impl Ask {
    fn encode(self) -> Bytes {
        let mut out = BytesMut::with_capacity(48);
        out.put_slice(&[ASK, VERSION, self.records, 0, 0, 0, 0, 0]);
        let Bookmark { file, offset } = self.place;
        [self.database.0, self.after, self.upto, file, offset]
            .iter()
            .for_each(|number| out.put_u64_le(*number));
        out.freeze()
    }

    fn decode(frame: &[u8]) -> Option<Ask> {
        let [ASK, VERSION, records, ..] = *frame else { return None };
        let place = Bookmark { file: number(frame, 32)?, offset: number(frame, 40)? };
        Some(Ask {
            database: DbId(number(frame, 8)?),
            after: number(frame, 16)?,
            upto: number(frame, 24)?,
            place,
            records,
        })
    }

    /// Asks a member for a piece.
    async fn send(self, node: &Node, to: NodeId) -> anyhow::Result<(NodeId, Piece)> {
        let opened = timeout(CONNECT, node.consensus().open_bulk(to)).await;
        let mut stream = opened.map_err(|_| RequestError::TimedOut(CONNECT))??;
        stream.send(vec![self.encode()]).await?;
        let mut records = Vec::new();
        loop {
            let frame = stream.recv().await?.ok_or_else(|| malformed("end"))?;
            match frame.first() {
                Some(&RECORDS) => records.extend_from_slice(&frame[1..]),
                Some(&REFUSED) => bail!("{}", String::from_utf8_lossy(&frame[1..])),
                Some(&END) => {
                    let place = number(&frame, 8).zip(number(&frame, 16));
                    let (file, offset) = place.ok_or_else(|| malformed("end"))?;
                    let more = (frame[1] != 0).then_some(Bookmark { file, offset });
                    return Ok((to, Piece { records, more }));
                }
                _ => return Err(malformed("frame")),
            }
        }
    }
}

impl Member {
    /// Asks all members for the changes of a database after an entry, up to another one. `None`: no member
    /// has them.
    pub(crate) async fn find(node: &Arc<Node>, database: DbId, (after, upto): (u64, u64)) -> Option<Member> {
        let ask = Ask { database, after, upto, place: Bookmark::default(), records: segment::VERSION };
        let others = node.raft_status().peers.into_keys().filter(|id| *id != node.id());
        let asked: Vec<_> = others
            .map(|id| {
                Box::pin(async move {
                    let answer = ask.send(node, id).await;
                    answer.inspect_err(|why| debug!(peer = id, after, upto, "no changes from there: {why}"))
                })
            })
            .collect();
        if asked.is_empty() {
            return None;
        }
        let ((id, first), _) = timeout(PATIENCE, select_ok(asked)).await.ok()?.ok()?;
        Some(Member { node: node.clone(), id, ask, first: Some(first), has_ended: false })
    }

    /// The next records; `None` after the last ones.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Vec<FeedRecord>>> {
        if self.has_ended {
            return Ok(None);
        }
        let lost = |why: anyhow::Error| io::Error::other(format!("node {}: {why}", self.id));
        let piece = match self.first.take() {
            Some(piece) => piece,
            None => self.ask.send(&self.node, self.id).await.map_err(lost)?.1,
        };
        let (mut rest, mut records) = (piece.records.as_slice(), Vec::new());
        while !rest.is_empty() {
            let left = rest.len() as u64;
            let (record, _) = next(&mut rest, left)?.ok_or_else(|| lost(malformed("record")))?;
            if !record.more {
                self.ask.after = record.index;
            }
            records.push(record);
        }
        match piece.more {
            Some(place) => self.ask.place = place,
            None => self.has_ended = true,
        }
        Ok(Some(records))
    }

    /// The last entry whose changes have all arrived.
    pub(crate) fn index(&self) -> u64 {
        self.ask.after
    }
}

/// Sends a piece to another node.
pub(crate) async fn serve(
    node: &Arc<Node>,
    feeds: Option<Arc<Feeds>>,
    from: NodeId,
    ask: &[u8],
    stream: &mut dyn Frames,
) {
    let sent = match give(node, feeds, from, ask).await {
        Ok(piece) => send(piece, stream).await,
        Err(why) => {
            debug!(peer = from, "changes refused: {why}");
            stream.send(vec![[&[REFUSED], why.as_bytes()].concat().into()]).await
        }
    };
    if let Err(error) = sent {
        debug!(peer = from, "changes: {error}");
    }
    stream.finish();
}

async fn send(piece: Piece, stream: &mut dyn Frames) -> Result<(), RequestError> {
    let mut records = Bytes::from(piece.records);
    while !records.is_empty() {
        let part = records.split_to(records.len().min(PIECE));
        stream.send(vec![Bytes::from_static(&[RECORDS]), part]).await?;
        fault::point("feed.sent");
    }
    let mut end = BytesMut::from(&[END, piece.more.is_some().into(), 0, 0, 0, 0, 0, 0][..]);
    let Bookmark { file, offset } = piece.more.unwrap_or_default();
    end.put_u64_le(file);
    end.put_u64_le(offset);
    stream.send(vec![end.freeze()]).await
}

async fn give(
    node: &Arc<Node>,
    feeds: Option<Arc<Feeds>>,
    from: NodeId,
    ask: &[u8],
) -> Result<Piece, String> {
    if !node.raft_status().peers.contains_key(&from) {
        return Err(format!("node {from} is not a member of this cluster"));
    }
    let ask = Ask::decode(ask).ok_or("a question that this version doesn't know")?;
    let name = node.registry().name_of(ask.database).ok_or("there is no such database")?;
    let has_feed = node.context().fed.get().is_some_and(|fed| fed.has(&name));
    let feeds = feeds.filter(|_| has_feed).ok_or("there is no feed of it")?;
    let caught_up = async {
        let mut position = feeds.position();
        position.wait_for(|at| *at >= ask.upto).await.map(drop)
    };
    let behind = |_| format!("the feed has yet to read entry {}", ask.upto);
    timeout(CATCH_UP, caught_up).await.map_err(behind)?.map_err(|_| "the node ends")?;
    let tail = Tail::open(node, &feeds, ask.database, ask.after).await?;
    let mut tail = tail.ok_or("there is no such database")?;
    let read = spawn_blocking(move || {
        tail.go_to(ask.place)?;
        piece(&mut tail, ask)
    });
    read.await.map_err(|_| "the node ends")?.map_err(|error| error.to_string())
}

/// Reads a piece of the stored changes up to an entry.
fn piece(tail: &mut Tail, ask: Ask) -> io::Result<Piece> {
    let mut records = Vec::new();
    while records.len() < PIECE {
        match tail.step()? {
            TailItem::Record(record) if record.index <= ask.upto => {
                let record = if ask.records < segment::VERSION { record.into_version_1()? } else { record };
                record.encode(&mut records)?;
            }
            TailItem::Record(_) | TailItem::Wait => return Ok(Piece { records, more: None }),
            TailItem::Over(_) | TailItem::Gone(_) => return Err(io::Error::other("it isn't kept any more")),
        }
    }
    Ok(Piece { records, more: Some(tail.place()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn questions_there_and_back() {
        let place = Bookmark { file: 4, offset: 5 };
        let ask = Ask { database: DbId(1), after: 2, upto: 3, place, records: 2 };
        let bytes = ask.encode();
        assert!(is_ask(&bytes));
        assert_eq!(Ask::decode(&bytes), Some(ask));
        assert!((0..bytes.len()).all(|end| Ask::decode(&bytes[..end]).is_none()));
    }
}
