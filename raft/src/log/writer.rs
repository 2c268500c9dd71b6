//! The log writer: the one thread that writes to the log and the vote file.
//!
//! It drains its queue, encodes all appends found there into one buffer, writes that with one `pwrite`, makes it
//! durable with one `fdatasync`, and then completes the covered operations in order. Votes go through the same queue:
//! operations queued before a vote become durable before the vote does.
//!
//! # Invariants
//! - There is never more than one unsynced write. `segment.rs` relies on that to distinguish torn tails from
//!   corruption.
//! - A segment is synced before its successor's header is written; that header is synced before the file gets its name,
//!   and the name is synced before any record is written to the file.
//! - The segment with the latest purge record is never retired.
//! - After any failure nothing is written or acknowledged again: every completion gets the error.
//!
//! On a full disk the writer waits until there is space for a segment, and acknowledges nothing meanwhile, votes
//! included. Only purges that free a segment proceed: each segment reserves space for their records
//! ([`PURGE_RESERVE_BYTES`]). A leader rarely has to wait, as proposals are refused earlier ([`Shared::check_space`]).
//! A follower can't refuse its leader's entries, so it waits; the other voters form a majority without it, and it
//! catches up later. If the log is closed first, or waiting is disabled, the append fails with
//! [`std::io::ErrorKind::StorageFull`].

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use openraft::EntryPayload;
use openraft::storage::IOFlushed;
use ring::rand::SecureRandom;
use tokio::sync::oneshot;

use super::Shared;
use super::record::{self, Header, Kind};
use super::segment::{self, DATA_START, Owner, SegmentHeader};
use super::state::{Location, Segment};
use super::vote::VoteFile;
use crate::types::{C, Entry, Vote, position};
use crate::{LogPosition, encode};

/// The size at which a batch is written, so that no single sync takes too long.
const BATCH_BYTES: usize = 8 << 20;
/// The buffer capacity that is retained between batches.
const RETAINED_BUFFER_BYTES: usize = 1 << 20;
/// Writes are padded with zeros to a file system block boundary. To modify part of an uncached block, the kernel would
/// first read it from disk, delaying the commit.
const BLOCK_BYTES: u64 = 4096;
/// Idle time after which a mark record is written, to prove that the last entries were durable (`segment.rs`).
const IDLE_MARK_DELAY: Duration = Duration::from_millis(500);

/// Bytes at the end of each segment that are kept for two purge records.
pub(super) const PURGE_RESERVE_BYTES: u64 = 2 * record::size(0) as u64;

/// Reports an operation's result to the caller.
pub(crate) type Ack = oneshot::Sender<io::Result<()>>;

/// Work for the writer.
pub(crate) enum Op {
    /// Append entries, then notify openraft.
    Append(Vec<Entry>, IOFlushed<C>),
    /// Save the vote.
    Vote(Vote, Ack),
    /// Save the current vote again, to prove that the disk works.
    Sync(Ack),
    /// Truncate the entries from this index on; it becomes the next index.
    Base(u64, Option<Ack>),
    /// Purge everything up to this position.
    Purge(LogPosition),
    /// Write out what is queued, then end.
    Close,
    /// A no-op that lets a test wait for all earlier operations.
    #[cfg(test)]
    Probe(Ack),
    /// Runs the idle work at once, instead of after [`IDLE_MARK_DELAY`]; for tests.
    #[cfg(test)]
    Idle(Ack),
}

/// What to do once the current batch is durable.
enum Completion {
    Flushed(IOFlushed<C>),
    Ack(Ack),
    Purged,
}

/// An update of the entry locations, applied in order once the batch is durable.
enum LocationChange {
    Push(u64, Location),
    Base(u64),
    Purge(u64),
}

