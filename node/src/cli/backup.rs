//! `quire backup` writes databases to files.

use super::cleanup::CleanupGuard;
use crate::args::{BackupArgs, BackupFormat, ConfirmArgs};
use anyhow::{Context as _, bail, ensure};
use quire_node_client::download::{BackupTarget, CHECK_DEFAULT, EmptyBackup, save};
use quire_node_client::query::{escape, tables};
use quire_node_client::{Client, database, dump_body, text};
use quire_node_server::backup::MAY_MISMATCH;
use quire_node_terminal::{confirm, time};
use quire_node_util::name::FILES_SUFFIX;
use quire_node_util::user_files::{Privacy, partial};
use serde_json::json;
use std::collections::BTreeSet;
use std::fs::Metadata;
use std::hash::{BuildHasher as _, RandomState};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

pub fn run(args: &BackupArgs) -> anyhow::Result<ExitCode> {
    ensure!(args.tables.is_empty() || args.format == BackupFormat::Sql, "--table needs --format sql");
    let cleanup = CleanupGuard::watch()?;
    let client = Client::with(&args.client)?;
    let at = time::resolve_optional("--at", args.at.as_deref())?;
    let mut extra = String::new();
    let files: Vec<(String, PathBuf)> = match (&args.file, &args.all) {
        (Some(file), None) => {
            warn_if_misnamed(args, file);
            let intent = database::Intent::Copy { allows_stale: args.noleader };
            let name = match database::choose(&client, args.db.as_deref(), intent) {
                Err(why) if database::is_denied_by_proxy(&why) => {
                    extra += CHECK_DEFAULT;
                    database::MAIN.to_owned()
                }
                name => name?,
            };
            vec![(name, file.clone())]
        }
        (_, Some(dir)) => {
            if !args.noleader {
                database::DatabaseList::fetch(&client, false)?;
            }
            let mut names = database::names(&database::databases(&client)?);
            // If the node can't take them at one index, this order still saves the file of each new row.
            names.sort_by_key(|name| name.ends_with(FILES_SUFFIX));
            if names.last().is_some_and(|name| name.ends_with(FILES_SUFFIX)) {
                extra = format!("&set={}", RandomState::new().hash_one(dir));
            }
            // The names come from the node and become local paths, so validate them.
            names.iter().try_for_each(|name| quire_node_util::name::check(name))?;
            Privacy::of(&names).create_directory(dir).with_context(|| dir.display().to_string())?;
            names.into_iter().map(|name| (name.clone(), dir.join(file_name(args, &name)))).collect()
        }
        (None, None) => bail!("name a file, or a directory with --all"),
    };
    if args.force {
        confirm_overwrite(args.confirm, files.iter().map(|(_, file)| file))?;
    }
    let (privacy, mut done) = (Privacy::of(files.iter().map(|(name, _)| name)), Vec::new());
    let (mut is_stdout_free, mut code, mut sets) = (true, ExitCode::SUCCESS, BTreeSet::new());
    for (name, file) in &files {
        let target = BackupTarget::new(file, args.force)?;
        is_stdout_free &= target.is_file();
        if let BackupTarget::File(file) = &target {
            cleanup.track(&partial(file));
        }
        let path = path(&client, args, name, at.as_deref())? + &extra;
        let saved = match save(&client, &path, name, !args.compress, &target, privacy, args.db.is_none()) {
            Ok(saved) => saved,
            // The other databases are still backed up.
            Err(why) if why.is::<EmptyBackup>() => {
                super::print_error(&why.context(format!("{name} was not backed up")));
                code = ExitCode::FAILURE;
                continue;
            }
            Err(why) => return Err(why),
        };
        done.push(json!({ "database": name, "file": file, "bytes": saved.bytes, "index": saved.index }));
        sets.insert(saved.set);
    }
    if args.all.is_some() && !extra.is_empty() && (sets.len() > 1 || sets.contains(&None)) {
        eprintln!(
            "quire: warning: {MAY_MISMATCH}: the node needs an upgrade, or the requests went to several nodes or were over a minute apart"
        );
    }
    done.sort_by(|one, other| text(&one["database"]).cmp(text(&other["database"])));
    let report = |text: String| if is_stdout_free { println!("{text}") } else { eprintln!("{text}") };
    if args.client.json {
        report(json!({ "backups": done }).to_string());
    } else {
        for backup in &done {
            let (name, file) = (text(&backup["database"]), text(&backup["file"]));
            report(format!("{name}: {} bytes in {file}", backup["bytes"]));
        }
    }
    Ok(code)
}

/// Warns if the file's name suggests another format. The name doesn't choose it, as scripts rely on the default.
fn warn_if_misnamed(args: &BackupArgs, file: &Path) {
    let name = file.to_string_lossy();
    let is_sql = name.trim_end_matches(".gz").ends_with(".sql") && args.format != BackupFormat::Sql;
    let is_gzip = name.ends_with(".gz") && !args.compress;
    if is_sql {
        eprintln!("quire: warning: {name} will be a SQLite file; for an SQL script, add --format sql");
    }
    if is_gzip {
        eprintln!("quire: warning: {name} will not be compressed; for that, add --compress");
    }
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

/// The request path of a backup.
fn path(client: &Client, args: &BackupArgs, name: &str, at: Option<&str>) -> anyhow::Result<String> {
    let format = match args.format {
        BackupFormat::Sqlite => "fmt=delete",
        BackupFormat::SqliteWal => "fmt=binary",
        BackupFormat::Sql => dump_body::PARAMETERS,
    };
    let mut path = format!("/db/backup?db={name}&{format}");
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
