//! Undoes the changes between two states, and keeps later changes.
//!
//! **Triggers.** An undo of entire commits also reverses what their triggers wrote, so no trigger fires. An undo of
//! selected tables or rows fires them as any write does, and reports the rows that they change.
//!
//! **The schema.** Dropped tables are restored with their rows, and dropped or changed indexes, views and triggers with
//! their definitions. Newly created objects stay. An altered table can only be reverted.
//! `user_version` and `application_id` are restored together with the schema that they describe. So they keep their
//! values if tables are selected, rows are skipped or created objects stay, or if they have changed again since.

use super::catalog::{self, SchemaObject, TableNames};
use super::checks::Checks;
use super::derived::Suspects;
use super::rows::{UndoStep, UndoTarget, Undone};
use super::triggers::{TriggerLog, Usage};
use super::virtual_tables::{Content, VirtualTable};
use super::{EARLIER, FailedCheck, MAIN, Policy, RevertError, RevertReport, UNTIL, tables};
use quire_node_rowdiff::{Change, Pair, RowsError, ScanControl, Table};
use quire_node_util::keywords::identifier;
use rusqlite::Connection;
use rusqlite::config::DbConfig;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Delivers the changes between the two states, in the same order each time: for each table, first `None` if its
/// definition differs, then its changed rows. [`ScanControl::Stop`] skips the rest of a table.
pub(crate) type ChangeSource<'a> =
    &'a dyn Fn(&mut dyn FnMut(&Pair, Option<&Change>) -> ScanControl) -> Result<(), RowsError>;

/// Selects some of the changes.
#[derive(Clone, Copy, Default)]
pub(crate) struct Selection<'a> {
    /// The selected tables; empty selects all tables.
    pub tables: &'a [String],
    /// Selects rows; `None` selects all rows.
    pub rows: Option<RowFilter<'a>>,
}

pub(crate) type RowFilter<'a> = &'a dyn Fn(&Pair, &Change) -> bool;

impl Selection<'_> {
    fn is_partial(&self) -> bool {
        !self.tables.is_empty() || self.rows.is_some()
    }

    fn has_table(&self, name: &str) -> bool {
        self.tables.is_empty() || self.tables.iter().any(|table| table.eq_ignore_ascii_case(name))
    }

    fn has_row(&self, pair: &Pair, change: &Change) -> bool {
        self.rows.is_none_or(|filter| filter(pair, change))
    }
}

/// The tables that an undo would write. This needs no lock, so the list may be outdated by the time of the undo.
pub(crate) fn tables_to_write(
    db: &mut Connection,
    changes: ChangeSource<'_>,
    selection: Selection<'_>,
) -> Result<Vec<String>, RevertError> {
    let undo = Undo::new(db, changes, selection)?;
    let mut names = undo.find_tables(db)?.names();
    if selection.is_partial() {
        names.extend(Usage::of_writing(db, &names)?.written_by_triggers.iter());
    }
    Ok(names.iter().chain(undo.reindexed_tables()).map(str::to_owned).collect())
}

