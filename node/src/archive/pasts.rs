//! Finds the past state for a request to this node, and waits until the archive has all of it.

use super::ArchiveError;
use super::changes::Changes;
use super::last::{before_last, is_before_creation};
use super::lineage::is_readable;
use super::locate::History;
use super::log::{add_recent, local};
use super::moment::Moment;
use super::past::Past;
use super::store::{Archive, Folder};
use crate::cluster::{PeerRequest, ask_leader, read_index};
use crate::core::lock::lock;
use crate::core::settings::EPOCH_SPAN;
use crate::node::{Node, confirmed};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Times this close to the present mean the present, in milliseconds.
const PRESENT: u64 = 100;
/// Pause between two searches for a database that isn't in the archive yet.
const RETRY: Duration = Duration::from_millis(100);
/// Larger numbers may be meant as seconds since 1970.
const SECONDS: u64 = 1_000_000_000;
/// How many states stay open for the next request.
const KEPT: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct Pasts {
    /// The archive and its URL. It is opened when a state is first asked for.
    archive: Mutex<Option<(String, Archive)>>,
    /// Recently requested states.
    recent: Mutex<VecDeque<(String, Moment, Arc<Past>)>>,
}

impl Pasts {
    /// The archive, opened on a thread of its own: a directory on a disk that doesn't answer blocks it.
    async fn archive(&self, node: &Node, patience: Duration) -> Result<Archive, ArchiveError> {
        let missing = || {
            ArchiveError::Missing(
                "this node knows no archive; start it with --archive, or use `quire config set archive URL`"
                    .into(),
            )
        };
        let url = node.archive().url().ok_or_else(missing)?;
        if let Some((_, archive)) = lock(&self.archive).as_ref().filter(|(opened, _)| *opened == url) {
            return Ok(archive.clone());
        }
        let (silent, ours) = (format!("{url} doesn't answer"), url.clone());
        let opening = timeout(patience, spawn_blocking(move || Archive::open(&ours, false)));
        let archive = opening.await.ok().and_then(Result::ok).ok_or(ArchiveError::Late(silent))??;
        lock(&self.recent).clear();
        *lock(&self.archive) = Some((url, archive.clone()));
        Ok(archive)
    }

    /// The state of a database at a moment, with everything that was committed before.
    pub(crate) async fn get(
        &self,
        node: &Arc<Node>,
        database: &str,
        moment: Moment,
        patience: Duration,
    ) -> Result<Arc<Past>, ArchiveError> {
        let folder = self.archive(node, patience).await?.of(database);
        let moment = resolve(node, moment)?;
        let known = |(name, at, _): &&(String, Moment, Arc<Past>)| name == database && *at == moment;
        if let Some((_, _, past)) = lock(&self.recent).iter().find(known) {
            return Ok(past.clone());
        }
        let deadline = Instant::now() + patience;
        await_readable(node, &folder.archive, deadline).await?;
        let needed = needed(node, moment, deadline).await?;
        let past = loop {
            match find(node, &folder, moment, needed, deadline).await {
                // The database is older than the archive, and its pages are still being uploaded.
                Err(ArchiveError::Empty(_) | ArchiveError::Late(_))
                    if Instant::now() < deadline && node.registry().id_of(database).is_some() =>
                {
                    sleep(RETRY).await;
                }
                found => {
                    let mut past = found?;
                    past.local = local(&past, node).await;
                    break past.share();
                }
            }
        };
        if moment != Moment::Newest {
            let mut recent = lock(&self.recent);
            if recent.len() >= KEPT {
                recent.pop_front();
            }
            recent.push_back((database.to_owned(), moment, past.clone()));
        }
        Ok(past)
    }

    /// The transactions of a database after a moment, up to another one; or the `last` of them, as far as the archive has so many.
    pub(crate) async fn changes(
        &self,
        node: &Arc<Node>,
        database: &str,
        (from, to): (Moment, Moment),
        last: Option<usize>,
        patience: Duration,
    ) -> Result<Changes, ArchiveError> {
        let (folder, deadline) =
            (self.archive(node, patience).await?.of(database), Instant::now() + patience);
        await_readable(node, &folder.archive, deadline).await?;
        let from = resolve(node, from)?;
        let through = through(node, &folder, to, deadline).await?;
        if let (Moment::Entry(index), None) = (from, last) {
            // A reader that continues from there into the next epoch may keep rows that the cluster has lost.
            let cluster = node.settings().cluster().borrow().clone();
            if let Some(why) = cluster.lost(index).filter(|_| through / EPOCH_SPAN > index / EPOCH_SPAN) {
                return Err(ArchiveError::Missing(why));
            }
        }
        let from = match last {
            Some(last) => Moment::Entry(Box::pin(before_last(&folder, last, through)).await?),
            None => from,
        };
        let base = match is_before_creation(&folder, from).await? {
            true => None,
            false => Some(self.get(node, database, from, patience).await?),
        };
        Changes::new(&folder, base, through).await
    }
}

