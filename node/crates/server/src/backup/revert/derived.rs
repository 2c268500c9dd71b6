//! Checks what SQLite derives from the rows that the node writes: the order and the entries of indexes, stored
//! generated columns, and full-text tokens.
//!
//! These depend on collations, functions and tokenizers, which may have the same names in the app and in the node, and
//! yet differ. The node can't run the app's, but the database holds their results. So the check has two steps:
//!
//! 1. Before the change, the node derives the data of each table again, in the earlier state and now. The earlier state
//!    matters, as the mistake may have deleted the very rows that show a difference. If the node gets the stored
//!    results, it is trusted with the table. Otherwise the table is a suspect, and those results are recorded.
//! 2. After the change, all derived data of a suspect must agree with the record: adjacent entries of an index are in
//!    an order that the app gave them, and each row has the values that the app computed for it. So a change that
//!    avoids the difference is accepted. A contradiction is refused, and what the record doesn't cover needs `force`.
//!
//! A difference that neither state shows can't be detected.

use super::catalog::{self, Columns, SchemaObject, TableNames, column_list, hash, is_sql_error, values};
use super::virtual_tables::{Content, VirtualTable};
use super::{FailedCheck, MAIN, Policy, RevertError};
use crate::sql::words::{Word, generated_expressions, words};
use quire_node_load::indexes::StoredIndex;
use quire_node_rowdiff::Value;
use quire_node_util::keywords::identifier;
use rusqlite::{Connection, ErrorCode, Result};
use std::collections::{BTreeMap, HashMap};

/// The maximum number of the app's results held in memory, at about 30 bytes each.
const MAX_RECORDED: usize = 4_000_000;

