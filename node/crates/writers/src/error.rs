//! The reasons why a transaction, or a part of one, is not proposed to Raft. Each means that the transaction has
//! certainly not committed. The message is sent to the app.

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
    #[error("the transaction has pages of {found} bytes, but the database's page size is {expected}")]
    WrongPageSize { found: PageSize, expected: PageSize },
    #[error("the transaction grows the database to {0} pages, but lacks the new pages")]
    MissingPages(u32),
    #[error("the transaction's pages exceed the limit of {0} bytes")]
    TooLarge(u64),
    #[error(
        "a part of a large transaction is refused: the leader has changed, so the parts before it are void"
    )]
    LargeTxnInterrupted,
    #[error("the large transaction is incomplete: the parts before its last one are void")]
    LargeTxnIncomplete,
    #[error(
        "another program has truncated the database's WAL on this node; retry once the node has rebuilt it"
    )]
    WalTruncated,
    #[error("the disk of this node has no room for the transaction: {0}; free some space")]
    DiskFull(std::io::Error),
    /// The replica can't be written, or this node can't act as the lessor.
    #[error("{}", .0.message)]
    Unavailable(Refusal),
    #[error(
        "the lease has expired: {} while others waited, or the leader could not reach the app's node",
        expiry_cause(.0)
    )]
    LeaseExpired(LeaseTimeouts),
    #[error(
        "the transaction has lost its turn to write: the leader has changed, a preceding transaction has failed, or {} while others waited",
        expiry_cause(.0)
    )]
    TurnRevoked(LeaseTimeouts),
    #[error("the preceding transaction, on which this one depends, has not committed")]
    PredecessorMissing,
    #[error("the leader has changed since the transaction began")]
    LeaderChanged,
    #[error("the lease is from term {lease}, but the leader's term is {leader}")]
    WrongTerm { lease: u64, leader: u64 },
    #[error("the transaction reached the leader after its outcome had been reported as refused")]
    Barred,
    #[error("another transaction is in progress under this lease")]
    InProgress,
    #[error("another transaction came first")]
    Conflict,
    #[error("the leader has not applied the database's latest transaction yet; try again")]
    Unsettled,
}

fn expiry_cause(LeaseTimeouts { silence, progress }: &LeaseTimeouts) -> String {
    match progress {
        Some(limit) => format!("the transaction was open for longer than {limit:?} (--lease-timeout-ms)"),
        None => format!("the app was stopped for {silence:?}"),
    }
}
