//! The nodes that the shell knows, and requests that find one that answers.
//!
//! A request goes to the node that answered last. If that one can't be reached, or says that nobody leads,
//! the request was certainly not done: it goes to the next one, and so on, until [`PATIENCE`] is over. If a
//! connection breaks during a request, the shell repeats only a request that is safe to repeat. The others
//! are learnt from `/nodes`, and asked only over the same scheme as the first: a password that was given for
//! HTTPS is sent to nobody in the clear.

use super::error::ShellError;
use super::interrupt::Interrupt;
use crate::cli::client::{Client, unauthorized_message};
pub(super) use crate::cli::client::{error_message, describe_error};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};
use ureq::{Body, Timeout, http::Response};

/// How long a request looks for a node that takes it.
const PATIENCE: Duration = Duration::from_secs(20);
/// Between two rounds.
const PAUSE: Duration = Duration::from_millis(200);
/// Timeout of `/readyz`.
const MEET: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Server {
    /// No node has answered yet.
    Unknown,
    Quire,
    /// Another server with rqlite's API, and its version.
    Other(String),
}

#[derive(Debug)]
pub(super) struct Nodes {
    /// With the connections; to the node that answered last.
    client: Client,
    known: Vec<String>,
    at: usize,
    pub(super) server: Server,
    has_learnt: bool,
    interrupt: Arc<Interrupt>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct NodeRequest<'a> {
    pub(super) path: &'a str,
    /// JSON for POST; `None` for GET.
    pub(super) body: Option<&'a str>,
    /// Doing it twice does no harm.
    pub(super) is_repeatable: bool,
    /// How long the answer may take to begin.
    pub(super) patience: Duration,
}

impl Nodes {
    /// Some of the cluster's, the first of which `client` is for.
    pub(super) fn new(client: Client, others: &[&str], interrupt: Arc<Interrupt>) -> Nodes {
        let known = std::iter::once(client.address().to_owned());
        let known = known.chain(others.iter().map(|other| client.at(other).address().to_owned())).collect();
        Nodes { client, known, at: 0, server: Server::Unknown, has_learnt: false, interrupt }
    }

    /// A client of the node that answered last. Ctrl-C ends its requests.
    pub(super) fn client(&self) -> Client {
        self.interrupt.arm(&self.client);
        self.client.clone()
    }

    /// The same, for another node if the last one no longer answers.
    pub(super) fn client_that_answers(&mut self) -> Result<Client, ShellError> {
        let ask = NodeRequest { path: "/readyz?noleader", body: None, is_repeatable: true, patience: MEET };
        match self.ask(ask) {
            Err(error) if self.server == Server::Unknown || self.was_interrupted() => Err(error),
            // It answers, even if with a refusal.
            _ => Ok(self.client()),
        }
    }

    pub(super) fn was_interrupted(&self) -> bool {
        self.interrupt.was_pressed()
    }

    /// Goes on after Ctrl-C.
    pub(super) fn resume(&mut self) {
        if self.interrupt.was_pressed() {
            self.client = self.client.renewed();
            self.interrupt.clear();
        }
    }

    pub(super) fn meet(&mut self) -> Result<&Server, ShellError> {
        if self.server == Server::Unknown {
            self.client_that_answers()?;
        }
        Ok(&self.server)
    }

    /// Finds a node that answers this.
    pub(super) fn ask(&mut self, ask: NodeRequest<'_>) -> Result<Response<Body>, ShellError> {
        let deadline = Instant::now() + PATIENCE;
        let (first, mut tries) = (self.at, 0);
        loop {
            if self.was_interrupted() {
                return Err(ShellError::Interrupted(""));
            }
            let client = self.client();
            let why = match self.once(&client, ask) {
                Ok(response) => {
                    if self.at != first {
                        eprintln!("quire: now at {}", client.address());
                        self.learn();
                    }
                    return Ok(response);
                }
                Err(Refused::Final(error)) => return Err(error),
                Err(Refused::Silent(error)) => {
                    // The stream may pause for long.
                    self.turn();
                    return Err(error);
                }
                Err(Refused::Elsewhere(why)) => why,
            };
            tries += 1;
            let is_round = tries % self.known.len() == 0;
            // If no node has ever answered, the address is probably wrong.
            let is_hopeless = is_round && self.server == Server::Unknown;
            if is_hopeless {
                return Err(ShellError::message(format!(
                    "{why}; start the node, or name another: quire shell HOST:PORT"
                )));
            }
            if Instant::now() + PAUSE >= deadline {
                return Err(ShellError::message(why));
            }
            if tries == 1 {
                eprintln!("quire: {why}; looking for another node for up to {} s", PATIENCE.as_secs());
            }
            if is_round {
                std::thread::sleep(PAUSE);
            }
            self.turn();
        }
    }

    /// Sends the next request to the next node.
    fn turn(&mut self) {
        self.at = (self.at + 1) % self.known.len();
        self.client = self.client.at(&self.known[self.at]);
    }

