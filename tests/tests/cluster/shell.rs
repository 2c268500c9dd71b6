//! `quire shell` in pipes and at a terminal: on real nodes, across a failover, and against a mock of rqlite.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod https;
mod import;
mod transactions;

use quire_tests::cluster::{QUICK_ELECTIONS, TestCluster};
use quire_tests::programs;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};

/// The exit code and output of a shell.
#[derive(Debug)]
struct ShellOutput {
    status: i32,
    out: String,
    error: String,
}

fn command(address: &str, args: &[&str]) -> Command {
    let mut command = Command::new(&programs().quire);
    command.args(["shell", address]).args(args);
    for name in ["QUIRE_HTTP_ADDR", "QUIRE_USER", "QUIRE_PASSWORD", "QUIRE_CACERT"] {
        command.env_remove(name);
    }
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn shell(address: &str, args: &[&str], input: &str) -> ShellOutput {
    let mut child = command(address, args).spawn().unwrap();
    // It need not read to the end.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    let output = child.wait_with_output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    ShellOutput {
        status: output.status.code().unwrap(),
        out: text(output.stdout),
        error: text(output.stderr),
    }
}

/// Runs a shell that must succeed, and returns its stdout.
fn prints(address: &str, args: &[&str], input: &str) -> String {
    let ran = shell(address, args, input);
    assert_eq!((ran.status, &*ran.error), (0, ""), "{input}\n{ran:?}");
    ran.out
}

/// The HTTP addresses of the leader and a follower.
fn addresses(test: &TestCluster) -> (&str, &str) {
    let (leader, followers) = test.roles();
    (&test.node(leader).http, &test.node(followers[0]).http)
}

/// The word could also be a host or a database, and the shell must not exit with 0 without having run it.
#[test]
fn a_statement_of_one_word_runs_or_is_refused() {
    let test = TestCluster::start(1, &[]);
    let address = &test.node(test.leader()).http;
    prints(address, &[], "CREATE TABLE t AS SELECT zeroblob(100000);\nDROP TABLE t;\n");
    let ran = shell("VACUUM", &["--http-addr", address], "");
    assert!(ran.status != 0 && ran.error.contains("write 'VACUUM;'"), "{ran:?}");
    assert!(ran.error.contains("--db VACUUM"), "{ran:?}");
    assert_ne!(prints(address, &["PRAGMA freelist_count"], ""), "0\n");
    prints("VACUUM", &["--http-addr", address, "--db", "main"], "");
    assert_eq!(prints(address, &["PRAGMA freelist_count"], ""), "0\n");
    quire_tests::admin::quire_json(&["db", "create", "analyze", "--http-addr", address]);
    assert_eq!(prints("analyze", &["--http-addr", address], "SELECT 1;"), "1\n");
}

#[test]
fn statements_print_their_rows() {
    let test = TestCluster::start(2, &[]);
    let (address, other) = addresses(&test);
    let script = "CREATE TABLE t(id INTEGER PRIMARY KEY, name TEXT, data BLOB);\n\
        INSERT INTO t(name, data) VALUES('it''s; \"é\"', x'00ff'),\n  (NULL, NULL);\n\
        CREATE TRIGGER g AFTER DELETE ON t BEGIN\n  INSERT INTO t(name) VALUES('gone');\nEND;\n\
        SELECT * FROM t; -- done\nSELECT 'last'";
    assert_eq!(prints(other, &[], script), "1|it's; \"é\"|x'00ff'\n2||\nlast\n");
    let query = "SELECT id, name, data, 1.5 AS r FROM t ORDER BY id";
    let rows: Value = serde_json::from_str(&prints(address, &["--json", query], "")).unwrap();
    let expected = json!([{ "id": 1, "name": "it's; \"é\"", "data": "AP8=", "r": 1.5 },
        { "id": 2, "name": null, "data": null, "r": 1.5 }]);
    assert_eq!(rows, expected);
    let csv = prints(address, &["--csv", "--headers", "--nullvalue", "-", query], "");
    assert_eq!(csv, "id,name,data,r\n1,\"it's; \"\"é\"\"\",x'00ff',1.5\n2,-,-,1.5\n");
    // Values are exported as stored, regardless of the column's declared type.
    prints(address, &[], "CREATE TABLE day(d DATE);\nINSERT INTO day VALUES('2024-01-02');\n");
    assert_eq!(prints(address, &["--csv", "SELECT d FROM day"], ""), "2024-01-02\n");
    prints(address, &["DROP TABLE day;"], "");
    // No positional address: an argument that starts with a dot or contains spaces is a command.
    let mut command = Command::new(&programs().quire);
    let output = command.args(["shell", "--http-addr", address, "SELECT 1;", ".print two"]).output().unwrap();
    assert_eq!(String::from_utf8(output.stdout).unwrap(), "1\ntwo\n");
    let many = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c WHERE n<200000) SELECT n FROM c";
    assert_eq!(prints(address, &[many], "").lines().count(), 200_000);
}

