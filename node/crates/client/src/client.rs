//! The commands' client for a node's HTTP API.

use crate::ClientArgs;
use crate::token::{Login, TokenFinder};
use anyhow::{Context as _, anyhow, bail};
use quire_node_server::api::server::certificates;
use quire_node_server::api::token::{ACCEPTS_TOKEN, TOKEN_USER};
use quire_node_server::sql::json::base64;
use quire_node_util::lock::lock;
use quire_vfs::gate::proto::{Counterpart, ProductVersion};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{ErrorKind, Read};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use ureq::config::ConfigBuilder;
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::typestate::AgentScope;
use ureq::{Agent, RequestBuilder, SendBody};

/// Timeout of an ordinary request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout of a connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a request that changes the cluster, such as its membership: longer than the node's own timeout.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(45);
/// Timeout of each read or write while a database is sent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout of `/nodes`.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of members taken from `/nodes`.
const MAX_NODES: usize = 64;
/// Maximum size of an error response that is read.
const MAX_ERROR_BYTES: u64 = 64 << 10;
/// Timeout for checking and committing an uploaded database.
pub const LOAD_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// A node's response, with a streamed body.
pub type Response = ureq::http::Response<ureq::Body>;

/// A response with an error status.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct StatusError {
    /// The HTTP status.
    pub status: u16,
    /// The response body, if it is JSON.
    pub body: Value,
    /// Whether a node has sent it, and not a proxy.
    pub(crate) is_from_node: bool,
    message: String,
}

/// A client of one node.
#[derive(Clone, Debug)]
pub struct Client {
    agent: Agent,
    /// The node's URL, including the scheme.
    base: String,
    /// Value of `Authorization`, if a user was given.
    authorization: Option<String>,
    /// Without a user, the client gives the token to nodes that ask for it.
    token: Arc<TokenFinder>,
    /// The URLs of the nodes that have shown a supported version. `None` for a client of a node that this program has started.
    supported: Option<Arc<Mutex<BTreeSet<String>>>>,
}

impl Client {
    /// Creates a client without a user for the node at `HOST:PORT`.
    pub fn new(address: &str) -> Client {
        Client {
            agent: config().build().into(),
            base: base(address),
            authorization: None,
            token: Arc::default(),
            supported: None,
        }
    }

    /// Creates a client from a command's flags. Fails if the address or the CA certificate is invalid.
    pub fn with(args: &ClientArgs) -> anyhow::Result<Client> {
        let authorization = args.user.as_deref().map(authorization);
        check(&args.http_addr)?;
        let base = base(&args.http_addr);
        let mut config = config();
        if let Some(path) = &args.cacert {
            let certs = certificates(path)?;
            let certs: Vec<_> = certs.iter().map(|cert| Certificate::from_der(cert).to_owned()).collect();
            let provider = Arc::new(rustls::crypto::ring::default_provider());
            let tls = TlsConfig::builder()
                .root_certs(RootCerts::new_with_certs(&certs))
                .unversioned_rustls_crypto_provider(provider);
            config = config.tls_config(tls.build());
        } else if args.http_addr.starts_with("https://") {
            bail!("{}: name the certificate of the CA with --cacert", args.http_addr);
        }
        Ok(Client {
            agent: config.build().into(),
            base,
            authorization,
            token: Arc::default(),
            supported: Some(Arc::default()),
        })
    }

    /// A client with the same settings for the node at `address`.
    pub fn at(&self, address: &str) -> Client {
        Client { base: base(address), ..self.clone() }
    }

    /// A client with the same settings and a new connection pool.
    pub fn with_new_pool(&self) -> Client {
        let agent = Agent::new_with_config(self.agent.config().clone());
        Client { agent, ..self.clone() }
    }

    /// Aborts all requests of this client and its clones. Later requests fail.
    pub fn shutdown(&self) {
        self.agent.clone().shutdown();
    }

    /// The node's URL.
    pub fn address(&self) -> &str {
        &self.base
    }

    /// The cluster's token, if this client has no user, and its node proves to know a token that this process can read.
    pub fn login(&self) -> anyhow::Result<Option<Login>> {
        if self.authorization.is_some() {
            return Ok(None);
        }
        let login = self.token.find(&self.agent, &self.base, CONNECT_TIMEOUT);
        login.map_err(|error| self.unreachable(&error))
    }

