//! Prepares a read: opens the database, and waits until this node's copy is fresh enough.

use super::options::{Level, Options};
use super::run;
use super::service::{ELECTION, NO_LEADER, Reply, Serving};
use crate::cluster::catalog::{self, OpenError};
use crate::cluster::{PeerRequest, ask_leader, read_index};
use crate::core::head::UNVERIFIED;
use crate::db::database::Database;
use crate::node::Node;
use crate::node::confirmed;
use crate::node::leader;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Opens the database of a request. `main` is created if it doesn't exist.
pub(super) async fn open(node: &Arc<Node>, name: &str, deadline: Instant) -> Result<Arc<Database>, Reply> {
    let opening = tokio::time::timeout_at(deadline.into(), catalog::open(node, name, name == "main", None));
    let opened = tokio::select! {
        biased;
        opened = opening => opened,
        // Only the leader knows databases that are new to this node.
        () = leader::given_up(node), if node.registry().id_of(name).is_none() => {
            return Err(Reply::unavailable(NO_LEADER));
        }
    };
    match opened {
        Ok(Ok(database)) => Ok(database),
        Ok(Err(error @ OpenError::NotFound(_))) => {
            Err(Reply::Failed { status: 404, message: error.to_string(), retry: false })
        }
        Ok(Err(error @ OpenError::Invalid(_))) => Err(Reply::bad(error.to_string())),
        Ok(Err(error)) => Err(Reply::unavailable(error.to_string())),
        Err(_) => Err(Reply::unavailable(format!("{name} can't be opened in time"))),
    }
}

/// Waits until this node can answer a read at its level.
pub(super) async fn fresh(asked: Serving<'_>, database: &Arc<Database>) -> Result<(), Reply> {
    let Serving { node, options, deadline, .. } = asked;
    let level = match options.level {
        Level::Auto if node.raft_status().voters.contains(&node.id()) => Level::Weak,
        Level::Auto => Level::None,
        level => level,
    };
    if matches!(level, Level::None | Level::Auto) {
        return fresh_enough(node, database, options).await;
    }
    // Also on the leader, which may not have applied an app's commit on another node yet.
    if level == Level::Weak && node.leadership().leading().is_ok() {
        return reached(asked, database, node.raft().told()).await;
    }
    let left = deadline.saturating_duration_since(Instant::now());
    if options.redirect
        && let Some((_, peer)) = leader::elsewhere(node)
    {
        return Err(Reply::Redirect(peer.http_addr));
    }
    let told = async {
        match level {
            Level::Strong => ask(node, PeerRequest::Barrier, left).await,
            Level::Linearizable => {
                // Requests at the same time, and apps, share a confirmation by the quorum.
                let until = Instant::now() + left.min(options.linearizable_timeout);
                confirmed::newest(node, read_index, until.into()).await
            }
            _ => ask(node, PeerRequest::ReadIndex { confirm: false }, left.min(ELECTION)).await,
        }
    };
    let index = tokio::select! {
        biased;
        () = leader::given_up(node) => return Err(Reply::unavailable(NO_LEADER)),
        index = told => index,
    };
    let index = index.map_err(|why| match leader::current(node) {
        None => Reply::unavailable(format!("{NO_LEADER}: {why}")),
        Some(_) => Reply::unavailable(why),
    })?;
    reached(asked, database, index).await
}

/// Waits until readers here see everything up to an entry.
async fn reached(asked: Serving<'_>, database: &Arc<Database>, index: u64) -> Result<(), Reply> {
    let Serving { node, deadline, .. } = asked;
    let applied = async {
        if node.taken() < index {
            node.wait_taken(index).await;
        }
        database.fresh().await;
    };
    let is_late = tokio::time::timeout_at(deadline.into(), applied).await.is_err();
    // While the database gets new files, its entries wait elsewhere.
    if let Some(why) = database.storage.retired() {
        return Err(Reply::unavailable(format!("{why}; try again")));
    }
    if let Some(why) = database.fenced() {
        return Err(Reply::unavailable(format!("{} is fenced on this node: {why}", database.name)));
    }
    if is_late && database.is_unverified() {
        return Err(Reply::unavailable(format!("{} {UNVERIFIED}", database.name)));
    }
    if is_late {
        return Err(Reply::unavailable(format!("this node has not applied entry {index} in time")));
    }
    Ok(())
}

async fn ask(node: &Arc<Node>, request: PeerRequest, limit: Duration) -> Result<u64, String> {
    ask_leader(node, request, limit).await.map_err(|error| error.to_string())
}

/// Whether this node has heard from the leader recently enough for a read at level none.
async fn fresh_enough(node: &Arc<Node>, database: &Database, options: &Options) -> Result<(), Reply> {
    let Some(freshness) = options.freshness.filter(|freshness| !freshness.is_zero()) else { return Ok(()) };
    let stale = Err(Reply::beside(run::begin(&options.output), "stale read"));
    if node.leadership().leading().is_ok() {
        return Ok(());
    }
    if node.raft().rolled_back().is_some()
        || node.raft().leader_contact().await.is_none_or(|since| since > freshness)
    {
        return stale;
    }
    let is_behind = || node.raft_status().committed_index.is_some_and(|committed| node.taken() < committed);
    if options.freshness_strict && (is_behind() || !database.is_idle()) {
        return stale;
    }
    Ok(())
}
