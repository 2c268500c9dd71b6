//! Stock hosts as children: programs with a SQLite of their own, which know nothing of Quire but the
//! extension and the connection string.
//!
//! [`Program::Cli`] is driven through its standard input, and prints a marker after each response. The Python hosts
//! run `host.py` and exchange JSON lines. Every response has a timeout. If a host is not installed, its test prints
//! why it is skipped; with `CI=true` it fails.

use crate::deadline::{OutputInTime as _, WaitInTime as _};
pub use crate::skip::skip;
use crate::{programs, scaled_timeout};
use serde_json::{Value, json};
use std::fmt;
use std::io::{BufRead, BufReader, Write};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

/// A program that hosts SQLite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// The distribution's `sqlite3`.
    Cli,
    /// The distribution's Python with its `sqlite3` module.
    Python,
    /// A Python with APSW, which brings a newer SQLite: `QUIRE_TEST_PYTHON`, or the one that `tests/all` installs.
    Apsw,
}

/// What a host loads before it opens anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// Nothing: stock SQLite.
    Nothing,
    /// The extension, whose VFS the connection string names.
    Vfs,
    /// The extension as the default VFS.
    Default,
}

/// An error that a host reported. It dereferences to the message, which tests match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SqlError(pub String);

impl Deref for SqlError {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for SqlError {}

impl Program {
    /// All of them.
    pub const ALL: [Program; 3] = [Program::Cli, Program::Python, Program::Apsw];

    /// Where it is.
    pub fn path(self) -> PathBuf {
        match self {
            Program::Cli => "/usr/bin/sqlite3".into(),
            Program::Python => "/usr/bin/python3".into(),
            Program::Apsw => std::env::var_os("QUIRE_TEST_PYTHON")
                .map_or_else(|| crate::package_file("../target/venv/bin/python"), PathBuf::from),
        }
    }

    /// Whether the machine has it. Prints why not; with `CI=true` that is a failure.
    pub fn is_available(self) -> bool {
        let mut probe = Command::new(self.path());
        match self {
            Program::Cli => probe.arg("-version"),
            Program::Python => probe.args(["-c", "import sqlite3; sqlite3.Connection.enable_load_extension"]),
            Program::Apsw => probe.args(["-c", "import apsw"]),
        };
        let is_available = probe.output().is_ok_and(|output| output.status.success());
        if !is_available {
            skip(&format!("{self:?}: {} can't be used", self.path().display()));
        }
        is_available
    }
}

/// The connection string of a database for a host that names the VFS.
pub fn uri(database: &Path) -> String {
    format!("file:{}?vfs=quire", database.display())
}

/// The rows that stock `sqlite3` reads without the extension, with a busy timeout.
pub fn rows(database: &Path, sql: &str) -> Vec<String> {
    let rows = sqlite3(&[], &["-cmd", ".timeout 15000"], database, sql);
    let rows = rows.unwrap_or_else(|why| panic!("{}: {sql}: {why}", database.display()));
    rows.lines().map(str::to_owned).collect()
}

/// Runs one line of SQL in stock `sqlite3`, without the extension. Returns its stdout, or its stderr as the error.
pub fn stock(database: &Path, sql: &str) -> Result<String, SqlError> {
    stock_in(&[], database, sql)
}

/// The same in this environment.
pub fn stock_in(environment: &[(String, String)], database: &Path, sql: &str) -> Result<String, SqlError> {
    sqlite3(environment, &[], database, sql)
}

fn sqlite3(
    environment: &[(String, String)],
    flags: &[&str],
    database: &Path,
    sql: &str,
) -> Result<String, SqlError> {
    let mut command = Command::new(Program::Cli.path());
    command.envs(environment.iter().cloned());
    command.args(["-batch", "-bail"]).args(flags).arg(database).arg(sql);
    let output = command.output_in_time();
    let output = output.map_err(|error| SqlError(error.to_string()))?;
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).trim_end().to_owned();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(SqlError(text(output.stderr))) }
}

/// Debian's Python with a script of this directory, for which `extension.py` loads an extension into SQLite.
pub fn app(script: &str, extension: &Path) -> Command {
    let mut python = Command::new(Program::Python.path());
    python.arg("-B").arg(crate::package_file("src").join(script));
    python.arg(extension).stdin(Stdio::piped()).stdout(Stdio::piped());
    python
}

/// A running host.
#[derive(Debug)]
pub struct Host {
    program: Program,
    child: Child,
    stdin: Option<ChildStdin>,
    lines: Receiver<String>,
    log: Vec<String>,
    marks: u64,
}

impl Host {
    /// Starts a host and loads the extension as `load` specifies.
    pub fn start(program: Program, load: Load) -> Host {
        Host::start_with_command(program, Command::new(program.path()), load)
    }

