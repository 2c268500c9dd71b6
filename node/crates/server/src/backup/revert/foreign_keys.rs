//! Checks that a change leaves every row with its parent.
//!
//! **Orphans.** A row without a parent is accepted only if that same row had no parent before the change, or in the
//! earlier state. Foreign keys are off by default in SQLite, so many databases have orphans.
//!
//! **Reused keys.** A key may identify one row in the earlier state and another row now: user 1 was deleted, and a new
//! user got the id. Rows from one state must then not refer to the parent from the other state. The two states alone
//! can't distinguish such reuse from an update of the parent, so the check narrows down the suspect keys in three
//! steps:
//!
//! 1. the keys whose parent rows differ between the states,
//! 2. of those, the keys whose children after the change aren't the children that this version of the parent had,
//! 3. of those, the keys that some commit since the earlier state has vacated, by deleting or changing them
//!    ([`KeyHistory`]).

use super::catalog::{self, Columns, TableNames, column_list, display_key, hash, is_sql_error, values};
use super::{EARLIER, FailedCheck, MAIN, RevertError};
use quire_node_rowdiff::{Change, Pair, Row, Table, Value};
use quire_node_util::keywords::identifier;
use rusqlite::{Connection, Result};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// The maximum number of orphans, changed parents or vacated keys held in memory. Above it, the checks refuse the
/// change.
const MAX_TRACKED: usize = 4_000_000;

/// The columns of a table that a foreign key refers to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ParentKey {
    pub table: String,
    columns: Vec<String>,
}

impl ParentKey {
    fn of_row(&self, table: &Table, row: &Row) -> Option<u64> {
        let value = |name: &String| {
            row.values
                .get(table.columns.iter().position(|column| column.name.eq_ignore_ascii_case(name))?)
                .cloned()
        };
        self.columns.iter().map(value).collect::<Option<Vec<Value>>>().map(hash)
    }
}

/// The parent keys that commits since the earlier state have deleted or changed, as hashes; or why they are unknown.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyHistory(BTreeMap<ParentKey, Vacated>);

#[derive(Clone, Debug)]
enum Vacated {
    Known(HashSet<u64>),
    Unknown(String),
}

impl KeyHistory {
    /// Starts to track these keys. The caller then records every commit since the earlier state.
    pub(crate) fn track(&mut self, keys: Vec<ParentKey>) {
        self.0.extend(keys.into_iter().map(|key| (key, Vacated::Known(HashSet::new()))));
    }

    pub(crate) fn tables(&self) -> Vec<String> {
        self.0.keys().map(|key| key.table.clone()).collect()
    }

    /// Records a changed row, or a changed table definition if `change` is `None`.
    pub(crate) fn record(&mut self, pair: &Pair, change: Option<&Change>) {
        let Some(old) = &pair.old else { return };
        for (key, vacated) in self.0.iter_mut().filter(|(key, _)| key.table.eq_ignore_ascii_case(&old.name)) {
            let Vacated::Known(hashes) = vacated else { continue };
            let Some(new) = pair.new.as_ref().filter(|new| new.name.eq_ignore_ascii_case(&old.name)) else {
                *vacated = Vacated::Unknown("the table was dropped or renamed".into());
                continue;
            };
            let Some(Change { before: Some(before), after }) = change else { continue };
            match key.of_row(old, before) {
                None => *vacated = Vacated::Unknown("its column was renamed, or isn't stored".into()),
                Some(_) if hashes.len() >= MAX_TRACKED => {
                    *vacated = Vacated::Unknown("too many rows were deleted".into())
                }
                Some(hash) if after.as_ref().and_then(|row| key.of_row(new, row)) == Some(hash) => {}
                Some(lost) => _ = hashes.insert(lost),
            }
        }
    }

