//! `quire run --single --files`: an app's files fail over with its database.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod many;
mod one_index;

use nix::sys::signal::{Signal, kill};
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::chaos::disk::{self, Disk};
use quire_tests::cluster::{QUICK_ELECTIONS, TestCluster, unique_loopback_address};
use quire_tests::deadline::WaitInTime as _;
use quire_tests::http::{get, post};
use quire_tests::standby::{Standby, files_state};
use quire_tests::{KillOnDrop, programs};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, TcpStream};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Runs the Python code that is posted to it, in the directory `data`.
const APP: &str = "
import http.server, os, shutil, sqlite3, sys
db = sqlite3.connect('app.db', 60, isolation_level=None)
db.execute('CREATE TABLE IF NOT EXISTS t(x)')
os.chdir('data')
def put(name, text):
    with open(name, 'w') as file: file.write(text)
def commit(): db.execute('INSERT INTO t VALUES (1)')
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        try: exec(self.rfile.read(int(self.headers['content-length'])), globals()); body = b''
        except Exception as error: body = repr(error).encode()
        self.send_response(200); self.send_header('content-length', len(body)); self.end_headers(); self.wfile.write(body)
http.server.HTTPServer((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
";

const CONTENT_QUERY: &str = "
    WITH paths(id, path) AS (
        SELECT id, CAST(name AS TEXT) FROM nodes WHERE parent IS NULL
        UNION ALL SELECT nodes.id, path || '/' || CAST(name AS TEXT) FROM nodes JOIN paths ON parent = paths.id
    )
    SELECT (SELECT ifnull(group_concat(CAST(data AS TEXT), '' ORDER BY start), '')
            FROM extents JOIN chunks USING (hash) WHERE node = paths.id)
    FROM paths WHERE path = 'data/' || ?";

struct Site {
    commands: BTreeMap<u64, Standby>,
    test: TestCluster,
    ip: IpAddr,
    /// Further flags of the commands that start.
    flags: Vec<&'static str>,
}

/// The mode, owner and time, and the content or target, of each name below a directory.
fn listing(top: &Path) -> BTreeMap<PathBuf, (String, Vec<u8>)> {
    let (mut all, mut directories) = (BTreeMap::new(), vec![top.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let (path, Ok(metadata)) = (entry.path(), entry.metadata()) else { continue };
            directories.extend(metadata.is_dir().then(|| path.clone()));
            let target = fs::read_link(&path).map(|target| target.into_os_string().into_encoded_bytes());
            let content = target.or_else(|_| fs::read(&path)).unwrap_or_default();
            let attributes = format!("{:o} {} {:?}", metadata.mode(), metadata.uid(), metadata.modified());
            all.insert(path.strip_prefix(top).unwrap().to_owned(), (attributes, content));
        }
    }
    all
}

impl Site {
    fn new(nodes: u64, flags: &[&str]) -> Site {
        let test = TestCluster::start(nodes, &[&[QUICK_ELECTIONS], flags].concat());
        Site { commands: BTreeMap::new(), test, ip: unique_loopback_address(), flags: Vec::new() }
    }

    fn data(&self, node: u64) -> PathBuf {
        self.test.node(node).dir.with_extension("app").join("data")
    }

    fn put(&self, node: u64, name: &str, text: &str) {
        fs::create_dir_all(self.data(node)).unwrap();
        fs::write(self.data(node).join(name), text).unwrap();
    }

    /// The app's own address, and that of `--listen`.
    fn addresses(&self, node: u64) -> [String; 2] {
        [8000, 9000].map(|port| format!("{}:{}", self.ip, port + node))
    }

    /// Starts a node's command, and returns at once.
    fn launch(&mut self, node: u64) {
        self.launch_command(Command::new(&programs().quire), node);
    }

    fn launch_command(&mut self, quire: Command, node: u64) {
        let ([app, listen], ip, port) =
            (self.addresses(node), self.ip.to_string(), (8000 + node).to_string());
        let single = ["--single=counter", "--db", "app.db", "--stop-timeout", "1"];
        let flags = [&single, &["--files", "data", "--listen", &listen, "--app-addr", &app][..], &self.flags]
            .concat();
        let command = Standby::with_command(
            quire,
            self.test.node(node),
            &flags,
            &["/usr/bin/python3", "-c", APP, &ip, &port],
        );
        self.commands.insert(node, command);
    }

    fn wait(&self, what: &str, condition: impl FnMut() -> bool) {
        let printed = || self.commands.values().map(Standby::stderr_text).collect::<Vec<_>>().join("\n");
        quire_tests::wait(what, condition).unwrap_or_else(|error| panic!("{error}\n{}", printed()));
    }

    fn wait_active(&self, node: u64) {
        self.wait("the app", || TcpStream::connect(&self.addresses(node)[0]).is_ok());
    }

    fn start_active(&mut self, node: u64) {
        self.launch(node);
        self.wait_active(node);
    }

    fn start_standby(&mut self, node: u64) {
        self.launch(node);
        self.wait("the standby", || {
            self.status().contains(&format!("files on node {node}: ready to take over"))
        });
    }

    fn stop(&mut self, node: u64) {
        let mut command = self.commands.remove(&node).unwrap();
        kill(command.pid(), Signal::SIGTERM).unwrap();
        command.child.wait_in_time().unwrap();
    }

    /// Runs code in the app, bypassing `--listen`.
    fn run(&self, node: u64, code: &str) {
        assert_eq!(post(&self.addresses(node)[0], "/", code).body, "", "{code}");
    }

    /// The content of a file in the cluster's database.
    fn stored(&self, name: &str) -> Value {
        let query = json!([[CONTENT_QUERY, name]]);
        let response = post(&self.test.node(1).http, "/db/query?db=counter.files", &query.to_string());
        assert!(response.is_done(), "{response:?}");
        response.json()["results"][0]["values"][0][0].clone()
    }

    fn status(&self) -> String {
        String::from_utf8(quire(&["status", "--http-addr", &self.test.node(1).http]).stdout).unwrap()
    }

    fn state(&self, node: u64) -> PathBuf {
        files_state(&self.test.node(node).dir.join("db")).unwrap()
    }

    /// The contents of the files that a node has set aside, sorted: their paths depend on the time.
    fn set_aside(&self, node: u64) -> Vec<String> {
        let all = listing(&self.state(node).join("aside")).into_values();
        let texts = all.filter_map(|(_, content)| String::from_utf8(content).ok());
        let mut texts = Vec::from_iter(texts.filter(|text| !text.is_empty()));
        texts.sort();
        texts
    }
}

#[test]
fn files_survive_the_loss_of_their_machine() {
    let mut site = Site::new(3, &[]);
    site.put(2, "key", "secret");
    site.start_active(2);
    site.start_standby(3);
    site.run(2, "os.makedirs('a/b'); put('a/b/c', 'c'); put('gone', '1'); put('kind', '2'); os.mkdir('dir'); put('dir/x', '3')");
    site.wait("the standby", || listing(&site.data(3)) == listing(&site.data(2)));
    site.wait("its report", || site.status().contains("files on node 3: ready to take over"));
    site.run(
        2,
        "os.rename('a', 'moved'); os.remove('gone'); os.chmod('key', 0o600); os.symlink('/etc', 'link')\n\
         os.link('key', 'hard'); put(b'\\xff \\n', 'odd'); put('empty', ''); os.mkdir('hollow', 0o750)\n\
         os.remove('kind'); os.mkdir('kind'); put('kind/y', '4'); shutil.rmtree('dir'); put('dir', '5')\n\
         os.utime('key', (1, 1)); os.geteuid() or os.chown('moved', 33, 33); put('server.log', 'line')\n\
         sqlite3.connect('budget.sqlite').execute('CREATE TABLE t(x)'); os.mkdir('node_modules')\n\
         upload = open('upload', 'w'); upload.write('u' * 3_000_000); upload.flush(); commit()",
    );
    site.commands.remove(&2);
    site.test.kill(2);
    site.wait_active(3);
    assert!(listing(&site.data(3)) == listing(&site.data(2)) && site.data(3).join("moved/b/c").exists());
    assert_eq!(site.set_aside(3), [""; 0]);
}

#[test]
fn commits_and_responses_wait_for_earlier_changes() {
    let mut site = Site::new(1, &[]);
    site.start_active(1);
    for round in 0..6 {
        if round == 3 {
            site.run(
                1,
                "db = sqlite3.connect('file:../app.db?pipeline=on', 60, isolation_level=None, uri=True)",
            );
        }
        site.run(1, &format!("os.mkdir('d{round}'); put('d{round}/part', 'x'); os.rename('d{round}/part', 'd{round}/f'); commit()"));
        assert_eq!(
            [site.stored(&format!("d{round}/f")), site.stored(&format!("d{round}/part"))],
            [json!("x"), Value::Null]
        );
        assert_eq!(post(&site.addresses(1)[1], "/", &format!("put('response', '{round}')")).status, 200);
        assert_eq!(site.stored("response"), round.to_string());
        site.run(1, &format!("put('key', '{round}'); db.execute('UPDATE t SET x = x')"));
        assert_eq!(site.stored("key"), round.to_string(), "after a commit that changes no page");
        site.run(1, &format!("os.link('key', 'l{round}'); os.utime('l{round}', ns=(1, 1)); new = open('n{round}', 'w'); commit()"));
        assert_eq!(
            [site.stored(&format!("l{round}")), site.stored(&format!("n{round}"))],
            [round.to_string(), String::new()]
        );
        // A file that stays open.
        site.run(1, "index = open('response', 'a'); index.write('!'); index.flush(); commit()");
        assert_eq!(site.stored("response"), format!("{round}!"));
        site.run(1, "index.close()");
    }
}

/// The commit waits for several of its timeouts, and the file isn't held in memory.
#[test]
fn a_commit_waits_for_a_large_file() {
    let mut site = Site::new(1, &["--commit-timeout-ms 2000"]);
    site.start_active(1);
    let peak_kib = || {
        let status = fs::read_to_string(format!("/proc/{}/status", site.commands[&1].pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap()
    };
    let before = peak_kib();
    site.run(1, "put('large', os.urandom(51 << 20).hex()); commit()");
    let size =
        post(&site.test.node(1).http, "/db/query?db=counter.files", r#"["SELECT sum(size) FROM extents"]"#);
    assert_eq!(size.json()["results"][0]["values"], json!([[102 << 20]]));
    // This includes the 16 MiB of new blocks that wait for the end of a pass.
    assert!(peak_kib() - before < 70 << 10, "{before} KiB, then {}", peak_kib());
    site.run(1, "os.remove('large')");
    let database = site.test.node(1).database("counter.files");
    site.wait("the space", || database.metadata().unwrap().len() < 10 << 20);
}

/// While a commit waits for its files, it keeps its lease, and other writers don't get `SQLITE_BUSY`.
#[test]
fn a_backlog_of_files_fails_no_other_writer() {
    const WRITERS: &str = "
from concurrent.futures import ThreadPoolExecutor
def connect(): return sqlite3.connect(uri, 2, isolation_level=None, uri=True, check_same_thread=False)
first, *others = [connect() for _ in range(4)]
put('../large', os.urandom(24 << 20).hex())
with ThreadPoolExecutor() as pool:
    first.execute('BEGIN IMMEDIATE'); first.execute('INSERT INTO t VALUES (1)'); os.rename('../large', 'large')
    results = pool.map(lambda other: other.execute('INSERT INTO t VALUES (1)'), others)
    first.execute('COMMIT'); list(results)
";
    let mut site = Site::new(1, &["--lease-timeout-ms 2000"]);
    site.start_active(1);
    for pipeline in ["off", "on"] {
        site.run(1, &format!("uri = 'file:../app.db?pipeline={pipeline}'{WRITERS}"));
    }
}

/// Its lock call gives up without waiting for the backlog, as that call blocks all readers of its process.
#[test]
fn a_supervised_writer_is_not_held_behind_a_backlog() {
    const WRITERS: &str = "
import subprocess
blocker = sqlite3.connect(os.path.realpath('../app.db').replace('/app.db', '/counter.files.db'), 60)
blocker.execute('BEGIN IMMEDIATE'); put('f', 'x')
code = '''import sqlite3
with sqlite3.connect('../app.db', 60) as db: db.execute('INSERT INTO t VALUES (1)'); print(flush=True)'''
child = subprocess.Popen([sys.executable, '-c', code], stdout=subprocess.PIPE)
child.stdout.readline()
db.execute('PRAGMA busy_timeout = 500')
try: db.execute('BEGIN IMMEDIATE')
except sqlite3.OperationalError: pass
blocker.rollback()
assert not db.in_transaction and child.wait() == 0
";
    let mut site = Site::new(1, &[]);
    site.flags.push("--supervise");
    site.start_active(1);
    site.run(1, WRITERS);
}

#[test]
fn responses_that_wait_for_files_are_a_fault() {
    let mut test = TestCluster::prepare(2, &[]);
    let disk = Disk::create(test.dir.path().join("control")).unwrap();
    test.node_mut(2).env = disk.environment(&disk::build(test.dir.path()).unwrap(), &test.node(2).dir);
    test.cluster.start().unwrap();
    test.make_leader(1);
    let mut site = Site { commands: BTreeMap::new(), test, ip: unique_loopback_address(), flags: Vec::new() };
    site.start_active(1);
    site.run(1, "commit()");
    // Claims are still renewed, but nothing is committed.
    disk.hang(false).unwrap();
    site.put(1, "f", "x");
    let mut client =
        quire_tests::http::connect(&site.addresses(1)[1], quire_tests::scaled_timeout()).unwrap();
    quire_tests::http::send(&mut client, "POST", "/", &[], b"pass").unwrap();
    let is_reported = || site.status().contains("wait until its files are stored");
    site.wait("the fault", is_reported);
    disk.heal().unwrap();
    site.wait("its end", || !is_reported());
}

#[test]
fn a_commit_fails_while_its_files_are_stalled() {
    let mut site = Site::new(1, &["--commit-timeout-ms 2000"]);
    site.start_active(1);
    let command = site.commands[&1].pid();
    kill(command, Signal::SIGSTOP).unwrap();
    site.wait("the command to stop", || quire_tests::breakpoint::is_stopped(command));
    let code = "put('f', 'x')\ntry: commit()\nexcept Exception: raise Exception(db.execute('PRAGMA quire_error').fetchall())";
    let error = post(&site.addresses(1)[0], "/", code).body;
    kill(command, Signal::SIGCONT).unwrap();
    assert!(error.contains("refused") && error.contains("no progress"), "{error}");
    site.run(1, "commit(); assert db.execute('SELECT count(*) FROM t').fetchone() == (1,)");
    assert_eq!(site.stored("f"), "x");
}

#[test]
fn local_differences_are_set_aside_unless_their_machine_was_the_last_to_run_the_app() {
    let mut site = Site::new(2, &[]);
    site.put(1, "key", "first");
    site.put(1, "kept", "kept");
    site.put(2, "key", "second");
    site.put(2, "extra", "extra");
    site.start_active(1);
    site.stop(1);
    site.put(1, "key", "edited");
    fs::remove_file(site.data(1).join("kept")).unwrap();
    site.start_active(1);
    assert_eq!([site.stored("key"), site.stored("kept")], ["edited", "kept"]);
    site.stop(1);
    site.put(1, "key", "late");
    site.start_active(2);
    assert_eq!(site.set_aside(2), ["extra", "second"]);
    site.launch(1);
    site.wait("the standby", || listing(&site.data(1)) == listing(&site.data(2)));
    assert_eq!((site.set_aside(1), site.stored("key")), (vec!["late".to_owned()], json!("edited")));
    site.wait("the report", || site.status().matches("local differences were set aside").count() == 2);

    // A new database proves nothing about the files of the old one.
    site.stop(1);
    site.stop(2);
    quire_json(&["db", "drop", "counter.files", "--force", "--http-addr", &site.test.node(1).http]);
    fs::remove_dir_all(site.data(2)).unwrap();
    site.start_active(2);
    site.launch(1);
    site.wait("the standby", || listing(&site.data(1)).is_empty());
    assert_eq!(site.set_aside(1), ["edited", "kept", "late"]);
}

#[test]
fn a_name_near_the_path_limit_is_set_aside() {
    let mut site = Site::new(2, &[]);
    let directory = vec!["d".repeat(250); 16].join("/");
    site.start_active(1);
    site.run(1, &format!("os.makedirs('{directory}'); commit()"));
    site.stop(1);
    site.start_active(2);
    let script = format!("echo local > {directory}/{}", "f".repeat(60));
    let written = Command::new("sh").args(["-c", &script]).current_dir(site.data(1)).status();
    assert!(written.unwrap().success());
    site.stop(2);
    site.start_active(1);
    assert_eq!(site.set_aside(1), ["local\n"]);
}

/// In a new cluster, a machine with an empty directory must not import first, as the real files would be set aside.
#[test]
fn the_first_import_belongs_to_the_machine_that_has_files() {
    let mut site = Site::new(2, &[]);
    site.put(1, "upload", "content");
    // This start gets no further than the import of its databases.
    fs::write(site.data(1).with_file_name("app.db"), format!("SQLite format 3\0{:4080}", "")).unwrap();
    site.launch(1);
    assert!(!site.commands.remove(&1).unwrap().child.wait_in_time().unwrap().success());
    site.launch(2);
    site.wait("the refusal", || site.commands[&2].stderr_text().contains("can't start: another machine"));
    fs::remove_file(site.data(1).with_file_name("app.db")).unwrap();
    site.start_active(1);
    assert_eq!((site.stored("upload"), site.set_aside(1)), (json!("content"), vec![]));
}

#[test]
fn a_missing_directory_is_not_a_deletion() {
    let mut site = Site::new(2, &[]);
    site.put(1, "key", "secret");
    site.start_active(1);
    site.launch(2);
    fs::rename(site.data(1), site.data(1).with_extension("away")).unwrap();
    site.wait_active(2);
    assert_eq!(fs::read_to_string(site.data(2).join("key")).unwrap(), "secret");
    site.wait("the report", || site.status().contains("files on node 1: CAN'T TAKE OVER"));
    fs::create_dir(site.data(1)).unwrap();
    site.wait("the directory to be filled", || site.data(1).join("key").exists());
}

#[test]
fn no_stored_name_leads_outside_the_directory() {
    let mut site = Site::new(2, &[]);
    let outside = site.test.dir.path().join("outside");
    fs::create_dir(&outside).unwrap();
    site.put(1, "f", "x");
    symlink(&outside, site.data(1).join("link")).unwrap();
    site.start_active(1);
    site.stop(1);
    for name in ["link/f", "../../outside/f"] {
        let rename = "UPDATE nodes SET name = CAST(? AS BLOB), seq = seq + 10 WHERE size = 1";
        site.test.open(1, "counter.files").execute(rename, [name]).unwrap();
        site.launch(2);
        let refusal = format!("{name:?} is not below the directory");
        site.wait("the refusal", || site.commands[&2].stderr_text().contains(&refusal));
        assert!(listing(&outside).is_empty());
        site.stop(2);
    }
}

/// A file whose row lacks its chunks keeps the app from starting, so the status says how to repair it.
#[test]
fn damaged_content_is_named_and_each_way_out_works() {
    let archive = tempfile::tempdir().unwrap();
    let mut site = Site::new(2, &[&format!("--archive {}", archive.path().display())]);
    let (http, dir) = (site.test.node(1).http.clone(), site.test.node(1).dir.clone());
    ["a", "b", "c"].iter().for_each(|name| site.put(1, name, &name.repeat(9)));
    site.start_active(1);
    let at = site.test.node(1).database_status("counter.files")["index"].to_string();
    let damage = |site: &mut Site, sql: &str, name: &str| {
        site.stop(1);
        site.test.open(1, "counter.files").execute_batch(sql).unwrap();
        fs::remove_file(site.data(1).join(name)).unwrap();
        site.launch(1);
        let problem = format!("data/{name} is damaged. Put that file back");
        site.wait("the status", || site.status().contains(&problem));
        assert!(site.status().contains("quire db drop counter.files --force"));
    };

    // The file that is put back is stored again, and so is one that this machine still has.
    damage(&mut site, "DELETE FROM chunks WHERE CAST(data AS TEXT) < 'c'", "a");
    let to = site.data(1).join("a");
    let (dir, to) = (dir.to_str().unwrap(), to.to_str().unwrap());
    let extract =
        ["db", "extract", "data/a", "--app", "counter", "--at", &at, "--data-dir", dir, "--output", to];
    assert!(quire(&extract).status.success());
    site.wait_active(1);
    assert_eq!([site.stored("a"), site.stored("b")], ["aaaaaaaaa", "bbbbbbbbb"]);

    // A new machine gets all other files, so that it can import them if it is the only one left.
    damage(&mut site, "DELETE FROM chunks WHERE CAST(data AS TEXT) < 'b'", "a");
    site.launch(2);
    site.wait("the standby", || site.commands[&2].stderr_text().contains("data/a is damaged"));
    [1, 2].into_iter().for_each(|node| site.stop(node));
    quire_json(&["db", "drop", "counter.files", "--force", "--http-addr", &http]);
    site.start_active(2);
    site.launch(1);
    site.wait("the standby", || listing(&site.data(1)) == listing(&site.data(2)));
    site.wait("a good verdict", || quire(&["status", "--http-addr", &http]).status.success());
    assert_eq!([site.stored("a"), site.stored("c")], [Value::Null, json!("ccccccccc")]);
}

#[test]
fn files_are_listed_and_downloaded_over_http() {
    let archive = tempfile::tempdir().unwrap();
    let mut site = Site::new(1, &[&format!("--archive {}", archive.path().display())]);
    (0..1000).for_each(|number| site.put(1, &format!("n{number:03}"), ""));
    site.start_active(1);
    site.run(1, r#"put(b'a"\r\n+ \xff.html', '<script>'); put('z', 'z' * 2_000_000 + 'end'); commit()"#);
    let http = site.test.node(1).http.clone();
    let list = |query: &str| get(&http, &format!("/apps/files?app=counter&{query}")).json();
    let download = |query: &str| get(&http, &format!("/apps/files/download?app=counter&{query}"));
    assert_eq!(list("")["entries"][0]["type"], "directory");
    let first = list("path=data");
    assert_eq!((first["entries"].as_array().unwrap().len(), &first["next"]), (1000, &json!("n998")));
    let last = list("path=data&after=n998");
    assert_eq!((&last["entries"][1]["size"], &last["next"]), (&json!(2_000_003), &Value::Null));

    let path = format!("path={}", first["entries"][0]["path"].as_str().unwrap());
    let page = download(&path);
    assert_eq!((page.status, &*page.body), (200, "<script>"));
    let name = "a%22%0d%0a%2b%20%ef%bf%bd.html";
    let attachment = format!("attachment; filename=\"{name}\"; filename*=utf-8''{name}");
    assert_eq!(page.header("content-disposition"), Some(&*attachment));
    assert_eq!(page.header("content-type"), Some("application/octet-stream"));
    assert_eq!(page.header("content-security-policy"), Some("default-src 'none'; sandbox"));

    let at = site.test.node(1).database_status("counter.files")["index"].to_string();
    site.stop(1);
    let damage =
        "UPDATE chunks SET data = CAST(upper(CAST(data AS TEXT)) AS BLOB) WHERE length(data) < 262144";
    site.test.open(1, "counter.files").execute_batch(damage).unwrap();
    let (small, large) = (download(&path), download("path=data/z"));
    assert!(small.status == 500 && small.body.contains("doesn't match its hash"), "{small:?}");
    assert_eq!(large.header("content-length"), Some("2000003"));
    assert!(large.body.len() < 2_000_003);
    assert!(download(&format!("path=data/z&at={at}")).body == "z".repeat(2_000_000) + "end");
    for (query, status) in [("path=data", 404), ("path=data/../data/z", 404), ("path=data/z&at=soon", 400)] {
        assert_eq!(download(query).status, status, "{query}");
    }
}

#[test]
fn skipped_files_are_reported_and_old_ones_can_be_extracted() {
    let archive = tempfile::tempdir().unwrap();
    let mut site = Site::new(1, &[&format!("--archive file://{} --changes *", archive.path().display())]);
    site.start_active(1);
    site.run(1, "os.mkdir('d'); put('d/f', 'old'); os.mkfifo('pipe'); commit()");
    site.run(
        1,
        "own = sqlite3.connect('own.db'); own.executescript('PRAGMA journal_mode = WAL; CREATE TABLE t(x)')",
    );
    site.wait("the report", || {
        let status = site.status();
        status.contains("pipe: a pipe or a device")
            && status.contains("own.db-shm: written through a memory mapping")
    });
    assert!(site.status().contains("app counter may lose the file"), "{}", site.status());
    site.run(1, "own.close(); os.remove('pipe')");
    site.wait("a good verdict", || {
        let status = site.status();
        !status.contains("skipped") && !status.contains("at risk")
    });
    let node = site.test.node(1);
    let at = node.database_status("counter.files")["index"].to_string();
    site.run(1, "put('d/f', 'new'); commit()");
    let to = site.data(1).join("d");
    let (data_dir, to) = (node.dir.to_str().unwrap(), to.to_str().unwrap());
    let extract =
        ["db", "extract", "data/d", "--app", "counter", "--at", &at, "--data-dir", data_dir, "--output", to];
    assert!(quire_fails(&extract).contains("--force"));
    // A private file that is overwritten keeps its mode.
    let file = site.data(1).join("d/f");
    std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    assert!(quire(&[&extract[..], &["--force"]].concat()).status.success());
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&file.metadata().unwrap()) & 0o777, 0o600);
    site.wait("the old content", || site.stored("d/f") == "old");
    // A database's WAL is never overwritten, even with `--force`.
    let (database, wal) = (site.test.dir.path().join("z.db"), site.test.dir.path().join("z.db-wal"));
    std::fs::write(database, format!("SQLite format 3\0{:4080}", "")).unwrap();
    std::fs::write(&wal, "commits").unwrap();
    let mut over_wal = [&extract[..], &["--force"]].concat();
    (over_wal[2], over_wal[10]) = ("data/d/f", wal.to_str().unwrap());
    assert!(quire_fails(&over_wal).contains("part of a database"));
    assert_eq!(std::fs::read(wal).unwrap(), b"commits");

    assert_eq!(quire(&["shell", "SELECT count(*) FROM t", "--http-addr", &node.http]).stdout, b"2\n");
    assert!(get(&node.http, "/db/changes?db=counter.files").status >= 400);
}

/// Such a write must be stored while the file is still open.
#[test]
fn commits_and_responses_wait_for_another_process_that_writes_through_a_mapping() {
    const OTHER: &str = "
import mmap, sys
file = open(sys.argv[1], 'r+b')
mapping = mmap.mmap(file.fileno(), 0)
for line in sys.stdin.buffer:
    mapping[:3] = line[:3]; mapping.flush(); print(flush=True)
";
    let mut site = Site::new(1, &[]);
    site.put(1, "f", "old");
    site.start_active(1);
    let mut other = Command::new("/usr/bin/python3");
    other.args(["-c", OTHER]).arg(site.data(1).join("f")).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut other = KillOnDrop(other.spawn().unwrap());
    let mut write = |text: &str| {
        writeln!(other.0.stdin.as_mut().unwrap(), "{text}").unwrap();
        other.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    };
    write("one");
    site.run(1, "commit()");
    assert_eq!(site.stored("f"), "one");
    write("two");
    assert_eq!(post(&site.addresses(1)[1], "/", "pass").status, 200);
    assert_eq!(site.stored("f"), "two");
}

#[test]
fn a_large_open_log_is_listed_as_unverified_under_a_healthy_verdict() {
    let mut site = Site::new(1, &[]);
    site.start_active(1);
    site.run(1, "log = open('log', 'ab', 0); log.truncate(100 << 20); commit()");
    let line = format!("unverified {}: it is large", site.data(1).join("log").display());
    site.wait("the report", || {
        site.run(1, "log.write(b'line'); commit()");
        let status = site.status();
        status.contains(&line) && status.contains("is healthy")
    });
    site.run(1, "log.close()");
    site.wait("its end", || !site.status().contains(&line));
}

/// The replica of a deposed app may be outdated, so equal content doesn't prove that the write is stored.
#[test]
fn a_change_that_equals_the_local_replica_needs_a_quorum() {
    let mut site = Site::new(1, &[]);
    site.put(1, "f", "x");
    site.start_active(1);
    let index = || site.test.node(1).database_status("counter.files")["index"].as_u64();
    let before = index();
    assert_eq!(post(&site.addresses(1)[1], "/", "put('f', 'x')").status, 200);
    site.wait("a log entry", || index() > before);
}

#[test]
fn an_app_does_not_start_without_one_of_its_directories() {
    let mut site = Site::new(1, &[]);
    site.start_active(1);
    site.stop(1);
    for (flags, error) in
        [(&[][..], "add --files"), (&["--files", "other"], "directory data, which no --files names")]
    {
        let command = Standby::start(site.test.node(1), flags, &["touch", "started"]);
        site.wait("the refusal", || command.stderr_text().contains(error));
        assert!(!command.dir.join("started").exists());
    }
}

/// A machine that has missed the restore may have the only copy of its newer files.
#[test]
fn files_that_a_restored_database_never_had_are_set_aside() {
    let mut site = Site::new(2, &[]);
    let (backup, http) = (site.test.dir.path().join("backup.db"), site.test.node(1).http.clone());
    let (backup, database) = (backup.to_str().unwrap(), ["--db", "counter.files", "--http-addr", &http]);
    site.start_active(1);
    quire_json(&[&["backup", backup], &database[..]].concat());
    site.run(1, "put('late', 'only copy'); commit()");
    site.stop(1);
    quire_json(&[&["restore", backup, "--force"], &database[..]].concat());
    site.start_active(2);
    site.run(2, "put('a', ''); put('b', ''); commit()");
    site.launch(1);
    site.wait("the standby", || listing(&site.data(1)) == listing(&site.data(2)));
    assert_eq!(site.set_aside(1), ["only copy"]);
}

#[test]
fn a_deletion_is_stored_with_the_open_file_that_has_taken_its_data() {
    let mut site = Site::new(1, &[]);
    site.start_active(1);
    site.run(1, "put('chunk', 'c' * 2_000_000); commit()");
    site.run(1, "whole = open('whole', 'w'); whole.write(open('chunk').read()); whole.flush(); os.remove('chunk'); commit()");
    assert_eq!(site.stored("whole").as_str().map(str::len), Some(2_000_000));
    assert_eq!(site.stored("chunk"), Value::Null);
}

#[test]
fn a_corrupt_index_is_replaced() {
    let mut site = Site::new(1, &[]);
    site.start_active(1);
    site.stop(1);
    fs::remove_file(site.state(1).join("index-wal")).unwrap_or_default();
    fs::write(site.state(1).join("index"), "not a database".repeat(100)).unwrap();
    site.start_active(1);
    site.stop(1);
    site.put(1, "key", "edited");
    site.start_active(1);
    assert_eq!((site.stored("key"), site.set_aside(1)), (json!("edited"), vec![]));
}

#[test]
fn an_uploaded_database_keeps_its_bytes_under_dir() {
    let site = Site::new(1, &[]);
    let run = |code: &str| {
        let code = format!("import shutil, sqlite3; {code}");
        let flags = ["--dir", "data", "--files", "data"];
        let mut command = Standby::start(site.test.node(1), &flags, &["/usr/bin/python3", "-c", &code]);
        assert!(command.child.wait_in_time().unwrap().success(), "{}", command.stderr_text());
    };
    run(
        "[sqlite3.connect(it).execute('CREATE TABLE t(x)') for it in ('data/own.db', 'sent')]; shutil.copy('sent', 'data/upload')",
    );
    run("pass");
    let (upload, sent) = (site.data(1).join("upload"), site.data(1).with_file_name("sent"));
    assert!(site.data(1).join("own.db").is_symlink() && !upload.is_symlink());
    assert!(fs::read(upload).unwrap() == fs::read(sent).unwrap() && site.stored("upload").is_string());
}

/// Code that stores a database with one value as `shop.db`, without SQLite opening that file.
fn upload_database(value: &str) -> String {
    format!(
        "new = sqlite3.connect(':memory:'); new.execute(\"CREATE TABLE t AS SELECT '{value}' x\")\n\
         with open('new', 'wb') as file: file.write(new.serialize())\n\
         os.rename('new', 'shop.db'); commit()"
    )
}

/// The copy that `--files` has made may be outdated. The standby keeps it as a file, and links it once the active machine
/// has imported the original.
#[test]
fn a_standby_does_not_import_its_copy_of_a_file() {
    let mut site = Site::new(2, &[]);
    site.flags = vec!["--dir", "data"];
    site.start_active(1);
    site.run(1, &upload_database("first"));
    site.launch(2);
    let [original, copy] = [1, 2].map(|node| site.data(node).join("shop.db"));
    site.wait("the copy", || copy.exists());
    site.stop(2);

    site.flags = vec!["--db", "data/shop.db"];
    site.launch(2);
    site.wait("the wait", || site.commands[&2].stderr_text().contains("is a copy by --files"));
    site.stop(2);
    assert!(!copy.is_symlink());

    site.flags = vec!["--dir", "data"];
    site.run(1, &upload_database("second"));
    site.launch(2);
    site.wait("the new copy", || fs::read(&copy).ok() == fs::read(&original).ok());
    assert!(!copy.is_symlink());
    site.stop(2);

    site.run(1, "with sqlite3.connect('shop.db') as shop: shop.execute('DELETE FROM t')\ncommit()");
    site.launch(2);
    site.wait("the link", || copy.is_symlink());
    assert_eq!((original.is_symlink(), site.set_aside(2)), (true, vec![]));
}

/// The standby replaces its outdated copy with a link, and doesn't treat it as a conflict.
#[test]
fn a_replicated_file_can_become_a_database() {
    let mut site = Site::new(2, &[]);
    site.start_active(1);
    site.run(1, &upload_database("first"));
    site.run(1, "shop = sqlite3.connect('shop.db'); shop.executescript('PRAGMA journal_mode = WAL; CREATE TABLE u(x)')");
    site.launch(2);
    let copy = site.data(2).join("shop.db");
    site.wait("the copy", || copy.exists());
    [2, 1].into_iter().for_each(|node| site.stop(node));
    site.flags = vec!["--db", "data/shop.db"];
    site.launch(2);
    site.start_active(1);
    site.wait("the link", || copy.is_symlink());
    assert!(!copy.with_extension("db.before-quire").exists() && site.set_aside(2).is_empty());
    // The takeover doesn't bring back the journals that the import has removed.
    assert_eq!(["shop.db-wal", "shop.db-shm"].map(|name| site.data(1).join(name).exists()), [false; 2]);
}

#[test]
fn a_standby_is_not_ready_if_a_file_has_replaced_a_database() {
    let mut site = Site::new(2, &[]);
    site.flags = vec!["--db", "data/shop.db"];
    site.start_active(1);
    site.launch(2);
    site.run(1, &upload_database("restored"));
    site.wait("the report", || site.status().contains("shop.db is a database's link here"));
    // The standby writes the file once the link is gone, as when `--dir` removes it later.
    let [original, copy] = [1, 2].map(|node| site.data(node).join("shop.db"));
    fs::remove_file(&copy).unwrap();
    site.wait("the copy", || fs::read(&copy).ok() == fs::read(&original).ok());
}

/// The standby's copy may be the only one left, so it must not be deleted.
#[test]
fn a_file_that_has_replaced_a_database_is_set_aside_at_a_takeover() {
    let mut site = Site::new(2, &[]);
    site.flags = vec!["--db", "data/shop.db"];
    site.start_active(1);
    site.launch(2);
    site.run(1, "put('new', 'replacement'); os.rename('new', 'shop.db'); commit()");
    site.stop(1);
    site.wait_active(2);
    assert_eq!(
        (site.data(2).join("shop.db").is_symlink(), site.set_aside(2)),
        (true, vec!["replacement".into()])
    );
}

/// The standby lacks `--dir`, and one of the databases has been moved out of that directory.
#[test]
fn a_link_to_a_database_fails_over_without_its_flag() {
    let mut site = Site::new(2, &[]);
    site.flags = vec!["--dir", "data/live"];
    site.start_active(1);
    site.flags.clear();
    site.launch(2);
    site.run(
        1,
        "for name in 'ann', 'bob': sqlite3.connect(f'live/{name}.db').execute(f'CREATE TABLE {name}(x)').connection.close()\n\
         os.mkdir('old'); os.rename('live/ann.db', 'old/ann.db'); commit()",
    );
    site.stop(1);
    site.wait_active(2);
    site.run(2, "sqlite3.connect('old/ann.db').execute('SELECT * FROM ann')");
    site.run(2, "with sqlite3.connect('live/bob.db') as bob: bob.execute('INSERT INTO bob VALUES (7)')");
    let query = post(&site.test.node(1).http, "/db/query?db=live.bob", r#"["SELECT x FROM bob"]"#);
    assert_eq!(query.json()["results"][0]["values"], json!([[7]]));
    let databases = site.test.node(2).dir.join("db").canonicalize().unwrap();
    assert_eq!(fs::read_link(site.data(2).join("old/ann.db")).unwrap(), databases.join("live.ann.db"));
    assert!(!site.data(2).join("live/ann.db").is_symlink() && site.set_aside(2).is_empty());
}

/// The rename fails with `EBUSY`, and the app keeps running.
#[test]
fn a_directory_with_databases_is_not_renamed() {
    let mut site = Site::new(1, &[]);
    site.flags = vec!["--dir", "data"];
    site.start_active(1);
    site.run(1, "sqlite3.connect('shop.db').execute('CREATE TABLE t(x)').connection.close()");
    let refusal = post(&site.addresses(1)[0], "/", "os.rename('../data', '../old')").body;
    assert!(refusal.contains("Device or resource busy"), "{refusal}");
    site.run(1, "put('later', 'stored'); commit()");
    assert_eq!(site.stored("later"), "stored");
}

#[test]
fn a_backup_of_files_is_a_sqlite_archive() {
    let mut site = Site::new(1, &[]);
    site.start_active(1);
    site.run(1, "os.mkdir('d'); put('d/f', 'f' * 600_000); commit()");
    let (dir, http) = (site.test.dir.path(), &site.test.node(1).http);
    let [backup, to] = ["backup.db", "extracted"].map(|name| dir.join(name).display().to_string());
    quire_json(&["backup", &backup, "--db", "counter.files", "--http-addr", http]);
    assert!(Command::new("sqlite3").args([&backup, "-Ax"]).current_dir(dir).status().unwrap().success());
    assert!(quire(&["db", "extract", "data/d/f", "--backup", &backup, "--output", &to]).status.success());
    for file in ["data/d/f", "extracted"] {
        assert!(fs::read_to_string(dir.join(file)).unwrap() == "f".repeat(600_000), "{file}");
    }
}

/// An app's files may include its keys.
#[test]
fn new_copies_of_an_apps_files_are_private() {
    let archive = tempfile::tempdir().unwrap();
    let url = format!("file://{}", archive.path().display());
    let mut site = Site::new(1, &[&format!("--archive {url}")]);
    site.start_active(1);
    site.run(1, "put('key', 'secret'); commit()");
    let out = tempfile::tempdir().unwrap();
    let script = r#"set -e; umask 022; chmod 755 .
        "$0" backup --all all; "$0" backup --all sql --format sql --compress
        "$0" backup files.db --db counter.files; "$0" backup app.db --db app
        printf '.backup shell.db\n.dump shell.sql\n.output output.sql\n.dump\n' | "$0" shell --db counter.files
        touch restored.db.quire-partial; "$0" restore --archive "$1" --db counter.files restored.db
        "$0" restore --archive "$1" --all restored; "$0" restore --archive "$1" --db app restored-app.db
        touch old.db; "$0" backup old.db --db counter.files --force"#;
    let mut command = Command::new("sh");
    command.args(["-c", script]).arg(&programs().quire).arg(&url).current_dir(out.path());
    let output = command.env("QUIRE_HTTP_ADDR", &site.test.node(1).http).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    let is_public = |name: &PathBuf| out.path().join(name).metadata().unwrap().mode() & 0o077 != 0;
    let public = Vec::from_iter(listing(out.path()).into_keys().filter(is_public));
    assert_eq!(public, ["app.db", "old.db", "restored-app.db"].map(PathBuf::from));
    assert!(errors.matches("chmod o-r").count() == 1 && errors.contains("old.db"), "{errors}");
}

#[test]
fn the_status_names_the_lock_files_of_an_app_that_fails_to_start() {
    let mut site = Site::new(1, &[]);
    site.start_active(1);
    site.run(1, "put('server.pid', '1'); commit()");
    site.stop(1);
    fs::remove_dir_all(site.data(1)).unwrap();
    let app = ["sh", "-c", "test ! -e data/server.pid"];
    site.commands.insert(1, Standby::start(site.test.node(1), &["--files", "data"], &app));
    site.wait("the advice", || site.status().contains("data/server.pid. If they make it fail, add --ignore"));
}
