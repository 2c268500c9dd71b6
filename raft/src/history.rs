//! Protects a node's history from disks that went back in time: VM snapshots, restored backups, lost writes.
//!
//! Raft assumes that a node never loses what it has synced. A violation shows up in a leader's messages in one of two
//! ways, so this module checks those messages before openraft sees them.
//!
//! # Divergence
//! A leader has every committed entry. If its log contradicts an entry that this node knows to be committed, a majority
//! has lost that entry and continued without it. This node has then applied changes that the rest of the cluster lacks,
//! and replication can't undo them. The node records the divergence in `DIR/diverged`, stops, and refuses to start
//! again.
//!
//! - Along a log, the leader id (term, node) never decreases. So two positions can contradict each other even if their
//!   indexes differ.
//! - A snapshot has only one position to check. So a snapshot offer also carries the *boundaries* of the leader's
//!   history: the first and the last entry of each earlier leader. Boundaries outlive purges, as they are stored in
//!   `DIR/history` (`history/file.rs`).
//! - After a restore, a node can be elected twice in one term, and assign the same position to a different entry. So a
//!   resent entry is compared with the stored entry.
//! - A deposed leader's log may legitimately differ, but the entries that it reports as committed must match. If they
//!   don't, a node that has no live leader stops, because its higher term would otherwise depose the leader of the
//!   running cluster.
//!
//! # Rollback
//! A heartbeat names the last entry that this node has acknowledged to that leader. If the log lacks that entry, the
//! log was rolled back. The node first records the entry's position, and then responds with a conflict, which makes the
//! leader resend the log (`net/appends.rs`). Until the node has caught up, it doesn't stand for election, and votes
//! only for candidates that are at least as up to date as its log was before the rollback. Refusing all candidates
//! would deadlock a cluster of two.

pub(crate) mod file;

use std::cmp::Ordering;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;

use crate::log::LogStore;
use crate::machine::Machine;
use crate::types::{C, Entry, LogId, Vote, position};
use crate::{LogError, LogPosition, NodeId, StartError};
use file::Record;

/// The maximum number of stored boundaries, two per leader. A node whose history is older than all of them can't be
/// checked.
pub(crate) const MAX_BOUNDARIES: usize = 8192;

/// Fails if the Raft directory belongs to a node that has diverged from its cluster. [`crate::Raft::start`] also checks
/// this; call this function to check before opening other files.
///
/// # Errors
/// [`StartError::Diverged`], or [`StartError::Log`] if the directory can't be read.
pub fn refuse_diverged(dir: &Path) -> Result<(), StartError> {
    file::divergence(dir)?.map_or(Ok(()), |why| Err(StartError::Diverged(why)))
}

/// The lowest index at which a leader's message contradicts this node's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Contradiction(u64);

/// Checks leaders' messages against this node's history, and records rollbacks and divergence.
pub(crate) struct History {
    node: NodeId,
    dir: PathBuf,
    log: LogStore,
    machine: Machine,
    record: Mutex<Record>,
    /// The record as it is on disk. Locked while the file is written.
    stored: tokio::sync::Mutex<Record>,
    diverged: OnceLock<String>,
}

impl History {
    pub(crate) fn open(node: NodeId, dir: &Path, log: LogStore, machine: Machine) -> Result<Self, LogError> {
        let stored = file::load(dir)?;
        let (record, stored) = (Mutex::new(stored.clone()), stored.into());
        Ok(History { node, dir: dir.to_owned(), log, machine, record, stored, diverged: OnceLock::new() })
    }

    /// Why this node has stopped, if it has diverged.
    pub(crate) fn divergence_reason(&self) -> Option<String> {
        self.diverged.get().cloned()
    }

    /// The last entry that this node has acknowledged, if a rollback has removed it from the log.
    pub(crate) fn lost_entry(&self) -> Option<LogPosition> {
        let acknowledged = self.record().acknowledged?;
        (self.log.last() < Some(acknowledged)).then_some(acknowledged)
    }

    pub(crate) fn may_campaign(&self) -> bool {
        self.diverged.get().is_none() && self.lost_entry().is_none()
    }

    /// Whether this node may vote for a candidate whose log ends at `last`. That log must be long enough to hold the
    /// entries that this node has lost or knows to be committed. Raft's own rule prefers a higher term to a longer log,
    /// which is safe only if no log has diverged.
    pub(crate) fn may_vote_for(&self, last: Option<&LogId>) -> bool {
        let last = last.map(position);
        let is_long_enough = self.committed().is_none_or(|committed| {
            last.is_some_and(|last| last.index >= committed.index && are_compatible(last, committed))
        });
        is_long_enough && last >= self.lost_entry()
    }

    /// Whether `leader` is deposed, because this node has voted for a later leader.
    pub(crate) fn is_deposed(&self, leader: &Vote) -> bool {
        let id = |vote: &Vote| (vote.leader_id().term, vote.leader_id().node_id);
        self.log.vote().is_some_and(|local| id(&local) > id(leader))
    }

