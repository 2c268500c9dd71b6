//! Interrupted commits: the leader or the app's node is killed, paused or partitioned while apps are inside COMMIT. The
//! outcome that each app got is compared with the files of all nodes, with the log, and with `quire tx`. Partitions
//! need root and network namespaces; without them, the test reports that.
//!
//! The short form interrupts 20 commits, the long one (`QUIRE_OUTCOMES=long`, `QUIRE_LONG=1`) 500. `SEED` replays which
//! nodes fail, and how.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_node::cli::verify::verify;
use quire_raft::rng::{Rng, seed};
use quire_tests::admin::quire;
use quire_tests::crash::{App, Fixture, SCHEMA, have_app};
use quire_tests::{is_long, scaled_timeout};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::Instant;

/// The number of apps. Each has its own database, so that all can be inside COMMIT at once.
const APPS: u64 = 9;
const VERDICTS: [&str; 4] = ["ack", "busy", "refused", "unknown"];

/// The reported outcome of a transaction whose id the app learned.
struct ReportedOutcome {
    id: String,
    verdict: String,
    /// The app's error named the transaction's base, so "not in the log" is definite.
    is_certain: bool,
    lookup: Value,
}

struct Writer {
    app: App,
    database: String,
    /// The numbers of the commits that a fault interrupted.
    interrupted: BTreeSet<u64>,
    outcomes: BTreeMap<u64, ReportedOutcome>,
    /// How many of the app's output lines have been processed.
    seen: usize,
}

impl Writer {
    fn start(fixture: &Fixture, n: u64) -> Writer {
        let mut app = fixture.idle_app();
        let database = format!("outcome{n}");
        let file = fixture.test.node(1 + n % 3).database(&database);
        fixture.open_file(&mut app, &file, 20);
        for statement in SCHEMA.split(';') {
            app.rows(statement).unwrap();
        }
        let (interrupted, outcomes) = (BTreeSet::new(), BTreeMap::new());
        Writer { app, database, interrupted, outcomes, seen: 0 }
    }

    /// The transaction that was inside COMMIT at that time.
    fn inside(&self, at: Instant) -> Option<u64> {
        let heard = self.app.timed_lines(self.seen);
        let before = heard.iter().take_while(|(when, _)| *when <= at);
        let (word, n) = before.filter_map(|(_, line)| parse_line(line)).last()?;
        (word == "sent").then_some(n)
    }

    /// The verdict that the app reported for a transaction, if any yet.
    fn verdict(&self, n: u64) -> Option<String> {
        let mut lines = self.app.timed_lines(self.seen).into_iter().map(|(_, line)| line);
        lines.find(|line| parse_line(line).is_some_and(|(word, of)| of == n && VERDICTS.contains(&word)))
    }

    /// Looks up the transaction ids that the app has reported since the last call. A restarted node may not remember an
    /// outcome, so all nodes are queried.
    fn look_up(&mut self, nodes: &[String]) {
        let heard = self.app.timed_lines(self.seen);
        self.seen += heard.len();
        for (_, line) in heard {
            let Some((verdict @ ("refused" | "unknown"), n)) = parse_line(&line) else { continue };
            let after = |mark: &str| Some(line.split(mark).nth(1)?.split(' ').next()?.to_owned());
            let Some(id) = after("transaction ").filter(|_| !self.outcomes.contains_key(&n)) else {
                continue;
            };
            // SQLite's log lines are short, so the message may be wrapped before the number.
            let base = line.split("--base ").nth(1).and_then(|rest| {
                rest.split(' ').map(|word| word.trim_matches('`')).find(|word| word.parse::<u64>().is_ok())
            });
            let query = |http: &String| {
                let mut args = vec!["tx", &id, "--db", &self.database, "--http-addr", http];
                args.extend(base.iter().flat_map(|base| ["--base", *base]));
                args.push("--json");
                // The command fails if the node doesn't know the outcome.
                let output = quire(&args);
                serde_json::from_slice::<Value>(&output.stdout)
                    .unwrap_or_else(|_| panic!("{args:?}: {output:?}"))
            };
            let responses: Vec<_> = nodes.iter().map(query).collect();
            let lookup = responses
                .iter()
                .find(|lookup| lookup["outcome"] != "unknown")
                .unwrap_or(&responses[0])
                .clone();
            let (verdict, is_certain) = (verdict.to_owned(), base.is_some());
            self.outcomes.insert(n, ReportedOutcome { id, verdict, is_certain, lookup });
        }
    }
}

