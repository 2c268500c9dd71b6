//! Chaos for `quire run --single`: an app that keeps its state in memory, on one of several nodes at a time. Whatever happens to
//! nodes, commands, apps and links ([`mod@plan`], [`fixture`]), there are never two writers, nothing acknowledged is lost
//! (`check.rs`), and the app writes again soon. It also changes its [`files`], which must match a model at each start, even
//! after a cut of [`power`]. A run can begin on a released version, which it then upgrades.
//!
//! Otherwise the app also has a child without an environment, a worker and jobs, whose [`uploads`] must keep their rows and
//! files. No two instances [`overlap`]. Paths are added, and a revert or a restore causes a [`rollback`]. Machines
//! and releases differ in how the app [`starts`], and rolling updates bring sound and broken images.
//!
//! A [`pair`] with a witness has a schedule of its own.

pub mod check;
pub mod files;
pub mod fixture;
pub mod overlap;
pub mod pair;
pub mod plan;
pub mod power;
pub mod rollback;
pub mod starts;
pub mod ticks;
pub mod uploads;

use super::clients::Endpoint;
use super::liveness::{self, BALLAST};
use super::nodes::Nodes;
use super::run::{Config, run_on_own_thread, write_verdict};
use super::store::Store;
use super::tally::Tally;
use super::verdict::{self, Observers, RECOVERY_INTERVAL};
use crate::Programs;
use crate::cluster::create;
use anyhow::{Context as _, ensure};
use check::Ack;
use fixture::{Fixture, JOURNAL, is_pipelined, is_supervised, now};
use plan::{Step, plan};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The app's database.
const DATABASE: &str = "app";
const TABLE: &str = "CREATE TABLE history(id INTEGER PRIMARY KEY, run TEXT, n INTEGER, UNIQUE(run, n))";
/// How many of the longest outages the report lists.
const SLOWEST: usize = 5;
/// Far more than the steps of an upgrade take.
const MAX_UPGRADE_DURATION: Duration = Duration::from_secs(3600);

/// The cluster of a run.
#[derive(Clone, Copy)]
enum Setup<'a> {
    /// The current build, with an archive in a directory.
    Current,
    /// The same, with slow elections and an app that writes little.
    Light,
    /// These programs, until they are upgraded.
    Released(&'a Programs),
    /// Two nodes, with an S3 server as their archive and witness.
    Pair,
}

/// The faults of one step, with their start and end times.
#[derive(Clone, Debug)]
struct Injection {
    step: Step,
    began: Duration,
    ended: Duration,
}

/// The app's downtime during one step.
#[derive(Debug)]
pub struct Outage {
    /// The longest time without a write, from the start of these faults to the next ones.
    pub time: Duration,
    /// The part after the faults had healed; `None` if the next faults began first.
    pub after: Option<Duration>,
    /// Whether another node ran the app after it.
    pub has_moved: bool,
    /// The faults.
    pub step: Step,
}

impl Outage {
    /// The outage of each injection. `acks` must be sorted by time.
    fn all(injections: &[Injection], acks: &[Ack]) -> Vec<Outage> {
        let until = |at: usize| injections.get(at + 1).map_or(Duration::MAX, |next| next.began);
        injections
            .iter()
            .enumerate()
            .filter_map(|(at, injection)| Outage::new(injection, until(at), acks))
            .collect()
    }

