//! The side file `NAME.db-quire` holds this node's metadata about a database. Little-endian; each record ends in the
//! crc32 of the bytes before it.
//!
//! ```text
//!     0  header, 40 bytes     "QUIRESID", u32 version 3, u32 page size, u64 database id,
//!                             12 × 0, u32 crc32
//!   512  durable slot 0       u64 sequence, u64 term, u64 leader and u64 index of the durable entry,
//!  1024  durable slot 1       u64 target, u64 checksum, u32 pages; the stamp of the database file: u64 size,
//!                             u64 ctime (ns, with bit 63 set; without it, the mtime), u32 change counter,
//!                             u64 mtime, u64 inode, u64 mtime of the gate file; u32 mark, u64 base,
//!                             u64 proposed checksum, u32 crc32                          (120 bytes)
//!  1536  scrub mark           u32 next page to scrub, u32 0, u64 seconds since 1970 when the last scrub of all
//!                             pages ended, u32 crc32; if invalid, no scrub has ended     (20 bytes)
//!  2048  16 publications      u64 sequence, u64 index, u64 base, [u8;16] transaction id, [u8;8] salts,
//!        of 128 bytes         u32 frame, u32 seen, u32 crc32                           (60 bytes)
//!  4096  page hashes          u64 for each page
//! ```
//!
//! A durable slot is stored at its sequence modulo 2, a publication at its sequence modulo 16. The valid durable slot
//! with the higher sequence counts. It records that the database *file* holds everything up to `index`, and that the
//! page hashes describe that state, except for pages that later entries write. While a checkpoint runs, `target` is the
//! entry that it copies up to: after a crash the file may hold pages of entries up to there, so the node must replay
//! them before it serves the database. The stamp ([`super::stamp`]) shows whether another program has changed the file.
//! The mark is 0 for none, 1 for a corrupt file, 2 for an unresolved offline change, and 3 for an offline change that
//! has been proposed; a base of 0 means unknown.
//!
//! In version 2, a slot ends with its crc32 after the change counter (76 bytes). Such a file is upgraded in place when
//! its first slot is written: the header first, synced. So a version 3 file may have slots of either length.
//!
//! Slots and hashes are synced. Publications are not, as they matter only until the next reboot. Nor is the scrub mark:
//! losing it only makes the scrub reread some pages. In a void publication (frame all 1s), only the index is
//! meaningful.

use super::stamp::FileMark;
pub use super::stamp::Stamp;
use crate::db::DbError;
use quire_node_core::command::DbId;
use quire_node_core::recovery::Publication;
use quire_node_util::files::beside;
use quire_raft::LogPosition;
use quire_vfs::format::checksum::{DbChecksum, PageHashes};
use quire_vfs::format::transaction::TxnId;
use quire_vfs::format::wal::Salts;
use quire_vfs::format::{FormatError, FrameNo, PageNo, PageSize, VersionError};
use std::fs::{File, OpenOptions};
use std::io::Read as _;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 8] = b"QUIRESID";
const VERSION: u32 = 3;
/// The oldest version that is read.
const VERSION_2: u32 = 2;
const HEADER_SIZE: usize = 40;
const SLOT_OFFSETS: [u64; 2] = [512, 1024];
const SLOT_SIZE: usize = 120;
const SLOT_SIZE_V2: usize = 76;
const SCRUB_OFFSET: u64 = 1536;
const SCRUB_SIZE: usize = 20;
const RING_OFFSET: u64 = 2048;
const RING_STRIDE: u64 = 128;
const RING_RECORD_SIZE: usize = 60;
/// How many publications are recorded.
pub(crate) const RING_LEN: u64 = 16;
const HASHES_OFFSET: u64 = 4096;
const _: () = assert!(RING_OFFSET + RING_STRIDE * RING_LEN == HASHES_OFFSET);
const _: () = assert!(
    SCRUB_OFFSET + SCRUB_SIZE as u64 <= RING_OFFSET && SCRUB_OFFSET >= SLOT_OFFSETS[1] + SLOT_SIZE as u64
);

