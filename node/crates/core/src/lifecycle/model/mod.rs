//! An exhaustive check of [`Lifecycle`](super::Lifecycle) with stateright. Each node runs the production state machine;
//! everything around it is a model:
//!
//! | part | abstraction |
//! |---|---|
//! | Raft (`world.rs`) | An election is one step, and so is copying the leader's whole log to a follower. So a log is only its last entry. Voters change one at a time, without a joint configuration. A node observes its log at once |
//! | tasks (`tasks.rs`) | Serving a request and taking its response are separate steps, so evidence can be stale. One poll reads all founders at the same instant |
//! | archive (`tasks.rs`) | It has an owner, but no data. The lease can expire whenever the owner has no leader with a quorum. One manifest of the former owner can arrive at any time |
//! | witness (`tasks.rs`) | Each committed membership of a pair lets one voter continue alone, in one step, until the voters change. `witness/model` checks the rules behind that |
//! | time | There is none: whatever waits for a timeout can happen at any moment |
//!
//! A [`Scenario`] has up to three nodes, one old volume, one copy of a disk, one write, and a bounded number of faults
//! (`actions.rs`). It is checked for each [`Invariant`], and must reach its goal. What the guarantees exclude is left out:
//! a clone that can't be told from a move (`World::is_excluded`), a cluster that no founder could see
//! (`World::returned_late`), and the recovery of a cluster without a quorum (`Scenario::needs_operator`).
//!
//! `QUIRE_MODEL=long` or `QUIRE_LONG=1` allows more faults, and adds crashes, partitions and timeouts to each scenario.

mod actions;
mod tasks;
mod world;

use stateright::{Checker, HasDiscoveries, Model};
use std::collections::HashSet;
use std::sync::Mutex;
use world::{COPY, World};

/// The names of the two properties that stateright checks.
const INVARIANTS: &str = "the invariants hold";
const GOAL: &str = "the goal is reached";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Invariant {
    /// No node votes with an empty log.
    NoEmptyVoter,
    /// Nodes of different incarnations exchange no Raft messages.
    IncarnationsStayApart,
    /// An acknowledged write is in each later commit of its incarnation, and survives the loss of one disk. Only one that
    /// the witness's winner has acknowledged alone may have one copy, and only until a second voter is back.
    CommitsAreKept,
    /// No restore writes the files of a node that has a log.
    RestoreSparesMembers,
    /// No cluster is founded while another founder has a log, unless its volume returned after the last poll.
    NoSecondCluster,
    /// A completed takeover is never undone.
    TakeoverIsFinal,
    /// Whichever nodes stop, a cluster of three acknowledges no write that has one copy.
    ThreeNodesMakeTwoCopies,
    /// No restored or recovered cluster takes the archive from one that is running.
    LiveOwnerKeepsArchive,
    /// A clean stop with a reachable leader leaves the other of two voters writable.
    StopKeepsWrites,
    /// Once the faults end, each node can get to serve, or to report a refusal.
    ClusterRecovers,
    /// No node is refused unless it was removed or copied, or some disk was lost or replaced.
    RefusalHasACause,
}

/// What a test removes, by overriding an output of the state machine, or falsifying its evidence.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Safeguard {
    EmptyNodeIsClosed,
    LostDiskIsRefused,
    EpochPrecedesAdmission,
    IncarnationIsChecked,
    FounderGrantsNoLease,
    MovedNodeIsClosed,
    FounderIsClosedUntilItHasALog,
    PollFollowsRestore,
    BusyFounderIsNotEmpty,
    SilentFounderIsNotEmpty,
    TakeoverIsRecorded,
    StoppingNodeIsNotPromoted,
    LearnerLendsItsVote,
    JoinIsRepeated,
    OnlyAClusterOfTwoLends,
    ReplacementLeavesAVacancy,
    RestoreNeedsAllVoters,
    RecoveredNodeAwaitsOwnerLease,
    OwnerLeaseHasOneClock,
    WitnessChoosesOneVoter,
    OnlyAClusterOfTwoHasAWitness,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Crash,
    /// A clean stop.
    Stop,
    /// A node reaches no other, until the network heals.
    Isolate,
    /// A task's request or response is lost.
    Timeout,
    /// A node loses its disk, and keeps its id.
    Wipe,
    WipeWithNewId,
    /// The third machine gets back its volume of an earlier cluster with the same ids.
    ReturnVolume {
        is_only_voter: bool,
    },
    /// A copy of a disk starts at another address.
    Clone,
    /// The disk itself does.
    Move,
    /// `quire recover` runs on a copy of a disk, at another address.
    RecoverCopy,
    /// The leader removes the third node.
    RemoveLast,
}

