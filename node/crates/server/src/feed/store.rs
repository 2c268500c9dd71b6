//! The files of all feeds, `DIR/changes/ID/FIRST`. The files of a database follow each other without a gap:
//! if one would arise, all of them are removed, and the feed restarts. Above the configured size, the
//! oldest files are removed, whichever database they belong to. On a nearly full disk, that size is smaller.

mod log;
mod writer;

pub(crate) use self::log::{EndReason, FeedEnd, FeedLog, next};
pub(super) use self::log::{FeedLookup, Segment};
use quire_node_archive::history::spill::SpillFile;
use quire_node_core::command::DbId;
use quire_node_engine::db::registry::Registry;
use quire_node_engine::db::storage::side_file::Durable;
use quire_node_util::limits;
use quire_node_util::lock::lock;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{create_dir_all, read_dir, remove_dir_all};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use tracing::{info, warn};
pub(super) use writer::FeedWriter;

/// Bounds of the size at which a new segment file is started.
const MIN_SEGMENT_BYTES: u64 = 64 << 10;
const MAX_SEGMENT_BYTES: u64 = 16 << 20;
/// On a nearly full disk, the feeds keep at most this fraction of the free space, as databases have priority.
const LOW_DISK_BYTES: u64 = 256 << 20;
const LOW_DISK_DIVISOR: u64 = 16;
/// The most bytes that a transaction stores of the unchanged rows of renamed tables, as checkpoints wait for that.
const MAX_VIEW_BYTES: u64 = 64 << 20;

/// The size at which a new file begins, for this total size.
fn segment(capacity: u64) -> u64 {
    (capacity / 8).clamp(MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES)
}

/// Why a feed restarts.
pub(super) const GAP_MESSAGE: &str = "transactions are missing";

/// The directory of feeds in a data directory.
fn directory(data_dir: &Path) -> PathBuf {
    data_dir.join("changes")
}

/// Removes the files of a node that has no feed any more.
pub(crate) fn remove(data_dir: &Path) {
    let directory = directory(data_dir);
    if directory.exists() {
        info!("{}: removed, as no database has a change feed", directory.display());
        let _ = remove_dir_all(&directory).inspect_err(|error| warn!("{}: {error}", directory.display()));
    }
}

#[derive(Debug)]
pub(crate) struct Feeds {
    directory: PathBuf,
    /// The configured size limit.
    max_bytes: u64,
    /// Bytes after which a new file begins now.
    segment: AtomicU64,
    /// Returns the free space of a disk.
    free: fn(&Path) -> io::Result<u64>,
    all: Mutex<FeedsState>,
    /// The last entry that was read.
    position: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct FeedsState {
    kept: BTreeMap<DbId, Arc<FeedLog>>,
    /// Databases without a feed now, with the reason.
    errors: BTreeMap<DbId, String>,
    /// How often each feed has restarted.
    gaps: BTreeMap<DbId, u64>,
    /// Feeds that were turned on or off while the node ran.
    switched: BTreeSet<DbId>,
    /// The last transaction of each database that was read from the log, with or without a feed.
    last_read: BTreeMap<DbId, u64>,
    /// The last entry that was purged before it was read. It may have been a transaction of any database.
    purged: u64,
}

/// The feeds in `/status`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct FeedsStatus {
    /// The last entry that was read.
    pub(crate) index: u64,
    /// The feeds of databases that have changed, or that have readers.
    pub(crate) databases: Vec<FeedStatus>,
}

/// A feed in `/status`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct FeedStatus {
    pub(crate) name: String,
    /// The stored changes begin after this entry.
    pub(crate) oldest: Option<u64>,
    /// The last transaction.
    pub(crate) newest: Option<u64>,
    pub(crate) bytes: u64,
    pub(crate) readers: usize,
    /// How often it has begun again after a gap.
    pub(crate) gaps: u64,
    /// Why there is no feed now.
    pub(crate) trouble: Option<String>,
}

