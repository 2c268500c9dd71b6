//! Transfers a database's state from one node to another: the receiver sends the hashes of the pages that it has, and
//! the source sends the pages that differ. `frames.rs` has the wire format.
//!
//! The source reads from a view (`db/database/view.rs`), so that its writers and readers continue. The receiver stages
//! the pages (`db/storage/incoming.rs`). After an interruption it sends a new request, with the hashes of all pages
//! that it has by then.
//!
//! The receiver checks the offered state against its own head ([`quire_node_core::head`]), so that a stale source can't
//! corrupt another replica.

pub(crate) mod frames;
mod receive;
mod serve;

pub(crate) use receive::{Purpose, probe};
pub use serve::serve;

use crate::db::DbError;
use crate::db::database::Database;
use crate::db::repair::install::InstallError;
use crate::runtime::consensus::Consensus;
use quire_node_core::head::UNVERIFIED;
use quire_raft::{NodeId, RequestError};
use receive::receive;
use std::sync::Arc;

/// Maximum number of hashes in one frame.
const MAX_HASHES_PER_FRAME: usize = 64 << 10;
/// Maximum number of frames queued between the network and the disk.
const MAX_QUEUED_FRAMES: usize = 8;

/// A transfer failed; what was received is kept for the next attempt.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    #[error(transparent)]
    Network(#[from] RequestError),
    #[error("node {peer} can't send its state: {why}")]
    Refused { peer: NodeId, why: String },
    #[error("node {peer} sent a malformed {what}")]
    Malformed { peer: NodeId, what: &'static str },
    #[error("the database {UNVERIFIED}")]
    Unverified,
    #[error("this node's log has not reached entry {0}, which the state has to be checked against")]
    LogBehind(u64),
    #[error(transparent)]
    Db(#[from] DbError),
    #[error(transparent)]
    Install(#[from] InstallError),
    #[error("the node is shutting down")]
    Stopping,
}

/// Fetches a database's state as of the entry `at_least` or later from `peer`, and installs it. Returns the log index
/// up to which the installed database is complete.
pub(crate) async fn get(
    consensus: &dyn Consensus,
    database: &Arc<Database>,
    peer: NodeId,
    at_least: u64,
    purpose: Purpose,
) -> Result<u64, TransferError> {
    let received = receive(consensus, database, peer, at_least, purpose).await?;
    Ok(database.install_incoming(received).await?)
}
