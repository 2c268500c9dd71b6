//! Finds the outcome of a write without an answer: the leader that ran it has died, or lost its quorum.
//!
//! ```text
//! client ──► node ──── request, its number ────► leader: runs it, with others, in a transaction
//!            node ◄─── question: the transaction's id, the numbers, their results ─── leader
//!            node ──── consent ────────────────► leader: proposes the transaction
//!            node ◄─── answer ───────────────── leader
//! ```
//!
//! - A transaction is proposed only with the consent of each node that has requests in it. If a node refuses,
//!   the others' requests run again without its own.
//! - A node without an answer first ends its consent: from then on it refuses for that request. If it never
//!   consented, the request has no effect, and can be sent again. If it did, it knows the ids of the
//!   transactions and their results, and the log shows which one counts (`cluster/outcome.rs`).
//!
//! So a write takes effect at most once. Its outcome is unknown only if no leader is elected in time, or this
//! node lacks the entries. The leader asks itself in the same way about its own requests.

use super::forward::{ConsentRequest, decode_consent};
use super::request::Request;
use super::results::{LocalResults, WriteResults};
use super::run::is_single;
use super::words::needs_a_connection;
use crate::cluster::outcome::{self, Absent, TxnOutcome};
use crate::core::command::DbId;
use crate::core::lock::lock;
use crate::node::Node;
use futures_util::future::join_all;
use quire_raft::NodeId;
use quire_vfs::format::transaction::TxnId;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// A node that doesn't answer within this time, or a longer one if nodes are far away, counts as refusing.
/// The whole transaction waits for it.
const PATIENCE: Duration = Duration::from_secs(1);
/// Pause between two searches in the log.
const PAUSE: Duration = Duration::from_millis(50);

/// Longer results of a request aren't sent with the question.
pub(super) const MAX_RESULTS: usize = 4 << 10;

/// The node that waits for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Origin {
    /// That node's id.
    pub node: NodeId,
    /// The request's number there.
    pub number: u64,
}

/// The requests that this node waits for.
#[derive(Debug)]
pub struct Sent {
    last: AtomicU64,
    open: Mutex<HashMap<u64, Record>>,
}

#[derive(Debug)]
struct Record {
    /// The node that runs it, and may ask.
    leader: NodeId,
    agreed: Agreed,
}

/// A node's consents for one request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Agreed {
    /// The transactions; there are several if the leader had to try again, or the request needs several.
    pub transactions: Vec<TxnId>,
    /// The results if the last one commits.
    pub results: Option<WriteResults>,
}

impl Sent {
    /// Numbers begin at a random one, so that those of an earlier process aren't valid.
    pub fn new() -> std::io::Result<Sent> {
        let mut start = [0; 8];
        getrandom::fill(&mut start).map_err(|error| std::io::Error::other(error.to_string()))?;
        Ok(Sent { last: AtomicU64::new(u64::from_le_bytes(start)), open: Mutex::default() })
    }

    /// Registers a request to the leader.
    pub fn wait(self: &Arc<Self>, leader: NodeId) -> AwaitedRequest {
        let number = self.last.fetch_add(1, Relaxed);
        lock(&self.open).insert(number, Record { leader, agreed: Agreed::default() });
        AwaitedRequest { sent: self.clone(), number }
    }

    /// Consents to a transaction that the leader is about to propose. Returns the numbers of requests that
    /// nobody waits for any more.
    pub fn consent(&self, leader: NodeId, question: ConsentRequest) -> Vec<u64> {
        let ConsentRequest { id, requests } = question;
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
            record.agreed.transactions.push(id);
            record.agreed.results = results.map(wrap);
            None
        };
        requests.into_iter().filter_map(&mut consent).collect()
    }
}

/// A request that this node waits for; it consents to nothing more when this is dropped.
#[derive(Debug)]
pub struct AwaitedRequest {
    sent: Arc<Sent>,
    pub number: u64,
}

impl AwaitedRequest {
    /// Ends the consent, and returns what was consented to.
    pub fn end(self) -> Agreed {
        lock(&self.sent.open).remove(&self.number).map(|record| record.agreed).unwrap_or_default()
    }
}

impl Drop for AwaitedRequest {
    fn drop(&mut self) {
        lock(&self.sent.open).remove(&self.number);
    }
}