struct Scenario {
    nodes: usize,
    /// How many of the nodes are voters of a running cluster. Those that aren't members are empty.
    voters: usize,
    /// Whether the second node is a member with `--non-voter`.
    has_replica: bool,
    /// Whether the nodes have `--bootstrap-expect`. Otherwise all but the first have `--join`.
    bootstraps: bool,
    /// Whether an earlier cluster has left an archive.
    has_archive: bool,
    /// Whether the setting `witness` is on.
    has_witness: bool,
    /// Whether a client writes, once.
    has_write: bool,
    faults: Vec<Fault>,
    max_faults: u8,
    /// What must be true of some healthy state.
    goal: fn(&World) -> bool,
    without: Option<Safeguard>,
    /// The only invariant to check.
    only: Option<Invariant>,
    /// The hashes of the states from which the cluster is known to recover.
    recovering: Mutex<HashSet<u64>>,
}

impl Scenario {
    fn new(voters: usize, max_faults: u8, faults: &[Fault], goal: fn(&World) -> bool) -> Scenario {
        Scenario {
            nodes: 3,
            voters,
            has_replica: false,
            bootstraps: voters == 0,
            has_archive: false,
            has_witness: false,
            has_write: false,
            faults: faults.to_vec(),
            max_faults,
            goal,
            without: None,
            only: None,
            recovering: Mutex::default(),
        }
    }

    fn lacks(&self, safeguard: Safeguard) -> bool {
        self.without == Some(safeguard)
    }
}

/// Three empty nodes start a cluster, and lose disks.
fn bootstrap() -> Scenario {
    let goal = |world: &World| world.acknowledged != 0 && (0..3).all(|at| world.is_member(at));
    Scenario { has_write: true, ..Scenario::new(0, 1, &[Fault::Wipe], goal) }
}

/// They start a cluster while a volume of the previous one returns.
fn old_volume() -> Scenario {
    let faults = [false, true].map(|is_only_voter| Fault::ReturnVolume { is_only_voter });
    Scenario::new(0, 1, &faults, |world| world.returned_late.is_some() && world.is_refused(2))
}

/// Two empty nodes restore an archive. One gets a lower id, so that both try.
fn takeover() -> Scenario {
    let goal = |world: &World| world.archive.completed > 2 && world.archive.manifest == 1;
    Scenario { nodes: 2, has_archive: true, ..Scenario::new(0, 1, &[Fault::WipeWithNewId], goal) }
}

/// A third node joins during a failover.
fn join() -> Scenario {
    let faults = [Fault::Crash, Fault::Timeout, Fault::RemoveLast];
    Scenario::new(2, 2, &faults, |world| world.leader(1).is_some() && world.is_member(2))
}

/// Voters lose their disks, and replace themselves.
fn lost_disk() -> Scenario {
    let goal = |world: &World| world.log(1).is_some_and(|log| log.removed != 0) && world.is_member(0);
    let scenario = Scenario::new(3, 2, &[Fault::Wipe, Fault::WipeWithNewId], goal);
    Scenario { bootstraps: true, has_write: true, ..scenario }
}

/// One of three voters is cloned, or moves while another is cut off.
fn clone_or_move() -> Scenario {
    let faults = [Fault::Clone, Fault::Move, Fault::Isolate];
    let goal = |world: &World| world.is_member(COPY) && world.isolated.is_some_and(|at| world.id(at) != 0);
    Scenario { has_write: true, ..Scenario::new(3, 2, &faults, goal) }
}

/// The only voter, or its read replica, is cloned or moves.
fn only_voter() -> Scenario {
    Scenario {
        nodes: 2,
        voters: 1,
        has_replica: true,
        goal: |world| world.is_refused(COPY),
        ..clone_or_move()
    }
}

/// Two voters stop and start.
fn two_voters() -> Scenario {
    let goal = |world: &World| world.faults > 1 && world.leader(1).is_some();
    Scenario { nodes: 2, has_write: true, ..Scenario::new(2, 2, &[Fault::Stop], goal) }
}

/// Two voters with a witness stop, crash and lose contact.
fn witness() -> Scenario {
    let faults = vec![Fault::Stop, Fault::Crash, Fault::Isolate];
    Scenario { has_witness: true, faults, goal: |world| world.may_have_one_copy, ..two_voters() }
}

/// One of them loses its disk, before or after either has continued alone.
fn witness_and_lost_disk() -> Scenario {
    let faults = vec![Fault::Wipe, Fault::WipeWithNewId, Fault::Isolate];
    let goal = |world: &World| world.acknowledged == 1 && world.log(0).is_some_and(|log| log.removed != 0);
    Scenario { bootstraps: true, faults, goal, ..witness() }
}

/// One of three voters stops while another is replaced.
fn replacement() -> Scenario {
    let goal = |world: &World| world.faults > 1 && world.lost_disks == 1 && world.acknowledged != 0;
    let scenario = Scenario::new(3, 2, &[Fault::WipeWithNewId, Fault::Stop], goal);
    Scenario { bootstraps: true, has_witness: true, has_write: true, ..scenario }
}

