//! Queued writes: the client gets a number as soon as the request is queued. They are written in order, many
//! at a time. The queue is only in this node's memory, and is lost if the node ends; errors go to the log.
//!
//! Several are tried as one request, all or nothing. If that succeeds, each has the effect that it would have
//! alone. Otherwise nothing was changed, and each is written by itself.

use super::options::Options;
use super::request::{Kind, Output, Request, Statement};
use super::results::RequestFailure;
use super::service::{Reply, Service, Serving, WriteOutcome};
use super::words::{looks_back, needs_a_connection};

use crate::core::lock::lock;
use crate::node::Node;
use crate::node::leader;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tracing::warn;

/// Requests that may wait for one database.
const MAX_QUEUE: usize = 1024;
/// Bytes of all requests that may wait, in KiB.
const MAX_KIB: usize = 64 << 10;
/// Requests that are taken from the queue at once.
const BATCH: usize = 128;
/// Bytes of requests that are written as one.
const MAX_BYTES: usize = 512 << 10;
/// Statements of requests that are written as one.
const MAX_STATEMENTS: usize = 1024;
/// Limit for one attempt to write.
const ATTEMPT: Duration = Duration::from_secs(60);
/// The default limit for a request's statements. Shorter than [`ATTEMPT`], so that an endless statement isn't
/// repeated for ever.
const STATEMENTS: Duration = Duration::from_secs(30);
/// Between two attempts.
const PAUSE: Duration = Duration::from_secs(1);

struct Queued {
    number: u64,
    request: Arc<Request>,
    done: oneshot::Sender<()>,
    _room: OwnedSemaphorePermit,
}

pub struct Queues {
    by_database: Mutex<HashMap<String, mpsc::Sender<Queued>>>,
    room: Arc<Semaphore>,
    last: AtomicU64,
    /// The number of the last request that was written, by database.
    written: Mutex<BTreeMap<String, u64>>,
}

impl Default for Queues {
    fn default() -> Queues {
        let (by_database, last) = (Mutex::default(), AtomicU64::new(0));
        Queues { by_database, room: Arc::new(Semaphore::new(MAX_KIB)), last, written: Mutex::default() }
    }
}

