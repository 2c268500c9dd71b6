//! The life of an app under one `quire run`, as a state machine. Its effects are the claim, the hooks, the files, the
//! process and the proxy; `quire-node-run` performs them. It has no clock: a timer is an effect, and its end an event.
//!
//! ```text
//! Standby ─► Activating ─► Preparing ─► (Releasing) ─► Starting ─► Healthy ─► Draining ─► Stopping
//!  ▲   ▲                                                                                     │
//!  │   ├──────────────────── Deactivating ◄── (Restarting) ◄── Flushing ◄────────────────────┘
//!  │   └── Backoff ◄───────────┤
//! Deferring ◄─┘                └─► (HandingOver) ─► Closing ─► Ended
//! ```
//!
//! An app without `--single` has no claim and no hooks, and goes from `Restarting` to `Preparing`.
//!
//! At most one task is under way: each effect that [`AppEvent::Finished`] ends cancels the previous one. Hooks and
//! flushes are never cancelled. `model.rs` checks these invariants on three nodes:
//!
//! - One instance of the app is active, apart from those on paused machines.
//! - A runner releases its claim only after its app has ended and `--on-standby` has run.
//! - `--on-active` and `--on-standby` alternate around each start, also if the runner is killed.
//! - An app ends up serving if any node can serve it. A crash loop doesn't count as serving.
//! - A move gives no request to a start that may fail, and no request waits for ever.
//! - An app that has served, and no longer does, is reported.
//! - An app that fails on every node comes to rest, and so does a move.
//! - A release starts only after its release command has succeeded, and a move succeeds only if the whole release works.
//! - No probe passes for a release that has passed nowhere, so a rolling update to a broken one stops at its first machine.
//!
//! **Starts.** A start *fails* if the app exits before its first pass, or is [`ProbeVerdict::Broken`]. The app then goes to a
//! ready standby, which this node isn't until the app passes here or there is a reason to retry. Without one, it keeps running or
//! is restarted. During a move, the leader sees the same failure, and names the origin as that standby. A failed start of a
//! pinned release says nothing about the deployed one, so that is started next.
//!
//! **Releases.** The release command is the first process of a start that [needs it](crate::release::PassedReleases::needs_command),
//! and its failure is a failed start. A runner with `--release` asks once for a move that tries its release, and serves no clients
//! until that release has passed somewhere.
//!
//! **Restarts.** A restart takes a new claim, which waits for the sidecars, and ensures that all transactions of the last
//! start are decided. If there are sidecars, it keeps the claim and the files instead, and goes from the exit to
//! `Restarting`, through both hooks, and to `Preparing`. Such an app must expect commits that it hasn't made in any case.
//!
//! **Rounds.** A runner whose `--on-active` has failed, or that has given up a failed start or an app with `--health`,
//! *defers* for one round: it requests the claim only if no other runner does. If it gets the claim nevertheless, it keeps
//! the app until a runner that doesn't defer stands by.

mod effect;
mod event;
#[cfg(test)]
mod model;
mod observation;
#[cfg(test)]
mod tests;

pub use effect::{AppEffect, StartOutcome};
pub use event::{AppEvent, AppExit, SpawnedApp};
pub use observation::{AppDestination, AppObservation};

use crate::health::ProbeVerdict;
use crate::release::ReleaseTrial;
use crate::{AppPhase, CRASH_LOOP_FAILURES, Ending, Whereabouts};
use std::time::Duration;

/// Outside a move, a start of an app that has served is an outage after this long.
pub const OVERDUE_AFTER: Duration = Duration::from_secs(15);
/// Outside a move, an app gets requests after this long even if it isn't healthy, as some of its pages may work.
/// That leaves a slow app the time for three errors, and is less than the proxy holds a request.
const HOLD_TIMEOUT: Duration = Duration::from_secs(20);

/// The flags on which the decisions depend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RunPolicy {
    /// `--single`.
    pub single: bool,
    /// `--restart`.
    pub restarts: bool,
    /// `--health`.
    pub has_health: bool,
    /// `--release`.
    pub has_release_id: bool,
    /// `--release-command`.
    pub has_release_command: bool,
}

/// Whose connections a machine's proxy accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyAccess {
    /// Nobody's: it doesn't listen.
    Closed,
    /// Those that standbys forward. Its own clients wait, as one of them may be the probe of a rolling update.
    Standbys,
    /// Everybody's.
    Open,
}

