//! The replicated database of an app's files, `APP.files`, in format version 1.
//!
//! ```sql
//! PRAGMA user_version = 1;
//! CREATE TABLE sqlar(name TEXT PRIMARY KEY, mode INT, mtime INT, sz INT, data BLOB);
//! CREATE TABLE changes(seq INTEGER PRIMARY KEY AUTOINCREMENT, name BLOB UNIQUE, mode INT, hash BLOB);
//! CREATE TABLE directories(label TEXT PRIMARY KEY, claim INT, machine TEXT, boot TEXT, complete INT);
//! CREATE TABLE takeovers(id INTEGER PRIMARY KEY, token INT, seq INT);
//! ```
//!
//! - `sqlar` is an uncompressed SQLite archive. A name is the label of a `--files` directory, `/`, and a path below it,
//!   in the file system's bytes. Each parent of a name has a row.
//! - `changes` has the last change of each name, with the SHA-256 of its content; standbys follow it. A deletion has no
//!   hash, and is forgotten after [`MAX_LAG`] further changes.
//! - `directories` has the last [`Owner`] of each label.
//! - `takeovers` has a random token for each of the last starts of the app, and the last change before it. A token and a
//!   change identify a state even across reverts and restores, which reuse numbers.

use super::progress::WorkProgress;
use super::tree::{self, Version};
use anyhow::{Context as _, ensure};
use nix::libc::{S_IFDIR, S_IFLNK, S_IFMT};
use rusqlite::{Connection, MAIN_DB, OptionalExtension as _};
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

const VERSION: u32 = 1;
const SCHEMA: &str = "\
    CREATE TABLE sqlar(name TEXT PRIMARY KEY, mode INT, mtime INT, sz INT, data BLOB);
    CREATE TABLE changes(seq INTEGER PRIMARY KEY AUTOINCREMENT, name BLOB UNIQUE, mode INT, hash BLOB);
    CREATE TABLE directories(label TEXT PRIMARY KEY, claim INT, machine TEXT, boot TEXT, complete INT);
    CREATE TABLE takeovers(id INTEGER PRIMARY KEY, token INT, seq INT)";
/// A standby that lags by this many changes compares all files.
pub(super) const MAX_LAG: i64 = 100_000;
/// A machine that has missed this many takeovers sets its differences aside.
const MAX_TAKEOVERS: i64 = 100_000;
/// How long a write waits for a leader.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// The machine that last ran the app on a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    pub claim: i64,
    /// Identifies the local directory, and the kernel's boot.
    pub machine: String,
    pub boot: String,
    /// Whether the first import has ended.
    pub is_complete: bool,
}

/// A connection, and the inode of its file.
pub(super) struct FileTable(Connection, Option<u64>);

fn inode(connection: &Connection) -> Option<u64> {
    Some(Path::new(connection.path()?).metadata().ok()?.ino())
}

fn key(label: &str, name: &Path) -> Vec<u8> {
    [label.as_bytes(), b"/", name.as_os_str().as_bytes()].concat()
}

/// The bounds, both exclusive, of the names below a directory.
pub(super) fn range_below(directory: &[u8]) -> (Vec<u8>, Vec<u8>) {
    ([directory, b"/"].concat(), [directory, b"0"].concat())
}

impl FileTable {
    /// Returns `None` if the database is empty, unless `creates` is set.
    pub(super) fn new(connection: Connection, creates: bool) -> anyhow::Result<Option<FileTable>> {
        connection.busy_timeout(BUSY_TIMEOUT)?;
        let inode = inode(&connection);
        let table = FileTable(connection, inode);
        let pragma = |name| table.0.pragma_query_value(None, name, |row| row.get::<_, u32>(0));
        if creates {
            // Overwriting deleted files would replicate each of them once more.
            table.0.execute_batch("PRAGMA secure_delete = OFF; PRAGMA quire_pipeline = off")?;
            table.catch_up()?;
        }
        if pragma("page_count")? <= 1 {
            if !creates {
                return Ok(None);
            }
            table.execute(&format!("BEGIN IMMEDIATE; {SCHEMA}; PRAGMA user_version = {VERSION}; COMMIT"))?;
        }
        ensure!(
            pragma("user_version")? == VERSION && table.owners().is_ok(),
            "the database has other content than an app's files, or belongs to a newer Quire; choose another \
             --single=NAME, or upgrade"
        );
        Ok(Some(table))
    }

