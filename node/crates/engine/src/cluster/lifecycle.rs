//! Drives a node's [`Lifecycle`]: collects its evidence, stores its record, applies its decisions, and runs its task.
//! Nothing here decides what the node may do.

use super::announce::{self, Explained};
use super::client::RETRY_DELAY;
use super::clocks;
pub use super::discovery::RestoreSources;
use super::discovery::{self, Founders};
use crate::node::{Node, state};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use quire_node_core::lifecycle::{
    LeaderState, Lifecycle, LifecycleEvent, LifecycleRecord, MemberListing, Observation, Outcome, Phase,
    Refusal, Task,
};
use quire_vfs::fault;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::{debug, error, info, warn};

/// How often the node is observed while Raft's status doesn't change.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(250);
/// The backoff between attempts to restore the archive.
const RESTORE_BACKOFF: Duration = Duration::from_secs(2);
/// The longest backoff between announcements, and that of a node without a leader.
const MAX_ANNOUNCE_BACKOFF: Duration = Duration::from_secs(5);
const NO_LEADER_BACKOFF: Duration = Duration::from_millis(500);
/// How long tasks may fail before that is logged.
const LOG_DELAY: Duration = Duration::from_secs(5);
/// The interval between further log lines.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Polls the other founders, and returns whether this node may still start the cluster. It can be awaited on any runtime.
pub type Recheck = Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// Makes one attempt to restore an archive, while so many empty nodes wait to join the founders. An error is permanent.
pub type Restorer =
    fn(Arc<Node>, usize, RestoreSources, Recheck) -> BoxFuture<'static, Result<RestoreAttempt, String>>;

/// Starts the log with restored databases, and this node as the only voter.
pub type Install = BoxFuture<'static, Result<(), String>>;

/// The result of an attempt to restore.
pub enum RestoreAttempt {
    /// There is no archive, or it is empty.
    Nothing,
    /// The archive can't be restored now, for this reason.
    Wait(String),
    /// The databases are ready to be installed.
    Staged(Install),
}

/// The result of a task.
enum Finished {
    Discovery(Founders),
    Restore(RestoreAttempt),
    Other(Explained),
}

struct Driver {
    node: Arc<Node>,
    restorer: Restorer,
    lifecycle: Lifecycle,
    /// What `DIR/state` has.
    stored: LifecycleRecord,
    sources: RestoreSources,
    joiners: usize,
    staged: Option<Install>,
    /// Why the last task has not succeeded.
    detail: String,
    /// Consecutive tasks without progress, and when that is logged next.
    failures: Option<(u32, Instant)>,
    /// Consecutive announcements that were accepted, but are still due.
    announcements: u32,
}

/// Runs for as long as the node does.
pub(crate) async fn run(node: Arc<Node>, restorer: Restorer) {
    let (mut status, mut changes) = (node.raft().watch(), node.lifecycle_inputs.subscribe());
    let (mut settings, lifecycle) = (node.settings().cluster(), node.lifecycle());
    let (stored, detail) = (lifecycle.record(), String::new());
    if node.config().restore_from.is_some() && node.raft().is_initialized() {
        warn!(
            "--restore-from is ignored: this data directory already has a cluster. A new copy needs an empty one"
        );
    }
    let mut driver = Driver {
        node,
        restorer,
        lifecycle,
        stored,
        sources: RestoreSources::default(),
        joiners: 0,
        staged: None,
        detail,
        failures: None,
        announcements: 0,
    };
    let (mut task, mut running, mut finished) = (None, pending().boxed(), None);
    let mut leader = None;
    loop {
        driver.lifecycle.step(LifecycleEvent::Observed(observe(&driver.node)));
        // The result of a task that this observation has cancelled is out of date.
        let current = task.filter(|_| task == driver.lifecycle.task());
        let backoff = finished.take().zip(current).map(|(finished, task)| driver.finish(task, finished));
        if let Err(why) = driver.apply().await {
            driver.node.fatal.send_replace(Some(why));
            return;
        }
        // A new leader may succeed where the last one could not.
        let last_leader = std::mem::replace(&mut leader, driver.node.raft().leader().ok());
        let has_new_leader = leader.is_some() && leader != last_leader && task == Some(Task::Announce);
        if backoff.is_some() || has_new_leader || task != driver.lifecycle.task() {
            task = driver.lifecycle.task();
            running = driver.start(task, backoff.unwrap_or_default());
        }
        tokio::select! {
            biased;
            result = &mut running => finished = Some(result),
            Ok(()) = changes.changed() => {}
            Ok(()) = status.changed() => {}
            Ok(()) = settings.changed() => {}
            () = sleep(OBSERVE_INTERVAL) => {}
        }
    }
}