pub(crate) fn undo(
    db: &mut Connection,
    changes: ChangeSource<'_>,
    selection: Selection<'_>,
    policy: &Policy,
) -> Result<RevertReport<Undone>, RevertError> {
    let undo = Undo::new(db, changes, selection)?;
    let found = undo.find_tables(db)?;
    let (names, ChangedTables { changed, dropped }) = (found.names(), found);
    let (usage, fires_triggers) = (Usage::of_writing(db, &names)?, selection.is_partial());
    let written = if fires_triggers { usage.written_by_triggers.clone() } else { TableNames::default() };
    let checks = Checks::begin(db, &names.iter().chain(written.iter()).collect(), policy)?;

    // `unchanged` lists the virtual tables whose shadow tables can be undone row by row, and `diverged` those that have
    // changed since the undone commits.
    let (mut unchanged, mut diverged, mut notes) = (Vec::new(), Vec::new(), Vec::new());
    for table in VirtualTable::list(db, MAIN)?.into_iter().filter(|_| !fires_triggers) {
        let is_old = catalog::relation(&undo.earlier, &table.name).is_some();
        if !is_old && table.is_written(&usage) {
            policy.check::<()>(
                Err(RevertError::Check(FailedCheck::Maintained(table.name.clone()))),
                &mut notes,
            )?;
        }
        if is_old && (names.iter().any(|name| table.owns(name)) || table.indexes(db, &names)?) {
            match table.is_unchanged(db)? {
                true => unchanged.push(table),
                false if table.content == Content::None => {
                    return Err(RevertError::VirtualTableChanged(table.name));
                }
                false => diverged.push(table),
            }
        }
    }
    let (objects, mut targets) = (catalog::objects(db, MAIN)?, BTreeMap::new());
    for table in changed {
        if diverged.iter().any(|owner| owner.owns(&table.name) && !owner.is_own_content(&table.name)) {
            continue;
        }
        if catalog::relation(&objects, &table.name).map(|now| &now.sql)
            != catalog::relation(&undo.until, &table.name).map(|then| &then.sql)
        {
            return Err(RevertError::AlteredSince(table.name.clone()));
        }
        let is_trigger = |object: &SchemaObject| {
            object.kind == "trigger" && object.table.eq_ignore_ascii_case(&table.name)
        };
        let (has_triggers, is_logged) =
            (fires_triggers && objects.iter().any(is_trigger), written.contains(&table.name));
        targets.insert(table.name.clone(), UndoTarget::new(db, table, has_triggers, is_logged)?);
    }
    policy.check(undo.check_targets(db, &targets), &mut notes)?;
    let rebuilt = diverged.iter().map(|index| index.name.as_str());
    let affected = names.iter().chain(written.iter()).chain(undo.reindexed_tables()).chain(rebuilt).collect();
    let suspects = Suspects::find(db, &affected, &[MAIN, EARLIER], policy)?;
    for (table, target) in &mut targets {
        target.has_suspect_key = suspects.has_primary_key_of(table);
    }

    let log = TriggerLog::start(db, &written)?;
    db.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, fires_triggers)?;
    for step in [UndoStep::Compare, UndoStep::Delete, UndoStep::Update, UndoStep::Insert, UndoStep::Relocate]
    {
        undo.run_pass(db, step, &mut targets).map_err(|error| suspects.explain(error))?;
    }
    db.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, true)?;
    notes.extend(log.finish(db, |table, action, key| {
        targets.get_mut(table).is_some_and(|target| target.take_own_write(action, key))
    })?);

    let searches = check_searches(&targets);
    if written.iter().next().is_some() {
        notes.extend(suspects.tables().map(|table| {
            format!("Check what triggers have written, as the node may not compare the text of {table} as the app does.")
        }));
    }

    let is_shadow = |name: &str| unchanged.iter().chain(&diverged).any(|owner| owner.owns(name));
    let moves = check_moved_rows(
        &targets.values().filter(|target| !is_shadow(&target.undone.table)).collect::<Vec<_>>(),
    );
    let mut is_exact = true;
    for UndoTarget { relocated, undone, .. } in targets.values() {
        is_exact &= undone.skipped == 0 && *relocated == 0;
        if *relocated > 0 {
            notes.push(format!(
                "Restored rows of {} ({relocated}) get new rowids, as later rows have taken their old rowids.",
                undone.table
            ));
        }
    }
    if !fires_triggers && !is_exact {
        // Some rows were skipped or relocated, so a virtual table that mirrors them through triggers no longer matches.
        for stale in unchanged.iter().chain(&diverged).filter(|table| table.is_written(&usage)) {
            policy.check::<()>(
                Err(RevertError::Check(FailedCheck::Maintained(stale.name.clone()))),
                &mut notes,
            )?;
        }
        let is_external = |name: &str| {
            unchanged
                .iter()
                .chain(&diverged)
                .any(|table| table.is_external() && table.name.eq_ignore_ascii_case(name))
        };
        for table in usage.written_by_triggers.iter().filter(|name| !is_external(name)) {
            notes.push(format!(
                "Triggers maintain {table} and don't fire, so it may not match the rows that stay. Triggers fire if \
                 you limit the undo to selected tables."
            ));
        }
    }
    let mut tables: Vec<Undone> = targets.into_values().map(|target| target.undone).collect();
    for table in &dropped {
        if catalog::relation(&objects, &table.name).is_some() {
            return Err(RevertError::NameTaken(table.name.clone()));
        }
        let rows = tables::recreate(db, table).map_err(|error| suspects.explain(error))?.rows as u64;
        tables.push(Undone { table: table.name.clone(), rows, ..Undone::default() });
        notes.push(format!("The table {} is restored.", table.name));
    }
    tables.sort_by(|a, b| a.table.cmp(&b.table));
    if selection.rows.is_none() {
        notes.extend(undo.restore_objects(db)?);
    }
    let has_changes = undo.restore_header(db, tables.iter().any(|table| table.skipped > 0), &mut notes)?
        || tables.iter().any(|table| table.rows > 0)
        || catalog::objects(db, MAIN)? != objects;
    for index in diverged.iter().filter(|table| table.content == Content::Own) {
        notes.push(index.rebuild(db)?);
    }
    suspects.verify(db, policy, &mut notes)?;
    policy.check(searches, &mut notes)?;
    let maintained = match fires_triggers {
        true => written,
        false => unchanged.iter().filter(|_| is_exact).map(|table| &table.name).collect(),
    };
    notes.extend(checks.finish(db, &maintained)?);
    // This check comes last, as it reports only a suspicion, and a reused key is the more precise reason.
    policy.check(moves, &mut notes)?;
    Ok(RevertReport { tables, notes, has_changes })
}

