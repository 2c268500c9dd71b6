//! `quire run --dir`: every SQLite database below a directory is a link to a replicated one, at the same relative
//! path on all machines.
//!
//! The [`Catalog`] is authoritative, and the links follow it. The supervisor reports the app's file operations:
//!
//! | what the app does | in the catalog | on the app's machine |
//! |---|---|---|
//! | opens a new or copied-in database | the path is added once the database has the content | a link is created |
//! | renames a database or a directory | the paths are updated | runs within the catalog's transaction |
//! | deletes, replaces or moves out a database | the path is removed | runs within the catalog's transaction |
//!
//! A deleted database isn't dropped. `mv` to another file system and `tar` copy only the link before they delete
//! it, so a deletion doesn't prove that the content is unwanted. But apps can no longer write it.
//!
//! A link is removed only if the catalog has a row for its database: a catalog that was dropped, or restored to an
//! earlier state, proves no deletion. The links that it lacks are added to it.

use super::IMPORT_TIMEOUT;
use super::adopt::{self, Databases};
use super::catalog::{Catalog, ChangeId, Layout};
use super::paths::{AppPath, IMPORT_SUFFIX, follow, locate, sanitize};
use super::source::{ImportSource, NOT_A_DATABASE, ORIGINAL_SUFFIX};
use crate::config::RunConfig;
use crate::ignore::Ignored;
use anyhow::{Context as _, bail, ensure};
use quire_node_engine::db::storage::creation::is_guarded;
use quire_node_engine::db::storage::side_file::{SideFile, side_path};
use quire_node_server::backup::stop::Stop;
use quire_node_supervisor::{DirectoryError, ManagedDirectory};
use quire_node_util::files::{beside, remove_if_there};
use quire_node_util::header::has_sqlite_header;
use quire_node_util::lock::lock;
use quire_node_util::name;
use quire_vfs::shim::vfs::{is_uncreated, reserve};
use std::io;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use walkdir::{DirEntry, WalkDir};

/// How often the catalog is polled for changes made by other machines.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How many consecutive polls may fail without a warning, as the node may only be restarting.
const MAX_SILENT_FAILURES: u32 = 50;
/// The maximum length of a directory's name, which is the prefix of its databases' names.
const MAX_NAME_LEN: usize = 32;
/// Characters reserved at the end of a database's name for a number that makes it unique.
const NUMBER_LEN: usize = 8;

pub(crate) struct AppDirectory {
    root: PathBuf,
    name: String,
    ignored: Ignored,
    /// The relative paths whose links couldn't be set. `--files` may remove what is in their way.
    blocked: Mutex<Vec<PathBuf>>,
    /// Paths below the root that are not managed: the node's directory, and the files of `--db`.
    excluded: Vec<PathBuf>,
    databases: Databases,
    links: Mutex<Links>,
}

/// The links on this machine. The mutex around this struct serializes changes to them.
#[derive(Default)]
struct Links {
    layout: Layout,
    /// The catalog's last change that `layout` reflects, if that is known.
    seen: Option<ChangeId>,
    /// A connection that reads the catalog, and the catalog version that `layout` reflects.
    reader: Option<(Catalog, Option<i64>)>,
}

impl AppDirectory {
    pub(crate) fn new(root: &Path, args: &RunConfig, data_dir: &Path) -> anyhow::Result<AppDirectory> {
        std::fs::create_dir_all(root)?;
        let (root, data_dir) = (root.canonicalize()?, data_dir.canonicalize()?);
        ensure!(
            !root.starts_with(&data_dir),
            "this is in the node's data directory; name the app's directory"
        );
        let own = || {
            sanitize(&root.file_name().unwrap_or_default().to_string_lossy())
                .trim_matches(['.', '-'])
                .to_owned()
        };
        // With `--db`, `--name` applies to that file, not to the directory.
        let given = args.name.clone().filter(|_| args.db.is_empty());
        let may_share = given.is_some();
        let name = given.unwrap_or_else(own);
        name::check(&format!("{name}{}", name::CATALOG_SUFFIX)).context("name the directory with --name")?;
        ensure!(
            name.len() <= MAX_NAME_LEN,
            "give the directory a --name of at most {MAX_NAME_LEN} characters"
        );
        let excluded = args.db.iter().filter_map(|file| locate(file)).chain([data_dir.clone()]).collect();
        let (ignored, databases) = (Ignored::new(&args.ignore)?, Databases::new(&data_dir)?);
        let links = Mutex::default();
        let directory =
            AppDirectory { root, name, ignored, blocked: Mutex::default(), excluded, databases, links };
        if args.eject && !may_share {
            directory.check_name()?;
        }
        directory.reserve_name(may_share, !args.eject)?;
        Ok(directory)
    }

