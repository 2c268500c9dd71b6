//! One rule judges each start, whether a move, a failover or a restart has caused it.

mod releases;
mod restarts;

use super::deploys::under_load;
use super::*;
use quire_tests::KillOnDrop;
use quire_tests::released::previous;
use std::os::unix::fs::{PermissionsExt, symlink};

/// Has a command start behind the link `current`, with the variables of the file `env`.
const IN_RELEASE: &str = r#"set -a; QUIRE_ENV_FILES=$PWD/env; . ./env; cd current; exec "$0" "$@""#;
/// A worker that records its release and its variable.
const WORKER: &str = r#"echo "$(basename "$(pwd -P)") $COLOR" >../worker; exec sleep 600"#;

impl Site {
    /// Switches a node's link to a release that has these files.
    fn switch(&self, node: u64, release: &str, files: &[&str]) {
        fs::create_dir_all(self.file(node, release)).unwrap();
        files.iter().for_each(|file| fs::write(self.file(node, release).join(file), "").unwrap());
        symlink(release, self.file(node, "next")).unwrap();
        fs::rename(self.file(node, "next"), self.file(node, "current")).unwrap();
    }

    fn spawn_in_release(&self, node: u64, flags: &[&str], app: &[&str]) -> Standby {
        let mut command = Command::new("sh");
        command.args(["-c", IN_RELEASE]).arg(&programs().quire);
        Standby::with_command(command, self.test.node(node), flags, app)
    }

    /// Starts `web`, whose command names the link again.
    fn launch_release(&mut self, node: u64) {
        self.launch_release_with(node, &[]);
    }

    fn launch_release_with(&mut self, node: u64, more_flags: &[&str]) {
        let (listen, address) = (self.listen(node), format!("{}:{}", self.ip, 8000 + node));
        let flags =
            format!("--single=web --restart --db app.db --health / --listen {listen} --app-addr {address}");
        let (script, link) = (ProgramGroup("apps").source("python/web.py"), self.file(node, "current"));
        let [script, link] = [&script, &link].map(|path| path.to_str().unwrap());
        let app = ["env", "-C", link, "/usr/bin/python3", script, &node.to_string(), &address];
        let flags = Vec::from_iter(flags.split(' ').chain(more_flags.iter().copied()));
        self.commands.insert(node, self.spawn_in_release(node, &flags, &app));
    }

    /// Two nodes with the release `v1` of `web`, which runs on the first.
    fn with_releases() -> Site {
        Site::with_linked(2, &[])
    }

    /// The same with any number of nodes, and further flags.
    fn with_linked(nodes: u64, flags: &[&str]) -> Site {
        let mut site = Site::new(nodes);
        for node in 1..=nodes {
            site.switch(node, "v1", &[]);
            fs::write(site.file(node, "env"), "COLOR=red").unwrap();
            site.launch_release_with(node, flags);
            site.wait_settled(node);
        }
        site
    }

    fn wait_text(&self, node: u64, file: &str, text: &str) {
        self.wait(text, || fs::read_to_string(self.file(node, file)).is_ok_and(|found| found.trim() == text));
    }

    fn starts_on(&self, node: u64) -> usize {
        self.commands[&node].stderr_text().matches("web.py has started").count()
    }

    /// Stops the first node's command while the second is the only standby, and then starts it again.
    fn hand_over_to_second(&mut self) {
        fs::write(self.file(2, "slow"), "").unwrap();
        self.interrupt(3);
        self.end(1, Signal::SIGTERM);
        self.wait("the start", || self.starts_on(2) == 1);
        self.launch_web(1, &[]);
        self.expect("warning", "", json!({ "node": "2", "ready": ["1"] }));
        fs::remove_file(self.file(2, "slow")).unwrap();
    }
}

