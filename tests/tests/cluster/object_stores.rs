//! Archives in object stores that are slow, fail, or support only part of S3. Litestream can restore them, too.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_tests::archive::{is_encrypted, location};
use quire_tests::chaos::verdict::require_tolerance;
use quire_tests::cluster::{QUICK_ELECTIONS, TestCluster, unique_loopback_address};
use quire_tests::hosts::{skip, stock};
use quire_tests::http::{get, post, request};
use quire_tests::toolchains::{litestream, require, run_step};
use quire_tests::{KillOnDrop, programs, retry, seaweedfs, wait};
use serde_json::{Value, json};
use std::io::Read as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

static URL: LazyLock<String> = LazyLock::new(|| location("s3://bucket/site/one"));

/// A server that speaks S3 (`tests/src/s3.py`), a node that archives to it, and programs that know its credentials.
struct S3 {
    _server: KillOnDrop,
    ip: IpAddr,
    address: String,
    dir: tempfile::TempDir,
    node: Option<KillOnDrop>,
    /// Further environment variables of all programs.
    variables: Vec<(&'static str, String)>,
    url: &'static str,
}

impl S3 {
    /// Starts the server with these faults.
    fn start(faults: &Value) -> S3 {
        let ip = unique_loopback_address();
        let address = format!("{ip}:9000");
        let script = quire_tests::package_file("src/s3.py");
        let mut command = Command::new("/usr/bin/python3");
        command.arg(script).args([&address, "key", "secret", &faults.to_string()]).stdout(Stdio::piped());
        let mut server = command.spawn().unwrap();
        let mut ready = [0; 5];
        server.stdout.as_mut().unwrap().read_exact(&mut ready).unwrap();
        S3::with_server(KillOnDrop(server), ip, tempfile::tempdir().unwrap())
    }

    fn with_server(_server: KillOnDrop, ip: IpAddr, dir: tempfile::TempDir) -> S3 {
        S3 { _server, ip, address: format!("{ip}:9000"), dir, node: None, variables: Vec::new(), url: &URL }
    }

    /// Sends a control request to the server.
    fn control(&self, path: &str, what: &Value) {
        let response = request(&self.address, "PUT", path, &[], what.to_string().as_bytes()).unwrap();
        assert_eq!(response.status, 200, "{response:?}");
    }