    /// Keeps two apps on one machine, whose directories are both called `data`, from sharing their databases by
    /// accident. `DIR/db/.NAME.dir-of` is a link to the directory that owns the name.
    fn reserve_name(&self, may_share: bool, records: bool) -> anyhow::Result<()> {
        let record = self.databases.directory().join(format!(".{}.dir-of", self.name));
        match record.canonicalize() {
            Ok(other) => ensure!(
                other == self.root || may_share,
                "the name {0} is already used by {1}. Give this directory another name with --name, on all machines. To \
                 share the databases instead, add --name {0}. Leave out --db, or --name applies to that file",
                self.name,
                other.display()
            ),
            Err(_) if !records => {}
            // The app runs even if the record can't be written.
            Err(_) => drop(remove_if_there(&record).and_then(|_| symlink(&self.root, &record))),
        }
        Ok(())
    }

    /// Refuses the default name if the directory has been used only under another one, whose catalog lists its databases.
    fn check_name(&self) -> anyhow::Result<()> {
        let mut names = Vec::new();
        for entry in self.databases.directory().read_dir()? {
            let record = entry?.path();
            if record.extension().is_some_and(|extension| extension == "dir-of")
                && record.canonicalize().is_ok_and(|owner| owner == self.root)
            {
                let stem = record.file_stem().unwrap_or_default().to_string_lossy();
                names.push(stem.trim_start_matches('.').to_owned());
            }
        }
        if let Some(other) = names.first().filter(|_| !names.contains(&self.name)) {
            bail!("this directory is replicated under another name: add --name {other}, and leave out --db");
        }
        Ok(())
    }

    fn catalog_name(&self) -> String {
        format!("{}{}", self.name, name::CATALOG_SUFFIX)
    }

    /// Opens the catalog at startup, and creates it if necessary.
    fn open_or_create_catalog(&self) -> anyhow::Result<Catalog> {
        let name = self.catalog_name();
        self.databases.connect(&name).and_then(Catalog::new).context(name)
    }

    /// Opens the catalog while the app runs. A new one would lack the paths that are in use.
    fn catalog(&self, claim: Option<u64>) -> anyhow::Result<Catalog> {
        let name = self.catalog_name();
        let Some(connection) =
            self.databases.with_claim(claim).connect_if_exists(&name).context(name.clone())?
        else {
            bail!(
                "its catalog, the database {name}, was dropped. Restore that, or restart quire run, which rebuilds it \
                 from the links"
            );
        };
        Catalog::new(connection).context(name)
    }

