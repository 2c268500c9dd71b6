//! Frames on the wire. Pure functions over bytes; little-endian; field encodings as in `encode.rs`.
//!
//! # Streams
//! Every stream is bidirectional and starts with a hello: u8 stream kind, u64 node id of the opener (which must match
//! the id in its certificate). A u64 follows: the opener's incarnation, or 0. A node of another
//! incarnation resets the stream with the code 1.
//!
//! | kind | connection | opener sends | response |
//! |---|---|---|---|
//! | 1 call | control | one frame: u8 call, body; then ends | one frame; then ends |
//! | 3 request | data | one frame: opaque; then ends | one frame: opaque; then ends |
//! | 4 bulk | bulk | frames: opaque | frames: opaque |
//! | 6 append | data | frames: packed append | one frame per append, in order: append result |
//! | 7 snapshot | bulk | two frames: boundaries, snapshot offer | frames: snapshot reply; then ends |
//!
//! A frame is a u32 length and that many bytes.
//!
//! | body | fields |
//! |---|---|
//! | call 1, append (heartbeat) | as append |
//! | call 2, vote · call 3, pre-vote | vote, optional last position, u8: 0 · 2 and the vote of the leader that transfers |
//! | call 4, leader transfer | vote of the leader, u64 target node, optional last position |
//! | append | vote, optional previous position, optional commit position, u32 n, n × entry |
//! | packed append | see `pack.rs` |
//! | entry | position, u8 kind (1 blank, 2 command, 3 membership), u32 length, payload |
//! | append result | u8: 0 and optional position (matching) · 1 and position (conflict) · 2 and vote (higher) · 3 (stopped); to a packed append also 4 (it can't restore an abridged command) |
//! | vote response | vote, u8 granted, optional last position |
//! | transfer response | u8: 0 · 1, vote expected, vote actual · 2, optional position expected, actual |
//! | boundaries | u32 n, n × position |
//! | snapshot offer | vote, optional last position, u32 length, membership, the rest: the state machine's description |
//! | snapshot reply | u8: 0 (in progress) · 1 and vote (installed) · 2 and UTF-8 text (failed) |
//! | call response | u8 0 and the response's body, or u8 1 (stopped) |

use bytes::{BufMut, Bytes, BytesMut};
use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, StreamAppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};

use crate::encode::{self, Malformed, Reader, put_opt_position, put_position, put_vote};
use crate::types::{C, Entry, LogId, Snapshot, SnapshotMeta, Vote, log_id, position};
use crate::{LogPosition, NodeId};

/// The size of a stream's hello in bytes.
pub(crate) const HELLO_BYTES: usize = 9;
/// Longest frame on a call stream, and longest response to an append.
pub(crate) const MAX_CALL_BYTES: usize = 64 << 10;
/// The maximum number of entries in one append.
const MAX_ENTRIES: u32 = 4096;
/// An upper bound on the bytes of an append or an entry, excluding payloads.
const APPEND_OVERHEAD: usize = 128;

/// What a stream is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamKind {
    Call = 1,
    Request = 3,
    Bulk = 4,
    Append = 6,
    Snapshot = 7,
}

/// The maximum size of an append frame. An entry that exceeds the usual frame limit is sent in a frame of its own.
pub(crate) fn max_append_frame(command_bytes: usize, frame_bytes: usize) -> usize {
    command_bytes.max(frame_bytes) + frame_bytes + MAX_CALL_BYTES
}

pub(crate) fn hello(kind: StreamKind, from: NodeId) -> [u8; HELLO_BYTES] {
    let mut b = [0; HELLO_BYTES];
    b[0] = kind as u8;
    b[1..].copy_from_slice(&from.to_le_bytes());
    b
}

pub(crate) fn read_hello(b: [u8; HELLO_BYTES]) -> Result<(StreamKind, NodeId), Malformed> {
    let [kind, from @ ..] = b;
    let kind = match kind {
        1 => StreamKind::Call,
        3 => StreamKind::Request,
        4 => StreamKind::Bulk,
        6 => StreamKind::Append,
        7 => StreamKind::Snapshot,
        _ => return Err(Malformed("stream kind")),
    };
    Ok((kind, NodeId::from_le_bytes(from)))
}