/// The state that a checkpoint has made durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Durable {
    /// The last entry in the database file.
    pub position: LogPosition,
    /// The entry up to which a checkpoint may have begun to copy.
    pub target: u64,
    /// The database's checksum at `position`.
    pub checksum: DbChecksum,
    /// The database's size in pages at `position`.
    pub pages: u32,
    /// The database file's stamp at that time.
    pub stamp: Stamp,
}

impl Durable {
    /// The durable state that `hashes` describe, with a blank stamp.
    pub(crate) fn of(position: LogPosition, target: u64, hashes: &PageHashes) -> Durable {
        let (checksum, pages) = (hashes.checksum(), hashes.len());
        Durable { position, target, checksum, pages, stamp: Stamp::default() }
    }

    /// Whether the file had exactly this state when its stamp was taken.
    pub(crate) fn is_exact(&self) -> bool {
        self.target == self.position.index && self.stamp.is_clean()
    }
}

/// A recorded publication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    /// The log index, the WAL's salts, the commit frame, and whether the publication was seen in the wal-index.
    pub publication: Publication,
    /// The transaction's base: the database's last entry when it was written.
    pub base: u64,
    /// The transaction's id.
    pub txn: TxnId,
}

/// The progress of the background scrub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScrubMark {
    /// The next page to scrub; `None` between scrubs.
    pub next: Option<PageNo>,
    /// When the last scrub ended, in seconds since 1970; 0: never.
    pub ended: u64,
}

/// A database's side file, open for writing.
#[derive(Debug)]
pub struct SideFile {
    path: PathBuf,
    file: File,
    /// For a version 2 file, the new header to write before the first version 3 slot.
    upgrade: Option<[u8; HEADER_SIZE]>,
    slot_sequence: u64,
    ring_sequence: u64,
}

/// The contents of a side file.
#[derive(Debug)]
pub struct Contents {
    /// The newest durable slot.
    pub durable: Durable,
    /// The publications on record, oldest first.
    pub records: Vec<Record>,
    pub(crate) scrub: ScrubMark,
    /// The page hashes, one for each page of the durable state.
    pub(crate) hashes: PageHashes,
}

/// The path of the side file of the database at this path.
pub fn side_path(database: &Path) -> PathBuf {
    beside(database, "-quire")
}

fn seal(record: &mut [u8]) {
    let at = record.len() - 4;
    let crc = crc32fast::hash(&record[..at]);
    record[at..].copy_from_slice(&crc.to_le_bytes());
}

fn is_sealed(record: &[u8]) -> bool {
    let at = record.len() - 4;
    crc32fast::hash(&record[..at]).to_le_bytes() == record[at..]
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..).and_then(|b| b.first_chunk::<8>()).map_or(0, |b| u64::from_le_bytes(*b))
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(|b| b.first_chunk::<4>()).map_or(0, |b| u32::from_le_bytes(*b))
}

fn encode_header(id: DbId, page_size: PageSize) -> [u8; HEADER_SIZE] {
    let mut out = [0; HEADER_SIZE];
    out[..8].copy_from_slice(MAGIC);
    out[8..12].copy_from_slice(&VERSION.to_le_bytes());
    out[12..16].copy_from_slice(&page_size.get().to_le_bytes());
    out[16..24].copy_from_slice(&id.0.to_le_bytes());
    seal(&mut out);
    out
}

/// Refuses a version that this build doesn't read.
fn check_version(path: &Path, bytes: &[u8]) -> Result<(), DbError> {
    let supported = if u32_at(bytes, 8) == VERSION_2 { VERSION_2 } else { VERSION };
    VersionError::check("side file", bytes, MAGIC, supported).map_err(DbError::version(path))
}

fn decode_header(bytes: &[u8]) -> Result<(DbId, PageSize), FormatError> {
    let err = |offset, reason: String| FormatError { what: "side file header", offset, reason };
    if bytes.len() < HEADER_SIZE {
        return Err(err(bytes.len() as u64, "the file is too short".into()));
    }
    if &bytes[..8] != MAGIC {
        return Err(err(0, "this is not a Quire side file".into()));
    }
    if !(VERSION_2..=VERSION).contains(&u32_at(bytes, 8)) {
        return Err(err(8, format!("version {}, this build reads {VERSION}", u32_at(bytes, 8))));
    }
    if !is_sealed(&bytes[..HEADER_SIZE]) {
        return Err(err(36, "crc32 does not match".into()));
    }
    let page_size = PageSize::new(u32_at(bytes, 12)).ok_or_else(|| err(12, "invalid page size".into()))?;
    Ok((DbId(u64_at(bytes, 16)), page_size))
}

