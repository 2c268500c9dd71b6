//! The simulation as a test. Each seed runs in a process of its own: this test program, with the seed in its
//! environment. So a seed that failed among thousands fails in the same way when it is run alone.
//!
//! `cargo test` runs a few seeds. The tests that take longer are ignored there, and run in `.ci/full` and `tests/all`.

use super::nemesis::Fault;
use super::pairs::Coverage;
use super::{Options, Rule, Visit, run, set_wall_clock};
use crate::db::context::Context;
use crate::runtime::clock;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// The number of seeds that run in parallel.
const PARALLEL_SEEDS: usize = 2;
/// The number of seeds in `cargo test`.
const SHORT_RUN_SEEDS: u64 = 6;
/// The number of further seeds in the slow tests.
const SLOW_RUN_SEEDS: u64 = 30;
/// After this many seeds, every third one has only the faults that lead to an uncovered pair of states.
const UNGUIDED_SEEDS: u64 = 300;
/// In the long form, one of this many seeds runs a pair. No other choice depends on that remainder.
const PAIR_INTERVAL: u64 = 11;
/// How long the long form runs.
const LONG_RUN_DURATION: Duration = Duration::from_secs(600);

/// Whether the long form is requested, as for the end-to-end tests.
fn is_long() -> bool {
    let all = std::env::var_os("QUIRE_LONG").is_some_and(|value| !value.is_empty() && value != "0");
    all || std::env::var_os("QUIRE_SIM").is_some_and(|form| form == "long")
}

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn names(of: &[impl std::fmt::Debug]) -> String {
    of.iter().map(|one| format!("{one:?}")).collect::<Vec<_>>().join(",")
}

/// The result that a seed's process reports.
#[derive(Clone, Debug, Default)]
struct SeedResult {
    failure: Option<String>,
    steps: u64,
    takeovers: u64,
    committed: u64,
    millis: u64,
    fingerprint: String,
    visits: String,
    combinations: Vec<u32>,
    /// The process's standard output.
    text: String,
}

/// Runs a seed in a process of its own, with the `broken` rules disabled, only the given `faults`, and at most `steps` of
/// them. `verbose` prints the trace.
fn run_seed_with(
    seed: u64,
    steps: Option<u64>,
    (broken, faults): (&[Rule], &[Fault]),
    verbose: bool,
) -> SeedResult {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "sim::tests::seeds", "--nocapture"]).env("SEED", seed.to_string());
    for (name, list) in [("SIM_BROKEN", names(broken)), ("SIM_FAULTS", names(faults))] {
        if !list.is_empty() {
            command.env(name, list);
        }
    }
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
    let combinations = word("states=").unwrap_or_default().split(',').flat_map(str::parse).collect();
    let takeovers = number("takeovers=");
    SeedResult { failure, steps, takeovers, committed, millis, fingerprint, visits, combinations, text }
}

/// Reports a failed seed, with the smallest number of faults that still shows a failure.
fn explain(seed: u64, faults: &[Fault]) -> String {
    let result = run_seed_with(seed, None, (&[], faults), true);
    let (mut low, mut high, mut worst) = (0, result.steps, result);
    // A shorter run has a prefix of the same faults, so binary search works.
    while low < high {
        let middle = (low + high) / 2;
        let again = run_seed_with(seed, Some(middle), (&[], faults), true);
        if again.failure.is_some() {
            (high, worst) = (middle, again);
        } else {
            low = middle + 1;
        }
    }
    let (text, why) = (worst.text, worst.failure.unwrap_or_default());
    let replay = "cargo test -p quire-node-engine --lib sim::tests::seeds -- --nocapture";
    format!("{text}\n{why}\n\nreplay: SEED={seed} STEPS={high} SIM_FAULTS={} {replay}", names(faults))
}

/// Runs a seed in this process.
fn replay(seed: u64) {
    let steps = variable("STEPS").unwrap_or(u64::MAX);
    let broken = Rule::named(&std::env::var("SIM_BROKEN").unwrap_or_default());
    let verbose = std::env::var_os("SIM_QUIET").is_none();
    let faults = Fault::named(&std::env::var("SIM_FAULTS").unwrap_or_default());
    if let Ok(filter) = std::env::var("SIM_LOG") {
        // Initialize logging on another thread: it draws random numbers, and this thread's numbers determine the run.
        let init = move || {
            let targets: Targets = filter.parse().expect("a filter such as quire_node=debug");
            let lines = tracing_subscriber::fmt::layer().without_time().with_ansi(false);
            tracing_subscriber::registry().with(lines).with(targets).init();
        };
        std::thread::spawn(init).join().unwrap();
    }
    let checks_at_end = variable("SIM_AT_END").is_some();
    let report = run(seed, &Options { steps, broken, faults, verbose, checks_at_end });
    let (sum, millis) = (report.sum, report.virtual_time.as_millis());
    // Start a new line: with one thread, the test harness has already begun a line.
    println!(
        "\nSUM committed={} refused={} unknown={} dead={} entries={} steps={} takeovers={} millis={millis} fingerprint={:x} visits={} states={}",
        sum.committed,
        sum.refused,
        sum.unknown,
        sum.dead,
        sum.entries,
        report.steps,
        report.takeovers,
        report.fingerprint,
        names(&report.visits),
        names(&report.combinations)
    );
    if let Some(why) = report.failure {
        println!("FAILED: {why}");
        panic!("seed {seed}: {why}");
    }
}

