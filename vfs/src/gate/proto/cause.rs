//! Why a node refuses or delays a request, where a program acts on that and the [`RefusalCode`] doesn't tell.
//!
//! A refusal from another node carries its cause only in its message, so those texts must not change.

use super::{Refusal, RefusalCode};

/// The message of [`Cause::Stopping`].
pub const STOPPING: &str = "the node is stopping; try again once it is back";
/// In the message of [`Cause::LongWriter`], this precedes the time when the writer got the lease.
pub const SINCE: &str = ", since ";
/// A part of the message of [`Cause::Comparing`].
pub const IS_COMPARED: &str = "is being compared with the log";
/// The reason of the unknown outcome that stands for [`Response::Publishing`].
pub const PUBLISHING: &str = "it is committed, and its node is still publishing it";

/// The cause of a [`Refusal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// None of the others.
    Other,
    /// The node is shutting down.
    Stopping,
    /// Another writer has had the lease for unusually long.
    LongWriter,
    /// The node is comparing the database's file with its log.
    Comparing,
}

impl Cause {
    pub(super) const ALL: [Cause; 4] = [Cause::Other, Cause::Stopping, Cause::LongWriter, Cause::Comparing];
}

impl Refusal {
    /// Takes the cause from the message, if the sender has named none.
    pub fn with_inferred_cause(self) -> Refusal {
        let cause = match self.cause {
            Cause::Other if self.message == STOPPING => Cause::Stopping,
            Cause::Other if self.code == RefusalCode::Busy && self.message.contains(SINCE) => {
                Cause::LongWriter
            }
            Cause::Other if self.message.contains(IS_COMPARED) => Cause::Comparing,
            cause => cause,
        };
        Refusal { cause, ..self }
    }
}
