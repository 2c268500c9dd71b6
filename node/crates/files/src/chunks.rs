//! The content of the files in the database.
//!
//! A file is a list of `extents`, each of which names its bytes by their SHA-256. Each full block is one extent. The last
//! block has one more for each append, until it is full or has too many. `seq` is the change that has written an extent.
//!
//! The bytes are a row of `chunks`, which any number of extents may share. Chunks are written before their extents, in
//! transactions of their own. There are no reference counts: `candidates` lists the chunks that may be unused.
//!
//! A file from format 1 or from a backup is one extent, whose bytes begin the row of `sqlar` that `members` names, until
//! it is [split](FileTable::split_member).

use super::progress::WorkProgress;
use super::table::FileTable;
use super::version::{BLOCK_BYTES, DATABASE_PREFIX, Sha256, StoredFile, ZERO_BLOCK, sha256};
use anyhow::{Context as _, ensure};
use nix::libc::{PATH_MAX, S_IFLNK};
use ring::digest::{Context, SHA256};
use rusqlite::blob::Blob;
use rusqlite::{MAIN_DB, OptionalExtension as _};
use std::collections::HashSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

/// The limits for deleting chunks in one transaction.
const MAX_COLLECTED_BYTES: i64 = 16 << 20;
const MAX_COLLECTED_CHUNKS: i64 = 200;
/// How many free pages one transaction returns to the file system, at most.
const VACUUM_PAGES: i64 = 192;
/// A database from format 1 is rebuilt if it has no more data than this, as commits wait meanwhile.
const MAX_REBUILT_PAGES: i64 = 8192;
const AUTO_VACUUM: &str = "SELECT auto_vacuum FROM pragma_auto_vacuum";
const INCREMENTAL: i64 = 2;

