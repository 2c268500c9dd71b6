//! Differences in a stopped node's file that must not become commits. Corruption is repaired, and an unproven change is
//! kept aside until an operator adopts it.

use crate::external_changes::quire;
use crate::offline_changes::{COUNT, INSERT, Shutdown, kept, write_and_die, write_and_shut_down};
use quire_node::cli::verify::verify;
use quire_tests::cluster::{NO_IDLE_CHECKPOINTS, TestCluster};
use quire_tests::hosts::{Host, Program, stock};
use quire_tests::{http, programs, retry, scaled_timeout};
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const BALANCE: &str = "SELECT x FROM account";

fn execute(test: &TestCluster, sql: &str) {
    let response = http::post(
        &test.node(test.leader()).http,
        "/db/execute?db=app&timeout=60s",
        &json!([sql]).to_string(),
    );
    assert!(response.status == 200 && !response.body.contains("error"), "{sql}: {response:?}");
}

/// A cluster with a fully checkpointed database. Also returns the node whose files the test changes.
fn bank(nodes: u64) -> (TestCluster, u64) {
    bank_with(nodes, &[])
}

/// The same, for tests whose later commits must stay in the WAL until the test causes a checkpoint.
fn bank_without_idle_checkpoints(nodes: u64) -> (TestCluster, u64) {
    bank_with(nodes, &[NO_IDLE_CHECKPOINTS])
}

fn bank_with(nodes: u64, flags: &[&str]) -> (TestCluster, u64) {
    let test = TestCluster::start(nodes, flags);
    let created = || http::post(&test.node(1).http, "/db/create?db=app", "").status == 200;
    test.wait("the database", created);
    for table in ["account", "flag", "note", "orders"] {
        execute(&test, &format!("CREATE TABLE {table}(x)"));
    }
    execute(&test, "INSERT INTO account VALUES ('balance=1000')");
    execute(&test, "INSERT INTO flag VALUES (5)");
    assert!(verify(&test.node(1).http, true, false, scaled_timeout()).unwrap().identical);
    let node = test.followers().first().copied().unwrap_or(1);
    (test, node)
}

/// Flips a bit that SQLite doesn't check, and leaves the modification time alone.
fn corrupt_silently(path: &Path) {
    let at = std::fs::read(path).unwrap().windows(12).position(|bytes| bytes == b"balance=1000").unwrap();
    let file = File::options().write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"9", at as u64 + 8).unwrap();
    file.set_modified(modified).unwrap();
}

/// Replaces the directory of databases by a copy.
fn copy_directory(database: &Path, flag: &str) {
    let directory = database.parent().unwrap();
    let old = directory.with_file_name("db-old");
    std::fs::rename(directory, &old).unwrap();
    assert!(Command::new("cp").arg(flag).arg(&old).arg(directory).status().unwrap().success());
    std::fs::remove_dir_all(old).unwrap();
}

fn is_served(test: &TestCluster, node: u64) -> bool {
    let query = json!(["SELECT 1"]).to_string();
    let path = "/db/query?db=app&level=none";
    let response = http::request(&test.node(node).http, "POST", path, &[], query.as_bytes());
    response.is_ok_and(|response| response.body.contains("values"))
        && test.node(node).database_status("app")["unreadable"].is_null()
}

/// Waits until the node serves the database; then all nodes have this value.
fn assert_everywhere(test: &TestCluster, node: u64, sql: &str, expected: &str) {
    test.wait("the database to be served", || is_served(test, node));
    test.assert_identical("app", &[sql]);
    assert_eq!(
        stock(&test.node(node).database("app"), sql).as_deref(),
        Ok(expected),
        "{}",
        test.cluster.logs(30)
    );
}

fn wait_fenced(test: &TestCluster, node: u64) -> String {
    let fenced = || test.node(node).database_status("app")["fenced"].as_str().map(str::to_owned);
    retry(|| fenced().ok_or_else(|| anyhow::anyhow!("not fenced\n{}", test.cluster.logs(30)))).unwrap()
}

