//! Creates the files of a new database: an empty one, or one that was restored from an archive.

use super::database_path;
use crate::db::DbError;
use crate::db::storage::side_file::{Durable, SideFile, Stamp, side_path};
use nix::errno::Errno;
use nix::sys::stat::{Mode, SFlag, mknod};
use nix::unistd::geteuid;
use quire_node_core::command::{DbDescriptor, DbId};
use quire_node_util::files::{beside, remove_if_there, sync_dir};
use quire_node_util::journal_mode::{JournalMode, set_journal};
use quire_raft::LogPosition;
use quire_vfs::format::checksum::{DbChecksum, PageHashes, page_hash};
use quire_vfs::format::database::empty_database;
use quire_vfs::format::{PageNo, PageSize};
use quire_vfs::shim::vfs::is_uncreated;
use std::fs::{File, Metadata};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, chown, fchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use tracing::warn;

/// An empty database: its only page, the hashes, and its durable state without the file's stamp.
pub(crate) fn empty_state(position: LogPosition, page_size: PageSize) -> (Vec<u8>, PageHashes, Durable) {
    let image = empty_database(page_size);
    let mut hashes = PageHashes::new(page_size);
    hashes.apply(&PageHashes::delta(1, [(PageNo(1), image.as_slice())]));
    let durable = Durable::of(position, position.index, &hashes);
    (image, hashes, durable)
}

/// Writes the files of an empty database. Existing files with the same names are moved aside.
pub(crate) fn create_files(
    path: &Path,
    position: LogPosition,
    page_size: PageSize,
) -> Result<Durable, DbError> {
    let (image, hashes, mut durable) = empty_state(position, page_size);
    move_existing_files_aside(path, &image)?;
    let mut file = File::create(path).map_err(DbError::io(path, "creating it"))?;
    file.write_all(&image).map_err(DbError::io(path, "writing it"))?;
    file.sync_all().map_err(DbError::io(path, "syncing it"))?;
    durable.stamp = Stamp::of(path, &image)?;
    // The side file is written last, as it marks the database as created.
    SideFile::create(path, DbId(position.index), &durable, &hashes)?;
    sync_dir(path).map_err(DbError::io(path, "syncing its directory"))?;
    Ok(durable)
}

/// The state of a restored database.
#[derive(Debug)]
pub struct RestoredFile {
    /// The index of its last entry in the archive, and that entry's commit time.
    pub archived: (u64, u64),
    /// The database's checksum.
    pub checksum: DbChecksum,
    /// The database's size in pages.
    pub pages: u32,
    /// The image of page 1.
    pub first_page: Vec<u8>,
    hashes: PageHashes,
}

impl RestoredFile {
    /// Switches a restored file to WAL mode, and reads it. Fails unless it has this checksum.
    pub fn prepare(
        path: &Path,
        size: PageSize,
        checksum: DbChecksum,
        archived: (u64, u64),
    ) -> Result<RestoredFile, DbError> {
        let read = || {
            let file = File::options().read(true).write(true).open(path)?;
            let mut first_page = vec![0; size.bytes()];
            file.read_exact_at(&mut first_page, 0)?;
            set_journal(&mut first_page, JournalMode::Wal);
            file.write_all_at(&first_page, 0)?;
            let (mut reader, mut image) = (BufReader::with_capacity(1 << 20, &file), first_page.clone());
            let pages =
                u32::try_from(file.metadata()?.len() / u64::from(size.get())).map_err(io::Error::other)?;
            let hashes = (1..=pages)
                .map(|page| reader.read_exact(&mut image).map(|()| page_hash(PageNo(page), &image)));
            let hashes = PageHashes::from_hashes(size, hashes.collect::<io::Result<_>>()?);
            if hashes.checksum() != checksum {
                return Err(io::Error::other(format!(
                    "its checksum is {}, not {checksum}",
                    hashes.checksum()
                )));
            }
            file.sync_all()?;
            Ok(RestoredFile { archived, checksum, pages, first_page, hashes })
        };
        read().map_err(DbError::io(path, "reading it"))
    }
}

/// Moves the restored file at `restored` into the directory of databases, as the state at `position`.
pub fn import_file(
    restored: &Path,
    RestoredFile { first_page, hashes, .. }: &RestoredFile,
    directory: &Path,
    database: &DbDescriptor,
    position: LogPosition,
) -> Result<(), DbError> {
    let (path, size) = (&database_path(directory, &database.name), database.page_size);
    // Remove the files of an interrupted restore.
    if SideFile::read_summary(path, database.id, size)
        .is_ok_and(|(found, ..)| found.position.term == 0 && found.stamp.matches_file(path))
    {
        for file in [path.clone(), side_path(path)] {
            remove_if_there(&file).map_err(DbError::io(&file, "removing it"))?;
        }
    }
    move_existing_files_aside(path, &empty_database(size))?;
    let rename = || {
        // Use the group and mode that a new file in this directory gets.
        let (file, reference) = (File::open(restored)?, File::create(path)?.metadata()?);
        fchown(&file, None, Some(reference.gid()))?;
        file.set_permissions(reference.permissions())?;
        file.sync_all()?;
        std::fs::rename(restored, path)
    };
    rename().map_err(DbError::io(path, "replacing it with the restored file"))?;
    let durable =
        Durable { stamp: Stamp::of(path, first_page)?, ..Durable::of(position, position.index, hashes) };
    SideFile::create(path, database.id, &durable, hashes)?;
    sync_dir(path).map_err(DbError::io(path, "syncing its directory"))
}

