//! Encrypted archives: what the store sees, and what a missing or wrong key does. `.ci/full encryption` also runs the other
//! tests of the archive with a key.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use crate::archive_history::write;
use quire_node_archive::format::chain::File;
use quire_node_archive::key::{ArchiveKeys, KEY_VARIABLE};
use quire_node_archive::store::{Archive, ArchiveManifest};
use quire_tests::admin::quire;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::hosts::{skip, stock};
use quire_tests::http::{get, ok, post};
use quire_tests::programs;
use quire_tests::toolchains::require;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

const ROWS: &str = "SELECT group_concat(n) FROM t";

pub(crate) fn new_key() -> String {
    let line = String::from_utf8(quire(&["archive-key"]).stdout).unwrap();
    line.strip_prefix("QUIRE_ARCHIVE_KEY=").and_then(|key| key.strip_suffix('\n')).unwrap().to_owned()
}

/// Sets the keys of a node's next start.
pub(crate) fn set_keys(test: &mut TestCluster, node: u64, keys: &str) {
    test.node_mut(node).env = vec![(KEY_VARIABLE.into(), keys.into())];
}

pub(crate) fn restart(test: &mut TestCluster, node: u64, keys: &str) {
    test.stop(node);
    set_keys(test, node, keys);
    test.start_node(node);
    test.wait("the node to be ready", || test.node(node).is_ready() && test.node(node).leader().is_some());
}

pub(crate) fn start(nodes: u64, keys: &str, flags: &[&str]) -> TestCluster {
    let mut test = TestCluster::prepare(nodes, flags);
    (1..=nodes).for_each(|node| set_keys(&mut test, node, keys));
    test.cluster.start().unwrap();
    test
}

