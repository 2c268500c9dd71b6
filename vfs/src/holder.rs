//! Keeps a database open for the node, as one file object of SQLite's default VFS. Through that object the node holds
//! the locks that only it may take, maps the wal-index, and reads the database file.
//!
//! POSIX locks belong to the process: closing *any* descriptor of a file drops all of the process's locks on it. So the
//! node must not open `NAME.db` or `NAME.db-shm` by any other means while it holds the database. Opening them through
//! SQLite is safe, as the unix VFS tracks the descriptors of all file objects in the process. (The WAL file carries no
//! locks.)

use crate::format::wal_index::{self, REGION_SIZE, Region, WalIndex};
use crate::format::{PageNo, PageSize};
use crate::guard::Guarded;
use crate::shim::ffi::*;
use crate::shim::host::HostFile;
use crate::shim::vfs::c_path;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use std::ffi::{CString, c_int};
use std::path::{Path, PathBuf};
use std::ptr::NonNull;
use std::sync::Mutex;

/// Why the node can't hold a database.
#[derive(Debug, thiserror::Error)]
pub enum HoldError {
    /// A call to SQLite's VFS failed.
    #[error("{}: {what} failed with SQLite code {code}", path.display())]
    Sqlite {
        /// The database file.
        path: PathBuf,
        /// What was attempted.
        what: &'static str,
        /// SQLite's (extended) result code.
        code: c_int,
    },
    /// Another process holds a lock that is reserved for the node.
    #[error(
        "{}: another process holds SQLite's {lock} lock, so it writes or checkpoints without the quire VFS; \
         end it", path.display()
    )]
    Locked {
        /// The database file.
        path: PathBuf,
        /// The lock's name.
        lock: &'static str,
    },
    /// A system call failed.
    #[error("{}: {error}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        error: std::io::Error,
    },
    /// The path contains a NUL byte.
    #[error("{}: the path contains a NUL byte", path.display())]
    Path {
        /// The path.
        path: PathBuf,
    },
}

/// The byte of `-shm` of the first wal-index lock (SQLite's `UNIX_SHM_BASE`).
const FIRST_LOCK_BYTE: i64 = 120;
/// The byte of `-shm` that is locked by every process that maps the wal-index (SQLite's `UNIX_SHM_DMS`).
const DEAD_MAN_SWITCH: i64 = 128;
/// The byte range of the database file that readers lock (SQLite's `SHARED_FIRST` and `SHARED_SIZE`).
const SHARED_RANGE: (i64, i64) = (0x4000_0002, 510);

/// Whether another process holds a lock on a byte range.
fn is_locked(file: &std::fs::File, range: (i64, i64)) -> std::io::Result<bool> {
    Ok(lock_owner(file, range)?.is_some())
}

/// Another process that holds a lock on a byte range. Its id isn't positive if the kernel can't name it, as in another
/// PID namespace.
fn lock_owner(file: &std::fs::File, (start, len): (i64, i64)) -> std::io::Result<Option<libc::pid_t>> {
    let mut region = libc::flock {
        l_type: libc::F_WRLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: start,
        l_len: len,
        l_pid: 0,
    };
    // F_GETLK reports only the locks of other processes.
    fcntl(file, FcntlArg::F_GETLK(&mut region))?;
    Ok((region.l_type != libc::F_UNLCK as libc::c_short).then_some(region.l_pid))
}

/// Returns `(has_file_open, has_index_mapped)`: whether other processes have a database file open, and whether they
/// have its wal-index mapped. Except for short intervals, a SQLite connection has both or neither. This process must
/// have neither file open, as closing the descriptors of this check would drop the process's locks.
pub fn used_by_others(database: &Path) -> std::io::Result<(bool, bool)> {
    let open = |path: &Path| std::fs::OpenOptions::new().read(true).write(true).open(path);
    let is_in_use = |path: &Path, bytes| match open(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        file => is_locked(&file?, bytes),
    };
    let index = PathBuf::from(format!("{}-shm", database.display()));
    Ok((is_in_use(database, SHARED_RANGE)?, is_in_use(&index, (DEAD_MAN_SWITCH, 1))?))
}

