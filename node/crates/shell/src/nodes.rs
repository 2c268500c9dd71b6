//! Failover between the nodes that the shell knows.
//!
//! A request goes to the node that responded last. If that node is unreachable or has no leader, the request was
//! certainly not executed, and the shell tries the next node until [`FAILOVER_TIMEOUT`] expires. If a connection breaks
//! during a request, only an idempotent request is retried. Other nodes are discovered from `/nodes`, and contacted
//! only with the URL scheme of the first address, so that a password for HTTPS is never sent in the clear.

use super::error::ShellError;
use super::interrupt::Interrupt;
use quire_node_client::Client;
use quire_node_client::database::LIST_PATH;
use quire_node_client::failover::Failover;
pub(super) use quire_node_client::{describe_error, error_message, version_of};
use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};
use ureq::{Body, Timeout, http::Response};

/// How long a request is retried on other nodes.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay between two rounds over all nodes.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Timeout of `/readyz`.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Server {
    /// No node has responded yet.
    Unknown,
    Quire,
    /// Another server with rqlite's API, and its version.
    Other(String),
}

#[derive(Debug)]
pub(super) struct Nodes {
    /// Its current node is the one that responded last.
    failover: Failover,
    pub(super) server: Server,
    has_discovered: bool,
    interrupt: Arc<Interrupt>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct NodeRequest<'a> {
    pub(super) path: &'a str,
    /// JSON for POST; `None` for GET.
    pub(super) body: Option<&'a str>,
    /// Whether the request is idempotent.
    pub(super) is_idempotent: bool,
    /// Timeout for the first byte of the response.
    pub(super) timeout: Duration,
}

impl Nodes {
    pub(super) fn new(failover: Failover, interrupt: Arc<Interrupt>) -> Nodes {
        Nodes { failover, server: Server::Unknown, has_discovered: false, interrupt }
    }

    /// A client of the node that responded last. Ctrl-C aborts its requests.
    pub(super) fn client(&self) -> Client {
        self.interrupt.arm(&self.failover.client);
        self.failover.client.clone()
    }

    /// Like `client`, but fails over first if that node is unreachable.
    pub(super) fn reachable_client(&mut self) -> Result<Client, ShellError> {
        let request =
            NodeRequest { path: "/readyz?noleader", body: None, is_idempotent: true, timeout: PROBE_TIMEOUT };
        match self.send(request) {
            Err(error) if self.server == Server::Unknown || self.was_interrupted() => Err(error),
            // Ignore other errors: the caller's own request reports them.
            _ => Ok(self.client()),
        }
    }

    pub(super) fn was_interrupted(&self) -> bool {
        self.interrupt.was_pressed()
    }

    /// Clears a Ctrl-C, and replaces the connection pool that it has shut down.
    pub(super) fn reset_after_interrupt(&mut self) {
        if self.interrupt.was_pressed() {
            self.failover.client = self.failover.client.with_new_pool();
            self.interrupt.clear();
        }
    }

    pub(super) fn detect_server(&mut self) -> Result<&Server, ShellError> {
        if self.server == Server::Unknown {
            self.reachable_client()?;
        }
        Ok(&self.server)
    }

    /// Sends a request, failing over to other nodes.
    pub(super) fn send(&mut self, request: NodeRequest<'_>) -> Result<Response<Body>, ShellError> {
        let deadline = Instant::now() + FAILOVER_TIMEOUT;
        let (first, mut has_warned) = (self.failover.client.address().to_owned(), false);
        let sent = loop {
            let mut failover = self.failover.clone();
            let round = failover.try_each(|client| match self.attempt(client, request) {
                Err(AttemptError::Retryable(why)) if Instant::now() + RETRY_DELAY < deadline => {
                    if self.server != Server::Unknown && !std::mem::replace(&mut has_warned, true) {
                        eprintln!(
                            "quire: {why}; trying other nodes for up to {} s",
                            FAILOVER_TIMEOUT.as_secs()
                        );
                    }
                    ControlFlow::Continue(why)
                }
                sent => ControlFlow::Break(sent),
            });
            self.failover = failover;
            match round {
                ControlFlow::Break(sent) => break sent,
                // If no node has ever responded, the address is probably wrong.
                ControlFlow::Continue(why) if self.server == Server::Unknown => {
                    let remedy = "start the node, or name another: quire shell HOST:PORT";
                    return Err(ShellError::message(format!("{why}; {remedy}")));
                }
                ControlFlow::Continue(_) => std::thread::sleep(RETRY_DELAY),
            }
        };
        match sent {
            Ok(response) => {
                if self.failover.client.address() != first {
                    eprintln!("quire: now at {}", self.failover.client.address());
                    self.discover();
                }
                Ok(response)
            }
            Err(AttemptError::Retryable(why)) => Err(ShellError::Message(why)),
            Err(AttemptError::Final(error)) => Err(error),
            Err(AttemptError::TimedOut(error)) => {
                // The node may stay stalled, so the next request goes to another one.
                self.next_node();
                Err(error)
            }
        }
    }