/// Runs `quire` with these keys. Returns its output, or its errors.
pub(crate) fn with_keys(keys: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(&programs().quire).args(arguments).env(KEY_VARIABLE, keys).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

pub(crate) fn verdict(test: &TestCluster) -> Value {
    get(&test.node(1).http, "/nodes?details&ver=2").json()["verdict"].take()
}

pub(crate) fn wait_finding(test: &TestCluster, cause: &str, words: &str) {
    test.wait(words, || {
        let matches = |it: &Value| it["cause"] == cause && it["message"].as_str().unwrap().contains(words);
        verdict(test)["findings"].as_array().unwrap().iter().any(matches)
    });
}

/// An encrypted archive in a directory.
pub(crate) struct Site(tempfile::TempDir);

impl Site {
    pub(crate) fn new() -> Site {
        Site(tempfile::Builder::new().prefix("quire-archive-").tempdir().unwrap())
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.0.path().join("archive")
    }

    pub(crate) fn url(&self) -> String {
        format!("age+file://{}", self.path().display())
    }

    pub(crate) fn wait_recorded(&self, test: &TestCluster, entry: u64) {
        test.wait("the manifest to have the entry", || {
            let bytes = std::fs::read(self.path().join("quire.json")).unwrap_or_default();
            let manifest: Value = serde_json::from_slice(&bytes).unwrap_or_default();
            manifest["index"].as_u64() >= Some(entry) && manifest["open"] == json!({})
        });
    }

    fn objects(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let found = Command::new("find").arg(self.path()).args(["-type", "f"]).output().unwrap().stdout;
        let found = String::from_utf8(found).unwrap();
        found.lines().map(|path| (path.into(), std::fs::read(path).unwrap())).collect()
    }

    pub(crate) fn restored_rows(&self, url: &str, keys: &str) -> Result<String, String> {
        let out = self.0.path().join("out.db");
        with_keys(keys, &["restore", "--archive", url, "--db", "main", "--force", out.to_str().unwrap()])?;
        Ok(stock(&out, ROWS).unwrap())
    }
}

#[test]
fn a_cluster_that_lost_all_disks_returns_only_with_the_key() {
    let (site, key) = (Site::new(), new_key());
    let mut test = start(3, &key, &["--archive", &site.url()]);
    let (first, mistake) = (write(&test, "main", 1), write(&test, "main", 2));
    write(&test, "main", 3);
    let address = test.node(test.followers()[0]).http.clone();
    let past = post(&address, &format!("/db/query?at={first}"), &json!([ROWS]).to_string());
    assert_eq!(past.json()["results"][0]["values"], json!([["1"]]), "{past:?}");
    // The commands that ask a node need no key.
    with_keys("", &["undo", &mistake.to_string(), "--yes", "--http-addr", &address]).unwrap();
    let verify = ["verify", "--archive", "--http-addr", &address];
    assert!(with_keys("", &verify).unwrap_err().contains("itself, but QUIRE_ARCHIVE_KEY is not set"));
    with_keys(&key, &verify).unwrap();
    site.wait_recorded(&test, write(&test, "main", 4));
    for node in &test.cluster.nodes {
        let paths = ["/status", "/config", "/debug/vars", "/nodes?details"];
        for text in paths.map(|path| get(&node.http, path).body).into_iter().chain([node.log()]) {
            assert!(!text.contains(&key[20..40]) && !text.contains("age1pq"), "{text}");
        }
    }
    (1..=3).for_each(|node| test.kill(node));
    drop(test);
    let objects = site.objects();
    for (path, bytes) in &objects {
        let is_age = path.extension().unwrap() == "age" && bytes.starts_with(b"age-encryption.org/v1\n");
        let name = path.file_name().unwrap().to_str().unwrap();
        // A kill may leave a temporary file or a probe.
        assert!(is_age || name.starts_with("quire.") || name.contains(".age#"), "{name}");
        assert!(!String::from_utf8_lossy(bytes).contains("CREATE TABLE"), "{name}");
    }

    let plain_url = site.path().display().to_string();
    for (url, keys, why) in [
        (site.url(), "", "QUIRE_ARCHIVE_KEY is not set"),
        (site.url(), &key[..40], "key 1 of QUIRE_ARCHIVE_KEY is not valid"),
        (site.url(), &new_key(), "lacks the key that the archive is encrypted with"),
        (plain_url, &key, "put age+ before its URL"),
    ] {
        let mut empty = TestCluster::prepare(1, &["--archive", &url, "--archive-takeover"]);
        set_keys(&mut empty, 1, keys);
        empty.start_node(1);
        assert!(
            !empty.wait_exit(1).success() && empty.node(1).log().contains(why),
            "{}",
            empty.node(1).log()
        );
        assert!(site.restored_rows(&url, keys).unwrap_err().contains(why));
        assert!(site.objects() == objects, "{why}");
    }

    let restored =
        start(1, &format!("{},{key}", new_key()), &["--archive", &site.url(), "--archive-takeover"]);
    site.wait_recorded(&restored, write(&restored, "main", 5));
    assert_eq!(site.restored_rows(&site.url(), &key).unwrap(), "1,3,4,5");
}

/// The key is appended to a file whose last line may lack a newline.
#[test]
fn a_new_key_gets_a_line_of_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let append = r#"quire archive-key >>node.env; . ./node.env"#;
    for (before, commands, after) in [
        ("", append, ""),
        ("A=1\n", append, "A=1\n"),
        ("A=1", append, "A=1\n"),
        (
            "",
            r#"env "$(quire archive-key)" printenv QUIRE_ARCHIVE_KEY | sed s/^/QUIRE_ARCHIVE_KEY=/ >node.env"#,
            "",
        ),
        ("", r#"export $(quire archive-key); env | grep ^QUIRE_ARCHIVE_KEY= >node.env"#, ""),
        ("", r#"eval "$(quire archive-key)"; echo "QUIRE_ARCHIVE_KEY=$QUIRE_ARCHIVE_KEY" >node.env"#, ""),
    ] {
        let file = dir.path().join("node.env");
        std::fs::write(&file, before).unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!(r#"quire() {{ "$0" "$@"; }}; {commands}"#)]).arg(&programs().quire);
        let output = shell.env_remove(KEY_VARIABLE).current_dir(dir.path()).output().unwrap();
        assert!(output.status.success(), "{commands}: {output:?}");
        let content = std::fs::read_to_string(&file).unwrap();
        let (others, key) = content.split_once("QUIRE_ARCHIVE_KEY=").unwrap();
        assert_eq!(others, after, "{commands}");
        assert!(ArchiveKeys::parse(key).is_ok(), "{commands}");
    }
}

#[test]
fn a_new_cluster_without_a_key_uploads_nothing() {
    let site = Site::new();
    let mut test = TestCluster::prepare(1, &["--archive", &site.url()]);
    set_keys(&mut test, 1, "");
    test.start_node(1);
    assert!(!test.wait_exit(1).success() && test.node(1).log().contains("quire archive-key"));
    assert!(site.objects().is_empty());
}

#[test]
fn a_member_with_a_wrong_key_serves_and_reports_it_before_a_failover() {
    let (site, key) = (Site::new(), new_key());
    let mut test = start(3, &key, &["--archive", &site.url()]);
    test.make_leader(1);
    site.wait_recorded(&test, write(&test, "main", 1));
    restart(&mut test, 3, &new_key());
    wait_finding(&test, "archive-failing", "lacks the key");
    ok(&test.node(3).http, "/db/execute", r#"["INSERT INTO t VALUES (2)"]"#);
    restart(&mut test, 3, &key);
    test.wait("the fault to end", || verdict(&test)["level"] == "ok");
    site.wait_recorded(&test, write(&test, "main", 3));
    assert_eq!(site.restored_rows(&site.url(), &key).unwrap(), "1,2,3");
}

/// A flag that the cluster has refused has no effect, even after the setting is unset.
#[test]
fn a_changed_flag_starts_no_plain_uploads() {
    let (site, plain, key) = (Site::new(), Site::new(), new_key());
    let mut test = start(1, &key, &["--archive", &site.url()]);
    site.wait_recorded(&test, write(&test, "main", 1));
    test.node_mut(1).set_flags(&["--archive", plain.path().to_str().unwrap()]);
    restart(&mut test, 1, &key);
    site.wait_recorded(&test, write(&test, "main", 2));
    test.wait("the warning", || verdict(&test).to_string().contains("is ignored, as the cluster has age+"));
    with_keys("", &["config", "unset", "archive", "--http-addr", &test.node(1).http]).unwrap();
    test.wait("the warning", || verdict(&test).to_string().contains("the cluster has unset it"));
    assert!(!plain.path().join("main").exists());
}

/// The cluster still uploads in plain, although a node's flag asks for encryption.
#[test]
fn the_status_names_a_flag_that_the_cluster_refuses() {
    let (plain, site) = (Site::new(), Site::new());
    let mut test = start(2, "", &["--archive", plain.path().to_str().unwrap()]);
    write(&test, "main", 1);
    test.wait_setting("archive", &format!("file://{}", plain.path().display()));
    test.node_mut(2).set_flags(&["--archive", &site.url()]);
    restart(&mut test, 2, &new_key());
    wait_finding(&test, "refused-flag", "has none");
    test.wait("a healthy status, which a rolling restart waits for", || verdict(&test)["level"] == "ok");
}

#[test]
fn encryption_is_turned_on_and_rotated_once_all_members_have_the_key() {
    let (plain, first, second) = (Site::new(), Site::new(), Site::new());
    let (old, new) = (new_key(), new_key());
    let mut test = start(3, "", &["--archive", plain.path().to_str().unwrap()]);
    write(&test, "main", 1);
    let address = test.node(1).http.clone();
    let switch_to =
        |site: &Site| with_keys("", &["config", "set", "archive", &site.url(), "--http-addr", &address]);
    (1..=2).for_each(|node| restart(&mut test, node, &old));
    wait_finding(&test, "archive-key-unused", "is not encrypted");
    test.wait("a healthy status, which a rolling restart waits for", || verdict(&test)["level"] == "ok");
    assert!(switch_to(&first).unwrap_err().contains("has none: QUIRE_ARCHIVE_KEY is not set"));
    restart(&mut test, 3, &format!("{new},{old}"));
    assert!(switch_to(&first).unwrap_err().contains("has another first key"));
    assert!(!first.path().exists());
    restart(&mut test, 3, &old);
    assert!(switch_to(&plain).unwrap_err().contains("give the new one another path"));
    switch_to(&first).unwrap();
    first.wait_recorded(&test, write(&test, "main", 2));
    test.wait("the warning to end", || !verdict(&test).to_string().contains("archive-key-unused"));

    (1..=3).for_each(|node| restart(&mut test, node, &format!("{new},{old}")));
    first.wait_recorded(&test, write(&test, "main", 3));
    switch_to(&second).unwrap();
    second.wait_recorded(&test, write(&test, "main", 4));
    assert_eq!(first.restored_rows(&first.url(), &old).unwrap(), "1,2,3");
    assert_eq!(second.restored_rows(&second.url(), &new).unwrap(), "1,2,3,4");
    assert!(second.restored_rows(&second.url(), &old).is_err());

    // A forgotten prefix must not turn encryption off, so a plain archive needs an `unset` first.
    let third = Site::new();
    let config = |words: &[&str]| with_keys("", &[&["config"], words, &["--http-addr", &address]].concat());
    let set_plain = || config(&["set", "archive", third.path().to_str().unwrap()]);
    assert!(set_plain().unwrap_err().contains("`quire config unset archive`"));
    assert!(!third.path().exists());
    config(&["unset", "archive"]).unwrap();
    set_plain().unwrap();
}

/// The cluster of `archive-3.tar.xz` inserted 1, 2 and 3, and dropped the database `gone`.
#[test]
fn an_archive_of_version_3_is_restored() {
    let site = Site::new();
    let golden = quire_tests::package_file("golden/archive-3.tar.xz");
    assert!(
        Command::new("tar").arg("-xf").arg(golden).current_dir(site.0.path()).status().unwrap().success()
    );
    let key = std::fs::read_to_string(site.0.path().join("test-key")).unwrap();
    assert_eq!(site.restored_rows(&site.url(), &key).unwrap(), "1,2,3");
}

#[tokio::test]
async fn the_reference_age_decrypts_an_object_to_the_plain_archives_bytes() {
    if let Err(why) = require("age", "--version") {
        return skip(&why.to_string());
    }
    let (plain, encrypted, key) = (Site::new(), Site::new(), new_key());
    let open = |site: &Site| Archive::open(site.path().to_str().unwrap(), true).unwrap();
    let content: Vec<u8> = (0..300_000_u32).flat_map(u32::to_le_bytes).collect();
    for archive in [open(&plain), open(&encrypted).with_keys(ArchiveKeys::parse(&key))] {
        archive.create_manifest(&ArchiveManifest { version: 1, ..ArchiveManifest::default() }).await.unwrap();
        archive.of("app").create(File::new(0, 2, 3), 0).finish(content.clone()).await.unwrap();
    }
    let (identity, name) =
        (encrypted.0.path().join("key"), "app/ltx/0/0000000000000002-0000000000000003.ltx");
    std::fs::write(&identity, &key).unwrap();
    let decrypt =
        |file: &Path| Command::new("age").args(["-d", "-i"]).arg(&identity).arg(file).output().unwrap();
    let output = decrypt(&encrypted.path().join(format!("{name}.age")));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.stdout == std::fs::read(plain.path().join(name)).unwrap());
}
