//! Writes a committed transaction's pages into this node's live WAL, with this node's own salts and
//! checksums, concurrently with readers. It writes the frames first, then the hash tables, then the wal-index header;
//! see [`quire_vfs::format::append`].
//!
//! The caller holds the gate lock, which keeps all other users of the VFS from writing the WAL. A process that bypasses
//! the VFS ignores that lock, so [`Wal`] remembers the header that the wal-index should have. On a mismatch, it
//! restores that header and appends nothing, and the database is fenced ([`Wal::repair_index`]).

use crate::db::DbError;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use quire_node_util::files::{beside, remove_if_there};
use quire_vfs::fault;
use quire_vfs::format::append::Appender;
use quire_vfs::format::wal::{self, Checksum, FRAME_HEADER_SIZE, FrameHeader, HEADER_SIZE, Salts, WalHeader};
use quire_vfs::format::wal_index::{self, IndexHeader, Region, WalIndex};
use quire_vfs::format::{FrameNo, PageNo, PageSize};
use quire_vfs::holder::{Holder, IndexLock};
use quire_vfs::pace::Pace;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The WAL of one database, for writing.
#[derive(Debug)]
pub(crate) struct Wal {
    path: PathBuf,
    file: Arc<File>,
    page_size: PageSize,
    batch: Vec<u8>,
    pace: Pace,
    /// The wal-index header that was last published; `None` if none has been since the WAL was opened.
    published: Option<IndexHeader>,
    /// The file's header while it is hidden ([`Wal::hide`]).
    hidden: Option<[u8; HEADER_SIZE]>,
    /// Whether another program has truncated the WAL, so that `file` is a copy ([`Wal::detach`]).
    has_gap: bool,
}

pub(crate) type TakePage<'a> = dyn FnMut(PageNo, &[u8]) -> Result<(), DbError> + 'a;

/// The largest sector that SQLite assumes (`MAX_SECTOR_SIZE`).
const MAX_SECTOR: usize = 1 << 16;
/// Bytes of frames that are written at once.
const BATCH_BYTES: usize = 1 << 20;

pub(crate) fn wal_path(database: &Path) -> PathBuf {
    beside(database, "-wal")
}

impl Wal {
    /// Opens the WAL of a database, creating it if need be. The file carries no POSIX locks, so it is safe to open it
    /// outside SQLite.
    pub(crate) fn open(database: &Path, page_size: PageSize) -> Result<Wal, DbError> {
        let path = wal_path(database);
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
        let file = Arc::new(file.map_err(DbError::io(&path, "opening it"))?);
        // Raft's thread reads this file before each commit, and must not wait for the file system's journal to update its
        // access time. Only the file's owner may set this flag, and the WAL works without it.
        let _ = fcntl(&*file, FcntlArg::F_SETFL(OFlag::O_NOATIME));
        Ok(Wal {
            path,
            file,
            page_size,
            batch: Vec::new(),
            pace: Pace::default(),
            published: None,
            hidden: None,
            has_gap: false,
        })
    }

    pub(crate) fn file(&self) -> &Arc<File> {
        &self.file
    }

    /// Makes every write fail from now on, as on a full disk.
    #[cfg(test)]
    pub(crate) fn fail(&mut self) {
        self.file = File::open(&self.path).unwrap().into();
    }

    /// Renames a long WAL that is no longer needed, so that it can be removed in the background: truncating a WAL of
    /// several GB takes seconds. No app may be attached.
    pub(crate) fn discard(database: &Path) -> Result<(), DbError> {
        const MIN_BYTES: u64 = 64 << 20;
        let path = wal_path(database);
        let old = beside(&path, "-old");
        if path.metadata().is_ok_and(|metadata| metadata.len() >= MIN_BYTES) {
            std::fs::rename(&path, &old).map_err(DbError::io(&path, "moving it aside"))?;
        }
        // Also removes an old WAL that an earlier process left behind.
        if old.exists() {
            let removing = move || {
                if let Err(error) = std::fs::remove_file(&old) {
                    tracing::warn!("{}: {error}", old.display());
                }
            };
            let spawned = std::thread::Builder::new().name("remove-wal".into()).spawn(removing);
            spawned.map_err(DbError::io(&path, "removing it"))?;
        }
        Ok(())
    }