/// The database lacks some of a file's bytes, or has others. Up to version 0.4.0, an undo could cause that.
#[derive(Debug, thiserror::Error)]
#[error("its stored content {0}")]
pub(super) struct DamagedContent(pub &'static str);

const INCOMPLETE: DamagedContent = DamagedContent("is incomplete");

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct FileExtent {
    pub start: u64,
    pub size: u64,
    pub hash: Sha256,
}

impl FileTable {
    /// The extents of a node that were written after the change `seq`, in order.
    pub(super) fn extents(&self, node: i64, seq: i64) -> rusqlite::Result<Vec<FileExtent>> {
        let sql = "SELECT start, size, hash FROM extents WHERE node = ? AND seq > ? ORDER BY start";
        let mut extents = self.db.prepare_cached(sql)?;
        let rows = extents.query_map([node, seq], |row| {
            let number = |column| row.get(column).map(i64::cast_unsigned);
            Ok(FileExtent { start: number(0)?, size: number(1)?, hash: row.get(2)? })
        })?;
        rows.collect()
    }

    /// Changes the extents of a node that differ from these.
    pub(super) fn set_extents(&self, node: i64, extents: &[FileExtent], seq: i64) -> anyhow::Result<()> {
        let mut added: HashSet<FileExtent> = extents.iter().copied().collect();
        for old in self.extents(node, 0)?.into_iter().filter(|old| !added.remove(old)) {
            self.change("DELETE FROM extents WHERE node = ? AND start = ?", [node, old.start.cast_signed()])?;
            self.add_candidate(&old.hash)?;
        }
        for extent in extents.iter().filter(|extent| added.contains(extent)) {
            let sql = "INSERT INTO extents SELECT ?1, ?2, ?3, ?4, ?5
                       WHERE ?4 IN (SELECT hash FROM chunks) OR ?4 IN (SELECT hash FROM members)";
            let values = (node, extent.start.cast_signed(), extent.size.cast_signed(), extent.hash, seq);
            ensure!(self.change(sql, values)? == 1, "the database has lost a chunk while it was written");
        }
        Ok(())
    }

    /// The first nodes after an id, and whether each has all its extents and their bytes. This reads only indexes.
    pub(super) fn check_nodes(&self, after: i64, count: i64) -> rusqlite::Result<Vec<(i64, bool)>> {
        let mut nodes = self.db.prepare_cached(
            "SELECT id, size <= (
                 SELECT ifnull(sum(extents.size), 0) FROM extents WHERE node = nodes.id
                 AND (extents.hash IN (SELECT hash FROM chunks) OR extents.hash IN (SELECT hash FROM members)))
             FROM nodes WHERE id > ? ORDER BY id LIMIT ?",
        )?;
        nodes.query_map([after, count], |row| row.try_into())?.collect()
    }

    pub(super) fn has_chunk(&self, hash: &Sha256) -> rusqlite::Result<bool> {
        self.db.prepare_cached("SELECT 1 FROM chunks WHERE hash = ?")?.exists([hash])
    }

    pub(super) fn add_chunk(&self, hash: &Sha256, data: &[u8]) -> rusqlite::Result<()> {
        self.change("INSERT OR IGNORE INTO chunks(hash, data) VALUES (?, ?)", (hash, data)).map(drop)
    }

    pub(super) fn add_candidate(&self, hash: &Sha256) -> rusqlite::Result<()> {
        self.change("INSERT OR IGNORE INTO candidates VALUES (?)", [hash]).map(drop)
    }

    fn open_blob(
        &self,
        table: &str,
        sql: &str,
        key: impl rusqlite::ToSql,
    ) -> rusqlite::Result<Option<Blob<'_>>> {
        let row = self.db.prepare_cached(sql)?.query_one([key], |row| row.get(0)).optional()?;
        row.map(|row| self.db.blob_open(MAIN_DB, table, "data", row, true)).transpose()
    }

    fn open_chunk(&self, hash: &Sha256) -> anyhow::Result<Blob<'_>> {
        let member = "SELECT sqlar.rowid FROM members JOIN sqlar USING (name) WHERE hash = ?";
        match self.open_blob("chunks", "SELECT id FROM chunks WHERE hash = ?", hash)? {
            Some(chunk) => Ok(chunk),
            // Without members, that table may not exist.
            None if self.number("SELECT EXISTS (SELECT 1 FROM members)")? == 0 => Err(INCOMPLETE.into()),
            None => self.open_blob("sqlar", member, hash)?.context(INCOMPLETE),
        }
    }

    /// The stored target, if a file is a symbolic link.
    pub(super) fn link_target(&self, file: &StoredFile) -> anyhow::Result<Option<Vec<u8>>> {
        if file.attributes.kind() != S_IFLNK || file.content.size > PATH_MAX as u64 {
            return Ok(None);
        }
        let mut target = Vec::new();
        self.read(file, 0, &WorkProgress::default(), |_, bytes| {
            std::io::Write::write_all(&mut target, bytes)
        })?;
        Ok(Some(target))
    }

    /// The name of the database's file, if a file is a link to a replicated database.
    pub(super) fn linked_database(&self, file: &StoredFile) -> anyhow::Result<Option<PathBuf>> {
        let target = self.link_target(file)?.unwrap_or_default();
        Ok(target.strip_prefix(DATABASE_PREFIX).map(|name| OsStr::from_bytes(name).into()))
    }

    /// Passes the offsets and bytes of a file that were written after the change `seq` to `write`, in order. After an
    /// error, the bytes may have been wrong.
    pub(super) fn read(
        &self,
        file: &StoredFile,
        seq: i64,
        progress: &WorkProgress,
        mut write: impl FnMut(u64, &[u8]) -> std::io::Result<()>,
    ) -> anyhow::Result<()> {
        if file.content.size == 0 {
            return Ok(());
        }
        let is_legacy = self.is_legacy()?;
        let whole = FileExtent { start: 0, size: file.content.size, hash: file.content.hash };
        let extents = if is_legacy { vec![whole] } else { self.extents(file.id, seq)? };
        let size: u64 = extents.iter().map(|extent| extent.size).sum();
        ensure!(seq > 0 || size == whole.size, INCOMPLETE);
        let mut buffer = vec![0; whole.size.min(BLOCK_BYTES) as usize];
        for extent in extents {
            if extent.size == BLOCK_BYTES && extent.hash == ZERO_BLOCK.0 {
                progress.advance()?;
                write(extent.start, &ZERO_BLOCK.1)?;
                continue;
            }
            let blob = if is_legacy {
                let sql = "SELECT sqlar.rowid FROM changes JOIN sqlar ON sqlar.name = CAST(changes.name AS TEXT) WHERE seq = ?";
                self.open_blob("sqlar", sql, file.id)?.context(INCOMPLETE)?
            } else {
                self.open_chunk(&extent.hash)?
            };
            ensure!(blob.len() as u64 >= extent.size, INCOMPLETE);
            let (mut hasher, step) = (Context::new(&SHA256), buffer.len());
            for offset in (0..extent.size as usize).step_by(step) {
                progress.advance()?;
                let bytes = &mut buffer[..step.min(extent.size as usize - offset)];
                blob.read_at_exact(bytes, offset)?;
                hasher.update(bytes);
                write(extent.start + offset as u64, bytes)?;
            }
            // A member that is being split is longer than its extent.
            let is_intact = blob.len() as u64 > extent.size || hasher.finish().as_ref() == extent.hash;
            ensure!(is_intact, DamagedContent("doesn't match its hash"));
        }
        Ok(())
    }

    /// Rebuilds the database, so that it can shrink from now on.
    pub(super) fn enable_auto_vacuum(&self) -> anyhow::Result<()> {
        self.execute("PRAGMA auto_vacuum = INCREMENTAL; VACUUM")?;
        ensure!(self.number(AUTO_VACUUM)? == INCREMENTAL, "the database can't be set to shrink");
        Ok(())
    }

    /// The next step that frees space, if any. No chunk may be waiting for its extent.
    pub(super) fn due_maintenance(&self) -> rusqlite::Result<Option<MaintenanceStep>> {
        if self.number("SELECT EXISTS (SELECT 1 FROM candidates)")? == 1 {
            return Ok(Some(MaintenanceStep::Collect));
        }
        if self.number("SELECT count(*) FROM sqlite_schema WHERE name = 'sqlar'")? == 1 {
            return Ok(Some(MaintenanceStep::Split));
        }
        let (pages, free) = (self.number("PRAGMA page_count")?, self.number("PRAGMA freelist_count")?);
        Ok(match self.number(AUTO_VACUUM)? {
            INCREMENTAL => (free > VACUUM_PAGES.max(pages / 5)).then_some(MaintenanceStep::Vacuum),
            _ => (pages - free <= MAX_REBUILT_PAGES).then_some(MaintenanceStep::Rebuild),
        })
    }

    /// Deletes some of the chunks that no extent uses.
    pub(super) fn collect(&self) -> rusqlite::Result<()> {
        let mut next = self.db.prepare_cached("SELECT hash FROM candidates LIMIT ?")?;
        let next =
            next.query_map([MAX_COLLECTED_CHUNKS], |row| row.get(0))?.collect::<Result<Vec<Sha256>, _>>()?;
        let mut unused = self.db.prepare_cached(
            "SELECT id, length(data) FROM chunks WHERE hash = ?1 AND ?1 NOT IN (SELECT hash FROM extents WHERE hash = ?1)",
        )?;
        let mut bytes = 0;
        for hash in next {
            self.change("DELETE FROM candidates WHERE hash = ?", [hash])?;
            if let Some((id, size)) =
                unused.query_one([hash], |row| <(i64, i64)>::try_from(row)).optional()?
            {
                self.change("DELETE FROM chunks WHERE id = ?", [id])?;
                bytes += size;
            }
            if bytes >= MAX_COLLECTED_BYTES {
                break;
            }
        }
        Ok(())
    }

    /// Returns some free pages, or all, to the file system.
    pub(super) fn vacuum(&self, is_complete: bool) -> rusqlite::Result<()> {
        let pages = if is_complete { 0 } else { VACUUM_PAGES };
        self.db.pragma(None, "incremental_vacuum", pages, |_| Ok(()))
    }

    /// Moves the last block of a member into a chunk, or deletes a member that is unused. No file's content changes.
    /// Returns the number of bytes written; `None` once `sqlar` is dropped.
    pub(super) fn split_member(&self) -> anyhow::Result<Option<u64>> {
        let member = self.db.query_one("SELECT hash FROM members LIMIT 1", [], |row| row.get::<_, Sha256>(0));
        let Some(member) = member.optional()? else {
            self.db.execute_batch("DROP TABLE sqlar")?;
            return Ok(None);
        };
        let sql = "SELECT node, size, seq FROM extents WHERE hash = ?1 AND ?1 NOT IN (SELECT hash FROM chunks) LIMIT 1";
        let user = self.db.prepare_cached(sql)?.query_one([member], |row| <(i64, i64, i64)>::try_from(row));
        let Some((node, size, seq)) = user.optional()? else {
            self.change(
                "DELETE FROM sqlar WHERE name = (SELECT name FROM members WHERE hash = ?)",
                [member],
            )?;
            self.change("DELETE FROM members WHERE hash = ?", [member])?;
            return Ok(Some(0));
        };
        let start = (size - 1).max(0) / BLOCK_BYTES.cast_signed() * BLOCK_BYTES.cast_signed();
        let mut data = vec![0; usize::try_from(size - start)?];
        self.open_chunk(&member)?.read_at_exact(&mut data, usize::try_from(start)?)?;
        let hash = sha256(&data);
        self.add_chunk(&hash, &data)?;
        self.change("UPDATE extents SET size = ? WHERE node = ? AND start = 0", [start, node])?;
        self.change("REPLACE INTO extents VALUES (?, ?, ?, ?, ?)", (node, start, size - start, hash, seq))?;
        Ok(Some(data.len() as u64))
    }
}

/// Work on the database that no commit waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MaintenanceStep {
    Collect,
    Split,
    Vacuum,
    Rebuild,
}
