//! The part of SQLite's C interface that a VFS sees, transcribed from `sqlite3.h` and `sqlite3ext.h`.
//!
//! SQLite's own functions are taken as pointers ([`Api`]): from the host's `sqlite3_api_routines` when
//! loaded as an extension, from the linked library when registered by the daemon. So one build serves both,
//! and the extension neither contains a SQLite nor needs its symbols.

#![allow(missing_docs, reason = "names and meanings are those of sqlite3.h")]

use std::ffi::{c_char, c_double, c_int, c_uchar, c_uint, c_void};

pub type SqliteInt64 = i64;

pub const SQLITE_OK: c_int = 0;
pub const SQLITE_ERROR: c_int = 1;
pub const SQLITE_BUSY: c_int = 5;
pub const SQLITE_READONLY: c_int = 8;
pub const SQLITE_IOERR: c_int = 10;
pub const SQLITE_NOTFOUND: c_int = 12;
pub const SQLITE_FULL: c_int = 13;
pub const SQLITE_CANTOPEN: c_int = 14;
pub const SQLITE_PROTOCOL: c_int = 15;
pub const SQLITE_WARNING: c_int = 28;
pub const SQLITE_OK_LOAD_PERMANENTLY: c_int = 256;
pub const SQLITE_BUSY_SNAPSHOT: c_int = SQLITE_BUSY | (2 << 8);
pub const SQLITE_IOERR_READ: c_int = SQLITE_IOERR | (1 << 8);
pub const SQLITE_IOERR_SHORT_READ: c_int = SQLITE_IOERR | (2 << 8);
pub const SQLITE_IOERR_WRITE: c_int = SQLITE_IOERR | (3 << 8);
pub const SQLITE_IOERR_TRUNCATE: c_int = SQLITE_IOERR | (6 << 8);
pub const SQLITE_IOERR_DELETE: c_int = SQLITE_IOERR | (10 << 8);
pub const SQLITE_IOERR_SHMLOCK: c_int = SQLITE_IOERR | (20 << 8);
pub const SQLITE_IOERR_SHMMAP: c_int = SQLITE_IOERR | (21 << 8);

pub const SQLITE_OPEN_READONLY: c_int = 0x1;
pub const SQLITE_OPEN_READWRITE: c_int = 0x2;
pub const SQLITE_OPEN_CREATE: c_int = 0x4;
pub const SQLITE_OPEN_MAIN_DB: c_int = 0x100;
pub const SQLITE_OPEN_WAL: c_int = 0x80000;

pub const SQLITE_LOCK_NONE: c_int = 0;
pub const SQLITE_LOCK_SHARED: c_int = 1;
pub const SQLITE_LOCK_EXCLUSIVE: c_int = 4;

pub const SQLITE_UTF8: c_int = 1;
/// Passed instead of a destructor: SQLite makes a copy.
pub const SQLITE_TRANSIENT: isize = -1;

pub const SQLITE_SYNC_NORMAL: c_int = 2;

pub const SQLITE_IOCAP_POWERSAFE_OVERWRITE: c_int = 0x1000;
pub const SQLITE_IOCAP_IMMUTABLE: c_int = 0x2000;

pub const SQLITE_FCNTL_SIZE_HINT: c_int = 5;
pub const SQLITE_FCNTL_VFSNAME: c_int = 12;
pub const SQLITE_FCNTL_PRAGMA: c_int = 14;
pub const SQLITE_FCNTL_BUSYHANDLER: c_int = 15;
pub const SQLITE_FCNTL_MMAP_SIZE: c_int = 18;
pub const SQLITE_FCNTL_COMMIT_PHASETWO: c_int = 22;
pub const SQLITE_FCNTL_PDB: c_int = 30;

pub const SQLITE_SHM_UNLOCK: c_int = 1;
pub const SQLITE_SHM_LOCK: c_int = 2;
pub const SQLITE_SHM_SHARED: c_int = 4;
pub const SQLITE_SHM_EXCLUSIVE: c_int = 8;
pub const SQLITE_SHM_NLOCK: c_int = 8;

/// The wal-index locks by their number (`wal.c`).
pub const WAL_WRITE_LOCK: c_int = 0;
pub const WAL_CKPT_LOCK: c_int = 1;
pub const WAL_RECOVER_LOCK: c_int = 2;
pub const WAL_READ_LOCK0: c_int = 3;

#[repr(C)]
pub struct sqlite3_file {
    pub methods: *const sqlite3_io_methods,
}

