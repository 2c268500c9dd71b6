//! Runs reads, on a few connections for each database, and on threads of their own. Results are sent while
//! they are read, through a short queue, so that memory doesn't grow with their size.
//!
//! A request that was fast last time (`FastReads`) runs inline on the thread that received it, for up to
//! `INLINE_TIMEOUT`. If it takes longer, it restarts on the reader pool, so that slow reads don't delay
//! others.
//!
//! A request's timeout covers only SQLite's work. Time spent waiting for the client doesn't count, and
//! doesn't block other reads (`SLOW_CLIENT_THRESHOLD`). If a client reads nothing for `CLIENT_STALL_TIMEOUT`,
//! its connection is closed, which signals that the results are incomplete.

use super::connect::{ConnectError, is_reusable, open_reader, shrink_caches};
use super::fast_reads::FastReads;
use super::guard::{self, Guard, SqlOrigin};
use super::json::Json;
use super::nesting::Nesting;
use super::reader_pool::ReaderPool;
use super::request::{Kind, Request};
use super::run::{self, BoundedSink, Sink, SinkError, StatementRunner};
use super::slow_client::{CLIENT_STALL_TIMEOUT, wait_for_client};
use bytes::Bytes;
use quire_node_archive::history::view::HistoricalView;
use quire_node_engine::db::database::Database;
use quire_node_engine::db::memory;
use quire_node_util::extensions;
use quire_node_util::lock::lock;
use rusqlite::limits::Limit;
use rusqlite::{Connection, OpenFlags};
use std::cell::RefCell;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

