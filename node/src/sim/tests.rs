//! The simulation as a test. Each seed runs in a process of its own: this test program, told by the environment to run
//! that one. So a seed that failed among thousands fails in the same way when it is run alone.

use super::{Options, Rule, Visit, run, set_wall_clock};
use crate::core::clock;
use crate::db::context::Context;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Seeds that run at the same time.
const SIDE_BY_SIDE: usize = 2;
/// Seeds of the short form.
const FEW: u64 = 20;
/// How long the long form goes on.
const LONG: Duration = Duration::from_secs(600);

/// Whether the long form is asked for, as for the end-to-end tests.
fn is_long() -> bool {
    let all = std::env::var_os("QUIRE_LONG").is_some_and(|value| !value.is_empty() && value != "0");
    all || std::env::var_os("QUIRE_SIM").is_some_and(|form| form == "long")
}

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// What the process of a seed says of it.
#[derive(Clone, Debug, Default)]
struct Told {
    failure: Option<String>,
    steps: u64,
    committed: u64,
    millis: u64,
    fingerprint: String,
    visits: String,
    /// All that it has printed.
    text: String,
}

/// Runs a seed in a process of its own, with these accidents at most and without these rules; `verbose` for all that happens.
fn tell(seed: u64, steps: Option<u64>, broken: &[Rule], verbose: bool) -> Told {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "sim::tests::seeds", "--nocapture"]).env("SEED", seed.to_string());
    command.env("SIM_BROKEN", broken.iter().map(|rule| format!("{rule:?}")).collect::<Vec<_>>().join(","));
    if let Some(steps) = steps {
        command.env("STEPS", steps.to_string());
    }
    if !verbose {
        command.env("SIM_QUIET", "1");
    }
    let output = command.output().expect("this program");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let word = |name: &str| {
        let line = text.lines().find(|line| line.starts_with("SUM "))?;
        line.split(' ').find_map(|word| word.strip_prefix(name)).map(str::to_owned)
    };
    let number = |name: &str| word(name).and_then(|word| word.parse().ok()).unwrap_or(0);
    let failure = match (text.lines().find_map(|line| line.strip_prefix("FAILED: ")), output.status.success())
    {
        (Some(why), _) => Some(why.to_owned()),
        (None, true) => None,
        (None, false) => Some(String::from_utf8_lossy(&output.stderr).into_owned()),
    };
    let (steps, committed, millis) = (number("steps="), number("committed="), number("millis="));
    let [fingerprint, visits] = ["fingerprint=", "visits="].map(|name| word(name).unwrap_or_default());
    Told { failure, steps, committed, millis, fingerprint, visits, text }
}

/// Says what became of a failed seed, with the smallest number of accidents that still shows a failure.
fn explain(seed: u64) -> String {
    let told = tell(seed, None, &[], true);
    let (mut low, mut high, mut worst) = (0, told.steps, told);
    // Fewer accidents are the first of the same, so that the search may halve.
    while low < high {
        let middle = (low + high) / 2;
        let again = tell(seed, Some(middle), &[], true);
        if again.failure.is_some() {
            (high, worst) = (middle, again);
        } else {
            low = middle + 1;
        }
    }
    let (text, why) = (worst.text, worst.failure.unwrap_or_default());
    let replay = "cargo test -p quire-node --lib sim::tests::seeds -- --nocapture";
    format!("{text}\n{why}\n\nreplay: SEED={seed} STEPS={high} {replay}")
}

