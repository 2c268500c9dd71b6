//! A switch to another archive, by flags or by `quire config`: what becomes of the former archive, and of its key.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use crate::archive_history::write;
use crate::encryption::{Site, new_key, restart, start, wait_finding};
use quire_tests::cluster::{NodeState as _, TestCluster};
use serde_json::Value;

fn plain_url(site: &Site) -> String {
    format!("file://{}", site.path().display())
}

fn manifest(site: &Site) -> Value {
    serde_json::from_slice(&std::fs::read(site.path().join("quire.json")).unwrap()).unwrap()
}

fn restart_with_archive(test: &mut TestCluster, node: u64, keys: &str, url: &str) {
    test.node_mut(node).set_flags(&["--archive", url]);
    restart(test, node, keys);
}

/// Regression: each node began the new archive on its own, so none saw a switch.
#[test]
fn encryption_by_a_rolling_change_of_flags_begins_once_all_have_the_key() {
    let (plain, encrypted, key) = (Site::new(), Site::new(), new_key());
    let mut test = start(2, "", &["--archive", &plain_url(&plain)]);
    plain.wait_recorded(&test, write(&test, "main", 1));
    restart_with_archive(&mut test, 1, &key, &encrypted.url());
    wait_finding(&test, "refused-flag", "has none");
    test.make_leader(1);
    let entry = write(&test, "main", 2);
    assert_eq!(test.node(1).store()["archive"]["url"], plain_url(&plain));
    plain.wait_recorded(&test, entry);
    assert!(!encrypted.path().exists());

    restart_with_archive(&mut test, 2, &key, &encrypted.url());
    encrypted.wait_recorded(&test, write(&test, "main", 3));
    test.wait("the mark", || manifest(&plain)["successor"] == encrypted.url());
    assert_eq!(encrypted.restored_rows(&encrypted.url(), &key).unwrap(), "1,2,3");
}

/// Regression: no node had the former archive in effect, so none marked it.
#[test]
fn a_flag_that_changes_while_all_nodes_are_stopped_marks_the_former_archive() {
    let (former, next) = (Site::new(), Site::new());
    let mut test = start(1, "", &["--archive", &plain_url(&former)]);
    former.wait_recorded(&test, write(&test, "main", 1));
    restart_with_archive(&mut test, 1, "", &plain_url(&next));
    next.wait_recorded(&test, write(&test, "main", 2));
    test.wait("the mark", || manifest(&former)["successor"] == plain_url(&next));
    assert_eq!(manifest(&next)["successor"], Value::Null);
    assert_eq!(former.restored_rows(&plain_url(&former), "").unwrap(), "1");
}
