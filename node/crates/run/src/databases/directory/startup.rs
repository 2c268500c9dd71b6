//! Before the app starts: imports the databases that the directory has, and adopts its links.

use super::catalog::{Catalog, Layout};
use super::{AppDirectory, FileOrigin, database_name};
use crate::databases::import;
use crate::databases::import::roll_back;
use anyhow::{Context as _, ensure};
use quire_node_engine::db::storage::creation::is_guarded;
use quire_node_engine::db::storage::side_file::side_path;
use quire_node_load::Stop;
use quire_node_local::note;
use quire_node_local::paths::{AppPath, follow};
use quire_node_util::escape::line;
use quire_node_util::files::{exists, may_exist};
use quire_node_util::header::has_sqlite_header;
use quire_node_util::lock::lock;
use quire_node_util::user_files::ORIGINAL_SUFFIX;
use std::io::ErrorKind;
use std::path::Path;

impl AppDirectory {
    /// Imports the existing databases, and creates the links that the catalog lists.
    pub(crate) fn prepare(&self, origin: &dyn FileOrigin, stop: &Stop) -> anyhow::Result<()> {
        let catalog = self.open_or_create_catalog()?;
        if !catalog.catch_up() {
            note!(
                "no leader: {} may lack the newest databases until a majority of nodes is up",
                self.root.display()
            );
        }
        let mut links = lock(&self.links);
        self.settle_interrupted_rename(&catalog);
        let (mut files, listed) = (Vec::new(), catalog.layout()?);
        let mut found = Vec::new();
        for entry in self.walk(&self.root) {
            let (path, is_link) = match entry {
                Err(why) if why.io_error().is_some_and(|it| it.kind() == ErrorKind::PermissionDenied) => {
                    note!(
                        "warning: databases in an unreadable directory aren't imported; fix it, or use --ignore: {}",
                        line(&why.to_string())
                    );
                    continue;
                }
                entry => entry.map(|entry| (entry.path().to_owned(), entry.path_is_symlink()))?,
            };
            match is_link.then(|| follow(&path)) {
                None if has_sqlite_header(&path) => found.push(path),
                Some(Ok(AppPath::Interrupted { link, .. })) if link == path => {
                    roll_back(&path)?;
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
        for path in found {
            let is_left_to_files = if listed.contains_key(self.relative(&path)) {
                // It has become a database meanwhile, and its link follows once the copy is gone.
                origin.is_copy(&path)?
            } else {
                // After this machine's first import, it may be an upload. It is imported if SQLite opens it to write.
                self.is_below_files(&path) && !links.layout.is_empty() || origin.is_replicated(&path)?
            };
            if !is_left_to_files {
                files.push(path);
            }
        }
        files.retain(|file| may_exist(file));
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

    /// Adopts a link found at startup, and returns its database's name; `None` if the link isn't this directory's.
    fn adopt_link(
        &self,
        catalog: &Catalog,
        link: &Path,
        database: &Path,
        stop: &Stop,
    ) -> anyhow::Result<Option<String>> {
        let name = import::resume(&self.databases, link, database, stop)?;
        if catalog.has(&name)? {
            // If the database was dropped, the app will create it again.
            if !exists(&side_path(database))?
                && !is_guarded(database)
                && !self.databases.exists_in_cluster(database)?
            {
                import::guard(&self.databases, database)?;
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

    /// Refuses a link to a database that the cluster doesn't have, if the database's name has this directory's prefix.
    fn check_not_lost(&self, name: &str) -> anyhow::Result<()> {
        ensure!(
            !self.has_prefix(name),
            "the cluster has no database {name}: its data directory may have been lost. Restore it from the archive, or \
             join this node to its cluster. To begin with an empty database, remove this link"
        );
        Ok(())
    }
}
