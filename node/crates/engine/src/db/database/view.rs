//! A view is a consistent snapshot of a database at one entry, read page by page without blocking other users.
//!
//! Each view holds an ordinary read transaction of the node's SQLite. Its reader slot keeps the frames and pages of its
//! snapshot from being overwritten. The view reads the pages itself, bypassing SQLite, from the WAL and the file.

use super::Database;
use crate::db::apply::queue::Work;
use crate::db::storage::pages::FrameRange;
use crate::db::storage::wal::wal_path;
use crate::db::{DbError, sql};
use crate::runtime::blocking;
use quire_node_archive::history::view::LocalReplica;
use quire_node_util::journal_mode::{JournalMode, set_journal};
use quire_raft::LogPosition;
use quire_vfs::format::checksum::{DbChecksum, page_hash};
use quire_vfs::format::wal_index::{self, WalIndex};
use quire_vfs::format::{PageNo, PageSize};
use rusqlite::Connection;
use std::fs::File;
use std::io::{self, Write};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;
use tracing::debug;

/// How long to wait for the worker to pause.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Makes SQLite take a snapshot while reading only the database header, so that it works with a corrupt schema.
const SNAPSHOT_QUERY: &str = "PRAGMA user_version";

/// Is notified when the worker has paused, and is dropped to let it continue.
type PauseRequest = (Receiver<()>, SyncSender<()>);

/// A read transaction that has just taken its snapshot. The worker and checkpoints are paused until the caller has
/// captured the matching in-memory state.
pub(super) struct PausedRead<'a> {
    pub reader: Connection,
    pub checkpointing: MutexGuard<'a, ()>,
    /// Dropped to let the worker continue.
    pub resume_worker: SyncSender<()>,
}

/// A database at one entry.
pub struct View {
    // Dropped before `database`, as this connection must not be the last to close the file.
    reader: Connection,
    database: Arc<Database>,
    /// The position of the last entry in the view.
    pub position: LogPosition,
    /// The database checksum, computed from this node's page hashes.
    pub checksum: DbChecksum,
    /// Whether the files are known to match the page hashes. False while the log is replayed after a restart.
    pub consistent: bool,
    /// Whether the files are expected to match the page hashes, so that a mismatch means corruption.
    pub(crate) should_match_hashes: bool,
    /// The database's size in pages.
    pub pages: u32,
    /// The first page whose hash is in `hashes`.
    pub(crate) first: PageNo,
    /// The expected hashes of the requested pages.
    pub(crate) hashes: Vec<u64>,
    /// The pages that no checkpoint has copied to the database file yet.
    pub(crate) dirty: Vec<PageNo>,
    wal: File,
    frames: FrameRange,
}

