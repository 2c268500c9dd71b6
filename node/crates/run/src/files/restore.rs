//! Makes a directory equal to a snapshot of the database. It destroys only what is known to have been replicated.
//!
//! | the local file | the directory's last owner, without a reboot | any other machine |
//! |---|---|---|
//! | has the database's version | keeps it | keeps it |
//! | has the version of the index | replaces or deletes it | replaces or deletes it |
//! | is missing | writes it | writes it |
//! | has any other version | keeps it, to store it | sets it aside |

use super::index::Indexed;
use super::progress::WorkProgress;
use super::root::{Found, Root};
use super::rules::Skip;
use super::table::FileTable;
use super::tree::{self, Version, is_missing};
use anyhow::{Context as _, bail};
use quire_node_core::apps::printable;
use quire_node_engine::runtime::clock::{rfc3339, unix_millis};
use quire_node_util::user_files;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsString;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

pub(super) struct Restore<'a> {
    root: &'a Root,
    table: &'a FileTable,
    progress: &'a WorkProgress,
    /// Whether local changes are newer than the database.
    keeps_changes: bool,
    /// The local differences that remain.
    kept: Vec<PathBuf>,
    /// Where differences are set aside, and their names.
    aside: PathBuf,
    moved: Vec<PathBuf>,
}

