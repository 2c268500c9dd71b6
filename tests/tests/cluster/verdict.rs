//! The verdict of `quire status`, on three machines with the default flags: each node has a network namespace, and serves
//! HTTP only on its own 127.0.0.1:4001.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use anyhow::ensure;
use quire_tests::admin::{quire, quire_fails};
use quire_tests::chaos::links::Link;
use quire_tests::chaos::net::Network;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::hosts::skip;
use quire_tests::http::{get, post};
use quire_tests::released::previous;
use quire_tests::standby::Standby;
use quire_tests::{programs, retry};
use serde_json::Value;

const HTTP: &str = "127.0.0.1:4001";
const HEALTHY: &str = "all 3 nodes are healthy; writes work; tolerates 1 failure";

/// The nodes a, b and c.
struct Machines {
    test: TestCluster,
    network: Network,
}

impl Machines {
    fn start(configure: impl FnOnce(&mut TestCluster)) -> Option<Machines> {
        let unavailable = |why: &_| skip(&format!("namespaces, which need root and /dev/net/tun: {why}"));
        let mut network = Network::start(1).inspect_err(unavailable).ok()?;
        let mut test = TestCluster::prepare(3, &[]);
        for (node, name) in test.cluster.nodes.iter_mut().zip(["a", "b", "c"]) {
            network.attach(node).unwrap();
            node.http = HTTP.into();
            node.flags = vec!["--node-name".into(), name.into()];
        }
        configure(&mut test);
        let mut machines = Machines { test, network };
        machines.start_node(1);
        machines.wait_verdict(1, 0, "writes work");
        machines.start_node(2);
        machines.start_node(3);
        Some(machines)
    }

    fn start_node(&mut self, id: u64) {
        Network::start_node(Some(&self.network), &mut self.test.cluster, id).unwrap();
    }

    fn inside<T: Send>(&self, id: u8, body: impl FnOnce() -> T + Send) -> T {
        self.network.namespace(id).unwrap().run_inside(body)
    }

