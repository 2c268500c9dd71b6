//! Why a node can't use the witness.

use crate::uploader::error::UploaderError;
use quire_node_archive::ArchiveError;
use quire_node_archive::store::witness::WitnessError;
use quire_raft::RaftError;

/// A check or a step of the witness has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum PairError {
    #[error(transparent)]
    Store(#[from] WitnessError),
    #[error(transparent)]
    Open(#[from] UploaderError),
    #[error(transparent)]
    Raft(#[from] RaftError),
    #[error("the witness needs an archive: `quire config set archive URL`")]
    NoArchive,
    #[error("the cluster is still being started")]
    Starting,
    #[error("its bucket lacks this cluster's manifest; both nodes need the same endpoint")]
    NoManifest,
    /// The store lacks the probe of the node with this label.
    #[error("node {0} hasn't written to the store yet; both need the same endpoint")]
    NoProbe(String),
    #[error("the voters have changed")]
    VotersChanged,
}

impl From<ArchiveError> for PairError {
    fn from(error: ArchiveError) -> PairError {
        PairError::Store(error.into())
    }
}

impl PairError {
    /// Whether the store has shown that it can't arbitrate.
    pub(super) fn is_unfit(&self) -> bool {
        matches!(self, PairError::Store(WitnessError::Unfit(_)))
    }
}

/// The cluster's archive has not passed the test of a witness.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct StoreTestError(pub(super) PairError);
