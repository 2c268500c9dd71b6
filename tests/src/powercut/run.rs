//! Cuts the power of a cluster under load, and checks the guarantees after it restarts.
//!
//! Each *round* records all machines up to the same instant. Each *cut* then chooses which of them lost power (one, a
//! majority, all) and what each loses; on the others, the processes were only killed. The nodes start on the
//! resulting files, and must converge without a write: every node has every acknowledged transaction and no refused
//! one, and `quire verify --files --scrub` finds nothing. All cuts of a round start from the same recordings, and the
//! cluster continues from the last one. In some rounds one machine loses power and restarts while the others keep
//! running.
//!
//! The seed also selects a concurrent activity: a lagging member, the repair of a corrupt page, a membership change,
//! or a leadership transfer.

use super::disk::Recording;
use super::load::{DATABASES, Ledger, Lifecycle, Load, SELECT_STATE, Site, schema};
use super::loss::DataLoss;
use super::recorder::{self, Machine};
use crate::chaos::clients::Endpoint;
use crate::cluster::{Members as _, create, unique_loopback_address};
use crate::deadline::OutputInTime as _;
use crate::feed::Lines;
use crate::hosts::{rows, stock_in};
use crate::http::request;
use crate::{poll, scaled_timeout};
use anyhow::{Context as _, bail, ensure};
use quire_node::cli::local::{LocalCluster, LocalNode};
use quire_node::cli::verify::verify;
use quire_raft::rng::Rng;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// Small sizes make new segments, checkpoints and purges frequent, so that cuts hit them. With short timeouts and a
/// fast scrub, the cluster recovers before the next cut.
const FLAGS: &str = "--log-segment-mib 1 --checkpoint-mib 1 --log-retain-mib 0 --scrub-rate-mib 64 \
                     --commit-timeout-ms 5000 --catch-up-ms 5000 --changes main,side";
/// Configurations, selected by the seed: the part size, the idle timeout of databases, and pipelining.
const VARIANTS: [&[&str]; 4] = [
    &["--part-kib", "64"],
    &["--part-kib", "8", "--idle-timeout-ms", "300"],
    &["--idle-timeout-ms", "1000"],
    &["--part-kib", "64", "--pipeline", "on"],
];

/// A seed that selects `--pipeline on`.
pub const PIPELINED_SEED: u64 = 3;

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Determines everything but the operating system's scheduling.
    pub seed: u64,
    /// The number of rounds, each with one recording of all machines.
    pub rounds: u64,
    /// The number of cuts tried in each round.
    pub cuts: u64,
}

/// Statistics of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Cuts by kind.
    pub cuts: BTreeMap<&'static str, u64>,
    /// Counts of the concurrent activities.
    pub activities: BTreeMap<&'static str, u64>,
    /// Transactions by outcome.
    pub transactions: BTreeMap<&'static str, u64>,
    /// Operations on files.
    pub operations: usize,
}

impl Report {
    /// How many cuts there were.
    pub fn total(&self) -> u64 {
        self.cuts.values().sum()
    }

    /// Adds another run's.
    pub fn add(&mut self, other: &Report) {
        let maps = [
            (&mut self.cuts, &other.cuts),
            (&mut self.activities, &other.activities),
            (&mut self.transactions, &other.transactions),
        ];
        for (sum, more) in maps {
            more.iter().for_each(|(kind, count)| *sum.entry(kind).or_default() += count);
        }
        self.operations += other.operations;
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} power cuts, {} operations on files recorded", self.total(), self.operations)?;
        writeln!(f, "  cuts: {:?}", self.cuts)?;
        writeln!(f, "  activities: {:?}", self.activities)?;
        write!(f, "  transactions: {:?}", self.transactions)
    }
}

