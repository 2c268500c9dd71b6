//! An exhaustive check of [`AppData`] on three nodes. Runners stop, die and start in any order, with or without the flag for one
//! directory, and the app gets uploads wherever it runs. The claim is granted to one runner at a time, as `machine/model.rs` checks.

use super::{AppData, FORMER_HOLDER_TIMEOUT, HOLDER_TIMEOUT, PathNames, RequestedPaths, Vacancy};
use quire_node_core::faults::Severity;
use stateright::{Checker, Model, Property};
use std::collections::BTreeMap;
use std::time::Duration;

const NODES: usize = 3;
const MAX_FILES: u32 = 2;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    data: AppData,
    /// Whether each node's runner has the flag; `None` while it is stopped.
    runners: [Option<bool>; NODES],
    /// What each machine has in the directory while that isn't replicated.
    files: [u32; NODES],
    has_run: [bool; NODES],
    is_running: bool,
    /// Where the app ran last, and whether with the flag.
    last_run: (usize, bool),
    is_replicated: bool,
    vacancy: Vacancy,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Start { has_flag: bool },
    Stop { is_clean: bool },
    ImportAsStandby,
    Grant,
    Upload,
    Wait(Duration),
}

/// The safeguard that a scenario does without.
#[derive(Clone, Copy, PartialEq)]
enum Without {
    Nothing,
    DeferredImports,
    Waiting,
    MissingPaths,
    FormerHolders,
}

struct Scenario {
    without: Without,
    /// The node that sends no counts, as its start has failed.
    uncounted_node: Option<usize>,
}

fn paths(has_flag: bool) -> PathNames {
    ["app"].into_iter().chain(has_flag.then_some("uploads/")).map(String::from).collect()
}

impl World {
    fn require(&mut self, holds: bool, invariant: &'static str) {
        self.violation = self.violation.or((!holds).then_some(invariant));
    }

    fn waits(&self, node: usize, scenario: &Scenario) -> bool {
        let request = |id: usize| {
            let has_flag = self.runners[id]?;
            let is_impaired = paths(has_flag) != self.data.paths;
            let count = if self.has_run[id] { self.files[id] } else { 0 };
            let new_files = (has_flag && scenario.uncounted_node != Some(id)).then_some(count);
            Some((id as u64, RequestedPaths { paths: paths(has_flag), new_files, is_impaired }))
        };
        !self.data.awaited(node as u64, &(0..NODES).filter_map(request).collect(), self.vacancy).is_empty()
    }

    fn import(&mut self, node: usize, scenario: &Scenario) {
        let (last, is_new) = (self.last_run.0, !self.is_replicated);
        let counts = |id: usize| scenario.uncounted_node != Some(id);
        if is_new && self.vacancy.duration < HOLDER_TIMEOUT {
            let has_more = self.has_run[node] && self.files[node] > 0 && self.files[last] == 0;
            let is_compared = self.runners[last] == Some(true) && counts(node) && counts(last);
            self.require(node == last || has_more && is_compared, "only an empty last holder is overruled");
        }
        for other in (0..NODES).filter(|other| is_new && counts(node) && counts(*other)) {
            let is_gone = self.runners[other].is_none() && self.vacancy.duration >= FORMER_HOLDER_TIMEOUT;
            let has_more = self.has_run[other] && self.files[other] > self.files[node];
            let has_current = node == last && self.files[node] > 0;
            self.require(is_gone || !has_more || has_current, "the most uploads are imported");
        }
        (self.is_replicated, self.files) = (true, [0; NODES]);
    }

    fn start_app(&mut self, node: usize, has_flag: bool, scenario: &Scenario) {
        if has_flag {
            self.import(node, scenario);
        } else if self.last_run == (node, true) {
            self.is_replicated = false;
        }
        self.data = self.data.after_start(node as u64, &paths(has_flag));
        self.has_run[node] = true;
        (self.is_running, self.last_run, self.vacancy) = (true, (node, has_flag), Vacancy::default());
    }