impl Queues {
    pub async fn submit(&self, service: &Arc<Service>, asked: Serving<'_>) -> Reply {
        let Serving { node, options, deadline, .. } = asked;
        let request = asked.request.clone();
        let full = || Reply::Failed { status: 503, message: "the queue is full".into(), retry: true };
        if leader::current(node).is_none() {
            return Reply::Failed { status: 503, message: "leader not found".into(), retry: true };
        }
        if let Err(reply) = super::fresh::open(node, &options.database, deadline).await {
            return reply;
        }
        let kib = u32::try_from(request.size() >> 10).unwrap_or(u32::MAX).saturating_add(1);
        let Ok(room) = self.room.clone().try_acquire_many_owned(kib) else { return full() };
        let (done, written) = oneshot::channel();
        let number = {
            let mut queues = lock(&self.by_database);
            let queue = queues.entry(options.database.clone()).or_insert_with(|| {
                let (queue, queued) = mpsc::channel(MAX_QUEUE);
                tokio::spawn(write(Arc::downgrade(service), node.clone(), options.database.clone(), queued));
                queue
            });
            // Ascends along the queue.
            let number = self.next();
            if queue.try_send(Queued { number, request, done, _room: room }).is_err() {
                return full();
            }
            number
        };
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

    /// The number of the last request that was written, by database: a client that waits for its own looks here.
    pub fn written(&self) -> BTreeMap<String, u64> {
        lock(&self.written).clone()
    }

    /// Ascends with each request, also after restarts, as long as the clock isn't set back.
    fn next(&self) -> u64 {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64);
        let next = |last: u64| Some(now.max(last + 1));
        self.last.fetch_update(Relaxed, Relaxed, next).map_or(now, |last| now.max(last + 1))
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Wrote {
    Done,
    /// There was an error. If the request was all or nothing, nothing was changed.
    Error(String),
    /// Nothing was changed within [`ATTEMPT`].
    Late(String),
    /// Nothing was changed; a later attempt may succeed.
    NotNow(String),
    /// It may have been written, so it must not be repeated.
    Unknown(String),
}

impl From<WriteOutcome> for Wrote {
    fn from(outcome: WriteOutcome) -> Wrote {
        match outcome {
            WriteOutcome::Ran(results) => match results.failure() {
                None => Wrote::Done,
                Some(RequestFailure::Error(why)) => Wrote::Error(why),
                Some(RequestFailure::Unknown(why)) => Wrote::Unknown(why),
            },
            WriteOutcome::Refused(why) => Wrote::Error(why),
            WriteOutcome::InDoubt(why) => Wrote::Unknown(why),
            WriteOutcome::Other(Reply::Failed { status: 408, message, .. }) => Wrote::Late(message),
            WriteOutcome::Other(Reply::Failed { retry: true, message, .. }) => Wrote::NotNow(message),
            WriteOutcome::Other(Reply::Failed { message, .. }) => Wrote::Error(message),
            // Queued writes are never redirected.
            WriteOutcome::Other(_) => Wrote::Unknown("no results".into()),
        }
    }
}

/// Whether a successful request has the same effect in a shared transaction.
fn may_join(request: &Request) -> bool {
    let joins = |s: &Statement| !needs_a_connection(&s.sql) && !looks_back(&s.sql);
    !request.transaction && request.db_timeout.is_none() && request.statements.iter().all(joins)
}

/// How many of these requests, from the first on, are written as one.
fn company<'a>(requests: impl Iterator<Item = &'a Request>) -> usize {
    let (mut bytes, mut statements) = (0, 0);
    let fits = |request: &&Request| {
        bytes += request.size();
        statements += request.statements.len();
        bytes <= MAX_BYTES && statements <= MAX_STATEMENTS && may_join(request)
    };
    requests.take_while(fits).count().max(1)
}

/// Tries to write requests as one.
async fn attempt(service: &Arc<Service>, node: &Arc<Node>, database: &str, requests: &[&Request]) -> Wrote {
    let statements: Vec<Statement> = requests.iter().flat_map(|r| r.statements.clone()).collect();
    if statements.is_empty() {
        return Wrote::Done;
    }
    let (transaction, db_timeout) = match requests {
        [one] => (one.transaction, one.db_timeout.unwrap_or(STATEMENTS)),
        _ => (true, STATEMENTS),
    };
    // `exact`, as the parameters are converted already.
    let (output, db_timeout) = (Output { exact: true, ..Output::default() }, Some(db_timeout));
    let options =
        Options { database: database.to_owned(), output, transaction, db_timeout, ..Options::default() };
    let request = Arc::new(Request { kind: Kind::Execute, statements, transaction, output, db_timeout });
    let deadline = Instant::now() + ATTEMPT;
    let asked = Serving { node, call: None, options: &options, request: &request, deadline };
    service.write(asked).await.0.into()
}

/// Writes the queue of a database.
async fn write(
    service: std::sync::Weak<Service>,
    node: Arc<Node>,
    database: String,
    mut queue: mpsc::Receiver<Queued>,
) {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, BATCH).await > 0 {
        // Requests from the front that have to be written one by one.
        let mut single = 0;
        while !batch.is_empty() {
            let Some(service) = service.upgrade() else { return };
            // Foreign keys that are checked at the end of a transaction would not be checked between the
            // requests.
            let is_one = single > 0 || service.place.foreign_keys;
            let count = if is_one { 1 } else { company(batch.iter().map(|q| &*q.request)) };
            let requests: Vec<&Request> = batch.iter().take(count).map(|q| &*q.request).collect();
            match attempt(&service, &node, &database, &requests).await {
                Wrote::Done => {}
                Wrote::Error(_) | Wrote::Late(_) if count > 1 => {
                    single = count;
                    continue;
                }
                Wrote::Error(why) => warn!(database, "a queued write failed: {why}"),
                Wrote::Late(why) | Wrote::NotNow(why) => {
                    warn!(database, "queued writes wait: {why}");
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
                Wrote::Unknown(why) => warn!(database, requests = count, "queued writes: {why}"),
            }
            single = single.saturating_sub(count);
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
        Request { kind: Kind::Execute, statements, transaction, output: Default::default(), db_timeout: None }
    }

    #[test]
    fn who_is_written_as_one() {
        let plain = || request("INSERT INTO temperatures VALUES(1)", false);
        let count = |requests: &[Request]| company(requests.iter());
        assert_eq!(count(&[plain(), plain(), plain()]), 3);
        assert_eq!(count(&[plain(), request("INSERT INTO t VALUES(1)", true), plain()]), 1);
        assert_eq!(count(&[request("INSERT INTO t VALUES(1)", true), plain()]), 1);
        assert_eq!(count(&[plain(), plain(), request("PRAGMA user_version=1", false)]), 2);
        assert_eq!(count(&[plain(), request("INSERT INTO t VALUES(last_insert_rowid())", false)]), 1);
        let limited = Request { db_timeout: Some(ATTEMPT), ..plain() };
        assert_eq!(count(&[limited, plain()]), 1);
        let large = || request(&format!("INSERT INTO t VALUES('{}')", "x".repeat(MAX_BYTES / 2)), false);
        assert_eq!(count(&[large(), plain(), large()]), 2);
        let many: Vec<_> = (0..2 * MAX_STATEMENTS).map(|_| plain()).collect();
        assert!((1..=MAX_STATEMENTS).contains(&count(&many)));
        let huge = request(&format!("INSERT INTO t VALUES('{}')", "x".repeat(MAX_BYTES)), false);
        assert_eq!(count(&[huge, plain()]), 1);
    }

    #[test]
    fn what_answers_mean() {
        let results = |text: &'static str| Wrote::from(WriteOutcome::Ran(WriteResults::Remote(text.into())));
        assert_eq!(results(r#"{"results":[{},{"rows_affected":1}]}"#), Wrote::Done);
        let rows = r#"{"results":[{"columns":["error"],"types":["real"],"values":[[9e999]]}]}"#;
        assert_eq!(results(rows), Wrote::Done);
        let failed = r#"{"results":[{"rows_affected":1},{"error":"no"}]}"#;
        assert_eq!(results(failed), Wrote::Error("no".into()));
        assert_eq!(results(r#"{"results":[],"error":"refused"}"#), Wrote::Error("refused".into()));
        let unknown = WriteError::Unknown("gone".into()).to_string();
        let text = serde_json::json!({ "results": [], "error": unknown }).to_string();
        assert_eq!(
            Wrote::from(WriteOutcome::Ran(WriteResults::Remote(text.into()))),
            Wrote::Unknown(unknown)
        );
        let failed = |status, retry| {
            Wrote::from(WriteOutcome::Other(Reply::Failed { status, message: "x".into(), retry }))
        };
        assert_eq!(failed(408, true), Wrote::Late("x".into()));
        assert_eq!(failed(503, true), Wrote::NotNow("x".into()));
        assert_eq!(failed(413, false), Wrote::Error("x".into()));
    }
}
