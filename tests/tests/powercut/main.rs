//! Power cuts: tests of the recorder with small programs, and of a cluster whose machines lose power. tests/README.md
//! describes long runs.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod cut_points;
mod recorder;

use quire_raft::rng::seed;
use quire_tests::crash::have_app;
use quire_tests::is_long;
use quire_tests::powercut::run::{Config, PIPELINED_SEED, Report, run};

#[test]
fn a_pipelined_cluster_survives_power_cuts() {
    if have_app() {
        let (report, failed) = run(Config { seed: PIPELINED_SEED, rounds: 2, cuts: 3 });
        println!("{report}");
        failed.unwrap();
    }
}

/// `SEED` replays one cluster; `CUTS` says how many cuts the long form does.
#[test]
fn what_was_acknowledged_survives_power_cuts() {
    if !have_app() {
        return;
    }
    let first = seed();
    if !is_long("QUIRE_POWERCUT") {
        let (report, failed) = run(Config { seed: first, rounds: 3, cuts: 3 });
        println!("{report}");
        return failed.unwrap();
    }
    let goal = std::env::var("CUTS").ok().and_then(|cuts| cuts.parse().ok()).unwrap_or(1000);
    let (mut all, mut failures) = (Report::default(), Vec::new());
    for seed in first.. {
        let (report, failed) = run(Config { seed, rounds: 8, cuts: 8 });
        all.add(&report);
        println!("{all}");
        if let Err(why) = failed {
            println!("FAILED: {why:#}");
            failures.push(seed);
        }
        if all.total() >= goal || failures.len() >= 20 {
            break;
        }
    }
    assert!(failures.is_empty(), "seeds {failures:?} failed, see above");
}
