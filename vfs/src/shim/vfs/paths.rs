//! The names of the files in a node's database directory, and what a path stands for.

use super::OpenError;
use crate::gate::MARKER;
use std::ffi::{CStr, CString, OsStr, c_char};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The name of the node's socket in the database directory.
pub const SOCKET: &str = "quire.sock";
/// The extension of a database file.
pub const EXTENSION: &str = "db";
/// The environment variable in which `quire run` lists the links to an app's databases, separated by colons.
pub const LINKS_VARIABLE: &str = "QUIRE_LINKS";

/// The links to the app's databases, if `quire run` started the app.
pub(super) fn links() -> Option<&'static [PathBuf]> {
    static LINKS: OnceLock<Option<Vec<PathBuf>>> = OnceLock::new();
    LINKS.get_or_init(|| Some(std::env::split_paths(&std::env::var_os(LINKS_VARIABLE)?).collect())).as_deref()
}

/// Splits a database path into its directory and the database's name.
pub fn locate(path: &Path) -> Result<(PathBuf, String), OpenError> {
    let refused = || OpenError::InvalidName(path.to_owned());
    let name = path.file_stem().and_then(OsStr::to_str).ok_or_else(refused)?;
    if path.extension() != Some(OsStr::new(EXTENSION)) {
        return Err(refused());
    }
    let directory = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent.to_owned(),
        _ => PathBuf::from("."),
    };
    Ok((directory, name.to_owned()))
}

/// Whether a path names a `.db` file in a node's database directory. The node need not be running.
pub(super) fn is_replicated(path: &Path) -> bool {
    path.extension() == Some(OsStr::new(EXTENSION))
        && path.parent().is_some_and(|directory| directory.join(MARKER).is_file())
}

/// Whether a database's file is missing or empty, and the node has no side file for it.
pub fn is_uncreated(database: &Path) -> bool {
    let has_content = database.metadata().is_ok_and(|found| found.len() > 0 || !found.is_file());
    !has_content && !database.with_extension("db-quire").exists()
}

/// Whether an empty file stands for a database that doesn't exist yet. As in SQLite, any open accepts such a file, and
/// creates the database.
pub fn is_empty_file(database: &Path) -> bool {
    is_uncreated(database) && database.exists()
}

/// The path in a file name.
///
/// # Safety
/// `name` must be a C string that stays unchanged for `'a`.
pub(super) unsafe fn path_of<'a>(name: *const c_char) -> &'a Path {
    // SAFETY: as the caller vouches.
    Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(name) }.to_bytes()))
}

/// Converts a path to a C string.
pub(crate) fn c_path(path: &Path) -> Option<CString> {
    CString::new(path.as_os_str().as_bytes()).ok()
}