/// The first of three voters, which has no `--join`, loses its disk and finds the archive.
fn lone_restorer() -> Scenario {
    let goal = |world: &World| world.phase(0) == Some(super::Phase::Restoring);
    Scenario { has_archive: true, ..Scenario::new(3, 1, &[Fault::Wipe], goal) }
}

/// A copy of one of two voters is recovered, and has the same archive.
fn recovered_copy() -> Scenario {
    let faults = [Fault::RecoverCopy, Fault::Crash];
    let scenario = Scenario::new(2, 2, &faults, |world| world.archive.manifest > 1);
    Scenario { nodes: 2, has_archive: true, ..scenario }
}

fn is_long() -> bool {
    let all = std::env::var_os("QUIRE_LONG").is_some_and(|value| !value.is_empty() && value != "0");
    all || std::env::var_os("QUIRE_MODEL").is_some_and(|form| form == "long")
}

/// Returns the shortest way to break an invariant, or else whether the goal is reached; and the number of states.
fn check(scenario: Scenario) -> (Result<bool, String>, usize) {
    let checker = scenario.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let result = match checker.discovery(INVARIANTS) {
        Some(path) => {
            let invariant = path.last_state().violated.unwrap_or(Invariant::ClusterRecovers);
            Err(format!("{invariant:?} is broken by {:?}", path.into_actions()))
        }
        None => Ok(checker.discovery(GOAL).is_some()),
    };
    (result, checker.unique_state_count())
}

#[test]
fn the_invariants_hold() {
    let restore = Scenario { has_archive: true, ..old_volume() };
    for (name, mut scenario, long_faults) in [
        ("bootstrap", bootstrap(), 2),
        ("old volume", old_volume(), 3),
        ("restore", restore, 2),
        ("takeover", takeover(), 4),
        ("join", join(), 4),
        ("lost disk", lost_disk(), 3),
        ("clone or move", clone_or_move(), 3),
        ("only voter", only_voter(), 5),
        ("two voters", two_voters(), 4),
        ("witness", witness(), 3),
        ("witness and lost disk", witness_and_lost_disk(), 3),
        ("replacement", replacement(), 2),
        ("lone restorer", lone_restorer(), 2),
        ("recovered copy", recovered_copy(), 3),
    ] {
        if is_long() {
            let common = [Fault::Crash, Fault::Isolate, Fault::Timeout];
            scenario.faults.retain(|fault| !common.contains(fault));
            scenario.faults.extend(common);
            scenario.max_faults = long_faults;
        }
        let (result, states) = check(scenario);
        println!("{name}: {states} states");
        assert_eq!(result, Ok(true), "{name}");
    }
}

#[test]
fn each_removed_safeguard_has_a_counterexample() {
    use {Invariant::*, Safeguard::*};
    for (safeguard, scenario, invariant) in [
        (EmptyNodeIsClosed, lost_disk(), NoEmptyVoter),
        (LostDiskIsRefused, lost_disk(), NoEmptyVoter),
        (EpochPrecedesAdmission, old_volume(), NoEmptyVoter),
        (IncarnationIsChecked, old_volume(), IncarnationsStayApart),
        (FounderGrantsNoLease, bootstrap(), CommitsAreKept),
        (MovedNodeIsClosed, only_voter(), CommitsAreKept),
        (FounderIsClosedUntilItHasALog, old_volume(), RestoreSparesMembers),
        (PollFollowsRestore, old_volume(), NoSecondCluster),
        (BusyFounderIsNotEmpty, takeover(), NoSecondCluster),
        (SilentFounderIsNotEmpty, old_volume(), NoSecondCluster),
        (TakeoverIsRecorded, takeover(), TakeoverIsFinal),
        (StoppingNodeIsNotPromoted, two_voters(), StopKeepsWrites),
        (LearnerLendsItsVote, two_voters(), StopKeepsWrites),
        (JoinIsRepeated, join(), ClusterRecovers),
        (OnlyAClusterOfTwoLends, replacement(), ThreeNodesMakeTwoCopies),
        (ReplacementLeavesAVacancy, replacement(), ThreeNodesMakeTwoCopies),
        (RestoreNeedsAllVoters, lone_restorer(), NoSecondCluster),
        (RecoveredNodeAwaitsOwnerLease, recovered_copy(), LiveOwnerKeepsArchive),
        (OwnerLeaseHasOneClock, recovered_copy(), LiveOwnerKeepsArchive),
        (WitnessChoosesOneVoter, witness(), CommitsAreKept),
        (OnlyAClusterOfTwoHasAWitness, replacement(), ThreeNodesMakeTwoCopies),
    ] {
        let (result, _) = check(Scenario { without: Some(safeguard), only: Some(invariant), ..scenario });
        println!("without {safeguard:?}: {result:?}");
        assert!(result.is_err(), "{invariant:?} holds without {safeguard:?}");
    }
}
