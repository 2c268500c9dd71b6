//! Selects the files that restore a state of a database: the newest snapshot, then repeatedly the file of any level
//! that reaches farthest without a gap. Litestream uses the same rule. Journals continue from there, transaction by
//! transaction.
//!
//! A name can be reused after its database was dropped. The first files of each incarnation have a MIN of 1,
//! whatever precedes them in the folder, and its first journal applies to an empty database.

use super::{journal, ltx};
use crate::store::Folder;
use crate::store::content::RangeReader;
use crate::store::reader::Journal;
use crate::{ArchiveError, corrupt};
use std::collections::HashSet;

/// The level of full snapshots.
pub const SNAPSHOT: u8 = 9;
/// The highest level that files are merged into.
pub(crate) const MAX_LEVEL: u8 = 3;
/// The pseudo-level of journals.
pub const JOURNAL: u8 = u8::MAX;

/// An LTX file or a journal of a database, as a listing describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct File {
    /// The file's compaction level, or [`SNAPSHOT`], or [`JOURNAL`].
    pub level: u8,
    /// The first log index that the file covers.
    pub min: u64,
    /// The last log index that the file covers.
    pub max: u64,
    /// Size in bytes; expected size for a file that isn't written yet.
    pub size: u64,
    /// Whether the file is in a folder named by another kind of store's convention, as after copying an archive.
    pub is_foreign_layout: bool,
    /// Whether it is an age file. `size` is then that of the ciphertext.
    pub is_encrypted: bool,
    /// The modification time, in milliseconds since 1970: in a directory, the time of the file's last transaction; in
    /// an object store, the upload time.
    pub changed: u64,
}

/// A journal is smaller than this if and only if it is empty, because a transaction's id and checksums don't compress.
const MAX_TOMBSTONE_SIZE: u64 = 32;

impl File {
    /// Describes a file that isn't written yet.
    pub fn new(level: u8, min: u64, max: u64) -> File {
        File { level, min, max, size: 0, is_foreign_layout: false, is_encrypted: false, changed: 0 }
    }

    /// Whether the file needs no earlier file, because it is a snapshot or the first journal of an incarnation.
    pub(crate) fn is_initial(&self) -> bool {
        self.min == 1
    }

    /// Whether the file is a tombstone: an empty journal that ends with the entry that dropped the database.
    pub(crate) fn is_tombstone(&self) -> bool {
        self.may_be_tombstone() && self.size > 0
    }

    /// Whether the file is a tombstone, or one that a power loss has emptied. Tombstones hold no data, and are
    /// recognized by their size, so they stay plain in an encrypted archive.
    pub(crate) fn may_be_tombstone(&self) -> bool {
        self.level == JOURNAL && !self.is_encrypted && self.size < MAX_TOMBSTONE_SIZE
    }
}

/// The files of one database in the archive.
#[derive(Clone, Debug, Default)]
pub struct ArchiveFiles {
    /// The LTX files, sorted by `max`.
    pub ltx: Vec<File>,
    pub(crate) journals: Vec<File>,
}

/// A state of a database, and the files that restore it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// The LTX files, in the order in which they are applied.
    pub(crate) files: Vec<File>,
    /// The journals to replay after the LTX files.
    pub(crate) journals: Vec<File>,
    /// The last entry of the state.
    pub through: u64,
}

/// The fewest files that cover the entries after `at` up to `through`, or up to the first gap.
pub(crate) fn cover<'a>(files: impl Iterator<Item = &'a File>, mut at: u64, through: u64) -> Vec<File> {
    let mut all: Vec<File> = files.filter(|file| !file.is_initial() && file.max > at).copied().collect();
    all.sort_unstable_by_key(|file| file.min);
    let (mut covering, mut best, mut rest) = (Vec::new(), None::<File>, all.into_iter().peekable());
    while at < through {
        while let Some(file) = rest.next_if(|file| file.min <= at.saturating_add(1)) {
            best = best.filter(|best| best.max >= file.max).or(Some(file));
        }
        let Some(next) = best.take_if(|best| best.max > at) else { break };
        at = next.max;
        covering.push(next);
    }
    covering
}

impl ArchiveFiles {
    pub(crate) fn extend(&mut self, files: impl IntoIterator<Item = File>) {
        for file in files {
            match file.level {
                JOURNAL => self.journals.push(file),
                0..=MAX_LEVEL | SNAPSHOT => self.ltx.push(file),
                // Ignore other levels: another program wrote them.
                _ => {}
            }
        }
    }

