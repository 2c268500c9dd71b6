//! `quire run --eject` succeeds only with a current file that is as private as the database was.

use super::{Machine, printed, refused};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_tests::hosts::stock;
use quire_tests::http::post;
use quire_tests::{KillOnDrop, breakpoint, wait};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::process::Output;

struct App {
    machine: Machine,
    dir: PathBuf,
}

impl App {
    fn new() -> App {
        let machine = Machine::new();
        App { dir: machine.app_dir("app"), machine }
    }

    fn run(&self, flags: &str) -> Output {
        self.machine.quire(&self.dir, &["run"]).args(flags.split(' ')).output().unwrap()
    }

    /// Runs SQL on a path, under `quire run`.
    fn sql(&self, flags: &str, path: &str, sql: &str) {
        let mut command = self.machine.quire(&self.dir, &["run"]);
        printed(&command.args(flags.split(' ')).args(["--", "sqlite3", path, sql]).output().unwrap());
    }

    fn rows(&self, path: &str) -> String {
        stock(&self.dir.join(path), "SELECT group_concat(a) FROM t").unwrap()
    }

    fn mode(&self, path: &str) -> u32 {
        self.dir.join(path).symlink_metadata().unwrap().mode() & 0o777
    }
}

const CREATE: &str = "CREATE TABLE t AS SELECT 1 AS a";

#[test]
fn a_file_that_lacks_commits_is_not_taken_for_ejected() {
    let app = App::new();
    app.sql("--db app.db --name shop", "app.db", CREATE);
    for _ in 0..2 {
        printed(&app.run("--eject --db app.db"));
    }
    app.sql("--db other.db --name shop", "other.db", "INSERT INTO t VALUES (2)");
    for flags in ["--eject --db app.db", "--eject --db app.db --name shop"] {
        let text = refused(&app.run(flags));
        assert!(text.contains("differs from the cluster's database shop"), "{text}");
    }
    assert_eq!(app.rows("app.db"), "1");
}

/// A start script may eject at each start.
#[test]
fn an_eject_can_be_repeated_after_the_app_has_used_its_file() {
    let app = App::new();
    app.sql("--db app.db", "app.db", CREATE);
    printed(&app.run("--eject --db app.db"));
    stock(&app.dir.join("app.db"), "INSERT INTO t VALUES (2)").unwrap();
    printed(&app.run("--eject --db app.db"));
    assert_eq!(app.rows("app.db"), "1,2");
    // Another file at that path never had the commits.
    stock(&app.dir.join("template.db"), "CREATE TABLE t(a)").unwrap();
    std::fs::rename(app.dir.join("template.db"), app.dir.join("app.db")).unwrap();
    assert!(refused(&app.run("--eject --db app.db")).contains("differs"));
}

/// A forgotten cron job can undo an eject by importing the file again.
#[test]
fn the_import_of_an_ejected_file_warns_even_without_the_nodes_directory() {
    let app = App::new();
    app.sql("--db app.db", "app.db", CREATE);
    printed(&app.run("--eject --db app.db"));
    std::fs::remove_dir_all(app.machine.data()).unwrap();
    let job = app.run("--quiet --db app.db -- true");
    assert!(job.status.success() && String::from_utf8_lossy(&job.stderr).contains("was ejected"), "{job:?}");
}

#[test]
fn an_ejected_file_is_no_more_readable_than_before() {
    let app = App::new();
    app.sql("--db created.db", "created.db", CREATE);
    stock(&app.dir.join("imported.db"), CREATE).unwrap();
    std::fs::set_permissions(app.dir.join("imported.db"), PermissionsExt::from_mode(0o640)).unwrap();
    app.sql("--db imported.db", "imported.db", "INSERT INTO t VALUES (2)");
    // As after a kill before the import's last step.
    std::fs::rename(app.dir.join("imported.db.before-quire"), app.dir.join("imported.db.quire-import"))
        .unwrap();
    // An eject by root keeps the file's owner. This change of owner has no effect for other users.
    let _ = std::os::unix::fs::lchown(app.dir.join("created.db"), Some(1234), None);
    let owner =
        || std::os::unix::fs::MetadataExt::uid(&app.dir.join("created.db").symlink_metadata().unwrap());
    let before = owner();
    printed(&app.run("--eject --db created.db --db imported.db"));
    assert_eq!(owner(), before);
    assert_eq!((app.mode("created.db"), app.rows("created.db")), (0o600, "1".into()));
    assert_eq!((app.mode("imported.db"), app.rows("imported.db")), (0o640, "1,2".into()));
}

#[test]
fn a_directory_is_not_ejected_above_or_below_itself() {
    let app = App::new();
    std::fs::create_dir_all(app.dir.join("data/sub")).unwrap();
    let files = ["data/a.db", "data/sub/b.db"];
    files.iter().for_each(|file| app.sql("--dir data", file, CREATE));
    for dir in ["data/sub", "."] {
        let text = refused(&app.run(&format!("--eject --dir {dir} --name data")));
        assert!(text.contains("eject that directory"), "{text}");
        assert!(!app.dir.join(dir).join("a.db").exists());
        assert!(files.iter().all(|file| app.dir.join(file).is_symlink() && app.rows(file) == "1"));
    }
}

