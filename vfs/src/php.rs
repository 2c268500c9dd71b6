//! The extension as a PHP module that makes PHP's SQLite load it: `extension=…/libquire_vfs.so` in an ini file.
//!
//! PHP loads its modules once, at startup, so requests don't become slower. The environment and the extension's file
//! are read at that time only: a PHP-FPM worker may have no access to them, as it may run as another user, with an
//! empty environment and within `open_basedir`.
//!
//! PHP accepts only modules that were built for its exact version. All modules of one PHP have the same version fields,
//! so this module copies them from PHP's `core` module. `zend_modules.h` has the layout, which PHP 7.0 to 8.5 share.

use libc::{RTLD_DEFAULT, dlsym};
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::mem::transmute_copy;
use std::os::unix::ffi::OsStringExt as _;
use std::panic::catch_unwind;
use std::ptr::{null, null_mut};

/// This module's version, as PHP shows it.
const VERSION: &CStr = match CStr::from_bytes_with_nul(concat!(env!("CARGO_PKG_VERSION"), "\0").as_bytes()) {
    Ok(version) => version,
    Err(_) => c"",
};

/// Why PHP's SQLite could not load the extension.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    Path(#[from] std::ffi::NulError),
    #[error("its SQLite was built without extension loading")]
    Unsupported,
    /// SQLite's own message.
    #[error("{0}")]
    Sqlite(String),
}

/// `zend_module_entry`.
#[repr(C)]
struct Module {
    size: u16,
    api: u32,
    is_debug: u8,
    has_threads: u8,
    ini_entries: *const c_void,
    dependencies: *const c_void,
    name: *const c_char,
    functions: *const c_void,
    start: Option<unsafe extern "C" fn(c_int, c_int) -> c_int>,
    /// The shutdown, request startup, request shutdown and `phpinfo()` callbacks.
    hooks: [*const c_void; 4],
    version: *const c_char,
    globals: [*const c_void; 4],
    post_deactivate: *const c_void,
    is_started: c_int,
    kind: u8,
    handle: *const c_void,
    number: c_int,
    build: *const c_char,
}

/// Looks up a function or variable in this process.
///
/// # Safety
/// `T` must be the symbol's type, a pointer.
unsafe fn symbol<T: Copy>(name: &CStr) -> Option<T> {
    const { assert!(size_of::<T>() == size_of::<*const c_void>()) };
    // SAFETY: the name is a C string; the caller vouches for the type.
    unsafe {
        let address = dlsym(RTLD_DEFAULT, name.as_ptr());
        (!address.is_null()).then(|| transmute_copy(&address))
    }
}

/// Looks up a module that PHP has loaded already.
fn module(name: &CStr) -> Option<&'static Module> {
    type Find = unsafe extern "C" fn(*const c_void, *const c_char, usize) -> *const *const Module;
    // SAFETY: PHP has exported these since 7.0. Each table value starts with a pointer to a module that is never freed.
    unsafe {
        let (find, registry) = (symbol::<Find>(c"zend_hash_str_find")?, symbol(c"module_registry")?);
        find(registry, name.as_ptr(), name.count_bytes()).as_ref()?.as_ref()
    }
}

/// Describes this module to PHP.
#[unsafe(no_mangle)]
pub extern "C" fn get_module() -> *const c_void {
    let core = module(c"core");
    let is_layout_known = core.is_some_and(|core| usize::from(core.size) == size_of::<Module>());
    // PHP keeps this struct and modifies it. If the core's fields can't be found, PHP reports a version mismatch.
    let entry = Module {
        size: size_of::<Module>() as u16,
        api: core.map_or(0, |core| core.api),
        is_debug: core.map_or(0, |core| core.is_debug),
        has_threads: core.map_or(0, |core| core.has_threads),
        ini_entries: null(),
        dependencies: null(),
        name: c"quire".as_ptr(),
        functions: null(),
        start: is_layout_known.then_some(start),
        hooks: [null(); 4],
        version: VERSION.as_ptr(),
        globals: [null(); 4],
        post_deactivate: null(),
        is_started: 0,
        kind: 0,
        handle: null(),
        number: 0,
        build: core.filter(|_| is_layout_known).map_or(c"".as_ptr(), |core| core.build),
    };
    Box::into_raw(Box::new(entry)).cast()
}

/// The module's startup callback. Failures are only logged: returning an error would abort PHP.
unsafe extern "C" fn start(_: c_int, _: c_int) -> c_int {
    if let Ok(Err(why)) = catch_unwind(load) {
        eprintln!(
            "quire: PHP can't load SQLite extensions: {why}. It can read replicated databases but not write them."
        );
    }
    0
}

/// Makes PHP's SQLite load the extension that `QUIRE_EXTENSION` names. `QUIRE_DEFAULT_VFS` decides whether it becomes
/// the default VFS.
fn load() -> Result<(), LoadError> {
    type Open = unsafe extern "C" fn(*const c_char, *mut *mut c_void) -> c_int;
    type Enable = unsafe extern "C" fn(*mut c_void, c_int) -> c_int;
    type Load = unsafe extern "C" fn(*mut c_void, *const c_char, *const c_char, *mut *mut c_char) -> c_int;
    type Close = unsafe extern "C" fn(*mut c_void) -> c_int;
    type Free = unsafe extern "C" fn(*mut c_void);
    let Some(extension) = std::env::var_os("QUIRE_EXTENSION") else { return Ok(()) };
    if module(c"sqlite3").is_none() && module(c"pdo_sqlite").is_none() {
        return Ok(());
    }
    let extension = CString::new(extension.into_vec())?;
    // SAFETY: the functions have these types in `sqlite3.h`. Only this function uses the connection, and `sqlite3_free`
    // frees the message.
    unsafe {
        let functions = (
            symbol::<Open>(c"sqlite3_open"),
            symbol::<Enable>(c"sqlite3_enable_load_extension"),
            symbol::<Load>(c"sqlite3_load_extension"),
            symbol::<Close>(c"sqlite3_close"),
            symbol::<Free>(c"sqlite3_free"),
        );
        let (Some(open), Some(enable), Some(load), Some(close), Some(free)) = functions else {
            return Err(LoadError::Unsupported);
        };
        let (mut db, mut error) = (null_mut(), null_mut());
        let mut code = open(c":memory:".as_ptr(), &raw mut db);
        if code == 0 {
            enable(db, 1);
            code = load(db, extension.as_ptr(), null(), &raw mut error);
        }
        let why = match error.is_null() {
            true => format!("SQLite error {code}"),
            false => CStr::from_ptr(error).to_string_lossy().into_owned(),
        };
        free(error.cast());
        close(db);
        if code == 0 { Ok(()) } else { Err(LoadError::Sqlite(why)) }
    }
}
