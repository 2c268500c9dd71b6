//! What a command may import at its start. A new app's import of files belongs to a machine that has them. And a standby's
//! copy of a file doesn't become a database: the app may still be changing the original.

use super::replica::{Replica, is_last_owner};
use super::root::Root;
use super::rules::Rules;
use super::table::FileTable;
use crate::config::RunConfig;
use crate::databases::Databases;
use crate::databases::directory::FileOrigin;
use anyhow::Context as _;
use quire_node_util::files::exists;
use quire_node_util::name::{self, FILES_SUFFIX};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use walkdir::{DirEntry, WalkDir};

/// How long a machine without files waits for one that has them to reserve the first import. Commands that have waited for
/// a new cluster's quorum all go on at the same moment, whichever was started first.
const RESERVATION_DELAY: Duration = Duration::from_secs(2);

pub(crate) struct ImportGuard<'a> {
    args: &'a RunConfig,
    app: &'a str,
    data_dir: &'a Path,
    databases: Databases,
    /// Whether the cluster may have completed the first import of the app's files.
    is_imported: bool,
}

/// A directory of `--files` that another machine has changed last.
struct FollowedDirectory {
    root: Root,
    table: FileTable,
}

impl<'a> ImportGuard<'a> {
    pub(crate) fn new(args: &'a RunConfig, app: &'a str, data_dir: &'a Path) -> anyhow::Result<Self> {
        let databases = Databases::new(data_dir)?;
        let mut guard = ImportGuard { args, app, data_dir, databases, is_imported: false };
        if !args.files.is_empty() && exists(&guard.databases.path(&guard.database()))? {
            let owners = guard.table().and_then(|table| table.map_or(Ok(HashMap::new()), |it| it.owners()));
            guard.is_imported = owners.map_or(true, |owners| owners.values().any(|it| it.is_complete));
        }
        Ok(guard)
    }

    /// If the cluster has no files of the app, reserves their import, as that of the databases may take long.
    pub(crate) fn reserve(&self) -> anyhow::Result<()> {
        if self.args.files.is_empty() || exists(&self.databases.path(&self.database()))? {
            return Ok(());
        }
        name::check(&self.database()).context("name the app with --single=NAME")?;
        let roots = super::open_roots(self.args, self.app, &self.rules()?)?;
        let mut replica = Replica::new(self.database(), self.databases.clone(), roots, Arc::default());
        let has_files = |root: &Root| {
            let is_stored = |entry: &DirEntry| {
                entry.path().strip_prefix(&root.path).is_ok_and(|name| root.exclusion(name).is_none())
            };
            WalkDir::new(&root.path)
                .into_iter()
                .filter_entry(is_stored)
                .flatten()
                .any(|it| it.file_type().is_file())
        };
        if !replica.roots.iter().any(has_files) {
            std::thread::sleep(RESERVATION_DELAY);
            return Ok(());
        }
        replica.reserve_import().context("--files")
    }

    fn database(&self) -> String {
        format!("{}{FILES_SUFFIX}", self.app)
    }

    fn rules(&self) -> anyhow::Result<Arc<Rules>> {
        Rules::from_args(self.args, self.data_dir).map(Arc::new)
    }

    fn table(&self) -> anyhow::Result<Option<FileTable>> {
        self.databases.connect_if_exists(&self.database())?.map_or(Ok(None), |it| FileTable::new(it, false))
    }

    /// The innermost `--files` directory above a canonical path, if the cluster has the app's files.
    fn directory(&self, path: &Path) -> Option<&PathBuf> {
        let above = self.args.files.iter().filter_map(|given| Some((given.canonicalize().ok()?, given)));
        let innermost = above.filter(|(top, _)| path.starts_with(top)).max()?;
        self.is_imported.then_some(innermost.1)
    }

    fn followed(&self, path: &Path) -> anyhow::Result<Option<FollowedDirectory>> {
        let Some(directory) = self.directory(path) else { return Ok(None) };
        let Some(table) = self.table()? else { return Ok(None) };
        let root = Root::open(self.app, super::label(directory, self.app), directory, self.rules()?)?;
        let follows = table.owners()?.get(&root.label).is_some_and(|owner| !is_last_owner(&root, owner));
        Ok(follows.then_some(FollowedDirectory { root, table }))
    }

    /// Says if the file of a `--db` is such a copy. The standby removes it once the original has been imported.
    pub(crate) fn obstacle(&self) -> anyhow::Result<Option<String>> {
        for path in self.args.db.iter().filter_map(|file| file.canonicalize().ok()) {
            let Some(FollowedDirectory { root, table }) = self.followed(&path)? else { continue };
            let name = path.strip_prefix(&root.path)?;
            if root.index.get(name).is_some()
                || table.files(&root.label)?.get(name).is_some_and(|file| file.attributes.is_regular())
            {
                return Ok(Some(format!(
                    "{} is a copy by --files, which may be outdated. Start the app with this --db where it ran last",
                    path.display()
                )));
            }
        }
        Ok(None)
    }
}

impl FileOrigin for ImportGuard<'_> {
    fn is_replicated(&self, path: &Path) -> bool {
        self.directory(path).is_some()
    }

    fn is_copy(&self, path: &Path) -> anyhow::Result<bool> {
        Ok(self.followed(path)?.is_some())
    }
}