/// This process's own seed.
fn replay(seed: u64) {
    let steps = variable("STEPS").unwrap_or(u64::MAX);
    let broken = Rule::named(&std::env::var("SIM_BROKEN").unwrap_or_default());
    let verbose = std::env::var_os("SIM_QUIET").is_none();
    let report = run(seed, &Options { steps, broken, verbose });
    let (sum, millis) = (report.sum, report.virtual_time.as_millis());
    println!(
        "SUM committed={} refused={} unknown={} dead={} entries={} steps={} millis={millis} fingerprint={:x} visits={}",
        sum.committed,
        sum.refused,
        sum.unknown,
        sum.dead,
        sum.entries,
        report.steps,
        report.fingerprint,
        report.visits.iter().map(|visit| format!("{visit:?}")).collect::<Vec<_>>().join(",")
    );
    if let Some(why) = report.failure {
        println!("FAILED: {why}");
        panic!("seed {seed}: {why}");
    }
}

/// Runs seeds until one fails; in the suite a few, which are always the same. `SEED=n` replays one and prints what happens,
/// with `STEPS=m` only its first accidents; `SIM_SECONDS=s` goes on for so long, `QUIRE_SIM=long` for ten minutes, from
/// `SIM_FROM=n` on, with `SIM_GO_ON=1` also after failures.
#[test]
fn seeds() {
    if let Some(seed) = variable("SEED") {
        return replay(seed);
    }
    let patience = variable("SIM_SECONDS").map(Duration::from_secs).or(is_long().then_some(LONG));
    let (first, goes_on) = (variable("SIM_FROM").unwrap_or(1), variable("SIM_GO_ON").is_some());
    let began = Instant::now();
    let (next, ends) = (AtomicU64::new(first), AtomicBool::new(false));
    let all = Mutex::new(Vec::new());
    let work = || {
        while !ends.load(Ordering::Relaxed) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if patience.map_or(seed >= first + FEW, |patience| began.elapsed() >= patience) {
                return;
            }
            let told = tell(seed, None, &[], false);
            if let Some(why) = &told.failure {
                println!("SEED={seed}: {why}");
                ends.fetch_or(!goes_on, Ordering::Relaxed);
            }
            all.lock().unwrap().push((seed, told));
        }
    };
    std::thread::scope(|scope| (0..SIDE_BY_SIDE).for_each(|_| drop(scope.spawn(work))));
    let all = all.into_inner().unwrap();
    let sum = |of: fn(&Told) -> u64| all.iter().map(|(_, told)| of(told)).sum::<u64>();
    let (n, took, committed) = (all.len() as u64, began.elapsed(), sum(|told| told.committed));
    println!(
        "{n} seeds from {first} in {took:.1?} ({:.0} a minute): {committed} acknowledged commits, {} accidents, {} s of \
         virtual time",
        n as f64 / took.as_secs_f64() * 60.0,
        sum(|told| told.steps),
        sum(|told| told.millis) / 1000,
    );
    let visits = Visit::ALL.map(|visit| {
        let name = format!("{visit:?}");
        let n = all.iter().filter(|(_, told)| told.visits.split(',').any(|it| it == name)).count();
        (name, n)
    });
    println!("come by: {visits:?}");
    let failed: Vec<_> = all.into_iter().filter(|(_, told)| told.failure.is_some()).collect();
    if let Some((seed, _)) = failed.first() {
        let seeds: Vec<_> = failed.iter().map(|(seed, _)| *seed).collect();
        panic!("{seeds:?} failed. The first:\n{}", explain(*seed));
    }
    assert!(committed > n, "hardly anything was written");
    // Each is there in a few percent of the seeds at least.
    if n >= 1000 {
        assert!(visits.iter().all(|(_, n)| *n > 0), "{visits:?}");
    }
}

#[test]
fn a_seed_repeats() {
    for seed in [3, 14, 15] {
        let [a, b] = [(); 2].map(|()| tell(seed, None, &[], true));
        if a.fingerprint != b.fingerprint || a.fingerprint.is_empty() {
            let differs = a.text.lines().zip(b.text.lines()).find(|(a, b)| a != b);
            panic!("seed {seed} differs: {differs:?}");
        }
    }
}