#[test]
fn errors_name_their_line_and_set_the_exit_code() {
    let test = TestCluster::start(1, &[]);
    let address = &test.node(1).http;
    let script = "SELECT 1;\n\nSELECT nope;\n.nonsense\nSELECT 2;\n";
    let ran = shell(address, &[], script);
    assert_eq!((ran.status, &*ran.out), (1, "1\n2\n"), "{ran:?}");
    assert!(ran.error.contains("Error near line 3: no such column: nope"), "{ran:?}");
    assert!(ran.error.contains("Error near line 4: there is no command .nonsense"), "{ran:?}");
    let ran = shell(address, &["--bail"], script);
    assert_eq!((ran.status, &*ran.out), (1, "1\n"), "{ran:?}");
    let ran = shell(address, &["SELECT 1; .quit 7"], "");
    assert_eq!(ran.status, 1, "a dot command begins a line: {ran:?}");
    assert_eq!(shell(address, &[], "SELECT 1;\n.quit 7\nSELECT nope;").status, 7);
    let ran = shell(address, &["--db", "../x", "SELECT 1"], "");
    assert!(ran.status == 1 && ran.error.contains("can't name a database"), "{ran:?}");
    let ran = shell(address, &[], "SELECT 1;\n.read /dev/zero\nSELECT 2;\n");
    assert_eq!((ran.status, &*ran.out), (1, "1\n2\n"), "{ran:?}");
    assert!(
        ran.error.contains("near line 1 of /dev/zero: reading the input: a line has more than"),
        "{ran:?}"
    );
    // So does a statement of many lines, before the rest of the input is read.
    let unclosed = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&unclosed, format!("\nSELECT '{}", format!("{}\n", "x".repeat(1 << 20)).repeat(66)))
        .unwrap();
    let ran = shell(address, &[], &format!(".read {}\n", unclosed.path().display()));
    let why = "the statement has more than 64 MiB; is a closing ' missing?";
    assert!(ran.status == 1 && ran.error.contains("near line 2") && ran.error.contains(why), "{ran:?}");
    // The shell warns about settings and temporary tables that last for only one statement.
    let ran = shell(address, &[], "PRAGMA busy_timeout=5;\nCREATE TEMP TABLE gone(x);\n");
    let output_text =
        ["a setting lasts as long as its statement", "a temporary object lasts as long as its statement"];
    assert_eq!((ran.status, ran.error.lines().count()), (0, 2), "{ran:?}");
    assert!(output_text.iter().all(|output_text| ran.error.contains(output_text)), "{ran:?}");
    let unused = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let ran = shell(&unused, &["SELECT 1"], "");
    assert!(ran.status == 1 && ran.error.contains("is not responding"), "{ran:?}");
}

