use super::*;
use crate::record::{AppDeclaration, AppMove, AppRecord, AppRecords, MoveEnd, MoveStage};
use crate::{AppPhase, ClaimReport, Ending, ExitCause, MoveAge, NodeApps, RunReport};
use std::collections::BTreeSet;

const NOW: u64 = 1_000_000;

/// A node with one `quire run`. Times are seconds ago.
fn node(started: Option<u64>, failures: &[u64]) -> NodeApps {
    let exit = |ago: &u64| ExitRecord { time: NOW - ago * 1000, failed: true, ..ExitRecord::default() };
    let run = RunReport {
        app: "shop".into(),
        single: true,
        is_service: true,
        since: started.map(|ago| NOW - ago * 1000),
        exits: failures.iter().map(exit).collect(),
        ..RunReport::default()
    };
    NodeApps { time: NOW, runs: vec![run], ..NodeApps::default() }
}

fn app<const N: usize>(nodes: [NodeApps; N]) -> AppStatus {
    let [app] = statuses(&(1..).zip(nodes).collect(), &AppRecords::new()).try_into().unwrap();
    app
}

#[test]
fn an_app_is_crash_looping_until_it_has_moved_or_stays_up() {
    assert_eq!(app([node(None, &[])]).state, AppState::Down);
    assert_eq!(app([node(Some(1), &[2, 3])]).state, AppState::Running);
    assert_eq!(app([node(Some(1), &[2, 3, 4])]).state, AppState::CrashLooping);
    assert_eq!(app([node(None, &[2, 3, 4])]).state, AppState::CrashLooping);
    assert_eq!(app([node(Some(60), &[62, 63, 64])]).state, AppState::Running);
    assert_eq!(app([node(Some(1), &[2, 3, 300])]).state, AppState::Running);
    assert_eq!(app([node(Some(1), &[4]), node(None, &[2, 6])]).state, AppState::CrashLooping);
    let moved = app([node(None, &[2, 3, 4]), node(Some(1), &[])]);
    assert_eq!((moved.state, moved.node.as_deref()), (AppState::Running, Some("2")));
    assert_eq!((moved.standby, moved.exits.len()), (vec!["1".to_owned()], 3));
}

#[test]
fn a_pass_ends_a_series_of_failed_starts() {
    let state = |phase, cause| {
        let mut node = node(Some(4), &[5, 6, 7]);
        node.runs[0].phase = Some(phase);
        node.runs[0].exits.iter_mut().for_each(|exit| exit.cause = cause);
        app([node]).state
    };
    assert_eq!(state(AppPhase::Healthy, ExitCause::FailedStart), AppState::Running);
    assert_eq!(state(AppPhase::Starting, ExitCause::FailedStart), AppState::CrashLooping);
    assert_eq!(state(AppPhase::Healthy, ExitCause::Other), AppState::CrashLooping);
}

#[test]
fn a_move_does_not_revive_old_failures() {
    let mut left = node(None, &[2]);
    assert_eq!(app([left.clone(), node(Some(1), &[70, 80, 90])]).state, AppState::CrashLooping);
    left.runs[0].exits[0].failed = false;
    assert_eq!(app([left, node(Some(1), &[70, 80, 90])]).state, AppState::Running);
}

#[test]
fn claims_locate_an_app_without_a_report() {
    let claims = |holder, since| vec![ClaimReport { app: "shop".into(), holder: Some(holder), since }];
    let unreported = app([NodeApps { claims: claims(1, Some(7)), ..NodeApps::default() }]);
    assert_eq!((unreported.state, unreported.since), (AppState::Running, Some(7)));
    let unreachable = app([NodeApps { claims: claims(2, None), ..node(None, &[]) }]);
    assert_eq!((unreachable.state, unreachable.node.as_deref()), (AppState::Running, Some("2")));
    let backoff = app([NodeApps { claims: claims(1, Some(7)), ..node(None, &[1]) }]);
    assert_eq!(backoff.state, AppState::Down);
}