    /// The exit code and the output of a command on a machine.
    fn run(&self, id: u8, args: &[&str]) -> (Option<i32>, String) {
        let output = self.inside(id, || quire(args));
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    fn write(&self) {
        let write = || self.run(2, &["shell", HTTP, "CREATE TABLE IF NOT EXISTS t(n)"]).0 == Some(0);
        self.test.wait("a write", write);
    }

    /// Waits for an exit code of `quire status`, and a text in its first line. Returns the output.
    #[track_caller]
    fn wait_verdict(&self, id: u8, code: i32, text: &str) -> String {
        let output = retry(|| {
            let (found, output) = self.run(id, &["status"]);
            let line = output.lines().next().unwrap_or_default();
            ensure!(found == Some(code) && line.contains(text), "{found:?}: {output}");
            Ok(output)
        });
        output.unwrap_or_else(|why| panic!("{text}: {why:#}\n{}", self.test.cluster.logs(15)))
    }
}

/// A healthy cluster is reported as healthy on every node, and the loss of one node brings no advice to recover. `quire
/// verify` covers the other nodes too, and is incomplete while one is down.
#[test]
fn the_verdict_follows_the_quorum() {
    let Some(mut machines) = Machines::start(|_| ()) else { return };
    for id in 1..=3 {
        let output = machines.wait_verdict(id, 0, HEALTHY);
        let row = output.lines().find(|line| line.starts_with("c ")).unwrap();
        assert_eq!(row.split_whitespace().nth(3), Some(env!("CARGO_PKG_VERSION")), "{output}");
    }
    machines.write();
    let (code, output) = machines.run(1, &["verify"]);
    assert!(code == Some(0) && output.contains("node c: checksum"), "{output}");

    machines.test.kill(3);
    let down = "1 of 3 nodes is down (c); writes work; tolerates no failure. Start";
    assert!(!machines.wait_verdict(2, 1, down).contains("recover"));
    let output = retry(|| {
        let (code, output) = machines.run(1, &["verify", "--timeout", "1"]);
        ensure!(code == Some(1) && output.contains("FAULT node c: "), "{output}");
        Ok(output)
    });
    assert!(output.unwrap().lines().last().unwrap().starts_with("INCOMPLETE"));

    machines.test.kill(2);
    let output =
        machines.wait_verdict(1, 1, "no quorum: this node reaches 1 of 3 voters; writes fail. Start b, c");
    assert!(output.contains("Only if their disks are lost"), "{output}");
    machines.test.kill(1);
    machines.start_node(2);
    machines.wait_verdict(2, 1, "no quorum: this node reaches 1 of 3 voters");
}

/// Three healthy machines, of which a leads and has these flags.
fn led_by_a(flags: &[&str]) -> Option<Machines> {
    let flags = ["--leader", "1"].iter().chain(flags).map(ToString::to_string);
    let machines = Machines::start(|test| test.node_mut(1).flags.extend(flags))?;
    machines.write();
    machines.wait_verdict(1, 0, HEALTHY);
    Some(machines)
}

/// Heartbeats pass these links but entries don't, and a follower must not say that writes work.
#[test]
fn the_verdict_notices_that_nothing_commits() {
    // With this timeout, the leader doesn't resign during the test.
    let Some(machines) = led_by_a(&["--commit-timeout-ms", "600000"]) else { return };
    for to in [2, 3] {
        machines.network.links().set(1, to, Link { max_bytes: Some(1100), ..Link::default() });
    }
    let insert = r#"["INSERT INTO t VALUES(randomblob(20000))"]"#;
    // The request stays open until the links are healed.
    std::thread::scope(|scope| {
        scope.spawn(|| machines.inside(1, || post(HTTP, "/db/execute", insert)));
        retry(|| {
            let (code, output) = machines.run(2, &["status"]);
            let line = output.lines().next().unwrap_or_default();
            ensure!(code == Some(1) && !line.contains("writes work"), "{output}");
            Ok(())
        })
        .unwrap();
        machines.network.links().heal();
    });
}

/// The cluster has no leader for an instant during the transfer.
#[test]
fn a_leadership_transfer_is_no_outage() {
    let test = TestCluster::start(3, &["--leader manual"]);
    let writes =
        || get(&test.node(3).http, "/nodes?ver=2&details&timeout=20s").json()["verdict"]["writes"].clone();
    test.wait("the verdict", || writes() == "available");
    for to in ["2", "1", "2", "1"] {
        let http = &test.node(3).http;
        std::thread::scope(|scope| {
            let transfer = scope.spawn(|| quire(&["leader", "--to", to, "--http-addr", http]));
            while !transfer.is_finished() {
                assert_ne!(writes(), "unavailable");
            }
        });
    }
}

/// This cluster can't elect another leader, so it tolerates no failure.
#[test]
fn the_verdict_notices_followers_that_are_cut_from_each_other() {
    let Some(machines) = led_by_a(&[]) else { return };
    for (from, to) in [(2, 3), (3, 2)] {
        machines.network.links().set(from, to, Link { cut: true, ..Link::default() });
    }
    machines.wait_verdict(1, 1, "nodes b and c can't reach each other; writes work; tolerates no failure");
}

#[test]
fn the_verdict_names_a_fenced_replica_and_a_failing_app() {
    let Some(mut machines) = Machines::start(|_| ()) else { return };
    machines.wait_verdict(3, 0, HEALTHY);
    let app = Standby::start(machines.test.node(2), &[], &["/bin/sh", "-c", "exit 3"]);
    let verdict =
        "app counter is crash-looping; writes work; the app can't fail over. See its output on node b";
    machines.wait_verdict(1, 1, verdict);
    drop(app);

    machines.write();
    machines.test.wait("the replica", || machines.run(3, &["verify"]).1.contains("node c: checksum"));
    // A directory in place of the file prevents the repair.
    machines.test.stop(3);
    let file = machines.test.node(3).database("main");
    std::fs::remove_file(&file).unwrap();
    std::fs::create_dir(&file).unwrap();
    machines.start_node(3);
    machines.wait_verdict(1, 1, "node c: main: ");
    machines.wait_verdict(1, 1, "; writes work; tolerates 1 failure. The node repairs");
}

#[test]
fn the_verdict_names_a_failing_archive() {
    let with_archive = |test: &mut TestCluster| {
        let url = format!("file://{}/archive", test.dir.path().display());
        test.node_mut(1).flags.extend(["--archive".into(), url]);
    };
    let Some(machines) = Machines::start(with_archive) else { return };
    machines.wait_verdict(2, 0, HEALTHY);
    let archive = machines.test.dir.path().join("archive");
    std::fs::rename(&archive, archive.with_extension("away")).unwrap();
    // The uploader may have created the directory again.
    retry(|| {
        let _ = std::fs::remove_dir_all(&archive);
        Ok(std::fs::write(&archive, "")?)
    })
    .unwrap();
    machines.write();
    let output = machines.wait_verdict(2, 3, "the archive fails on node ");
    assert!(output.contains("; writes work; "), "{output}");
}

/// The key paths of a JSON value, with `*` for the elements of arrays.
fn key_paths(value: &Value, path: &str) -> Vec<String> {
    let children: Vec<_> = match value {
        // Ids are keys in some objects.
        Value::Object(object) => object
            .iter()
            .filter(|(key, _)| key.parse::<u64>().is_err())
            .map(|(key, it)| (&**key, it))
            .collect(),
        Value::Array(array) => array.iter().map(|it| ("*", it)).collect(),
        _ => Vec::new(),
    };
    let below = children.into_iter().flat_map(|(key, child)| key_paths(child, &format!("{path}/{key}")));
    below.chain([path.to_owned()]).collect()
}

#[test]
fn the_status_keeps_the_keys_of_the_previous_release() {
    let Some(old) = previous() else { return };
    let with_old = |test: &mut TestCluster| test.node_mut(3).program.clone_from(&old.quire);
    let Some(mut machines) = Machines::start(with_old) else { return };
    machines.wait_verdict(3, 0, "writes work; tolerates 1 failure");
    machines.write();
    machines.test.wait("the replica", || machines.run(1, &["verify"]).0 == Some(0));
    let keys = |machines: &Machines| {
        let paths = ["/status", "/nodes?ver=2&details"].into_iter();
        Vec::from_iter(paths.flat_map(|path| key_paths(&machines.inside(3, || get(HTTP, path).json()), path)))
    };
    let released_keys = keys(&machines);
    machines.test.stop(3);
    machines.test.node_mut(3).program = programs().quire.clone();
    machines.start_node(3);
    machines.wait_verdict(3, 0, HEALTHY);
    let current = keys(&machines);
    let lost = Vec::from_iter(released_keys.iter().filter(|key| !current.contains(key)));
    assert!(lost.is_empty() && released_keys.len() > 80, "{lost:?} of {released_keys:?}");
}

/// A node without `--auth` serves the cluster's data to anyone.
#[test]
fn a_member_without_users_is_reported_and_a_rejected_user_is_told_why() {
    let mut test = TestCluster::prepare(2, &[]);
    let users = test.dir.path().join("users.json");
    let list =
        r#"[{"username":"*","perms":["status"]},{"username":"bob","password":"secret","perms":["query"]}]"#;
    std::fs::write(&users, list).unwrap();
    test.node_mut(1).set_flags(&["--node-name a --auth", users.to_str().unwrap()]);
    test.node_mut(2).set_flags(&["--node-name b"]);
    test.cluster.start().unwrap();
    let run = |args: &[&str]| {
        let output = quire(&[args, &["--http-addr", &test.node(1).http]].concat());
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    test.wait("the verdict", || run(&["status"]).starts_with("node b: serves HTTP without users"));
    test.wait("a's warning", || test.node(1).log().contains("node b serves HTTP without users"));
    test.wait("b's warning", || test.node(2).log().contains("this node serves HTTP without users"));
    for (user, why) in [("bob:wrong", "wrong user name or password"), ("bob:secret", "this needs leader-ops")]
    {
        let output = run(&["leader", "--step-down", "--user", user]);
        assert!(output.contains(why), "{output}");
    }
}

/// The TLS error, `CaUsedAsEndEntity`, doesn't tell the user what to do.
#[test]
fn a_certificate_that_is_marked_as_a_ca_gets_its_remedy() {
    let mut test = TestCluster::prepare(1, &[]);
    let host = test.node(1).http.rsplit_once(':').unwrap().0.to_owned();
    let mut params = rcgen::CertificateParams::new([host]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let pair = rcgen::KeyPair::generate().unwrap();
    let [cert, key] = ["cert.pem", "key.pem"].map(|name| test.dir.path().join(name).display().to_string());
    std::fs::write(&cert, params.self_signed(&pair).unwrap().pem()).unwrap();
    std::fs::write(&key, pair.serialize_pem()).unwrap();
    test.node_mut(1).set_flags(&["--http-cert", &cert, "--http-key", &key]);
    test.start_node(1);
    let address = format!("https://{}", test.node(1).http);
    test.wait("the remedy", || {
        let why = quire_fails(&["status", "--http-addr", &address, "--cacert", &cert]);
        why.contains("CA:FALSE") && !why.contains("not responding")
    });
}
