//! Reads the stored changes of a database after an entry, and follows new ones as they are written. A tail
//! never holds back trimming: if changes are removed before it reaches them, it reports them as gone.

use super::error::TailError;
use super::segment::{FeedRecord, HEADER, PREFIX, RecordKind};
use super::store::{EndReason, FeedEnd, FeedLog, FeedLookup, Feeds, Segment, read_record};
use quire_node_core::command::DbId;
use quire_node_engine::node::Node;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom, Take};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

/// How much of a skipped record is read at a time.
const SKIP_BYTES: usize = 64 << 10;

/// A reader's cursor in a feed.
#[derive(Debug)]
pub(crate) struct Tail {
    log: Arc<FeedLog>,
    end: watch::Receiver<FeedEnd>,
    /// The entry after which the tail continues.
    index: u64,
    /// The open file, identified by the entry after which it begins. `at` is the read offset in it.
    file: Option<(u64, BufReader<Take<File>>)>,
    at: u64,
}

/// A reader's position in the files, so that it can continue there later.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Bookmark {
    /// The file, by the entry after which it begins.
    pub(super) file: u64,
    /// The offset up to which the file was read; 0 if nothing was read yet.
    pub(super) offset: u64,
}

/// The result of one step of a tail.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TailItem {
    /// A part of a transaction.
    Record(FeedRecord),
    /// The next record has this many bytes, for which the caller has no room.
    NoRoom(usize),
    /// No more changes are stored yet.
    Wait,
    /// The feed has ended.
    Ended(EndReason),
    /// The requested changes were removed. The oldest stored ones follow this entry.
    Gone(u64),
}

fn open(log: &FeedLog, segment: Segment, at: u64) -> io::Result<BufReader<Take<File>>> {
    let mut file = log.open_file(segment)?;
    file.seek(SeekFrom::Start(at))?;
    Ok(BufReader::new(file.take(0)))
}

fn seek(from: &mut BufReader<Take<File>>, at: u64) -> io::Result<()> {
    from.consume(from.buffer().len());
    from.get_mut().get_mut().seek(SeekFrom::Start(at)).map(drop)
}

/// Replaces a reference by an ordinary record of changes, as in [`Tail::step`].
fn resolve(
    log: &FeedLog,
    reference: &FeedRecord,
    has_room: impl FnOnce(usize) -> bool,
    skips: impl Fn(&FeedRecord) -> bool,
) -> io::Result<TailItem> {
    let mut record = FeedRecord { kind: RecordKind::Changes, events: Vec::new(), ..reference.clone() };
    if skips(&record) {
        return Ok(TailItem::Record(record));
    }
    let large = log.large.find(reference.location()?)?;
    if !has_room(large.length) {
        return Ok(TailItem::NoRoom(large.length));
    }
    record.events = large.read(reference)?.events;
    Ok(TailItem::Record(record))
}

/// The length of the next record, which is at the offset `at`. Consumes nothing.
fn peek_length(from: &BufReader<Take<File>>, at: u64) -> io::Result<usize> {
    let mut prefix = [0; PREFIX];
    match from.buffer().first_chunk() {
        Some(buffered) => prefix = *buffered,
        None => from.get_ref().get_ref().read_exact_at(&mut prefix, at)?,
    }
    Ok(FeedRecord::prefix(prefix).0)
}

/// Reads the record at the offset `at` without its events, if it is intact and `skips` accepts its beginning. Needs little
/// memory.
fn read_skipped(file: &File, at: u64, skips: impl Fn(&FeedRecord) -> bool) -> io::Result<Option<FeedRecord>> {
    let mut prefix = [0; PREFIX];
    file.read_exact_at(&mut prefix, at)?;
    let (length, crc) = FeedRecord::prefix(prefix);
    let (start, mut buffer) = (at + PREFIX as u64, vec![0; SKIP_BYTES.min(length)]);
    file.read_exact_at(&mut buffer, start)?;
    let Some(record) = FeedRecord::parse(buffer.clone()).filter(skips) else { return Ok(None) };
    let mut hasher = crc32fast::Hasher::new();
    for offset in (0..length).step_by(SKIP_BYTES) {
        let piece = &mut buffer[..SKIP_BYTES.min(length - offset)];
        file.read_exact_at(piece, start + offset as u64)?;
        hasher.update(piece);
    }
    Ok((hasher.finalize() == crc).then(|| FeedRecord { events: Vec::new(), ..record }))
}

impl Tail {
    /// Reads the changes after an entry.
    pub(crate) fn new(log: Arc<FeedLog>, index: u64) -> Tail {
        log.readers.fetch_add(1, Ordering::Relaxed);
        Tail { end: log.watch(), log, index, file: None, at: 0 }
    }

    /// Opens a tail on a database's stored changes after an entry. Returns `None` if there is no such database. Fails
    /// if this node can't serve the feed now.
    pub(crate) async fn open(
        node: &Node,
        feeds: &Arc<Feeds>,
        id: DbId,
        index: u64,
    ) -> Result<Option<Tail>, TailError> {
        let Some(database) = node.registry().open(id).await? else {
            return Ok(None);
        };
        if database.poll_installed() {
            return Err(TailError::Installed);
        }
        let (feeds, fenced) = (feeds.clone(), database.fenced());
        let log = spawn_blocking(move || feeds.open(id, &database.stored())).await??;
        // A feed begins with the replica's state. If the replica lacks commits, the feed may lack them too.
        let is_behind = node.context().heads().get(id).is_some_and(|head| log.end().index < head.last);
        if let Some(why) = fenced.filter(|_| is_behind) {
            return Err(TailError::Fenced(why));
        }
        Ok(Some(Tail::new(log, index)))
    }

