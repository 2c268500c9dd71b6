//! Manages connections to peers: connects on demand, closes unresponsive connections, and reconnects with backoff.
//!
//! Several tasks share one link. One connection attempt runs at a time, in a separate task, so that a caller's timeout
//! doesn't cancel it.
//!
//! Connections come from the node's own port, which firewalls admit. But a NAT may still map that pair of ports to a container
//! that is gone, and each attempt keeps the stale entry alive. So after some attempts without a response, each also tries an
//! ephemeral port. Such a connection is kept only if the node's own port fails once more, while the peer is known to be up.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::select_ok;
use quinn::{Connection, SendStream};

use super::codec::{self, Call, MAX_CALL_BYTES, StreamKind};
use super::delivery::Delivery;
use super::eager::EagerMembers;
use super::endpoint::Endpoint;
use super::frame::{self, FrameError, FrameReader};
use super::pack::Packer;
use super::snapshot::Offers;
use super::tls;
use crate::read::AnnouncedCommit;
use crate::resign::Resignation;
use crate::{Incarnation, Incompatible, Message, NodeId, RequestError, StateMachine};

/// Consecutive timed-out calls after which a connection is closed.
const MAX_UNANSWERED_CALLS: u32 = 3;
const BACKOFF_MIN: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// Consecutive attempts without a response, after which an ephemeral port is tried too.
const TIMEOUTS_BEFORE_EPHEMERAL_PORT: u32 = 2;
/// How long a member may be unreachable before a warning is logged.
const OUTAGE_WARNING_DELAY: Duration = Duration::from_secs(10);
/// How long a peer gets whole commands after it failed to restore a shortened one.
const MISSING_CONTENT_COOLDOWN: Duration = Duration::from_secs(10);
/// If a host name has several addresses, the delay between starting the connection attempts (RFC 8305).
const CONNECT_STAGGER: Duration = Duration::from_millis(250);
/// Once there are this many links, unused links (to members' former addresses) are evicted.
const MAX_LINKS: usize = 1024;

/// Why a link has no connection or can't open a stream. No request has been sent in either case.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    /// A failed attempt to connect. Until the backoff ends, all callers get the same cause.
    #[error("{peer} at {addr}: {cause}")]
    Connect { peer: String, addr: String, cause: Arc<ConnectError> },
    #[error("the cluster key was rotated during the handshake")]
    KeyRotated,
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error(transparent)]
    OpenStream(#[from] quinn::ConnectionError),
    #[error(transparent)]
    SendHello(#[from] quinn::WriteError),
}

impl From<LinkError> for RequestError {
    fn from(error: LinkError) -> Self {
        if let LinkError::Connect { peer, cause, .. } = &error
            && peer.as_str() == tls::ANY_NODE
        {
            match &**cause {
                ConnectError::Incompatible(why) => return RequestError::Incompatible(*why),
                ConnectError::Handshake(handshake) if tls::is_certificate_error(handshake) => {
                    return RequestError::KeyMismatch(error.to_string());
                }
                _ => {}
            }
        }
        RequestError::Unreachable(error.to_string())
    }
}

/// Why an attempt to connect failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("no response within {0:?}")]
    Timeout(Duration),
    #[error(transparent)]
    Resolve(#[from] std::io::Error),
    #[error("the host name has no address of the IP version that this node listens on")]
    NoAddress,
    #[error("this node is shutting down")]
    ShuttingDown,
    #[error(transparent)]
    Start(#[from] quinn::ConnectError),
    #[error(transparent)]
    Incompatible(Incompatible),
    #[error(transparent)]
    Handshake(quinn::ConnectionError),
}

impl From<quinn::ConnectionError> for ConnectError {
    fn from(error: quinn::ConnectionError) -> Self {
        if tls::is_version_mismatch(&error) {
            ConnectError::Incompatible(Incompatible)
        } else {
            ConnectError::Handshake(error)
        }
    }
}

/// What a connection carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    Control,
    Data,
    Bulk,
}

/// Identifies a link by its peer (if known), address and lane.
type LinkKey = (Option<NodeId>, String, Lane);

/// Addresses that members have announced, which may be newer than the membership's.
type AnnouncedAddresses = Mutex<HashMap<NodeId, String>>;

/// The members whose last handshake, on any link, found no protocol version in common.
type IncompatiblePeers = Mutex<HashSet<NodeId>>;

/// All links of a node.
pub(crate) struct Links {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) node: NodeId,
    connect_timeout: Duration,
    links: Mutex<HashMap<LinkKey, Arc<Link>>>,
    /// Addresses of members that this node knows only from a snapshot that it has not installed yet.
    offered: Mutex<HashMap<NodeId, String>>,
    moved: Arc<AnnouncedAddresses>,
    incompatible: Arc<IncompatiblePeers>,
    pub(crate) eager: EagerMembers,
    pub(crate) offers: Arc<Offers>,
    pub(crate) announced: Arc<AnnouncedCommit>,
    /// The highest commit index that a leader has sent to this process.
    pub(crate) leader_commit: AnnouncedCommit,
    pub(crate) resignation: Arc<Resignation>,
}