    fn check_runner(&mut self, node: usize, has_flag: bool, scenario: &Scenario) {
        let level = self.data.fault(node as u64, &paths(has_flag), "", |_| String::new()).map(|it| it.level);
        let is_last = node == self.last_run.0;
        self.require(
            !self.waits(node, scenario) || is_last || level.is_some(),
            "a command that waits is reported",
        );
        self.require(has_flag != self.is_replicated || level.is_none(), "a matching command is ready");
        let uses_private_copy = self.is_running && self.is_replicated && self.last_run == (node, false);
        self.require(!uses_private_copy || level == Some(Severity::Degraded), "a missing path is a fault");
    }

    /// Only the last holder's absence may keep the app down for long.
    fn check_outage(&mut self, scenario: &Scenario) {
        let present = Vec::from_iter((0..NODES).filter(|node| self.runners[*node].is_some()));
        let limit = match present.len() {
            NODES => Duration::ZERO,
            _ if present.contains(&self.last_run.0) => FORMER_HOLDER_TIMEOUT,
            _ => HOLDER_TIMEOUT,
        };
        let can_start = present.iter().any(|node| !self.waits(*node, scenario));
        self.require(present.is_empty() || self.vacancy.duration < limit || can_start, "each wait ends");
    }
}

impl Model for Scenario {
    type State = World;
    type Action = (usize, Action);

    fn init_states(&self) -> Vec<World> {
        // A standby may have a stale copy, and the active machine may have uploads from before the cluster.
        let with_files = |files| World {
            data: AppData::default().after_start(0, &paths(false)),
            runners: [Some(false); NODES],
            files,
            has_run: [true, false, false],
            is_running: true,
            last_run: (0, false),
            is_replicated: false,
            vacancy: Vacancy::default(),
            violation: None,
        };
        vec![with_files([0; NODES]), with_files([1, MAX_FILES, 0])]
    }

    fn actions(&self, _: &World, actions: &mut Vec<Self::Action>) {
        use Action::*;
        let starts = [false, true].map(|has_flag| Start { has_flag });
        let stops = [false, true].map(|is_clean| Stop { is_clean });
        for action in starts.into_iter().chain(stops).chain([ImportAsStandby, Grant, Upload]) {
            actions.extend((0..NODES).map(|node| (node, action)));
        }
        actions.extend([FORMER_HOLDER_TIMEOUT, HOLDER_TIMEOUT].map(|time| (0, Wait(time))));
    }

    fn next_state(&self, before: &World, (node, action): Self::Action) -> Option<World> {
        let mut world = before.clone();
        match (action, world.runners[node]) {
            (Action::Start { has_flag }, None) => world.runners[node] = Some(has_flag),
            (Action::Stop { is_clean }, Some(_)) => {
                world.runners[node] = None;
                if world.is_running && world.last_run.0 == node {
                    (world.is_running, world.vacancy.has_expired) = (false, !is_clean);
                }
            }
            (Action::ImportAsStandby, Some(true)) => {
                let may_import = world.data.may_import(&paths(true));
                (may_import || self.without == Without::DeferredImports).then_some(())?;
                world.import(node, self);
            }
            (Action::Grant, Some(has_flag)) if !world.is_running => {
                (!world.waits(node, self) || self.without == Without::Waiting).then_some(())?;
                world.start_app(node, has_flag, self);
            }
            (Action::Upload, _) if world.is_running && world.last_run.0 == node && !world.is_replicated => {
                world.files[node] = MAX_FILES.min(world.files[node] + 1);
            }
            (Action::Wait(time), _) if !world.is_running => {
                world.vacancy.duration = world.vacancy.duration.max(time);
            }
            _ => return None,
        }
        match self.without {
            Without::MissingPaths => world.data.missing.clear(),
            Without::FormerHolders => world.data.former_holders.clear(),
            _ => {}
        }
        for (node, runner) in world.runners.into_iter().enumerate() {
            runner.into_iter().for_each(|has_flag| world.check_runner(node, has_flag, self));
        }
        world.check_outage(self);
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("the invariants hold", |_, world: &World| world.violation.is_none())]
    }
}