    /// Empties the WAL, and resets the wal-index to match. The caller ensures that no app is attached, or that readers
    /// are locked out.
    pub(crate) fn reset(&mut self, holder: &Holder, db_size: u32) -> Result<(), DbError> {
        self.file.set_len(0).map_err(DbError::io(&self.path, "truncating it"))?;
        let region0 = holder.region(0)?;
        let change = wal_index::recover_header(region0).map_or(0, |header| header.change.wrapping_add(1));
        let header = IndexHeader { pages: db_size, change, ..IndexHeader::empty() };
        wal_index::publish(region0, &header);
        wal_index::reset_checkpoint_info(region0, FrameNo(0));
        self.published = Some(header);
        Ok(())
    }

    /// Hides the header of an empty WAL. A recovery after a crash then finds no frame, and leaves the
    /// database file unchanged.
    pub(crate) fn hide(&mut self) {
        self.hidden = Some([0; HEADER_SIZE]);
    }

    /// Writes the hidden header to the file. Returns whether it was hidden.
    pub(crate) fn unhide(&mut self) -> Result<bool, DbError> {
        let Some(header) = self.hidden else { return Ok(false) };
        fault::point("takeover.published");
        // An all-zero header means that no frame was written yet; the first frame's writer writes the header.
        if header != [0; HEADER_SIZE] {
            self.write_header(&header)?;
        }
        self.hidden = None;
        Ok(true)
    }

    /// Whether the header is hidden.
    pub(crate) fn is_hidden(&self) -> bool {
        self.hidden.is_some()
    }

    fn write_header(&self, header: &[u8; HEADER_SIZE]) -> Result<(), DbError> {
        let written = self.file.write_all_at(header, 0).and_then(|()| self.file.sync_data());
        written.map_err(DbError::io(&self.path, "writing its header"))
    }

    /// Accepts the transaction that an app has published with this header.
    pub(crate) fn accept(&mut self, holder: &Holder, header: IndexHeader) -> Result<(), DbError> {
        self.published = Some(self.repair_checksums(holder, header)?);
        Ok(())
    }

    /// The first frame without a checksum since the last known publication, or in all of a WAL that was inherited from
    /// an earlier process.
    ///
    /// If `ROLLBACK TO` discards a frame that was overwritten in place, older versions of SQLite (3.31 and 3.40, but
    /// not 3.55) commit later frames without checksums. After a crash, stock SQLite would recover only the frames
    /// before those, and copy them over newer pages in the database file.
    pub(crate) fn first_without_checksum(&self, header: &IndexHeader) -> Result<Option<FrameNo>, DbError> {
        let checked =
            self.published.filter(|last| last.salts == header.salts).map_or(0, |last| last.max_frame.0);
        let mut bytes = [0; FRAME_HEADER_SIZE];
        for frame in (checked..header.max_frame.0).map(|before| FrameNo(before + 1)) {
            match self.file.read_exact_at(&mut bytes, wal::frame_offset(frame, self.page_size)) {
                Ok(()) if FrameHeader::lacks_checksum(&bytes) => return Ok(Some(frame)),
                Ok(()) => {}
                // Another program has truncated the file, which `Storage::check_wal` detects.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => break,
                Err(error) => return Err(DbError::io(&self.path, "reading a frame header")(error)),
            }
        }
        Ok(None)
    }

    /// Whether nothing was published since the WAL was opened, so that the next append reads all its frame headers.
    pub(crate) fn is_inherited(&self) -> bool {
        self.published.is_none()
    }

