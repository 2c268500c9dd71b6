//! Collects a database's state from another node in the file `NAME.db-incoming`: the pages that this node's
//! replica lacks, and the hashes of all pages. Little-endian.
//!
//! ```text
//!     0  header, 48 bytes     "QUIREINC", u32 version 1, u32 page size, u64 database id,
//!                             u64 offset of the seal (0: not complete), 12 × 0, u32 crc32
//!    64  page records         u32 page number, u32 crc32 of number and image, image
//!     …  seal                 u64 term, u64 leader, u64 index of the state, u64 as-of, u64 base,
//!                             u64 checksum, u32 pages, u32 number of records, u32 × records page numbers,
//!                             u64 × pages hashes, u32 crc32 of the seal
//! ```
//!
//! Pages are staged as they arrive, so that an interrupted transfer can resume. Sealing syncs the file, which then
//! stays until the database file has the state. If a page has two records, the later one counts.
//!
//! The records can be applied to either of two older states: this node's database *file*, as long as no checkpoint has
//! begun beyond entry `base`, or the state that readers saw when the transfer was requested. Both yield the new state,
//! as a page has no record only if it already has the right content in both.

use super::side_file::{u32_at, u64_at};
use crate::db::DbError;
use memmap2::{Mmap, UncheckedAdvice};
use quire_node_core::command::DbId;
use quire_node_util::files::{beside, remove_if_there, sync_dir};
use quire_raft::LogPosition;
use quire_vfs::format::checksum::{DbChecksum, PageHashes, page_hash};
use quire_vfs::format::{FormatError, PageNo, PageSize, VersionError};
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const MAGIC: &[u8; 8] = b"QUIREINC";
const VERSION: u32 = 1;
const HEADER_SIZE: usize = 48;
const RECORDS_OFFSET: u64 = 64;
const RECORD_HEADER: usize = 8;
const SEAL_FIXED: usize = 56;

pub(crate) fn incoming_path(database: &Path) -> PathBuf {
    beside(database, "-incoming")
}

/// Identifies the state in a sealed file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    /// The last entry in the state.
    pub position: LogPosition,
    /// The log index up to which the state is current: no entry after `position` and up to here changed the database.
    pub as_of: u64,
    /// The last entry whose pages may be in the old state that the records are applied to.
    pub base: u64,
    pub checksum: DbChecksum,
}

/// An unsealed incoming file, to which received pages are appended.
#[derive(Debug)]
pub(crate) struct StagingFile {
    path: PathBuf,
    file: File,
    page_size: PageSize,
    id: DbId,
    records: u32,
    /// For each page, the record number and hash of its newest record.
    newest: BTreeMap<PageNo, (u32, u64)>,
    image: Vec<u8>,
}

/// A complete state, ready to be installed.
#[derive(Clone, Debug)]
pub(crate) struct Incoming {
    path: PathBuf,
    /// The position and checksum of the state.
    pub target: Target,
    pub hashes: PageHashes,
    map: Arc<Mmap>,
    /// The pages that the state changes, in ascending order, with the offsets of their images.
    pages: Arc<Vec<(PageNo, usize)>>,
}

fn record_size(page_size: PageSize) -> u64 {
    (RECORD_HEADER + page_size.bytes()) as u64
}

fn record_crc(page: PageNo, image: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&page.0.to_le_bytes());
    crc.update(image);
    crc.finalize()
}