/// Runs the command that the status names for a kept file.
pub(crate) fn adopt(test: &TestCluster, node: u64, file: &Path) {
    let status = test.node(node).database_status("app");
    let listed =
        status["kept"].as_array().unwrap().iter().find(|kept| kept["path"] == file.to_str().unwrap());
    let words = listed.unwrap()["adopt"].as_str().unwrap().strip_prefix("quire ").unwrap().split(' ');
    let mut command = Command::new(&programs().quire);
    let output = command.args(words).args(["--http-addr", &test.node(node).http]).output().unwrap();
    assert!(output.status.success(), "{output:?}\n{}", test.cluster.logs(30));
}

/// The last commits set a value and reset it, so their page matches the file. The node must not conclude that the file has
/// all commits.
#[test]
fn an_offline_change_does_not_undo_later_commits() {
    if !Program::Cli.is_available() {
        return;
    }
    let (mut test, node) = bank(3);
    test.stop(node);
    stock(&test.node(node).database("app"), "INSERT INTO note VALUES ('by hand')").unwrap();
    for sql in ["INSERT INTO orders VALUES (1), (2), (3)", "UPDATE flag SET x = 6", "UPDATE flag SET x = 5"] {
        execute(&test, sql);
    }
    test.start_node(node);
    test.wait("the file to be kept", || !kept(&test, node).is_empty());
    assert_everywhere(&test, node, COUNT, "3");
    assert_everywhere(&test, node, "SELECT count(*) FROM note", "0");

    // It is reported for as long as it is there, also after a restart.
    let file = kept(&test, node).remove(0);
    test.stop(node);
    test.start_node(node);
    let command = format!("quire restore {} --db app --force", file.display());
    test.wait("`quire status` to name the kept file", || {
        let (is_healthy, printed) = quire(&test, &["status"]);
        is_healthy && printed.contains(&command)
    });
    let metrics = || http::request(&test.node(node).http, "GET", "/metrics", &[], b"").unwrap().body;
    assert!(metrics().contains("quire_db_kept_files{db=\"app\"} 1\n"));
    adopt(&test, node, &file);
    assert_everywhere(&test, node, "SELECT x FROM note", "by hand");
    std::fs::remove_file(file).unwrap();
    assert_eq!(test.node(node).database_status("app")["kept"], Value::Array(vec![]));
    assert!(metrics().contains("quire_db_kept_files{db=\"app\"} 0\n"));
}

/// Once the scrub has detected a corrupt page, the next start must not treat it as an offline change.
#[test]
fn detected_corruption_is_not_committed_after_a_restart() {
    if !Program::Cli.is_available() {
        return;
    }
    let (mut test, node) = bank(3);
    let others: Vec<_> = (1..=3).filter(|other| *other != node).collect();
    others.iter().for_each(|other| test.kill(*other));
    let path = test.node(node).database("app");
    corrupt_silently(&path);
    wait_fenced(&test, node);
    for shutdown in [Shutdown::Killed, Shutdown::Stopped] {
        shut_down(&mut test, node, shutdown);
        test.start_node(node);
        wait_fenced(&test, node);
    }
    // Not even a real write makes the file trustworthy.
    test.kill(node);
    stock(&path, "INSERT INTO note VALUES ('by hand')").unwrap();
    (1..=3).for_each(|node| test.start_node(node));
    test.wait("the file to be kept", || !kept(&test, node).is_empty());
    assert_everywhere(&test, node, BALANCE, "balance=1000");

    // The repair clears the mark, so a migration is adopted again.
    assert!(verify(&test.node(1).http, true, true, scaled_timeout()).unwrap().identical);
    test.stop(node);
    stock(&path, "INSERT INTO note VALUES ('migrated')").unwrap();
    test.start_node(node);
    assert_everywhere(&test, node, "SELECT x FROM note", "migrated");
}

fn shut_down(test: &mut TestCluster, node: u64, shutdown: Shutdown) {
    match shutdown {
        Shutdown::Stopped => test.stop(node),
        Shutdown::Killed => test.kill(node),
    }
}