/// Asks the nodes that wait for requests before the transaction with these is proposed; returns those that nobody waits for.
/// Blocks.
pub(super) fn ask(
    node: &Arc<Node>,
    (runtime, sent): (&Handle, &Sent),
    id: TxnId,
    requests: &[(Origin, Option<LocalResults>)],
) -> Vec<Origin> {
    let mut by_node: BTreeMap<NodeId, Vec<(u64, Option<LocalResults>)>> = BTreeMap::new();
    for (origin, results) in requests {
        by_node.entry(origin.node).or_default().push((origin.number, results.clone()));
    }
    let own = by_node
        .remove(&node.id())
        .map(|requests| sent.record_consent(node.id(), id, requests, WriteResults::Local));
    let of = |node: NodeId| move |number| Origin { node, number };
    let mut without: Vec<_> = own.into_iter().flatten().map(of(node.id())).collect();
    if by_node.is_empty() {
        return without;
    }
    let patience = node.raft_status().patience.max(PATIENCE);
    let asked = by_node.into_iter().map(async |(to, requests)| {
        let all: Vec<_> = requests.iter().map(|(number, _)| *number).collect();
        let encode =
            |(number, results): (u64, Option<_>)| (number, results.map(LocalResults::encode_uncommitted));
        let requests = requests.into_iter().map(encode).collect();
        let answer = node.raft().request(to, ConsentRequest { id, requests }.encode(), patience).await;
        let without = answer.ok().and_then(|answer| decode_consent(&answer)).unwrap_or(all);
        without.into_iter().map(of(to)).collect::<Vec<_>>()
    });
    without.extend(runtime.block_on(join_all(asked)).into_iter().flatten());
    without
}

/// The outcome of a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RequestFate {
    /// It was committed at this index, with these results, if known.
    Done(u64, Option<WriteResults>),
    /// A part of it was committed, at this index.
    InPart(u64),
    /// It has no effect, and never will.
    NotDone,
    /// The outcome is unknown.
    Unknown(String),
}

/// The data for a search in the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogSearch {
    /// The database; `None` if this node didn't know it when it sent the request.
    pub database: Option<DbId>,
    /// The last entry of this node's log before it sent the request.
    pub since: u64,
}

/// Searches the log until the outcome is certain.
pub(super) async fn fate(
    node: &Arc<Node>,
    place: LogSearch,
    request: &Request,
    agreed: Agreed,
    deadline: Instant,
) -> RequestFate {
    let Agreed { transactions, results } = agreed;
    if transactions.is_empty() {
        return RequestFate::NotDone;
    }
    let Some(database) = place.database else {
        return RequestFate::Unknown("this node doesn't know the database yet".into());
    };
    let last = transactions.last().copied();
    for id in transactions {
        loop {
            let looked = outcome::find(node, Some(database), id, Some(place.since));
            let doubt = match tokio::time::timeout_at(deadline.into(), looked).await {
                Ok(TxnOutcome::Logged { index, is_committed: true, .. }) => {
                    return if is_one_transaction(request) {
                        RequestFate::Done(index, results.filter(|_| last == Some(id)))
                    } else {
                        RequestFate::InPart(index)
                    };
                }
                Ok(TxnOutcome::Logged { .. } | TxnOutcome::Absent(Absent { doubt: None, .. })) => break,
                Ok(TxnOutcome::Absent(Absent { doubt: Some(why), .. })) => why,
                Err(_) => "no leader has told in time".into(),
            };
            if Instant::now() + PAUSE >= deadline {
                return RequestFate::Unknown(doubt);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
    RequestFate::NotDone
}

/// Whether a request can't be committed in parts.
fn is_one_transaction(request: &Request) -> bool {
    let has_own = request.statements.iter().any(|statement| needs_a_connection(&statement.sql));
    request.transaction || !has_own || matches!(&request.statements[..], [one] if is_single(&one.sql))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::request::{Kind, parse_json};
    use bytes::Bytes;

    fn question(id: u8, numbers: &[u64]) -> ConsentRequest {
        let requests = numbers.iter().map(|number| (*number, Some(Bytes::from(vec![id])))).collect();
        ConsentRequest { id: TxnId([id; 16]), requests }
    }

    #[test]
    fn a_node_says_no_once_it_has_stopped_waiting() {
        let sent = Arc::new(Sent::new().unwrap());
        let (one, two) = (sent.wait(7), sent.wait(7));
        let numbers = [one.number, two.number];
        assert!(sent.consent(7, question(1, &numbers)).is_empty());
        assert_eq!(sent.consent(8, question(2, &numbers)), numbers, "not the node that it was sent to");
        assert!(sent.consent(7, question(3, &numbers[1..])).is_empty());
        let agreed = |ids: &[u8]| Agreed {
            transactions: ids.iter().map(|id| TxnId([*id; 16])).collect(),
            results: ids.last().map(|id| WriteResults::Remote(Bytes::from(vec![*id]))),
        };
        assert_eq!(one.end(), agreed(&[1]));
        assert_eq!(sent.consent(7, question(4, &numbers)), numbers[..1], "its fate is being decided");
        assert_eq!(two.end(), agreed(&[1, 3, 4]));
        assert_eq!(sent.consent(7, question(5, &numbers)), numbers);
        let never = sent.wait(7);
        assert_eq!(never.end(), agreed(&[]));
        drop(sent.wait(7));
        assert!(lock(&sent.open).is_empty());
        assert_ne!(
            Arc::new(Sent::new().unwrap()).wait(7).number,
            numbers[0],
            "a later life has other numbers"
        );
    }

    #[test]

    fn what_may_be_committed_in_parts() {
        let request = |body: &str, transaction| Request {
            kind: Kind::Execute,
            statements: parse_json(body.as_bytes()).unwrap(),
            transaction,
            output: Default::default(),
            db_timeout: None,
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
