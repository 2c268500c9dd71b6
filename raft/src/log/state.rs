//! Holds the log store's state in memory: the newest entries, and the disk location of every entry.
//!
//! The state has two views of the log. The *logical* log (`purged`, `last`, `terms`, `cache`) changes as soon as
//! openraft calls the store: an appended entry is readable at once. The log writer advances the *physical* log
//! (`locations`, `segments`) after its sync. Readers see only what is in the logical log. The cache only evicts entries
//! that are on disk, so every uncached entry has a location.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use openraft::EntryPayload;

use super::disk::DiskFile;
use super::segment::{DATA_START, SegmentHeader};
use crate::types::{Entry, Vote, position};
use crate::{LogPosition, NodeId};

/// The approximate memory overhead of an entry, in bytes.
const ENTRY_OVERHEAD: usize = 160;

/// A segment file in use.
pub(crate) struct Segment {
    pub(crate) sequence: u64,
    pub(crate) seed: u64,
    pub(crate) bytes: u64,
    pub(crate) file: Arc<dyn DiskFile>,
    /// Where its records start in the record stream, see `retention.rs`.
    pub(crate) start: u64,
    /// Offset in the file after the last durable record.
    end: AtomicU64,
}

impl Segment {
    /// A segment without records, which begins at `start` in the record stream.
    pub(crate) fn new(header: &SegmentHeader, file: Arc<dyn DiskFile>, start: u64) -> Self {
        Segment {
            sequence: header.sequence,
            seed: header.seed,
            bytes: header.file_bytes,
            file,
            start,
            end: DATA_START.into(),
        }
    }

    /// Marks the records up to this offset as durable.
    pub(crate) fn set_end(&self, end: u64) {
        self.end.store(end, Ordering::Release);
    }

    /// Offset after the last durable record.
    pub(crate) fn end(&self) -> u64 {
        self.end.load(Ordering::Acquire)
    }

    /// Where this segment's records end in the record stream, and the next segment's begin.
    pub(crate) fn stream_end(&self) -> u64 {
        self.start + (self.end() - DATA_START)
    }

    /// Reads bytes of the file. The file isn't memory-mapped, as entries that a lagging member or a restart reads once
    /// must not stay in this process's memory.
    pub(crate) fn read(&self, offset: u64, len: usize) -> std::io::Result<Bytes> {
        let mut buf = vec![0; len];
        self.file.read_at(&mut buf, offset)?;
        Ok(buf.into())
    }
}

/// An entry's location on disk. Offsets are in units of 8 bytes, so that this struct takes 12 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    /// The low 32 bits of the segment's sequence number. The log never holds 2^32 segments at once.
    pub(crate) segment: u32,
    pub(crate) offset: u32,
    pub(crate) len: u32,
}

/// The locations of a contiguous run of entries.
#[derive(Default, Debug)]
pub(crate) struct Locations {
    first: u64,
    list: VecDeque<Location>,
}

impl Locations {
    pub(crate) fn next(&self) -> u64 {
        self.first + self.list.len() as u64
    }

    pub(crate) fn first(&self) -> Option<u64> {
        (!self.list.is_empty()).then_some(self.first)
    }

    /// The low 32 bits of the sequence number of the first entry's segment.
    pub(crate) fn first_segment(&self) -> Option<u32> {
        self.list.front().map(|p| p.segment)
    }

    pub(crate) fn get(&self, index: u64) -> Option<Location> {
        self.list.get(usize::try_from(index.checked_sub(self.first)?).ok()?).copied()
    }

    /// Appends a location. Returns false if `index` is not the next index.
    #[must_use]
    pub(crate) fn push(&mut self, index: u64, location: Location) -> bool {
        if index != self.next() {
            return false;
        }
        self.list.push_back(location);
        true
    }

    /// Discards entries from `next` on, and makes `next` the next index.
    pub(crate) fn rebase(&mut self, next: u64) {
        if next >= self.first && next <= self.next() {
            self.list.truncate((next - self.first) as usize);
        } else {
            self.list.clear();
            self.first = next;
        }
    }

    /// Forgets entries up to `upto`, inclusive.
    pub(crate) fn purge(&mut self, upto: u64) {
        if upto >= self.next() {
            self.list.clear();
            self.first = upto + 1;
        } else if upto >= self.first {
            self.list.drain(..(upto + 1 - self.first) as usize);
            self.first = upto + 1;
        }
    }
}

/// Which leader created which entries: one run per leader.
#[derive(Default, Debug)]
pub(crate) struct Terms {
    /// (first index, term, leader), ascending.
    runs: VecDeque<(u64, u64, NodeId)>,
}

impl Terms {
    pub(crate) fn push(&mut self, p: &LogPosition) {
        if self.runs.back().is_none_or(|r| (r.1, r.2) != (p.term, p.leader)) {
            self.runs.push_back((p.index, p.term, p.leader));
        }
    }

    pub(crate) fn truncate(&mut self, next: u64) {
        while self.runs.back().is_some_and(|r| r.0 >= next) {
            self.runs.pop_back();
        }
    }

    pub(crate) fn purge(&mut self, upto: u64) {
        while self.runs.get(1).is_some_and(|r| r.0 <= upto + 1) {
            self.runs.pop_front();
        }
    }