fn encode_slot(sequence: u64, durable: &Durable) -> [u8; SLOT_SIZE] {
    let mut out = [0; SLOT_SIZE];
    let p = durable.position;
    let words = [sequence, p.term, p.leader, p.index, durable.target, durable.checksum.0];
    for (chunk, word) in out.chunks_exact_mut(8).zip(words) {
        chunk.copy_from_slice(&word.to_le_bytes());
    }
    out[48..52].copy_from_slice(&durable.pages.to_le_bytes());
    out[52..60].copy_from_slice(&durable.stamp.size.to_le_bytes());
    out[60..68].copy_from_slice(&durable.stamp.changed.to_le_bytes());
    out[68..72].copy_from_slice(&durable.stamp.counter.to_le_bytes());
    out[72..80].copy_from_slice(&durable.stamp.modified.to_le_bytes());
    out[80..88].copy_from_slice(&durable.stamp.inode.to_le_bytes());
    out[88..96].copy_from_slice(&durable.stamp.gate.to_le_bytes());
    let (mark, base, proposed): (u32, _, _) = match durable.stamp.mark {
        None => (0, None, 0),
        Some(FileMark::Corrupt) => (1, None, 0),
        Some(FileMark::Changed { base, proposed: None }) => (2, base, 0),
        Some(FileMark::Changed { base, proposed: Some(proposed) }) => (3, base, proposed.0),
    };
    out[96..100].copy_from_slice(&mark.to_le_bytes());
    out[100..108].copy_from_slice(&base.unwrap_or(0).to_le_bytes());
    out[108..116].copy_from_slice(&proposed.to_le_bytes());
    seal(&mut out);
    out
}

fn decode_slot(bytes: &[u8]) -> Option<(u64, Durable)> {
    let sealed = |size| bytes.get(..size).filter(|b: &&[u8]| is_sealed(b) && u64_at(b, 0) > 0);
    // Fields that a slot of version 2 lacks are read as 0.
    let bytes = sealed(SLOT_SIZE).or_else(|| sealed(SLOT_SIZE_V2))?;
    let position =
        LogPosition { term: u64_at(bytes, 8), leader: u64_at(bytes, 16), index: u64_at(bytes, 24) };
    let (target, checksum) = (u64_at(bytes, 32), DbChecksum(u64_at(bytes, 40)));
    let base = Some(u64_at(bytes, 100)).filter(|base| *base > 0);
    let mut stamp = Stamp {
        size: u64_at(bytes, 52),
        changed: u64_at(bytes, 60),
        counter: u32_at(bytes, 68),
        modified: u64_at(bytes, 72),
        inode: u64_at(bytes, 80),
        gate: u64_at(bytes, 88),
        mark: match u32_at(bytes, 96) {
            0 => None,
            2 => Some(FileMark::Changed { base, proposed: None }),
            3 => Some(FileMark::Changed { base, proposed: Some(DbChecksum(u64_at(bytes, 108))) }),
            _ => Some(FileMark::Corrupt),
        },
    };
    if bytes.len() == SLOT_SIZE_V2 {
        if stamp.is_blank() && stamp.changed > 0 {
            // Version 2 recorded both unresolved changes and corruption this way.
            stamp =
                Stamp { mark: Some(FileMark::Changed { base: None, proposed: None }), ..Stamp::default() };
        } else if target != position.index {
            // Version 2 kept the stamp while a checkpoint wrote the file.
            stamp = Stamp::default();
        }
    }
    Some((u64_at(bytes, 0), Durable { position, target, checksum, pages: u32_at(bytes, 48), stamp }))
}

