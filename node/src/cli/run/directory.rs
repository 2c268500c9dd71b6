//! `quire run --dir`: every SQLite database below a directory is a link to a replicated one, at the same relative
//! path on all machines.
//!
//! The [`Catalog`] is the truth, and the links follow it. The supervisor reports what the app does:
//!
//! | the app | the catalog | its machine |
//! |---|---|---|
//! | opens a new database, or a file that it has copied there | gets a row | imports the content, and makes the link |
//! | renames a database or a directory | gets the new paths | renames, within the catalog's transaction |
//! | deletes one, replaces it, or moves it out | loses the path | the same |
//!
//! A deleted database isn't dropped. `mv` to another file system and `tar` copy only the link before they delete
//! it, so a deletion doesn't prove that the content is unwanted.

use super::adopt::{self, Databases};
use super::catalog::{self, Catalog, Layout};
use super::ignore::Ignored;
use super::paths::{AppPath, follow, plain};
use crate::backup::stop::Stop;
use crate::config::args::RunArgs;
use crate::core::files::{has_sqlite_header, remove_if_there};
use crate::core::lock::lock;
use crate::core::name;
use crate::supervisor::ManagedDirectory;
use anyhow::{Context as _, bail, ensure};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use walkdir::{DirEntry, WalkDir};

/// How often the catalog is checked for changes of other machines.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The longest name of a directory, which leaves room for its databases' names.
const MAX_NAME_LEN: usize = 32;
/// Room at the end of a database's name for a number that makes it unique.
const NUMBER_LEN: usize = 8;

pub(super) struct AppDirectory {
    root: PathBuf,
    name: String,
    ignored: Ignored,
    /// What is below the root and not its business: the node's directory, and the files of `--db`.
    excluded: Vec<PathBuf>,
    databases: Databases,
    links: Mutex<Links>,
}

/// The links on this machine. Its lock orders their changes.
#[derive(Default)]
struct Links {
    layout: Layout,
    /// A connection that reads the catalog, and the version that `layout` has.
    reader: Option<(Catalog, Option<i64>)>,
}

impl AppDirectory {
    pub(super) fn new(root: &Path, args: &RunArgs, data_dir: &Path) -> anyhow::Result<AppDirectory> {
        std::fs::create_dir_all(root)?;
        let (root, data_dir) = (root.canonicalize()?, data_dir.canonicalize()?);
        ensure!(
            !root.starts_with(&data_dir),
            "this is in the node's data directory; name the app's directory"
        );
        let own = || {
            plain(&root.file_name().unwrap_or_default().to_string_lossy()).trim_matches(['.', '-']).to_owned()
        };
        let name = args.name.clone().filter(|_| args.db.is_empty()).unwrap_or_else(own);
        name::check(&format!("{name}{}", catalog::SUFFIX)).context("name the directory with --name")?;
        ensure!(
            name.len() <= MAX_NAME_LEN,
            "give the directory a --name of at most {MAX_NAME_LEN} characters"
        );
        let located = |file: &PathBuf| {
            let file = std::path::absolute(file).ok()?;
            Some(file.parent()?.canonicalize().ok()?.join(file.file_name()?))
        };
        let excluded = args.db.iter().filter_map(located).chain([data_dir.clone()]).collect();
        let (ignored, databases) = (Ignored::new(&args.ignore)?, Databases::new(&data_dir)?);
        let directory = AppDirectory { root, name, ignored, excluded, databases, links: Mutex::default() };
        directory.record_use(args.name.is_some() || args.undo)?;
        Ok(directory)
    }

    /// Keeps two apps of one machine, whose directories are both called `data`, from sharing their databases
    /// unawares. `DIR/db/.NAME.dir-of` is a link to the directory that has the name.
    fn record_use(&self, may_share: bool) -> anyhow::Result<()> {
        let record = self.databases.directory().join(format!(".{}.dir-of", self.name));
        match record.canonicalize() {
            Ok(other) => ensure!(
                other == self.root || may_share,
                "the name {0} is that of {1}. Give this directory its own with --name, on all machines; or, if both are \
                 to have the same databases, add --name {0}",
                self.name,
                other.display()
            ),
            // A record that can't be written is no reason not to run the app.
            Err(_) => drop(remove_if_there(&record).and_then(|_| symlink(&self.root, &record))),
        }
        Ok(())
    }

