//! Undo of the changes between two points in time: the affected rows are restored, and all other changes are kept.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_raft::rng::{Rng, seed};
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::archive::location;
use quire_tests::cluster::TestCluster;
use quire_tests::http::{get, post};
use serde_json::{Value, json};

/// A node with an archive.
struct Undoing {
    test: TestCluster,
    archive: tempfile::TempDir,
}

impl Undoing {
    fn start() -> Undoing {
        let archive = tempfile::tempdir().unwrap();
        let test = TestCluster::start(1, &["--archive", &location(archive.path().display())]);
        Undoing { test, archive }
    }

    fn address(&self) -> &str {
        &self.test.node(1).http
    }

    /// Runs statements as one transaction, and returns its entry; 0 if it has changed nothing.
    fn write(&self, statements: &[&str]) -> u64 {
        let response = post(
            self.address(),
            "/db/execute?transaction&raft_index&timeout=20s",
            &json!(statements).to_string(),
        );
        assert!(response.is_done(), "{statements:?}: {response:?}");
        response.json()["raft_index"].as_u64().unwrap_or_default()
    }

    fn read(&self, sql: &str) -> Value {
        let response = post(self.address(), "/db/query?exact", &json!([sql]).to_string());
        assert!(response.is_done(), "{sql}: {response:?}");
        response.json()["results"][0]["values"].take()
    }

    /// Requests an undo. Returns `table: rows kept` for each table, or the error.
    fn undo(&self, query: &str) -> Result<Vec<String>, String> {
        let response = post(self.address(), &format!("/db/revert/rows?{query}"), "");
        let json = response.json();
        if response.status != 200 {
            return Err(json["error"].as_str().unwrap().to_owned());
        }
        let reported = |table: &Value| {
            format!("{}: {} {}", table["table"].as_str().unwrap(), table["rows"], table["kept"])
        };
        Ok(json["tables"].as_array().unwrap().iter().map(reported).collect())
    }
}