fn encode_record(sequence: u64, record: &Record) -> [u8; RING_RECORD_SIZE] {
    let mut out = [0; RING_RECORD_SIZE];
    out[0..8].copy_from_slice(&sequence.to_le_bytes());
    out[8..16].copy_from_slice(&record.publication.index.to_le_bytes());
    out[16..24].copy_from_slice(&record.base.to_le_bytes());
    out[24..40].copy_from_slice(&record.txn.0);
    out[40..48].copy_from_slice(&record.publication.salts.0);
    out[48..52].copy_from_slice(&record.publication.frame.0.to_le_bytes());
    out[52..56].copy_from_slice(&u32::from(record.publication.seen).to_le_bytes());
    seal(&mut out);
    out
}

fn decode_record(bytes: &[u8]) -> Option<(u64, Record)> {
    let bytes = bytes.get(..RING_RECORD_SIZE).filter(|b| is_sealed(b) && u64_at(b, 0) > 0)?;
    let (mut txn, mut salts) = (TxnId::default(), Salts::default());
    txn.0.copy_from_slice(&bytes[24..40]);
    salts.0.copy_from_slice(&bytes[40..48]);
    let publication = Publication {
        index: u64_at(bytes, 8),
        salts,
        frame: FrameNo(u32_at(bytes, 48)),
        seen: u32_at(bytes, 52) != 0,
    };
    Some((u64_at(bytes, 0), Record { publication, base: u64_at(bytes, 16), txn }))
}

fn encode_scrub(mark: ScrubMark) -> [u8; SCRUB_SIZE] {
    let mut out = [0; SCRUB_SIZE];
    out[0..4].copy_from_slice(&mark.next.map_or(0, |page| page.0).to_le_bytes());
    out[8..16].copy_from_slice(&mark.ended.to_le_bytes());
    seal(&mut out);
    out
}

fn decode_scrub(bytes: &[u8]) -> ScrubMark {
    match bytes.get(..SCRUB_SIZE).filter(|b| is_sealed(b)) {
        Some(bytes) => {
            let next = Some(PageNo(u32_at(bytes, 0))).filter(|page| page.0 > 0);
            ScrubMark { next, ended: u64_at(bytes, 8) }
        }
        None => ScrubMark::default(),
    }
}

