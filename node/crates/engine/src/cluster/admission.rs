//! Why the leader doesn't admit a node, or gives it no vote.

use super::message::PeerResponse;
use super::report::ReportError;
use quire_raft::{NodeId, RaftError, RequestError};

/// A node can't join, or become a voter. Except for a refusal by Raft, the cause may pass, and the node asks again.
/// `label` names a member as the status does.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdmissionError {
    #[error(transparent)]
    Raft(#[from] RaftError),
    #[error("no quorum: the cluster is still being started")]
    Starting,
    #[error("timed out: contacting node {id} at {address}: {response:?}")]
    Unidentified { id: NodeId, address: String, response: Box<Result<PeerResponse, RequestError>> },
    #[error("no quorum: node {label} can't be replaced yet: {error}")]
    PredecessorStays { label: String, error: Box<RaftError> },
    #[error("timed out: no stable contact with node {label}: {response:?}")]
    UnstableContact { label: String, response: Box<PeerResponse> },
    #[error("timed out: node {label} gets no vote yet: it hasn't read the cluster's archive")]
    ArchiveUnread { label: String },
    #[error("timed out: node {label} gets no vote yet: {error}")]
    NoReport { label: String, error: ReportError },
    #[error("timed out: node {label} is stopping or doesn't respond, so it gets no vote")]
    Stopping { label: String },
}

impl From<AdmissionError> for PeerResponse {
    fn from(error: AdmissionError) -> PeerResponse {
        match error {
            AdmissionError::Raft(error) => error.into(),
            error => PeerResponse::Unavailable(error.to_string()),
        }
    }
}
