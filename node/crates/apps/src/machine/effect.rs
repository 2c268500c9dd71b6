//! What the machine asks for.

/// How a start has ended. All but the first count towards a crash loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StartOutcome {
    /// Quire has stopped the app, which wasn't at fault.
    Stopped,
    /// The app wasn't spawned, as `--on-active` or the preparation has failed.
    NotSpawned,
    /// It has failed before its first pass.
    FailedStart,
    /// It has failed later.
    Crash,
}

/// An output of [`AppMachine`](super::AppMachine).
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
    /// Task: catch up, under the claim of the last start.
    Resume,
    /// Start the release command.
    SpawnReleaseCommand,
    /// Start the app. Task: probe it.
    Spawn,
    /// Remember that this start has passed.
    RecordPass {
        /// Whether its release [warms up](crate::health) with errors.
        warms_up: bool,
    },
    /// Task: wait for the app's requests.
    Drain,
    /// Send the signal to stop, and later SIGKILL. Cancels the task.
    Terminate,
    /// Have the app killed before the claim expires, however long it may otherwise take to stop.
    Kill,
    /// Task: wait for the sidecars, and make the files a standby's again.
    Flush {
        /// Whether their last changes can still be committed.
        has_claim: bool,
    },
    /// Report the end of this start.
    RecordExit(StartOutcome),
    /// Report that the app is missed even if all its runners are stopped.
    MarkRequired,
    /// End the pin, if the start that has passed elsewhere [allows that](crate::release::PinnedRelease::is_ended_by).
    ReviewPin,
    /// End the pin, as its release has failed to start.
    DropPin,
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
