//! A database whose app has replaced `NOCASE`, as sqlean and ICU do, on a node that hasn't.
#![allow(clippy::unwrap_used, reason = "tests")]

use quire_tests::admin::{quire, quire_fails};
use quire_tests::archive::location;
use quire_tests::cluster::TestCluster;
use quire_tests::http::post;
use rusqlite::Connection;
use serde_json::json;

const USERS: &str = "CREATE TABLE users(name TEXT COLLATE NOCASE PRIMARY KEY) WITHOUT ROWID;
    INSERT INTO users VALUES ('ann'), ('éa'), ('Éb')";

fn open_as_app(path: &str) -> Connection {
    let db = Connection::open(path).unwrap();
    db.create_collation("NOCASE", |a, b| a.to_lowercase().cmp(&b.to_lowercase())).unwrap();
    db
}

#[test]
fn no_command_sorts_the_apps_keys_by_the_nodes_collation() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let test = TestCluster::start(1, &["--archive", &location(path("archive"))]);
    let address = test.node(1).http.as_str();
    let options = ["--db", "app", "--http-addr", address];
    let succeed = |arguments: &[&str]| {
        let output = quire(&[arguments, &options].concat());
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    };
    let refuse = |arguments: &[&str]| {
        let error = quire_fails(&[arguments, &options].concat());
        let has_cause = error.contains("doesn't compare text");
        assert!(has_cause && error.contains("the primary key of users"), "{arguments:?}: {error}");
    };
    open_as_app(&path("app.db")).execute_batch(USERS).unwrap();
    succeed(&["restore", &path("app.db")]);
    open_as_app(&path("small.db")).execute_batch(&format!("PRAGMA page_size = 1024; {USERS}")).unwrap();
    refuse(&["restore", &path("small.db"), "--force"]);
    refuse(&["backup", &path("vacuumed.db"), "--vacuum"]);
    succeed(&["backup", &path("app.sql"), "--format", "sql"]);
    refuse(&["restore", &path("app.sql"), "--force"]);
    open_as_app(&path("loaded.db"))
        .execute_batch(&std::fs::read_to_string(path("app.sql")).unwrap())
        .unwrap();
    succeed(&["restore", &path("loaded.db"), "--force"]);

    let deleted = post(address, "/db/execute?db=app&raft_index", &json!(["DELETE FROM users"]).to_string());
    let index = deleted.json()["raft_index"].as_u64().unwrap();
    let (mistake, before) = (index.to_string(), (index - 1).to_string());
    refuse(&["undo", &mistake, "--yes", "--skip-checks"]);
    succeed(&["backup", &path("earlier.sql"), "--format", "sql", "--at", &before]);
    refuse(&["restore", &path("earlier.sql"), "--force"]);
    refuse(&["db", "revert", "--table", "users", "--at", &before, "--yes"]);
    let count = post(address, "/db/query?db=app", &json!(["SELECT count(*) FROM users"]).to_string());
    assert_eq!(count.json()["results"][0]["values"], json!([[0]]));

    succeed(&["db", "revert", "--at", &before, "--yes"]);
    succeed(&["backup", &path("backup.db")]);
    let check = "SELECT count(*), (SELECT * FROM pragma_integrity_check) FROM users";
    let found = open_as_app(&path("backup.db")).query_row(check, [], |row| row.try_into());
    assert_eq!(found, Ok((3, "ok".to_owned())));
}