#[test]
fn transactions_span_statements_on_a_follower() {
    let test = TestCluster::start(2, &[]);
    let (_, address) = addresses(&test);
    let script = "CREATE TABLE x(a); BEGIN; INSERT INTO x VALUES(1); SELECT count(*) FROM x; ROLLBACK;\n\
        SELECT count(*) FROM x; BEGIN IMMEDIATE; INSERT INTO x VALUES(2); END; SELECT a FROM x;";
    assert_eq!(prints(address, &[], script), "1\n0\n2\n");
    let ran = shell(address, &[], "BEGIN;\nBEGIN;\n");
    assert!(
        ran.status == 1 && ran.error.contains("cannot start a transaction within a transaction"),
        "{ran:?}"
    );
    let ran = shell(address, &[], "BEGIN;\nINSERT INTO x VALUES(3);\n");
    assert_eq!(ran.status, 1);
    assert!(ran.error.contains("the open transaction is rolled back"), "{ran:?}");
    let ran = shell(address, &[], "COMMIT;\nROLLBACK; SELECT 'skipped';\nSELECT count(*) FROM x;");
    assert_eq!((ran.status, &*ran.out), (1, "1\n"), "{ran:?}");
    assert!(ran.error.contains("the rest of the line is skipped"), "{ran:?}");
    // A savepoint outside a transaction, or extra words after BEGIN or ROLLBACK, are errors, and the DELETE isn't committed.
    for (script, why) in [
        ("SAVEPOINT s;\nDELETE FROM x;\nROLLBACK TO s;", "savepoints only work inside a transaction"),
        ("BEGIN\nINSERT INTO x VALUES(4);\nDELETE FROM x;\nCOMMIT;", "syntax error"),
        ("BEGIN; ROLLBACK s;\nDELETE FROM x;\nROLLBACK;", "syntax error"),
    ] {
        let ran = shell(address, &[], script);
        assert!(ran.status == 1 && ran.error.contains(why), "{ran:?}");
        assert_eq!(prints(address, &[], "SELECT count(*) FROM x;"), "1\n");
    }
    // After SQLite rolls a transaction back, the script ends at its next write.
    let script = "CREATE TABLE u(a UNIQUE); INSERT INTO u VALUES(1);\nBEGIN; INSERT INTO u VALUES(2);\n\
        INSERT OR ROLLBACK INTO u VALUES(1);\nINSERT INTO u VALUES(3);\nCOMMIT;\nSELECT 'not reached';";
    let ran = shell(address, &[], script);
    assert_eq!((ran.status, &*ran.out), (1, ""), "{ran:?}");
    assert!(ran.error.contains("line 3: the transaction is lost"), "{ran:?}");
    assert!(
        ran.error.contains("line 4: not run") && ran.error.contains("after the error near line 3"),
        "{ran:?}"
    );
    assert_eq!(prints(address, &[], "SELECT count(*) FROM u;"), "1\n");
}

#[test]
fn dot_commands_describe_the_schema_and_the_cluster() {
    let test = TestCluster::start(3, &[]);
    let (address, other) = addresses(&test);
    let tables = "CREATE TABLE t(a); CREATE TABLE u(a UNIQUE); CREATE TABLE x(a);\n\
        INSERT INTO u VALUES(1); INSERT INTO x VALUES(2);";
    prints(address, &[], tables);
    assert_eq!(prints(address, &[".tables"], ""), "t\nu\nx\n");
    assert_eq!(prints(address, &[".tables x%", ".indexes u"], ""), "x\nsqlite_autoindex_u_1\n");
    assert_eq!(prints(address, &[".schema u"], ""), "CREATE TABLE u(a UNIQUE);\n");
    let nodes: Value = serde_json::from_str(&prints(other, &["--json", ".nodes"], "")).unwrap();
    assert_eq!(nodes.as_array().unwrap().len(), 3, "{nodes}");
    assert!(nodes.as_array().unwrap().iter().all(|node| node["reachable"] == true), "{nodes}");
    assert!(prints(other, &[".leader"], "").contains(address));
    assert!(prints(address, &[".ready"], "").contains("[+]leader ok"));
    let status: Value = serde_json::from_str(&prints(address, &[".status store.raft"], "")).unwrap();
    assert_eq!(status["state"], "Leader");
    assert!(serde_json::from_str::<Value>(&prints(address, &[".expvar"], "")).unwrap().is_object());
    let script = ".timer on\n.changes on\nINSERT INTO x VALUES(9);\n.timer off\n.changes off\n.level strong\n\
        .level\n.mode line\nSELECT 1 AS a;\n.show\n.timeout 5s\n.help mode\n";
    let out = prints(address, &[], script);
    assert!(out.contains("changes: 1   last_insert_rowid: 2\nRun Time: real "), "{out}");
    assert!(
        out.contains("strong\na = 1\n") && out.contains("mode: line") && out.contains(".mode [MODE"),
        "{out}"
    );
    let ran = shell(address, &[".level sometimes"], "");
    assert!(ran.status == 1 && ran.error.contains("there is no level sometimes"), "{ran:?}");
    // Another database can be used as soon as it has been created.
    let create =
        Command::new(&programs().quire).args(["db", "create", "shop", "--http-addr", address]).output();
    assert!(create.unwrap().status.success());
    let script =
        ".db shop\nCREATE TABLE s(a);\n.db\n.tables\n.db main\nSELECT count(*) FROM u;\n.mode json\n.dbs\n";
    let out = prints(address, &[], script);
    let (before, list) = out.split_once('[').unwrap();
    assert_eq!(before, "shop\ns\n1\n");
    let list: Value = serde_json::from_str(&format!("[{list}")).unwrap();
    assert_eq!(list.as_array().unwrap().len(), 2, "{list}");
    assert_eq!(prints(address, &["--db", "shop", ".tables"], ""), "s\n");
}

