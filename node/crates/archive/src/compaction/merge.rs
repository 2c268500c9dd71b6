//! Merges files, so that a long history has few files, and a restore reads few.
//!
//! Once a level has enough files, they are merged into one file of the next level. A file that is large enough goes
//! straight to the highest level, and is never merged again: readers restore states within its range from the journal.
//! When LTX files are merged, so are the journals of the same entries. No merge spans a snapshot, as the files before
//! it may expire.

use crate::ArchiveError;
use crate::format::chain::{ArchiveFiles, File, JOURNAL, MAX_LEVEL, SNAPSHOT, cover};
use crate::format::{journal, ltx};
use crate::store::Folder;
use crate::store::reader::{Journal, LtxPages};
use quire_vfs::format::PageNo;
use std::cmp::Reverse;

/// How many files of a level are merged into one file of the next level.
pub(crate) const MERGE_FANOUT: usize = 60;
/// The maximum number of input files of one merge, which are all open at once.
const MAX_MERGE_INPUTS: usize = 4 * MERGE_FANOUT;
/// A file with this many bytes, including its journals, isn't merged further.
pub(super) const TARGET_FILE_BYTES: u64 = 64 << 20;

/// A planned merge: the output's level, and the input files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Merge {
    pub(super) level: u8,
    /// The input files, in order and without a gap.
    pub(super) files: Vec<File>,
}

/// Splits files into runs of consecutive entries. A run ends at a gap or a snapshot, and has the fewest files that
/// cover its entries. Snapshots and each incarnation's first journal are left out.
fn runs<'a>(all: &ArchiveFiles, files: impl Iterator<Item = &'a File>) -> Vec<Vec<File>> {
    let snapshots: Vec<u64> =
        all.ltx.iter().filter(|file| file.level == SNAPSHOT).map(|file| file.max).collect();
    let snapshots_before = |file: &File| snapshots.partition_point(|snapshot| *snapshot < file.max);
    let mut files: Vec<File> = files.filter(|file| !file.is_initial()).copied().collect();
    files.sort_unstable_by_key(|file| (file.min, Reverse(file.max)));
    let (mut runs, mut rest) = (Vec::new(), &files[..]);
    while let Some(first) = rest.first() {
        // A run ends at the first gap.
        let mut reach = first.max;
        let end = rest.iter().position(|file| {
            let is_after_gap = file.min > reach.saturating_add(1);
            reach = reach.max(file.max);
            is_after_gap
        });
        let (run, others) = rest.split_at(end.unwrap_or(rest.len()));
        let run = cover(run.iter(), first.min.saturating_sub(1), u64::MAX);
        runs.extend(
            run.chunk_by(|one, other| snapshots_before(one) == snapshots_before(other)).map(<[File]>::to_vec),
        );
        rest = others;
    }
    runs
}

/// The journals within an LTX file's range.
fn journals_of<'a>(files: &'a ArchiveFiles, file: &File) -> impl Iterator<Item = &'a File> + use<'a> {
    let (min, max) = (file.min, file.max);
    let from = files.journals.partition_point(|journal| journal.max < min);
    let within = files.journals[from..].iter().take_while(move |journal| journal.max <= max);
    within.filter(move |journal| journal.min >= min && !journal.is_initial() && !journal.is_tombstone())
}

/// Splits runs into groups, one for each merge. A group's flag says whether it reaches [`TARGET_FILE_BYTES`].
fn merge_groups(runs: Vec<Vec<File>>, size: impl Fn(&File) -> u64) -> Vec<(Vec<File>, bool)> {
    let mut parts = Vec::new();
    for run in runs {
        let (mut part, mut bytes) = (Vec::new(), 0);
        for file in run {
            bytes += size(&file);
            part.push(file);
            if bytes >= TARGET_FILE_BYTES || part.len() == MAX_MERGE_INPUTS {
                parts.push((std::mem::take(&mut part), bytes >= TARGET_FILE_BYTES));
                bytes = 0;
            }
        }
        if !part.is_empty() {
            parts.push((part, false));
        }
    }
    parts
}

/// The merges that are due, in order. Superseded files must already be excluded.
pub(super) fn due(files: &ArchiveFiles) -> Vec<Merge> {
    let mut merges = due_ltx_merges(files);
    merges.extend(due_journal_merges(files));
    merges
}

