//! SQLite features whose reads or writes take another path on a pipelined connection.

use super::{APPEND, KEYS, NAME, Pending, Rig, assert_cannot_begin, connect, keys, mode, run};
use quire_tests::cluster::NO_IDLE_CHECKPOINTS;
use quire_tests::http::{post, snapshot};
use rusqlite::Connection;
use std::thread;

/// Inserts the keys from 1 to `count`, each with a value of `bytes` bytes.
fn fill(count: u32, bytes: u32) -> String {
    format!(
        "INSERT INTO t WITH c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < {count}) \
         SELECT i, randomblob({bytes}) FROM c"
    )
}

#[test]
fn a_cursor_outlives_its_commit_and_checkpoints() {
    let rig = Rig::start(&["--checkpoint-mib 1"]);
    let (writer, db) = (rig.open(), rig.open());
    run(&writer, &format!("CREATE TABLE other(k); {}", fill(100, 2000))).unwrap();
    snapshot(&rig.test.node(rig.node).http, "");
    rig.pause_quorum();
    // The cursor's snapshot has both undecided pages and pages of the database file.
    let undecided = rig.propose(writer, "UPDATE t SET v = zeroblob(2000) WHERE k > 80");
    run(&db, "PRAGMA cache_size = 5; BEGIN IMMEDIATE").unwrap();
    let mut query = db.prepare("SELECT length(v), v = zeroblob(2000) FROM t ORDER BY k").unwrap();
    let mut cursor = query.query_map([], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, bool>(1)?))).unwrap();
    let first = cursor.next().unwrap();
    rig.resume_quorum();
    let writer = undecided.assert_committed();
    run(&db, "INSERT INTO other VALUES (1); COMMIT").unwrap();

    for _ in 0..10 {
        run(&writer, "UPDATE t SET v = randomblob(1999)").unwrap();
    }
    // The cursor keeps this checkpoint from completing.
    post(&rig.test.node(rig.node).http, "/snapshot", "");
    let found: Vec<_> = [first].into_iter().chain(cursor).map(Result::unwrap).collect();
    assert_eq!(found, (1..=100).map(|key| (2000, key > 80)).collect::<Vec<_>>());
    assert_eq!(run(&db, "SELECT DISTINCT length(v) FROM t").unwrap(), [1999]);
    assert_eq!(snapshot(&rig.test.node(rig.node).http, "").status, 200);
}

#[test]
fn a_large_transaction_spills_and_rolls_back_to_a_savepoint() {
    let rig = Rig::start_on_follower();
    let (writer, db) = (rig.open(), rig.open());
    rig.pause_quorum();
    let undecided = rig.propose(writer, "INSERT INTO t VALUES (5000, 'undecided')");
    run(&db, &format!("PRAGMA cache_size = 10; BEGIN IMMEDIATE; {}", fill(1500, 4000))).unwrap();
    run(&db, "SAVEPOINT s; UPDATE t SET v = zeroblob(5000); DELETE FROM t WHERE k % 2 = 0; ROLLBACK TO s")
        .unwrap();
    // These pages are spilled a second time.
    run(&db, "UPDATE t SET v = zeroblob(4000) WHERE k % 3 = 0").unwrap();
    let large = Pending::start(db, "COMMIT");
    rig.resume_quorum();
    let (writer, db) = (undecided.assert_committed(), large.assert_committed());

    let summary =
        "SELECT count(*) FROM t; SELECT sum(length(v)) FROM t; SELECT sum(v = zeroblob(4000)) FROM t";
    for db in [&db, &writer, &rig.test.open(rig.leader, NAME)] {
        rig.test.wait_applied(NAME);
        assert_eq!(run(db, summary).unwrap(), [1501, 6_000_009, 500]);
    }
    run(&writer, APPEND).unwrap();
    rig.test.assert_identical(NAME, &[KEYS]);
}

