//! Makes a directory equal to a snapshot of the database. It destroys only what is known to have been replicated.
//!
//! | the local file | the directory's last owner, without a reboot | any other machine |
//! |---|---|---|
//! | has the database's content | keeps it, with its attributes | keeps it, and sets its attributes |
//! | has the content of the index | updates, moves or deletes it | updates, moves or deletes it |
//! | is missing | writes it | writes it |
//! | has any other content | keeps it, to store it | sets it aside |
//!
//! A directory counts as another machine's if anything in it is older than when it was indexed. It was rolled back, as
//! in a recreated container, so its differences aren't changes.
//!
//! A link to a database is a file like any other, except at the paths of `--db` and `--dir`. Those flags alone create and
//! remove it there. An ordinary database in the place of such a link is never set aside: it stays, with its journals, for
//! the import to compare, and the directory doesn't count as restored.
//!
//! Files are written in a temporary directory, and renamed. One that has been changed or renamed moves there to get its
//! new extents. So after a kill, no file is half written, and all in that directory is redundant.
//!
//! A file whose stored content is damaged doesn't keep the others from being written. Its path is returned.

use super::attributes::Accounts;
use super::chunks::DamagedContent;
use super::ignored;
use super::index::Indexed;
use super::legacy;
use super::progress::WorkProgress;
use super::root::{Found, LocalFile, Root};
use super::rules::Skip;
use super::table::{FileChanges, FileTable};
use super::tree::{self, TEMPORARY_NAME, is_missing, path_of};
use super::version::{Fingerprint, StoredFile};
use anyhow::{Context as _, bail};
use nix::fcntl::OFlag;
use nix::libc::{S_IFLNK, S_IFMT};
use quire_node_apps::printable;
use quire_node_engine::runtime::clock::{rfc3339, unix_millis};
use quire_node_local::note;
use quire_node_local::paths::replicated;
use quire_node_util::files::beside;
use quire_node_util::header::has_sqlite_header;
use quire_node_util::user_files;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

pub(super) struct Restore<'a> {
    root: &'a Root,
    table: &'a FileTable,
    progress: &'a WorkProgress,
    accounts: Accounts,
    /// Whether local changes are newer than the database.
    keeps_changes: bool,
    /// The ids of the files that are to be written.
    wanted_ids: HashSet<i64>,
    temporary: Option<File>,
    /// The files in the temporary directory, with the change as of which each is complete.
    reused: HashMap<i64, i64>,
    /// The directories whose attributes are to be set.
    directories: BTreeSet<PathBuf>,
    /// Where differences are set aside.
    aside: PathBuf,
    /// Where those with content go instead, if they may be a lost import.
    first_sync_aside: Option<PathBuf>,
    /// The names that were set aside, and where the last one is.
    last_aside: PathBuf,
    moved: Vec<PathBuf>,
    /// The directories among those names.
    moved_directories: HashSet<PathBuf>,
    /// The paths that can't be written, as their stored content is damaged.
    damaged: Vec<PathBuf>,
}

/// What is left to do for a name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Remaining {
    Nothing,
    /// Its file is to be written. What is there may be replaced.
    Write,
    /// The file there is an earlier state of the wanted one.
    Update,
}

/// Runs `change` again if a directory that the app has made read-only is in its way.
fn with_write_access<T>(
    root: &Root,
    name: &Path,
    mut change: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    change().or_else(|error| {
        if error.downcast_ref().is_none_or(|it: &io::Error| it.kind() != ErrorKind::PermissionDenied) {
            return Err(error);
        }
        // The name itself needn't be a directory.
        let directories = name.ancestors().take(2).chain([Path::new("")]);
        directories.for_each(|directory| drop(root.tree.make_writable(directory)));
        change()
    })
}

fn remove_temporary_directory(root: &Root) -> anyhow::Result<()> {
    let name = Path::new(TEMPORARY_NAME);
    with_write_access(root, name, || {
        let path = root.tree.entry(name)?;
        // Version 0.3.0 had a file of this name.
        if !user_files::find(&path.path)?.is_some_and(|found| found.is_dir()) {
            return Ok(user_files::remove(&path.path)?);
        }
        path.path.read_dir()?.try_for_each(|entry| user_files::remove(&entry?.path()))?;
        Ok(user_files::remove_directory(&path.path)?)
    })
}

