//! A small Raft model of five nodes that loses messages, unsynced writes and leaders, and commits by [`QuorumTracker`].
//! Every committed entry must be in the log of every later leader. Disabling any one rule must violate that.

use super::*;
use crate::rng::Rng;

impl Majority {
    /// Counts responses for a leader without a core.
    pub(crate) fn track(&self, leader: NodeId, term: u64, voters: BTreeSet<NodeId>) {
        self.state().tracker =
            Some((QuorumTracker::new(leader, term, vec![voters]), self.log.last_membership()));
    }

    /// The highest index that counts as acknowledged by a member.
    pub(crate) fn counted(&self, member: NodeId) -> Option<u64> {
        self.state().tracker.as_ref()?.0.matched.get(&member).copied()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DisabledRule {
    Nothing,
    /// Entries of earlier terms are counted.
    OwnTerm,
    /// The leader applies entries that it has not synced itself.
    OwnDisk,
    /// Followers respond before they have synced.
    FollowerDisks,
    /// Only the new voters are counted in a joint configuration.
    BothGroups,
    /// A leader keeps using the membership that elected it.
    NewestMembership,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    at: LogPosition,
    /// The voters from here on.
    groups: Option<Vec<BTreeSet<NodeId>>>,
}

#[derive(Default)]
struct Node {
    term: u64,
    log: Vec<Entry>,
    /// Entries on disk.
    durable: usize,
    leads: bool,
    tracker: Option<(QuorumTracker, Vec<BTreeSet<NodeId>>)>,
}

impl Node {
    /// The newest membership in its log.
    fn groups(&self) -> Vec<BTreeSet<NodeId>> {
        self.log
            .iter()
            .rev()
            .find_map(|entry| entry.groups.clone())
            .unwrap_or_else(|| vec![(1..=3).collect()])
    }

    fn last(&self) -> (u64, usize) {
        (self.log.last().map_or(0, |entry| entry.at.term), self.log.len())
    }
}

enum Message {
    /// A leader's log.
    Append {
        term: u64,
        from: NodeId,
        log: Vec<Entry>,
    },
    Response {
        from: NodeId,
        at: LogPosition,
    },
}

struct Cluster {
    disabled: DisabledRule,
    rng: Rng,
    nodes: BTreeMap<NodeId, Node>,
    messages: Vec<(NodeId, Message)>,
    committed: Vec<Entry>,
}

impl Cluster {
    fn new(disabled: DisabledRule, seed: u64) -> Cluster {
        let nodes = (1..=5).map(|id| (id, Node::default())).collect();
        Cluster { disabled, rng: Rng::new(seed), nodes, messages: Vec::new(), committed: Vec::new() }
    }

    fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("a node")
    }

    /// Runs an election in which some voters may be unreachable. Returns false if the new leader lacks a committed
    /// entry.
    fn elect(&mut self, id: NodeId) -> bool {
        let node = self.node(id);
        let (groups, last) = (node.groups(), node.last());
        node.term += 1;
        (node.leads, node.tracker) = (false, None);
        let term = node.term;
        let mut granted = BTreeSet::from([id]);
        for voter in 1..=5 {
            let in_reach = self.rng.below(4) > 0;
            let node = self.node(voter);
            if in_reach && node.term < term && node.last() <= last {
                (node.term, node.leads, node.tracker) = (term, false, None);
                granted.insert(voter);
            }
        }
        if !is_majority(&groups, |id| granted.contains(id)) {
            return true;
        }
        let committed = std::mem::take(&mut self.committed);
        let node = self.node(id);
        let has_all = node.log.starts_with(&committed);
        node.leads = true;
        self.committed = committed;
        self.append(id, None);
        has_all
    }

    fn append(&mut self, id: NodeId, groups: Option<Vec<BTreeSet<NodeId>>>) {
        let node = self.node(id);
        let at = LogPosition { term: node.term, leader: id, index: node.log.len() as u64 + 1 };
        node.log.push(Entry { at, groups });
    }

    /// Takes the next step of a membership change, once the previous one is committed.
    fn change_voters(&mut self, id: NodeId) {
        let committed = self.committed.len();
        // Any three, so that majorities of the old and the new voters can be disjoint.
        let mut next: BTreeSet<NodeId> = (1..=5).collect();
        while next.len() > 3 {
            next.remove(&(self.rng.below(5) + 1));
        }
        // Or one voter more or less, which needs no joint configuration.
        let single = Some(self.rng.below(10) + 1).filter(|voter| *voter <= 5);
        let node = self.node(id);
        let is_settled = node.log[committed.min(node.log.len())..].iter().all(|entry| entry.groups.is_none());
        let has_committed_in_term = node.log.iter().take(committed).any(|entry| entry.at.term == node.term);
        if !is_settled || !has_committed_in_term {
            return;
        }
        let groups = match (&node.groups()[..], single) {
            ([now], Some(voter)) if voter != id && now.contains(&id) => vec![now ^ &BTreeSet::from([voter])],
            ([now], _) => vec![now.clone(), next],
            ([.., next], _) => vec![next.clone()],
            ([], _) => return,
        };
        self.append(id, Some(groups));
    }

    /// Models the handling of a response by openraft and the network, and then [`Majority::record_match`].
    fn on_response(&mut self, id: NodeId, from: NodeId, at: LogPosition) {
        let disabled = self.disabled;
        let node = self.node(id);
        if !node.leads || node.log.get(at.index as usize - 1).is_none_or(|entry| entry.at != at) {
            return;
        }
        let mut groups = node.groups();
        if disabled == DisabledRule::BothGroups {
            groups.drain(..groups.len() - 1);
        }
        let term = node.term;
        let is_current =
            |(_, known): &(QuorumTracker, _)| *known == groups || disabled == DisabledRule::NewestMembership;
        if !node.tracker.as_ref().is_some_and(is_current) {
            node.tracker = Some((QuorumTracker::new(id, term, groups.clone()), groups));
        }
        let durable = if disabled == DisabledRule::OwnDisk { u64::MAX } else { node.durable as u64 };
        let reported =
            if disabled == DisabledRule::OwnTerm { LogPosition { term, leader: id, ..at } } else { at };
        let is_committed =
            node.tracker.as_mut().is_some_and(|(tracker, _)| tracker.record_match(from, reported, durable));
        if is_committed && at.index as usize > self.committed.len() {
            self.committed = self.node(id).log[..at.index as usize].to_vec();
        }
    }

    fn deliver(&mut self, to: NodeId, message: Message) {
        match message {
            Message::Append { term, from, log } => {
                let disabled = self.disabled;
                let node = self.node(to);
                if term < node.term || to == from {
                    return;
                }
                (node.term, node.leads, node.tracker) = (term, false, None);
                let same = node.log.iter().zip(&log).take_while(|(ours, theirs)| ours == theirs).count();
                if same < log.len() {
                    node.log.truncate(same);
                    node.durable = node.durable.min(same);
                    node.log.extend_from_slice(&log[same..]);
                }
                if disabled != DisabledRule::FollowerDisks {
                    node.durable = node.log.len();
                }
                if let Some(last) = log.last() {
                    self.messages.push((from, Message::Response { from: to, at: last.at }));
                }
            }
            Message::Response { from, at } => self.on_response(to, from, at),
        }
    }

    /// Takes a random step. Returns false if a committed entry was lost.
    fn step(&mut self) -> bool {
        let id = self.rng.below(5) + 1;
        match self.rng.below(40) {
            0 => return self.elect(id),
            1 => {
                let node = self.node(id);
                node.log.truncate(node.durable);
                (node.leads, node.tracker) = (false, None);
            }
            2..6 => {
                let node = self.node(id);
                node.durable = node.log.len();
            }
            6..26 if !self.messages.is_empty() => {
                let n = self.rng.index(self.messages.len());
                let (to, message) = self.messages.swap_remove(n);
                if self.rng.below(8) > 0 {
                    self.deliver(to, message);
                }
            }
            step if self.node(id).leads => match step {
                26..28 => self.change_voters(id),
                28..31 => self.append(id, None),
                _ => {
                    let to = self.rng.below(5) + 1;
                    let upto = self.rng.index(3);
                    let node = self.node(id);
                    let log = node.log[..node.log.len().saturating_sub(upto)].to_vec();
                    let append = Message::Append { term: node.term, from: id, log };
                    self.messages.push((to, append));
                }
            },
            _ => {}
        }
        true
    }
}

/// Runs `seeds` simulations. Returns the first seed that loses an entry, and the number of entries committed before it.
fn first_loss(disabled: DisabledRule, seeds: u64) -> (Option<u64>, usize) {
    let mut committed = 0;
    for seed in 0..seeds {
        let mut cluster = Cluster::new(disabled, seed);
        if !(0..3000).all(|_| cluster.step()) {
            return (Some(seed), committed);
        }
        committed += cluster.committed.len();
    }
    (None, committed)
}

#[test]
fn committed_entries_survive_every_election() {
    let (lost, committed) = first_loss(DisabledRule::Nothing, 400);
    assert_eq!(lost, None);
    assert!(committed > 400, "only {committed} entries were committed");
}

#[test]
fn every_commit_rule_is_necessary() {
    use DisabledRule::{BothGroups, FollowerDisks, NewestMembership, OwnDisk, OwnTerm};
    for disabled in [OwnTerm, OwnDisk, FollowerDisks, BothGroups, NewestMembership] {
        assert!(first_loss(disabled, 20_000).0.is_some(), "nothing is lost without {disabled:?}");
    }
}

fn spare_after(voters: &[NodeId], responses: &[(NodeId, u64)]) -> Vec<NodeId> {
    let mut tracker = QuorumTracker::new(1, 1, vec![voters.iter().copied().collect()]);
    for &(member, index) in responses {
        tracker.record_match(member, LogPosition { term: 1, leader: 1, index }, index);
    }
    tracker.spare.into_iter().collect()
}

#[test]
fn members_are_spare_while_a_majority_responds_before_them() {
    assert_eq!(spare_after(&[1, 2, 3], &[(2, 5), (3, 5)]), [3]);
    assert_eq!(
        spare_after(&[1, 2, 3], &[(2, 5), (3, 5), (2, 5)]),
        [3],
        "the response to a commit notice changes nothing"
    );
    assert_eq!(spare_after(&[1, 2, 3], &[(2, 5), (3, 5), (3, 6)]), [0; 0], "node 2 is silent");
    assert_eq!(spare_after(&[1, 2, 3], &[(2, 5), (3, 5), (3, 6), (2, 6)]), [2]);
    assert_eq!(spare_after(&[1, 2, 3, 4, 5], &[(5, 5), (2, 5), (3, 5), (4, 5)]), [3, 4]);
    assert_eq!(
        spare_after(&[1, 2], &[(2, 5), (9, 5), (9, 6), (2, 6)]),
        [0; 0],
        "a learner replaces no voter"
    );
}

#[test]
fn the_members_that_are_not_spare_are_always_a_majority() {
    let mut rng = crate::rng::Rng::new(1);
    let groups = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 3, 4, 5, 6])];
    let (mut tracker, mut has) = (QuorumTracker::new(1, 1, groups.clone()), [0; 8]);
    for newest in 1..10_000 {
        let member = 2 + rng.below(6);
        let index = &mut has[member as usize];
        *index += rng.below(newest - *index + 1);
        tracker.record_match(member, LogPosition { term: 1, leader: 1, index: *index }, newest);
        assert!(is_majority(&groups, |id| !tracker.spare.contains(id)), "{tracker:?}");
    }
}