/// What follows the current start. Later variants override earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Next {
    Restart,
    StandBy,
    Offer,
    End(Ending),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Hook {
    OnActive,
    OnStandby,
}

/// The last deadline that a start has passed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum StartAge {
    #[default]
    Young,
    /// [`OVERDUE_AFTER`].
    Overdue,
    /// [`HOLD_TIMEOUT`].
    HoldOver,
}

/// The process of the app or of its release command, from its spawn to its exit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Process {
    is_pinned: bool,
    /// See [`SpawnedApp::has_served`].
    has_served: bool,
    /// The verdict of the start's last probe.
    verdict: Option<ProbeVerdict>,
    /// Whether it is being stopped because it fails its probes.
    is_given_up: bool,
}

/// The state of one runner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AppMachine {
    policy: RunPolicy,
    phase: AppPhase,
    /// `None` while nothing has ended the current start.
    next: Option<Next>,
    has_claim: bool,
    /// Whether a restart is under way for which the files and the sidecars keep the claim.
    keeps_claim: bool,
    /// Whether `--on-standby` is due.
    is_activated: bool,
    process: Option<Process>,
    /// It counts from the start's first process.
    age: StartAge,
    /// `None` without `--release`.
    trial: Option<ReleaseTrial>,
    /// The hook whose failure still matters.
    failed_hook: Option<Hook>,
    has_failed_to_start: bool,
    /// Whether the last start has responded with errors.
    had_start_errors: bool,
    /// How many deploys there had been at the last start or retry.
    deploys: u64,
    defers: bool,
    has_standby: bool,
    has_ready_standby: bool,
    is_target: bool,
}

impl AppMachine {
    /// Starts a runner. `was_active` means that its predecessor has ended without `--on-standby`.
    pub fn start(policy: RunPolicy, was_active: bool) -> (AppMachine, Vec<AppEffect>) {
        let mut machine = AppMachine {
            policy,
            phase: AppPhase::Standby,
            next: None,
            has_claim: false,
            keeps_claim: false,
            is_activated: policy.single && was_active,
            process: None,
            age: StartAge::Young,
            trial: (policy.single && policy.has_release_id).then_some(ReleaseTrial::Due),
            failed_hook: None,
            has_failed_to_start: false,
            had_start_errors: false,
            deploys: 0,
            defers: false,
            has_standby: false,
            has_ready_standby: false,
            is_target: false,
        };
        let effects = if machine.is_activated { machine.deactivate() } else { machine.begin() };
        (machine, effects)
    }

    /// What the runner is doing.
    pub fn phase(&self) -> AppPhase {
        self.phase
    }

    /// Whether the proxy connects new clients to the app on this machine. Otherwise they wait.
    pub fn admits_requests(&self) -> bool {
        // Whatever responds before the spawn isn't this app.
        let Some(process) = self.process else { return false };
        if !self.phase.serves() {
            return false;
        }
        if !self.policy.has_health || self.responds() {
            return true;
        }
        // A move can still go back.
        if self.is_target {
            return false;
        }
        // A failed start that keeps running has no standby to go to.
        process.verdict == Some(ProbeVerdict::Broken) || self.age == StartAge::HoldOver
    }

    /// A probe of the app's port must not pass for a release that is untried, even if another machine serves the app.
    pub fn proxy_access(&self) -> ProxyAccess {
        match self.trial {
            None | Some(ReleaseTrial::Passed) => ProxyAccess::Open,
            Some(_) if self.admits_requests() => ProxyAccess::Standbys,
            Some(_) => ProxyAccess::Closed,
        }
    }

    /// See [`RunReport::trial`](crate::RunReport::trial).
    pub fn trial(&self) -> Option<ReleaseTrial> {
        self.trial
    }

    /// Whether workers may begin. They don't wait for the app's other ports, which may be their own.
    pub fn admits_workers(&self) -> bool {
        matches!(self.verdict(), Some(ProbeVerdict::AwaitsPorts | ProbeVerdict::Passed))
    }

    /// See [`RunReport::responds`](crate::RunReport::responds).
    pub fn responds(&self) -> bool {
        use ProbeVerdict::{AwaitsPorts, Passed, Settling};
        self.policy.has_health && matches!(self.verdict(), Some(Settling | AwaitsPorts | Passed))
    }

