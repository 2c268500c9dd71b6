//! The main file of a database that doesn't exist yet. SQLite leaves a new file empty until its first write, and many
//! apps create their tables only if they find it so. A replicated database has a page from the start. So under
//! `quire run`, it is created at the connection's first lock or pragma, and this object then becomes an ordinary
//! [`super::file::QuireFile`] in place.
//!
//! Until its first lock, SQLite only reads the header, and passes two pointers by file controls.

use super::ffi::*;
use super::file::{HOST_OFFSET, guard};
use super::historical;
use super::host::HostFile;
use super::vfs::{OpenRequest, QuireVfs};
use std::ffi::{c_char, c_int, c_void};

/// The file, as SQLite sees it.
#[repr(C)]
struct DeferredFile {
    base: sqlite3_file,
    /// From `Box::into_raw`; dropped by `xClose`, or when the database is opened.
    pending: *mut PendingOpen,
}

// SQLite allocates at least `HOST_OFFSET` bytes for each file of this VFS.
const _: () = assert!(size_of::<DeferredFile>() <= HOST_OFFSET);

/// The arguments of `xOpen`, and the file controls since.
struct PendingOpen {
    vfs: &'static QuireVfs,
    request: OpenRequest,
    name: *const c_char,
    flags: c_int,
    controls: Vec<(c_int, *mut c_void)>,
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
    let pending = Box::into_raw(Box::new(PendingOpen { vfs, request, name, flags, controls: Vec::new() }));
    // SAFETY: the allocation is large enough.
    unsafe {
        file.cast::<DeferredFile>().write(DeferredFile { base: sqlite3_file { methods: &METHODS }, pending })
    };
}

/// Creates and opens the database, and then runs `call` on the new file. After a failure, the next call tries again.
///
/// # Safety
/// `file` must be one of ours and open.
unsafe fn open_and(file: *mut sqlite3_file, call: impl FnOnce(HostFile) -> c_int) -> c_int {
    // SAFETY: `install` left the pointer there, and a successful open overwrites it. SQLite keeps the name and the
    // arguments of both file controls valid until `xClose`.
    guard(SQLITE_CANTOPEN, || unsafe {
        let pending = (*file.cast::<DeferredFile>()).pending;
        let PendingOpen { vfs, request, name, flags, .. } = &*pending;
        let code = vfs.open_main(request, *name, file, *flags, &mut 0);
        if code != SQLITE_OK {
            return code;
        }
        let opened = HostFile::new(file);
        for (op, arg) in Box::from_raw(pending).controls {
            opened.file_control(op, arg);
        }
        call(opened)
    })
}

/// The remaining methods are those of a read-only file without locks.
static METHODS: sqlite3_io_methods = sqlite3_io_methods {
    close: Some(x_close),
    read: Some(x_read),
    file_size: Some(x_file_size),
    lock: Some(x_lock),
    file_control: Some(x_file_control),
    device_characteristics: Some(x_device_characteristics),
    ..historical::METHODS
};

unsafe extern "C" fn x_close(file: *mut sqlite3_file) -> c_int {
    // SAFETY: SQLite closes each file once; the pointer is the one that `install` made.
    unsafe {
        (*file).methods = std::ptr::null();
        drop(Box::from_raw((*file.cast::<DeferredFile>()).pending));
    }
    SQLITE_OK
}

unsafe extern "C" fn x_read(_: *mut sqlite3_file, data: *mut c_void, len: c_int, _: i64) -> c_int {
    // SAFETY: SQLite passes a buffer of `len` bytes, which a short read must fill with zeros.
    unsafe { data.cast::<u8>().write_bytes(0, len.max(0) as usize) };
    SQLITE_IOERR_SHORT_READ
}

unsafe extern "C" fn x_file_size(_: *mut sqlite3_file, size: *mut i64) -> c_int {
    // SAFETY: SQLite passes a valid out-pointer.
    unsafe { *size = 0 };
    SQLITE_OK
}

unsafe extern "C" fn x_lock(file: *mut sqlite3_file, level: c_int) -> c_int {
    // SAFETY: SQLite passes an open file of ours.
    unsafe { open_and(file, |opened| opened.lock(level)) }
}

unsafe extern "C" fn x_file_control(file: *mut sqlite3_file, op: c_int, arg: *mut c_void) -> c_int {
    // SAFETY: SQLite passes an open file of ours, on one thread at a time, and the argument that `op` requires.
    unsafe {
        if !matches!(op, SQLITE_FCNTL_PDB | SQLITE_FCNTL_BUSYHANDLER) {
            return open_and(file, |opened| opened.file_control(op, arg));
        }
        (*(*file.cast::<DeferredFile>()).pending).controls.push((op, arg));
    }
    SQLITE_OK
}

unsafe extern "C" fn x_device_characteristics(_: *mut sqlite3_file) -> c_int {
    SQLITE_IOCAP_POWERSAFE_OVERWRITE
}