    /// Sends the token with later requests, if there is one, rather than wait for a node to refuse one.
    pub fn send_token_unasked(&self) {
        self.token.is_required.store(true, Ordering::Relaxed);
    }

    /// Makes a request with the user's password or the token. `method` is `Agent::get`, for example. `send` runs a second
    /// time if the node refuses the command's first request for lack of the token.
    fn request<B>(
        &self,
        method: fn(&Agent, String) -> RequestBuilder<B>,
        path: &str,
        mut send: impl FnMut(RequestBuilder<B>) -> Result<Response, ureq::Error>,
    ) -> Result<Response, ureq::Error> {
        let to = |base: &str| method(&self.agent, format!("{base}{path}"));
        let mut send = |request: RequestBuilder<B>| {
            let is_read = request.method_ref().is_some_and(|method| method.is_safe());
            if !is_read {
                self.check_version_first()?;
            }
            let response = check_version(send(request)?, is_read)?;
            self.supported.iter().for_each(|nodes| _ = lock(nodes).insert(self.base.clone()));
            Ok(response)
        };
        if let Some(value) = &self.authorization {
            return send(to(&self.base).header("Authorization", value));
        }
        if !self.token.is_required.load(Ordering::Relaxed) {
            let response = send(to(&self.base))?;
            if response.status() != 401 || !response.headers().contains_key(ACCEPTS_TOKEN) {
                return Ok(response);
            }
            self.token.is_required.store(true, Ordering::Relaxed);
        }
        send(match self.token.find(&self.agent, &self.base, CONNECT_TIMEOUT)? {
            Some(login) => {
                let request = to(&login.base).header("Authorization", token_authorization(&login));
                // A proxy from the environment would see the token.
                request.config().proxy(None).build()
            }
            None => to(&self.base),
        })
    }

    /// Keeps a change from reaching a node that is too old. If the node doesn't respond, the change reports that.
    fn check_version_first(&self) -> Result<(), ureq::Error> {
        if self.supported.as_ref().is_none_or(|nodes| lock(nodes).contains(&self.base)) {
            return Ok(());
        }
        let request = self.agent.get(format!("{}/readyz?noleader", self.base));
        match request.config().timeout_global(Some(CONNECT_TIMEOUT)).build().call() {
            Ok(response) => check_version(response, true).map(drop),
            Err(_) => Ok(()),
        }
    }