impl SideFile {
    /// Atomically creates and syncs the side file of a new database; its existence marks the database as created. The
    /// caller syncs the directory.
    pub(crate) fn create(
        database: &Path,
        id: DbId,
        durable: &Durable,
        hashes: &PageHashes,
    ) -> Result<SideFile, DbError> {
        let path = side_path(database);
        let new = beside(&path, "-new");
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&new);
        let file = file.map_err(DbError::io(&path, "creating it"))?;
        let mut image = vec![0; HASHES_OFFSET as usize];
        image[..HEADER_SIZE].copy_from_slice(&encode_header(id, hashes.page_size()));
        let slot = SLOT_OFFSETS[1] as usize;
        image[slot..slot + SLOT_SIZE].copy_from_slice(&encode_slot(1, durable));
        image.extend(hashes.as_slice().iter().flat_map(|hash| hash.to_le_bytes()));
        file.write_all_at(&image, 0).map_err(DbError::io(&path, "writing it"))?;
        file.sync_all().map_err(DbError::io(&path, "syncing it"))?;
        std::fs::rename(&new, &path).map_err(DbError::io(&path, "creating it"))?;
        Ok(SideFile { path, file, upgrade: None, slot_sequence: 1, ring_sequence: 0 })
    }

    /// Returns the id and page size in a side file, or `None` if the file is missing or empty. Up to version 0.1.0, a
    /// power cut during creation could leave an empty file.
    pub fn identify(database: &Path) -> Result<Option<(DbId, PageSize)>, DbError> {
        let path = side_path(database);
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(DbError::io(&path, "opening it")(error)),
        };
        let mut header = Vec::new();
        let read = file.take(HEADER_SIZE as u64).read_to_end(&mut header);
        read.map_err(DbError::io(&path, "reading it"))?;
        if header.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        check_version(&path, &header)?;
        decode_header(&header).map(Some).map_err(|error| DbError::Format { path, error })
    }

    /// Opens and reads the side file of the database at this path. Fails if it is missing, is corrupt, has an
    /// unsupported version, or has another id or page size.
    pub fn open(database: &Path, id: DbId, page_size: PageSize) -> Result<(SideFile, Contents), DbError> {
        let path = side_path(database);
        let file = OpenOptions::new().read(true).write(true).open(&path);
        let file = file.map_err(DbError::io(&path, "opening it"))?;
        let bytes = std::fs::read(&path).map_err(DbError::io(&path, "reading it"))?;
        check_version(&path, &bytes)?;
        let contents = decode(&bytes, id, page_size);
        let (slot_sequence, ring_sequence, contents) =
            contents.map_err(|error| DbError::Format { path: path.clone(), error })?;
        let upgrade = (u32_at(&bytes, 8) == VERSION_2).then(|| encode_header(id, page_size));
        Ok((SideFile { path, file, upgrade, slot_sequence, ring_sequence }, contents))
    }

    /// Records the progress of the background scrub; not synced.
    pub(crate) fn set_scrub_mark(&self, mark: ScrubMark) -> Result<(), DbError> {
        let written = self.file.write_all_at(&encode_scrub(mark), SCRUB_OFFSET);
        written.map_err(DbError::io(&self.path, "recording the scrub's progress"))
    }

    /// The newest durable slot, the last entry with a recorded publication (0: none), and the scrub mark,
    /// without reading the hashes.
    pub(crate) fn read_summary(
        database: &Path,
        id: DbId,
        page_size: PageSize,
    ) -> Result<(Durable, u64, ScrubMark), DbError> {
        let path = side_path(database);
        let file = File::open(&path).map_err(DbError::io(&path, "opening it"))?;
        let mut bytes = Vec::new();
        file.take(HASHES_OFFSET).read_to_end(&mut bytes).map_err(DbError::io(&path, "reading it"))?;
        check_version(&path, &bytes)?;
        let fixed = decode_fixed(&bytes, id, page_size);
        let FixedPart { durable, records, scrub, .. } =
            fixed.map_err(|error| DbError::Format { path, error })?;
        Ok((durable, records.last().map_or(0, |(_, record)| record.publication.index), scrub))
    }

    /// Writes a durable slot and syncs the file, including any hashes written earlier.
    pub(crate) fn set_durable(&mut self, durable: &Durable) -> Result<(), DbError> {
        if let Some(header) = self.upgrade {
            // Upgrade the header first, or an older build would skip the new slot as torn, and trust the previous slot.
            self.file.write_all_at(&header, 0).map_err(DbError::io(&self.path, "upgrading it"))?;
            self.sync()?;
            self.upgrade = None;
        }
        let sequence = self.slot_sequence + 1;
        let at = SLOT_OFFSETS[(sequence % 2) as usize];
        let slot = encode_slot(sequence, durable);
        self.file.write_all_at(&slot, at).map_err(DbError::io(&self.path, "writing it"))?;
        self.sync()?;
        self.slot_sequence = sequence;
        Ok(())
    }

    /// Writes page hashes, and syncs them before the slot that refers to them is written: a power cut may persist only
    /// the later of two unsynced writes.
    pub(crate) fn write_hashes(&self, hashes: &[(PageNo, u64)]) -> Result<(), DbError> {
        for range in hashes.chunk_by(|a, b| b.0.0 == a.0.0 + 1) {
            let bytes: Vec<u8> = range.iter().flat_map(|(_, hash)| hash.to_le_bytes()).collect();
            let at = HASHES_OFFSET + 8 * (u64::from(range[0].0.0) - 1);
            self.file.write_all_at(&bytes, at).map_err(DbError::io(&self.path, "writing hashes"))?;
        }
        self.sync()
    }

    pub(crate) fn read_hash(&self, page: PageNo) -> Result<u64, DbError> {
        let mut hash = [0; 8];
        let at = HASHES_OFFSET + 8 * (u64::from(page.0).saturating_sub(1));
        self.file.read_exact_at(&mut hash, at).map_err(DbError::io(&self.path, "reading a hash"))?;
        Ok(u64::from_le_bytes(hash))
    }

    fn sync(&self) -> Result<(), DbError> {
        self.file.sync_data().map_err(DbError::io(&self.path, "syncing it"))
    }

    /// Makes all recorded publications void, oldest first (see [`quire_node_core::recovery`]); not synced.
    pub(crate) fn void(&mut self, records: &[Record]) -> Result<(), DbError> {
        let Some(newest) = records.last() else { return Ok(()) };
        // Overwrites the entire ring, so that no other record is left.
        for record in records.iter().chain(std::iter::repeat(newest)).take(RING_LEN as usize) {
            self.record(&Record { publication: record.publication.void(), ..*record })?;
        }
        Ok(())
    }

    /// Records a publication before it happens; not synced.
    pub(crate) fn record(&mut self, record: &Record) -> Result<(), DbError> {
        self.ring_sequence += 1;
        self.write_record(record)
    }

    /// Marks the newest publication as seen; not synced.
    pub(crate) fn mark_seen(&mut self, record: &Record) -> Result<(), DbError> {
        let publication = Publication { seen: true, ..record.publication };
        self.write_record(&Record { publication, ..*record })
    }

    fn write_record(&self, record: &Record) -> Result<(), DbError> {
        let at = RING_OFFSET + RING_STRIDE * (self.ring_sequence % RING_LEN);
        let bytes = encode_record(self.ring_sequence, record);
        self.file.write_all_at(&bytes, at).map_err(DbError::io(&self.path, "recording a publication"))
    }
}

