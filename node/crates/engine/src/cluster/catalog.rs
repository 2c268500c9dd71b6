//! Creates, drops and verifies the cluster's databases, by log entries that the leader appends. This node then
//! opens its replica.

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
    /// The request is invalid, for example in its name or page size. A retry fails, too.
    #[error("{0}")]
    Invalid(String),
    /// The cluster or this node's replica isn't available now. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// Opens a database. With `create`, creates it on all nodes if it doesn't exist. Its files are complete when
/// this returns. It also finds databases that were just created through another node.
pub async fn open(
    node: &Arc<Node>,
    name: &str,
    create: bool,
    page_size: Option<PageSize>,
) -> Result<Arc<Database>, OpenError> {
    open_unless(node, name, create, page_size, |_| None).await
}

/// As [`open`], once `displaced` has no objection to the files: an app opens the file by its name, so the node's own
/// file must be at that path.
pub(crate) async fn open_unless(
    node: &Arc<Node>,
    name: &str,
    create: bool,
    page_size: Option<PageSize>,
    displaced: impl Fn(&Database) -> Option<String>,
) -> Result<Arc<Database>, OpenError> {
    let opened = open_when(node, name, create, page_size, &displaced).await;
    if !matches!(opened, Err(OpenError::NotFound(_))) {
        return opened;
    }
    // The entry that creates it may be on its way.
    Box::pin(catch_up(node, name)).await?;
    open_when(node, name, create, page_size, &displaced).await
}

/// The id of the database that has this name in the cluster now.
pub async fn find(node: &Arc<Node>, name: &str) -> Result<Option<DbId>, OpenError> {
    Box::pin(catch_up(node, name)).await?;
    Ok(node.registry().id_of(name))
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

/// Opens a database once its repair has ended and `displaced` has no objection to its files.
async fn open_when(
    node: &Arc<Node>,
    name: &str,
    create: bool,
    page_size: Option<PageSize>,
    displaced: impl Fn(&Database) -> Option<String>,
) -> Result<Arc<Database>, OpenError> {
    let late = |what: &str| OpenError::Unavailable(format!("{what} took too long; try again"));
    let mut deadline = Instant::now() + OPEN_TIMEOUT;
    let ready = timeout_at(deadline, node.wait_ready()).await;
    ready.map_err(|_| late("replaying the log after the start"))?;
    let id = match node.registry().id_of(name) {
        Some(id) => id,
        None if !create => return Err(OpenError::NotFound(name.to_owned())),
        None => create_by(node, name, page_size.unwrap_or(PageSize::DEFAULT), deadline).await?,
    };
    let new_files = Instant::now() + REPAIR_TIMEOUT;
    let checked = deadline;
    let mut repaired = new_files;
    let database = loop {
        let opened = timeout_at(deadline, node.registry().open(id)).await;
        let opened = opened.map_err(|_| late("opening its files"))?;
        let opened = opened.map_err(|why| OpenError::Unavailable(format!("{name}: {why}")))?;
        let database = opened.ok_or_else(|| OpenError::NotFound(name.to_owned()))?;
        let now = Instant::now();
        if let Some(why) = displaced(&database) {
            if now >= new_files {
                return Err(OpenError::Unavailable(why));
            }
            database.storage.request_repair();
            // The new files may need a repair as well.
            (deadline, repaired) = (now + OPEN_TIMEOUT, now + REPAIR_TIMEOUT);
        // An app that holds up the replay has to reconnect to learn the outcome of its commit.
        } else if database.has_offline_change() || database.is_unproven() && !database.is_blocked_by_app() {
            if now >= checked {
                let why = database.unreadable().unwrap_or_default();
                return Err(OpenError::Unavailable(format!("{name} {why}; try again")));
            }
            // A repair may begin after that.
            (deadline, repaired) = (now + OPEN_TIMEOUT, now + REPAIR_TIMEOUT);
        } else if now >= repaired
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
    consistent.map_err(|_| late("applying what the database lacks"))?.map_err(|_| late("applying"))?;
    Ok(database)
}

/// Creates a database on all nodes, or finds one that is just being created. Returns its id and page size.
pub async fn create(
    node: &Arc<Node>,
    name: &str,
    page_size: Option<PageSize>,
) -> Result<(DbId, PageSize), OpenError> {
    let deadline = Instant::now() + OPEN_TIMEOUT;
    let id = create_by(node, name, page_size.unwrap_or(PageSize::DEFAULT), deadline).await?;
    let has = node.registry().page_size_of(id);
    let has = has.ok_or_else(|| OpenError::Unavailable(format!("{name} was dropped again")))?;
    check_page_size(name, has, page_size)?;
    Ok((id, has))
}

async fn create_by(
    node: &Arc<Node>,
    name: &str,
    page_size: PageSize,
    deadline: Instant,
) -> Result<DbId, OpenError> {
    let request = PeerRequest::CreateDatabase { name: name.to_owned(), page_size: page_size.get() };
    let left = deadline.saturating_duration_since(Instant::now());
    let index = call_leader(node, request, left).await.map_err(|error| match error {
        LeaderError::Refused(why) => OpenError::Invalid(why),
        LeaderError::Unavailable(why) => OpenError::Unavailable(format!("can't create {name}: {why}")),
    })?;
    let applied = timeout_at(deadline, node.wait_dispatched(index)).await;
    applied.map_err(|_| OpenError::Unavailable(format!("creating {name} took too long; try again")))?;
    node.registry().id_of(name).ok_or_else(|| OpenError::Unavailable(format!("{name} was dropped again")))
}

/// Fails if a database has another page size than requested. Of several creations at the same time, the first
/// in the log counts.
fn check_page_size(name: &str, has: PageSize, wanted: Option<PageSize>) -> Result<(), OpenError> {
    match wanted.filter(|wanted| *wanted != has) {
        Some(wanted) => Err(OpenError::Invalid(format!("{name} has pages of {has} bytes, not of {wanted}"))),
        None => Ok(()),
    }
}

/// Drops a database on all nodes; on this one before this returns.
pub async fn drop_database(node: &Arc<Node>, id: DbId, timeout: Duration) -> Result<(), LeaderError> {
    let deadline = Instant::now() + timeout;
    let index = call_leader(node, PeerRequest::DropDatabase { id: id.0 }, timeout).await?;
    let applied = timeout_at(deadline, node.wait_dispatched(index)).await;
    applied.map_err(|_| {
        LeaderError::Unavailable("the drop is committed, but this node has not applied it yet".into())
    })
}

/// Has all nodes record their checksums at one entry, and returns its index.
pub async fn verify(
    node: &Arc<Node>,
    files: bool,
    scrub: bool,
    deadline: Duration,
) -> Result<u64, LeaderError> {
    call_leader(node, PeerRequest::Verify { files, scrub }, deadline).await
}
