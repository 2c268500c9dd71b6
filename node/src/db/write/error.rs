//! Why a transaction, or a part of one, is not proposed. Each is a definite refusal, whose text the app gets.

use crate::core::lease::LeaseTimeouts;
use quire_vfs::format::{FormatError, PageSize};
use quire_vfs::gate::proto::Refusal;

#[derive(Debug, thiserror::Error)]
pub enum ProposalError {
    #[error(transparent)]
    Malformed(#[from] FormatError),
    #[error("it is no transaction")]
    NotATransaction,
    #[error("it is no part of a transaction")]
    NotAPart,
    #[error("it is of another database")]
    WrongDatabase,
    #[error("pages of {found} bytes, the database has {expected}")]
    WrongPageSize { found: PageSize, expected: PageSize },
    #[error("it grows to {0} pages and does not contain them")]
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
    #[error("the leader has changed since the transaction began")]
    LeaderChanged,
    #[error("the lease was of term {lease}, the leader is of term {leader}")]
    WrongTerm { lease: u64, leader: u64 },
    #[error("it came so late that its outcome was asked for before, and told: not in the log")]
    Barred,
    #[error("a transaction of this lease is under way")]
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
