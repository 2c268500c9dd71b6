//! The clients: apps that use the VFS, each on one node, and HTTP clients, which use any node. Each client runs one
//! operation at a time and records its outcome.
//!
//! [`HANG_TIMEOUT`] exceeds all of the product's timeouts, plus the delay that a fault may add on a slow machine.

use super::history::{Outcome, Record, Rows};
use super::http_client;
use super::run::Shared;
use super::workload::{Chooser, Level, Op, Request};
use crate::{hosts, programs};
use anyhow::{Context as _, anyhow};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::Duration;

/// An operation that takes longer counts as hung.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(90);
/// An app's busy timeout.
const BUSY_TIMEOUT_S: u64 = 4;

/// How clients reach a node.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// Its id.
    pub id: u64,
    /// Its HTTP address.
    pub http: String,
    /// Its data directory.
    pub dir: PathBuf,
}

/// An app's process, shared so that the nemesis can signal it.
pub type Process = Arc<Mutex<Option<Child>>>;

/// A running app.
#[derive(Debug)]
pub(crate) struct App {
    process: Process,
    pub(crate) stdin: ChildStdin,
    pub(crate) lines: Receiver<String>,
}

impl App {
    /// Starts an app with additional environment variables.
    pub(crate) fn start(errors: &Path, process: &Process, env: &[(String, String)]) -> std::io::Result<App> {
        let errors = std::fs::File::options().create(true).append(true).open(errors)?;
        let mut command = hosts::app("chaos_app.py", &programs().extension);
        command.arg(BUSY_TIMEOUT_S.to_string()).envs(env.iter().map(|(key, value)| (key, value)));
        let mut child = command.stderr(errors).spawn()?;
        let stdin = child.stdin.take().ok_or_else(|| std::io::Error::other("no stdin"))?;
        let stdout = child.stdout.take().ok_or_else(|| std::io::Error::other("no stdout"))?;
        let (tx, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if tx.send(line).is_err() {
                    return;
                }
            }
        });
        *process.lock().unwrap() = Some(child);
        Ok(App { process: process.clone(), stdin, lines })
    }

    /// Kills the app. Fails if it had already exited for another reason than SIGKILL.
    pub(crate) fn end(self) -> anyhow::Result<()> {
        let Some(mut child) = self.process.lock().unwrap().take() else { return Ok(()) };
        let _ = child.kill();
        match child.wait() {
            Ok(status) if status.signal() == Some(nix::libc::SIGKILL) => Ok(()),
            Ok(status) => Err(anyhow!("an app exited unexpectedly: {status}")),
            Err(error) => Err(error.into()),
        }
    }
}

/// How a client reaches the cluster.
#[derive(Debug)]
pub enum Via {
    /// As an app on the node in this slot.
    Vfs {
        /// Which node.
        slot: usize,
        /// The app's process.
        process: Process,
    },
    /// By HTTP.
    Http,
}

/// How one operation is sent.
#[derive(Clone, Copy, Debug)]
pub enum Transport {
    /// Through the client's app.
    Vfs {
        /// Whether a write transaction takes its snapshot before the write lock.
        is_deferred: bool,
        /// How long the transaction stays open before its `COMMIT`.
        hold_ms: u64,
    },
    /// By HTTP.
    Http {
        /// Whether a write transaction spans several requests.
        is_interactive: bool,
    },
}

/// Runs one operation at a time, and records it in the history.
#[derive(Debug)]
pub struct Client {
    number: usize,
    process: Process,
    /// Started by the first operation that needs it, and again after it was killed.
    app: Option<App>,
}

impl Client {
    /// Client `number` of a run, whose app will be in `process`.
    pub fn new(number: usize, process: Process) -> Client {
        Client { number, process, app: None }
    }

    /// Runs an operation on a node, and returns its record.
    pub fn execute(&mut self, shared: &Shared, endpoint: &Endpoint, op: Op, transport: Transport) -> Record {
        let (client, request) = (self.number, op.request());
        let invoked = shared.history.now();
        let (how, outcome) = match transport {
            Transport::Http { is_interactive } => {
                ("http", http_client::run(endpoint, &request, is_interactive))
            }
            Transport::Vfs { is_deferred, hold_ms } => {
                let line = encode_request(endpoint, &request, is_deferred, hold_ms);
                ("vfs", run_on_app(shared, &mut self.app, &self.process, client, &line))
            }
        };
        let returned = shared.history.now();
        if returned - invoked >= HANG_TIMEOUT {
            shared.report_violation(format!(
                "hang: client {client} waited {:?} for {op:?}",
                returned - invoked
            ));
        }
        if outcome.shows_corruption() {
            shared.report_violation(format!("a corrupt database: client {client}: {op:?}: {outcome:?}"));
        }
        let record = Record { client, via: format!("{how} {}", endpoint.id), op, invoked, returned, outcome };
        shared.history.add(record.clone());
        record
    }