    /// Selects the next node for subsequent requests.
    pub(super) fn next_node(&mut self) {
        self.failover.next_node();
    }

    fn attempt(&mut self, client: &Client, request: NodeRequest<'_>) -> Result<Response<Body>, AttemptError> {
        if self.was_interrupted() {
            return Err(AttemptError::Final(ShellError::Interrupted("")));
        }
        self.interrupt.arm(client);
        let sent = match request.body {
            Some(body) => client.send(request.path, body, request.timeout),
            None => client.fetch(request.path, request.timeout),
        };
        let at = client.address();
        match sent {
            // A proxy may have forwarded the request before it failed.
            Ok(response) if response.status().is_server_error() && version_of(&response).is_none() => {
                let why = format!("{at}: {}", error_message(response));
                Err(match request.is_idempotent {
                    true => AttemptError::Retryable(why),
                    false => AttemptError::Final(ShellError::message(format!(
                        "outcome unknown: {why}; the statement may or may not have been executed"
                    ))),
                })
            }
            Ok(response) => {
                self.identify_server(&response);
                match response.status().as_u16() {
                    503 => Err(AttemptError::Retryable(format!("{at}: {}", error_message(response)))),
                    401 if request.path != LIST_PATH => {
                        match request.path.strip_prefix("/db/request").filter(|_| request.is_idempotent) {
                            // A read-only user may not use `/db/request`, so retry the read with `/db/query`.
                            Some(rest) => self.attempt(
                                client,
                                NodeRequest { path: &format!("/db/query{rest}"), ..request },
                            ),
                            None => {
                                Err(AttemptError::Final(ShellError::message(client.unauthorized_message())))
                            }
                        }
                    }
                    _ => Ok(response),
                }
            }
            Err(_) if self.interrupt.was_pressed() => {
                let suffix = if request.is_idempotent {
                    ""
                } else {
                    "; the statement may or may not have been executed"
                };
                Err(AttemptError::Final(ShellError::Interrupted(suffix)))
            }
            Err(error) if was_not_sent(&error) => {
                Err(AttemptError::Retryable(format!("{at} is not responding ({})", describe_error(&error))))
            }
            Err(error) if is_tls_error(&error) => {
                Err(AttemptError::Final(ShellError::message(format!("{at}: {error}"))))
            }
            Err(ureq::Error::Timeout(_)) if request.is_idempotent => Err(AttemptError::TimedOut(
                ShellError::message(format!("{at} took longer than {:?}", request.timeout)),
            )),
            Err(error) if request.is_idempotent => {
                Err(AttemptError::Retryable(format!("{at} is not responding ({})", describe_error(&error))))
            }
            Err(error) => {
                let why = ShellError::message(format!(
                    "outcome unknown: {at} did not respond ({}); the statement may or may not have been executed. \
                     Check before you try again",
                    describe_error(&error)
                ));
                let is_timeout = matches!(error, ureq::Error::Timeout(_));
                Err(if is_timeout { AttemptError::TimedOut(why) } else { AttemptError::Final(why) })
            }
        }
    }

    fn identify_server(&mut self, response: &Response<Body>) {
        self.server = match version_of(response) {
            Some(version) if version.contains("quire") => Server::Quire,
            Some(version) => Server::Other(format!("rqlite {version}")),
            // A proxy may have refused the request.
            None if !response.status().is_success() => return,
            None => Server::Other("a server without a version".into()),
        };
    }

    /// Reads `/nodes` once, after the first response.
    pub(super) fn discover_once(&mut self) {
        if self.server != Server::Unknown && !self.has_discovered {
            self.discover();
        }
    }

