//! A reader that follows "Apply the events" in docs/reference/changes.md, and rejects any event that doesn't fit its
//! state.

use quire_node_rowdiff::Value;
use quire_node_rowdiff::schema::value;
use rusqlite::Connection;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

type Values = BTreeMap<String, Value>;
/// The values of the primary key, or else the rowid.
type Identity = Result<Vec<Value>, i64>;

#[derive(Debug, Default, PartialEq)]
pub(super) struct Model(pub(super) BTreeMap<String, ModelTable>);

#[derive(Debug, Default, PartialEq)]
pub(super) struct ModelTable {
    has_rowid: bool,
    columns: Vec<Definition>,
    rows: BTreeMap<Identity, Values>,
}

#[derive(Clone, Debug, Deserialize, PartialEq)]
struct Definition {
    name: String,
    r#type: String,
    key: u32,
    generated: bool,
}

/// Kept as text: a general JSON parser rejects `9e999`.
type Object<'a> = BTreeMap<String, &'a RawValue>;

fn parse<'a, T: Deserialize<'a>>(raw: &'a RawValue) -> T {
    serde_json::from_str(raw.get()).unwrap()
}

fn decode(raw: &RawValue) -> Value {
    let text = raw.get();
    match text.as_bytes()[0] {
        b'n' => Value::Null,
        b'"' => Value::Text(parse::<String>(raw).into()),
        b'[' => Value::Blob(parse(raw)),
        b'{' => Value::Text(parse(parse::<Object<'_>>(raw)["text"])),
        _ if text.contains(['.', 'e']) => Value::real(text.parse().unwrap()),
        _ => Value::Integer(text.parse().unwrap()),
    }
}

/// Carries a row over to the new columns of its table.
fn migrate(row: &Values, columns: &[Object<'_>]) -> Values {
    let column = |column: &Object<'_>| {
        let source: String = parse(column.get("renamed_from").unwrap_or(&column["name"]));
        (parse(column["name"]), column.get("default").map_or_else(|| row[&source].clone(), |raw| decode(raw)))
    };
    columns.iter().map(column).collect()
}

impl ModelTable {
    fn identity(&self, row: &Values, rowid: Option<i64>) -> Identity {
        let mut key: Vec<_> = self.columns.iter().filter(|column| column.key > 0).collect();
        key.sort_by_key(|column| column.key);
        let key: Vec<_> = key.iter().map(|column| row[&column.name].clone()).collect();
        if key.is_empty() || key.contains(&Value::Null) { Err(rowid.unwrap()) } else { Ok(key) }
    }
}

impl Model {
    /// Applies a transaction, event by event.
    pub(super) fn apply(&mut self, events: &str) {
        let mut altered: BTreeMap<String, Vec<Object<'_>>> = BTreeMap::new();
        for event in serde_json::from_str::<Vec<Object<'_>>>(events).unwrap() {
            let name: String = parse(event["table"]);
            if parse::<&str>(event["op"]) == "SCHEMA" {
                let old = self.0.remove(&event.get("renamed_from").map_or(name.clone(), |raw| parse(raw)));
                assert_eq!(old.is_none(), event["old_schema"].get() == "null", "{events}");
                let Some(schema) = parse::<Option<Object<'_>>>(event["new_schema"]) else { continue };
                let columns: Vec<Object<'_>> = parse(schema["columns"]);
                let (has_rowid, rows) = (parse(schema["rowid"]), BTreeMap::new());
                let mut table = ModelTable { has_rowid, columns: parse(schema["columns"]), rows };
                for (identity, row) in old.unwrap_or_default().rows {
                    let row = migrate(&row, &columns);
                    assert_eq!(table.identity(&row, identity.clone().err()), identity, "{events}");
                    table.rows.insert(identity, row);
                }
                assert!(self.0.insert(name.clone(), table).is_none(), "{events}");
                altered.insert(name, columns);
                continue;
            }
            let table = self.0.get_mut(&name).unwrap();
            let row = |side: &str| -> Option<Values> {
                let row = parse::<Object<'_>>(event.get(side)?).into_iter();
                Some(row.map(|(name, raw)| (name, decode(raw))).collect())
            };
            let rowid = |key: &str| event.get(key).map(|raw| parse(raw));
            if let Some(row) = row("before") {
                let row = altered.get(&name).map_or_else(|| row.clone(), |columns| migrate(&row, columns));
                assert_eq!(
                    table.rows.remove(&table.identity(&row, rowid("old_row_id"))),
                    Some(row),
                    "{events}"
                );
            }
            if let Some(row) = row("after") {
                assert_eq!(
                    table.rows.insert(table.identity(&row, rowid("new_row_id")), row),
                    None,
                    "{events}"
                );
            }
        }
    }

    /// Reads a database's content with SQL.
    pub(super) fn read(db: &Connection) -> Model {
        let tables = "SELECT name, NOT wr FROM pragma_table_list WHERE schema = 'main' AND type IN ('table', 'shadow') \
                      AND name NOT LIKE 'sqlite_%'";
        let mut tables = db.prepare_cached(tables).unwrap();
        let table = |row: &rusqlite::Row<'_>| {
            let (name, has_rowid): (String, bool) = (row.get(0)?, row.get(1)?);
            // SQLite skips a position if a key names a column twice.
            let columns = "SELECT name, type, iif(pk, rank() OVER (PARTITION BY pk > 0 ORDER BY pk), 0), hidden \
                           FROM pragma_table_xinfo(?) WHERE hidden <> 2 ORDER BY cid";
            let column = |row: &rusqlite::Row<'_>| {
                Ok(Definition {
                    name: row.get(0)?,
                    r#type: row.get(1)?,
                    key: row.get(2)?,
                    generated: row.get(3)?,
                })
            };
            let columns =
                db.prepare_cached(columns)?.query_map([&name], column)?.collect::<Result<_, _>>()?;
            let mut table = ModelTable { has_rowid, columns, rows: BTreeMap::new() };
            let rowid = if has_rowid { "rowid" } else { "NULL" };
            let mut select = db.prepare(&format!("SELECT {rowid} AS _id, * FROM \"{name}\" NOT INDEXED"))?;
            let mut rows = select.query([])?;
            while let Some(row) = rows.next()? {
                let read =
                    |column: &Definition| (column.name.clone(), value(row.get_ref_unwrap(&*column.name)));
                let values = table.columns.iter().map(read).collect();
                assert_eq!(table.rows.insert(table.identity(&values, row.get(0)?), values), None);
            }
            Ok((name, table))
        };
        Model(tables.query_map([], table).unwrap().map(Result::unwrap).collect())
    }
}
