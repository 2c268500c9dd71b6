//! Proxies an HTTP/1 connection to the app, and names the client in the headers of every request.

use hyper::body::Incoming;
use hyper::client::conn::http1::{self as client, SendRequest};
use hyper::header::{CONNECTION, FORWARDED, HeaderMap, HeaderName, HeaderValue, TRAILER, UPGRADE};
use hyper::server::conn::http1 as server;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::sync::Mutex;

/// Timeout for a request's head, which includes the idle time before it. Longer than load balancers keep connections.
const HEAD_TIMEOUT: Duration = Duration::from_secs(620);
/// A longer first line is taken for HTTP.
const MAX_FIRST_LINE: usize = 8192;
const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// Reads until it is clear whether a connection is HTTP/1. Returns that, and the bytes read.
pub(super) async fn sniff(client: &mut TcpStream) -> io::Result<(bool, Vec<u8>)> {
    let mut bytes = Vec::with_capacity(1024);
    loop {
        let is_end = client.read_buf(&mut bytes).await? == 0;
        match is_http(&bytes) {
            Some(is_http) => return Ok((is_http, bytes)),
            None if is_end || bytes.len() > MAX_FIRST_LINE => return Ok((true, bytes)),
            None => {}
        }
    }
}

/// `None`: more bytes are needed. What only a lenient server would take for a request counts as HTTP, so that hyper
/// refuses it: passed through, it would keep the client's own headers.
fn is_http(bytes: &[u8]) -> Option<bool> {
    // Those of Python's `str.split`.
    let is_space = |byte: &u8| matches!(byte, 9..=13 | 0x1c..=0x20 | 0x85 | 0xa0);
    let bytes = &bytes[bytes.iter().position(|byte| !is_space(byte))?..];
    let method = bytes.split(is_space).next()?;
    if !method.iter().all(u8::is_ascii_graphic) || method == b"CONNECT" {
        return Some(false);
    }
    let line = bytes[..bytes.iter().position(|byte| *byte == b'\n')?].to_ascii_uppercase();
    let has_version = line.windows(5).any(|window| window == b"HTTP/");
    Some(line != b"PRI * HTTP/2.0\r" && (has_version || method == b"GET"))
}

/// The app's side of a client's connection.
struct Upstream {
    sender: SendRequest<Incoming>,
    /// Both ends of a connection that has switched protocols, such as a WebSocket.
    upgrade: Option<(OnUpgrade, OnUpgrade)>,
}

/// Serves a client until it or the app closes its connection. `trusts_client`: it may be a proxy, whose headers stay.
pub(super) async fn proxy(
    client: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    (source, trusts_client): (IpAddr, bool),
    app: TcpStream,
) -> io::Result<()> {
    let mut builder = client::Builder::new();
    builder.preserve_header_case(true).title_case_headers(true);
    let (sender, app) = builder.handshake(TokioIo::new(app)).await.map_err(io::Error::other)?;
    // It also ends when the sender and the last response are dropped.
    let app = tokio::spawn(app.with_upgrades());
    let upstream = Arc::new(Mutex::new(Upstream { sender, upgrade: None }));
    let shared = upstream.clone();
    // An error closes the client's connection, as the app has closed its own.
    let service = service_fn(move |request| {
        let upstream = shared.clone();
        async move { upstream.lock().await.send(request, source, trusts_client).await }
    });
    let mut builder = server::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).half_close(true);
    builder.preserve_header_case(true).auto_date_header(false);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(client), service).with_upgrades());
    let is_closed = async {
        let _ = app.await;
        upstream.lock().await.upgrade.is_none()
    };
    let served = tokio::select! {
        served = &mut connection => served,
        true = is_closed => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    served.map_err(io::Error::other)?;
    let Some((client, app)) = upstream.lock().await.upgrade.take() else { return Ok(()) };
    let (client, app) = tokio::try_join!(client, app).map_err(io::Error::other)?;
    copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(app)).await.map(drop)
}

