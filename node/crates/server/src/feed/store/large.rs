//! The changes of large rows, which a feed keeps apart from its other changes.
//!
//! An update has the whole row twice, so changing a few bytes of a 6 MB BLOB takes 16 MB, and its insert takes 8 MB even if
//! it has only zeros. Such records would soon displace all others. So they go to files of their own, which can be removed early, and the segment gets a reference. Removing
//! such a file concerns only the readers of its tables.
//!
//! | file | content |
//! |---|---|
//! | `NUMBER.large` | records as in a segment, without a header. `NUMBER` has 16 hexadecimal digits |
//! | `trimmed` | a JSON object: for each table that has lost changes, the entry of the last of them |
//!
//! The order of writes keeps both true after a crash. A record is synced before its reference is written, and `trimmed` is
//! replaced before a file is removed. A restarted node begins a new file, so no record follows a torn one. If a reference
//! leads nowhere all the same, its segment counts as corrupt.

use crate::feed::segment::{FeedRecord, PREFIX, RecordLocation};
use quire_node_util::files::{remove_if_there, replace_file};
use quire_node_util::lock::lock;
use std::collections::{BTreeMap, VecDeque};
use std::fs::{File, create_dir_all, read_dir};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use tracing::warn;

const TRIMMED_FILE: &str = "trimmed";
/// Enough of a record for the name of its table, unless that is unusually long.
const BEGINNING_BYTES: usize = 512;

/// For each table, the entry of its last change.
type LastChanges = BTreeMap<String, u64>;

#[derive(Debug, Default)]
struct LargeFile {
    number: u64,
    bytes: u64,
    tables: LastChanges,
    /// Whether this process has created the file, and so may append to it.
    is_own: bool,
}

impl LargeFile {
    fn last_index(&self) -> u64 {
        self.tables.values().copied().max().unwrap_or_default()
    }
}

/// The large rows of one feed. Only the thread that writes the feeds changes them.
#[derive(Debug)]
pub(in crate::feed) struct LargeRows {
    directory: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Oldest first.
    files: VecDeque<LargeFile>,
    next_number: u64,
    trimmed: LastChanges,
}

/// A record that a reference leads to.
#[derive(Debug)]
pub(in crate::feed) struct LargeRecord {
    file: File,
    offset: u64,
    crc: u32,
    pub(in crate::feed) length: usize,
}

impl LargeRows {
    pub(super) fn new(directory: &Path) -> LargeRows {
        LargeRows { directory: directory.to_owned(), state: Mutex::default() }
    }

