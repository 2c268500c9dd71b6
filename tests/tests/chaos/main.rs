//! Short chaos runs: fixed seeds with and without pipelining, and a random one (or from `QUIRE_SEED`), or the one in
//! `SEED`. tests/README.md describes long runs.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::chaos::nodes::PIPELINED_SEED;
use quire_tests::chaos::plan::{Fault, Step, Target};
use quire_tests::chaos::run::{Config, run, run_steps};
use quire_tests::chaos::single::starts::{Defect, Event, Image, Scenario, Scope};
use quire_tests::chaos::verdict::Observers;
use quire_tests::chaos::{ephemeral, single, wipes};
use quire_tests::crash::have_app;
use quire_tests::released::previous;
use serde_json::{Value, json};
use std::time::Duration;

fn survives(seed: u64, seconds: u64) {
    let report = run(&Config { seed, duration: Duration::from_secs(seconds), nodes: 3 }).unwrap();
    println!("{report}");
    assert!(report.violations.is_empty(), "replay with SEED={seed}");
}

#[test]
fn histories_are_consistent_under_faults() {
    if !have_app() {
        return;
    }
    if let Some(seed) = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()) {
        return survives(seed, 60);
    }
    survives(1, 45);
    survives(quire_raft::rng::seed().wrapping_add(1), 30);
}

#[test]
fn pipelined_histories_are_consistent_under_faults() {
    if have_app() {
        survives(PIPELINED_SEED, 45);
    }
}

/// A write transaction must see the current state even if it changes no page. The other short runs have too few of the
/// faults that leave a node with an outdated lease.
#[test]
fn histories_are_consistent_with_outdated_leases() {
    if !have_app() {
        return;
    }
    let steps =
        (0..4).flat_map(|pick| [Fault::Reject(Target::Leader), Fault::PauseWithLease(pick)]).map(|fault| {
            let (duration, cooldown) = (Duration::from_millis(1500), Duration::from_millis(500));
            Step { faults: vec![fault], duration, cooldown, awaits_recovery: true }
        });
    for seed in [0, PIPELINED_SEED] {
        let config = Config { seed, duration: Duration::from_secs(30), nodes: 3 };
        let report = run_steps(&config, steps.clone()).unwrap();
        println!("{report}");
        assert!(report.violations.is_empty());
        report.faults.require_each_kind();
    }
}

#[test]
fn a_follower_writes_after_a_snapshot_has_skipped_its_part() {
    if !have_app() {
        return;
    }
    let (duration, cooldown) = (Duration::ZERO, Duration::ZERO);
    let step = Step { faults: vec![Fault::StalledLog(0)], duration, cooldown, awaits_recovery: true };
    let config = Config { seed: PIPELINED_SEED - 1, duration, nodes: 3 };
    let report = run_steps(&config, [step].into_iter()).unwrap();
    println!("{report}");
    assert!(report.violations.is_empty());
    report.faults.require_each_kind();
    assert_eq!(report.faults.total(), u64::from(report.has_network));
}

#[test]
fn an_app_that_runs_on_one_node_at_a_time_has_one_writer() {
    if !have_app() {
        return;
    }
    let seed = quire_raft::rng::seed();
    let report = single::run(&Config { seed, duration: Duration::from_secs(30), nodes: 3 }).unwrap();
    println!("{report}");
    assert!(report.violations.is_empty(), "replay with SEED={seed}");
}

#[test]
fn a_pair_with_a_witness_has_one_writer() {
    if !have_app() {
        return;
    }
    let seed = quire_raft::rng::seed();
    let config = Config { seed, duration: Duration::from_secs(30), nodes: 2 };
    let report = single::run_pair(&config, single::pair::plan(seed)).unwrap();
    println!("{report}");
    assert!(report.violations.is_empty(), "replay with SEED={seed}");
}

#[test]
fn an_app_is_upgraded_under_faults() {
    let Some(released) = previous() else { return };
    let seed = quire_raft::rng::seed();
    let report = single::run_upgrade(&Config { seed, duration: Duration::ZERO, nodes: 3 }, released).unwrap();
    println!("{report}");
    assert!(report.violations.is_empty(), "replay with SEED={seed}");
}

