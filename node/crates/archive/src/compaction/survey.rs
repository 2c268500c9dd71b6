//! Surveys an archive: its size, its oldest state, whether all uploaded files still exist, and which files to merge or
//! remove.
//!
//! Of the files' content, a survey reads only the headers of snapshots, in rotation. The leader replaces a snapshot
//! that is corrupt or in cold storage, and reports any other error as a fault.

use super::retention::{Retention, needs_snapshot};
use crate::format::chain::{ArchiveFiles, File, SNAPSHOT, header};
use crate::history::locate::next_state;
use crate::history::summary::find_gaps;
use crate::store::Archive;
use crate::{ArchiveError, compaction};
use std::collections::{BTreeMap, VecDeque};
use tracing::{debug, warn};

/// A store charges for each request, so a survey reads the headers of only some snapshots: at least this many, and
/// enough for [`SNAPSHOT_CHECK_ROUNDS`] surveys to read all.
const MIN_SNAPSHOT_CHECKS: usize = 8;
const SNAPSHOT_CHECK_ROUNDS: usize = 8;

/// The result of surveying an archive.
#[derive(Debug, Default)]
pub struct Survey {
    /// Size of all files, in bytes.
    pub size: u64,
    /// The number of archived files.
    pub files: usize,
    /// The oldest restorable time, in milliseconds since 1970.
    pub oldest: Option<u64>,
    /// The result for each expected database, by name.
    pub databases: BTreeMap<String, DatabaseSurvey>,
    /// Databases that need compaction.
    pub to_compact: VecDeque<String>,
    /// Databases that the caller didn't list as expected, but that have files and no tombstone.
    pub unknown: Vec<String>,
    /// Databases whose newest file extends past their last uploaded entry, each paired with that file.
    pub ahead: Vec<(String, File)>,
    /// Snapshots that a restore needs and that may be intact, but couldn't be read, by database.
    pub unreadable: BTreeMap<String, (File, ArchiveError)>,
    /// Why the store refuses to return the oldest file.
    pub history_error: Option<String>,
}

/// The result for one database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatabaseSurvey {
    /// Whether the files that restore the last uploaded transaction are listed.
    pub is_restorable: bool,
    /// Whether the snapshot that this needs is listed, but corrupt or cold.
    pub has_lost_snapshot: bool,
    /// Whether LTX files alone, without journals, restore that transaction.
    pub has_ltx: bool,
    /// The number of gaps between the database's restorable states.
    pub holes: usize,
    /// Whether the database needs a new snapshot.
    pub needs_snapshot: bool,
    /// The log index of the newest snapshot; 0 if there is none.
    pub base: u64,
}

impl DatabaseSurvey {
    fn of(files: &ArchiveFiles, last: u64, bytes: u64, retention: Option<&Retention>) -> DatabaseSurvey {
        DatabaseSurvey {
            is_restorable: files.newest() >= Some(last),
            has_lost_snapshot: false,
            has_ltx: files.newest_ltx() >= Some(last),
            holes: find_gaps(files, last).len(),
            needs_snapshot: needs_snapshot(files, bytes, retention),
            base: files.ltx.iter().rfind(|file| file.is_initial()).map_or(0, |file| file.max),
        }
    }
}

