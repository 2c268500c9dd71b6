//! `quire status`: a cluster's nodes and databases, as one of its nodes sees them.

mod apps;

use super::client::{Client, list, text};
use crate::args::ClientArgs;
use quire_node_core::apps::{AppState, AppStatus};
use quire_node_engine::runtime::clock;
use quire_node_writers::LongWriter;
use serde::Deserialize as _;
use serde_json::Value;
use std::collections::BTreeMap;
use std::process::ExitCode;

/// Exit status if the cluster serves, but its archive fails.
const EXIT_ARCHIVE_FAILING: u8 = 3;
/// Below this lag in milliseconds, an archive counts as up to date.
const MAX_ARCHIVE_LAG_MS: u64 = 5000;

/// Prints the status. Exits with `EXIT_ARCHIVE_FAILING` if only the archive fails, and with a failure if:
///
/// - there is no leader;
/// - a node is unreachable, can't serve a database, has a full disk or was removed;
/// - an app is down or crash-looping.
pub fn run(args: &ClientArgs) -> anyhow::Result<ExitCode> {
    let client = Client::with(args)?;
    let status = client.get("/status")?;
    let nodes = client.get("/nodes?nonvoters&ver=2&details")?;
    // A node of an earlier version lists no apps.
    let apps: Vec<AppStatus> = list(&nodes["apps"]).map(AppStatus::deserialize).collect::<Result<_, _>>()?;
    let (store, nodes) = (&status["store"], &nodes["nodes"]);
    let is_cluster_up = list(nodes).all(|node| node["reachable"] == true)
        && list(nodes).any(|node| node["leader"] == true)
        && store["removed"].is_null()
        && store["membership_change"].is_null();
    let (own_faults, faults) = (faults_of(store), peer_faults(nodes, text(&store["node_id"])));
    let apps_run = apps.iter().all(|app| {
        app.state == AppState::Running && app.files.iter().all(|files| files.item.problem.is_none())
    });
    let healthy = is_cluster_up && own_faults.is_empty() && faults.is_empty() && apps_run;
    let archive = archive_faults(store, nodes);
    let code = match (healthy, archive.is_empty()) {
        (false, _) => ExitCode::FAILURE,
        (true, false) => EXIT_ARCHIVE_FAILING.into(),
        (true, true) => ExitCode::SUCCESS,
    };
    if args.json {
        let all = serde_json::json!({
            "status": status, "nodes": nodes, "healthy": healthy, "archive_healthy": archive.is_empty(),
            "apps": apps,
        });
        println!("{all}");
        return Ok(code);
    }
    if let Some(what) = store["restoring"].as_str() {
        println!("node {} has no cluster yet; {what}", text(&store["node_id"]));
        return Ok(code);
    }
    if let Some(why) = store["removed"].as_str() {
        println!("{why}");
    }
    println!("cluster {}   term {}", text(&store["cluster_id"]), store["raft"]["term"]);
    println!();
    let name = |node: &Value| node["name"].as_str().unwrap_or("-").to_owned();
    let width = list(nodes).map(|node| name(node).len()).fold(4, usize::max);
    println!("{:<6} {:<9} {:<22} {:<22} {:<width$} reachable", "node", "role", "http", "raft", "name");
    for node in list(nodes) {
        let role = match (node["leader"] == true, node["voter"] == true) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let http = text(&node["api_addr"]).trim_start_matches("http://");
        let reachable = if node["reachable"] == true { "yes" } else { text(&node["error"]) };
        let (id, raft, name) = (text(&node["id"]), text(&node["addr"]), name(node));
        println!("{id:<6} {role:<9} {http:<22} {raft:<22} {name:<width$} {reachable}");
    }
    if let Some(line) = quorum_warning(nodes) {
        println!("{line}");
    }
    if let Some(change) = store["membership_change"].as_object() {
        let (from, to) = (&change["from"], &change["to"]);
        println!("the voters are changing from {from} to {to}; until then, writes need a majority of both");
    }
    println!();
    let [applied, last] =
        [&store["fsm_index"], &store["raft"]["last_log_index"]].map(|index| index.as_u64().unwrap_or(0));
    println!("node {} applied {applied} of {last}", text(&store["node_id"]));
    println!(
        "{:<20} {:>10} {:>10} {:>10}  {:<16} state",
        "database", "pages", "index", "durable", "checksum"
    );
    for db in list(&store["databases"]) {
        let state = db["fenced"].as_str().or(db["unreadable"].as_str()).unwrap_or("ok");
        let name = text(&db["name"]);
        let (pages, index, durable) = (&db["pages"], &db["index"], &db["durable_index"]);
        let (pages, index, durable) = (pages.to_string(), index.to_string(), durable.to_string());
        println!("{name:<20} {pages:>10} {index:>10} {durable:>10}  {:<16} {state}", text(&db["checksum"]));
    }
    for name in list(&store["awaited"]) {
        println!("{:<20} is waiting for a snapshot from another node", text(name));
    }
    if let Some(why) = store["disk_full"].as_str() {
        println!("the disk is full: {why}");
    }
    if let Some(why) = store["disk_stalled"].as_str() {
        println!("the disk is stalled: {why}");
    }
    if let Some(why) = store["rolled_back"].as_str() {
        println!("the log {why}");
    }
    faults.iter().for_each(|line| println!("{line}"));
    for node in list(nodes) {
        let ignored = list(&node["details"]["ignored_flags"]);
        ignored.for_each(|line| println!("node {}: {}", text(&node["id"]), text(line)));
    }
    kept_files(store, nodes).iter().for_each(|line| println!("{line}"));
    // Only the leader knows about the writers on all nodes.
    let leader = list(nodes).find(|node| node["leader"] == true);
    let leader_databases =
        leader.map(|leader| &leader["details"]["databases"]).filter(|databases| databases.is_array());
    for db in list(leader_databases.unwrap_or(&store["databases"])) {
        if let Some(line) = writer(db) {
            println!("{line}");
        }
    }
    apps::lines(&apps).iter().for_each(|line| println!("{line}"));
    if let Some(line) =
        archive_state(leader.map_or(&store["archive"], |leader| &leader["details"]["archive"]))
    {
        println!("\n{line}");
    }
    archive.iter().for_each(|(node, why)| println!("the archive fails on node {node}: {why}"));
    Ok(code)
}

