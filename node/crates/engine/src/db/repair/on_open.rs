//! Repairs files that keep a database from being opened, after another program has changed them while no node had
//! them open. If that is impossible, the database opens fenced, and gets its pages from another node. Until
//! then, the database file stays unchanged.

use super::rebuild;
use crate::db::DbError;
use crate::db::storage::behind;
use crate::db::storage::creation::{empty_state, move_aside};
use crate::db::storage::side_file::{Durable, SideFile, side_path};
use crate::db::storage::stamp::Stamp;
use quire_node_core::command::DbId;
use quire_node_util::files::{beside, remove_if_there, sync_dir};
use quire_raft::LogPosition;
use quire_vfs::format::checksum::{PageHashes, page_hash};
use quire_vfs::format::{PageNo, PageSize, wal_index};
use quire_vfs::holder::used_by_others;
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;
use tracing::warn;

/// Prepares a database's files to be opened, and describes any lost data. None of the files may be open.
pub(crate) fn repair_files(
    database: &Path,
    page_size: PageSize,
    is_new: bool,
) -> Result<Option<String>, DbError> {
    rebuild::complete(database)?;
    // An app may have locked a new database's file while that was empty, and so had no wal-index.
    if !is_new {
        detach_stale_apps(database)?;
    }
    // Apps may still have a retired index mapped.
    let mut head = [0; 4];
    let index = File::open(beside(database, "-shm")).and_then(|file| file.read_exact_at(&mut head, 0));
    if index.is_ok() && wal_index::is_retired_file(&head) {
        for suffix in ["-shm", "-wal"] {
            let path = beside(database, suffix);
            remove_if_there(&path).map_err(DbError::io(&path, "removing it"))?;
        }
    }
    remove_journal(database)?;
    let why = match std::fs::metadata(database) {
        Ok(metadata) if metadata.len() >= u64::from(page_size.get()) || !metadata.is_file() => {
            return Ok(None);
        }
        Ok(metadata) if metadata.len() == 0 => "emptied".to_owned(),
        // Keep the file: it may be a complete database with a smaller page size.
        Ok(_) => format!("truncated, and the rest is kept as {},", move_aside(database)?.display()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => "removed or renamed".to_owned(),
        Err(error) => return Err(DbError::io(database, "reading its metadata")(error)),
    };
    // A restart must not mistake the placeholder for an offline change. Without a side file, nothing is adopted anyway.
    if let Ok(Some((id, page_size))) = SideFile::identify(database)
        && let Ok((mut side, contents)) = SideFile::open(database, id, page_size)
    {
        side.set_durable(&Durable { stamp: Stamp::default().corrupt(), ..contents.durable })?;
    }
    // Write a placeholder that SQLite can open, so that the repair can fill it.
    let (image, ..) = empty_state(LogPosition::default(), page_size);
    let written = File::create(database).and_then(|mut file| {
        file.write_all(&image)?;
        file.sync_all()
    });
    written.map_err(DbError::io(database, "writing it"))?;
    Ok(Some(format!("{} was {why} while the node did not have it open", database.display())))
}

/// Detaches apps that outlived the previous node process, if the database file or its wal-index has been replaced
/// since: such apps use different files than the node will.
fn detach_stale_apps(database: &Path) -> Result<(), DbError> {
    /// SQLite takes its locks one after the other, so a mismatch may be transient.
    const ATTEMPTS: u32 = 10;
    let io = |what| DbError::io(database, what);
    let mut used = Default::default();
    for _ in 0..ATTEMPTS {
        used = used_by_others(database).map_err(io("checking its locks"))?;
        if used.0 == used.1 {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    match used {
        // The apps' wal-index is gone, but they still use this database file.
        (true, _) => {
            warn!("{}-shm was removed or replaced while apps have the database open", database.display());
            rebuild::copy(database)
        }
        // The apps' database file is gone, but they still use this wal-index.
        (false, _) => {
            warn!("{} was removed or replaced while apps have it open", database.display());
            let index = File::options().write(true).open(beside(database, "-shm"));
            let ended = index.and_then(|file| file.write_all_at(&wal_index::retired_file(), 0));
            ended.map_err(io("retiring its wal-index"))
        }
    }
}

/// Removes a rollback journal. Only a writer that bypasses the VFS creates a journal, and leaves it behind if killed.
/// SQLite would wait forever to roll that writer's change back.
pub(crate) fn remove_journal(database: &Path) -> Result<(), DbError> {
    let journal = beside(database, "-journal");
    if remove_if_there(&journal).map_err(DbError::io(&journal, "removing it"))? {
        warn!("{}: left by a writer without the quire VFS; removed", journal.display());
    }
    Ok(())
}

/// Whether an error means that the side file is missing or corrupt.
pub(crate) fn is_side_file_error(database: &Path, error: &DbError) -> bool {
    match error {
        DbError::Format { path, .. } => *path == side_path(database),
        DbError::Io { path, error, .. } => {
            *path == side_path(database) && error.kind() == io::ErrorKind::NotFound
        }
        _ => false,
    }
}

/// Replaces a missing or corrupt side file. Returns a reason to fence the database, unless its file is intact.
pub(crate) fn rebuild_side_file(
    database: &Path,
    id: DbId,
    page_size: PageSize,
    error: &DbError,
) -> Result<Option<String>, DbError> {
    let replace = |durable: &Durable, hashes: &PageHashes| {
        SideFile::create(database, id, durable, hashes)?;
        sync_dir(database).map_err(DbError::io(database, "syncing its directory"))
    };
    // If the file's pages match the recorded checksum, only the stored hashes are corrupt.
    if let Ok((durable, published, _)) = SideFile::read_summary(database, id, page_size)
        && durable.target == durable.position.index
        && let Ok(hashes) = hash_pages(database, page_size)
        && (hashes.checksum(), hashes.len()) == (durable.checksum, durable.pages)
    {
        warn!("{error}; the database file is intact, and its page hashes were rebuilt");
        let target = durable.target.max(published);
        replace(&Durable { target, stamp: Stamp::default(), ..durable }, &hashes)?;
        return Ok(None);
    }
    behind::record(database).map_err(DbError::io(&behind::behind_path(database), "writing it"))?;
    // Record the state of an empty database; the repair fetches the content.
    let position = LogPosition { index: id.0, ..LogPosition::default() };
    let (_, hashes, durable) = empty_state(position, page_size);
    replace(&durable, &hashes)?;
    Ok(Some(error.to_string()))
}

fn hash_pages(database: &Path, page_size: PageSize) -> io::Result<PageHashes> {
    let file = File::open(database)?;
    let pages =
        u32::try_from(file.metadata()?.len() / u64::from(page_size.get())).map_err(io::Error::other)?;
    let (mut file, mut image) = (BufReader::with_capacity(1 << 20, file), vec![0; page_size.bytes()]);
    let hashes = (1..=pages).map(|page| {
        file.read_exact(&mut image)?;
        Ok(page_hash(PageNo(page), &image))
    });
    Ok(PageHashes::from_hashes(page_size, hashes.collect::<io::Result<_>>()?))
}
