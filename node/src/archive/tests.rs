//! Makes an archive for tests: one database in memory, written as by the feeder, with all its states.

use super::chain::{File, JOURNAL, SNAPSHOT};
use super::moment::Moment;
use super::restore::{RestoreProgress, restore};
use super::store::{Archive, ArchiveHead, Archived, VERSION};
use super::upload::upload_end;
use super::{journal, ltx};
use quire_vfs::format::checksum::{DbChecksum, PageHashes};
use quire_vfs::format::transaction::{Transaction, TxnId, encode_head};
use quire_vfs::format::{PageNo, PageSize};
use std::collections::BTreeMap;
use std::path::Path;

const SIZE: u32 = 512;

/// Its transactions are a second apart for each entry.
pub(super) struct Sample {
    pub(super) archive: Archive,
    /// Checksums, by entries.
    pub(super) states: BTreeMap<u64, DbChecksum>,
    hashes: PageHashes,
    pages: Vec<u8>,
    last: u64,
}

struct Silent;

impl RestoreProgress for Silent {
    fn begin(&self, _: u64) {}
    fn advance(&self, _: u64) {}
}

fn size() -> PageSize {
    PageSize::new(SIZE).unwrap()
}

/// When an entry was committed.
pub(super) fn time(index: u64) -> u64 {
    1000 * index
}

impl Sample {
    pub(super) fn new() -> Sample {
        Sample::of(Archive::in_memory())
    }

    /// In a directory, where files have the times of their last transactions.
    pub(super) async fn in_directory(directory: &Path) -> Sample {
        let archive = Archive::open(&format!("file://{}", directory.display()), true).unwrap();
        archive.set_head(&ArchiveHead { version: VERSION, ..ArchiveHead::default() }, true).await.unwrap();
        Sample::of(archive)
    }

    fn of(archive: Archive) -> Sample {
        let (hashes, states) = (PageHashes::new(size()), BTreeMap::new());
        Sample { archive, states, hashes, pages: vec![], last: 0 }
    }

    /// Changes two pages of so many, or writes all of a new database.
    pub(super) async fn write(&mut self, index: u64, pages: u32) {
        let changed: Vec<PageNo> = match self.last {
            0 => (1..=pages).map(PageNo).collect(),
            _ => (1..=pages)
                .filter(|page| *page == 1 + index as u32 % pages || *page == pages)
                .map(PageNo)
                .collect(),
        };
        self.pages.resize(pages as usize, 0);
        changed.iter().for_each(|page| self.pages[page.0 as usize - 1] = index as u8);
        let mut body = vec![];
        encode_head(&mut body, TxnId([index as u8; 16]), size(), pages, &changed, 0);
        body.resize(body.len() + changed.len() * SIZE as usize, index as u8);
        let txn = Transaction::decode(&body).unwrap();
        let checksum = self.hashes.apply(&PageHashes::delta(pages, txn.pages()));
        let record = journal::JournalRecord { index, time: time(index), checksum, pieces: 1 };
        let mut journal = journal::JournalEncoder::new().unwrap();
        journal.record(&record).unwrap();
        journal.piece(&body).unwrap();
        let min = self.last + 1;
        let file = File::new(JOURNAL, min, index);
        self.archive.of("app").create(file, time(index)).finish(journal.finish().unwrap()).await.unwrap();
        self.states.insert(index, checksum);
        self.last = index;
        let level = if min == 1 { SNAPSHOT } else { 0 };
        self.put(File::new(level, min, index), &changed).await;
    }

    async fn put(&self, file: File, pages: &[PageNo]) {
        let header = ltx::Header {
            page_size: size(),
            pages: self.pages.len() as u32,
            min: file.min,
            max: file.max,
            time: time(file.max),
            checksum: self.states[&file.max],
        };
        let mut encoder = ltx::LtxEncoder::new(header);
        for page in pages {
            encoder.page(*page, &[self.pages[page.0 as usize - 1]; SIZE as usize]);
        }
        self.archive.of("app").create(file, header.time).finish(encoder.finish()).await.unwrap();
    }

    /// Uploads all pages as they are.
    pub(super) async fn upload_whole(&self) {
        let pages: Vec<PageNo> = (1..=self.pages.len() as u32).map(PageNo).collect();
        self.put(File::new(SNAPSHOT, 1, self.last), &pages).await;
    }

    /// Drops the database; the next transaction is of another one.
    pub(super) async fn drop_database(&mut self, index: u64) {
        upload_end(&self.archive.of("app"), (self.last + 1, index), time(index)).await.unwrap();
        (self.last, self.hashes) = (0, PageHashes::new(size()));
        self.pages.clear();
    }

    /// Removes the files that end with an entry.
    pub(super) async fn lose(&self, index: u64) {
        let files = self.archive.of("app").list().await.unwrap();
        for file in files.all().filter(|file| file.max == index) {
            self.archive.of("app").remove(file).await.unwrap();
        }
    }

    /// Records that everything is archived up to the entry and the time of the last state.
    pub(super) async fn record(&self, index: u64, time: u64) {
        let databases = BTreeMap::from([(1, Archived { name: "app".into(), last: self.last })]);
        let head =
            ArchiveHead { version: VERSION, index, time: Some(time), databases, ..ArchiveHead::default() };
        self.archive.set_head(&head, false).await.unwrap();
    }

    pub(super) async fn restored(&self, moment: Moment) -> Result<(u64, DbChecksum), String> {
        let dir = tempfile::tempdir().unwrap();
        let done = restore(&self.archive.of("app"), moment, &dir.path().join("a.db"), &Silent).await;
        done.map(|done| (done.index, done.checksum)).map_err(|error| error.to_string())
    }

    /// The state of an entry is restored by another one.
    pub(super) async fn has_entry(&self, index: u64, entry: u64) {
        assert_eq!(
            self.restored(Moment::Entry(entry)).await,
            Ok((index, self.states[&index])),
            "entry {entry}"
        );
    }

    /// The state of an entry is restored by any moment from then until just before another one.
    pub(super) async fn has(&self, index: u64, until: u64) {
        self.has_entry(index, index).await;
        self.has_entry(index, until - 1).await;
        for time in [time(index), time(until) - 1] {
            assert_eq!(
                self.restored(Moment::Time(time)).await,
                Ok((index, self.states[&index])),
                "time {time}"
            );
        }
    }

    /// No state is restored by a moment, and the error says why.
    pub(super) async fn lacks(&self, index: u64, why: &str) {
        for moment in [Moment::Entry(index), Moment::Time(time(index))] {
            let said = self.restored(moment).await.unwrap_err();
            assert!(said.contains(why), "{moment}: {said}");
        }
    }
}
