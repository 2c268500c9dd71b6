//! `quire app logs`: the output of apps, workers and jobs can be read on any node, and still reaches its destination.

use super::*;
use nix::unistd::Pid;
use quire_tests::KillOnDrop;
use quire_tests::cluster::NodeState as _;
use quire_tests::terminal::Terminal;
use std::io::Read as _;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// Prints its secret, and then fails or stays.
const TALKER: &str = r#"
echo "started in ${PWD##*/}"
printf '\033[31mno module s3cret\033[0m\033[2J\n' >&2
[ -e broken ] && exit 3
exec sleep 600"#;

impl Site {
    /// A `quire run` on a node, whose streams the test chooses.
    pub(super) fn run_command(&self, node: u64, flags: &[&str], script: &str) -> Command {
        self.run_program(node, flags, &["sh", "-c", script])
    }

    fn run_program(&self, node: u64, flags: &[&str], app: &[&str]) -> Command {
        let mut command = Command::new(&programs().quire);
        command.args(["run", "--quiet", "--data-dir"]).arg(&self.test.node(node).dir).args(flags);
        command.arg("--").args(app).current_dir(self.file(node, "")).stdin(Stdio::null());
        command.env("XDG_CACHE_HOME", self.test.dir.path().join("cache"));
        command
    }

    /// Waits until `quire app logs` on a node prints this text, and returns all that it prints.
    pub(super) fn wait_logs(&self, node: u64, words: &[&str], text: &str) -> String {
        let logs = retry(|| {
            let output =
                quire(&[&["app", "logs"], words, &["--http-addr", &self.test.node(node).http]].concat());
            let all = String::from_utf8([output.stdout, output.stderr].concat())?;
            ensure!(all.contains(text), "{all}");
            Ok(all)
        });
        logs.unwrap()
    }

    /// Nodes with a script as the app `shop`, which runs on the first.
    pub(super) fn with_script(test: TestCluster, script: &str) -> Site {
        let mut site = Site { commands: BTreeMap::new(), test, ip: unique_loopback_address() };
        for node in 1..=site.test.cluster.nodes.len() as u64 {
            site.start(node, &["--single=shop", "--restart"], &["sh", "-c", script]);
        }
        site
    }
}

#[test]
fn a_failed_move_shows_its_last_lines_which_stay_readable_on_any_node() {
    let mut site = Site::with_script(TestCluster::start(3, &[]), TALKER);
    let escaped = r"  no module s3cret\u{1b}[2J";
    fs::write(site.file(2, "broken"), "").unwrap();
    let error = quire_fails(&site.app_command(&["move", "shop", "--to", "2"]));
    let (lines, message) = error.split_once("\n\n").expect(&error);
    let [heading, first, second] = Vec::from_iter(lines.lines()).try_into().expect(&error);
    assert!(heading.starts_with("app shop on node 2, failed at") && heading.ends_with("exit status: 3"));
    assert!(first.starts_with("  started in ") && second == escaped, "{error}");
    assert!(message.contains("`quire app logs shop`"), "{error}");
    assert!(site.commands[&2].stderr_text().contains("\x1b[31mno module s3cret\x1b[0m\x1b[2J\n"));

    let logs = site.wait_logs(3, &["shop"], "app shop on node 1, running since");
    assert!(logs.contains(lines) && !logs.contains('\x1b'), "{logs}");
    let response = get(&site.test.node(3).http, "/apps/logs?app=shop&node=2&lines=1").json();
    let [run] = &response["runs"].as_array().unwrap()[..] else { panic!("{response}") };
    let shown = ["node", "source", "failed", "truncated", "lines"].map(|key| &run[key]);
    assert_eq!(json!(shown), json!(["2", "app", true, true, [escaped.trim_start()]]));

    // The runner sends its tails again.
    site.test.kill(2);
    site.wait_logs(3, &["shop"], "the output on node 2 is missing: it doesn't respond");
    site.test.start_node(2);
    site.wait_logs(3, &["shop", "--node", "2"], lines);

    for path in ["/nodes?ver=2&details", "/status", "/events", "/metrics"] {
        assert!(!get(&site.test.node(2).http, path).body.contains("s3cret"), "{path}");
    }
    let mut search = Command::new("grep");
    search.args(["-r", "--devices=skip", "s3cret"]).args([1, 2, 3].map(|id| &site.test.node(id).dir));
    assert_eq!(search.output().unwrap().stdout, b"");
}

