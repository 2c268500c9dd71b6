//! Keeps the WAL short: decides when to request a checkpoint, when to copy all of a long WAL so that the next writer
//! can restart it, when to report a reader that prevents that, and when to truncate the file. No I/O.

use quire_vfs::format::wal::Salts;
use quire_vfs::format::wal_index::IndexHeader;
use quire_vfs::format::{FrameNo, PageSize};
use quire_vfs::gate::{BACKPRESSURE_COMPLETION_TIMEOUT, BACKPRESSURE_FACTOR, WAL_LIMIT_FACTOR};
use std::time::{Duration, Instant};

/// If a checkpoint on the worker wasn't followed by a restart, it is retried after this interval, or as soon as the WAL
/// has grown by the checkpoint threshold.
const FULL_CHECKPOINT_INTERVAL: Duration = Duration::from_millis(500);
/// A WAL that reaches this multiple of `wal_limit` is long: it had a very large commit, or a reader has held it.
const LONG_WAL_FACTOR: u64 = 2;
/// A read is reported once it has been seen on the same old snapshot for this long. Under load, ordinary reads are on
/// old snapshots too, but only briefly.
const LONG_READ_TIME: Duration = Duration::from_secs(3);
/// The most that is truncated at once, in bytes. Commits wait meanwhile, and several GB would take seconds.
const MAX_TRUNCATE_BYTES: u64 = 128 << 20;
/// After this time without a commit, a WAL file needs no room beyond `wal_limit`.
const SHRINK_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The WAL size, in bytes of pages, at which the worker runs a full checkpoint.
pub(crate) fn wal_limit(checkpoint_bytes: u64) -> u64 {
    WAL_LIMIT_FACTOR * checkpoint_bytes
}

/// The checkpoint that a WAL needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckpointKind {
    /// Runs concurrently with commits, when the database file is far behind the WAL.
    Background,
    /// Runs on the worker and blocks publishing, when the file is nearly current but the WAL is too long.
    Full,
}

/// A snapshot that is being read, although later commits exist.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OldSnapshot {
    pub salts: Salts,
    /// Its last frame, beyond which no checkpoint can copy.
    pub frame: FrameNo,
    /// A process that reads it, unless only the node does, or the kernel doesn't name it.
    pub pid: Option<u32>,
}

/// A read that keeps a node from freeing much disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct LongRead {
    /// The reading process, unless it is the node itself, or in another PID namespace.
    pub pid: Option<u32>,
    /// The bytes of the WAL that are in use.
    pub wal_bytes: u64,
    /// The bytes of the Raft log after the database's durable index.
    pub log_bytes: u64,
}

/// The checkpoint policy of one database, with the state that rate-limits its checkpoints and warnings.
#[derive(Debug)]
pub(crate) struct WalGrowth {
    page_size: PageSize,
    checkpoint_bytes: u64,
    max_file_age: Option<Duration>,
    is_checkpoint_requested: bool,
    /// WAL frames saved by merging since the last checkpoint. They count towards the checkpoint threshold, as the log
    /// keeps their pages until the next checkpoint.
    merged_frames: u64,
    /// When the last full checkpoint was requested, and the wal-index header at that time.
    last_full_checkpoint: Option<(Instant, IndexHeader)>,
    /// The wal-index header at the last poll, and when a poll first saw that header.
    last_change: Option<(IndexHeader, Instant)>,
    /// The old snapshot that was last seen, and since when.
    old_snapshot: Option<((Salts, FrameNo), Instant)>,
    long_read: Option<LongRead>,
    /// Bytes of the WAL when a reader was last reported.
    reported_bytes: u64,
    /// When the first commit after the last periodic checkpoint was seen.
    stale_since: Option<Instant>,
    /// Whether the WAL was unchanged for `SHRINK_IDLE_TIMEOUT` when it was last observed.
    is_idle: bool,
}

impl WalGrowth {
    pub(crate) fn new(
        page_size: PageSize,
        checkpoint_bytes: u64,
        max_file_age: Option<Duration>,
    ) -> WalGrowth {
        WalGrowth {
            page_size,
            checkpoint_bytes,
            max_file_age,
            is_checkpoint_requested: false,
            merged_frames: 0,
            last_full_checkpoint: None,
            last_change: None,
            old_snapshot: None,
            long_read: None,
            reported_bytes: 0,
            stale_since: None,
            is_idle: false,
        }
    }

    pub(crate) fn begin_checkpoint(&mut self) {
        (self.is_checkpoint_requested, self.merged_frames) = (false, 0);
    }

    pub(crate) fn add_merged_frames(&mut self, frames: u64) {
        self.merged_frames += frames;
    }

    #[cfg(test)]
    pub(crate) fn merged_frames(&self) -> u64 {
        self.merged_frames
    }

