//! Rebuilds the files of a database after they were removed, replaced or truncated while the node had them open.
//!
//! The node still has the old files open, so it can read most of their pages. The page hashes in memory show whether
//! the WAL or the database file has the valid image. So only overwritten pages are lost, even without another node.
//!
//! 1. All pages are written to `NAME.db-renewing`, and their hashes to `NAME.db-renewed-quire`, synced. Then
//!    `NAME.db-renewing` is renamed to `NAME.db-renewed`. After a crash from here on, the next startup performs the
//!    remaining steps ([`complete`]), as the old files may be gone.
//! 2. The old wal-index is retired, which makes apps that still map it reopen the database.
//! 3. The side file is replaced, then the database file; WAL and wal-index are removed. The database is then opened as
//!    at startup, which reads and verifies all pages.
//!
//! Lost pages come from another node, as for any fenced database. Pages that only the WAL had are in the log,
//! too: the durable entry stays the same, so that a restart can read them again.

use crate::db::DbError;
use crate::db::storage::Storage;
use crate::db::storage::creation::{empty_state, move_aside};
use crate::db::storage::side_file::{Durable, SideFile, side_path};
use crate::db::storage::stamp::Stamp;
use bytes::Bytes;
use quire_node_core::command::DbId;
use quire_node_util::files::{beside, remove_if_there, sync_dir};
use quire_raft::LogPosition;
use quire_vfs::fault;
use quire_vfs::format::checksum::{PageHashes, page_hash};
use quire_vfs::format::database::{DatabaseHeader, MAGIC};
use quire_vfs::format::transaction::Transaction;
use quire_vfs::format::wal::{FRAME_HEADER_SIZE, frame_offset};
use quire_vfs::format::wal_index::{self, WalIndex};
use quire_vfs::format::{FrameNo, PageNo, PageSize};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use tracing::warn;

/// The suffix of the new database file once it is complete.
const COMPLETE_SUFFIX: &str = "-renewed";
/// The suffix of the new database file while it is being written.
const PARTIAL_SUFFIX: &str = "-renewing";

/// For each page, the WAL frames that may contain it, oldest first.
type Frames = BTreeMap<PageNo, Vec<FrameNo>>;

/// Writes new files for a database from its old, open ones. No checkpoint may run meanwhile.
pub(crate) struct Rebuild<'a> {
    pub storage: &'a Storage,
    pub id: DbId,
    /// The last applied entry, and the hashes after it.
    pub position: LogPosition,
    pub hashes: PageHashes,
    /// The recorded state of the old database file.
    pub durable: Durable,
    /// The pages that no checkpoint has copied.
    pub dirty: BTreeSet<PageNo>,
    /// A committed transaction that its app may not have published.
    pub unpublished: Option<Bytes>,
}

