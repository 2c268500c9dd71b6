//! Two nodes and a bucket: each state that their operator can meet, and what the status says about it. `chaos` has random
//! faults and measures the pauses.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::encryption::new_key;
use quire_node_archive::key::KEY_VARIABLE;
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::archive::location;
use quire_tests::chaos::disk::{self, Disk};
use quire_tests::chaos::links::Link;
use quire_tests::chaos::net::Network;
use quire_tests::chaos::store::{Store, set_faults};
use quire_tests::cluster::{Members as _, NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::hosts::skip;
use quire_tests::http::{get, request};
use quire_tests::receiver::Receiver;
use quire_tests::standby::Standby;
use quire_tests::{programs, scaled_timeout};
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::Duration;

const READY: &str = "all 2 nodes are healthy; writes work; tolerates 1 failure";
const ONE_COPY: &str = "runs alone: commits have one copy and the archive";
const NO_ARCHIVE: &str = "commits have one copy and no archive";
const REGISTERED: &str = "the pair is registered in the witness";
const FAULT_POINTS: [&str; 3] = ["witness.won", "witness.fenced", "witness.appended"];
/// With this timeout, a busy machine causes no takeover.
const CALM: &str = "--heartbeat-ms 400 --election-timeout-ms 2000";

/// The nodes m1 and m2, with an archive.
struct Pair {
    test: TestCluster,
    store: Rc<Store>,
    flags: String,
    /// The number of acknowledged rows.
    written: u64,
}

impl Pair {
    fn on(store: Rc<Store>, flags: &[&str]) -> Pair {
        let flags = format!("--archive {} {}", store.url(), flags.join(" "));
        let mut pair = Pair { test: TestCluster::prepare(0, &[]), store, flags, written: 0 };
        pair.add("m1");
        pair.add("m2");
        pair
    }

    fn prepare(flags: &[&str]) -> Pair {
        Pair::on(Store::server(None).unwrap().into(), flags)
    }

    /// Starts both with a witness, and waits until that is ready.
    fn start(flags: &[&str]) -> Pair {
        let mut pair = Pair::prepare(&[flags, &["--witness"]].concat());
        pair.test.cluster.start().unwrap();
        pair.write(1);
        pair.wait_ready(1);
        pair
    }

    /// Starts both on a network that the test controls, unless this machine can't make one.
    fn on_network(flags: &[&str]) -> Option<(Network, Pair)> {
        let network = Network::start(1);
        let mut network =
            network.map_err(|why| skip(&format!("links, which need root and /dev/net/tun: {why}"))).ok()?;
        let mut pair = Pair::on(Store::server(Some(&mut network)).unwrap().into(), flags);
        pair.test.cluster.nodes.iter_mut().for_each(|node| network.attach(node).unwrap());
        Network::start_all(Some(&network), &mut pair.test.cluster).unwrap();
        pair.write(1);
        Some((network, pair))
    }

    /// A pair whose m2 has taken over and archived a commit. Both nodes are down.
    fn after_takeover() -> Pair {
        let mut pair = Pair::start(&[CALM]);
        pair.test.kill(1);
        pair.write(2);
        pair.wait_archived(2);
        pair.test.kill(2);
        pair
    }

    fn add(&mut self, name: &str) -> u64 {
        let id = self.test.cluster.add().unwrap();
        let node = self.test.node_mut(id);
        node.set_flags(&[&self.flags, "--node-name", name]);
        node.env = self.store.environment();
        id
    }

    /// Sets the archive and its keys for a node's next start.
    fn set_archive(&mut self, id: u64, url: &str, keys: &str) {
        let node = self.test.node_mut(id);
        node.set_flags(&[CALM, &format!("--node-name m{id} --witness --archive {url}")]);
        node.env = self.store.environment();
        node.env.push((KEY_VARIABLE.into(), keys.into()));
    }

    fn set_faults(&self, faults: &Value) {
        let Store::Server(address, _) = &*self.store else { panic!("not a server") };
        set_faults(address, faults).unwrap();
    }

    /// What a command prints, whether or not it succeeds.
    fn command(&self, id: u64, command: &str) -> String {
        let output =
            quire(&Vec::from_iter(command.split(' ').chain(["--http-addr", &self.test.node(id).http])));
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    /// Waits until a node's summary has all these texts, and returns that verdict.
    #[track_caller]
    fn wait_summary(&self, id: u64, texts: &[&str]) -> Value {
        let mut verdict = Value::Null;
        let waited = self.test.cluster.wait("a summary", 2 * scaled_timeout(), |_| {
            let list = self.test.node(id).client().get("/nodes?nonvoters&ver=2&details");
            verdict = list.unwrap_or_default()["verdict"].take();
            verdict["summary"].as_str().is_some_and(|summary| texts.iter().all(|text| summary.contains(text)))
        });
        if let Err(error) = waited {
            panic!("node {id} doesn't say {texts:?}: {verdict:#}\n{error}");
        }
        println!("node {id}: {}", verdict["summary"]);
        verdict
    }

    #[track_caller]
    fn wait_ready(&self, id: u64) {
        assert_eq!(self.wait_summary(id, &[READY])["failures_tolerated"], 1);
        self.test.wait_names_stored();
    }

    fn wait_archived(&self, id: u64) {
        let node = self.test.node(id);
        let index = node.database_status("main")["index"].as_u64();
        self.test.wait("the upload", || node.store()["archive"]["index"].as_u64() >= index);
    }

    fn metric(&self, id: u64) -> Option<u8> {
        let metrics = get(&self.test.node(id).http, "/metrics").body;
        metrics.lines().find_map(|line| line.strip_prefix("quire_witness_ready ")?.parse().ok())
    }

    fn try_write(&self, id: u64) -> bool {
        let insert = format!("REPLACE INTO t VALUES ({}, random())", self.written + 1);
        let body = json!(["CREATE TABLE IF NOT EXISTS t(n INTEGER PRIMARY KEY, x)", insert]).to_string();
        let response =
            request(&self.test.node(id).http, "POST", "/db/execute?transaction", &[], body.as_bytes());
        response.is_ok_and(|response| response.is_done())
    }

    /// Commits a row as soon as that is possible, and checks that no earlier one is lost.
    fn write(&mut self, id: u64) {
        self.test.wait("a commit", || self.try_write(id));
        self.written += 1;
        let count = || self.test.node(id).client().get("/db/query?q=SELECT+count(*)+FROM+t");
        self.test
            .wait("all rows", || count().is_ok_and(|it| it["results"][0]["values"][0][0] == self.written));
    }

    /// Starts a node as after a reboot: with another lock file, it doesn't recognize itself as the archive's writer.
    fn boot(&mut self, id: u64) {
        std::fs::rename(self.test.node(id).dir.join("lock"), self.test.dir.path().join("old-lock")).unwrap();
        self.test.start_node(id);
    }

    /// Starts a node again, and checks that the pair is whole.
    #[track_caller]
    fn rejoin(&mut self, id: u64) {
        self.test.start_node(id);
        self.assert_whole(id);
    }

    #[track_caller]
    fn assert_whole(&mut self, id: u64) {
        self.write(id);
        self.wait_ready(id);
        self.test.assert_identical("main", &["SELECT * FROM t"]);
    }

    fn app(&self, id: u64) -> Standby {
        Standby::with_flags(&programs().quire, self.test.node(id), &["--single=shop"], &["sleep", "1000"])
    }

    /// Starts an app on one node, and its standby on the other.
    fn apps(&self, active: u64) -> [Standby; 2] {
        let first = self.app(active);
        self.wait_app(&first);
        let standby = self.app(3 - active);
        self.test.wait("the standby", || {
            serde_json::from_str(&self.command(1, "status --json"))
                .is_ok_and(|it: Value| it["apps"][0]["ready"][0].is_string())
        });
        self.wait_ready(1);
        [first, standby]
    }

    fn wait_app(&self, command: &Standby) {
        self.test.wait("the app", || runs_app(command));
    }

    /// Starts m2, which must stop by itself, also at its next start.
    fn assert_replaced(&mut self, evidence: &str) {
        for _ in 0..2 {
            let before = self.test.node(2).log().len();
            self.test.start_node(2);
            assert!(!self.test.wait_exit(2).success());
            let log = &self.test.node(2).log()[before..];
            assert!(
                log.contains(evidence) && log.contains("manual pair a-replaced-machine-returns"),
                "{log}"
            );
        }
    }
}

fn runs_app(command: &Standby) -> bool {
    let name = |pid| std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    command.app().into_iter().any(|pid| name(pid) == "sleep\n")
}

#[test]
fn either_node_of_a_pair_continues_alone_with_all_commits() {
    let mut pair = Pair::start(&[CALM]);
    assert_eq!(pair.metric(2), Some(1));
    // First the leader fails, and then the follower.
    for _ in 0..2 {
        pair.test.kill(1);
        pair.write(2);
        let verdict = pair.wait_summary(2, &["node m2 runs alone", ONE_COPY, "writes work", "Start m1"]);
        assert_eq!((&verdict["level"], &verdict["failures_tolerated"]), (&json!("degraded"), &json!(0)));
        assert_eq!(pair.metric(2), Some(0));
        assert_eq!(pair.test.node(2).store()["witness"]["state"], "alone");
        pair.rejoin(1);
    }
    for node in &pair.test.cluster.nodes {
        let entries = quire(&["inspect", "log", node.dir.join("raft").to_str().unwrap()]).stdout;
        let shown = ["status --json", "events"].map(|command| pair.command(node.id, command)).concat();
        let shown = shown + &node.log() + str::from_utf8(&entries).unwrap();
        assert!(!shown.contains(&u64::MAX.to_string()), "the dummy leader is shown: {shown}");
    }
}

#[test]
fn the_app_moves_and_the_operator_is_told_of_one_copy() {
    let receiver = Receiver::start(|_| Some(200));
    let mut pair = Pair::start(&[CALM, "--notify", &receiver.url]);
    let [active, standby] = pair.apps(1);
    let banner = standby.stderr_text();
    assert!(banner.contains("2 nodes and a witness") && !banner.contains("tolerate no"), "{banner}");
    pair.test.kill(1);
    drop(active);
    pair.wait_app(&standby);
    let is_told = |pair: &Pair, text| {
        pair.test.wait("the event", || pair.command(2, "events").contains(text));
        pair.test
            .wait("the message", || receiver.requests().iter().any(|it| it.body.to_string().contains(text)));
    };
    is_told(&pair, ONE_COPY);
    pair.set_faults(&json!({ "refuse": 1 }));
    pair.write(2);
    pair.wait_summary(2, &["runs alone", NO_ARCHIVE]);
    is_told(&pair, NO_ARCHIVE);
}

#[test]
fn one_side_of_a_cut_link_continues_and_runs_the_app() {
    let Some((network, mut pair)) = Pair::on_network(&[QUICK_ELECTIONS, "--witness"]) else { return };
    let mut apps = pair.apps(pair.test.followers()[0]);
    for (from, to) in [(1, 2), (2, 1)] {
        network.links().set(from, to, Link { cut: true, ..Link::default() });
    }
    // The app's node has a head start, which a busy machine may cost it.
    let has_won = |app: &Standby| pair.test.node(app.node).store()["witness"]["state"] == "alone";
    pair.test.wait("a takeover", || apps.iter().any(has_won));
    apps.sort_by_key(has_won);
    let [loser, winner] = &apps;
    pair.write(winner.node);
    pair.wait_summary(loser.node, &[&format!("node m{} may have later commits", winner.node), "the network"]);
    assert!(!pair.try_write(loser.node));
    pair.wait_app(winner);
    assert!(!runs_app(loser));
    network.links().heal();
    pair.assert_whole(loser.node);
}

#[test]
fn a_pair_forms_again_at_the_longest_supported_distance() {
    let Some((network, mut pair)) = Pair::on_network(&[QUICK_ELECTIONS, "--witness"]) else { return };
    pair.wait_ready(1);
    pair.test.kill(2);
    pair.write(1);
    for (from, to) in [(1, 2), (2, 1)] {
        network.links().set(from, to, Link { delay: Duration::from_millis(250), ..Link::default() });
    }
    Network::start_node(Some(&network), &mut pair.test.cluster, 2).unwrap();
    pair.assert_whole(2);
}

#[test]
fn after_a_power_cut_one_node_counts_down_and_takes_over() {
    let mut pair = Pair::start(&[CALM]);
    let apps = pair.apps(1);
    pair.test.kill(1);
    pair.test.kill(2);
    drop(apps);
    pair.boot(2);
    let verdict = pair.wait_summary(2, &["this node may take over in ", "writes fail. Start m1"]).to_string();
    assert!(verdict.contains("app shop is down") && !verdict.contains("quire app remove"), "{verdict}");
    let app = pair.app(2);
    pair.write(2);
    pair.wait_app(&app);
    pair.wait_summary(2, &[ONE_COPY]);
    pair.test.start_node(1);
    pair.write(1);
    let _standby = pair.app(1);
    pair.assert_whole(1);
}

#[test]
fn a_node_at_a_new_address_does_not_take_over() {
    let mut pair = Pair::start(&[CALM]);
    pair.test.kill(1);
    pair.test.kill(2);
    pair.test.cluster.readdress(2).unwrap();
    pair.test.start_node(2);
    pair.wait_summary(2, &["no takeover", "is checking its addresses", "Start m1"]);
    assert!(!pair.try_write(2));
    pair.rejoin(1);
}

/// A rolling restart stops the next node once this one is ready, and that must not be the only voter.
#[test]
fn a_returned_node_is_ready_only_with_its_vote() {
    let mut pair = Pair::start(&[CALM]);
    pair.test.stop(2);
    pair.write(1);
    pair.test.start_node(2);
    let readyz = || request(&pair.test.node(2).http, "GET", "/readyz", &[], b"");
    pair.test.wait("the returned node", || readyz().is_ok_and(|response| response.status == 200));
    pair.test.stop(1);
    pair.write(2);
}

#[test]
fn the_loser_waits_for_the_winner() {
    let mut pair = Pair::after_takeover();
    pair.test.start_node(1);
    pair.wait_summary(1, &["node m2 may have later commits", "Start m2", "restore from the archive"]);
    assert!(!pair.try_write(1));
    pair.rejoin(2);
}

#[test]
fn a_clean_stop_needs_no_store_and_the_lender_waits() {
    let mut pair = Pair::start(&[CALM]);
    pair.set_faults(&json!({ "refuse": 1 }));
    pair.test.stop(2);
    pair.write(1);
    pair.store.heal().unwrap();
    pair.wait_summary(1, &[ONE_COPY, "Start m2"]);
    pair.test.stop(1);
    pair.test.start_node(2);
    pair.wait_summary(2, &["node m1 may have later commits", "Start m1"]);
    assert!(!pair.try_write(2));
    pair.rejoin(1);
}

#[test]
fn an_outage_of_the_store_prevents_only_the_failover() {
    let mut pair = Pair::start(&[CALM]);
    pair.set_faults(&json!({ "refuse": 1 }));
    pair.write(1);
    assert_eq!(pair.wait_summary(1, &["writes work; tolerates no failure"])["level"], "degraded");
    pair.test.kill(1);
    pair.wait_summary(2, &["no takeover yet", "Start m1"]);
    assert!(!pair.try_write(2));
    pair.store.heal().unwrap();
    pair.write(2);
}

#[test]
fn a_follower_with_a_slow_disk_is_reported_and_keeps_its_vote() {
    slow_down(2);
}

#[test]
fn a_leader_with_a_slow_disk_is_reported() {
    slow_down(1);
}

fn slow_down(id: u64) {
    let mut pair = Pair::prepare(&[CALM, "--witness --leader 1"]);
    let dir = pair.test.dir.path().to_owned();
    let disk = Disk::create(dir.join("control")).unwrap();
    let environment = disk.environment(&disk::build(&dir).unwrap(), &pair.test.node(id).dir);
    pair.test.node_mut(id).env.extend(environment);
    pair.test.cluster.start().unwrap();
    pair.assert_whole(1);
    disk.set_latency(Duration::from_millis(700), Duration::ZERO).unwrap();
    let says = |text: &str| pair.try_write(1) && pair.command(1, "status").contains(text);
    pair.test.wait("the finding", || says(&format!("node m{id}: every commit waits")));
    pair.test.wait_voters(&[1, 2]);
    disk.set_latency(Duration::ZERO, Duration::ZERO).unwrap();
    pair.test.wait("its end", || says(READY));
}

#[test]
fn the_winner_restarts_alone_without_the_store() {
    let mut pair = Pair::after_takeover();
    pair.set_faults(&json!({ "refuse": 1 }));
    pair.boot(2);
    pair.write(2);
    let app = pair.app(2);
    pair.wait_app(&app);
    pair.wait_summary(2, &["runs alone", NO_ARCHIVE, "Start m1"]);
    pair.store.heal().unwrap();
    pair.wait_summary(2, &[ONE_COPY]);
    pair.wait_archived(2);
}

#[test]
fn a_replacement_needs_a_removal_only_under_another_name() {
    let mut pair = Pair::start(&[CALM]);
    for (old, name) in [(2, "m2"), (3, "other")] {
        pair.test.cluster.forget(old).unwrap();
        pair.write(1);
        let new = pair.add(name);
        pair.test.start_node(new);
        pair.test.wait_voters(&[1, new]);
        if name == "other" {
            pair.wait_summary(1, &["tolerates no failure", "`quire remove m2`"]);
            quire_json(&["remove", "m2", "--http-addr", &pair.test.node(1).http]);
        }
        pair.assert_whole(new);
    }
    pair.test.kill(1);
    pair.write(4);
}

/// The survivor must register the new pair itself, because it needs that registration to take over.
#[test]
fn the_survivor_outlives_a_returned_peer_that_cannot_use_the_store() {
    let mut pair = Pair::start(&[CALM]);
    pair.test.kill(2);
    pair.write(1);
    pair.test.node_mut(2).env.push(("AWS_SECRET_ACCESS_KEY".into(), "wrong".into()));
    pair.test.start_node(2);
    pair.test.wait_voters(&[1, 2]);
    pair.test.wait("the registration", || pair.test.node(1).log().matches(REGISTERED).count() > 1);
    assert_eq!(pair.wait_summary(1, &["writes work; tolerates no failure"])["level"], "degraded");
    pair.test.kill(2);
    pair.write(1);
}

/// If the replacement became the leader, the survivor couldn't take over from it.
#[test]
fn a_replacement_on_another_bucket_gets_no_vote() {
    let (mut pair, other) = (Pair::start(&[CALM]), Store::server(None).unwrap());
    pair.test.cluster.forget(2).unwrap();
    pair.write(1);
    pair.wait_archived(1);
    let new = pair.add("m2");
    pair.test.node_mut(new).env = other.environment();
    pair.test.start_node(new);
    pair.test.wait("the refusal", || pair.test.node(new).log().contains("gets no vote yet"));
    pair.test.wait("the finding", || pair.command(1, "status").contains("lacks this cluster's manifest"));
    pair.wait_summary(1, &[ONE_COPY]);
    pair.test.kill(new);
    pair.test.node_mut(new).env = pair.store.environment();
    pair.rejoin(new);
}

#[test]
fn a_former_winner_stops_after_a_restore_and_can_be_kept() {
    let mut old = Pair::after_takeover();
    // The setting comes from the archive.
    let mut new = Pair::on(old.store.clone(), &[CALM, "--archive-takeover"]);
    new.written = old.written;
    new.test.cluster.start().unwrap();
    new.assert_whole(1);
    old.assert_replaced("has taken the archive over");

    drop(new);
    std::fs::remove_file(old.test.node(2).dir.join("raft/diverged")).unwrap();
    let kept = location("s3://bucket/kept");
    old.test.node_mut(2).set_flags(&[CALM, "--node-name m2 --witness --archive", &kept]);
    old.test.start_node(2);
    old.write(2);
    old.wait_summary(2, &[ONE_COPY]);
    old.wait_archived(2);
}

/// Two nodes must never both lead alone and acknowledge commits.
#[test]
fn an_old_copy_of_a_sole_voter_stops_after_its_peer_has_taken_over() {
    let mut pair = Pair::after_takeover();
    let dir = pair.test.node(2).dir.clone();
    let copy = dir.with_extension("copy");
    assert!(std::process::Command::new("cp").arg("-a").args([&dir, &copy]).status().unwrap().success());
    pair.test.start_node(2);
    pair.rejoin(1);
    pair.test.kill(2);
    pair.write(1);
    pair.wait_archived(1);
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&copy, &dir).unwrap();
    pair.assert_replaced("this disk was rolled back");
    pair.write(1);
}

#[test]
fn a_node_from_before_a_restore_does_not_take_over() {
    let mut old = Pair::start(&[CALM]);
    old.wait_archived(1);
    old.test.kill(1);
    old.test.kill(2);
    let mut new = Pair::on(old.store.clone(), &[CALM, "--archive-takeover"]);
    new.written = old.written;
    new.test.start_node(1);
    new.write(1);
    old.test.start_node(2);
    old.wait_summary(2, &["the archive has another history"]);
    assert!(!old.try_write(2));
}

#[test]
fn a_recovery_needs_force_and_stops_the_former_winner() {
    let mut pair = Pair::after_takeover();
    let dir = pair.test.node(1).dir.clone();
    let recover = ["recover", "--data-dir", dir.to_str().unwrap()];
    let refusal = quire_fails(&[&recover[..], &["--yes"]].concat());
    assert!(refusal.contains("restore") && refusal.contains("--force"), "{refusal}");
    assert_eq!(quire_json(&[&recover[..], &["--dry-run"]].concat())["done"], false);
    quire_json(&[&recover[..], &["--yes", "--force"]].concat());
    // It loses the winner's commit.
    pair.written -= 1;
    pair.test.start_node(1);
    pair.write(1);
    pair.assert_replaced("was recovered without it");
}

#[test]
fn a_third_voter_ends_the_use_of_the_witness() {
    let mut pair = Pair::start(&[CALM]);
    let third = pair.add("m3");
    pair.test.start_node(third);
    pair.test.wait_voters(&[1, 2, 3]);
    pair.wait_summary(1, &["all 3 nodes are healthy; writes work; tolerates 1 failure"]);
    pair.test.wait("the metric to end", || pair.metric(1).is_none());
    pair.test.kill(2);
    pair.test.kill(3);
    pair.wait_summary(1, &["no quorum"]);
    assert!(!pair.try_write(1));
    pair.test.start_node(2);
    pair.write(1);
    pair.test.cluster.forget(3).unwrap();
    quire_json(&["remove", "m3", "--http-addr", &pair.test.node(1).http]);
    pair.assert_whole(1);
}

#[test]
fn the_witness_moves_with_the_archive() {
    let mut pair = Pair::start(&[CALM]);
    let witness = |id| pair.test.node(id).store()["witness"].take();
    let before = witness(1);
    pair.command(1, &format!("config set archive {}", location("s3://bucket/new")));
    pair.test.wait("another membership", || {
        let now = witness(1);
        now["state"] == "ready" && now != before && now == witness(2)
    });
    pair.test.kill(1);
    pair.write(2);
}

/// The switch to the new archive needs no response from the peer.
#[test]
fn a_survivor_rotates_the_key_and_a_peer_that_lacks_it_reports_that() {
    let (first, second) = ("age+s3://bucket/first", "age+s3://bucket/second");
    let old = new_key();
    let both = format!("{},{old}", new_key());
    let mut pair = Pair::prepare(&[]);
    pair.set_archive(1, first, &old);
    pair.set_archive(2, first, &old);
    pair.test.cluster.start().unwrap();
    pair.assert_whole(1);
    pair.test.kill(1);
    pair.write(2);
    pair.test.stop(2);
    pair.set_archive(2, first, &both);
    pair.test.start_node(2);
    pair.write(2);
    quire_json(&["config", "set", "archive", second, "--http-addr", &pair.test.node(2).http]);
    pair.test.wait("the new archive", || pair.test.node(2).store()["archive"]["url"] == second);

    pair.test.start_node(1);
    pair.wait_summary(2, &["the archive fails on node m1", "lacks the key"]);
    pair.test.stop(1);
    pair.set_archive(1, second, &both);
    pair.test.start_node(1);
    pair.write(1);
    pair.test.stop(2);
    pair.set_archive(2, second, &both);
    pair.rejoin(2);
    pair.wait_archived(1);
}

#[test]
fn the_setting_turns_the_witness_on_and_off() {
    let mut pair = Pair::prepare(&[CALM]);
    pair.test.cluster.start().unwrap();
    pair.test.wait_setting("archive", &pair.store.url());
    let without = "all 2 nodes are healthy; writes work; tolerates no failure";
    pair.wait_summary(1, &[without]);
    assert_eq!(pair.metric(1), None);
    quire_json(&["config", "set", "witness", "on", "--http-addr", &pair.test.node(2).http]);
    pair.assert_whole(1);
    quire_json(&["config", "set", "witness", "off", "--http-addr", &pair.test.node(2).http]);
    pair.wait_summary(1, &[without]);
    pair.test.kill(1);
    pair.wait_summary(2, &["no quorum"]);
    assert!(!pair.try_write(2));
    pair.test.kill(2);
    quire_json(&["recover", "--yes", "--data-dir", pair.test.node(2).dir.to_str().unwrap()]);
}

#[test]
fn a_directory_is_refused() {
    let archive = tempfile::tempdir().unwrap();
    let mut pair = Pair::on(Store::Directory(archive.path().into()).into(), &[CALM]);
    pair.test.start_node(1);
    pair.wait_summary(1, &["healthy"]);
    pair.test.wait("the refusal", || pair.command(1, "config set witness on").contains("it is a directory"));
    pair.test.node_mut(2).flags.push("--witness".into());
    pair.test.start_node(2);
    assert!(!pair.test.wait_exit(2).success());
    assert!(pair.test.node(2).log().contains("it is a directory"));
}

#[test]
fn a_store_without_conditional_writes_is_refused() {
    for (fault, why) in [("unconditional", "create the same object"), ("plain", "doesn't implement")] {
        let mut pair = Pair::prepare(&[CALM, "--witness"]);
        pair.set_faults(&json!({ fault: 1 }));
        pair.test.start_node(1);
        let refusal = ["can't be a witness", why, "writes work; tolerates no failure", "manual pair stores"];
        assert_eq!(pair.wait_summary(1, &refusal)["level"], "degraded");
        assert!(pair.command(1, "config set witness on").contains(why));
        pair.test.start_node(2);
        pair.test.wait_voters(&[1, 2]);
        pair.write(2);
        pair.wait_summary(2, &refusal);
        pair.test.kill(1);
        pair.wait_summary(2, &["no takeover", "can't be a witness"]);
    }
}

#[test]
fn a_pair_fails_over_on_a_store_that_is_slow_and_limits_the_rate() {
    let mut pair = Pair::prepare(&[CALM, "--witness"]);
    pair.store.limit_rate().unwrap();
    // Longer than the first attempt of a request, so that the second one conflicts with it.
    pair.set_faults(&json!({ "put-latency": 1200 }));
    pair.test.cluster.start().unwrap();
    pair.write(1);
    pair.wait_ready(1);
    pair.test.kill(1);
    pair.write(2);
}

/// For each step of a takeover, in parallel: m1 fails, m2 crashes there, and `then` continues.
fn crash_in_takeover(then: fn(Pair)) {
    let crash = |point: &str| {
        let mut pair = Pair::prepare(&[CALM, "--witness"]);
        pair.test.node_mut(2).env.push(("QUIRE_FAULT".into(), point.into()));
        pair.test.cluster.start().unwrap();
        pair.assert_whole(1);
        pair.test.kill(1);
        pair.test.wait_killed(2);
        pair.test.node_mut(2).env.pop();
        then(pair);
    };
    std::thread::scope(|scope| {
        for point in FAULT_POINTS {
            std::thread::Builder::new().name(point.into()).spawn_scoped(scope, move || crash(point)).unwrap();
        }
    });
}

#[test]
fn a_winner_finishes_its_takeover_after_a_crash() {
    crash_in_takeover(|mut pair| {
        pair.test.start_node(2);
        pair.write(2);
        pair.rejoin(1);
    });
}

#[test]
fn the_loser_waits_for_a_winner_that_has_crashed_in_its_takeover() {
    crash_in_takeover(|mut pair| {
        pair.test.start_node(1);
        pair.wait_summary(1, &["node m2 may have later commits"]);
        pair.rejoin(2);
    });
}