/// The results of the first step, from before the write lock was taken: it reads whole tables, which would block the app.
/// They describe the node and the app rather than the rows, so they hold as long as a table's definition does.
#[derive(Clone, Debug, Default)]
pub(crate) struct PriorChecks(BTreeMap<(&'static str, String), PriorCheck>);

#[derive(Clone, Debug)]
struct PriorCheck {
    /// The table, with its indexes and triggers.
    definition: Vec<SchemaObject>,
    is_reproduced: bool,
}

impl PriorChecks {
    /// Checks tables in some states, in one read transaction.
    pub(crate) fn run(&mut self, db: &Connection, tables: &[String], schemas: &[&'static str]) -> Result<()> {
        let snapshot = db.unchecked_transaction()?;
        for table in tables {
            for schema in schemas {
                let check = self.check(db, schema, table)?;
                self.0.insert((schema, table.to_ascii_lowercase()), check);
            }
        }
        snapshot.commit()
    }

    fn check(&self, db: &Connection, schema: &'static str, table: &str) -> Result<PriorCheck> {
        let mut definition = catalog::objects(db, schema)?;
        definition.retain(|object| object.table.eq_ignore_ascii_case(table));
        match self.0.get(&(schema, table.to_ascii_lowercase())) {
            Some(prior) if prior.definition == definition => Ok(prior.clone()),
            _ => Ok(PriorCheck { definition, is_reproduced: is_reproduced(db, schema, table)? }),
        }
    }
}

/// The tables whose derived data the node doesn't reproduce, each with the app's results.
pub(super) struct Suspects(Vec<(String, Vec<Record>)>);

impl Suspects {
    /// Runs the first step. `schemas` are the states whose rows the result will have; the first takes precedence.
    pub(super) fn find(
        db: &Connection,
        tables: &TableNames,
        schemas: &[&'static str],
        policy: &Policy,
    ) -> Result<Suspects> {
        let (mut suspects, mut room) = (Vec::new(), MAX_RECORDED);
        for table in tables.iter() {
            let mut is_trusted = true;
            for schema in schemas {
                is_trusted = is_trusted && policy.prior.check(db, schema, table)?.is_reproduced;
            }
            if is_trusted {
                continue;
            }
            let mut records = Vec::new();
            for schema in schemas {
                for derived in Derived::list(db, schema, table)? {
                    records.push(Record::read(db, derived, &mut room)?);
                }
            }
            suspects.push((table.to_owned(), records));
        }
        Ok(Suspects(suspects))
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(table, _)| table.as_str())
    }

    /// Whether a search by this table's primary key may miss a row, or find another one.
    pub(super) fn has_primary_key_of(&self, table: &str) -> bool {
        let mut records = self
            .0
            .iter()
            .filter(|(name, _)| name.eq_ignore_ascii_case(table))
            .flat_map(|(_, records)| records);
        records.any(|record| matches!(&record.derived.kind, Kind::Order(index) if index.is_primary_key))
    }

    /// Names the cause if a write has failed because the node can't find an entry, or takes two for equal.
    pub(super) fn explain(&self, error: RevertError) -> RevertError {
        let RevertError::Sqlite(cause) = &error else { return error };
        let is_symptom = matches!(
            cause.sqlite_error_code(),
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::ConstraintViolation)
        );
        if !is_symptom || self.0.is_empty() {
            return error;
        }
        RevertError::Mismatch(format!("the indexes of {}", Vec::from_iter(self.tables()).join(" or ")))
    }

    /// Runs the second step.
    pub(super) fn verify(
        &self,
        db: &Connection,
        policy: &Policy,
        notes: &mut Vec<String>,
    ) -> Result<(), RevertError> {
        let mut unknown = Vec::new();
        for (table, records) in &self.0 {
            for derived in Derived::list(db, MAIN, table)? {
                let records =
                    Vec::from_iter(records.iter().filter(|record| record.derived.is_same(&derived)));
                match derived.compare(db, &records)? {
                    Agreement::Agrees => {}
                    Agreement::Unknown => unknown.push(derived.describe()),
                    Agreement::Contradicts => return Err(RevertError::Mismatch(derived.describe())),
                }
            }
        }
        // An index is listed twice if both its order and its entries are derived.
        unknown.dedup();
        for object in unknown {
            policy.check::<()>(Err(RevertError::Check(FailedCheck::Unverified(object))), notes)?;
        }
        Ok(())
    }
}

/// Whether the node derives from a table's rows what the schema has stored.
fn is_reproduced(db: &Connection, schema: &'static str, table: &str) -> Result<bool> {
    let (quoted, mut needs_integrity_check) = (identifier(table), false);
    for derived in Derived::list(db, schema, table)? {
        let result = match &derived.kind {
            Kind::Order(index) => index.is_sorted(db),
            Kind::Column { name, expression } => {
                let differs = format!("{} IS NOT ({expression}) COLLATE BINARY", identifier(name));
                let select = format!("SELECT NOT EXISTS (SELECT 1 FROM {schema}.{quoted} WHERE {differs})");
                db.query_row(&select, [], |row| row.get(0))
            }
            // Tokenizing all text takes long, and the restored text is in the earlier state.
            Kind::Tokens(_) if schema == MAIN => continue,
            Kind::Entries(_) | Kind::Tokens(_) => {
                needs_integrity_check = true;
                continue;
            }
        };
        if !passes(result)? {
            return Ok(false);
        }
    }
    if !needs_integrity_check {
        return Ok(true);
    }
    let check = format!("PRAGMA {schema}.integrity_check({quoted})");
    passes(db.query_row(&check, [], |row| Ok(row.get_ref(0)?.as_bytes()? == b"ok")))
}

/// A check also fails if the node lacks a collation or function for it.
fn passes(result: Result<bool>) -> Result<bool> {
    match result {
        Err(error) if is_sql_error(&error) => Ok(false),
        result => result,
    }
}

/// Hashes of something that is derived from a table's rows, as it is stored.
pub(super) struct Checksum {
    pub(super) object: String,
    /// Of its definition, and of the values that it is derived from.
    pub(super) input: u64,
    pub(super) result: u64,
}

/// The checksums of a table's indexes and generated columns that depend on a collation or a function.
pub(super) fn checksums(db: &Connection, table: &str) -> Result<Vec<Checksum>> {
    let mut all = Derived::list(db, MAIN, table)?;
    all.dedup_by_key(|derived| derived.describe());
    all.iter().filter_map(|derived| derived.checksum(db).transpose()).collect()
}

/// Something that SQLite derives from the rows of a table, in one state.
struct Derived {
    schema: &'static str,
    table: SchemaObject,
    kind: Kind,
}

enum Kind {
    /// The order of an index with a collation.
    Order(StoredIndex),
    /// Which rows an index has, and the values of its expressions.
    Entries(StoredIndex),
    /// A stored generated column.
    Column { name: String, expression: String },
    /// A full-text index that has its own content.
    Tokens(VirtualTable),
}

/// How the result of a change compares with the app's results.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Agreement {
    Agrees,
    Unknown,
    Contradicts,
}

/// The app's results in one state.
struct Record {
    derived: Derived,
    /// What [`Derived::for_each_result`] has delivered; `None` if that would take too much memory.
    results: Option<HashMap<u64, u64>>,
    /// For an order, whether the node agrees on all entries that aren't ambiguous.
    is_sorted_where_unambiguous: bool,
}

impl Record {
    /// `room` is the number of results that may still be recorded.
    fn read(db: &Connection, derived: Derived, room: &mut usize) -> Result<Record> {
        let count = format!(
            "SELECT count(*) FROM {}.{} NOT INDEXED",
            derived.schema,
            identifier(&derived.table.name)
        );
        let size = match derived.kind {
            Kind::Tokens(_) => 1,
            _ => db.query_row(&count, [], |row| row.get::<_, i64>(0))? as usize,
        };
        let Some(left) = room.checked_sub(size) else {
            return Ok(Record { derived, results: None, is_sorted_where_unambiguous: false });
        };
        *room = left;
        let mut results = HashMap::with_capacity(size);
        derived.for_each_result(db, |input, result| _ = results.insert(input, result))?;
        let is_sorted_where_unambiguous = match &derived.kind {
            Kind::Order(index) => passes(index.is_sorted_where_unambiguous(db))?,
            _ => false,
        };
        Ok(Record { derived, results: Some(results), is_sorted_where_unambiguous })
    }

    fn get(&self, input: u64) -> Option<u64> {
        self.results.as_ref()?.get(&input).copied()
    }
}

impl Derived {
    fn list(db: &Connection, schema: &'static str, name: &str) -> Result<Vec<Derived>> {
        let objects = catalog::objects(db, schema)?;
        let Some(table) = catalog::relation(&objects, name).filter(|table| table.kind == "table") else {
            return Ok(Vec::new());
        };
        let derived = |kind| Derived { schema, table: table.clone(), kind };
        if table.is_virtual {
            let mut all = VirtualTable::list(db, schema)?;
            all.retain(|index| index.name == table.name && index.content == Content::Own);
            return Ok(all.into_iter().map(Kind::Tokens).map(derived).collect());
        }
        let (columns, sql) = (Columns::of(db, schema, name)?, String::from_utf8_lossy(&table.sql));
        let mut kinds = Vec::new();
        for index in StoredIndex::list(db, schema, Some(name))? {
            if index.is_collated() {
                kinds.push(Kind::Order(index.clone()));
            }
            if has_derived_entries(&index, &columns, &sql) {
                kinds.push(Kind::Entries(index));
            }
        }
        let generated = columns.all.iter().filter(|name| !columns.writable.contains(name));
        for (name, expression) in generated.zip(generated_expressions(&sql)) {
            if columns.stored.contains(name) {
                kinds.push(Kind::Column { name: name.clone(), expression: expression.to_owned() });
            }
        }
        Ok(kinds.into_iter().map(derived).collect())
    }

    /// Whether both have the same definition.
    fn is_same(&self, other: &Derived) -> bool {
        self.table == other.table
            && match (&self.kind, &other.kind) {
                (Kind::Order(a), Kind::Order(b)) | (Kind::Entries(a), Kind::Entries(b)) => {
                    a.name == b.name && a.sql == b.sql
                }
                (Kind::Column { name: a, .. }, Kind::Column { name: b, .. }) => a == b,
                (Kind::Tokens(_), Kind::Tokens(_)) => true,
                _ => false,
            }
    }

    fn describe(&self) -> String {
        match &self.kind {
            Kind::Order(index) | Kind::Entries(index) => index.describe(),
            Kind::Column { name, .. } => format!("the generated column {name} of {}", self.table.name),
            Kind::Tokens(index) => format!("the full-text index {}", index.name),
        }
    }

    fn compare(&self, db: &Connection, records: &[&Record]) -> Result<Agreement> {
        if records.is_empty() || records.iter().any(|record| record.results.is_none()) {
            return Ok(Agreement::Unknown);
        }
        if let Kind::Order(index) = &self.kind {
            return compare_order(db, index, records);
        }
        let mut worst = Agreement::Agrees;
        let has_stray_entries = self.for_each_result(db, |input, result| {
            worst = worst.max(match records.iter().find_map(|record| record.get(input)) {
                Some(recorded) if recorded == result => Agreement::Agrees,
                Some(_) => Agreement::Contradicts,
                None => Agreement::Unknown,
            });
        })?;
        Ok(if has_stray_entries { Agreement::Contradicts } else { worst })
    }

    /// Calls `visit` with the hash of each input, and with what is derived from it: the position of an entry, or the
    /// hash of a row's entry or value. Returns whether an index has entries that belong to no row.
    fn for_each_result(&self, db: &Connection, mut visit: impl FnMut(u64, u64)) -> Result<bool> {
        match &self.kind {
            Kind::Order(index) => {
                let mut position = 0;
                index.all(db, |entry| {
                    position += 1;
                    visit(hash(entry), position);
                    Ok(true)
                })?;
            }
            Kind::Entries(index) => return self.for_each_entry(db, index, visit),
            Kind::Column { name, expression } => {
                self.for_each_row(db, expression, &identifier(name), |_, input, value| {
                    visit(input, hash(value))
                })?
            }
            Kind::Tokens(index) => visit(index.digest(db, self.schema)?, 0),
        }
        Ok(false)
    }

    /// Returns `None` if a dump has the stored data itself, or can't keep what that depends on.
    fn checksum(&self, db: &Connection) -> Result<Option<Checksum>> {
        let (object, mut result) = (self.describe(), 0_u64);
        let mut input = hash((&object, &self.table.sql));
        match &self.kind {
            Kind::Tokens(_) => return Ok(None),
            Kind::Column { name, expression } => {
                self.for_each_row(db, expression, &identifier(name), |_, row, value| {
                    input = input.wrapping_add(row);
                    result = result.wrapping_add(hash((row, value)));
                })?;
            }
            Kind::Order(index) | Kind::Entries(index) => {
                let has_rowid = index.fields.last().is_some_and(|field| field.column.is_none());
                if has_rowid && Columns::of(db, self.schema, &self.table.name)?.rowid.is_none() {
                    return Ok(None);
                }
                input = hash((input, &index.sql));
                self.for_each_row(db, &self.definition_of(index), "NULL", |_, row, _| {
                    input = input.wrapping_add(row)
                })?;
                index.all(db, |entry| {
                    result = hash((result, hash_key(&entry)));
                    Ok(true)
                })?;
            }
        }
        Ok(Some(Checksum { object, input, result }))
    }

    fn definition_of(&self, index: &StoredIndex) -> String {
        // The index of a constraint has no SQL of its own.
        if index.sql.is_empty() {
            String::from_utf8_lossy(&self.table.sql).into_owned()
        } else {
            index.sql.clone()
        }
    }

    fn for_each_entry(
        &self,
        db: &Connection,
        index: &StoredIndex,
        mut visit: impl FnMut(u64, u64),
    ) -> Result<bool> {
        let columns = Columns::of(db, self.schema, &self.table.name)?;
        let position =
            |name: &String| index.fields.iter().position(|field| field.column.as_ref() == Some(name));
        let key: Vec<usize> = match columns.rowid {
            Some(_) => vec![index.fields.len() - 1],
            None => columns.primary_key.iter().filter_map(position).collect(),
        };
        let (mut entries, mut has_duplicates) = (HashMap::new(), false);
        index.all(db, |entry| {
            has_duplicates |=
                entries.insert(hash_key(key.iter().map(|at| &entry[*at])), hash(&entry)).is_some();
            Ok(true)
        })?;
        let definition = self.definition_of(index);
        self.for_each_row(db, &definition, "NULL", |key, input, _| visit(input, hash(entries.remove(&key))))?;
        Ok(has_duplicates || !entries.is_empty())
    }

    /// Calls `visit` for each row, with the hash of its key, that of its key and the columns that `definition` may
    /// use, and the value of `selected`.
    fn for_each_row(
        &self,
        db: &Connection,
        definition: &str,
        selected: &str,
        mut visit: impl FnMut(u64, u64, &Value),
    ) -> Result<()> {
        let columns = Columns::of(db, self.schema, &self.table.name)?;
        let mut inputs = Vec::from_iter(columns.all.iter().filter(|name| may_use(definition, name)).cloned());
        if inputs.iter().any(|name| !columns.writable.contains(name)) {
            inputs = columns.writable;
        }
        let mut names = columns.rowid.map_or(columns.primary_key, |rowid| vec![rowid.to_owned()]);
        let key_width = names.len();
        names.extend(inputs);
        let (list, table) = (column_list("", &names), identifier(&self.table.name));
        let mut select =
            db.prepare(&format!("SELECT {list}, {selected} FROM {}.{table} NOT INDEXED", self.schema))?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            let row = values(row, 0..names.len() + 1)?;
            visit(hash_key(&row[..key_width]), hash(&row[..names.len()]), &row[names.len()]);
        }
        Ok(())
    }
}

