//! All processes of an app share its claim and its barrier, and end before the claim passes on.

use super::*;
use std::os::unix::process::CommandExt as _;
use std::process::Output;

/// A shell script whose child ignores SIGTERM, and has a lock that all machines share. It reports a second instance.
fn exclusive(name: &str) -> String {
    format!(
        "trap '' TERM; flock -n -E 9 ../{name}.lock sh -c 'touch {name}.up; exec sleep 600'; test $? = 9 && touch {name}.twice"
    )
}

impl Site {
    /// Starts a command outside the foreground job of a developer's terminal, whose group its app would share.
    fn launch_in_background(&mut self, node: u64, flags: &[&str], app: &[&str]) {
        let mut command = Command::new(&programs().quire);
        command.process_group(0);
        self.commands.insert(node, Standby::with_command(command, self.test.node(node), flags, app));
    }

    fn job(&self, node: u64, flags: &[&str], script: &str) -> Output {
        let mut command = Command::new(&programs().quire);
        command.args(["run", "--data-dir"]).arg(&self.test.node(node).dir).args(flags);
        command.env("XDG_CACHE_HOME", self.test.node(node).dir.with_file_name("cache"));
        command.args(["--", "sh", "-c", script]).current_dir(self.file(node, "")).output().unwrap()
    }

    /// Waits for an [`exclusive`] script, which must not have met another.
    fn wait_exclusive(&self, node: u64, name: &str) {
        self.wait(name, || {
            assert!(!self.file(node, &format!("{name}.twice")).exists(), "two instances\n{}", self.printed());
            fs::remove_file(self.file(node, &format!("{name}.up"))).is_ok()
        });
    }

    /// `shop` runs on the first of two nodes.
    fn with_shop(flags: &[&str]) -> Site {
        let mut site = Site::new(2);
        let flags = [&["--single=shop", "--files", "data"], flags].concat();
        site.start(1, &flags, IDLE);
        site.start(2, &flags, IDLE);
        site
    }
}

#[track_caller]
fn assert_output(output: &Output, code: i32, text: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && stderr.contains(text), "{}: {stderr}", output.status);
}

/// Has an app and its worker leave the second node because of `fault`.
fn never_runs_twice(stop_timeout: &str, fault: impl FnOnce(&mut Site)) {
    let mut site = Site::new(3);
    site.test.make_leader(1);
    let _workers = [2, 3].map(|node| {
        site.launch_in_background(
            node,
            &["--single=shop", "--stop-timeout", stop_timeout],
            &["sh", "-c", &exclusive("app")],
        );
        site.expect("ok", "", json!({ "node": "2" }));
        site.spawn(
            node,
            &["--with", "shop", "--restart", "--stop-timeout", "4"],
            &["sh", "-c", &exclusive("worker")],
        )
    });
    site.expect("ok", "", json!({ "ready": ["3"] }));
    ["app", "worker"].into_iter().for_each(|name| site.wait_exclusive(2, name));
    fault(&mut site);
    ["app", "worker"].into_iter().for_each(|name| site.wait_exclusive(3, name));
}

#[test]
fn an_app_ends_before_the_claim_of_its_frozen_node() {
    never_runs_twice("600", |site| kill(site.test.node(2).pid().unwrap(), Signal::SIGSTOP).unwrap());
}

#[test]
fn an_app_ends_before_the_claim_of_its_killed_node() {
    never_runs_twice("600", |site| site.test.kill(2));
}

#[test]
fn an_app_ends_with_its_killed_command() {
    never_runs_twice("600", |site| site.end(2, Signal::SIGKILL));
}

#[test]
fn a_stopping_node_waits_for_the_app_and_its_slower_worker() {
    never_runs_twice("1", |site| {
        site.test.stop(2);
        assert!(!site.printed().contains("lost its claim"), "{}", site.printed());
    });
}

/// Apache signals its process group when it stops. That must end neither the command nor its node.
#[test]
fn an_app_can_signal_its_process_group() {
    let mut site = Site::new(2);
    for node in [1, 2] {
        site.launch_in_background(
            node,
            &["--single=shop"],
            &["sh", "-c", "trap 'trap - TERM; kill 0' TERM; touch up; sleep 600 & wait"],
        );
        site.wait("the app", || site.file(1, "up").exists());
    }
    site.expect("ok", "", json!({ "ready": ["2"] }));
    quire_json(&site.app_command(&["move", "shop"]));
    site.expect("ok", "", json!({ "node": "2", "ready": ["1"] }));
    site.expect_hint("exited on node", false);
}

/// A worker that doesn't inherit the app's environment, as with PHP-FPM, must not write once the app has lost its claim.
#[test]
fn a_process_without_an_environment_is_fenced() {
    const WORKER: &str = "
import os, sqlite3, sys, time
loader = sqlite3.connect(':memory:'); loader.enable_load_extension(True); loader.load_extension(sys.argv[1])
open('up', 'w')
while not os.path.exists('go'): time.sleep(0.05)
try: sqlite3.connect('file:app.db?vfs=quire', uri=True, timeout=10).execute('CREATE TABLE late(n)'); result = 'written'
except sqlite3.Error as error: result = 'refused'
open(result, 'w'); time.sleep(600)
";
    const APP: &str = "
import os, subprocess, sys
subprocess.run([sys.executable, '-c', sys.argv[1], os.environ['QUIRE_EXTENSION']], env={'QUIRE_VFS_LOG': 'stderr'})
";
    if !have_app() {
        return;
    }
    let mut site = Site::new(2);
    stock(&site.file(1, "app.db"), "CREATE TABLE t(n)").unwrap();
    let flags = ["--single=shop", "--db", "app.db"];
    site.launch(1, &flags, &["/usr/bin/python3", "-c", APP, WORKER]);
    site.wait("the worker", || site.file(1, "up").exists());
    site.start(2, &flags, IDLE);
    kill(site.commands[&1].pid(), Signal::SIGSTOP).unwrap();
    site.expect("degraded", "", json!({ "node": "2" }));
    fs::write(site.file(1, "go"), "").unwrap();
    site.wait("the refusal", || {
        assert!(!site.file(1, "written").exists());
        site.printed().contains("this app has lost its claim")
    });
}

