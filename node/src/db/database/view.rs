//! A view: the whole database at one entry, page by page, while writers, readers and checkpoints continue.
//!
//! Each view holds an ordinary read transaction of the node's SQLite. Its reader slot keeps the frames and pages of its
//! snapshot from being overwritten. The view reads the pages itself, past SQLite, from the WAL and the file.

use crate::core::blocking;
use crate::core::lock::try_lock;
use crate::db::DbError;
use crate::db::database::{Database, Work};
use crate::db::sql;
use crate::db::storage::wal::wal_path;
use quire_raft::LogPosition;
use quire_vfs::format::checksum::{DbChecksum, page_hash};
use quire_vfs::format::wal::{FRAME_HEADER_SIZE, frame_offset};
use quire_vfs::format::wal_index::{self, WalIndex};
use quire_vfs::format::{FrameNo, PageNo, PageSize};
use rusqlite::Connection;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

/// How long to wait until the worker is idle.
const PATIENCE: Duration = Duration::from_secs(10);
/// Makes SQLite take a snapshot, and read nothing but the database header: a damaged schema must be no hindrance.
const READ: &str = "PRAGMA user_version";

/// A read transaction that has just taken its snapshot, and with it what must not move before the caller has taken
/// down what belongs to it: the worker rests, and there is no checkpoint.
pub(in crate::db) struct Rest<'a> {
    pub reader: Connection,
    pub checkpointing: MutexGuard<'a, ()>,
    /// Dropped to let the worker continue.
    pub go_on: SyncSender<()>,
}

/// A database at one entry.
pub struct View {
    // Dropped before the database, as it must not be the last one to close the file.
    _reader: Connection,
    database: Arc<Database>,
    /// The last entry in it.
    pub position: LogPosition,
    /// Its checksum, as this node's state has it.
    pub checksum: DbChecksum,
    /// Whether files and hashes are of the same entry. They aren't while the log is read again after a start.
    pub consistent: bool,
    /// Whether they should be, so that a page that differs from its hash is corrupt.
    pub comparable: bool,
    pub pages: u32,
    /// The first page whose hash is in `hashes`.
    pub first: PageNo,
    /// The expected hashes of the requested pages.
    pub hashes: Vec<u64>,
    /// The pages that may be different in the file.
    pub dirty: Vec<PageNo>,
    wal: File,
    frames: FrameRange,
}

/// The frames of the WAL that pages are read from.
#[derive(Clone, Copy, Default)]
pub(in crate::db) struct FrameRange {
    /// The last frame that a checkpoint has copied. SQLite reads pages up to it from the file (`minFrame`), so
    /// damage there has to be found although the WAL still has them.
    pub copied: FrameNo,
    pub last: FrameNo,
}

impl Database {
    /// Pauses the database for a moment. With `wait`, waits for a running checkpoint first. `None`: it can't
    /// be paused now; try again later.
    pub(in crate::db) fn rest(self: &Arc<Self>, wait: bool) -> Result<Option<Rest<'_>>, DbError> {
        if wait {
            drop(blocking::lock(&self.checkpointing));
        } else if try_lock(&self.checkpointing).is_none() {
            return Ok(None);
        }
        let sql_error = sql::error(self.path(), "taking a snapshot");
        let reader = sql::checkpointer(self.path())?;
        self.still_there()?;
        // Done by the worker itself, as it is never idle under load.
        let (paused, at_rest) = sync_channel(1);
        let (go_on, resume) = sync_channel::<()>(1);
        self.enqueue_before_held(Work::Pause { paused, resume });
        if blocking::receive(&at_rest, PATIENCE).is_err() {
            return Ok(None);
        }
        // Taken only now, as the worker's present task may need it.
        let Some(checkpointing) = try_lock(&self.checkpointing) else { return Ok(None) };
        reader.execute_batch("BEGIN").map_err(&sql_error)?;
        reader.query_row(READ, [], |_| Ok(())).map_err(&sql_error)?;
        Ok(Some(Rest { reader, checkpointing, go_on }))
    }

    /// A view of the present state, with the hashes of `count` pages from `first` on. Blocks. `None`: it
    /// isn't possible now; try again later.
    fn view(self: &Arc<Self>, first: PageNo, count: u32) -> Result<Option<View>, DbError> {
        let Some(rest) = self.rest(true)? else { return Ok(None) };
        let region0 = self.holder.region(0)?;
        // Read before the header, as a writer may restart the WAL in between.
        let copied = wal_index::backfilled(region0);
        let header = wal_index::read_header(region0).ok_or_else(|| DbError::Index {
            path: self.path().to_owned(),
            reason: "the wal-index has no valid header".into(),
        })?;
        // If all frames are in the file, SQLite only reads the file, and takes reader slot 0
        // (walTryBeginRead).
        let filled = copied >= header.max_frame;
        let path = wal_path(self.path());
        let wal = File::open(&path).map_err(DbError::io(&path, "opening it"))?;
        self.still_there()?;
        let state = self.state();
        Ok(Some(View {
            database: self.clone(),
            position: state.applied.position,
            checksum: state.applied.hashes().checksum(),
            consistent: state.applied.is_consistent(),
            comparable: state.applied.is_comparable(),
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
            dirty: state.applied.dirty.iter().copied().collect(),
            wal,
            frames: if filled {
                FrameRange::default()
            } else {
                FrameRange { copied, last: header.max_frame }
            },
            _reader: rest.reader,
        }))
    }
}