    /// Returns the checkpoint to start, if any. `backfilled` is the last frame copied to the database file, and
    /// `file_pages` is that file's size in pages. Call it after each publication, and after each background checkpoint.
    ///
    /// A full checkpoint takes precedence, and waits until `is_checkpointing` is false: merged transactions can keep
    /// background checkpoints running back to back, and those never let the WAL restart.
    pub(crate) fn poll(
        &mut self,
        header: &IndexHeader,
        backfilled: FrameNo,
        file_pages: u32,
        now: Instant,
        is_checkpointing: impl FnOnce() -> bool,
    ) -> Option<CheckpointKind> {
        let lacking = u64::from(header.max_frame.0.saturating_sub(backfilled.0));
        if lacking > 0 {
            self.stale_since.get_or_insert(now);
        }
        let (length, limit) = (self.bytes(header.max_frame.0.into()), wal_limit(self.checkpoint_bytes));
        let is_nearly_copied = lacking > 0 && self.bytes(lacking) < self.checkpoint_bytes;
        let needs_full = length >= limit && is_nearly_copied && self.is_full_checkpoint_due(header, now);
        if needs_full && !is_checkpointing() {
            self.last_full_checkpoint = Some((now, *header));
            return Some(CheckpointKind::Full);
        }
        // The database has doubled, as after an import. Programs that read only the file might find it empty.
        let has_doubled = self.max_file_age.is_some() && lacking > 0 && header.pages / 2 >= file_pages.max(1);
        let is_behind = has_doubled || self.bytes(lacking + self.merged_frames) >= self.checkpoint_bytes;
        let unchanged = unchanged_for(&mut self.last_change, *header, now);
        let has_waiting_writers = lacking > 0
            && length >= limit.saturating_mul(BACKPRESSURE_FACTOR)
            && unchanged < BACKPRESSURE_COMPLETION_TIMEOUT;
        let is_due = has_waiting_writers || is_behind && !needs_full;
        (is_due && !std::mem::replace(&mut self.is_checkpoint_requested, true))
            .then_some(CheckpointKind::Background)
    }

    fn is_full_checkpoint_due(&self, header: &IndexHeader, now: Instant) -> bool {
        self.last_full_checkpoint.is_none_or(|(at, last)| {
            let growth = self.bytes(header.max_frame.0.saturating_sub(last.max_frame.0).into());
            header.salts != last.salts
                || growth >= self.checkpoint_bytes
                || now.saturating_duration_since(at) >= FULL_CHECKPOINT_INTERVAL
        })
    }

    fn bytes(&self, frames: u64) -> u64 {
        frames * u64::from(self.page_size.get())
    }

    /// If a periodic checkpoint is due: since when the file may lack commits. Other checkpoints don't postpone it while
    /// commits continue, as they skip the pages that those change.
    pub(crate) fn poll_stale(&mut self, lacks_commits: bool, now: Instant) -> Option<Instant> {
        self.stale_since = lacks_commits.then(|| self.stale_since.unwrap_or(now));
        let max_age = self.max_file_age?;
        self.stale_since.filter(|since| now.saturating_duration_since(*since) >= max_age)
    }

    pub(crate) fn begin_refresh(&mut self) {
        self.stale_since = None;
    }

    /// Records whether the WAL is idle. Call it periodically.
    pub(crate) fn observe(&mut self, header: IndexHeader, now: Instant) {
        self.is_idle = unchanged_for(&mut self.last_change, header, now) >= SHRINK_IDLE_TIMEOUT;
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.is_idle
    }

    /// The length to which a WAL file of this length should be truncated next, if any. A busy database keeps what
    /// ordinary commits use, as overwriting a file is cheaper than extending it.
    pub(crate) fn shrink_target(&self, file_bytes: u64) -> Option<u64> {
        let limit = wal_limit(self.checkpoint_bytes);
        let is_due = self.is_long(file_bytes) || self.is_idle && file_bytes > limit;
        is_due.then(|| limit.max(file_bytes.saturating_sub(MAX_TRUNCATE_BYTES)))
    }

    /// Whether a WAL, or the log that a database needs, is far longer than checkpoints leave it.
    pub(crate) fn is_long(&self, bytes: u64) -> bool {
        bytes >= LONG_WAL_FACTOR * wal_limit(self.checkpoint_bytes)
    }

    /// Records the oldest snapshot that is being read, and the space that it holds. Call it periodically.
    pub(crate) fn observe_readers(
        &mut self,
        oldest: Option<OldSnapshot>,
        wal_bytes: u64,
        log_bytes: u64,
        now: Instant,
    ) {
        let Some(OldSnapshot { salts, frame, pid }) = oldest else {
            (self.old_snapshot, self.long_read, self.reported_bytes) = (None, None, 0);
            return;
        };
        let is_long = unchanged_for(&mut self.old_snapshot, (salts, frame), now) >= LONG_READ_TIME;
        self.long_read = is_long.then_some(LongRead { pid, wal_bytes, log_bytes });
    }

    pub(crate) fn long_read(&self) -> Option<LongRead> {
        self.long_read
    }

    /// The long read, if it holds a long WAL and not only the log.
    pub(crate) fn wal_reader(&self) -> Option<LongRead> {
        self.long_read.filter(|read| self.is_long(read.wal_bytes))
    }

