//! Handles requests for SQL: finds the database and the leader, waits for fresh data, and runs or queues the
//! request.
//!
//! Writes run on the leader. Other nodes forward the request, and retry it until its deadline as long as it certainly
//! had no effect. Reads run locally: a follower asks the leader which entry it must have applied (Raft's read index),
//! so that results never cross the network twice.

use super::bindings::Param;
use super::consent::{self, Origin, PendingRequests, RequestOutcome};
use super::forward::{ConsentRequest, Forward, ForwardResponse, encode_consent};
use super::freshness::{catch_up, open, open_to_read, wait_until_fresh};
use super::interactive::{Timeouts, TransactionError, Transactions};
use super::nesting::is_balanced;
use super::options::Options;
use super::params::{ParamError, Params};
use super::point_of_no_return::PointOfNoReturn;
use super::queue::Queues;
use super::reader::{ChunkStream, ReadError, Readers, Results, Source};
use super::reader_pool::ReaderPool;
use super::request::{Kind, ParseError, Request, Statement, parse_json, parse_text};
use super::results::{LocalResults, WriteResults};
use super::run::UNBALANCED_TRANSACTION;
use super::stats::Stats;
use super::threads::HttpThreads;
use super::words::needs_own_connection;
use super::writer::{Job, StartClaim, WriteError, Writer, WriterSettings};
use bytes::Bytes;
use quire_node_archive::history::point_in_time::PointInTime;
use quire_node_core::command::DbId;
use quire_node_engine::db::database::Database;
use quire_node_engine::db::memory::budget::{self, Exhausted, Reservation};
use quire_node_engine::node::Node;
use quire_node_engine::node::archived::HistoryError;
use quire_node_engine::node::leader;
use quire_node_engine::runtime::consensus::replaced;
use quire_node_engine::uploader::resolver::ViewResolver;
use quire_node_load::Cancellation;
use quire_node_util::lock::lock;
use quire_raft::{NodeId, RequestError};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tracing::debug;

/// Unused connections to a database are closed after this time, or earlier if the node closes idle databases sooner.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a short request to the leader, long enough for an election.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// rqlite's error message for when there is no leader.
pub(super) const NO_LEADER: &str = "leader not found";
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(30);
/// How long past its deadline a request that has started may wait for its outcome.
const OUTCOME_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// A larger body is parsed on another thread, so that it doesn't delay the other connections of its own.
const MAX_INLINE_BODY: usize = 256 << 10;

