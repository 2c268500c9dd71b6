//! The files that were opened recently, and get no [lease](super::file_system) for now.
//!
//! A lease lasts for a microsecond or two, in which an open for writing fails if it has `O_NONBLOCK`, as that of `touch`
//! does. No other call tells whether a file has a writer. So files that are in use are assumed to have one, which loses no
//! change. Each flush has to check those, so their number is limited; any further file gets its lease at once.

use super::root::Root;
use super::version::Fingerprint;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a file lease is postponed. No usual timer has this period, so the lease doesn't meet a timer's next open.
const FILE_LEASE_DELAY: Duration = Duration::from_millis(6300);
/// The limit of each list. A file costs each commit and response a `stat`.
const MAX_FILES: usize = 8;

#[derive(Default)]
pub(super) struct RecentFiles {
    /// Stored files that were opened for writing again, and when they were last closed. They count as
    /// [open](super::open).
    reopened: BTreeMap<PathBuf, Instant>,
    /// Files that had no writer when they were stored with this fingerprint, and when they were first opened since. Any
    /// mapping is new, so its first write changes the fingerprint.
    unchanged: BTreeMap<PathBuf, (Fingerprint, Instant)>,
}

impl RecentFiles {
    pub(super) fn add_reopened(&mut self, name: &Path) {
        self.reopened.retain(|_, closed_at| closed_at.elapsed() < FILE_LEASE_DELAY);
        if self.reopened.len() < MAX_FILES || self.reopened.contains_key(name) {
            self.reopened.insert(name.to_owned(), Instant::now());
        }
    }

    pub(super) fn is_reopened(&self, name: &Path) -> bool {
        self.reopened.get(name).is_some_and(|closed_at| closed_at.elapsed() < FILE_LEASE_DELAY)
    }

    /// Returns false if there is no room, or the file isn't known to be unchanged.
    pub(super) fn add_unchanged(&mut self, root: &Root, name: &Path) -> bool {
        if self.unchanged.contains_key(name) {
            return true;
        }
        if self.unchanged.len() >= MAX_FILES {
            return false;
        }
        let Some(stored) = root.index.get(name) else { return false };
        // A file that was stored while it was open has no such time.
        if stored.fingerprint.changed.is_none()
            || stored.fingerprint != root.tree.fingerprint_or_default(name)
        {
            return false;
        }
        self.unchanged.insert(name.to_owned(), (stored.fingerprint, Instant::now()));
        true
    }

    pub(super) fn remove_unchanged(&mut self, name: &Path) {
        self.unchanged.remove(name);
    }

    /// Removes the files that are no longer unchanged, and returns them with their earlier fingerprints.
    pub(super) fn take_changed(&mut self, root: &Root) -> Vec<(PathBuf, Fingerprint)> {
        let mut changed = Vec::new();
        for (name, (stored, _)) in &self.unchanged {
            if *stored != root.tree.fingerprint_or_default(name) {
                changed.push((name.clone(), *stored));
            }
        }
        changed.iter().for_each(|(name, _)| self.remove_unchanged(name));
        changed
    }

    pub(super) fn into_unchanged(self) -> impl Iterator<Item = PathBuf> {
        self.unchanged.into_keys()
    }

    /// The unchanged files whose lease is due.
    pub(super) fn expired(&self) -> Vec<PathBuf> {
        let files =
            self.unchanged.iter().filter(|(_, (_, opened_at))| opened_at.elapsed() >= FILE_LEASE_DELAY);
        files.map(|(name, _)| name.clone()).collect()
    }
}
