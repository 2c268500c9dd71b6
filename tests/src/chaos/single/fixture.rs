//! The machines of a run: each has a node and `quire run --single`, and one runs the app. Injects and heals their
//! faults.

mod deployment;
mod operations;
mod processes;
mod starts;
mod updates;
mod witness;

use super::super::links::Link;
use super::super::nodes::Nodes;
use super::super::store::{self, Store};
use super::super::tally::Tally;
use super::super::verdict::{self, GRACE_PERIOD, Observers, await_recovery};
use super::check::{Ack, Journal, Write, check};
use super::overlap::{LIFETIMES, Pause};
use super::plan::{Fault, FaultDuration, Part, Step, Target};
use super::power::{Snapshot, with_boot_id};
use super::rollback::{Point, Rollback};
use super::starts::{Defect, Image, Scope};
use super::uploads::Uploads;
use super::{DATABASE, files, ticks};
use crate::hosts::skip;
use crate::standby::{Standby, files_state};
use crate::{KillOnDrop, http, programs, retry, wait};
use anyhow::{Context as _, ensure};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_node::cli::local::LocalNode;
use quire_raft::rng::Rng;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

const SCRIPTS: [(&str, &str); 5] = [
    ("app.py", include_str!("app.py")),
    ("app_files.py", include_str!("app_files.py")),
    ("defects.py", include_str!("defects.py")),
    ("open_files.py", include_str!("open_files.py")),
    ("uploader.py", include_str!("uploader.py")),
];
const PYTHON: &str = "/usr/bin/python3";
/// The app's name.
const APP: &str = "counter";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The writes before and after the first write-back, so that even the first fault finds synced and unsynced files.
const FIRST_WRITES: usize = 12;
/// The file that makes the app exit, at its start or later.
const BROKEN: &str = "broken";
/// How long the caller of a move that must fail waits.
const MOVE_TIMEOUT: Duration = Duration::from_secs(20);
/// The directory with each run's log of file operations.
pub const LOGS: &str = "runs";
/// The file in which the app logs its commits.
pub const JOURNAL: &str = "journal";
/// A crash loop counts until the app has run this long.
const STABLE_UPTIME: Duration = Duration::from_secs(60);

/// Whether the app's commits are pipelined.
pub fn is_pipelined(seed: u64) -> bool {
    !seed.is_multiple_of(2)
}

/// Whether the app runs without the extension, and beside [another writer](super::ticks).
pub fn is_supervised(seed: u64) -> bool {
    seed % 4 == 2
}

/// The time since 1970, as in the app's journal.
pub fn now() -> Duration {
    UNIX_EPOCH.elapsed().unwrap()
}

fn lock_nodes(nodes: &Nodes) -> anyhow::Result<Vec<Flock<File>>> {
    let lock = |node: &LocalNode| {
        let file = File::create(node.dir.join("run.lock"))?;
        Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, error)| error.into())
    };
    nodes.cluster.nodes.iter().map(lock).collect()
}

