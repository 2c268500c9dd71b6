//! The errors this crate returns: one enum per kind of operation.

use std::path::PathBuf;

use crate::{LogPosition, NodeId, OLDEST_RELEASE, Peer};

/// The cluster key file can't be used.
#[derive(Debug, thiserror::Error)]
#[error("cluster key {path}: {reason}; {remedy}", path = path.display())]
pub struct KeyError {
    /// The file.
    pub path: PathBuf,
    /// What is wrong with the file.
    pub reason: String,
    /// What the operator should do.
    pub remedy: String,
}

/// A phase of a key rotation can't be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RotationError {
    /// The key already signs with a later secret.
    #[error("a later rotation has superseded this one")]
    Superseded,
    /// The key has no capacity for another secret.
    #[error("the key holds too many secrets from interrupted rotations")]
    TooManySecrets,
}

/// The log on disk can't be opened or used.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// Another process has the directory open.
    #[error("{path}: another process has this Raft log open", path = path.display())]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// A file has the wrong format or version, or belongs to another cluster or node.
    #[error("{path} at offset {offset}: {reason}", path = path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
        /// The offset in the file.
        offset: u64,
        /// What doesn't match.
        reason: String,
    },
    /// Bytes that were durable are corrupt or missing. This node must not start with this file, nor with an older copy
    /// of the file, which lacks entries or votes that the node has acknowledged.
    #[error("{path} at offset {offset}: corrupt: {reason}; this node must not start on it, nor on an older copy: remove the member and join again under a new node id, with an empty data directory", path = path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The offset in the file.
        offset: u64,
        /// What is wrong.
        reason: String,
    },
    /// A system call failed.
    #[error("{path}: {source}", path = path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The error.
        source: std::io::Error,
    },
}

/// The node can't start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error("configuration: {0}")]
    Config(String),
    /// The log can't be used.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The address can't be listened on.
    #[error("can't listen on {address} (UDP): {error}")]
    Address {
        /// The address.
        address: std::net::SocketAddr,
        /// The underlying error.
        error: std::io::Error,
    },
    /// The network endpoint can't be set up.
    #[error("network: {0}")]
    Network(String),
    /// The state machine failed, or its state contradicts the log.
    #[error("state machine: {0}")]
    StateMachine(String),
    /// The node has committed entries that its cluster lacks. The text names the entries and the remedy.
    #[error("this node must not start: {0}")]
    Diverged(String),
    /// The Raft core refused to start.
    #[error("raft: {0}")]
    Raft(String),
}

/// An administrative call or a read barrier failed.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// This node is not the leader, or has lost its quorum (then `leader` is `None`).
    #[error("not the leader{}", known_leader(leader))]
    NotLeader {
        /// The leader, if it is known and is another node.
        leader: Option<(NodeId, Peer)>,
    },
    /// A quorum didn't respond.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    /// Another change of the membership is under way, or has come in between. The caller may start over.
    #[error("no quorum: {0}")]
    MembershipChanging(String),
    /// An entry that the call needs was not committed, or its outcome is unknown.
    #[error("no quorum: {0}")]
    Proposal(#[from] ProposeError),
    /// The request is not valid in the current state.
    #[error("refused: {0}")]
    Refused(String),
    /// The member is too far behind.
    #[error("node {node} has not caught up: it has replicated up to {matched:?}, and the log ends at {last}")]
    NotCaughtUp {
        /// The member.
        node: NodeId,
        /// The highest index known to be replicated to the member.
        matched: Option<u64>,
        /// The leader's last index.
        last: u64,
    },
    /// The deadline passed; the request may still take effect.
    #[error("timed out: {0}")]
    TimedOut(String),
    /// The node has stopped.
    #[error("raft has stopped: {0}")]
    Stopped(String),
}

/// A proposal failed, or its outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// Not appended: this node is not the leader, or has lost its quorum (then `leader` is `None`).
    #[error("not the leader{}", known_leader(leader))]
    NotLeader {
        /// The leader, if it is known and is another node.
        leader: Option<(NodeId, Peer)>,
    },
    /// Not appended: the command is longer than the limit.
    #[error("command of {size} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// The actual size in bytes.
        size: usize,
        /// The maximum size in bytes.
        limit: usize,
    },
    /// Not appended: timed out waiting for the bytes in flight to drop below the limit.
    #[error("too many bytes of proposals in flight")]
    Overloaded,
    /// Not appended: the log can't grow. Recovers by itself once the disk has free space.
    #[error("disk full: {0}")]
    DiskFull(String),
    /// Not appended: the node has stopped.
    #[error("raft has stopped: {0}")]
    Stopped(String),
    /// The command may or may not commit, now or later.
    #[error("outcome unknown: {reason}")]
    Unknown {
        /// Why the outcome is unknown.
        reason: String,
        /// The entry's position in the log, if known.
        position: Option<LogPosition>,
    },
}

/// A node shares no protocol version with this one. The handshake doesn't tell which of them is older.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "its version of Quire is too far from this node's, which works with {OLDEST_RELEASE} and later: stop all nodes, \
     upgrade them, and start them again (`quire manual upgrade`)"
)]
pub struct Incompatible;

/// A forwarded request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// Not sent: the body is longer than the limit.
    #[error("request of {size} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// The actual size in bytes.
        size: usize,
        /// The maximum size in bytes.
        limit: usize,
    },
    /// Not sent: there is no such member, or no connection to it.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// Not sent: the handshake failed on a certificate, so the node has a different cluster key. Returned only for
    /// requests by address; a member with a different key yields [`RequestError::Unreachable`].
    #[error("handshake failed: {0}")]
    KeyMismatch(String),
    /// Not handled: the node has the same key, but belongs to another [`crate::Incarnation`].
    #[error("it belongs to another cluster with the same key")]
    Foreign,
    /// Not sent: the node at this address shares no protocol version with this one. Returned only for requests by
    /// address; such a member yields [`RequestError::Unreachable`], and see [`crate::Raft::is_incompatible`].
    #[error(transparent)]
    Incompatible(Incompatible),
    /// Not sent: the node speaks an older protocol version, which lacks this request.
    #[error("it runs an earlier version of Quire, which can't do this; upgrade it")]
    PeerTooOld,
    /// Sent, at least in part, and the connection was lost: the request may or may not have been handled.
    #[error("connection lost: {0}")]
    Lost(String),
    /// The deadline passed: the request may or may not have been handled.
    #[error("timed out after {0:?}")]
    TimedOut(std::time::Duration),
}

fn known_leader(leader: &Option<(NodeId, Peer)>) -> String {
    match leader {
        Some((id, peer)) => format!("; the leader is node {id} at {}", peer.raft_addr),
        None => "; no leader is known".to_string(),
    }
}
