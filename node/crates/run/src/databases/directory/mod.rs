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

mod catalog;
mod changes;
mod eject;
mod startup;
mod sync;

use super::source::{self, ImportSource};
use crate::config::RunConfig;
use crate::databases::import;
use anyhow::{Context as _, bail, ensure};
use catalog::{Catalog, ChangeId, Layout};
use quire_node_load::Stop;
use quire_node_local::databases::Databases;
use quire_node_local::ignore::Ignored;
use quire_node_local::note;
use quire_node_local::paths::{LinkTarget, RecordedPath, eject_records, is_own_file, locate, sanitize};
use quire_node_supervisor::{DirectoryError, ManagedDirectory};
use quire_node_util::{files, name, user_files};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;
use walkdir::{DirEntry, WalkDir};

/// How often the catalog is polled for changes made by other machines.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum length of a directory's name, which is the prefix of its databases' names.
const MAX_NAME_LEN: usize = 32;
/// Characters reserved at the end of a database's name for a number that makes it unique.
const NUMBER_LEN: usize = 8;

/// What `--files` knows of a file that is found at a start.
pub(crate) trait FileOrigin {
    /// Whether it may be one of the app's replicated files, such as an upload.
    fn is_replicated(&self, path: &Path) -> anyhow::Result<bool>;
    /// Whether it is a standby's copy of such a file, which `--files` keeps current.
    fn is_copy(&self, path: &Path) -> anyhow::Result<bool>;
}

pub(crate) struct AppDirectory {
    root: PathBuf,
    name: String,
    ignored: Ignored,
    /// The relative paths whose links couldn't be set. `--files` may remove what is in their way.
    blocked: Mutex<Vec<PathBuf>>,
    /// Paths below the root that are not managed: the node's directory, and the files of `--db`.
    excluded: Vec<PathBuf>,
    /// The directories of `--files`.
    files: Vec<PathBuf>,
    databases: Databases,
    links: Mutex<Links>,
}

/// The links on this machine. The mutex around this struct serializes changes to them.
#[derive(Default)]
struct Links {
    /// The directory that they were found in.
    root: Option<std::fs::Metadata>,
    layout: Layout,
    /// The catalog's last change that `layout` reflects, if that is known.
    seen: Option<ChangeId>,
    /// A connection that reads the catalog, and the catalog version that `layout` reflects.
    reader: Option<(Catalog, Option<i64>)>,
}

/// The name of `--dir` in the cluster. `root` is its canonical path.
pub(crate) fn directory_name(root: &Path, args: &RunConfig) -> anyhow::Result<String> {
    let own = || {
        sanitize(&root.file_name().unwrap_or_default().to_string_lossy()).trim_matches(['.', '-']).to_owned()
    };
    // With `--db`, `--name` applies to that file, not to the directory.
    let given = args.name.clone().filter(|_| args.db.is_empty());
    let name = given.unwrap_or_else(own);
    name::check(&format!("{name}{}", name::CATALOG_SUFFIX)).context("name the directory with --name")?;
    ensure!(name.len() <= MAX_NAME_LEN, "give the directory a --name of at most {MAX_NAME_LEN} characters");
    Ok(name)
}

/// Whether `--dir` has a database that isn't imported yet, and isn't empty. The node needn't run.
pub(crate) fn has_data(args: &RunConfig, data_dir: &Path) -> anyhow::Result<bool> {
    let Some(root) = &args.dir else { return Ok(false) };
    let (root, data_dir, ignored) =
        (root.canonicalize()?, data_dir.canonicalize()?, Ignored::new(&args.ignore)?);
    let is_covered = |entry: &DirEntry| {
        let path = entry.path();
        path != data_dir && !is_own_file(path) && !ignored.matches(&root, path)
    };
    let mut entries = WalkDir::new(&root).into_iter().filter_entry(is_covered).flatten();
    Ok(entries.any(|entry| source::has_data(entry.path())))
}

impl AppDirectory {
    pub(crate) fn new(root: &Path, args: &RunConfig, data_dir: &Path) -> anyhow::Result<AppDirectory> {
        std::fs::create_dir_all(root)?;
        let (root, data_dir) = (root.canonicalize()?, data_dir.canonicalize()?);
        ensure!(
            !root.starts_with(&data_dir),
            "this is in the node's data directory; name the app's directory"
        );
        let name = directory_name(&root, args)?;
        let may_share = args.name.is_some() && args.db.is_empty();
        let excluded = args.db.iter().filter_map(|file| locate(file)).chain([data_dir.clone()]).collect();
        let (ignored, databases) = (Ignored::new(&args.ignore)?, Databases::new(&data_dir)?);
        let files = args.files.iter().map(|directory| directory.canonicalize()).collect::<io::Result<_>>()?;
        let (links, blocked) =
            (Links { root: Some(root.metadata()?), ..Links::default() }.into(), Mutex::default());
        let directory = AppDirectory { root, name, ignored, blocked, excluded, files, databases, links };
        if args.eject && !may_share {
            directory.check_name()?;
        }
        directory.reserve_name(may_share, args)?;
        Ok(directory)
    }

