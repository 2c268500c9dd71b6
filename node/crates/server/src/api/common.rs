//! State and parameters that several routes share.
//!
//! | parameter | meaning |
//! |---|---|
//! | `db=NAME` | the database; default `main` |
//! | `at=TIME`, `from=TIME`, `to=TIME` | an entry's index, a time, or `-10m`; `to` is now by default |
//! | `tables=a,b` | only these tables |
//! | `key=42` | only the row with this primary key; given once for each of its columns |
//! | `timeout=1h` | timeout of an operation on an entire database |

use super::Params;
use super::auth::Auth;
use super::backup_set::BackupSets;
use super::refused::Refused;
use super::upload::LoadPermit;
use crate::events::EventStore;
use crate::feed::store::Feeds;
use crate::health::monitor::Evaluations;
use crate::sql::service::Service;
use axum::extract::State;
use quire_node_archive::history::changes::ChangeFilter;
use quire_node_archive::history::point_in_time::PointInTime;
use quire_node_archive::history::view::HistoricalView;
use quire_node_engine::node::Node;
use quire_node_engine::node::archived::HistoryError;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::error;

/// The maximum number of concurrent backups on a node.
const MAX_BACKUPS: usize = 8;
/// The maximum number of concurrent loads on a node.
const MAX_LOADS: usize = 4;
/// How long to wait for the archive to have a requested state or transaction.
pub(super) const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Default timeout of an operation on an entire database.
const DEFAULT_OPERATION_TIMEOUT: Duration = Duration::from_secs(60 * 60);
const MAX_OPERATION_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// The state that all handlers share.
pub(super) struct Api {
    pub(super) node: Arc<Node>,
    pub(super) sql: Arc<Service>,
    pub(super) feeds: Arc<Feeds>,
    pub(super) evaluations: Evaluations,
    pub(super) events: Arc<EventStore>,
    pub(super) auth: Option<Arc<Auth>>,
    pub(super) staging: PathBuf,
    pub(super) backup_sets: BackupSets,
    backups: Arc<Semaphore>,
    loads: Arc<Semaphore>,
}

pub(super) type ApiState = State<Arc<Api>>;

impl Api {
    pub(super) fn new(
        node: Arc<Node>,
        sql: Arc<Service>,
        feeds: Arc<Feeds>,
        evaluations: Evaluations,
        events: Arc<EventStore>,
        auth: Option<Arc<Auth>>,
    ) -> Api {
        let staging = crate::backup::load::reset_staging_dir(&node.config().data_dir).unwrap_or_else(|why| {
            // Requests that need the directory will fail with their own error.
            error!("the staging directory can't be used: {why}");
            node.config().data_dir.join("staging")
        });
        let (backups, loads) = (Arc::new(Semaphore::new(MAX_BACKUPS)), Arc::new(Semaphore::new(MAX_LOADS)));
        let backup_sets = BackupSets::default();
        Api { node, sql, feeds, evaluations, events, auth, staging, backup_sets, backups, loads }
    }

    pub(super) async fn historical_view(
        &self,
        database: &str,
        point: PointInTime,
    ) -> Result<Arc<HistoricalView>, HistoryError> {
        self.sql.views.get(&self.node, database, point, ARCHIVE_TIMEOUT).await
    }

    /// Acquires a permit for a backup, unless too many are running.
    pub(super) fn backup_permit(&self) -> Result<OwnedSemaphorePermit, Refused> {
        try_acquire(&self.backups, "backups")
    }

    /// Acquires a permit to compare two points in time. Comparisons count against the limit for backups.
    pub(super) fn compare_permit(&self) -> Result<OwnedSemaphorePermit, Refused> {
        try_acquire(&self.backups, "backups and comparisons")
    }

    /// Acquires a permit for a load, unless too many are running.
    pub(super) fn load_permit(&self) -> Result<LoadPermit, Refused> {
        Ok(LoadPermit::new(try_acquire(&self.loads, "loads")?, self.node.clone()))
    }
}

fn try_acquire(permits: &Arc<Semaphore>, what: &str) -> Result<OwnedSemaphorePermit, Refused> {
    let busy = |_| Refused::unavailable(format!("too many {what} are in progress on this node; try again"));
    permits.clone().try_acquire_owned().map_err(busy)
}

/// The tables that a request names; empty for all.
pub(super) fn tables(params: &Params) -> Vec<String> {
    params.get("tables").map(quire_node_util::list::split).unwrap_or_default()
}

/// The two points in time of a request: `from`, and `to`, which is now by default.
pub(super) fn time_range(params: &Params) -> Result<(PointInTime, PointInTime), Refused> {
    Ok((point_in_time(params, "from")?, point_in_time(params, "to")?))
}

pub(super) fn point_in_time(params: &Params, key: &str) -> Result<PointInTime, Refused> {
    let default = if key == "to" { "now" } else { "" };
    params.get(key).unwrap_or(default).parse().map_err(|why| format!("{key}: {why}").into())
}

pub(super) fn change_filter(params: &Params) -> ChangeFilter {
    ChangeFilter { tables: tables(params), key: params.all("key").map(str::to_owned).collect() }
}

pub(super) fn database_name(params: &Params) -> Result<String, Refused> {
    let name = params.get("db").unwrap_or(quire_node_util::name::MAIN);
    quire_node_util::name::check(name).map_err(|why| why.to_string())?;
    Ok(name.to_owned())
}

/// The timeout of an operation on an entire database.
pub(super) fn operation_timeout(params: &Params) -> Result<Duration, Refused> {
    Ok(params.duration("timeout")?.unwrap_or(DEFAULT_OPERATION_TIMEOUT).min(MAX_OPERATION_TIMEOUT))
}
