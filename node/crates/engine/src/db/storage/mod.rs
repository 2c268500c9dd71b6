//! The files of one database on this node, and the locks on them. All I/O on an open database's files is here;
//! `db/apply/` tracks which entry they hold.
//!
//! | module | |
//! |---|---|
//! | `wal`, [`side_file`], `files` | the WAL; `NAME.db-quire`: durable index, hashes, publications; their lock |
//! | `pages` | reads pages from the WAL and the file, and runs SQLite's checkpoint |
//! | `growth`, [`feed_watermark`] | when a WAL needs a checkpoint; how far the change feed lets it go |
//! | `identity`, [`stamp`] | whether the paths still name the open files; who has written the database file |
//! | `incoming`, `behind` | `NAME.db-incoming`, a state from another node; `NAME.db-behind`, marks missing entries |
//! | [`creation`] | the files of a new database |

pub(crate) mod behind;
pub mod creation;
pub mod feed_watermark;
pub(crate) mod files;
pub(crate) mod growth;
mod identity;
pub(crate) mod incoming;
pub(crate) mod pages;
pub mod side_file;
pub mod stamp;
pub(crate) mod wal;

use crate::db::DbError;
use crate::runtime::{blocking, holds};
use bytes::Bytes;
use files::WritableFiles;
use identity::Identities;
use quire_node_core::command::{DbDescriptor, DbId};
use quire_node_util::files::remove_if_there;
use quire_node_util::lock::try_lock;
use quire_vfs::format::transaction::Transaction;
use quire_vfs::format::wal_index::{self, WalIndex};
use quire_vfs::format::{FormatError, PageSize};
use quire_vfs::gate::lock::GateLock;
use quire_vfs::holder::Holder;
use side_file::SideFile;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};
use tracing::{debug, warn};
use wal::{Wal, wal_path};

/// The open files of a database.
#[derive(Debug)]
pub struct Storage {
    id: DbId,
    name: String,
    page_size: PageSize,
    holder: Holder,
    gate_lock: GateLock,
    /// Whether this node holds `gate_lock`.
    has_gate_lock: AtomicBool,
    files: Mutex<WritableFiles>,
    /// Held while a thread changes the database file, or needs it unchanged.
    checkpointing: Mutex<()>,
    identities: Identities,
    /// The WAL's file, for reads that can't wait for `files`.
    wal_file: Arc<File>,
    /// The length of the WAL that the last pipelined commit has allocated, for itself and its predecessors.
    allocated_bytes: AtomicU64,
    /// Set once the WAL was found to lack published frames. Later appends may hide the gap again.
    has_lost_frames: AtomicBool,
    /// The length up to which the WAL's disk space was last allocated, which may be ahead of `allocated_bytes`.
    preallocated_bytes: AtomicU64,
    is_dropped: AtomicBool,
    /// Why the node has switched to other files, if it has.
    retired: OnceLock<String>,
    repair_requests: tokio::sync::mpsc::UnboundedSender<DbId>,
}

impl Storage {
    /// Takes over the files of a database that was just opened and recovered.
    pub(in crate::db) fn new(
        database: &DbDescriptor,
        (holder, gate_lock): (Holder, GateLock),
        (wal, side): (Wal, SideFile),
        repair_requests: tokio::sync::mpsc::UnboundedSender<DbId>,
    ) -> Storage {
        Storage {
            id: database.id,
            name: database.name.clone(),
            page_size: database.page_size,
            identities: Identities::of(holder.path()),
            wal_file: wal.file().clone(),
            allocated_bytes: AtomicU64::new(0),
            has_lost_frames: AtomicBool::new(false),
            preallocated_bytes: AtomicU64::new(0),
            holder,
            gate_lock,
            has_gate_lock: AtomicBool::new(false),
            files: Mutex::new(WritableFiles { wal, side }),
            checkpointing: Mutex::new(()),
            is_dropped: AtomicBool::new(false),
            retired: OnceLock::new(),
            repair_requests,
        }
    }

    pub(crate) fn path(&self) -> &Path {
        self.holder.path()
    }

    pub(crate) fn page_size(&self) -> PageSize {
        self.page_size
    }

    /// The database file and its wal-index. Never close another descriptor of either file: that drops the node's locks.
    pub(in crate::db) fn holder(&self) -> &Holder {
        &self.holder
    }

    /// Requests a check of this replica from the repair task.
    pub(crate) fn request_repair(&self) {
        let _ = self.repair_requests.send(self.id);
    }

