//! Commands find the node on their machine without an address.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::cluster::TestCluster;
use quire_tests::programs;
use std::path::Path;
use std::process::Command;

/// The output of a command whose user has `home` as `XDG_DATA_HOME`.
fn quire(home: &Path, args: &[&str]) -> String {
    let output = Command::new(&programs().quire)
        .args(args)
        .env_clear()
        .env("AWS_EC2_METADATA_DISABLED", "true")
        .env("XDG_DATA_HOME", home)
        .output()
        .unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn commands_use_the_address_of_the_node_that_runs_in_the_default_directory() {
    let mut test = TestCluster::prepare(1, &[]);
    let home = test.dir.path().join("home");
    test.node_mut(1).dir = home.join("quire");
    test.cluster.start().unwrap();
    let address = test.node(1).http.clone();
    test.wait("the node's gate", || home.join("quire/db/quire.sock").exists());
    assert!(quire(&home, &["status"]).contains(&address));
    assert_eq!(quire(&home, &["shell", "SELECT 6 * 7"]), "42\n");

    // `invite` follows its own --data-dir.
    let (dir, key) = (home.join("quire"), test.dir.path().join("cluster.key"));
    let invite =
        ["invite", "--token", "--data-dir", dir.to_str().unwrap(), "--cluster-key", key.to_str().unwrap()];
    let invited = quire(&test.dir.path().join("other"), &invite);
    assert!(invited.starts_with("quire-"), "{invited}");

    // A given address wins, also if nothing listens there.
    let (unused, _) = test.cluster.unused_ports().unwrap();
    let refused = quire(&home, &["status", "--http-addr", &unused]);
    assert!(refused.contains(&format!("{unused} is not responding")), "{refused}");
}