#[test]
fn a_failed_move_returns_to_its_release_and_variables() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_releases();
    let _worker = site.spawn_in_release(1, &["--with", "web", "--restart"], &["sh", "-c", WORKER]);
    site.wait_text(1, "worker", "v1 red");
    fs::remove_file(site.file(1, "worker")).unwrap();
    under_load(&mut site, |site| {
        for node in [1, 2] {
            fs::write(site.file(node, "env"), "COLOR=blue").unwrap();
            site.switch(node, "v2", &["sick"]);
        }
        assert!(quire_fails(&site.app_command(&["move", "web"])).contains("status 500"));
    });
    site.wait_text(1, "worker", "v1 red");
    site.expect(
        "degraded",
        "it keeps release v1",
        json!({ "state": "running", "releases": { "1": "v1", "2": "v2" } }),
    );

    // The pin outlasts its command and a repeated deploy, which makes the standby ready again.
    site.end(1, Signal::SIGTERM);
    // With this, a command fails its checks in the deployed release.
    fs::write(site.file(1, "text"), "no database").unwrap();
    fs::rename(site.file(1, "text"), site.file(1, "v2/app.db")).unwrap();
    site.launch_release(1);
    site.expect("degraded", "it keeps release v1", json!({ "state": "running", "node": "1" }));
    [1, 2].into_iter().for_each(|node| site.switch(node, "v2", &[]));
    site.expect("degraded", "it keeps release v1 instead of v2", json!({ "ready": ["2"] }));
    [1, 2].into_iter().for_each(|node| site.switch(node, "v3", &[]));
    site.expect_hint("release v1 on node 1, v3 on node 2", true);
}

#[test]
fn a_pin_ends_once_its_release_has_passed_elsewhere() {
    if !have_app() {
        return;
    }
    let site = Site::with_releases();
    site.switch(1, "v2", &[]);
    site.switch(2, "v2", &["broken"]);
    assert!(quire_fails(&site.app_command(&["move", "web"])).contains("exit status: 3"));
    site.expect("degraded", "", json!({ "state": "running", "releases": { "1": "v1", "2": "v2" } }));
    fs::remove_file(site.file(2, "v2/broken")).unwrap();
    quire_json(&site.app_command(&["move", "web"]));
    site.expect("ok", "", json!({ "node": "2", "releases": { "1": "v2", "2": "v2" } }));
    let events =
        || String::from_utf8(quire(&["events", "--http-addr", &site.test.node(1).http]).stdout).unwrap();
    site.wait("the event", || events().contains("to node 2 (release v2)"));
}

/// The release is checked before the app is stopped, as the app's own machine can't start it either.
#[test]
fn a_move_into_an_unusable_release_is_refused_while_the_app_runs_on() {
    if !have_app() {
        return;
    }
    let site = Site::with_releases();
    let before = site.responder();
    [1, 2].into_iter().for_each(|node| site.switch(node, "v2", &["app.db"]));
    site.expect_hint("on node 2: the app can't start in the present", true);
    let error = quire_fails(&site.app_command(&["move", "web"]));
    assert!(error.contains("can't move") && error.contains("isn't the replicated database"), "{error}");
    assert_eq!(site.responder(), before);
}

/// A start that responds with 500 counts as failed, also outside a move.
#[test]
fn a_failed_start_goes_to_a_ready_standby() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_web();
    fs::write(site.file(2, "sick"), "").unwrap();
    site.hand_over_to_second();
    site.expect("degraded", "has failed to start on node 2", json!({ "state": "running", "node": "1" }));
    assert_eq!(site.starts_on(2), 1);
}

#[test]
fn an_app_that_always_begins_with_errors_serves_and_keeps_its_standbys() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_web();
    [1, 2].into_iter().for_each(|node| fs::write(site.file(node, "sick"), "").unwrap());
    site.hand_over_to_second();
    let app = site.expect(
        "degraded",
        "status 500",
        json!({ "state": "unhealthy", "node": "1", "failed_starts": ["2"] }),
    );
    fs::remove_file(site.file(1, "sick")).unwrap();
    site.expect("ok", "", json!({ "since": app["since"], "ready": ["2"] }));
}

/// A site whose app runs on the first node, and a copy of that app at the second node's address, outside Quire.
struct Leftover {
    site: Site,
    process: Option<KillOnDrop>,
    dir: tempfile::TempDir,
    /// The flags of each node, in which `{ip}` and `{node}` are replaced.
    flags: &'static str,
}

