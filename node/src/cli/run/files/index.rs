//! A machine's index of the files that it has stored or written, in `DIR/.quire-files/index`.
//!
//! It saves hashing unchanged files, and it proves that a local file may be replaced: its version was replicated.
//! Without the index nothing is lost, but more is hashed and set aside.

use super::table::range_below;
use super::tree::{Fingerprint, Version};
use rusqlite::{Connection, OptionalExtension as _, Row};
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

const SCHEMA: &str = "\
    PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;
    CREATE TABLE IF NOT EXISTS files(name BLOB PRIMARY KEY, fingerprint BLOB, mode INT, hash BLOB) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS state(one INTEGER PRIMARY KEY, id TEXT, boot TEXT, history TEXT, seq INT);
    INSERT OR IGNORE INTO state VALUES (1, hex(randomblob(16)), '', '', 0)";

/// A replicated version, and the fingerprint of the local file when it had that version.
#[derive(Clone, Copy, Debug)]
pub(super) struct Indexed {
    pub fingerprint: Fingerprint,
    pub version: Version,
}

fn indexed(row: &Row<'_>) -> rusqlite::Result<Indexed> {
    Ok(Indexed { fingerprint: row.get(0)?, version: Version { mode: row.get(1)?, hash: row.get(2)? } })
}

pub(super) struct Index(Connection);

impl Index {
    pub(super) fn open(path: &Path, boot: &str) -> rusqlite::Result<Index> {
        let connection = Connection::open(path)?;
        connection.execute_batch(SCHEMA)?;
        // After a power cut, a file may have kept its metadata and lost its content.
        if connection.query_one("SELECT boot != ? FROM state", [boot], |row| row.get(0))? {
            connection.execute("UPDATE files SET fingerprint = zeroblob(32)", [])?;
            connection.execute("UPDATE state SET boot = ?", [boot])?;
        }
        Ok(Index(connection))
    }

    /// A random name of this index.
    pub(super) fn id(&self) -> rusqlite::Result<String> {
        self.0.query_one("SELECT id FROM state", [], |row| row.get(0))
    }

    /// Forgets all files unless the database, whose last change is `seq`, continues the one that they were replicated
    /// to. Otherwise the local files may be the only copies. Returns whether it does.
    pub(super) fn check_history(&self, history: &str, seq: i64) -> rusqlite::Result<bool> {
        let continues =
            self.0
                .query_one("SELECT history = ? AND seq <= ? FROM state", (history, seq), |row| row.get(0))?;
        if continues {
            return Ok(true);
        }
        self.0.execute("DELETE FROM files", [])?;
        self.0.execute("UPDATE state SET history = ?, seq = ?", (history, seq)).map(|_| false)
    }

    pub(super) fn begin(&self) -> rusqlite::Result<()> {
        if self.0.is_autocommit() { self.0.execute_batch("BEGIN IMMEDIATE") } else { Ok(()) }
    }

    /// Commits, once the database has the changes up to `seq`.
    pub(super) fn commit(&self, seq: i64) -> rusqlite::Result<()> {
        if self.0.is_autocommit() {
            return Ok(());
        }
        self.0.prepare_cached("UPDATE state SET seq = ?")?.execute([seq])?;
        self.0.execute_batch("COMMIT")
    }

    pub(super) fn roll_back(&self) -> rusqlite::Result<()> {
        if self.0.is_autocommit() { Ok(()) } else { self.0.execute_batch("ROLLBACK") }
    }

    pub(super) fn get(&self, name: &Path) -> rusqlite::Result<Option<Indexed>> {
        let mut get = self.0.prepare_cached("SELECT fingerprint, mode, hash FROM files WHERE name = ?")?;
        get.query_one([name.as_os_str().as_bytes()], indexed).optional()
    }

    /// The files below a directory; the empty name is the top.
    pub(super) fn below(&self, top: &Path) -> rusqlite::Result<HashMap<OsString, Indexed>> {
        let top = top.as_os_str().as_bytes();
        let range = if top.is_empty() { (Vec::new(), vec![0xff; 256]) } else { range_below(top) };
        let sql = "SELECT fingerprint, mode, hash, name FROM files WHERE name > ? AND name < ?";
        let name = |row: &Row<'_>| {
            Ok::<_, rusqlite::Error>(OsStr::from_bytes(row.get_ref(3)?.as_blob()?).to_owned())
        };
        self.0.prepare_cached(sql)?.query_map(range, |row| Ok((name(row)?, indexed(row)?)))?.collect()
    }

    pub(super) fn set(&self, name: &Path, file: Option<Indexed>) -> rusqlite::Result<()> {
        self.begin()?;
        let name = name.as_os_str().as_bytes();
        if !file.is_some_and(|file| file.version.is_dir()) {
            self.0
                .prepare_cached("DELETE FROM files WHERE name > ? AND name < ?")?
                .execute(range_below(name))?;
        }
        let Some(Indexed { fingerprint, version }) = file else {
            return self.0.prepare_cached("DELETE FROM files WHERE name = ?")?.execute([name]).map(drop);
        };
        let mut set = self.0.prepare_cached("REPLACE INTO files VALUES (?, ?, ?, ?)")?;
        set.execute((name, fingerprint, version.mode, version.hash)).map(drop)
    }
}
