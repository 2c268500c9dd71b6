//! Remembers which database handle (`sqlite3*`) is writing which replicated database, in this process.
//!
//! A transaction over several files in WAL mode is not atomic: SQLite commits one after the other (`vdbeCommit`), and
//! doesn't report a crash in between. With replication, the second file's commit may be refused after the first has
//! committed on all nodes. So a handle may write to one replicated database at a time; other replicated databases are
//! read-only to that handle until the transaction ends.
//!
//! A transaction may wait for a reservation before it reads ([`super::write_intent`]). To avoid deadlock, it must not
//! hold anything that another transaction waits for, and must not wait for its own thread.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::ThreadId;

/// Maps a handle to the database that it holds, and to its thread.
type Holders = BTreeMap<usize, (String, ThreadId)>;

static WRITING: Mutex<Holders> = Mutex::new(BTreeMap::new());
static RESERVED: Mutex<Holders> = Mutex::new(BTreeMap::new());

fn lock(holders: &'static Mutex<Holders>) -> MutexGuard<'static, Holders> {
    holders.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A handle's right to write, until this is dropped.
#[derive(Debug)]
pub(super) struct WriteGuard(usize);

/// The handle is already writing to another replicated database.
#[derive(Debug, thiserror::Error)]
#[error("this transaction writes to {database}")]
pub(super) struct AlreadyWriting {
    database: String,
}

impl WriteGuard {
    /// Registers a handle, by its address, that is about to write. Fails if it is already writing to a database.
    /// Returns `None` if the host doesn't provide the handle.
    pub(super) fn begin(handle: usize, database: &str) -> Result<Option<WriteGuard>, AlreadyWriting> {
        if handle == 0 {
            return Ok(None);
        }
        match lock(&WRITING).entry(handle) {
            Entry::Occupied(other) => Err(AlreadyWriting { database: other.get().0.clone() }),
            Entry::Vacant(entry) => {
                entry.insert((database.to_owned(), std::thread::current().id()));
                Ok(Some(WriteGuard(handle)))
            }
        }
    }
}

impl Drop for WriteGuard {
    fn drop(&mut self) {
        lock(&WRITING).remove(&self.0);
    }
}

/// A handle that holds a reservation, or is waiting for one.
#[derive(Debug)]
pub(super) struct ReservationGuard(usize);

impl ReservationGuard {
    /// Registers a handle that is about to wait for a reservation. Returns `None` if waiting could deadlock.
    pub(super) fn begin(handle: usize, database: &str) -> Option<ReservationGuard> {
        let thread = std::thread::current().id();
        let would_deadlock = |holders: &Holders| {
            holders.contains_key(&handle)
                || holders.values().any(|(name, owner)| name == database && *owner == thread)
        };
        if would_deadlock(&lock(&WRITING)) {
            return None;
        }
        let mut reserved = lock(&RESERVED);
        if would_deadlock(&reserved) {
            return None;
        }
        reserved.insert(handle, (database.to_owned(), thread));
        Some(ReservationGuard(handle))
    }
}

impl Drop for ReservationGuard {
    fn drop(&mut self) {
        lock(&RESERVED).remove(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handle_writes_to_one_database_at_a_time() {
        let first = WriteGuard::begin(0x1000, "a").unwrap();
        assert_eq!(WriteGuard::begin(0x1000, "b").unwrap_err().database, "a");
        let other = WriteGuard::begin(0x2000, "b").unwrap();
        assert!(first.is_some() && other.is_some());
        drop(first);
        assert!(WriteGuard::begin(0x1000, "b").unwrap().is_some());
        assert!(WriteGuard::begin(0, "a").unwrap().is_none() && WriteGuard::begin(0, "b").unwrap().is_none());
    }

    #[test]
    fn a_reservation_that_could_deadlock_is_refused() {
        let elsewhere =
            |handle, name| std::thread::scope(|s| s.spawn(|| ReservationGuard::begin(handle, name)).join());
        let first = ReservationGuard::begin(0x5000, "c").unwrap();
        assert!(ReservationGuard::begin(0x5000, "d").is_none(), "the handle already has a reservation");
        assert!(
            ReservationGuard::begin(0x6000, "c").is_none(),
            "this thread has already reserved the database"
        );
        assert!(elsewhere(0x6000, "c").unwrap().is_some());
        drop(first);
        let writes = WriteGuard::begin(0x5000, "c").unwrap();
        assert!(
            ReservationGuard::begin(0x5000, "d").is_none() && ReservationGuard::begin(0x6000, "c").is_none()
        );
        assert!(elsewhere(0x6000, "c").unwrap().is_some());
        drop(writes);
        assert!(ReservationGuard::begin(0x6000, "c").is_some());
    }
}
