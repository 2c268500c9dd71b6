//! The files of all feeds, `DIR/changes/ID/FIRST`. A database's files are contiguous: on a gap, all of them are
//! removed and the feed restarts.
//!
//! Before a write would exceed the size limit, the oldest segments are removed, whichever database they belong to. But
//! [large rows](large) go first while they take over half of the limit. Those of the last transaction that has any may take up to
//! seven eighths, so that readers who keep up get them. The limit is lower on a nearly full disk.

pub(super) mod large;
mod log;
mod writer;

pub(crate) use self::log::{EndReason, FeedEnd, FeedLog, read_record};
pub(super) use self::log::{FeedLookup, Segment};
use super::error::FeedGap;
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
/// With less free space than this, the disk counts as nearly full.
const LOW_DISK_BYTES: u64 = 256 << 20;
/// On a nearly full disk, the feeds' size limit is the free space divided by this, as databases have priority.
const LOW_DISK_DIVISOR: u64 = 16;
/// The maximum size of the rows that the feed copies from the tables that one transaction renames (see
/// [`super::records`]). Checkpoints wait while these rows are read.
const MAX_VIEW_BYTES: u64 = 64 << 20;

/// The segment size for a total size limit.
fn segment_bytes(capacity: u64) -> u64 {
    (capacity / 8).clamp(MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES)
}

/// The reason that is reported when a feed restarts because it has missed transactions.
pub(super) const GAP_MESSAGE: &str = "transactions are missing";

/// The directory of feeds in a data directory.
fn directory(data_dir: &Path) -> PathBuf {
    data_dir.join("changes")
}

/// Removes the files of a node that has no feed any more.
pub(crate) fn remove_all(data_dir: &Path) {
    let directory = directory(data_dir);
    if directory.exists() {
        info!("{}: removed, as no database has a change feed", directory.display());
        let _ = remove_dir_all(&directory).inspect_err(|error| warn!("{}: {error}", directory.display()));
    }
}