fn encode_header(id: DbId, page_size: PageSize, seal: u64) -> [u8; HEADER_SIZE] {
    let mut out = [0; HEADER_SIZE];
    out[..8].copy_from_slice(MAGIC);
    out[8..12].copy_from_slice(&VERSION.to_le_bytes());
    out[12..16].copy_from_slice(&page_size.get().to_le_bytes());
    out[16..24].copy_from_slice(&id.0.to_le_bytes());
    out[24..32].copy_from_slice(&seal.to_le_bytes());
    let crc = crc32fast::hash(&out[..44]);
    out[44..].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Returns the seal's offset (0 if unsealed), or `None` if the header is invalid or belongs to another database.
fn decode_header(bytes: &[u8], id: DbId, page_size: PageSize) -> Option<u64> {
    let bytes = bytes.get(..HEADER_SIZE)?;
    let seal = u64_at(bytes, 24);
    let is_plausible = seal == 0 || seal >= RECORDS_OFFSET;
    (is_plausible && bytes == encode_header(id, page_size, seal)).then_some(seal)
}

impl StagingFile {
    /// Opens or creates the incoming file of a database. Complete records from any earlier transfer are kept. No
    /// installed state may still depend on the file.
    pub(crate) fn open(database: &Path, id: DbId, page_size: PageSize) -> Result<StagingFile, DbError> {
        let path = incoming_path(database);
        let io = |what| DbError::io(&path, what);
        let (file, len) = StagingFile::unseal(&path, id, page_size)?;
        if let Some(len) = len {
            file.set_len(len).map_err(io("truncating it"))?;
        }
        let mut staging = StagingFile {
            path: path.clone(),
            file,
            page_size,
            id,
            records: 0,
            newest: BTreeMap::new(),
            image: vec![0; page_size.bytes()],
        };
        staging.scan().map_err(io("reading it"))?;
        Ok(staging)
    }

    /// Opens the file, and durably clears the seal's offset in the header. Returns the length to truncate the file to,
    /// if any. The header is updated first, as a file whose header points to a missing seal counts as corrupt.
    fn unseal(path: &Path, id: DbId, page_size: PageSize) -> Result<(File, Option<u64>), DbError> {
        let io = |what| DbError::io(path, what);
        let options = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path);
        let file = options.map_err(io("opening it"))?;
        let mut header = [0; HEADER_SIZE];
        let has_header = file.read_exact_at(&mut header, 0).is_ok();
        // A truncated header has no version.
        if has_header {
            VersionError::check("incoming state", &header, MAGIC, VERSION).map_err(DbError::version(path))?;
        }
        let seal = has_header.then(|| decode_header(&header, id, page_size)).flatten();
        if seal == Some(0) {
            return Ok((file, None));
        }
        let written = file.write_all_at(&encode_header(id, page_size, 0), 0);
        written.and_then(|()| file.sync_all()).map_err(io("writing it"))?;
        let len = file.metadata().map_err(io("reading its metadata"))?.len();
        Ok((file, Some(seal.unwrap_or(HEADER_SIZE as u64).min(len))))
    }

    /// Reads the records up to the first incomplete record, and truncates the file there.
    fn scan(&mut self) -> io::Result<()> {
        let size = record_size(self.page_size);
        let mut record = vec![0; size as usize];
        loop {
            let at = RECORDS_OFFSET + u64::from(self.records) * size;
            match self.file.read_exact_at(&mut record, at) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return self.file.set_len(at),
                Err(error) => return Err(error),
            }
            let (page, image) = (PageNo(u32_at(&record, 0)), &record[RECORD_HEADER..]);
            if page.0 == 0 || record_crc(page, image) != u32_at(&record, 4) {
                return self.file.set_len(at);
            }
            self.newest.insert(page, (self.records, page_hash(page, image)));
            self.records += 1;
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.newest.len()
    }

    /// Updates `hashes` with those of the staged pages, growing it with zeros where necessary.
    pub(crate) fn overlay(&self, hashes: &mut Vec<u64>) {
        for (page, (_, hash)) in &self.newest {
            let at = page.0 as usize - 1;
            if hashes.len() <= at {
                hashes.resize(at + 1, 0);
            }
            hashes[at] = *hash;
        }
    }

    pub(crate) fn stage(&mut self, page: PageNo, image: &[u8]) -> Result<(), DbError> {
        let at = RECORDS_OFFSET + u64::from(self.records) * record_size(self.page_size);
        self.image.clear();
        self.image.extend_from_slice(&page.0.to_le_bytes());
        self.image.extend_from_slice(&record_crc(page, image).to_le_bytes());
        self.image.extend_from_slice(image);
        let written = self.file.write_all_at(&self.image, at);
        written.map_err(DbError::io(&self.path, "writing a page that was received"))?;
        self.newest.insert(page, (self.records, page_hash(page, image)));
        self.records += 1;
        Ok(())
    }

    /// Discards the staged pages.
    pub(crate) fn discard(self) {
        let _ = std::fs::remove_file(&self.path);
    }

    /// Seals the state. `hashes` supplies the hashes of the pages that were not staged. Durable on return.
    pub(crate) fn seal(self, target: Target, pages: u32, mut hashes: Vec<u64>) -> Result<Incoming, DbError> {
        self.overlay(&mut hashes);
        hashes.resize(pages as usize, 0);
        let found = hashes.iter().fold(0, |sum, hash| sum ^ hash);
        if DbChecksum(found) != target.checksum {
            let (path, index) = (self.path.clone(), target.position.index);
            self.discard();
            let expected = target.checksum;
            return Err(DbError::Diverged { path, index, found: DbChecksum(found), expected });
        }
        let at = RECORDS_OFFSET + u64::from(self.records) * record_size(self.page_size);
        let mut seal = Vec::with_capacity(SEAL_FIXED + 4 * self.records as usize + 8 * hashes.len() + 4);
        let p = target.position;
        for word in [p.term, p.leader, p.index, target.as_of, target.base, target.checksum.0] {
            seal.extend_from_slice(&word.to_le_bytes());
        }
        seal.extend_from_slice(&pages.to_le_bytes());
        seal.extend_from_slice(&self.records.to_le_bytes());
        let mut numbers = vec![0; self.records as usize];
        for (page, (record, _)) in &self.newest {
            numbers[*record as usize] = page.0;
        }
        seal.extend(numbers.iter().flat_map(|number: &u32| number.to_le_bytes()));
        seal.extend(hashes.iter().flat_map(|hash| hash.to_le_bytes()));
        let crc = crc32fast::hash(&seal);
        seal.extend_from_slice(&crc.to_le_bytes());
        let written = self.file.write_all_at(&seal, at).and_then(|()| self.file.sync_all());
        written.map_err(DbError::io(&self.path, "sealing it"))?;
        // Write the header only after the records and the seal are on disk.
        let header = encode_header(self.id, self.page_size, at);
        let written = self.file.write_all_at(&header, 0).and_then(|()| self.file.sync_all());
        written.map_err(DbError::io(&self.path, "sealing it"))?;
        sync_dir(&self.path).map_err(DbError::io(&self.path, "syncing its directory"))?;
        let missing = || DbError::io(&self.path, "reading it")(io::ErrorKind::InvalidData.into());
        Incoming::read(&self.path, &self.file, self.id, self.page_size)?.ok_or_else(missing)
    }
}