/// Neither a new ctime nor the new mtime of a copy counts as a write.
#[test]
fn corruption_is_not_committed_after_chown_or_a_copy_of_the_directory() {
    if !Program::Cli.is_available() {
        return;
    }
    let (mut test, node) = bank(3);
    let path = test.node(node).database("app");
    for (copy, kept_files) in [(None, 0), (Some("-a"), 0), (Some("-r"), 1)] {
        test.stop(node);
        corrupt_silently(&path);
        match copy {
            Some(flag) => copy_directory(&path, flag),
            None => std::os::unix::fs::chown(&path, None, None).unwrap(),
        }
        test.start_node(node);
        assert_everywhere(&test, node, BALANCE, "balance=1000");
        assert_eq!(kept(&test, node).len(), kept_files, "{copy:?}");
        assert!(verify(&test.node(1).http, true, true, scaled_timeout()).unwrap().identical);
    }
}

/// Frames in the WAL prove a write, but not to the database file.
#[test]
fn a_change_in_the_wal_of_a_corrupt_file_is_kept_aside() {
    if !Program::Cli.is_available() {
        return;
    }
    let (mut test, node) = bank(3);
    let path = test.node(node).database("app");
    test.stop(node);
    corrupt_silently(&path);
    write_and_die(&path, "INSERT INTO note VALUES ('by hand')");
    test.start_node(node);
    test.wait("the file to be kept", || !kept(&test, node).is_empty());
    assert_everywhere(&test, node, BALANCE, "balance=1000");
    assert_eq!(stock(&kept(&test, node)[0], "SELECT x FROM note").as_deref(), Ok("by hand"));
}

/// The node's records show that the WAL had the commits, but the program that wrote the file never saw them.
#[test]
fn a_change_after_the_wal_was_removed_does_not_undo_its_commits() {
    if !Program::Cli.is_available() {
        return;
    }
    let (mut test, node) = bank_without_idle_checkpoints(3);
    execute(&test, "INSERT INTO orders VALUES (1), (2), (3)");
    test.wait_applied("app");
    test.kill(node);
    let path = test.node(node).database("app");
    std::fs::remove_file(path.with_extension("db-wal")).unwrap();
    stock(&path, "INSERT INTO note VALUES ('by hand')").unwrap();
    test.start_node(node);
    test.wait("the file to be kept", || !kept(&test, node).is_empty());
    assert_everywhere(&test, node, COUNT, "3");
}

/// The node replaces an emptied file with an empty database. That must not be adopted as an offline change.
#[test]
fn the_placeholder_for_an_emptied_file_is_not_committed_after_a_restart() {
    if !Program::Cli.is_available() {
        return;
    }
    let (mut test, node) = bank(3);
    (1..=3).for_each(|node| test.kill(node));
    File::create(test.node(node).database("app")).unwrap();
    test.start_node(node);
    wait_fenced(&test, node);
    test.kill(node);
    (1..=3).for_each(|node| test.start_node(node));
    assert_everywhere(&test, node, BALANCE, "balance=1000");
    assert!(kept(&test, node).is_empty());
}

#[test]
fn a_lone_node_serves_nothing_until_a_doubtful_file_is_adopted() {
    if !Program::Cli.is_available() {
        return;
    }
    let mut test = TestCluster::start(1, &[]);
    write_and_shut_down(&mut test, Shutdown::Stopped);
    let path = test.node(1).database("app");
    let other = path.with_file_name("other");
    std::fs::copy(&path, &other).unwrap();
    stock(&other, INSERT).unwrap();
    std::fs::rename(&other, &path).unwrap();
    for _ in 0..2 {
        test.start_node(1);
        let why = wait_fenced(&test, 1);
        let file = kept(&test, 1).remove(0);
        assert!(why.contains(&format!("it is kept as {}", file.display())), "{why}");
        let response =
            http::post(&test.node(1).http, "/db/query?db=app&level=none", &json!([COUNT]).to_string());
        assert!(!response.body.contains("values"), "{response:?}");
        let command = format!("quire restore {} --db app --force", file.display());
        test.wait("`quire status` to show the command", || {
            let (is_healthy, printed) = quire(&test, &["status"]);
            assert!(!is_healthy, "{printed}");
            printed.contains(&command)
        });
        test.stop(1);
    }
    test.start_node(1);
    wait_fenced(&test, 1);
    adopt(&test, 1, &kept(&test, 1)[0]);
    assert_everywhere(&test, 1, COUNT, "51");
}

