//! Opens past states as read-only databases in this process's own SQLite, by a VFS made with the crate `sqlite-vfs`. A
//! file's name there is the key of an open state: `NAME@INDEX.NUMBER`.

use super::past::Past;
use crate::core::lock::lock;
use crate::db::sql::uri_path;
use rusqlite::{Connection, OpenFlags};
use sqlite_vfs::{DatabaseHandle, LockKind, OpenKind, OpenOptions, Vfs, WalDisabled};
use std::collections::HashMap;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, Mutex, Weak};
use std::time::Duration;
use tracing::error;

const NAME: &std::ffi::CStr = c"quire-past";

/// States that are open, by their keys.
static OPEN: LazyLock<Mutex<HashMap<String, Weak<Past>>>> = LazyLock::new(Mutex::default);
/// Without the VFS, SQLite says that there is none of its name.
static REGISTERED: LazyLock<()> = LazyLock::new(|| {
    if let Err(error) = sqlite_vfs::register(NAME.to_str().unwrap_or_default(), Moments, false) {
        error!("historical reads are unavailable: {error}");
    }
});

impl Past {
    /// Registers it at the VFS, as long as there is a reference to it.
    pub(super) fn share(mut self) -> Arc<Past> {
        static KEYS: AtomicU64 = AtomicU64::new(0);
        self.key = format!("{}@{}.{}", self.database(), self.index, KEYS.fetch_add(1, Relaxed));
        let past = Arc::new(self);
        lock(&OPEN).insert(past.key.clone(), Arc::downgrade(&past));
        past
    }

    /// Opens it in SQLite. Blocks, as its reads do: not for threads that run tasks.
    pub fn connect(self: &Arc<Past>) -> Result<Connection, rusqlite::Error> {
        LazyLock::force(&REGISTERED);
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        Connection::open_with_flags_and_vfs(&self.key, flags, NAME)
    }

    /// Adds it to a connection of another VFS, under this schema name.
    pub fn attach_to(&self, connection: &Connection, schema: &str) -> Result<(), rusqlite::Error> {
        LazyLock::force(&REGISTERED);
        let uri = format!("file:{}?vfs={}&mode=ro", uri_path(Path::new(&self.key)), NAME.to_string_lossy());
        connection.execute("ATTACH ?1 AS ?2", [&uri, schema]).map(drop)
    }

    /// The same with another state, as the schema `was`.
    pub fn connect_with(self: &Arc<Past>, other: &Past) -> Result<Connection, rusqlite::Error> {
        let connection = self.connect()?;
        connection.execute("ATTACH ?1 AS was", [&other.key])?;
        Ok(connection)
    }
}

impl Drop for Past {
    fn drop(&mut self) {
        lock(&OPEN).remove(&self.key);
    }
}

struct Moments;

/// A file that SQLite has open.
enum Open {
    State(Arc<Past>, LockKind),
    /// Temporary files, for sorting.
    Temporary(std::fs::File),
}

fn read_only() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "a past state can't be changed")
}

impl Vfs for Moments {
    type Handle = Open;

    fn open(&self, name: &str, options: OpenOptions) -> Result<Open, io::Error> {
        match options.kind {
            OpenKind::MainDb => {
                let past = lock(&OPEN).get(name).and_then(Weak::upgrade);
                past.map(|past| Open::State(past, LockKind::None))
                    .ok_or_else(|| io::ErrorKind::NotFound.into())
            }
            OpenKind::TempDb | OpenKind::TempJournal | OpenKind::TransientDb | OpenKind::SubJournal => {
                tempfile::tempfile().map(Open::Temporary)
            }
            OpenKind::MainJournal | OpenKind::SuperJournal | OpenKind::Wal => Err(read_only()),
        }
    }

    fn delete(&self, _: &str) -> Result<(), io::Error> {
        Err(read_only())
    }

    fn exists(&self, _: &str) -> Result<bool, io::Error> {
        Ok(false)
    }

    fn temporary_name(&self) -> String {
        String::new()
    }

    fn random(&self, buffer: &mut [i8]) {
        let mut bytes = vec![0; buffer.len()];
        // Zeros are enough, as nothing is written here.
        let _ = getrandom::fill(&mut bytes);
        buffer.iter_mut().zip(bytes).for_each(|(to, byte): (&mut i8, u8)| *to = byte as i8);
    }

    fn sleep(&self, duration: Duration) -> Duration {
        std::thread::sleep(duration);
        duration
    }
}

impl DatabaseHandle for Open {
    type WalIndex = WalDisabled;

    fn size(&self) -> Result<u64, io::Error> {
        match self {
            Open::State(past, _) => Ok(past.size()),
            Open::Temporary(file) => Ok(file.metadata()?.len()),
        }
    }

    fn read_exact_at(&mut self, out: &mut [u8], offset: u64) -> Result<(), io::Error> {
        match self {
            Open::State(past, _) => past.read(out, offset),
            Open::Temporary(file) => file.read_exact_at(out, offset),
        }
    }

    fn write_all_at(&mut self, bytes: &[u8], offset: u64) -> Result<(), io::Error> {
        match self {
            Open::State(..) => Err(read_only()),
            Open::Temporary(file) => file.write_all_at(bytes, offset),
        }
    }

    fn sync(&mut self, _: bool) -> Result<(), io::Error> {
        Ok(())
    }

    fn set_len(&mut self, size: u64) -> Result<(), io::Error> {
        match self {
            Open::State(..) => Err(read_only()),
            Open::Temporary(file) => file.set_len(size),
        }
    }

    fn lock(&mut self, lock: LockKind) -> Result<bool, io::Error> {
        if let Open::State(_, held) = self {
            *held = lock;
        }
        Ok(true)
    }

    fn reserved(&mut self) -> Result<bool, io::Error> {
        Ok(false)
    }

    fn current_lock(&self) -> Result<LockKind, io::Error> {
        match self {
            Open::State(_, held) => Ok(*held),
            Open::Temporary(_) => Ok(LockKind::None),
        }
    }

    fn wal_index(&self, _: bool) -> Result<WalDisabled, io::Error> {
        Ok(WalDisabled)
    }
}
