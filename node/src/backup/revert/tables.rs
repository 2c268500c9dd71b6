//! Reverts some tables to a past state, in one new transaction: their rows, indexes and triggers. All other
//! tables stay unchanged.
//!
//! Each table is created again from the past state, with its rowids, as other tables may refer to them. Then
//! the foreign keys from and to it are checked, and the transaction is refused if it breaks any.

use super::load::{LoadError, PATIENCE, not_written, sqlite};
use super::stop::Stop;
use crate::archive::past::Past;
use crate::core::rows;
use crate::db::own_writer::GateLog;
use crate::gate::own::WriteTarget;
use crate::sql::ffi::execute;
use crate::sql::keywords::identifier;
use quire_vfs::gate::proto::Outcome;
use rusqlite::{Connection, OptionalExtension as _};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::CString;

/// Most broken references that are compared one by one.
const MOST_STRAYS: u32 = 1_000_000;

/// A reverted table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reverted {
    pub name: String,
    pub rows: usize,
    /// Its earlier number of rows; `None` if there was no such table.
    pub before: Option<i64>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum TableError {
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    #[error(transparent)]
    Rows(#[from] rows::RowsError),
    #[error("{0}")]
    Refused(String),
}

/// Reverts these tables. `force` permits broken foreign keys.
pub fn revert(
    past: &Past,
    tables: &[String],
    force: bool,
    at: &WriteTarget,
    stop: &Stop,
) -> Result<Vec<Reverted>, LoadError> {
    write(past, at, stop, true, |to| all(to, tables, force))
}

/// Runs `work` in a transaction, with the past state as the schema `was`. `is_kept`: unless it is undone at once.
pub(super) fn write<T>(
    past: &Past,
    at: &WriteTarget,
    stop: &Stop,
    is_kept: bool,
    work: impl FnOnce(&Connection) -> Result<T, TableError>,
) -> Result<T, LoadError> {
    let (mut to, gate_log) = at.connect()?;
    past.attach_to(&to).map_err(sqlite("opening the past state"))?;
    to.busy_timeout(PATIENCE).map_err(sqlite("beginning to write"))?;
    // Its rows were valid then, and the checks may need the app's functions.
    to.execute_batch("PRAGMA foreign_keys=OFF; PRAGMA ignore_check_constraints=ON; BEGIN IMMEDIATE")
        .map_err(|error| not_written(&error, gate_log.take()))?;
    stop.watch(&mut to).map_err(sqlite("beginning to write"))?;
    let done = work(&to).map_err(|failure| told(failure, &gate_log, stop))?;
    to.progress_handler(0, None::<fn() -> bool>).map_err(sqlite("committing"))?;
    let end = if is_kept { "COMMIT" } else { "ROLLBACK" };
    to.execute_batch(end).map_err(|error| not_written(&error, gate_log.take()))?;
    Ok(done)
}

fn told(failure: TableError, gate_log: &GateLog, stop: &Stop) -> LoadError {
    let error = match failure {
        TableError::Refused(why) => return LoadError::Table(why),
        TableError::Rows(error) => {
            let why = stop.why().map(|why| LoadError::Stopped(why.into()));
            return why.unwrap_or_else(|| LoadError::Table(error.to_string()));
        }
        TableError::Sqlite(error) => error,
    };
    if let Some(why) = stop.interrupted(&error) {
        return LoadError::Stopped(why.into());
    }
    match gate_log.take().outcome {
        Some(Outcome::Refused(why)) => LoadError::Refused(why),
        _ => LoadError::Table(format!("{error}; revert the whole database, or a copy of it: quire db fork")),
    }
}

fn all(to: &Connection, tables: &[String], force: bool) -> Result<Vec<Reverted>, TableError> {
    let tables = tables.iter().map(|name| PastTable::find(to, name)).collect::<Result<Vec<_>, _>>()?;
    let names: Vec<String> = tables.iter().map(|table| table.name.clone()).collect();
    let mut indexes = BTreeSet::new();
    for name in &names {
        indexes.extend(stale_indexes(to, name, force)?);
    }
    let reverted = checked(to, &names, force, || tables.iter().map(|table| table.revert(to)).collect())?;
    for index in indexes.iter().map(|index| identifier(index)) {
        to.execute_batch(&format!("INSERT INTO main.{index}({index}) VALUES ('rebuild')"))?;
    }
    Ok(reverted)
}

/// The names in a statement, in lower case. Those with other characters than these fall into parts.
fn words(sql: &str) -> Vec<String> {
    let words = sql.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty());
    words.map(str::to_lowercase).collect()
}

fn mentions(sql: &str, name: &str) -> bool {
    let name = words(name);
    name.is_empty() || words(sql).windows(name.len()).any(|found| found == name)
}

