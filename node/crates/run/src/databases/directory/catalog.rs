//! The catalog of a directory: which database is at which path.
//!
//! It is itself a replicated database, `NAME.dir`, so it is archived and restored with the others, and its write lock
//! serializes changes from all machines. A node recognizes it by the text of `databases`, and refuses its clients' writes
//! (`server/src/sql/protected.rs`).
//!
//! ```sql
//! PRAGMA user_version = 1;
//! CREATE TABLE databases(name TEXT PRIMARY KEY, path TEXT UNIQUE) WITHOUT ROWID;
//! CREATE TABLE deleted(name TEXT PRIMARY KEY, id INTEGER) WITHOUT ROWID;
//! ```
//!
//! `path` is relative to the directory, in the file system's bytes. It is NULL while the database is imported, and once
//! the app has deleted it. The row is kept so that the name isn't reused, and so that machines that were offline remove
//! their link.
//!
//! A database without a path is read-only for apps if it is also in `deleted` ([`quire_node_engine::node::deletions`]).
//! `id` limits that to one database of this name; NULL means any.
//! The first deletion creates that table.
//!
//! ```sql
//! CREATE TABLE changes(id INTEGER PRIMARY KEY, token INTEGER DEFAULT (random()), path TEXT);
//! ```
//!
//! Triggers append each changed path to `changes`, whoever writes, and keep the last 1,000 rows. So a machine reads only
//! what has changed since the last row that it has seen. It reads everything if the table is missing, if that row is gone
//! or has another token, as after a restore, or if an undo has left a gap.

use anyhow::{Context as _, ensure};
use quire_node_core::command::DbId;
use quire_node_util::user_files::step;
use rusqlite::Connection;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

const VERSION: u32 = 1;
const SCHEMA: &str = "CREATE TABLE databases(name TEXT PRIMARY KEY, path TEXT UNIQUE) WITHOUT ROWID";
const DELETED: &str = "CREATE TABLE IF NOT EXISTS deleted(name TEXT PRIMARY KEY, id INTEGER) WITHOUT ROWID";
const CHANGES: &str = "
    CREATE TABLE changes(id INTEGER PRIMARY KEY, token INTEGER DEFAULT (random()), path TEXT);
    CREATE TRIGGER log_insert AFTER INSERT ON databases BEGIN INSERT INTO changes(path) VALUES (new.path); END;
    CREATE TRIGGER log_update AFTER UPDATE ON databases BEGIN INSERT INTO changes(path) VALUES (old.path), (new.path); END;
    CREATE TRIGGER log_delete AFTER DELETE ON databases BEGIN INSERT INTO changes(path) VALUES (old.path); END;
    CREATE TRIGGER trim_log AFTER INSERT ON changes BEGIN DELETE FROM changes WHERE id <= new.id - 1000; END";
/// How long a change waits for other writers, and for a leader.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// The names of databases, by their relative paths.
pub(crate) type Layout = BTreeMap<PathBuf, String>;

/// A row of `changes`: its id and its token.
pub(crate) type ChangeId = (i64, i64);

/// A connection, and the inode of its file.
pub(crate) struct Catalog(Connection, Option<u64>);

fn inode(connection: &Connection) -> Option<u64> {
    Some(Path::new(connection.path()?).metadata().ok()?.ino())
}

impl Catalog {
    /// Opens a catalog, and creates its table if the database is empty.
    pub(crate) fn new(connection: Connection) -> anyhow::Result<Catalog> {
        connection.busy_timeout(BUSY_TIMEOUT)?;
        let inode = inode(&connection);
        let catalog = Catalog(connection, inode);
        let pragma = |name| catalog.0.pragma_query_value(None, name, |row| row.get::<_, u32>(0));
        let is_empty = || pragma("page_count").map(|pages| pages <= 1);
        if is_empty()? {
            catalog.write(|| {
                if is_empty()? {
                    catalog.0.execute_batch(&format!("{SCHEMA}; PRAGMA user_version = {VERSION}"))?;
                }
                Ok(())
            })?;
        }
        let first = "SELECT sql FROM sqlite_schema WHERE name = 'databases'";
        let is_catalog =
            catalog.0.query_one(first, [], |row| row.get(0)).is_ok_and(|sql: String| sql == SCHEMA);
        ensure!(
            is_catalog && pragma("user_version")? == VERSION,
            "this database is not a directory catalog, or belongs to a newer Quire; choose another --name, or upgrade"
        );
        Ok(catalog)
    }

    /// Runs a function in a write transaction, and commits unless it fails.
    pub(crate) fn write<T>(&self, change: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let behavior = rusqlite::TransactionBehavior::Immediate;
        let transaction = rusqlite::Transaction::new_unchecked(&self.0, behavior);
        let transaction = transaction.context("the cluster is not accepting writes")?;
        let result = change()?;
        step("commit to the catalog")?;
        transaction.commit().context("the cluster hasn't confirmed the change")?;
        step("learn that the catalog has committed")?;
        Ok(result)
    }

