//! An app's rows and files are restored, backed up and reverted at one log index.

use super::Site;
use crate::archive_history::Site as Archive;
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::stock;
use quire_tests::http::get;
use quire_tests::programs;
use quire_tests::standby::Standby;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const ROWS: &str = "SELECT count(*) || '' FROM t";

impl Site {
    fn archived(nodes: u64) -> (Archive, Site) {
        let archive = Archive::new();
        let site = Site::new(nodes, &["--archive", &archive.path()]);
        (archive, site)
    }

    fn quire(&self, args: &[&str]) -> Value {
        quire_json(&[args, &["--http-addr", &self.test.node(1).http]].concat())
    }

    /// The last entry that has changed a database.
    fn index(&self) -> u64 {
        self.test.wait_applied("app");
        let list = get(&self.test.node(1).http, "/db/list").json();
        list["databases"].as_array().unwrap().iter().filter_map(|it| it["index"].as_u64()).max().unwrap()
    }

    fn wait_recorded(&self, archive: &Archive) -> u64 {
        let index = self.index();
        self.wait("the manifest", || archive.record()["index"].as_u64() >= Some(index));
        index
    }

    fn wait_revert_event(&self, undo: &str) {
        let event = format!("a revert of app counter from entry {undo} to entry ");
        self.wait("the event", || {
            String::from_utf8_lossy(&quire(&["events", "--http-addr", &self.test.node(1).http]).stdout)
                .contains(&event)
        });
    }

    /// Checks the number of rows, and the files with their content, wherever the app runs.
    fn assert_state(&self, rows: u32, files: &str) -> u64 {
        let is_up = |node: &u64| std::net::TcpStream::connect(&self.addresses(*node)[0]).is_ok();
        self.wait("the app", || self.commands.keys().any(is_up));
        let node = self.commands.keys().copied().find(is_up).unwrap();
        let state =
            "len(db.execute('SELECT * FROM t').fetchall()), {f: open(f).read() for f in os.listdir()}";
        self.run(node, &format!("state = {state}; assert state == ({rows}, dict({files})), state"));
        node
    }
}

/// An app's database and its files are restored to the same index, even if the archive has a later state of the database.
#[test]
fn a_restore_leaves_out_rows_whose_files_are_not_archived() {
    let (archive, mut site) = Site::archived(1);
    let (url, out) = (archive.path(), site.test.dir.path().join("out"));
    site.start_active(1);
    site.run(1, "db.execute('CREATE TABLE large AS SELECT zeroblob(5000000) x'); put('a', '1'); commit()");
    site.wait_recorded(&archive);
    let (manifest, files) = (archive.record(), Path::new(&url).join("counter.files"));
    let uploaded = super::listing(&files);
    site.run(1, "put('b', '2'); commit(); db.execute('DROP TABLE large'); db.execute('VACUUM')");
    // With a running node, a restore has every commit.
    let newest = site.quire(&["restore", "--archive", &url, "--all", out.to_str().unwrap()]);
    assert_eq!(stock(&out.join("app.db"), ROWS).unwrap(), "2");
    site.test.open(1, "other").execute_batch("CREATE TABLE t AS SELECT 1").unwrap();
    site.wait_recorded(&archive);
    let later = newest["restored"][0]["index"].to_string();
    site.test.kill(1);
    site.commands.clear();
    // The manifest and the later files have not arrived.
    fs::write(Path::new(&url).join("quire.json"), manifest.to_string()).unwrap();
    for name in super::listing(&files).into_keys().rev().filter(|name| !uploaded.contains_key(name)) {
        fs::remove_file(files.join(&name)).or_else(|_| fs::remove_dir(files.join(&name))).unwrap();
    }
    site.quire(&["restore", "--archive", &url, "--force", "--all", out.to_str().unwrap()]);
    assert_eq!(["app.db", "other.db"].map(|name| stock(&out.join(name), ROWS).unwrap()), ["1", "1"]);

    let mut interrupted = TestCluster::prepare(1, &["--archive", &url, "--archive-takeover"]);
    interrupted.start_with_fault(1, Some("restore.appended"));
    interrupted.wait_killed(1);
    let mut restored = Site::new(1, &["--archive", &url, "--archive-takeover"]);
    restored.launch(1);
    restored.assert_state(1, "a='1'");
    let first = archive.record()["epochs"].as_array().unwrap().last().unwrap()["first"].to_string();
    for (at, rows) in [(later, "2"), (first, "1")] {
        let file = out.join(&at);
        restored.quire(&["restore", "--archive", &url, "--db", "app", "--at", &at, file.to_str().unwrap()]);
        assert_eq!(stock(&file, ROWS).unwrap(), rows);
    }
    restored.quire(&["verify", "--archive"]);
}

