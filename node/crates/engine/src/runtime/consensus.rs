//! The part of Raft that leases and commits (`cluster/leases.rs`), fresh reads and the transfer of databases
//! ([`crate::transfer`]) use, so that they also run over a simulated Raft.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quire_raft::{
    Bulk, LogPosition, Message, NodeId, ProposeError, Raft, RaftError, RaftStatus, RequestError,
};
use std::fmt::Debug;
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

/// A member's view of the cluster: the functions are those of [`Raft`].
pub trait Consensus: Debug + Send + Sync + 'static {
    /// Raft's current status.
    fn status(&self) -> RaftStatus;
    /// Subscribes to changes of the status.
    fn watch(&self) -> watch::Receiver<RaftStatus>;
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
    /// Sends a request to a member, and returns its response.
    fn request(
        &self,
        to: NodeId,
        message: Message,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, RequestError>>;
    /// Confirms leadership with a quorum, and returns the index that a linearizable read must wait for (ReadIndex).
    fn read_barrier(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, RaftError>>;
    /// Opens a bulk stream to a member.
    fn open_bulk(&self, to: NodeId) -> BoxFuture<'static, Result<Box<dyn Frames>, RequestError>>;
    /// On the leader: for a short time, sends each entry and commit notification to a member immediately, without
    /// batching.
    fn notify_eagerly(&self, member: NodeId);
    /// Why the log refuses proposals, while the disk is full.
    fn disk_full(&self) -> Option<String>;
    /// On the leader: whether a member has recently responded to a heartbeat.
    fn is_responsive(&self, member: NodeId) -> bool;
    /// Transfers leadership to `to`, or to a responsive voter if `None`. Returns the new leader.
    fn hand_over(&self, to: Option<NodeId>) -> BoxFuture<'_, Result<NodeId, RaftError>>;
}

impl Consensus for Raft {
    fn status(&self) -> RaftStatus {
        Raft::status(self)
    }

    fn watch(&self) -> watch::Receiver<RaftStatus> {
        Raft::watch(self)
    }

    fn propose_observed(
        &self,
        command: Bytes,
        appended: Option<oneshot::Sender<LogPosition>>,
    ) -> BoxFuture<'static, Result<LogPosition, ProposeError>> {
        let raft = self.clone();
        Box::pin(async move { raft.propose_observed(command, appended).await })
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

    fn open_bulk(&self, to: NodeId) -> BoxFuture<'static, Result<Box<dyn Frames>, RequestError>> {
        let raft = self.clone();
        Box::pin(async move { Ok(Box::new(raft.open_bulk(to).await?) as Box<dyn Frames>) })
    }

    fn read_barrier(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, RaftError>> {
        Box::pin(Raft::read_barrier(self, timeout))
    }

    fn notify_eagerly(&self, member: NodeId) {
        Raft::notify_eagerly(self, member);
    }

    fn disk_full(&self) -> Option<String> {
        Raft::disk_full(self)
    }

    fn is_responsive(&self, member: NodeId) -> bool {
        Raft::is_responsive(self, member)
    }

    fn hand_over(&self, to: Option<NodeId>) -> BoxFuture<'_, Result<NodeId, RaftError>> {
        Box::pin(Raft::hand_over(self, to))
    }
}
