//! Trampolines: the method tables of a replicated database's main file and of its WAL.
//!
//! The memory that SQLite allocates for such a file holds a [`QuireFile`], which owns the host's file object. Other files
//! never reach this module: the host's VFS opens them directly in that memory, so they carry the host's own methods.
//!
//! A VFS above this one may replace a file's table with a copy, or call it without checking its version. So no method
//! reads or changes the file's table before `xClose`, and no entry of a table is null.
//!
//! No panic may cross into SQLite: every trampoline that runs our code goes through [`guard`]; the others only call the
//! host.

use super::caller::{BusyHandler, Caller, HandleSlot};
use super::connection::{Connection, Verdict};
use super::ffi::*;
use super::historical;
use super::host::{FileMemory, HostFile};
use super::pragma::{self, PragmaResult};
use super::report;
use crate::format::wal_index::REGION_SIZE;
use std::cell::Cell;
use std::ffi::{CStr, CString, OsStr, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, PoisonError};

/// A replicated database's file, as SQLite sees it.
#[repr(C)]
pub struct QuireFile {
    base: sqlite3_file,
    /// The host's file; dropped by `xClose`.
    host: FileMemory,
    /// From `Arc::into_raw`; dropped by `xClose`.
    connection: *const Mutex<Connection>,
    vfs: *const super::vfs::QuireVfs,
    name: *const c_char,
    /// Points to the connection's busy handler; null until `SQLITE_FCNTL_BUSYHANDLER`.
    busy: *const BusyHandler,
    /// Whether SQLite has mapped a pipelined connection's private wal-index, and not the shared one.
    has_private_index: bool,
}

/// The least `szOsFile` of this VFS.
pub(super) const FILE_SIZE: c_int = size_of::<QuireFile>() as c_int;

thread_local! {
    static LAST_LOCKED: Cell<usize> = const { Cell::new(0) };
}

/// The address of the connection whose main file this thread has locked last, or 0. It may have been closed since.
pub(super) fn last_locked() -> usize {
    LAST_LOCKED.get()
}

/// Whether a file is the database or its WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The database file.
    Main,
    /// Its WAL.
    Wal,
}

/// Initializes `file` as a [`QuireFile`] that wraps an open host file.
///
/// # Safety
/// `file` must point to [`FILE_SIZE`] bytes, the host's file must be open, and `name` be valid until `xClose`.
pub(super) unsafe fn install(
    file: *mut sqlite3_file,
    kind: Kind,
    host: FileMemory,
    connection: Arc<Mutex<Connection>>,
    vfs: *const super::vfs::QuireVfs,
    name: *const c_char,
) {
    let methods: &'static sqlite3_io_methods = match kind {
        Kind::Main => &MAIN,
        Kind::Wal => &WAL,
    };
    let quire_file = QuireFile {
        base: sqlite3_file { methods },
        host,
        connection: Arc::into_raw(connection),
        vfs,
        name,
        busy: std::ptr::null(),
        has_private_index: false,
    };
    // SAFETY: the allocation begins with space for a QuireFile.
    unsafe { file.cast::<QuireFile>().write(quire_file) };
}

/// Runs `body`, and turns a panic into the result code `on_panic`.
pub fn guard(on_panic: c_int, body: impl FnOnce() -> c_int) -> c_int {
    catch_unwind(AssertUnwindSafe(body)).unwrap_or(on_panic)
}

/// The host's file that a [`QuireFile`] wraps.
///
/// # Safety
/// `file` must be one of ours and open.
unsafe fn host(file: *mut sqlite3_file) -> HostFile {
    // SAFETY: `install` requires an open host file, which `close` closes last.
    unsafe { HostFile::new((*file.cast::<QuireFile>()).host.as_ptr()) }
}

/// Runs `body` on the file's connection.
///
/// # Safety
/// `file` must be one of ours and open.
unsafe fn with_connection<T>(file: *mut sqlite3_file, body: impl FnOnce(&mut Connection) -> T) -> T {
    // SAFETY: `install` left a pointer from Arc::into_raw there, which lives until `close`.
    let connection = unsafe { &*(*file.cast::<QuireFile>()).connection };
    body(&mut connection.lock().unwrap_or_else(PoisonError::into_inner))
}