const BEHIND_LISTEN: &str = "--listen {ip}:900{node} --app-addr {ip}:800{node}";
/// An app that neither listens nor exits.
const DEAF: &str = "exec sleep 600";

impl Leftover {
    fn start(flags: &'static str) -> Leftover {
        let (site, dir) = (Site::new(2), tempfile::tempdir().unwrap());
        let mut this = Leftover { site, process: None, dir, flags };
        this.start_node(1, "", &this.web_app(1));
        this.site.wait_passed(1, "web");
        let address = format!("{}:8002", this.site.ip);
        let mut command = Command::new("/usr/bin/python3");
        command.arg(ProgramGroup("apps").source("python/web.py")).args(["2", &address]);
        this.process = Some(KillOnDrop(command.current_dir(&this.dir).spawn().unwrap()));
        this.site.wait("the leftover", || TcpStream::connect(&address).is_ok());
        this
    }

    /// A script that serves at the node's address, and at port 700N.
    fn web_app(&self, node: u64) -> String {
        let (script, ip) = (ProgramGroup("apps").source("python/web.py"), self.site.ip);
        let start = format!("/usr/bin/python3 {} {node}", script.display());
        format!("{start} {ip}:700{node} &\nexec {start} {ip}:800{node}")
    }

    /// Each node has the same command, which runs its own script.
    fn start_node(&mut self, node: u64, flags: &str, script: &str) {
        fs::write(self.site.file(node, "start"), script).unwrap();
        self.start_command(node, flags, &["sh", "start"]);
    }

    fn start_command(&mut self, node: u64, flags: &str, command: &[&str]) {
        let flags = format!("--single=web --db app.db {} {flags}", self.flags);
        let flags = flags.replace("{ip}", &self.site.ip.to_string()).replace("{node}", &node.to_string());
        self.site.launch(node, &Vec::from_iter(flags.split_whitespace()), command);
    }
}

/// The leftover server responds at the app's address while the app itself doesn't listen.
#[test]
fn a_leftover_server_passes_no_start_and_gets_no_request() {
    if !have_app() {
        return;
    }
    let mut leftover = Leftover::start(BEHIND_LISTEN);
    // With a hook, the standby stays ready.
    for flags in ["--on-active true --health /", "--on-active true"] {
        leftover.start_node(2, flags, DEAF);
        leftover.site.expect("ok", "", json!({ "node": "1", "ready": ["2"] }));
        under_load(&mut leftover.site, |site| {
            let error = quire_fails(&site.app_command(&["move", "web"]));
            assert!(error.contains("sent back") && error.contains("listens at the app's address"), "{error}");
        });
        leftover.site.interrupt(2);
    }
    let taken = stock(&leftover.dir.path().join("app.db"), "SELECT count(*) FROM requests").unwrap();
    assert_eq!(taken.trim(), "0");
}

/// An app may close its socket and keep running, as it does to finish a slow request. Another server can then bind the port.
#[test]
fn a_server_that_takes_the_port_of_a_running_app_gets_no_request() {
    const APP: &str = "
import os, socket, sys, time
listener = socket.create_server((sys.argv[1], 8001))
while not os.path.exists('close'): time.sleep(0.05)
listener.close()
time.sleep(600)
";
    if !have_app() {
        return;
    }
    let mut site = Site::new(1);
    let (listen, ip) = (site.listen(1), site.ip.to_string());
    let address = format!("{ip}:8001");
    site.launch(
        1,
        &["--single=web", "--listen", &listen, "--app-addr", &address],
        &["/usr/bin/python3", "-c", APP, &ip],
    );
    site.wait_passed(1, "web");
    fs::write(site.file(1, "close"), "").unwrap();
    let rival = retry(|| Ok(std::net::TcpListener::bind(&address)?)).unwrap();
    let mut client = http::connect(&listen, scaled_timeout()).unwrap();
    http::send(&mut client, "POST", "/", &[], b"").unwrap();
    let mut line = String::new();
    BufReader::new(rival.accept().unwrap().0).read_line(&mut line).unwrap();
    assert_eq!(line, "");
    site.expect("degraded", "listens at the app's address", json!({}));
}

