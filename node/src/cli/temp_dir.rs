//! Where this process puts its temporary files, and SQLite its sorts and temporary tables.

use std::path::Path;

/// Uses the node's staging directory if the usual one isn't writable, as in a container with a read-only root. The node
/// creates and empties that directory when it starts.
///
/// Call this when a command starts: SQLite reads its variable only once. An app inherits the variable, and its SQLite
/// skips the directory unless it can write there.
pub(super) fn fall_back_to(data_dir: &Path) {
    if tempfile::tempfile().is_err()
        && let Ok(staging) = std::path::absolute(data_dir.join("staging"))
        && tempfile::env::override_temp_dir(&staging).is_ok()
        && std::env::var_os("SQLITE_TMPDIR").is_none()
    {
        // SAFETY: the only other thread so far writes the log, and doesn't read the environment.
        unsafe { std::env::set_var("SQLITE_TMPDIR", staging) };
    }
}
