//! Readers that parse no SQL apply the events by the rules of docs/reference/changes.md, and must end up with the
//! database's content after each transaction. `PROPTEST_CASES=20000` runs more cases.

mod model;
mod random;

use super::event;
use super::records::Events;
use super::segment::{FeedRecord, RecordKind};
use super::select::{FeedFilter, SelectError};
use super::store::read_record;
use super::values::ValueFormat;
use crate::sql::json::Json;
use bytes::Bytes;
use model::Model;
use quire_node_archive::history::changes::ChangeFilter;
use quire_node_rowdiff::changed::ChangeTracker;
use quire_node_rowdiff::{Pages, RowsError};
use rusqlite::Connection;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

const EXACT: ValueFormat = ValueFormat { exact: true, blob_array: true };
const PAGE: usize = 512;

#[derive(Default)]
struct Image(Vec<Bytes>);

impl Pages for Image {
    fn count(&self) -> u32 {
        self.0.len() as u32
    }

    fn read(&self, page: u32) -> Result<Bytes, RowsError> {
        Ok(self.0[page as usize - 1].clone())
    }
}

fn filter(tables: &[&str], values: ValueFormat) -> FeedFilter {
    FeedFilter { tables: tables.iter().map(|name| name.to_string()).collect(), values }
}

/// A reader's events, as a JSON array.
fn select(records: &[FeedRecord], filter: &FeedFilter) -> Result<String, SelectError> {
    let mut all = records.iter().map(|record| filter.events(record)).collect::<Result<Vec<_>, _>>()?;
    all.retain(|events| !events.is_empty());
    Ok(format!("[{}]", String::from_utf8(all.join(&b',')).unwrap()))
}

/// A database with three readers: one follows the entire feed, one the table `a` in the feed, and one the table `a` in
/// the history.
struct Followed {
    db: Connection,
    file: NamedTempFile,
    image: Image,
    feed: ChangeTracker,
    history: ChangeTracker,
    models: [Model; 3],
    rename_view_limit: usize,
}

impl Followed {
    fn new(pragmas: &str) -> Followed {
        let file = NamedTempFile::new().unwrap();
        let db = Connection::open(file.path()).unwrap();
        db.create_collation("own", |a, b| b.cmp(a)).unwrap();
        let common =
            "PRAGMA journal_mode = MEMORY; PRAGMA synchronous = OFF; PRAGMA locking_mode = EXCLUSIVE";
        db.execute_batch(&format!("PRAGMA page_size = {PAGE}; {pragmas}; {common}")).unwrap();
        let (feed, history) = (ChangeTracker::empty(), ChangeTracker::empty());
        Followed {
            db,
            file,
            image: Image::default(),
            feed,
            history,
            models: Default::default(),
            rename_view_limit: 1 << 30,
        }
    }

    /// Treats what was written since the last call as one transaction. Returns its records, and the history's events.
    fn commit(&mut self) -> (Vec<FeedRecord>, String) {
        let file = Bytes::from(std::fs::read(self.file.path()).unwrap());
        let image = Image((0..file.len()).step_by(PAGE).map(|at| file.slice(at..at + PAGE)).collect());
        let (old, new) = (&std::mem::replace(&mut self.image, image), &self.image);
        let differs = |page: &u32| old.0.get(*page as usize - 1) != new.0.get(*page as usize - 1);
        let written: Vec<u32> = (1..=new.count()).filter(differs).collect();

        let (mut events, mut bytes) = (Events::new(1, 1), Vec::new());
        let store = &mut |record: &FeedRecord| record.encode(&mut bytes);
        events.compare(&mut self.feed, (old, new, &written), || self.rename_view_limit, store).unwrap();
        events.end(store).unwrap();
        let (mut rest, mut records) = (&bytes[..], Vec::new());
        while let left @ 1.. = rest.len() as u64 {
            records.push(read_record(&mut rest, left).unwrap().unwrap().0);
        }

        let (wanted, mut line) = (ChangeFilter { tables: vec!["a".into()], key: vec![] }, Json::new(false));
        line.begin_array();
        let compared = self.history.compare(
            (old, new),
            &written,
            &mut |all| wanted.tables(all, &mut vec![]),
            &mut |pair, change| {
                match change {
                    Some(change) => event::row(&mut line, pair, change),
                    None => event::schema(&mut line, pair),
                }
                Ok(())
            },
        );
        compared.unwrap();
        line.end_array();
        (records, String::from_utf8(EXACT.render(&line.out).unwrap().into_owned()).unwrap())
    }

    /// Commits, and compares each reader with the database.
    fn check(&mut self) -> Vec<FeedRecord> {
        let (records, history) = self.commit();
        let [all, one] = [&[][..], &["a"]].map(|tables| select(&records, &filter(tables, EXACT)).unwrap());
        let mut expected = Model::read(&self.db);
        for (model, events) in self.models.iter_mut().zip([all, one, history]) {
            model.apply(&events);
            assert_eq!(*model, expected, "after {events}");
            expected.0.retain(|name, _| name.eq_ignore_ascii_case("a"));
        }
        records
    }

