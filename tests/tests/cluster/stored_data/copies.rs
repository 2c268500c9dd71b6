//! Archives, backups and dumps, without the cluster that has made them.

use super::frozen::{Record, unpack};
use quire_tests::admin::quire_json;
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::rows;
use quire_tests::http::{get, ok};
use quire_tests::programs;
use quire_tests::toolchains::run_step;
use std::path::Path;
use std::process::Command;

pub(super) fn backups_load(commit: &str) {
    let dir = tempfile::tempdir().unwrap();
    let record = unpack(commit, "cluster", dir.path());
    let test = TestCluster::start(1, &[]);
    let node = test.node(1);
    for (database, file) in [("backup", "backup.db"), ("dump", "dump.sql")] {
        let file = dir.path().join(file);
        quire_json(&["restore", file.to_str().unwrap(), "--db", database, "--http-addr", &node.http]);
        let file = node.database(database);
        assert_eq!(rows(&file, &record.query), record.last_rows(), "{database}");
        assert_eq!(
            rows(&file, "PRAGMA integrity_check; SELECT name FROM sqlite_schema"),
            ["ok", "items", "kinds"]
        );
    }
}

pub(super) fn archive_restores(commit: &str) {
    restore_and_continue(commit, "cluster", "");
}

pub(super) fn encrypted_archive_restores(commit: &str) {
    restore_and_continue(commit, "encrypted", "age+");
}

/// Each state can be restored, before and after an empty node has taken the archive over.
fn restore_and_continue(commit: &str, scenario: &str, scheme: &str) {
    let dir = tempfile::tempdir().unwrap();
    let record = unpack(commit, scenario, dir.path());
    let url = format!("{scheme}file://{}/archive", dir.path().display());
    let copy = dir.path().join("copy.db");
    let check_states = || {
        for state in &record.states {
            restore_from(&url, &record, &["--db", "shop", "--at", &state.index.to_string()], &copy);
            assert_eq!(rows(&copy, &record.query), state.rows, "at {}", state.index);
        }
    };
    check_states();

    let mut test = TestCluster::prepare(1, &["--archive", &url, "--archive-takeover"]);
    test.node_mut(1).env = Vec::from_iter(record.env.clone());
    test.cluster.start().unwrap();
    let node = test.node(1);
    ok(&node.http, "/db/execute?db=shop", r#"["CREATE TABLE later(x)"]"#);
    assert_eq!(database_names(&node.http), ["main", "shop"]);
    assert_eq!(rows(&node.database("shop"), &record.query), record.last_rows());
    test.wait("the archive to have the new commit", || {
        restore_from(&url, &record, &["--db", "shop"], &copy);
        !rows(&copy, "SELECT 1 FROM sqlite_schema WHERE name = 'later'").is_empty()
    });
    assert_eq!(rows(&copy, &record.query), record.last_rows());
    check_states();
}

pub(super) fn restore_from(url: &str, record: &Record, selection: &[&str], to: &Path) {
    let mut restore = Command::new(&programs().quire);
    restore.args(["restore", "--archive", url, "--force"]).args(selection).arg(to);
    run_step(restore.envs(&record.env)).unwrap();
}

pub(super) fn database_names(http: &str) -> Vec<String> {
    let listed = get(http, "/db/list").json();
    listed["databases"].as_array().unwrap().iter().map(|db| db["name"].as_str().unwrap().to_owned()).collect()
}
