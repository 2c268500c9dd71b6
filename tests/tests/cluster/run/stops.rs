//! Which signals are a stop, and that a runner ends before a container's runtime kills it.

use super::namespaces::in_container;
use super::{Machine, Running, printed};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_tests::hosts::Program;
use quire_tests::terminal::Terminal;
use quire_tests::{KillOnDrop, http, programs, scaled_timeout, wait};
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const GRACE_PERIOD: Duration = Duration::from_secs(10);
const STOP_SIGNALS: [Signal; 4] = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGWINCH];
const IDLE: &str = "echo up; while :; do sleep 0.05; done";

/// A server that commits the name of the signal on which it exits. `/slow` responds once the file `go` exists.
const SERVER: &str = r#"
import http.server, os, signal, sqlite3, sys, time
db = sqlite3.connect("app.db", 60, isolation_level=None)
db.execute("CREATE TABLE IF NOT EXISTS stop(signal)")
def stop(number: int, _: object) -> None:
    db.execute("INSERT INTO stop VALUES (?)", [signal.Signals(number).name])
    os._exit(0)
for number in signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGWINCH:
    signal.signal(number, stop)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/slow":
            open("busy", "w").close()
            while not os.path.exists("go"):
                time.sleep(0.02)
        body = " ".join(name for name, in db.execute("SELECT signal FROM stop")).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
server = http.server.HTTPServer((sys.argv[1], 8000), Handler)
print("up", flush=True)
server.serve_forever()
"#;

/// `quire` without a terminal, as a platform starts it.
fn detached(machine: &Machine, arguments: &[&str]) -> Command {
    let mut command = machine.command(Path::new("setsid"), &machine.app_dir("app"), &[]);
    command.arg(&programs().quire).args(arguments);
    command
}

fn errors(running: &Running) -> String {
    fs::read_to_string(&running.errors).unwrap()
}

/// The server's last commit follows the signal. Its script has no `exec`, and only the archive outlasts a container.
#[test]
fn each_stop_signal_drains_reaches_the_server_and_stores_its_commits() {
    if !Program::Python.is_available() {
        return;
    }
    let (archive, mut stored) = (tempfile::tempdir().unwrap(), Vec::new());
    for signal in STOP_SIGNALS.map(Some).into_iter().chain([None]) {
        let machine = Machine::new();
        let (dir, listen) = (machine.app_dir("app"), format!("{}:8080", machine.ip));
        fs::write(dir.join("server.py"), SERVER).unwrap();
        let mut command = detached(&machine, &["run", "--single=shop", "--db", "app.db", "--ephemeral"]);
        command.args(["--listen", &listen, "--app-addr", &machine.site(), "--stop-timeout", "600"]);
        command.args(["--", "bash", "-c", &format!("/usr/bin/python3 server.py {}; exit", machine.ip)]);
        command.env("QUIRE_ARCHIVE", archive.path()).env("QUIRE_ARCHIVE_INTERVAL", "60");
        let running = machine.watch(command);
        assert_eq!(http::get(&listen, "/").body, stored.join(" "), "{}", errors(&running));
        let Some(signal) = signal else { break };
        let slow = std::thread::spawn(move || http::get(&listen, "/slow").status);
        wait("the request", || dir.join("busy").exists()).unwrap();
        running.signal(signal);
        // Gives a signal that skips the drain the time to do harm.
        std::thread::sleep(Duration::from_millis(300));
        File::create(dir.join("go")).unwrap();
        assert_eq!(slow.join().unwrap(), 200, "{signal}");
        running.end();
        stored.push(signal.as_str());
    }
}

/// A process that has no handler for the signal gets SIGTERM. One that survives its signal is killed.
#[test]
fn each_stop_signal_ends_an_app_and_a_job_whatever_they_handle() {
    let machine = Machine::new();
    let _primary = machine.start(&["--single=shop"], IDLE);
    for flags in [&[][..], &["--with", "shop"]] {
        for signal in STOP_SIGNALS {
            let survives = format!("trap : {}", signal as i32);
            let ignores = format!("trap '' {}; trap 'exit 7' TERM", signal as i32);
            for (traps, timeout, expected) in [(survives, "1", 137), (ignores, "600", 7)] {
                let mut command = detached(&machine, &["run", "--stop-timeout", timeout]);
                command.args(flags).args(["--", "sh", "-c", &format!("{traps}; {IDLE}")]);
                let running = machine.watch(command);
                running.signal(signal);
                let (code, errors) = running.end();
                assert_eq!(code, Some(expected), "{flags:?} {traps}: {errors}");
            }
        }
    }
}

#[test]
fn each_stop_signal_ends_a_standby_that_is_process_1() {
    let machine = Machine::new();
    let _primary = machine.start(&["--single=shop"], IDLE);
    for signal in STOP_SIGNALS {
        let script = "echo up; exec setsid \"$0\" run --single=shop -- true";
        let Some(command) = in_container(&machine, script) else { return };
        let running = machine.watch(command);
        wait("the standby", || errors(&running).contains("standing by")).unwrap();
        kill(Pid::from_raw(running.children()[0].cast_signed()), signal).unwrap();
        assert_eq!(running.end().0, Some(128 + signal as i32));
    }
}

