//! A writer dies while it restarts the WAL: the header says that the WAL is empty, but the backfill count still refers
//! to the previous one. SQLite would assume that the new frames up to that count are in the database file. Committed
//! rows would then be missing, and a transaction that spills its cache would read stale pages and write them back. The
//! VFS must repair this before an app writes.

use crate::common::{Replica, new_database, set_gate};
use quire_vfs::format::transaction::TxnId;
use quire_vfs::format::{FrameNo, PageSize};
use quire_vfs::gate::proto::{Outcome, Refusal, WalTarget};
use quire_vfs::gate::{DatabaseInfo, Gate, Grant};
use rusqlite::{Connection, OpenFlags, ffi};
use std::path::Path;
use std::time::Duration;

/// A fake gate that grants and commits everything.
struct OpenGate(DatabaseInfo);

impl Gate for OpenGate {
    fn info(&self) -> &DatabaseInfo {
        &self.0
    }

    fn acquire(&mut self, _: Duration) -> Result<Grant, Refusal> {
        Ok(Grant { token: 1, base: 1, pages: 1 })
    }

    fn part(&mut self, _: &Grant, _: Vec<u8>) -> Result<(), Refusal> {
        Ok(())
    }

    fn commit(&mut self, _: &Grant, _: TxnId, _: WalTarget, _: Vec<u8>) -> Outcome {
        Outcome::Committed(2)
    }

    fn release(&mut self, _: Grant, _: bool) {}
}

/// An app with a small cache, which spills.
fn app(path: &Path) -> Connection {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_URI;
    let app = Connection::open_with_flags(format!("file:{}?vfs=quire", path.display()), flags).unwrap();
    app.pragma_update_and_check(None, "wal_autocheckpoint", 0, |_| Ok(())).unwrap();
    app.pragma_update(None, "cache_size", 12).unwrap();
    app
}

/// Returns the number of rows with this value and the result of an integrity check, as stock SQLite sees them.
fn check(path: &Path, n: i64) -> (i64, String) {
    let stock = Connection::open(path).unwrap();
    let rows = stock.query_row("SELECT count(*) FROM t WHERE n = ?", [n], |row| row.get(0)).unwrap();
    (rows, stock.query_row("PRAGMA integrity_check", [], |row| row.get(0)).unwrap())
}

const ROWS: i64 = 200;

#[test]
fn the_next_writer_repairs_the_wal_and_older_transactions_must_retry() {
    let dir = tempfile::tempdir().unwrap();
    let path = new_database(dir.path(), "node", PageSize::DEFAULT);
    let mut replica = Replica::open(&path, PageSize::DEFAULT);
    set_gate(&path, OpenGate);
    let writer = app(&path);
    writer.execute_batch("CREATE TABLE t(id INTEGER PRIMARY KEY, n INTEGER, data BLOB)").unwrap();
    let rows = format!(
        "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < {ROWS})
         INSERT INTO t SELECT i, 0, zeroblob(1500) FROM c"
    );
    writer.execute_batch(&rows).unwrap();
    let update = "UPDATE t SET n = n + 1, data = randomblob(1500)";

    // Round 0 begins before the repair and triggers it; round 1 has no earlier reader; round 2 begins before the repair
    // and writes after it.
    for round in 0..3 {
        replica.checkpoint();
        let before = replica.header().max_frame;
        assert!(replica.is_backfilled() && before.0 > 60 && replica.interrupt_restart());
        if round != 1 {
            writer.execute_batch("BEGIN").unwrap();
            let n: i64 = writer.query_row("SELECT max(n) FROM t", [], |row| row.get(0)).unwrap();
            assert_eq!(n, round);
            if round == 2 {
                replica.repair_index();
            }
            let refused = writer.execute_batch(update).unwrap_err();
            let ffi::Error { extended_code, .. } = *refused.sqlite_error().unwrap();
            assert_eq!(extended_code.get(), ffi::SQLITE_BUSY_SNAPSHOT, "{refused}");
            assert_eq!(replica.header().max_frame, FrameNo(0), "it wrote nothing");
            writer.execute_batch("ROLLBACK").unwrap();
        }
        // Write fewer frames than the previous WAL had, and then more.
        writer.execute_batch("UPDATE t SET n = n WHERE id = 1").unwrap();
        assert!(replica.header().max_frame < before);
        assert_eq!(check(&path, round), (ROWS, "ok".into()), "round {round}");
        writer.execute_batch(update).unwrap();
        assert_eq!(check(&path, round + 1), (ROWS, "ok".into()), "round {round}");
    }
}
