//! An app's database file while it is imported, and the queries that an import needs.

use anyhow::{Context as _, anyhow, bail};
use quire_node_local::paths::{AppPath, follow};
use quire_node_local::procfs;
use quire_node_util::files::{beside, uri_path};
use quire_node_util::header::{Locked, has_sqlite_header};
use quire_node_util::user_files::ORIGINAL_SUFFIX;
use quire_vfs::format::PageSize;
use rusqlite::{Connection, ErrorCode, OpenFlags};
use std::fs::Metadata;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) const NOT_A_DATABASE: &str =
    "this is not a SQLite database, or is an encrypted one, which can't be replicated";
/// How long to wait for another process that has the app's file locked.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn has_content(database: &Connection) -> rusqlite::Result<bool> {
    database.pragma_query_value(None, "page_count", |row| Ok(row.get::<_, u32>(0)? > 1))
}

/// Whether an app's path has a database that isn't imported yet, and isn't empty. No import may be running in this
/// process, as closing the file would release its locks.
pub(crate) fn has_data(file: &Path) -> bool {
    let file = match follow(file) {
        Ok(AppPath::Ordinary(file)) if has_sqlite_header(&file) => file,
        Ok(AppPath::Interrupted { .. }) => return true,
        _ => return false,
    };
    let has_wal = beside(&file, "-wal").metadata().is_ok_and(|found| found.len() > 0);
    // Like this, SQLite takes no lock, and changes nothing.
    let uri = format!("file:{}?immutable=1", uri_path(&file));
    let opened =
        Connection::open_with_flags(uri, OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI);
    has_wal || opened.and_then(|it| has_content(&it)).unwrap_or(true)
}

pub(crate) fn journal(database: &Connection) -> rusqlite::Result<String> {
    database.pragma_query_value(None, "journal_mode", |row| row.get(0))
}

/// Restores the file's journal mode, as apps may set WAL mode only once.
pub(crate) fn set_journal(file: &Path, journal: &str) -> rusqlite::Result<()> {
    if journal != "wal" {
        return Ok(());
    }
    Connection::open(file)?.pragma_update(None, "journal_mode", journal)
}

pub(crate) fn page_size(database: &Connection) -> anyhow::Result<PageSize> {
    let size = database.pragma_query_value(None, "page_size", |row| row.get(0))?;
    PageSize::new(size).with_context(|| format!("{size} is not a valid page size"))
}

/// Whether two databases have the same schema, user version and application id, and the same rows in the same order.
pub(crate) fn are_same(one: &Connection, other: &Connection) -> bool {
    let compare = || -> rusqlite::Result<bool> {
        let tables = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0";
        let mut tables = one.prepare(tables)?;
        let tables = tables.query_map([], |row| {
            Ok(format!("SELECT * FROM \"{}\"", row.get::<_, String>(0)?.replace('"', "\"\"")))
        })?;
        let schema = "SELECT type, name, tbl_name, sql FROM sqlite_schema".to_owned();
        let header = "SELECT * FROM pragma_user_version, pragma_application_id".to_owned();
        for query in [Ok(schema), Ok(header)].into_iter().chain(tables) {
            let query = query?;
            let (mut one, mut other) = (one.prepare(&query)?, other.prepare(&query)?);
            let columns = one.column_count();
            let (mut one, mut other) = (one.query([])?, other.query([])?);
            loop {
                match (one.next()?, other.next()?) {
                    (None, None) => break,
                    (Some(one), Some(other)) if (0..columns).all(|i| one.get_ref(i) == other.get_ref(i)) => {}
                    _ => return Ok(false),
                }
            }
        }
        Ok(true)
    };
    // Tables that can't be compared count as different, such as those that use the app's own functions.
    compare().unwrap_or(false)
}

pub(crate) fn check_unused(file: &Metadata, except: Option<&Metadata>) -> anyhow::Result<()> {
    match &procfs::users(file, except)[..] {
        [] => Ok(()),
        [first, rest @ ..] => {
            let others = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
            bail!("{first}{others} has it open; stop that first")
        }
    }
}

/// An app's file, locked against other writers.
pub(crate) struct ImportSource {
    pub reader: Connection,
    pub page_size: PageSize,
    pub file: Metadata,
    /// The file's original journal mode.
    pub journal: String,
    /// The connection that holds the write lock. It is dropped after `reader`.
    _lock: Connection,
    _registered: Locked,
}

impl ImportSource {
    /// Runs a function while a file is locked and has no WAL. Afterwards, restores the file's journal mode if the file
    /// is still at its path or is kept as the original.
    pub(crate) fn with<T>(
        path: &Path,
        run: impl FnOnce(&mut ImportSource) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut source = ImportSource::open_locked(path)?;
        let result = run(&mut source);
        let (file, journal) = (source.file.clone(), source.journal.clone());
        drop(source);
        let is_source = |candidate: &PathBuf| {
            candidate.symlink_metadata().is_ok_and(|found| procfs::is_same(&found, &file))
        };
        let now = [path.to_owned(), beside(path, ORIGINAL_SUFFIX)].into_iter().find(is_source);
        let restored =
            now.map_or(Ok(()), |now| set_journal(&now, &journal).with_context(|| now.display().to_string()));
        result.and_then(|value| restored.map(|()| value))
    }

    pub(crate) fn open_locked(path: &Path) -> anyhow::Result<ImportSource> {
        // Only SQLite may open the file in this process: closing any descriptor of it would release all POSIX locks.
        let file = path.metadata()?;
        let registered = Locked::new(&file);
        check_unused(&file, None)?;
        let held = || -> rusqlite::Result<(Connection, Connection, String)> {
            let lock = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
            lock.busy_timeout(BUSY_TIMEOUT)?;
            let journal = journal(&lock)?;
            // Checkpoints and removes a WAL. This fails while other processes have the file open.
            lock.pragma_update(None, "journal_mode", "DELETE")?;
            lock.execute_batch("BEGIN IMMEDIATE")?;
            let reader = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
            quire_node_util::extensions::load(&reader)?;
            Ok((reader, lock, journal))
        };
        let (reader, lock, journal) = held().map_err(|error| match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy) => {
                anyhow!("another process has locked this file; stop that process first")
            }
            Some(ErrorCode::NotADatabase) => anyhow!(NOT_A_DATABASE),
            Some(ErrorCode::ReadOnly | ErrorCode::CannotOpen) => {
                anyhow!("this user may not write this file ({error}); run this as its owner")
            }
            _ => error.into(),
        })?;
        // The checkpoint may have changed the file's size.
        let file = path.metadata()?;
        Ok(ImportSource {
            page_size: page_size(&reader)?,
            reader,
            file,
            journal,
            _lock: lock,
            _registered: registered,
        })
    }
}