/// The connection that is calling a method of this file.
///
/// # Safety
/// `file` must be one of ours and open, and the result must not outlive the call.
unsafe fn caller<'a>(file: *mut sqlite3_file, connection: &Connection) -> Caller<'a> {
    // SAFETY: the slot and the handler are those that SQLite has passed for this connection.
    unsafe {
        let quire_file = &*file.cast::<QuireFile>();
        Caller::new(connection.handle_slot(), quire_file.busy, (*quire_file.vfs).api())
    }
}

/// Runs a step of a commit, and ends the process if the app can't be relied on to see a failure.
///
/// # Safety
/// `file` must be one of ours and open, and SQLite must be calling it.
unsafe fn committing(
    file: *mut sqlite3_file,
    step: impl FnOnce(&mut Connection, &Caller<'_>) -> c_int,
) -> c_int {
    // SAFETY: as the caller vouches.
    unsafe {
        with_connection(file, |c| {
            let caller = caller(file, c);
            let code = step(c, &caller);
            if code != SQLITE_OK && caller.may_ignore_commit_error() {
                report::exit(&format!(
                    "{}. Outside a transaction, the app's driver may drop the error of a statement with RETURNING, or \
                     of a blob handle. To get that error, use BEGIN and COMMIT",
                    c.error()
                ));
            }
            code
        })
    }
}

static MAIN: sqlite3_io_methods = sqlite3_io_methods {
    version: 3,
    close: Some(main_close),
    read: Some(main_read),
    write: Some(main_write),
    truncate: Some(main_truncate),
    sync: Some(x_sync),
    file_size: Some(x_file_size),
    lock: Some(main_lock),
    unlock: Some(x_unlock),
    check_reserved_lock: Some(x_check_reserved_lock),
    file_control: Some(main_file_control),
    sector_size: Some(x_sector_size),
    device_characteristics: Some(main_device_characteristics),
    shm_map: Some(main_shm_map),
    shm_lock: Some(main_shm_lock),
    shm_barrier: Some(main_shm_barrier),
    shm_unmap: Some(main_shm_unmap),
    fetch: Some(main_fetch),
    unfetch: Some(main_unfetch),
};

/// A WAL has neither shared memory nor memory-mapped reads of its own.
static WAL: sqlite3_io_methods = sqlite3_io_methods {
    version: 1,
    close: Some(wal_close),
    read: Some(wal_read),
    write: Some(wal_write),
    truncate: Some(wal_truncate),
    sync: Some(wal_sync),
    lock: Some(x_lock),
    file_control: Some(x_file_control),
    device_characteristics: Some(x_device_characteristics),
    file_size: Some(x_file_size),
    unlock: Some(x_unlock),
    check_reserved_lock: Some(x_check_reserved_lock),
    sector_size: Some(x_sector_size),
    ..historical::METHODS
};

// ---- both files -------------------------------------------------------------------------------------

/// Closes the host's file, and drops what `file` owns.
///
/// # Safety
/// `file` must be one of ours and open, and is closed afterwards.
unsafe fn close(file: *mut sqlite3_file) -> c_int {
    // SAFETY: as the caller vouches; the connection's pointer is the one that `install` made.
    unsafe {
        let QuireFile { host, connection, .. } = file.cast::<QuireFile>().read();
        (*file).methods = std::ptr::null();
        drop(Arc::from_raw(connection));
        HostFile::new(host.as_ptr()).close()
    }
}

/// Defines trampolines that only call the host's method of the same name.
macro_rules! forward {
    ($($name:ident => $method:ident ( $($arg:ident : $type:ty),* );)*) => {$(
        unsafe extern "C" fn $name(file: *mut sqlite3_file $(, $arg: $type)*) -> c_int {
            // SAFETY: SQLite passes an open file of ours and what the method's contract asks for, which
            // goes to the host's method as it is; the host's table has it, being of version 1 or higher.
            unsafe {
                let host = host(file).as_ptr();
                match (*(*host).methods).$method {
                    Some(method) => method(host $(, $arg)*),
                    None => SQLITE_IOERR,
                }
            }
        }
    )*};
}

forward! {
    x_sync => sync(flags: c_int);
    x_file_size => file_size(size: *mut i64);
    x_lock => lock(level: c_int);
    x_unlock => unlock(level: c_int);
    x_check_reserved_lock => check_reserved_lock(out: *mut c_int);
    x_file_control => file_control(op: c_int, arg: *mut c_void);
    x_sector_size => sector_size();
    x_device_characteristics => device_characteristics();
}

/// `xRead`: from the host's file, unless `serve` returns a result. SQLite looks the page up in the wal-index by itself,
/// so a read must fail if the index was truncated.
///
/// # Safety
/// The first four arguments must be those of `xRead`.
unsafe fn read(
    file: *mut sqlite3_file,
    data: *mut c_void,
    len: c_int,
    offset: i64,
    serve: impl FnOnce(&mut Connection, &mut [u8], u64) -> Option<c_int>,
) -> c_int {
    guard(SQLITE_IOERR, || {
        // SAFETY: SQLite passes an open file of ours and a buffer of `len` bytes, which is only written.
        unsafe {
            let out = std::slice::from_raw_parts_mut(data.cast::<u8>(), len.max(0) as usize);
            let served = with_connection(file, |c| {
                let served = serve(c, out, offset as u64);
                if c.has_lost_index() { Some(SQLITE_IOERR) } else { served }
            });
            served.unwrap_or_else(|| host(file).read(out, offset as u64))
        }
    })
}

// ---- the main file ----------------------------------------------------------------------------------

unsafe extern "C" fn main_close(file: *mut sqlite3_file) -> c_int {
    guard(SQLITE_IOERR, || {
        // SAFETY: SQLite closes each file once, and keeps its name until then.
        unsafe {
            let QuireFile { vfs, name, connection, .. } = *file.cast::<QuireFile>();
            with_connection(file, Connection::abandon);
            (*vfs).forget(connection);
            if with_connection(file, Connection::take_rewritten) && (*vfs).is_transparent() {
                super::vfs::checkpoint(Path::new(OsStr::from_bytes(CStr::from_ptr(name).to_bytes())));
            }
            close(file)
        }
    })
}

unsafe extern "C" fn main_read(file: *mut sqlite3_file, data: *mut c_void, len: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite passes the arguments of xRead.
    unsafe { read(file, data, len, offset, |c, out, at| c.read_snapshot(out, at)) }
}

unsafe extern "C" fn main_write(
    file: *mut sqlite3_file,
    data: *const c_void,
    len: c_int,
    offset: i64,
) -> c_int {
    guard(SQLITE_IOERR_WRITE, || {
        // SAFETY: SQLite passes an open file of ours and `len` readable bytes.
        unsafe {
            let data = std::slice::from_raw_parts(data.cast::<u8>(), len.max(0) as usize);
            let host = host(file);
            with_connection(file, |c| c.main_write(host, data, offset as u64))
        }
    })
}

unsafe extern "C" fn main_truncate(file: *mut sqlite3_file, size: i64) -> c_int {
    guard(SQLITE_IOERR_TRUNCATE, || {
        // SAFETY: SQLite passes an open file of ours.
        unsafe {
            match with_connection(file, |c| c.check_main_write()) {
                Verdict::Forward => host(file).truncate(size),
                Verdict::Return(code) => code,
            }
        }
    })
}

/// In WAL mode, SQLite takes SHARED and keeps it. It requests a stronger lock only to leave WAL mode, to enter
/// exclusive locking mode, or to clean up as the last connection. An app may do none of these, so such requests get
/// BUSY.
///
/// The node's `Holder` may hold EXCLUSIVE, to keep other processes from reading an incomplete database. The node's own
/// connections read and checkpoint the database without SHARED, as the holder outlives them.
unsafe extern "C" fn main_lock(file: *mut sqlite3_file, level: c_int) -> c_int {
    if level > SQLITE_LOCK_SHARED {
        return SQLITE_BUSY;
    }
    // SAFETY: SQLite passes an open file of ours.
    LAST_LOCKED.set(unsafe { (*file.cast::<QuireFile>()).connection }.addr());
    // SAFETY: as above.
    let code = unsafe { host(file) }.lock(level);
    if code & 0xff != SQLITE_BUSY {
        return code;
    }
    // SAFETY: as above.
    guard(code, || if unsafe { with_connection(file, |c| c.is_checkpointer()) } { SQLITE_OK } else { code })
}

/// Passes the name and the value of a pragma to `handle`, and its result to SQLite.
///
/// # Safety
/// `arg` must be the argument of `SQLITE_FCNTL_PRAGMA`, from the library behind `api`.
pub(super) unsafe fn answer_pragma(
    api: &Api,
    arg: *mut c_void,
    handle: impl FnOnce(&str, Option<&str>) -> PragmaResult,
) -> c_int {
    guard(SQLITE_ERROR, || {
        // SAFETY: the argument is `char*[4]`: result, name, value (sqlite3.h). Name and value are C strings, and the value
        // may be null. The result must come from `sqlite3_mprintf`.
        unsafe {
            let arg = arg.cast::<*mut c_char>();
            let text = |p: *const c_char| (!p.is_null()).then(|| CStr::from_ptr(p).to_string_lossy());
            let (name, value) = (text(*arg.add(1)), text(*arg.add(2)));
            let value = value
                .as_deref()
                .map(|it| it.trim_matches(|c: char| c == '\'' || c == '"' || c.is_whitespace()));
            let (code, text) = match handle(&name.unwrap_or_default().to_ascii_lowercase(), value) {
                PragmaResult::Pass => return SQLITE_NOTFOUND,
                PragmaResult::Row(text) => (SQLITE_OK, text),
                PragmaResult::Error(why) => (SQLITE_ERROR, why.to_string()),
            };
            let Ok(text) = CString::new(text.replace('\0', " ")) else { return SQLITE_ERROR };
            *arg = (api.mprintf)(c"%s".as_ptr(), text.as_ptr());
            code
        }
    })
}

unsafe extern "C" fn main_file_control(file: *mut sqlite3_file, op: c_int, arg: *mut c_void) -> c_int {
    match op {
        SQLITE_FCNTL_PRAGMA => {
            // SAFETY: SQLite passes an open file of ours, and the argument of this file control.
            let handled = unsafe {
                let api = (*(*file.cast::<QuireFile>()).vfs).api();
                answer_pragma(api, arg, |name, value| {
                    with_connection(file, |c| pragma::handle(c, host(file), name, value))
                })
            };
            if handled != SQLITE_NOTFOUND {
                return handled;
            }
        }
        // The argument is a `sqlite3**`, inside the b-tree object to which the file belongs.
        SQLITE_FCNTL_PDB => {
            guard(SQLITE_OK, || {
                // SAFETY: SQLite passes an open file of ours.
                unsafe { with_connection(file, |c| c.attach_handle(HandleSlot(arg.cast()))) };
                SQLITE_OK
            });
        }
        // This file control is the only way to fail a COMMIT that has written nothing.
        SQLITE_FCNTL_COMMIT_PHASETWO => {
            // SAFETY: SQLite passes an open file of ours.
            let code = guard(SQLITE_IOERR_WRITE, || unsafe { committing(file, |c, _| c.finish_commit()) });
            if code != SQLITE_OK {
                return code;
            }
        }
        // The argument is a `void*[2]` in the pager object to which the file belongs: a function, and its argument.
        SQLITE_FCNTL_BUSYHANDLER => {
            // SAFETY: SQLite passes an open file of ours; it uses each file on one thread at a time.
            unsafe { (*file.cast::<QuireFile>()).busy = arg.cast() };
        }
        // Ignored: only the node's checkpointer may grow the database file.
        SQLITE_FCNTL_SIZE_HINT => {
            // SAFETY: SQLite passes an open file of ours.
            let is_app =
                guard(SQLITE_OK, || c_int::from(unsafe { with_connection(file, |c| !c.is_checkpointer()) }));
            if is_app != 0 {
                return SQLITE_OK;
            }
        }
        // By convention, a shim prepends its own name to that of the wrapped VFS.
        SQLITE_FCNTL_VFSNAME => {
            // SAFETY: the argument is a `char**` for a string from `sqlite3_mprintf`.
            unsafe {
                let code = host(file).file_control(op, arg);
                let out = arg.cast::<*mut c_char>();
                let vfs = &*(*file.cast::<QuireFile>()).vfs;
                if code == SQLITE_OK {
                    *out = (vfs.api().mprintf)(c"quire/%z".as_ptr(), *out);
                }
                return code;
            }
        }
        _ => {}
    }
    // SAFETY: SQLite passes an open file of ours and the argument that `op` asks for.
    unsafe { host(file).file_control(op, arg) }
}

/// Powersafe overwrite is always reported: without it SQLite pads a commit with copies of its last frame
/// (`padToSectorBoundary`), which would only be more pages to write.
unsafe extern "C" fn main_device_characteristics(file: *mut sqlite3_file) -> c_int {
    // SAFETY: SQLite passes an open file of ours.
    unsafe { host(file) }.device_characteristics() | SQLITE_IOCAP_POWERSAFE_OVERWRITE
}

unsafe extern "C" fn main_shm_map(
    file: *mut sqlite3_file,
    region: c_int,
    size: c_int,
    extend: c_int,
    out: *mut *mut c_void,
) -> c_int {
    guard(SQLITE_IOERR_SHMMAP, || {
        // SAFETY: SQLite passes an open file of ours and a valid out-pointer. A mapped region stays where it is until
        // xShmUnmap, which first detaches it from the connection.
        unsafe {
            let private =
                || with_connection(file, |c| Some(std::ptr::from_ref(c.private_region(region as usize)?)));
            if let Some(private) = private() {
                *out = private.cast_mut().cast();
                return SQLITE_OK;
            }
            let (code, mapped) = host(file).shm_map_raw(region, size, extend);
            // For a read-only file, SQLite expects both the pointer and the code (`walIndexPage`).
            let is_read_only = code == SQLITE_READONLY;
            let mapped = if code == SQLITE_OK || is_read_only { mapped } else { std::ptr::null_mut() };
            if let Some(mapped) = NonNull::new(mapped.cast()).filter(|_| size as usize == REGION_SIZE) {
                with_connection(file, |c| c.guard(mapped));
                if region == 0 {
                    with_connection(file, |c| c.attach_index(mapped.as_ref(), is_read_only));
                    with_connection(file, |c| c.choose_mode(host(file)));
                }
            }
            let private = private();
            (*file.cast::<QuireFile>()).has_private_index = private.is_some();
            *out = private.map_or(mapped, |private| private.cast_mut().cast());
            code
        }
    })
}

unsafe extern "C" fn main_shm_lock(file: *mut sqlite3_file, offset: c_int, n: c_int, flags: c_int) -> c_int {
    guard(SQLITE_IOERR, || {
        // SAFETY: SQLite passes an open file of ours.
        unsafe {
            let is_read_lock = flags == SQLITE_SHM_LOCK | SQLITE_SHM_SHARED && offset >= WAL_READ_LOCK0;
            let verdict = loop {
                let (caller, verdict) = with_connection(file, |c| {
                    let caller = caller(file, c);
                    let must_wait = is_read_lock && c.poll_reservation(&caller);
                    (caller, (!must_wait).then(|| c.local_shm_lock(offset, n, flags, &caller)))
                });
                if let Some(verdict) = verdict {
                    break verdict;
                }
                // The handler may call this VFS again, so the connection must not be locked.
                let keep_waiting = caller.call_busy_handler();
                with_connection(file, |c| c.record_busy_handler_result(keep_waiting));
            };
            match verdict {
                Verdict::Return(code) => code,
                Verdict::Forward => {
                    let code = host(file).shm_lock(offset, n, flags);
                    with_connection(file, |c| c.record_shm_lock(offset, flags, code));
                    code
                }
            }
        }
    })
}

unsafe extern "C" fn main_shm_barrier(file: *mut sqlite3_file) {
    // SAFETY: SQLite passes an open file of ours; a host without the method has no shared memory either.
    unsafe {
        // No other connection accesses a private wal-index.
        if (*file.cast::<QuireFile>()).has_private_index {
            return;
        }
        let host = host(file).as_ptr();
        if let Some(barrier) = (*(*host).methods).shm_barrier {
            barrier(host);
        }
    }
}

unsafe extern "C" fn main_shm_unmap(file: *mut sqlite3_file, delete: c_int) -> c_int {
    guard(SQLITE_IOERR, || {
        // SAFETY: SQLite passes an open file of ours.
        unsafe {
            with_connection(file, |c| c.detach_index());
            // Never delete the index: the node and other apps have it mapped.
            let _ = delete;
            host(file).shm_unmap(0)
        }
    })
}

unsafe extern "C" fn main_fetch(
    file: *mut sqlite3_file,
    offset: i64,
    len: c_int,
    out: *mut *mut c_void,
) -> c_int {
    // SAFETY: SQLite passes an open file of ours and a valid out-pointer. A host without the method (version below 3)
    // has no memory-mapped I/O, which a null pointer signals.
    unsafe {
        let host = host(file);
        *out = std::ptr::null_mut();
        let is_allowed =
            guard(0, || c_int::from(with_connection(file, |c| c.allows_fetch(offset as u64)))) != 0;
        if host.version() < 3 || !is_allowed {
            return SQLITE_OK;
        }
        (*(*host.as_ptr()).methods).fetch.map_or(SQLITE_OK, |fetch| fetch(host.as_ptr(), offset, len, out))
    }
}

unsafe extern "C" fn main_unfetch(file: *mut sqlite3_file, offset: i64, page: *mut c_void) -> c_int {
    // SAFETY: as for `main_fetch`.
    unsafe {
        let host = host(file);
        if host.version() < 3 {
            return SQLITE_OK;
        }
        (*(*host.as_ptr()).methods).unfetch.map_or(SQLITE_OK, |unfetch| unfetch(host.as_ptr(), offset, page))
    }
}

// ---- the WAL ----------------------------------------------------------------------------------------

unsafe extern "C" fn wal_close(file: *mut sqlite3_file) -> c_int {
    // SAFETY: SQLite closes each file once.
    guard(SQLITE_IOERR, || unsafe {
        with_connection(file, |c| c.attach_wal(None));
        close(file)
    })
}

unsafe extern "C" fn wal_read(file: *mut sqlite3_file, data: *mut c_void, len: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite passes the arguments of xRead.
    unsafe { read(file, data, len, offset, |c, out, at| c.read_private_wal(out, at)) }
}

unsafe extern "C" fn wal_write(
    file: *mut sqlite3_file,
    data: *const c_void,
    len: c_int,
    offset: i64,
) -> c_int {
    guard(SQLITE_IOERR_WRITE, || {
        // SAFETY: SQLite passes an open file of ours and `len` readable bytes.
        unsafe {
            let data = std::slice::from_raw_parts(data.cast::<u8>(), len.max(0) as usize);
            let host = host(file);
            committing(file, |c, caller| c.wal_write(host, data, offset as u64, caller))
        }
    })
}

unsafe extern "C" fn wal_truncate(file: *mut sqlite3_file, size: i64) -> c_int {
    guard(SQLITE_IOERR_TRUNCATE, || {
        // SAFETY: SQLite passes an open file of ours.
        unsafe {
            match with_connection(file, |c| c.wal_truncate()) {
                Verdict::Forward => host(file).truncate(size),
                Verdict::Return(code) => code,
            }
        }
    })
}

/// After a power cut, the node rebuilds the WAL from the Raft log, which is durable. But a program without
/// this VFS may open the database first. So a checkpoint syncs the WAL before it copies pages, as SQLite
/// does, and a writer that restarts the WAL syncs its header (`Connection::wal_write`). The WAL is then never
/// older than the database file.
unsafe extern "C" fn wal_sync(file: *mut sqlite3_file, flags: c_int) -> c_int {
    guard(SQLITE_IOERR, || {
        // SAFETY: SQLite passes an open file of ours.
        unsafe {
            if with_connection(file, |c| c.is_checkpointer()) { host(file).sync(flags) } else { SQLITE_OK }
        }
    })
}
