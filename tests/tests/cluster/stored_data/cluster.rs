//! Data directories.

use super::copies::{database_names, restore_from};
use super::frozen::Frozen;
use quire_tests::cluster::{NodeState as _, verify_identical};
use quire_tests::crash::{DATABASE, Fixture};
use quire_tests::feed::Lines;
use quire_tests::hosts::rows;
use quire_tests::http::{ok, post};
use quire_tests::{retry, scaled_timeout};
use serde_json::{Value, json};

pub(super) fn cluster_opens(commit: &str) {
    open_and_continue(Frozen::unpack(commit, "cluster"));
}

pub(super) fn encrypted_cluster_opens(commit: &str) {
    open_and_continue(Frozen::unpack(commit, "encrypted"));
}

/// The nodes were killed under writes. The third had died earlier, so the rest is only in the others' logs.
fn open_and_continue(mut frozen: Frozen) {
    assert!(frozen.fixture.verdicts().acked.len() > 20);
    frozen.start();
    check(&frozen);

    write_everywhere(&frozen.fixture);
    let http = &frozen.fixture.test.node(1).http;
    ok(http, "/db/execute?db=shop", r#"["CREATE TABLE later AS SELECT 'upgraded' AS text"]"#);
    if !frozen.record.changes.is_empty() {
        let last = frozen.record.states.last().unwrap().index;
        let change = feed(http, last).next_change().unwrap();
        assert!(change.to_string().contains("upgraded"), "{change}");
    }
    if let Some(url) = frozen.record.flags.iter().skip_while(|flag| *flag != "--archive").nth(1) {
        check_archive(&frozen, url);
    }

    for id in frozen.fixture.test.cluster.ids() {
        frozen.fixture.test.kill(id);
    }
    frozen.start();
    write_everywhere(&frozen.fixture);
    check(&frozen);
}

fn write_everywhere(fixture: &Fixture) {
    for id in fixture.test.cluster.ids() {
        let mut app = fixture.app(id);
        fixture.must_write_with_retries(&mut app);
        app.quit();
    }
}

fn feed(http: &str, from: u64) -> Lines {
    let open =
        || Lines::open(http, &format!("db=shop&from={from}"), &[])?.map_err(|it| anyhow::anyhow!("{it:?}"));
    retry(open).unwrap().with_timeout(scaled_timeout())
}

/// Every node has all that the record lists, and has set nothing aside.
fn check(Frozen { fixture, record, .. }: &Frozen) {
    fixture.check();
    verify_identical(&fixture.test.cluster, &["shop"]).unwrap();
    for (key, value) in &record.settings {
        fixture.test.wait_setting(key, value);
    }
    for node in &fixture.test.cluster.nodes {
        assert_eq!(database_names(&node.http), [DATABASE, "shop"]);
        assert_eq!(rows(&node.database("shop"), &record.query), record.last_rows());
        assert_eq!(set_aside(fixture, node.id), [""; 0]);
        if record.changes.is_empty() {
            continue;
        }
        let mut lines = feed(&node.http, record.created);
        for change in &record.changes {
            assert_eq!(lines.next_change().unwrap(), *change);
        }
        // Otherwise they have come from another node, or from the archive.
        assert!(node.feed()["oldest"].as_u64().unwrap() <= record.created, "{}", node.feed());
    }
}

/// The archive gets the commits that the release hadn't uploaded and the new ones, and keeps its old states.
fn check_archive(Frozen { fixture, record, .. }: &Frozen, url: &str) {
    let copy = fixture.test.dir.path().join("copy.db");
    fixture.test.wait("the archive to have all commits", || {
        restore_from(url, record, &["--db", DATABASE], &copy);
        fixture.verdicts().check_outcomes(&fixture.check_file(&copy)).is_ok()
    });
    let first = &record.states[0];
    restore_from(url, record, &["--db", "shop", "--at", &first.index.to_string()], &copy);
    assert_eq!(rows(&copy, &record.query), first.rows);
}

fn set_aside(fixture: &Fixture, node: u64) -> Vec<String> {
    let files = fixture.test.node(node).dir.join("db").read_dir().unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.contains(".found-") || name.contains(".aside-")).collect()
}

/// Node 1 has no `--join`, so only a marker says that it wants its vote back.
pub(super) fn lent_vote_returns(commit: &str) {
    let mut frozen = Frozen::unpack(commit, "lent-vote");
    let marker = frozen.fixture.test.node(1).dir.join("vote-lent");
    assert!(marker.exists());
    frozen.start();
    let test = &frozen.fixture.test;
    let incarnation = |id| {
        let state = std::fs::read(test.node(id).dir.join("state")).unwrap();
        serde_json::from_slice::<Value>(&state).unwrap()["incarnation"].as_u64()
    };
    test.wait("one incarnation", || incarnation(1) > Some(0) && incarnation(1) == incarnation(2));
    assert!(!marker.exists());
    write_everywhere(&frozen.fixture);
    frozen.fixture.check();
}

/// Node 3 silently lacks a commit of 12 rows, and has led last. It is repaired, and its file is kept aside.
pub(super) fn stale_replica_is_repaired(commit: &str) {
    const STALE: u64 = 3;
    const COUNT: &str = "SELECT count(*) FROM big";
    let mut frozen = Frozen::unpack(commit, "stale-replica");
    frozen.start();
    let fixture = &frozen.fixture;
    // The first read that a node doesn't refuse must be right, before any write exposes the replica.
    let assert_everywhere = || {
        for node in &fixture.test.cluster.nodes {
            let count = retry(|| {
                let response = post(&node.http, "/db/query?level=linearizable", &json!([COUNT]).to_string());
                anyhow::ensure!(response.is_done(), "{response:?}");
                Ok(response.json()["results"][0]["values"].take())
            });
            assert_eq!(count.unwrap(), json!([[12]]), "node {}", node.id);
        }
        fixture.check();
    };
    assert_everywhere();
    fixture.test.make_leader(STALE);
    write_everywhere(fixture);
    assert_everywhere();

    let name = format!("{DATABASE}.db.found-{}", frozen.record.stale_checksum);
    assert_eq!([1, 2, STALE].map(|node| set_aside(fixture, node)), [vec![], vec![], vec![name.clone()]]);
    let file = fixture.test.node(STALE).dir.join("db").join(name);
    assert_eq!(rows(&file, &format!("PRAGMA integrity_check; {COUNT}")), ["ok", "0"]);
}
