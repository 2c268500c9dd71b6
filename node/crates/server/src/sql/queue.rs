//! Queued writes: the client gets a sequence number as soon as its request is queued. Requests are written in
//! order, in batches. The queue is only in this node's memory, and is lost if the node stops; errors go to
//! the log.
//!
//! A batch is first tried as one transaction. If that succeeds, each request has the same effect as if it had run
//! alone. Otherwise the transaction changes nothing, and the requests are retried one by one.

use super::options::Options;
use super::protected;
use super::request::{Kind, Output, Request, Statement};
use super::results::RequestFailure;
use super::service::{Reply, RequestContext, Service, WriteOutcome};
use super::words::{needs_own_connection, reads_connection_state};

use quire_node_engine::db::memory::budget;
use quire_node_engine::node::Node;
use quire_node_engine::node::leader;
use quire_node_util::lock::lock;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tracing::warn;

/// The maximum number of queued requests per database.
const MAX_QUEUED_REQUESTS: usize = 1024;
/// The maximum total size of all queued requests, in KiB. At most a tenth of the memory budget, so that they leave
/// room for the one that runs.
const MAX_QUEUED_KIB: usize = 64 << 10;
/// The maximum number of requests taken from the queue at once.
const MAX_BATCH: usize = 128;
/// The maximum size of the requests merged into one transaction.
const MAX_MERGED_BYTES: usize = 512 << 10;
/// The maximum number of statements merged into one transaction.
const MAX_MERGED_STATEMENTS: usize = 1024;
/// Timeout of one attempt to write.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
/// The default timeout for a request's statements. Shorter than [`ATTEMPT_TIMEOUT`], so that an endless
/// statement isn't retried forever.
const DEFAULT_DB_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);

struct Queued {
    number: u64,
    request: Arc<Request>,
    done: oneshot::Sender<()>,
    _permit: OwnedSemaphorePermit,
}

pub(crate) struct Queues {
    by_database: Mutex<HashMap<String, mpsc::Sender<Queued>>>,
    capacity_kib: Arc<Semaphore>,
    last_sequence_number: AtomicU64,
    /// The sequence number of the last request that was written, by database.
    written: Mutex<BTreeMap<String, u64>>,
}

impl Default for Queues {
    fn default() -> Queues {
        let (by_database, last_sequence_number) = (Mutex::default(), AtomicU64::new(0));
        Queues {
            by_database,
            capacity_kib: Arc::new(Semaphore::new(MAX_QUEUED_KIB.min((budget::capacity() >> 10) / 10))),
            last_sequence_number,
            written: Mutex::default(),
        }
    }
}

impl Queues {
    pub(crate) async fn submit(&self, service: &Arc<Service>, context: RequestContext<'_>) -> Reply {
        let RequestContext { node, options, deadline, .. } = context;
        let request = context.request.clone();
        let full = || Reply::Failed { status: 503, message: "the queue is full".into(), retry: true };
        if leader::current(node).is_none() {
            return Reply::Failed { status: 503, message: "leader not found".into(), retry: true };
        }
        let database = match super::freshness::open(node, &options.database, deadline).await {
            Ok(database) => database,
            Err(reply) => return reply,
        };
        // The writer decides, but could report its refusal only in the log.
        if protected::has_own_name(&database.name)
            && let Some(Some(why)) = protected::read_refusal(database).await
        {
            return Reply::bad_request(why);
        }
        let kib = u32::try_from(request.size() >> 10).unwrap_or(u32::MAX).saturating_add(1);
        let Ok(permit) = self.capacity_kib.clone().try_acquire_many_owned(kib) else { return full() };
        let (done, written) = oneshot::channel();
        let number = {
            let mut queues = lock(&self.by_database);
            let queue = queues.entry(options.database.clone()).or_insert_with(|| {
                let (queue, queued) = mpsc::channel(MAX_QUEUED_REQUESTS);
                tokio::spawn(drain_queue(
                    Arc::downgrade(service),
                    node.clone(),
                    options.database.clone(),
                    queued,
                ));
                queue
            });
            // Assigned under the lock, so that numbers increase along the queue.
            let number = self.next_sequence_number();
            if queue.try_send(Queued { number, request, done, _permit: permit }).is_err() {
                return full();
            }
            number
        };
        context.point().pass();
        if options.wait && tokio::time::timeout_at(deadline.into(), written).await.is_err() {
            return Reply::Failed { status: 408, message: "timeout".into(), retry: false };
        }
        let mut json = super::json::Json::new(options.output.pretty);
        json.begin_object();
        json.key("results");
        json.begin_array();
        json.end_array();
        json.count("sequence_number", number);
        json.end_object();
        Reply::Results(json.out.into())
    }

