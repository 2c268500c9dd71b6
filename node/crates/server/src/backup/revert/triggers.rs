//! What triggers and views depend on, and what triggers do.
//!
//! SQLite compiles a table's triggers into each statement that writes the table, and reports every table that they
//! use to the authorizer. So no SQL is parsed here, and chains through views and other triggers are included.

use super::MAIN;
use super::catalog::{self, Columns, TableNames, column_list, display_key, is_sql_error, values};
use quire_node_rowdiff::Value;
use quire_node_util::keywords::identifier;
use quire_node_util::lock::lock;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Connection, Result};
use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex};

/// The maximum number of rows that a note lists.
const MAX_NAMED: usize = 1000;

/// The tables that some statements use.
#[derive(Debug, Default)]
pub(super) struct Usage {
    pub(super) read: TableNames,
    pub(super) written_by_triggers: TableNames,
    /// Why a statement doesn't compile. The lists are then incomplete.
    pub(super) error: Option<String>,
}

impl Usage {
    /// Compiles the statements, without running them, and returns the tables that they use.
    fn of(db: &mut Connection, statements: &[String]) -> Result<Usage> {
        let usage = Arc::new(Mutex::new(Usage::default()));
        let shared = usage.clone();
        db.authorizer(Some(move |context: AuthContext<'_>| {
            match context.action {
                AuthAction::Read { table_name, .. } => lock(&shared).read.extend([table_name]),
                AuthAction::Insert { table_name }
                | AuthAction::Update { table_name, .. }
                | AuthAction::Delete { table_name }
                    if context.accessor.is_some() =>
                {
                    lock(&shared).written_by_triggers.extend([table_name]);
                }
                _ => {}
            }
            Authorization::Allow
        }))?;
        let errors: Vec<_> = statements.iter().filter_map(|sql| db.prepare(sql).err()).collect();
        db.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;
        let mut usage = std::mem::take(&mut *lock(&usage));
        for error in errors {
            usage.error = Some(match error {
                rusqlite::Error::SqlInputError { msg, .. } => msg,
                error if is_sql_error(&error) => error.to_string(),
                error => return Err(error),
            });
        }
        Ok(usage)
    }

    pub(super) fn of_reading(db: &mut Connection, table: &str) -> Result<Usage> {
        Usage::of(db, &[format!("SELECT * FROM {MAIN}.{}", identifier(table))])
    }

    /// The tables used by an INSERT, UPDATE or DELETE on each of `tables` that has triggers.
    pub(super) fn of_writing(db: &mut Connection, tables: &TableNames) -> Result<Usage> {
        let objects = catalog::objects(db, MAIN)?;
        let triggers =
            objects.iter().filter(|object| object.kind == "trigger" && tables.contains(&object.table));
        let mut statements = Vec::new();
        for table in triggers.map(|trigger| trigger.table.as_str()).collect::<TableNames>().iter() {
            let columns = Columns::of(db, MAIN, table)?.writable;
            let set: Vec<String> =
                columns.iter().map(|name| format!("{0} = {0}", identifier(name))).collect();
            let table = format!("{MAIN}.{}", identifier(table));
            statements.push(format!("INSERT INTO {table} DEFAULT VALUES"));
            statements.push(format!("UPDATE {table} SET {}", set.join(", ")));
            statements.push(format!("DELETE FROM {table}"));
        }
        Usage::of(db, &statements)
    }
}

/// The views and triggers that don't compile, with SQLite's error. An object doesn't count as broken if it only lacks a
/// function, collation or module that the app registers.
pub(super) fn broken_objects(db: &mut Connection) -> Result<BTreeMap<String, String>> {
    const MISSING_APP_EXTENSION_ERRORS: [&str; 5] =
        ["function", "no such collation", "no such module", "tokenizer", "no query solution"];
    let mut broken = BTreeMap::new();
    let objects = catalog::objects(db, MAIN)?;
    let with_triggers: TableNames = objects
        .iter()
        .filter(|object| object.kind == "trigger")
        .map(|trigger| trigger.table.as_str())
        .collect();
    for catalog::SchemaObject { kind, name, .. } in &objects {
        let (object, usage) = match kind.as_str() {
            "view" => (format!("the view {name}"), Usage::of_reading(db, name)?),
            "table" if with_triggers.contains(name) => {
                (format!("a trigger of {name}"), Usage::of_writing(db, &TableNames::from_iter([name]))?)
            }
            _ => continue,
        };
        let error =
            usage.error.filter(|error| !MISSING_APP_EXTENSION_ERRORS.iter().any(|text| error.contains(text)));
        broken.extend(error.map(|error| (object, error)));
    }
    Ok(broken)
}