/// A start on an empty data directory doesn't prove that the database was never created, so the eject keeps the link.
#[test]
fn a_database_in_a_lost_data_directory_is_not_taken_for_never_created() {
    let app = App::new();
    app.sql("--db app.db", "app.db", CREATE);
    let unmounted = app.machine.data().with_extension("unmounted");
    std::fs::rename(app.machine.data(), &unmounted).unwrap();
    printed(&app.run("--db app.db -- true"));
    let text = refused(&app.run("--eject --db app.db"));
    assert!(text.contains("not mounted"), "{text}");
    std::fs::remove_dir_all(app.machine.data()).unwrap();
    std::fs::rename(&unmounted, app.machine.data()).unwrap();
    printed(&app.run("--eject --db app.db"));
    assert_eq!(app.rows("app.db"), "1");
}

#[test]
fn a_file_that_was_copied_over_the_link_is_ejected() {
    let app = App::new();
    printed(&app.run("--db app.db -- true"));
    stock(&app.dir.join("template.db"), CREATE).unwrap();
    std::fs::copy(app.dir.join("template.db"), app.dir.join("app.db")).unwrap();
    printed(&app.run("--eject --db app.db"));
    assert!(!app.dir.join("app.db").is_symlink());
    assert_eq!(app.rows("app.db"), "1");
}

/// A database that was opened without a statement has a path in the catalog, but doesn't exist.
#[test]
fn a_directory_with_a_database_that_was_never_created_is_ejected() {
    let app = App::new();
    app.sql("--dir data", "data/a.db", CREATE);
    let mut open = app.machine.quire(&app.dir, &["run", "--dir", "data", "--", "sqlite3", ":memory:"]);
    printed(&open.arg(".open data/unused.db").output().unwrap());
    assert!(app.dir.join("data/unused.db").is_symlink());
    printed(&app.run("--eject --dir data"));
    assert!(!app.dir.join("data/unused.db").is_symlink());
    assert_eq!(app.rows("data/a.db"), "1");
}

/// Pauses an eject at each step before it replaces the link, and tries to commit a row there.
fn commit_during_ejects(prepare: fn(&App, &str), commit: fn(&App, &str) -> bool) {
    let app = App::new();
    let node = app.machine.start(&["--db", "other.db"], "echo up; exec sleep 600");
    for point in 1.. {
        let file = format!("a{point}.db");
        prepare(&app, &file);
        let mut command = app.machine.quire(&app.dir, &["run", "--eject", "--db", &file]);
        command.envs(breakpoint::environment(&format!("file.change:{point}")).unwrap());
        let mut eject = KillOnDrop(command.spawn().unwrap());
        let pid = Pid::from_raw(eject.0.id() as i32);
        wait("the eject to pause", || breakpoint::is_stopped(pid)).unwrap();
        let is_link = app.dir.join(&file).is_symlink();
        let is_committed = is_link && commit(&app, &file);
        // Another database makes no difference.
        assert!(
            post(&app.machine.http(), "/db/execute", &format!(r#"["CREATE TABLE t{point}(a)"]"#)).is_done()
        );
        kill(pid, Signal::SIGCONT).unwrap();
        if !eject.0.wait().unwrap().success() {
            assert!(is_committed, "point {point}");
            // Follow the error's advice.
            if !app.dir.join(&file).is_symlink() {
                std::fs::remove_file(app.dir.join(&file)).unwrap();
                printed(&app.run(&format!("--db {file} -- true")));
            }
            printed(&app.run(&format!("--eject --db {file}")));
        }
        assert_eq!(app.rows(&file), if is_committed { "1,2" } else { "1" }, "point {point}");
        if !is_link {
            assert!(point > 3);
            break;
        }
    }
    node.signal(Signal::SIGTERM);
    node.end();
}

#[test]
fn a_commit_during_an_eject_is_not_missed() {
    commit_during_ejects(
        |app, file| app.sql(&format!("--db {file}"), file, CREATE),
        |app, file| {
            let path = format!("/db/execute?db={}", file.trim_end_matches(".db"));
            assert!(post(&app.machine.http(), &path, r#"["INSERT INTO t VALUES (2)"]"#).is_done());
            true
        },
    );
}

/// The file must stay locked while the eject moves it.
#[test]
fn a_commit_to_a_file_that_was_copied_over_the_link_is_not_missed() {
    commit_during_ejects(
        |app, file| {
            printed(&app.run(&format!("--db {file} -- true")));
            let template = app.dir.join(format!("{file}.template"));
            stock(&template, CREATE).unwrap();
            std::fs::copy(template, app.dir.join(file)).unwrap();
        },
        |app, file| {
            let writer = rusqlite::Connection::open(app.dir.join(file)).unwrap();
            writer.busy_timeout(std::time::Duration::ZERO).unwrap();
            writer.execute_batch("INSERT INTO t VALUES (2)").is_ok()
        },
    );
}

/// A database of one page is valid: the app can start on it again, and it can be ejected.
#[test]
fn an_imported_database_without_tables_is_not_taken_for_lost() {
    let app = App::new();
    for (file, before, after) in [("new.db", "", "SELECT 1"), ("emptied.db", CREATE, "DROP TABLE t; VACUUM")]
    {
        stock(&app.dir.join(file), &format!("PRAGMA user_version = 3; {before}")).unwrap();
        app.sql(&format!("--db {file}"), file, after);
        printed(&app.run(&format!("--db {file} -- true")));
        printed(&app.run(&format!("--eject --db {file}")));
        assert!(!app.dir.join(file).is_symlink());
        assert_eq!(stock(&app.dir.join(file), "PRAGMA user_version").unwrap(), "3");
    }
}
