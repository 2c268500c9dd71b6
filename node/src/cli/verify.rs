//! `quire verify`: requests every node's checksums at one entry of the log, and compares them.

use super::archive::ArchiveFaults;
use crate::args::VerifyArgs;
use anyhow::{Context as _, bail};
use quire_node_client::{Client, list, text};
use quire_node_server::health::responses::{Member, MemberList, label_of};
use serde::{Deserialize as _, Serialize};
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
    /// Whether replicas are known to differ. If neither this nor `identical` is true, the comparison is incomplete.
    pub differs: bool,
    /// The differences, and what couldn't be compared.
    pub faults: Vec<String>,
    /// Each node's result, with its `node_id` and `node_label`, by database name.
    pub databases: BTreeMap<String, Vec<Value>>,
    /// The fingerprint of the archive's key, if an encrypted archive was verified.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive_key_fingerprint: Option<String>,
    /// Whether a node has caught up past the entry without comparing its replicas there.
    #[serde(skip)]
    was_skipped: bool,
}

/// Runs a verification and prints the report. Fails unless all replicas are identical.
pub fn run(args: &VerifyArgs) -> anyhow::Result<ExitCode> {
    let client = Client::with(&args.client)?;
    let mut report = verify_with(&client, args.files, args.scrub, Duration::from_secs(args.timeout))?;
    let mut is_restorable = false;
    if args.archive {
        let ArchiveFaults { faults, differs, key_fingerprint } =
            super::archive::verify(&args.client, &states(&report), report.identical)?;
        is_restorable = faults.is_empty();
        report.identical &= is_restorable;
        report.differs |= differs;
        report.faults.extend(faults);
        report.archive_key_fingerprint = key_fingerprint;
    }
    if args.client.json {
        println!("{}", json!(report));
    } else {
        print(&report);
        if is_restorable && (report.identical || !report.differs && is_read(&report)) {
            println!("the archive restores identical databases");
        }
    }
    Ok(if report.identical { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Whether some node has read each database, and there is one.
fn is_read(report: &Report) -> bool {
    let has_result = |results: &Vec<Value>| results.iter().any(|entry| entry["error"].is_null());
    !report.databases.is_empty() && report.databases.values().all(has_result)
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

/// Repeats the verification if a node has skipped its entry, and while a node is still checking a replica against the log, as
/// it does after a crash. Those replicas have no result.
fn verify_with(client: &Client, files: bool, scrub: bool, timeout: Duration) -> anyhow::Result<Report> {
    let deadline = Instant::now() + timeout;
    loop {
        let report = verify_once(client, files, scrub, timeout)?;
        let is_compared = |result: &Value| result["error"].is_string() && result["comparing"] == true;
        let lacks_results = report.was_skipped || report.databases.values().flatten().any(is_compared);
        if !lacks_results || Instant::now() >= deadline {
            return Ok(report);
        }
        sleep(RETRY_BACKOFF);
    }
}

fn verify_once(client: &Client, files: bool, scrub: bool, timeout: Duration) -> anyhow::Result<Report> {
    let nodes = members(client)?;
    let path = match (files, scrub) {
        (false, false) => "/verify",
        (true, false) => "/verify?files",
        (false, true) => "/verify?scrub",
        (true, true) => "/verify?files&scrub",
    };
    let started = client.post_until(path, Instant::now() + timeout)?;
    let index = started["index"].as_u64().context("the node's response has no log index")?;
    let deadline = Instant::now() + timeout;
    let mut report = Report {
        index,
        identical: true,
        differs: false,
        faults: Vec::new(),
        databases: BTreeMap::new(),
        archive_key_fingerprint: None,
        was_skipped: false,
    };
    for node in &nodes {
        let id: u64 = node.id.parse().context("a node in /nodes has no valid id")?;
        match fetch_result(client, id, index, deadline) {
            Err(error) => report.faults.push(format!("node {}: {error:#}", node.label())),
            Ok(results) if results["skipped"] == true => {
                report.was_skipped = true;
                report.faults.push(format!("node {}: was still catching up at entry {index}", node.label()));
            }
            Ok(results) => {
                for database in list(&results["databases"]) {
                    let name = database["name"].as_str().unwrap_or_default().to_owned();
                    let mut entry = database.clone();
                    entry["node_id"] = id.into();
                    entry["node_label"] = node.label().into();
                    report.databases.entry(name).or_default().push(entry);
                }
            }
        }
    }
    let responded = nodes.len() - report.faults.len();
    // A database that was dropped meanwhile is missing on the nodes that have applied the drop.
    let databases = client.get("/db/list")?;
    let exists = |name: &str| list(&databases["databases"]).any(|db| db["name"] == name);
    for (name, results) in &report.databases {
        if results.len() < responded && exists(name) {
            report.differs = true;
            report.faults.push(format!("{name}: not on every node"));
        }
        for entry in results {
            if let Some(why) = entry["error"].as_str() {
                // A replica that could be read is corrupt.
                report.differs |= !entry["checksum"].is_null();
                report.faults.push(format!("{name} on node {}: {why}", label_of(&nodes, &entry["node_id"])));
            }
        }
        // A node that couldn't read the database reports an error and no checksum.
        let read: Vec<_> = results.iter().filter(|entry| !entry["checksum"].is_null()).collect();
        for key in ["last_index", "checksum", "pages", "sha256"] {
            if read.iter().any(|entry| entry[key] != read[0][key]) {
                report.differs = true;
                report.faults.push(format!("{name}: {key} differs"));
            }
        }
    }
    report.identical = report.faults.is_empty();
    Ok(report)
}

fn members(client: &Client) -> anyhow::Result<Vec<Member>> {
    // Whether they are reachable doesn't matter.
    Ok(MemberList::deserialize(client.get("/nodes?nonvoters&ver=2&timeout=200ms")?)?.nodes)
}

/// Polls for a member's result at `index`.
fn fetch_result(client: &Client, id: u64, index: u64, deadline: Instant) -> anyhow::Result<Value> {
    loop {
        match fetch_once(client, id, index) {
            Ok(result) if result["complete"] == true || result["skipped"] == true => return Ok(result),
            Ok(_) if Instant::now() >= deadline => bail!("lags behind entry {index}"),
            Err(error) if Instant::now() >= deadline => return Err(error),
            _ => sleep(Duration::from_millis(50)),
        }
    }
}

/// Has the client's node fetch a member's result over QUIC. Tries the member's HTTP address if that fails.
/// Another node may listen there, such as the client's at 127.0.0.1.
fn fetch_once(client: &Client, id: u64, index: u64) -> anyhow::Result<Value> {
    let relayed = client.get(&format!("/verify?index={index}&nodes&node={id}"))?;
    let relayed = list(&relayed["nodes"]).find(|result| result["node_id"] == id);
    if let Some(result) = relayed.filter(|result| result["error"].is_null()) {
        return Ok(result.clone());
    }
    let member = members(client)?.into_iter().find(|member| member.id == id.to_string());
    let direct = client.at(&member.context("is not a member any more")?.api_addr);
    match (direct.get(&format!("/verify?index={index}")), relayed) {
        (Ok(result), _) if result["node_id"] == id => Ok(result),
        (_, Some(failed)) => bail!("{}", text(&failed["error"])),
        (Ok(_), None) => bail!("another node responds at {}", direct.address()),
        (Err(error), None) => Err(error),
    }
}

fn print(report: &Report) {
    println!("at entry {}:", report.index);
    for (name, results) in &report.databases {
        println!("{name}");
        for entry in results {
            let checksum = text(&entry["checksum"]);
            let sha = entry["sha256"].as_str().map(|hash| format!("  sha256 {hash}")).unwrap_or_default();
            println!(
                "  node {}: checksum {checksum}, {} pages{sha}",
                text(&entry["node_label"]),
                entry["pages"]
            );
        }
    }
    if let Some(fingerprint) = &report.archive_key_fingerprint {
        println!("{}", super::archive_key::describe(fingerprint));
    }
    for fault in &report.faults {
        println!("FAULT {fault}");
    }
    let verdict = match (report.identical, report.differs) {
        (true, _) => "identical on all nodes",
        (false, true) => "NOT identical",
        (false, false) => "INCOMPLETE: no difference was found, but not everything could be compared",
    };
    println!("{verdict}");
}
