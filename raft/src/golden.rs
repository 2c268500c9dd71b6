//! Compares encoded files and frames with golden files: see `tests/golden/golden.rs`.

#[path = "../../tests/golden/golden.rs"]
mod files;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use files::golden;
use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, TransferLeaderError, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};

use crate::encode;
use crate::history::file::Record;
use crate::log::record::{self, Header, Kind};
use crate::log::segment::{Owner, SegmentHeader};
use crate::log::vote;
use crate::net::codec::{self, Call, SnapshotReply, StreamKind};
use crate::recovered::{self, RecoveryRecord};
use crate::types::{Entry, Membership, Snapshot, SnapshotMeta, StoredMembership, Vote, log_id};
use crate::{ClusterKey, LogPosition, Peer};

const OWNER: Owner = Owner { cluster: [0xc1; 16], node: 2 };
const AT: LogPosition = LogPosition { term: 3, leader: 2, index: 9 };

fn membership() -> Membership {
    let peer = |n: u64| Peer { raft_addr: format!("10.0.0.{n}:4002"), http_addr: format!("10.0.0.{n}:4001") };
    let nodes: BTreeMap<_, _> = (1..=4).map(|n| (n, peer(n))).collect();
    Membership::new(vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([2, 3])], nodes).unwrap()
}

#[test]
fn golden_segment() {
    let header = SegmentHeader {
        owner: OWNER,
        sequence: 7,
        seed: 0x1111_2222_3333_4445,
        next_index: 9,
        prev_end: 8192,
        prev_seed: 5,
        file_bytes: 1 << 20,
    };
    let mut bytes = header.encode();
    let stored = encode::membership(Some(AT), &membership());
    let records = [
        (Kind::Blank, &b""[..]),
        (Kind::Command, b"a command"),
        (Kind::Membership, &stored),
        (Kind::Base, b""),
        (Kind::Purge, b""),
        (Kind::Mark, b""),
    ];
    for (n, (kind, payload)) in records.iter().enumerate() {
        let position = LogPosition { index: 9 + n as u64, ..AT };
        let (len, synced) = (payload.len() as u32, bytes.len() as u64);
        let head = Header { kind: *kind, len, position, synced, committed: n as u64 };
        record::put(&mut bytes, header.seed, &head, payload);
    }
    // Skip the zero padding between the header and the records.
    let golden_bytes = golden("segment-1", &[&bytes[..128], &bytes[4096..]].concat());
    assert_eq!(SegmentHeader::decode(&golden_bytes, Some(&OWNER)), Ok(header.clone()));
    let mut rest = &golden_bytes[128..];
    for (n, (kind, payload)) in records.iter().enumerate() {
        let (head, found) = record::read(rest, header.seed).unwrap();
        assert_eq!((head.kind, head.position.index, found), (*kind, 9 + n as u64, *payload));
        rest = &rest[record::size(payload.len())..];
    }
    assert!(rest.is_empty());

    let mut newer = golden_bytes.clone();
    newer[8] = 2;
    let fault = SegmentHeader::decode(&newer, Some(&OWNER)).unwrap_err();
    assert!(fault.foreign && fault.reason.contains("segment has version 2"), "{}", fault.reason);
    assert!(fault.reason.contains("reads version 1: a newer Quire wrote it; run that"), "{}", fault.reason);
}

#[test]
fn golden_vote() {
    for (name, vote) in [
        ("vote-1-none", None),
        ("vote-1-given", Some(Vote::new(4, 3))),
        ("vote-1-leader", Some(Vote::new_committed(4, 2))),
    ] {
        let slot = vote::Slot { sequence: 6, vote };
        let golden_bytes = golden(name, &vote::encode(&OWNER, &slot));
        assert_eq!(vote::decode(&golden_bytes, Some(&OWNER)), Ok(slot));
    }
}