/// Runs seeds until one fails; in the suite a few, which are always the same. `SEED=n` replays one and prints what happens,
/// with `STEPS=m` only its first faults; `SIM_SECONDS=s` runs for that long, `QUIRE_SIM=long` for ten minutes, from
/// `SIM_FROM=n` on, with `SIM_GO_ON=1` also after failures. `SIM_AT_END=1` checks replicas only at the end of a seed.
#[test]
fn seeds() {
    if let Some(seed) = variable("SEED") {
        return replay(seed);
    }
    let time_limit =
        variable("SIM_SECONDS").map(Duration::from_secs).or(is_long().then_some(LONG_RUN_DURATION));
    run_seeds(variable("SIM_FROM").unwrap_or(1), SHORT_RUN_SEEDS, time_limit);
}

#[test]
#[ignore = "slow"]
fn more_seeds() {
    run_seeds(1 + SHORT_RUN_SEEDS, SLOW_RUN_SEEDS, None);
}

/// Runs seeds from `first` on: until the time limit if there is one, or else `count` of them.
fn run_seeds(first: u64, count: u64, time_limit: Option<Duration>) {
    let keeps_going = variable("SIM_GO_ON").is_some();
    let chosen = Fault::named(&std::env::var("SIM_FAULTS").unwrap_or_default());
    let began = Instant::now();
    let (next, ends) = (AtomicU64::new(first), AtomicBool::new(false));
    let (all, failed) = (Mutex::new(Vec::new()), Mutex::new(Vec::new()));
    let uncovered = Mutex::new(Coverage::of([].into_iter()).unexpected());
    let work = || {
        while !ends.load(Ordering::Relaxed) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if time_limit.map_or(seed >= first + count, |time_limit| began.elapsed() >= time_limit) {
                return;
            }
            let pairs = uncovered.lock().unwrap().clone();
            let is_guided = seed >= first + UNGUIDED_SEEDS && seed.is_multiple_of(3);
            let target = pairs.get((seed / 3) as usize % pairs.len().max(1)).filter(|_| is_guided);
            let faults = if !chosen.is_empty() {
                chosen.clone()
            } else if time_limit.is_some() && seed.is_multiple_of(PAIR_INTERVAL) {
                vec![Fault::Pair]
            } else {
                target.map(|pair| Fault::leading_to(*pair)).unwrap_or_default()
            };
            let result = run_seed_with(seed, None, (&[], &faults), false);
            let missed = Coverage::of([&result.combinations[..]].into_iter()).unexpected();
            uncovered.lock().unwrap().retain(|pair| missed.contains(pair));
            if let Some(why) = &result.failure {
                println!("SEED={seed} SIM_FAULTS={}: {why}", names(&faults));
                failed.lock().unwrap().push((seed, faults));
                ends.fetch_or(!keeps_going, Ordering::Relaxed);
            }
            all.lock().unwrap().push((seed, result));
        }
    };
    std::thread::scope(|scope| (0..PARALLEL_SEEDS).for_each(|_| drop(scope.spawn(work))));
    let all = all.into_inner().unwrap();
    let sum = |of: fn(&SeedResult) -> u64| all.iter().map(|(_, result)| of(result)).sum::<u64>();
    let (n, took, committed) = (all.len() as u64, began.elapsed(), sum(|result| result.committed));
    println!(
        "{n} seeds from {first} in {took:.1?} ({:.0} a minute): {committed} acknowledged commits, {} faults, {} \
         takeovers, {} s of virtual time",
        n as f64 / took.as_secs_f64() * 60.0,
        sum(|result| result.steps),
        sum(|result| result.takeovers),
        sum(|result| result.millis) / 1000,
    );
    let visits = Visit::ALL.map(|visit| {
        let name = format!("{visit:?}");
        let n = all.iter().filter(|(_, result)| result.visits.split(',').any(|it| it == name)).count();
        (name, n)
    });
    println!("reached: {visits:?}");
    let coverage = Coverage::of(all.iter().map(|(_, result)| &result.combinations[..]));
    println!("{coverage}");
    let failed = failed.into_inner().unwrap();
    if let Some((seed, faults)) = failed.first() {
        let seeds: Vec<_> = failed.iter().map(|(seed, _)| *seed).collect();
        panic!("{seeds:?} failed. The first:\n{}", explain(*seed, faults));
    }
    assert!(committed > n, "hardly anything was written");
    // The rarest situations occur in about one seed in a thousand.
    if n >= 5000 {
        assert!(visits.iter().all(|(_, n)| *n > 0), "{visits:?}");
        assert_eq!(
            coverage.unexpected(),
            [],
            "pairs of states that are uncovered, or wrongly listed as impossible"
        );
    }
}

