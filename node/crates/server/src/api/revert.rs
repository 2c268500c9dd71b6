//! `POST /db/revert`: restores a database to a historical state, in one new transaction. The archive keeps
//! the intermediate states, so the revert can itself be reverted.
//!
//! `to=NAME` creates a new database from the state, and leaves the original unchanged.
//!
//! The response is `{"database", "pages", "index", "commit", "at": {"index", "time"}}`.
//!
//! `POST /db/revert/tables` reverts only the tables in `tables=a,b`; `force` overrides the refusals that have
//! `can_force`. The response also has `tables`, as `[{"table", "rows", "before"}]`, and `notes`.
//!
//! `POST /db/revert/tables/preview` gives the same response and changes nothing. It is a separate route too, as older
//! nodes would ignore a `preview` parameter.

use super::common::{self, ApiState};
use super::refused::{HttpResult, Refused};
use super::revert_job::RevertWork;
use super::{Params, body, revert_job};
use crate::backup::revert::{self, EARLIER, Policy, RevertError, RevertReport, Reverted};
use crate::backup::revert_job::RevertJob;
use axum::extract::State;
use axum::response::IntoResponse as _;
use quire_node_archive::history::point_in_time::rfc3339;
use quire_node_archive::history::view::HistoricalView;
use quire_node_engine::cluster::catalog;
use quire_node_engine::db::database::Database;
use quire_node_engine::gate::own::WriteTarget;
use quire_node_load::{Overwrite, Stop};
use rusqlite::Connection;
use serde_json::{Value, json};
use std::sync::Arc;
use tracing::info;

/// Reverts a database, or creates a new database from a historical state.
pub(super) async fn revert(State(api): ApiState, params: Params) -> HttpResult {
    let name = common::database_name(&params)?;
    let (at, timeout) = (common::point_in_time(&params, "at")?, common::operation_timeout(&params)?);
    if params.flag("preview") || params.get("tables").is_some() {
        return Err("this route reverts the entire database at once; use /db/diff for a preview, or /db/revert/tables".into());
    }
    let target = params.get("to").unwrap_or(&name).to_owned();
    quire_node_util::name::check(&target).map_err(|why| why.to_string())?;
    let permit = api.load_permit()?;
    let view = Box::pin(api.historical_view(&name, at)).await?;
    let database = catalog::open(&api.node, &target, true, Some(view.page_size())).await?;
    let overwrite = if target == name { Overwrite::Anything } else { Overwrite::IfEmpty };
    if database.page_size != view.page_size() {
        return Err(Refused::from(format!(
            "{name} had pages of {} bytes then, and has pages of {} bytes now: \
             restore that state as a new database with to=NAME",
            view.page_size().get(),
            database.page_size.get()
        )));
    }
    let source = view.clone();
    let revert = move |target: &WriteTarget, stop: &_| {
        let source = source.connect().map_err(quire_node_load::sqlite("opening the historical state"))?;
        quire_node_load::copy(&source, target.connect()?, overwrite, stop).map(|()| target.last_commit())
    };
    let (commit, status) = permit.write(&database, timeout, revert).await?;
    info!(database = target, index = status.index, of = name, at = view.index, "restored a historical state");
    Ok(body(&response(&database, &view, commit), params.flag("pretty")))
}

pub(super) async fn revert_tables(api: ApiState, params: Params) -> HttpResult {
    let is_preview = params.flag("preview");
    Box::pin(run_tables(api, &params, is_preview)).await
}

pub(super) async fn preview_tables(api: ApiState, params: Params) -> HttpResult {
    Box::pin(run_tables(api, &params, true)).await
}

async fn run_tables(State(api): ApiState, params: &Params, is_preview: bool) -> HttpResult {
    let tables = common::tables(params);
    if tables.is_empty() {
        return Err("tables=a,b is missing: name the tables to revert".into());
    }
    if params.get("to").is_some() {
        return Err("to=NAME is not supported here: tables can only be reverted in their own database".into());
    }
    let name = common::database_name(params)?;
    let (at, timeout) = (common::point_in_time(params, "at")?, common::operation_timeout(params)?);
    let permit = api.load_permit()?;
    let view = api.historical_view(&name, at).await?;
    let database = catalog::open(&api.node, &name, false, None).await?;
    let policy = Policy { force: params.flag("force"), ..Policy::default() };
    let job = RevertJob { states: vec![(EARLIER, view.clone())], sources: &[EARLIER], policy, is_preview };
    let reverted = revert_job::run(&api, &permit, &database, job, timeout, TableRevert(tables));
    let (report, commit) = match reverted.await? {
        Ok(report) => report,
        Err(refusal) => return Ok(refusal.into_response()),
    };
    if !is_preview {
        info!(database = name, index = database.status().index, at = view.index, "reverted tables");
    }
    let table = |table: &Reverted| json!({ "table": table.name, "rows": table.rows, "before": table.before });
    let mut response = response(&database, &view, commit);
    (response["tables"], response["notes"]) =
        (report.tables.iter().map(table).collect(), json!(report.notes));
    Ok(body(&response, params.flag("pretty")))
}

/// A revert of the tables with these names.
struct TableRevert(Vec<String>);

impl RevertWork for TableRevert {
    type Report = RevertReport<Reverted>;

    fn tables(&self, _: &mut Connection, _: &Stop) -> Result<Vec<String>, RevertError> {
        Ok(self.0.clone())
    }

    fn run(&self, db: &mut Connection, policy: &Policy, _: &Stop) -> Result<Self::Report, RevertError> {
        revert::revert_tables(db, &self.0, policy)
    }
}

fn response(database: &Arc<Database>, view: &HistoricalView, commit: Option<u64>) -> Value {
    let (status, at) = (database.status(), json!({ "index": view.index, "time": rfc3339(view.time) }));
    json!({ "database": database.name, "pages": status.pages, "index": commit.unwrap_or(status.index), "commit": commit, "at": at })
}