impl Incoming {
    /// Reads the database's incoming file, if it exists and is sealed.
    pub(crate) fn find(database: &Path, id: DbId, page_size: PageSize) -> Result<Option<Incoming>, DbError> {
        let path = incoming_path(database);
        match File::open(&path) {
            Ok(file) => Incoming::read(&path, &file, id, page_size),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(DbError::io(&path, "opening it")(error)),
        }
    }

    fn read(path: &Path, file: &File, id: DbId, page_size: PageSize) -> Result<Option<Incoming>, DbError> {
        let mut header = [0; HEADER_SIZE];
        if file.read_exact_at(&mut header, 0).is_err() {
            return Ok(None);
        }
        VersionError::check("incoming state", &header, MAGIC, VERSION).map_err(DbError::version(path))?;
        let seal_at = match decode_header(&header, id, page_size) {
            None | Some(0) => return Ok(None),
            Some(at) => at,
        };
        // SAFETY: the file is this node's own. Once sealed, it is neither written nor truncated while an `Incoming`
        // exists: `StagingFile::open` changes it only after the state was installed or refused.
        let map = unsafe { Mmap::map(file) }.map_err(DbError::io(path, "mapping it"))?;
        let err = |at: usize, reason: &str| {
            let error =
                FormatError { what: "incoming state", offset: seal_at + at as u64, reason: reason.into() };
            DbError::Format { path: path.to_owned(), error }
        };
        let seal = map.get(seal_at as usize..).unwrap_or_default();
        let (body, crc) = seal.split_last_chunk::<4>().ok_or_else(|| err(0, "too short"))?;
        if body.len() < SEAL_FIXED || crc32fast::hash(body).to_le_bytes() != *crc {
            return Err(err(0, "crc32 does not match"));
        }
        let word = |n: usize| u64_at(body, 8 * n);
        let position = LogPosition { term: word(0), leader: word(1), index: word(2) };
        let target = Target { position, as_of: word(3), base: word(4), checksum: DbChecksum(word(5)) };
        let (count, records) = (u32_at(body, 48) as usize, u32_at(body, 52) as usize);
        let numbers_end = SEAL_FIXED + 4 * records;
        if body.len() != numbers_end + 8 * count
            || seal_at != RECORDS_OFFSET + records as u64 * record_size(page_size)
        {
            return Err(err(48, "its page and record counts don't match its size"));
        }
        let hashes = body[numbers_end..].chunks_exact(8).map(|chunk| u64_at(chunk, 0)).collect();
        let mut pages = BTreeMap::new();
        for record in 0..records {
            // Page number 0 marks a record that a later record of the same page supersedes.
            let page = PageNo(u32_at(body, SEAL_FIXED + 4 * record));
            if page.0 > 0 && page.0 as usize <= count {
                let at = RECORDS_OFFSET + record as u64 * record_size(page_size);
                pages.insert(page, at as usize + RECORD_HEADER);
            }
        }
        Ok(Some(Incoming {
            path: path.to_owned(),
            target,
            hashes: PageHashes::from_hashes(page_size, hashes),
            map: Arc::new(map),
            pages: Arc::new(pages.into_iter().collect()),
        }))
    }