fn compare_order(db: &Connection, index: &StoredIndex, records: &[&Record]) -> Result<Agreement> {
    let (mut worst, mut relies_on_node) = (Agreement::Agrees, false);
    index.all_adjacent(db, |first, second| {
        let hashes = (hash(first), hash(second));
        match records.iter().find_map(|record| Some(record.get(hashes.0)? < record.get(hashes.1)?)) {
            Some(true) => {}
            Some(false) => worst = Agreement::Contradicts,
            None if index.is_ambiguous(first, second) => worst = Agreement::Unknown,
            None => relies_on_node = true,
        }
        Ok(worst != Agreement::Contradicts)
    })?;
    if worst != Agreement::Agrees || !relies_on_node {
        return Ok(worst);
    }
    let is_sorted = records.iter().all(|record| record.is_sorted_where_unambiguous)
        && passes(index.is_sorted_where_unambiguous(db))?;
    Ok(if is_sorted { Agreement::Agrees } else { Agreement::Unknown })
}

/// Whether a function or a collation may determine which entries an index has.
fn has_derived_entries(index: &StoredIndex, columns: &Columns, table_sql: &str) -> bool {
    let is_computed =
        |column: &Option<String>| column.as_ref().is_none_or(|name| !columns.stored.contains(name));
    if index.fields.iter().any(|field| field.is_key && is_computed(&field.column)) {
        return true;
    }
    // Without a rowid, a collation decides which entry belongs to a row.
    if columns.rowid.is_none() && !index.is_table && index.is_collated() {
        return true;
    }
    // Most partial indexes have a condition such as `deleted_at IS NULL`, which needs no check.
    let condition = Vec::from_iter(words(&index.sql).skip_while(|word| !word.is("where")));
    let calls = |word: &Word<'_>| {
        *word == Word::Symbol(b'(')
            || ["like", "glob", "regexp", "match", "collate"].iter().any(|it| word.is(it))
    };
    let has_implicit_calls = columns.stored != columns.all || words(table_sql).any(|word| word.is("collate"));
    !condition.is_empty() && (has_implicit_calls || condition.iter().any(calls))
}

/// Whether SQL may refer to a column. [`words`] splits a name that contains quotes.
fn may_use(sql: &str, column: &str) -> bool {
    column.contains(['"', '\'', '`']) || words(sql).any(|word| word.name().eq_ignore_ascii_case(column))
}

/// Hashes a row's key. An index stores a whole number of a `REAL` column as an integer.
fn hash_key<'v>(key: impl IntoIterator<Item = &'v Value>) -> u64 {
    let stored = |value: &Value| match value {
        Value::Integer(number) if *number as f64 as i64 == *number => hash(Value::real(*number as f64)),
        value => hash(value),
    };
    hash(Vec::from_iter(key.into_iter().map(stored)))
}
