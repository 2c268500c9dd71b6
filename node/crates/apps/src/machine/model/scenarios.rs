//! The scenarios that are checked, and those that must have a counterexample.

use super::*;

const RELEASE_DEFECTS: [Defect; 6] = [
    Defect::None,
    Defect::Migration,
    Defect::Worker,
    Defect::Crashes,
    Defect::RespondsWithErrors,
    Defect::NeverHealthy,
];

fn scenario(defects: [Defect; NODES], restarts: bool, max_faults: u8, is_timed: bool) -> Scenario {
    let policy = RunPolicy { single: true, restarts, has_health: true, ..RunPolicy::default() };
    let is_long = std::env::var_os("QUIRE_LONG").is_some_and(|value| !value.is_empty() && value != "0");
    Scenario {
        policy,
        defects,
        new_defects: [Defect::None; NODES],
        outdated: None,
        faults: &FAULTS,
        max_faults: max_faults + u8::from(is_long),
        is_timed,
        has_sidecars: false,
        has_warmed_up: false,
        omitted: None,
    }
}

/// A release with this defect is deployed on all nodes, and the app is moved.
fn deploy(new_defect: Defect) -> Scenario {
    Scenario {
        new_defects: [new_defect; NODES],
        faults: &[Action::Deploy],
        ..scenario([Defect::None; NODES], true, 1, true)
    }
}

/// A release that works only on the first node migrates the database. The old one then has this defect.
fn migration(outdated: Defect) -> Scenario {
    let new_defects = [Defect::None, Defect::Crashes, Defect::Crashes];
    Scenario { new_defects, outdated: Some(outdated), ..deploy(Defect::None) }
}

/// The same deploy of an app with a release command and a worker.
fn whole_deploy(new_defect: Defect) -> Scenario {
    let mut scenario = Scenario { has_sidecars: true, max_faults: 1, ..deploy(new_defect) };
    scenario.policy.has_release_command = true;
    scenario
}

/// A platform replaces the machines of such an app with ones that have this defect.
fn update(new_defect: Defect, faults: &'static [Action]) -> Scenario {
    let mut scenario = Scenario { faults, max_faults: 1, ..whole_deploy(new_defect) };
    scenario.policy.has_release_id = true;
    scenario
}

/// The app crashes once.
fn crash(defects: [Defect; NODES]) -> Scenario {
    Scenario { faults: &[Action::Crash], max_faults: 1, ..scenario(defects, true, 0, true) }
}

/// An app that used to warm up with errors now has them for ever on the first node.
fn endless_warm_up() -> Scenario {
    let defects = [Defect::RespondsWithErrors, Defect::None, Defect::None];
    Scenario { has_warmed_up: true, ..scenario(defects, true, 0, true) }
}

fn crash_beside_hung_standbys() -> Scenario {
    crash([Defect::None, Defect::NeverHealthy, Defect::NeverHealthy])
}

fn check_differing_nodes(max_faults: u8) {
    use Defect::{Crashes, RespondsWithErrors, WarmsUp};
    for defects in [[RespondsWithErrors, Crashes, Defect::None], [WarmsUp; NODES]] {
        assert_eq!(
            Scenario { has_sidecars: true, ..scenario(defects, true, max_faults, true) }.check(),
            None
        );
    }
}

#[test]
fn an_app_serves_if_any_node_can() {
    check_differing_nodes(0);
}

#[test]
fn an_app_leaves_a_node_on_which_another_program_has_its_address() {
    assert_eq!(scenario([Defect::AddressTaken, Defect::None, Defect::None], true, 0, true).check(), None);
}

#[test]
#[ignore = "slow"]
fn an_app_serves_again_after_any_fault() {
    check_differing_nodes(1);
}

#[test]
fn one_instance_is_active_when_a_claim_expires() {
    assert_eq!(
        Scenario { faults: &[Action::Expire], ..scenario([Defect::None; NODES], true, 1, false) }.check(),
        None
    );
}

#[test]
fn a_known_warm_up_may_finish_but_not_last_for_ever() {
    assert_eq!(crash([Defect::WarmsUp; NODES]).check(), None);
    assert_eq!(endless_warm_up().check(), None);
}

#[test]
fn a_pinned_release_that_fails_gives_way_to_the_deployed_one() {
    assert_eq!(migration(Defect::Crashes).check(), None);
    assert_eq!(Scenario { has_sidecars: true, ..migration(Defect::RespondsWithErrors) }.check(), None);
}

#[test]
fn a_start_that_hangs_is_stopped_if_it_has_responded_and_is_reported_otherwise() {
    assert_eq!(scenario([Defect::FreezesEarly, Defect::None, Defect::None], true, 0, true).check(), None);
    assert_eq!(crash_beside_hung_standbys().check(), None);
}

#[test]
fn a_failed_move_returns_to_its_release() {
    for defect in [Defect::Crashes, Defect::RespondsWithErrors, Defect::NeverHealthy] {
        assert_eq!(deploy(defect).check(), None);
    }
}

