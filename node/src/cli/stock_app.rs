//! A stock SQLite app in a separate process: the machine's `sqlite3` or `python3` if they can load extensions, else
//! this program with its own SQLite (`quire host`). It uses Quire only through the extension and the connection string.

use anyhow::Context as _;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// Timeout of a statement: longer than the app's busy timeout and a commit's deadline.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(40);
const END_MARKER: &str = "quire-end-of-output";

/// A Python script that executes the lines of its input, as `sqlite3` does.
const PYTHON: &str = r#"
import sqlite3, sys
loader = sqlite3.connect(":memory:")
loader.enable_load_extension(True)
loader.load_extension(sys.argv[1])
db = sqlite3.connect(sys.argv[2], uri=True, isolation_level=None, timeout=15)
for line in sys.stdin:
    try:
        for row in db.execute(line):
            print("|".join(str(value) for value in row), flush=True)
    except sqlite3.Error as error:
        print("Error:", error, flush=True)
"#;

#[derive(Debug)]
pub struct StockApp {
    /// The kind of app, for messages.
    pub kind: &'static str,
    pub connection: String,
    child: Child,
    input: Option<ChildStdin>,
    output: Receiver<String>,
}

impl StockApp {
    /// Starts the first of `sqlite3`, `python3` and `quire host` that can load the extension on this machine.
    pub fn start(extension: &Path, database: &Path) -> anyhow::Result<StockApp> {
        let connection = format!("file:{}?vfs=quire", database.display());
        let load = format!(".load {}", extension.display());
        let python = |database: &str| {
            let mut command = Command::new("python3");
            command.args(["-c", PYTHON]).arg(extension).arg(database);
            command
        };
        let mut setup = Vec::new();
        let (kind, mut command) = if succeeds(Command::new("sqlite3").args(["-bail", ":memory:", &load])) {
            setup = vec![load, format!(".open {connection}"), ".timeout 15000".into()];
            ("the machine's sqlite3", Command::new("sqlite3"))
        } else if succeeds(&mut python(":memory:")) {
            ("the machine's python3", python(&connection))
        } else {
            let mut command = Command::new(std::env::current_exe()?);
            command.arg("host").arg("--extension").arg(extension).args(["--database", &connection]);
            ("a plain rusqlite program", command)
        };
        // One pipe for output and errors keeps their order.
        let (reader, writer) = std::io::pipe()?;
        command.stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer);
        let mut child = command.spawn().context("can't start the app")?;
        drop(command);
        let input = child.stdin.take();
        let (tx, output) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(reader).lines().map_while(Result::ok) {
                if tx.send(line).is_err() {
                    return;
                }
            }
        });
        let mut app = StockApp { kind, connection, child, input, output };
        setup.iter().try_for_each(|line| app.send(line))?;
        Ok(app)
    }

    fn send(&mut self, line: &str) -> anyhow::Result<()> {
        let input = self.input.as_mut().context("the app has ended")?;
        writeln!(input, "{line}").and_then(|()| input.flush()).context("the app no longer reads its input")
    }

    /// Runs a statement once. Returns the app's error message if it failed, and fails if the app doesn't respond.
    pub fn execute(&mut self, sql: &str) -> anyhow::Result<Result<(), String>> {
        self.send(&format!("{sql};"))?;
        self.send(&format!("SELECT '{END_MARKER}';"))?;
        let mut result = Ok(());
        loop {
            let line = self.output.recv_timeout(STATEMENT_TIMEOUT).context("the app doesn't respond")?;
            if line == END_MARKER {
                return Ok(result);
            }
            if line.contains("Error: ") || line.contains("error near line") {
                result = Err(line);
            }
        }
    }
}

impl Drop for StockApp {
    fn drop(&mut self) {
        drop(self.input.take());
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Whether a program succeeds with these arguments and no input.
fn succeeds(command: &mut Command) -> bool {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}
