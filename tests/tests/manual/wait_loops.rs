//! Users' scripts have copied the wait loops of the manual, so those must keep working. Each must end in the states
//! that an ordinary rolling restart passes through, and must not end while it is unsafe to restart the next machine.

use crate::machine::Machine;
use crate::markdown::Page;
use crate::operations::{Site, active_last, status};
use quire_tests::{package_file, wait};

/// What a loop waits for. Each includes the earlier ones.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Awaits {
    OwnNode,
    /// All nodes are up, the app runs, and this machine runs it or stands by.
    App,
}

/// The conditions of `until CONDITION; do sleep 2; done`. One of the previous release's manual stays.
const CONDITIONS: [(&str, Awaits); 3] = [
    // guides/upgrade.md.
    (r#"(set -o pipefail; quire status | grep '^shop  *running ' | grep -wF "$HOSTNAME")"#, Awaits::App),
    // guides/operations.md and guides/notifications.md.
    ("curl -fs 'localhost:4003/readyz?sync' && quire status | grep 'are healthy'", Awaits::App),
    // The health check that `docker compose up --wait` runs.
    ("curl --fail --silent --show-error http://localhost:4001/readyz", Awaits::OwnNode),
];

/// Its front page redirects to `/login`, which names its release and a variable. It is starting while a file says so.
const APP: &str = r#"
import http.server, os, sqlite3

class Shop(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        status = 302 if self.path == "/" else 200
        self.send_response(503 if os.path.exists("/srv/shop/starting") else status)
        self.send_header("Location", "/login")
        self.end_headers()
        self.wfile.write(f"{os.path.basename(os.getcwd())} {os.environ['THEME']}".encode())

    def log_message(self, *_: object) -> None:
        pass

sqlite3.connect("app.db", timeout=60).execute("CREATE TABLE IF NOT EXISTS orders(item)")
http.server.ThreadingHTTPServer(("localhost", 8000), Shop).serve_forever()
"#;

/// The app's unit. The service manager can read the app's variables, but `quire run` can't.
const UNIT: &str = r#"
export QUIRE_ENV_FILES=/etc/default/quire-shop
chmod 600 $QUIRE_ENV_FILES
export $(<$QUIRE_ENV_FILES)
chmod 200 $QUIRE_ENV_FILES
[ $UID != 0 ] || unprivileged='setpriv --inh-caps=-all --bounding-set=-dac_override,-dac_read_search'
cd /srv/shop/current
exec $unprivileged quire run --restart --single=shop --db app.db --files uploads --health "$1" \
    --listen localhost:8080 --app-addr localhost:8000 -- python3 /srv/shop/app.py
"#;

fn start_cluster(site: &Site, health_path: &str) -> [Machine; 3] {
    let machines = [1, 2, 3].map(|n| site.prepare(n));
    let mut invitation: Option<String> = None;
    for machine in &machines {
        machine
            .run(&format!("cat > /srv/shop/app.py <<'END'{APP}END\ncat > /srv/shop/unit <<'END'{UNIT}END"));
        machine.run(&format!(
            "mkdir -p /srv/shop/releases/v1/uploads
            ln -sfn releases/v1 /srv/shop/current
            echo THEME=light > /etc/default/quire-shop
            echo bash /srv/shop/unit {health_path} > $ROOT/quire-shop.command"
        ));
        machine.install(invitation.as_deref());
        wait_page(machine, "v1 light");
        invitation.get_or_insert_with(|| machine.run("quire invite --token").trim().into());
    }
    let is_complete = || {
        let status = status(&machines[0]);
        (0..3).all(|n| status["nodes"][n]["voter"] == true) && status["apps"][0]["ready"][1].is_string()
    };
    wait("three voters and two standbys", is_complete).unwrap();
    machines
}

fn wait_page(machine: &Machine, expected: &str) {
    let is_served = || machine.try_run("curl -fs localhost:8080/login").is_ok_and(|page| page == expected);
    wait(&format!("the page {expected:?}"), is_served).unwrap();
}

/// Waits until the status has noticed a state, as a loop that ends earlier proves nothing.
fn wait_cause(machine: &Machine, cause: &str) {
    wait(cause, || status(machine).to_string().contains(&format!(r#""cause":"{cause}""#))).unwrap();
}

/// Runs one iteration of a loop, with a shell's default options.
fn iterate(machine: &Machine, condition: &str) -> Result<String, String> {
    machine.try_run(&format!("set +e +o pipefail; {condition}"))
}

fn assert_loops_end(machine: &Machine) {
    for (condition, _) in CONDITIONS {
        let ended = wait(condition, || iterate(machine, condition).is_ok());
        ended.unwrap_or_else(|why| panic!("{why}\n{}", machine.run("quire status 2>&1 || true")));
    }
}

#[track_caller]
fn assert_loops_wait(machine: &Machine, missing: Awaits) {
    for (condition, _) in CONDITIONS.iter().filter(|(_, awaits)| *awaits >= missing) {
        let result = iterate(machine, condition);
        assert!(result.is_err(), "on {}, this loop ends too early: {condition}\n{result:?}", machine.name);
    }
}

/// Reboots one machine after the other. The app must serve whenever the loops have ended, and at last serve `page`.
fn restart_all(machines: &[Machine; 3], page: &str) {
    for machine in active_last(machines) {
        machine.run("systemctl reboot");
        assert_loops_end(machine);
        machine.run("curl -fsS localhost:8080/login");
    }
    wait_page(&machines[0], page);
}

#[test]
fn loops_end_with_a_health_path_that_redirects() {
    let Some(site) = Site::new() else { return };
    let machines = start_cluster(&site, "/");
    wait_cause(&machines[0], "health-unproven");
    restart_all(&machines, "v1 light");
}

#[test]
fn loops_end_after_an_edit_of_the_variables() {
    let Some(site) = Site::new() else { return };
    let machines = start_cluster(&site, "/login");
    for machine in &machines {
        machine.run("echo THEME=dark > /etc/default/quire-shop");
    }
    wait_cause(&machines[0], "start-outdated");
    restart_all(&machines, "v1 dark");
}

/// The new release has a directory of its own for the uploads, so only a restarted command can use it.
#[test]
fn loops_end_after_a_switch_of_releases() {
    let Some(site) = Site::new() else { return };
    let machines = start_cluster(&site, "/login");
    for machine in &machines {
        machine.run("mkdir -p /srv/shop/releases/v2/uploads; ln -sfn releases/v2 /srv/shop/current");
    }
    wait_cause(&machines[0], "start-outdated");
    restart_all(&machines, "v2 light");
}

#[test]
fn loops_end_with_stray_files_on_the_standbys() {
    let Some(site) = Site::new() else { return };
    let machines = start_cluster(&site, "/login");
    let [standbys @ .., active] = active_last(&machines);
    for standby in standbys {
        standby.run("echo x > /srv/shop/current/uploads/.DS_Store");
    }
    // The end of any job makes a standby search for such files.
    for standby in standbys {
        standby.run("cd /srv/shop/current; quire run --db app.db -- sqlite3 app.db 'SELECT * FROM orders'");
    }
    wait_cause(active, "stray-files");
    restart_all(&machines, "v1 light");
}

#[test]
fn loops_wait_while_it_is_unsafe_to_continue() {
    let Some(site) = Site::new() else { return };
    let machines = start_cluster(&site, "/login");
    let [restarted, other, active] = active_last(&machines);
    assert_loops_end(restarted);

    restarted.run("systemctl stop quire-shop quire");
    assert_loops_wait(restarted, Awaits::OwnNode);
    assert_loops_wait(other, Awaits::App);

    // The node is back, but the machine can't take the app over.
    restarted.run("systemctl start quire; until curl -fs 'localhost:4003/readyz?sync'; do sleep 0.1; done");
    wait_cause(restarted, "command-stopped");
    assert_loops_wait(restarted, Awaits::App);
    restarted.run("systemctl start quire-shop");
    assert_loops_end(restarted);

    // The machine is back, but the app that it has handed over doesn't serve yet.
    for standby in [restarted, other] {
        standby.run("touch /srv/shop/starting");
    }
    active.run("systemctl restart quire-shop");
    wait("two standbys", || status(active)["apps"][0]["ready"][1].is_string()).unwrap();
    assert_loops_wait(active, Awaits::App);
    for standby in [restarted, other] {
        standby.run("rm /srv/shop/starting");
    }
    assert_loops_end(active);
}

/// Today's guides are the next release's.
#[test]
fn each_loop_of_the_guides_is_tested() {
    let mut count = 0;
    for entry in package_file("../docs/guides").read_dir().unwrap() {
        let path = format!("docs/guides/{}", entry.unwrap().file_name().display());
        for line in Page::read(&path).blocks.iter().flat_map(|block| block.text.lines()) {
            let Some(rest) = line.trim_start().strip_prefix("until ") else { continue };
            let (condition, _) = rest.split_once("; do").unwrap();
            assert!(
                CONDITIONS.iter().any(|(tested, _)| *tested == condition),
                "{path} has a new loop: {line}"
            );
            count += 1;
        }
    }
    assert!(count > 0);
}