/// The end of the log, from which the writer continues.
pub(crate) struct Tail {
    pub(crate) active: Arc<Segment>,
    /// The offset up to which the active segment is durable.
    pub(crate) synced: u64,
    /// The index after the last appended entry.
    pub(crate) next: u64,
    /// The sequence number of the segment with the latest purge record.
    pub(crate) purge_segment: u64,
    /// A mark record is due.
    pub(crate) needs_mark: bool,
}

/// The state of the writer thread. [`Tail`] documents the fields of the same names.
pub(crate) struct Writer {
    shared: Arc<Shared>,
    queue: Receiver<Op>,
    /// Operations that were taken from the queue while the writer waited for disk space.
    backlog: VecDeque<Op>,
    owner: Owner,
    votes: VoteFile,
    active: Arc<Segment>,
    synced: u64,
    next: u64,
    purge_segment: u64,
    buf: Vec<u8>,
    location_changes: Vec<LocationChange>,
    completions: Vec<Completion>,
    /// Records were written since the last mark record.
    needs_mark: bool,
}

impl Writer {
    pub(crate) fn new(
        shared: Arc<Shared>,
        queue: Receiver<Op>,
        owner: Owner,
        votes: VoteFile,
        tail: Tail,
    ) -> Self {
        Writer {
            shared,
            queue,
            backlog: VecDeque::new(),
            owner,
            votes,
            active: tail.active,
            synced: tail.synced,
            next: tail.next,
            purge_segment: tail.purge_segment,
            buf: Vec::new(),
            location_changes: Vec::new(),
            completions: Vec::new(),
            needs_mark: tail.needs_mark,
        }
    }

    /// Runs until the queue is closed.
    pub(crate) fn run(mut self) {
        self.retire_leftovers();
        loop {
            let backlog = self.backlog.pop_front();
            let first = match backlog.map_or_else(|| self.queue.recv_timeout(IDLE_MARK_DELAY), Ok) {
                Ok(op) => op,
                Err(RecvTimeoutError::Timeout) if !self.needs_mark => match self.queue.recv() {
                    Ok(op) => op,
                    Err(_) => break,
                },
                Err(RecvTimeoutError::Timeout) => {
                    let result = self.in_batch(Writer::write_mark);
                    self.complete_batch(result);
                    continue;
                }
                Err(RecvTimeoutError::Disconnected) => break,
            };
            if self.in_batch(|writer| writer.run_batch(first)) {
                break;
            }
        }
        if self.needs_mark && self.check_not_failed().is_ok() {
            let result = self.write_mark();
            self.complete_batch(result);
        }
        // Fail the operations that are still queued, so that their callers don't hang.
        while let Some(op) = self.next_op() {
            let closed_error = Err(io::Error::other("the log is closed"));
            let result = self.handle(op, closed_error);
            self.complete_batch(result);
        }
        self.shared.pool.close();
    }

    /// Runs disk work between two increments of the batch counter, so that a stall can be detected.
    fn in_batch<T>(&mut self, work: impl FnOnce(&mut Writer) -> T) -> T {
        self.shared.batches.fetch_add(1, Ordering::Relaxed);
        let result = work(self);
        self.shared.batches.fetch_add(1, Ordering::Relaxed);
        result
    }

    /// The next operation, if there is one.
    fn next_op(&mut self) -> Option<Op> {
        self.backlog.pop_front().or_else(|| self.queue.try_recv().ok())
    }

    /// Called at startup: retires segments that a crash or a failure has left behind.
    pub(crate) fn retire_leftovers(&mut self) {
        self.retire_segments();
    }

    /// Processes one operation and those queued behind it as a batch. Returns true if the log was closed.
    fn run_batch(&mut self, first: Op) -> bool {
        let mut closing = false;
        let mut next = Some(first);
        let mut result = self.check_not_failed();
        while let Some(op) = next.take() {
            closing |= matches!(op, Op::Close);
            result = self.handle(op, result);
            if !closing && self.buf.len() < BATCH_BYTES {
                next = self.next_op();
            }
        }
        let result = result.and_then(|()| self.flush());
        self.complete_batch(result);
        closing
    }

