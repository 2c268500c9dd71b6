//! Makes this machine's links follow the catalog.

use super::catalog::{Catalog, Layout};
use super::{AppDirectory, Links, POLL_INTERVAL};
use crate::databases::import;
use crate::databases::import::link;
use anyhow::{Context as _, ensure};
use quire_node_core::faults::FaultCause;
use quire_node_engine::db::storage::creation::is_guarded;
use quire_node_engine::db::storage::side_file::SideFile;
use quire_node_local::inode::identity;
use quire_node_local::{faults, note};
use quire_node_supervisor::ManagedDirectory;
use quire_node_util::files::may_exist;
use quire_node_util::lock::lock;
use quire_node_util::user_files;
use quire_vfs::shim::vfs::{OpenRequest, is_uncreated, reserve};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// How many consecutive polls may fail without a warning, as the node may only be restarting.
const MAX_SILENT_FAILURES: u32 = 50;

impl AppDirectory {
    /// Starts a thread that applies other machines' catalog changes to the links, until the process exits.
    pub(crate) fn follow_catalog(self: Arc<Self>) {
        std::thread::spawn(move || {
            let (mut failures, mut blocked_polls, mut _fault) = (0, 0_u32, None);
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
                let blocked = lock(&self.blocked).first().map(|path| self.root.join(path));
                blocked_polls = if blocked.is_none() { 0 } else { blocked_polls.saturating_add(1) };
                let problem = match (result, blocked) {
                    (Err(why), _) if failures > MAX_SILENT_FAILURES => Some((
                        format!("{} is out of sync with the cluster: {why:#}", self.root.display()),
                        faults::SEE_OUTPUT,
                    )),
                    (_, Some(path)) if blocked_polls > MAX_SILENT_FAILURES => Some((
                        format!("{} can't be linked to its replicated database", path.display()),
                        "If another file is there, move that away",
                    )),
                    _ => None,
                };
                _fault = problem
                    .map(|(problem, remedy)| faults::raise(FaultCause::DirectoryOutOfSync, &problem, remedy));
            }
        });
    }

    /// Has the next refresh start over if the directory was replaced, or mounted over.
    pub(crate) fn rescan_if_replaced(&self) {
        let (mut links, Ok(root)) = (lock(&self.links), self.root.metadata()) else { return };
        if links.root.as_ref().is_some_and(|old| identity(old, ' ') != identity(&root, ' ')) {
            let mut layout = self.links_at(&self.root);
            layout.retain(|path, name| self.has_prefix(name) || links.layout.get(path) == Some(name));
            *links = Links { root: Some(root), layout, ..Links::default() };
        }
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
    pub(super) fn sync(
        &self,
        catalog: &Catalog,
        Links { layout, seen, .. }: &mut Links,
    ) -> anyhow::Result<Layout> {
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
    pub(super) fn record_unknown(&self, catalog: &Catalog, unknown: &Layout) -> anyhow::Result<()> {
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
    pub(super) fn mark_deleted(&self, catalog: &Catalog, name: &str) -> anyhow::Result<bool> {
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
    pub(super) fn apply(&self, layout: &mut Layout, next: Layout) {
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
                // `--files` is about to remove its copy of a file that has been imported.
                if !(self.is_below_files(&path) && path.is_file() && !path.is_symlink()) {
                    note!("ATTENTION: {} is out of sync with the cluster: {why:#}", path.display());
                }
                lock(&self.blocked).push(relative.clone());
            }
        }
        *layout = next;
    }

    /// Links a path to a database, or removes its link. Never replaces a file with content.
    pub(super) fn set_link(&self, path: &Path, name: Option<&str>) -> anyhow::Result<()> {
        let linked_name = self.databases.linked(path);
        match name {
            _ if linked_name.as_deref() == name => Ok(()),
            None => Ok(user_files::remove(path)?),
            Some(name) => {
                let database = self.databases.path(name);
                // The link dangles, as after the node's data directory has moved.
                let dangles = !may_exist(path)
                    && std::fs::read_link(path).is_ok_and(|to| to.file_name() == database.file_name());
                let is_free = match user_files::find(path)? {
                    Some(found) if found.is_dir() => user_files::remove_directory(path).is_ok(),
                    Some(found) => linked_name.is_some() || dangles || found.is_file() && found.len() == 0,
                    None => true,
                };
                ensure!(
                    is_free,
                    "another file occupies the path of the link to the database {name}; move it away, and restart quire run"
                );
                user_files::create_parents(path)?;
                user_files::clear_journals(path)?;
                link(&database, path)?;
                self.reserve(&database)
            }
        }
    }

    /// Gives a database that was opened without a statement its empty file, and keeps stock SQLite from using that path.
    pub(super) fn reserve(&self, database: &Path) -> anyhow::Result<()> {
        // Asking the node needs a quorum.
        let has_guard = is_guarded(database);
        if has_guard && database.exists() {
            return Ok(());
        }
        if is_uncreated(database)
            && !reserve(&OpenRequest::of(database)).unwrap_or(false)
            && is_uncreated(database)
            && !has_guard
        {
            import::guard(&self.databases, database)?;
        }
        Ok(())
    }
}