    /// Has all programs use HTTPS, which SSE-C requires.
    fn use_https(&mut self) {
        let made = rcgen::generate_simple_self_signed(vec![self.ip.to_string()]).unwrap();
        let pem = self.dir.path().join("store.pem");
        std::fs::write(&pem, made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
        self.control("/tls", &json!({ "pem": pem, "port": 9443 }));
        self.variables.push(("SSL_CERT_FILE", pem.display().to_string()));
        self.variables.push(("AWS_ENDPOINT_URL", format!("https://{}:9443", self.ip)));
    }

    /// The ids of the uploads that the server has open.
    fn uploads(&self) -> Vec<Value> {
        serde_json::from_value(get(&self.address, "/uploads").json()).unwrap()
    }

    fn has_uploads(&self) -> bool {
        !self.uploads().is_empty()
    }

    /// The ids of the uploads that the node has recorded on disk.
    fn recorded_uploads(&self) -> Vec<Value> {
        let notes = std::fs::read_dir(self.dir.path().join("node/uploads")).into_iter().flatten();
        let paths = notes.map(|note| note.unwrap().path());
        let complete = paths.filter(|path| path.extension() == Some("json".as_ref()));
        let texts = complete.filter_map(|path| std::fs::read(path).ok());
        texts.map(|text| serde_json::from_slice::<Value>(&text).unwrap()["upload"].take()).collect()
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        let endpoint = format!("http://{}", self.address);
        command.env_remove("AWS_PROFILE").env_remove("AWS_CA_BUNDLE").current_dir(self.dir.path());
        // Without a key, the client requests a role from this mock, never from the machine's metadata service.
        command.env("AWS_METADATA_ENDPOINT", &endpoint).env("AWS_ENDPOINT_URL", &endpoint);
        command.env("AWS_REGION", "us-east-1").env("LITESTREAM_S3_ENDPOINT", &endpoint);
        // Limits the wait for an unresponsive server.
        command.env("AWS_READ_TIMEOUT", "3").envs(self.variables.clone());
        command
    }

    fn with_key(&self, program: &Path, secret: &str) -> Command {
        let mut command = self.command(program);
        command.env("AWS_ACCESS_KEY_ID", "key").env("AWS_SECRET_ACCESS_KEY", secret);
        command
    }

    /// Runs `quire`, and returns whether it succeeded and its output.
    fn quire(&self, arguments: &[&str]) -> (bool, String) {
        run(self.with_key(&programs().quire, "secret").args(arguments))
    }

    fn http(&self) -> String {
        format!("{}:4001", self.ip)
    }

    /// Starts further nodes, which have the store's credentials.
    fn start_cluster(&self, count: u64, flags: &[&str]) -> TestCluster {
        let mut test = TestCluster::prepare(count, flags);
        let command = self.with_key(&programs().quire, "secret");
        for node in &mut test.cluster.nodes {
            let text = |text: &std::ffi::OsStr| text.to_str().unwrap().to_owned();
            node.env.extend(command.get_envs().filter_map(|(name, value)| Some((text(name), text(value?)))));
        }
        test.cluster.start().unwrap();
        test
    }

    fn start_node(&mut self) {
        self.spawn_node("secret", &[]);
        self.wait_writable();
    }

    fn spawn_node(&mut self, secret: &str, flags: &[&str]) {
        let mut node = self.with_key(&programs().quire, secret);
        node.args([
            "node",
            "--data-dir",
            "node",
            "--archive",
            self.url,
            "--archive-interval",
            "1",
            "--http-addr",
            &self.http(),
        ]);
        node.args(["--raft-addr", &format!("{}:4002", self.ip)]).args(flags).stderr(Stdio::null());
        self.node = Some(KillOnDrop(node.spawn().unwrap()));
    }

    /// Waits until a node on an empty directory gives this reason for not starting.
    fn wait_restoring(&self, why: &str) {
        let is_reported = || {
            request(&self.http(), "GET", "/readyz", &[], b"")
                .is_ok_and(|response| response.body.contains(why))
        };
        wait(why, is_reported).unwrap();
    }

    fn wait_writable(&self) {
        let create = "CREATE TABLE IF NOT EXISTS t(n INTEGER PRIMARY KEY, x)";
        wait("the node to write", || self.quire(&["shell", &self.http(), create]).0).unwrap();
    }

    fn end_node(&mut self, signal: Signal) {
        let mut node = self.node.take().unwrap();
        kill(Pid::from_raw(node.0.id() as i32), signal).unwrap();
        node.0.wait().unwrap();
    }

    /// Moves the node's directory away. If it were removed, the next lock file could get the old one's inode. That proves
    /// that the archive's writer is dead, so the node wouldn't wait for the lease.
    fn lose_disk(&self) {
        let lost = tempfile::tempdir_in(self.dir.path()).unwrap().keep();
        std::fs::rename(self.dir.path().join("node"), lost.join("disk")).unwrap();
    }

    fn write(&self, sql: &str) {
        let (done, printed) = self.quire(&["shell", &self.http(), sql]);
        assert!(done, "{printed}");
    }

    fn status(&self, key: &str) -> Value {
        get(&self.http(), &format!("/status?key={key}")).json()
    }

    fn set(&self, key: &str, value: &str) {
        let (done, printed) = self.quire(&["config", "set", key, value, "--http-addr", &self.http()]);
        assert!(done, "{printed}");
    }

    /// Copies the archive to a new directory.
    fn save(&self) -> PathBuf {
        let copy = tempfile::tempdir_in(self.dir.path()).unwrap().keep();
        self.control("/save", &json!({ "bucket": "bucket", "directory": copy }));
        copy.join("site/one")
    }

    fn wait_held(&self) {
        wait("a write to be held", || get(&self.address, "/traffic").json()["held"].is_u64()).unwrap();
    }

    /// After a minute, a held write times out, which wakes the uploader. What a test has seen must not be due to that.
    fn assert_still_held(&self) {
        assert!(!self.status("store.archive.error").is_string(), "{}", self.status("store.archive"));
    }

    fn await_archive(&self) {
        let index = self.status("store.db_applied_index").as_u64().expect("an entry");
        wait("all to be archived", || self.status("store.archive.index").as_u64() >= Some(index)).unwrap();
    }

    /// The newest state, restored by Quire and, if the archive is plain, by Litestream.
    fn restore(&self) -> Vec<PathBuf> {
        let (done, printed) = self.quire(&["restore", "--archive", &URL, "--force", "ours.db"]);
        assert!(done && printed.contains("checksum verified"), "{printed}");
        let mut files = vec![self.dir.path().join("ours.db")];
        // Litestream doesn't retry broken connections.
        self.control("/faults", &json!({}));
        if is_encrypted() {
            return files;
        }
        match litestream() {
            Ok(litestream) => {
                files.push(self.restore_by(&litestream, &format!("{}/main?region=us-east-1", *URL)))
            }
            Err(why) => skip(&format!("Litestream: {why}")),
        }
        files
    }

    fn restore_by(&self, litestream: &Path, url: &str) -> PathBuf {
        let file = self.dir.path().join("theirs.db");
        let _ = std::fs::remove_file(&file);
        let (done, printed) =
            run(self.with_key(litestream, "secret").args(["restore", "-o", "theirs.db", url]));
        assert!(done, "{printed}");
        file
    }
}

fn run(command: &mut Command) -> (bool, String) {
    let output = command.stdin(Stdio::null()).output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// A statement that inserts `count` rows of 50,000 bytes.
fn rows(count: u64) -> String {
    format!(
        "INSERT INTO t(x) WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count}) \
         SELECT randomblob(50000) FROM n"
    )
}

fn assert_rows(files: &[PathBuf], count: u64) {
    for file in files {
        assert_eq!(stock(file, "PRAGMA integrity_check").unwrap(), "ok", "{file:?}");
        assert_eq!(stock(file, "SELECT count(*) FROM t").unwrap(), count.to_string(), "{file:?}");
    }
}

/// The store refuses some requests, breaks connections, and lists a few files at a time.
#[test]
fn an_archive_in_s3_is_written_and_restored() {
    let mut store = S3::start(&json!({ "refuse": 9, "cut": 5 }));
    store.start_node();
    store.write("INSERT INTO t(x) VALUES (1)");
    store.write("INSERT INTO t(x) VALUES (2)");
    store.write(&rows(300));
    let (_, printed) = store.quire(&["shell", "--at", "-0s", &store.http(), "SELECT count(*) FROM t"]);
    assert_eq!(printed, "302\n");
    store.await_archive();
    assert_rows(&store.restore(), 302);
    let mut list = store.with_key(&programs().quire, "wrong");
    let (done, printed) = run(list.args(["restore", "--archive", &URL, "--list"]));
    assert!(!done && printed.contains("SignatureDoesNotMatch"), "{printed}");
}

#[test]
fn only_https_needs_ca_certificates() {
    let mut store = S3::start(&json!({}));
    store.start_node();
    store.await_archive();
    let path = |name: &str| store.dir.path().join(name);
    let made = rcgen::generate_simple_self_signed(vec![store.ip.to_string()]).unwrap();
    std::fs::write(path("key.pem"), made.signing_key.serialize_pem()).unwrap();
    std::fs::write(path("cert.pem"), made.cert.pem()).unwrap();
    // Any server with TLS will do, as the handshake fails.
    let https = format!("{}:4003", store.ip);
    let mut server = store.with_key(&programs().quire, "secret");
    server.args([
        "node",
        "--data-dir=tls",
        "--http-cert=cert.pem",
        "--http-key=key.pem",
        "--http-addr",
        &https,
    ]);
    server.args(["--raft-addr", &format!("{}:4004", store.ip)]).stderr(Stdio::null());
    let _server = KillOnDrop(server.spawn().unwrap());
    wait("the server to listen", || std::net::TcpStream::connect(&https).is_ok()).unwrap();

    let list = |endpoint: String| {
        let mut list = store.with_key(&programs().quire, "secret");
        list.env("SSL_CERT_FILE", path("none")).env("SSL_CERT_DIR", path("none"));
        run(list.env("AWS_ENDPOINT_URL", endpoint).args(["restore", "--archive", &URL, "--list"]))
    };
    let (done, printed) = list(format!("http://{}", store.address));
    assert!(done, "{printed}");
    let (done, printed) = list(format!("https://{https}"));
    assert!(!done && printed.contains("install the package ca-certificates"), "{printed}");
}

/// Parts are retried individually, and an upload that the store has lost starts over.
#[test]
fn a_multipart_upload_survives_store_failures() {
    let faults = json!({ "refuse": 4, "drop": 5, "cut": 6, "silence": 17, "deaf": 5, "forget": 3 });
    let mut store = S3::start(&faults);
    store.start_node();
    store.write(&rows(800));
    store.await_archive();
    assert_rows(&store.restore(), 800);
    let parts = get(&store.address, "/parts").json();
    let large = parts.as_object().unwrap().values().map(|sizes| sizes.as_array().unwrap());
    let large: Vec<_> = large.filter(|sizes| sizes.len() > 2).collect();
    assert!(!large.is_empty(), "{parts}");
    for sizes in large {
        let (last, others) = sizes.split_last().unwrap();
        assert!(others.iter().all(|size| *size == 8 << 20) && last.as_u64() <= Some(8 << 20), "{parts}");
    }
    wait("no part to be left", || !store.has_uploads()).unwrap();
}

/// The file is complete although the response is lost, so the node must not keep repeating the completion.
#[test]
fn a_lost_response_to_a_block_list_does_not_stall_the_archive() {
    let mut store = S3::start(&json!({ "blocks": 1 }));
    store.start_node();
    store.write(&rows(200));
    store.await_archive();
    assert_rows(&store.restore(), 200);
}

/// The store would keep their parts forever, and charge for them.
#[test]
fn uploads_that_a_node_did_not_finish_are_aborted() {
    let mut store = S3::start(&json!({}));
    store.start_node();
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        store.await_archive();
        // A node can't abort an upload that it died before recording. So the store stalls, and no further upload starts
        // or ends.
        store.control("/faults", &json!({ "stall": 1 }));
        store.write(&rows(400));
        let are_recorded = || {
            let (open, recorded) = (store.uploads(), store.recorded_uploads());
            !open.is_empty() && open.iter().all(|upload| recorded.contains(upload))
        };
        wait("an upload to be recorded", are_recorded).unwrap();
        store.end_node(signal);
        assert_eq!(store.has_uploads(), signal == Signal::SIGKILL, "{signal}");
        store.control("/faults", &json!({}));
        store.start_node();
        let left = wait("no upload to be left", || !store.has_uploads());
        left.unwrap_or_else(|why| panic!("{signal}, {why}: {}", store.status("store.archive")));
    }
    store.await_archive();
    assert_rows(&store.restore(), 800);
}

/// A transaction's page file is uploaded after the restart even if its journal already exists, as Litestream rejects all
/// files after a gap.
#[test]
fn a_crash_between_two_uploads_leaves_no_gap() {
    let mut store = S3::start(&json!({}));
    store.start_node();
    store.write("INSERT INTO t(x) VALUES (1)");
    store.await_archive();
    store.control("/faults", &json!({ "pages": 1 }));
    store.write("INSERT INTO t(x) VALUES (2)");
    let is_refused =
        || store.status("store.archive.error").as_str().is_some_and(|why| why.contains("SlowDown"));
    wait("the pages to be refused", is_refused).unwrap();
    store.end_node(Signal::SIGKILL);
    store.control("/faults", &json!({}));
    store.start_node();
    store.write("INSERT INTO t(x) VALUES (3)");
    store.await_archive();
    wait("no error", || store.status("store.archive.error").is_null()).unwrap();
    assert_rows(&store.restore(), 3);
    let (_, printed) = store.quire(&["restore", "--archive", &URL, "--list", "--json"]);
    let list: Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(list["archive"][0]["gaps"], json!([]), "{list}");
}

/// This holds after a restart, when the node can't read one database's archived files.
#[test]
fn files_in_cold_storage_stop_no_uploads() {
    let mut store = S3::start(&json!({}));
    store.start_node();
    let write_cold = |store: &S3, sql: &str| {
        let response = post(&store.http(), "/db/execute?db=cold", &json!([sql]).to_string());
        assert!(response.is_done(), "{response:?}");
    };
    assert!(post(&store.http(), "/db/create?db=cold", "").is_done());
    write_cold(&store, "CREATE TABLE t(x)");
    store.end_node(Signal::SIGTERM);
    store.control("/faults", &json!({ "cold": 1 }));
    store.start_node();
    store.write("INSERT INTO t(x) VALUES (1)");
    store.await_archive();
    assert!(store.status("store.archive.error").to_string().contains("cold can't be restored"));
    // The fault ends once the files are thawed.
    store.control("/faults", &json!({}));
    wait("the thaw", || store.status("store.archive.error").is_null()).unwrap();
    store.end_node(Signal::SIGTERM);
    store.control("/faults", &json!({ "cold": 1 }));
    store.start_node();
    // Its next commit makes the database restorable again.
    write_cold(&store, "INSERT INTO t VALUES (1)");
    wait("the archive", || store.quire(&["verify", "--archive", "--http-addr", &store.http()]).0).unwrap();
}

/// A stopped node, whose archive has a snapshot and later files.
fn after_uploads(count: u64) -> S3 {
    let mut store = S3::start(&json!({}));
    store.variables.push(("QUIRE_ARCHIVE_KEEP_DAYS", "30".into()));
    store.start_node();
    for row in 1..=count {
        store.write(&format!("INSERT INTO t(x) VALUES ({row})"));
        store.await_archive();
    }
    store.end_node(Signal::SIGTERM);
    store
}

#[test]
fn a_snapshot_that_the_store_refuses_to_read_is_a_fault_and_stops_no_upload() {
    let mut store = after_uploads(3);
    store.control("/faults", &json!({ "sealed": 1 }));
    store.start_node();
    let is_reported = || store.status("store.archive.error").to_string().contains("main can't be restored");
    wait("the fault", is_reported).unwrap();
    store.write("INSERT INTO t(x) VALUES (4)");
    store.await_archive();
    assert!(is_reported());
    store.control("/faults", &json!({}));
    wait("its end", || store.status("store.archive.error").is_null()).unwrap();
    assert_eq!(store.status("store.archive.gaps"), 0);
}

/// The newest file can still be read, but no restore works without the snapshot.
#[test]
fn a_snapshot_in_cold_storage_is_followed_by_a_new_one() {
    // Enough for a merge.
    let mut store = after_uploads(62);
    store.control("/faults", &json!({ "aged": 1 }));
    assert!(!store.quire(&["restore", "--archive", &URL, "--db", "main", "cold.db"]).0);
    // A new leader surveys the archive at once.
    store.start_node();
    wait("the gap", || store.status("store.archive.gaps") == 1).unwrap();
    wait("a snapshot", || store.quire(&["verify", "--archive", "--http-addr", &store.http()]).0).unwrap();
    // Files are still merged, although the cold snapshot is due to expire.
    let copy = store.dir.path().join("copy");
    wait("a merged file", || {
        store.control("/save", &json!({ "bucket": "bucket", "directory": copy }));
        copy.join("site/one/main/0001").exists()
    })
    .unwrap();
    assert_rows(&store.restore(), 62);
}

/// Commits of over 1 MiB are batched too, and need no requests of their own.
#[test]
fn large_commits_share_an_upload() {
    let mut store = S3::start(&json!({}));
    store.start_node();
    store.await_archive();
    store.set("archive-interval", "3600");
    let mut states = Vec::new();
    // The transaction of 400 rows is streamed. The others overwrite, truncate and append to each other's pages.
    let rewrite = "UPDATE t SET x = randomblob(50000)";
    let (some, many, delete) = (rows(30), rows(400), "DELETE FROM t WHERE n > 25");
    for sql in [&*some, rewrite, &some, delete, "VACUUM", &some, &many, delete, "VACUUM", &some, rewrite] {
        store.write(sql);
        let (_, content) = store.quire(&["shell", &store.http(), CONTENT]);
        states.push((store.status("store.db_applied_index").to_string(), content));
    }
    // It requests an upload.
    retry(|| {
        let (done, printed) = store.quire(&["verify", "--archive", "--http-addr", &store.http()]);
        anyhow::ensure!(done, "{printed}");
        Ok(())
    })
    .unwrap();
    let journals = store.save().join("main/journal").read_dir().unwrap().count();
    assert!(journals <= 6, "{journals}");
    let content = |file: &Path| stock(file, CONTENT).unwrap();
    for (index, expected) in &states {
        let (done, printed) = store.quire(&["restore", "--archive", &URL, "--at", index, "--force", "at.db"]);
        assert!(done && printed.contains("checksum verified"), "{printed}");
        assert_eq!(content(&store.dir.path().join("at.db")), expected.trim());
    }
    assert_rows(&store.restore(), 55);
}

const CONTENT: &str = "SELECT count(*) || hex(max(substr(x, -8))) FROM t";

/// The manifest renews the lease, so neither a second large commit nor a drop may make it wait for an earlier upload.
#[test]
fn the_manifest_stays_current_behind_a_slow_upload() {
    let mut store = S3::start(&json!({}));
    store.variables.push(("AWS_READ_TIMEOUT", "600".into()));
    store.start_node();
    let send = |path: &str, sql: &str| {
        let response = post(&store.http(), &format!("/db/{path}?db=other"), &json!([sql]).to_string());
        assert!(response.is_done(), "{response:?}");
    };
    let wait_manifest = |seconds: &str| {
        store.set("archive-interval", seconds);
        wait("a new manifest", || {
            let manifest = std::fs::read(store.save().join("quire.json")).unwrap();
            serde_json::from_slice::<Value>(&manifest).unwrap()["settings"]["archive-interval"] == seconds
        })
        .unwrap();
        store.assert_still_held();
    };
    send("create", "");
    send("execute", "CREATE TABLE t(x)");
    store.await_archive();
    store.control("/faults", &json!({ "journal": 1 }));
    send("execute", &rows(30));
    store.wait_held();
    let oldest = store.status("store.archive.waits_since");
    assert!(oldest.is_u64(), "{oldest}");
    send("execute", &rows(30));
    wait_manifest("2");
    send("drop", "");
    store.write(&rows(30));
    wait_manifest("1");
    assert_eq!(store.status("store.archive.waits_since"), oldest);
    store.control("/faults", &json!({}));
    store.await_archive();
    wait("no lag", || !store.status("store.archive.waits_since").is_u64()).unwrap();
    assert_rows(&store.restore(), 30);
}

/// Commits count as missing even if the uploader hasn't read them yet.
#[test]
fn an_archive_is_behind_while_the_uploader_waits_for_the_store() {
    let mut store = S3::start(&json!({}));
    store.variables.push(("AWS_READ_TIMEOUT", "600".into()));
    store.start_node();
    store.await_archive();
    store.control("/faults", &json!({ "quire.json": 1 }));
    store.set("archive-interval", "2");
    store.wait_held();
    store.write("INSERT INTO t(x) VALUES (1)");
    let status = || store.quire(&["status", "--http-addr", &store.http()]).1;
    wait("the lag", || status().contains(" s behind")).unwrap();
    store.assert_still_held();
    store.control("/faults", &json!({}));
    wait("the archive to catch up", || status().contains(": up to date")).unwrap();
    assert_rows(&store.restore(), 1);
}

/// This holds even if that database has a long queue or a large transaction.
#[test]
fn a_database_whose_uploads_fail_does_not_stop_the_others() {
    let mut store = S3::start(&json!({}));
    store.start_node();
    let send = |path: &str, sql: &str| {
        let response = post(&store.http(), &format!("/db/{path}?db=denied"), &json!([sql]).to_string());
        assert!(response.is_done(), "{response:?}");
    };
    let restored_rows = |name: &str| {
        let (done, _) = store.quire(&["restore", "--archive", &URL, "--db", name, "--force", "ours.db"]);
        done.then(|| stock(&store.dir.path().join("ours.db"), "SELECT count(*) FROM t").unwrap())
    };
    send("create", "");
    send("execute", "CREATE TABLE t(x)");
    let (mut denied, mut others) = (0, 0);
    for (transactions, size) in [(45, 18), (2, 100)] {
        store.await_archive();
        store.control("/faults", &json!({ "denied": 1 }));
        (0..transactions).for_each(|_| send("execute", &rows(size)));
        store.write("INSERT INTO t(x) VALUES (1)");
        others += 1;
        wait("the other database", || restored_rows("main") == Some(others.to_string())).unwrap();
        wait("the error", || store.status("store.archive.error").to_string().contains("AccessDenied"))
            .unwrap();
        store.control("/faults", &json!({}));
        store.await_archive();
        denied += transactions * size;
        assert_eq!(restored_rows("denied"), Some(denied.to_string()));
    }
    assert_eq!(store.status("store.archive.gaps"), 0);
}

/// After a restart, the others are archived while that database's files can't be read.
#[test]
fn a_database_whose_reads_fail_does_not_stop_the_others() {
    let mut store = S3::start(&json!({}));
    store.start_node();
    let send = |store: &S3, path: &str, sql: &str| {
        let response = post(&store.http(), &format!("/db/{path}?db=denied"), &json!([sql]).to_string());
        assert!(response.is_done(), "{response:?}");
    };
    let restored_rows = |store: &S3, name: &str| {
        let (done, _) = store.quire(&["restore", "--archive", &URL, "--db", name, "--force", "ours.db"]);
        done.then(|| stock(&store.dir.path().join("ours.db"), "SELECT count(*) FROM t").unwrap())
    };
    send(&store, "create", "");
    send(&store, "execute", "CREATE TABLE t(x)");
    store.end_node(Signal::SIGTERM);
    store.control("/faults", &json!({ "unreadable": 1 }));
    store.start_node();
    send(&store, "execute", &rows(2));
    store.write(&rows(1));
    wait("the other database", || restored_rows(&store, "main").as_deref() == Some("1")).unwrap();
    assert!(store.status("store.archive.error").to_string().contains("AccessDenied"));
    store.control("/faults", &json!({}));
    store.await_archive();
    assert_eq!(restored_rows(&store, "denied").as_deref(), Some("2"));
    assert_eq!(store.status("store.archive.gaps"), 0);
}

/// The fault must show before the node first needs a range request, at a restart.
#[test]
fn a_store_without_ranges_is_reported_at_once() {
    let mut store = S3::start(&json!({ "whole": 1 }));
    store.start_node();
    wait("the fault", || store.status("store.archive.error").to_string().contains("range")).unwrap();
    store.control("/faults", &json!({}));
    let verify = || store.quire(&["verify", "--archive", "--http-addr", &store.http()]);
    wait("the archive", || verify().0).unwrap();
    store.control("/faults", &json!({ "whole": 1 }));
    let (done, printed) = verify();
    assert!(!done && printed.contains("the archive's store: ") && printed.contains("range"), "{printed}");
}

#[test]
fn a_bucket_with_object_lock_works_with_the_setting_that_its_error_names() {
    let mut store = S3::start(&json!({ "lock": 1 }));
    store.start_node();
    let error = || store.status("store.archive.error").to_string();
    wait("the remedy", || error().contains("set AWS_CHECKSUM_ALGORITHM=sha256")).unwrap();
    store.end_node(Signal::SIGKILL);
    store.variables.push(("AWS_CHECKSUM_ALGORITHM", "sha256".into()));
    store.start_node();
    store.write("INSERT INTO t(x) VALUES (1)");
    store.await_archive();
    assert_rows(&store.restore(), 1);
}

const ENCRYPTION: &str = "AWS_SERVER_SIDE_ENCRYPTION";
const CUSTOMER_KEY: &str = "AWS_SSE_CUSTOMER_KEY_BASE64";

/// Makes every kind of request with these settings, and checks that all files are encrypted with `key`.
fn encrypted_archive(variables: &[(&'static str, &str)], key: &str) -> S3 {
    let mut store = S3::start(&json!({}));
    store.use_https();
    store.variables.extend(variables.iter().map(|(name, value)| (*name, (*value).to_owned())));
    store.start_node();
    store.await_archive();
    store.control("/faults", &json!({ "forget": 1 }));
    store.write(&rows(200));
    let operations = || get(&store.address, "/operations").json();
    wait("an aborted upload", || operations().to_string().contains("abort")).unwrap();
    store.control("/faults", &json!({}));
    store.await_archive();
    let (_, printed) = store.quire(&["shell", "--at", "-0s", &store.http(), "SELECT count(*) FROM t"]);
    assert_eq!(printed, "200\n");

    // A node on an empty directory reads the store's clock from a file of its own. With the flag, it restores the archive.
    store.end_node(Signal::SIGKILL);
    store.lose_disk();
    store.spawn_node("secret", &[]);
    wait("a deletion", || get(&store.address, "/operations").body.contains("delete")).unwrap();
    store.end_node(Signal::SIGKILL);
    store.spawn_node("secret", &["--archive-takeover"]);
    store.wait_writable();
    store.write(&rows(1));
    store.await_archive();
    let (done, printed) = store.quire(&["restore", "--archive", &URL, "ours.db"]);
    assert!(done, "{printed}");
    assert_rows(&[store.dir.path().join("ours.db")], 201);
    let all =
        "abort,complete,create,delete,get,get if-none-match,get range,head,list,part,put,put if-none-match";
    let expected = json!(Vec::from_iter(all.split(',')));
    wait(all, || get(&store.address, "/operations").json() == expected).unwrap();
    assert_eq!(get(&store.address, "/keys").json(), json!([key]));
    store
}

#[test]
fn an_archive_is_encrypted_with_a_key_of_kms() {
    let variables = [(ENCRYPTION, "aws:kms"), ("AWS_SSE_KMS_KEY_ID", "alias/archive")];
    let mut store = encrypted_archive(&variables, "aws:kms alias/archive");
    store.end_node(Signal::SIGKILL);
    store.variables.push(("AWS_SSE_KMS_KEY_ID", "alias/other".into()));
    store.start_node();
    store.write(&rows(1));
    let error = || store.status("store.archive.error").to_string();
    wait("the remedy", || error().contains("check AWS_SSE_KMS_KEY_ID")).unwrap();
    store.variables.extend([(ENCRYPTION, "sse-c".into()), (CUSTOMER_KEY, "A".repeat(43) + "=")]);
    let (done, printed) = store.quire(&["restore", "--archive", &URL, "--list"]);
    assert!(!done && printed.contains("written without a customer's key"), "{printed}");
}

/// Multipart uploads must complete with a checksum too, as Object Lock requires one.
#[test]
fn an_archive_is_encrypted_with_a_customers_key() {
    let (key, other) = ("A".repeat(43) + "=", "B".repeat(42) + "A=");
    let variables = [(ENCRYPTION, "sse-c"), (CUSTOMER_KEY, &key), ("AWS_CHECKSUM_ALGORITHM", "sha256")];
    let mut store = encrypted_archive(&variables, "sse-c cLyPS3KoaSFGi/joRB3OUQ==");
    for (variable, value, remedy) in [
        (ENCRYPTION, None, "the archive is encrypted: set"),
        (ENCRYPTION, Some("kms"), "use aws:kms"),
        (CUSTOMER_KEY, None, "needs 32 bytes"),
        (CUSTOMER_KEY, Some(&key[4..]), "needs 32 bytes"),
        (CUSTOMER_KEY, Some(&other), "is the key that the archive was written with"),
        // The store's error must not reveal the customer's key.
        ("AWS_SECRET_ACCESS_KEY", Some("wrong"), "SignatureDoesNotMatch"),
    ] {
        let mut restore = store.with_key(&programs().quire, "secret");
        restore.env_remove(variable).envs(value.map(|value| (variable, value)));
        let (done, printed) = run(restore.args(["restore", "--archive", &URL, "other.db"]));
        assert!(!done && printed.contains(remedy) && !printed.contains(&key), "{printed}");
    }
    // A node with another key neither starts empty, nor writes.
    store.end_node(Signal::SIGKILL);
    store.lose_disk();
    store.variables.push((CUSTOMER_KEY, other));
    store.spawn_node("secret", &["--archive-takeover"]);
    store.wait_restoring("is the key that the archive was written with");
    assert_eq!(get(&store.address, "/keys").json().as_array().unwrap().len(), 1);
}

/// Like Backblaze B2, which responds with 501. The archive still belongs to only one cluster.
#[test]
fn a_store_without_conditional_writes_is_supported() {
    let mut store = S3::start(&json!({ "plain": 1 }));
    store.start_node();
    store.write("INSERT INTO t(x) VALUES (1)");
    store.await_archive();
    assert_rows(&store.restore(), 1);
    store.end_node(Signal::SIGTERM);
    store.lose_disk();
    store.spawn_node("secret", &[]);
    store.wait_restoring("may still be writing it");
}

#[test]
fn a_new_disk_continues_an_archive_in_a_store() {
    let mut store = S3::start(&json!({}));
    store.start_node();
    store.write(&rows(20));
    store.await_archive();
    store.end_node(Signal::SIGKILL);
    store.lose_disk();
    store.spawn_node("wrong", &["--archive-takeover"]);
    store.wait_restoring("SignatureDoesNotMatch");
    store.end_node(Signal::SIGKILL);
    store.spawn_node("secret", &["--archive-takeover"]);
    store.wait_writable();
    assert_rows(&store.restore(), 20);
    store.write(&rows(1));
    store.await_archive();
    assert_rows(&store.restore(), 21);
}

/// Sends every kind of request: small and multipart uploads, a restart, a lease check, a takeover and restores.
fn check_real_store(mut store: S3) {
    store.variables.push(("AWS_READ_TIMEOUT", "60".into()));
    for count in [1, 400] {
        store.start_node();
        store.write(&rows(count));
        store.await_archive();
        store.end_node(Signal::SIGKILL);
    }
    store.lose_disk();
    store.spawn_node("secret", &[]);
    store.wait_restoring("may still be writing it");
    store.end_node(Signal::SIGKILL);
    store.spawn_node("secret", &["--archive-takeover"]);
    store.wait_writable();
    store.write(&rows(1));
    let verify = ["verify", "--archive", "--http-addr", &store.http()];
    for arguments in [&verify[..], &["restore", "--archive", store.url, "ours.db"]] {
        let (done, printed) = store.quire(arguments);
        assert!(done, "{printed}");
    }
    assert_rows(&[store.dir.path().join("ours.db")], 402);
    check_witness(&store);
}

/// With the store as its witness, a pair survives the loss of its leader, and then that of its follower.
fn check_witness(store: &S3) {
    let url = format!("{}-pair", store.url);
    let mut test = store.start_cluster(2, &[QUICK_ELECTIONS, "--witness", "--archive", &url]);
    let write = |test: &TestCluster, id, n: usize| {
        let sql = format!("CREATE TABLE IF NOT EXISTS t(n INTEGER PRIMARY KEY); REPLACE INTO t VALUES ({n})");
        test.wait("a write", || store.quire(&["shell", &test.node(id).http, &sql]).0);
    };
    let wait_tolerance = |test: &TestCluster| retry(|| require_tolerance(&test.node(1).http)).unwrap();
    for (round, leader) in [1, 2].into_iter().enumerate() {
        test.make_leader(leader);
        write(&test, 1, 2 * round);
        wait_tolerance(&test);
        test.kill(1);
        write(&test, 2, 2 * round + 1);
        test.start_node(1);
        wait_tolerance(&test);
    }
    test.assert_identical("main", &["SELECT n FROM t"]);
    assert_eq!(
        quire_tests::hosts::rows(&test.node(1).database("main"), "SELECT n FROM t"),
        ["0", "1", "2", "3"]
    );
}

#[test]
fn real_store_seaweedfs() {
    let (ip, dir) = (unique_loopback_address(), tempfile::tempdir().unwrap());
    let Some(server) = seaweedfs::start((ip, 9000).into(), dir.path()) else { return };
    check_real_store(S3::with_server(server, ip, dir));
}

#[test]
fn real_store_azurite() {
    const CREATE: &str = r#"
import base64, email.utils, hmac, http.client, sys
headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
lines = ["PUT", *[""] * 11, *map(":".join, headers.items()), "/account/account/bucket", "restype:container"]
signature = base64.b64encode(hmac.digest(b"key", "\n".join(lines).encode(), "sha256")).decode()
server = http.client.HTTPConnection(sys.argv[1])
server.request("PUT", "/account/bucket?restype=container", None, {**headers, "authorization": "SharedKey account:" + signature})
sys.exit(server.getresponse().status != 201)"#;
    if let Err(why) = require("azurite-blob", "version") {
        return skip(&why.to_string());
    }
    let (ip, dir) = (unique_loopback_address(), tempfile::tempdir().unwrap());
    let arguments = format!("--blobHost {ip} --blobPort 9000 --disableTelemetry --skipApiVersionCheck");
    let mut server = Command::new("azurite-blob");
    server.args(arguments.split(' ')).current_dir(dir.path()).stdout(Stdio::null()).stderr(Stdio::null());
    server.env("AZURITE_ACCOUNTS", "account:a2V5");
    let mut store = S3::with_server(KillOnDrop(server.spawn().unwrap()), ip, dir);
    store.url = "az://bucket/site/one";
    store.variables = vec![
        ("AZURE_STORAGE_ACCOUNT_NAME", "account".into()),
        ("AZURE_STORAGE_ACCOUNT_KEY", "a2V5".into()),
        ("AZURE_STORAGE_ENDPOINT", format!("http://{}/account", store.address)),
        ("AZURE_MSI_ENDPOINT", format!("http://{}", store.address)),
    ];
    let mut create = Command::new("/usr/bin/python3");
    create.args(["-c", CREATE, &store.address]);
    wait("the bucket", || run_step(&mut create).is_ok()).unwrap();
    check_real_store(store);
}

/// `aws s3 sync` and rclone preserve file names, but stores and directories use different layouts.
#[test]
fn a_copied_archive_is_restored() {
    let mut store = S3::start(&json!({}));
    store.start_node();
    for value in [1, 2] {
        store.write(&format!("INSERT INTO t(x) VALUES ({value})"));
        store.await_archive();
    }
    let copy = store.dir.path().join("copy");
    store.control("/save", &json!({ "bucket": "bucket", "directory": copy }));
    let from = format!("file://{}/site/one", copy.display());
    store.control("/load", &json!({ "bucket": "again", "directory": copy }));
    // Copies the directory layout into a bucket.
    let own = store.dir.path().join("own");
    std::fs::create_dir_all(own.join("main/ltx")).unwrap();
    for (there, here) in [("quire.json", "quire.json"), ("main/journal", "main/journal")] {
        std::fs::rename(copy.join("site/one").join(there), own.join(here)).unwrap();
    }
    for level in [0, 9] {
        let there = copy.join(format!("site/one/main/{level:04x}"));
        std::fs::rename(there, own.join(format!("main/ltx/{level}"))).unwrap();
    }
    store.control("/load", &json!({ "bucket": "own", "directory": own }));
    store.control("/save", &json!({ "bucket": "again", "directory": copy }));
    for url in &[&from, "s3://again/site/one", "s3://own"].map(location) {
        let (done, printed) = store.quire(&["restore", "--archive", url, "--force", "copy.db"]);
        assert!(done, "{url}: {printed}");
        assert_rows(&[store.dir.path().join("copy.db")], 2);
        let (done, printed) = store.quire(&["restore", "--archive", url, "--list"]);
        assert!(done && printed.contains("main"), "{url}: {printed}");
    }
}

#[test]
fn aws_variables_are_honored_and_missing_ones_reported() {
    let store = S3::start(&json!({}));
    let list = |variables: &[(&str, &str)]| {
        let mut quire = store.command(&programs().quire);
        run(quire.args(["restore", "--archive", &URL, "--list"]).envs(variables.iter().copied()))
    };
    let (done, printed) = list(&[("AWS_PROFILE", "backup")]);
    assert!(!done && printed.contains("AWS_ACCESS_KEY_ID") && printed.contains("AWS_PROFILE"), "{printed}");
    let key = [("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "secret")];
    let (done, printed) = list(&key);
    assert!(done, "{printed}");
    let (done, printed) = list(&[&key[..], &[("AWS_ALLOW_HTTP", "false")]].concat());
    assert!(!done && printed.contains("scheme is not allowed"), "{printed}");
}

/// Followers don't download an unchanged manifest, and the leader doesn't keep listing an empty archive.
#[test]
fn an_idle_cluster_downloads_nothing() {
    let store = S3::start(&json!({}));
    let test = store.start_cluster(3, &["--archive", &URL]);
    // Each renewal of the lease advances the time that all nodes report.
    let traffic_at_next_renewal = || {
        let since = quire_node::now();
        let is_renewed = |id| test.node(id).store()["archive"]["complete_until"].as_u64() > Some(since);
        test.wait("the lease to be renewed", || (1..=3).all(is_renewed));
        get(&store.address, "/traffic").json()
    };
    let (before, after) = (traffic_at_next_renewal(), traffic_at_next_renewal());
    let count = |kind: &str| after[kind].as_u64().unwrap_or(0) - before[kind].as_u64().unwrap_or(0);
    // A first renewal may still record the last join.
    assert!(count("GET 200") <= 2 && count("LIST 200") <= 4, "{before} {after}");
}