    /// The pages that the state changes, in ascending order.
    pub(crate) fn pages(&self) -> impl ExactSizeIterator<Item = (PageNo, &[u8])> + Clone {
        let size = self.hashes.page_size().bytes();
        self.pages.iter().map(move |&(page, at)| {
            self.release_before(at, size);
            (page, &self.map[at..at + size])
        })
    }

    /// Releases the mapped memory before offset `at`, which has been read, as the state may be larger than RAM.
    fn release_before(&self, at: usize, size: usize) {
        const CHUNK_BYTES: usize = 16 << 20;
        if at / CHUNK_BYTES != (at + size) / CHUNK_BYTES && at >= CHUNK_BYTES {
            let from = (at / CHUNK_BYTES - 1) * CHUNK_BYTES;
            // SAFETY: this is a shared mapping of a file that is not written, so dropped pages are read again on
            // access.
            let released =
                unsafe { self.map.unchecked_advise_range(UncheckedAdvice::DontNeed, from, CHUNK_BYTES) };
            if let Err(error) = released {
                tracing::debug!("{}: {error}", self.path.display());
            }
        }
    }

    /// Checks every image against its hash, as the file may be old.
    pub(crate) fn check(&self) -> Result<(), DbError> {
        match self.pages().find(|(page, image)| self.hashes.get(*page) != Some(page_hash(*page, image))) {
            None => Ok(()),
            Some((page, _)) => {
                let reason = format!("page {page} is corrupt");
                let error = FormatError { what: "incoming state", offset: RECORDS_OFFSET, reason };
                Err(DbError::Format { path: self.path.clone(), error })
            }
        }
    }

    /// Unseals the file of a state that was refused, so that a restart doesn't take it for an interrupted installation.
    /// The next transfer reuses its pages.
    pub(crate) fn unseal(self, id: DbId) -> Result<(), DbError> {
        let Incoming { path, hashes, map, .. } = self;
        drop(map);
        StagingFile::unseal(&path, id, hashes.page_size()).map(drop)
    }

