//! A switch to another archive, by flags or by `quire config`: what becomes of the former archive, and of its key.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use crate::archive_history::write;
use crate::encryption::{Site, new_key, restart, start, verdict, wait_finding, with_keys};
use quire_tests::admin::quire;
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

/// No running node ever sees the switch.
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

/// A new key, and the fingerprint that `quire archive-key` prints for it.
fn key_and_fingerprint() -> (String, String) {
    let output = quire(&["archive-key"]);
    let [line, note] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    let fingerprint = note.split_once("fingerprint ").unwrap().1.split_once(',').unwrap().0;
    assert_eq!(fingerprint.len(), 16, "{note}");
    (line.trim_end().split_once('=').unwrap().1.to_owned(), fingerprint.to_owned())
}

/// Switches by `quire config set`, and returns its warnings.
fn switch_to(test: &TestCluster, site: &Site) -> String {
    let output = quire(&["config", "set", "archive", &site.url(), "--http-addr", &test.node(1).http]);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Asserts that all nodes, `quire status`, and `quire verify` with these keys name this fingerprint.
fn assert_named(test: &TestCluster, keys: &str, fingerprint: &str) {
    let is_named = |value: &Value| value.as_str().is_some_and(|all| all.starts_with(fingerprint));
    for node in &test.cluster.nodes {
        test.wait("the fingerprint", || is_named(&node.store()["archive"]["key_fingerprint"]));
    }
    let run = |words: &[&str]| with_keys(keys, &[words, &["--http-addr", &test.node(1).http]].concat());
    let line = format!("the archive's key has the fingerprint {fingerprint}\n");
    test.wait("the status to name it", || run(&["status"]).is_ok_and(|status| status.contains(&line)));
    let verified = run(&["verify", "--archive"]).unwrap();
    assert!(verified.contains(&line), "{verified}");
    let report: Value = serde_json::from_str(&run(&["verify", "--archive", "--json"]).unwrap()).unwrap();
    assert!(is_named(&report["archive_key_fingerprint"]), "{report}");
}

#[test]
fn the_fingerprint_is_that_of_the_archives_key_and_not_of_the_first() {
    let (site, (key, fingerprint)) = (Site::new(), key_and_fingerprint());
    let mut test = start(2, &key, &["--archive", &site.url()]);
    site.wait_recorded(&test, write(&test, "main", 1));
    let keys = format!("{},{key}", new_key());
    (1..=2).for_each(|node| restart(&mut test, node, &keys));
    assert_named(&test, &keys, &fingerprint);
}

/// The first key in the list encrypts, so with the wrong order the old key still opens the new archive.
#[test]
fn a_rotation_that_keeps_the_old_key_says_so() {
    let [first, by_config, by_flag, rotated] = [(); 4].map(|()| Site::new());
    let [(old, old_fingerprint), (new, new_fingerprint)] = [(); 2].map(|()| key_and_fingerprint());
    let wrong_order = format!("{old},{new}");
    let mut test = start(1, &wrong_order, &["--archive", &first.url()]);
    first.wait_recorded(&test, write(&test, "main", 1));
    let kept = |former: &Site| {
        format!("the same key as the former one, {} (fingerprint {old_fingerprint})", former.url())
    };

    let warnings = switch_to(&test, &by_config);
    assert!(warnings.contains(&kept(&first)), "{warnings}");
    wait_finding(&test, "archive-key-kept", &kept(&first));
    let last_check = with_keys(&new, &["verify", "--archive", "--http-addr", &test.node(1).http]);
    assert!(last_check.unwrap_err().contains(&old_fingerprint));

    restart_with_archive(&mut test, 1, &wrong_order, &by_flag.url());
    test.wait("the warning", || test.node(1).log().contains(&kept(&by_config)));
    wait_finding(&test, "archive-key-kept", &old_fingerprint);
    test.wait("a healthy status", || verdict(&test)["level"] == "ok");

    restart(&mut test, 1, &format!("{new},{old}"));
    by_flag.wait_recorded(&test, write(&test, "main", 2));
    let warnings = switch_to(&test, &rotated);
    assert!(warnings.contains(&new_fingerprint) && !warnings.contains("warning"), "{warnings}");
    test.wait("the mark", || manifest(&by_flag)["successor"] == rotated.url());
    assert_named(&test, &new, &new_fingerprint);
    assert!(!verdict(&test).to_string().contains("archive-key-kept"));
}

#[test]
fn a_plain_archive_degrades_a_copy_of_an_encrypted_one_until_it_is_accepted() {
    let (original, plain, encrypted, key) = (Site::new(), Site::new(), Site::new(), new_key());
    let mut test = start(1, &key, &["--archive", &original.url()]);
    original.wait_recorded(&test, write(&test, "main", 1));
    test.stop(1);
    let mut copy = start(1, &key, &["--restore-from", &original.url(), "--archive", &plain_url(&plain)]);
    let address = copy.node(1).http.clone();
    let run = |words: &[&str]| quire(&[words, &["--http-addr", &address]].concat()).status.code();
    plain.wait_recorded(&copy, write(&copy, "main", 2));
    wait_finding(&copy, "archive-unencrypted", "`quire config set expect-encryption off`");
    assert_eq!(run(&["status"]), Some(3));

    // The node needs neither the flag nor the key any more.
    restart_with_archive(&mut copy, 1, "", &plain_url(&plain));
    copy.wait("the fault", || run(&["status"]) == Some(3));
    for (value, code) in [("off", 0), ("on", 3)] {
        assert_eq!(run(&["config", "set", "expect-encryption", value]), Some(0));
        copy.wait("the status to follow", || run(&["status"]) == Some(code));
    }
    restart_with_archive(&mut copy, 1, &key, &encrypted.url());
    copy.wait("a healthy status", || verdict(&copy)["level"] == "ok");
}