    /// The first index of each run.
    pub(crate) fn starts(&self) -> impl Iterator<Item = u64> {
        self.runs.iter().map(|run| run.0)
    }

    /// The position at `index`, which must be in the log.
    pub(crate) fn at(&self, index: u64) -> Option<LogPosition> {
        let i = self.runs.partition_point(|r| r.0 <= index).checked_sub(1)?;
        let r = self.runs.get(i)?;
        Some(LogPosition { term: r.1, leader: r.2, index })
    }
}

/// How many committed entries stay in the cache, for members that get batches. Keeping more would make each commit touch
/// new memory, which costs a page fault on every node.
const CACHED_COMMITS: u64 = 256;

/// A cache of the newest entries. Its byte limit doesn't apply to entries that aren't on disk yet.
#[derive(Default)]
pub(crate) struct Cache {
    entries: VecDeque<Entry>,
    bytes: usize,
}

/// Memory that an entry takes.
pub(crate) fn entry_bytes(e: &Entry) -> usize {
    ENTRY_OVERHEAD
        + match &e.payload {
            EntryPayload::Normal(c) => c.bytes.len(),
            _ => 0,
        }
}

impl Cache {
    pub(crate) fn get(&self, index: u64) -> Option<&Entry> {
        let first = self.entries.front()?.log_id.index();
        self.entries.get(usize::try_from(index.checked_sub(first)?).ok()?)
    }

    fn first(&self) -> Option<u64> {
        Some(self.entries.front()?.log_id.index())
    }

    fn push(&mut self, e: Entry) {
        self.bytes += entry_bytes(&e);
        self.entries.push_back(e);
    }

    fn truncate(&mut self, next: u64) {
        while self.entries.back().is_some_and(|e| e.log_id.index() >= next) {
            self.bytes -= self.entries.pop_back().as_ref().map_or(0, entry_bytes);
        }
    }

    fn drop_front(&mut self) {
        self.bytes -= self.entries.pop_front().as_ref().map_or(0, entry_bytes);
    }

    fn purge(&mut self, upto: u64) {
        while self.entries.front().is_some_and(|e| e.log_id.index() <= upto) {
            self.drop_front();
        }
    }

    /// Evicts the oldest entries until the cache fits `limit`. Entries from index `written` on are kept.
    fn shrink(&mut self, limit: usize, written: u64) {
        while self.bytes > limit && self.entries.front().is_some_and(|e| e.log_id.index() < written) {
            self.drop_front();
        }
    }
}

/// The state that the store's lock protects.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogPosition>,
    pub(crate) purged: Option<LogPosition>,
    pub(crate) last: Option<LogPosition>,
    /// Index of the newest membership entry that this process has appended.
    pub(crate) membership: Option<u64>,
    pub(crate) terms: Terms,
    pub(crate) cache: Cache,
    pub(crate) locations: Locations,
    pub(crate) segments: VecDeque<Arc<Segment>>,
    /// The fatal error, if the store has failed.
    pub(crate) failed: Option<String>,
}

impl State {
    /// First index that may be in the log.
    pub(crate) fn first(&self) -> u64 {
        self.purged.map_or(0, |p| p.index + 1)
    }

    /// The first index at or after `from` that can have an entry. A log that was never purged may begin after
    /// [`State::first`].
    pub(crate) fn first_from(&self, from: u64) -> u64 {
        let first = [self.locations.first(), self.cache.first()].into_iter().flatten().min();
        from.max(self.first()).max(first.unwrap_or_else(|| self.next()))
    }

    /// One above the last index.
    pub(crate) fn next(&self) -> u64 {
        self.last.map_or(0, |p| p.index + 1)
    }

    pub(crate) fn append(&mut self, e: &Entry) {
        let p = position(&e.log_id);
        if matches!(e.payload, EntryPayload::Membership(_)) {
            self.membership = Some(p.index);
        }
        self.last = Some(p);
        self.terms.push(&p);
        self.cache.push(e.clone());
    }

    pub(crate) fn truncate(&mut self, next: u64) {
        self.membership = self.membership.filter(|index| *index < next);
        self.terms.truncate(next);
        self.cache.truncate(next);
        self.last = match next.checked_sub(1) {
            Some(i) if self.purged.is_none_or(|p| p.index < i) => self.terms.at(i),
            _ => self.purged,
        };
    }

    pub(crate) fn purge(&mut self, upto: LogPosition) {
        if self.purged.is_some_and(|p| p.index >= upto.index) {
            return;
        }
        self.purged = Some(upto);
        if self.last.is_none_or(|l| l.index <= upto.index) {
            self.last = Some(upto);
            self.terms = Terms::default();
        }
        self.terms.purge(upto.index);
        self.cache.purge(upto.index);
    }

    /// Shrinks the cache to its limit, now that entries below `next` are on disk.
    pub(crate) fn evict_written(&mut self, next: u64, cache_limit: usize) {
        self.cache.shrink(cache_limit, next);
        if let Some(committed) = self.committed {
            self.cache.shrink(0, next.min(committed.index.saturating_sub(CACHED_COMMITS)));
        }
    }

    pub(crate) fn segment(&self, low: u32) -> Option<Arc<Segment>> {
        let first = self.segments.front()?.sequence as u32;
        self.segments.get(low.wrapping_sub(first) as usize).cloned()
    }
}