    /// Records that some commits can't be read.
    pub(crate) fn record_gap(&mut self, why: &str) {
        self.0.values_mut().for_each(|vacated| *vacated = Vacated::Unknown(why.to_owned()));
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ForeignKey {
    child: String,
    columns: Vec<String>,
    parent: ParentKey,
}

impl ForeignKey {
    /// The foreign keys from or to these tables.
    fn related(db: &Connection, schema: &str, tables: &TableNames) -> Result<Vec<ForeignKey>> {
        let mut select = db.prepare(
            "SELECT id, \"table\", \"from\", \"to\" FROM pragma_foreign_key_list(?1, ?2) ORDER BY id, seq",
        )?;
        let mut keys = Vec::new();
        let objects = catalog::objects(db, schema)?;
        for child in objects.iter().filter(|object| object.kind == "table" && !object.is_virtual) {
            let mut by_id = BTreeMap::<i64, ForeignKey>::new();
            let mut rows = select.query([child.name.as_str(), schema])?;
            while let Some(row) = rows.next()? {
                let parent = ParentKey { table: row.get(1)?, columns: Vec::new() };
                let key = ForeignKey { child: child.name.clone(), columns: Vec::new(), parent };
                let key = by_id.entry(row.get(0)?).or_insert(key);
                key.columns.push(row.get(2)?);
                key.parent.columns.extend(row.get::<_, Option<String>>(3)?);
            }
            keys.extend(by_id.into_values());
        }
        keys.retain(|key| tables.contains(&key.child) || tables.contains(&key.parent.table));
        for key in keys.iter_mut().filter(|key| key.parent.columns.is_empty()) {
            key.parent.columns = Columns::of(db, schema, &key.parent.table)?.primary_key;
        }
        Ok(keys)
    }

    /// The parent table's columns, if they include all columns that the key refers to.
    fn parent_columns(&self, db: &Connection, schema: &str) -> Result<Option<Columns>> {
        let columns = Columns::of(db, schema, &self.parent.table)?;
        let key = &self.parent.columns;
        Ok((key.len() == self.columns.len() && key.iter().all(|name| columns.has(name))).then_some(columns))
    }

    /// The condition that joins the parent `p` to these columns of the child `c`. Like SQLite's foreign keys, it uses
    /// the parent's affinity and collation.
    fn join_condition(&self, columns: &[String]) -> String {
        let term = |(parent, child): (&String, &String)| {
            format!("p.{} = +c.{}", identifier(parent), identifier(child))
        };
        self.parent.columns.iter().zip(columns).map(term).collect::<Vec<_>>().join(" AND ")
    }

    /// Calls `visit` with a hash of each row that has no parent.
    fn for_each_orphan(&self, db: &Connection, schema: &str, mut visit: impl FnMut(u64)) -> Result<()> {
        let stored = Columns::of(db, schema, &self.child)?.stored;
        let mut terms: Vec<String> =
            self.columns.iter().map(|column| format!("c.{} IS NOT NULL", identifier(column))).collect();
        if self.parent_columns(db, schema)?.is_some() {
            let (parent, join) = (identifier(&self.parent.table), self.join_condition(&self.columns));
            terms.push(format!("NOT EXISTS (SELECT 1 FROM {schema}.{parent} AS p WHERE {join})"));
        }
        let (list, child) = (column_list("c.", &stored), identifier(&self.child));
        let mut select =
            db.prepare(&format!("SELECT {list} FROM {schema}.{child} AS c WHERE {}", terms.join(" AND ")))?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            visit(hash((&self.child, &self.columns, &self.parent.table, values(row, 0..stored.len())?)));
        }
        Ok(())
    }

    /// Calls `visit` with each key whose parent row differs between the earlier state and now.
    fn for_each_changed_parent(&self, db: &Connection, mut visit: impl FnMut(Vec<Value>)) -> Result<()> {
        let (Some(earlier), Some(now)) = (self.parent_columns(db, EARLIER)?, self.parent_columns(db, MAIN)?)
        else {
            return Ok(());
        };
        let differs = |name: &String| format!("+p.{0} IS NOT +c.{0} COLLATE BINARY", identifier(name));
        let mut terms: Vec<String> =
            earlier.stored.iter().filter(|name| now.stored.contains(name)).map(differs).collect();
        // Without the same columns, rows can't be proven equal.
        terms.push((terms.len() < earlier.stored.len()).to_string());
        let (key, table) = (&self.parent.columns, identifier(&self.parent.table));
        let mut select = db.prepare(&format!(
            "SELECT {} FROM {EARLIER}.{table} AS c JOIN {MAIN}.{table} AS p ON {} WHERE {}",
            column_list("c.", key),
            self.join_condition(key),
            terms.join(" OR ")
        ))?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            visit(values(row, 0..key.len())?);
        }
        Ok(())
    }

