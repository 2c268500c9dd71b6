//! An exhaustive check of [`AppMachine`] and [`AppMove`] on three nodes, with stateright. The probes' rules are the real
//! ones. The leader's table, the processes and the hooks are models. A runner's view of the leader can be arbitrarily old.
//!
//! **Safety** is checked for all orders of events. A claim can expire without its holder's knowledge, as on a paused machine,
//! whose app runs on but can't write. Any other process counts as an active instance, whatever its claim.
//!
//! **That the app serves** depends on time, so those scenarios let timers, which take seconds, expire only when no message or
//! task is pending. A world in which the app doesn't serve ends in one of three ways, and each has its check: it comes to
//! rest, the app keeps moving, or it keeps crashing on one node.
//!
//! **Releases** are `old` and `new`. A deploy switches all links and moves the app; a platform replaces the machines one by one
//! (`releases.rs`).

mod actions;
mod defect;
mod releases;
mod scenarios;

use super::{
    AppDestination, AppEffect, AppEvent, AppExit, AppMachine, AppObservation, AppPhase, RunPolicy,
    SpawnedApp, StartOutcome,
};
use crate::health::ProbeVerdict;
use crate::record::{AppMove, MoveEnd, MoveStage, MoveTimes, WORKER_UPTIME};
use crate::release::{PassedReleases, ReleaseHistory, StartOrigin};
use crate::{CRASH_LOOP_FAILURES, Ending, Placement, Whereabouts};
use actions::{Action, FAULTS, LONG_TIMERS, PROMPT, TIMERS};
use defect::Defect;
use stateright::{Checker, HasDiscoveries, Model, Property};
use std::time::Duration;

const NODES: usize = 3;
/// How often the app may change nodes in a timed scenario.
const MAX_MOVES: u8 = 14;
/// How often a crash loop may start the app while the other nodes are at rest, if some node could serve it.
const MAX_FUTILE_STARTS: u8 = 2;
/// The failures after which each further one is part of a crash loop.
const LOOPING: u8 = CRASH_LOOP_FAILURES as u8 - 1;