fn parse_line(line: &str) -> Option<(&str, u64)> {
    let mut words = line.split(' ');
    let word = words.next()?;
    (word == "sent" || VERDICTS.contains(&word)).then_some(())?;
    Some((word, words.next()?.parse().ok()?))
}

#[test]
fn interrupted_commits_have_their_reported_outcome() {
    if !have_app() {
        return;
    }
    let goal = if is_long("QUIRE_OUTCOMES") { 500 } else { 20 };
    // Retains the log for inspection at the end. The election timeout keeps the leader on a busy machine, but allows a
    // quick failover.
    let flags = ["--heartbeat-ms", "150", "--election-timeout-ms", "1500", "--log-retain-mib", "4096"];
    let mut fixture = Fixture::start_partitionable(&flags);
    let mut writers: Vec<_> = (0..APPS).map(|n| Writer::start(&fixture, n)).collect();
    writers.iter_mut().for_each(|writer| fixture.load(&mut writer.app));
    let mut rng = Rng::new(seed());
    let mut faults = BTreeMap::new();
    while writers.iter().map(|writer| writer.interrupted.len()).sum::<usize>() < goal {
        fixture.wait_acks(3 * APPS as usize);
        *faults.entry(fault(&mut fixture, &mut writers, &mut rng)).or_default() += 1;
        let nodes = addresses(&fixture);
        writers.iter_mut().for_each(|writer| writer.look_up(&nodes));
    }
    fixture.wait_acks(APPS as usize);
    for writer in &mut writers {
        writer.app.request("sql SELECT 1", &["loaded"]);
        writer.app.wait_for(&["done"]);
        println!("{}: slowest verdict {:.1} s", writer.database, writer.app.slowest());
    }
    let nodes = addresses(&fixture);
    writers.iter_mut().for_each(|writer| writer.look_up(&nodes));
    check_outcomes(&mut fixture, &writers, &faults);
}

/// The leader's address, then the others'.
fn addresses(fixture: &Fixture) -> Vec<String> {
    let leader = fixture.leader();
    let mut nodes: Vec<_> = fixture.test.cluster.nodes.iter().collect();
    nodes.sort_by_key(|node| node.id != leader);
    nodes.into_iter().map(|node| node.http.clone()).collect()
}

/// A fault that is injected into a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Killed,
    Paused,
    Partitioned,
}

/// Injects a fault while apps are inside COMMIT, heals it, and waits for the verdicts on the interrupted commits.
fn fault(fixture: &mut Fixture, writers: &mut [Writer], rng: &mut Rng) -> Fault {
    let leader = fixture.leader();
    let node = if rng.below(4) == 0 { fixture.followers()[rng.index(2)] } else { leader };
    let fault = match rng.below(6) {
        0..3 => Fault::Killed,
        3 => Fault::Paused,
        _ if fixture.can_cut() => Fault::Partitioned,
        _ => Fault::Killed,
    };
    // The sleep only randomizes the time of the fault.
    sleep(rng.millis(0, 30));
    let at = Instant::now();
    match fault {
        Fault::Killed => fixture.test.kill(node),
        Fault::Paused => fixture.test.node(node).signal(Signal::SIGSTOP).unwrap(),
        Fault::Partitioned => fixture.cut(node),
    }
    let mut inside = Vec::new();
    for (n, writer) in writers.iter().enumerate() {
        inside.extend(writer.inside(at).map(|number| (n, number)));
    }
    // Apps on the other two nodes continue, under a new leader if necessary.
    fixture.wait_acks(APPS as usize);
    match fault {
        Fault::Killed => fixture.restart(node),
        // It doesn't know that it was deposed.
        Fault::Paused => fixture.test.node(node).signal(Signal::SIGCONT).unwrap(),
        Fault::Partitioned => fixture.heal(),
    }
    fixture.wait_ready(node);
    for (n, number) in inside {
        let writer = &mut writers[n];
        let has_verdict = || writer.verdict(number).is_some();
        fixture.test.wait("a verdict on the interrupted commit", has_verdict);
        writer.interrupted.insert(number);
    }
    fault
}

