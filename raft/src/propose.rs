//! Accepts proposals and bounds their bytes before they reach openraft. Reports a refusal only if it is certain.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{ClientWriteError, ForwardReason};
use tokio::sync::OwnedSemaphorePermit;

use crate::log::LogStore;
use crate::types::{C, Command, HandedOver, Proposer, position};
use crate::{LogPosition, ProposeError, Raft, ServerState};

/// The interval between attempts to propose while the leader has no lease.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);

type WriteResult = Result<openraft::raft::ClientWriteResponse<C>, ClientWriteError<C>>;

impl Raft {
    /// Proposes a command. Resolves when it is committed and was passed to this node's state machine.
    ///
    /// Every error but [`ProposeError::Unknown`] means that it was not and will not be appended. Dropping the future
    /// doesn't cancel the proposal.
    pub async fn propose(&self, command: Bytes) -> Result<LogPosition, ProposeError> {
        let inner = &self.inner;
        let (size, limit) = (command.len(), inner.config.limits.command_bytes);
        if size > limit {
            return Err(ProposeError::TooLarge { size, limit });
        }
        let timeout = inner.config.limits.propose_timeout;
        let cost = size.clamp(1, inner.config.limits.inflight_bytes) as u32;
        let room = tokio::time::timeout(timeout, inner.room.clone().acquire_many_owned(cost)).await;
        let room =
            room.map_err(|_| ProposeError::Overloaded)?.map_err(|e| ProposeError::Stopped(e.to_string()))?;
        let bytes = LogStore::record_bytes(size);
        let flight = Room::take(&inner.inflight, bytes, room);
        inner.log.check_space(inner.inflight.load(Ordering::Relaxed)).map_err(ProposeError::DiskFull)?;

        let mut flight = Some(flight);
        let start = std::time::Instant::now();
        let unknown = |reason: String| ProposeError::Unknown { reason, position: None };
        while self.has_lost_quorum() {
            if start.elapsed() >= inner.timing.election() {
                return Err(ProposeError::NotLeader { leader: None });
            }
            tokio::time::sleep(LEASE_POLL_INTERVAL).await;
        }
        loop {
            let (responder, answer) = openraft::impls::ProgressResponder::<C, WriteResult>::complete_only();
            let (proposer, handed_over) = Proposer::new();
            let command = Command { bytes: command.clone(), proposer: Some(proposer) };
            let sent = inner.core.write(command).responder(responder).await;
            sent.map_err(|e| ProposeError::Stopped(e.to_string()))?;
            let mut pending = Pending { answer: Some(answer), room: flight.take() };
            let answered = tokio::time::timeout(timeout.saturating_sub(start.elapsed()), pending.answer());
            let answered = tokio::select! {
                biased;
                Ok(at) = handed_over => {
                    pending.answer = None;
                    return Ok(at);
                }
                answered = answered => answered,
            };
            match answered {
                Ok(Some(Ok(done))) => {
                    let _: HandedOver = done.data;
                    return Ok(position(&done.log_id));
                }
                Ok(Some(Err(ClientWriteError::ForwardToLeader(f)))) => {
                    // A new leader has no lease until a quorum has responded once.
                    let young =
                        f.reason == ForwardReason::LeaseExpired && start.elapsed() < inner.timing.election();
                    if !young || self.status().state != ServerState::Leader {
                        return Err(ProposeError::NotLeader { leader: self.leader_of(f) });
                    }
                    flight = pending.room.take();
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
    /// Whether this node leads, but hasn't heard from a quorum lately. openraft refuses proposals for the same reason,
    /// but only after a timeout sized for the longest supported round trip.
    fn has_lost_quorum(&self) -> bool {
        let status = self.inner.status.borrow();
        let timeout = self.inner.timing.patience();
        status.state == ServerState::Leader
            && status.voters.len() > 1
            && status.quorum_acked.is_some_and(|at| at.elapsed() > timeout)
    }
}

/// A proposal's share of the in-flight byte limit, held until it is resolved.
struct Room {
    total: Arc<AtomicU64>,
    bytes: u64,
    _permit: OwnedSemaphorePermit,
}

impl Room {
    fn take(total: &Arc<AtomicU64>, bytes: u64, permit: OwnedSemaphorePermit) -> Self {
        total.fetch_add(bytes, Ordering::Relaxed);
        Room { total: total.clone(), bytes, _permit: permit }
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

type Answer = openraft::type_config::alias::OneshotReceiverOf<C, WriteResult>;

/// A proposal in flight. If the caller gives up, its reservation is kept until the proposal is resolved.
struct Pending {
    answer: Option<Answer>,
    room: Option<Room>,
}

impl Pending {
    /// Waits for the result. Returns `None` if the core dropped the proposal.
    async fn answer(&mut self) -> Option<WriteResult> {
        let answer = match &mut self.answer {
            Some(rx) => rx.await.ok(),
            None => None,
        };
        self.answer = None;
        answer
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if let (Some(answer), Some(room)) = (self.answer.take(), self.room.take())
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move {
                let _ = answer.await;
                drop(room);
            });
        }
    }
}