impl Database {
    /// Pauses the worker, and begins a read transaction. With `wait`, waits for a running checkpoint first. Returns
    /// `None` if the worker or a checkpoint is busy; the caller may retry later.
    pub(super) fn pause(self: &Arc<Self>, wait: bool) -> Result<Option<PausedRead<'_>>, DbError> {
        if wait {
            drop(self.storage.lock_checkpoints());
        } else if self.storage.try_lock_checkpoints().is_none() {
            return Ok(None);
        }
        let reader = sql::checkpointer(self.path())?;
        self.storage.ensure_present()?;
        self.begin_read(reader, self.request_pause())
    }

    /// Queues a pause as a work item, as the worker is never idle under load.
    fn request_pause(self: &Arc<Self>) -> PauseRequest {
        let (paused, is_paused) = sync_channel(1);
        let (resume_worker, resume) = sync_channel::<()>(1);
        self.enqueue_before_held(Work::Pause { paused, resume });
        (is_paused, resume_worker)
    }

    fn begin_read(
        &self,
        reader: Connection,
        (is_paused, resume_worker): PauseRequest,
    ) -> Result<Option<PausedRead<'_>>, DbError> {
        let sql_error = sql::error(self.path(), "taking a snapshot");
        if blocking::receive(&is_paused, PAUSE_TIMEOUT).is_err() {
            return Ok(None);
        }
        // Take the checkpoint lock only after the pause, as the worker's current task may need it.
        let Some(checkpointing) = self.storage.try_lock_checkpoints() else { return Ok(None) };
        reader.execute_batch("BEGIN").map_err(&sql_error)?;
        reader.query_row(SNAPSHOT_QUERY, [], |_| Ok(())).map_err(&sql_error)?;
        Ok(Some(PausedRead { reader, checkpointing, resume_worker }))
    }

    /// Takes a view of the current state, with the hashes of `count` pages starting at `first`. Returns `None` if the
    /// database is busy; the caller may retry later. Blocks.
    fn view(self: &Arc<Self>, first: PageNo, count: u32) -> Result<Option<View>, DbError> {
        self.pause(true)?.map(|paused| self.view_of(paused, first, count)).transpose()
    }

    fn view_of(self: &Arc<Self>, paused: PausedRead<'_>, first: PageNo, count: u32) -> Result<View, DbError> {
        let region0 = self.storage.holder().region(0)?;
        // Read the backfill count before the header, as a writer may restart the WAL in between.
        let copied = wal_index::backfilled(region0);
        let header = wal_index::read_header(region0).ok_or_else(|| DbError::Index {
            path: self.path().to_owned(),
            reason: "the wal-index has no valid header".into(),
        })?;
        // If all frames are in the file, SQLite only reads the file, and takes reader slot 0
        // (walTryBeginRead).
        let is_backfilled = copied >= header.max_frame;
        let path = wal_path(self.path());
        let wal = File::open(&path).map_err(DbError::io(&path, "opening it"))?;
        self.storage.ensure_present()?;
        let state = self.state();
        Ok(View {
            database: self.clone(),
            position: state.applied.position(),
            checksum: state.applied.hashes().checksum(),
            consistent: state.applied.is_consistent(),
            should_match_hashes: state.applied.is_comparable(),
            pages: state.applied.pages(),
            first,
            hashes: state
                .applied
                .hashes()
                .as_slice()
                .iter()
                .skip(first.0 as usize - 1)
                .take(count as usize)
                .copied()
                .collect(),
            dirty: state.applied.dirty().iter().copied().collect(),
            wal,
            frames: if is_backfilled {
                FrameRange::default()
            } else {
                FrameRange { copied, last: header.max_frame }
            },
            reader: paused.reader,
        })
    }
}

impl View {
    /// Takes views of several databases at one entry. `between_entries` must run its argument while no entry is
    /// dispatched. Returns `None` if a database stays busy, or lacks an entry. Blocks.
    pub fn take_all(
        databases: &[Arc<Database>],
        between_entries: impl Fn(&mut dyn FnMut()),
    ) -> Result<Option<Vec<View>>, DbError> {
        retry_while_busy(|| {
            let mut readers = Vec::new();
            for database in databases {
                // A blocked worker must not keep the others paused.
                if database.pause(true)?.is_none() {
                    return Ok(None);
                }
                readers.push(sql::checkpointer(database.path())?);
            }
            let mut pauses = Vec::new();
            between_entries(&mut || pauses.extend(databases.iter().map(Database::request_pause)));
            let views = databases.iter().zip(readers).zip(pauses).map(|((database, reader), pause)| {
                let paused = database.begin_read(reader, pause)?.filter(|_| database.fenced().is_none());
                let view = paused.map(|paused| database.view_of(paused, PageNo(1), u32::MAX)).transpose()?;
                Ok(view.filter(|view| view.consistent))
            });
            views.collect()
        })
    }

    /// The connection whose read transaction has this state.
    pub fn connection(&self) -> &Connection {
        &self.reader
    }

    /// The database's page size.
    pub fn page_size(&self) -> PageSize {
        self.database.page_size
    }

    /// Reads a page from the WAL or the database file, whichever SQLite would use.
    pub(crate) fn read(&self, page: PageNo, out: &mut [u8]) -> Result<(), DbError> {
        self.database.storage.read_at(&self.wal, self.frames, page, out)
    }

