//! Resolves the outcome of a write that got no response because its leader died or lost its quorum.
//!
//! ```text
//! client ──► node ──── request, its number ────► leader: runs it, with others, in a transaction
//!            node ◄─── consent request: transaction id, numbers, results ─── leader
//!            node ──── consent ────────────────► leader: proposes the transaction
//!            node ◄─── response ─────────────── leader
//! ```
//!
//! - A transaction is proposed only with the consent of each node that has requests in it. If a node refuses,
//!   the transaction runs again without that node's requests.
//! - A node that gets no response first revokes its consent: from then on it refuses consent for that
//!   request. If the node never consented, the request has no effect, and can be sent again. Otherwise the
//!   node knows the ids of the transactions and their results, and the log shows which one committed
//!   (`cluster/outcome.rs`).
//!
//! So a write takes effect at most once. Its outcome is unknown only if no leader is elected in time, or this node
//! lacks the log entries. Requests that the leader itself receives use the same protocol.

use super::forward::{ConsentRequest, decode_consent};
use super::point_of_no_return::PointOfNoReturn;
use super::request::Request;
use super::results::{LocalResults, WriteResults};
use super::run::is_single_statement;
use super::words::needs_own_connection;
use futures_util::future::join_all;
use quire_node_core::command::DbId;
use quire_node_engine::cluster::outcome::{self, Absent, TxnOutcome};
use quire_node_engine::node::Node;
use quire_node_util::lock::lock;
use quire_raft::NodeId;
use quire_vfs::format::transaction::TxnId;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// The minimum timeout of a consent request; it is longer on slow networks. The entire transaction waits for
/// the response, and a timeout counts as a refusal.
const MIN_CONSENT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between lookups in the log.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum size of a request's results that a consent request includes. Larger results are omitted.
pub(super) const MAX_INLINE_RESULT_BYTES: usize = 4 << 10;

/// Identifies a write request by its originating node, which received it from the client and awaits the
/// response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Origin {
    /// The originating node.
    pub node: NodeId,
    /// The number that the originating node gave the request.
    pub number: u64,
}

/// The write requests that this node has sent to the leader and that have no response yet.
#[derive(Debug)]
pub(crate) struct PendingRequests {
    next_number: AtomicU64,
    open: Mutex<HashMap<u64, PendingEntry>>,
}

#[derive(Debug)]
struct PendingEntry {
    /// The node that runs the request; only that node may request consent.
    leader: NodeId,
    point: PointOfNoReturn,
    consents: Consents,
}

/// A node's consents for one request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Consents {
    /// The transactions that the node consented to. There are several if the leader retried the request, or if the
    /// request spans several transactions.
    pub transactions: Vec<TxnId>,
    /// The results that the request will have if the last of `transactions` commits.
    pub results: Option<WriteResults>,
}

impl PendingRequests {
    /// Request numbers start at a random value, so that they don't collide with those of an earlier process.
    pub(crate) fn new() -> std::io::Result<PendingRequests> {
        let mut start = [0; 8];
        getrandom::fill(&mut start).map_err(|error| std::io::Error::other(error.to_string()))?;
        Ok(PendingRequests { next_number: AtomicU64::new(u64::from_le_bytes(start)), open: Mutex::default() })
    }

    /// Registers a request that is about to be sent to `leader`.
    pub(crate) fn register(self: &Arc<Self>, leader: NodeId, point: PointOfNoReturn) -> PendingRequest {
        let number = self.next_number.fetch_add(1, Relaxed);
        lock(&self.open).insert(number, PendingEntry { leader, point, consents: Consents::default() });
        PendingRequest { pending: self.clone(), number }
    }

    /// Consents to a transaction that the leader is about to propose. Returns the numbers of the requests
    /// that this node no longer waits for.
    pub(crate) fn consent(&self, leader: NodeId, consent_request: ConsentRequest) -> Vec<u64> {
        let ConsentRequest { id, requests } = consent_request;
        self.record_consent(leader, id, requests, WriteResults::Remote)
    }

