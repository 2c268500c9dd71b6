//! Accepts proposals and limits their total size before they reach openraft. Reports a refusal only if the proposal is
//! certain never to be appended.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::impls::leader_id_adv::LeaderId;
use openraft::vote::RaftLeaderId as _;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::log::LogStore;
use crate::types::{Applied, C, Command, Proposer, position};
use crate::{LogPosition, ProposeError, Raft, ServerState};

/// The interval between attempts to propose while the leader has no lease.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);

type WriteResult = Result<openraft::raft::ClientWriteResponse<C>, ClientWriteError<C>>;

impl Raft {
    /// Proposes a command. Resolves when it is committed and was passed to this node's state machine.
    ///
    /// Every error but [`ProposeError::Unknown`] means that the command was not and will not be appended. Dropping the
    /// future doesn't cancel the proposal.
    pub async fn propose(&self, command: Bytes) -> Result<LogPosition, ProposeError> {
        self.propose_observed(command, None).await
    }

    /// As [`Raft::propose`]. `appended` gets the entry's position once the entry is in this node's log; any later
    /// proposal is then ordered after it. The entry is neither durable nor committed by then. Proposals that
    /// follow at once are written and sent together with it.
    pub async fn propose_observed(
        &self,
        command: Bytes,
        appended: Option<oneshot::Sender<LogPosition>>,
    ) -> Result<LogPosition, ProposeError> {
        self.submit(command, appended, None).await
    }

    /// As [`Raft::propose`], but the command is appended in this term or not at all. For a command whose precondition
    /// the leader has checked: other leaders may have appended entries before a later term of this node.
    pub async fn propose_in_term(&self, command: Bytes, term: u64) -> Result<LogPosition, ProposeError> {
        self.submit(command, None, Some(term)).await
    }

    async fn submit(
        &self,
        command: Bytes,
        appended: Option<oneshot::Sender<LogPosition>>,
        term: Option<u64>,
    ) -> Result<LogPosition, ProposeError> {
        let inner = &self.inner;
        let (size, limit) = (command.len(), inner.config.limits.command_bytes);
        if size > limit {
            return Err(ProposeError::TooLarge { size, limit });
        }
        let timeout = inner.config.limits.propose_timeout;
        let cost = size.clamp(1, inner.config.limits.inflight_bytes) as u32;
        let capacity = tokio::time::timeout(timeout, inner.capacity.clone().acquire_many_owned(cost)).await;
        let capacity = capacity
            .map_err(|_| ProposeError::Overloaded)?
            .map_err(|e| ProposeError::Stopped(e.to_string()))?;
        let bytes = LogStore::record_bytes(size);
        let reservation = Reservation::take(&inner.inflight, bytes, capacity);
        inner
            .log
            .check_space(inner.inflight.load(Ordering::Relaxed))
            .map_err(|error| ProposeError::DiskFull(error.to_string()))?;

        let mut reservation = Some(reservation);
        let start = std::time::Instant::now();
        let unknown = |reason: String| ProposeError::Unknown { reason, position: None };
        while self.has_lost_quorum() {
            if start.elapsed() >= inner.timing.election_timeout() {
                return Err(ProposeError::NotLeader { leader: None });
            }
            tokio::time::sleep(LEASE_POLL_INTERVAL).await;
        }
        // Shared by all attempts, of which at most one is appended.
        let (proposer, mut applied) = Proposer::new(appended);
        loop {
            let (responder, response) = openraft::impls::ProgressResponder::<C, WriteResult>::complete_only();
            let command = Command { bytes: command.clone(), proposer: Some(proposer.clone()) };
            let mut write = inner.core.write(command);
            if let Some(term) = term {
                write = write.with_leader(LeaderId::new(term, inner.config.node_id).to_committed());
            }
            let sent = write.responder(responder).await;
            sent.map_err(|e| ProposeError::Stopped(e.to_string()))?;
            let mut pending = Pending { response: Some(response), capacity: reservation.take() };
            let result = tokio::time::timeout(timeout.saturating_sub(start.elapsed()), pending.response());
            let result = tokio::select! {
                biased;
                Ok(at) = &mut applied => {
                    pending.response = None;
                    return Ok(at);
                }
                result = result => result,
            };
            match result {
                Ok(Some(Ok(done))) => {
                    let _: Applied = done.data;
                    return Ok(position(&done.log_id));
                }
                Ok(Some(Err(ClientWriteError::ForwardToLeader(f)))) => {
                    // A new leader has no lease until a quorum has responded once.
                    let is_new_leader = f.reason == ForwardReason::LeaseExpired
                        && start.elapsed() < inner.timing.election_timeout();
                    if !is_new_leader || self.status().state != ServerState::Leader {
                        return Err(ProposeError::NotLeader { leader: self.leader_of(f) });
                    }
                    reservation = pending.capacity.take();
                    tokio::time::sleep(LEASE_POLL_INTERVAL).await;
                }
                Ok(Some(Err(e))) => return Err(unknown(e.to_string())),
                Ok(None) => return Err(unknown(self.why_stopped().await)),
                Err(_) => return Err(unknown(format!("no commit within {timeout:?}"))),
            }
        }
    }
}

impl Raft {
    /// Whether this node is the leader, but hasn't heard from a quorum lately. openraft refuses proposals for the same
    /// reason, but only after a timeout sized for the longest supported round trip.
    fn has_lost_quorum(&self) -> bool {
        let status = self.inner.status.borrow();
        let timeout = self.inner.timing.liveness_timeout();
        status.state == ServerState::Leader
            && status.voters.len() > 1
            && status.quorum_acked.is_some_and(|at| at.elapsed() > timeout)
    }
}

/// A proposal's share of the in-flight byte limit, held until it is resolved.
struct Reservation {
    total: Arc<AtomicU64>,
    bytes: u64,
    _permit: OwnedSemaphorePermit,
}

impl Reservation {
    fn take(total: &Arc<AtomicU64>, bytes: u64, permit: OwnedSemaphorePermit) -> Self {
        total.fetch_add(bytes, Ordering::Relaxed);
        Reservation { total: total.clone(), bytes, _permit: permit }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

type ResponseReceiver = openraft::type_config::alias::OneshotReceiverOf<C, WriteResult>;

/// A proposal in flight. If the caller gives up, its reservation is kept until the proposal is resolved.
struct Pending {
    response: Option<ResponseReceiver>,
    capacity: Option<Reservation>,
}

impl Pending {
    /// Waits for the result. Returns `None` if the core dropped the proposal.
    async fn response(&mut self) -> Option<WriteResult> {
        let response = match &mut self.response {
            Some(rx) => rx.await.ok(),
            None => None,
        };
        self.response = None;
        response
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if let (Some(response), Some(capacity)) = (self.response.take(), self.capacity.take())
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move {
                let _ = response.await;
                drop(capacity);
            });
        }
    }
}