    /// GET; returns the JSON response.
    pub fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.read(self.request(Agent::get, path, |request| request.call()))
    }

    /// POST without a body; returns the JSON response.
    pub fn post(&self, path: &str) -> anyhow::Result<Value> {
        self.read(self.request(Agent::post, path, |request| request.send_empty()))
    }

    /// Like `post`, but retries until the deadline while the cluster is unavailable.
    pub fn post_until(&self, path: &str, deadline: Instant) -> anyhow::Result<Value> {
        loop {
            match self.request(Agent::post, path, |request| request.send_empty()) {
                Ok(response) if response.status() == 503 && Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(100));
                }
                response => return self.read(response),
            }
        }
    }

    /// POST with a JSON body, for a change that may take a while.
    pub fn post_json(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        self.read(self.request(Agent::post, path, |request| {
            request.config().timeout_global(Some(CHANGE_TIMEOUT)).build().send_json(body)
        }))
    }

    /// POST without a body, for work that takes longer for a larger database.
    pub fn post_long(&self, path: &str) -> anyhow::Result<Value> {
        self.read(self.send(path, "", LOAD_TIMEOUT))
    }

    /// Like `post_long`, but streams the response. A status other than 2xx is an error.
    pub fn open_long(&self, path: &str) -> anyhow::Result<Response> {
        self.successful(self.send(path, "", LOAD_TIMEOUT))
    }

    /// DELETE with a JSON body, for a change that may take a while.
    pub fn delete_json(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        self.read(self.request(Agent::delete, path, |request| {
            request.config().timeout_global(Some(CHANGE_TIMEOUT)).build().force_send_body().send_json(body)
        }))
    }

    /// GET of a body of any size. A status other than 2xx is an error.
    pub fn download(&self, path: &str) -> anyhow::Result<Response> {
        self.successful(self.request(Agent::get, path, |request| {
            request.config().timeout_global(None).timeout_per_read(Some(IDLE_TIMEOUT)).build().call()
        }))
    }

    /// Like `download`, for a body that the node first writes to its disk.
    pub(crate) fn download_staged(&self, path: &str) -> anyhow::Result<Response> {
        self.successful(self.stream(path, LOAD_TIMEOUT, LOAD_TIMEOUT))
    }

    /// POST of a body of any size, with a long timeout for the response.
    pub fn upload(&self, path: &str, body: &mut dyn Read, length: u64) -> anyhow::Result<Value> {
        let mut body = body.take(length);
        self.read(self.request(Agent::post, path, |request| {
            if body.limit() < length {
                return Err(std::io::Error::other("the request was refused after its body was sent").into());
            }
            // The node can refuse the request before the body is sent.
            let config = request.header("content-length", length).header("expect", "100-continue").config();
            let config = config.timeout_global(None).timeout_per_write(Some(IDLE_TIMEOUT));
            let config =
                config.timeout_await_100(Some(CHANGE_TIMEOUT)).timeout_recv_response(Some(LOAD_TIMEOUT));
            config.build().send(SendBody::from_reader(&mut body))
        }))
    }

    /// POST of JSON, with a timeout for the first byte of the response. An error status is returned as a response.
    pub fn send(&self, path: &str, body: &str, timeout: Duration) -> Result<Response, ureq::Error> {
        self.request(Agent::post, path, |request| {
            let request = request.header("content-type", "application/json");
            let config = request.config().timeout_global(None).timeout_connect(Some(CONNECT_TIMEOUT));
            let config = config.timeout_recv_response(Some(timeout)).timeout_per_write(Some(IDLE_TIMEOUT));
            config.timeout_per_read(Some(IDLE_TIMEOUT.max(timeout))).build().send(body)
        })
    }

    /// GET. An error status is returned as a response.
    pub fn fetch(&self, path: &str, timeout: Duration) -> Result<Response, ureq::Error> {
        self.request(Agent::get, path, |request| {
            let config = request.config().timeout_global(Some(timeout));
            config.timeout_connect(Some(CONNECT_TIMEOUT.min(timeout))).build().call()
        })
    }

    /// GET of a stream, with a timeout for its first byte and one between two reads. An error status is returned as a
    /// response.
    pub fn stream(
        &self,
        path: &str,
        timeout: Duration,
        idle_timeout: Duration,
    ) -> Result<Response, ureq::Error> {
        self.request(Agent::get, path, |request| {
            let config = request.config().timeout_global(None);
            let config = config.timeout_connect(Some(CONNECT_TIMEOUT)).timeout_recv_response(Some(timeout));
            config.timeout_per_read(Some(idle_timeout)).build().call()
        })
    }

    /// The error for status 401.
    pub fn unauthorized_message(&self) -> String {
        match self.token.is_required.load(Ordering::Relaxed) {
            true => format!(
                "{} has local-auth, and this user can't read a token for it. Run the command on a node, with the node's \
                 own address, as root, as the node's user or in its --socket-group; or give --user NAME:PASSWORD",
                self.base
            ),
            false => unauthorized_message(&self.base),
        }
    }

    /// The URLs of the cluster's nodes that use this client's scheme, so that a password for HTTPS is never sent in the
    /// clear. Returns `None` if the user lacks the permission, or the node is unreachable.
    pub fn members(&self) -> Option<Vec<String>> {
        let mut response = self.fetch("/nodes?nonvoters&ver=2&timeout=1s", DISCOVERY_TIMEOUT).ok()?;
        let nodes = members(&response.body_mut().read_json().ok()?);
        let scheme = |address: &str| address.split_once("://").map(|(scheme, _)| scheme.to_owned());
        let addresses = nodes.iter().filter_map(|node| Some(base(node["api_addr"].as_str()?)));
        Some(addresses.filter(|address| scheme(address) == scheme(&self.base)).take(MAX_NODES).collect())
    }

    /// Parses the JSON of a response. A status other than 2xx is a [`StatusError`].
    pub fn read(&self, response: Result<Response, ureq::Error>) -> anyhow::Result<Value> {
        let mut response = response.map_err(|error| self.unreachable(&error))?;
        let status = response.status();
        if !status.is_success() {
            // rqlite and proxies don't say why they reject a user.
            let denied = response.headers().get("x-quire-denied").and_then(|why| why.to_str().ok());
            let denied = denied.unwrap_or("wrong password, or the user lacks a permission").to_owned();
            let is_from_node = version_of(&response).is_some();
            let (base, (why, body)) = (&self.base, error_and_body(response));
            let message = match status.as_u16() {
                401 if self.authorization.is_some() => format!("{base}: {denied}; check --user"),
                401 => self.unauthorized_message(),
                429 => format!("{base} has received too many wrong passwords; try again in a few seconds"),
                // The previous release may lack a path.
                404 if why == "there is no such path" => {
                    format!("{base}: {why}; the node runs an earlier version than this command: upgrade it")
                }
                _ => format!("{base}: {why}"),
            };
            bail!(StatusError { status: status.as_u16(), body, is_from_node, message });
        }
        // A preview has entire rows.
        let text = response
            .body_mut()
            .with_config()
            .limit(u64::MAX)
            .read_to_string()
            .with_context(|| self.base.clone())?;
        serde_json::from_str(&text)
            .with_context(|| format!("{} did not respond with JSON (HTTP {status})", self.base))
    }

    /// Returns the response if its status is 2xx, and otherwise its error.
    fn successful(&self, response: Result<Response, ureq::Error>) -> anyhow::Result<Response> {
        let response = response.map_err(|error| self.unreachable(&error))?;
        if response.status().is_success() {
            return Ok(response);
        }
        self.read(Ok(response))?;
        bail!("{}: unexpected response", self.base)
    }

    fn unreachable(&self, error: &ureq::Error) -> anyhow::Error {
        if matches!(error, ureq::Error::Other(_))
            || matches!(tls_error(error), Some(rustls::Error::InvalidCertificate(_)))
        {
            return anyhow!("{}: {}", self.base, describe_error(error));
        }
        let hint = match error {
            // The connection wasn't refused, so the node may be running.
            ureq::Error::Io(io) if io.kind() != ErrorKind::ConnectionRefused => "",
            ureq::Error::Io(_) | ureq::Error::HostNotFound | ureq::Error::ConnectionFailed => {
                "; start the node, or name another with --http-addr"
            }
            _ => "",
        };
        anyhow!("{} is not responding ({}){hint}", self.base, describe_error(error))
    }
}