/// Even while the leader is silent, the requests that wait for a move don't reach a release that responds with errors.
#[test]
fn a_move_outlasts_a_silent_leader() {
    let faults = &[Action::Deploy, Action::MissLeader];
    for defect in [Defect::None, Defect::RespondsWithErrors, Defect::NeverHealthy] {
        assert_eq!(Scenario { faults, max_faults: 2, ..deploy(defect) }.check(), None);
    }
    let update = update(Defect::RespondsWithErrors, &[Action::MissLeader]);
    assert_eq!(update.check(), None);
    assert_eq!(
        Scenario { omitted: Some(Safeguard::UnknownDestination), ..update }.check(),
        Some("a move gives no request to a start that may fail")
    );
}

#[test]
fn a_deploy_succeeds_only_if_the_whole_release_works() {
    for defect in RELEASE_DEFECTS {
        assert_eq!(whole_deploy(defect).check(), None);
    }
}

#[test]
fn an_update_takes_one_move_or_stops_at_its_first_machine() {
    for defect in RELEASE_DEFECTS {
        assert_eq!(update(defect, &[]).check(), None);
    }
}

#[test]
#[ignore = "slow"]
fn a_release_is_safe_from_a_kill_at_any_step() {
    for defect in RELEASE_DEFECTS {
        let faults = &[Action::Deploy, Action::Kill];
        assert_eq!(Scenario { faults, max_faults: 2, ..whole_deploy(defect) }.check(), None);
        assert_eq!(update(defect, &[Action::Kill]).check(), None);
    }
}

#[test]
fn removed_safeguards_of_releases_have_counterexamples() {
    for (safeguard, scenario, violation) in [
        (Safeguard::ReleaseCommand, whole_deploy(Defect::None), "a release starts after its release command"),
        (Safeguard::Workers, whole_deploy(Defect::Worker), "a successful move has started the workers"),
        (
            Safeguard::ReleaseProbe,
            update(Defect::Crashes, &[]),
            "no probe passes for a release that has worked nowhere",
        ),
        (Safeguard::SingleTrial, update(Defect::Crashes, &[]), "an update takes one move"),
        (Safeguard::Rank, update(Defect::None, &[Action::Stop]), "a failover keeps the release"),
    ] {
        assert_eq!(Scenario { omitted: Some(safeguard), ..scenario }.check(), Some(violation));
    }
}

#[test]
#[ignore = "slow"]
fn one_instance_is_active_and_hooks_are_paired_in_any_order_of_events() {
    use Defect::{Files, Freezes, Hook, NeverHealthy};
    assert_eq!(scenario([Defect::None; NODES], true, 2, false).check(), None);
    assert_eq!(
        Scenario { has_sidecars: true, ..scenario([Defect::None; NODES], true, 2, false) }.check(),
        None
    );
    assert_eq!(scenario([Defect::None, Hook, NeverHealthy], false, 1, false).check(), None);
    assert_eq!(scenario([Defect::None, Files, Freezes], false, 1, false).check(), None);
}

#[test]
#[ignore = "slow"]
fn an_app_that_is_broken_everywhere_comes_to_rest() {
    for defect in
        [Defect::Hook, Defect::Crashes, Defect::Freezes, Defect::NeverHealthy, Defect::RespondsWithErrors]
    {
        for restarts in [false, true] {
            assert_eq!(scenario([defect; NODES], restarts, u8::from(!restarts), true).check(), None);
        }
    }
}

#[test]
fn an_app_without_a_health_check_that_starts_nowhere_comes_to_rest() {
    let mut crashing = scenario([Defect::Crashes; NODES], false, 0, true);
    crashing.policy.has_health = false;
    assert_eq!(crashing.check(), None);
}

#[test]
fn removed_safeguards_have_counterexamples() {
    let without = |safeguard, scenario| Scenario { omitted: Some(safeguard), ..scenario }.check();
    let sound = scenario([Defect::None; NODES], true, 1, false);
    let one_with = |defect| scenario([defect, Defect::None, Defect::None], true, 0, true);
    assert_eq!(without(Safeguard::Marker, sound), Some("hooks alternate"));
    assert_eq!(
        without(Safeguard::Kill, Scenario { faults: &[Action::Expire], ..sound }),
        Some("one active instance")
    );
    assert_eq!(
        without(Safeguard::Rounds, scenario([Defect::Crashes; NODES], false, 0, true)),
        Some("moves are bounded")
    );
    assert_eq!(
        without(Safeguard::ReadyStandbys, one_with(Defect::RespondsWithErrors)),
        Some("the app serves if it can")
    );
    let with_worker = Scenario { has_sidecars: true, ..one_with(Defect::Crashes) };
    assert_eq!(
        without(Safeguard::CrashLoopDetection, with_worker),
        Some("no crash loop lasts if the app can serve")
    );
    assert_eq!(without(Safeguard::Pin, deploy(Defect::RespondsWithErrors)), Some("the app serves if it can"));
    assert_eq!(
        without(Safeguard::DropPin, migration(Defect::Crashes)),
        Some("no crash loop lasts if the app can serve")
    );
    assert_eq!(
        without(Safeguard::WarmUp, crash([Defect::WarmsUp; NODES])),
        Some("a known warm-up isn't stopped")
    );
    assert_eq!(without(Safeguard::WarmUpTimeout, endless_warm_up()), Some("the app serves if it can"));
    assert_eq!(without(Safeguard::HasServed, crash_beside_hung_standbys()), Some("an outage is reported"));
}
