//! `quire app move`. The leader checks the target and records the move ([`AppMove`]). The holder's runner learns of it
//! with its next report and leaves, and only the target gets the claim. Whichever node leads then watches the target,
//! so a move ends even if its caller or the leader is lost. A new leader restarts its timeout. A second move
//! replaces the first. Unless the app has passed its start by then, it returns to the first one's node if it fails.
//!
//! A runner with an untried `--release` gets the same move, through `request_trial`.

use super::{CHANGE_TIMEOUT, fetch, request, request_timeout, update};
use crate::cluster::client::{LeaderError, attempt, call_leader};
use crate::cluster::message::{AppRequest, PeerResponse, nonce};
use crate::node::Node;
use crate::runtime::clock;
use futures_util::future::join_all;
use quire_node_apps::record::{AppMove, AppRecord, AppRunners, MoveEnd, MoveKind, MoveStage, MoveTimes};
use quire_node_apps::release::ReleaseTrial;
use quire_node_apps::{AppPhase, RunReport};
use quire_node_core::faults::FaultCause;
use quire_raft::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{debug, info};

/// Default timeout for an app to become healthy on its new node.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A target counts as gone after this long without a report. That covers a restart of its node.
const GONE_TIMEOUT: Duration = Duration::from_secs(5);
/// How much longer than the timeouts of both stages the caller waits.
const OUTCOME_MARGIN: Duration = Duration::from_secs(120);

/// A member's runner for a `--single` app; the active one if there are several.
pub async fn runner_on(node: &Arc<Node>, id: NodeId, app: &str) -> Option<RunReport> {
    Some(runners_on(node, id, app).await?.primary)
}

/// The same with the runners of its workers.
async fn runners_on(node: &Arc<Node>, id: NodeId, app: &str) -> Option<AppRunners> {
    AppRunners::find(&fetch(node, id).await?, app)
}

/// Why a member's runner can't take an app over. An app that returns to it needs only the release that it had there.
fn obstacle(run: Option<&RunReport>, source: &RunReport, is_return: bool) -> Option<String> {
    let Some(run) = run else { return Some("no `quire run` stands by there".into()) };
    if !run.is_ready_standby(&source.data) {
        return run.obstacle(&source.data).or(Some("its `quire run` is starting or stopping".into()));
    }
    if is_return {
        return None;
    }
    run.fault(FaultCause::StartOutdated).map(ToString::to_string)
}