    /// The sequence number of the last request that was written, by database. Clients poll it to learn
    /// whether their own request has been written.
    pub(crate) fn written(&self) -> BTreeMap<String, u64> {
        lock(&self.written).clone()
    }

    /// The next sequence number. It increases across restarts too, unless the clock is set back.
    fn next_sequence_number(&self) -> u64 {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64);
        let next = |last: u64| Some(now.max(last + 1));
        self.last_sequence_number.fetch_update(Relaxed, Relaxed, next).map_or(now, |last| now.max(last + 1))
    }
}

#[derive(Debug, PartialEq, Eq)]
enum WriteStatus {
    Done,
    /// The write failed. If it ran with the `transaction` option, nothing was changed.
    Error(String),
    /// Nothing was changed within [`ATTEMPT_TIMEOUT`].
    TimedOut(String),
    /// Nothing was changed; a later attempt may succeed.
    Retryable(String),
    /// The write may have committed, so it must not be retried.
    Unknown(String),
}

impl From<WriteOutcome> for WriteStatus {
    fn from(outcome: WriteOutcome) -> WriteStatus {
        match outcome {
            WriteOutcome::Executed(results) => match results.failure() {
                None => WriteStatus::Done,
                Some(RequestFailure::Error(why)) => WriteStatus::Error(why),
                Some(RequestFailure::Unknown(why)) => WriteStatus::Unknown(why),
            },
            WriteOutcome::Refused(why) => WriteStatus::Error(why),
            WriteOutcome::InDoubt(why) => WriteStatus::Unknown(why),
            WriteOutcome::Other(Reply::Failed { status: 408, message, .. }) => WriteStatus::TimedOut(message),
            WriteOutcome::Other(Reply::Failed { retry: true, message, .. }) => {
                WriteStatus::Retryable(message)
            }
            // After an internal error the batch may be committed, so its requests must not be run again.
            WriteOutcome::Other(Reply::Failed { status: 500, message, .. }) => WriteStatus::Unknown(message),
            WriteOutcome::Other(Reply::Failed { message, .. }) => WriteStatus::Error(message),
            // Queued writes are never redirected.
            WriteOutcome::Other(_) => WriteStatus::Unknown("no results".into()),
        }
    }
}

/// Whether a request, if it succeeds, has the same effect in a shared transaction as on its own.
fn can_share_transaction(request: &Request) -> bool {
    let can_share = |s: &Statement| !needs_own_connection(&s.sql) && !reads_connection_state(&s.sql);
    !request.transaction && request.db_timeout.is_none() && request.statements.iter().all(can_share)
}

/// How many of the leading requests can be written as one transaction.
fn batch_len<'a>(requests: impl Iterator<Item = &'a Request>) -> usize {
    let (mut bytes, mut statements) = (0, 0);
    let fits = |request: &&Request| {
        bytes += request.size();
        statements += request.statements.len();
        bytes <= MAX_MERGED_BYTES && statements <= MAX_MERGED_STATEMENTS && can_share_transaction(request)
    };
    requests.take_while(fits).count().max(1)
}

/// Merges `requests` into one request, and makes one attempt to write it.
async fn attempt(
    service: &Arc<Service>,
    node: &Arc<Node>,
    database: &str,
    requests: &[&Request],
) -> WriteStatus {
    let statements: Vec<Statement> = requests.iter().flat_map(|r| r.statements.clone()).collect();
    if statements.is_empty() {
        return WriteStatus::Done;
    }
    let (transaction, db_timeout) = match requests {
        [one] => (one.transaction, one.db_timeout.unwrap_or(DEFAULT_DB_TIMEOUT)),
        _ => (true, DEFAULT_DB_TIMEOUT),
    };
    // Set `exact`, as BLOB literals in the parameters have already been converted.
    let (output, db_timeout) = (Output { exact: true, ..Output::default() }, Some(db_timeout));
    let (database, merged) = (database.to_owned(), requests.len().try_into().unwrap_or(u16::MAX));
    let options = Options { database, output, transaction, db_timeout, merged, ..Options::default() };
    let request =
        Arc::new(Request { statements, transaction, output, db_timeout, ..Request::empty(Kind::Execute) });
    let deadline = Instant::now() + ATTEMPT_TIMEOUT;
    let context = RequestContext { node, call: None, options: &options, request: &request, deadline };
    service.write(context).await.0.into()
}