#[repr(C)]
#[derive(Clone, Copy)]
pub struct sqlite3_io_methods {
    pub version: c_int,
    pub close: Option<unsafe extern "C" fn(*mut sqlite3_file) -> c_int>,
    pub read: Option<unsafe extern "C" fn(*mut sqlite3_file, *mut c_void, c_int, SqliteInt64) -> c_int>,
    pub write: Option<unsafe extern "C" fn(*mut sqlite3_file, *const c_void, c_int, SqliteInt64) -> c_int>,
    pub truncate: Option<unsafe extern "C" fn(*mut sqlite3_file, SqliteInt64) -> c_int>,
    pub sync: Option<unsafe extern "C" fn(*mut sqlite3_file, c_int) -> c_int>,
    pub file_size: Option<unsafe extern "C" fn(*mut sqlite3_file, *mut SqliteInt64) -> c_int>,
    pub lock: Option<unsafe extern "C" fn(*mut sqlite3_file, c_int) -> c_int>,
    pub unlock: Option<unsafe extern "C" fn(*mut sqlite3_file, c_int) -> c_int>,
    pub check_reserved_lock: Option<unsafe extern "C" fn(*mut sqlite3_file, *mut c_int) -> c_int>,
    pub file_control: Option<unsafe extern "C" fn(*mut sqlite3_file, c_int, *mut c_void) -> c_int>,
    pub sector_size: Option<unsafe extern "C" fn(*mut sqlite3_file) -> c_int>,
    pub device_characteristics: Option<unsafe extern "C" fn(*mut sqlite3_file) -> c_int>,
    // Version 2.
    pub shm_map:
        Option<unsafe extern "C" fn(*mut sqlite3_file, c_int, c_int, c_int, *mut *mut c_void) -> c_int>,
    pub shm_lock: Option<unsafe extern "C" fn(*mut sqlite3_file, c_int, c_int, c_int) -> c_int>,
    pub shm_barrier: Option<unsafe extern "C" fn(*mut sqlite3_file)>,
    pub shm_unmap: Option<unsafe extern "C" fn(*mut sqlite3_file, c_int) -> c_int>,
    // Version 3.
    pub fetch: Option<unsafe extern "C" fn(*mut sqlite3_file, SqliteInt64, c_int, *mut *mut c_void) -> c_int>,
    pub unfetch: Option<unsafe extern "C" fn(*mut sqlite3_file, SqliteInt64, *mut c_void) -> c_int>,
}

pub type DlSym = unsafe extern "C" fn();

#[repr(C)]
pub struct sqlite3_vfs {
    pub version: c_int,
    pub file_size: c_int,
    pub max_pathname: c_int,
    pub next: *mut sqlite3_vfs,
    pub name: *const c_char,
    pub app_data: *mut c_void,
    pub open: Option<
        unsafe extern "C" fn(*mut sqlite3_vfs, *const c_char, *mut sqlite3_file, c_int, *mut c_int) -> c_int,
    >,
    pub delete: Option<unsafe extern "C" fn(*mut sqlite3_vfs, *const c_char, c_int) -> c_int>,
    pub access: Option<unsafe extern "C" fn(*mut sqlite3_vfs, *const c_char, c_int, *mut c_int) -> c_int>,
    pub full_pathname:
        Option<unsafe extern "C" fn(*mut sqlite3_vfs, *const c_char, c_int, *mut c_char) -> c_int>,
    pub dl_open: Option<unsafe extern "C" fn(*mut sqlite3_vfs, *const c_char) -> *mut c_void>,
    pub dl_error: Option<unsafe extern "C" fn(*mut sqlite3_vfs, c_int, *mut c_char)>,
    pub dl_sym: Option<unsafe extern "C" fn(*mut sqlite3_vfs, *mut c_void, *const c_char) -> Option<DlSym>>,
    pub dl_close: Option<unsafe extern "C" fn(*mut sqlite3_vfs, *mut c_void)>,
    pub randomness: Option<unsafe extern "C" fn(*mut sqlite3_vfs, c_int, *mut c_char) -> c_int>,
    pub sleep: Option<unsafe extern "C" fn(*mut sqlite3_vfs, c_int) -> c_int>,
    pub current_time: Option<unsafe extern "C" fn(*mut sqlite3_vfs, *mut c_double) -> c_int>,
    pub get_last_error: Option<unsafe extern "C" fn(*mut sqlite3_vfs, c_int, *mut c_char) -> c_int>,
    // Version 2.
    pub current_time_int64: Option<unsafe extern "C" fn(*mut sqlite3_vfs, *mut SqliteInt64) -> c_int>,
    // Version 3.
    pub set_system_call:
        Option<unsafe extern "C" fn(*mut sqlite3_vfs, *const c_char, Option<DlSym>) -> c_int>,
    pub get_system_call: Option<unsafe extern "C" fn(*mut sqlite3_vfs, *const c_char) -> Option<DlSym>>,
    pub next_system_call: Option<unsafe extern "C" fn(*mut sqlite3_vfs, *const c_char) -> *const c_char>,
}