/// Waits until the archive is known to have this cluster's history.
async fn await_readable(node: &Node, archive: &Archive, deadline: Instant) -> Result<(), ArchiveError> {
    while !is_readable(node, archive).await? {
        if Instant::now() >= deadline {
            return Err(ArchiveError::Late(
                "the archive has not been verified against the cluster's history yet".into(),
            ));
        }
        sleep(RETRY).await;
    }
    Ok(())
}

/// The last entry at a moment, once the archive has everything up to there.
async fn through(
    node: &Arc<Node>,
    folder: &Folder,
    to: Moment,
    deadline: Instant,
) -> Result<u64, ArchiveError> {
    let to = resolve(node, to)?;
    let needed = needed(node, to, deadline).await?;
    await_archived(node, needed, deadline).await?;
    match to {
        Moment::Time(_) => Ok(History::look_up(folder, to, true).await?.1.through),
        _ => Ok(needed),
    }
}

/// The moment as an entry or an absolute time.
fn resolve(node: &Node, moment: Moment) -> Result<Moment, ArchiveError> {
    let now = node.machine().calendar().now();
    match moment {
        // The clocks of clients and nodes may differ a little.
        Moment::Time(time) if now.abs_diff(time) <= PRESENT => Ok(Moment::Newest),
        Moment::Ago(millis) if millis <= PRESENT => Ok(Moment::Newest),
        other => other.resolve(now).map_err(ArchiveError::Missing),
    }
}

/// The last entry that a moment may need.
async fn needed(node: &Arc<Node>, moment: Moment, deadline: Instant) -> Result<u64, ArchiveError> {
    let newest = async || {
        let index = confirmed::newest(node, read_index, deadline).await;
        index.map_err(|why| ArchiveError::Node(format!("{why}; an earlier point in time can be read")))
    };
    let index = match moment {
        Moment::Entry(index) if index > node.taken() => {
            let newest = newest().await?;
            if index > newest {
                let time =
                    if index >= SECONDS { format!("; a time in seconds is @{index}") } else { String::new() };
                return Err(ArchiveError::Missing(format!(
                    "entry {index} is yet to come: the newest one is {newest}{time}"
                )));
            }
            index
        }
        Moment::Entry(index) => index,
        Moment::Time(time) => match node.machine().calendar().last_by(time) {
            Some(index) => index,
            None => newest().await?,
        },
        Moment::Newest | Moment::Ago(_) => newest().await?,
    };
    let _ = timeout_at(deadline, node.wait_taken(index)).await;
    Ok(index)
}

/// Finds the state at the needed entry: in the archive, with later transactions from this node's log.
async fn find(
    node: &Arc<Node>,
    folder: &Folder,
    moment: Moment,
    needed: u64,
    deadline: Instant,
) -> Result<Past, ArchiveError> {
    // The archive has the times of entries.
    let is_by_time = matches!(moment, Moment::Time(_));
    if !is_by_time && !node.archive().has(needed) {
        let recorded = node.archive().status().map_or(0, |status| status.recorded);
        match Past::find(folder, Moment::Entry(needed)).await {
            Ok(mut past) => {
                if add_recent(&mut past, node, recorded, needed).await? {
                    return Ok(past);
                }
            }
            // The archive may be starting again after a gap.
            Err(ArchiveError::Gap(_) | ArchiveError::Late(_)) => {}
            Err(why) => return Err(why),
        }
    }
    await_archived(node, needed, deadline).await?;
    Past::find(folder, moment).await
}

/// Asks the leader to upload everything up to an entry at once, and waits for that.
async fn await_archived(node: &Arc<Node>, index: u64, deadline: Instant) -> Result<(), ArchiveError> {
    let patience = deadline.saturating_duration_since(Instant::now());
    let told = async {
        match ask_leader(node, PeerRequest::AwaitArchive { index }, patience).await {
            Ok(_) => true,
            // An earlier version doesn't know the question, and uploads continuously.
            Err(_) => std::future::pending().await,
        }
    };
    let is_there = tokio::select! {
        is_there = node.archive().wait(index, patience) => is_there,
        is_there = told => is_there,
    };
    if is_there {
        return Ok(());
    }
    let why = node.archive().status().and_then(|status| status.error).unwrap_or_default();
    Err(ArchiveError::Missing(format!("the archive has yet to get entry {index} {why}")))
}
