//! The main file of a database that doesn't exist yet. SQLite leaves a new file empty until its first write. Many apps
//! create their tables only if they find it so, and `PRAGMA page_size` works only until then. A replicated database has a
//! page from the start. So it is created when the connection first runs a statement that uses it, or sets a mode
//! that is stored in it. This object then forwards all calls to an ordinary [`super::file::QuireFile`]. Its own methods
//! stay the same, as a VFS above this one may have copied them.
//!
//! Until then, SQLite passes two pointers, a limit and pragmas by file controls. It also reads the empty file: at the open,
//! and for the schema when it prepares a statement, as it does for many pragmas.

use super::caller::{Caller, HandleSlot};
use super::ffi::*;
use super::file::{FILE_SIZE, answer_pragma, guard};
use super::historical;
use super::host::{FileMemory, HostFile};
use super::pragma::{self, BeforeCreation, PragmaResult};
use super::vfs::{OpenRequest, QuireVfs, is_empty_file, is_uncreated, open_gate};
use crate::format::PageSize;
use std::cell::Cell;
use std::ffi::{c_char, c_int, c_void};

/// The file, as SQLite sees it. `xClose` drops it.
#[repr(C)]
struct DeferredFile {
    base: sqlite3_file,
    /// The database's file. It is open once `pending` is `None`.
    inner: FileMemory,
    pending: Option<Box<PendingOpen>>,
}

// SQLite allocates at least `FILE_SIZE` bytes for each file of this VFS.
const _: () = assert!(size_of::<DeferredFile>() <= FILE_SIZE as usize);

/// The arguments of `xOpen`, and the file controls since.
struct PendingOpen {
    vfs: &'static QuireVfs,
    request: OpenRequest,
    name: *const c_char,
    flags: c_int,
    controls: Vec<(c_int, *mut c_void)>,
    mmap_size: Option<i64>,
    /// From `PRAGMA page_size`.
    page_size: Option<PageSize>,
}

thread_local! {
    static IS_READING_EMPTY_FILE: Cell<bool> = const { Cell::new(false) };
}

/// Whether SQLite is loading the schema of a database that doesn't exist, on this thread.
pub(super) fn is_reading_empty_file() -> bool {
    IS_READING_EMPTY_FILE.get()
}

impl PendingOpen {
    /// Creates the database unless it exists by now, and opens it in `file`.
    ///
    /// # Safety
    /// `file` must have [`FILE_SIZE`] bytes, and SQLite must not have closed the deferred file.
    unsafe fn open(&self, file: *mut sqlite3_file) -> c_int {
        if let Some(page_size) = self.page_size {
            // This fails if another connection has chosen another size first, which SQLite accepts too. The open below
            // reports all other errors.
            let _ = open_gate(
                &OpenRequest { page_size: Some(page_size), ..self.request.clone() },
                std::process::id(),
                None,
            );
        }
        // SAFETY: as the caller vouches; SQLite keeps the name valid until `xClose`.
        unsafe { self.vfs.open_main(&self.request, self.name, file, self.flags, &mut 0) }
    }

    /// Whether SQLite locks the file only to load a schema, which the cluster doesn't have as far as this node knows.
    ///
    /// # Safety
    /// SQLite must be calling a method of the deferred file.
    unsafe fn loads_empty_schema(&self) -> bool {
        let slot = self.controls.iter().rfind(|(op, _)| *op == SQLITE_FCNTL_PDB);
        let slot = slot.map(|(_, slot)| HandleSlot(slot.cast()));
        // SAFETY: as the caller vouches.
        let caller = unsafe { Caller::new(slot, std::ptr::null(), self.vfs.api()) };
        caller.is_only_preparing() && is_uncreated(&self.request.path)
    }
}

/// Initializes `file` as the file of a database that doesn't exist yet.
///
/// # Safety
/// `file`, `name` and `flags` must be the arguments of `xOpen`.
pub(super) unsafe fn install(
    file: *mut sqlite3_file,
    vfs: &'static QuireVfs,
    request: OpenRequest,
    name: *const c_char,
    flags: c_int,
) {
    let deferred = DeferredFile {
        base: sqlite3_file { methods: &METHODS },
        inner: FileMemory::new(FILE_SIZE),
        pending: Some(Box::new(PendingOpen {
            vfs,
            request,
            name,
            flags,
            controls: Vec::new(),
            mmap_size: None,
            page_size: None,
        })),
    };
    // SAFETY: the allocation is large enough.
    unsafe { file.cast::<DeferredFile>().write(deferred) };
}