    /// Returns such a read when it is due for a warning: at first, and again each time the WAL has doubled.
    pub(crate) fn poll_report(&mut self) -> Option<LongRead> {
        let read = self.wal_reader().filter(|read| read.wal_bytes >= 2 * self.reported_bytes)?;
        self.reported_bytes = read.wal_bytes;
        Some(read)
    }
}

/// Records an observation of `value`, and returns the time since it was first observed.
fn unchanged_for<T: PartialEq>(first_seen: &mut Option<(T, Instant)>, value: T, now: Instant) -> Duration {
    first_seen.take_if(|(seen, _)| *seen != value);
    now.saturating_duration_since(first_seen.get_or_insert((value, now)).1)
}

#[cfg(test)]
mod tests {
    use super::CheckpointKind::{Background, Full};
    use super::*;

    /// The checkpoint threshold, in frames.
    const THRESHOLD: u32 = 100;
    const LIMIT: u32 = THRESHOLD * WAL_LIMIT_FACTOR as u32;

    /// A policy with a manually advanced clock.
    struct Policy {
        growth: WalGrowth,
        now: Instant,
        salts: Salts,
        is_checkpointing: bool,
    }

    impl Policy {
        fn new() -> Policy {
            let threshold = u64::from(THRESHOLD * PageSize::DEFAULT.get());
            let growth = WalGrowth::new(PageSize::DEFAULT, threshold, None);
            Policy { growth, now: Instant::now(), salts: Salts::default(), is_checkpointing: false }
        }

        fn poll(&mut self, frames: u32, lacking: u32) -> Option<CheckpointKind> {
            let header =
                IndexHeader { max_frame: FrameNo(frames), salts: self.salts, ..IndexHeader::empty() };
            self.growth.poll(&header, FrameNo(frames - lacking), 1, self.now, || self.is_checkpointing)
        }
    }

    /// A full checkpoint needs the lock that a background checkpoint holds, so it waits for that one to end and then goes
    /// first.
    #[test]
    fn background_checkpoints_do_not_starve_a_full_checkpoint() {
        let mut policy = Policy::new();
        policy.growth.add_merged_frames(THRESHOLD.into());
        assert_eq!(policy.poll(LIMIT - 1, 10), Some(Background));
        policy.growth.begin_checkpoint();
        policy.growth.add_merged_frames(THRESHOLD.into());
        policy.is_checkpointing = true;
        assert_eq!(policy.poll(LIMIT + 10, 21), None);
        policy.is_checkpointing = false;
        assert_eq!(policy.poll(LIMIT + 10, 11), Some(Full));
    }

    /// Growth allows another attempt so that faster writers don't get a longer WAL.
    #[test]
    fn a_full_checkpoint_is_repeated_after_growth_a_restart_or_an_interval() {
        let mut policy = Policy::new();
        assert_eq!(policy.poll(LIMIT, 1), Some(Full));
        assert_eq!(policy.poll(LIMIT + THRESHOLD - 1, 1), None);
        assert_eq!(policy.poll(LIMIT + THRESHOLD, 1), Some(Full));
        policy.salts = policy.salts.next(1);
        assert_eq!(policy.poll(LIMIT, 1), Some(Full));
        assert_eq!(policy.poll(LIMIT + 1, 1), None);
        policy.now += FULL_CHECKPOINT_INTERVAL;
        assert_eq!(policy.poll(LIMIT + 1, 1), Some(Full));
    }

    #[test]
    fn the_last_frames_are_copied_for_waiting_writers() {
        let (mut policy, overlong) = (Policy::new(), LIMIT * BACKPRESSURE_FACTOR as u32);
        assert_eq!(policy.poll(overlong - 2, 1), Some(Full));
        assert_eq!(policy.poll(overlong - 1, 1), None);
        assert_eq!(policy.poll(overlong, 0), None);
        assert_eq!(policy.poll(overlong + 1, 1), Some(Background));
        // A reader blocks the checkpoint. It is requested again only while writers may be waiting.
        policy.growth.begin_checkpoint();
        assert_eq!(policy.poll(overlong + 1, 1), Some(Background));
        policy.growth.begin_checkpoint();
        policy.now += BACKPRESSURE_COMPLETION_TIMEOUT;
        assert_eq!([(); 2].map(|()| policy.poll(overlong + 1, 1)), [Some(Full), None]);
    }

    #[test]
    fn further_commits_do_not_postpone_the_periodic_checkpoint() {
        let (mut policy, second) = (Policy::new(), Duration::from_secs(1));
        policy.growth.max_file_age = Some(3 * second);
        let began = policy.now;
        for (frames, expected) in [(1, None), (2, None), (3, Some(began))] {
            policy.poll(frames, frames);
            policy.now += second;
            assert_eq!(policy.growth.poll_stale(true, policy.now), expected);
        }
        policy.growth.begin_refresh();
        assert_eq!(policy.growth.poll_stale(true, policy.now), None);
        assert_eq!(policy.growth.poll_stale(false, policy.now + 9 * second), None);
    }

    #[test]
    fn the_worker_never_copies_more_than_the_threshold() {
        assert_eq!(Policy::new().poll(LIMIT, THRESHOLD), Some(Background));
    }
}
