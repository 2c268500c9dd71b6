//! The blocking client of the gate's protocol, as the VFS uses it inside an app.
//!
//! Every wait has a deadline, even if the node is stopped or swapped out. Writing never raises SIGPIPE in the app. A
//! connection that broke, timed out or was inherited through `fork(2)` is dropped; the next request reconnects. If a
//! connection breaks during a commit, the client queries the outcome over a new one.

mod pipeline;

use super::address::SocketPath;
use super::fork::PrivateFd;
use super::lock::{GateLock, HELD};
use super::proto::{
    self, Counterpart, Decided, FileOperation, Hello, NodeStatus, Outcome, Pipelining, ProductVersion,
    ReadGoal, Refusal, RefusalCode, Request, Response, WalTarget, Welcome,
};
use super::{DatabaseInfo, Gate, Grant, MARKER, PipelineGate};
use crate::fault;
use crate::format::transaction::TxnId;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, UnixAddr, connect, recv, send, socket};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long an open may take: the node may have to wait for an election to create the database.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an open, or a transaction that reads first, retries while the node is down, as during a restart or an upgrade.
const NODE_RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// A node that exceeds its own deadline by this much counts as hung.
pub(super) const RESPONSE_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// The environment variable that holds the number of the app's claim.
pub const CLAIM_VARIABLE: &str = "QUIRE_CLAIM";
/// The initial size of the receive buffer, before the response's length is known.
const RECEIVE_BYTES: usize = proto::MAX_RESPONSE;
/// The receive buffer keeps up to this size, so that a turn with a few undecided pages takes one read.
const RETAINED_RECEIVE_BYTES: usize = 64 << 10;
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Why talking to a node failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The connection to the socket failed.
    #[error("{}", connect_error_message(path, error))]
    Connect {
        /// The socket.
        path: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// The connection broke, or the deadline passed.
    #[error("the node at {} did not respond: {error}", path.display())]
    Io {
        /// The socket.
        path: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// The node has violated the protocol.
    #[error("the node at {} does not speak this VFS's protocol: {reason}", path.display())]
    Protocol {
        /// The socket.
        path: PathBuf,
        /// What was wrong with the message.
        reason: String,
    },
    /// The node refused the request.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The gate lock can't be used.
    #[error("can't use the gate file of {}: {error}", path.display())]
    Lock {
        /// The database file.
        path: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
}

fn connect_error_message(path: &Path, error: &io::Error) -> String {
    let path = path.display();
    match error.kind() {
        io::ErrorKind::PermissionDenied => format!(
            "this user may not talk to the node at {path}: {error}; run the app as the node's user, or as a member of \
             the group that its --socket-group names"
        ),
        _ => {
            format!("no node is listening at {path}: {error}; start it with `quire node`, or check the path")
        }
    }
}

/// A connected socket with deadlines.
#[derive(Debug)]
pub(super) struct Wire {
    fd: PrivateFd,
    /// The longest message that the node may send.
    max: usize,
    buffer: Vec<u8>,
}

impl ClientError {
    /// Whether connecting failed because the socket is missing or has no listener.
    pub fn is_unconnected(&self) -> bool {
        use io::ErrorKind::{ConnectionRefused, NotFound};
        matches!(self, ClientError::Connect { error, .. } if matches!(error.kind(), NotFound | ConnectionRefused))
    }

    /// Whether the node is down, or closed the connection without responding.
    pub(super) fn is_node_down(&self) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        match self {
            ClientError::Io { error, .. } => {
                matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
            }
            other => other.is_unconnected(),
        }
    }
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "deadline passed")
}

