//! Merges files, so that a long history has few of them, and a state needs few.
//!
//! When enough pages have changed, the files of one level become one file of the next. A file that is large enough goes
//! to the highest level at once, and stays as it is: to restore a state within its range, readers use the journal.
//! Journals are merged wherever the pages of the same entries are. No merge crosses a file with all pages, as what came
//! before that may be removed one day.

use super::chain::{ArchiveFiles, File, HIGHEST, JOURNAL, SNAPSHOT, cover};
use super::reader::{Journal, LtxPages};
use super::store::Folder;
use super::{ArchiveError, journal, ltx};
use quire_vfs::format::PageNo;
use std::cmp::Reverse;

/// How many files of a level become one of the next.
pub(super) const MERGED: usize = 60;
/// Most files that are read at once.
const AT_ONCE: usize = 4 * MERGED;
/// A file with this many bytes, including its journals, isn't merged further.
pub(super) const FULL: u64 = 64 << 20;

/// Files that become one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Merge {
    pub(super) level: u8,
    /// In order, and without a gap.
    pub(super) files: Vec<File>,
}

/// Files that may be merged, in order: the fewest that cover all of these. Files that need none before them
/// are left out.
fn runs<'a>(all: &ArchiveFiles, files: impl Iterator<Item = &'a File>) -> Vec<Vec<File>> {
    let wholes: Vec<u64> =
        all.ltx.iter().filter(|file| file.level == SNAPSHOT).map(|file| file.max).collect();
    let wholes_before = |file: &File| wholes.partition_point(|whole| *whole < file.max);
    let mut files: Vec<File> = files.filter(|file| !file.is_first()).copied().collect();
    files.sort_unstable_by_key(|file| (file.min, Reverse(file.max)));
    let (mut runs, mut rest) = (Vec::new(), &files[..]);
    while let Some(first) = rest.first() {
        // Up to the first gap.
        let mut reach = first.max;
        let end = rest.iter().position(|file| {
            let is_after = file.min > reach.saturating_add(1);
            reach = reach.max(file.max);
            is_after
        });
        let (run, others) = rest.split_at(end.unwrap_or(rest.len()));
        let run = cover(run.iter(), first.min.saturating_sub(1), u64::MAX);
        runs.extend(
            run.chunk_by(|one, other| wholes_before(one) == wholes_before(other)).map(<[File]>::to_vec),
        );
        rest = others;
    }
    runs
}

/// The journals of the entries that a file has.
fn journals_of<'a>(files: &'a ArchiveFiles, file: &File) -> impl Iterator<Item = &'a File> + use<'a> {
    let (min, max) = (file.min, file.max);
    let from = files.journals.partition_point(|journal| journal.max < min);
    let within = files.journals[from..].iter().take_while(move |journal| journal.max <= max);
    within.filter(move |journal| journal.min >= min && !journal.is_first() && !journal.is_end())
}

/// Parts of runs that can each become one file, and whether that has its final size.
fn parts(runs: Vec<Vec<File>>, size: impl Fn(&File) -> u64) -> Vec<(Vec<File>, bool)> {
    let mut parts = Vec::new();
    for run in runs {
        let (mut part, mut bytes) = (Vec::new(), 0);
        for file in run {
            bytes += size(&file);
            part.push(file);
            if bytes >= FULL || part.len() == AT_ONCE {
                parts.push((std::mem::take(&mut part), bytes >= FULL));
                bytes = 0;
            }
        }
        if !part.is_empty() {
            parts.push((part, false));
        }
    }
    parts
}

/// The merges that are due, in order, of files that no others contain.
pub(super) fn due(files: &ArchiveFiles) -> Vec<Merge> {
    let mut merges = due_pages(files);
    merges.extend(due_journals(files));
    merges
}

fn due_pages(files: &ArchiveFiles) -> Vec<Merge> {
    let last = |level| files.ltx.iter().filter(|file| file.level == level).map(|file| file.max).max();
    let after = |levels: std::ops::Range<u8>| {
        let done = last(levels.end).unwrap_or_default();
        files.ltx.iter().filter(move |file| levels.contains(&file.level) && file.max > done)
    };
    let bytes = |file: &File| {
        let bytes = file.size + journals_of(files, file).map(|file| file.size).sum::<u64>();
        // New ones are about twice as large as what they are merged into.
        if file.level == 0 { bytes / 2 } else { bytes }
    };
    let merges = |level, parts: Vec<(Vec<File>, bool)>| {
        parts.into_iter().map(|(files, _)| Merge { level, files }).collect::<Vec<_>>()
    };
    let mut full = parts(runs(files, after(0..HIGHEST)), bytes);
    let ends = full.iter().rposition(|(_, is_full)| *is_full);
    if let Some(end) = ends {
        // A file of the highest level needs everything before it to be there.
        full.truncate(end + 1);
        return merges(HIGHEST, full);
    }
    let many = (0..HIGHEST).rev().filter(|level| after(*level..level + 1).count() >= MERGED);
    many.flat_map(|level| merges(level + 1, parts(runs(files, after(level..level + 1)), bytes))).collect()
}