/// Its transactions without changes are confirmed at their end, while its node leads and is cut off.
#[test]
fn a_supervised_app_never_succeeds_on_a_stale_snapshot() {
    use single::plan::{Fault, FaultDuration, Target};
    if !have_app() {
        return;
    }
    let steps = [Fault::Transfer, Fault::Cut(Target::Leader), Fault::Cut(Target::Active)].map(|fault| Step {
        faults: vec![fault],
        duration: FaultDuration::Fixed(Duration::from_secs(3)),
        cooldown: Duration::from_millis(500),
        awaits_recovery: true,
    });
    let config = Config { seed: 2, duration: Duration::from_secs(3600), nodes: 3 };
    let report = single::run_steps(&config, steps.into_iter()).unwrap();
    println!("{report}");
    assert!(report.violations.is_empty());
    report.faults.require_each_kind();
}

/// The app restarts on its own damaged directory, and then moves to a standby's.
fn files_survive_power_cuts(seed: u64) {
    use single::plan::{Fault, FaultDuration, Target};
    if !have_app() {
        return;
    }
    let steps = [
        (Fault::PowerCutOfAll, FaultDuration::Fixed(Duration::ZERO)),
        (Fault::PowerCut(Target::Active), FaultDuration::UntilMoved),
    ];
    let steps = steps.into_iter().map(|(fault, duration)| Step {
        faults: vec![fault],
        duration,
        cooldown: Duration::from_millis(500),
        awaits_recovery: true,
    });
    let report =
        single::run_steps(&Config { seed, duration: Duration::from_secs(3600), nodes: 3 }, steps).unwrap();
    println!("{report}");
    assert!(report.violations.is_empty());
    report.faults.require_each_kind();
    // Without root there are no power cuts.
    assert!(report.damage.is_empty() || report.files.starts > 0);
}

#[test]
fn an_app_finds_its_files_after_power_cuts() {
    files_survive_power_cuts(0);
}

#[test]
fn a_pipelined_app_finds_its_files_after_power_cuts() {
    files_survive_power_cuts(PIPELINED_SEED);
}

/// Each fault has a step to itself.
fn the_whole_app_survives(faults: &[single::plan::Fault]) {
    if !have_app() {
        return;
    }
    let config = Config { seed: 0, duration: Duration::from_secs(3600), nodes: 3 };
    let report = single::run_steps(&config, faults.iter().map(|fault| fault.alone())).unwrap();
    println!("{report}");
    assert!(report.violations.is_empty());
    report.faults.require_each_kind();
}

#[test]
fn each_process_of_an_app_stores_its_files_before_its_rows() {
    the_whole_app_survives(&["child", "worker", "job"].map(single::plan::Fault::KillAfterUpload));
}

#[test]
fn each_process_of_an_app_ends_before_the_next_instance_starts() {
    use single::plan::Fault::{Cut, Kill, Pause, Stop};
    use single::plan::Part::{Command, Machine, Node};
    use single::plan::Target::Active;
    the_whole_app_survives(&[
        Pause(Active, Node),
        Stop(Active, Node),
        Cut(Active),
        Pause(Active, Machine),
        Kill(Active, Command),
    ]);
}

#[test]
fn added_paths_keep_their_content() {
    the_whole_app_survives(&[true, false].map(single::plan::Fault::AddPaths));
}

#[test]
fn rows_and_files_are_reverted_together() {
    use single::plan::{Fault, Revert};
    the_whole_app_survives(&[Revert::Interrupted(2500), Revert::Undone].map(Fault::Revert));
}

/// A revert is refused during a move, so the harness must wait for the move to end even after its client has left.
#[test]
fn a_revert_follows_a_move_whose_client_has_left() {
    use single::plan::{Fault, Revert};
    the_whole_app_survives(&[Fault::Move(1000), Fault::Revert(Revert::Plain)]);
}

#[test]
fn rows_and_files_are_restored_together() {
    the_whole_app_survives(&[single::plan::Fault::Restore; 2]);
}

