//! `quire restore --archive`: restores databases from an archive to files. It needs no running node.

use super::backup::confirm_overwrite;
use super::cleanup::{CleanupGuard, private_directory};
use crate::args::{ClientArgs, RestoreArgs};
use anyhow::{Context as _, anyhow, bail, ensure};
use indicatif::ProgressBar;
use quire_node_archive::ArchiveError;
use quire_node_archive::history::locate::ArchivedState;
use quire_node_archive::history::plan::RestorePlan;
use quire_node_archive::history::point_in_time::{PointInTime, now, rfc3339};
use quire_node_archive::history::restore::{RestoreProgress, Restored, restore as restore_to};
use quire_node_archive::history::summary::{existed, summary, wait_timeout};
use quire_node_archive::history::view::HistoricalView;
use quire_node_archive::store::Archive;
use quire_node_archive::url::{archive_url, directory_of};
use quire_node_client::database::{DatabaseList, ListedDatabase};
use quire_node_client::download::BackupTarget;
use quire_node_client::{Client, database, list, text};
use quire_node_files::sqlar::{self, NOT_CONVERTED};
use quire_node_local::paths::replicated;
use quire_node_terminal::{progress, time};
use quire_node_util::user_files::Privacy;
use quire_vfs::format::PageNo;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use tokio::task::spawn_blocking;

/// The maximum lag of an archive while a node is running, in milliseconds.
const MAX_ARCHIVE_LAG_MS: u64 = 3_700_000;
/// How often a restore polls the archive while the requested point in time is not archived yet.
const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the manifest may take to record a requested upload.
const MANIFEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Where a database's header counts the changes of its schema.
const SCHEMA_COOKIE: std::ops::Range<usize> = 40..44;

struct RestoreBar<'a>(&'a ProgressBar);

impl RestoreProgress for RestoreBar<'_> {
    fn begin(&self, bytes: u64) {
        self.0.set_length(bytes);
    }

    fn advance(&self, bytes: u64) {
        self.0.inc(bytes);
    }
}

/// The archive, and the requested point in time.
pub(super) struct ArchiveSource {
    pub(super) runtime: Runtime,
    pub(super) archive: Archive,
    point: PointInTime,
    /// Overrides `point` for its databases.
    plan: RestorePlan,
}

