//! openraft's type configuration. Nothing here is visible outside the crate.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use openraft::type_config::alias;
use tokio::sync::oneshot;

use crate::{LogPosition, NodeId, Peer};

/// A proposed command. openraft prints entries in its debug output, so `Debug` shows only the size.
#[derive(Clone)]
pub(crate) struct Command {
    pub(crate) bytes: Bytes,
    /// The local caller that waits for the command to be applied.
    pub(crate) proposer: Option<Arc<Proposer>>,
}

/// Reports a proposal's position to its caller: when the entry is appended, if wanted, and when it is applied.
pub(crate) struct Proposer {
    appended: Mutex<Option<oneshot::Sender<LogPosition>>>,
    applied: Mutex<Option<oneshot::Sender<LogPosition>>>,
}

impl Proposer {
    pub(crate) fn new(
        appended: Option<oneshot::Sender<LogPosition>>,
    ) -> (Arc<Proposer>, oneshot::Receiver<LogPosition>) {
        let (sender, receiver) = oneshot::channel();
        (Arc::new(Proposer { appended: Mutex::new(appended), applied: Mutex::new(Some(sender)) }), receiver)
    }

    /// Returns whether the caller was waiting for that.
    pub(crate) fn notify_appended(&self, at: LogPosition) -> bool {
        notify(&self.appended, at)
    }

    pub(crate) fn notify_applied(&self, at: LogPosition) {
        notify(&self.applied, at);
    }
}

fn notify(sender: &Mutex<Option<oneshot::Sender<LogPosition>>>, at: LogPosition) -> bool {
    let sender = sender.lock().unwrap_or_else(PoisonError::into_inner).take();
    // The caller may have given up.
    sender.is_some_and(|sender| sender.send(at).is_ok())
}

impl From<Bytes> for Command {
    fn from(bytes: Bytes) -> Command {
        Command { bytes, proposer: None }
    }
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Command({} B)", self.bytes.len())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The response to an applied proposal. openraft supplies its position separately.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Applied;

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("applied")
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (http {})", self.raft_addr, self.http_addr)
    }
}

openraft::declare_raft_types!(
    pub(crate) C:
        D = Command,
        R = Applied,
        NodeId = NodeId,
        Node = Peer,
);

pub(crate) type LogId = alias::LogIdOf<C>;
pub(crate) type Vote = alias::VoteOf<C>;
pub(crate) type Entry = alias::EntryOf<C>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<C>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<C>;
/// A snapshot carries the state machine's description of its state: see `machine.rs`.
pub(crate) type Snapshot = alias::SnapshotOf<C, Bytes>;
pub(crate) type Membership = openraft::Membership<NodeId, Peer>;

/// openraft's log id of a position.
pub(crate) fn log_id(p: LogPosition) -> LogId {
    use openraft::vote::RaftLeaderId;
    LogId::new(openraft::impls::leader_id_adv::LeaderId::new(p.term, p.leader).to_committed(), p.index)
}

/// The position of an openraft log id.
pub(crate) fn position(id: &LogId) -> LogPosition {
    let leader = id.committed_leader_id();
    LogPosition { term: leader.term, leader: leader.node_id, index: id.index() }
}
