//! A transaction that reads first fails when another commits before it writes, as in plain SQLite. Later transactions
//! with the same first statement get a reservation, until they stop writing.

use crate::common::{Replica, new_database, set_gate};
use quire_vfs::format::PageSize;
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::proto::{Outcome, Refusal, RefusalCode, WalTarget};
use quire_vfs::gate::{DatabaseInfo, Gate, Grant};
use rusqlite::{Connection, OpenFlags, ffi};
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

/// The requests that the fake node has received.
static REQUESTS: Mutex<Vec<&'static str>> = Mutex::new(Vec::new());
/// Whether it refuses reservations.
static REFUSES: Mutex<bool> = Mutex::new(false);

fn requests() -> Vec<&'static str> {
    std::mem::take(&mut *REQUESTS.lock().unwrap())
}

struct Node(DatabaseInfo);

impl Gate for Node {
    fn info(&self) -> &DatabaseInfo {
        &self.0
    }

    fn acquire(&mut self, _: Duration) -> Result<Grant, Refusal> {
        REQUESTS.lock().unwrap().push("acquire");
        Ok(Grant { token: 1, base: 1, pages: 1 })
    }

    fn reserve(&mut self, _: Duration) -> Option<Result<Grant, Refusal>> {
        REQUESTS.lock().unwrap().push("reserve");
        let refuses = *REFUSES.lock().unwrap();
        let response = if refuses {
            Err(Refusal::new(RefusalCode::Busy, "somebody else writes"))
        } else {
            Ok(Grant { token: 1, base: 1, pages: 1 })
        };
        Some(response)
    }

    fn part(&mut self, _: &Grant, _: Vec<u8>) -> Result<(), Refusal> {
        unreachable!()
    }

    fn commit(&mut self, _: &Grant, _: TxnId, _: WalTarget, _: Vec<u8>) -> Outcome {
        Outcome::Committed(2)
    }

    fn release(&mut self, _: Grant, _: bool) {
        REQUESTS.lock().unwrap().push("release");
    }
}

fn open(path: &Path) -> Connection {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_URI;
    let db = Connection::open_with_flags(format!("file:{}?vfs=quire", path.display()), flags).unwrap();
    db.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(())).unwrap();
    db
}

fn run(db: &Connection, sql: &str) {
    db.execute_batch(sql).unwrap_or_else(|error| panic!("{sql}: {error}"));
}

/// SQLite's result code.
fn code(result: rusqlite::Result<()>) -> i32 {
    result.map_or_else(
        |error| error.sqlite_error().map_or(-1, |error| error.extended_code.get()),
        |()| ffi::SQLITE_OK,
    )
}

const READ: &str = "PRAGMA user_version";
const WRITE: &str = "PRAGMA user_version = 3";

#[test]
fn a_conflict_makes_later_transactions_reserve_before_reading() {
    let dir = tempfile::tempdir().unwrap();
    let path = new_database(dir.path(), "node", PageSize::DEFAULT);
    let _replica = Replica::open(&path, PageSize::DEFAULT);
    set_gate(&path, Node);
    let (db, other) = (open(&path), open(&path));
    let conflict = || {
        run(&db, "BEGIN");
        run(&db, READ);
        run(&other, WRITE);
        requests();
        assert_eq!(code(db.execute_batch(WRITE)), ffi::SQLITE_BUSY_SNAPSHOT);
        assert_eq!(requests(), Vec::<&str>::new(), "a grant would be wasted, and delay other writers");
        let why: String = db.query_row("PRAGMA quire_error", [], |row| row.get(0)).unwrap();
        assert!(why.contains("another transaction has committed since this one began to read"), "{why}");
        run(&db, "ROLLBACK");
    };
    let transaction = |reads: &str, writes: &str| {
        for sql in ["BEGIN", reads, writes, "COMMIT"] {
            run(&db, sql);
        }
        requests()
    };

    // Without a conflict, nothing is reserved.
    requests();
    assert_eq!(transaction(READ, WRITE), ["acquire", "release"]);
    assert_eq!(transaction(READ, READ), Vec::<&str>::new());
    conflict();
    for _ in 0..20 {
        assert_eq!(transaction(READ, WRITE), ["reserve", "acquire", "release"]);
    }
    // Unaffected: transactions with another first statement, those that begin with a write, and single statements.
    assert_eq!(transaction("PRAGMA schema_version", WRITE), ["acquire", "release"]);
    assert_eq!(transaction(WRITE, READ), ["acquire", "release"]);
    run(&db, "BEGIN IMMEDIATE; COMMIT");
    run(&db, READ);
    assert_eq!(requests(), ["acquire", "release"]);

    // A thread doesn't wait for itself.
    run(&db, "BEGIN");
    run(&db, READ);
    run(&other, "BEGIN");
    run(&other, READ);
    run(&other, "COMMIT");
    assert_eq!(requests(), ["reserve"]);
    // Closing a connection inside a transaction releases its reservation.
    drop(db);
    assert_eq!(requests(), ["release"]);

    // Read-only transactions end the prediction, and so does a reservation that times out.
    let db = open(&path);
    let reads = |db: &Connection| {
        run(db, "BEGIN");
        run(db, READ);
        run(db, "COMMIT");
        requests()
    };
    let reserved = (0..20).take_while(|_| reads(&db) == ["reserve", "release"]).count();
    assert!((1..10).contains(&reserved), "{reserved}");
    assert_eq!(reads(&db), Vec::<&str>::new());
    for sql in ["BEGIN", READ] {
        run(&db, sql);
    }
    run(&other, WRITE);
    assert_eq!(code(db.execute_batch(WRITE)), ffi::SQLITE_BUSY_SNAPSHOT);
    run(&db, "ROLLBACK");
    requests();
    *REFUSES.lock().unwrap() = true;
    db.busy_timeout(Duration::ZERO).unwrap();
    assert_eq!(reads(&db), ["reserve"]);
    assert_eq!(reads(&db), Vec::<&str>::new());
}
