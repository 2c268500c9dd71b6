//! The app's own changes: it creates, renames and deletes databases.
//!
//! A process that keeps a new database open without ever reading it, and renames or deletes it, can't open another
//! database at that path.

use super::catalog::{Catalog, Layout};
use super::{AppDirectory, Links};
use crate::databases::source::{ImportSource, NOT_A_DATABASE};
use crate::databases::{IMPORT_TIMEOUT, import};
use anyhow::{Context as _, ensure};
use quire_node_load::Stop;
use quire_node_local::note;
use quire_node_local::paths::IMPORT_SUFFIX;
use quire_node_supervisor::ManagedDirectory;
use quire_node_util::files::stat;
use quire_node_util::header::has_sqlite_header;
use quire_node_util::lock::lock;
use quire_node_util::user_files;
use std::io;
use std::path::{Path, PathBuf};

impl AppDirectory {
    pub(super) fn replicate_file(&self, path: &Path, claim: Option<u64>) -> anyhow::Result<()> {
        let mut links = lock(&self.links);
        // Another thread or machine may have replicated the file already.
        if self.databases.linked(path).is_some() {
            return Ok(());
        }
        let has_content = stat(path)?.is_some_and(|found| found.len() > 0);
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
    /// committed, the file has a second name, from which a failure or the next start moves it back.
    pub(super) fn run_change(
        &self,
        paths: &[PathBuf],
        claim: Option<u64>,
        operation: &mut dyn FnMut() -> io::Result<()>,
    ) -> anyhow::Result<io::Result<()>> {
        // The catalog's commit would wait for the directory's successor, which the blocked app can't put in its place.
        if let [from, _] = paths
            && self.files.iter().any(|directory| directory.starts_with(from))
        {
            note!(
                "refused to rename {}, as it has both --files and databases of --dir; replace its entries instead",
                from.display()
            );
            return Ok(Err(nix::errno::Errno::EBUSY.into()));
        }
        let (catalog, links) = (self.catalog(claim)?, &mut *lock(&self.links));
        let (from, to) = match paths {
            [from, to] if has_sqlite_header(from) && self.covers(to) => (from, to),
            [from, to] if from.is_dir() => {
                let [source, target] = self.directory_records();
                let result = self.run_and_record(&catalog, links, paths, &mut || {
                    // The rename runs even if it can't be recorded.
                    let _ = user_files::link(to, &target).and_then(|()| user_files::link(from, &source));
                    operation()
                });
                let _ = user_files::remove(&source).and_then(|()| user_files::remove(&target));
                return result;
            }
            _ => return self.run_and_record(&catalog, links, paths, operation),
        };
        ImportSource::with(from, |source| {
            let (databases, name) =
                (self.databases.with_claim(claim), catalog.write(|| self.add(&catalog, to))?);
            import::copy_into(&databases, source, from, &name, &Stop::after(IMPORT_TIMEOUT))?;
            let (kept, mut is_kept) = (kept_source(from, &name), false);
            let result = self.run_and_record(&catalog, links, paths, &mut || {
                if !std::mem::replace(&mut is_kept, true) {
                    // The rename runs even if the record can't be written.
                    let _ = user_files::link(&from.join(&name), &self.rename_record());
                    user_files::hard_link(from, &kept)?;
                    // The source's name may be too long for a suffix.
                    user_files::link_via(&databases.path(&name), from, &kept)?;
                }
                operation()
            });
            self.settle_rename(from, &name, matches!(result, Ok(Ok(()))))?;
            result
        })
    }

    /// A link to `SOURCE/NAME`, while the source of a rename may be a link to its import, the database `NAME`.
    fn rename_record(&self) -> PathBuf {
        self.databases.directory().join(format!(".{}.renaming", self.name))
    }

    /// Links to the source and the target of a directory that is being renamed.
    fn directory_records(&self) -> [PathBuf; 2] {
        ["from", "to"].map(|end| self.databases.directory().join(format!(".{}.renaming-{end}", self.name)))
    }

    /// Moves a directory back if its rename hasn't committed. Otherwise its links would return without its other files.
    fn settle_directory_rename(&self, catalog: &Catalog) -> anyhow::Result<()> {
        let records = self.directory_records();
        if let [Ok(from), Ok(to)] = records.each_ref().map(std::fs::read_link)
            && user_files::find(&from)?.is_none()
            && catalog.layout()?.into_iter().any(|(path, name)| {
                let path = self.root.join(path);
                path.strip_prefix(&from).is_ok_and(|rest| self.databases.linked(&to.join(rest)) == Some(name))
            })
        {
            user_files::rename_new(&to, &from)?;
            user_files::sync_parent(&from)?;
            note!("moved {} back to {}, as that rename was interrupted", to.display(), from.display());
        }
        Ok(records.iter().try_for_each(|record| user_files::remove(record))?)
    }

    /// Ends the rename of a file that was imported as `name`. Unless it has committed, the file returns to its source.
    fn settle_rename(&self, source: &Path, name: &str, is_committed: bool) -> anyhow::Result<()> {
        let (kept, linked) = (kept_source(source, name), self.databases.linked(source));
        let settle = || {
            if is_committed || user_files::find(&kept)?.is_none() {
                if linked.as_deref() == Some(name) {
                    user_files::remove(source)?;
                }
                user_files::remove(&kept)
            } else if linked.is_some()
                || user_files::find(source)?.is_none()
                || user_files::is_same_file(&kept, source)?
            {
                user_files::move_back(&kept, source)
            } else {
                user_files::set_aside_and_warn(&kept, source, "its rename has failed, and its path is taken")
            }
        };
        settle().with_context(|| kept.display().to_string())?;
        if std::fs::read_link(self.rename_record()).is_ok_and(|recorded| recorded.ends_with(name)) {
            // The next start tries again.
            let _ = user_files::remove(&self.rename_record());
        }
        Ok(())
    }

    /// Ends the rename of a killed runner. Its source may be outside the directory.
    pub(super) fn settle_interrupted_rename(&self, catalog: &Catalog) {
        if !self.rename_record().is_symlink() && !self.directory_records()[0].is_symlink() {
            return;
        }
        // The write lock waits for a rename that another process is still running.
        let settled = catalog.write(|| {
            self.settle_directory_rename(catalog)?;
            let recorded = std::fs::read_link(self.rename_record()).unwrap_or_default();
            match recorded.parent().zip(recorded.file_name().and_then(|name| name.to_str())) {
                Some((source, name)) => self.settle_rename(source, name, catalog.has_path(name)?),
                None => Ok(()),
            }
        });
        if let Err(why) = settled {
            note!("ATTENTION: can't clean up after an interrupted rename: {why:#}");
        }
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
            let mut entries = paths.iter().flat_map(|path| self.walk(path));
            for (path, name) in std::mem::take(&mut deleted) {
                if catalog.has_path(&name)? {
                    continue;
                }
                // Its link may have moved with a directory that this user can't read.
                entries.try_for_each(|entry| entry.map(drop))?;
                if self.mark_deleted(catalog, &name)? {
                    deleted.insert(path, name);
                }
            }
            Ok(Ok(()))
        });
        // The change isn't known to be committed. Undo the rename, which also moves a directory's other files back.
        if let (Err(_), [from, to], true) = (&recorded, paths, has_run) {
            if has_exchanged {
                let _ = operation();
            } else if matches!(user_files::find(from), Ok(None)) {
                let _ = user_files::rename(to, from);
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

/// The second name of a file that is renamed over a database, and was imported as `name`.
fn kept_source(source: &Path, name: &str) -> PathBuf {
    source.with_file_name(format!("{name}{IMPORT_SUFFIX}"))
}