/// On the leader: records a move. Obstacles count as temporary, so that the caller tries again for some seconds.
pub(super) async fn begin(
    node: &Arc<Node>,
    app: &str,
    id: u64,
    to: Option<NodeId>,
    timeout_ms: u64,
    fails_fast: bool,
    kind: MoveKind,
) -> Result<PeerResponse, PeerResponse> {
    let term = node.leadership().leading()?;
    let record = node.app_record(app).filter(|record| record.nodes.values().any(|it| it.single));
    let record = record.ok_or_else(|| {
        PeerResponse::Refused(format!(
            "no app with --single is recorded as {app}; `quire status` lists the apps"
        ))
    })?;
    let is_repeated = |record: &AppRecord| record.last_move.as_ref().is_some_and(|last| last.id == id);
    if is_repeated(&record) {
        return Ok(PeerResponse::Index(node.dispatched_index()));
    }
    let holder = node.claims.table(term).holder(app, clock::now());
    let (from, _) = holder.ok_or_else(|| PeerResponse::Unavailable(format!("{app} runs on no node")))?;
    let source = runners_on(node, from, app).await.ok_or_else(|| {
        let holder = node.label(from);
        PeerResponse::Unavailable(format!(
            "{app} runs on node {holder}, whose node or `quire run` doesn't respond"
        ))
    })?;
    let replaced = record.last_move.as_ref().filter(|last| last.target().is_some());
    // A move that only waits for its workers isn't taken back, as this one may be the next deploy.
    let has_arrived =
        |last: &AppMove| last.to.node == from && source.primary.phase == Some(AppPhase::Healthy);
    let origin = replaced.filter(|last| !has_arrived(last)).map(|last| last.from);
    let ids = record.nodes.keys().copied().filter(|id| to.is_none() && node.raft().is_responsive(*id));
    let own = record.nodes.contains_key(&node.id()).then(|| node.id()).filter(|_| to.is_none());
    let mut candidates: Vec<NodeId> = ids.chain(own).filter(|id| *id != from).chain(to).collect();
    // Repeated moves visit every standby. One that cancels another prefers the node where the app has worked.
    candidates.extend(origin.map(|end| end.node).filter(|_| to.is_none()));
    candidates.sort_by_key(|id| (origin.is_none_or(|end| end.node != *id), *id < from, *id));
    candidates.dedup();
    let runs = join_all(candidates.iter().map(|id| runner_on(node, *id, app))).await;
    let admits = |record: &AppRecord| {
        kind != MoveKind::Trial || runs.iter().flatten().any(|run| record.admits_trial(run, &source.primary))
    };
    let (mut chosen, mut obstacles) = (None, Vec::new());
    let mut ranked = Vec::from_iter(candidates.iter().zip(&runs));
    ranked.sort_by_key(|(_, run)| run.as_ref().is_some_and(|run| run.has_failed_to_start));
    for (&id, run) in ranked {
        let is_return = origin.is_some_and(|end| end.node == id);
        match obstacle(run.as_ref(), &source.primary, is_return).filter(|_| id != from) {
            Some(why) => obstacles.push(format!("node {}: {why}", node.label(id))),
            None => chosen = chosen.or(run.as_ref().map(|run| MoveEnd { node: id, failures: run.failures })),
        }
    }
    let to = chosen.ok_or_else(|| {
        let why = if obstacles.is_empty() { "it has no standby".into() } else { obstacles.join("; ") };
        PeerResponse::Unavailable(format!("{app} can't move: {why}"))
    })?;
    let from = origin.unwrap_or(MoveEnd { node: from, failures: source.primary.failures });
    let workers = match replaced {
        _ if kind == MoveKind::Removal || to.node == from.node => None,
        Some(replaced) => replaced.workers.clone(),
        None => Some(source.former_workers()),
    };
    update(node, app, |record| {
        if is_repeated(record) {
            return Ok(());
        }
        if !admits(record) {
            return Err("another start is trying a release".into());
        }
        info!(app, from = from.node, to = to.node, ?kind, "moving the app");
        let start_timeout_ms = kind.start_timeout_ms(record.start_ms);
        record.last_move =
            Some(AppMove { fails_fast, start_timeout_ms, workers, ..AppMove::new(id, from, to, timeout_ms) });
        Ok(())
    })
    .await
}

/// Asks for the move that tries a standby's release, if that is due. Makes one attempt.
pub(crate) async fn request_trial(node: &Arc<Node>, run: &RunReport) {
    if run.trial != Some(ReleaseTrial::Due) || !run.phase.is_some_and(AppPhase::stands_by) {
        return;
    }
    // The leader checks both too; this saves it the requests.
    let Some(record) = node.app_record(&run.app) else { return };
    if record.has_passed_release(run) || record.claimant().is_some() {
        return;
    }
    let (id, to, timeout_ms) = (nonce(), Some(node.id()), DEFAULT_TIMEOUT.as_millis() as u64);
    let trial = AppRequest::Move { id, to, timeout_ms, fails_fast: true, kind: MoveKind::Trial };
    let limit = request_timeout(node, node.raft_status().leader);
    match attempt(node, &request(node, &run.app, trial), limit, limit).await {
        PeerResponse::Index(index) => _ = timeout(limit, node.wait_dispatched(index)).await,
        other => debug!(app = run.app, "the release isn't tried yet: {other:?}"),
    }
}

/// A stage of a move, as this leader has watched it.
struct Watched {
    current: AppMove,
    began: Instant,
    /// When the target's runner last reported.
    seen: Instant,
    /// Since when [`AppRunners::awaits_start`] has held.
    starting_since: Option<Instant>,
    /// Since when [`AppMove::is_running`] has held.
    running_since: Option<Instant>,
}

/// Records the age of each move, and takes it through its stages while this node leads. Runs as long as the node.
pub async fn run(node: Arc<Node>) {
    let (mut settings, mut watched) = (node.settings().cluster(), BTreeMap::<String, Watched>::new());
    loop {
        settings.mark_unchanged();
        let moves = node.app_records().into_iter().filter_map(|(app, record)| Some((app, record.last_move?)));
        let moves: BTreeMap<_, _> = moves.filter(|(_, last)| last.target().is_some()).collect();
        node.apps.move_ages.update(&moves);
        let leads = node.leadership().leading().is_ok();
        watched.retain(|app, it| leads && moves.get(app) == Some(&it.current));
        if moves.is_empty() && settings.changed().await.is_err() {
            return;
        }
        for (app, current) in moves.into_iter().filter(|_| leads) {
            let now = Instant::now();
            watched.entry(app).or_insert(Watched {
                current,
                began: now,
                seen: now,
                starting_since: None,
                running_since: None,
            });
        }
        join_all(watched.iter_mut().map(|(app, watched)| advance(&node, app, watched))).await;
        sleep(POLL_INTERVAL).await;
    }
}

