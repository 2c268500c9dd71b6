//! A result has the columns of the schema that it was read with, whatever a connection has cached before.

use quire_tests::admin::quire_json;
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::stock;
use quire_tests::http::{ok, post};
use serde_json::{Value, json};

const USERS: &str = "CREATE TABLE users(id INTEGER PRIMARY KEY, nickname TEXT, password BLOB, city TEXT);
                     INSERT INTO users VALUES (1, 'ann', 'secret', 'Leeds')";

fn result(at: &str, route: &str, sql: &str) -> Value {
    post(at, &format!("/db/{route}&level=linearizable"), &json!([sql]).to_string()).json()["results"][0]
        .take()
}

/// Reads the one row of `users` in each way, and leaves those statements cached.
fn assert_users(at: &str, columns: &[&str], types: &[&str], row: Value) {
    let by_name = |values: Value| -> Value {
        columns.iter().copied().zip(values.as_array().unwrap().iter().cloned()).collect()
    };
    for (route, sql) in [
        ("query", "SELECT * FROM users WHERE id = ID"),
        ("request", "UPDATE users SET id = id WHERE id = ID RETURNING *"),
        ("request", "SELECT 1; SELECT * FROM users WHERE id = ID"),
    ] {
        // Each form has a text of its own, as only the first run after a change prepares a statement again.
        let run = |form, id: &str| result(at, &format!("{route}?{form}"), &sql.replace("ID", id));
        assert_eq!(run("", "1"), json!({ "columns": columns, "types": types, "values": [row] }), "{sql}");
        assert_eq!(run("", "2"), json!({ "columns": columns, "types": types }), "{sql}");
        let (types, row) = (by_name(json!(types)), by_name(row.clone()));
        assert_eq!(run("associative", "+1"), json!({ "types": types, "rows": [row] }), "{sql}");
        assert_eq!(run("associative", "+2"), json!({ "types": types, "rows": [] }), "{sql}");
    }
}

fn assert_original(at: &str) {
    let columns = ["id", "nickname", "password", "city"];
    assert_users(at, &columns, &["integer", "text", "blob", "text"], json!([1, "ann", "secret", "Leeds"]));
}

/// Even the first response after a change of the schema has the new column names.
#[test]
fn columns_follow_migrations_reverts_and_restores() {
    let archive = tempfile::tempdir().unwrap();
    let test = TestCluster::start(1, &["--archive", archive.path().to_str().unwrap()]);
    let (at, app) = (&test.node(1).http, test.open(1, "main"));
    app.execute_batch(USERS).unwrap();
    let before =
        post(at, "/db/execute?raft_index", r#"["CREATE TABLE other(x)"]"#).json()["raft_index"].take();
    assert_original(at);

    app.execute_batch("ALTER TABLE users DROP COLUMN nickname").unwrap();
    assert_users(
        at,
        &["id", "password", "city"],
        &["integer", "blob", "text"],
        json!([1, "secret", "Leeds"]),
    );
    app.execute_batch("ALTER TABLE users ADD COLUMN paid BOOLEAN DEFAULT 1").unwrap();
    let (columns, types) = (["id", "password", "city", "paid"], ["integer", "blob", "text", "boolean"]);
    assert_users(at, &columns, &types, json!([1, "secret", "Leeds", true]));
    let past = result(at, &format!("query?at={before}"), "SELECT * FROM users WHERE id = 1");
    assert_eq!(past["columns"], json!(["id", "nickname", "password", "city"]), "{past}");

    ok(at, &format!("/db/revert?at={before}"), "");
    assert_original(at);

    // A backup with another schema under the same schema cookie.
    let cookie: u32 = app.query_row("PRAGMA schema_version", [], |row| row.get(0)).unwrap();
    let file = test.dir.path().join("backup.db");
    let other = "CREATE TABLE users(age INT, id INT); INSERT INTO users VALUES (30, 1)";
    stock(&file, &format!("{other}; PRAGMA schema_version = {cookie}")).unwrap();
    quire_json(&["restore", file.to_str().unwrap(), "--db", "main", "--force", "--http-addr", at]);
    assert_users(at, &["age", "id"], &["int", "int"], json!([30, 1]));
}

/// SQLite doesn't check the schema when it runs such a statement, so a cached one would keep its first columns.
#[test]
fn a_query_that_reads_no_table_follows_the_schema() {
    let test = TestCluster::start(1, &[]);
    let (at, app) = (&test.node(1).http, test.open(1, "main"));
    for name in ["a", "b", "c"] {
        app.execute_batch(&format!(
            "DROP VIEW IF EXISTS v; CREATE VIEW v AS SELECT * FROM (SELECT 1 AS {name})"
        ))
        .unwrap();
        assert_eq!(result(at, "query?", "SELECT * FROM v")["columns"], json!([name]));
    }
}