/// With `SO_REUSEPORT`, a former service that starts later can take a share of the requests. The app is then unhealthy, even
/// without `--health`.
#[test]
fn a_server_that_shares_the_port_of_a_running_app_is_a_fault() {
    const SERVER: &str = "
import socket, sys
listener = socket.create_server((sys.argv[1], 8001), reuse_port=True)
while True:
    client, _ = listener.accept()
    if client.recv(1000): client.sendall(b'HTTP/1.0 200 OK\\r\\n\\r\\n')
    client.close()
";
    if !have_app() {
        return;
    }
    let mut site = Site::new(1);
    let (listen, ip) = (site.listen(1), site.ip.to_string());
    let flags = ["--single=web", "--listen", &listen, "--app-addr", &format!("{ip}:8001")];
    site.launch(1, &flags, &["/usr/bin/python3", "-c", SERVER, &ip]);
    site.wait_passed(1, "web");
    let rival = KillOnDrop(Command::new("/usr/bin/python3").args(["-c", SERVER, &ip]).spawn().unwrap());
    site.expect("degraded", "former service", json!({ "state": "unhealthy" }));
    drop(rival);
    site.expect("ok", "", json!({ "state": "running" }));
}

/// This holds for each of the app's addresses. Here the server listens at the second one, behind `--forward`.
#[test]
fn a_standby_with_a_leftover_server_is_not_ready_until_that_stops() {
    if !have_app() {
        return;
    }
    let flags = "--listen {ip}:900{node} --app-addr {ip}:700{node} --forward {ip}:910{node}={ip}:800{node}";
    let mut leftover = Leftover::start(flags);
    leftover.start_node(2, "", &leftover.web_app(2));
    leftover.site.expect(
        "degraded",
        "listens at the app's address",
        json!({ "standby": ["2"], "ready": [] }),
    );
    leftover.process = None;
    leftover.site.expect("ok", "", json!({ "ready": ["2"] }));
    quire_json(&leftover.site.app_command(&["move", "web"]));
}

/// This holds behind both `--listen` and `--forward`.
#[test]
fn an_app_that_has_listened_itself_can_get_a_web_server_in_front() {
    if !have_app() {
        return;
    }
    for flags in [BEHIND_LISTEN, "--forward {ip}:900{node}={ip}:800{node}"] {
        let mut leftover = Leftover::start(flags);
        // The copy stands for that server: it responds with 503 until the app has started.
        let marker = leftover.dir.path().join("unavailable");
        fs::write(&marker, "").unwrap();
        leftover.start_node(2, "", &format!("rm -f {}; {DEAF}", marker.display()));
        leftover.site.expect("ok", "", json!({ "ready": ["2"] }));
        quire_json(&leftover.site.app_command(&["move", "web"]));
        assert!(leftover.site.responder().starts_with("2 "));
        leftover.site.expect_hint("listens at the app's address", true);
    }
}

/// The leftover server is detected even if the standby's command differs, as it does after an edit or if it names each
/// machine's address.
#[test]
fn a_leftover_server_gets_no_request_of_another_command() {
    if !have_app() {
        return;
    }
    let mut leftover = Leftover::start(BEHIND_LISTEN);
    leftover.start_command(2, "--forward {ip}:910{node}={ip}:700{node}", &["sleep", "600"]);
    leftover.site.expect(
        "degraded",
        "listens at the app's address",
        json!({ "standby": ["2"], "ready": [] }),
    );
    leftover.site.interrupt(2);
    // With a hook, the standby stays ready.
    leftover.start_command(2, "--on-active true --health /", &["sleep", "600"]);
    leftover.site.expect("ok", "", json!({ "node": "1", "ready": ["2"] }));
    under_load(&mut leftover.site, |site| {
        let error = quire_fails(&site.app_command(&["move", "web"]));
        assert!(error.contains("sent back") && error.contains("listens at the app's address"), "{error}");
    });
    let taken = stock(&leftover.dir.path().join("app.db"), "SELECT count(*) FROM requests").unwrap();
    assert_eq!(taken.trim(), "0");
}

