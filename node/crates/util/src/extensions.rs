//! The SQLite extensions of `--load-extension`.
//!
//! A process has one list, as a loaded library belongs to the process. Only connections that run users' SQL or evaluate
//! their schema get it: loading takes time and memory, and a node may have thousands of other connections. Loading is
//! enabled only for the C function and only during [`load`], so SQL can never load a library.
//!
//! Loading creates no tables (`schema`), and no extension keeps a connection from closing (`closing`).

mod closing;
mod schema;

pub use schema::has_object;

use nix::libc;
use rusqlite::{Connection, ffi};
use schema::CreatedObject;
use std::collections::BTreeSet;
use std::ffi::{CStr, CString, c_int};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The beginnings of SQLite's errors for what an extension may provide. They have no codes of their own.
const MISSING_ERRORS: [&str; 4] =
    ["no such module: ", "no such function: ", "unknown function: ", "no such collation sequence: "];

static EXTENSIONS: OnceLock<Vec<Extension>> = OnceLock::new();

/// An extension, and what it adds to a connection with an empty database.
#[derive(Debug)]
pub struct Extension {
    path: PathBuf,
    /// The names of its functions and modules, in lower case.
    provided: BTreeSet<String>,
    objects: Vec<CreatedObject>,
}

impl Extension {
    fn probe(path: &Path) -> rusqlite::Result<Extension> {
        let connection = Connection::open_in_memory()?;
        let builtin = functions_and_modules(&connection)?;
        load_library(&connection, path)?;
        let provided = &functions_and_modules(&connection)? - &builtin;
        let objects = schema::created_objects(&connection)?;
        // An open connection keeps the library in memory, even if an upgrade replaces or removes its file.
        std::mem::forget(connection);
        Ok(Extension { path: path.to_owned(), provided, objects })
    }

    /// Whether it has a function or a module of this name.
    pub fn provides(&self, name: &str) -> bool {
        self.provided.contains(&name.to_ascii_lowercase())
    }

    /// Whether it creates a table, view, index or trigger of this name when it initializes.
    pub fn creates(&self, name: &str) -> bool {
        self.objects.iter().any(|object| object.name.eq_ignore_ascii_case(name))
    }

    /// Whether the database has all that the extension [creates](Extension::creates).
    pub fn has_schema_in(&self, connection: &Connection) -> rusqlite::Result<bool> {
        for object in &self.objects {
            if !has_object(connection, &object.name)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Initializes the extension on a connection, and lets it create its tables. It may be loaded there already.
    pub fn initialize(&self, connection: &Connection) -> rusqlite::Result<()> {
        let loaded = load_library(connection, &self.path);
        // An extension that fails may have prepared statements too.
        closing::install(connection, |name| self.provides(name)).and(loaded)
    }
}

fn functions_and_modules(connection: &Connection) -> rusqlite::Result<BTreeSet<String>> {
    let list = "SELECT name FROM pragma_function_list UNION SELECT name FROM pragma_module_list";
    let name = |row: &rusqlite::Row<'_>| Ok(row.get::<_, String>(0)?.to_ascii_lowercase());
    connection.prepare(list)?.query_map([], name)?.collect()
}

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
    let mut extensions = Vec::new();
    for path in paths {
        let failed = |error: rusqlite::Error| {
            let reason = linker_error(path).unwrap_or_else(|| error.to_string());
            ExtensionError::Load { path: path.clone(), reason }
        };
        extensions.push(Extension::probe(path).map_err(failed)?);
    }
    EXTENSIONS.get_or_init(|| extensions);
    Ok(())
}

/// Why the dynamic linker refuses a library that is named with its suffix. SQLite then tries again with `.so` appended,
/// and reports only that this second file is missing.
fn linker_error(path: &Path) -> Option<String> {
    if path.extension().is_none() && !path.is_file() {
        return None;
    }
    let name = CString::new(path.as_os_str().as_bytes()).ok()?;
    // SAFETY: the name ends with a NUL, and the library is trusted as in `load_library`. The message is copied before this
    // thread's next call of the linker.
    unsafe {
        let message = libc::dlopen(name.as_ptr(), libc::RTLD_NOW).is_null().then(|| libc::dlerror())?;
        (!message.is_null()).then(|| CStr::from_ptr(message).to_string_lossy().into_owned())
    }
}

fn all() -> &'static [Extension] {
    EXTENSIONS.get().map_or(&[], Vec::as_slice)
}

/// Whether the process has any extensions.
pub fn are_in_use() -> bool {
    !all().is_empty()
}

/// The extensions that create tables or other objects when they initialize.
pub fn with_schema() -> impl Iterator<Item = &'static Extension> {
    all().iter().filter(|extension| !extension.objects.is_empty())
}

/// Whether any extension [creates](Extension::creates) an object of this name.
pub fn creates(name: &str) -> bool {
    all().iter().any(|extension| extension.creates(name))
}

/// Loads the process's extensions into a new connection, which may be read-only. This adds nothing to its database.
pub fn load(connection: &Connection) -> rusqlite::Result<()> {
    for extension in all() {
        if extension.objects.is_empty() {
            extension.initialize(connection)?;
        } else {
            schema::without_creating(connection, &extension.objects, || extension.initialize(connection))?;
        }
    }
    Ok(())
}

fn load_library(connection: &Connection, path: &Path) -> rusqlite::Result<()> {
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

/// Adds the remedy to SQLite's message for a missing module, function or collation.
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