    /// Removes the file, once the database file has the state.
    pub(crate) fn remove(&self) -> Result<(), DbError> {
        remove_if_there(&self.path).map(drop).map_err(DbError::io(&self.path, "removing it"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const ID: DbId = DbId(9);

    fn size() -> PageSize {
        PageSize::new(512).unwrap()
    }

    fn target(index: u64, hashes: &[u64]) -> Target {
        let position = LogPosition { term: 2, leader: 1, index };
        Target {
            position,
            as_of: index + 1,
            base: 3,
            checksum: DbChecksum(hashes.iter().fold(0, |sum, hash| sum ^ hash)),
        }
    }

    fn image(page: u32, version: u8) -> Vec<u8> {
        vec![version ^ page as u8; 512]
    }

    proptest! {
        /// However often the transfer is interrupted, and wherever the file is truncated, the sealed state is the one
        /// that was sent.
        #[test]
        fn interruptions_and_truncations_do_not_change_the_state(
            sent in proptest::collection::vec((1u32..12, any::<u8>(), any::<bool>(), 0u64..700), 1..40),
            pages in 1u32..14,
        ) {
            // Use tmpfs, as each case would otherwise wait for disk syncs.
            let dir = tempfile::tempdir_in("/dev/shm").unwrap();
            let db = dir.path().join("a.db");
            let base: Vec<u64> = (1..=10).map(|page| page_hash(PageNo(page), &image(page, 0))).collect();
            let mut staging = StagingFile::open(&db, ID, size()).unwrap();
            for (page, version, breaks, cut) in &sent {
                staging.stage(PageNo(*page), &image(*page, *version)).unwrap();
                if *breaks {
                    drop(staging);
                    let file = OpenOptions::new().write(true).open(incoming_path(&db)).unwrap();
                    file.set_len(file.metadata().unwrap().len().saturating_sub(*cut)).unwrap();
                    staging = StagingFile::open(&db, ID, size()).unwrap();
                }
            }
            // Pages lost to a truncation are sent again, as their hashes differ.
            let mut wanted = base.clone();
            let mut newest = BTreeMap::new();
            for (page, version, ..) in &sent {
                newest.insert(*page, *version);
            }
            wanted.resize(pages as usize, 0);
            for page in 1..=pages {
                let fallback = if page <= 10 { 0 } else { 77 };
                let version = newest.get(&page).copied().unwrap_or(fallback);
                wanted[page as usize - 1] = page_hash(PageNo(page), &image(page, version));
            }
            let mut have = base.clone();
            staging.overlay(&mut have);
            for page in 1..=pages {
                if have.get(page as usize - 1) != Some(&wanted[page as usize - 1]) {
                    let fallback = if page <= 10 { 0 } else { 77 };
                    let version = newest.get(&page).copied().unwrap_or(fallback);
                    staging.stage(PageNo(page), &image(page, version)).unwrap();
                }
            }
            let target = target(8, &wanted);
            let sealed = staging.seal(target, pages, base.clone()).unwrap();
            let found = Incoming::find(&db, ID, size()).unwrap().unwrap();
            for incoming in [&sealed, &found] {
                prop_assert_eq!(incoming.target, target);
                prop_assert_eq!(incoming.hashes.as_slice(), &wanted[..]);
                incoming.check().unwrap();
                let mut result = base.clone();
                result.resize(pages as usize, 0);
                for (page, image) in incoming.pages() {
                    result[page.0 as usize - 1] = page_hash(page, image);
                }
                prop_assert_eq!(&result, &wanted);
            }
            prop_assert!(Incoming::find(&db, DbId(8), size()).unwrap().is_none(), "another database's");
            found.remove().unwrap();
            prop_assert!(Incoming::find(&db, ID, size()).unwrap().is_none());
        }
    }

    /// Found by fuzzing: extending the file to the seal's offset failed, so no transfer could begin.
    #[test]
    fn a_seal_beyond_the_file_does_not_keep_a_transfer_from_beginning() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        for seal in [65, 1 << 40, u64::MAX] {
            std::fs::write(incoming_path(&db), encode_header(ID, size(), seal)).unwrap();
            let mut staging = StagingFile::open(&db, ID, size()).unwrap();
            assert_eq!(staging.len(), 0);
            staging.stage(PageNo(1), &image(1, 1)).unwrap();
            drop(staging);
            assert_eq!(StagingFile::open(&db, ID, size()).unwrap().len(), 1);
        }
    }

    /// Truncating the file at such an offset would destroy the header.
    #[test]
    fn a_seal_offset_within_the_header_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        for seal in [1, 8, RECORDS_OFFSET - 1] {
            std::fs::write(incoming_path(&db), encode_header(ID, size(), seal)).unwrap();
            assert!(Incoming::find(&db, ID, size()).unwrap().is_none(), "{seal}");
            let mut staging = StagingFile::open(&db, ID, size()).unwrap();
            staging.stage(PageNo(1), &image(1, 1)).unwrap();
            drop(staging);
            assert_eq!(StagingFile::open(&db, ID, size()).unwrap().len(), 1, "{seal}");
            std::fs::remove_file(incoming_path(&db)).unwrap();
        }
    }

    /// The header must stop pointing to the seal before the seal is truncated, so that a crash in between leaves a valid
    /// file.
    #[test]
    fn a_crash_while_reopening_a_sealed_file_leaves_it_unsealed() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        let mut staging = StagingFile::open(&db, ID, size()).unwrap();
        staging.stage(PageNo(1), &image(1, 1)).unwrap();
        let hashes = [page_hash(PageNo(1), &image(1, 1)), 5];
        let sealed = staging.seal(target(8, &hashes), 2, vec![0, 5]).unwrap();
        drop(sealed);
        // Simulate a crash before the truncation, then one after it.
        let (file, cut) = StagingFile::unseal(&incoming_path(&db), ID, size()).unwrap();
        assert!(Incoming::find(&db, ID, size()).unwrap().is_none(), "it is unsealed");
        let cut = cut.unwrap();
        assert!(cut > RECORDS_OFFSET && cut < file.metadata().unwrap().len());
        file.set_len(cut).unwrap();
        drop(file);
        assert!(Incoming::find(&db, ID, size()).unwrap().is_none());
        let staging = StagingFile::open(&db, ID, size()).unwrap();
        assert_eq!(staging.len(), 1, "and what was received isn't sent again");
    }