fn due_ltx_merges(files: &ArchiveFiles) -> Vec<Merge> {
    let last = |level| files.ltx.iter().filter(|file| file.level == level).map(|file| file.max).max();
    let after = |levels: std::ops::Range<u8>| {
        let done = last(levels.end).unwrap_or_default();
        files.ltx.iter().filter(move |file| levels.contains(&file.level) && file.max > done)
    };
    let bytes = |file: &File| {
        let bytes = file.size + journals_of(files, file).map(|file| file.size).sum::<u64>();
        // Level 0 files shrink to about half when they are merged.
        if file.level == 0 { bytes / 2 } else { bytes }
    };
    let merges = |level, parts: Vec<(Vec<File>, bool)>| {
        parts.into_iter().map(|(files, _)| Merge { level, files }).collect::<Vec<_>>()
    };
    let mut full = merge_groups(runs(files, after(0..MAX_LEVEL)), bytes);
    let last_full = full.iter().rposition(|(_, is_full)| *is_full);
    if let Some(end) = last_full {
        // A file of the highest level must include everything before it.
        full.truncate(end + 1);
        return merges(MAX_LEVEL, full);
    }
    let many = (0..MAX_LEVEL).rev().filter(|level| after(*level..level + 1).count() >= MERGE_FANOUT);
    many.flat_map(|level| merges(level + 1, merge_groups(runs(files, after(level..level + 1)), bytes)))
        .collect()
}