/// A call on a control stream.
#[derive(Debug)]
pub(crate) enum Call {
    Append(AppendEntriesRequest<C>),
    Vote(VoteRequest<C>),
    PreVote(VoteRequest<C>),
    Transfer(TransferLeaderRequest<C>),
}

fn opt(id: &Option<LogId>) -> Option<LogPosition> {
    id.as_ref().map(position)
}

fn put_opt(out: &mut impl BufMut, id: &Option<LogId>) {
    put_opt_position(out, opt(id).as_ref());
}

fn get_opt(r: &mut Reader) -> Result<Option<LogId>, Malformed> {
    Ok(r.opt_position()?.map(log_id))
}

/// The chunks of an append's body. Command payloads are handles to the log's own memory, not copies.
pub(crate) fn append(req: &AppendEntriesRequest<C>) -> Vec<Bytes> {
    let mut chunks = Vec::with_capacity(1 + 2 * req.entries.len());
    let mut head = BytesMut::with_capacity(APPEND_OVERHEAD * (1 + req.entries.len().min(256)));
    put_vote(&mut head, &req.vote);
    put_opt(&mut head, &req.prev_log_id);
    put_opt(&mut head, &req.leader_commit);
    head.put_u32_le(req.entries.len() as u32);
    for e in &req.entries {
        put_position(&mut head, &position(&e.log_id));
        match &e.payload {
            EntryPayload::Blank => {
                head.put_u8(1);
                head.put_u32_le(0);
            }
            EntryPayload::Normal(c) => {
                head.put_u8(2);
                head.put_u32_le(c.bytes.len() as u32);
                chunks.push(head.split().freeze());
                chunks.push(c.bytes.clone());
            }
            EntryPayload::Membership(m) => {
                let m = encode::membership(Some(position(&e.log_id)), m);
                head.put_u8(3);
                head.put_u32_le(m.len() as u32);
                head.put_slice(&m);
            }
        }
    }
    if !head.is_empty() {
        chunks.push(head.freeze());
    }
    chunks
}

