//! Takes a transaction, or a part of one, from its node through the lessor to Raft.

use super::message::{LeaseRequest, LeaseResponse};
use crate::db::database::Database;
use crate::node::{Node, deletions};
use crate::runtime::clock;
use crate::runtime::consensus::replaced;
use bytes::Bytes;
use quire_node_core::command::{set_base, set_timestamp};
use quire_node_core::lease::{SessionId, Who};
use quire_node_writers::{
    Base, LinkTo, ProposalError, ProposalHeader, ProposalId, Route, SharedProposal, prefetch,
};
use quire_raft::{LogPosition, Message, NodeId, ProposeError, RequestError};
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::proto::RefusalCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tracing::{debug, warn};

/// How long a pipelined proposal waits for its predecessor.
const SEQUENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the response to a proposal; longer than Raft's own.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a leader that has lost its quorum holds a proposal back, at most.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// The remaining timeout once another node leads, as the old leader may still respond.
const OLD_LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// What is known of a proposal when its request ends.
#[derive(Debug)]
pub(crate) enum ProposalFate {
    /// The proposal is in the log. Its entry shows the outcome, or else its deadline settles it.
    Decided,
    /// The proposal is not in the log and never will be.
    NotProposed(String),
    /// The same, as its lessor no longer leads, or has begun a transfer.
    NotLeader,
    /// The proposal may be in the log, now or later.
    Unknown(String),
}

/// On the leader: serves a proposal from a lease holder on another node. `ahead` is a session that wants the next
/// lease.
pub(super) async fn serve(
    node: &Arc<Node>,
    database: &Arc<Database>,
    (from, token): (NodeId, u64),
    ahead: Option<(SessionId, u64)>,
    by_name: bool,
    command: Bytes,
) -> LeaseResponse {
    let accept = || {
        let header = ProposalHeader::decode(&command, database.id)?;
        database.write_path(|path| path.accept_proposal(from, token, header)).map(|()| header.id)
    };
    let accepted = match accept() {
        Err(error) if regains_quorum(node, &error).await => accept(),
        accepted => accepted,
    };
    let id = match accepted {
        Ok(id) => id,
        Err(error) => return LeaseResponse::refused(error.to_string()),
    };
    let (task_node, task_database) = (node.clone(), database.clone());
    let proposal =
        async move { propose_locally(&task_node, &task_database, id, by_name, command, None).await };
    respond(node, proposal, || {
        let lease = ahead.filter(|_| node.disk_full().is_none()).and_then(|(session, ticket)| {
            database.write_path(|path| path.grant_prefetch(Who { node: from, session }, ticket))
        });
        lease.map_or(LeaseResponse::Done(0), LeaseResponse::Leased)
    })
    .await
}

/// Waits if the lessor has refused a proposal for lack of a quorum, as after a short freeze or partition. True if it
/// leads again: no election follows then, so nothing would resume the transaction.
pub(crate) async fn regains_quorum(node: &Node, error: &ProposalError) -> bool {
    if !matches!(error, ProposalError::Unavailable(refusal) if refusal.code == RefusalCode::Unavailable) {
        return false;
    }
    let mut status = node.raft().watch();
    let settled =
        async { while node.leadership().leads_without_quorum() && status.changed().await.is_ok() {} };
    // Leave time for a definite refusal to reach the app.
    let _ = tokio::time::timeout(QUORUM_TIMEOUT.min(node.limits().commit_deadline / 2), settled).await;
    node.leadership().leading().is_ok()
}

/// On the leader: serves a proposal under another node's shared lease.
pub(super) async fn serve_link(
    node: &Arc<Node>,
    database: &Arc<Database>,
    holder: (NodeId, u64),
    after: Option<TxnId>,
    command: Bytes,
) -> LeaseResponse {
    let (task_node, task_database) = (node.clone(), database.clone());
    let proposal =
        async move { propose_link_locally(&task_node, &task_database, holder, after, command).await };
    respond(node, proposal, || {
        // Only a new lease request checks the disk, so report contention to make the holder give up its lease.
        LeaseResponse::Linked {
            is_contended: node.has_failing_disk() || database.write_path(|path| path.is_lease_contended()),
        }
    })
    .await
}

/// Runs a proposal in a task of its own, as it must not be cancelled halfway.
async fn respond(
    node: &Node,
    proposal: impl Future<Output = ProposalFate> + Send + 'static,
    decided: impl FnOnce() -> LeaseResponse,
) -> LeaseResponse {
    match node.spawn(proposal).await {
        Ok(ProposalFate::Decided) => decided(),
        Ok(ProposalFate::NotProposed(why)) => LeaseResponse::refused(why),
        Ok(ProposalFate::NotLeader) => LeaseResponse::NotLeader,
        Ok(ProposalFate::Unknown(why)) => LeaseResponse::Unknown(why),
        Err(error) => LeaseResponse::Unknown(error.to_string()),
    }
}

