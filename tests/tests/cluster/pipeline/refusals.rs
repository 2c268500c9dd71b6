//! Undecided transactions are refused after a leader change. No app may keep or commit what it has read from them.

use super::crashes::{signal, start_app};
use super::{APPEND, KEYS, Pending, Rig, assert_cannot_begin, error_code, keys, run};
use nix::sys::signal::Signal;
use quire_tests::hosts::Program;
use quire_tests::retry;
use rusqlite::{Connection, ErrorCode};

/// Runs a write that a further election may refuse.
fn write(db: &Connection, sql: &str) {
    retry(|| Ok(run(db, sql)?)).unwrap();
}

#[test]
fn a_refusal_ends_all_later_transactions() {
    let mut rig = Rig::start(&[]);
    let [first, second, third, open] = [(); 4].map(|()| rig.open());
    rig.pause_quorum();
    let undecided = [first, second, third].map(|db| rig.propose(db, APPEND));
    assert_eq!(run(&open, &format!("BEGIN IMMEDIATE; {APPEND}; {KEYS}")).unwrap(), [1, 2, 3, 4]);
    rig.refuse_undecided();
    let refused = undecided.map(Pending::assert_refused);
    assert_eq!(error_code(run(&open, "COMMIT")), ErrorCode::SystemIoFailure);
    rig.assert_keys(&[]);

    for (db, key) in refused.iter().chain([&open]).zip(11..) {
        write(db, &format!("REPLACE INTO t(k) VALUES ({key})"));
    }
    rig.assert_keys(&[11, 12, 13, 14]);
}

/// A rollback keeps the pages that the transaction has only read, and a refusal leaves the published state unchanged.
#[test]
fn page_caches_forget_refused_pages() {
    if !Program::Python.is_available() {
        return;
    }
    let mut rig = Rig::start(&[]);
    let [writer, early, late] = [(); 3].map(|()| rig.open());
    let mut gone = start_app(&rig);
    rig.pause_quorum();
    // An app that has stopped waiting may have looked its transaction up, so that isn't proposed again.
    let before = rig.last_log_index();
    gone.send(&format!("BEGIN IMMEDIATE; {APPEND}; COMMIT"));
    rig.test.wait("the proposal", || rig.last_log_index() > before);
    signal(&rig, &gone, Signal::SIGKILL);
    let undecided = rig.propose(writer, APPEND);
    // Each rollback passes the turn on, and then waits for the outcome.
    let readers = [early, late].map(|db| {
        // A thread that already has a write transaction would not wait for a turn before it reads.
        let (db, seen) = Pending::start(db, &format!("BEGIN IMMEDIATE; {KEYS}")).finish();
        assert_eq!(seen.unwrap(), [1, 2]);
        Pending::start(db, "ROLLBACK")
    });
    rig.depose_leader();
    let writer = undecided.assert_refused();
    let [early, late] = readers.map(|reader| reader.finish().0);
    assert_eq!([keys(&writer), keys(&early)], [[0; 0]; 2]);

    // This commit writes the same page as the refused one.
    write(&writer, "REPLACE INTO t(k) VALUES (7)");
    assert_eq!(run(&late, &format!("BEGIN IMMEDIATE; {KEYS}; ROLLBACK")).unwrap(), [7]);
    rig.assert_keys(&[7]);
}

#[test]
fn an_empty_commit_has_the_outcome_of_its_tip() {
    let mut rig = Rig::start(&[]);
    let (writer, reader) = (rig.open(), rig.open());
    let begin = format!("BEGIN IMMEDIATE; {KEYS}");
    rig.pause_quorum();
    let undecided = rig.propose(writer, APPEND);
    assert_eq!(run(&reader, &begin).unwrap(), [1]);
    let empty = Pending::start(reader, "COMMIT");
    rig.resume_quorum();
    let (writer, reader) = (undecided.assert_committed(), empty.assert_committed());

    rig.pause_quorum();
    let undecided = rig.propose(writer, APPEND);
    assert_eq!(run(&reader, &begin).unwrap(), [1, 2]);
    let empty = Pending::start(reader, "COMMIT");
    rig.refuse_undecided();
    undecided.assert_refused();
    let (reader, result) = empty.finish();
    assert_eq!(error_code(result), ErrorCode::SystemIoFailure);
    assert!(reader.is_autocommit());
    assert_eq!(keys(&reader), [1]);
}

/// With a super-journal, SQLite ignores the error of an empty commit whose tip has failed.
#[test]
fn a_connection_with_two_attachments_does_not_begin_on_the_tip() {
    let rig = Rig::start(&[]);
    let (writer, attaching) = (rig.open(), rig.open());
    for name in ["a", "b"] {
        let file = rig.test.dir.path().join(name);
        run(&attaching, &format!("ATTACH 'file:{}?vfs=unix' AS {name}", file.display())).unwrap();
    }
    run(&attaching, "BEGIN IMMEDIATE; COMMIT").unwrap();
    rig.pause_quorum();
    let undecided = rig.propose(writer, APPEND);
    let begin = Pending::start(attaching, &format!("BEGIN IMMEDIATE; {KEYS}; COMMIT"));
    rig.test.wait("the connection to wait for its turn", || rig.has_waiting_writer());
    rig.resume_quorum();
    let (writer, (attaching, keys)) = (undecided.assert_committed(), begin.finish());
    assert_eq!(keys.unwrap(), [1]);

    run(&attaching, "DETACH b").unwrap();
    rig.pause_quorum();
    let _undecided = rig.propose(writer, APPEND);
    assert_eq!(run(&attaching, &format!("BEGIN IMMEDIATE; {KEYS}")).unwrap(), [1, 2]);
    rig.resume_quorum();
}

