//! Compacts an archive, one database at a time: removes files truncated by a power loss, merges files, and removes
//! expired ones.
//!
//! The inputs of a merge stay until the next round, for readers that have just listed them.
//!
//! | module | what it does |
//! |---|---|
//! | `merge` | merges small files into larger ones |
//! | `retention` | removes expired files, and decides when a snapshot is due |
//! | `survey` | lists the archive to find work and missing files |

pub(super) mod merge;
pub mod retention;
pub mod survey;

use super::ArchiveError;
use super::format::chain::{ArchiveFiles, File, JOURNAL};
use super::store::Folder;
use super::store::reader::{Journal, LtxPages};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use retention::{Retention, expire};
use std::collections::HashSet;
use tracing::warn;

/// The maximum number of delete requests in flight.
const MAX_CONCURRENT_DELETES: usize = 16;
/// The maximum number of merges in one round, so that other databases get their turn.
const MAX_MERGES_PER_ROUND: usize = 16;

/// Reads a file to its end, to check that it is complete.
async fn read_all(folder: &Folder, file: &File) -> Result<(), ArchiveError> {
    if file.level == JOURNAL {
        let mut journal = Journal::open(folder, file).await?;
        while journal.next().await?.is_some() {}
    } else {
        let mut pages = LtxPages::open(folder, file).await?;
        while pages.next.is_some() {
            pages.advance().await?;
        }
    }
    Ok(())
}

/// Validates a file before the files that it supersedes are removed. In a directory archive, a power loss may have
/// truncated the file; this function then removes it and returns false.
pub(super) async fn validate_or_remove(folder: &Folder, file: &File) -> Result<bool, ArchiveError> {
    if !folder.archive.is_directory() {
        return Ok(true);
    }
    match read_all(folder, file).await {
        Err(ArchiveError::Corrupt { path, reason }) => {
            warn!("{path} is incomplete ({reason}); removing it, to be archived again");
            folder.remove(file).await?;
            Ok(false)
        }
        read => read.map(|()| true),
    }
}

/// Removes the files after entry `recorded` that a power loss has truncated.
pub async fn remove_truncated(
    folder: &Folder,
    files: &mut ArchiveFiles,
    recorded: u64,
) -> Result<(), ArchiveError> {
    for files in [&mut files.ltx, &mut files.journals] {
        let mut valid = Vec::with_capacity(files.len());
        for file in std::mem::take(files) {
            if file.max <= recorded || validate_or_remove(folder, &file).await? {
                valid.push(file);
            }
        }
        *files = valid;
    }
    Ok(())
}

/// Whether a database's folder needs compaction.
pub(super) fn is_due(files: &ArchiveFiles, retention: Option<&Retention>) -> bool {
    files.all().any(|file| file.size == 0)
        || retention.is_some_and(|retention| retention.is_due(files))
        || !merge::superseded(files).is_empty()
        || !merge::due(files).is_empty()
}

/// Runs one round of compaction. Returns whether more work remains.
pub async fn compact(folder: &Folder, retention: Option<&Retention>) -> Result<bool, ArchiveError> {
    let files = folder.list().await?;
    let empty: Vec<&File> = files.all().filter(|file| file.size == 0).collect();
    for file in &empty {
        warn!("removing the empty file {}", folder.name(file));
        folder.remove(file).await?;
    }
    if !empty.is_empty() {
        return Ok(true);
    }
    if let Some(retention) = retention
        && expire(folder, &files, retention).await?
    {
        return Ok(true);
    }
    let mut merged = HashSet::new();
    for (output, inputs) in merge::superseded(&files) {
        if !validate_or_remove(folder, &output).await? {
            return Ok(true);
        }
        merged.extend(inputs);
    }
    let files = files.without(&merged);
    let removed = stream::iter(merged).map(|file| async move { folder.remove(&file).await });
    removed.buffer_unordered(MAX_CONCURRENT_DELETES).try_collect::<()>().await?;
    let merges = merge::due(&files);
    for merge in merges.iter().take(MAX_MERGES_PER_ROUND) {
        match merge.run(folder).await {
            // The other files can still be merged.
            Err(why) if why.is_lost() => {
                warn!(database = folder.database, "failed to merge archive files: {why}")
            }
            done => done?,
        }
    }
    Ok(merges.len() > MAX_MERGES_PER_ROUND)
}

