//! Writes the files of a feed, and detects when another process removes or replaces them.
//!
//! A segment ends with a transaction. One that doesn't fit into the buffer begins a new segment, so that all earlier
//! changes can make room for it.

use super::log::{FeedLog, Segment, path};
use super::{Demand, Feeds, GAP_MESSAGE};
use crate::feed::segment::{FeedRecord, HEADER, RecordKind, RecordLocation, header};
use quire_node_util::files::sync_dir;
use quire_node_util::lock::lock;
use std::fs::{File, Metadata, create_dir_all, metadata};
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Bytes of records that are written at once.
const WRITE_BUFFER_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub(in crate::feed) struct FeedWriter {
    log: Arc<FeedLog>,
    pub(in crate::feed) feeds: Arc<Feeds>,
    file: Option<(u64, File)>,
    /// The file of large rows that has yet to be synced.
    large: Option<UnsyncedFile>,
    /// Buffered records.
    buffer: Vec<u8>,
    /// The last complete transaction in the buffer: its log index, its time, and its end offset in the buffer.
    last: Option<(u64, u64, usize)>,
    /// The file's length. `committed` is the end of its last complete transaction.
    at: u64,
    committed: u64,
    is_dirty: bool,
    /// Whether the file's directory entry still has to be synced.
    is_new: bool,
}

#[derive(Debug)]
struct UnsyncedFile {
    number: u64,
    file: File,
    is_new: bool,
}

impl FeedWriter {
    pub(in crate::feed) fn new(log: Arc<FeedLog>, feeds: &Arc<Feeds>) -> FeedWriter {
        FeedWriter {
            log,
            feeds: feeds.clone(),
            file: None,
            large: None,
            buffer: Vec::new(),
            last: None,
            at: 0,
            committed: 0,
            is_dirty: false,
            is_new: false,
        }
    }

    /// Adds a part of a transaction.
    pub(in crate::feed) fn add(&mut self, record: &FeedRecord) -> io::Result<()> {
        if record.kind == RecordKind::LargeRows {
            let location = self.write_large(record)?;
            record.reference(location).encode(&mut self.buffer)?;
        } else {
            record.encode(&mut self.buffer)?;
        }
        if self.is_buffer_full() {
            self.flush()?;
        }
        if self.is_buffer_full() {
            if !self.is_in_transaction() {
                self.open(self.last_file().filter(|last| last.bytes == HEADER))?;
            }
            self.make_space_for_transaction()?;
            self.write(self.buffer.len())?;
        }
        Ok(())
    }

    /// Ends the transaction. Readers see it after the next flush.
    pub(in crate::feed) fn commit(&mut self, index: u64, time: u64) -> io::Result<()> {
        self.last = Some((index, time, self.buffer.len()));
        if self.is_in_transaction() { self.flush() } else { Ok(()) }
    }

    /// Writes the complete transactions in the buffer, and makes them available to readers.
    pub(in crate::feed) fn flush(&mut self) -> io::Result<()> {
        let Some((index, time, length)) = self.last.take() else { return Ok(()) };
        self.check_not_ended()?;
        if self.is_in_transaction() {
            self.make_space_for_transaction()?;
        } else {
            let (last, segment) = (self.last_file(), self.segment_bytes());
            let is_last = |(first, _): &(u64, File)| last.is_some_and(|last| last.first == *first);
            if self.at >= segment || !self.file.as_ref().is_some_and(is_last) {
                self.open(last.filter(|last| last.bytes < segment))?;
            }
            if !self.feeds.take_headroom(HEADER + length as u64) {
                // This fails only if a full disk leaves less than a segment. Readers then get the changes until the next trim.
                self.feeds.make_space(Demand {
                    writing: Some(self.log.id),
                    segment: length as u64,
                    ..Demand::default()
                });
            }
        }
        self.write(length)?;
        self.committed = self.at;
        if let Some(last) = lock(&self.log.files).all.back_mut() {
            last.bytes = self.committed;
        }
        self.log.end.send_modify(|end| (end.index, end.time) = (index, time));
        Ok(())
    }

    fn segment_bytes(&self) -> u64 {
        self.feeds.segment.load(Ordering::Relaxed)
    }

    fn is_buffer_full(&self) -> bool {
        self.buffer.len() as u64 >= WRITE_BUFFER_BYTES.min(self.segment_bytes())
    }

    /// Whether the segment ends with a part of a transaction.
    fn is_in_transaction(&self) -> bool {
        self.at > self.committed
    }

    /// Makes room for the buffer, which has only records of the transaction that the segment ends with.
    fn make_space_for_transaction(&self) -> io::Result<()> {
        let segment = self.at - self.committed + self.buffer.len() as u64;
        if self.feeds.make_space(Demand { writing: Some(self.log.id), segment, ..Demand::default() }) {
            return Ok(());
        }
        Err(io::Error::other("a transaction's changes exceed --changes-mib or the available disk space"))
    }