    /// Imports the existing databases, and creates the links that the catalog lists.
    pub(crate) fn prepare(&self, stop: &Stop) -> anyhow::Result<()> {
        let catalog = self.open_or_create_catalog()?;
        if !catalog.catch_up() {
            note!(
                "no leader: {} may lack the newest databases until a majority of nodes is up",
                self.root.display()
            );
        }
        let mut links = lock(&self.links);
        if let Err(why) = self.remove_interrupted_source(&catalog) {
            note!("ATTENTION: can't remove the link that an interrupted rename may have left: {why:#}");
        }
        let mut files = Vec::new();
        for entry in self.walk(&self.root) {
            let (path, is_link) = entry.map(|entry| (entry.path().to_owned(), entry.path_is_symlink()))?;
            match is_link.then(|| follow(&path)) {
                None if has_sqlite_header(&path) => files.push(path),
                Some(Ok(AppPath::Interrupted { link, .. })) if link == path => {
                    adopt::roll_back(&path)?;
                    files.push(path);
                }
                Some(Ok(AppPath::Replicated { link: Some(link), database })) if link == path => {
                    let name = self.adopt_link(&catalog, &path, &database, stop);
                    let name = name.with_context(|| path.display().to_string())?;
                    self.reserve(&database)?;
                    links.layout.extend(name.map(|name| (self.relative(&path).to_owned(), name)));
                }
                // The node's directory has moved, or was lost.
                Some(Err(_)) => {
                    if let Some(name) = database_name(&std::fs::read_link(&path)?)
                        && !catalog.has(name)?
                    {
                        self.check_not_lost(name).with_context(|| path.display().to_string())?;
                    }
                }
                _ => {}
            }
        }
        files.retain(|file| file.exists());
        for file in &files {
            let imported = self.import(&catalog, &self.databases, file, true, stop);
            imported.with_context(|| format!("{} (use --ignore to skip it)", file.display()))?;
        }
        match files.len() {
            0 => {}
            1 => note!("imported {0}; the original is kept as {0}{1}", files[0].display(), ORIGINAL_SUFFIX),
            count => note!(
                "imported {count} databases below {}; the originals are kept as *{}",
                self.root.display(),
                ORIGINAL_SUFFIX
            ),
        }
        let next = catalog.layout()?;
        let mut stale = links.layout.iter().filter(|(path, _)| !next.contains_key(*path));
        if let Some((path, name)) = stale.next() {
            let more =
                Some(stale.count()).filter(|more| *more > 0).map(|more| format!(", and {more} more links"));
            note!(
                "removed the link {} to the database {name}{}: the cluster has no database at that path",
                path.display(),
                more.unwrap_or_default()
            );
        }
        self.apply(&mut links.layout, next);
        links.reader = Some((catalog, None));
        Ok(())
    }

    /// A link to `SOURCE/NAME`, while the source of a rename may be a link to its import, the database `NAME`.
    fn rename_record(&self) -> PathBuf {
        self.databases.directory().join(format!(".{}.renaming", self.name))
    }

    /// Removes the link that a killed rename has left at its source, which may be outside the directory.
    fn remove_interrupted_source(&self, catalog: &Catalog) -> anyhow::Result<()> {
        let record = self.rename_record();
        if !record.is_symlink() {
            return Ok(());
        }
        // The write lock waits for a rename that another process is still running.
        catalog.write(|| {
            if let Ok(recorded) = std::fs::read_link(&record)
                && let Some(source) = recorded.parent()
                && self.databases.linked(source).is_some_and(|name| recorded.ends_with(name))
            {
                remove_if_there(source).with_context(|| source.display().to_string())?;
            }
            Ok(remove_if_there(&record).map(drop)?)
        })
    }

    /// Adopts a link found at startup, and returns its database's name; `None` if the link isn't this directory's.
    fn adopt_link(
        &self,
        catalog: &Catalog,
        link: &Path,
        database: &Path,
        stop: &Stop,
    ) -> anyhow::Result<Option<String>> {
        let name = self.databases.resume(link, database, stop)?;
        if catalog.has(&name)? {
            // If the database was dropped, the app will create it again.
            if !side_path(database).exists()
                && !is_guarded(database)
                && !self.databases.exists_in_cluster(database)?
            {
                self.databases.guard(database)?;
            }
            return Ok(Some(name));
        }
        if self.databases.exists_in_cluster(database)? {
            let path = self.relative(link);
            if self.has_prefix(&name) {
                self.record_unknown(catalog, &Layout::from([(path.to_owned(), name.clone())]))?;
                return Ok(Some(name));
            }
            // An earlier run with `--db` has created the link.
            let added = catalog.write(|| Ok(catalog.set(&name, Some(path))?));
            return added.map(|()| Some(name)).context("the cluster has another database at this path");
        }
        self.check_not_lost(&name).map(|()| None)
    }

    /// Whether a database was created in this directory, rather than adopted.
    fn has_prefix(&self, name: &str) -> bool {
        name.starts_with(&format!("{}.", self.name))
    }