#[test]
fn a_deletion_is_undone_and_later_changes_are_kept() {
    let undoing = Undoing::start();
    let (write, read) = (|sql: &[&str]| undoing.write(sql), |sql: &str| undoing.read(sql));
    write(&[
        "CREATE TABLE goods(id INTEGER PRIMARY KEY, name TEXT UNIQUE, stock)",
        "CREATE TABLE sales(good REFERENCES goods, day TEXT)",
        "CREATE TABLE gone(name)",
        "CREATE TRIGGER notes AFTER DELETE ON goods BEGIN INSERT INTO gone VALUES (OLD.name); END",
        "INSERT INTO goods VALUES (1, 'tea', 1.0), (2, 'milk', x'00ff'), (3, 'salt', 9007199254740993)",
        "INSERT INTO sales VALUES (1, 'mon'), (2, 'tue')",
    ]);
    // Dangling references may predate the undo, as foreign keys are off.
    write(&["INSERT INTO sales VALUES (77, 'sun')"]);
    let all = write(&["DELETE FROM sales"]);
    assert_eq!(undoing.undo(&format!("from={}&to={all}", all - 1)), Ok(vec!["sales: 3 0".into()]));
    write(&["DELETE FROM sales WHERE good = 77"]);
    let was = read("SELECT *, typeof(stock) FROM goods");
    let gone = write(&["DELETE FROM goods"]);
    write(&["INSERT INTO goods VALUES (9, 'rice', 7)", "UPDATE sales SET day = 'wed' WHERE good = 1"]);

    let range = format!("from={}&to={gone}", gone - 1);
    let wanted = Ok(vec!["gone: 3 0".to_owned(), "goods: 3 0".into()]);
    assert_eq!(undoing.undo(&format!("{range}&preview")), wanted);
    assert_eq!(read("SELECT count(*) FROM goods"), json!([[1]]));
    assert_eq!(undoing.undo(&range), wanted);
    assert_eq!(read("SELECT *, typeof(stock) FROM goods WHERE id < 9"), was);
    // No trigger has fired, and the later transaction is still there.
    assert_eq!(read("SELECT count(*) FROM gone"), json!([[0]]));
    assert_eq!(read("SELECT day FROM sales"), json!([["wed"], ["tue"]]));
    // A repeated undo changes nothing.
    let again = post(undoing.address(), &format!("/db/revert/rows?{range}"), "").json();
    assert_eq!((&again["changes"], &again["commit"]), (&json!(false), &Value::Null), "{again}");
    assert_eq!(undoing.undo(&range), Ok(vec!["gone: 0 3".into(), "goods: 0 3".into()]));

    // Two rows exchange a unique value; one of them is changed again.
    let before = read("SELECT max(id) FROM goods");
    let swapped = write(&[
        "UPDATE goods SET name = 'x' WHERE id = 1",
        "UPDATE goods SET name = 'tea' WHERE id = 2",
        "UPDATE goods SET name = 'milk' WHERE id = 1",
        "UPDATE goods SET stock = 0 WHERE id = 3",
    ]);
    write(&["UPDATE goods SET stock = 5 WHERE id = 3"]);
    let range = format!("from={}&to={swapped}", swapped - 1);
    let diff = get(undoing.address(), &format!("/db/diff?paired&{range}&key=1")).json();
    let rows = json!([{ "key": ["1"], "was": ["1", "'tea'", "1.0"], "is": ["1", "'milk'", "1.0"] }]);
    assert_eq!(
        (&diff["differences"][0]["rows"], &diff["differences"][0]["updated"]),
        (&rows, &json!(1)),
        "{diff}"
    );
    assert_eq!(undoing.undo(&range), Ok(vec!["goods: 2 1".into()]));
    assert_eq!(read("SELECT name FROM goods WHERE id < 4"), json!([["tea"], ["milk"], ["salt"]]));
    assert_eq!(
        (read("SELECT stock FROM goods WHERE id = 3"), read("SELECT max(id) FROM goods")),
        (json!([[5]]), before)
    );

    // An undo that would leave dangling references is refused.
    let sold = write(&["INSERT INTO goods VALUES (10, 'oil', 1)"]);
    write(&["INSERT INTO sales VALUES (10, 'thu')"]);
    let why = undoing.undo(&format!("from={}&to={sold}", sold - 1)).unwrap_err();
    assert!(why.contains("rows of sales would violate a foreign key"), "{why}");
    assert_eq!(undoing.undo(&format!("from={}&to={sold}&force", sold - 1)), Ok(vec!["goods: 1 0".into()]));

    // A dropped table is restored. An altered table is refused, unless the filter excludes it.
    let dropped = write(&["DROP TABLE sales"]);
    assert_eq!(undoing.undo(&format!("from={}&to={dropped}", dropped - 1)), Ok(vec!["sales: 3 0".into()]));
    let altered = write(&["ALTER TABLE goods ADD COLUMN price", "DELETE FROM sales"]);
    let range = format!("from={}&to={altered}", altered - 1);
    let why = undoing.undo(&range).unwrap_err();
    assert!(why.contains("goods was altered by the commits to undo"), "{why}");
    assert_eq!(undoing.undo(&format!("{range}&tables=sales")), Ok(vec!["sales: 3 0".into()]));

    // The last transactions, without their rows.
    let last = get(undoing.address(), "/db/changes?last=2&to=now&counts").body;
    let lines: Vec<Value> = last.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(lines.len(), 3, "{last}");
    assert!(
        lines[0]["index"] == altered && lines[2]["from"].as_u64().is_some_and(|from| from < altered),
        "{last}"
    );
    let goods = json!({ "table": "goods", "schema": "altered", "inserted": 0, "updated": 0, "deleted": 0 });
    let sales = json!({ "table": "sales", "inserted": 0, "updated": 0, "deleted": 3 });
    assert_eq!(lines[0]["tables"], json!([goods, sales]));
    let all = get(undoing.address(), "/db/changes?last=1000&to=now&counts").body;
    assert!(all.lines().next().unwrap().contains("\"schema\":\"created\""), "{all}");
}