fn due_journals(files: &ArchiveFiles) -> Vec<Merge> {
    let mut merges = Vec::new();
    for file in runs(files, files.ltx.iter()).into_iter().flatten().filter(|file| file.level > 0) {
        for run in runs(files, journals_of(files, &file)) {
            let mut part: Vec<File> = Vec::new();
            for journal in run {
                let bytes = part.iter().map(|file| file.size).sum::<u64>() + journal.size;
                if bytes > FULL || part.len() == AT_ONCE {
                    merges.push(Merge { level: JOURNAL, files: std::mem::take(&mut part) });
                }
                part.push(journal);
            }
            merges.push(Merge { level: JOURNAL, files: part });
        }
    }
    merges.retain(|merge| merge.files.len() > 1);
    merges
}

/// Files that contain others, with those.
pub(super) fn merged(files: &ArchiveFiles) -> Vec<(File, Vec<File>)> {
    let mut merged: Vec<(File, Vec<File>)> = Vec::new();
    for files in [&files.ltx, &files.journals] {
        let others = files.iter().filter(|file| !file.is_first() && !file.is_end());
        let mut others: Vec<&File> = others.collect();
        others.sort_unstable_by_key(|file| (file.min, Reverse(file.max), Reverse(file.level)));
        let mut widest = None::<File>;
        for file in others {
            match widest {
                Some(widest) if file.max <= widest.max => match merged.last_mut() {
                    Some((whole, parts)) if *whole == widest => parts.push(*file),
                    _ => merged.push((widest, vec![*file])),
                },
                _ => widest = Some(*file),
            }
        }
    }
    merged
}

impl Merge {
    /// Writes the new file.
    pub(super) async fn run(&self, folder: &Folder) -> Result<(), ArchiveError> {
        let (Some(first), Some(last)) = (self.files.first(), self.files.last()) else { return Ok(()) };
        let size = self.files.iter().map(|file| file.size).sum();
        let file = File { size, ..File::new(self.level, first.min, last.max) };
        match self.level {
            JOURNAL => merge_journals(folder, &self.files, file).await,
            _ => merge_pages(folder, &self.files, file).await,
        }
    }
}

/// Writes the newest image of each page that some files have.
async fn merge_pages(folder: &Folder, files: &[File], file: File) -> Result<(), ArchiveError> {
    let mut inputs = Vec::with_capacity(files.len());
    for file in files {
        inputs.push(LtxPages::open(folder, file).await?);
    }
    let Some(last) = inputs.last().map(|input| input.header) else { return Ok(()) };
    let header = ltx::Header { min: file.min, ..last };
    // Pages that were cut off in between are zeros, unless they were written again.
    let least = inputs.iter().map(|input| input.header.pages).min().unwrap_or_default();
    let mut encoder = ltx::LtxEncoder::new(header);
    let mut upload = folder.create(file, header.time);
    let mut at = least;
    loop {
        let cut = Some(PageNo(at + 1)).filter(|page| page.0 <= header.pages);
        let written = inputs.iter().filter_map(|input| Some(input.next.as_ref()?.0));
        let Some(page) = written.chain(cut).min() else { break };
        at = at.max(page.0);
        let mut newest = (page.0 > least).then(|| vec![0; header.page_size.bytes()]);
        for input in &mut inputs {
            if input.header.pages < page.0 {
                newest = Some(vec![0; header.page_size.bytes()]);
            }
            if let Some((_, image)) = input.next.take_if(|next| next.0 == page) {
                newest = Some(image);
                input.advance().await?;
            }
        }
        if let Some(image) = newest {
            encoder.page(page, &image);
            upload.put(encoder.take()).await?;
        }
    }
    upload.finish(encoder.finish()).await
}

/// Writes the transactions that some journals have.
async fn merge_journals(folder: &Folder, files: &[File], file: File) -> Result<(), ArchiveError> {
    let mut upload = folder.create(file, files.last().map_or(0, |last| last.changed));
    let failed = |error: std::io::Error| ArchiveError::Node(error.to_string());
    let (mut encoder, mut newest) = (journal::JournalEncoder::new().map_err(failed)?, 0);
    for file in files {
        let (mut journal, mut is_new) = (Journal::open(folder, file).await?, true);
        while let Some(next) = journal.next().await? {
            match next {
                journal::JournalItem::Record(record) => {
                    // Two uploaders may both have written it.
                    is_new = record.index > newest;
                    newest = newest.max(record.index);
                    if is_new {
                        encoder.record(&record).map_err(failed)?;
                    }
                }
                journal::JournalItem::Piece(bytes, _) if is_new => encoder.piece(bytes).map_err(failed)?,
                journal::JournalItem::Piece(..) => {}
            }
            upload.put(encoder.take()).await?;
        }
    }
    upload.finish(encoder.finish().map_err(failed)?).await
}