    /// Whether the file is still the node's. A connection to a dropped database keeps reading its last state.
    pub(super) fn is_current(&self) -> bool {
        self.1.is_some() && self.1 == inode(&self.0)
    }

    /// Runs statements that may wait for the cluster.
    pub(super) fn execute(&self, sql: &str) -> anyhow::Result<()> {
        self.0.execute_batch(sql).map_err(|error| {
            let cause = self.0.pragma_query_value(None, "quire_error", |row| row.get::<_, String>(0));
            match (error.sqlite_error(), cause.ok().filter(|cause| !cause.is_empty())) {
                (Some(code), Some(cause)) => rusqlite::Error::SqliteFailure(*code, Some(cause)).into(),
                _ => error.into(),
            }
        })
    }

    /// Waits until this node has applied all earlier commits.
    pub(super) fn catch_up(&self) -> anyhow::Result<()> {
        self.execute("PRAGMA quire_barrier").context("no quorum has confirmed that this node is current")
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        !self.0.is_autocommit()
    }

    pub(super) fn owners(&self) -> rusqlite::Result<HashMap<String, Owner>> {
        let mut all =
            self.0.prepare_cached("SELECT label, claim, machine, boot, complete FROM directories")?;
        let rows = all.query_map([], |row| {
            let (claim, machine, boot) = (row.get(1)?, row.get(2)?, row.get(3)?);
            Ok((row.get(0)?, Owner { claim, machine, boot, is_complete: row.get(4)? }))
        })?;
        rows.collect()
    }

    pub(super) fn set_owner(&self, label: &str, owner: &Owner) -> rusqlite::Result<()> {
        let values = (label, owner.claim, &owner.machine, &owner.boot, owner.is_complete);
        self.0.execute("REPLACE INTO directories VALUES (?, ?, ?, ?, ?)", values).map(drop)
    }

    pub(super) fn record_takeover(&self) -> rusqlite::Result<()> {
        self.0.execute("INSERT INTO takeovers(token, seq) VALUES (random(), ?)", [self.last_change()?])?;
        self.0
            .execute("DELETE FROM takeovers WHERE id <= ?", [self.0.last_insert_rowid() - MAX_TAKEOVERS])
            .map(drop)
    }

    /// The token of the last takeover; 0 before the first.
    pub(super) fn token(&self) -> rusqlite::Result<i64> {
        self.0.query_one(
            "SELECT ifnull((SELECT token FROM takeovers ORDER BY id DESC LIMIT 1), 0)",
            [],
            |row| row.get(0),
        )
    }

    /// Whether the database has had the state after change `seq` under the takeover with this token.
    pub(super) fn descends_from(&self, token: i64, seq: i64) -> rusqlite::Result<bool> {
        let sql = "SELECT ? <= ifnull((SELECT seq FROM takeovers WHERE id > t.id ORDER BY id LIMIT 1), ?)
                   FROM takeovers t WHERE token = ? ORDER BY id DESC LIMIT 1";
        let found =
            self.0.prepare_cached(sql)?.query_one((seq, self.last_change()?, token), |row| row.get(0));
        Ok(found.optional()?.unwrap_or(false))
    }

    pub(super) fn last_change(&self) -> rusqlite::Result<i64> {
        self.0.prepare_cached("SELECT ifnull(max(seq), 0) FROM changes")?.query_one([], |row| row.get(0))
    }

    /// The names below a directory that have changed after `seq`, with their versions; `None` for a deletion.
    pub(super) fn changes(
        &self,
        label: &str,
        seq: i64,
    ) -> rusqlite::Result<HashMap<OsString, Option<Version>>> {
        let sql = "SELECT name, mode, hash FROM changes WHERE seq > ? AND +name > ? AND +name < ?";
        let (first, end) = range_below(label.as_bytes());
        let mut changes = self.0.prepare_cached(sql)?;
        let rows = changes.query_map((seq, &first, end), |row| {
            let name = OsStr::from_bytes(row.get_ref(0)?.as_blob()?.get(first.len()..).unwrap_or_default());
            let version = row.get::<_, Option<u32>>(1)?.zip(row.get(2)?);
            Ok((name.to_owned(), version.map(|(mode, hash)| Version { mode, hash })))
        })?;
        rows.collect()
    }

