//! An exhaustive check of the witness's rules with stateright. Each machine runs the production
//! [`WitnessStep`](super::WitnessStep); everything around it is a model:
//!
//! | part | abstraction |
//! |---|---|
//! | Raft and rule 6 (`actions.rs`) | A crash loses unsynced entries. Voters change one at a time. There are no snapshots |
//! | network | Whatever a machine has appended as the leader, now or the last time, may arrive at any moment, any number of times, or never. So may votes and acknowledgements |
//! | store (`task.rs`) | The same holds for each write, whatever its response was. One read gets both objects. The manifest always matches |
//! | time | There is none: a voter may lose its peer at any moment, and its view may have an earlier membership |
//!
//! `QUIRE_MODEL=long` or `QUIRE_LONG=1` raises the bounds.

mod actions;
mod invariants;
mod log;
mod reduced;
mod task;
mod world;

use Invariant::*;
use actions::Action::{self, *};
use actions::{Request, Sender::Current};
use log::{Address, LogId};
use stateright::{Checker, HasDiscoveries, Model, Property};
use task::Circumstance;
use world::World;

/// The names of the two properties that stateright checks.
const INVARIANTS: &str = "the invariants hold";
const GOAL: &str = "the goal is reached";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Invariant {
    /// No committed entry is lost or changed.
    CommitsAreKept,
    /// At most one machine can commit.
    OneWriter,
    /// A read that a quorum confirms sees every commit.
    ReadsAreFresh,
    /// After one failure in a settled state ([`Scenario::is_settled`]), a survivor can commit, whatever it has done since.
    SurvivorCommits,
    /// With all machines up, they can commit without the store, and settle with it.
    PairSettles,
}

/// A wrong rule, or a broken assumption. The model overrides a step of the state machine, or falsifies its input.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Flaw {
    /// Rule 1: a leader also replaces a membership that it has won itself.
    ReplacesOwnWin,
    OpensBeforeCommit,
    LearnerContends,
    /// Rule 3: a create without a response counts as a win.
    TimeoutWins,
    /// Rule 3: the response to the create replaces the read.
    OnlySuccessWins,
    NoOpenCheck,
    NoFence,
    /// Rule 5 doesn't check that the membership is still the last.
    NoLastCheck,
    NoClose,
    /// Rule 6 relies on the leader's lock.
    NoPrecondition,
    /// A read fails unless the peer has written to the store.
    NeedsPeerProbe,
    /// The store checks the condition of a create before it writes.
    RacyStore,
    EmptiedStore,
    /// A machine fails while its own create is in flight.
    FailsWhileContending,
    /// The leader proposes a membership after its peer has failed.
    FailsDuringChange,
}

#[derive(Clone, Copy, Debug)]
struct Scenario {
    /// 2, or 3 with a learner that may become a voter.
    machines: usize,
    /// The campaigns, other than a winner's.
    elections: u8,
    fences: u8,
    /// The proposed memberships in a log.
    memberships: u8,
    /// The other proposed entries in a log.
    writes: u8,
    /// Whether it has the schedule of `reduced.rs`.
    is_reduced: bool,
    /// A machine that can't use the store. The other one must survive its failure.
    broken: Option<Address>,
    invariants: &'static [Invariant],
    /// The [history](log::Log::history) that some state must have committed.
    goal: &'static str,
    /// What happens before the search, while the first machine leads.
    prelude: &'static [(Address, Action)],
    flaw: Option<Flaw>,
}

fn safety([machines, elections, fences, memberships, writes]: [u8; 5]) -> Scenario {
    Scenario {
        machines: machines.into(),
        elections,
        fences,
        memberships,
        writes,
        is_reduced: false,
        broken: None,
        invariants: &[CommitsAreKept, OneWriter, ReadsAreFresh],
        goal: "2",
        prelude: &[],
        flaw: None,
    }
}