/// Decodes an append's body; payloads are slices of it.
pub(crate) fn read_append(body: Bytes) -> Result<AppendEntriesRequest<C>, Malformed> {
    let mut r = Reader::new(body, "append");
    let vote = r.vote()?;
    let prev_log_id = get_opt(&mut r)?;
    let leader_commit = get_opt(&mut r)?;
    let n = r.count(MAX_ENTRIES)?;
    let mut entries = Vec::with_capacity(n.min(256) as usize);
    let nothing_follows = Malformed("append: the previous entry has the maximum index");
    let follows = |p: &LogId| p.index().checked_add(1).ok_or(nothing_follows);
    let mut expect = prev_log_id.as_ref().map(follows).transpose()?;
    for _ in 0..n {
        let at = r.position()?;
        if expect.is_some_and(|i| i != at.index) || at.index == u64::MAX {
            return Err(Malformed("append: entry indexes are not consecutive"));
        }
        expect = Some(at.index + 1);
        let kind = r.u8()?;
        let len = r.u32()? as usize;
        let payload = r.bytes(len)?;
        let payload = match kind {
            1 if len == 0 => EntryPayload::Blank,
            2 => EntryPayload::Normal(payload.into()),
            3 => EntryPayload::Membership(encode::read_membership(payload)?.membership().clone()),
            _ => return Err(Malformed("entry kind")),
        };
        entries.push(Entry { log_id: log_id(at), payload });
    }
    r.end()?;
    Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

/// The body of a call.
pub(crate) fn call(call: &Call) -> Vec<Bytes> {
    let mut b = BytesMut::with_capacity(128);
    match call {
        Call::Append(a) => {
            let mut chunks = vec![Bytes::from_static(&[1])];
            chunks.extend(append(a));
            return chunks;
        }
        Call::Vote(v) | Call::PreVote(v) => {
            b.put_u8(if matches!(call, Call::PreVote(_)) { 3 } else { 2 });
            put_vote(&mut b, &v.vote);
            put_opt(&mut b, &v.last_log_id);
            match &v.leadership_transfer_from {
                None => b.put_u8(0),
                Some(leader) => {
                    b.put_u8(2);
                    put_vote(&mut b, leader);
                }
            }
        }
        Call::Transfer(t) => {
            b.put_u8(4);
            put_vote(&mut b, t.from_leader());
            b.put_u64_le(*t.to_node_id());
            put_opt(&mut b, &t.last_log_id().copied());
        }
    }
    vec![b.freeze()]
}

pub(crate) fn read_call(body: Bytes) -> Result<Call, Malformed> {
    let mut r = Reader::new(body, "call");
    let kind = r.u8()?;
    let call = match kind {
        1 => {
            let rest = r.rest();
            return Ok(Call::Append(read_append(rest)?));
        }
        2 | 3 => {
            let v = VoteRequest::new(r.vote()?, get_opt(&mut r)?);
            match (kind, r.u8()?) {
                (2, 0) => Call::Vote(v),
                (2, 2) => Call::Vote(VoteRequest { leadership_transfer_from: Some(r.vote()?), ..v }),
                (3, 0) => Call::PreVote(v),
                _ => return Err(Malformed("vote request")),
            }
        }
        4 => Call::Transfer(TransferLeaderRequest::new(r.vote()?, r.u64()?, get_opt(&mut r)?)),
        _ => return Err(Malformed("call kind")),
    };
    r.end()?;
    Ok(call)
}

/// The response to a packed append whose abridged commands can't be restored. It ends the stream.
pub(crate) const MISSING_CONTENT: &[u8] = &[4];

/// Encodes the response to an append. `None` means that the core has stopped.
pub(crate) fn append_result(result: Option<&StreamAppendResult<C>>) -> Bytes {
    let mut b = BytesMut::with_capacity(32);
    match result {
        Some(Ok(matching)) => {
            b.put_u8(0);
            put_opt(&mut b, matching);
        }
        Some(Err(StreamAppendError::Conflict(at))) => {
            b.put_u8(1);
            put_position(&mut b, &position(at));
        }
        Some(Err(StreamAppendError::HigherVote(v))) => {
            b.put_u8(2);
            put_vote(&mut b, v);
        }
        None => b.put_u8(3),
    }
    b.freeze()
}

pub(crate) fn read_append_result(body: Bytes) -> Result<Option<StreamAppendResult<C>>, Malformed> {
    let mut r = Reader::new(body, "append result");
    let result = match r.u8()? {
        0 => Some(Ok(get_opt(&mut r)?)),
        1 => Some(Err(StreamAppendError::Conflict(log_id(r.position()?)))),
        2 => Some(Err(StreamAppendError::HigherVote(r.vote()?))),
        3 => None,
        _ => return Err(Malformed("append result")),
    };
    r.end()?;
    Ok(result)
}

pub(crate) fn vote_response(v: &VoteResponse<C>) -> Bytes {
    let mut b = BytesMut::with_capacity(48);
    b.put_u8(0);
    put_vote(&mut b, &v.vote);
    b.put_u8(u8::from(v.vote_granted));
    put_opt(&mut b, &v.last_log_id);
    b.freeze()
}

/// The response of a node whose core has stopped.
pub(crate) fn stopped_response() -> Bytes {
    Bytes::from_static(&[1])
}

pub(crate) fn read_vote_response(body: Bytes) -> Result<Option<VoteResponse<C>>, Malformed> {
    let mut r = Reader::new(body, "vote response");
    if r.flag()? {
        return r.end().map(|()| None);
    }
    let vote = r.vote()?;
    let granted = r.flag()?;
    let last = get_opt(&mut r)?;
    r.end()?;
    Ok(Some(VoteResponse::new(vote, last, granted)))
}

pub(crate) fn transfer_response(t: &TransferLeaderResponse<C>) -> Bytes {
    let mut b = BytesMut::with_capacity(64);
    b.put_u8(0);
    match t {
        Ok(()) => b.put_u8(0),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            b.put_u8(1);
            put_vote(&mut b, expected);
            put_vote(&mut b, actual);
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            b.put_u8(2);
            put_opt(&mut b, expected);
            put_opt(&mut b, actual);
        }
    }
    b.freeze()
}