/// All processes of a run.
#[derive(Debug)]
pub struct Fixture {
    /// The nodes.
    pub nodes: Nodes,
    /// The writes that the app has reported.
    pub journal: Journal,
    /// What clients and the status have wrongly shown during starts. Unlike violations of the data, these don't end a run.
    pub start_violations: Vec<String>,
    /// The faults so far.
    pub tally: Tally,
    /// What power cuts have done to files, by kind.
    pub damage: BTreeMap<&'static str, usize>,
    /// The uploads that the app's other processes have reported.
    pub uploads: Uploads,
    /// The reverts and restores that are in effect.
    pub rollbacks: Vec<Rollback>,
    /// The reverts that were undone.
    pub undone: Vec<Rollback>,
    /// The pauses of commands and of whole machines. One that still lasts has no end.
    pub pauses: Vec<Pause>,
    /// The store of a pair. Its app has no worker or jobs, so that several runs can share a machine.
    pub witness: Option<Store>,
    /// Whether the app writes slowly, and only small files.
    is_light: bool,
    /// Where a revert may return to.
    points: Vec<Point>,
    /// How many stores of uploads a new command gets. A run with upgrades has none, and its app is a single process.
    stores: usize,
    /// Each machine's worker and cron daemon.
    services: BTreeMap<u64, [KillOnDrop; 2]>,
    /// Where each machine has the index of the directory `data`.
    indexes: BTreeMap<u64, PathBuf>,
    dir: PathBuf,
    seed: u64,
    rng: Rng,
    /// Whether a machine can be given another boot id.
    can_reboot: bool,
    /// What each machine has written back of the app's directory.
    synced: BTreeMap<u64, Snapshot>,
    commands: BTreeMap<u64, Standby>,
    /// Each machine's `--release` and its image, from the first rolling update on.
    images: BTreeMap<u64, (String, Image)>,
    /// The machines whose command is upgraded. The others have the program that the nodes began with.
    upgraded: BTreeSet<u64>,
    /// Commands that were sent SIGTERM.
    stopping: BTreeSet<u64>,
    /// Commands and apps that were sent SIGSTOP.
    paused: Vec<Pid>,
    /// Holding each node's lock keeps the commands from starting nodes themselves.
    locks: Vec<Flock<File>>,
}

impl Fixture {
    /// Starts a command on each node. The nodes must be running.
    pub fn start(
        dir: &Path,
        nodes: Nodes,
        witness: Option<Store>,
        is_light: bool,
        seed: u64,
    ) -> anyhow::Result<Fixture> {
        processes::leave_terminal();
        SCRIPTS.iter().try_for_each(|(name, text)| std::fs::write(dir.join(name), text))?;
        std::fs::create_dir(dir.join(LOGS))?;
        std::fs::create_dir(dir.join(LIFETIMES))?;
        let probe = with_boot_id(&dir.join("app.py"), || ());
        let can_reboot =
            probe.inspect_err(|why| skip(&format!("power cuts, which need root: {why}"))).is_ok();
        let (ids, locks) = (nodes.cluster.ids(), lock_nodes(&nodes)?);
        let mut fixture = Fixture {
            stores: usize::from(nodes.program == programs().quire),
            nodes,
            witness,
            is_light,
            uploads: Uploads::create(dir)?,
            rollbacks: Vec::new(),
            undone: Vec::new(),
            pauses: Vec::new(),
            points: Vec::new(),
            services: BTreeMap::new(),
            indexes: BTreeMap::new(),
            journal: Journal::create(&dir.join(JOURNAL))?,
            start_violations: Vec::new(),
            tally: Tally::default(),
            damage: BTreeMap::new(),
            dir: dir.to_owned(),
            seed,
            rng: Rng::new(seed),
            can_reboot,
            synced: BTreeMap::new(),
            commands: BTreeMap::new(),
            images: BTreeMap::new(),
            upgraded: BTreeSet::new(),
            stopping: BTreeSet::new(),
            paused: Vec::new(),
            locks,
        };
        fixture.switch_to_original()?;
        ids.into_iter().try_for_each(|id| fixture.start_command(id))?;
        let fill = |fixture: &mut Fixture| {
            (0..FIRST_WRITES)
                .try_for_each(|_| fixture.wait_write("the app's first writes", Duration::ZERO, None))
        };
        fill(&mut fixture)?;
        fixture.write_back()?;
        fill(&mut fixture)?;
        Ok(fixture)
    }

    /// The proxy's address on a node, and the app's own address there.
    pub fn addresses(&self, id: u64) -> anyhow::Result<[String; 2]> {
        let http = &self.nodes.cluster.node(id)?.http;
        let host = http.rsplit_once(':').context("an address without a port")?.0;
        Ok([0, 1].map(|port| format!("{host}:{}", 8000 + 2 * id + port)))
    }

