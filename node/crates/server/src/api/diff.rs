//! `GET /db/diff`: what differs between two points in time of a database, from the archive.
//!
//! `limit=1000` limits the rows per table; one extra row signals that there are more. `paired` returns each
//! changed row once, with its values before and after ([`Diff::paired`]). `tables` and `key` select rows only with
//! `paired`. Without it, the response names the `shadow_tables` of the virtual tables among `tables`, and the
//! `missing_tables` that neither state has.
//!
//! The response is `{"differences": [{"table": NAME, "rows": [["-", VALUE…], ["+", VALUE…]]}, {KIND: NAME,
//! "was": SQL, "is": SQL}]}`: rows with their values as SQL writes them, and each table, index, view and
//! trigger whose SQL differs. With `paired`, it also has the points in time, `"from": {"index", "time"}` and
//! `"to"`.

use super::common::{self, ApiState};
use super::refused::{HttpResult, Refused};
use super::{Params, body};
use crate::backup::load;
use crate::backup::revert::shadow_tables;
use crate::backup::stop::{RowBudget, RowUse, Stop};
use axum::extract::State;
use quire_node_archive::history::diff::Diff;
use quire_node_archive::history::point_in_time::rfc3339;
use quire_node_archive::history::view::HistoricalView;
use quire_node_util::extensions;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::task::spawn_blocking;

/// The default and the maximum limit for the rows returned per table.
const DEFAULT_LIMIT: usize = 1000;
const MAX_LIMIT: usize = 1_000_000;

pub(super) async fn diff(State(api): ApiState, params: Params) -> HttpResult {
    let name = common::database_name(&params)?;
    let (from, to) = common::time_range(&params)?;
    let limit = match params.get("limit") {
        None => DEFAULT_LIMIT,
        Some(text) => text.parse().map_err(|_| format!("limit={text}: give a non-negative integer"))?,
    };
    let timeout = common::operation_timeout(&params)?;
    let permit = api.compare_permit()?;
    let diff =
        Diff::new(api.historical_view(&name, from).await?, api.historical_view(&name, to).await?).await?;
    let stop = Stop::after(timeout);
    let _cancel = stop.cancel_on_drop();
    let filter = params.flag("paired").then(|| common::change_filter(&params));
    let (mut response, selected) = (json!({}), common::change_filter(&params).tables);
    if filter.is_some() {
        let describe = |view: &HistoricalView| json!({ "index": view.index, "time": rfc3339(view.time) });
        response = json!({ "from": describe(diff.from()), "to": describe(diff.to()) });
    } else if !selected.is_empty() {
        let states = [diff.from().clone(), diff.to().clone()];
        let found = spawn_blocking(move || describe_tables(&states, &selected)).await?;
        response = found.map_err(load::sqlite("reading the archive"))?;
    }
    let compared = spawn_blocking(move || {
        let (_permit, limit) = (permit, limit.min(MAX_LIMIT));
        // A paired diff accounts for the rows that it renders.
        let row_use = if filter.is_some() { RowUse::Compare } else { RowUse::Render };
        let budget = RowBudget::new(row_use, || stop.check_cancelled());
        let failed = |why| Refused::unavailable(format!("{name} can't be compared: {why}"));
        let differences = match filter {
            None => diff.differences(limit, &budget),
            Some(filter) => {
                if let Some(table) = diff.missing_table(&filter.tables, &budget).map_err(failed)? {
                    let why = format!("there is no table {table} in either state of {name}");
                    return Err(format!("{why}, or it is a virtual table").into());
                }
                diff.paired(&filter, limit, &budget)
            }
        };
        Ok::<_, Refused>((differences.map_err(failed)?, budget.into_reservation()))
    });
    let (differences, _reservation) = compared.await??;
    response["differences"] = differences.into();
    Ok(body(&response, params.flag("pretty")))
}

fn describe_tables(states: &[Arc<HistoricalView>], tables: &[String]) -> rusqlite::Result<Value> {
    let (mut shadows, mut missing) = (BTreeSet::new(), BTreeSet::from_iter(tables));
    for state in states {
        let connection = state.connect()?;
        extensions::load(&connection)?;
        shadows.extend(shadow_tables(&connection, tables)?);
        let mut select = connection
            .prepare("SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = ? COLLATE NOCASE")?;
        for table in tables {
            if select.exists([table])? {
                missing.remove(table);
            }
        }
    }
    Ok(json!({ "shadow_tables": shadows, "missing_tables": missing }))
}