/// Runs the test. An error is a violation; it names the seed and the run's directory.
pub fn run(config: Config) -> (Report, anyhow::Result<()>) {
    println!("power cuts: {config:?}");
    let mut world = match World::start(config.seed) {
        Ok(world) => world,
        Err(why) => return (Report::default(), Err(why.context(format!("seed {}", config.seed)))),
    };
    let result = (0..config.rounds).try_for_each(|_| world.round(config.cuts));
    let result = result.map_err(|why| {
        let files = world.root.display();
        anyhow::anyhow!("seed {}: {why:#}\n{}\nfiles: {files}", config.seed, world.cluster.logs(25))
    });
    if result.is_err() {
        world.dir.disable_cleanup(true);
    }
    (world.report.clone(), result)
}

/// How a node describes itself.
#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    /// It was removed as requested.
    Gone,
    /// It doesn't respond, isn't ready, or has queued entries.
    Busy(String),
    Ready {
        leader: String,
        voters: Vec<u64>,
        databases: Vec<String>,
    },
}

pub(super) struct World {
    root: PathBuf,
    library: PathBuf,
    pub(super) cluster: LocalCluster,
    machines: BTreeMap<u64, Machine>,
    pub(super) rng: Rng,
    seed: u64,
    ledger: Ledger,
    /// The member whose removal was requested.
    pub(super) leaving: Option<u64>,
    /// A page was corrupted, so a database may be fenced.
    pub(super) has_corruption: bool,
    /// By node and database: the target entry of a checkpoint that the node found interrupted at its last start.
    interrupted_checkpoints: BTreeMap<(u64, &'static str), u64>,
    report: Report,
    dir: TempDir,
}

impl World {
    fn start(seed: u64) -> anyhow::Result<World> {
        let dir = tempfile::Builder::new().prefix("quire-powercut-").tempdir()?;
        let root = dir.path().canonicalize()?;
        let library = recorder::build(&root)?;
        let cluster = LocalCluster::on(unique_loopback_address(), &crate::programs().quire, &root, 0)?;
        let mut world = World {
            root,
            library,
            cluster,
            machines: BTreeMap::new(),
            rng: Rng::new(seed),
            seed,
            ledger: Ledger::default(),
            leaving: None,
            has_corruption: false,
            interrupted_checkpoints: BTreeMap::new(),
            report: Report::default(),
            dir,
        };
        for _ in 0..3 {
            world.add()?;
        }
        world.cluster.start()?;
        for database in DATABASES {
            create(&world.cluster, database, &schema())?;
        }
        Ok(world)
    }

    pub(super) fn pick(&mut self, ids: &[u64]) -> u64 {
        ids[self.rng.index(ids.len())]
    }

    /// Prepares another node on a machine of its own.
    pub(super) fn add(&mut self) -> anyhow::Result<u64> {
        let id = self.cluster.add()?;
        let variant = VARIANTS[(self.seed % VARIANTS.len() as u64) as usize];
        let node = self.cluster.node_mut(id)?;
        let mut machine = Machine::new(&self.library, &node.dir)?;
        node.flags = FLAGS.split(' ').chain(variant.iter().copied()).map(str::to_owned).collect();
        node.env = machine.environment();
        machine.switch_on(Duration::ZERO)?;
        self.machines.insert(id, machine);
        Ok(id)
    }

    pub(super) fn request(&self, id: u64, method: &str, path: &str, body: &str) -> anyhow::Result<String> {
        let response = request(&self.cluster.node(id)?.http, method, path, &[], body.as_bytes())?;
        ensure!(response.status == 200, "{method} {path}: {response:?}");
        Ok(response.body)
    }

    pub(super) fn site(&self, id: u64) -> anyhow::Result<Site> {
        let node = self.cluster.node(id)?;
        let endpoint = Endpoint { id, http: node.http.clone(), dir: node.dir.clone() };
        Ok(Site { endpoint, env: self.machines[&id].environment() })
    }

