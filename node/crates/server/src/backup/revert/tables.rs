//! Reverts tables to the earlier state, with their rows, rowids, indexes and triggers. No trigger fires, and all other
//! tables stay as they are.

use super::catalog::{self, Columns, SchemaObject, TableNames, column_list};
use super::checks::Checks;
use super::derived::Suspects;
use super::triggers::Usage;
use super::virtual_tables::VirtualTable;
use super::{EARLIER, FailedCheck, MAIN, Policy, RevertError, RevertReport};
use quire_node_util::keywords::identifier;
use rusqlite::Connection;

/// A reverted table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reverted {
    pub name: String,
    pub rows: usize,
    /// The table's row count before the revert; `None` if there was no such table.
    pub before: Option<i64>,
}

pub(crate) fn revert_tables(
    db: &mut Connection,
    names: &[String],
    policy: &Policy,
) -> Result<RevertReport<Reverted>, RevertError> {
    let tables = names.iter().map(|name| find(db, name)).collect::<Result<Vec<_>, _>>()?;
    let names: TableNames = tables.iter().map(|table| table.name.as_str()).collect();
    let (objects, usage) = (catalog::objects(db, MAIN)?, Usage::of_writing(db, &names)?);
    let checks = Checks::begin(db, &names, policy)?;
    let suspects = Suspects::find(db, &names, &[EARLIER], policy)?;
    let tables = tables.iter().map(|table| recreate(db, table)).collect::<Result<_, _>>();
    let (tables, mut notes) = (tables.map_err(|error| suspects.explain(error))?, Vec::new());
    suspects.verify(db, policy, &mut notes)?;

    let usages = [usage, Usage::of_writing(db, &names)?];
    let virtual_tables = VirtualTable::list(db, MAIN)?;
    notes.extend(checks.finish(db, &TableNames::default())?);
    for stale in virtual_tables.iter().filter(|table| usages.iter().any(|usage| table.is_written(usage))) {
        policy
            .check::<()>(Err(RevertError::Check(FailedCheck::Maintained(stale.name.clone()))), &mut notes)?;
    }
    let remaining = catalog::objects(db, MAIN)?;
    for SchemaObject { kind, name, .. } in
        objects.iter().filter(|old| !remaining.iter().any(|new| new.is_same_object(old)))
    {
        notes.push(format!("The {kind} {name} is dropped, as it was created later."));
    }
    let written: TableNames = usages.iter().flat_map(|usage| usage.written_by_triggers.iter()).collect();
    let is_virtual = |name: &str| virtual_tables.iter().any(|table| table.name.eq_ignore_ascii_case(name));
    for table in written.iter().filter(|table| !names.contains(table) && !is_virtual(table)) {
        notes.push(format!("Triggers of the reverted tables write {table}, which is not reverted."));
    }
    Ok(RevertReport { tables, notes, has_changes: true })
}

/// Finds a table in the earlier state. Fails unless the table can be reverted on its own.
pub(super) fn find(db: &Connection, name: &str) -> Result<SchemaObject, RevertError> {
    for schema in [EARLIER, MAIN] {
        let objects = catalog::objects(db, schema)?;
        let is_shadow = VirtualTable::list(db, schema)?.iter().any(|table| table.owns(name));
        match catalog::relation(&objects, name) {
            Some(view) if view.kind == "view" => return Err(RevertError::View(view.name.clone())),
            Some(table) if table.is_virtual || is_shadow => {
                return Err(RevertError::VirtualTable(table.name.clone()));
            }
            _ => {}
        }
    }
    catalog::relation(&catalog::objects(db, EARLIER)?, name)
        .cloned()
        .ok_or_else(|| RevertError::NoTable(name.to_owned()))
}

/// Replaces a table with its version from the earlier state.
pub(super) fn recreate(db: &Connection, table: &SchemaObject) -> Result<Reverted, RevertError> {
    let (name, quoted) = (&table.name, identifier(&table.name));
    let exists = catalog::relation(&catalog::objects(db, MAIN)?, name).is_some();
    let count = || db.query_row(&format!("SELECT count(*) FROM {MAIN}.{quoted}"), [], |row| row.get(0));
    let before = exists.then(count).transpose()?;
    let sequence = last_sequence(db, EARLIER, name)?.max(last_sequence(db, MAIN, name)?);

    db.execute_batch(&format!("DROP TABLE IF EXISTS {MAIN}.{quoted}"))?;
    table.create(db)?;
    let Columns { rowid, mut writable, .. } = Columns::of(db, EARLIER, name)?;
    writable.extend(rowid.map(str::to_owned));
    let columns = column_list("", &writable);
    let rows = db.execute(
        &format!("INSERT OR ABORT INTO {MAIN}.{quoted}({columns}) SELECT {columns} FROM {EARLIER}.{quoted}"),
        [],
    )?;
    // Create indexes and triggers after the rows: indexes are built faster, and triggers don't fire.
    for object in catalog::objects(db, EARLIER)? {
        if object.kind != "table" && object.table.eq_ignore_ascii_case(name) {
            object.create(db).map_err(|error| RevertError::Object {
                kind: object.kind,
                name: object.name,
                error,
            })?;
        }
    }
    // AUTOINCREMENT must not reuse the numbers that it has assigned since the earlier state.
    if let Some(sequence) = sequence
        && has_sequences(db, MAIN)?
        && db
            .execute("UPDATE main.sqlite_sequence SET seq = max(seq, ?2) WHERE name = ?1", (name, sequence))?
            == 0
    {
        db.execute("INSERT INTO main.sqlite_sequence VALUES (?1, ?2)", (name, sequence))?;
    }
    Ok(Reverted { name: name.clone(), rows, before })
}

fn has_sequences(db: &Connection, schema: &str) -> rusqlite::Result<bool> {
    db.prepare(&format!("SELECT 1 FROM {schema}.sqlite_schema WHERE name = 'sqlite_sequence'"))?.exists([])
}

/// The highest number that `AUTOINCREMENT` has used for a table.
fn last_sequence(db: &Connection, schema: &str, table: &str) -> rusqlite::Result<Option<i64>> {
    if !has_sequences(db, schema)? {
        return Ok(None);
    }
    let select = format!("SELECT max(seq) FROM {schema}.sqlite_sequence WHERE name = ?1 COLLATE NOCASE");
    db.query_row(&select, [table], |row| row.get(0))
}
