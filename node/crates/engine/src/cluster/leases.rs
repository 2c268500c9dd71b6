//! Requests to the leader for this node's writers, over Raft's request streams: leases, proposals, and the outcome of a
//! proposal. The database's lessor responds (`quire-node-writers`). `message.rs` defines the wire format.
//!
//! - **Acquire** gets its response when the lease is granted, or the wait is over. The node retries across elections
//!   for as long as the session waits, and releases a lease that arrives too late.
//! - **Propose** is sent once, to the node that granted the lease, and never again: the lease ends with its
//!   term. A refusal is definite, and so is an error before the request was sent. If the outcome is unknown or
//!   overdue, **Settle** makes the leader reject the transaction and all others under that lease, and then append a
//!   barrier (`settle.rs`).
//! - **Release** may be lost: the lease then ends with the session's next attempt, or by timeout. After a commit the
//!   node sends no Release, as the lessor sees the commit itself.
//! - The next lease may come with the response to a Propose (`writers/src/prefetch.rs`). If that response is lost, the
//!   lease ends as if its Release had been lost.
//! - **Probe** goes the other way: the leader asks the lease holder's node whether the holder is alive
//!   (`writers/src/liveness.rs`).
//!
//! No response carries the outcome itself: this node learns it from its own log. So the leader sends each commit
//! notification immediately to members that request leases (`Raft::notify_eagerly`).

mod drop;
pub(crate) mod message;
mod proposal;
mod settle;

use crate::cluster::apps::claims;
use crate::db::context::Leases;
use crate::db::database::Database;
use crate::node::Node;
use crate::runtime::clock;
use bytes::Bytes;
pub(crate) use drop::drop_if_empty;
pub use message::is_lease_request;
use message::{LeaseRequest, LeaseResponse};
pub(crate) use proposal::{ProposalFate, follow_up, propose, propose_link, regains_quorum};
use quire_node_core::command::DbId;
use quire_node_core::lease::{ProbeReply, SessionId, Who};
use quire_node_writers::{LocalRequest, Unsettled};
use quire_raft::NodeId;
use quire_vfs::gate::proto::{Refusal, RefusalCode};
pub(crate) use settle::{SettleError, settle};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tracing::debug;

/// The longest wait for a lease in one request.
const MAX_WAIT: Duration = Duration::from_secs(10);
/// Extra time for the response, beyond the requested wait. A lease that arrives too late is released.
const RESPONSE_MARGIN: Duration = Duration::from_secs(2);
/// Timeout for the leader to open a database's files.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a request that the peer can serve at once.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// For this long after the last contact with a leader, writers wait for the next one beyond their timeouts.
const ELECTION_PERIOD: Duration = Duration::from_secs(3);
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(25);
/// The response to a probe of an unknown lease.
const NO_SUCH_LEASE: &str = "it has no such lease";

/// The response of a node that hasn't opened its databases yet.
pub fn starting() -> Bytes {
    LeaseResponse::refused("the node is starting").encode()
}

/// The message for the lease request that these bytes encode, if they are valid.
#[cfg(feature = "test-util")]
pub fn message_of(bytes: &Bytes) -> Option<quire_raft::Message> {
    LeaseRequest::decode(bytes).map(|request| request.message())
}

/// Serves a request of another node.
pub async fn serve(node: &Arc<Node>, from: NodeId, bytes: Bytes) -> Bytes {
    let Some(request) = LeaseRequest::decode(&bytes) else {
        return LeaseResponse::refused(message::decode_error(&bytes)).encode();
    };
    // Drop this reference, so that a proposal's timestamp can be written without copying its bytes.
    drop(bytes);
    handle(node, from, request).await.encode()
}

