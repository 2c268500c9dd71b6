//! One app connection: strictly one request at a time, as [`quire_vfs::gate::proto`] describes
//! it. A violation of the protocol ends only this connection.

use super::confirm::{DeferredCheck, LastGrant};
use super::historical::ViewSource;
use super::parts::{Unfinished, omit_known_pages};
use super::pipeline::Pipelined;
use super::reads;
use crate::cluster::catalog::{self, OpenError};
use crate::cluster::claims::{self, Claim};
use crate::cluster::leases;
use crate::db::database::Database;
use crate::db::storage::growth;
use crate::node::Node;
use crate::node::in_flight::InFlightGuard;
use bytes::{BufMut as _, BytesMut};
use quire_node_core::lease::SessionId;
use quire_node_util::process;
use quire_node_writers::AppProcess;
use quire_node_writers::PreparedProposal;
use quire_node_writers::Resolution;
use quire_vfs::format::FormatError;
use quire_vfs::format::transaction::{self, HEADER_SIZE, Piece, TxnId};
use quire_vfs::gate::proto::{
    self, COMMIT_PREFIX, Hello, MAX_SMALL, Outcome, Pipelining, Refusal, RefusalCode, Request, Response,
    WalTarget, Welcome,
};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, SimplexStream};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tracing::{debug, trace};

/// The first message must come within this time.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the rest of a message, once its first bytes have arrived.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// A session that requests the lease again within this time is retrying the same transaction.
pub(super) const RETRY_WINDOW: Duration = Duration::from_secs(1);
/// How often a session whose wait has timed out checks for a late response of the leader.
const RESPONSE_POLL_INTERVAL: Duration = Duration::from_millis(100);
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
            // The buffer may be much larger, and each read zeroes the part that it is given.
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
}

pub(super) struct Session {
    pub(super) id: SessionId,
    pub(super) node: Arc<Node>,
    pub(super) inbox: Inbox,
    /// The longest message of a lease holder. It follows from the Welcome, as the node's part size may change later.
    pub(super) max_message: usize,
    out: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    /// The number of lease attempts since the session's last commit, and when the last attempt ended.
    attempts: (u32, Instant),
    /// The entry that the session last committed, and when.
    committed: Option<(u64, Instant)>,
    /// The time between that commit and the session's next lease request; `None` if another app has written in
    /// between, or if this app runs on one node at a time.
    idle_time: Option<Duration>,
    /// Whether the session has reserved its turn before reading. If so, `idle_time` ends at that request.
    has_reserved: bool,
    /// Whether the app has its transactions without changes confirmed, so that its grants needn't be.
    pub(super) can_confirm: bool,
    /// Whether a refusal of Confirm ends the app, and the check that such an app's open transaction still needs.
    pub(super) defers_confirmation: bool,
    pub(super) deferred: Option<DeferredCheck>,
    /// Whether such an app's last transaction has changed nothing.
    pub(super) was_unchanged: bool,
    /// Whether the app can read the causes of refusals.
    knows_causes: bool,
    /// Whether the node itself writes, to a database that was named in a request. An app comes by a path instead.
    pub(super) by_name: bool,
    pub(super) last_grant: Option<LastGrant>,
    /// The read index that a grant last had to wait for.
    pub(super) awaited_index: u64,
    pub(super) unfinished: Option<Unfinished>,
    pub(super) pipelined: Pipelined,
    /// The app's process; `None` for the node's own writers.
    pid: Option<u32>,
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
            can_confirm: true,
            defers_confirmation: false,
            deferred: None,
            was_unchanged: false,
            knows_causes: false,
            by_name: false,
            last_grant: None,
            awaited_index: 0,
            unfinished: None,
            pipelined: Pipelined::default(),
            pid: None,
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
    let hello = match hello {
        Ok(Request::Hello(hello)) => hello,
        Ok(Request::File(operation, hello)) => return session.serve_file(operation, &hello).await,
        Ok(Request::Claim { app, address }) => return session.claim(app, address).await,
        Ok(Request::Files { claim, database }) => return session.serve_flushes(claim, database).await,
        Ok(Request::CatchUp { databases }) => return session.serve_catch_up(&databases).await,
        Ok(Request::Report(json)) => {
            let result = Box::pin(session.serve_reports(json)).await;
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
            let refusal = Refusal::new(RefusalCode::Invalid, error.to_string());
            session.send(&Response::Refused(refusal)).await?;
            return Err(error.into());
        }
    };
    session.knows_causes = hello.knows_causes;
    let database = match session.open(&hello).await {
        Ok(database) => database,
        Err(refusal) => {
            debug!(session = id, name = hello.name, pid = hello.pid, "open refused: {refusal}");
            return session.send(&Response::Refused(refusal)).await;
        }
    };
    debug!(session = id, database = database.name, pid = hello.pid, "opened");
    let app = AppProcess { visible: pid.map(|peer| process::app_pid(peer, hello.pid)), reported: hello.pid };
    session.pid = app.visible.or(Some(app.reported));
    database.write_path(|path| path.connect(id, app));
    (session.can_confirm, session.defers_confirmation) = (hello.can_confirm, hello.defers_confirmation);
    let result = session.serve(&database, hello.can_pipeline).await;
    session.end(&database);
    result
}