/// The node dies after it has committed a change, before any checkpoint. The next change builds on that one, and may
/// undo it.
#[test]
fn a_change_on_top_of_an_adopted_one_is_adopted_after_a_crash() {
    if !Program::Cli.is_available() {
        return;
    }
    for point in [Some("takeover.published"), None] {
        let (mut test, node) = bank_without_idle_checkpoints(1);
        let path = test.node(node).database("app");
        test.stop(node);
        stock(&path, "UPDATE flag SET x = 6").unwrap();
        test.start_with_fault(node, point);
        if point.is_some() {
            test.wait_killed(node);
        } else {
            test.wait("the change to be adopted", || is_served(&test, node));
            test.kill(node);
        }
        let last = if point.is_some() { "5" } else { "7" };
        stock(&path, &format!("UPDATE flag SET x = {last}")).unwrap();
        test.start_with_fault(node, None);
        assert_everywhere(&test, node, "SELECT x FROM flag", last);
        assert!(kept(&test, node).is_empty());
    }
}

/// Restarts a node without its background scrub, which would hide what the start has missed.
fn restart_without_scrub(test: &mut TestCluster, node: u64) {
    test.stop(node);
    test.node_mut(node).flags.extend(["--scrub-rate-mib".to_owned(), "0".to_owned()]);
    test.start_node(node);
    test.wait("the database to be served", || is_served(test, node));
}

/// The open connection keeps the change in the WAL, where the node must not treat it as its own.
#[test]
fn a_migration_while_an_app_has_the_database_open_is_kept_aside() {
    if !Program::Cli.is_available() {
        return;
    }
    for nodes in [1, 3] {
        let (mut test, node) = bank(nodes);
        restart_without_scrub(&mut test, node);
        let path = test.node(node).database("app");
        let mut app = Host::open(Program::Cli, &path);
        assert_eq!(app.sql(COUNT).unwrap(), ["0"]);
        test.stop(node);
        stock(&path, "INSERT INTO note VALUES ('by hand'); CREATE TABLE migrated(x)").unwrap();
        test.start_node(node);
        test.wait("the file to be kept", || !kept(&test, node).is_empty());
        let file = kept(&test, node).remove(0);
        if nodes == 1 {
            assert!(wait_fenced(&test, node).contains(file.to_str().unwrap()));
        } else {
            assert_everywhere(&test, node, "SELECT count(*) FROM note", "0");
        }
        adopt(&test, node, &file);
        assert_everywhere(&test, node, "SELECT x FROM note", "by hand");
    }
}

/// The reader opens the database after the reboot. It hasn't outlived the node, so it is no proof that the WAL is complete.
#[test]
fn a_stock_reader_after_a_power_cut_does_not_validate_the_wal() {
    let (mut test, node) = bank_without_idle_checkpoints(3);
    restart_without_scrub(&mut test, node);
    let path = test.node(node).database("app");
    let wal = path.with_extension("db-wal");
    execute(&test, "INSERT INTO orders VALUES (1)");
    test.wait_applied("app");
    let synced = wal.metadata().unwrap().len();
    execute(&test, "INSERT INTO orders VALUES (2)");
    test.wait_applied("app");
    test.kill(node);
    File::options().write(true).open(&wal).unwrap().set_len(synced).unwrap();
    let booted = std::time::UNIX_EPOCH.elapsed().unwrap().as_micros();

    let reader = rusqlite::Connection::open(&path).unwrap();
    let count = || reader.query_row(COUNT, [], |row| row.get::<_, u32>(0));
    assert_eq!(count(), Ok(1));
    reader.execute_batch("BEGIN; SELECT * FROM orders").unwrap();
    test.node_mut(node).env.push(("QUIRE_BOOTED".into(), booted.to_string()));
    test.start_node(node);
    assert!(wait_fenced(&test, node).contains("READ"), "the node waits for the read");
    assert_eq!(count(), Ok(1));
    reader.execute_batch("COMMIT").unwrap();
    assert_everywhere(&test, node, COUNT, "2");
    assert_eq!(count(), Ok(2));
    assert_eq!(test.node(node).database_status("app")["repairs"]["fences"], 0);
}

