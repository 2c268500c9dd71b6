//! Removes files that are past the retention period. A file expires only once a later snapshot is old enough too,
//! so this module also decides when a database needs a new snapshot.

use super::validate_or_remove;
use crate::ArchiveError;
use crate::format::chain::{ArchiveFiles, File, SNAPSHOT, cover, header};
use crate::store::Folder;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use std::time::Duration;

/// Concurrent deletes.
const MAX_CONCURRENT_DELETES: usize = 16;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Extra retention, so that a reader that has just found the oldest state can still read it.
const READER_GRACE_MS: u64 = HOUR_MS;
/// A new snapshot is due when the files since the last one exceed both its size and this.
const MIN_BYTES_BETWEEN_SNAPSHOTS: u64 = 64 << 20;

/// The retention period and the current time, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    period: u64,
    now: u64,
}

/// Whether a file expires once `cut` is old enough: every file up to `cut` does, except for a snapshot that is
/// `cut` itself.
fn expires_with(file: &File, cut: &File) -> bool {
    file.max <= cut.max && (cut.is_tombstone() || file != cut)
}

impl Retention {
    /// Keeps states restorable for `period` before `now`, which is in milliseconds since 1970.
    pub fn new(period: Duration, now: u64) -> Retention {
        Retention { period: period.as_millis() as u64, now }
    }

    /// The oldest time that must stay restorable.
    fn oldest(&self) -> u64 {
        self.now.saturating_sub(self.period + READER_GRACE_MS)
    }

    /// The age at which a snapshot gets a successor, so that states are removed at most a day, or a quarter of the
    /// retention period, late. A few hours of that are reserved for readers and for the upload.
    fn snapshot_interval(&self) -> u64 {
        DAY_MS.max(self.period / 4) - 4 * HOUR_MS
    }

    /// Snapshots and tombstones up to which files may have expired, newest first. It uses the times from the
    /// listing, which the caller must confirm.
    fn cuts(&self, files: &ArchiveFiles) -> Vec<File> {
        let bases = files.ltx.iter().filter(|file| file.level == SNAPSHOT);
        let ends = files.journals.iter().filter(|file| file.is_tombstone());
        let old = bases.chain(ends).filter(|file| file.changed <= self.oldest());
        let mut cuts: Vec<File> = old.copied().collect();
        cuts.sort_unstable_by_key(|cut| std::cmp::Reverse((cut.max, cut.is_tombstone())));
        cuts.retain(|cut| files.all().any(|file| expires_with(file, cut)));
        cuts
    }

    /// Whether some files may be too old.
    pub(super) fn is_due(&self, files: &ArchiveFiles) -> bool {
        !self.cuts(files).is_empty()
    }
}

/// Whether a database needs a new snapshot.
pub(super) fn needs_snapshot(files: &ArchiveFiles, limit: Option<&Retention>) -> bool {
    let Some(base) = files.ltx.iter().rfind(|file| file.level == SNAPSHOT) else {
        // The first snapshot is missing, although later files exist.
        return files.all().any(|file| !file.is_initial() && !file.is_tombstone());
    };
    let since = |files: &[File]| -> u64 {
        cover(files.iter(), base.max, u64::MAX).iter().map(|file| file.size).sum()
    };
    let is_old = |limit: &Retention| base.changed + limit.snapshot_interval() <= limit.now;
    let has_changed = files.all().any(|file| file.max > base.max && !file.is_tombstone());
    since(&files.ltx).max(since(&files.journals)) > base.size.max(MIN_BYTES_BETWEEN_SNAPSHOTS)
        || has_changed && limit.is_some_and(is_old)
}

/// Removes files that no retained state needs. Returns whether there were any.
pub(super) async fn expire(
    folder: &Folder,
    files: &ArchiveFiles,
    limit: &Retention,
) -> Result<bool, ArchiveError> {
    for cut in limit.cuts(files) {
        let time = match cut.level {
            SNAPSHOT => header(folder, &cut).await.map(|header| header.time),
            _ => folder.time(&cut).await,
        };
        let is_old = match time {
            Err(ArchiveError::Corrupt { .. }) => {
                validate_or_remove(folder, &cut).await?;
                false
            }
            time => time? <= limit.oldest(),
        };
        if is_old && validate_or_remove(folder, &cut).await? {
            let others = files.all().filter(|file| expires_with(file, &cut) && **file != cut);
            remove(folder, others.copied()).await?;
            // Remove a tombstone last: after an interruption, it shows that the others have expired.
            if cut.is_tombstone() {
                folder.remove(&cut).await?;
            }
            return Ok(true);
        }
    }
    Ok(false)
}

/// Removes files in an order that never leaves a gap: first the snapshots and first journals, oldest first.
async fn remove(folder: &Folder, files: impl Iterator<Item = File>) -> Result<(), ArchiveError> {
    let (mut firsts, rest): (Vec<File>, Vec<File>) = files.partition(File::is_initial);
    firsts.sort_unstable_by_key(|file| file.max);
    for file in &firsts {
        folder.remove(file).await?;
    }
    let removed = stream::iter(rest).map(|file| async move { folder.remove(&file).await });
    removed.buffer_unordered(MAX_CONCURRENT_DELETES).try_collect().await
}
