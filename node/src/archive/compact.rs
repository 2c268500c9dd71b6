//! Compacts an archive, one database at a time: removes files that a power cut has truncated, merges files,
//! and removes old ones.
//!
//! Merged files stay until the next round, for readers that have just listed them.

use super::ArchiveError;
use super::chain::{ArchiveFiles, File, JOURNAL};
use super::expire::{Limit, expire};
use super::merge;
use super::reader::{Journal, LtxPages};
use super::store::Folder;
use super::upload::upload_end;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use std::collections::HashSet;
use tracing::warn;

/// Files that are removed at once.
const AT_ONCE: usize = 16;
/// Most merges in one round, so that other databases get their turn.
const ROUND: usize = 16;

/// Reads a whole file, to check that it is complete.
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

/// Whether files that this one contains can be removed. In a directory, it may be truncated after a power
/// cut; then it is removed itself.
pub(super) async fn is_sound(folder: &Folder, file: &File) -> Result<bool, ArchiveError> {
    if !folder.archive.is_directory() {
        return Ok(true);
    }
    match read_all(folder, file).await {
        Err(ArchiveError::Damaged { path, reason }) => {
            warn!("{path} is incomplete ({reason}); removing it, to be archived again");
            folder.remove(file).await?;
            Ok(false)
        }
        read => read.map(|()| true),
    }
}

/// Removes files with entries after `recorded` that aren't whole: they were being written to a directory when its machine
/// lost power.
pub(super) async fn mend(
    folder: &Folder,
    files: &mut ArchiveFiles,
    recorded: u64,
) -> Result<(), ArchiveError> {
    for files in [&mut files.ltx, &mut files.journals] {
        let mut whole = Vec::with_capacity(files.len());
        for file in std::mem::take(files) {
            if file.max <= recorded || is_sound(folder, &file).await? {
                whole.push(file);
            }
        }
        *files = whole;
    }
    Ok(())
}

/// Whether there is something to do in a database's folder.
pub(super) fn is_due(files: &ArchiveFiles, limit: Option<&Limit>) -> bool {
    files.all().any(|file| file.size == 0)
        || limit.is_some_and(|limit| limit.is_due(files))
        || !merge::merged(files).is_empty()
        || !merge::due(files).is_empty()
}

/// Does a part of the work. True: there is more.
pub(super) async fn tidy(folder: &Folder, limit: Option<&Limit>) -> Result<bool, ArchiveError> {
    let files = folder.list().await?;
    let lost: Vec<&File> = files.all().filter(|file| file.size == 0).collect();
    for file in &lost {
        warn!("removing the empty file {}", folder.name(file));
        folder.remove(file).await?;
    }
    if !lost.is_empty() {
        return Ok(true);
    }
    if let Some(limit) = limit
        && expire(folder, &files, limit).await?
    {
        return Ok(true);
    }
    let mut merged = HashSet::new();
    for (whole, parts) in merge::merged(&files) {
        if !is_sound(folder, &whole).await? {
            return Ok(true);
        }
        merged.extend(parts);
    }
    let files = files.without(&merged);
    let removed = stream::iter(merged).map(|file| async move { folder.remove(&file).await });
    removed.buffer_unordered(AT_ONCE).try_collect::<()>().await?;
    let merges = merge::due(&files);
    for merge in merges.iter().take(ROUND) {
        match merge.run(folder).await {
            // The other files can still be merged.
            Err(why @ ArchiveError::Damaged { .. }) => {
                warn!(database = folder.database, "failed to merge archive files: {why}")
            }
            done => done?,
        }
    }
    Ok(merges.len() > ROUND)
}