/// The members in a response of `/nodes`, which is either a list or a map by id.
pub fn members(nodes: &Value) -> Vec<Value> {
    match nodes["nodes"].as_array() {
        Some(list) => list.clone(),
        None => {
            let by_id = nodes.as_object().into_iter().flatten();
            by_id
                .map(|(id, node)| {
                    let mut node = node.clone();
                    node["id"] = Value::from(id.as_str());
                    node
                })
                .collect()
        }
    }
}

/// Prints the response as JSON, or else `message`.
pub fn print(as_json: bool, response: &Value, message: std::fmt::Arguments<'_>) {
    if as_json { println!("{response}") } else { println!("{message}") }
}

/// The value as a string; `-` if it isn't one.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("-")
}

/// The elements of an array; none if the value isn't one.
pub fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The version that a node, or rqlite, puts into each response.
pub fn version_of(response: &Response) -> Option<&str> {
    response.headers().get("x-rqlite-version")?.to_str().ok()
}

/// Refuses the response of a node that is too old, as that may have ignored a parameter. rqlite's responses pass.
fn check_version(response: Response, is_read: bool) -> Result<Response, ureq::Error> {
    let Some((_, version)) = version_of(&response).and_then(|header| header.split_once("-quire-")) else {
        return Ok(response);
    };
    match Counterpart::Node.check(ProductVersion::parse(version)) {
        Ok(()) => Ok(response),
        Err(why) if is_read => Err(ureq::Error::Other(why.into())),
        Err(why) => Err(ureq::Error::Other(format!("{why}. It may have carried this request out").into())),
    }
}

/// Adds advice to an error if its status is 409.
pub fn advise_on_conflict(error: anyhow::Error, advice: &str) -> anyhow::Error {
    match error.downcast_ref() {
        Some(StatusError { status: 409, .. }) => anyhow!("{error}; {advice}"),
        _ => error,
    }
}

