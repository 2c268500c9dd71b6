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
use crate::backup::revert::shadow_tables;
use crate::backup::row_budget::{RowBudget, RowUse};
use axum::extract::State;
use quire_node_archive::history::diff::{Diff, TableLookup};
use quire_node_archive::history::point_in_time::rfc3339;
use quire_node_archive::history::view::HistoricalView;
use quire_node_load::Stop;
use quire_node_util::extensions;
use serde_json::{Value, json};
use std::collections::BTreeSet;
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
    let (is_paired, filter) = (params.flag("paired"), common::change_filter(&params));
    let compared = spawn_blocking(move || {
        let (_permit, limit) = (permit, limit.min(MAX_LIMIT));
        // A paired diff accounts for the rows that it renders.
        let row_use = if is_paired { RowUse::Compare } else { RowUse::Render };
        let budget = RowBudget::new(row_use, || stop.check_cancelled());
        let failed = |why| Refused::unavailable(format!("{name} can't be compared: {why}"));
        let lookup = diff.look_up(&filter.tables, &budget).map_err(failed)?;
        let mut response = json!({});
        if is_paired {
            check_tables(&lookup, &name)?;
            let describe = |view: &HistoricalView| json!({ "index": view.index, "time": rfc3339(view.time) });
            response = json!({ "from": describe(diff.from()), "to": describe(diff.to()) });
            response["differences"] = diff.paired(&filter, limit, &budget).map_err(failed)?.into();
        } else {
            if !filter.tables.is_empty() {
                response = describe_tables(&diff, &lookup)
                    .map_err(quire_node_load::sqlite("reading the archive"))?;
            }
            response["differences"] = diff.differences(limit, &budget).map_err(failed)?.into();
        }
        Ok::<_, Refused>((response, budget.into_reservation()))
    });
    let (response, _reservation) = compared.await??;
    Ok(body(&response, params.flag("pretty")))
}

/// Fails unless each selected table has rows to pair.
fn check_tables(lookup: &TableLookup, database: &str) -> Result<(), String> {
    match lookup.without_rows.first() {
        Some(table) if lookup.virtual_tables.contains(table) => Err(format!(
            "{table} is a virtual table, so its changes are listed under its shadow tables: select no table"
        )),
        Some(table) => Err(format!("there is no table {table} in either state of {database}")),
        None => Ok(()),
    }
}

fn describe_tables(diff: &Diff, lookup: &TableLookup) -> rusqlite::Result<Value> {
    let mut shadows = BTreeSet::new();
    if !lookup.virtual_tables.is_empty() {
        for state in [diff.from(), diff.to()] {
            let connection = state.connect()?;
            // This makes SQLite ignore the objects that it can't parse. The state is read-only.
            connection.pragma_update(None, "writable_schema", true)?;
            extensions::load(&connection)?;
            shadows.extend(shadow_tables(&connection, &lookup.virtual_tables)?);
        }
    }
    let missing = lookup.without_rows.iter().filter(|table| !lookup.virtual_tables.contains(table));
    Ok(json!({ "shadow_tables": shadows, "missing_tables": Vec::from_iter(missing) }))
}
