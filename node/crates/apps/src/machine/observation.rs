//! What the leader's view of an app means for one runner.

use crate::revert::REVERT_REQUESTED;
use crate::{ExitCause, Placement, Whereabouts};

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
    /// No leader has responded, so a move that was under way may still be.
    Unknown,
}

/// What a runner learns at regular intervals: the leader's view of the app, and of deploys on its own machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct AppObservation {
    /// Who has the claim.
    pub holder: Whereabouts,
    /// Whether [it has been free](Placement::is_claim_free) for a while.
    pub is_vacant: bool,
    /// Where the app should go.
    pub destination: AppDestination,
    /// Whether another node requests the claim.
    pub has_standby: bool,
    /// Whether one without a known fault does.
    pub has_ready_standby: bool,
    /// Whether the holder's deployed release is known to have passed its start.
    pub has_passed_elsewhere: bool,
    /// Whether it has first responded with errors.
    pub had_errors_elsewhere: bool,
    /// See [`AppRecord::has_passed_release`](crate::record::AppRecord::has_passed_release).
    pub has_passed_release: bool,
    /// How many deploys the runner has seen.
    pub deploys: u64,
}

impl AppObservation {
    /// Interprets a response of the leader, or its absence.
    pub fn new(
        placement: Option<&Placement>,
        is_vacant: bool,
        has_passed_release: bool,
        deploys: u64,
    ) -> AppObservation {
        let destination = placement.map_or(AppDestination::Unknown, Placement::destination);
        let placement = placement.cloned().unwrap_or_default();
        AppObservation {
            holder: placement.holder,
            is_vacant,
            destination,
            has_standby: placement.has_standby,
            has_ready_standby: placement.has_ready_standby,
            has_passed_elsewhere: placement.passed.is_some(),
            had_errors_elsewhere: placement.passed.as_ref().is_some_and(|passed| passed.had_errors),
            has_passed_release,
            deploys,
        }
    }
}

impl Placement {
    /// Whether a standby could take the claim now.
    pub fn is_claim_free(&self) -> bool {
        self.holder == Whereabouts::Nowhere && !self.is_early
    }

    /// Why the app has to leave the node that asks, if it has to.
    pub fn why_leave(&self) -> Option<(ExitCause, &'static str)> {
        match self.destination() {
            AppDestination::Anywhere | AppDestination::Here | AppDestination::Unknown => None,
            AppDestination::Back => Some((ExitCause::Other, "the move has failed")),
            AppDestination::Elsewhere if self.is_reverting => Some((ExitCause::Revert, REVERT_REQUESTED)),
            AppDestination::Elsewhere => Some(match self.evacuation {
                Some(ExitCause::DiskFull) => (ExitCause::DiskFull, "its node's disk is full"),
                Some(cause) => (cause, "its node is stopping"),
                None => (ExitCause::Other, "moved to another node"),
            }),
        }
    }

    fn destination(&self) -> AppDestination {
        let is_planned = self.is_moving_out || self.is_reverting || self.evacuation.is_some();
        match self.target {
            Whereabouts::Nowhere => AppDestination::Anywhere,
            Whereabouts::Here => AppDestination::Here,
            Whereabouts::Elsewhere if is_planned || self.holder_id.is_none() => AppDestination::Elsewhere,
            Whereabouts::Elsewhere => AppDestination::Back,
        }
    }
}
