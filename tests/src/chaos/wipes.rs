//! Chaos that loses disks, and returns them late. Nodes run as services that restart whenever they exit, and are
//! killed while they join, found or restore a cluster. The archive is on an S3 server that fails at times.
//!
//! Commits may be lost here, so the clients' record is a [`ledger`]. The checks use only HTTP, exit codes and data:
//!
//! - Empty nodes give a member no quorum.
//! - A lost volume is refused or learns of its removal, and gets no rows of another incarnation. Only a former sole
//!   voter may serve, as a cluster of its own.
//! - Every member has every commit that was acknowledged since the last restore or recovery, and no foreign row. Nor
//!   does the archive, so a takeover is never undone.
//! - Neither the copy of a node nor a founder with a wrong clock takes or expires the archive of a running cluster.
//! - A clean stop of one of two voters leaves the other writable.
//! - Once a fault ends, all members vote and are ready. No node ever crashes.
//! - A restored cluster has all commits before any `complete_until` that a node has reported.
//! - No node reports a healthy archive while that lacks an old commit.
//! - A restore by entry or time is correct, or refused. It isn't refused for a time before `complete_until`.
//!
//! No fault starts a copy while its original is down, returns a quorum of lost volumes, or wipes a founder before it has
//! promoted the others: the guarantees exclude these.

mod faults;
pub mod ledger;
mod node;
mod service;
mod site;

pub use faults::Fault;

use super::run::{Config, run_on_own_thread};
use super::store::Store;
use crate::deadline::OutputInTime as _;
use crate::hosts::rows;
use crate::http::request;
use crate::{StopOnDrop, programs, retry, wait};
use anyhow::{Context as _, ensure};
use faults::Round;
use ledger::{Insert, Ledger, State};
use node::{Node, SELECT};
use quire_node::{now, rfc3339};
use quire_raft::rng::Rng;
use serde_json::{Value, json};
use site::{MACHINES, Site};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

const DATABASES: [&str; 2] = ["main", "shop"];
/// How long a commit may be missing from an archive that is reported as healthy. A node allows 63 s for the commits
/// that it saw last, and only then checks later ones.
const MAX_UNREPORTED_LAG_MS: u64 = 2 * 63_000 + 10_000;
/// How far a commit's time may be from the client's clock, in milliseconds.
const CLOCK_TOLERANCE_MS: u64 = 600;

/// Each run begins with these. Nodes have fixed ids until the lone one is wiped.
const FIRST: [Fault; 13] = {
    use Fault::{Copy, Grow, Recover, Return, Unmount, WipeAll, WipeLone, WipeOne};
    [WipeOne, Return, Copy, Unmount, WipeAll, Return, Recover, Return, WipeLone, Copy, Grow, Return, WipeOne]
};

/// The result of a run that found nothing wrong.
#[derive(Debug, Default)]
pub struct Report {
    /// Rounds by their fault.
    pub faults: BTreeMap<Fault, u64>,
    /// Rounds in which the store failed, too.
    pub store_failures: u64,
    /// Recoveries after which the cluster refused its archive.
    pub refused_archives: u64,
    /// Acknowledged commits.
    pub commits: usize,
    /// Those that were lost with the disks.
    pub lost_commits: usize,
    /// Status reports without an archive fault.
    pub healthy_reports: u64,
    /// Restores that produced the correct state.
    pub correct_restores: u64,
    /// Refused restores of points in time that the archive never covered.
    pub refused_restores: u64,
}

/// The time from a cluster's start, restore or recovery to the next one.
#[derive(Debug, Default)]
struct Era {
    url: String,
    ledgers: [Ledger; 2],
    /// The latest `complete_until` that a node has reported.
    complete_until: u64,
    /// Whether a recovery ended it, after which its last entries were used again.
    is_recovered: bool,
}

/// What the clients share with the faults.
#[derive(Debug, Default)]
struct Clients {
    addresses: Mutex<Vec<String>>,
    era: Mutex<Era>,
    last_id: AtomicU64,
    healthy_reports: AtomicU64,
    stop: AtomicBool,
}

impl Clients {
    /// Waits for new commits, and until every node reports them as archived. Returns a time after them.
    fn wait_archived(&self, site: &Site<'_>) -> anyhow::Result<u64> {
        self.wait_commits()?;
        let since = now();
        let is_complete =
            |archive: &Value| archive["error"].is_null() && archive["complete_until"].as_u64() > Some(since);
        wait("all nodes to report the archive", || {
            site.nodes.iter().all(|node| is_complete(&node.store()["archive"]))
        })?;
        Ok(since)
    }

    fn connect(&self, site: &Site<'_>) {
        *self.addresses.lock().unwrap() = site.nodes.iter().map(|node| node.machine.http()).collect();
    }

