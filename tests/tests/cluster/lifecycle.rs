//! How nodes enter and leave a cluster when volumes go missing, return late, or are copied.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::archive_history::{Site, write};
use nix::sys::signal::Signal;
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::cluster::{
    Members as _, NodeState as _, QUICK_ELECTIONS, TestCluster, unique_loopback_address,
};
use quire_tests::http::{get, post, request, snapshot};
use quire_tests::programs;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::process::Command;

/// Three nodes with `--bootstrap-expect`, not started yet.
fn founders(flags: &[&str]) -> TestCluster {
    let mut test = TestCluster::prepare(3, &[]);
    let all: Vec<_> = test.cluster.nodes.iter().map(|node| node.raft.clone()).collect();
    let all = all.join(",");
    let flags = [&[QUICK_ELECTIONS, "--bootstrap-expect 3 --join", &all], flags].concat();
    test.cluster.nodes.iter_mut().for_each(|node| node.set_flags(&flags));
    test
}

fn start_all(test: &mut TestCluster) {
    (1..=3).for_each(|id| test.start_node(id));
    (1..=3).for_each(|id| wait_ready(test, id));
}

fn is_ready(test: &TestCluster, id: u64) -> bool {
    request(&test.node(id).http, "GET", "/readyz", &[], b"").is_ok_and(|response| response.status == 200)
}

fn wait_ready(test: &TestCluster, id: u64) {
    test.wait(&format!("node {id} to be ready"), || is_ready(test, id));
}

fn wait_phase(test: &TestCluster, id: u64, phase: &str) {
    test.wait(&format!("node {id} to be {phase}"), || test.node(id).store()["phase"] == phase);
}

fn rows(test: &TestCluster, id: u64) -> Value {
    wait_ready(test, id);
    let query = json!(["SELECT group_concat(n) FROM t"]).to_string();
    post(&test.node(id).http, "/db/query?level=linearizable", &query).json()["results"][0]["values"][0][0]
        .take()
}

fn volume(test: &TestCluster, id: u64) -> PathBuf {
    test.dir.path().join(format!("volume{id}"))
}

/// Kills a node, and leaves it an empty directory.
fn unmount(test: &mut TestCluster, id: u64) {
    if test.node(id).is_running() {
        test.kill(id);
    }
    std::fs::rename(&test.node(id).dir, volume(test, id)).unwrap();
}

/// Starts a node on the volume that it had before [`unmount`].
fn remount(test: &mut TestCluster, id: u64) {
    if test.node(id).is_running() {
        test.kill(id);
    }
    std::fs::remove_dir_all(&test.node(id).dir).unwrap();
    std::fs::rename(volume(test, id), &test.node(id).dir).unwrap();
    test.start_node(id);
}

fn assert_exits(test: &mut TestCluster, id: u64, words: &str) {
    assert!(!test.wait_exit(id).success());
    let log = test.node(id).log();
    assert!(log.lines().last().unwrap().contains(words), "{log}");
}

#[test]
fn a_volume_of_another_incarnation_is_refused() {
    let mut test = founders(&[]);
    start_all(&mut test);
    write(&test, "main", 1);
    assert_eq!(rows(&test, 3), "1");
    (1..=3).for_each(|id| unmount(&mut test, id));
    start_all(&mut test);
    write(&test, "main", 2);
    remount(&mut test, 3);
    assert_exits(&mut test, 3, "this data directory belongs to another cluster than the nodes [1, 2]");
    assert_eq!([rows(&test, 1), rows(&test, 2)], ["2", "2"]);
    // The old cluster is intact, once a majority of its volumes is back.
    remount(&mut test, 1);
    remount(&mut test, 2);
    assert_eq!([rows(&test, 1), rows(&test, 2)], ["1", "1"]);
}

/// None of the node's former peers responds under its id.
#[test]
fn a_volume_of_another_incarnation_is_refused_at_a_new_address_and_among_other_ids() {
    let mut test = TestCluster::start(3, &[QUICK_ELECTIONS]);
    let addresses: Vec<_> = (1..=2).map(|id| test.node(id).raft.clone()).collect();
    test.kill(3);
    let mut ids = Vec::new();
    for (old, address) in (1..=2).zip(&addresses) {
        test.kill(old);
        let id = test.cluster.add().unwrap();
        test.node_mut(id).set_flags(&[QUICK_ELECTIONS, "--bootstrap-expect 2 --join", &addresses.join(",")]);
        test.node_mut(id).raft.clone_from(address);
        ids.push(id);
    }
    ids.iter().for_each(|id| test.start_node(*id));
    ids.iter().for_each(|id| wait_ready(&test, *id));
    test.cluster.readdress(3).unwrap();
    test.start_node(3);
    assert_exits(&mut test, 3, "this data directory belongs to another cluster");
}

