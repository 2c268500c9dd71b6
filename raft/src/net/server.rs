//! The receiving side: connections, streams, frames, and the checks on their senders.
//!
//! - A connection exists only after mutual TLS; the peer's id is in its certificate.
//! - Each stream names its opener, and each vote request, heartbeat and append names its sender. These ids must match
//!   the certificate.
//! - A member that a recovery has abandoned may send requests, but no Raft messages.
//! - A node of another incarnation gets no response at all (`participation.rs`).
//! - This node accepts no Raft messages from any peer while it is closed (`participation.rs`), or while it is the
//!   only voter. A sole voter is the only possible leader, so a peer that claims to lead must belong to another
//!   cluster, in which an earlier node with this id lost its disk.
//! - A leader's messages are checked against this node's history (`history.rs`). A node that has diverged serves
//!   nothing.
//! - A malformed frame closes its connection, with one log line; other connections are unaffected.
//! - Memory is bounded: connections, streams per connection (`endpoint.rs`), bytes of appends being handled per stream,
//!   bytes of request bodies in total.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, StreamAppendError, VoteRequest, VoteResponse};
use quinn::{Connection, Endpoint, Incoming, SendStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::codec::{self, Call, MAX_CALL_BYTES, StreamKind};
use super::frame::{self, FrameError, FrameReader};
use super::link::Links;
use super::pack::{Unpacked, Unpacker};
use super::tls;
use super::{bulk::Bulk, snapshot};
use crate::election::{Elections, NO_NODE};
use crate::history::{Contradiction, History};
use crate::log::LogStore;
use crate::machine::{Core, Machine, read_core_state};
use crate::types::{C, LogId, Vote, log_id, position};
use crate::{
    Incarnation, Incompatible, LogPosition, NodeId, Participation, RaftStatus, RequestHandler, StateMachine,
};

/// The maximum number of connections; more are refused.
const MAX_CONNECTIONS: usize = 512;
/// The maximum number of bulk streams served at once; more are queued.
pub(crate) const MAX_BULK_STREAMS: usize = 8;
/// Bounds a handshake, during which an unauthenticated peer occupies a connection slot.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a peer may take to finish sending a frame, or to accept a response. An append may take longer, as long
/// as its bytes keep arriving.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the handler may take for a request.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(120);
/// Close code for a peer that doesn't follow the protocol.
const PROTOCOL_ERROR_CODE: u32 = 1;

/// The reason for closing streams after a divergence.
const DIVERGED: &str = "this node has diverged from the cluster";

/// The server of one node.
pub(crate) struct Server {
    pub(crate) core: Core,
    pub(crate) log: LogStore,
    pub(crate) handler: Arc<dyn RequestHandler>,
    pub(crate) machine: Arc<dyn StateMachine>,
    pub(crate) applier: Machine,
    pub(crate) links: Arc<Links>,
    pub(crate) elections: Arc<Elections>,
    pub(crate) history: Arc<History>,
    /// Held while a snapshot is received, so that only one snapshot is received at a time.
    pub(crate) receiving: tokio::sync::Mutex<()>,
    /// Limits the number of concurrent bulk streams.
    pub(crate) bulk: Semaphore,
    pub(crate) append_frame: usize,
    pub(crate) append_window: usize,
    pub(crate) request_bytes: usize,
    /// Members that a recovery has abandoned (`recover.rs`).
    pub(crate) abandoned: BTreeSet<NodeId>,
    pub(crate) node_id: NodeId,
    pub(crate) status: watch::Receiver<RaftStatus>,
    /// Limits the total bytes of request bodies in memory.
    pub(crate) request_budget: Arc<Semaphore>,
}

pub(crate) fn gone(e: impl std::fmt::Display) -> FrameError {
    FrameError::Gone(e.to_string())
}

fn malformed(e: impl std::fmt::Display) -> FrameError {
    FrameError::Malformed(e.to_string())
}

pub(crate) async fn with_timeout<T>(
    limit: Duration,
    f: impl Future<Output = Result<T, FrameError>>,
) -> Result<T, FrameError> {
    tokio::time::timeout(limit, f).await.unwrap_or_else(|_| Err(gone("timed out waiting for the peer")))
}

impl Server {
    /// Accepts connections until the endpoint is closed.
    pub(crate) async fn run(self: Arc<Self>, endpoint: Endpoint) {
        while let Some(incoming) = endpoint.accept().await {
            if endpoint.open_connections() > MAX_CONNECTIONS {
                incoming.refuse();
                continue;
            }
            tokio::spawn(self.clone().serve_connection(incoming));
        }
    }

    async fn serve_connection(self: Arc<Self>, incoming: Incoming) {
        let addr = incoming.remote_address();
        let connection = match tokio::time::timeout(HANDSHAKE_TIMEOUT, incoming).await {
            Ok(Ok(c)) => c,
            // The peer retries often. It logs the cause, and so does this node when it dials a member.
            Ok(Err(e)) if tls::is_version_mismatch(&e) => {
                return tracing::debug!(%addr, "connection refused: {Incompatible}");
            }
            Ok(Err(e)) if tls::is_refusal(&e) && !tls::expected_other_node(&e) => {
                return tracing::warn!(%addr, error = %e, "connection refused");
            }
            // The peer has exited meanwhile or has dialed this address's former node, or this node is shutting down.
            Ok(Err(e)) => return tracing::debug!(%addr, error = %e, "handshake aborted"),
            Err(_) => return tracing::warn!(%addr, "connection refused: the handshake timed out"),
        };
        let Some(peer) = peer_id(&connection) else {
            tracing::warn!(%addr, "connection refused: the certificate names no node");
            return connection.close(PROTOCOL_ERROR_CODE.into(), b"certificate names no node");
        };
        tracing::info!(peer, %addr, "peer connected");
        self.links.close_stale(peer, &connection);
        if self.abandoned.contains(&peer) {
            tracing::warn!(
                peer, %addr,
                "this cluster was recovered without that node; its Raft messages are refused: stop it, remove its \
                 directory, and let the machine join under a new node id"
            );
        }
        let mut distrusted = std::pin::pin!(self.links.endpoint.wait_until_untrusted(&connection));
        let reason = loop {
            let accepted = tokio::select! {
                biased;
                () = &mut distrusted => {
                    connection.close(0u32.into(), b"the cluster key was rotated");
                    Err(quinn::ConnectionError::LocallyClosed)
                }
                accepted = connection.accept_bi() => accepted,
            };
            match accepted {
                Ok((send, recv)) => {
                    let (server, connection) = (self.clone(), connection.clone());
                    tokio::spawn(async move {
                        match server.serve_stream((peer, addr), send, FrameReader::new(recv)).await {
                            Ok(()) => {}
                            Err(
                                error @ (FrameError::Gone(_)
                                | FrameError::MissingContent
                                | FrameError::Foreign),
                            ) => {
                                tracing::debug!(peer, %error, "stream ended");
                            }
                            Err(FrameError::Malformed(e)) => {
                                tracing::warn!(peer, error = %e, "malformed frame; connection closed");
                                connection.close(PROTOCOL_ERROR_CODE.into(), b"malformed frame");
                            }
                        }
                    });
                }
                Err(e) => break e,
            }
        };
        tracing::info!(peer, %addr, %reason, "peer disconnected");
    }

    async fn serve_stream(
        self: &Arc<Self>,
        (peer, addr): (NodeId, SocketAddr),
        mut send: SendStream,
        mut recv: FrameReader,
    ) -> Result<(), FrameError> {
        let (kind, from) = codec::read_hello(with_timeout(TRANSFER_TIMEOUT, recv.take()).await?)?;
        if from != peer {
            return Err(malformed(format!("the stream claims to be from node {from}")));
        }
        let incarnation =
            Incarnation::decode(u64::from_le_bytes(with_timeout(TRANSFER_TIMEOUT, recv.take()).await?));
        let mut participation = self.links.endpoint.participation.subscribe();
        if participation.borrow().is_foreign(incarnation) {
            // Fails only if the peer is gone.
            let _ = send.reset(frame::FOREIGN_CODE);
            return Err(FrameError::Foreign);
        }
        if self.history.divergence_reason().is_some() {
            return Err(gone(DIVERGED));
        }
        if matches!(kind, StreamKind::Request) {
            return self.serve_request(peer, send, recv).await;
        }
        if self.abandoned.contains(&peer) {
            return Err(gone("the cluster was recovered without this peer"));
        }
        let refuses = |now: &Participation| !now.accepts(incarnation);
        let refused = async { drop(participation.wait_for(refuses).await) };
        tokio::select! {
            biased;
            // Send no response, as if this node were down: nothing may count as a vote or an acknowledgement.
            () = refused => Err(gone("this node takes no part in Raft")),
            served = self.serve_raft_stream((peer, addr), kind, send, recv) => served,
        }
    }

    async fn serve_raft_stream(
        self: &Arc<Self>,
        (peer, addr): (NodeId, SocketAddr),
        kind: StreamKind,
        send: SendStream,
        recv: FrameReader,
    ) -> Result<(), FrameError> {
        match kind {
            StreamKind::Call => self.serve_call((peer, addr), send, recv).await,
            StreamKind::Append => self.serve_appends((peer, addr), send, recv).await,
            StreamKind::Request => Err(malformed("a request is not a Raft message")),
            StreamKind::Bulk => {
                let _permit = self.bulk.acquire().await.map_err(gone)?;
                self.handler.bulk(peer, Bulk::new(send, recv)).await;
                Ok(())
            }
            StreamKind::Snapshot => snapshot::receive(self, (peer, addr), send, recv).await,
        }
    }

    /// Checks that a Raft message names its authenticated sender, and that this node accepts Raft messages.
    pub(crate) fn check_sender(&self, vote: &Vote, peer: NodeId) -> Result<(), FrameError> {
        let claimed = vote.leader_id().node_id;
        if claimed != peer {
            return Err(malformed(format!("the message claims to be from node {claimed}")));
        }
        if self.history.divergence_reason().is_some() {
            return Err(gone(DIVERGED));
        }
        let voters = &self.status.borrow().voters;
        if voters.len() == 1 && voters.contains(&self.node_id) {
            return Err(gone("this node is the only voter"));
        }
        Ok(())
    }

    /// Stops this node if an append or a heartbeat contradicts its history.
    async fn check_append(&self, append: &AppendEntriesRequest<C>) -> Result<(), FrameError> {
        if let Some(contradiction) = self.history.check_log(append).await.map_err(gone)? {
            return Err(self.stop_diverged(&append.vote, contradiction).await);
        }
        self.links.leader_commit.advance(append.leader_commit.as_ref());
        self.check_committed(&append.vote, append.leader_commit.as_ref().map(position)).await
    }

    /// Stops this node if entries that a leader reports as committed contradict its history. Exception: if the sender
    /// is deposed and this node has a live leader, this node continues, and the sender stops when it hears from that
    /// leader.
    pub(crate) async fn check_committed(
        &self,
        leader: &Vote,
        committed: impl IntoIterator<Item = LogPosition>,
    ) -> Result<(), FrameError> {
        let contradiction = self.history.check_committed(committed);
        match contradiction.filter(|_| !self.history.is_deposed(leader) || self.elections.leader().is_err()) {
            Some(contradiction) => Err(self.stop_diverged(leader, contradiction).await),
            None => Ok(()),
        }
    }

    /// Records the divergence and stops the core. Returns the error that ends the stream.
    async fn stop_diverged(&self, leader: &Vote, contradiction: Contradiction) -> FrameError {
        let (history, core, leader) = (self.history.clone(), self.core.clone(), leader.leader_id().node_id);
        // Stop in a separate task, so that closing the stream doesn't cancel the shutdown.
        let stopping = tokio::spawn(async move {
            history.record_divergence(leader, contradiction).await;
            let _ = core.shutdown().await;
        });
        let _ = stopping.await;
        gone(DIVERGED)
    }

    /// Applies the entries of a commit notice (an append without entries) early, as a local client may be waiting. This
    /// node's log must match the leader's up to the notice's previous entry.
    fn apply_commit_notice(&self, notice: &AppendEntriesRequest<C>) {
        let (Some(last), Some(committed)) = (&notice.prev_log_id, &notice.leader_commit) else { return };
        let has_entry = |id: &LogId| self.log.position_at(id.index()) == Some(position(id));
        if notice.entries.is_empty()
            && committed <= last
            && self.log.follows(&notice.vote)
            && has_entry(last)
            && committed.index() <= self.log.durable()
            // Skip this while a snapshot is being received: openraft doesn't know of entries that were applied early,
            // and would install an older snapshot.
            && self.receiving.try_lock().is_ok()
        {
            self.applier.apply_early(position(committed));
        }
    }

    /// Builds a response that denies a vote request.
    async fn refusal(&self) -> Result<VoteResponse<C>, RaftError<C>> {
        let refusal = read_core_state(&self.core, |state| VoteResponse::new(state.vote_ref(), None, false));
        refusal.await.map_err(RaftError::Fatal)
    }

    /// Responds to a vote request. While this node's leader is alive, only a transfer by that leader gets a vote.
    async fn vote(&self, peer: NodeId, req: VoteRequest<C>) -> Result<Bytes, FrameError> {
        self.check_sender(&req.vote, peer)?;
        let is_transfer =
            req.leadership_transfer_from.is_some_and(|from| from.is_committed() && self.log.follows(&from));
        let response = match self.history.may_vote_for(req.last_log_id.as_ref())
            && (is_transfer || self.elections.admit_candidate(peer).await)
        {
            true => self.core.vote(req).await,
            false => self.refusal().await,
        };
        Ok(response.map_or_else(|_| codec::stopped_response(), |r| codec::vote_response(&r)))
    }

    async fn serve_call(
        &self,
        (peer, addr): (NodeId, SocketAddr),
        mut send: SendStream,
        mut recv: FrameReader,
    ) -> Result<(), FrameError> {
        let call =
            codec::read_call(with_timeout(TRANSFER_TIMEOUT, recv.expect_frame(MAX_CALL_BYTES)).await?)?;
        let response = match call {
            Call::Append(req) => {
                self.check_sender(&req.vote, peer)?;
                self.check_append(&req).await?;
                if let Some(acknowledged) = &req.prev_log_id {
                    self.history.record_acknowledged(&req.vote, position(acknowledged)).await;
                }
                self.elections.record_leader_message(req.vote.leader_id().term, addr);
                let is_read_probe =
                    req.entries.is_empty() && req.prev_log_id.is_none() && req.leader_commit.is_none();
                if is_read_probe && self.log.follows(&req.vote) {
                    return respond(&mut send, codec::append_result(Some(&Ok(None)))).await;
                }
                let result = self.core.append_entries(req).await;
                codec::append_result(result.ok().map(|r| r.map_err(StreamAppendError::from)).as_ref())
            }
            Call::Vote(req) => self.vote(peer, req).await?,
            Call::PreVote(req) => {
                self.check_sender(&req.vote, peer)?;
                if req.last_log_id < self.log.last().map(log_id) {
                    self.elections.record_lagging_candidate();
                }
                let response = match self.history.may_vote_for(req.last_log_id.as_ref())
                    && self.elections.admit_candidate(peer).await
                {
                    true => self.core.pre_vote(req).await,
                    false => self.refusal().await,
                };
                response.map_or_else(|_| codec::stopped_response(), |r| codec::vote_response(&r))
            }
            Call::Transfer(req) => {
                self.check_sender(req.from_leader(), peer)?;
                if *req.to_node_id() == NO_NODE {
                    self.elections.record_resignation(req.from_leader().leader_id().term);
                }
                let response = self.core.handle_transfer_leader(req).await;
                response.map_or_else(|_| codec::stopped_response(), |r| codec::transfer_response(&r))
            }
        };
        respond(&mut send, response).await
    }

    async fn serve_appends(
        self: &Arc<Self>,
        (peer, addr): (NodeId, SocketAddr),
        mut send: SendStream,
        recv: FrameReader,
    ) -> Result<(), FrameError> {
        let unpacker = Unpacker::new().map_err(gone)?;
        let max = self.append_frame;
        // Limits the bytes of appends that the core has not responded to yet, so that a peer that ignores its window
        // blocks.
        let window = Arc::new(Semaphore::new(self.append_window * 2));
        let limit = self.append_window as u32;
        let permits: Arc<Mutex<VecDeque<OwnedSemaphorePermit>>> = Arc::default();
        // The error that ended the stream, and the stream's receiving half. That half is kept because dropping it would
        // make the peer stop reading responses.
        let read_failure: Arc<Mutex<Option<(FrameError, FrameReader)>>> = Arc::default();
        let input = {
            let (server, permits, read_failure) = (self.clone(), permits.clone(), read_failure.clone());
            stream::unfold((recv, window.clone(), unpacker), move |(mut recv, window, mut unpacker)| {
                let (server, permits, read_failure) = (server.clone(), permits.clone(), read_failure.clone());
                async move {
                    let next = async {
                        if recv.length(max).await?.is_none() {
                            return Ok(None);
                        }
                        let packed = recv.expect_slow_frame(max, TRANSFER_TIMEOUT).await?;
                        let size = (Unpacker::size(&packed, max)? as u32).min(limit);
                        let permit = window.clone().acquire_many_owned(size).await.map_err(gone)?;
                        let body = server.restore_append(unpacker.unpack(packed, max)?).await?;
                        let req = codec::read_append(body)?;
                        tracing::trace!(target: "quire_commit", "append received");
                        server.check_sender(&req.vote, peer)?;
                        server.check_append(&req).await?;
                        server.elections.record_leader_message(req.vote.leader_id().term, addr);
                        permits.lock().unwrap_or_else(|e| e.into_inner()).push_back(permit);
                        server.apply_commit_notice(&req);
                        Ok(Some(req))
                    };
                    match next.await {
                        Ok(Some(req)) => Some((req, (recv, window, unpacker))),
                        Ok(None) => None,
                        Err(e) => {
                            *read_failure.lock().unwrap_or_else(|e| e.into_inner()) = Some((e, recv));
                            None
                        }
                    }
                }
            })
        };
        let mut responses = std::pin::pin!(self.core.stream_append(input));
        // When this stream ends, also stop the reader, which may be waiting for the window.
        let _close = CloseOnDrop(window);
        while let Some(result) = responses.next().await {
            permits.lock().unwrap_or_else(|e| e.into_inner()).pop_front();
            let result = result.map(|r| r.map_err(StreamAppendError::from));
            if let Ok(Err(StreamAppendError::Conflict(at))) = &result {
                tracing::debug!(peer, at = at.index(), "append conflicts with the local log");
            }
            let body = codec::append_result(result.as_ref().ok());
            with_timeout(TRANSFER_TIMEOUT, frame::write(&mut send, vec![body])).await?;
            tracing::trace!(target: "quire_commit", "append acknowledged");
        }
        let read_failure = read_failure.lock().unwrap_or_else(|e| e.into_inner()).take();
        if let Some((FrameError::MissingContent, _)) = &read_failure {
            with_timeout(
                TRANSFER_TIMEOUT,
                frame::write(&mut send, vec![Bytes::from_static(codec::MISSING_CONTENT)]),
            )
            .await?;
        }
        let _ = send.finish();
        match read_failure {
            Some((error, _recv)) => {
                if matches!(error, FrameError::MissingContent) {
                    let _ = tokio::time::timeout(TRANSFER_TIMEOUT, send.stopped()).await;
                }
                Err(error)
            }
            None => Ok(()),
        }
    }

    /// Restores the abridged commands of an append, if it has any.
    async fn restore_append(&self, unpacked: Unpacked) -> Result<Bytes, FrameError> {
        let abridged = match unpacked {
            Unpacked::Complete(append) => return Ok(append),
            Unpacked::Abridged(abridged) => abridged,
            Unpacked::WrongBase => {
                tracing::warn!("a page delta doesn't match its base; the leader resends the whole entry");
                return Err(FrameError::MissingContent);
            }
        };
        let machine = self.machine.clone();
        let restoring = tokio::task::spawn_blocking(move || {
            abridged.restore(|command, max| machine.restore_abridged(command, max))
        });
        restoring.await.map_err(gone)?.ok_or(FrameError::MissingContent)
    }

    async fn serve_request(
        &self,
        peer: NodeId,
        mut send: SendStream,
        mut recv: FrameReader,
    ) -> Result<(), FrameError> {
        let read = async {
            let len = recv.length(self.request_bytes).await?.ok_or_else(|| gone("no request"))?;
            let reserve = self.request_budget.clone().acquire_many_owned(len as u32).await.map_err(gone)?;
            Ok((reserve, recv.expect_frame(self.request_bytes).await?))
        };
        let (_permit, body) = with_timeout(TRANSFER_TIMEOUT, read).await?;
        let is_cancellable = self.handler.is_cancellable(&body);
        let handled = tokio::select! {
            biased;
            handled = tokio::time::timeout(HANDLER_TIMEOUT, self.handler.handle(peer, body)) => handled,
            _ = send.stopped(), if is_cancellable => return Ok(()),
        };
        let response = handled.map_err(|_| gone("the request took too long"))?;
        if response.len() > self.request_bytes {
            return Err(gone(format!("a response of {} bytes exceeds the limit", response.len())));
        }
        respond(&mut send, response).await
    }
}

async fn respond(send: &mut SendStream, response: Bytes) -> Result<(), FrameError> {
    with_timeout(TRANSFER_TIMEOUT, frame::write(send, vec![response])).await?;
    // Fails only if the peer is gone.
    let _ = send.finish();
    Ok(())
}

struct CloseOnDrop(Arc<Semaphore>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

fn peer_id(connection: &Connection) -> Option<NodeId> {
    tls::node_id_of(&tls::certificate(connection)?)
}
