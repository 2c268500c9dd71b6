//! Performs the steps of the rules, on the store and on Raft. [`WitnessStep`] decides which step is next.
//!
//! A run of steps begins whenever the view changes, and otherwise periodically. Its first step is a read, which is also
//! the check that this node could take over.

use super::checks::StoreChecks;
use super::error::PairError;
use super::observe::PairState;
use crate::cluster::{pair, voters};
use crate::node::Node;
use futures_util::TryFutureExt as _;
use quire_node_archive::store::witness::WitnessStore;
use quire_node_core::witness::{StepResult, WitnessReading, WitnessStatus, WitnessStep};
use quire_node_util::backoff::doubled;
use quire_node_util::lock::lock;
use quire_raft::LogPosition;
use quire_vfs::fault;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, info, warn};

/// The interval between checks while this node is ready.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The backoff between checks while it isn't.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// The pause before the step that follows a failed one.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const TAKING_OVER: &str = "this node is taking over";

struct Driver<'a> {
    node: &'a Node,
    store: &'a WitnessStore,
    state: &'a PairState,
    checks: StoreChecks<'a>,
}

/// Returns only if the store has proved that it can't be a witness.
pub(super) async fn run(node: &Node, store: &WitnessStore, state: &PairState) {
    let mut driver = Driver { node, store, state, checks: StoreChecks::new(node, store) };
    let (mut view, mut backoff) = (state.view.subscribe(), MIN_BACKOFF);
    loop {
        view.mark_unchanged();
        if let Err(error) = driver.run_steps().await {
            error!("{error}");
            return state.record_error(&error);
        }
        let membership = state.current_view(node).membership;
        let is_settled =
            membership.is_none() || matches!(state.result(membership), Some(WitnessStatus::Ready { .. }));
        let has_changed =
            timeout(if is_settled { CHECK_INTERVAL } else { backoff }, view.changed()).await.is_ok();
        backoff = if is_settled || has_changed { MIN_BACKOFF } else { doubled(backoff, MAX_BACKOFF) };
    }
}

impl Driver<'_> {
    /// Fails only if the store is unfit.
    async fn run_steps(&mut self) -> Result<(), PairError> {
        let mut next = WitnessStep::first(self.state.current_view(self.node));
        if next.is_none() && voters::intended(self.node).count <= 2 {
            // The operator should hear of an unfit store before a second machine joins.
            match self.checks.test_race().await {
                Ok(()) => self.state.clear(),
                Err(error) if error.is_unfit() => return Err(error),
                Err(error) => self.state.record_error(&error),
            }
        }
        while let Some(step) = next {
            let result = match self.perform(step).await {
                Ok(result) => result,
                Err(error) if error.is_unfit() => return Err(error),
                Err(error) => {
                    debug!(?step, "a step of the witness has failed: {error}");
                    self.state.record_error(&error);
                    StepResult::Failed
                }
            };
            next = step.next(result, self.state.current_view(self.node));
            if result == StepResult::Failed && next.is_some() {
                sleep(RETRY_DELAY).await;
            }
        }
        Ok(())
    }

    async fn perform(&mut self, step: WitnessStep) -> Result<StepResult, PairError> {
        let Driver { node, store, .. } = *self;
        let raft = node.raft();
        match step {
            WitnessStep::Read(at) => return self.read(at).await.map(StepResult::Read),
            WitnessStep::Propose(last) => {
                return Ok(StepResult::Committed(pair::repeat_membership(node, last).await?));
            }
            WitnessStep::Open(at) => {
                store.open(at).await?;
                info!(membership = %at, "the pair is registered in the witness");
            }
            WitnessStep::Contend(at) => {
                // The peer may have been lost only during the read, which has then found this node ready.
                let status = WitnessStatus::NotReady { why: TAKING_OVER.into() };
                self.state.record(Some(at), status.clone());
                *lock(&node.witness) = Some(status);
                info!(membership = %at, "the other voter is lost; asking the witness to continue alone");
                store.contend(at).await?;
            }
            WitnessStep::Fence(_) => {
                fault::point("witness.won");
                node.leadership().expect_leader_change();
                return Ok(StepResult::Fenced(raft.fence().await?));
            }
            WitnessStep::ReadEnd(..) => {
                fault::point("witness.fenced");
                return Ok(StepResult::End(raft.log_end().await?));
            }
            WitnessStep::Append { term, end } => raft.append_sole_voter(term, end.last).await?,
            WitnessStep::Elect(at) => {
                fault::point("witness.appended");
                warn!(membership = %at, "this node continues alone: commits have one copy and the archive");
                raft.elect().await?;
            }
            WitnessStep::DeleteOpen(at) => store.delete_open(at).await?,
        }
        Ok(StepResult::Done)
    }

    /// Reads the store, and records whether this node could take over.
    async fn read(&mut self, at: LogPosition) -> Result<WitnessReading, PairError> {
        let Driver { node, store, state, .. } = *self;
        let Some(peer) = pair::peer_of(&node.raft_status()) else {
            return Err(PairError::VotersChanged);
        };
        let has_lost_peer = state.view.borrow().has_lost_peer;
        let unfinished_test = self.checks.test_store(peer, has_lost_peer).await?;
        // A stalled disk is reported only after some seconds, and must not win meanwhile.
        // A stopping node doesn't contend, and its log would report a late sync as a failure.
        let sync = async { if node.is_stopping() { Ok(()) } else { node.raft().sync_log().await } };
        let mismatch = self.checks.archive_mismatch();
        let (is_open, winner, mismatch, ()) = tokio::try_join!(biased; store.is_open(at).err_into::<PairError>(), store.winner(at).err_into(), mismatch.err_into(), sync.err_into())?;
        let reading = WitnessReading { is_open, winner, has_own_archive: mismatch.is_none() };
        let not_ready = |why: &str| WitnessStatus::NotReady { why: why.into() };
        let status = match unfinished_test.filter(|_| !has_lost_peer).or(mismatch) {
            _ if has_lost_peer && (winner == Some(peer) || !is_open) => WitnessStatus::Waiting { node: peer },
            Some(why) => not_ready(&why),
            None if !is_open || winner == Some(peer) => {
                not_ready("the leader hasn't registered the pair in the store yet")
            }
            None if winner.is_some() || has_lost_peer => not_ready(TAKING_OVER),
            None if self.checks.is_store_local => {
                not_ready("the store runs on this machine, and would fail with it: use one elsewhere")
            }
            None => WitnessStatus::Ready { membership: at.to_string() },
        };
        state.record(Some(at), status);
        Ok(reading)
    }
}
