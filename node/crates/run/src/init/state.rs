//! Sorts the app's files: the directories to replicate, what stays on each machine, and what a failover would lose.
//!
//! Apps keep their state beside their databases, and only read much of it, such as a key. So each database's
//! [own directory](super::layout) is replicated whether the app has written there or not.

use super::layout::{AppLayout, entries, is_among, is_hidden, is_named_for_data, is_source};
use super::tree::WrittenFiles;
use crate::preflight::resolve;
use glob::Pattern;
use quire_node_local::paths::is_own_file;
use quire_node_util::header::has_sqlite_header;
use quire_node_util::user_files::is_journal;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The names of directories, and the extensions of files, that belong to one machine.
const LOCAL_DIRECTORIES: &str = "log logs cache .cache tmp .tmp temp";
const LOCAL_EXTENSIONS: &str = "log pid";
/// How far below the working directory or the home directory such a name counts. Further down, it may be that of an upload.
const LOCAL_DEPTH: usize = 2;
/// The extensions of files that look like state, and parts of their names.
const STATE_EXTENSIONS: &str = "pem p12 jks conf dat pickle pkl rdb";
const STATE_WORDS: [&str; 6] = ["key", "secret", "token", "salt", "credential", "session"];

/// Paths are as the app's file has them.
#[derive(Debug, Default)]
pub(super) struct AppFiles {
    /// The directory with the most databases, if it has several.
    pub dir: Option<PathBuf>,
    pub databases: BTreeSet<PathBuf>,
    /// The directories to replicate, each with the database or the written file that has led to it.
    pub directories: BTreeMap<PathBuf, PathBuf>,
    pub ignored: BTreeSet<String>,
    /// The app's directories that have the name of an earlier one.
    pub namesakes: BTreeSet<PathBuf>,
    /// Written files that are in none of those.
    pub uncovered: BTreeSet<PathBuf>,
    /// What looks like state beside a database whose directory isn't replicated.
    pub left_behind: BTreeSet<PathBuf>,
    pub temporary: BTreeSet<PathBuf>,
    /// Whether a tree was too large to search.
    pub is_truncated: bool,
}

struct Sorter<'a> {
    layout: &'a AppLayout,
    written: &'a WrittenFiles,
    /// The working directory, and the directories of databases that aren't the app's own.
    searched: BTreeSet<PathBuf>,
    /// By their canonical paths: each directory as the app reaches it, and the file that has led to it.
    directories: BTreeMap<PathBuf, (&'a Path, &'a Path)>,
    files: AppFiles,
}

impl AppFiles {
    pub(super) fn new(layout: &AppLayout, written: &WrittenFiles) -> AppFiles {
        let searched = BTreeSet::from([layout.top.clone()]);
        let mut sorter =
            Sorter { layout, written, searched, directories: BTreeMap::new(), files: AppFiles::default() };
        let mixed = sorter.add_databases();
        sorter.searched.extend(mixed.iter().cloned());
        sorter.add_writes();
        sorter.list_directories();
        sorter.list_others();
        mixed.iter().for_each(|directory| sorter.list_left_behind(directory));
        AppFiles { dir: sorter.find_dir(), is_truncated: written.is_truncated, ..sorter.files }
    }
}

impl<'a> Sorter<'a> {
    /// Returns the directories that hold a database, but not only the app's data.
    fn add_databases(&mut self) -> BTreeSet<PathBuf> {
        let (layout, written, mut mixed) = (self.layout, self.written, BTreeSet::new());
        for file in &written.databases {
            self.files.databases.insert(layout.relative(file).to_owned());
            if self.local_part(file).is_some() {
                continue;
            }
            match layout.around_database(file, &written.databases) {
                Some(directory) => self.add_directory(directory, file),
                None => mixed.extend(file.parent().map(Path::to_owned)),
            }
            // Releases link to a directory that has all that they share, such as their dependencies.
            if file.is_symlink() {
                mixed.extend(resolve(file).parent().map(Path::to_owned));
            }
        }
        mixed
    }

    fn add_writes(&mut self) {
        let (written, mut seen) = (self.written, BTreeSet::new());
        for file in &written.others {
            if let Some(parent) = file.parent()
                && self.local_part(file).is_none()
                && seen.insert(parent)
                && let Some(directory) = self.layout.around_writes(parent, &self.searched)
            {
                self.add_directory(directory, file);
            }
        }
    }

    /// Keeps only the outermost directories.
    fn add_directory(&mut self, directory: &'a Path, cause: &'a Path) {
        let real = resolve(directory);
        if !self.is_replicated(&real) {
            self.directories.retain(|inner, _| !inner.starts_with(&real));
            self.directories.insert(real, (directory, cause));
        }
    }

    fn is_replicated(&self, real: &Path) -> bool {
        real.ancestors().any(|above| self.directories.contains_key(above))
    }

