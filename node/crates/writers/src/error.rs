//! Why a transaction, or a part of one, is not proposed. Each is a definite refusal, whose text the app gets.

use quire_node_core::lease::LeaseTimeouts;
use quire_vfs::format::{FormatError, PageSize};
use quire_vfs::gate::proto::Refusal;

/// A definite refusal of a proposal.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "each variant's message describes it")]
pub enum ProposalError {
    #[error(transparent)]
    Malformed(#[from] FormatError),
    #[error("the entry is not a transaction")]
    NotATransaction,
    #[error("the message is not a part of a transaction")]
    NotAPart,
    #[error("the entry belongs to another database")]
    WrongDatabase,
    #[error("pages of {found} bytes, the database has {expected}")]
    WrongPageSize { found: PageSize, expected: PageSize },
    #[error("it grows the database to {0} pages, but lacks the new pages")]
    MissingPages(u32),
    #[error("its pages take more than {0} bytes")]
    TooLarge(u64),
    #[error("the parts before it are void: the leader has changed")]
    RunInterrupted,
    #[error("the parts before its last one are void")]
    RunIncomplete,
    /// The replica can't be written, or this node can't act as the lessor.
    #[error("{}", .0.message)]
    Unavailable(Refusal),
    #[error(
        "the lease has expired: {} while others waited, or its node was out of the leader's reach",
        expiry_cause(.0)
    )]
    LeaseExpired(LeaseTimeouts),
    #[error(
        "its turn has ended: the leader has changed, a transaction before it has failed, or {} while others waited",
        expiry_cause(.0)
    )]
    TurnRevoked(LeaseTimeouts),
    #[error("the transaction that it was written on has not committed")]
    PredecessorMissing,
    #[error("the leader has changed since the transaction began")]
    LeaderChanged,
    #[error("the lease is from term {lease}, but the leader's term is {leader}")]
    WrongTerm { lease: u64, leader: u64 },
    #[error("it reached the leader after its outcome had been reported as refused")]
    Barred,
    #[error("another transaction is in progress under this lease")]
    InProgress,
    #[error("another transaction came first")]
    Conflict,
}

fn expiry_cause(LeaseTimeouts { silence, progress }: &LeaseTimeouts) -> String {
    match progress {
        Some(limit) => format!("the transaction was open for longer than {limit:?} (--lease-timeout-ms)"),
        None => format!("the app was stopped for {silence:?}"),
    }
}
