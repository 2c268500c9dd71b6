//! The replicated database of an app's files, `APP.files`, in format version 2. [`SCHEMA`] has its tables.
//!
//! - `nodes` has a row for each file, directory and link, so a rename changes one row. The top of a `--files` directory
//!   has no parent, and its label as its name. `seq` numbers the transactions that change rows; standbys follow it.
//!   A link's content is its target, with a [prefix](super::version::DATABASE_PREFIX) if that is a replicated database.
//! - `acls` has each node's [ACLs](FileAttributes::acl). Version 0.4.0 didn't write this table. So the table
//!   may be missing, and a row counts only if it has its node's `seq`.
//! - `torn` has the nodes whose content was [read while it changed](super::torn), and the token of the takeover under which
//!   that happened. Versions up to 0.5.0 didn't write it. So it may be missing, and a row counts only if it has its node's `hash`.
//! - `removed` has the nodes that the last [`MAX_LAG`] of those transactions have deleted.
//! - `extents`, `chunks`, `candidates` and `members` hold the content: see [`chunks`](super::chunks).
//! - `roots` has the last [`Owner`] of each label.
//! - `takeovers` has a random token for each of the last starts of the app, and the last change before it. A token and a
//!   change identify a state even across reverts and restores, which reuse numbers.
//! - `converted` exists only after a conversion from format 1. Such an app may rely on `*.lock` and `*.pid` staying on
//!   their machine, so they remain excluded. A conversion by 0.4.0 has left no such table.
//!
//! A revert can bring [format 1](super::legacy) back at any time, so each read checks the version. A node
//! recognizes the database by the text of `roots`, and refuses its clients' writes (`server/src/sql/protected.rs`).

