//! The gate serialises the writers of a database. This module is the app's side of the gate.
//!
//! | module | what it is |
//! |---|---|
//! | [`proto`] | the messages between app and node, byte by byte |
//! | [`address`] | short paths for sockets |
//! | [`client`] | the blocking client over the node's unix socket |
//! | [`fork`] | descriptors that forked children don't inherit |
//! | [`historical`] | point-in-time reads through the node |
//! | [`lock`] | the kernel lock that guards the WAL on this machine |

pub mod address;
pub mod client;
pub mod fork;
pub mod historical;
pub mod lock;
pub mod proto;

use crate::format::PageSize;
use crate::format::transaction::TxnId;
use proto::{
    Decided, NodeStatus, Outcome, Overlap, Pipelining, ReadGoal, Refusal, RefusalCode, Turn, WalTarget,
    Welcome,
};
use std::os::fd::BorrowedFd;
use std::time::Duration;

/// The name of the file that marks a directory of replicated databases.
pub const MARKER: &str = ".quire";

/// What an app learns when it opens a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatabaseInfo {
    /// Name, without directory and `.db`.
    pub name: String,
    /// The node that serves the connection.
    pub node_id: u64,
    /// Page size of the database.
    pub page_size: PageSize,
    /// How long a commit may wait for its outcome.
    pub commit_deadline: Duration,
    /// The largest transaction that the node accepts, in bytes of pages.
    pub max_transaction: u64,
    /// Maximum bytes of pages in one message.
    pub part_bytes: u32,
    /// The WAL should restart once it has this many bytes of pages.
    pub wal_limit: u64,
}

/// [`DatabaseInfo::wal_limit`] is this multiple of the node's checkpoint threshold.
pub const WAL_LIMIT_FACTOR: u64 = 4;
/// Once the WAL reaches this multiple of [`DatabaseInfo::wal_limit`], writers wait after their commits until the node
/// has checkpointed all of it.
pub const BACKPRESSURE_FACTOR: u64 = 4;
/// How long those writers wait for the rest of a nearly complete checkpoint. Readers may keep it from completing.
pub const BACKPRESSURE_COMPLETION_TIMEOUT: Duration = Duration::from_secs(1);

impl DatabaseInfo {
    /// Builds the info from the node's response to Hello.
    pub fn of(name: &str, welcome: &Welcome) -> DatabaseInfo {
        DatabaseInfo {
            name: name.to_owned(),
            node_id: welcome.node_id,
            page_size: welcome.page_size,
            commit_deadline: Duration::from_millis(welcome.commit_deadline_ms.into()),
            max_transaction: welcome.max_transaction,
            part_bytes: welcome.part_bytes,
            wal_limit: welcome.wal_limit,
        }
    }
}

/// The right to write one transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The lease's fencing token, which a node never grants twice.
    pub token: u64,
    /// Raft index of the last entry applied to the database.
    pub base: u64,
    /// Size of the database in pages.
    pub pages: u32,
}

/// One connection's access to the gate of its database.
pub trait Gate: Send {
    /// What the node reported when the database was opened.
    fn info(&self) -> &DatabaseInfo;

    /// Requests the right to write, and waits up to `wait` while another writer holds the lease.
    fn acquire(&mut self, wait: Duration) -> Result<Grant, Refusal>;

    /// Briefly blocks other writers, before the first read of a transaction that is expected to write. Only
    /// [`Gate::acquire`] grants the right to write. The reservation ends with that call or with [`Gate::release`].
    /// Returns `None` if this gate has no reservations.
    fn reserve(&mut self, _wait: Duration) -> Option<Result<Grant, Refusal>> {
        None
    }

    /// How many HTTP requests share the open transaction.
    fn requests(&self) -> u16 {
        1
    }

    /// Sends a part of a large transaction, encoded after [`proto::COMMIT_PREFIX`] reserved bytes, and waits until it
    /// is in the log. An error is a definite refusal of the entire transaction.
    fn part(&mut self, grant: &Grant, message: Vec<u8>) -> Result<(), Refusal>;

    /// Proposes a transaction, or the last part of one, encoded after [`proto::COMMIT_PREFIX`] reserved bytes, and
    /// waits for its outcome.
    fn commit(&mut self, grant: &Grant, id: TxnId, target: WalTarget, message: Vec<u8>) -> Outcome;

