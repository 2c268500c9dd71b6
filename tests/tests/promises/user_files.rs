//! No crash of an import, an eject or a change under `--dir` loses a row.
//!
//! Each scenario runs once for each fault point that it reaches, until it reaches no more. There, the command is killed,
//! or gets an I/O error. Then:
//!
//! - each committed row is in a file or in the cluster, and no private row is in a file that others can read;
//! - a path that can be opened has all rows of one database;
//! - if the command has succeeded, or else after it has run again, the paths are as without a fault.
//!
//! `QUIRE_USER_FILES=long` tries both faults at each point, and the short form a sample, which the seed chooses.

use quire_tests::cluster::TestCluster;
use quire_tests::http::ok;
use quire_tests::{is_long, programs, was_killed};
use rusqlite::{Connection, OpenFlags};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// The mode of the app's files.
const MODE: u32 = 0o640;
/// The short form runs one in so many cases. The number is odd, so that both faults occur.
const SHORT_STRIDE: usize = 7;
/// What stands for the WAL of a database that was moved away.
const STRAY_WAL: &str = "the last commits of another database";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Kill,
    Error,
}

/// What a path is in the end. The rows of a database are letters.
#[derive(Clone, Copy, Debug)]
enum End {
    Link(&'static str),
    File(&'static str),
    Missing,
}

struct Scenario {
    prepare: fn(&App<'_>),
    /// The flags of `quire run`, and the app's script. The script skips what it has done already, as apps do.
    flags: &'static str,
    script: Option<&'static str>,
    /// The content of each database before the command.
    committed: &'static [&'static str],
    ends: &'static [(&'static str, End)],
    has_stray_wal: bool,
    /// How many fault points it has at least.
    points: u32,
}

/// An app's directory, whose databases have their own names in the cluster.
struct App<'a> {
    test: &'a TestCluster,
    name: String,
    dir: PathBuf,
}