/// The next schema change gets the cookie and the root page of a refused one. A connection that had parsed the refused
/// schema would write to the wrong table.
#[test]
fn no_transaction_begins_on_an_undecided_schema_change() {
    let mut rig = Rig::start(&[]);
    let (migrator, writer) = (rig.open(), rig.open());
    rig.pause_quorum();
    let undecided = rig.propose(migrator, "CREATE TABLE refused(k)");
    assert_cannot_begin(&writer);
    rig.refuse_undecided();
    let migrator = undecided.assert_refused();

    write(&migrator, "CREATE TABLE IF NOT EXISTS committed(k)");
    for db in [&migrator, &writer] {
        let why = run(db, "INSERT INTO refused VALUES (1)").unwrap_err().to_string();
        assert!(why.contains("no such table"), "{why}");
        assert_eq!(run(db, "SELECT count(*) FROM committed").unwrap(), [0]);
    }
}

/// Runs statements that are predicted to write, on a tip with the key 99, and refuses that tip. Returns their rows,
/// unless they fail.
fn run_on_refused_tip(rig: &mut Rig, db: Connection, sql: &str) -> (Connection, Vec<i64>) {
    let writer = rig.open();
    rig.pause_quorum();
    run(&writer, "BEGIN IMMEDIATE; INSERT INTO t(k) VALUES (99)").unwrap();
    let predicted = Pending::start(db, sql);
    // On a busy machine, a read may give up its wait for a turn.
    rig.test
        .wait("the statement to wait for its turn", || predicted.is_finished() || rig.has_waiting_writer());
    let undecided = rig.submit(writer, "COMMIT");
    rig.refuse_undecided();
    undecided.assert_refused();
    let (db, result) = predicted.finish();
    (db, result.unwrap_or_default())
}

/// After a failed schema change, a transaction that only reads must not begin on the tip.
#[test]
fn a_reader_needs_no_quorum_after_a_stale_snapshot() {
    let rig = Rig::start(&[]);
    let (db, other) = (rig.open(), rig.open());
    run(&other, "INSERT INTO t VALUES (1, 1)").unwrap();
    rig.pause_quorum();
    let undecided = rig.propose(other, "UPDATE t SET v = 2");
    db.busy_timeout(std::time::Duration::ZERO).unwrap();
    assert_eq!(error_code(run(&db, "CREATE TABLE u(a)")), ErrorCode::DatabaseBusy);
    // A backup reads without a statement, as a schema change does.
    let mut copy = Connection::open_in_memory().unwrap();
    rusqlite::backup::Backup::new(&db, &mut copy).unwrap().step(-1).unwrap();
    assert_eq!(run(&copy, "SELECT v FROM t").unwrap(), [1]);
    rig.resume_quorum();
    undecided.assert_committed();
}

#[test]
fn a_transaction_that_reads_first_sees_no_undecided_row() {
    let rig = Rig::start(&[]);
    let (db, other) = (rig.open(), rig.open());
    // After this conflict, a transaction that begins with the same query takes its turn before it reads.
    let begin = format!("BEGIN; {KEYS}");
    run(&db, &begin).unwrap();
    run(&other, APPEND).unwrap();
    assert_eq!(error_code(run(&db, APPEND)), ErrorCode::DatabaseBusy);
    run(&db, "ROLLBACK").unwrap();

    // It needs no quorum either, as it may be only a reader.
    rig.pause_quorum();
    let undecided = rig.propose(other, APPEND);
    assert_eq!(run(&db, &begin).unwrap(), [1]);
    rig.resume_quorum();
    undecided.assert_committed();
}

#[test]
fn a_wrongly_predicted_writer_sees_no_undecided_row() {
    const COPY: &str = "INSERT INTO seen SELECT k FROM t";
    let mut rig = Rig::start(&[]);
    let db = rig.open();
    // The same text then writes only to the temporary table.
    run(&db, &format!("CREATE TABLE seen(k); {COPY}; CREATE TEMP TABLE seen(k)")).unwrap();
    let (db, _) = run_on_refused_tip(&mut rig, db, COPY);
    assert_eq!(run(&db, "SELECT count(*) FROM temp.seen").unwrap(), [0]);
}

/// Its remaining rows are in the page cache, so no read would fail.
#[test]
fn a_cursor_is_interrupted_when_its_snapshot_becomes_void() {
    let mut rig = Rig::start(&[]);
    let (writer, db) = (rig.open(), rig.open());
    rig.pause_quorum();
    let undecided = rig.propose(writer, "INSERT INTO t(k) VALUES (1), (2), (3)");
    run(&db, "BEGIN IMMEDIATE").unwrap();
    let mut query = db.prepare(KEYS).unwrap();
    let mut cursor = query.query_map([], |row| row.get::<_, i64>(0)).unwrap();
    assert_eq!(cursor.next(), Some(Ok(1)));
    rig.refuse_undecided();
    undecided.assert_refused();

    // The interrupt may also fail the rollback's own statement.
    let _ = run(&db, "ROLLBACK");
    assert!(db.is_autocommit());
    assert_eq!(error_code(cursor.next().unwrap()), ErrorCode::OperationInterrupted);
    drop(cursor);
    assert_eq!(keys(&db), [0; 0]);
}