/// Refuses to rely on a search that the node's collations may have misled.
fn check_searches(targets: &BTreeMap<String, UndoTarget>) -> Result<(), RevertError> {
    for (table, target) in targets {
        if let Some(key) = target.unmatched_key.clone() {
            return Err(RevertError::Check(FailedCheck::UnverifiedSearch { table: table.clone(), key }));
        }
    }
    Ok(())
}

/// Refuses to undo half of a move. A moved row, or a row whose key changed, appears as an unrelated deletion and
/// insertion. Undoing only the insertion would lose the row, so that is refused if any deleted row can't be restored.
/// Undoing only the deletion would duplicate the row, so that is refused if an inserted row has been changed since, or
/// has been deleted from the same table.
fn check_moved_rows(targets: &[&UndoTarget]) -> Result<(), RevertError> {
    let removes_rows = targets.iter().any(|target| target.insertions.is_any_undone);
    let restores_rows = targets.iter().any(|target| target.deletions.is_any_undone);
    for UndoTarget { insertions, deletions, undone, .. } in targets {
        let lost = deletions.blocked.as_ref().filter(|_| removes_rows);
        if let Some(key) = lost.or(insertions
            .blocked
            .as_ref()
            .filter(|_| deletions.is_any_undone || restores_rows && insertions.is_any_changed))
        {
            return Err(RevertError::Check(FailedCheck::HalfMove {
                table: undone.table.clone(),
                key: key.clone(),
            }));
        }
    }
    Ok(())
}

struct Undo<'a> {
    changes: ChangeSource<'a>,
    selection: Selection<'a>,
    earlier: Vec<SchemaObject>,
    until: Vec<SchemaObject>,
}

struct ChangedTables {
    /// Tables with selected changes of rows.
    changed: Vec<Arc<Table>>,
    dropped: Vec<SchemaObject>,
}

impl ChangedTables {
    fn names(&self) -> TableNames {
        let changed = self.changed.iter().map(|table| &table.name);
        changed.chain(self.dropped.iter().map(|table| &table.name)).collect()
    }
}

impl<'a> Undo<'a> {
    fn new(
        db: &Connection,
        changes: ChangeSource<'a>,
        selection: Selection<'a>,
    ) -> Result<Self, RevertError> {
        let (earlier, until) = (catalog::objects(db, EARLIER)?, catalog::objects(db, UNTIL)?);
        let undo = Undo { changes, selection, earlier, until };
        undo.validate_selection(db)?;
        Ok(undo)
    }

    /// The tables for which [`Self::restore_objects`] may build an index.
    fn reindexed_tables(&self) -> impl Iterator<Item = &str> {
        let is_restored = |old: &&SchemaObject| {
            let is_selected = self.selection.rows.is_none() && self.selection.has_table(&old.table);
            old.kind == "index" && is_selected && !self.until.contains(old)
        };
        self.earlier.iter().filter(is_restored).map(|index| index.table.as_str())
    }

    fn validate_selection(&self, db: &Connection) -> Result<(), RevertError> {
        for name in self.selection.tables {
            match tables::find(db, name) {
                Err(RevertError::NoTable(_)) if catalog::relation(&self.until, name).is_some() => {}
                found => drop(found?),
            }
        }
        Ok(())
    }