    /// Drains the queue on the caller's thread, for simulations.
    #[cfg(feature = "simulation")]
    pub(crate) fn catch_up(&mut self) {
        while let Some(op) = self.next_op() {
            self.run_batch(op);
        }
    }

    /// Runs the writer's idle work on the caller's thread.
    #[cfg(feature = "simulation")]
    pub(crate) fn idle(&mut self) {
        if self.needs_mark && self.check_not_failed().is_ok() {
            let result = self.write_mark();
            self.complete_batch(result);
        }
    }

    fn check_not_failed(&self) -> io::Result<()> {
        self.shared.check_not_failed()
    }

    /// Adds an operation to the batch. After an earlier error, the operation is skipped and gets that error.
    fn handle(&mut self, op: Op, batch_result: io::Result<()>) -> io::Result<()> {
        let ok = batch_result.is_ok();
        match op {
            Op::Append(entries, flushed) => {
                let result = if ok { entries.iter().try_for_each(|e| self.append(e)) } else { batch_result };
                self.completions.push(Completion::Flushed(flushed));
                result
            }
            Op::Vote(vote, ack) => {
                let result =
                    batch_result.and_then(|()| self.flush()).and_then(|()| self.votes.save(Some(vote)));
                self.completions.push(Completion::Ack(ack));
                result
            }
            Op::Sync(ack) => {
                self.completions.push(Completion::Ack(ack));
                batch_result.and_then(|()| self.votes.save(self.votes.vote()))
            }
            Op::Base(next, ack) => {
                let result = if ok { self.truncate(next) } else { batch_result };
                self.completions.extend(ack.map(Completion::Ack));
                result
            }
            Op::Purge(upto) => {
                let result = if ok { self.purge(upto) } else { batch_result };
                self.completions.push(Completion::Purged);
                result
            }
            Op::Close => batch_result,
            #[cfg(test)]
            Op::Probe(ack) => {
                self.completions.push(Completion::Ack(ack));
                batch_result
            }
            #[cfg(test)]
            Op::Idle(ack) => {
                self.completions.push(Completion::Ack(ack));
                let result = batch_result.and_then(|()| self.flush());
                if self.needs_mark { result.and_then(|()| self.write_mark()) } else { result }
            }
        }
    }

    fn append(&mut self, e: &Entry) -> io::Result<()> {
        let p = position(&e.log_id);
        if p.index != self.next {
            let expected = self.next;
            return Err(io::Error::other(format!(
                "append of index {} out of order, expected {expected}",
                p.index
            )));
        }
        match &e.payload {
            EntryPayload::Blank => self.put(Kind::Blank, p, &[]),
            EntryPayload::Normal(c) => self.put(Kind::Command, p, &c.bytes),
            EntryPayload::Membership(m) => self.put(Kind::Membership, p, &encode::membership(Some(p), m)),
        }?;
        self.next = p.index + 1;
        Ok(())
    }

    fn truncate(&mut self, next: u64) -> io::Result<()> {
        self.put(Kind::Base, LogPosition { index: next, ..LogPosition::default() }, &[])?;
        self.location_changes.push(LocationChange::Base(next));
        self.next = next;
        Ok(())
    }

    fn purge(&mut self, upto: LogPosition) -> io::Result<()> {
        self.put(Kind::Purge, upto, &[])?;
        self.purge_segment = self.active.sequence;
        self.location_changes.push(LocationChange::Purge(upto.index));
        self.next = self.next.max(upto.index + 1);
        Ok(())
    }

    /// Writes and syncs a mark record, which proves that all earlier records were durable.
    fn write_mark(&mut self) -> io::Result<()> {
        let fits = self.synced + record::size(0) as u64 + PURGE_RESERVE_BYTES <= self.active.bytes;
        if !fits && !self.shared.pool.has_spare() {
            // The mark can wait: it must not make the log fail on a full disk.
            return Ok(());
        }
        self.put(Kind::Mark, LogPosition::default(), &[])?;
        self.needs_mark = false;
        self.flush()
    }