    /// Starts a command, and waits until it stands by or runs the app. Before that, it would exit if its node did.
    fn start_command(&mut self, id: u64) -> anyhow::Result<()> {
        let [listen, address] = self.addresses(id)?;
        let node = self.nodes.cluster.node(id)?;
        let socket = node.dir.join("db/quire.sock");
        wait("a node to take apps", || UnixStream::connect(&socket).is_ok())?;
        let text = |name: &str| self.dir.join(name).display().to_string();
        let (script, journal, id_text) = (text("app.py"), text(JOURNAL), id.to_string());
        let (logs, seed) = (text(LOGS), self.seed.to_string());
        let pipeline = if is_pipelined(self.seed) { "on" } else { "off" };
        let (python, ticks) = match is_supervised(self.seed) {
            true => (&["env", "-u", "PYTHONPATH", PYTHON][..], text(ticks::LOG)),
            false => (&[PYTHON][..], String::new()),
        };
        let load = if self.is_light { "light" } else { "heavy" };
        let app =
            [python, &[&script, &journal, &logs, &seed, pipeline, &id_text, &address, &ticks, load]].concat();
        let mut arguments = vec!["--single=counter", "--restart", "--stop-timeout", "1", "--db", "app.db"];
        arguments.extend(["--files", "data", "--listen", &listen, "--app-addr", &address]);
        arguments.extend(["--health", "/"]);
        let stores =
            Vec::from_iter((0..self.stores).map(|n| [format!("uploads{n}.db"), format!("uploads{n}")]));
        arguments.extend(stores.iter().flat_map(|[database, _]| ["--db", database]));
        // The first store's directory is inside `data`.
        arguments.extend(stores.iter().skip(1).flat_map(|[_, directory]| ["--files", directory]));
        std::fs::write(text("stores"), self.stores.to_string())?;
        std::fs::rename(text("stores"), text(&format!("stores{id}")))?;
        let program = if self.upgraded.contains(&id) { &programs().quire } else { &self.nodes.program };
        let prefix = self.service_prefix(id)?;
        let mut service = Command::new(&prefix[0]);
        service.args(&prefix[1..]).arg(program);
        if let Some((release, image)) = self.images.get(&id) {
            service.env("QUIRE_RELEASE", release).env("IMAGE_DEFECT", image.defect());
            arguments.extend(["--release-command", updates::RELEASE_COMMAND]);
        }
        let start = || Standby::with_command(service, node, &arguments, &app);
        let before = std::fs::read_to_string(node.dir.with_extension("app").join("errors"));
        let before = before.map_or(0, |output| output.len());
        let mut command = self.on_machine(id, start)?;
        let stands_by = || {
            let output = command.stderr_text();
            // `reap_exited` reports an exit.
            matches!(command.child.try_wait(), Ok(Some(_)))
                || ["runs here now", "standing by"].iter().any(|state| output[before..].contains(state))
        };
        wait("a command to stand by", stands_by)
            .with_context(|| command.stderr_text()[before..].to_owned())?;
        self.commands.insert(id, command);
        self.start_services(id)
    }

    /// Stops a command as an operator would.
    fn stop_command(&mut self, id: u64) -> anyhow::Result<()> {
        self.reap_exited();
        let Some(mut command) = self.commands.remove(&id) else { return Ok(()) };
        kill(command.pid(), Signal::SIGTERM)?;
        wait("a command to end", || matches!(command.child.try_wait(), Ok(Some(_))))
    }

    /// Runs `start`, whose child processes get a machine's network and boot id.
    fn on_machine<T: Send>(&self, id: u64, start: impl FnOnce() -> T + Send) -> anyhow::Result<T> {
        let namespace = self.nodes.network.as_ref().and_then(|network| network.namespace(id as u8));
        let start = || match namespace {
            Some(namespace) => namespace.run_inside(start),
            None => start(),
        };
        let boot_id = self.boot_id_file(id);
        if boot_id.exists() { with_boot_id(&boot_id, start) } else { Ok(start()) }
    }

