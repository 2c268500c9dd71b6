//! Opens historical views as read-only databases in this process's SQLite, through a VFS built on `sqlite-vfs`. A
//! view's file name is its key: `NAME@INDEX.NUMBER`.

use super::view::HistoricalView;
use quire_node_util::files::uri_path;
use quire_node_util::lock::lock;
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

const VFS_NAME: &std::ffi::CStr = c"quire-history";

/// The open views, by key.
static OPEN_VIEWS: LazyLock<Mutex<HashMap<String, Weak<HistoricalView>>>> = LazyLock::new(Mutex::default);
/// If registration fails, SQLite later reports that there is no such VFS.
static REGISTERED: LazyLock<()> = LazyLock::new(|| {
    if let Err(error) = sqlite_vfs::register(VFS_NAME.to_str().unwrap_or_default(), ViewVfs, false) {
        error!("historical reads are unavailable: {error}");
    }
});

impl HistoricalView {
    /// Registers the view with the VFS, until its last reference is dropped.
    pub fn share(mut self) -> Arc<HistoricalView> {
        static KEYS: AtomicU64 = AtomicU64::new(0);
        self.key = format!("{}@{}.{}", self.database(), self.index, KEYS.fetch_add(1, Relaxed));
        let view = Arc::new(self);
        lock(&OPEN_VIEWS).insert(view.key.clone(), Arc::downgrade(&view));
        view
    }

    /// Opens the view in SQLite. This and all reads block, so don't call it on an async thread.
    pub fn connect(self: &Arc<HistoricalView>) -> Result<Connection, rusqlite::Error> {
        LazyLock::force(&REGISTERED);
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        Connection::open_with_flags_and_vfs(&self.key, flags, VFS_NAME)
    }

    /// Attaches the view to a connection of another VFS, under this schema name.
    pub fn attach_to(&self, connection: &Connection, schema: &str) -> Result<(), rusqlite::Error> {
        LazyLock::force(&REGISTERED);
        let uri =
            format!("file:{}?vfs={}&mode=ro", uri_path(Path::new(&self.key)), VFS_NAME.to_string_lossy());
        connection.execute("ATTACH ?1 AS ?2", [&uri, schema]).map(drop)
    }

    /// Opens the view, and attaches another one as the schema `was`.
    pub fn connect_with(
        self: &Arc<HistoricalView>,
        other: &HistoricalView,
    ) -> Result<Connection, rusqlite::Error> {
        let connection = self.connect()?;
        connection.execute("ATTACH ?1 AS was", [&other.key])?;
        Ok(connection)
    }
}

impl Drop for HistoricalView {
    fn drop(&mut self) {
        lock(&OPEN_VIEWS).remove(&self.key);
    }
}

struct ViewVfs;

/// A file that SQLite has open.
enum OpenFile {
    View(Arc<HistoricalView>, LockKind),
    /// Temporary files, for sorting.
    Temporary(std::fs::File),
}

fn read_only() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "a historical state can't be changed")
}

impl Vfs for ViewVfs {
    type Handle = OpenFile;

    fn open(&self, name: &str, options: OpenOptions) -> Result<OpenFile, io::Error> {
        match options.kind {
            OpenKind::MainDb => {
                let view = lock(&OPEN_VIEWS).get(name).and_then(Weak::upgrade);
                view.map(|view| OpenFile::View(view, LockKind::None))
                    .ok_or_else(|| io::ErrorKind::NotFound.into())
            }
            OpenKind::TempDb | OpenKind::TempJournal | OpenKind::TransientDb | OpenKind::SubJournal => {
                tempfile::tempfile().map(OpenFile::Temporary)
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
        // If this fails, zeros will do: views are read-only.
        let _ = getrandom::fill(&mut bytes);
        buffer.iter_mut().zip(bytes).for_each(|(to, byte): (&mut i8, u8)| *to = byte as i8);
    }

    fn sleep(&self, duration: Duration) -> Duration {
        std::thread::sleep(duration);
        duration
    }
}

impl DatabaseHandle for OpenFile {
    type WalIndex = WalDisabled;

    fn size(&self) -> Result<u64, io::Error> {
        match self {
            OpenFile::View(view, _) => Ok(view.size()),
            OpenFile::Temporary(file) => Ok(file.metadata()?.len()),
        }
    }

    fn read_exact_at(&mut self, out: &mut [u8], offset: u64) -> Result<(), io::Error> {
        match self {
            OpenFile::View(view, _) => view.read(out, offset),
            OpenFile::Temporary(file) => file.read_exact_at(out, offset),
        }
    }

    fn write_all_at(&mut self, bytes: &[u8], offset: u64) -> Result<(), io::Error> {
        match self {
            OpenFile::View(..) => Err(read_only()),
            OpenFile::Temporary(file) => file.write_all_at(bytes, offset),
        }
    }

    fn sync(&mut self, _: bool) -> Result<(), io::Error> {
        Ok(())
    }

    fn set_len(&mut self, size: u64) -> Result<(), io::Error> {
        match self {
            OpenFile::View(..) => Err(read_only()),
            OpenFile::Temporary(file) => file.set_len(size),
        }
    }

    fn lock(&mut self, lock: LockKind) -> Result<bool, io::Error> {
        if let OpenFile::View(_, held) = self {
            *held = lock;
        }
        Ok(true)
    }

    fn reserved(&mut self) -> Result<bool, io::Error> {
        Ok(false)
    }

    fn current_lock(&self) -> Result<LockKind, io::Error> {
        match self {
            OpenFile::View(_, held) => Ok(*held),
            OpenFile::Temporary(_) => Ok(LockKind::None),
        }
    }

    fn wal_index(&self, _: bool) -> Result<WalDisabled, io::Error> {
        Ok(WalDisabled)
    }
}
