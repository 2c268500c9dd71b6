//! The part of Raft that leases and commits ([`crate::cluster::leases`]), fresh reads and the transfer of databases
//! ([`crate::transfer`]) use, so that they also run over a simulated Raft.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quire_raft::{
    Bulk, LogPosition, Message, NodeId, ProposeError, Raft, RaftError, RaftStatus, RequestError,
};
use std::fmt::Debug;
use std::time::Duration;
use tokio::sync::watch;

/// A stream of frames between two nodes: the functions are those of [`Bulk`].
pub trait Frames: Send {
    fn send(&mut self, frame: Vec<Bytes>) -> BoxFuture<'_, Result<(), RequestError>>;
    fn recv(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, RequestError>>;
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
    fn status(&self) -> RaftStatus;
    fn watch(&self) -> watch::Receiver<RaftStatus>;
    fn propose(&self, command: Bytes) -> BoxFuture<'static, Result<LogPosition, ProposeError>>;
    fn request(
        &self,
        to: NodeId,
        message: Message,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, RequestError>>;
    fn read_barrier(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, RaftError>>;
    fn open_bulk(&self, to: NodeId) -> BoxFuture<'static, Result<Box<dyn Frames>, RequestError>>;
    fn notify_eagerly(&self, member: NodeId);
    fn disk_full(&self) -> Option<String>;
    fn is_responsive(&self, member: NodeId) -> bool;
    fn hand_over(&self, to: Option<NodeId>) -> BoxFuture<'_, Result<NodeId, RaftError>>;
}

impl Consensus for Raft {
    fn status(&self) -> RaftStatus {
        Raft::status(self)
    }

    fn watch(&self) -> watch::Receiver<RaftStatus> {
        Raft::watch(self)
    }

    fn propose(&self, command: Bytes) -> BoxFuture<'static, Result<LogPosition, ProposeError>> {
        let raft = self.clone();
        Box::pin(async move { raft.propose(command).await })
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