    /// Refuses a link to a database that the cluster doesn't have, if the database's name has this directory's prefix.
    fn check_not_lost(&self, name: &str) -> anyhow::Result<()> {
        ensure!(
            !self.has_prefix(name),
            "the cluster has no database {name}: its data directory may have been lost. Restore it from the archive, or \
             join this node to its cluster. To begin with an empty database, remove this link"
        );
        Ok(())
    }

    /// Converts all databases back to ordinary files, also those that this machine has no link to yet.
    pub(crate) fn undo(&self, is_local: bool, stop: &Stop) -> anyhow::Result<()> {
        let catalog =
            self.databases.connect_if_exists(&self.catalog_name())?.map(Catalog::new).transpose()?;
        let mut listed = Vec::new();
        if let Some(catalog) = &catalog {
            while !is_local && !catalog.catch_up() {
                note!("{}", super::no_majority_to_eject());
                if let Some(why) = stop.reason() {
                    bail!(why);
                }
            }
            let (mut links, mut layout) = (self.links_at(&self.root), catalog.layout()?);
            // Links of `--db`, or of a directory with another name, aren't in the catalog.
            let is_listed = |name: &String| catalog.has(name).unwrap_or_default();
            if let Some((path, name)) =
                links.iter().find(|(path, name)| layout.contains_key(*path) && !is_listed(name))
            {
                let (path, catalog) = (path.display(), self.catalog_name());
                bail!(
                    "{path} links to the database {name}, but {catalog} has another one there; check --name"
                );
            }
            links.retain(|_, name| is_listed(name));
            layout.retain(|path, name| !self.databases.is_copy(&self.root.join(path), name));
            listed.extend(layout.keys().cloned());
            self.apply(&mut links, layout);
        }
        self.check_no_foreign_links()?;
        let mut links = self.links_at(&self.root);
        // The walk skips ignored paths, and those below a link to a directory.
        let with_database =
            |path: PathBuf| self.databases.linked(&self.root.join(&path)).map(|name| (path, name));
        links.extend(listed.into_iter().filter_map(with_database));
        let mut failures = 0;
        for path in links.keys().map(|path| self.root.join(path)) {
            if let Err(why) = self.databases.undo(&path, is_local, stop) {
                ensure!(stop.reason().is_none(), "{}: {why:#}", path.display());
                note!("{}: {why:#}", path.display());
                failures += 1;
            }
        }
        ensure!(failures == 0, "{failures} of {} databases were not ejected", links.len());
        if let Some(path) = lock(&self.blocked).first() {
            bail!(
                "{} was not ejected, as another file is in its place. If that was ejected earlier, keep it; otherwise \
                 move it away, and try again",
                path.display()
            );
        }
        if links.is_empty() {
            let name = self.catalog_name();
            ensure!(catalog.is_some(), "the cluster has no catalog {name}; check --data-dir and --name");
            note!("{} has no replicated databases; nothing to eject", self.root.display());
        }
        Ok(())
    }

    /// Refuses links into another data directory, whether or not that still exists.
    fn check_no_foreign_links(&self) -> anyhow::Result<()> {
        for entry in self.walk(&self.root).flatten().filter(DirEntry::path_is_symlink) {
            let path = entry.path();
            let database = match follow(path) {
                Ok(AppPath::Replicated { database, .. }) => Some(database),
                Ok(_) => None,
                Err(_) => std::fs::read_link(path).ok().filter(|target| database_name(target).is_some()),
            };
            let checked = database.map_or(Ok(()), |database| self.databases.check_same_node(&database));
            checked.with_context(|| path.display().to_string())?;
        }
        Ok(())
    }

    /// Starts a thread that applies other machines' catalog changes to the links, until the process exits.
    pub(crate) fn follow_catalog(self: Arc<Self>) {
        std::thread::spawn(move || {
            let mut failures = 0;
            loop {
                std::thread::sleep(POLL_INTERVAL);
                let result = self.refresh();
                match &result {
                    Err(why) if failures == MAX_SILENT_FAILURES => {
                        note!(
                            "ATTENTION: {} is no longer in sync with the cluster: {why:#}",
                            self.root.display()
                        );
                    }
                    Ok(()) if failures > MAX_SILENT_FAILURES => {
                        note!("{} is in sync with the cluster again", self.root.display())
                    }
                    _ => {}
                }
                failures = if result.is_ok() { 0 } else { failures.saturating_add(1) };
            }
        });
    }