    fn record_consent<T>(
        &self,
        leader: NodeId,
        id: TxnId,
        requests: Vec<(u64, Option<T>)>,
        wrap: fn(T) -> WriteResults,
    ) -> Vec<u64> {
        let mut open = lock(&self.open);
        let mut consent = |(number, results): (u64, Option<T>)| {
            let Some(record) = open.get_mut(&number).filter(|record| record.leader == leader) else {
                return Some(number);
            };
            if !record.point.pass() {
                return Some(number);
            }
            record.consents.transactions.push(id);
            record.consents.results = results.map(wrap);
            None
        };
        requests.into_iter().filter_map(&mut consent).collect()
    }
}

/// A request whose response this node waits for. Once it is dropped, the node refuses consent for the request.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    pending: Arc<PendingRequests>,
    pub number: u64,
}

impl PendingRequest {
    /// Refuses further consent, and returns what was consented to so far.
    pub(crate) fn revoke(self) -> Consents {
        lock(&self.pending.open).remove(&self.number).map(|record| record.consents).unwrap_or_default()
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        lock(&self.pending.open).remove(&self.number);
    }
}

/// Requests consent for transaction `id` from the originating nodes, before it is proposed. Blocks until they
/// respond or time out, and returns the requests that got no consent.
pub(super) fn request_consent(
    node: &Arc<Node>,
    (runtime, pending): (&Handle, &PendingRequests),
    id: TxnId,
    requests: &[(Origin, Option<LocalResults>)],
) -> Vec<Origin> {
    let mut by_node: BTreeMap<NodeId, Vec<(u64, Option<LocalResults>)>> = BTreeMap::new();
    for (origin, results) in requests {
        by_node.entry(origin.node).or_default().push((origin.number, results.clone()));
    }
    let own = by_node
        .remove(&node.id())
        .map(|requests| pending.record_consent(node.id(), id, requests, WriteResults::Local));
    let origin = |node: NodeId| move |number| Origin { node, number };
    let mut abandoned: Vec<_> = own.into_iter().flatten().map(origin(node.id())).collect();
    if by_node.is_empty() {
        return abandoned;
    }
    let timeout = node.raft_status().liveness_timeout.max(MIN_CONSENT_TIMEOUT);
    let responses = by_node.into_iter().map(async |(to, requests)| {
        let all_numbers: Vec<_> = requests.iter().map(|(number, _)| *number).collect();
        let encode =
            |(number, results): (u64, Option<_>)| (number, results.map(LocalResults::encode_uncommitted));
        let requests = requests.into_iter().map(encode).collect();
        let response =
            node.raft().request(to, ConsentRequest { id, requests }.encode().into(), timeout).await;
        let abandoned = response.ok().and_then(|response| decode_consent(&response)).unwrap_or(all_numbers);
        abandoned.into_iter().map(origin(to)).collect::<Vec<_>>()
    });
    abandoned.extend(runtime.block_on(join_all(responses)).into_iter().flatten());
    abandoned
}

/// The outcome of a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RequestOutcome {
    /// The request committed at this log index. Holds its results, if they are known.
    Committed(u64, Option<WriteResults>),
    /// At least a part of the request committed, at this log index.
    Partial(u64),
    /// The request did not commit, and never will.
    NotCommitted,
    /// The outcome is unknown.
    Unknown(String),
}

/// Where to look for a request's transactions in the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogSearch {
    /// The database; `None` if this node didn't know it when it sent the request.
    pub database: Option<DbId>,
    /// The index of the last entry that this node had dispatched before it sent the request.
    pub since: u64,
}

/// Searches the log until the outcome is certain.
pub(super) async fn resolve_outcome(
    node: &Arc<Node>,
    search: LogSearch,
    request: &Request,
    consents: Consents,
    deadline: Instant,
) -> RequestOutcome {
    let Consents { transactions, results } = consents;
    if transactions.is_empty() {
        return RequestOutcome::NotCommitted;
    }
    let Some(database) = search.database else {
        return RequestOutcome::Unknown("this node doesn't know the database yet".into());
    };
    let last = transactions.last().copied();
    for id in transactions {
        loop {
            let lookup = outcome::find(node, Some(database), id, Some(search.since));
            let doubt = match tokio::time::timeout_at(deadline.into(), lookup).await {
                Ok(TxnOutcome::Logged { index, is_committed: true, .. }) => {
                    return if is_one_transaction(request) {
                        RequestOutcome::Committed(index, results.filter(|_| last == Some(id)))
                    } else {
                        RequestOutcome::Partial(index)
                    };
                }
                Ok(TxnOutcome::Logged { .. } | TxnOutcome::Absent(Absent { doubt: None, .. })) => break,
                Ok(TxnOutcome::Absent(Absent { doubt: Some(why), .. })) => why,
                Err(_) => "no leader confirmed the outcome in time".into(),
            };
            if Instant::now() + LOG_POLL_INTERVAL >= deadline {
                return RequestOutcome::Unknown(doubt);
            }
            tokio::time::sleep(LOG_POLL_INTERVAL).await;
        }
    }
    RequestOutcome::NotCommitted
}