/// After a takeover, the status reports the app as down until it starts, and `local-auth` still protects the HTTP API.
#[test]
fn a_restored_cluster_keeps_its_settings_and_expects_its_app() {
    let (archive, mut site) = Site::archived(1);
    site.start_active(1);
    for (key, value) in [("default-db", "app"), ("max-transaction-mib", "7"), ("leader", "1")] {
        site.quire(&["config", "set", key, value]);
    }
    site.run(1, "commit()");
    site.wait_recorded(&archive);
    drop(site);
    let url = archive.path();
    let copy = Site::new(1, &["--restore-from", &url]);
    assert!(!copy.status().contains("app counter"), "{}", copy.status());
    assert!(copy.test.node(1).store()["settings"]["archive"].is_null());

    let flags = ["--archive", &url, "--archive-takeover", "--max-transaction-mib 9"];
    let site = Site::new(1, &flags);
    site.wait("the fault", || site.status().contains("app counter is down"));
    site.test.wait_setting("default-db", "app");
    let settings = &site.test.node(1).store()["settings"];
    assert!(settings["max-transaction-mib"] == "9" && settings["leader"].is_null(), "{settings}");
    site.quire(&["config", "set", "local-auth", "on"]);
    site.wait("the setting", || archive.record()["settings"]["local-auth"] == "on");
    drop(site);

    let mut test = TestCluster::prepare(1, &flags);
    test.start_node(1);
    test.wait("the restore", || test.node(1).log().contains("restored from the archive"));
    assert_eq!(get(&test.node(1).http, "/db/list").status, 401);
}

/// All databases are saved at the same index, even while the app writes.
#[test]
fn a_backup_of_all_databases_has_the_files_of_its_rows() {
    let mut site = Site::new(1, &[]);
    site.start_active(1);
    site.run(
        1,
        "import threading\n\
         def rotate():\n \
           own = sqlite3.connect('../app.db', 60, isolation_level=None)\n \
           for n in range(2, 100000): put(str(n), ''); own.execute('UPDATE t SET x = ?', [n]); os.remove(str(n - 1))\n\
         put('1', ''); commit(); threading.Thread(target=rotate).start()",
    );
    let formats: [&[&str]; 3] = [&[], &["--vacuum"], &["--format", "sql"]];
    for (round, flags) in formats.into_iter().cycle().take(12).enumerate() {
        let out = site.test.dir.path().join(format!("backup-{round}"));
        let command = ["backup", "--all", out.to_str().unwrap(), "--http-addr", &site.test.node(1).http];
        let output = quire(&[&command, flags].concat());
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        let query = |name: &str, sql: &str| {
            let db = rusqlite::Connection::open(out.join(format!("{name}.db"))).unwrap();
            db.execute_batch(&fs::read_to_string(out.join(format!("{name}.sql"))).unwrap_or_default())
                .unwrap();
            db.query_one(sql, [], |row| row.get::<_, i64>(0)).unwrap()
        };
        let name = query("app", "SELECT x FROM t");
        let files = format!("SELECT count(*) FROM nodes WHERE CAST(name AS TEXT) = '{name}'");
        assert_eq!(query("counter.files", &files), 1, "{flags:?}");
    }
}

#[test]
fn a_revert_returns_rows_files_and_the_catalog_and_can_be_undone() {
    let (_archive, mut site) = Site::archived(2);
    site.flags = vec!["--dir", "tenants"];
    for node in [1, 2] {
        fs::create_dir_all(site.data(node).with_file_name("tenants")).unwrap();
    }
    site.start_active(2);
    site.launch(1);
    site.run(
        2,
        "def add(name): c = sqlite3.connect('../tenants/' + name); c.execute('CREATE TABLE t(x)'); c.close()",
    );
    site.run(2, "add('old.db'); put('a', '1'); put('b', '2'); commit()");
    let at = site.index().to_string();
    site.run(2, "add('new.db'); os.remove('../tenants/old.db'); put('a', '3'); os.remove('b'); put('c', '4'); commit()");

    let revert = ["app", "revert", "counter", "--http-addr", &site.test.node(1).http, "--at"];
    let why = quire_fails(&[&revert[..], &["1"]].concat());
    assert!(why.contains("the archive has no state"), "{why}");
    let preview = String::from_utf8(quire(&[&revert[..], &[&at, "--dry-run"]].concat()).stdout).unwrap();
    assert!(preview.contains("t: 1 inserted") && preview.contains("files and directories: "), "{preview}");
    site.assert_state(2, "a='3', c='4'");

    let has_only = |node, name: &str| {
        site.run(node, &format!("found = [f for f in os.listdir('../tenants') if f.endswith('.db')]; assert found == ['{name}'], found"));
        site.run(
            node,
            &format!(
                "c = sqlite3.connect('../tenants/{name}'); c.execute('INSERT INTO t VALUES (1)'); c.commit()"
            ),
        );
    };
    let undo = site.quire(&["app", "revert", "counter", "--at", &at])["undo"].to_string();
    has_only(site.assert_state(1, "a='1', b='2'"), "old.db");
    let details = || get(&site.test.node(1).http, "/nodes?ver=2&details").body;
    site.wait("the reason of the stop", || details().contains("a revert was requested"));
    site.wait_revert_event(&undo);
    site.quire(&["app", "revert", "counter", "--at", &undo]);
    has_only(site.assert_state(2, "a='3', c='4'"), "new.db");
    site.wait("a healthy status", || {
        quire(&["status", "--http-addr", &site.test.node(1).http]).status.success()
    });
}