    /// Waits until this node has applied all earlier commits. Returns false if the cluster can't confirm that.
    pub(crate) fn catch_up(&self) -> bool {
        self.0.pragma_query(None, "quire_barrier", |_| Ok(())).is_ok()
    }

    /// Whether the file is still the node's. A connection to a dropped database keeps reading its last state.
    pub(crate) fn is_current(&self) -> bool {
        self.1.is_some() && self.1 == inode(&self.0)
    }

    /// A number that changes with each commit of another connection.
    pub(crate) fn version(&self) -> rusqlite::Result<i64> {
        self.0.pragma_query_value(None, "data_version", |row| row.get(0))
    }

    fn has_changes(&self) -> rusqlite::Result<bool> {
        self.0.prepare_cached("SELECT 1 FROM sqlite_schema WHERE name = 'changes'")?.exists([])
    }

    /// The newest change, and the paths that have changed since `seen`; `None` if any may have.
    pub(crate) fn changes(
        &self,
        seen: Option<ChangeId>,
    ) -> rusqlite::Result<(Option<ChangeId>, Option<BTreeSet<PathBuf>>)> {
        if !self.has_changes()? {
            return Ok((None, None));
        }
        let mut since = self.0.prepare_cached(
            "SELECT id, token, CAST(path AS BLOB) FROM changes WHERE id >= ?
             AND (SELECT max(id) FROM changes) - (SELECT min(id) FROM changes) < (SELECT count(*) FROM changes) ORDER BY id",
        )?;
        // Reverting the table fires no triggers, but changes the schema's version.
        let schema: i64 = self.0.pragma_query_value(None, "schema_version", |row| row.get(0))?;
        let rows = since.query_map([seen.map_or(0, |(id, _)| id)], |row| {
            Ok(((row.get(0)?, row.get::<_, i64>(1)? ^ schema), row.get(2)?))
        })?;
        let rows: Vec<(ChangeId, Option<Vec<u8>>)> = rows.collect::<Result<_, _>>()?;
        let is_complete = rows.first().is_some_and(|(first, _)| Some(*first) == seen);
        let newest = rows.last().map(|(last, _)| *last);
        let paths = rows.into_iter().skip(1).filter_map(|(_, path)| Some(OsString::from_vec(path?).into()));
        Ok((newest, is_complete.then(|| paths.collect())))
    }

    /// Runs a function on one state of the catalog.
    pub(crate) fn read<T>(&self, read: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let _transaction = self.0.is_autocommit().then(|| self.0.unchecked_transaction()).transpose()?;
        read()
    }

    /// The name of the database at a path.
    pub(crate) fn name_at(&self, path: &Path) -> anyhow::Result<Option<String>> {
        Ok(self.select("path = CAST(? AS TEXT)", [path.as_os_str().as_bytes()])?.into_values().next())
    }

    /// Whether a database has a path.
    pub(crate) fn has_path(&self, name: &str) -> anyhow::Result<bool> {
        Ok(!self.select("name = ? AND path NOT NULL", [name])?.is_empty())
    }

    pub(crate) fn layout(&self) -> anyhow::Result<Layout> {
        self.select("path NOT NULL", [])
    }

    fn select(&self, condition: &str, parameters: impl rusqlite::Params) -> anyhow::Result<Layout> {
        let mut select = self
            .0
            .prepare_cached(&format!("SELECT CAST(path AS BLOB), name FROM databases WHERE {condition}"))?;
        let rows = select
            .query_map(parameters, |row| Ok((PathBuf::from(OsString::from_vec(row.get(0)?)), row.get(1)?)))?;
        let check = |row: rusqlite::Result<(PathBuf, String)>| {
            let (path, name) = row?;
            let is_below = path.file_name().is_some()
                && path.components().all(|part| matches!(part, Component::Normal(_)));
            ensure!(is_below, "the catalog has the path {path:?}, which is not below the directory");
            quire_node_util::name::check(&name)?;
            Ok((path, name))
        };
        rows.map(check).collect()
    }

    /// Whether a database is in the directory, or ever was.
    pub(crate) fn has(&self, name: &str) -> rusqlite::Result<bool> {
        self.0.prepare_cached("SELECT 1 FROM databases WHERE name = ?")?.exists([name])
    }

    /// Records a database's path, which no other database may have. `None` removes it from the directory.
    pub(crate) fn set(&self, name: &str, path: Option<&Path>) -> rusqlite::Result<()> {
        if !self.has_changes()? {
            self.0.execute_batch(CHANGES)?;
        }
        let upsert = "INSERT INTO databases VALUES (?1, CAST(?2 AS TEXT)) ON CONFLICT (name) DO UPDATE SET path = excluded.path";
        self.0.execute(upsert, (name, path.map(|path| path.as_os_str().as_bytes()))).map(drop)
    }

