//! An app's name in the cluster, and the checks that it neither changes by accident nor is another app's. Without a
//! flag, the name derives from the command line. That rule never changes, as the name is that of the app's record and
//! claim.
//!
//! A new name is refused if the runner has the command line or a `--files` path of a known app; giving the name to
//! both `--single` and `--app` overrides that. A shared database doesn't make two runners one app. So an app whose
//! name, command line and directory change at once becomes a second app.

use super::report;
use crate::config::RunConfig;
use crate::system::systemd;
use anyhow::{bail, ensure};
use quire_node_apps::{NameCheck, RunReport, printable};
use quire_node_files as files;
use quire_node_local::paths::{self, RecordedPath, sanitize};
use quire_node_util::name::CATALOG_SUFFIX;
use quire_node_util::text::hex;
use quire_node_util::user_files;
use quire_vfs::shim::vfs::SOCKET;
use ring::digest::{Context, SHA256};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

/// Maximum number of databases, and of directories, in a report.
const MAX_LISTED: usize = 16;

/// The names that the runner's databases can give the app. The first one counts.
fn data_names(args: &RunConfig) -> impl Iterator<Item = Option<String>> {
    let stem = |path: &Path| path.file_stem().map(|stem| stem.to_string_lossy().into_owned());
    args.name.clone().map(Some).into_iter().chain(args.db.iter().chain(&args.dir).map(move |path| stem(path)))
}

/// The app's name if no flag gives one: that of its first database, or else of its program.
fn default_name(args: &RunConfig) -> String {
    let program = || Path::new(args.app.first()?).file_name().map(|name| name.to_string_lossy().into_owned());
    data_names(args).next().flatten().or_else(program).unwrap_or_default()
}

/// The name of the catalog of `--dir`.
fn catalog(args: &RunConfig) -> Option<String> {
    let root = args.dir.as_ref()?;
    let root = root.canonicalize().unwrap_or_else(|_| root.clone());
    let own =
        || sanitize(&root.file_name().unwrap_or_default().to_string_lossy()).trim_matches(['.', '-']).into();
    Some(args.name.clone().filter(|_| args.db.is_empty()).unwrap_or_else(own) + CATALOG_SUFFIX)
}

/// The database that a `--db` links to, or will.
pub(crate) fn database_name(args: &RunConfig, file: &Path) -> Option<String> {
    paths::replicated(file).or(args.name.clone()).or_else(|| paths::name_of(file).ok())
}

fn hash<'a>(words: impl Iterator<Item = &'a OsStr>) -> String {
    let mut hash = Context::new(&SHA256);
    for word in words {
        hash.update(word.as_bytes());
        hash.update(&[0]);
    }
    hex(&hash.finish().as_ref()[..8])
}

/// The parts of the runner's report that don't change.
pub(crate) fn describe(args: &RunConfig) -> RunReport {
    let name = args.given_name().map(str::to_owned);
    let cwd = std::env::current_dir().unwrap_or_default();
    let words = || args.app.iter().map(Path::new);
    let directories = args.files.iter().filter_map(|directory| directory.canonicalize().ok());
    let data =
        args.db.iter().filter_map(|file| database_name(args, file)).take(MAX_LISTED).chain(catalog(args));
    let (data, app) = (BTreeSet::from_iter(data), name.clone().unwrap_or_else(|| default_name(args)));
    let labels = args.files.iter().take(MAX_LISTED).map(|directory| files::label(directory, &app) + "/");
    let has_health = args.health.is_some();
    let is_required = args.single.is_some() || args.app_name.is_some() || has_health || systemd::is_service();
    RunReport {
        has_program_name: name.is_none() && data_names(args).next().flatten().is_none(),
        is_named: name.is_some(),
        app: app.clone(),
        single: args.single.is_some(),
        version: Some(env!("CARGO_PKG_VERSION").into()),
        is_service: is_required || args.restart,
        is_optional: !is_required && args.restart,
        command: hash(words().chain([&*cwd]).map(Path::as_os_str)),
        arguments: hash(
            words().map(|word| word.file_name().filter(|_| word.is_absolute()).unwrap_or(word.as_os_str())),
        ),
        paths: args.single.as_ref().map(|_| data.iter().cloned().chain(labels).collect()),
        data,
        directories: directories.map(|path| path.to_string_lossy().into_owned()).take(MAX_LISTED).collect(),
        has_health,
        release: args.release_id().map(str::to_owned),
        definition: args.definition.clone(),
        ..RunReport::default()
    }
}

/// Fails if a `--single` runner has a name that would run its app twice, or that another app has.
/// Returns whether the runner may import its paths before it has the claim.
pub(crate) async fn check(args: &RunConfig, data_dir: &Path) -> anyhow::Result<bool> {
    if args.single.is_none() {
        return Ok(true);
    }
    let directory = data_dir.join("db");
    let exists = |name: &String| directory.join(format!("{name}.db")).exists();
    let is_linked = describe(args).data.iter().all(exists)
        || args.db.iter().all(|file| paths::replicated(file).is_some())
            && catalog(args).as_ref().is_none_or(exists);
    let other_names = data_names(args).skip(1).flatten().take(MAX_LISTED).collect();
    let check = NameCheck { is_linked, other_names, default_name: default_name(args) };
    let run = RunReport { name_check: Some(check), ..describe(args) };
    let summary = report::ask(&directory.join(SOCKET), Some(&run)).await?;
    // Giving the name twice confirms it.
    if let Some(why) = summary.conflict.filter(|_| args.single != args.app_name) {
        bail!("{}", printable(&why));
    }
    // Two apps with one program, and directories of one name, would overwrite each other's files.
    for (given, path) in args.files.iter().zip(&run.directories).filter(|_| run.has_program_name) {
        let label = given.file_name().unwrap_or_default().to_string_lossy();
        let record = directory.join(sanitize(&format!(".{}.{label}.files-of", run.app)));
        match RecordedPath::directory(&record)? {
            Some(other) => ensure!(
                other.path == Path::new(path),
                "an app that is named {0}, after its program, already replicates {other}. Give this one another name with \
                 --single=NAME, on all machines. If it is the same app, add --single={0}",
                run.app
            ),
            // The app runs even if the record can't be written.
            None => drop(user_files::link(Path::new(path), &record)),
        }
    }
    Ok(summary.may_import != Some(false))
}
