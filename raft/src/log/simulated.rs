//! The log store for simulations of whole nodes: the store itself, over a disk in memory, without its threads.
//! [`Log::write`] does the work of the writer and the preparer. A crash can be injected at any disk change.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "compiled only for simulations")]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogStorage};

use super::open::prepare;
use super::segment::Owner;
use super::simdisk::SimDisk;
use super::writer::Writer;
use super::{LogOptions, LogStore};
use crate::LogError;
use crate::types::{Entry, Membership, Vote, log_id, position};
use crate::{Commands, Committed, LogPosition, NodeId, Payload, Peer, encode};

/// Small, so that segments are rolled and recycled often.
const SEGMENT: u64 = 16 << 10;

/// A node's log.
pub struct Log {
    disk: SimDisk,
    store: LogStore,
    writer: Writer,
}

impl std::fmt::Debug for Log {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Log")
    }
}

/// The disk of a closed log.
#[derive(Default)]
pub struct Disk(SimDisk);

impl std::fmt::Debug for Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Disk")
    }
}

/// Returns a random number below its argument, which is at least 1.
pub type Draw<'a> = &'a mut dyn FnMut(u64) -> u64;

/// The bytes of a membership with these voters among these members, whose addresses are made up.
pub fn membership(at: LogPosition, voters: &[NodeId], members: &[NodeId]) -> Bytes {
    let peer = |id: &NodeId| (*id, Peer { raft_addr: format!("n{id}:2"), http_addr: format!("n{id}:1") });
    let config = voters.iter().copied().collect::<BTreeSet<_>>();
    let membership = Membership::new(vec![config], members.iter().map(peer).collect::<BTreeMap<_, _>>());
    encode::membership(Some(at), &membership.expect("a membership"))
}

/// The voters of a [`membership`].
pub fn voters_of(membership: &Bytes) -> Vec<NodeId> {
    encode::read_membership(membership.clone()).expect("a membership").membership().voter_ids().collect()
}

/// The disk after `work` is interrupted at a random point, by a process crash or, if `power`, a power cut.
fn interrupted(disk: &SimDisk, power: bool, draw: Draw<'_>, work: impl FnOnce(&SimDisk)) -> Disk {
    let working_copy = disk.fork();
    working_copy.record();
    work(&working_copy);
    let changes = working_copy.recorded();
    let upto = draw(changes.len() as u64 + 1) as usize;
    let mut remains = disk.fork();
    disk.replay(&changes[..upto], |n, _, now| {
        if n == upto {
            remains = now.fork();
        }
    });
    Disk(if power { remains.crash(|| draw(2) == 0) } else { remains })
}

fn prepared(disk: &SimDisk, node: NodeId) -> Result<(LogStore, Writer), LogError> {
    let options = LogOptions {
        owner: Owner { cluster: [7; 16], node },
        segment_bytes: SEGMENT,
        cache_bytes: 4 << 10,
        read_bytes: 8 << 10,
        wait_for_space: false,
    };
    let (store, writer) = prepare(Arc::new(disk.clone()), &options)?;
    store.shared().pool.run_inline();
    Ok((store, writer))
}

impl Log {
    /// Opens a log.
    pub fn open(disk: &Disk, node: NodeId) -> Result<Log, LogError> {
        let disk = disk.0.fork();
        let (store, writer) = prepared(&disk, node)?;
        let mut log = Log { disk, store, writer };
        log.writer.retire_leftovers();
        log.store.shared().pool.catch_up();
        Ok(log)
    }

    /// Opens a log, and crashes at a random point while opening it.
    pub fn open_and_crash(disk: &Disk, node: NodeId, power: bool, draw: Draw<'_>) -> Result<Disk, LogError> {
        let mut opened = Ok(());
        let remains =
            interrupted(&disk.0, power, draw, |working_copy| opened = prepared(working_copy, node).map(drop));
        opened.map(|()| remains)
    }

    /// Kills the process, possibly within a write, or cuts the machine's power.
    pub fn crash(mut self, power: bool, draw: Draw<'_>) -> Disk {
        if draw(2) == 0 {
            let remains = self.disk.fork();
            return Disk(if power { remains.crash(|| draw(2) == 0) } else { remains });
        }
        let before = self.disk.fork();
        self.disk.record();
        let _ = self.write();
        let changes = self.disk.recorded();
        interrupted(&before, power, draw, |working_copy| working_copy.apply_changes(&changes))
    }

    /// Forbidden operations that the log has performed.
    pub fn violations(&self) -> Vec<String> {
        self.disk.violations()
    }

    /// The saved vote: its term and the node voted for.
    pub fn vote(&self) -> Option<(u64, NodeId)> {
        let vote = self.store.shared().state().vote;
        vote.map(|vote| (vote.leader_id().term, vote.leader_id().node_id))
    }

