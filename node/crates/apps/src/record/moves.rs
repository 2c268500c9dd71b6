//! The stages of a move, and what ends each.
//!
//! A move succeeds once the app has passed its start on the new node, and its workers have then run there for
//! [`WORKER_UPTIME`]. The app serves meanwhile. Each worker with a runner on the new node counts, unless it was failing on the old
//! one. So neither a worker that was broken before nor one that the release has removed blocks a deploy.

use crate::release::StartOrigin;
use crate::{AppPhase, Ending, ExitRecord, NodeApps, RunReport, elapsed};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// The least time that an app gets to return after a failed move.
const MIN_RETURN_TIMEOUT: Duration = Duration::from_secs(60);
/// The least [`AppMove::start_timeout_ms`].
const MIN_START_TIMEOUT_MS: u64 = 60_000;
/// A worker has no health check, so it counts as started after this long. A large framework takes seconds to load.
pub const WORKER_UPTIME: Duration = Duration::from_secs(10);
/// How much longer than the app the workers may take. One may still be in its restart backoff.
const WORKER_TIMEOUT: Duration = Duration::from_secs(30);

/// A move of an app. Until it is done, only [`AppMove::target`] gets the claim.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AppMove {
    /// A random number that identifies the request.
    pub id: u64,
    /// Where the app ran.
    pub from: MoveEnd,
    /// Where it should run.
    pub to: MoveEnd,
    /// How long the app may take to become healthy.
    pub timeout_ms: u64,
    /// Whether it also goes back if the app responds with errors.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fails_fast: bool,
    /// In a [`MoveKind::Trial`]: how long the app may take after its release command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_timeout_ms: Option<u64>,
    /// `None` if the move doesn't wait for workers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workers: Option<FormerWorkers>,
    /// How far the move is.
    pub stage: MoveStage,
    /// Why it has failed.
    pub error: Option<String>,
    /// Whether the app has then passed its start on the old node, or why not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returned: Option<Result<(), String>>,
}

/// The app's workers before a move.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct FormerWorkers {
    /// Whether any was sound. The move then waits even if the new node has none yet: in a new container, they connect late.
    pub has_sound: bool,
    /// The names of the others.
    pub failing: BTreeSet<String>,
}

/// A node of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MoveEnd {
    /// The node's id.
    pub node: u64,
    /// Its runner's [`RunReport::failures`] when the move began.
    pub failures: u64,
}

/// The stages of a move, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MoveStage {
    /// The app goes to the new node.
    Out,
    /// It has failed there, and returns.
    Back,
    /// The move has ended. Also stands for stages that this version doesn't know.
    #[serde(other)]
    Done,
}

/// Who has asked for a move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MoveKind {
    /// A runner with an untried release. Its move cancels no other one.
    Trial,
    /// The removal of the app's node. The app must leave even if a worker then fails.
    Removal,
    /// `quire app move`.
    #[default]
    #[serde(other)]
    Manual,
}

impl MoveKind {
    /// Whether this is the default.
    pub fn is_manual(&self) -> bool {
        *self == MoveKind::Manual
    }

    /// The [`AppMove::start_timeout_ms`] of a move. Nobody can give a trial a timeout, and the app serves nowhere meanwhile.
    /// So the new release gets twice the time that the last one has taken.
    pub fn start_timeout_ms(self, last_ms: Option<u64>) -> Option<u64> {
        (self == MoveKind::Trial).then(|| last_ms.unwrap_or(0).saturating_mul(2).max(MIN_START_TIMEOUT_MS))
    }
}

/// How long the leader has watched a stage of a move.
#[derive(Clone, Copy, Debug, Default)]
pub struct MoveTimes {
    /// Since it began.
    pub elapsed: Duration,
    /// Since [`AppRunners::awaits_start`] was last false.
    pub starting: Duration,
    /// Since [`AppMove::is_running`] was last false.
    pub uptime: Duration,
}