/// Proposes a transaction of a shared lease that this node has granted, once its predecessor is in the log.
async fn propose_link_locally(
    node: &Arc<Node>,
    database: &Arc<Database>,
    (from, token): (NodeId, u64),
    after: Option<TxnId>,
    command: Bytes,
) -> ProposalFate {
    let header = match ProposalHeader::decode(&command, database.id) {
        Ok(header) => header,
        Err(error) => return ProposalFate::NotProposed(error.to_string()),
    };
    let deadline = clock::now() + SEQUENCE_TIMEOUT;
    let sequence =
        || database.write_path(|path| path.sequence(SharedProposal { from, token, header, after, deadline }));
    let (mut base, mut has_waited) = (sequence(), false);
    let Base { index, is_chained } = loop {
        match tokio::time::timeout_at(deadline.into(), &mut base).await {
            Ok(Ok(Ok(base))) => break base,
            Ok(Ok(Err(error))) if !has_waited && regains_quorum(node, &error).await => {
                (base, has_waited) = (sequence(), true);
            }
            Ok(Ok(Err(error))) => return ProposalFate::NotProposed(error.to_string()),
            Ok(Err(_)) => return ProposalFate::NotProposed("the leader has closed the database".into()),
            Err(_) => database.poll_writers(),
        }
    };
    let command = set_base(command, index, is_chained);
    let (appended, position) = oneshot::channel();
    let mut proposal =
        std::pin::pin!(propose_locally(node, database, header.id, false, command, Some(appended)));
    tokio::select! {
        biased;
        fate = &mut proposal => return fate,
        Ok(at) = position => database.write_path(|path| path.on_appended(header.id, at.index)),
    }
    proposal.await
}

/// Proposes an entry that this node's lessor has accepted. All transactions and parts come through here.
async fn propose_locally(
    node: &Arc<Node>,
    database: &Arc<Database>,
    id: TxnId,
    by_name: bool,
    command: Bytes,
    appended: Option<oneshot::Sender<LogPosition>>,
) -> ProposalFate {
    let proposal = database.write_path(|path| path.proposal_number(id));
    if !by_name && let Err(refusal) = deletions::check(node, database, deletions::READ_TIMEOUT).await {
        proposal.into_iter().for_each(|proposal| database.write_path(|path| path.end_proposal(proposal)));
        return ProposalFate::NotProposed(refusal.message);
    }
    // The leader's clock timestamps the entry for all nodes, and for the archive.
    let command = set_timestamp(command, node.machine().commit_clock().now());
    record_result(node, database, proposal, node.raft().propose_observed(command, appended).await)
}

/// Tells the lessor what Raft has done with the proposal of this number.
pub(super) fn record_result(
    node: &Arc<Node>,
    database: &Arc<Database>,
    proposal: Option<u64>,
    result: Result<LogPosition, ProposeError>,
) -> ProposalFate {
    match result {
        Ok(_) => {
            // Dispatching the entry has ended the proposal, unless a rebuild of the files delays that.
            proposal.into_iter().for_each(|proposal| database.write_path(|path| path.mark_sent(proposal)));
            ProposalFate::Decided
        }
        Err(ProposeError::Unknown { reason, .. }) => {
            if let Some(proposal) = proposal {
                database.write_path(|path| {
                    path.mark_sent(proposal);
                    path.settle_proposal(proposal);
                });
            }
            ProposalFate::Unknown(reason)
        }
        Err(error) => {
            // Do this first: ending the proposal may grant the next lease.
            let fate = match error {
                ProposeError::NotLeader { .. } => not_leader(node, node.leadership().applied_term()),
                error => ProposalFate::NotProposed(error.to_string()),
            };
            proposal.into_iter().for_each(|proposal| database.write_path(|path| path.end_proposal(proposal)));
            fate
        }
    }
}

/// Proposes an entry for an app of this node, through its lessor. `writer` is the session and its idle time, from its
/// last commit to its lease request. If the session writes transactions back to back, a lessor on another node sends
/// the next lease with its response. `by_name` exempts the entry from [`deletions::check`].
pub(crate) async fn propose(
    node: &Arc<Node>,
    database: &Arc<Database>,
    route: Route,
    id: TxnId,
    by_name: bool,
    command: Bytes,
    writer: Option<(SessionId, Duration)>,
) -> ProposalFate {
    if route.lessor == node.id() {
        return propose_locally(node, database, id, by_name, command, None).await;
    }
    let ttl = prefetch::ttl(node.is_far(|id| id == route.lessor));
    let writer = writer.filter(|(_, idle_time)| *idle_time < ttl);
    let ahead =
        writer.map(|(session, _)| (session, database.write_path(|path| path.begin_prefetch(session, ttl))));
    let request = LeaseRequest::Propose {
        database: database.id,
        token: route.lease.token,
        ahead,
        by_name,
        command: Bytes::new(),
    };
    let response = send(node, route, request, &command).await;
    if let Some((_, ticket)) = ahead {
        let lease = if let Ok(LeaseResponse::Leased(lease)) = response { Some(lease) } else { None };
        database.write_path(|path| path.finish_prefetch(ticket, lease, route.lessor));
    }
    fate(node, route, response)
}