    /// Reads a page, and checks it against its hash.
    pub fn read_verified(&self, page: PageNo, out: &mut [u8]) -> Result<bool, DbError> {
        self.read(page, out)?;
        let at = page.0.checked_sub(self.first.0);
        Ok(at.and_then(|at| self.hashes.get(at as usize)) == Some(&page_hash(page, out)))
    }
}

/// Retries an attempt that returns `None`, for about a second.
pub(crate) fn retry_while_busy<T>(
    mut attempt: impl FnMut() -> Result<Option<T>, DbError>,
) -> Result<Option<T>, DbError> {
    const ATTEMPTS: usize = 20;
    const RETRY_DELAY: Duration = Duration::from_millis(50);
    for _ in 0..ATTEMPTS {
        if let Some(done) = attempt()? {
            return Ok(Some(done));
        }
        blocking::sleep(RETRY_DELAY);
    }
    Ok(None)
}

impl Database {
    /// Takes a view of the database. Blocks, and retries briefly while the database is busy.
    pub fn wait_view(self: &Arc<Self>) -> Result<View, DbError> {
        self.wait_view_of(PageNo(1), u32::MAX)
    }

    /// As [`Database::wait_view`], with the hashes of only `count` pages from `first` on.
    pub(crate) fn wait_view_of(self: &Arc<Self>, first: PageNo, count: u32) -> Result<View, DbError> {
        let view = retry_while_busy(|| self.view(first, count))?;
        view.ok_or_else(|| DbError::Busy { path: self.path().into(), what: "taking a view of it", why: None })
    }
}

/// Why exporting a view as a file failed.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// Reading the database failed.
    #[error(transparent)]
    Db(#[from] DbError),
    /// A page doesn't match its hash.
    #[error(
        "page {page} of {name} is corrupt on this node, and is being repaired; take the backup from another node"
    )]
    Corrupt {
        /// The database's name.
        name: String,
        /// The corrupt page.
        page: PageNo,
    },
    /// Writing to the output failed.
    #[error("{0}")]
    Receiver(#[from] io::Error),
}

impl View {
    /// The number of bytes that [`View::write_file`] writes.
    pub fn file_size(&self) -> u64 {
        u64::from(self.pages) * u64::from(self.page_size().get())
    }

    /// Writes the view as a database file in this journal mode. Verifies each page; a corrupt one is reported to
    /// `database` and ends the export. Blocks.
    pub fn write_file(
        &self,
        database: &Arc<Database>,
        journal: JournalMode,
        out: &mut impl Write,
    ) -> Result<(), ExportError> {
        let mut image = vec![0; self.page_size().bytes()];
        for page in (1..=self.pages).map(PageNo) {
            if !self.read_verified(page, &mut image)? {
                database.report_corrupt_page(page, self.position.index);
                return Err(ExportError::Corrupt { name: database.name.clone(), page });
            }
            if page == PageNo(1) {
                set_journal(&mut image, journal);
            }
            out.write_all(&image)?;
        }
        Ok(())
    }
}

impl View {
    /// Reads and hashes all pages of the view. An unreadable page gets the hash 0.
    pub(crate) fn read_hashes(&self) -> Vec<u64> {
        let mut page = vec![0; self.page_size().bytes()];
        let mut hashes = Vec::with_capacity(self.hashes.len());
        let mut corrupt = 0;
        for number in (1..=self.pages).map(PageNo) {
            let hash = match self.read(number, &mut page) {
                Ok(()) => page_hash(number, &page),
                Err(error) => {
                    self.database.warn(format_args!("page {number}: can't be read: {error}"));
                    0
                }
            };
            corrupt += u32::from(self.hashes[number.0 as usize - 1] != hash);
            hashes.push(hash);
        }
        debug!(database = self.database.name, corrupt, pages = self.pages, "read all pages");
        hashes
    }
}

impl LocalReplica for Database {
    fn try_read(&self, page: PageNo, image: &mut [u8]) -> bool {
        self.storage.read_unlocked(page, image).is_ok()
    }
}
