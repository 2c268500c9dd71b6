//! Cuts: a cluster at work, the power gone, and what must hold once it is back.
//!
//! A *moment* is recorded on all machines at once. Each *cut* then says which of them lost power (one, a majority, all) and
//! what each loses; on the others only the processes were killed. The nodes are started on the files that this gives, and must
//! come to the same state without a write: every acknowledged transaction on every node, no refused one, and `quire verify
//! --files --scrub` finds nothing. The next cut of the moment begins where it did; after the last one the cluster works on.
//! In some rounds one machine loses power, and comes back, while the others go on.
//!
//! Meanwhile, by the seed: a member that was away and lags, a damaged page that is being repaired, a member that joins or
//! leaves, the lead handed over.

use super::disk::Recording;
use super::load::{DATABASES, Ledger, Lifecycle, Load, SELECT_STATE, Site, schema};
use super::loss::DataLoss;
use super::recorder::{self, Machine};
use crate::chaos::clients::Endpoint;
use crate::cluster::{Members as _, create, own_address};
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

const FLAGS: &str = "--log-segment-mib 1 --checkpoint-mib 1 --log-retain-mib 0 --scrub-rate-mib 64 \
                     --commit-timeout-ms 5000 --catch-up-ms 5000 --changes main,side";
/// By which clusters differ: the size of a transaction's parts, and how long an unused database stays open.
const VARIANTS: [&[&str]; 3] =
    [&["--part-kib", "64"], &["--part-kib", "8", "--idle-timeout-ms", "300"], &["--idle-timeout-ms", "1000"]];

/// What a run is to be.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Everything comes from it, but for what the operating system makes of it.
    pub seed: u64,
    /// Recorded moments.
    pub rounds: u64,
    /// Cuts that are tried of each.
    pub cuts: u64,
}

/// How much was done.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Cuts by kind.
    pub cuts: BTreeMap<&'static str, u64>,
    /// What went on at the moments that were recorded.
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
        writeln!(f, "  moments: {:?}", self.activities)?;
        write!(f, "  transactions: {:?}", self.transactions)
    }
}

/// Runs it. An error is a violation; it names the seed and where the files are.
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
    /// It was removed, as it was asked to.
    Gone,
    /// It doesn't answer, or has something to do.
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
    /// It was asked to leave, and is gone when the membership says so.
    pub(super) leaving: Option<u64>,
    /// A page was damaged, so that a database may be fenced.
    pub(super) has_corruption: bool,
    /// Databases whose nodes had been started last amid a checkpoint, and up to which entry that was.
    interrupted_checkpoints: BTreeMap<(u64, &'static str), u64>,
    report: Report,
    dir: TempDir,
}

impl World {
    fn start(seed: u64) -> anyhow::Result<World> {
        let dir = tempfile::Builder::new().prefix("quire-powercut-").tempdir()?;
        let root = dir.path().canonicalize()?;
        let library = recorder::build(&root)?;
        let cluster = LocalCluster::on(own_address(), &crate::programs().quire, &root, 0)?;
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

    /// The power of these machines goes off, at one instant but for microseconds, and their processes end.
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

    /// One machine lost power, and the others went on.
    pub(super) fn count_outage(&mut self, recording: &Recording) {
        *self.report.cuts.entry("one machine, while the others go on").or_default() += 1;
        self.report.operations += recording.operations();
    }

    /// A node is gone for good.
    pub(super) fn forget(&mut self, id: u64) -> anyhow::Result<()> {
        self.cluster.forget(id)?;
        let machine = self.machines.remove(&id).context("its machine")?;
        Ok(std::fs::remove_dir_all(&machine.dir)?)
    }

    /// A machine that was off is switched on with these files.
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
        *self.report.activities.entry("somebody looks first").or_default() += 1;
        let environment = self.machines[&id].environment();
        for name in DATABASES {
            let path = self.cluster.node(id)?.database(name);
            // A member that has just joined has none.
            if path.metadata().is_ok_and(|metadata| metadata.len() > 0) {
                // Cut short twice, first in a checkpoint and then in the start after it, which had emptied the WAL: only the
                // node can complete the file, from its log.
                let interrupted_checkpoint = self.interrupted_checkpoints.get(&(id, name));
                let is_incomplete = interrupted_checkpoint
                    .map_or(Ok(false), |target| is_checkpoint_incomplete(&path, *target))?;
                let found = stock_in(&environment, &path, "PRAGMA quick_check");
                ensure!(is_incomplete || found.as_deref() == Ok("ok"), "{}: {found:?}", path.display());
            }
        }
        Ok(())
    }

    /// Works until the power goes, and tries several cuts of that moment.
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
        worked.with_context(|| format!("beside {}", activity.name()))?;
        let mut recordings = BTreeMap::new();
        for id in self.cluster.ids() {
            recordings.insert(id, self.machine(id)?.recording()?);
        }
        self.report.operations += recordings.values().map(Recording::operations).sum::<usize>();
        for number in 1..=cuts {
            let seed = self.rng.below(1 << 40);
            let what = format!("cut {seed} beside {}", activity.name());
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

    /// Which machines lose power, and what each loses.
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

    /// One cut: the machines come back, and all is as it must be.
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

    /// The files as a cut left them, to look at what a node makes of them.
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

    /// Waits until a condition holds, for as long as no node ends by itself.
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
                    bail!("node {id} ended by itself: {status}");
                }
            }
            Ok(None)
        })?;
        found.with_context(|| format!("waited {timeout:?} for {what}"))
    }

    /// Waits until all members vote, are ready and have the same, without a write. The leader.
    fn wait_converged(&mut self) -> anyhow::Result<u64> {
        let mut states = BTreeMap::new();
        let settled = self.wait_until("all nodes to have the same", |world| {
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

    /// What was acknowledged is there, what was refused isn't, and all nodes hold the same.
    fn check_outcomes(&mut self, leader: u64, is_last: bool) -> anyhow::Result<()> {
        let address = self.cluster.node(leader)?.http.clone();
        // What was damaged is found, and repaired.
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
            ensure!(rows(&file, "PRAGMA integrity_check") == ["ok"], "{} is damaged", file.display());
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
            // Few enough to be quick.
            while self.ledger.lifecycles.len() > 4 {
                let Some((name, _)) = self.ledger.lifecycles.pop_first() else { break };
                self.request(leader, "POST", &format!("/db/drop?db={name}"), "")?;
            }
        }
        Ok(())
    }
}

/// Up to which entry a checkpoint had come when a node opened a database last, if it was cut short.
fn interrupted_checkpoint(log: &str, database: &str) -> Option<u64> {
    let opened = format!("opened database=\"{database}\" ");
    let line = log.lines().rfind(|line| line.contains(&opened))?;
    let number = |key: &str| line.split(key).nth(1)?.split(' ').next()?.parse().ok();
    let (durable, target): (u64, u64) = (number("durable=")?, number("target=")?);
    (target > durable).then_some(target)
}

/// Whether the checkpoint up to `target` is yet to be completed.
fn is_checkpoint_incomplete(database: &Path, target: u64) -> anyhow::Result<bool> {
    let inspected = Command::new(&crate::programs().quire).args(["inspect", "db"]).arg(database).output()?;
    let had_begun = format!("a checkpoint up to entry {target} had begun");
    Ok(String::from_utf8_lossy(&inspected.stdout).contains(&had_begun))
}

/// The change feed has all that was written since its database was created, or says from where on it has all.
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