/// The scripts ignore the bounds, so a scenario without fences still has a takeover after each failure.
fn progress(bounds: [u8; 5]) -> Scenario {
    let invariants = &[CommitsAreKept, OneWriter, ReadsAreFresh, SurvivorCommits, PairSettles];
    Scenario { invariants, ..safety(bounds) }
}

fn broken_machine() -> Scenario {
    Scenario { broken: Some(1), ..progress([2, 0, 1, 2, 0]) }
}

fn reduced(bounds: [u8; 5]) -> Scenario {
    Scenario { is_reduced: true, ..safety(bounds) }
}

/// A leader has closed the membership, and is deposed before it changes the voters.
fn interrupted_change() -> Scenario {
    let prelude = &[
        (0, Close),
        (1, Receive(Current(0), 2)),
        (1, Campaign),
        (0, Grant(1)),
        (1, Lead),
        (1, Sync),
        (0, Receive(Current(1), 3)),
    ];
    Scenario { prelude, ..reduced([2, 2, 1, 3, 0]) }
}

/// Both machines have contended, and the follower has won, but hasn't fenced yet.
fn contested() -> Scenario {
    const READ: Action = Begin(1, Circumstance::LostPeer);
    const WIN: Action = Deliver(Request::CreateWinner, LogId { vote: log::vote(1, 0), index: 1 });
    Scenario { prelude: &[(0, READ), (1, READ), (1, WIN), (1, READ)], ..safety([2, 0, 2, 0, 0]) }
}

/// The leader has then committed another membership.
fn superseded() -> Scenario {
    let more = [
        (0, Begin(1, Circumstance::Normal)),
        (1, Receive(Current(0), 2)),
        (0, Sync),
        (1, Sync),
        (0, Commit(2)),
        (0, Resume),
    ];
    Scenario { prelude: [contested().prelude, &more].concat().leak(), memberships: 1, ..contested() }
}

impl Scenario {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn checks_progress(&self) -> bool {
        self.invariants.contains(&SurvivorCommits)
    }
}

impl Model for Scenario {
    type State = World;
    type Action = (Address, Action);

    fn init_states(&self) -> Vec<World> {
        if self.prelude.is_empty() {
            // The leader's id breaks ties between votes, so the machines aren't symmetric.
            return vec![self.first_state(0), self.first_state(1)];
        }
        let next = |world, action: &Self::Action| self.next_state(&world, *action).unwrap();
        vec![self.prelude.iter().fold(self.first_state(0), next)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Self::Action>) {
        for at in self.all() {
            let mut add = |action| actions.push((at, action));
            self.raft_actions(world, at, &mut add);
            if self.is_reduced {
                self.reduced_actions(world, at, add)
            } else {
                self.other_actions(world, at, add)
            }
        }
    }

    fn next_state(&self, world: &World, (at, action): Self::Action) -> Option<World> {
        let mut next = world.clone();
        if self.is_reduced {
            self.apply_reduced(&mut next, at, action)?
        } else {
            self.apply(&mut next, at, action)?
        }
        actions::require(next != *world)?;
        self.normalize(&mut next);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(INVARIANTS, |scenario: &Self, world| scenario.violated(world).is_none()),
            Property::sometimes(GOAL, |scenario: &Self, world: &World| {
                world.committed.history() == scenario.goal
            }),
        ]
    }
}

/// Returns the shortest way to break an invariant, or else whether the goal is reached; and the number of states.
fn check(scenario: Scenario) -> (Result<bool, String>, usize) {
    let checker = scenario.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let result = match checker.discovery(INVARIANTS) {
        Some(path) => {
            let invariant = scenario.violated(path.last_state()).unwrap();
            Err(format!("{invariant:?} is broken by {:?}", path.into_actions()))
        }
        None => Ok(checker.discovery(GOAL).is_some()),
    };
    (result, checker.unique_state_count())
}