use super::index::Index;
use super::version::{FileAttributes, FileContent, FileOwner, StoredFile};
use anyhow::{Context as _, bail, ensure};
use rusqlite::{Connection, OptionalExtension as _, Row};
use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(super) const VERSION: u32 = 2;
/// `QFLS`, by which a backup is recognized.
pub(super) const APPLICATION_ID: u32 = 0x5146_4c53;
pub(super) const SCHEMA: &str = "\
    CREATE TABLE nodes(id INTEGER PRIMARY KEY AUTOINCREMENT, parent INT, name BLOB, seq INT, mode INT, user TEXT, \
        grp TEXT, mtime_ns INT, size INT, hash BLOB);
    CREATE INDEX nodes_by_parent ON nodes(parent);
    CREATE INDEX nodes_by_seq ON nodes(seq);
    CREATE TABLE removed(seq INT, node INT, PRIMARY KEY(seq, node)) WITHOUT ROWID;
    CREATE TABLE extents(node INT, start INT, size INT, hash BLOB, seq INT, PRIMARY KEY(node, start)) WITHOUT ROWID;
    CREATE INDEX extents_by_hash ON extents(hash);
    CREATE TABLE chunks(id INTEGER PRIMARY KEY, hash BLOB UNIQUE, data BLOB);
    CREATE TABLE candidates(hash BLOB PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE members(hash BLOB PRIMARY KEY, name TEXT) WITHOUT ROWID;
    CREATE TABLE roots(label TEXT PRIMARY KEY, claim INT, machine TEXT, boot TEXT, complete INT);
    CREATE TABLE IF NOT EXISTS takeovers(id INTEGER PRIMARY KEY, token INT, seq INT);
    PRAGMA user_version = 2";
const ACL_SCHEMA: &str = "CREATE TABLE IF NOT EXISTS acls(node INTEGER PRIMARY KEY, seq INT, entries TEXT)";
/// A standby that lags by this many changes compares all files.
pub(super) const MAX_LAG: i64 = 10_000;
/// A machine that has missed this many takeovers sets its differences aside.
const MAX_TAKEOVERS: i64 = 100_000;
/// No path within `PATH_MAX` is deeper.
const MAX_DEPTH: usize = 2048;
/// How long a write waits for a leader.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);
const NODE_COLUMNS: &str = "id, seq, mode, user, grp, mtime_ns, size, hash, name, parent";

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

/// Names below a directory, with their rows; `None` for a deletion. The empty name is the directory itself.
pub(super) type FileChanges = BTreeMap<PathBuf, Option<StoredFile>>;

/// A row of `nodes`.
pub(super) struct NamedFile {
    parent: Option<i64>,
    pub name: OsString,
    pub file: StoredFile,
}

pub(super) struct FileTable {
    pub db: Connection,
    inode: Option<u64>,
}

fn inode(connection: &Connection) -> Option<u64> {
    Some(Path::new(connection.path()?).metadata().ok()?.ino())
}

/// Appends a stored name to a path.
pub(super) fn join(parent: &Path, name: &OsStr) -> anyhow::Result<PathBuf> {
    let is_plain = Path::new(name).file_name() == Some(name);
    ensure!(is_plain, "the stored name {name:?} is not below the directory");
    Ok(parent.join(name))
}

impl NamedFile {
    fn read(row: &Row<'_>) -> rusqlite::Result<NamedFile> {
        let owner = row
            .get::<_, Option<Box<str>>>(3)?
            .zip(row.get(4)?)
            .map(|(user, group)| FileOwner { user, group });
        let attributes =
            FileAttributes { mode: row.get(2)?, owner, acl: row.get(10)?, modified: row.get(5)? };
        let content = FileContent { size: row.get::<_, i64>(6)?.cast_unsigned(), hash: row.get(7)? };
        let file = StoredFile { id: row.get(0)?, seq: row.get(1)?, attributes, content };
        Ok(NamedFile {
            parent: row.get(9)?,
            name: OsStr::from_bytes(row.get_ref(8)?.as_bytes()?).into(),
            file,
        })
    }
}

impl FileTable {
    /// Returns `None` if the database is empty, unless `writes` is set.
    pub(super) fn new(db: Connection, writes: bool) -> anyhow::Result<Option<FileTable>> {
        db.busy_timeout(BUSY_TIMEOUT)?;
        db.set_prepared_statement_cache_capacity(64);
        let table = FileTable { inode: inode(&db), db };
        if writes {
            // Overwriting deleted files would replicate each of them once more.
            table.db.execute_batch("PRAGMA secure_delete = OFF; PRAGMA quire_pipeline = off")?;
            table.catch_up()?;
        }
        let is_empty = || table.number("SELECT count(*) FROM sqlite_schema").map(|objects| objects == 0);
        if is_empty()? {
            if !writes {
                return Ok(None);
            }
            table.enable_auto_vacuum()?;
            table.execute("BEGIN IMMEDIATE")?;
            // Another machine may have been faster.
            if is_empty()? {
                table.execute(SCHEMA)?;
            }
            table.execute("COMMIT")?;
        }
        table.owners().context(
            "the database has other content than an app's files, or belongs to a newer Quire; choose another \
             --single=NAME, or upgrade",
        )?;
        Ok(Some(table))
    }

    /// Whether the file is still the node's. A connection to a dropped database keeps reading its last state.
    pub(super) fn is_current(&self) -> bool {
        self.inode.is_some() && self.inode == inode(&self.db)
    }

    /// Runs statements that may wait for the cluster.
    pub(super) fn execute(&self, sql: &str) -> anyhow::Result<()> {
        self.db.execute_batch(sql).map_err(|error| {
            let cause = self.db.pragma_query_value(None, "quire_error", |row| row.get::<_, String>(0));
            match (error.sqlite_error(), cause.ok().filter(|cause| !cause.is_empty())) {
                (Some(code), Some(cause)) => rusqlite::Error::SqliteFailure(*code, Some(cause)).into(),
                _ => error.into(),
            }
        })
    }

    /// Runs a statement in the open transaction, and returns the number of changed rows.
    pub(super) fn change(&self, sql: &str, values: impl rusqlite::Params) -> rusqlite::Result<usize> {
        self.db.prepare_cached(sql)?.execute(values)
    }

    /// The only value of a query.
    pub(super) fn number(&self, sql: &str) -> rusqlite::Result<i64> {
        self.db.prepare_cached(sql)?.query_one([], |row| row.get(0))
    }

    /// Waits until this node has applied all earlier commits.
    pub(super) fn catch_up(&self) -> anyhow::Result<()> {
        self.execute("PRAGMA quire_barrier").context("no quorum has confirmed that this node is current")
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        !self.db.is_autocommit()
    }

    /// Whether the database is in format 1.
    pub(super) fn is_legacy(&self) -> anyhow::Result<bool> {
        match self.number("PRAGMA user_version")? {
            version @ (1 | 2) => Ok(version == 1),
            version => bail!("its format is {version}, not {VERSION}"),
        }
    }

    pub(super) fn owners(&self) -> anyhow::Result<HashMap<String, Owner>> {
        let table = if self.is_legacy()? { "directories" } else { "roots" };
        let mut all =
            self.db.prepare_cached(&format!("SELECT label, claim, machine, boot, complete FROM {table}"))?;
        let rows = all.query_map([], |row| {
            let (claim, machine, boot) = (row.get(1)?, row.get(2)?, row.get(3)?);
            Ok((row.get(0)?, Owner { claim, machine, boot, is_complete: row.get(4)? }))
        })?;
        Ok(rows.collect::<Result<_, _>>()?)
    }

    pub(super) fn set_owner(&self, label: &str, owner: &Owner) -> rusqlite::Result<()> {
        let values = (label, owner.claim, &owner.machine, &owner.boot, owner.is_complete);
        self.change("REPLACE INTO roots VALUES (?, ?, ?, ?, ?)", values).map(drop)
    }

    pub(super) fn record_takeover(&self) -> anyhow::Result<()> {
        self.change("INSERT INTO takeovers(token, seq) VALUES (random(), ?)", [self.last_change()?])?;
        self.change("DELETE FROM takeovers WHERE id <= ?", [self.db.last_insert_rowid() - MAX_TAKEOVERS])?;
        Ok(self.touch()?)
    }

    /// The token of the last takeover; 0 before the first.
    pub(super) fn token(&self) -> rusqlite::Result<i64> {
        self.number("SELECT ifnull((SELECT token FROM takeovers ORDER BY id DESC LIMIT 1), 0)")
    }

    /// Whether the database has had the state after change `seq` under the takeover with this token.
    pub(super) fn descends_from(&self, token: i64, seq: i64) -> anyhow::Result<bool> {
        let sql = "SELECT ? <= ifnull((SELECT seq FROM takeovers WHERE id > t.id ORDER BY id LIMIT 1), ?)
                   FROM takeovers t WHERE token = ? ORDER BY id DESC LIMIT 1";
        let found =
            self.db.prepare_cached(sql)?.query_one((seq, self.last_change()?, token), |row| row.get(0));
        Ok(found.optional()?.unwrap_or(false))
    }

    pub(super) fn last_change(&self) -> anyhow::Result<i64> {
        Ok(self.number(match self.is_legacy()? {
            true => "SELECT ifnull(max(seq), 0) FROM changes",
            false => "SELECT max(ifnull((SELECT max(seq) FROM nodes), 0), ifnull((SELECT max(seq) FROM removed), 0))",
        })?)
    }

    pub(super) fn has_table(&self, name: &str) -> rusqlite::Result<bool> {
        self.db.prepare_cached("SELECT 1 FROM sqlite_schema WHERE name = ?")?.exists([name])
    }

    /// The result of a statement that uses `acls`; `None` without that table, which a revert can remove at any time.
    fn with_acls<T>(&self, result: rusqlite::Result<T>) -> rusqlite::Result<Option<T>> {
        match result {
            Err(_) if !self.has_table("acls")? => Ok(None),
            result => result.map(Some),
        }
    }

    fn nodes(
        &self,
        condition: &str,
        values: impl rusqlite::Params + Copy,
    ) -> rusqlite::Result<Vec<NamedFile>> {
        self.select("nodes", condition, values)
    }

    /// Reads rows from a table or subquery that has the columns of `nodes`.
    pub(super) fn select(
        &self,
        source: &str,
        condition: &str,
        values: impl rusqlite::Params + Copy,
    ) -> rusqlite::Result<Vec<NamedFile>> {
        let select = |acl: &str| -> rusqlite::Result<Vec<NamedFile>> {
            let sql = format!("SELECT {NODE_COLUMNS}, {acl} FROM {source} AS nodes WHERE {condition}");
            self.db.prepare_cached(&sql)?.query_map(values, NamedFile::read)?.collect()
        };
        self.with_acls(select("(SELECT entries FROM acls WHERE node = nodes.id AND acls.seq = nodes.seq)"))?
            .map_or_else(|| select("NULL"), Ok)
    }

    /// Visits a file, and all below it.
    fn list(
        &self,
        top: PathBuf,
        file: StoredFile,
        mut visit: impl FnMut(PathBuf, StoredFile),
    ) -> anyhow::Result<()> {
        let mut unlisted = vec![(top, file)];
        while let Some((path, file)) = unlisted.pop() {
            if file.attributes.is_dir() {
                for child in self.nodes("parent = ?", [file.id])? {
                    unlisted.push((join(&path, &child.name)?, child.file));
                }
            }
            visit(path, file);
        }
        Ok(())
    }

    /// All files of a directory.
    pub(super) fn files(&self, label: &str) -> anyhow::Result<BTreeMap<PathBuf, StoredFile>> {
        let mut all = BTreeMap::new();
        self.visit_files(label, |name, file| drop(all.insert(name, file)))?;
        Ok(all)
    }

    /// The same, in any order, without keeping them in memory.
    pub(super) fn visit_files(
        &self,
        label: &str,
        mut visit: impl FnMut(PathBuf, StoredFile),
    ) -> anyhow::Result<()> {
        if self.is_legacy()? {
            let all = self.legacy_changes(label, 0)?.into_iter();
            all.filter_map(|(name, file)| Some((name, file?))).for_each(|(name, file)| visit(name, file));
        } else if let Some(top) = self.nodes("parent IS NULL AND name = ?", [label.as_bytes()])?.pop() {
            self.list(PathBuf::new(), top.file, visit)?;
        }
        Ok(())
    }

    /// The row with this id, in format 2.
    pub(super) fn file(&self, id: i64) -> rusqlite::Result<Option<StoredFile>> {
        Ok(self.nodes("id = ?", [id])?.pop().map(|node| node.file))
    }

    /// A node's path, if it is below the directory with this label.
    fn path(&self, label: &str, node: &NamedFile, depth: usize) -> anyhow::Result<Option<PathBuf>> {
        let Some(parent) = node.parent else { return Ok((node.name == label).then(PathBuf::new)) };
        let parent = self.nodes("id = ?", [parent])?.pop().filter(|_| depth < MAX_DEPTH);
        let parent = parent.with_context(|| format!("the stored file {:?} is in no directory", node.name))?;
        self.path(label, &parent, depth + 1)?.map(|path| join(&path, &node.name)).transpose()
    }

    /// What has changed in a directory after `seq`. `index` has its files as of then.
    pub(super) fn changes(&self, label: &str, seq: i64, index: &Index) -> anyhow::Result<FileChanges> {
        if self.is_legacy()? {
            return self.legacy_changes(label, seq);
        }
        let mut removed = self.db.prepare_cached("SELECT node FROM removed WHERE seq > ?")?;
        let removed = removed.query_map([seq], |row| row.get(0))?.collect::<Result<Vec<i64>, _>>()?;
        let mut vacated: Vec<PathBuf> = removed.into_iter().filter_map(|id| index.path_of(id)).collect();
        let mut changed = Vec::new();
        for node in self.nodes("seq > ?", [seq])? {
            let Some(path) = self.path(label, &node, 0)? else { continue };
            vacated.extend(index.path_of(node.file.id).filter(|old| *old != path));
            changed.push((path, node.file));
        }
        let mut changes: FileChanges =
            vacated.iter().flat_map(|top| index.names_at(top)).map(|name| (name, None)).collect();
        changed.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        for (path, file) in changed {
            match changes.get(&path) {
                // It is below a directory that was listed.
                Some(Some(_)) => {}
                None if index.path_of(file.id).is_some_and(|old| old == path) => {
                    drop(changes.insert(path, Some(file)))
                }
                _ => self.list(path, file, |name, file| drop(changes.insert(name, Some(file))))?,
            }
        }
        Ok(changes)
    }

    /// Writes a row, and returns its id. An id of 0 makes a new one.
    pub(super) fn set_node(
        &self,
        parent: Option<i64>,
        name: &OsStr,
        file: &StoredFile,
    ) -> rusqlite::Result<i64> {
        let StoredFile { id, seq, attributes: FileAttributes { mode, owner, acl, modified }, content } = file;
        let (user, group) = owner.as_ref().map(|owner| (&owner.user, &owner.group)).unzip();
        let (name, size) = (name.as_bytes(), content.size.cast_signed());
        self.change(
            "REPLACE INTO nodes VALUES (nullif(?, 0), ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (id, parent, name, seq, mode, user, group, modified, size, content.hash),
        )?;
        let id = self.db.last_insert_rowid();
        if let Some(acl) = acl {
            self.change(ACL_SCHEMA, [])?;
            self.change("REPLACE INTO acls VALUES (?, ?, ?)", (id, seq, acl))?;
        }
        Ok(id)
    }

    pub(super) fn remove_node(&self, id: i64, seq: i64) -> anyhow::Result<()> {
        self.set_extents(id, &[], seq)?;
        self.change("DELETE FROM nodes WHERE id = ?", [id])?;
        self.with_acls(self.change("DELETE FROM acls WHERE node = ?", [id]))?;
        self.change("INSERT INTO removed VALUES (?, ?)", [seq, id])?;
        self.change("DELETE FROM removed WHERE seq < ?", [seq - MAX_LAG])?;
        Ok(())
    }

    /// Writes a page, so that the transaction needs a quorum.
    pub(super) fn touch(&self) -> rusqlite::Result<()> {
        self.db.pragma_update(None, "application_id", APPLICATION_ID)
    }
}