/// The feeds of all databases on this node.
#[derive(Debug)]
pub(crate) struct Feeds {
    directory: PathBuf,
    /// The configured size limit.
    max_bytes: u64,
    /// The current segment size in bytes.
    segment: AtomicU64,
    /// The bytes that can be written before the limit has to be checked again.
    headroom: AtomicU64,
    /// Returns the free space of a disk.
    free_disk_bytes: fn(&Path) -> io::Result<u64>,
    all: Mutex<FeedsState>,
    /// The last entry that was read.
    position: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct FeedsState {
    logs: BTreeMap<DbId, Arc<FeedLog>>,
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

/// What a writer needs beyond the files' complete transactions and large rows.
#[derive(Clone, Copy, Debug, Default)]
struct Demand {
    /// The feed whose last segment is being written, and must stay.
    writing: Option<DbId>,
    /// Bytes in that segment.
    segment: u64,
    /// Bytes of a large row.
    large: u64,
    /// The entry of that row.
    large_index: Option<u64>,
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
    /// How often the feed has restarted after a gap.
    pub(crate) gaps: u64,
    /// Why there is no feed now.
    pub(crate) trouble: Option<String>,
}

impl Feeds {
    /// Creates the feeds of a data directory, with a total size limit of `max_bytes`.
    pub(crate) fn new(data_dir: &Path, max_bytes: u64) -> Feeds {
        let (all, position) = (Mutex::default(), watch::Sender::default());
        let segment = AtomicU64::new(segment_bytes(max_bytes));
        Feeds {
            directory: directory(data_dir),
            max_bytes,
            segment,
            headroom: AtomicU64::new(0),
            free_disk_bytes: limits::free_disk_bytes,
            all,
            position,
        }
    }

    /// Watches the index of the last entry that was read.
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

    /// Opens the feed of a database whose durable state is `stored`. After a gap, fails until the feed may restart.
    /// Blocks.
    pub(crate) fn open(&self, id: DbId, stored: &Durable) -> Result<Arc<FeedLog>, FeedGap> {
        let mut all = lock(&self.all);
        if let Some(why) = all.errors.get(&id) {
            return Err(FeedGap(why.clone()));
        }
        // The feed must reach the database file's position: earlier entries may be purged from the Raft log.
        let from = stored.target.max(stored.position.index);
        let is_up_to_date = |log: &FeedLog| log.end().index >= from;
        if let Some(log) = all.logs.get(&id) {
            // The feed has ended, but its writer hasn't noticed yet.
            if log.end().reason.is_some() {
                return Err(FeedGap(GAP_MESSAGE.into()));
            }
            if is_up_to_date(log) {
                return Ok(log.clone());
            }
            log.end_with(EndReason::Gap);
        }
        let directory = self.directory.join(id.to_string());
        let existing = FeedLog::open(id, &directory).unwrap_or_else(|error| {
            warn!("{}: {error}", directory.display());
            None
        });
        let log = match existing {
            Some(log) if is_up_to_date(&log) => log,
            existing => {
                if existing.is_some() {
                    *all.gaps.entry(id).or_default() += 1;
                    warn!(%id, from, "{GAP_MESSAGE} in the change feed; restarting the feed");
                }
                // After a gap, or after being turned on or off, the feed may have skipped transactions that were read from the log, so it
                // begins after them. Entries of other databases don't count: a reader that has this database's last
                // transaction has missed nothing.
                let has_skipped = all.gaps.contains_key(&id) || all.switched.contains(&id);
                let read = all.last_read.get(&id).copied().unwrap_or_default().max(all.purged);
                FeedLog::begin(id, &directory, if has_skipped { from.max(read) } else { from })
            }
        };
        let log = Arc::new(log);
        all.logs.insert(id, log.clone());
        Ok(log)
    }

    /// Ends the feed of a database after a gap, until [`Feeds::allow_restarts`].
    pub(super) fn end_with_gap(&self, id: DbId, why: &str) {
        let mut all = lock(&self.all);
        *all.gaps.entry(id).or_default() += 1;
        all.errors.insert(id, why.to_owned());
        if let Some(log) = all.logs.remove(&id) {
            log.end_with(EndReason::Gap);
        }
        self.remove(id);
    }

    /// Discards a database's feed because the feed is being turned on or off. Its readers get a gap.
    pub(super) fn reset(&self, id: DbId) {
        let mut all = lock(&self.all);
        all.switched.insert(id);
        if let Some(log) = all.logs.remove(&id) {
            log.end_with(EndReason::Gap);
        }
        self.remove(id);
    }

    /// Feeds that have ended because their files were removed or corrupted.
    pub(super) fn ended_feeds(&self) -> Vec<DbId> {
        let all = lock(&self.all);
        all.logs.iter().filter(|(_, log)| log.end().reason.is_some()).map(|(id, _)| *id).collect()
    }

    /// Records that the entries up to `index` were purged before they were read. Every feed ends with a gap, so
    /// that its readers notice.
    pub(super) fn skip_purged(&self, index: u64) {
        let mut all = lock(&self.all);
        for (id, log) in std::mem::take(&mut all.logs) {
            *all.gaps.entry(id).or_default() += 1;
            log.end_with(EndReason::Gap);
        }
        all.purged = index;
        self.sweep(|_| false);
        self.advance_to(index);
    }

    /// Allows ended feeds to restart.
    pub(super) fn allow_restarts(&self) {
        lock(&self.all).errors.clear();
    }

    /// Ends and removes the feed of a database that entry `index` has dropped.
    pub(super) fn remove_dropped(&self, id: DbId, index: u64) {
        let mut all = lock(&self.all);
        all.errors.remove(&id);
        all.last_read.remove(&id);
        if let Some(log) = all.logs.remove(&id) {
            log.end_with(EndReason::Dropped(index));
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
        lock(&self.all).logs.values().any(|log| log.readers.load(Ordering::Relaxed) > 0)
    }

    /// Creates a spill file for page images.
    pub(super) fn create_spill_file(&self) -> io::Result<SpillFile> {
        create_dir_all(&self.directory)?;
        SpillFile::new(&self.directory)
    }

    /// Removes the files of the databases for which `exists` is false.
    pub(super) fn sweep(&self, exists: impl Fn(DbId) -> bool) {
        self.stored_ids().into_iter().filter(|id| !exists(*id)).for_each(|id| self.remove(id));
    }

    /// Opens the feeds that haven't been used since the node's start, so that their files count toward the limit.
    pub(super) fn open_idle(&self) {
        for id in self.stored_ids() {
            let mut all = lock(&self.all);
            if all.logs.contains_key(&id) {
                continue;
            }
            let directory = self.directory.join(id.to_string());
            match FeedLog::open(id, &directory) {
                Ok(Some(log)) => _ = all.logs.insert(id, Arc::new(log)),
                Ok(None) => {}
                Err(error) => warn!("{}: {error}", directory.display()),
            }
        }
    }

    /// The databases that have a directory.
    fn stored_ids(&self) -> Vec<DbId> {
        let entries = read_dir(&self.directory).into_iter().flatten().flatten();
        let id = |name: std::ffi::OsString| name.to_str()?.parse().ok().map(DbId);
        entries.filter_map(|entry| id(entry.file_name())).collect()
    }

    /// The current size limit in bytes.
    fn capacity(&self) -> u64 {
        let free = (self.free_disk_bytes)(&self.directory).ok().filter(|free| *free < LOW_DISK_BYTES);
        free.map_or(self.max_bytes, |free| self.max_bytes.min(free / LOW_DISK_DIVISOR))
    }

    /// The size limit for the rows of the tables that a transaction renames. These rows must not displace most of the
    /// stored changes.
    pub(super) fn rename_view_limit(&self) -> usize {
        (self.capacity() / 4).min(MAX_VIEW_BYTES) as usize
    }

    /// Removes the oldest files above the limit.
    pub(super) fn trim(&self) {
        self.make_space(Demand::default());
    }

    /// Takes bytes from the room that the last check of the limit has left, if there are enough.
    fn take_headroom(&self, bytes: u64) -> bool {
        let take = |left: u64| left.checked_sub(bytes);
        self.headroom.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }

    /// Removes files until the others and a writer's demand fit within the limit. Returns false if they can't.
    fn make_space(&self, demand: Demand) -> bool {
        let all: Vec<_> = lock(&self.all).logs.values().cloned().collect();
        let is_spared = |log: &FeedLog| demand.writing == Some(log.id) && lock(&log.files).all.len() < 2;
        loop {
            all.iter().for_each(|log| log.remove_unreferenced());
            let capacity = self.capacity();
            let large = demand.large + all.iter().map(|log| log.large.bytes()).sum::<u64>();
            let size = large + demand.segment + all.iter().map(|log| log.segment_bytes()).sum::<u64>();
            self.segment.store(segment_bytes(capacity), Ordering::Relaxed);
            self.headroom.store(capacity.saturating_sub(size), Ordering::Relaxed);
            if size <= capacity {
                return true;
            }
            let with_segments = all.iter().filter(|log| log.segment_bytes() > 0 && !is_spared(log));
            let with_large = all.iter().filter(|log| log.large.end_of_first().is_some());
            let oldest_large = with_large.min_by_key(|log| log.large.end_of_first());
            let last_index =
                demand.large_index.or(all.iter().filter_map(|log| log.large.end_of_last()).max());
            let has_earlier_large = oldest_large.is_some_and(|log| log.large.end_of_first() < last_index);
            let share = if has_earlier_large { capacity / 2 } else { capacity - capacity / 8 };
            if large <= share
                && let Some(log) = with_segments.min_by_key(|log| log.oldest_after_trim())
            {
                log.remove_first(&mut lock(&log.files));
                continue;
            }
            let Some(log) = oldest_large else { return false };
            log.large.remove_first(log.start_of_segments());
        }
    }

    pub(crate) fn status(&self, registry: &Registry) -> FeedsStatus {
        let all = lock(&self.all);
        // After a gap, a feed may restart only with its next transaction or reader.
        let ids: BTreeSet<_> = all.logs.keys().chain(all.gaps.keys()).collect();
        let of = |id: &DbId| {
            let log = all.logs.get(id);
            Some(FeedStatus {
                name: registry.name_of(*id)?,
                oldest: log.map(|log| log.oldest()),
                newest: log.map(|log| log.end().index),
                bytes: log.map_or(0, |log| log.bytes()),
                readers: log.map_or(0, |log| log.readers.load(Ordering::Relaxed)),
                gaps: all.gaps.get(id).copied().unwrap_or_default(),
                trouble: all.errors.get(id).cloned(),
            })
        };
        FeedsStatus { index: *self.position.borrow(), databases: ids.into_iter().filter_map(of).collect() }
    }
}

#[cfg(test)]
mod limit_tests;

#[cfg(test)]
mod tests {
    use super::super::tail::{Tail, TailItem};
    use super::log::path;
    use super::*;
    use crate::feed::segment::FeedRecord;
    use quire_node_engine::db::context::Context;
    use quire_node_engine::db::registry::OpenLimits;
    use quire_node_engine::db::storage::side_file::Stamp;
    use quire_raft::LogPosition;
    use quire_vfs::format::PageSize;
    use quire_vfs::format::checksum::DbChecksum;
    use std::fs::File;
    use std::time::Duration;

    const ID: DbId = DbId(4);

    pub(super) fn stored(index: u64) -> Durable {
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

    /// The transactions that a reader gets, and the item that follows them.
    fn read(tail: &mut Tail) -> (Vec<u64>, TailItem) {
        let mut all = Vec::new();
        loop {
            match tail.step(|_| true, |_| false).unwrap() {
                TailItem::Record(record) if record.more => {}
                TailItem::Record(record) => all.push(record.index),
                end => return (all, end),
            }
        }
    }

    #[test]
    fn a_restart_keeps_complete_transactions_and_resets_the_feed_after_a_gap() {
        let dir = tempfile::tempdir().unwrap();
        let feeds = || Arc::new(Feeds::new(dir.path(), 64 << 20));
        let first = feeds();
        let log = first.open(ID, &stored(4)).unwrap();
        let mut writer = FeedWriter::new(log.clone(), &first);
        let mut tail = Tail::new(log.clone(), 4);
        assert_eq!(read(&mut tail), (vec![], TailItem::Wait));
        write(&mut writer, 7, 10);
        write(&mut writer, 9, 3 << 20);
        assert_eq!(read(&mut tail), (vec![7, 9], TailItem::Wait));
        // The node crashes in the middle of the next transaction.
        let record =
            FeedRecord { index: 10, more: true, events: vec![b'x'; 2 << 20], ..FeedRecord::default() };
        writer.add(&record).unwrap();
        assert_eq!(read(&mut tail), (vec![], TailItem::Wait));
        let again = feeds();
        let log = again.open(ID, &stored(9)).unwrap();
        assert_eq!((log.end().index, log.end().time), (9, 9));
        write(&mut FeedWriter::new(log.clone(), &again), 10, 10);
        assert_eq!(read(&mut Tail::new(log, 7)), (vec![9, 10], TailItem::Wait));
        // The database has a transaction that the feed never saw.
        let last = feeds();
        let log = last.open(ID, &stored(11)).unwrap();
        assert_eq!(Tail::new(log.clone(), 10).oldest_if_trimmed(|_| false), Some(11));
        assert_eq!(read(&mut Tail::new(log, 11)), (vec![], TailItem::Wait));
    }

    #[test]
    fn a_file_of_an_earlier_version_is_continued() {
        ["changes-1", "changes-2"].into_iter().for_each(continue_golden_file);
    }

    fn continue_golden_file(name: &str) {
        let dir = tempfile::tempdir().unwrap();
        let old = std::fs::read(format!("../../../tests/golden/{name}")).unwrap();
        let id = DbId(u64::from_le_bytes(old[16..24].try_into().unwrap()));
        let file = path(&dir.path().join(format!("changes/{id}")), 76);
        create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, old).unwrap();
        let feeds = Arc::new(Feeds::new(dir.path(), 64 << 20));
        let log = feeds.open(id, &stored(77)).unwrap();
        write(&mut FeedWriter::new(log.clone(), &feeds), 78, 10);
        assert_eq!(read(&mut Tail::new(log, 76)), (vec![77, 78], TailItem::Wait));
        assert_eq!(std::fs::read(&file).unwrap()[8], 3);
    }

    #[test]
    fn the_oldest_changes_are_trimmed_across_databases() {
        let dir = tempfile::tempdir().unwrap();
        let feeds = Arc::new(Feeds::new(dir.path(), 8 << 20));
        let [a, b] = [4, 5].map(|id| feeds.open(DbId(id), &stored(id)).unwrap());
        let mut writers = [&a, &b].map(|log| FeedWriter::new(log.clone(), &feeds));
        let mut stalled = Tail::new(a.clone(), 4);
        write(&mut writers[0], 6, 100);
        assert_eq!(read(&mut stalled).0, [6]);
        for index in 7..47 {
            write(&mut writers[index as usize % 2], index, 1 << 20);
            feeds.trim();
        }
        let size = [&a, &b].map(|log| log.bytes());
        assert!(size.iter().sum::<u64>() <= 8 << 20 && size.iter().all(|size| *size > 1 << 20), "{size:?}");
        assert_eq!(read(&mut stalled), (vec![], TailItem::Gone(a.oldest())));
        let expected: Vec<u64> = (7..47).filter(|index| index % 2 == 0 && *index > a.oldest()).collect();
        assert_eq!(read(&mut Tail::new(a.clone(), a.oldest())).0, expected);
        // An idle database loses all of its stored changes, and its feed continues.
        for index in 47..60 {
            write(&mut writers[1], index, 1 << 20);
            feeds.trim();
        }
        assert_eq!((a.bytes(), a.oldest()), (0, a.end().index));
        write(&mut writers[0], 60, 10);
        assert_eq!(read(&mut Tail::new(a.clone(), a.oldest())).0, [60]);
        feeds.remove_dropped(ID, 61);
        assert_eq!(read(&mut Tail::new(a, 60)).1, TailItem::Ended(EndReason::Dropped(61)));
    }

    /// The writer must not keep writing to deleted files, which readers can't open.
    #[test]
    fn removed_files_end_the_feed_with_a_gap() {
        let dir = tempfile::tempdir().unwrap();
        let feeds = Arc::new(Feeds::new(dir.path(), 64 << 20));
        let log = feeds.open(ID, &stored(4)).unwrap();
        let mut writer = FeedWriter::new(log.clone(), &feeds);
        write(&mut writer, 7, 10);
        writer.sync().unwrap();
        feeds.record_read(ID, 7);
        remove_dir_all(dir.path().join("changes")).unwrap();
        write(&mut writer, 8, 10);
        assert!(writer.sync().unwrap_err().to_string().contains("removed"));
        // While nothing is written, a reader is the first to notice.
        assert_eq!(read(&mut Tail::new(log.clone(), 4)).1, TailItem::Ended(EndReason::Gap));
        assert!(writer.sync().is_err() && feeds.open(ID, &stored(4)).is_err());
        assert_eq!(feeds.ended_feeds(), [ID]);
        feeds.record_read(ID, 8);
        // A transaction of another database is not a gap for this feed's readers.
        feeds.record_read(DbId(5), 9);
        feeds.advance_to(9);
        feeds.end_with_gap(ID, GAP_MESSAGE);
        feeds.allow_restarts();
        let log = feeds.open(ID, &stored(4)).unwrap();
        assert_eq!(
            (log.oldest(), feeds.ended_feeds()),
            (8, vec![]),
            "others may have been read, and are lost"
        );
        write(&mut FeedWriter::new(log.clone(), &feeds), 10, 10);
        assert_eq!(read(&mut Tail::new(log, 8)), (vec![10], TailItem::Wait));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_gap_stays_counted_while_the_database_is_idle() {
        let dir = tempfile::tempdir().unwrap();
        quire_node_engine::db::sql::register().unwrap();
        let keep = OpenLimits { max_open: 1, idle_timeout: Duration::from_secs(60) };
        let registry = Arc::new(Registry::new(dir.path(), Arc::new(Context::alone()), keep).unwrap());
        assert!(registry.create(stored(ID.0).position, "app", PageSize::DEFAULT));
        let feeds = Feeds::new(dir.path(), 64 << 20);
        let status = || {
            let all = feeds.status(&registry).databases;
            all.into_iter().map(|feed| (feed.gaps, feed.trouble)).collect::<Vec<_>>()
        };
        feeds.end_with_gap(ID, GAP_MESSAGE);
        assert_eq!(status(), [(1, Some(GAP_MESSAGE.to_owned()))]);
        feeds.allow_restarts();
        assert_eq!(status(), [(1, None)]);
        feeds.open(ID, &stored(4)).unwrap();
        assert_eq!(status(), [(1, None)]);
    }

    /// A reader learns that those changes are gone, and can continue after them.
    #[test]
    fn changes_up_to_a_missing_or_corrupt_file_are_discarded() {
        type Fault = fn(&Path, &Path);
        let corrupt: Fault = |file, _| std::fs::write(file, vec![7; 2 << 20]).unwrap();
        let truncate: Fault = |file, _| File::options().write(true).open(file).unwrap().set_len(50).unwrap();
        let remove: Fault = |file, _| std::fs::remove_file(file).unwrap();
        let rename: Fault = |file, dir| std::fs::rename(file, dir.join("copy")).unwrap();
        for inject in [corrupt, truncate, remove, rename] {
            for restarts in [false, true] {
                let dir = tempfile::tempdir().unwrap();
                let feeds = || Arc::new(Feeds::new(dir.path(), 8 << 20));
                let first = feeds();
                let mut log = first.open(ID, &stored(4)).unwrap();
                let mut writer = FeedWriter::new(log.clone(), &first);
                (5..9).for_each(|index| write(&mut writer, index, 1 << 20));
                let files = dir.path().join("changes/4");
                assert_eq!(read_dir(&files).unwrap().count(), 4);
                inject(&path(&files, 5), &files);
                if restarts {
                    log = feeds().open(ID, &stored(8)).unwrap();
                }
                assert_eq!(read(&mut Tail::new(log.clone(), 4)), (vec![5], TailItem::Gone(6)));
                assert_eq!((log.oldest(), read(&mut Tail::new(log, 6)).0), (6, vec![7, 8]));
            }
        }
    }

    /// A reader that keeps up misses no change.
    #[test]
    fn a_nearly_full_disk_keeps_the_last_changes() {
        let dir = tempfile::tempdir().unwrap();
        let mut feeds = Feeds::new(dir.path(), 1 << 30);
        feeds.free_disk_bytes = |_| Ok(128 << 20);
        let feeds = Arc::new(feeds);
        let log = feeds.open(ID, &stored(4)).unwrap();
        let mut writer = FeedWriter::new(log.clone(), &feeds);
        let mut tail = Tail::new(log.clone(), 4);
        for index in 5..40 {
            write(&mut writer, index, 1 << 20);
            writer.sync().unwrap();
            feeds.trim();
            assert_eq!(read(&mut tail), (vec![index], TailItem::Wait));
        }
        assert!((4 << 20..=8 << 20).contains(&log.bytes()), "{}", log.bytes());
        // Databases have priority for disk space, even while a large transaction is written.
        let part = FeedRecord { index: 40, more: true, events: vec![b'x'; 1 << 20], ..FeedRecord::default() };
        let written = (0..20).take_while(|_| writer.add(&part).is_ok()).count();
        assert!((4..8).contains(&written), "{written}");
    }
}
