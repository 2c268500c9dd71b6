//! How a backup of an app's files becomes a SQLite archive. Only `quire-node-run` knows their format, so the program
//! passes that crate's conversion to the server.

use std::io;
use std::path::Path;

/// The first bytes of a database.
pub type HeaderBytes = [u8; 100];

/// Is called before a file grows by so many bytes. An error ends the conversion.
pub type GrowthCheck<'a> = &'a dyn Fn(u64) -> io::Result<()>;

/// What a user is told about a copy whose conversion has failed, before the cause.
pub const NOT_CONVERTED: &str =
    "this copy is for `quire restore` and `quire db extract`, but `sqlite3 -Ax` won't find its files";

/// Converts copies of an app's files.
#[derive(Clone, Copy, Debug)]
pub struct BackupConverter {
    /// Whether a database needs the conversion.
    pub applies_to: fn(&HeaderBytes) -> bool,
    /// Converts a file in place. After an error, the file is unusable.
    pub convert: fn(&Path, GrowthCheck<'_>) -> io::Result<()>,
}
