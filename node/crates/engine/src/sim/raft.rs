//! A small Raft, sans-io: terms, votes, a log of which the end may be unsynced, leaders that are deposed without
//! knowing it. It exists to hand the product every order of events that Raft allows, and more often than the real one
//! would: it has no pre-vote, and its elections are as frequent as the seed chooses. The real one has tests of its own.

mod pair;

use quire_raft::rng::Rng;
use quire_raft::{LogPosition, Payload, Peer, RaftStatus, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum number of entries in one message.
const BATCH: usize = 16;

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) position: LogPosition,
    pub(crate) payload: Payload,
}

/// A message between replicas. Lengths count entries from the beginning of the log.
#[derive(Clone, Debug)]
pub(crate) enum Message {
    Vote { term: u64, last: Option<LogPosition> },
    Voted { term: u64, granted: bool },
    Append { term: u64, previous: Option<LogPosition>, entries: Vec<Entry>, commit: u64, sent: Instant },
    Appended { term: u64, matched: Result<u64, u64>, sent: Instant },
    Refused { term: u64, voted: Option<u64> },
}

impl Message {
    /// The bytes of the commands that it carries.
    pub(crate) fn command_bytes(&self) -> usize {
        let Message::Append { entries, .. } = self else { return 0 };
        entries
            .iter()
            .map(|entry| if let Payload::Command(bytes) = &entry.payload { bytes.len() } else { 0 })
            .sum()
    }
}

/// An action or event that a replica passes to the simulation.
#[derive(Debug)]
pub(crate) enum Output {
    Send(u64, Message),
    /// Truncate the log from this index on.
    Cut(u64),
    /// Sync the appended entries.
    Sync,
    /// This member needs entries that were purged: send it a snapshot instead.
    Offer(u64),
    /// This replica is no longer the leader.
    Deposed,
    /// An entry that was committed is gone: a bug of this model, or of the disk.
    Lost(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Follower,
    Candidate,
    Leader,
}

#[derive(Debug)]
struct Ack {
    to: u64,
    term: u64,
    upto: u64,
    sent: Instant,
}

#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) id: u64,
    pub(crate) members: Vec<u64>,
    /// The last membership entry in the log, and its voters.
    pub(crate) membership: LogPosition,
    voters: Vec<u64>,
    pub(crate) term: u64,
    pub(crate) voted: Option<u64>,
    pub(crate) log: Vec<Entry>,
    /// The number of entries on disk.
    pub(crate) synced: u64,
    /// The first entry that the log store still has.
    pub(crate) first: u64,
    pub(crate) role: Role,
    pub(crate) leader: Option<u64>,
    votes: BTreeSet<u64>,
    next: BTreeMap<u64, u64>,
    matched: BTreeMap<u64, u64>,
    heard: BTreeMap<u64, Instant>,
    acks: Vec<Ack>,
    pub(crate) commit: u64,
    pub(crate) applied: u64,
    pub(crate) election: Instant,
    pub(crate) may_campaign: bool,
    /// When the last message of a leader arrived.
    pub(crate) leader_heard: Option<Instant>,
    /// When it last heard from a leader, or from a follower as the leader; initially, when it started.
    pub(crate) contact: Instant,
    /// Whether it can store neither entries nor votes.
    pub(crate) is_disk_stalled: bool,
    /// The last entry of the log before the disk was restored from a backup. Cleared once the replica has caught up.
    pub(crate) restored: Option<LogPosition>,
    heartbeat: Instant,
}