/// An app can move behind a port forwarder, whether that starts with the app, as a container's does, or always runs.
#[test]
fn another_command_need_not_listen_itself() {
    const FORWARDER: &str = "
import socket, sys, threading
def copy(source, target):
    try:
        while data := source.recv(65536): target.sendall(data)
        target.shutdown(socket.SHUT_WR)
    except OSError: pass
listener = socket.create_server((sys.argv[1], 8002))
while True:
    client, _ = listener.accept()
    try: app = socket.create_connection((sys.argv[1], 7002))
    except OSError:
        client.close()
        continue
    for pair in (client, app), (app, client): threading.Thread(target=copy, args=pair).start()
";
    if !have_app() {
        return;
    }
    for starts_with_app in [true, false] {
        let mut leftover = Leftover::start(BEHIND_LISTEN);
        let (ip, script) = (leftover.site.ip.to_string(), ProgramGroup("apps").source("python/web.py"));
        let forward =
            || KillOnDrop(Command::new("/usr/bin/python3").args(["-c", FORWARDER, &ip]).spawn().unwrap());
        leftover.process = None;
        if !starts_with_app {
            leftover.process = Some(forward());
            leftover.site.wait("the forwarder", || TcpStream::connect(format!("{ip}:8002")).is_ok());
        }
        let inner = format!("{ip}:7002");
        leftover.start_command(2, "--health /", &["/usr/bin/python3", script.to_str().unwrap(), "2", &inner]);
        let site = &leftover.site;
        site.expect("ok", "", json!({ "ready": ["2"] }));
        let mut command = Command::new(&programs().quire);
        let mut moving = KillOnDrop(command.args(site.app_command(&["move", "web"])).spawn().unwrap());
        site.wait("the app", || TcpStream::connect(&inner).is_ok());
        let _forwarder = starts_with_app.then(forward);
        assert!(moving.0.wait_in_time().unwrap().success());
        assert!(site.responder().starts_with("2 "));
    }
}

/// A standby that is already running checks the script of a new release, as a new command does.
#[test]
fn a_move_into_a_release_whose_script_has_crlf_is_refused() {
    let mut site = Site::new(2);
    let deploy = |site: &Site, node, release: &str, newline: &str| {
        let script = site.file(node, release).join("start");
        fs::create_dir(site.file(node, release)).unwrap();
        fs::write(&script, ["#!/usr/bin/env sh", "exec sleep 600", ""].join(newline)).unwrap();
        fs::set_permissions(script, PermissionsExt::from_mode(0o755)).unwrap();
        site.switch(node, release, &[]);
    };
    for node in [1, 2] {
        deploy(&site, node, "v1", "\n");
        fs::write(site.file(node, "env"), "").unwrap();
        site.commands.insert(node, site.spawn_in_release(node, &["--single=web"], &["./start"]));
        site.wait_settled(node);
    }
    deploy(&site, 2, "v2", "\r\n");
    site.expect_hint("with LF line endings", true);
    assert!(quire_fails(&site.app_command(&["move", "web"])).contains("can't move"));
}

#[test]
fn a_restart_in_place_does_not_wait_for_a_worker() {
    const BUSY: &str = "trap 'touch stopping' TERM; echo run >>runs; until test -e finish; do sleep 0.1; done; rm finish
        echo done >data/result; /usr/bin/sqlite3 -cmd '.timeout 60000' app.db 'CREATE TABLE t(n)'; echo $? >committed";
    let mut site = Site::new(2);
    let flags = ["--single=shop", "--restart", "--db", "app.db", "--files", "data"];
    site.launch(
        1,
        &flags,
        &["sh", "-c", "echo start >>starts; until rm crash 2>&-; do sleep 0.1; done; exit 1"],
    );
    let _worker =
        site.spawn(1, &["--with", "shop", "--restart", "--stop-timeout", "600"], &["sh", "-c", BUSY]);
    site.wait_text(1, "runs", "run");
    site.wait_metric("quire_app_running{app=\"shop.worker\"} 1");
    fs::write(site.file(1, "crash"), "").unwrap();
    site.wait_text(1, "starts", "start\nstart");

    // The worker finishes its task under the same claim, and is then restarted, too.
    site.wait("SIGTERM", || site.file(1, "stopping").exists());
    fs::write(site.file(1, "finish"), "").unwrap();
    site.wait_text(1, "committed", "0");
    site.wait_text(1, "runs", "run\nrun");
    site.launch(2, &flags, IDLE);
    site.wait_text(2, "data/result", "done");
}