impl Database {
    pub fn has_pages(&self, pages: &[(PageNo, u64)]) -> Vec<bool> {
        let state = self.state();
        let hashes = state.applied.hashes();
        pages.iter().map(|(page, hash)| hashes.get(*page) == Some(*hash)).collect()
    }

    /// The hashes of all pages, and the last entry in them.
    pub fn hashes(&self) -> (u64, Vec<u64>) {
        let state = self.state();
        (state.applied.last(), state.applied.hashes().as_slice().to_vec())
    }

    /// Reads consecutive pages without a lock or a wait. While others write or checkpoint, a page may be
    /// older, newer or torn, which the caller has to check.
    pub fn read_as_found(&self, first: PageNo, out: &mut [u8]) -> Result<(), DbError> {
        let region0 = self.holder.region(0)?;
        let last = wal_index::read_header(region0).map_or(FrameNo(0), |header| header.max_frame);
        let frames = FrameRange { last, ..FrameRange::default() };
        let path = wal_path(self.path());
        let wal = File::open(&path).map_err(DbError::io(&path, "opening it"))?;
        for (n, page) in (0..).zip(out.chunks_exact_mut(self.page_size.bytes())) {
            self.read_at(&wal, frames, PageNo(first.0.saturating_add(n)), page)?;
        }
        Ok(())
    }

    /// Reads a page from these frames of the WAL, or else from the file.
    pub(in crate::db) fn read_at(
        &self,
        wal: &File,
        frames: FrameRange,
        page: PageNo,
        out: &mut [u8],
    ) -> Result<(), DbError> {
        let newest = wal_index::find(&self.holder, page, frames.last).map_err(DbError::index(self.path()))?;
        match newest.filter(|frame| *frame > frames.copied) {
            None => Ok(self.holder.read_page(page, self.page_size, out)?),
            Some(frame) => {
                let at = frame_offset(frame, self.page_size) + FRAME_HEADER_SIZE as u64;
                let read = wal.read_exact_at(out, at);
                read.map_err(DbError::io(&wal_path(self.path()), "reading a frame"))
            }
        }
    }
}

impl View {
    pub fn page_size(&self) -> PageSize {
        self.database.page_size
    }

    /// Reads a page from where SQLite reads it.
    pub fn read(&self, page: PageNo, out: &mut [u8]) -> Result<(), DbError> {
        self.database.read_at(&self.wal, self.frames, page, out)
    }

    /// Reads a page, and checks it against its hash.
    pub fn is_sound(&self, page: PageNo, out: &mut [u8]) -> Result<bool, DbError> {
        self.read(page, out)?;
        let at = page.0.checked_sub(self.first.0);
        Ok(at.and_then(|at| self.hashes.get(at as usize)) == Some(&page_hash(page, out)))
    }
}

/// Repeats an attempt while it isn't possible.
pub fn patiently<T>(mut attempt: impl FnMut() -> Result<Option<T>, DbError>) -> Result<Option<T>, DbError> {
    const ATTEMPTS: usize = 20;
    for _ in 0..ATTEMPTS {
        if let Some(done) = attempt()? {
            return Ok(Some(done));
        }
        blocking::sleep(Duration::from_millis(50));
    }
    Ok(None)
}

impl Database {
    /// A view of the database; waits for a while if necessary.
    pub fn wait_view(self: &Arc<Self>) -> Result<View, DbError> {
        self.wait_view_of(PageNo(1), u32::MAX)
    }

    /// The same with the hashes of some pages.
    pub fn wait_view_of(self: &Arc<Self>, first: PageNo, count: u32) -> Result<View, DbError> {
        let view = patiently(|| self.view(first, count))?;
        let busy = || io::Error::from(io::ErrorKind::ResourceBusy);
        view.ok_or_else(|| DbError::io(self.path(), "taking a view of it")(busy()))
    }
}