/// Drains a database's queue, and writes its requests in order.
async fn drain_queue(
    service: std::sync::Weak<Service>,
    node: Arc<Node>,
    database: String,
    mut queue: mpsc::Receiver<Queued>,
) {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, MAX_BATCH).await > 0 {
        // How many requests at the front of the batch must be written one by one.
        let mut unbatched = 0;
        while !batch.is_empty() {
            let Some(service) = service.upgrade() else { return };
            // With foreign keys on, don't merge requests: deferred constraints would not be checked between them.
            let is_unbatched = unbatched > 0 || service.settings.foreign_keys;
            let count = if is_unbatched { 1 } else { batch_len(batch.iter().map(|q| &*q.request)) };
            let requests: Vec<&Request> = batch.iter().take(count).map(|q| &*q.request).collect();
            match attempt(&service, &node, &database, &requests).await {
                WriteStatus::Done => {}
                WriteStatus::Error(_) | WriteStatus::TimedOut(_) if count > 1 => {
                    unbatched = count;
                    continue;
                }
                WriteStatus::Error(why) => warn!(database, "a queued write failed: {why}"),
                WriteStatus::TimedOut(why) | WriteStatus::Retryable(why) => {
                    warn!(database, "queued writes are delayed: {why}");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                WriteStatus::Unknown(why) => warn!(
                    database,
                    requests = count,
                    "queued writes may have committed, and are not retried: {why}"
                ),
            }
            unbatched = unbatched.saturating_sub(count);
            for queued in batch.drain(..count) {
                let mut written = lock(&service.queues.written);
                written.insert(database.clone(), queued.number);
                drop(written);
                let _ = queued.done.send(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::results::WriteResults;
    use crate::sql::writer::WriteError;

    fn request(sql: &str, transaction: bool) -> Request {
        let statements =
            crate::sql::request::parse_json(serde_json::json!([sql]).to_string().as_bytes()).unwrap();
        Request { statements, transaction, ..Request::empty(Kind::Execute) }
    }

    #[test]
    fn batches_respect_limits() {
        let plain = || request("INSERT INTO temperatures VALUES(1)", false);
        let count = |requests: &[Request]| batch_len(requests.iter());
        assert_eq!(count(&[plain(), plain(), plain()]), 3);
        assert_eq!(count(&[plain(), request("INSERT INTO t VALUES(1)", true), plain()]), 1);
        assert_eq!(count(&[request("INSERT INTO t VALUES(1)", true), plain()]), 1);
        assert_eq!(count(&[plain(), plain(), request("PRAGMA user_version=1", false)]), 2);
        assert_eq!(count(&[plain(), request("INSERT INTO t VALUES(last_insert_rowid())", false)]), 1);
        let limited = Request { db_timeout: Some(ATTEMPT_TIMEOUT), ..plain() };
        assert_eq!(count(&[limited, plain()]), 1);
        let large =
            || request(&format!("INSERT INTO t VALUES('{}')", "x".repeat(MAX_MERGED_BYTES / 2)), false);
        assert_eq!(count(&[large(), plain(), large()]), 2);
        let many: Vec<_> = (0..2 * MAX_MERGED_STATEMENTS).map(|_| plain()).collect();
        assert!((1..=MAX_MERGED_STATEMENTS).contains(&count(&many)));
        let huge = request(&format!("INSERT INTO t VALUES('{}')", "x".repeat(MAX_MERGED_BYTES)), false);
        assert_eq!(count(&[huge, plain()]), 1);
    }

    #[test]
    fn outcomes_are_classified() {
        let results =
            |text: &'static str| WriteStatus::from(WriteOutcome::Executed(WriteResults::Remote(text.into())));
        assert_eq!(results(r#"{"results":[{},{"rows_affected":1}]}"#), WriteStatus::Done);
        let rows = r#"{"results":[{"columns":["error"],"types":["real"],"values":[[9e999]]}]}"#;
        assert_eq!(results(rows), WriteStatus::Done);
        let failed = r#"{"results":[{"rows_affected":1},{"error":"no"}]}"#;
        assert_eq!(results(failed), WriteStatus::Error("no".into()));
        assert_eq!(results(r#"{"results":[],"error":"refused"}"#), WriteStatus::Error("refused".into()));
        let unknown = WriteError::Unknown("gone".into()).to_string();
        let text =
            serde_json::json!({ "results": [{ "error": unknown, "code": "unknown" }], "error": unknown })
                .to_string();
        assert_eq!(
            WriteStatus::from(WriteOutcome::Executed(WriteResults::Remote(text.into()))),
            WriteStatus::Unknown(unknown)
        );
        let failed = |status, retry| {
            WriteStatus::from(WriteOutcome::Other(Reply::Failed { status, message: "x".into(), retry }))
        };
        assert_eq!(failed(408, true), WriteStatus::TimedOut("x".into()));
        assert_eq!(failed(500, false), WriteStatus::Unknown("x".into()));
        assert_eq!(failed(503, true), WriteStatus::Retryable("x".into()));
        assert_eq!(failed(413, false), WriteStatus::Error("x".into()));
    }
}