/// The database's file, if it is open.
///
/// # Safety
/// `file` must be one of ours and open.
unsafe fn opened(file: *mut sqlite3_file) -> Option<HostFile> {
    // SAFETY: as the caller vouches. The inner file stays open until `x_close`.
    unsafe {
        let DeferredFile { inner, pending, .. } = &*file.cast::<DeferredFile>();
        pending.is_none().then(|| HostFile::new(inner.as_ptr()))
    }
}

/// Creates and opens the database unless it is open, and then runs `call` on its file. After a failure, the next call
/// tries again.
///
/// # Safety
/// `file` must be one of ours and open.
unsafe fn open_and(file: *mut sqlite3_file, call: impl FnOnce(HostFile) -> c_int) -> c_int {
    // SAFETY: SQLite uses each file on one thread at a time. It keeps the name and the two pointers valid until
    // `xClose`.
    guard(SQLITE_CANTOPEN, || unsafe {
        let DeferredFile { inner, pending, .. } = &mut *file.cast::<DeferredFile>();
        if let Some(pending) = pending.as_deref() {
            let code = pending.open(inner.as_ptr());
            if code != SQLITE_OK {
                return code;
            }
        }
        let opened = HostFile::new(inner.as_ptr());
        if let Some(pending) = pending.take() {
            for (op, arg) in pending.controls {
                opened.file_control(op, arg);
            }
            if let Some(mut size) = pending.mmap_size {
                opened.file_control(SQLITE_FCNTL_MMAP_SIZE, (&raw mut size).cast());
            }
        }
        call(opened)
    })
}

static METHODS: sqlite3_io_methods = sqlite3_io_methods {
    version: 3,
    close: Some(x_close),
    read: Some(x_read),
    write: Some(x_write),
    truncate: Some(x_truncate),
    sync: Some(x_sync),
    file_size: Some(x_file_size),
    lock: Some(x_lock),
    unlock: Some(x_unlock),
    check_reserved_lock: Some(x_check_reserved_lock),
    file_control: Some(x_file_control),
    sector_size: Some(x_sector_size),
    device_characteristics: Some(x_device_characteristics),
    shm_map: Some(x_shm_map),
    shm_lock: Some(x_shm_lock),
    shm_barrier: Some(x_shm_barrier),
    shm_unmap: Some(x_shm_unmap),
    fetch: Some(x_fetch),
    unfetch: Some(x_unfetch),
};

/// The methods until the database is open: those of an empty, read-only file without locks. None reads its `file`.
static EMPTY: sqlite3_io_methods = sqlite3_io_methods {
    close: None,
    read: Some(empty_read),
    file_size: Some(empty_file_size),
    file_control: None,
    device_characteristics: Some(empty_device_characteristics),
    ..historical::METHODS
};

/// Defines trampolines that call the method of the database's file, or else that of [`EMPTY`].
macro_rules! forward {
    ($($name:ident => $method:ident ( $($arg:ident : $type:ty),* ) -> $ret:ty = $absent:expr;)*) => {$(
        unsafe extern "C" fn $name(file: *mut sqlite3_file $(, $arg: $type)*) -> $ret {
            // SAFETY: SQLite passes an open file of ours and what the method's contract asks for, which is passed on.
            unsafe {
                let (target, methods) = match opened(file) {
                    Some(inner) => (inner.as_ptr(), &*(*inner.as_ptr()).methods),
                    None => (file, &EMPTY),
                };
                match methods.$method {
                    Some(method) => method(target $(, $arg)*),
                    None => $absent,
                }
            }
        }
    )*};
}

forward! {
    x_read => read(data: *mut c_void, len: c_int, offset: i64) -> c_int = SQLITE_IOERR;
    x_write => write(data: *const c_void, len: c_int, offset: i64) -> c_int = SQLITE_IOERR;
    x_truncate => truncate(size: i64) -> c_int = SQLITE_IOERR;
    x_sync => sync(flags: c_int) -> c_int = SQLITE_IOERR;
    x_file_size => file_size(size: *mut i64) -> c_int = SQLITE_IOERR;
    x_check_reserved_lock => check_reserved_lock(out: *mut c_int) -> c_int = SQLITE_IOERR;
    x_sector_size => sector_size() -> c_int = 0;
    x_device_characteristics => device_characteristics() -> c_int = 0;
    x_shm_map => shm_map(region: c_int, size: c_int, extend: c_int, out: *mut *mut c_void) -> c_int = SQLITE_IOERR;
    x_shm_lock => shm_lock(offset: c_int, n: c_int, flags: c_int) -> c_int = SQLITE_IOERR;
    x_shm_barrier => shm_barrier() -> () = ();
    x_shm_unmap => shm_unmap(delete: c_int) -> c_int = SQLITE_IOERR;
    x_fetch => fetch(offset: i64, len: c_int, out: *mut *mut c_void) -> c_int = SQLITE_IOERR;
    x_unfetch => unfetch(offset: i64, page: *mut c_void) -> c_int = SQLITE_IOERR;
}