async fn handle(node: &Arc<Node>, from: NodeId, request: LeaseRequest) -> LeaseResponse {
    let status = node.raft_status();
    let is_probe = matches!(request, LeaseRequest::Probe { .. });
    if status.leader != Some(node.id()) && !is_probe {
        return LeaseResponse::NotLeader;
    }
    if !status.peers.contains_key(&from) {
        return LeaseResponse::refused(format!("node {from} is not a member of this cluster"));
    }
    let database = match timeout(OPEN_TIMEOUT, node.registry().open(request.database())).await {
        Ok(Ok(Some(database))) => database,
        Ok(Ok(None)) => return LeaseResponse::refused("the leader does not know the database yet"),
        Ok(Err(why)) => return LeaseResponse::refused(format!("on the leader, {why}")),
        Err(_) => return LeaseResponse::refused("the leader has not opened the database in time"),
    };
    match request {
        LeaseRequest::Acquire { session, ticket, incarnation, wait_ms, attempts, claim, .. } => {
            let full = node.disk_full().map(|why| ("full", why));
            if let Some((fault, why)) = full.or_else(|| Some(("stalled", node.disk_stalled()?))) {
                // This leader hands over if another node can lead, and the app's next attempt finds the new leader.
                let why =
                    format!("the disk of the leader, node {}, is {fault}: {why}", node.label(node.id()));
                return LeaseResponse::Refused(Refusal::new(RefusalCode::Unavailable, why));
            }
            let deadline = clock::now() + Duration::from_millis(wait_ms.into()).min(MAX_WAIT);
            // A grant that had to be withdrawn would use up a previous holder's reservation.
            if !claims::wait_until_allowed(node, claim).await {
                return LeaseResponse::refused(claims::NO_VALID_CLAIM);
            }
            node.raft().notify_eagerly(from);
            let mut lease = database.write_path(|path| {
                path.acquire_remote(Who { node: from, session }, (ticket, attempts), incarnation, deadline)
            });
            let response = loop {
                match tokio::time::timeout_at(deadline.into(), &mut lease).await {
                    // Check the claim after the grant, as it may have expired while the request waited.
                    Ok(Ok(Ok(lease))) if !claims::allows(node, claim) => {
                        database.write_path(|path| path.release_remote(from, lease.token, false));
                        break LeaseResponse::refused(claims::NO_VALID_CLAIM);
                    }
                    Ok(Ok(Ok(lease))) => {
                        if let Some(claim) = claim {
                            database.write_path(|path| path.record_remote_claim(lease.token, claim));
                        }
                        break LeaseResponse::Leased(lease);
                    }
                    // The requesting node finds the leader itself.
                    Ok(Ok(Err(refusal))) if refusal.code == RefusalCode::NotLeader => {
                        break LeaseResponse::NotLeader;
                    }
                    Ok(Ok(Err(refusal))) => break LeaseResponse::Refused(refusal),
                    Ok(Err(_)) => {
                        break LeaseResponse::refused("a newer request of the session has replaced this one");
                    }
                    Err(_) => database.poll_writers(),
                }
            };
            node.raft().notify_eagerly(from);
            response
        }
        LeaseRequest::Propose { token, ahead, by_name, command, .. } => {
            node.raft().notify_eagerly(from);
            proposal::serve(node, &database, (from, token), ahead, by_name, command).await
        }
        LeaseRequest::ProposeLink { token, after, command, .. } => {
            node.raft().notify_eagerly(from);
            proposal::serve_link(node, &database, (from, token), after, command).await
        }
        LeaseRequest::Release { token, linger, .. } => {
            database.write_path(|path| path.release_remote(from, token, linger));
            LeaseResponse::Done(0)
        }
        LeaseRequest::Probe { token, session, .. } => match database.probe_writer(session, token) {
            Some(reply) => LeaseResponse::Probed(reply),
            None => LeaseResponse::Refused(Refusal::new(RefusalCode::NotFound, NO_SUCH_LEASE)),
        },
        LeaseRequest::Settle { token, incarnation, id, .. } => {
            settle::settle_locally(node, &database, (from, incarnation, token), id).await
        }
    }
}

impl Leases for Node {
    fn acquire(
        self: Arc<Self>,
        database: Arc<Database>,
        session: SessionId,
        attempt: (u64, u32),
        deadline: Instant,
    ) {
        self.clone().spawn(acquire(self, database, session, attempt, deadline));
    }

