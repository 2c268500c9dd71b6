//! The proxy's own responses, and how it closes a client's connection.

use super::socket::read;
use std::io;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// How long a client may go on sending after its last response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long it may pause meanwhile.
const LINGER_IDLE_TIME: Duration = Duration::from_secs(2);

/// A response of the proxy itself.
#[derive(Clone, Copy)]
pub(super) struct ProxyReply {
    pub status: u16,
    /// The reason phrase, with any further headers.
    reason: &'static str,
    body: &'static str,
}

const UNAVAILABLE: &str = "Service Unavailable\r\nRetry-After: 1";
pub(super) const NO_APP: ProxyReply = ProxyReply::new(503, UNAVAILABLE, "the app runs on no node at present");
pub(super) const AT_LIMIT: ProxyReply =
    ProxyReply::new(503, UNAVAILABLE, "the proxy has too many connections");
pub(super) const OVER_BUDGET: ProxyReply =
    ProxyReply::new(503, UNAVAILABLE, "the proxy has too many unfinished requests with large headers");
pub(super) const BAD_REQUEST: ProxyReply =
    ProxyReply::new(400, "Bad Request", "this port accepts only valid HTTP/1, without TLS or CONNECT");
pub(super) const TOO_LARGE: ProxyReply =
    ProxyReply::new(431, "Request Header Fields Too Large", "the headers are too large");
pub(super) const BAD_RESPONSE: ProxyReply =
    ProxyReply::new(502, "Bad Gateway", "the app's response isn't valid HTTP/1");
pub(super) const STOPPED: ProxyReply =
    ProxyReply::new(502, "Bad Gateway", "the proxy was stopped before the app responded");

impl ProxyReply {
    const fn new(status: u16, reason: &'static str, body: &'static str) -> ProxyReply {
        ProxyReply { status, reason, body }
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let (ProxyReply { status, reason, body }, length) = (self, self.body.len());
        format!("HTTP/1.1 {status} {reason}\r\nContent-Type: text/plain\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}")
            .into_bytes()
    }
}

/// Ends a connection, and discards the client's data for a while: closing a socket with unread bytes would reset it, and
/// the client could lose the response (RFC 9112, 9.6).
pub(super) async fn close(mut client: TcpStream, reply: Option<ProxyReply>) -> io::Result<()> {
    let linger = async {
        client.write_all(&reply.map(ProxyReply::encode).unwrap_or_default()).await?;
        client.shutdown().await?;
        while timeout(LINGER_IDLE_TIME, read(&mut client.split().0, |_| ())).await??.is_some() {}
        Ok(())
    };
    timeout(LINGER_TIMEOUT, linger).await?
}