/// The app is down during a revert, so unchanged files must not pass through the node's WAL.
#[test]
fn a_revert_writes_only_the_files_that_have_changed() {
    const KEPT_BYTES: u64 = 12 << 20;
    let (archive, mut site) = Site::archived(1);
    site.start_active(1);
    site.run(1, &format!("put('kept', os.urandom({KEPT_BYTES} // 2).hex()); put('a', '1'); commit()"));
    let at = site.index().to_string();
    site.run(1, "os.remove('a'); put('b', '2'); commit()");
    site.wait_recorded(&archive);
    let wal = site.test.node(1).dir.join("db/counter.files.db-wal");
    // The header of each frame has a checksum.
    let frames = || {
        let bytes = fs::read(&wal).unwrap_or_default();
        BTreeSet::from_iter(
            bytes.get(32..).unwrap_or_default().chunks_exact(24 + 4096).map(|frame| frame[..24].to_vec()),
        )
    };
    let before = frames();
    site.quire(&["app", "revert", "counter", "--at", &at]);
    site.wait("the files", || site.data(1).join("a").exists() && !site.data(1).join("b").exists());
    let written = frames().difference(&before).count() as u64 * 4096;
    assert!(written < KEPT_BYTES / 10, "{written}");
    assert_eq!(site.stored("a"), "1");
}

/// The history lists a revert's commit to the database, at which the files aren't reverted yet. A revert to that commit must
/// include them.
#[test]
fn a_commit_of_an_earlier_revert_stands_for_all_of_it() {
    let (_archive, mut site) = Site::archived(1);
    site.start_active(1);
    site.run(1, "put('a', '1'); commit()");
    let at = site.index().to_string();
    site.run(1, "os.remove('a'); commit()");
    site.quire(&["app", "revert", "counter", "--at", &at]);
    site.assert_state(1, "a='1'");
    let list = get(&site.test.node(1).http, "/db/list").json();
    let database = list["databases"].as_array().unwrap().iter().find(|it| it["name"] == "app").unwrap();
    site.run(1, "put('b', '2'); commit()");
    site.quire(&["app", "revert", "counter", "--at", &database["index"].to_string()]);
    site.assert_state(1, "a='1'");
}

#[test]
fn a_revert_of_an_app_without_databases_is_an_event() {
    let (_archive, site) = Site::archived(1);
    let (flags, app) = (["--single=counter", "--files", "data"], "echo started; exec sleep 600");
    site.put(1, "a", "1");
    let command = Standby::with_flags(&programs().quire, site.test.node(1), &flags, &["sh", "-c", app]);
    site.wait("the app", || command.stderr_text().lines().any(|line| line == "started"));
    site.wait_revert_event(&site.quire(&["app", "revert", "counter", "--at", "now"])["undo"].to_string());
}

#[test]
fn an_interrupted_revert_keeps_the_app_stopped_until_it_is_finished() {
    let (_archive, mut site) = Site::archived(1);
    site.test.stop(1);
    site.test.start_with_fault(1, Some("revert.written"));
    site.start_active(1);
    site.run(1, "put('a', '1'); commit()");
    let at = site.index().to_string();
    site.run(1, "commit()");
    quire_fails(&["app", "revert", "counter", "--at", &at, "--http-addr", &site.test.node(1).http]);
    site.test.wait_killed(1);
    site.commands.clear();
    // The last active machine's own changes would otherwise count as newer.
    site.put(1, "a", "local");
    site.test.start_with_fault(1, None);
    site.launch(1);
    site.wait("the advice", || site.status().contains(&format!("`quire app revert counter --at {at}`")));
    let why =
        quire_fails(&["app", "revert", "counter", "--at", "now", "--http-addr", &site.test.node(1).http]);
    assert!(why.contains("only partly reverted") && why.contains("finish it with"), "{why}");
    assert!(site.commands[&1].app().is_empty());
    let undo = site.quire(&["app", "revert", "counter", "--at", &at])["undo"].to_string();
    site.assert_state(1, "a='1'");
    site.quire(&["app", "revert", "counter", "--at", &undo]);
    site.assert_state(2, "a='1'");
}