/// The functions of SQLite that Quire calls.
#[derive(Clone, Copy)]
pub struct Api {
    pub libversion_number: unsafe extern "C" fn() -> c_int,
    pub mprintf: unsafe extern "C" fn(*const c_char, ...) -> *mut c_char,
    pub vfs_find: unsafe extern "C" fn(*const c_char) -> *mut sqlite3_vfs,
    pub vfs_register: unsafe extern "C" fn(*mut sqlite3_vfs, c_int) -> c_int,
    pub log: unsafe extern "C" fn(c_int, *const c_char, ...),
    pub uri_parameter: unsafe extern "C" fn(*const c_char, *const c_char) -> *const c_char,
    pub filename_database: unsafe extern "C" fn(*const c_char) -> *const c_char,
    /// `None` for the node's own connections, as the node uses separate connections for reads and writes.
    pub statements: Option<Statements>,
}

/// Functions that show which statement a connection runs. Their arguments are a `sqlite3*` or a
/// `sqlite3_stmt*`.
#[derive(Clone, Copy)]
pub struct Statements {
    pub get_autocommit: unsafe extern "C" fn(*mut c_void) -> c_int,
    pub next_stmt: unsafe extern "C" fn(*mut c_void, *mut c_void) -> *mut c_void,
    pub sql: unsafe extern "C" fn(*mut c_void) -> *const c_char,
    pub stmt_busy: unsafe extern "C" fn(*mut c_void) -> c_int,
    pub stmt_readonly: unsafe extern "C" fn(*mut c_void) -> c_int,
    pub column_count: unsafe extern "C" fn(*mut c_void) -> c_int,
    pub interrupt: unsafe extern "C" fn(*mut c_void),
    /// `None` before SQLite 3.39.
    pub db_name: Option<DbName>,
    pub scratch: Scratch,
}

/// The functions that run SQL on a connection of Quire's own.
#[derive(Clone, Copy)]
pub struct Scratch {
    pub open_v2: Open,
    pub create_function: CreateFunction,
    pub exec: Exec,
    pub close: unsafe extern "C" fn(*mut c_void) -> c_int,
}

/// `sqlite3_open_v2`.
pub type Open = unsafe extern "C" fn(*const c_char, *mut *mut c_void, c_int, *const c_char) -> c_int;
/// `sqlite3_exec`; the third argument is a callback or null.
pub type Exec =
    unsafe extern "C" fn(*mut c_void, *const c_char, *const c_void, *mut c_void, *mut *mut c_char) -> c_int;
/// `sqlite3_db_name`.
pub type DbName = unsafe extern "C" fn(*mut c_void, c_int) -> *const c_char;

/// The oldest host whose interface has all of [`Api`] (the version that added `sqlite3_filename_database`).
pub const MIN_SQLITE: c_int = 3_031_000;

/// The host's `sqlite3_api_routines`: a struct of function pointers to which SQLite only ever adds at the end. The
/// indexes below are positions in `sqlite3ext.h`; a test compares them with the header.
#[repr(transparent)]
pub struct ApiRoutines([*const c_void; 265]);

/// The index of each function in [`ApiRoutines`].
pub const ROUTINES: [(&str, usize); 20] = [
    ("libversion_number", 67),
    ("mprintf", 69),
    ("vfs_find", 141),
    ("vfs_register", 142),
    ("log", 167),
    ("uri_parameter", 189),
    ("filename_database", 246),
    ("create_function", 45),
    ("result_text", 85),
    ("get_autocommit", 60),
    ("next_stmt", 152),
    ("sql", 153),
    ("stmt_busy", 184),
    ("stmt_readonly", 185),
    ("interruptx", 64),
    ("db_name", 264),
    ("open_v2", 135),
    ("exec", 55),
    ("close", 16),
    ("column_count", 22),
];

/// `void(*)(sqlite3_context*, int, sqlite3_value**)`
pub type Function = unsafe extern "C" fn(*mut c_void, c_int, *mut *mut c_void);
/// `sqlite3_create_function`; the last two arguments are for aggregates.
pub type CreateFunction = unsafe extern "C" fn(
    *mut c_void,
    *const c_char,
    c_int,
    c_int,
    *mut c_void,
    Option<Function>,
    Option<Function>,
    Option<unsafe extern "C" fn(*mut c_void)>,
) -> c_int;
/// `sqlite3_result_text`; the last argument is a destructor or [`SQLITE_TRANSIENT`].
pub type ResultText = unsafe extern "C" fn(*mut c_void, *const c_char, c_int, isize);

/// The functions that the extension defines SQL functions with.
#[derive(Clone, Copy)]
pub struct SqlFunctions {
    pub create_function: CreateFunction,
    pub result_text: ResultText,
}

