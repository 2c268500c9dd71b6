//! Asks the app whether it works.
//!
//! A slow upload can keep an app that serves one request at a time from responding. That is excused, but only
//! uploads in plain HTTP/1 through `--listen` are recognized.

use crate::config::{ClientAddress, HealthCheck, RunConfig};
use httparse::ParserConfig;
use quire_node_apps::health::{PROBE_INTERVAL, START_TIMEOUT};
use quire_node_apps::probe::PROBE_TIMEOUT;
use quire_node_core::faults::FaultCause;
use quire_node_local::faults;
use quire_node_local::sockets::SocketTable;
use quire_node_proxy::{MOVE_TIMEOUT, proxy_header};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How often the sockets are listed while the app doesn't listen.
const LISTENER_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How much of a response is read.
const MAX_RESPONSE_BYTES: u64 = 1 << 20;

/// Why a request of `--health` has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum HealthError {
    #[error("can't connect: {0}")]
    Connect(io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("no response within {PROBE_TIMEOUT:?}")]
    TimedOut,
    #[error("the response isn't HTTP; the app must serve plain HTTP at --app-addr, without TLS")]
    Malformed {
        /// Whether the peer has closed the connection without a byte.
        is_empty: bool,
    },
    #[error("status {0}")]
    Status(u16),
}

/// Requests `--health`, and returns the status if that passes. For a mere path, any status below 500 does, as Django
/// responds to an unknown host with 400.
pub(super) async fn request(
    address: &str,
    check: &HealthCheck,
    mode: ClientAddress,
) -> Result<u16, HealthError> {
    let deadline = Instant::now() + PROBE_TIMEOUT;
    let exchange = async {
        let mut stream = TcpStream::connect(address).await.map_err(HealthError::Connect)?;
        let header =
            if mode == ClientAddress::ProxyProtocol { proxy_header(&stream)? } else { String::new() };
        stream.write_all((header + &check.request_head(address)).as_bytes()).await?;
        let mut response = BufReader::new(stream.take(MAX_RESPONSE_BYTES));
        read_status(&mut response).await.map(|status| (response, status))
    };
    let (mut rest, status) = timeout_at(deadline, exchange).await.map_err(|_| HealthError::TimedOut)??;
    // Apps log an error if their client leaves early.
    tokio::spawn(timeout_at(
        deadline,
        async move { tokio::io::copy(&mut rest, &mut tokio::io::sink()).await },
    ));
    let passing = if check.origin.is_some() { 200..300 } else { 0..500 };
    if passing.contains(&status) { Ok(status) } else { Err(HealthError::Status(status)) }
}

/// The status of the final response. Only status lines are parsed, so an app with sloppy headers passes.
async fn read_status(response: impl AsyncBufRead + Unpin) -> Result<u16, HealthError> {
    let mut lines = response.split(b'\n');
    loop {
        let line = lines.next_segment().await?.ok_or(HealthError::Malformed { is_empty: true })?;
        let mut head = httparse::Response::new(&mut []);
        // The code is set even if the reason after it is malformed.
        let _ = ParserConfig::default()
            .allow_multiple_spaces_in_response_status_delimiters(true)
            .parse_response(&mut head, &line);
        match head.code.ok_or(HealthError::Malformed { is_empty: false })? {
            100 | 102..200 => {
                while lines.next_segment().await?.is_some_and(|line| !line.trim_ascii().is_empty()) {}
            }
            status => return Ok(status),
        }
    }
}

/// The addresses at which the app has to listen, apart from that of `--health`, each with its flag.
pub(super) fn listeners(args: &RunConfig) -> Vec<(&'static str, String)> {
    let main = args.app_addr.clone().filter(|_| args.health.is_none()).map(|address| ("--app-addr", address));
    let forwards = args.forward.iter().map(|route| ("the --forward target", route.app.clone()));
    main.into_iter().chain(forwards).collect()
}

/// One of the [`listeners`] during one run of the app.
pub(super) struct AwaitedListener {
    address: String,
    /// Says that nothing listens there.
    pub problem: String,
    has_listened: AtomicBool,
}

impl AwaitedListener {
    pub(super) fn new(flag: &str, address: String) -> AwaitedListener {
        let problem = format!("nothing listens at {flag} {address}");
        AwaitedListener { address, problem, has_listened: AtomicBool::new(false) }
    }

    pub(super) fn has_listened(&self) -> bool {
        self.has_listened.load(Relaxed)
    }

    /// Reports an app that doesn't listen there, until the future is dropped. That fails the status once the start has
    /// timed out, and later once the proxy has begun to refuse clients.
    pub(super) async fn watch(self: Arc<Self>) {
        let (problem, remedy) = (&self.problem, "Check the app's output, and the address that it uses");
        let mut port = PortProbe::new(self.address.clone());
        let start =
            faults::while_waiting(FaultCause::AppStarting, problem, remedy, START_TIMEOUT, port.wait());
        if timeout(START_TIMEOUT, start).await.is_err() {
            let _fault = faults::raise(FaultCause::AppNotListening, problem, remedy);
            port.wait().await;
        }
        self.has_listened.store(true, Relaxed);
        loop {
            sleep(PROBE_INTERVAL).await;
            faults::while_waiting(FaultCause::AppNotListening, problem, remedy, MOVE_TIMEOUT, port.wait())
                .await;
        }
    }
}

