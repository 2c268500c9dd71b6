//! Whether a node takes part in Raft, and with whom. Only the caller can decide that.
//!
//! A voter whose disk was lost must not vote or accept entries under its old id: it has forgotten its votes, and could
//! help elect a leader that lacks committed entries. Neither must the clone of a running voter. Such a node stays
//! *closed*: it serves requests, but to Raft it is down.
//!
//! Two clusters can have the same key and the same node ids, and then reuse terms and indexes, which Raft takes for the
//! same entries. So each stream names the [`Incarnation`] of its opener, and a node refuses those of another one.

use std::fmt;
use std::num::NonZeroU64;

/// A random number that tells apart clusters with the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Incarnation(NonZeroU64);

impl Incarnation {
    /// Decodes an optional incarnation: 0 stands for none.
    pub fn decode(number: u64) -> Option<Incarnation> {
        NonZeroU64::new(number).map(Incarnation)
    }

    /// The inverse of [`Incarnation::decode`].
    pub fn encode(incarnation: Option<Incarnation>) -> u64 {
        incarnation.map_or(0, |incarnation| incarnation.0.get())
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// What a node may do in Raft. The default is a closed node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Participation {
    /// Whether the node votes and accepts entries.
    pub is_open: bool,
    /// Whether it stands for election.
    pub may_campaign: bool,
    /// The incarnation of its cluster, if it knows one.
    pub incarnation: Option<Incarnation>,
}

impl Participation {
    /// A member that matches any incarnation.
    pub const OPEN: Participation = Participation { is_open: true, may_campaign: true, incarnation: None };

    /// Whether a peer belongs to another incarnation. A node that knows none yet matches any.
    pub fn is_foreign(&self, peer: Option<Incarnation>) -> bool {
        self.incarnation.zip(peer).is_some_and(|(own, peer)| own != peer)
    }

    /// Whether the node accepts the Raft messages of a peer.
    pub fn accepts(&self, peer: Option<Incarnation>) -> bool {
        self.is_open && !self.is_foreign(peer)
    }
}