    /// Rewrites all checksums from [`Wal::first_without_checksum`] on, and returns the resulting header. That frame is
    /// written last, so that an interrupted repair is found again.
    pub(crate) fn repair_checksums(
        &self,
        holder: &Holder,
        header: IndexHeader,
    ) -> Result<IndexHeader, DbError> {
        let Some(first) = self.first_without_checksum(&header)? else { return Ok(header) };
        let io = || DbError::io(&self.path, "repairing its checksums");
        let offset = |frame| wal::frame_offset(FrameNo(frame), self.page_size);
        let end_of_previous_header = match first.0 {
            1 => HEADER_SIZE as u64,
            frame => offset(frame - 1) + FRAME_HEADER_SIZE as u64,
        };
        let mut previous = [0; 8];
        self.file.read_exact_at(&mut previous, end_of_previous_header - 8).map_err(io())?;
        let mut sum = Checksum::decode(&previous);
        let (mut head, mut page) = ([0; FRAME_HEADER_SIZE], vec![0; self.page_size.bytes()]);
        let mut first_head = head;
        for frame in first.0..=header.max_frame.0 {
            self.file.read_exact_at(&mut head, offset(frame)).map_err(io())?;
            self.file.read_exact_at(&mut page, offset(frame) + FRAME_HEADER_SIZE as u64).map_err(io())?;
            (head, sum) = FrameHeader::decode_unchecked(&head).encode(&page, header.salts, sum, header.order);
            if frame == first.0 {
                first_head = head;
            } else {
                self.file.write_all_at(&head, offset(frame)).map_err(io())?;
            }
        }
        let repaired = IndexHeader { frame_checksum: sum, ..header };
        wal_index::publish(holder.region(0)?, &repaired);
        fault::point("checksums.published");
        self.file.write_all_at(&first_head, offset(first.0)).map_err(io())?;
        Ok(repaired)
    }

    /// Whether this wal-index header can come from the applier or an app that uses the gate. A writer may have
    /// restarted the WAL without appending to it.
    pub(crate) fn is_known_header(&self, header: &IndexHeader) -> bool {
        self.published.is_none_or(|published| match header.max_frame.0 {
            0 => published.max_frame.0 == 0 || header.salts != published.salts,
            _ => {
                (header.salts, header.max_frame, header.pages)
                    == (published.salts, published.max_frame, published.pages)
            }
        })
    }

    /// Whether the WAL ends with the transaction that an app was instructed to publish, whose last frame is `last`.
    /// Copies of that frame may follow, with which SQLite pads the sector unless the VFS reports powersafe overwrite.
    pub(crate) fn ends_with(&self, header: &IndexHeader, (salts, last): (Salts, FrameNo)) -> bool {
        let size = FRAME_HEADER_SIZE + self.page_size.bytes();
        let Some(copies) = header.max_frame.0.checked_sub(last.0) else { return false };
        if header.salts != salts || copies as usize > MAX_SECTOR / size + 1 {
            return false;
        }
        // Reads a frame with its checksum zeroed, as copies differ only in their checksums.
        let frame = |number: u32| {
            let mut bytes = vec![0; size];
            let read =
                self.file.read_exact_at(&mut bytes, wal::frame_offset(FrameNo(number), self.page_size));
            bytes[FRAME_HEADER_SIZE - 8..FRAME_HEADER_SIZE].fill(0);
            read.ok().map(|()| bytes)
        };
        copies == 0
            || frame(last.0).is_some_and(|first| {
                (last.0 + 1..=header.max_frame.0).all(|copy| frame(copy).as_ref() == Some(&first))
            })
    }