impl Feeds {
    /// The feeds of a data directory, with at most this many bytes.
    pub(crate) fn new(data_dir: &Path, max_bytes: u64) -> Feeds {
        let (all, position) = (Mutex::default(), watch::Sender::default());
        let segment = AtomicU64::new(segment(max_bytes));
        Feeds { directory: directory(data_dir), max_bytes, segment, free: limits::free, all, position }
    }

    /// The last entry that was read, as it moves.
    pub(crate) fn position(&self) -> watch::Receiver<u64> {
        self.position.subscribe()
    }

    pub(super) fn advance_to(&self, index: u64) {
        self.position.send_if_modified(|position| {
            let is_new = index > *position;
            *position = index.max(*position);
            is_new
        });
    }

    /// Records that a transaction of a database was read from the log.
    pub(super) fn record_read(&self, id: DbId, index: u64) {
        let mut all = lock(&self.all);
        let last = all.last_read.entry(id).or_default();
        *last = index.max(*last);
    }

    /// Opens the feed of a database, which has these files now. Fails if no changes can be stored. Blocks.
    pub(crate) fn open(&self, id: DbId, stored: &Durable) -> Result<Arc<FeedLog>, String> {
        let mut all = lock(&self.all);
        if let Some(why) = all.errors.get(&id) {
            return Err(why.clone());
        }
        // The log may no longer have what the files have and the feed lacks.
        let from = stored.target.max(stored.position.index);
        let has_all = |kept: &FeedLog| kept.end().index >= from;
        if let Some(kept) = all.kept.get(&id) {
            // Its writer has yet to notice.
            if kept.end().reason.is_some() {
                return Err(GAP_MESSAGE.into());
            }
            if has_all(kept) {
                return Ok(kept.clone());
            }
            kept.end_with(EndReason::Gap);
        }
        let directory = self.directory.join(id.to_string());
        let found = FeedLog::open(id, &directory).unwrap_or_else(|error| {
            warn!("{}: {error}", directory.display());
            None
        });
        let kept = match found {
            Some(kept) if has_all(&kept) => kept,
            found => {
                if found.is_some() {
                    *all.gaps.entry(id).or_default() += 1;
                    warn!(%id, from, "{GAP_MESSAGE} in the change feed: it begins anew");
                }
                // After a gap, the feed may have skipped the transactions that were read since. Other entries
                // don't count: a reader that has the last transaction has missed nothing.
                let has_skipped = all.gaps.contains_key(&id) || all.switched.contains(&id);
                let read = all.last_read.get(&id).copied().unwrap_or_default().max(all.purged);
                FeedLog::begin(id, &directory, if has_skipped { from.max(read) } else { from })
            }
        };
        let kept = Arc::new(kept);
        all.kept.insert(id, kept.clone());
        Ok(kept)
    }

    /// Ends the feed of a database after a gap, until [`Feeds::retry`].
    pub(super) fn gap(&self, id: DbId, why: &str) {
        let mut all = lock(&self.all);
        *all.gaps.entry(id).or_default() += 1;
        all.errors.insert(id, why.to_owned());
        if let Some(kept) = all.kept.remove(&id) {
            kept.end_with(EndReason::Gap);
        }
        self.remove(id);
    }

    /// Discards the feed of a database, as it is turned on or off. Its readers get a gap.
    pub(super) fn reset(&self, id: DbId) {
        let mut all = lock(&self.all);
        all.switched.insert(id);
        if let Some(kept) = all.kept.remove(&id) {
            kept.end_with(EndReason::Gap);
        }
        self.remove(id);
    }

    /// Feeds that have ended because somebody has removed their files.
    pub(super) fn lost(&self) -> Vec<DbId> {
        let all = lock(&self.all);
        all.kept.iter().filter(|(_, kept)| kept.end().reason.is_some()).map(|(id, _)| *id).collect()
    }

