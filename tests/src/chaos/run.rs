//! A run: starts a cluster and its clients, injects faults for a given time, then checks the result.

use super::archive::{self, COUNTED};
use super::check::{self, FinalState};
use super::clients::{self, Endpoint, Process, Via};
use super::feed;
use super::history::History;
use super::idle::{self, IDLE, Model};
use super::liveness::{self, BALLAST};
use super::nemesis::Nemesis;
use super::nodes::Nodes;
use super::plan::{Fault, Step, plan};
use super::pollers::{self, Poller};
use super::resumed;
use super::store::Store;
use super::tally::Tally;
use super::verdict::{self, Observers, RECOVERY_INTERVAL};
use super::workload::{BANK, DATABASES, MAIN, POLLED, SELECT_VERSION, schema};
use crate::cluster::create;
use crate::feed::Replica;
use crate::hosts::rows;
use crate::http::{ok, snapshot};
use anyhow::{Context as _, ensure};
use serde_json::json;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The number of HTTP clients.
const HTTP_CLIENTS: usize = 3;
/// Further violations are discarded.
const MAX_VIOLATIONS: usize = 50;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Config {
    /// Determines the faults and the operations.
    pub seed: u64,
    /// How long faults are injected.
    pub duration: Duration,
    /// The number of voters.
    pub nodes: u64,
}

/// What clients and nemesis share.
#[derive(Debug)]
pub struct Shared {
    /// The seed.
    pub seed: u64,
    /// Where the run keeps its files.
    pub dir: PathBuf,
    /// The clients' operations.
    pub history: History,
    /// What the idle database must contain.
    pub idle: Model,
    endpoints: Mutex<Vec<Option<Endpoint>>>,
    violations: Mutex<Vec<String>>,
    phase: AtomicU64,
    writer_slot: AtomicUsize,
    stop: AtomicBool,
}

impl Shared {
    fn new(config: &Config, dir: &Path, endpoints: Vec<Option<Endpoint>>) -> Shared {
        Shared {
            seed: config.seed,
            dir: dir.to_owned(),
            history: History::default(),
            idle: Model::default(),
            endpoints: Mutex::new(endpoints),
            violations: Mutex::default(),
            phase: AtomicU64::new(0),
            writer_slot: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
        }
    }

