use super::*;

/// The effects of these events on a runner whose app has passed a probe.
fn after(policy: RunPolicy, events: &[AppEvent]) -> (AppMachine, Vec<AppEffect>) {
    let mut machine = AppMachine::start(policy, false).0;
    machine.step(AppEvent::Granted);
    if policy.single {
        machine.step(AppEvent::Finished { is_ok: true });
    }
    machine.step(AppEvent::Prepared { needs_command: false });
    machine.step(AppEvent::Spawned(SpawnedApp::default()));
    machine.step(probed(ProbeVerdict::Passed));
    let effects = events.iter().flat_map(|event| machine.step(*event)).collect();
    (machine, effects)
}

fn probed(verdict: ProbeVerdict) -> AppEvent {
    AppEvent::Probed { verdict, has_errors: false }
}

fn exit_0(is_server: bool) -> AppEvent {
    AppEvent::Exited(AppExit::Ended { is_success: true, recent_failures: 0, is_server, has_sidecars: false })
}

/// A server can exit with 0 after a failure, as PocketBase does when a migration fails, so its record stays.
#[test]
fn a_server_that_exits_with_0_is_missed() {
    let ending = |has_health, is_server| {
        after(
            RunPolicy { single: true, restarts: true, has_health, ..RunPolicy::default() },
            &[exit_0(is_server)],
        )
        .0
        .ending()
    };
    assert_eq!(ending(false, false), Some(Ending::Retired));
    assert_eq!(ending(false, true), Some(Ending::Stopped));
    assert_eq!(ending(true, true), None);
}

#[test]
fn an_unresponsive_app_moves_if_it_can_and_is_restarted_otherwise() {
    let is_restarted = |single, has_standby| {
        let observed = AppEvent::Observed(AppObservation { has_standby, ..AppObservation::default() });
        let policy = RunPolicy { single, restarts: single, has_health: true, ..RunPolicy::default() };
        let events =
            [observed, probed(ProbeVerdict::Unresponsive), exit_0(true), AppEvent::Finished { is_ok: true }];
        after(policy, &events).1.contains(&AppEffect::AwaitRestart)
    };
    assert_eq!(
        [is_restarted(true, true), is_restarted(true, false), is_restarted(false, false)],
        [false, true, true]
    );
}

#[test]
fn a_failure_of_on_active_outlasts_on_standby_but_not_the_round() {
    let policy = RunPolicy { single: true, restarts: false, has_health: false, ..RunPolicy::default() };
    let has_failed_hook = |on_active, on_standby| {
        let mut machine = AppMachine::start(policy, false).0;
        machine.step(AppEvent::Granted);
        machine.step(AppEvent::Evicted);
        machine.step(AppEvent::Finished { is_ok: on_active });
        machine.step(AppEvent::Finished { is_ok: on_standby });
        let before = machine.has_failed_hook();
        machine.step(AppEvent::RoundOver);
        (before, machine.has_failed_hook())
    };
    assert_eq!(has_failed_hook(true, true), (false, false));
    assert_eq!(has_failed_hook(false, true), (true, false));
    assert_eq!(has_failed_hook(true, false), (true, true));
}

#[test]
fn a_restart_beside_a_worker_stores_its_files_if_on_active_fails() {
    let policy = RunPolicy { single: true, restarts: true, has_health: false, ..RunPolicy::default() };
    let exit = AppExit::Ended { is_success: false, recent_failures: 0, is_server: true, has_sidecars: true };
    let [ok, failed] = [true, false].map(|is_ok| AppEvent::Finished { is_ok });
    let effects = after(policy, &[AppEvent::Exited(exit), ok, ok, failed, ok, ok]).1;
    let expected = [
        AppEffect::RecordExit(StartOutcome::Crash),
        AppEffect::AwaitRestart,
        AppEffect::Deactivate,
        AppEffect::Activate,
        AppEffect::RecordExit(StartOutcome::NotSpawned),
        AppEffect::StartRound,
        AppEffect::Flush { has_claim: true },
        AppEffect::Deactivate,
        AppEffect::ReleaseClaim,
        AppEffect::AwaitOffer,
    ];
    assert_eq!(effects, expected);
}

#[test]
fn a_slow_release_command_counts_towards_the_apps_deadlines() {
    let policy = RunPolicy { single: true, has_release_command: true, ..RunPolicy::default() };
    let mut machine = AppMachine::start(policy, false).0;
    let spawned = AppEvent::Spawned(SpawnedApp { has_served: true, ..SpawnedApp::default() });
    let prepared = AppEvent::Prepared { needs_command: true };
    for event in [AppEvent::Granted, AppEvent::Finished { is_ok: true }, prepared, spawned] {
        machine.step(event);
    }
    assert!(!machine.admits_requests() && !machine.is_overdue());
    machine.step(AppEvent::DeadlinePassed);
    assert!(machine.is_overdue());
    assert_eq!(machine.step(AppEvent::ReleaseCommandPassed), [AppEffect::Spawn]);
    machine.step(spawned);
    assert!(machine.is_overdue());
}
