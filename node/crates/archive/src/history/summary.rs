//! Describes the states of a database that can be restored.

use super::locate::{ArchivedState, History, next_state, retry_if_compacted};
use super::point_in_time::{PointInTime, now};
use crate::ArchiveError;
use crate::format::chain::{ArchiveFiles, File, cover, header, records};
use crate::store::{Archive, Folder};
use std::collections::BTreeSet;
use std::time::Duration;

/// How much longer than the upload interval a new transaction may take to reach the archive.
const MAX_UPLOAD_DELAY: Duration = Duration::from_secs(40);
/// An entry at most this far ahead of the archive is worth waiting for.
const MAX_ENTRIES_AHEAD: u64 = 10_000;

/// The restorable states of a database.
#[derive(Clone, Debug)]
pub struct Summary {
    /// Entry and time of the oldest state, in milliseconds since 1970.
    pub oldest: ArchivedState,
    /// Entry and time of the newest state.
    pub newest: ArchivedState,
    /// The gaps, each as the states before and after it. The second is `None` if the gap extends to the end.
    pub gaps: Vec<(ArchivedState, Option<ArchivedState>)>,
    /// The total size of the database's archived files.
    pub bytes: u64,
    /// The number of archived files.
    pub files: usize,
}

/// Summarizes the restorable states of a database; `None` if there are none.
pub async fn summary(folder: &Folder) -> Result<Option<Summary>, ArchiveError> {
    retry_if_compacted(|| summarize(folder)).await
}

async fn summarize(folder: &Folder) -> Result<Option<Summary>, ArchiveError> {
    let manifest = folder.archive.manifest().await?.unwrap_or_default();
    let files = folder.list().await?;
    let Some(oldest) = next_state(folder, &files, 0).await? else { return Ok(None) };
    let (mut gaps, mut newest) = (Vec::new(), oldest);
    for (from, to) in find_gaps(&files, manifest.last_of(&folder.database)) {
        let before = state(folder, &files, from).await?;
        let after = match to {
            Some(to) => Some(state(folder, &files, to).await?),
            None => None,
        };
        gaps.push((before, after));
    }
    if let Some(index) = files.newest() {
        newest = state(folder, &files, index).await?;
    }
    Ok(Some(Summary {
        oldest,
        newest,
        gaps,
        bytes: files.all().map(|file| file.size).sum(),
        files: files.all().count(),
    }))
}

impl Archive {
    /// The names of all databases that have files, or that the manifest lists although their files are missing.
    pub async fn known_databases(&self) -> Result<Vec<String>, ArchiveError> {
        let manifest = self.manifest().await?.unwrap_or_default();
        let recorded = manifest.databases.into_values().filter(|it| it.last > 0).map(|it| it.name);
        let all = recorded.chain(manifest.open.into_values()).chain(self.databases().await?);
        Ok(all
            .filter(|name| quire_node_util::name::check(name).is_ok())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect())
    }

    /// The names of the databases that exist in the newest state.
    pub async fn existing_databases(&self) -> Result<Vec<String>, ArchiveError> {
        let mut found = Vec::new();
        for name in self.known_databases().await? {
            if existed(&self.of(&name), PointInTime::Newest).await? {
                found.push(name);
            }
        }
        Ok(found)
    }
}

/// For `Newest`, whether the database still exists. Otherwise, whether it had been created by `point`, even if it had
/// also been dropped by then.
pub async fn existed(folder: &Folder, point: PointInTime) -> Result<bool, ArchiveError> {
    if point == PointInTime::Newest {
        // Read the manifest first: newer files may record the database's creation or its drop.
        let manifest = folder.archive.manifest().await?.unwrap_or_default();
        let last = folder.list().await?.last_file().filter(|file| file.max > manifest.index);
        return Ok(last.map_or(manifest.last_of(&folder.database) > 0, |file| !file.is_tombstone()));
    }
    match History::look_up(folder, point, false).await {
        Err(ArchiveError::Missing(_) | ArchiveError::Empty(_)) => Ok(false),
        // The database existed; a restore reports why its state is unavailable.
        Ok(_) | Err(ArchiveError::Gap(_) | ArchiveError::NotYetArchived(_)) => Ok(true),
        Err(why) => Err(why),
    }
}

