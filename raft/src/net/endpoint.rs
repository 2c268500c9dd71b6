//! The QUIC endpoint and its tuning.
//!
//! | setting | value | why |
//! |---|---|---|
//! | windows | 2 × the append window per stream, 4 × per connection | the append window (`appends.rs`) should be the limit, not QUIC's flow control |
//! | initial congestion window | 256 KiB | packets are paced by window and round trip: with the default of 14 KB, a commit of a few pages takes two round trips over a long distance |
//! | initial RTT | 20 ms | members are usually close to each other; the default of 333 ms slows loss recovery of the first packets |
//! | idle timeout | see [`idle_timeout`] | a dead peer's connection must close, so that pending requests fail |
//! | keep-alive | a third of the idle timeout | an idle, healthy connection must stay open |
//! | acknowledgements | after 64 packets or 5 ms | an append's response carries them; separate ACKs double the packets |
//! | packet size | probed up to jumbo frames | a page then takes one packet instead of three |
//! | streams | 256 bidirectional, 0 unidirectional | bounds what one peer can have in flight |
//! | datagrams | off | not used |

use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn_proto::HashedConnectionIdGenerator;
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;
use tokio::sync::watch;

use super::socket::{MAX_PACKET_BYTES, Sent, Socket};
use super::tls::{self, Tls};
use crate::{ClusterKey, Participation, RaftConfig, StartError};

/// The maximum number of streams that one peer may have open on one connection.
const MAX_STREAMS: u32 = 256;

/// How long a connection may be silent before it is closed.
pub(crate) fn idle_timeout(config: &RaftConfig) -> Duration {
    (config.election_max * 2).clamp(Duration::from_secs(4), Duration::from_secs(30))
}

/// The maximum number of packets that a peer leaves unacknowledged, and the maximum delay.
const ACK_THRESHOLD: u32 = 64;
const ACK_DELAY: Duration = Duration::from_millis(5);

/// The initial congestion window, in bytes.
const INITIAL_WINDOW: u64 = 256 << 10;

/// The socket buffer size to request, in each direction.
const SOCKET_BUFFER_BYTES: libc::c_int = 4 << 20;
/// How long to retry binding an address that a previous process still holds.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);

/// The node's QUIC endpoint. All access to the socket goes through this type, so that closing it frees the address.
pub(crate) struct Endpoint {
    current: Mutex<Option<quinn::Endpoint>>,
    /// For connections from other ports.
    client: Mutex<quinn::ClientConfig>,
    addr: SocketAddr,
    sent: Arc<Sent>,
    verifier: watch::Sender<Verifier>,
    pub(crate) participation: watch::Sender<Participation>,
}

/// Checks a peer's certificate against the trusted secrets.
type Verifier = Arc<dyn ClientCertVerifier>;

impl Endpoint {
    /// Switches to another key for new connections.
    pub(crate) fn set_key(&self, config: &RaftConfig, key: &ClusterKey) -> Result<(), StartError> {
        let (server, client, verifier) = configure(config, key)?;
        if let Some(endpoint) = &mut *self.current.lock().unwrap_or_else(|e| e.into_inner()) {
            endpoint.set_server_config(Some(server));
            endpoint.set_default_client_config(client.clone());
        }
        *self.client.lock().unwrap_or_else(|e| e.into_inner()) = client;
        self.verifier.send_replace(verifier);
        Ok(())
    }

    /// Whether the current key still trusts a connection's peer.
    pub(crate) fn trusts(&self, connection: &quinn::Connection) -> bool {
        let verifier = self.verifier.borrow().clone();
        tls::certificate(connection)
            .is_some_and(|leaf| verifier.verify_client_cert(&leaf, &[], UnixTime::now()).is_ok())
    }

    /// Resolves once the current key no longer trusts the peer.
    pub(crate) async fn wait_until_untrusted(&self, connection: &quinn::Connection) {
        let mut changes = self.verifier.subscribe();
        // The sender lives as long as `self`.
        while self.trusts(connection) && changes.changed().await.is_ok() {}
    }

    /// The endpoint, unless closed.
    pub(crate) fn get(&self) -> Option<quinn::Endpoint> {
        self.current.lock().unwrap_or_else(|e| e.into_inner()).clone()
    }