impl<'a> Restore<'a> {
    /// The caller has a read transaction on `table`.
    pub(super) fn new(
        root: &'a Root,
        table: &'a FileTable,
        keeps_changes: bool,
        progress: &'a WorkProgress,
    ) -> Restore<'a> {
        let (aside, accounts) = (root.aside().join(rfc3339(unix_millis() / 1000)), Accounts::new());
        let (wanted_ids, temporary, reused, directories, moved, damaged) = Default::default();
        Restore {
            root,
            table,
            progress,
            accounts,
            keeps_changes,
            wanted_ids,
            temporary,
            reused,
            directories,
            last_aside: aside.clone(),
            aside,
            first_sync_aside: None,
            moved,
            moved_directories: HashSet::new(),
            damaged,
        }
    }

    /// Removes what a killed runner may have left.
    pub(super) fn remove_leftovers(&self) -> anyhow::Result<()> {
        remove_temporary_directory(self.root)
    }

    /// Like [`Restore::apply`], for all names at which the directory may differ from the database. Each takeover and each
    /// standby begins with this.
    pub(super) fn reconcile(mut self, wanted: &FileChanges) -> anyhow::Result<Vec<PathBuf>> {
        let root = self.root;
        let is_older = |name: &Path| {
            let indexed = root.index.fingerprint(name);
            indexed
                .is_some_and(|indexed| root.tree.fingerprint(name).is_some_and(|now| now.precedes(indexed)))
        };
        let is_rolled_back = self.keeps_changes && wanted.keys().any(|name| is_older(name));
        let is_imported = self.table.owners()?.get(&root.label).is_some_and(|owner| owner.is_complete);
        // Before the first import has ended, the database isn't the newer state.
        if is_rolled_back && is_imported {
            self.keeps_changes = false;
        }
        if root.first_sync.is_pending() {
            self.first_sync_aside = Some(root.aside().join(super::first_sync::ASIDE_NAME));
        }
        self.apply(wanted).inspect(|_| root.first_sync.set_pending(!is_imported))
    }

    /// Sets the stored files aside that a link to a database hides here, as the first flush replaces them.
    pub(super) fn set_hidden_files_aside(self) -> anyhow::Result<()> {
        let root = self.root;
        for path in root.rules.hiding_links(&root.path) {
            let name = path.strip_prefix(&root.path)?;
            let Some(Indexed { file, .. }) =
                root.index.get(name).filter(|it| it.file.attributes.is_regular())
            else {
                continue;
            };
            let aside = self.aside.join(name);
            user_files::create_parents(&aside)?;
            tree::create(&aside, &file, self.table, self.progress)?.sync_all()?;
            user_files::sync_parent(&aside)?;
            let message = format!(
                "a file had replaced the link {}. The app uses the database, and the file is set aside as {}",
                path.display(),
                aside.display()
            );
            note!("warning: {}", printable(&message));
        }
        Ok(())
    }

    /// Gives these names their files. Returns the paths of those whose stored content is damaged.
    pub(super) fn apply(mut self, wanted: &FileChanges) -> anyhow::Result<Vec<PathBuf>> {
        let applied = self.apply_in_order(wanted);
        let cleaned = self.temporary.take().map_or(Ok(()), |_| remove_temporary_directory(self.root));
        let applied = applied.and(cleaned).and_then(|()| self.set_directory_attributes());
        // Also after an error: the index describes what was done.
        self.root.index.commit(self.table.last_change()?);
        if let Some(first) = self.moved.last() {
            let others = if self.moved.len() > 1 {
                format!(" and {} more", self.moved.len() - 1)
            } else {
                String::new()
            };
            let (first, aside) = (self.root.path.join(first), self.last_aside.display());
            let message = format!(
                "{}{others} differed from the cluster's files: set aside in {aside}",
                first.display()
            );
            note!("warning: {}", printable(&message));
        }
        applied.map(|()| self.damaged)
    }

    /// Clears children before their parents, and writes in the opposite order.
    fn apply_in_order(&mut self, wanted: &FileChanges) -> anyhow::Result<()> {
        let root = self.root;
        let shown = |name: &Path| root.path.join(name).display().to_string();
        self.wanted_ids = wanted.values().flatten().map(|file| file.id).collect();
        let mut missing = BTreeMap::new();
        let conflicts = self.find_conflicts(wanted)?;
        for (name, file) in wanted.iter().rev() {
            self.progress.advance()?;
            if conflicts.contains(name) {
                continue;
            }
            let remaining = match with_write_access(root, name, || self.clear(name, file.as_ref())) {
                // Writing it fails in the same way.
                Err(error) if error.is::<DamagedContent>() => Remaining::Write,
                cleared => cleared.with_context(|| shown(name))?,
            };
            missing
                .extend(file.as_ref().filter(|_| remaining != Remaining::Nothing).map(|file| (name, file)));
        }
        // A directory that was set aside has taken its files along.
        let mut taken_along = Vec::new();
        if !self.moved_directories.is_empty() {
            self.table.visit_files(&root.label, |name, file| {
                if name.ancestors().skip(1).any(|it| self.moved_directories.contains(it)) {
                    taken_along.push((name, file));
                }
            })?;
        }
        missing.extend(taken_along.iter().map(|(name, file)| (name, file)));
        for (name, file) in missing {
            match with_write_access(root, name, || self.write(name, file)) {
                // The app has replaced a parent by a file.
                Err(error) if self.keeps_changes && error.downcast_ref().is_some_and(is_missing) => {
                    self.leave(name, Some(file));
                }
                Err(error) if error.is::<DamagedContent>() => self.damaged.push(root.path.join(name)),
                written => written.with_context(|| shown(name))?,
            }
        }
        if let Some(name) = conflicts.first() {
            bail!(
                "{} is another database than the cluster's; restart this command to compare them",
                shown(name)
            );
        }
        Ok(())
    }

    /// The databases that were never replicated, at paths that should link to the cluster's; and their journals.
    fn find_conflicts(&self, wanted: &FileChanges) -> anyhow::Result<BTreeSet<PathBuf>> {
        let (root, mut conflicts) = (self.root, BTreeSet::new());
        for (name, file) in wanted.iter().filter(|_| !self.keeps_changes) {
            if let Some(file) = file
                && file.attributes.kind() == S_IFLNK
                && root.rules.is_database_path(&root.path.join(name))
                && has_sqlite_header(&root.path.join(name))
                && self.table.linked_database(file)?.is_some()
                && let Found::Present(local) = root.inspect(name)?
                && !root.was_replicated(name, &local, self.progress)?
            {
                conflicts.insert(name.clone());
                conflicts.extend(user_files::JOURNAL_SUFFIXES.map(|suffix| beside(name, suffix)));
            }
        }
        Ok(conflicts)
    }

    /// Makes room for a file.
    fn clear(&mut self, name: &Path, wanted: Option<&StoredFile>) -> anyhow::Result<Remaining> {
        let root = self.root;
        self.directories.extend(name.parent().filter(|_| !self.keeps_changes).map(Path::to_owned));
        let found = root.inspect(name)?;
        if root.rules.is_database_path(&root.path.join(name)) {
            let wants_link = wanted.map_or(Ok(None), |file| self.table.linked_database(file))?.is_some();
            match &found {
                Found::Present(local) if local.is_database_link() => {
                    if wanted.is_some() && !wants_link && !self.keeps_changes {
                        root.record(name, Some(Skip::Linked));
                    }
                    if !wants_link || local.matches([wanted.map(|it| it.content)], self.progress)? == [false]
                    {
                        return Ok(self.leave(name, wanted));
                    }
                }
                _ if wants_link => return self.clear(name, None).map(|_| self.leave(name, wanted)),
                _ => {}
            }
        }
        let local = match found {
            Found::Present(local) => local,
            // This machine has imported its database, with the journal's commits.
            Found::Missing if self.keeps_changes && is_journal_of_link(&root.path.join(name)) => {
                return Ok(self.leave(name, wanted));
            }
            Found::Missing => return Ok(self.vacate(name)),
            Found::Skipped(Skip::Ignored) => return Ok(self.clear_ignored(name, wanted)),
            Found::Skipped(skip) if self.keeps_changes || wanted.is_none() || skip >= Skip::Ignored => {
                return Ok(self.leave(name, wanted));
            }
            Found::Skipped(skip @ Skip::MountPoint) => bail!("it is {}", skip.reason()),
            Found::Skipped(_) => return self.set_aside(name),
        };
        let (indexed, fingerprint) = (root.index.get(name), Fingerprint::of(&local.metadata));
        let content = |file: Option<&StoredFile>| {
            file.filter(|file| file.attributes.kind() == local.metadata.mode() & S_IFMT)
                .map(|file| file.content)
        };
        let contents = [content(wanted), content(indexed.as_ref().map(|it| &it.file))];
        let [is_wanted, was_replicated] = match &indexed {
            // The same bytes may have another hash, from format 1. Then they are written again.
            Some(indexed) if indexed.fingerprint == fingerprint => {
                [contents[0] == contents[1], contents[1].is_some()]
            }
            _ => local.matches(contents, self.progress)?,
        };
        // Changing a file in place would change its other links, too.
        let is_shared = !local.metadata.is_dir() && local.metadata.nlink() > 1;
        if let Some(wanted) = wanted.filter(|_| is_wanted) {
            if self.accounts.has(&path_of(&local.handle), &local.metadata, &wanted.attributes)? {
                root.record_attributes(name, wanted.id, &local.metadata, true);
            } else if !self.keeps_changes
                || !is_shared && root.index.unrestored(name, &local.metadata).is_some()
            {
                return match is_shared {
                    true => Ok(Remaining::Write),
                    false => self.finish(name, &local.handle, wanted).map(|()| Remaining::Nothing),
                };
            }
            root.index.set(name, Some(Indexed { fingerprint, file: wanted.clone() }));
            return Ok(Remaining::Nothing);
        }
        if name.parent().is_none() || !was_replicated && self.is_newer(name, &local, wanted)? {
            return Ok(self.leave(name, wanted));
        }
        if local.metadata.is_dir() {
            return self.remove_directory(name, wanted);
        }
        let Some(Indexed { file: old, .. }) = indexed.filter(|_| was_replicated) else {
            return self.set_aside(name);
        };
        if old.attributes.is_regular() && !is_shared && self.wanted_ids.contains(&old.id) {
            if wanted.is_some_and(|wanted| wanted.id == old.id) {
                root.index.set(name, Some(Indexed { fingerprint, file: old }));
                return Ok(Remaining::Update);
            }
            self.reuse(name, &old)?;
        } else if contents[0].is_some() {
            root.index.set(name, Some(Indexed { fingerprint, file: old }));
            return Ok(Remaining::Write);
        } else {
            user_files::remove(&root.tree.entry(name)?.path)?;
        }
        Ok(self.vacate(name))
    }

    fn clear_ignored(&self, name: &Path, wanted: Option<&StoredFile>) -> Remaining {
        match wanted {
            Some(file) if ignored::is_lacking(self.root, name, file) => return self.vacate(name),
            Some(_) => {}
            None => ignored::remove_if_empty(self.root, name),
        }
        self.leave(name, wanted)
    }

    /// Whether a file that was never replicated is to be stored, rather than set aside.
    fn is_newer(&self, name: &Path, local: &LocalFile, wanted: Option<&StoredFile>) -> anyhow::Result<bool> {
        Ok(self.keeps_changes
            // Another runner's `--db` may have made it.
            || wanted.is_none() && local.is_database_link()
            || wanted.is_none()
                && self.table.is_legacy()?
                && legacy::was_skipped(&self.root.path, name, local.size()))
    }

    fn remove_directory(&mut self, name: &Path, wanted: Option<&StoredFile>) -> anyhow::Result<Remaining> {
        let entry = self.root.tree.entry(name)?;
        match user_files::remove_directory(&entry.path) {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {}
            removed => return Ok(removed.map(|()| self.vacate(name))?),
        }
        // It stays for the link to a database, a mount, or a file that is to be stored.
        for entry in entry.path.read_dir()?.take_while(|_| wanted.is_none()) {
            if !matches!(
                self.root.inspect(&name.join(entry?.file_name()))?,
                Found::Skipped(Skip::Ignored | Skip::LockFile | Skip::Socket | Skip::Special)
            ) {
                return Ok(self.leave(name, None));
            }
        }
        self.set_aside(name)
    }

    /// The path for a file in the temporary directory.
    fn temporary_path(&mut self, id: i64) -> io::Result<PathBuf> {
        let (tree, name) = (&self.root.tree, Path::new(TEMPORARY_NAME));
        let directory = match self.temporary.take() {
            Some(directory) => directory,
            None => {
                DirBuilder::new().mode(0o700).create(&tree.entry(name)?.path)?;
                self.directories.insert(PathBuf::new());
                tree.resolve(name, OFlag::O_DIRECTORY)?
            }
        };
        Ok(path_of(self.temporary.insert(directory)).join(id.to_string()))
    }

    /// Moves a file to the temporary directory, to update it there.
    fn reuse(&mut self, name: &Path, old: &StoredFile) -> io::Result<()> {
        user_files::rename(&self.root.tree.entry(name)?.path, &self.temporary_path(old.id)?)?;
        self.reused.insert(old.id, old.seq);
        Ok(())
    }

    fn write(&mut self, name: &Path, file: &StoredFile) -> anyhow::Result<()> {
        let root = self.root;
        // Another process may have written this name meanwhile, or write it after `clear` has decided.
        let replaced = root.tree.fingerprint(name);
        match self.clear(name, Some(file))? {
            Remaining::Nothing => return Ok(()),
            Remaining::Update => root.index.get(name).map_or(Ok(()), |old| self.reuse(name, &old.file))?,
            Remaining::Write => {}
        }
        if ignored::keeps_directory(root, name) {
            ignored::create(root, name, file, &mut self.accounts)?;
            root.index.set(name, Some(Indexed::unmatched(file.clone())));
            return Ok(());
        }
        let entry = root.tree.entry(name)?;
        if file.attributes.is_dir() {
            DirBuilder::new().mode(0o700).create(&entry.path)?;
            self.directories.insert(name.to_owned());
            root.index.set(name, Some(Indexed::unmatched(file.clone())));
            return Ok(());
        }
        let temporary = self.temporary_path(file.id)?;
        let new = match self
            .reused
            .remove(&file.id)
            .and_then(|seq| Some((seq, open_to_update(&temporary).ok()?)))
        {
            Some((seq, new)) => tree::update(&new, file, seq, self.table, self.progress).map(|()| new)?,
            None => {
                user_files::remove(&temporary)?;
                match self.table.linked_database(file)? {
                    Some(database) => tree::create_link(&temporary, &root.rules.databases.join(database))?,
                    None => tree::create(&temporary, file, self.table, self.progress)?,
                }
            }
        };
        self.accounts.set(&new, &file.attributes)?;
        if let Err(error) = user_files::rename_new(&temporary, &entry.path) {
            if error.kind() != ErrorKind::AlreadyExists {
                return Err(error.into());
            }
            if replaced.is_none() || root.tree.fingerprint(name) != replaced {
                self.set_aside(name)?;
            }
            user_files::rename(&temporary, &entry.path)?;
        }
        self.finish(name, &new, file)
    }

    /// Gives a file that has the right content its attributes, and records it.
    fn finish(&mut self, name: &Path, handle: &File, file: &StoredFile) -> anyhow::Result<()> {
        if file.attributes.is_dir() {
            self.directories.insert(name.to_owned());
            self.root.index.set(name, Some(Indexed::unmatched(file.clone())));
            return Ok(());
        }
        self.set_attributes(name, handle, file.clone())
    }

    fn set_attributes(&mut self, name: &Path, handle: &File, file: StoredFile) -> anyhow::Result<()> {
        let has_all = self.accounts.set(handle, &file.attributes)?;
        let metadata = handle.metadata()?;
        self.root.record_attributes(name, file.id, &metadata, has_all);
        self.root.index.set(name, Some(Indexed { fingerprint: Fingerprint::of(&metadata), file }));
        Ok(())
    }

    /// This comes last, as any change of an entry sets its directory's time.
    fn set_directory_attributes(&mut self) -> anyhow::Result<()> {
        while let Some(name) = self.directories.pop_last() {
            if let Some(Indexed { file, .. }) =
                self.root.index.get(&name).filter(|it| it.file.attributes.is_dir())
                && let Found::Present(local) = self.root.inspect(&name)?
                && local.metadata.is_dir()
            {
                let set = self.set_attributes(&name, &local.handle, file);
                set.with_context(|| self.root.path.join(&name).display().to_string())?;
            }
        }
        Ok(())
    }

    /// Leaves a local file as it is, although it differs from the database.
    fn leave(&self, name: &Path, wanted: Option<&StoredFile>) -> Remaining {
        self.root.index.set(name, wanted.cloned().map(Indexed::unmatched));
        Remaining::Nothing
    }

    fn vacate(&self, name: &Path) -> Remaining {
        self.root.index.set(name, None);
        self.root.record(name, None);
        Remaining::Write
    }

    fn set_aside(&mut self, name: &Path) -> anyhow::Result<Remaining> {
        let found = self.root.tree.entry(name)?.path.symlink_metadata();
        if !found.as_ref().is_ok_and(|found| !found.is_dir()) {
            self.moved_directories.insert(name.to_owned());
        }
        let is_empty = found.is_ok_and(|found| found.is_file() && found.len() == 0);
        self.last_aside = self.first_sync_aside.as_ref().filter(|_| !is_empty).unwrap_or(&self.aside).clone();
        self.root.set_aside(name, &self.last_aside).context("can't set it aside")?;
        self.moved.push(name.to_owned());
        Ok(self.vacate(name))
    }
}

fn is_journal_of_link(path: &Path) -> bool {
    let database = |suffix| path.to_str()?.strip_suffix(suffix);
    user_files::JOURNAL_SUFFIXES
        .into_iter()
        .filter_map(database)
        .any(|it| replicated(Path::new(it)).is_some())
}

/// Opens a file for writing, even if it is read-only.
fn open_to_update(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    file.set_permissions(std::fs::Permissions::from_mode(0o600))?;
    File::options().write(true).open(path_of(&file))
}