    /// Stops a command, a node or both, as an operator would. [`Fixture::heal`] starts the current build.
    fn upgrade(&mut self, id: u64, part: Part) -> anyhow::Result<()> {
        if part != Part::Node {
            self.stop_command(id)?;
            self.upgraded.insert(id);
        }
        if part != Part::Command {
            self.nodes.end(id, false)?;
            self.nodes.cluster.node_mut(id)?.program.clone_from(&programs().quire);
        }
        Ok(())
    }

    /// The file with a machine's boot id, once it has rebooted.
    fn boot_id_file(&self, id: u64) -> PathBuf {
        self.dir.join(format!("boot_id{id}"))
    }

    /// From now on, a power cut can't lose earlier changes of the app's directories.
    fn write_back(&mut self) -> anyhow::Result<()> {
        for (id, command) in &self.commands {
            let data = command.dir.canonicalize()?.join("data");
            // The directories that are added later have an index, too.
            if let Some(state) = files_state(command.database.parent().context("no directory")?) {
                self.indexes.entry(*id).or_insert(state);
            }
            self.synced.insert(*id, Snapshot::take(&data, self.indexes.get(id).map(PathBuf::as_path)));
        }
        Ok(())
    }

    /// The app's last write.
    pub fn last(&mut self) -> anyhow::Result<Ack> {
        self.journal.acks().last().cloned().context("the app has written nothing")
    }

    /// Waits for a write that has begun after `since`, on another node than `except`.
    pub fn wait_write(&mut self, what: &str, since: Duration, except: Option<u64>) -> anyhow::Result<()> {
        let from = self.journal.acks().len();
        let journal = &mut self.journal;
        wait(what, || {
            let mut new = journal.acks()[from..].iter();
            new.any(|ack| ack.began >= since && Some(ack.node) != except)
        })
        .with_context(|| self.logs())
    }

    /// Waits until the address of every node leads to the run that writes.
    pub fn wait_addresses(&mut self) -> anyhow::Result<()> {
        for id in self.nodes.cluster.ids() {
            let [listen, _] = self.addresses(id)?;
            let mut response = String::new();
            let journal = &mut self.journal;
            wait("an address to lead to the app", || {
                response = verdict::get(&listen, "/").unwrap_or_else(|error| error.to_string());
                journal.acks().last().is_some_and(|ack| ack.write.run == response)
            })
            .with_context(|| format!("{listen} returned {response}\n{}", self.logs()))?;
        }
        Ok(())
    }

    /// Waits until no node's verdict shows a fault that has been healed.
    pub fn wait_verdict(&mut self) -> anyhow::Result<()> {
        // Until the upgrade is complete, the verdict rightly says so.
        let is_new = |node: &LocalNode| node.program == programs().quire && self.upgraded.contains(&node.id);
        if self.nodes.program != programs().quire && !self.nodes.cluster.nodes.iter().all(is_new) {
            return Ok(());
        }
        let journal = &mut self.journal;
        let may_last = |cause: &str| match cause {
            // Only another start on that standby shows that it is repaired.
            "app-failed-to-start" => true,
            "app-failing" => {
                let acks = journal.acks();
                let run = acks
                    .iter()
                    .rev()
                    .take_while(|ack| Some(&ack.write.run) == acks.last().map(|last| &last.write.run));
                run.last().is_some_and(|first| now() < first.ended + STABLE_UPTIME + GRACE_PERIOD)
            }
            _ => false,
        };
        await_recovery(&mut self.nodes, may_last).with_context(|| self.logs())
    }

    /// Waits until no move is under way. One may outlast its step, while the app writes and the verdict is healthy.
    fn wait_no_move(&self) -> anyhow::Result<()> {
        retry(|| {
            let leader = self.nodes.leader().context("there is no leader")?;
            let app = &self.status(leader)?["apps"][0];
            ensure!(app["name"] == APP && app["moving_to"].is_null(), "the app hasn't settled: {app}");
            Ok(())
        })
        .with_context(|| self.logs())
    }