impl Session {
    pub(super) async fn send(&mut self, response: &Response) -> Result<(), SessionError> {
        let earlier_form = if self.knows_causes { None } else { response.without_cause() };
        let bytes = earlier_form.as_ref().unwrap_or(response).encode();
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
    async fn claim(&mut self, app: String, address: String) -> Result<(), SessionError> {
        let mut claim = Claim::new(self.node.clone(), self.id, app, address);
        let mut state = claim.state();
        let mut renewing = Box::pin(claim.acquire_and_renew());
        let mut is_over = false;
        loop {
            let now = state.borrow_and_update().clone();
            self.send(&Response::Claim(now)).await?;
            if is_over {
                return Ok(());
            }
            tokio::select! {
                () = &mut renewing => is_over = true,
                _ = state.changed() => {}
                message = self.inbox.next() => return match message? {
                    None => Ok(()),
                    Some(_) => Err(SessionError::Order("a message after Claim")),
                },
            }
        }
    }

    pub(super) async fn open(&mut self, hello: &Hello) -> Result<Arc<Database>, Refusal> {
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
                | Request::Claim { .. }
                | Request::Files { .. }
                | Request::Flushed(_)
                | Request::Report(_)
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
                    let wait = Duration::from_millis(wait_ms.into());
                    let response = self.grant(database, wait, None).await?;
                    trace!(target: "quire_commit", "turn granted");
                    // Only the holder of a lease may send long messages, and each database has one holder.
                    if matches!(response, Response::Granted { .. }) {
                        self.inbox.max = self.max_message;
                    }
                    response
                }
                Request::Reserve { wait_ms } => {
                    self.wait_for_lease(database, Duration::from_millis(wait_ms.into()), true).await?
                }
                Request::Commit { token, target } => {
                    trace!(target: "quire_commit", "transaction received");
                    let outcome = self.commit(database, token, target, message).await?;
                    self.send(&Response::Outcome(outcome)).await?;
                    trace!(target: "quire_commit", "app notified");
                    continue;
                }
                Request::Begin { wait_ms, reserves, overlap } => {
                    let wait = Duration::from_millis(wait_ms.into());
                    let response = match reserves {
                        true => self.begin_turn(database, wait, true, overlap).await?,
                        false => self.grant(database, wait, Some(overlap)).await?,
                    };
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

    /// Waits until the app may write; with `reserves`, only reserves the turn of an app that reads first.
    pub(super) async fn wait_for_lease(
        &mut self,
        database: &Arc<Database>,
        wait: Duration,
        reserves: bool,
    ) -> Result<Response, SessionError> {
        let claim = match self.check_writer() {
            Ok(claim) => claim,
            Err(refusal) => return Ok(Response::Refused(refusal)),
        };
        let wait = wait.min(MAX_WAIT);
        // An app under a claim gets no prefetched lease, as the claim is checked for each lease.
        let last = self.committed.filter(|_| claim.is_none()).map(|(index, at)| (index, at.elapsed()));
        // A writer that gets BUSY, or finds its snapshot stale, retries after a delay. After `RETRY_WINDOW`,
        // it counts as new.
        let before = if self.attempts.1.elapsed() < RETRY_WINDOW { self.attempts.0 } else { 0 };
        let reply = database
            .write_path(|path| path.acquire(self.id, wait, if reserves { 0 } else { before }, reserves));
        let granted = self.await_grant(database, wait, reply).await?;
        if !reserves {
            self.attempts = (before.saturating_add(1), Instant::now());
        }
        if !std::mem::replace(&mut self.has_reserved, reserves && granted.is_ok()) {
            self.idle_time = match (&granted, last) {
                (Ok(grant), Some((index, idle_time))) if grant.base == index => Some(idle_time),
                _ => None,
            };
        }
        Ok(match granted {
            Ok(grant) if self.is_claim_refused(claim).await => {
                database.release(self.id, grant.token, false);
                Response::Refused(Refusal::new(RefusalCode::Unavailable, claims::NO_VALID_CLAIM))
            }
            Ok(grant) => Response::Granted { token: grant.token, base: grant.base, pages: grant.pages },
            Err(refusal) => Response::Refused(refusal),
        })
    }

    /// Checks that this node admits a writer of this app now. Returns the app's claim.
    pub(super) fn check_writer(&mut self) -> Result<Option<u64>, Refusal> {
        // The shutdown waits for the node's own writers in their requests.
        if let Some(pid) = self.pid.filter(|_| self.transaction.is_none()) {
            // A transaction from before the shutdown may need another one of its process to end, in another database.
            let is_stopping = self.node.is_stopping();
            if is_stopping && !self.node.transactions.contains(pid) {
                return Err(Refusal {
                    cause: proto::Cause::Stopping,
                    ..Refusal::new(RefusalCode::Unavailable, proto::STOPPING)
                });
            }
            // The later one admits no further ones, or the threads of a busy process would never let the shutdown end.
            self.transaction = Some(self.node.transactions.enter((!is_stopping).then_some(pid)));
        }
        if let Some(why) = self.node.disk_full() {
            return Err(Refusal::new(RefusalCode::Full, why));
        }
        // With a stalled disk, the app's commit would hold the lease until it times out, while writers on healthy nodes
        // wait.
        if let Some(why) = self.node.disk_stalled() {
            let why = format!("the disk of node {} is stalled: {why}", self.node.id());
            return Err(Refusal::new(RefusalCode::Unavailable, why));
        }
        let claim = self.node.claims.of(self.id);
        if claim.is_some_and(|claim| !self.node.claims.is_held(claim)) {
            let why =
                "this app has lost its claim to run on this node (quire run --single); it can't write here";
            return Err(Refusal::new(RefusalCode::Invalid, why));
        }
        Ok(claim)
    }

    /// Whether a granted lease must be refused, because this node leads and doesn't know the app's claim. Waits briefly,
    /// as a new leader learns of the claim with its next renewal.
    ///
    /// If another node leads, that leader has checked the claim (`leases::serve`).
    pub(super) async fn is_claim_refused(&self, claim: Option<u64>) -> bool {
        claim.is_some()
            && self.node.leadership().leading().is_ok()
            && !claims::wait_until_allowed(&self.node, claim).await
    }

    /// Waits for the write path's reply to a request with this timeout.
    pub(super) async fn await_grant<T>(
        &mut self,
        database: &Arc<Database>,
        wait: Duration,
        mut reply: oneshot::Receiver<Result<T, Refusal>>,
    ) -> Result<Result<T, Refusal>, SessionError> {
        let mut deadline = Instant::now() + wait;
        loop {
            tokio::select! {
                biased;
                granted = &mut reply => {
                    let replaced = |_| Err(Refusal::new(RefusalCode::Busy, "another app is writing; try again"));
                    return Ok(granted.unwrap_or_else(replaced));
                }
                () = tokio::time::sleep_until(deadline) => {
                    database.poll_writers();
                    // If the session still waits after this, the leader's response is on its way.
                    deadline = Instant::now() + RESPONSE_POLL_INTERVAL;
                }
                message = self.inbox.next() => {
                    // The app must not send anything now. If the connection ends, its slot in the queue is
                    // free at once.
                    return match message? {
                        None => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
                        Some(_) => Err(SessionError::Order("a message while waiting for the lease")),
                    };
                }
            }
        }
    }

    /// Checks that a message has a transaction, or the last part of one, and returns its id. In a last part, subtracts
    /// the pages that were omitted from earlier parts.
    pub(super) fn check_commit(&self, message: &mut BytesMut) -> Result<TxnId, SessionError> {
        if message.len() < COMMIT_PREFIX + HEADER_SIZE {
            return Err(SessionError::Order("a Commit without a transaction"));
        }
        let txn = proto::commit_transaction(message)?;
        if matches!(txn.piece(), Piece::Part { .. }) {
            return Err(SessionError::Order("a Commit with a part that isn't the last"));
        }
        let (id, is_last) = (txn.id(), matches!(txn.piece(), Piece::Last(_)));
        if let Some(large) = self.unfinished.filter(|large| large.id == id && is_last) {
            transaction::subtract_omitted_pages(&mut message[COMMIT_PREFIX..], large.omitted);
        }
        Ok(id)
    }

    pub(super) async fn commit(
        &mut self,
        database: &Arc<Database>,
        token: u64,
        target: WalTarget,
        mut message: BytesMut,
    ) -> Result<Outcome, SessionError> {
        self.check_commit(&mut message)?;
        if let Err(why) = self.await_files(database).await? {
            return Ok(Outcome::Refused(why));
        }
        let (session, deadline) = (self.id, self.commit_deadline());
        let txn = proto::commit_transaction(&message)?;
        let prepare = || database.begin_commit(session, token, target, &txn);
        let begun = match self.prepare_resuming(database, &txn, deadline, prepare).await? {
            Ok(begun) => begun,
            Err(why) => return Ok(Outcome::Refused(why)),
        };
        omit_known_pages(&mut message, &begun.known)?;
        let writer = self.idle_time.map(|idle_time| (self.id, idle_time));
        let began = Instant::now();
        let outcome = self.propose(database, begun, message, writer, deadline).await;
        self.node.commit_latencies.record(began.elapsed());
        if let Outcome::Committed(index) = outcome {
            self.attempts.0 = 0;
            self.committed = Some((index, Instant::now()));
            self.was_unchanged = false;
            self.node.claims.record_commit(self.id, database.id, index);
            self.unfinished = None;
        }
        Ok(outcome)
    }

    /// When the outcome of a message that arrives now counts as unknown.
    pub(super) fn commit_deadline(&self) -> Instant {
        Instant::now() + self.node.limits().commit_deadline
    }

    /// Proposes the transaction or part in `message`, and waits for its outcome. The outcome comes from the
    /// database, unless the entry was certainly not appended. `writer` is a session that also wants the next lease.
    pub(super) async fn propose(
        &self,
        database: &Arc<Database>,
        PreparedProposal { id: proposal_id, head, route, outcome, .. }: PreparedProposal,
        mut message: BytesMut,
        writer: Option<(SessionId, Duration)>,
        deadline: Instant,
    ) -> Outcome {
        head.write_over(&mut message);
        let (task_database, node, command) = (database.clone(), self.node.clone(), message.freeze());
        let (id, by_name) = (proposal_id.transaction, self.by_name);
        let proposal = async move {
            let fate = leases::propose(&node, &task_database, route, id, by_name, command, writer).await;
            leases::follow_up(&task_database, proposal_id, fate);
        };
        self.outcome(database, id, outcome, deadline, proposal).await
    }

    /// Waits for the outcome while `work` runs.
    async fn outcome(
        &self,
        database: &Arc<Database>,
        id: TxnId,
        mut outcome: oneshot::Receiver<Outcome>,
        deadline: Instant,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> Outcome {
        let mut work = Box::pin(work);
        let mut working = true;
        let result = loop {
            tokio::select! {
                biased;
                // Poll the proposal first: it usually completes with the outcome, which saves spawning a task.
                () = &mut work, if working => working = false,
                result = &mut outcome => break result.ok(),
                () = tokio::time::sleep_until(deadline) => {
                    database.write_path(|path| path.abandon(id));
                    // The outcome may have just arrived.
                    break match outcome.try_recv() {
                        Ok(result) => Some(result),
                        Err(_) => Some(Outcome::Unknown("the commit deadline passed".into())),
                    };
                }
            }
        };
        if working {
            // The proposal continues even if the app ends.
            self.node.spawn(work);
        }
        result.unwrap_or_else(|| Outcome::Unknown("this node has stopped waiting for it".into()))
    }

    async fn resolve(&self, database: &Arc<Database>, base: u64, target: WalTarget, id: TxnId) -> Outcome {
        let deadline = self.commit_deadline();
        match database.resolve(self.id, base, target, id) {
            Resolution::Known(outcome) => outcome,
            Resolution::Pending(outcome) => {
                self.outcome(database, id, outcome, deadline, std::future::ready(())).await
            }
        }
    }
}