    /// The same by another command, which may have another SQLite in its environment.
    pub fn start_with_command(program: Program, mut command: Command, load: Load) -> Host {
        let (reader, writer) = std::io::pipe().unwrap();
        match program {
            // Errors and rows through one pipe, so that they come in order.
            Program::Cli => command.arg("-batch").stderr(writer.try_clone().unwrap()),
            Program::Python => command.args(["-c", include_str!("host.py"), "sqlite3"]),
            Program::Apsw => command.args(["-c", include_str!("host.py"), "apsw"]),
        };
        command.env_remove("QUIRE_SOCKET").env_remove("QUIRE_DEFAULT_VFS").env_remove("QUIRE_FAULT");
        let mut child = command.stdin(Stdio::piped()).stdout(writer).spawn().unwrap();
        drop(command);
        let stdin = child.stdin.take();
        let (tx, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(reader).lines().map_while(Result::ok) {
                if tx.send(line).is_err() {
                    return;
                }
            }
        });
        let mut host = Host { program, child, stdin, lines, log: Vec::new(), marks: 0 };
        if program == Program::Cli {
            host.run_line(".log stderr\n.timeout 0").unwrap();
        }
        let entry = match load {
            Load::Nothing => return host,
            Load::Vfs => "sqlite3_quirevfs_init",
            Load::Default => "sqlite3_quiredefault_init",
        };
        let extension = programs().extension.display().to_string();
        match program {
            Program::Cli => host.run_line(&format!(".load {extension} {entry}")).unwrap(),
            _ => host.run_line(&json!({ "load": [extension, entry] }).to_string()).unwrap(),
        };
        host
    }

    /// Starts a host with the VFS and opens a database, whose writers are to wait for each other.
    pub fn open(program: Program, database: &Path) -> Host {
        let mut host = Host::start(program, Load::Vfs);
        host.connect(&uri(database)).unwrap_or_else(|why| panic!("{why}\n{}", host.log()));
        host.sql("PRAGMA busy_timeout = 20000").unwrap();
        host
    }

    /// Opens a database, replacing the open one.
    pub fn connect(&mut self, database: &str) -> Result<(), SqlError> {
        match self.program {
            Program::Cli => self.run_line(&format!(".open '{database}'")),
            _ => self.request(json!({ "open": database })),
        }
        .map(drop)
    }

    /// Runs statements, up to the first that fails, and returns the rows as `sqlite3` prints them.
    pub fn sql(&mut self, sql: &str) -> Result<Vec<String>, SqlError> {
        self.send(sql);
        self.receive()
    }

    /// Sends statements without waiting; [`Host::receive`] returns the result.
    pub fn send(&mut self, sql: &str) {
        match self.program {
            // On one line, so that nothing after a statement that failed is run.
            Program::Cli => self.write_line(&format!("{};", sql.replace('\n', " "))),
            _ => self.write_line(&json!({ "sql": sql }).to_string()),
        }
    }

    /// Waits for the result of [`Host::send`].
    pub fn receive(&mut self) -> Result<Vec<String>, SqlError> {
        let mut rows = Vec::new();
        let mut error = None;
        let mark = format!("--- {}", self.marks);
        loop {
            let line = self.lines.recv_timeout(scaled_timeout());
            let line = line.unwrap_or_else(|why| panic!("{:?} does not respond: {why}", self.program));
            if self.program == Program::Cli {
                let is_log = line.split_once(") ").is_some_and(|(code, _)| {
                    code.strip_prefix('(').is_some_and(|code| code.parse::<u32>().is_ok())
                });
                match line {
                    line if line == mark => return error.map_or(Ok(rows), Err),
                    line if is_log => self.record_log(line),
                    line if line.contains("rror") && line.contains(": ") => {
                        error = error.or(Some(SqlError(line)))
                    }
                    line => rows.push(line),
                }
                continue;
            }
            let response: Value = serde_json::from_str(&line).unwrap_or_else(|why| panic!("{why}: {line}"));
            if let Some(line) = response["log"].as_str() {
                self.record_log(line.to_owned());
            } else if let Some(why) = response["error"].as_str() {
                return Err(SqlError(why.to_owned()));
            } else {
                let text = |row: &Value| row.as_str().unwrap().to_owned();
                return Ok(response["rows"].as_array().unwrap().iter().map(text).collect());
            }
        }
    }

    /// A request that only the Python hosts know; see `host.py`.
    pub fn request(&mut self, request: Value) -> Result<Vec<String>, SqlError> {
        self.post(request);
        self.receive()
    }

    /// Sends such a request without waiting; [`Host::receive`] returns the result.
    pub fn post(&mut self, request: Value) {
        assert_ne!(self.program, Program::Cli, "the shell can't: {request}");
        self.write_line(&request.to_string());
    }

    /// Records a line of SQLite's log, rejoining long messages that Quire has split.
    fn record_log(&mut self, line: String) {
        match (line.split_once(") quire: ... "), self.log.last_mut()) {
            (Some((_, rest)), Some(last)) => *last += &format!(" {rest}"),
            _ => self.log.push(line),
        }
    }

    /// What Quire logged in this host (`sqlite3_log`); Python's own module can't show it.
    pub fn log(&self) -> String {
        self.log.join("\n")
    }

    /// Its process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Which program it is.
    pub fn program(&self) -> Program {
        self.program
    }

    fn run_line(&mut self, line: &str) -> Result<Vec<String>, SqlError> {
        self.write_line(line);
        self.receive()
    }

    fn write_line(&mut self, line: &str) {
        self.marks += 1;
        let mark = if self.program == Program::Cli {
            format!(".print '--- {}'\n", self.marks)
        } else {
            String::new()
        };
        let stdin = self.stdin.as_mut().unwrap();
        stdin.write_all(format!("{line}\n{mark}").as_bytes()).unwrap();
        stdin.flush().unwrap();
    }

    /// Shuts the host down cleanly, so that it closes its databases.
    pub fn close(mut self) {
        drop(self.stdin.take());
        // Accept any exit code: the shell's also reflects errors that the test provoked.
        let status = self.child.wait_in_time().unwrap();
        assert!(status.code().is_some(), "{:?} crashed at its end: {status}", self.program);
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