    fn new(injection: &Injection, until: Duration, acks: &[Ack]) -> Option<Outage> {
        let first = acks.partition_point(|ack| ack.ended < injection.began);
        let last = acks.partition_point(|ack| ack.ended < until);
        let before = acks.get(first.checked_sub(1)?)?;
        let writes = &acks[first..acks.len().min(last + 1)];
        let starts = std::iter::once(injection.began).chain(writes.iter().map(|ack| ack.ended));
        // A gap that starts after these faults and extends into the next ones belongs to those.
        let outages =
            starts.zip(writes).filter(|(start, ack)| *start <= injection.ended || ack.ended < until);
        let (start, next) = outages.max_by_key(|(start, next)| next.ended - *start)?;
        Some(Outage {
            time: next.ended - start,
            after: (next.ended < until).then(|| next.ended.saturating_sub(start.max(injection.ended))),
            has_moved: next.node != before.node,
            step: injection.step.clone(),
        })
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// The run's parameters.
    pub config: Config,
    /// The faults.
    pub faults: Tally,
    /// The outage of each step.
    pub outages: Vec<Outage>,
    /// How many writes there are.
    pub writes: usize,
    /// How often the app was started.
    pub runs: usize,
    /// How often that was on another node than the last time.
    pub moves: usize,
    /// The operations on files, and their checks.
    pub files: files::Counts,
    /// The acknowledged uploads, by the kind of process.
    pub uploads: BTreeMap<String, usize>,
    /// What power cuts have done to files, by kind.
    pub damage: BTreeMap<&'static str, usize>,
    /// The violations found.
    pub violations: Vec<String>,
    /// The run's directory, which is kept if there are violations.
    pub kept: Option<PathBuf>,
}

fn distribution(mut times: Vec<Duration>) -> String {
    times.sort();
    let at = |share: usize| times.get((times.len() * share / 100).min(times.len().saturating_sub(1)));
    let [p50, p99, max] = [50, 99, 100].map(|share| at(share).copied().unwrap_or_default().as_secs_f64());
    format!("p50 {p50:.2} s, p99 {p99:.2} s, max {max:.2} s (of {})", times.len())
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Config { seed, nodes, .. } = &self.config;
        let pipelined = if is_pipelined(*seed) { ", pipelined" } else { "" };
        let supervised = if is_supervised(*seed) { ", supervised" } else { "" };
        writeln!(
            f,
            "seed {seed}, {nodes} nodes{pipelined}{supervised}: {} faults; {} writes by {} runs of the app, which moved {} times",
            self.faults.total(),
            self.writes,
            self.runs,
            self.moves
        )?;
        write!(f, "{}{}", self.faults, self.files)?;
        writeln!(f, "  uploads: {:?}", self.uploads)?;
        writeln!(f, "  damage by power cuts: {:?}", self.damage)?;
        let times = |time: fn(&Outage) -> Option<Duration>| {
            distribution(self.outages.iter().filter_map(time).collect())
        };
        writeln!(f, "  from faults to the next write:    {}", times(|outage| Some(outage.time)))?;
        let moved = times(|outage| outage.has_moved.then_some(outage.time));
        writeln!(f, "  where the app moved:              {moved}")?;
        writeln!(f, "  from their end to the next write: {}", times(|outage| outage.after))?;
        let mut slowest: Vec<&Outage> = self.outages.iter().collect();
        slowest.sort_by_key(|outage| std::cmp::Reverse(outage.time));
        for Outage { time, step, .. } in slowest.into_iter().take(SLOWEST) {
            writeln!(f, "  {:.1} s: {:?} {:?}", time.as_secs_f64(), step.faults, step.duration)?;
        }
        write_verdict(f, *seed, &self.violations, self.kept.as_deref(), "one writer at a time, nothing lost")
    }
}

/// Runs such an app on nodes that fail.
pub fn run(config: &Config) -> anyhow::Result<Report> {
    run_steps(config, plan(config.seed))
}

/// The same with these steps, instead of the seed's.
pub fn run_steps(config: &Config, steps: impl Iterator<Item = Step> + Send) -> anyhow::Result<Report> {
    run_on_own_thread("chaos --single", config, |config| {
        run_on_this_thread(config, Setup::Current, steps, Observers::default())
    })
}

/// The same with an app that writes little, so that a busy machine adds no failovers, and with these observers.
pub fn run_light(
    config: &Config,
    steps: impl Iterator<Item = Step> + Send,
    observers: Observers,
) -> anyhow::Result<Report> {
    run_on_own_thread("chaos --single", config, |config| {
        run_on_this_thread(config, Setup::Light, steps, observers)
    })
}

/// Runs it on two machines with a witness, whatever the configured number of nodes.
pub fn run_pair(config: &Config, steps: impl Iterator<Item = Step> + Send) -> anyhow::Result<Report> {
    let config = Config { nodes: 2, ..config.clone() };
    run_on_own_thread("chaos --pair", &config, |config| {
        run_on_this_thread(config, Setup::Pair, steps, Observers::default())
    })
}

/// Begins with released programs, and ends when all are upgraded, whatever the configured duration.
pub fn run_upgrade(config: &Config, released: &Programs) -> anyhow::Result<Report> {
    let config = Config { duration: MAX_UPGRADE_DURATION, ..config.clone() };
    let steps = plan::with_upgrades(config.seed, config.nodes).into_iter();
    run_on_own_thread("chaos --single --upgrade", &config, |config| {
        run_on_this_thread(config, Setup::Released(released), steps, Observers::default())
    })
}