/// The fixed-size part of a side file: everything before the page hashes.
struct FixedPart {
    slot_sequence: u64,
    durable: Durable,
    /// Oldest first, each with its sequence.
    records: Vec<(u64, Record)>,
    scrub: ScrubMark,
}

fn decode_fixed(bytes: &[u8], id: DbId, page_size: PageSize) -> Result<FixedPart, FormatError> {
    let err = |offset: u64, reason: String| FormatError { what: "side file", offset, reason };
    let (found_id, found_size) = decode_header(bytes)?;
    if (found_id, found_size) != (id, page_size) {
        let reason = format!("it belongs to database {found_id} with pages of {found_size} bytes");
        return Err(err(12, format!("{reason}, not to {id} with {page_size}")));
    }
    let slots = SLOT_OFFSETS.iter().filter_map(|&at| decode_slot(bytes.get(at as usize..)?));
    let (slot_sequence, durable) = slots
        .max_by_key(|(sequence, _)| *sequence)
        .ok_or_else(|| err(SLOT_OFFSETS[0], "neither durable slot is valid".into()))?;
    let mut records: Vec<_> = (0..RING_LEN)
        .filter_map(|n| decode_record(bytes.get((RING_OFFSET + n * RING_STRIDE) as usize..)?))
        .collect();
    records.sort_by_key(|(sequence, _)| *sequence);
    let scrub = decode_scrub(bytes.get(SCRUB_OFFSET as usize..).unwrap_or_default());
    Ok(FixedPart { slot_sequence, durable, records, scrub })
}