/// A link to one peer, on one lane.
pub(crate) struct Link {
    endpoint: Arc<Endpoint>,
    node: NodeId,
    peer: Option<NodeId>,
    /// The peer's address in the membership.
    addr: String,
    moved: Arc<AnnouncedAddresses>,
    incompatible: Arc<IncompatiblePeers>,
    server_name: String,
    lane: Lane,
    connect_timeout: Duration,
    current: Mutex<Option<Connection>>,
    connecting: tokio::sync::Mutex<Backoff>,
    /// Consecutive calls that have timed out.
    unanswered: AtomicU32,
    /// How often entries or a snapshot were found to be getting through.
    deliveries: AtomicU64,
    /// When the peer last responded to a call or request.
    responded_at: Mutex<Option<Instant>>,
    /// When the peer last failed to restore a shortened command.
    missing_content_at: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Backoff {
    failures: u32,
    /// How many of the last attempts have timed out, in a row.
    timeouts: u32,
    /// When the outage began. Cleared once the outage has been logged.
    since: Option<Instant>,
    /// The end of the backoff, and the failure that started it.
    until: Option<(Instant, Arc<ConnectError>)>,
}

impl Links {
    pub(crate) fn new(
        endpoint: Arc<Endpoint>,
        node: NodeId,
        connect_timeout: Duration,
        announced: Arc<AnnouncedCommit>,
    ) -> Self {
        let (links, moved, offered) = (Mutex::default(), Arc::default(), Mutex::default());
        let (eager, offers, leader_commit) =
            (EagerMembers::default(), Arc::default(), AnnouncedCommit::default());
        Links {
            endpoint,
            node,
            connect_timeout,
            links,
            moved,
            incompatible: Arc::default(),
            offered,
            eager,
            offers,
            announced,
            leader_commit,
            resignation: Arc::default(),
        }
    }

    /// The link to `peer` (`None`: any node of the cluster) at `addr`.
    pub(crate) fn to(&self, peer: Option<NodeId>, addr: &str, lane: Lane) -> Arc<Link> {
        let mut links = self.links.lock().unwrap_or_else(|e| e.into_inner());
        if links.len() >= MAX_LINKS {
            links.retain(|_, l| Arc::strong_count(l) > 1);
        }
        let make = || {
            Arc::new(Link {
                endpoint: self.endpoint.clone(),
                node: self.node,
                peer,
                addr: addr.to_string(),
                moved: self.moved.clone(),
                incompatible: self.incompatible.clone(),
                server_name: peer.map_or(tls::ANY_NODE.to_string(), tls::node_name),
                lane,
                connect_timeout: self.connect_timeout,
                current: Mutex::default(),
                connecting: tokio::sync::Mutex::default(),
                unanswered: AtomicU32::new(0),
                deliveries: AtomicU64::new(0),
                responded_at: Mutex::default(),
                missing_content_at: Mutex::default(),
            })
        };
        links.entry((peer, addr.to_string(), lane)).or_insert_with(make).clone()
    }
}

impl Links {
    /// Records a member's address from a snapshot offer.
    pub(crate) fn record_offered_address(&self, peer: NodeId, addr: &str) {
        let mut offered = self.offered.lock().unwrap_or_else(|e| e.into_inner());
        if offered.len() < MAX_LINKS {
            offered.insert(peer, addr.to_string());
        }
    }