    /// Keeps two apps on one machine, whose directories are both called `data`, from sharing their databases by
    /// accident. `DIR/db/.NAME.dir-of` is a link to the directory that owns the name.
    fn reserve_name(&self, may_share: bool, args: &RunConfig) -> anyhow::Result<()> {
        let (record, name) = (self.name_record(), &self.catalog_name());
        let catalog = LinkTarget {
            directory: self.databases.directory(),
            name,
            file: &self.root,
            app: args.given_name(),
        };
        let has_links = || self.links_at(&self.root).values().any(|name| self.has_prefix(name));
        let has_left = |other: &RecordedPath| {
            other.unverified.is_some()
                && !files::may_exist(&catalog.database())
                && eject_records(catalog.directory, &other.path).is_ok_and(|records| !records.is_empty())
        };
        match RecordedPath::directory(&record)?.filter(|other| !has_left(other)) {
            Some(other) if other.path == self.root || may_share => {}
            // This directory may have taken the place of the unreadable one.
            Some(other) if other.unverified.is_some() && (catalog.has_used()? || has_links()) => note!(
                "{} shares its databases with {other}. If that is on purpose, add --name {}",
                self.root.display(),
                self.name
            ),
            Some(other) => bail!(
                "the name {0} is already used by {other}. Give this directory another name with --name, on all machines. To \
                 share the databases instead, add --name {0}. Leave out --db, or --name applies to that file",
                self.name
            ),
            None if args.eject => {}
            // The app runs even if the record can't be written.
            None => drop(user_files::link(&self.root, &record)),
        }
        catalog.record_app();
        Ok(())
    }

    fn name_record(&self) -> PathBuf {
        self.databases.directory().join(format!(".{}.dir-of", self.name))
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

    /// Whether a database was created in this directory, rather than adopted.
    fn has_prefix(&self, name: &str) -> bool {
        name.starts_with(&format!("{}.", self.name))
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
            import::copy_into(databases, source, file, &own, stop)?;
            let name = self.publish(catalog, file, || Ok(own.clone()))?;
            // Another machine has published this path first, perhaps with the same file.
            if name != own {
                import::copy_into(databases, source, file, &name, stop)?;
            }
            import::replace(databases, source, file, &name, keeps_original)
        })
    }

    fn is_below_files(&self, path: &Path) -> bool {
        self.files.iter().any(|directory| path.starts_with(directory))
    }

    fn relative<'a>(&self, path: &'a Path) -> &'a Path {
        path.strip_prefix(&self.root).unwrap_or(path)
    }

    /// The managed entries at and below a path, and an error for each unreadable directory. Links aren't followed.
    fn walk(&self, path: &Path) -> impl Iterator<Item = walkdir::Result<DirEntry>> {
        let is_wanted = |entry: &DirEntry| {
            let path = entry.path();
            path == self.root
                || self.covers(path)
                    && !(entry.file_type().is_dir() && path.join(quire_vfs::gate::MARKER).is_file())
        };
        // The app may delete files meanwhile, and `lost+found` is root's.
        let is_absent = |error: &walkdir::Error| {
            error.io_error().is_some_and(files::is_absent)
                || error.path().is_some_and(|path| path.ends_with("lost+found"))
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
}

impl ManagedDirectory for AppDirectory {
    fn root(&self) -> &Path {
        &self.root
    }

    fn covers(&self, path: &Path) -> bool {
        path.starts_with(&self.root)
            && !self.excluded.iter().any(|excluded| path.starts_with(excluded))
            && !is_own_file(path)
            && !self.ignored.matches(&self.root, path)
    }

    fn replicate(&self, path: &Path, claim: Option<u64>) -> Result<(), DirectoryError> {
        self.replicate_file(path, claim).map_err(|why| format!("{why:#}").into())
    }

    fn is_affected_by(&self, paths: &[PathBuf]) -> bool {
        let has_links = |path: &PathBuf| {
            let mut entries = WalkDir::new(path).follow_root_links(false).into_iter();
            entries.any(|entry| match entry {
                Ok(entry) => entry.path_is_symlink() && self.databases.linked(entry.path()).is_some(),
                Err(error) => !error.io_error().is_some_and(files::is_absent),
            })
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
