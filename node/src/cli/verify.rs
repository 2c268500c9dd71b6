//! `quire verify`: requests every node's checksums at one entry of the log, and compares them.

use super::client::{Client, list, text};
use crate::args::VerifyArgs;
use anyhow::{Context as _, bail};
use quire_node_engine::db::repair::offline::IS_COMPARED;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

const RETRY_BACKOFF: Duration = Duration::from_millis(500);

/// Result of a verification.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The log index at which the replicas were compared.
    pub index: u64,
    /// Whether all replicas are identical.
    pub identical: bool,
    /// The differences.
    pub faults: Vec<String>,
    /// Each node's result, with its `node_id`, by database name.
    pub databases: BTreeMap<String, Vec<Value>>,
}

/// Runs a verification and prints the report. Fails unless all replicas are identical.
pub fn run(args: &VerifyArgs) -> anyhow::Result<ExitCode> {
    let client = Client::with(&args.client)?;
    let mut report = verify_with(&client, args.files, args.scrub, Duration::from_secs(args.timeout))?;
    if args.archive {
        let faults = super::archive::verify(&args.client, &states(&report))?;
        report.identical &= faults.is_empty();
        report.faults.extend(faults);
    }
    if args.client.json {
        println!("{}", json!(report));
    } else {
        print(&report);
        if args.archive && report.identical {
            println!("the archive restores identical databases");
        }
    }
    Ok(if report.identical { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The name, last entry and checksum of each database that was ever written.
fn states(report: &Report) -> Vec<(&str, u64, &str)> {
    let states = report.databases.iter().filter_map(|(name, results)| {
        let entry =
            results.iter().find(|entry| entry["error"].is_null() && entry["last_index"] != entry["id"])?;
        Some((name.as_str(), entry["last_index"].as_u64()?, entry["checksum"].as_str()?))
    });
    states.collect()
}

/// Runs a verification over all nodes of the cluster that the node at `address` belongs to.
pub fn verify(address: &str, files: bool, scrub: bool, timeout: Duration) -> anyhow::Result<Report> {
    verify_with(&Client::new(address), files, scrub, timeout)
}

/// Repeats the verification while a node is still checking a replica against the log, as it does after a crash: that
/// replica has no result yet.
fn verify_with(client: &Client, files: bool, scrub: bool, timeout: Duration) -> anyhow::Result<Report> {
    let deadline = Instant::now() + timeout;
    loop {
        let report = verify_once(client, files, scrub, timeout)?;
        if !report.faults.iter().any(|fault| fault.contains(IS_COMPARED)) || Instant::now() >= deadline {
            return Ok(report);
        }
        sleep(RETRY_BACKOFF);
    }
}

fn verify_once(client: &Client, files: bool, scrub: bool, timeout: Duration) -> anyhow::Result<Report> {
    let nodes = client.get("/nodes?nonvoters&ver=2")?;
    let path = match (files, scrub) {
        (false, false) => "/verify",
        (true, false) => "/verify?files",
        (false, true) => "/verify?scrub",
        (true, true) => "/verify?files&scrub",
    };
    let started = client.post_until(path, Instant::now() + timeout)?;
    let index = started["index"].as_u64().context("the node's response has no log index")?;
    let deadline = Instant::now() + timeout;
    let mut report = Report { index, identical: true, faults: Vec::new(), databases: BTreeMap::new() };
    for node in list(&nodes["nodes"]) {
        let id: u64 =
            node["id"].as_str().and_then(|id| id.parse().ok()).context("a node in /nodes has no valid id")?;
        let results = fetch_result(client, node, index, deadline);
        match results {
            Err(error) => report.faults.push(format!("node {id}: {error:#}")),
            Ok(results) => {
                for database in list(&results["databases"]) {
                    let name = database["name"].as_str().unwrap_or_default().to_owned();
                    let mut entry = database.clone();
                    entry["node_id"] = id.into();
                    report.databases.entry(name).or_default().push(entry);
                }
            }
        }
    }
    let members = nodes["nodes"].as_array().map_or(0, Vec::len);
    // A database that was dropped meanwhile is missing on the nodes that have applied the drop.
    let databases = client.get("/db/list")?;
    let exists = |name: &str| list(&databases["databases"]).any(|db| db["name"] == name);
    for (name, results) in &report.databases {
        if results.len() + report.faults.len() < members && exists(name) {
            report.faults.push(format!("{name}: not on every node"));
        }
        for entry in results {
            if let Some(why) = entry["error"].as_str() {
                report.faults.push(format!("{name} on node {}: {why}", entry["node_id"]));
            }
        }
        // A node that couldn't read the database reports an error and no checksum.
        let read: Vec<_> = results.iter().filter(|entry| !entry["checksum"].is_null()).collect();
        for key in ["last_index", "checksum", "pages", "sha256"] {
            if read.iter().any(|entry| entry[key] != read[0][key]) {
                report.faults.push(format!("{name}: {key} differs"));
            }
        }
    }
    report.identical = report.faults.is_empty();
    Ok(report)
}

/// Polls a node for its result at `index`. If the node is unreachable, looks up its address again, as it may have
/// moved.
fn fetch_result(cluster: &Client, node: &Value, index: u64, deadline: Instant) -> anyhow::Result<Value> {
    let at = |node: &Value| cluster.at(node["api_addr"].as_str().unwrap_or_default());
    let mut client = at(node);
    loop {
        match client.get(&format!("/verify?index={index}")) {
            Ok(result) if result["complete"] == true => return Ok(result),
            Ok(_) if Instant::now() >= deadline => bail!("{} lags behind entry {index}", client.address()),
            Ok(_) => {}
            Err(error) if Instant::now() >= deadline => return Err(error),
            Err(_) => {
                let nodes = cluster.get("/nodes?nonvoters&ver=2").unwrap_or_default();
                let mut nodes = list(&nodes["nodes"]);
                client = nodes.find(|member| member["id"] == node["id"]).map_or(client, at);
            }
        }
        sleep(Duration::from_millis(50));
    }
}

fn print(report: &Report) {
    println!("at entry {}:", report.index);
    for (name, results) in &report.databases {
        println!("{name}");
        for entry in results {
            let checksum = text(&entry["checksum"]);
            let sha = entry["sha256"].as_str().map(|hash| format!("  sha256 {hash}")).unwrap_or_default();
            println!("  node {}: checksum {checksum}, {} pages{sha}", entry["node_id"], entry["pages"]);
        }
    }
    for fault in &report.faults {
        println!("FAULT {fault}");
    }
    println!("{}", if report.identical { "identical on all nodes" } else { "NOT identical" });
}