unsafe extern "C" fn x_close(file: *mut sqlite3_file) -> c_int {
    // SAFETY: SQLite closes each file once, and doesn't use it afterwards.
    unsafe {
        // Only under `quire run` may an open leave nothing but an empty file.
        let pending = (*file.cast::<DeferredFile>()).pending.as_deref();
        if pending.is_some_and(|it| !it.vfs.is_transparent() && is_empty_file(&it.request.path)) {
            open_and(file, |_| SQLITE_OK);
        }
        let code = opened(file).map_or(SQLITE_OK, HostFile::close);
        drop(file.cast::<DeferredFile>().read());
        (*file).methods = std::ptr::null();
        code
    }
}

unsafe extern "C" fn x_lock(file: *mut sqlite3_file, level: c_int) -> c_int {
    // SAFETY: SQLite passes an open file of ours.
    guard(SQLITE_IOERR, || unsafe {
        let pending = (*file.cast::<DeferredFile>()).pending.as_deref();
        if level == SQLITE_LOCK_SHARED && pending.is_some_and(|it| it.loads_empty_schema()) {
            IS_READING_EMPTY_FILE.set(true);
            return SQLITE_OK;
        }
        open_and(file, |opened| opened.lock(level))
    })
}

unsafe extern "C" fn x_unlock(file: *mut sqlite3_file, level: c_int) -> c_int {
    IS_READING_EMPTY_FILE.set(false);
    // SAFETY: SQLite passes an open file of ours.
    unsafe { opened(file) }.map_or(SQLITE_OK, |opened| opened.unlock(level))
}

unsafe extern "C" fn x_file_control(file: *mut sqlite3_file, op: c_int, arg: *mut c_void) -> c_int {
    // SAFETY: SQLite passes an open file of ours, on one thread at a time, and the argument that `op` requires.
    unsafe {
        match ((*file.cast::<DeferredFile>()).pending.as_deref_mut(), op) {
            (Some(pending), SQLITE_FCNTL_PDB | SQLITE_FCNTL_BUSYHANDLER) => pending.controls.push((op, arg)),
            // The result is the previous size. A negative size only asks for that.
            (Some(pending), SQLITE_FCNTL_MMAP_SIZE) => {
                let size = arg.cast::<i64>().replace(pending.mmap_size.unwrap_or(0));
                if size >= 0 {
                    pending.mmap_size = Some(size);
                }
            }
            (Some(pending), SQLITE_FCNTL_PRAGMA) => {
                let mut creates = false;
                let code = answer_pragma(pending.vfs.api(), arg, |name, value| {
                    match pragma::before_creation(name, value) {
                        BeforeCreation::PageSize(size) => pending.page_size = Some(size),
                        BeforeCreation::Row(text) => return PragmaResult::Row(text.to_owned()),
                        BeforeCreation::Create => creates = true,
                        BeforeCreation::Pass => {}
                    }
                    PragmaResult::Pass
                });
                return if creates { open_and(file, |opened| opened.file_control(op, arg)) } else { code };
            }
            _ => return open_and(file, |opened| opened.file_control(op, arg)),
        }
    }
    SQLITE_OK
}

unsafe extern "C" fn empty_read(_: *mut sqlite3_file, data: *mut c_void, len: c_int, _: i64) -> c_int {
    // SAFETY: SQLite passes a buffer of `len` bytes, which a short read must fill with zeros.
    unsafe { data.cast::<u8>().write_bytes(0, len.max(0) as usize) };
    SQLITE_IOERR_SHORT_READ
}

unsafe extern "C" fn empty_file_size(_: *mut sqlite3_file, size: *mut i64) -> c_int {
    // SAFETY: SQLite passes a valid out-pointer.
    unsafe { *size = 0 };
    SQLITE_OK
}

unsafe extern "C" fn empty_device_characteristics(_: *mut sqlite3_file) -> c_int {
    SQLITE_IOCAP_POWERSAFE_OVERWRITE
}