impl App<'_> {
    fn command(&self, flags: &str, script: Option<&str>) -> Command {
        let mut command = Command::new(&programs().quire);
        command.args(["run", "--quiet", "--ignore", "tmp", "--name", &self.name]).args(flags.split(' '));
        command.arg("--data-dir").arg(&self.test.node(1).dir);
        command.args(script.into_iter().flat_map(|script| ["--", "sh", "-ec", script]));
        command.current_dir(&self.dir).env("XDG_CACHE_HOME", self.test.dir.path().join("cache"));
        command.stdin(Stdio::null());
        command
    }

    fn start(&self, flags: &str) {
        let output = self.command(flags, Some(":")).output().unwrap();
        assert!(output.status.success(), "{}", errors(&output));
    }

    /// Creates a database as a killed app leaves it: its rows are only in its WAL.
    fn create(&self, path: &str, rows: &str) {
        let scratch = tempfile::tempdir().unwrap();
        let db = Connection::open(scratch.path().join("db")).unwrap();
        db.execute_batch("PRAGMA synchronous = OFF; CREATE TABLE t(a); PRAGMA journal_mode = WAL").unwrap();
        for row in rows.chars() {
            db.execute("INSERT INTO t VALUES (?)", [row.to_string()]).unwrap();
        }
        for suffix in ["", "-wal"] {
            let to = self.dir.join(format!("{path}{suffix}"));
            fs::create_dir_all(to.parent().unwrap()).unwrap();
            fs::copy(scratch.path().join(format!("db{suffix}")), &to).unwrap();
            fs::set_permissions(to, PermissionsExt::from_mode(MODE)).unwrap();
        }
    }

    /// The same without a WAL, as a file that an app copies or renames.
    fn create_closed(&self, path: &str, rows: &str) {
        self.create(path, rows);
        Connection::open(self.dir.join(path)).unwrap().execute_batch("PRAGMA journal_mode = DELETE").unwrap();
    }

    /// Commits a row that only the cluster has.
    fn insert(&self, path: &str, row: char) {
        let database = self.dir.join(path).read_link().unwrap();
        let request = format!("/db/execute?db={}", database.file_stem().unwrap().display());
        ok(&self.test.node(1).http, &request, &format!(r#"["INSERT INTO t VALUES ('{row}')"]"#));
    }

    fn files(&self) -> Vec<PathBuf> {
        let (mut files, mut directories) = (Vec::new(), vec![self.dir.clone()]);
        while let Some(directory) = directories.pop() {
            for entry in directory.read_dir().unwrap().map(Result::unwrap) {
                match entry.file_type().unwrap() {
                    kind if kind.is_dir() => directories.push(entry.path()),
                    kind if kind.is_file() => files.push(entry.path()),
                    _ => {}
                }
            }
        }
        files
    }

    fn check_nothing_is_lost(&self, scenario: &Scenario, case: &str) {
        let files = self.files();
        let mut found = BTreeSet::new();
        for file in &files {
            let Some(rows) = rows(file) else { continue };
            assert_eq!(file.metadata().unwrap().mode() & 0o777 & !MODE, 0, "{case}: {file:?} is readable");
            found.insert(rows);
        }
        let replicas = self.test.node(1).dir.join("db").read_dir().unwrap().map(Result::unwrap);
        let is_own = |name: &str| name.starts_with(&format!("{}.", self.name)) && name.ends_with(".db");
        let own = replicas.filter(|entry| is_own(entry.file_name().to_str().unwrap()));
        found.extend(own.filter_map(|entry| read(&entry.path())));
        let is_whole = |rows: &str, committed: &str| rows.starts_with(committed);
        for committed in scenario.committed {
            assert!(found.iter().any(|rows| is_whole(rows, committed)), "{case}: {committed} in {found:?}");
        }
        for (path, _) in scenario.ends {
            let Some(rows) = rows(&self.dir.join(path)) else { continue };
            let is_known = scenario.committed.iter().any(|committed| is_whole(&rows, committed));
            assert!(is_known || scenario.committed.is_empty(), "{case}: {path} has the rows {rows:?}");
        }
        let has_stray_wal = files.iter().any(|file| fs::read(file).unwrap() == STRAY_WAL.as_bytes());
        assert_eq!(has_stray_wal, scenario.has_stray_wal, "{case}: {files:?}");
    }

    fn check_completed(&self, scenario: &Scenario, case: &str) {
        self.check_nothing_is_lost(scenario, case);
        for &(name, end) in scenario.ends {
            let path = self.dir.join(name);
            let (found, rows) = (path.symlink_metadata().ok(), rows(&path));
            let is_right = match (end, &found) {
                (End::Link(all), Some(found)) => found.is_symlink() && rows.as_deref() == Some(all),
                (End::File(all), Some(found)) => {
                    found.is_file() && found.mode() & 0o777 == MODE && rows.as_deref() == Some(all)
                }
                (end, found) => matches!(end, End::Missing) && found.is_none(),
            };
            assert!(is_right, "{case}: {name} is not {end:?}, but has {rows:?}: {found:?}");
        }
    }
}

fn read(database: &Path) -> Option<String> {
    let db = Connection::open_with_flags(database, OpenFlags::SQLITE_OPEN_READ_WRITE).ok()?;
    db.query_row("SELECT coalesce(group_concat(a, ''), '') FROM t", [], |row| row.get(0)).ok()
}

/// The rows at a path. An ordinary file is read from a copy, as SQLite would merge its WAL.
fn rows(path: &Path) -> Option<String> {
    if path.is_symlink() {
        return read(path);
    }
    let scratch = tempfile::tempdir().unwrap();
    let copy = scratch.path().join("db");
    fs::copy(path, &copy).ok()?;
    for suffix in ["-wal", "-journal"] {
        let _ = fs::copy(format!("{}{suffix}", path.display()), format!("{}{suffix}", copy.display()));
    }
    read(&copy)
}

fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn walk(scenario: &Scenario) {
    let test = TestCluster::start(1, &[]);
    let stride = if is_long("QUIRE_USER_FILES") { 1 } else { SHORT_STRIDE };
    let first = (quire_raft::rng::seed() % stride as u64) as usize;
    let cases = (1..).flat_map(|point: u32| [(point, Fault::Kill), (point, Fault::Error)]);
    for (point, fault) in cases.skip(first).step_by(stride) {
        let name = format!("{fault:?}{point}");
        let app = App { test: &test, dir: test.dir.path().join(&name), name };
        fs::create_dir(&app.dir).unwrap();
        (scenario.prepare)(&app);
        let mut command = app.command(scenario.flags, scenario.script);
        command.env("QUIRE_FAULT", format!("file.change:{point}"));
        command.envs((fault == Fault::Error).then_some(("QUIRE_FAULT_EIO", "1")));
        let output = command.output().unwrap();
        let mut case = format!("{fault:?} at point {point}:\n{}", errors(&output));
        let is_reached = case.contains("fault point");
        assert_eq!(was_killed(output.status), is_reached && fault == Fault::Kill, "{case}");
        if !output.status.success() {
            assert!(is_reached, "{case}");
            app.check_nothing_is_lost(scenario, &case);
            let again = app.command(scenario.flags, scenario.script).output().unwrap();
            case += &format!("and again:\n{}", errors(&again));
            assert!(again.status.success(), "{case}");
        }
        app.check_completed(scenario, &case);
        if !is_reached {
            return assert!(point > scenario.points, "there is no fault point {point}");
        }
    }
}

#[test]
fn an_import_loses_nothing() {
    walk(&Scenario {
        prepare: |app| {
            app.create("a.db", "ab");
            app.create_closed("a.db.before-quire", "c");
        },
        flags: "--db a.db",
        script: Some(":"),
        committed: &["ab", "c"],
        ends: &[("a.db", End::Link("ab")), ("a.db.before-quire", End::File("ab"))],
        has_stray_wal: false,
        points: 10,
    });
}

#[test]
fn an_import_of_a_file_that_was_copied_over_the_link_loses_nothing() {
    walk(&Scenario {
        prepare: |app| {
            app.start("--db a.db");
            app.create_closed("tmp/new.db", "ab");
            fs::copy(app.dir.join("tmp/new.db"), app.dir.join("a.db")).unwrap();
            fs::remove_file(app.dir.join("tmp/new.db")).unwrap();
        },
        flags: "--db a.db",
        script: Some(":"),
        committed: &["ab"],
        ends: &[("a.db", End::Link("ab"))],
        has_stray_wal: false,
        points: 10,
    });
}

#[test]
fn an_eject_loses_nothing() {
    walk(&Scenario {
        prepare: |app| {
            app.create("a.db", "ab");
            app.start("--db a.db");
            app.insert("a.db", 'c');
            fs::write(app.dir.join("a.db-wal"), STRAY_WAL).unwrap();
        },
        flags: "--eject --db a.db",
        script: None,
        committed: &["abc"],
        ends: &[("a.db", End::File("abc"))],
        has_stray_wal: true,
        points: 8,
    });
}

#[test]
fn an_import_of_a_directory_loses_nothing() {
    walk(&Scenario {
        prepare: |app| app.create("sub/a.db", "ab"),
        flags: "--dir .",
        script: Some(":"),
        committed: &["ab"],
        ends: &[("sub/a.db", End::Link("ab")), ("sub/a.db.before-quire", End::File("ab"))],
        has_stray_wal: false,
        points: 12,
    });
}

/// The machine lacks the link, as if the app had run elsewhere.
#[test]
fn an_eject_of_a_directory_loses_nothing() {
    walk(&Scenario {
        prepare: |app| {
            app.create("a.db", "ab");
            app.start("--dir .");
            app.insert("a.db", 'c');
            fs::remove_file(app.dir.join("a.db")).unwrap();
            fs::write(app.dir.join("a.db-wal"), STRAY_WAL).unwrap();
        },
        flags: "--eject --dir .",
        script: None,
        committed: &["abc"],
        ends: &[("a.db", End::File("abc"))],
        has_stray_wal: true,
        points: 10,
    });
}

#[test]
fn new_databases_in_a_directory_lose_nothing() {
    walk(&Scenario {
        prepare: |app| {
            app.start("--dir .");
            app.create_closed("tmp/a.db", "ab");
        },
        flags: "--dir .",
        script: Some(
            "[ ! -e tmp/a.db ] || mv tmp/a.db a.db
             sqlite3 a.db \"INSERT INTO t SELECT 'c' WHERE 'c' NOT IN t\"
             sqlite3 b.db \"CREATE TABLE IF NOT EXISTS t AS SELECT 'abd' AS a\"",
        ),
        committed: &["ab"],
        ends: &[("a.db", End::Link("abc")), ("b.db", End::Link("abd"))],
        has_stray_wal: false,
        points: 10,
    });
}

#[test]
fn renames_and_deletions_in_a_directory_lose_nothing() {
    walk(&Scenario {
        prepare: |app| {
            app.create("old/a.db", "a");
            app.create("b.db", "b");
            app.start("--dir .");
            app.insert("old/a.db", 'c');
            app.insert("b.db", 'd');
        },
        flags: "--dir .",
        script: Some("[ -e new ] || mv old new; rm -f b.db"),
        committed: &["ac", "bd"],
        ends: &[("new/a.db", End::Link("ac")), ("old/a.db", End::Missing), ("b.db", End::Missing)],
        has_stray_wal: false,
        points: 10,
    });
}

#[test]
fn a_rename_over_a_database_loses_nothing() {
    walk(&Scenario {
        prepare: |app| {
            app.create("a.db", "a");
            app.start("--dir .");
            app.insert("a.db", 'b');
            app.create_closed("tmp/new.db", "cd");
        },
        flags: "--dir .",
        script: Some("[ ! -e tmp/new.db ] || mv tmp/new.db a.db"),
        committed: &["ab", "cd"],
        ends: &[("a.db", End::Link("cd")), ("tmp/new.db", End::Missing)],
        has_stray_wal: false,
        points: 12,
    });
}