/// A node of this version with a service, in the state that `change` gives it.
fn service(single: bool, change: impl Fn(&mut RunReport)) -> NodeApps {
    let mut node = NodeApps { version: Some("9".into()), ..node(Some(1), &[]) };
    let run = &mut node.runs[0];
    (run.single, run.is_service, run.version) = (single, true, Some("9".into()));
    run.phase = Some(AppPhase::Healthy);
    change(run);
    if run.ending.is_some() {
        run.since = None;
        std::mem::swap(&mut node.runs, &mut node.departed);
    }
    node
}

fn recorded<const N: usize>(nodes: [NodeApps; N]) -> AppStatus {
    let nodes: BTreeMap<u64, NodeApps> = (1..).zip(nodes).collect();
    let declare = |node: &NodeApps| {
        node.runs.iter().chain(&node.departed).fold(Default::default(), AppDeclaration::with)
    };
    let declared = nodes.iter().map(|(id, node)| (*id, declare(node))).collect();
    let records = [("shop".into(), AppRecord { nodes: declared, ..AppRecord::default() })].into();
    let [app] = statuses(&nodes, &records).try_into().unwrap();
    app
}

#[test]
fn a_recorded_app_is_missed() {
    for single in [false, true] {
        let ended = |ending| service(single, move |run| run.ending = Some(ending));
        let stopped = recorded([service(single, |_| ()), ended(Ending::Stopped)]);
        assert_eq!((stopped.state, stopped.faults), (AppState::Running, vec![]));
        assert_eq!(stopped.stopped, ["2"]);
        let failed = recorded([service(single, |_| ()), ended(Ending::Failed)]);
        assert_eq!((failed.state, failed.faults[0].node.as_str()), (AppState::Running, "2"));
        assert!(failed.stopped.is_empty());
        assert_eq!(recorded([ended(Ending::Stopped), ended(Ending::Stopped)]).state, AppState::Down);
        // `quire app remove` has deleted the record.
        assert_eq!(statuses(&[(1, ended(Ending::Failed))].into(), &AppRecords::new()), []);
    }
}

#[test]
fn a_restored_app_is_down_until_a_command_of_its_kind_starts() {
    for single in [false, true] {
        let declared = |single| Some(AppDeclaration::default().with(&service(single, |_| ()).runs[0]));
        let mut record = AppRecord::default();
        record.declare(7, declared(single), |_| true);
        record = record.without_nodes();
        record.declare(1, declared(!single), |id| id == 1);
        record.declare(1, None, |id| id == 1);
        let all = statuses(&[(1, NodeApps::default())].into(), &[("shop".into(), record.clone())].into());
        assert_eq!(Vec::from_iter(all.iter().map(|it| (it.single, it.state))), [(single, AppState::Down)]);
        record.declare(1, declared(single), |id| id == 1);
        assert_eq!(Vec::from_iter(record.nodes.into_keys()), [1]);
    }
}

/// A running worker on the same database has the same default name, but must not hide that the server is stopped.
#[test]
fn each_command_with_a_default_name_is_missed() {
    let stopped = |is_named| {
        let departed = service(false, |run| (run.is_named, run.ending) = (is_named, Some(Ending::Stopped)));
        recorded([NodeApps { departed: departed.departed, ..service(false, |_| ()) }]).stopped.len()
    };
    assert_eq!([stopped(false), stopped(true)], [1, 0]);
}

/// A standby that lacks the active app's database isn't ready, and a second app that waits under the same name is a fault.
#[test]
fn a_standby_must_be_the_same_app() {
    let active = || service(true, |run| run.data = ["orders".into()].into());
    let standby = |command: &str, data: &str| {
        service(true, |run| {
            (run.since, run.phase) = (None, Some(AppPhase::Standby));
            (run.command, run.data) = (command.into(), [data.into()].into());
        })
    };
    let same = recorded([active(), standby("other release", "orders")]);
    assert_eq!((same.ready.len(), same.faults.len()), (1, 0));
    let lacking = recorded([active(), standby("", "other")]);
    assert!(lacking.ready.is_empty() && lacking.faults[0].item.problem.ends_with("database orders"));
    assert!(recorded([active(), standby("", "data.dir")]).faults[0].item.problem.contains("has --dir"));
    let runs = [active().runs, standby("worker", "orders").runs].concat();
    assert!(recorded([NodeApps { runs, ..active() }]).faults[0].item.problem.contains("only one runs"));
}

