//! An HTTP client that sends exactly what a test specifies.

use crate::scaled_timeout;
use serde_json::Value;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// An HTTP response.
#[derive(Debug)]
pub struct Response {
    /// Status code.
    pub status: u16,
    /// Head, in lower case.
    pub head: String,
    /// Body.
    pub body: String,
}

impl Response {
    /// The body as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Whether the status is 200 and the body reports no error.
    pub fn is_done(&self) -> bool {
        self.status == 200 && !self.body.contains("\"error\"")
    }

    /// A header.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.head.lines().filter_map(|line| line.split_once(": "));
        lines.find(|(key, _)| *key == name).map(|(_, value)| value)
    }
}

/// Connects, with `timeout` for connecting and for each read and write.
pub fn connect(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let address: SocketAddr = address.parse().map_err(io::Error::other)?;
    let stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    Ok(stream)
}

/// Sends a request with these bytes, and further header lines.
pub fn send(
    stream: &mut TcpStream,
    method: &str,
    path: &str,
    headers: &[&str],
    body: &[u8],
) -> io::Result<()> {
    let (host, len) = (stream.peer_addr()?, body.len());
    let mut head = format!("{method} {path} HTTP/1.0\r\nHost: {host}\r\nContent-Length: {len}\r\n");
    for header in headers {
        head += &format!("{header}\r\n");
    }
    stream.write_all(format!("{head}\r\n").as_bytes())?;
    stream.write_all(body)
}

/// Reads a response until the connection closes.
pub fn read(stream: &mut TcpStream) -> io::Result<Response> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let (head, body) = text.split_once("\r\n\r\n").ok_or_else(|| io::Error::other("incomplete response"))?;
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
    Ok(Response { status, head: head.to_lowercase(), body: body.to_owned() })
}

/// Sends one request. Only connection failures are errors.
pub fn request(
    address: &str,
    method: &str,
    path: &str,
    headers: &[&str],
    body: &[u8],
) -> io::Result<Response> {
    let mut stream = connect(address, scaled_timeout())?;
    send(&mut stream, method, path, headers, body)?;
    read(&mut stream)
}

/// POST of a body.
pub fn post(address: &str, path: &str, body: &str) -> Response {
    request(address, "POST", path, &[], body.as_bytes()).unwrap()
}

/// Has a node checkpoint its databases and purge its log. Retries if the checkpoint times out, as on a busy machine.
pub fn snapshot(address: &str, query: &str) -> Response {
    let taken = crate::retry(|| {
        let response = post(address, &format!("/snapshot{query}"), "");
        anyhow::ensure!(!response.body.contains("can't be checkpointed now"), "{response:?}");
        Ok(response)
    });
    taken.unwrap()
}

/// A POST that must succeed. Returns the response body.
pub fn ok(address: &str, path: &str, body: &str) -> String {
    let response = post(address, path, body);
    assert_eq!(response.status, 200, "{path} {body}: {response:?}");
    response.body
}

/// GET.
pub fn get(address: &str, path: &str) -> Response {
    request(address, "GET", path, &[], b"").unwrap()
}

/// How many transactions a node has resumed since it started; `None` if it doesn't respond.
pub fn resumed_transactions(address: &str, timeout: Duration) -> Option<u64> {
    let mut stream = connect(address, timeout).ok()?;
    send(&mut stream, "GET", "/metrics", &[], b"").ok()?;
    let metrics = read(&mut stream).ok()?.body;
    metrics.lines().find_map(|line| line.strip_prefix("quire_transactions_resumed_total ")?.parse().ok())
}
