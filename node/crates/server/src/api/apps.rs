//! `/apps/move` and `/apps/remove`. Any node serves them, and forwards to the leader.

use super::common::{Api, ApiState};
use super::refused::{HttpResult, Refused};
use super::{Params, body};
use crate::health::survey::{PROBE_TIMEOUT, survey};
use axum::extract::State;
use axum::http::StatusCode;
use quire_node_apps::record::{AppRecord, MoveKind};
use quire_node_engine::cluster::apps::{self, moves};
use quire_node_engine::cluster::{catalog, names};
use quire_node_util::escape::quoted;
use serde_json::json;
use std::time::Duration;

const MAX_MOVE_TIMEOUT: Duration = Duration::from_secs(2 * 3600);
/// Timeout for this node to learn the current records.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

fn app(params: &Params) -> Result<&str, Refused> {
    params.get("app").ok_or_else(|| "name the app with app=NAME".into())
}

pub(super) async fn move_app(State(api): ApiState, params: Params) -> HttpResult {
    let (node, app) = (&api.node, app(&params)?);
    let timeout = params.duration("timeout")?;
    if timeout.is_some_and(|timeout| timeout.is_zero() || timeout > MAX_MOVE_TIMEOUT) {
        return Err("the timeout must be positive, and at most two hours".into());
    }
    let to = match params.get("to") {
        Some(to) => Some(names::resolve(node, to).await.map_err(|error| error.to_string())?),
        None => None,
    };
    let ended = moves::move_app(node, app, to, timeout, MoveKind::Manual).await?;
    let [from, to] = [ended.from, ended.to].map(|end| node.label(end.node));
    if let Some(why) = ended.error {
        let returned = match ended.returned {
            Some(Ok(())) => format!("It serves on node {from} again. "),
            Some(Err(why)) => format!("IT HAS FAILED THERE TOO: {why}. "),
            None => String::new(),
        };
        let message = format!(
            "{app} has failed on node {to}, and was sent back to node {from}: {why}. {returned}See its output with \
             `quire app logs {}`, or for an installed service with `journalctl -u {}` on node {to}",
            quoted(app),
            quoted(&format!("quire-{app}"))
        );
        return Err(Refused(StatusCode::CONFLICT, message));
    }
    let mut moved = json!({ "app": app, "from": from, "to": to });
    if let Some(release) = moves::runner_on(node, ended.to.node, app).await.and_then(|run| run.release) {
        moved["release"] = release.into();
    }
    Ok(body(&moved, false))
}

/// The app that a request names, and its current record.
pub(super) async fn find<'a>(api: &Api, params: &'a Params) -> Result<(&'a str, AppRecord), Refused> {
    let app = app(params)?;
    if !catalog::try_catch_up(&api.node, CATCH_UP_TIMEOUT).await {
        return Err(Refused::unavailable("there is no leader, or this node lags"));
    }
    let message = format!("no app is recorded as {app}; `quire status` lists the apps");
    Ok((app, api.node.app_record(app).ok_or(Refused(StatusCode::NOT_FOUND, message))?))
}

pub(super) async fn remove(State(api): ApiState, params: Params) -> HttpResult {
    let (node, app) = (&api.node, app(&params)?);
    // This node may not know of a job's first run yet.
    Box::pin(survey(node, PROBE_TIMEOUT)).await;
    let running = match find(&api, &params).await {
        Ok(_) => apps::remove(node, app).await?,
        Err(Refused(StatusCode::NOT_FOUND, _)) if node.remove_jobs(app) => Vec::new(),
        Err(refused) => return Err(refused),
    };
    if running.is_empty() {
        node.remove_jobs(app);
    }
    let running: Vec<_> = running.into_iter().map(|id| node.label(id)).collect();
    Ok(body(&json!({ "app": app, "running": running }), false))
}