/// What the node's log and Raft show now.
pub(super) fn observe(node: &Node) -> Observation {
    let status = node.raft_status();
    let (listed, is_voter) = (status.peers.get(&node.id()), status.voters.contains(&node.id()));
    // Not in the expression below, which would keep the borrow: the state machine changes settings under its lock.
    let incarnation = node.settings().cluster().borrow().incarnation();
    Observation {
        has_log: node.raft().is_initialized(),
        is_committed: status.committed_index >= status.last_log_index,
        incarnation,
        listing: match listed {
            None => MemberListing::Absent,
            Some(listed) if *listed == node.peer => MemberListing::Current,
            Some(listed) if listed.raft_addr == node.peer.raft_addr => MemberListing::Outdated,
            Some(_) => MemberListing::Moved,
        },
        is_voter,
        other_voters: status.voters.len() - usize::from(is_voter),
        other_members: status.peers.len() - usize::from(listed.is_some()),
        has_removed_members: node.machine().has_removed_members(),
        was_recovered: node.raft().recovered_at() > 0,
        leader: match node.raft().leader() {
            Ok(_) => LeaderState::Live,
            Err(silence) if silence < discovery::silence_timeout(&status) => LeaderState::Unknown,
            Err(_) => LeaderState::Silent,
        },
        has_caught_up: node.has_caught_up(),
        is_stopping: node.is_stopping(),
    }
}

impl Driver {
    /// Passes a task's result to the state machine, and returns the backoff before the next task.
    fn finish(&mut self, task: Task, finished: Finished) -> Duration {
        let (outcome, detail) = match finished {
            Finished::Discovery(Founders { others, sources, joiners, problem }) => {
                let met: Vec<_> = others.keys().copied().chain([self.node.id()]).collect();
                let problem = problem.map(|problem| format!("; {problem}")).unwrap_or_default();
                (self.sources, self.joiners) = (sources, joiners);
                self.lifecycle.step(LifecycleEvent::Discovered(others));
                if self.lifecycle.task() != Some(Task::Discover) {
                    return Duration::ZERO;
                }
                let expect = self.lifecycle.plan().founders.unwrap_or(1);
                self.detail = format!(
                    "waiting for the nodes that are to start the cluster: met {met:?} of {expect}{problem}"
                );
                return self.record_failure(task);
            }
            Finished::Restore(RestoreAttempt::Wait(why)) => {
                self.node.restoring.send_replace(Some(why.clone()));
                (Outcome::Failed, why)
            }
            Finished::Restore(staging) => {
                self.staged =
                    if let RestoreAttempt::Staged(install) = staging { Some(install) } else { None };
                (Outcome::Accepted(None), String::new())
            }
            Finished::Other(explained) => explained,
        };
        self.lifecycle.step(LifecycleEvent::Finished(outcome));
        self.detail = detail;
        if !matches!(outcome, Outcome::Accepted(_)) {
            return self.record_failure(task);
        }
        self.failures = None;
        match task {
            _ if self.lifecycle.task() != Some(task) => Duration::ZERO,
            // A leader that this node can reach, but doesn't hear from, accepts each announcement to no effect.
            Task::Announce => {
                self.announcements += 1;
                announce_backoff(self.announcements - 1)
            }
            // The log may not show the effect yet.
            _ => RETRY_DELAY,
        }
    }

    fn record_failure(&mut self, task: Task) -> Duration {
        let (count, log_at) = self.failures.get_or_insert((0, Instant::now() + LOG_DELAY));
        *count += 1;
        if Instant::now() >= *log_at {
            *log_at = Instant::now() + LOG_INTERVAL;
            match task {
                Task::Discover => info!("{}", self.detail),
                Task::RequestAdmission | Task::Join => warn!("can't join yet: {}", self.detail),
                // A restore reports its own progress, and Raft the lack of a leader.
                Task::Restore => {}
                Task::Announce if self.node.raft().leader().is_err() => debug!("no leader: {}", self.detail),
                _ => warn!("can't update this node's membership yet; retrying: {}", self.detail),
            }
        }
        match task {
            Task::Restore => RESTORE_BACKOFF,
            // Empty nodes at the members' addresses must hear of this one before they start a cluster.
            Task::Announce if self.node.raft().leader().is_err() => {
                announce_backoff(*count).min(NO_LEADER_BACKOFF)
            }
            Task::Announce => announce_backoff(*count),
            _ => RETRY_DELAY,
        }
    }