#[test]
#[ignore = "slow"]
fn a_seed_repeats() {
    for (seed, steps, faults) in
        [(3, None, &[][..]), (14, None, &[]), (15, None, &[]), (4, Some(3), &[Fault::Pair])]
    {
        let [a, b] = [(); 2].map(|()| run_seed_with(seed, steps, (&[], faults), true));
        if a.fingerprint != b.fingerprint || a.fingerprint.is_empty() {
            let differs = a.text.lines().zip(b.text.lines()).find(|(a, b)| a != b);
            panic!("seed {seed} differs: {differs:?}");
        }
    }
}

/// Asserts that a seed with only these faults reaches a situation, and passes. `known` is tried first, as in
/// [`notices`].
fn reaches(known: u64, faults: &[Fault], visit: Visit) {
    reaches_with(known, (faults, None), visit);
}

/// Like `reaches`, with at most `steps` faults.
fn reaches_with(known: u64, (faults, steps): (&[Fault], Option<u64>), visit: Visit) {
    for seed in candidates(known) {
        let result = run_seed_with(seed, steps, (&[], faults), false);
        assert_eq!(result.failure, None, "SEED={seed} SIM_FAULTS={}", names(faults));
        if result.visits.split(',').any(|name| name == format!("{visit:?}")) {
            return println!("{visit:?}: seed {seed}");
        }
    }
    panic!("no seed reaches {visit:?}");
}

fn candidates(known: u64) -> impl Iterator<Item = u64> {
    std::iter::once(known).chain((1..=1000).filter(move |seed| *seed != known))
}

/// All nodes stop after the last commit. All lack that commit until they elect a leader, so the run hasn't settled.
#[test]
#[ignore = "slow"]
fn nodes_without_a_leader_are_not_checked() {
    reaches_with(54, (&[], Some(0)), Visit::LackingAlike);
}

/// A node gets a snapshot that is older than its log, and names a database that was dropped since. The node was never
/// ready again.
#[test]
#[ignore = "slow"]
fn a_late_snapshot_brings_no_dropped_database() {
    reaches(9, &[Fault::FallBehind, Fault::DropOrCreate, Fault::Election], Visit::LateSnapshot);
}

/// After an upgrade, a fenced leader's repair waited for a majority of replicas to agree, and one of them for a snapshot
/// from that leader.
#[test]
#[ignore = "slow"]
fn a_fenced_leader_whose_repair_has_to_wait_hands_over() {
    reaches_with(5, (&[Fault::FencedLeader], Some(1)), Visit::FencedLeader);
}

#[test]
#[ignore = "slow"]
fn constant_ranks_cause_one_transfer_under_a_steady_load() {
    for seed in [1, 2, 3] {
        reaches_with(seed, (&[Fault::ExcludedLeader], Some(1)), Visit::SettledLeader);
    }
}

#[test]
#[ignore = "slow"]
fn a_failed_transfer_is_not_repeated_at_once() {
    reaches_with(2, (&[Fault::Unelectable], Some(1)), Visit::HeldDown);
}