    pub(crate) fn sorted(mut self) -> ArchiveFiles {
        // If two files end with the same entry, the snapshot comes first.
        self.ltx.sort_unstable_by_key(|file| (file.max, file.min));
        self.journals.sort_unstable_by_key(|file| (file.max, file.min));
        self
    }

    /// The chain from the newest snapshot towards entry `through`. It may end earlier: see [`Chain::reach`].
    pub(crate) fn chain(&self, through: u64) -> Chain {
        let fits = |file: &&File| file.max <= through;
        let base = self.ltx.iter().filter(fits).rfind(|file| file.level == SNAPSHOT);
        let mut files: Vec<File> = base.into_iter().copied().collect();
        if let Some(base) = base {
            files.extend(cover(self.ltx.iter().filter(fits), base.max, through));
        }
        let at = files.last().map(|file| file.max);
        let journals = at.map(|at| cover(self.journals.iter(), at, through)).unwrap_or_default();
        Chain { files, journals, through }
    }

    /// The chain from the state at entry `at` towards `through`.
    pub(crate) fn chain_after(&self, at: u64, through: u64) -> Chain {
        let files = cover(self.ltx.iter().filter(|file| file.max <= through), at, through);
        let at = files.last().map_or(at, |file| file.max);
        Chain { files, journals: cover(self.journals.iter(), at, through), through }
    }

    /// The chain from an empty database towards `through`, starting with the journal `first`.
    pub(crate) fn chain_from(&self, first: File, through: u64) -> Chain {
        let rest = cover(self.journals.iter(), first.max, through);
        Chain { files: Vec::new(), journals: [vec![first], rest].concat(), through }
    }

    /// The first journal of each incarnation, if that journal ends after entry `at`.
    pub(crate) fn incarnations_after(&self, at: u64) -> impl DoubleEndedIterator<Item = File> + '_ {
        self.journals.iter().filter(move |file| file.is_initial() && file.max > at).copied()
    }

    /// The last entry that is archived without a gap before it.
    pub fn newest(&self) -> Option<u64> {
        let chain = self.chain(u64::MAX);
        let incarnation = self.incarnations_after(chain.reach()).next_back();
        let chain = incarnation.map_or(chain, |first| self.chain_from(first, u64::MAX));
        (!chain.is_empty()).then(|| chain.reach())
    }

    /// The last entry that LTX files reach without journals, which is what Litestream restores.
    pub(crate) fn newest_ltx(&self) -> Option<u64> {
        self.chain(u64::MAX).files.last().map(|file| file.max)
    }

    /// The last entry up to which both the LTX files and the journals continue from entry `at` without a gap. If `at`
    /// is 0, both chains start with the first files of the database created by entry `created`.
    pub fn last_contiguous_index(&self, at: u64, created: u64) -> u64 {
        let reach = |files: &[File]| {
            let first = files.iter().find(|file| file.is_initial() && file.max > created);
            let at = if at > 0 { at } else { first?.max };
            Some(cover(files.iter(), at, u64::MAX).last().map_or(at, |file| file.max))
        };
        reach(&self.ltx).min(reach(&self.journals)).unwrap_or_default()
    }

    /// The first LTX file after this entry that yields a complete state: a snapshot, or a file that continues
    /// without a gap.
    pub(crate) fn next_complete(&self, after: u64) -> Option<File> {
        let continues = |file: &&File| file.max > after && (file.is_initial() || file.min <= after + 1);
        self.ltx.iter().find(continues).copied()
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &File> {
        self.ltx.iter().chain(&self.journals)
    }

    /// The file with the highest entry, even after a gap. LTX files are preferred, as their header has the checksum.
    pub fn last_file(&self) -> Option<File> {
        self.all().max_by_key(|file| (file.max, file.level != JOURNAL)).copied()
    }

    /// All files except those in `removed`.
    pub(crate) fn without(&self, removed: &HashSet<File>) -> ArchiveFiles {
        let mut files = self.clone();
        files.ltx.retain(|file| !removed.contains(file));
        files.journals.retain(|file| !removed.contains(file));
        files
    }
}

impl Chain {
    /// The last entry that the chain's files cover.
    pub(crate) fn reach(&self) -> u64 {
        let last = |files: &[File]| files.last().map_or(0, |file| file.max);
        last(&self.files).max(last(&self.journals))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty() && self.journals.is_empty()
    }