fn a_light_app_survives(faults: &[single::plan::Fault]) {
    if !have_app() {
        return;
    }
    let config = Config { seed: 0, duration: Duration::from_secs(3600), nodes: 3 };
    let steps = faults.iter().map(|fault| fault.alone());
    let report = single::run_light(&config, steps, Observers::default()).unwrap();
    println!("{report}");
    assert!(report.violations.is_empty());
}

fn starts_follow_the_rules(scenarios: &[Scenario]) {
    a_light_app_survives(&Vec::from_iter(scenarios.iter().copied().map(single::plan::Fault::Start)));
}

/// A start that responds with 500 counts as failed even outside a move.
#[test]
fn a_failed_start_goes_to_a_sound_standby() {
    starts_follow_the_rules(&[
        Scenario(Defect::Errors, Scope::NextMachine, Event::Reboot),
        Scenario(Defect::Exits, Scope::NextMachine, Event::StopNode),
    ]);
}

#[test]
fn a_failed_start_goes_to_a_sound_machine_that_returns() {
    starts_follow_the_rules(&[Scenario(Defect::Errors, Scope::Standbys, Event::KillMachine)]);
}

/// The machine that the app returns to must not start the broken release too.
#[test]
fn a_failed_deploy_returns_to_its_release_and_variables() {
    starts_follow_the_rules(&[
        Scenario(Defect::Errors, Scope::Release, Event::KillApp),
        Scenario(Defect::Exits, Scope::Variables, Event::Reboot),
    ]);
}

/// The app responds with 503 for the first seconds of its start.
#[test]
fn a_slow_start_fails_neither_the_status_nor_a_request() {
    starts_follow_the_rules(&[Scenario(Defect::Slow, Scope::Release, Event::Reboot)]);
}

#[test]
fn a_rolling_update_stops_at_a_broken_image_and_finishes_with_a_sound_one() {
    a_light_app_survives(
        &[Image::FailingCommand, Image::Defective(Defect::Errors)].map(single::plan::Fault::Update),
    );
}

const LOST_QUORUM: single::plan::Fault = single::plan::Fault::LostQuorum(single::plan::Target::Leader);

#[test]
fn the_verdict_admits_a_lost_quorum_and_a_dead_app() {
    a_light_app_survives(&[LOST_QUORUM, single::plan::Fault::DeadApp]);
}

/// Runs an outage in which every node gives this verdict. Each of `expected` must be part of a violation.
fn a_lie_is_caught(outage: single::plan::Fault, verdict: Value, expected: &[&str]) {
    if !have_app() {
        return;
    }
    let config = Config { seed: 0, duration: Duration::ZERO, nodes: 3 };
    let report =
        single::run_light(&config, [outage.alone()].into_iter(), Observers::with_lie(verdict)).unwrap();
    println!("{report}");
    for part in expected {
        assert!(
            report.violations.iter().any(|violation| violation.contains(part)),
            "no violation has {part:?}"
        );
    }
    std::fs::remove_dir_all(report.kept.unwrap()).unwrap();
}

#[test]
fn the_verdict_is_caught_if_it_denies_a_lost_quorum() {
    let verdict = json!({ "level": "degraded", "writes": "available", "summary": "writes work" });
    a_lie_is_caught(LOST_QUORUM, verdict, &[r#""writes work" while its client failed"#]);
}

#[test]
fn the_verdict_is_caught_if_it_denies_a_dead_app() {
    let verdict = json!({ "level": "ok", "writes": "available", "summary": "all 3 nodes are healthy" });
    a_lie_is_caught(single::plan::Fault::DeadApp, verdict, &["the app: Err", "in a long outage, only 0 of"]);
}

#[test]
fn containers_without_a_disk_survive_each_fault() {
    let config = Config { seed: quire_raft::rng::seed(), duration: Duration::ZERO, nodes: 1 };
    println!("{:#?}", ephemeral::run(&config).unwrap());
}

#[test]
fn lost_disks_are_restored_from_the_archive() {
    let report =
        wipes::run(&Config { seed: quire_raft::rng::seed(), duration: Duration::ZERO, nodes: 3 }).unwrap();
    println!("{report:#?}");
    assert!(report.correct_restores > 20 && report.healthy_reports > 0);
}