    fn list_directories(&mut self) {
        let (layout, mut names) = (self.layout, BTreeSet::new());
        let mut directories = Vec::from_iter(self.directories.values().copied());
        // The cluster knows a directory by its name alone.
        directories.sort_by_key(|(_, cause)| !self.written.databases.contains(*cause));
        for (directory, cause) in directories {
            if !names.insert(directory.file_name()) {
                self.files.namesakes.insert(layout.relative(directory).to_owned());
                continue;
            }
            self.files.directories.insert(layout.relative(directory).into(), layout.relative(cause).into());
            // The app may have removed its PID file by now.
            let pid_files =
                self.written.pid_files.iter().filter(|file| file.parent() == Some(&resolve(directory)));
            let local = entries(directory).into_iter().filter(|entry| is_local(entry));
            local.chain(pid_files.cloned()).for_each(|path| self.ignore(&path));
        }
    }

    fn list_others(&mut self) {
        let (layout, written) = (self.layout, self.written);
        for file in &written.others {
            match self.local_part(file) {
                // The status reports only what is below these.
                Some(local) if self.searched.iter().any(|top| local.starts_with(top)) => self.ignore(local),
                None if !self.is_replicated(&resolve(file)) => {
                    self.files.uncovered.insert(layout.relative(file).to_owned());
                }
                _ => {}
            }
        }
        let temporary = written.temporary.iter().filter(|file| !self.is_replicated(&resolve(file)));
        self.files.temporary = temporary.cloned().collect();
    }

    fn list_left_behind(&mut self, directory: &Path) {
        let written = self.written;
        let known =
            BTreeSet::from_iter(written.databases.iter().chain(&written.others).map(|it| resolve(it)));
        let is_shared = self.layout.is_shared(directory);
        for entry in entries(directory) {
            let real = resolve(&entry);
            let is_settled = known.contains(&real)
                || self.is_replicated(&real)
                || self.directories.keys().any(|inner| inner.starts_with(&real));
            // Those of a home directory are other programs'.
            let is_foreign = is_shared && is_hidden(&entry);
            if !is_settled && !is_foreign && looks_like_state(&entry) {
                self.files.left_behind.insert(self.layout.relative(&entry).to_owned());
            }
        }
    }

    /// The log, cache or temporary directory that a file is in; or the file itself, if it is a log.
    fn local_part<'p>(&self, file: &'p Path) -> Option<&'p Path> {
        let is_top = |directory: &Path| self.searched.contains(directory) || self.layout.is_home(directory);
        let is_near_top = |path: &Path| path.ancestors().skip(1).take(LOCAL_DEPTH).any(is_top);
        let below_top = file.ancestors().take_while(|path| **path != self.layout.top);
        below_top
            .filter(|path| is_local(path) && is_near_top(path) && !self.layout.top.starts_with(path))
            .last()
    }

    /// Patterns match canonical paths. One for a directory ends in a slash, so that each machine creates it.
    fn ignore(&mut self, path: &Path) {
        let real = resolve(path);
        if self.written.databases.iter().any(|file| resolve(file).starts_with(&real))
            && self.is_replicated(&real)
        {
            return;
        }
        let name = Path::new(".").join(self.layout.relative(&real));
        let slash = if real.is_dir() { "/" } else { "" };
        self.files.ignored.insert(Pattern::escape(&name.to_string_lossy()) + slash);
    }

    fn find_dir(&self) -> Option<PathBuf> {
        let mut counts = BTreeMap::<&Path, usize>::new();
        for parent in self.written.databases.iter().filter_map(|file| file.parent()) {
            *counts.entry(parent).or_default() += 1;
        }
        let is_too_wide =
            |parent: &Path| self.layout.top.starts_with(parent) || self.layout.is_shared(parent);
        let is_local = |parent: &Path| self.local_part(parent).is_some();
        counts.retain(|parent, count| *count > 1 && !is_too_wide(parent) && !is_local(parent));
        let (dir, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        Some(self.layout.relative(dir).to_owned())
    }
}

/// Whether a name is that of a log, a cache or the like. LevelDB and RocksDB keep their data in `000003.log`.
fn is_local(path: &Path) -> bool {
    let is_numbered =
        || path.file_stem().is_some_and(|it| it.as_encoded_bytes().iter().all(u8::is_ascii_digit));
    is_among(LOCAL_DIRECTORIES, path.file_name()) && path.is_dir()
        || is_among(LOCAL_EXTENSIONS, path.extension()) && !is_numbered() && !path.is_dir()
}

fn looks_like_state(path: &Path) -> bool {
    let Ok(found) = path.metadata() else { return false };
    if found.is_dir() {
        return is_named_for_data(path);
    }
    if !found.is_file() || is_source(path) || is_local(path) || is_journal(path) || is_own_file(path) {
        return false;
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    // Under a strict umask, the mode says nothing.
    let is_private = |path: &Path| path.metadata().is_ok_and(|found| found.mode() & 0o044 == 0);
    name == ".env"
        || STATE_WORDS.iter().any(|word| name.contains(word))
        || is_among(STATE_EXTENSIONS, path.extension())
        || is_private(path) && !path.parent().is_some_and(is_private)
        || has_sqlite_header(path)
}

#[cfg(test)]
mod tests;
