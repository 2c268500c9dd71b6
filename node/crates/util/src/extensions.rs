//! The SQLite extensions of `--load-extension`.
//!
//! A process has one list, as a loaded library belongs to the process. Only connections that run users' SQL or evaluate
//! their schema get it: loading takes time and memory, and a node may have thousands of other connections. Loading is
//! enabled only for the C function and only during [`load`], so SQL can never load a library.

use nix::libc;
use rusqlite::{Connection, ffi};
use std::ffi::{CStr, CString, c_int};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The beginnings of SQLite's errors for what an extension may provide. They have no codes of their own.
const MISSING_ERRORS: [&str; 3] = ["no such module: ", "no such function: ", "unknown function: "];

static EXTENSIONS: OnceLock<Vec<PathBuf>> = OnceLock::new();

/// An extension can't be loaded.
#[derive(Debug, thiserror::Error)]
pub enum ExtensionError {
    /// The program is linked statically.
    #[error(
        "--load-extension: this build of quire is static, and can't load a library; install the build for glibc"
    )]
    StaticBuild,
    /// The file is missing, is no extension for this machine, or has failed to initialize.
    #[error("--load-extension {}: {reason}", path.display())]
    Load {
        /// The extension.
        path: PathBuf,
        /// The message of SQLite or of the dynamic linker.
        reason: String,
    },
}

/// Makes a path absolute. A bare name stays, for the system's library path, unless the working directory has that file.
pub fn resolve(path: &Path) -> PathBuf {
    let is_bare = path.components().count() == 1 && !path.is_file();
    if is_bare { path.to_owned() } else { std::path::absolute(path).unwrap_or_else(|_| path.to_owned()) }
}

/// What the status calls an extension: its file's name up to the first dot, as machines may have other paths.
pub fn name_of(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.split('.').next().unwrap_or_default().to_owned()
}

/// Checks that these extensions load, and makes them the process's list. This initializes SQLite.
pub fn init(paths: &[PathBuf]) -> Result<(), ExtensionError> {
    if !paths.is_empty() && cfg!(target_feature = "crt-static") {
        return Err(ExtensionError::StaticBuild);
    }
    for path in paths {
        let failed = |error: rusqlite::Error| {
            let reason = linker_error(path).unwrap_or_else(|| error.to_string());
            ExtensionError::Load { path: path.clone(), reason }
        };
        let connection = Connection::open_in_memory().map_err(failed)?;
        load_one(&connection, path).map_err(failed)?;
        // An open connection keeps the library in memory, even if an upgrade replaces or removes its file.
        std::mem::forget(connection);
    }
    EXTENSIONS.get_or_init(|| paths.to_vec());
    Ok(())
}

/// Why the dynamic linker refuses a library that is named with its suffix. SQLite then tries again with `.so` appended,
/// and reports only that this second file is missing.
fn linker_error(path: &Path) -> Option<String> {
    if path.extension().is_none() && !path.is_file() {
        return None;
    }
    let name = CString::new(path.as_os_str().as_bytes()).ok()?;
    // SAFETY: the name ends with a NUL, and the library is trusted as in `load_one`. The message is copied before this
    // thread's next call of the linker.
    unsafe {
        let message = libc::dlopen(name.as_ptr(), libc::RTLD_NOW).is_null().then(|| libc::dlerror())?;
        (!message.is_null()).then(|| CStr::from_ptr(message).to_string_lossy().into_owned())
    }
}

/// Whether the process has any extensions.
pub fn are_in_use() -> bool {
    EXTENSIONS.get().is_some_and(|paths| !paths.is_empty())
}

/// Loads the process's extensions into a new connection.
pub fn load(connection: &Connection) -> rusqlite::Result<()> {
    EXTENSIONS.get().into_iter().flatten().try_for_each(|path| load_one(connection, path))
}

fn load_one(connection: &Connection, path: &Path) -> rusqlite::Result<()> {
    let enable = |is_on: bool| {
        let (option, previous) = (ffi::SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, std::ptr::null_mut::<c_int>());
        // SAFETY: the handle is that of an open connection, and this option takes an integer and an optional pointer.
        unsafe { ffi::sqlite3_db_config(connection.handle(), option, c_int::from(is_on), previous) };
    };
    enable(true);
    // SAFETY: the operator has named this library, and so trusts it as much as this program.
    let loaded = unsafe { connection.load_extension(path, None::<&str>) };
    // Unlike the option above, this also turns off the SQL function, which an extension may have turned on.
    loaded.and(connection.load_extension_disable())
}

/// Adds the remedy to SQLite's message for a missing module or function.
pub fn with_hint(error: impl ToString) -> String {
    let message = error.to_string();
    match MISSING_ERRORS.iter().any(|missing| message.contains(missing)) {
        true => format!("{message} (if an extension provides it, start the nodes with --load-extension)"),
        false => message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_name_is_left_to_the_library_path() {
        assert_eq!(resolve(Path::new("mod_spatialite")), Path::new("mod_spatialite"));
        for local in ["./vec0", "lib/vec0.so", "Cargo.toml"] {
            assert!(resolve(Path::new(local)).is_absolute(), "{local}");
        }
        assert_eq!(name_of(Path::new("/usr/lib/mod_spatialite.so.7")), "mod_spatialite");
    }

    #[test]
    fn sqlites_errors_get_the_hint() {
        let db = Connection::open_in_memory().unwrap();
        let has_hint = |sql| with_hint(db.execute_batch(sql).unwrap_err()).contains("--load-extension");
        assert!(
            has_hint("SELECT vec_version()") && has_hint("CREATE VIRTUAL TABLE v USING vec0(a float[2])")
        );
        assert!(!has_hint("SELECT * FROM missing"));
    }
}
