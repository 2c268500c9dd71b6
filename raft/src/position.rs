//! Identifiers of nodes and entries, which the caller also stores in its own files.

use bytes::Bytes;

/// Identifies a node for as long as the cluster lives. An id is never given to another machine or reused after its
/// disk was wiped.
pub type NodeId = u64;

/// The position of an entry: its index, and the leader (term, node) that created it. Two entries with the same
/// position are the same entry. The derived order (term, leader, index) is Raft's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default, Hash)]
pub struct LogPosition {
    /// Term of the leader that created the entry.
    pub term: u64,
    /// Node id of the leader that created the entry.
    pub leader: NodeId,
    /// Index of the entry; the first entry of a cluster has index 0.
    pub index: u64,
}

impl std::fmt::Display for LogPosition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.leader {
            crate::DUMMY_LEADER => write!(f, "{}.takeover.{}", self.term, self.index),
            leader => write!(f, "{}.{leader}.{}", self.term, self.index),
        }
    }
}

/// The advertised addresses of a member, `host:port` each. Host names are resolved at each connection attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// Where the member's Raft (QUIC, UDP) endpoint is reached.
    pub raft_addr: String,
    /// Where the member's HTTP API is reached; this crate only stores and replicates it.
    pub http_addr: String,
}

/// The *durable* state of the state machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppliedState {
    /// Position of the last entry whose effects survive a crash; `None` when nothing was ever applied.
    pub position: Option<LogPosition>,
    /// The last membership at or below `position`, as it was delivered in [`crate::Payload::Membership`].
    pub membership: Option<Bytes>,
    /// Whether `position` comes from an installed snapshot that the log may not reflect yet: the node may have crashed
    /// between the installation and the log's update.
    pub ahead: bool,
}
