//! Resolves a request's point in time to a historical view, and waits until the archive has the entries that the view
//! needs.

use super::lineage::is_readable;
use super::log::{add_recent, local_pages};
use crate::cluster::{PeerRequest, call_leader, read_index};
use crate::gate::historical::ViewSource;
use crate::node::archived::HistoryError;
use crate::node::{Node, confirmed};
use futures_util::future::BoxFuture;
use quire_node_archive::ArchiveError;
use quire_node_archive::history::changes::Changes;
use quire_node_archive::history::last::{index_before_last, is_before_creation, is_before_first};
use quire_node_archive::history::locate::History;
use quire_node_archive::history::point_in_time::PointInTime;
use quire_node_archive::history::view::HistoricalView;
use quire_node_archive::store::{Archive, Folder};
use quire_node_core::settings::EPOCH_SPAN;
use quire_node_util::lock::lock;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// A time this close to now means the newest state.
const NOW_TOLERANCE_MS: u64 = 100;
/// How often the archive is polled for a database that it doesn't have yet.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// An entry index above this value was probably meant as a Unix time.
const UNIX_TIME_THRESHOLD: u64 = 1_000_000_000;
/// How many views stay cached for later requests.
const MAX_CACHED_VIEWS: usize = 8;

/// Finds historical views, and caches the recent ones.
#[derive(Debug, Default)]
pub struct ViewResolver {
    /// The archive and its URL. It is opened on first use.
    archive: Mutex<Option<(String, Archive)>>,
    /// Recently requested views.
    recent: Mutex<VecDeque<(String, PointInTime, Arc<HistoricalView>)>>,
}

impl ViewSource for ViewResolver {
    fn view<'a>(
        &'a self,
        node: &'a Arc<Node>,
        database: &'a str,
        point: PointInTime,
        max_wait: Duration,
    ) -> BoxFuture<'a, Result<Arc<HistoricalView>, HistoryError>> {
        Box::pin(self.get(node, database, point, max_wait))
    }
}

impl ViewResolver {
    /// Opens the archive on a blocking thread, as a directory on a hung disk blocks.
    async fn archive(&self, node: &Node, max_wait: Duration) -> Result<Archive, HistoryError> {
        let missing = || {
            ArchiveError::Missing(
                "this node has no archive configured; start it with --archive, or use `quire config set archive URL`"
                    .into(),
            )
        };
        let url = node.archive().url().ok_or_else(missing)?;
        if let Some((_, archive)) = lock(&self.archive).as_ref().filter(|(opened, _)| *opened == url) {
            return Ok(archive.clone());
        }
        let owned_url = url.clone();
        let opening = timeout(max_wait, spawn_blocking(move || Archive::open(&owned_url, false)));
        let archive = opening
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or_else(|| HistoryError::NotResponding(url.clone()))??;
        lock(&self.recent).clear();
        *lock(&self.archive) = Some((url, archive.clone()));
        Ok(archive)
    }

    /// A view of a database at a point in time, with everything committed before it.
    pub async fn get(
        &self,
        node: &Arc<Node>,
        database: &str,
        point: PointInTime,
        max_wait: Duration,
    ) -> Result<Arc<HistoricalView>, HistoryError> {
        let folder = self.archive(node, max_wait).await?.of(database);
        let point = resolve(node, point)?;
        let is_match =
            |(name, at, _): &&(String, PointInTime, Arc<HistoricalView>)| name == database && *at == point;
        if let Some((_, _, view)) = lock(&self.recent).iter().find(is_match) {
            return Ok(view.clone());
        }
        let deadline = Instant::now() + max_wait;
        await_readable(node, &folder.archive, deadline).await?;
        let needed = last_needed_entry(node, point, deadline).await?;
        let view = loop {
            match find(node, &folder, point, needed, deadline).await {
                // The database is older than the archive, and its snapshot is still being uploaded.
                Err(HistoryError::Archive(ArchiveError::Empty(_) | ArchiveError::NotYetArchived(_)))
                    if Instant::now() < deadline && node.registry().id_of(database).is_some() =>
                {
                    sleep(POLL_INTERVAL).await;
                }
                found => {
                    let mut view = found?;
                    view.local = local_pages(&view, node).await;
                    break view.share();
                }
            }
        };
        if point != PointInTime::Newest {
            let mut recent = lock(&self.recent);
            if recent.len() >= MAX_CACHED_VIEWS {
                recent.pop_front();
            }
            recent.push_back((database.to_owned(), point, view.clone()));
        }
        Ok(view)
    }

    /// Whether a database's first transaction is known to follow a point in time; `None` if it has no archived state.
    pub async fn begins_after(
        &self,
        node: &Arc<Node>,
        database: &str,
        point: PointInTime,
        max_wait: Duration,
    ) -> Result<Option<bool>, HistoryError> {
        let folder = self.archive(node, max_wait).await?.of(database);
        let files = folder.list().await?;
        Ok(files.last_file().and(Some(is_before_first(&folder, &files, point).await?)))
    }