/// Decodes an entire side file. Returns the sequences of the durable slot and of the newest record, and the contents.
pub(crate) fn decode(
    bytes: &[u8],
    id: DbId,
    page_size: PageSize,
) -> Result<(u64, u64, Contents), FormatError> {
    let err = |offset: u64, reason: String| FormatError { what: "side file", offset, reason };
    let FixedPart { slot_sequence, durable, records, scrub } = decode_fixed(bytes, id, page_size)?;
    let ring_sequence = records.last().map_or(0, |(sequence, _)| *sequence);
    let end = (HASHES_OFFSET + 8 * u64::from(durable.pages)) as usize;
    let array = bytes.get(HASHES_OFFSET as usize..end);
    let array = array
        .ok_or_else(|| err(bytes.len() as u64, format!("too short for its {} page hashes", durable.pages)))?;
    let hashes = PageHashes::from_hashes(page_size, array.chunks_exact(8).map(|c| u64_at(c, 0)).collect());
    if durable.target == durable.position.index && hashes.checksum() != durable.checksum {
        let reason = format!(
            "the checksum of its page hashes is {}, but the last checkpoint recorded {}",
            hashes.checksum(),
            durable.checksum
        );
        return Err(err(HASHES_OFFSET, reason));
    }
    let records = records.into_iter().map(|(_, record)| record).collect();
    Ok((slot_sequence, ring_sequence, Contents { durable, records, scrub, hashes }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn durable(index: u64, hashes: &PageHashes) -> Durable {
        let position = LogPosition { term: 2, leader: 1, index };
        let stamp = Stamp {
            size: index * 4096,
            changed: 1 << 60,
            counter: 7,
            modified: 5,
            inode: 6,
            gate: 3,
            mark: None,
        };
        Durable { position, target: index, checksum: hashes.checksum(), pages: hashes.len(), stamp }
    }

    fn record(index: u64) -> Record {
        let publication =
            Publication { index, salts: Salts([3; 8]), frame: FrameNo(index as u32), seen: false };
        Record { publication, base: index - 1, txn: TxnId([index as u8; 16]) }
    }

    #[test]
    fn marks_are_read_as_they_were_written() {
        let hashes = PageHashes::from_hashes(PageSize::DEFAULT, vec![1]);
        let changed = |base, proposed| Some(FileMark::Changed { base, proposed });
        let proposed = changed(Some(4), Some(DbChecksum(0)));
        for mark in [None, Some(FileMark::Corrupt), changed(None, None), changed(Some(4), None), proposed] {
            let mut durable = durable(4, &hashes);
            durable.stamp.mark = mark;
            assert_eq!(decode_slot(&encode_slot(7, &durable)), Some((7, durable)));
        }
    }

    #[test]
    fn stamps_of_version_2_prove_nothing_during_a_checkpoint_or_a_takeover() {
        let settled = durable(4, &PageHashes::from_hashes(PageSize::DEFAULT, vec![1]));
        let read = |durable: Durable| {
            let mut slot = encode_slot(1, &durable)[..SLOT_SIZE_V2].to_vec();
            seal(&mut slot);
            slot.resize(SLOT_SIZE, 0);
            decode_slot(&slot).unwrap().1.stamp
        };
        assert_eq!(read(settled), Stamp { modified: 0, inode: 0, gate: 0, ..settled.stamp });
        assert_eq!(read(Durable { target: 5, ..settled }), Stamp::default());
        let takeover = read(Durable { stamp: Stamp { changed: 4, ..Stamp::default() }, ..settled });
        assert_eq!(takeover.mark, Some(FileMark::Changed { base: None, proposed: None }));
    }

    #[test]
    fn void_records_leave_no_others() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        let (id, size) = (DbId(9), PageSize::DEFAULT);
        let hashes = PageHashes::from_hashes(size, vec![1, 2, 3]);
        let mut file = SideFile::create(&db, id, &durable(4, &hashes), &hashes).unwrap();
        for count in [0, 3, 40] {
            for index in 0..count {
                file.record(&record(10 + index)).unwrap();
                file.mark_seen(&record(10 + index)).unwrap();
            }
            let (_, Contents { records, .. }) = SideFile::open(&db, id, size).unwrap();
            file.void(&records).unwrap();
            let (_, Contents { records, .. }) = SideFile::open(&db, id, size).unwrap();
            assert!(records.iter().all(|record| record.publication.is_void()));
            let newest = records.iter().map(|record| record.publication.index).max();
            assert_eq!(newest, (count > 0).then(|| 9 + count), "what was committed is still known");
        }
    }

    /// A power cut during a database's creation must not leave a side file that keeps the node from starting.
    #[test]
    fn a_side_file_is_created_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        let (id, size) = (DbId(9), PageSize::DEFAULT);
        for left in [vec![], vec![0; 4096]] {
            std::fs::write(side_path(&db), &left).unwrap();
            assert_eq!(SideFile::identify(&db).unwrap(), None);
        }
        std::fs::remove_file(side_path(&db)).unwrap();
        let hashes = PageHashes::from_hashes(size, vec![1]);
        // A directory at the temporary file's path makes the creation fail.
        let new = dir.path().join("a.db-quire-new");
        std::fs::create_dir(&new).unwrap();
        assert!(SideFile::create(&db, id, &durable(4, &hashes), &hashes).is_err());
        assert!(!side_path(&db).exists());
        std::fs::remove_dir(&new).unwrap();
        SideFile::create(&db, id, &durable(4, &hashes), &hashes).unwrap();
        assert!(side_path(&db).exists() && !new.exists());
    }

    #[test]
    fn what_is_written_is_read_and_corruption_is_refused_with_its_offset() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        assert_eq!(SideFile::identify(&db).unwrap(), None);
        let (id, size) = (DbId(9), PageSize::DEFAULT);
        let hashes = PageHashes::from_hashes(size, vec![1, 2, 3]);
        let mut file = SideFile::create(&db, id, &durable(4, &hashes), &hashes).unwrap();
        assert_eq!(SideFile::identify(&db).unwrap(), Some((id, size)));
        for index in 5..30 {
            file.record(&record(index)).unwrap();
            if index < 29 {
                file.mark_seen(&record(index)).unwrap();
            }
        }
        let grown = PageHashes::from_hashes(size, vec![1, 7, 8, 9]);
        file.write_hashes(&[(PageNo(2), 7), (PageNo(3), 8), (PageNo(4), 9)]).unwrap();
        assert_eq!(SideFile::read_summary(&db, id, size).unwrap().2, ScrubMark::default());
        let mark = ScrubMark { next: Some(PageNo(3)), ended: 1 << 40 };
        file.set_scrub_mark(mark).unwrap();
        file.set_durable(&durable(20, &grown)).unwrap();
        drop(file);

        assert_eq!(SideFile::read_summary(&db, id, size).unwrap(), (durable(20, &grown), 29, mark));
        assert!(SideFile::read_summary(&db, DbId(8), size).is_err());
        let (mut file, contents) = SideFile::open(&db, id, size).unwrap();
        assert_eq!(contents.durable, durable(20, &grown));
        assert_eq!(contents.scrub, mark);
        assert_eq!(contents.hashes.as_slice(), grown.as_slice());
        let indexes: Vec<_> = contents.records.iter().map(|r| r.publication.index).collect();
        assert_eq!(indexes, (14..30).collect::<Vec<_>>());
        let seen = contents.records.iter().filter(|r| r.publication.seen).count();
        assert_eq!(seen, 15, "all but the last");
        file.record(&record(30)).unwrap();
        drop(file);

        // A flipped bit is reported at the offset of the magic, the header's crc32, or the page hashes.
        let path = side_path(&db);
        let good = std::fs::read(&path).unwrap();
        for (at, offset) in [(0usize, 0u64), (20, 36), (4096 + 8, 4096)] {
            let mut bad = good.clone();
            bad[at] ^= 0x40;
            std::fs::write(&path, &bad).unwrap();
            match SideFile::open(&db, id, size) {
                Err(DbError::Format { error, .. }) => assert_eq!(error.offset, offset, "{error}"),
                other => panic!("byte {at}: {other:?}"),
            }
        }
        let mut newer = good.clone();
        newer[8] += 1;
        std::fs::write(&path, &newer).unwrap();
        for refused in [SideFile::open(&db, id, size).map(drop), SideFile::identify(&db).map(drop)] {
            let why = refused.unwrap_err().to_string();
            assert!(why.contains("a.db-quire: the side file has version 4"), "{why}");
            assert!(why.contains("reads version 3: a newer Quire"), "{why}");
        }
        // A torn scrub mark is ignored.
        let mut bad = good.clone();
        bad[1536 + 8] ^= 1;
        std::fs::write(&path, &bad).unwrap();
        assert_eq!(SideFile::open(&db, id, size).unwrap().1.scrub, ScrubMark::default());
        let mut bad = good.clone();
        bad[512] ^= 1;
        bad[1024] ^= 1;
        std::fs::write(&path, &bad).unwrap();
        assert!(SideFile::open(&db, id, size).is_err());
        for cut in [0, 39, 600, 4096, good.len() - 1] {
            std::fs::write(&path, &good[..cut]).unwrap();
            assert!(SideFile::open(&db, id, size).is_err(), "cut at {cut}");
        }
        std::fs::write(&path, &good).unwrap();
        assert!(SideFile::open(&db, DbId(8), size).is_err());
        assert!(SideFile::open(&db, id, size).is_ok());
    }
}