fn due_journal_merges(files: &ArchiveFiles) -> Vec<Merge> {
    let mut merges = Vec::new();
    for file in runs(files, files.ltx.iter()).into_iter().flatten().filter(|file| file.level > 0) {
        for run in runs(files, journals_of(files, &file)) {
            let mut part: Vec<File> = Vec::new();
            for journal in run {
                let bytes = part.iter().map(|file| file.size).sum::<u64>() + journal.size;
                if bytes > TARGET_FILE_BYTES || part.len() == MAX_MERGE_INPUTS {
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

/// Pairs each merged file with the files that it supersedes.
pub(super) fn superseded(files: &ArchiveFiles) -> Vec<(File, Vec<File>)> {
    let mut merged: Vec<(File, Vec<File>)> = Vec::new();
    for files in [&files.ltx, &files.journals] {
        let others = files.iter().filter(|file| !file.is_initial() && !file.is_tombstone());
        let mut others: Vec<&File> = others.collect();
        others.sort_unstable_by_key(|file| (file.min, Reverse(file.max), Reverse(file.level)));
        let mut widest = None::<File>;
        for file in others {
            match widest {
                Some(widest) if file.max <= widest.max => match merged.last_mut() {
                    Some((output, parts)) if *output == widest => parts.push(*file),
                    _ => merged.push((widest, vec![*file])),
                },
                _ => widest = Some(*file),
            }
        }
    }
    merged
}

impl Merge {
    /// Writes the merged file.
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

/// Writes the newest image of each page in these files.
async fn merge_pages(folder: &Folder, files: &[File], file: File) -> Result<(), ArchiveError> {
    let mut inputs = Vec::with_capacity(files.len());
    for file in files {
        inputs.push(LtxPages::open(folder, file).await?);
    }
    let Some(last) = inputs.last().map(|input| input.header) else { return Ok(()) };
    let header = ltx::Header { min: file.min, ..last };
    // A page that one of the inputs truncated away is all zeros, unless a later input wrote it again.
    let min_db_pages = inputs.iter().map(|input| input.header.pages).min().unwrap_or_default();
    let mut encoder = ltx::LtxEncoder::new(header);
    let mut upload = folder.create(file, header.time);
    let mut at = min_db_pages;
    loop {
        let cut = Some(PageNo(at + 1)).filter(|page| page.0 <= header.pages);
        let written = inputs.iter().filter_map(|input| Some(input.next.as_ref()?.0));
        let Some(page) = written.chain(cut).min() else { break };
        at = at.max(page.0);
        let mut newest = (page.0 > min_db_pages).then(|| vec![0; header.page_size.bytes()]);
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

/// Concatenates journals, without duplicates.
async fn merge_journals(folder: &Folder, files: &[File], file: File) -> Result<(), ArchiveError> {
    let mut upload = folder.create(file, files.last().map_or(0, |last| last.changed));
    let failed = ArchiveError::Compress;
    let (mut encoder, mut newest) = (journal::JournalEncoder::new().map_err(failed)?, 0);
    for file in files {
        let (mut journal, mut is_new) = (Journal::open(folder, file).await?, true);
        while let Some(next) = journal.next().await? {
            match next {
                journal::JournalItem::Record(record) => {
                    // Two uploaders may have archived the same transaction.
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
    use super::*;
    use crate::compaction::retention::needs_snapshot;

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
    fn many_files_or_large_ones_are_merged_but_not_across_a_gap() {
        let many =
            |level, from: u64, size| (0..MERGE_FANOUT as u64).map(move |n| (level, from + n, from + n, size));
        let small: Vec<_> = many(0, 11, 90).chain([(SNAPSHOT, 1, 10, 90)]).collect();
        assert_eq!(names(&due(&files(&small[1..]))), []);
        assert_eq!(names(&due(&files(&small))), [(1, 11, 70, MERGE_FANOUT)]);
        // Two leaders have uploaded overlapping files.
        let twice = [&small[..], &[(0, 15, 22, 90)]].concat();
        assert_eq!(names(&due(&files(&twice))), [(1, 11, 70, MERGE_FANOUT - 7)]);
        let lost: Vec<_> =
            small.iter().copied().filter(|file| file.1 != 30).chain([(0, 71, 80, 90)]).collect();
        assert_eq!(names(&due(&files(&lost))), [(1, 11, 29, 19), (1, 31, 80, MERGE_FANOUT - 19)]);

        // Everything before a large file is merged into it.
        let large = [(2, 11, 20, 90), (1, 21, 30, 90), (0, 31, 31, 2 * TARGET_FILE_BYTES), (0, 32, 32, 90)];
        assert_eq!(names(&due(&files(&large))), [(3, 11, 31, 3)]);
        let journals = [
            (3, 11, 31, 90),
            (JOURNAL, 11, 20, 90),
            (JOURNAL, 21, 30, 90),
            (JOURNAL, 31, 31, TARGET_FILE_BYTES),
        ];
        assert_eq!(names(&due(&files(&journals))), [(JOURNAL, 11, 30, 2)]);
        // Files before a snapshot must be able to expire on their own.
        let with_snapshot: Vec<_> = small.iter().copied().chain([(SNAPSHOT, 1, 40, 90)]).collect();
        assert_eq!(names(&due(&files(&with_snapshot))), [(1, 11, 40, 30), (1, 41, 70, MERGE_FANOUT - 30)]);
        // A merge must not hide a missing journal.
        let lost = [(3, 11, 31, 90), (JOURNAL, 11, 12, 90), (JOURNAL, 15, 20, 90), (JOURNAL, 21, 31, 90)];
        assert_eq!(names(&due(&files(&lost))), [(JOURNAL, 15, 31, 2)]);
    }

    /// Simulates one round of compaction. Merging level 0 files halves their size.
    fn compacted(files: &ArchiveFiles) -> ArchiveFiles {
        let mut files = files.without(&superseded(files).into_iter().flat_map(|(_, parts)| parts).collect());
        for merge in due(&files) {
            let bytes: u64 = merge.files.iter().map(|file| file.size).sum();
            let is_new = merge.files.iter().all(|file| file.min == file.max);
            let (first, last) = (merge.files[0], merge.files[merge.files.len() - 1]);
            let size = if is_new { bytes / 2 } else { bytes };
            files.extend([File { size, ..File::new(merge.level, first.min, last.max) }]);
        }
        files.sorted()
    }

    /// Simulates four small commits a second, and one upload a minute.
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
            if needs_snapshot(&all, 0, None) {
                all.extend([File { size: at * NEW / 2, ..File::new(SNAPSHOT, 1, at + 239) }]);
                all = all.sorted();
            }
            all = compacted(&all);
        }
        (0..3).for_each(|_| all = compacted(&all));
        let count = all.all().count();
        assert!(count < 1000, "{count} files");
        for through in (10..90 * DAY).step_by(997) {
            let chain = all.chain(through);
            assert!(chain.reach() >= through, "{through}: {chain:?}");
            let journals: u64 = chain.journals.iter().map(|file| file.size).sum();
            assert!(journals <= 2 * TARGET_FILE_BYTES, "{through}: {journals} bytes of journals");
        }
    }

    #[test]
    fn growth_alone_needs_no_snapshot() {
        let mut all = ArchiveFiles::default();
        all.extend([File::new(SNAPSHOT, 1, 1), File { size: 1 << 30, ..File::new(JOURNAL, 2, 9) }]);
        let all = all.sorted();
        assert_eq!([1 << 30, 400 << 20].map(|size| needs_snapshot(&all, size, None)), [false, true]);
    }
}
