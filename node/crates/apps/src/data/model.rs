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
    /// How many files each machine has got while the path wasn't replicated.
    uploads: [u32; NODES as usize],
    vacancy: Duration,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Start { has_flag: bool },
    Stop,
    ImportAsStandby,
    Grant,
    Upload,
    TimeOut,
}

/// The safeguard that a scenario does without.
#[derive(Clone, Copy, PartialEq)]
enum Without {
    Nothing,
    DeferredImports,
    Waiting,
    MissingPaths,
    FileCounts,
}

fn paths(has_flag: bool) -> PathNames {
    ["app"].into_iter().chain(has_flag.then_some("uploads/")).map(String::from).collect()
}

impl World {
    fn require(&mut self, holds: bool, invariant: &'static str) {
        self.violation = self.violation.or((!holds).then_some(invariant));
    }

    fn has_most_uploads(&self, node: u64) -> bool {
        self.uploads.iter().all(|other| *other <= self.uploads[node as usize])
    }

    fn import(&mut self, node: u64) {
        if !self.is_replicated && self.vacancy < HOLDER_TIMEOUT {
            let last = self.last_run.0;
            self.require(last == node || !self.has_most_uploads(last), "the last holder imports");
            self.require(self.has_most_uploads(node), "the most uploads are imported");
        }
        (self.is_replicated, self.uploads) = (true, Default::default());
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
        let is_first = node == self.last_run.0 && self.has_most_uploads(node);
        self.require(!waits || !is_first && self.vacancy < HOLDER_TIMEOUT, "each wait ends");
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
            uploads: Default::default(),
            vacancy: Duration::ZERO,
            violation: None,
        }]
    }

    fn actions(&self, _: &World, actions: &mut Vec<Self::Action>) {
        use Action::*;
        let all = [
            Start { has_flag: false },
            Start { has_flag: true },
            Stop,
            ImportAsStandby,
            Grant,
            Upload,
            TimeOut,
        ];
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
            (Action::Upload, Some(false))
                if world.is_running && world.last_run.0 == node && !world.is_replicated =>
            {
                let uploads = &mut world.uploads[node as usize];
                *uploads = (*uploads + 1).min(2);
                if *self != Without::FileCounts {
                    world.data = world.data.after_report(node, &[("uploads/".to_owned(), *uploads)].into());
                }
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
    assert_eq!(violation(Without::FileCounts), Some("the most uploads are imported"));
    assert_eq!(violation(Without::MissingPaths), Some("a missing path is a fault"));
}

#[test]
fn the_last_holder_imports_a_database_that_is_added_with_a_directory() {
    let data = AppData::default()
        .after_start(0, &paths(false))
        .after_report(0, &[("uploads/".to_owned(), 8)].into());
    let data = data.after_start(1, &paths(false));
    assert_eq!(data.awaited_holder(2, &paths(true), Duration::ZERO), Some(0));
    let both = &paths(true) | &PathNames::from(["orders".to_owned()]);
    assert_eq!(data.awaited_holder(2, &both, Duration::ZERO), Some(1));
}
