//! `quire init`.

use super::*;
use std::net::{TcpListener, TcpStream};

/// Says "up" once it has answered the probe of its port.
const APP: &str = r#"
import http.server, os, socket, socketserver, sqlite3, subprocess, sys, time
sqlite3.connect("read.db").execute("SELECT * FROM t").connection.close()
for name in "media/2027/a\nb = 1", "media/logs/today", "key", os.environ["TMPDIR"] + "/spool":
    os.makedirs(os.path.dirname(name) or ".", exist_ok=True)
    open(name, "w").write("x")
os.makedirs("tenants", exist_ok=True)
for name in "ab":
    sqlite3.connect(f"tenants/{name}.db").execute("CREATE TABLE IF NOT EXISTS t(a)")
shell = subprocess.Popen(["sqlite3", "tenants/a.db"], stdin=-1, stdout=-1, bufsize=0)
shell.stdin.write(b"SELECT count(*) FROM t;\n")
shell.stdout.readline()
queue, private = socket.create_connection((sys.argv[1], 6379)), socket.create_server((sys.argv[1], 7000))
socketserver.TCPServer((sys.argv[1], 8000), http.server.BaseHTTPRequestHandler).handle_request()
print("up", flush=True)
time.sleep(600)
"#;

#[test]
fn it_proposes_what_the_app_uses_and_changes_nothing() {
    let machine = Machine::new();
    let (dir, ip) = (machine.app_dir("shop"), machine.ip.to_string());
    for name in ["read.db", "backup.db"] {
        rusqlite::Connection::open(dir.join(name)).unwrap().execute_batch("CREATE TABLE t(a)").unwrap();
    }
    let before = std::fs::read(dir.join("read.db")).unwrap();
    let _queue = TcpListener::bind((machine.ip, 6379)).unwrap();
    let mut init = machine.quire(&dir, &["init", "--", "/usr/bin/python3", "-c", APP, &ip]);
    init.env("TMPDIR", machine.app_dir("tmp"));
    let running = machine.watch(init);
    running.signal(Signal::SIGINT);
    let (code, errors) = running.end();
    assert_eq!(code, Some(0), "{errors}");

    let text = std::fs::read_to_string(dir.join("quire.toml")).unwrap();
    let keys = Vec::from_iter(text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')));
    let expected = [
        r#"dir = "tenants""#,
        r#"db = ["read.db"]"#,
        r#"files = ["media", "tenants"]"#,
        r#"ignore = ["./media/logs/"]"#,
        &format!(r#"app_addr = "{ip}:8000""#),
        r#"listen = "0.0.0.0:8080""#,
        "supervise = true",
    ];
    assert_eq!((keys[0], &keys[3..]), (r#"app = "shop""#, &expected[..]), "{text}");
    for warning in ["wrote key,", "backup.db", "Add health = ", "tmp/spool", &format!("{ip}:6379")] {
        assert!(errors.contains(warning) && text.contains(warning), "{warning}: {errors}");
    }
    assert!(std::fs::read(dir.join("read.db")).unwrap() == before && !machine.data().exists());
    printed(
        &machine.quire(&dir, &["service", "install", "--print", "--file", "quire.toml"]).output().unwrap(),
    );
}

#[test]
fn it_overwrites_a_file_only_with_force_and_a_working_app() {
    let machine = Machine::new();
    let dir = machine.app_dir("shop");
    let init = |line: &str| machine.quire(&dir, &["init"]).args(line.split(' ')).output().unwrap();
    let text = || std::fs::read_to_string(dir.join("quire.toml")).unwrap();
    std::fs::write(dir.join("quire.toml"), "mine").unwrap();
    assert!(refused(&init("-- touch ran")).contains("--force") && !dir.join("ran").exists());
    assert!(refused(&init("--force -- false")).contains("the app has failed"));
    // A failing app gets no file even if a database was written meanwhile, as when its former service still runs and holds
    // the port.
    rusqlite::Connection::open(dir.join("source.db")).unwrap().execute_batch("CREATE TABLE t(a)").unwrap();
    std::fs::write(dir.join("fail"), "cp source.db app.db; exit 1").unwrap();
    assert!(refused(&init("--force -- sh fail")).contains("the app has failed"));
    assert_eq!(text(), "mine");
    printed(&init("--force -- true"));
    assert!(text().contains("no SQLite database was seen"));
}

/// Keeps its state in the home directory, and closes the connection at OPTIONS. Its setup page lasts until the first POST.
const HOME_APP: &str = r#"
import http.server, os, socketserver, sqlite3, sys
os.chdir(os.path.expanduser("~/.local/share/shop"))
db = sqlite3.connect("shop.db", isolation_level=None)
db.execute("CREATE TABLE t(a)")
class Shop(http.server.BaseHTTPRequestHandler):
    def do_OPTIONS(self): pass
    def do_POST(self):
        for name in "uploads/a", "../../../export.csv":
            open(name, "w").write("x")
        self.do_GET()
    def do_GET(self):
        page = "/login" if os.listdir("uploads") else "/setup"
        self.send_response(200 if self.path == page else 302)
        self.send_header("Location", page)
        self.send_header("Content-Length", "0")
        self.end_headers()
server = socketserver.TCPServer((sys.argv[1], 8000), Shop)
print("up", flush=True)
server.serve_forever()
"#;

/// The uploads are next to the database, outside the working directory, and a failover loses them unless the file lists
/// them.
#[test]
fn it_proposes_the_directory_of_the_database_and_the_last_page_that_has_passed() {
    let machine = Machine::new();
    let (dir, home, ip) = (machine.app_dir("shop"), machine.app_dir("home"), machine.ip.to_string());
    let data = home.canonicalize().unwrap().join(".local/share/shop");
    for name in ["uploads", "log"] {
        std::fs::create_dir_all(data.join(name)).unwrap();
    }
    let mut init = machine.quire(&dir, &["init", "--", "/usr/bin/python3", "-c", HOME_APP, &ip]);
    init.env("HOME", &home);
    let running = machine.watch(init);
    let wait_passed = |page: &str| {
        let line = format!("{page} passes as a health check");
        quire_tests::wait(&line, || std::fs::read_to_string(&running.errors).unwrap().contains(&line))
            .unwrap();
    };
    wait_passed("/setup");
    let mut upload = TcpStream::connect((machine.ip, 8000)).unwrap();
    std::io::Write::write_all(&mut upload, b"POST / HTTP/1.0\r\n\r\n").unwrap();
    wait_passed("/login");
    running.signal(Signal::SIGINT);
    let (code, errors) = running.end();
    assert_eq!(code, Some(0), "{errors}");

    let text = std::fs::read_to_string(dir.join("quire.toml")).unwrap();
    let keys = [
        format!("files = [{data:?}]"),
        format!("ignore = [\"{}/log/\"]", data.display()),
        format!("health = \"http://{ip}:8000/login\""),
    ];
    assert!(keys.iter().all(|key| text.lines().any(|line| line == key)), "{text}");
    assert!(errors.contains("export.csv, which a failover loses"), "{errors}");
}

/// Stores each visit of the pages in its second argument. Its database is outside the working directory, and open all the time.
/// It runs a program from beside its other data, and reads a key.
const COUNTING_APP: &str = r#"
import http.server, os, socketserver, sqlite3, subprocess, sys
open("config/signing.key").read()
helper = subprocess.Popen(["storage/tools/wait", "600"])
open("storage/state", "w").write("x")
db = sqlite3.connect(os.path.expanduser("~/shop.db"), isolation_level=None)
db.executescript("PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS visits(a)")
class Shop(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path in sys.argv[2].split(): db.execute("INSERT INTO visits VALUES (1)")
        if self.path == "/health":
            with open("sessions/" + os.urandom(8).hex(), "w") as session: session.write("x")
        with open("access.log", "a") as log: log.write(self.path)
        self.send_response(200 if self.path in ["/", "/health", "/up"] else 404)
        self.end_headers()
socketserver.TCPServer.allow_reuse_address = True
server = socketserver.TCPServer((sys.argv[1], 8000), Shop)
print("up", flush=True)
server.serve_forever()
"#;

/// A health check repeats, so a page that writes would keep adding rows. A key that isn't replicated is named in a warning.
#[test]
fn it_proposes_no_page_that_writes_and_no_directory_with_a_program_that_ran() {
    let machine = Machine::new();
    let (dir, home, ip) = (machine.app_dir("shop"), machine.app_dir("home"), machine.ip.to_string());
    for name in ["config", "sessions", "storage/tools"] {
        std::fs::create_dir_all(dir.join(name)).unwrap();
    }
    std::fs::write(dir.join("config/signing.key"), "x").unwrap();
    std::fs::copy("/bin/sleep", dir.join("storage/tools/wait")).unwrap();
    let cases = [
        ("/", "/up passes as a health check", format!("health = \"http://{ip}:8000/up\"")),
        ("/ /up", "is no health check", format!("# health = \"http://{ip}:8000/\"")),
    ];
    for (writing, result, key) in cases {
        let command = ["init", "--force", "--", "/usr/bin/python3", "-c", COUNTING_APP, &ip, writing];
        let mut init = machine.quire(&dir, &command);
        init.env("HOME", &home);
        let running = machine.watch(init);
        quire_tests::wait(result, || std::fs::read_to_string(&running.errors).unwrap().contains(result))
            .unwrap();
        running.signal(Signal::SIGINT);
        let (code, errors) = running.end();
        assert_eq!(code, Some(0), "{errors}");

        let text = std::fs::read_to_string(dir.join("quire.toml")).unwrap();
        assert!(
            [&key, r#"files = ["sessions"]"#].iter().all(|key| text.lines().any(|it| it == *key)),
            "{text}"
        );
        for warning in ["isn't replicated: config/signing.key", "wrote storage/state"] {
            assert!(errors.contains(warning) && text.contains(warning), "{warning}: {errors}");
        }
        assert_eq!(errors.contains("the file has no health check"), key.starts_with('#'), "{errors}");
    }
}

/// An app that is still waiting for its port, as Gunicorn can be, hasn't shown where its data is.
#[test]
fn an_app_that_is_stopped_before_it_has_started_gets_no_file() {
    let machine = Machine::new();
    let dir = machine.app_dir("shop");
    let running = machine.watch(machine.quire(&dir, &["init", "--", "sh", "-c", "echo up; exec sleep 600"]));
    running.signal(Signal::SIGINT);
    let (code, errors) = running.end();
    assert!(code == Some(1) && errors.contains("stopped before it had a port"), "{errors}");
    assert!(!dir.join("quire.toml").exists());
}

#[test]
fn an_ignored_directory_with_a_slash_is_created() {
    let machine = Machine::new();
    let dir = machine.app_dir("shop");
    machine.run(&dir, &["--ignore", "./tmp/pids/", "--ignore", "./app.log"], &Command::new("true"));
    assert!(dir.join("tmp/pids").is_dir() && !dir.join("app.log").exists());
}