pub(super) fn restore(args: &RestoreArgs, url: &str) -> anyhow::Result<ExitCode> {
    let url = &archive_url(url);
    // A restore to a file can resume after an interruption, so its partial file is kept. `--into` can't resume.
    let cleanup = if args.into { CleanupGuard::watch()? } else { CleanupGuard::default() };
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let archive = Archive::open(url, false)?;
    let point = match time::resolve_optional("--at", args.at.as_deref())? {
        Some(text) => text.parse::<PointInTime>().context("--at")?,
        None => PointInTime::Newest,
    };
    let point = point.resolve(now()).context("--at")?;
    let mut source = ArchiveSource { runtime, archive, point, plan: RestorePlan::default() };
    let all = || source.runtime.block_on(source.archive.known_databases());
    if args.list {
        return source.print_states(&all()?, args.client.json);
    }
    if point == PointInTime::Newest
        && let Some(manifest) = source.runtime.block_on(source.archive.manifest())?
        && let Some(why) = manifest.superseded_reason(url)
    {
        ensure!(!args.into || args.force, "{why}. To load it anyway, add --force");
        eprintln!("Warning: {why}.");
    }
    let any_database = args.db.clone().or(all()?.into_iter().next());
    let uploaded =
        request_upload(&args.client, url, any_database.as_deref().unwrap_or(database::MAIN), point);
    let mut databases = match args.all {
        Some(_) => source.existing(all()?)?,
        None => vec![source.choose(args, url, all()?)?],
    };
    if args.all.is_some() && point == PointInTime::Newest {
        source.plan = source.plan(&databases, uploaded)?;
        source.plan.warnings.iter().for_each(|warning| eprintln!("quire: warning: {warning}"));
        databases.retain(|name| source.plan.points.contains_key(name));
    }
    ensure!(!databases.is_empty(), "{url}: this archive has no database at {point}");
    let mut replaces = args.force;
    if args.into && args.force && args.db.is_none() && args.all.is_none() {
        // The archive's default may be another one than the cluster's.
        let client = Client::with(&args.client)?;
        let listing = DatabaseList::fetch(&client, false)?;
        // Any other database must be empty, which the node checks again in the transaction that loads it.
        replaces = databases.iter().all(|name| listing.choice().is_ok_and(|default| default == name));
        ensure!(
            replaces || databases.iter().all(|name| database::describe_content(&client, name).is_none()),
            "name the database to overwrite with --db; nothing was changed"
        );
    }
    if args.into {
        return source.restore(args, &databases, replaces, &cleanup);
    }
    let file_of = |name: &str| match (&args.file, &args.all) {
        (Some(file), _) => Ok(file.clone()),
        (None, Some(directory)) if !directory.as_os_str().is_empty() => {
            Ok(directory.join(format!("{name}.db")))
        }
        _ => Err(anyhow!(
            "name the directory for the files after --all, or restore into the cluster with --into"
        )),
    };
    let files = databases.iter().map(|name| file_of(name)).collect::<anyhow::Result<Vec<_>>>()?;
    let privacy = Privacy::of(&databases);
    if let Some(directory) = &args.all {
        privacy.create_directory(directory).with_context(|| directory.display().to_string())?;
    }
    files.iter().try_for_each(|file| check_outside(file, url))?;
    if args.force {
        confirm_overwrite(args.confirm, files.iter())?;
    }
    let (done, failed) = restore_each(&databases, |name| {
        let file = file_of(name)?;
        let path = target(&file, args.force)?;
        let restored = source.restore_one(name, &path, privacy)?;
        privacy.warn_if_public(&path);
        if let Err(why) = sqlar::replace_with_archive(&path) {
            eprintln!("quire: warning: {}: {NOT_CONVERTED}: {why:#}", file.display());
        }
        Ok(Some(json!({
            "database": name,
            "file": file,
            "bytes": path.metadata()?.len(),
            "index": restored.index,
            "time": rfc3339(restored.time),
            "checksum": restored.checksum.to_string(),
        })))
    })?;
    if args.client.json {
        println!("{}", json!({ "restored": done }));
        return check_all_restored(&failed);
    }
    for entry in &done {
        let (name, file, time) = (text(&entry["database"]), text(&entry["file"]), text(&entry["time"]));
        let (bytes, index) = (&entry["bytes"], &entry["index"]);
        println!("{name}: {bytes} bytes in {file}, as of entry {index} ({time}), checksum verified");
    }
    check_all_restored(&failed)
}