/// The full-text index and the counter must match the table after the undo, even if they have been changed since.
#[test]
fn trigger_effects_are_undone_with_and_without_a_table_filter() {
    let undoing = Undoing::start();
    let (write, read) = (|sql: &[&str]| undoing.write(sql), |sql: &str| undoing.read(sql));
    write(&[
        "CREATE TABLE notes(id INTEGER PRIMARY KEY, body TEXT)",
        "CREATE VIRTUAL TABLE words USING fts5(body, content=notes, content_rowid=id)",
        "CREATE TABLE total(n)",
        "INSERT INTO total VALUES (0)",
        "CREATE TRIGGER i AFTER INSERT ON notes BEGIN
            INSERT INTO words(rowid, body) VALUES (NEW.id, NEW.body); UPDATE total SET n = n + 1; END",
        "CREATE TRIGGER d AFTER DELETE ON notes BEGIN
            INSERT INTO words(words, rowid, body) VALUES ('delete', OLD.id, OLD.body); UPDATE total SET n = n - 1; END",
        "CREATE TRIGGER u AFTER UPDATE ON notes BEGIN
            INSERT INTO words(words, rowid, body) VALUES ('delete', OLD.id, OLD.body);
            INSERT INTO words(rowid, body) VALUES (NEW.id, NEW.body); END",
        "INSERT INTO notes VALUES (1, 'green tea'), (2, 'black tea'), (3, 'milk')",
    ]);
    let state = || {
        write(&["INSERT INTO words(words) VALUES ('integrity-check')"]);
        let found = read("SELECT group_concat(rowid) FROM words WHERE words MATCH 'tea'")[0][0].take();
        (found, read("SELECT n FROM total")[0][0].take())
    };
    for tables in ["", "&tables=notes"] {
        let changed =
            write(&["DELETE FROM notes WHERE id = 1", "UPDATE notes SET body = 'water' WHERE id = 2"]);
        write(&[
            "INSERT INTO notes(body) VALUES ('white tea')",
            "DELETE FROM notes WHERE body = 'white tea'",
        ]);
        assert_eq!(state(), (Value::Null, json!(2)));
        let undone = undoing.undo(&format!("from={}&to={changed}{tables}", changed - 1)).unwrap();
        assert!(undone.contains(&"notes: 2 0".to_owned()), "{undone:?}");
        assert_eq!(state(), (json!("1,2"), json!(3)), "{tables}");
    }
}

/// Random changes to all kinds of tables.
#[test]
fn changes_since_a_point_in_time_can_be_undone() {
    let undoing = Undoing::start();
    let mut rng = Rng::new(seed());
    undoing.write(&[
        "CREATE TABLE a(id INTEGER PRIMARY KEY, v)",
        "CREATE TABLE b(v, w)",
        "CREATE TABLE c(k TEXT PRIMARY KEY COLLATE NOCASE, v REAL)",
        "CREATE TABLE d(k, l, v, PRIMARY KEY(l DESC, k)) WITHOUT ROWID",
        "CREATE TABLE e(v UNIQUE, g AS (v || '!') STORED, h AS (v) VIRTUAL)",
        "CREATE VIRTUAL TABLE f USING fts5(v)",
    ]);
    for round in 0..12 {
        let before = undoing.write(&["INSERT INTO b VALUES (NULL, 'round')"]);
        for _ in 0..rng.below(4) + 1 {
            let n = rng.below(30);
            let statements = [
                format!("INSERT OR REPLACE INTO a VALUES ({n}, randomblob({}))", n * 200),
                format!("DELETE FROM a WHERE id < {n}"),
                format!("INSERT INTO b VALUES ({n}, 'Ä'), ({n}, 1.5)"),
                format!("DELETE FROM b WHERE v = {n}"),
                "UPDATE b SET w = w || 1".into(),
                format!("INSERT OR REPLACE INTO c VALUES ('k{n}', {n}), ('K{}', NULL)", n + 1),
                format!("UPDATE OR REPLACE c SET k = upper(k) WHERE v > {n}"),
                format!("INSERT OR REPLACE INTO d VALUES ({n}, 'l', {round}), (x'00', {n}, NULL)"),
                format!("DELETE FROM d WHERE k > {n}"),
                format!("INSERT OR REPLACE INTO e VALUES ({n}), ('{n}')"),
                format!("DELETE FROM e WHERE v = {n}"),
                format!("INSERT INTO f VALUES ('word{n} tea')"),
                format!("DELETE FROM f WHERE rowid = {n}"),
            ];
            let chosen: Vec<&str> =
                (0..6).map(|_| statements[rng.below(statements.len() as u64) as usize].as_str()).collect();
            undoing.write(&chosen);
        }
        let undone = undoing.undo(&format!("from={before}")).unwrap();
        assert!(undone.iter().all(|table| table.ends_with(" 0")), "round {round}: {undone:?}");
        let diff = get(undoing.address(), &format!("/db/diff?from={before}")).json();
        assert_eq!(diff["differences"], json!([]), "round {round}");
        let words = undoing.read("SELECT count(*) FROM f WHERE f MATCH 'tea'");
        assert_eq!(words, undoing.read("SELECT count(*) FROM f"), "round {round}");
        undoing.write(&["INSERT INTO f(f) VALUES ('integrity-check')"]);
        // Leaves some rows for the next round.
        undoing.write(&[
            "INSERT OR IGNORE INTO e VALUES (1), (2)",
            "INSERT INTO f VALUES ('tea')",
            "INSERT INTO b VALUES (1, 2)",
        ]);
    }
}

