//! A transaction is read back from the WAL, and again if it was refused in a leader change.

use crate::common::{Replica, new_database, set_gate, wal_path};
use quire_vfs::format::PageSize;
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::proto::{Outcome, Refusal, WalTarget};
use quire_vfs::gate::{DatabaseInfo, Gate, Grant};
use rusqlite::{Connection, OpenFlags};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Refuses the first attempt. If it has a `wal`, it changes that file's last byte before it resumes the transaction.
struct Node {
    info: DatabaseInfo,
    wal: Option<PathBuf>,
    attempts: Arc<Mutex<Vec<TxnId>>>,
}

impl Gate for Node {
    fn info(&self) -> &DatabaseInfo {
        &self.info
    }

    fn acquire(&mut self, _: Duration) -> Result<Grant, Refusal> {
        Ok(Grant { token: 1, base: 1, pages: 1 })
    }

    fn part(&mut self, _: &Grant, _: Vec<u8>) -> Result<(), Refusal> {
        unreachable!()
    }

    fn commit(&mut self, _: &Grant, id: TxnId, _: WalTarget, _: Vec<u8>) -> Outcome {
        let mut attempts = self.attempts.lock().unwrap();
        attempts.push(id);
        if attempts.len() == 1 {
            Outcome::Refused("the leader changed".into())
        } else {
            Outcome::Committed(2)
        }
    }

    fn resume(&mut self, _: &Grant, _: Duration) -> Option<Result<(), Refusal>> {
        if let Some(wal) = &self.wal {
            let wal = File::options().write(true).open(wal).unwrap();
            wal.write_all_at(&[0xff], wal.metadata().unwrap().len() - 1).unwrap();
        }
        Some(Ok(()))
    }

    fn release(&mut self, _: Grant, _: bool) {}
}

/// Commits one page. Returns whether that succeeded, and the ids that were sent.
fn commit(overwrites: bool) -> (bool, Vec<TxnId>) {
    let dir = tempfile::tempdir().unwrap();
    let path = new_database(dir.path(), "node", PageSize::DEFAULT);
    let _replica = Replica::open(&path, PageSize::DEFAULT);
    let (attempts, wal) = (Arc::new(Mutex::new(Vec::new())), overwrites.then(|| wal_path(&path)));
    let sent = attempts.clone();
    set_gate(&path, move |info| Node { info, wal: wal.clone(), attempts: attempts.clone() });
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_URI;
    let db = Connection::open_with_flags(format!("file:{}?vfs=quire", path.display()), flags).unwrap();
    (db.execute_batch("PRAGMA user_version = 3").is_ok(), sent.lock().unwrap().clone())
}

#[test]
fn a_resumed_transaction_has_a_new_id() {
    let (has_committed, ids) = commit(false);
    assert!(has_committed && ids.len() == 2 && ids[0] != ids[1], "{ids:?}");
}

/// A `cp` can overwrite the WAL between two attempts, and its content must not be replicated.
#[test]
fn a_transaction_whose_frames_were_overwritten_is_not_sent_again() {
    let (has_committed, ids) = commit(true);
    assert_eq!((has_committed, ids.len()), (false, 1));
}

/// A `cp` of an earlier WAL over the spilled pages of an open transaction must not commit the copy's pages.
#[test]
fn a_transaction_whose_spilled_pages_were_overwritten_is_not_sent() {
    let dir = tempfile::tempdir().unwrap();
    let path = new_database(dir.path(), "node", PageSize::DEFAULT);
    let _replica = Replica::open(&path, PageSize::DEFAULT);
    let attempts = Arc::new(Mutex::new(Vec::new()));
    let sent = attempts.clone();
    set_gate(&path, move |info| Node { info, wal: None, attempts: attempts.clone() });
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_URI;
    let db = Connection::open_with_flags(format!("file:{}?vfs=quire", path.display()), flags).unwrap();
    let spill = |letter| {
        let insert = format!("INSERT INTO t VALUES (printf('%.200000c', '{letter}'))");
        db.execute_batch(&format!("PRAGMA cache_size = 5; BEGIN; CREATE TABLE t(x); {insert}")).unwrap();
    };
    spill('a');
    db.execute_batch("ROLLBACK").unwrap();
    let copy = std::fs::read(wal_path(&path)).unwrap();
    spill('b');
    assert_eq!(std::fs::metadata(wal_path(&path)).unwrap().len(), copy.len() as u64);
    std::fs::write(wal_path(&path), copy).unwrap();
    assert!(db.execute_batch("COMMIT").is_err());
    assert!(sent.lock().unwrap().is_empty());
}
