//! Writes a file or directory of an app as of a point in time. It reads only the pages that it needs, through this
//! machine's node.

use super::progress::WorkProgress;
use super::table::FileTable;
use super::tree::{Tree, Version};
use anyhow::{Context as _, ensure};
use quire_node_engine::db::sql;
use quire_node_util::files::uri_path;
use quire_node_util::name::{self, FILES_SUFFIX};
use quire_node_util::user_files;
use quire_vfs::gate::historical::HistoricalGate;
use quire_vfs::shim::vfs::SOCKET;
use rusqlite::{Connection, OpenFlags};
use std::path::{Component, Path, PathBuf};

/// The files that an app had at and below a path.
pub struct Extraction {
    table: FileTable,
    /// The name of their `--files` directory, and the path below it.
    label: String,
    below: PathBuf,
    files: Vec<(PathBuf, Version)>,
}

/// The result of an [`Extraction`]. Directories don't count.
#[derive(Debug, Default)]
pub struct Extracted {
    /// The number of files that were written.
    pub written: u64,
    /// The existing files that were kept.
    pub existing: Vec<PathBuf>,
}

impl Extraction {
    /// Finds the files. `path` begins with the name of a `--files` directory.
    pub fn new(data_dir: &Path, app: &str, at: &str, path: &Path) -> anyhow::Result<Extraction> {
        let table = open(data_dir, app, at)?;
        let mut parts = path.components().filter(|part| *part != Component::CurDir);
        let label =
            parts.next().map(|part| part.as_os_str().to_string_lossy().into_owned()).unwrap_or_default();
        let below: PathBuf = parts.collect();
        let mut labels: Vec<String> = table.owners()?.into_keys().collect();
        labels.sort();
        ensure!(
            labels.contains(&label),
            "the path must begin with the name of a --files directory: {}",
            labels.join(", ")
        );
        let all =
            table.changes(&label, 0)?.into_iter().filter_map(|(name, version)| Some((name.into(), version?)));
        let mut files: Vec<(PathBuf, Version)> = all.collect();
        files.retain(|(name, _)| name.starts_with(&below));
        files.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        ensure!(!files.is_empty(), "there was no file {} at that time", path.display());
        Ok(Extraction { table, label, below, files })
    }

    /// Writes the files to an absolute path. Existing files are replaced only with `force`.
    pub fn write(&self, to: &Path, force: bool) -> anyhow::Result<Extracted> {
        // All of a --files directory goes into `to`; anything else becomes `to`.
        let (parent, leaf) = match (self.below.as_os_str().is_empty(), to.parent().zip(to.file_name())) {
            (false, Some((parent, leaf))) => (parent, Path::new(leaf)),
            _ => (to, Path::new("")),
        };
        std::fs::create_dir_all(parent).with_context(|| parent.display().to_string())?;
        let (tree, progress) = (Tree::open_durable(parent)?, WorkProgress::default());
        let mut extracted = Extracted::default();
        for (name, version) in &self.files {
            let target: PathBuf =
                leaf.components().chain(name.strip_prefix(&self.below)?.components()).collect();
            let write = || {
                if tree.fingerprint(&target).is_some() && !force {
                    return anyhow::Ok(false);
                }
                ensure!(
                    !user_files::is_journal(&parent.join(&target)),
                    "this is part of a database; name another file"
                );
                let (modified, content) = self.table.read(&self.label, name)?;
                let make_room = |_| force.then_some(()).ok_or(std::io::ErrorKind::AlreadyExists.into());
                match tree.write(&target, *version, modified, content, &progress, make_room) {
                    Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists && !force => Ok(false),
                    written => Ok(written.map(|_| true)?),
                }
            };
            match write().with_context(|| parent.join(&target).display().to_string())? {
                _ if version.is_dir() => {}
                true => extracted.written += 1,
                false => extracted.existing.push(parent.join(target)),
            }
        }
        Ok(extracted)
    }
}

fn open(data_dir: &Path, app: &str, at: &str) -> anyhow::Result<FileTable> {
    let name = format!("{}{FILES_SUFFIX}", app.strip_suffix(FILES_SUFFIX).unwrap_or(app));
    name::check(&name)?;
    let directory = data_dir.join("db").canonicalize().with_context(|| data_dir.display().to_string())?;
    // SQLite's error wouldn't have the cause.
    HistoricalGate::open(directory.join(SOCKET), name.clone(), at).with_context(|| name.clone())?;
    sql::register()?;
    let uri =
        format!("file:{}?at={}", uri_path(&directory.join(format!("{name}.db"))), uri_path(Path::new(at)));
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let connection = Connection::open_with_flags_and_vfs(uri, flags, c"quire")?;
    FileTable::new(connection, false)?.with_context(|| format!("{name} had no files at that time"))
}