/// The runners that one node has for a `--single` app.
#[derive(Clone, Debug, Default)]
pub struct AppRunners {
    /// The app's own; the active one if there are several.
    pub primary: RunReport,
    /// Those of its workers, including any that have failed and departed.
    pub workers: Vec<RunReport>,
    /// See [`NodeApps::time`].
    pub time: u64,
}

impl AppRunners {
    /// `None` if the app has no runner there that reports.
    pub fn find(node: &NodeApps, app: &str) -> Option<AppRunners> {
        let primaries = node.runs.iter().filter(|run| run.single && run.app == app && !run.is_silent);
        let primary = primaries.max_by_key(|run| run.since)?.clone();
        let failed = node.departed.iter().filter(|run| run.ending == Some(Ending::Failed));
        let is_worker = |run: &&RunReport| run.is_service && run.with.as_deref() == Some(app);
        let workers = Vec::from_iter(node.runs.iter().chain(failed).filter(is_worker).cloned());
        Some(AppRunners { primary, workers, time: node.time })
    }

    /// Whether the app has been spawned, and neither has passed its start nor is busy with the requests that have waited.
    pub fn awaits_start(&self) -> bool {
        self.primary.phase == Some(AppPhase::Starting) && !self.primary.is_backlogged
    }

    /// A worker is sound unless it is known to fail. It may still be waiting for an app that has just started.
    pub fn former_workers(&self) -> FormerWorkers {
        let mut former = FormerWorkers::default();
        for worker in &self.workers {
            let has_recovered = worker.since.is_some_and(|since| elapsed(since, self.time) >= WORKER_UPTIME);
            // A worker that has crashed after a long run would pass the move's check.
            let is_early = |exit: &ExitRecord| Duration::from_millis(exit.uptime_ms) < WORKER_UPTIME;
            if self.failure_of(worker).is_some_and(is_early) && !has_recovered {
                former.failing.insert(worker.app.clone());
            } else {
                former.has_sound = true;
            }
        }
        former
    }

    /// A worker's last failure beside the running app, or that of its runner.
    fn failure_of<'a>(&self, worker: &'a RunReport) -> Option<&'a ExitRecord> {
        let exit = worker.exits.iter().find(|exit| exit.failed)?;
        let is_current = self.primary.since.is_none_or(|since| exit.time >= since);
        (is_current || worker.ending.is_some()).then_some(exit)
    }
}

impl AppMove {
    /// A move in its first stage, with the default timeout's rules and without workers.
    pub fn new(id: u64, from: MoveEnd, to: MoveEnd, timeout_ms: u64) -> AppMove {
        AppMove {
            id,
            from,
            to,
            timeout_ms,
            fails_fast: true,
            start_timeout_ms: None,
            workers: None,
            stage: MoveStage::Out,
            error: None,
            returned: None,
        }
    }

    /// Where the app goes in the current stage.
    pub fn target(&self) -> Option<MoveEnd> {
        match self.stage {
            MoveStage::Out => Some(self.to),
            MoveStage::Back => Some(self.from),
            MoveStage::Done => None,
        }
    }

    /// What a start on this node has to do with the move.
    pub fn origin_on(&self, node: u64) -> StartOrigin {
        match self.target() {
            Some(target) if target.node != node => StartOrigin::Other,
            Some(_) if self.from.node == node => StartOrigin::Return,
            Some(_) => StartOrigin::Move,
            None => StartOrigin::Other,
        }
    }

    /// Whether the app has passed its start on the target, and all workers that count are running there.
    pub fn is_running(&self, target: &AppRunners) -> bool {
        target.primary.phase == Some(AppPhase::Healthy) && self.waiting_worker(target).is_none()
    }