/// A request from a client.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    /// The endpoint.
    pub kind: Kind,
    pub query: String,
    /// The body is plain SQL.
    pub text: bool,
    pub body: Bytes,
    /// A write passes it when this node consents to its transaction, or queues it.
    pub point: PointOfNoReturn,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidCall {
    #[error(transparent)]
    Query(#[from] ParamError),
    #[error(transparent)]
    Body(#[from] ParseError),
    /// The memory budget has no room for a request of this size.
    #[error("{}", Exhausted)]
    Memory(usize),
    #[error("timeout: the body could not be parsed in time; nothing was changed")]
    TimedOut,
}

impl InvalidCall {
    pub(crate) fn status(&self) -> u16 {
        match self {
            InvalidCall::Query(_) | InvalidCall::Body(_) => 400,
            InvalidCall::Memory(size) if budget::never_fits(*size) => 413,
            InvalidCall::Memory(_) => 503,
            InvalidCall::TimedOut => 408,
        }
    }
}

impl From<InvalidCall> for Reply {
    fn from(error: InvalidCall) -> Reply {
        let status = error.status();
        Reply::Failed { status, message: error.to_string(), retry: matches!(status, 408 | 503) }
    }
}

impl Call {
    /// Encodes a queued write for a remote leader. Sets `exact`, as BLOB literals in the parameters have
    /// already been converted.
    fn from_queued(Options { database, merged, .. }: &Options, request: &Request) -> Call {
        let timeout = request.db_timeout.unwrap_or_default().as_nanos();
        let transaction = if request.transaction { "&transaction" } else { "" };
        let query = format!("db={database}&exact&db_timeout={timeout}ns{transaction}&merged={merged}");
        let body = encode_statements(&request.statements);
        Call { kind: request.kind, query, text: false, body, point: PointOfNoReturn::default() }
    }
}

#[derive(Debug)]
pub(crate) enum Reply {
    /// The complete results.
    Results(Bytes),
    /// The first chunk of results, and a stream of the rest.
    Stream(Bytes, ChunkStream),
    /// An HTTP error, without results.
    Failed {
        status: u16,
        message: String,
        /// The client may try again.
        retry: bool,
    },
    /// A redirect to the leader's HTTP address.
    Redirect(String),
}

impl Reply {
    /// An invalid request.
    pub(crate) fn bad_request(message: impl Into<String>) -> Reply {
        Reply::Failed { status: 400, message: message.into(), retry: false }
    }

    pub(super) fn unavailable(message: impl Into<String>) -> Reply {
        Reply::Failed { status: 503, message: message.into(), retry: true }
    }

    /// The error reply to a write. The error is repeated in `results`, as some clients look only there.
    fn write_error_reply(options: &Options, message: &str) -> Reply {
        let mut json = super::run::begin(&options.output);
        super::run::write_error(&mut json, message);
        Reply::request_error(json, message)
    }

    /// A reply in rqlite's form, with the results in `json` and a top-level `error` for the request as a whole.
    pub(super) fn request_error(mut json: super::json::Json, message: &str) -> Reply {
        super::run::end(&mut json, &Default::default(), Some(message), Instant::now(), None);
        Reply::Results(json.out.into())
    }
}

/// A reply, and the node that produced it.
#[derive(Debug)]
pub(crate) struct Served {
    pub reply: Reply,
    /// The HTTP address of the node that produced the reply, if that is another node.
    pub by: Option<String>,
}

/// How a write request ended.
#[derive(Debug)]
pub(super) enum WriteOutcome {
    /// The request ran; some of its statements may have failed.
    Executed(WriteResults),
    /// Nothing was changed, and a retry would fail too.
    Refused(String),
    /// The request committed or may have committed, so it must not run again.
    InDoubt(String),
    /// An HTTP error or a redirect.
    Other(Reply),
}

impl WriteOutcome {
    fn into_reply(self, options: &Options) -> Reply {
        match self {
            WriteOutcome::Executed(results) => Reply::Results(results.encode()),
            WriteOutcome::Refused(why) | WriteOutcome::InDoubt(why) => {
                Reply::write_error_reply(options, &why)
            }
            WriteOutcome::Other(reply) => reply,
        }
    }
}

/// The result of one attempt to run a write on the leader.
enum Attempt {
    Final(WriteOutcome),
    /// The request had no effect, so it can be retried.
    NotLeader(String),
    /// The request may have committed.
    Unknown(String),
}

impl From<Reply> for Attempt {
    fn from(reply: Reply) -> Attempt {
        Attempt::Final(WriteOutcome::Other(reply))
    }
}

impl From<Reply> for Served {
    fn from(reply: Reply) -> Served {
        Served { reply, by: None }
    }
}

/// A request that is being served, with what each step needs.
#[derive(Clone, Copy)]
pub(crate) struct RequestContext<'a> {
    pub node: &'a Arc<Node>,
    /// The request as the client sent it; `None` for queued writes.
    pub call: Option<&'a Call>,
    pub options: &'a Options,
    pub request: &'a Arc<Request>,
    pub deadline: Instant,
}

impl RequestContext<'_> {
    /// The request's point of no return. A write from the queue has no client that could be refused.
    pub(super) fn point(&self) -> PointOfNoReturn {
        self.call.map(|call| call.point.clone()).unwrap_or_default()
    }
}

#[derive(Clone)]
struct DatabaseEntry {
    writer: Arc<Writer>,
    readers: Arc<Readers>,
    used: Instant,
}

impl DatabaseEntry {
    /// Whether no request is under way.
    fn is_unused(&self) -> bool {
        Arc::strong_count(&self.readers) == 1 && self.writer.is_unused()
    }

    /// Stops the writer of an entry that was removed from the table.
    fn close(self) {
        self.writer.queue.close();
    }
}

