//! The app's connection (`sqlite3*`) that calls the VFS, and what it is doing.

use super::ffi::{Api, Statements};
use super::write_intent::Fingerprint;
use std::ffi::{CStr, c_int, c_void};
use std::marker::PhantomData;
use std::ptr::null_mut;

/// A connection's busy handler, as `SQLITE_FCNTL_BUSYHANDLER` passes it.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct BusyHandler {
    call: Option<unsafe extern "C" fn(*mut c_void) -> c_int>,
    argument: *mut c_void,
}

/// The SQLite connection that is currently calling the VFS.
#[derive(Clone, Copy)]
pub struct Caller<'a> {
    /// Null if the host doesn't provide it.
    handle: *mut c_void,
    busy: *const BusyHandler,
    functions: Option<Statements>,
    /// Ties the pointers to the duration of the call.
    call: PhantomData<&'a ()>,
}

impl Caller<'_> {
    /// # Safety
    /// `handle` must be null, or a `sqlite3*` of the library behind `api` that is calling the VFS on this thread for as
    /// long as this value lives. `busy` must be null, or point to that connection's busy handler.
    pub unsafe fn new(handle: *mut c_void, busy: *const BusyHandler, api: &Api) -> Self {
        Caller { handle, busy, functions: api.statements, call: PhantomData }
    }

    /// The connection's address; 0 if the host doesn't provide it.
    pub fn address(&self) -> usize {
        self.handle.addr()
    }

    /// Calls the busy handler, which usually sleeps. Returns false if the handler gives up.
    pub(super) fn call_busy_handler(&self) -> bool {
        // SAFETY: guaranteed by the caller of `new`. SQLite permits a VFS to call the handler (sqlite3.h,
        // SQLITE_FCNTL_BUSYHANDLER).
        unsafe {
            let Some(BusyHandler { call: Some(call), argument }) = self.busy.as_ref() else { return false };
            call(*argument) != 0
        }
    }

    /// The fingerprint of the running statement, if it is read-only and inside an explicit transaction. Called at a
    /// transaction's first read.
    pub(super) fn first_read_fingerprint(&self) -> Option<Fingerprint> {
        let Statements { get_autocommit, next_stmt, sql, stmt_busy, stmt_readonly } = self.functions?;
        // SAFETY: the connection is valid, as `new` requires, and locked by this thread (`sqlite3_step`). Its
        // statements and their SQL texts stay valid while it is locked.
        unsafe {
            if self.handle.is_null() || get_autocommit(self.handle) != 0 {
                return None;
            }
            let mut statement = next_stmt(self.handle, null_mut());
            while !statement.is_null() && stmt_busy(statement) == 0 {
                statement = next_stmt(self.handle, statement);
            }
            if statement.is_null() || stmt_readonly(statement) == 0 {
                return None;
            }
            let text = sql(statement);
            (!text.is_null()).then(|| Fingerprint::of(CStr::from_ptr(text).to_bytes()))
        }
    }
}
