//! How an app's files are read, and how their backup becomes a SQLite archive. Only `quire-node-run` knows their format,
//! so the program passes that crate's functions to the server.

use rusqlite::Connection;
use std::io;
use std::path::Path;

/// The first bytes of a database.
pub type HeaderBytes = [u8; 100];

/// Is called before a file grows by so many bytes. An error ends the conversion.
pub type GrowthCheck<'a> = &'a dyn Fn(u64) -> io::Result<()>;

/// Begins a read transaction on the database of an app's files. Returns `None` if it is empty.
pub type FilesOpener = fn(Connection) -> io::Result<Option<Box<dyn StoredFiles>>>;

/// What a user is told about a copy whose conversion has failed, before the cause.
pub const NOT_CONVERTED: &str =
    "this copy is for `quire restore` and `quire db extract`, but `sqlite3 -Ax` won't find its files";

/// Reads an app's files, and converts copies of them.
#[derive(Clone, Copy, Debug)]
pub struct BackupConverter {
    /// Whether a database needs the conversion.
    pub applies_to: fn(&HeaderBytes) -> bool,
    /// Converts a file in place. After an error, the file is unusable.
    pub convert: fn(&Path, GrowthCheck<'_>) -> io::Result<()>,
    /// Opens them to list and read single files.
    pub open: FilesOpener,
}

/// A file, directory or symbolic link of an app.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileEntry {
    /// The last part of its path, in any encoding.
    pub name: Vec<u8>,
    /// Its type and permissions, as in `st_mode`.
    pub mode: u32,
    /// Its size in bytes.
    pub size: u64,
    /// Its modification time, in milliseconds since 1970.
    pub modified: i64,
}

/// One state of an app's files. A path begins with the name of a `--files` directory; the empty path contains those
/// directories. No link is followed. All methods block, and fail with [`io::ErrorKind::NotFound`] for a path that doesn't
/// exist or has the wrong type.
pub trait StoredFiles: Send {
    /// The first `limit` entries of a directory whose names sort behind `after` and contain `search`, in any ASCII case.
    fn list(&self, path: &[u8], after: &[u8], search: &str, limit: u16) -> io::Result<Vec<FileEntry>>;

    /// Describes a regular file.
    fn file(&self, path: &[u8]) -> io::Result<FileEntry>;

    /// Writes a regular file's content. Only success means that it has matched its hash.
    fn copy(&self, path: &[u8], to: &mut dyn io::Write) -> io::Result<()>;
}
