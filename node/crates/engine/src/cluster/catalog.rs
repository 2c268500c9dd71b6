//! Creates, drops and verifies the cluster's databases through log entries that the leader appends, and opens this
//! node's replicas.

use crate::cluster::{LeaderError, PeerRequest, call_leader, read_index};
use crate::db::apply::applied::Applied;
use crate::db::database::Database;
use crate::db::repair::fence::Fence;
use crate::node::{Node, confirmed};
use quire_node_core::command::DbId;
use quire_vfs::format::PageSize;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// How long an open may wait for the cluster.
const OPEN_TIMEOUT: Duration = Duration::from_secs(8);
/// How long an open waits for a repair or for new files. Both are usually quick.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A database can't be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// No database has this name.
    #[error("there is no database {0}: `quire db list` lists them, `quire db create {0}` creates it")]
    NotFound(String),
    /// The request is invalid, for example in its name or page size. A retry won't help.
    #[error("{0}")]
    Invalid(String),
    /// The cluster or this node's replica isn't available now. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// This node is still comparing its replica with the log.
    #[error("{0}")]
    Comparing(String),
}

/// Opens a database. With `create`, creates it on all nodes if it doesn't exist. Its files are complete when this
/// returns. Also finds databases that were just created through another node.
pub async fn open(
    node: &Arc<Node>,
    name: &str,
    create: bool,
    page_size: Option<PageSize>,
) -> Result<Arc<Database>, OpenError> {
    open_waiting_for_files(node, name, create, page_size, |_| None).await
}

/// Like [`open`], but also waits while `why_wait` reports that a file is missing or replaced. An app opens the database
/// by its path, so the node's own file must be at that path.
pub(crate) async fn open_waiting_for_files(
    node: &Arc<Node>,
    name: &str,
    create: bool,
    page_size: Option<PageSize>,
    why_wait: impl Fn(&Database) -> Option<String>,
) -> Result<Arc<Database>, OpenError> {
    let opened = open_when_ready(node, name, create, page_size, &why_wait).await;
    if !matches!(opened, Err(OpenError::NotFound(_))) {
        return opened;
    }
    // The entry that creates the database may not have reached this node yet.
    Box::pin(catch_up(node, name)).await?;
    open_when_ready(node, name, create, page_size, &why_wait).await
}

/// The id of the database that has this name in the cluster now.
pub async fn find(node: &Arc<Node>, name: &str) -> Result<Option<DbId>, OpenError> {
    Box::pin(catch_up(node, name)).await?;
    Ok(node.registry().id_of(name))
}

/// Waits until this node knows the current databases and settings, also across an election. False after the timeout.
pub async fn try_catch_up(node: &Arc<Node>, limit: Duration) -> bool {
    const RETRY_DELAY: Duration = Duration::from_millis(100);
    let caught_up = async {
        while Box::pin(catch_up(node, "")).await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        node.settings().refresh();
    };
    tokio::time::timeout(limit, caught_up).await.is_ok()
}

/// Waits until this node knows all databases that exist now.
async fn catch_up(node: &Arc<Node>, name: &str) -> Result<(), OpenError> {
    let caught_up = timeout_at(Instant::now() + OPEN_TIMEOUT, async {
        let newest =
            confirmed::get(node, read_index, Instant::now()).await.map_err(|error| error.to_string())?;
        node.wait_dispatched(newest.index).await;
        Ok(())
    });
    let caught_up =
        caught_up.await.unwrap_or_else(|_| Err("this node has not caught up with the log yet".to_owned()));
    caught_up.map_err(|why| {
        OpenError::Unavailable(format!("can't tell whether there is a database {name}: {why}"))
    })
}

