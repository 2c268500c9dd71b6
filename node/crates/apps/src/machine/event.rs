//! What the machine is told.

use super::AppObservation;
use crate::Ending;
use crate::health::ProbeVerdict;

/// How the process of the app or of its release command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AppExit {
    /// By itself, or after [`Terminate`](super::AppEffect::Terminate).
    Ended {
        /// Whether its status is 0.
        is_success: bool,
        /// See [`RunReport::recent_failures`](crate::RunReport::recent_failures). This exit isn't among them.
        recent_failures: usize,
        /// Whether it isn't meant to finish, as it has an address, has told a service manager that it is ready, or is a
        /// daemon.
        is_server: bool,
        /// Whether workers or jobs still run.
        has_sidecars: bool,
    },
    /// After a stop signal that was forwarded to it.
    Stopped(Ending),
}

/// What is known of a process that has just been started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct SpawnedApp {
    /// See [`AppObservation::deploys`].
    pub deploys: u64,
    /// Whether its release is [pinned](crate::release).
    pub is_pinned: bool,
    /// Whether a start of the app is known to have passed, on any machine.
    pub has_served: bool,
}

/// An input of [`AppMachine`](super::AppMachine).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AppEvent {
    /// The runner has got the claim.
    Granted,
    /// The claim is lost, or is about to expire.
    ClaimLost,
    /// The files have diverged, or the supervisor has killed a process of the app.
    Evicted,
    /// The current task has ended, unless that is a probe, or a preparation that has succeeded.
    Finished {
        /// Whether it has succeeded.
        is_ok: bool,
    },
    /// The preparation has succeeded.
    Prepared {
        /// See [`PassedReleases::needs_command`](crate::release::PassedReleases::needs_command).
        needs_command: bool,
    },
    /// The app or its release command has been started.
    Spawned(SpawnedApp),
    /// A probe has ended.
    Probed {
        /// What the probes so far say.
        verdict: ProbeVerdict,
        /// See [`ProbeHistory::has_errors`](crate::health::ProbeHistory::has_errors).
        has_errors: bool,
    },
    /// The start has lasted as long as [`next_deadline`](super::AppMachine::next_deadline) says.
    DeadlinePassed,
    /// The release command has exited with 0 by itself, and its orphans have ended.
    ReleaseCommandPassed,
    /// The process and its orphans have exited in any other way.
    Exited(AppExit),
    /// The runner has to end.
    Stop(Ending),
    /// The leader's view of the app.
    Observed(AppObservation),
    /// The timer of [`StartRound`](super::AppEffect::StartRound) has expired.
    RoundOver,
}
