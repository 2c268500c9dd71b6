//! Computes the log's size and the space that a purge would free, for size-based compaction.
//!
//! Bytes are counted along the *record stream*: the records of all segments, one after the other, without the headers
//! of segments and the unused space at their ends. Each segment records where in the stream it starts
//! ([`start`](super::state::Segment::start)), so that every result is exact to the record and costs at most two binary
//! searches in memory. Records that carry no entry (truncations, purge and other marks) and entries that were truncated
//! are counted, as they take space; entries that aren't on disk yet are not.
//!
//! A purge frees space only in whole segments, and only from the front. So it frees space only if it moves the first
//! live entry to a later segment. The best purge point is the entry just before a segment's first entry: purging
//! further would free nothing, as that segment is kept anyway, and a follower may still need its entries.

use super::record::ALIGN;
use super::segment::DATA_START;
use super::state::State;

/// First index of `from..to` for which `predicate` is false, by binary search; `to` if there is none.
fn partition(mut from: u64, mut to: u64, predicate: impl Fn(u64) -> bool) -> u64 {
    while from < to {
        let middle = from + (to - from) / 2;
        if predicate(middle) { from = middle + 1 } else { to = middle }
    }
    from
}

impl State {
    /// Where the durable log ends in the record stream.
    fn stream_end(&self) -> u64 {
        self.segments.back().map_or(0, |s| s.stream_end())
    }

    /// Where in the record stream the entry at `index` starts; `None` if it isn't on disk.
    fn stream_offset(&self, index: u64) -> Option<u64> {
        let location = self.locations.get(index)?;
        let offset = u64::from(location.offset) * ALIGN as u64;
        Some(self.segment(location.segment)?.start + (offset - DATA_START))
    }

    /// The entries that are on disk and not purged, as `first..next`. A purge counts once it is requested.
    fn on_disk(&self) -> Option<(u64, u64)> {
        let first = self.locations.first()?.max(self.first());
        let next = self.locations.next();
        (first < next).then_some((first, next))
    }

    /// Bytes of records in all retained segments.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.stream_end() - self.segments.front().map_or(0, |s| s.start)
    }

    /// Bytes of records from the entry after `index` (or the first live one) to the end.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        let Some((first, _)) = self.on_disk() else { return 0 };
        let from = index.checked_add(1).and_then(|next| self.stream_offset(next.max(first)));
        from.map_or(0, |from| self.stream_end() - from)
    }

    /// See [`crate::Raft::purge_point`].
    pub(crate) fn purge_point(&self, durable: u64, retain_bytes: u64) -> Option<u64> {
        let (first, next) = self.on_disk()?;
        let limit = next.min(durable.saturating_add(1));
        // One above the highest index that may be purged.
        let purgeable_end = partition(first, limit, |index| self.bytes_after(index) >= retain_bytes);
        let oldest_segment = self.segments.front()?.sequence as u32;
        let ordinal = |segment: u32| segment.wrapping_sub(oldest_segment);
        // Find the segment that would hold the first live entry, and that segment's first entry.
        let first_kept = match self.locations.get(purgeable_end) {
            Some(location) => ordinal(location.segment),
            None => ordinal(self.segments.back()?.sequence as u32),
        };
        let start = partition(first, purgeable_end, |i| {
            self.locations.get(i).is_some_and(|p| ordinal(p.segment) < first_kept)
        });
        (start > first).then(|| start - 1)
    }
}
