use crate::input::{InputBuffer, read_line};
use crate::mode::{Mode, Printer, Style};
use crate::output::ShellOutput;
use crate::reply;
use base64::Engine as _;
use proptest::prelude::*;
use quire_node_server::backup::import::{ImportColumn, ImportError, ImportOptions, ImportTarget, Plan};
use quire_node_server::backup::input::Input;
use quire_node_server::sql::json::Json;
use quire_node_server::sql::request::parse_json;
use rusqlite::Connection;
use rusqlite::types::{Value as Stored, ValueRef};
use serde_json::{Value, json};
use std::path::Path;

const TABLE: &str = "(i INTEGER, r REAL, t TEXT, b BLOB, d DATETIME, x)";
const WIDTH: usize = 6;

fn text() -> impl Strategy<Value = String> {
    const TEXTS: [&str; 24] = [
        "",
        "NIL",
        "NULL",
        "\"",
        "\"\"",
        " ",
        "a,b",
        "a;b",
        "\r",
        "\r\n",
        "x\r",
        "\n\n",
        "\u{feff}x",
        "sep=;",
        "a\0b",
        " \"x\" ",
        "it's; done",
        "x'6869'",
        " X'00'\t",
        ".quit",
        "a\n.quit\n",
        "\\r",
        "-- no comment",
        "2024-01-02",
    ];
    prop_oneof![
        proptest::sample::select(TEXTS.to_vec()).prop_map(str::to_owned),
        "\\PC{0,6}",
        "[ \",;|\t\r\na'\\\\é]{0,8}",
    ]
}

fn blob() -> impl Strategy<Value = Stored> {
    proptest::collection::vec(any::<u8>(), 0..5).prop_map(Stored::Blob)
}

fn real() -> impl Strategy<Value = Stored> {
    let all = prop_oneof![
        proptest::num::f64::NORMAL,
        Just(f64::INFINITY),
        Just(f64::NEG_INFINITY),
        Just(0.0),
        Just(1.0),
        Just(0.1),
        Just(1e15),
        Just(-2.5),
    ];
    all.prop_map(Stored::Real)
}

fn integer() -> impl Strategy<Value = Stored> {
    prop_oneof![any::<i64>(), Just(i64::MIN), Just(i64::MAX), Just((1 << 53) + 1)].prop_map(Stored::Integer)
}

/// A row whose values match their columns' types. The last column is untyped, and holds text or a BLOB.
fn row() -> impl Strategy<Value = Vec<Stored>> {
    const DATES: [&str; 4] = ["2024-01-02", "2024-01-02 03:04:05", "2024-01-02T03:04:05.678Z", "some day"];
    let or_null = |value: BoxedStrategy<Stored>| prop_oneof![4 => value, 1 => Just(Stored::Null)];
    let texts = text().prop_map(Stored::Text).boxed();
    let date = proptest::sample::select(DATES.to_vec()).prop_map(|date| Stored::Text(date.into())).boxed();
    (
        or_null(integer().boxed()),
        or_null(real().boxed()),
        or_null(texts.clone()),
        or_null(blob().boxed()),
        or_null(date),
        or_null(prop_oneof![texts, blob()].boxed()),
    )
        .prop_map(|(i, r, t, b, d, x)| vec![i, r, t, b, d, x])
        .prop_filter("an import skips empty rows", |row| row.iter().any(|value| *value != Stored::Null))
}

fn insert(connection: &Connection, table: &str, rows: &[Vec<Stored>]) {
    for row in rows {
        let sql = format!("INSERT INTO {table} VALUES(?,?,?,?,?,?)");
        connection.execute(&sql, rusqlite::params_from_iter(row)).unwrap();
    }
}

fn stored(connection: &Connection, table: &str) -> Vec<Vec<Stored>> {
    let mut rows = connection.prepare(&format!("SELECT * FROM {table} ORDER BY rowid")).unwrap();
    let rows = rows.query_map([], |row| (0..WIDTH).map(|at| row.get(at)).collect()).unwrap();
    rows.map(Result::unwrap).collect()
}

/// Writes rows to `file` as the shell prints them from a node's response.
fn exported(rows: &[Vec<Stored>], style: &Style, file: &Path) {
    let mut json = Json::default();
    json.begin_array();
    for row in rows {
        json.begin_array();
        row.iter().for_each(|value| json.value(ValueRef::from(value), true));
        json.end_array();
    }
    json.end_array();
    let values = String::from_utf8(json.out).unwrap();
    let response =
        format!(r#"{{"results":[{{"columns":["i","r","t","b","d","x"],"types":[],"values":{values}}}]}}"#);
    let mut output = ShellOutput::file(file).unwrap();
    let mut printer = Printer::new(style, &mut output);
    reply::read(response.as_bytes(), &mut printer).unwrap();
    printer.end(true).unwrap();
    output.flush().unwrap();
}

/// A local connection that stands in for a node.
struct Local<'a>(&'a Connection);