    /// Puts the state into effect. Fails if the node can't prepare its directory for entering a cluster.
    async fn apply(&mut self) -> Result<(), String> {
        let (node, now) = (self.node.clone(), self.lifecycle);
        let (before, record) = (node.lifecycle(), now.record());
        let was_empty =
            matches!(before.phase(), Phase::Empty | Phase::Restoring) && !node.raft().is_initialized();
        // A restore replaces the files that it needs.
        if was_empty
            && (now.phase() == Phase::Joining || now.phase() == Phase::Founding && self.staged.is_none())
        {
            let registry = node.registry().clone();
            node.context().on_thread(move || registry.disown_files()).await.map_err(text)?.map_err(text)?;
        }
        if record != self.stored {
            let directory = node.config().data_dir.clone();
            match node.context().on_thread(move || state::store(&directory, record)).await {
                Ok(Ok(())) => self.stored = record,
                Ok(Err(error)) if !node.raft().is_initialized() => return Err(error.to_string()),
                // Each later change follows from the log again after a restart, so a full disk must not stop a member.
                failed if record != before.record() => {
                    warn!("can't store the node's state; retrying: {failed:?}")
                }
                _ => {}
            }
        }
        if now.phase() != before.phase() {
            if (before.phase(), now.phase()) == (Phase::Empty, Phase::Joining) {
                fault::point("admission.stored");
            }
            self.change_phase();
        }
        if now.task().is_none() && !matches!(now.phase(), Phase::Refused(_)) {
            (self.failures, self.announcements, self.detail) = (None, 0, String::new());
        }
        node.raft().set_participation(now.participation());
        node.publish_lifecycle(now, &self.detail);
        Ok(())
    }

    fn change_phase(&mut self) {
        let (node, phase) = (&self.node, self.lifecycle.phase());
        info!(phase = phase.as_str(), "lifecycle");
        if !matches!(phase, Phase::Restoring | Phase::Founding) {
            self.staged = None;
        }
        if phase != Phase::Restoring {
            node.restoring.send_replace(None);
        }
        let why = match phase {
            Phase::Refused(Refusal::NonVoterAlone) => {
                Some("--non-voter needs --join: a cluster's first node votes")
            }
            Phase::Refused(Refusal::NeverJoined) => Some(
                "this node was started with --join, but hasn't joined yet. Start it with --join or --join-file again. \
                 To start a new cluster instead, use an empty --data-dir and a new key",
            ),
            Phase::Refused(Refusal::Rejected) | Phase::Removed => Some(self.detail.as_str()),
            _ => None,
        };
        match phase {
            Phase::Refused(_) => _ = node.fatal.send_replace(why.map(str::to_owned)),
            Phase::Removed => error!("{}", self.detail),
            _ => {}
        }
        node.leadership().set_service(self.lifecycle.grants_leases(), why.map(str::to_owned));
        node.registry().open_databases().iter().for_each(|database| database.poll_writers());
    }

    fn start(&mut self, task: Option<Task>, backoff: Duration) -> BoxFuture<'static, Finished> {
        let Some(task) = task else { return pending().boxed() };
        let (node, restorer, sources) = (self.node.clone(), self.restorer, self.sources.clone());
        let joiners = self.joiners;
        let staged = self.staged.take_if(|_| task == Task::Found);
        Box::pin(async move {
            if !backoff.is_zero() {
                sleep(backoff).await;
            }
            let result = match task {
                Task::RequestAdmission => Ok(Finished::Other(announce::request_admission(&node).await)),
                Task::Join => Ok(Finished::Other(announce::join(&node).await)),
                Task::Announce => {
                    Ok(Finished::Other(announce::announce(&node, node.lifecycle().wants_vote()).await))
                }
                Task::CheckAddress => Ok(Finished::Other(announce::check_address(&node).await)),
                Task::CheckPeers => discovery::check_peers(&node).await.map(accepted).map_err(text),
                Task::Discover => {
                    discovery::poll_founders(&node).await.map(Finished::Discovery).map_err(text)
                }
                Task::Restore => {
                    clocks::compare_founders(&node).await;
                    restorer(node.clone(), joiners, sources, recheck(node)).await.map(Finished::Restore)
                }
                Task::Found => match staged {
                    Some(install) => install.await.map(accepted),
                    None => {
                        info!("starting a cluster");
                        node.raft()
                            .initialize([(node.id(), node.peer.clone())].into())
                            .await
                            .map(accepted)
                            .map_err(text)
                    }
                },
            };
            result.unwrap_or_else(|why| Finished::Other((Outcome::Rejected, why)))
        })
    }
}

fn announce_backoff(attempts: u32) -> Duration {
    (RETRY_DELAY * 2_u32.pow(attempts.min(8))).min(MAX_ANNOUNCE_BACKOFF)
}

fn accepted((): ()) -> Finished {
    Finished::Other((Outcome::Accepted(None), String::new()))
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

fn recheck(node: Arc<Node>) -> Recheck {
    Arc::new(move || {
        let task_node = node.clone();
        let polled = node.spawn(async move {
            let founders = discovery::poll_founders(&task_node).await;
            let lifecycle = task_node.lifecycle();
            lifecycle.task() == Some(Task::Restore)
                && founders.is_ok_and(|founders| lifecycle.plan().may_found(&founders.others))
        });
        Box::pin(async move { polled.await.unwrap_or(false) })
    })
}
