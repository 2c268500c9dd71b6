//! Lists and reads stored files one at a time, for a node's HTTP API. Nothing here holds a whole directory or file in memory.

use super::chunks::DamagedContent;
use super::progress::WorkProgress;
use super::table::{FileTable, NamedFile};
use super::version::{BLOCK_BYTES, NANOS_PER_SECOND, StoredFile};
use anyhow::{Context as _, ensure};
use nix::libc::S_IFDIR;
use ring::digest::{Context, SHA256};
use rusqlite::types::Value;
use rusqlite::{Connection, ToSql};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStringExt as _;

/// A file, directory or symbolic link of an app.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileEntry {
    /// The last part of its path, in any encoding.
    pub name: Vec<u8>,
    /// Its type and permissions, as in `st_mode`.
    pub mode: u32,
    /// Its size in bytes.
    pub size: u64,
    /// Its modification time, in milliseconds since 1970.
    pub modified: i64,
}

/// One state of an app's files. A path begins with the name of a `--files` directory; the empty path contains those
/// directories. No link is followed. All methods block, and fail with [`io::ErrorKind::NotFound`] for a path that doesn't
/// exist or has the wrong type.
pub struct StoredFiles(FileTable);

fn with_causes(error: anyhow::Error) -> io::Error {
    io::Error::other(format!("{error:#}"))
}

fn not_found(what: &str, path: &[u8]) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("there is no {what} {:?}", String::from_utf8_lossy(path)))
}

fn entry(NamedFile { name, file, .. }: NamedFile) -> FileEntry {
    let (mode, modified) =
        (file.attributes.mode, file.attributes.modified.div_euclid(NANOS_PER_SECOND / 1000));
    FileEntry { name: name.into_vec(), mode, size: file.content.size, modified }
}

impl FileTable {
    /// The rows in the directory `?1` that meet a condition. A directory is its id, or in format 1 its path and a slash.
    fn children(&self, condition: &str, values: &[&dyn ToSql]) -> io::Result<Vec<NamedFile>> {
        let select = || {
            let source = match self.is_legacy()? {
                false => "(SELECT * FROM nodes WHERE parent IS ?1)".to_owned(),
                true => format!(
                    "(SELECT seq AS id, seq, changes.mode AS mode, NULL AS user, NULL AS grp,
                         mtime * {NANOS_PER_SECOND} AS mtime_ns, ifnull(length(data), 0) AS size, hash,
                         substr(changes.name, length(?1) + 1) AS name, NULL AS parent
                     FROM changes JOIN sqlar ON sqlar.name = CAST(changes.name AS TEXT)
                     WHERE instr(changes.name, ?1) = 1 AND instr(substr(changes.name, length(?1) + 1), x'2f') = 0
                     UNION ALL SELECT 0, 0, {S_IFDIR}, NULL, NULL, 0, 0, zeroblob(32), CAST(label AS BLOB), NULL
                     FROM directories WHERE ?1 IS NULL)"
                ),
            };
            Ok(self.select(&source, condition, values)?)
        };
        select().map_err(with_causes)
    }

    /// The row of a path, and what identifies it as a directory for [`FileTable::children`]. The empty path has no row.
    fn find(&self, path: &[u8], what: &str) -> io::Result<(Option<NamedFile>, Value)> {
        let is_legacy = self.is_legacy().map_err(with_causes)?;
        let (mut found, mut directory, mut prefix) = (None, Value::Null, Vec::new());
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            let row = self.children("name = ?2 LIMIT 1", &[&directory, &name])?.pop();
            let row = row.ok_or_else(|| not_found(what, path))?;
            prefix.extend(name.iter().chain(b"/"));
            directory = if is_legacy { prefix.clone().into() } else { row.file.id.into() };
            found = Some(row);
        }
        Ok((found, directory))
    }

    fn regular_file(&self, path: &[u8]) -> io::Result<NamedFile> {
        let found = self.find(path, "file")?.0.filter(|row| row.file.attributes.is_regular());
        found.ok_or_else(|| not_found("regular file", path))
    }

    /// Also checks the file's own hash, and so the order of its extents.
    fn copy_verified(&self, file: &StoredFile, to: &mut dyn Write) -> anyhow::Result<()> {
        let [mut whole, mut blocks, mut block] = [(); 3].map(|()| Context::new(&SHA256));
        let mut size = 0;
        self.read(file, 0, &WorkProgress::default(), |_, bytes| {
            whole.update(bytes);
            let mut rest = bytes;
            while !rest.is_empty() {
                let piece;
                (piece, rest) = rest.split_at(rest.len().min((BLOCK_BYTES - size % BLOCK_BYTES) as usize));
                block.update(piece);
                size += piece.len() as u64;
                if size.is_multiple_of(BLOCK_BYTES) || size == file.content.size {
                    blocks.update(std::mem::replace(&mut block, Context::new(&SHA256)).finish().as_ref());
                }
            }
            to.write_all(bytes)
        })?;
        let is_intact = [whole, blocks].into_iter().any(|hash| hash.finish().as_ref() == file.content.hash);
        ensure!(is_intact, DamagedContent("doesn't match its hash"));
        Ok(())
    }
}

impl StoredFiles {
    /// Begins a read transaction on the database of an app's files. Returns `None` if it is empty.
    pub fn open(db: Connection) -> io::Result<Option<StoredFiles>> {
        db.execute_batch("BEGIN").map_err(io::Error::other)?;
        Ok(FileTable::new(db, false).map_err(with_causes)?.map(StoredFiles))
    }

    /// The first `limit` entries of a directory whose names sort behind `after` and contain `search`, in any ASCII case.
    pub fn list(&self, path: &[u8], after: &[u8], search: &str, limit: u16) -> io::Result<Vec<FileEntry>> {
        let (row, directory) = self.0.find(path, "directory")?;
        if row.is_some_and(|row| !row.file.attributes.is_dir()) {
            return Err(not_found("directory", path));
        }
        let condition = "name > ?2 AND instr(lower(CAST(name AS TEXT)), lower(?3)) ORDER BY name LIMIT ?4";
        let rows = self.0.children(condition, &[&directory, &after, &search, &limit])?;
        Ok(rows.into_iter().map(entry).collect())
    }

    /// Describes a regular file.
    pub fn file(&self, path: &[u8]) -> io::Result<FileEntry> {
        self.0.regular_file(path).map(entry)
    }

    /// Writes a regular file's content. Only success means that it has matched its hash.
    pub fn copy(&self, path: &[u8], to: &mut dyn Write) -> io::Result<()> {
        let copied = self.0.copy_verified(&self.0.regular_file(path)?.file, to);
        copied.with_context(|| format!("{:?}", String::from_utf8_lossy(path))).map_err(with_causes)
    }
}