    /// Finds the files of a feed whose last transaction is the entry `end`.
    pub(super) fn open(directory: &Path, end: u64) -> io::Result<LargeRows> {
        let mut numbers = Vec::new();
        for entry in read_dir(directory)? {
            let name = entry?.file_name();
            let Some(digits) = name.to_str().and_then(|name| name.strip_suffix(".large")) else { continue };
            numbers.extend(u64::from_str_radix(digits, 16));
        }
        numbers.sort_unstable();
        let large = LargeRows::new(directory);
        let mut state = State::default();
        for number in numbers {
            state.files.push_back(large.scan(number, end)?);
            state.next_number = number.saturating_add(1);
        }
        state.trimmed = match std::fs::read(directory.join(TRIMMED_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => LastChanges::new(),
            content => serde_json::from_slice(&content?)?,
        };
        Ok(LargeRows { state: Mutex::new(state), ..large })
    }

    /// Finds the tables of a file. No reference leads to a torn record, or to one after the entry `end`.
    fn scan(&self, number: u64, end: u64) -> io::Result<LargeFile> {
        let file = File::open(self.path(number))?;
        let mut found = LargeFile { number, bytes: file.metadata()?.len(), ..LargeFile::default() };
        let mut offset = 0;
        while let Some((length, _)) = read_prefix(&file, offset, found.bytes)? {
            let mut record = FeedRecord::parse(read_body(&file, offset, length.min(BEGINNING_BYTES))?);
            if record.is_none() {
                record = FeedRecord::parse(read_body(&file, offset, length)?);
            }
            let Some(record) = record.filter(|record| record.index <= end) else { break };
            found.tables.insert(record.table, record.index);
            offset += (PREFIX + length) as u64;
        }
        Ok(found)
    }

    pub(super) fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number:016x}.large"))
    }

    pub(super) fn bytes(&self) -> u64 {
        lock(&self.state).files.iter().map(|file| file.bytes).sum()
    }

    /// The last entry in the oldest file.
    pub(super) fn end_of_first(&self) -> Option<u64> {
        lock(&self.state).files.front().map(LargeFile::last_index)
    }

    /// The last entry in any file.
    pub(super) fn end_of_last(&self) -> Option<u64> {
        lock(&self.state).files.back().map(LargeFile::last_index)
    }

    /// The last entry that has lost a change which the reader doesn't skip, or 0.
    pub(super) fn trimmed_through(&self, skips: impl Fn(&FeedRecord) -> bool) -> u64 {
        let mut through = 0;
        for (table, index) in &lock(&self.state).trimmed {
            let lost = FeedRecord { index: *index, table: table.clone(), ..FeedRecord::default() };
            if !skips(&lost) {
                through = through.max(*index);
            }
        }
        through
    }

    /// Whether the transaction of this record has already lost a change of the same table.
    pub(super) fn is_trimmed(&self, record: &FeedRecord) -> bool {
        lock(&self.state).trimmed.get(&record.table).is_some_and(|index| *index >= record.index)
    }

    /// Assigns `length` bytes to a record: at the end of the last file, or in a new one if that has `file_bytes`.
    pub(super) fn allocate(&self, record: &FeedRecord, length: u64, file_bytes: u64) -> RecordLocation {
        let mut state = lock(&self.state);
        let can_append = state.files.back().is_some_and(|last| last.is_own && last.bytes < file_bytes);
        let last = if can_append { state.files.pop_back() } else { None };
        let mut file = last.unwrap_or_else(|| {
            let number = state.next_number;
            state.next_number = number.saturating_add(1);
            LargeFile { number, is_own: true, ..LargeFile::default() }
        });
        let location = RecordLocation { file: file.number, offset: file.bytes };
        file.bytes += length;
        file.tables.insert(record.table.clone(), record.index);
        state.files.push_back(file);
        location
    }

    /// Opens the record at a location.
    pub(in crate::feed) fn find(&self, location: RecordLocation) -> io::Result<LargeRecord> {
        let (file, offset) = (File::open(self.path(location.file))?, location.offset);
        let (length, crc) = read_prefix(&file, offset, file.metadata()?.len())?.ok_or_else(corrupt)?;
        Ok(LargeRecord { file, offset, crc, length })
    }

    /// Removes the oldest file. The feed's segments begin after the entry `oldest`.
    pub(super) fn remove_first(&self, oldest: u64) {
        let Some(file) = lock(&self.state).files.pop_front() else { return };
        if file.last_index() > oldest {
            self.record_trimmed(file.tables, oldest);
        }
        let path = self.path(file.number);
        if let Err(error) = remove_if_there(&path) {
            warn!("{}: {error}", path.display());
        }
    }

    /// Records that these changes are lost. Forgets the losses up to the entry `oldest`, where the segments begin.
    pub(super) fn record_trimmed(&self, lost: LastChanges, oldest: u64) {
        let mut state = lock(&self.state);
        for (table, index) in lost {
            let last = state.trimmed.entry(table).or_default();
            *last = index.max(*last);
        }
        state.trimmed.retain(|_, index| *index > oldest);
        let content = serde_json::json!(state.trimmed).to_string();
        drop(state);
        let path = self.directory.join(TRIMMED_FILE);
        let written = create_dir_all(&self.directory).and_then(|()| replace_file(&path, content.as_bytes()));
        // A full disk must not keep files from being removed.
        if let Err(error) = written {
            warn!("{}: {error}", path.display());
        }
    }
}

impl LargeRecord {
    /// Reads the record, which must be that of `reference`.
    pub(in crate::feed) fn read(&self, reference: &FeedRecord) -> io::Result<FeedRecord> {
        let body = read_body(&self.file, self.offset, self.length)?;
        let record = FeedRecord::decode(body, self.crc).ok_or_else(corrupt)?;
        if record.index != reference.index || record.table != reference.table {
            return Err(corrupt());
        }
        Ok(record)
    }
}

fn corrupt() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a file of large rows is corrupt")
}

/// The length and checksum of the record at `offset`, if a file of `file_bytes` has all of it.
fn read_prefix(file: &File, offset: u64, file_bytes: u64) -> io::Result<Option<(usize, u32)>> {
    let Some(left) = file_bytes.saturating_sub(offset).checked_sub(PREFIX as u64) else { return Ok(None) };
    let mut prefix = [0; PREFIX];
    file.read_exact_at(&mut prefix, offset)?;
    let (length, crc) = FeedRecord::prefix(prefix);
    Ok((length as u64 <= left).then_some((length, crc)))
}

/// The first `length` bytes after the prefix of the record at `offset`.
fn read_body(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut body = vec![0; length];
    file.read_exact_at(&mut body, offset + PREFIX as u64)?;
    Ok(body)
}
