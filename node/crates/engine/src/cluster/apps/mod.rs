//! Keeps the apps' records ([`quire_node_apps::record`]). Each node declares its own runners to the leader,
//! whenever their reports differ from the record.
//!
//! [`claims`] decides where an app runs, and [`moves`] changes that on request. `node::apps` holds the state of all three.

pub mod claims;
pub mod evacuation;
pub mod moves;
pub mod output;
pub mod revert;

use super::client::{LeaderError, ServeLocally as _, attempt, call, call_leader};
use super::message::{AppRequest, PeerRequest, PeerResponse};
use crate::node::{Node, pending_imports};
use crate::runtime::clock;
use futures_util::future::join_all;
use quire_node_apps::data::{DataKind, OtherImports, PendingImport};
use quire_node_apps::health::TRANSACTION_TIMEOUT;
use quire_node_apps::record::{AppRecord, MoveStage};
use quire_node_apps::{
    AppPhase, AppStatus, Ending, NameCheck, NodeApps, PassedStart, Placement, RunReport, Whereabouts,
    uses_database,
};
use quire_node_core::command::Command;
use quire_node_core::settings::{APP_KEY_PREFIX, SettingChange};
use quire_node_util::name::FILES_SUFFIX;
use quire_raft::NodeId;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

/// Timeout of what a report waits for, in addition to two round trips. It is short, as the next report tries again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the leader to serve an operator's request.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between attempts to withdraw a retired runner.
const RETIRE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of records. Each manifest and snapshot has them all.
const MAX_RECORDS: usize = 1000;

pub(super) fn request(node: &Node, app: &str, request: AppRequest) -> PeerRequest {
    PeerRequest::App { node_id: node.id(), app: app.to_owned(), request }
}

fn request_timeout(node: &Node, member: Option<NodeId>) -> Duration {
    REQUEST_TIMEOUT + member.map(|id| node.raft().round_trip_allowance(id)).unwrap_or_default()
}

/// Serves a request of the node `from`.
pub(super) async fn handle(
    node: &Arc<Node>,
    from: NodeId,
    app: &str,
    request: AppRequest,
) -> Result<PeerResponse, PeerResponse> {
    match request {
        AppRequest::Declare(declared) => {
            update(node, app, |record| {
                let members = node.raft_status().peers;
                record.declare(from, declared, |id| members.contains_key(&id));
                Ok(())
            })
            .await
        }
        AppRequest::Started(paths) => {
            update_for_holder(node, from, app, |record| {
                let mut data = record.data.take().unwrap_or_default().after_start(from, &paths);
                let members = node.raft_status().peers;
                data.former_holders.retain(|id| members.contains_key(id));
                record.data = Some(data);
            })
            .await
        }
        AppRequest::Listens(listeners) => {
            update_for_holder(node, from, app, |record| record.listeners = Some(listeners)).await
        }
        AppRequest::Passed { release, start_ms } => {
            update_for_holder(node, from, app, |record| {
                // A move has begun since the sender looked, and may still fail.
                if record.target().is_none() {
                    record.record_pass(&release, start_ms);
                }
            })
            .await
        }
        AppRequest::Locate { ended_claim, data } => {
            let (term, now) = (node.leadership().leading()?, clock::now());
            let is_used = |name: &str| data.is_empty() || uses_database(&data, name);
            let databases = node.registry().open_databases().into_iter().filter(|it| is_used(&it.name));
            let writers: Vec<_> =
                databases.filter_map(|database| database.write_path(|path| path.long_writer())).collect();
            let limit = node.settings().get(|shared| shared.lease_timeout).unwrap_or(TRANSACTION_TIMEOUT);
            let overdue_since = (clock::unix_millis() / 1000).saturating_sub(limit.as_secs());
            let overdue = writers.iter().find(|writer| writer.node == from && writer.since <= overdue_since);
            let record = node.app_record(app).unwrap_or_default();
            let target = Whereabouts::of(record.claimant(), from);
            let mut table = node.claims.table(term);
            ended_claim.into_iter().for_each(|number| table.release_number(app, from, number));
            let (holder_id, address) = table.holder(app, now).unzip();
            let (holder, address) = (Whereabouts::of(holder_id, from), address.unwrap_or_default());
            let (has_standby, is_early) = (table.has_standby(app, now), table.may_have_unknown_holders(now));
            Ok(PeerResponse::Placement(Placement {
                holder,
                address,
                target,
                has_standby,
                is_blocked: !writers.is_empty(),
                overdue_writer: overdue.map(|writer| writer.pid),
                holder_id,
                has_ready_standby: table.has_ready_standby(app, from, now),
                is_early,
                is_reverting: record.revert.is_some(),
                is_moving_out: record.last_move.is_some_and(|last| last.stage == MoveStage::Out),
                ..Placement::default()
            }))
        }
        AppRequest::Move { id, to, timeout_ms, fails_fast, kind } => {
            moves::begin(node, app, id, to, timeout_ms, fails_fast, kind).await
        }
        AppRequest::Remove => {
            update(node, app, |record| match record.target() {
                Some(_) => Err(format!("{app} is moving; wait until that has ended")),
                None => {
                    record.nodes.clear();
                    Ok(())
                }
            })
            .await
        }
        AppRequest::Revert(id, step) => revert::serve(node, app, id, step).await,
        AppRequest::Output(query) => Ok(output::serve(node, from, app, &query)),
        AppRequest::Forget => {
            if node.apps.forget(|old| old.app == app) {
                store(node).await;
            }
            Ok(PeerResponse::Index(node.apps.connected(|run| run.is_service && run.app == app).len() as u64))
        }
    }
}