#[test]
fn output_needs_the_permission_backup() {
    let mut test = TestCluster::prepare(2, &[]);
    let users = test.dir.path().join("users.json");
    let everyone = json!({ "username": "*", "perms": ["status", "ready", "leader-ops"] });
    let reader = json!({ "username": "bob", "password": "pw", "perms": ["backup"] });
    fs::write(&users, json!([everyone, reader]).to_string()).unwrap();
    test.cluster.nodes.iter_mut().for_each(|node| node.set_flags(&["--auth", users.to_str().unwrap()]));
    test.cluster.start().unwrap();
    let site = Site::with_script(test, TALKER);
    fs::write(site.file(2, "broken"), "").unwrap();
    let error = quire_fails(&site.app_command(&["move", "shop"]));
    assert!(error.contains("needs the permission `backup`") && !error.contains("s3cret"), "{error}");
    let error = quire_fails(&site.app_command(&["logs", "shop"]));
    assert!(error.contains("requires a user with that permission"), "{error}");
    site.wait_logs(1, &["shop", "--user", "bob:pw"], "s3cret");
}

#[test]
fn bad_arguments_get_an_error_that_names_the_remedy() {
    let site = Site::new(1);
    let error = quire_fails(&site.app_command(&["logs", "a&b\x1b"]));
    assert!(error.contains(r"no output of a&b\u{1b} is kept; `quire status` lists"), "{error}");
    for (query, text) in [
        ("", "app=NAME"),
        ("app=a&lines=-1", "lines must be a number"),
        ("app=a&node=7", "not a member"),
        ("app=a&within=x", "a duration"),
    ] {
        let response = get(&site.test.node(1).http, &format!("/apps/logs?{query}"));
        assert!(response.status == 400 && response.body.contains(text), "{query}: {}", response.body);
    }
}