/// The maximum number of concurrent reads per database.
const MAX_READERS: usize = 16;
/// The maximum number of additional reads that are blocked on slow clients.
const MAX_SLOW_READERS: usize = 64;
/// A read that has waited for its client for this long releases its permit, so that another read can start.
const SLOW_CLIENT_THRESHOLD: Duration = Duration::from_millis(100);
/// The maximum number of requests that wait for a connection.
const MAX_WAITING: usize = 4096;
/// An unused connection is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Results go out in chunks of about this size.
const CHUNK_BYTES: usize = 64 << 10;
/// Chunks buffered between the thread and the client.
const MAX_BUFFERED_CHUNKS: usize = 4;
/// How long a read may block the thread that receives requests.
const INLINE_TIMEOUT: Duration = Duration::from_millis(1);

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("too many requests wait for this database")]
    Overloaded,
    #[error("timeout: all connections of this database are busy")]
    TimedOut,
    #[error(transparent)]
    Open(#[from] ConnectError),
    #[error("can't start a thread for a read: {0}")]
    Thread(#[from] std::io::Error),
    /// A statement would write. Returned only for [`super::request::Kind::Request`].
    #[error("a statement writes")]
    Writes,
    #[error("internal error; see the node's log")]
    Bug,
}

struct PooledConnection {
    connection: Connection,
    guard: Guard,
    /// The transactions and savepoints that the client's SQL has opened.
    nesting: RefCell<Nesting>,
    used: Instant,
    /// The value of `Source::index` when the connection was last found to be reusable.
    checked_index: u64,
}

/// The data that a read runs against.
pub(super) enum Source {
    Database(Arc<Database>),
    /// A historical state, and optionally a second state to compare it with.
    Historical(Arc<HistoricalView>, Option<Arc<HistoricalView>>),
    /// Stands in for `main` until its first write.
    Empty,
}

impl Source {
    /// The index of the last processed entry, or 0 for a source that never changes.
    fn index(&self) -> u64 {
        match self {
            Source::Database(database) => database.processed_index(),
            Source::Historical(..) | Source::Empty => 0,
        }
    }
}

pub(crate) struct Readers {
    source: Source,
    reader_pool: Arc<ReaderPool>,
    foreign_keys: bool,
    permits: Arc<Semaphore>,
    slow: Arc<Semaphore>,
    waiting: Semaphore,
    idle: Mutex<Vec<PooledConnection>>,
    fast_reads: FastReads,
}

/// The client stalled for too long, and has only a part of the results.
#[derive(Debug, thiserror::Error)]
#[error("{}", SinkError::Stalled)]
pub(crate) struct Truncated;

#[derive(Debug)]
pub(crate) enum Results {
    /// The entire JSON response.
    Complete(Bytes),
    /// The first chunk of the response, and a stream of the remaining chunks.
    Stream(Bytes, ChunkStream),
}

/// The first chunk, and the channel for the rest if there is more.
type FirstChunk = (Bytes, Option<mpsc::Receiver<Bytes>>);

/// The chunks of a document after the first, in order. Dropping it ends the read.
#[derive(Debug)]
pub(crate) struct ChunkStream {
    chunks: mpsc::Receiver<Bytes>,
    /// The last chunk has been sent.
    is_complete: Arc<AtomicBool>,
    _cancel: CancelGuard,
}

impl ChunkStream {
    /// The next chunk. An error is always last.
    pub(crate) async fn next(&mut self) -> Option<Result<Bytes, Truncated>> {
        match self.chunks.recv().await {
            Some(chunk) => Some(Ok(chunk)),
            None if self.is_complete.swap(true, Relaxed) => None,
            None => Some(Err(Truncated)),
        }
    }
}

/// The state of a read that the client and the reading thread share.
#[derive(Debug, Default)]
struct ReadState {
    /// Whether the client is gone.
    is_cancelled: bool,
    /// Interrupts the running statement.
    stop: Option<Arc<AtomicBool>>,
}

type Shared = Arc<Mutex<ReadState>>;

/// Arranges for `stop` to be set when the client disconnects. Returns false if the client has already
/// disconnected, in which case the read must not start.
fn attach_stop(shared: &Shared, stop: &Arc<AtomicBool>) -> bool {
    let mut state = lock(shared);
    stop.store(false, Relaxed);
    state.stop = Some(stop.clone());
    !state.is_cancelled
}

/// Cancels the read when dropped.
#[derive(Debug)]
struct CancelGuard(Shared);

impl Drop for CancelGuard {
    fn drop(&mut self) {
        let mut state = lock(&self.0);
        state.is_cancelled = true;
        if let Some(stop) = &state.stop {
            stop.store(true, Relaxed);
        }
    }
}

/// Sends chunks to the client.
struct Stream {
    /// The channel for the first chunk; `None` once that chunk is sent.
    first: Option<oneshot::Sender<Result<FirstChunk, ReadError>>>,
    /// The channel for the other chunks.
    chunks: Option<mpsc::Sender<Bytes>>,
    is_complete: Arc<AtomicBool>,
    runtime: Handle,
    guard: Guard,
    /// The read permit, or the slow-reader permit that replaced it.
    permit: OwnedSemaphorePermit,
    slow: Arc<Semaphore>,
    /// The total time spent waiting for the client.
    waited: Duration,
}

impl Stream {
    fn is_disconnected(&self) -> bool {
        match (&self.first, &self.chunks) {
            (Some(first), _) => first.is_closed(),
            (None, chunks) => chunks.as_ref().is_none_or(mpsc::Sender::is_closed),
        }
    }

    /// Sends the last chunk.
    fn end(mut self, json: &mut Json) {
        match self.first.take() {
            // If the client is gone, the result is dropped.
            Some(first) => drop(first.send(Ok((std::mem::take(&mut json.out).into(), None)))),
            None => {
                let is_sent = self.send(json).is_ok();
                self.is_complete.store(is_sent, Relaxed);
            }
        }
    }

    fn send(&mut self, json: &mut Json) -> Result<(), SinkError> {
        let all = std::mem::take(&mut json.out);
        if all.len() <= 4 * CHUNK_BYTES {
            return self.send_chunk(all.into());
        }
        // Copy the chunks, so that none of them keeps the entire buffer.
        all.chunks(CHUNK_BYTES).try_for_each(|chunk| self.send_chunk(Bytes::copy_from_slice(chunk)))
    }

    fn send_chunk(&mut self, chunk: Bytes) -> Result<(), SinkError> {
        let gone = || Err(SinkError::Disconnected);
        if let Some(first) = self.first.take() {
            let (chunks, received) = mpsc::channel(MAX_BUFFERED_CHUNKS);
            self.chunks = Some(chunks);
            return first.send(Ok((chunk, Some(received)))).or_else(|_| gone());
        }
        let Some(chunks) = &self.chunks else { return gone() };
        let chunk = match chunks.try_send(chunk) {
            Ok(()) => return Ok(()),
            Err(TrySendError::Full(chunk)) => chunk,
            Err(TrySendError::Closed(_)) => return gone(),
        };
        let (slow, permit, waited) = (&self.slow, &mut self.permit, &mut self.waited);
        let sending = async move {
            let mut sending = pin!(chunks.send(chunk));
            if let Ok(sent) = tokio::time::timeout(SLOW_CLIENT_THRESHOLD, &mut sending).await {
                return sent;
            }
            if let Ok(other) = slow.clone().try_acquire_owned() {
                *permit = other;
            }
            sending.await
        };
        match self.runtime.block_on(wait_for_client(
            sending,
            waited,
            CLIENT_STALL_TIMEOUT,
            memory::is_large(),
        )) {
            Some(Ok(())) => Ok(()),
            Some(Err(_)) => gone(),
            None => {
                // Send nothing more, as a part of the results is missing.
                self.chunks = None;
                Err(SinkError::Stalled)
            }
        }
    }
}

impl Sink for Stream {
    fn written(&mut self, json: &mut Json) -> Result<(), SinkError> {
        if json.out.len() < CHUNK_BYTES {
            return Ok(());
        }
        let before = self.waited;
        let sent = self.send(json);
        self.guard.extend_deadline(self.waited - before);
        sent
    }
}

impl Readers {
    /// Connections are opened on demand.
    pub(super) fn new(source: Source, reader_pool: Arc<ReaderPool>, foreign_keys: bool) -> Arc<Readers> {
        Arc::new(Readers {
            source,
            reader_pool,
            foreign_keys,
            permits: Arc::new(Semaphore::new(MAX_READERS)),
            slow: Arc::new(Semaphore::new(MAX_SLOW_READERS)),
            waiting: Semaphore::new(MAX_WAITING),
            idle: Mutex::default(),
            fast_reads: FastReads::default(),
        })
    }

    /// Closes connections that have not been used for a while.
    pub(crate) fn close_idle(&self) {
        let old: Vec<_> =
            lock(&self.idle).extract_if(.., |pooled| pooled.used.elapsed() > IDLE_TIMEOUT).collect();
        drop(old);
    }

    /// An idle connection that can read the current database.
    fn idle_connection(&self) -> Option<PooledConnection> {
        let checked_index = self.source.index();
        let pooled = lock(&self.idle)
            .pop()
            .filter(|pooled| pooled.checked_index == checked_index || is_reusable(&pooled.connection))?;
        Some(PooledConnection { checked_index, ..pooled })
    }

    fn connection(&self) -> Result<PooledConnection, ConnectError> {
        if let Some(pooled) = self.idle_connection() {
            return Ok(pooled);
        }
        let checked_index = self.source.index();
        let mut connection = match &self.source {
            Source::Database(database) => open_reader(database)?,
            Source::Historical(view, None) => view.connect()?,
            Source::Historical(view, Some(other)) => view.connect_with(other)?,
            Source::Empty => Connection::open_in_memory_with_flags(OpenFlags::SQLITE_OPEN_READ_ONLY)?,
        };
        extensions::load(&connection)?;
        let guard = Guard::install(&mut connection, self.foreign_keys)?;
        connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0)?;
        Ok(PooledConnection {
            connection,
            guard,
            nesting: RefCell::default(),
            used: Instant::now(),
            checked_index,
        })
    }

    /// Runs a request on this thread, if it was fast last time. `None` if it has to run on the pool.
    fn read_inline(&self, request: &Request, deadline: Instant) -> Option<Bytes> {
        // A historical read may block on the archive.
        let is_eligible = matches!(self.source, Source::Database(_)) && request.kind == Kind::Query;
        if !is_eligible || request.transaction || !self.fast_reads.contains(request) {
            return None;
        }
        let _permit = self.permits.try_acquire().ok()?;
        let pooled = self.idle_connection()?;
        pooled.guard.interrupt_flag().store(false, Relaxed);
        let began = Instant::now();
        // An inline read must not wait for a writer.
        pooled.connection.busy_timeout(Duration::ZERO).ok()?;
        let mut json = run::begin(&request.output);
        let runner = StatementRunner::of(&pooled, request);
        let succeeded = request.statements.iter().all(|statement| {
            pooled.guard.enter(SqlOrigin::Shared, Some(deadline.min(began + INLINE_TIMEOUT)));
            let ran = runner.run_statement(statement, &mut json, &mut BoundedSink(CHUNK_BYTES));
            pooled.guard.leave();
            ran.is_ok()
        });
        self.fast_reads.record(request, began.elapsed());
        pooled.connection.busy_timeout(guard::BUSY_TIMEOUT).ok()?;
        if pooled.connection.is_autocommit() {
            shrink_caches(&pooled.connection);
            lock(&self.idle).push(PooledConnection { used: began, ..pooled });
        }
        run::end(&mut json, &request.output, None, began, None);
        succeeded.then(|| json.out.into())
    }

    /// Runs a request that only reads, until `deadline`.
    pub(crate) async fn read(
        self: &Arc<Self>,
        request: Arc<Request>,
        deadline: Instant,
    ) -> Result<Results, ReadError> {
        if let Some(all) = self.read_inline(&request, deadline) {
            return Ok(Results::Complete(all));
        }
        let _waiting = self.waiting.try_acquire().map_err(|_| ReadError::Overloaded)?;
        let permit = tokio::time::timeout_at(deadline.into(), self.permits.clone().acquire_owned()).await;
        let permit = permit.map_err(|_| ReadError::TimedOut)?.map_err(|_| ReadError::TimedOut)?;
        let (readers, runtime) = (self.clone(), Handle::current());
        let shared = Shared::default();
        let cancel = CancelGuard(shared.clone());
        let (first, first_chunk) = oneshot::channel();
        let is_complete = Arc::new(AtomicBool::new(false));
        let sent = is_complete.clone();
        self.reader_pool.submit(move || {
            // The client may have disconnected while the request waited for this thread.
            if lock(&shared).is_cancelled {
                return;
            }
            let pooled = match readers.connection() {
                Ok(pooled) => pooled,
                Err(error) => {
                    let _ = first.send(Err(error.into()));
                    return;
                }
            };
            let mut last = None;
            if attach_stop(&shared, pooled.guard.interrupt_flag()) {
                if request.kind == Kind::Request && is_write(&pooled, &request, &readers.source, deadline) {
                    let _ = first.send(Err(ReadError::Writes));
                } else {
                    let (guard, slow) = (pooled.guard.clone(), readers.slow.clone());
                    let (first, waited) = (Some(first), Duration::ZERO);
                    let mut stream = Stream {
                        first,
                        chunks: None,
                        is_complete: sent,
                        runtime,
                        guard,
                        permit,
                        slow,
                        waited,
                    };
                    let began = Instant::now();
                    let json = serve(&pooled, &request, &mut stream, deadline);
                    readers.fast_reads.record(&request, began.elapsed());
                    last = Some((stream, json));
                }
            }
            lock(&shared).stop = None;
            if pooled.connection.is_autocommit() {
                shrink_caches(&pooled.connection);
                lock(&readers.idle).push(PooledConnection { used: Instant::now(), ..pooled });
            }
            // Send the last chunk only now, so that the client's next request finds the connection in the idle pool and
            // this read's duration recorded.
            if let Some((stream, mut json)) = last {
                stream.end(&mut json);
            }
        })?;
        Ok(match first_chunk.await.map_err(|_| ReadError::Bug)?? {
            (all, None) => Results::Complete(all),
            (first, Some(chunks)) => {
                Results::Stream(first, ChunkStream { chunks, is_complete, _cancel: cancel })
            }
        })
    }
}

