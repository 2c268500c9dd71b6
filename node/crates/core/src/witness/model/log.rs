//! A short Raft log, packed into integers, as the search copies and compares millions of them.

use quire_raft::LogPosition;

/// A machine's index, which is also its node id.
pub(super) type Address = usize;
/// A set of machines, one bit each.
pub(super) type Set = u8;
/// A term and a leader, as `4 * term + leader`, which has openraft's order.
pub(super) type Vote = u8;
/// The dummy leader.
pub(super) const DUMMY: Address = 3;

pub(super) const fn vote(term: u64, leader: Address) -> Vote {
    4 * term as u8 + leader as u8
}

pub(super) fn term(vote: Vote) -> u64 {
    u64::from(vote / 4)
}

pub(super) fn is_dummy(vote: Vote) -> bool {
    Address::from(vote % 4) == DUMMY
}

pub(super) fn contains(set: Set, at: Address) -> bool {
    set & (1 << at) != 0
}

pub(super) fn is_quorum(voters: Set, agreeing: Set) -> bool {
    2 * (voters & agreeing).count_ones() > voters.count_ones()
}

/// A compact [`LogPosition`]. Indexes start at 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct LogId {
    pub vote: Vote,
    pub index: u8,
}

impl From<LogId> for LogPosition {
    fn from(id: LogId) -> LogPosition {
        LogPosition { term: term(id.vote), leader: (id.vote % 4).into(), index: id.index.into() }
    }
}

impl From<LogPosition> for LogId {
    fn from(position: LogPosition) -> LogId {
        LogId { vote: vote(position.term, position.leader as Address), index: position.index as u8 }
    }
}

/// Each field has one byte per entry, and the first entry is the lowest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Log {
    votes: u128,
    /// Empty unless the entry is a membership. The other machines are learners.
    voters: u128,
}

impl Log {
    pub(super) fn len(&self) -> u8 {
        used_bytes(self.votes)
    }

    pub(super) fn id(&self, index: u8) -> LogId {
        LogId { vote: byte(self.votes, index), index }
    }

    pub(super) fn has(&self, id: LogId) -> bool {
        byte(self.votes, id.index) == id.vote
    }

    pub(super) fn last(&self) -> LogId {
        self.id(self.len())
    }

    /// The last membership.
    pub(super) fn membership(&self) -> LogId {
        self.id(used_bytes(self.voters))
    }

    pub(super) fn voters(&self) -> Set {
        self.voters_at(used_bytes(self.voters))
    }

    pub(super) fn voters_at(&self, index: u8) -> Set {
        byte(self.voters, index)
    }

    pub(super) fn push(&mut self, vote: Vote, voters: Set) -> LogId {
        let shift = 8 * u32::from(self.len());
        assert!(shift < u128::BITS, "the bounds need a longer log");
        self.votes |= u128::from(vote) << shift;
        self.voters |= u128::from(voters) << shift;
        self.last()
    }

    pub(super) fn prefix(&self, len: u8) -> Log {
        let mask = !u128::MAX.unbounded_shl(8 * u32::from(len));
        Log { votes: self.votes & mask, voters: self.voters & mask }
    }

    /// The length of the common prefix.
    pub(super) fn common(&self, other: &Log) -> u8 {
        match (self.votes ^ other.votes) | (self.voters ^ other.voters) {
            0 => self.len(),
            difference => (difference.trailing_zeros() / 8) as u8,
        }
    }

    /// The voters of the entries that were proposed: all but the first of each leader.
    pub(super) fn proposals(&self) -> impl Iterator<Item = Set> {
        let is_proposed = |index: &u8| byte(self.votes, *index) == byte(self.votes, index - 1);
        (2..=self.len()).filter(is_proposed).map(|index| self.voters_at(index))
    }

    /// The memberships, as the number of their voters, or as `T` for a takeover. Identical ones count once.
    pub(super) fn history(&self) -> String {
        let memberships = (1..=self.len()).filter(|index| self.voters_at(*index) != 0);
        let mut history = Vec::from_iter(memberships.map(|index| match is_dummy(self.id(index).vote) {
            true => 'T',
            false => char::from(b'0' + self.voters_at(index).count_ones() as u8),
        }));
        history.dedup();
        String::from_iter(history)
    }
}

fn used_bytes(bytes: u128) -> u8 {
    16 - (bytes.leading_zeros() / 8) as u8
}

fn byte(bytes: u128, index: u8) -> u8 {
    if index == 0 { 0 } else { (bytes >> (8 * (index - 1))) as u8 }
}