    fn once(&mut self, client: &Client, ask: NodeRequest<'_>) -> Result<Response<Body>, Refused> {
        let sent = match ask.body {
            Some(body) => client.send(ask.path, body, ask.patience),
            None => client.fetch(ask.path, ask.patience),
        };
        let at = client.address();
        match sent {
            Ok(response) => {
                self.recognize(&response);
                match response.status().as_u16() {
                    503 => Err(Refused::Elsewhere(format!("{at}: {}", error_message(response)))),
                    401 => match ask.path.strip_prefix("/db/request").filter(|_| ask.is_repeatable) {
                        // Users who may only read use another path.
                        Some(rest) => {
                            self.once(client, NodeRequest { path: &format!("/db/query{rest}"), ..ask })
                        }
                        None => Err(Refused::Final(ShellError::message(unauthorized_message(at)))),
                    },
                    _ => Ok(response),
                }
            }
            Err(_) if self.interrupt.was_pressed() => {
                let doubt = if ask.is_repeatable { "" } else { "; it may or may not have been done" };
                Err(Refused::Final(ShellError::Interrupted(doubt)))
            }
            Err(error) if was_not_sent(&error) => {
                Err(Refused::Elsewhere(format!("{at} does not answer ({})", describe_error(&error))))
            }
            Err(error) if is_of_tls(&error) => {
                Err(Refused::Final(ShellError::message(format!("{at}: {error}"))))
            }
            Err(ureq::Error::Timeout(_)) if ask.is_repeatable => {
                Err(Refused::Silent(ShellError::message(format!("{at} took longer than {:?}", ask.patience))))
            }
            Err(error) if ask.is_repeatable => {
                Err(Refused::Elsewhere(format!("{at} does not answer ({})", describe_error(&error))))
            }
            Err(error) => {
                let why = ShellError::message(format!(
                    "outcome unknown: {at} did not answer ({}); the statement may or may not have been done. Look \
                     before you try again",
                    describe_error(&error)
                ));
                let is_silent = matches!(error, ureq::Error::Timeout(_));
                Err(if is_silent { Refused::Silent(why) } else { Refused::Final(why) })
            }
        }
    }

    fn recognize(&mut self, response: &Response<Body>) {
        let version = response.headers().get("x-rqlite-version").and_then(|value| value.to_str().ok());
        self.server = match version {
            Some(version) if version.contains("quire") => Server::Quire,
            Some(version) => Server::Other(format!("rqlite {version}")),
            None => Server::Other("a server without a version".into()),
        };
    }

    /// Reads `/nodes` once, after the first answer.
    pub(super) fn learn_once(&mut self) {
        if self.server != Server::Unknown && !self.has_learnt {
            self.learn();
        }
    }

    /// Updates the nodes from `/nodes`. They stay as they are if that fails.
    fn learn(&mut self) {
        self.has_learnt = true;
        for address in self.client().members().unwrap_or_default() {
            if !self.known.contains(&address) {
                self.known.push(address);
            }
        }
    }
}

enum Refused {
    /// The request had no effect, or can be repeated: the next node may get it.
    Elsewhere(String),
    Final(ShellError),
    /// The node took it, and did not answer in time.
    Silent(ShellError),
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

fn is_of_tls(error: &ureq::Error) -> bool {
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

    #[test]
    fn what_was_not_sent_can_go_elsewhere() {
        let io = |kind: ErrorKind| ureq::Error::Io(kind.into());
        assert!(was_not_sent(&io(ErrorKind::ConnectionRefused)) && was_not_sent(&ureq::Error::HostNotFound));
        assert!(was_not_sent(&ureq::Error::Timeout(Timeout::Connect)));
        for perhaps in [ErrorKind::ConnectionReset, ErrorKind::UnexpectedEof, ErrorKind::BrokenPipe] {
            assert!(!was_not_sent(&io(perhaps)), "{perhaps}");
        }
        assert!(!was_not_sent(&ureq::Error::Timeout(Timeout::RecvResponse)));
    }

    #[test]
    fn a_node_that_has_stalled_app_is_asked_once() {
        // A connection to it is taken, as the kernel does it for a process that is stopped.
        let still = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let [first, second] = [&still, &other].map(|listener| listener.local_addr().unwrap().to_string());
        let mut nodes = Nodes::new(Client::new(&first), &[&second], Arc::default());
        let patience = Duration::from_millis(500);
        for (is_repeatable, why) in [(true, "took longer"), (false, "outcome unknown")] {
            let ask = NodeRequest { path: "/db/request", body: Some("[]"), is_repeatable, patience };
            assert_eq!(nodes.client().address(), format!("http://{first}"));
            let error_message = nodes.ask(ask).unwrap_err().to_string();
            assert!(error_message.contains(why) && error_message.contains(&first), "{error_message}");
            assert_eq!(nodes.client().address(), format!("http://{second}"));
            nodes.turn();
        }
    }
}