/// A wal-index lock, by SQLite's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexLock {
    /// WRITE, held by a writer.
    Write,
    /// CKPT, held by a checkpointer.
    Checkpoint,
    /// RECOVER: readers that find no valid header wait for its holder.
    Recover,
    /// Reader slots 1 to 4, which must be free to restart the WAL.
    Readers,
    /// All reader slots, which must be free for a checkpoint. Readers in slot 0 read only the database file.
    AllReaders,
    /// One reader slot, from 0 to 4.
    Reader(usize),
}

impl IndexLock {
    fn range(self) -> (c_int, c_int) {
        match self {
            IndexLock::Write => (WAL_WRITE_LOCK, 1),
            IndexLock::Checkpoint => (WAL_CKPT_LOCK, 1),
            IndexLock::Recover => (WAL_RECOVER_LOCK, 1),
            IndexLock::Readers => (WAL_READ_LOCK0 + 1, 4),
            IndexLock::AllReaders => (WAL_READ_LOCK0, 5),
            IndexLock::Reader(slot) => (WAL_READ_LOCK0 + slot as c_int, 1),
        }
    }

    fn name(self) -> &'static str {
        match self {
            IndexLock::Write => "WRITE",
            IndexLock::Checkpoint => "CKPT",
            IndexLock::Recover => "RECOVER",
            IndexLock::Readers | IndexLock::AllReaders | IndexLock::Reader(_) => "READ",
        }
    }
}

/// An open database file of the host's VFS, with SHARED on the file and the wal-index mapped.
pub struct Holder {
    path: PathBuf,
    file: HostFile,
    /// A descriptor of `-shm` for lock and size queries. Closing it drops this process's locks on `-shm`, so it is
    /// closed after `file`.
    shm: std::fs::File,
    /// The allocation behind `file`, and the file name, to which the VFS keeps a pointer.
    _memory: Box<[u128]>,
    _name: CString,
    regions: Mutex<Vec<Mapped>>,
    /// Whether to delete the wal-index on drop.
    removes_index: bool,
}

struct Mapped {
    region: NonNull<Region>,
    guard: Guarded,
}

// SAFETY: a mapped region is shared memory made of atomics, usable from every thread.
unsafe impl Send for Mapped {}

// SAFETY: the unix VFS guards what file objects of one process share with its own mutexes, and the methods used through
// `&Holder` (xRead by pread, xShmMap under `regions`, xShmLock) touch no unguarded state of the object.
unsafe impl Sync for Holder {}

impl std::fmt::Debug for Holder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Holder").field("path", &self.path).finish_non_exhaustive()
    }
}