    /// Whether the clients should stop.
    pub fn should_stop(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// How many times the workload has moved to new lists and cells.
    pub fn phase(&self) -> u64 {
        self.phase.load(Ordering::Relaxed)
    }

    /// The slot whose poller changes the version.
    pub fn writer_slot(&self) -> usize {
        self.writer_slot.load(Ordering::Relaxed) % self.slots()
    }

    /// Lets the poller of the next slot change the version.
    pub fn rotate_writer(&self) {
        self.writer_slot.fetch_add(1, Ordering::Relaxed);
    }

    /// How many nodes have clients.
    pub fn slots(&self) -> usize {
        self.endpoints.lock().unwrap().len()
    }

    /// The node in a slot, unless it is being replaced.
    pub fn endpoint(&self, slot: usize) -> Option<Endpoint> {
        self.endpoints.lock().unwrap().get(slot).cloned().flatten()
    }

    /// Puts a node into a slot.
    pub fn set_endpoint(&self, slot: usize, endpoint: Option<Endpoint>) {
        self.endpoints.lock().unwrap()[slot] = endpoint;
    }

    /// Which slot a node is in.
    pub fn slot_of(&self, id: u64) -> Option<usize> {
        let endpoints = self.endpoints.lock().unwrap();
        endpoints.iter().position(|endpoint| endpoint.as_ref().is_some_and(|endpoint| endpoint.id == id))
    }

    /// Records and prints a violation.
    pub fn report_violation(&self, what: String) {
        let mut violations = self.violations.lock().unwrap();
        if violations.len() < MAX_VIOLATIONS {
            println!("VIOLATION (seed {}, at {:.1?}): {what}", self.seed, self.history.now());
            violations.push(what);
        }
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// The run's parameters.
    pub config: Config,
    /// The faults.
    pub faults: Tally,
    /// Whether faults of the network were possible.
    pub has_network: bool,
    /// Operations of disks that failed.
    pub failed_operations: u64,
    /// Transactions that were resumed after a leader change; a lower bound.
    pub resumed: u64,
    /// Operations by name and outcome.
    pub operations: BTreeMap<(&'static str, &'static str), u64>,
    /// Operation counts by transport and outcome.
    pub by_transport: BTreeMap<String, u64>,
    /// The slowest operation, and how long it took.
    pub slowest: Option<(Duration, String)>,
    /// The run's total duration.
    pub elapsed: Duration,
    /// The violations found.
    pub violations: Vec<String>,
    /// The run's directory, which is kept if there are violations.
    pub kept: Option<PathBuf>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Config { seed, nodes, .. } = &self.config;
        let all: u64 = self.operations.values().sum();
        writeln!(
            f,
            "seed {seed}, {nodes} nodes: {} faults, {all} operations, {:.0} s",
            self.faults.total(),
            self.elapsed.as_secs_f64()
        )?;
        write!(f, "{}", self.faults)?;
        writeln!(f, "  operations of disks that failed: {}", self.failed_operations)?;
        writeln!(f, "  transactions that were resumed after a leader change: {}", self.resumed)?;
        for ((name, outcome), count) in &self.operations {
            writeln!(f, "  {count:6}  {name}: {outcome}")?;
        }
        writeln!(f, "  {:?}", self.by_transport)?;
        if let Some((time, record)) = &self.slowest {
            writeln!(f, "  the slowest operation took {:.1} s: {record}", time.as_secs_f64())?;
        }
        write_verdict(
            f,
            *seed,
            &self.violations,
            self.kept.as_deref(),
            "nothing lost, nothing different, nothing stuck",
        )
    }
}

/// Writes the end of a report: the violations, and whether the run passed.
pub(super) fn write_verdict(
    f: &mut fmt::Formatter<'_>,
    seed: u64,
    violations: &[String],
    kept: Option<&Path>,
    success: &str,
) -> fmt::Result {
    for violation in violations {
        writeln!(f, "  VIOLATION: {violation}")?;
    }
    match kept {
        Some(dir) => writeln!(f, "  FAILED; replay with seed {seed}; files: {}", dir.display()),
        None => writeln!(f, "  {success}"),
    }
}

/// Runs clients against nodes that fail.
pub fn run(config: &Config) -> anyhow::Result<Report> {
    run_steps(config, plan(config.seed))
}

/// The same with these steps, instead of the seed's.
pub fn run_steps(config: &Config, steps: impl Iterator<Item = Step> + Send) -> anyhow::Result<Report> {
    run_on_own_thread("chaos", config, |config| run_on_this_thread(config, steps))
}

/// Runs on a thread of its own, since it enters a network namespace.
pub(super) fn run_on_own_thread<T: Send>(
    what: &str,
    config: &Config,
    run: impl FnOnce(&Config) -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    println!("{what}: seed {}, {} nodes, {:?}", config.seed, config.nodes, config.duration);
    crate::programs();
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| run(config));
        thread.join().unwrap_or_else(|_| Err(anyhow::anyhow!("seed {}: the run panicked", config.seed)))
    })
}