    /// Cuts the power of these machines within microseconds of each other, and kills their processes.
    pub(super) fn cut(&mut self, ids: &[u64], load: Option<&Load>) -> anyhow::Result<()> {
        ids.iter().try_for_each(|id| self.machines[id].cut())?;
        for id in ids {
            if let Some(load) = load {
                load.kill(*id);
            }
            let node = self.cluster.node(*id)?;
            if load.is_some() {
                let log = node.log();
                self.interrupted_checkpoints.retain(|(node, _), _| node != id);
                let of = |name| Some(((*id, name), interrupted_checkpoint(&log, name)?));
                self.interrupted_checkpoints.extend(DATABASES.into_iter().filter_map(of));
            }
            if node.is_running() {
                self.cluster.kill(*id)?;
            }
        }
        Ok(())
    }

    pub(super) fn machine(&mut self, id: u64) -> anyhow::Result<&mut Machine> {
        self.machines.get_mut(&id).with_context(|| format!("there is no machine {id}"))
    }

    /// Counts a power cut of one machine while the others kept running.
    pub(super) fn count_outage(&mut self, recording: &Recording) {
        *self.report.cuts.entry("one machine, while the others keep running").or_default() += 1;
        self.report.operations += recording.operations();
    }

    /// Removes a node and its files.
    pub(super) fn forget(&mut self, id: u64) -> anyhow::Result<()> {
        self.cluster.forget(id)?;
        let machine = self.machines.remove(&id).context("its machine")?;
        Ok(std::fs::remove_dir_all(&machine.dir)?)
    }

    /// Powers a machine on with the files that `loss` leaves, and starts its node.
    pub(super) fn power_on(
        &mut self,
        id: u64,
        recording: &Recording,
        mut loss: DataLoss,
    ) -> anyhow::Result<()> {
        let image = recording.image(&mut loss)?;
        let sync = Duration::from_micros(self.rng.pick(&[0, 200, 2000, 6000]));
        let machine = self.machine(id)?;
        image.restore(&machine.dir)?;
        machine.switch_on(sync)?;
        let mut env = machine.environment();
        let now = std::time::UNIX_EPOCH.elapsed()?.as_micros();
        env.push(("QUIRE_BOOTED".into(), now.to_string()));
        self.cluster.node_mut(id)?.env = env;
        if self.rng.chance(300) {
            self.open_with_stock_sqlite(id)?;
        }
        self.cluster.start_node(id)
    }

    /// Opens the databases with stock SQLite before the node starts. SQLite copies what is left of the WALs into the files, which may
    /// be lost as well.
    fn open_with_stock_sqlite(&mut self, id: u64) -> anyhow::Result<()> {
        *self.report.activities.entry("stock SQLite opens the files first").or_default() += 1;
        let environment = self.machines[&id].environment();
        for name in DATABASES {
            let path = self.cluster.node(id)?.database(name);
            // A member that has just joined has none.
            if path.metadata().is_ok_and(|metadata| metadata.len() > 0) {
                // After two cuts, one in a checkpoint and one in the next start, which emptied the WAL, only the node
                // can complete the file, from its log.
                let interrupted_checkpoint = self.interrupted_checkpoints.get(&(id, name));
                let is_incomplete = interrupted_checkpoint
                    .map_or(Ok(false), |target| is_checkpoint_incomplete(&path, *target))?;
                let found = stock_in(&environment, &path, "PRAGMA quick_check");
                ensure!(is_incomplete || found.as_deref() == Ok("ok"), "{}: {found:?}", path.display());
            }
        }
        Ok(())
    }