fn run_on_this_thread(
    config: &Config,
    setup: Setup<'_>,
    steps: impl Iterator<Item = Step>,
    observers: Observers,
) -> anyhow::Result<Report> {
    let dir = tempfile::Builder::new().prefix("quire-chaos-").tempdir()?;
    let mut nodes = Nodes::prepare(dir.path(), config.seed)?;
    // Only the second writer needs the turn of a stopped app. On a busy machine, storing files takes longer than that timeout.
    nodes.has_lease_timeout = is_supervised(config.seed);
    let mut witness = None;
    match setup {
        Setup::Released(released) => nodes.program.clone_from(&released.quire),
        Setup::Pair => {
            let store = Store::server(nodes.network.as_mut())?;
            store.limit_rate()?;
            nodes.use_witness(witness.insert(store));
        }
        Setup::Current | Setup::Light => nodes.archive_to(&Store::Directory(dir.path().join("archive"))),
    }
    if let Setup::Light = setup {
        nodes.slow_elections();
    }
    nodes.start_all(config.nodes)?;
    create(&nodes.cluster, DATABASE, &serde_json::json!([TABLE, ticks::TABLE]))?;
    create(&nodes.cluster, BALLAST, &serde_json::json!([liveness::TABLE, pair::TABLE]))?;
    let is_light = matches!(setup, Setup::Light | Setup::Pair);
    let mut fixture = Fixture::start(dir.path(), nodes, witness, is_light, config.seed)?;
    let mut injections = Vec::new();
    let addresses = fixture.nodes.cluster.nodes.iter().filter(|_| is_supervised(config.seed));
    let (addresses, stop) = (Vec::from_iter(addresses.map(|node| node.http.clone())), AtomicBool::new(false));
    let tick_log = dir.path().join(ticks::LOG);
    let journal = dir.path().join(JOURNAL);
    // The verdicts of released versions have known faults.
    let observed = fixture.nodes.cluster.ids().into_iter().filter(|_| !matches!(setup, Setup::Released(_)));
    let observed = observed.map(|id| Ok((fixture.nodes.endpoint(id)?, fixture.addresses(id)?)));
    let observed = observed.collect::<anyhow::Result<Vec<_>>>()?;
    let (survived, ticks, appended) = std::thread::scope(|scope| {
        for (node, [listen, _]) in &observed {
            scope.spawn(|| observe(&observers, node, listen, &journal, &stop));
        }
        let writers = Vec::from_iter(
            addresses.iter().map(|address| scope.spawn(|| ticks::write(address, &tick_log, &stop))),
        );
        let clients = observed.iter().filter(|_| matches!(setup, Setup::Pair));
        let clients =
            Vec::from_iter(clients.map(|(node, _)| scope.spawn(|| pair::append(&node.http, &stop))));
        let faults = std::panic::AssertUnwindSafe(|| {
            inject_faults(config, steps, &observers, &mut fixture, &mut injections)
        });
        let survived = std::panic::catch_unwind(faults);
        stop.store(true, Relaxed);
        let ticks = Vec::from_iter(writers.into_iter().flat_map(|writer| writer.join().unwrap()));
        (survived, ticks, Vec::from_iter(clients.into_iter().flat_map(|client| client.join().unwrap())))
    });
    let survived = survived.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    let verified = fixture.verify();
    let (history, files) = fixture.check_data().unwrap_or_else(|why| {
        fixture.nodes.violations.push(format!("{why:#}"));
        Default::default()
    });
    let mut acks = fixture.journal.acks().to_vec();
    // A paused app reports its last write late.
    acks.sort_by_key(|ack| ack.ended);
    let mut violations = std::mem::take(&mut fixture.nodes.violations);
    // The data is also checked before each rollback.
    let mut seen = BTreeSet::new();
    violations.retain(|violation| seen.insert(violation.clone()));
    violations.append(&mut fixture.start_violations);
    violations.extend(observers.finish());
    violations
        .extend(overlap::check(dir.path(), &fixture.pauses).unwrap_or_else(|why| vec![format!("{why:#}")]));
    if is_supervised(config.seed) {
        let stale = ticks::check(&tick_log, &ticks, &[&fixture.rollbacks[..], &fixture.undone].concat());
        violations.extend(stale.unwrap_or_else(|why| vec![format!("{why:#}")]));
    }
    if let Setup::Pair = setup {
        println!("{} attempts at a takeover", fixture.takeover_attempts());
        violations.extend(pair::check(&observed[0].0.http, &appended).err().map(|why| format!("{why:#}")));
    }
    violations.extend([survived, verified].into_iter().filter_map(Result::err).map(|why| format!("{why:#}")));
    let mut runs: Vec<&str> = history.iter().map(|write| write.run.as_str()).collect();
    runs.dedup();
    // A run's name begins with its node.
    let mut hosts: Vec<_> = runs.iter().map(|run| run.split('-').next()).collect();
    hosts.dedup();
    let faults = std::mem::take(&mut fixture.tally);
    let damage = std::mem::take(&mut fixture.damage);
    let uploads = fixture.uploads.counts();
    drop(fixture);
    Ok(Report {
        config: config.clone(),
        faults,
        outages: Outage::all(&injections, &acks),
        writes: history.len(),
        runs: runs.len(),
        moves: hosts.len().saturating_sub(1),
        files,
        uploads,
        damage,
        kept: (!violations.is_empty()).then(|| dir.keep()),
        violations,
    })
}