/// The full-text indexes that have to be rebuilt once a table is reverted, as no trigger fires for that. Fails if
/// its triggers maintain a virtual table that can't be rebuilt.
fn stale_indexes(to: &Connection, table: &str, force: bool) -> Result<Vec<String>, TableError> {
    let triggers = "SELECT coalesce(group_concat(sql), '') FROM (SELECT * FROM main.sqlite_schema UNION ALL \
                    SELECT * FROM was.sqlite_schema) WHERE type = 'trigger' AND lower(tbl_name) = lower(?1)";
    let triggers: String = to.query_row(triggers, [table], |row| row.get(0))?;
    let mut all = to.prepare("SELECT name, sql FROM main.sqlite_schema WHERE sql LIKE 'CREATE VIRTUAL%'")?;
    let mut stale = Vec::new();
    for found in all.query_map([], |row| Ok((row.get::<_, String>(0)?, row.get::<_, String>(1)?)))? {
        let (name, sql) = found?;
        // The option of FTS4 and FTS5 that names the table or view with the text. Empty, it means none.
        let option = |part: &str| {
            let (key, value) = part.split_once('=')?;
            (key.trim().eq_ignore_ascii_case("content") && !words(value).is_empty()).then(|| value.to_owned())
        };
        match (sql.split([',', '(']).find_map(option), mentions(&triggers, &name)) {
            (Some(content), is_maintained) if is_maintained || mentions(&content, table) => stale.push(name),
            (None, true) if !force => {
                return Err(TableError::Refused(format!(
                    "triggers of {table} maintain the virtual table {name}, which wouldn't match it any more: revert the whole \
                     database, or accept that with --force"
                )));
            }
            _ => {}
        }
    }
    Ok(stale)
}

/// Runs a change of some tables, and refuses it if it breaks references that weren't broken before or in the
/// past state.
pub(super) fn checked<T>(
    to: &Connection,
    tables: &[String],
    force: bool,
    work: impl FnOnce() -> Result<T, TableError>,
) -> Result<T, TableError> {
    let mut related = tables.to_vec();
    for table in tables {
        related.extend(referrers(to, table)?);
    }
    related.sort_unstable();
    related.dedup();
    let before: Vec<_> = related.iter().map(|table| strays(to, "main", table)).collect();
    let done = work()?;
    for (table, before) in related.iter().zip(before).filter(|_| !force) {
        let mut more = strays(to, "main", table);
        more.retain(|stray| !before.contains(stray));
        if !more.is_empty() {
            // References that were broken in the past state may be so again.
            let then = strays(to, "was", table);
            more.retain(|stray| !then.contains(stray));
        }
        if !more.is_empty() {
            let more = more.len();
            return Err(TableError::Refused(format!(
                "rows of {table} would refer to rows that aren't there ({more}): revert the tables that belong together at \
                 once, or accept that with --force"
            )));
        }
    }
    Ok(done)
}

/// The tables with foreign keys to this one.
fn referrers(to: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    let find = "SELECT DISTINCT s.name FROM main.sqlite_schema AS s, pragma_foreign_key_list(s.name, 'main') AS k \
                WHERE s.type = 'table' AND lower(k.\"table\") = lower(?1)";
    to.prepare(find)?.query_map([table], |row| row.get(0))?.collect()
}

/// A table's broken references, by rowid and foreign key. Without rowids, those of each foreign key are numbered
/// instead, so that only their counts are compared. Those that SQLite can't check are ignored.
fn strays(to: &Connection, schema: &str, table: &str) -> HashSet<(i64, i64)> {
    let find = format!("SELECT rowid, fkid FROM pragma_foreign_key_check(?1, ?2) LIMIT {MOST_STRAYS}");
    let found = || -> rusqlite::Result<HashSet<_>> {
        let mut counts = HashMap::new();
        let stray = |row: &rusqlite::Row<'_>| {
            let key: i64 = row.get(1)?;
            let count = counts.entry(key).and_modify(|count| *count += 1).or_insert(0);
            Ok((row.get::<_, Option<i64>>(0)?.unwrap_or(*count), key))
        };
        to.prepare(&find)?.query_map([table, schema], stray)?.collect()
    };
    found().unwrap_or_default()
}

fn has_sequences(to: &Connection, schema: &str) -> rusqlite::Result<bool> {
    let find = format!("SELECT EXISTS (SELECT 1 FROM {schema}.sqlite_schema WHERE name = 'sqlite_sequence')");
    to.query_row(&find, [], |row| row.get(0))
}

/// A table of the past state.
pub(super) struct PastTable {
    name: String,
    has_rowid: bool,
}