impl Replica {
    pub(crate) fn new(id: u64, members: Vec<u64>, first: Entry, now: Instant) -> Replica {
        Replica {
            id,
            membership: first.position,
            voters: members.clone(),
            members,
            term: 0,
            voted: None,
            log: vec![first],
            synced: 1,
            first: 0,
            role: Role::Follower,
            leader: None,
            votes: BTreeSet::new(),
            next: BTreeMap::new(),
            matched: BTreeMap::new(),
            heard: BTreeMap::new(),
            acks: Vec::new(),
            commit: 0,
            applied: 0,
            election: now,
            may_campaign: true,
            leader_heard: None,
            contact: now,
            is_disk_stalled: false,
            restored: None,
            heartbeat: now,
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.log.len() as u64
    }

    /// The last of the first `len` entries. Logs are compared by whole positions, as a term of a pair can have two leaders.
    fn position_before(&self, len: u64) -> Option<LogPosition> {
        len.checked_sub(1).and_then(|n| self.log.get(n as usize)).map(|entry| entry.position)
    }

    fn term_before(&self, len: u64) -> u64 {
        self.position_before(len).map_or(0, |position| position.term)
    }

    fn others(&self) -> Vec<u64> {
        self.members.iter().copied().filter(|id| *id != self.id).collect()
    }

    fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Discards the volatile state, as a crash does.
    pub(crate) fn crash(&mut self) {
        (self.role, self.leader) = (Role::Follower, None);
        (self.may_campaign, self.leader_heard) = (true, None);
        self.acks.clear();
        self.votes.clear();
    }

    /// Adopts the length and the commit count that the log store has after a crash.
    pub(crate) fn recover(&mut self, kept: u64, commit: u64) {
        self.truncate(kept);
        (self.synced, self.commit) = (kept, commit);
    }

    /// Keeps the first `len` entries.
    pub(crate) fn truncate(&mut self, len: u64) {
        self.log.truncate(len as usize);
        self.synced = self.synced.min(len);
        if (1..=self.membership.index).contains(&len) {
            self.update_membership();
        }
    }

    /// Adds an entry, unless the log has it. It replaces a different one, and all that follow.
    fn accept(&mut self, entry: Entry, out: &mut Vec<Output>) {
        let at = entry.position.index;
        if self.log.get(at as usize).is_some_and(|own| own.position != entry.position) {
            if at < self.commit {
                out.push(Output::Lost(at));
            }
            self.truncate(at);
            out.push(Output::Cut(at));
        }
        if at == self.len() {
            let is_membership = matches!(entry.payload, Payload::Membership(_));
            self.log.push(entry);
            if is_membership {
                self.update_membership();
            }
        }
    }

    /// Restores the log from a backup. Until it has caught up, the replica doesn't stand for election, and votes as if
    /// it still had the lost log. A real node learns of that log from the leader; Raft guarantees nothing for a node
    /// that votes before then.
    pub(crate) fn roll_back(&mut self, log: Vec<Entry>, synced: u64, commit: u64) {
        self.restored = self.restored.max(self.position_before(self.synced));
        (self.log, self.synced, self.commit) = (log, synced, commit);
        self.update_membership();
    }

    /// Restarts the replica over a state machine that has `durable` entries on disk.
    pub(crate) fn restart(&mut self, durable: u64, now: Instant, rng: &mut Rng) {
        (self.applied, self.contact) = (durable, now);
        self.commit = self.commit.max(durable);
        self.wait_for_leader(now, rng);
    }

    fn wait_for_leader(&mut self, now: Instant, rng: &mut Rng) {
        self.election = now + ELECTION_TIMEOUT + rng.millis(0, 600);
    }

    fn step_down(&mut self, term: u64, out: &mut Vec<Output>) {
        if term > self.term {
            (self.term, self.voted, self.leader) = (term, None, None);
        }
        if self.role == Role::Leader {
            out.push(Output::Deposed);
        }
        self.role = Role::Follower;
    }

    /// Sends heartbeats or starts an election, if either is due.
    pub(crate) fn tick(&mut self, now: Instant, rng: &mut Rng) -> Vec<Output> {
        let mut out = Vec::new();
        if self.role == Role::Leader {
            if now >= self.heartbeat {
                self.heartbeat = now + HEARTBEAT_INTERVAL;
                self.others().into_iter().for_each(|to| self.append_to(to, now, &mut out));
            }
        } else if now >= self.election
            && self.may_campaign
            && self.restored.is_none()
            && !self.is_disk_stalled
        {
            return self.elect(now, rng);
        }
        out
    }

    fn stand(&mut self, now: Instant, rng: &mut Rng, out: &mut Vec<Output>) {
        self.step_down(self.term + 1, out);
        (self.voted, self.role) = (Some(self.id), Role::Candidate);
        self.votes = BTreeSet::from([self.id]);
        self.wait_for_leader(now, rng);
        if self.is_sole_voter() {
            return self.lead(now, out);
        }
        let message = Message::Vote { term: self.term, last: self.position_before(self.len()) };
        out.extend(self.others().into_iter().map(|to| Output::Send(to, message.clone())));
    }

    /// Makes the replica stand for election at its next tick. A leader steps down first.
    pub(crate) fn rush(&mut self, now: Instant) -> Vec<Output> {
        let mut out = Vec::new();
        self.step_down(self.term, &mut out);
        (self.leader, self.election) = (None, now);
        out
    }

    /// Steps down as the leader of `term`, and lets the others stand for election first.
    pub(crate) fn resign(&mut self, term: u64, now: Instant) -> Option<Vec<Output>> {
        (self.role == Role::Leader && self.term == term).then(|| self.rush(now + 10 * ELECTION_TIMEOUT))
    }

    /// The leader's machine rejects packets, so the replica stands for election once a heartbeat is late. The old
    /// leader may then still count on its quorum.
    pub(crate) fn suspect_leader(&mut self, now: Instant, rng: &mut Rng) {
        self.leader = None;
        self.election = self.election.min(now + HEARTBEAT_INTERVAL + rng.millis(0, 100));
    }

    fn lead(&mut self, now: Instant, out: &mut Vec<Output>) {
        (self.role, self.leader) = (Role::Leader, Some(self.id));
        let len = self.len();
        self.next = self.others().into_iter().map(|id| (id, len)).collect();
        self.matched.clear();
        self.heard.clear();
        self.heartbeat = now + HEARTBEAT_INTERVAL;
        self.push(Payload::Blank, now, out);
    }

    fn push(&mut self, payload: Payload, now: Instant, out: &mut Vec<Output>) -> u64 {
        let index = self.len();
        let position = LogPosition { term: self.term, leader: self.id, index };
        self.accept(Entry { position, payload }, out);
        out.push(Output::Sync);
        self.others().into_iter().for_each(|to| self.append_to(to, now, out));
        index
    }

    /// Appends a command, on the leader; returns its index.
    pub(crate) fn propose(&mut self, payload: Payload, now: Instant) -> Option<(u64, Vec<Output>)> {
        let mut out = Vec::new();
        (self.role == Role::Leader).then(|| (self.push(payload, now, &mut out), out))
    }

    /// Installs a snapshot that covers `all`, a prefix of the committed log. Later local entries are kept if the local
    /// log matches the snapshot's last entry.
    pub(crate) fn install(&mut self, all: Vec<Entry>) {
        let len = all.len() as u64;
        let last = |log: &[Entry]| log.get(all.len() - 1).map(|entry| entry.position);
        if last(&self.log) != last(&all) {
            (self.log, self.synced) = (all, len);
            self.update_membership();
        }
        self.synced = self.synced.max(len);
        self.commit = self.commit.max(len);
        self.applied = self.applied.max(len);
        self.first = self.first.max(len);
    }

    fn append_to(&mut self, to: u64, now: Instant, out: &mut Vec<Output>) {
        let next = self.next.get(&to).copied().unwrap_or(0);
        if next < self.first {
            out.push(Output::Offer(to));
            // Until the member has the snapshot, send it only heartbeats.
            let (term, previous) = (self.term, self.position_before(self.first));
            let (entries, commit) = (Vec::new(), self.commit);
            out.push(Output::Send(to, Message::Append { term, previous, entries, commit, sent: now }));
            return;
        }
        let before = next.min(self.len());
        let entries: Vec<_> = self.log[before as usize..].iter().take(BATCH).cloned().collect();
        // Advance optimistically, as pipelined replication does; the follower reports any gap.
        self.next.insert(to, before + entries.len() as u64);
        let (term, previous, commit) = (self.term, self.position_before(before), self.commit);
        out.push(Output::Send(to, Message::Append { term, previous, entries, commit, sent: now }));
    }

    /// Records that the first `upto` entries are on disk.
    pub(crate) fn synced(&mut self, upto: u64, now: Instant) -> Vec<Output> {
        let mut out = Vec::new();
        // If the `Sync` rule is disabled, entries count as synced before they are.
        let skips_sync = super::is_broken(super::Rule::Sync);
        self.synced = self.synced.max(upto);
        self.restored = self.restored.filter(|lost| self.position_before(self.synced) < Some(*lost));
        let (synced, term) = (if skips_sync { self.len() } else { self.synced }, self.term);
        self.acks.retain(|ack| {
            if ack.term == term && ack.upto <= synced {
                let matched = Ok(ack.upto);
                out.push(Output::Send(ack.to, Message::Appended { term, matched, sent: ack.sent }));
            }
            ack.term == term && ack.upto > synced
        });
        self.count(now, &mut out);
        out
    }

    fn count(&mut self, now: Instant, out: &mut Vec<Output>) {
        if self.role != Role::Leader {
            return;
        }
        let others = self.voters.iter().filter(|id| **id != self.id);
        let mut all: Vec<_> = others.map(|id| self.matched.get(id).copied().unwrap_or(0)).collect();
        all.push(if super::is_broken(super::Rule::Sync) { self.len() } else { self.synced });
        all.sort_unstable();
        let common = all[all.len() - self.quorum()];
        if common > self.commit && self.term_before(common) == self.term {
            self.commit = common;
            self.others().into_iter().for_each(|to| self.append_to(to, now, out));
        }
    }

    pub(crate) fn receive(
        &mut self,
        from: u64,
        message: Message,
        now: Instant,
        rng: &mut Rng,
    ) -> Vec<Output> {
        let mut out = Vec::new();
        if self.members.len() == 2 && !self.admit(from, &message, &mut out) {
            return out;
        }
        match message {
            Message::Refused { term, voted } => _ = self.update_vote(term, voted, &mut out),
            Message::Vote { term, last } => {
                if term > self.term {
                    self.step_down(term, &mut out);
                }
                let is_up_to_date = last >= self.position_before(self.len()).max(self.restored);
                let granted = term == self.term && is_up_to_date && self.voted.is_none_or(|id| id == from);
                if granted {
                    self.voted = Some(from);
                    self.wait_for_leader(now, rng);
                }
                out.push(Output::Send(from, Message::Voted { term: self.term, granted }));
            }
            Message::Voted { term, granted } => {
                if term > self.term {
                    self.step_down(term, &mut out);
                } else if granted && term == self.term && self.role == Role::Candidate {
                    self.votes.insert(from);
                    if self.votes.len() >= self.quorum() {
                        self.lead(now, &mut out);
                    }
                }
            }
            Message::Append { term, previous, entries, commit, sent } => {
                if term < self.term {
                    let matched = Err(0);
                    out.push(Output::Send(from, Message::Appended { term: self.term, matched, sent }));
                    return out;
                }
                self.step_down(term, &mut out);
                (self.leader, self.leader_heard, self.contact) = (Some(from), Some(now), now);
                self.wait_for_leader(now, rng);
                let before = previous.map_or(0, |position| position.index + 1);
                if self.position_before(before) != previous {
                    let hint = Err(self.len().min(before.saturating_sub(1)));
                    out.push(Output::Send(from, Message::Appended { term, matched: hint, sent }));
                    return out;
                }
                let upto = before + entries.len() as u64;
                for entry in entries {
                    self.accept(entry, &mut out);
                }
                self.commit = self.commit.max(commit.min(upto));
                self.acks.push(Ack { to: from, term, upto, sent });
                if self.synced < self.len() {
                    out.push(Output::Sync);
                }
                out.extend(self.synced(self.synced, now));
            }
            Message::Appended { term, matched, sent } => {
                if term > self.term {
                    self.step_down(term, &mut out);
                } else if term == self.term && self.role == Role::Leader {
                    let heard = self.heard.entry(from).or_insert(sent);
                    *heard = sent.max(*heard);
                    self.contact = sent.max(self.contact);
                    match matched {
                        Ok(upto) => {
                            let known = self.matched.entry(from).or_default();
                            *known = upto.max(*known);
                            let next = self.next.entry(from).or_default();
                            *next = upto.max(*next);
                            // A member that gets no entries is tried again with the next heartbeat.
                            if upto > 0 && *next < self.len() {
                                self.append_to(from, now, &mut out);
                            }
                        }
                        Err(hint) => {
                            // The member may have lost entries that it has acknowledged.
                            self.matched.entry(from).and_modify(|known| *known = hint.min(*known));
                            let next = hint;
                            self.next.insert(from, next);
                            match next < self.first {
                                true => out.push(Output::Offer(from)),
                                false => self.append_to(from, now, &mut out),
                            }
                        }
                    }
                    self.count(now, &mut out);
                }
            }
        }
        out
    }

    /// The last committed entry, once the leader has committed one of its own term.
    pub(crate) fn read_index(&self) -> Option<u64> {
        self.commit.checked_sub(1).filter(|_| self.term_before(self.commit) == self.term)
    }

    /// Whether a quorum has acknowledged messages that the leader sent at this time or later.
    pub(crate) fn is_followed_since(&self, time: Instant) -> bool {
        1 + self.heard.values().filter(|sent| **sent >= time).count() >= self.quorum()
    }

    /// On the leader: when it sent the last message that a quorum has acknowledged.
    pub(crate) fn quorum_acked(&self) -> Option<Instant> {
        if self.is_sole_voter() {
            return Some(self.heartbeat - HEARTBEAT_INTERVAL);
        }
        let mut acked: Vec<_> = self.heard.values().copied().collect();
        acked.sort_unstable();
        acked.len().checked_sub(self.quorum() - 1).and_then(|n| acked.get(n)).copied()
    }

    pub(crate) fn status(&self) -> RaftStatus {
        let last = |len: u64| len.checked_sub(1);
        let peer = |id: &u64| (*id, Peer { raft_addr: format!("n{id}:2"), http_addr: format!("n{id}:1") });
        let leads = self.role == Role::Leader;
        RaftStatus {
            node_id: self.id,
            term: self.term,
            state: match self.role {
                Role::Follower if !self.voters.contains(&self.id) => ServerState::Learner,
                Role::Follower => ServerState::Follower,
                Role::Candidate => ServerState::Candidate,
                Role::Leader => ServerState::Leader,
            },
            leader: self.leader,
            last_log_index: last(self.len()),
            committed_index: last(self.commit),
            applied_index: last(self.applied),
            snapshot_index: None,
            membership: Some(self.membership),
            purged_index: last(self.first),
            voters: self.voters.iter().copied().collect(),
            peers: self.members.iter().map(peer).collect(),
            replication: self
                .matched
                .iter()
                .filter(|_| leads)
                .map(|(id, len)| (*id, len.saturating_sub(1)))
                .collect(),
            heard: if leads { self.heard.clone() } else { BTreeMap::new() },
            quorum_acked: self.quorum_acked().filter(|_| leads),
            liveness_timeout: 2 * ELECTION_TIMEOUT,
            member_timeouts: BTreeMap::new(),
            running: Ok(()),
        }
    }
}