/// Proposes a pipelined transaction of this node, through its lessor.
pub(crate) async fn propose_link(
    node: &Arc<Node>,
    database: &Arc<Database>,
    route: Route,
    (id, link): (TxnId, LinkTo),
    command: Bytes,
) -> ProposalFate {
    let LinkTo::Shared(after) = link else {
        return propose(node, database, route, id, false, command, None).await;
    };
    let token = route.lease.token;
    if route.lessor == node.id() {
        return propose_link_locally(node, database, (node.id(), token), after, command).await;
    }
    let request = LeaseRequest::ProposeLink { database: database.id, token, after, command: Bytes::new() };
    let response = send(node, route, request, &command).await;
    if let Ok(LeaseResponse::Linked { is_contended }) = response {
        database.write_path(|path| path.record_contention(token, is_contended));
    }
    fate(node, route, response)
}

/// Resolves a transaction whose proposal failed or has an unknown outcome, as the log may never show its result.
pub(crate) fn follow_up(database: &Arc<Database>, proposal: ProposalId, fate: ProposalFate) {
    let id = proposal.transaction;
    match fate {
        ProposalFate::Decided => {}
        ProposalFate::Unknown(reason) => {
            warn!(database = database.name, transaction = %id, "a proposal's outcome is unknown: {reason}");
            database.write_path(|path| path.settle(proposal));
        }
        ProposalFate::NotLeader => {
            database.write_path(|path| path.abort(id, &ProposalError::LeaderChanged.to_string()));
        }
        ProposalFate::NotProposed(why) => {
            debug!(database = database.name, transaction = %id, "not proposed: {why}");
            database.write_path(|path| path.abort(id, &why));
        }
    }
}

/// Why a proposal got no valid response.
#[derive(Debug)]
enum Failure {
    Request(RequestError),
    /// Another node leads, and the lessor may be dead. The log will show the outcome.
    Replaced,
    Malformed,
}

/// Sends a proposal to its lessor, another node.
async fn send(
    node: &Node,
    route: Route,
    request: LeaseRequest,
    command: &Bytes,
) -> Result<LeaseResponse, Failure> {
    let message = Message::from(vec![request.encode(), command.clone()]);
    let status = node.raft().watch();
    let term = status.borrow().term;
    let replaced = async {
        let _ = replaced(status, term, route.lessor).await;
        tokio::time::sleep(OLD_LEADER_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        response = node.raft().request(route.lessor, message, PROPOSE_TIMEOUT) => {
            LeaseResponse::decode(&response.map_err(Failure::Request)?).ok_or(Failure::Malformed)
        }
        () = replaced => Err(Failure::Replaced),
    }
}

/// A leader that has begun a transfer still confirms reads, so only its refusal shows that its term is ending.
fn not_leader(node: &Node, term: u64) -> ProposalFate {
    node.leadership().record_term_ending(term);
    ProposalFate::NotLeader
}

fn fate(
    node: &Node,
    Route { lessor, lease }: Route,
    response: Result<LeaseResponse, Failure>,
) -> ProposalFate {
    match response {
        Ok(LeaseResponse::Done(_) | LeaseResponse::Leased(_) | LeaseResponse::Linked { .. }) => {
            ProposalFate::Decided
        }
        Ok(LeaseResponse::Refused(refusal)) => ProposalFate::NotProposed(refusal.message),
        Ok(LeaseResponse::NotLeader) => not_leader(node, lease.term),
        Ok(LeaseResponse::Unknown(why)) => ProposalFate::Unknown(why),
        Ok(LeaseResponse::Probed(_)) | Err(Failure::Malformed) => {
            ProposalFate::Unknown("malformed response from the leader".into())
        }
        Err(Failure::Replaced) => ProposalFate::Unknown(format!("node {lessor} no longer leads")),
        Err(Failure::Request(
            error @ (RequestError::TooLarge { .. } | RequestError::Unreachable(_) | RequestError::PeerTooOld),
        )) => ProposalFate::NotProposed(format!("the leader (node {lessor}): {error}")),
        Err(Failure::Request(error)) => ProposalFate::Unknown(format!("the leader (node {lessor}): {error}")),
    }
}