/// The error for status 401 from a node that needs a user.
pub fn unauthorized_message(node: &str) -> String {
    format!("{node} requires a user with that permission; give one with --user NAME:PASSWORD")
}

/// The message of an error response, from plain text or JSON.
pub fn error_message(response: Response) -> String {
    error_and_body(response).0
}

/// Like [`error_message`], and also returns the body; null if that isn't JSON.
pub fn error_and_body(response: Response) -> (String, Value) {
    let status = response.status();
    let mut bytes = Vec::new();
    let _ = response.into_body().into_reader().take(MAX_ERROR_BYTES).read_to_end(&mut bytes);
    let text = String::from_utf8_lossy(&bytes).trim().to_owned();
    let json: Option<Value> = serde_json::from_str(&text).ok();
    let error = json.as_ref().and_then(|json| json["error"].as_str());
    let error = match error {
        Some(error) => error.to_owned(),
        None if text.is_empty() => format!("HTTP {status}"),
        None => text,
    };
    (error, json.unwrap_or_default())
}

fn tls_error(error: &ureq::Error) -> Option<&rustls::Error> {
    let ureq::Error::Io(io) = error else { return None };
    io.get_ref()?.downcast_ref()
}

/// Describes a transport error, with the remedy if the URL's scheme or the certificate is wrong.
pub fn describe_error(error: &ureq::Error) -> String {
    match error {
        ureq::Error::Io(io) => match tls_error(error) {
            Some(rustls::Error::InvalidMessage(_)) => "the node uses plain HTTP: leave out https://".into(),
            // rustls has no variant for this error.
            Some(why) if why.to_string().contains("CaUsedAsEndEntity") => {
                "the server's certificate is marked as a CA's, as `openssl req -x509` does by default: create it \
                 again with `-addext basicConstraints=critical,CA:FALSE`"
                    .into()
            }
            _ => io.to_string(),
        },
        // An HTTPS listener responds to plain HTTP with bytes that are not HTTP.
        ureq::Error::Protocol(why) => format!("{why}; if the node uses HTTPS, give https://HOST:PORT"),
        ureq::Error::Other(why) => why.to_string(),
        error => error.to_string(),
    }
}

/// Checks the syntax of a node's address, without connecting to it.
pub(crate) fn check(address: &str) -> anyhow::Result<()> {
    // The text may contain a password, so the error doesn't repeat it.
    if address.contains('@') {
        bail!("the address of a node is HOST:PORT; give the user with --user NAME:PASSWORD");
    }
    let base = base(address);
    let (scheme, host_port) = base.split_once("://").unwrap_or_default();
    // Some systems read a lone port as an address: 26002 as 0.0.101.146.
    if address.bytes().all(|byte| byte.is_ascii_digit()) && !address.is_empty() {
        bail!("{address:?} is not a valid node address: give HOST:PORT, such as 127.0.0.1:4001");
    }
    let is_host =
        |host: &str| !host.is_empty() && !host.contains(|c: char| c.is_whitespace() || "/?#".contains(c));
    let is_port = |port: &str| port.parse::<u16>().is_ok_and(|port| port != 0);
    let is_address = host_port.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && is_port(port));
    if !is_address || !matches!(scheme, "http" | "https") {
        bail!("{address:?} is not a valid node address: give HOST:PORT, such as 127.0.0.1:4001");
    }
    Ok(())
}

/// The `Authorization` header for `NAME:PASSWORD`, or for `NAME` with the password in the environment.
pub fn authorization(user: &str) -> String {
    let password = std::env::var("QUIRE_PASSWORD").ok().filter(|_| !user.contains(':'));
    let user = password.map_or_else(|| user.to_owned(), |password| format!("{user}:{password}"));
    let mut value = b"Basic ".to_vec();
    base64(user.as_bytes(), &mut value);
    String::from_utf8_lossy(&value).into_owned()
}

/// The `Authorization` header with the token.
pub fn token_authorization(login: &Login) -> String {
    authorization(&format!("{TOKEN_USER}:{}", login.token))
}

fn config() -> ConfigBuilder<AgentScope> {
    Agent::config_builder().timeout_global(Some(REQUEST_TIMEOUT)).http_status_as_error(false)
}