impl PastTable {
    pub(super) fn find(to: &Connection, name: &str) -> Result<PastTable, TableError> {
        let find = |schema: &str| {
            let find = "SELECT name, type, wr FROM pragma_table_list WHERE schema = ?1 AND lower(name) = lower(?2) \
                        AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\'";
            to.query_row(find, [schema, name], |row| {
                Ok((row.get::<_, String>(0)?, row.get::<_, String>(1)?, row.get::<_, bool>(2)?))
            })
            .optional()
        };
        let refused = |why: String| Err(TableError::Refused(why));
        let Some((name, kind, is_without_rowid)) = find("was")? else {
            return refused(format!("there was no table {name}"));
        };
        for kind in [Some(kind), find("main")?.map(|(_, kind, _)| kind)].into_iter().flatten() {
            match kind.as_str() {
                "table" => {}
                "view" => return refused(format!("{name} is a view")),
                _ => {
                    return refused(format!(
                        "{name} is a virtual table or belongs to one, whose content is in several tables; revert the whole \
                         database, or make a copy of it as it was: quire db fork"
                    ));
                }
            }
        }
        Ok(PastTable { name, has_rowid: !is_without_rowid })
    }

    /// The columns to copy: all that aren't generated, and the rowid if it has a name.
    fn columns(&self, to: &Connection) -> rusqlite::Result<String> {
        let mut find = to.prepare("SELECT name, hidden FROM pragma_table_xinfo(?1, 'was') ORDER BY cid")?;
        let found =
            find.query_map([&self.name], |row| Ok((row.get::<_, String>(0)?, row.get::<_, i64>(1)?)))?;
        let found: Vec<_> = found.collect::<Result<_, _>>()?;
        let is_free = |alias: &&str| !found.iter().any(|(name, _)| name.eq_ignore_ascii_case(alias));
        let rowid = ["rowid", "_rowid_", "oid"].into_iter().find(is_free).filter(|_| self.has_rowid);
        let stored = found.iter().filter(|(_, hidden)| *hidden == 0).map(|(name, _)| identifier(name));
        Ok(rowid.map(str::to_owned).into_iter().chain(stored).collect::<Vec<_>>().join(", "))
    }

    pub(super) fn revert(&self, to: &Connection) -> Result<Reverted, TableError> {
        let (table, columns) = (identifier(&self.name), self.columns(to)?);
        let count = || to.query_row(&format!("SELECT count(*) FROM main.{table}"), [], |row| row.get(0));
        let is_there = "SELECT EXISTS (SELECT 1 FROM main.sqlite_schema WHERE type = 'table' AND lower(name) = lower(?1))";
        let is_there: bool = to.query_row(is_there, [&self.name], |row| row.get(0))?;
        let before = is_there.then(count).transpose()?;
        let sequence = self.sequence(to)?;
        to.execute_batch(&format!("DROP TABLE IF EXISTS main.{table}"))?;
        self.create(to, "type = 'table'")?;
        let rows = to
            .execute(&format!("INSERT INTO main.{table}({columns}) SELECT {columns} FROM was.{table}"), [])?;
        // After the rows, as indexes are built faster then, and triggers don't fire.
        self.create(to, "type = 'index'")?;
        self.create(to, "type = 'trigger'")?;
        if let Some(sequence) = sequence.filter(|_| has_sequences(to, "main").unwrap_or_default()) {
            // Numbers that were used since aren't used again.
            let set = "UPDATE main.sqlite_sequence SET seq = max(seq, ?2) WHERE name = ?1";
            if to.execute(set, (&self.name, sequence))? == 0 {
                to.execute("INSERT INTO main.sqlite_sequence VALUES (?1, ?2)", (&self.name, sequence))?;
            }
        }
        Ok(Reverted { name: self.name.clone(), rows, before })
    }

    /// Runs the statements that create the table, or its indexes and triggers.
    fn create(&self, to: &Connection, which: &str) -> Result<(), TableError> {
        let find = format!(
            "SELECT sql FROM was.sqlite_schema WHERE {which} AND lower(tbl_name) = lower(?1) AND sql IS NOT NULL ORDER BY rowid"
        );
        let mut find = to.prepare(&find)?;
        let found = find.query_map([&self.name], |row| Ok(row.get_ref(0)?.as_bytes()?.to_vec()))?;
        for sql in found.collect::<Result<Vec<_>, _>>()? {
            let sql = CString::new(sql).map_err(rusqlite::Error::NulError)?;
            execute(to, &sql).map_err(|failed| failed.error)?;
        }
        Ok(())
    }

    /// The highest number that `AUTOINCREMENT` has ever used.
    fn sequence(&self, to: &Connection) -> rusqlite::Result<Option<i64>> {
        let mut highest = None;
        for schema in ["was", "main"] {
            if !has_sequences(to, schema)? {
                continue;
            }
            let find = format!("SELECT max(seq) FROM {schema}.sqlite_sequence WHERE lower(name) = lower(?1)");
            let found: Option<i64> = to.query_row(&find, [&self.name], |row| row.get(0))?;
            highest = highest.max(found);
        }
        Ok(highest)
    }
}