    /// A member's address, as recorded from a snapshot offer.
    pub(crate) fn offered_address(&self, peer: NodeId) -> Option<String> {
        self.offered.lock().unwrap_or_else(|e| e.into_inner()).get(&peer).cloned()
    }

    /// Records that a member has announced the address `addr`. All links to the member then alternate between `addr`
    /// and their original address: either may be the current address, and TLS verifies the member's identity.
    pub(crate) fn record_move(&self, peer: NodeId, addr: &str) {
        let before = self.moved.lock().unwrap_or_else(|e| e.into_inner()).insert(peer, addr.to_string());
        if before.as_deref() == Some(addr) {
            return;
        }
        let links = self.links.lock().unwrap_or_else(|e| e.into_inner());
        for link in links.values().filter(|l| l.peer == Some(peer) && (before.is_some() || l.addr != addr)) {
            // The open connection leads to the old address.
            if let Some(c) = link.current.lock().unwrap_or_else(|e| e.into_inner()).take() {
                c.close(0u32.into(), b"moved");
            }
        }
    }

    /// How long ago a peer last responded to a call or request. `None` if no connection to it is open.
    pub(crate) fn silence(&self, peer: NodeId) -> Option<Duration> {
        let links = self.links.lock().unwrap_or_else(|e| e.into_inner());
        let open = links.values().filter(|link| link.peer == Some(peer) && link.live().is_some());
        let responses = open.map(|link| *link.responded_at.lock().unwrap_or_else(|e| e.into_inner()));
        responses.map(|at| at.map_or(Duration::MAX, |at| at.elapsed())).min()
    }

    /// See [`crate::Raft::is_incompatible`].
    pub(crate) fn is_incompatible(&self, peer: NodeId) -> bool {
        self.incompatible.lock().unwrap_or_else(|e| e.into_inner()).contains(&peer)
    }

    /// See [`crate::Raft::deliveries`].
    pub(crate) fn deliveries(&self, peer: NodeId) -> u64 {
        let links = self.links.lock().unwrap_or_else(|e| e.into_inner());
        let to_peer = links.values().filter(|link| link.peer == Some(peer));
        to_peer.map(|link| link.deliveries.load(Ordering::Relaxed)).sum()
    }

    /// Closes the connections to a peer whose process has exited, so that pending requests fail.
    pub(crate) fn disconnect(&self, peer: NodeId) {
        self.close_matching(Some(peer), |_| true);
    }

    /// Called when a peer connects. If the peer has restarted, closes the connections to its previous process, which
    /// would never respond.
    pub(crate) fn close_stale(&self, peer: NodeId, connection: &Connection) {
        let process = tls::certificate(connection);
        self.close_matching(Some(peer), |other| tls::certificate(other) != process);
    }

    /// Closes connections to peers whose key was retired.
    pub(crate) fn close_untrusted(&self) {
        self.close_matching(None, |connection| !self.endpoint.trusts(connection));
    }

    /// Closes the connections to `peer` (`None`: any peer) that match the predicate.
    fn close_matching(&self, peer: Option<NodeId>, should_close: impl Fn(&Connection) -> bool) {
        let links = self.links.lock().unwrap_or_else(|e| e.into_inner());
        for link in links.values().filter(|link| peer.is_none() || link.peer == peer) {
            let mut current = link.current.lock().unwrap_or_else(|e| e.into_inner());
            if let Some(c) = current.take_if(|c| should_close(c)) {
                c.close(0u32.into(), b"the process has ended");
            }
        }
    }