    /// Ends its app.
    pub fn end(&mut self, shared: &Shared) {
        if let Some(Err(why)) = self.app.take().map(App::end) {
            shared.report_violation(why.to_string());
        }
    }
}

/// Runs operations until the run ends.
pub fn run(shared: &Shared, number: usize, via: &Via) {
    let mut chooser = Chooser::new(shared.seed, number);
    let process = if let Via::Vfs { process, .. } = via { process.clone() } else { Process::default() };
    let mut client = Client::new(number, process);
    while !shared.should_stop() {
        let op = chooser.next(shared.phase());
        let think_time = Duration::from_millis(chooser.below(40));
        let (slot, transport) = match via {
            Via::Vfs { slot, .. } => {
                // Keep some transactions open for a while, so that kills hit them and other writers have to wait.
                let hold_ms = if chooser.below(8) == 0 { chooser.below(400) } else { 0 };
                (*slot, Transport::Vfs { is_deferred: chooser.below(4) == 0, hold_ms })
            }
            Via::Http => {
                (chooser.index(shared.slots()), Transport::Http { is_interactive: chooser.below(6) == 0 })
            }
        };
        let record = shared.endpoint(slot).map(|endpoint| client.execute(shared, &endpoint, op, transport));
        // Back off after a failure.
        let is_done = record.is_some_and(|record| matches!(record.outcome, Outcome::Done(_)));
        sleep(if is_done { think_time } else { think_time * 4 });
    }
    client.end(shared);
}

/// Encodes a request as a line for `chaos_app.py`.
pub(crate) fn encode_request(endpoint: &Endpoint, request: &Request, deferred: bool, hold_ms: u64) -> String {
    let path = endpoint.dir.join("db").join(format!("{}.db", request.database));
    let (begin, reads) = match request.reads {
        Some(Level::Linearizable) => ("BEGIN", "linearizable"),
        Some(Level::Local) => ("BEGIN", "local"),
        // A deferred transaction takes its snapshot before the write lock.
        None if deferred => ("BEGIN", "local"),
        None => ("BEGIN IMMEDIATE", "local"),
    };
    let statements = &request.statements;
    json!({ "path": path, "begin": begin, "reads": reads, "statements": statements, "hold": hold_ms })
        .to_string()
}

fn run_on_app(
    shared: &Shared,
    app: &mut Option<App>,
    process: &Process,
    client: usize,
    request: &str,
) -> Outcome {
    if app.is_none() {
        let errors = shared.dir.join(format!("app{client}.log"));
        match App::start(&errors, process, &[]) {
            Ok(started) => *app = Some(started),
            Err(error) => return Outcome::Refused(format!("no app: {error}")),
        }
    }
    let Some(running) = app else { return Outcome::Refused("no app".into()) };
    // It may have been killed between two operations.
    let sent = writeln!(running.stdin, "{request}").is_ok();
    let line =
        if sent { running.lines.recv_timeout(HANG_TIMEOUT) } else { Err(RecvTimeoutError::Disconnected) };
    match line {
        Ok(line) => parse_response(&line).unwrap_or_else(|why| {
            shared.report_violation(format!("invalid response from an app: {why}: {line}"));
            Outcome::Unknown(why.to_string())
        }),
        Err(why) => {
            if let Some(Err(why)) = app.take().map(App::end) {
                shared.report_violation(why.to_string());
            }
            Outcome::Unknown(format!("the app was killed: {why}"))
        }
    }
}

/// Parses an app's response line.
pub(crate) fn parse_response(line: &str) -> anyhow::Result<Outcome> {
    let value: Value = serde_json::from_str(line)?;
    if let Some(why) = value["refused"].as_str() {
        return Ok(Outcome::Refused(why.into()));
    }
    if let Some(why) = value["unknown"].as_str() {
        return Ok(Outcome::Unknown(why.into()));
    }
    let rows = value["done"].as_array().context("the response has no outcome")?;
    rows.iter()
        .map(rows_of)
        .collect::<Option<_>>()
        .map(Outcome::Done)
        .context("the response has invalid rows")
}

/// Converts a JSON array of arrays to rows.
pub(super) fn rows_of(rows: &Value) -> Option<Rows> {
    rows.as_array()?.iter().map(|row| row.as_array().cloned()).collect()
}
