//! Makes a backup of an app's files a SQLite archive, which `sqlite3 BACKUP -Ax` extracts.
//!
//! That needs a table of whole files. So each file of up to 100 MiB moves from its chunks into `sqlar`, as a
//! member. The backup stays complete and in format 2, and doesn't grow unless files share content.
//!
//! The node converts what it sends. A command converts a file that it writes, which spares the node's disk. An SQL script
//! isn't converted, as a whole file can exceed the limit for a statement.

use super::legacy::{MAX_FILE_BYTES, member_name};
use super::progress::WorkProgress;
use super::table::{APPLICATION_ID, FileTable, VERSION};
use super::version::{FileContent, NANOS_PER_SECOND, StoredFile};
use anyhow::Context as _;
use nix::libc::S_IFLNK;
use quire_node_util::user_files::{self, Privacy};
use quire_vfs::format::database::MAGIC;
use ring::digest::{Context, SHA256};
use rusqlite::{Connection, MAIN_DB};
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// The offsets of these pragmas in a database's header.
const USER_VERSION_OFFSET: usize = 60;
const APPLICATION_ID_OFFSET: usize = 68;

/// The first bytes of a database.
pub type HeaderBytes = [u8; 100];

/// Is called before a file grows by so many bytes. An error ends the conversion.
pub type GrowthCheck<'a> = &'a dyn Fn(u64) -> io::Result<()>;

/// What a user is told about a copy whose conversion has failed, before the cause.
pub const NOT_CONVERTED: &str =
    "this copy is for `quire restore` and `quire db extract`, but `sqlite3 -Ax` won't find its files";

/// Adds the table `sqlar` to a backup, if that is one of an app's files. After an error, the file is unusable.
pub fn add_archive(backup: &Path) -> anyhow::Result<()> {
    if applies_to(&read_header(backup)?) { convert(backup, &|_| Ok(())) } else { Ok(()) }
}

/// Like [`add_archive`], but works on a copy, so that an error leaves the file as it was.
pub fn replace_with_archive(backup: &Path) -> anyhow::Result<()> {
    if !applies_to(&read_header(backup)?) {
        return Ok(());
    }
    let (new, partial) = (user_files::open_partial(backup, Privacy::Private)?, user_files::partial(backup));
    let replace = || {
        new.set_len(0)?;
        io::copy(&mut File::open(backup)?, &mut &new)?;
        add_archive(&partial)?;
        anyhow::Ok(user_files::replace(backup, &new)?)
    };
    replace().inspect_err(|_| drop(user_files::remove(&partial)))
}

/// A shorter file is padded with zeros.
fn read_header(file: &Path) -> io::Result<HeaderBytes> {
    let mut header = [0; size_of::<HeaderBytes>()];
    File::open(file)?.chain(io::repeat(0)).read_exact(&mut header).map(|()| header)
}

/// Whether a database needs the conversion.
pub fn applies_to(header: &HeaderBytes) -> bool {
    header.starts_with(MAGIC)
        && header[APPLICATION_ID_OFFSET..].starts_with(&APPLICATION_ID.to_be_bytes())
        && header[USER_VERSION_OFFSET..].starts_with(&VERSION.to_be_bytes())
}

/// Converts a file in place. After an error, the file is unusable.
pub fn convert(backup: &Path, check: GrowthCheck<'_>) -> anyhow::Result<()> {
    let table = FileTable::new(Connection::open(backup)?, false)?.context("the database is empty")?;
    let journal: String = table.db.pragma_query_value(None, "journal_mode", |row| row.get(0))?;
    table.execute(
        "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; BEGIN;
         CREATE TABLE new_sqlar(name TEXT PRIMARY KEY, mode INT, mtime INT, sz INT, data BLOB)",
    )?;
    // A member that has grown too large for the new table still begins in the old one.
    let has_large_member = format!(
        "SELECT EXISTS (SELECT 1 FROM members JOIN extents USING (hash) JOIN nodes ON id = node
         WHERE nodes.size > {MAX_FILE_BYTES})"
    );
    if table.number(&has_large_member)? == 1 {
        while let Some(bytes) = table.split_member()? {
            check(bytes)?;
        }
    }
    let mut members = Vec::new();
    for label in table.owners()?.keys() {
        for (name, file) in table.files(label)? {
            if name.parent().is_some()
                && file.content.size <= MAX_FILE_BYTES
                && table.linked_database(&file)?.is_none()
            {
                check(file.content.size)?;
                let name = member_name(label, &name);
                let moved = move_to_archive(&table, &name, &file);
                members.push((
                    moved.with_context(|| String::from_utf8_lossy(&name).into_owned())?,
                    name,
                    file,
                ));
            }
        }
    }
    table
        .execute("DELETE FROM members; DROP TABLE IF EXISTS sqlar; ALTER TABLE new_sqlar RENAME TO sqlar")?;
    for (content, name, file) in members {
        table.add_member(file.id, content, &name, file.seq)?;
    }
    table.vacuum(true)?;
    table.execute("COMMIT")?;
    table.db.pragma_update(None, "journal_mode", journal)?;
    Ok(table.db.close().map_err(|(_, error)| error)?)
}

/// Copies a file into a new row, and frees its chunks for the next. Returns its size, and the hash of all its bytes.
fn move_to_archive(table: &FileTable, name: &[u8], file: &StoredFile) -> anyhow::Result<FileContent> {
    let (attributes, size) = (&file.attributes, file.content.size);
    // Only a plain `zeroblob` in the last column isn't expanded in memory.
    let sql = match attributes.is_dir() {
        true => "INSERT INTO new_sqlar VALUES (CAST(? AS TEXT), ?, ?, ?, nullif(?, 0))",
        false => "INSERT INTO new_sqlar VALUES (CAST(? AS TEXT), ?, ?, ?, zeroblob(?))",
    };
    let listed_size = if attributes.kind() == S_IFLNK { -1 } else { size.cast_signed() };
    let modified = attributes.modified.div_euclid(NANOS_PER_SECOND);
    table.change(sql, (name, attributes.mode, modified, listed_size, size.cast_signed()))?;
    let mut hasher = Context::new(&SHA256);
    if size > 0 {
        let mut blob =
            table.db.blob_open(MAIN_DB, "new_sqlar", "data", table.db.last_insert_rowid(), false)?;
        table.read(file, 0, &WorkProgress::default(), |offset, bytes| {
            hasher.update(bytes);
            blob.write_at(bytes, offset as usize).map_err(io::Error::other)
        })?;
    }
    table.set_extents(file.id, &[], file.seq)?;
    while table.number("SELECT EXISTS (SELECT 1 FROM candidates)")? == 1 {
        table.collect()?;
    }
    Ok(FileContent { size, hash: hasher.finish().as_ref().try_into()? })
}