impl Rebuild<'_> {
    /// Writes the new files, and replaces the old ones. Returns the lost pages, and whether the log has them all.
    pub(crate) fn run(self) -> Result<(Vec<PageNo>, bool), DbError> {
        let Rebuild { position, durable, ref hashes, ref dirty, ref unpublished, .. } = self;
        let (path, part) =
            (beside(self.storage.path(), COMPLETE_SUFFIX), beside(self.storage.path(), PARTIAL_SUFFIX));
        let frames = self.frames()?;
        let body = unpublished.as_ref().and_then(|body| Transaction::decode(body).ok());
        let unpublished_pages: BTreeMap<PageNo, &[u8]> = body.iter().flat_map(Transaction::pages).collect();
        let missing = self.write_pages(&part, hashes, &frames, &unpublished_pages)?;

        // Pages that only the WAL had can be read from the log again, as after an interrupted checkpoint.
        let in_log = !missing.is_empty() && missing.iter().all(|page| dirty.contains(page));
        let index = position.index;
        let (durable, hashes) = if in_log {
            let mut old = hashes.as_slice().to_vec();
            old.resize(durable.pages as usize, 0);
            let target = durable.target.max(index);
            let durable = Durable { target, stamp: Stamp::default(), ..durable };
            (durable, Cow::Owned(PageHashes::from_hashes(self.storage.page_size(), old)))
        } else {
            let stamp = if missing.is_empty() { Stamp::default() } else { Stamp::default().corrupt() };
            (Durable { stamp, ..Durable::of(position, index, hashes) }, Cow::Borrowed(hashes))
        };
        SideFile::create(&path, self.id, &durable, &hashes)?;
        sync_dir(&path).map_err(DbError::io(&path, "syncing its directory"))?;
        std::fs::rename(&part, &path).map_err(DbError::io(&path, "completing it"))?;
        if self.storage.ensure_in_place().is_err() && !missing.is_empty() {
            move_replacement_aside(self.storage.path())?;
        }
        if let Ok(region0) = self.storage.holder().region(0)
            && !self.storage.holder().has_lost_index()
        {
            wal_index::retire(region0);
        }
        sync_dir(&path).map_err(DbError::io(&path, "syncing its directory"))?;
        fault::point("rebuild.written");
        complete(self.storage.path())?;
        Ok((missing, in_log))
    }

    /// Lists all frames of the WAL, including uncommitted and stale ones: the page hashes show which are valid.
    fn frames(&self) -> Result<Frames, DbError> {
        let files = self.storage.files();
        let file = files.wal_file();
        let io = || DbError::io(self.storage.path(), "reading its WAL");
        let len = file.metadata().map_err(io())?.len();
        let mut frames = Frames::new();
        for frame in (1..).map(FrameNo) {
            let mut page = [0; 4];
            if frame_offset(FrameNo(frame.0 + 1), self.storage.page_size()) > len {
                break;
            }
            file.read_exact_at(&mut page, frame_offset(frame, self.storage.page_size())).map_err(io())?;
            frames.entry(PageNo(u32::from_be_bytes(page))).or_default().push(frame);
        }
        Ok(frames)
    }

    /// Writes each page that matches its hash, and returns the pages that are lost.
    fn write_pages(
        &self,
        path: &Path,
        hashes: &PageHashes,
        frames: &Frames,
        unpublished_pages: &BTreeMap<PageNo, &[u8]>,
    ) -> Result<Vec<PageNo>, DbError> {
        let io = |what| DbError::io(path, what);
        let file = File::create(path).map_err(io("creating it"))?;
        let mut out = BufWriter::with_capacity(1 << 20, &file);
        let files = self.storage.files();

        // The owner may have restored the correct file at this path. That file isn't the one that the node has locked,
        // so opening and closing it drops no POSIX locks.
        let replacement =
            self.storage.ensure_in_place().err().and_then(|_| File::open(self.storage.path()).ok());
        let (mut missing, mut image) = (Vec::new(), vec![0; self.storage.page_size().bytes()]);
        for page in (1..=hashes.len()).map(PageNo) {
            let is_valid = |image: &[u8]| hashes.get(page) == Some(page_hash(page, image));
            let is_in_wal = frames.get(&page).into_iter().flatten().rev().any(|frame| {
                let at = frame_offset(*frame, self.storage.page_size()) + FRAME_HEADER_SIZE as u64;
                files.wal_file().read_exact_at(&mut image, at).is_ok() && is_valid(&image)
            });
            if !is_in_wal {
                match unpublished_pages.get(&page).filter(|data| is_valid(data)) {
                    Some(data) => image.copy_from_slice(data),
                    None => self.storage.holder().read_page(page, self.storage.page_size(), &mut image)?,
                }
            }
            if !is_valid(&image)
                && let Some(replacement) = &replacement
            {
                let mut other = vec![0; image.len()];
                let read = replacement.read_exact_at(&mut other, self.storage.page_size().offset_of(page));
                if read.is_ok() && is_valid(&other) {
                    image = other;
                }
            }
            if !is_valid(&image) {
                missing.push(page);
                if page == PageNo(1) && !is_header(&image, self.storage.page_size()) {
                    // SQLite must be able to open the file, so that the other pages can be compared.
                    image = empty_state(Default::default(), self.storage.page_size()).0;
                }
            }
            out.write_all(&image).map_err(io("writing it"))?;
        }
        out.flush().map_err(io("writing it"))?;
        drop(out);
        file.sync_all().map_err(io("syncing it"))?;
        Ok(missing)
    }
}