    /// Closes and drops all connections, because a remaining connection would keep its UDP socket open.
    pub(crate) fn clear(&self) {
        let links = std::mem::take(&mut *self.links.lock().unwrap_or_else(|e| e.into_inner()));
        for link in links.into_values() {
            if let Some(c) = link.current.lock().unwrap_or_else(|e| e.into_inner()).take() {
                c.close(0u32.into(), b"shutdown");
            }
        }
    }
}

impl Link {
    fn live(&self) -> Option<Connection> {
        let mut current = self.current.lock().unwrap_or_else(|e| e.into_inner());
        if current.as_ref().is_some_and(|c| c.close_reason().is_some()) {
            *current = None;
        }
        current.clone()
    }

    /// Returns the live connection, or connects.
    pub(crate) async fn connection(self: &Arc<Self>) -> Result<Connection, LinkError> {
        if let Some(c) = self.live() {
            return Ok(c);
        }
        let link = self.clone();
        let attempt = tokio::spawn(async move { link.connect().await });
        attempt.await?
    }

    async fn connect(&self) -> Result<Connection, LinkError> {
        let mut backoff = self.connecting.lock().await;
        if let Some(c) = self.live() {
            return Ok(c);
        }
        let failed =
            |cause| LinkError::Connect { peer: self.server_name.clone(), addr: self.addr.clone(), cause };
        if let Some((until, cause)) = &backoff.until
            && Instant::now() < *until
        {
            return Err(failed(cause.clone()));
        }
        let attempt = self.attempt(&backoff).await;
        self.record_compatibility(&attempt);
        match attempt {
            Ok(c) if !self.endpoint.trusts(&c) => Err(LinkError::KeyRotated),
            Ok(c) => {
                *backoff = Backoff::default();
                self.unanswered.store(0, Ordering::Relaxed);
                *self.current.lock().unwrap_or_else(|e| e.into_inner()) = Some(c.clone());
                tracing::debug!(peer = self.server_name, addr = self.addr, lane = ?self.lane, "connected");
                Ok(c)
            }
            Err(e) => {
                if backoff.failures == 0 {
                    backoff.since = Some(Instant::now());
                }
                // Don't warn about a member that is only restarting.
                if backoff.since.take_if(|since| since.elapsed() > OUTAGE_WARNING_DELAY).is_some() {
                    tracing::warn!(peer = self.server_name, addr = self.addr, error = %e, "can't connect");
                }
                let delay = BACKOFF_MIN * 2u32.pow(backoff.failures.min(5));
                backoff.failures = backoff.failures.saturating_add(1);
                let is_timeout = matches!(e, ConnectError::Timeout(_));
                backoff.timeouts = if is_timeout { backoff.timeouts.saturating_add(1) } else { 0 };
                let cause = Arc::new(e);
                backoff.until = Some((Instant::now() + delay.min(BACKOFF_MAX), cause.clone()));
                Err(failed(cause))
            }
        }
    }

    fn record_compatibility(&self, attempt: &Result<Connection, ConnectError>) {
        let Some(peer) = self.peer else { return };
        let mut incompatible = self.incompatible.lock().unwrap_or_else(|e| e.into_inner());
        if !matches!(attempt, Err(ConnectError::Incompatible(_))) {
            incompatible.remove(&peer);
        } else if incompatible.insert(peer) {
            tracing::warn!(peer, addr = self.addr, "can't work with this member: {Incompatible}");
        }
    }