    /// When [`AppEvent::DeadlinePassed`] is due, counted from the start's first process.
    pub fn next_deadline(&self) -> Option<Duration> {
        match self.age {
            _ if self.process.is_none() || !self.phase.is_starting() => None,
            StartAge::Young => Some(OVERDUE_AFTER),
            StartAge::Overdue => Some(HOLD_TIMEOUT),
            StartAge::HoldOver => None,
        }
    }

    /// Whether the start takes so long that it is an outage. Only a first installation and a move are excused.
    pub fn is_overdue(&self) -> bool {
        let Some(process) = self.process else { return false };
        if !self.phase.is_starting() || self.age < StartAge::Overdue {
            return false;
        }
        // A failed start is reported as such.
        process.has_served && !self.is_target && process.verdict != Some(ProbeVerdict::Broken)
    }

    /// Whether the last failure of a hook still matters.
    pub fn has_failed_hook(&self) -> bool {
        self.failed_hook.is_some()
    }

    /// See [`RunReport::had_start_errors`](crate::RunReport::had_start_errors).
    pub fn had_start_errors(&self) -> bool {
        self.had_start_errors
    }

    /// Whether the last start that was decided here has failed, so that this node is no ready standby.
    pub fn has_failed_to_start(&self) -> bool {
        self.has_failed_to_start
    }

    /// Why the runner ends, once that is decided.
    pub fn ending(&self) -> Option<Ending> {
        match self.next {
            Some(Next::End(ending)) => Some(ending),
            _ => None,
        }
    }

    /// Handles an event, and returns the effects in their order. Events that don't apply to the phase are ignored.
    pub fn step(&mut self, event: AppEvent) -> Vec<AppEffect> {
        use AppPhase::{
            Closing, Draining, HandingOver, Healthy, Preparing, Releasing, Standby, Starting, Stopping,
        };
        match (event, self.phase) {
            (AppEvent::Granted, Standby) => {
                self.has_claim = true;
                self.begin_trial();
                self.activate()
            }
            (AppEvent::ClaimLost, _) if self.process.is_some() => {
                [vec![AppEffect::Kill], self.evict()].concat()
            }
            (AppEvent::ClaimLost | AppEvent::Evicted, _) => self.evict(),
            (AppEvent::Finished { is_ok }, _) => self.finish(is_ok),
            (AppEvent::Prepared { needs_command }, Preparing) => {
                self.keeps_claim = false;
                if needs_command && self.policy.has_release_command {
                    return self.enter(Releasing, AppEffect::SpawnReleaseCommand);
                }
                self.enter(Starting, AppEffect::Spawn)
            }
            (AppEvent::Spawned(spawned), Releasing | Starting) => {
                let SpawnedApp { deploys, is_pinned, has_served } = spawned;
                self.process = Some(Process { is_pinned, has_served, ..Process::default() });
                (self.deploys, self.had_start_errors) = (deploys, false);
                Vec::new()
            }
            (AppEvent::Probed { verdict, has_errors }, Starting) => self.probe_start(verdict, has_errors),
            (AppEvent::Probed { verdict: ProbeVerdict::Unresponsive, .. }, Healthy) if !self.stays_put() => {
                self.give_up()
            }
            (AppEvent::DeadlinePassed, Releasing | Starting) => {
                self.age = if self.age == StartAge::Young { StartAge::Overdue } else { StartAge::HoldOver };
                Vec::new()
            }
            (AppEvent::ReleaseCommandPassed, Releasing) => {
                self.process = None;
                self.enter(Starting, AppEffect::Spawn)
            }
            (AppEvent::Exited(exit), Releasing | Starting | Healthy | Draining | Stopping) => self.exit(exit),
            // A repeated signal is impatient.
            (AppEvent::Stop(_), HandingOver | Closing) => {
                self.phase = AppPhase::Ended;
                Vec::new()
            }
            (AppEvent::Stop(_), Stopping) if self.ending().is_some() => vec![AppEffect::Terminate],
            (AppEvent::Stop(ending), _) => {
                // A runner that fails has lost its node, and with it the claim.
                self.has_claim &= ending != Ending::Failed;
                self.leave(Next::End(ending), ending != Ending::Failed && self.ending().is_none())
            }
            (AppEvent::Observed(observation), _) => {
                [self.observe(observation), self.review_failure(observation)].concat()
            }
            (AppEvent::RoundOver, phase) => {
                // The next takeover tries `--on-active` again.
                if phase.stands_by() && self.failed_hook == Some(Hook::OnActive) {
                    self.failed_hook = None;
                }
                self.end_round()
            }
            _ => Vec::new(),
        }
    }

