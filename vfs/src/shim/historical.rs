//! The file of a database at a point in time (`at=` in the URI). It is read-only and reported as immutable, so SQLite
//! takes no locks and doesn't check for a journal.

use super::error_log::log;
use super::ffi::*;
use super::file::{FILE_SIZE, guard};
use super::vfs::QuireVfs;
use crate::gate::historical::HistoricalGate;
use std::ffi::{CStr, CString, c_char, c_int, c_void};

/// The file, as SQLite sees it.
#[repr(C)]
struct HistoricalFile {
    base: sqlite3_file,
    /// From `Box::into_raw`; dropped by `xClose`.
    historical: *mut HistoricalGate,
    vfs: *const QuireVfs,
}

// SQLite allocates at least `FILE_SIZE` bytes for each file of this VFS.
const _: () = assert!(size_of::<HistoricalFile>() <= FILE_SIZE as usize);

/// Initializes `file` as a point-in-time file.
///
/// # Safety
/// `file` must point to `szOsFile` bytes that SQLite allocated for our VFS, `vfs` to one that lives for ever.
pub(super) unsafe fn install(file: *mut sqlite3_file, historical: HistoricalGate, vfs: *const QuireVfs) {
    let historical_file = HistoricalFile {
        base: sqlite3_file { methods: &METHODS },
        historical: Box::into_raw(Box::new(historical)),
        vfs,
    };
    // SAFETY: the caller guarantees that the allocation is large enough.
    unsafe { file.cast::<HistoricalFile>().write(historical_file) };
}

/// # Safety
/// `file` must be one of ours and open; SQLite uses each file on one thread at a time.
unsafe fn with_gate<T>(file: *mut sqlite3_file, body: impl FnOnce(&mut HistoricalGate, &QuireVfs) -> T) -> T {
    // SAFETY: `install` left both pointers there; the first lives until `x_close`.
    unsafe {
        let historical_file = &*file.cast::<HistoricalFile>();
        body(&mut *historical_file.historical, &*historical_file.vfs)
    }
}

/// The methods of versions 2 and 3 are for a VFS above this one that doesn't check the version.
pub(super) static METHODS: sqlite3_io_methods = sqlite3_io_methods {
    version: 1,
    close: Some(x_close),
    read: Some(x_read),
    write: Some(x_write),
    truncate: Some(x_truncate),
    sync: Some(x_noop),
    file_size: Some(x_file_size),
    lock: Some(x_noop),
    unlock: Some(x_noop),
    check_reserved_lock: Some(x_check_reserved_lock),
    file_control: Some(x_file_control),
    sector_size: Some(x_sector_size),
    device_characteristics: Some(x_device_characteristics),
    shm_map: Some(x_shm_map),
    shm_lock: Some(x_shm_lock),
    shm_barrier: Some(x_shm_barrier),
    shm_unmap: Some(x_noop),
    fetch: Some(x_fetch),
    unfetch: Some(x_unfetch),
};

unsafe extern "C" fn x_close(file: *mut sqlite3_file) -> c_int {
    guard(SQLITE_IOERR, || {
        // SAFETY: SQLite closes each file once; the pointer is the one that `install` made.
        unsafe {
            let historical_file = &mut *file.cast::<HistoricalFile>();
            historical_file.base.methods = std::ptr::null();
            drop(Box::from_raw(historical_file.historical));
        }
        SQLITE_OK
    })
}

unsafe extern "C" fn x_read(file: *mut sqlite3_file, data: *mut c_void, len: c_int, offset: i64) -> c_int {
    guard(SQLITE_IOERR, || {
        // SAFETY: SQLite passes an open file of ours and a buffer of `len` bytes.
        unsafe {
            let out = std::slice::from_raw_parts_mut(data.cast::<u8>(), len.max(0) as usize);
            with_gate(file, |historical, vfs| {
                let offset = offset.max(0) as u64;
                let available = historical.size().saturating_sub(offset).min(out.len() as u64) as usize;
                let (inside, beyond) = out.split_at_mut(available);
                beyond.fill(0);
                match historical.read(inside, offset) {
                    Ok(()) if beyond.is_empty() => SQLITE_OK,
                    Ok(()) => SQLITE_IOERR_SHORT_READ,
                    Err(error) => {
                        log(vfs.api(), SQLITE_IOERR, &format!("reading a historical state: {error}"));
                        SQLITE_IOERR
                    }
                }
            })
        }
    })
}