impl SqlFunctions {
    /// Takes the functions from the table that SQLite hands to an extension.
    ///
    /// # Safety
    /// `table` must be the table that SQLite passed to an extension's entry point.
    pub unsafe fn from_host(table: *const ApiRoutines) -> SqlFunctions {
        // SAFETY: both entries exist in every SQLite that can load extensions, with the types that sqlite3ext.h
        // declares.
        unsafe {
            let routine = |n: usize| table.cast::<*const c_void>().add(ROUTINES[n].1).read();
            SqlFunctions {
                create_function: std::mem::transmute::<*const c_void, CreateFunction>(routine(7)),
                result_text: std::mem::transmute::<*const c_void, ResultText>(routine(8)),
            }
        }
    }
}

impl Api {
    /// Takes the functions from the table that SQLite hands to an extension.
    ///
    /// Errors with the host's version if it is older than [`MIN_SQLITE`].
    ///
    /// # Safety
    /// `table` must be the table that SQLite passed to an extension's entry point.
    pub unsafe fn from_host(table: *const ApiRoutines) -> Result<Api, c_int> {
        // SAFETY: entries up to libversion_number exist in every SQLite since 3.3.13. This reads one pointer, and forms
        // no reference to the table, which may be shorter than `ApiRoutines`.
        let routine = |n: usize| unsafe { table.cast::<*const c_void>().add(ROUTINES[n].1).read() };
        // SAFETY: each pointer is read at an index that the host's version guarantees, and given the type that
        // sqlite3ext.h declares for it.
        unsafe {
            let libversion_number: unsafe extern "C" fn() -> c_int = std::mem::transmute(routine(0));
            let version = libversion_number();
            if version < MIN_SQLITE {
                return Err(version);
            }
            Ok(Api {
                libversion_number,
                mprintf: std::mem::transmute::<
                    *const c_void,
                    unsafe extern "C" fn(*const c_char, ...) -> *mut c_char,
                >(routine(1)),
                vfs_find: std::mem::transmute::<
                    *const c_void,
                    unsafe extern "C" fn(*const c_char) -> *mut sqlite3_vfs,
                >(routine(2)),
                vfs_register: std::mem::transmute::<
                    *const c_void,
                    unsafe extern "C" fn(*mut sqlite3_vfs, c_int) -> c_int,
                >(routine(3)),
                log: std::mem::transmute::<*const c_void, unsafe extern "C" fn(c_int, *const c_char, ...)>(
                    routine(4),
                ),
                uri_parameter: std::mem::transmute::<
                    *const c_void,
                    unsafe extern "C" fn(*const c_char, *const c_char) -> *const c_char,
                >(routine(5)),
                filename_database: std::mem::transmute::<
                    *const c_void,
                    unsafe extern "C" fn(*const c_char) -> *const c_char,
                >(routine(6)),
                statements: Some(Statements {
                    get_autocommit: std::mem::transmute::<
                        *const c_void,
                        unsafe extern "C" fn(*mut c_void) -> c_int,
                    >(routine(9)),
                    next_stmt: std::mem::transmute::<
                        *const c_void,
                        unsafe extern "C" fn(*mut c_void, *mut c_void) -> *mut c_void,
                    >(routine(10)),
                    sql: std::mem::transmute::<
                        *const c_void,
                        unsafe extern "C" fn(*mut c_void) -> *const c_char,
                    >(routine(11)),
                    stmt_busy: std::mem::transmute::<*const c_void, unsafe extern "C" fn(*mut c_void) -> c_int>(
                        routine(12),
                    ),
                    stmt_readonly: std::mem::transmute::<
                        *const c_void,
                        unsafe extern "C" fn(*mut c_void) -> c_int,
                    >(routine(13)),
                    column_count: std::mem::transmute::<
                        *const c_void,
                        unsafe extern "C" fn(*mut c_void) -> c_int,
                    >(routine(19)),
                    interrupt: std::mem::transmute::<*const c_void, unsafe extern "C" fn(*mut c_void)>(
                        routine(14),
                    ),
                    db_name: (version >= 3_039_000)
                        .then(|| std::mem::transmute::<*const c_void, DbName>(routine(15))),
                    scratch: Scratch {
                        open_v2: std::mem::transmute::<*const c_void, Open>(routine(16)),
                        create_function: SqlFunctions::from_host(table).create_function,
                        exec: std::mem::transmute::<*const c_void, Exec>(routine(17)),
                        close: std::mem::transmute::<*const c_void, unsafe extern "C" fn(*mut c_void) -> c_int>(
                            routine(18),
                        ),
                    },
                }),
            })
        }
    }
}

// The layout that the C headers give on every 64-bit target.
#[cfg(target_pointer_width = "64")]
const _: () = {
    assert!(size_of::<sqlite3_io_methods>() == 19 * 8);
    assert!(size_of::<sqlite3_vfs>() == 168);
    assert!(size_of::<c_uint>() == 4 && size_of::<c_uchar>() == 1);
};