pub(crate) struct Service {
    pub(super) settings: WriterSettings,
    /// Connections to a database that is not in use are closed after this time.
    idle_timeout: Duration,
    databases: Mutex<HashMap<DbId, DatabaseEntry>>,
    /// The queued writes of each database.
    pub queues: Queues,
    /// Transactions over several requests.
    pub transactions: Arc<Transactions>,
    /// Historical views, if the node has an archive.
    pub views: ViewResolver,
    reader_pool: Arc<ReaderPool>,
    /// The threads that serve requests.
    pub threads: HttpThreads,
}

impl Service {
    /// Starts the service with its threads.
    pub(crate) fn start(node: &Arc<Node>) -> std::io::Result<Arc<Service>> {
        let threads = HttpThreads::start(node.config().http_threads)?;
        let runtime = threads.first().clone();
        let _runtime_guard = runtime.enter();
        let settings = WriterSettings {
            node: Arc::downgrade(node),
            foreign_keys: node.config().foreign_keys,
            stats: Arc::default(),
            pending: Arc::new(PendingRequests::new()?),
            runtime: runtime.clone(),
        };
        let idle_timeout = node.config().open_limits.idle_timeout.min(IDLE_TIMEOUT);
        let service = Arc::new(Service {
            settings,
            idle_timeout,
            databases: Mutex::default(),
            queues: Queues::default(),
            transactions: Arc::default(),
            views: ViewResolver::default(),
            reader_pool: Arc::new(ReaderPool::new(runtime.clone())),
            threads,
        });
        let weak = Arc::downgrade(&service);
        let interval = idle_timeout.min(Duration::from_secs(10));
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(interval).await;
                let Some(service) = weak.upgrade() else { return };
                let _ = tokio::task::spawn_blocking(move || service.close_idle()).await;
            }
        });
        Ok(service)
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.settings.runtime
    }

    pub(crate) fn stats(&self) -> &Stats {
        &self.settings.stats
    }

    /// The number of requests that wait to be written, by database.
    pub(crate) fn waiting(&self) -> Vec<(DbId, usize)> {
        lock(&self.databases).iter().map(|(id, entry)| (*id, entry.writer.queue.waiting())).collect()
    }

    /// Closes unused connections. Blocks.
    fn close_idle(&self) {
        let unused: Vec<_> = {
            let mut databases = lock(&self.databases);
            let old = |_: &DbId, entry: &mut DatabaseEntry| {
                entry.used.elapsed() > self.idle_timeout && entry.is_unused()
            };
            databases.extract_if(old).map(|(_, entry)| entry).collect()
        };
        unused.into_iter().for_each(DatabaseEntry::close);
        let all: Vec<_> = lock(&self.databases).values().map(|entry| entry.readers.clone()).collect();
        all.iter().for_each(|readers| readers.close_idle());
    }

    /// Evicts the least recently used idle database if the table is full.
    fn evict_idle(&self, databases: &mut HashMap<DbId, DatabaseEntry>, capacity: usize) {
        if databases.len() < capacity {
            return;
        }
        let unused = databases.iter().filter(|(_, entry)| entry.is_unused());
        let oldest = unused.min_by_key(|(_, entry)| entry.used).map(|(id, _)| *id);
        if let Some(entry) = oldest.and_then(|id| databases.remove(&id)) {
            // Closing connections can block, so do it on another thread.
            self.runtime().spawn_blocking(move || entry.close());
        }
    }

    fn get_or_insert_entry(&self, node: &Node, database: &Arc<Database>) -> DatabaseEntry {
        let mut databases = lock(&self.databases);
        match databases.get_mut(&database.id) {
            Some(entry) if entry.writer.belongs_to(database) => {
                entry.used = Instant::now();
                return entry.clone();
            }
            // The database's files have been replaced.
            Some(_) => {
                let old = databases.remove(&database.id);
                self.runtime().spawn_blocking(move || old.map(DatabaseEntry::close));
            }
            None => {}
        }
        // Remove databases that were dropped meanwhile.
        databases.retain(|id, _| node.registry().contains(*id));
        self.evict_idle(&mut databases, node.config().open_limits.max_open);
        let source = Source::Database(database.clone());
        let entry = DatabaseEntry {
            used: Instant::now(),
            writer: Writer::new(database.clone(), self.settings.clone()),
            readers: Readers::new(source, self.reader_pool.clone(), self.settings.foreign_keys),
        };
        databases.insert(database.id, entry.clone());
        entry
    }

    pub(crate) async fn serve(self: &Arc<Self>, node: &Arc<Node>, call: Call) -> Served {
        let options = match Options::new(&Params::parse(&call.query)) {
            Ok(options) => options,
            Err(why) => return Reply::bad_request(why.to_string()).into(),
        };
        let is_queued = options.queue && call.kind == Kind::Execute;
        let deadline = Instant::now() + options.timeout;
        let request = match admit(&call, &options, deadline).await {
            Ok(request) => Arc::new(request),
            // An empty request with `wait` returns once the earlier queued writes have run.
            Err(InvalidCall::Body(ParseError::Empty)) if is_queued && options.wait => {
                Arc::new(Request::empty(call.kind))
            }
            // An empty text has no results.
            Err(InvalidCall::Body(ParseError::Empty)) if call.text && !is_queued => {
                let mut json = super::run::begin(&options.output);
                super::run::end(&mut json, &options.output, None, Instant::now(), None);
                return Reply::Results(json.out.into()).into();
            }
            Err(error) => return Reply::from(error).into(),
        };
        if !is_balanced(&request.statements) {
            return Reply::write_error_reply(&options, UNBALANCED_TRANSACTION).into();
        }
        let context =
            RequestContext { node, call: Some(&call), options: &options, request: &request, deadline };
        if let Some(point) = options.at {
            return self.read_historical(context, point).await.into();
        }
        if is_queued {
            return self.queues.submit(self, context).await.into();
        }
        // A write runs on the leader, so it can proceed even if this node's replica is unusable.
        let needs_only_leader =
            || call.kind == Kind::Execute && node.registry().is_unusable(&options.database);
        if needs_only_leader() {
            return self.serve_write(context).await;
        }
        let may_read = match call.kind {
            Kind::Execute => false,
            Kind::Query => true,
            Kind::Request => !request.statements.iter().any(|s| certainly_writes(&s.sql)),
        };
        if may_read && let Ok(reply) = self.read(context).await {
            return reply.into();
        }
        match open(node, &options.database, deadline).await {
            Err(reply) if !needs_only_leader() => reply.into(),
            _ => self.serve_write(context).await,
        }
    }

    pub(crate) async fn begin(
        &self,
        node: &Arc<Node>,
        query: &str,
        idle: Duration,
    ) -> Result<String, Result<Reply, WriteError>> {
        let params = Params::parse(query);
        let options = Options::new(&params).map_err(|why| Ok(Reply::bad_request(why.to_string())))?;
        if node.is_stopping() {
            return Err(Ok(Reply::unavailable(quire_vfs::gate::proto::STOPPING)));
        }
        let until = Instant::now() + options.timeout;
        let database = open(node, &options.database, until).await.map_err(Ok)?;
        // SQLite ignores `PRAGMA foreign_keys` once the transaction has begun.
        let mut settings = self.settings.clone();
        settings.foreign_keys |= params.flag("foreign_keys");
        self.transactions.begin(database, settings, Timeouts { until, idle }).await.map_err(Err)
    }

    /// Runs statements in an interactive transaction; the outer error is for an invalid request.
    pub(crate) async fn run_in_transaction(
        &self,
        id: &str,
        call: &Call,
    ) -> Result<Result<Vec<u8>, TransactionError>, InvalidCall> {
        let options = Options::new(&Params::parse(&call.query))?;
        let request = admit(call, &options, Instant::now() + options.timeout).await?;
        Ok(self.transactions.run(id, Arc::new(request)).await)
    }

    /// Handles the leader's consent request.
    pub(crate) fn consent(&self, from: NodeId, consent_request: &Bytes) -> Bytes {
        let respond = |consent_request| encode_consent(&self.settings.pending.consent(from, consent_request));
        ConsentRequest::decode(consent_request).map_or_else(Bytes::new, respond)
    }

    /// Serves a request that a follower has forwarded.
    pub(crate) async fn serve_forwarded(
        self: &Arc<Self>,
        node: &Arc<Node>,
        from: NodeId,
        forward: Forward,
    ) -> ForwardResponse {
        let Forward { kind, text, timeout, number, query, body } = forward;
        let origin = Origin { node: from, number };
        let call = Call { kind, query, text, body, point: PointOfNoReturn::default() };
        let options = match Options::new(&Params::parse(&call.query)) {
            Ok(options) => options,
            Err(why) => return Reply::bad_request(why.to_string()).into(),
        };
        let deadline = Instant::now() + timeout;
        let request = match admit(&call, &options, deadline).await {
            Ok(request) => Arc::new(request),
            Err(error) => return Reply::from(error).into(),
        };
        let context =
            RequestContext { node, call: Some(&call), options: &options, request: &request, deadline };
        let outcome = match self.write_locally(context, origin).await {
            Attempt::Final(outcome) => outcome,
            Attempt::NotLeader(why) => return ForwardResponse::NotLeader(why),
            Attempt::Unknown(why) => return ForwardResponse::Unknown(why),
        };
        outcome.into_reply(&options).into()
    }

    async fn serve_write(&self, context: RequestContext<'_>) -> Served {
        let (outcome, by) = self.write(context).await;
        Served { reply: outcome.into_reply(context.options), by }
    }

    /// Runs a write on the leader, with retries. Also returns the leader's HTTP address if the leader is another node.
    pub(super) async fn write(&self, context: RequestContext<'_>) -> (WriteOutcome, Option<String>) {
        let RequestContext { node, options, request, deadline, .. } = context;
        let point = context.point();
        let mut tries = 0;
        let mut why = String::from(NO_LEADER);
        loop {
            let search = consent::LogSearch {
                database: node.registry().id_of(&options.database),
                since: node.dispatched_index(),
            };
            let mut by = None;
            let attempt = if node.leadership().leading().is_ok() {
                let waiting = self.settings.pending.register(node.id(), point.clone());
                let origin = Origin { node: node.id(), number: waiting.number };
                Some((self.write_locally(context, origin).await, waiting))
            } else {
                match leader::remote(node) {
                    Some((_, peer)) if options.redirect => {
                        return (WriteOutcome::Other(Reply::Redirect(peer.http_addr)), None);
                    }
                    Some((id, peer)) => {
                        let waiting = self.settings.pending.register(id, point.clone());
                        by = Some(peer.http_addr);
                        Some((self.forward(context, id, waiting.number).await, waiting))
                    }
                    None if leader::is_election_overdue(node) => {
                        return (WriteOutcome::Other(Reply::unavailable(NO_LEADER)), None);
                    }
                    None => None,
                }
            };
            why = match attempt {
                None => why,
                Some((Attempt::Final(outcome), _)) => return (outcome, by),
                Some((Attempt::NotLeader(reason), _)) => reason,
                // The response lacks the outcome, so look it up in the log.
                Some((Attempt::Unknown(reason), waiting)) => {
                    let message = match consent::resolve_outcome(
                        node,
                        search,
                        request,
                        waiting.revoke(),
                        deadline,
                    )
                    .await
                    {
                        RequestOutcome::Committed(index, Some(results)) => {
                            return (WriteOutcome::Executed(results.with_index(index)), None);
                        }
                        RequestOutcome::Committed(index, None) => Some(format!(
                            "it is committed at index {index}, but its results are lost: {reason}; do not retry"
                        )),
                        RequestOutcome::Partial(index) => Some(format!(
                            "it is committed up to index {index}, but later statements may not be: {reason}; \
                             check before you retry"
                        )),
                        RequestOutcome::Unknown(doubt) => {
                            Some(WriteError::Unknown(format!("{reason}; {doubt}")).to_string())
                        }
                        RequestOutcome::NotCommitted => None,
                    };
                    if let Some(message) = message {
                        return (WriteOutcome::InDoubt(message), None);
                    }
                    debug!("retrying a request that had no effect: {reason}");
                    reason
                }
            };
            tries += 1;
            if Instant::now() + RETRY_DELAY >= deadline || options.retries.is_some_and(|max| tries > max) {
                return (WriteOutcome::Other(Reply::unavailable(why)), None);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Forwards a request to the leader.
    async fn forward(&self, context: RequestContext<'_>, to: NodeId, number: u64) -> Attempt {
        let RequestContext { node, call, options, request, deadline } = context;
        let timeout = deadline.saturating_duration_since(Instant::now());
        let Call { kind, query, text, body, .. } =
            call.cloned().unwrap_or_else(|| Call::from_queued(options, request));
        let message = Forward { kind, text, timeout, number, query, body }.encode().into();
        let status = node.raft().watch();
        let term = status.borrow().term;
        let unknown = |why: &str| Attempt::Unknown(format!("leader (node {to}): {why}"));
        let unreachable = |why: &str| Attempt::NotLeader(format!("leader not contactable: {why}"));
        let response = tokio::select! {
            biased;
            response = node.raft().request(to, message, timeout + OUTCOME_GRACE_PERIOD) => response,
            // Stop waiting for a replaced leader, which may never respond: the log has the outcome.
            Ok(()) = replaced(status, term, to) => return unknown("the leader has changed"),
        };
        match response {
            Ok(bytes) => match ForwardResponse::decode(&bytes) {
                Some(ForwardResponse::NotLeader(why)) => unreachable(&why),
                Some(ForwardResponse::Unknown(why)) => unknown(&why),
                Some(ForwardResponse::Response { status: 200, body, .. }) => {
                    Attempt::Final(WriteOutcome::Executed(WriteResults::Remote(body)))
                }
                Some(ForwardResponse::Response { status, retry, body }) => {
                    Reply::Failed { status, message: String::from_utf8_lossy(&body).into_owned(), retry }
                        .into()
                }
                None => unknown("malformed response"),
            },
            Err(RequestError::TooLarge { limit, .. }) => {
                let limit = limit >> 20;
                let why = format!("the request exceeds {limit} MiB, the limit for messages between nodes");
                Reply::Failed { status: 413, message: why, retry: false }.into()
            }
            Err(error @ RequestError::Unreachable(_)) => unreachable(&error.to_string()),
            Err(error) => unknown(&error.to_string()),
        }
    }

    /// Runs a request on this node, which is expected to be the leader.
    async fn write_locally(&self, context: RequestContext<'_>, origin: Origin) -> Attempt {
        let RequestContext { node, options, deadline, .. } = context;
        let request = context.request.clone();
        if let Err(refusal) = node.leadership().leading() {
            return Attempt::NotLeader(refusal.message);
        }
        let database = match open(node, &options.database, deadline).await {
            Ok(database) => database,
            Err(reply) => return reply.into(),
        };
        let (reply, response) = oneshot::channel();
        let exclusive = request.statements.iter().any(|s| needs_own_connection(&s.sql));
        // In autocommit mode, a statement such as `DROP TABLE IF EXISTS` may succeed without a write transaction.
        if exclusive && let Err(why) = catch_up(context, &database).await {
            return Attempt::NotLeader(why);
        }
        let cancellation = Cancellation::default();
        let _cancel = cancellation.cancel_on_drop();
        let start = StartClaim::default();
        let job = Job {
            request,
            requests: options.merged,
            exclusive,
            deadline,
            origin: Some(origin),
            cancellation,
            start: start.clone(),
            reply,
        };
        let submitted = self.get_or_insert_entry(node, &database).writer.submit(job);
        let written = match submitted {
            Err(error) => Err(error),
            Ok(()) => await_results(response, deadline, &start).await,
        };
        // The writer can't report a stalled disk, as the stall blocks the writer itself.
        let stalled = || {
            Some(format!("the disk of node {} is stalled: {}", node.label(node.id()), node.disk_stalled()?))
        };
        let written = written.map_err(|error| match error {
            WriteError::TimedOut(why) => WriteError::TimedOut(stalled().unwrap_or(why)),
            WriteError::Unknown(why) => WriteError::Unknown(stalled().unwrap_or(why)),
            error => error,
        });
        let error = match written {
            Ok(results) => {
                return Attempt::Final(WriteOutcome::Executed(WriteResults::Local(results)));
            }
            Err(error) => error,
        };
        let message = error.to_string();
        match error {
            WriteError::NotLeader(why) => Attempt::NotLeader(why),
            WriteError::Unknown(why) => Attempt::Unknown(why),
            WriteError::Overloaded(_) => Reply::unavailable(message).into(),
            WriteError::TimedOut(_) => Reply::Failed { status: 408, message, retry: true }.into(),
            WriteError::Refused(_) => Attempt::Final(WriteOutcome::Refused(message)),
        }
    }

    async fn read(&self, context: RequestContext<'_>) -> Result<Reply, Writes> {
        let RequestContext { node, options, deadline, .. } = context;
        let readers = loop {
            let database = match open_to_read(node, &options.database, deadline).await {
                Ok(Some(database)) => database,
                Ok(None) => {
                    break Readers::new(Source::Empty, self.reader_pool.clone(), self.settings.foreign_keys);
                }
                Err(reply) => return Ok(reply),
            };
            let readers = self.get_or_insert_entry(node, &database).readers;
            if let Err(reply) = wait_until_fresh(context, &database).await {
                return Ok(reply);
            }
            if !database.is_dropped() {
                break readers;
            }
            // A database with the same name may have been created since.
            if Instant::now() >= deadline {
                return Ok(Reply::unavailable(format!("{} was dropped; try again", database.name)));
            }
            tokio::task::yield_now().await;
        };
        run_read(&readers, context).await
    }

    async fn read_historical(&self, context: RequestContext<'_>, point: PointInTime) -> Reply {
        const READ_ONLY: &str = "a historical state can't be changed; to write, leave out at= or --at";
        let RequestContext { node, request, options, .. } = context;
        if request.kind == Kind::Execute {
            return Reply::bad_request(READ_ONLY);
        }
        let get = |point| self.views.get(node, &options.database, point, options.timeout);
        let found = async {
            let other = match options.against {
                Some(point) => Some(get(point).await?),
                None => None,
            };
            Ok::<_, HistoryError>((get(point).await?, other))
        };
        let (view, other) = match found.await {
            Ok(found) => found,
            Err(error) if error.is_absent() => {
                return Reply::Failed { status: 404, message: error.to_string(), retry: false };
            }
            Err(error) => return Reply::unavailable(format!("the archive: {error}")),
        };
        run_read(&Readers::new(Source::Historical(view, other), self.reader_pool.clone(), false), context)
            .await
            .unwrap_or_else(|Writes| Reply::bad_request(READ_ONLY))
    }
}

async fn run_read(readers: &Arc<Readers>, context: RequestContext<'_>) -> Result<Reply, Writes> {
    Ok(match readers.read(context.request.clone(), context.deadline).await {
        Ok(Results::Complete(all)) => Reply::Results(all),
        Ok(Results::Stream(first, rest)) => Reply::Stream(first, rest),
        Err(ReadError::Writes) => return Err(Writes),
        Err(error @ ReadError::TimedOut) => {
            Reply::Failed { status: 408, message: error.to_string(), retry: true }
        }
        Err(error @ ReadError::Bug) => {
            Reply::Failed { status: 500, message: error.to_string(), retry: false }
        }
        Err(error) => Reply::unavailable(error.to_string()),
    })
}

/// Waits for the writer's response. A request that hasn't begun by the deadline is cancelled.
async fn await_results(
    mut response: oneshot::Receiver<Result<LocalResults, WriteError>>,
    deadline: Instant,
    start: &StartClaim,
) -> Result<LocalResults, WriteError> {
    let message = match tokio::time::timeout_at(deadline.into(), &mut response).await {
        Err(_) if start.claim() => {
            return Err(WriteError::TimedOut(start.wait_reason()));
        }
        Err(_) => tokio::time::timeout_at((deadline + OUTCOME_GRACE_PERIOD).into(), response).await,
        message => message,
    };
    match message {
        Ok(Ok(written)) => written,
        Ok(Err(_)) => Err(WriteError::Unknown("internal error in the writer".into())),
        Err(_) => Err(WriteError::Unknown("the writer did not respond in time".into())),
    }
}

/// A request that was tried as a read turns out to write.
struct Writes;

impl From<Reply> for ForwardResponse {
    fn from(reply: Reply) -> ForwardResponse {
        let (status, retry, body) = match reply {
            Reply::Results(body) => (200, false, body),
            Reply::Failed { status, message, retry } => (status, retry, message.into()),
            // Writes are never streamed, and forwarded ones never redirected.
            Reply::Stream(..) | Reply::Redirect(_) => {
                (500, false, "internal error: unexpected response to a write".into())
            }
        };
        ForwardResponse::Response { status, retry, body }
    }
}

/// Parses a request, if the memory budget has room for it.
async fn admit(call: &Call, options: &Options, deadline: Instant) -> Result<Request, InvalidCall> {
    let length = call.body.len();
    // A string is copied up to three times, and each statement has an overhead, however short it is.
    let peak = 3 * length + 32 * length.min(MAX_INLINE_BODY);
    let mut memory = Reservation::default();
    memory.resize(peak).map_err(|Exhausted| InvalidCall::Memory(length + peak))?;
    let parse = move |call: &Call, options: &Options| -> Result<Request, InvalidCall> {
        let request = parse_request(call, options)?;
        // A forwarded request also has a copy of its body, on either node.
        let size = request.size() + length;
        memory.resize(size).map_err(|Exhausted| InvalidCall::Memory(size))?;
        Ok(Request { _memory: memory, ..request })
    };
    if length <= MAX_INLINE_BODY {
        return parse(call, options);
    }
    let (call, options) = (call.clone(), options.clone());
    let parsing = tokio::task::spawn_blocking(move || parse(&call, &options));
    let parsed = tokio::time::timeout_at(deadline.into(), parsing).await;
    parsed.map_err(|_| InvalidCall::TimedOut)?.map_err(|error| ParseError::Invalid(error.to_string()))?
}

fn parse_request(call: &Call, options: &Options) -> Result<Request, ParseError> {
    let mut statements =
        if call.text { parse_text(&call.body, options.split) } else { parse_json(&call.body) }?;
    let Options { transaction, output, db_timeout, .. } = *options;
    if !output.exact {
        statements.iter_mut().for_each(|statement| statement.params.convert_blob_literals());
    }
    Ok(Request { statements, transaction, output, db_timeout, ..Request::empty(call.kind) })
}

/// Whether the first keyword shows that a statement writes. Other statements may write too, which only SQLite
/// can determine.
fn certainly_writes(sql: &str) -> bool {
    const WORDS: [&str; 7] = ["insert", "update", "delete", "replace", "create", "drop", "alter"];
    let sql = sql.trim_start();
    WORDS.iter().any(|word| sql.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word)))
}

