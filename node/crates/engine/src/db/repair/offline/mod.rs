//! Offline changes: what other programs do to a database file while the node doesn't have it open.
//!
//! The node copies a foreign WAL into the file, as SQLite would, hashes the pages, and compares them with the state
//! after each entry that it applies. If any state matches, a program has only checkpointed the node's WAL. Otherwise:
//!
//! | if the file | then the node |
//! |---|---|
//! | was not written ([`crate::db::storage::stamp`]) | marks it corrupt, and repairs it |
//! | is intact, and its change is known to build on the last entry | commits the difference (`crate::gate::takeover`) |
//! | is in any other state | sets it aside (`kept.rs`) if it is intact, and repairs it |
//!
//! Until the change is resolved, the database can't be read, and no checkpoint changes its file. The evidence is
//! recorded before the node modifies the files ([`FileMark::Changed`]), so a restart reaches the same decision. A file
//! without any evidence is verified after the replay (`unproven`).
//!
//! A change isn't committed if a program still has the database open, if the `-wal` file was removed, if the file was
//! replaced instead of changed in place, or if it was changed in a copy of the data directory before a node first ran
//! there. It must also fit `max-transaction-mib`, and pass `integrity_check`, which needs the space of a copy. If the
//! schema uses the app's own collations or functions, only `quick_check` can run.

mod frames;
pub(crate) mod inspection;
pub(crate) mod kept;

use crate::db::storage::stamp::FileMark;
use crate::runtime::holds;
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::{DbChecksum, PageHashes};

/// A changed database file, compared with the log.
#[derive(Debug)]
pub(crate) struct OfflineChange {
    hashes: PageHashes,
    /// The hashes of the last checkpoint.
    checkpointed: PageHashes,
    /// As in [`FileMark::Changed`].
    base: Option<u64>,
    proposed: Option<DbChecksum>,
    is_known: bool,
}

impl OfflineChange {
    /// The pages that differ from the log's state.
    pub(crate) fn differing(&self, log: &PageHashes) -> impl Iterator<Item = PageNo> {
        let all = (1..=self.hashes.len().max(log.len())).map(PageNo);
        all.filter(|page| self.hashes.get(*page) != log.get(*page))
    }

    /// Compares the file with the state after the applied entry `index`, whose hashes are `log`.
    pub(crate) fn follow(&mut self, index: u64, log: &PageHashes) {
        if let Some(proposed) = self.proposed {
            // If the node has proposed a change, the file once had the proposed state. A match with an earlier state
            // then means that another write has undone the change.
            if Some(index) <= self.base || log.checksum() != proposed {
                return;
            }
            self.base = Some(index);
        }
        self.is_known |= (self.hashes.checksum(), self.hashes.len()) == (log.checksum(), log.len());
    }

    /// Whether the changed file equals the state after some log entry.
    pub(crate) fn is_known(&self) -> bool {
        self.is_known
    }
}

/// How to resolve an offline change.
#[derive(Debug)]
pub(crate) enum FileChange {
    /// Nothing has to be done, as the file equals the state after a log entry.
    Known,
    /// The change must not be adopted, for this reason.
    Doubtful(&'static str),
    /// The pages to commit to adopt the change, and the changed database's size in pages.
    Pages(Vec<PageNo>, u32),
}

impl OfflineChange {
    /// Decides what to do about the change, given the cluster's last entry and the hashes after it.
    pub(crate) fn decide(&self, last: u64, log: &PageHashes) -> FileChange {
        let (pages, lock) = (self.hashes.len(), log.page_size().lock_page());
        let differing = self.differing(log);
        let mut differing: Vec<_> = differing.filter(|page| page.0 <= pages && *page != lock).collect();
        // Page contents can't prove that the file had a commit, but stale pages suggest that its WAL was removed.
        let is_stale = |page: &PageNo| self.hashes.get(*page) == self.checkpointed.get(*page);
        match self.base {
            None => FileChange::Doubtful("the change is not known to be based on an intact, current replica"),
            Some(base) if base != last && holds!(Proof) => {
                FileChange::Doubtful("the database has commits that the file is not known to contain")
            }
            Some(_) if self.proposed.is_none() && differing.iter().any(is_stale) && holds!(Proof) => {
                FileChange::Doubtful("the file seems to lack commits that were in its WAL")
            }
            Some(_) => {
                if differing.is_empty() {
                    // A transaction needs at least one page.
                    differing.push(PageNo(1));
                }
                FileChange::Pages(differing, pages)
            }
        }
    }

    /// Notes that the change is about to be proposed, and returns the mark that records this.
    pub(crate) fn mark_proposed(&mut self) -> FileMark {
        self.proposed = Some(self.hashes.checksum());
        FileMark::Changed { base: self.base, proposed: self.proposed }
    }

    /// The hashes of the changed file.
    pub(crate) fn hashes(&self) -> &PageHashes {
        &self.hashes
    }
}
