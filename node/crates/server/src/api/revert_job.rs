//! The retry loop and the error responses that `/db/revert/rows` and `/db/revert/tables` share.
//!
//! A refusal is 409 with `{"error", "can_force"}`. `"code":"foreign_key"` marks refusals caused by foreign
//! keys, and `"code":"altered"` with `"table"` marks refusals that reverting that table would avoid. `"code":"group_commit"`
//! asks for a confirmation.

use super::common::{ARCHIVE_TIMEOUT, Api};
use super::refused::Refused;
use super::upload::LoadPermit;
use crate::backup::revert::{Policy, RevertError};
use crate::backup::revert_job::{RevertJob, read_key_history};
use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use quire_node_archive::history::point_in_time::PointInTime;
use quire_node_engine::db::database::Database;
use quire_node_load::Stop;
use rusqlite::Connection;
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};

impl IntoResponse for RevertError {
    fn into_response(self) -> Response {
        let mut body =
            json!({ "error": format!("nothing was changed: {self}"), "can_force": self.can_force() });
        if let Some(table) = self.altered_table() {
            (body["code"], body["table"]) = (json!("altered"), json!(table));
        } else if matches!(self, RevertError::GroupCommit(_)) {
            body["code"] = json!("group_commit");
        } else if self.is_foreign_key() {
            body["code"] = json!("foreign_key");
        }
        (StatusCode::CONFLICT, Json(body)).into_response()
    }
}

/// An undo, or a revert of tables.
pub(super) trait RevertWork: Send + Sync + 'static {
    type Report: Send + 'static;

    /// The tables that [`Self::run`] is expected to write. Called without the write lock.
    fn tables(&self, db: &mut Connection, stop: &Stop) -> Result<Vec<String>, RevertError>;

    /// Called in a write transaction.
    fn run(&self, db: &mut Connection, policy: &Policy, stop: &Stop) -> Result<Self::Report, RevertError>;
}

/// Runs a job, and reruns it whenever its checks need the history of more keys. Also returns the commit's log index.
pub(super) async fn run<W: RevertWork>(
    api: &Api,
    permit: &LoadPermit,
    database: &Arc<Database>,
    mut job: RevertJob,
    timeout: Duration,
    work: W,
) -> Result<Result<(W::Report, Option<u64>), RevertError>, Refused> {
    let (work, started) = (Arc::new(work), Instant::now());
    let remaining = || timeout.saturating_sub(started.elapsed());
    loop {
        let work = work.clone();
        let attempt = permit.write(database, remaining(), move |target, stop| {
            let result =
                job.run(target, stop, |db| work.tables(db, stop), |db, policy| work.run(db, policy, stop))?;
            Ok((result.map(|report| (report, target.last_commit())), job))
        });
        let result;
        ((result, job), _) = attempt.await?;
        let Err(RevertError::NeedsHistory(keys)) = result else { return Ok(result) };
        job.policy.history.track(keys);
        let since = job.states.iter().map(|(_, state)| state.index).min().unwrap_or_default();
        let range = (PointInTime::Entry(since), PointInTime::Newest);
        match api.sql.views.changes(&api.node, &database.name, range, None, ARCHIVE_TIMEOUT).await {
            Ok(changes) => {
                let (stop, staging) = (Stop::after(remaining()), api.staging.clone());
                let _cancel = stop.cancel_on_drop();
                let read = permit.blocking(move || {
                    read_key_history(&changes, &mut job.policy.history, &staging, &stop);
                    job
                });
                job = read.await?;
            }
            Err(error) => job.policy.history.record_gap(&error.to_string()),
        }
    }
}