    /// If changes were removed that the reader doesn't skip, returns the entry after which the stored ones begin.
    pub(crate) fn oldest_if_trimmed(&self, skips: impl Fn(&FeedRecord) -> bool) -> Option<u64> {
        Some(self.log.oldest_for(skips)).filter(|oldest| *oldest > self.index)
    }

    /// Continues after a later entry.
    pub(crate) fn skip_to(&mut self, index: u64) {
        self.index = index;
    }

    /// Reads the next record, if `has_room` accepts its length. Blocks on disk I/O, but doesn't wait for new changes.
    ///
    /// If `skips` accepts the beginning of a record, that may come without its events.
    pub(crate) fn step(
        &mut self,
        mut has_room: impl FnMut(usize) -> bool,
        skips: impl Fn(&FeedRecord) -> bool,
    ) -> io::Result<TailItem> {
        loop {
            if let Some(reason) = self.end.borrow_and_update().reason {
                return Ok(TailItem::Ended(reason));
            }
            if let Some(oldest) = self.oldest_if_trimmed(&skips) {
                return Ok(TailItem::Gone(oldest));
            }
            let (segment, is_last) = match self.log.after(self.index) {
                FeedLookup::In(segment, is_last) => (segment, is_last),
                FeedLookup::Empty => return Ok(TailItem::Wait),
                FeedLookup::Gone(oldest) => return Ok(TailItem::Gone(oldest)),
            };
            let from = match &mut self.file {
                Some((first, file)) if *first == segment.first => file,
                file => {
                    let opened = match open(&self.log, segment, HEADER) {
                        // The file was trimmed, or removed by another process.
                        Err(error) if error.kind() == io::ErrorKind::NotFound => {
                            self.log.discard_through(segment.first, &"it was removed");
                            continue;
                        }
                        opened => opened?,
                    };
                    self.at = HEADER;
                    &mut file.insert((segment.first, opened)).1
                }
            };
            // Read no further than the file's last complete transaction.
            let left = segment.bytes.saturating_sub(self.at + from.buffer().len() as u64);
            from.get_mut().set_limit(left);
            if self.at >= segment.bytes {
                if is_last {
                    return Ok(TailItem::Wait);
                }
                self.log.discard_through(segment.first, &"the next file was removed");
                continue;
            }
            let left = segment.bytes - self.at;
            let read = match peek_length(from, self.at) {
                // A length beyond the file is corrupt, and allocates nothing.
                Ok(length) if (length as u64) < left && !has_room(length) => {
                    // A row for which there is never room must not hide the changes after it.
                    let skips = |record: &FeedRecord| record.index <= self.index || skips(record);
                    let Ok(Some(record)) = read_skipped(from.get_ref().get_ref(), self.at, skips) else {
                        return Ok(TailItem::NoRoom(length));
                    };
                    let length = (PREFIX + length) as u64;
                    seek(from, self.at + length)?;
                    Ok(Some((record, length)))
                }
                Ok(_) => read_record(from, left),
                Err(error) => Err(error),
            };
            let (record, length) = match read {
                Ok(Some(next)) => next,
                Ok(None) => {
                    self.log.discard_through(segment.first, &"it is corrupt");
                    continue;
                }
                Err(error) => {
                    self.log.discard_through(segment.first, &error);
                    continue;
                }
            };
            let is_already_read = record.index <= self.index;
            let record = match record.kind {
                RecordKind::Reference if !is_already_read => {
                    match resolve(&self.log, &record, &mut has_room, &skips) {
                        Ok(TailItem::Record(record)) => record,
                        Ok(no_room) => {
                            seek(from, self.at)?;
                            return Ok(no_room);
                        }
                        Err(error) => {
                            seek(from, self.at)?;
                            // The record may have been trimmed just now.
                            if self.oldest_if_trimmed(&skips).is_none() {
                                self.log.discard_through(segment.first, &format!("a large row: {error}"));
                            }
                            continue;
                        }
                    }
                }
                _ => record,
            };
            self.at += length;
            if !record.more {
                self.index = self.index.max(record.index);
            }
            if !is_already_read {
                return Ok(TailItem::Record(record));
            }
        }
    }

    pub(super) fn bookmark(&self) -> Bookmark {
        self.file
            .as_ref()
            .map_or_else(Bookmark::default, |(first, _)| Bookmark { file: *first, offset: self.at })
    }

    /// Resumes at the bookmark of an earlier tail that stopped after the same entry.
    pub(super) fn seek(&mut self, bookmark: Bookmark) -> io::Result<()> {
        let FeedLookup::In(segment, _) = self.log.after(self.index) else { return Ok(()) };
        // The bookmark doesn't apply if the next changes are in a later file, or if nothing was read yet.
        if bookmark.file == segment.first && bookmark.offset >= HEADER {
            let file = open(&self.log, segment, bookmark.offset)?;
            (self.file, self.at) = (Some((segment.first, file)), bookmark.offset);
        }
        Ok(())
    }

    /// The entry after which the tail continues.
    pub(crate) fn index(&self) -> u64 {
        self.index
    }

    /// Waits for new changes.
    pub(crate) async fn changed(&mut self) {
        let _ = self.end.changed().await;
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        self.log.readers.fetch_sub(1, Ordering::Relaxed);
    }
}