    /// Runs and checks a transaction, and returns its events in the default form.
    fn run(&mut self, sql: &str) -> Vec<Value> {
        self.db.execute_batch(sql).unwrap();
        serde_json::from_str(&select(&self.check(), &FeedFilter::default()).unwrap()).unwrap()
    }
}

fn ops(events: &[Value]) -> Vec<&str> {
    events.iter().map(|event| event["op"].as_str().unwrap()).collect()
}

#[test]
fn unusual_tables_are_read_as_sqlite_reads_them() {
    for encoding in ["UTF-8", "UTF-16le", "UTF-16be"] {
        let mut followed =
            Followed::new(&format!("PRAGMA encoding = '{encoding}'; PRAGMA auto_vacuum = FULL"));
        for (name, definition) in [
            ("a", "(k TEXT PRIMARY KEY, v DEFAULT 0) WITHOUT ROWID "),
            ("twice", "(v, k TEXT, PRIMARY KEY(k COLLATE NOCASE, k COLLATE own DESC, k)) WITHOUT ROWID"),
            ("descending", "(k INTEGER PRIMARY KEY DESC, g AS (v + 1), v REAL, s AS (v + 1) STORED)"),
            ("strict", "(k ANY PRIMARY KEY, v ANY DEFAULT '1') STRICT"),
            ("\"\"", "(k, v)"),
            ("pragma_index_list", "(k, v)"),
        ] {
            followed.run(&format!(
                "CREATE TABLE {name}{definition}; INSERT INTO {name}(k, v) VALUES (7, 2), (8, 3)"
            ));
            let added = followed.run(&format!("ALTER TABLE {name} ADD w ANY DEFAULT (CAST('hi' AS BLOB))"));
            assert_eq!(ops(&added), ["SCHEMA"]);
            assert_eq!(ops(&followed.run(&format!("UPDATE {name} SET v = 4 WHERE v = 3"))), ["UPDATE"]);
        }
        followed.run("UPDATE \"\" SET v = 5; UPDATE a SET v = 5");
        followed.run("CREATE VIRTUAL TABLE text USING fts5(body); INSERT INTO text VALUES ('tea')");
    }
}

#[test]
fn schema_events_list_the_columns() {
    let mut followed = Followed::new("");
    let sql = "CREATE TABLE a(x TEXT, y INT, g AS (y + 1) STORED, PRIMARY KEY(y, x)) WITHOUT ROWID";
    let mut columns = vec![
        json!({ "name": "x", "type": "TEXT", "key": 2, "generated": false }),
        json!({ "name": "y", "type": "INT", "key": 1, "generated": false }),
        json!({ "name": "g", "type": "", "key": 0, "generated": true }),
    ];
    let schema = json!({ "rowid": false, "columns": columns });
    let created = json!({ "op": "SCHEMA", "table": "a", "before": null, "after": sql, "old_schema": null, "new_schema": schema });
    assert_eq!(followed.run(sql), [created]);
    let altered = followed.run("ALTER TABLE a ADD z REAL DEFAULT '7'").remove(0);
    columns.push(json!({ "name": "z", "type": "REAL", "key": 0, "generated": false, "default": 7.0 }));
    assert_eq!((&altered["old_schema"], &altered["new_schema"]["columns"]), (&schema, &json!(columns)));
}

#[test]
fn a_rename_differs_from_a_drop_and_an_addition() {
    let run = |sql: &str| {
        let mut followed = Followed::new("");
        followed.run("CREATE TABLE a(id INTEGER PRIMARY KEY, x, y); INSERT INTO a VALUES (1, 'tea', 'milk')");
        followed.run(sql)
    };
    let origins = |sql: &str| {
        let events = run(sql);
        assert_eq!(ops(&events), ["SCHEMA"], "{sql}");
        let columns = events[0]["new_schema"]["columns"].as_array().unwrap().iter();
        let origin =
            |column: &Value| column.get("default").map_or(column["renamed_from"].clone(), |_| json!("+"));
        columns.map(origin).collect::<Value>()
    };
    assert_eq!(origins("ALTER TABLE a RENAME y TO z"), json!([null, null, "y"]));
    assert_eq!(origins("ALTER TABLE a DROP y; ALTER TABLE a ADD z"), json!([null, null, "+"]));
    assert_eq!(origins("ALTER TABLE a RENAME id TO k; ALTER TABLE a DROP x"), json!(["id", null]));
    assert_eq!(origins("ALTER TABLE a RENAME y TO z; ALTER TABLE a ADD y"), json!([null, null, "y", "+"]));
    let swap = "ALTER TABLE a RENAME x TO z; ALTER TABLE a RENAME y TO x; ALTER TABLE a RENAME z TO y";
    assert_eq!(origins(swap), json!([null, "x", "y"]));

    let renamed = run("ALTER TABLE a RENAME TO b; ALTER TABLE b ADD z");
    assert_eq!((ops(&renamed), &renamed[0]["renamed_from"]), (vec!["SCHEMA"], &json!("a")));
    let replaced = run("DROP TABLE a; CREATE TABLE b(id INTEGER PRIMARY KEY, x, y)");
    assert_eq!((ops(&replaced), &replaced[0]["renamed_from"]), (vec!["SCHEMA"; 2], &Value::Null));
}