    /// Runs the workload until the power is cut, and tries several cuts of the recordings.
    fn round(&mut self, cuts: u64) -> anyhow::Result<()> {
        let activity = self.choose();
        *self.report.activities.entry(activity.name()).or_default() += 1;
        let sites = self.cluster.ids().into_iter().map(|id| Ok((id, self.site(id)?)));
        let sites = sites.collect::<anyhow::Result<_>>()?;
        let load = Load::new(&self.root, self.rng.below(1 << 40), std::mem::take(&mut self.ledger), sites);
        let worked = std::thread::scope(|scope| {
            load.start(scope);
            let worked = self.work(activity, &load);
            let all = self.cluster.ids();
            let cut = self.cut(&all, Some(&load));
            load.end();
            worked.and(cut)
        });
        self.ledger = load.ledger().clone();
        self.report.transactions = self.ledger.outcomes.clone();
        worked.with_context(|| format!("during {}", activity.name()))?;
        let mut recordings = BTreeMap::new();
        for id in self.cluster.ids() {
            recordings.insert(id, self.machine(id)?.recording()?);
        }
        self.report.operations += recordings.values().map(Recording::operations).sum::<usize>();
        for number in 1..=cuts {
            let seed = self.rng.below(1 << 40);
            let what = format!("cut {seed} during {}", activity.name());
            if let Err(why) = self.recover_from_cut(&recordings, seed, number == cuts) {
                let kept = self.save_images(&recordings, seed)?;
                return Err(why.context(format!("{what}; the files as it left them: {}", kept.display())));
            }
            if number < cuts {
                self.cut(&self.cluster.ids(), None)?;
            }
        }
        Ok(())
    }

    /// Chooses the machines that lose power, and names the kind of cut.
    fn unpowered(&self, rng: &mut Rng, ids: &[u64]) -> (&'static str, BTreeSet<u64>) {
        let mut ids = ids.to_vec();
        rng.shuffle(&mut ids);
        let (kind, count) = match rng.below(4) {
            0 => ("one machine", 1),
            1 => ("a majority", ids.len() / 2 + 1),
            _ => ("all machines", ids.len()),
        };
        (kind, ids.into_iter().take(count).collect())
    }

    fn loss(unpowered: &BTreeSet<u64>, seed: u64, id: u64) -> DataLoss {
        if unpowered.contains(&id) {
            DataLoss::seeded(seed.wrapping_mul(64).wrapping_add(id))
        } else {
            DataLoss::none()
        }
    }

    /// Restarts the machines after one cut, and checks all guarantees.
    fn recover_from_cut(
        &mut self,
        recordings: &BTreeMap<u64, Recording>,
        seed: u64,
        is_last: bool,
    ) -> anyhow::Result<()> {
        let ids: Vec<u64> = recordings.keys().copied().collect();
        let (kind, unpowered) = self.unpowered(&mut Rng::new(seed), &ids);
        *self.report.cuts.entry(kind).or_default() += 1;
        let logs: BTreeMap<u64, usize> =
            self.cluster.nodes.iter().map(|node| (node.id, node.log().len())).collect();
        for (id, recording) in recordings {
            self.power_on(*id, recording, World::loss(&unpowered, seed, *id))?;
        }
        let leader = self.wait_converged().with_context(|| format!("{kind} lost power: {unpowered:?}"))?;
        self.check_outcomes(leader, is_last).with_context(|| format!("{kind} lost power: {unpowered:?}"))?;
        for node in &self.cluster.nodes {
            let log = node.log();
            let mut lines = log[logs[&node.id]..].lines();
            if let Some(line) = lines.find(|line| line.contains("ERROR") && line.contains("fenced: "))
                && !self.has_corruption
            {
                bail!("{kind} lost power: {unpowered:?}: a database was fenced: {line}");
            }
        }
        if is_last {
            self.has_corruption = false;
            self.complete_removal()?;
        }
        Ok(())
    }

    /// Saves the files as a cut left them, for debugging.
    fn save_images(&self, recordings: &BTreeMap<u64, Recording>, seed: u64) -> anyhow::Result<PathBuf> {
        let ids: Vec<u64> = recordings.keys().copied().collect();
        let (_, unpowered) = self.unpowered(&mut Rng::new(seed), &ids);
        let dir = self.root.join(format!("cut{seed}"));
        for (id, recording) in recordings {
            recording
                .image(&mut World::loss(&unpowered, seed, *id))?
                .restore(&dir.join(format!("node{id}")))?;
        }
        Ok(dir)
    }

