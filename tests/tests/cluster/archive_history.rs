//! An empty directory restores its archive and continues it; any other history is kept out of it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_node::{now, rfc3339};
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::archive::{is_encrypted, location, suffix};
use quire_tests::chaos::disk::{self, Disk};
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::hosts::{Host, Program, stock};
use quire_tests::http::{get, post, request, snapshot};
use quire_tests::programs;
use serde_json::{Value, json};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

const ROWS: &str = "SELECT coalesce(group_concat(n), '') FROM t";
const TAKEOVER: &str = "--archive-takeover";

/// An archive in a directory, named by its path.
pub(crate) struct Site(tempfile::TempDir);

impl Site {
    pub(crate) fn new() -> Site {
        Site(tempfile::Builder::new().prefix("quire-archive-").tempdir().unwrap())
    }

    pub(crate) fn path(&self) -> String {
        self.0.path().join("archive").display().to_string()
    }

    fn url(&self) -> String {
        location(format!("file://{}", self.path()))
    }

    fn record_path(&self) -> PathBuf {
        Path::new(&self.path()).join("quire.json")
    }

    pub(crate) fn record(&self) -> Value {
        std::fs::read(self.record_path()).map_or(Value::Null, |bytes| serde_json::from_slice(&bytes).unwrap())
    }

    /// A lone node with this archive, whose record has the rows 1 and 2.
    fn start(&self, flags: &[&str]) -> TestCluster {
        let test = TestCluster::start(1, &[&["--archive", &self.url()], flags].concat());
        write(&test, "main", 1);
        self.wait_recorded(&test, write(&test, "main", 2));
        test
    }

    pub(crate) fn wait_recorded(&self, test: &TestCluster, entry: u64) {
        test.wait("the archive's record to have the entry", || {
            let record = self.record();
            record["index"].as_u64() >= Some(entry)
                && record["version"] == if is_encrypted() { 3 } else { 2 }
                && record["open"] == json!({})
        });
    }

    /// Backdates the manifest by an hour.
    fn expire_lease(&self) {
        let file = std::fs::File::open(self.record_path()).unwrap();
        file.set_modified(SystemTime::now() - Duration::from_secs(3600)).unwrap();
    }

    /// Makes the lease outlast a slow machine, and the writer's clock seem far behind. The writer must not be running.
    fn extend_lease(&self) {
        let mut record = self.record();
        (record["interval"], record["writer"]["time"]) = (600_000.into(), 0.into());
        std::fs::write(self.record_path(), record.to_string()).unwrap();
    }

    /// The rows of a restored state.
    pub(crate) fn rows(&self, flags: &[&str]) -> String {
        let out = self.0.path().join("out.db");
        quire_json(
            &[&["restore", "--archive", &self.url(), "--force", out.to_str().unwrap()], flags].concat(),
        );
        stock(&out, ROWS).unwrap()
    }

    /// The names and contents of all files.
    fn files(&self) -> Vec<u8> {
        let script = "find . -type f -exec sha256sum {} + | sort";
        Command::new("sh").args(["-c", script]).current_dir(self.path()).output().unwrap().stdout
    }
}

/// Inserts a row, and returns its entry.
pub(crate) fn write(test: &TestCluster, database: &str, row: u64) -> u64 {
    let address = &test.node(test.leader()).http;
    if database != "main" {
        post(address, &format!("/db/create?db={database}"), "");
    }
    let sql = json!(["CREATE TABLE IF NOT EXISTS t(n)", format!("INSERT INTO t VALUES ({row})")]);
    let response =
        post(address, &format!("/db/execute?db={database}&transaction&raft_index"), &sql.to_string());
    assert!(response.is_done(), "{response:?}\n{}", test.cluster.logs(20));
    response.json()["raft_index"].as_u64().unwrap()
}

fn read(test: &TestCluster, node: u64, database: &str) -> Value {
    let address = &test.node(node).http;
    test.wait("the node to be ready", || {
        test.node(node).is_responding() && get(address, "/readyz?sync").status == 200
    });
    let response = post(address, &format!("/db/query?db={database}&level=none"), &json!([ROWS]).to_string());
    response.json()["results"][0]["values"][0][0].take()
}

/// Kills the node, and replaces its disk.
fn lose_disk(test: &mut TestCluster, node: u64) {
    test.kill(node);
    // Renamed, so that the new directory gets other inodes, as on another machine.
    let lost = tempfile::tempdir_in(test.dir.path()).unwrap().keep();
    std::fs::rename(&test.node(node).dir, lost.join("disk")).unwrap();
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-aT").arg(from).arg(to).status().unwrap().success());
}

/// Waits until the status field at this JSON pointer contains `words`.
fn wait_status(test: &TestCluster, node: u64, pointer: &str, words: &str) {
    let matches = |found: &Value| found.as_str().is_some_and(|text| text.contains(words));
    test.wait(words, || test.node(node).store().pointer(pointer).is_some_and(matches));
}

/// Later commits can't be restored across the bad file, so they need a new snapshot.
#[test]
fn a_bad_file_that_a_verification_finds_is_followed_by_a_snapshot() {
    let site = Site::new();
    let test = TestCluster::start(2, &["--archive", &site.url()]);
    test.make_leader(1);
    // A snapshot is otherwise due only when the later files are as large.
    let ballast = r#"["CREATE TABLE ballast AS SELECT randomblob(2000000)"]"#;
    assert!(post(&test.node(1).http, "/db/execute", ballast).is_done());
    (1..=3).for_each(|row| site.wait_recorded(&test, write(&test, "main", row)));
    let files =
        Path::new(&site.path()).join("main/ltx/0").read_dir().unwrap().map(|file| file.unwrap().path());
    let mut files =
        Vec::from_iter(files.filter(|file| file.to_str().unwrap().ends_with(&format!(".ltx{}", suffix()))));
    files.sort();
    std::fs::File::options().write(true).open(&files[files.len() - 2]).unwrap().set_len(150).unwrap();

    let verify = ["verify", "--archive", "--http-addr", &test.node(2).http];
    let printed = String::from_utf8(quire(&verify).stdout).unwrap();
    assert!(
        printed.contains("is corrupt") && printed.contains("The leader uploads a new snapshot"),
        "{printed}"
    );
    test.wait("the repair", || quire(&["status", "--http-addr", &test.node(2).http]).status.success());
    site.wait_recorded(&test, write(&test, "main", 4));
    assert_eq!(site.rows(&[]), "1,2,3,4");
    quire_json(&verify);
    assert_eq!(post(&test.node(2).http, "/verify?damaged=other", "").status, 400);
}

#[test]
fn an_archive_that_cannot_be_listed_is_a_fault_until_it_can() {
    let site = Site::new();
    let test = site.start(&[]);
    let has_fault = || get(&test.node(1).http, "/nodes?ver=2&details").body.contains("archive-unlisted");
    // Even root can't list a link to itself.
    let looping = Path::new(&site.path()).join("main/ltx/1");
    symlink(&looping, &looping).unwrap();
    test.wait("the fault", has_fault);
    assert_eq!(quire(&["status", "--http-addr", &test.node(1).http]).status.code(), Some(3));
    std::fs::remove_file(looping).unwrap();
    test.wait("its end", || !has_fault());
}

