//! Sends requests to the leader, whichever node that is, or to another node.

use super::message::{PeerRequest, PeerResponse};
use crate::node::Node;
use crate::node::confirmed::Confirmation;
use crate::runtime::consensus::replaced;
use futures_util::future::BoxFuture;
use quire_raft::{NodeId, RequestError};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Delay between attempts.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout for one attempt at one node.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a member has to be silent before its address is changed or it is replaced.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the leader's read index. It is short, as the leader may be dead and this node may succeed it.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves a request that a node sends to itself. `serve` implements it, so that senders don't depend on all handlers.
pub(super) trait ServeLocally {
    fn serve_locally(&self, request: PeerRequest) -> BoxFuture<'_, PeerResponse>;
}

/// Why the leader did not serve a request.
#[derive(Debug, thiserror::Error)]
pub enum LeaderError {
    /// No leader could be reached in time.
    #[error("{0}")]
    Unavailable(String),
    /// The leader refused.
    #[error("{0}")]
    Refused(String),
}

/// Retry state for a request to the leader, until a response is definite or the deadline has passed.
pub(super) struct Attempts {
    deadline: Instant,
    has_begun: bool,
    /// Why the last attempt failed; `None` if it found no leader.
    why: Option<String>,
}

impl Attempts {
    pub(super) fn within(timeout: Duration) -> Attempts {
        Attempts { deadline: Instant::now() + timeout, has_begun: false, why: None }
    }

    /// Waits until the next attempt is due, and returns the time that is left for it. Returns `None` after the
    /// deadline.
    pub(super) async fn next(&mut self) -> Option<Duration> {
        if std::mem::replace(&mut self.has_begun, true) {
            sleep(RETRY_DELAY).await;
        }
        Some(self.deadline.saturating_duration_since(Instant::now())).filter(|left| !left.is_zero())
    }

    /// Returns the result if the response is final. Otherwise records why the attempt failed.
    pub(super) fn definite_result(&mut self, response: PeerResponse) -> Option<Result<u64, LeaderError>> {
        self.why = match response {
            PeerResponse::Index(index) => return Some(Ok(index)),
            PeerResponse::Refused(why) => return Some(Err(LeaderError::Refused(why))),
            // The deadline has cut this attempt short, so the previous one tells more about the cause.
            PeerResponse::Unavailable(_) if self.why.is_some() && Instant::now() >= self.deadline => {
                return None;
            }
            PeerResponse::Unavailable(why) => Some(why),
            PeerResponse::NotLeader(_) => None,
            PeerResponse::Hello { .. }
            | PeerResponse::NotMember
            | PeerResponse::Duplicate(_)
            | PeerResponse::Report(_)
            | PeerResponse::Holders(_)
            | PeerResponse::Fitness(_)
            | PeerResponse::Counters(_)
            | PeerResponse::Apps(_)
            | PeerResponse::Placement(_)
            | PeerResponse::Output(_)
            | PeerResponse::Silence(_)
            | PeerResponse::ArchiveKey(_)
            | PeerResponse::Claim { .. } => Some("malformed response from the leader".into()),
        };
        None
    }

    /// The error to return once the deadline has passed.
    pub(super) fn into_error(self) -> LeaderError {
        LeaderError::Unavailable(self.why.unwrap_or_else(|| "there is no leader".into()))
    }
}

/// Sends a request to the current leader, with retries, and returns the index to wait for.
pub async fn call_leader(
    node: &Arc<Node>,
    request: PeerRequest,
    timeout: Duration,
) -> Result<u64, LeaderError> {
    let mut attempts = Attempts::within(timeout);
    while let Some(left) = attempts.next().await {
        // Box the future: it takes several KiB, which each caller's future would otherwise contain and copy.
        let response = Box::pin(attempt(node, &request, left, ATTEMPT_TIMEOUT)).await;
        if let Some(result) = attempts.definite_result(response) {
            return result;
        }
    }
    Err(attempts.into_error())
}

