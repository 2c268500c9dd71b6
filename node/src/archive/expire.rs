//! Removes files that are older than the archive has to keep. An old file can go once a later one with all pages is old
//! enough, too, so this also says when a database has to be uploaded with all pages.

use super::ArchiveError;
use super::chain::{ArchiveFiles, File, SNAPSHOT, cover, header};
use super::compact::is_sound;
use super::store::Folder;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use std::time::Duration;

/// Files that are removed at once.
const AT_ONCE: usize = 16;
const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;
/// A reader that has just found the oldest state has this long to read it.
const READING: u64 = HOUR;
/// All pages are uploaded again when the files since then are larger than they, and than this.
const LEAST: u64 = 64 << 20;

/// How long states are kept, and the time now. Both in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limit {
    keep: u64,
    now: u64,
}

/// Whether a file can go once `cut` is old: all up to there, but for the one that has all pages as of then.
fn goes(file: &File, cut: &File) -> bool {
    file.max <= cut.max && (cut.is_end() || file != cut)
}

impl Limit {
    pub(super) fn new(keep: Duration, now: u64) -> Limit {
        Limit { keep: keep.as_millis() as u64, now }
    }

    /// States from then on are kept.
    fn oldest(&self) -> u64 {
        self.now.saturating_sub(self.keep + READING)
    }

    /// The age at which a file with all pages gets a successor, so that old states are removed at most a day,
    /// or a quarter of the limit, late. A few hours of that are for readers and for the upload.
    fn pace(&self) -> u64 {
        DAY.max(self.keep / 4) - 4 * HOUR
    }

    /// Entries at which removable files may end, newest first. The files' own times aren't known yet.
    fn cuts(&self, files: &ArchiveFiles) -> Vec<File> {
        let bases = files.ltx.iter().filter(|file| file.level == SNAPSHOT);
        let ends = files.journals.iter().filter(|file| file.is_end());
        let old = bases.chain(ends).filter(|file| file.changed <= self.oldest());
        let mut cuts: Vec<File> = old.copied().collect();
        cuts.sort_unstable_by_key(|cut| std::cmp::Reverse((cut.max, cut.is_end())));
        cuts.retain(|cut| files.all().any(|file| goes(file, cut)));
        cuts
    }

    /// Whether some files may be too old.
    pub(super) fn is_due(&self, files: &ArchiveFiles) -> bool {
        !self.cuts(files).is_empty()
    }
}

/// Whether a database has to be uploaded with all pages again.
pub(super) fn needs_whole(files: &ArchiveFiles, limit: Option<&Limit>) -> bool {
    let Some(base) = files.ltx.iter().rfind(|file| file.level == SNAPSHOT) else {
        // The first one never came, though later ones did.
        return files.all().any(|file| !file.is_first() && !file.is_end());
    };
    let since = |files: &[File]| -> u64 {
        cover(files.iter(), base.max, u64::MAX).iter().map(|file| file.size).sum()
    };
    let is_old = |limit: &Limit| base.changed + limit.pace() <= limit.now;
    let has_changed = files.all().any(|file| file.max > base.max && !file.is_end());
    since(&files.ltx).max(since(&files.journals)) > base.size.max(LEAST)
        || has_changed && limit.is_some_and(is_old)
}

/// Removes files that no state within the limit needs. False: there are none.
pub(super) async fn expire(
    folder: &Folder,
    files: &ArchiveFiles,
    limit: &Limit,
) -> Result<bool, ArchiveError> {
    for cut in limit.cuts(files) {
        let time = match cut.level {
            SNAPSHOT => header(folder, &cut).await.map(|header| header.time),
            _ => folder.time(&cut).await,
        };
        let is_old = match time {
            Err(ArchiveError::Damaged { .. }) => {
                is_sound(folder, &cut).await?;
                false
            }
            time => time? <= limit.oldest(),
        };
        if is_old && is_sound(folder, &cut).await? {
            let others = files.all().filter(|file| goes(file, &cut) && **file != cut);
            remove(folder, others.copied()).await?;
            // Until then it says that the others can go.
            if cut.is_end() {
                folder.remove(&cut).await?;
            }
            return Ok(true);
        }
    }
    Ok(false)
}

/// Removes files in an order that never leaves a gap: first those that lead to the oldest states.
async fn remove(folder: &Folder, files: impl Iterator<Item = File>) -> Result<(), ArchiveError> {
    let (mut firsts, rest): (Vec<File>, Vec<File>) = files.partition(File::is_first);
    firsts.sort_unstable_by_key(|file| file.max);
    for file in &firsts {
        folder.remove(file).await?;
    }
    let removed = stream::iter(rest).map(|file| async move { folder.remove(&file).await });
    removed.buffer_unordered(AT_ONCE).try_collect().await
}