    #[test]
    fn corruption_and_a_wrong_checksum_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        let mut staging = StagingFile::open(&db, ID, size()).unwrap();
        staging.stage(PageNo(1), &image(1, 1)).unwrap();
        let hashes = [page_hash(PageNo(1), &image(1, 1)), 5];
        assert!(matches!(
            staging.seal(target(8, &[1, 2]), 2, vec![0, 5]),
            Err(DbError::Diverged { index: 8, .. })
        ));
        assert!(!incoming_path(&db).exists(), "pages with a wrong checksum are discarded");
        let mut staging = StagingFile::open(&db, ID, size()).unwrap();
        staging.stage(PageNo(1), &image(1, 1)).unwrap();
        staging.seal(target(8, &hashes), 2, vec![0, 5]).unwrap();
        let good = std::fs::read(incoming_path(&db)).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 4;
            std::fs::write(incoming_path(&db), &bad).unwrap();
            let ok = match Incoming::find(&db, ID, size()) {
                Ok(Some(incoming)) => incoming.check().is_ok(),
                // A file with an invalid header counts as absent.
                Ok(None) => !(0..HEADER_SIZE).contains(&at),
                Err(_) => false,
            };
            // Only unread bytes may change unnoticed: the padding, and the record header that is used for resuming.
            let unread = (HEADER_SIZE..RECORDS_OFFSET as usize + RECORD_HEADER).contains(&at);
            assert_eq!(ok, unread, "byte {at}");
        }
        // Sealed but not installed: the staged pages are kept for the next transfer.
        std::fs::write(incoming_path(&db), &good).unwrap();
        assert_eq!(StagingFile::open(&db, ID, size()).unwrap().len(), 1);
    }
}