/// Restores each database in `states` as of its last entry, and returns a message for each checksum mismatch or
/// failure. Has the cluster repair the archive if a file is bad, or if it differs from replicas that `are_identical`.
pub(super) fn verify(
    flags: &ClientArgs,
    states: &[(&str, u64, &str)],
    are_identical: bool,
) -> anyhow::Result<ArchiveFaults> {
    let status = || Client::with(flags)?.get("/status?key=store.archive");
    let url = status()?["url"].as_str().context("--archive: the cluster has no archive")?.to_owned();
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let mut source = ArchiveSource {
        runtime,
        archive: Archive::open(&url, false)?,
        point: PointInTime::Newest,
        plan: RestorePlan::default(),
    };
    if let Err(ArchiveError::Key(why)) = source.runtime.block_on(source.archive.manifest()) {
        return Err(anyhow!("--archive: this command reads {url} itself, but {why}"));
    }
    match source.runtime.block_on(source.archive.check_reads()) {
        // The leader may be about to create the manifest.
        Ok(()) | Err(ArchiveError::ManifestMissing) => {}
        Err(why) => {
            let faults = vec![format!("the archive's store: {why}")];
            return Ok(ArchiveFaults {
                faults,
                differs: false,
                key_fingerprint: source.archive.key_fingerprint(),
            });
        }
    }
    let names = Vec::from_iter(states.iter().map(|(name, ..)| (*name).to_owned()));
    let uploaded = names.first().and_then(|name| request_upload(flags, &url, name, PointInTime::Newest));
    // Wait until a restore of the cluster would include these states. The restores below report any error.
    let _ = source.plan(&names, uploaded);
    let (mut problems, mut differs) = (Vec::new(), false);
    for &(name, last, checksum) in states {
        let directory = private_directory("quire-verify-")?;
        source.point = PointInTime::Entry(last);
        match source.restore_one(name, &directory.path().join("restored.db"), Privacy::Private) {
            Ok(restored) if restored.checksum.to_string() == checksum => {}
            Ok(Restored { checksum: actual, .. }) => {
                differs = true;
                let repair = if are_identical { request_repair(flags, name) } else { String::new() };
                problems.push(format!(
                    "{name} in the archive: its checksum at entry {last} is {actual}, not {checksum}{repair}"
                ));
            }
            Err(why) => {
                let is_lost = why.downcast_ref().is_some_and(ArchiveError::is_lost);
                let repair = if is_lost { request_repair(flags, name) } else { String::new() };
                problems.push(format!("{name} in the archive: {why:#}{repair}"));
            }
        }
    }
    // Only the uploader knows whether the archive's later states belong to this cluster.
    problems.extend(status()?["error"].as_str().map(|why| format!("the archive: {why}")));
    Ok(ArchiveFaults { faults: problems, differs, key_fingerprint: source.archive.key_fingerprint() })
}

/// Requests a new snapshot of a database, and returns a sentence with the result.
fn request_repair(flags: &ClientArgs, name: &str) -> String {
    match Client::with(flags).and_then(|client| client.post(&format!("/verify?damaged={name}"))) {
        Ok(_) => ". The leader uploads a new snapshot; verify again after that".into(),
        Err(why) => format!(". No new snapshot could be requested: {why:#}"),
    }
}

/// The result of [`verify`].
pub(super) struct ArchiveFaults {
    pub(super) faults: Vec<String>,
    /// Whether a database was restored, and has another checksum.
    pub(super) differs: bool,
    /// The fingerprint of the key that the manifest names.
    pub(super) key_fingerprint: Option<String>,
}

/// Refuses to overwrite a file of the archive that is being read.
fn check_outside(file: &Path, url: &str) -> anyhow::Result<()> {
    let root = directory_of(url).and_then(|root| root.canonicalize().ok());
    let is_inside = root.zip(file.canonicalize().ok()).is_some_and(|(root, file)| {
        // A database that an earlier restore wrote to the archive's directory is not part of the archive.
        file.starts_with(root) && file.extension().is_none_or(|extension| extension != "db")
    });
    ensure!(!is_inside, "{} is in the archive that is being read; name another file", file.display());
    Ok(())
}

fn target(file: &Path, may_replace: bool) -> anyhow::Result<PathBuf> {
    let target = BackupTarget::new(file, may_replace).map_err(|why| match replicated(file) {
        Some(name) => {
            anyhow!("{why}. To restore the database itself, give --into --db {name} instead of the file")
        }
        None => why,
    })?;
    match target {
        BackupTarget::File(path) => Ok(path),
        BackupTarget::Stream(_) => {
            bail!("{}: pages are restored out of order, so the output must be a regular file", file.display())
        }
    }
}

/// Restores each database independently. Returns the results, and the names of the databases that failed.
pub(super) fn restore_each(
    names: &[String],
    mut restore: impl FnMut(&str) -> anyhow::Result<Option<Value>>,
) -> anyhow::Result<(Vec<Value>, Vec<&str>)> {
    let (mut done, mut failed) = (Vec::new(), Vec::new());
    for name in names {
        match restore(name) {
            Ok(restored) => done.extend(restored),
            Err(why) if names.len() == 1 => return Err(why),
            Err(why) => {
                super::print_error(&why);
                failed.push(name.as_str());
            }
        }
    }
    Ok((done, failed))
}

