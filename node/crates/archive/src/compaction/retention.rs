//! Removes files that are past the retention period. A file expires only once a later snapshot is old enough too,
//! so this module also decides when a database needs a new snapshot.
//!
//! A database that changes gets a snapshot about every quarter of the period, but at most daily, so deletion lags by
//! as much. Callers pass the earlier of the cluster's time and the store's, so that one clock that runs ahead deletes
//! nothing early. A local directory has no clock of its own.

use super::validate_or_remove;
use crate::ArchiveError;
use crate::format::chain::{ArchiveFiles, File, SNAPSHOT, cover, header};
use crate::store::Folder;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use std::time::Duration;

/// The maximum number of delete requests in flight.
const MAX_CONCURRENT_DELETES: usize = 16;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Extra retention, so that a reader that has just found the oldest state can still read it.
const READER_GRACE_MS: u64 = HOUR_MS;
/// A new snapshot is due when the files written since the last snapshot exceed both that snapshot's size and this
/// threshold, and a restore would read more than twice the database's size.
const MIN_BYTES_BETWEEN_SNAPSHOTS: u64 = 64 << 20;

/// The retention period and the current time, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    period: u64,
    now: u64,
}

/// Whether `file` expires once `cutoff` is old enough. All files up to and including `cutoff` expire, except `cutoff`
/// itself if it is a snapshot.
fn expires_with(file: &File, cutoff: &File) -> bool {
    file.max <= cutoff.max && (cutoff.is_tombstone() || file != cutoff)
}

impl Retention {
    /// Keeps states restorable for `period` before `now`, which is in milliseconds since 1970.
    pub fn new(period: Duration, now: u64) -> Retention {
        Retention { period: period.as_millis() as u64, now }
    }

    /// The same, at `time` if that is earlier.
    pub fn not_after(self, time: u64) -> Retention {
        Retention { now: self.now.min(time), ..self }
    }

    /// The oldest time that must stay restorable.
    fn oldest(&self) -> u64 {
        self.now.saturating_sub(self.period + READER_GRACE_MS)
    }

    /// The age at which the next snapshot is due. States then outlive the retention period by at most a day, or by a
    /// quarter of the period if that is longer. Four hours of that margin are reserved for readers and for the upload.
    fn snapshot_interval(&self) -> u64 {
        DAY_MS.max(self.period / 4) - 4 * HOUR_MS
    }

    /// Snapshots and tombstones up to which files may have expired, newest first. Their ages are only the listing's
    /// modification times, so the caller must check each file's own timestamp.
    fn cutoffs(&self, files: &ArchiveFiles) -> Vec<File> {
        let snapshots = files.ltx.iter().filter(|file| file.level == SNAPSHOT);
        let tombstones = files.journals.iter().filter(|file| file.is_tombstone());
        let old = snapshots.chain(tombstones).filter(|file| file.changed <= self.oldest());
        let mut cutoffs: Vec<File> = old.copied().collect();
        cutoffs.sort_unstable_by_key(|cutoff| std::cmp::Reverse((cutoff.max, cutoff.is_tombstone())));
        cutoffs.retain(|cutoff| files.all().any(|file| expires_with(file, cutoff)));
        cutoffs
    }

    /// Whether any files may have expired.
    pub(super) fn is_due(&self, files: &ArchiveFiles) -> bool {
        !self.cutoffs(files).is_empty()
    }
}

/// Whether a database needs a new snapshot. `database_bytes` is its present size: a snapshot of a database that has only
/// grown wouldn't make a restore any shorter.
pub(super) fn needs_snapshot(
    files: &ArchiveFiles,
    database_bytes: u64,
    retention: Option<&Retention>,
) -> bool {
    let Some(base) = files.ltx.iter().rfind(|file| file.level == SNAPSHOT) else {
        // The first snapshot is missing, although later files exist.
        return files.all().any(|file| !file.is_initial() && !file.is_tombstone());
    };
    let bytes_since_snapshot = |files: &[File]| -> u64 {
        cover(files.iter(), base.max, u64::MAX).iter().map(|file| file.size).sum()
    };
    let is_old = |retention: &Retention| base.changed + retention.snapshot_interval() <= retention.now;
    let has_changed = files.all().any(|file| file.max > base.max && !file.is_tombstone());
    let later = bytes_since_snapshot(&files.ltx).max(bytes_since_snapshot(&files.journals));
    later > base.size.max(MIN_BYTES_BETWEEN_SNAPSHOTS) && base.size + later > 2 * database_bytes
        || has_changed && retention.is_some_and(is_old)
}

/// Removes files that no retained state needs. Returns whether there were any.
pub(super) async fn expire(
    folder: &Folder,
    files: &ArchiveFiles,
    retention: &Retention,
) -> Result<bool, ArchiveError> {
    for cutoff in retention.cutoffs(files) {
        let time = match cutoff.level {
            SNAPSHOT => header(folder, &cutoff).await.map(|header| header.time),
            _ => folder.time(&cutoff).await,
        };
        let is_old = match time {
            Err(ArchiveError::Corrupt { .. }) => {
                validate_or_remove(folder, &cutoff).await?;
                false
            }
            // A cold snapshot can't replace the files before it. It expires with the next one.
            Err(why) if why.is_lost() => false,
            time => time? <= retention.oldest(),
        };
        if is_old && validate_or_remove(folder, &cutoff).await? {
            let expired = files.all().filter(|file| expires_with(file, &cutoff) && **file != cutoff);
            remove(folder, expired.copied()).await?;
            // Remove a tombstone last: after an interruption, it shows that the remaining files have expired.
            if cutoff.is_tombstone() {
                folder.remove(&cutoff).await?;
            }
            return Ok(true);
        }
    }
    Ok(false)
}

/// Removes files in an order that never leaves a gap. Snapshots and each incarnation's first journal are removed before
/// the other files, oldest first.
async fn remove(folder: &Folder, files: impl Iterator<Item = File>) -> Result<(), ArchiveError> {
    let (mut initial_files, later_files): (Vec<File>, Vec<File>) = files.partition(File::is_initial);
    initial_files.sort_unstable_by_key(|file| file.max);
    for file in &initial_files {
        folder.remove(file).await?;
    }
    let removed = stream::iter(later_files).map(|file| async move { folder.remove(&file).await });
    removed.buffer_unordered(MAX_CONCURRENT_DELETES).try_collect().await
}