    fn verdict(&self) -> Option<ProbeVerdict> {
        self.process?.verdict
    }

    fn is_given_up(&self) -> bool {
        self.process.is_some_and(|process| process.is_given_up)
    }

    fn begin_trial(&mut self) {
        if self.trial == Some(ReleaseTrial::Due) {
            self.trial = Some(ReleaseTrial::Begun);
        }
    }

    fn evict(&mut self) -> Vec<AppEffect> {
        if !std::mem::take(&mut self.has_claim) {
            return Vec::new();
        }
        self.leave(Next::StandBy, false)
    }

    fn probe_start(&mut self, verdict: ProbeVerdict, has_errors: bool) -> Vec<AppEffect> {
        let Some(process) = &mut self.process else { return Vec::new() };
        process.verdict = Some(verdict);
        self.had_start_errors |= has_errors;
        match verdict {
            ProbeVerdict::Passed => {
                // That disproves a failed start, but not a later failure.
                if self.has_failed_to_start {
                    (self.has_failed_to_start, self.defers) = (false, false);
                }
                self.enter(AppPhase::Healthy, AppEffect::RecordPass { warms_up: self.had_start_errors })
            }
            ProbeVerdict::Broken if process.is_pinned => self.give_up(),
            ProbeVerdict::Broken => {
                self.has_failed_to_start = true;
                // A move may give the app more time.
                let can_leave = self.has_ready_standby && !self.is_target;
                if can_leave { self.give_up() } else { Vec::new() }
            }
            ProbeVerdict::Unresponsive if !self.is_target && !self.stays_put() => self.give_up(),
            _ => Vec::new(),
        }
    }

    fn observe(&mut self, observation: AppObservation) -> Vec<AppEffect> {
        use AppPhase::{Closing, Deferring, HandingOver, Standby};
        let AppObservation { holder, is_vacant, destination, has_standby, has_ready_standby, .. } =
            observation;
        self.has_standby = has_standby;
        self.has_ready_standby = has_ready_standby && self.policy.single;
        if destination != AppDestination::Unknown {
            self.is_target = destination == AppDestination::Here;
        }
        if self.is_target {
            self.begin_trial();
        }
        if observation.has_passed_release && self.trial.is_some() {
            self.trial = Some(ReleaseTrial::Passed);
        }
        let is_elsewhere = holder == Whereabouts::Elsewhere;
        let must_leave = matches!(destination, AppDestination::Elsewhere | AppDestination::Back);
        match self.phase {
            Standby if is_elsewhere && self.defers && !self.is_target => {
                self.enter(Deferring, AppEffect::ReleaseClaim)
            }
            Deferring if is_vacant || self.is_target => self.enter(Standby, AppEffect::RequestClaim),
            HandingOver if is_elsewhere => self.enter(Closing, AppEffect::Close),
            phase if must_leave && self.has_claim && !self.is_given_up() => {
                // The move has timed out, or a worker has failed. One that is cancelled says nothing about this node.
                let has_process = phase.is_starting() || phase == AppPhase::Healthy;
                self.has_failed_to_start |= has_process && destination == AppDestination::Back;
                self.leave(Next::StandBy, true)
            }
            _ => Vec::new(),
        }
    }

    /// On a standby: ends a failed start and a pin, if a deploy or the app's start elsewhere has outdated them.
    fn review_failure(&mut self, observation: AppObservation) -> Vec<AppEffect> {
        let mut effects = Vec::new();
        if !self.phase.stands_by() {
            return effects;
        }
        let is_redeployed = observation.deploys != self.deploys;
        // The app has passed elsewhere after errors, so they are just how it starts.
        let was_warming_up = self.had_start_errors && observation.had_errors_elsewhere;
        if is_redeployed || was_warming_up {
            (self.deploys, self.has_failed_to_start) = (observation.deploys, false);
            effects = self.end_round();
        }
        if observation.has_passed_elsewhere {
            effects.push(AppEffect::ReviewPin);
        }
        effects
    }

    fn end_round(&mut self) -> Vec<AppEffect> {
        self.defers = false;
        if self.phase == AppPhase::Deferring { self.begin() } else { Vec::new() }
    }