impl ImportTarget for Local<'_> {
    type Error = ImportError;

    fn run(&mut self, statements: &[Value]) -> Result<Option<(usize, String)>, ImportError> {
        for mut statement in parse_json(json!(statements).to_string().as_bytes()).unwrap() {
            statement.params.convert_blob_literals();
            let values = statement.params.iter().map(|param| param.value);
            self.0.execute(&statement.sql, rusqlite::params_from_iter(values)).unwrap();
        }
        Ok(None)
    }
}

fn import(connection: &Connection, null: &str, file: &Path) {
    let input = Input::open(file).unwrap();
    let options = ImportOptions {
        table: "again".into(),
        separator: Some(b','),
        null: null.into(),
        may_be_empty: true,
        ..ImportOptions::default()
    };
    let table_columns: Vec<ImportColumn> = ["i INTEGER", "r REAL", "t TEXT", "b BLOB", "d DATETIME", "x "]
        .iter()
        .filter_map(|column| column.split_once(' '))
        .map(|(name, kind)| ImportColumn { name: name.into(), kind: kind.into(), commas: None })
        .collect();
    let plan = Plan::new(&|| true, &input, &options, &table_columns).unwrap();
    plan.load(&mut Local(connection), &|_| ()).unwrap();
}

/// Runs a script as the shell reads it.
fn run(connection: &Connection, mut script: &[u8]) {
    let mut buffer = InputBuffer::default();
    while let Some(line) = read_line(&mut script).unwrap() {
        for item in buffer.take(&line) {
            assert!(!item.is_dot, "a value became a command: {item:?}");
            connection.execute(&item.text, []).unwrap();
        }
    }
    assert!(!buffer.is_open());
}

fn of_json(value: &Value, like: &Stored) -> Stored {
    let base64 = |text: &str| base64::engine::general_purpose::STANDARD.decode(text).unwrap();
    match (value, like) {
        (Value::Null, _) => Stored::Null,
        (Value::String(text), Stored::Blob(_)) => Stored::Blob(base64(text)),
        (Value::String(text), _) => Stored::Text(text.clone()),
        (number, Stored::Integer(_)) => Stored::Integer(number.as_i64().unwrap()),
        (number, _) => Stored::Real(number.as_f64().unwrap()),
    }
}

proptest! {
    /// What the shell exports is read back as it was: dates, 64-bit integers, REALs, BLOBs, NULL beside the empty text,
    /// line breaks and quotes.
    #[test]
    fn exports_round_trip(
        rows in proptest::collection::vec(row(), 1..12),
        null in proptest::sample::select(vec!["", "NIL"]),
        headers in any::<bool>(),
    ) {
        let connection = Connection::open_in_memory().unwrap();
        connection.execute_batch(&format!("CREATE TABLE t{TABLE}; CREATE TABLE again{TABLE}")).unwrap();
        insert(&connection, "t", &rows);
        let rows = stored(&connection, "t");
        // Use a RAM disk, as each case would otherwise wait for the disk.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let file = dir.path().join("export");
        let style = |mode| Style { mode, headers: Some(headers), null: null.into(), separator: "|".into(), table: "again".into(), max_width: None };
        for mode in [Mode::Csv, Mode::Insert, Mode::Quote, Mode::Json] {
            connection.execute("DELETE FROM again", []).unwrap();
            exported(&rows, &style(mode), &file);
            let text = std::fs::read_to_string(&file).unwrap();
            match mode {
                Mode::Csv => import(&connection, null, &file),
                Mode::Insert => run(&connection, text.as_bytes()),
                Mode::Quote => {
                    // Each row is a list of literals.
                    exported(&rows, &Style { headers: Some(false), ..style(mode) }, &file);
                    let lists = std::fs::read_to_string(&file).unwrap();
                    let mut rest = &*lists;
                    for row in &rows {
                        let one = dir.path().join("one");
                        exported(std::slice::from_ref(row), &Style { headers: Some(false), ..style(mode) }, &one);
                        let list = std::fs::read_to_string(&one).unwrap();
                        rest = rest.strip_prefix(&*list).unwrap();
                        run(&connection, format!("INSERT INTO again VALUES({});\n", list.trim_end_matches('\n')).as_bytes());
                    }
                }
                _ => {
                    // JSON has no infinity, and is written as SQLite reads it.
                    let text = text.replace(":9e999", ":1e308").replace(":-9e999", ":-1e308");
                    let objects: Vec<serde_json::Map<String, Value>> = serde_json::from_str(&text).unwrap();
                    let finite = |value: &Stored| match value {
                        Stored::Real(real) if real.is_infinite() => Stored::Real(1e308_f64.copysign(*real)),
                        other => other.clone(),
                    };
                    for (object, row) in objects.iter().zip(&rows) {
                        for (name, value) in ["i", "r", "t", "b", "d", "x"].iter().zip(row) {
                            prop_assert_eq!(of_json(&object[*name], value), finite(value));
                        }
                    }
                    prop_assert_eq!(objects.len(), rows.len());
                    continue;
                }
            }
            prop_assert_eq!(&stored(&connection, "again"), &rows, "{}: {}", mode.name(), text);
        }
    }
}