/// Whether a request runs in a single transaction, and so commits entirely or not at all.
fn is_one_transaction(request: &Request) -> bool {
    let needs_own = request.statements.iter().any(|statement| needs_own_connection(&statement.sql));
    request.transaction
        || !needs_own
        || matches!(&request.statements[..], [one] if is_single_statement(&one.sql))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::request::{Kind, parse_json};
    use bytes::Bytes;

    fn consent_request(id: u8, numbers: &[u64]) -> ConsentRequest {
        let requests = numbers.iter().map(|number| (*number, Some(Bytes::from(vec![id])))).collect();
        ConsentRequest { id: TxnId([id; 16]), requests }
    }

    #[test]
    fn a_request_is_either_cancelled_or_consented_to() {
        let pending = Arc::new(PendingRequests::new().unwrap());
        let (early, late) = (PointOfNoReturn::default(), PointOfNoReturn::default());
        let (one, two) = (pending.register(7, early.clone()), pending.register(7, late.clone()));
        assert!(early.cancel());
        assert_eq!(pending.consent(7, consent_request(1, &[one.number, two.number])), [one.number]);
        assert!(!late.cancel());
    }

    #[test]
    fn consent_is_refused_once_the_node_has_stopped_waiting() {
        let pending = Arc::new(PendingRequests::new().unwrap());
        let (one, two) = (
            pending.register(7, PointOfNoReturn::default()),
            pending.register(7, PointOfNoReturn::default()),
        );
        let numbers = [one.number, two.number];
        assert!(pending.consent(7, consent_request(1, &numbers)).is_empty());
        assert_eq!(
            pending.consent(8, consent_request(2, &numbers)),
            numbers,
            "not the node that it was sent to"
        );
        assert!(pending.consent(7, consent_request(3, &numbers[1..])).is_empty());
        let consents = |ids: &[u8]| Consents {
            transactions: ids.iter().map(|id| TxnId([*id; 16])).collect(),
            results: ids.last().map(|id| WriteResults::Remote(Bytes::from(vec![*id]))),
        };
        assert_eq!(one.revoke(), consents(&[1]));
        assert_eq!(
            pending.consent(7, consent_request(4, &numbers)),
            numbers[..1],
            "its outcome is being resolved"
        );
        assert_eq!(two.revoke(), consents(&[1, 3, 4]));
        assert_eq!(pending.consent(7, consent_request(5, &numbers)), numbers);
        let never = pending.register(7, PointOfNoReturn::default());
        assert_eq!(never.revoke(), consents(&[]));
        drop(pending.register(7, PointOfNoReturn::default()));
        assert!(lock(&pending.open).is_empty());
        assert_ne!(
            Arc::new(PendingRequests::new().unwrap()).register(7, PointOfNoReturn::default()).number,
            numbers[0],
            "a restarted node uses other numbers"
        );
    }

    #[test]

    fn only_autocommit_requests_can_commit_partially() {
        let request = |body: &str, transaction| Request {
            statements: parse_json(body.as_bytes()).unwrap(),
            transaction,
            ..Request::empty(Kind::Execute)
        };
        assert!(is_one_transaction(&request(
            r#"["INSERT INTO t VALUES(1)","INSERT INTO t VALUES(2)"]"#,
            false
        )));
        assert!(is_one_transaction(&request(r#"["PRAGMA user_version=1"]"#, false)));
        let two = r#"["PRAGMA user_version=1","INSERT INTO t VALUES(2)"]"#;
        assert!(is_one_transaction(&request(two, true)) && !is_one_transaction(&request(two, false)));
        assert!(!is_one_transaction(&request(r#"["PRAGMA user_version=1; DELETE FROM t"]"#, false)));
    }
}