/// Finds out whether anything listens at an address.
struct PortProbe {
    address: String,
    /// Whether the socket for IPv6 that was there at the last poll accepts IPv4. The kernel's list doesn't say.
    is_dual_stack: bool,
}

impl PortProbe {
    fn new(address: String) -> PortProbe {
        PortProbe { address, is_dual_stack: false }
    }

    async fn wait(&mut self) {
        while !self.poll().await {
            sleep(LISTENER_POLL_INTERVAL).await;
        }
    }

    /// Apps may log a connection without a request, so this connects only if the kernel's list gives no answer, as for an
    /// app in a container.
    async fn poll(&mut self) -> bool {
        let resolved = Vec::from_iter(lookup_host(&self.address).await.into_iter().flatten());
        let table = SocketTable::read_listeners();
        if resolved.iter().any(|address| !table.bound_to(*address).is_empty()) {
            return true;
        }
        let has_ipv6 = resolved.iter().any(|address| !table.receivers(*address).is_empty());
        if has_ipv6 && self.is_dual_stack {
            return true;
        }
        let listens = matches!(timeout(PROBE_TIMEOUT, TcpStream::connect(&self.address)).await, Ok(Ok(_)));
        self.is_dual_stack = has_ipv6 && listens;
        listens
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::libc::{IPPROTO_IPV6, IPV6_V6ONLY, setsockopt};
    use std::net::Ipv6Addr;
    use std::os::fd::AsRawFd as _;
    use tokio::net::TcpListener;

    /// The proxy can't reach an app that listens only on IPv6 at an IPv4 address.
    #[tokio::test]
    async fn a_socket_for_only_ipv6_does_not_count_for_ipv4() {
        // A machine without IPv6 has no such app.
        let Ok(socket) = tokio::net::TcpSocket::new_v6() else { return };
        let (fd, on) = (socket.as_raw_fd(), 1_i32);
        // SAFETY: the option's value is an `int`, which outlives the call.
        assert_eq!(unsafe { setsockopt(fd, IPPROTO_IPV6, IPV6_V6ONLY, (&raw const on).cast(), 4) }, 0);
        // This keeps other programs from the port, without listening.
        let reserved = tokio::net::TcpSocket::new_v4().unwrap();
        reserved.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = reserved.local_addr().unwrap();
        socket.bind((Ipv6Addr::UNSPECIFIED, address.port()).into()).unwrap();
        let (_other, mut port) = (socket.listen(1).unwrap(), PortProbe::new(address.to_string()));
        assert!(!port.poll().await);
        let listener = reserved.listen(1).unwrap();
        assert!(port.poll().await);
        drop(listener);
        assert!(!port.poll().await);
    }

    /// The result of a probe that gets this response, and what the app has received.
    async fn probe(mode: ClientAddress, response: &'static str) -> (Result<(), String>, String) {
        probe_at("/up?x", mode, response).await
    }

    async fn probe_at(check: &str, mode: ClientAddress, response: &str) -> (Result<(), String>, String) {
        let check = check.parse().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let app = async {
            let (mut stream, mut head) = (listener.accept().await.unwrap().0, String::new());
            while !head.ends_with("\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap().into());
            }
            stream.write_all(response.as_bytes()).await.unwrap();
            head
        };
        let (result, head) = tokio::join!(request(&address, &check, mode), app);
        (result.map(drop).map_err(|why| why.to_string()), head)
    }

    #[tokio::test]
    async fn a_url_gives_the_host_and_scheme_and_needs_a_final_2xx() {
        for (status, passes) in [(204, true), (301, false), (400, false), (500, false)] {
            let response =
                format!("HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 {status} X\r\n\r\n");
            let (result, head) =
                probe_at("https://shop.example:8443?x", ClientAddress::None, &response).await;
            assert_eq!(result.is_ok(), passes, "{status}");
            assert!(
                head.starts_with(
                    "GET /?x HTTP/1.1\r\nHost: shop.example:8443\r\nX-Forwarded-Proto: https\r\n"
                ),
                "{head}"
            );
        }
        for bad in
            ["up", "ftp://shop/", "https://", "https://ann:secret@shop/", "/a b", "http://shop/\r\nX: y"]
        {
            assert!(bad.parse::<HealthCheck>().is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn any_status_below_500_passes() {
        let (result, head) = probe(ClientAddress::None, "HTTP/1.0 400 Bad Request\r\n\r\n").await;
        assert!(result.is_ok() && head.starts_with("GET /up?x HTTP/1.1\r\nHost: 127.0.0.1:"), "{head}");
        let (result, head) = probe(ClientAddress::ProxyProtocol, "HTTP/1.1 500\r\n\r\n").await;
        assert_eq!(result, Err("status 500".into()));
        assert!(head.starts_with("PROXY TCP4 127.0.0.1 127.0.0.1 "), "{head}");
        for response in ["", "SSH-2.0 200\r\n"] {
            assert_eq!(
                probe(ClientAddress::None, response).await.0,
                Err(HealthError::Malformed { is_empty: false }.to_string())
            );
        }
    }
}