/// On the leader: changes a record. One without nodes is deleted. `change` may refuse, with a reason.
pub(super) async fn update(
    node: &Arc<Node>,
    app: &str,
    change: impl FnOnce(&mut AppRecord) -> Result<(), String>,
) -> Result<PeerResponse, PeerResponse> {
    let _guard = node.apps.writing.lock().await;
    let term = node.leadership().leading()?;
    let before = node.app_record(app);
    let mut record = before.clone().unwrap_or_default();
    change(&mut record).map_err(PeerResponse::Refused)?;
    let record = Some(record).filter(|record| !record.nodes.is_empty());
    if record == before {
        return Ok(PeerResponse::Index(node.dispatched_index()));
    }
    // The first entry with settings proves that all members can read them.
    if node.settings().cluster().borrow().index == 0 {
        return Err(PeerResponse::Refused("this cluster has no settings yet".into()));
    }
    if before.is_none() && node.app_records().len() >= MAX_RECORDS {
        return Err(PeerResponse::Refused(format!("this cluster has {MAX_RECORDS} apps already")));
    }
    let value = record.and_then(|record| serde_json::to_string(&record).ok());
    let command = Command::Configure(SettingChange::Set { key: format!("{APP_KEY_PREFIX}{app}"), value });
    let proposed = node.raft().propose_in_term(command.encode(), term).await;
    let index = proposed.map_err(|error| PeerResponse::Unavailable(error.to_string()))?.index;
    node.wait_dispatched(index).await;
    Ok(PeerResponse::Index(index))
}

/// Like [`update`], but only if the node `from` has the app's claim.
async fn update_for_holder(
    node: &Arc<Node>,
    from: NodeId,
    app: &str,
    change: impl FnOnce(&mut AppRecord),
) -> Result<PeerResponse, PeerResponse> {
    let term = node.leadership().leading()?;
    update(node, app, |record| {
        let holder = node.claims.table(term).holder(app, clock::now());
        holder.filter(|(id, _)| *id == from).ok_or("the sender doesn't have the claim")?;
        change(record);
        Ok(())
    })
    .await
}

/// Writes this node's departed runners to its disk. A stalled disk doesn't delay the caller for long.
pub(crate) async fn store(node: &Arc<Node>) {
    let task_node = node.clone();
    let stored = node.context().on_thread(move || task_node.apps.store());
    if let Ok(Ok(Err(error))) = timeout(REQUEST_TIMEOUT, stored).await {
        warn!("can't store the apps' exits, so a restart of this node forgets them: {error}");
    }
}

/// Tells the leader of this node's runners of an app, if the record differs. Makes one attempt.
pub(crate) async fn declare(node: &Arc<Node>, app: &str) {
    let limit = request_timeout(node, node.raft_status().leader);
    let declared = async {
        let _guard = node.apps.declaring.lock().await;
        let (declared, has_retired) = (node.apps.declaration(app), node.apps.retired().contains(app));
        // A node that lags may not know yet that it is in the record.
        if has_retired || node.app_record(app).and_then(|mut it| it.nodes.remove(&node.id())) != declared {
            match attempt(node, &request(node, app, AppRequest::Declare(declared)), limit, limit).await {
                PeerResponse::Index(index) => node.wait_dispatched(index).await,
                PeerResponse::Refused(why) => debug!(app, "the app isn't recorded: {why}"),
                _ => return false,
            }
        }
        has_retired && node.apps.forget(|old| old.app == app && old.ending == Some(Ending::Retired))
    };
    if timeout(limit, declared).await == Ok(true) {
        store(node).await;
    }
}

