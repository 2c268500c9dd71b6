//! An exhaustive check of [`AppData`] on three nodes. Runners stop and start in any order, with or without the flag for one
//! path. The claim is granted to one runner at a time, as `app/model.rs` checks.

use super::{AppData, HOLDER_TIMEOUT, PathNames};
use quire_node_core::faults::Severity;
use stateright::{Checker, Model, Property};
use std::time::Duration;

const NODES: u64 = 3;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    data: AppData,
    /// Whether each node's runner has the flag; `None` while it is stopped.
    runners: [Option<bool>; NODES as usize],
    is_running: bool,
    /// Where the app ran last, and whether with the flag.
    last_run: (u64, bool),
    is_replicated: bool,
    vacancy: Duration,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Start { has_flag: bool },
    Stop,
    ImportAsStandby,
    Grant,
    TimeOut,
}

/// The safeguard that a scenario does without.
#[derive(Clone, Copy, PartialEq)]
enum Without {
    Nothing,
    DeferredImports,
    Waiting,
    MissingPaths,
}

fn paths(has_flag: bool) -> PathNames {
    ["app"].into_iter().chain(has_flag.then_some("uploads/")).map(String::from).collect()
}

impl World {
    fn require(&mut self, holds: bool, invariant: &'static str) {
        self.violation = self.violation.or((!holds).then_some(invariant));
    }

    fn import(&mut self, node: u64) {
        let is_entitled = self.last_run.0 == node || self.vacancy >= HOLDER_TIMEOUT;
        self.require(self.is_replicated || is_entitled, "the last holder imports");
        self.is_replicated = true;
    }

    fn start_app(&mut self, node: u64, has_flag: bool) {
        if has_flag {
            self.import(node);
        } else if self.last_run == (node, true) {
            self.is_replicated = false;
        }
        self.data = self.data.after_start(node, &paths(has_flag));
        (self.is_running, self.last_run, self.vacancy) = (true, (node, has_flag), Duration::ZERO);
    }

    fn check_runner(&mut self, node: u64, has_flag: bool) {
        let level = self.data.fault(node, &paths(has_flag), "", |_| String::new()).map(|it| it.level);
        let waits = self.data.awaited_holder(node, &paths(has_flag), self.vacancy).is_some();
        self.require(!waits || level.is_some(), "a command that waits is reported");
        self.require(!waits || node != self.last_run.0 && self.vacancy < HOLDER_TIMEOUT, "each wait ends");
        self.require(has_flag != self.is_replicated || level.is_none(), "a matching command is ready");
        let uses_private_copy = self.is_running && self.is_replicated && self.last_run == (node, false);
        self.require(!uses_private_copy || level == Some(Severity::Degraded), "a missing path is a fault");
    }
}

impl Model for Without {
    type State = World;
    type Action = (u64, Action);

    fn init_states(&self) -> Vec<World> {
        vec![World {
            data: AppData::default().after_start(0, &paths(false)),
            runners: [Some(false); NODES as usize],
            is_running: true,
            last_run: (0, false),
            is_replicated: false,
            vacancy: Duration::ZERO,
            violation: None,
        }]
    }

    fn actions(&self, _: &World, actions: &mut Vec<Self::Action>) {
        use Action::*;
        let all =
            [Start { has_flag: false }, Start { has_flag: true }, Stop, ImportAsStandby, Grant, TimeOut];
        actions.extend((0..NODES).flat_map(|node| all.map(|action| (node, action))));
    }

    fn next_state(&self, before: &World, (node, action): Self::Action) -> Option<World> {
        let mut world = before.clone();
        match (action, world.runners[node as usize]) {
            (Action::Start { has_flag }, None) => world.runners[node as usize] = Some(has_flag),
            (Action::Stop, Some(_)) => {
                world.runners[node as usize] = None;
                world.is_running &= world.last_run.0 != node;
            }
            (Action::ImportAsStandby, Some(true)) => {
                (world.data.may_import(&paths(true)) || *self == Without::DeferredImports).then_some(())?;
                world.import(node);
            }
            (Action::Grant, Some(has_flag)) if !world.is_running => {
                let awaited = world.data.awaited_holder(node, &paths(has_flag), world.vacancy);
                (awaited.is_none() || *self == Without::Waiting).then_some(())?;
                world.start_app(node, has_flag);
            }
            (Action::TimeOut, _) if !world.is_running => world.vacancy = HOLDER_TIMEOUT,
            _ => return None,
        }
        if *self == Without::MissingPaths {
            world.data.missing.clear();
        }
        for (node, runner) in (0..).zip(world.runners) {
            runner.into_iter().for_each(|has_flag| world.check_runner(node, has_flag));
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("the invariants hold", |_, world: &World| world.violation.is_none())]
    }
}

fn violation(scenario: Without) -> Option<&'static str> {
    scenario.checker().spawn_bfs().join().discoveries().into_values().next()?.last_state().violation
}

#[test]
fn only_the_last_holder_changes_the_paths_in_any_order_of_restarts() {
    assert_eq!(violation(Without::Nothing), None);
}

#[test]
fn removed_safeguards_have_counterexamples() {
    assert_eq!(violation(Without::DeferredImports), Some("the last holder imports"));
    assert_eq!(violation(Without::Waiting), Some("the last holder imports"));
    assert_eq!(violation(Without::MissingPaths), Some("a missing path is a fault"));
}