    fn find_tables(&self, db: &Connection) -> Result<ChangedTables, RevertError> {
        let (virtual_tables, mut dropped) = (VirtualTable::list(db, EARLIER)?, Vec::new());
        // A partial undo skips shadow tables; triggers update the virtual table instead.
        let is_selected = |name: &str| {
            self.selection.has_table(name)
                && !(self.selection.is_partial() && virtual_tables.iter().any(|table| table.owns(name)))
        };
        let (mut changed, mut altered) = (Vec::new(), None);
        (self.changes)(&mut |pair, change| {
            let Some(old) = &pair.old else { return ScanControl::Stop };
            if !is_selected(&old.name) && !pair.new.as_ref().is_some_and(|new| is_selected(&new.name)) {
                return ScanControl::Stop;
            }
            match (change, &pair.new) {
                (_, None) if self.selection.rows.is_some() => {}
                (_, None) => dropped.push(old.name.clone()),
                (None, Some(_)) => altered = Some(old.name.clone()),
                (Some(change), Some(new)) if self.selection.has_row(pair, change) => {
                    changed.push(new.clone())
                }
                (Some(_), Some(_)) => return ScanControl::Continue,
            }
            ScanControl::Stop
        })?;
        if let Some(table) = altered {
            return Err(RevertError::Altered(table));
        }
        let is_redefined = |table: &&SchemaObject| {
            table.is_virtual && catalog::relation(&self.until, &table.name) != Some(table)
        };
        if let Some(table) = self.earlier.iter().find(is_redefined).filter(|_| !self.selection.is_partial()) {
            return Err(RevertError::VirtualTableDropped(table.name.clone()));
        }
        let dropped = dropped.iter().map(|name| tables::find(db, name)).collect::<Result<_, _>>()?;
        Ok(ChangedTables { changed, dropped })
    }

    /// Refuses an undo that would affect the wrong rows, or undo only part of a change.
    fn check_targets(
        &self,
        db: &mut Connection,
        targets: &BTreeMap<String, UndoTarget>,
    ) -> Result<(), RevertError> {
        for (name, target) in targets {
            if target.may_be_renumbered(db)? {
                return Err(RevertError::Check(FailedCheck::Renumbered(name.clone())));
            }
            if self.selection.is_partial() {
                let written = Usage::of_writing(db, &TableNames::from_iter([name]))?.written_by_triggers;
                if let Some(table) = targets.keys().find(|table| *table != name && written.contains(table)) {
                    return Err(RevertError::Check(FailedCheck::UndoneTwice {
                        writer: name.clone(),
                        table: table.clone(),
                    }));
                }
            }
        }
        if self.selection.rows.is_some() { self.check_selected_keys() } else { Ok(()) }
    }

    /// Refuses a selection that may include only one half of a key change. A selected insertion, whose undo would lose
    /// the row, may pair with any deletion in its table. A selected deletion pairs with an insertion that has the same
    /// non-key values.
    fn check_selected_keys(&self) -> Result<(), RevertError> {
        let (mut halves, mut refusal) = (BTreeSet::new(), None);
        for is_first_pass in [true, false] {
            (self.changes)(&mut |pair, change| {
                let (Some(table), Some(change)) = (&pair.new, change) else { return ScanControl::Stop };
                let ((Some(row), None) | (None, Some(row))) = (&change.before, &change.after) else {
                    return ScanControl::Continue;
                };
                let is_value = |at: &usize| !table.key.contains(at) && !table.columns[*at].is_generated;
                let values: Vec<_> =
                    (0..row.values.len()).filter(is_value).map(|at| row.values[at].clone()).collect();
                let is_selected =
                    self.selection.has_table(&table.name) && self.selection.has_row(pair, change);
                let is_insertion = change.before.is_none();
                let is_key_only_insertion = is_insertion && values.is_empty();
                if is_first_pass && is_selected && !table.key.is_empty() {
                    halves.insert((table.name.clone(), (!is_insertion).then_some(values)));
                } else if !is_selected
                    && !is_key_only_insertion
                    && halves.contains(&(table.name.clone(), is_insertion.then_some(values)))
                {
                    let key: Vec<_> = table.key.iter().map(|at| row.values[*at].clone()).collect();
                    refusal = Some(RevertError::Check(FailedCheck::HalfMove {
                        table: table.name.clone(),
                        key: catalog::display_key(&key),
                    }));
                }
                ScanControl::Continue
            })?;
        }
        refusal.map_or(Ok(()), Err)
    }