/// Encodes statements as a JSON body for another node.
fn encode_statements(statements: &[Statement]) -> Bytes {
    let mut json = super::json::Json::new(false);
    json.begin_array();
    for statement in statements {
        json.begin_array();
        json.string(&statement.sql);
        for Param { name, value } in statement.params.iter() {
            match name {
                None => json.value(value, true),
                Some(name) => {
                    json.begin_object();
                    json.key(name);
                    json.value(value, true);
                    json.end_object();
                }
            }
        }
        json.end_array();
    }
    json.end_array();
    json.out.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_round_trip() {
        let body = br#"["A",["B",1,1.5,null,"x",[0,255]],["C",{"n":true}]]"#;
        let statements = parse_json(body).unwrap();
        assert_eq!(parse_json(&encode_statements(&statements)).unwrap(), statements);
    }

    #[test]
    fn a_queued_write_keeps_its_options_when_forwarded() {
        for transaction in [false, true] {
            let queued = Request {
                statements: parse_json(br#"[["A","x'00'"]]"#).unwrap(),
                transaction,
                db_timeout: Some(Duration::from_secs(30)),
                ..Request::empty(Kind::Execute)
            };
            let call = Call::from_queued(
                &Options { database: "app".into(), merged: 3, ..Options::default() },
                &queued,
            );
            let options = Options::new(&Params::parse(&call.query)).unwrap();
            let received = parse_request(&call, &options).unwrap();
            assert_eq!(
                (options.database.as_str(), options.merged, received.transaction),
                ("app", 3, transaction)
            );
            assert_eq!((received.statements, received.db_timeout), (queued.statements, queued.db_timeout));
        }
    }

    #[test]
    fn obvious_writes_are_recognized() {
        assert!(certainly_writes(" insert INTO t VALUES(1)") && certainly_writes("CREATE TABLE t(x)"));
        assert!(!certainly_writes("SELECT 1") && !certainly_writes("WITH a AS (SELECT 1) SELECT 1"));
        assert!(!certainly_writes("é") && !certainly_writes(""));
    }
}
