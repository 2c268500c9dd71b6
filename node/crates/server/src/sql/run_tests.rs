use super::*;
use crate::sql::guard::SqlOrigin;
use crate::sql::request::parse_json;

/// Runs a body on a new database and returns the document.
struct Fixture {
    connection: Connection,
    guard: Guard,
    nesting: RefCell<Nesting>,
}

impl Fixture {
    fn new() -> Fixture {
        let mut connection = Connection::open_in_memory().unwrap();
        let guard = Guard::install(&mut connection, false).unwrap();
        Fixture { connection, guard, nesting: RefCell::default() }
    }

    fn runner(&self, kind: Kind, output: Output) -> StatementRunner<'_> {
        let Fixture { connection, guard, nesting } = self;
        StatementRunner { connection, guard, nesting, kind, output }
    }

    fn run(&self, kind: Kind, output: Output, body: &str) -> String {
        let mut json = begin(&output);
        let runner = self.runner(kind, output);
        for statement in parse_json(body.as_bytes()).unwrap() {
            self.guard.enter(SqlOrigin::Shared, None);
            let _ = runner.run_statement(&statement, &mut json, &mut BoundedSink(1 << 20));
            self.guard.leave();
        }
        end(&mut json, &output, None, Instant::now(), None);
        String::from_utf8(json.out).unwrap()
    }

    fn execute(&self, body: &str) -> String {
        self.run(Kind::Execute, Output::default(), body)
    }

    fn query(&self, body: &str) -> String {
        self.run(Kind::Query, Output::default(), body)
    }
}

fn associative() -> Output {
    Output { associative: true, ..Output::default() }
}