    fn run_pass(
        &self,
        db: &Connection,
        step: UndoStep,
        targets: &mut BTreeMap<String, UndoTarget>,
    ) -> Result<(), RevertError> {
        let mut pending: BTreeMap<&str, &mut UndoTarget> = targets
            .iter_mut()
            .filter_map(|(name, target)| target.begin_pass(step).then_some((name.as_str(), target)))
            .collect();
        let mut result = Ok(());
        if !pending.is_empty() {
            (self.changes)(&mut |pair, change| {
                let target = pair.old.as_ref().and_then(|table| pending.get_mut(table.name.as_str()));
                let (Some(target), Some(change), Ok(())) = (target, change, &result) else {
                    return ScanControl::Stop;
                };
                if self.selection.has_row(pair, change) {
                    result = target.apply(db, step, change);
                }
                ScanControl::Continue
            })?;
        }
        result
    }

    /// Restores the app's fields of the database header, or notes why not. Returns whether it has changed any.
    fn restore_header(
        &self,
        db: &Connection,
        has_skipped: bool,
        notes: &mut Vec<String>,
    ) -> Result<bool, RevertError> {
        let mut has_changes = false;
        for field in ["user_version", "application_id"] {
            let read =
                |schema| db.query_row(&format!("PRAGMA {schema}.{field}"), [], |row| row.get::<_, i32>(0));
            let (earlier, until, now) = (read(EARLIER)?, read(UNTIL)?, read(MAIN)?);
            if earlier == until || earlier == now {
                continue;
            }
            let current = catalog::objects(db, MAIN)?;
            let is_new = |new: &&SchemaObject| !self.earlier.iter().any(|old| old.is_same_object(new));
            let is_kept = |new: &SchemaObject| current.iter().any(|now| now.is_same_object(new));
            let result = if self.selection.is_partial() {
                format!("stays {now}, as only some changes are selected")
            } else if has_skipped {
                format!("stays {now}, as rows were skipped")
            } else if now != until {
                format!("stays {now}, as it has changed again since")
            } else if self.until.iter().filter(is_new).any(is_kept) {
                // The app would run its migration again, which would fail on these objects.
                format!("stays {now}, as the objects that were created with it are kept")
            } else {
                db.execute_batch(&format!("PRAGMA {MAIN}.{field} = {earlier}"))?;
                has_changes = true;
                "is restored".to_owned()
            };
            notes.push(format!("The {field}, which changed from {earlier} to {until}, {result}."));
        }
        Ok(has_changes)
    }

    /// Restores the indexes, views and triggers that were dropped or changed, and describes all differences of the schema.
    fn restore_objects(&self, db: &Connection) -> Result<Vec<String>, RevertError> {
        let mut notes = Vec::new();
        let is_selected = |object: &&SchemaObject| self.selection.has_table(&object.table);
        let mut current = catalog::objects(db, MAIN)?;
        for old in self.earlier.iter().filter(is_selected).filter(|object| object.kind != "table") {
            let SchemaObject { kind, name, .. } = old;
            let [until, now] = [&self.until, &current]
                .map(|objects| objects.iter().find(|object| object.is_same_object(old)));
            if until == Some(old) || now == Some(old) {
                continue;
            }
            if now != until {
                notes.push(format!("The {kind} {name} is skipped, as it has changed again since."));
                continue;
            }
            let restored = db
                .execute_batch(&format!("DROP {kind} IF EXISTS {MAIN}.{}", identifier(name)))
                .and_then(|()| old.create(db));
            restored.map_err(|error| RevertError::Object {
                kind: kind.clone(),
                name: name.clone(),
                error,
            })?;
            notes.push(format!("The {kind} {name} is restored."));
            // Dropping a view drops its triggers.
            if kind == "view" {
                for trigger in current
                    .iter()
                    .filter(|object| object.kind == "trigger" && object.table.eq_ignore_ascii_case(name))
                {
                    trigger.create(db)?;
                }
                current = catalog::objects(db, MAIN)?;
            }
        }
        let virtual_tables = VirtualTable::list(db, UNTIL)?;
        for new in self
            .until
            .iter()
            .filter(is_selected)
            .filter(|new| !self.earlier.iter().any(|old| old.is_same_object(new)))
        {
            if current.iter().any(|now| now.is_same_object(new))
                && !virtual_tables.iter().any(|table| table.owns(&new.name))
            {
                notes.push(format!(
                    "The {} {} was created by the undone commits, and is kept.",
                    new.kind, new.name
                ));
            }
        }
        Ok(notes)
    }
}
