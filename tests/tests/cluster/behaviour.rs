//! SQLite features beyond plain statements: forks, threads, interrupts, backups, `VACUUM INTO`, `serialize`, blobs,
//! temporary tables, attached databases. `behaviour.py` runs them on plain files in WAL mode and on replicated
//! databases, and the results must match.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use quire_tests::cluster::TestCluster;
use quire_tests::hosts::Program;
use quire_tests::programs;
use serde_json::{Value, json};
use std::path::Path;
use std::process::{Command, Stdio};

/// Returns the result of each case, and SQLite's error log.
fn run(extension: &str, directory: &Path, outside: &Path, mode: &str) -> (Value, String) {
    std::fs::create_dir_all(outside).unwrap();
    let mut command = Command::new(Program::Apsw.path());
    command
        .args(["-c", include_str!("../../src/behaviour.py"), extension])
        .arg(directory)
        .arg(outside)
        .arg(mode);
    command.env_remove("QUIRE_SOCKET").env_remove("QUIRE_DEFAULT_VFS").env_remove("QUIRE_FAULT");
    let output = command.stdin(Stdio::null()).output().unwrap();
    let times = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}\n{times}", output.status);
    let found: Value = serde_json::from_slice(&output.stdout).unwrap();
    let log = found["log"].as_array().unwrap().iter().map(|line| line.as_str().unwrap());
    (found["results"].clone(), log.collect::<Vec<_>>().join("\n"))
}

#[test]
fn sqlite_features_behave_as_on_a_plain_file() {
    compare_features(&TestCluster::start(3, &[]));
}

#[test]
fn sqlite_features_behave_as_on_a_plain_file_when_pipelined() {
    compare_features(&TestCluster::start_pipelined(3, &[]));
}

fn compare_features(test: &TestCluster) {
    if !Program::Apsw.is_available() || !Program::Cli.is_available() {
        return;
    }
    let leader = test.leader();
    let databases = test.node(leader).database("app").parent().unwrap().to_owned();
    let extension = programs().extension.to_str().unwrap();
    for mode in ["serialized", "multi"] {
        let plain = test.dir.path().join(format!("plain-{mode}"));
        std::fs::create_dir(&plain).unwrap();
        let (plain, _) = run("plain", &plain, &plain.join("outside"), mode);
        let outside = test.dir.path().join(format!("outside-{mode}"));
        let (replicated, log) = run(extension, &databases, &outside, mode);
        let cases = plain.as_object().unwrap();
        assert!(cases.len() >= 15, "{plain:#}");
        for (case, expected) in cases {
            let failed = |result: &Value| result.as_str().is_some_and(|text| text.starts_with("Traceback"));
            assert!(!failed(expected), "{case} on plain files: {}", expected.as_str().unwrap());
            let mut expected = expected.clone();
            if case == "attached_writing" {
                // Plain SQLite commits one file after the other; Quire refuses the write to the second.
                assert_eq!((expected[0].take(), expected[2].take()), (Value::Null, Value::Null));
                (expected[0], expected[2]) = (json!("ReadOnlyError"), json!("ReadOnlyError"));
            }
            assert_eq!(replicated[case], expected, "{case}, {mode}\n{log}");
        }
        let why = format!(
            "this transaction writes to {mode}-attached_a, and can't write to two replicated databases"
        );
        assert!(log.contains(&why), "{log}");
    }
    for name in ["serialized-forks", "multi-threads", "multi-vacuums", "serialized-backup_in", "multi-blobs"]
    {
        test.assert_identical(name, &["SELECT * FROM t ORDER BY a"]);
    }
}

/// A connection of one SQLite library must never be passed to the functions of another.
#[test]
fn each_sqlite_library_of_a_process_can_load_the_extension() {
    const SCRIPT: &str = "
import apsw, sqlite3, sys
first, second = apsw.Connection(':memory:'), sqlite3.connect(':memory:')
for db in first, second, first:
    db.enable_load_extension(True)
    db.load_extension(sys.argv[1])
    print(db.execute('SELECT typeof(quire_error())').fetchone()[0])
";
    if !Program::Apsw.is_available() {
        return;
    }
    let mut command = Command::new(Program::Apsw.path());
    let output =
        command.args(["-c", SCRIPT]).arg(&programs().extension).stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    assert_eq!(String::from_utf8_lossy(&output.stdout), "text\ntext\ntext\n");
}
