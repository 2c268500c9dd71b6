//! Builds ([`crate::toolchains`]) and drives the programs under `tests/hosts` and `tests/clients`.
//!
//! SQLite is compiled without optimisation where a host brings it as source: that takes a third of the time.

use crate::hosts::Program;
use crate::scaled_timeout;
use crate::toolchains::{self, ProgramGroup, npm, require, run_step};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender};
use std::time::Instant;

const SQLITE_JDBC: &str = "org.xerial:sqlite-jdbc:3.50.3.0";
const MAVEN_DEPENDENCY: &str = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy";

/// Programs that host SQLite, and load the extension into it.
const HOSTS: ProgramGroup = ProgramGroup("hosts");
/// Programs that use a client of rqlite.
pub const CLIENTS: ProgramGroup = ProgramGroup("clients");

/// Builds all hosts.
pub fn build_hosts() -> Vec<(&'static str, Command)> {
    let names = ["shell", "python", "apsw", "sqlalchemy", "django", "node", "go", "java"];
    toolchains::build_all(&names, host)
}

/// The clients.
pub const CLIENT_NAMES: [&str; 6] =
    ["pyrqlite", "sqlalchemy-rqlite", "rqdb", "rqlite-js", "gorqlite", "rqlite-rs"];

/// Builds all clients.
pub fn build_clients() -> Vec<(&'static str, Command)> {
    toolchains::build_all(&CLIENT_NAMES, client)
}

/// Where Node finds better-sqlite3, which is built for the host.
pub fn better_sqlite3() -> anyhow::Result<PathBuf> {
    host("node")?;
    Ok(HOSTS.build_dir("node").join("node_modules"))
}

fn host(name: &str) -> anyhow::Result<Command> {
    match name {
        "shell" => {
            require(Program::Cli.path().to_str().unwrap(), "-version")?;
            let mut command = Command::new("bash");
            // The distribution's `sqlite3`, whatever else there is.
            let path = std::env::var("PATH").unwrap_or_default();
            command.arg(HOSTS.source(name).join("main.sh")).env("PATH", format!("/usr/bin:{path}"));
            Ok(command)
        }
        "python" => HOSTS.python(Program::Python, name, "sqlite3"),
        "node" => {
            let package = "node_modules/better-sqlite3";
            let mut command =
                HOSTS.node(name, |build_dir| npm(&["run", "build-debug"], &build_dir.join(package)))?;
            let binding = HOSTS.build_dir(name).join(package).join("build/Debug/better_sqlite3.node");
            command.env("BETTER_SQLITE3_BINDING", binding);
            Ok(command)
        }
        "go" => HOSTS.go(name, true),
        "java" => with_sqlite_jdbc(HOSTS, name),
        _ => HOSTS.python(Program::Apsw, name, name),
    }
}

fn client(name: &str) -> anyhow::Result<Command> {
    match name {
        "rqlite-js" => CLIENTS.node(name, |_| Ok(())),
        "gorqlite" => CLIENTS.go(name, false),
        "rqlite-rs" => CLIENTS.rust(name),
        _ => CLIENTS.python(Program::Apsw, name, &name.replace('-', "_")),
    }
}

/// A Java program with sqlite-jdbc on its class path.
pub fn with_sqlite_jdbc(group: ProgramGroup, name: &str) -> anyhow::Result<Command> {
    require("java", "-version")?;
    let build_dir = HOSTS.build_dir("java");
    let (_, artifact) = SQLITE_JDBC.split_once(':').unwrap();
    let jar = build_dir.join(format!("{}.jar", artifact.replace(':', "-")));
    let _building = toolchains::lock_build_dir(&build_dir)?;
    if !jar.exists() {
        let mut maven = Command::new("mvn");
        maven.args(["-q", "-B", MAVEN_DEPENDENCY]).arg(format!("-Dartifact={SQLITE_JDBC}"));
        run_step(maven.arg(format!("-DoutputDirectory={}", build_dir.display())))?;
    }
    let mut command = Command::new("java");
    command.arg("-XX:TieredStopAtLevel=1").arg("-cp").arg(jar).arg(group.source(name).join("Main.java"));
    Ok(command)
}

/// A line of a program, with its name; `None` when it has ended.
pub type Line = (&'static str, Option<String>);

/// A running program.
#[derive(Debug)]
pub struct MatrixHost {
    /// Its name.
    pub name: &'static str,
    child: Child,
    stdin: ChildStdin,
    errors: PathBuf,
}

impl MatrixHost {
    /// Starts a program. What it prints goes to `lines`.
    pub fn start(name: &'static str, mut command: Command, errors: &Path, lines: Sender<Line>) -> MatrixHost {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(errors).unwrap());
        let mut child = command.spawn().unwrap_or_else(|error| panic!("{name}: {command:?}: {error}"));
        let (stdin, stdout) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                let _ = lines.send((name, Some(line)));
            }
            let _ = lines.send((name, None));
        });
        MatrixHost { name, child, stdin, errors: errors.to_owned() }
    }

    /// Sends it a command.
    pub fn send(&mut self, line: &str) {
        writeln!(self.stdin, "{line}")
            .unwrap_or_else(|error| panic!("{}: {error}: {}", self.name, self.errors()));
    }

    /// What it has written to stderr.
    pub fn errors(&self) -> String {
        std::fs::read_to_string(&self.errors).unwrap_or_default()
    }
}

impl Drop for MatrixHost {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Collects the programs' output until `is_enough` accepts it, and returns the lines by program.
pub fn read_until(
    programs: &[MatrixHost],
    lines: &Receiver<Line>,
    what: &str,
    mut is_enough: impl FnMut(&BTreeMap<&'static str, Vec<String>>) -> bool,
) -> BTreeMap<&'static str, Vec<String>> {
    let deadline = Instant::now() + 2 * scaled_timeout();
    let mut found: BTreeMap<_, Vec<String>> = programs.iter().map(|program| (program.name, vec![])).collect();
    while !is_enough(&found) {
        match lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok((name, Some(line))) => found.get_mut(name).unwrap().push(line),
            Ok((name, None)) => {
                let program = programs.iter().find(|program| program.name == name).unwrap();
                panic!("{name} exited during the step {what:?}: {}", program.errors());
            }
            Err(why) => panic!("waiting for {what}: {why}: {found:#?}"),
        }
    }
    found
}

/// Whether the last line of each is this one.
pub fn all_end_with(line: String) -> impl Fn(&BTreeMap<&'static str, Vec<String>>) -> bool {
    move |found| found.values().all(|lines| lines.last() == Some(&line))
}