    /// Returns a database's transactions in `(from, to]`. If `last` is given, returns the last `last` transactions up
    /// to `to` instead.
    pub async fn changes(
        &self,
        node: &Arc<Node>,
        database: &str,
        (from, to): (PointInTime, PointInTime),
        last: Option<usize>,
        max_wait: Duration,
    ) -> Result<Changes, HistoryError> {
        let (folder, deadline) =
            (self.archive(node, max_wait).await?.of(database), Instant::now() + max_wait);
        await_readable(node, &folder.archive, deadline).await?;
        let from = resolve(node, from)?;
        let through = last_entry_at(node, &folder, to, deadline).await?;
        if let (PointInTime::Entry(index), None) = (from, last) {
            // A reader that continues from this entry into the next epoch might keep rows that the cluster has lost.
            let cluster = node.settings().cluster().borrow().clone();
            if let Some(why) =
                cluster.lost_entry_reason(index).filter(|_| through / EPOCH_SPAN > index / EPOCH_SPAN)
            {
                return Err(ArchiveError::Missing(why).into());
            }
        }
        let from = match last {
            Some(last) => PointInTime::Entry(Box::pin(index_before_last(&folder, last, through)).await?),
            None => from,
        };
        let base = match is_before_creation(&folder, from).await? {
            true => None,
            false => Some(self.get(node, database, from, max_wait).await?),
        };
        Ok(Changes::new(&folder, base, through).await?)
    }
}

/// Waits until the archive is known to have this cluster's history.
async fn await_readable(node: &Node, archive: &Archive, deadline: Instant) -> Result<(), ArchiveError> {
    while !is_readable(node, archive).await? {
        if Instant::now() >= deadline {
            return Err(ArchiveError::NotYetArchived(
                "the archive has not been verified against the cluster's history yet".into(),
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// The last entry at a point in time, once the archive has everything up to it.
async fn last_entry_at(
    node: &Arc<Node>,
    folder: &Folder,
    to: PointInTime,
    deadline: Instant,
) -> Result<u64, HistoryError> {
    let to = resolve(node, to)?;
    let needed = last_needed_entry(node, to, deadline).await?;
    await_archived(node, needed, deadline).await?;
    match to {
        PointInTime::Time(_) => Ok(History::look_up(folder, to, true).await?.1.through),
        _ => Ok(needed),
    }
}

/// Returns the present time, once that no longer stands for the newest state. Views of several databases then agree on it.
pub async fn settled_time(node: &Node) -> u64 {
    let now = node.machine().commit_clock().now();
    sleep(Duration::from_millis(2 * NOW_TOLERANCE_MS)).await;
    now
}

/// Converts a relative time to an absolute one, and a time close to now to the newest state.
fn resolve(node: &Node, point: PointInTime) -> Result<PointInTime, ArchiveError> {
    let now = node.machine().commit_clock().now();
    match point {
        // The clocks of clients and nodes may differ a little.
        PointInTime::Time(time) if now.abs_diff(time) <= NOW_TOLERANCE_MS => Ok(PointInTime::Newest),
        PointInTime::Ago(millis) if millis <= NOW_TOLERANCE_MS => Ok(PointInTime::Newest),
        other => other.resolve(now).map_err(|error| ArchiveError::Missing(error.to_string())),
    }
}

/// The last entry that a point in time may need.
async fn last_needed_entry(
    node: &Arc<Node>,
    point: PointInTime,
    deadline: Instant,
) -> Result<u64, HistoryError> {
    let newest =
        async || confirmed::newest(node, read_index, deadline).await.map_err(HistoryError::Unconfirmed);
    let index = match point {
        PointInTime::Entry(index) if index > node.dispatched_index() => {
            let newest = newest().await?;
            if index > newest {
                let time = if index >= UNIX_TIME_THRESHOLD {
                    format!("; a time in seconds is @{index}")
                } else {
                    String::new()
                };
                let why = format!("entry {index} does not exist yet: the newest one is {newest}{time}");
                return Err(ArchiveError::Missing(why).into());
            }
            index
        }
        PointInTime::Entry(index) => index,
        PointInTime::Time(time) => match node.machine().commit_clock().last_index_by(time) {
            Some(index) => index,
            None => newest().await?,
        },
        PointInTime::Newest | PointInTime::Ago(_) => newest().await?,
    };
    let _ = timeout_at(deadline, node.wait_dispatched(index)).await;
    Ok(index)
}

/// Finds the state at the needed entry: in the archive, with later transactions from this node's log.
async fn find(
    node: &Arc<Node>,
    folder: &Folder,
    point: PointInTime,
    needed: u64,
    deadline: Instant,
) -> Result<HistoricalView, HistoryError> {
    // Only the archive has the times of entries.
    let is_by_time = matches!(point, PointInTime::Time(_));
    if !is_by_time && !node.archive().has(needed) {
        let recorded = node.archive().status().map_or(0, |status| status.recorded);
        match HistoricalView::find(folder, PointInTime::Entry(needed)).await {
            Ok(mut view) => {
                if add_recent(&mut view, node, recorded, needed).await? {
                    return Ok(view);
                }
            }
            // The archive may be starting again after a gap.
            Err(ArchiveError::Gap(_) | ArchiveError::NotYetArchived(_)) => {}
            Err(why) => return Err(why.into()),
        }
    }
    await_archived(node, needed, deadline).await?;
    Ok(HistoricalView::find(folder, point).await?)
}

/// Asks the leader to upload everything up to an entry at once, and waits for that.
pub async fn await_archived(node: &Arc<Node>, index: u64, deadline: Instant) -> Result<(), ArchiveError> {
    let max_wait = deadline.saturating_duration_since(Instant::now());
    let confirmed_by_leader = async {
        match call_leader(node, PeerRequest::AwaitArchive { index }, max_wait).await {
            Ok(_) => true,
            // The leader uploads without the request too, only later.
            Err(_) => std::future::pending().await,
        }
    };
    let is_archived = tokio::select! {
        is_archived = node.archive().wait(index, max_wait) => is_archived,
        is_archived = confirmed_by_leader => is_archived,
    };
    if is_archived {
        return Ok(());
    }
    let why = node.archive().status().and_then(|status| status.error);
    let why = why.map(|why| format!(": {why}")).unwrap_or_default();
    Err(ArchiveError::Missing(format!("the archive does not have entry {index} yet{why}")))
}