/// The faults in a node's report: a line for each unavailable database, and lines for its disk and its log.
fn faults_of(report: &Value) -> Vec<String> {
    let full = report["disk_full"].as_str().map(|why| format!("the disk is full: {why}"));
    let stalled = report["disk_stalled"].as_str().map(|why| format!("the disk is stalled: {why}"));
    let awaited = list(&report["awaited"])
        .map(|name| format!("{} is waiting for a snapshot from another node", text(name)));
    let databases = list(&report["databases"]).filter_map(|db| {
        let why = db["fenced"].as_str().or(db["unreadable"].as_str())?;
        Some(format!("{}: {why}", text(&db["name"])))
    });
    let rolled_back = report["rolled_back"].as_str().map(|why| format!("the log {why}"));
    full.into_iter().chain(stalled).chain(rolled_back).chain(awaited).chain(databases).collect()
}

/// The faults of the other nodes. Nodes of earlier versions report fewer kinds of fault.
fn peer_faults(nodes: &Value, own_id: &str) -> Vec<String> {
    let others = list(nodes).filter(|node| text(&node["id"]) != own_id);
    others
        .flat_map(|node| {
            let id = text(&node["id"]);
            faults_of(&node["details"]).into_iter().map(move |line| format!("node {id}: {line}"))
        })
        .collect()
}

/// The database files that nodes have set aside. They don't affect the exit status: the cluster is available, and such
/// a file remains even after the user has restored it.
fn kept_files(store: &Value, nodes: &Value) -> Vec<String> {
    let own_id = text(&store["node_id"]);
    let others =
        list(nodes).map(|node| (text(&node["id"]), &node["details"])).filter(|(id, _)| *id != own_id);
    let mut lines = Vec::new();
    for (id, report) in [(own_id, store)].into_iter().chain(others) {
        for db in list(&report["databases"]) {
            lines.extend(list(&db["kept"]).map(|file| {
                let (name, path, adopt) = (text(&db["name"]), text(&file["path"]), text(&file["adopt"]));
                format!(
                    "node {id}: {name}: a different copy is kept as {path}. Remove it, or replace the database with \
                     it, on that machine: {adopt}"
                )
            }));
        }
    }
    lines
}

/// The archive's errors, by the id of the node on which they occurred.
fn archive_faults(store: &Value, nodes: &Value) -> BTreeMap<String, String> {
    let own = (text(&store["node_id"]), &store["archive"]);
    let reports = list(nodes).map(|node| (text(&node["id"]), &node["details"]["archive"]));
    let errors = reports.chain([own]).filter_map(|(id, archive)| {
        let failed_on =
            archive["failed_on"].as_u64().map_or_else(|| id.to_owned(), |failed_on| failed_on.to_string());
        Some((failed_on, archive["error"].as_str()?.to_owned()))
    });
    errors.collect()
}