#[test]
fn each_stop_signal_ends_a_node_cleanly() {
    let machine = Machine::new();
    let socket = machine.data().join("db/quire.sock");
    for signal in STOP_SIGNALS {
        let mut node = detached(&machine, &["node"]);
        let mut node = KillOnDrop(node.stderr(File::create(machine.log()).unwrap()).spawn().unwrap());
        wait("the node", || socket.exists()).unwrap();
        kill(Pid::from_raw(node.0.id().cast_signed()), signal).unwrap();
        wait("its exit", || node.0.try_wait().unwrap().is_some()).unwrap();
        assert!(node.0.wait().unwrap().success() && !socket.exists(), "{signal}");
    }
}

/// A service manager may signal all processes of a service at once.
#[test]
fn the_node_of_a_runner_outlasts_each_stop_signal() {
    let machine = Machine::new();
    let running = machine.start(&[], IDLE);
    let node = running.children()[0];
    for signal in STOP_SIGNALS {
        kill(Pid::from_raw(node.cast_signed()), signal).unwrap();
        let write = http::post(&machine.http(), "/db/execute", r#"["CREATE TABLE IF NOT EXISTS t(n)"]"#);
        assert!(write.is_done(), "{signal}: {write:?}");
    }
    running.signal(Signal::SIGTERM);
    assert_eq!(running.end().0, Some(143));
}

/// With no time to stop, a stop would kill the app before its last trap.
#[test]
fn a_reload_and_a_thread_dump_are_no_stop() {
    let machine = Machine::new();
    let script =
        format!("for it in HUP QUIT WINCH; do trap \"touch $it\" $it; done; trap 'exit 7' USR1; {IDLE}");
    let running =
        machine.watch(detached(&machine, &["run", "--stop-timeout", "0", "--", "sh", "-c", &script]));
    running.signal(Signal::SIGHUP);
    let others = format!("kill -QUIT {0}; kill -WINCH {0}", running.child.0.id());
    printed(&Command::new("sh").args(["-c", &others]).output().unwrap());
    for name in ["HUP", "QUIT", "WINCH"] {
        wait(name, || machine.app_dir("app").join(name).exists()).unwrap();
    }
    running.signal(Signal::SIGUSR1);
    assert_eq!(running.end().0, Some(7));
}

/// As under `docker run -t`, whose client repeats SIGWINCH. The runner's parent may repeat Ctrl-C, too.
#[test]
fn at_a_terminal_keys_and_a_resized_window_are_no_stop() {
    let machine = Machine::new();
    let app =
        format!("echo $PPID >pid; for it in INT QUIT WINCH; do trap \"echo got $it\" $it; done; {IDLE}");
    let mut command = machine.command(Path::new("setsid"), &machine.app_dir("app"), &["--ctty"]);
    command.arg(&programs().quire).args(["run", "--stop-timeout", "0", "--", "sh", "-c", &app]);
    let mut terminal = Terminal::start(command);
    terminal.answer("up\n", "\x03");
    terminal.answer("got INT", "\x1c");
    terminal.answer("got QUIT", "");
    let runner = fs::read_to_string(machine.app_dir("app").join("pid")).unwrap();
    let runner = Pid::from_raw(runner.trim().parse().unwrap());
    for name in ["WINCH", "INT", "QUIT"] {
        kill(runner, format!("SIG{name}").parse::<Signal>().unwrap()).unwrap();
        terminal.answer(&format!("got {name}"), "");
    }
    kill(runner, Signal::SIGTERM).unwrap();
    terminal.finish();
}

/// As under `docker run -t`, where `docker stop` sends the image's signal.
#[test]
fn at_a_terminal_the_manager_still_stops_an_app() {
    let machine = Machine::new();
    for (signal, trap) in [(Signal::SIGINT, ":"), (Signal::SIGQUIT, ":"), (Signal::SIGWINCH, "exit 1")] {
        let app = format!("echo $PPID >pid; trap '{trap}' {}; {IDLE}", signal as i32);
        let timeout = if signal == Signal::SIGWINCH { scaled_timeout().as_secs() } else { 1 }.to_string();
        let mut command = machine.command(Path::new("setsid"), &machine.app_dir("app"), &["--ctty"]);
        command.arg(&programs().quire).args(["run", "--restart", "--stop-timeout", &timeout]);
        command.args(["--", "sh", "-c", &app]);
        let mut terminal = Terminal::start(command);
        terminal.answer("up\n", "");
        let runner = fs::read_to_string(machine.app_dir("app").join("pid")).unwrap();
        kill(Pid::from_raw(runner.trim().parse().unwrap()), signal).unwrap();
        let (_, screen) = terminal.finish();
        assert!(!screen.contains("started again"), "{signal}: {screen}");
    }
}

/// The runner must not wait for a search for changed files that begins while the node stops.
#[test]
fn a_runner_with_files_stops_within_the_grace_period() {
    let machine = Machine::new();
    // The search runs five times a second.
    for delay in (0..200).step_by(10) {
        let running = machine.start(&["--single=shop", "--files", "uploads"], "echo up; exec sleep 600");
        std::thread::sleep(Duration::from_millis(delay));
        let began = Instant::now();
        running.signal(Signal::SIGTERM);
        let (_, errors) = running.end();
        assert!(began.elapsed() < GRACE_PERIOD, "{errors}");
    }
}