    /// Compares positions that a leader reports as committed with this node's history.
    pub(crate) fn check_committed(
        &self,
        positions: impl IntoIterator<Item = LogPosition>,
    ) -> Option<Contradiction> {
        let committed = self.committed()?;
        let contradicting = positions.into_iter().filter(|remote| self.contradicts(*remote, committed));
        contradicting
            .map(|remote| Contradiction(remote.index.min(committed.index)))
            .reduce(|a, b| Contradiction(a.0.min(b.0)))
    }

    /// Checks the part of a leader's log that an append request contains.
    pub(crate) async fn check_log(
        &self,
        append: &AppendEntriesRequest<C>,
    ) -> io::Result<Option<Contradiction>> {
        let ids = append.prev_log_id.iter().chain(append.entries.iter().map(|entry| &entry.log_id));
        let contradiction = match self.check_committed(ids.map(position)) {
            None => self.compare_resent(&append.entries).await?,
            contradiction => contradiction,
        };
        // Check for a deposed sender last: a later leader may have made this node commit other entries meanwhile.
        Ok(contradiction.filter(|_| !self.is_deposed(&append.vote)))
    }

    /// Records a rollback if the log lacks the entry that a heartbeat reports as acknowledged by this node.
    pub(crate) async fn record_acknowledged(&self, leader: &Vote, acknowledged: LogPosition) {
        let has_entry = self.log.position_at(acknowledged.index) == Some(acknowledged)
            || self.committed().is_some_and(|committed| committed.index >= acknowledged.index);
        // Check the log before the vote: a later leader may have truncated the entry.
        if !has_entry && !self.is_deposed(leader) {
            if self.lost_entry().is_none() {
                tracing::warn!(
                    %acknowledged,
                    last = self.log.last().map(|last| last.index),
                    "this node's log was rolled back: it lacks entries that it had acknowledged, and is catching up"
                );
            }
            return self
                .update(|record| record.acknowledged = record.acknowledged.max(Some(acknowledged)))
                .await;
        }
        let Some(lost) = self.record().acknowledged else { return };
        if self.log.position_at(self.log.durable()) >= Some(lost) {
            tracing::info!(acknowledged = %lost, "the log has caught up after its rollback");
            self.update(|record| record.acknowledged = record.acknowledged.filter(|at| *at != lost)).await;
        }
    }

    /// The boundaries of the committed history, oldest first.
    pub(crate) fn boundaries(&self) -> Vec<LogPosition> {
        let in_log = self.committed().map(|committed| self.log.boundaries(committed));
        merge(&self.record().boundaries, &in_log.unwrap_or_default())
    }

    /// Stores boundaries of the committed history, taken from the log before a purge or from an installed snapshot.
    pub(crate) async fn store_boundaries(&self, boundaries: &[LogPosition]) {
        self.update(|record| record.boundaries = merge(&record.boundaries, boundaries)).await;
    }

    /// Records that this node has diverged from the cluster of `leader`. The caller stops the core.
    pub(crate) async fn record_divergence(&self, leader: NodeId, Contradiction(first): Contradiction) {
        let (node, last) =
            (self.node, self.committed().map_or(first, |committed| committed.index.max(first)));
        let reason = format!(
            "node {node} has diverged from the cluster: its entries {first} to {last}, and perhaps earlier ones, are \
             not in the history of the leader, node {leader}. Nodes were probably restored from snapshots or backups \
             of different ages. This node's files are kept, as they may have commits that the cluster lacks: copy \
             what you need. Then run `quire remove {node}`, and let the machine join under a new node id with an \
             empty data directory"
        );
        self.store_divergence(reason).await;
    }

    /// Records why this node must never run again. The caller stops the core.
    pub(crate) async fn store_divergence(&self, reason: String) {
        // Take the lock first, so that concurrent callers also wait until the file is written.
        let _writing = self.stored.lock().await;
        if self.diverged.set(reason.clone()).is_ok() {
            tracing::error!("{reason}");
            if let Err(error) = self.write(move |dir| file::store_divergence(dir, &reason)).await {
                tracing::error!(%error, "the divergence can't be recorded: don't start this node again");
            }
        }
    }

    /// The last entry that this node knows to be committed. After a snapshot, the log may not have it yet.
    fn committed(&self) -> Option<LogPosition> {
        [self.log.committed(), self.machine.applied()].into_iter().flatten().max_by_key(|at| at.index)
    }

    /// Whether a leader's entry at `remote` is incompatible with this node's history up to `committed`.
    fn contradicts(&self, remote: LogPosition, committed: LogPosition) -> bool {
        if !are_compatible(remote, committed) {
            return true;
        }
        if remote.index >= committed.index {
            return false;
        }
        // A log that a snapshot is about to replace may have entries that were never committed.
        let is_current = self.log.position_at(committed.index) == Some(committed);
        match self.log.position_at(remote.index).filter(|_| is_current) {
            Some(local) => local != remote,
            None => self.record().boundaries.iter().any(|local| !are_compatible(remote, *local)),
        }
    }