/// The node must validate the file even though a checkpoint has changed only part of it.
#[test]
fn a_backup_that_is_copied_over_an_unfinished_checkpoint_is_not_served() {
    if !Program::Cli.is_available() {
        return;
    }
    for crashes in [false, true] {
        let (mut test, node) = bank_without_idle_checkpoints(3);
        let path = test.node(node).database("app");
        let backup = std::fs::read(&path).unwrap();
        execute(&test, "INSERT INTO orders VALUES (1)");
        test.wait_applied("app");
        restart_without_scrub(&mut test, node);
        if crashes {
            test.stop(node);
            test.start_with_fault(node, Some("checkpoint.begun"));
            test.wait("the database to be served", || is_served(&test, node));
            execute(&test, "INSERT INTO note VALUES (1)");
            test.wait_applied("app");
            let _no_response = http::request(&test.node(node).http, "POST", "/snapshot", &[], b"");
            test.wait_killed(node);
        } else {
            // Its snapshot keeps the last checkpoint from completing.
            let mut reader = Host::open(Program::Cli, &path);
            reader.sql("BEGIN; SELECT * FROM note").unwrap();
            execute(&test, "INSERT INTO note VALUES (1)");
            test.wait_applied("app");
            test.stop(node);
        }
        std::fs::write(&path, &backup).unwrap();
        test.start_with_fault(node, None);
        test.wait("the file to be kept", || !kept(&test, node).is_empty());
        assert_everywhere(&test, node, COUNT, "1");
    }
}

/// The checkpoint at the stop must not stamp the file as valid, because the next start would then not read it.
#[test]
fn a_backup_that_is_copied_over_the_file_just_before_a_stop_is_not_served() {
    if !Program::Cli.is_available() {
        return;
    }
    let (mut test, node) = bank_without_idle_checkpoints(3);
    let path = test.node(node).database("app");
    let backup = std::fs::read(&path).unwrap();
    execute(&test, "INSERT INTO orders VALUES (1)");
    test.wait_applied("app");
    restart_without_scrub(&mut test, node);
    execute(&test, "INSERT INTO note VALUES ('for the checkpoint')");
    test.wait_applied("app");
    File::options().write(true).open(&path).unwrap().write_all_at(&backup, 0).unwrap();
    test.stop(node);
    test.start_node(node);
    assert_everywhere(&test, node, COUNT, "1");
}

/// The power cut loses the records of the commits since the node's last checkpoint, so the file legitimately differs from
/// that checkpoint.
#[test]
fn a_stock_checkpoint_after_a_power_cut_does_not_fence() {
    if !Program::Cli.is_available() {
        return;
    }
    let (mut test, node) = bank_without_idle_checkpoints(1);
    let path = test.node(node).database("app");
    let side = path.with_file_name("app.db-quire");
    let synced = std::fs::read(&side).unwrap();
    execute(&test, "INSERT INTO orders VALUES (1)");
    test.wait_applied("app");
    test.kill(node);
    std::fs::write(&side, synced).unwrap();
    let booted = (std::time::UNIX_EPOCH.elapsed().unwrap() - Duration::from_secs(1)).as_micros();
    stock(&path, "PRAGMA wal_checkpoint(TRUNCATE)").unwrap();
    let reader = rusqlite::Connection::open(&path).unwrap();
    assert_eq!(reader.query_row(COUNT, [], |row| row.get(0)), Ok(1));
    test.node_mut(node).env.push(("QUIRE_BOOTED".into(), booted.to_string()));
    test.start_node(node);
    assert_everywhere(&test, node, COUNT, "1");
    assert_eq!(test.node(node).database_status("app")["repairs"]["fences"], 0);
}

