//! What must hold in each state. Progress is an invariant too: a fixed script of actions must lead to a new commit.

use super::actions::{Action, Request, Sender};
use super::log::{Address, is_quorum};
use super::task::Circumstance;
use super::world::{Machine, World};
use super::{Invariant, Scenario};

/// More waits than one run of steps can have, and more runs than a script needs.
const MAX_WAITS: usize = 6;
const MAX_RUNS: usize = 5;

impl Scenario {
    pub(super) fn violated(&self, world: &World) -> Option<Invariant> {
        self.invariants.iter().copied().find(|invariant| !self.holds(world, *invariant))
    }

    fn holds(&self, world: &World, invariant: Invariant) -> bool {
        let has_commits = |at: Address, len: u8| {
            world.machines[at].log.prefix(len).common(&world.committed) == world.committed.len()
        };
        let script = || {
            let scenario = Scenario { elections: 99, fences: 99, memberships: 99, writes: 99, ..*self };
            Script { scenario, world: world.clone() }
        };
        match invariant {
            Invariant::CommitsAreKept => {
                !world.is_contradicted
                    && self.those(|at| has_commits(at, world.machines[at].durable)) != 0
                    && self.those(|at| self.has_quorum(world, at) && !has_commits(at, u8::MAX)) == 0
            }
            Invariant::OneWriter => self.those(|at| self.has_quorum(world, at)).count_ones() <= 1,
            Invariant::ReadsAreFresh => self.all().filter(|at| self.has_quorum(world, *at)).all(|at| {
                let Machine { log, vote, commit, .. } = world.machines[at];
                // Until it has committed in its term, a leader's reads wait for its first entry.
                let first = (1..=log.len()).find(|index| log.id(*index).vote == vote).unwrap();
                has_commits(at, commit.max(first))
            }),
            Invariant::SurvivorCommits => {
                world.failure.is_none() || self.all().any(|at| world.is_up(at) && script().takes_over(at))
            }
            Invariant::PairSettles => world.failure.is_some() || self.all().any(|at| script().settles(at)),
        }
    }

    /// Whether a machine leads, and a quorum would still take its appends and confirm its reads. Votes only grow, so a
    /// read that begins while this is false is never confirmed.
    fn has_quorum(&self, world: &World, at: Address) -> bool {
        let machine = &world.machines[at];
        machine.is_leader()
            && is_quorum(machine.log.voters(), self.those(|other| world.machines[other].vote <= machine.vote))
    }
}

/// Applies the model's actions without faults or bounds, and skips those that aren't possible.
struct Script {
    scenario: Scenario,
    world: World,
}

impl Script {
    fn takes_over(mut self, at: Address) -> bool {
        // The first run may be left from before the failure. The second contends, and the third reads back.
        (0..3).for_each(|_| self.run_task(at, Circumstance::LostPeer));
        self.commits_write(at)
    }

    fn settles(mut self, mut at: Address) -> bool {
        if !self.commits_write(at) {
            return false;
        }
        for _ in 0..MAX_RUNS {
            if self.scenario.is_settled(&self.world) {
                return true;
            }
            let voters = self.world.machines[at].log.voters();
            if voters & (1 << at) == 0 {
                // It has committed its own demotion.
                at = voters.trailing_zeros() as Address;
            } else if voters.count_ones() == 2 && self.scenario.broken == Some(at) {
                // A leader that can't write the archive hands over.
                at ^= 1;
            } else if voters.count_ones() == 2 {
                self.run_task(at, Circumstance::Normal);
            } else {
                self.attempt(
                    at,
                    &[Action::ChangeVoters(voters ^ (1 << ((at + 1) % self.scenario.machines)))],
                );
            }
            self.elect(at);
            self.replicate(at);
        }
        self.scenario.is_settled(&self.world)
    }

    fn commits_write(&mut self, at: Address) -> bool {
        self.elect(at);
        if self.scenario.apply(&mut self.world, at, Action::Write).is_none() {
            return false;
        }
        self.replicate(at);
        self.world.committed == self.world.machines[at].log
    }

    /// Completes the current run of steps, or else a new one, and delivers the creates.
    fn run_task(&mut self, at: Address, circumstance: Circumstance) {
        self.attempt(at, &[Action::Begin(self.world.machines[at].log.membership().index, circumstance)]);
        for _ in 0..MAX_WAITS {
            if self.world.machines[at].task.is_none() {
                break;
            }
            self.replicate(at);
            if self.scenario.apply(&mut self.world, at, Action::Resume).is_none() {
                self.attempt(at, &[Action::Abort]);
            }
        }
        let membership = self.world.machines[at].log.membership();
        let create_winner = Action::Deliver(Request::CreateWinner, membership);
        self.attempt(at, &[Action::Deliver(Request::CreateOpen, membership), create_winner]);
        self.on_others(at, create_winner);
    }

    fn elect(&mut self, at: Address) {
        let [first, second, third] = &self.world.machines;
        self.attempt(at, &[Action::Learn(first.vote.max(second.vote).max(third.vote))]);
        if !self.world.machines[at].is_leader() {
            self.attempt(at, &[Action::Lead, Action::Campaign]);
            self.on_others(at, Action::Grant(at));
            self.attempt(at, &[Action::Lead]);
        }
    }

    fn replicate(&mut self, at: Address) {
        let len = self.world.machines[at].log.len();
        self.on_others(at, Action::Receive(Sender::Current(at), len));
        for other in self.scenario.all() {
            while self.scenario.apply(&mut self.world, other, Action::Sync).is_some() {}
        }
        self.attempt(at, &[Action::Commit(len)]);
    }

    fn on_others(&mut self, at: Address, action: Action) {
        for other in self.scenario.all() {
            // An only voter accepts no Raft message.
            if other != at && self.world.machines[other].log.voters() != 1 << other {
                self.attempt(other, &[action]);
            }
        }
    }

    fn attempt(&mut self, at: Address, actions: &[Action]) {
        self.scenario.attempt(&mut self.world, at, actions);
    }
}