    pub(super) fn version(&self, label: &str, name: &Path) -> rusqlite::Result<Option<Version>> {
        let mut version =
            self.0.prepare_cached("SELECT mode, hash FROM changes WHERE name = ? AND hash NOT NULL")?;
        version
            .query_one([key(label, name)], |row| Ok(Version { mode: row.get(0)?, hash: row.get(1)? }))
            .optional()
    }

    /// A file's modification time and content.
    pub(super) fn read(&self, label: &str, name: &Path) -> rusqlite::Result<(u64, Box<dyn Read + '_>)> {
        let sql =
            "SELECT rowid, max(mtime, 0), typeof(data) = 'null' FROM sqlar WHERE name = CAST(? AS TEXT)";
        let (rowid, modified, is_null): (i64, i64, bool) =
            self.0.prepare_cached(sql)?.query_one([key(label, name)], |row| row.try_into())?;
        let content: Box<dyn Read + '_> = match is_null {
            true => Box::new(io::empty()),
            false => Box::new(self.0.blob_open(MAIN_DB, c"sqlar", c"data", rowid, true)?),
        };
        Ok((modified.cast_unsigned(), content))
    }

    /// Stores a file, without holding it in memory. Returns the version that was stored.
    pub(super) fn write(
        &self,
        (label, name): (&str, &Path),
        metadata: &std::fs::Metadata,
        content: impl Read,
        progress: &WorkProgress,
    ) -> anyhow::Result<Version> {
        let (key, mode, size) = (key(label, name), tree::mode(metadata), metadata.len());
        let insert =
            |sql, size: i64| self.0.prepare_cached(sql)?.execute((&key, mode, metadata.mtime(), size));
        let hash = if mode & S_IFMT == S_IFDIR {
            insert("REPLACE INTO sqlar VALUES (CAST(? AS TEXT), ?, ?, ?, NULL)", 0)?;
            tree::copy(io::empty(), io::sink(), progress)?
        } else {
            self.remove_below(&key)?;
            // Only a plain `zeroblob` in the last column isn't expanded in memory.
            let sql = match mode & S_IFMT {
                S_IFLNK => "REPLACE INTO sqlar VALUES (CAST(?1 AS TEXT), ?2, ?3, -1, zeroblob(?4))",
                _ => "REPLACE INTO sqlar VALUES (CAST(?1 AS TEXT), ?2, ?3, ?4, zeroblob(?4))",
            };
            insert(sql, size.cast_signed())?;
            let blob = self.0.blob_open(MAIN_DB, c"sqlar", c"data", self.0.last_insert_rowid(), false)?;
            // A file that shrinks meanwhile is stored again.
            tree::copy(content.chain(io::repeat(0)).take(size), blob, progress)?
        };
        self.0
            .prepare_cached("REPLACE INTO changes(name, mode, hash) VALUES (?, ?, ?)")?
            .execute((key, mode, hash))?;
        Ok(Version { mode, hash })
    }

    /// Deletes a name, and all below it.
    pub(super) fn remove(&self, label: &str, name: &Path) -> rusqlite::Result<()> {
        let key = key(label, name);
        self.remove_below(&key)?;
        self.0.prepare_cached("DELETE FROM sqlar WHERE name = CAST(? AS TEXT)")?.execute([&key])?;
        self.0.prepare_cached("REPLACE INTO changes(name) VALUES (?)")?.execute([&key]).map(drop)
    }

    fn remove_below(&self, key: &[u8]) -> rusqlite::Result<()> {
        let (first, end) = range_below(key);
        for sql in [
            "REPLACE INTO changes(name) SELECT name FROM changes WHERE name > ? AND name < ? AND hash NOT NULL",
            "DELETE FROM sqlar WHERE name > CAST(? AS TEXT) AND name < CAST(? AS TEXT)",
        ] {
            if self.0.prepare_cached(sql)?.execute((&first, &end))? == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Writes a page, so that the transaction needs a quorum.
    pub(super) fn touch(&self) -> rusqlite::Result<()> {
        self.0.pragma_update(None, "user_version", VERSION)
    }

    /// Forgets the deletions that the changes after `seq` have made too old.
    pub(super) fn compact(&self, seq: i64) -> rusqlite::Result<()> {
        let mut forget =
            self.0.prepare_cached("DELETE FROM changes WHERE seq > ? AND seq <= ? AND hash IS NULL")?;
        forget.execute((seq - MAX_LAG, self.last_change()? - MAX_LAG)).map(drop)
    }
}