    /// Updates the links if the catalog has changed.
    pub(crate) fn refresh(&self) -> anyhow::Result<()> {
        let links = &mut *lock(&self.links);
        // After an error, the next attempt connects again.
        let current = links.reader.take().filter(|(catalog, _)| catalog.is_current());
        let (catalog, applied) = current.map_or_else(|| anyhow::Ok((self.catalog(None)?, None)), Ok)?;
        let version = Some(catalog.version()?);
        if version != applied {
            let unknown = self.sync(&catalog, links)?;
            if !unknown.is_empty() {
                self.record_unknown(&catalog, &unknown)
                    .context("can't add this machine's links to the catalog")?;
                self.sync(&catalog, links)?;
            }
        }
        let is_blocked = |path: &PathBuf| {
            links
                .layout
                .get(path)
                .is_some_and(|name| self.set_link(&self.root.join(path), Some(name)).is_err())
        };
        lock(&self.blocked).retain(is_blocked);
        links.reader = Some((catalog, version));
        Ok(())
    }

    /// Changes the links to the catalog's. Keeps and returns those to databases that the catalog doesn't know.
    fn sync(&self, catalog: &Catalog, Links { layout, seen, .. }: &mut Links) -> anyhow::Result<Layout> {
        let (newest, mut previous, mut next, unknown) = catalog.read(|| {
            let (newest, changed) = catalog.changes(*seen)?;
            let (mut previous, mut next, mut unknown) = (Layout::new(), Layout::new(), Layout::new());
            if changed.is_none() {
                (previous, next) = (layout.clone(), catalog.layout()?);
            }
            for path in changed.into_iter().flatten() {
                previous.extend(layout.get(&path).map(|name| (path.clone(), name.clone())));
                next.extend(catalog.name_at(&path)?.map(|name| (path, name)));
            }
            for (path, name) in &previous {
                if next.get(path) != Some(name) && !catalog.has(name)? {
                    unknown.insert(path.clone(), name.clone());
                }
            }
            Ok((newest, previous, next, unknown))
        })?;
        next.extend(unknown.clone());
        previous.keys().for_each(|path| drop(layout.remove(path)));
        self.apply(&mut previous, next);
        layout.extend(previous);
        // Unknown links must be found again until they are recorded.
        *seen = newest.filter(|_| unknown.is_empty());
        Ok(unknown)
    }

    /// Adds links to a catalog that was replaced. A database whose path is taken there is recorded as deleted.
    fn record_unknown(&self, catalog: &Catalog, unknown: &Layout) -> anyhow::Result<()> {
        let displaced = catalog.write(|| {
            let mut displaced = Vec::new();
            for (path, name) in unknown {
                let has_row = catalog.has(name)?;
                if let Some(other) = catalog.name_at(path)?.filter(|other| other != name) {
                    displaced.push((path, name, other));
                    if !has_row {
                        catalog.set(name, None)?;
                        self.mark_deleted(catalog, name)?;
                    }
                } else if !has_row {
                    // Also if the cluster lacks the database, as an app can create it through the link.
                    catalog.set(name, Some(path))?;
                }
            }
            Ok(displaced)
        })?;
        for (path, name, other) in displaced {
            note!(
                "ATTENTION: the catalog {} was replaced, and now has the database {other} at {}. The previous content \
                 is kept as the database {name}, which apps can only read; to get it, run: quire backup FILE --db {name}",
                self.catalog_name(),
                path.display()
            );
        }
        Ok(())
    }