    async fn attempt(&self, backoff: &Backoff) -> Result<Connection, ConnectError> {
        let endpoint = self.endpoint.get().ok_or(ConnectError::ShuttingDown)?;
        let from_own_port = async |limit| {
            let connected = tokio::time::timeout(limit, self.handshake(&endpoint, backoff.failures)).await;
            connected.unwrap_or(Err(ConnectError::Timeout(limit)))
        };
        if backoff.timeouts < TIMEOUTS_BEFORE_EPHEMERAL_PORT {
            return from_own_port(self.connect_timeout).await;
        }
        let from_ephemeral_port = async {
            tokio::time::sleep(CONNECT_STAGGER.min(self.connect_timeout / 4)).await;
            self.handshake(&self.endpoint.on_ephemeral_port().ok()?, backoff.failures).await.ok()
        };
        let ephemeral = tokio::select! {
            biased;
            connected = from_own_port(self.connect_timeout) => return connected,
            Some(connection) = from_ephemeral_port => connection,
        };
        // The peer may have started between the two handshakes.
        if let Ok(connection) = from_own_port(2 * (CONNECT_STAGGER + ephemeral.rtt())).await {
            return Ok(connection);
        }
        tracing::info!(
            peer = self.server_name,
            addr = self.addr,
            "connected from an ephemeral port, as the peer doesn't respond to this node's own"
        );
        Ok(ephemeral)
    }

    async fn handshake(&self, endpoint: &quinn::Endpoint, attempt: u32) -> Result<Connection, ConnectError> {
        let moved = self.peer.and_then(|id| {
            self.moved
                .lock()
                .unwrap_or_else(|e| e.into_inner())
                .get(&id)
                .filter(|_| attempt.is_multiple_of(2))
                .cloned()
        });
        let addrs = tokio::net::lookup_host(moved.as_ref().unwrap_or(&self.addr)).await?;
        let v4 = self.endpoint.local_addr().is_ipv4();
        let addrs: Vec<_> = addrs.filter(|a| a.is_ipv4() || !v4).collect();
        let connect = async |addr| {
            let connecting = endpoint.connect(addr, &self.server_name)?;
            connecting.await.map_err(ConnectError::from)
        };
        let stagger = CONNECT_STAGGER.min(self.connect_timeout / 2 / addrs.len().max(1) as u32);
        let connected = first_success(addrs.into_iter().map(connect), stagger).await;
        connected.unwrap_or(Err(ConnectError::NoAddress))
    }

    /// Opens a stream of the given kind.
    pub(crate) async fn open(
        self: &Arc<Self>,
        kind: StreamKind,
    ) -> Result<(SendStream, FrameReader), LinkError> {
        let connection = self.connection().await?;
        self.open_on(&connection, kind).await
    }

    /// Opens a stream of the given kind on one of this link's connections.
    async fn open_on(
        &self,
        connection: &Connection,
        kind: StreamKind,
    ) -> Result<(SendStream, FrameReader), LinkError> {
        let (mut send, recv) = connection.open_bi().await?;
        send.write_all(&codec::hello(kind, self.node)).await?;
        let incarnation = self.endpoint.participation.borrow().incarnation;
        send.write_all(&Incarnation::encode(incarnation).to_le_bytes()).await?;
        Ok((send, FrameReader::new(recv)))
    }

    /// Opens an append stream, with its packer.
    pub(crate) async fn open_appends(
        self: &Arc<Self>,
        machine: &Arc<dyn StateMachine>,
    ) -> Result<(SendStream, FrameReader, Packer, Delivery), LinkError> {
        let connection = self.connection().await?;
        let (send, responses) = self.open_on(&connection, StreamKind::Append).await?;
        let delivery = Delivery::new(connection.clone());
        Ok((send, responses, self.packer(connection, machine), delivery))
    }