fn run_on_this_thread(config: &Config, steps: impl Iterator<Item = Step>) -> anyhow::Result<Report> {
    let began = Instant::now();
    let dir = tempfile::Builder::new().prefix("quire-chaos-").tempdir()?;
    let mut nodes = Nodes::prepare(dir.path(), config.seed)?;
    let store = Store::start(dir.path(), config.seed, nodes.network.as_mut())?;
    nodes.archive_to(&store);
    // With a short lease timeout most large transactions are refused, as they pause for longer.
    nodes.has_lease_timeout = config.seed.is_multiple_of(4);
    nodes.start_all(config.nodes)?;
    let endpoints =
        nodes.cluster.ids().iter().map(|id| nodes.endpoint(*id).map(Some)).collect::<anyhow::Result<_>>()?;
    let shared = Shared::new(config, dir.path(), endpoints);
    for database in DATABASES {
        create(&nodes.cluster, database, &schema(database).into())?;
    }
    create(&nodes.cluster, IDLE, &idle::schema().into())?;
    create(&nodes.cluster, COUNTED, &json!([archive::TABLE]))?;
    create(&nodes.cluster, BALLAST, &json!([liveness::TABLE]))?;
    for database in liveness::DATABASES.into_iter().filter(|database| *database != BALLAST) {
        let path = format!("/db/execute?db={database}");
        ok(&nodes.cluster.nodes[0].http, &path, &json!([liveness::TABLE]).to_string());
    }
    // Only pages that are in a database file can be corrupted there.
    for node in &nodes.cluster.nodes {
        snapshot(&node.http, "");
    }
    let mut vias: Vec<Via> =
        (0..config.nodes as usize).map(|slot| Via::Vfs { slot, process: Process::default() }).collect();
    let apps = vias.iter().filter_map(|via| match via {
        Via::Vfs { process, .. } => Some(process.clone()),
        Via::Http => None,
    });
    let mut apps: Vec<Process> = apps.collect();
    vias.extend((0..HTTP_CLIENTS).map(|_| Via::Http));
    let mut pollers = Vec::new();
    for slot in 0..shared.slots() {
        let process = Process::default();
        pollers.push(Mutex::new(Poller::new(config.seed, vias.len() + slot, process.clone())));
        apps.push(process);
    }
    let mut nemesis = Nemesis::new(&shared, nodes, apps, &pollers, &store);
    let mut replica = Replica::new(&dir.path().join("replica.db"), 0);
    let observers = Observers::default();
    let (counts, idle_reads, resumed) = std::thread::scope(|scope| {
        scope.spawn(|| feed::follow(&shared, &mut replica));
        let counts = scope.spawn(|| archive::count(&shared));
        let idle_reads = scope.spawn(|| idle::watch(&shared));
        for (client, via) in vias.iter().enumerate() {
            let shared = &shared;
            scope.spawn(move || clients::run(shared, client, via));
        }
        let mut samplers = Vec::new();
        for (slot, poller) in pollers.iter().enumerate() {
            let (shared, observers) = (&shared, &observers);
            scope.spawn(move || {
                observers.observe(|| shared.endpoint(slot), || Ok(()), || shared.should_stop())
            });
            samplers.push(scope.spawn(move || resumed::count(shared, slot)));
            scope.spawn(move || pollers::run(shared, slot, poller));
        }
        inject_faults(config, steps, &shared, &mut nemesis);
        shared.stop.store(true, Ordering::Relaxed);
        let resumed = samplers.into_iter().map(|sampler| sampler.join().unwrap_or_default()).sum();
        (counts.join().unwrap_or_default(), idle_reads.join().unwrap_or_default(), resumed)
    });
    println!(
        "{idle_reads} reads of {IDLE} during faults; {} large transactions have committed",
        nemesis.large_commits
    );
    observers.finish().into_iter().for_each(|why| shared.report_violation(why));
    let last = verify_final_state(&shared, &mut nemesis);
    if let Err(why) = feed::verify(&nemesis.nodes, &mut replica) {
        shared.report_violation(format!("the change feed: {why:#}"));
    }
    if let Err(why) = feed::verify_idle(&nemesis.nodes, dir.path()) {
        shared.report_violation(format!("the change feed of {IDLE}: {why:#}"));
    }
    let restores = config.duration.as_secs().saturating_sub(30).clamp(10, 500) as usize;
    if let Err(why) = archive::verify(&nemesis.nodes, (&store, dir.path()), &counts, restores, config.seed) {
        shared.report_violation(format!("the archive: {why:#}"));
    }
    if let Err(why) = archive::verify_idle(&shared, &nemesis.nodes, &store) {
        shared.report_violation(format!("the archive of {IDLE}: {why:#}"));
    }
    let records = shared.history.records();
    match last {
        Ok(last) => check::check(&records, &last).into_iter().for_each(|why| shared.report_violation(why)),
        Err(why) => shared.report_violation(format!("{why:#}")),
    }
    let mut report = Report {
        config: config.clone(),
        faults: std::mem::take(&mut nemesis.tally),
        has_network: nemesis.nodes.network.is_some(),
        failed_operations: nemesis.nodes.failed_operations(),
        resumed,
        operations: BTreeMap::new(),
        by_transport: BTreeMap::new(),
        slowest: None,
        elapsed: Duration::ZERO,
        violations: std::mem::take(&mut *shared.violations.lock().unwrap()),
        kept: None,
    };
    for record in &records {
        *report.operations.entry((record.op.name(), record.outcome.name())).or_default() += 1;
        let transport = record.via.split(' ').next().unwrap_or_default();
        *report.by_transport.entry(format!("{transport} {}", record.outcome.name())).or_default() += 1;
        let time = record.returned - record.invoked;
        if report.slowest.as_ref().is_none_or(|(slowest, _)| time > *slowest) {
            report.slowest = Some((time, format!("{record:?}")));
        }
    }
    drop(nemesis);
    if !report.violations.is_empty() {
        let dir = dir.keep();
        let lines: Vec<String> = records.iter().map(|record| format!("{record:?}\n")).collect();
        std::fs::write(dir.join("history.txt"), lines.concat())?;
        report.kept = Some(dir);
    }
    report.elapsed = began.elapsed();
    Ok(report)
}