/// The fenced node must not checkpoint the foreign commit, because after a reboot it couldn't distinguish the file from its
/// own.
#[test]
fn a_foreign_commit_in_the_wal_is_not_forgotten_by_a_reboot() {
    if !Program::Cli.is_available() {
        return;
    }
    let (mut test, node) = bank(3);
    restart_without_scrub(&mut test, node);
    let path = test.node(node).database("app");
    let mut app = Host::open(Program::Cli, &path);
    assert_eq!(app.sql(COUNT).unwrap(), ["0"]);
    (1..=3).for_each(|id| test.stop(id));
    stock(&path, "UPDATE flag SET x = 77").unwrap();
    test.start_node(node);
    wait_fenced(&test, node);
    drop(app);
    test.stop(node);
    let booted = std::time::UNIX_EPOCH.elapsed().unwrap().as_micros();
    test.node_mut(node).env.push(("QUIRE_BOOTED".into(), booted.to_string()));
    (1..=3).for_each(|id| test.start_node(id));
    assert_everywhere(&test, node, "SELECT x FROM flag", "5");
}

/// The node keeps the change aside, and doesn't serve the older state in its place.
#[test]
fn a_migration_after_a_reboot_while_the_database_is_open_fences_a_lone_node() {
    if !Program::Cli.is_available() {
        return;
    }
    let (mut test, node) = bank(1);
    let path = test.node(node).database("app");
    test.stop(node);
    // File times lag behind the clock by up to a tick.
    let booted = (std::time::UNIX_EPOCH.elapsed().unwrap() - Duration::from_secs(1)).as_micros();
    let reader = rusqlite::Connection::open(&path).unwrap();
    assert_eq!(reader.query_row(COUNT, [], |row| row.get(0)), Ok(0));
    stock(&path, "INSERT INTO note VALUES ('by hand')").unwrap();
    test.node_mut(node).env.push(("QUIRE_BOOTED".into(), booted.to_string()));
    test.start_node(node);
    let why = wait_fenced(&test, node);
    let file = kept(&test, node).remove(0);
    assert!(why.contains(file.to_str().unwrap()), "{why}");
    assert!(!is_served(&test, node));
    drop(reader);
    adopt(&test, node, &file);
    assert_everywhere(&test, node, "SELECT x FROM note", "by hand");
}

/// A stock checkpoint copies the node's own commits, so the file legitimately differs from the hashes of the node's last
/// checkpoint.
#[test]
fn a_stock_checkpoint_with_an_app_attached_does_not_fence() {
    if !Program::Cli.is_available() {
        return;
    }
    let (mut test, node) = bank_without_idle_checkpoints(1);
    let path = test.node(node).database("app");
    let mut app = Host::open(Program::Cli, &path);
    app.sql("INSERT INTO orders VALUES (1)").unwrap();
    test.wait_applied("app");
    test.kill(node);
    stock(&path, "PRAGMA wal_checkpoint").unwrap();
    test.start_node(node);
    assert_everywhere(&test, node, COUNT, "1");
    assert_eq!(test.node(node).database_status("app")["repairs"]["fences"], 0);
}

/// A stock program's commit can end at the very frame that is recorded for the unpublished one.
#[test]
fn a_foreign_commit_is_not_mistaken_for_an_unpublished_one() {
    if !Program::Cli.is_available() {
        return;
    }
    let (mut test, node) = bank(3);
    restart_without_scrub(&mut test, node);
    test.stop(node);
    test.start_with_fault(node, Some("gate.decided:2"));
    test.wait("the database to be served", || is_served(&test, node));
    let path = test.node(node).database("app");
    let [mut idle, mut writer] = [(); 2].map(|()| Host::open(Program::Cli, &path));
    idle.sql("INSERT INTO orders VALUES (1)").unwrap();
    writer.send("INSERT INTO orders VALUES (2)");
    test.wait_killed(node);
    drop(writer);
    stock(&path, "UPDATE orders SET x = 77").unwrap();
    test.start_with_fault(node, None);
    assert_everywhere(&test, node, "SELECT sum(x) FROM orders", "3");
}