    fn packer(self: &Arc<Self>, connection: Connection, machine: &Arc<dyn StateMachine>) -> Packer {
        let abridge = {
            let (link, machine) = (self.clone(), machine.clone());
            move |command: &Bytes| if link.needs_whole_commands() { None } else { machine.abridge(command) }
        };
        let (link, machine) = (self.clone(), machine.clone());
        let find_pages = move |command: &Bytes| {
            if link.needs_whole_commands() { None } else { machine.page_layout(command) }
        };
        Packer::new(move || connection.rtt(), Box::new(abridge), Box::new(find_pages))
    }

    /// Whether the peer has recently failed to restore an abridged or delta-encoded command.
    fn needs_whole_commands(&self) -> bool {
        let missing_content_at = *self.missing_content_at.lock().unwrap_or_else(|e| e.into_inner());
        missing_content_at.is_some_and(|at| at.elapsed() < MISSING_CONTENT_COOLDOWN)
    }

    /// Records that entries or a snapshot are getting through to the peer.
    pub(crate) fn record_delivery(&self) {
        self.deliveries.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that the peer could not restore a shortened command, so that it gets whole ones for a while.
    pub(crate) fn record_missing_content(&self) {
        *self.missing_content_at.lock().unwrap_or_else(|e| e.into_inner()) = Some(Instant::now());
    }

    /// Sends one frame and receives one. The caller applies the timeout, and reports it through
    /// [`Link::record_timeout`].
    pub(crate) async fn exchange(
        self: &Arc<Self>,
        kind: StreamKind,
        message: Message,
        max: usize,
    ) -> Result<Bytes, RequestError> {
        let Message { since, body } = message;
        let connection = self.connection().await?;
        if tls::version(&connection) < since {
            return Err(RequestError::PeerTooOld);
        }
        let (mut send, mut recv) = self.open_on(&connection, kind).await?;
        let lost = |error| match error {
            FrameError::Foreign => RequestError::Foreign,
            error => RequestError::Lost(error.to_string()),
        };
        frame::write(&mut send, body).await.map_err(lost)?;
        // Fails only if the stream is gone, which the read reports.
        let _ = send.finish();
        let response = recv.expect_frame(max).await.map_err(lost)?;
        self.unanswered.store(0, Ordering::Relaxed);
        *self.responded_at.lock().unwrap_or_else(|e| e.into_inner()) = Some(Instant::now());
        Ok(response)
    }

    /// As [`Link::exchange`], for a call.
    pub(crate) async fn call(self: &Arc<Self>, call: Call) -> Result<Bytes, RequestError> {
        self.exchange(StreamKind::Call, codec::call(&call).into(), MAX_CALL_BYTES).await
    }

    /// Records a timed-out call. After a few in a row, closes the connection without waiting for its idle timeout: the
    /// peer may have restarted.
    pub(crate) fn record_timeout(&self) {
        if self.unanswered.fetch_add(1, Ordering::Relaxed) + 1 >= MAX_UNANSWERED_CALLS {
            let mut current = self.current.lock().unwrap_or_else(|e| e.into_inner());
            if let Some(c) = current.take() {
                tracing::warn!(
                    peer = self.server_name,
                    addr = self.addr,
                    "calls keep timing out; reconnecting"
                );
                c.close(0u32.into(), b"no responses");
            }
            self.unanswered.store(0, Ordering::Relaxed);
        }
    }
}

/// Runs the attempts with staggered starts, as a dead address hangs instead of failing. Returns the first success, or
/// else the last error.
async fn first_success<T, E>(
    attempts: impl Iterator<Item = impl Future<Output = Result<T, E>>>,
    stagger: Duration,
) -> Option<Result<T, E>> {
    let delayed = attempts.zip(0..).map(|(attempt, n)| {
        Box::pin(async move {
            if n > 0 {
                tokio::time::sleep(stagger * n).await;
            }
            attempt.await
        })
    });
    let delayed: Vec<_> = delayed.collect();
    if delayed.is_empty() { None } else { Some(select_ok(delayed).await.map(|(first, _)| first)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::endpoint::bind;
    use crate::{ClusterKey, Peer, RaftConfig};
    use std::net::SocketAddr;
    use tokio::net::UdpSocket;

    /// Connects through a relay that passes the packets which `admits` accepts. Source ports are numbered as they
    /// appear, so 0 is the node's own. `admits` gets a packet's port, and how many have appeared. Returns the port that has
    /// connected.
    async fn connect_through(admits: impl Fn(usize, usize) -> bool + Send + 'static) -> usize {
        let config = |id| {
            let key = ClusterKey::from_bytes([1; 32]);
            RaftConfig::new(id, "unused", ([127, 0, 0, 1], 0).into(), Peer::default(), key)
        };
        let (local, remote) = (Arc::new(bind(&config(1)).await.unwrap()), bind(&config(2)).await.unwrap());
        let front = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let (addr, target) = (front.local_addr().unwrap().to_string(), remote.local_addr());
        // Each source has a socket of its own towards the peer, as in a NAT.
        let flows = Arc::new(Mutex::new(Vec::<(SocketAddr, Arc<UdpSocket>)>::new()));
        let relay_flows = flows.clone();
        tokio::spawn(async move {
            let mut packet = vec![0; 1 << 16];
            while let Ok((len, source)) = front.recv_from(&mut packet).await {
                let known = relay_flows.lock().unwrap().iter().position(|(it, _)| *it == source);
                if known.is_none() {
                    let back = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
                    relay_flows.lock().unwrap().push((source, back.clone()));
                    let front = front.clone();
                    tokio::spawn(async move {
                        let mut packet = vec![0; 1 << 16];
                        while let Ok(len) = back.recv(&mut packet).await {
                            let _ = front.send_to(&packet[..len], source).await;
                        }
                    });
                }
                let flows = relay_flows.lock().unwrap().clone();
                let port = known.unwrap_or(flows.len() - 1);
                if admits(port, flows.len()) {
                    let _ = flows[port].1.send_to(&packet[..len], target).await;
                }
            }
        });
        let (sources, mut source) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(incoming) = remote.get().unwrap().accept().await {
                let sources = sources.clone();
                tokio::spawn(async move {
                    let connection = incoming.await.ok()?;
                    let _stream = connection.accept_bi().await.ok()?;
                    sources.send(connection.remote_address()).ok()
                });
            }
        });
        let link = Links::new(local, 1, Duration::from_millis(500), Arc::default()).to(
            Some(2),
            &addr,
            Lane::Control,
        );
        let connected = async {
            loop {
                match link.open(StreamKind::Call).await {
                    Ok(_stream) => return source.recv().await.unwrap(),
                    Err(_) => tokio::time::sleep(BACKOFF_MIN).await,
                }
            }
        };
        let source = tokio::time::timeout(Duration::from_secs(60), connected).await.unwrap();
        flows.lock().unwrap().iter().position(|(_, back)| back.local_addr().unwrap() == source).unwrap()
    }

    /// A stale NAT entry can have this effect.
    #[tokio::test]
    async fn a_peer_that_never_hears_the_own_port_is_reached_from_another() {
        assert_ne!(connect_through(|port, _| port > 0).await, 0);
    }

    #[tokio::test]
    async fn a_firewall_may_admit_only_the_own_port_also_after_an_outage() {
        assert_eq!(connect_through(|port, ports| port == 0 && ports > 2).await, 0);
    }

    #[tokio::test]
    async fn a_dead_address_does_not_hide_the_next_one() {
        let connect = async |address: &'static str| match address {
            "dead" => std::future::pending().await,
            "refusing" => Err(address.to_owned()),
            _ => Ok(address),
        };
        let first =
            |all: &'static [&str]| first_success(all.iter().copied().map(connect), Duration::from_millis(1));
        assert_eq!(first(&["dead", "refusing", "live"]).await, Some(Ok("live")));
        assert_eq!(first(&["refusing"]).await, Some(Err("refusing".into())));
        assert_eq!(first(&[]).await, None);
    }
}