#[test]
fn a_new_disk_restores_the_archive_and_continues_it() {
    let site = Site::new();
    let mut test = site.start(&["--changes", "main"]);
    let early = write(&test, "shop", 7);
    write(&test, "gone", 1);
    assert!(post(&test.node(1).http, "/db/drop?db=gone", "").is_done());
    let last = write(&test, "main", 3);
    site.wait_recorded(&test, last);
    let before =
        quire_json(&["restore", "--archive", &site.url(), "--list"])["archive"][1]["newest"]["time"].take();
    lose_disk(&mut test, 1);

    test.start_node(1);
    wait_status(&test, 1, "/restoring", "may still be writing it");
    let address = test.node(1).http.clone();
    assert_eq!(get(&address, "/readyz?noleader").status, 503);
    site.expire_lease();
    assert_eq!((read(&test, 1, "main"), read(&test, 1, "shop")), (json!("1,2,3"), json!("7")));
    assert!(!get(&address, "/db/list").body.contains("gone"));

    site.wait_recorded(&test, write(&test, "main", 4));
    assert_eq!(site.rows(&[]), "1,2,3,4");
    assert_eq!(site.rows(&["--at", &early.to_string()]), "1,2");
    assert_eq!(site.rows(&["--at", before.as_str().unwrap()]), "1,2,3");
    let list = quire_json(&["restore", "--archive", &site.url(), "--list"]);
    assert!(
        list["archive"].as_array().unwrap().iter().all(|database| database["gaps"] == json!([])),
        "{list}"
    );
    assert_eq!(quire_json(&["verify", "--archive", "--files", "--http-addr", &address])["identical"], true);
    assert_eq!(site.record()["epochs"].as_array().unwrap().len(), 2);

    // A position that was never archived, and one that the cluster hasn't reached.
    let reached = test.node(1).store()["fsm_index"].as_u64().unwrap();
    for (from, why) in [(last + 100, "may be lost"), (reached + 100, "another history")] {
        let response = get(&address, &format!("/db/changes?from={from}"));
        assert!(response.status == 410 && response.body.contains(why), "{response:?}");
    }
    let older = get(&address, &format!("/db/changes?from={}&to=now", last + 100));
    assert!(older.status != 200 && older.body.contains("may be lost"), "{older:?}");
    if Program::Cli.is_available() {
        let mut app = Host::open(Program::Cli, &test.node(1).database("main"));
        app.sql(&format!("PRAGMA quire_session = {last}")).unwrap();
        assert_eq!(app.sql(ROWS).unwrap(), ["1,2,3,4"]);
        let mut app = Host::open(Program::Cli, &test.node(1).database("main"));
        app.sql(&format!("PRAGMA quire_session = {}", last + 100)).unwrap();
        assert!(app.sql(ROWS).is_err() && app.log().contains("may be lost"), "{}", app.log());
    }

    test.kill(1);
    test.start_node(1);
    site.wait_recorded(&test, write(&test, "main", 5));
    assert_eq!(site.rows(&[]), "1,2,3,4,5");
}

/// The last archived state must not be returned as the state at a later commit.
#[test]
fn points_in_time_that_a_restore_may_have_lost_are_refused() {
    let site = Site::new();
    let mut test = TestCluster::start(1, &["--archive", &site.url(), TAKEOVER]);
    write(&test, "main", 1);
    let last = write(&test, "main", 2);
    site.wait_recorded(&test, last);
    let (archive, away) = (site.path(), site.0.path().join("away"));
    std::fs::rename(&archive, &away).unwrap();
    std::fs::write(&archive, "").unwrap();
    wait_status(&test, 1, "/archive/error", "");
    let (lost, time) = (write(&test, "main", 8), rfc3339(now()));
    lose_disk(&mut test, 1);
    std::fs::remove_file(&archive).unwrap();
    std::fs::rename(&away, &archive).unwrap();
    test.start_node(1);
    assert_eq!(read(&test, 1, "main"), "1,2");
    site.wait_recorded(&test, write(&test, "main", 3));
    let out = site.0.path().join("lost.db");
    for at in [lost.to_string(), time] {
        let printed = quire_fails(&["restore", "--archive", &site.url(), "--at", &at, out.to_str().unwrap()]);
        assert!(printed.contains("may be lost") && printed.contains(&format!("entry {last}")), "{printed}");
    }
    assert_eq!(site.rows(&["--at", &last.to_string()]), "1,2");
}

/// The clock passes that time twice, with a commit in between, so the error names both entries.
#[test]
fn a_time_made_ambiguous_by_a_clock_step_is_refused() {
    let site = Site::new();
    let mut test = TestCluster::prepare(1, &["--archive", &site.url()]);
    let clock = Disk::create(site.0.path().join("control")).unwrap();
    test.node_mut(1).env = clock.environment(&disk::build(site.0.path()).unwrap(), &test.node(1).dir);
    // Both passes are in the past.
    clock.set_clock_offset(-7200).unwrap();
    test.cluster.start().unwrap();
    let first = write(&test, "main", 1);
    let set_clock = |seconds: i64| {
        clock.set_clock_offset(seconds).unwrap();
        test.wait("the node to follow its clock", || {
            site.wait_recorded(&test, write(&test, "other", 0));
            site.record()["time"].as_u64() > Some(now().saturating_add_signed(1000 * seconds - 600_000))
        });
    };
    set_clock(-3600);
    write(&test, "other", 0);
    clock.set_clock_offset(-7200).unwrap();
    let recorded_until =
        || site.record()["uncertain"].as_array()?.iter().filter_map(|it| it["to"].as_u64()).max();
    test.wait("the step to be recorded", || recorded_until().is_some());
    let (second, ambiguous) = (write(&test, "main", 2), now() - 7_200_000);
    test.wait("the commit's time to be recorded", || recorded_until() > Some(ambiguous));
    set_clock(0);

    let (at, out) = (rfc3339(ambiguous), site.0.path().join("twice.db"));
    let printed = quire_fails(&[
        "restore",
        "--archive",
        &site.url(),
        "--db",
        "main",
        "--at",
        &at,
        out.to_str().unwrap(),
    ]);
    assert!([first, second].iter().all(|entry| printed.contains(&format!("at entry {entry} "))), "{printed}");
    // The clock has skipped these times, or passed them once.
    for (ago, rows) in [(5_400_000, "1"), (1_800_000, "1,2")] {
        assert_eq!(site.rows(&["--db", "main", "--at", &rfc3339(now() - ago)]), rows);
    }
}

