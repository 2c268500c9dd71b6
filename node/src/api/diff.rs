//! `GET /db/diff`: what differs between two moments of a database, from the archive.
//!
//! `limit=1000`: so many rows of each table; one more says that there are others. `paired`: each changed row once, with its values before and
//! after, see [`Diff::paired`]; `tables` and `key` go with that.
//!
//! The answer is `{"differences": [{"table": NAME, "rows": [["-", VALUE…], ["+", VALUE…]]}, {KIND: NAME, "was": SQL, "is": SQL}]}`: rows
//! with their values as SQL writes them, and each table, index, view and trigger that has another SQL. With `paired`, it also has the
//! moments, `"from": {"index", "time"}` and `"to"`.

use super::common::{self, ApiState};
use super::refused::{HttpResult, Refused};
use super::{Params, body};
use crate::archive::history::diff::Diff;
use crate::archive::history::point_in_time::rfc3339;
use crate::archive::history::view::HistoricalView;
use crate::backup::stop::Stop;
use axum::extract::State;
use serde_json::json;
use tokio::task::spawn_blocking;

/// Rows of each table: by default, and at most.
const LIMIT: usize = 1000;
const MOST: usize = 1_000_000;

pub(super) async fn diff(State(api): ApiState, params: Params) -> HttpResult {
    let name = common::database_name(&params)?;
    let (from, to) = common::moments(&params)?;
    let limit = match params.get("limit") {
        None => LIMIT,
        Some(text) => text.parse().map_err(|_| format!("limit={text}: give a whole number"))?,
    };
    let patience = common::patience(&params)?;
    let place = api.place_to_compare()?;
    let diff = Diff::new(api.past(&name, from).await?, api.past(&name, to).await?).await?;
    let stop = Stop::after(patience);
    let _asker = stop.asker();
    let wanted = params.flag("paired").then(|| common::wanted(&params));
    let mut answer = json!({});
    if wanted.is_some() {
        let told = |past: &HistoricalView| json!({ "index": past.index, "time": rfc3339(past.time) });
        answer = json!({ "from": told(diff.from()), "to": told(diff.to()) });
    }
    let compared = spawn_blocking(move || {
        let (_place, limit) = (place, limit.min(MOST));
        let may_go_on = || stop.why().map_or(Ok(()), |why| Err(why.to_owned()));
        match wanted {
            Some(wanted) => diff.paired(&wanted, limit, &may_go_on),
            None => diff.differences(limit, &may_go_on),
        }
    });
    let found =
        compared.await?.map_err(|why| Refused::unavailable(format!("{name} can't be compared: {why}")))?;
    answer["differences"] = found.into();
    Ok(body(&answer, params.flag("pretty")))
}