    /// For each of these keys that has children in a schema, an order-independent digest of those children.
    fn child_digests(&self, db: &Connection, schema: &str, keys: &HashSet<u64>) -> Result<HashMap<u64, u64>> {
        let (child, mut digests) = (Columns::of(db, schema, &self.child)?, HashMap::<u64, u64>::new());
        if keys.is_empty() || !self.columns.iter().all(|name| child.has(name)) {
            return Ok(digests);
        }
        let mut select = db.prepare(&format!(
            "SELECT {}, {} FROM {schema}.{} AS c JOIN {EARLIER}.{} AS p ON {}",
            column_list("p.", &self.parent.columns),
            column_list("c.", &child.stored),
            identifier(&self.child),
            identifier(&self.parent.table),
            self.join_condition(&self.columns)
        ))?;
        let (mut rows, width) = (select.query([])?, self.columns.len());
        while let Some(row) = rows.next()? {
            let key = hash(values(row, 0..width)?);
            if keys.contains(&key) {
                let digest = digests.entry(key).or_default();
                *digest = digest.wrapping_add(hash(values(row, width..width + child.stored.len())?));
            }
        }
        Ok(digests)
    }

    fn error(&self, error: rusqlite::Error) -> RevertError {
        if is_sql_error(&error) {
            RevertError::Check(FailedCheck::Unchecked { child: self.child.clone(), error })
        } else {
            error.into()
        }
    }

    fn unknown_key_error(&self, key: String, why: &str) -> RevertError {
        let (child, parent) = (self.child.clone(), self.parent.table.clone());
        RevertError::Check(FailedCheck::UnknownKey { child, parent, key, why: why.to_owned() })
    }
}

/// The parent keys of a foreign key whose rows, before the change, differed from those in the earlier state.
struct ChangedParents {
    foreign_key: ForeignKey,
    keys: HashSet<u64>,
    /// The digest of each key's children before the change.
    children: HashMap<u64, u64>,
}

impl ChangedParents {
    /// The keys whose children now belong to the other version of their parent.
    fn mismatched(&self, db: &Connection) -> Result<HashSet<u64>> {
        let ChangedParents { foreign_key, keys, children } = self;
        let mut restored = keys.clone();
        foreign_key.for_each_changed_parent(db, |key| _ = restored.remove(&hash(key)))?;
        let earlier = foreign_key.child_digests(db, EARLIER, &restored)?;
        let mut now = foreign_key.child_digests(db, MAIN, keys)?;
        now.retain(|key, digest| {
            if restored.contains(key) { &earlier } else { children }.get(key) != Some(digest)
        });
        Ok(now.into_keys().collect())
    }

    /// The first of these keys, for a message.
    fn example_key(&self, db: &Connection, hashes: &HashSet<u64>) -> Result<String> {
        let ParentKey { table, columns } = &self.foreign_key.parent;
        let mut select =
            db.prepare(&format!("SELECT {} FROM {EARLIER}.{}", column_list("", columns), identifier(table)))?;
        let mut keys = select.query_map([], |row| values(row, 0..columns.len()))?;
        let found = keys.find(|key| key.as_ref().map_or(true, |key| hashes.contains(&hash(key))));
        Ok(display_key(&found.transpose()?.unwrap_or_default()))
    }
}

/// The references from and to some tables, as recorded before the tables change.
pub(super) struct References {
    tables: TableNames,
    orphans: HashSet<u64>,
    suspects: Vec<ChangedParents>,
}