/// The rows change although their stored bytes stay the same.
#[test]
fn a_rebuild_that_fills_null_ids_changes_rows() {
    for (old, expected) in
        [("id", &["DELETE", "SCHEMA", "INSERT"]), ("id INT PRIMARY KEY", &["SCHEMA", "DELETE", "INSERT"])]
    {
        let mut followed = Followed::new("");
        followed.run(&format!("CREATE TABLE a({old}, v); INSERT INTO a VALUES (NULL, 'tea')"));
        let events = followed.run(
            "CREATE TABLE new(id INTEGER PRIMARY KEY, v); INSERT INTO new SELECT * FROM a; DROP TABLE a;
             ALTER TABLE new RENAME TO a",
        );
        assert_eq!((&ops(&events)[..], &events[2]["after"]["id"]), (&expected[..], &json!(1)));
    }
}

#[test]
fn a_filter_follows_a_migration_or_fails() {
    let mut followed = Followed::new("");
    for sql in [
        "CREATE TABLE a(id INTEGER PRIMARY KEY, v); INSERT INTO a VALUES (1, 'tea'), (2, 'milk')",
        "CREATE TABLE new(id INTEGER PRIMARY KEY, v NOT NULL)",
        "INSERT INTO new SELECT * FROM a",
        "DROP TABLE a",
        "ALTER TABLE new RENAME TO a",
        "ALTER TABLE a RENAME TO old",
    ] {
        followed.run(sql);
    }
    followed.rename_view_limit = 0;
    followed.db.execute_batch("ALTER TABLE old RENAME TO a").unwrap();
    let (records, _) = followed.commit();
    let why = select(&records, &filter(&["a"], EXACT)).unwrap_err().to_string();
    assert!(why.contains("renames the table old to a"), "{why}");
    assert!(select(&records, &filter(&["a", "old"], EXACT)).unwrap().contains(r#""renamed_from":"old""#));
    assert!(select(&records, &filter(&["old"], EXACT)).unwrap().contains(r#""after":null"#));
}

#[test]
fn values_keep_their_types_on_request() {
    let mut followed = Followed::new("");
    followed.run("CREATE TABLE a(b, t, i, r, n, x, c)");
    let insert = "INSERT INTO a VALUES (x'6869', 'aGk=', 1, 1.0, -9e999, CAST(x'61ff' AS TEXT), char(1))";
    followed.db.execute_batch(insert).unwrap();
    let records = followed.check();
    for (exact, blob_array, [blob, infinity, text]) in [
        (false, false, [r#""aGk=""#, r#""-9e999""#, "\"a\u{fffd}\""]),
        (false, true, ["[104,105]", r#""-9e999""#, "\"a\u{fffd}\""]),
        (true, false, [r#""aGk=""#, "-9e999", r#"{"text":"Yf8="}"#]),
        (true, true, ["[104,105]", "-9e999", r#"{"text":[97,255]}"#]),
    ] {
        let row =
            format!(r#"{{"b":{blob},"t":"aGk=","i":1,"r":1.0,"n":{infinity},"x":{text},"c":"\u0001"}}"#);
        let expected = format!(r#"[{{"op":"INSERT","table":"a","new_row_id":1,"after":{row}}}]"#);
        assert_eq!(select(&records, &filter(&[], ValueFormat { exact, blob_array })).unwrap(), expected);
    }
}

#[test]
fn records_of_version_1_are_served_only_where_they_suffice() {
    let mut followed = Followed::new("");
    followed.run("CREATE TABLE new(v)");
    followed.db.execute_batch("INSERT INTO new VALUES (x'00'); ALTER TABLE new RENAME TO a").unwrap();
    let records = followed.check();
    let as_version_1 = |record: &FeedRecord| FeedRecord {
        kind: RecordKind::Version1,
        other: String::new(),
        events: match record.kind {
            RecordKind::View => Vec::new(),
            _ => ValueFormat::default().render(&record.events).unwrap().into_owned(),
        },
        ..record.clone()
    };
    let old: Vec<_> = records.iter().map(as_version_1).collect();
    let plain = FeedFilter::default();
    assert_eq!(select(&old, &plain).unwrap(), select(&records, &plain).unwrap());
    assert!(matches!(select(&old, &filter(&[], EXACT)), Err(SelectError::Untyped(1))));
    assert!(matches!(select(&old, &filter(&["a"], plain.values)), Err(SelectError::Renamed { .. })));
    assert_eq!(select(&old, &filter(&["other"], EXACT)).unwrap(), "[]");
}