    /// The indexes in the log, as `first..next`.
    pub fn range(&self) -> (u64, u64) {
        let state = self.store.shared().state();
        (state.first(), state.next())
    }

    /// The last entry that the log knows to be committed.
    pub fn committed(&self) -> Option<LogPosition> {
        self.store.committed()
    }

    /// Reads entries, from memory or from the disk.
    pub fn read(&self, from: u64, to: u64) -> io::Result<Vec<Committed>> {
        let entry = |entry: Entry| {
            let position = position(&entry.log_id);
            let payload = match entry.payload {
                EntryPayload::Blank => Payload::Blank,
                EntryPayload::Normal(command) => Payload::Command(command.bytes),
                EntryPayload::Membership(members) => {
                    Payload::Membership(encode::membership(Some(position), &members))
                }
            };
            Committed { position, payload }
        };
        Ok(self.store.reader().read_blocking(from, to)?.into_iter().map(entry).collect())
    }

    /// The reader that a state machine gets.
    pub fn commands(&self) -> Commands {
        Commands(self.store.reader())
    }

    /// Records openraft's commit position, which is written with the next entry.
    pub fn commit(&mut self, at: Option<LogPosition>) -> io::Result<()> {
        let mut store = self.store.clone();
        self.drive(store.save_committed(at.map(log_id)))
    }

    /// Durably saves a vote, and everything that was appended before it.
    pub fn save_vote(&mut self, term: u64, node: NodeId) -> io::Result<()> {
        let mut store = self.store.clone();
        self.drive(store.save_vote(&Vote::new(term, node)))
    }

    /// Appends entries; they are on disk only after [`Log::write`].
    pub fn append(&mut self, entries: Vec<Committed>) -> io::Result<()> {
        let entries = entries.into_iter().map(|Committed { position, payload }| {
            let payload = match payload {
                Payload::Blank => EntryPayload::Blank,
                Payload::Command(bytes) => EntryPayload::Normal(bytes.into()),
                Payload::Membership(bytes) => {
                    EntryPayload::Membership(encode::read_membership(bytes)?.membership().clone())
                }
            };
            Ok(Entry { log_id: log_id(position), payload })
        });
        let entries = entries.collect::<io::Result<Vec<_>>>()?;
        let mut store = self.store.clone();
        self.drive(store.append(entries, IOFlushed::noop()))
    }

    /// Durably truncates the entries from `next` on.
    pub fn truncate(&mut self, next: u64) -> io::Result<()> {
        let last = next.checked_sub(1).and_then(|index| self.store.position_at(index));
        let mut store = self.store.clone();
        self.drive(store.truncate_after(last.map(log_id)))
    }

    /// See [`crate::Raft::log_bytes`].
    pub fn log_bytes(&self) -> u64 {
        self.store.log_bytes()
    }

    /// See [`crate::Raft::bytes_after`].
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.store.bytes_after(index)
    }

    /// See [`crate::Raft::purge_point`].
    pub fn purge_point(&self, durable: u64, retain_bytes: u64) -> Option<u64> {
        self.store.purge_point(durable, retain_bytes)
    }

    /// Purges whole segments of entries up to `upto`.
    pub fn purge(&mut self, upto: u64) -> io::Result<()> {
        let point = self.store.purge_point(upto, 0).and_then(|index| self.store.position_at(index));
        let Some(point) = point else { return Ok(()) };
        let mut store = self.store.clone();
        self.drive(store.purge(log_id(point)))
    }

    /// Continues the log after the last entry of an installed snapshot.
    pub fn skip(&mut self, to: LogPosition) -> io::Result<()> {
        let mut store = self.store.clone();
        self.drive(store.purge(log_id(to)))
    }

    /// Writes what was appended. Returns the index after the last durable entry.
    pub fn write(&mut self) -> io::Result<u64> {
        self.store.shared().pool.catch_up();
        self.writer.catch_up();
        self.store.shared().pool.catch_up();
        match self.store.failed() {
            Some(why) => Err(io::Error::other(why)),
            None => Ok(self.store.shared().state().locations.next()),
        }
    }

    /// Runs the writer's idle work, which writes a mark record if one is due.
    pub fn run_idle(&mut self) {
        self.writer.idle();
    }

    /// Runs one of the store's operations to completion, driving the writer as needed.
    fn drive<T>(&mut self, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let mut operation = pin!(operation);
        let mut context = Context::from_waker(Waker::noop());
        for _ in 0..2 {
            if let Poll::Ready(result) = operation.as_mut().poll(&mut context) {
                return result;
            }
            self.write()?;
        }
        Err(io::Error::other("the log operation did not complete"))
    }
}
