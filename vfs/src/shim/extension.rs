//! The loadable extension's entry points.
//!
//! `sqlite3_load_extension` finds `sqlite3_extension_init`, or `sqlite3_quirevfs_init`, which it derives from the
//! file's name. Both register the VFS `quire`, to be named in a connection string. `sqlite3_quiredefault_init` also
//! makes it the default VFS, for programs that can't select a VFS; so does `QUIRE_DEFAULT_VFS=1`. The extension stays
//! loaded for the life of the process.
//!
//! The connection that loads the extension gets the SQL function `quire_error()`; see [`report`].

use super::ffi::*;
use super::file::guard;
use super::{interrupts, report, vfs};
use std::ffi::{CString, c_char, c_int, c_void};
use std::sync::OnceLock;

/// Registers the VFS `quire`.
///
/// # Safety
/// To be called by SQLite as an extension's entry point.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_quirevfs_init(
    db: *mut c_void,
    error: *mut *mut c_char,
    api: *const ApiRoutines,
) -> c_int {
    let default = std::env::var_os("QUIRE_DEFAULT_VFS").is_some_and(|value| value == "1");
    // SAFETY: SQLite passes its connection, its table and an out-pointer for an error message.
    unsafe { load(db, error, api, default) }
}

/// Registers the VFS `quire`: this is the entry point that SQLite tries first.
///
/// # Safety
/// To be called by SQLite as an extension's entry point.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_extension_init(
    db: *mut c_void,
    error: *mut *mut c_char,
    api: *const ApiRoutines,
) -> c_int {
    // SAFETY: the same contract.
    unsafe { sqlite3_quirevfs_init(db, error, api) }
}

/// Registers the VFS `quire` and makes it the default.
///
/// # Safety
/// To be called by SQLite as an extension's entry point.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_quiredefault_init(
    db: *mut c_void,
    error: *mut *mut c_char,
    api: *const ApiRoutines,
) -> c_int {
    // SAFETY: SQLite passes its connection, its table and an out-pointer for an error message.
    unsafe { load(db, error, api, true) }
}

unsafe fn load(db: *mut c_void, error: *mut *mut c_char, table: *const ApiRoutines, default: bool) -> c_int {
    guard(SQLITE_ERROR, || {
        // SAFETY: SQLite passes its table.
        let api = match unsafe { Api::from_host(table) } {
            Ok(api) => api,
            // Return without a message: such an old host may lack the function that allocates the message.
            Err(_version) => return SQLITE_ERROR,
        };
        // SAFETY: the table's functions are those of the library that loads us, which stays loaded.
        let result = unsafe { vfs::register(api, vfs::socket_opener(), default) };
        match result {
            Ok(()) => {
                report::begin();
                // SAFETY: the connection and the table are SQLite's.
                unsafe {
                    interrupts::install(&api);
                    add_functions(db, table);
                }
                SQLITE_OK_LOAD_PERMANENTLY
            }
            Err(why) => {
                if let Ok(text) = CString::new(format!("quire: {why}"))
                    && !error.is_null()
                {
                    // SAFETY: the message comes from SQLite's allocator, as the caller frees it with
                    // `sqlite3_free`.
                    unsafe { *error = (api.mprintf)(c"%s".as_ptr(), text.as_ptr()) };
                }
                SQLITE_ERROR
            }
        }
    })
}

/// The functions of each SQLite library in this process that has loaded the extension, by the address of its table. A
/// host may have several: Python's own module and APSW, for example. A connection works only with the library that
/// created it.
static LIBRARIES: [OnceLock<(usize, SqlFunctions)>; 4] = [const { OnceLock::new() }; 4];
/// One `quire_error()` per library, as an SQL function can't tell which library has called it.
const QUIRE_ERROR_FUNCTIONS: [Function; 4] =
    [quire_error::<0>, quire_error::<1>, quire_error::<2>, quire_error::<3>];

/// Adds `quire_error()` to a connection, unless the connection is currently running that function. At most four SQLite
/// libraries per process get the function; any others only have `PRAGMA quire_error`.
unsafe fn add_functions(db: *mut c_void, table: *const ApiRoutines) {
    for (library, function) in LIBRARIES.iter().zip(QUIRE_ERROR_FUNCTIONS) {
        // SAFETY: as the caller vouches.
        let (owner, functions) =
            library.get_or_init(|| (table.addr(), unsafe { SqlFunctions::from_host(table) }));
        if *owner != table.addr() {
            continue;
        }
        let (name, context) = (c"quire_error".as_ptr(), std::ptr::null_mut());
        // SAFETY: the connection belongs to the same library as these functions. SQLite copies the name; the function
        // stays loaded.
        unsafe { (functions.create_function)(db, name, 0, SQLITE_UTF8, context, Some(function), None, None) };
        return;
    }
}

unsafe extern "C" fn quire_error<const LIBRARY: usize>(context: *mut c_void, _: c_int, _: *mut *mut c_void) {
    guard(SQLITE_ERROR, || {
        let text = report::newest();
        if let (Some((_, functions)), Ok(length)) = (LIBRARIES[LIBRARY].get(), text.len().try_into()) {
            // SAFETY: the context belongs to that library, and SQLite copies the text before it is dropped.
            unsafe { (functions.result_text)(context, text.as_ptr().cast(), length, SQLITE_TRANSIENT) };
        }
        SQLITE_OK
    });
}
