//! The interface through which a node uses Raft, so that all of it also runs over a simulated Raft.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quire_raft::{
    Bulk, ClusterKey, Committed, Latencies, LogEnd, LogPosition, Message, NodeId, Participation, Peer,
    ProposeError, Raft, RaftError, RaftStatus, RequestError, StartError,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// A stream of frames between two nodes: the functions are those of [`Bulk`].
pub trait Frames: Send {
    /// Sends one frame, made of these pieces.
    fn send(&mut self, frame: Vec<Bytes>) -> BoxFuture<'_, Result<(), RequestError>>;
    /// Receives the next frame; `None` when the peer has finished.
    fn recv(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, RequestError>>;
    /// Signals the end of the stream to the peer.
    fn finish(&mut self);
}

impl Frames for Bulk {
    fn send(&mut self, frame: Vec<Bytes>) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(Bulk::send(self, frame))
    }

    fn recv(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, RequestError>> {
        Box::pin(Bulk::recv(self))
    }

    fn finish(&mut self) {
        Bulk::finish(self);
    }
}

/// Returns once a node other than `leader` leads in a later term. Fails if Raft has ended.
pub async fn replaced(
    mut status: watch::Receiver<RaftStatus>,
    term: u64,
    leader: NodeId,
) -> Result<(), watch::error::RecvError> {
    status.wait_for(|now| now.term > term && now.leader.is_some_and(|id| id != leader)).await.map(drop)
}

/// Declares a trait of functions that [`Raft`] has, and implements it by calling them.
macro_rules! raft_interface {
    (
        $(#[$doc:meta])*
        trait $interface:ident {
            $(fn $name:ident(&self $(, $argument:ident: $type:ty)*) $(-> $result:ty)?;)*
            $(async fn $async_name:ident(&self $(, $async_argument:ident: $async_type:ty)*) -> $output:ty;)*
        }
    ) => {
        $(#[$doc])*
        pub trait $interface {
            $(
                #[doc = concat!("See [`Raft::", stringify!($name), "`].")]
                fn $name(&self $(, $argument: $type)*) $(-> $result)?;
            )*
            $(
                #[doc = concat!("See [`Raft::", stringify!($async_name), "`].")]
                fn $async_name(&self $(, $async_argument: $async_type)*) -> BoxFuture<'_, $output>;
            )*
        }

        impl $interface for Raft {
            $(
                fn $name(&self $(, $argument: $type)*) $(-> $result)? {
                    Raft::$name(self $(, $argument)*)
                }
            )*
            $(
                fn $async_name(&self $(, $async_argument: $async_type)*) -> BoxFuture<'_, $output> {
                    Box::pin(Raft::$async_name(self $(, $async_argument)*))
                }
            )*
        }
    };
}

raft_interface! {
    /// Who leads, and how well the members reach each other.
    trait RaftLeadership {
        fn status(&self) -> RaftStatus;
        fn watch(&self) -> watch::Receiver<RaftStatus>;
        fn leader(&self) -> Result<NodeId, Duration>;
        fn silence_before(&self, term: u64) -> Duration;
        fn announced_commit(&self) -> u64;
        fn leader_commit(&self) -> u64;
        fn notify_eagerly(&self, member: NodeId);
        fn is_incompatible(&self, member: NodeId) -> bool;
        fn is_responsive(&self, member: NodeId) -> bool;
        fn deliveries(&self, member: NodeId) -> u64;
        fn is_presumed_up(&self, member: NodeId) -> bool;
        fn check_successor(&self, to: NodeId) -> Result<(), RaftError>;
        fn liveness_timeout(&self) -> Duration;
        fn is_far(&self, is_selected: &dyn Fn(NodeId) -> bool) -> bool;
        fn distance_warning(&self) -> Option<String>;
        fn round_trips(&self) -> BTreeMap<NodeId, Duration>;
        fn round_trip_allowance(&self, member: NodeId) -> Duration;
        fn sent_bytes(&self) -> u64;
        fn sent_packets(&self) -> u64;
        async fn read_barrier(&self, timeout: Duration) -> Result<u64, RaftError>;
        async fn hand_over(&self, to: NodeId) -> Result<(), RaftError>;
        async fn resign(&self, term: u64) -> Result<(), RaftError>;
        async fn time_since_leader_or_vote(&self) -> Option<Duration>;
    }
}

raft_interface! {
    /// This node's log.
    trait RaftLog {
        fn flushed(&self) -> watch::Receiver<u64>;
        fn committed_position(&self) -> Option<LogPosition>;
        fn has_entry(&self, at: LogPosition) -> bool;
        fn term_at(&self, index: u64) -> Option<u64>;
        fn recovered_at(&self) -> u64;
        fn rollback_reason(&self) -> Option<String>;
        fn log_bytes(&self) -> u64;
        fn bytes_after(&self, index: u64) -> u64;
        fn purgeable(&self, durable: u64) -> u64;
        fn purge_point(&self, durable: u64, retain_bytes: u64) -> Option<u64>;
        fn disk_full(&self) -> Option<String>;
        fn log_growth_error(&self) -> Option<String>;
        fn log_batch_in_flight(&self) -> Option<u64>;
        fn log_syncs(&self) -> &Latencies;
        async fn entries(&self, from: u64, end: u64) -> io::Result<Vec<Committed>>;
        async fn purge(&self, upto: u64) -> Result<(), RaftError>;
    }
}

raft_interface! {
    /// The cluster's members.
    trait RaftMembership {
        fn is_initialized(&self) -> bool;
        fn set_participation(&self, participation: Participation);
        fn is_abandoned(&self, id: NodeId) -> bool;
        fn joint_voters(&self) -> Option<[BTreeSet<NodeId>; 2]>;
        fn record_peer_address(&self, id: NodeId, raft_addr: &str);
        fn set_key(&self, key: &ClusterKey) -> Result<(), StartError>;
        async fn initialize(&self, members: BTreeMap<NodeId, Peer>) -> Result<(), RaftError>;
        async fn initialize_at(
            &self,
            position: LogPosition,
            members: BTreeMap<NodeId, Peer>,
            snapshot: Bytes
        ) -> Result<(), RaftError>;
        async fn confirm_member(&self, id: NodeId) -> Result<bool, RaftError>;
        async fn add_learner(&self, id: NodeId, peer: Peer, wait_caught_up: Duration) -> Result<(), RaftError>;
        async fn promote(&self, id: NodeId) -> Result<(), RaftError>;
        async fn demote(&self, id: NodeId) -> Result<(), RaftError>;
        async fn remove(&self, id: NodeId) -> Result<(), RaftError>;
        async fn leave_joint(&self) -> Result<Option<BTreeSet<NodeId>>, RaftError>;
    }
}

raft_interface! {
    /// What the witness needs to make one of two voters the only one.
    trait RaftWitness {
        fn time_since_contact(&self) -> Option<Duration>;
        async fn repeat_membership(&self, last: LogPosition) -> Result<LogPosition, RaftError>;
        async fn sync_log(&self) -> Result<(), RaftError>;
        async fn fence(&self) -> Result<u64, RaftError>;
        async fn log_end(&self) -> Result<LogEnd, RaftError>;
        async fn append_sole_voter(&self, term: u64, last: LogPosition) -> Result<(), RaftError>;
        async fn elect(&self) -> Result<(), RaftError>;
        async fn stop_diverged(&self, reason: String) -> ();
    }
}

/// A member's view of the cluster: the functions are those of [`Raft`].
pub trait Consensus:
    RaftLeadership + RaftLog + RaftMembership + RaftWitness + Debug + Send + Sync + 'static
{
    /// Proposes a command. Resolves when it is committed and was passed to this node's state machine.
    fn propose(&self, command: Bytes) -> BoxFuture<'static, Result<LogPosition, ProposeError>> {
        self.propose_observed(command, None)
    }
    /// Like `propose`, but `appended` gets the entry's position once it is in the leader's log.
    fn propose_observed(
        &self,
        command: Bytes,
        appended: Option<oneshot::Sender<LogPosition>>,
    ) -> BoxFuture<'static, Result<LogPosition, ProposeError>>;
    /// Like `propose`, but the command is appended in this term or not at all.
    fn propose_in_term(&self, command: Bytes, term: u64) -> BoxFuture<'_, Result<LogPosition, ProposeError>>;
    /// Sends a request to a member, and returns its response.
    fn request(
        &self,
        to: NodeId,
        message: Message,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, RequestError>>;
    /// Sends a request to the node at an address, and returns its response.
    fn request_addr<'a>(
        &'a self,
        address: &'a str,
        message: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, RequestError>>;
    /// Opens a bulk stream to a member.
    fn open_bulk(&self, to: NodeId) -> BoxFuture<'static, Result<Box<dyn Frames>, RequestError>>;
}

impl Consensus for Raft {
    fn propose_observed(
        &self,
        command: Bytes,
        appended: Option<oneshot::Sender<LogPosition>>,
    ) -> BoxFuture<'static, Result<LogPosition, ProposeError>> {
        let raft = self.clone();
        Box::pin(async move { raft.propose_observed(command, appended).await })
    }

    fn propose_in_term(&self, command: Bytes, term: u64) -> BoxFuture<'_, Result<LogPosition, ProposeError>> {
        Box::pin(Raft::propose_in_term(self, command, term))
    }

    fn request(
        &self,
        to: NodeId,
        message: Message,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, RequestError>> {
        let raft = self.clone();
        Box::pin(async move { raft.request(to, message, timeout).await })
    }

    fn request_addr<'a>(
        &'a self,
        address: &'a str,
        message: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, RequestError>> {
        Box::pin(Raft::request_addr(self, address, message, timeout))
    }

    fn open_bulk(&self, to: NodeId) -> BoxFuture<'static, Result<Box<dyn Frames>, RequestError>> {
        let raft = self.clone();
        Box::pin(async move { Ok(Box::new(raft.open_bulk(to).await?) as Box<dyn Frames>) })
    }
}
