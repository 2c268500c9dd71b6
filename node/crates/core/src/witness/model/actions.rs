//! What can happen in the model: Raft as openraft runs it, rule 6, and the store.

use super::log::{Address, LogId, Set, Vote, contains, is_dummy, is_quorum, term, vote};
use super::task::Circumstance;
use super::world::{Failure, Machine, Role, World};
use super::{Flaw, Scenario};

/// What one machine does, or what happens to its request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Action {
    Campaign,
    Grant(Address),
    Lead,
    /// A message shows this higher vote.
    Learn(Vote),
    Write,
    /// Takes a leader's entries up to this index.
    Receive(Sender, u8),
    /// Removes the entries from this index on, as the entry before a leader's append doesn't match.
    Truncate(Sender, u8),
    Sync,
    Commit(u8),
    /// A crash and a restart.
    Crash,
    /// Rule 6. Without a change after it, it stands for a new learner or address.
    Close,
    /// Adds or removes one voter.
    ChangeVoters(Set),
    /// The task begins a run of steps. Its view may lag, and has the membership at this index.
    Begin(u8, Circumstance),
    /// What the task waits for happens.
    Resume,
    /// The task's step ends with an error.
    Abort,
    /// The task is dropped, as when a setting changes.
    Cancel,
    Deliver(Request, LogId),
    EmptyStore,
    Fail(Failure),
    /// Only in the reduced schedule: rules 2 to 5 without a pause, and a fence that leads to nothing.
    TakeOver,
    FenceOnly,
}

/// The leadership that has sent an append.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Sender {
    Current(Address),
    Previous(Address),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Request {
    CreateOpen,
    CreateWinner,
    DeleteOpen,
}

pub(super) fn require(condition: bool) -> Option<()> {
    if condition { Some(()) } else { None }
}

impl Scenario {
    /// The actions of Raft that are worth trying. [`Self::apply`] has their conditions.
    pub(super) fn raft_actions(&self, world: &World, at: Address, mut add: impl FnMut(Action)) {
        let machine = &world.machines[at];
        add(Action::Crash);
        add(if machine.is_leader() { Action::Write } else { Action::Campaign });
        if machine.durable < machine.log.len() {
            add(Action::Sync);
        }
        if self.may_change(machine) {
            add(Action::Close);
            self.all().for_each(|other| add(Action::ChangeVoters(machine.log.voters() ^ (1 << other))));
        }
        let mut higher = world.votes & (u64::MAX << machine.vote << 1);
        while higher != 0 {
            add(Action::Learn(higher.trailing_zeros() as Vote));
            higher &= higher - 1;
        }
        for from in self.all() {
            let peer = &world.machines[from];
            if matches!(peer.role, Role::Candidate(_)) {
                add(if from == at { Action::Lead } else { Action::Grant(from) });
            }
            let senders = [(Sender::Previous(from), peer.late), (Sender::Current(from), peer.log)];
            for (sender, log) in &senders[..if from == at { 0 } else { 1 + usize::from(peer.is_leader()) }] {
                for index in machine.log.common(log) + 1..=log.len() {
                    add(Action::Receive(*sender, index));
                    if index <= machine.log.len() {
                        add(Action::Truncate(*sender, index));
                    }
                }
            }
        }
    }

    /// The other actions of the full schedule.
    pub(super) fn other_actions(&self, world: &World, at: Address, mut add: impl FnMut(Action)) {
        let machine = &world.machines[at];
        if machine.is_leader() {
            (machine.commit + 1..=machine.log.len()).for_each(|index| add(Action::Commit(index)));
        }
        if machine.task.is_some() {
            [Action::Resume, Action::Abort, Action::Cancel].into_iter().for_each(&mut add);
        } else {
            for index in
                (1..=machine.log.len()).filter(|index| machine.log.voters_at(*index).count_ones() == 2)
            {
                Circumstance::ALL.iter().for_each(|circumstance| add(Action::Begin(index, *circumstance)));
            }
        }
        for objects in &world.store {
            if contains(objects.contenders, at) {
                add(Action::Deliver(Request::CreateWinner, objects.membership));
            }
            // The sender of the other requests doesn't matter.
            if at == 0 {
                let request = if objects.is_open { Request::DeleteOpen } else { Request::CreateOpen };
                add(Action::Deliver(request, objects.membership));
            }
        }
        if self.has(Flaw::EmptiedStore) {
            add(Action::EmptyStore);
        }
        if self.checks_progress() && contains(world.committed.voters(), at) && self.is_settled(world) {
            if self.broken.is_none_or(|broken| broken == at) {
                add(Action::Fail(Failure::Down(at)));
            }
            add(Action::Fail(Failure::Partition));
        }
    }

    /// openraft's conditions for a membership: an entry of this term and the last membership are committed.
    pub(super) fn may_change(&self, machine: &Machine) -> bool {
        machine.is_leader()
            && machine.commit >= machine.log.membership().index
            && machine.log.proposals().filter(|voters| *voters != 0).count() < self.memberships.into()
    }