    /// Makes a database without a path read-only for apps. A name with the directory's prefix is never reused, so it
    /// needs no id, which would change in a restore. Any other name may be given to a new database.
    /// Returns false if such a database was dropped, so that there is nothing to mark.
    fn mark_deleted(&self, catalog: &Catalog, name: &str) -> anyhow::Result<bool> {
        if self.has_prefix(name) {
            catalog.mark_deleted(name, None)?;
            return Ok(true);
        }
        let database = self.databases.path(name);
        let identify = || SideFile::identify(&database).ok().flatten().map(|(id, _)| id);
        if identify().is_none() && !self.databases.exists_in_cluster(&database)? {
            return Ok(false);
        }
        let id = identify().with_context(|| format!("this node has no replica of {name} yet; try again"))?;
        catalog.mark_deleted(name, Some(id))?;
        Ok(true)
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
        for (relative, name) in changes {
            let path = self.root.join(relative);
            if self.covers(&path)
                && let Err(why) = self.set_link(&path, name.map(String::as_str))
            {
                note!("ATTENTION: {} is out of sync with the cluster: {why:#}", path.display());
                lock(&self.blocked).push(relative.clone());
            }
        }
        *layout = next;
    }

    /// Links a path to a database, or removes its link. Never replaces a file with content.
    fn set_link(&self, path: &Path, name: Option<&str>) -> anyhow::Result<()> {
        let linked_name = self.databases.linked(path);
        match name {
            _ if linked_name.as_deref() == name => Ok(()),
            None => Ok(remove_if_there(path).map(drop)?),
            Some(name) => {
                let database = self.databases.path(name);
                // The link dangles, as after the node's data directory has moved.
                let dangles = !path.exists()
                    && std::fs::read_link(path).is_ok_and(|to| to.file_name() == database.file_name());
                let is_free = match path.symlink_metadata() {
                    Ok(found) if found.is_dir() => std::fs::remove_dir(path).is_ok(),
                    Ok(found) => linked_name.is_some() || dangles || found.is_file() && found.len() == 0,
                    Err(_) => true,
                };
                ensure!(
                    is_free,
                    "another file occupies the path of the link to the database {name}; move it away, and restart quire run"
                );
                create_parents(path)?;
                adopt::set_journals_aside(path)?;
                adopt::link(&database, path)?;
                self.reserve(&database)
            }
        }
    }

    /// Gives a database that was opened without a statement its empty file, and keeps stock SQLite from using that path.
    fn reserve(&self, database: &Path) -> anyhow::Result<()> {
        // Asking the node needs a quorum.
        let has_guard = is_guarded(database);
        if has_guard && database.exists() {
            return Ok(());
        }
        if is_uncreated(database)
            && !reserve(database).unwrap_or(false)
            && is_uncreated(database)
            && !has_guard
        {
            self.databases.guard(database)?;
        }
        Ok(())
    }

    /// Adds a database to the catalog, without a path: other machines must not find it before it has its content.
    /// Returns the database's name. Must be called in a transaction.
    fn add(&self, catalog: &Catalog, path: &Path) -> anyhow::Result<String> {
        let base = base_name(&self.name, self.relative(path));
        let mut name = base.clone();
        for number in 2.. {
            let is_reserved = name.ends_with(name::FILES_SUFFIX);
            if !is_reserved
                && !catalog.has(&name)?
                && !self.databases.exists_in_cluster(&self.databases.path(&name))?
            {
                break;
            }
            name = format!("{base}.{number}");
        }
        catalog.set(&name, None)?;
        Ok(name)
    }

    /// Returns the name of the database at `path`. If there is none, assigns the path to the database that `new`
    /// returns.
    fn publish(
        &self,
        catalog: &Catalog,
        path: &Path,
        new: impl FnOnce() -> anyhow::Result<String>,
    ) -> anyhow::Result<String> {
        let path = self.relative(path);
        catalog.write(|| {
            let name = catalog.name_at(path)?.map_or_else(new, Ok)?;
            catalog.set(&name, Some(path))?;
            Ok(name)
        })
    }

    /// Replaces a file with a link to a database that has its content.
    fn import(
        &self,
        catalog: &Catalog,
        databases: &Databases,
        file: &Path,
        keeps_original: bool,
        stop: &Stop,
    ) -> anyhow::Result<()> {
        ImportSource::with(file, |source| {
            let existing_name = catalog.name_at(self.relative(file))?;
            let own = existing_name.map_or_else(|| catalog.write(|| self.add(catalog, file)), Ok)?;
            databases.copy_into(source, file, &own, stop)?;
            let name = self.publish(catalog, file, || Ok(own.clone()))?;
            // Another machine has published this path first, perhaps with the same file.
            if name != own {
                databases.copy_into(source, file, &name, stop)?;
            }
            databases.replace(source, file, &name, keeps_original)
        })
    }

