//! Loads a file into a database. A SQLite file may be in use, so it is read through SQLite, and the node gets one
//! consistent state that includes its WAL.

use crate::client::{Client, LOAD_TIMEOUT, advise_on_conflict};
use anyhow::{Context as _, bail, ensure};
use quire_node_server::backup::input::Input;
use quire_node_terminal::progress;
use quire_node_util::user_files::check_self_contained;
use quire_vfs::format::database::MAGIC;
use rusqlite::backup::Backup;
use rusqlite::{Connection, OpenFlags};
use serde_json::Value;
use std::fs::File;
use std::io::{Read, Seek};
use std::path::Path;
use std::time::Duration;

/// How long to wait for a locked file.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between attempts to copy a locked file.
const COPY_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Uploads `source` into database `name`, and returns the node's response. Overwrites content only with `replace`.
pub fn load(client: &Client, mut source: StableFile, name: &str, replace: bool) -> anyhow::Result<Value> {
    quire_node_util::name::check(name)?;
    let size = source.file.metadata()?.len();
    ensure!(size > 0, "{} is empty", source.name);
    let bar = progress::bytes(name, Some(size));
    let mut body = ProgressReader { file: &mut source.file, bar: bar.clone() };
    let query = if replace { "replace" } else { "noreplace" };
    let timeout = LOAD_TIMEOUT.as_secs();
    let path = format!("/db/load?db={name}&timeout={timeout}s&{query}");
    let loaded = client.upload(&path, &mut body, size);
    bar.finish_and_clear();
    loaded.map_err(|why| advise_on_conflict(why, "overwrite it with --force"))
}

/// Shows the bytes sent, and then a spinner while the node commits them.
struct ProgressReader<'a> {
    file: &'a mut File,
    bar: indicatif::ProgressBar,
}

impl Read for ProgressReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        let n = self.file.read(out)?;
        self.bar.inc(n as u64);
        if n == 0 || self.bar.length().is_some_and(|all| self.bar.position() >= all) {
            progress::set_spinner(&self.bar, "the node is checking and committing it");
        }
        Ok(n)
    }
}

/// A file that no other process can change while it is uploaded.
#[derive(Debug)]
pub struct StableFile {
    /// The name for error messages.
    name: String,
    file: File,
    /// Blocks writers of the file. Closing `file` drops this connection's locks too, so both are dropped
    /// together.
    _lock: Option<Connection>,
}

/// Whether a stream begins like a SQLite database.
pub fn is_sqlite(from: &mut dyn Read) -> std::io::Result<bool> {
    let mut head = Vec::new();
    from.take(MAGIC.len() as u64).read_to_end(&mut head)?;
    Ok(head == MAGIC)
}

impl StableFile {
    /// Wraps a private copy, which needs no lock.
    pub fn copied(input: Input) -> anyhow::Result<StableFile> {
        Ok(StableFile { file: input.file()?, name: input.name, _lock: None })
    }

    /// Opens a file, and locks or copies it if it is a SQLite database.
    pub fn open(path: &Path) -> anyhow::Result<StableFile> {
        StableFile::lock_or_copy(path).with_context(|| path.display().to_string())
    }

    fn lock_or_copy(path: &Path) -> anyhow::Result<StableFile> {
        let name = path.display().to_string();
        let mut file = File::open(path)?;
        ensure!(!file.metadata()?.is_dir(), "this is a directory; restore a directory with --all");
        let is_database = is_sqlite(&mut file)?;
        file.rewind()?;
        if !is_database {
            return Ok(StableFile { name, file, _lock: None });
        }
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags(path, flags)?;
        connection.busy_timeout(BUSY_TIMEOUT)?;
        // Only take a read lock: the node validates the file.
        let begun = connection.execute_batch("BEGIN; PRAGMA schema_version");
        match begun
            .and_then(|()| connection.query_row("PRAGMA journal_mode", [], |row| row.get::<_, String>(0)))
        {
            Ok(mode) if mode == "wal" => {}
            // With a rollback journal, a read transaction blocks writers.
            Ok(_) => return Ok(StableFile { name, file, _lock: Some(connection) }),
            Err(error) if error.sqlite_error_code() == Some(rusqlite::ErrorCode::DatabaseBusy) => {
                bail!("another process keeps it locked: {error}")
            }
            // It may be corrupt, or lack permissions for a WAL. A hot journal can't be rolled back without writing.
            Err(_) => {
                return Ok(check_self_contained(path).map(|()| StableFile { name, file, _lock: None })?);
            }
        }
        let copy = tempfile::Builder::new().prefix("quire-").suffix(".db").tempfile()?;
        let mut to = Connection::open(copy.path())?;
        let copied = Backup::new(&connection, &mut to)
            .and_then(|backup| backup.run_to_completion(i32::MAX, COPY_RETRY_DELAY, None));
        copied.with_context(|| format!("copying it to {}", copy.path().display()))?;
        drop(to);
        // The temporary file is unlinked on return, and freed when this handle is closed.
        Ok(StableFile { name, file: File::open(copy.path())?, _lock: None })
    }
}
