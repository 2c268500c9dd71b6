//! `POST /db/load`: loads a SQLite file or an SQL script into a database, in one transaction. Any node
//! accepts the request. The body may have any size, and may be compressed with gzip. The format is detected
//! from the first bytes.
//!
//! `docs/reference/http.md` has the parameters. `redirect` is accepted and ignored, as any node can write.
//!
//! The response is `{"results", "database", "kind", "bytes", "pages", "index"}`, once the transaction is
//! committed; `results` has rqlite's form: the result of a script's last writing statement, and empty for a
//! file. A failure before the commit changes nothing. With `replace`, a database is dropped and created again if
//! every member reports that its replica is unusable. 504 means that the outcome is unknown. A database that doesn't exist is
//! created once the file was checked. The load is cancelled if the client disconnects before the commit. With
//! `Expect: 100-continue`, a client needn't send a body that is refused.

use super::common::{self, Api, ApiState};
use super::refused::{HttpResult, Refused};
use super::upload::{self, LoadPermit};
use super::{Params, body};
use crate::backup::load::{self, ScriptResult, UploadKind};
use axum::Json;
use axum::extract::{Request, State};
use axum::response::IntoResponse;
use futures_util::future::join_all;
use quire_node_core::command::DbId;
use quire_node_engine::cluster::catalog::{self, OpenError};
use quire_node_engine::cluster::report;
use quire_node_engine::db::database::Database;
use quire_node_engine::node::Node;
use quire_node_engine::node::leader;
use quire_node_load::{LoadError, Overwrite, Stop};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// How long a load waits for the repair of a fenced database, before it replaces the database.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(10);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for a member to report the state of its replica.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for dropping a database that could not be repaired.
const DROP_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn load(State(api): ApiState, params: Params, request: Request) -> HttpResult {
    serve(api, params, request, false).await
}

/// `POST /boot`: in rqlite, loads a SQLite file into a single-node cluster. Here it works like any load of a file.
pub(super) async fn boot(State(api): ApiState, params: Params, request: Request) -> HttpResult {
    let members = api.node.raft_status().peers.len();
    if members > 1 {
        let why = format!(
            "the cluster has {members} nodes, and /boot needs a single node; POST the file to /db/load"
        );
        return Err(why.into());
    }
    serve(api, params, request, true).await
}

async fn serve(api: Arc<Api>, params: Params, request: Request, is_boot: bool) -> HttpResult {
    let name = common::database_name(&params)?;
    // Without a leader, reject the request before the client sends the body.
    if leader::is_election_overdue(&api.node) {
        return Err(Refused::unavailable("leader not found"));
    }
    let timeout = common::operation_timeout(&params)?;
    let permit = api.load_permit()?;
    match Box::pin(run_load(&api, &permit, &name, &params, (timeout, is_boot), request)).await {
        Ok(response) => Ok(body(&response, params.flag("pretty"))),
        Err(Refused(code, why)) => {
            warn!(database = name, "not loaded: {why}");
            // rqlite's tools look for errors in the results.
            Ok((code, Json(json!({ "error": why, "results": [{ "error": why }] }))).into_response())
        }
    }
}

/// The id of a database that could not be repaired, and the reason. The load drops and recreates the database.
type Unrepairable = (DbId, String);

/// Finds the existing database of this name, if any.
async fn find_existing(
    node: &Arc<Node>,
    name: &str,
    replaces: bool,
) -> Result<(Option<Arc<Database>>, Option<Unrepairable>), Refused> {
    let existing_id = node.registry().id_of(name);
    let existing_id = if existing_id.is_some() { existing_id } else { catalog::find(node, name).await? };
    let Some(id) = existing_id else { return Ok((None, None)) };
    let deadline = Instant::now() + REPAIR_TIMEOUT;
    loop {
        let error = match catalog::open(node, name, false, None).await {
            Ok(database) => return Ok((Some(database), None)),
            Err(OpenError::NotFound(_)) => return Ok((None, None)),
            Err(error) => error,
        };
        let fault = node.registry().faults().into_iter().find(|(faulty, _)| faulty == name);
        match fault.filter(|_| replaces) {
            Some((_, why)) if Instant::now() >= deadline => {
                check_unusable_everywhere(node, id, name).await?;
                return Ok((None, Some((id, why))));
            }
            Some(_) => sleep(REPAIR_POLL_INTERVAL).await,
            None => return Err(error.into()),
        }
    }
}