    /// What a node reports of the cluster and its apps.
    fn status(&self, id: u64) -> anyhow::Result<Value> {
        Ok(self.nodes.request(id, "GET", "/nodes?ver=2&details", "", REQUEST_TIMEOUT)?.json())
    }

    /// The last lines of the commands' and nodes' logs.
    fn logs(&self) -> String {
        let mut logs = String::new();
        for command in self.commands.values() {
            let output = command.stderr_text();
            let lines: Vec<&str> = output.lines().collect();
            let end = lines[lines.len().saturating_sub(10)..].join("\n");
            logs += &format!("--- command on node {}\n{end}\n", command.node);
        }
        logs + &self.nodes.cluster.logs(15)
    }

    /// Injects a step's faults, waits, and heals them. Returns false if none could be injected.
    pub fn step(&mut self, step: &Step, observers: &Observers) -> anyhow::Result<bool> {
        if step.faults.iter().any(Fault::is_exclusive) {
            self.wait_no_move()?;
            self.wait_write("the app to write", now(), None)?;
            self.wait_verdict()?;
        }
        let is_tolerated = matches!(step.duration, FaultDuration::UntilResumed(_));
        let attempts = if is_tolerated { self.wait_tolerance()? } else { 0 };
        let active = self.last()?.node;
        let (mut flaps, mut has_injected, began) = (Vec::new(), false, now());
        for fault in &step.faults {
            match self.inject(fault, active, &mut flaps) {
                Ok(()) => {
                    has_injected = true;
                    self.tally.add(fault.kind());
                }
                Err(why) if fault.is_exclusive() || matches!(fault, Fault::Upgrade(..)) => return Err(why),
                Err(why) => self.tally.skip(fault.kind(), format!("{why:#}")),
            }
        }
        if !has_injected {
            return Ok(false);
        }
        match step.duration {
            FaultDuration::UntilMoved => self.wait_write("the app to move", began, Some(active))?,
            FaultDuration::UntilObserved => observers.watch_outage(&self.nodes.up())?,
            FaultDuration::UntilResumed(time) => {
                self.wait_resumed(attempts)?;
                std::thread::sleep(time);
            }
            FaultDuration::Fixed(time) => self.nodes.flap(time, &flaps),
        }
        self.heal()?;
        self.write_back()?;
        Ok(true)
    }

