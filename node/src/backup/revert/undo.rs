//! Undoes the changes between two moments, in one new transaction: it inserts deleted rows, deletes inserted
//! ones, and restores old values. Rows that were changed later stay unchanged.
//!
//! All changed rows are first removed, if they weren't changed since, and then the old ones inserted. So it
//! also works if two rows have exchanged a unique value. Foreign keys are checked as in [`super::tables`].
//!
//! **What triggers did then** is undone, too. With all tables, the triggers' changes are included, and no
//! trigger fires. Otherwise they fire as usual.
//!
//! **A full-text index** keeps its data in tables of its own, which are undone like others. If the index was
//! changed since, these would be inconsistent, so it is rebuilt.
//!
//! A dropped table is restored completely. A created one stays. An altered one can only be reverted as a
//! whole.

use super::load::LoadError;
use super::stop::Stop;
use super::tables::{self, TableError, checked};
use crate::archive::changes::Wanted;
use crate::archive::diff::{Diff, MayGoOn};
use crate::archive::paired::{key_of, name};
use crate::core::rows::{self, Change, Go, Pair, Row, Table, Value};
use crate::db::schema::{value, value_ref};
use crate::gate::own::WriteTarget;
use crate::sql::keywords::identifier;
use rusqlite::config::DbConfig;
use rusqlite::types::ToSqlOutput;
use rusqlite::{Connection, OptionalExtension as _, ffi, params_from_iter};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;

/// The result for a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Undone {
    /// Rows that were undone.
    pub rows: u64,
    /// Rows that were changed since, and stay.
    pub kept: u64,
    /// The keys of some of them.
    pub kept_keys: Vec<Vec<String>>,
}

/// Most keys that are listed.
const NAMED: usize = 1000;

impl Undone {
    fn keep(&mut self, pair: &Pair, change: &Change) {
        self.kept += 1;
        if self.kept_keys.len() < NAMED {
            self.kept_keys.extend(key_of(pair, change));
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct How {
    /// Permits broken foreign keys afterwards.
    pub force: bool,
    /// Only computes the result, without a change.
    pub is_preview: bool,
}

/// Undoes the changes of some rows. Returns the result for each table.
pub fn undo(
    diff: &Diff,
    wanted: &Wanted,
    how: How,
    at: &WriteTarget,
    stop: &Stop,
) -> Result<BTreeMap<String, Undone>, LoadError> {
    let may_go_on = || stop.why().map_or(Ok(()), |why| Err(why.to_owned()));
    let found = find(diff, wanted, &may_go_on).map_err(|failure| match stop.why() {
        Some(why) => LoadError::Stopped(why.into()),
        None => LoadError::Table(failure.to_string()),
    })?;
    if found.is_empty() {
        return Ok(BTreeMap::new());
    }
    let work = Work { diff, wanted, found: &found, force: how.force, may_go_on: &may_go_on };
    tables::write(diff.from(), at, stop, !how.is_preview, |to| {
        to.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, work.is_part())?;
        let names: Vec<String> = found.iter().map(|pair| name(pair).to_owned()).collect();
        checked(to, &names, how.force, || work.run(to))
    })
}

/// The tables that have changed.
fn find(diff: &Diff, wanted: &Wanted, may_go_on: MayGoOn<'_>) -> Result<Vec<Pair>, TableError> {
    let (mut found, mut altered) = (Vec::new(), None);
    diff.changes(may_go_on, &mut |pair, change| {
        if !wanted.has_table(pair) || pair.old.is_none() {
            return Ok(Go::Enough);
        }
        match change {
            None if pair.new.is_some() => altered = Some(name(pair).to_owned()),
            None => found.push(pair.clone()),
            Some(change) if wanted.has(pair, change) => found.push(pair.clone()),
            Some(_) => return Ok(Go::On),
        }
        Ok(Go::Enough)
    })?;
    match altered {
        Some(name) => Err(TableError::Refused(format!(
            "{name} was altered in that time: put the whole table back, or undo what was done to other tables"
        ))),
        None => Ok(found),
    }
}

struct Work<'w> {
    diff: &'w Diff,
    wanted: &'w Wanted,
    found: &'w [Pair],
    force: bool,
    may_go_on: MayGoOn<'w>,
}

enum Attempt {
    Done(BTreeMap<String, Undone>),
    /// This full-text index has changed since.
    Outdated(String),
}

impl Work<'_> {
    /// Whether some of the changes can't be undone.
    fn is_part(&self) -> bool {
        !self.wanted.tables.is_empty() || !self.wanted.key.is_empty()
    }