/// Requests from the leader, in one attempt, an index that a quorum confirms as committed.
pub fn read_index(node: Arc<Node>) -> BoxFuture<'static, Confirmation> {
    Box::pin(async move {
        let request = PeerRequest::ReadIndex { confirm: true };
        match attempt(&node, &request, READ_INDEX_TIMEOUT, READ_INDEX_TIMEOUT).await {
            PeerResponse::Index(index) => Confirmation::Confirmed(index),
            PeerResponse::Refused(why) => Confirmation::Refused(why),
            PeerResponse::Unavailable(why) => Confirmation::Failed(why),
            PeerResponse::NotLeader(_) => Confirmation::Failed("there is no leader at present".into()),
            other => Confirmation::Failed(format!("malformed response from the leader: {other:?}")),
        }
    })
}

/// Sends a request to the leader once. `local_timeout` applies if this node leads, and the shorter of both timeouts
/// otherwise.
pub(super) async fn attempt(
    node: &Arc<Node>,
    request: &PeerRequest,
    local_timeout: Duration,
    remote_timeout: Duration,
) -> PeerResponse {
    if let Some(why) = node.leadership().removed() {
        return PeerResponse::Refused(why);
    }
    let status = node.raft_status();
    match status.leader {
        Some(leader) if leader == node.id() => {
            let served = timeout(local_timeout, node.serve_locally(request.clone())).await;
            served.unwrap_or_else(|_| PeerResponse::Unavailable("no quorum responded in time".into()))
        }
        Some(leader) => {
            let committed = status.committed_index.max(status.applied_index).unwrap_or(0);
            let replaced = replaced(node.raft().watch(), status.term, leader);
            let response = tokio::select! {
                biased;
                response = call(node, leader, request, remote_timeout.min(local_timeout)) => response,
                // The leader may be dead, and never respond.
                Ok(_) = replaced, if request.may_be_repeated() => {
                    PeerResponse::Unavailable("the leader changed during the request".into())
                }
            };
            match response {
                PeerResponse::Unavailable(why) => {
                    PeerResponse::Unavailable(format!("leader (node {}): {why}", node.label(leader)))
                }
                // A new leader may not know all commits yet. If the mismatch persists, other nodes were restored from
                // older backups, and this node has entries that the cluster lacks.
                PeerResponse::Index(index)
                    if matches!(request, PeerRequest::ReadIndex { .. }) && index < committed =>
                {
                    PeerResponse::Unavailable(format!(
                        "leader (node {}) has committed up to entry {index}, but this node up to {committed}",
                        node.label(leader)
                    ))
                }
                response => response,
            }
        }
        None => PeerResponse::NotLeader(None),
    }
}

/// Sends a request to another member, in one attempt.
pub async fn call(node: &Arc<Node>, id: NodeId, request: &PeerRequest, deadline: Duration) -> PeerResponse {
    match node.raft().request(id, request.message(), deadline).await {
        Ok(bytes) => PeerResponse::decode(&bytes),
        Err(error @ RequestError::PeerTooOld) => PeerResponse::Refused(error.to_string()),
        Err(error) => PeerResponse::Unavailable(error.to_string()),
    }
}

/// Sends a request to the node at an address, in one attempt.
pub(super) async fn call_address(
    node: &Arc<Node>,
    address: &str,
    request: &PeerRequest,
    deadline: Duration,
) -> Result<PeerResponse, RequestError> {
    let bytes = node.raft().request_addr(address, request.message(), deadline).await?;
    Ok(PeerResponse::decode(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The error after attempts with these responses, of which the last one ends at the deadline.
    async fn error_after(earlier: PeerResponse, last: &str) -> String {
        let mut attempts = Attempts::within(ATTEMPT_TIMEOUT);
        attempts.next().await.unwrap();
        assert!(attempts.definite_result(earlier).is_none());
        sleep(attempts.next().await.unwrap()).await;
        assert!(attempts.definite_result(PeerResponse::Unavailable(last.into())).is_none());
        assert_eq!(attempts.next().await, None);
        attempts.into_error().to_string()
    }

    #[tokio::test(start_paused = true)]
    async fn the_timeout_of_the_last_attempt_does_not_hide_the_cause() {
        assert_eq!(error_after(PeerResponse::Unavailable("unfit".into()), "timeout").await, "unfit");
        assert_eq!(error_after(PeerResponse::NotLeader(None), "timeout").await, "timeout");
    }
}