    fn relative<'a>(&self, path: &'a Path) -> &'a Path {
        path.strip_prefix(&self.root).unwrap_or(path)
    }

    /// The managed entries at and below a path. Links aren't followed.
    fn walk(&self, path: &Path) -> impl Iterator<Item = walkdir::Result<DirEntry>> {
        let is_wanted = |entry: &DirEntry| {
            let path = entry.path();
            path == self.root
                || self.covers(path)
                    && !(entry.file_type().is_dir() && path.join(quire_vfs::gate::MARKER).is_file())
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
        // Another thread or machine may have replicated the file already.
        if self.databases.linked(path).is_some() {
            return Ok(());
        }
        let has_content = path.metadata().is_ok_and(|found| found.len() > 0);
        ensure!(!has_content || has_sqlite_header(path), "{}; use --ignore to skip it", NOT_A_DATABASE);
        let (catalog, databases) = (self.catalog(claim)?, self.databases.with_claim(claim));
        if has_content {
            self.import(&catalog, &databases, path, false, &Stop::after(IMPORT_TIMEOUT))?;
        } else {
            let name = self.publish(&catalog, path, || self.add(&catalog, path))?;
            self.set_link(path, Some(&name))?;
        }
        self.sync(&catalog, &mut links).map(drop)
    }

    /// Runs an operation at these paths. If it renames an ordinary database over a replicated one, the content is
    /// imported first, so that all machines have either the old or the new database at any time.
    ///
    /// What is renamed is a link to the import, so the target is never an ordinary file. Until the catalog has
    /// committed, the file is kept beside the target, where the next start finds it as the original of an import.
    fn run_change(
        &self,
        paths: &[PathBuf],
        claim: Option<u64>,
        operation: &mut dyn FnMut() -> io::Result<()>,
    ) -> anyhow::Result<io::Result<()>> {
        let (catalog, links) = (self.catalog(claim)?, &mut *lock(&self.links));
        let (from, to) = match paths {
            [from, to] if has_sqlite_header(from) && self.covers(to) => (from, to),
            _ => return self.run_and_record(&catalog, links, paths, operation),
        };
        ImportSource::with(from, |source| {
            let (databases, name) =
                (self.databases.with_claim(claim), catalog.write(|| self.add(&catalog, to))?);
            databases.copy_into(source, from, &name, &Stop::after(IMPORT_TIMEOUT))?;
            let (mut kept, mut is_kept) = (beside(to, IMPORT_SUFFIX), false);
            if kept == *from {
                kept = beside(&kept, ".1");
            }
            let record = self.rename_record();
            let result = self.run_and_record(&catalog, links, paths, &mut || {
                if !is_kept {
                    remove_if_there(&kept)?;
                    std::fs::hard_link(from, &kept)?;
                    is_kept = true;
                    // The rename runs even if the record can't be written.
                    let _ = remove_if_there(&record).and_then(|_| symlink(from.join(&name), &record));
                    // The source's name may be too long for a suffix.
                    adopt::link_via(&databases.path(&name), from, to).map_err(io::Error::other)?;
                }
                operation()
            });
            if is_kept {
                if !matches!(result, Ok(Ok(()))) {
                    std::fs::rename(&kept, from).with_context(|| kept.display().to_string())?;
                }
                remove_if_there(&kept)?;
                if std::fs::read_link(&record).is_ok_and(|recorded| recorded.ends_with(&name)) {
                    let _ = remove_if_there(&record);
                }
            }
            result
        })
    }

    /// Runs an operation, and records what it has done to the links at these paths.
    fn run_and_record(
        &self,
        catalog: &Catalog,
        links: &mut Links,
        paths: &[PathBuf],
        operation: &mut dyn FnMut() -> io::Result<()>,
    ) -> anyhow::Result<io::Result<()>> {
        let (mut deleted, mut has_run, mut has_exchanged) = (Layout::new(), false, false);
        let is_affected = |path: &Path| paths.iter().any(|changed| self.root.join(path).starts_with(changed));
        let recorded = catalog.write(|| {
            self.sync(catalog, links)?;
            if let Err(error) = operation() {
                return Ok(Err(error));
            }
            (has_run, has_exchanged) = (true, paths.iter().all(|path| path.symlink_metadata().is_ok()));
            for changed in paths {
                // The paths below a directory follow it in the map.
                let first =
                    if self.root.starts_with(changed) { Path::new("") } else { self.relative(changed) };
                let below = links.layout.range(first.to_owned()..).take_while(|(path, _)| is_affected(path));
                deleted.extend(below.map(|(path, name)| (path.clone(), name.clone())));
            }
            for (path, name) in &deleted {
                links.layout.remove(path);
                catalog.set(name, None)?;
            }
            for (path, name) in paths.iter().flat_map(|path| self.links_at(path)) {
                // Copying a link doesn't change the database's path in the catalog.
                if !catalog.has_path(&name)? {
                    catalog.set(&name, Some(&path))?;
                    links.layout.insert(path, name);
                }
            }
            for (path, name) in std::mem::take(&mut deleted) {
                if !catalog.has_path(&name)? && self.mark_deleted(catalog, &name)? {
                    deleted.insert(path, name);
                }
            }
            Ok(Ok(()))
        });
        // The change isn't known to be committed. Undo the rename, which also moves a directory's other files back.
        if let (Err(_), [from, to], true) = (&recorded, paths, has_run) {
            if has_exchanged {
                let _ = operation();
            } else if from.symlink_metadata().is_err() {
                let _ = std::fs::rename(to, from);
            }
            links.layout.retain(|path, _| !is_affected(path));
            links.layout.extend(paths.iter().flat_map(|path| self.links_at(path)));
        }
        // The log lacks what a failed change has done to the links.
        links.seen = links.seen.filter(|_| recorded.is_ok());
        self.sync(catalog, links)?;
        for (path, name) in deleted.iter().filter(|_| recorded.is_ok()) {
            note!(
                "{} was deleted, replaced or moved out. Its content is kept as the database {name}, which apps can only read; if you don't need it, run: \
                 quire db drop {name} --force",
                path.display()
            );
        }
        recorded
    }
}