/// Injects the planned faults for the configured duration.
fn inject_faults(
    config: &Config,
    steps: impl Iterator<Item = Step>,
    shared: &Shared,
    nemesis: &mut Nemesis<'_>,
) {
    let (deadline, mut recovered_at) = (Instant::now() + config.duration, Instant::now());
    for (number, step) in steps.enumerate() {
        shared.phase.store(number as u64 / 2, Ordering::Relaxed);
        println!("{:7.1?} {:?}", shared.history.now(), step);
        nemesis.step(&step);
        nemesis.limit_exit_window(&step);
        shared.rotate_writer();
        sleep(step.cooldown);
        if let Err(why) = check_step(shared, nemesis, &step, &mut recovered_at) {
            shared.report_violation(format!("after {step:?}: {why:#}"));
            return;
        }
        if Instant::now() >= deadline {
            return;
        }
    }
}

/// Checks the effects of a step. If it needs no check, the next step starts without waiting for recovery.
fn check_step(
    shared: &Shared,
    nemesis: &mut Nemesis<'_>,
    step: &Step,
    recovered_at: &mut Instant,
) -> anyhow::Result<()> {
    let changes_files = step.faults.iter().any(Fault::changes_files);
    if !step.awaits_recovery && !changes_files && !step.faults.iter().any(Fault::is_large) {
        return Ok(());
    }
    idle::check(shared, &mut nemesis.nodes)?;
    if changes_files {
        // Repair now, before the next fault hits another replica: a repair needs an intact source.
        nemesis.nodes.scrub()?;
        idle::check_filler(&mut nemesis.nodes)?;
    }
    liveness::check(shared, &mut nemesis.nodes)?;
    if step.awaits_recovery {
        let goal = shared.history.done_writes() + 5;
        nemesis.nodes.wait_until("writes to get through", |_| shared.history.done_writes() >= goal)?;
        if recovered_at.elapsed() >= RECOVERY_INTERVAL {
            verdict::await_recovery(&mut nemesis.nodes, |_| false)?;
            *recovered_at = Instant::now();
        }
    }
    Ok(())
}

/// Verifies that all replicas are intact and identical, and returns their contents.
fn verify_final_state(shared: &Shared, nemesis: &mut Nemesis<'_>) -> anyhow::Result<FinalState> {
    let verified = idle::check(shared, &mut nemesis.nodes)
        .and_then(|()| liveness::check(shared, &mut nemesis.nodes))
        .and_then(|()| verdict::await_recovery(&mut nemesis.nodes, |_| false))
        .and_then(|()| nemesis.nodes.verify(&[MAIN, BANK, POLLED, IDLE]))
        .and_then(|()| idle::check_filler(&mut nemesis.nodes));
    nemesis.nodes.violations.drain(..).for_each(|why| shared.report_violation(why));
    verified?;
    let mut last = None;
    for node in &nemesis.nodes.cluster.nodes {
        let found = read_final_state(&node.database(MAIN), &node.database(BANK), &node.database(POLLED))?;
        let before = last.get_or_insert_with(|| found.clone());
        ensure!(*before == found, "node {} differs from the first node", node.id);
    }
    last.context("there is no node")
}

/// Reads the final state with stock SQLite.
fn read_final_state(main: &Path, bank: &Path, polled: &Path) -> anyhow::Result<FinalState> {
    let mut last = FinalState::default();
    for line in rows(main, "SELECT k, vs FROM lists") {
        let (key, values) = line.split_once('|').context("a list")?;
        last.lists.insert(key.parse()?, check::parse_list(values).context("a list's values")?);
    }
    let numbers = |file: &Path, sql: &str| -> anyhow::Result<Vec<Vec<i64>>> {
        let parse = |line: &String| line.split('|').map(str::parse).collect::<Result<_, _>>();
        Ok(rows(file, sql).iter().map(parse).collect::<Result<_, _>>()?)
    };
    for row in numbers(main, "SELECT k, v FROM cells")? {
        last.cells.insert(row[0] as u64, row[1] as u64);
    }
    for row in numbers(bank, "SELECT n, tag FROM serials")? {
        last.serials.insert(row[0] as u64, row[1] as u64);
    }
    for row in numbers(bank, "SELECT id, balance FROM accounts")? {
        last.balances.insert(row[0] as u64, row[1]);
    }
    for row in numbers(bank, "SELECT id, source, target, amount FROM transfers")? {
        last.transfers.insert(row[0] as u64, (row[1] as u64, row[2] as u64, row[3]));
    }
    last.counter = numbers(bank, "SELECT n FROM counter")?[0][0] as u64;
    last.version = numbers(polled, SELECT_VERSION)?[0][0] as u64;
    Ok(last)
}