impl References {
    pub(super) fn record(db: &Connection, tables: &TableNames) -> Result<References, RevertError> {
        let current = ForeignKey::related(db, MAIN, tables)?;
        let mut references =
            References { tables: tables.clone(), orphans: HashSet::new(), suspects: Vec::new() };
        references.accept_orphans(db, MAIN, &current)?;
        let all: BTreeSet<ForeignKey> =
            current.into_iter().chain(ForeignKey::related(db, EARLIER, tables)?).collect();
        for foreign_key in all {
            let (mut keys, mut excess) = (HashSet::new(), None);
            let changed = foreign_key.for_each_changed_parent(db, |key| match keys.len() < MAX_TRACKED {
                true => _ = keys.insert(hash(key)),
                false => excess = Some(key),
            });
            changed.map_err(|error| foreign_key.error(error))?;
            if let Some(key) = excess {
                return Err(foreign_key.unknown_key_error(display_key(&key), "too many rows have changed"));
            }
            if !keys.is_empty() {
                let children =
                    foreign_key.child_digests(db, MAIN, &keys).map_err(|error| foreign_key.error(error))?;
                references.suspects.push(ChangedParents { foreign_key, keys, children });
            }
        }
        Ok(references)
    }

    fn accept_orphans(
        &mut self,
        db: &Connection,
        schema: &str,
        keys: &[ForeignKey],
    ) -> Result<(), RevertError> {
        let orphans = &mut self.orphans;
        keys.iter().try_for_each(|key| {
            let found = key.for_each_orphan(db, schema, |orphan| {
                orphans.extend((orphans.len() < MAX_TRACKED).then_some(orphan))
            });
            found.map_err(|error| key.error(error))
        })
    }

    /// Checks after the change that no row has lost its parent.
    pub(super) fn verify_orphans(&mut self, db: &Connection) -> Result<(), RevertError> {
        let keys = ForeignKey::related(db, MAIN, &self.tables)?;
        match self.check_orphans(db, &keys) {
            // The earlier state is slower to read, and usually not needed.
            Err(RevertError::Check(FailedCheck::Orphans { .. })) => {
                self.accept_orphans(db, EARLIER, &ForeignKey::related(db, EARLIER, &self.tables)?)?;
                self.check_orphans(db, &keys)
            }
            checked => checked,
        }
    }

    /// Checks after the change that no row refers to a different parent, and returns notes.
    pub(super) fn verify_parents(
        &self,
        db: &Connection,
        history: &KeyHistory,
    ) -> Result<Vec<String>, RevertError> {
        let keys = ForeignKey::related(db, MAIN, &self.tables)?;
        let (mut missing, mut notes) = (Vec::new(), Vec::new());
        for suspects in self.suspects.iter().filter(|suspects| keys.contains(&suspects.foreign_key)) {
            let foreign_key = &suspects.foreign_key;
            let mut mismatched = suspects.mismatched(db).map_err(|error| foreign_key.error(error))?;
            match history.0.get(&foreign_key.parent) {
                _ if mismatched.is_empty() => {}
                None => missing.push(foreign_key.parent.clone()),
                Some(Vacated::Unknown(why)) => {
                    return Err(foreign_key.unknown_key_error(suspects.example_key(db, &mismatched)?, why));
                }
                Some(Vacated::Known(vacated)) => {
                    let (child, parent) = (foreign_key.child.clone(), foreign_key.parent.table.clone());
                    if mismatched.iter().any(|key| vacated.contains(key)) {
                        mismatched.retain(|key| vacated.contains(key));
                        return Err(RevertError::Check(FailedCheck::ReusedKey {
                            child,
                            parent,
                            key: suspects.example_key(db, &mismatched)?,
                        }));
                    }
                    // A deletion and an insertion in one commit can't be distinguished from an update.
                    notes.push(format!(
                        "Rows of {child} refer to rows of {parent} whose values have changed in between, such as {}. Check \
                         that no other row has taken its key.",
                        suspects.example_key(db, &mismatched)?
                    ));
                }
            }
        }
        if missing.is_empty() { Ok(notes) } else { Err(RevertError::NeedsHistory(missing)) }
    }

    fn check_orphans(&self, db: &Connection, keys: &[ForeignKey]) -> Result<(), RevertError> {
        for key in keys {
            let mut count = 0;
            let found =
                key.for_each_orphan(db, MAIN, |orphan| count += u64::from(!self.orphans.contains(&orphan)));
            found.map_err(|error| key.error(error))?;
            if count > 0 {
                return Err(RevertError::Check(FailedCheck::Orphans {
                    child: key.child.clone(),
                    parent: key.parent.table.clone(),
                    count,
                }));
            }
        }
        Ok(())
    }
}
