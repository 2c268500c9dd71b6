//! Paces large writes, so that they don't stall other databases.
//!
//! The kernel buffers dirty pages and then flushes gigabytes at once, and every log sync on that disk waits behind
//! them. So a large write syncs its file incrementally, and sleeps after each sync to let other syncs through.

use std::time::{Duration, Instant};

/// Bytes written between two syncs, once pacing has begun.
const SYNC_INTERVAL_BYTES: usize = 1 << 20;
/// Bytes written before pacing begins, so that small transactions aren't slowed down.
const UNPACED_BYTES: usize = 16 << 20;
/// The longest sleep after a sync, however slow the disk is.
const MAX_SYNC_DELAY: Duration = Duration::from_millis(100);

/// The number of bytes that may still be written to a file before the next sync.
#[derive(Debug)]
pub struct Pace(usize);

impl Default for Pace {
    fn default() -> Pace {
        Pace(UNPACED_BYTES)
    }
}

impl Pace {
    /// Whether writing `bytes` more would trigger a sync.
    pub fn is_due(&self, bytes: usize) -> bool {
        self.0 <= bytes
    }

    /// Records a write of `bytes`. If a sync is due, calls `sync`, and then sleeps for as long as it took.
    pub fn record_write<E>(&mut self, bytes: usize, sync: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        self.0 = self.0.saturating_sub(bytes);
        if self.0 > 0 {
            return Ok(());
        }
        self.0 = SYNC_INTERVAL_BYTES;
        let began = Instant::now();
        sync()?;
        std::thread::sleep(began.elapsed().min(MAX_SYNC_DELAY));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_writes_are_synced_incrementally() {
        let syncs = |bytes: usize| {
            let (mut pace, mut syncs) = (Pace::default(), 0);
            for _ in 0..bytes / 4096 {
                let synced = pace.record_write(4096, || {
                    syncs += 1;
                    Ok::<_, ()>(())
                });
                synced.unwrap();
            }
            syncs
        };
        assert_eq!(syncs(UNPACED_BYTES - 4096), 0);
        assert_eq!(syncs(UNPACED_BYTES + 3 * SYNC_INTERVAL_BYTES), 4);
        assert_eq!(Pace::default().record_write(usize::MAX, || Err("the disk")), Err("the disk"));
    }
}