pub(crate) fn read_transfer_response(body: Bytes) -> Result<Option<TransferLeaderResponse<C>>, Malformed> {
    let mut r = Reader::new(body, "transfer response");
    if r.flag()? {
        return r.end().map(|()| None);
    }
    let response = match r.u8()? {
        0 => Ok(()),
        1 => Err(TransferLeaderError::VoteChanged { expected: r.vote()?, actual: r.vote()? }),
        2 => Err(TransferLeaderError::LogNotFlushed { expected: get_opt(&mut r)?, actual: get_opt(&mut r)? }),
        _ => return Err(Malformed("transfer response")),
    };
    r.end()?;
    Ok(Some(response))
}

/// The boundaries of the history that a snapshot comes from.
pub(crate) fn boundaries(positions: &[LogPosition]) -> Bytes {
    let mut b = BytesMut::new();
    b.put_u32_le(positions.len() as u32);
    positions.iter().for_each(|at| put_position(&mut b, at));
    b.freeze()
}

pub(crate) fn read_boundaries(body: Bytes) -> Result<Vec<LogPosition>, Malformed> {
    let mut r = Reader::new(body, "boundaries");
    let positions = (0..r.u32()?).map(|_| r.position()).collect::<Result<_, _>>()?;
    r.end()?;
    Ok(positions)
}

/// The chunks of a snapshot offer.
pub(crate) fn offer(vote: &Vote, snapshot: &Snapshot) -> Vec<Bytes> {
    let mut b = BytesMut::with_capacity(512);
    let last = snapshot.meta.last_log_id.as_ref().map(position);
    let stored = &snapshot.meta.last_membership;
    let membership = encode::membership(stored.log_id().as_ref().map(position), stored.membership());
    put_vote(&mut b, vote);
    put_opt_position(&mut b, last.as_ref());
    b.put_u32_le(membership.len() as u32);
    b.put_slice(&membership);
    vec![b.freeze(), snapshot.snapshot.clone()]
}

pub(crate) fn read_offer(body: Bytes) -> Result<(Vote, Snapshot), Malformed> {
    let mut r = Reader::new(body, "snapshot offer");
    let vote = r.vote()?;
    let last_log_id = r.opt_position()?.map(log_id);
    let len = r.u32()? as usize;
    let last_membership = encode::read_membership(r.bytes(len)?)?;
    Ok((vote, Snapshot { meta: SnapshotMeta { last_log_id, last_membership }, snapshot: r.rest() }))
}

/// A member's reply to a snapshot offer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotReply {
    /// The installation is under way.
    InProgress,
    Installed(Vote),
    /// The installation failed for this reason.
    Failed(String),
}

pub(crate) fn snapshot_reply(response: &SnapshotReply) -> Bytes {
    let mut b = BytesMut::new();
    match response {
        SnapshotReply::InProgress => b.put_u8(0),
        SnapshotReply::Installed(vote) => {
            b.put_u8(1);
            put_vote(&mut b, vote);
        }
        SnapshotReply::Failed(why) => {
            b.put_u8(2);
            b.put_slice(why.as_bytes());
        }
    }
    b.freeze()
}

pub(crate) fn read_snapshot_reply(body: Bytes) -> Result<SnapshotReply, Malformed> {
    let mut r = Reader::new(body, "snapshot response");
    let response = match r.u8()? {
        0 => SnapshotReply::InProgress,
        1 => SnapshotReply::Installed(r.vote()?),
        2 => return Ok(SnapshotReply::Failed(String::from_utf8_lossy(&r.rest()).into_owned())),
        _ => return Err(Malformed("snapshot response")),
    };
    r.end()?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Found by fuzzing: adding 1 to the previous entry's index overflowed.
    #[test]
    fn an_append_after_the_maximum_index_is_malformed() {
        let append = |index| {
            let prev_log_id = Some(log_id(LogPosition { term: 1, leader: 2, index }));
            let vote = Vote::new_committed(1, 2);
            let request =
                AppendEntriesRequest { vote, prev_log_id, leader_commit: None, entries: Vec::new() };
            read_append(super::append(&request).concat().into())
        };
        assert!(append(u64::MAX).is_err());
        assert!(append(u64::MAX - 1).is_ok());
    }
}