/// `ON CONFLICT REPLACE` must not overwrite a later row, and `IGNORE` must not hide the conflict.
#[test]
fn undo_does_not_obey_a_tables_conflict_clauses() {
    let undoing = Undoing::start();
    for (table, clause) in [("a", "REPLACE"), ("b", "IGNORE")] {
        let create = format!(
            "CREATE TABLE {table}(id INTEGER PRIMARY KEY ON CONFLICT {clause}, key UNIQUE ON CONFLICT {clause})"
        );
        undoing.write(&[&create, &format!("INSERT INTO {table} VALUES (1, 'x'), (2, 'y')")]);
        let [first, second] =
            [1, 2].map(|id| undoing.write(&[&format!("DELETE FROM {table} WHERE id = {id}")]));
        undoing.write(&[&format!("INSERT INTO {table} VALUES (3, 'x'), (2, 'later')")]);
        let refused = undoing.undo(&format!("from={}&to={first}", first - 1)).unwrap_err();
        assert!(refused.contains("a later row has"), "{refused}");
        assert_eq!(
            undoing.undo(&format!("from={}&to={second}", second - 1)),
            Ok(vec![format!("{table}: 0 1")])
        );
        assert_eq!(
            undoing.read(&format!("SELECT * FROM {table} ORDER BY id")),
            json!([[2, "later"], [3, "x"]])
        );
    }
}

/// A new user with the id of a deleted one must not get the deleted user's notes.
#[test]
fn undo_does_not_attach_rows_to_a_reused_parent_key() {
    let undoing = Undoing::start();
    undoing.write(&[
        "CREATE TABLE users(id INTEGER PRIMARY KEY, name)",
        "CREATE TABLE notes(user REFERENCES users, text)",
        "INSERT INTO users VALUES (1, 'ann'), (2, 'bob')",
        "INSERT INTO notes VALUES (1, 'private')",
    ]);
    let deleted = undoing.write(&["DELETE FROM notes", "DELETE FROM users"]);
    let undo = || undoing.undo(&format!("from={}&to={deleted}", deleted - 1));
    undoing.write(&["INSERT INTO users(name) VALUES ('eve')"]);
    assert!(undo().unwrap_err().contains("as its key 1 has been reused"));
    let only_notes = format!("/db/revert/rows?from={}&to={deleted}&tables=notes", deleted - 1);
    let refusal = post(undoing.address(), &only_notes, "").json();
    assert_eq!((&refusal["code"], &refusal["can_force"]), (&json!("foreign_key"), &json!(true)), "{refusal}");
    // No row referred to the other reused key.
    undoing.write(&["UPDATE users SET id = 2"]);
    let preview = format!("/db/revert/rows?from={}&to={deleted}&preview", deleted - 1);
    let skipped = json!([{ "key": ["2"], "reason": "a later row has its key" }]);
    assert_eq!(post(undoing.address(), &preview, "").json()["tables"][1]["skipped"], skipped);
    assert_eq!(undo(), Ok(vec!["notes: 1 0".into(), "users: 1 1".into()]));

    // The history shows that this parent is still the same row.
    let deleted = undoing.write(&["DELETE FROM notes"]);
    undoing.write(&["UPDATE users SET name = 'anne' WHERE id = 1"]);
    assert_eq!(undoing.undo(&format!("from={}&to={deleted}", deleted - 1)), Ok(vec!["notes: 1 0".into()]));
}