/// Says that a database was dropped, if the archive doesn't have that: it was away then, or an earlier version led. False: it does.
pub(super) async fn end(folder: &Folder, index: u64, time: u64) -> Result<bool, ArchiveError> {
    let files = folder.list().await?;
    let last = files.all().max_by_key(|file| file.max);
    let Some(last) = last.filter(|last| !last.is_end() && last.max < index) else { return Ok(false) };
    upload_end(folder, (last.max + 1, index), time).await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::super::chain::SNAPSHOT;
    use super::super::survey::survey;
    use super::*;
    use crate::archive::merge::MERGED;
    use crate::archive::moment::Moment;
    use crate::archive::tests::{Sample, time};
    use std::collections::BTreeMap;
    use std::time::Duration;

    /// Entries of the sample are a second apart.
    const HOUR: u64 = 3600;
    const DAY: u64 = 24 * HOUR;

    /// Every state can be restored by its entry and its time, before and after files were merged, once and again, and removed.
    #[tokio::test]
    async fn merged_files_lead_to_every_state() {
        let mut sample = Sample::new();
        let mut last = 0;
        for n in 1..=2 * (MERGED * MERGED) as u64 + 90 {
            last = 3 * n;
            // It grows and shrinks.
            sample.write(last, 5 + (n as u32 / 7) % 4).await;
            if n % 70 == 0 {
                tidy(&sample.archive.of("app"), None).await.unwrap();
            }
        }
        let files = sample.archive.of("app").list().await.unwrap();
        assert!((1..=2).all(|level| files.ltx.iter().any(|file| file.level == level)), "{files:?}");
        assert!(files.ltx.len() < 4 * MERGED && files.journals.len() < 4 * MERGED);
        let early = sample.states.keys().take(3);
        for &index in sample.states.keys().rev().step_by(419).chain(early) {
            sample.has(index, index + 3).await;
        }
        assert_eq!(sample.restored(Moment::Newest).await.unwrap().0, last);
        sample.lacks(2, "no state").await;
    }

    /// What the leader does every now and then, for a database that it has or had.
    async fn look(sample: &Sample, is_there: bool, days: u64, now: u64) {
        let limit = &Limit::new(Duration::from_secs(days * DAY), time(now));
        sample.record(now, time(now + 1)).await;
        let last = sample.states.keys().next_back().copied().unwrap_or_default();
        let expected = BTreeMap::from_iter(is_there.then(|| ("app".to_owned(), last)));
        let found = survey(&sample.archive, &expected, Some(limit)).await.unwrap();
        assert!(found.databases.values().all(|found| found.is_whole && found.holes == 0), "{found:?}");
        if found.databases.values().any(|found| found.needs_whole) {
            sample.upload_whole().await;
        }
        for name in found.untidy {
            while tidy(&sample.archive.of(&name), Some(limit)).await.unwrap() {}
        }
    }

    /// Weeks of a database that is written in some hours, on some days, or never again.
    #[tokio::test]
    async fn what_is_too_old_goes_within_a_day_and_the_rest_stays() {
        for (days, hours) in [(1, 1), (2, 5), (1, 31), (5, 100)] {
            let dir = tempfile::tempdir().unwrap();
            let mut sample = Sample::in_directory(dir.path()).await;
            let mut wholes = 0;
            for hour in 1..24 * (3 * days + 6) {
                let now = hour * HOUR;
                if hour % hours == 0 {
                    sample.write(now, 4 + hour as u32 % 5).await;
                }
                if sample.states.is_empty() {
                    continue;
                }
                look(&sample, true, days, now).await;
                let files = sample.archive.of("app").list().await.unwrap();
                wholes = wholes.max(files.ltx.iter().filter(|file| file.level == SNAPSHOT).count() as u64);
                if hour % 17 != 0 {
                    continue;
                }
                let kept = now.saturating_sub(days * DAY);
                let first = sample.states.keys().rfind(|index| **index <= kept);
                let first = first.or(sample.states.keys().next()).copied().unwrap();
                let states: Vec<u64> = sample.states.range(first..).map(|(index, _)| *index).collect();
                for n in [0, states.len() / 2, states.len() - 1] {
                    sample.has(states[n], states.get(n + 1).copied().unwrap_or(now + 1)).await;
                }
                // What the next transaction has overwritten for long enough is gone.
                let gone = kept.saturating_sub(DAY.max(days * DAY / 4));
                let overwritten: Vec<u64> = sample.states.range(..=gone).map(|(index, _)| *index).collect();
                if let Some((_, old)) = overwritten.split_last() {
                    for index in old.iter().rev().take(2) {
                        sample.lacks(*index, "no state").await;
                    }
                    assert!(files.all().all(|file| file.max >= *overwritten.last().unwrap()), "{files:?}");
                }
            }
            assert!(wholes <= days + 4, "{wholes} of {days} days");
        }
    }

    /// What was written shortly before a machine lost power may be there by name, and be empty.
    #[tokio::test]
    async fn nothing_is_removed_for_a_file_that_was_lost_with_the_power() {
        let dir = tempfile::tempdir().unwrap();
        let mut sample = Sample::in_directory(dir.path()).await;
        for hour in 1..=MERGED as u64 + 1 {
            sample.write(hour * HOUR, 4).await;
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
        sample.record(now, time(now)).await;
        tidy(&sample.archive.of("app"), None).await.unwrap();
        cut("ltx/1", 200, |_| true);
        assert!(tidy(&sample.archive.of("app"), None).await.unwrap());
        sample.upload_whole().await;
        cut("ltx/9", 200, |path| !path.contains("-0000000000000e10."));
        sample.write(DAY * 9, 4).await;
        sample.upload_whole().await;
        cut("ltx/9", 0, |path| path.contains("-00000000000bdd80."));
        while tidy(&sample.archive.of("app"), Some(&Limit::new(Duration::from_secs(DAY), time(now))))
            .await
            .unwrap()
        {}
        for hour in (1..=MERGED as u64).step_by(7) {
            sample.has(hour * HOUR, (hour + 1) * HOUR).await;
        }
    }

    #[tokio::test]
    async fn a_dropped_database_goes_and_a_later_one_of_its_name_stays() {
        let dir = tempfile::tempdir().unwrap();
        let mut sample = Sample::in_directory(dir.path()).await;
        for index in [10, 20, 30] {
            sample.write(index, 4).await;
        }
        sample.drop_database(40).await;
        look(&sample, false, 1, 40 + DAY).await;
        sample.has(10, 20).await;
        sample.write(DAY, 5).await;
        sample.has(20, 30).await;
        look(&sample, true, 1, 40 + DAY + 2 * HOUR).await;
        sample.lacks(30, "the first one in it is that of entry 86400").await;
        sample.has(DAY, DAY + HOUR).await;
        // The archive doesn't know that it was dropped.
        assert!(end(&sample.archive.of("app"), 3 * DAY, time(3 * DAY)).await.unwrap());
        assert!(!end(&sample.archive.of("app"), 4 * DAY, time(4 * DAY)).await.unwrap());
        look(&sample, false, 1, 4 * DAY).await;
        sample.has(DAY, DAY + HOUR).await;
        look(&sample, false, 1, 4 * DAY + 2 * HOUR).await;
        assert_eq!(sample.archive.of("app").list().await.unwrap().all().count(), 0);
    }
}