/// What a faulty variant omits.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Safeguard {
    /// A restarted runner heeds the marker.
    Marker,
    /// A round lasts longer than the other timers.
    Rounds,
    /// The leader tells of ready standbys.
    ReadyStandbys,
    /// A runner is told of its app's earlier failures, or of a ready standby.
    CrashLoopDetection,
    /// The app is killed when its claim is lost.
    Kill,
    /// A failed move returns to its release.
    Pin,
    /// The machine is told that a start is pinned, and so drops a pin that fails.
    DropPin,
    /// A machine remembers that a release warms up with errors.
    WarmUp,
    /// Such errors fail a start in the end.
    WarmUpTimeout,
    /// The machine is told that the app has served before.
    HasServed,
    /// An untried release runs its release command first.
    ReleaseCommand,
    /// A move waits for the workers.
    Workers,
    /// A standby's probe depends on its release.
    ReleaseProbe,
    /// A runner asks for only one trial.
    SingleTrial,
    /// A failover prefers the release that has run last.
    Rank,
    /// A move doesn't count as over just because the leader is silent.
    UnknownDestination,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Claim {
    None,
    Requested,
    Held,
    /// The leader has freed it, and the runner doesn't know yet.
    Expired,
    /// The runner knows.
    Lost,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Host {
    machine: AppMachine,
    claim: Claim,
    task: Option<AppEffect>,
    is_running: bool,
    /// Whether the machine has yet to be told of that process.
    is_unannounced: bool,
    /// Whether the app has got SIGKILL, so that only its exit remains to be noticed.
    is_killed: bool,
    /// Whether the machine has the new release.
    is_deployed: bool,
    /// Whether the platform has stopped its runner, and will start one with the new release.
    is_replaced: bool,
    /// Whether the process is of the new release.
    is_new: bool,
    /// Whether the files are taken over, so that sidecars may run.
    has_files: bool,
    has_marker: bool,
    /// The release whose last pass here has followed errors, like `is_new`.
    warms_up: Option<bool>,
    /// Whether `--on-active` has begun, and `--on-standby` hasn't ended since.
    has_address: bool,
    /// Whether it has begun since the last spawn.
    has_fresh_hook: bool,
    has_round: bool,
    /// Up to [`LOOPING`].
    failures: u8,
    has_failed_since_move: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    hosts: [Host; NODES],
    /// Whether a start has passed. That matters only to timed scenarios.
    has_served: bool,
    /// Whether the new release has migrated the database: by its release command, or else at its start.
    is_migrated: bool,
    /// Whether all of it has worked on some host.
    has_new_worked: bool,
    /// Stays empty unless the scenario has a flag that depends on it.
    passed: PassedReleases,
    /// How many moves the runners have asked for.
    trials: u8,
    releases: [ReleaseHistory<bool>; NODES],
    last_move: Option<AppMove>,
    last_holder: usize,
    moves: u8,
    futile_starts: u8,
    faults: u8,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
struct Scenario {
    policy: RunPolicy,
    defects: [Defect; NODES],
    /// What is wrong with the new release.
    new_defects: [Defect; NODES],
    /// What is wrong with the old one after the migration, on all nodes.
    outdated: Option<Defect>,
    faults: &'static [Action],
    max_faults: u8,
    is_timed: bool,
    has_sidecars: bool,
    /// Whether the old release has warmed up with errors on each node before.
    has_warmed_up: bool,
    omitted: Option<Safeguard>,
}

impl Host {
    fn has_claim(&self) -> bool {
        matches!(self.claim, Claim::Held | Claim::Expired | Claim::Lost)
    }

    fn is_active(&self) -> bool {
        self.is_running && !self.is_killed && self.claim != Claim::Expired
    }
}

impl World {
    fn holder(&self) -> Option<usize> {
        self.hosts.iter().position(|host| host.claim == Claim::Held)
    }

    fn target(&self) -> Option<usize> {
        Some(self.last_move.as_ref()?.target()?.node as usize)
    }

    fn require(&mut self, holds: bool, invariant: &'static str) {
        self.violation = self.violation.or((!holds).then_some(invariant));
    }

    fn step(&mut self, n: usize, event: AppEvent) {
        let effects = self.hosts[n].machine.step(event);
        self.perform(n, effects);
    }

    fn perform(&mut self, n: usize, effects: Vec<AppEffect>) {
        for effect in effects {
            let mut host = self.hosts[n];
            let has_claim = host.has_claim();
            let is_protected = matches!(
                host.task,
                Some(AppEffect::Activate | AppEffect::Deactivate | AppEffect::Flush { .. })
            );
            self.require(!is_protected, "hooks and flushes aren't interrupted");
            match effect {
                AppEffect::RequestClaim => {
                    self.require(host.claim == Claim::None, "each start has a claim of its own");
                    host.claim = Claim::Requested;
                }
                AppEffect::ReleaseClaim => {
                    let is_idle = !host.is_running && !host.has_address && !host.has_files;
                    self.require(is_idle, "the claim is released last");
                    host.claim = Claim::None;
                }
                AppEffect::Activate => {
                    self.require(has_claim && !host.has_address, "hooks alternate");
                    (host.has_marker, host.has_address, host.has_fresh_hook) = (true, true, true);
                }
                AppEffect::Deactivate => {
                    self.require(host.has_address && !host.is_running, "hooks alternate");
                    host.has_fresh_hook = false;
                }
                AppEffect::Spawn | AppEffect::SpawnReleaseCommand => {
                    self.require(
                        has_claim && host.has_address && !host.is_running,
                        "a start needs the claim",
                    );
                    self.require(host.has_fresh_hook, "hooks run around each start");
                    host.is_new = self.has_new_release(n);
                    (host.is_running, host.is_unannounced, host.has_files) = (true, true, true);
                    host.has_fresh_hook = effect == AppEffect::SpawnReleaseCommand;
                    self.releases[n].record_start(host.is_new);
                }
                AppEffect::Prepare => self.require(!host.has_files, "files are taken over once"),
                AppEffect::Resume => self.require(has_claim && host.has_files, "a restart keeps the files"),
                AppEffect::RecordPass { warms_up } => host.warms_up = warms_up.then_some(host.is_new),
                AppEffect::Kill => host.is_killed = true,
                AppEffect::Flush { .. } => host.has_files = false,
                AppEffect::ReviewPin => self.releases[n].unpin(),
                AppEffect::DropPin => {
                    self.releases[n].forget_start();
                    self.releases[n].unpin();
                }
                AppEffect::RecordExit(outcome) if outcome != StartOutcome::Stopped => {
                    host.failures = LOOPING.min(host.failures + 1);
                    host.has_failed_since_move = self.target().is_some();
                }
                AppEffect::StartRound => host.has_round = true,
                _ => {}
            }
            host.task = match effect {
                AppEffect::RequestClaim
                | AppEffect::ReleaseClaim
                | AppEffect::Kill
                | AppEffect::RecordExit(_)
                | AppEffect::MarkRequired
                | AppEffect::ReviewPin
                | AppEffect::DropPin
                | AppEffect::StartRound => host.task,
                AppEffect::RecordPass { .. } => None,
                task => Some(task),
            };
            self.hosts[n] = host;
        }
    }

    fn has_ready_standby(&self, n: usize) -> bool {
        let is_ready = |host: &Host| host.claim == Claim::Requested && !host.machine.has_failed_to_start();
        (0..NODES).any(|other| other != n && is_ready(&self.hosts[other]))
    }

    /// The machine of another node on which the deployed release is healthy.
    fn passed_elsewhere(&self, n: usize) -> Option<AppMachine> {
        let holder = self.holder().filter(|holder| *holder != n)?;
        let machine = self.hosts[holder].machine;
        (machine.phase() == AppPhase::Healthy && self.releases[holder].pinned().is_none()).then_some(machine)
    }
}

impl Scenario {
    fn has(&self, safeguard: Safeguard) -> bool {
        self.omitted != Some(safeguard)
    }

    /// The defect of the release that a node runs, or else of the node itself.
    fn defect(&self, world: &World, n: usize) -> Defect {
        let host = &world.hosts[n];
        match self.outdated {
            _ if host.is_new => self.new_defects[n],
            Some(defect) if host.is_running && world.is_migrated => defect,
            _ => self.defects[n],
        }
    }

    /// Whether a node could serve the app. One that a fault has struck may rightly be avoided.
    fn can_serve(&self, world: &World, n: usize) -> bool {
        if world.hosts[n].is_deployed {
            // A further fault may have killed the runner that remembered the old release.
            let can_return = world.releases[n].pinned().is_some() || world.faults == 1;
            let has_old = !self.policy.has_release_id && can_return && self.outdated.is_none();
            return self.new_defects[n].lets_app_serve() || has_old;
        }
        match self.defects[n] {
            Defect::None => world.hosts[n].failures == 0,
            defect => defect.lets_app_serve(),
        }
    }

    /// Checks what must hold after each action of a node.
    fn check_step(&self, before: &World, world: &mut World, n: usize) {
        let host = world.hosts[n];
        world.require(world.hosts.iter().filter(|host| host.is_active()).count() <= 1, "one active instance");
        world.require(!host.is_running || host.has_claim(), "an app runs under a claim");
        let is_healthy = host.machine.phase() == AppPhase::Healthy;
        world.require(
            !is_healthy || self.defect(world, n) != Defect::AddressTaken,
            "only the app itself passes",
        );
        self.check_releases(before, world, n);
        if !self.is_timed {
            return;
        }
        let is_moving_out = world.last_move.as_ref().is_some_and(|last| last.stage == MoveStage::Out);
        if is_moving_out && world.target() == Some(n) && host.machine.admits_requests() {
            world.require(host.machine.responds(), "a move gives no request to a start that may fail");
        }
        if self.defect(world, n) == Defect::WarmsUp && host.warms_up == Some(host.is_new) {
            world.require(!host.machine.is_given_up(), "a known warm-up isn't stopped");
        }
        world.require(world.moves <= MAX_MOVES, "moves are bounded");

        // A loop that only starves another node's timer would end by itself.
        let is_looping = host.is_running && !before.hosts[n].is_running && host.failures == LOOPING;
        if is_looping
            && (0..NODES).any(|any| self.can_serve(world, any))
            && (0..NODES).all(|other| other == n || self.is_at_rest(world, other))
        {
            world.futile_starts += 1;
            world.require(
                world.futile_starts <= MAX_FUTILE_STARTS,
                "no crash loop lasts if the app can serve",
            );
        }
    }

    /// What is wrong with a world in which nothing is pending.
    fn violation_at_rest(&self, world: &World) -> Option<&'static str> {
        let count = |is: fn(&Host) -> bool| world.hosts.iter().filter(|host| is(host)).count();
        if count(|host| host.is_running) != 1
            || count(|host| host.has_address) != 1
            || world.last_move.is_some()
        {
            return Some("at rest, the app runs once");
        }
        if self.is_timed && count(|host| host.machine.admits_requests()) != 1 {
            return Some("at rest, no request waits");
        }
        let serves = count(|host| host.machine.phase() == AppPhase::Healthy) == 1;
        // An app that is still starting is never stopped, as it may be migrating.
        let is_starting =
            (0..NODES).any(|n| world.hosts[n].is_running && self.defect(world, n) == Defect::NeverHealthy);
        if self.is_timed && !serves && !is_starting && (0..NODES).any(|n| self.can_serve(world, n)) {
            return Some("the app serves if it can");
        }
        let is_reported = |host: &Host| {
            host.machine.is_overdue()
                || matches!(host.machine.verdict(), Some(ProbeVerdict::Broken | ProbeVerdict::Unresponsive))
        };
        if world.has_served && !serves && count(is_reported) == 0 {
            return Some("an outage is reported");
        }
        self.violation_of_update(world)
    }

    /// Starts a runner in place of the one that has ended.
    fn restart(&self, world: &mut World, n: usize) {
        let Host { has_marker, has_address, warms_up, is_deployed, is_replaced, .. } = world.hosts[n];
        let is_deployed = is_deployed || is_replaced;
        let (machine, effects) = AppMachine::start(self.policy, has_marker && self.has(Safeguard::Marker));
        world.hosts[n] = Host { has_marker, has_address, warms_up, is_deployed, ..Scenario::host(machine) };
        world.releases[n] = ReleaseHistory::new(world.releases[n].pinned().cloned());
        world.perform(n, effects);
    }

    fn host(machine: AppMachine) -> Host {
        Host {
            machine,
            claim: Claim::None,
            task: None,
            is_running: false,
            is_unannounced: false,
            is_deployed: false,
            is_replaced: false,
            is_killed: false,
            is_new: false,
            has_files: false,
            has_marker: false,
            warms_up: None,
            has_address: false,
            has_fresh_hook: false,
            has_round: false,
            failures: 0,
            has_failed_since_move: false,
        }
    }

    /// Whether a node has nothing to do, unless a fault occurs.
    fn is_at_rest(&self, world: &World, n: usize) -> bool {
        let mut actions = PROMPT.iter().chain(&TIMERS).chain(&LONG_TIMERS).chain([&Action::Replace]);
        actions.all(|action| self.apply(world, n, *action).is_none())
    }

    /// The violated invariant, if any.
    fn check(self) -> Option<&'static str> {
        let checker = self.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        println!("{self:?}: {} states", checker.unique_state_count());
        let path = checker.discoveries().into_values().next()?;
        let violation = path.last_state().violation.or(self.violation_at_rest(path.last_state()))?;
        println!("{violation}: {:?}", path.into_actions());
        Some(violation)
    }
}