async fn advance(node: &Arc<Node>, app: &str, watched: &mut Watched) -> Option<()> {
    let Watched { current, began, seen, starting_since, running_since } = watched;
    let target = runners_on(node, current.target()?.node, app).await;
    match &target {
        Some(target) => {
            *seen = Instant::now();
            *starting_since = target.awaits_start().then(|| starting_since.unwrap_or(*seen));
            *running_since = current.is_running(target).then(|| running_since.unwrap_or(*seen));
        }
        None if seen.elapsed() < GONE_TIMEOUT => return None,
        None => {}
    }
    let starting = starting_since.map_or(Duration::ZERO, |since| since.elapsed());
    let uptime = running_since.map_or(Duration::ZERO, |since| since.elapsed());
    let next = current.advance(target.as_ref(), MoveTimes { elapsed: began.elapsed(), starting, uptime })?;
    info!(app, stage = ?next.stage, error = next.error, "the app's move has advanced");
    let updated = update(node, app, |record| {
        if record.last_move.as_ref() == Some(current) {
            record.advance_move(next, target.as_ref().map(|target| &target.primary));
        }
        Ok(())
    });
    timeout(CHANGE_TIMEOUT, updated).await.ok().map(drop)
}

/// Moves an app, and waits until it is healthy on its new node or has moved back. Without a `limit`, it also moves
/// back if it responds with errors.
pub async fn move_app(
    node: &Arc<Node>,
    app: &str,
    to: Option<NodeId>,
    limit: Option<Duration>,
    kind: MoveKind,
) -> Result<AppMove, LeaderError> {
    let (fails_fast, limit) = (limit.is_none(), limit.unwrap_or(DEFAULT_TIMEOUT));
    let (id, timeout_ms) = (nonce(), u64::try_from(limit.as_millis()).unwrap_or(u64::MAX));
    let index = call_leader(
        node,
        request(node, app, AppRequest::Move { id, to, timeout_ms, fails_fast, kind }),
        CHANGE_TIMEOUT,
    )
    .await?;
    let ended = async {
        node.wait_dispatched(index).await;
        let mut settings = node.settings().cluster();
        loop {
            settings.mark_unchanged();
            let last = node.app_record(app)?.last_move?;
            if last.id != id {
                return Some(Err(LeaderError::Refused(format!(
                    "a later move of {app} has cancelled this one"
                ))));
            }
            if last.stage == MoveStage::Done {
                return Some(Ok(last));
            }
            settings.changed().await.ok()?;
        }
    };
    let ended = timeout(limit.saturating_mul(2).saturating_add(OUTCOME_MARGIN), ended).await.ok().flatten();
    ended.ok_or_else(|| {
        LeaderError::Unavailable(format!(
            "the move has begun, but its outcome is unknown; `quire status` shows {app}"
        ))
    })?
}

/// Moves the `--single` apps that run on a member. Returns each one that hasn't moved within `limit`, with the reason.
pub async fn move_all_from(node: &Arc<Node>, id: NodeId, limit: Duration) -> Vec<(String, String)> {
    let mut records = node.app_records();
    records.retain(|_, record| record.nodes.get(&id).is_some_and(|declared| declared.single));
    let deadline = Instant::now() + limit;
    let moves = records.into_iter().map(|(app, record)| async move {
        // A member that doesn't respond loses its apps in a failover.
        timeout_at(deadline, runner_on(node, id, &app)).await.ok()??.since?;
        if record.nodes.len() == 1 {
            return Some((app, "it has no standby".into()));
        }
        let why = match timeout_at(deadline, move_app(node, &app, None, None, MoveKind::Removal)).await {
            Ok(Ok(ended)) => format!("it has failed on node {}: {}", node.label(ended.to.node), ended.error?),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "it isn't healthy on another node yet".into(),
        };
        Some((app, why))
    });
    join_all(moves).await.into_iter().flatten().collect()
}
