//! Transfers a database's state from one node to another: the receiver sends the hashes of the pages that it has, the
//! source sends the pages that differ. The frames: `frames.rs`.
//!
//! The source sends from a view ([`crate::db::database::view`]), so that its writers and readers continue. The receiver
//! stages the pages ([`crate::db::storage::incoming`]). After an interruption it asks again, with the hashes of all
//! that it has by then.
//!
//! The receiver holds the offered state to its own head ([`quire_node_core::head`]), so that a stale source damages no
//! other replica.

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

/// Hashes in one frame.
const MAX_HASHES_PER_FRAME: usize = 64 << 10;
/// Frames between the network and the disk.
const MAX_QUEUED_FRAMES: usize = 8;

/// A transfer failed; what was received is kept for the next attempt.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    #[error(transparent)]
    Network(#[from] RequestError),
    #[error("node {peer} can't give its state: {why}")]
    Refused { peer: NodeId, why: String },
    #[error("node {peer} sent a malformed {what}")]
    Malformed { peer: NodeId, what: &'static str },
    #[error("the database {UNVERIFIED}")]
    Unverified,
    #[error("this node's log has not come to entry {0}, which the state has to be checked against")]
    LogBehind(u64),
    #[error(transparent)]
    Db(#[from] DbError),
    #[error(transparent)]
    Install(#[from] InstallError),
    #[error("the node is shutting down")]
    Stopping,
}

/// Gets a database's state from `peer`, one that contains the entry `at_least`, and installs it. Returns the entry up to
/// which the database is complete then.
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