    /// Builds an I/O error for the database file from the attempted operation and the reason.
    pub(in crate::db) fn error(&self, what: &'static str, why: &str) -> DbError {
        DbError::io(self.path(), what)(io::Error::other(why.to_owned()))
    }

    /// Decodes a logged transaction, and checks that it has this database's page size.
    pub(in crate::db) fn decode<'a>(&self, body: &'a Bytes) -> Result<Transaction<'a>, DbError> {
        let malformed = |error: FormatError| DbError::Format { path: self.path().to_owned(), error };
        let txn = Transaction::decode(body).map_err(malformed)?;
        if txn.page_size() != self.page_size {
            let reason = format!("its page size is not {} bytes", self.page_size);
            return Err(malformed(FormatError { what: "transaction", offset: 4, reason }));
        }
        Ok(txn)
    }

    /// Takes the gate lock if no app has it.
    pub(in crate::db) fn try_lock_gate(&self) -> io::Result<bool> {
        let is_locked = self.gate_lock.try_lock()?;
        self.has_gate_lock.store(is_locked, Ordering::SeqCst);
        Ok(is_locked)
    }

    /// Tests the gate lock without taking it, so any thread may call this.
    pub(in crate::db) fn is_gate_locked_by_other(&self) -> io::Result<bool> {
        self.gate_lock.is_locked_by_other()
    }

    /// Fails unless the node holds the gate lock, without which it must not write the WAL.
    pub(in crate::db) fn check_gate_lock(&self) -> Result<(), DbError> {
        let is_held = self.has_gate_lock.load(Ordering::SeqCst) || !holds!(GateLock);
        DbError::check(is_held, "the WAL would be written without the gate lock")
    }

    pub(in crate::db) fn unlock_gate(&self) {
        self.has_gate_lock.store(false, Ordering::SeqCst);
        if let Err(error) = self.gate_lock.unlock() {
            warn!(database = self.name, "gate lock: {error}");
        }
    }

    /// Waits until no checkpoint runs, and blocks new checkpoints until the guard is dropped.
    pub(in crate::db) fn lock_checkpoints(&self) -> MutexGuard<'_, ()> {
        blocking::lock(&self.checkpointing)
    }

    pub(in crate::db) fn try_lock_checkpoints(&self) -> Option<MutexGuard<'_, ()>> {
        try_lock(&self.checkpointing)
    }

    /// Waits until no checkpoint runs, but not beyond the deadline. Blocks.
    pub fn await_checkpoint(&self, deadline: Instant) {
        while try_lock(&self.checkpointing).is_none() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    pub(crate) fn is_dropped(&self) -> bool {
        self.is_dropped.load(Ordering::SeqCst)
    }

    pub(in crate::db) fn mark_dropped(&self) {
        self.is_dropped.store(true, Ordering::SeqCst);
    }

    /// Marks these files as retired, as the node is switching to new files.
    pub(in crate::db) fn retire(&self, why: &str) {
        let _ = self.retired.set(why.to_owned());
    }

    /// Why these files are retired, if they are.
    pub fn retired(&self) -> Option<&str> {
        self.retired.get().map(String::as_str)
    }

    /// Removes the WAL and the wal-index of an idle database, before the caller closes its files. Returns false if the
    /// WAL isn't fully checkpointed, or another process has the database open: a stock reader, or an app that has lost
    /// its connection to the node.
    pub(in crate::db) fn close(&mut self) -> bool {
        // Take an exclusive lock, as SQLite does when the last connection closes, so that no other process can open the
        // database meanwhile.
        match self.holder.exclude_readers() {
            Ok(true) => {}
            Ok(false) => return false,
            Err(error) => {
                warn!(database = self.name, "not closed: {error}");
                return false;
            }
        }
        if !self.is_wal_backfilled() {
            self.holder.admit_readers();
            return false;
        }
        let wal = wal_path(self.path());
        // If the removal fails, the WAL is emptied when the database is next opened.
        if let Err(error) = remove_if_there(&wal) {
            warn!("{}: {error}", wal.display());
        }
        self.holder.remove_index();
        debug!(database = self.name, "closed");
        true
    }

    /// Whether all frames of the WAL are in the file.
    fn is_wal_backfilled(&self) -> bool {
        let Ok(region0) = self.holder.region(0) else { return false };
        wal_index::read_header(region0)
            .is_some_and(|header| wal_index::backfilled(region0) >= header.max_frame)
    }
}

/// The path of a database's file, `NAME.db`, in the directory of databases.
pub fn database_path(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.{}", quire_vfs::shim::vfs::EXTENSION))
}