    /// Runs a writer for each database and a monitor, for as long as `work` takes.
    fn run_during<T>(&self, seed: u64, work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        self.stop.store(false, Relaxed);
        std::thread::scope(|scope| {
            let stop = StopOnDrop(&self.stop);
            for database in 0..DATABASES.len() {
                scope.spawn(move || self.write(database, Rng::new(seed.wrapping_add(database as u64))));
            }
            let monitor = scope.spawn(|| self.monitor());
            let done = work();
            drop(stop);
            monitor.join().unwrap().and(done)
        })
    }

    fn write(&self, database: usize, mut rng: Rng) {
        let path = format!("/db/execute?db={}&transaction&raft_index&timeout=4s", DATABASES[database]);
        while !self.stop.load(Relaxed) {
            sleep(rng.millis(0, 60));
            let addresses = self.addresses.lock().unwrap().clone();
            let id = self.last_id.fetch_add(1, Relaxed) + 1;
            // Some take several log entries.
            let bytes = if rng.chance(8) { 3_000_000 } else { 100 };
            let body = json!([
                ["INSERT INTO t VALUES (?)", id],
                ["REPLACE INTO filler VALUES (1, randomblob(?))", bytes]
            ]);
            let sent = now();
            let response = request(
                &addresses[rng.index(addresses.len())],
                "POST",
                &path,
                &[],
                body.to_string().as_bytes(),
            );
            let response = response.ok().filter(|response| response.is_done());
            let response = response.and_then(|response| serde_json::from_str::<Value>(&response.body).ok());
            let ack =
                response.and_then(|response| response["raft_index"].as_u64()).map(|entry| (entry, now()));
            self.era.lock().unwrap().ledgers[database].inserts.push(Insert { id, sent, ack });
        }
    }

    /// Polls the nodes' archive status, and checks it.
    fn monitor(&self) -> anyhow::Result<()> {
        while !self.stop.load(Relaxed) {
            sleep(Duration::from_millis(200));
            let addresses = self.addresses.lock().unwrap().clone();
            for address in addresses {
                let requested_at = now();
                let Ok(response) = request(&address, "GET", "/status?key=store.archive", &[], b"") else {
                    continue;
                };
                let archive: Value = serde_json::from_str(&response.body).unwrap_or_default();
                let mut era = self.era.lock().unwrap();
                let Some(until) = archive["complete_until"].as_u64().filter(|_| archive["url"] == era.url)
                else {
                    continue;
                };
                era.complete_until = era.complete_until.max(until);
                if archive["error"].is_null() {
                    self.healthy_reports.fetch_add(1, Relaxed);
                    let mut acks = era.ledgers.iter().flat_map(Ledger::acks);
                    let overdue =
                        acks.find(|(.., time)| until <= *time && time + MAX_UNREPORTED_LAG_MS < requested_at);
                    ensure!(
                        overdue.is_none(),
                        "{address} reports a healthy archive without {overdue:?}: {archive}"
                    );
                }
            }
        }
        Ok(())
    }

    /// Waits until each database has had a few more commits.
    fn wait_commits(&self) -> anyhow::Result<()> {
        let counts = || self.era.lock().unwrap().ledgers.each_ref().map(|ledger| ledger.acks().count());
        let before = counts();
        wait("commits", || counts().iter().zip(before).all(|(count, before)| *count >= before + 10))
    }
}

struct Run<'a> {
    site: Site<'a>,
    clients: &'a Clients,
    dir: &'a Path,
    rng: Rng,
    eras: Vec<Era>,
    /// The last row's id that was sent before the current cluster was founded.
    last_id_of_earlier_incarnations: u64,
    report: Report,
}

/// Runs rounds of faults, at least one of each kind that loses or returns a disk. Then restores one point in time for
/// every six seconds of the duration. A failed run keeps its volumes and logs.
pub fn run(config: &Config) -> anyhow::Result<Report> {
    run_on_own_thread("chaos with lost disks", config, |config| {
        let dir = tempfile::Builder::new().prefix("quire-wipes-").tempdir()?;
        let (store, clients) = (Store::server(None)?, Clients::default());
        let mut run = Run {
            site: Site::new(&store, dir.path())?,
            clients: &clients,
            dir: dir.path(),
            rng: Rng::new(config.seed),
            eras: Vec::new(),
            last_id_of_earlier_incarnations: 0,
            report: Report::default(),
        };
        let result = run.start().and_then(|()| run.run_rounds(config.duration));
        let Run { site, report, .. } = run;
        let logs: String = site.nodes.iter().map(Node::log_tail).collect();
        drop(site);
        result.map_err(|why| anyhow::anyhow!("{why:#}\n{logs}The files are in {}", dir.keep().display()))?;
        Ok(Report { healthy_reports: clients.healthy_reports.load(Relaxed), ..report })
    })
}