    fn inject(&mut self, fault: &Fault, active: u64, flaps: &mut Vec<u64>) -> anyhow::Result<()> {
        ensure!(!fault.needs_network() || self.nodes.network.is_some(), "there is no virtual network");
        let resolve = |target| match target {
            Target::Active => Ok(active),
            Target::Standby(pick) => {
                let others = self.others(active);
                others.get(pick as usize % others.len().max(1)).copied().context("no node stands by")
            }
            Target::Leader => self.nodes.leader().context("there is no leader"),
        };
        match *fault {
            Fault::Kill(target, part) => self.kill(resolve(target)?, part)?,
            Fault::PowerCut(target) => self.cut_power(&[resolve(target)?])?,
            Fault::PowerCutOfAll => self.cut_power(&self.nodes.cluster.ids())?,
            Fault::Stop(target, Part::Node) => self.nodes.stop(resolve(target)?)?,
            Fault::Stop(target, _) => {
                let id = resolve(target)?;
                kill(self.command(id)?.pid(), Signal::SIGTERM)?;
                self.stopping.insert(id);
            }
            Fault::Pause(target, part) => self.pause(resolve(target)?, part)?,
            Fault::Cut(target) => self.nodes.cut(resolve(target)?, true, true),
            Fault::OneWay(target, outward) => self.nodes.cut(resolve(target)?, outward, !outward),
            Fault::Flap(target) => flaps.push(resolve(target)?),
            Fault::FlapPromotions => self.flap_promotions(active)?,
            Fault::Stall(target, writes) => {
                self.nodes.disk(resolve(target)?).context("disks can't stall here")?.hang(writes)?;
            }
            Fault::Store(pick) => self.witness.as_ref().context("there is no witness")?.fail(pick)?,
            Fault::CutStore(target) => {
                let (id, cut) = (resolve(target)? as u8, Link { cut: true, ..Link::default() });
                let network = self.nodes.network.as_ref().context("there is no virtual network")?;
                network.links().set(id, store::HOST_NUMBER, cut);
            }
            Fault::Loss(loss) => self.nodes.set_all_links(Link { loss, ..Link::default() }),
            Fault::Delay(ms) => {
                let delay = Duration::from_millis(ms);
                self.nodes.set_all_links(Link { delay, jitter: delay, ..Link::default() });
            }
            Fault::Transfer => self.nodes.transfer()?,
            Fault::Clock(target, seconds) => {
                let disk = self.nodes.disk(resolve(target)?).context("clocks can't be set here")?;
                disk.set_clock_offset(seconds)?;
            }
            Fault::Move(ms) => drop(self.move_app(active, "", Duration::from_millis(ms))?),
            Fault::FailingMove(target) => {
                let id = resolve(target)?;
                std::fs::write(self.defect_file(id), Defect::Exits.name())?;
                let moved = self.move_app(active, &format!("&to={id}"), MOVE_TIMEOUT)?;
                // The app may have been there already.
                if let Some(moved) = moved.filter(|moved| moved["from"] != moved["to"]) {
                    self.nodes.violations.push(format!("a move to a broken node has succeeded: {moved}"));
                }
            }
            Fault::Break(target) => std::fs::write(self.app_file(resolve(target)?, BROKEN)?, "")?,
            Fault::NextStart(defect) => self.add_defect(defect, Scope::NextMachine, active)?,
            Fault::Start(scenario) => self.run_scenario(scenario)?,
            Fault::Update(image) => self.run_update(image)?,
            Fault::Freeze => self.freeze()?,
            Fault::Upgrade(id, part) => self.upgrade(id, part)?,
            Fault::KillAfterUpload(role) => self.kill_after_upload(active, role)?,
            Fault::AddPaths(is_active_last) => self.add_paths(is_active_last)?,
            Fault::Revert(kind) => self.revert(kind)?,
            Fault::Restore => self.restore()?,
            Fault::LostQuorum(survivor) => {
                for id in self.others(resolve(survivor)?) {
                    self.kill(id, Part::Node)?;
                }
            }
            Fault::DeadApp => self.break_everywhere()?,
        }
        Ok(())
    }

    /// All machines but this one.
    fn others(&self, id: u64) -> Vec<u64> {
        self.nodes.cluster.ids().into_iter().filter(|other| *other != id).collect()
    }

    fn app_file(&self, id: u64, name: &str) -> anyhow::Result<PathBuf> {
        Ok(self.nodes.cluster.node(id)?.dir.with_extension("app").join(name))
    }

    /// Requests a move from a node. Returns the response if the app has moved in time, and fails if it hasn't begun to.
    fn move_app(&self, id: u64, query: &str, limit: Duration) -> anyhow::Result<Option<Value>> {
        let path = format!("/apps/move?app={APP}&timeout=15s{query}");
        let mut stream = http::connect(&self.nodes.cluster.node(id)?.http, limit)?;
        http::send(&mut stream, "POST", &path, &[], b"")?;
        let Ok(response) = http::read(&mut stream) else { return Ok(None) };
        ensure!([200, 409].contains(&response.status), "the move was refused");
        Ok((response.status == 200).then(|| response.json()))
    }

    /// Makes the app exit on every machine, and waits until it has.
    fn break_everywhere(&mut self) -> anyhow::Result<()> {
        for id in self.nodes.cluster.ids() {
            std::fs::write(self.app_file(id, BROKEN)?, "")?;
        }
        let active = self.last()?.node;
        let [_, address] = self.addresses(active)?;
        wait("the app to exit", || verdict::get(&address, "/").is_err())
    }