/// Lists all files. `expected` has the last uploaded entry of each database, and `size_of` gives its size in bytes.
/// `round` counts the surveys, so that each checks the snapshots of other databases.
pub async fn survey(
    archive: &Archive,
    expected: &BTreeMap<String, u64>,
    size_of: impl Fn(&str) -> u64 + Sync,
    retention: Option<&Retention>,
    round: usize,
) -> Result<Survey, ArchiveError> {
    let mut found = Survey::default();
    found.databases.extend(expected.keys().map(|name| (name.clone(), DatabaseSurvey::default())));
    let mut first = None::<(u64, String, ArchiveFiles)>;
    let (mut to_compact, mut unknown, mut ahead) = (VecDeque::new(), Vec::new(), Vec::new());
    let mut snapshots = BTreeMap::new();
    let visit = |name: String, files: ArchiveFiles| {
        found.files += files.all().count();
        if let (Some(&last), Some(found)) = (expected.get(&name), found.databases.get_mut(&name)) {
            *found = DatabaseSurvey::of(&files, last, size_of(&name), retention);
            let snapshot = files.ltx.iter().rfind(|file| file.level == SNAPSHOT);
            snapshots.extend(snapshot.map(|file| (name.clone(), *file)));
            ahead.extend(files.last_file().filter(|file| file.max > last).map(|file| (name.clone(), file)));
        } else if files.all().max_by_key(|file| file.max).is_some_and(|last| !last.is_tombstone()) {
            unknown.push(name.clone());
        }
        if compaction::is_due(&files, retention) {
            to_compact.push_back(name.clone());
        }
        let first_index = files.all().filter(|file| file.is_initial()).map(|file| file.max).min();
        if let Some(first_index) = first_index
            && first.as_ref().is_none_or(|(other, ..)| first_index < *other)
        {
            first = Some((first_index, name, files));
        }
    };
    found.size = archive.list_all(visit).await?;
    (found.to_compact, found.unknown, found.ahead) = (to_compact, unknown, ahead);
    // The directory's disk may have been unmounted or mounted during the listing.
    for (name, found) in found.databases.iter_mut().filter(|(_, found)| !found.is_restorable) {
        archive.manifest().await?.ok_or(ArchiveError::ManifestMissing)?;
        let files = archive.of(name).list().await?;
        *found = DatabaseSurvey::of(
            &files,
            expected.get(name).copied().unwrap_or_default(),
            size_of(name),
            retention,
        );
    }
    // A lifecycle rule moves a snapshot to cold storage long before the files that follow it.
    for (name, snapshot) in due_for_check(snapshots.iter(), round) {
        match archive.unless_failing(header(&archive.of(name), snapshot)).await {
            Ok(_) => {}
            // The next survey finds out whether a newer one has replaced it.
            Err(why) if why.is_listing_stale() => {}
            Err(why) if why.is_lost() => {
                warn!(database = name, "can't read the archived snapshot: {why}");
                found.databases.entry(name.clone()).or_default().has_lost_snapshot = true;
            }
            Err(why) => _ = found.unreadable.insert(name.clone(), (*snapshot, why)),
        }
    }
    if let Some((_, name, files)) = first {
        found.oldest = match archive.unless_failing(next_state(&archive.of(&name), &files, 0)).await {
            Ok(state) => state.map(|(_, time)| time),
            // One unreadable file must not end the survey of all databases.
            Err(why) => {
                debug!(database = name, "can't read the oldest archived file: {why}");
                // Compaction may have removed the file, and old files may be meant to be cold.
                let is_gone = why.is_listing_stale();
                let is_refused = !is_gone && !why.is_lost() && !why.is_absent();
                found.history_error = is_refused.then(|| format!("{name}: {why}"));
                let is_corrupt = matches!(why, ArchiveError::Corrupt { .. });
                if let Some(database) = found.databases.get_mut(&name).filter(|_| is_corrupt) {
                    database.holes += 1;
                }
                files.all().map(|file| file.changed).min()
            }
        };
    }
    Ok(found)
}

/// The snapshots that this round checks.
fn due_for_check<T>(all: impl ExactSizeIterator<Item = T> + Clone, round: usize) -> impl Iterator<Item = T> {
    let total = all.len();
    let count = total.div_ceil(SNAPSHOT_CHECK_ROUNDS).max(MIN_SNAPSHOT_CHECKS).min(total);
    all.cycle().skip(round * count % total.max(1)).take(count)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn any_eight_consecutive_surveys_check_all_snapshots() {
        for total in [0, 1, 8, 9, 65, 1000] {
            for first in 0..20 {
                let checked = (first..first + 8).flat_map(|round| due_for_check(0..total, round));
                assert_eq!(BTreeSet::from_iter(checked).len(), total, "from round {first}");
            }
        }
        assert_eq!(due_for_check(0..1000, 3).count(), 125);
    }
}