/// The entries of a log by index, built from all its records. Truncated entries of a deposed leader are left out.
fn entries(records: &[u8]) -> BTreeMap<u64, String> {
    let mut log = BTreeMap::new();
    for line in String::from_utf8_lossy(records).lines() {
        let Ok(record) = serde_json::from_str::<Value>(line) else { continue };
        let Some(index) = record["index"].as_u64() else { continue };
        match record["kind"].as_str().unwrap() {
            "Base" => drop(log.split_off(&index)),
            "Blank" | "Command" | "Membership" => drop(log.insert(index, record["command"].to_string())),
            _ => {}
        }
    }
    log
}

/// Checks the reported outcomes against the files and the log.
fn check_outcomes(fixture: &mut Fixture, writers: &[Writer], faults: &BTreeMap<Fault, usize>) {
    for writer in writers {
        fixture.test.wait_applied(&writer.database);
    }
    let report = verify(&fixture.test.cluster.nodes[0].http, true, false, scaled_timeout()).unwrap();
    assert!(report.identical, "{:?}\n{}", report.faults, fixture.test.cluster.logs(30));
    let log = fixture.test.cluster.nodes[0].dir.join("raft");
    let log = entries(&quire(&["inspect", "log", log.to_str().unwrap(), "--json"]).stdout);
    let mut classes = BTreeMap::<String, usize>::new();
    let mut looked_up = 0;
    for writer in writers {
        let name = &writer.database;
        let files: Vec<_> =
            fixture.test.cluster.nodes.iter().map(|node| fixture.check_file(&node.database(name))).collect();
        assert!(files.iter().all(|found| *found == files[0]), "{name}: the nodes differ");
        let found = &files[0];
        let mut outcomes = BTreeMap::<u64, String>::new();
        for line in writer.app.lines() {
            if let Some((verdict, n)) = parse_line(&line).filter(|(word, _)| *word != "sent") {
                outcomes.insert(n, verdict.to_owned());
            }
        }
        for (n, verdict) in &outcomes {
            match verdict.as_str() {
                "ack" => assert!(found.contains(n), "{name}: {n} was acknowledged, and is lost"),
                "busy" | "refused" => assert!(!found.contains(n), "{name}: {n} was {verdict}, and is there"),
                _ => {}
            }
        }
        let unreported: Vec<_> = found.iter().filter(|n| !outcomes.contains_key(n)).collect();
        assert!(unreported.is_empty(), "{name} has {unreported:?}, for which no outcome was reported");
        for (n, ReportedOutcome { id, verdict, is_certain, lookup }) in &writer.outcomes {
            let (is_there, is_logged) =
                (found.contains(n), log.values().any(|entry| entry.contains(id.as_str())));
            let holds = match lookup["outcome"].as_str() {
                Some("committed") => is_there && is_logged && verdict == "unknown",
                Some("refused") => !is_there && is_logged,
                Some("not in the log") => !is_there && (!is_logged || !is_certain),
                // An unknown outcome is acceptable only if the app didn't get the base.
                _ => !is_there && !is_certain,
            };
            assert!(holds, "{name}: {n} was {verdict}; there {is_there}, in the log {is_logged}: {lookup}");
            looked_up += 1;
        }
        for n in &writer.interrupted {
            *classes.entry(outcomes[n].clone()).or_default() += 1;
        }
    }
    let commits: usize = classes.values().sum();
    println!("{commits} interrupted commits, nodes {faults:?}: {classes:?}; {looked_up} looked up");
}