/// This includes the commits of a process that doesn't run under the app's claim.
#[test]
fn any_commit_on_the_active_machine_waits_for_the_files() {
    if !have_app() {
        return;
    }
    let site = Site::with_shop(&["--db", "app.db"]);
    let script = format!(
        "import os, sqlite3
db, files = (sqlite3.connect(path, 60, isolation_level=None) for path in ['app.db', {:?}])
db.execute('CREATE TABLE t(n)')
for n in range(5):
    open(f'data/{{n}}', 'wb').write(os.urandom(1_000_000))
    db.execute('INSERT INTO t VALUES (?)', [n])
    assert files.execute('PRAGMA page_count').fetchone()[0] * files.execute('PRAGMA page_size').fetchone()[0] > (n + 1) * 1e6",
        site.test.node(1).database("shop.files")
    );
    let mut job = site.spawn(1, &["--db", "app.db"], &["/usr/bin/python3", "-c", &script]);
    assert!(job.child.wait_in_time().unwrap().success(), "{}", site.printed());
}

#[test]
fn a_job_runs_only_beside_its_app() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_shop(&["--dir", "tenants"]);
    let with = ["--with", "shop"];
    assert_output(&site.job(2, &with, "exit 9"), 0, "shop runs on node 1, so this job is skipped");
    assert_eq!(site.job(2, &["--with", "shop", "--quiet"], "exit 9").stderr, b"");
    assert_output(&site.job(1, &with, "exit 9"), 9, "");
    assert_output(&site.job(1, &["--with", "shpo"], "true"), 1, "no app with --single is named shpo");

    let script = "/usr/bin/sqlite3 tenants/ann.db 'CREATE TABLE t AS SELECT 7' && head -c 5000000 /dev/urandom >data/report";
    assert_output(&site.job(1, &with, script), 0, "");
    site.end(1, Signal::SIGKILL);
    site.expect("degraded", "", json!({ "node": "2" }));
    assert!(fs::read(site.file(2, "data/report")).unwrap() == fs::read(site.file(1, "data/report")).unwrap());
    assert_eq!(site.job(2, &with, "/usr/bin/sqlite3 tenants/ann.db 'SELECT * FROM t'").stdout, b"7\n");

    let mut job = site.spawn(2, &with, &["sh", "-c", "trap 'exit 0' TERM; touch began; sleep 600 & wait"]);
    site.wait("the job", || site.file(2, "began").exists());
    site.end(2, Signal::SIGTERM);
    assert_eq!(job.child.wait_in_time().unwrap().code(), Some(1));
    assert!(job.stderr_text().contains("the job may be incomplete"), "{}", job.stderr_text());
    assert_output(&site.job(2, &with, "true"), 1, "shop runs on no node");
}

#[test]
fn a_worker_is_missed_where_its_app_runs() {
    let site = Site::with_shop(&[]);
    let script = "trap 'sleep 1; echo done >data/last; exit' TERM; touch began; sleep 600 & wait";
    let worker = |node| site.spawn(node, &["--with", "shop", "--restart"], &["sh", "-c", script]);
    let _first = worker(1);
    site.wait("the worker", || site.file(1, "began").exists());
    quire_json(&site.app_command(&["move", "shop"]));
    assert_eq!(fs::read_to_string(site.file(2, "data/last")).unwrap(), "done\n");
    site.expect("degraded", "app shop.worker is down", json!({}));
    let _second = worker(2);
    site.wait_metric("quire_app_running{app=\"shop.worker\"} 1");
    site.expect("ok", "", json!({}));
}

/// The standby finds such files by itself, without a request from another `quire run`.
#[test]
fn files_that_any_program_writes_on_a_standby_get_a_hint() {
    let site = Site::with_shop(&[]);
    fs::write(site.file(1, "data/upload"), "x").unwrap();
    site.wait("the standby's copy", || site.file(2, "data/upload").exists());
    fs::write(site.file(2, "data/invoice"), "x").unwrap();
    site.expect_hint("files were written on this standby", true);
    quire_json(&site.app_command(&["move", "shop"]));
    site.expect_hint("files were written on this standby", false);
}

/// Such files never reach the app, so they degrade the status, also after a move to that machine.
#[test]
fn files_that_a_job_writes_on_a_standby_are_reported() {
    let site = Site::with_shop(&[]);
    let received =
        format!("echo x >{:?}; until test -e data/upload; do sleep 0.1; done", site.file(1, "data/upload"));
    assert_eq!(String::from_utf8_lossy(&site.job(2, &["--quiet"], &received).stderr), "");
    assert_output(&site.job(2, &["--quiet"], "echo x >data/invoice"), 0, "data/invoice");
    site.expect("degraded", "files were written on this standby", json!({}));
    fs::remove_file(site.file(2, "data/invoice")).unwrap();
    site.expect("ok", "", json!({}));

    assert_output(&site.job(2, &["--quiet"], "echo x >data/invoice"), 0, "data/invoice");
    quire_json(&site.app_command(&["move", "shop"]));
    site.expect("degraded", "doesn't use files that node 2 had", json!({ "node": "2" }));
}
