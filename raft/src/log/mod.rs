//! The log on disk: segments of records, a vote file, a lock.
//!
//! ```text
//! DIR/raft/lock                          held exclusively by the process that has the log open
//! DIR/raft/recovered                     members abandoned by a recovery         (../recovered.rs)
//! DIR/raft/history, diverged             boundaries, rollback, divergence        (../history/file.rs)
//! DIR/raft/log/vote                      two vote slots                          (vote.rs)
//! DIR/raft/log/0000000000000007.seg      segments: contiguous sequences          (segment.rs, record.rs)
//! DIR/raft/log/0000000000000002.free     preallocated spares, content irrelevant (pool.rs)
//! DIR/raft/log/*.tmp                     spares being prepared, removed at start
//! ```
//!
//! | file | what it does |
//! |---|---|
//! | `store.rs` | implements openraft's log storage |
//! | `state.rs` | holds the log's state in memory |
//! | `retention.rs` | computes how much log there is, and what a purge would free |
//! | `plug.rs` | has a batch of pipelined proposals synced and sent together |
//! | `writer.rs` | the thread that writes |
//! | `open.rs` | opens a log from the disk |
//! | `disk.rs` | the interface to the disk |

pub(crate) mod disk;
pub(crate) mod open;
pub(crate) mod plug;
mod pool;
pub(crate) mod record;
mod retention;
pub(crate) mod segment;
#[cfg(any(test, fuzzing, feature = "simulation"))]
pub(crate) mod simdisk;
#[cfg(feature = "simulation")]
pub(crate) mod simulated;
mod state;
pub(crate) mod store;
#[cfg(test)]
mod tests;
pub(crate) mod vote;
mod writer;

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::watch;

pub(crate) use open::{LogOptions, open};
pub(crate) use store::LogStore;

use crate::Latencies;
use disk::Disk;
use pool::Pool;
use state::State;

/// On a full disk, proposals leave this fraction of the last segment free for other records: blanks, memberships, purge
/// marks.
const RESERVE_DIVISOR: u64 = 8;

/// The log can't grow. Carries the text of the I/O error that kept it from preparing a segment.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NoSpace(String);

/// State that the store's handles and its threads share.
pub(crate) struct Shared {
    disk: Arc<dyn Disk>,
    pool: Arc<Pool>,
    state: Mutex<State>,
    /// Highest durable index.
    flushed: watch::Sender<u64>,
    cache_bytes: usize,
    segment_bytes: u64,
    /// Free bytes in the active segment, as of the last batch.
    free_bytes: AtomicU64,
    /// The latency of each write to the active segment, including its sync.
    syncs: Latencies,
    /// Incremented at the start and the end of each batch, so it is odd while a batch is being written.
    batches: AtomicU64,
    /// True once the writer thread has ended and released its files.
    closed: watch::Sender<bool>,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        // Ignore poisoning, so that readers keep working after a panic.
        self.state.lock().unwrap_or_else(|e| e.into_inner())
    }

    fn set_free_bytes(&self, bytes: u64) {
        self.free_bytes.store(bytes, Ordering::Relaxed);
    }

    fn check_not_failed(&self) -> io::Result<()> {
        match self.failed() {
            Some(why) => Err(io::Error::other(format!("the log failed earlier: {why}"))),
            None => Ok(()),
        }
    }

    /// Why the log failed, if it has.
    fn failed(&self) -> Option<String> {
        let failed = self.state().failed.clone();
        failed.or_else(|| self.pool.failed())
    }

    /// Checks that `bytes` of proposals, including those in flight, fit even if the log can't grow.
    pub(crate) fn check_space(&self, bytes: u64) -> Result<(), NoSpace> {
        let Some(why) = self.pool.growth_error() else { return Ok(()) };
        if self.pool.is_waiting() {
            return Err(NoSpace(why));
        }
        let available =
            self.free_bytes.load(Ordering::Relaxed).saturating_sub(self.segment_bytes / RESERVE_DIVISOR);
        if bytes <= available { Ok(()) } else { Err(NoSpace(why)) }
    }
}
