//! Chaos that loses disks: of one member, of all, and of a lone node. It also runs `quire recover`, and adds members
//! without the archive's flag. The archive is on an S3 server that fails at times.
//!
//! Commits may be lost here, so the clients' record is a [`ledger`], and the promises are those of the archive:
//!
//! - A restored cluster has all commits before any `complete_until` that a node has reported.
//! - No node reports a healthy archive while that lacks an old commit.
//! - A restore by entry or time is correct, or refused. It isn't refused for a time before `complete_until`.

pub mod ledger;
mod site;

use super::run::{Config, run_on_own_thread};
use super::store::Store;
use crate::cluster::create;
use crate::hosts::rows;
use crate::http::{post, request};
use crate::{programs, wait};
use anyhow::{Context as _, ensure};
use ledger::{Insert, Ledger, State};
use quire_node::{now, rfc3339};
use quire_raft::rng::Rng;
use serde_json::{Value, json};
use site::Site;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

const DATABASES: [&str; 2] = ["main", "shop"];
const SELECT: &str = "SELECT id FROM t";
/// How long a commit may be missing from an archive that is reported as healthy. A node allows 63 s for the commits
/// that it saw last, and only then checks later ones.
const MAX_UNREPORTED_LAG_MS: u64 = 2 * 63_000 + 10_000;
/// How far a commit's time may be from the client's clock, in milliseconds.
const CLOCK_TOLERANCE_MS: u64 = 600;

/// What happens in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A member loses its disk, and a new one without flags replaces it.
    WipeOne,
    /// All nodes lose their disks, and as many new ones start.
    WipeAll,
    /// The same for a lone node.
    WipeLone,
    /// Two of three nodes are lost, and the third one, which may lag, is recovered.
    Recover,
    /// A lone node gets two members without flags.
    Grow,
    /// The leader is killed, and starts again.
    Restart,
}

/// Each run begins with these.
const FIRST: [Fault; 5] = [Fault::WipeOne, Fault::WipeAll, Fault::Recover, Fault::WipeLone, Fault::Grow];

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

/// Sets a flag when it is dropped, also by a panic.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

impl Clients {
    fn connect(&self, site: &Site<'_>) {
        *self.addresses.lock().unwrap() =
            site.test.cluster.nodes.iter().map(|node| node.http.clone()).collect();
    }