    /// Stops a healthy app, and waits until it runs again.
    fn freeze(&mut self) -> anyhow::Result<()> {
        // An app that has failed everywhere stays put, until a command is restarted.
        let active = self.last()?.node;
        let standby =
            self.nodes.cluster.ids().into_iter().find(|id| *id != active).context("no node stands by")?;
        self.commands.remove(&standby);
        self.start_command(standby)?;
        let mut node = None;
        wait("a healthy app", || {
            let app = &self.status(standby).unwrap_or_default()["apps"][0];
            node = app["node"].as_str().and_then(|id| id.parse().ok());
            app["moving_to"].is_null() && app["since"].is_u64() && app["state"] != "starting"
        })?;
        let run = self.last()?.write.run;
        self.wait_addresses()?;
        // A crash loop hides whether the app has passed a probe.
        self.wait_write("a write", now() + Duration::from_secs(3), None)?;
        ensure!(self.last()?.write.run == run, "the app has restarted meanwhile");
        self.pause(node.context("the app runs nowhere")?, Part::App)?;
        let journal = &mut self.journal;
        let has_restarted = || journal.acks().last().is_some_and(|ack| ack.write.run != run);
        if let Err(why) = wait("a frozen app to be replaced", has_restarted) {
            self.nodes.violations.push(format!("{why}\n{}", self.logs()));
        }
        Ok(())
    }

    fn command(&self, id: u64) -> anyhow::Result<&Standby> {
        self.commands.get(&id).with_context(|| format!("there is no command on node {id}"))
    }

    fn app(&self, id: u64) -> anyhow::Result<Vec<Pid>> {
        let app = self.command(id)?.app();
        ensure!(!app.is_empty(), "the app does not run");
        Ok(app)
    }

    fn kill(&mut self, id: u64, part: Part) -> anyhow::Result<()> {
        match part {
            Part::Node => ensure!(self.nodes.kill(id)?, "node {id} had ended already"),
            Part::App => self.app(id)?.into_iter().try_for_each(|app| kill(app, Signal::SIGKILL))?,
            Part::Command => drop(self.commands.remove(&id).context("there is no command")?),
            Part::Machine => self.kill_machines(&[id])?,
        }
        Ok(())
    }

    /// The commands get no time to store their last changes.
    fn kill_machines(&mut self, ids: &[u64]) -> anyhow::Result<()> {
        ids.iter().try_for_each(|id| self.pause_processes(*id).map(drop))?;
        ids.iter().try_for_each(|id| self.nodes.kill(*id).map(drop))?;
        ids.iter().try_for_each(|id| self.kill_processes(*id))
    }

    /// Kills all processes of these machines, damages their files, and prepares their next boot.
    fn cut_power(&mut self, ids: &[u64]) -> anyhow::Result<()> {
        ensure!(self.can_reboot, "boot ids can't be changed here");
        self.kill_machines(ids)?;
        for id in ids {
            let booted = now().as_micros().to_string();
            std::fs::write(self.boot_id_file(*id), &booted)?;
            let environment = &mut self.nodes.cluster.node_mut(*id)?.env;
            environment.retain(|(name, _)| name != "QUIRE_BOOTED");
            environment.push(("QUIRE_BOOTED".into(), booted));
            for kind in self.synced[id].cut_power(&mut self.rng)? {
                *self.damage.entry(kind).or_default() += 1;
            }
        }
        Ok(())
    }

    fn pause(&mut self, id: u64, part: Part) -> anyhow::Result<()> {
        let processes = match part {
            Part::Node => vec![],
            Part::App => self.app(id)?,
            Part::Command => vec![self.command(id)?.pid()],
            Part::Machine => self.pause_processes(id)?.into_iter().collect(),
        };
        if matches!(part, Part::Command | Part::Machine) {
            self.pauses.push((id, now()..Duration::MAX));
        }
        for process in processes {
            // The app may have just ended.
            if kill(process, Signal::SIGSTOP).is_ok() {
                self.paused.push(process);
            }
        }
        if matches!(part, Part::Node | Part::Machine) {
            self.nodes.cluster.node(id)?.signal(Signal::SIGSTOP)?;
            self.nodes.paused.insert(id);
        }
        Ok(())
    }