#[test]
fn writes() {
    let fixture = Fixture::new();
    let create = r#"["CREATE TABLE foo (id INTEGER NOT NULL PRIMARY KEY, name TEXT, age INTEGER)"]"#;
    assert_eq!(fixture.execute(create), r#"{"results":[{}]}"#);
    let insert = r#"["INSERT INTO foo(name) VALUES(\"fiona\")"]"#;
    assert_eq!(fixture.execute(insert), r#"{"results":[{"last_insert_id":1,"rows_affected":1}]}"#);
    let insert = r#"[["INSERT INTO foo(name, age) VALUES(?, ?)","fiona",20]]"#;
    assert_eq!(fixture.execute(insert), r#"{"results":[{"last_insert_id":2,"rows_affected":1}]}"#);
    let named = r#"[["INSERT INTO foo(name, age) VALUES(:name, @age)",{"name":"x","age":1,"more":2}]]"#;
    assert_eq!(fixture.execute(named), r#"{"results":[{"last_insert_id":3,"rows_affected":1}]}"#);
    let taken = r#"["INSERT INTO foo(id) VALUES(1)"]"#;
    assert_eq!(fixture.execute(taken), r#"{"results":[{"error":"UNIQUE constraint failed: foo.id"}]}"#);
    assert_eq!(fixture.execute(r#"["CREATE INDEX i ON foo(name)"]"#), r#"{"results":[{}]}"#);
    assert_eq!(fixture.execute(r#"["UPDATE foo SET age = 7 WHERE id > 99"]"#), r#"{"results":[{}]}"#);
    let updated = fixture.execute(r#"["UPDATE foo SET age = 7"]"#);
    assert_eq!(updated, r#"{"results":[{"last_insert_id":3,"rows_affected":3}]}"#);
    assert_eq!(fixture.execute(r#"["SELECT * FROM foo"]"#), r#"{"results":[{}]}"#);
    let returning = r#"["INSERT INTO foo(name) VALUES('r') RETURNING id, name"]"#;
    let expected = r#"{"results":[{"columns":["id","name"],"types":["integer","text"],"values":[[4,"r"]]}]}"#;
    assert_eq!(fixture.execute(returning), expected);
    // RETURNING inside a string literal is not a RETURNING clause.
    let word = r#"["INSERT INTO foo(name) VALUES(' RETURNING id')"]"#;
    assert_eq!(fixture.execute(word), r#"{"results":[{"last_insert_id":5,"rows_affected":1}]}"#);
    for nothing in [r#"[""]"#, r#"["-- nothing"]"#, r#"[";"]"#] {
        assert_eq!(fixture.execute(nothing), r#"{"results":[{}]}"#, "{nothing}");
    }
}

/// SQLite checks the clock only within a statement, so a text of many short statements needs checks between them.
#[test]
fn a_long_text_is_interrupted_at_its_deadline() {
    let fixture = Fixture::new();
    fixture.execute(r#"["CREATE TABLE t(x)"]"#);
    let output = Output::default();
    let runner = fixture.runner(Kind::Execute, output);
    let text = Statement { sql: "INSERT INTO t VALUES(1);".repeat(1000), params: Default::default() };
    let run = |limit| {
        let mut json = Json::new(false);
        fixture.guard.enter(SqlOrigin::Shared, limit);
        let ran = runner.run_statement(&text, &mut json, &mut BoundedSink(1 << 20));
        fixture.guard.leave();
        (ran.is_ok(), String::from_utf8(json.out).unwrap())
    };
    assert_eq!(run(Some(Instant::now())), (false, r#"{"error":"execute timeout"}"#.into()));
    assert_eq!(fixture.query(r#"["SELECT count(*) AS n FROM t"]"#).matches("[[0]]").count(), 1);
    assert_eq!(run(None), (true, r#"{"last_insert_id":1000,"rows_affected":1}"#.into()));
}

#[test]
fn queries() {
    let fixture = Fixture::new();
    fixture.execute(r#"["CREATE TABLE foo (id INTEGER PRIMARY KEY, name TEXT)"]"#);
    let query = r#"["SELECT * FROM foo"]"#;
    let empty = r#"{"results":[{"columns":["id","name"],"types":["integer","text"]}]}"#;
    assert_eq!(fixture.query(query), empty);
    let empty = r#"{"results":[{"types":{"id":"integer","name":"text"},"rows":[]}]}"#;
    assert_eq!(fixture.run(Kind::Query, associative(), query), empty);
    fixture.execute(r#"["INSERT INTO foo VALUES(1,'fiona')"]"#);
    let one = r#"{"results":[{"columns":["id","name"],"types":["integer","text"],"values":[[1,"fiona"]]}]}"#;
    assert_eq!(fixture.query(query), one);
    fixture.execute(r#"["INSERT INTO foo VALUES(2,'declan')"]"#);
    let rows = r#"{"results":[{"types":{"id":"integer","name":"text"},"rows":[{"id":1,"name":"fiona"},{"id":2,"name":"declan"}]}]}"#;
    assert_eq!(fixture.run(Kind::Query, associative(), query), rows);
    let typed = r#"{"results":[{"columns":["count(*)","x","NULL"],"types":["integer","text",""],"values":[[2,"x",null]]}]}"#;
    assert_eq!(fixture.query(r#"["SELECT count(*), 'x' AS x, NULL FROM foo"]"#), typed);
    let twice = r#"{"results":[{"types":{"a":"integer"},"rows":[{"a":2}]}]}"#;
    assert_eq!(fixture.run(Kind::Query, associative(), r#"["SELECT 1 AS a, 2 AS a"]"#), twice);
    let write = r#"{"results":[{"error":"attempt to change database via query operation"}]}"#;
    assert_eq!(fixture.query(r#"["DELETE FROM foo"]"#), write);
    assert_eq!(fixture.query(r#"["SELECT * FROM bar"]"#), r#"{"results":[{"error":"no such table: bar"}]}"#);
    assert_eq!(
        fixture.query(r#"["nonsense"]"#),
        r#"{"results":[{"error":"near \"nonsense\": syntax error"}]}"#
    );
}

#[test]
fn requests_mix_reads_and_writes() {
    let fixture = Fixture::new();
    let body = r#"["CREATE TABLE foo(id INTEGER PRIMARY KEY)","INSERT INTO foo VALUES(7)","SELECT * FROM foo","SELECT * FROM bar"]"#;
    let expected = r#"{"results":[{},{"last_insert_id":7,"rows_affected":1},{"columns":["id"],"types":["integer"],"values":[[7]]},{"error":"no such table: bar"}]}"#;
    assert_eq!(fixture.run(Kind::Request, Output::default(), body), expected);
    let expected = r#"{"results":[{"last_insert_id":8,"rows_affected":1,"rows":null},{"types":{"id":"integer"},"rows":[{"id":7},{"id":8}]}]}"#;
    let body = r#"["INSERT INTO foo VALUES(8)","SELECT * FROM foo"]"#;
    assert_eq!(fixture.run(Kind::Request, associative(), body), expected);
}

#[test]
fn timings_and_pretty() {
    let fixture = Fixture::new();
    let timings = Output { timings: true, ..Output::default() };
    let body = r#"["CREATE TABLE foo(id INTEGER PRIMARY KEY)","SELECT 1","x"]"#;
    let value: serde_json::Value = serde_json::from_str(&fixture.run(Kind::Request, timings, body)).unwrap();
    assert!(value["time"].as_f64().unwrap() > 0.0);
    assert!(value["results"][0]["time"].as_f64().unwrap() > 0.0);
    assert!(value["results"][1]["time"].as_f64().unwrap() > 0.0);
    assert_eq!(value["results"][2]["error"], "near \"x\": syntax error");
    let pretty = Output { pretty: true, ..Output::default() };
    let expected = "{\n    \"results\": [\n        {\n            \"last_insert_id\": 1,\n            \"rows_affected\": 1\n        }\n    ]\n}";
    assert_eq!(fixture.run(Kind::Execute, pretty, r#"["INSERT INTO foo VALUES(1)"]"#), expected);
}

#[test]
fn values_as_columns_declare_them() {
    let fixture = Fixture::new();
    fixture.execute(
        r#"["CREATE TABLE t(b BLOB, f BOOLEAN, d DATETIME, day DATE, n TIMESTAMP, r REAL)",
            ["INSERT INTO t VALUES(?,?,?,?,?,?)",[0,255],true,"2024-05-01 10:20:30","2024-05-01",0,1.5],
            "INSERT INTO t VALUES(NULL,7,'some day',NULL,'2024-05-01T10:20:30Z',9e999)"]"#,
    );
    let expected = r#"{"results":[{"columns":["b","f","d","day","n","r"],"types":["blob","boolean","datetime","date","timestamp","real"],"values":[["AP8=",true,"2024-05-01T10:20:30Z","2024-05-01T00:00:00Z","1970-01-01T00:00:00Z",1.5],[null,7,"some day",null,"2024-05-01T10:20:30Z","9e999"]]}]}"#;
    assert_eq!(fixture.query(r#"["SELECT * FROM t"]"#), expected);
    let array = Output { blob_array: true, ..Output::default() };
    let expected = r#"{"results":[{"columns":["b"],"types":["blob"],"values":[[[0,255]]]}]}"#;
    assert_eq!(fixture.run(Kind::Query, array, r#"["SELECT b FROM t LIMIT 1"]"#), expected);
}

/// The JSON parsers of Go and Rust reject the number 9e999.
#[test]
fn infinity_is_a_text_unless_values_are_wanted_exactly() {
    let fixture = Fixture::new();
    let sql = r#"[["SELECT ?, -?1, 1e308", 9e999]]"#;
    let exact = Output { exact: true, ..Output::default() };
    for (output, values) in
        [(Output::default(), r#"["9e999","-9e999",1e+308]"#), (exact, "[9e999,-9e999,1e+308]")]
    {
        let response = fixture.run(Kind::Query, output, sql);
        assert!(response.contains(values), "{response}");
    }
}

#[test]
fn parameters_that_do_not_fit() {
    let fixture = Fixture::new();
    for (body, error) in [
        (r#"[["SELECT ?, ?", 1]]"#, "not enough args to execute query: want 2 got 1"),
        (r#"["SELECT ?"]"#, "not enough args to execute query: want 1 got 0"),
        (r#"[["SELECT :a", {"b": 1}]]"#, "not enough args to execute query: want 1 got 0"),
        (r#"[["SELECT 1", 1]]"#, "too many args to execute query: want 0 got 1"),
    ] {
        let expected = serde_json::json!({ "results": [{ "error": error }] });
        assert_eq!(fixture.query(body), expected.to_string());
    }
    let many = format!("[[\"SELECT {}\"{}]]", vec!["?"; 10_000].join("+"), ",1".repeat(10_000));
    assert!(fixture.query(&many).contains("error"), "deeper than SQLite's expression depth");
    let many =
        format!("[[\"SELECT 1 WHERE 1 IN ({})\"{}]]", vec!["?"; 10_000].join(","), ",1".repeat(10_000));
    assert!(fixture.query(&many).contains("[[1]]"));
}

#[test]
fn several_statements_in_one_text() {
    let fixture = Fixture::new();
    let body = r#"["CREATE TABLE a(x); INSERT INTO a VALUES(1); INSERT INTO a VALUES(2);"]"#;
    assert_eq!(fixture.execute(body), r#"{"results":[{"last_insert_id":2,"rows_affected":1}]}"#);
    let body = r#"[["INSERT INTO a VALUES(?); SELECT x + ? FROM a WHERE x = 9", 9, 1]]"#;
    let expected = r#"{"results":[{"columns":["x + ?"],"types":["integer"],"values":[[10]]}]}"#;
    assert_eq!(fixture.run(Kind::Request, Output::default(), body), expected);
    let body = r#"["INSERT INTO a VALUES(3); INSERT INTO b VALUES(1)"]"#;
    assert_eq!(fixture.execute(body), r#"{"results":[{"error":"no such table: b"}]}"#);
    let trigger = r#"["CREATE TRIGGER t AFTER INSERT ON a BEGIN SELECT 1; SELECT 2; END;"]"#;
    assert_eq!(fixture.execute(trigger), r#"{"results":[{}]}"#);
    let refused = fixture.execute(r#"["SELECT 1; COMMIT"]"#);
    assert!(refused.contains("transactions can't be begun"), "{refused}");
}

#[test]
fn a_request_can_roll_back_its_own_transaction() {
    let fixture = Fixture::new();
    fixture.execute(r#"["CREATE TABLE acct(v CHECK (v >= 0))","INSERT INTO acct VALUES(100),(200)"]"#);
    let count =
        |n: u64| assert!(fixture.query(r#"["SELECT sum(v) FROM acct"]"#).contains(&format!("[[{n}]]")));
    let transfer = r#""UPDATE acct SET v=v+150 WHERE rowid=2","UPDATE acct SET v=v-150 WHERE rowid=1""#;
    let response = fixture.execute(&format!(r#"["BEGIN",{transfer},"ROLLBACK"]"#));
    assert!(response.contains("CHECK constraint failed") && response.ends_with("},{}]}"), "{response}");
    count(300);
    // When the statements are in one text, the error stops the entire text.
    let response = fixture.execute(&format!(
        "[\"BEGIN;{};COMMIT\",\"SELECT 1\"]",
        transfer.replace("\",\"", ";").replace('"', "")
    ));
    assert!(response.contains("CHECK constraint failed"), "{response}");
    count(300);
    let nested = r#"["BEGIN","UPDATE acct SET v=1","SAVEPOINT a","DELETE FROM acct","ROLLBACK TO a","END"]"#;
    assert!(!fixture.execute(nested).contains("error"));
    count(2);
    assert!(fixture.connection.is_autocommit());
}

#[test]
fn denials_give_a_reason() {
    let fixture = Fixture::new();
    for (sql, why) in [
        ("ROLLBACK", "transactions can't be begun or ended"),
        ("ATTACH '/tmp/x.db' AS x", "databases can't be attached"),
        ("PRAGMA journal_mode=DELETE", "PRAGMA journal_mode can't be set"),
        ("PRAGMA wal_checkpoint", "only the node checkpoints"),
        ("SELECT load_extension('x')", "extensions can't be loaded"),
    ] {
        let body = serde_json::json!([sql]).to_string();
        for kind in [Kind::Execute, Kind::Query, Kind::Request] {
            let response = fixture.run(kind, Output::default(), &body);
            assert!(response.contains(why), "{sql}: {response}");
        }
    }
}

#[test]
fn oversized_results_are_an_error() {
    let fixture = Fixture::new();
    let body = r#"["WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c) SELECT hex(zeroblob(5000)) FROM c"]"#;
    let response = fixture.query(body);
    let value: serde_json::Value = serde_json::from_str(&response).unwrap();
    assert_eq!(value["results"][0]["error"], "the results of the request exceed 1 MiB");
    assert!(response.len() < 2 << 20);
}

/// The failed text's changes are still in the transaction, and must not commit with it.
#[test]
fn a_text_whose_rollback_fails_aborts_the_transaction() {
    use rusqlite::hooks::{AuthAction, AuthContext, Authorization, TransactionOperation};
    let mut fixture = Fixture::new();
    fixture.connection.execute_batch("CREATE TABLE t(a); BEGIN").unwrap();
    let text = parse_json(br#"["BEGIN; INSERT INTO t VALUES (1); SELECT missing; COMMIT"]"#).unwrap();
    let aborts = |fixture: &Fixture| {
        let (runner, mut json) = (fixture.runner(Kind::Execute, Output::default()), Json::default());
        runner.run_statement(&text[0], &mut json, &mut BoundedSink(1 << 20)).unwrap_err().aborts_transaction
    };
    assert!(!aborts(&fixture));
    let deny_rollback = |context: AuthContext<'_>| match context.action {
        AuthAction::Savepoint { operation: TransactionOperation::Rollback, .. } => Authorization::Deny,
        _ => Authorization::Allow,
    };
    fixture.connection.authorizer(Some(deny_rollback)).unwrap();
    assert!(aborts(&fixture));
}