    /// Returns `None`, and changes nothing, if the action isn't possible.
    pub(super) fn apply(&self, world: &mut World, at: Address, action: Action) -> Option<()> {
        require(world.is_up(at) || matches!(action, Action::Deliver(..)))?;
        // What a machine has sent before it went down may still arrive.
        let is_connected = !matches!(world.failure, Some(Failure::Partition));
        let machine = &mut world.machines[at];
        let (log, voters) = (machine.log, machine.log.voters());
        match action {
            Action::Campaign => {
                // openraft also lets a voter of the previous membership campaign.
                let previous = log.prefix(log.membership().index - 1).voters();
                require(!machine.is_leader() && contains(voters | previous, at))?;
                let elections = world.elections + u8::from(!is_dummy(machine.vote) || voters != 1 << at);
                require(elections <= self.elections)?;
                let vote = vote(term(machine.vote) + 1, at);
                world.cast(at, vote);
                (world.machines[at].role, world.elections) = (Role::Candidate(1 << at), elections);
            }
            Action::Grant(to) => {
                let [machine, candidate] = world.machines.get_disjoint_mut([at, to]).ok()?;
                let Role::Candidate(granted) = &mut candidate.role else { return None };
                require(
                    is_connected && candidate.vote >= machine.vote && candidate.log.last() >= log.last(),
                )?;
                machine.follow(candidate.vote);
                *granted |= 1 << at;
            }
            Action::Lead => {
                require(matches!(machine.role, Role::Candidate(granted) if is_quorum(voters, granted)))?;
                machine.role = Role::Leader;
                machine.log.push(machine.vote, 0);
            }
            Action::Learn(vote) => {
                require(is_connected && vote > machine.vote)?;
                machine.follow(vote);
            }
            Action::Write => {
                let writes = log.proposals().filter(|voters| *voters == 0).count();
                require(machine.is_leader() && writes < self.writes.into())?;
                machine.log.push(machine.vote, 0);
            }
            Action::Receive(sender, index) | Action::Truncate(sender, index) => {
                let sent = match sender {
                    Sender::Current(from) if world.machines[from].is_leader() => world.machines[from].log,
                    Sender::Current(_) => return None,
                    Sender::Previous(from) => world.machines[from].late,
                };
                let (machine, common) = (&mut world.machines[at], log.common(&sent));
                require(is_connected && sent.last().vote >= machine.vote && common < index)?;
                machine.follow(sent.last().vote);
                if matches!(action, Action::Truncate(..)) {
                    machine.truncate(index - 1);
                } else {
                    machine.truncate(common);
                    machine.log = sent.prefix(index);
                }
            }
            Action::Sync => {
                require(machine.durable < log.len())?;
                machine.durable += 1;
            }
            Action::Commit(index) => {
                require(machine.is_leader() && index > machine.commit && log.id(index).vote == machine.vote)?;
                let stored = |other| if other == at { machine.durable } else { machine.matched[other] };
                require(is_quorum(voters, self.those(|other| stored(other) >= index)))?;
                machine.commit = index;
                world.is_contradicted |= log.common(&world.committed) < index.min(world.committed.len());
                if index > world.committed.len() && !world.is_contradicted {
                    world.committed = log.prefix(index);
                }
            }
            Action::Crash => {
                require(world.failure.is_none())?;
                machine.step_down();
                machine.truncate(machine.durable);
                (machine.closed, machine.task) = (None, None);
            }
            Action::Close => {
                require(world.failure.is_none() || self.has(Flaw::FailsDuringChange))?;
                require(self.may_change(machine) && voters.count_ones() == 2)?;
                machine.closed = Some(machine.log.push(machine.vote, voters));
            }
            Action::ChangeVoters(new) => {
                let is_closed = match self.flaw {
                    Some(Flaw::NoClose) => true,
                    Some(Flaw::NoPrecondition) => machine.closed.is_some_and(|closed| log.has(closed)),
                    _ => machine.closed == Some(log.membership()),
                };
                require(self.may_change(machine) && world.failure.is_none() && new != 0)?;
                require(is_closed || voters.count_ones() != 2)?;
                machine.log.push(machine.vote, new);
                machine.closed = None;
            }
            Action::Begin(index, circumstance) => self.begin(world, at, index, circumstance)?,
            Action::Resume => self.resume(world, at)?,
            Action::Abort => self.abort(world, at)?,
            Action::Cancel => machine.task = None,
            Action::Deliver(request, membership) => {
                let objects = world.store.iter_mut().find(|objects| objects.membership == membership)?;
                let is_absent = objects.winner.is_none() || self.has(Flaw::RacyStore);
                match request {
                    Request::CreateOpen if objects.is_open_sent => objects.is_open = true,
                    Request::DeleteOpen if objects.is_delete_sent => objects.is_open = false,
                    Request::CreateWinner if is_absent && contains(objects.contenders, at) => {
                        objects.winner = Some(at)
                    }
                    _ => return None,
                }
            }
            Action::EmptyStore => {
                world.store.iter_mut().for_each(|objects| (objects.is_open, objects.winner) = (false, None))
            }
            Action::Fail(failure) => {
                require(world.failure.is_none())?;
                world.failure = Some(failure);
            }
            Action::TakeOver | Action::FenceOnly => return None,
        }
        self.acknowledge(world);
        Some(())
    }

    /// Applies those of the actions that are possible.
    pub(super) fn attempt(&self, world: &mut World, at: Address, actions: &[Action]) {
        for action in actions {
            self.apply(world, at, *action);
        }
    }
}