    /// Notes that the log lacks entries up to this one. Feeds that ended before it have a gap, which readers
    /// have to learn of.
    pub(super) fn skip_purged(&self, index: u64) {
        let mut all = lock(&self.all);
        for (id, kept) in std::mem::take(&mut all.kept) {
            *all.gaps.entry(id).or_default() += 1;
            kept.end_with(EndReason::Gap);
        }
        all.purged = index;
        self.sweep(|_| false);
        self.advance_to(index);
    }

    /// Allows ended feeds to restart.
    pub(super) fn retry(&self) {
        lock(&self.all).errors.clear();
    }

    /// Notes that an entry has dropped a database.
    pub(super) fn dropped(&self, id: DbId, index: u64) {
        let mut all = lock(&self.all);
        all.errors.remove(&id);
        all.last_read.remove(&id);
        if let Some(kept) = all.kept.remove(&id) {
            kept.end_with(EndReason::Dropped(index));
        }
        self.remove(id);
    }

    fn remove(&self, id: DbId) {
        let directory = self.directory.join(id.to_string());
        match remove_dir_all(&directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                warn!("{}: {error}", directory.display())
            }
            _ => {}
        }
    }

    /// Whether any feed has readers.
    pub(super) fn has_readers(&self) -> bool {
        lock(&self.all).kept.values().any(|kept| kept.readers.load(Ordering::Relaxed) > 0)
    }

    pub(super) fn images(&self) -> io::Result<SpillFile> {
        create_dir_all(&self.directory)?;
        SpillFile::new(&self.directory)
    }

    /// Removes the feeds of all other databases.
    pub(super) fn sweep(&self, exists: impl Fn(DbId) -> bool) {
        let entries = read_dir(&self.directory).into_iter().flatten().flatten();
        let id = |name: std::ffi::OsString| name.to_str()?.parse().ok().map(DbId);
        entries
            .filter_map(|entry| id(entry.file_name()))
            .filter(|id| !exists(*id))
            .for_each(|id| self.remove(id));
    }

    /// The current size limit in bytes.
    fn capacity(&self) -> u64 {
        let free = (self.free)(&self.directory).ok().filter(|free| *free < LOW_DISK_BYTES);
        free.map_or(self.max_bytes, |free| self.max_bytes.min(free / LOW_DISK_DIVISOR))
    }

    /// Bytes for the rows of the tables that a transaction renames. They must not displace most of the changes.
    pub(super) fn view_limit(&self) -> usize {
        (self.capacity() / 4).min(MAX_VIEW_BYTES) as usize
    }

    /// Removes the oldest files above the limit.
    pub(super) fn trim(&self) {
        self.make_space(None);
    }

    /// The same while a transaction of this database is written, which has this many bytes so far. False: it
    /// is too large.
    fn make_space(&self, unfinished: Option<(DbId, u64)>) -> bool {
        let all: Vec<_> = lock(&self.all).kept.values().cloned().collect();
        let (writes, unfinished) = unfinished.map_or((None, 0), |(id, bytes)| (Some(id), bytes));
        // The transaction is in the last file.
        let is_spared = |kept: &FeedLog| writes == Some(kept.id) && lock(&kept.files).all.len() < 2;
        loop {
            let capacity = self.capacity();
            self.segment.store(segment(capacity), Ordering::Relaxed);
            let size: u64 = all.iter().map(|kept| kept.bytes()).sum();
            if size + unfinished <= capacity {
                return true;
            }
            let there = all.iter().filter(|kept| kept.bytes() > 0 && !is_spared(kept));
            if !there
                .min_by_key(|kept| kept.oldest_after_trim())
                .is_some_and(|kept| kept.remove_first(&mut lock(&kept.files)))
            {
                return unfinished <= capacity;
            }
        }
    }

    pub(crate) fn status(&self, registry: &Registry) -> FeedsStatus {
        let all = lock(&self.all);
        // After a gap, a feed may begin again only with its next transaction or reader.
        let ids: BTreeSet<_> = all.kept.keys().chain(all.gaps.keys()).collect();
        let of = |id: &DbId| {
            let kept = all.kept.get(id);
            Some(FeedStatus {
                name: registry.name_of(*id)?,
                oldest: kept.map(|kept| kept.oldest()),
                newest: kept.map(|kept| kept.end().index),
                bytes: kept.map_or(0, |kept| kept.bytes()),
                readers: kept.map_or(0, |kept| kept.readers.load(Ordering::Relaxed)),
                gaps: all.gaps.get(id).copied().unwrap_or_default(),
                trouble: all.errors.get(id).cloned(),
            })
        };
        FeedsStatus { index: *self.position.borrow(), databases: ids.into_iter().filter_map(of).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tail::{Tail, TailItem};
    use super::log::path;
    use super::*;
    use crate::feed::segment::FeedRecord;
    use quire_node_engine::db::context::Context;
    use quire_node_engine::db::registry::Keep;
    use quire_node_engine::db::storage::side_file::Stamp;
    use quire_raft::LogPosition;
    use quire_vfs::format::PageSize;
    use quire_vfs::format::checksum::DbChecksum;
    use std::fs::File;
    use std::time::Duration;

    const ID: DbId = DbId(4);

    fn stored(index: u64) -> Durable {
        let position = LogPosition { index, ..LogPosition::default() };
        Durable { position, target: index, checksum: DbChecksum(0), pages: 1, stamp: Stamp::default() }
    }

    fn write(writer: &mut FeedWriter, index: u64, size: usize) {
        for more in [true, false] {
            let (table, events) = ("t".to_owned(), vec![b'x'; size / 2]);
            writer
                .add(&FeedRecord { index, time: index, more, table, events, ..FeedRecord::default() })
                .unwrap();
        }
        writer.commit(index, index).unwrap();
        writer.flush().unwrap();
    }

    /// The transactions that a reader gets, and what ends that.
    fn read(tail: &mut Tail) -> (Vec<u64>, TailItem) {
        let mut all = Vec::new();
        loop {
            match tail.step().unwrap() {
                TailItem::Record(record) if record.more => {}
                TailItem::Record(record) => all.push(record.index),
                end => return (all, end),
            }
        }
    }

    #[test]
    fn a_restart_finds_all_whole_transactions_and_begins_anew_where_one_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let feeds = || Arc::new(Feeds::new(dir.path(), 64 << 20));
        let first = feeds();
        let kept = first.open(ID, &stored(4)).unwrap();
        let mut writer = FeedWriter::new(kept.clone(), &first);
        let mut tail = Tail::new(kept.clone(), 4);
        assert_eq!(read(&mut tail), (vec![], TailItem::Wait));
        write(&mut writer, 7, 10);
        write(&mut writer, 9, 3 << 20);
        assert_eq!(read(&mut tail), (vec![7, 9], TailItem::Wait));
        // A part of another one, when the node dies.
        let record =
            FeedRecord { index: 10, more: true, events: vec![b'x'; 2 << 20], ..FeedRecord::default() };
        writer.add(&record).unwrap();
        assert_eq!(read(&mut tail), (vec![], TailItem::Wait));
        let again = feeds();
        let kept = again.open(ID, &stored(9)).unwrap();
        assert_eq!((kept.end().index, kept.end().time), (9, 9));
        write(&mut FeedWriter::new(kept.clone(), &again), 10, 10);
        assert_eq!(read(&mut Tail::new(kept, 7)), (vec![9, 10], TailItem::Wait));
        // Its database has one that the feed never got.
        let last = feeds();
        let kept = last.open(ID, &stored(11)).unwrap();
        assert_eq!(Tail::new(kept.clone(), 10).gone(), Some(11));
        assert_eq!(read(&mut Tail::new(kept, 11)), (vec![], TailItem::Wait));
    }

    #[test]
    fn a_file_of_version_1_is_continued_as_version_2() {
        let dir = tempfile::tempdir().unwrap();
        let old = std::fs::read("../../../tests/golden/changes-1").unwrap();
        let id = DbId(u64::from_le_bytes(old[16..24].try_into().unwrap()));
        let file = path(&dir.path().join(format!("changes/{id}")), 76);
        create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, old).unwrap();
        let feeds = Arc::new(Feeds::new(dir.path(), 64 << 20));
        let kept = feeds.open(id, &stored(77)).unwrap();
        write(&mut FeedWriter::new(kept.clone(), &feeds), 78, 10);
        assert_eq!(read(&mut Tail::new(kept, 76)), (vec![77, 78], TailItem::Wait));
        assert_eq!(std::fs::read(&file).unwrap()[8], 2);
    }

    #[test]
    fn the_oldest_changes_go_whichever_database_they_are_of() {
        let dir = tempfile::tempdir().unwrap();
        let feeds = Arc::new(Feeds::new(dir.path(), 8 << 20));
        let [a, b] = [4, 5].map(|id| feeds.open(DbId(id), &stored(id)).unwrap());
        let mut writers = [&a, &b].map(|kept| FeedWriter::new(kept.clone(), &feeds));
        let mut stalled = Tail::new(a.clone(), 4);
        write(&mut writers[0], 6, 100);
        assert_eq!(read(&mut stalled).0, [6]);
        for index in 7..47 {
            write(&mut writers[index as usize % 2], index, 1 << 20);
            feeds.trim();
        }
        let size = [&a, &b].map(|kept| kept.bytes());
        assert!(size.iter().sum::<u64>() <= 8 << 20 && size.iter().all(|size| *size > 1 << 20), "{size:?}");
        assert_eq!(read(&mut stalled), (vec![], TailItem::Gone(a.oldest())));
        let expected: Vec<u64> = (7..47).filter(|index| index % 2 == 0 && *index > a.oldest()).collect();
        assert_eq!(read(&mut Tail::new(a.clone(), a.oldest())).0, expected);
        // One that is quiet loses all, and goes on.
        for index in 47..60 {
            write(&mut writers[1], index, 1 << 20);
            feeds.trim();
        }
        assert_eq!((a.bytes(), a.oldest()), (0, a.end().index));
        write(&mut writers[0], 60, 10);
        assert_eq!(read(&mut Tail::new(a.clone(), a.oldest())).0, [60]);
        feeds.dropped(ID, 61);
        assert_eq!(read(&mut Tail::new(a, 60)).1, TailItem::Ended(EndReason::Dropped(61)));
    }

    /// The feed kept writing to deleted files, which readers couldn't open.
    #[test]
    fn files_that_somebody_removes_are_missed() {
        let dir = tempfile::tempdir().unwrap();
        let feeds = Arc::new(Feeds::new(dir.path(), 64 << 20));
        let kept = feeds.open(ID, &stored(4)).unwrap();
        let mut writer = FeedWriter::new(kept.clone(), &feeds);
        write(&mut writer, 7, 10);
        writer.sync().unwrap();
        feeds.record_read(ID, 7);
        remove_dir_all(dir.path().join("changes")).unwrap();
        write(&mut writer, 8, 10);
        assert!(writer.sync().unwrap_err().to_string().contains("removed"));
        // While nothing is written, a reader is the first to notice.
        assert_eq!(read(&mut Tail::new(kept.clone(), 4)).1, TailItem::Ended(EndReason::Gap));
        assert!(writer.sync().is_err() && feeds.open(ID, &stored(4)).is_err());
        assert_eq!(feeds.lost(), [ID]);
        feeds.record_read(ID, 8);
        // A transaction of another database is no loss to this one's readers.
        feeds.record_read(DbId(5), 9);
        feeds.advance_to(9);
        feeds.gap(ID, GAP_MESSAGE);
        feeds.retry();
        let kept = feeds.open(ID, &stored(4)).unwrap();
        assert_eq!((kept.oldest(), feeds.lost()), (8, vec![]), "others may have been read, and are lost");
        write(&mut FeedWriter::new(kept.clone(), &feeds), 10, 10);
        assert_eq!(read(&mut Tail::new(kept, 8)), (vec![10], TailItem::Wait));
    }

    /// Status and metrics left out a feed between its gap and its next transaction, and the gap with it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_gap_stays_counted_while_the_database_is_quiet() {
        let dir = tempfile::tempdir().unwrap();
        quire_node_engine::db::sql::register().unwrap();
        let keep = Keep { most: 1, idle: Duration::from_secs(60) };
        let registry = Arc::new(Registry::new(dir.path(), Arc::new(Context::alone()), keep).unwrap());
        assert!(registry.create(stored(ID.0).position, "app", PageSize::DEFAULT).unwrap());
        let feeds = Feeds::new(dir.path(), 64 << 20);
        let status = || {
            let all = feeds.status(&registry).databases;
            all.into_iter().map(|feed| (feed.gaps, feed.trouble)).collect::<Vec<_>>()
        };
        feeds.gap(ID, GAP_MESSAGE);
        assert_eq!(status(), [(1, Some(GAP_MESSAGE.to_owned()))]);
        feeds.retry();
        assert_eq!(status(), [(1, None)]);
        feeds.open(ID, &stored(4)).unwrap();
        assert_eq!(status(), [(1, None)]);
    }

    /// A reader waited for ever where the next file was missing, and was told that there is nothing.
    #[test]
    fn what_came_before_a_file_that_is_missing_or_damaged_is_no_longer_kept() {
        type Harm = fn(&Path, &Path);
        let damage: Harm = |file, _| std::fs::write(file, vec![7; 2 << 20]).unwrap();
        let cut: Harm = |file, _| File::options().write(true).open(file).unwrap().set_len(50).unwrap();
        let remove: Harm = |file, _| std::fs::remove_file(file).unwrap();
        let take_away: Harm = |file, dir| std::fs::rename(file, dir.join("copy")).unwrap();
        for harm in [damage, cut, remove, take_away] {
            for restarts in [false, true] {
                let dir = tempfile::tempdir().unwrap();
                let feeds = || Arc::new(Feeds::new(dir.path(), 8 << 20));
                let first = feeds();
                let mut kept = first.open(ID, &stored(4)).unwrap();
                let mut writer = FeedWriter::new(kept.clone(), &first);
                (5..9).for_each(|index| write(&mut writer, index, 1 << 20));
                let files = dir.path().join("changes/4");
                assert_eq!(read_dir(&files).unwrap().count(), 4);
                harm(&path(&files, 5), &files);
                if restarts {
                    kept = feeds().open(ID, &stored(8)).unwrap();
                }
                assert_eq!(read(&mut Tail::new(kept.clone(), 4)), (vec![5], TailItem::Gone(6)));
                assert_eq!((kept.oldest(), read(&mut Tail::new(kept, 6)).0), (6, vec![7, 8]));
            }
        }
    }

    /// All changes went at once, also those that a reader was about to read.
    #[test]
    fn a_nearly_full_disk_keeps_the_last_changes() {
        let dir = tempfile::tempdir().unwrap();
        let mut feeds = Feeds::new(dir.path(), 1 << 30);
        feeds.free = |_| Ok(128 << 20);
        let feeds = Arc::new(feeds);
        let kept = feeds.open(ID, &stored(4)).unwrap();
        let mut writer = FeedWriter::new(kept.clone(), &feeds);
        let mut tail = Tail::new(kept.clone(), 4);
        for index in 5..40 {
            write(&mut writer, index, 1 << 20);
            writer.sync().unwrap();
            feeds.trim();
            assert_eq!(read(&mut tail), (vec![index], TailItem::Wait));
        }
        assert!((4 << 20..=8 << 20).contains(&kept.bytes()), "{}", kept.bytes());
        // The disk is the databases', also while a large transaction is written.
        let part = FeedRecord { index: 40, more: true, events: vec![b'x'; 1 << 20], ..FeedRecord::default() };
        let written = (0..20).take_while(|_| writer.add(&part).is_ok()).count();
        assert!((4..8).contains(&written), "{written}");
    }
}