fn archive_state(archive: &Value) -> Option<String> {
    let url = archive["url"].as_str()?;
    // If no transaction is waiting, `delay_ms` is the delay of the last archived transaction, so it is ignored.
    let has_backlog = archive["waits_since"].is_u64();
    let delay = archive["delay_ms"].as_u64().filter(|_| has_backlog).unwrap_or_default();
    let is_failing = archive["error"].is_string();
    let state = match delay {
        0..MAX_ARCHIVE_LAG_MS if is_failing => "not up to date".into(),
        // Match only an explicit null: earlier versions omit `complete_until`.
        0..MAX_ARCHIVE_LAG_MS if archive.get("complete_until") == Some(&Value::Null) => {
            "not verified yet".into()
        }
        0..MAX_ARCHIVE_LAG_MS => "up to date".into(),
        _ => format!("{} s behind", delay / 1000),
    };
    // A new member has no report yet.
    let since = archive["oldest"].as_u64();
    let since =
        since.map(|oldest| format!(", back to {}", clock::rfc3339(oldest / 1000))).unwrap_or_default();
    let holes = match archive["holes"].as_u64().unwrap_or_default() {
        0 => String::new(),
        holes => format!(", with {holes} gaps, which `quire restore --list` names"),
    };
    let until = archive["complete_until"].as_u64().map(|time| clock::rfc3339(time / 1000));
    let until = until.map(|time| format!("; it has all commits before {time}")).unwrap_or_default();
    Some(format!("archive {url}: {state}{since}{holes}{until}"))
}

/// A warning if there is no quorum, or if there are two voters, which are both needed to write.
fn quorum_warning(nodes: &Value) -> Option<String> {
    let voters = || list(nodes).filter(|node| node["voter"] == true);
    let (all, reachable) = (voters().count(), voters().filter(|node| node["reachable"] == true).count());
    if all == 0 {
        return Some("no writes: this node hasn't joined a cluster yet; its log says why".into());
    }
    let needed = all / 2 + 1;
    if reachable < needed {
        return Some(format!(
            "no writes: {needed} of {all} voters are needed, {reachable} can be reached. Start the others; if they are lost permanently, \
             `quire recover` continues from a surviving node"
        ));
    }
    (all == 2).then(|| {
        "both voters are needed to write, unless one is stopped cleanly; with a third, any one may fail"
            .into()
    })
}

/// Describes the database's long-running writer, if it has one.
fn writer(db: &Value) -> Option<String> {
    let (writer, waiting) = (db["writer"].as_object()?, db["waiting"].as_u64()?);
    let number = |key: &str| writer.get(key)?.as_u64();
    let writer =
        LongWriter { node: number("node")?, pid: number("pid")?.try_into().ok()?, since: number("since")? };
    Some(format!("{:<20} is written by {writer}; {waiting} wait", text(&db["name"])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_voters_is_explained_where_it_matters() {
        let warning = |reachable: &[bool]| {
            let node = |reachable| serde_json::json!({ "voter": true, "reachable": reachable });
            quorum_warning(&reachable.iter().map(node).collect())
        };
        assert_eq!(warning(&[true]), None);
        assert_eq!(warning(&[true, true, false]), None);
        assert!(warning(&[true, true]).unwrap().contains("with a third"));
        assert!(warning(&[true, false]).unwrap().contains("2 of 2 voters are needed, 1 can be reached"));
        assert!(warning(&[true, false, false]).unwrap().contains("2 of 3"));
    }
    #[test]
    fn faults_of_other_nodes_and_of_the_archive_are_named() {
        let node = |id: &str, details: Value| serde_json::json!({ "id": id, "details": details });
        let full = serde_json::json!({
            "disk_full": "9 bytes are left", "databases": [{ "name": "app", "fenced": "no space" }, { "name": "b" }],
            "archive": { "error": "denied", "failed_on": 2 },
        });
        // Node 1 repeats the error of node 2; node 3 is of an earlier version.
        let failing = serde_json::json!({ "archive": { "error": "denied", "failed_on": 2 } });
        let old = serde_json::json!({ "archive": { "error": "away" } });
        let nodes = Value::from(vec![node("1", failing), node("2", full), node("3", old)]);
        let expected = ["node 2: the disk is full: 9 bytes are left", "node 2: app: no space"];
        assert_eq!(peer_faults(&nodes, "1"), expected);
        let found = archive_faults(&serde_json::json!({ "node_id": "1", "archive": null }), &nodes);
        let found: Vec<_> = found.iter().map(|(node, why)| (node.as_str(), why.as_str())).collect();
        assert_eq!(found, [("2", "denied"), ("3", "away")]);
    }
}
