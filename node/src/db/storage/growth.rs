//! Keeps the WAL short: requests checkpoints, copies all of a long WAL so that the next writer can restart
//! it, and names readers that prevent that.

use crate::core::clock;
use crate::core::lock::try_lock;
use crate::db::database::{Database, State, Work};
use quire_vfs::format::FrameNo;
use quire_vfs::format::wal::frame_offset;
use quire_vfs::format::wal_index::{self, WalIndex};
use quire_vfs::holder::IndexLock;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::warn;

/// If a WAL has this many times the size at which it should restart, a reader prevents that.
const LONG_WAL: u64 = 2;

/// Earlier steps against a long WAL.
#[derive(Debug, Default)]
pub(in crate::db) struct Growth {
    checkpoint_asked: bool,
    /// Frames that merging has saved since the last checkpoint. They count towards the next one, as the log keeps them
    /// until then.
    pub(in crate::db) merged: u64,
    /// When the worker last copied all of the WAL.
    closed_at: Option<Instant>,
    /// Bytes of the WAL when the log last named a reader.
    reported: u64,
    /// The database's last entry, and since when it has been seen as the last.
    quiet: Option<(u64, Instant)>,
}

impl Growth {
    pub(in crate::db) fn checkpoint_begins(&mut self) {
        (self.checkpoint_asked, self.merged) = (false, 0);
    }
}

impl Database {
    /// Acts on a long WAL: requests a checkpoint if the database file lacks much. If the file lacks little,
    /// but the WAL as a whole is too long, the worker copies the rest while nobody publishes, so that the
    /// next writer can restart the WAL.
    pub(in crate::db) fn watch_wal(self: &Arc<Self>, state: &mut State) {
        const CLOSE_EVERY: Duration = Duration::from_millis(500);
        let Ok(region0) = self.holder.region(0) else { return };
        let Some(header) = wal_index::read_header(region0) else { return };
        let lacking = header.max_frame.0.saturating_sub(wal_index::backfilled(region0).0);
        let bytes = |frames: u64| frames * u64::from(self.page_size.get());
        let settings = &self.context.settings;
        // As after an import. Programs that see only the file would take it for empty.
        let has_doubled = settings.checkpoint_idle.is_some()
            && lacking > 0
            && header.pages / 2 >= state.applied.durable.pages.max(1);
        if has_doubled || bytes(u64::from(lacking) + state.growth.merged) >= settings.checkpoint_bytes {
            if !state.growth.checkpoint_asked {
                state.growth.checkpoint_asked = self.context.checkpoints.send(self.id).is_ok();
            }
        } else if lacking > 0
            && bytes(header.max_frame.0.into()) >= self.wal_limit()
            && state.growth.closed_at.is_none_or(|at| clock::since(at) >= CLOSE_EVERY)
        {
            state.growth.closed_at = Some(clock::now());
            state.queue.push(Work::Checkpoint);
            self.wake(state);
        }
    }

    /// Whether its file lacks commits, and none has come for a while. To be called regularly. True once for each
    /// such pause.
    pub fn needs_idle_checkpoint(&self) -> bool {
        let Some(idle) = self.context.settings.checkpoint_idle else { return false };
        let state = &mut *self.state();
        let (last, now) = (state.applied.last(), clock::now());
        if last <= state.applied.durable.position.index {
            return false;
        }
        let quiet = &mut state.growth.quiet;
        let (_, since) = *quiet.insert(quiet.filter(|(seen, _)| *seen == last).unwrap_or((last, now)));
        quiet.take_if(|_| now.saturating_duration_since(since) >= idle).is_some()
    }

    pub(in crate::db) fn wal_bytes(&self, frames: FrameNo) -> u64 {
        if frames.0 == 0 { 0 } else { frame_offset(FrameNo(frames.0 + 1), self.page_size) }
    }

    /// Whether a reader keeps a WAL of this length from restarting.
    pub(in crate::db) fn is_kept_by_reader(&self, wal_bytes: u64) -> bool {
        wal_bytes >= LONG_WAL * self.wal_limit() && self.is_read()
    }

    /// Whether somebody reads at this moment: an app, a stock reader, a backup.
    fn is_read(&self) -> bool {
        match self.holder.try_lock(IndexLock::AllReaders) {
            Ok(true) => {
                self.holder.unlock(IndexLock::AllReaders);
                false
            }
            Ok(false) => true,
            Err(_) => false,
        }
    }

    /// Logs when a reader makes the WAL grow, and again each time that its length has doubled. To be called
    /// regularly.
    pub fn watch_readers(&self) {
        // A checkpoint reads, too, and logs its own waits.
        if try_lock(&self.checkpointing).is_none() {
            return;
        }
        let header = self.holder.region(0).ok().and_then(wal_index::read_header);
        let bytes = header.map_or(0, |header| self.wal_bytes(header.max_frame));
        if bytes < LONG_WAL * self.wal_limit() {
            self.state().growth.reported = 0;
        } else if bytes >= 2 * self.state().growth.reported && self.is_read() {
            warn!(
                database = self.name,
                wal_mib = bytes >> 20,
                "its WAL grows: a reader of an old state on this node keeps it from starting anew"
            );
            self.state().growth.reported = bytes;
        }
    }
}