    /// Stops an app that fails its probes.
    fn give_up(&mut self) -> Vec<AppEffect> {
        if let Some(process) = &mut self.process {
            process.is_given_up = true;
        }
        self.enter(AppPhase::Stopping, AppEffect::Terminate)
    }

    fn flush(&mut self, has_claim: bool) -> Vec<AppEffect> {
        self.keeps_claim = false;
        self.enter(AppPhase::Flushing, AppEffect::Flush { has_claim })
    }

    fn enter(&mut self, phase: AppPhase, effect: AppEffect) -> Vec<AppEffect> {
        self.phase = phase;
        vec![effect]
    }

    /// Whether the app has failed on every node that could run it.
    fn stays_put(&self) -> bool {
        self.defers && !self.has_standby && !self.is_target
    }

    /// Begins the next start.
    fn begin(&mut self) -> Vec<AppEffect> {
        match self.next.take() {
            _ if !self.policy.single => self.enter(AppPhase::Preparing, AppEffect::Prepare),
            next if self.defers && next != Some(Next::Restart) => {
                self.phase = AppPhase::Deferring;
                Vec::new()
            }
            _ => self.enter(AppPhase::Standby, AppEffect::RequestClaim),
        }
    }

    /// Ends the current start, if there is one.
    fn leave(&mut self, next: Next, drains: bool) -> Vec<AppEffect> {
        use AppPhase::{
            Backoff, Deferring, Draining, Healthy, Preparing, Releasing, Restarting, Standby, Starting,
        };
        if self.ending().is_none() {
            self.next = self.next.max(Some(next));
        }
        match self.phase {
            Standby | Deferring | Backoff => self.release(),
            Restarting | Preparing if self.keeps_claim => self.flush(self.has_claim),
            Preparing => self.flush(false),
            Releasing => self.enter(AppPhase::Stopping, AppEffect::Terminate),
            Starting | Healthy if drains => self.enter(Draining, AppEffect::Drain),
            Starting | Healthy | Draining if !drains => self.enter(AppPhase::Stopping, AppEffect::Terminate),
            Restarting => self.deactivate(),
            _ => Vec::new(),
        }
    }

    fn finish(&mut self, is_ok: bool) -> Vec<AppEffect> {
        self.record_hook(is_ok);
        match self.phase {
            AppPhase::Activating if self.next.is_some() => self.abandon_start(),
            AppPhase::Activating if is_ok || self.stays_put() => {
                let effect = if self.keeps_claim { AppEffect::Resume } else { AppEffect::Prepare };
                self.enter(AppPhase::Preparing, effect)
            }
            AppPhase::Activating => {
                [self.fail(StartOutcome::NotSpawned, Next::Offer, true), self.abandon_start()].concat()
            }
            AppPhase::Preparing => {
                let failed = self.fail(StartOutcome::NotSpawned, Next::Offer, self.policy.has_health);
                [failed, self.leave(Next::Offer, false)].concat()
            }
            AppPhase::Draining => self.enter(AppPhase::Stopping, AppEffect::Terminate),
            AppPhase::Flushing if self.next == Some(Next::Restart) => {
                self.enter(AppPhase::Restarting, AppEffect::AwaitRestart)
            }
            AppPhase::Flushing | AppPhase::Restarting => self.deactivate(),
            AppPhase::Deactivating if self.keeps_claim && self.next == Some(Next::Restart) => {
                self.next = None;
                self.activate()
            }
            AppPhase::Deactivating => self.abandon_start(),
            AppPhase::Backoff => self.begin(),
            AppPhase::HandingOver => self.enter(AppPhase::Closing, AppEffect::Close),
            AppPhase::Closing => {
                self.phase = AppPhase::Ended;
                Vec::new()
            }
            _ => Vec::new(),
        }
    }

    /// Keeps track of the hook that has just ended, if any.
    fn record_hook(&mut self, is_ok: bool) {
        self.failed_hook = match (self.phase, is_ok) {
            (AppPhase::Activating, false) => Some(Hook::OnActive),
            (AppPhase::Deactivating, false) => Some(Hook::OnStandby),
            (AppPhase::Activating, true) => None,
            // A failure of `--on-active` stays, as it would fail the next takeover.
            (AppPhase::Deactivating, true) if self.failed_hook == Some(Hook::OnStandby) => None,
            _ => self.failed_hook,
        };
    }

