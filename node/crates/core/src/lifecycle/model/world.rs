//! The model's state, and its abstract Raft.

use super::{Fault, Invariant, Safeguard, Scenario};
use crate::lifecycle::{
    LeaderState, Lifecycle, LifecycleEvent, LifecycleRecord, MemberListing, Observation, Phase,
};
use crate::voters::IntendedVoters;
use quire_raft::{Incarnation, Participation};

/// A machine's address, and its index in [`World::machines`].
pub(super) type Address = usize;
/// The machine that gets the copy of a disk.
pub(super) const COPY: Address = 3;
/// A node id is one bit, so that a union of ids is a set.
pub(super) type Ids = u8;

/// The last entry of a log, with the effect of all entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Log {
    /// Which founding the log descends from. It is the incarnation, once there is an epoch.
    pub cluster: u8,
    pub has_epoch: bool,
    /// The term, and the index within it.
    pub position: (u8, u8),
    pub is_committed: bool,
    /// The member at each address, or 0.
    pub listed: [Ids; 4],
    pub voters: Ids,
    pub removed: Ids,
    pub has_write: bool,
    /// Whether the witness has chosen the only voter.
    pub is_won: bool,
    /// The setting `voters`.
    pub intended: u8,
    pub counted: Ids,
}

impl Log {
    pub(super) fn members(&self) -> Ids {
        self.listed[0] | self.listed[1] | self.listed[2] | self.listed[3]
    }

    pub(super) fn intended_voters(&self) -> IntendedVoters {
        let set = |ids: Ids| (0..4).map(|bit| 1 << bit).filter(|id| u64::from(ids) & id != 0).collect();
        let stored = IntendedVoters { count: self.intended.into(), ids: set(self.counted), epoch: 0 };
        stored.follow(&set(self.voters), &set(self.members()))
    }

    /// Stores the setting, in the same entry as the change of the voters that it precedes.
    pub(super) fn update_intended(&mut self, change: impl FnOnce(&mut IntendedVoters)) {
        let mut next = self.intended_voters();
        change(&mut next);
        (self.intended, self.counted) = (next.count as u8, next.ids.iter().sum::<u64>() as Ids);
    }