impl<'a> StatementRunner<'a> {
    fn of(pooled: &'a PooledConnection, request: &Request) -> StatementRunner<'a> {
        let PooledConnection { connection, guard, nesting, .. } = pooled;
        nesting.take();
        StatementRunner { connection, guard, nesting, kind: request.kind, output: request.output }
    }
}

/// Whether any statement of a request may write. A statement that fails to compile counts as a write, as it
/// may depend on an earlier write in the request.
fn is_write(pooled: &PooledConnection, request: &Request, source: &Source, deadline: Instant) -> bool {
    pooled.guard.enter(SqlOrigin::Shared, Some(deadline));
    let _scope = pooled.guard.scope();
    let writes = request.statements.iter().any(|s| match pooled.connection.prepare_cached(&s.sql) {
        Ok(prepared) => {
            let writes = !prepared.readonly();
            run::uncache_if_large(prepared, &s.sql);
            writes
        }
        Err(rusqlite::Error::Empty) => false,
        // As a write, the request would make the leader create a missing database, only to report the same error. For a
        // historical state, the refusal of a write would hide the error.
        Err(rusqlite::Error::SqlInputError { error, .. } | rusqlite::Error::SqliteFailure(error, _))
            if matches!(source, Source::Empty | Source::Historical(..))
                && error.code == rusqlite::ErrorCode::Unknown =>
        {
            false
        }
        Err(_) => true,
    });
    pooled.guard.leave();
    writes
}

/// Runs the statements and sends the results, except for the last chunk, which it returns.
fn serve(pooled: &PooledConnection, request: &Request, stream: &mut Stream, deadline: Instant) -> Json {
    let began = Instant::now();
    let limit = request.db_timeout.map_or(deadline, |timeout| deadline.min(began + timeout));
    let runner = StatementRunner::of(pooled, request);
    let mut json = run::begin(&request.output);
    let mut error = None;
    pooled.guard.leave();
    if request.transaction
        && let Err(why) = pooled.connection.execute_batch("BEGIN")
    {
        error = Some(why.to_string());
    }
    if error.is_none() {
        for statement in &request.statements {
            pooled.guard.enter(SqlOrigin::Shared, Some(limit + stream.waited));
            let ran = runner.run_statement(statement, &mut json, stream);
            pooled.guard.leave();
            if (ran.is_err() && request.transaction)
                || stream.written(&mut json).is_err()
                || stream.is_disconnected()
            {
                break;
            }
        }
    }
    if request.transaction {
        pooled.guard.interrupt_flag().store(false, Relaxed);
        let _ = pooled.connection.execute_batch("ROLLBACK");
    }
    run::end(&mut json, &request.output, error.as_deref(), began, None);
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A read that was fast last time runs inline, and restarts on the pool if it is slow now.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_fast_read_that_turns_slow_still_completes() {
        use quire_node_core::command::DbId;
        use quire_node_engine::db::context::Context;
        use quire_node_engine::db::registry::{OpenLimits, Registry};
        quire_node_engine::db::sql::register().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let keep = OpenLimits { max_open: 4, idle_timeout: Duration::from_secs(60) };
        let registry = Arc::new(Registry::new(dir.path(), Arc::new(Context::alone()), keep).unwrap());
        let position = quire_raft::LogPosition { term: 1, leader: 1, index: 1 };
        assert!(registry.create(position, "app", quire_vfs::format::PageSize::DEFAULT));
        let database = registry.open(DbId(1)).await.unwrap().unwrap();
        let readers =
            Readers::new(Source::Database(database), Arc::new(ReaderPool::new(Handle::current())), false);
        let read = async |last: u32| {
            let sql = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < ?) SELECT max(n) AS n FROM c";
            let statements = crate::sql::request::parse_json(format!("[[\"{sql}\", {last}]]").as_bytes());
            let (kind, statements) = (Kind::Query, statements.unwrap());
            let request = Request { statements, ..Request::empty(kind) };
            let is_inline = readers.fast_reads.contains(&request);
            let deadline = Instant::now() + Duration::from_secs(60);
            match readers.read(Arc::new(request), deadline).await.unwrap() {
                Results::Complete(all) => (is_inline, String::from_utf8(all.to_vec()).unwrap()),
                Results::Stream(..) => panic!("a stream for one row"),
            }
        };
        let expected =
            |n| format!(r#"{{"results":[{{"columns":["n"],"types":["integer"],"values":[[{n}]]}}]}}"#);
        // On a busy machine, the first reads may not count as fast.
        while !read(1).await.0 {}
        let slow = 3_000_000;
        let mut found = read(slow).await;
        while !found.0 {
            read(1).await;
            found = read(slow).await;
        }
        assert_eq!(found.1, expected(slow));
        assert_eq!(read(1).await, (false, expected(1)), "the next one takes a thread of its own");
    }

    #[test]
    fn a_client_that_leaves_before_its_read_begins_ends_it() {
        let (shared, stop) = (Shared::default(), Arc::new(AtomicBool::new(false)));
        drop(CancelGuard(shared.clone()));
        assert!(!attach_stop(&shared, &stop));
    }

    /// A slow client must be able to tell a part of its rows from the complete result.
    #[tokio::test]
    async fn truncated_results_end_with_an_error() {
        for is_complete in [true, false] {
            let (chunks, received) = mpsc::channel(MAX_BUFFERED_CHUNKS);
            let flag = Arc::new(AtomicBool::new(is_complete));
            let mut reading =
                ChunkStream { chunks: received, is_complete: flag, _cancel: CancelGuard(Shared::default()) };
            chunks.send(Bytes::from_static(b"{")).await.unwrap();
            drop(chunks);
            assert_eq!(reading.next().await.unwrap().unwrap(), "{");
            assert_eq!(reading.next().await.is_none(), is_complete);
            assert!(reading.next().await.is_none());
        }
    }

    #[test]
    fn a_client_that_leaves_stops_its_read_and_no_other() {
        // The connection's flag may still be set from the previous client's read.
        let (shared, stop) = (Shared::default(), Arc::new(AtomicBool::new(true)));
        let cancel = CancelGuard(shared.clone());
        assert!(attach_stop(&shared, &stop) && !stop.load(Relaxed));
        drop(cancel);
        assert!(stop.load(Relaxed));
        let (shared, stop) = (Shared::default(), Arc::new(AtomicBool::new(false)));
        let cancel = CancelGuard(shared.clone());
        assert!(attach_stop(&shared, &stop));
        lock(&shared).stop = None;
        drop(cancel);
        assert!(!stop.load(Relaxed), "the connection is another's by now");
    }
}
