//! Runs reads, on a few connections for each database, and on threads of their own. Results are sent while
//! they are read, through a short queue, so that memory doesn't grow with their size.
//!
//! A request that was quick the last time (`Quick`) runs on the thread that received it, within `AT_ONCE`. If
//! it takes longer, it starts again on another thread, so that slow reads don't delay others.
//!
//! A request's time limit is only for SQLite. The client's time to receive the results doesn't count, and
//! doesn't block others (`SLOW`). If a client takes nothing for `PATIENCE`, its connection is closed, which
//! shows that the results are incomplete.

use super::crew::Crew;
use super::gates::{ConnectError, is_current, open_reader};
use super::guard::{self, Guard, SqlOrigin};
use super::json::Json;
use super::nesting::Nesting;
use super::quick::Quick;
use super::request::{Kind, Request};
use super::run::{self, Bounded, Runner, Sink};
use crate::archive::past::Past;
use crate::core::lock::lock;
use crate::db::database::Database;
use crate::db::memory;
use bytes::Bytes;
use rusqlite::Connection;
use rusqlite::limits::Limit;
use std::cell::RefCell;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

/// Connections of one database that read at the same time.
const READERS: usize = 16;
/// Further connections that wait for their clients.
const SLOW_READERS: usize = 64;
/// A read that has waited for its client for this long makes room for another one.
const SLOW: Duration = Duration::from_millis(100);
/// How long a client may pause.
const PATIENCE: Duration = Duration::from_secs(30);
/// Requests that may wait for one of them.
const MAX_WAITING: usize = 4096;
/// An unused connection is closed after this time.
const IDLE: Duration = Duration::from_secs(30);
/// Results go out in pieces of about this size.
const CHUNK: usize = 64 << 10;
/// Pieces under way.
const CHUNKS: usize = 4;
/// How long a read may block the thread that receives requests.
const AT_ONCE: Duration = Duration::from_millis(1);

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("too many requests wait for this database")]
    Overloaded,
    #[error("timeout: all connections of this database are busy")]
    TimedOut,
    #[error(transparent)]
    Open(#[from] ConnectError),
    #[error("no thread for a read: {0}")]
    Thread(#[from] std::io::Error),
    /// A statement would write; for [`super::request::Kind::Request`] alone.
    #[error("a statement writes")]
    Writes,
    #[error("the request failed by a bug; see the node's log")]
    Bug,
}

struct Ready {
    connection: Connection,
    guard: Guard,
    /// The transactions of the client's SQL.
    nesting: RefCell<Nesting>,
    used: Instant,
    /// The last entry of the source when the connection was last checked.
    seen: u64,
}

/// What is read.
pub(super) enum Source {
    Database(Arc<Database>),
    /// A past state, and another one to compare with.
    Past(Arc<Past>, Option<Arc<Past>>),
}

impl Source {
    /// Its last entry; past states don't change.
    fn index(&self) -> u64 {
        match self {
            Source::Database(database) => database.processed_index(),
            Source::Past(..) => 0,
        }
    }
}

pub struct Readers {
    source: Source,
    crew: Arc<Crew>,
    foreign_keys: bool,
    places: Arc<Semaphore>,
    slow: Arc<Semaphore>,
    waiting: Semaphore,
    idle: Mutex<Vec<Ready>>,
    quick: Quick,
}

/// The client took nothing for too long; it has only a part of the results.
#[derive(Debug, thiserror::Error)]
#[error("the results were cut off, as the client took nothing for {} s", PATIENCE.as_secs())]
pub struct CutOff;

#[derive(Debug)]
pub enum Results {
    /// The document.
    Whole(Bytes),
    /// Its first piece, and the others.
    Stream(Bytes, Reading),
}

/// What the thread sends first: a piece, and where the others come from, if there are more.
type Begun = (Bytes, Option<mpsc::Receiver<Bytes>>);

/// The pieces of a document after the first, in order. Dropping it ends the read.
#[derive(Debug)]
pub struct Reading {
    chunks: mpsc::Receiver<Bytes>,
    /// The last piece has been sent.
    is_whole: Arc<AtomicBool>,
    _cancel: Cancel,
}

impl Reading {
    /// The next piece. An error is always last.
    pub async fn next(&mut self) -> Option<Result<Bytes, CutOff>> {
        match self.chunks.recv().await {
            Some(chunk) => Some(Ok(chunk)),
            None if self.is_whole.swap(true, Relaxed) => None,
            None => Some(Err(CutOff)),
        }
    }
}

/// A read, as the client and the thread that runs it see it.
#[derive(Debug, Default)]
struct Course {
    /// Whether the client is gone.
    is_over: bool,
    /// Stops what runs.
    stop: Option<Arc<AtomicBool>>,
}

type Shared = Arc<Mutex<Course>>;

/// Makes `stop` follow the client: it is set when the client is gone. False if the client is gone already, so
/// that nothing must run.
fn begin(shared: &Shared, stop: &Arc<AtomicBool>) -> bool {
    let mut course = lock(shared);
    stop.store(false, Relaxed);
    course.stop = Some(stop.clone());
    !course.is_over
}

/// Ends the read when this is dropped.
#[derive(Debug)]
struct Cancel(Shared);

impl Drop for Cancel {
    fn drop(&mut self) {
        let mut course = lock(&self.0);
        course.is_over = true;
        if let Some(stop) = &course.stop {
            stop.store(true, Relaxed);
        }
    }
}

/// Sends pieces to the client.
struct Stream {
    /// The receiver of the first piece, until that is sent.
    first: Option<oneshot::Sender<Result<Begun, ReadError>>>,
    /// The channel for the other pieces.
    chunks: Option<mpsc::Sender<Bytes>>,
    is_whole: Arc<AtomicBool>,
    runtime: Handle,
    guard: Guard,
    /// Its permit to read, or to wait for its client.
    place: OwnedSemaphorePermit,
    slow: Arc<Semaphore>,
    /// How long it has waited for the client.
    waited: Duration,
}

impl Stream {
    fn is_gone(&self) -> bool {
        match (&self.first, &self.chunks) {
            (Some(first), _) => first.is_closed(),
            (None, chunks) => chunks.as_ref().is_none_or(mpsc::Sender::is_closed),
        }
    }

    /// Sends the last piece.
    fn end(mut self, json: &mut Json) {
        match self.first.take() {
            // If the client is gone, the result is dropped.
            Some(first) => drop(first.send(Ok((std::mem::take(&mut json.out).into(), None)))),
            None => {
                let is_sent = self.send(json).is_ok();
                self.is_whole.store(is_sent, Relaxed);
            }
        }
    }

    fn send(&mut self, json: &mut Json) -> Result<(), String> {
        let chunk = Bytes::from(std::mem::take(&mut json.out));
        let gone = || Err("the client is gone".into());
        if let Some(first) = self.first.take() {
            let (chunks, received) = mpsc::channel(CHUNKS);
            self.chunks = Some(chunks);
            return first.send(Ok((chunk, Some(received)))).or_else(|_| gone());
        }
        let Some(chunks) = &self.chunks else { return gone() };
        let chunk = match chunks.try_send(chunk) {
            Ok(()) => return Ok(()),
            Err(TrySendError::Full(chunk)) => chunk,
            Err(TrySendError::Closed(_)) => return gone(),
        };
        let began = Instant::now();
        let (slow, place) = (&self.slow, &mut self.place);
        let sent = self.runtime.block_on(async move {
            let mut sending = pin!(chunks.send(chunk));
            if let Ok(sent) = tokio::time::timeout(SLOW, &mut sending).await {
                return Ok(sent);
            }
            if let Ok(other) = slow.clone().try_acquire_owned() {
                *place = other;
            }
            tokio::time::timeout(PATIENCE, sending).await
        });
        self.waited += began.elapsed();
        match sent {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => gone(),
            Err(_) => Err(CutOff.to_string()),
        }
    }
}

impl Sink for Stream {
    fn written(&mut self, json: &mut Json) -> Result<(), String> {
        if json.out.len() < CHUNK {
            return Ok(());
        }
        let before = self.waited;
        let sent = self.send(json);
        self.guard.extend(self.waited - before);
        sent
    }
}

impl Readers {
    /// Readers; nothing is opened yet.
    pub(super) fn new(source: Source, crew: Arc<Crew>, foreign_keys: bool) -> Arc<Readers> {
        Arc::new(Readers {
            source,
            crew,
            foreign_keys,
            places: Arc::new(Semaphore::new(READERS)),
            slow: Arc::new(Semaphore::new(SLOW_READERS)),
            waiting: Semaphore::new(MAX_WAITING),
            idle: Mutex::default(),
            quick: Quick::default(),
        })
    }

    /// Closes connections that have not been used for a while.
    pub fn tidy(&self) {
        let old: Vec<_> = lock(&self.idle).extract_if(.., |ready| ready.used.elapsed() > IDLE).collect();
        drop(old);
    }

    /// An older connection that can read the present database.
    fn idle_connection(&self) -> Option<Ready> {
        let seen = self.source.index();
        let ready =
            lock(&self.idle).pop().filter(|ready| ready.seen == seen || is_current(&ready.connection))?;
        Some(Ready { seen, ..ready })
    }

    fn connection(&self) -> Result<Ready, ConnectError> {
        if let Some(ready) = self.idle_connection() {
            return Ok(ready);
        }
        let seen = self.source.index();
        let mut connection = match &self.source {
            Source::Database(database) => open_reader(database)?,
            Source::Past(past, None) => past.connect()?,
            Source::Past(past, Some(other)) => past.connect_with(other)?,
        };
        let guard = Guard::install(&mut connection, self.foreign_keys)?;
        connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0)?;
        Ok(Ready { connection, guard, nesting: RefCell::default(), used: Instant::now(), seen })
    }

    /// Answers a request on this thread, if it was quick the last time. `None`: it wasn't this time.
    fn read_at_once(&self, request: &Request, deadline: Instant) -> Option<Bytes> {
        // A past state waits for the archive.
        let may_be = matches!(self.source, Source::Database(_)) && request.kind == Kind::Query;
        if !may_be || request.transaction || !self.quick.has(request) {
            return None;
        }
        let _place = self.places.try_acquire().ok()?;
        let ready = self.idle_connection()?;
        ready.guard.cancelled().store(false, Relaxed);
        let began = Instant::now();
        // Nothing here waits for memory, nor for a writer.
        let _turns = memory::take_turns(|| true);
        ready.connection.busy_timeout(Duration::ZERO).ok()?;
        let mut json = run::begin(&request.output);
        let runner = Runner::of(&ready, request);
        let has_all = request.statements.iter().all(|statement| {
            ready.guard.enter(SqlOrigin::Shared, Some(deadline.min(began + AT_ONCE)));
            let ran = runner.statement(statement, &mut json, &mut Bounded(CHUNK));
            ready.guard.leave();
            ran.is_ok()
        });
        self.quick.took(request, began.elapsed());
        ready.connection.busy_timeout(guard::BUSY).ok()?;
        if ready.connection.is_autocommit() {
            lock(&self.idle).push(Ready { used: began, ..ready });
        }
        run::end(&mut json, &request.output, None, began, None);
        has_all.then(|| json.out.into())
    }

    /// Runs a request that only reads, until `deadline`.
    pub async fn read(
        self: &Arc<Self>,
        request: Arc<Request>,
        deadline: Instant,
    ) -> Result<Results, ReadError> {
        if let Some(all) = self.read_at_once(&request, deadline) {
            return Ok(Results::Whole(all));
        }
        let _turn = self.waiting.try_acquire().map_err(|_| ReadError::Overloaded)?;
        let place = tokio::time::timeout_at(deadline.into(), self.places.clone().acquire_owned()).await;
        let place = place.map_err(|_| ReadError::TimedOut)?.map_err(|_| ReadError::TimedOut)?;
        let (readers, runtime) = (self.clone(), Handle::current());
        let shared = Shared::default();
        let cancel = Cancel(shared.clone());
        let (first, begun) = oneshot::channel();
        let is_whole = Arc::new(AtomicBool::new(false));
        let sent = is_whole.clone();
        self.crew.submit(move || {
            // The request may have waited for this thread.
            if lock(&shared).is_over {
                return;
            }
            let ready = match readers.connection() {
                Ok(ready) => ready,
                Err(error) => {
                    let _ = first.send(Err(error.into()));
                    return;
                }
            };
            let mut last = None;
            if begin(&shared, ready.guard.cancelled()) {
                if request.kind == Kind::Request && writes(&ready, &request) {
                    let _ = first.send(Err(ReadError::Writes));
                } else {
                    let (guard, slow) = (ready.guard.clone(), readers.slow.clone());
                    let (first, waited) = (Some(first), Duration::ZERO);
                    let mut stream =
                        Stream { first, chunks: None, is_whole: sent, runtime, guard, place, slow, waited };
                    let began = Instant::now();
                    let json = serve(&ready, &request, &mut stream, deadline);
                    readers.quick.took(&request, began.elapsed());
                    last = Some((stream, json));
                }
            }
            lock(&shared).stop = None;
            if ready.connection.is_autocommit() {
                lock(&readers.idle).push(Ready { used: Instant::now(), ..ready });
            }
            // The client's next request finds the connection, and how long this one took.
            if let Some((stream, mut json)) = last {
                stream.end(&mut json);
            }
        })?;
        Ok(match begun.await.map_err(|_| ReadError::Bug)?? {
            (all, None) => Results::Whole(all),
            (first, Some(chunks)) => Results::Stream(first, Reading { chunks, is_whole, _cancel: cancel }),
        })
    }
}