/// Fails unless every member reports that it has no usable replica. One node's fault must not cost the apps on other
/// nodes their database.
async fn check_unusable_everywhere(node: &Arc<Node>, id: DbId, name: &str) -> Result<(), Refused> {
    let members = node.raft_status().peers.into_keys();
    let reports =
        members.map(async |member| (member, report::fetch(node, member, None, REPORT_TIMEOUT).await));
    let is_unusable = |report: &Value| {
        let list = |key: &str| report[key].as_array().into_iter().flatten();
        list("databases").any(|database| database["id"] == id.0 && database["fenced"].is_string())
            || list("awaited").any(|awaited| awaited == name)
    };
    for (member, report) in join_all(reports).await {
        let why = match report {
            Ok(report) if is_unusable(&report) => continue,
            Ok(_) => {
                format!("node {} has a replica that isn't fenced: send the request there", node.label(member))
            }
            Err(why) => format!(
                "node {member}, which may have a usable replica, doesn't respond ({why}): start it, or first run \
                 quire db drop {name} --force"
            ),
        };
        return Err(Refused::unavailable(format!(
            "{name} is unusable on node {}, and {why}",
            node.label(node.id())
        )));
    }
    Ok(())
}

async fn run_load(
    api: &Arc<Api>,
    permit: &LoadPermit,
    name: &str,
    params: &Params,
    (timeout, is_boot): (Duration, bool),
    request: Request,
) -> Result<Value, Refused> {
    let node = &api.node;
    // Fail before the body is sent, if the database can't be written.
    let (existing, unrepairable) = find_existing(node, name, params.flag("replace") || is_boot).await?;
    if params.flag("noreplace") && existing.as_ref().is_some_and(|database| database.pages() > 1) {
        return Err(LoadError::NotEmpty(name.to_owned()).into());
    }
    // Another client may write to the database before this load has the write lock.
    let overwrite =
        if existing.is_none() || params.flag("noreplace") { Overwrite::IfEmpty } else { Overwrite::Anything };
    let idle = params.duration("idle")?;
    let staged = upload::receive(api, permit, idle, request).await?;
    let kind = staged.kind()?;
    if is_boot && kind != UploadKind::File {
        return Err("/boot takes a SQLite file; POST a script to /db/load".into());
    }
    let stop = Stop::after(timeout);
    let _cancel = stop.cancel_on_drop();
    let bytes = staged.bytes;
    info!(database = name, bytes, ?kind, "upload received");
    // A failed script must not leave an empty database.
    let (database, written) = if kind == UploadKind::Script
        && !params.flag("replace")
        && overwrite == Overwrite::Anything
    {
        let database = catalog::open(node, name, false, None).await?;
        let target = permit.target(&database);
        let written = permit.blocking(move || load::apply_script(&staged, &target, &stop)).await??;
        (database, Some(written))
    } else {
        let page_size = existing.as_ref().map(|database| database.page_size);
        let prepare_stop = stop.clone();
        let prepared = permit.blocking(move || load::prepare(staged, page_size, &prepare_stop)).await??;
        if let Some((id, why)) = unrepairable {
            // A replica may have been repaired during the upload.
            check_unusable_everywhere(node, id, name).await?;
            warn!(database = name, "dropping the database to recreate it from the upload: {why}");
            let dropped = catalog::drop_database(node, id, DROP_TIMEOUT).await;
            dropped.map_err(|error| Refused::unavailable(error.to_string()))?;
        }
        let database = catalog::open(node, name, true, Some(prepared.page_size)).await?;
        let target = permit.target(&database);
        let written = prepared.written;
        let replaced = permit.blocking(move || load::replace(&prepared, &target, overwrite, &stop)).await?;
        replaced.map_err(|error| match (&error, &existing) {
            (LoadError::Unknown(_) | LoadError::NotEmpty(_), _) | (_, Some(_)) => error.into(),
            // Don't drop the new database: an app may have opened it by now, and be writing.
            (_, None) => {
                let Refused(code, why) = error.into();
                Refused(
                    code,
                    format!("{why}; {name} was created for this load and is empty: load again, or drop it"),
                )
            }
        })?;
        (database, written)
    };
    database.wait_until_applied().await;
    let status = database.status();
    info!(database = name, bytes, index = status.index, pages = status.pages, "loaded");
    let kind = if kind == UploadKind::File { "file" } else { "script" };
    let result = |written: ScriptResult| json!({ "last_insert_id": written.last_insert_id, "rows_affected": written.rows });
    let results: Vec<Value> = written.map(result).into_iter().collect();
    Ok(json!({ "results": results, "database": name, "kind": kind, "bytes": bytes, "pages": status.pages,
        "index": status.index }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::StatusCode;

    /// 503 promises that nothing was changed.
    #[test]
    fn an_unknown_outcome_has_a_code_of_its_own() {
        let code = |error: LoadError| Refused::from(error).0;
        assert_eq!(code(LoadError::Refused("no".into())), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(code(LoadError::Unknown("?".into())), StatusCode::GATEWAY_TIMEOUT);
        assert_eq!(code(LoadError::Stopped("late".into())), StatusCode::REQUEST_TIMEOUT);
    }
}