#[test]
fn a_leader_that_cannot_reach_the_archive_hands_over() {
    let site = Site::new();
    let mut test = TestCluster::prepare(3, &["--archive", &location("/proc/self/cwd/archive")]);
    // Each node resolves the URL in its own working directory, as it would a mount point.
    let mount = |id: u64| site.0.path().join(format!("mount{id}"));
    for id in 1..=3 {
        std::fs::create_dir_all(site.path()).and_then(|()| std::fs::create_dir(mount(id))).unwrap();
        symlink(site.path(), mount(id).join("archive")).unwrap();
        let script = format!(
            "#!/bin/sh\ncd '{}' && exec '{}' \"$@\"\n",
            mount(id).display(),
            programs().quire.display()
        );
        // Written by another process: a thread that forks meanwhile would keep the file busy.
        let write = ["-c", r#"printf %s "$1" >"$0" && chmod +x "$0""#];
        test.node_mut(id).program = mount(id).join("quire");
        assert!(
            Command::new("sh")
                .args(write)
                .arg(&test.node(id).program)
                .arg(script)
                .status()
                .unwrap()
                .success()
        );
    }
    test.cluster.start().unwrap();
    site.wait_recorded(&test, write(&test, "main", 1));
    let leader = test.leader();
    let link = mount(leader).join("archive");
    std::fs::remove_file(&link).and_then(|()| std::fs::write(&link, "")).unwrap();
    // The node has the directory open, and notices the failure when it becomes leader again.
    test.stop(leader);
    test.node_mut(leader).env = vec![("QUIRE_CLAIMS_FIT".into(), "1".into())];
    test.start_node(leader);
    wait_status(&test, leader, "/archive/error", "");
    let term = || test.node(leader).raft()["term"].as_u64();
    let before = term();
    test.wait("a transfer to the node", || {
        post(
            &test.node(test.leader()).http,
            "/leader?wait",
            &json!({ "id": leader.to_string() }).to_string(),
        );
        term() > before
    });
    test.wait("the handover", || test.leader() != leader);
    site.wait_recorded(&test, write(&test, "main", 2));
    assert_eq!(site.rows(&[]), "1,2");
}

/// The new leader's log begins after the archive's end. The states in between are still archived, as the previous leader has
/// them.
#[test]
fn a_new_member_that_leads_at_once_leaves_no_gap() {
    let site = Site::new();
    let (mut test, skipped) = with_short_log(&site);
    let (address, new) = (test.node(1).http.clone(), 2);
    test.wait("a transfer to be refused", || {
        let response =
            post(&address, "/leader?wait&timeout=2s", &json!({ "id": new.to_string() }).to_string());
        assert_eq!(response.status, 503, "{response:?}");
        response.body.contains("its log lacks entries that the archive needs")
    });
    test.kill(new);
    test.node_mut(new).env = vec![("QUIRE_CLAIMS_FIT".into(), "1".into())];
    test.start_node(new);
    let term = || test.node(new).raft()["term"].as_u64();
    let before = term();
    // At first, the node that has the entries can't take over.
    let obstacle = Path::new(&site.path()).join("quire.probe-1");
    std::fs::create_dir(&obstacle).unwrap();
    test.wait("a transfer to the new member", || {
        post(&address, "/leader?wait", &json!({ "id": new.to_string() }).to_string());
        term() > before
    });
    test.wait("its uploader", || test.node(new).store()["archive"]["uploads"] == true);
    let why = quire_fails(&["leader", "--to", "1", "--http-addr", &address]);
    assert!(why.contains("can't write the archive"), "{why}");
    std::fs::remove_dir(&obstacle).unwrap();
    test.wait("the archive", || quire(&["verify", "--archive", "--http-addr", &address]).status.success());
    assert_eq!(site.rows(&["--at", &skipped.to_string()]), "1,2,3");
}

/// Two voters. Only the log of the first has the returned entry, which added row 3 and isn't archived yet.
fn with_short_log(site: &Site) -> (TestCluster, u64) {
    let mut test = site.start(&[]);
    let address = test.node(1).http.clone();
    test.wait("a purge", || snapshot(&address, "").status == 204);
    quire_json(&["config", "set", "archive-interval", "3600", "--http-addr", &address]);
    let pending = write(&test, "main", 3);
    write(&test, "main", 4);
    snapshot(&address, "");
    let new = test.cluster.add().unwrap();
    test.node_mut(new).set_flags(&[]);
    test.start_node(new);
    test.wait_voters(&[1, new]);
    assert_eq!(read(&test, new, "main"), "1,2,3,4");
    assert!(test.node(new).raft()["purged_index"].as_u64() > Some(pending));
    (test, pending)
}

fn assert_no_gap(site: &Site, test: &TestCluster, pending: u64) {
    write(test, "main", 5);
    let verify = || quire(&["verify", "--archive", "--http-addr", &test.node(2).http]).status.success();
    test.wait("the archive", verify);
    assert_eq!(site.rows(&["--at", &pending.to_string()]), "1,2,3");
}

/// Commits that are only in the old node's log must be archived before that node is removed.
#[test]
fn moving_a_single_node_leaves_no_gap() {
    for fails_at_first in [false, true] {
        let site = Site::new();
        let (mut test, pending) = with_short_log(&site);
        let remove = ["remove", "1", "--http-addr", &test.node(2).http];
        if fails_at_first {
            test.wait("the manifest to count both", || site.record()["writer"]["voters"] == 2);
            let manifest = std::fs::read(site.record_path()).unwrap();
            std::fs::write(site.record_path(), "{").unwrap();
            let why = quire_fails(&remove);
            assert!(why.contains("only in the log of node 1"), "{why}");
            std::fs::write(site.record_path(), manifest).unwrap();
        }
        test.wait("the removal", || quire(&remove).status.success());
        test.kill(1);
        assert_no_gap(&site, &test, pending);
    }
}

#[test]
fn restarting_the_only_voter_with_the_unarchived_log_leaves_no_gap() {
    let site = Site::new();
    let (mut test, pending) = with_short_log(&site);
    test.stop(1);
    test.start_node(1);
    test.wait_voters(&[1, 2]);
    assert_no_gap(&site, &test, pending);
}

/// The successor lacks the entries, too, and its archive fault must not hide that.
#[test]
fn a_leader_uploads_before_it_leaves_to_a_voter_that_cannot_reach_the_archive() {
    let site = Site::new();
    let (mut test, pending) = with_short_log(&site);
    // Only node 2 can't write its probe.
    std::fs::create_dir_all(Path::new(&site.path()).join("quire.probe-2/blocked")).unwrap();
    test.stop(1);
    assert_eq!(site.rows(&["--at", &pending.to_string()]), "1,2,3");
}

/// A restored catalog must not name a database that the archive lacks, as the app would get an empty one.
#[test]
fn a_catalog_is_archived_after_the_databases_of_its_directory() {
    let site = Site::new();
    let test = site.start(&[]);
    let address = &test.node(1).http;
    quire_json(&["config", "set", "archive-interval", "3600", "--http-addr", address]);
    write(&test, "data.ann", 7);
    write(&test, "data.dir", 1);
    // A drop uploads the pending commits of that database alone.
    assert!(post(address, "/db/drop?db=data.dir", "").is_done());
    test.wait("the catalog's upload", || Path::new(&site.path()).join("data.dir").exists());
    assert_eq!(site.rows(&["--db", "data.ann"]), "7");

    // A database's tombstone is uploaded only after the catalog's pending commits.
    write(&test, "data.dir", 2);
    assert!(post(address, "/db/drop?db=data.ann", "").is_done());
    let journals = Path::new(&site.path()).join("data.ann/journal");
    test.wait("the tombstone", || std::fs::read_dir(&journals).unwrap().count() > 1);
    let catalogs = std::fs::read_dir(Path::new(&site.path()).join("data.dir/ltx/9")).unwrap();
    assert_eq!(catalogs.count(), 2);
}

#[test]
fn an_interrupted_restore_is_retried() {
    let site = Site::new();
    let mut test = site.start(&[TAKEOVER]);
    lose_disk(&mut test, 1);
    for point in ["restore.claimed", "restore.appended", "restore.recorded", "install.stored"] {
        test.start_with_fault(1, Some(point));
        test.wait_killed(1);
        assert_eq!(site.rows(&[]), "1,2", "{point}");
    }
    test.start_with_fault(1, None);
    assert_eq!(read(&test, 1, "main"), "1,2");
    site.wait_recorded(&test, write(&test, "main", 3));
    assert_eq!(site.rows(&[]), "1,2,3");
    let files = std::fs::read_dir(test.node(1).dir.join("db")).unwrap().map(|file| file.unwrap().file_name());
    assert_eq!(files.filter(|name| name.to_string_lossy().contains("aside")).count(), 0);
}

#[test]
fn a_cluster_of_empty_nodes_restores_its_archive() {
    let site = Site::new();
    site.start(&[]).kill(1);
    site.expire_lease();
    let mut test = TestCluster::prepare(3, &[]);
    let all: Vec<_> = test.cluster.nodes.iter().map(|node| node.raft.clone()).collect();
    for id in 1..=3 {
        let others = if id == 1 { all.join(",") } else { all[1..].join(",") };
        // Not the node that starts the cluster.
        let archive = if id == 2 { format!("--archive {}", site.url()) } else { String::new() };
        test.node_mut(id).set_flags(&[format!("{archive} --bootstrap-expect 3 --join {others}").trim()]);
        test.start_node(id);
    }
    (1..=3).for_each(|id| assert_eq!(read(&test, id, "main"), "1,2"));
    test.make_leader(3);
    site.wait_recorded(&test, write(&test, "main", 3));
    test.assert_identical("main", &[ROWS]);
    assert_eq!(site.rows(&[]), "1,2,3");
}

/// Makes a node's wall clock run 40 days ahead from its next start on.
fn set_clock_ahead(site: &Site, test: &mut TestCluster, node: u64) {
    let clock = Disk::create(site.0.path().join("control")).unwrap();
    clock.set_clock_offset(40 * 86_400).unwrap();
    test.node_mut(node).env = clock.environment(&disk::build(site.0.path()).unwrap(), &test.node(node).dir);
}

/// A file's age is measured by the store's clock, so a recently dropped database stays for its 30 days.
#[test]
fn a_clock_that_is_ahead_of_the_stores_expires_nothing() {
    let site = Site::new();
    let mut test = site.start(&["--archive-keep-days 30"]);
    for name in ["expired", "recent"] {
        site.wait_recorded(&test, write(&test, name, 7));
        assert!(post(&test.node(1).http, &format!("/db/drop?db={name}"), "").is_done());
    }
    site.wait_recorded(&test, write(&test, "main", 3));
    test.stop(1);
    // Databases are compacted in the order of their names, so one of these follows `recent`.
    let path = |name: &str| Path::new(&site.path()).join(name);
    copy(&path("expired"), &path("zz-expired"));
    let backdate = "find expired zz-expired -type f -exec touch -d '35 days ago' {} +";
    assert!(Command::new("sh").args(["-c", backdate]).current_dir(site.path()).status().unwrap().success());
    set_clock_ahead(&site, &mut test, 1);
    test.start_node(1);
    test.wait("old files to expire", || {
        // A commit moves the log's time ahead, too.
        write(&test, "main", 4);
        ["expired", "zz-expired"].iter().all(|name| !path(name).exists())
    });
    assert_eq!(site.rows(&["--db", "recent"]), "7");
}

/// The restore and later commits get the correct time, although the restoring node's clock is 40 days ahead.
#[test]
fn a_restorers_wrong_clock_is_outvoted_by_the_other_founders() {
    let site = Site::new();
    site.start(&[]).kill(1);
    let mut test = TestCluster::prepare(3, &[]);
    let all: Vec<_> = test.cluster.nodes.iter().map(|node| node.raft.clone()).collect();
    set_clock_ahead(&site, &mut test, 1);
    for id in 1..=3 {
        let flags = ["--archive", &site.url(), TAKEOVER, "--bootstrap-expect 3 --join", &all.join(",")];
        test.node_mut(id).set_flags(&flags);
        test.start_node(id);
    }
    assert_eq!(read(&test, 2, "main"), "1,2");
    site.wait_recorded(&test, write(&test, "main", 3));
    let list = quire_json(&["restore", "--archive", &site.url(), "--list"]);
    let (newest, tomorrow) = (list["archive"][0]["newest"]["time"].as_str().unwrap(), now() + 86_400_000);
    assert!(newest < rfc3339(tomorrow).as_str(), "{list}");
    assert!(site.record()["uncertain"][0]["to"].as_u64().unwrap() < tomorrow, "{}", site.record());
}

#[test]
fn a_takeover_stops_the_previous_writer() {
    let site = Site::new();
    let old = site.start(&[]);
    let new = TestCluster::start(1, &["--archive", &site.url(), TAKEOVER]);
    assert_eq!(read(&new, 1, "main"), "1,2");
    write(&old, "main", 8);
    wait_status(&old, 1, "/archive/error", "has taken it over");
    assert_eq!(site.rows(&[]), "1,2");
    site.wait_recorded(&new, write(&new, "main", 3));
    assert_eq!(site.rows(&[]), "1,2,3");
}

#[test]
fn a_staging_copy_never_writes_to_the_archive() {
    let site = Site::new();
    site.start(&[]).stop(1);
    let before = site.files();
    let mut staging = TestCluster::start(1, &["--restore-from", &site.url()]);
    write(&staging, "main", 9);
    let is_warned = |staging: &TestCluster| staging.node(1).log().contains("--restore-from is ignored");
    assert!(!is_warned(&staging));
    staging.stop(1);
    staging.start_node(1);
    assert_eq!(read(&staging, 1, "main"), "1,2,9");
    staging.wait("the warning", || is_warned(&staging));
    staging.stop(1);
    assert_eq!(site.files(), before);
    let both = ["node", "--data-dir", "/nowhere", "--archive", &site.url(), "--restore-from", &site.url()];
    assert!(quire_fails(&both).contains("a copy must not write to it"));
}

/// `--restore-from` counts even if the node with the lowest id lacks it.
#[test]
fn any_founders_restore_from_counts_and_different_ones_are_refused() {
    let (site, other) = (Site::new(), Site::new());
    site.start(&[]).stop(1);
    let mut test = TestCluster::prepare(2, &[]);
    let founding = format!("--bootstrap-expect 2 --join {},{}", test.node(1).raft, test.node(2).raft);
    for (id, site) in [(1, &other), (2, &site)] {
        test.node_mut(id).set_flags(&[&founding, "--restore-from", &site.url()]);
        test.start_node(id);
    }
    assert!(!test.wait_exit(1).success());
    assert!(test.node(1).log().contains("give them the same --restore-from"), "{}", test.node(1).log());
    test.node_mut(1).set_flags(&[&founding]);
    test.start_node(1);
    (1..=2).for_each(|id| assert_eq!(read(&test, id, "main"), "1,2"));
}

#[test]
fn an_archive_that_cannot_be_read_or_restored_does_not_count_as_empty() {
    let site = Site::new();
    let mut test = site.start(&[TAKEOVER]);
    lose_disk(&mut test, 1);
    let (archive, away) = (PathBuf::from(site.path()), site.0.path().join("away"));
    std::fs::rename(&archive, &away).unwrap();
    std::fs::write(&archive, "").unwrap();
    test.start_node(1);
    wait_status(&test, 1, "/restoring", "waiting for the archive");
    assert!(!quire(&["status", "--http-addr", &test.node(1).http]).status.success());
    test.stop(1);

    std::fs::remove_file(&archive).unwrap();
    copy(&away, &archive);
    std::fs::remove_dir_all(archive.join("main")).unwrap();
    test.start_node(1);
    assert!(!test.wait_exit(1).success());
    assert!(test.node(1).log().contains("can't be restored"), "{}", test.node(1).log());

    copy(&away, &archive);
    test.start_node(1);
    assert_eq!(read(&test, 1, "main"), "1,2");
}

/// The record is written up to two seconds after the files, so a restore can't rely on it alone.
#[test]
fn databases_missing_from_the_record_are_restored() {
    let site = Site::new();
    let mut test = site.start(&[TAKEOVER]);
    site.wait_recorded(&test, write(&test, "gone", 1));
    let record = site.record();
    assert!(post(&test.node(1).http, "/db/drop?db=gone", "").is_done());
    site.wait_recorded(&test, write(&test, "late", 7));
    lose_disk(&mut test, 1);
    std::fs::write(site.record_path(), record.to_string()).unwrap();
    let all = quire_json(&[
        "restore",
        "--archive",
        &site.url(),
        "--all",
        site.0.path().join("all").to_str().unwrap(),
    ]);
    let names: Vec<_> = all["restored"].as_array().unwrap().iter().map(|one| &one["database"]).collect();
    assert_eq!(names, ["late", "main"]);
    test.start_node(1);
    assert_eq!(read(&test, 1, "late"), "7");
    site.wait_recorded(&test, write(&test, "late", 8));
    assert_eq!(site.rows(&["--db", "late"]), "7,8");
}

/// The loss is detected even if the record is outdated, and only the archive's files have the lost commits.
#[test]
fn a_recovery_that_loses_archived_commits_is_reported() {
    let site = Site::new();
    let mut test = TestCluster::start(3, &["--archive", &site.url()]);
    site.wait_recorded(&test, write(&test, "main", 1));
    test.wait_applied("main");
    let (record, survivor) = (site.record(), test.followers()[0]);
    test.kill(survivor);
    let lost = write(&test, "main", 8);
    site.wait_recorded(&test, lost);
    (1..=3).filter(|id| *id != survivor).for_each(|id| test.kill(id));
    std::fs::write(site.record_path(), record.to_string()).unwrap();
    let dir = test.node(survivor).dir.display().to_string();
    quire_json(&["recover", "--data-dir", &dir, "--yes"]);
    test.start_node(survivor);
    (2..=4).for_each(|row| _ = write(&test, "main", row));
    wait_status(&test, survivor, "/archive/error", "that this cluster has lost");
    let address = &test.node(survivor).http;
    assert!(!quire(&["verify", "--archive", "--http-addr", address]).status.success());
    // A revert must not bring the lost row into the database.
    let printed =
        quire_fails(&["db", "revert", "--db", "main", "--at", &lost.to_string(), "--http-addr", address]);
    assert!(printed.contains("another history"), "{printed}");

    let new = Site::new();
    quire_json(&["config", "set", "archive", &new.url(), "--http-addr", address]);
    new.wait_recorded(&test, write(&test, "main", 5));
    assert_eq!((new.rows(&[]), site.rows(&[])), ("1,2,3,4,5".to_owned(), "1,8".to_owned()));
    assert_eq!(new.record()["epochs"].as_array().unwrap().len(), 2);
}

/// Index, term and epoch are all the same, so only the checksum distinguishes the two histories.
#[test]
fn a_lone_node_on_an_older_disk_does_not_continue_the_archive() {
    let site = Site::new();
    let mut test = site.start(&[]);
    let (dir, older) = (test.node(1).dir.clone(), test.dir.path().join("older"));
    test.stop(1);
    copy(&dir, &older);
    test.start_node(1);
    let entry = write(&test, "main", 8);
    site.wait_recorded(&test, entry);
    test.stop(1);
    std::fs::remove_dir_all(&dir).unwrap();
    copy(&older, &dir);
    let (archive, away) = (site.path(), site.0.path().join("away"));
    std::fs::rename(&archive, &away).unwrap();
    std::fs::write(&archive, "").unwrap();
    test.start_node(1);
    assert_eq!(write(&test, "main", 3), entry);
    write(&test, "main", 4);
    std::fs::remove_file(&archive).unwrap();
    std::fs::rename(&away, &archive).unwrap();
    wait_status(&test, 1, "/archive/error", "that this cluster has lost");
    assert_eq!(site.rows(&[]), "1,2,8");
}

#[test]
fn a_clone_of_a_lone_node_leaves_the_archive_to_the_original() {
    let site = Site::new();
    let original = site.start(&[]);
    let mut clone = TestCluster::prepare(1, &["--archive", &site.url()]);
    original.node(1).signal(Signal::SIGSTOP).unwrap();
    copy(&original.node(1).dir, &clone.node(1).dir);
    copy(&original.dir.path().join("cluster.key"), &clone.dir.path().join("cluster.key"));
    site.extend_lease();
    clone.start_node(1);
    write(&clone, "main", 8);
    wait_status(&clone, 1, "/archive/error", "this node is a clone");
    // The clone doesn't take over even if the original has stopped cleanly.
    let (running, mut stopped) = (site.record(), site.record());
    (stopped["writer"]["stopped"], stopped["writer"]["host"]) = (true.into(), "restarting".into());
    stopped["writer"]["instance"] = "the next leader".into();
    std::fs::write(site.record_path(), stopped.to_string()).unwrap();
    wait_status(&clone, 1, "/archive/error", "restarting");
    std::fs::write(site.record_path(), running.to_string()).unwrap();
    original.node(1).signal(Signal::SIGCONT).unwrap();
    site.wait_recorded(&original, write(&original, "main", 3));
    assert_eq!(site.rows(&[]), "1,2,3");
}

/// A rehearsal of `quire recover` must not take the archive from the running cluster.
#[test]
fn a_recovered_copy_takes_the_archive_only_once_its_writer_is_silent() {
    rehearse_recovery(|_| ());
}

/// A new cluster writes its first manifest before it has an epoch.
#[test]
fn a_recovered_copy_waits_for_a_manifest_that_names_no_writer() {
    rehearse_recovery(|record| {
        (record["epochs"], record["writer"]) = (json!([]), Value::Null);
        // Version 1 named no writer, and was never encrypted.
        if !is_encrypted() {
            record["version"] = 1.into();
        }
    });
}

fn rehearse_recovery(change_manifest: fn(&mut Value)) {
    let site = Site::new();
    let mut original = TestCluster::start(2, &["--archive", &site.url()]);
    site.wait_recorded(&original, write(&original, "main", 1));
    original.wait_applied("main");
    (1..=2).for_each(|id| original.kill(id));
    site.extend_lease();
    let mut rehearsal = TestCluster::prepare(2, &[]);
    copy(&original.node(2).dir, &rehearsal.node(2).dir);
    copy(&original.dir.path().join("cluster.key"), &rehearsal.dir.path().join("cluster.key"));
    let dir = rehearsal.node(2).dir.display().to_string();
    quire_json(&["recover", "--data-dir", &dir, "--yes"]);
    let mut before = site.record();
    change_manifest(&mut before);
    std::fs::write(site.record_path(), before.to_string()).unwrap();
    rehearsal.start_node(2);
    let entry = write(&rehearsal, "main", 8);
    wait_status(&rehearsal, 2, "/archive/error", "may still be writing it");
    assert_eq!((site.record(), site.rows(&[])), (before, "1".to_owned()));

    site.expire_lease();
    site.wait_recorded(&rehearsal, entry);
    assert_eq!(site.rows(&[]), "1,8");
}

/// A lease of the old duration would expire long before its next renewal.
#[test]
fn a_longer_interval_extends_the_lease_at_once() {
    let site = Site::new();
    let test = site.start(&[]);
    quire_json(&["config", "set", "archive-interval", "3600", "--http-addr", &test.node(1).http]);
    test.wait("the longer lease", || site.record()["interval"] == 3_600_000);
}

/// After a restart, that database's next commit is archived, and the uploads of the others continue.
#[test]
fn a_corrupt_newest_file_is_replaced_by_a_snapshot() {
    let site = Site::new();
    let mut test = site.start(&[]);
    site.wait_recorded(&test, write(&test, "shop", 7));
    test.stop(1);
    let damage =
        "find shop -name '*.ltx*' -exec dd if=/dev/zero of={} bs=8 count=1 conv=notrunc status=none ';'";
    assert!(Command::new("sh").args(["-c", damage]).current_dir(site.path()).status().unwrap().success());
    test.start_node(1);
    // The damage is reported even while the database is idle.
    wait_status(&test, 1, "/archive/error", "shop can't be restored");
    write(&test, "shop", 8);
    site.wait_recorded(&test, write(&test, "main", 3));
    assert_eq!([site.rows(&["--db", "main"]), site.rows(&["--db", "shop"])], ["1,2,3", "7,8"]);
}

#[test]
fn a_corrupt_oldest_file_is_counted_as_a_gap_and_followed_by_a_snapshot() {
    let site = Site::new();
    let test = site.start(&[]);
    let damage = "find main -type f -exec dd if=/dev/zero of={} bs=8 count=1 conv=notrunc status=none ';'";
    assert!(Command::new("sh").args(["-ec", damage]).current_dir(site.path()).status().unwrap().success());
    test.wait("the gap", || test.node(1).store()["archive"]["holes"] == 1);
    test.wait("a snapshot", || test.node(1).log().contains("archived a full snapshot"));
    assert_eq!(site.rows(&[]), "1,2");
}

#[test]
fn the_archive_is_verified_while_a_member_is_down() {
    let site = Site::new();
    let mut test = TestCluster::start(3, &["--archive", &site.url()]);
    site.wait_recorded(&test, write(&test, "main", 1));
    let (leader, followers) = test.roles();
    test.stop(followers[0]);
    test.wait("the archive's result", || {
        let output =
            quire(&["verify", "--archive", "--timeout", "2", "--http-addr", &test.node(leader).http]);
        assert!(!output.status.success());
        let printed = String::from_utf8(output.stdout).unwrap();
        printed.contains("INCOMPLETE") && printed.contains("the archive restores identical databases")
    });
}

/// Kills a node, and gives it new files with the same content. That stands for a reboot, or for a copy of its machine.
fn reboot(test: &mut TestCluster, node: u64) {
    if test.node(node).is_running() {
        test.kill(node);
    }
    let old = tempfile::tempdir_in(test.dir.path()).unwrap().keep().join("disk");
    std::fs::rename(&test.node(node).dir, &old).unwrap();
    copy(&old, &test.node(node).dir);
}

#[test]
fn a_copy_of_a_whole_cluster_takes_the_archive_only_once_its_writer_is_silent() {
    let site = Site::new();
    let mut test = TestCluster::start(3, &["--archive", &site.url()]);
    site.wait_recorded(&test, write(&test, "main", 1));
    (1..=3).for_each(|id| test.node(id).signal(Signal::SIGSTOP).unwrap());
    site.extend_lease();
    let before = site.record();
    (1..=3).for_each(|id| reboot(&mut test, id));
    (1..=3).for_each(|id| test.start_node(id));
    // Neither the copy's first leader takes it, nor the next.
    let mut entry = 0;
    for row in [8, 9] {
        entry = write(&test, "main", row);
        let leader = test.leader();
        test.wait("the leader to wait", || {
            let status = test.node(leader).store()["archive"].take();
            status["uploads"] == true && status["error"].to_string().contains("may still be writing it")
        });
        assert_eq!(site.record(), before);
        if row == 8 {
            test.kill(leader);
        }
    }
    site.expire_lease();
    site.wait_recorded(&test, entry);
    assert_eq!(site.rows(&[]), "1,8,9");
}

/// Only the other voter has met the writer that the manifest names. Its answer spares the node the wait for its own lease.
#[test]
fn a_rebooted_leader_asks_the_other_members_for_the_writer() {
    let site = Site::new();
    let mut test = TestCluster::start(2, &["--archive", &site.url(), "--leader manual"]);
    // The other node never stands for election.
    test.stop(2);
    test.node_mut(2).set_flags(&["--archive", &site.url(), "--election-timeout-ms 600000"]);
    test.start_node(2);
    test.wait_voters(&[1, 2]);
    site.wait_recorded(&test, write(&test, "main", 1));
    test.wait("the nodes to meet", || test.node(2).store()["archive"]["complete_until"].is_u64());
    test.kill(1);
    site.extend_lease();
    reboot(&mut test, 1);
    test.start_node(1);
    site.wait_recorded(&test, write(&test, "main", 2));
    assert_eq!(site.rows(&[]), "1,2");
}

/// The cluster doesn't wait for its own lease to expire.
#[test]
fn a_cluster_continues_its_archive_at_once_after_a_reboot_of_its_leader_or_a_clean_stop() {
    let site = Site::new();
    let mut test = TestCluster::start(3, &["--archive", &site.url(), "--archive-interval 600"]);
    let archive = |test: &TestCluster, row| {
        let entry = write(test, "main", row);
        let address = &test.node(test.leader()).http;
        test.wait("the archive", || quire(&["verify", "--archive", "--http-addr", address]).status.success());
        site.wait_recorded(test, entry);
    };
    archive(&test, 1);
    let leader = test.leader();
    reboot(&mut test, leader);
    test.start_node(leader);
    archive(&test, 2);
    let (leader, followers) = test.roles();
    followers.into_iter().chain([leader]).for_each(|id| test.stop(id));
    assert_eq!(site.record()["writer"]["stopped"], true);
    (1..=3).for_each(|id| reboot(&mut test, id));
    (1..=3).for_each(|id| test.start_node(id));
    archive(&test, 3);
    assert_eq!(site.rows(&[]), "1,2,3");
}

#[test]
fn a_clone_that_switches_archives_marks_the_former_only_once_its_writer_is_silent() {
    let (site, own) = (Site::new(), Site::new());
    let mut test = site.start(&[]);
    lose_disk(&mut test, 1);
    site.extend_lease();
    let disks = std::fs::read_dir(test.dir.path()).unwrap().map(|entry| entry.unwrap().path().join("disk"));
    copy(&{ disks }.find(|disk| disk.exists()).unwrap(), &test.node(1).dir);
    test.start_node(1);
    write(&test, "main", 8);
    quire_json(&["config", "set", "archive", &own.url(), "--http-addr", &test.node(1).http]);
    own.wait_recorded(&test, write(&test, "main", 9));
    assert_eq!(site.record()["successor"], Value::Null);
    site.expire_lease();
    test.wait("the mark", || site.record()["successor"].is_string());
}

/// The other two voters may still have their data, so a restore could start a second cluster.
#[test]
fn one_of_three_voters_does_not_restore_alone() {
    let site = Site::new();
    let mut test = TestCluster::start(3, &["--archive", &site.url()]);
    site.wait_recorded(&test, write(&test, "main", 1));
    (2..=3).for_each(|id| test.kill(id));
    lose_disk(&mut test, 1);
    site.expire_lease();
    test.start_node(1);
    wait_status(&test, 1, "/restoring", "its cluster has 3 voters");
    test.stop(1);
    test.node_mut(1).flags.push(TAKEOVER.into());
    test.start_node(1);
    assert_eq!(read(&test, 1, "main"), "1");
}

#[test]
fn a_superseded_archive_is_not_restored() {
    let (site, next) = (Site::new(), Site::new());
    let mut test = site.start(&[TAKEOVER]);
    quire_json(&["config", "set", "archive", &next.url(), "--http-addr", &test.node(1).http]);
    next.wait_recorded(&test, write(&test, "main", 3));
    test.wait("the former archive to be marked", || site.record()["successor"].is_string());
    lose_disk(&mut test, 1);
    test.start_node(1);
    assert!(!test.wait_exit(1).success());
    let printed = format!("now archives to {}", next.url());
    assert!(test.node(1).log().contains(&printed), "{}", test.node(1).log());

    // `quire restore` names the successor too, even with `--force`.
    let other = TestCluster::start(1, &[]);
    let restore =
        ["restore", "--archive", &site.url(), "--all", "--into", "--http-addr", &other.node(1).http];
    let why = quire_fails(&restore);
    assert!(why.contains(&printed), "{why}");
    let forced = quire(&[&restore[..], &["--force"]].concat());
    assert!(String::from_utf8_lossy(&forced.stderr).contains(&printed), "{forced:?}");
    assert!(read(&other, 1, "main").as_str().unwrap().starts_with("1,2"));
}

/// A new cluster couldn't upload to such an archive, so the error names the directory to remove.
#[test]
fn an_archive_with_only_takeover_records_is_refused_at_startup() {
    let site = Site::new();
    let mut test = site.start(&[TAKEOVER]);
    lose_disk(&mut test, 1);
    test.start_node(1);
    assert_eq!(read(&test, 1, "main"), "1,2");
    lose_disk(&mut test, 1);
    std::fs::remove_file(site.record_path()).unwrap();
    std::fs::remove_dir_all(Path::new(&site.path()).join("main")).unwrap();
    test.start_node(1);
    assert!(!test.wait_exit(1).success());
    let folder = format!("{}/.takeovers", site.path());
    assert!(test.node(1).log().contains(&folder), "{}", test.node(1).log());
    std::fs::remove_dir_all(folder).unwrap();
    test.start_node(1);
    site.wait_recorded(&test, write(&test, "main", 3));
    assert_eq!(site.rows(&[]), "3");
}

#[test]
fn files_of_another_cluster_are_not_continued_without_their_record() {
    let site = Site::new();
    site.start(&[]).stop(1);
    std::fs::remove_file(site.record_path()).unwrap();
    let before = site.files();
    let other = TestCluster::start(1, &[]);
    (100..120).for_each(|row| _ = write(&other, "main", row));
    quire_json(&["config", "set", "archive", &site.url(), "--http-addr", &other.node(1).http]);
    wait_status(&other, 1, "/archive/error", "that this cluster has lost");
    assert_eq!(site.files(), before);
}

#[test]
fn the_original_reclaims_its_archive_after_a_crashed_takeover() {
    let site = Site::new();
    let mut original = site.start(&[]);
    original.stop(1);
    let mut other = TestCluster::prepare(1, &["--archive", &site.url(), TAKEOVER]);
    other.start_with_fault(1, Some("restore.claimed"));
    other.wait_killed(1);
    site.expire_lease();
    original.start_node(1);
    site.wait_recorded(&original, write(&original, "main", 3));
    assert_eq!(site.rows(&[]), "1,2,3");
}

/// A write that the previous owner has retried can arrive after the takeover, with a manifest that lacks the new epoch. The
/// new owner keeps archiving.
#[test]
fn a_late_manifest_does_not_undo_a_takeover() {
    let site = Site::new();
    let mut old = site.start(&[]);
    old.kill(1);
    let late = site.record().to_string();
    let write_late = || {
        let file = site.0.path().join("late");
        std::fs::write(&file, &late).and_then(|()| std::fs::rename(&file, site.record_path())).unwrap();
    };
    let mut new = TestCluster::start(1, &["--archive", &site.url(), TAKEOVER]);
    site.wait_recorded(&new, write(&new, "main", 3));
    write_late();
    site.wait_recorded(&new, write(&new, "main", 4));
    assert_eq!(new.node(1).store()["archive"]["gaps"], 0);

    new.kill(1);
    write_late();
    site.extend_lease();
    assert_eq!(site.rows(&[]), "1,2,3,4");
    old.start_node(1);
    wait_status(&old, 1, "/archive/error", "has taken it over");
    // The late write has erased the owner's lease.
    let mut empty = TestCluster::prepare(1, &["--archive", &site.url()]);
    empty.start_node(1);
    wait_status(&empty, 1, "/restoring", "may still be writing it");
    empty.kill(1);
    new.start_node(1);
    site.wait_recorded(&new, write(&new, "main", 5));
    assert_eq!(site.rows(&[]), "1,2,3,4,5");
}

/// The other voters may be committing without it, so the manifest's time must not advance with the lease.
#[test]
fn a_leader_without_a_quorum_does_not_call_the_archive_complete() {
    let site = Site::new();
    let mut test = TestCluster::start(3, &["--archive", &site.url()]);
    site.wait_recorded(&test, write(&test, "main", 1));
    test.followers().into_iter().for_each(|id| test.kill(id));
    let cut_off = now() + 5000;
    test.wait("the lease to be renewed", || site.record()["writer"]["time"].as_u64() > Some(cut_off + 5000));
    assert!(site.record()["time"].as_u64() < Some(cut_off), "{}", site.record());
}

/// A deposed leader must leave the mark, which keeps later clusters from starting from the outdated archive.
#[test]
fn only_a_leader_with_a_quorum_removes_the_successor() {
    let site = Site::new();
    let mut test = TestCluster::start(3, &["--archive", &site.url()]);
    site.wait_recorded(&test, write(&test, "main", 1));
    let (leader, followers) = (test.leader(), test.followers());
    followers.iter().for_each(|id| test.kill(*id));
    test.wait("the leader to leave the mark", || {
        // A write that the leader had already begun may replace the mark.
        let mut record = site.record();
        if record["successor"].is_null() {
            record["successor"] = "".into();
            std::fs::write(site.record_path(), record.to_string()).unwrap();
        }
        test.node(leader).log().contains("it is marked as out of date")
    });
    assert_eq!(site.record()["successor"], "");
    followers.iter().for_each(|id| test.start_node(*id));
    test.wait("the mark to be removed", || site.record()["successor"].is_null());
}

/// The first manifest already lists them, so that a restore before the first upload doesn't start without any.
#[test]
fn a_new_archive_lists_its_databases_from_the_start() {
    for is_purged in [false, true] {
        let site = Site::new();
        let test = TestCluster::start(1, &["--archive-interval 3600 --log-retain-mib 0"]);
        let (address, entry) = (&test.node(1).http, write(&test, "main", 1));
        if is_purged {
            snapshot(address, "");
            test.wait("a purge", || test.node(1).raft()["purged_index"].as_u64() >= Some(1));
        }
        let obstacle = Path::new(&site.path()).join("main");
        std::fs::create_dir(site.path()).and_then(|()| std::fs::write(&obstacle, "")).unwrap();
        quire_json(&["config", "set", "archive", &site.url(), "--http-addr", address]);
        test.wait("the first manifest", || !site.record().is_null());
        assert!(site.record()["open"].to_string().contains("main"), "{}", site.record());
        std::fs::remove_file(&obstacle).unwrap();
        site.wait_recorded(&test, entry);
        assert_eq!(site.rows(&[]), "1");
    }
}

/// If the manifest counted only one voter, the other could start a second cluster from an empty disk.
#[test]
fn a_lent_vote_counts_until_its_member_is_removed() {
    let site = Site::new();
    let mut test = TestCluster::start(2, &["--archive", &site.url()]);
    site.wait_recorded(&test, write(&test, "main", 1));
    test.stop(1);
    test.wait_voters(&[2]);
    site.wait_recorded(&test, write(&test, "main", 2));
    assert_eq!(site.record()["writer"]["voters"], 2);
    let removed = request(&test.node(2).http, "DELETE", "/remove", &[], br#"{"id":"1"}"#).unwrap();
    assert_eq!(removed.status, 200, "{removed:?}");
    test.wait("the removal to be recorded", || site.record()["writer"]["voters"] == 1);
}

/// The new member replays the earlier setting, which names the former archive.
#[test]
fn a_new_member_does_not_mark_the_current_archive_as_superseded() {
    let (former, current) = (Site::new(), Site::new());
    let mut test = former.start(&[]);
    let address = test.node(1).http.clone();
    // Enough entries that the new member applies the two settings separately.
    let fill = json!(["CREATE TABLE IF NOT EXISTS b(x)", "INSERT INTO b VALUES (randomblob(500000))"]);
    (0..40).for_each(|_| assert!(post(&address, "/db/execute", &fill.to_string()).is_done()));
    quire_json(&["config", "set", "archive", &current.url(), "--http-addr", &address]);
    current.wait_recorded(&test, write(&test, "main", 3));
    // The leader would remove a wrong mark at its next check.
    quire_json(&["config", "set", "archive-interval", "3600", "--http-addr", &address]);
    let new = test.cluster.add().unwrap();
    test.node_mut(new).set_flags(&["--non-voter --archive", &current.url()]);
    test.start_node(new);
    assert_eq!(read(&test, new, "main"), "1,2,3");
    test.wait("the member to read the manifest", || {
        test.node(new).store()["archive"]["complete_until"].is_u64()
    });
    assert_eq!(current.record()["successor"], Value::Null);
    assert_eq!(former.record()["successor"], current.url());
}

/// A mistyped URL looks like a first start.
#[test]
fn a_takeover_of_an_empty_archive_warns() {
    let site = Site::new();
    let test = TestCluster::start(1, &["--archive", &site.url(), TAKEOVER]);
    test.wait("the warning", || test.node(1).log().contains("has found nothing to restore"));
}

#[test]
fn empty_nodes_that_only_join_count_for_a_restore() {
    let site = Site::new();
    let mut test = TestCluster::prepare(5, &[]);
    let join = format!("--archive {} --join {},{}", site.url(), test.node(1).raft, test.node(2).raft);
    (1..=3).for_each(|id| test.node_mut(id).set_flags(&[&join, "--bootstrap-expect 2"]));
    test.node_mut(4).set_flags(&[&join]);
    test.node_mut(5).set_flags(&[&join, "--non-voter"]);
    (1..=4).for_each(|id| test.start_node(id));
    test.wait("the manifest", || std::path::Path::new(&site.path()).join("quire.json").exists());
    test.wait("the manifest to count four", || site.record()["writer"]["voters"] == 4);
    (1..=4).for_each(|id| lose_disk(&mut test, id));
    // A read replica doesn't stand for a voter.
    [5, 3, 1, 2].into_iter().for_each(|id| test.start_node(id));
    wait_status(&test, 1, "/restoring", "its cluster has 4 voters");
    test.start_node(4);
    wait_status(&test, 1, "/restoring", "--archive-takeover ends the wait");
}