    /// Repairs the wal-index after a writer died: the header, if the writer stopped between its two copies, and the
    /// count of backfilled frames, if it stopped while restarting the WAL. `expected` is what an app may have published
    /// since the last call. If another program has changed the index, restores the index and fails.
    pub(crate) fn repair_index(
        &self,
        holder: &Holder,
        expected: Option<(Salts, FrameNo)>,
    ) -> Result<IndexHeader, DbError> {
        let region0 = holder.region(0)?;
        let index = |reason: String| DbError::Index { path: holder.path().to_owned(), reason };
        let header = wal_index::recover_header(region0);
        let is_expected =
            |header: &IndexHeader| expected.is_some_and(|expected| self.ends_with(header, expected));
        let header = match (
            header.filter(|header| is_expected(header) || self.is_known_header(header)),
            self.published,
        ) {
            (Some(header), _) => header,
            (None, None) => return Err(index("the wal-index has no valid header".into())),
            (None, Some(published)) => {
                wal_index::publish(region0, &published);
                wal_index::finish_restart(region0, published);
                let found = header.map_or("has no valid header".into(), |header| {
                    format!("ends at frame {}", header.max_frame.0)
                });
                let expected_frame = published.max_frame.0;
                return Err(index(format!(
                    "a process that bypassed the gate has changed the wal-index: it {found}, and should end at \
                     frame {expected_frame}"
                )));
            }
        };
        Ok(wal_index::finish_restart(region0, header))
    }

    /// Restarts the WAL if all of it is in the database file and no reader needs it (SQLite's `walRestartLog`).
    fn restart(&self, holder: &Holder, header: IndexHeader) -> Result<IndexHeader, DbError> {
        let region0 = holder.region(0)?;
        if !is_copied(region0, &header) || !holder.try_lock(IndexLock::Readers)? {
            return Ok(header);
        }
        let restarted = publish_restart(region0, header);
        holder.unlock(IndexLock::Readers);
        Ok(restarted)
    }

    /// Like `restart`, for a node that appends nothing. It spares even the readers that ignore the WAL: the changed
    /// header would fail their upgrade to a write.
    pub(crate) fn restart_unused(
        &mut self,
        holder: &Holder,
        header: IndexHeader,
    ) -> Result<IndexHeader, DbError> {
        let region0 = holder.region(0)?;
        if !is_copied(region0, &header) || !holder.try_lock(IndexLock::AllReaders)? {
            return Ok(header);
        }
        let restarted = publish_restart(region0, header);
        holder.unlock(IndexLock::AllReaders);
        Ok(*self.published.insert(restarted))
    }

    /// Truncates the file to `length` bytes, which must include the frames of `header`.
    pub(crate) fn truncate(&self, header: &IndexHeader, length: u64) -> Result<(), DbError> {
        // The file of a restarted WAL has its old header until the first append. After a crash, stock SQLite would
        // recover the old frames that remain, and copy them over newer pages in the database file.
        if header.max_frame.0 == 0 {
            self.write_header(&[0; HEADER_SIZE])?;
        }
        self.file.set_len(length).map_err(DbError::io(&self.path, "truncating it"))
    }

    /// The checkpoint sequence for a new WAL header: one more than in the previous header.
    fn next_seq(&self, header: IndexHeader) -> u32 {
        let mut bytes = [0; HEADER_SIZE];
        if header.max_frame.0 > 0 || self.file.read_exact_at(&mut bytes, 0).is_err() {
            return 0;
        }
        WalHeader::decode(&bytes).map_or(0, |(last, _)| last.checkpoint_seq.wrapping_add(1))
    }

    /// Writes `pages` as frames and enters them into the hash tables. Nothing is visible before [`Wal::publish`] gets
    /// the header that this returns.
    pub(crate) fn prepare<'a>(
        &mut self,
        holder: &Holder,
        pages: impl ExactSizeIterator<Item = (PageNo, &'a [u8])> + Clone,
        db_size: u32,
    ) -> Result<IndexHeader, DbError> {
        let numbers = pages.clone().map(|(page, _)| page);
        self.prepare_from(holder, numbers, db_size, |frame| {
            pages.into_iter().try_for_each(|(page, data)| frame(page, data))
        })
    }