impl Run<'_> {
    fn start(&mut self) -> anyhow::Result<()> {
        self.site.found(MACHINES, true, false, None)?;
        self.site.kill_at_steps(0, 2, &mut self.rng)?;
        self.site.wait_ready()?;
        let tables = json!([
            "CREATE TABLE IF NOT EXISTS t(id)",
            "CREATE TABLE IF NOT EXISTS filler(n INTEGER PRIMARY KEY, body)"
        ]);
        for name in DATABASES {
            retry(|| {
                let leader = self.site.leader()?;
                // This is refused if the database exists.
                leader.request("POST", &format!("/db/create?db={name}"), "")?;
                leader.post(&format!("/db/execute?db={name}&transaction"), &tables)
            })?;
        }
        self.clients.era.lock().unwrap().url.clone_from(&self.site.url);
        self.check_archive()
    }

    fn run_rounds(&mut self, duration: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        for number in (0..).take_while(|number| *number < FIRST.len() || began.elapsed() < duration) {
            let round = self.plan(FIRST.get(number).copied());
            println!("{:7.1?} {round:?}", began.elapsed());
            *self.report.faults.entry(round.fault).or_default() += 1;
            self.report.store_failures += u64::from(round.store_fault.is_some());
            self.inject(round)
                .and_then(|()| self.check_members())
                .and_then(|()| self.check_archive())
                .with_context(|| format!("round {number}, {:?}", round.fault))?;
        }
        let ended = self.end_era();
        self.begin_era(ended, false)?;
        (0..(duration.as_secs() / 6).max(20)).try_for_each(|_| self.restore_point_in_time())
    }

    /// Chooses a round: for one of the first faults, or for any that the cluster allows.
    fn plan(&mut self, first: Option<Fault>) -> Round {
        let mut faults = match self.site.nodes.len() {
            1 => vec![Fault::WipeLone, Fault::Grow, Fault::StopOneOfTwo, Fault::Restart],
            _ => vec![Fault::WipeOne, Fault::WipeAll, Fault::Unmount, Fault::Recover, Fault::Restart],
        };
        faults.push(Fault::Copy);
        if !self.site.lost.is_empty() {
            faults.extend([Fault::Return; 2]);
        }
        let rng = &mut self.rng;
        Round {
            fault: first.unwrap_or_else(|| rng.pick(&faults)),
            store_fault: rng.chance(400).then(|| rng.number()),
            kills: rng.index(6),
            has_fixed_ids: first.map_or_else(|| rng.chance(600), |fault| fault != Fault::WipeLone),
            takes_over: first.is_some() || rng.chance(850),
            returns_last: first.is_some(),
            skew_days: if first.is_some() { 40 } else { rng.pick(&[0, 40, -40]) },
        }
    }

    /// Runs the clients against the current members, for as long as `work` takes.
    fn with_clients<T>(&mut self, work: impl FnOnce(&mut Self) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let clients = self.clients;
        clients.connect(&self.site);
        clients.run_during(self.rng.number(), || work(self))
    }

    /// Checks that every member has all commits of this era, and no other rows.
    fn check_members(&self) -> anyhow::Result<()> {
        let era = self.clients.era.lock().unwrap();
        for node in &self.site.nodes {
            for (name, ledger) in DATABASES.iter().zip(&era.ledgers) {
                let state = retry(|| node.read(name, "linearizable"))?;
                ledger.check_time(&state, u64::MAX, u64::MAX).with_context(|| format!("{name} of {node}"))?;
            }
        }
        Ok(())
    }

    /// Ends the era while no client runs. Later inserts belong to the next one.
    fn end_era(&self) -> Era {
        std::mem::take(&mut *self.clients.era.lock().unwrap())
    }

    /// Checks the cluster's state against the era that has ended, and makes it the base of the current one.
    fn begin_era(&mut self, ended: Era, is_recovered: bool) -> anyhow::Result<()> {
        let ended = Era { is_recovered, ..ended };
        let (mut next, mut has_lost_archived) = (self.end_era(), false);
        for ((name, before), after) in DATABASES.iter().zip(&ended.ledgers).zip(&mut next.ledgers) {
            after.base = retry(|| self.site.leader()?.read(name, "linearizable"))?;
            for insert in &after.inserts {
                after.base.remove(&insert.id);
            }
            // A survivor may have lagged behind the archive.
            let until = if is_recovered { 0 } else { ended.complete_until };
            before
                .check_time(&after.base, until, u64::MAX)
                .with_context(|| format!("{name} on the new cluster"))?;
            let mut lost = before.acks().filter(|(id, ..)| !after.base.contains(id));
            self.report.commits += before.acks().count();
            self.report.lost_commits += lost.clone().count();
            has_lost_archived |= lost.any(|(.., time)| time < ended.complete_until);
        }
        if is_recovered {
            let is_refused = self.wait_archive_verdict()?;
            ensure!(is_refused || !has_lost_archived, "an archive with lost commits was continued");
            if is_refused {
                self.report.refused_archives += 1;
                self.site.url = format!("{}-{}", self.site.store.url(), self.report.refused_archives);
                retry(|| self.site.command(&["config", "set", "archive", &self.site.url]))?;
            }
        }
        next.url.clone_from(&self.site.url);
        *self.clients.era.lock().unwrap() = next;
        self.eras.push(ended);
        Ok(())
    }

    /// Waits until a recovered node continues its archive, or refuses it (true).
    fn wait_archive_verdict(&self) -> anyhow::Result<bool> {
        let (since, mut is_refused) = (now(), false);
        wait("the archive to be continued or refused", || {
            let archive = self.site.nodes[0].store()["archive"].take();
            is_refused =
                archive["error"].as_str().is_some_and(|why| why.contains("that this cluster has lost"));
            is_refused || archive["complete_until"].as_u64() > Some(since)
        })?;
        Ok(is_refused)
    }

    /// Waits until every node reports new commits as archived, and checks that by restores.
    fn check_archive(&mut self) -> anyhow::Result<()> {
        let clients = self.clients;
        clients.connect(&self.site);
        let since = clients.run_during(self.rng.number(), || clients.wait_archived(&self.site))?;
        let mut era = clients.era.lock().unwrap();
        era.complete_until = era.complete_until.max(since);
        for (name, ledger) in DATABASES.iter().zip(&era.ledgers) {
            let state = self.restore(&era.url, name, &[])??;
            ledger
                .check_time(&state, era.complete_until, u64::MAX)
                .with_context(|| format!("the newest {name}"))?;
            self.report.correct_restores += 1;
        }
        let list = self.site.command(&["restore", "--archive", &era.url, "--list", "--json"])?;
        let databases = serde_json::from_str::<Value>(&list)?["archive"].take();
        ensure!((0..DATABASES.len()).all(|at| databases[at]["gaps"] == json!([])), "{list}");
        retry(|| self.site.command(&["verify", "--archive"])).map(drop)
    }

    /// Restores a random point in time of any era, often near its end.
    fn restore_point_in_time(&mut self) -> anyhow::Result<()> {
        let (era, database) = (&self.eras[self.rng.index(self.eras.len())], self.rng.index(DATABASES.len()));
        let (name, ledger) = (DATABASES[database], &era.ledgers[database]);
        let acks = ledger.acks().filter(|(.., time)| !era.is_recovered || *time < era.complete_until);
        let acks: Vec<_> = acks.collect();
        let skipped = if self.rng.chance(400) { acks.len().saturating_sub(40) } else { 0 };
        let (id, entry, time) = self.rng.pick(&acks[skipped..]);
        let is_by_entry = self.rng.chance(500);
        let at = if is_by_entry { entry.to_string() } else { rfc3339(time) };
        let checked = match self.restore(&era.url, name, &["--at", &at])? {
            Ok(state) if is_by_entry => ledger.check_entry(&state, id),
            Ok(state) => ledger.check_time(&state, time - CLOCK_TOLERANCE_MS, time + CLOCK_TOLERANCE_MS),
            Err(why) => {
                // A new archive begins with the state at the time of its first upload.
                let is_archived =
                    time < era.complete_until && !why.to_string().contains("its oldest state is");
                ensure!(!is_archived, "{name} at {at} is refused: {why}");
                self.report.refused_restores += 1;
                return Ok(());
            }
        };
        self.report.correct_restores += 1;
        checked.with_context(|| format!("{name} at {at} in {}", era.url))
    }

    /// The restored state, or why the restore was refused.
    fn restore(&self, url: &str, name: &str, flags: &[&str]) -> anyhow::Result<anyhow::Result<State>> {
        let out = self.dir.join("restored.db");
        let mut command = Command::new(&programs().quire);
        command.args(["restore", "--archive", url, "--db", name, "--force"]).args(flags).arg(&out);
        let done = command.envs(self.site.store.environment()).output_in_time()?;
        if !done.status.success() {
            return Ok(Err(anyhow::anyhow!("{}", String::from_utf8_lossy(&done.stderr))));
        }
        Ok(Ok(rows(&out, SELECT).iter().map(|id| id.parse()).collect::<Result<_, _>>()?))
    }
}