#[test]
fn writers_continue_after_a_vacuum_that_shrinks_the_database() {
    let rig = Rig::start(&[]);
    let (vacuuming, db) = (rig.open(), rig.open());
    run(&db, &format!("{}; DELETE FROM t WHERE k > 2", fill(300, 2000))).unwrap();
    let before = run(&db, "PRAGMA page_count").unwrap()[0];
    rig.pause_quorum();
    let vacuum = rig.submit(vacuuming, "VACUUM");
    assert_cannot_begin(&db);
    let growing = Pending::start(db, "BEGIN IMMEDIATE; INSERT INTO t VALUES (3, randomblob(50000)); COMMIT");
    rig.resume_quorum();
    for db in [vacuum, growing].map(Pending::assert_committed) {
        assert!(run(&db, "PRAGMA page_count").unwrap()[0] < before / 4);
    }
    rig.assert_keys(&[1, 2, 3]);
}

#[test]
fn memory_mapped_reads_skip_pages_that_the_tip_or_the_wal_replaces() {
    const CHANGED: &str = "SELECT k FROM t WHERE v = zeroblob(2000)";
    let rig = Rig::start(&[]);
    let (writer, db) = (rig.open(), rig.open());
    run(&writer, &fill(50, 2000)).unwrap();
    snapshot(&rig.test.node(rig.node).http, "");
    assert_eq!(run(&db, &format!("PRAGMA mmap_size = 10000000; {CHANGED}")).unwrap(), [10_000_000]);
    run(&writer, "UPDATE t SET v = zeroblob(2000) WHERE k = 10").unwrap();
    rig.pause_quorum();
    let undecided = rig.propose(writer, "UPDATE t SET v = zeroblob(2000) WHERE k = 30");
    assert_eq!(run(&db, CHANGED).unwrap(), [10]);
    assert_eq!(run(&db, &format!("BEGIN IMMEDIATE; {CHANGED}")).unwrap(), [10, 30]);
    let mapped = rig.submit(db, "UPDATE t SET v = zeroblob(2000) WHERE k = 50; COMMIT");
    rig.resume_quorum();
    for db in [undecided, mapped].map(Pending::assert_committed) {
        assert_eq!(run(&db, CHANGED).unwrap(), [10, 30, 50]);
    }
    rig.test.assert_identical(NAME, &[CHANGED]);
}

/// The other handle would find the undecided pages in the cache.
#[test]
fn a_connection_with_a_shared_cache_does_not_begin_on_the_tip() {
    let rig = Rig::start(&[]);
    let writer = rig.open();
    let first = connect(&rig.uri("&cache=shared"));
    assert_eq!(mode(&first), "off", "a second handle may come at any time");
    let shared = [first, connect(&rig.uri("&cache=shared"))];
    shared.iter().for_each(|db| drop(run(db, &format!("BEGIN IMMEDIATE; {APPEND}; COMMIT")).unwrap()));
    assert_eq!(mode(&shared[0]), "off");
    rig.pause_quorum();
    let undecided = rig.propose(writer, APPEND);
    assert_cannot_begin(&shared[0]);
    assert_eq!(keys(&shared[1]), [1, 2]);
    rig.resume_quorum();
    undecided.assert_committed();
    run(&shared[0], APPEND).unwrap();
    assert_eq!(keys(&shared[1]), [1, 2, 3, 4]);
    rig.assert_keys(&[1, 2, 3, 4]);
}

#[test]
fn only_writes_to_an_attached_database_begin_on_its_tip() {
    const COPY: &str = "REPLACE INTO seen SELECT k FROM t";
    let rig = Rig::start(&[]);
    let writer = rig.open();
    let db = connect(rig.test.dir.path().join("local.db").to_str().unwrap());
    run(&db, &format!("CREATE TABLE seen(k PRIMARY KEY); ATTACH '{}' AS replicated", rig.uri(""))).unwrap();
    run(&db, &format!("{APPEND}; {COPY}")).unwrap();
    rig.pause_quorum();
    let undecided = rig.propose(writer, APPEND);
    assert_eq!(run(&db, &format!("{COPY}; SELECT k FROM seen")).unwrap(), [1]);
    let attached = rig.submit(db, APPEND);
    rig.resume_quorum();
    drop([undecided, attached].map(Pending::assert_committed));
    rig.assert_keys(&[1, 2, 3]);
}