fn violation(without: Without, uncounted_node: Option<usize>) -> Option<&'static str> {
    let checked = Scenario { without, uncounted_node }.checker().spawn_bfs().join();
    checked.discoveries().into_values().next()?.last_state().violation
}

#[test]
fn the_machine_with_the_uploads_imports_in_any_order_of_restarts() {
    assert_eq!(violation(Without::Nothing, None), None);
}

#[test]
fn a_node_without_counts_takes_part() {
    assert_eq!([0, 1].map(|uncounted_node| violation(Without::Nothing, Some(uncounted_node))), [None; 2]);
}

#[test]
fn removed_safeguards_have_counterexamples() {
    assert_eq!(violation(Without::DeferredImports, None), Some("only an empty last holder is overruled"));
    assert_eq!(violation(Without::Waiting, None), Some("only an empty last holder is overruled"));
    assert_eq!(violation(Without::MissingPaths, None), Some("a missing path is a fault"));
    assert_eq!(violation(Without::FormerHolders, None), Some("the most uploads are imported"));
}

/// The nodes for which the last holder, 1, and the former one, 0, wait.
fn awaited(former: RequestedPaths, last: RequestedPaths) -> [Vec<u64>; 2] {
    let data = AppData::default().after_start(0, &paths(false)).after_start(1, &paths(false));
    let requests = BTreeMap::from([(0, former), (1, last)]);
    [1, 0].map(|node| data.awaited(node, &requests, Vacancy::default()))
}

#[test]
fn the_last_holder_imports_a_directory_that_comes_with_a_database() {
    let paths = &paths(true) | &PathNames::from(["orders".to_owned()]);
    let with = |files| RequestedPaths { paths: paths.clone(), new_files: Some(files), is_impaired: false };
    assert_eq!(awaited(with(8), with(0)), [vec![], vec![1]]);
}

/// An upgrade from 0.6.0 leaves no record of the machine that was active before it.
#[test]
fn a_machine_with_files_need_not_be_recorded_as_a_former_holder() {
    let with = |files| RequestedPaths { paths: paths(true), new_files: Some(files), is_impaired: false };
    let (data, requests) =
        (AppData::default().after_start(1, &paths(false)), [(0, with(8)), (1, with(0))].into());
    assert_eq!([1, 0].map(|node| data.awaited(node, &requests, Vacancy::default())), [vec![0], vec![]]);
}

/// The app has left node 0, which may be down, and has the old flags on node 1.
#[test]
fn the_advice_names_each_machine_that_may_have_the_content() {
    let data = AppData::default().after_start(0, &paths(false)).after_start(1, &paths(false));
    for node in [0, 2] {
        let advice = data.fault(node, &paths(true), "", |id| format!("m{id}")).unwrap().remedy.unwrap();
        assert!(advice.contains("restart the command on node m1"), "{advice}");
        assert!(advice.contains("has also run on node m0."), "{advice}");
    }
}

#[test]
fn only_a_runner_with_a_new_path_waits_after_an_expiry() {
    for (has_flag, awaited) in [(true, vec![1]), (false, vec![])] {
        let data = AppData::default().after_start(1, &paths(!has_flag));
        let own = RequestedPaths { paths: paths(has_flag), new_files: None, is_impaired: true };
        let vacancy = Vacancy { duration: Duration::ZERO, has_expired: true };
        assert_eq!(data.awaited(0, &[(0, own)].into(), vacancy), awaited);
    }
}

#[test]
fn the_app_is_not_left_to_a_former_holder_with_a_fault() {
    let former = RequestedPaths { paths: paths(false), new_files: None, is_impaired: true };
    let last = RequestedPaths { paths: paths(true), new_files: Some(0), is_impaired: false };
    assert!(awaited(former, last)[0].is_empty());
}