    /// Encodes a record into the buffer, rolling to a new segment first if it doesn't fit.
    fn put(&mut self, kind: Kind, position: LogPosition, payload: &[u8]) -> io::Result<()> {
        let size = record::size(payload.len()) as u64;
        let len = u32::try_from(payload.len()).map_err(|_| io::Error::other("entry too long"))?;
        let reserve = if kind == Kind::Purge { 0 } else { PURGE_RESERVE_BYTES };
        if self.synced + self.buf.len() as u64 + size + reserve > self.active.bytes {
            // Entries that are about to be truncated must not be purged.
            let keep_from = if kind == Kind::Base { position.index } else { u64::MAX };
            self.roll(size, keep_from)?;
        }
        let offset = self.synced + self.buf.len() as u64;
        let committed = self.shared.state().committed.map_or(0, |p| p.index + 1);
        let header = Header { kind, len, position, synced: self.synced, committed };
        record::put(&mut self.buf, self.active.seed, &header, payload);
        self.needs_mark = true;
        if kind.is_entry() {
            let offset = u32::try_from(offset / record::ALIGN as u64);
            let offset = offset.map_err(|_| io::Error::other("segment too long"))?;
            self.location_changes.push(LocationChange::Push(
                position.index,
                Location { segment: self.active.sequence as u32, offset, len },
            ));
        }
        Ok(())
    }

    /// Writes and syncs the buffer, and publishes the locations of its entries.
    fn flush(&mut self) -> io::Result<()> {
        if !self.buf.is_empty() {
            let end = self.synced + self.buf.len() as u64;
            let filled = end.next_multiple_of(BLOCK_BYTES).min(self.active.bytes);
            self.buf.resize((filled - self.synced) as usize, 0);
            let began = Instant::now();
            self.active.file.write_at(&self.buf, self.synced)?;
            self.active.file.sync()?;
            self.shared.syncs.record(began.elapsed());
            tracing::trace!(target: "quire_commit", "log synced");
            self.synced = end;
            self.active.set_end(self.synced);
            self.buf.clear();
            self.buf.shrink_to(RETAINED_BUFFER_BYTES);
        }
        if self.location_changes.is_empty() {
            return Ok(());
        }
        let mut state = self.shared.state();
        for m in self.location_changes.drain(..) {
            match m {
                LocationChange::Base(next) => state.locations.rebase(next),
                LocationChange::Purge(upto) => state.locations.purge(upto),
                LocationChange::Push(index, location) => {
                    if !state.locations.push(index, location) {
                        return Err(io::Error::other(format!("entry {index} written out of order")));
                    }
                }
            }
        }
        let next = state.locations.next();
        state.evict_written(next, self.shared.cache_bytes);
        Ok(())
    }

    /// Seals the active segment and starts a new segment with space for a record of `size` bytes. While waiting for
    /// disk space, entries from `keep_from` on must not be purged.
    fn roll(&mut self, size: u64, keep_from: u64) -> io::Result<()> {
        self.flush()?;
        // A purge in this batch may free a segment.
        self.retire_segments();
        let spare = loop {
            match self.shared.pool.take(DATA_START + size + PURGE_RESERVE_BYTES)? {
                Some(spare) => break spare,
                None => self.purge_while_waiting(keep_from)?,
            }
        };
        let header = SegmentHeader {
            owner: self.owner,
            sequence: self.active.sequence + 1,
            seed: new_seed()?,
            next_index: self.next,
            prev_end: self.synced,
            prev_seed: self.active.seed,
            file_bytes: spare.bytes,
        };
        spare.file.write_at(&header.encode(), 0)?;
        spare.file.sync()?;
        self.shared.disk.rename(&spare.name, &segment::file_name(header.sequence))?;
        self.shared.disk.sync_directory()?;
        tracing::debug!(segment = header.sequence, index = header.next_index, "log segment started");
        self.active = Arc::new(Segment::new(&header, spare.file, self.active.stream_end()));
        self.synced = DATA_START;
        self.shared.state().segments.push_back(self.active.clone());
        Ok(())
    }

