//! The WAL of a connection whose SQLite runs in another process: a plain file wrapped as a `sqlite3_file`.

use super::connection::Connection;
use super::ffi::*;
use super::host::HostFile;
use crate::capture::Action;
use std::ffi::{c_int, c_void};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// An open file without a VFS.
#[repr(C)]
pub struct PlainFile {
    base: sqlite3_file,
    file: File,
}

// SAFETY: `base` points to a static table of functions, which access only `file`.
unsafe impl Send for PlainFile {}

static METHODS: sqlite3_io_methods = sqlite3_io_methods {
    version: 1,
    close: None,
    read: Some(x_read),
    write: Some(x_write),
    truncate: None,
    sync: Some(x_sync),
    file_size: Some(x_file_size),
    lock: None,
    unlock: None,
    check_reserved_lock: None,
    file_control: None,
    sector_size: None,
    device_characteristics: None,
    shm_map: None,
    shm_lock: None,
    shm_barrier: None,
    shm_unmap: None,
    fetch: None,
    unfetch: None,
};

impl PlainFile {
    /// Wraps an open file.
    pub fn new(file: File) -> Box<PlainFile> {
        Box::new(PlainFile { base: sqlite3_file { methods: &METHODS }, file })
    }

    /// Classifies a write to this WAL through `connection` ([`Connection::classify_wal_write`]).
    pub fn classify(
        &mut self,
        connection: &mut Connection,
        offset: u64,
        data: &[u8],
    ) -> Result<Option<Action>, c_int> {
        connection.classify_wal_write(self.as_host_file(), offset, data)
    }

    /// Performs a write to this WAL through `connection` ([`Connection::perform_wal_write`]).
    pub fn act(&mut self, connection: &mut Connection, action: Action, data: &[u8], offset: u64) -> c_int {
        connection.perform_wal_write(self.as_host_file(), action, data, offset)
    }

    fn as_host_file(&mut self) -> HostFile {
        // SAFETY: `base` comes first, so this is a file object. It is open as long as `self`, and the connection keeps
        // no copy of the value.
        unsafe { HostFile::new(std::ptr::from_mut(self).cast()) }
    }
}

fn code(result: io::Result<()>, otherwise: c_int) -> c_int {
    match result {
        Ok(()) => SQLITE_OK,
        Err(error) if error.raw_os_error() == Some(nix::libc::ENOSPC) => SQLITE_FULL,
        Err(_) => otherwise,
    }
}

/// # Safety
/// `file` must be a [`PlainFile`], and stay one for `'a`.
unsafe fn file<'a>(file: *mut sqlite3_file) -> &'a File {
    // SAFETY: as the caller vouches.
    unsafe { &(*file.cast::<PlainFile>()).file }
}

unsafe extern "C" fn x_read(
    handle: *mut sqlite3_file,
    out: *mut c_void,
    len: c_int,
    at: SqliteInt64,
) -> c_int {
    // SAFETY: `HostFile` passes the object that it wraps, and a slice's address and length.
    let (file, out) =
        unsafe { (file(handle), std::slice::from_raw_parts_mut(out.cast::<u8>(), len as usize)) };
    code(file.read_exact_at(out, at as u64), SQLITE_IOERR)
}

unsafe extern "C" fn x_write(
    handle: *mut sqlite3_file,
    data: *const c_void,
    len: c_int,
    at: SqliteInt64,
) -> c_int {
    // SAFETY: as above.
    let (file, data) = unsafe { (file(handle), std::slice::from_raw_parts(data.cast::<u8>(), len as usize)) };
    code(file.write_all_at(data, at as u64), SQLITE_IOERR_WRITE)
}

unsafe extern "C" fn x_sync(handle: *mut sqlite3_file, _flags: c_int) -> c_int {
    // SAFETY: as above.
    code(unsafe { file(handle) }.sync_data(), SQLITE_IOERR)
}

unsafe extern "C" fn x_file_size(handle: *mut sqlite3_file, out: *mut SqliteInt64) -> c_int {
    // SAFETY: `HostFile` passes the object that it wraps, and a valid out-pointer.
    let (file, out) = unsafe { (file(handle), &mut *out) };
    code(file.metadata().map(|metadata| *out = metadata.len() as SqliteInt64), SQLITE_IOERR)
}