    fn run(&self, to: &Connection) -> Result<BTreeMap<String, Undone>, TableError> {
        let mut anew = BTreeSet::new();
        loop {
            to.execute_batch("SAVEPOINT attempt")?;
            match self.attempt(to, &anew)? {
                Attempt::Done(undone) => {
                    to.execute_batch("RELEASE attempt")?;
                    return Ok(undone);
                }
                Attempt::Outdated(index) => {
                    to.execute_batch("ROLLBACK TO attempt; RELEASE attempt")?;
                    anew.insert(index);
                }
            }
        }
    }

    /// Undoes all changes, and rebuilds these full-text indexes.
    fn attempt(&self, to: &Connection, anew: &BTreeSet<String>) -> Result<Attempt, TableError> {
        let (dropped, changed): (Vec<&Pair>, Vec<&Pair>) =
            self.found.iter().partition(|pair| pair.new.is_none());
        let mut targets = BTreeMap::new();
        for table in changed.iter().filter_map(|pair| pair.new.as_ref()) {
            let target = Target::new(to, table, self.is_part())?;
            let is_made = target.owner.as_ref().is_some_and(|owner| {
                anew.contains(&owner.name) && table.name != format!("{}_content", owner.name)
            });
            if !is_made {
                targets.insert(table.name.clone(), target);
            }
        }
        for pass in [Pass::Out, Pass::In] {
            self.pass(to, pass, &mut targets)?;
        }
        for (parent, target) in targets.iter().filter(|(_, target)| !self.force && !target.reused.is_empty())
        {
            for (child, _) in targets.iter().filter(|(_, child)| child.undone.rows > 0) {
                if referred_to(to, child, parent, &target.reused)? {
                    return Err(TableError::Refused(format!(
                        "a later row of {parent} has the key of a deleted one, and would get that one's rows of {child}: give the \
                         later row another key first, or undo other tables"
                    )));
                }
            }
        }
        let mut undone = BTreeMap::new();
        for (name, target) in targets {
            match target.owner.filter(|owner| target.undone.kept > 0 && !anew.contains(&owner.name)) {
                Some(owner) if owner.is_text => return Ok(Attempt::Outdated(owner.name)),
                Some(owner) => {
                    return Err(TableError::Refused(format!(
                        "{name} belongs to the virtual table {}, which has changed since: put back the whole database, or a \
                         copy of it",
                        owner.name
                    )));
                }
                None => undone.insert(name, target.undone),
            };
        }
        for index in anew {
            let index = identifier(index);
            to.execute_batch(&format!("INSERT INTO main.{index}({index}) VALUES ('rebuild')"))?;
        }
        for pair in dropped {
            let name = name(pair);
            if current(to, name)?.is_some() {
                return Err(TableError::Refused(format!(
                    "there is another table {name} by now: rename it first"
                )));
            }
            let rows = tables::PastTable::find(to, name)?.revert(to)?.rows as u64;
            undone.insert(name.to_owned(), Undone { rows, ..Undone::default() });
        }
        Ok(Attempt::Done(undone))
    }