/// Compares a node's verdict with the app: that must respond through the node's proxy, and must keep writing.
fn observe(observers: &Observers, node: &Endpoint, listen: &str, journal: &Path, stop: &AtomicBool) {
    let mut length = 0;
    let use_app = || {
        verdict::get(listen, "/")?;
        ensure!(std::mem::replace(&mut length, journal.metadata()?.len()) != length, "it hasn't written");
        Ok(())
    };
    observers.observe(|| Some(node.clone()), use_app, || stop.load(Relaxed));
}

/// Injects the planned faults for the configured duration, then waits until the app writes again.
fn inject_faults(
    config: &Config,
    steps: impl Iterator<Item = Step>,
    observers: &Observers,
    fixture: &mut Fixture,
    injections: &mut Vec<Injection>,
) -> anyhow::Result<()> {
    let (start, mut recovered_at) = (Instant::now(), Instant::now());
    let mut steps = steps.peekable();
    while let Some(step) = steps.next() {
        let is_last = start.elapsed() >= config.duration || steps.peek().is_none();
        let began = now();
        println!("{:7.1?} {began:.1?} {step:?}", start.elapsed());
        if fixture.step(&step, observers).with_context(|| format!("in {step:?}"))? {
            injections.push(Injection { step: step.clone(), began, ended: now() });
        }
        if step.awaits_recovery || is_last {
            let settled =
                fixture.wait_write("the app to write", now(), None).and_then(|()| fixture.wait_addresses());
            settled.with_context(|| format!("after {step:?}"))?;
            if fixture.witness.is_some() {
                fixture.wait_tolerance().with_context(|| format!("after {step:?}"))?;
            }
            fixture.mark_point()?;
            if is_last || recovered_at.elapsed() >= RECOVERY_INTERVAL {
                fixture
                    .wait_uploads()
                    .and_then(|()| fixture.wait_verdict())
                    .with_context(|| format!("after {step:?}"))?;
                recovered_at = Instant::now();
            }
        }
        if is_last {
            break;
        }
        sleep(step.cooldown);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use check::Write;
    use plan::{Fault, FaultDuration};

    #[test]
    fn an_outage_belongs_to_the_faults_that_began_it() {
        let at = Duration::from_secs;
        let ack = |(node, time): (u64, u64)| {
            let write = Write { run: node.to_string(), n: time };
            Ack { node, write, began: at(time), ended: at(time) }
        };
        let injection = |(began, ended)| {
            let step = Step {
                faults: vec![Fault::Transfer],
                duration: FaultDuration::Fixed(at(1)),
                cooldown: Duration::ZERO,
                awaits_recovery: false,
            };
            Injection { step, began: at(began), ended: at(ended) }
        };
        // The app moves, and writes until the second faults; the third come before it writes again.
        let acks = [(1, 1), (1, 2), (2, 9), (2, 10), (2, 20), (2, 21)].map(ack);
        let outages = Outage::all(&[(3, 7), (11, 12), (15, 16)].map(injection), &acks);
        let found: Vec<_> = outages.iter().map(|o| (o.time, o.after, o.has_moved)).collect();
        let expected = [(at(6), Some(at(2)), true), (at(9), None, false), (at(5), Some(at(4)), false)];
        assert_eq!(found, expected);
    }
}
