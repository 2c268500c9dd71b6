//! `POST /db/load/rows`: inserts the rows of a text file, such as CSV, into a table, all or none. The body is
//! the file, of any size.
//!
//! `encoding`, `separator`, `skip`, `header` and `commas` are the flags of `quire db import`; those not given
//! are detected. `preview` changes nothing, and reports what would be done. `replace` deletes the table's
//! existing rows.
//!
//! The response is `{"database", "index", "table", "new", "rows", "columns": [{"name", "type", "commas"}],
//! "doubts"}`.

use super::common::{self, ApiState};
use super::refused::{HttpResult, Refused};
use super::{Params, body, upload};
use crate::backup::import::{self, Commas, ImportColumn, ImportJob, ImportOptions};
use crate::backup::load::UploadKind;
use axum::extract::{Request, State};
use quire_node_engine::cluster::catalog;
use quire_node_engine::node::leader;
use serde_json::{Value, json};
use tracing::info;

pub(super) async fn import(State(api): ApiState, params: Params, request: Request) -> HttpResult {
    let name = common::database_name(&params)?;
    let node = &api.node;
    let is_preview = params.flag("preview");
    // Without a leader, reject the request before the client sends the body.
    if !is_preview && leader::is_election_overdue(node) {
        return Err(Refused::unavailable("leader not found"));
    }
    let job = ImportJob { options: options(&params)?, is_preview, foreign_keys: node.config().foreign_keys };
    let timeout = common::operation_timeout(&params)?;
    let permit = api.load_permit()?;
    let database = catalog::open(node, &name, false, None).await?;
    let staged = upload::receive(&api, &permit, params.duration("idle")?, request).await?;
    if matches!(staged.kind(), Ok(UploadKind::File)) {
        return Err("this is a SQLite database, not a text file with rows: POST it to /db/load".into());
    }
    let table = job.options.table.clone();
    let import = move |at: &_, stop: &_| import::import(&staged, &job, at, stop);
    let (done, status) = permit.write(&database, timeout, import).await?;
    let index = status.index;
    if !is_preview {
        info!(database = name, table, rows = done.rows, index, "imported");
    }
    let columns: Vec<Value> = done.columns.iter().map(column).collect();
    let response = json!({ "database": name, "index": index, "table": table, "new": done.is_new, "rows": done.rows,
        "columns": columns, "doubts": done.warnings });
    Ok(body(&response, params.flag("pretty")))
}

fn column(column: &ImportColumn) -> Value {
    let commas = column.commas.map(|commas| match commas {
        Commas::Decimal => "decimal",
        Commas::Thousands => "thousands",
    });
    json!({ "name": column.name, "type": column.kind, "commas": commas })
}

fn options(params: &Params) -> Result<ImportOptions, Refused> {
    let invalid =
        |key: &str, value: &str, choices: &str| Err(format!("{key}={value:?}; it can be {choices}").into());
    Ok(ImportOptions {
        table: params
            .get("table")
            .filter(|table| !table.is_empty())
            .ok_or("table=NAME is missing: name the table for the rows")?
            .to_owned(),
        separator: params.get("separator").map(import::separator).transpose()?,
        has_header: match params.get("header") {
            None => None,
            Some("yes") => Some(true),
            Some("no") => Some(false),
            Some(other) => return invalid("header", other, "yes or no"),
        },
        skip: params
            .get("skip")
            .map_or(Ok(0), |rows| rows.parse().map_err(|_| format!("skip={rows:?} is not a number")))?,
        encoding: params.get("encoding").map(import::encoding).transpose()?,
        commas: match params.get("commas") {
            None => None,
            Some("decimal") => Some(Commas::Decimal),
            Some("thousands") => Some(Commas::Thousands),
            Some(other) => return invalid("commas", other, "decimal or thousands"),
        },
        does_replace: params.flag("replace"),
        ..ImportOptions::default()
    })
}