impl<'a> Runner<'a> {
    fn of(ready: &'a Ready, request: &Request) -> Runner<'a> {
        let Ready { connection, guard, nesting, .. } = ready;
        nesting.take();
        Runner { connection, guard, nesting, kind: request.kind, output: request.output }
    }
}

/// Whether a statement of a request writes, or depends on one that does.
fn writes(ready: &Ready, request: &Request) -> bool {
    ready.guard.enter(SqlOrigin::Shared, None);
    let writes = request.statements.iter().any(|s| match ready.connection.prepare_cached(&s.sql) {
        Ok(statement) => !statement.readonly(),
        Err(rusqlite::Error::Empty) => false,
        Err(_) => true,
    });
    ready.guard.leave();
    writes
}

/// Runs the statements and sends the results, except for the last piece, which it returns.
fn serve(ready: &Ready, request: &Request, stream: &mut Stream, deadline: Instant) -> Json {
    let began = Instant::now();
    let limit = request.db_timeout.map_or(deadline, |timeout| deadline.min(began + timeout));
    let runner = Runner::of(ready, request);
    let mut json = run::begin(&request.output);
    let mut error = None;
    let guard = ready.guard.clone();
    let _turns = memory::take_turns(move || guard.is_over());
    ready.guard.leave();
    if request.transaction
        && let Err(why) = ready.connection.execute_batch("BEGIN")
    {
        error = Some(why.to_string());
    }
    if error.is_none() {
        for statement in &request.statements {
            ready.guard.enter(SqlOrigin::Shared, Some(limit + stream.waited));
            let ran = runner.statement(statement, &mut json, stream);
            ready.guard.leave();
            if (ran.is_err() && request.transaction) || stream.is_gone() {
                break;
            }
        }
    }
    if request.transaction {
        ready.guard.cancelled().store(false, Relaxed);
        let _ = ready.connection.execute_batch("ROLLBACK");
    }
    run::end(&mut json, &request.output, error.as_deref(), began, None);
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What was quick the last time runs on the thread that it came in on. It begins anew elsewhere if it isn't quick now.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_read_that_was_quick_and_is_slow_this_time_is_answered_too() {
        use crate::core::command::DbId;
        use crate::db::context::Context;
        use crate::db::registry::{Keep, Registry};
        crate::db::sql::register().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let keep = Keep { most: 4, idle: Duration::from_secs(60) };
        let registry = Arc::new(Registry::new(dir.path(), Arc::new(Context::alone()), keep).unwrap());
        let position = quire_raft::LogPosition { term: 1, leader: 1, index: 1 };
        registry.create(position, "app", quire_vfs::format::PageSize::DEFAULT).unwrap();
        let database = registry.open(DbId(1)).await.unwrap().unwrap();
        let readers = Readers::new(Source::Database(database), Arc::new(Crew::new(Handle::current())), false);
        let read = async |last: u32| {
            let sql = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < ?) SELECT max(n) AS n FROM c";
            let statements = crate::sql::request::parse_json(format!("[[\"{sql}\", {last}]]").as_bytes());
            let (kind, statements) = (Kind::Query, statements.unwrap());
            let request = Request {
                kind,
                statements,
                transaction: false,
                output: Default::default(),
                db_timeout: None,
            };
            let is_at_once = readers.quick.has(&request);
            let deadline = Instant::now() + Duration::from_secs(60);
            match readers.read(Arc::new(request), deadline).await.unwrap() {
                Results::Whole(all) => (is_at_once, String::from_utf8(all.to_vec()).unwrap()),
                Results::Stream(..) => panic!("a stream for one row"),
            }
        };
        let answer =
            |n| format!(r#"{{"results":[{{"columns":["n"],"types":["integer"],"values":[[{n}]]}}]}}"#);
        // A machine that is busy may take long for the first.
        while !read(1).await.0 {}
        let slow = 3_000_000;
        let mut found = read(slow).await;
        while !found.0 {
            read(1).await;
            found = read(slow).await;
        }
        assert_eq!(found.1, answer(slow));
        assert_eq!(read(1).await, (false, answer(1)), "the next one takes a thread of its own");
    }

