//! A change feed client that replicates a database from any available node. At the end it must have every row.

use super::idle::IDLE;
use super::nodes::Nodes;
use super::run::Shared;
use super::workload::MAIN;
use crate::feed::Replica;
use crate::retry;
use anyhow::Context as _;
use quire_raft::rng::Rng;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

/// Its tables, and what their rows are ordered by.
const TABLES: [(&str, &str); 4] = [("lists", "k"), ("cells", "k"), ("filler", "id"), ("ballast", "id")];

/// Follows the feed until the run ends.
pub fn follow(shared: &Shared, replica: &mut Replica) {
    let mut rng = Rng::new(shared.seed);
    let until = || shared.should_stop().then_some(0);
    while !shared.should_stop() {
        let Some(endpoint) = shared.endpoint(rng.index(shared.slots())) else { continue };
        if let Err(why) = replica.follow(&endpoint.http, &until) {
            let why = format!("{why:#}");
            // These errors mean that a line contradicts earlier ones.
            if why.starts_with("entry ") {
                return shared.report_violation(format!("the feed of node {}: {why}", endpoint.id));
            }
            sleep(Duration::from_millis(20));
        }
    }
}

/// Catches up with the leader, and compares all rows.
pub fn verify(nodes: &Nodes, replica: &mut Replica) -> anyhow::Result<()> {
    let leader = nodes.leader().context("there is no leader")?;
    let node = nodes.cluster.node(leader)?;
    let last = node.database_status(MAIN)["index"].as_u64();
    retry(|| replica.follow(&node.http, &|| last))?;
    for (table, order) in TABLES {
        replica.verify_table(&node.http, table, order)?;
    }
    println!("a replica of {MAIN} has applied {} transactions", replica.count);
    Ok(())
}

/// Replays the idle database's feed from the beginning, on each node. A node may report that it lacks changes, but
/// must not skip any.
pub fn verify_idle(nodes: &Nodes, dir: &Path) -> anyhow::Result<()> {
    let mut complete = 0;
    for node in &nodes.cluster.nodes {
        let mut replica = Replica::new(&dir.join(format!("replica-{IDLE}-{}.db", node.id)), 0).of(IDLE);
        let last = node.database_status(IDLE)["index"].as_u64().context("no last entry")?;
        let is_complete = retry(|| match replica.follow(&node.http, &|| Some(last)) {
            Err(why) if why.to_string().starts_with("410: ") => Ok(false),
            followed => followed.map(|()| true),
        });
        if is_complete.with_context(|| format!("node {}", node.id))? {
            for table in ["commits", "payload", "filler"] {
                replica.verify_table(&node.http, table, "id").with_context(|| format!("node {}", node.id))?;
            }
            complete += 1;
        }
    }
    println!("{complete} of {} nodes have all changes of {IDLE}", nodes.cluster.nodes.len());
    Ok(())
}