/// A newer vote file is refused for its version, whatever its checksum, and is not reported as corrupt.
#[test]
fn golden_vote_of_a_newer_version() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("vote");
    for (versions, expected_reason) in
        [([2, 2], "vote file has version 2"), ([2, 3], "both vote slots are bad")]
    {
        let mut bytes = vec![0; vote::FILE_BYTES as usize];
        for (slot, version) in versions.iter().enumerate() {
            let at = slot * 4096;
            bytes[at..at + 96]
                .copy_from_slice(&vote::encode(&OWNER, &vote::Slot { sequence: 1, vote: None }));
            bytes[at + 8] = *version;
        }
        std::fs::write(&path, &bytes).unwrap();
        let disk = crate::log::disk::RealDisk::new(dir.path()).unwrap();
        let file = crate::log::disk::Disk::open(&disk, "vote").unwrap();
        match vote::VoteFile::open(file, OWNER).map(drop) {
            Err(vote::VoteError::Fault(fault)) => {
                assert!(fault.reason.contains(expected_reason), "{}", fault.reason)
            }
            other => panic!("{other:?}"),
        }
        assert_eq!(std::fs::read(&path).unwrap(), bytes, "nothing is written");
    }
}

#[test]
fn golden_membership_and_key() {
    let golden_bytes = golden("membership-1", &encode::membership(Some(AT), &membership()));
    let stored = StoredMembership::new(Some(log_id(AT)), membership());
    assert_eq!(encode::read_membership(golden_bytes.into()).unwrap(), stored);
    // All nodes, of any version, must derive the same values from a key.
    let key = ClusterKey::from_bytes([0x5a; 32]);
    golden("cluster-key-1", &[&key.cluster_id()[..], &key.ca_seed(), &key.reset_key(2)].concat());
    let rotating =
        key.rotated(crate::KeySecret { generation: 7, bytes: [0xa5; 32] }, crate::KeyPhase::Use).unwrap();
    assert_eq!(ClusterKey::decode(&golden("cluster-key-2", &rotating.encode())), Some(rotating));
}

fn framed(frames: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let with_length = |frame: Vec<u8>| [&(frame.len() as u32).to_le_bytes()[..], &frame].concat();
    frames.into_iter().flat_map(with_length).collect()
}

fn split(bytes: &[u8]) -> Vec<Bytes> {
    let mut buffer = crate::net::buffer::Buffer::default();
    buffer.push(bytes, bytes.len());
    std::iter::from_fn(|| buffer.frame(1 << 20).unwrap()).collect()
}