    /// Waits until a transaction that was definitely refused may be sent again, under a new id. Returns `None` if its
    /// refusal is final, and an error if no new leader has granted a lease.
    fn resume(&mut self, _grant: &Grant, _wait: Duration) -> Option<Result<(), Refusal>> {
        None
    }

    /// Releases the grant. `linger` means that the writer is about to request another grant.
    fn release(&mut self, grant: Grant, linger: bool);

    /// Releases the grant of a transaction that has changed nothing, and waits until a quorum has confirmed that its
    /// snapshot was current. A gate without a cluster has nothing to confirm.
    fn confirm(&mut self, grant: Grant) -> Result<(), Refusal> {
        self.release(grant, false);
        Ok(())
    }

    /// Whether the open transaction of a supervised app needs no [`Gate::confirm`] any more.
    fn is_confirmed(&mut self) -> bool {
        false
    }

    /// Sets whether the node confirms each snapshot before its grant. A change ends any reservation.
    fn confirm_grants(&mut self, _is_on: bool) {}

    /// Whether the connection to the node is intact. Doesn't wait.
    fn is_connected(&self) -> bool {
        true
    }

    /// Whether the last request was refused because the node is stopping or down, and it may still be back soon.
    fn is_restarting(&self, _refusal: &Refusal) -> bool {
        false
    }

    /// Replaces a broken connection. The node then has the database open.
    fn reconnect(&mut self) -> Result<(), Refusal> {
        Ok(())
    }

    /// The interface for pipelined commits, if this gate supports them.
    fn pipeline(&mut self) -> Option<&mut dyn PipelineGate> {
        None
    }

    /// Whether the opened database has been replaced by another with the same name.
    fn is_replaced(&self) -> bool {
        false
    }

    /// Waits until the local replica is fresh enough. See [`proto::Response::Reached`] for the result.
    fn read(&mut self, _goal: ReadGoal, _wait: Duration) -> Result<(u64, Duration), Refusal> {
        Err(Refusal::new(RefusalCode::Invalid, "this connection only supports local reads"))
    }

    /// The state of the node and the database.
    fn status(&mut self) -> Result<NodeStatus, Refusal> {
        Err(Refusal::new(RefusalCode::Invalid, "this connection is not attached to a node"))
    }

    /// Has the node try once to copy all commits into the database file.
    fn checkpoint(&mut self) -> Result<(), Refusal> {
        Err(Refusal::new(RefusalCode::Invalid, "this connection can't request checkpoints"))
    }

    /// The open gate file; `None` until this connection first takes the gate lock.
    fn lock_file(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    /// Closes the gate file between transactions. The next transaction reopens it.
    fn close_lock_file(&mut self) {}

    /// Whether this connection is the node's own checkpointer.
    fn is_checkpointer(&self) -> bool {
        false
    }
}

/// The requests for pipelined commits, where a *turn* is the right to write the next transaction. [`Gate::part`],
/// [`Gate::release`] and [`Gate::confirm`] also accept a turn's grant.
pub trait PipelineGate {
    /// The support for pipelining that the node reported in the handshake.
    fn pipelining(&self) -> Pipelining;

    /// Updates [`PipelineGate::pipelining`] to the cluster's current setting, if the node responds.
    fn refresh_pipelining(&mut self);

    /// Requests a turn, and waits up to `wait`. With `reserves`, the turn is only a reservation, and must be requested
    /// again before a write.
    fn begin(&mut self, wait: Duration, reserves: bool, overlap: Overlap) -> Result<Turn, Refusal>;

    /// Proposes a transaction, encoded as for [`Gate::commit`], and waits until it is published. The next writer gets
    /// its turn at once, unless `drains` is set: then that writer waits until this transaction is published. An error
    /// means that the transaction was not proposed.
    fn submit(
        &mut self,
        grant: &Grant,
        id: TxnId,
        drains: bool,
        message: Vec<u8>,
    ) -> Result<Decided, Refusal>;

    /// Waits for the outcome of transaction `id`. `base` is the base of the turn whose tip was that transaction.
    fn await_transaction(&mut self, base: u64, id: TxnId) -> Outcome;
}