/// The full-text index matches the reverted table. A revert that would break an index or a foreign key is refused.
#[test]
fn a_reverted_table_keeps_its_indexes_and_references_intact() {
    let undoing = Undoing::start();
    let before = undoing.write(&[
        "CREATE TABLE posts(id INTEGER PRIMARY KEY, body)",
        "CREATE VIRTUAL TABLE search USING fts5(body, content = 'posts', content_rowid = 'id')",
        "CREATE TRIGGER added AFTER INSERT ON posts BEGIN INSERT INTO search(rowid, body) VALUES (NEW.id, NEW.body); END",
        "CREATE TRIGGER removed AFTER DELETE ON posts BEGIN \
         INSERT INTO search(search, rowid, body) VALUES ('delete', OLD.id, OLD.body); END",
        "CREATE TABLE mail(body)",
        "CREATE VIRTUAL TABLE copies USING fts5(body)",
        "CREATE TRIGGER copied AFTER INSERT ON mail BEGIN INSERT INTO copies VALUES (NEW.body); END",
        "CREATE TABLE tags(id INTEGER PRIMARY KEY)",
        "CREATE TABLE tagged(tag PRIMARY KEY REFERENCES tags) WITHOUT ROWID",
        "INSERT INTO posts VALUES (1, 'green tea')",
        "INSERT INTO tagged VALUES (77)",
    ]);
    undoing.write(&["DELETE FROM posts", "INSERT INTO tags VALUES (1)", "INSERT INTO tagged VALUES (1)"]);
    let revert =
        |table: &str| post(undoing.address(), &format!("/db/revert/tables?at={before}&tables={table}"), "");
    let preview = post(undoing.address(), &format!("/db/revert/tables/preview?at={before}&tables=posts"), "");
    assert_eq!(preview.json()["notes"], json!(["The full-text index search is rebuilt."]));
    assert_eq!(undoing.read("SELECT count(*) FROM posts"), json!([[0]]));
    assert_eq!(revert("posts").status, 200);
    assert_eq!(undoing.read("SELECT rowid FROM search('tea')"), json!([[1]]));
    undoing.write(&["INSERT INTO search(search, rank) VALUES ('integrity-check', 1)", "DELETE FROM posts"]);
    assert!(revert("mail").body.contains("maintain the virtual table copies"));
    // An existing orphan must not mask the new one.
    assert!(revert("tags").body.contains("rows of tagged would violate a foreign key (1)"));
}

/// A large update must not be taken for deletions and insertions, whose undo would revive a row that is deleted later.
#[test]
fn the_undo_of_a_large_update_revives_no_row() {
    let undoing = Undoing::start();
    undoing.write(&[
        "CREATE TABLE files(name TEXT PRIMARY KEY, version, data)",
        "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 400) \
         INSERT INTO files SELECT 'f' || i, 1, zeroblob(100000) FROM n",
    ]);
    let updated = undoing.write(&["UPDATE files SET version = 2"]);
    undoing.write(&["DELETE FROM files WHERE name = 'f7'"]);
    assert_eq!(undoing.undo(&format!("from={}&to={updated}", updated - 1)), Ok(vec!["files: 399 1".into()]));
    assert_eq!(undoing.read("SELECT count(*), max(version) FROM files"), json!([[399, 1]]));
}