/// The status in this stage of a move from node 2 to node 1.
fn during_move(nodes: &BTreeMap<u64, NodeApps>, stage: MoveStage) -> AppStatus {
    let [from, to] = [2, 1].map(|node| MoveEnd { node, failures: 0 });
    let last_move = Some(AppMove { stage, ..AppMove::new(1, from, to, 1000) });
    let declared = AppDeclaration { single: true, ..AppDeclaration::default() };
    let record = AppRecord { nodes: [(1, declared)].into(), last_move, ..AppRecord::default() };
    let [app] = statuses(nodes, &[("shop".into(), record)].into()).try_into().unwrap();
    app
}

/// The release may still fail, so the status reports that it differs only once the move is done.
#[test]
fn standbys_are_not_compared_with_a_release_that_is_being_tried() {
    let active = service(true, |run| {
        (run.release, run.variables) = (Some("v2".into()), Some(["SECRET_KEY".into()].into()));
    });
    let standby = service(true, |run| {
        (run.since, run.phase, run.release) = (None, Some(AppPhase::Standby), Some("v1".into()));
        run.variables = Some(BTreeSet::new());
    });
    let nodes = [(1, active), (2, standby)].into();
    let causes =
        |stage| Vec::from_iter(during_move(&nodes, stage).faults.iter().map(|fault| fault.item.cause));
    assert_eq!(causes(MoveStage::Out), [FaultCause::VariablesMissing]);
    assert_eq!(causes(MoveStage::Back), [FaultCause::VariablesMissing]);
    assert_eq!(causes(MoveStage::Done), [FaultCause::ReleaseDiffers, FaultCause::VariablesMissing]);
}

/// A node that has known of a move for this long, and whose runner has no exits, as in a new container.
fn moving(phase: AppPhase, id: u64, seconds: u64) -> NodeApps {
    let moves = [("shop".into(), MoveAge { id, age_ms: seconds * 1000 })].into();
    NodeApps { moves, ..service(true, |run| run.phase = Some(phase)) }
}

fn outage(stage: MoveStage, origin: NodeApps, target: NodeApps) -> Option<String> {
    let faults = during_move(&[(1, target), (2, origin)].into(), stage).faults;
    faults.iter().find(|fault| fault.item.level == Severity::Degraded).map(|fault| fault.item.to_string())
}

/// This holds whether the move is waiting for a stop, a hook, a catch-up or a return.
#[test]
fn a_long_pause_of_a_move_is_an_outage_until_a_start_passes() {
    use AppPhase::{Activating, Draining, Healthy, Preparing, Releasing, Standby, Starting, Stopping};
    let is_outage = |stage, origin, target, seconds| {
        outage(stage, moving(origin, 1, seconds), moving(target, 1, seconds)).is_some()
    };
    for target in [Standby, Activating, Preparing, Releasing, Starting] {
        assert!(!is_outage(MoveStage::Out, Standby, target, 29));
        assert!(is_outage(MoveStage::Out, Standby, target, 30));
    }
    for origin in [Draining, Stopping] {
        assert!(!is_outage(MoveStage::Out, origin, Standby, 29));
        assert!(is_outage(MoveStage::Out, origin, Standby, 30));
    }
    assert!(is_outage(MoveStage::Back, Standby, Stopping, 30));
    assert!(is_outage(MoveStage::Back, Starting, Standby, 30));
    assert!(!is_outage(MoveStage::Out, Healthy, Standby, 30));
    assert!(!is_outage(MoveStage::Out, Standby, Healthy, 30));
    assert!(!is_outage(MoveStage::Done, Standby, Standby, 30));
}

#[test]
fn a_move_is_as_old_as_any_node_has_known_it() {
    let is_outage = |id, seconds| {
        outage(MoveStage::Out, moving(AppPhase::Standby, id, seconds), moving(AppPhase::Starting, 1, 0))
            .is_some()
    };
    assert!(is_outage(1, 30));
    assert!(!is_outage(7, 30), "an earlier move");
}