    /// The total size of the chain's files, in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.files.iter().chain(&self.journals).map(|file| file.size).sum()
    }
}

/// Reads the header of an LTX file.
pub async fn header(folder: &Folder, file: &File) -> Result<ltx::Header, ArchiveError> {
    read_header(&RangeReader::open(folder, file).await?).await
}

pub(crate) async fn read_header(reader: &RangeReader) -> Result<ltx::Header, ArchiveError> {
    if reader.size() < ltx::HEADER_SIZE as u64 {
        return Err(corrupt(&reader.name(), format!("it has only {} bytes", reader.size())));
    }
    let bytes = reader.read(0..ltx::HEADER_SIZE as u64).await?;
    ltx::Header::decode(&bytes).map_err(|why| corrupt(&reader.name(), why))
}

/// Reads the records of all transactions in a journal.
pub async fn records(folder: &Folder, file: &File) -> Result<Vec<journal::JournalRecord>, ArchiveError> {
    let (mut journal, mut all) = (Journal::open(folder, file).await?, Vec::new());
    while let Some(next) = journal.next().await? {
        if let journal::JournalItem::Record(record) = next {
            all.push(record);
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(all: &[(u8, u64, u64)]) -> ArchiveFiles {
        let mut files = ArchiveFiles::default();
        files.extend(all.iter().map(|&(level, min, max)| File::new(level, min, max)));
        files.sorted()
    }

    fn names(chain: &Chain) -> Vec<(u8, u64)> {
        chain.files.iter().chain(&chain.journals).map(|file| (file.level, file.max)).collect()
    }

    #[test]
    fn a_chain_reaches_as_far_as_possible_without_a_gap() {
        let all = files(&[
            (9, 1, 10),
            (0, 11, 12),
            (0, 13, 20),
            (1, 11, 20),
            (0, 21, 30),
            (JOURNAL, 13, 20),
            (JOURNAL, 21, 30),
            // A file of a former leader.
            (0, 21, 25),
            // After a gap.
            (0, 41, 50),
        ]);
        let names = |through| names(&all.chain(through));
        assert_eq!(names(9), []);
        assert_eq!(names(10), [(9, 10)]);
        assert_eq!(names(12), [(9, 10), (0, 12)]);
        assert_eq!(names(15), [(9, 10), (0, 12), (JOURNAL, 20)]);
        assert_eq!(names(20), [(9, 10), (1, 20)]);
        assert_eq!(names(27), [(9, 10), (1, 20), (0, 25), (JOURNAL, 30)]);
        assert_eq!((all.newest(), all.chain(45).reach(), all.next_complete(30)), (Some(30), 30, None));
    }

    /// An upload may have been interrupted between the journal and the LTX file.
    #[test]
    fn an_archive_resumes_where_both_kinds_of_files_end() {
        let all = files(&[(9, 1, 10), (0, 11, 20), (0, 21, 30), (JOURNAL, 1, 10), (JOURNAL, 11, 40)]);
        assert_eq!([0, 10, 20].map(|at| all.last_contiguous_index(at, 5)), [30; 3]);
        // These files belong to an earlier database with the same name.
        assert_eq!(all.last_contiguous_index(0, 12), 0);
        let started = files(&[(JOURNAL, 1, 10)]);
        assert_eq!(
            (started.last_contiguous_index(0, 5), started.newest_ltx(), started.newest()),
            (0, None, Some(10))
        );
        let all = files(&[(9, 1, 10), (0, 21, 30), (JOURNAL, 1, 30)]);
        assert_eq!(
            (all.last_contiguous_index(10, 5), all.newest_ltx(), all.newest()),
            (10, Some(10), Some(30))
        );
    }

    #[test]
    fn the_first_transactions_of_a_database_need_no_file_before_them() {
        let all = files(&[
            (9, 1, 10),
            (9, 1, 90),
            (JOURNAL, 1, 10),
            (JOURNAL, 11, 20),
            (JOURNAL, 1, 90),
            (JOURNAL, 91, 95),
        ]);
        assert_eq!(names(&all.chain(80)), [(9, 10), (JOURNAL, 20)]);
        let incarnations: Vec<_> = all.incarnations_after(20).collect();
        assert_eq!(names(&all.chain_from(incarnations[0], 93)), [(JOURNAL, 90), (JOURNAL, 95)]);
        assert_eq!((incarnations.len(), all.newest()), (1, Some(95)));
    }
}