    fn catalog(&self, claim: Option<u64>) -> anyhow::Result<Catalog> {
        let name = format!("{}{}", self.name, catalog::SUFFIX);
        self.databases.under(claim).connect(&name).and_then(Catalog::new).context(name)
    }

    /// Imports the databases that are there, and makes the links that the catalog has.
    pub(super) fn prepare(&self, stop: &Stop) -> anyhow::Result<()> {
        let catalog = self.catalog(None)?;
        if !catalog.catch_up() {
            note!(
                "no leader: {} may lack the newest databases until a majority of nodes is up",
                self.root.display()
            );
        }
        let mut links = lock(&self.links);
        let mut files = Vec::new();
        for entry in self.walk(&self.root) {
            let (path, is_link) = entry.map(|entry| (entry.path().to_owned(), entry.path_is_symlink()))?;
            match is_link.then(|| follow(&path)) {
                None if has_sqlite_header(&path) => files.push(path),
                Some(Ok(AppPath::Interrupted { link, .. })) if link == path => {
                    adopt::put_back(&path)?;
                    files.push(path);
                }
                Some(Ok(AppPath::Replicated { link: Some(link), database })) if link == path => {
                    let name = self.take_link(&catalog, &path, &database, stop);
                    let name = name.with_context(|| path.display().to_string())?;
                    links.layout.extend(name.map(|name| (self.relative(&path).to_owned(), name)));
                }
                _ => {}
            }
        }
        files.retain(|file| file.exists());
        for file in &files {
            let name = self.reserve(&catalog, file)?;
            let imported = self.databases.import_file(file, &name, true, stop);
            imported.with_context(|| format!("{} (--ignore leaves it out)", file.display()))?;
        }
        match files.len() {
            0 => {}
            1 => note!("imported {0}; the original is kept as {0}{1}", files[0].display(), adopt::KEPT),
            count => note!(
                "imported {count} databases below {}; the originals are kept as *{}",
                self.root.display(),
                adopt::KEPT
            ),
        }
        self.apply(&mut links.layout, catalog.layout()?);
        links.reader = Some((catalog, None));
        Ok(())
    }

    /// The name of the database of a link that a start finds; `None` if the directory has no use for it.
    fn take_link(
        &self,
        catalog: &Catalog,
        link: &Path,
        database: &Path,
        stop: &Stop,
    ) -> anyhow::Result<Option<String>> {
        let name = self.databases.resume(link, database, stop)?;
        if catalog.has(&name)? {
            return Ok(Some(name));
        }
        // An earlier `--db` has made it.
        if self.databases.knows(database)? {
            let path = self.relative(link);
            let added = catalog.write(|| Ok(catalog.set(&name, Some(path))?));
            return added.map(|()| Some(name)).context("the cluster has another database at this path");
        }
        ensure!(
            !name.starts_with(&format!("{}.", self.name)),
            "the cluster has no database {name}: its data directory may have been lost. Restore it from the archive, or \
             join this node to its cluster. To begin with an empty database, remove this link"
        );
        Ok(None)
    }

    /// Makes ordinary files of all databases.
    pub(super) fn undo(&self, stop: &Stop) -> anyhow::Result<()> {
        let mut links = self.links_at(&self.root);
        if links.is_empty() {
            note!("{} has no replicated databases; nothing to undo", self.root.display());
            return Ok(());
        }
        let catalog = self.catalog(None)?;
        while !catalog.catch_up() {
            note!("{}", super::keeper::NO_MAJORITY);
            if let Some(why) = stop.why() {
                bail!(why);
            }
        }
        // Links of `--db` aren't in the catalog.
        links.retain(|_, name| catalog.has(name).unwrap_or_default());
        self.apply(&mut links, catalog.layout()?);
        let undo =
            |path: PathBuf| self.databases.undo(&path, stop).with_context(|| path.display().to_string());
        self.links_at(&self.root).into_keys().map(|path| self.root.join(path)).try_for_each(undo)
    }

    /// Follows the changes of other machines, for as long as the process runs.
    pub(super) fn follow_catalog(self: Arc<Self>) {
        std::thread::spawn(move || {
            loop {
                std::thread::sleep(POLL_INTERVAL);
                // The node may be restarting. The app's start and its changes report what lasts.
                let _ = self.refresh();
            }
        });
    }

