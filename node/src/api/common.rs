//! What the routes have in common: the node, and parameters that mean the same in several of them.
//!
//! | parameter | meaning |
//! |---|---|
//! | `db=NAME` | the database; default `main` |
//! | `at=MOMENT`, `from=MOMENT`, `to=MOMENT` | an entry's index, a time, or `-10m`; `to` is now by default |
//! | `tables=a,b` | only these tables |
//! | `key=42` | only the row with this primary key; given once for each of its columns |
//! | `timeout=1h` | how long work on a whole database may take |

use super::Params;
use super::auth::Auth;
use super::refused::Refused;
use super::upload::LoadPermit;
use crate::archive::ArchiveError;
use crate::archive::history::changes::ChangeFilter;
use crate::archive::history::point_in_time::PointInTime;
use crate::archive::history::view::HistoricalView;
use crate::feed::keep::Feeds;
use crate::node::Node;
use crate::sql::service::Service;
use axum::extract::State;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::error;

/// Backups that a node sends at once.
const MAX_BACKUPS: usize = 8;
/// Loads that it handles at once.
const MAX_LOADS: usize = 4;
/// How long the archive may take to have past states or transactions.
pub(super) const ARCHIVE: Duration = Duration::from_secs(30);
/// How long work on a whole database may take, if the client says nothing else, and at most.
const PATIENCE: (Duration, Duration) = (Duration::from_secs(60 * 60), Duration::from_secs(24 * 60 * 60));

/// The node, and what requests may use of it.
pub(super) struct Api {
    pub(super) node: Arc<Node>,
    pub(super) sql: Arc<Service>,
    pub(super) feeds: Arc<Feeds>,
    pub(super) auth: Option<Arc<Auth>>,
    pub(super) staging: PathBuf,
    backups: Arc<Semaphore>,
    loads: Arc<Semaphore>,
}

pub(super) type ApiState = State<Arc<Api>>;

impl Api {
    pub(super) fn new(node: Arc<Node>, sql: Arc<Service>, feeds: Arc<Feeds>, auth: Option<Arc<Auth>>) -> Api {
        let staging = crate::backup::load::staging(&node.config().data_dir).unwrap_or_else(|why| {
            // The requests that need it return the error again.
            error!("the staging directory can't be used: {why}");
            node.config().data_dir.join("staging")
        });
        let (backups, loads) = (Arc::new(Semaphore::new(MAX_BACKUPS)), Arc::new(Semaphore::new(MAX_LOADS)));
        Api { node, sql, feeds, auth, staging, backups, loads }
    }

    pub(super) async fn past(
        &self,
        database: &str,
        moment: PointInTime,
    ) -> Result<Arc<HistoricalView>, ArchiveError> {
        self.sql.pasts.get(&self.node, database, moment, ARCHIVE).await
    }

    /// Permits a backup, unless too many are running.
    pub(super) fn place_to_back_up(&self) -> Result<OwnedSemaphorePermit, Refused> {
        place(&self.backups, "backups")
    }

    /// Permits a comparison of two moments, which counts as a backup.
    pub(super) fn place_to_compare(&self) -> Result<OwnedSemaphorePermit, Refused> {
        place(&self.backups, "backups and comparisons")
    }

    /// Permits a load, unless too many are running.
    pub(super) fn place_to_load(&self) -> Result<LoadPermit, Refused> {
        Ok(LoadPermit::new(place(&self.loads, "loads")?, self.node.clone()))
    }
}

fn place(of: &Arc<Semaphore>, what: &str) -> Result<OwnedSemaphorePermit, Refused> {
    let busy = |_| Refused::unavailable(format!("too many {what} are under way on this node; try again"));
    of.clone().try_acquire_owned().map_err(busy)
}

/// The tables that a request names; empty for all.
pub(super) fn tables(params: &Params) -> Vec<String> {
    params.get("tables").into_iter().flat_map(|text| text.split(',')).map(str::to_owned).collect()
}

/// The two moments of a request: `from`, and `to`, which is now by default.
pub(super) fn moments(params: &Params) -> Result<(PointInTime, PointInTime), String> {
    Ok((moment(params, "from")?, moment(params, "to")?))
}

pub(super) fn moment(params: &Params, key: &str) -> Result<PointInTime, String> {
    let default = if key == "to" { "now" } else { "" };
    params.get(key).unwrap_or(default).parse().map_err(|why| format!("{key}: {why}"))
}

pub(super) fn wanted(params: &Params) -> ChangeFilter {
    ChangeFilter { tables: tables(params), key: params.all("key").map(str::to_owned).collect() }
}

pub(super) fn database_name(params: &Params) -> Result<String, String> {
    let name = params.get("db").unwrap_or("main");
    crate::core::name::check(name).map_err(|why| why.to_string())?;
    Ok(name.to_owned())
}

/// How long work on a whole database may take.
pub(super) fn patience(params: &Params) -> Result<Duration, String> {
    Ok(params.duration("timeout")?.unwrap_or(PATIENCE.0).min(PATIENCE.1))
}
