//! Implements openraft's network interface: calls on the control connection, pipelined appends on the data connection
//! (`appends.rs`).
//!
//! openraft cancels no call and no append stream, not even after it has lost the leadership. So each has a timeout here.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, StreamAppendError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkV2};

use super::appends::{self, Member, RequestSink};
use super::codec::{self, Call};
use super::eager::EagerMode;
use super::link::{Lane, Link, Links};
use super::snapshot::{self, Offers, Sender};
use crate::encode::Malformed;
use crate::history::History;
use crate::majority::Majority;
use crate::read::AnnouncedCommit;
use crate::resign::Resignation;
use crate::types::{C, Snapshot, Vote};
use crate::{NodeId, Peer, RequestError, StateMachine};

pub(super) type Error = RPCError<C>;

/// The delay after a stream could not be opened.
const STREAM_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Creates clients for openraft.
pub(crate) struct Factory {
    pub(crate) links: Arc<Links>,
    pub(crate) window: usize,
    pub(crate) stall_timeout: Duration,
    pub(crate) machine: Arc<dyn StateMachine>,
    pub(crate) majority: Arc<Majority>,
    pub(crate) history: Arc<History>,
}

/// openraft's client for one peer. Heartbeats get a separate client.
pub(crate) struct Client {
    node: NodeId,
    target: NodeId,
    control: Arc<Link>,
    bulk: Arc<Link>,
    /// The link for appends; `None` if this client only sends heartbeats.
    data: Option<Arc<Link>>,
    eager: Arc<EagerMode>,
    offers: Arc<Offers>,
    announced: Arc<AnnouncedCommit>,
    resignation: Arc<Resignation>,
    window: usize,
    stall_timeout: Duration,
    machine: Arc<dyn StateMachine>,
    majority: Arc<Majority>,
    history: Arc<History>,
}

impl Factory {
    fn client(&self, target: NodeId, peer: &Peer, data: bool) -> Client {
        let link = |lane| self.links.to(Some(target), &peer.raft_addr, lane);
        Client {
            node: self.links.node,
            target,
            control: link(Lane::Control),
            bulk: link(Lane::Bulk),
            data: data.then(|| link(Lane::Data)),
            eager: self.links.eager.of(target),
            offers: self.links.offers.clone(),
            announced: self.links.announced.clone(),
            resignation: self.links.resignation.clone(),
            window: self.window,
            stall_timeout: self.stall_timeout,
            machine: self.machine.clone(),
            majority: self.majority.clone(),
            history: self.history.clone(),
        }
    }
}

impl RaftNetworkFactory<C> for Factory {
    type Network = Client;

    async fn new_client(&mut self, target: NodeId, node: &Peer) -> Client {
        self.client(target, node, true)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Peer) -> Client {
        self.client(target, node, false)
    }
}

pub(super) fn unreachable(e: impl ToString) -> Error {
    RPCError::Unreachable(Unreachable::from_string(e))
}

pub(super) fn network(e: impl ToString) -> Error {
    RPCError::Network(NetworkError::from_string(e))
}

fn resigned() -> Error {
    unreachable("this node has resigned")
}

pub(super) fn stopped() -> Error {
    unreachable("the peer's raft has stopped")
}

impl Client {
    fn timeout(&self, action: RPCTypes, timeout: Duration) -> Error {
        RPCError::Timeout(Timeout { action, id: self.node, target: self.target, timeout })
    }

    async fn call<T>(
        &self,
        call: Call,
        action: RPCTypes,
        timeout: Duration,
        decode: fn(bytes::Bytes) -> Result<Option<T>, Malformed>,
    ) -> Result<T, Error> {
        let response = match tokio::time::timeout(timeout, self.control.call(call)).await {
            Ok(Ok(response)) => response,
            Ok(Err(RequestError::Unreachable(e))) => return Err(unreachable(e)),
            Ok(Err(e)) => return Err(network(e)),
            Err(_) => {
                self.control.record_timeout();
                return Err(self.timeout(action, timeout));
            }
        };
        decode(response).map_err(network)?.ok_or_else(stopped)
    }

