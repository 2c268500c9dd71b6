//! Prepares a read: opens the database, and waits until the local replica satisfies the consistency level.

use super::options::{Level, Options};
use super::run;
use super::service::{LEADER_TIMEOUT, NO_LEADER, Reply, RequestContext};
use quire_node_core::head::UNVERIFIED;
use quire_node_engine::cluster::catalog::{self, OpenError};
use quire_node_engine::cluster::{LeaderError, PeerRequest, call_leader, read_index};
use quire_node_engine::db::database::Database;
use quire_node_engine::node::Node;
use quire_node_engine::node::confirmed::{self, ConfirmError};
use quire_node_engine::node::leader;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The database for requests without a `db` parameter. It exists implicitly, as rqlite's clients expect.
const DEFAULT_DATABASE: &str = "main";

/// Why the index that a read must wait for is unknown.
#[derive(Debug, thiserror::Error)]
enum IndexError {
    #[error(transparent)]
    Leader(LeaderError),
    #[error(transparent)]
    Confirm(ConfirmError),
}

/// Opens the database of a request that may write. `main` is created if it doesn't exist.
pub(super) async fn open(node: &Arc<Node>, name: &str, deadline: Instant) -> Result<Arc<Database>, Reply> {
    open_or_create(node, name, name == DEFAULT_DATABASE, deadline).await
}

/// Opens the database of a read. Returns `None` for `main` before its first write, when it reads as empty.
pub(super) async fn open_to_read(
    node: &Arc<Node>,
    name: &str,
    deadline: Instant,
) -> Result<Option<Arc<Database>>, Reply> {
    match open_or_create(node, name, false, deadline).await {
        Err(Reply::Failed { status: 404, .. }) if name == DEFAULT_DATABASE => Ok(None),
        opened => opened.map(Some),
    }
}

async fn open_or_create(
    node: &Arc<Node>,
    name: &str,
    create: bool,
    deadline: Instant,
) -> Result<Arc<Database>, Reply> {
    let opening = tokio::time::timeout_at(deadline.into(), catalog::open(node, name, create, None));
    let opened = tokio::select! {
        biased;
        opened = opening => opened,
        // A database that this node doesn't know can only be looked up through the leader.
        () = leader::wait_election_overdue(node), if node.registry().id_of(name).is_none() => {
            return Err(Reply::unavailable(NO_LEADER));
        }
    };
    match opened {
        Ok(Ok(database)) => Ok(database),
        Ok(Err(error @ OpenError::NotFound(_))) => {
            Err(Reply::Failed { status: 404, message: error.to_string(), retry: false })
        }
        Ok(Err(error @ OpenError::Invalid(_))) => Err(Reply::bad_request(error.to_string())),
        Ok(Err(error)) => Err(Reply::unavailable(error.to_string())),
        Err(_) => Err(Reply::unavailable(format!("{name} could not be opened before the timeout"))),
    }
}

/// Waits until this node can serve a read at the requested consistency level.
pub(super) async fn wait_until_fresh(
    context: RequestContext<'_>,
    database: &Arc<Database>,
) -> Result<(), Reply> {
    let RequestContext { node, options, deadline, .. } = context;
    let level = match options.level {
        Level::Auto if node.raft_status().voters.contains(&node.id()) => Level::Weak,
        Level::Auto => Level::None,
        level => level,
    };
    if matches!(level, Level::None | Level::Auto) {
        return check_staleness(node, database, options).await;
    }
    // The leader must wait too: it may not yet have applied a commit that an app made on another node.
    if level == Level::Weak && node.leadership().leading().is_ok() {
        return wait_applied(context, database, node.raft().announced_commit())
            .await
            .map_err(Reply::unavailable);
    }
    let remaining = deadline.saturating_duration_since(Instant::now());
    if options.redirect
        && let Some((_, peer)) = leader::remote(node)
    {
        return Err(Reply::Redirect(peer.http_addr));
    }
    let leader_index = async {
        match level {
            Level::Strong => request_index(node, PeerRequest::Barrier, remaining).await,
            Level::Linearizable => {
                // Concurrent requests and apps share one quorum confirmation.
                let until = Instant::now() + remaining.min(options.linearizable_timeout);
                confirmed::newest(node, read_index, until.into()).await.map_err(IndexError::Confirm)
            }
            _ => {
                request_index(node, PeerRequest::ReadIndex { confirm: false }, remaining.min(LEADER_TIMEOUT))
                    .await
            }
        }
    };
    let index = tokio::select! {
        biased;
        () = leader::wait_election_overdue(node) => return Err(Reply::unavailable(NO_LEADER)),
        index = leader_index => index,
    };
    let index = index.map_err(|why| match leader::current(node) {
        None => Reply::unavailable(format!("{NO_LEADER}: {why}")),
        Some(_) => Reply::unavailable(why.to_string()),
    })?;
    wait_applied(context, database, index).await.map_err(Reply::unavailable)
}

/// Waits until the replica has everything that was committed before this call.
pub(super) async fn catch_up(context: RequestContext<'_>, database: &Arc<Database>) -> Result<(), String> {
    let RequestContext { node, deadline, .. } = context;
    let until = deadline.min(Instant::now() + LEADER_TIMEOUT);
    let index = confirmed::newest(node, read_index, until.into()).await.map_err(|error| error.to_string())?;
    wait_applied(context, database, index).await?;
    // The wait also ends if the replica no longer gets the log.
    if database.is_dropped() { Err(format!("{} was dropped", database.name)) } else { Ok(()) }
}

/// Waits until readers on this node see all commits up to log index `index`.
async fn wait_applied(
    context: RequestContext<'_>,
    database: &Arc<Database>,
    index: u64,
) -> Result<(), String> {
    let RequestContext { node, deadline, .. } = context;
    let applied = async {
        if node.dispatched_index() < index {
            node.wait_dispatched(index).await;
        }
        database.wait_until_fresh().await;
    };
    let is_timed_out = tokio::time::timeout_at(deadline.into(), applied).await.is_err();
    // While the database's files are being replaced, its entries are queued elsewhere.
    if let Some(why) = database.storage.retired() {
        return Err(format!("{why}; try again"));
    }
    if let Some(why) = database.fenced() {
        return Err(format!("{} is fenced on this node: {why}", database.name));
    }
    if is_timed_out && database.is_unverified() {
        return Err(format!("{} {UNVERIFIED}", database.name));
    }
    if is_timed_out {
        return Err(format!("this node has not applied entry {index} in time"));
    }
    Ok(())
}

async fn request_index(node: &Arc<Node>, request: PeerRequest, limit: Duration) -> Result<u64, IndexError> {
    call_leader(node, request, limit).await.map_err(IndexError::Leader)
}

/// Fails a read at level `none` if this node has not heard from the leader within `freshness`.
async fn check_staleness(node: &Arc<Node>, database: &Database, options: &Options) -> Result<(), Reply> {
    let Some(freshness) = options.freshness.filter(|freshness| !freshness.is_zero()) else { return Ok(()) };
    let stale = Err(Reply::request_error(run::begin(&options.output), "stale read"));
    if node.leadership().leading().is_ok() {
        return Ok(());
    }
    if node.raft().rollback_reason().is_some()
        || node.raft().time_since_leader_or_vote().await.is_none_or(|since| since > freshness)
    {
        return stale;
    }
    let is_behind =
        || node.raft_status().committed_index.is_some_and(|committed| node.dispatched_index() < committed);
    if options.freshness_strict && (is_behind() || !database.is_idle()) {
        return stale;
    }
    Ok(())
}
