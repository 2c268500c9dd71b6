//! Checks that an app on every node can commit to every database, once the faults of a step are healed.
//!
//! A commit on one node ends what another node's writer still waits for, and so hides a writer that is stuck. Only one
//! node at a time writes the [idle](super::idle) database, and the check begins with that node.

use super::archive::COUNTED;
use super::history::Outcome;
use super::http_client;
use super::idle::{IDLE, LargeCommit, ShortLivedApp};
use super::nodes::Nodes;
use super::run::Shared;
use super::workload::{BANK, MAIN, POLLED, Request};
use crate::cluster::NodeState as _;
use crate::http::snapshot;
use crate::poll;
use anyhow::{Context as _, ensure};
use serde_json::json;
use std::time::Duration;

/// A database whose content doesn't matter.
pub const BALLAST: &str = "ballast";
/// All databases of a run.
pub const DATABASES: [&str; 6] = [IDLE, MAIN, BANK, POLLED, COUNTED, BALLAST];
/// The table that each of them has for this module.
pub const TABLE: &str = "CREATE TABLE probe(id INTEGER PRIMARY KEY, body BLOB)";
/// How long [`stall_log`] waits for the leader to purge its log, before it is skipped.
const PURGE_TIMEOUT: Duration = Duration::from_secs(20);

/// A write of so many bytes to [`TABLE`].
pub(super) fn probe(database: &'static str, bytes: u64) -> Request {
    let statements = vec![json!(["REPLACE INTO probe VALUES (1, randomblob(?))", bytes])];
    Request { database, statements, reads: None }
}

/// Requires a commit of an app on each node to each database. All faults must have ended.
pub fn check(shared: &Shared, nodes: &mut Nodes) -> anyhow::Result<()> {
    let mut ids = nodes.cluster.ids();
    ids.sort_by_key(|id| Some(*id) != shared.idle.last_writer());
    let mut app = ShortLivedApp::start(shared, &[])?;
    for id in ids {
        let endpoint = nodes.endpoint(id)?;
        for database in DATABASES {
            let mut last = Err(anyhow::anyhow!("no attempt"));
            let committed = nodes.wait_until(&format!("a commit to {database} on node {id}"), |_| {
                last = app.send(&endpoint, &probe(database, 16)).and_then(|()| app.outcome());
                !matches!(last, Ok(Outcome::Refused(_) | Outcome::Unknown(_)))
            });
            let last = last?;
            committed.with_context(|| format!("{last:?}"))?;
        }
    }
    Ok(())
}

/// Lets a follower receive heartbeats, but no entries, in the middle of its large transaction. The leader accepts the
/// next part, and then purges it, so that a snapshot skips its entry.
pub fn stall_log(shared: &Shared, nodes: &Nodes, follower: u64) -> anyhow::Result<()> {
    let large = LargeCommit::begin(shared, nodes, follower, 0)?;
    nodes.drop_large_packets_to(follower);
    large.finish(shared)?;
    let leader = nodes.leader().context("there is no leader")?;
    let (endpoint, node) = (nodes.endpoint(leader)?, nodes.cluster.node(leader)?);
    let last_part = node.raft()["last_log_index"].as_u64();
    let purged = poll(PURGE_TIMEOUT, || {
        let outcome = http_client::run(&endpoint, &probe(BALLAST, 900_000), false);
        ensure!(matches!(outcome, Outcome::Done(_)), "the other nodes commit nothing: {outcome:?}");
        snapshot(&endpoint.http, "");
        Ok((node.raft()["purged_index"].as_u64() > last_part).then_some(()))
    });
    purged?.context("the leader has not purged its log")
}
