//! Surveys a whole archive: its size, its oldest state, whether all uploaded files still exist, and which
//! ones to merge or remove.

use super::ArchiveError;
use super::chain::{ArchiveFiles, File};
use super::compact;
use super::expire::{Limit, needs_whole};
use super::locate::next_state;
use super::store::Archive;
use super::summary::holes;
use std::collections::{BTreeMap, VecDeque};

#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) size: u64,
    /// The oldest moment, in milliseconds since 1970.
    pub(super) oldest: Option<u64>,
    /// One for each requested database.
    pub(super) databases: BTreeMap<String, Surveyed>,
    /// Databases whose files are to be merged, or removed.
    pub(super) untidy: VecDeque<String>,
    /// Other databases, unless the archive records that they were dropped.
    pub(super) unknown: Vec<String>,
    /// The newest file of each requested database that has a later one than expected.
    pub(super) ahead: Vec<(String, File)>,
}

/// The result for one database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Surveyed {
    /// Whether files lead to the last uploaded transaction.
    pub(super) is_whole: bool,
    /// Whether files with pages lead there without journals.
    pub(super) has_pages: bool,
    /// The number of gaps between its states.
    pub(super) holes: usize,
    /// Whether it has to be uploaded with all pages again.
    pub(super) needs_whole: bool,
    /// The entry of its newest file with all pages.
    pub(super) base: u64,
}

impl Surveyed {
    fn of(files: &ArchiveFiles, last: u64, limit: Option<&Limit>) -> Surveyed {
        Surveyed {
            is_whole: files.newest() >= Some(last),
            has_pages: files.newest_pages() >= Some(last),
            holes: holes(files, last).len(),
            needs_whole: needs_whole(files, limit),
            base: files.ltx.iter().rfind(|file| file.is_first()).map_or(0, |file| file.max),
        }
    }
}

/// Lists all files. `expected` has the last uploaded entry of each database.
pub(super) async fn survey(
    archive: &Archive,
    expected: &BTreeMap<String, u64>,
    limit: Option<&Limit>,
) -> Result<Survey, ArchiveError> {
    let mut found = Survey::default();
    found.databases.extend(expected.keys().map(|name| (name.clone(), Surveyed::default())));
    let mut first = None::<(u64, String, ArchiveFiles)>;
    let (mut untidy, mut unknown, mut ahead) = (VecDeque::new(), Vec::new(), Vec::new());
    let take = |name: String, files: ArchiveFiles| {
        if let (Some(&last), Some(found)) = (expected.get(&name), found.databases.get_mut(&name)) {
            *found = Surveyed::of(&files, last, limit);
            ahead.extend(files.last_file().filter(|file| file.max > last).map(|file| (name.clone(), file)));
        } else if files.all().max_by_key(|file| file.max).is_some_and(|last| !last.is_end()) {
            unknown.push(name.clone());
        }
        if compact::is_due(&files, limit) {
            untidy.push_back(name.clone());
        }
        let begin = files.all().filter(|file| file.is_first()).map(|file| file.max).min();
        if let Some(begin) = begin
            && first.as_ref().is_none_or(|(other, ..)| begin < *other)
        {
            first = Some((begin, name, files));
        }
    };
    found.size = archive.list_all(take).await?;
    (found.untidy, found.unknown, found.ahead) = (untidy, unknown, ahead);
    // The directory's disk may have been unmounted or mounted during the listing.
    for (name, found) in found.databases.iter_mut().filter(|(_, found)| !found.is_whole) {
        archive.head().await?.ok_or(ArchiveError::Gone)?;
        let files = archive.of(name).list().await?;
        *found = Surveyed::of(&files, expected.get(name).copied().unwrap_or_default(), limit);
    }
    if let Some((_, name, files)) = first {
        found.oldest = next_state(&archive.of(&name), &files, 0).await?.map(|(_, time)| time);
    }
    Ok(found)
}