/// Records the rows that triggers change, by temporary triggers on the tables that they write.
pub(super) struct TriggerLog {
    tables: Vec<WatchedTable>,
}

struct WatchedTable {
    name: String,
    key_width: usize,
    rows: i64,
}

impl WatchedTable {
    fn count(db: &Connection, table: &str) -> Result<i64> {
        db.query_row(&format!("SELECT count(*) FROM {MAIN}.{}", identifier(table)), [], |row| row.get(0))
    }
}

impl TriggerLog {
    pub(super) fn start(db: &Connection, written: &TableNames) -> Result<TriggerLog> {
        let mut tables = Vec::new();
        let objects = catalog::objects(db, MAIN)?;
        let is_table = |object: &&catalog::SchemaObject| object.kind == "table" && !object.is_virtual;
        for table in objects.iter().filter(is_table).filter(|table| written.contains(&table.name)) {
            let Columns { primary_key, rowid, stored, .. } = Columns::of(db, MAIN, &table.name)?;
            let key = match rowid {
                _ if !primary_key.is_empty() => primary_key,
                Some(rowid) => vec![rowid.to_owned()],
                None => stored,
            };
            let log = format!("quire_undo_log_{}", tables.len());
            let columns: Vec<String> = (0..key.len()).map(|n| format!("key{n}")).collect();
            db.execute_batch(&format!("CREATE TEMP TABLE {log}(action, {})", columns.join(", ")))?;
            for (action, row) in [("insert", "NEW."), ("update", "OLD."), ("delete", "OLD.")] {
                db.execute_batch(&format!(
                    "CREATE TEMP TRIGGER {log}_{action} AFTER {action} ON {MAIN}.{} BEGIN \
                     INSERT INTO {log} VALUES ('{action}', {}); END",
                    identifier(&table.name),
                    column_list(row, &key)
                ))?;
            }
            tables.push(WatchedTable {
                name: table.name.clone(),
                key_width: key.len(),
                rows: WatchedTable::count(db, &table.name)?,
            });
        }
        Ok(TriggerLog { tables })
    }

    /// Describes what triggers did. `is_own` is called once for each logged change, and returns whether the undo itself
    /// made that change.
    pub(super) fn finish(
        self,
        db: &Connection,
        mut is_own: impl FnMut(&str, &str, &[Value]) -> bool,
    ) -> Result<Vec<String>> {
        let mut notes = Vec::new();
        for (n, WatchedTable { name, key_width, rows }) in self.tables.into_iter().enumerate() {
            let mut missing = rows - WatchedTable::count(db, &name)?;
            let mut select =
                db.prepare(&format!("SELECT * FROM temp.quire_undo_log_{n} WHERE action = ?1"))?;
            for (action, added) in [("insert", 1), ("update", 0), ("delete", -1)] {
                let (mut seen, mut keys, mut has_more) = (HashSet::new(), Vec::new(), false);
                for key in select.query_map([action], |row| values(row, 1..1 + key_width))? {
                    let key = key?;
                    missing += added;
                    match is_own(&name, action, &key) || seen.contains(&key) {
                        true => {}
                        false if keys.len() >= MAX_NAMED => has_more = true,
                        false => {
                            keys.push(display_key(&key));
                            seen.insert(key);
                        }
                    }
                }
                if !keys.is_empty() {
                    let more = if has_more { ", and more" } else { "" };
                    notes.push(format!("Triggers {action} rows of {name}: {}{more}.", keys.join(", ")));
                }
            }
            // REPLACE deletes rows without firing a trigger.
            if missing > 0 {
                notes.push(format!(
                    "Triggers replace rows of {name} ({missing}) that conflict with those that they write."
                ));
            }
        }
        Ok(notes)
    }
}