    fn pass(
        &self,
        to: &Connection,
        pass: Pass,
        targets: &mut BTreeMap<String, Target>,
    ) -> Result<(), TableError> {
        let mut failure = None;
        targets.values_mut().for_each(|target| target.number = 0);
        let read = self.diff.changes(self.may_go_on, &mut |pair, change| {
            let target = pair.old.as_ref().and_then(|_| targets.get_mut(name(pair)));
            let (Some(target), Some(change)) = (target, change) else { return Ok(Go::Enough) };
            if !self.wanted.has(pair, change) {
                return Ok(Go::On);
            }
            target.take(to, pass, pair, change).map(|()| Go::On).map_err(|why| {
                failure = Some(why);
                rows::RowsError::Taker(io::Error::other("given up"))
            })
        });
        match failure {
            Some(failure) => Err(failure),
            None => Ok(read.map(drop)?),
        }
    }
}

#[derive(Clone, Copy)]
enum Pass {
    Out,
    In,
}

/// The present SQL of a table.
fn current(to: &Connection, name: &str) -> rusqlite::Result<Option<String>> {
    let find = "SELECT sql FROM main.sqlite_schema WHERE type = 'table' AND name = ?1";
    to.query_row(find, [name], |row| row.get(0)).optional()
}

/// Whether rows of a table referred, in the past state, to rows of another one with these primary keys.
fn referred_to(
    to: &Connection,
    child: &str,
    parent: &str,
    keys: &HashSet<Vec<Value>>,
) -> rusqlite::Result<bool> {
    let mut key = to.prepare("SELECT name FROM pragma_table_info(?1, 'was') WHERE pk > 0 ORDER BY pk")?;
    let key = key.query_map([parent], |row| row.get(0))?.collect::<rusqlite::Result<Vec<String>>>()?;
    let references = "SELECT id, seq, \"from\", \"to\" FROM pragma_foreign_key_list(?1, 'was') WHERE lower(\"table\") = lower(?2)";
    let mut references = to.prepare(references)?;
    let mut rows = references.query([child, parent])?;
    let mut conditions: BTreeMap<i64, Vec<String>> = BTreeMap::new();
    while let Some(row) = rows.next()? {
        // Without a column, a foreign key refers to the primary key.
        let implied = key.get(row.get::<_, u16>(1).map(usize::from)?).cloned();
        let (from, referred) = (row.get::<_, String>(2)?, row.get::<_, Option<String>>(3)?.or(implied));
        let condition =
            referred.map(|referred| format!("p.{} = c.{}", identifier(&referred), identifier(&from)));
        conditions.entry(row.get(0)?).or_default().push(condition.unwrap_or_else(|| "false".into()));
    }
    let columns = key.iter().map(|name| format!("p.{}", identifier(name))).collect::<Vec<_>>().join(", ");
    let (parent, child) = (identifier(parent), identifier(child));
    for condition in conditions.values().map(|all| all.join(" AND ")) {
        let mut joined = to.prepare(&format!(
            "SELECT {columns} FROM was.{child} AS c JOIN was.{parent} AS p ON {condition}"
        ))?;
        let mut rows = joined.query([])?;
        while let Some(row) = rows.next()? {
            let found =
                (0..key.len()).map(|at| row.get_ref(at).map(value)).collect::<rusqlite::Result<Vec<_>>>()?;
            if keys.contains(&found) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// A virtual table that keeps its data in others.
struct Owner {
    name: String,
    /// Whether it is a full-text index, which can be rebuilt.
    is_text: bool,
}

impl Owner {
    /// The virtual table that a table belongs to, if any.
    fn find(to: &Connection, table: &str) -> rusqlite::Result<Option<Owner>> {
        let find = "SELECT name, sql FROM main.sqlite_schema WHERE sql LIKE 'CREATE VIRTUAL%' \
                    AND substr(?1, 1, length(name) + 1) = name || '_' \
                    AND EXISTS (SELECT 1 FROM pragma_table_list WHERE schema = 'main' AND name = ?1 AND type = 'shadow') \
                    ORDER BY length(name) DESC LIMIT 1";
        let found = to.query_row(find, [table], |row| Ok((row.get(0)?, row.get::<_, String>(1)?)));
        Ok(found.optional()?.map(|(name, sql)| {
            let sql = sql.to_ascii_lowercase();
            let mut words = sql.split_whitespace().skip_while(|word| *word != "using");
            Owner { name, is_text: words.nth(1).is_some_and(|module| module.starts_with("fts")) }
        }))
    }
}

/// A table whose rows are undone.
struct Target {
    /// The places of the columns that have values of their own.
    columns: Vec<usize>,
    /// Whether no column is the rowid.
    has_own_rowid: bool,
    has_rowid: bool,
    delete: String,
    insert: String,
    /// Gives the row another rowid.
    insert_anew: Option<String>,
    /// Finds a row with the same key.
    find: String,
    key: Vec<usize>,
    owner: Option<Owner>,
    /// Changes a row where it is, as its triggers expect.
    update: Option<String>,
    /// Changes that were handled in this pass.
    number: u64,
    /// Numbers of changes whose rows were changed since. Both passes have the same changes in the same order.
    kept: HashSet<u64>,
    /// The keys of deleted rows that stay deleted, as later rows have them.
    reused: HashSet<Vec<Value>>,
    undone: Undone,
}

impl Target {
    fn new(to: &Connection, table: &Table, fires: bool) -> Result<Target, TableError> {
        if current(to, &table.name)?.as_ref() != Some(&table.sql) {
            return Err(TableError::Refused(format!(
                "{} has been altered or dropped since: put the whole table back",
                table.name
            )));
        }
        let columns: Vec<usize> =
            table.declared().into_iter().filter(|at| !table.columns[*at].is_generated).collect();
        let names: Vec<String> = columns.iter().map(|at| identifier(&table.columns[*at].name)).collect();
        let is_free =
            |alias: &&str| !table.columns.iter().any(|column| column.name.eq_ignore_ascii_case(alias));
        let rowid = match table.order {
            Some(_) => None,
            None => Some(["rowid", "_rowid_", "oid"].into_iter().find(is_free).ok_or_else(|| {
                TableError::Refused(format!("the rows of {} can't be told from each other", table.name))
            })?),
        };
        let into = format!("main.{}", identifier(&table.name));
        // The table's own clauses would replace a later row, or skip the old one. Not for other tables: this also
        // overrides the clauses of statements in triggers.
        let abort = if table.sql.to_ascii_lowercase().contains("conflict") { " OR ABORT" } else { "" };
        let marks = |count: usize| vec!["?"; count].join(", ");
        let binary = names.iter().map(|name| format!("{name} COLLATE BINARY")).collect::<Vec<_>>().join(", ");
        let is_row = rowid.map_or_else(String::new, |rowid| format!("{rowid} = ? AND "));
        let own = rowid.filter(|_| table.alias.is_none());
        let insert = |names: &[String]| {
            format!("INSERT{abort} INTO {into}({}) VALUES ({})", names.join(", "), marks(names.len()))
        };
        let with_own: Vec<String> = own.into_iter().map(str::to_owned).chain(names.clone()).collect();
        let key: Vec<String> =
            table.key.iter().map(|at| format!("{} = ?", identifier(&table.columns[*at].name))).collect();
        let is_it = format!("WHERE {is_row}({binary}) IS ({})", marks(names.len()));
        let has_triggers = "SELECT EXISTS (SELECT 1 FROM main.sqlite_schema WHERE type = 'trigger' AND lower(tbl_name) = lower(?1))";
        let in_place = fires && to.query_row(has_triggers, [&table.name], |row| row.get(0))?;
        let set = names.iter().map(|name| format!("{name} = ?")).collect::<Vec<_>>().join(", ");
        Ok(Target {
            has_own_rowid: own.is_some(),
            has_rowid: rowid.is_some(),
            update: in_place.then(|| format!("UPDATE{abort} {into} SET {set} {is_it}")),
            delete: format!("DELETE FROM {into} {is_it}"),
            insert: insert(&with_own),
            insert_anew: own.map(|_| insert(&names)),
            find: format!("SELECT 1 FROM {into} WHERE {}", key.join(" AND ")),
            key: table.key.clone(),
            owner: Owner::find(to, &table.name)?,
            columns,
            number: 0,
            kept: HashSet::new(),
            reused: HashSet::new(),
            undone: Undone::default(),
        })
    }

    /// Does its part of a pass for one change.
    fn take(&mut self, to: &Connection, pass: Pass, pair: &Pair, change: &Change) -> Result<(), TableError> {
        self.number += 1;
        if let Pass::Out = pass {
            if !self.take_out(to, change)? {
                self.kept.insert(self.number);
            }
            return Ok(());
        }
        match !self.kept.contains(&self.number) && self.put_in(to, change)? {
            true => self.undone.rows += 1,
            false => {
                if let (Some(deleted), None) = (&change.before, &change.after) {
                    self.reused.insert(self.key.iter().map(|at| deleted.values[*at].clone()).collect());
                }
                self.undone.keep(pair, change);
            }
        }
        Ok(())
    }

    /// The values of a row for a statement, with its rowid first if necessary.
    fn values<'r>(&self, row: &'r Row, has_rowid: bool) -> impl Iterator<Item = ToSqlOutput<'r>> {
        let rowid = has_rowid.then(|| ToSqlOutput::from(row.rowid));
        rowid
            .into_iter()
            .chain(self.columns.iter().map(|at| ToSqlOutput::Borrowed(value_ref(&row.values[*at]))))
    }

    fn run(&self, to: &Connection, sql: &str, row: &Row, has_rowid: bool) -> rusqlite::Result<usize> {
        to.prepare_cached(sql)?.execute(params_from_iter(self.values(row, has_rowid)))
    }

    /// Removes the changed row, or changes it back. False: it was changed since.
    fn take_out(&self, to: &Connection, change: &Change) -> Result<bool, TableError> {
        let Some(after) = &change.after else { return Ok(true) };
        if let (Some(update), Some(before)) = (&self.update, &change.before) {
            let values = self.values(before, false).chain(self.values(after, self.has_rowid));
            return Ok(to.prepare_cached(update)?.execute(params_from_iter(values))? > 0);
        }
        Ok(self.run(to, &self.delete, after, self.has_rowid)? > 0)
    }

    /// Inserts the old row. False: there is another one with its key.
    fn put_in(&self, to: &Connection, change: &Change) -> Result<bool, TableError> {
        let Some(before) = &change.before else { return Ok(true) };
        if self.update.is_some() && change.after.is_some() {
            return Ok(true);
        }
        let mut put = self.run(to, &self.insert, before, self.has_own_rowid);
        if let Some(insert) = &self.insert_anew
            && extended(&put) == Some(ffi::SQLITE_CONSTRAINT_ROWID)
        {
            put = self.run(to, insert, before, false);
        }
        match extended(&put) {
            Some(ffi::SQLITE_CONSTRAINT_PRIMARYKEY | ffi::SQLITE_CONSTRAINT_UNIQUE)
                if change.after.is_none() && self.has_key_of(to, before)? =>
            {
                Ok(false)
            }
            Some(ffi::SQLITE_CONSTRAINT_UNIQUE) => Err(TableError::Refused(format!(
                "{}: a later row has what one of the old rows had; put back single tables or rows",
                put.err().map(|error| error.to_string()).unwrap_or_default()
            ))),
            _ => {
                put?;
                Ok(true)
            }
        }
    }

    fn has_key_of(&self, to: &Connection, row: &Row) -> rusqlite::Result<bool> {
        let key = self.key.iter().map(|at| ToSqlOutput::Borrowed(value_ref(&row.values[*at])));
        if self.key.is_empty() {
            return Ok(false);
        }
        to.prepare_cached(&self.find)?.exists(params_from_iter(key))
    }
}

/// The constraint that a statement has violated.
fn extended(done: &rusqlite::Result<usize>) -> Option<i32> {
    match done {
        Err(rusqlite::Error::SqliteFailure(error, _))
            if error.code == rusqlite::ErrorCode::ConstraintViolation =>
        {
            Some(error.extended_code)
        }
        _ => None,
    }
}