/// Runs `change` again if a directory that the app has made read-only is in its way.
fn with_write_access<T>(
    root: &Root,
    name: &Path,
    mut change: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    change().or_else(|error| {
        if error.downcast_ref().is_none_or(|it: &std::io::Error| it.kind() != ErrorKind::PermissionDenied) {
            return Err(error);
        }
        // The name itself needn't be a directory.
        name.ancestors().take(2).for_each(|directory| drop(root.tree.make_writable(directory)));
        change()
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
        let aside = root.aside().join(rfc3339(unix_millis() / 1000));
        Restore { root, table, progress, keeps_changes, kept: Vec::new(), aside, moved: Vec::new() }
    }

    /// Compares all files. Returns the local differences that remain.
    pub(super) fn all(
        self,
        watch: &mut dyn FnMut(&File, &Path) -> anyhow::Result<()>,
    ) -> anyhow::Result<Vec<PathBuf>> {
        let Restore { root, table, progress, .. } = self;
        let (mut wanted, mut indexed) = (table.changes(&root.label, 0)?, root.index.below(Path::new("")));
        wanted.retain(|_, version| version.is_some());
        let mut enter = |directory: &File, name: &Path| {
            // A killed command may have left it. It does no harm in a directory that can't be written.
            let _ = user_files::remove(&tree::path_of(directory).join(tree::TEMPORARY_NAME));
            watch(directory, name)
        };
        for (name, fingerprint) in root.scan(Path::new(""), &mut enter, progress)? {
            let version =
                indexed.remove(&name).filter(|file| file.fingerprint == fingerprint).map(|file| file.version);
            if version.is_some() && wanted.get(&name) == Some(&version) {
                wanted.remove(&name);
            } else {
                wanted.entry(name).or_insert(None);
            }
        }
        for name in indexed.into_keys() {
            wanted.entry(name).or_insert(None);
        }
        self.apply(wanted)
    }

    /// Gives these names their versions; `None` deletes one.
    pub(super) fn apply(
        mut self,
        wanted: HashMap<OsString, Option<Version>>,
    ) -> anyhow::Result<Vec<PathBuf>> {
        let mut wanted: Vec<_> =
            wanted.into_iter().map(|(name, version)| (PathBuf::from(name), version)).collect();
        wanted.sort_unstable_by(|one, other| other.0.cmp(&one.0));
        let applied = self.apply_sorted(&wanted);
        // Also after an error: the index describes what was done.
        self.root.index.commit(self.table.last_change()?);
        if let Some(first) = self.moved.last() {
            let others = if self.moved.len() > 1 {
                format!(" and {} more", self.moved.len() - 1)
            } else {
                String::new()
            };
            let (first, aside) = (self.root.path.join(first), self.aside.display());
            let message = format!(
                "{}{others} differed from the cluster's files: set aside in {aside}",
                first.display()
            );
            note!("warning: {}", printable(&message));
        }
        applied.map(|()| self.kept)
    }

    /// Clears children before their parents, and writes in the opposite order.
    fn apply_sorted(&mut self, wanted: &[(PathBuf, Option<Version>)]) -> anyhow::Result<()> {
        let root = self.root;
        let shown = |name: &Path| root.path.join(name).display().to_string();
        let mut missing = BTreeMap::new();
        for (name, version) in wanted {
            self.progress.advance()?;
            let needs_write =
                with_write_access(root, name, || self.clear(name, *version)).with_context(|| shown(name))?;
            missing.extend(version.filter(|_| needs_write).map(|version| (name.clone(), version)));
        }
        if !self.moved.is_empty() {
            // A directory that was set aside has taken its files along.
            let moved: HashSet<&Path> = self.moved.iter().map(PathBuf::as_path).collect();
            let stored = self.table.changes(&root.label, 0)?.into_iter();
            let stored = stored.filter_map(|(name, version)| Some((PathBuf::from(name), version?)));
            missing.extend(stored.filter(|(name, _)| name.ancestors().skip(1).any(|it| moved.contains(it))));
        }
        for (name, &version) in &missing {
            // Another process may have written this name meanwhile, or write it after `clear` has decided.
            let replaced = root.tree.fingerprint(name);
            if !with_write_access(root, name, || self.clear(name, Some(version)))
                .with_context(|| shown(name))?
            {
                continue;
            }
            let write = || {
                let (modified, content) = self.table.read(&root.label, name)?;
                let make_room = |local| {
                    if Some(local) != replaced {
                        root.set_aside(name, &self.aside)?;
                        self.moved.push(name.clone());
                    }
                    Ok(())
                };
                Ok(root.tree.write(name, version, modified, content, self.progress, make_room)?)
            };
            match with_write_access(root, name, write) {
                // The app has replaced a parent by a file.
                Err(error) if self.keeps_changes && error.downcast_ref().is_some_and(is_missing) => {
                    self.kept.push(name.clone())
                }
                written => {
                    let fingerprint = tree::fingerprint(&written.with_context(|| shown(name))?);
                    root.index.set(name, Some(Indexed { fingerprint, version }));
                }
            }
        }
        Ok(())
    }

    /// Makes room for a version. Returns whether it has to be written.
    fn clear(&mut self, name: &Path, wanted: Option<Version>) -> anyhow::Result<bool> {
        let Root { index, tree, .. } = self.root;
        let indexed = index.get(name);
        let file = match self.root.inspect(name)? {
            Found::Present(file) => file,
            Found::Missing => {
                index.set(name, None);
                return Ok(true);
            }
            Found::Skipped(Skip::Ignored) => return Ok(false),
            Found::Skipped(Skip::DatabaseFile) => return Ok(self.keep(name)),
            Found::Skipped(_) if self.keeps_changes || wanted.is_none() => return Ok(self.keep(name)),
            Found::Skipped(skip @ Skip::MountPoint) => bail!("it is {}", skip.reason()),
            Found::Skipped(_) => return self.set_aside(name),
        };
        let fingerprint = tree::fingerprint(&file.metadata);
        let version = match indexed {
            Some(indexed) if indexed.fingerprint == fingerprint => indexed.version,
            _ => file.version(self.progress)?,
        };
        if wanted == Some(version) {
            index.set(name, Some(Indexed { fingerprint, version }));
            return Ok(false);
        }
        let was_replicated = indexed.is_some_and(|indexed| indexed.version == version);
        if self.keeps_changes && !was_replicated {
            return Ok(self.keep(name));
        }
        let same_kind = wanted.filter(|wanted| wanted.kind() == version.kind());
        if same_kind.is_some_and(|wanted| was_replicated || wanted.hash == version.hash) {
            return Ok(true);
        }
        let entry = tree.entry(name)?;
        match version.is_dir() {
            false if was_replicated => user_files::remove(&entry.path)?,
            false => return self.set_aside(name),
            true => match user_files::remove_directory(&entry.path) {
                // It holds files that aren't replicated.
                Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
                    return if wanted.is_none() { Ok(self.keep(name)) } else { self.set_aside(name) };
                }
                removed => removed?,
            },
        }
        index.set(name, None);
        Ok(true)
    }

    fn keep(&mut self, name: &Path) -> bool {
        self.kept.push(name.to_owned());
        false
    }

    fn set_aside(&mut self, name: &Path) -> anyhow::Result<bool> {
        self.root.set_aside(name, &self.aside).context("can't set it aside")?;
        self.moved.push(name.to_owned());
        self.root.index.set(name, None);
        Ok(true)
    }
}