/// The name of the entry in a guard directory. An empty directory has size 0 on some file systems, and SQLite would
/// ignore it.
const GUARD_ENTRY: &str = "not-created-yet";

/// Keeps programs from creating an ordinary SQLite database at the path of a database that doesn't exist yet, without
/// creating that path. The guard is a directory with the WAL's name: before its first read, SQLite fails to delete or
/// open the directory (`pagerOpenWalIfPresent`). The node removes the guard when it creates the database.
pub fn guard(database: &Path) -> io::Result<()> {
    let (guard, reference) =
        (crate::db::storage::wal::wal_path(database), database.with_file_name(".").metadata()?);
    let created = std::fs::create_dir(&guard).and_then(|()| {
        // The node may run as another user. Only root can change the owner; other users rely on the group.
        let _ = chown(&guard, Some(reference.uid()), None);
        std::fs::set_permissions(&guard, reference.permissions())?;
        symlink(".", guard.join(GUARD_ENTRY))
    });
    match created {
        // Another process has created the guard, or the node is creating the database.
        Err(error) if matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound) => {
            Ok(())
        }
        created => created,
    }
}

/// Puts a [`guard`] and an empty file at the path of a database that doesn't exist yet. The database is later created in
/// that same inode, so an app may already have it open.
pub(crate) fn reserve(database: &Path) -> io::Result<()> {
    if !is_uncreated(database) {
        return Ok(());
    }
    guard(database)?;
    if database.metadata().is_ok_and(|found| found.len() == 0 && !is_reusable(&found)) {
        remove_if_there(database)?;
    }
    // Unlike an open, this doesn't look like an access to `quire run`, which watches the directory.
    match mknod(database, SFlag::S_IFREG, Mode::from_bits_truncate(0o666), 0) {
        Err(Errno::EEXIST) => Ok(()),
        created => Ok(created?),
    }
}

/// Whether an empty file can become one of a database's files. Another user's could keep the node out, now or later.
fn is_reusable(file: &Metadata) -> bool {
    file.uid() == geteuid().as_raw() && file.mode() & 0o600 == 0o600
}

/// Whether a database's path has a [`guard`].
pub fn is_guarded(database: &Path) -> bool {
    crate::db::storage::wal::wal_path(database).is_dir()
}

/// Removes the [`guard`] of a database, if it has one.
pub fn remove_guard(database: &Path) -> io::Result<()> {
    let guard = crate::db::storage::wal::wal_path(database);
    if !guard.is_dir() {
        return Ok(());
    }
    remove_if_there(&guard.join(GUARD_ENTRY))?;
    std::fs::remove_dir(&guard).or_else(|error| if guard.is_dir() { Err(error) } else { Ok(()) })
}

/// Renames a file by appending `.aside-SECONDS`, and returns the new path.
pub(crate) fn move_aside(file: &Path) -> Result<PathBuf, DbError> {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let aside = beside(file, &format!(".aside-{seconds}"));
    quire_node_util::user_files::set_aside(file, &aside).map_err(DbError::io(file, "moving it aside"))
}

/// Moves aside any files at the database's paths, as they don't belong to the cluster. Empty files and empty databases,
/// which apps and interrupted creations leave, aren't kept.
fn move_existing_files_aside(path: &Path, empty: &[u8]) -> Result<(), DbError> {
    let aside = |file: &Path| -> Result<(), DbError> {
        let found = quire_node_util::user_files::find(file).map_err(DbError::io(file, "looking for it"))?;
        let Some(metadata) = found else { return Ok(()) };
        let has_size_of_empty = metadata.len() == empty.len() as u64;
        let is_empty =
            metadata.len() == 0 || has_size_of_empty && std::fs::read(file).is_ok_and(|found| found == empty);
        if metadata.is_file() && is_empty {
            if !is_reusable(&metadata) {
                remove_if_there(file).map_err(DbError::io(file, "removing it"))?;
            }
            return Ok(());
        }
        let moved = move_aside(file)?;
        warn!("{} does not belong to this cluster; moved to {}", file.display(), moved.display());
        Ok(())
    };
    // A guard that can't be removed is moved aside below.
    let _ = remove_guard(path);
    aside(path)?;
    aside(&crate::db::storage::wal::wal_path(path))?;
    aside(&crate::db::storage::incoming::incoming_path(path))?;
    aside(&super::behind::behind_path(path))?;
    aside(&side_path(path))
}
