//! Safety of the command line: it picks the right database, never overwrites its input, prompts before destructive
//! actions, and helps to find and undo a commit.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::cluster::TestCluster;
use quire_tests::http::{get, post};
use quire_tests::programs;
use quire_tests::terminal::Terminal;
use serde_json::{Value, json};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};

const CONFIRM_PROMPT: &str = "Continue? [y/N] ";
const CTRL_C: &str = "\x03";

/// A node with an archive, and a user in a directory two hours east of UTC.
struct User {
    test: TestCluster,
    archive: tempfile::TempDir,
}

impl User {
    fn new() -> User {
        let archive = tempfile::tempdir().unwrap();
        User { test: TestCluster::start(1, &[&format!("--archive {}", archive.path().display())]), archive }
    }

    /// With the database `app`, whose table `t` has 300 rows.
    fn with_app() -> User {
        let user = User::new();
        user.ok("db create app");
        user.write("CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
        user.write("WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 300) INSERT INTO t SELECT n, 'v' FROM c");
        user
    }

    fn address(&self) -> &str {
        &self.test.node(1).http
    }

    /// Commits a statement to `app`, and returns its index.
    fn write(&self, sql: &str) -> u64 {
        let input = post(self.address(), "/db/execute?db=app&raft_index", &json!([sql]).to_string());
        assert!(input.is_done(), "{sql}: {input:?}");
        input.json()["raft_index"].as_u64().unwrap()
    }

    fn rows(&self) -> String {
        self.ok("shell --db app 'SELECT count(*) FROM t'").trim().to_owned()
    }

    fn databases(&self) -> Vec<String> {
        let list = get(self.address(), "/db/list").json();
        list["databases"]
            .as_array()
            .unwrap()
            .iter()
            .map(|db| db["name"].as_str().unwrap().to_owned())
            .collect()
    }

    /// `quire` with arguments as they are typed in a shell. `$ARCHIVE` is the archive.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("bash");
        command
            .args(["-c", &format!("exec \"$0\" {line}")])
            .arg(&programs().quire)
            .current_dir(self.test.dir.path());
        command.env("QUIRE_HTTP_ADDR", self.address()).env("ARCHIVE", self.archive.path()).env("TZ", "XYZ-2");
        command.env("QUIRE_HISTORY", "").env("TERM", "dumb").env_remove("NO_COLOR").stdin(Stdio::null());
        command
    }

    fn ok(&self, line: &str) -> String {
        let (succeeded, text) = run(self.command(line));
        assert!(succeeded, "{line}: {text}");
        text
    }

    fn fails(&self, line: &str) -> String {
        let (succeeded, text) = run(self.command(line));
        assert!(!succeeded, "{line}: {text}");
        text
    }

    fn commits(&self, flags: &str) -> Vec<u64> {
        let history: Value = serde_json::from_str(&self.ok(&format!("history --json {flags}"))).unwrap();
        history["commits"]
            .as_array()
            .unwrap()
            .iter()
            .map(|commit| commit["index"].as_u64().unwrap())
            .collect()
    }

    fn file(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.test.dir.path().join(name)).unwrap()
    }
}

/// Returns whether a command succeeds, and its combined output.
fn run(mut command: Command) -> (bool, String) {
    let output = command.output().unwrap();
    (output.status.success(), String::from_utf8([output.stderr, output.stdout].concat()).unwrap())
}

/// The arguments of the command that the output suggests after a label.
fn hint<'a>(text: &'a str, label: &str) -> &'a str {
    let line =
        text.lines().find_map(|line| line.strip_prefix(label)).unwrap_or_else(|| panic!("{label}: {text}"));
    line.trim().strip_prefix("quire ").unwrap()
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}

