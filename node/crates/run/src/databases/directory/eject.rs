//! Replaces all links below the directory with ordinary files.

use super::catalog::{Catalog, Layout};
use super::{AppDirectory, database_name};
use crate::databases::eject::Eject;
use crate::databases::{eject, no_majority_to_eject};
use anyhow::{Context as _, bail, ensure};
use quire_node_local::note;
use quire_node_local::paths::{AppPath, follow};
use quire_node_util::escape::line;
use quire_node_util::lock::lock;
use std::collections::BTreeSet;
use std::path::PathBuf;
use walkdir::DirEntry;

impl AppDirectory {
    /// Converts all databases back to ordinary files, also those that this machine has no link to yet.
    pub(crate) fn eject(&self, how: Eject<'_>) -> anyhow::Result<()> {
        let Eject { is_local, stop, .. } = how;
        let catalog =
            self.databases.connect_if_exists(&self.catalog_name())?.map(Catalog::new).transpose()?;
        let mut listed = BTreeSet::new();
        if let Some(catalog) = &catalog {
            while !is_local && !catalog.catch_up() {
                note!("{}", no_majority_to_eject());
                if let Some(why) = stop.reason() {
                    bail!(why);
                }
            }
            self.settle_interrupted_rename(catalog);
            let (mut links, mut layout) = (self.links_at(&self.root), catalog.layout()?);
            self.check_not_nested(&links, &layout)?;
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
            layout.retain(|path, name| {
                !eject::is_copy(&self.databases, &self.root.join(path), name, how).unwrap_or(false)
            });
            listed.extend(layout.keys().cloned());
            self.apply(&mut links, layout);
        }
        self.check_no_foreign_links()?;
        let mut links = self.links_at(&self.root);
        // The walk skips ignored paths, and those below a link to a directory.
        let with_database =
            |path: PathBuf| self.databases.linked(&self.root.join(&path)).map(|name| (path, name));
        links.extend(listed.iter().cloned().filter_map(with_database));
        let mut failures = 0;
        for relative in links.keys() {
            let path = self.root.join(relative);
            if let Err(why) = eject::eject_file(
                &self.databases,
                &path,
                Eject { is_listed: listed.contains(relative), ..how },
            ) {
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

    /// Refuses a directory above or below the one that has this name, unless its links show that it has taken its place.
    fn check_not_nested(&self, links: &Layout, layout: &Layout) -> anyhow::Result<()> {
        if let Ok(owner) = self.name_record().canonicalize()
            && owner != self.root
            && (self.root.starts_with(&owner) || owner.starts_with(&self.root))
            && !links.iter().any(|(path, name)| layout.get(path) == Some(name))
        {
            bail!(
                "the name {} is that of {}; eject that directory, or one database with --db",
                self.name,
                owner.display()
            );
        }
        Ok(())
    }

    /// Refuses links into another data directory, whether or not that still exists.
    fn check_no_foreign_links(&self) -> anyhow::Result<()> {
        let warn = |why: &walkdir::Error| note!("warning: can't look for links: {}", line(&why.to_string()));
        let entries = self.walk(&self.root).filter_map(|entry| entry.inspect_err(warn).ok());
        for entry in entries.filter(DirEntry::path_is_symlink) {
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
}
