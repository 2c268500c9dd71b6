//! The stages of a move.

use crate::release::StartOrigin;
use crate::{AppPhase, RunReport};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The least time that an app gets to return after a failed move.
const MIN_RETURN_TIMEOUT: Duration = Duration::from_secs(60);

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
    /// Whether it also goes back if the app responds with errors. A leader of 0.4.0 ignores this key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fails_fast: bool,
    /// How far the move is.
    pub stage: MoveStage,
    /// Why it has failed.
    pub error: Option<String>,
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

impl AppMove {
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

    /// The next stage, if the current one is over after this time. `run` is the target's runner, or `None` if that is
    /// gone.
    pub fn advance(&self, run: Option<&RunReport>, elapsed: Duration) -> Option<AppMove> {
        let (target, is_out) = (self.target()?, self.stage == MoveStage::Out);
        let timeout = Duration::from_millis(self.timeout_ms);
        let timeout = if is_out { timeout } else { timeout.max(MIN_RETURN_TIMEOUT) };
        let error = match run {
            None => Some("its `quire run` has stopped or doesn't respond".to_owned()),
            Some(run) if run.failures != target.failures => {
                let exit = run.exits.iter().find(|exit| exit.failed);
                Some(exit.map_or("its `quire run` was restarted".into(), |exit| exit.reason.clone()))
            }
            Some(run) if run.phase == Some(AppPhase::Healthy) => None,
            Some(RunReport { start_error: Some(why), .. }) if self.fails_fast => {
                Some(format!("it fails its health check: {why}"))
            }
            Some(_) if elapsed >= timeout => Some(format!("it wasn't healthy within {timeout:?}")),
            Some(_) => return None,
        };
        Some(match error {
            Some(_) if is_out => AppMove { stage: MoveStage::Back, error, ..self.clone() },
            _ => AppMove { stage: MoveStage::Done, ..self.clone() },
        })
    }
}
