//! Opens the node's own SQL connections. They go through the quire VFS like an app's, with the gate that the caller
//! provides. A connection opened without a gate is a checkpointer; only checkpointers may write a database file.

use super::DbError;
use super::own_writer::{GateLog, WatchedGate};
use quire_node_util::extensions::{self, ExtensionError};
use quire_vfs::format::PageSize;
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::proto::{Outcome, Refusal, RefusalCode, WalTarget};
use quire_vfs::gate::{DatabaseInfo, Gate, Grant};
use quire_vfs::shim::ffi::Api;
use quire_vfs::shim::vfs::{self, RegisterError};
use rusqlite::{Connection, OpenFlags, ffi};
use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The first SQLite version without the race between a checkpoint and a WAL restart.
pub(crate) const MIN_VERSION: i32 = 3_051_003;
const _: () = assert!(ffi::SQLITE_VERSION_NUMBER >= MIN_VERSION, "the bundled SQLite has the WAL-reset bug");

/// The functions of the SQLite that is linked into this program.
pub fn api() -> Api {
    // SAFETY: each function has the C signature that `Api` names; the types differ in name only, being
    // declared twice (here and by rusqlite) for the same C structs.
    unsafe {
        Api {
            libversion_number: ffi::sqlite3_libversion_number,
            mprintf: ffi::sqlite3_mprintf,
            vfs_find: std::mem::transmute::<
                unsafe extern "C" fn(*const std::ffi::c_char) -> *mut ffi::sqlite3_vfs,
                unsafe extern "C" fn(*const std::ffi::c_char) -> *mut quire_vfs::shim::ffi::sqlite3_vfs,
            >(ffi::sqlite3_vfs_find),
            vfs_register: std::mem::transmute::<
                unsafe extern "C" fn(*mut ffi::sqlite3_vfs, i32) -> i32,
                unsafe extern "C" fn(*mut quire_vfs::shim::ffi::sqlite3_vfs, i32) -> i32,
            >(ffi::sqlite3_vfs_register),
            log: ffi::sqlite3_log,
            uri_parameter: ffi::sqlite3_uri_parameter,
            filename_database: ffi::sqlite3_filename_database,
            statements: None,
        }
    }
}

/// Why the node can't use its SQLite.
#[derive(Debug, thiserror::Error)]
pub enum SqlError {
    /// The linked SQLite, with this version number, is too old.
    #[error(
        "linked with SQLite {0}, which loses commits when a checkpoint races a WAL reset; 3.51.3 is needed"
    )]
    Version(i32),
    /// Registering the VFS failed.
    #[error(transparent)]
    Register(#[from] RegisterError),
    /// An extension of `--load-extension` doesn't load.
    #[error(transparent)]
    Extension(#[from] ExtensionError),
}

/// Like [`register`], and sets the process's extensions. They come second, as SQLite's allocator must be set first.
pub fn register_with_extensions(paths: &[PathBuf]) -> Result<(), SqlError> {
    register()?;
    Ok(extensions::init(paths)?)
}

/// Registers the quire VFS in this process.
pub fn register() -> Result<(), SqlError> {
    let version = rusqlite::version_number();
    if version < MIN_VERSION {
        return Err(SqlError::Version(version));
    }
    super::memory::install();
    // SAFETY: `sqlite3_initialize` may be called at any time; the library is part of this program.
    unsafe { ffi::sqlite3_initialize() };
    let opener = |request: &vfs::OpenRequest| {
        let (_, name) = vfs::locate(&request.path)?;
        if let Some(gate) = GATE.take() {
            return Ok(gate);
        }
        Ok(Box::new(ReadOnlyGate::new(name, PageSize::DEFAULT, true)) as Box<dyn Gate>)
    };
    // SAFETY: as above.
    unsafe { vfs::register(api(), Box::new(opener), false)? };
    Ok(())
}

thread_local! {
    /// The gate for the connection that this thread is opening.
    static GATE: RefCell<Option<Box<dyn Gate>>> = const { RefCell::new(None) };
}

/// Opens a connection that uses `gate`. A thread-local passes the gate to the VFS, as SQLite opens the main file at
/// once, on this thread.
pub fn open(database: &Path, flags: OpenFlags, gate: Box<dyn Gate>) -> Result<Connection, DbError> {
    GATE.set(Some(gate));
    let opened =
        Connection::open_with_flags_and_vfs(database, flags | OpenFlags::SQLITE_OPEN_NO_MUTEX, c"quire");
    GATE.set(None);
    opened.map_err(error(database, "opening it"))
}

/// Opens a connection that may read and checkpoint the database, but writes no transactions.
pub fn checkpointer(database: &Path) -> Result<Connection, DbError> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    Connection::open_with_flags_and_vfs(database, flags, c"quire").map_err(error(database, "opening it"))
}

/// Opens a connection that only reads.
pub fn reader(database: &Path, name: &str, page_size: PageSize) -> Result<Connection, DbError> {
    let gate = ReadOnlyGate::new(name.to_owned(), page_size, false);
    open(database, OpenFlags::SQLITE_OPEN_READ_ONLY, Box::new(gate))
}

/// Opens a connection that writes through this gate, with a [`GateLog`] of the gate's responses. Use it only on threads
/// that may block.
pub fn writer(database: &Path, gate: Box<dyn Gate>) -> Result<(Connection, GateLog), DbError> {
    let (gate, gate_log) = WatchedGate::wrap(gate);
    Ok((open(database, OpenFlags::SQLITE_OPEN_READ_WRITE, Box::new(gate))?, gate_log))
}

/// Adds the file and the operation to a SQLite error.
pub(crate) fn error(database: &Path, what: &'static str) -> impl Fn(rusqlite::Error) -> DbError {
    move |error| DbError::Sqlite { path: database.to_owned(), what, error }
}

/// The gate of the node's connections that don't write transactions: readers and the checkpointer.
#[derive(Debug)]
pub struct ReadOnlyGate {
    info: DatabaseInfo,
    is_checkpointer: bool,
}

impl ReadOnlyGate {
    /// A gate for the named database. With `is_checkpointer`, its connection may write the database file.
    pub fn new(name: String, page_size: PageSize, is_checkpointer: bool) -> ReadOnlyGate {
        let info = DatabaseInfo {
            name,
            node_id: 0,
            page_size,
            commit_deadline: Duration::ZERO,
            max_transaction: 0,
            part_bytes: 0,
            // These connections never wait for a checkpoint.
            wal_limit: u64::MAX,
        };
        ReadOnlyGate { info, is_checkpointer }
    }
}

impl Gate for ReadOnlyGate {
    fn info(&self) -> &DatabaseInfo {
        &self.info
    }

    fn acquire(&mut self, _: Duration) -> Result<Grant, Refusal> {
        Err(Refusal::new(RefusalCode::Invalid, "this connection writes no transactions"))
    }

    fn part(&mut self, _: &Grant, _: Vec<u8>) -> Result<(), Refusal> {
        Err(Refusal::new(RefusalCode::Invalid, "this connection writes no transactions"))
    }

    fn commit(&mut self, _: &Grant, _: TxnId, _: WalTarget, _: Vec<u8>) -> Outcome {
        Outcome::Refused("this connection writes no transactions".into())
    }

    fn release(&mut self, _: Grant, _: bool) {}

    fn is_checkpointer(&self) -> bool {
        self.is_checkpointer
    }
}