    /// Updates the links if the catalog has changed.
    pub(super) fn refresh(&self) -> anyhow::Result<()> {
        let Links { layout, reader } = &mut *lock(&self.links);
        // After an error, the next attempt connects again.
        let (catalog, applied) = reader.take().map_or_else(|| anyhow::Ok((self.catalog(None)?, None)), Ok)?;
        let version = Some(catalog.version()?);
        if version != applied {
            self.apply(layout, catalog.layout()?);
        }
        *reader = Some((catalog, version));
        Ok(())
    }

    /// Changes the links from one layout to the next.
    fn apply(&self, layout: &mut Layout, next: Layout) {
        let mut changes: Vec<_> =
            layout.keys().filter(|path| !next.contains_key(*path)).map(|path| (path, None)).collect();
        changes.extend(
            next.iter()
                .filter(|(path, name)| layout.get(*path) != Some(name))
                .map(|(path, name)| (path, Some(name))),
        );
        for (path, name) in changes {
            let path = self.root.join(path);
            if self.covers(&path)
                && let Err(why) = self.set_link(&path, name.map(String::as_str))
            {
                note!("ATTENTION: {} doesn't follow the cluster: {why:#}", path.display());
            }
        }
        *layout = next;
    }

    /// Has a path lead to a database, or to nothing. Never removes a file with content.
    fn set_link(&self, path: &Path, name: Option<&str>) -> anyhow::Result<()> {
        let present = self.databases.linked(path);
        match name {
            _ if present.as_deref() == name => Ok(()),
            None => Ok(remove_if_there(path).map(drop)?),
            Some(name) => {
                let is_free = present.is_some()
                    || path.symlink_metadata().ok().is_none_or(|found| found.is_file() && found.len() == 0);
                ensure!(
                    is_free,
                    "another file is in the place of the database {name}; move it away, and restart quire run"
                );
                std::fs::create_dir_all(path.parent().unwrap_or(&self.root))?;
                adopt::link(&self.databases.path(name), path)
            }
        }
    }

    /// The name of the database at a path. If there is none, the catalog gets a new one.
    fn reserve(&self, catalog: &Catalog, path: &Path) -> anyhow::Result<String> {
        let path = self.relative(path);
        catalog.write(|| {
            if let Some(name) = catalog.layout()?.remove(path) {
                return Ok(name);
            }
            let base = base_name(&self.name, path);
            let mut name = base.clone();
            for number in 2.. {
                if !catalog.has(&name)? && !self.databases.knows(&self.databases.path(&name))? {
                    break;
                }
                name = format!("{base}.{number}");
            }
            catalog.set(&name, Some(path))?;
            Ok(name)
        })
    }