    fn release(self: Arc<Self>, lessor: NodeId, database: DbId, token: u64, linger: bool) {
        const MAX_ATTEMPTS: u32 = 3;
        let request = LeaseRequest::Release { database, token, linger }.message();
        self.clone().spawn(async move {
            for _ in 0..MAX_ATTEMPTS {
                match self.raft().request(lessor, request.clone(), REQUEST_TIMEOUT).await {
                    Ok(_) => return,
                    Err(error) => debug!(%database, lessor, "can't release a lease: {error}"),
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
    }

    fn probe(self: Arc<Self>, database: Arc<Database>, who: Who, token: u64) {
        self.clone().spawn(async move {
            let reply = match who.node == self.id() {
                true => database.probe_writer(who.session, token).ok_or(ProbeFailure::Denied),
                false => probe(&self, database.id, who, token).await,
            };
            database.write_path(|path| match reply {
                Err(ProbeFailure::Denied) => path.record_denial(token),
                reply => path.record_probe(token, reply.ok()),
            });
        });
    }

    fn settle(self: Arc<Self>, database: Arc<Database>, what: Unsettled) {
        self.clone().spawn(settle::run(self, database, what));
    }

    fn new_session(&self) -> SessionId {
        Node::new_session(self)
    }
}

/// Why a liveness probe has no reply.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ProbeFailure {
    /// The holder's node doesn't know the lease, for example after a restart.
    Denied,
    NoResponse,
}

/// Asks the lease holder's node whether the holder is alive.
pub(crate) async fn probe(
    node: &Node,
    database: DbId,
    who: Who,
    token: u64,
) -> Result<ProbeReply, ProbeFailure> {
    let request = LeaseRequest::Probe { database, token, session: who.session };
    let response = node.raft().request(who.node, request.message(), REQUEST_TIMEOUT).await;
    match response.map(|bytes| LeaseResponse::decode(&bytes)) {
        Ok(Some(LeaseResponse::Probed(reply))) => Ok(reply),
        response => {
            debug!(%database, node = who.node, "the writer's liveness probe failed: {response:?}");
            let is_denied = matches!(response, Ok(Some(LeaseResponse::Refused(refusal)))
                if refusal.code == RefusalCode::NotFound);
            Err(if is_denied { ProbeFailure::Denied } else { ProbeFailure::NoResponse })
        }
    }
}

/// Requests the lease from the leader for a waiting session, and retries across leader changes.
async fn acquire(
    node: Arc<Node>,
    database: Arc<Database>,
    session: SessionId,
    (ticket, attempts): (u64, u32),
    deadline: Instant,
) {
    let permits = async {
        let one = database.lease_requests.acquire().await.ok()?;
        Some((one, node.lease_permits.acquire().await.ok()?))
    };
    // The requests that have the permits may be waiting for the previous holder.
    let is_exhausted =
        database.lease_requests.available_permits().min(node.lease_permits.available_permits()) == 0;
    let _permits = if is_exhausted && database.write_path(|path| path.is_reacquiring(session)) {
        None
    } else {
        // If no permit is free in time, the session is notified by `Database::poll_writers`.
        let Ok(permits @ Some(_)) = tokio::time::timeout_at(deadline.into(), permits).await else { return };
        permits
    };
    let record_refusal = |why: Refusal| {
        let is_recent = || node.raft().leader().err().is_none_or(|silence| silence < ELECTION_PERIOD);
        if why.code == RefusalCode::Unavailable && node.leadership().removed().is_none() && is_recent() {
            node.leadership().expect_leader_change();
        }
        database.write_path(|path| path.record_refusal(session, ticket, why));
    };
    let mut status = node.raft().watch();
    let incarnation = node.incarnation;
    while clock::now() < deadline {
        status.mark_unchanged();
        let refusal = match database.write_path(|path| path.request_locally(session, ticket)) {
            LocalRequest::Handled => return,
            LocalRequest::NotLessor(refusal) => refusal,
        };
        let now = node.raft_status();
        let removed = node.leadership().removed();
        let Some(leader) = now.leader.filter(|&leader| leader != node.id() && removed.is_none()) else {
            let why = match (removed, refusal.code) {
                (Some(why), _) => no_leader(&why),
                (None, RefusalCode::NotLeader) => no_leader("there is no leader at present; try again"),
                (None, _) => refusal,
            };
            record_refusal(why);
            // Any change of the status may bring a leader.
            let _ = timeout(RETRY_DELAY, status.changed()).await;
            continue;
        };
        let wait = deadline.saturating_duration_since(clock::now());
        let wait_ms = wait.as_millis().min(u32::MAX.into()) as u32;
        let shared = database.write_path(|path| path.pipeline_claim(session));
        let claim = shared.unwrap_or_else(|| node.claims.of(session));
        let request = LeaseRequest::Acquire {
            database: database.id,
            session,
            ticket,
            incarnation,
            wait_ms,
            attempts,
            claim,
        };
        database.write_path(|path| path.record_request(session, ticket));
        let pending = node.raft().request(leader, request.message(), wait + RESPONSE_MARGIN);
        let deposed = async { status.wait_for(|status| status.term > now.term).await.map(drop) };
        let why = tokio::select! {
            biased;
            response = pending => match response.map(|bytes| LeaseResponse::decode(&bytes)) {
                Ok(Some(LeaseResponse::Leased(lease))) => return database.write_path(|path| path.receive_lease(session, ticket, lease, leader)),
                Ok(Some(LeaseResponse::Refused(refusal))) => refusal,
                Ok(Some(LeaseResponse::NotLeader)) => no_leader("the leader is changing; try again"),
                Ok(response) => no_leader(&format!("malformed response from the leader: {response:?}")),
                Err(error) => no_leader(&format!("leader (node {}): {error}", node.label(leader))),
            },
            // The old leader's responses are void.
            _ = deposed => no_leader("the leader is changing; try again"),
        };
        debug!(database = database.name, session, leader, "no lease yet: {why}");
        record_refusal(why);
        let has_new_leader = status.wait_for(|status| status.leader.is_some_and(|id| id != leader));
        let delay = RETRY_DELAY.min(deadline.saturating_duration_since(clock::now()));
        if timeout(delay, has_new_leader).await.is_ok_and(|watched| watched.is_err()) {
            tokio::time::sleep(delay).await;
        }
    }
    database.poll_writers();
}

fn no_leader(why: &str) -> Refusal {
    Refusal::new(RefusalCode::Unavailable, why)
}