    /// The next stage, if the current one is over. `target` is `None` if the target's runner is gone.
    pub fn advance(&self, target: Option<&AppRunners>, times: MoveTimes) -> Option<AppMove> {
        let result = match target {
            Some(target) => self.judge(target, times)?,
            None => Err("its `quire run` has stopped or doesn't respond".to_owned()),
        };
        Some(match (self.stage, result) {
            (MoveStage::Out, Ok(())) => AppMove { stage: MoveStage::Done, ..self.clone() },
            (MoveStage::Out, Err(why)) => {
                AppMove { stage: MoveStage::Back, error: Some(why), ..self.clone() }
            }
            (MoveStage::Back, result) => {
                AppMove { stage: MoveStage::Done, returned: Some(result), ..self.clone() }
            }
            (MoveStage::Done, _) => return None,
        })
    }

    /// Whether the start on the target has passed or failed, once that is decided.
    fn judge(&self, target: &AppRunners, times: MoveTimes) -> Option<Result<(), String>> {
        let (run, mut timeout) = (&target.primary, Duration::from_millis(self.timeout_ms));
        if self.stage == MoveStage::Back {
            timeout = timeout.max(MIN_RETURN_TIMEOUT);
        }
        if run.failures != self.target()?.failures {
            let exit = run.exits.iter().find(|exit| exit.failed);
            return Some(
                Err(exit.map_or("its `quire run` was restarted".into(), |exit| exit.reason.clone())),
            );
        }
        if run.phase == Some(AppPhase::Healthy) {
            return self.judge_workers(target, times, timeout.saturating_add(WORKER_TIMEOUT));
        }
        if let Some(why) = run.start_error.as_ref().filter(|_| self.fails_fast) {
            return Some(Err(format!("it fails its health check: {why}")));
        }
        if let Some(limit_ms) = self.start_timeout_ms
            && self.stage == MoveStage::Out
            && times.starting >= Duration::from_millis(limit_ms)
        {
            let limit = Duration::from_secs(limit_ms / 1000);
            return Some(Err(format!(
                "it wasn't healthy within {limit:?} of its start. If it is only slow, `quire app move` gives it {timeout:?}"
            )));
        }
        if times.elapsed < timeout {
            return None;
        }
        Some(Err(match run.phase {
            Some(AppPhase::Releasing) => format!("its release command hasn't ended within {timeout:?}"),
            _ => format!("it wasn't healthy within {timeout:?}"),
        }))
    }

    fn judge_workers(
        &self,
        target: &AppRunners,
        times: MoveTimes,
        timeout: Duration,
    ) -> Option<Result<(), String>> {
        // An app that has returned has nowhere else to go.
        let Some(former) = self.workers.as_ref().filter(|_| self.stage == MoveStage::Out) else {
            return Some(Ok(()));
        };
        if !former.has_sound && self.workers_on(target).next().is_none() {
            return Some(Ok(()));
        }
        for worker in self.workers_on(target) {
            if let Some(exit) = target.failure_of(worker) {
                return Some(Err(format!("its worker {} has failed ({})", worker.app, exit.reason)));
            }
        }
        match self.waiting_worker(target) {
            None => (times.uptime >= WORKER_UPTIME).then_some(Ok(())),
            Some(worker) => {
                (times.elapsed >= timeout).then(|| Err(format!("its worker {} hasn't started", worker.app)))
            }
        }
    }