    fn relative<'a>(&self, path: &'a Path) -> &'a Path {
        path.strip_prefix(&self.root).unwrap_or(path)
    }

    /// What is at a path and below it, except for what isn't the directory's business. Links aren't followed.
    fn walk(&self, path: &Path) -> impl Iterator<Item = walkdir::Result<DirEntry>> {
        let is_wanted = |entry: &DirEntry| {
            let path = entry.path();
            path == self.root
                || self.covers(path)
                    && !(entry.file_type().is_dir() && path.join(quire_vfs::gate::MARKER).exists())
        };
        // The app may delete files meanwhile, and `lost+found` is root's.
        let is_absent = |error: &walkdir::Error| {
            error.io_error().is_some_and(|error| {
                matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied)
            })
        };
        let entries = WalkDir::new(path).follow_root_links(false).into_iter().filter_entry(is_wanted);
        entries.filter(move |entry| !entry.as_ref().is_err_and(is_absent))
    }

    /// The links to replicated databases at a path and below it.
    fn links_at(&self, path: &Path) -> Layout {
        let links = self.walk(path).flatten().filter(DirEntry::path_is_symlink);
        links
            .filter_map(|link| {
                Some((self.relative(link.path()).to_owned(), self.databases.linked(link.path())?))
            })
            .collect()
    }

    fn replicate_file(&self, path: &Path, claim: Option<u64>) -> anyhow::Result<()> {
        let mut links = lock(&self.links);
        // Another thread or machine may have been faster.
        if self.databases.linked(path).is_some() {
            return Ok(());
        }
        let has_content = path.metadata().is_ok_and(|found| found.len() > 0);
        ensure!(!has_content || has_sqlite_header(path), "{}; --ignore leaves it out", adopt::NO_DATABASE);
        let (catalog, databases) = (self.catalog(claim)?, self.databases.under(claim));
        let name = self.reserve(&catalog, path)?;
        if has_content {
            databases.import_file(path, &name, false, &Stop::after(super::IMPORT))?;
        } else {
            databases.connect(&name)?;
            self.set_link(path, Some(&name))?;
        }
        self.apply(&mut links.layout, catalog.layout()?);
        Ok(())
    }

    /// Runs an operation, and records what it has done to the links at these paths.
    fn record(
        &self,
        paths: &[PathBuf],
        claim: Option<u64>,
        operation: &mut dyn FnMut() -> io::Result<()>,
    ) -> anyhow::Result<io::Result<()>> {
        let (catalog, layout) = (self.catalog(claim)?, &mut lock(&self.links).layout);
        let mut deleted = Layout::new();
        let recorded = catalog.write(|| {
            self.apply(layout, catalog.layout()?);
            if let Err(error) = operation() {
                return Ok(Err(error));
            }
            let is_affected =
                |path: &Path| paths.iter().any(|changed| self.root.join(path).starts_with(changed));
            (deleted, *layout) = std::mem::take(layout).into_iter().partition(|(path, _)| is_affected(path));
            // A copy of a link doesn't take the database from its path.
            let mut moved: Layout = paths.iter().flat_map(|path| self.links_at(path)).collect();
            moved.retain(|_, name| !layout.values().any(|other| other == name));
            layout.extend(moved.clone());
            deleted.values().try_for_each(|name| catalog.set(name, None))?;
            moved.iter().try_for_each(|(path, name)| catalog.set(name, Some(path)))?;
            deleted.retain(|_, name| !moved.values().any(|other| other == name));
            Ok(Ok(()))
        });
        // If the change wasn't committed, the links go back.
        self.apply(layout, catalog.layout()?);
        for (path, name) in deleted.iter().filter(|_| recorded.is_ok()) {
            note!(
                "{} was deleted or replaced. Its content is kept until you run: quire db drop {name}",
                path.display()
            );
        }
        recorded
    }
}

impl ManagedDirectory for AppDirectory {
    fn covers(&self, path: &Path) -> bool {
        path.starts_with(&self.root)
            && !self.excluded.iter().any(|excluded| path.starts_with(excluded))
            && !adopt::is_own_file(path)
            && !self.ignored.matches(&self.root, path)
    }

    fn replicate(&self, path: &Path, claim: Option<u64>) -> Result<(), String> {
        self.replicate_file(path, claim).map_err(|why| format!("{why:#}"))
    }

    fn is_affected_by(&self, paths: &[PathBuf]) -> bool {
        let has_links = |path: &PathBuf| {
            let entries = WalkDir::new(path).follow_root_links(false).into_iter().flatten();
            entries.filter(DirEntry::path_is_symlink).any(|link| self.databases.linked(link.path()).is_some())
        };
        paths.iter().any(|path| self.covers(path)) && paths.iter().any(has_links)
    }

    fn change(
        &self,
        paths: &[PathBuf],
        claim: Option<u64>,
        operation: &mut dyn FnMut() -> io::Result<()>,
    ) -> Result<io::Result<()>, String> {
        let result = self.record(paths, claim, operation).map_err(|why| format!("{why:#}"))?;
        // A file that has replaced a database is imported at once, or other machines would have neither.
        for path in paths.iter().filter(|path| result.is_ok() && self.covers(path) && !path.is_symlink()) {
            if has_sqlite_header(path)
                && let Err(why) = self.replicate(path, claim)
            {
                note!("ATTENTION: {} is NOT REPLICATED until the app opens it: {why}", path.display());
            }
        }
        Ok(result)
    }
}

/// The name for a new database, unless that is taken: `data.users-ann` for `users/ann.db` in `data`.
fn base_name(directory: &str, path: &Path) -> String {
    let mut name =
        format!("{directory}.{}", plain(&path.with_extension("").to_string_lossy()).replace('.', "-"));
    name.truncate(name::MAX_LEN - NUMBER_LEN);
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_path_gives_a_valid_name() {
        assert_eq!(base_name("data", Path::new("users/ann.db")), "data.users-ann");
        for path in [".db", "...", "a..b.db", "-", "é/日本 語.sqlite", &"x".repeat(200)] {
            let name = base_name(&"d".repeat(MAX_NAME_LEN), Path::new(path));
            assert_eq!(name::check(&format!("{name}.9999999")), Ok(()), "{path}");
        }
    }
}