#[test]
#[ignore = "slow"]
fn a_leader_behind_a_narrow_path_is_replaced() {
    for seed in [1, 2, 3] {
        reaches_with(seed, (&[Fault::NarrowPath], Some(1)), Visit::Resigned);
    }
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_a_leader_without_progress() {
    notices_with(1, &[Rule::Progress], (&[Fault::NarrowPath], Some(1)), &["can't commit stays"]);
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

/// Asserts that some seed fails without these rules, with a message that contains one of `expected`. The seed `known`
/// is tried first. A change to the simulation may make it pass; replace it then with the seed that this prints.
fn notices(known: u64, rules: &[Rule], expected: &[&str]) {
    notices_with(known, rules, (&[], None), expected);
}

/// Like `notices`, with only the given `faults`, and at most `steps` of them.
fn notices_with(known: u64, rules: &[Rule], (faults, steps): (&[Fault], Option<u64>), expected: &[&str]) {
    for seed in candidates(known) {
        if let Some(failure) = run_seed_with(seed, steps, (rules, faults), false).failure {
            println!("without {rules:?}: seed {seed}: {failure}");
            if expected.iter().any(|what| failure.contains(what)) {
                return;
            }
        }
    }
    panic!("no seed notices anything of {rules:?}");
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_missing_lease_fencing() {
    notices(8, &[Rule::Lease], &["reported as refused", "reported the outcome of"]);
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_a_missing_base_check() {
    notices_with(
        1,
        &[Rule::Lease, Rule::Base],
        (&[Fault::Reconnect], None),
        &["LOST", "fenced", "DIFFERENT"],
    );
}

#[test]
#[ignore = "slow"]
fn transactions_on_undecided_ones_commit_and_are_refused() {
    reaches(3, &[Fault::Election], Visit::CommittedOnTip);
    reaches(3, &[Fault::Election], Visit::RefusedOnTip);
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_a_missing_term_check() {
    notices(48, &[Rule::Term], &["LOST", "reported as refused", "DIFFERENT"]);
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_acknowledgements_before_the_disk() {
    notices(3, &[Rule::Sync], &["LOST", "lost", "applies", "its log has"]);
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_a_late_transaction_that_is_let_through() {
    notices(2, &[Rule::Bar], &["reported as refused", "reported the outcome of"]);
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_records_of_a_wal_that_is_gone() {
    notices(109, &[Rule::Void], &["DIFFERENT", "a different history", "not what its checksum", "fenced"]);
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_writers_without_the_gate_lock() {
    notices(166, &[Rule::GateLock], &["DIFFERENT", "a different history", "not what its checksum", "fenced"]);
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_checkpoints_that_are_not_on_the_disk() {
    notices(115, &[Rule::Checkpoint], &["DIFFERENT", "not what its checksum", "fenced", "not read"]);
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_checkpoints_that_do_not_wait_for_the_feed() {
    notices(1, &[Rule::FeedWatermark], &["GAP"]);
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_replicas_that_are_not_compared_with_their_head() {
    notices_with(3, &[Rule::Head], (&[Fault::Stale], None), &["STALE"]);
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_abandoned_large_transactions() {
    notices_with(28, &[Rule::Abandoned], (&[Fault::Kill], Some(2)), &["is not voided"]);
}

/// A snapshot skipped the entry of a pending part, and its node never wrote that database again.
#[test]
#[ignore = "slow"]
fn the_simulation_notices_proposals_that_are_never_settled() {
    notices_with(8, &[Rule::Deadlines], (&[Fault::StalledLog], Some(1)), &["can't write solo"]);
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_offline_changes_that_are_adopted_without_proof() {
    notices_with(8, &[Rule::Proof], (&[Fault::Edit], None), &["undoes the commits"]);
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_unconfirmed_writes_that_change_nothing() {
    notices_with(7, &[Rule::Confirm], (&[Fault::Reject], None), &["changed nothing and succeeded"]);
}

/// Every third seed has pipelined apps.
#[test]
#[ignore = "slow"]
fn leader_changes_fail_no_transaction() {
    for seed in (1..=9).chain([30, 39]) {
        let result = run_seed_with(seed, None, (&[], &[Fault::Failover]), false);
        assert_eq!(result.failure, None, "SEED={seed} SIM_FAULTS=Failover");
    }
    reaches(1, &[Fault::Failover], Visit::Resent);
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_ids_that_are_sent_again() {
    notices_with(1, &[Rule::NewId], (&[Fault::Election], None), &["reported the outcome of"]);
}

#[test]
#[ignore = "slow"]
fn the_archive_has_what_nodes_report_despite_outages() {
    let faults =
        [Fault::StoreOutage, Fault::LeaderCrash, Fault::Isolate, Fault::Reconnect, Fault::DropOrCreate];
    for seed in [1, 4] {
        reaches(seed, &faults, Visit::Archived);
    }
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_files_that_the_archive_lacks() {
    notices_with(10, &[Rule::Store], (&[Fault::StoreOutage], None), &["LOST: the archive"]);
}

#[test]
fn a_pair_survives_its_faults() {
    for (known, fault, visit) in [
        (1, Fault::Flap, Visit::Flapped),
        (1, Fault::CleanStop, Visit::LentVote),
        (8, Fault::InterruptedTakeover, Visit::DeadWinner),
    ] {
        reaches_with(known, (&[Fault::Pair, fault], Some(2)), visit);
    }
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_a_store_that_lets_both_nodes_win() {
    notices_with(
        4,
        &[Rule::AtomicCreate],
        (&[Fault::Pair, Fault::InterruptedTakeover], None),
        &["SPLIT BRAIN"],
    );
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_a_demotion_without_a_close() {
    notices_with(12, &[Rule::Close], (&[Fault::Pair, Fault::CleanStop], None), &["SPLIT BRAIN"]);
}

#[test]
#[ignore = "slow"]
fn the_simulation_notices_a_takeover_without_a_fence() {
    notices_with(11, &[Rule::Fence], (&[Fault::Pair, Fault::InterruptedTakeover], None), &["committed entr"]);
}
