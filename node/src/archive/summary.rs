//! Describes the states of a database that can be restored.

use super::ArchiveError;
use super::chain::{ArchiveFiles, File, cover, header, records};
use super::locate::{ArchivedState, History, attempt, next_state};
use super::moment::{Moment, now};
use super::store::{Archive, Folder};
use std::collections::BTreeSet;
use std::time::Duration;

/// How much longer than the interval the archive may take to have a new transaction.
const LATE: Duration = Duration::from_secs(40);
/// Entries up to this far ahead may come soon.
const NEAR: u64 = 10_000;

/// The states of a database.
#[derive(Clone, Debug)]
pub struct Summary {
    /// Entry and time of the oldest state, in milliseconds since 1970.
    pub oldest: ArchivedState,
    /// Entry and time of the newest state.
    pub newest: ArchivedState,
    /// Gaps: the states between each two of these are missing; without a second one, all after the first.
    pub gaps: Vec<(ArchivedState, Option<ArchivedState>)>,
    /// Size of all its files.
    pub bytes: u64,
    pub files: usize,
}

/// The states of a database; `None` if none is complete.
pub async fn summary(folder: &Folder) -> Result<Option<Summary>, ArchiveError> {
    attempt(|| summarize(folder)).await
}

async fn summarize(folder: &Folder) -> Result<Option<Summary>, ArchiveError> {
    let head = folder.archive.head().await?.unwrap_or_default();
    let files = folder.list().await?;
    let Some(oldest) = next_state(folder, &files, 0).await? else { return Ok(None) };
    let (mut gaps, mut newest) = (Vec::new(), oldest);
    for (from, to) in holes(&files, head.last_of(&folder.database)) {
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
    /// The names of all databases with files, and of those that the record names although their files are missing.
    pub async fn expected(&self) -> Result<Vec<String>, ArchiveError> {
        let head = self.head().await?.unwrap_or_default();
        let recorded = head.databases.into_values().filter(|it| it.last > 0).map(|it| it.name);
        let all = recorded.chain(head.open.into_values()).chain(self.databases().await?);
        Ok(all
            .filter(|name| crate::core::name::check(name).is_ok())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect())
    }

    /// The databases of the newest state.
    pub(super) async fn existing(&self) -> Result<Vec<String>, ArchiveError> {
        let mut found = Vec::new();
        for name in self.expected().await? {
            if existed(&self.of(&name), Moment::Newest).await? {
                found.push(name);
            }
        }
        Ok(found)
    }
}

/// Whether a database with this name existed at a moment. For past moments, the archive can't exclude that it
/// was dropped by then.
pub async fn existed(folder: &Folder, moment: Moment) -> Result<bool, ArchiveError> {
    if moment == Moment::Newest {
        // Read first: the files may be newer than the record, and have a database's creation or its end.
        let head = folder.archive.head().await?.unwrap_or_default();
        let last = folder.list().await?.last_file().filter(|file| file.max > head.index);
        return Ok(last.map_or(head.last_of(&folder.database) > 0, |file| !file.is_end()));
    }
    match History::look_up(folder, moment, false).await {
        Err(ArchiveError::Missing(_) | ArchiveError::Empty(_)) => Ok(false),
        // A restore says more.
        Ok(_) | Err(ArchiveError::Gap(_) | ArchiveError::Late(_)) => Ok(true),
        Err(why) => Err(why),
    }
}

/// The longest time until a recent moment is archived, if a node is uploading. `None`: no node is, or the
/// moment is wrong.
pub async fn patience(archive: &Archive, moment: Moment) -> Result<Option<Duration>, ArchiveError> {
    let Some(head) = archive.head().await? else { return Ok(None) };
    let is_fed = head.lease_end() > now();
    let is_near = is_fed && !matches!(moment, Moment::Entry(index) if index > head.index + NEAR);
    Ok(is_near.then(|| LATE + Duration::from_millis(2 * head.interval)))
}

/// A complete state, by the last entry of its files.
async fn state(folder: &Folder, files: &ArchiveFiles, index: u64) -> Result<ArchivedState, ArchiveError> {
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

/// Entries between which states are missing; `last` is the last one that the archive has had.
pub(super) fn holes(files: &ArchiveFiles, last: u64) -> Vec<(u64, Option<u64>)> {
    let reach = |at: u64| cover(files.journals.iter(), at, u64::MAX).last().map_or(at, |file| file.max);
    let begins = |at: u64| files.lives_after(at).next();
    let first = files.next_whole(0).into_iter().chain(begins(0)).map(|file| file.max).min();
    let (mut holes, mut at) = (Vec::new(), first.unwrap_or_default());
    loop {
        at = reach(at);
        let (whole, life) = (files.next_whole(at), begins(at));
        let is_lost =
            |file: &File| file.max > at && !file.is_first() && life.is_none_or(|life| file.max < life.max);
        let is_missing = files.all().any(is_lost);
        match (whole, life) {
            // Another database of that name begins.
            (whole, Some(life)) if !is_missing && whole.is_none_or(|file| life.max <= file.max) => {
                at = life.max
            }
            (Some(file), _) => {
                holes.push((at, Some(file.max)));
                at = file.max;
            }
            (None, Some(life)) => {
                holes.push((at, Some(life.max)));
                at = life.max;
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
    use super::super::chain::{JOURNAL, SNAPSHOT};
    use super::*;

    #[test]
    fn holes_are_where_files_do_not_lead_on() {
        let found = |ltx: &[(u64, u64)], journals: &[(u64, u64)], last| {
            let file = |level| move |&(min, max): &(u64, u64)| File::new(level, min, max);
            let mut ltx: Vec<File> = ltx.iter().map(file(0)).collect();
            ltx.iter_mut().filter(|file| file.is_first()).for_each(|file| file.level = SNAPSHOT);
            holes(&ArchiveFiles { ltx, journals: journals.iter().map(file(JOURNAL)).collect() }, last)
        };
        let whole = [(1, 10), (11, 20), (21, 30)];
        assert_eq!(found(&whole, &whole, 30), []);
        assert_eq!(found(&whole, &whole, 31), [(30, None)]);
        assert_eq!(found(&[(1, 10), (21, 30)], &[(1, 10), (21, 30)], 30), [(10, None)]);
        assert_eq!(found(&whole, &[(1, 10), (21, 30)], 30), [(10, Some(20))]);
        // Begun anew with all pages.
        assert_eq!(found(&[(1, 10), (1, 25), (26, 30)], &[(1, 10), (26, 30)], 30), [(10, Some(25))]);
        // Another database of that name.
        assert_eq!(found(&[(1, 10), (1, 25)], &[(1, 10), (11, 15), (1, 25)], 25), []);
        assert_eq!(found(&[(1, 10), (1, 25)], &[(1, 10), (13, 15), (1, 25)], 25), [(10, Some(25))]);
    }
}