#[test]
fn a_workers_crash_is_shown_with_its_app() {
    let site = Site::with_script(TestCluster::start(1, &[]), "exec sleep 600");
    let script = "[ -e crashed ] && echo recovered && exec sleep 600; touch crashed; echo no queue; exit 4";
    let mut worker = site.run_command(1, &["--with=shop", "--app=shop.mail", "--restart"], script);
    let _worker = KillOnDrop(worker.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    assert!(site.wait_logs(1, &["shop.mail"], "  recovered").contains("exit status: 4\n  no queue"));
    let logs = site.wait_logs(1, &["shop"], "worker shop.mail on node ");
    assert!(logs.contains("no queue") && !logs.contains("recovered"), "{logs}");
}

#[test]
fn a_jobs_output_is_complete() {
    let site = Site::with_script(TestCluster::start(1, &[]), "exec sleep 600");
    let job = |script| site.run_command(1, &["--with=shop"], script);
    let numbers = |last: u32| String::from_iter((1..=last).map(|n| format!("{n}\n")));

    let flood = job("seq 1000000 >&2; printf '\\377' >&2").output().unwrap();
    assert!(flood.status.success() && flood.stderr == [numbers(1_000_000).as_bytes(), &[0xff]].concat());
    let kept = site.wait_logs(1, &["shop.job", "--lines", "1000000"], "1000000");
    assert!(kept.len() < 64 << 10 && kept.contains("(last lines)"), "{}", kept.len());

    // The job ends while most of its output is still in the runner.
    let mut slow = site.run_command(1, &["--with=shop", "--app=shop.dump"], "seq 30000 >&2");
    let mut slow = slow.stderr(Stdio::piped()).spawn().unwrap();
    site.wait_logs(1, &["shop.dump"], "ended at");
    let mut text = String::new();
    slow.stderr.take().unwrap().read_to_string(&mut text).unwrap();
    assert!(slow.wait().unwrap().success() && text == numbers(30000));

    let mut endless = job("exec yes >&2").stderr(Stdio::piped()).spawn().unwrap();
    drop(endless.stderr.take());
    assert_eq!(endless.wait().unwrap().code(), Some(128 + Signal::SIGPIPE as i32));
}

/// An export to a full disk must fail, so that the job doesn't go on to delete its rows.
#[test]
fn a_commands_result_is_written_directly() {
    let site = Site::with_script(TestCluster::start(1, &[]), "exec sleep 600");
    let full = fs::File::options().write(true).open("/dev/full").unwrap();
    let job =
        site.run_command(1, &["--with=shop"], "echo rows && touch purged").stdout(full).output().unwrap();
    assert!(!job.status.success() && !site.file(1, "purged").exists(), "{job:?}");

    let file = fs::File::create(site.file(1, "export")).unwrap();
    let app = site.run_command(1, &["--app=export"], "test -f /dev/stdout").stdout(file).output().unwrap();
    assert!(app.status.success(), "{app:?}");
    site.wait_logs(1, &["shop.job"], "(its own log may have more)");
}

/// The job writes to the file itself: Node.js can lose its last output in a pipe, and a full disk must not fail a job that
/// has done its work.
#[test]
fn a_log_file_is_written_directly_and_read_back() {
    let site = Site::with_script(TestCluster::start(1, &[]), "exec sleep 600");
    let run = |path: &Path, script: &str| {
        let log = fs::File::options().create(true).append(true).open(path).unwrap();
        let mut job = site.run_command(1, &["--with=shop"], script);
        job.stdout(log.try_clone().unwrap()).stderr(log).status().unwrap().code()
    };
    assert_eq!(run(Path::new("/dev/full"), "echo sent; true"), Some(0));
    let log = site.file(1, "job.log");
    fs::write(&log, "yesterday\n").unwrap();
    assert_eq!(run(&log, "test -f /dev/stdout && test -f /dev/stderr && echo today"), Some(0));
    let logs = site.wait_logs(1, &["shop.job"], "exit status: 0\n  today");
    assert!(!logs.contains("yesterday"), "{logs}");
}

/// A single non-blocking write must take the whole message, as a Node.js job can lose whatever is left over.
#[test]
fn a_long_message_to_the_journal_is_taken_at_once() {
    if !have_app() {
        return;
    }
    let site = Site::new(1);
    let (journal, mut journald) = std::os::unix::net::UnixStream::pair().unwrap();
    let reader = std::thread::spawn(move || std::io::copy(&mut journald, &mut std::io::sink()).unwrap());
    let script = "import os; os.set_blocking(2, False); assert os.write(2, b'x' * 1000000) == 1000000";
    let mut app = site.run_program(1, &["--app=shop"], &["/usr/bin/python3", "-c", script]);
    assert!(app.stderr(OwnedFd::from(journal)).status().unwrap().success());
    drop(app);
    assert!(reader.join().unwrap() >= 1_000_000);
}

#[test]
fn a_stalled_reader_delays_neither_a_move_nor_a_stop() {
    let mut site = Site::new(2);
    let flags = ["--single=shop", "--restart"];
    let mut stalled = site.run_command(1, &flags, "exec yes").stdout(Stdio::piped()).spawn().unwrap();
    site.wait_logs(2, &["shop"], "\n  y\n");
    site.start(2, &flags, IDLE);
    assert_eq!(quire_json(&site.app_command(&["move", "shop"]))["to"], "2");
    kill(Pid::from_raw(stalled.id() as i32), Signal::SIGTERM).unwrap();
    site.wait("its exit", || stalled.try_wait().unwrap().is_some());
}

/// Output arrives while the runner is frozen, while the app of a killed runner shuts down, and after the copier is killed.
#[test]
fn output_arrives_whatever_happens_to_the_runner_or_its_copier() {
    const APP: &str = "
import os, signal, time
signal.signal(signal.SIGTERM, lambda *_: (time.sleep(1), print('stopped'), os._exit(0)))
print('started')
while not time.sleep(0.05):
    if os.path.exists('say'): os.rename('say', 'said'); print(open('said').read())
";
    if !have_app() {
        return;
    }
    let site = Site::new(1);
    let log = site.file(1, "log");
    let (reader, writer) = std::io::pipe().unwrap();
    let destination = fs::read_link(format!("/proc/self/fd/{}", writer.as_raw_fd())).unwrap();
    let cat = Command::new("cat").stdin(reader).stdout(fs::File::create(&log).unwrap()).spawn();
    let _cat = KillOnDrop(cat.unwrap());
    let start = || {
        // A shell would be supervised, and so be killed with its runner.
        let mut command = site.run_program(1, &["--app=shop"], &["/usr/bin/python3", "-uc", APP]);
        command.stdout(writer.try_clone().unwrap()).stderr(writer.try_clone().unwrap());
        KillOnDrop(command.spawn().unwrap())
    };
    let wait_printed = |text: &str| site.wait(text, || fs::read_to_string(&log).unwrap().contains(text));
    let say = |text: &str| {
        fs::write(site.file(1, "next"), text).unwrap();
        fs::rename(site.file(1, "next"), site.file(1, "say")).unwrap();
        wait_printed(text);
    };

    let mut runner = start();
    wait_printed("started");
    kill(Pid::from_raw(runner.0.id() as i32), Signal::SIGSTOP).unwrap();
    say("while frozen\n");
    runner.0.kill().unwrap();
    wait_printed("stopped");
    site.wait("the copier's exit", || copiers_to(&destination).is_empty());

    let _runner = start();
    say("again\n");
    let [copier] = copiers_to(&destination).try_into().unwrap();
    kill(copier, Signal::SIGKILL).unwrap();
    site.wait("the copier's exit", || copiers_to(&destination).is_empty());
    say("without a copier\n");
    site.wait_logs(1, &["shop"], "without a copier");
}

fn copiers_to(destination: &Path) -> Vec<Pid> {
    let is_copier = |process: &PathBuf| {
        fs::read(process.join("cmdline")).is_ok_and(|line| line == b"quire\0copy-output\0")
            && fs::read_link(process.join("fd/1")).is_ok_and(|path| path == destination)
    };
    let found = fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path()).filter(is_copier);
    found.filter_map(|path| Some(Pid::from_raw(path.file_name()?.to_str()?.parse().ok()?))).collect()
}

#[test]
fn an_app_keeps_its_terminal_and_knows_of_the_journal() {
    let site = Site::new(1);
    let at_terminal = site.run_command(1, &["--app=shop"], "[ -t 1 ] && [ -t 2 ]");
    let (has_terminal, screen) = Terminal::start(at_terminal).finish();
    assert!(has_terminal, "{screen}");
    site.wait_logs(1, &["shop"], "what it writes to its terminal isn't kept");

    let (journal, _journald) = std::os::unix::net::UnixStream::pair().unwrap();
    let journal = fs::File::from(OwnedFd::from(journal));
    let identity = journal.metadata().map(|it| format!("{}:{}", it.dev(), it.ino())).unwrap();
    let script = r#"[ "$JOURNAL_STREAM" = "$(stat -Lc %d:%i /dev/stderr)" ]"#;
    let mut service = site.run_command(1, &["--app=shop"], script);
    assert!(service.env("JOURNAL_STREAM", identity).stderr(journal).status().unwrap().success());

    // A one-off command has the streams themselves.
    let file = fs::File::create(site.file(1, "dump")).unwrap();
    assert!(site.run_command(1, &[], "[ -f /dev/stdout ]").stdout(file).status().unwrap().success());
}