#[test]
fn golden_frames() {
    let kinds =
        [StreamKind::Call, StreamKind::Request, StreamKind::Bulk, StreamKind::Append, StreamKind::Snapshot];
    assert_eq!(
        kinds.map(|kind| codec::hello(kind, 2)),
        [1, 3, 4, 6, 7].map(|kind| [kind, 2, 0, 0, 0, 0, 0, 0, 0])
    );

    let at = |index| LogPosition { index, ..AT };
    let entry = |index, payload| Entry { log_id: log_id(at(index)), payload };
    let vote = Vote::new_committed(3, 2);
    let append = |entries| AppendEntriesRequest {
        vote,
        prev_log_id: Some(log_id(at(8))),
        leader_commit: Some(log_id(at(7))),
        entries,
    };
    let entries = vec![
        entry(9, EntryPayload::Blank),
        entry(10, EntryPayload::Normal(Bytes::from_static(b"a command").into())),
        entry(11, EntryPayload::Membership(membership())),
    ];
    let request = VoteRequest::new(Vote::new(4, 3), Some(log_id(AT)));
    let calls = [
        Call::Append(append(Vec::new())),
        Call::Vote(request.clone()),
        Call::Vote(VoteRequest { leadership_transfer_from: Some(vote), ..request.clone() }),
        Call::PreVote(request.clone()),
        Call::Transfer(TransferLeaderRequest::new(vote, 3, Some(log_id(AT)))),
    ];
    let golden_bytes = golden("raft-9-calls", &framed(calls.iter().map(|call| codec::call(call).concat())));
    for (frame, call) in split(&golden_bytes).into_iter().zip(&calls) {
        assert_eq!(format!("{:?}", codec::read_call(frame).unwrap()), format!("{call:?}"));
    }
    let golden_bytes = golden("raft-1-append", &codec::append(&append(entries)).concat());
    let read = codec::read_append(golden_bytes.into()).unwrap();
    assert_eq!((read.vote, read.entries.len(), read.prev_log_id), (vote, 3, Some(log_id(at(8)))));

    let responses = [
        codec::append_result(Some(&Ok(Some(log_id(AT))))),
        codec::append_result(Some(&Ok(None))),
        codec::append_result(Some(&Err(StreamAppendError::Conflict(log_id(AT))))),
        codec::append_result(Some(&Err(StreamAppendError::HigherVote(vote)))),
        codec::append_result(None),
    ];
    let golden_bytes =
        golden("raft-1-append-results", &framed(responses.iter().map(|response| response.to_vec())));
    for (frame, response) in split(&golden_bytes).into_iter().zip(&responses) {
        assert_eq!(codec::append_result(codec::read_append_result(frame).unwrap().as_ref()), response);
    }
    let responses =
        [codec::vote_response(&VoteResponse::new(vote, Some(log_id(AT)), true)), codec::stopped_response()];
    let golden_bytes =
        golden("raft-1-vote-answers", &framed(responses.iter().map(|response| response.to_vec())));
    let read: Vec<_> =
        split(&golden_bytes).into_iter().map(|frame| codec::read_vote_response(frame).unwrap()).collect();
    assert!(read[0].as_ref().is_some_and(|response| response.vote_granted && response.vote == vote));
    assert!(read[1].is_none());
    let responses = [
        codec::transfer_response(&Ok(())),
        codec::transfer_response(&Err(TransferLeaderError::VoteChanged {
            expected: vote,
            actual: Vote::new(4, 3),
        })),
        codec::transfer_response(&Err(TransferLeaderError::LogNotFlushed {
            expected: Some(log_id(AT)),
            actual: None,
        })),
    ];
    let golden_bytes =
        golden("raft-1-transfer-answers", &framed(responses.iter().map(|response| response.to_vec())));
    for (frame, response) in split(&golden_bytes).into_iter().zip(&responses) {
        assert_eq!(
            codec::transfer_response(&codec::read_transfer_response(frame).unwrap().unwrap()),
            response
        );
    }

    let meta = SnapshotMeta {
        last_log_id: Some(log_id(AT)),
        last_membership: StoredMembership::new(Some(log_id(at(5))), membership()),
    };
    let snapshot = Snapshot { meta: meta.clone(), snapshot: Bytes::from_static(b"what the machine says") };
    let golden_bytes = golden("raft-1-snapshot-offer", &codec::offer(&vote, &snapshot).concat());
    let (found, read) = codec::read_offer(golden_bytes.into()).unwrap();
    assert_eq!((found, read.meta, read.snapshot), (vote, meta, snapshot.snapshot));
    let responses =
        [SnapshotReply::InProgress, SnapshotReply::Installed(vote), SnapshotReply::Failed("no room".into())];
    let encoded = responses.iter().map(|response| codec::snapshot_reply(response).to_vec());
    let golden_bytes = golden("raft-1-snapshot-answers", &framed(encoded));
    for (frame, response) in split(&golden_bytes).into_iter().zip(responses) {
        assert_eq!(codec::read_snapshot_reply(frame).unwrap(), response);
    }
}

#[test]
fn golden_recoveries() {
    let line = |index, abandoned_ids: &[u64]| RecoveryRecord {
        at: LogPosition { index, ..AT },
        abandoned_ids: abandoned_ids.iter().copied().collect(),
    };
    let lines = vec![line(41, &[1, 3]), line(97, &[4])];
    let golden_bytes = golden("recovered-1", recovered::encode(&lines).as_bytes());
    assert_eq!(recovered::decode(&golden_bytes).unwrap(), lines);
}

#[test]
fn golden_history() {
    let at = |term, index| LogPosition { term, index, ..AT };
    let record = Record { boundaries: vec![at(1, 1), at(1, 8), AT], acknowledged: Some(at(3, 97)) };
    let golden_bytes = golden("history-1", record.encode().as_bytes());
    assert_eq!(Record::decode(&golden_bytes).unwrap(), record);

    let golden_bytes = golden("raft-4-boundaries", &codec::boundaries(&record.boundaries));
    assert_eq!(codec::read_boundaries(golden_bytes.into()).unwrap(), record.boundaries);
}