    /// Appends the first `length` bytes of the buffer to the segment.
    fn write(&mut self, length: usize) -> io::Result<()> {
        self.check_not_ended()?;
        self.sync_large()?;
        let Some((_, file)) = &mut self.file else { return Ok(()) };
        file.write_all(&self.buffer[..length])?;
        self.buffer.drain(..length);
        self.at += length as u64;
        self.is_dirty = true;
        Ok(())
    }

    /// Stores a record of large rows. Without room for it, only the readers of its table lose their place.
    fn write_large(&mut self, record: &FeedRecord) -> io::Result<RecordLocation> {
        self.check_not_ended()?;
        let log = self.log.clone();
        if log.large.is_trimmed(record) {
            return Ok(RecordLocation::NOWHERE);
        }
        let mut bytes = Vec::new();
        record.encode(&mut bytes)?;
        let demand = Demand {
            writing: self.is_in_transaction().then_some(log.id),
            segment: self.at - self.committed,
            large: bytes.len() as u64,
            large_index: Some(record.index),
        };
        if !self.feeds.take_headroom(demand.large) && !self.feeds.make_space(demand) {
            log.large.record_trimmed([(record.table.clone(), record.index)].into(), log.start_of_segments());
            return Ok(RecordLocation::NOWHERE);
        }
        let location = log.large.allocate(record, demand.large, self.segment_bytes());
        let unsynced = match self.large.take_if(|unsynced| unsynced.number == location.file) {
            Some(unsynced) => unsynced,
            None => {
                self.sync_large()?;
                let is_new = location.offset == 0;
                create_dir_all(&log.directory)?;
                let file = File::options().write(true).create(is_new).open(log.large.path(location.file))?;
                UnsyncedFile { number: location.file, file, is_new }
            }
        };
        unsynced.file.write_all_at(&bytes, location.offset)?;
        self.large = Some(unsynced);
        Ok(location)
    }

    fn sync_large(&mut self) -> io::Result<()> {
        let Some(unsynced) = self.large.take() else { return Ok(()) };
        unsynced.file.sync_data()?;
        if unsynced.is_new { sync_dir(&self.log.large.path(unsynced.number)) } else { Ok(()) }
    }

    fn last_file(&self) -> Option<Segment> {
        lock(&self.log.files).all.back().copied()
    }

    /// Fails if the feed has ended, as a new feed's files may have replaced this writer's.
    fn check_not_ended(&self) -> io::Result<()> {
        match self.log.end().reason {
            Some(_) => Err(io::Error::other(GAP_MESSAGE)),
            None => Ok(()),
        }
    }

    /// Continues the last file, or begins a new one.
    fn open(&mut self, last: Option<Segment>) -> io::Result<()> {
        self.sync()?;
        let directory = &self.log.directory;
        let (first, file) = match last {
            Some(last) => {
                let mut file = File::options().write(true).open(path(directory, last.first))?;
                file.set_len(last.bytes)?;
                self.at = file.seek(SeekFrom::Start(last.bytes))?;
                (last.first, file)
            }
            None => {
                let first = self.log.end().index;
                let path = path(directory, first);
                let created = create_dir_all(directory).and_then(|()| File::create(&path));
                let named = |error| io::Error::other(format!("{}: {error}", path.display()));
                let mut file = created.map_err(named)?;
                file.write_all(&header(self.log.id.0, first))?;
                lock(&self.log.files).all.push_back(Segment { first, bytes: HEADER });
                (self.at, self.is_new) = (HEADER, true);
                (first, file)
            }
        };
        self.committed = self.at;
        self.file = Some((first, file));
        Ok(())
    }

    /// Syncs everything that was written.
    pub(in crate::feed) fn sync(&mut self) -> io::Result<()> {
        self.check_not_ended()?;
        let Some((first, file)) = self.file.as_ref().filter(|_| self.is_dirty || self.is_new) else {
            return Ok(());
        };
        file.sync_data()?;
        if self.last_file().is_some_and(|last| last.first == *first) {
            check_not_replaced(file, &path(&self.log.directory, *first))?;
        }
        if self.is_new {
            sync_dir(&path(&self.log.directory, *first))?;
            sync_dir(&self.log.directory)?;
            self.log.directory.parent().map_or(Ok(()), sync_dir)?;
        }
        (self.is_dirty, self.is_new) = (false, false);
        Ok(())
    }
}

/// Fails if `path` no longer names the open file.
fn check_not_replaced(file: &File, path: &Path) -> io::Result<()> {
    let identity = |of: &Metadata| (of.dev(), of.ino());
    match metadata(path) {
        Ok(found) if identity(&found) == identity(&file.metadata()?) => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Err(io::Error::other(format!("{} was removed or replaced", path.display()))),
    }
}