/// The URL of a node, with the default port where none is given.
fn base(address: &str) -> String {
    let address = address.trim_end_matches('/');
    let (scheme, host) = address.split_once("://").unwrap_or(("http", address));
    // The colons of an IPv6 address are in brackets.
    let has_port = host.rsplit(']').next().is_some_and(|end| end.contains(':'));
    format!("{scheme}://{host}{}", if has_port { "" } else { ":4001" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// `quire verify` keeps trying until its `--timeout`, so that it can outlast a long election.
    #[test]
    fn a_request_is_repeated_while_the_cluster_is_unavailable() {
        use std::io::{BufRead as _, BufReader, Write as _};
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = Client::new(&listener.local_addr().unwrap().to_string());
        let node = std::thread::spawn(move || {
            [503, 503, 200].map(|status| {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
                write!(stream, "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: 1\r\n\r\n7")
                    .unwrap();
                stream
            })
        });
        assert!(client.post_until("/verify", Instant::now()).is_err());
        assert_eq!(client.post_until("/verify", Instant::now() + Duration::from_secs(120)).unwrap(), 7);
        node.join().unwrap();
    }

    #[test]
    fn an_address_needs_no_port() {
        for (given, url) in [
            ("127.0.0.1", "http://127.0.0.1:4001"),
            ("[::1]", "http://[::1]:4001"),
            ("[::1]:80", "http://[::1]:80"),
            ("https://db.example/", "https://db.example:4001"),
            ("http://db.example:5001", "http://db.example:5001"),
        ] {
            assert_eq!(base(given), url);
        }
    }

    #[test]
    fn an_invalid_address_is_refused() {
        for good in ["db:4001", "db", "[::1]", "[::1]:4001", "https://db.example", "http://10.0.0.1:80/"] {
            assert!(check(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            "26002",
            ":4001",
            "db:x",
            "db:70000",
            "db:0",
            "db:-1",
            "db:4001/status",
            "ftp://db",
            "two words",
        ] {
            let why = check(bad).unwrap_err().to_string();
            assert!(why.contains("give HOST:PORT, such as 127.0.0.1:4001"), "{why}");
        }
        let why = check("ann:secret@db:4001").unwrap_err().to_string();
        assert!(why.contains("--user") && !why.contains("secret"), "{why}");
    }

    #[test]
    fn nodes_in_both_forms() {
        let node = json!({ "id": "1", "api_addr": "http://a:1" });
        assert_eq!(members(&json!({ "nodes": [node.clone()] })), std::slice::from_ref(&node));
        assert_eq!(members(&json!({ "1": { "api_addr": "http://a:1" } })), [node]);
        assert!(members(&json!(null)).is_empty());
    }

    #[test]
    fn no_change_reaches_a_node_that_is_too_old() {
        use std::io::{BufRead as _, BufReader, Write as _};
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = Client {
            supported: Some(Arc::default()),
            ..Client::new(&listener.local_addr().unwrap().to_string())
        };
        let node = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let response =
                "HTTP/1.1 200 OK\r\nx-rqlite-version: v10.0.0-quire-0.6.0\r\ncontent-length: 0\r\n\r\n";
            stream.write_all(response.as_bytes()).unwrap();
            head
        });
        let why = client.post("/db/drop").unwrap_err().to_string();
        assert!(why.contains("too old") && !why.contains("may have"), "{why}");
        assert!(node.join().unwrap()[0].starts_with("GET "));
    }

    #[test]
    fn only_a_node_before_the_previous_release_is_refused() {
        let check = |version: &str, is_read| {
            let response = ureq::http::Response::builder().header("x-rqlite-version", version);
            let checked = check_version(response.body(ureq::Body::builder().data("")).unwrap(), is_read);
            checked.err().map(|error| Client::new("h:1").unreachable(&error).to_string())
        };
        assert_eq!((check("v10.0.0-quire-0.7.0", true), check("v8.36.0", true)), (None, None));
        for is_read in [true, false] {
            let why = check("v10.0.0-quire-0.6.0", is_read).unwrap();
            assert!(why.starts_with("http://h:1: the node is too old (0.6.0)"), "{why}");
            assert_eq!(why.contains("may have carried"), !is_read, "{why}");
        }
    }
}