    pub(super) fn is_quorum(&self, ids: Ids) -> bool {
        2 * (ids & self.voters).count_ones() > self.voters.count_ones()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Disk {
    /// 0 if the machine isn't in use.
    pub id: Ids,
    pub record: LifecycleRecord,
    pub term: u8,
    pub log: Option<Log>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Leader {
    /// The nodes that have acknowledged the last entry.
    pub matched: Ids,
    /// The nodes that have acknowledged any entry.
    pub replicated: Ids,
    /// The learner that has asked for a vote.
    pub candidate: Ids,
    /// Whether the leader has greeted the candidate, and holds the lock for its promotion.
    pub is_promoting: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Stop {
    Begun,
    /// The node is about to exit. The stop is clean if it was one of two voters, and could reach a leader.
    Ending {
        is_clean: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Process {
    pub lifecycle: Lifecycle,
    /// The result of its task, on the way to the state machine.
    pub response: Option<LifecycleEvent>,
    pub leader: Option<Leader>,
    pub stop: Option<Stop>,
    /// The takeover that it has claimed, or 0.
    pub claim: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Machine {
    pub disk: Disk,
    pub process: Option<Process>,
}

/// Each field is a cluster's number, or 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Archive {
    pub manifest: u8,
    /// A manifest that was sent, and may arrive at any time.
    pub late_manifest: u8,
    /// The greatest takeover record.
    pub record: u8,
    /// The last takeover that its restorer has seen complete.
    pub completed: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub machines: [Machine; 4],
    /// The machine that reaches no other.
    pub isolated: Option<Address>,
    pub archive: Archive,
    /// The number of the last cluster, or of the last claim.
    pub clusters: u8,
    pub faults: u8,
    pub lost_disks: u8,
    pub has_proposed: bool,
    /// The cluster that has acknowledged the write, or 0.
    pub acknowledged: u8,
    /// Whether a winner has acknowledged it, and has committed nothing with a second voter since.
    pub may_have_one_copy: bool,
    /// The voters of the membership that is open in the witness, or 0.
    pub open: Ids,
    /// Whether the old volume has returned, and if so, whether too late for a founder's last poll.
    pub returned_late: Option<bool>,
    /// The node that is down after a clean stop, or 0.
    pub stopped: Ids,
    /// Whether a clone has passed for a move, in a way that the guarantees exclude.
    pub is_excluded: bool,
    pub violated: Option<Invariant>,
}

impl World {
    pub(super) fn id(&self, at: Address) -> Ids {
        self.machines[at].disk.id
    }

    pub(super) fn log(&self, at: Address) -> Option<&Log> {
        self.machines[at].disk.log.as_ref()
    }

    pub(super) fn phase(&self, at: Address) -> Option<Phase> {
        self.machines[at].process.as_ref().map(|process| process.lifecycle.phase())
    }

    pub(super) fn is_member(&self, at: Address) -> bool {
        self.phase(at) == Some(Phase::Member)
    }

    pub(super) fn is_refused(&self, at: Address) -> bool {
        matches!(self.phase(at), Some(Phase::Refused(_)))
    }

    /// The process at an address, unless it has exited.
    pub(super) fn running(&self, at: Address) -> Option<&Process> {
        match &self.machines[at].process {
            Some(process) if !matches!(process.lifecycle.phase, Phase::Refused(_)) => Some(process),
            _ => None,
        }
    }

    pub(super) fn process(&mut self, at: Address) -> &mut Process {
        self.machines[at].process.as_mut().unwrap()
    }

    pub(super) fn leader(&self, at: Address) -> Option<Leader> {
        self.running(at)?.leader
    }

    pub(super) fn reaches(&self, from: Address, to: Address) -> bool {
        let is_cut = matches!(self.isolated, Some(at) if at == from || at == to);
        from != to && !is_cut && self.running(to).is_some()
    }

    /// The ids of the machines that meet a condition.
    pub(super) fn ids(&self, condition: impl Fn(Address) -> bool) -> Ids {
        let id = |at| if self.id(at) != 0 && condition(at) { self.id(at) } else { 0 };
        id(0) | id(1) | id(2) | id(3)
    }

    pub(super) fn require(&mut self, invariant: Invariant, holds: bool) {
        if !holds {
            self.violated.get_or_insert(invariant);
        }
    }

    /// Appends an entry to a leader's log.
    pub(super) fn append(&mut self, at: Address, change: impl FnOnce(&mut Log)) {
        self.process(at).leader.as_mut().unwrap().matched = self.id(at);
        let log = self.machines[at].disk.log.as_mut().unwrap();
        (log.position.1, log.is_committed) = (log.position.1 + 1, false);
        let voters = log.voters;
        change(log);
        if log.voters != voters {
            (self.open, log.is_won) = (0, false);
        }
    }

    /// A Raft message moves its receiver to the sender's term.
    fn receive(&mut self, from: Address, to: Address) {
        let cluster = self.log(from).unwrap().cluster;
        self.require(Invariant::IncarnationsStayApart, self.log(to).is_none_or(|log| log.cluster == cluster));
        self.machines[to].disk.term = self.machines[from].disk.term;
        self.process(to).leader = None;
    }

    pub(super) fn replicate(&mut self, from: Address, to: Address) {
        self.receive(from, to);
        self.machines[to].disk.log = self.machines[from].disk.log;
        let id = self.id(to);
        let leader = self.process(from).leader.as_mut().unwrap();
        (leader.matched, leader.replicated) = (leader.matched | id, leader.replicated | id);
    }
}

impl Scenario {
    pub(super) fn participation(&self, world: &World, at: Address) -> Participation {
        let Some(Process { lifecycle, .. }) = world.running(at) else { return Participation::default() };
        let mut participation = lifecycle.participation();
        match (self.without, lifecycle.phase) {
            (Some(Safeguard::EmptyNodeIsClosed), Phase::Empty)
            | (Some(Safeguard::FounderIsClosedUntilItHasALog), Phase::Founding) => {
                participation.is_open = true
            }
            (Some(Safeguard::MovedNodeIsClosed), Phase::Checking) => participation = Participation::OPEN,
            (Some(Safeguard::IncarnationIsChecked), _) => participation.incarnation = None,
            _ => {}
        }
        participation
    }

    pub(super) fn is_foreign(&self, world: &World, from: Address, to: Address) -> bool {
        self.participation(world, to).is_foreign(self.participation(world, from).incarnation)
    }

    /// Whether a member's Raft message is accepted. An only voter accepts none.
    pub(super) fn delivers(&self, world: &World, from: Address, to: Address) -> bool {
        world.reaches(from, to)
            && world.id(from) != world.id(to)
            && world.log(from).is_some_and(|log| log.members() & world.id(to) != 0)
            && world.log(to).is_none_or(|log| log.voters != world.id(to))
            && self.participation(world, to).accepts(self.participation(world, from).incarnation)
    }

    pub(super) fn follows(&self, world: &World, at: Address, leader: Address) -> bool {
        world.leader(leader).is_some()
            && world.machines[leader].disk.term >= world.machines[at].disk.term
            && self.delivers(world, leader, at)
    }

    pub(super) fn has_leader(&self, world: &World, at: Address) -> bool {
        world.leader(at).is_some() || world.ids(|leader| self.follows(world, at, leader)) != 0
    }

    /// Whether a node leads, and a quorum would confirm that.
    pub(super) fn is_confirmed(&self, world: &World, at: Address) -> bool {
        world.leader(at).is_some()
            && world
                .log(at)
                .unwrap()
                .is_quorum(world.ids(|other| other == at || self.follows(world, other, at)))
    }

    /// Holds an election, with its pre-vote. Only a transfer gets the votes of nodes that have a leader.
    pub(super) fn campaign(&self, world: &mut World, at: Address, is_transfer: bool) {
        let log = *world.log(at).unwrap();
        let grants = |voter: &Address| {
            log.voters & world.id(*voter) != 0
                && self.delivers(world, at, *voter)
                && (is_transfer || !self.has_leader(world, *voter))
                && world.log(*voter).is_none_or(|own| own.position <= log.position)
        };
        let voters: Vec<_> = (0..4).filter(grants).collect();
        world.require(Invariant::NoEmptyVoter, voters.iter().all(|voter| world.log(*voter).is_some()));
        if !log.is_quorum(world.ids(|voter| voter == at || voters.contains(&voter))) {
            return;
        }
        let term = 1 + voters.iter().chain([&at]).map(|at| world.machines[*at].disk.term).max().unwrap();
        world.machines[at].disk.term = term;
        voters.into_iter().for_each(|voter| world.receive(at, voter));
        world.process(at).leader = Some(Leader::default());
        world.append(at, |log| log.position = (term, 0));
    }

    /// What follows each action at once: leaders commit, and each node observes its log.
    pub(super) fn propagate(&self, world: &mut World) {
        let (mut live, mut caught_up) = ([false; 4], [false; 4]);
        for at in 0..4 {
            let Some(leader) = world.leader(at) else { continue };
            let log = world.machines[at].disk.log.as_mut().unwrap();
            let commits = !log.is_committed && log.is_quorum(leader.matched);
            log.is_committed |= commits;
            let log = *log;
            if commits && log.has_write {
                let may_be_alone = self.nodes < 3 || !self.faults.contains(&Fault::Stop);
                world.require(
                    Invariant::ThreeNodesMakeTwoCopies,
                    may_be_alone || leader.matched != world.id(at),
                );
                world.may_have_one_copy = log.is_won && (world.acknowledged == 0 || world.may_have_one_copy);
                world.acknowledged = log.cluster;
            }
            if commits && self.opens(&log) {
                world.open = log.voters;
            }
            world.require(
                Invariant::CommitsAreKept,
                !commits || log.has_write || world.acknowledged != log.cluster,
            );
            for other in 0..4 {
                if other != at && !self.follows(world, other, at) {
                    continue;
                }
                live[other] = true;
                if log.is_committed && leader.matched & world.id(other) != 0 && world.log(other).is_some() {
                    (world.machines[other].disk.log, caught_up[other]) = (Some(log), true);
                }
            }
        }
        for (at, Machine { disk, process }) in world.machines.iter_mut().enumerate() {
            let Some(process) = process else { continue };
            let (log, id) = (disk.log.unwrap_or_default(), disk.id);
            let observed = Observation {
                has_log: disk.log.is_some(),
                is_committed: log.is_committed,
                incarnation: Incarnation::decode(log.cluster.into())
                    .filter(|_| log.has_epoch && log.is_committed),
                listing: match log.members() & id {
                    0 => MemberListing::Absent,
                    _ if log.listed[at] == id => MemberListing::Current,
                    _ => MemberListing::Moved,
                },
                is_voter: log.voters & id != 0,
                other_voters: (log.voters & !id).count_ones() as usize,
                other_members: (log.members() & !id).count_ones() as usize,
                has_removed_members: log.removed != 0,
                was_recovered: false,
                leader: if live[at] { LeaderState::Live } else { LeaderState::Silent },
                has_caught_up: process.lifecycle.observed.has_caught_up || caught_up[at],
                is_stopping: process.stop.is_some(),
            };
            let task = process.lifecycle.task();
            process.lifecycle.step(LifecycleEvent::Observed(observed));
            process.response.take_if(|_| process.lifecycle.task() != task);
            disk.record = process.lifecycle.record();
        }
    }
}