    /// Waits until a condition holds. Fails if a node exits meanwhile.
    pub(super) fn wait_until<T>(
        &mut self,
        what: &str,
        mut condition: impl FnMut(&World) -> Option<T>,
    ) -> anyhow::Result<T> {
        let timeout = scaled_timeout();
        let found = poll(timeout, || {
            if let Some(found) = condition(self) {
                return Ok(Some(found));
            }
            for id in self.cluster.ids() {
                if self.cluster.node(id)?.is_running()
                    && let Ok(status) = self.cluster.wait_exit(id, Duration::ZERO)
                {
                    bail!("node {id} exited unexpectedly: {status}");
                }
            }
            Ok(None)
        })?;
        found.with_context(|| format!("waited {timeout:?} for {what}"))
    }

    /// Waits, without writing, until all members are ready voters with the same state. Returns the leader.
    fn wait_converged(&mut self) -> anyhow::Result<u64> {
        let mut states = BTreeMap::new();
        let settled = self.wait_until("all nodes to converge", |world| {
            states = world.cluster.nodes.iter().map(|node| (node.id, world.state(node.id))).collect();
            let members = || states.values().filter(|state| **state != State::Gone);
            let first = members().next()?;
            let is_settled = |(id, state): (&u64, &State)| match state {
                State::Gone => true,
                State::Busy(_) => false,
                State::Ready { voters, .. } => voters.contains(id),
            };
            let State::Ready { leader, .. } = first else { return None };
            let is_same = states.iter().all(is_settled) && members().all(|state| state == first);
            leader.parse().ok().filter(|_| is_same)
        });
        settled.with_context(|| format!("{states:#?}"))
    }

    fn state(&self, id: u64) -> State {
        let store = self.cluster.node(id).map(LocalNode::store).unwrap_or_default();
        if self.leaving == Some(id) && store["removed"].is_string() {
            return State::Gone;
        }
        let list = |key: &str| store[key].as_array().cloned().unwrap_or_default();
        let databases = list("databases");
        if store["ready"] != true || databases.iter().any(|database| database["queued"] != 0) {
            return State::Busy(store.to_string());
        }
        let mut voters = list("nodes");
        voters.retain(|node| node["suffrage"] == "voter");
        State::Ready {
            leader: store["leader"]["node_id"].as_str().unwrap_or_default().to_owned(),
            voters: voters.iter().filter_map(|node| node["id"].as_str()?.parse().ok()).collect(),
            databases: databases.iter().map(|db| format!("{} {}", db["name"], db["index"])).collect(),
        }
    }

    /// Checks that every acknowledged transaction is present, no refused one is, and all replicas are identical.
    fn check_outcomes(&mut self, leader: u64, is_last: bool) -> anyhow::Result<()> {
        let address = self.cluster.node(leader)?.http.clone();
        // Corrupt pages must be found and repaired.
        let mut faults = Vec::new();
        let identical = poll(if self.has_corruption { scaled_timeout() } else { Duration::ZERO }, || {
            let report = verify(&address, true, true, scaled_timeout())?;
            faults = report.faults;
            Ok(report.identical.then_some(()))
        })?;
        identical.with_context(|| format!("verification: {faults:?}"))?;
        let members: Vec<u64> = match self.leaving {
            Some(id) if self.cluster.node(id)?.store()["removed"].is_string() => {
                self.cluster.ids().into_iter().filter(|other| *other != id).collect()
            }
            _ => self.cluster.ids(),
        };
        for database in DATABASES {
            let verdicts = self.ledger.verdicts.entry(database).or_default();
            let mut last = BTreeSet::new();
            for id in &members {
                let file = self.cluster.node(*id)?.database(database);
                let found = rows(&file, SELECT_STATE);
                let (is_intact, numbers) = found[0].split_once('|').context("two columns")?;
                ensure!(is_intact == "1", "{}: half a transaction is there", file.display());
                let found: BTreeSet<u64> = numbers.split(',').filter_map(|n| n.parse().ok()).collect();
                let feed = check_feed(self.cluster.node(*id)?, database, &found);
                feed.with_context(|| format!("the feed of {database} on node {id}"))?;
                verdicts.check_outcomes(&found).with_context(|| file.display().to_string())?;
                last = found;
            }
            let file = self.cluster.node(leader)?.database(database);
            ensure!(rows(&file, "PRAGMA integrity_check") == ["ok"], "{} is corrupt", file.display());
            if is_last {
                verdicts.settle(&last);
            }
        }
        self.check_lifecycles(leader, is_last)
    }