/// Fails with the names of the databases that weren't restored, if there are any.
pub(super) fn check_all_restored(failed: &[&str]) -> anyhow::Result<ExitCode> {
    ensure!(failed.is_empty(), "not restored: {}", failed.join(", "));
    Ok(ExitCode::SUCCESS)
}

/// Makes the cluster upload new transactions now if `url` is its archive, since it may otherwise upload only once an
/// hour. Returns the time of the request, if a node has got it.
fn request_upload(node: &ClientArgs, url: &str, database: &str, point: PointInTime) -> Option<u64> {
    let is_recent = match point {
        PointInTime::Newest => true,
        PointInTime::Time(time) => time + MAX_ARCHIVE_LAG_MS > now(),
        PointInTime::Entry(_) | PointInTime::Ago(_) => false,
    };
    let (client, time) = (Client::with(node).ok()?, now());
    let is_cluster_archive =
        || client.get("/status?key=store.archive").is_ok_and(|archive| archive["url"] == *url);
    if !is_recent || !is_cluster_archive() {
        return None;
    }
    // A point-in-time read waits until all earlier commits are archived.
    std::thread::sleep(Duration::from_secs(1));
    let path = format!("/db/query?db={database}&at=-1s&timeout=60s");
    let _ = client.post_json(&path, &json!(["SELECT 1"]));
    Some(time)
}

/// The settings of the node, if `url` is its archive.
fn cluster_settings(node: &ClientArgs, url: &str) -> Option<Value> {
    let store = Client::with(node).ok()?.get("/status?key=store").ok()?;
    (store["archive"]["url"] == *url).then(|| store["settings"].clone())
}

impl ArchiveSource {
    /// Plans a restore of all databases. Waits briefly for the manifest to record an upload that was requested at a time.
    fn plan(&self, names: &[String], uploaded: Option<u64>) -> Result<RestorePlan, ArchiveError> {
        let began = Instant::now();
        loop {
            let manifest = self.runtime.block_on(self.archive.manifest())?.unwrap_or_default();
            let plan = self.runtime.block_on(RestorePlan::new(&self.archive, &manifest, names))?;
            if plan.warnings.is_empty() || manifest.time >= uploaded || began.elapsed() >= MANIFEST_TIMEOUT {
                return Ok(plan);
            }
            std::thread::sleep(ARCHIVE_POLL_INTERVAL);
        }
    }

    pub(super) fn point_of(&self, name: &str) -> PointInTime {
        self.plan.points.get(name).copied().unwrap_or(self.point)
    }

    /// The given database, or else the cluster's `default-db`, or else the default among the archive's databases.
    fn choose(&self, args: &RestoreArgs, url: &str, mut all: Vec<String>) -> anyhow::Result<String> {
        let asks_node = args.db.is_none() && (all.len() > 1 || args.client.has_custom_address() || args.into);
        let settings = asks_node.then(|| cluster_settings(&args.client, url)).flatten();
        if let Some(name) = args.db.as_deref().or_else(|| settings.as_ref()?["default-db"].as_str()) {
            quire_node_util::name::check(name)?;
            return Ok(name.to_owned());
        }
        if all.len() > 1 {
            // Ignore archive errors here: the restore reports them.
            let existed = |name: &String| {
                self.runtime.block_on(existed(&self.archive.of(name), self.point)).unwrap_or(true)
            };
            if all.iter().any(existed) {
                all.retain(existed);
            }
        }
        let databases = all.into_iter().map(|name| ListedDatabase { name, pages: None }).collect();
        let listing = DatabaseList { databases, ..DatabaseList::default() };
        let mut page = None;
        if let Err(why) = listing.check_main(|| {
            page = self.runtime.block_on(self.only_page(database::MAIN));
            page.is_some()
        }) {
            // A stray request creates `main`, but no table in it.
            ensure!(page.is_some_and(|page| page[SCHEMA_COOKIE] != [0; 4]), why);
            eprintln!("quire: warning: {why}");
        }
        let name = listing.choice()?;
        if settings.is_none() && name == database::MAIN && !listing.others().is_empty() {
            eprintln!(
                "quire: warning: assuming {name}, as no node has told its default-db; choose with --db NAME"
            );
        }
        Ok(name.to_owned())
    }

