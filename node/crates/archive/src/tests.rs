//! A test archive: one in-memory database, written as the uploader does, with the checksums of all its states.

use super::format::chain::{File, JOURNAL, SNAPSHOT};
use super::format::{journal, ltx};
use super::history::point_in_time::PointInTime;
use super::history::restore::{RestoreProgress, restore};
use super::key::{ArchiveKeys, KeyError};
use super::store::{Archive, ArchiveManifest, Archived, VERSION};
use quire_node_util::user_files::Privacy;
use quire_vfs::format::checksum::{DbChecksum, PageHashes};
use quire_vfs::format::transaction::{Transaction, TxnId, encode_head};
use quire_vfs::format::{PageNo, PageSize};
use std::collections::BTreeMap;
use std::path::Path;

const SIZE: u32 = 512;

/// Entry N is committed at N seconds.
pub(super) struct Fixture {
    pub(super) archive: Archive,
    /// The database checksum after each entry.
    pub(super) states: BTreeMap<u64, DbChecksum>,
    hashes: PageHashes,
    pages: Vec<u8>,
    last: u64,
}

impl Archive {
    /// Encrypts a test's archive if the environment has a key. `.ci/run` runs this crate's tests in both modes.
    pub(crate) fn encrypted_if_requested(self) -> Archive {
        match ArchiveKeys::from_env() {
            Err(KeyError::Missing) => self,
            keys => self.with_keys(keys),
        }
    }
}

struct NoProgress;

impl RestoreProgress for NoProgress {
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

impl Fixture {
    pub(super) fn new() -> Fixture {
        Fixture::of(Archive::in_memory())
    }

    /// A fixture in a directory, where a file's modification time is that of its last transaction.
    pub(super) async fn in_directory(directory: &Path) -> Fixture {
        let archive = Archive::open(&format!("file://{}", directory.display()), true).unwrap();
        Fixture::with_manifest(archive.encrypted_if_requested()).await
    }

    pub(super) async fn with_manifest(archive: Archive) -> Fixture {
        archive
            .create_manifest(&ArchiveManifest { version: VERSION, ..ArchiveManifest::default() })
            .await
            .unwrap();
        Fixture::of(archive)
    }

    fn of(archive: Archive) -> Fixture {
        let (hashes, states) = (PageHashes::new(size()), BTreeMap::new());
        Fixture { archive, states, hashes, pages: vec![], last: 0 }
    }

    /// Changes two pages of a database with this many pages, or writes all pages of a new one.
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

    /// Uploads a snapshot of the current state.
    pub(super) async fn upload_snapshot(&self) {
        let pages: Vec<PageNo> = (1..=self.pages.len() as u32).map(PageNo).collect();
        self.put(File::new(SNAPSHOT, 1, self.last), &pages).await;
    }

    /// Drops the database; the next transaction belongs to a new incarnation.
    pub(super) async fn drop_database(&mut self, index: u64) {
        self.archive.of("app").upload_tombstone((self.last + 1, index), time(index)).await.unwrap();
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

    /// Writes a manifest that is complete up to this entry and time.
    pub(super) async fn record(&self, index: u64, time: u64) {
        let databases = BTreeMap::from([(1, Archived { name: "app".into(), last: self.last })]);
        let manifest = ArchiveManifest {
            version: VERSION,
            index,
            time: Some(time),
            databases,
            ..ArchiveManifest::default()
        };
        match self.archive.manifest().await.unwrap() {
            Some(stored) => self.archive.replace_manifest(&stored, &manifest).await.unwrap(),
            None => self.archive.create_manifest(&manifest).await.unwrap(),
        }
    }

    pub(super) async fn restored(&self, point: PointInTime) -> Result<(u64, DbChecksum), String> {
        let dir = tempfile::tempdir().unwrap();
        // A restore must leave a user's file with a similar name alone.
        let neighbor = dir.path().join("a.db.new");
        std::fs::write(&neighbor, "the user's").unwrap();
        let done =
            restore(&self.archive.of("app"), point, &dir.path().join("a.db"), Privacy::Umask, &NoProgress)
                .await;
        assert_eq!(std::fs::read_to_string(neighbor).unwrap(), "the user's");
        done.map(|done| (done.index, done.checksum)).map_err(|error| error.to_string())
    }

    /// Asserts that restoring `entry` yields the state of `index`.
    pub(super) async fn has_entry(&self, index: u64, entry: u64) {
        assert_eq!(
            self.restored(PointInTime::Entry(entry)).await,
            Ok((index, self.states[&index])),
            "entry {entry}"
        );
    }

    /// Asserts that entries and times from `index` until just before `until` restore the state of `index`.
    pub(super) async fn has(&self, index: u64, until: u64) {
        self.has_entry(index, index).await;
        self.has_entry(index, until - 1).await;
        for time in [time(index), time(until) - 1] {
            assert_eq!(
                self.restored(PointInTime::Time(time)).await,
                Ok((index, self.states[&index])),
                "time {time}"
            );
        }
    }

    /// Asserts that restoring this entry or its time fails with this text.
    pub(super) async fn lacks(&self, index: u64, why: &str) {
        for point in [PointInTime::Entry(index), PointInTime::Time(time(index))] {
            let message = self.restored(point).await.unwrap_err();
            assert!(message.contains(why), "{point}: {message}");
        }
    }
}

/// The first attempt has already changed the header, which the second must not take for corruption.
#[tokio::test]
async fn a_restore_that_fails_at_its_rename_can_be_repeated() {
    let (mut fixture, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    fixture.write(5, 3).await;
    let (folder, file) = (fixture.archive.of("app"), dir.path().join("app.db"));
    std::fs::create_dir(&file).unwrap();
    restore(&folder, PointInTime::Newest, &file, Privacy::Umask, &NoProgress).await.unwrap_err();
    let partial = std::fs::read(quire_node_util::user_files::partial(&file)).unwrap();
    assert_eq!(partial[18..20], [1, 1], "it has failed after the change of the header");
    std::fs::remove_dir(&file).unwrap();
    let restored = restore(&folder, PointInTime::Newest, &file, Privacy::Umask, &NoProgress).await.unwrap();
    assert_eq!(restored.checksum, fixture.states[&5]);
}
