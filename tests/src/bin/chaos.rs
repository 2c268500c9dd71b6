//! `cargo run --profile quick --bin chaos -- OPTIONS` runs a long chaos test; see tests/README.md.
//! Exits with 1 on any violation.
#![allow(clippy::unwrap_used, reason = "test support")]

use anyhow::Context as _;
use quire_tests::chaos::run::{Config, run};
use quire_tests::chaos::{ephemeral, single, wipes};
use quire_tests::released::previous;
use std::process::ExitCode;
use std::time::{Duration, Instant};

fn main() -> ExitCode {
    let clock = std::time::UNIX_EPOCH.elapsed().map_or(1, |since| since.as_secs());
    let mut config = Config { seed: clock, duration: Duration::from_secs(600), nodes: 3 };
    let mut args = std::env::args().skip(1).peekable();
    let is_single = args.next_if_eq("--single").is_some();
    let is_upgrade = is_single && args.next_if_eq("--upgrade").is_some();
    let has_wipes = !is_single && args.next_if_eq("--wipes").is_some();
    let is_pair = !is_single && !has_wipes && args.next_if_eq("--pair").is_some();
    let is_ephemeral = !is_single && !has_wipes && !is_pair && args.next_if_eq("--ephemeral").is_some();
    while let Some(flag) = args.next() {
        let value = args.next().and_then(|value| value.parse::<u64>().ok());
        match (flag.as_str(), value) {
            ("--seed", Some(seed)) => config.seed = seed,
            ("--minutes", Some(minutes)) => config.duration = Duration::from_secs(60 * minutes),
            ("--nodes", Some(nodes @ 1..=9)) if !is_pair && !is_ephemeral => config.nodes = nodes,
            _ => {
                eprintln!(
                    "usage: chaos [--single [--upgrade] | --pair | --wipes | --ephemeral] [--seed S] [--minutes M] [--nodes N]"
                );
                return ExitCode::from(2);
            }
        }
    }
    let report = if is_upgrade {
        run_upgrades(&mut config)
    } else if is_single {
        single::run(&config).map(|report| (report.to_string(), report.violations.is_empty()))
    } else if is_pair {
        let report = single::run_pair(&config, single::pair::plan(config.seed));
        report.map(|report| (report.to_string(), report.violations.is_empty()))
    } else if has_wipes {
        wipes::run(&config).map(|report| (format!("{report:#?}\n"), true))
    } else if is_ephemeral {
        ephemeral::run(&config).map(|report| (format!("{report:#?}\n"), true))
    } else {
        run(&config).map(|report| (report.to_string(), report.violations.is_empty()))
    };
    match report {
        Ok((report, passed)) => {
            print!("{report}");
            ExitCode::from(u8::from(!passed))
        }
        Err(why) => {
            println!("seed {}: {why:#}", config.seed);
            ExitCode::FAILURE
        }
    }
}

/// Upgrades one new cluster after another, with consecutive seeds, until the time is over or one has a violation.
/// Returns the last report, and whether all have passed.
fn run_upgrades(config: &mut Config) -> anyhow::Result<(String, bool)> {
    let released = previous().context("the previous release can't be built")?;
    let began = Instant::now();
    loop {
        let report = single::run_upgrade(config, released)?;
        if !report.violations.is_empty() || began.elapsed() >= config.duration {
            return Ok((report.to_string(), report.violations.is_empty()));
        }
        print!("{report}");
        config.seed += 1;
    }
}
