//! A volume, the node that runs on it, and what a client can learn from that node.

use super::ledger::State;
use super::service::Service;
use crate::http::{self, Response};
use crate::{programs, wait};
use anyhow::{Context as _, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::fs::File;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

/// The query that reads a [`State`].
pub(super) const SELECT: &str = "SELECT id FROM t";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Below the ephemeral ports.
const FIRST_PORT: usize = 24_001;

/// A name and addresses, which outlast volumes as those of a StatefulSet's pod do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Machine {
    pub(super) ip: IpAddr,
    pub(super) number: usize,
}

impl Machine {
    pub(super) fn http(self) -> String {
        format!("{}:{}", self.ip, FIRST_PORT + 2 * self.number)
    }

    pub(super) fn raft(self) -> String {
        format!("{}:{}", self.ip, FIRST_PORT + 2 * self.number + 1)
    }
}

/// A volume and its node, running or not.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) machine: Machine,
    pub(super) volume: PathBuf,
    /// `--node-id`; without it, the node chooses its id.
    pub(super) fixed_id: Option<u64>,
    pub(super) flags: Vec<String>,
    pub(super) env: Vec<(String, String)>,
    pub(super) service: Option<Service>,
}

impl std::fmt::Display for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} on machine {} (--node-id {:?})",
            self.volume.display(),
            self.machine.number,
            self.fixed_id
        )
    }
}

impl Node {
    /// Starts the node's service. `extra` are flags that last until it is stopped.
    pub(super) fn start(&mut self, extra: &[&str]) -> anyhow::Result<()> {
        let log = File::options().create(true).append(true).open(self.volume.with_extension("log"))?;
        let mut command = Command::new(&programs().quire);
        command.arg("node").arg("--data-dir").arg(&self.volume);
        command.arg("--cluster-key").arg(self.volume.with_file_name("cluster.key"));
        command.args(["--http-addr", &self.machine.http(), "--raft-addr", &self.machine.raft()]);
        command.args(["--node-name", &format!("machine{}", self.machine.number)]);
        command.args(self.fixed_id.iter().flat_map(|id| ["--node-id".to_owned(), id.to_string()]));
        command.args(&self.flags).args(extra).envs(self.env.iter().cloned()).env("NO_COLOR", "1");
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.service = Some(Service::start(command));
        Ok(())
    }

    /// Stops the service, if it runs, and waits for the process to exit.
    pub(super) fn stop(&mut self, signal: Signal) -> anyhow::Result<()> {
        if let Some(service) = &self.service {
            service.stop(signal);
            wait(&format!("{self} to exit"), || service.is_stopped())?;
        }
        self.check_crash()?;
        self.service = None;
        Ok(())
    }

    /// Ends the process, which its service then restarts.
    pub(super) fn restart(&self, signal: Signal) {
        self.service.iter().for_each(|service| service.signal(signal));
    }

    /// How often the process has exited with an error since the service was started.
    pub(super) fn failures(&self) -> usize {
        self.service.as_ref().map_or(0, Service::failures)
    }

    pub(super) fn check_crash(&self) -> anyhow::Result<()> {
        let crash = self.service.as_ref().and_then(Service::crash);
        crash.map_or(Ok(()), |exit| Err(anyhow::anyhow!("{self} has crashed: {exit}")))
    }

    pub(super) fn request(&self, method: &str, path: &str, body: &str) -> anyhow::Result<Response> {
        let mut stream = http::connect(&self.machine.http(), REQUEST_TIMEOUT)?;
        http::send(&mut stream, method, path, &[], body.as_bytes())?;
        Ok(http::read(&mut stream)?)
    }

    /// A POST that must succeed.
    pub(super) fn post(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        let response = self.request("POST", path, &body.to_string())?;
        ensure!(response.is_done(), "{path} on {self}: {response:?}");
        Ok(serde_json::from_str(&response.body).unwrap_or_default())
    }

    /// The `store` section of `/status`; null if the node doesn't respond.
    pub(super) fn store(&self) -> Value {
        let response = self.request("GET", "/status?key=store", "");
        response.ok().and_then(|response| serde_json::from_str(&response.body).ok()).unwrap_or_default()
    }

    pub(super) fn id(&self) -> anyhow::Result<String> {
        Ok(self.store()["node_id"].as_str().with_context(|| format!("{self} doesn't respond"))?.to_owned())
    }

    pub(super) fn is_ready(&self, query: &str) -> bool {
        self.request("GET", &format!("/readyz?{query}"), "").is_ok_and(|response| response.status == 200)
    }

    /// Reads a database at a consistency level.
    pub(super) fn read(&self, name: &str, level: &str) -> anyhow::Result<State> {
        let response =
            self.post(&format!("/db/query?db={name}&level={level}&timeout=1s"), &json!([SELECT]))?;
        let rows = response["results"][0]["values"].as_array();
        Ok(rows.into_iter().flatten().filter_map(|row| row[0].as_u64()).collect())
    }

    /// Fails if the node acts as a member of a cluster with a quorum.
    pub(super) fn check_not_serving(&self) -> anyhow::Result<()> {
        ensure!(!self.is_ready("timeout=500ms"), "{self} is ready");
        ensure!(self.read("main", "linearizable").is_err(), "{self} serves linearizable reads");
        self.check_crash()
    }

    /// The last lines of its log.
    pub(super) fn log_tail(&self) -> String {
        let log = std::fs::read_to_string(self.volume.with_extension("log")).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        format!("--- {self}\n{}\n", lines[lines.len().saturating_sub(20)..].join("\n"))
    }
}