    /// An endpoint on an ephemeral port, which accepts no connections. Its socket closes with its last connection.
    pub(crate) fn on_ephemeral_port(&self) -> std::io::Result<quinn::Endpoint> {
        let mut addr = self.addr;
        addr.set_port(0);
        let mut endpoint =
            open(UdpSocket::bind(addr)?, quinn::EndpointConfig::default(), None, self.sent.clone())?;
        endpoint.set_default_client_config(self.client.lock().unwrap_or_else(|e| e.into_inner()).clone());
        Ok(endpoint)
    }

    /// The bound address.
    pub(crate) fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    /// Counters of the traffic sent.
    pub(crate) fn sent(&self) -> &Sent {
        &self.sent
    }

    /// Closes all connections, and waits briefly for the peers to be notified.
    pub(crate) async fn close(&self) {
        let current = self.current.lock().unwrap_or_else(|e| e.into_inner()).take();
        if let Some(endpoint) = current {
            endpoint.close(0u32.into(), b"shutdown");
            let _ = tokio::time::timeout(Duration::from_secs(2), endpoint.wait_idle()).await;
        }
    }
}

/// Requests socket buffers that hold a burst of appends: packets that overflow them are dropped, and loss costs
/// milliseconds. The system's limits (`net.core.rmem_max`, `wmem_max`) apply, unless the process may exceed them.
fn enlarge_buffers(socket: &UdpSocket) {
    let size: libc::c_int = SOCKET_BUFFER_BYTES;
    let set = |option: libc::c_int| {
        // SAFETY: the descriptor is open for as long as `socket` is borrowed; the value is a C int that lives across
        // the call, and its size is passed along.
        unsafe {
            libc::setsockopt(
                socket.as_raw_fd(),
                libc::SOL_SOCKET,
                option,
                std::ptr::from_ref(&size).cast(),
                size_of::<libc::c_int>() as libc::socklen_t,
            ) == 0
        }
    };
    for (force, plain) in [(libc::SO_RCVBUFFORCE, libc::SO_RCVBUF), (libc::SO_SNDBUFFORCE, libc::SO_SNDBUF)] {
        // The `FORCE` option needs `CAP_NET_ADMIN`. Smaller buffers only cost speed.
        let _ = set(force) || set(plain);
    }
}