/// Tells the leader that a runner runs its app, if that changes the record. Makes one attempt.
pub(crate) async fn record_start(node: &Arc<Node>, run: &RunReport) {
    let Some(paths) = run.paths.as_ref().filter(|_| run.since.is_some()) else { return };
    let record = node.app_record(&run.app).unwrap_or_default();
    let mut changes = Vec::new();
    if record.has_passed_start(run) && !record.releases.is_last(&run.release_id()) {
        changes.push(AppRequest::Passed { release: run.release_id(), start_ms: run.start_ms });
    }
    if record.data.is_none_or(|data| data.after_start(node.id(), paths) != data) {
        changes.push(AppRequest::Started(paths.clone()));
    }
    if let Some(listeners) = &run.listeners
        && record.listeners.as_ref() != Some(listeners)
    {
        changes.push(AppRequest::Listens(listeners.clone()));
    }
    for change in changes {
        let limit = request_timeout(node, node.raft_status().leader);
        attempt(node, &request(node, &run.app, change), limit, limit).await;
    }
}

/// Withdraws the runners that have retired while no leader responded, for as long as the node runs.
pub async fn withdraw_retired(node: Arc<Node>) {
    loop {
        sleep(RETIRE_INTERVAL).await;
        for app in node.apps.retired() {
            declare(&node, &app).await;
        }
    }
}

/// Asks the leader where an app runs, in one attempt. `None` if the leader is too old to say.
pub(crate) async fn locate(node: &Arc<Node>, run: &RunReport) -> Result<Option<Placement>, LeaderError> {
    let locate = AppRequest::Locate { ended_claim: run.ended_claim, data: run.data.clone() };
    let limit = request_timeout(node, node.raft_status().leader);
    match attempt(node, &request(node, &run.app, locate), limit, limit).await {
        PeerResponse::Placement(mut placement) => {
            if run.is_pinned || run.has_failed_to_start && run.had_start_errors {
                placement.passed = passed_elsewhere(node, &run.app, &placement).await;
            }
            Ok(Some(placement))
        }
        PeerResponse::Refused(_) => Ok(None),
        other => Err(LeaderError::Unavailable(format!("{other:?}"))),
    }
}

/// See [`Placement::passed`].
async fn passed_elsewhere(node: &Arc<Node>, app: &str, placement: &Placement) -> Option<PassedStart> {
    let holder = placement.holder_id.filter(|id| *id != node.id())?;
    // The move may still go back.
    if placement.target != Whereabouts::Nowhere {
        return None;
    }
    let run = moves::runner_on(node, holder, app).await?;
    let has_passed = run.phase == Some(AppPhase::Healthy) && !run.is_pinned;
    has_passed.then_some(PassedStart { release: run.release, had_errors: run.had_start_errors })
}

/// Where an app runs, if the leader says so in one attempt.
pub(crate) async fn placement(node: &Arc<Node>, app: &str) -> Option<Placement> {
    locate(node, &RunReport { app: app.to_owned(), ..RunReport::default() }).await.ok().flatten()
}

/// Why a `--single` runner must not start under its name.
pub(crate) async fn find_conflict(node: &Arc<Node>, run: &RunReport, check: &NameCheck) -> Option<String> {
    let app = &run.app;
    // A deployment may start the same command in a new directory first.
    let is_rival = |other: &RunReport| {
        other.single && other.has_program_name && other.app == *app && other.arguments != run.arguments
    };
    if run.has_program_name && !node.apps.connected(is_rival).is_empty() {
        return Some(format!(
            "another command on this node is also named {app}, after its program, so only one of the two would run. \
             Give this one a name with --single=NAME, on all machines"
        ));
    }
    let records = node.app_records();
    let is_recorded = |name: &str| records.get(name).is_some_and(|it| it.nodes.values().any(|it| it.single));
    if is_recorded(app) || has_traces(node, app).await {
        return None;
    }
    let runs_beside = |name: &str| {
        !node.apps.connected(|it| it.single && it.app == name && (it.is_named || run.is_named)).is_empty()
    };
    let similar = records.iter().find(|(name, it)| it.resembles(name, run, check, runs_beside(name)));
    let mut known = similar.map(|(name, _)| name.clone());
    // Without a record, an app's command line is unknown, and may be this one.
    let former_names = match run.is_named {
        true if !run.directories.is_empty() => std::slice::from_ref(&check.default_name),
        false if !check.is_linked => &check.other_names,
        _ => &[],
    };
    for name in former_names.iter().filter(|name| !is_recorded(name)) {
        if known.is_none() && has_traces(node, name).await {
            known = Some(name.clone());
        }
    }
    Some(format!(
        "this command looks like that of the app {0}, but its flags would name it {app}, so both would run at once. If \
         it is the same app, name it with --single={0}. If it is another one, give both --single={app} and --app {app}",
        known?
    ))
}

