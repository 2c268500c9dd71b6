//! The empty file `NAME.db-behind`: a durable mark that a replica lacks entries, and needs another node's state.

use quire_node_util::files::{beside, remove_if_there, sync_dir};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use tracing::warn;

/// The file that marks a database as behind.
pub(crate) fn behind_path(database: &Path) -> PathBuf {
    beside(database, "-behind")
}

/// Marks a database as behind, durably.
pub(crate) fn record(database: &Path) -> io::Result<()> {
    let path = behind_path(database);
    File::create(&path)?.sync_all()?;
    sync_dir(&path)
}

/// Removes the marker file once the database has caught up.
pub(crate) fn clear(database: &Path) {
    let path = behind_path(database);
    // If the removal fails, the next start merely fetches the state again.
    if let Err(error) = remove_if_there(&path) {
        warn!("{}: {error}", path.display());
    }
}