/// This holds without `--health`, too. A crash after the worker has begun is thus no failed start, and the app restarts in
/// place.
#[test]
fn a_worker_begins_only_after_the_start_has_passed() {
    const CRASHES_APP: &str =
        "if test -e armed; then trap '' TERM; touch crash; fi; echo run >>runs; exec sleep 600";
    let mut site = Site::new(2);
    let flags = ["--single=shop", "--restart"];
    let app = "echo start >>starts; until rm crash 2>&-; do sleep 0.1; done; exit 1";
    site.launch(1, &flags, &["sh", "-c", app]);
    site.wait_text(1, "starts", "start");
    site.start(2, &flags, IDLE);
    let _worker =
        site.spawn(1, &["--with", "shop", "--restart", "--stop-timeout", "600"], &["sh", "-c", CRASHES_APP]);
    site.wait_text(1, "runs", "run");

    // The next run of the worker crashes the app again, and doesn't end.
    fs::write(site.file(1, "armed"), "").unwrap();
    fs::write(site.file(1, "crash"), "").unwrap();
    site.wait_text(1, "starts", "start\nstart\nstart");
}

/// A worker that exits after each batch doesn't count as crash-looping.
#[test]
fn a_worker_that_exits_with_0_has_not_crashed() {
    let mut site = Site::new(1);
    site.launch(1, &["--single=shop"], IDLE);
    let _worker =
        site.spawn(1, &["--with", "shop", "--restart", "--app", "batch"], &["sh", "-c", "echo >>batches"]);
    site.wait("four batches", || fs::read(site.file(1, "batches")).is_ok_and(|lines| lines.len() > 4));
    site.expect("ok", "", json!({ "name": "batch", "state": "running", "exits": [] }));
}

#[test]
fn hints_name_a_standby_that_is_untried_or_lacks_a_variable() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_releases();
    site.expect_hint("app web is untried on node 2", true);
    site.expect_hint("`quire app move web --to 2`", true);
    fs::write(site.file(2, "env"), "COLOR=red\nSECRET_KEY=swordfish").unwrap();
    quire_json(&site.app_command(&["move", "web"]));
    site.end(1, Signal::SIGTERM);
    site.launch_release(1);
    site.expect_hint("on node 1: it lacks variables that the active machine has, such as SECRET_KEY", true);
    site.expect_hint("untried", false);
    assert!(!get(&site.test.node(1).http, "/nodes?ver=2&details").body.contains("swordfish"));
}

#[test]
fn a_mixed_cluster_moves_and_fails_over() {
    let Some(released) = previous() else { return };
    let mut test = TestCluster::prepare(3, &[]);
    test.node_mut(2).program.clone_from(&released.quire);
    test.cluster.start().unwrap();
    let mut site = Site { commands: BTreeMap::new(), test, ip: unique_loopback_address() };
    let flags = ["--single=shop", "--restart"];
    site.launch(1, &flags, IDLE);
    site.wait_metric("quire_app_running{app=\"shop\"} 1");
    site.commands.insert(2, Standby::with_flags(&released.quire, site.test.node(2), &flags, IDLE));
    site.launch(3, &flags, &["false"]);
    site.wait_metric("quire_app_ready_standbys{app=\"shop\"} 2");
    for leader in [1, 2] {
        site.test.make_leader(leader);
        quire_json(&site.app_command(&["move", "shop", "--to", "2"]));
        assert!(
            quire_fails(&site.app_command(&["move", "shop", "--to", "3"])).contains("sent back to node 2")
        );
        quire_json(&site.app_command(&["move", "shop", "--to", "1"]));
    }
    site.end(1, Signal::SIGKILL);
    site.expect("degraded", "", json!({ "state": "running", "node": "2" }));
}
