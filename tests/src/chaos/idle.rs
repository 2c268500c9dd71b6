//! A database that no client writes. In a busy database, the next commit exposes and repairs a stale replica before
//! it is read. This one gets a commit only as part of a fault, and is then read on every node before it gets another.
//!
//! Each transaction adds its number to the table `commits`. A linearizable read must have every number that was
//! acknowledged or read before it began, and none that was refused.

use super::clients::{self, App, Endpoint, HANG_TIMEOUT, Process};
use super::history::{Outcome, Rows};
use super::http_client;
use super::nodes::Nodes;
use super::run::Shared;
use super::workload::{self, FILLERS, Level, MAIN, Request};
use crate::{breakpoint, poll};
use anyhow::{Context as _, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_raft::rng::Rng;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::Write as _;
use std::sync::Mutex;
use std::sync::mpsc::RecvTimeoutError;
use std::thread::sleep;
use std::time::Duration;

/// Its name.
pub const IDLE: &str = "idle";
/// Lists its transactions.
pub const SELECT_COMMITS: &str = "SELECT id FROM commits ORDER BY id";
/// How long a fault waits for a commit that it needs, before it is skipped.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Its tables, statement by statement.
pub fn schema() -> Vec<Value> {
    let mut statements = workload::filler_schema();
    statements.push(json!(["CREATE TABLE commits(id INTEGER PRIMARY KEY)"]));
    statements.push(json!(["CREATE TABLE payload(id INTEGER PRIMARY KEY, body BLOB)"]));
    statements
}

/// What the database must contain.
#[derive(Debug, Default)]
pub struct Model(Mutex<Transactions>);

#[derive(Debug, Default)]
struct Transactions {
    last: u64,
    /// The node on which the last large transaction began.
    writer: Option<u64>,
    /// Acknowledged, or seen by a read.
    committed: BTreeSet<u64>,
    refused: BTreeSet<u64>,
}

impl Model {
    /// The next transaction, which also replaces a BLOB by one of this size, and its number.
    fn transaction(&self, bytes: u64) -> (u64, Request) {
        let mut transactions = self.0.lock().unwrap();
        transactions.last += 1;
        let statements = vec![
            json!(["INSERT INTO commits VALUES (?)", transactions.last]),
            json!(["REPLACE INTO payload VALUES (1, randomblob(?))", bytes]),
        ];
        (transactions.last, Request { database: IDLE, statements, reads: None })
    }

    fn record(&self, number: u64, outcome: &Outcome) {
        let mut transactions = self.0.lock().unwrap();
        match outcome {
            Outcome::Done(_) => transactions.committed.insert(number),
            Outcome::Refused(_) => transactions.refused.insert(number),
            Outcome::Unknown(_) => false,
        };
    }

    /// The node whose app has last written a large transaction.
    pub fn last_writer(&self) -> Option<u64> {
        self.0.lock().unwrap().writer
    }

    /// What a read that begins now must find.
    pub fn committed(&self) -> BTreeSet<u64> {
        self.0.lock().unwrap().committed.clone()
    }

    /// Checks what a read has found; `expected` is from before it began.
    pub fn check(&self, expected: &BTreeSet<u64>, found: &BTreeSet<u64>) -> anyhow::Result<()> {
        let mut transactions = self.0.lock().unwrap();
        let lost: Vec<_> = expected.difference(found).collect();
        ensure!(lost.is_empty(), "{IDLE} lacks the committed transactions {lost:?}");
        let refused: Vec<_> = found.intersection(&transactions.refused).collect();
        ensure!(refused.is_empty(), "{IDLE} has the refused transactions {refused:?}");
        transactions.committed.extend(found);
        Ok(())
    }
}

fn fresh_read(database: &'static str, statement: Value) -> Request {
    Request { database, statements: vec![statement], reads: Some(Level::Linearizable) }
}

/// The first column of the first statement.
fn numbers(results: &[Rows]) -> BTreeSet<u64> {
    results.first().into_iter().flatten().filter_map(|row| row.first()?.as_u64()).collect()
}

/// Reads on random nodes, also during faults, until the run ends. Returns the number of successful reads.
pub fn watch(shared: &Shared) -> u64 {
    let (mut rng, mut served) = (Rng::new(shared.seed), 0);
    let request = fresh_read(IDLE, json!([SELECT_COMMITS]));
    while !shared.should_stop() {
        sleep(Duration::from_millis(rng.below(200)));
        let Some(endpoint) = shared.endpoint(rng.index(shared.slots())) else { continue };
        let expected = shared.idle.committed();
        let checked = match http_client::run(&endpoint, &request, false) {
            Outcome::Done(results) => shared.idle.check(&expected, &numbers(&results)),
            outcome if outcome.shows_corruption() => Err(anyhow::anyhow!("{outcome:?}")),
            _ => continue,
        };
        if let Err(why) = checked {
            shared.report_violation(format!("a linearizable read on node {}: {why}", endpoint.id));
            break;
        }
        served += 1;
    }
    served
}

/// Commits a small transaction through one of the nodes that are up. Returns its number.
pub fn commit(shared: &Shared, nodes: &Nodes) -> anyhow::Result<u64> {
    let mut up = nodes.up().into_iter().cycle();
    let committed = poll(COMMIT_TIMEOUT, || {
        let id = up.next().context("no node is up")?;
        let (number, request) = shared.idle.transaction(1);
        let outcome = http_client::run(&nodes.endpoint(id)?, &request, false);
        shared.idle.record(number, &outcome);
        Ok(matches!(outcome, Outcome::Done(_)).then_some(number))
    });
    committed?.context("the other nodes commit nothing")
}

/// Whether a node's local replica has a transaction.
pub fn has_commit(endpoint: &Endpoint, number: u64) -> bool {
    let request = Request { reads: Some(Level::Local), ..fresh_read(IDLE, json!([SELECT_COMMITS])) };
    matches!(http_client::run(endpoint, &request, false), Outcome::Done(results) if numbers(&results).contains(&number))
}

/// An app that is killed on drop, so that it keeps no files open between faults.
#[derive(Debug)]
pub(super) struct ShortLivedApp {
    app: Option<App>,
    pid: Pid,
}

impl ShortLivedApp {
    pub(super) fn start(shared: &Shared, env: &[(String, String)]) -> anyhow::Result<ShortLivedApp> {
        let process = Process::default();
        let app = App::start(&shared.dir.join("app-idle.log"), &process, env)?;
        let pid = process.lock().unwrap().as_ref().context("no process")?.id();
        Ok(ShortLivedApp { app: Some(app), pid: Pid::from_raw(pid as i32) })
    }

    pub(super) fn send(&mut self, endpoint: &Endpoint, request: &Request) -> anyhow::Result<()> {
        let app = self.app.as_mut().context("the app has ended")?;
        Ok(writeln!(app.stdin, "{}", clients::encode_request(endpoint, request, false, 0))?)
    }

    /// Waits for the app's response; `None` on timeout.
    fn poll(&mut self, timeout: Duration) -> anyhow::Result<Option<Outcome>> {
        match self.app.as_ref().context("the app has ended")?.lines.recv_timeout(timeout) {
            Ok(line) => clients::parse_response(&line).map(Some),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => {
                let why = self.app.take().and_then(|app| app.end().err());
                bail!("an app of {IDLE} is gone: {}", why.map_or("SIGKILL".into(), |why| why.to_string()))
            }
        }
    }

    pub(super) fn outcome(&mut self) -> anyhow::Result<Outcome> {
        self.poll(HANG_TIMEOUT)?.with_context(|| format!("hang: an app of {IDLE} doesn't respond"))
    }
}

impl Drop for ShortLivedApp {
    fn drop(&mut self) {
        let _ = self.app.take().map(App::end);
    }
}

/// A large transaction whose app is stopped between two parts. Dropping it kills the app.
#[derive(Debug)]
pub struct LargeCommit {
    app: ShortLivedApp,
    number: u64,
}

impl LargeCommit {
    /// Returns when one to three parts are in the log.
    pub fn begin(shared: &Shared, nodes: &Nodes, id: u64, pick: u64) -> anyhow::Result<LargeCommit> {
        let env = breakpoint::environment(&format!("part.taken:{}", pick % 3 + 1))?;
        let mut app = ShortLivedApp::start(shared, &env)?;
        let (number, request) = shared.idle.transaction(5 * nodes.part_bytes());
        shared.idle.0.lock().unwrap().writer = Some(id);
        app.send(&nodes.endpoint(id)?, &request)?;
        let stopped = poll(HANG_TIMEOUT, || {
            if let Some(outcome) = app.poll(Duration::ZERO)? {
                shared.idle.record(number, &outcome);
                bail!("the transaction ended before the fault point: {outcome:?}");
            }
            Ok(breakpoint::is_stopped(app.pid).then_some(()))
        });
        if stopped?.is_none() {
            shared.report_violation(format!("hang: a large transaction on node {id}"));
        }
        Ok(LargeCommit { app, number })
    }

    /// Lets the app continue, and waits for the outcome.
    pub fn finish(mut self, shared: &Shared) -> anyhow::Result<Outcome> {
        kill(self.app.pid, Signal::SIGCONT)?;
        let outcome = self.app.outcome()?;
        shared.idle.record(self.number, &outcome);
        Ok(outcome)
    }

    /// Kills the app. Its transaction lacks the last part, so it must never take effect.
    pub fn abandon(self, shared: &Shared) {
        shared.idle.record(self.number, &Outcome::Refused("its app was killed".into()));
    }
}

/// The numbers in the first successful read. A node may refuse reads for a while, but must not serve a stale replica.
fn first_result(
    nodes: &mut Nodes,
    what: &str,
    mut read: impl FnMut() -> anyhow::Result<Outcome>,
) -> anyhow::Result<BTreeSet<u64>> {
    let mut last = Err(anyhow::anyhow!("no attempt"));
    let served = nodes.wait_until(what, |_| {
        last = read();
        !matches!(&last, Ok(outcome @ (Outcome::Refused(_) | Outcome::Unknown(_))) if !outcome.shows_corruption())
    });
    match last? {
        Outcome::Done(results) => Ok(numbers(&results)),
        outcome => {
            Err(served.err().unwrap_or_else(|| anyhow::anyhow!("{what}")).context(format!("{outcome:?}")))
        }
    }
}

/// Checks every node's replica through an app and over HTTP, without writing. All faults must have ended.
pub fn check(shared: &Shared, nodes: &mut Nodes) -> anyhow::Result<()> {
    let request = fresh_read(IDLE, json!([SELECT_COMMITS]));
    let mut app = ShortLivedApp::start(shared, &[])?;
    for id in nodes.cluster.ids() {
        let (endpoint, expected) = (nodes.endpoint(id)?, shared.idle.committed());
        let what = format!("a read of {IDLE} on node {id}");
        let over_http = first_result(nodes, &what, || Ok(http_client::run(&endpoint, &request, false)))?;
        let by_app =
            first_result(nodes, &what, || app.send(&endpoint, &request).and_then(|()| app.outcome()))?;
        for found in [over_http, by_app] {
            shared.idle.check(&expected, &found).with_context(|| format!("node {id}"))?;
        }
    }
    let mut statuses: Vec<Value> = Vec::new();
    let agreed =
        nodes.wait_until(&format!("all replicas of {IDLE} to agree, without unfinished parts"), |nodes| {
            statuses = nodes.cluster.nodes.iter().map(|node| node.database_status(IDLE)).collect();
            statuses.iter().all(|status| {
                let is_same = ["index", "checksum"].iter().all(|key| status[key] == statuses[0][key]);
                is_same && status["unfinished_parts"] == 0 && status["fenced"].is_null()
            })
        });
    agreed.with_context(|| Value::from(statuses).to_string())
}

/// Checks that no corrupt page and no offline change was committed. Both hit the filler, which no client writes.
pub fn check_filler(nodes: &mut Nodes) -> anyhow::Result<()> {
    for id in nodes.cluster.ids() {
        for database in [IDLE, MAIN] {
            let count = json!(["SELECT count(*) FROM filler WHERE body = ?", workload::filler()]);
            let (endpoint, request) = (nodes.endpoint(id)?, fresh_read(database, count));
            let what = format!("a read of the filler of {database} on node {id}");
            let intact = first_result(nodes, &what, || Ok(http_client::run(&endpoint, &request, false)))?;
            ensure!(intact.first() == Some(&FILLERS), "{what}: {intact:?} of {FILLERS} rows are intact");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_has_what_is_committed_and_nothing_that_is_refused() {
        let model = Model::default();
        model.record(1, &Outcome::Done(Vec::new()));
        model.record(2, &Outcome::Refused(String::new()));
        model.record(3, &Outcome::Unknown(String::new()));
        let passes =
            |found: &[u64]| model.check(&model.committed(), &found.iter().copied().collect()).is_ok();
        assert!(!passes(&[]) && !passes(&[1, 2]));
        assert!(passes(&[1]) && passes(&[1, 3]));
        assert!(!passes(&[1]), "what a read has seen stays");
    }
}
