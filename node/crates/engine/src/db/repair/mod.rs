//! Detects and repairs faults of a replica. `Health` is the part of a database's state that tracks them; the submodules
//! depend only on [`super::storage`].
//!
//! | module | |
//! |---|---|
//! | `fence`, `stats` | why a replica isn't served; counters of fences and repairs |
//! | `verification`, `compare` | the results of `quire verify`; compares a file with its stamp and hashes |
//! | [`offline`], `external` | changes by other programs to a closed database; to an open database |
//! | `on_open`, `rebuild` | repairs files that prevent opening a database; replaces lost files of an open database |
//! | `install` | installs a state from another node |

pub(crate) mod compare;
pub(crate) mod external;
pub(crate) mod fence;
pub(crate) mod install;
pub mod offline;
pub(crate) mod on_open;
pub(crate) mod rebuild;
pub(crate) mod stats;
pub(crate) mod verification;

use crate::db::recent::remember;
use crate::db::storage::side_file::ScrubMark;
use fence::Fence;
use quire_vfs::format::transaction::TxnId;
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use verification::{Hashed, Scrubbed, Verification};

/// Whether a replica may be served, and the progress of its checks and its repair.
#[derive(Debug)]
pub(crate) struct Health {
    fence: Option<Fence>,
    transfer: Option<Progress>,
    scrub_mark: ScrubMark,
    verifications: VecDeque<Verification>,
    /// Index and id of the transactions published on this node before the restart, which the database file may lack.
    published_before: Vec<(u64, TxnId)>,
    /// When the replica was first seen to lack an entry that the log has already passed.
    stranded_since: Option<Instant>,
}

/// The progress of a transfer, in pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Progress {
    /// Pages received so far.
    pub received: u64,
    /// Pages that the source sends in this transfer.
    pub total: u64,
}

impl Health {
    pub(crate) fn fence(&self) -> Option<&Fence> {
        self.fence.as_ref()
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.fence.is_some()
    }

    /// The progress of a transfer from another node.
    pub(crate) fn transfer(&self) -> Option<Progress> {
        self.transfer
    }

    /// The progress of the background scrub, which survives restarts.
    pub(crate) fn scrub_mark(&self) -> ScrubMark {
        self.scrub_mark
    }

    /// The result of the verification at an entry.
    pub(crate) fn verification(&self, index: u64) -> Option<Verification> {
        self.verifications.iter().find(|verification| verification.index == index).cloned()
    }

    /// Index and id of the transactions published on this node before the restart, which the database file may lack.
    pub(crate) fn published_before(&self) -> &[(u64, TxnId)] {
        &self.published_before
    }

    pub(super) fn new(
        fence: Option<Fence>,
        scrub_mark: ScrubMark,
        published_before: Vec<(u64, TxnId)>,
    ) -> Health {
        let verifications = VecDeque::new();
        Health { fence, transfer: None, scrub_mark, verifications, published_before, stranded_since: None }
    }

    pub(super) fn set_fence(&mut self, fence: Fence) {
        self.fence = Some(fence);
    }

    pub(super) fn lift_fence(&mut self) {
        self.fence = None;
    }

    /// Records why fetching the state from another node failed.
    pub(super) fn set_unrepaired(&mut self, why: String) {
        if let Some(fence) = &mut self.fence {
            fence.set_unrepaired(why);
        }
    }

    pub(super) fn set_transfer(&mut self, progress: Option<Progress>) {
        self.transfer = progress;
    }

    pub(super) fn set_scrub_mark(&mut self, mark: ScrubMark) {
        self.scrub_mark = mark;
    }

    /// Records the first results of a verification. Returns whether the file has to be hashed, which is never the case
    /// for a fenced replica.
    pub(super) fn begin_verification(
        &mut self,
        mut verification: Verification,
        files: bool,
        scrub: bool,
    ) -> bool {
        if scrub {
            verification.scrubbed = Scrubbed::InProgress;
        }
        match &self.fence {
            Some(fence) => verification.file = Hashed::Failed(format!("fenced: {}", fence.why())),
            None if files => verification.file = Hashed::InProgress,
            None => {}
        }
        let needs_hash = verification.file == Hashed::InProgress;
        remember(&mut self.verifications, verification);
        needs_hash
    }

    /// Records a later result of the verification at `index`.
    pub(super) fn update_verification(&mut self, index: u64, update: impl FnOnce(&mut Verification)) {
        self.verifications.iter_mut().find(|verification| verification.index == index).map(update);
    }

    pub(super) fn verifications(&self) -> &VecDeque<Verification> {
        &self.verifications
    }

    /// Restores the verification results from before the database was closed.
    pub(super) fn restore_verifications(&mut self, verifications: VecDeque<Verification>) {
        self.verifications = verifications;
    }

    /// Records whether the replica lacks an entry that the log has passed. If it does, returns for how long.
    pub(super) fn track_stranded(&mut self, is_stranded: bool, now: Instant) -> Option<Duration> {
        self.stranded_since = is_stranded.then(|| self.stranded_since.unwrap_or(now));
        self.stranded_since.map(|since| now.saturating_duration_since(since))
    }
}
