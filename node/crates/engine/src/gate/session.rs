//! One app connection: strictly one request at a time, as [`quire_vfs::gate::proto`] describes
//! it. A violation of the protocol ends only this connection.

use super::confirm::{DeferredCheck, LastGrant};
use super::historical::ViewSource;
use super::parts::Unfinished;
use super::pipeline::Pipelined;
use super::reads;
use crate::cluster::apps::claims::{Claim, ClaimEnd};
use crate::cluster::catalog::{self, OpenError};
use crate::db::database::Database;
use crate::db::storage::growth;
use crate::node::Node;
use crate::node::in_flight::InFlightGuard;
use bytes::{BufMut as _, BytesMut};
use quire_node_core::lease::SessionId;
use quire_node_util::process;
use quire_node_writers::AppProcess;
use quire_vfs::format::FormatError;
use quire_vfs::gate::proto::{
    self, ClaimState, Counterpart, Hello, MAX_SMALL, Pipelining, ProductVersion, Refusal, RefusalCode,
    Request, Response, UnsupportedVersion, Welcome,
};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, SimplexStream};
use tokio::time::{Instant, timeout};
use tracing::{debug, trace, warn};

/// The first message must come within this time.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// A runner that has requested a claim is logged if it hasn't reported after this time.
const REPORT_NOTICE_DELAY: Duration = Duration::from_secs(10);
/// Timeout for the rest of a message, once its first bytes have arrived.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// A session that requests the lease again within this time is retrying the same transaction.
pub(super) const RETRY_WINDOW: Duration = Duration::from_secs(1);
/// Bytes that are allocated for the next message; enough for most transactions.
const BUFFER_CAPACITY: usize = 9 << 10;
/// The longest time that one request waits for a lease, a turn or a fresh read.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(10);

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SessionError {
    #[error("connection: {0}")]
    Io(#[from] io::Error),
    #[error("protocol: {0}")]
    Format(#[from] FormatError),
    /// The app sent a message at the wrong time.
    #[error("protocol: {0}")]
    Order(&'static str),
    #[error("the app did not complete its message in time")]
    TimedOut,
    #[error("report: {0}")]
    Report(serde_json::Error),
}

/// Reads messages into a buffer, so that waiting for the next message is cancel-safe.
pub(super) struct Inbox {
    stream: Box<dyn AsyncRead + Send + Sync + Unpin>,
    buffer: BytesMut,
    pub(super) max: usize,
}

impl Inbox {
    /// The next message without its length prefix; `None` at the end of the connection.
    pub(super) async fn next(&mut self) -> Result<Option<BytesMut>, SessionError> {
        loop {
            let mut limit = BUFFER_CAPACITY;
            if let Some(prefix) = self.buffer.first_chunk::<4>() {
                let len = proto::message_length(*prefix, self.max)?;
                if self.buffer.len() >= 4 + len {
                    let _ = self.buffer.split_to(4);
                    return Ok(Some(self.buffer.split_to(len)));
                }
                limit = 4 + len - self.buffer.len();
            }
            let is_idle = self.buffer.is_empty();
            self.buffer.reserve(limit);
            let mut spare = (&mut self.buffer).limit(limit);
            let read = self.stream.read_buf(&mut spare);
            let n = if is_idle {
                read.await?
            } else {
                timeout(MESSAGE_TIMEOUT, read).await.map_err(|_| SessionError::TimedOut)??
            };
            if n == 0 {
                return Ok(None);
            }
        }
    }

    /// Takes the Version that has arrived with Hello, if there is one.
    fn take_version(&mut self) -> Option<ProductVersion> {
        let end = 4 + proto::message_length(*self.buffer.first_chunk()?, self.max).ok()?;
        let Request::Version(version) = Request::decode(self.buffer.get(4..end)?).ok()? else { return None };
        let _ = self.buffer.split_to(end);
        Some(version)
    }
}

pub(super) struct Session {
    pub(super) id: SessionId,
    pub(super) node: Arc<Node>,
    pub(super) inbox: Inbox,
    /// The longest message of a lease holder. It follows from the Welcome, as the node's part size may change later.
    pub(super) max_message: usize,
    out: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    /// The number of lease attempts since the session's last commit, and when the last attempt ended.
    pub(super) attempts: (u32, Instant),
    /// The entry that the session last committed, and when.
    pub(super) committed: Option<(u64, Instant)>,
    /// The time between that commit and the session's next lease request; `None` if another app has written in
    /// between, or if this app runs on one node at a time.
    pub(super) idle_time: Option<Duration>,
    /// Whether the session has reserved its turn before reading. If so, `idle_time` ends at that request.
    pub(super) has_reserved: bool,
    /// From [`Database::file_backlog`], until the delayed commit has its response.
    pub(super) file_backlog: Option<tokio::sync::watch::Receiver<()>>,
    /// Whether the app has its transactions without changes confirmed, so that its grants needn't be.
    pub(super) can_confirm: bool,
    /// Whether a refusal of Confirm ends the app, and the check that such an app's open transaction still needs.
    pub(super) defers_confirmation: bool,
    pub(super) deferred: Option<DeferredCheck>,
    /// Whether such an app's last transaction has changed nothing.
    pub(super) was_unchanged: bool,
    /// The version of the app's extension, if that has stated it.
    version: Option<ProductVersion>,
    /// Whether the node itself writes, to a database that was named in a request. An app comes by a path instead.
    pub(super) by_name: bool,
    pub(super) last_grant: Option<LastGrant>,
    /// The read index that a grant last had to wait for.
    pub(super) awaited_index: u64,
    pub(super) unfinished: Option<Unfinished>,
    pub(super) pipelined: Pipelined,
    /// The app's process; `None` for the node's own writers.
    pub(super) pid: Option<u32>,
    /// The process at the other end, if it is visible here, and its ancestors once they were needed.
    pub(super) peer: Option<u32>,
    pub(super) ancestors: Option<Vec<u32>>,
    /// Makes a shutdown wait for the app's transaction, from its first request to its end.
    pub(super) transaction: Option<InFlightGuard>,
}

impl Session {
    /// A new connection.
    fn new(
        id: SessionId,
        node: Arc<Node>,
        stream: impl AsyncRead + Send + Sync + Unpin + 'static,
        out: impl AsyncWrite + Send + Sync + Unpin + 'static,
    ) -> Session {
        let inbox = Inbox { stream: Box::new(stream), buffer: BytesMut::new(), max: MAX_SMALL };
        let attempts = (0, Instant::now());
        Session {
            id,
            node,
            inbox,
            max_message: MAX_SMALL,
            out: Box::new(out),
            attempts,
            committed: None,
            idle_time: None,
            has_reserved: false,
            file_backlog: None,
            can_confirm: true,
            defers_confirmation: false,
            deferred: None,
            was_unchanged: false,
            version: None,
            by_name: false,
            last_grant: None,
            awaited_index: 0,
            unfinished: None,
            pipelined: Pipelined::default(),
            pid: None,
            peer: None,
            ancestors: None,
            transaction: None,
        }
    }

    /// Creates an in-process session for the node's own writers. Its methods are called directly: it receives no
    /// messages, and discards what it sends.
    pub(super) fn of_node(node: Arc<Node>) -> Session {
        let session =
            Session::new(node.new_session(), node, SimplexStream::new_unsplit(1), tokio::io::sink());
        Session { by_name: true, ..session }
    }

    /// Releases the session's lease or turn.
    pub(super) fn release(&mut self, database: &Arc<Database>, token: u64, linger: bool) {
        self.inbox.max = MAX_SMALL;
        self.has_reserved = false;
        match self.pipelined.turn {
            Some(_) => self.end_turn(database),
            None => database.release(self.id, token, linger),
        }
        self.void_unfinished(database);
    }

    /// Releases the session's lease, claim and unfinished transaction.
    pub(super) fn end(&mut self, database: &Arc<Database>) {
        database.disconnect(self.id);
        self.node.claims.unbind(self.id);
        self.void_unfinished(database);
    }

    /// The parameters of the database and the node that a writer needs.
    pub(super) fn welcome(&self, database: &Database) -> Welcome {
        let limits = self.node.limits();
        Welcome {
            page_size: database.page_size,
            node_id: self.node.id(),
            commit_deadline_ms: limits.commit_deadline.as_millis() as u32,
            max_transaction: self.node.max_transaction(),
            wal_limit: growth::wal_limit(database.context.settings.checkpoint_bytes),
            part_bytes: self.node.part_bytes(),
            pipelining: Pipelining::Unsupported,
            can_confirm: self.can_confirm || self.defers_confirmation,
            version: self.version.map(|_| ProductVersion::CURRENT),
        }
    }
}

/// Serves a connection, given as its read and write halves, until it closes. `pid` is the app's process, if it is
/// visible here.
pub(crate) async fn run(
    (stream, out): (
        impl AsyncRead + Send + Sync + Unpin + 'static,
        impl AsyncWrite + Send + Sync + Unpin + 'static,
    ),
    (id, pid): (SessionId, Option<u32>),
    node: Arc<Node>,
    views: Arc<dyn ViewSource>,
) -> Result<(), SessionError> {
    let mut session = Session::new(id, node, stream, out);
    let first = timeout(HELLO_TIMEOUT, session.inbox.next()).await.map_err(|_| SessionError::TimedOut)?;
    let hello = match first {
        Ok(None) => return Ok(()),
        Ok(Some(bytes)) => Request::decode(&bytes),
        Err(error) => return Err(error),
    };
    session.version = session.inbox.take_version();
    let hello = match hello {
        Ok(Request::Hello(hello)) => hello,
        Ok(Request::File(operation, hello)) => return session.serve_file(operation, &hello).await,
        Ok(Request::Claim { app, address }) => return session.claim(pid, app, address).await,
        Ok(Request::Files { claim, database }) => return session.serve_flushes(claim, database).await,
        Ok(Request::CatchUp { databases }) => return session.serve_catch_up(&databases).await,
        Ok(Request::Heartbeats) => {
            let result = Box::pin(session.serve_heartbeats(pid)).await;
            session.node.claims.unbind(id);
            return result;
        }
        Ok(Request::Output) => {
            let result = Box::pin(session.serve_output()).await;
            session.node.output.disconnect(id);
            return result;
        }
        Ok(Request::Report(json)) => {
            let result = Box::pin(session.serve_reports(pid, json)).await;
            session.node.apps.versions.disconnect(id);
            if session.node.apps.depart(id) {
                crate::cluster::apps::store(&session.node).await;
            }
            return result;
        }
        Ok(Request::Historical { wait_ms, name, at }) => {
            return session
                .serve_historical(&*views, &name, &at, Duration::from_millis(wait_ms.into()))
                .await;
        }
        Ok(_) => return Err(SessionError::Order("the first message was not Hello")),
        Err(error) => {
            warn!(pid, "refused a connection: {}", error.reason);
            let refusal = Refusal::new(RefusalCode::Invalid, &error.reason);
            session.send(&Response::Refused(refusal)).await?;
            return Err(error.into());
        }
    };
    let database = match session.open(&hello).await {
        Ok(database) => database,
        Err(refusal) => {
            debug!(session = id, name = hello.name, pid = hello.pid, "open refused: {refusal}");
            return session.send(&Response::Refused(refusal)).await;
        }
    };
    debug!(session = id, database = database.name, pid = hello.pid, "opened");
    let app = AppProcess { visible: pid.map(|peer| process::app_pid(peer, hello.pid)), reported: hello.pid };
    (session.pid, session.peer) = (app.visible.or(Some(app.reported)), pid);
    database.write_path(|path| path.connect(id, app));
    (session.can_confirm, session.defers_confirmation) = (hello.can_confirm, hello.defers_confirmation);
    let result = session.serve(&database, hello.can_pipeline).await;
    session.end(&database);
    result
}

/// Waits for the report that states the version of a runner that has requested a claim.
async fn check_runner(node: &Node, pid: Option<u32>, app: &str) -> Result<(), UnsupportedVersion> {
    let checked = || node.apps.versions.wait_for(pid, app);
    if let Ok(result) = timeout(REPORT_NOTICE_DELAY, checked()).await {
        return result;
    }
    warn!(app, pid, "a runner gets no claim, as it sends no reports: restart it with the node's `quire`");
    checked().await
}

impl Session {
    pub(super) async fn send(&mut self, response: &Response) -> Result<(), SessionError> {
        let bytes = response.encode();
        timeout(MESSAGE_TIMEOUT, self.out.write_all(&bytes)).await.map_err(|_| SessionError::TimedOut)??;
        Ok(())
    }

    /// Fails if the app has closed the connection. Unlike a read, an empty write doesn't depend on the event loop.
    pub(super) async fn check_connected(&mut self) -> io::Result<()> {
        self.out.write(&[]).await.map(drop)
    }

    /// Runs `work` while the app waits for a response. Fails at once if the app disconnects, or sends a message.
    pub(super) async fn while_app_waits<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Result<T, SessionError> {
        tokio::select! {
            biased;
            result = work => Ok(result),
            message = self.inbox.next() => Err(match message? {
                None => io::Error::from(io::ErrorKind::UnexpectedEof).into(),
                Some(_) => SessionError::Order("a message while waiting for a response"),
            }),
        }
    }

    /// Like [`Session::while_app_waits`], and sends Waiting, so that the app doesn't give up.
    pub(super) async fn keep_app_waiting<T>(
        &mut self,
        mut work: impl Future<Output = T> + Unpin,
    ) -> Result<T, SessionError> {
        let interval = self.node.limits().commit_deadline / 2;
        loop {
            match self.while_app_waits(timeout(interval, &mut work)).await? {
                Ok(result) => return Ok(result),
                Err(_) => self.send(&Response::Waiting).await?,
            }
        }
    }

    /// Serves a connection that requests an app's claim (`quire run --single`), and reports each change of its state.
    async fn claim(&mut self, pid: Option<u32>, app: String, address: String) -> Result<(), SessionError> {
        let node = self.node.clone();
        if let Err(why) = self.while_app_waits(check_runner(&node, pid, &app)).await? {
            return self.send(&Response::Claim(ClaimState::Lost(why.to_string()))).await;
        }
        let mut claim = Claim::new(node, self.id, app, address);
        let mut state = claim.state();
        let mut renewing = Box::pin(claim.acquire_and_renew());
        loop {
            let now = state.borrow_and_update().clone();
            let is_held = matches!(now, ClaimState::Holds(_));
            self.send(&Response::Claim(now)).await?;
            tokio::select! {
                end = &mut renewing => return match end {
                    // A runner that hasn't learned of its claim would take the loss for a refusal. It reconnects instead.
                    ClaimEnd::Lost(_) if !is_held => Ok(()),
                    ClaimEnd::Lost(why) | ClaimEnd::Refused(why) => {
                        self.send(&Response::Claim(ClaimState::Lost(why))).await
                    }
                },
                _ = state.changed() => {}
                message = self.inbox.next() => return match message? {
                    None => Ok(()),
                    Some(_) => Err(SessionError::Order("a message after Claim")),
                },
            }
        }
    }

    pub(super) async fn open(&mut self, hello: &Hello) -> Result<Arc<Database>, Refusal> {
        Counterpart::Extension
            .check(Some(self.version.unwrap_or(ProductVersion::UNSTATED)))
            .inspect_err(|why| warn!(pid = hello.pid, "refused a connection: {why}"))?;
        let invalid = |why: String| Refusal::new(RefusalCode::Invalid, why);
        let identity = self.node.registry().directory_identity();
        if identity.is_ok_and(|identity| identity != hello.directory) {
            let directory = self.node.registry().directory().display().to_string();
            return Err(invalid(format!(
                "this node's databases are in {directory}; open the file there, or reopen it if that directory was replaced"
            )));
        }
        quire_node_util::name::check(&hello.name).map_err(|why| invalid(why.to_string()))?;
        let (name, create, page_size) = (&hello.name, hello.create, hello.page_size);
        let opened =
            catalog::open_waiting_for_files(&self.node, name, create, page_size, Database::find_lost_file)
                .await;
        opened.map_err(|error| match error {
            OpenError::NotFound(_) => Refusal::new(RefusalCode::NotFound, error.to_string()),
            OpenError::Invalid(_) => invalid(error.to_string()),
            OpenError::Unavailable(_) => Refusal::new(RefusalCode::Unavailable, error.to_string()),
            OpenError::Comparing(why) => {
                Refusal { cause: proto::Cause::Comparing, ..Refusal::new(RefusalCode::Unavailable, why) }
            }
        })
    }

    async fn serve(&mut self, database: &Arc<Database>, can_pipeline: bool) -> Result<(), SessionError> {
        let mut welcome = self.welcome(database);
        if can_pipeline {
            welcome.pipelining = self.pipelining();
        }
        self.max_message = proto::max_message(welcome.part_bytes, database.page_size);
        self.send(&Response::Welcome(welcome)).await?;
        while let Some(message) = self.next_request().await? {
            let request = Request::decode(&message)?;
            if !matches!(request, Request::Confirm { .. } | Request::IsConfirmed) {
                self.deferred = None;
            }
            let response = match request {
                Request::Hello(_)
                | Request::File(..)
                | Request::Version(_)
                | Request::Claim { .. }
                | Request::Files { .. }
                | Request::Flushed(_)
                | Request::Report(_)
                | Request::Heartbeats
                | Request::Output
                | Request::CatchUp { .. }
                | Request::Historical { .. }
                | Request::Page { .. } => {
                    return Err(SessionError::Order("a request that is valid only on a new connection"));
                }
                Request::UseClaim { claim } => {
                    self.node.claims.bind(self.id, claim);
                    continue;
                }
                Request::Acquire { wait_ms } => {
                    let response = self.admit(database, wait_ms, false, None).await?;
                    trace!(target: "quire_commit", "turn granted");
                    // Only the holder of a lease may send long messages, and each database has one holder.
                    if matches!(response, Response::Granted { .. }) {
                        self.inbox.max = self.max_message;
                    }
                    response
                }
                Request::Reserve { wait_ms } => self.admit(database, wait_ms, true, None).await?,
                Request::Commit { token, target } => {
                    trace!(target: "quire_commit", "transaction received");
                    let outcome = self.commit(database, token, target, message).await?;
                    self.send(&Response::Outcome(outcome)).await?;
                    trace!(target: "quire_commit", "app notified");
                    continue;
                }
                Request::Begin { wait_ms, reserves, overlap } => {
                    let response = self.admit(database, wait_ms, reserves, Some(overlap)).await?;
                    self.inbox.max = if self.pipelined.turn.is_some() { self.max_message } else { MAX_SMALL };
                    response
                }
                Request::Submit { token, drains } => {
                    self.inbox.max = MAX_SMALL;
                    let response = self.submit(database, token, drains, message).await?;
                    self.transaction.take_if(|_| self.pipelined.turn.is_none());
                    response
                }
                Request::Await { base, id } => self.await_transaction(database, base, id).await.into(),
                Request::Part { token } => self.part(database, token, message).await?,
                Request::Release { token, linger } => {
                    self.release(database, token, linger);
                    self.transaction = None;
                    continue;
                }
                Request::Confirm { token } => match self.deferred.take() {
                    Some(check) => self.finish_deferred(database, token, check).await?,
                    None => self.confirm(database, token).await?,
                },
                Request::Resume { token, wait_ms } => {
                    self.resume(database, token, Duration::from_millis(wait_ms.into())).await?
                }
                Request::Resolve { base, target, id } => {
                    Response::Outcome(self.resolve(database, base, target, id).await)
                }
                Request::Read { goal, wait_ms } => {
                    self.read(database, goal, Duration::from_millis(wait_ms.into())).await?
                }
                Request::IsConfirmed => {
                    self.send(&self.deferred_state()).await?;
                    continue;
                }
                Request::Status => Response::Status(reads::status(&self.node, database)),
            };
            self.transaction.take_if(|_| matches!(response, Response::Refused(_) | Response::Confirmed));
            self.send(&response).await?;
        }
        Ok(())
    }
}
