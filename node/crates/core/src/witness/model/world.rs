//! The model's state.

use super::log::{Address, Log, LogId, Set, Vote, contains, vote};
use super::{Flaw, Scenario};
use crate::witness::WitnessStep;
use std::ops::Range;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Role {
    #[default]
    Follower,
    /// With the votes that were granted, whether or not it has heard of them.
    Candidate(Set),
    Leader,
}

/// A step that the witness's task has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Task {
    pub step: WitnessStep,
    pub wait: Wait,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Wait {
    /// An append with this vote is on its way to the machine's own core.
    Core(Vote),
    Durable(LogId),
    Committed(LogId),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Machine {
    pub vote: Vote,
    pub role: Role,
    pub log: Log,
    /// The entries after this are lost in a crash. A leader sends them anyway.
    pub durable: u8,
    /// A leader's commit index, once it is of its own term.
    pub commit: u8,
    /// What each other machine has acknowledged to this leader, whether or not that has arrived.
    pub matched: [u8; 3],
    /// The log of its previous leadership, whose appends are still in flight. The last entry has their vote.
    pub late: Log,
    /// The membership that it has proposed under rule 6, until the change that follows.
    pub closed: Option<LogId>,
    pub task: Option<Task>,
}

impl Machine {
    pub(super) fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader)
    }

    pub(super) fn step_down(&mut self) {
        if self.is_leader() {
            self.late = self.log;
        }
        (self.role, self.commit, self.matched) = (Role::Follower, 0, [0; 3]);
    }

    /// The log writes in order, so all entries are durable once a vote is.
    pub(super) fn follow(&mut self, vote: Vote) {
        if vote > self.vote {
            self.step_down();
            (self.vote, self.durable) = (vote, self.log.len());
        }
    }

    pub(super) fn truncate(&mut self, len: u8) {
        (self.log, self.durable) = (self.log.prefix(len), self.durable.min(len));
    }
}

/// What the store has for one membership, and the requests that it was sent. Those outlive their senders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Objects {
    pub membership: LogId,
    pub is_open: bool,
    pub winner: Option<Address>,
    pub is_open_sent: bool,
    pub is_delete_sent: bool,
    pub contenders: Set,
}

/// A failure that lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Failure {
    Down(Address),
    /// The machines reach only the store.
    Partition,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub machines: [Machine; 3],
    /// Sorted by membership.
    pub store: Vec<Objects>,
    /// The votes that a message in flight may carry, one bit each.
    pub votes: u64,
    pub elections: u8,
    pub fences: u8,
    pub failure: Option<Failure>,
    /// Everything that any leader has committed.
    pub committed: Log,
    /// Whether a leader has committed a different entry at one of those indexes.
    pub is_contradicted: bool,
}

impl World {
    pub(super) fn objects(&self, membership: LogId) -> Objects {
        self.store.iter().find(|objects| objects.membership == membership).copied().unwrap_or_default()
    }

    pub(super) fn objects_mut(&mut self, membership: LogId) -> &mut Objects {
        let found = self.store.binary_search_by_key(&membership, |objects| objects.membership);
        let slot = found.unwrap_or_else(|slot| {
            self.store.insert(slot, Objects { membership, ..Objects::default() });
            slot
        });
        &mut self.store[slot]
    }

    pub(super) fn is_up(&self, at: Address) -> bool {
        !matches!(self.failure, Some(Failure::Down(down)) if down == at)
    }

    /// Gives a machine a vote that its messages will carry.
    pub(super) fn cast(&mut self, at: Address, vote: Vote) {
        self.machines[at].follow(vote);
        self.votes |= 1 << vote;
    }
}

impl Scenario {
    pub(super) fn all(&self) -> Range<Address> {
        0..self.machines
    }

    /// The machines that meet a condition.
    pub(super) fn those(&self, condition: impl Fn(Address) -> bool) -> Set {
        let third = self.machines > 2 && condition(2);
        Set::from(condition(0)) | (Set::from(condition(1)) << 1) | (Set::from(third) << 2)
    }

    /// The first two machines vote, and their membership is committed and open.
    pub(super) fn first_state(&self, leader: Address) -> World {
        let (mut world, vote) = (World::default(), vote(1, leader));
        let membership = world.committed.push(vote, 0b11);
        let machine = Machine { vote, log: world.committed, durable: 1, ..Machine::default() };
        world.machines[self.all()].fill(machine);
        world.machines[leader] = Machine { role: Role::Leader, commit: 1, ..machine };
        world.store.push(Objects { membership, is_open: true, is_open_sent: true, ..Objects::default() });
        self.acknowledge(&mut world);
        world
    }

    /// Whether both voters have the same last membership, which is open and uncontested, and no later one is in flight.
    pub(super) fn is_settled(&self, world: &World) -> bool {
        let (membership, voters) = (world.committed.membership(), world.committed.voters());
        let objects = world.objects(membership);
        objects.is_open
            && objects.winner.is_none()
            && (objects.contenders == 0 || self.has(Flaw::FailsWhileContending))
            && self.all().all(|at| {
                let Machine { log, late, .. } = &world.machines[at];
                (!contains(voters, at) || log.membership() == membership)
                    && (late.membership() <= membership || !self.has_late_appends(world, at))
            })
    }

    /// Followers acknowledge what they have synced.
    pub(super) fn acknowledge(&self, world: &mut World) {
        for at in self.all() {
            if !world.machines[at].is_leader() {
                continue;
            }
            for other in self.all() {
                let (leader, peer) = (&world.machines[at], &world.machines[other]);
                if other != at && peer.vote == leader.vote {
                    let stored = leader.log.common(&peer.log).min(peer.durable);
                    world.machines[at].matched[other] = leader.matched[other].max(stored);
                }
            }
        }
    }

    /// Drops what can have no effect any more, so that states with the same future are equal.
    pub(super) fn normalize(&self, world: &mut World) {
        let mut lowest = Vote::MAX;
        for at in self.all() {
            if !self.has_late_appends(world, at) {
                world.machines[at].late = Log::default();
            }
            let machine = &mut world.machines[at];
            lowest = lowest.min(machine.vote);
            // Such a task needs a fence that the bounds don't allow.
            if let Some(Task { step, wait: Wait::Core(vote) }) = machine.task
                && world.fences == self.fences
                && (vote < machine.vote || matches!(step, WitnessStep::Fence(_)))
            {
                machine.task = None;
            }
        }
        world.votes &= u64::MAX << lowest << 1;
        let mut store = std::mem::take(&mut world.store);
        store.retain_mut(|objects| {
            if objects.winner.is_some() && !self.has(Flaw::RacyStore) {
                objects.contenders = 0;
            }
            !self.is_obsolete(world, objects.membership)
        });
        world.store = store;
    }

    fn has_late_appends(&self, world: &World, at: Address) -> bool {
        let vote = world.machines[at].late.last().vote;
        self.those(|other| other != at && world.machines[other].vote <= vote) != 0
    }

    /// Whether all who may contend for a membership have stored a later, committed one.
    fn is_obsolete(&self, world: &World, membership: LogId) -> bool {
        let lacks_later = |at: Address| {
            let Machine { log, durable, .. } = &world.machines[at];
            log.prefix(log.common(&world.committed).min(*durable)).membership().index <= membership.index
        };
        let is_ordinary = world.committed.has(membership) && !self.has(Flaw::LearnerContends);
        let contenders = if is_ordinary { world.committed.voters_at(membership.index) } else { Set::MAX };
        self.those(lacks_later) & contenders == 0
    }
}