impl Model for Scenario {
    type State = World;
    type Action = (usize, Action);

    fn init_states(&self) -> Vec<World> {
        let host = Scenario::host(AppMachine::start(self.policy, false).0);
        let hosts = [Host { warms_up: self.has_warmed_up.then_some(false), ..host }; NODES];
        let mut world = World {
            hosts,
            has_served: false,
            is_migrated: false,
            has_new_worked: false,
            passed: PassedReleases::default(),
            trials: 0,
            releases: Default::default(),
            last_move: None,
            last_holder: 0,
            moves: 0,
            futile_starts: 0,
            faults: 0,
            violation: None,
        };
        (0..NODES).for_each(|n| self.restart(&mut world, n));
        // If the nodes are alike, it doesn't matter which one runs the app first.
        let are_alike =
            self.defects == [self.defects[0]; NODES] && self.new_defects == [self.new_defects[0]; NODES];
        if self.is_timed && are_alike {
            return Vec::from_iter(self.apply(&world, 0, Action::Grant));
        }
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Self::Action>) {
        for group in [&PROMPT[..], &TIMERS, &LONG_TIMERS] {
            actions.extend(self.possible(world, group));
            if self.is_timed && actions.iter().any(|(n, action)| self.apply(world, *n, *action).is_some()) {
                break;
            }
        }
        actions.extend(self.possible(world, &[Action::Replace]));
        if world.faults < self.max_faults {
            actions.extend(self.possible(world, self.faults));
        }
    }

    fn next_state(&self, world: &World, (n, action): Self::Action) -> Option<World> {
        if !self.faults.contains(&action) {
            return self.apply(world, n, action);
        }
        self.apply(&World { faults: world.faults + 1, futile_starts: 0, ..world.clone() }, n, action)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("the invariants hold", |scenario: &Scenario, world: &World| {
            world.violation.is_none()
                && (scenario.violation_at_rest(world).is_none()
                    || !(0..NODES).all(|n| scenario.is_at_rest(world, n)))
        })]
    }
}
