//! Detects commits before openraft does: the leader counts its members' responses as it reads them, and applies an
//! entry once a majority has it. openraft reaches the same result a few task switches later; `machine.rs` then skips
//! the entries that are already applied.
//!
//! The tracker also identifies *spare* members, whose responses arrive after a majority already has the entry. They get
//! entries in batches (`net/appends.rs`). Being spare affects when an entry is sent, never whether it is committed.
//!
//! A conflict shows that a member may have lost entries (`history.rs`). Its earlier responses then stop counting,
//! including those that are still in flight: heartbeats use another connection, so their conflict can arrive first.
//!
//! [`QuorumTracker`] is the sans-io logic; [`Majority`] feeds it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use openraft::async_runtime::WatchReceiver;

use crate::lead::LeaderView;
use crate::log::LogStore;
use crate::machine::{Core, Machine};
use crate::net::link::Links;
use crate::quorum::is_majority;
use crate::types::{LogId, position};
use crate::{LogPosition, NodeId};

/// Tracks which members have the entries of a leader's term.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct QuorumTracker {
    leader: NodeId,
    term: u64,
    /// The voters: two groups in a joint configuration.
    groups: Vec<BTreeSet<NodeId>>,
    /// For each member, the highest index of this term that it has acknowledged.
    matched: BTreeMap<NodeId, u64>,
    /// The highest index that this tracker has found to be committed.
    committed: u64,
    /// Members whose last response wasn't needed for a commit. The remaining members always form a majority.
    spare: BTreeSet<NodeId>,
}

impl QuorumTracker {
    pub(crate) fn new(leader: NodeId, term: u64, groups: Vec<BTreeSet<NodeId>>) -> QuorumTracker {
        QuorumTracker { leader, term, groups, matched: BTreeMap::new(), committed: 0, spare: BTreeSet::new() }
    }

    /// Records that `member` has synced everything up to `at`, and the leader everything up to `durable`. Returns true
    /// the first time that `at` is both committed and locally durable.
    pub(crate) fn record_match(&mut self, member: NodeId, at: LogPosition, durable: u64) -> bool {
        // An entry of an earlier term isn't committed by a majority alone: another leader may still replace
        // it.
        if (at.term, at.leader) != (self.term, self.leader) {
            return false;
        }
        let is_progress = self.matched.insert(member, at.index) < Some(at.index);
        let has_entry =
            |id: &NodeId| *id == self.leader || self.matched.get(id).is_some_and(|index| *index >= at.index);
        if is_progress {
            match is_majority(&self.groups, |id| *id != member && !self.spare.contains(id) && has_entry(id)) {
                true => self.spare.insert(member),
                false => self.spare.remove(&member),
            };
        }
        let is_new_commit = at.index > self.committed && durable >= at.index;
        if !is_new_commit || self.groups.is_empty() || !is_majority(&self.groups, has_entry) {
            return false;
        }
        self.committed = at.index;
        true
    }
}

/// Applies entries as soon as a response shows that they are committed.
pub(crate) struct Majority {
    log: LogStore,
    machine: Machine,
    links: Arc<Links>,
    core: OnceLock<Core>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The tracker, and the index of the membership that it was built from.
    tracker: Option<(QuorumTracker, Option<u64>)>,
    /// How often each member's log may have been rolled back.
    rollbacks: BTreeMap<NodeId, u64>,
}

impl Majority {
    pub(crate) fn new(log: LogStore, machine: Machine, links: Arc<Links>) -> Majority {
        Majority { log, machine, links, core: OnceLock::new(), state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn log(&self) -> &LogStore {
        &self.log
    }

    /// Supplies the core once openraft has started.
    pub(crate) fn attach(&self, core: Core) {
        let _ = self.core.set(core);
    }

    /// Records a member's response: it has synced everything up to `at`. `rollbacks` is the member's count from before
    /// the request was sent. If that has changed, ignores the response and returns false.
    pub(crate) fn record_match(&self, member: NodeId, rollbacks: u64, at: &LogId) -> bool {
        let at = position(at);
        let mut state = self.state();
        if state.rollbacks.get(&member).is_some_and(|now| *now != rollbacks) {
            return false;
        }
        let tracker = &mut state.tracker;
        let membership = self.log.last_membership();
        let is_current = |(tracker, built_from): &(QuorumTracker, Option<u64>)| {
            (tracker.term, tracker.leader, *built_from) == (at.term, at.leader, membership)
        };
        if !tracker.as_ref().is_some_and(is_current) {
            *tracker = self.new_tracker(&at).map(|tracker| (tracker, membership));
        }
        let Some((tracker, _)) = tracker else { return true };
        let was_spare = tracker.spare.contains(&member);
        let is_committed = tracker.record_match(member, at, self.log.durable());
        // A member in eager mode gets each entry at once anyway, so count it as needed and let another member be spare.
        tracker.spare.retain(|id| !self.links.eager.of(*id).is_enabled());
        if was_spare && !tracker.spare.contains(&member) {
            // Flush this member's batch. Another member may become spare now, and the next commit would otherwise wait
            // for both batches.
            self.links.eager.of(member).wake();
        }
        if is_committed {
            self.machine.apply_early(at);
            self.links.eager.notify_committed(at);
        }
        true
    }

    /// Whether openraft has recorded that `member` has the entry at `index`.
    pub(crate) fn is_matched(&self, member: NodeId, index: u64) -> bool {
        let Some(metrics) = self.core.get().map(Core::metrics) else { return false };
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref().and_then(|all| *all.get(&member)?);
        matched.is_some_and(|matched| matched.index() >= index)
    }

    /// Records that a member may have lost acknowledged entries, so that its earlier responses no longer count.
    pub(crate) fn record_rollback(&self, member: NodeId) {
        let mut state = self.state();
        *state.rollbacks.entry(member).or_default() += 1;
        if let Some((tracker, _)) = &mut state.tracker {
            tracker.matched.remove(&member);
        }
    }

    /// How often [`Majority::record_rollback`] was called for a member.
    pub(crate) fn rollbacks(&self, member: NodeId) -> u64 {
        self.state().rollbacks.get(&member).copied().unwrap_or_default()
    }

    /// Whether the next entries for a member may be delayed: it is spare, and `sent` is the end of the log.
    pub(crate) fn can_defer(&self, member: NodeId, sent: Option<&LogId>) -> bool {
        self.state().tracker.as_ref().is_some_and(|(tracker, _)| tracker.spare.contains(&member))
            && sent.map(position) == self.log.last()
    }

    /// Builds a tracker for the term of `at`. `None` until openraft has reported this node's leadership.
    fn new_tracker(&self, at: &LogPosition) -> Option<QuorumTracker> {
        let lead = LeaderView::of(self.core.get()?, &self.log)?;
        let leader = lead.vote.leader_id();
        let is_same_leader = lead.is_newest && (leader.term, leader.node_id) == (at.term, at.leader);
        is_same_leader.then(|| QuorumTracker::new(leader.node_id, leader.term, lead.groups))
    }
}

#[cfg(test)]
mod tests;