    async fn append(
        &self,
        req: AppendEntriesRequest<C>,
        timeout: Duration,
    ) -> Result<AppendResult<C>, Error> {
        self.announced.advance(req.leader_commit.as_ref());
        let result =
            self.call(Call::Append(req), RPCTypes::AppendEntries, timeout, codec::read_append_result).await?;
        // A heartbeat names an entry that the member has acknowledged, so a conflict means that its log was rolled
        // back.
        if matches!(result, Err(StreamAppendError::Conflict(_))) {
            self.majority.record_rollback(self.target);
        }
        Ok(result.map_err(AppendError::from))
    }

    /// Requests a vote or a pre-vote. Fails on a node that must not lead, as openraft's own election timer may still
    /// start a campaign.
    async fn request_vote(&self, call: Call, timeout: Duration) -> Result<VoteResponse<C>, Error> {
        if !self.history.may_campaign() {
            return Err(unreachable("this node must not lead"));
        }
        self.call(call, RPCTypes::Vote, timeout, codec::read_vote_response).await
    }
}

impl RaftNetworkV2<C> for Client {
    type SnapshotData = bytes::Bytes;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<C>,
        option: RPCOption,
    ) -> Result<AppendResult<C>, Error> {
        self.append(rpc, option.soft_ttl()).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<C>, Error>>, Error>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let Some(data) = self.data.clone() else {
                let this: &Self = self;
                let timeout = option.soft_ttl();
                let responses = input.then(move |req| this.append(req, timeout));
                return Ok(Box::pin(responses) as BoxStream<'s, _>);
            };
            if self.resignation.abstains() {
                tokio::time::sleep(STREAM_RETRY_DELAY).await;
                return Err(resigned());
            }
            let rollbacks = self.majority.rollbacks(self.target);
            let opened = tokio::time::timeout(self.stall_timeout, data.open_appends(&self.machine)).await;
            let opened = opened.map_err(|_| self.timeout(RPCTypes::AppendEntries, self.stall_timeout))?;
            let (send, responses, packer, delivery) = match opened {
                Ok(stream) => stream,
                Err(e) => {
                    // The core retries immediately, so delay the error.
                    tokio::time::sleep(STREAM_RETRY_DELAY).await;
                    return Err(unreachable(e));
                }
            };
            let sink = RequestSink { send, packer, announced: self.announced.clone(), window: self.window };
            let (eager, majority) = (self.eager.clone(), self.majority.clone());
            let member = Member { id: self.target, link: data, eager, majority, rollbacks };
            let stalled = (self.stall_timeout, self.timeout(RPCTypes::AppendEntries, self.stall_timeout));
            Ok(Box::pin(appends::exchange(member, input, sink, responses, delivery, stalled))
                as BoxStream<'s, _>)
        })
    }

    async fn vote(&mut self, rpc: VoteRequest<C>, option: RPCOption) -> Result<VoteResponse<C>, Error> {
        self.request_vote(Call::Vote(rpc), option.soft_ttl()).await
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<C>, option: RPCOption) -> Result<VoteResponse<C>, Error> {
        if self.resignation.abstains() {
            return Err(resigned());
        }
        self.request_vote(Call::PreVote(rpc), option.soft_ttl()).await
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<C>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<C>, Error> {
        let timeout = option.soft_ttl();
        self.call(Call::Transfer(req), RPCTypes::TransferLeader, timeout, codec::read_transfer_response).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let sender = Sender { node: self.node, offers: &self.offers, history: &self.history };
        snapshot::send(sender, &self.bulk, self.target, vote, snapshot, cancel).await
    }
}

/// Which leader a voter follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Follows {
    /// The requesting leader.
    This,
    /// A leader of a later term, or a candidate.
    Another,
}

/// Checks once whether a voter follows the leader with this vote, using an empty heartbeat.
pub(crate) async fn confirm_leadership(
    control: &Arc<Link>,
    vote: Vote,
    timeout: Duration,
) -> Option<Follows> {
    let heartbeat =
        AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let response = tokio::time::timeout(timeout, control.call(Call::Append(heartbeat))).await.ok()?.ok()?;
    match codec::read_append_result(response).ok()?? {
        Ok(_) | Err(StreamAppendError::Conflict(_)) => Some(Follows::This),
        Err(StreamAppendError::HigherVote(_)) => Some(Follows::Another),
    }
}
