//! Proxies an HTTP/1 connection to the app, and adds the client's address to the headers of every request.

use super::drain::DrainGuards;
use hyper::body::Incoming;
use hyper::client::conn::http1::{self as client, SendRequest};
use hyper::header::{
    CONNECTION, CONTENT_TYPE, FORWARDED, HeaderMap, HeaderName, HeaderValue, TRAILER, UPGRADE,
};
use hyper::server::conn::http1 as server;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// Timeout for a request's head, which includes the idle time before it. It exceeds the idle timeouts of load
/// balancers.
const HEAD_TIMEOUT: Duration = Duration::from_secs(620);
/// A drain closes a connection only if it has been idle this long. A busier client might be sending a request at that
/// moment, so it gets `Connection: close` with its next response instead.
const DRAIN_IDLE_TIME: Duration = Duration::from_secs(1);
/// Maximum number of headers in a request or a response.
const MAX_HEADERS: usize = 1000;
const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The app's side of a client's connection.
struct Upstream {
    sender: SendRequest<Incoming>,
    /// Both ends of a connection that has switched protocols, such as a WebSocket.
    upgrade: Option<(OnUpgrade, OnUpgrade)>,
    /// When the last response began; initially, when the client connected.
    responded_at: Instant,
    /// Dropped at a response that may never end. Its client reconnects once the app has stopped.
    guards: DrainGuards,
}

/// Serves a client until it or the app closes its connection. Once `draining` is ready, the connection ends between
/// two requests.
pub(super) async fn proxy(
    client: TcpStream,
    source: IpAddr,
    app: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    draining: impl Future<Output = ()>,
    guards: DrainGuards,
) -> io::Result<()> {
    let mut builder = client::Builder::new();
    builder.preserve_header_case(true).title_case_headers(true).max_headers(MAX_HEADERS);
    builder
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true);
    let (sender, app) = builder.handshake(TokioIo::new(app)).await.map_err(io::Error::other)?;
    // This task also ends when the sender and the last response are dropped.
    let app = tokio::spawn(app.with_upgrades());
    let upstream =
        Arc::new(Mutex::new(Upstream { sender, upgrade: None, responded_at: Instant::now(), guards }));
    let is_draining = Arc::new(AtomicBool::new(false));
    let shared = (upstream.clone(), is_draining.clone());
    // An error means that the app has closed its connection, and closes the client's connection too.
    let service = service_fn(move |request| {
        let (upstream, is_draining) = shared.clone();
        async move {
            let mut response = upstream.lock().await.send(request, source).await?;
            if is_draining.load(Relaxed) && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, io::Error>(response)
        }
    });
    let mut builder = server::Builder::new();
    // A half-close by the client counts as a disconnect: it closes the app's connection too, which ends a long poll.
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_headers(MAX_HEADERS);
    builder.preserve_header_case(true).auto_date_header(false);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(client), service).with_upgrades());
    let is_closed = async {
        let _ = app.await;
        upstream.lock().await.upgrade.is_none()
    };
    let is_drained = async {
        draining.await;
        is_draining.store(true, Relaxed);
        let responded_at = upstream.lock().await.responded_at;
        sleep_until(responded_at + DRAIN_IDLE_TIME).await;
        upstream.lock().await.upgrade.is_none()
    };
    let served = tokio::select! {
        biased;
        served = &mut connection => Some(served),
        true = is_closed => None,
        true = is_drained => None,
    };
    let served = match served {
        Some(served) => served,
        None => {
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
    ) -> io::Result<Response<Incoming>> {
        // An app that responds with 200 to every method would turn the connection into a tunnel for unchecked requests.
        if request.method() == Method::CONNECT {
            return Err(io::Error::other("CONNECT is not forwarded"));
        }
        set_client(request.headers_mut(), source)?;
        let client = hyper::upgrade::on(&mut request);
        self.sender.ready().await.map_err(io::Error::other)?;
        let mut response = self.sender.send_request(request).await.map_err(io::Error::other)?;
        self.responded_at = Instant::now();
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            self.upgrade = Some((client, hyper::upgrade::on(&mut response)));
        }
        let content_type =
            response.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
        let is_event_stream = content_type.starts_with(b"text/event-stream");
        if is_event_stream {
            // If it does end, a drain wouldn't wait for this connection's next request.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if is_event_stream || self.upgrade.is_some() {
            self.guards.clear();
        }
        Ok(response)
    }
}

/// Replaces whatever the client claims about its address.
fn set_client(headers: &mut HeaderMap, source: IpAddr) -> io::Result<()> {
    // CGI and WSGI treat `_` and `-` in a header name as the same character.
    let is_address = |name: &str| {
        let name = name.trim().replace('_', "-");
        [FORWARDED, X_FORWARDED_FOR, X_REAL_IP].iter().any(|ours| name.eq_ignore_ascii_case(ours.as_str()))
    };
    let claimed: Vec<HeaderName> = headers.keys().filter(|name| is_address(name.as_str())).cloned().collect();
    for name in claimed {
        headers.remove(name);
    }
    // These headers could defeat the address headers. `Connection` can make a proxy in the app drop them. `Trailer`
    // can add forged ones after the body. After an `Upgrade` to HTTP/2, requests would pass unchecked.
    for name in [CONNECTION, TRAILER, UPGRADE] {
        let is_unsafe =
            |token: &str| is_address(token) || token.trim().to_ascii_lowercase().starts_with("h2");
        let lists = headers.get_all(&name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
        if lists.into_iter().any(|list| list.split(',').any(is_unsafe)) {
            headers.remove(name);
        }
    }
    let value = |text: String| HeaderValue::try_from(text).map_err(io::Error::other);
    let node = if source.is_ipv4() { source.to_string() } else { format!("\"[{source}]\"") };
    headers.insert(FORWARDED, value(format!("for={node}"))?);
    headers.insert(X_FORWARDED_FOR, value(source.to_string())?);
    headers.insert(X_REAL_IP, value(source.to_string())?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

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
