//! SQLite functions that `rusqlite` lacks.

use rusqlite::{Connection, Error, ffi};
use std::ffi::{CStr, c_int};
use std::ptr;

/// The error of a statement that [`execute`] ran.
#[derive(Debug)]
pub(crate) struct Failed {
    pub(crate) error: Error,
    /// The error's byte offset in the text, if SQLite reports one.
    pub(crate) offset: Option<usize>,
}

/// Runs the statements in `sql`, which need not be valid UTF-8, and discards their rows.
pub(crate) fn execute(connection: &Connection, sql: &CStr) -> Result<(), Failed> {
    let mut at = 0;
    while let Some(left) = sql.to_bytes_with_nul().get(at..).filter(|left| left.len() > 1) {
        let (mut statement, mut tail) = (ptr::null_mut(), ptr::null());
        // SAFETY: the handle is that of an open connection, which this thread alone uses while it is borrowed. `left` ends with
        // the NUL of `sql`. SQLite sets the tail to a position in it, and the statement is finalized once, here.
        let (code, offset, message) = unsafe {
            let handle = connection.handle();
            let mut code =
                ffi::sqlite3_prepare_v2(handle, left.as_ptr().cast(), -1, &mut statement, &mut tail);
            if code == ffi::SQLITE_OK && !statement.is_null() {
                code = ffi::SQLITE_ROW;
                while code == ffi::SQLITE_ROW {
                    code = ffi::sqlite3_step(statement);
                }
            }
            // Read the error before finalizing the statement, which may overwrite it.
            let (offset, message) = (ffi::sqlite3_error_offset(handle), ffi::sqlite3_errmsg(handle));
            let message = CStr::from_ptr(message).to_string_lossy().into_owned();
            ffi::sqlite3_finalize(statement);
            (code, offset, message)
        };
        if !matches!(code, ffi::SQLITE_OK | ffi::SQLITE_DONE) {
            let offset = usize::try_from(offset).ok().map(|offset| at + offset);
            return Err(Failed { error: failure(code, message), offset });
        }
        let next = tail as usize - left.as_ptr() as usize;
        at += next.max(1);
    }
    Ok(())
}

fn failure(code: c_int, message: String) -> Error {
    Error::SqliteFailure(ffi::Error::new(code), Some(message))
}

/// Resets the last rowid, as on a new connection.
pub(super) fn reset_last_rowid(connection: &Connection) {
    // SAFETY: the handle is that of an open connection, which this thread alone uses while it is borrowed.
    unsafe { ffi::sqlite3_set_last_insert_rowid(connection.handle(), 0) };
}

/// Whether deferred foreign key constraints are currently violated.
pub(super) fn has_foreign_key_violations(connection: &Connection) -> bool {
    let (mut now, mut highest) = (0, 0);
    // SAFETY: as above; the two integers outlive the call.
    let code = unsafe {
        let handle = connection.handle();
        ffi::sqlite3_db_status(handle, ffi::SQLITE_DBSTATUS_DEFERRED_FKS, &mut now, &mut highest, 0)
    };
    code == ffi::SQLITE_OK && now != 0
}
