//! What the machine asks for.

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
