//! `/db/list`, `/db/create` and `/db/drop`: lists, creates and drops databases.
//!
//! `GET /db/list` returns `{"databases": [{"name", "id", "page_size", "pages", "bytes", "index", "fenced"}, …],
//! "default": …, "chosen": …}`, sorted by name. `default` is the setting `default-db`, and `chosen` the database of
//! commands that name none, or null if there are several.
//! With `sync`, the node first tries to catch up
//! with the cluster, and `"stale": true` says that it couldn't. With `internal`, Quire's own databases have
//! `"internal": true`.
//! `POST /db/create?db=NAME&page_size=N` creates a database on all nodes, whichever node receives
//! the request; 409 if the name is taken. `POST /db/drop?db=NAME` drops a database on all nodes; with `id=N`, only if
//! it has that id; with `ifempty`, only if it has no content. 409 otherwise.

use super::common::{self, ApiState};
use super::refused::{HttpResult, Refused};
use super::{Params, body};
use crate::sql::protected;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use quire_node_engine::cluster::LeaderError;
use quire_node_engine::cluster::catalog::{self, OpenError};
use quire_node_util::name::default_database;
use quire_vfs::format::PageSize;
use serde_json::{Value, json};
use std::time::Duration;

/// Timeout for dropping a database.
const DROP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a list waits for a leader, and for this node to catch up.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn list(State(api): ApiState, params: Params) -> Response {
    let is_stale = params.flag("sync") && !catalog::try_catch_up(&api.node, SYNC_TIMEOUT).await;
    let mut databases = api.node.registry().statuses();
    databases.sort_by(|one, other| one.name.cmp(&other.name));
    let default = api.node.settings().get(|settings| settings.default_db.clone());
    let chosen = default_database(default.as_deref(), databases.iter().map(|db| db.name.as_str()));
    let mut described: Vec<Value> = databases
        .iter()
        .map(|db| {
            let bytes = u64::from(db.pages) * u64::from(db.page_size);
            json!({
                "name": db.name, "id": db.id, "page_size": db.page_size, "pages": db.pages, "bytes": bytes,
                "index": db.index, "fenced": db.fenced,
            })
        })
        .collect();
    for (db, described) in databases.iter().zip(&mut described) {
        if params.flag("internal") && protected::has_own_name(&db.name) {
            // Only its content can show that a database with such a name is a user's.
            let is_users = match api.node.registry().find(&db.name).await {
                Ok(Some(database)) => protected::read_refusal(database).await == Some(None),
                _ => false,
            };
            described["internal"] = (!is_users).into();
        }
    }
    let mut list = json!({ "databases": described, "default": default, "chosen": chosen });
    if is_stale {
        list["stale"] = true.into();
    }
    body(&list, params.flag("pretty"))
}

pub(super) async fn create(State(api): ApiState, params: Params) -> HttpResult {
    let name = common::database_name(&params)?;
    if params.get("db").is_none() {
        return Err("db=NAME is missing: name the database to create".into());
    }
    let page_size = params.get("page_size").map(|text| {
        let size = text.parse().ok().and_then(PageSize::new);
        size.ok_or("page_size must be a power of two from 512 to 65536")
    });
    let page_size = page_size.transpose()?;
    // A database that this node knows may have been dropped through another node.
    if api.node.registry().id_of(&name).is_some()
        && !matches!(catalog::find(&api.node, &name).await, Ok(None))
    {
        return Err(Refused(StatusCode::CONFLICT, format!("there is a database {name} already")));
    }
    let created = catalog::create(&api.node, &name, page_size).await.map_err(|why| match why {
        // Another client created the database concurrently.
        OpenError::Invalid(_) if api.node.registry().id_of(&name).is_some() => {
            Refused(StatusCode::CONFLICT, why.to_string())
        }
        _ => why.into(),
    });
    let (id, page_size) = created?;
    let response = json!({ "name": name, "id": id.0, "page_size": page_size.get() });
    Ok(body(&response, params.flag("pretty")))
}

pub(super) async fn drop(State(api): ApiState, params: Params) -> HttpResult {
    let name = common::database_name(&params)?;
    if params.get("db").is_none() {
        return Err("db=NAME is missing: name the database to drop".into());
    }
    let Some(id) = catalog::find(&api.node, &name).await? else {
        let why = format!("there is no database {name}: `quire db list` lists them");
        return Err(Refused(StatusCode::NOT_FOUND, why));
    };
    if params.get("id").is_some_and(|requested| requested.parse() != Ok(id.0)) {
        let why = format!("{name} was dropped and created again: its id is {id}");
        return Err(Refused(StatusCode::CONFLICT, why));
    }
    if params.flag("ifempty") {
        catalog::drop_if_empty(&api.node, id, DROP_TIMEOUT).await.map_err(|error| match error {
            LeaderError::Refused(why) => Refused(StatusCode::CONFLICT, why),
            LeaderError::Unavailable(_) => error.into(),
        })?;
    } else {
        catalog::drop_database(&api.node, id, DROP_TIMEOUT).await?;
    }
    Ok(body(&json!({ "name": name, "id": id.0 }), params.flag("pretty")))
}
