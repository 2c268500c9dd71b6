//! The life of an app under one `quire run`, as a state machine. Its effects are the claim, the hooks, the files, the
//! process and the proxy; `quire-node-run` performs them. It has no clock: a timer is an effect, and its end an event.
//!
//! ```text
//! Standby ─► Activating ─► Preparing ─► Starting ─► Healthy ─► Draining ─► Stopping
//!  ▲   ▲                                                                      │
//!  │   ├──────────────────── Deactivating ◄── (Restarting) ◄── Flushing ◄─────┘
//!  │   └── Backoff ◄───────────┤
//! Deferring ◄─┘                └─► (HandingOver) ─► Closing ─► Ended
//! ```
//!
//! An app without `--single` has no claim and no hooks, and goes from `Restarting` to `Preparing`.
//!
//! At most one task is under way: each effect that [`AppEvent::Finished`] ends cancels the previous one. Hooks and
//! flushes are never cancelled. `model.rs` checks these invariants on three nodes:
//!
//! - A command releases its claim only after its app has ended and `--on-standby` has run.
//! - `--on-active` and `--on-standby` alternate, also if the command is killed.
//! - An app that fails on every node comes to rest, and so does a move.
//!
//! **Rounds.** A command whose `--on-active` has failed, or that has given up an app with `--health`, *defers* for one
//! round: it requests the claim only if no other command does. If it gets the claim nevertheless, it keeps the app
//! until a command that doesn't defer stands by.

#[cfg(test)]
mod model;

use crate::{AppPhase, Ending, Whereabouts};

/// The flags that decide what follows a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RestartPolicy {
    /// `--single`.
    pub single: bool,
    /// `--restart`.
    pub restarts: bool,
    /// `--health`.
    pub has_health: bool,
}

/// How the app's process has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AppExit {
    /// By itself, or after [`AppEffect::Terminate`].
    Ended {
        /// Whether its status is 0.
        is_success: bool,
        /// Whether a failure would complete a crash loop.
        is_looping: bool,
        /// Whether it isn't meant to finish, as it has an address, has told a service manager that it is ready, or is a
        /// daemon.
        is_server: bool,
    },
    /// After a stop signal that was forwarded to it.
    Stopped(Ending),
}

/// An input of [`AppMachine`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AppEvent {
    /// The command has got the claim.
    Granted,
    /// The claim is lost, or the files have diverged.
    Evicted,
    /// The current task has ended. While the app runs, that is a probe that it has passed.
    Finished {
        /// Whether it has succeeded.
        is_ok: bool,
    },
    /// The app has failed its probes for too long.
    Unresponsive,
    /// The app and its orphans have exited.
    Exited(AppExit),
    /// The command has to end.
    Stop(Ending),
    /// The leader's view of the app.
    Observed {
        /// Who has the claim.
        holder: Whereabouts,
        /// Whether nobody has had it for a while.
        is_vacant: bool,
        /// Where a move takes the app.
        target: Whereabouts,
        /// Whether another node requests the claim.
        has_standby: bool,
    },
    /// The timer of [`AppEffect::StartRound`] has expired.
    RoundOver,
}

/// An output of [`AppMachine`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AppEffect {
    /// Request the claim.
    RequestClaim,
    /// Release the claim, or withdraw the request.
    ReleaseClaim,
    /// Task: set the marker, and run `--on-active`.
    Activate,
    /// Task: run `--on-standby`, and remove the marker.
    Deactivate,
    /// Task: catch up, and take over the files.
    Prepare,
    /// Start the app. Task: probe it.
    Spawn,
    /// Task: wait for the app's requests.
    Drain,
    /// Send SIGTERM, and later SIGKILL. Cancels the task.
    Terminate,
    /// Task: wait for the sidecars, and make the files a standby's again.
    Flush {
        /// Whether their last changes can still be committed.
        has_claim: bool,
    },
    /// Report the end of this start.
    RecordExit {
        /// Whether it counts towards a crash loop.
        failed: bool,
    },
    /// Task: the backoff before a restart on this node.
    AwaitRestart,
    /// Task: the backoff in which other nodes can take the claim.
    AwaitOffer,
    /// Task: the timeout for a standby to take the claim.
    AwaitHandover,
    /// Start the timer of a round.
    StartRound,
    /// Task: stop listening, and finish the connections.
    Close,
}

