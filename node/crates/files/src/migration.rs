//! Converts what earlier releases have left on a machine. The replicated database has [its own reader](super::legacy).
//!
//! | release | what it has left | what becomes of it |
//! |---|---|---|
//! | 0.3.0 | [`STATE_DIRECTORY`] in each directory of `--files` | its index is imported, and the rest is set aside |
//! | 0.3.0 | a file in place of the temporary directory | `restore` removes either |
//! | up to 0.4.0 | an index, but no [record of the first synchronization](super::first_sync) | that counts as done |

use super::index::{Index, Indexed};
use super::root::{INDEX, Root};
use super::tree::is_missing;
use super::version::{FileAttributes, FileContent, StoredFile};
use anyhow::Context as _;
use nix::fcntl::OFlag;
use quire_node_local::ignore::STATE_DIRECTORY;
use quire_node_local::note;
use quire_node_util::user_files;
use rusqlite::{Connection, OptionalExtension as _};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

impl Root {
    /// Moves the state of version 0.3.0 out of the directory.
    pub(super) fn migrate_state(&self) -> anyhow::Result<()> {
        let old = match self.tree.resolve(Path::new(STATE_DIRECTORY), OFlag::O_DIRECTORY) {
            Err(error) if is_missing(&error) => return Ok(()),
            old => old?,
        };
        old.try_lock().context("a command of version 0.3.0 uses it")?;
        let path = self.path.join(STATE_DIRECTORY);
        if let Err(why) = import_index(&path.join(INDEX), old.metadata()?.ino(), &self.index) {
            note!("warning: can't use the index in {}: {why:#}; all files are read again", path.display());
            self.index.reset(String::new());
        }
        user_files::remove_database(&path.join(INDEX))?;
        match path.read_dir()?.next() {
            None => Ok(user_files::remove_directory(&path)?),
            Some(_) => Ok(self.set_aside(Path::new(STATE_DIRECTORY), &self.aside())?),
        }
    }
}

/// Copies the index of version 0.3.0, if there is one. `inode` is that of its directory.
fn import_index(file: &Path, inode: u64, index: &Index) -> anyhow::Result<()> {
    if !file.try_exists()? {
        return Ok(());
    }
    let old = Connection::open(file)?;
    let state =
        old.query_one("SELECT id, token, seq FROM state", [], |row| <(String, i64, i64)>::try_from(row));
    let Some((id, token, seq)) = state.optional()? else { return Ok(()) };
    index.reset(format!("{id} {inode}"));
    let mut rows = old.prepare("SELECT name, mode, hash, fingerprint FROM files")?;
    let mut rows = rows.query([])?;
    while let Some(row) = rows.next()? {
        // The third number of a fingerprint is the size.
        let size = u64::from_le_bytes(row.get::<_, [u8; 32]>(3)?[16..24].try_into()?);
        let attributes = FileAttributes { mode: row.get(1)?, owner: None, acl: None, modified: 0 };
        let file = StoredFile { id: 0, seq: 0, attributes, content: FileContent { size, hash: row.get(2)? } };
        let name = Path::new(OsStr::from_bytes(row.get_ref(0)?.as_blob()?));
        index.set(name, Some(Indexed::unmatched(file)));
    }
    index.advance((token, seq), true);
    Ok(())
}