    /// Finds a resent entry whose payload differs from the log's entry at the same position.
    async fn compare_resent(&self, entries: &[Entry]) -> io::Result<Option<Contradiction>> {
        // Each node that initializes a cluster writes its own entry 0.
        for remote in entries.iter().filter(|entry| entry.log_id.index() > 0) {
            let at = position(&remote.log_id);
            if self.log.position_at(at.index) != Some(at) {
                continue;
            }
            let local = self.log.read_batch(at.index, at.index + 1).await?;
            if local
                .first()
                .is_some_and(|local| local.log_id == remote.log_id && !has_same_payload(local, remote))
            {
                return Ok(Some(Contradiction(at.index)));
            }
        }
        Ok(None)
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the record, and stores it. A failure doesn't stop the caller, as a purge must work on a full disk:
    /// the next update tries again.
    async fn update(&self, change: impl FnOnce(&mut Record)) {
        let mut stored = self.stored.lock().await;
        let (record, is_changed) = {
            let mut record = self.record();
            let before = record.clone();
            change(&mut record);
            (record.clone(), *record != before)
        };
        if record == *stored {
            return;
        }
        let new = record.clone();
        match self.write(move |dir| file::store(dir, &new)).await {
            Ok(()) => *stored = record,
            Err(error) if is_changed => tracing::warn!(%error, "the log's history can't be stored"),
            Err(_) => {}
        }
    }

    async fn write(
        &self,
        write: impl FnOnce(&Path) -> Result<(), LogError> + Send + 'static,
    ) -> Result<(), LogError> {
        let dir = self.dir.clone();
        let written = tokio::task::spawn_blocking(move || write(&dir)).await;
        written.map_err(|error| LogError::Io { path: self.dir.clone(), source: error.into() })?
    }
}

fn leader_of(at: LogPosition) -> (u64, NodeId) {
    (at.term, at.leader)
}

/// Whether one log can have both entries.
fn are_compatible(a: LogPosition, b: LogPosition) -> bool {
    match a.index.cmp(&b.index) {
        Ordering::Less => leader_of(a) <= leader_of(b),
        Ordering::Equal => a == b,
        Ordering::Greater => leader_of(a) >= leader_of(b),
    }
}

fn has_same_payload(a: &Entry, b: &Entry) -> bool {
    match (&a.payload, &b.payload) {
        (EntryPayload::Blank, EntryPayload::Blank) => true,
        (EntryPayload::Normal(a), EntryPayload::Normal(b)) => a.bytes == b.bytes,
        (EntryPayload::Membership(a), EntryPayload::Membership(b)) => a == b,
        _ => false,
    }
}

/// Merges positions of one history, keeping each leader's first and last. For the newest leader it keeps only the
/// first, so that the result changes with elections, not with commits.
fn merge(a: &[LogPosition], b: &[LogPosition]) -> Vec<LogPosition> {
    let mut all = [a, b].concat();
    all.sort_unstable();
    all.dedup();
    let newest = all.last().copied().map(leader_of);
    let mut boundaries = Vec::new();
    for run in all.chunk_by(|a, b| leader_of(*a) == leader_of(*b)) {
        boundaries.extend(run.first());
        boundaries.extend(run.last().filter(|last| run.len() > 1 && Some(leader_of(**last)) != newest));
    }
    boundaries.split_off(boundaries.len().saturating_sub(MAX_BOUNDARIES))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The log whose entries have these terms.
    fn log(mut terms: Vec<u64>) -> Vec<LogPosition> {
        terms.sort_unstable();
        terms.into_iter().zip(0..).map(|(term, index)| LogPosition { term, leader: 1, index }).collect()
    }

    proptest! {
        /// The boundaries in a snapshot offer detect the same contradictions as the full log, wherever the log was
        /// purged.
        #[test]
        fn boundaries_tell_whether_a_purged_log_had_an_entry(
            terms in proptest::collection::vec(1..8u64, 1..30),
            purged_at_once in 1..10usize,
            term in 0..9u64,
            index: prop::sample::Index,
        ) {
            let log = log(terms);
            let (mut boundaries, mut purge_mark) = (Vec::new(), None);
            for purged in log.chunks(purged_at_once) {
                boundaries = merge(&boundaries, &[purge_mark.as_slice(), purged].concat());
                purge_mark = purged.last().copied();
            }
            prop_assert!(boundaries.len() < 2 * 7);
            let entry = LogPosition { term, ..*index.get(&log) };
            let fits = boundaries.iter().chain(&purge_mark).all(|at| are_compatible(entry, *at));
            prop_assert_eq!(fits, log.contains(&entry));
        }
    }

    #[test]
    fn the_newest_boundaries_are_kept() {
        let log = log((0..MAX_BOUNDARIES as u64 + 10).collect());
        assert_eq!(merge(&log, &[]), log[10..]);
    }
}
