//! Counts the fences and repairs of each replica since the node's start. Most repairs end before the next status
//! request, so only these counters show a disk that keeps corrupting pages.

use quire_node_core::command::DbId;
use quire_node_util::lock::lock;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// The counters of one replica, in `/status`.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct RepairStats {
    /// How often the replica was fenced.
    pub fences: u64,
    /// The reason of the last fence.
    pub(crate) last_fence: Option<String>,
    /// States that were installed from other nodes, by a repair or a snapshot.
    pub installs: u64,
    /// The pages of those states that had to be transferred.
    pub(crate) installed_pages: u64,
}

/// The counters of all replicas. They are kept for closed and dropped databases, so their sums never decrease.
#[derive(Debug, Default)]
pub struct Repairs(Mutex<BTreeMap<DbId, RepairStats>>);

impl Repairs {
    pub(crate) fn record_fence(&self, id: DbId, why: &str) {
        let mut all = lock(&self.0);
        let stats = all.entry(id).or_default();
        stats.fences += 1;
        stats.last_fence = Some(why.to_owned());
    }

    pub(crate) fn record_install(&self, id: DbId, pages: u64) {
        let mut all = lock(&self.0);
        let stats = all.entry(id).or_default();
        stats.installs += 1;
        stats.installed_pages += pages;
    }

    pub(crate) fn of(&self, id: DbId) -> RepairStats {
        lock(&self.0).get(&id).cloned().unwrap_or_default()
    }

    /// The sum of one counter over all replicas.
    pub fn total(&self, counter: fn(&RepairStats) -> u64) -> u64 {
        lock(&self.0).values().map(counter).sum()
    }
}
