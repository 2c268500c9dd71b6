//! The files of one feed: finds the changes after an entry, and tracks the feed's end.
//!
//! Another process may remove, replace or corrupt files. Readers notice when they reach such a file, and the
//! writer at its next sync. All changes up to the end of that file are then discarded.
//!
//! Changes are written immediately, and synced before checkpoints and every second. When the files are opened, an
//! incomplete transaction at the end is truncated; the Raft log still has it.

use super::large::LargeRows;
use crate::feed::segment::{FeedRecord, HEADER, PREFIX, VERSION, header, header_of_version};
use quire_node_core::command::DbId;
use quire_node_util::files::remove_if_there;
use quire_node_util::lock::lock;
use std::collections::VecDeque;
use std::fmt::Display;
use std::fs::{File, read_dir, remove_dir_all};
use std::io::{self, BufReader, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;
use tokio::sync::watch;
use tracing::warn;

/// The progress of a feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FeedEnd {
    /// The entry of the feed's last transaction, or the entry after which an empty feed begins.
    pub(crate) index: u64,
    /// The time of that transaction, in milliseconds since 1970.
    pub(crate) time: u64,
    /// Why the feed has ended, if it has.
    pub(crate) reason: Option<EndReason>,
}

/// Why a feed has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndReason {
    /// The database was dropped by this entry.
    Dropped(u64),
    /// Changes after the feed's last transaction are missing.
    Gap,
}

/// A file of a feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::feed) struct Segment {
    /// The entry after which the file begins.
    pub(in crate::feed) first: u64,
    /// The file's size, up to the end of its last complete transaction.
    pub(in crate::feed) bytes: u64,
}

/// The stored changes of a database, without a gap.
#[derive(Debug)]
pub(crate) struct FeedLog {
    pub(crate) id: DbId,
    pub(super) directory: PathBuf,
    pub(super) files: Mutex<FeedSegments>,
    pub(in crate::feed) large: LargeRows,
    pub(super) end: watch::Sender<FeedEnd>,
    pub(in crate::feed) readers: AtomicUsize,
}

/// Where the changes after an entry are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::feed) enum FeedLookup {
    /// The changes begin in this file. The flag is true if it is the feed's last file.
    In(Segment, bool),
    /// No changes are stored yet.
    Empty,
    /// The changes were removed. The oldest stored changes are those after this entry.
    Gone(u64),
}

#[derive(Debug, Default)]
pub(super) struct FeedSegments {
    /// The entry after which the stored changes begin.
    oldest: u64,
    pub(super) all: VecDeque<Segment>,
}

impl FeedLog {
    fn new(id: DbId, directory: &Path, files: FeedSegments, large: LargeRows, end: FeedEnd) -> FeedLog {
        let (directory, end) = (directory.to_owned(), watch::Sender::new(end));
        FeedLog { id, directory, files: Mutex::new(files), large, end, readers: AtomicUsize::new(0) }
    }

    /// Starts an empty feed after entry `first`, and removes any old files.
    pub(super) fn begin(id: DbId, directory: &Path, first: u64) -> FeedLog {
        let _ = remove_dir_all(directory);
        let files = FeedSegments { oldest: first, all: VecDeque::new() };
        let end = FeedEnd { index: first, time: 0, reason: None };
        FeedLog::new(id, directory, files, LargeRows::new(directory), end)
    }

