//! `quire status`: a cluster's verdict, nodes and databases, as one of its nodes sees them.

mod apps;
mod jobs;

use crate::args::ClientArgs;
use anyhow::Context as _;
use quire_node_apps::printable;
use quire_node_client::Client;
use quire_node_engine::node::archived::ArchiveStatus;
use quire_node_engine::runtime::clock;
use quire_node_server::health::responses::{Member, MemberList, StoreStatus, label_of};
use quire_node_server::health::{Finding, HealthVerdict, Severity};
use serde::Deserialize as _;
use serde_json::{Value, json};
use std::process::ExitCode;

/// Exit status if the cluster serves, but its archive fails.
const EXIT_ARCHIVE_FAILING: u8 = 3;
/// Below this lag in milliseconds, an archive counts as up to date.
const MAX_ARCHIVE_LAG_MS: u64 = 5000;

/// Prints the status. Fails if the verdict is worse than a warning: with `EXIT_ARCHIVE_FAILING` if only the archive
/// fails.
pub fn run(args: &ClientArgs) -> anyhow::Result<ExitCode> {
    let client = Client::with(args)?;
    let status = client.get("/status")?;
    let malformed = || format!("{}: malformed status", client.address());
    let store = StoreStatus::deserialize(&status["store"]).with_context(malformed)?;
    let list = client.get("/nodes?nonvoters&ver=2&details")?;
    let MemberList { nodes, apps, jobs, verdict } = MemberList::deserialize(list).with_context(malformed)?;
    let verdict = verdict.with_context(malformed)?;
    let faults = || verdict.findings.iter().filter(|finding| finding.level > Severity::Warning);
    let (healthy, archive_healthy) = (faults().all(Finding::is_archive), !faults().any(Finding::is_archive));
    if args.json {
        let all = json!({
            "verdict": verdict, "status": status, "nodes": nodes, "apps": apps, "jobs": jobs,
            "healthy": healthy, "archive_healthy": archive_healthy,
        });
        println!("{all}");
    } else {
        print_verdict(&verdict);
        print_members(&nodes);
        print_databases(&store, &status["store"]["raft"], &nodes);
        apps::lines(&apps, &nodes, &verdict.findings).iter().for_each(|line| println!("{line}"));
        jobs::lines(&jobs, &nodes).iter().for_each(|line| println!("{line}"));
        let leader = nodes.iter().find(|node| node.leader).and_then(|leader| leader.details.as_ref());
        if let Some(archive) = leader.map_or(&store.archive, |leader| &leader.archive) {
            println!("\n{}", archive_state(archive));
            if let Some(fingerprint) = &archive.key_fingerprint {
                println!("{}", super::archive_key::describe(fingerprint));
            }
        }
    }
    Ok(match (healthy, archive_healthy) {
        (false, _) => ExitCode::FAILURE,
        (true, false) => EXIT_ARCHIVE_FAILING.into(),
        (true, true) => ExitCode::SUCCESS,
    })
}

fn print_verdict(verdict: &HealthVerdict) {
    println!("{}", printable(&verdict.summary));
    // The summary has the worst finding, unless that is only a hint, or too long.
    for Finding { message, advice, .. } in
        verdict.findings.iter().filter(|it| !verdict.summary.contains(&it.message))
    {
        let advice = advice.as_ref().map(|advice| format!(". {advice}")).unwrap_or_default();
        println!("- {}", printable(&format!("{message}{advice}")));
    }
}

fn print_members(nodes: &[Member]) {
    let mut rows =
        vec![["name", "id", "role", "version", "http", "raft", "lag", "reachable"].map(String::from)];
    for node in nodes {
        let row = [
            node.name.as_deref().unwrap_or("-"),
            &node.id,
            node.role(),
            node.profile.as_ref().map_or("-", |profile| &profile.version),
            node.api_addr.trim_start_matches("http://"),
            &node.addr,
            &node.lag.map_or("-".into(), |lag| lag.to_string()),
            &if node.reachable {
                "yes".into()
            } else {
                format!("no: {}", node.error.as_deref().unwrap_or("-"))
            },
        ];
        rows.push(row.map(printable));
    }
    println!();
    for row in &rows {
        let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0) + 2;
        let cells = row.iter().enumerate().map(|(column, cell)| format!("{cell:<0$}", width(column)));
        println!("{}", cells.collect::<String>().trim_end());
    }
}

fn print_databases(store: &StoreStatus, raft: &Value, nodes: &[Member]) {
    let (node, applied) = (label_of(nodes, &store.node_id), store.fsm_index.unwrap_or(0));
    let (term, last) = (&raft["term"], raft["last_log_index"].as_u64().unwrap_or(0));
    println!("\ncluster {}, term {term}; node {node} applied {applied} of {last}", store.cluster_id);
    println!(
        "{:<20} {:>10} {:>10} {:>10}  {:<16} state",
        "database", "pages", "index", "durable", "checksum"
    );
    for db in &store.databases {
        let state = db.fenced.as_deref().or(db.unreadable.as_deref()).unwrap_or("ok");
        let (name, pages, index, durable) = (&db.name, db.pages, db.index, db.durable_index);
        println!("{name:<20} {pages:>10} {index:>10} {durable:>10}  {:<16} {state}", db.checksum);
    }
}

fn archive_state(archive: &ArchiveStatus) -> String {
    // If no transaction is waiting, `delay_ms` is the delay of the last archived transaction, so it is ignored.
    let state = match archive.waits_since.map_or(0, |_| archive.delay_ms) {
        0..MAX_ARCHIVE_LAG_MS if archive.error.is_some() => "not up to date".into(),
        0..MAX_ARCHIVE_LAG_MS if archive.complete_until.is_none() => "not verified yet".into(),
        0..MAX_ARCHIVE_LAG_MS => "up to date".into(),
        delay => format!("{} s behind", delay / 1000),
    };
    let time = |millis: u64| clock::rfc3339(millis / 1000);
    // A new member has no report yet.
    let since = archive.oldest.map(|oldest| format!(", back to {}", time(oldest))).unwrap_or_default();
    let holes = match archive.holes {
        0 => String::new(),
        holes => format!(", with {holes} gaps, which `quire restore --list` names"),
    };
    let until = archive.complete_until.map(|until| format!("; it has all commits before {}", time(until)));
    format!("archive {}: {state}{since}{holes}{}", archive.url, until.unwrap_or_default())
}