#[test]
fn reads_create_no_database() {
    let user = User::new();
    assert_eq!(user.ok("shell 'SELECT 1' .tables"), "1\n");
    for route in ["/db/query", "/db/request", "/db/query?level=strong", "/db/query?level=none"] {
        let results = &post(user.address(), route, r#"["SELECT 1", "SELECT * FROM t"]"#).json()["results"];
        assert_eq!(
            (&results[0]["values"], &results[1]["error"]),
            (&json!([[1]]), &json!("no such table: t"))
        );
    }
    let refused = post(user.address(), "/db/query", r#"["CREATE TABLE t(n)"]"#).json();
    assert!(refused["results"][0]["error"].is_string(), "{refused}");
    user.fails("backup night.db");
    assert!(user.databases().is_empty());
    // Only SQLite can tell that this one writes.
    user.ok("shell '/* new */ CREATE TABLE t(n)' 'SELECT * FROM t'");
    assert_eq!(user.databases(), ["main"]);
}

#[test]
fn the_only_database_is_the_default() {
    let user = User::with_app();
    assert_eq!(user.ok("shell 'SELECT count(*) FROM t' .db"), "300\napp\n");
    assert_contains(&user.ok("backup night.db"), "app: ");
    assert_contains(&user.ok("restore night.db --db app --force"), "app: ");
    assert_contains(&user.ok("restore --archive $ARCHIVE copy.db"), "app: ");
    assert_contains(&user.ok("db import - --table u <<<$'a,b\\n1,2'"), "app: 1 row");
    assert_contains(&user.ok("changes --from 1 --table u"), "INSERT");
    assert_contains(
        &user.fails("restore --archive $ARCHIVE --db main x.db"),
        "no database \"main\" in the archive. It has: app.",
    );
    assert_contains(&user.fails("changes"), "give --from -1h or --follow");
    // The node would treat a fork onto the same name as a revert.
    assert_contains(&user.fails("db fork app --at 1"), "needs another name");
    assert_eq!(user.databases(), ["app"]);

    assert_contains(&user.ok("db fork other --at now"), "Created other from app");
    assert_contains(&user.ok("backup after-fork.db"), "app: ");
    assert_contains(&user.ok("restore --archive $ARCHIVE after-fork-2.db"), "app: ");
    user.ok("config unset default-db");
    for line in [
        "backup b.db",
        "restore night.db --force",
        "db import night.db",
        "shell 'SELECT 1'",
        "history",
        "undo 5",
        "db revert --at 5",
        "db diff --from 5",
        "changes --from 5",
        "restore --archive $ARCHIVE x.db",
    ] {
        assert_contains(&user.fails(line), "several databases: app, other. Choose one with --db");
    }
    assert_contains(&user.ok("shell .dbs '.db other' 'SELECT count(*) FROM t'"), "\n300\n");
    // Too long for a host name, so no DNS lookup happens.
    let name = "a".repeat(64);
    user.ok(&format!("db create {name}"));
    assert_eq!(user.ok(&format!("shell {name} .db")).trim(), name);

    user.ok("db create main");
    assert_contains(&user.ok("shell .db"), "main\n");
    user.ok("db drop other --force");
    assert_contains(&user.ok("restore --archive $ARCHIVE --all all"), "Skipped other: it was dropped.");
}

/// The failed request creates an empty `main`, which a backup must not save in place of the app's database.
#[test]
fn a_failed_http_write_does_not_redirect_backups() {
    let user = User::with_app();
    assert!(!post(user.address(), "/db/execute", r#"["DELETE FROM t"]"#).is_done());
    assert_eq!(user.databases(), ["app", "main"]);
    assert_eq!(get(user.address(), "/db/list").json()["chosen"], "main");
    assert_contains(&user.fails("backup night.db"), "main is empty");
    // Only a database with a commit is archived.
    user.ok("shell --db main 'PRAGMA user_version = 1'");
    let is_archived =
        |name| run(user.command(&format!("restore --archive $ARCHIVE x.db --force --db {name}"))).0;
    user.test.wait("the archive to have both", || is_archived("main") && is_archived("app"));
    assert_contains(&user.fails("restore --archive $ARCHIVE night.db"), "main is empty");
    assert_contains(&user.ok("shell .db 2>&1"), "warning: main is empty");
    user.ok("config set default-db app");
    assert_eq!(get(user.address(), "/db/list").json()["chosen"], "app");
    assert!(post(user.address(), "/db/execute", r#"["CREATE TABLE m(n)"]"#).is_done());
    assert_contains(&user.ok("backup night.db"), "app: ");
    // A `main` that a client creates again is the default, even beside another database.
    user.ok("config unset default-db");
    user.ok("db drop main --force");
    assert!(post(user.address(), "/db/execute", r#"["CREATE TABLE m(n)"]"#).is_done());
    assert_eq!(user.ok("shell .db"), "main\n");
}

/// Such a `main` may be left over from a stray request, and must not be saved in place of the app's database.
#[test]
fn an_empty_main_beside_other_databases_is_copied_only_by_name() {
    let user = User::new();
    user.fails("db fork staging");
    assert_eq!(get(user.address(), "/db/list?sync").json()["default"], serde_json::Value::Null);
    assert!(post(user.address(), "/db/execute", r#"["ANALYZE"]"#).is_done());
    user.ok("db create app");
    for line in ["backup night.db", "db fork staging"] {
        assert_contains(&user.fails(line), "main is empty");
    }
    assert_contains(&user.ok("backup night.db --db main"), "main: ");
}

/// Unlike a `main` that a stray request has created, this one has had content.
#[test]
fn an_emptied_main_is_restored_with_a_warning() {
    let user = User::with_app();
    user.ok("shell --db main 'CREATE TABLE m(n)' 'DROP TABLE m' VACUUM");
    assert_contains(&user.ok("restore --archive $ARCHIVE night.db"), "warning: main is empty");
}

#[test]
fn a_statement_without_spaces_is_not_taken_for_an_address() {
    assert_contains(&User::with_app().ok("shell 'select(6*7)'"), "42");
}

/// Starts a proxy that passes on requests without a body, except those for `/db/list`, and returns its address.
fn start_proxy_without_list(node: &str) -> String {
    let (listener, node) = (TcpListener::bind("127.0.0.1:0").unwrap(), node.to_owned());
    let address = listener.local_addr().unwrap().to_string();
    let serve = move |mut client: &TcpStream| {
        let head = Vec::from_iter(
            BufReader::new(client).lines().map_while(Result::ok).take_while(|line| !line.is_empty()),
        );
        if head[0].contains("/db/list") {
            return write!(client, "HTTP/1.1 403 -\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
        }
        let mut server = TcpStream::connect(&node)?;
        write!(server, "{}\r\nconnection: close\r\n\r\n", head.join("\r\n"))?;
        io::copy(&mut server, &mut client).map(drop)
    };
    std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(serve(&stream))));
    address
}

/// The proxy doesn't pass on `/db/list`, so the command can't look up the default there.
#[test]
fn a_backup_through_a_proxy_saves_main_if_that_is_the_default() {
    let user = User::with_app();
    let proxy = start_proxy_without_list(user.address());
    let backup = format!("backup night.db --force --http-addr {proxy}");
    assert_contains(&user.fails(&backup), "--db NAME");
    user.ok("shell --db main ANALYZE");
    assert_contains(&user.fails(&backup), "--db NAME");
    user.ok("shell --db main 'CREATE TABLE m(n)'");
    assert_contains(&user.ok(&backup), "main: ");
    assert_contains(&user.ok(&format!("history --http-addr {proxy}")), "assuming main");
    user.ok("config set default-db app");
    assert_contains(&user.fails(&backup), "--db NAME");
}

/// `sqlite3 -Ax` extracts the files, whichever command and flags have made the copy.
#[test]
fn every_copy_of_an_apps_files_is_a_sqlite_archive_and_can_be_restored() {
    let user = User::new();
    let (dir, node) = (user.test.dir.path(), user.test.node(1).dir.display());
    let app = format!("run --data-dir {node} --single=shop --files data --");
    user.ok(&format!("{app} sh -c 'seq 100000 >data/f'"));
    let content = user.file("data/f");
    for (number, line) in [
        "backup copy",
        "backup - >copy",
        "backup - --at now >copy",
        "backup - --vacuum --format sqlite-wal >copy",
        "restore --archive $ARCHIVE copy",
        "backup - --compress | gunzip >copy",
    ]
    .iter()
    .enumerate()
    {
        user.ok(&line.replacen(' ', " --db shop.files --force ", 1));
        let script = format!("mkdir out{number}; cd out{number}; sqlite3 ../copy -Ax; cmp data/f ../data/f");
        assert!(
            Command::new("sh").args(["-ec", &script]).current_dir(dir).status().unwrap().success(),
            "{line}"
        );
    }
    assert_contains(&user.ok("restore --archive $ARCHIVE --db shop.files --into"), "already");
    user.ok(&format!("{app} rm data/f"));
    user.ok("restore copy --db shop.files --force");
    user.ok(&format!("{app} true"));
    assert!(user.file("data/f") == content);

    // A node that can't make a copy still sends a backup.
    std::fs::remove_dir_all(user.test.node(1).dir.join("staging")).unwrap();
    assert_contains(&user.ok("backup - --db shop.files >copy"), "won't find its files");
    user.ok("db extract data/f --backup copy --output f");
    assert!(user.file("f") == content);
}

/// A change to single rows, such as an undo in `APP.files`, could leave a file without its content and keep the app from
/// starting.
#[test]
fn quires_own_databases_change_only_as_a_whole() {
    let user = User::new();
    let node = user.test.node(1).dir.display();
    let app = format!("run --data-dir {node} --single=shop --files data --dir data --");
    user.ok(&format!("{app} sh -c 'echo first >data/f; sqlite3 data/a.db \"CREATE TABLE t(x)\"'"));
    for (name, table) in [("shop.files", "nodes"), ("data.dir", "databases")] {
        let advice = format!("`quire db revert --db {name} --at TIME`");
        let rows = || user.ok(&format!("shell --db {name} 'BEGIN; SELECT count(*) FROM {table}; COMMIT'"));
        let (before, index) = (rows(), user.commits(&format!("--db {name} --table {table}"))[0]);
        let delete = format!("DELETE FROM {table}");
        let statements = json!([delete]).to_string();
        for (route, body) in [
            ("execute?", &*statements),
            ("execute?transaction&", &statements),
            ("execute?queue&", &statements),
            ("request?", &statements),
            ("execute?", &json!(["PRAGMA recursive_triggers = ON", delete]).to_string()),
            ("load?", &delete),
            ("load/rows?table=new&", "a,b\n1,2\n"),
        ] {
            assert_contains(&post(user.address(), &format!("/db/{route}db={name}"), body).body, &advice);
        }
        for line in [
            format!("shell 'BEGIN; {delete}; COMMIT'"),
            format!("shell 'CREATE INDEX i ON {table}(name)'"),
            format!("shell 'DROP TABLE {table}'"),
            format!("undo {index} --yes"),
            format!("undo {index} --dry-run"),
            format!("db revert --table {table} --at {index} --yes"),
        ] {
            assert_contains(&user.fails(&format!("{line} --db {name}")), &advice);
        }
        if name == "shop.files" {
            assert_contains(
                &user.fails(&format!("shell 'DELETE FROM sqlite_sequence' --db {name}")),
                &advice,
            );
        }
        assert_eq!(rows(), before);
        for line in [
            "shell 'ANALYZE; ANALYZE; PRAGMA optimize; VACUUM'",
            "backup dump.sql --format sql --force",
            "restore dump.sql --force",
            &format!("db revert --at {index} --yes"),
        ] {
            user.ok(&format!("{line} --db {name}"));
        }
        user.ok(&format!("db drop {name} --force"));
        user.ok(&format!("db create {name}"));
        user.ok(&format!("shell --db {name} <dump.sql"));
        assert_eq!(rows(), before);

        // A user's database may have such a name, and such tables.
        let own = format!("my-{name}");
        user.ok(&format!("db create {own}"));
        user.ok(&format!("shell --db {own} 'CREATE TABLE {table}(name, path); CREATE TABLE roots(label)'"));
        assert!(
            post(user.address(), &format!("/db/load?db={own}"), "INSERT INTO roots VALUES (1)").is_done()
        );
        let index = user.commits(&format!("--db {own}"))[0];
        user.ok(&format!("undo {index} --yes --db {own}"));
        assert!(post(user.address(), &format!("/db/execute?queue&wait&db={own}"), &statements).is_done());
    }
    user.ok(&format!("{app} grep first data/f"));
}

/// A restored file can grow too large for `sqlar`. The backup must still have its first bytes.
#[test]
fn a_backup_keeps_a_large_file_that_begins_in_sqlar() {
    let user = User::new();
    let node = user.test.node(1).dir.display();
    user.ok(&format!("run --data-dir {node} --single=shop --files data -- sh -c 'echo first >data/f'"));
    user.ok("db fork copy --db shop.files");
    // The size stands for the appended blocks.
    user.ok("shell --db copy 'UPDATE nodes SET size = 200000000 WHERE size > 0'");
    user.ok("backup copy --db copy");
    let sql = "SELECT CAST(data AS TEXT) FROM extents JOIN chunks USING (hash)";
    assert_eq!(quire_tests::hosts::stock(&user.test.dir.path().join("copy"), sql).unwrap().trim(), "first");
}

/// A shell drops a comment after a value, whereas the service would take it as part of the secret.
#[test]
fn an_ambiguous_environment_file_is_refused() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "SECRET=hunter2 # production\n").unwrap();
    let mut install = Command::new(&programs().quire);
    install.args("service install --print --app shop --run-as nobody --env-file".split(' '));
    install.arg(file.path()).args(["--", "true"]);
    let (succeeded, text) = run(install);
    assert!(!succeeded && text.contains("drops the comment") && !text.contains("hunter2"), "{text}");
}

/// The node may have missed a change of `default-db`, so its default could send statements and restores to the wrong
/// database.
#[test]
fn a_node_that_cannot_catch_up_names_no_default() {
    let mut user = User { test: TestCluster::start(3, &[]), archive: tempfile::tempdir().unwrap() };
    user.ok("db create app");
    user.write("CREATE TABLE t AS SELECT 7");
    user.ok("backup night.db");
    user.test.kill(2);
    user.test.kill(3);
    let user = &user;
    // Each waits for a leader.
    std::thread::scope(|scope| {
        for line in [
            "shell --level none 'DELETE FROM t'",
            "restore night.db --force",
            "backup b.db",
            "backup --all all",
        ] {
            scope.spawn(move || assert_contains(&user.fails(line), "may not know all databases"));
        }
        // The statements after a failed BEGIN must not be committed on their own.
        assert_contains(
            &user.fails("shell 'BEGIN; DELETE FROM t; ROLLBACK'"),
            "the rest of the line is skipped",
        );
    });
    assert_eq!(user.ok("shell --level none 'SELECT * FROM t'"), "7\n");
    assert_contains(&user.ok("backup b.db --no-leader"), "app: ");
}

/// If the archive's default database isn't the cluster's, it is overwritten only if `--db` names it.
#[test]
fn a_restore_from_another_clusters_archive_overwrites_only_the_default() {
    let (source, user) = (User::with_app(), User::with_app());
    source.ok("restore --archive $ARCHIVE copy.db");
    user.write("DELETE FROM t WHERE id > 1");
    user.ok("db fork live");
    user.ok("config set default-db live");
    let restore = format!("restore --archive {} --into --force", source.archive.path().display());
    assert_contains(&user.fails(&restore), "name the database to overwrite");
    assert_eq!(user.rows(), "1");
    user.ok(&format!("{restore} --db app"));
    assert_eq!(user.rows(), "300");
}

#[test]
fn a_fork_does_not_replace_an_empty_or_dropped_default() {
    let user = User::new();
    user.ok("db create main");
    user.ok("db fork staging");
    assert_eq!(user.ok("shell .db"), "main\n");
    user.ok("db drop main --force");
    assert_contains(&user.fails("backup night.db"), "no database main");
}

#[test]
fn an_empty_backup_replaces_content_only_if_its_database_is_named() {
    let user = User::with_app();
    let lines = ["a.db", "b.db.gz --compress", "c.sql --format sql", "d.sql.gz --format sql --compress"];
    for line in lines.iter().chain(&["--all all"]) {
        assert!(!user.ok(&format!("backup {line}")).contains("warning"));
    }
    assert_contains(&user.ok("backup e.sql"), "add --format sql");
    assert_contains(&user.ok("backup e.db.gz"), "add --compress");
    user.ok("db drop app --force");
    user.ok("db create app");
    for line in lines {
        let file = line.split(' ').next().unwrap();
        let backup = user.file(file);
        assert_contains(&user.fails(&format!("backup {line} --force")), "Name the database with --db");
        assert_eq!(user.file(file), backup);
        user.ok(&format!("backup {line} --force --db app"));
        user.ok(&format!("backup {line} --force"));
    }
    user.ok("db create later");
    assert_contains(&user.fails("backup --all all --force"), "app was not backed up");
    assert!(user.file("all/app.db").len() > user.file("all/later.db").len());
}

#[test]
fn a_fork_of_the_present_needs_no_archive_and_keeps_the_default() {
    let user = User { test: TestCluster::start(1, &[]), archive: tempfile::tempdir().unwrap() };
    user.ok("db create app");
    user.write("CREATE TABLE t AS SELECT 7");
    assert_contains(&user.ok("config get"), "off (default)");
    user.fails("db fork staging --at 1");
    assert_eq!(get(user.address(), "/db/list").json()["default"], "app");
    assert_eq!(user.ok("db fork staging"), "Created staging from app.\n");
    assert_eq!(user.ok("shell --db staging 'SELECT * FROM t'"), "7\n");
    assert_contains(&user.fails("db fork staging"), "staging is not empty");
    user.ok("db fork main --db staging");
    assert_contains(&user.ok("backup night.db"), "app: ");
}

#[test]
fn undo_finds_the_newest_match_and_errors_name_the_given_commit() {
    let user = User::with_app();
    user.write("DELETE FROM t WHERE id > 200");
    let deletion = user.write("DELETE FROM t WHERE id > 150");
    user.write("DELETE FROM t WHERE id = 1");
    assert_contains(&user.fails("undo --table t"), "`quire undo INDEX`");
    assert_contains(&user.fails("undo --kind update"), "no commit of app matches");
    assert_contains(&user.ok("undo --kind delete --min-rows 2"), &format!("Undid commit {deletion} "));
    assert_eq!(user.rows(), "199");
    assert_contains(&user.fails("undo 999"), "entry 999 does not exist");
    assert_contains(&user.fails("undo 2"), "at entry 2:");
}

#[test]
fn usage_errors_point_to_the_right_command() {
    let fails = |line: &str| quire_tests::admin::quire_fails(&line.split(' ').collect::<Vec<_>>());
    assert_contains(&fails("run --db app.db python3 app.py"), "put `--` before the app");
    assert_contains(&fails("run --bd app.db"), "unexpected argument");
    assert_contains(&fails("version"), "quire --version");
    for command in ["fork", "import", "list"] {
        assert_contains(&fails(command), &format!("quire db {command}"));
    }
    let help = |flag| String::from_utf8(quire_tests::admin::quire(&["run", flag]).stdout).unwrap();
    assert!(help("-h").lines().count() <= 30, "{}", help("-h"));
}

#[test]
fn no_command_overwrites_its_input() {
    let user = User::with_app();
    user.ok("backup night.db");
    let backup = user.file("night.db");
    user.write("DELETE FROM t");
    let mut restore = user.command("restore night.db --db app --force");
    restore.env("QUIRE_ARCHIVE", user.archive.path());
    let (succeeded, text) = run(restore);
    assert!(!succeeded && text.contains("could be the input or the output"), "{text}");

    let mut misspelt = user.command("restore nigth.db --db app --force");
    misspelt.env("QUIRE_ARCHIVE", user.archive.path());
    assert!(!run(misspelt).0);
    assert_contains(&user.fails("restore night.db --force"), "name the database to overwrite");
    let all = user.test.dir.path().join("all");
    std::fs::create_dir(&all).unwrap();
    std::fs::write(all.join("a.db"), &backup).unwrap();
    std::fs::write(all.join("b.db"), &backup[..backup.len() / 2]).unwrap();
    assert_contains(&user.fails("restore --all all"), "restored 1 of 2, but not b; all/b.db");
    user.ok("db drop a --force");

    std::os::unix::fs::symlink(user.test.node(1).database("app"), user.test.dir.path().join("app.db"))
        .unwrap();
    for file in ["night.db", "app.db"] {
        assert_contains(&user.fails(&format!("shell '.output {file}'")), "this is a database");
    }
    assert_eq!((user.file("night.db"), user.rows()), (backup, "0".into()));
    std::fs::write(user.test.dir.path().join("s.sql"), ".output s.sql\n").unwrap();
    for line in ["shell <s.sql", "shell '.read s.sql'"] {
        assert_contains(&user.fails(line), "s.sql is being read");
    }
    assert_eq!(user.file("s.sql"), b".output s.sql\n");
    assert_contains(
        &user.fails("restore --archive $ARCHIVE $ARCHIVE/quire.json --force"),
        "is in the archive",
    );
    assert_contains(&user.fails("restore --archive backups --list"), "a directory must begin with / or ./");
}

#[test]
fn destructive_commands_prompt_at_a_terminal() {
    let user = User::with_app();
    user.ok("backup night.db");
    let backup = user.file("night.db");
    std::fs::write(user.test.dir.path().join("t.csv"), "id,v\n1,x\n").unwrap();
    let deletion = user.write("DELETE FROM t WHERE id > 100");
    let revert = format!("db revert --at {}", deletion - 1);
    for (line, prompt, loss) in [
        (&*revert, CONFIRM_PROMPT, "t: 200 deleted"),
        (&*format!("undo {deletion}"), CONFIRM_PROMPT, "t: 200 rows reverted"),
        ("db drop app --force", "Type app to continue: ", "tables: t"),
        ("restore night.db --force", CONFIRM_PROMPT, "replaces the content of database app"),
        ("restore --archive $ARCHIVE --into --force", CONFIRM_PROMPT, "replaces the content of database app"),
        ("restore --archive $ARCHIVE night.db --force", CONFIRM_PROMPT, "overwrites the file night.db"),
        ("backup night.db --force", CONFIRM_PROMPT, "overwrites the file night.db"),
        ("db import night.db --force", CONFIRM_PROMPT, "replaces the content of database app"),
        ("db import t.csv --force", CONFIRM_PROMPT, "deletes 100 rows of table t"),
        ("remove 1", "Type 1 to continue: ", "leader, up"),
        ("config set archive-keep-days 1", CONFIRM_PROMPT, "older than 1 days"),
    ] {
        for input in ["\n", CTRL_C] {
            let mut terminal = Terminal::start(user.command(line));
            assert_contains(&terminal.answer(prompt, input), loss);
            let (succeeded, text) = terminal.finish();
            assert!(!succeeded && text.contains("cancelled; nothing was changed"), "{line}: {text}");
        }
    }
    assert_contains(&user.ok(&format!("{revert} --dry-run")), "t: 200 deleted");
    assert_eq!((user.rows(), user.file("night.db")), ("100".into(), backup));

    let mut terminal = Terminal::start(user.command(&revert));
    terminal.answer(CONFIRM_PROMPT, "y\n");
    let (succeeded, text) = terminal.finish();
    assert!(succeeded && text.contains("Reverted app to ") && user.rows() == "300", "{text}");
    let (succeeded, text) =
        Terminal::start(user.command(&format!("{} --yes", hint(&text, "To undo:")))).finish();
    assert!(succeeded && user.rows() == "100", "{text}");
}

#[test]
fn a_retention_of_zero_days_gets_a_warning() {
    let (user, warning) = (User::new(), "To keep it forever");
    assert!(!user.ok("config set archive-keep-days 1").contains(warning));
    assert_contains(&user.ok("config set archive-keep-days 0"), warning);
    user.test.wait("the node's warning", || user.test.node(1).log().contains(warning));
}

#[test]
fn recover_prompts_at_a_terminal() {
    let mut user = User { test: TestCluster::start(2, &[]), archive: tempfile::tempdir().unwrap() };
    user.test.kill(2);
    user.test.kill(1);
    let recover = format!("recover --data-dir {}", user.test.node(1).dir.display());
    for (input, is_done) in [("y\n", false), ("1\n", true)] {
        let mut terminal = Terminal::start(user.command(&recover));
        assert_contains(&terminal.answer("Type 1 to continue: ", input), "What may be lost");
        assert_eq!(terminal.finish().0, is_done);
    }
}

#[test]
fn a_deletion_is_found_and_undone_by_following_the_hints() {
    let user = User::with_app();
    let deletion = user.write("DELETE FROM t WHERE id > 100");
    // More commits than a page of the history has.
    for id in 1000..2100 {
        user.write(&format!("INSERT INTO t VALUES ({id}, 'later')"));
    }
    user.write("INSERT INTO t VALUES (300, 'reused')");
    let newest = user.ok("history");
    assert_eq!(newest.matches("+02:00  t: 1 inserted").count(), 20, "{newest}");
    let found = user.ok(hint(&newest, "Large deletions:"));
    assert_contains(&found, "t: 200 deleted  <- large deletion");
    assert_contains(&user.ok(hint(&found, "Show its rows:")), "    - 101 | 'v'\n");
    let undo = hint(&found, "Undo a commit:");
    assert_contains(undo, &format!("undo {deletion} "));
    assert_contains(&user.ok(&format!("{undo} --dry-run")), "skipped key 300: ");
    assert_eq!(user.rows(), "1201");
    let done = user.fails(undo); // A row is skipped.
    assert_contains(&done, "t: 199 rows reverted, 1 row skipped\n    skipped key 300: ");
    assert_eq!(user.rows(), "1400");
    user.ok(hint(&done, "To undo this:"));
    assert_eq!(user.rows(), "1201");
}

#[test]
fn history_is_filtered_by_table_row_time_and_kind() {
    let user = User::with_app();
    let odd = "\"x'; echo $HOME\x1b[2J\"";
    let created = user.write(&format!("CREATE TABLE {odd}(k TEXT PRIMARY KEY)"));
    let inserted = user.write(&format!("INSERT INTO {odd} VALUES ('-a b')"));
    let updated = user.write("UPDATE t SET v = 'w' WHERE id <= 2");
    let deleted = user.write("DELETE FROM t WHERE id = 2");
    assert_eq!(user.commits("--limit 2"), [deleted, updated]);
    assert_eq!(user.commits(&format!("--from {created} --to {updated}")), [updated, inserted]);
    assert_eq!(user.commits("--kind update,delete --min-rows 2"), [updated]);
    assert_eq!(user.commits("--kind schema")[0], created);
    assert_eq!(user.commits(&format!("--table T --key 1 --from {created}")), [updated]);
    assert_contains(&user.ok(hint(&user.ok("history -n 2"), "Older commits:")), "1 inserted");
    assert_contains(&user.ok("history --table tt"), "Tables with changes: t, x");

    let found = user.ok("history --table $'x\\'; echo $HOME\\e[2J' --key '-a b'");
    assert!(!found.contains('\x1b'), "{found:?}");
    assert_contains(&user.ok(hint(&found, "Undo a commit:")), "^[[2J: 1 row reverted");
    assert_contains(&user.fails(&format!("undo {updated} --key 77")), "changed no rows that match");
    user.ok("db create other");
    let foreign = post(user.address(), "/db/execute?db=other&raft_index", r#"["CREATE TABLE o(n)"]"#).json();
    assert_contains(
        &user.fails(&format!("undo {} --db app", foreign["raft_index"])),
        "is not a commit of app",
    );
    let dropped = user.write("DROP TABLE t");
    user.write("CREATE TABLE last(n)");
    assert_eq!(user.commits("--db app --table t --limit 1"), [dropped]);
}

#[test]
fn history_without_an_archive_explains_how_to_configure_one() {
    let user = User { test: TestCluster::start(1, &[]), archive: tempfile::tempdir().unwrap() };
    for line in ["history", "undo 5"] {
        assert_contains(&user.fails(line), "quire config set archive URL");
    }
}

#[test]
fn local_times_are_resolved_by_the_client() {
    let user = User::with_app();
    let printed = |zone: &str, time: &str| {
        let mut command = user.command(&format!("history --from '{time}'"));
        command.env("TZ", zone);
        run(command).1
    };
    assert_contains(&printed("XYZ-2", "11:04"), " 11:04:00 +02:00\n");
    assert_contains(&printed("XYZ-2", "11:04 UTC"), " 11:04:00 UTC\n");
    let yesterday = printed("XYZ-2", "yesterday");
    assert!(yesterday.contains(" 00:00:00 +02:00\n") && yesterday.contains("300 inserted"), "{yesterday}");
    assert_contains(&printed("XYZ-2", "2020-05-01 10:20"), "so it is UTC: 2020-05-01 12:20:00 +02:00");
    assert_contains(&printed("XYZ-2", "today 11:04:30 +05:30"), " 11:04:30 +05:30\n");
    assert_contains(&printed("XYZ-2", "11:04 CST"), "such as 11:04 or yesterday");
    assert_contains(&printed("UTC", "soon"), "such as 11:04 or yesterday");
}

#[test]
fn completions_and_man_pages_have_the_visible_commands() {
    let dir = tempfile::tempdir().unwrap();
    for shell in ["bash", "zsh", "fish"] {
        let script = String::from_utf8(quire_tests::admin::quire(&["completions", shell]).stdout).unwrap();
        assert!(
            script.contains("min-rows") && !script.contains("plain SQLite app for the demo"),
            "{shell}: {script}"
        );
    }
    assert!(quire_tests::admin::quire(&["man", dir.path().to_str().unwrap()]).status.success());
    let page = std::fs::read_to_string(dir.path().join("quire-db-revert.1")).unwrap();
    assert_contains(&page, r"\-\-dry\-run");
    assert!(dir.path().join("quire.1").exists() && !dir.path().join("quire-host.1").exists());
}

/// Without its journal, a file may have uncommitted rows, or lack the commits in its WAL.
#[test]
fn a_file_is_never_loaded_without_its_journal() {
    let user = User::with_app();
    let path = |name: &str| user.test.dir.path().join(name);
    // Copies of files in use are as a killed app leaves them.
    let crash = |name: &str, suffix: &str, sql: &str| {
        let app = rusqlite::Connection::open(path(&format!("live-{name}"))).unwrap();
        app.execute_batch("CREATE TABLE t(v, pad); INSERT INTO t VALUES ('old', zeroblob(100000))").unwrap();
        app.execute_batch(sql).unwrap();
        app.cache_flush().unwrap();
        for file in [name.to_owned(), format!("{name}{suffix}")] {
            std::fs::copy(path(&format!("live-{file}")), path(&file)).unwrap();
        }
        std::os::unix::fs::symlink(name, path(&format!("link-{name}"))).unwrap();
    };
    crash("hot.db", "-journal", "BEGIN; UPDATE t SET v = 'new'");
    crash("wal.db", "-wal", "PRAGMA journal_mode = WAL; UPDATE t SET v = 'new'");
    // Not even root can open this as a wal-index.
    std::os::unix::fs::symlink("nowhere", path("wal.db-shm")).unwrap();
    let files = || ["hot.db", "hot.db-journal", "wal.db", "wal.db-wal"].map(|name| user.file(name));
    let before = files();
    for file in ["hot.db", "link-hot.db", "wal.db", "link-wal.db"] {
        for line in [
            "restore FILE --db app --force",
            "db import FILE --db app --force",
            "db import - --db app --force <FILE",
            "db import FILE --db app --force --encoding utf-8",
            "shell --db app '.restore --force FILE'",
            "db extract uploads --backup FILE",
        ] {
            assert_contains(&user.fails(&line.replace("FILE", file)), "is incomplete without");
        }
    }
    assert!(files() == before && user.rows() == "300");
    quire_tests::hosts::stock(&path("hot.db"), ".tables").unwrap();
    std::fs::remove_file(path("wal.db-shm")).unwrap();
    for (file, committed) in [("link-hot.db", "old\n"), ("link-wal.db", "new\n")] {
        user.ok(&format!("restore {file} --db app --force"));
        assert_eq!(user.ok("shell 'SELECT v FROM t'"), committed);
    }
}

/// A script that has failed overwrites no file. An argument that `sqlite3` wouldn't take for a file, as in `.dump t`, is
/// refused.
#[test]
fn a_script_writes_only_the_files_that_sqlite3_would() {
    let user = User::with_app();
    std::fs::write(user.test.dir.path().join("kept"), "yesterday").unwrap();
    for command in
        [".output kept", ".backup --force kept", ".dump --force kept", "PRAGMA user_version(7)", ".remove 9"]
    {
        assert_contains(&user.fails(&format!("shell 'SELECT nope' '{command}'")), "not run");
    }
    assert_eq!((user.file("kept"), &*user.ok("shell 'PRAGMA user_version'")), (b"yesterday".into(), "0\n"));
    for (command, file) in
        [(".dump", "t"), (".dump", "t%"), (".dump", "--data-only"), (".output", "|gzip"), (".output", "off")]
    {
        assert_contains(
            &user.fails(&format!("shell '{command} {file}' 'DROP TABLE t'")),
            &format!("./{file}"),
        );
        assert!(!user.test.dir.path().join(file).exists(), "{file}");
    }
    user.ok("shell '.dump ./t' '.dump night'");
    assert!(user.file("t") == user.file("night") && user.rows() == "300");
}
