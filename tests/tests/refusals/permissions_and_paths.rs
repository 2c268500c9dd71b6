//! Unusual data directories: mounted read-only for an app, owned by another user, or with a long path.

use super::directories::run;
use quire_tests::cluster::{TestCluster, write_other_key};
use quire_tests::hosts::{Host, Program, skip, stock};
use quire_tests::programs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::process::Command;

/// A user that owns nothing.
const NOBODY: u32 = 65534;

/// Runs `sqlite3` in a mount namespace in which the database's directory is read-only.
fn read_only(path: &Path, sql: &str) -> anyhow::Result<String> {
    let directory = path.parent().unwrap();
    let mount = r#"mount --bind "$1" "$1" && mount -o remount,bind,ro "$1" && shift && exec "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation", "private", "sh", "-c", mount, "sh"]).arg(directory);
    command.arg(Program::Cli.path()).args(["-batch", "-bail", "-cmd", ".log stderr", "-cmd"]);
    command.arg(format!(".load {}", programs().extension.display()));
    let open = format!(".open 'file:{}?vfs=quire'", path.display());
    let output = command.args(["-cmd", &open, ":memory:", sql]).output().unwrap();
    let text = |bytes| String::from_utf8_lossy(bytes).trim_end().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(anyhow::Error::msg(text(&output.stderr)))
    }
}

#[test]
fn an_app_reads_from_a_read_only_directory() {
    if !Program::Cli.is_available() {
        return;
    }
    let test = TestCluster::start(1, &[]);
    let path = test.node(1).database("app");
    let mut writer = Host::open(Program::Cli, &path);
    writer.sql("CREATE TABLE t(a); INSERT INTO t VALUES (1)").unwrap();

    // SQLite's own option for a read-only mapping of the wal-index.
    let mut reader = Host::start(Program::Cli, quire_tests::hosts::Load::Vfs);
    reader.connect(&format!("file:{}?vfs=quire&readonly_shm=1", path.display())).unwrap();
    for count in 1..=3 {
        assert_eq!(reader.sql("SELECT count(*) FROM t").unwrap(), [count.to_string()], "{}", reader.log());
        writer.sql("INSERT INTO t VALUES (2)").unwrap();
    }
    for sql in ["INSERT INTO t VALUES (3)", "BEGIN IMMEDIATE"] {
        let refused = reader.sql(sql).unwrap_err();
        assert!(refused.contains("attempt to write a readonly database"), "{refused}");
    }
    assert!(reader.log().contains("app is read-only here"), "{}", reader.log());
    reader.close();

    let mounts = Command::new("unshare").args(["--mount", "true"]).output();
    if !mounts.is_ok_and(|output| output.status.success()) {
        return skip("a read-only mount: this user may not make one");
    }
    assert_eq!(read_only(&path, "SELECT count(*) FROM t").unwrap(), "4");
    let refused = read_only(&path, "INSERT INTO t VALUES (3)").unwrap_err().to_string();
    assert!(refused.contains("attempt to write a readonly database"), "{refused}");
    assert!(refused.contains("app is read-only here"), "{refused}");
    assert_eq!(writer.sql("SELECT count(*) FROM t").unwrap(), ["4"]);
}

#[test]
fn a_data_directory_may_have_a_long_path() {
    if !Program::Cli.is_available() {
        return;
    }
    let mut test = TestCluster::prepare(3, &[]);
    // The first path is short enough for the socket, but not for its temporary name.
    let base = test.dir.path().as_os_str().len() + 1;
    for (node, length) in test.cluster.nodes.iter_mut().zip([107 - "/db/quire.sock".len(), 108, 260]) {
        let path = format!("{}/{}", "d".repeat(60.min(length - base - 2)), "e".repeat(200));
        node.dir = test.dir.path().join(&path[..length - base]);
        std::fs::create_dir_all(&node.dir).unwrap();
    }
    test.cluster.start().unwrap();
    for node in 1..=3 {
        let mut host = Host::open(Program::Cli, &test.node(node).database("app"));
        host.sql("CREATE TABLE IF NOT EXISTS t(a); INSERT INTO t VALUES (1)").unwrap();
        host.close();
    }
    test.assert_identical("app", &["SELECT count(*) FROM t"]);
    assert_eq!(stock(&test.node(3).database("app"), "SELECT count(*) FROM t").unwrap(), "3");
}

/// Operators often try a node as root before they start its service.
#[test]
fn root_leaves_nothing_in_a_service_users_directory() {
    let temp = tempfile::tempdir().unwrap();
    std::fs::set_permissions(temp.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let (dir, key) = (temp.path().join("node"), temp.path().join("key"));
    std::fs::create_dir(&dir).unwrap();
    write_other_key(&key);
    if std::fs::metadata(&dir).unwrap().uid() != 0 {
        return skip("directories of other users: the tests don't run as root");
    }
    chown(&dir, Some(NOBODY), Some(NOBODY)).unwrap();
    let (status, log) = run(&dir, 1, &key, &[]);
    assert!(status.is_some_and(|status| !status.success()), "{log}");
    for expected in [dir.to_str().unwrap(), "setpriv --reuid 65534", "chown -R root"] {
        assert!(log.contains(expected), "{expected:?} is not in\n{log}");
    }
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0, "nothing is left there");

    // Root-owned files from an earlier version are reported, with the fix.
    chown(&dir, Some(0), Some(0)).unwrap();
    assert!(run(&dir, 1, &key, &[]).0.is_none());
    chown(&dir, Some(NOBODY), Some(NOBODY)).unwrap();
    chown(&key, Some(NOBODY), Some(NOBODY)).unwrap();
    let program = temp.path().join("quire");
    std::fs::copy(&programs().quire, &program).unwrap();
    let mut command = Command::new("setpriv");
    command.args(["--reuid", "65534", "--regid", "65534", "--clear-groups"]).arg(&program);
    command.args(["node", "--node-id", "1", "--http-addr", "127.0.0.1:0", "--raft-addr", "127.0.0.1:0"]);
    command.arg("--data-dir").arg(&dir).arg("--cluster-key").arg(&key);
    let output = command.output().unwrap();
    let log =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    assert!(!output.status.success() && log.contains("belongs to root"), "{log}");
    assert!(log.contains(&format!("chown -R {NOBODY} {}", dir.display())), "{log}");
    // Root can still run a directory that it has run before.
    let (status, log) = run(&dir, 1, &key, &[]);
    assert!(status.is_none(), "{log}");
}