    /// As [`Wal::prepare`], for pages that don't fit into memory: `feed` delivers them one by one, in the
    /// order of `numbers`.
    pub(crate) fn prepare_from(
        &mut self,
        holder: &Holder,
        numbers: impl ExactSizeIterator<Item = PageNo>,
        db_size: u32,
        feed: impl FnOnce(&mut TakePage<'_>) -> Result<(), DbError>,
    ) -> Result<IndexHeader, DbError> {
        let header = self.repair_index(holder, None)?;
        let header = self.restart(holder, self.repair_checksums(holder, header)?)?;
        let new_salts = if header.salts == Salts::default() {
            let mut salts = Salts::default();
            salts.0[..4].copy_from_slice(&random().to_be_bytes());
            salts.0[4..].copy_from_slice(&random().to_be_bytes());
            salts
        } else {
            header.salts
        };
        let (mut appender, wal_header) =
            Appender::new(header, self.page_size, new_salts, self.next_seq(header));
        if let Some(bytes) = wal_header {
            match &mut self.hidden {
                Some(hidden) => *hidden = bytes,
                None => self.write_header(&bytes)?,
            }
        }
        let mut remaining = numbers.len();
        self.batch.clear();
        self.pace = Pace::default();
        feed(&mut |page, data| {
            remaining = remaining.saturating_sub(1);
            self.add_frame(&mut appender, page, data, if remaining == 0 { db_size } else { 0 })
        })?;
        fault::point("apply.framed");

        let index_err = DbError::index(holder.path());
        wal_index::sweep(holder, header.max_frame).map_err(&index_err)?;
        let first = header.max_frame.0;
        for (n, page) in (1u32..).zip(numbers) {
            wal_index::append(holder, FrameNo(first + n), page).map_err(&index_err)?;
        }
        fault::point("apply.indexed");
        Ok(appender.finish(db_size))
    }

    /// Adds a frame to the batch. The batch is written when it is large, and with the last frame, whose
    /// `commit_size` is not 0.
    fn add_frame(
        &mut self,
        appender: &mut Appender,
        page: PageNo,
        data: &[u8],
        commit_size: u32,
    ) -> Result<(), DbError> {
        let frame = appender.frame(page, data, commit_size);
        self.batch.extend_from_slice(&frame.header);
        self.batch.extend_from_slice(data);
        if commit_size != 0 || self.batch.len() >= BATCH_BYTES {
            let end = frame.offset + (frame.header.len() + data.len()) as u64;
            let start = end - self.batch.len() as u64;
            // Not `fstat`, which would slow the log's syncs: see `allocated_bytes` in `util/src/files.rs`.
            let read =
                || self.file.read_at(&mut [0], start - 1).map_err(DbError::io(&self.path, "reading it"));
            // The header may be hidden.
            if start > HEADER_SIZE as u64 && !self.has_gap && read()? == 0 {
                self.detach().map_err(DbError::io(&self.path, "copying it after its truncation"))?;
            }
            let written = self.file.write_all_at(&self.batch, start);
            written.map_err(DbError::io(&self.path, "writing frames"))?;
            let synced = self.pace.record_write(self.batch.len(), || self.file.sync_data());
            synced.map_err(DbError::io(&self.path, "syncing frames"))?;
            self.batch.clear();
        }
        Ok(())
    }

    /// Continues in an unnamed copy of a WAL that another program has truncated, for the rebuild. An append to the WAL
    /// itself would leave a hole, which readers would take for pages of zeros.
    fn detach(&mut self) -> io::Result<()> {
        let path = beside(&self.path, "-old");
        remove_if_there(&path)?;
        let mut copy = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
        remove_if_there(&path)?;
        let mut rest = &*self.file;
        rest.rewind()?;
        io::copy(&mut rest, &mut copy)?;
        (self.file, self.has_gap) = (Arc::new(copy), true);
        Ok(())
    }

    /// Whether an append has found the file truncated.
    pub(crate) fn has_gap(&self) -> bool {
        self.has_gap
    }

    /// Makes prepared frames visible.
    pub(crate) fn publish(&mut self, holder: &Holder, prepared: IndexHeader) -> Result<(), DbError> {
        wal_index::publish(holder.region(0)?, &prepared);
        self.published = Some(prepared);
        fault::point("apply.published");
        Ok(())
    }
}

/// Whether the WAL has frames, and all of them are in the database file.
fn is_copied(region0: &Region, header: &IndexHeader) -> bool {
    header.max_frame.0 > 0 && wal_index::backfilled(region0) == header.max_frame
}

/// Empties the wal-index, and returns its new header. The caller has locked the readers out.
fn publish_restart(region0: &Region, header: IndexHeader) -> IndexHeader {
    let restarted = IndexHeader { max_frame: FrameNo(0), salts: header.salts.next(random()), ..header };
    wal_index::publish(region0, &restarted);
    wal_index::reset_checkpoint_info(region0, FrameNo(0));
    restarted
}

fn random() -> u32 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(std::time::SystemTime::now()) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_frame_header_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let mut wal = Wal::open(&dir.path().join("a.db"), PageSize::DEFAULT).unwrap();
        let header = IndexHeader { max_frame: FrameNo(1), ..IndexHeader::empty() };
        assert_eq!(wal.first_without_checksum(&header).unwrap(), None, "the file is truncated");
        let mut frame = [0; FRAME_HEADER_SIZE];
        frame[3] = 1; // the page number
        wal.file.write_all_at(&frame, HEADER_SIZE as u64).unwrap();
        assert_eq!(wal.first_without_checksum(&header).unwrap(), Some(FrameNo(1)));
        wal.file = OpenOptions::new().write(true).open(&wal.path).unwrap().into();
        assert!(matches!(wal.first_without_checksum(&header), Err(DbError::Io { .. })));
    }

    /// On a stalled disk, updating the access time blocks Raft's thread, and with it the whole node.
    #[test]
    fn a_read_does_not_update_the_access_time() {
        let dir = tempfile::tempdir().unwrap();
        let wal = Wal::open(&dir.path().join("a.db"), PageSize::DEFAULT).unwrap();
        wal.file.write_all_at(&[1], 0).unwrap();
        wal.file.set_times(std::fs::FileTimes::new().set_accessed(std::time::UNIX_EPOCH)).unwrap();
        wal.file.read_exact_at(&mut [0], 0).unwrap();
        assert_eq!(wal.file.metadata().unwrap().accessed().unwrap(), std::time::UNIX_EPOCH);
    }

    #[test]
    fn copies_of_the_last_frame_fill_up_a_sector() {
        let dir = tempfile::tempdir().unwrap();
        let size = PageSize::new(512).unwrap();
        let wal = Wal::open(&dir.path().join("a.db"), size).unwrap();
        // Frames 1 and 2 are a transaction, 3 and 4 are copies of its last frame, and 5 has other content.
        for (number, (page, fill)) in (1u8..).zip([(1, 1), (2, 2), (2, 2), (2, 2), (2, 3)]) {
            let mut frame = vec![fill; FRAME_HEADER_SIZE + size.bytes()];
            frame[..8].copy_from_slice(&[0, 0, 0, page, 0, 0, 0, 2]);
            frame[16..24].fill(number); // the checksum
            wal.file.write_all_at(&frame, wal::frame_offset(FrameNo(number.into()), size)).unwrap();
        }
        let salts = Salts([7; 8]);
        let ends = |salts, last: u32, frame: u32| {
            let header =
                IndexHeader { salts: Salts([7; 8]), max_frame: FrameNo(last), ..IndexHeader::empty() };
            wal.ends_with(&header, (salts, FrameNo(frame)))
        };
        assert!(ends(salts, 2, 2) && ends(salts, 3, 2) && ends(salts, 4, 2));
        assert!(!ends(salts, 1, 2), "it isn't there yet");
        assert!(!ends(salts, 2, 1), "another page");
        assert!(!ends(salts, 5, 2), "another content");
        assert!(!ends(salts, 6, 2), "nothing there");
        assert!(!ends(Salts([8; 8]), 2, 2), "another log");
        assert!(!ends(salts, 1000, 2), "more than a sector");
    }
}