/// What follows the current start. Later variants override earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Next {
    Restart,
    StandBy,
    Offer,
    End(Ending),
}

/// The state of one command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AppMachine {
    policy: RestartPolicy,
    phase: AppPhase,
    /// `None` while nothing has ended the current start.
    next: Option<Next>,
    has_claim: bool,
    /// Whether the app is being stopped because it fails its probes.
    is_unresponsive: bool,
    defers: bool,
    has_standby: bool,
    is_target: bool,
}

impl AppMachine {
    /// Starts a command. `was_active` means that its predecessor has ended without `--on-standby`.
    pub fn start(policy: RestartPolicy, was_active: bool) -> (AppMachine, Vec<AppEffect>) {
        let mut machine = AppMachine {
            policy,
            phase: AppPhase::Standby,
            next: None,
            has_claim: false,
            is_unresponsive: false,
            defers: false,
            has_standby: false,
            is_target: false,
        };
        let effects = if policy.single && was_active { machine.deactivate() } else { machine.begin() };
        (machine, effects)
    }

    /// What the command is doing.
    pub fn phase(&self) -> AppPhase {
        self.phase
    }

    /// Why the command ends, once that is decided.
    pub fn ending(&self) -> Option<Ending> {
        match self.next {
            Some(Next::End(ending)) => Some(ending),
            _ => None,
        }
    }

    /// Handles an event, and returns the effects in their order. Events that don't apply to the phase are ignored.
    pub fn step(&mut self, event: AppEvent) -> Vec<AppEffect> {
        use AppPhase::{Closing, Deferring, Draining, HandingOver, Healthy, Standby, Starting, Stopping};
        match (event, self.phase) {
            (AppEvent::Granted, Standby) => {
                self.has_claim = true;
                self.enter(AppPhase::Activating, AppEffect::Activate)
            }
            (AppEvent::Evicted, _) if self.has_claim => {
                self.has_claim = false;
                self.leave(Next::StandBy, false)
            }
            (AppEvent::Finished { is_ok }, _) => self.finish(is_ok),
            (AppEvent::Unresponsive, Healthy) if !self.stays_put() => {
                self.is_unresponsive = true;
                self.enter(Stopping, AppEffect::Terminate)
            }
            (AppEvent::Exited(exit), Starting | Healthy | Draining | Stopping) => self.exit(exit),
            // A repeated signal is impatient.
            (AppEvent::Stop(_), HandingOver | Closing) => {
                self.phase = AppPhase::Ended;
                Vec::new()
            }
            (AppEvent::Stop(_), Stopping) if self.ending().is_some() => vec![AppEffect::Terminate],
            (AppEvent::Stop(ending), _) => {
                // A command that fails has lost its node, and with it the claim.
                self.has_claim &= ending != Ending::Failed;
                self.leave(Next::End(ending), ending == Ending::Stopped && self.ending().is_none())
            }
            (AppEvent::Observed { holder, is_vacant, target, has_standby }, phase) => {
                (self.has_standby, self.is_target) = (has_standby, target == Whereabouts::Here);
                let is_elsewhere = holder == Whereabouts::Elsewhere;
                match phase {
                    Standby if is_elsewhere && self.defers && !self.is_target => {
                        self.enter(Deferring, AppEffect::ReleaseClaim)
                    }
                    Deferring if is_vacant || self.is_target => self.enter(Standby, AppEffect::RequestClaim),
                    HandingOver if is_elsewhere => self.enter(Closing, AppEffect::Close),
                    _ if target == Whereabouts::Elsewhere && self.has_claim && !self.is_unresponsive => {
                        self.leave(Next::StandBy, true)
                    }
                    _ => Vec::new(),
                }
            }
            (AppEvent::RoundOver, phase) => {
                self.defers = false;
                if phase == Deferring { self.begin() } else { Vec::new() }
            }
            _ => Vec::new(),
        }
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
        use AppPhase::{Backoff, Deferring, Draining, Healthy, Preparing, Restarting, Standby, Starting};
        if self.ending().is_none() {
            self.next = self.next.max(Some(next));
        }
        match self.phase {
            Standby | Deferring | Backoff => self.release(),
            Preparing => self.enter(AppPhase::Flushing, AppEffect::Flush { has_claim: false }),
            Starting | Healthy if drains => self.enter(Draining, AppEffect::Drain),
            Starting | Healthy | Draining if !drains => self.enter(AppPhase::Stopping, AppEffect::Terminate),
            Restarting => self.deactivate(),
            _ => Vec::new(),
        }
    }

