//! `POST /db/revert`: a past state becomes the content of a database, in one new transaction. So the archive
//! keeps the states in between, and the change can be reverted, too.
//!
//! `to=NAME` makes this new database of the state, and leaves the other one as it is.
//!
//! The answer is `{"database", "pages", "index", "at": {"index", "time"}}`.
//!
//! `POST /db/revert/tables` reverts only the tables in `tables=a,b`; `force` permits broken foreign keys. The
//! answer also has `tables`: `[{"table", "rows", "before"}]`. It is a route of its own, as older nodes would
//! ignore the parameter and revert everything.

use super::common::{self, ApiState};
use super::refused::{HttpResult, Refused};
use super::{Params, body};
use crate::archive::moment::rfc3339;
use crate::backup::load;
use crate::backup::tables::{self, Reverted};
use crate::cluster::catalog;
use axum::extract::State;
use axum::http::StatusCode;
use serde_json::json;
use tracing::info;

/// Reverts a database, or makes another one from a past state.
pub(super) async fn revert(api: ApiState, params: Params) -> HttpResult {
    Box::pin(put_back(api, &params, Vec::new())).await
}

pub(super) async fn revert_tables(api: ApiState, params: Params) -> HttpResult {
    let tables = common::tables(&params);
    if tables.is_empty() || params.get("to").is_some() {
        return Err("tables=a,b says what is put back, in the same database".into());
    }
    Box::pin(put_back(api, &params, tables)).await
}

async fn put_back(State(api): ApiState, params: &Params, tables: Vec<String>) -> HttpResult {
    let name = common::database_name(params)?;
    let moment = common::moment(params, "at")?;
    let (patience, force) = (common::patience(params)?, params.flag("force"));
    let target = params.get("to").unwrap_or(&name).to_owned();
    crate::core::name::check(&target).map_err(|why| why.to_string())?;
    let place = api.place_to_load()?;
    let past = api.past(&name, moment).await?;
    let database = catalog::open(&api.node, &target, tables.is_empty(), Some(past.page_size())).await?;
    if target != name && database.pages() > 1 {
        return Err(Refused(StatusCode::CONFLICT, format!("{target} exists and is not empty")));
    }
    if tables.is_empty() && database.page_size != past.page_size() {
        return Err(Refused::from(format!(
            "{name} had pages of {} bytes then, and has pages of {} bytes now: make another database of that state with to=",
            past.page_size().get(),
            database.page_size.get()
        )));
    }
    let from = past.clone();
    let revert = move |at: &_, stop: &_| {
        if !tables.is_empty() {
            return tables::revert(&from, &tables, force, at, stop);
        }
        let from = from.connect().map_err(load::sqlite("opening the past state"))?;
        load::copy(&from, at.connect()?, stop).map(|()| Vec::new())
    };
    let (reverted, status) = place.write(&database, patience, revert).await?;
    info!(database = target, index = status.index, of = name, at = past.index, "a past state is back");
    let at = json!({ "index": past.index, "time": rfc3339(past.time) });
    let mut answer = json!({ "database": target, "pages": status.pages, "index": status.index, "at": at });
    if !reverted.is_empty() {
        let table =
            |table: &Reverted| json!({ "table": table.name, "rows": table.rows, "before": table.before });
        answer["tables"] = reverted.iter().map(table).collect();
    }
    Ok(body(&answer, params.flag("pretty")))
}
