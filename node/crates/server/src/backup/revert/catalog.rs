//! Queries about a schema, and small helpers for the SQL that is built from it.

use crate::sql::ffi::execute;
use quire_node_rowdiff::Value;
use quire_node_rowdiff::schema::value;
use quire_node_util::keywords::identifier;
use rusqlite::{Connection, Error, OptionalExtension as _, Result, ffi};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::hash::{Hash, Hasher as _};
use std::ops::Range;
use xxhash_rust::xxh3::Xxh3Default;

/// A set of table names. SQLite ignores their ASCII case.
#[derive(Clone, Debug, Default)]
pub(super) struct TableNames(BTreeMap<String, String>);

impl TableNames {
    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.contains_key(&name.to_ascii_lowercase())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.values().map(String::as_str)
    }
}

impl<S: Into<String>> Extend<S> for TableNames {
    fn extend<I: IntoIterator<Item = S>>(&mut self, names: I) {
        self.0
            .extend(names.into_iter().map(Into::into).map(|name: String| (name.to_ascii_lowercase(), name)));
    }
}

impl<S: Into<String>> FromIterator<S> for TableNames {
    fn from_iter<I: IntoIterator<Item = S>>(names: I) -> TableNames {
        let mut all = TableNames::default();
        all.extend(names);
        all
    }
}

/// A row of `sqlite_schema` that has SQL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SchemaObject {
    pub(super) kind: String,
    pub(super) name: String,
    pub(super) table: String,
    /// The object's definition, which may not be valid UTF-8.
    pub(super) sql: Vec<u8>,
    pub(super) is_virtual: bool,
}

impl SchemaObject {
    /// Whether both objects have the same kind and name.
    pub(super) fn is_same_object(&self, other: &SchemaObject) -> bool {
        self.kind == other.kind && self.name.eq_ignore_ascii_case(&other.name)
    }

    /// Creates the object in the main schema.
    pub(super) fn create(&self, db: &Connection) -> Result<()> {
        let sql = CString::new(self.sql.clone()).map_err(Error::NulError)?;
        execute(db, &sql).map_err(|failed| failed.error)
    }
}

/// The objects of a schema in the order of their creation, without SQLite's own.
pub(super) fn objects(db: &Connection, schema: &str) -> Result<Vec<SchemaObject>> {
    let mut select = db.prepare(&format!(
        "SELECT type, name, tbl_name, sql, type = 'table' AND rootpage = 0 FROM {schema}.sqlite_schema \
         WHERE sql IS NOT NULL AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' ORDER BY rowid"
    ))?;
    let object = |row: &rusqlite::Row<'_>| {
        let sql = row.get_ref(3)?.as_bytes()?.to_vec();
        Ok(SchemaObject {
            kind: row.get(0)?,
            name: row.get(1)?,
            table: row.get(2)?,
            sql,
            is_virtual: row.get(4)?,
        })
    };
    select.query_map([], object)?.collect()
}

/// The table, virtual table or view of this name.
pub(super) fn relation<'o>(objects: &'o [SchemaObject], name: &str) -> Option<&'o SchemaObject> {
    let is_relation = |object: &SchemaObject| matches!(object.kind.as_str(), "table" | "view");
    objects.iter().find(|object| is_relation(object) && object.name.eq_ignore_ascii_case(name))
}

/// The columns of a table; none if it doesn't exist.
#[derive(Debug, Default)]
pub(super) struct Columns {
    pub(super) all: Vec<String>,
    /// The columns that are stored in the record. Reading virtual columns may need the app's functions.
    pub(super) stored: Vec<String>,
    /// The columns that aren't generated.
    pub(super) writable: Vec<String>,
    pub(super) primary_key: Vec<String>,
    /// The first of `rowid`, `_rowid_` and `oid` that no column shadows; `None` if all are shadowed, or without a
    /// rowid.
    pub(super) rowid: Option<&'static str>,
}

impl Columns {
    pub(super) fn of(db: &Connection, schema: &str, table: &str) -> Result<Columns> {
        const STORED_GENERATED: i64 = 3;
        let (mut columns, mut key) = (Columns::default(), BTreeSet::new());
        let mut select =
            db.prepare_cached("SELECT name, hidden, pk FROM pragma_table_xinfo(?1, ?2) ORDER BY cid")?;
        let mut rows = select.query([table, schema])?;
        while let Some(row) = rows.next()? {
            let (name, hidden, position): (String, i64, i64) = (row.get(0)?, row.get(1)?, row.get(2)?);
            columns.stored.extend(matches!(hidden, 0 | STORED_GENERATED).then(|| name.clone()));
            columns.writable.extend((hidden == 0).then(|| name.clone()));
            key.extend((position > 0).then(|| (position, name.clone())));
            columns.all.push(name);
        }
        columns.primary_key = key.into_iter().map(|(_, name)| name).collect();
        // Given a table's name, this pragma returns rows only for a WITHOUT ROWID table.
        let index = db.query_row("SELECT 1 FROM pragma_index_info(?1, ?2)", [table, schema], |_| Ok(()));
        if index.optional()?.is_none() {
            columns.rowid = ["rowid", "_rowid_", "oid"].into_iter().find(|alias| !columns.has(alias));
        }
        Ok(columns)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.all.iter().any(|column| column.eq_ignore_ascii_case(name))
    }
}

/// Formats a list of columns, such as `t.a, t.b` for the prefix `t.`.
pub(super) fn column_list(prefix: &str, columns: &[String]) -> String {
    columns.iter().map(|column| format!("{prefix}{}", identifier(column))).collect::<Vec<_>>().join(", ")
}

pub(super) fn values(row: &rusqlite::Row<'_>, columns: Range<usize>) -> Result<Vec<Value>> {
    columns.map(|at| row.get_ref(at).map(value)).collect()
}

pub(super) fn hash(value: impl Hash) -> u64 {
    let mut hasher = Xxh3Default::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Formats a key for a message.
pub(super) fn display_key(key: &[Value]) -> String {
    let literal = |value: &Value| match value {
        Value::Null => "NULL".to_owned(),
        Value::Integer(number) => number.to_string(),
        Value::Real(bits) => format!("{:?}", f64::from_bits(*bits)),
        Value::Text(text) => format!("'{}'", String::from_utf8_lossy(text).replace('\'', "''")),
        Value::Blob(blob) => format!("x'{}'", hex::encode(blob)),
    };
    let list = key.iter().map(literal).collect::<Vec<_>>().join(", ");
    if key.len() == 1 { list } else { format!("({list})") }
}

/// Whether SQLite rejected the SQL itself. Other errors may have ended the transaction, so they must never be ignored.
pub(super) fn is_sql_error(error: &Error) -> bool {
    match error {
        Error::SqliteFailure(error, _) | Error::SqlInputError { error, .. } => {
            error.extended_code.get() & 0xff == ffi::SQLITE_ERROR
        }
        _ => false,
    }
}