impl ManagedDirectory for AppDirectory {
    fn root(&self) -> &Path {
        &self.root
    }

    fn covers(&self, path: &Path) -> bool {
        path.starts_with(&self.root)
            && !self.excluded.iter().any(|excluded| path.starts_with(excluded))
            && !adopt::is_own_file(path)
            && !self.ignored.matches(&self.root, path)
    }

    fn replicate(&self, path: &Path, claim: Option<u64>) -> Result<(), DirectoryError> {
        self.replicate_file(path, claim).map_err(|why| format!("{why:#}").into())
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
    ) -> Result<io::Result<()>, DirectoryError> {
        self.run_change(paths, claim, operation).map_err(|why| format!("{why:#}").into())
    }

    fn is_database(&self, path: &Path) -> bool {
        self.databases.linked(path).is_some() || path.parent() == Some(self.databases.directory())
    }
}

/// The database's name, if a link's target has the form of a replicated database's path.
fn database_name(target: &Path) -> Option<&str> {
    target.file_stem()?.to_str().filter(|name| target.ends_with(format!("db/{name}.db")))
}

/// Creates the missing directories above a path, each with the owner and the mode of its own parent: the app may be
/// another user.
fn create_parents(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent().filter(|parent| !parent.exists()) else { return Ok(()) };
    create_parents(parent)?;
    let template = parent.parent().unwrap_or(parent).metadata()?;
    std::fs::create_dir_all(parent)?;
    // Only root may change the owner; otherwise the app runs as this user anyway.
    let _ = chown(parent, Some(template.uid()), Some(template.gid()));
    std::fs::set_permissions(parent, template.permissions())
}

/// The preferred name for a new database: `data.users-ann` for `users/ann.db` in `data`.
fn base_name(directory: &str, path: &Path) -> String {
    let mut name =
        format!("{directory}.{}", sanitize(&path.with_extension("").to_string_lossy()).replace('.', "-"));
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
