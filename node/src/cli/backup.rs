//! `quire backup` writes databases to files. A file has a temporary name until it is
//! complete and synced.

use super::cleanup::CleanupGuard;
use super::client::{Client, text};
use super::run::paths::{AppPath, follow};
use super::{confirm, database, progress, time};
use crate::args::{BackupArgs, BackupFormat, ConfirmArgs};
use anyhow::{Context as _, anyhow, bail, ensure};
use quire_node_util::files::{remove_if_there, sync_dir};
use quire_node_util::replace::{open_partial, partial, replace};
use serde_json::{Value, json};
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use ureq::{Body, http::Response};

pub(super) fn databases(client: &Client) -> anyhow::Result<Vec<Value>> {
    let list = client.get("/db/list")?;
    Ok(list["databases"].as_array().context("the node did not list its databases")?.clone())
}

pub fn run(args: &BackupArgs) -> anyhow::Result<ExitCode> {
    ensure!(args.tables.is_empty() || args.format == BackupFormat::Sql, "--table needs --format sql");
    let cleanup = CleanupGuard::watch()?;
    let client = Client::with(&args.client)?;
    let at = time::resolve_optional("--at", args.at.as_deref())?;
    let files: Vec<(String, PathBuf)> = match (&args.file, &args.all) {
        (Some(file), None) => vec![(choose(&client, args.db.as_deref())?, file.clone())],
        (_, Some(dir)) => {
            let names = database::names(&databases(&client)?);
            // The names come from the node and become local paths, so validate them.
            names.iter().try_for_each(|name| quire_node_util::name::check(name))?;
            std::fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
            names.into_iter().map(|name| (name.clone(), dir.join(file_name(args, &name)))).collect()
        }
        (None, None) => bail!("name a file, or a directory with --all"),
    };
    if args.force {
        confirm_overwrite(args.confirm, files.iter().map(|(_, file)| file))?;
    }
    let mut done = Vec::new();
    let mut is_stdout_free = true;
    for (name, file) in &files {
        let target = BackupTarget::new(file, args.force)?;
        is_stdout_free &= target.is_file();
        target.track_partial(&cleanup);
        let saved =
            download(&client, &path(&client, args, name, at.as_deref())?, name, !args.compress, &target)?;
        done.push(json!({ "database": name, "file": file, "bytes": saved.bytes, "index": saved.index }));
    }
    let report = |text: String| if is_stdout_free { println!("{text}") } else { eprintln!("{text}") };
    if args.client.json {
        report(json!({ "backups": done }).to_string());
    } else {
        for backup in &done {
            let (name, file) = (text(&backup["database"]), text(&backup["file"]));
            report(format!("{name}: {} bytes in {file}", backup["bytes"]));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Chooses the database. Warns if the default is an empty `main`, which a mere read could create in earlier versions,
/// and which is rarely the database that the user means.
fn choose(client: &Client, given: Option<&str>) -> anyhow::Result<String> {
    let name = database::choose(client, given)?;
    if given.is_none() {
        let all = database::visible_databases(client)?;
        if all.len() > 1 && all.iter().any(|database| database["name"] == *name && database["pages"] == 1) {
            let names = database::listed(&database::names(&all));
            eprintln!(
                "quire: warning: {name} is empty. Choose a database with --db: {}",
                super::display::line(&names)
            );
        }
    }
    Ok(name)
}

/// Asks before existing files are overwritten.
pub(super) fn confirm_overwrite<'a>(
    args: ConfirmArgs,
    files: impl Iterator<Item = &'a PathBuf>,
) -> anyhow::Result<()> {
    confirm::ask_if_destructive(args, || {
        let existing = files.filter_map(|file| {
            let size = indicatif::HumanBytes(file.metadata().ok().filter(Metadata::is_file)?.len());
            Some(format!("This overwrites the file {} ({size}).\n", file.display()))
        });
        Some(existing.collect::<String>()).filter(|loss| !loss.is_empty())
    })
}

fn file_name(args: &BackupArgs, name: &str) -> String {
    let extension = if args.format == BackupFormat::Sql { "sql" } else { "db" };
    format!("{name}.{extension}{}", if args.compress { ".gz" } else { "" })
}

#[derive(Debug)]
pub(super) enum BackupTarget {
    /// A file that is renamed once it is complete.
    File(PathBuf),
    /// Standard output, a pipe or a device.
    Stream(File),
}

impl BackupTarget {
    /// Opens the output; `-` is standard output. Overwrites a file only with `--force`, and never a
    /// replicated database.
    pub(super) fn new(file: &Path, may_replace: bool) -> anyhow::Result<BackupTarget> {
        let shown = file.display();
        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        if file == Path::new("-") {
            return Ok(BackupTarget::Stream(stdout));
        }
        if let Ok(metadata) = file.metadata() {
            let kind = metadata.file_type();
            ensure!(!kind.is_dir(), "{shown} is a directory; name a file in it");
            let out = stdout.metadata()?;
            if (out.dev(), out.ino()) == (metadata.dev(), metadata.ino()) {
                return Ok(BackupTarget::Stream(stdout));
            }
            if kind.is_fifo() || kind.is_char_device() {
                return Ok(BackupTarget::Stream(
                    File::options().write(true).open(file).context(shown.to_string())?,
                ));
            }
            ensure!(kind.is_file(), "{shown} is not a regular file");
            ensure!(may_replace, "{shown} exists; name another file, or overwrite it with --force");
        }
        let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty());
        if let Some(parent) = parent.filter(|parent| !parent.exists()) {
            bail!("{shown}: there is no directory {}", parent.display());
        }
        match follow(file).with_context(|| shown.to_string())? {
            // For a symlink, write its target and keep the link.
            AppPath::Ordinary(file) => Ok(BackupTarget::File(file)),
            AppPath::Interrupted { .. } => bail!("{shown} is being imported by quire run; name another file"),
            AppPath::Replicated { database, .. } => bail!(
                "{shown} links to the replicated database {}, and is what its app opens; name another file",
                database.file_stem().unwrap_or_default().display()
            ),
        }
    }

    pub(super) fn is_file(&self) -> bool {
        matches!(self, BackupTarget::File(_))
    }

    /// Registers the incomplete file for removal if the command is interrupted.
    fn track_partial(&self, cleanup: &CleanupGuard) {
        if let BackupTarget::File(file) = self {
            cleanup.track(&partial(file));
        }
    }
}

/// The request path of a backup.
fn path(client: &Client, args: &BackupArgs, name: &str, at: Option<&str>) -> anyhow::Result<String> {
    let format = match args.format {
        BackupFormat::Sqlite => "delete",
        BackupFormat::SqliteWal => "binary",
        BackupFormat::Sql => "sql",
    };
    let mut path = format!("/db/backup?db={name}&fmt={format}");
    for (flag, given) in [("vacuum", args.vacuum), ("compress", args.compress), ("noleader", args.noleader)] {
        if given {
            path += &format!("&{flag}");
        }
    }
    if let Some(at) = at {
        path += &format!("&at={}", escape(at));
    }
    Ok(path + &tables(&database::tables(client, name, &args.tables, at)?))
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Downloaded {
    pub(super) bytes: u64,
    /// The log index of the backup, if the node sent it.
    index: Option<u64>,
}

/// Sends the `/db/backup` request in `path`.
pub(super) fn fetch(client: &Client, path: &str) -> anyhow::Result<Response<Body>> {
    let response = client.download(path)?;
    if path.contains("&at=") && !response.headers().contains_key("x-quire-at") {
        // rqlite ignores unknown parameters, and would send the current state.
        bail!("{} doesn't support --at; upgrade that node, or use quire restore --archive", client.address());
    }
    Ok(response)
}

/// Sends the `/db/backup` request in `path`, and writes the backup to `target`. Checks the size if the backup is
/// uncompressed (`is_uncompressed`).
pub(super) fn download(
    client: &Client,
    path: &str,
    name: &str,
    is_uncompressed: bool,
    target: &BackupTarget,
) -> anyhow::Result<Downloaded> {
    let response = fetch(client, path)?;
    let number = |key: &str| response.headers().get(key)?.to_str().ok()?.parse::<u64>().ok();
    let (size, index) = (number("x-quire-size"), number("x-quire-index"));
    let expected = size.filter(|_| is_uncompressed);
    let bar = progress::bytes(name, expected);
    let mut body = bar.wrap_read(response.into_body().into_reader());
    let written = match target {
        BackupTarget::File(file) => {
            write(&mut body, expected, file).with_context(|| file.display().to_string())
        }
        BackupTarget::Stream(to) => copy(&mut body, expected, to),
    };
    bar.finish_and_clear();
    Ok(Downloaded { bytes: written?, index })
}

/// The `tables` query parameter; empty if `names` is empty.
pub(super) fn tables(names: &[String]) -> String {
    if names.is_empty() {
        return String::new();
    }
    format!("&tables={}", escape(&quire_node_util::list::join(names)))
}

/// Escapes a value for the query of a URL.
pub(super) fn escape(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

/// Creates or truncates a text file. Refuses to overwrite a SQLite database or a file of a replicated database.
pub(super) fn create(file: &Path) -> anyhow::Result<File> {
    let is_replicated = matches!(follow(file), Ok(AppPath::Replicated { .. } | AppPath::Interrupted { .. }));
    let is_sqlite =
        || File::open(file).and_then(|mut file| super::restore::is_sqlite(&mut file)).unwrap_or(false);
    let is_database = is_replicated || file.is_file() && is_sqlite();
    ensure!(!is_database, "this is a database; name another file");
    File::create(file).map_err(|error| match file.parent() {
        Some(directory) if error.kind() == io::ErrorKind::NotFound => {
            anyhow!("there is no directory {}", directory.display())
        }
        _ => error.into(),
    })
}

/// Copies the stream to a file atomically: a failure leaves no partial file.
fn write(from: &mut impl Read, expected: Option<u64>, file: &Path) -> anyhow::Result<u64> {
    let new = open_partial(file).with_context(|| partial(file).display().to_string())?;
    let written = (|| {
        new.set_len(0)?;
        let bytes = copy(from, expected, &new)?;
        new.sync_all()?;
        replace(file, &new)?;
        sync_dir(file)?;
        Ok(bytes)
    })();
    if written.is_err() {
        let _ = remove_if_there(&partial(file));
    }
    written
}

fn copy(from: &mut impl Read, expected: Option<u64>, mut to: &File) -> anyhow::Result<u64> {
    let bytes = io::copy(from, &mut to).context("the backup was interrupted")?;
    match expected.filter(|expected| *expected != bytes) {
        Some(expected) => bail!("the backup was interrupted after {bytes} of {expected} bytes"),
        None => Ok(bytes),
    }
}