    fn workers_on<'a>(&self, target: &'a AppRunners) -> impl Iterator<Item = &'a RunReport> {
        let counts =
            |worker: &&RunReport| self.workers.as_ref().is_some_and(|it| !it.failing.contains(&worker.app));
        target.workers.iter().filter(counts)
    }

    fn waiting_worker<'a>(&self, target: &'a AppRunners) -> Option<&'a RunReport> {
        self.workers_on(target).find(|worker| worker.since.is_none() || worker.is_silent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const APP_SINCE: u64 = 50_000;

    fn worker(name: &str, since: Option<u64>, failed_at: Option<u64>) -> RunReport {
        let exits = Vec::from_iter(failed_at.map(|time| ExitRecord::failure(time, "exit status: 1".into())));
        RunReport { app: name.into(), since, exits, ..RunReport::default() }
    }

    fn runners(workers: Vec<RunReport>) -> AppRunners {
        let primary =
            RunReport { phase: Some(AppPhase::Healthy), since: Some(APP_SINCE), ..RunReport::default() };
        AppRunners { primary, workers, time: 100_000 }
    }

    #[test]
    fn only_workers_that_fail_beside_the_running_app_are_unsound() {
        let mut killed = worker("killed once", Some(99_000), Some(98_000));
        killed.exits[0].uptime_ms = 40_000;
        let source = runners(vec![
            killed,
            worker("running", Some(60_000), None),
            worker("waiting", None, Some(APP_SINCE - 1)),
            worker("recovered", Some(70_000), Some(69_000)),
            worker("looping", Some(99_000), Some(98_000)),
            worker("twins", Some(60_000), None),
            worker("twins", None, Some(98_000)),
        ]);
        let failing = ["looping", "twins"].map(String::from).into();
        assert_eq!(source.former_workers(), FormerWorkers { has_sound: true, failing });
    }

    #[test]
    fn a_move_waits_for_all_workers_but_those_that_were_failing() {
        let [from, to] = [1, 2].map(|node| MoveEnd { node, failures: 0 });
        let former = FormerWorkers { has_sound: false, failing: ["other".into()].into() };
        let current = AppMove { workers: Some(former), ..AppMove::new(1, from, to, 5000) };
        let after = |worker, elapsed, uptime| {
            let [elapsed, uptime] = [elapsed, uptime].map(Duration::from_secs);
            let times = MoveTimes { elapsed, uptime, ..MoveTimes::default() };
            let next = current.advance(Some(&runners(vec![worker])), times)?;
            Some(next.error.unwrap_or_else(|| "done".into()))
        };
        assert_eq!(after(worker("mail", Some(60_000), None), 13, 9), None);
        assert_eq!(after(worker("mail", Some(60_000), Some(APP_SINCE - 1)), 14, 10).unwrap(), "done");
        assert_eq!(after(worker("other", None, Some(60_000)), 4, 0).unwrap(), "done");
        let failed = after(worker("mail", Some(61_000), Some(60_000)), 4, 1);
        assert_eq!(failed.unwrap(), "its worker mail has failed (exit status: 1)");
        assert_eq!(after(worker("mail", None, None), 34, 0), None);
        assert_eq!(after(worker("mail", None, None), 35, 0).unwrap(), "its worker mail hasn't started");
    }

    #[test]
    fn only_a_trial_limits_the_apps_start_and_not_its_migration_or_its_return() {
        let [from, to] = [1, 2].map(|node| MoveEnd { node, failures: 0 });
        let manual = AppMove::new(1, from, to, 300_000);
        let trial = AppMove { start_timeout_ms: Some(60_000), ..manual.clone() };
        let back = AppMove { stage: MoveStage::Back, ..trial.clone() };
        let mut target = runners(Vec::new());
        target.primary.phase = Some(AppPhase::Starting);
        let stage_after = |current: &AppMove, starting| {
            let [elapsed, starting] = [200, starting].map(Duration::from_secs);
            let times = MoveTimes { elapsed, starting, ..MoveTimes::default() };
            current.advance(Some(&target), times).map(|next| next.stage)
        };
        assert_eq!(stage_after(&trial, 59), None);
        assert_eq!(stage_after(&trial, 60), Some(MoveStage::Back));
        assert_eq!(stage_after(&manual, 200), None);
        assert_eq!(stage_after(&back, 200), None);
    }

    /// An app that needs over a minute to start must still be able to update.
    #[test]
    fn a_trial_allows_twice_the_start_of_the_last_release() {
        assert_eq!(MoveKind::Trial.start_timeout_ms(None), Some(60_000));
        assert_eq!(MoveKind::Trial.start_timeout_ms(Some(3000)), Some(60_000));
        assert_eq!(MoveKind::Trial.start_timeout_ms(Some(80_000)), Some(160_000));
        assert_eq!(MoveKind::Manual.start_timeout_ms(Some(80_000)), None);
    }
}