/// All nodes end after the last commit. Until they have a leader again, they lack it alike: such a run isn't at its end.
#[test]
fn nodes_without_a_leader_are_not_judged() {
    assert_eq!(tell(700_876, Some(26), &[], false).failure, None);
}

/// A node that is to stay away comes back from an accident before.
#[test]
fn a_node_that_is_back_is_not_started_again() {
    assert_eq!(tell(800_833, Some(7), &[], false).failure, None);
}

/// A node gets a snapshot that is older than its log, and names a database that was dropped since. The node was never
/// ready again.
#[test]
fn a_late_snapshot_brings_no_dropped_database() {
    // The drop comes before the snapshot, and while it is fetched.
    for (seed, steps) in [(1101, None), (1571, Some(18))] {
        let told = tell(seed, steps, &[], true);
        assert_eq!(told.failure, None);
        assert!(
            told.text.contains("which dropped other"),
            "seed {seed} no longer leads there; find another one"
        );
    }
}

/// A database that was opened again after the wall clock had stepped back began with lower tokens than before.
#[tokio::test(start_paused = true)]
async fn tokens_rise_although_the_clock_steps_back() {
    set_wall_clock(3_000_000, clock::now());
    let context = Context::alone();
    let first = context.first_token();
    set_wall_clock(1_000_000, clock::now());
    tokio::time::advance(Duration::from_millis(5)).await;
    assert_eq!(context.first_token(), first + 5000);
}

/// Demands that one of some seeds fails without these rules; says which, and how. `known` did when this was written, and is
/// tried first: whatever changes the simulation may make it pass, and then the search takes longer until the seed that is
/// found takes its place.
fn notices(known: u64, rules: &[Rule], says: &[&str]) {
    const MOST: u64 = 1000;
    for seed in std::iter::once(known).chain((1..=MOST).filter(|seed| *seed != known)) {
        if let Some(failure) = tell(seed, None, rules, false).failure {
            println!("without {rules:?}: seed {seed}: {failure}");
            if says.iter().any(|what| failure.contains(what)) {
                return;
            }
        }
    }
    panic!("{MOST} seeds notice nothing of {rules:?}");
}

#[test]
fn the_simulation_notices_missing_lease_fencing() {
    notices(8, &[Rule::Lease], &["told refused", "said of"]);
}

#[test]
fn the_simulation_notices_a_missing_base_check() {
    notices(5, &[Rule::Lease, Rule::Base], &["LOST", "fenced", "DIFFERENT"]);
}

#[test]
fn the_simulation_notices_a_missing_term_check() {
    notices(2, &[Rule::Term], &["LOST", "told refused", "DIFFERENT"]);
}

#[test]
fn the_simulation_notices_acknowledgements_before_the_disk() {
    notices(2, &[Rule::Sync], &["LOST", "lost", "applies", "its log has"]);
}

#[test]
fn the_simulation_notices_a_late_transaction_that_is_let_through() {
    notices(3, &[Rule::Bar], &["told refused", "said of"]);
}

#[test]
fn the_simulation_notices_records_of_a_wal_that_is_gone() {
    notices(17, &[Rule::Void], &["DIFFERENT", "another past", "not what its checksum", "fenced"]);
}

#[test]
fn the_simulation_notices_writers_without_the_gate_lock() {
    notices(4, &[Rule::GateLock], &["DIFFERENT", "another past", "not what its checksum", "fenced"]);
}

#[test]
fn the_simulation_notices_checkpoints_that_are_not_on_the_disk() {
    notices(26, &[Rule::Checkpoint], &["DIFFERENT", "not what its checksum", "fenced", "not read"]);
}

#[test]
fn the_simulation_notices_checkpoints_that_do_not_wait_for_the_feed() {
    notices(1, &[Rule::Fed], &["GAP"]);
}

#[test]
fn the_simulation_notices_pages_that_a_checkpoint_left_out() {
    notices(329, &[Rule::Newest], &["DIFFERENT", "not what its checksum", "fenced", "another past"]);
}