fn assert_invariants(scenarios: &[(Scenario, &'static str)]) {
    for (scenario, goal) in scenarios {
        let scenario = Scenario { goal, ..*scenario };
        let (result, states) = check(scenario);
        println!("{states} states: {scenario:?}");
        assert_eq!(result, Ok(true));
    }
}

fn assert_counterexample(flaw: Flaw, scenario: Scenario, invariant: &'static [Invariant; 1]) {
    let (result, states) = check(Scenario { flaw: Some(flaw), invariants: invariant, ..scenario });
    println!("with {flaw:?}, after {states} states: {result:?}");
    assert!(result.is_err(), "{invariant:?} holds with {flaw:?}");
}

#[test]
fn the_invariants_hold() {
    assert_invariants(&[
        (progress([2, 0, 1, 2, 0]), "2T2"),
        (progress([2, 1, 0, 0, 0]), "2"),
        (progress([3, 0, 0, 1, 0]), "2"),
        (safety([2, 0, 1, 0, 1]), "2T"),
        (safety([2, 0, 2, 0, 0]), "2T"),
        (interrupted_change(), "2T"),
        (superseded(), "2T"),
        (broken_machine(), "2T2"),
    ]);
    let is_long = std::env::var_os("QUIRE_LONG").is_some_and(|value| !value.is_empty() && value != "0");
    if is_long || std::env::var_os("QUIRE_MODEL").is_some_and(|form| form == "long") {
        assert_invariants(&[
            (progress([2, 1, 1, 4, 0]), "212T"),
            (progress([2, 1, 1, 1, 1]), "2T"),
            (progress([3, 1, 0, 2, 0]), "2"),
            (progress([3, 0, 1, 2, 0]), "23"),
            (safety([2, 1, 2, 1, 0]), "2T"),
        ]);
    }
}

#[test]
#[ignore = "slow"]
fn the_invariants_hold_within_larger_bounds() {
    assert_invariants(&[
        (progress([2, 0, 2, 2, 0]), "2T2T"),
        (progress([2, 0, 1, 1, 1]), "2T"),
        (progress([2, 1, 1, 1, 0]), "2T"),
        (progress([3, 0, 0, 4, 0]), "232"),
        (reduced([2, 1, 2, 2, 0]), "2T2T"),
        (reduced([3, 0, 1, 1, 1]), "2T"),
    ]);
}

#[test]
fn each_wrong_rule_has_a_counterexample() {
    use Flaw::*;
    assert_counterexample(ReplacesOwnWin, progress([2, 0, 0, 1, 0]), &[SurvivorCommits]);
    assert_counterexample(OpensBeforeCommit, reduced([2, 0, 2, 1, 0]), &[OneWriter]);
    assert_counterexample(LearnerContends, reduced([3, 0, 1, 0, 1]), &[CommitsAreKept]);
    assert_counterexample(TimeoutWins, safety([2, 0, 2, 0, 0]), &[OneWriter]);
    assert_counterexample(OnlySuccessWins, progress([2, 0, 1, 0, 0]), &[SurvivorCommits]);
    assert_counterexample(NoOpenCheck, reduced([2, 0, 2, 1, 0]), &[OneWriter]);
    assert_counterexample(NoFence, safety([2, 0, 1, 0, 1]), &[CommitsAreKept]);
    assert_counterexample(NoLastCheck, superseded(), &[OneWriter]);
    assert_counterexample(NoClose, reduced([2, 0, 1, 1, 0]), &[CommitsAreKept]);
    assert_counterexample(NoClose, reduced([2, 0, 1, 1, 0]), &[ReadsAreFresh]);
    assert_counterexample(NoPrecondition, interrupted_change(), &[OneWriter]);
    assert_counterexample(NeedsPeerProbe, broken_machine(), &[PairSettles]);
}

#[test]
fn each_known_limit_has_a_counterexample() {
    use Flaw::*;
    assert_counterexample(RacyStore, contested(), &[OneWriter]);
    assert_counterexample(EmptiedStore, contested(), &[OneWriter]);
    assert_counterexample(FailsWhileContending, progress([2, 0, 1, 0, 0]), &[SurvivorCommits]);
    assert_counterexample(FailsDuringChange, progress([2, 0, 0, 1, 0]), &[SurvivorCommits]);
}