/// Whether a page begins like a database with this page size in WAL mode.
pub(in crate::db) fn is_header(page: &[u8], size: PageSize) -> bool {
    DatabaseHeader::decode(page).is_ok_and(|header| header.page_size == size && header.wal_mode)
}

/// Completes an interrupted [`Rebuild`], or removes its incomplete files. To be called before the
/// database is opened.
pub(in crate::db) fn complete(database: &Path) -> Result<(), DbError> {
    let path = beside(database, COMPLETE_SUFFIX);
    let remove = |path: PathBuf| remove_if_there(&path).map(drop).map_err(DbError::io(&path, "removing it"));
    remove(beside(database, PARTIAL_SUFFIX))?;
    if !path.exists() {
        return remove(side_path(&path));
    }
    let (new_side, side) = (side_path(&path), side_path(database));
    if new_side.exists() {
        std::fs::rename(&new_side, &side).map_err(DbError::io(&side, "replacing it"))?;
        sync_dir(&side).map_err(DbError::io(&side, "syncing its directory"))?;
        fault::point("rebuild.begun");
    }
    // After this, only processes that already have the old files open can see them.
    for suffix in ["-shm", "-wal", "-journal"] {
        remove(beside(database, suffix))?;
    }
    std::fs::rename(&path, database).map_err(DbError::io(database, "replacing it"))?;
    sync_dir(database).map_err(DbError::io(database, "syncing its directory"))
}

/// Replaces the database file with a copy, to detach the processes that have the old file open.
pub(in crate::db) fn copy(database: &Path) -> Result<(), DbError> {
    let (path, part) = (beside(database, COMPLETE_SUFFIX), beside(database, PARTIAL_SUFFIX));
    let copied = std::fs::copy(database, &part).and_then(|_| File::open(&part)?.sync_all());
    copied.and_then(|()| std::fs::rename(&part, &path)).map_err(DbError::io(&part, "copying to it"))?;
    complete(database)
}

/// Moves a file aside if it is another SQLite database that has replaced the database file.
fn move_replacement_aside(database: &Path) -> Result<(), DbError> {
    let mut head = [0; 16];
    // This isn't the file that the node has locked, so closing it drops no POSIX locks.
    let is_database = File::open(database).and_then(|file| file.read_exact_at(&mut head, 0)).is_ok();
    if !is_database || &head != MAGIC {
        return Ok(());
    }
    let aside = move_aside(database)?;
    warn!("{} was replaced by another database, which is kept as {}", database.display(), aside.display());
    Ok(())
}

/// Completes an interrupted rebuild, and returns whether this database's files exist.
pub(crate) fn has_files(path: &Path, id: DbId, page_size: PageSize) -> Result<bool, DbError> {
    complete(path)?;
    Ok(SideFile::identify(path)? == Some((id, page_size)) && path.exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that dies at any step has either the old files or the new ones, complete, at its next start.
    #[test]
    fn an_interrupted_rebuild_is_completed_or_undone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let files: [(&str, &[&str], &str); 5] = [
            ("written in part", &["-renewing"], "old"),
            ("hashes written", &["-renewing", "-renewed-quire"], "old"),
            ("complete", &["-renewed", "-renewed-quire"], "new"),
            ("side file replaced", &["-renewed"], "new"),
            ("over", &[], "old"),
        ];
        for (step, suffixes, expected) in files {
            std::fs::write(&path, "old").unwrap();
            std::fs::write(beside(&path, "-wal"), "of the old").unwrap();
            std::fs::write(side_path(&path), "old").unwrap();
            suffixes.iter().for_each(|suffix| std::fs::write(beside(&path, suffix), "new").unwrap());
            complete(&path).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), expected, "{step}");
            assert_eq!(beside(&path, "-wal").exists(), expected == "old", "{step}");
            let is_new = suffixes == ["-renewed", "-renewed-quire"];
            let side = std::fs::read_to_string(side_path(&path)).unwrap();
            assert_eq!(side, if is_new { "new" } else { "old" }, "{step}");
            for suffix in ["-renewing", "-renewed", "-renewed-quire"] {
                assert!(!beside(&path, suffix).exists(), "{step}: {suffix}");
            }
        }
    }
}
