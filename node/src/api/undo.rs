//! `POST /db/revert/rows`: undoes the changes between two moments, in one new transaction, and keeps later
//! changes.
//!
//! `preview` changes nothing, and says what would be changed. `force`: though rows may then refer to nothing.
//!
//! The answer is `{"database", "index", "tables": [{"table", "rows", "kept", "kept_keys"}]}`: the number of
//! undone rows, the number of rows that were changed since and stay, and the keys of the first thousand of
//! these.

use super::common::{self, ApiState};
use super::refused::HttpResult;
use super::{Params, body};
use crate::archive::diff::Diff;
use crate::backup::undo::{self, How, Undone};
use crate::cluster::catalog;
use axum::extract::State;
use serde_json::{Value, json};
use tracing::info;

pub(super) async fn undo(State(api): ApiState, params: Params) -> HttpResult {
    let name = common::database_name(&params)?;
    let (from, to) = common::moments(&params)?;
    let (wanted, patience) = (common::wanted(&params), common::patience(&params)?);
    let how = How { force: params.flag("force"), is_preview: params.flag("preview") };
    let place = api.place_to_load()?;
    let (from, to) = (api.past(&name, from).await?, api.past(&name, to).await?);
    if from.index > to.index {
        return Err("from is later than to: give the earlier moment first".into());
    }
    let diff = Diff::new(from, to).await?;
    let database = catalog::open(&api.node, &name, false, None).await?;
    let undo = move |at: &_, stop: &_| undo::undo(&diff, &wanted, how, at, stop);
    let (undone, status) = place.write(&database, patience, undo).await?;
    if !how.is_preview {
        info!(database = name, index = status.index, "changes are undone");
    }
    let table = |(table, Undone { rows, kept, kept_keys }): (&String, &Undone)| json!({ "table": table, "rows": rows, "kept": kept, "kept_keys": kept_keys });
    let tables: Vec<Value> = undone.iter().map(table).collect();
    let answer = json!({ "database": name, "index": status.index, "tables": tables });
    Ok(body(&answer, params.flag("pretty")))
}