/// Opens a database once its repair has ended and `why_wait` returns `None`.
async fn open_when_ready(
    node: &Arc<Node>,
    name: &str,
    create: bool,
    page_size: Option<PageSize>,
    why_wait: impl Fn(&Database) -> Option<String>,
) -> Result<Arc<Database>, OpenError> {
    let timed_out = |what: &str| OpenError::Unavailable(format!("{what} took too long; try again"));
    let mut deadline = Instant::now() + OPEN_TIMEOUT;
    let ready = timeout_at(deadline, node.wait_ready()).await;
    ready.map_err(|_| timed_out("replaying the log after the start"))?;
    let id = match node.registry().id_of(name) {
        Some(id) => id,
        None if !create => return Err(OpenError::NotFound(name.to_owned())),
        None => create_with_deadline(node, name, page_size.unwrap_or(PageSize::DEFAULT), deadline).await?,
    };
    let new_files_deadline = Instant::now() + REPAIR_TIMEOUT;
    let check_deadline = deadline;
    let mut repair_deadline = new_files_deadline;
    let database = loop {
        let opened = timeout_at(deadline, node.registry().open(id)).await;
        let opened = opened.map_err(|_| timed_out("opening its files"))?;
        let opened = opened.map_err(|why| OpenError::Unavailable(format!("{name}: {why}")))?;
        let database = opened.ok_or_else(|| OpenError::NotFound(name.to_owned()))?;
        let now = Instant::now();
        if let Some(why) = why_wait(&database) {
            if now >= new_files_deadline {
                return Err(OpenError::Unavailable(why));
            }
            database.storage.request_repair();
            // The new files may need a repair as well.
            (deadline, repair_deadline) = (now + OPEN_TIMEOUT, now + REPAIR_TIMEOUT);
        // Don't wait for a replay that an app blocks: that app must be able to reconnect to learn its commit's outcome.
        } else if database.has_offline_change() || database.is_unproven() && !database.is_blocked_by_app() {
            if now >= check_deadline {
                let error =
                    if database.is_compared() { OpenError::Comparing } else { OpenError::Unavailable };
                return Err(error(format!(
                    "{name} {}; try again",
                    database.unreadable().unwrap_or_default()
                )));
            }
            // A repair may follow once the replica has been checked.
            (deadline, repair_deadline) = (now + OPEN_TIMEOUT, now + REPAIR_TIMEOUT);
        } else if now >= repair_deadline
            || !database.with_health(|health| health.fence().is_some_and(Fence::is_under_repair))
        {
            break database;
        }
        drop(database);
        sleep(REPAIR_POLL_INTERVAL).await;
    };
    check_page_size(name, database.page_size, page_size)?;
    if let Some(why) = database.fenced() {
        return Err(OpenError::Unavailable(format!("{name} is fenced on this node: {why}")));
    }
    let from = database.with_applied(Applied::consistent_from);
    let mut progress = database.progress();
    let consistent = timeout_at(deadline, progress.wait_for(|at| *at >= from)).await;
    consistent
        .map_err(|_| timed_out("applying the database's missing entries"))?
        .map_err(|_| timed_out("applying the database's entries"))?;
    Ok(database)
}

/// Creates a database on all nodes, unless it exists or is being created concurrently. Returns its id and page size.
pub async fn create(
    node: &Arc<Node>,
    name: &str,
    page_size: Option<PageSize>,
) -> Result<(DbId, PageSize), OpenError> {
    let deadline = Instant::now() + OPEN_TIMEOUT;
    let id = create_with_deadline(node, name, page_size.unwrap_or(PageSize::DEFAULT), deadline).await?;
    let actual = node.registry().page_size_of(id);
    let actual = actual
        .ok_or_else(|| OpenError::Unavailable(format!("{name} was dropped right after it was created")))?;
    check_page_size(name, actual, page_size)?;
    Ok((id, actual))
}

async fn create_with_deadline(
    node: &Arc<Node>,
    name: &str,
    page_size: PageSize,
    deadline: Instant,
) -> Result<DbId, OpenError> {
    let request = PeerRequest::CreateDatabase { name: name.to_owned(), page_size: page_size.get() };
    let left = deadline.saturating_duration_since(Instant::now());
    let index = call_leader(node, request, left).await.map_err(|error| match error {
        LeaderError::Refused(_) => OpenError::Invalid(error.to_string()),
        LeaderError::Unavailable(why) => OpenError::Unavailable(format!("can't create {name}: {why}")),
    })?;
    let applied = timeout_at(deadline, node.wait_dispatched(index)).await;
    applied.map_err(|_| OpenError::Unavailable(format!("creating {name} took too long; try again")))?;
    node.registry()
        .id_of(name)
        .ok_or_else(|| OpenError::Unavailable(format!("{name} was dropped right after it was created")))
}

/// Fails if a database's page size differs from the requested one. If several nodes create it concurrently, the first
/// entry in the log sets the page size.
fn check_page_size(name: &str, actual: PageSize, wanted: Option<PageSize>) -> Result<(), OpenError> {
    match wanted.filter(|wanted| *wanted != actual) {
        Some(wanted) => {
            Err(OpenError::Invalid(format!("{name} has pages of {actual} bytes, not of {wanted}")))
        }
        None => Ok(()),
    }
}

/// Drops a database on all nodes. Returns once this node has applied the drop.
pub async fn drop_database(node: &Arc<Node>, id: DbId, timeout: Duration) -> Result<(), LeaderError> {
    request_drop(node, PeerRequest::DropDatabase { id: id.0 }, timeout).await
}

/// Like [`drop_database`], but is refused if the database has content.
pub async fn drop_if_empty(node: &Arc<Node>, id: DbId, timeout: Duration) -> Result<(), LeaderError> {
    request_drop(node, PeerRequest::DropEmptyDatabase { id: id.0 }, timeout).await
}

async fn request_drop(node: &Arc<Node>, request: PeerRequest, timeout: Duration) -> Result<(), LeaderError> {
    let deadline = Instant::now() + timeout;
    let index = call_leader(node, request, timeout).await?;
    let applied = timeout_at(deadline, node.wait_dispatched(index)).await;
    applied.map_err(|_| {
        LeaderError::Unavailable("the drop is committed, but this node has not applied it yet".into())
    })
}

/// Makes all nodes record their checksums at the same log entry, and returns that entry's index.
pub async fn verify(
    node: &Arc<Node>,
    files: bool,
    scrub: bool,
    deadline: Duration,
) -> Result<u64, LeaderError> {
    call_leader(node, PeerRequest::Verify { files, scrub }, deadline).await
}