/// Whether an app has a claim or files, as it may without a record: after a restore, or an upgrade from 0.3.0.
async fn has_traces(node: &Arc<Node>, app: &str) -> bool {
    let run = RunReport { app: app.to_owned(), ..RunReport::default() };
    node.registry().id_of(&format!("{app}{FILES_SUFFIX}")).is_some()
        || node.app_report().claims.iter().any(|claim| claim.app == app)
        || matches!(locate(node, &run).await, Ok(Some(placement)) if placement.holder != Whereabouts::Nowhere)
}

/// Sends a request to any member, including this one.
async fn ask(node: &Arc<Node>, id: NodeId, request: PeerRequest) -> PeerResponse {
    match id == node.id() {
        true => node.serve_locally(request).await,
        false => call(node, id, &request, request_timeout(node, Some(id))).await,
    }
}

/// The runners of a member, if it responds.
pub(super) async fn fetch(node: &Arc<Node>, id: NodeId) -> Option<NodeApps> {
    if id == node.id() {
        return Some(node.app_report());
    }
    match call(node, id, &PeerRequest::Apps, request_timeout(node, Some(id))).await {
        PeerResponse::Apps(apps) => Some(*apps),
        _ => None,
    }
}

/// This node's response to [`PeerRequest::Apps`].
pub(super) fn report_with_imports(node: &Node) -> NodeApps {
    // Where locks can't be read, no runner has been able to take one.
    let imports = pending_imports::list(&node.config().data_dir.join("db")).unwrap_or_default();
    NodeApps { imports, ..node.app_report() }
}

/// Asks the other members what they are about to import of an app.
pub(crate) async fn other_imports(node: &Arc<Node>, app: &str) -> OtherImports {
    let others = Vec::from_iter(node.raft_status().peers.into_keys().filter(|id| *id != node.id()));
    let reports = join_all(others.iter().map(|id| fetch(node, *id))).await;
    let is_pending = |kind: &DataKind| {
        reports.iter().flatten().any(|report| report.imports.contains(&PendingImport::new(app, *kind)))
    };
    let lacks_founders = node.config().bootstrap_expect.is_some_and(|founders| others.len() + 1 < founders);
    OtherImports {
        pending: [DataKind::Databases, DataKind::Files].into_iter().filter(is_pending).collect(),
        is_incomplete: lacks_founders || reports.iter().any(Option::is_none),
    }
}

/// On the leader: the status of all apps, from the members that respond to heartbeats.
pub async fn statuses(node: &Arc<Node>) -> Vec<AppStatus> {
    let members = node.raft_status().peers.into_keys();
    let members = members.filter(|id| *id == node.id() || node.raft().is_responsive(*id));
    let reports = join_all(members.map(|id| async move { Some((id, fetch(node, id).await?)) })).await;
    quire_node_apps::statuses(&reports.into_iter().flatten().collect(), &node.app_records())
}

/// Deletes an app's record, and has the members forget its departed runners. Returns the members whose runners
/// still run, and so record the app again.
pub async fn remove(node: &Arc<Node>, app: &str) -> Result<Vec<NodeId>, LeaderError> {
    let members = node.raft_status().peers.into_keys();
    let forget = |id| async move { (id, ask(node, id, request(node, app, AppRequest::Forget)).await) };
    let responses = join_all(members.map(forget)).await;
    let index = call_leader(node, request(node, app, AppRequest::Remove), CHANGE_TIMEOUT).await?;
    let _ = timeout(CHANGE_TIMEOUT, node.wait_dispatched(index)).await;
    let running = responses.into_iter().filter(|(_, response)| matches!(response, PeerResponse::Index(1..)));
    Ok(running.map(|(id, _)| id).collect())
}
