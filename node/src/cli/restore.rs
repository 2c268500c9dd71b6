//! `quire restore` and `quire db import` load files into databases. A SQLite file may be in use, so they read it
//! through SQLite, and send one consistent state that includes its WAL.

use super::client::{Client, LOAD_TIMEOUT, text};
use super::{confirm, database, progress};
use crate::args::{ConfirmArgs, RestoreArgs};
use anyhow::{Context as _, bail, ensure};
use quire_node_server::backup::input::Input;
use quire_node_util::files::{is_absent, may_exist};
use quire_node_util::user_files::check_self_contained;
use quire_vfs::format::database::MAGIC;
use rusqlite::backup::Backup;
use rusqlite::{Connection, OpenFlags};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

/// How long to wait for a locked file.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between attempts to copy a locked file.
const COPY_RETRY_DELAY: Duration = Duration::from_millis(20);

pub fn run(args: &RestoreArgs) -> anyhow::Result<ExitCode> {
    if let Some(url) = &args.archive
        && reads_archive(args)?
    {
        return super::archive::restore(args, url);
    }
    let client = Client::with(&args.client)?;
    let files = match (&args.file, &args.all) {
        (Some(file), None) => vec![(
            file.clone(),
            database::choose_to_load(&client, args.db.as_deref(), args.force, args.confirm)?,
        )],
        (_, Some(dir)) if dir.as_os_str().is_empty() => bail!("--all needs the directory with the backups"),
        (_, Some(dir)) => files(dir)?,
        (None, None) => bail!("name a file, or a directory with --all"),
    };
    if args.force {
        confirm_replace(args.confirm, &client, files.iter().map(|(_, name)| name))?;
    }
    let mut done = Vec::new();
    for (file, name) in &files {
        match StableFile::open(file).and_then(|source| load(&client, source, name, args.force)) {
            Ok(loaded) => done.push(loaded),
            Err(error) if files.len() == 1 => return Err(error),
            Err(error) => {
                report(&done, args.client.json);
                let remaining: Vec<String> =
                    files.iter().skip(done.len()).map(|(_, name)| name.clone()).collect();
                let (count, remaining) = (done.len(), database::listed(&remaining));
                return Err(error.context(format!(
                    "restored {count} of {}, but not {remaining}; {}",
                    files.len(),
                    file.display()
                )));
            }
        }
    }
    report(&done, args.client.json);
    Ok(ExitCode::SUCCESS)
}

/// Whether to restore from the archive rather than load a backup. If only `QUIRE_ARCHIVE` names the archive, the file
/// may be a backup that the user wants to load, and must not be overwritten.
fn reads_archive(args: &RestoreArgs) -> anyhow::Result<bool> {
    let has_backups = |dir: &&PathBuf| {
        dir.read_dir().map_or_else(|error| !is_absent(&error), |mut entries| entries.next().is_some())
    };
    let input = args
        .file
        .as_ref()
        .filter(|file| args.force || may_exist(file) || *file == Path::new("-"))
        .or(args.all.as_ref().filter(has_backups));
    let Some(input) =
        input.filter(|_| args.is_archive_from_env && args.at.is_none() && !args.into && !args.list)
    else {
        return Ok(true);
    };
    // Don't guess: reading the file and writing it would each overwrite data, and earlier versions chose differently.
    ensure!(
        !args.force && input != Path::new("-"),
        "QUIRE_ARCHIVE is set, so {0} could be the input or the output; nothing was changed. To write it from the archive, \
         add --archive \"$QUIRE_ARCHIVE\". To load it into the cluster, begin the command with: env -u QUIRE_ARCHIVE",
        input.display()
    );
    Ok(false)
}

/// Asks before databases that have content are replaced.
pub(super) fn confirm_replace<'a>(
    args: ConfirmArgs,
    client: &Client,
    names: impl Iterator<Item = &'a String>,
) -> anyhow::Result<()> {
    confirm::ask_if_destructive(args, || {
        let contents = names.filter_map(|name| database::describe_content(client, name));
        Some(contents.map(|content| format!("This replaces {content}.\n")).collect::<String>())
            .filter(|loss| !loss.is_empty())
    })
}

pub(super) fn report(done: &[Value], as_json: bool) {
    if as_json {
        println!("{}", json!({ "loaded": done }));
        return;
    }
    for loaded in done {
        let name = text(&loaded["database"]);
        println!(
            "{name}: {} bytes loaded, {} pages, entry {}",
            loaded["bytes"], loaded["pages"], loaded["index"]
        );
    }
}

/// The backups in a directory, with the names of their databases.
fn files(dir: &Path) -> anyhow::Result<Vec<(PathBuf, String)>> {
    let mut backups: Vec<(PathBuf, String)> = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(|| dir.display().to_string())? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let name = name.strip_suffix(".gz").unwrap_or(name);
        let Some(name) = name.strip_suffix(".db").or_else(|| name.strip_suffix(".sql")) else { continue };
        quire_node_util::name::check(name).with_context(|| path.display().to_string())?;
        if let Some((other, _)) = backups.iter().find(|(_, taken)| taken == name) {
            bail!("{} and {} are both backups of {name}; keep one", other.display(), path.display());
        }
        backups.push((path.clone(), name.to_owned()));
    }
    ensure!(!backups.is_empty(), "{}: there is no FILE.db or FILE.sql", dir.display());
    backups.sort();
    Ok(backups)
}

pub(super) fn load(
    client: &Client,
    mut source: StableFile,
    name: &str,
    replace: bool,
) -> anyhow::Result<Value> {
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
    loaded.map_err(|why| super::client::advise_on_conflict(why, "overwrite it with --force"))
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
pub(super) struct StableFile {
    /// The name for error messages.
    name: String,
    file: File,
    /// Blocks writers of the file. Closing `file` drops this connection's locks too, so both are dropped
    /// together.
    _lock: Option<Connection>,
}

pub(super) fn is_sqlite(from: &mut dyn Read) -> std::io::Result<bool> {
    let mut head = Vec::new();
    from.take(MAGIC.len() as u64).read_to_end(&mut head)?;
    Ok(head == MAGIC)
}

impl StableFile {
    /// Wraps a private copy, which needs no lock.
    pub(super) fn copied(input: Input) -> anyhow::Result<StableFile> {
        Ok(StableFile { file: input.file()?, name: input.name, _lock: None })
    }

    /// Opens a file, and locks or copies it if it is a SQLite database.
    pub(super) fn open(path: &Path) -> anyhow::Result<StableFile> {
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