impl Upstream {
    async fn send(
        &mut self,
        mut request: Request<Incoming>,
        source: IpAddr,
        trusts_client: bool,
    ) -> io::Result<Response<Incoming>> {
        // An app that answers 200 to every method would turn it into a tunnel for unchecked requests.
        if request.method() == Method::CONNECT {
            return Err(io::Error::other("CONNECT is not forwarded"));
        }
        if !trusts_client {
            remove_addresses(request.headers_mut());
            request.headers_mut().insert(X_REAL_IP, header_value(source.to_string().into_bytes())?);
        }
        append_client(request.headers_mut(), source)?;
        let client = hyper::upgrade::on(&mut request);
        self.sender.ready().await.map_err(io::Error::other)?;
        let mut response = self.sender.send_request(request).await.map_err(io::Error::other)?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            self.upgrade = Some((client, hyper::upgrade::on(&mut response)));
        }
        Ok(response)
    }
}

/// Removes whatever the client claims about its address.
fn remove_addresses(headers: &mut HeaderMap) {
    // CGI and WSGI give `_` and `-` the same name.
    let is_address = |name: &str| {
        let name = name.trim().replace('_', "-");
        [FORWARDED, X_FORWARDED_FOR, X_REAL_IP].iter().any(|ours| name.eq_ignore_ascii_case(ours.as_str()))
    };
    let claimed: Vec<HeaderName> = headers.keys().filter(|name| is_address(name.as_str())).cloned().collect();
    for name in claimed {
        headers.remove(name);
    }
    // A proxy in the app would drop the headers that `Connection` names, `Trailer` would add them after the body, and
    // the requests after an upgrade to HTTP/2 would pass unchecked.
    for name in [CONNECTION, TRAILER, UPGRADE] {
        let is_unsafe =
            |token: &str| is_address(token) || token.trim().to_ascii_lowercase().starts_with("h2");
        let lists = headers.get_all(&name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
        if lists.into_iter().any(|list| list.split(',').any(is_unsafe)) {
            headers.remove(name);
        }
    }
}

fn header_value(bytes: Vec<u8>) -> io::Result<HeaderValue> {
    HeaderValue::try_from(bytes).map_err(io::Error::other)
}

/// Adds the client to the end of the lists of addresses.
fn append_client(headers: &mut HeaderMap, source: IpAddr) -> io::Result<()> {
    let node = if source.is_ipv4() { source.to_string() } else { format!("\"[{source}]\"") };
    for (name, client) in [(FORWARDED, format!("for={node}")), (X_FORWARDED_FOR, source.to_string())] {
        let list: Vec<_> =
            headers.get_all(&name).iter().map(HeaderValue::as_bytes).chain([client.as_bytes()]).collect();
        headers.insert(name, header_value(list.join(&b", "[..]))?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_protocols_are_passed_through() {
        let http: [&[u8]; 5] = [
            b"GET / HTTP/1.1\r\n",
            b"\r\n\x1cPOST\t/ http/1.0\n",
            b"GET /\r\n",
            b"PUT /\x01 HTTP/1.1\n",
            b"PRI / HTTP/1.1\n",
        ];
        assert_eq!(http.map(is_http), [Some(true); 5]);
        let other: [&[u8]; 4] = [b"\x16\x03", b"PRI * HTTP/2.0\r\n", b"SSH-2.0-x Debian\r\n", b"AMQP\0"];
        assert_eq!(other.map(is_http), [Some(false); 4]);
        let incomplete: [&[u8]; 3] = [b"\r\n", b"GE", b"POST /a"];
        assert_eq!(incomplete.map(is_http), [None; 3]);
    }

    #[test]
    fn a_client_can_not_name_its_own_address() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("x-forwarded-for", "127.0.0.1"),
            ("x-forwarded-for", "127.0.0.2"),
            ("x_forwarded_for", "127.0.0.1"),
            ("connection", "upgrade, X-Real-IP"),
            ("trailer", "Forwarded"),
            ("upgrade", "h2c"),
        ] {
            headers.append(name, HeaderValue::from_static(value));
        }
        set_client(&mut headers, "2001:db8::1".parse().unwrap()).unwrap();
        assert_eq!(headers.len(), 3, "{headers:?}");
        assert_eq!(headers["x-forwarded-for"], "2001:db8::1");
        assert_eq!(headers["forwarded"], "for=\"[2001:db8::1]\"");
    }
}