impl Holder {
    /// Opens an existing database, takes SHARED on the file and maps the wal-index.
    ///
    /// # Safety
    /// `api` must hold functions of one SQLite library, initialised and loaded until the process ends.
    pub unsafe fn open(api: &Api, path: &Path) -> Result<Holder, HoldError> {
        // The layout that a VFS expects: the name is followed by an empty list of URI parameters and by empty journal
        // and WAL names (sqlite3_create_filename).
        let name = c_path(path).ok_or_else(|| HoldError::Path { path: path.to_owned() })?;
        let err = |what, code| HoldError::Sqlite { path: path.to_owned(), what, code };
        let shm_path = PathBuf::from(format!("{}-shm", path.display()));
        let shm =
            std::fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&shm_path);
        let shm = shm.map_err(|error| HoldError::Io { path: shm_path, error })?;
        let mut padded = vec![0u8; 4];
        padded.extend_from_slice(name.as_bytes_with_nul());
        padded.extend_from_slice(&[0; 8]);
        // SAFETY: the buffer contains NULs on purpose; it is only used as memory with a stable address.
        let padded = unsafe { CString::from_vec_unchecked(padded) };
        // SAFETY: the caller vouches for `api`; file and name live as long as the Holder, at fixed addresses.
        let (file, memory) = unsafe {
            let vfs = default_host(api);
            if vfs.is_null() {
                return Err(err("finding the default VFS", SQLITE_ERROR));
            }
            let mut memory = vec![0u128; ((*vfs).file_size as usize).div_ceil(16)].into_boxed_slice();
            let object = memory.as_mut_ptr().cast::<sqlite3_file>();
            let flags = SQLITE_OPEN_READWRITE | SQLITE_OPEN_MAIN_DB;
            let mut out = 0;
            let open = (*vfs).open.ok_or_else(|| err("opening", SQLITE_ERROR))?;
            match open(vfs, padded.as_ptr().add(4), object, flags, &mut out) {
                SQLITE_OK if out & SQLITE_OPEN_READONLY == 0 => (HostFile::new(object), memory),
                SQLITE_OK => {
                    HostFile::new(object).close();
                    return Err(err("opening it for writing", SQLITE_CANTOPEN));
                }
                code => return Err(err("opening it", code)),
            }
        };
        let holder = Holder {
            path: path.to_owned(),
            file,
            shm,
            _memory: memory,
            _name: padded,
            regions: Mutex::new(Vec::new()),
            removes_index: false,
        };
        match holder.file.lock(SQLITE_LOCK_SHARED) {
            SQLITE_OK => {}
            SQLITE_BUSY => return Err(HoldError::Locked { path: path.to_owned(), lock: "EXCLUSIVE" }),
            code => return Err(err("locking it", code)),
        }
        holder.region(0)?;
        Ok(holder)
    }

    /// The database file's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the wal-index was truncated after it was mapped.
    pub fn has_lost_index(&self) -> bool {
        let regions = self.regions.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let size = (regions.len() * REGION_SIZE) as u64;
        // The size is checked first, as memory beyond the end must not be read.
        self.shm.metadata().is_ok_and(|metadata| metadata.len() < size)
            || regions.iter().any(|mapped| mapped.guard.is_lost())
            // SAFETY: as in `region`.
            || regions.first().is_some_and(|first| wal_index::is_cleared(unsafe { first.region.as_ref() }))
    }

    /// Whether another process has the wal-index mapped: it holds SHARED on the dead-man byte of `-shm`.
    pub fn others_attached(&self) -> Result<bool, HoldError> {
        let locked = is_locked(&self.shm, (DEAD_MAN_SWITCH, 1));
        locked.map_err(|error| HoldError::Io { path: self.path.clone(), error })
    }

    /// The id of another process that holds a wal-index lock, if the kernel names one.
    pub fn lock_owner(&self, lock: IndexLock) -> Option<u32> {
        let (offset, n) = lock.range();
        let pid = lock_owner(&self.shm, (FIRST_LOCK_BYTE + i64::from(offset), n.into())).ok()??;
        u32::try_from(pid).ok().filter(|pid| *pid != 0)
    }

    /// Takes a wal-index lock exclusively. Returns `Ok(false)` if it is busy.
    pub fn try_lock(&self, lock: IndexLock) -> Result<bool, HoldError> {
        let (offset, n) = lock.range();
        match self.file.shm_lock(offset, n, SQLITE_SHM_LOCK | SQLITE_SHM_EXCLUSIVE) {
            SQLITE_OK => Ok(true),
            SQLITE_BUSY => Ok(false),
            code => Err(HoldError::Sqlite { path: self.path.clone(), what: "locking the wal-index", code }),
        }
    }

    /// Takes a wal-index lock that is reserved for the node.
    pub fn lock(&self, lock: IndexLock) -> Result<(), HoldError> {
        match self.try_lock(lock)? {
            true => Ok(()),
            false => Err(HoldError::Locked { path: self.path.clone(), lock: lock.name() }),
        }
    }

    /// Releases a wal-index lock.
    pub fn unlock(&self, lock: IndexLock) {
        let (offset, n) = lock.range();
        self.file.shm_lock(offset, n, SQLITE_SHM_UNLOCK | SQLITE_SHM_EXCLUSIVE);
    }

    /// Keeps new readers out (they get SQLITE_BUSY) until [`Holder::admit_readers`]. Returns `Ok(false)` if there is a
    /// reader already.
    pub fn exclude_readers(&self) -> Result<bool, HoldError> {
        match self.file.lock(SQLITE_LOCK_EXCLUSIVE) {
            SQLITE_OK => Ok(true),
            SQLITE_BUSY => Ok(false),
            code => Err(HoldError::Sqlite { path: self.path.clone(), what: "locking it", code }),
        }
    }

    /// Downgrades the lock to SHARED.
    pub fn admit_readers(&self) {
        self.file.unlock(SQLITE_LOCK_SHARED);
    }

    /// Marks the wal-index for deletion when the holder is dropped. No other process may be using the index, which
    /// [`Holder::exclude_readers`] ensures.
    pub fn remove_index(&mut self) {
        self.removes_index = true;
    }

    /// Size of the database file, in bytes.
    pub fn file_size(&self) -> Result<u64, HoldError> {
        let err = |code| HoldError::Sqlite { path: self.path.clone(), what: "reading its size", code };
        self.file.file_size().map_err(err)
    }

    /// Reads a page of the database *file*, ignoring the WAL. Pages beyond the end read as zeros.
    pub fn read_page(&self, page: PageNo, size: PageSize, out: &mut [u8]) -> Result<(), HoldError> {
        const SHORT_READ: c_int = SQLITE_IOERR | (2 << 8);
        match self.file.read(out, size.offset_of(page)) {
            SQLITE_OK | SHORT_READ => Ok(()),
            code => Err(HoldError::Sqlite { path: self.path.clone(), what: "reading it", code }),
        }
    }

    /// Writes a page of the database *file*. Readers must be kept out.
    pub fn write_page(&self, page: PageNo, size: PageSize, data: &[u8]) -> Result<(), HoldError> {
        self.checked("writing it", self.file.write(data, size.offset_of(page)))
    }

    /// Truncates the database *file* to a number of pages, and syncs it. Readers must be kept out.
    pub fn truncate_and_sync(&self, pages: u32, size: PageSize) -> Result<(), HoldError> {
        let bytes = i64::from(pages) * i64::from(size.get());
        if self.file_size()? > bytes as u64 {
            self.checked("truncating it", self.file.truncate(bytes))?;
        }
        self.sync()
    }

    /// Syncs the database *file*: its pages, its size and its modification time.
    pub fn sync(&self) -> Result<(), HoldError> {
        self.checked("syncing it", self.file.sync(SQLITE_SYNC_NORMAL))
    }

    fn checked(&self, what: &'static str, code: c_int) -> Result<(), HoldError> {
        match code {
            SQLITE_OK => Ok(()),
            code => Err(HoldError::Sqlite { path: self.path.clone(), what, code }),
        }
    }
}