    fn check_lifecycles(&mut self, leader: u64, is_last: bool) -> anyhow::Result<()> {
        let list: Value = serde_json::from_str(&self.request(leader, "GET", "/db/list", "")?)?;
        let there: BTreeSet<&str> =
            list["databases"].as_array().into_iter().flatten().filter_map(|db| db["name"].as_str()).collect();
        for (name, stage) in &self.ledger.lifecycles {
            let exists = there.contains(name.as_str());
            ensure!(exists || *stage != Lifecycle::Written, "database {name} is lost");
            ensure!(!exists || *stage != Lifecycle::Dropped, "database {name} was dropped, and is there");
            if *stage == Lifecycle::Written {
                let found = rows(&self.cluster.node(leader)?.database(name), "SELECT x FROM t");
                ensure!(found == ["1"], "database {name} has lost its row: {found:?}");
            }
        }
        if is_last {
            let names: Vec<String> = there.iter().map(|name| (*name).to_owned()).collect();
            self.ledger.lifecycles.retain(|name, stage| {
                let exists = names.contains(name);
                *stage = if !exists { Lifecycle::Dropped } else { (*stage).min(Lifecycle::Written) };
                exists
            });
            // Keep few databases, so that checks stay fast.
            while self.ledger.lifecycles.len() > 4 {
                let Some((name, _)) = self.ledger.lifecycles.pop_first() else { break };
                self.request(leader, "POST", &format!("/db/drop?db={name}"), "")?;
            }
        }
        Ok(())
    }
}

/// The target entry of the interrupted checkpoint, if the node's log shows one when it last opened the database.
fn interrupted_checkpoint(log: &str, database: &str) -> Option<u64> {
    let opened = format!("opened database=\"{database}\" ");
    let line = log.lines().rfind(|line| line.contains(&opened))?;
    let number = |key: &str| line.split(key).nth(1)?.split(' ').next()?.parse().ok();
    let (durable, target): (u64, u64) = (number("durable=")?, number("target=")?);
    (target > durable).then_some(target)
}

/// Whether the checkpoint up to `target` is yet to be completed.
fn is_checkpoint_incomplete(database: &Path, target: u64) -> anyhow::Result<bool> {
    let inspected =
        Command::new(&crate::programs().quire).args(["inspect", "db"]).arg(database).output_in_time()?;
    let had_begun = format!("a checkpoint up to entry {target} had begun");
    Ok(String::from_utf8_lossy(&inspected.stdout).contains(&had_begun))
}

/// Checks that the change feed has every transaction since the database was created, unless it reports a gap.
fn check_feed(node: &LocalNode, database: &str, found: &BTreeSet<u64>) -> anyhow::Result<()> {
    let last = node.database_status(database)["index"].as_u64().context("no index")?;
    let mut lines = match Lines::open(&node.http, &format!("db={database}&from=0&tables=log"), &[])? {
        Ok(lines) => lines,
        // It has restarted, as the node had missed something.
        Err((410 | 503, _)) => return Ok(()),
        Err((status, why)) => bail!("{status}: {why}"),
    };
    let mut reported = BTreeSet::new();
    loop {
        let line = lines.next_line()?;
        let events = line["events"].as_array().into_iter().flatten();
        reported.extend(events.filter_map(|event| event["after"]["n"].as_u64()));
        if line["index"].as_u64() >= Some(last) && line["more"] != true {
            break;
        }
    }
    ensure!(reported == *found, "it lacks {:?}", found.difference(&reported).collect::<Vec<_>>());
    Ok(())
}
