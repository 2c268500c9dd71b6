//! What a pair adds to the simulated Raft: membership entries, and the appends of the dummy leader.
//!
//! The fence relies on openraft's order of votes, by term and then by node. So a pair uses that order, whereas a member
//! of a larger cluster votes once in a term. A membership takes effect as soon as it is in the log.

use super::{Entry, Message, Output, Replica, Role};
use quire_raft::rng::Rng;
use quire_raft::simulation::{membership, voters_of};
use quire_raft::{DUMMY_LEADER, LogEnd, LogPosition, Payload};
use std::time::{Duration, Instant};

/// How long a node's timer starts no election after an append of the dummy leader.
const DUMMY_LEADER_LEASE: Duration = Duration::from_secs(3);

impl Replica {
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.voters == [self.id]
    }

    pub(crate) fn log_end(&self) -> LogEnd {
        LogEnd { last: self.log.last().expect("a first entry").position, membership: self.membership }
    }

    /// Adopts the last membership in the log.
    pub(super) fn update_membership(&mut self) {
        let last = self.log.iter().rev().find_map(|entry| match &entry.payload {
            Payload::Membership(bytes) => Some((entry.position, voters_of(bytes))),
            _ => None,
        });
        (self.membership, self.voters) = last.expect("a first membership");
    }

    /// On the leader: appends a membership, if the one at `last` is committed and still the last.
    pub(crate) fn propose_voters(
        &mut self,
        voters: &[u64],
        last: LogPosition,
        now: Instant,
    ) -> Option<(u64, Vec<Output>)> {
        self.read_index().filter(|committed| self.membership == last && *committed >= last.index)?;
        let position = LogPosition { term: self.term, leader: self.id, index: self.len() };
        self.propose(Payload::Membership(membership(position, voters, &self.members)), now)
    }

    /// Adopts a vote if it is higher. Returns whether it is this replica's vote now.
    pub(super) fn update_vote(&mut self, term: u64, voted: Option<u64>, out: &mut Vec<Output>) -> bool {
        if (term, voted) > (self.term, self.voted) && !self.is_disk_stalled {
            self.step_down(term, out);
            (self.voted, self.leader) = (voted, None);
        }
        (term, voted) == (self.term, self.voted)
    }

    /// Adopts the vote of a request, or refuses the request. A candidate with a shorter log changes nothing.
    pub(super) fn admit(&mut self, from: u64, message: &Message, out: &mut Vec<Output>) -> bool {
        let is_admitted = match *message {
            Message::Vote { last, .. } if last < self.position_before(self.len()) => false,
            Message::Vote { term, .. } | Message::Append { term, .. } => {
                self.update_vote(term, Some(from), out)
            }
            _ => true,
        };
        if !is_admitted {
            out.push(Output::Send(from, Message::Refused { term: self.term, voted: self.voted }));
        }
        is_admitted
    }

    /// Votes for the dummy leader in this term. `None` if the replica has a higher vote.
    pub(crate) fn fence(&mut self, term: u64) -> Option<Vec<Output>> {
        let mut out = Vec::new();
        self.update_vote(term, Some(DUMMY_LEADER), &mut out).then_some(out)
    }

    /// Accepts the dummy leader's membership after `last`. Like any append, it replaces the entries that follow there.
    pub(crate) fn append_sole_voter(
        &mut self,
        term: u64,
        last: LogPosition,
        now: Instant,
    ) -> Option<Vec<Output>> {
        self.log.get(last.index as usize).filter(|entry| entry.position == last)?;
        let mut out = self.fence(term)?;
        let position = LogPosition { term, leader: DUMMY_LEADER, index: last.index + 1 };
        let payload = Payload::Membership(membership(position, &[self.id], &self.members));
        self.accept(Entry { position, payload }, &mut out);
        self.election = now + DUMMY_LEADER_LEASE;
        out.push(Output::Sync);
        Some(out)
    }

    /// Stands for election at once, unless the replica leads or has no vote.
    pub(crate) fn elect(&mut self, now: Instant, rng: &mut Rng) -> Vec<Output> {
        let mut out = Vec::new();
        if self.role != Role::Leader && self.voters.contains(&self.id) {
            self.stand(now, rng, &mut out);
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Delivers the first message of `outputs`, and returns what that causes.
    fn deliver(outputs: Vec<Output>, from: u64, to: &mut Replica) -> Vec<Output> {
        let message = outputs.into_iter().find_map(|output| match output {
            Output::Send(_, message) => Some(message),
            _ => None,
        });
        to.receive(from, message.expect("a message"), Instant::now(), &mut Rng::new(1))
    }

    /// Both entries have the same term and index, so log matching must compare their leaders too.
    #[test]
    fn a_takeover_replaces_the_entries_of_a_leader_in_the_same_term() {
        let (now, mut rng, first) = (Instant::now(), Rng::new(1), LogPosition::default());
        let entry =
            Entry { position: first, payload: Payload::Membership(membership(first, &[1, 2], &[1, 2])) };
        let [mut loser, mut winner] = [1, 2].map(|id| Replica::new(id, vec![1, 2], entry.clone(), now));
        let vote = deliver(loser.elect(now, &mut rng), 1, &mut winner);
        deliver(vote, 2, &mut loser);
        assert_eq!(loser.log_end().last, LogPosition { term: 1, leader: 1, index: 1 });

        winner.append_sole_voter(1, first, now).unwrap();
        let conflict = deliver(winner.elect(now, &mut rng), 2, &mut loser);
        assert!(matches!(conflict.last(), Some(Output::Send(2, Message::Appended { matched: Err(_), .. }))));
        deliver(deliver(conflict, 1, &mut winner), 2, &mut loser);
        assert_eq!(loser.log[1].position, LogPosition { term: 1, leader: DUMMY_LEADER, index: 1 });
    }
}
