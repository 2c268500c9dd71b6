//! What the machine is told.

use crate::{Ending, Whereabouts};

/// How the app's process has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AppExit {
    /// By itself, or after [`Terminate`](super::AppEffect::Terminate).
    Ended {
        /// Whether its status is 0.
        is_success: bool,
        /// Whether a failure would complete a crash loop.
        is_looping: bool,
        /// Whether it isn't meant to finish, as it has an address, has told a service manager that it is ready, or is a
        /// daemon.
        is_server: bool,
        /// Whether workers or jobs still run.
        has_sidecars: bool,
    },
    /// After a stop signal that was forwarded to it.
    Stopped(Ending),
}

/// Where the leader or the node wants the app.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum AppDestination {
    /// It may run on any node.
    #[default]
    Anywhere,
    /// A move takes it to this node.
    Here,
    /// It must leave this node.
    Elsewhere,
    /// The same, as a move has failed.
    Back,
}

/// The leader's view of the app.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct AppObservation {
    /// Who has the claim.
    pub holder: Whereabouts,
    /// Whether nobody has had it for a while.
    pub is_vacant: bool,
    /// Where the app should go.
    pub destination: AppDestination,
    /// Whether another node requests the claim.
    pub has_standby: bool,
    /// Whether one without a known fault does.
    pub has_ready_standby: bool,
}

/// An input of [`AppMachine`](super::AppMachine).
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
    /// The app responds with errors before its first pass. This is repeated at each probe.
    Broken,
    /// The app has failed its probes for too long.
    Unresponsive,
    /// The app and its orphans have exited.
    Exited(AppExit),
    /// The command has to end.
    Stop(Ending),
    /// The leader's view of the app.
    Observed(AppObservation),
    /// Earlier failures no longer say anything about this node, as it has another release, or the app always starts so.
    Retry,
    /// The timer of [`StartRound`](super::AppEffect::StartRound) has expired.
    RoundOver,
}
