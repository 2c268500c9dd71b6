//! Drops a database at once, and removes its files as soon as no restart needs them.
//!
//! The state machine applies the entry that drops a database before all later entries, as the next entry may create a
//! database of the same name at the same path. The steps are:
//!
//! 1. the database is marked as dropped: its writers are refused, and code that opens its files by name checks the mark
//!    after opening them;
//! 2. its side file is renamed to `NAME.db-dropped-ID`, durably: the *tombstone*. Without the tombstone, a manifest
//!    that still names the database would make the next start look for files that are gone;
//! 3. its other files are removed. `apply` doesn't wait for a thread that is opening or closing them: that thread
//!    performs steps 2 and 3 when it is done ([`crate::db::registry`]). An app or a backup that has the files open can
//!    still read them;
//! 4. once a manifest is stored that does not name the database, the tombstone is removed.
//!
//! A restart replays some entries. Entries for a dropped database have no effect, and if the entry that created the
//! database is replayed, so is the entry that dropped it.

use crate::db::DbError;
use crate::db::storage::behind::behind_path;
use crate::db::storage::creation::move_aside;
use crate::db::storage::incoming::incoming_path;
use crate::db::storage::side_file::{SideFile, side_path};
use quire_node_core::command::DbId;
use quire_node_util::files::{beside, remove_if_there, stat, sync_dir};
use quire_vfs::format::PageSize;
use quire_vfs::format::database::empty_database;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use tracing::{debug, info, warn};

/// The separator between the database's path and its id in a tombstone's name.
const INFIX: &str = "-dropped-";

/// The tombstone of a dropped database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Tombstone {
    pub id: DbId,
    path: PathBuf,
}

/// Removes a database's files, except for the tombstone.
pub(super) fn remove_database(database: &Path, id: DbId) -> Result<Tombstone, DbError> {
    let tombstone = Tombstone { id, path: tombstone_path(database, id) };
    let side = side_path(database);
    match std::fs::rename(&side, &tombstone.path) {
        // Another program has removed the side file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => File::create(&tombstone.path).map(drop),
        renamed => renamed,
    }
    .map_err(DbError::io(&side, "renaming it"))?;
    sync_dir(&side).map_err(DbError::io(&side, "syncing its directory"))?;
    remove_files(database);
    info!(database = %database.display(), %id, "dropped");
    Ok(tombstone)
}

/// Finds the tombstone of a dropped database, and [clears its path](clear_path).
pub(super) fn find(database: &Path, id: DbId) -> Result<Option<Tombstone>, DbError> {
    let path = tombstone_path(database, id);
    if !path.try_exists().map_err(DbError::io(&path, "looking for it"))? {
        return Ok(None);
    }
    clear_path(database);
    Ok(Some(Tombstone { id, path }))
}

/// Removes the tombstones of databases that no manifest names, and [clears their paths](clear_path).
pub(super) fn sweep(directory: &Path, named: &BTreeSet<DbId>) -> Result<(), DbError> {
    for entry in std::fs::read_dir(directory).map_err(DbError::io(directory, "reading it"))? {
        let path = entry.map_err(DbError::io(directory, "reading it"))?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if let Some((database, id)) = name.rsplit_once(INFIX).filter(|(before, _)| before.ends_with(".db"))
            && let Some(id) = id.parse().ok().map(DbId).filter(|id| !named.contains(id))
        {
            clear_path(&directory.join(database));
            Tombstone { id, path }.remove();
        }
    }
    Ok(())
}

/// Frees a dropped database's path. A crash may have left a file there, but a user may as well have put it there since. So
/// it is moved aside with its journals, unless it is an empty database, as an interrupted creation leaves.
fn clear_path(database: &Path) {
    // If a side file exists, the files belong to a newer database with the same name.
    if !matches!(SideFile::identify(database), Ok(None)) {
        return;
    }
    let keep = |file: PathBuf| {
        let size = stat(&file).map_err(DbError::io(&file, "looking for it"))?.map_or(0, |found| found.len());
        let empty = u32::try_from(size).ok().and_then(PageSize::new).map(empty_database);
        if size > 0 && (empty.is_none() || std::fs::read(&file).ok() != empty) {
            let moved = move_aside(&file)?;
            warn!("{} is at the path of a dropped database; moved to {}", file.display(), moved.display());
        }
        Ok::<_, DbError>(())
    };
    match ["", "-wal", "-journal"].into_iter().try_for_each(|suffix| keep(beside(database, suffix))) {
        Ok(()) => remove_files(database),
        Err(error) => warn!("{error}"),
    }
}

impl Tombstone {
    /// Removes the tombstone, once no restart needs it.
    pub(super) fn remove(&self) {
        debug!(path = %self.path.display(), "removing a tombstone that no manifest needs");
        // If the removal fails, the next start retries it.
        if let Err(error) = std::fs::remove_file(&self.path) {
            warn!("{}: {error}", self.path.display());
        }
    }
}

fn tombstone_path(database: &Path, id: DbId) -> PathBuf {
    beside(database, &format!("{INFIX}{id}"))
}

/// Removes a database's files. A file that can't be removed is moved aside when another database gets the name.
fn remove_files(database: &Path) {
    let with = |suffix| beside(database, suffix);
    let files = [
        database.to_owned(),
        with("-wal"),
        with("-wal-old"),
        with("-shm"),
        with("-gate"),
        with("-journal"),
        with("-renewing"),
        with("-renewed"),
        with("-renewed-quire"),
        incoming_path(database),
        behind_path(database),
    ];
    for file in files {
        if let Err(error) = remove_if_there(&file) {
            warn!("{}: {error}", file.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This holds whether or not the manifest still names the database.
    #[test]
    fn a_file_at_a_dropped_databases_path_is_moved_aside() {
        for named in [BTreeSet::new(), [DbId(7)].into()] {
            let dir = tempfile::tempdir().unwrap();
            let database = dir.path().join("a.db");
            remove_database(&database, DbId(7)).unwrap();
            std::fs::write(&database, "a user's copy").unwrap();
            sweep(dir.path(), &named).unwrap();
            find(&database, DbId(7)).unwrap();
            let mut files =
                dir.path().read_dir().unwrap().map(|it| std::fs::read(it.unwrap().path()).unwrap());
            assert!(!database.exists() && files.any(|content| content == b"a user's copy"), "{named:?}");
        }
    }

    #[test]
    fn tombstones_stay_while_they_are_needed() {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join("a-dropped-1.db");
        for suffix in ["", "-wal", "-wal-old", "-shm", "-quire", "-gate"] {
            std::fs::write(format!("{}{suffix}", database.display()), b"x").unwrap();
        }
        std::fs::write(dir.path().join("other.db-quire"), b"x").unwrap();
        let tombstone = remove_database(&database, DbId(7)).unwrap();
        let names = || {
            let names =
                std::fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap());
            names.collect::<BTreeSet<_>>()
        };
        let left = ["a-dropped-1.db-dropped-7", "other.db-quire"].map(String::from);
        assert_eq!(names(), left.clone().into());
        // Simulate a crash between writing the tombstone and removing the database file.
        std::fs::write(&database, empty_database(PageSize::DEFAULT)).unwrap();
        assert_eq!(find(&database, DbId(7)).unwrap(), Some(tombstone));
        assert_eq!(find(&database, DbId(8)).unwrap(), None);
        sweep(dir.path(), &[DbId(7)].into()).unwrap();
        assert_eq!(names(), left.clone().into());
        sweep(dir.path(), &BTreeSet::new()).unwrap();
        assert_eq!(names(), [left[1].clone()].into());
    }
}