    /// Reads the addresses from `/nodes`. Errors are ignored.
    fn discover(&mut self) {
        self.has_discovered = true;
        self.interrupt.arm(&self.failover.client);
        self.failover.discover();
    }
}

enum AttemptError {
    /// The request had no effect, or can be repeated: the next node may get it.
    Retryable(String),
    Final(ShellError),
    /// The node accepted the request, and didn't respond in time.
    TimedOut(ShellError),
}

/// Whether the request certainly didn't reach the node.
pub(super) fn was_not_sent(error: &ureq::Error) -> bool {
    match error {
        ureq::Error::HostNotFound | ureq::Error::ConnectionFailed => true,
        ureq::Error::Timeout(timeout) => matches!(timeout, Timeout::Resolve | Timeout::Connect),
        ureq::Error::Io(error) => matches!(
            error.kind(),
            ErrorKind::ConnectionRefused
                | ErrorKind::HostUnreachable
                | ErrorKind::NetworkUnreachable
                | ErrorKind::NetworkDown
                | ErrorKind::AddrNotAvailable
        ),
        _ => false,
    }
}

fn is_tls_error(error: &ureq::Error) -> bool {
    let inner = |error: &std::io::Error| error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>());
    match error {
        ureq::Error::Tls(_) | ureq::Error::Rustls(_) | ureq::Error::Pem(_) | ureq::Error::BadUri(_) => true,
        ureq::Error::Io(error) => inner(error),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quire_node_client::ClientArgs;

    fn nodes_at(http_addr: String) -> Nodes {
        let args = ClientArgs { http_addr, user: None, cacert: None, json: false };
        Nodes::new(Failover::new(&args).unwrap(), Arc::default())
    }

    #[test]
    fn only_connect_errors_count_as_not_sent() {
        let io = |kind: ErrorKind| ureq::Error::Io(kind.into());
        assert!(was_not_sent(&io(ErrorKind::ConnectionRefused)) && was_not_sent(&ureq::Error::HostNotFound));
        assert!(was_not_sent(&ureq::Error::Timeout(Timeout::Connect)));
        for ambiguous in [ErrorKind::ConnectionReset, ErrorKind::UnexpectedEof, ErrorKind::BrokenPipe] {
            assert!(!was_not_sent(&io(ambiguous)), "{ambiguous}");
        }
        assert!(!was_not_sent(&ureq::Error::Timeout(Timeout::RecvResponse)));
    }

    /// The write may have reached a node, so it must not be sent again.
    #[test]
    fn a_proxys_error_leaves_the_outcome_of_a_write_unknown() {
        use std::io::{BufRead as _, BufReader, Write as _};
        let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut nodes = nodes_at(proxy.local_addr().unwrap().to_string());
        let served = std::thread::spawn(move || {
            let response =
                b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
            // The check of the node's version, and then the write.
            for end in [b'\n', b']'] {
                let (mut stream, _) = proxy.accept().unwrap();
                BufReader::new(&stream).read_until(end, &mut Vec::new()).unwrap();
                stream.write_all(response).unwrap();
            }
        });
        let request = NodeRequest {
            path: "/db/request",
            body: Some("[]"),
            is_idempotent: false,
            timeout: FAILOVER_TIMEOUT,
        };
        let error = nodes.send(request).unwrap_err().to_string();
        assert!(error.contains("outcome unknown") && error.contains("503"), "{error}");
        assert_eq!(nodes.server, Server::Unknown);
        served.join().unwrap();
    }

    #[test]
    fn a_stalled_node_is_tried_once() {
        // Connections succeed and get no response, as with a process that is stopped.
        let stalled = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let [first, second] = [&stalled, &other].map(|listener| listener.local_addr().unwrap().to_string());
        let mut nodes = nodes_at(format!("{first},{second}"));
        let timeout = Duration::from_millis(500);
        for (is_idempotent, why) in [(true, "took longer"), (false, "outcome unknown")] {
            let request = NodeRequest { path: "/db/request", body: Some("[]"), is_idempotent, timeout };
            assert_eq!(nodes.client().address(), format!("http://{first}"));
            let error = nodes.send(request).unwrap_err().to_string();
            assert!(error.contains(why) && error.contains(&first), "{error}");
            assert_eq!(nodes.client().address(), format!("http://{second}"));
            nodes.next_node();
        }
    }
}