/// The VFS that the shim wraps: "unix", or else the default one.
unsafe fn default_host(api: &Api) -> *mut sqlite3_vfs {
    // SAFETY: the caller vouches for `api`. "unix" is the default VFS of every build for Unix.
    unsafe {
        let unix = (api.vfs_find)(c"unix".as_ptr());
        if unix.is_null() { (api.vfs_find)(std::ptr::null()) } else { unix }
    }
}

impl WalIndex for Holder {
    type Error = HoldError;

    fn region(&self, n: u32) -> Result<&Region, HoldError> {
        let err = |code| HoldError::Sqlite { path: self.path.clone(), what: "mapping the wal-index", code };
        let mut regions = self.regions.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        while regions.len() <= n as usize {
            let next = regions.len() as c_int;
            let mapped = self.file.shm_map(next, REGION_SIZE as c_int, 1).map_err(err)?;
            let region = NonNull::new(mapped.cast()).ok_or_else(|| err(SQLITE_IOERR_SHMMAP))?;
            regions.push(Mapped { region, guard: Guarded::new(region) });
        }
        // SAFETY: the region stays mapped until the Holder is dropped; it is page-aligned shared memory of
        // REGION_SIZE bytes that everyone accesses atomically, word by word.
        Ok(unsafe { regions[n as usize].region.as_ref() })
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // Unlock explicitly: the VFS would keep these locks until the process has closed all of its handles to the
        // index.
        self.unlock(IndexLock::Write);
        self.unlock(IndexLock::Checkpoint);
        self.regions.get_mut().unwrap_or_else(std::sync::PoisonError::into_inner).clear();
        self.file.shm_unmap(c_int::from(self.removes_index));
        self.file.unlock(SQLITE_LOCK_NONE);
        self.file.close();
    }
}
