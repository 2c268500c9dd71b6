//! Finds the tables in a change feed request's `tables=` that don't currently exist.

use super::common::Api;
use super::refused::Refused;
use crate::sql::request::Kind;
use crate::sql::service::{Call, Reply};
use serde_json::{Value, json};

/// Returns the tables in `names` that don't exist. If the local replica lacks any of them, checks again at the leader's
/// state, as the replica may lag behind a table's creation.
pub(super) async fn tables(api: &Api, database: &str, names: &[String]) -> Result<Vec<String>, Refused> {
    if names.is_empty() || query(api, database, names, "none").await.is_ok_and(|missing| missing.is_empty()) {
        return Ok(Vec::new());
    }
    query(api, database, names, "weak").await
}

/// The error message for a table that doesn't exist.
pub(super) fn message(database: &str, table: &str) -> String {
    format!(
        "there is no table {table} in {database}: check the name (views and virtual tables have no changes of their \
         own), or wait for the table with allow_missing (quire changes --allow-missing)"
    )
}

async fn query(api: &Api, database: &str, names: &[String], level: &str) -> Result<Vec<String>, Refused> {
    let sql = format!(
        "SELECT column1 FROM (VALUES {}) WHERE column1 COLLATE NOCASE NOT IN (SELECT name FROM sqlite_schema \
         WHERE type = 'table' AND rootpage > 0 AND lower(substr(name, 1, 7)) <> 'sqlite_')",
        vec!["(?)"; names.len()].join(", ")
    );
    let statement: Vec<&String> = std::iter::once(&sql).chain(names).collect();
    let query = format!("db={database}&level={level}&exact&timeout=5s");
    let call = Call {
        kind: Kind::Query,
        query,
        text: false,
        body: json!([statement]).to_string().into(),
        point: Default::default(),
    };
    let failed = |why: &str| Refused::unavailable(format!("the tables of {database} can't be read: {why}"));
    let response: Value = match Box::pin(api.sql.serve(&api.node, call)).await.reply {
        Reply::Results(body) => serde_json::from_slice(&body).map_err(|why| failed(&why.to_string()))?,
        Reply::Failed { message, .. } => return Err(failed(&message)),
        Reply::Stream(..) | Reply::Redirect(_) => return Err("tables: the list is too long".into()),
    };
    let result = &response["results"][0];
    if let Some(why) = response["error"].as_str().or(result["error"].as_str()) {
        return Err(failed(why));
    }
    let rows = result["values"].as_array().into_iter().flatten();
    Ok(rows.filter_map(|row| row[0].as_str().map(str::to_owned)).collect())
}
