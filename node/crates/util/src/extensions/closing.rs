//! Closes connections on which an extension keeps prepared statements, as sqlean's `define` does.
//!
//! `sqlite3_close` refuses such a connection, which would keep its files and memory for ever. So a callback finalizes
//! the remaining statements when the connection is closed, wherever that happens. No statement may be finalized twice,
//! so all owners that would still finalize theirs go first: virtual tables, and the destructors of functions and modules.

use rusqlite::{Connection, ffi};
use std::ffi::{CString, c_char, c_int, c_uint, c_void};
use std::ptr::null_mut;

/// sqlean's functions that use the statements of all connections of the process, including closed ones. Its manual tells
/// users to call the first before they disconnect, which this module makes unnecessary.
const PROCESS_WIDE_FUNCTIONS: [&str; 2] = ["define_free", "define_cache"];
/// The mode of `sqlite3_stmt_explain` that compiles a statement again.
const EXPLAIN_QUERY_PLAN: c_int = 2;

/// Prepares a connection into which an extension with these functions was just loaded.
pub(super) fn install(connection: &Connection, has_function: impl Fn(&str) -> bool) -> rusqlite::Result<()> {
    for name in PROCESS_WIDE_FUNCTIONS.into_iter().filter(|name| has_function(name)) {
        define_function(connection, &CString::new(name)?, 0, ffi::SQLITE_UTF8, Some(return_null));
    }
    // SAFETY: the handle is that of an open connection, and the callback needs no context.
    unsafe {
        ffi::sqlite3_trace_v2(connection.handle(), ffi::SQLITE_TRACE_CLOSE, Some(on_close), null_mut())
    };
    Ok(())
}

type Function = unsafe extern "C" fn(*mut ffi::sqlite3_context, c_int, *mut *mut ffi::sqlite3_value);

extern "C" fn return_null(_: *mut ffi::sqlite3_context, _: c_int, _: *mut *mut ffi::sqlite3_value) {}

/// Replaces or deletes a function, which runs the destructor of the previous one.
fn define_function(db: &Connection, name: &CString, arguments: c_int, encoding: c_int, to: Option<Function>) {
    // SAFETY: the handle is that of an open connection, and SQLite copies the name.
    unsafe {
        let (db, name) = (db.handle(), name.as_ptr());
        ffi::sqlite3_create_function_v2(db, name, arguments, encoding, null_mut(), to, None, None, None);
    }
}

/// `sqlite3_close` calls this first, with the connection as the third argument. It ignores the result.
unsafe extern "C" fn on_close(_: c_uint, _: *mut c_void, db: *mut c_void, _: *mut c_void) -> c_int {
    // SAFETY: the connection is still open, and this wrapper doesn't close it.
    if let Ok(connection) = unsafe { Connection::from_handle(db.cast()) } {
        // SAFETY: rusqlite's statements borrow their connection, so none is left when that is closed.
        unsafe { finalize_statements(&connection) };
    }
    0
}

/// # Safety
///
/// The connection must be about to close, and have no statement of rusqlite.
unsafe fn finalize_statements(connection: &Connection) {
    // SAFETY: the handle is that of an open connection. Each statement comes from its list, directly before its use.
    unsafe {
        let db = connection.handle();
        let next = |statement| Some(ffi::sqlite3_next_stmt(db, statement)).filter(|next| !next.is_null());
        if next(null_mut()).is_none() {
            return;
        }
        ffi::sqlite3_trace_v2(db, 0, None, null_mut());
        ffi::sqlite3_progress_handler(db, 0, None, null_mut());
        ffi::sqlite3_set_authorizer(db, None, null_mut());

        // A close that fails still disconnects the virtual tables. This statement makes sure that it fails.
        let Ok(blocker) = connection.prepare("SELECT 1") else { return };
        ffi::sqlite3_close(db);
        drop(blocker);

        // A virtual table stays connected while a statement refers to it. Compiling that to an empty program releases it.
        ffi::sqlite3_set_authorizer(db, Some(ignore_all), null_mut());
        let mut previous = null_mut();
        while let Some(statement) = next(previous) {
            ffi::sqlite3_reset(statement);
            ffi::sqlite3_stmt_explain(statement, EXPLAIN_QUERY_PLAN);
            previous = statement;
        }
        ffi::sqlite3_set_authorizer(db, None, null_mut());

        if next(null_mut()).is_none() || delete_functions(connection).is_err() {
            return;
        }
        ffi::sqlite3_drop_modules(db, null_mut());
        while let Some(statement) = next(null_mut()) {
            ffi::sqlite3_finalize(statement);
        }
    }
}

extern "C" fn ignore_all(
    _: *mut c_void,
    _: c_int,
    _: *const c_char,
    _: *const c_char,
    _: *const c_char,
    _: *const c_char,
) -> c_int {
    ffi::SQLITE_IGNORE
}

/// Deletes all functions that aren't built into SQLite.
fn delete_functions(connection: &Connection) -> rusqlite::Result<()> {
    let mut functions = Vec::new();
    connection.pragma_query(None, "function_list", |row| {
        let encoding = match row.get_ref("enc")?.as_str()? {
            "utf16le" => ffi::SQLITE_UTF16LE,
            "utf16be" => ffi::SQLITE_UTF16BE,
            _ => ffi::SQLITE_UTF8,
        };
        if !row.get::<_, bool>("builtin")? {
            functions.push((CString::new(row.get_ref("name")?.as_bytes()?)?, row.get("narg")?, encoding));
        }
        Ok(())
    })?;
    for (name, arguments, encoding) in functions {
        define_function(connection, &name, arguments, encoding, None);
    }
    Ok(())
}
