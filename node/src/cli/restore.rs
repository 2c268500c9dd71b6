//! `quire restore` loads backups into databases.

use crate::args::{ConfirmArgs, RestoreArgs};
use anyhow::{Context as _, bail, ensure};
use quire_node_client::upload::{StableFile, load};
use quire_node_client::{Client, database, text};
use quire_node_terminal::confirm;
use quire_node_util::files::{is_absent, may_exist};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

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
    // Don't guess: reading the file and writing it would each overwrite data.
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