/// The last of two voters to stop needs no other vote, so it could acknowledge writes beside the new cluster.
#[test]
fn the_volume_of_a_sole_voter_is_refused_among_nodes_of_another_incarnation() {
    let mut test = TestCluster::start(2, &[QUICK_ELECTIONS]);
    (1..=2).for_each(|id| test.stop(id));
    (1..=2).for_each(|id| unmount(&mut test, id));
    test.cluster.start().unwrap();
    test.stop(2);
    test.wait("node 2 to be refused", || {
        // On a busy machine, node 1 may respond too late for one start.
        let node = test.node(2);
        let mut command = Command::new("timeout");
        command.args(["10".as_ref(), programs().quire.as_os_str()]).args(["node", "--raft-addr", &node.raft]);
        command.args(["--http-addr", &node.http, "--data-dir"]).arg(volume(&test, 2));
        let output = command.arg("--cluster-key").arg(test.dir.path().join("cluster.key")).output().unwrap();
        String::from_utf8_lossy(&output.stderr).contains("belongs to another cluster than the nodes [1]")
    });
}

/// A node that is killed while it installs a restored archive has such files. If it joins a cluster later, it sets them
/// aside, even if they seem ahead of the log.
#[test]
fn a_node_without_a_log_does_not_use_the_replicas_in_its_directory() {
    let mut other = TestCluster::start(1, &[]);
    (1..=30).for_each(|row| _ = write(&other, "main", row));
    other.stop(1);
    let mut test = TestCluster::start(1, &[]);
    write(&test, "main", 77);
    let id = test.cluster.add().unwrap();
    std::fs::create_dir(&test.node(id).dir).unwrap();
    std::fs::rename(other.node(1).dir.join("db"), test.node(id).dir.join("db")).unwrap();
    test.start_node(id);
    assert_eq!(rows(&test, id), "77");
    let mut files = test.node(id).dir.join("db").read_dir().unwrap();
    assert!(files.any(|file| file.unwrap().file_name().to_string_lossy().starts_with("main.db.aside-")));
}

/// The volume that returns first lacks a commit, so the empty nodes must not elect its node. Nor may they take the archive
/// over and overwrite its databases.
#[test]
fn empty_nodes_that_wait_for_the_archive_neither_vote_nor_restore_once_a_volume_is_back() {
    let site = Site::new();
    let mut test = founders(&["--archive", &site.path()]);
    start_all(&mut test);
    site.wait_recorded(&test, write(&test, "main", 1));
    test.make_leader(1);
    test.stop(3);
    write(&test, "main", 2);
    (1..=3).for_each(|id| unmount(&mut test, id));
    let epochs = site.record()["epochs"].take();
    (1..=3).for_each(|id| test.start_node(id));
    wait_phase(&test, 1, "restoring");
    remount(&mut test, 3);
    for id in [1, 2] {
        assert_exits(&mut test, id, &format!("node id {id} is a voter"));
    }
    assert!(!is_ready(&test, 3));
    remount(&mut test, 1);
    remount(&mut test, 2);
    (1..=3).for_each(|id| assert_eq!(rows(&test, id), "1,2"));
    assert_eq!(site.record()["epochs"], epochs);
}

