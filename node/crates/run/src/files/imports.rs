//! Keeps a command that starts from importing a standby's copy of a file as a database. The app may still be changing the
//! original, on another machine.

use super::replica::is_last_owner;
use super::root::Root;
use super::rules::Rules;
use super::table::FileTable;
use crate::config::RunConfig;
use crate::databases::Databases;
use crate::databases::directory::FileOrigin;
use anyhow::ensure;
use quire_node_util::name::FILES_SUFFIX;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) struct ImportGuard<'a> {
    pub args: &'a RunConfig,
    pub app: &'a str,
    pub data_dir: &'a Path,
    pub databases: &'a Databases,
}

/// A directory of `--files` that another machine has changed last.
struct FollowedDirectory {
    root: Root,
    table: FileTable,
}

impl ImportGuard<'_> {
    fn database(&self) -> String {
        format!("{}{FILES_SUFFIX}", self.app)
    }

    /// The innermost `--files` directory above a canonical path, if the cluster has the app's files.
    fn directory(&self, path: &Path) -> Option<&PathBuf> {
        let above = self.args.files.iter().filter_map(|given| Some((given.canonicalize().ok()?, given)));
        let innermost = above.filter(|(top, _)| path.starts_with(top)).max()?;
        self.databases.path(&self.database()).exists().then_some(innermost.1)
    }

    fn followed(&self, path: &Path) -> anyhow::Result<Option<FollowedDirectory>> {
        let Some(directory) = self.directory(path) else { return Ok(None) };
        let connection = self.databases.connect_if_exists(&self.database())?;
        let Some(table) = connection.map_or(Ok(None), |it| FileTable::new(it, false))? else {
            return Ok(None);
        };
        let RunConfig { files, ignore, archive, .. } = self.args;
        let rules = Arc::new(Rules::new(files, ignore, archive.as_ref(), self.data_dir)?);
        let root = Root::open(super::label(directory, self.app), directory, rules)?;
        let follows = table.owners()?.get(&root.label).is_some_and(|owner| !is_last_owner(&root, owner));
        Ok(follows.then_some(FollowedDirectory { root, table }))
    }

    /// Fails if the file of a `--db` is such a copy.
    pub(crate) fn check(&self, file: &Path) -> anyhow::Result<()> {
        let Ok(path) = file.canonicalize() else { return Ok(()) };
        let Some(FollowedDirectory { root, table }) = self.followed(&path)? else { return Ok(()) };
        ensure!(
            !table.files(&root.label)?.contains_key(path.strip_prefix(&root.path)?),
            "--files replicates this file, and this copy may be outdated. Run the app without this --db, stop it on all \
             machines, the active one last, and add --db there first"
        );
        Ok(())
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
