//! Converts what earlier releases have left in a data directory, at the node's start.
//!
//! | release | what it left | what becomes of it |
//! |---|---|---|
//! | up to 0.1.0 | `db/NAME.db-parts-ID`: copies of parts that the log has too | removed |
//! | up to 0.2.0 | the empty files `joiner`, `vote-lent` and `raft/log/admitted` | keys of [`state`](super::state) |
//!
//! A file with a version of its own is read by its module, and rewritten when it next changes: the manifest, side files
//! and the change feed. `maintenance/seeds.rs` verifies the replicas of a manifest without heads.

use super::directory::{DataDirError, exists};
use quire_node_core::lifecycle::LifecycleRecord;
use std::io;
use std::path::Path;
use tracing::warn;

const JOINER: &str = "joiner";
const VOTE_LENT: &str = "vote-lent";
const ADMITTED: &str = "raft/log/admitted";

/// Adds what the marker files say to a record.
pub(super) fn read_markers(directory: &Path, record: &mut LifecycleRecord) -> Result<(), DataDirError> {
    record.is_joiner |= exists(&directory.join(JOINER))?;
    record.wants_vote |= exists(&directory.join(VOTE_LENT))?;
    Ok(())
}

/// Removes the marker files, once the record is stored.
pub(super) fn remove_markers(directory: &Path) {
    for marker in [JOINER, VOTE_LENT, ADMITTED] {
        // One that remains is read again at the next start.
        let _ = std::fs::remove_file(directory.join(marker));
    }
}

/// Removes the copies of parts from the databases' directory.
pub(crate) fn remove_part_copies(databases: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(databases)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let id = name.rsplit_once("-parts-").filter(|(before, _)| before.ends_with(".db")).map(|(_, id)| id);
        if id.is_some_and(|id| id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
            && let Err(error) = std::fs::remove_file(&path)
        {
            warn!("{}: {error}", path.display());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quire_vfs::format::transaction::TxnId;

    #[test]
    fn only_copies_of_parts_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let left = dir.path().join(format!("a.db-parts-{}", TxnId([1; 16])));
        let database = dir.path().join(format!("a.db-parts-{}.db", TxnId([1; 16])));
        [&left, &database].iter().for_each(|path| std::fs::write(path, "x").unwrap());
        remove_part_copies(dir.path()).unwrap();
        assert!(!left.exists() && database.exists());
    }
}