impl Wire {
    pub(super) fn connect(path: &Path, max: usize, deadline: Instant) -> io::Result<Wire> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let path = SocketPath::new(path)?;
        let address = UnixAddr::new(path.as_path())?;
        loop {
            let fd = PrivateFd::new(|| Ok(socket(AddressFamily::Unix, SockType::Stream, flags, None)?))?;
            match connect(fd.as_fd().as_raw_fd(), &address) {
                Ok(()) => return Ok(Wire { fd, max, buffer: vec![0; 4 + max.min(RECEIVE_BYTES)] }),
                // EAGAIN: the listen backlog is full, as happens when the node is stopped.
                Err(Errno::EAGAIN | Errno::EINTR) if Instant::now() < deadline => sleep(RETRY_DELAY),
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    /// Whether the node has closed the connection. Between requests, nothing else makes it readable.
    fn is_closed(&self) -> bool {
        poll(&mut [PollFd::new(self.fd.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO).is_ok_and(|n| n > 0)
    }

    fn wait(&self, flags: PollFlags, deadline: Instant) -> io::Result<()> {
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(timed_out());
            }
            let timeout =
                PollTimeout::try_from(remaining + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX);
            match poll(&mut [PollFd::new(self.fd.as_fd(), flags)], timeout) {
                Ok(0) | Err(Errno::EINTR) => {}
                Ok(_) => return Ok(()),
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    fn send(&self, mut bytes: &[u8], deadline: Instant) -> io::Result<()> {
        while !bytes.is_empty() {
            match send(self.fd.as_fd().as_raw_fd(), bytes, MsgFlags::MSG_NOSIGNAL) {
                Ok(n) => bytes = &bytes[n..],
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => self.wait(PollFlags::POLLOUT, deadline)?,
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    /// Receives and decodes a response.
    fn recv(&mut self, mut deadline: Instant) -> io::Result<Response> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
        let (mut filled, mut must_wait) = (0, true);
        let end = loop {
            while self.buffer[..filled].starts_with(&proto::WAITING) {
                self.buffer.copy_within(proto::WAITING.len()..filled, 0);
                (filled, deadline) = (filled - proto::WAITING.len(), Instant::now() + timeout);
            }
            if let Some(prefix) = self.buffer[..filled].first_chunk::<4>() {
                let len = proto::message_length(*prefix, self.max).map_err(|e| invalid(e.to_string()))?;
                if filled > 4 + len {
                    return Err(invalid("the node sent data after its response".into()));
                }
                if filled == 4 + len {
                    break 4 + len;
                }
                self.buffer.resize(self.buffer.len().max(4 + len), 0);
            }
            // Poll before the first read, as the response takes time. Its remaining bytes are usually ready at once.
            if must_wait {
                self.wait(PollFlags::POLLIN, deadline)?;
            }
            match recv(self.fd.as_fd().as_raw_fd(), &mut self.buffer[filled..], MsgFlags::empty()) {
                Ok(0) => {
                    let why = "the node closed the connection";
                    return Err(io::Error::new(io::ErrorKind::UnexpectedEof, why));
                }
                Ok(n) => (filled, must_wait) = (filled + n, false),
                Err(Errno::EINTR | Errno::EAGAIN) => must_wait = true,
                Err(errno) => return Err(errno.into()),
            }
        };
        let response = Response::decode(&self.buffer[4..end]).map_err(|e| invalid(e.to_string()));
        self.buffer.truncate(RETAINED_RECEIVE_BYTES);
        self.buffer.shrink_to(RETAINED_RECEIVE_BYTES);
        response
    }
}

/// The gate of one database, over the node's socket.
#[derive(Debug)]
pub struct SocketGate {
    socket: PathBuf,
    database: PathBuf,
    hello: Hello,
    /// The app's claim, if the app runs on one node at a time (`quire run --single`).
    claim: Option<u64>,
    info: DatabaseInfo,
    wire: Option<Wire>,
    lock: Option<GateLock>,
    pid: u32,
    /// Device and inode of the database file when it was opened.
    identity: Option<(u64, u64)>,
    pipelining: Pipelining,
    /// Whether the node accepts Confirm.
    can_confirm: bool,
    /// Whether the last request has found the node down.
    is_node_down: bool,
}

impl SocketGate {
    /// Connects, and opens the database at the node. `database` is the path of the database file, and `claim` is the
    /// app's claim ([`claim`]).
    pub fn open(
        socket: PathBuf,
        database: PathBuf,
        hello: Hello,
        claim: Option<u64>,
    ) -> Result<SocketGate, ClientError> {
        let (wire, welcome) =
            handshake(&socket, &Request::Hello(hello.clone()), claim, Instant::now() + OPEN_TIMEOUT)?;
        let info = DatabaseInfo::of(&hello.name, &welcome);
        let pid = std::process::id();
        // Read the file's identity after the node has responded and before SQLite opens the file. `ensure_connected`
        // compares it after a reconnect.
        let identity = identity(&database);
        let hello = Hello { create: false, ..hello };
        Ok(SocketGate {
            socket,
            database,
            hello,
            claim,
            info,
            wire: Some(wire),
            lock: None,
            pid,
            identity,
            pipelining: welcome.pipelining,
            can_confirm: welcome.can_confirm,
            is_node_down: false,
        })
    }

    /// Like [`SocketGate::open`], but retries while the node restarts. All opens in the process share one deadline, so
    /// a busy app waits only once for a node that stays down.
    pub fn open_with_retry(
        socket: PathBuf,
        database: PathBuf,
        hello: Hello,
        claim: Option<u64>,
    ) -> Result<SocketGate, ClientError> {
        loop {
            let error = match SocketGate::open(socket.clone(), database.clone(), hello.clone(), claim) {
                // Retry only if the marker file shows that a node has used this directory.
                Err(error) if error.is_node_down() && database.with_file_name(MARKER).is_file() => error,
                response => {
                    outages().remove(&socket);
                    return response;
                }
            };
            if !record_outage(&socket) {
                return Err(error);
            }
            sleep(RETRY_DELAY);
        }
    }

    /// Returns the connection and its socket. Reconnects if the connection was lost or was inherited through a fork.
    fn ensure_connected(&mut self, deadline: Instant) -> Result<(&mut Wire, &Path), ClientError> {
        let pid = std::process::id();
        if pid != self.pid {
            // This is a forked child: the connection and the lock belong to the parent (`super::fork`).
            self.wire = None;
            self.lock = None;
            self.pid = pid;
            self.hello.pid = pid;
        }
        match &mut self.wire {
            Some(wire) => Ok((wire, &self.socket)),
            empty => {
                let (wire, welcome) =
                    handshake(&self.socket, &Request::Hello(self.hello.clone()), self.claim, deadline)?;
                // If another file has the database's name by now, the database was dropped and recreated. SQLite still
                // has the old file open, and its pages must not be committed to the new database.
                if self.identity != identity(&self.database) {
                    let why = format!(
                        "{} was dropped, and another database has its name now; close this connection",
                        self.info.name
                    );
                    return Err(Refusal::new(RefusalCode::NotFound, why).into());
                }
                outages().remove(&self.socket);
                self.info = DatabaseInfo::of(&self.hello.name, &welcome);
                (self.pipelining, self.can_confirm) = (welcome.pipelining, welcome.can_confirm);
                Ok((empty.insert(wire), &self.socket))
            }
        }
    }

    fn call(&mut self, message: &[u8], deadline: Instant) -> Result<Response, ClientError> {
        let result = self
            .ensure_connected(deadline)
            .and_then(|(wire, socket)| exchange(wire, socket, message, deadline));
        self.is_node_down = result.as_ref().is_err_and(ClientError::is_node_down);
        if matches!(result, Err(ClientError::Io { .. } | ClientError::Protocol { .. })) {
            self.wire = None;
        }
        result
    }

    /// Sends a stateless request. If the existing connection turns out to be broken, retries once on a new one: the
    /// node may have restarted.
    fn call_reconnecting(&mut self, message: &[u8], timeout: Duration) -> Result<Response, ClientError> {
        let was_connected = self.wire.is_some();
        let deadline = Instant::now() + timeout;
        match self.call(message, deadline) {
            Err(ClientError::Io { error, .. })
                if was_connected && error.kind() != io::ErrorKind::TimedOut && self.wire.is_none() =>
            {
                self.call(message, deadline)
            }
            response => response,
        }
    }

    /// Like `call_reconnecting`, but retries until the timeout while the node is down. Used for reads.
    fn call_with_retry(&mut self, message: &[u8], timeout: Duration) -> Result<Response, ClientError> {
        let deadline = Instant::now() + timeout;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self.call_reconnecting(message, remaining) {
                Err(error) if error.is_node_down() && remaining > RETRY_DELAY => sleep(RETRY_DELAY),
                response => return response,
            }
        }
    }

    fn try_lock_gate(&mut self) -> Result<bool, ClientError> {
        let err = |error| ClientError::Lock { path: self.database.clone(), error };
        let lock = match &mut self.lock {
            Some(lock) => lock,
            empty => empty.insert(GateLock::open(&self.database, false).map_err(err)?),
        };
        lock.try_lock().map_err(err)
    }

    fn unlock_gate(&mut self) {
        if let Some(lock) = &self.lock
            && lock.unlock().is_err()
        {
            self.lock = None; // Closing the file unlocks it too.
        }
        fault::point("release.unlocked");
    }

    fn try_acquire(&mut self, wait: Duration) -> Result<Grant, ClientError> {
        let wait_ms = wait.as_millis().try_into().unwrap_or(u32::MAX);
        let message = Request::Acquire { wait_ms }.encode();
        let grant = match self.call_reconnecting(&message, wait + RESPONSE_GRACE_PERIOD)? {
            Response::Granted { token, base, pages } => Grant { token, base, pages },
            Response::Refused(refusal) => return Err(refusal.into()),
            other => return Err(self.protocol_error(format!("{other:?} in response to Acquire"))),
        };
        match self.try_lock_gate() {
            Ok(true) => Ok(grant),
            Ok(false) => {
                self.release(grant, false);
                Err(Refusal::new(RefusalCode::Busy, HELD).into())
            }
            Err(error) => {
                self.release(grant, false);
                Err(error)
            }
        }
    }

    /// Fails if the connection was lost, because that also ends the lease.
    fn check_connected(&self) -> Result<(), Refusal> {
        match &self.wire {
            Some(_) if self.pid == std::process::id() => Ok(()),
            _ => Err(Refusal::new(
                RefusalCode::Unavailable,
                "the connection to the node was lost during the transaction",
            )),
        }
    }

    fn protocol_error(&mut self, reason: String) -> ClientError {
        self.wire = None;
        ClientError::Protocol { path: self.socket.clone(), reason }
    }

    /// Queries the outcome of a commit whose connection broke. Retries until the node responds or the deadline passes.
    fn resolve(&mut self, message: &[u8], why: ClientError, deadline: Instant) -> Decided {
        let mut why = why;
        loop {
            sleep(RETRY_DELAY.min(deadline.saturating_duration_since(Instant::now())));
            if Instant::now() >= deadline {
                return Outcome::Unknown(why.to_string()).into();
            }
            match self.call(message, deadline).map(Decided::try_from) {
                Ok(Ok(decided)) => return decided,
                Ok(Err(Response::Refused(refusal))) => why = refusal.into(),
                Ok(Err(other)) => why = self.protocol_error(format!("{other:?} in response to Resolve")),
                Err(error) => why = error,
            }
        }
    }
}

/// For each unreachable socket: when this process first and last found it down.
fn outages() -> MutexGuard<'static, BTreeMap<PathBuf, (Instant, Instant)>> {
    static OUTAGES: Mutex<BTreeMap<PathBuf, (Instant, Instant)>> = Mutex::new(BTreeMap::new());
    OUTAGES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records that a node is down. Returns false once that has lasted too long for a restart.
fn record_outage(socket: &Path) -> bool {
    let now = Instant::now();
    let mut outages = outages();
    let (since, last) = outages.entry(socket.to_owned()).or_insert((now, now));
    if now.duration_since(*last) > NODE_RESTART_TIMEOUT {
        *since = now; // The last failure is old, so assume a new outage.
    }
    *last = now;
    now.duration_since(*since) < NODE_RESTART_TIMEOUT
}

/// Device and inode of a file.
fn identity(path: &Path) -> Option<(u64, u64)> {
    std::fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

pub(super) fn exchange(
    wire: &mut Wire,
    socket: &Path,
    message: &[u8],
    deadline: Instant,
) -> Result<Response, ClientError> {
    let io = |error| ClientError::Io { path: socket.to_owned(), error };
    let protocol = |reason: String| ClientError::Protocol { path: socket.to_owned(), reason };
    wire.send(message, deadline).map_err(io)?;
    match message[4] {
        3 | 16 => fault::point("commit.sent"),
        6 => fault::point("part.sent"),
        _ => {}
    }
    wire.recv(deadline).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => protocol(error.to_string()),
        _ => io(error),
    })
}

/// This process's claim, which `quire run --single` passes in the environment.
pub fn claim() -> Option<u64> {
    static CLAIM: OnceLock<Option<u64>> = OnceLock::new();
    *CLAIM.get_or_init(|| std::env::var(CLAIM_VARIABLE).ok()?.parse().ok())
}

/// Requests an operation on a database's file, on a connection of its own.
pub(crate) fn request_file(socket: &Path, operation: FileOperation, hello: Hello) -> Result<(), ClientError> {
    handshake(socket, &Request::File(operation, hello), None, Instant::now() + OPEN_TIMEOUT).map(drop)
}

fn connect_to(socket: &Path, deadline: Instant) -> Result<Wire, ClientError> {
    Wire::connect(socket, proto::MAX_TURN, deadline)
        .map_err(|error| ClientError::Connect { path: socket.to_owned(), error })
}

/// The version of a node that doesn't state it. Only the last of those accepts Output.
fn probe_version(socket: &Path, deadline: Instant) -> Result<Option<ProductVersion>, ClientError> {
    let response = exchange(&mut connect_to(socket, deadline)?, socket, &Request::Output.encode(), deadline)?;
    Ok(matches!(response, Response::Summary(_)).then_some(ProductVersion::UNSTATED))
}

fn handshake(
    socket: &Path,
    hello: &Request,
    claim: Option<u64>,
    deadline: Instant,
) -> Result<(Wire, Welcome), ClientError> {
    let mut wire = connect_to(socket, deadline)?;
    let greeting = [hello.encode(), Request::Version(ProductVersion::CURRENT).encode()].concat();
    match exchange(&mut wire, socket, &greeting, deadline)? {
        Response::Welcome(welcome) => {
            let version = match welcome.version {
                Some(version) => Some(version),
                None => probe_version(socket, deadline)?,
            };
            Counterpart::Node.check(version).map_err(Refusal::from)?;
            if let Some(claim) = claim {
                let message = Request::UseClaim { claim }.encode();
                let sent = wire.send(&message, deadline);
                sent.map_err(|error| ClientError::Io { path: socket.to_owned(), error })?;
            }
            Ok((wire, welcome))
        }
        Response::Refused(refusal) => Err(refusal.into()),
        other => {
            let reason = format!("{other:?} in response to Hello");
            Err(ClientError::Protocol { path: socket.to_owned(), reason })
        }
    }
}

impl ClientError {
    /// Returns the node's refusal, or converts any other error into one.
    fn into_refusal(self) -> Refusal {
        match self {
            ClientError::Refused(refusal) => refusal,
            other => Refusal::new(RefusalCode::Unavailable, other.to_string()),
        }
    }
}

impl Gate for SocketGate {
    fn info(&self) -> &DatabaseInfo {
        &self.info
    }

    fn acquire(&mut self, wait: Duration) -> Result<Grant, Refusal> {
        self.try_acquire(wait).map_err(ClientError::into_refusal)
    }

    fn reserve(&mut self, wait: Duration) -> Option<Result<Grant, Refusal>> {
        let wait_ms = wait.as_millis().try_into().unwrap_or(u32::MAX);
        match self.call_reconnecting(&Request::Reserve { wait_ms }.encode(), wait + RESPONSE_GRACE_PERIOD) {
            Ok(Response::Granted { token, base, pages }) => Some(Ok(Grant { token, base, pages })),
            Ok(Response::Refused(refusal)) => Some(Err(refusal)),
            Ok(other) => {
                Some(Err(self.protocol_error(format!("{other:?} in response to Reserve")).into_refusal()))
            }
            Err(error) => Some(Err(error.into_refusal())),
        }
    }

    fn part(&mut self, grant: &Grant, message: Vec<u8>) -> Result<(), Refusal> {
        self.check_connected()?;
        // Each part gets a full commit timeout, so a large transaction can take as long as it keeps making progress.
        let deadline = Instant::now() + self.info.commit_deadline + RESPONSE_GRACE_PERIOD;
        let message = proto::finish_part(message, grant.token);
        match self.call(&message, deadline) {
            Ok(Response::PartAccepted { .. }) => Ok(()),
            Ok(Response::Outcome(Outcome::Refused(why) | Outcome::Unknown(why))) => {
                Err(Refusal::new(RefusalCode::Unavailable, why))
            }
            Ok(other) => Err(self.protocol_error(format!("{other:?} in response to Part")).into_refusal()),
            // This is a definite refusal: the part may be in the log, but has no effect without the final Commit.
            Err(error) => Err(error.into_refusal()),
        }
    }

    fn commit(&mut self, grant: &Grant, id: TxnId, target: WalTarget, message: Vec<u8>) -> Outcome {
        if let Err(refusal) = self.check_connected() {
            return Outcome::Refused(refusal.message);
        }
        let message = proto::finish_commit(message, grant.token, &target);
        let decided = self.await_outcome(message, &Request::Resolve { base: grant.base, target, id });
        decided.map_or_else(|refusal| Outcome::Refused(refusal.message), |decided| decided.outcome)
    }

    fn resume(&mut self, grant: &Grant, wait: Duration) -> Option<Result<(), Refusal>> {
        // Never on a new connection: while the node was down, stock SQLite could have overwritten the frames.
        self.check_connected().ok()?;
        let wait_ms = wait.as_millis().try_into().unwrap_or(u32::MAX);
        let message = Request::Resume { token: grant.token, wait_ms }.encode();
        match self.call(&message, Instant::now() + wait + RESPONSE_GRACE_PERIOD).ok()? {
            Response::Granted { token, base, pages } if *grant == (Grant { token, base, pages }) => {
                Some(Ok(()))
            }
            Response::Refused(refusal) => (refusal.code != RefusalCode::Invalid).then_some(Err(refusal)),
            other => {
                Some(Err(self.protocol_error(format!("{other:?} in response to Resume")).into_refusal()))
            }
        }
    }

    fn pipeline(&mut self) -> Option<&mut dyn PipelineGate> {
        Some(self)
    }

    fn is_replaced(&self) -> bool {
        identity(&self.database) != self.identity
    }

    fn checkpoint(&mut self) -> Result<(), Refusal> {
        request_file(&self.socket, FileOperation::Checkpoint, self.hello.clone())
            .map_err(ClientError::into_refusal)
    }

    fn lock_file(&self) -> Option<BorrowedFd<'_>> {
        self.lock.as_ref().map(GateLock::file)
    }

    fn close_lock_file(&mut self) {
        self.lock = None;
    }

    fn release(&mut self, grant: Grant, linger: bool) {
        if self.pid != std::process::id() {
            return; // This is a forked child: the lock, lease and connection belong to the parent.
        }
        self.unlock_gate();
        let message = Request::Release { token: grant.token, linger }.encode();
        if let Some(wire) = &self.wire
            && wire.send(&message, Instant::now() + RESPONSE_GRACE_PERIOD).is_err()
        {
            self.wire = None; // The node treats a closed connection as a release.
        }
    }

    fn confirm(&mut self, grant: Grant) -> Result<(), Refusal> {
        let connected = self.check_connected();
        if connected.is_err() || !self.can_confirm {
            self.release(grant, false);
            return connected;
        }
        // The node may have to apply entries before it can respond.
        self.unlock_gate();
        let deadline = Instant::now() + self.info.commit_deadline + RESPONSE_GRACE_PERIOD;
        let response = self.call(&Request::Confirm { token: grant.token }.encode(), deadline);
        match response.map_err(ClientError::into_refusal)? {
            Response::Confirmed => Ok(()),
            Response::Refused(refusal) => Err(refusal),
            other => Err(self.protocol_error(format!("{other:?} in response to Confirm")).into_refusal()),
        }
    }

    fn is_confirmed(&mut self) -> bool {
        // A timeout closes the connection, so wait as long as a commit would.
        let deadline = Instant::now() + self.info.commit_deadline + RESPONSE_GRACE_PERIOD;
        !self.can_confirm
            || self.hello.defers_confirmation
                && self.check_connected().is_ok()
                && matches!(self.call(&Request::IsConfirmed.encode(), deadline), Ok(Response::Confirmed))
    }

    fn confirm_grants(&mut self, is_on: bool) {
        let can_confirm = !is_on;
        let was_deferred = std::mem::take(&mut self.hello.defers_confirmation);
        if std::mem::replace(&mut self.hello.can_confirm, can_confirm) != can_confirm || was_deferred {
            self.wire = None;
        }
    }

    fn is_connected(&self) -> bool {
        self.check_connected().is_ok() && self.wire.as_ref().is_some_and(|wire| !wire.is_closed())
    }

    fn is_restarting(&self, refusal: &Refusal) -> bool {
        (self.is_node_down || refusal.cause == proto::Cause::Stopping) && record_outage(&self.socket)
    }

    fn reconnect(&mut self) -> Result<(), Refusal> {
        self.wire = None;
        let deadline = Instant::now() + RESPONSE_GRACE_PERIOD;
        self.ensure_connected(deadline).map(drop).map_err(ClientError::into_refusal)
    }

    fn read(&mut self, goal: ReadGoal, wait: Duration) -> Result<(u64, Duration), Refusal> {
        let wait_ms = wait.as_millis().try_into().unwrap_or(u32::MAX);
        let response =
            self.call_with_retry(&Request::Read { goal, wait_ms }.encode(), wait + RESPONSE_GRACE_PERIOD);
        match response.map_err(ClientError::into_refusal)? {
            Response::Reached { index, age_ms } => Ok((index, Duration::from_millis(age_ms.into()))),
            Response::Refused(refusal) => Err(refusal),
            other => Err(self.protocol_error(format!("{other:?} in response to Read")).into_refusal()),
        }
    }

    fn status(&mut self) -> Result<NodeStatus, Refusal> {
        match self
            .call_with_retry(&Request::Status.encode(), RESPONSE_GRACE_PERIOD)
            .map_err(ClientError::into_refusal)?
        {
            Response::Status(status) => Ok(status),
            Response::Refused(refusal) => Err(refusal),
            other => Err(self.protocol_error(format!("{other:?} in response to Status")).into_refusal()),
        }
    }
}