#[test]
fn dot_commands_read_and_write_files() {
    let test = TestCluster::start(2, &[]);
    let (_, address) = addresses(&test);
    prints(address, &[], "CREATE TABLE other(a); CREATE TABLE u(a UNIQUE); INSERT INTO u VALUES(1);");
    let path = |name: &str| test.dir.path().join(name).to_str().unwrap().to_owned();
    let (backup, dump, out, script) = (path("b.db"), path("d.sql"), path("o.txt"), path("s.sql"));
    let output_text = prints(address, &[&format!(".backup {backup}")], "");
    assert!(output_text.starts_with("main: ") && output_text.contains(&backup), "{output_text}");
    let ran = shell(address, &[&format!(".backup {backup}")], "");
    assert!(ran.status == 1 && ran.error.contains("--force"), "{ran:?}");
    let copy = rusqlite::Connection::open(&backup).unwrap();
    assert_eq!(copy.query_row("SELECT count(*) FROM u", [], |row| row.get::<_, i64>(0)).unwrap(), 1);
    drop(copy);
    prints(address, &[&format!(".dump {dump} u")], "");
    let printed = prints(address, &[".dump - u"], "");
    assert_eq!(std::fs::read_to_string(&dump).unwrap(), printed);
    assert!(printed.contains("CREATE TABLE u(a UNIQUE)"), "{printed}");

    let changed = "INSERT INTO u VALUES(77);\nSELECT count(*) FROM u;\n";
    std::fs::write(&script, format!("{changed}SELECT nope;\n")).unwrap();
    let ran = shell(address, &[], &format!(".output {out}\n.read {script}\n.output\nSELECT 'here';\n"));
    assert_eq!((ran.status, &*ran.out), (1, "here\n"), "{ran:?}");
    assert!(ran.error.contains(&format!("line 3 of {script}: no such column: nope")), "{ran:?}");
    assert_eq!(std::fs::read_to_string(&out).unwrap(), "2\n");

    let ran = shell(address, &[&format!(".restore {backup}")], "");
    assert!(ran.status == 1 && ran.error.contains("--force"), "{ran:?}");
    let script = format!("BEGIN;\n.restore --force {backup}\nROLLBACK;\n");
    let ran = shell(address, &[], &script);
    assert!(ran.status == 1 && ran.error.contains("a transaction is open"), "{ran:?}");
    let script = format!(".restore --force {backup}\nSELECT count(*) FROM u;\n");
    assert!(prints(address, &[], &script).ends_with("\n1\n"));
}

#[test]
fn a_closed_pipe_ends_the_shell_quietly() {
    let test = TestCluster::start(1, &[]);
    let address = &test.node(1).http;
    let endless = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c) SELECT n FROM c";
    let line = format!("'{}' shell {address} '{endless}' | head -n 2", programs().quire.display());
    let output = Command::new("sh").args(["-c", &line]).output().unwrap();
    assert_eq!(String::from_utf8(output.stdout).unwrap(), "1\n2\n");
    assert_eq!(String::from_utf8(output.stderr).unwrap(), "");
}

#[test]
fn the_shell_works_at_a_terminal() {
    let test = TestCluster::start(1, &[]);
    let (address, dir) = (&test.node(1).http, test.dir.path());
    let mut command = Command::new("python3");
    command.args(["-c", include_str!("../../src/shell_pty.py")]).arg(&programs().quire).arg(address).arg(dir);
    let output = command.stdin(Stdio::null()).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
}

/// A running shell with piped input and output.
struct Session {
    child: Child,
    out: BufReader<std::process::ChildStdout>,
}

impl Session {
    fn send(&mut self, text: &str) {
        self.child.stdin.as_mut().unwrap().write_all(text.as_bytes()).unwrap();
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.out.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }
}