#[test]
fn a_long_move_names_the_backlog_of_its_target() {
    let mut target = moving(AppPhase::Starting, 1, 30);
    target.runs[0].is_backlogged = true;
    let fault = outage(MoveStage::Out, moving(AppPhase::Standby, 1, 30), target).unwrap();
    assert!(fault.contains("Give it time"), "{fault}");
}

#[test]
fn each_standby_is_ready_or_has_an_obstacle() {
    let standby = |change: fn(&mut RunReport)| {
        service(true, |run| {
            (run.since, run.phase) = (None, Some(AppPhase::Standby));
            change(run);
        })
    };
    let app = recorded([
        service(true, |_| ()),
        standby(|_| ()),
        standby(|run| run.has_failed_to_start = true),
        standby(|run| run.lacks_database = true),
        standby(|run| run.is_silent = true),
        standby(|run| run.phase = Some(AppPhase::Preparing)),
    ]);
    assert_eq!(app.ready, ["2"]);
    assert_eq!(
        Vec::from_iter(app.obstacles.iter().map(|(id, why)| format!("{id}: {why}"))),
        [
            "3: its last start has failed",
            "4: it can't serve one of the app's databases",
            "5: its `quire run` doesn't respond",
            "6: it is about to start the app",
        ]
    );
}

#[test]
fn a_worker_that_waits_for_its_app_is_moving() {
    let worker = service(false, |run| {
        (run.app, run.with) = ("shop.worker".into(), Some("shop".into()));
        (run.since, run.phase) = (None, Some(AppPhase::Standby));
    });
    let nodes = [(1, AppDeclaration::default().with(&worker.runs[0]))].into();
    let records = [("shop.worker".into(), AppRecord { nodes, ..AppRecord::default() })].into();
    let mut node = service(true, |_| ());
    node.runs.extend(worker.runs);
    assert_eq!(statuses(&[(1, node)].into(), &records)[1].state, AppState::Moving);
}

/// A reason can contain a period, which doesn't mark the start of the remedy.
#[test]
fn a_failed_command_has_its_whole_reason_and_its_remedy() {
    let app = recorded([service(true, |run| {
        let exit = ExitRecord::failure(NOW, "St. Louis.db has content".into());
        run.record_exit(ExitRecord { remedy: Some("Move it".into()), ..exit });
        run.ending = Some(Ending::Failed);
    })]);
    let AppFault { problem, remedy, .. } = &app.faults[0].item;
    assert_eq!(problem, "its `quire run` has failed (St. Louis.db has content)");
    assert_eq!(remedy.as_deref(), Some("Move it. Then restart its `quire run`"));
}

/// A restart fails the requests that are waiting, and can bring the old release back.
#[test]
fn no_restart_is_advised_for_an_app_with_a_backlog() {
    for is_backlogged in [false, true] {
        let slow =
            service(true, |run| (run.health_error, run.is_backlogged) = (Some("x".into()), is_backlogged));
        let [fault] = recorded([slow]).faults.try_into().unwrap();
        assert_eq!(fault.item.level, Severity::Degraded);
        assert_eq!(fault.item.to_string().contains("then restart"), !is_backlogged, "{}", fault.item);
    }
}

#[test]
fn a_running_process_is_not_enough() {
    let problems = |change: fn(&mut RunReport)| {
        Vec::from_iter(recorded([service(true, change)]).faults.into_iter().map(|it| it.item.problem))
    };
    assert_eq!(problems(|_| ()), [""; 0]);
    assert_eq!(problems(|run| run.is_silent = true), ["its `quire run` doesn't respond"]);
    assert_eq!(problems(|run| run.hook_error = Some("x".into())), ["x"]);
    let frozen = recorded([service(false, |run| run.health_error = Some("x".into()))]);
    assert_eq!((frozen.state, frozen.faults.len()), (AppState::Unhealthy, 1));
    let starting = |run: &mut RunReport| (run.has_health, run.phase) = (true, Some(AppPhase::Starting));
    assert_eq!(recorded([service(true, starting)]).state, AppState::Starting);
    assert_eq!(recorded([service(true, |run| run.version = Some("8".into()))]).outdated, ["1"]);
}