async fn bind_socket(addr: SocketAddr) -> std::io::Result<UdpSocket> {
    let start = Instant::now();
    let mut is_logged = false;
    loop {
        match UdpSocket::bind(addr) {
            Err(e) if e.kind() == std::io::ErrorKind::AddrInUse && start.elapsed() < BIND_TIMEOUT => {
                if !std::mem::replace(&mut is_logged, true) {
                    tracing::warn!("{addr} (UDP) is in use; retrying for up to {BIND_TIMEOUT:?}");
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            done => return done,
        }
    }
}

fn network(what: &str, error: &dyn std::fmt::Display) -> StartError {
    StartError::Network(format!("{what}: {error}"))
}

fn configure(
    config: &RaftConfig,
    key: &ClusterKey,
) -> Result<(quinn::ServerConfig, quinn::ClientConfig, Verifier), StartError> {
    let tls =
        Tls::new(key, config.node_id, config.protocols.clone()).map_err(|e| network("certificates", &e))?;
    let transport = Arc::new(transport(config)?);
    let crypto = QuicServerConfig::try_from(tls.server).map_err(|e| network("TLS", &e))?;
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    server.transport_config(transport.clone());
    server.migration(false);
    let crypto = QuicClientConfig::try_from(tls.client).map_err(|e| network("TLS", &e))?;
    let mut client = quinn::ClientConfig::new(Arc::new(crypto));
    client.transport_config(transport);
    Ok((server, client, tls.verifier))
}

/// Binds an endpoint that acts as both server and client on one socket.
pub(crate) async fn bind(config: &RaftConfig) -> Result<Endpoint, StartError> {
    let (server, client, verifier) = configure(config, &config.key)?;
    let socket = bind_socket(config.listen).await;
    let socket = socket.map_err(|error| StartError::Address { address: config.listen, error })?;
    let addr = socket.local_addr().map_err(|e| network("address", &e))?;
    let sent = Arc::<Sent>::default();
    let endpoint = open(socket, with_stable_keys(config), Some(server), sent.clone());
    let mut endpoint = endpoint.map_err(|e| network(&config.listen.to_string(), &e))?;
    endpoint.set_default_client_config(client.clone());
    let (verifier, participation) = (watch::Sender::new(verifier), watch::Sender::new(config.participation));
    Ok(Endpoint {
        current: Mutex::new(Some(endpoint)),
        client: Mutex::new(client),
        addr,
        sent,
        verifier,
        participation,
    })
}

/// Lets a restarted node reset its peers' old connections. That takes both keys, as quinn drops a packet in silence
/// unless it recognizes the connection id.
fn with_stable_keys(config: &RaftConfig) -> quinn::EndpointConfig {
    let reset_key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &config.key.reset_key(config.node_id));
    let id_key = config.key.connection_id_key();
    let mut endpoint = quinn::EndpointConfig::new(Arc::new(reset_key));
    endpoint.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
    endpoint
}

fn open(
    socket: UdpSocket,
    mut config: quinn::EndpointConfig,
    server: Option<quinn::ServerConfig>,
    sent: Arc<Sent>,
) -> std::io::Result<quinn::Endpoint> {
    let runtime =
        quinn::default_runtime().ok_or_else(|| std::io::Error::other("not inside a tokio runtime"))?;
    enlarge_buffers(&socket);
    config.max_udp_payload_size(MAX_PACKET_BYTES).map_err(std::io::Error::other)?;
    quinn::Endpoint::new_with_abstract_socket(config, server, Arc::new(Socket::new(socket, sent)?), runtime)
}

fn transport(config: &RaftConfig) -> Result<quinn::TransportConfig, StartError> {
    let window = config.limits.append_window_bytes.max(config.limits.append_frame_bytes) as u64;
    let var = |n: u64| quinn::VarInt::from_u64(n).map_err(|e| StartError::Network(e.to_string()));
    let idle = idle_timeout(config);
    let mut acks = quinn::AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(ACK_THRESHOLD.into()).max_ack_delay(Some(ACK_DELAY));
    let mut probes = quinn::MtuDiscoveryConfig::default();
    probes.upper_bound(MAX_PACKET_BYTES);
    let mut t = quinn::TransportConfig::default();
    let mut congestion = quinn::congestion::CubicConfig::default();
    congestion.initial_window(INITIAL_WINDOW);
    t.ack_frequency_config(Some(acks)).mtu_discovery_config(Some(probes));
    t.congestion_controller_factory(Arc::new(congestion));
    t.max_concurrent_bidi_streams(MAX_STREAMS.into())
        .max_concurrent_uni_streams(0u32.into())
        .stream_receive_window(var(window * 2)?)
        .receive_window(var(window * 4)?)
        .send_window(window * 4)
        .initial_rtt(Duration::from_millis(20))
        .max_idle_timeout(Some(
            idle.try_into().map_err(|e| StartError::Network(format!("idle timeout: {e}")))?,
        ))
        .keep_alive_interval(Some(idle / 3))
        .datagram_receive_buffer_size(None);
    Ok(t)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Peer;
    use tokio::runtime::Builder;

    /// A request to its address must not have to wait for a timeout.
    #[test]
    fn a_restarted_node_resets_the_connections_of_its_previous_process() {
        let config = |id, address| {
            RaftConfig::new(id, "unused", address, Peer::default(), ClusterKey::from_bytes([1; 32]))
        };
        let runtime = || Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (survivor, killed, any_port) = (runtime(), runtime(), SocketAddr::from(([127, 0, 0, 1], 0)));
        let local = survivor.block_on(bind(&config(1, any_port))).unwrap();
        let remote = killed.block_on(bind(&config(2, any_port))).unwrap();
        let address = remote.local_addr();
        let accepting = killed.spawn(async move { remote.get().unwrap().accept().await.unwrap().await });
        let connecting = async { local.get().unwrap().connect(address, tls::ANY_NODE).unwrap().await };
        let connection = survivor.block_on(connecting).unwrap();
        let accepted = killed.block_on(accepting).unwrap().unwrap();
        // Until a client has heard that the handshake is done, it sends packets that get no reset.
        killed.block_on(async { accepted.open_bi().await.unwrap().0.write_all(&[0]).await.unwrap() });
        survivor.block_on(connection.accept_bi()).unwrap();
        // Without its runtime, the endpoint sends nothing more.
        drop(killed);
        drop(accepted);

        survivor.block_on(async {
            let (mut request, _response) = connection.open_bi().await.unwrap();
            request.write_all(&[0; 100]).await.unwrap();
            let _restarted = bind(&config(2, address)).await.unwrap();
            assert_eq!(connection.closed().await, quinn::ConnectionError::Reset);
        });
    }
}