    /// Finds the changes that were stored before the node last stopped, if there are any.
    pub(super) fn open(id: DbId, directory: &Path) -> io::Result<Option<FeedLog>> {
        let entries = match read_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            entries => entries?,
        };
        let mut all = Vec::new();
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name();
            let name = name.to_str().filter(|name| name.len() == FILE_NAME_LEN);
            let first = name.and_then(|name| u64::from_str_radix(name, 16).ok());
            all.extend(first.map(|first| (first, entry)));
        }
        all.sort_unstable_by_key(|(first, _)| *first);
        let segment = |(first, entry): &(u64, std::fs::DirEntry)| {
            entry.metadata().map(|metadata| Segment { first: *first, bytes: metadata.len() })
        };
        let mut all = all.iter().map(segment).collect::<io::Result<VecDeque<_>>>()?;
        let (Some(oldest), Some(last)) = (all.front().map(|segment| segment.first), all.back_mut()) else {
            return Ok(None);
        };
        let (mut end, bytes) = repair_tail(&path(directory, last.first), id, last.first)?;
        last.bytes = bytes;
        // Times never decrease, even if the node has stopped in the first transaction of a file.
        if bytes == HEADER
            && let Some(previous) = all.iter().nth_back(1)
            && let Ok((earlier, _)) = repair_tail(&path(directory, previous.first), id, previous.first)
        {
            end.time = earlier.time;
        }
        let large = LargeRows::open(directory, end.index)?;
        Ok(Some(FeedLog::new(id, directory, FeedSegments { oldest, all }, large, end)))
    }

    /// The feed's progress.
    pub(crate) fn end(&self) -> FeedEnd {
        *self.end.borrow()
    }

    /// Watches the feed's progress.
    pub(crate) fn watch(&self) -> watch::Receiver<FeedEnd> {
        self.end.subscribe()
    }

    /// The entry after which all changes are stored.
    pub(crate) fn oldest(&self) -> u64 {
        self.oldest_for(|_| false)
    }

    /// The entry after which all changes are stored that a reader doesn't skip.
    pub(in crate::feed) fn oldest_for(&self, skips: impl Fn(&FeedRecord) -> bool) -> u64 {
        self.start_of_segments().max(self.large.trimmed_through(skips))
    }

    /// The entry after which the segments begin.
    pub(super) fn start_of_segments(&self) -> u64 {
        lock(&self.files).oldest
    }

    pub(super) fn bytes(&self) -> u64 {
        self.segment_bytes() + self.large.bytes()
    }

    pub(super) fn segment_bytes(&self) -> u64 {
        lock(&self.files).all.iter().map(|segment| segment.bytes).sum()
    }

    /// Where the segments would begin without the oldest one.
    pub(super) fn oldest_after_trim(&self) -> u64 {
        lock(&self.files).all.get(1).map_or(self.end().index, |segment| segment.first)
    }

    /// Removes the oldest segment.
    pub(super) fn remove_first(&self, files: &mut FeedSegments) {
        let Some(oldest) = files.all.pop_front() else { return };
        files.oldest = files.all.front().map_or(self.end().index, |segment| segment.first);
        let path = path(&self.directory, oldest.first);
        let _ = remove_if_there(&path).inspect_err(|error| warn!("{}: {error}", path.display()));
    }

    /// Removes the files of large rows whose segments are gone.
    pub(super) fn remove_unreferenced(&self) {
        let oldest = self.start_of_segments();
        while self.large.end_of_first().is_some_and(|end| end <= oldest) {
            self.large.remove_first(oldest);
        }
    }

    /// Removes a missing or corrupt file from the feed, together with all earlier files. If that file is the last one,
    /// the feed restarts.
    pub(in crate::feed) fn discard_through(&self, first: u64, why: &dyn Display) {
        let mut files = lock(&self.files);
        // A file that isn't listed has been trimmed already.
        let Some(at) = files.all.iter().position(|segment| segment.first == first) else { return };
        warn!(
            "{}: {why}; discarding the changes up to the end of this file",
            path(&self.directory, first).display()
        );
        if at + 1 < files.all.len() {
            (0..=at).for_each(|_| self.remove_first(&mut files));
        } else {
            drop(files);
            self.end_with(EndReason::Gap);
        }
    }

    /// Finds the changes after an entry.
    pub(in crate::feed) fn after(&self, index: u64) -> FeedLookup {
        let files = lock(&self.files);
        match files.all.iter().rposition(|segment| segment.first <= index) {
            _ if index < files.oldest => FeedLookup::Gone(files.oldest),
            Some(at) => FeedLookup::In(files.all[at], at + 1 == files.all.len()),
            None => FeedLookup::Empty,
        }
    }

    pub(in crate::feed) fn open_file(&self, segment: Segment) -> io::Result<File> {
        File::open(path(&self.directory, segment.first))
    }

    pub(super) fn end_with(&self, reason: EndReason) {
        self.end.send_modify(|end| end.reason = Some(reason));
    }
}

/// Hexadecimal digits in a file name.
const FILE_NAME_LEN: usize = 16;

pub(super) fn path(directory: &Path, first: u64) -> PathBuf {
    directory.join(format!("{first:016x}"))
}

/// Truncates an incomplete transaction in a feed's last file, and returns the feed's end and the file's new length.
fn repair_tail(path: &Path, id: DbId, first: u64) -> io::Result<(FeedEnd, u64)> {
    let file = File::options().read(true).write(true).open(path)?;
    let length = file.metadata()?.len();
    let mut end = (FeedEnd { index: first, time: 0, reason: None }, HEADER);
    let mut from = BufReader::new(&file);
    let mut head = vec![0; HEADER as usize];
    if length < HEADER {
        // The node stopped before it had written the new file's header.
        (&file).write_all(&header(id.0, first))?;
        return Ok(end);
    }
    from.read_exact(&mut head)?;
    if (1..VERSION).any(|version| head == header_of_version(version, id.0, first)) {
        // Upgrade the header before appending records of this version, which earlier versions would misread.
        file.write_all_at(&header(id.0, first), 0)?;
        file.sync_data()?;
    } else if head != header(id.0, first) {
        let why =
            "invalid header in the feed's last file: it is corrupt, or another version of Quire wrote it";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    let mut at = HEADER;
    while let Some((record, length)) = read_record(&mut from, length - at)? {
        at += length;
        if !record.more {
            end = (FeedEnd { index: record.index, time: record.time, reason: None }, at);
        }
    }
    file.set_len(end.1)?;
    Ok(end)
}

/// The next record and its length, if it is complete; `left` is the number of remaining bytes.
pub(crate) fn read_record(from: &mut impl io::Read, left: u64) -> io::Result<Option<(FeedRecord, u64)>> {
    let mut prefix = [0; PREFIX];
    if left < PREFIX as u64 {
        return Ok(None);
    }
    from.read_exact(&mut prefix)?;
    let (length, crc) = FeedRecord::prefix(prefix);
    if left - (PREFIX as u64) < length as u64 {
        return Ok(None);
    }
    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes)?;
    Ok(FeedRecord::decode(bytes, crc).map(|record| (record, (PREFIX + length) as u64)))
}