unsafe extern "C" fn x_write(_: *mut sqlite3_file, _: *const c_void, _: c_int, _: i64) -> c_int {
    SQLITE_READONLY
}

unsafe extern "C" fn x_truncate(_: *mut sqlite3_file, _: i64) -> c_int {
    SQLITE_READONLY
}

unsafe extern "C" fn x_noop(_: *mut sqlite3_file, _: c_int) -> c_int {
    SQLITE_OK
}

unsafe extern "C" fn x_check_reserved_lock(_: *mut sqlite3_file, out: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a valid out-pointer.
    unsafe { *out = 0 };
    SQLITE_OK
}

unsafe extern "C" fn x_file_size(file: *mut sqlite3_file, size: *mut i64) -> c_int {
    // SAFETY: SQLite passes an open file of ours and a valid out-pointer.
    guard(SQLITE_IOERR, || unsafe {
        *size = with_gate(file, |historical, _| historical.size() as i64);
        SQLITE_OK
    })
}

unsafe extern "C" fn x_sector_size(_: *mut sqlite3_file) -> c_int {
    4096
}

unsafe extern "C" fn x_device_characteristics(_: *mut sqlite3_file) -> c_int {
    SQLITE_IOCAP_IMMUTABLE
}

unsafe extern "C" fn x_shm_map(
    _: *mut sqlite3_file,
    _: c_int,
    _: c_int,
    _: c_int,
    _: *mut *mut c_void,
) -> c_int {
    SQLITE_IOERR_SHMMAP
}

unsafe extern "C" fn x_shm_lock(_: *mut sqlite3_file, _: c_int, _: c_int, _: c_int) -> c_int {
    SQLITE_IOERR_SHMLOCK
}

unsafe extern "C" fn x_shm_barrier(_: *mut sqlite3_file) {}

/// After a null pointer, SQLite uses `xRead`.
unsafe extern "C" fn x_fetch(_: *mut sqlite3_file, _: i64, _: c_int, out: *mut *mut c_void) -> c_int {
    // SAFETY: SQLite passes a valid out-pointer.
    unsafe { *out = std::ptr::null_mut() };
    SQLITE_OK
}

unsafe extern "C" fn x_unfetch(_: *mut sqlite3_file, _: i64, _: *mut c_void) -> c_int {
    SQLITE_OK
}

/// `PRAGMA quire_index` returns the state's log index. Quire's other pragmas apply only to a live database.
unsafe extern "C" fn x_file_control(file: *mut sqlite3_file, op: c_int, arg: *mut c_void) -> c_int {
    if op != SQLITE_FCNTL_PRAGMA {
        return SQLITE_NOTFOUND;
    }
    guard(SQLITE_ERROR, || {
        // SAFETY: the argument is `char*[4]`: result, name, value (sqlite3.h, SQLITE_FCNTL_PRAGMA); the name is a C
        // string, and the result must come from `sqlite3_mprintf`.
        unsafe {
            let arg = arg.cast::<*mut c_char>();
            let name = CStr::from_ptr(*arg.add(1)).to_string_lossy().to_ascii_lowercase();
            if !name.starts_with("quire_") {
                return SQLITE_NOTFOUND;
            }
            with_gate(file, |historical, vfs| {
                let (code, text) = match name.as_str() {
                    "quire_index" => (SQLITE_OK, historical.state().index.to_string()),
                    _ => (
                        SQLITE_ERROR,
                        format!(
                            "{name} is not available on a historical state; use quire_index to identify it"
                        ),
                    ),
                };
                let Ok(text) = CString::new(text) else { return SQLITE_ERROR };
                *arg = (vfs.api().mprintf)(c"%s".as_ptr(), text.as_ptr());
                code
            })
        }
    })
}