/// With `--archive`, the file is the output of a restore. `QUIRE_ARCHIVE` alone must not make the command overwrite it.
#[test]
fn the_environment_does_not_turn_a_backup_into_the_output() {
    let undoing = Undoing::start();
    undoing.write(&["CREATE TABLE t(a)"]);
    let backup = undoing.test.dir.path().join("night.db");
    rusqlite::Connection::open(&backup).unwrap().execute_batch("CREATE TABLE saved(a)").unwrap();
    let saved = std::fs::read(&backup).unwrap();
    let restore = |arguments: &[&str]| {
        let mut command = std::process::Command::new(&quire_tests::programs().quire);
        command.arg("restore").arg(&backup).args(arguments).args(["--http-addr", undoing.address()]);
        command.env("QUIRE_ARCHIVE", undoing.archive.path()).output().unwrap()
    };
    let refused = restore(&["--force"]);
    assert!(
        !refused.status.success()
            && String::from_utf8_lossy(&refused.stderr).contains("env -u QUIRE_ARCHIVE")
    );
    assert!(restore(&["--db", "loaded"]).status.success());
    assert_eq!(std::fs::read(&backup).unwrap(), saved);
    assert!(post(undoing.address(), "/db/query?db=loaded", r#"["SELECT a FROM saved"]"#).is_done());
}

/// Undoing one client's `DELETE` also removes the rows that other clients have written in the same commit.
#[test]
fn a_commit_of_several_requests_needs_a_confirmation() {
    let undoing = Undoing::start();
    let address = undoing.address();
    let created = undoing.write(&["CREATE TABLE orders(item)", "CREATE TABLE users(id INTEGER PRIMARY KEY)"]);
    undoing.write(&["INSERT INTO users VALUES (1), (2)"]);
    // While an app has the lock, the queue takes only one batch. So the deletion shares its commit with an order.
    let app = undoing.test.open(1, "main");
    app.execute_batch("BEGIN IMMEDIATE").unwrap();
    for sql in ["INSERT INTO orders VALUES (1)", "DELETE FROM users", "INSERT INTO orders VALUES (2)"] {
        assert_eq!(post(address, "/db/execute?queue", &json!([sql]).to_string()).status, 200);
    }
    app.execute_batch("ROLLBACK").unwrap();
    let counts = || undoing.read("SELECT (SELECT count(*) FROM users), count(*) FROM orders");
    undoing.test.wait("the queued writes", || counts() == json!([[0, 2]]));
    // This also waits until the archive has the commit.
    let changes = get(address, &format!("/db/changes?from={created}&to=now"));
    let line = changes.body.lines().find(|line| line.contains("DELETE")).unwrap();
    let index = serde_json::from_str::<Value>(line).unwrap()["index"].to_string();

    let undo = ["undo", &index, "--http-addr", address];
    let refusal = quire_fails(&undo);
    assert!(
        refusal.contains("HTTP requests") && refusal.contains("in orders") && refusal.contains("--yes"),
        "{refusal}"
    );
    assert_eq!(counts(), json!([[0, 2]]));
    quire(&[&undo[..], &["--table", "users", "--key", "1"]].concat());
    assert_eq!(counts(), json!([[1, 2]]));
    undoing.write(&["DELETE FROM users"]);
    assert!(quire_json(&[&undo[..], &["--yes"]].concat())["notes"].to_string().contains("HTTP requests"));
    assert!(counts()[0][0] == 2 && counts()[0][1] != 2);
}

#[test]
fn the_user_version_is_restored_with_the_schema_that_it_describes() {
    let undoing = Undoing::start();
    let undo = |index: u64| {
        post(undoing.address(), &format!("/db/revert/rows?from={}&to={index}", index - 1), "").json()
    };
    undoing.write(&["CREATE TABLE t(x)", "PRAGMA user_version = 1"]);
    undo(undoing.write(&["DROP TABLE t", "PRAGMA user_version = 2", "PRAGMA application_id = 7"]));
    let header = || undoing.read("SELECT * FROM pragma_user_version, pragma_application_id");
    assert_eq!(header(), json!([[1, 0]]));
    let notes = undo(undoing.write(&["CREATE TABLE u(x)", "PRAGMA user_version = 2"]))["notes"].to_string();
    assert!(notes.contains("user_version, which changed from 1 to 2, stays 2"), "{notes}");
    assert_eq!(header(), json!([[2, 0]]));
}

/// `--table a,b` means the table "a,b" if there is one, and otherwise the tables a and b.
#[test]
fn a_table_name_may_have_a_comma() {
    let undoing = Undoing::start();
    let each = |sql: &str| ["a", "b", "\"a,b\""].map(|table| sql.replace('T', table)).join(";");
    undoing.write(&[&each("create table T(id integer primary key); insert into T values (1)")]);
    let index = undoing.write(&[&each("delete from T")]).to_string();
    let counts =
        || undoing.read("SELECT (SELECT count(*) FROM a), (SELECT count(*) FROM b), count(*) FROM \"a,b\"");
    quire(&["undo", &index, "--table", "a,b", "--http-addr", undoing.address()]);
    assert_eq!(counts(), json!([[0, 0, 1]]));
    quire(&["undo", &index, "--table", "b,a", "--http-addr", undoing.address()]);
    assert_eq!(counts(), json!([[1, 1, 1]]));
}
