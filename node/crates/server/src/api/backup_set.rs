//! Backups with the same `set=ID` show the apps that have files at one log index.
//!
//! The first request takes a view of each of their databases, and each request consumes its own. Views keep the WALs from
//! being checkpointed, so a set ends soon after its last request. `x-quire-set` names the set on this node; it changes if
//! the client has come too late, or has reached another node.

use super::common::Api;
use super::refused::Refused;
use quire_node_archive::history::plan::belongs_to;
use quire_node_engine::cluster::catalog;
use quire_node_engine::db::database::view::View;
use quire_node_engine::uploader::resolver::settled_time;
use quire_node_util::lock::lock;
use quire_node_util::name::FILES_SUFFIX;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_blocking;

/// How long a set waits for its next request. The client may be converting an app's files.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Each view keeps its database open, and briefly needs a thread.
const MAX_VIEWS: usize = 200;

/// The sets that are in use, by their clients' ids.
pub(super) type BackupSets = Mutex<HashMap<u64, Weak<BackupSet>>>;

/// Views by database. Together they count as one running backup.
type Views = HashMap<String, (View, Arc<OwnedSemaphorePermit>)>;

pub(super) struct BackupSet {
    /// When it began, in milliseconds since 1970. Relative times count from then.
    pub(super) time: u64,
    /// Or why there are none. The backups are then taken one by one, which is better than none.
    views: Result<Mutex<Views>, String>,
}

impl BackupSet {
    /// Finds a set, or begins it. Historical states need no views.
    pub(super) async fn get(api: &Api, id: u64, is_historical: bool, allows_stale: bool) -> Arc<BackupSet> {
        if let Some(set) = lock(&api.backup_sets).get(&id).and_then(Weak::upgrade) {
            return set;
        }
        let (time, views) = match is_historical {
            true => (settled_time(&api.node).await, Ok(Views::new())),
            false => (api.node.machine().commit_clock().now(), take_views(api, allows_stale).await),
        };
        let set = Arc::new(BackupSet { time, views: views.map(Mutex::new).map_err(|Refused(_, why)| why) });
        let mut sets = lock(&api.backup_sets);
        sets.retain(|_, set| set.strong_count() > 0);
        sets.insert(id, Arc::downgrade(&set));
        set
    }

    /// Removes a database's view. For an app's files, fails if the set has no views.
    pub(super) fn take(&self, name: &str) -> Result<Option<View>, &str> {
        match &self.views {
            Ok(views) => Ok(lock(views).remove(name).map(|(view, _)| view)),
            Err(why) if name.ends_with(FILES_SUFFIX) => Err(why),
            Err(_) => Ok(None),
        }
    }

    /// Keeps the set for the client's next request.
    pub(super) fn keep_alive(self: Arc<Self>) {
        tokio::spawn(async move {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            spawn_blocking(move || drop(self));
        });
    }
}

async fn take_views(api: &Api, allows_stale: bool) -> Result<Views, Refused> {
    let node = api.node.clone();
    if !allows_stale && !catalog::try_catch_up(&node, CATCH_UP_TIMEOUT).await {
        return Err("there is no leader, or this node lags".into());
    }
    let mut apps = node.app_records();
    apps.retain(|app, _| node.registry().id_of(&format!("{app}{FILES_SUFFIX}")).is_some());
    let mut names = Vec::from_iter(node.registry().statuses().into_iter().map(|database| database.name));
    names.retain(|name| apps.iter().any(|(app, record)| belongs_to(name, app, record)));
    if names.len() > MAX_VIEWS {
        return Err(format!(
            "the apps have over {MAX_VIEWS} databases; back up from the archive with --at now"
        )
        .into());
    }
    let (permit, mut databases) = (Arc::new(api.backup_permit()?), Vec::new());
    for name in &names {
        databases.push(catalog::open(&node, name, false, None).await?);
    }
    let views =
        spawn_blocking(move || View::take_all(&databases, |pause| node.machine().between_entries(pause)));
    let views = views.await?.map_err(|why| why.to_string())?.ok_or("the databases are busy; try again")?;
    Ok(names.into_iter().zip(views.into_iter().map(|view| (view, permit.clone()))).collect())
}