    fn finish(&mut self, is_ok: bool) -> Vec<AppEffect> {
        match self.phase {
            AppPhase::Activating if self.next.is_some() => self.deactivate(),
            AppPhase::Activating if is_ok || self.stays_put() => {
                self.enter(AppPhase::Preparing, AppEffect::Prepare)
            }
            AppPhase::Activating => [self.fail(Next::Offer, true), self.deactivate()].concat(),
            AppPhase::Preparing if is_ok => self.enter(AppPhase::Starting, AppEffect::Spawn),
            AppPhase::Preparing => {
                [self.fail(Next::Offer, self.policy.has_health), self.leave(Next::Offer, false)].concat()
            }
            AppPhase::Starting => {
                self.phase = AppPhase::Healthy;
                Vec::new()
            }
            AppPhase::Draining => self.enter(AppPhase::Stopping, AppEffect::Terminate),
            AppPhase::Flushing if self.next == Some(Next::Restart) => {
                self.enter(AppPhase::Restarting, AppEffect::AwaitRestart)
            }
            // Each start needs a new claim, which ensures that all transactions of the last one are decided.
            AppPhase::Flushing | AppPhase::Restarting => self.deactivate(),
            AppPhase::Deactivating => self.release(),
            AppPhase::Backoff => self.begin(),
            AppPhase::HandingOver => self.enter(AppPhase::Closing, AppEffect::Close),
            AppPhase::Closing => {
                self.phase = AppPhase::Ended;
                Vec::new()
            }
            _ => Vec::new(),
        }
    }

    fn exit(&mut self, exit: AppExit) -> Vec<AppEffect> {
        let RestartPolicy { single, restarts, has_health } = self.policy;
        let is_unresponsive = std::mem::take(&mut self.is_unresponsive);
        let mut effects = Vec::new();
        match (self.next, exit) {
            (Some(Next::End(_)), _) => {}
            (_, AppExit::Stopped(ending)) => self.next = Some(Next::End(ending)),
            (Some(_), _) => effects.push(AppEffect::RecordExit { failed: is_unresponsive }),
            // Some servers exit with 0 after an error.
            (None, AppExit::Ended { is_success: true, is_server, .. }) if !has_health => {
                self.next = Some(Next::End(if is_server { Ending::Stopped } else { Ending::Retired }));
            }
            (None, AppExit::Ended { is_looping, .. }) => {
                let next = match single {
                    // If the cause is this machine, a restart would never pass a probe, and so never be stopped.
                    true if is_unresponsive && self.has_standby => Next::Offer,
                    true if self.stays_put() || restarts && !is_looping => Next::Restart,
                    // The command keeps running, as the cluster needs its node.
                    true => Next::Offer,
                    false if restarts || is_unresponsive => Next::Restart,
                    false => Next::End(Ending::Failed),
                };
                effects = self.fail(next, has_health && next == Next::Offer);
            }
        }
        effects.extend(self.enter(AppPhase::Flushing, AppEffect::Flush { has_claim: self.has_claim }));
        effects
    }

    fn fail(&mut self, next: Next, defers: bool) -> Vec<AppEffect> {
        self.next = Some(next);
        let round = (defers && !std::mem::replace(&mut self.defers, true)).then_some(AppEffect::StartRound);
        [AppEffect::RecordExit { failed: true }].into_iter().chain(round).collect()
    }

    fn deactivate(&mut self) -> Vec<AppEffect> {
        if self.policy.single {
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