    /// Records that a database has lost its path, so that apps may no longer write it.
    pub(crate) fn mark_deleted(&self, name: &str, id: Option<DbId>) -> rusqlite::Result<()> {
        self.0.execute_batch(DELETED)?;
        let id = id.map(|id| id.0.cast_signed());
        self.0.execute("INSERT OR REPLACE INTO deleted VALUES (?, ?)", (name, id)).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quire_node_engine::node::deletions::CatalogRows;

    fn catalog(sql: &str) -> anyhow::Result<Catalog> {
        let connection = Connection::open_in_memory()?;
        connection.execute_batch(sql)?;
        Catalog::new(connection)
    }

    /// Version 1 of the format.
    #[test]
    fn a_stored_catalog_is_read() {
        let stored = catalog(
            "PRAGMA user_version = 1; CREATE TABLE databases(name TEXT PRIMARY KEY, path TEXT UNIQUE) WITHOUT ROWID;
             INSERT INTO databases VALUES ('data.a', 'users/a.db'), ('data.b', NULL)",
        );
        let stored = stored.unwrap();
        assert_eq!(stored.layout().unwrap(), Layout::from([("users/a.db".into(), "data.a".into())]));
        assert!(stored.has("data.b").unwrap() && !stored.has("data.c").unwrap());
    }

    #[test]
    fn a_node_finds_the_deleted_databases_and_no_others() {
        let catalog = catalog("").unwrap();
        for name in ["app", "data.importing", "data.deleted", "data.moved-back", "zoo"] {
            catalog.set(name, None).unwrap();
        }
        let read = || CatalogRows::read(&catalog.0, "data.").unwrap();
        let adopted = ["app", "zoo"].map(String::from).into();
        assert_eq!(read(), CatalogRows { adopted, ..CatalogRows::default() });
        for name in ["data.deleted", "data.moved-back", "zoo"] {
            catalog.mark_deleted(name, (name == "zoo").then_some(DbId(7))).unwrap();
        }
        catalog.set("data.moved-back", Some(Path::new("back.db"))).unwrap();
        assert_eq!(read().deleted, [("data.deleted".into(), None), ("zoo".into(), Some(DbId(7)))].into());
        assert_eq!(Vec::from_iter(read().present), ["data.moved-back"]);

        let other = Connection::open_in_memory().unwrap();
        other.execute_batch("CREATE TABLE databases(id); CREATE TABLE deleted(name)").unwrap();
        assert_eq!(CatalogRows::read(&other, "data.").unwrap(), CatalogRows::default());
    }

    #[test]
    fn any_path_below_the_directory_is_kept_and_no_other() {
        let catalog = catalog("").unwrap();
        let odd = PathBuf::from(OsString::from_vec(b"caf\xe9/it's \n.db".to_vec()));
        catalog.set("a", Some(&odd)).unwrap();
        assert_eq!(catalog.layout().unwrap(), Layout::from([(odd.clone(), "a".into())]));
        assert!(catalog.set("b", Some(&odd)).is_err());
        for outside in ["../a.db", "/etc/a.db", ""] {
            catalog.set("a", Some(Path::new(outside))).unwrap();
            assert!(catalog.layout().is_err(), "{outside}");
        }
    }

    #[test]
    fn only_changed_paths_are_read_while_the_log_is_complete() {
        let catalog = catalog("").unwrap();
        let set = |name: &str, path: &str| catalog.set(name, Some(Path::new(path))).unwrap();
        let changed = |seen| catalog.changes(seen).unwrap().1.map(Vec::from_iter);
        let newest = || catalog.changes(None).unwrap().0;
        assert_eq!(catalog.changes(None).unwrap(), (None, None));
        set("a", "a.db");
        set("b", "b.db");
        let seen = newest();
        assert_eq!((changed(None), changed(seen)), (None, Some(vec![])));
        // The triggers log the changes of any writer.
        catalog.0.execute_batch("UPDATE databases SET path = 'c.db' WHERE name = 'a'").unwrap();
        assert_eq!(changed(seen), Some(vec!["a.db".into(), "c.db".into()]));
        assert_eq!(changed(seen.map(|(id, token)| (id, !token))), None, "a restore");
        let before = newest();
        catalog.0.execute_batch("CREATE TABLE reverted(x)").unwrap();
        assert_eq!(changed(before), None, "a revert of the table");
        let seen = newest();
        (0..1000).for_each(|n| set(&format!("n{n}"), &format!("{n}.db")));
        assert_eq!(changed(seen), None, "the log is trimmed");
        let seen = newest();
        assert_eq!(changed(seen), Some(vec![]));
        catalog.0.execute_batch("DELETE FROM changes WHERE path = '500.db'").unwrap();
        assert_eq!(changed(seen), None, "an undo");
    }

    #[test]
    fn another_database_is_not_taken_for_a_catalog() {
        assert!(catalog("PRAGMA user_version = 1; CREATE TABLE databases(id)").is_err());
        assert!(catalog(&format!("PRAGMA user_version = 2; {SCHEMA}")).is_err());
    }
}