    fn exit(&mut self, exit: AppExit) -> Vec<AppEffect> {
        let has_health = self.policy.has_health;
        let Process { verdict, is_pinned, is_given_up, .. } = self.process.take().unwrap_or_default();
        self.age = StartAge::Young;
        let has_passed = verdict == Some(ProbeVerdict::Passed);
        let failure = if has_passed { StartOutcome::Crash } else { StartOutcome::FailedStart };
        let mut effects = Vec::new();
        // Nobody has stopped the runner, so this may be a crash.
        if self.ending().is_none() && matches!(exit, AppExit::Ended { is_success: true, is_server: true, .. })
        {
            effects.push(AppEffect::MarkRequired);
        }
        match (self.next, exit) {
            (Some(Next::End(_)), _) => {}
            (_, AppExit::Stopped(ending)) => self.next = Some(Next::End(ending)),
            (Some(_), _) if is_given_up => effects.push(AppEffect::RecordExit(failure)),
            (Some(_), _) => effects.push(AppEffect::RecordExit(StartOutcome::Stopped)),
            // Some servers exit with 0 after an error.
            (None, AppExit::Ended { is_success: true, is_server, .. }) if !has_health => {
                self.next = Some(Next::End(if is_server { Ending::Stopped } else { Ending::Retired }));
            }
            (None, AppExit::Ended { recent_failures, has_sidecars, .. }) => {
                let next = if is_pinned && !has_passed {
                    (self.has_failed_to_start, self.defers) = (false, false);
                    effects.push(AppEffect::DropPin);
                    Next::Restart
                } else {
                    self.has_failed_to_start = !has_passed;
                    self.after_failure(is_given_up, recent_failures + 1 >= CRASH_LOOP_FAILURES)
                };
                let defers = next == Next::Offer && (has_health || self.has_failed_to_start);
                effects.extend(self.fail(failure, next, defers));
                if next == Next::Restart && has_sidecars {
                    self.keeps_claim = true;
                    effects.extend(self.enter(AppPhase::Restarting, AppEffect::AwaitRestart));
                    return effects;
                }
            }
        }
        effects.extend(self.flush(self.has_claim));
        effects
    }

    fn after_failure(&self, is_unresponsive: bool, is_looping: bool) -> Next {
        let RunPolicy { single, restarts, .. } = self.policy;
        if !single {
            return if restarts || is_unresponsive { Next::Restart } else { Next::End(Ending::Failed) };
        }
        if self.has_failed_to_start && (self.has_ready_standby || self.is_target) {
            return Next::Offer;
        }
        // If the cause is this machine, a restart would never pass a probe, and so never be stopped.
        if is_unresponsive && self.has_standby {
            return Next::Offer;
        }
        if self.stays_put() || restarts && !is_looping {
            return Next::Restart;
        }
        // The runner keeps running, as the cluster needs its node.
        Next::Offer
    }

    fn fail(&mut self, outcome: StartOutcome, next: Next, defers: bool) -> Vec<AppEffect> {
        self.next = Some(next);
        let mut effects = vec![AppEffect::RecordExit(outcome)];
        if defers && !self.defers {
            self.defers = true;
            effects.push(AppEffect::StartRound);
        }
        effects
    }

    fn activate(&mut self) -> Vec<AppEffect> {
        self.is_activated = true;
        self.enter(AppPhase::Activating, AppEffect::Activate)
    }

    /// After a hook: gives up what is left of the files, of `--on-active` and of the claim.
    fn abandon_start(&mut self) -> Vec<AppEffect> {
        if self.keeps_claim { self.flush(self.has_claim) } else { self.deactivate() }
    }

    fn deactivate(&mut self) -> Vec<AppEffect> {
        if std::mem::take(&mut self.is_activated) {
            self.enter(AppPhase::Deactivating, AppEffect::Deactivate)
        } else {
            self.release()
        }
    }

    fn release(&mut self) -> Vec<AppEffect> {
        let hands_over = std::mem::take(&mut self.has_claim) && self.has_standby;
        let effects = match self.next {
            Some(Next::End(_)) if hands_over => self.enter(AppPhase::HandingOver, AppEffect::AwaitHandover),
            Some(Next::End(_)) => self.enter(AppPhase::Closing, AppEffect::Close),
            Some(Next::Offer) => self.enter(AppPhase::Backoff, AppEffect::AwaitOffer),
            _ => self.begin(),
        };
        self.policy.single.then_some(AppEffect::ReleaseClaim).into_iter().chain(effects).collect()
    }
}