    /// Runs a writer for each database and a monitor, for as long as `work` takes.
    fn run_during<T>(&self, seed: u64, work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        self.stop.store(false, Relaxed);
        std::thread::scope(|scope| {
            let stop = SetOnDrop(&self.stop);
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
        let path = format!("/db/execute?db={}&transaction&raft_index&timeout=8s", DATABASES[database]);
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
    report: Report,
}

/// Runs rounds of faults, at least one of each kind that loses a disk. Then restores one point in time for every two
/// seconds of the duration.
pub fn run(config: &Config) -> anyhow::Result<Report> {
    run_on_own_thread("chaos with lost disks", config, |config| {
        let dir = tempfile::Builder::new().prefix("quire-wipes-").tempdir()?;
        let (store, clients) = (Store::server(None)?, Clients::default());
        let site = Site::start(&store, store.url(), 3, false);
        site.wait_ready()?;
        let tables = json!(["CREATE TABLE t(id)", "CREATE TABLE filler(n INTEGER PRIMARY KEY, body)"]);
        DATABASES.iter().try_for_each(|name| create(&site.test.cluster, name, &tables))?;
        clients.era.lock().unwrap().url.clone_from(&site.url);
        let (rng, report) = (Rng::new(config.seed), Report::default());
        let mut run = Run { site, clients: &clients, dir: dir.path(), rng, eras: Vec::new(), report };
        run.run_rounds(config.duration).with_context(|| run.site.test.cluster.logs(25))?;
        Ok(Report { healthy_reports: clients.healthy_reports.load(Relaxed), ..run.report })
    })
}

impl Run<'_> {
    fn run_rounds(&mut self, duration: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        for round in 0.. {
            let fault = match FIRST.get(round) {
                Some(fault) => *fault,
                None if began.elapsed() >= duration => break,
                None if self.site.test.cluster.nodes.len() == 1 => {
                    self.rng.pick(&[Fault::WipeLone, Fault::Grow, Fault::Restart])
                }
                None => self.rng.pick(&[Fault::WipeOne, Fault::WipeAll, Fault::Recover, Fault::Restart]),
            };
            let store_fault = self.rng.chance(400).then(|| self.rng.number());
            // Otherwise the new nodes wait a minute for the previous writer.
            let takes_over = round < FIRST.len() || self.rng.chance(850);
            println!(
                "{:7.1?} {fault:?}, store fails: {}, takeover: {takes_over}",
                began.elapsed(),
                store_fault.is_some()
            );
            *self.report.faults.entry(fault).or_default() += 1;
            self.report.store_failures += u64::from(store_fault.is_some());
            self.check_archive()?;
            self.round(fault, store_fault, takes_over)
                .with_context(|| format!("round {round}, {fault:?}"))?;
        }
        self.check_archive()?;
        self.begin_era(false)?;
        (0..(duration.as_secs() / 2).max(20)).try_for_each(|_| self.restore_point_in_time())
    }

    fn round(&mut self, fault: Fault, store_fault: Option<u64>, takes_over: bool) -> anyhow::Result<()> {
        let (clients, store, ids) = (self.clients, self.site.store, self.site.test.cluster.ids());
        let (victim, lags, delay) = (self.rng.pick(&ids), self.rng.chance(500), self.rng.millis(0, 2500));
        let site = &mut self.site;
        clients.run_during(self.rng.number(), || {
            store_fault.into_iter().try_for_each(|pick| store.fail(pick))?;
            if fault == Fault::Recover && lags {
                site.test.kill(victim);
            }
            clients.wait_commits()?;
            sleep(delay);
            match fault {
                Fault::WipeOne => site.remove_member(victim).and_then(|()| site.add_member())?,
                Fault::Grow => site.add_member().and_then(|()| site.add_member())?,
                Fault::Restart => {
                    let leader = site.test.leader();
                    site.test.kill(leader);
                    site.test.start_node(leader);
                }
                Fault::WipeAll | Fault::WipeLone | Fault::Recover => site.kill_all(),
            }
            Ok(())
        })?;
        match fault {
            Fault::WipeAll | Fault::WipeLone => {
                *site = Site::start(store, site.url.clone(), ids.len() as u64, takes_over)
            }
            Fault::Recover => site.recover(victim),
            _ => {}
        }
        if store_fault.is_some() {
            // The nodes start while the store fails.
            sleep(delay);
            store.heal()?;
        }
        site.wait_ready()?;
        match fault {
            Fault::WipeAll | Fault::WipeLone | Fault::Recover => self.begin_era(fault == Fault::Recover),
            _ => Ok(()),
        }
    }

    /// Checks the cluster's state against the era that has ended, and begins the next one with it.
    fn begin_era(&mut self, is_recovered: bool) -> anyhow::Result<()> {
        let ended = Era { is_recovered, ..std::mem::take(&mut *self.clients.era.lock().unwrap()) };
        let (mut next, mut has_lost_archived) = (Era::default(), false);
        for ((name, before), after) in DATABASES.iter().zip(&ended.ledgers).zip(&mut next.ledgers) {
            after.base = self.read(name)?;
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
                self.site.command(&["config", "set", "archive", &self.site.url])?;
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
            let archive = self.site.test.cluster.nodes[0].store()["archive"].take();
            is_refused =
                archive["error"].as_str().is_some_and(|why| why.contains("that this cluster has lost"));
            is_refused || archive["complete_until"].as_u64() > Some(since)
        })?;
        Ok(is_refused)
    }

    fn read(&self, name: &str) -> anyhow::Result<State> {
        let leader = &self.site.test.node(self.site.test.leader()).http;
        let response =
            post(leader, &format!("/db/query?db={name}&level=linearizable"), &json!([SELECT]).to_string());
        ensure!(response.is_done(), "{name}: {response:?}");
        let values = response.json()["results"][0]["values"].take();
        Ok(values.as_array().into_iter().flatten().filter_map(|row| row[0].as_u64()).collect())
    }

    /// Waits until every node reports new commits as archived, and checks that by restores.
    fn check_archive(&mut self) -> anyhow::Result<()> {
        let (clients, nodes) = (self.clients, &self.site.test.cluster.nodes);
        clients.connect(&self.site);
        let since = clients.run_during(self.rng.number(), || {
            clients.wait_commits()?;
            let since = now();
            let is_complete = |archive: &Value| {
                archive["error"].is_null() && archive["complete_until"].as_u64() > Some(since)
            };
            wait("all nodes to report the archive", || {
                nodes.iter().all(|node| is_complete(&node.store()["archive"]))
            })?;
            Ok(since)
        })?;
        let mut era = clients.era.lock().unwrap();
        era.complete_until = era.complete_until.max(since);
        for (name, ledger) in DATABASES.iter().zip(&era.ledgers) {
            let state = self.restore(&era.url, name, &[])??;
            ledger
                .check_time(&state, era.complete_until, u64::MAX)
                .with_context(|| format!("the newest {name}"))?;
            self.report.correct_restores += 1;
        }
        let list = self.site.command(&["restore", "--from", &era.url, "--list", "--json"])?;
        let databases = serde_json::from_str::<Value>(&list)?["archive"].take();
        ensure!((0..DATABASES.len()).all(|at| databases[at]["gaps"] == json!([])), "{list}");
        self.site.command(&["verify", "--archive"]).map(drop)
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
        command.args(["restore", "--from", url, "--db", name, "--force"]).args(flags).arg(&out);
        let done = command.envs(self.site.store.environment()).output()?;
        if !done.status.success() {
            return Ok(Err(anyhow::anyhow!("{}", String::from_utf8_lossy(&done.stderr))));
        }
        Ok(Ok(rows(&out, SELECT).iter().map(|id| id.parse()).collect::<Result<_, _>>()?))
    }
}