#[test]
fn a_shell_fails_over_when_the_leader_dies() {
    let mut test = TestCluster::start(3, &[QUICK_ELECTIONS]);
    let leader = test.leader();
    let address = &test.node(leader).http;
    prints(address, &["CREATE TABLE x(a)"], "");
    let connect = || {
        let mut child = command(address, &[]).spawn().unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        Session { child, out }
    };
    let (mut plain, mut open) = (connect(), connect());
    // When it prints the second line, it knows the other nodes.
    plain.send("SELECT 'first';\n.print known\n");
    assert_eq!((plain.read_line(), plain.read_line()), ("first".into(), "known".into()));
    open.send("BEGIN;\nINSERT INTO x VALUES('lost');\nSELECT 'open';\n");
    assert_eq!(open.read_line(), "open");
    test.kill(leader);
    // Starts with a read: a write on the broken connection would have an unknown outcome.
    plain.send("SELECT 'second';\nINSERT INTO x VALUES('kept');\nSELECT count(*) FROM x WHERE a='kept';\n");
    assert_eq!((plain.read_line(), plain.read_line()), ("second".into(), "1".into()));
    open.send("INSERT INTO x VALUES('lost');\nSELECT 'not run';\nROLLBACK;\n");
    open.send("SELECT count(*) FROM x WHERE a = 'lost';\n");
    assert_eq!(open.read_line(), "0");
    for (session, status, expected) in
        [(plain, 0, vec!["now at"]), (open, 1, vec!["line 4: the transaction is lost", "line 5: not run"])]
    {
        let output = session.child.wait_with_output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(status), "{error}");
        assert!(expected.iter().all(|text| error.contains(text)), "{error}");
    }
}

/// Starts a mock of rqlite, which has neither `/tx` nor multiple databases.
fn rqlite() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || listener.incoming().for_each(|stream| respond(stream.unwrap())));
    address
}

fn respond(mut stream: TcpStream) {
    let mut input = BufReader::new(stream.try_clone().unwrap());
    let (mut head, mut length) = (String::new(), 0);
    loop {
        let mut line = String::new();
        if input.read_line(&mut line).unwrap_or(0) <= 2 {
            break;
        }
        if let Some(text) = line.to_lowercase().strip_prefix("content-length:") {
            length = text.trim().parse().unwrap();
        }
        head += &line;
    }
    let mut body = vec![0; length];
    input.read_exact(&mut body).unwrap();
    let body = String::from_utf8(body).unwrap();
    let (status, response) = match head.split([' ', '?']).nth(1).unwrap() {
        "/db/request" if body.contains("nope") => (200, r#"{"results":[{"error":"no such column: nope"}]}"#),
        "/db/request" if body.contains("INSERT") => {
            (200, r#"{"results":[{"last_insert_id":5,"rows_affected":1}]}"#)
        }
        "/db/request" => {
            (200, r#"{"results":[{"columns":["a","b"],"types":["integer","blob"],"values":[[1,[0,255]]]}]}"#)
        }
        "/readyz" => (200, "[+]node ok"),
        "/nodes" => (200, r#"{"nodes":[]}"#),
        _ => (404, "404 page not found"),
    };
    let head = format!("HTTP/1.1 {status} x\r\nX-Rqlite-Version: v8.36.5\r\nConnection: close\r\n");
    let _ = write!(stream, "{head}Content-Length: {}\r\n\r\n{response}", response.len());
}

#[test]
fn the_shell_works_with_rqlite() {
    let address = rqlite();
    assert_eq!(prints(&address, &["--json", "SELECT * FROM t"], ""), "[{\"a\":1,\"b\":\"AP8=\"}]\n");
    let out = prints(&address, &[], ".changes on\nINSERT INTO t VALUES(1, x'00ff');\n");
    assert_eq!(out, "changes: 1   last_insert_rowid: 5\n");
    for (input, why) in [
        ("SELECT nope;", "no such column: nope"),
        ("BEGIN;", "BEGIN: rqlite v8.36.5 has no transactions over several statements"),
        (".db shop", ".db: only Quire's nodes can do that, and this is rqlite v8.36.5"),
        (".dbs", "only Quire's nodes can do that"),
        (".restore x.db", "confirm with --force"),
        (".expvar", "404 page not found"),
    ] {
        let ran = shell(&address, &[], input);
        assert!(ran.status == 1 && ran.error.contains(why), "{input}: {ran:?}");
    }
    let ran = shell(&address, &["--db", "shop", "INSERT INTO t VALUES(1)"], "");
    assert!(ran.status == 1 && ran.error.contains("database shop: only Quire's"), "{ran:?}");
}
