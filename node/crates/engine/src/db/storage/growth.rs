//! Keeps the WAL short: decides when to request a checkpoint, when to copy all of a long WAL so that the next writer
//! can restart it, and when to report a reader that prevents that. No I/O.

use quire_vfs::format::wal_index::IndexHeader;
use quire_vfs::format::{FrameNo, PageSize};
use std::time::{Duration, Instant};

/// A WAL that reaches this multiple of the checkpoint threshold is checkpointed on the worker.
const FULL_CHECKPOINT_FACTOR: u64 = 4;
/// The minimum interval between checkpoints on the worker.
const FULL_CHECKPOINT_INTERVAL: Duration = Duration::from_millis(500);
/// A WAL that reaches this multiple of `wal_limit` is assumed to be held by a reader.
const LONG_WAL_FACTOR: u64 = 2;

/// The WAL size, in bytes of pages, at which the worker runs a full checkpoint.
pub(crate) fn wal_limit(checkpoint_bytes: u64) -> u64 {
    FULL_CHECKPOINT_FACTOR * checkpoint_bytes
}

/// The checkpoint that a WAL needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckpointKind {
    /// Runs concurrently with commits, when the database file is far behind the WAL.
    Background,
    /// Runs on the worker and blocks publishing, when the file is nearly current but the WAL is too long.
    Full,
}

/// The checkpoint policy of one database, with the state that rate-limits its checkpoints and warnings.
#[derive(Debug)]
pub(crate) struct WalGrowth {
    page_size: PageSize,
    checkpoint_bytes: u64,
    idle_timeout: Option<Duration>,
    is_checkpoint_requested: bool,
    /// WAL frames saved by merging since the last checkpoint. They count towards the checkpoint threshold, as the log
    /// keeps their pages until the next checkpoint.
    merged_frames: u64,
    /// When the worker last copied all of the WAL.
    last_full_checkpoint: Option<Instant>,
    /// Bytes of the WAL when a reader was last reported.
    reported_bytes: u64,
    /// The index of the database's last entry, and when a poll first saw that index.
    idle: Option<(u64, Instant)>,
}

impl WalGrowth {
    pub(crate) fn new(
        page_size: PageSize,
        checkpoint_bytes: u64,
        idle_timeout: Option<Duration>,
    ) -> WalGrowth {
        WalGrowth {
            page_size,
            checkpoint_bytes,
            idle_timeout,
            is_checkpoint_requested: false,
            merged_frames: 0,
            last_full_checkpoint: None,
            reported_bytes: 0,
            idle: None,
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
    /// `file_pages` is that file's size in pages.
    pub(crate) fn poll(
        &mut self,
        header: &IndexHeader,
        backfilled: FrameNo,
        file_pages: u32,
        now: Instant,
    ) -> Option<CheckpointKind> {
        let lacking = header.max_frame.0.saturating_sub(backfilled.0);
        let bytes = |frames: u64| frames * u64::from(self.page_size.get());
        // The database has doubled, as after an import. Programs that read only the file might find it empty.
        let has_doubled = self.idle_timeout.is_some() && lacking > 0 && header.pages / 2 >= file_pages.max(1);
        if has_doubled || bytes(u64::from(lacking) + self.merged_frames) >= self.checkpoint_bytes {
            let was_requested = std::mem::replace(&mut self.is_checkpoint_requested, true);
            return (!was_requested).then_some(CheckpointKind::Background);
        }
        let is_due = |at| now.saturating_duration_since(at) >= FULL_CHECKPOINT_INTERVAL;
        let is_long = lacking > 0 && bytes(header.max_frame.0.into()) >= wal_limit(self.checkpoint_bytes);
        (is_long && self.last_full_checkpoint.is_none_or(is_due)).then(|| {
            self.last_full_checkpoint = Some(now);
            CheckpointKind::Full
        })
    }

    /// Whether the database file, at entry `durable`, lacks commits, and no commit has followed `last` within the idle
    /// timeout. Returns true once per timeout.
    pub(crate) fn poll_idle(&mut self, last: u64, durable: u64, now: Instant) -> bool {
        let Some(timeout) = self.idle_timeout.filter(|_| last > durable) else { return false };
        let (_, since) =
            *self.idle.insert(self.idle.filter(|(seen, _)| *seen == last).unwrap_or((last, now)));
        self.idle.take_if(|_| now.saturating_duration_since(since) >= timeout).is_some()
    }

    /// Whether a WAL is so long that a reader must be keeping it from restarting.
    pub(crate) fn is_overlong(&self, wal_bytes: u64) -> bool {
        wal_bytes >= LONG_WAL_FACTOR * wal_limit(self.checkpoint_bytes)
    }

    /// Whether to warn about a reader: once the WAL is overlong, and again each time its length has doubled.
    pub(crate) fn poll_report(&mut self, wal_bytes: u64) -> bool {
        if !self.is_overlong(wal_bytes) {
            self.reported_bytes = 0;
            return false;
        }
        wal_bytes >= 2 * self.reported_bytes
    }

    pub(crate) fn mark_reported(&mut self, wal_bytes: u64) {
        self.reported_bytes = wal_bytes;
    }
}