#[test]
fn a_founder_acknowledges_no_commit_until_a_majority_has_joined() {
    let mut test = founders(&["--commit-timeout-ms 1000"]);
    test.start_node(1);
    for id in [2, 3] {
        test.start_with_fault(id, Some("admission.stored"));
    }
    [2, 3].into_iter().for_each(|id| test.wait_killed(id));
    for _ in 0..2 {
        wait_phase(&test, 1, "founding");
        test.wait("node 1 to lead", || test.node(1).is_leader());
        let response = post(&test.node(1).http, "/db/execute?timeout=1s", r#"["CREATE TABLE lost(n)"]"#);
        assert!(!response.is_done(), "{response:?}");
        let ready = get(&test.node(1).http, "/readyz?timeout=100ms");
        assert!(ready.status == 503 && ready.body.contains("waits for the other nodes to join"), "{ready:?}");
        test.kill(1);
        test.start_node(1);
    }
    test.start_with_fault(2, None);
    wait_ready(&test, 1);
    write(&test, "main", 1);
    assert_eq!(rows(&test, 2), "1");
    wait_intended_voters(&test, 2, "3");
}

/// The clone is refused before it raises its term, so the read replica keeps following the original.
#[test]
fn the_clone_of_a_sole_voter_exits_without_campaigning() {
    let mut test = TestCluster::prepare(2, &[]);
    test.node_mut(2).set_flags(&["--non-voter"]);
    (1..=2).for_each(|id| test.start_node(id));
    wait_ready(&test, 2);
    write(&test, "main", 1);
    let (copy, original) = (test.dir.path().join("clone"), test.node(1));
    original.signal(Signal::SIGSTOP).unwrap();
    assert!(Command::new("cp").arg("-a").arg(&original.dir).arg(&copy).status().unwrap().success());
    original.signal(Signal::SIGCONT).unwrap();
    write(&test, "main", 2);
    let (http, raft) = test.cluster.unused_ports().unwrap();
    let mut clone = Command::new(&programs().quire);
    clone.args(["node", "--http-addr", &http, "--raft-addr", &raft, "--data-dir"]).arg(&copy);
    let output = clone.arg("--cluster-key").arg(test.dir.path().join("cluster.key")).output().unwrap();
    let log = String::from_utf8(output.stderr).unwrap();
    assert!(log.contains("node 1 is already running at"), "{log}");
    assert!(log.contains(r#"state="shutdown" term=1"#), "the clone has raised its term: {log}");
    write(&test, "main", 3);
    assert_eq!(rows(&test, 2), "1,2,3");
}

/// The node lends its vote even if it is just getting that vote back.
#[test]
fn one_of_two_voters_that_stops_right_after_its_start_leaves_the_other_writable() {
    let mut test = TestCluster::start(2, &[QUICK_ELECTIONS]);
    test.stop(2);
    for row in 0..20 {
        test.start_node(2);
        if row % 2 == 0 {
            test.wait("node 2 to respond", || test.node(2).is_responding());
        }
        test.stop(2);
        write(&test, "main", row);
        assert_eq!(test.node(1).voters(), Some(vec![1]));
    }
}

#[test]
fn a_node_stops_on_a_signal_that_arrives_while_it_installs_its_handler() {
    let mut test = TestCluster::prepare(1, &[]);
    let library = quire_tests::chaos::disk::build(test.dir.path()).unwrap();
    test.node_mut(1).env = vec![
        ("LD_PRELOAD".into(), library.display().to_string()),
        ("QUIRE_CHAOS_SIGTERM".into(), "1".into()),
    ];
    test.start_node(1);
    assert!(test.wait_exit(1).success());
}

fn wait_intended_voters(test: &TestCluster, id: u64, count: &str) {
    let intended = || get(&test.node(id).http, "/config").json()["settings"]["voters"] == count;
    test.wait(&format!("{count} intended voters"), || test.node(id).is_responding() && intended());
}

/// Three voters, of which the third was replaced by a node that was removed before it could vote.
fn with_vacancy() -> TestCluster {
    let mut test = TestCluster::start(3, &["--leader manual"]);
    // The fault point is in the installation of a snapshot.
    write(&test, "main", 1);
    test.wait("a purge", || {
        snapshot(&test.node(1).http, "");
        test.node(1).raft()["purged_index"].as_u64() > Some(0)
    });
    let address = test.node(3).raft.clone();
    test.cluster.forget(3).unwrap();
    let new = test.cluster.add().unwrap();
    test.node_mut(new).set_flags(&[]);
    test.node_mut(new).raft = address;
    test.start_with_fault(new, Some("install.stored"));
    test.wait_killed(new);
    quire_json(&["remove", &new.to_string(), "--http-addr", &test.node(1).http]);
    test.cluster.forget(new).unwrap();
    test.wait_voters(&[1, 2]);
    test
}

/// Neither of the two remaining voters lends its vote when it stops.
#[test]
fn a_cluster_of_three_with_a_vacancy_commits_nothing_with_one_copy() {
    let mut test = with_vacancy();
    let http = test.node(1).http.clone();
    let status = quire(&["status", "--http-addr", &http]);
    let verdict = String::from_utf8(status.stdout).unwrap();
    assert!(verdict.starts_with("the cluster has 2 of its 3 voters"), "{verdict}");
    assert_eq!(status.status.code(), Some(1));
    test.stop(2);
    assert_eq!(test.node(1).voters(), Some(vec![1, 2]));
    assert!(test.node(2).log().contains("is meant to have 3 voters"), "{}", test.node(2).log());

    test.start_node(2);
    (1..=2).for_each(|id| wait_ready(&test, id));
    write(&test, "main", 2);
    let why = quire_fails(&["config", "set", "voters", "1", "--http-addr", &http]);
    assert!(why.contains("the cluster has 2 voters"), "{why}");
    quire_json(&["config", "set", "voters", "2", "--http-addr", &http]);
    wait_intended_voters(&test, 2, "2");
    test.stop(2);
    write(&test, "main", 3);
    assert_eq!(rows(&test, 1), "1,2,3");
}

/// A joining node counts as a voter even before its promotion.
#[test]
fn no_vote_is_lent_while_a_third_voter_joins() {
    let mut test = TestCluster::start(2, &["--leader manual"]);
    write(&test, "main", 1);
    test.wait("a purge", || {
        snapshot(&test.node(1).http, "");
        test.node(1).raft()["purged_index"].as_u64() > Some(0)
    });
    let new = test.cluster.add().unwrap();
    test.start_with_fault(new, Some("install.stored"));
    test.wait_killed(new);
    test.stop(2);
    assert_eq!(test.node(1).voters(), Some(vec![1, 2]));
    assert!(test.node(2).log().contains("is meant to have 3 voters"), "{}", test.node(2).log());
}

#[test]
fn a_recovery_leaves_no_vacancy() {
    let mut test = with_vacancy();
    wait_intended_voters(&test, 1, "3");
    (1..=2).for_each(|id| test.kill(id));
    let dir = test.node(1).dir.display().to_string();
    quire_json(&["recover", "--data-dir", &dir, "--yes"]);
    test.start_node(1);
    wait_intended_voters(&test, 1, "1");
    let new = test.cluster.add().unwrap();
    test.start_node(new);
    wait_intended_voters(&test, new, "2");
}

/// It must not found a cluster that the listed nodes don't know of.
#[test]
fn a_node_that_join_does_not_name_only_joins() {
    let mut test = TestCluster::prepare(4, &[]);
    let listed: Vec<_> = (2..=4).map(|id| test.node(id).raft.clone()).collect();
    // The harness adds the first address in its list to `--join`, except for node 1.
    test.cluster.nodes.rotate_left(1);
    for node in &mut test.cluster.nodes {
        node.set_flags(&["--bootstrap-expect 3 --join", &listed.join(",")]);
    }
    [1, 3, 4].into_iter().for_each(|id| test.start_node(id));
    let has_met = || get(&test.node(1).http, "/readyz").body.contains("met [3, 4, 1] of 3");
    test.wait("node 1 to meet two others", || test.node(1).is_responding() && has_met());
    test.start_node(2);
    test.wait_voters(&[1, 2, 3, 4]);
    assert!(!test.node(1).log().contains("starting a cluster"), "{}", test.node(1).log());
}

/// On Debian, a machine's own name is 127.0.1.1, where its node may not listen.
#[test]
fn a_founder_need_not_reach_its_own_entry_of_join() {
    let mut test = founders(&[]);
    let join = format!("{}:9,{},{}", unique_loopback_address(), test.node(2).raft, test.node(3).raft);
    test.node_mut(1).set_flags(&[QUICK_ELECTIONS, "--bootstrap-expect 3 --join", &join]);
    start_all(&mut test);
}

/// The fourth member may have later commits, so a restore could start a second cluster beside it.
#[test]
fn three_empty_founders_do_not_restore_a_cluster_of_four() {
    let site = Site::new();
    let mut test = founders(&["--archive", &site.path()]);
    start_all(&mut test);
    let fourth = test.cluster.add().unwrap();
    test.start_node(fourth);
    test.wait("the manifest to count four", || site.record()["writer"]["voters"] == 4);
    test.kill(fourth);
    (1..=3).for_each(|id| unmount(&mut test, id));
    (1..=3).for_each(|id| test.start_node(id));
    let reason = || test.node(1).store()["restoring"].to_string();
    test.wait("the founder to wait", || reason().contains("its cluster has 4 voters"));
}

/// Without an archive to count the voters, the founders rely on the follower's announcement. It must arrive in time even
/// with a long election timeout.
#[test]
fn empty_founders_wait_while_a_follower_of_their_cluster_runs() {
    let mut test = founders_beside_fourth_voter(1, "--election-timeout-ms 1500");
    test.kill(4);
    (1..=3).for_each(|id| test.kill(id));
    start_all(&mut test);
}

/// A leader announces itself to the founders as a follower does, and they keep waiting after it has been recovered.
#[test]
fn empty_founders_wait_while_the_leader_of_their_cluster_runs_or_is_recovered() {
    let mut test = founders_beside_fourth_voter(4, QUICK_ELECTIONS);
    test.stop(4);
    let recovered = quire(&["recover", "--data-dir", &test.node(4).dir.display().to_string(), "--yes"]);
    assert!(recovered.status.success(), "{recovered:?}");
    test.start_node(4);
    assert_eq!(rows(&test, 4), "1");
    // A founder logs after 5 s and after 35 s, which is long after the last announcement.
    test.wait("the founder to go on waiting", || {
        assert!(!is_ready(&test, 1), "a second cluster has started\n{}", test.cluster.logs(20));
        test.node(1).log().matches("still has this cluster's data").count() >= 2
    });
}

/// Three founders that have lost their disks, and wait because of node 4.
fn founders_beside_fourth_voter(leader: u64, elections: &str) -> TestCluster {
    let mut test = founders(&[elections]);
    start_all(&mut test);
    let fourth = test.cluster.add().unwrap();
    test.node_mut(fourth).set_flags(&[elections]);
    test.start_node(fourth);
    test.wait_voters(&[1, 2, 3, fourth]);
    if test.leader() != leader {
        quire_json(&["leader", "--to", &leader.to_string(), "--http-addr", &test.node(fourth).http]);
    }
    write(&test, "main", 1);
    // At once, so that there is no election in between.
    (1..=3).for_each(|id| test.node(id).signal(Signal::SIGSTOP).unwrap());
    (1..=3).for_each(|id| unmount(&mut test, id));
    (1..=3).for_each(|id| test.start_node(id));
    test.wait("the founders to meet", || {
        assert!(!is_ready(&test, 1), "a second cluster has started\n{}", test.cluster.logs(20));
        test.node(1).is_responding()
            && get(&test.node(1).http, "/readyz").body.contains("met [2, 3, 1] of 3; the voter at")
    });
    test
}

/// An outdated `--join` may name nodes that aren't the member's voters, so their incarnation is no reason to exit.
#[test]
fn a_member_without_a_leader_waits_although_join_names_another_incarnation() {
    let mut test = TestCluster::start(3, &[QUICK_ELECTIONS]);
    write(&test, "main", 1);
    quire_json(&["remove", "1", "--http-addr", &test.node(2).http]);
    unmount(&mut test, 1);
    (2..=3).for_each(|id| test.kill(id));
    (1..=2).for_each(|id| test.start_node(id));
    wait_ready(&test, 1);
    test.wait("node 2 to find no leader", || {
        assert_ne!(test.node(2).store()["phase"], "refused");
        test.node(2).log().matches("standing for election").count() >= 6
    });
    test.start_node(3);
    assert_eq!(rows(&test, 2), "1");
}

/// All addresses change at once, so no node finds a peer at that peer's old address.
#[test]
fn voters_can_exchange_their_addresses() {
    let mut test = TestCluster::start(3, &[QUICK_ELECTIONS]);
    write(&test, "main", 1);
    (1..=3).for_each(|id| test.kill(id));
    let mut addresses: Vec<_> = test.cluster.nodes.iter().map(|node| node.raft.clone()).collect();
    addresses.rotate_left(1);
    test.cluster.nodes.iter_mut().zip(addresses).for_each(|(node, address)| node.raft = address);
    start_all(&mut test);
    (1..=3).for_each(|id| assert_eq!(rows(&test, id), "1"));
}

/// The node in `--join` still has the old key, and must not be taken for another cluster.
#[test]
fn the_last_member_restarts_after_a_rotation_has_locked_out_the_node_that_it_joined() {
    let mut test = TestCluster::start(2, &[]);
    write(&test, "main", 1);
    let http = test.node(2).http.clone();
    quire_json(&["remove", "1", "--http-addr", &http]);
    quire_json(&["rotate-key", "--http-addr", &http]);
    test.kill(2);
    test.start_node(2);
    assert_eq!(rows(&test, 2), "1");
}