/// Uploads a tombstone for a dropped database that has none, because the archive was unavailable or the leader ran
/// an earlier version. Returns whether it did.
pub async fn ensure_tombstone(folder: &Folder, index: u64, time: u64) -> Result<bool, ArchiveError> {
    let files = folder.list().await?;
    let last = files.all().max_by_key(|file| file.max);
    let Some(last) = last.filter(|last| !last.is_tombstone() && last.max < index) else { return Ok(false) };
    folder.upload_tombstone((last.max + 1, index), time).await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compaction::merge::MERGE_FANOUT;
    use crate::compaction::survey::survey;
    use crate::format::chain::SNAPSHOT;
    use crate::history::point_in_time::PointInTime;
    use crate::tests::{Fixture, time};
    use std::collections::BTreeMap;
    use std::time::Duration;

    /// The fixture's entries are a second apart, so an index also counts seconds.
    const HOUR: u64 = 3600;
    const DAY: u64 = 24 * HOUR;

    /// Every state is restorable by entry and by time, before and after repeated merges.
    #[tokio::test]
    async fn merged_files_restore_every_state() {
        let mut fixture = Fixture::new();
        let mut last = 0;
        for n in 1..=2 * (MERGE_FANOUT * MERGE_FANOUT) as u64 + 90 {
            last = 3 * n;
            // The database grows and shrinks.
            fixture.write(last, 5 + (n as u32 / 7) % 4).await;
            if n % 70 == 0 {
                compact(&fixture.archive.of("app"), None).await.unwrap();
            }
        }
        let files = fixture.archive.of("app").list().await.unwrap();
        assert!((1..=2).all(|level| files.ltx.iter().any(|file| file.level == level)), "{files:?}");
        assert!(files.ltx.len() < 4 * MERGE_FANOUT && files.journals.len() < 4 * MERGE_FANOUT);
        let early = fixture.states.keys().take(3);
        for &index in fixture.states.keys().rev().step_by(419).chain(early) {
            fixture.has(index, index + 3).await;
        }
        assert_eq!(fixture.restored(PointInTime::Newest).await.unwrap().0, last);
        fixture.lacks(2, "no state").await;
    }

    /// Runs the leader's periodic maintenance, for an existing or a dropped database.
    async fn run_maintenance(fixture: &Fixture, exists: bool, days: u64, now: u64) {
        let retention = &Retention::new(Duration::from_secs(days * DAY), time(now));
        fixture.record(now, time(now + 1)).await;
        let last = fixture.states.keys().next_back().copied().unwrap_or_default();
        let expected = BTreeMap::from_iter(exists.then(|| ("app".to_owned(), last)));
        let found = survey(&fixture.archive, &expected, |_| 0, Some(retention), 0).await.unwrap();
        assert!(found.databases.values().all(|found| found.is_restorable && found.holes == 0), "{found:?}");
        if found.databases.values().any(|found| found.needs_snapshot) {
            fixture.upload_snapshot().await;
        }
        for name in found.to_compact {
            while compact(&fixture.archive.of(&name), Some(retention)).await.unwrap() {}
        }
    }

    /// Simulates weeks of a database that is written every few hours or every few days.
    #[tokio::test]
    #[ignore = "slow"]
    async fn expired_states_are_removed_within_a_day_and_the_rest_stays() {
        for (days, hours) in [(1, 1), (2, 5), (1, 31), (5, 100)] {
            let dir = tempfile::tempdir().unwrap();
            let mut fixture = Fixture::in_directory(dir.path()).await;
            let mut snapshots = 0;
            for hour in 1..24 * (3 * days + 6) {
                let now = hour * HOUR;
                if hour % hours == 0 {
                    fixture.write(now, 4 + hour as u32 % 5).await;
                }
                if fixture.states.is_empty() {
                    continue;
                }
                run_maintenance(&fixture, true, days, now).await;
                let files = fixture.archive.of("app").list().await.unwrap();
                snapshots =
                    snapshots.max(files.ltx.iter().filter(|file| file.level == SNAPSHOT).count() as u64);
                if hour % 17 != 0 {
                    continue;
                }
                let kept = now.saturating_sub(days * DAY);
                let first = fixture.states.keys().rfind(|index| **index <= kept);
                let first = first.or(fixture.states.keys().next()).copied().unwrap();
                let states: Vec<u64> = fixture.states.range(first..).map(|(index, _)| *index).collect();
                for n in [0, states.len() / 2, states.len() - 1] {
                    fixture.has(states[n], states.get(n + 1).copied().unwrap_or(now + 1)).await;
                }
                // States that were superseded long enough ago have expired.
                let expired = kept.saturating_sub(DAY.max(days * DAY / 4));
                let overwritten: Vec<u64> =
                    fixture.states.range(..=expired).map(|(index, _)| *index).collect();
                if let Some((_, old)) = overwritten.split_last() {
                    for index in old.iter().rev().take(2) {
                        fixture.lacks(*index, "no state").await;
                    }
                    assert!(files.all().all(|file| file.max >= *overwritten.last().unwrap()), "{files:?}");
                }
            }
            assert!(snapshots <= days + 4, "{snapshots} of {days} days");
        }
    }

    /// A file written shortly before a power loss may exist but be empty or truncated.
    #[tokio::test]
    async fn a_file_truncated_by_a_power_loss_supersedes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let mut fixture = Fixture::in_directory(dir.path()).await;
        for hour in 1..=MERGE_FANOUT as u64 + 1 {
            fixture.write(hour * HOUR, 4).await;
        }
        let now = 100 * DAY;
        let cut = |kind: &str, size: u64, is_lost: fn(&str) -> bool| {
            let files = std::fs::read_dir(dir.path().join("app").join(kind)).unwrap();
            let paths = files.map(|file| file.unwrap().path());
            let lost: Vec<_> = paths.filter(|path| is_lost(path.to_str().unwrap())).collect();
            assert_eq!(lost.len(), 1);
            let file = std::fs::File::options().write(true).open(&lost[0]).unwrap();
            file.set_len(size).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
        };
        fixture.record(now, time(now)).await;
        compact(&fixture.archive.of("app"), None).await.unwrap();
        cut("ltx/1", 200, |_| true);
        assert!(compact(&fixture.archive.of("app"), None).await.unwrap());
        fixture.upload_snapshot().await;
        cut("ltx/9", 200, |path| !path.contains("-0000000000000e10."));
        fixture.write(DAY * 9, 4).await;
        fixture.upload_snapshot().await;
        cut("ltx/9", 0, |path| path.contains("-00000000000bdd80."));
        while compact(&fixture.archive.of("app"), Some(&Retention::new(Duration::from_secs(DAY), time(now))))
            .await
            .unwrap()
        {}
        for hour in (1..=MERGE_FANOUT as u64).step_by(7) {
            fixture.has(hour * HOUR, (hour + 1) * HOUR).await;
        }
    }

    #[tokio::test]
    async fn a_dropped_database_expires_and_its_next_incarnation_stays() {
        let dir = tempfile::tempdir().unwrap();
        let mut fixture = Fixture::in_directory(dir.path()).await;
        for index in [10, 20, 30] {
            fixture.write(index, 4).await;
        }
        fixture.drop_database(40).await;
        run_maintenance(&fixture, false, 1, 40 + DAY).await;
        fixture.has(10, 20).await;
        fixture.write(DAY, 5).await;
        fixture.has(20, 30).await;
        run_maintenance(&fixture, true, 1, 40 + DAY + 2 * HOUR).await;
        fixture.lacks(30, "its oldest state is that of entry 86400").await;
        fixture.has(DAY, DAY + HOUR).await;
        // The database was dropped, but the archive has no tombstone yet.
        assert!(ensure_tombstone(&fixture.archive.of("app"), 3 * DAY, time(3 * DAY)).await.unwrap());
        assert!(!ensure_tombstone(&fixture.archive.of("app"), 4 * DAY, time(4 * DAY)).await.unwrap());
        run_maintenance(&fixture, false, 1, 4 * DAY).await;
        fixture.has(DAY, DAY + HOUR).await;
        run_maintenance(&fixture, false, 1, 4 * DAY + 2 * HOUR).await;
        assert_eq!(fixture.archive.of("app").list().await.unwrap().all().count(), 0);
    }
}
