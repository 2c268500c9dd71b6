//! Makes a backup of an app's files a SQLite archive, which `sqlite3 BACKUP -Ax` extracts.
//!
//! That needs a table of whole files. So each file of up to 100 MiB moves from its chunks into `sqlar`, as a
//! member. The backup stays complete and in format 2, and doesn't grow unless files share content.

use super::legacy::{MAX_FILE_BYTES, member_name};
use super::progress::WorkProgress;
use super::table::{APPLICATION_ID, FileTable, VERSION};
use super::version::{FileContent, NANOS_PER_SECOND, StoredFile};
use anyhow::Context as _;
use nix::libc::S_IFLNK;
use quire_node_util::header::has_sqlite_header;
use ring::digest::{Context, SHA256};
use rusqlite::{Connection, MAIN_DB};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The offsets of these pragmas in a database's header.
const USER_VERSION_OFFSET: u64 = 60;
const APPLICATION_ID_OFFSET: u64 = 68;

/// Adds the table `sqlar` to a backup, if that is one of an app's files. After an error, the file is unusable.
pub fn add_archive(backup: &Path) -> anyhow::Result<()> {
    let number = |offset| {
        let mut bytes = [0; 4];
        File::open(backup)?.read_exact_at(&mut bytes, offset).map(|()| u32::from_be_bytes(bytes))
    };
    if !has_sqlite_header(backup)
        || [number(APPLICATION_ID_OFFSET)?, number(USER_VERSION_OFFSET)?] != [APPLICATION_ID, VERSION]
    {
        return Ok(());
    }
    let table = FileTable::new(Connection::open(backup)?, false)?.context("the database is empty")?;
    let journal: String = table.db.pragma_query_value(None, "journal_mode", |row| row.get(0))?;
    table.execute(
        "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; BEGIN;
         CREATE TABLE new_sqlar(name TEXT PRIMARY KEY, mode INT, mtime INT, sz INT, data BLOB)",
    )?;
    let mut members = Vec::new();
    for label in table.owners()?.keys() {
        for (name, file) in table.files(label)? {
            if name.parent().is_some()
                && file.content.size <= MAX_FILE_BYTES
                && table.linked_database(&file)?.is_none()
            {
                let name = member_name(label, &name);
                members.push((move_to_archive(&table, &name, &file)?, name, file));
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
            blob.write_at(bytes, offset as usize).map_err(std::io::Error::other)
        })?;
    }
    table.set_extents(file.id, &[], file.seq)?;
    while table.number("SELECT EXISTS (SELECT 1 FROM candidates)")? == 1 {
        table.collect()?;
    }
    Ok(FileContent { size, hash: hasher.finish().as_ref().try_into()? })
}