#[cfg(test)]
mod tests {
    use super::super::expire::needs_whole;
    use super::*;

    fn files(all: &[(u8, u64, u64, u64)]) -> ArchiveFiles {
        let mut files = ArchiveFiles::default();
        files.extend(all.iter().map(|&(level, min, max, size)| File { size, ..File::new(level, min, max) }));
        files.sorted()
    }

    fn names(merges: &[Merge]) -> Vec<(u8, u64, u64, usize)> {
        let name = |merge: &Merge| {
            (merge.level, merge.files[0].min, merge.files[merge.files.len() - 1].max, merge.files.len())
        };
        merges.iter().map(name).collect()
    }

    #[test]
    fn many_files_or_large_ones_are_merged_and_a_gap_stays_one() {
        let many =
            |level, from: u64, size| (0..MERGED as u64).map(move |n| (level, from + n, from + n, size));
        let small: Vec<_> = many(0, 11, 90).chain([(SNAPSHOT, 1, 10, 90)]).collect();
        assert_eq!(names(&due(&files(&small[1..]))), []);
        assert_eq!(names(&due(&files(&small))), [(1, 11, 70, MERGED)]);
        // Of two uploaders.
        let twice = [&small[..], &[(0, 15, 22, 90)]].concat();
        assert_eq!(names(&due(&files(&twice))), [(1, 11, 70, MERGED - 7)]);
        let lost: Vec<_> =
            small.iter().copied().filter(|file| file.1 != 30).chain([(0, 71, 80, 90)]).collect();
        assert_eq!(names(&due(&files(&lost))), [(1, 11, 29, 19), (1, 31, 80, MERGED - 19)]);

        // Whatever comes before one that is large enough goes with it.
        let large = [(2, 11, 20, 90), (1, 21, 30, 90), (0, 31, 31, 2 * FULL), (0, 32, 32, 90)];
        assert_eq!(names(&due(&files(&large))), [(3, 11, 31, 3)]);
        let journals =
            [(3, 11, 31, 90), (JOURNAL, 11, 20, 90), (JOURNAL, 21, 30, 90), (JOURNAL, 31, 31, FULL)];
        assert_eq!(names(&due(&files(&journals))), [(JOURNAL, 11, 30, 2)]);
        // What came before a file with all pages can go one day.
        let whole: Vec<_> = small.iter().copied().chain([(SNAPSHOT, 1, 40, 90)]).collect();
        assert_eq!(names(&due(&files(&whole))), [(1, 11, 40, 30), (1, 41, 70, MERGED - 30)]);
        // A journal that is missing must not seem to have had nothing.
        let lost = [(3, 11, 31, 90), (JOURNAL, 11, 12, 90), (JOURNAL, 15, 20, 90), (JOURNAL, 21, 31, 90)];
        assert_eq!(names(&due(&files(&lost))), [(JOURNAL, 15, 31, 2)]);
    }

    /// One round, by the rule alone. Merged files have half of their parts' bytes if those were new.
    fn tidied(files: &ArchiveFiles) -> ArchiveFiles {
        let mut files = files.without(&merged(files).into_iter().flat_map(|(_, parts)| parts).collect());
        for merge in due(&files) {
            let bytes: u64 = merge.files.iter().map(|file| file.size).sum();
            let is_new = merge.files.iter().all(|file| file.min == file.max);
            let (first, last) = (merge.files[0], merge.files[merge.files.len() - 1]);
            let size = if is_new { bytes / 2 } else { bytes };
            files.extend([File { size, ..File::new(merge.level, first.min, last.max) }]);
        }
        files.sorted()
    }

    /// Four small commits a second, and an upload a minute.
    #[test]
    fn three_months_leave_hundreds_of_files_and_a_state_needs_few_of_them() {
        const DAY: u64 = 24 * 60;
        const NEW: u64 = 70_000;
        let mut all = files(&[(SNAPSHOT, 1, 9, NEW)]);
        for at in (10..90 * DAY).step_by(240) {
            for index in at..at + 240 {
                all.extend([0, JOURNAL].map(|level| File { size: NEW, ..File::new(level, index, index) }));
            }
            all = all.sorted();
            if needs_whole(&all, None) {
                all.extend([File { size: at * NEW / 2, ..File::new(SNAPSHOT, 1, at + 239) }]);
                all = all.sorted();
            }
            all = tidied(&all);
        }
        (0..3).for_each(|_| all = tidied(&all));
        let count = all.all().count();
        assert!(count < 1000, "{count} files");
        for through in (10..90 * DAY).step_by(997) {
            let chain = all.chain(through);
            assert!(chain.reach() >= through, "{through}: {chain:?}");
            let journals: u64 = chain.journals.iter().map(|file| file.size).sum();
            assert!(journals <= 2 * FULL, "{through}: {journals} bytes of journals");
        }
    }
}
