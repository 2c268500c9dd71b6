//! Downloads a backup of a database. A file has a temporary name until it is complete and synced.

use crate::client::Client;
use crate::{database, dump_body};
use anyhow::{Context as _, bail, ensure};
use flate2::read::GzDecoder;
use quire_node_files::sqlar;
use quire_node_local::paths::{AppPath, follow};
use quire_node_terminal::progress;
use quire_node_util::escape::line;
use quire_node_util::files::{may_exist, path_of, stat};
use quire_node_util::name::FILES_SUFFIX;
use quire_node_util::user_files::{self, Privacy, open_partial, partial};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use ureq::{Body, http::Response};

/// Has the node confirm that the database is the default.
pub const CHECK_DEFAULT: &str = "&checkdefault";
/// Has the node send an app's files without [converting](sqlar) them.
const RAW: &str = "&raw";

/// Where a backup is written.
#[derive(Debug)]
pub enum BackupTarget {
    /// A file that is renamed once it is complete.
    File(PathBuf),
    /// Standard output, a pipe or a device.
    Stream(File),
}

impl BackupTarget {
    /// Opens the output; `-` is standard output. Overwrites a file only with `--force`, and never a
    /// replicated database.
    pub fn new(file: &Path, may_replace: bool) -> anyhow::Result<BackupTarget> {
        let shown = file.display();
        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        if file == Path::new("-") {
            return Ok(BackupTarget::Stream(stdout));
        }
        if let Some(metadata) = stat(file)? {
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
        if let Some(parent) = parent.filter(|parent| !may_exist(parent)) {
            bail!("{shown}: there is no directory {}", parent.display());
        }
        match follow(file).with_context(|| shown.to_string())? {
            AppPath::Ordinary(file) if user_files::is_journal(&file) => {
                bail!("{shown} is part of a database; name another file")
            }
            // For a symlink, write its target and keep the link.
            AppPath::Ordinary(file) => Ok(BackupTarget::File(file)),
            AppPath::Interrupted { .. } => bail!("{shown} is being imported by quire run; name another file"),
            AppPath::Replicated { database, .. } => bail!(
                "{shown} links to the replicated database {}, and is what its app opens; name another file",
                database.file_stem().unwrap_or_default().display()
            ),
        }
    }

    /// Whether this is a file rather than a stream.
    pub fn is_file(&self) -> bool {
        matches!(self, BackupTarget::File(_))
    }
}

/// A backup that has been written.
#[derive(Clone, Copy, Debug)]
pub struct Downloaded {
    /// The number of bytes received.
    pub bytes: u64,
    /// The log index of the backup, if the node sent it.
    pub index: Option<u64>,
    /// Equal for backups that show the apps at one index.
    pub set: Option<u64>,
}

/// Sends the `/db/backup` request in `path`.
pub fn fetch(client: &Client, path: &str) -> anyhow::Result<Response<Body>> {
    let is_converted = path.contains(&format!("{FILES_SUFFIX}&")) && !path.contains(RAW);
    let response = if is_converted { client.download_staged(path) } else { client.download(path) };
    let response = match response {
        _ if !path.contains(CHECK_DEFAULT) => response?,
        Ok(response) if response.headers().contains_key("x-quire-default") => response,
        Ok(_) => bail!("{}: a proxy refuses /db/list", database::UNKNOWN_DEFAULT),
        Err(why) => return Err(why.context(database::UNKNOWN_DEFAULT)),
    };
    for warning in response.headers().get_all("x-quire-warning") {
        eprintln!("quire: warning: {}", line(&String::from_utf8_lossy(warning.as_bytes())));
    }
    if path.contains("&at=") && !response.headers().contains_key("x-quire-at") {
        // rqlite ignores unknown parameters, and would send the current state.
        bail!("{} doesn't support --at, as it isn't a Quire node", client.address());
    }
    Ok(response)
}

/// Sends the `/db/backup` request in `path`, and writes the backup to `target`. Checks the size if the backup is
/// uncompressed (`is_uncompressed`).
pub fn download(
    client: &Client,
    path: &str,
    name: &str,
    is_uncompressed: bool,
    target: &BackupTarget,
) -> anyhow::Result<Downloaded> {
    save(client, path, name, is_uncompressed, target, Privacy::of([name]), false)
}

/// Like `download`. With `keeps_content`, an empty backup replaces no file that has content.
pub fn save(
    client: &Client,
    path: &str,
    name: &str,
    is_uncompressed: bool,
    target: &BackupTarget,
    privacy: Privacy,
    keeps_content: bool,
) -> anyhow::Result<Downloaded> {
    // `write` converts such a file.
    let raw = if is_uncompressed && target.is_file() { RAW } else { "" };
    let response = fetch(client, &format!("{path}{raw}"))?;
    let number = |key: &str| response.headers().get(key)?.to_str().ok()?.parse::<u64>().ok();
    let (size, index, set) = (number("x-quire-size"), number("x-quire-index"), number("x-quire-set"));
    let expected = size.filter(|_| is_uncompressed);
    let bar = progress::bytes(name, expected);
    let mut body = bar.wrap_read(dump_body::checked(path, response));
    let written = match target {
        BackupTarget::File(file) => write(&mut body, expected, file, privacy, keeps_content)
            .with_context(|| file.display().to_string()),
        BackupTarget::Stream(to) => copy(&mut body, expected, to),
    };
    bar.finish_and_clear();
    let bytes = written?;
    match target {
        BackupTarget::File(file) => privacy.warn_if_public(file),
        BackupTarget::Stream(to) => privacy.warn_if_public(&path_of(to)),
    }
    Ok(Downloaded { bytes, index, set })
}

/// Copies the stream to a file atomically: a failure leaves no partial file.
fn write(
    from: &mut impl Read,
    expected: Option<u64>,
    file: &Path,
    privacy: Privacy,
    keeps_content: bool,
) -> anyhow::Result<u64> {
    let new = open_partial(file, privacy).with_context(|| partial(file).display().to_string())?;
    let written = (|| {
        new.set_len(0)?;
        let bytes = copy(from, expected, &new)?;
        ensure!(
            !(keeps_content && may_exist(file) && !is_empty(file) && is_empty(&partial(file))),
            EmptyBackup
        );
        sqlar::add_archive(&partial(file)).context("can't add the table sqlar")?;
        user_files::replace(file, &new)?;
        Ok(bytes)
    })();
    if written.is_err() {
        let _ = user_files::remove(&partial(file));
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

/// A backup with content would be replaced by an empty one.
#[derive(Debug, thiserror::Error)]
#[error(
    "it has content, but the database is empty, so it was kept. Name the database with --db (not with --all), or remove the file"
)]
pub struct EmptyBackup;

/// Whether a file is known to be empty, or the backup of a database without a schema, in any format.
fn is_empty(file: &Path) -> bool {
    /// More than the script of an empty database.
    const HEAD_BYTES: u64 = 1024;
    let head = |from: &mut dyn Read| {
        let mut head = Vec::new();
        from.take(HEAD_BYTES).read_to_end(&mut head).map(|_| head)
    };
    let unpacked = File::open(file).and_then(|file| head(&mut GzDecoder::new(file)));
    let Ok(head) = unpacked.or_else(|_| head(&mut File::open(file)?)) else { return false };
    if head.starts_with(b"SQLite format 3\0") {
        // The root of `sqlite_schema` is a leaf page without cells.
        return matches!(head.get(100..105), Some([0x0d, _, _, 0, 0]));
    }
    let is_frame = |line: &str| ["PRAGMA ", "BEGIN ", "COMMIT;"].iter().any(|word| line.starts_with(word));
    String::from_utf8_lossy(&head).lines().all(is_frame)
}