#[test]
fn data_version_changes_only_by_other_connections() {
    let version = |db: &Connection| run(db, "PRAGMA data_version").unwrap();
    let rig = Rig::start(&[]);
    for node in [rig.leader, rig.others[0]] {
        rig.test.wait_applied(NAME);
        let (db, other) = (rig.test.open(node, NAME), rig.test.open(node, NAME));
        assert_eq!(mode(&db), "on");
        let before = version(&db);
        // Each statement runs before and after it is known to write.
        for sql in [APPEND, "BEGIN IMMEDIATE; DELETE FROM t; COMMIT", "BEGIN IMMEDIATE; ROLLBACK"].repeat(2) {
            run(&db, sql).unwrap();
            assert_eq!(version(&db), before, "node {node}: {sql}");
        }
        run(&other, APPEND).unwrap();
        assert_ne!(version(&db), before);
    }
}

/// Each retry took a published snapshot and got a turn on the tip, for as long as other writers kept the chain filled.
#[test]
fn a_writer_that_cannot_be_predicted_begins_on_the_tip_when_it_retries() {
    let rig = Rig::start(&[]);
    let (first, mut restored) = (rig.open(), connect(&rig.uri("")));
    run(&first, "INSERT INTO t VALUES (1, 0)").unwrap();
    let mut source = Connection::open_in_memory().unwrap();
    rusqlite::backup::Backup::new(&first, &mut source).unwrap().step(-1).unwrap();
    run(&source, "INSERT INTO t VALUES (7, 0)").unwrap();
    let unknown = connect(&rig.uri(""));
    run(&unknown, KEYS).unwrap();
    rig.pause_quorum();
    let pending = rig.propose(first, APPEND);

    // The statement is older than those that a connection which has never written examines.
    let before = rig.last_log_index();
    let old_statement = thread::spawn(move || {
        let mut insert = unknown.prepare("INSERT INTO t(v, k) VALUES (NULL, 3)").unwrap();
        let _newer: Vec<_> = (0..8).map(|_| unknown.prepare(KEYS).unwrap()).collect();
        insert.execute([])
    });
    rig.test.wait("the statement's proposal", || rig.last_log_index() > before);
    // A backup runs no statement at all.
    let backup =
        thread::spawn(move || rusqlite::backup::Backup::new(&source, &mut restored).unwrap().step(-1));
    rig.test.wait("the backup's proposal", || rig.last_log_index() > before + 1);

    rig.resume_quorum();
    pending.finish().1.unwrap();
    old_statement.join().unwrap().unwrap();
    assert_eq!(backup.join().unwrap().unwrap(), rusqlite::backup::StepResult::Done);
    rig.assert_keys(&[1, 7]);
}

/// The statement had written once, so it got a turn. With a warm cache, no read showed that it had no use for it.
#[test]
fn ddl_that_changes_nothing_holds_no_turn() {
    const CREATE: &str = "CREATE TABLE IF NOT EXISTS other(a)";
    let rig = Rig::start(&[]);
    let (reader, writer) = (rig.open(), rig.open());
    run(&reader, CREATE).unwrap();
    run(&reader, &format!("BEGIN; {CREATE}")).unwrap();
    run(&writer, APPEND).unwrap();
    run(&reader, "COMMIT").unwrap();
    rig.assert_keys(&[1]);
}

/// SQLite would treat a short read of the WAL like one of the database file, and return zeros.
#[test]
fn a_read_from_a_truncated_wal_fails() {
    let rig = Rig::with_nodes(1, &[NO_IDLE_CHECKPOINTS]);
    let (writer, reader) = (rig.open(), rig.open());
    let value = |end: &str| format!("printf('%.5000c%.1000c', 'a', '{end}')");
    run(&writer, &format!("CREATE TABLE other(k); INSERT INTO t VALUES (1, {})", value("a"))).unwrap();
    snapshot(&rig.test.node(rig.node).http, "");
    // Only the row's overflow page changes.
    run(&writer, &format!("UPDATE t SET v = {}", value("b"))).unwrap();
    run(&reader, "BEGIN; SELECT k FROM other").unwrap();
    // The node would soon move to new files.
    rig.pause(rig.node);
    let wal = rig.test.node(rig.node).database(NAME).with_extension("db-wal");
    std::fs::File::options().write(true).open(wal).unwrap().set_len(0).unwrap();
    let read = run(&reader, &format!("SELECT v = {} FROM t", value("b")));
    assert_eq!(super::error_code(read), rusqlite::ErrorCode::SystemIoFailure);
}
