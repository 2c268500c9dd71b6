//! `quire db extract`: writes a file or directory of an app as of a point in time. It reads only the pages that it needs,
//! through this machine's node.

use super::progress::WorkProgress;
use super::table::FileTable;
use super::tree::Tree;
use crate::args::ExtractArgs;
use crate::cli::{configure, confirm, time};
use anyhow::{Context as _, bail, ensure};
use quire_node_core::apps::printable;
use quire_node_engine::db::sql;
use quire_node_util::files::uri_path;
use quire_node_util::name::{self, FILES_SUFFIX};
use quire_vfs::gate::historical::HistoricalGate;
use quire_vfs::shim::vfs::SOCKET;
use rusqlite::{Connection, OpenFlags};
use std::path::{Component, Path, PathBuf};
use std::process::ExitCode;

pub(in crate::cli) fn run(args: &ExtractArgs) -> anyhow::Result<ExitCode> {
    let table = open(args)?;
    let mut parts = args.path.components().filter(|part| *part != Component::CurDir);
    let label = parts.next().map(|part| part.as_os_str().to_string_lossy().into_owned()).unwrap_or_default();
    let below: PathBuf = parts.collect();
    let mut labels: Vec<String> = table.owners()?.into_keys().collect();
    labels.sort();
    ensure!(
        labels.contains(&label),
        "the path must begin with the name of a --files directory: {}",
        labels.join(", ")
    );
    let to = std::path::absolute(args.output.as_ref().unwrap_or(&args.path))?;
    // All of a --files directory goes into `to`; anything else becomes `to`.
    let (parent, leaf) = match (below.as_os_str().is_empty(), to.parent().zip(to.file_name())) {
        (false, Some((parent, leaf))) => (parent, Path::new(leaf)),
        _ => (to.as_path(), Path::new("")),
    };
    let mut files = Vec::new();
    for (name, version) in table.changes(&label, 0)? {
        let name = PathBuf::from(name);
        if let (Ok(rest), Some(version)) = (name.strip_prefix(&below), version) {
            files.push((
                leaf.components().chain(rest.components()).collect::<PathBuf>(),
                name.clone(),
                version,
            ));
        }
    }
    files.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    ensure!(!files.is_empty(), "there was no file {} at that time", args.path.display());
    confirm::ask_if_destructive(args.confirm, || {
        (args.force && to.exists()).then(|| format!("This replaces existing files at {}.", to.display()))
    })?;
    std::fs::create_dir_all(parent).with_context(|| parent.display().to_string())?;
    let (tree, progress) = (Tree::open(parent)?, WorkProgress::default());
    let mut existing = Vec::new();
    for (target, name, version) in &files {
        let write = || {
            if tree.fingerprint(target).is_some() && !args.force {
                return anyhow::Ok(false);
            }
            let (modified, content) = table.read(&label, name)?;
            let make_room = |_| args.force.then_some(()).ok_or(std::io::ErrorKind::AlreadyExists.into());
            match tree.write(target, *version, modified, content, &progress, make_room) {
                Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists && !args.force => Ok(false),
                written => Ok(written.map(|_| true)?),
            }
        };
        if !write().with_context(|| parent.join(target).display().to_string())? && !version.is_dir() {
            existing.push(parent.join(target));
        }
    }
    let written = files.iter().filter(|(.., version)| !version.is_dir()).count() - existing.len();
    println!(
        "Wrote {} to {}.",
        crate::cli::display::count(written as u64, "file"),
        printable(&to.to_string_lossy())
    );
    if let Some(first) = existing.first() {
        let others =
            if existing.len() > 1 { format!(" and {} more", existing.len() - 1) } else { String::new() };
        bail!(
            "kept the existing {}{others}; replace with --force, or choose another path with --output",
            first.display()
        );
    }
    Ok(ExitCode::SUCCESS)
}

fn open(args: &ExtractArgs) -> anyhow::Result<FileTable> {
    let name = format!("{}{FILES_SUFFIX}", args.app.strip_suffix(FILES_SUFFIX).unwrap_or(&args.app));
    name::check(&name)?;
    let at = time::resolve("--at", &args.at)?;
    let data_dir = args.data_dir.clone().map_or_else(configure::default_app_data_dir, Ok)?;
    let directory = data_dir.join("db").canonicalize().with_context(|| data_dir.display().to_string())?;
    // SQLite's error wouldn't have the cause.
    HistoricalGate::open(directory.join(SOCKET), name.clone(), &at).with_context(|| name.clone())?;
    sql::register()?;
    let uri =
        format!("file:{}?at={}", uri_path(&directory.join(format!("{name}.db"))), uri_path(Path::new(&at)));
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let connection = Connection::open_with_flags_and_vfs(uri, flags, c"quire")?;
    FileTable::new(connection, false)?.with_context(|| format!("{name} had no files at that time"))
}