    /// Heals all faults, and restarts what is down.
    fn heal(&mut self) -> anyhow::Result<()> {
        for process in self.paused.drain(..) {
            // It may have been killed meanwhile.
            let _ = kill(process, Signal::SIGCONT);
        }
        self.pauses.iter_mut().for_each(|(_, pause)| pause.end = pause.end.min(now()));
        for id in self.nodes.cluster.ids() {
            let _ = std::fs::remove_file(self.app_file(id, BROKEN)?);
        }
        self.repair_machines()?;
        self.witness.iter().try_for_each(Store::heal)?;
        self.restart_processes()
    }

    /// Heals the nodes, and restarts the commands that are down.
    fn restart_processes(&mut self) -> anyhow::Result<()> {
        self.nodes.heal()?;
        for id in std::mem::take(&mut self.stopping) {
            // Unless it was killed as well.
            let Some(mut command) = self.commands.remove(&id) else { continue };
            wait("a command to end", || matches!(command.child.try_wait(), Ok(Some(_))))?;
        }
        self.reap_exited();
        // The machine that last ran the app comes first, as it is the one that may trust its own files.
        for id in [self.last()?.node].into_iter().chain(self.nodes.cluster.ids()) {
            if !self.commands.contains_key(&id) {
                self.start_command(id)?;
            }
        }
        Ok(())
    }

    /// Removes commands that have exited unexpectedly, and records each as a violation.
    fn reap_exited(&mut self) {
        let violations = &mut self.nodes.violations;
        self.commands.retain(|id, command| {
            let Ok(Some(status)) = command.child.try_wait() else { return true };
            violations.push(format!(
                "the command on node {id} exited unexpectedly: {status}\n{}",
                command.stderr_text()
            ));
            false
        });
        self.services.retain(|id, services| {
            let exit = services.iter_mut().find_map(|service| service.0.try_wait().ok()?);
            violations.extend(exit.map(|exit| format!("the worker or cron on node {id} has ended: {exit}")));
            exit.is_none()
        });
    }

    /// Checks the rows and files so far, and records the violations. Returns the app's writes in the order of their commits.
    pub fn check_data(&mut self) -> anyhow::Result<(Vec<Write>, files::Counts)> {
        self.nodes.violations.extend(self.uploads.check(&self.rollbacks)?);
        // Read the journal first: everything acknowledged by now must be in the database.
        let acks = self.journal.acks();
        let rows: Vec<(String, u64)> = retry(|| {
            let path = format!("/db/query?db={DATABASE}&level=linearizable");
            let query = r#"["SELECT run, n FROM history ORDER BY id"]"#;
            let response = self.nodes.request(1, "POST", &path, query, REQUEST_TIMEOUT)?;
            ensure!(response.is_done(), "{response:?}");
            Ok(serde_json::from_value(response.json()["results"][0]["values"].take())?)
        })?;
        let history = Vec::from_iter(rows.into_iter().map(|(run, n)| Write { run, n }));
        self.nodes.violations.extend(check(&history, acks, &self.rollbacks));
        let (counts, differences) = files::check(&self.dir.join(LOGS), &history)?;
        self.nodes.violations.extend(differences);
        Ok((history, counts))
    }

    /// Heals all faults, kills the commands, and verifies that all replicas are identical.
    pub fn verify(&mut self) -> anyhow::Result<()> {
        self.heal()?;
        self.nodes.cluster.ids().into_iter().try_for_each(|id| self.kill_processes(id))?;
        self.nodes.verify(&[DATABASE])
    }
}