    /// Called when there is no space for the next segment, and all earlier operations are durable. Runs a queued purge
    /// out of order if it frees a segment.
    fn purge_while_waiting(&mut self, keep_from: u64) -> io::Result<()> {
        self.backlog.extend(self.queue.try_iter());
        let upto = {
            let state = self.shared.state();
            let next = state.locations.next().min(keep_from);
            // A purge that is queued after a truncation may cover entries that aren't written yet.
            let before_truncation = self.backlog.iter().take_while(|op| !matches!(op, Op::Base(..)));
            let purges = before_truncation.filter_map(|op| match op {
                Op::Purge(upto) => Some(*upto),
                _ => None,
            });
            let upto = purges.filter(|upto| upto.index < next).max_by_key(|upto| upto.index);
            let segment_after = |upto: LogPosition| {
                let location = state.locations.get(upto.index + 1);
                location.map_or(self.active.sequence as u32, |location| location.segment)
            };
            let oldest = state.segments.front().map(|segment| segment.sequence as u32);
            upto.filter(|upto| oldest != Some(segment_after(*upto)))
        };
        let fits = self.synced + record::size(0) as u64 <= self.active.bytes;
        let Some(upto) = upto.filter(|_| fits) else { return Ok(()) };
        self.purge(upto)?;
        self.flush()?;
        self.retire_segments();
        self.backlog.retain(|op| !matches!(op, Op::Purge(other) if other.index <= upto.index));
        tracing::info!(upto = upto.index, "purged while waiting for disk space");
        Ok(())
    }

    /// Completes all operations of the batch with its result.
    fn complete_batch(&mut self, result: io::Result<()>) {
        self.shared.set_free_bytes(self.active.bytes.saturating_sub(self.synced));
        if let Err(e) = &result {
            self.fail(e);
        } else {
            let durable = self.shared.state().locations.next().saturating_sub(1);
            self.shared.flushed.send_if_modified(|f| std::mem::replace(f, durable) != durable);
        }
        for done in std::mem::take(&mut self.completions) {
            let result = result.as_ref().copied().map_err(|e| io::Error::new(e.kind(), e.to_string()));
            match done {
                Completion::Flushed(f) => f.io_completed(result),
                // The caller may have given up waiting; that does no harm.
                Completion::Ack(a) => drop(a.send(result)),
                Completion::Purged if result.is_ok() => self.retire_segments(),
                Completion::Purged => {}
            }
        }
    }

    fn fail(&mut self, e: &io::Error) {
        self.buf.clear();
        self.location_changes.clear();
        self.needs_mark = false;
        let mut state = self.shared.state();
        if state.failed.is_none() {
            tracing::error!(error = %e, "the log failed; stopping this node");
            state.failed = Some(e.to_string());
        }
    }

    /// Retires segments without live entries, oldest first.
    fn retire_segments(&mut self) {
        let mut state = self.shared.state();
        let live = state.locations.first_segment();
        while let Some(oldest) = state.segments.front() {
            let needed = oldest.sequence >= self.purge_segment || live == Some(oldest.sequence as u32);
            if needed || oldest.sequence == self.active.sequence {
                break;
            }
            if let Some(oldest) = state.segments.pop_front() {
                self.shared.pool.retire(oldest);
            }
        }
    }
}

/// A new segment seed; its low half, the record marker, is not 0.
pub(crate) fn new_seed() -> io::Result<u64> {
    let rng = ring::rand::SystemRandom::new();
    loop {
        let mut b = [0; 8];
        rng.fill(&mut b).map_err(|_| io::Error::other("the system's random number generator failed"))?;
        let seed = u64::from_le_bytes(b);
        if seed as u32 != 0 {
            return Ok(seed);
        }
    }
}