    #[test]
    fn a_client_that_leaves_before_its_read_begins_ends_it() {
        let (shared, stop) = (Shared::default(), Arc::new(AtomicBool::new(false)));
        drop(Cancel(shared.clone()));
        assert!(!begin(&shared, &stop));
    }

    /// A client that read slowly got a part of its rows, and a clean end.
    #[tokio::test]
    async fn results_that_are_cut_off_end_with_an_error() {
        for is_whole in [true, false] {
            let (chunks, received) = mpsc::channel(CHUNKS);
            let is_whole_now = Arc::new(AtomicBool::new(is_whole));
            let mut reading =
                Reading { chunks: received, is_whole: is_whole_now, _cancel: Cancel(Shared::default()) };
            chunks.send(Bytes::from_static(b"{")).await.unwrap();
            drop(chunks);
            assert_eq!(reading.next().await.unwrap().unwrap(), "{");
            assert_eq!(reading.next().await.is_none(), is_whole);
            assert!(reading.next().await.is_none());
        }
    }

    #[test]
    fn a_client_that_leaves_stops_its_read_and_no_other() {
        // The connection's flag may still be set by the client before.
        let (shared, stop) = (Shared::default(), Arc::new(AtomicBool::new(true)));
        let cancel = Cancel(shared.clone());
        assert!(begin(&shared, &stop) && !stop.load(Relaxed));
        drop(cancel);
        assert!(stop.load(Relaxed));
        let (shared, stop) = (Shared::default(), Arc::new(AtomicBool::new(false)));
        let cancel = Cancel(shared.clone());
        assert!(begin(&shared, &stop));
        lock(&shared).stop = None;
        drop(cancel);
        assert!(!stop.load(Relaxed), "the connection is another's by now");
    }
}