/// How long to wait for a recent point in time to be archived. `None` if no node is uploading, or the entry is too
/// far ahead.
pub async fn wait_timeout(archive: &Archive, point: PointInTime) -> Result<Option<Duration>, ArchiveError> {
    let Some(manifest) = archive.manifest().await? else { return Ok(None) };
    let has_writer = manifest.owner_lease_end() > now();
    let is_near = has_writer
        && !matches!(point, PointInTime::Entry(index) if index > manifest.index + MAX_ENTRIES_AHEAD);
    Ok(is_near.then(|| MAX_UPLOAD_DELAY + Duration::from_millis(2 * manifest.interval)))
}

/// The entry and commit time of the state whose files end at `index`.
pub(super) async fn state(
    folder: &Folder,
    files: &ArchiveFiles,
    index: u64,
) -> Result<ArchivedState, ArchiveError> {
    if let Some(file) = files.ltx.iter().find(|file| file.max == index) {
        return Ok((index, header(folder, file).await?.time));
    }
    for journal in files.journals.iter().filter(|file| file.max <= index).rev() {
        if let Some(last) = records(folder, journal).await?.last() {
            return Ok((last.index, last.time));
        }
    }
    Ok((index, 0))
}

/// Finds the gaps, each as the entries before and after it. `last` is the last entry that was ever archived.
pub(crate) fn find_gaps(files: &ArchiveFiles, last: u64) -> Vec<(u64, Option<u64>)> {
    let reach = |at: u64| cover(files.journals.iter(), at, u64::MAX).last().map_or(at, |file| file.max);
    let next_incarnation = |at: u64| files.incarnations_after(at).next();
    let first = files.next_complete(0).into_iter().chain(next_incarnation(0)).map(|file| file.max).min();
    let (mut holes, mut at) = (Vec::new(), first.unwrap_or_default());
    loop {
        at = reach(at);
        let (ltx_file, incarnation) = (files.next_complete(at), next_incarnation(at));
        let is_after_gap = |file: &File| {
            file.max > at
                && !file.is_initial()
                && incarnation.is_none_or(|incarnation| file.max < incarnation.max)
        };
        let is_missing = files.all().any(is_after_gap);
        match (ltx_file, incarnation) {
            // Another incarnation starts.
            (ltx_file, Some(incarnation))
                if !is_missing && ltx_file.is_none_or(|file| incarnation.max <= file.max) =>
            {
                at = incarnation.max
            }
            (Some(file), _) => {
                holes.push((at, Some(file.max)));
                at = file.max;
            }
            (None, Some(incarnation)) => {
                holes.push((at, Some(incarnation.max)));
                at = incarnation.max;
            }
            (None, None) => {
                if is_missing || last > at {
                    holes.push((at, None));
                }
                return holes;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::chain::{JOURNAL, SNAPSHOT};

    #[test]
    fn gaps_are_where_no_file_continues() {
        let found = |ltx: &[(u64, u64)], journals: &[(u64, u64)], last| {
            let file = |level| move |&(min, max): &(u64, u64)| File::new(level, min, max);
            let mut ltx: Vec<File> = ltx.iter().map(file(0)).collect();
            ltx.iter_mut().filter(|file| file.is_initial()).for_each(|file| file.level = SNAPSHOT);
            find_gaps(&ArchiveFiles { ltx, journals: journals.iter().map(file(JOURNAL)).collect() }, last)
        };
        let complete = [(1, 10), (11, 20), (21, 30)];
        assert_eq!(found(&complete, &complete, 30), []);
        assert_eq!(found(&complete, &complete, 31), [(30, None)]);
        assert_eq!(found(&[(1, 10), (21, 30)], &[(1, 10), (21, 30)], 30), [(10, None)]);
        assert_eq!(found(&complete, &[(1, 10), (21, 30)], 30), [(10, Some(20))]);
        // Archiving resumed with a new snapshot.
        assert_eq!(found(&[(1, 10), (1, 25), (26, 30)], &[(1, 10), (26, 30)], 30), [(10, Some(25))]);
        // A new database reuses the name.
        assert_eq!(found(&[(1, 10), (1, 25)], &[(1, 10), (11, 15), (1, 25)], 25), []);
        assert_eq!(found(&[(1, 10), (1, 25)], &[(1, 10), (13, 15), (1, 25)], 25), [(10, Some(25))]);
    }
}
