//! Writes the files of a feed, and detects when another process removes or replaces them.

use super::log::{FeedLog, Segment, path};
use super::{Feeds, GAP_MESSAGE, segment_bytes};
use crate::feed::segment::{FeedRecord, HEADER, header};
use quire_node_util::files::sync_dir;
use quire_node_util::lock::lock;
use std::fs::{File, Metadata, create_dir_all, metadata};
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Bytes of records that are written at once.
const WRITE_BUFFER_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(in crate::feed) struct FeedWriter {
    log: Arc<FeedLog>,
    pub(in crate::feed) feeds: Arc<Feeds>,
    file: Option<(u64, File)>,
    /// Buffered records. They are written once they reach `flush_threshold` bytes.
    buffer: Vec<u8>,
    flush_threshold: usize,
    /// The last complete transaction in the buffer: its log index, its time, and its end offset in the buffer.
    last: Option<(u64, u64, usize)>,
    /// The file's length. `committed` is the end of its last complete transaction.
    at: u64,
    committed: u64,
    is_dirty: bool,
    /// Whether the file's directory entry still has to be synced.
    is_new: bool,
}

impl FeedWriter {
    pub(in crate::feed) fn new(log: Arc<FeedLog>, feeds: &Arc<Feeds>) -> FeedWriter {
        FeedWriter {
            log,
            feeds: feeds.clone(),
            file: None,
            buffer: Vec::new(),
            flush_threshold: WRITE_BUFFER_BYTES.min(segment_bytes(feeds.max_bytes) as usize),
            last: None,
            at: 0,
            committed: 0,
            is_dirty: false,
            is_new: false,
        }
    }

    /// Adds a part of a transaction.
    pub(in crate::feed) fn add(&mut self, record: &FeedRecord) -> io::Result<()> {
        record.encode(&mut self.buffer)?;
        if self.buffer.len() >= self.flush_threshold { self.flush() } else { Ok(()) }
    }

    /// Ends the transaction. Readers see it after the next flush.
    pub(in crate::feed) fn commit(&mut self, index: u64, time: u64) -> io::Result<()> {
        self.last = Some((index, time, self.buffer.len()));
        if self.buffer.len() >= self.flush_threshold { self.flush() } else { Ok(()) }
    }

    /// Writes the buffer, and makes complete transactions available to readers.
    pub(in crate::feed) fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() && self.last.is_none() {
            return Ok(());
        }
        self.check_not_ended()?;
        // A new file can begin only at a transaction boundary.
        if self.at == self.committed {
            let (last, segment) = (self.last_file(), self.feeds.segment.load(Ordering::Relaxed));
            let is_last = |(first, _): &(u64, File)| last.is_some_and(|last| last.first == *first);
            if self.at >= segment || !self.file.as_ref().is_some_and(is_last) {
                self.open(last.filter(|last| last.bytes < segment))?;
            }
        }
        let unfinished = match self.last {
            Some((_, _, end)) => (self.buffer.len() - end) as u64,
            None => self.at - self.committed + self.buffer.len() as u64,
        };
        if unfinished > 0 && !self.feeds.make_space(Some((self.log.id, unfinished))) {
            let why = "a transaction's changes exceed --changes-mib or the available disk space";
            return Err(io::Error::other(why));
        }
        let Some((_, file)) = &mut self.file else { return Ok(()) };
        file.write_all(&self.buffer)?;
        let write_offset = self.at;
        self.at += self.buffer.len() as u64;
        self.buffer.clear();
        self.is_dirty = true;
        if let Some((index, time, end)) = self.last.take() {
            self.committed = write_offset + end as u64;
            if let Some(last) = lock(&self.log.files).all.back_mut() {
                last.bytes = self.committed;
            }
            self.log.end.send_modify(|end| (end.index, end.time) = (index, time));
        }
        Ok(())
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