    /// The first page of a database that has no other. Ignores archive errors: the restore reports them.
    async fn only_page(&self, name: &str) -> Option<bytes::Bytes> {
        let view = HistoricalView::find(&self.archive.of(name), self.point)
            .await
            .ok()
            .filter(|view| view.pages() == 1)?;
        spawn_blocking(move || view.image(PageNo(1))).await.ok()?.ok()
    }

    /// The databases that existed at the point in time.
    fn existing(&self, all: Vec<String>) -> anyhow::Result<Vec<String>> {
        let mut existing = Vec::new();
        for name in all {
            match self.runtime.block_on(existed(&self.archive.of(&name), self.point))? {
                true => existing.push(name),
                false if self.point == PointInTime::Newest => eprintln!("Skipped {name}: it was dropped."),
                false => eprintln!("Skipped {name}: it did not exist at {}.", self.point),
            }
        }
        Ok(existing)
    }

    pub(super) fn restore_one(&self, name: &str, file: &Path, privacy: Privacy) -> anyhow::Result<Restored> {
        let (ArchiveSource { runtime, archive, .. }, point) = (self, self.point_of(name));
        let bar = progress::bytes(name, Some(0));
        let began = Instant::now();
        let restored = loop {
            match runtime.block_on(restore_to(&archive.of(name), point, file, privacy, &RestoreBar(&bar))) {
                // A running node updates the archive regularly, so wait and retry.
                Err(ArchiveError::NotYetArchived(why))
                    if runtime
                        .block_on(wait_timeout(archive, point))?
                        .is_some_and(|timeout| began.elapsed() < timeout) =>
                {
                    bar.set_message(why);
                    std::thread::sleep(ARCHIVE_POLL_INTERVAL);
                }
                restored => break restored,
            }
        };
        bar.finish_and_clear();
        if let Err(ArchiveError::Empty(_)) = restored
            && let Ok(all) = runtime.block_on(archive.known_databases())
            && !all.iter().any(|archived| archived == name)
        {
            let available = if all.is_empty() { "none".into() } else { database::listed(&all) };
            bail!("no database \"{name}\" in the archive. It has: {available}.");
        }
        Ok(restored?)
    }

    fn print_states(&self, databases: &[String], as_json: bool) -> anyhow::Result<ExitCode> {
        let mut all: Vec<Value> = Vec::new();
        for name in databases {
            let Some(archived) = self.runtime.block_on(summary(&self.archive.of(name)))? else { continue };
            let state = |(index, time): ArchivedState| json!({ "index": index, "time": rfc3339(time) });
            let gap = |&(after, before): &(ArchivedState, Option<ArchivedState>)| json!({ "after": state(after), "before": before.map(state) });
            all.push(json!({
                "database": name,
                "oldest": state(archived.oldest),
                "newest": state(archived.newest),
                "gaps": archived.gaps.iter().map(gap).collect::<Vec<_>>(),
                "bytes": archived.bytes,
                "files": archived.files,
            }));
        }
        if as_json {
            println!("{}", json!({ "archive": all }));
            return Ok(ExitCode::SUCCESS);
        }
        if all.is_empty() {
            println!("this archive has no database");
        }
        for entry in &all {
            let state = |state: &Value| format!("entry {} ({})", state["index"], text(&state["time"]));
            let name = text(&entry["database"]);
            println!(
                "{name}: {} to {}, {} bytes in {} files",
                state(&entry["oldest"]),
                state(&entry["newest"]),
                entry["bytes"],
                entry["files"]
            );
            for gap in list(&entry["gaps"]) {
                let before = match &gap["before"] {
                    Value::Null => String::new(),
                    before => format!(" and before {}", state(before)),
                };
                println!("  states are missing after {}{before}", state(&gap["after"]));
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}
