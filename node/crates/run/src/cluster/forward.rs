//! `--listen`: a proxy on every node that forwards to the app, wherever the app runs. The active `quire run` connects
//! clients to the app, and passes the clients' addresses to it. A standby forwards connections to the active `quire
//! run` ([`hop`]), which never forwards them again, so no connection can loop while the app moves.
//!
//! While the app runs nowhere, new connections wait. With `--client-address headers` the proxy sees requests, and closes
//! a connection between two of them when its app is about to stop, or this command is ([`drain`]).

pub(crate) mod drain;
mod hop;
mod http;

use super::report::SummaryReceiver;
use crate::config::ClientAddress;
use crate::faults::{self, STALL_TIME};
use crate::files::Files;
use anyhow::{Context as _, bail};
use drain::{DrainGuards, ProxyDrain, UntilMoved};
use hop::{Endpoints, Nonce, PREAMBLE_1, PREAMBLE_2};
use quire_node_core::faults::FaultCause;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, timeout};

const MAX_CONNECTIONS: usize = 4096;
/// How long to wait for a client's first bytes.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(30);
/// The same once the command is about to exit.
const LAST_BYTES_TIMEOUT: Duration = Duration::from_secs(1);
/// How long data from the app's last node may still arrive after a move.
const MOVED_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a connection waits while the app fails over or starts, or after `quire app move` has ended.
pub(crate) const MOVE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for connecting to the app or another node, and for sending a 503 response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_BACKOFF: Duration = Duration::from_millis(50);
/// How often a standby tries the active machine, while it reports that it can't reach it.
const HOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The most bytes of a response that are read before the app's files are flushed.
const BUFFER_BYTES: usize = 64 << 10;
/// The app's files are flushed after each such part of a request. So an upload is no faster than its replication, and
/// other clients' commits don't wait for a long backlog.
const UPLOAD_STEP_BYTES: u64 = 1 << 20;
const UNAVAILABLE_RESPONSE: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: text/plain\r\nRetry-After: 1\r\n\
                         Connection: close\r\nContent-Length: 34\r\n\r\nthe app runs on no node at present";

/// Where the app runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AppLocation {
    Nowhere,
    Here,
    /// On another node, whose `quire run` listens at this address.
    There(String),
}

/// Listens for connections to the app.
pub(crate) struct Forwarder {
    listener: TcpListener,
    target: Arc<Target>,
}

struct Target {
    app: String,
    mode: ClientAddress,
    location: watch::Receiver<AppLocation>,
    summaries: SummaryReceiver,
    files: Option<Arc<Files>>,
    drain: Arc<ProxyDrain>,
    /// The address that the app sees its connections come from, for messages.
    seen_as: &'static str,
    /// This proxy's own address.
    bound: SocketAddr,
    /// Signals that a connection has waited long for the app.
    is_slow: Notify,
}

/// A connection towards the app.
enum NextHop {
    /// To the app, with a receiver of [`ProxyDrain::delivered`].
    App(TcpStream, watch::Receiver<()>),
    /// To the active `quire run`, at this location.
    Active(TcpStream, AppLocation),
}

/// The kind of peer that has connected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Caller {
    Client,
    /// A standby with version 1 of the handshake.
    OldStandby,
    Standby,
}

impl Forwarder {
    pub(crate) async fn bind(
        listen: SocketAddr,
        (app, mode): (String, ClientAddress),
        location: watch::Receiver<AppLocation>,
        summaries: SummaryReceiver,
        files: Option<Arc<Files>>,
    ) -> anyhow::Result<Forwarder> {
        let listener = TcpListener::bind(listen).await.with_context(|| format!("--listen {listen}"))?;
        let bound = listener.local_addr()?;
        let is_listen_address = |address: &SocketAddr| {
            address.port() == bound.port() && (bound.ip().is_unspecified() || address.ip() == bound.ip())
        };
        let resolved: Vec<_> =
            lookup_host(&app).await.with_context(|| format!("--app-addr {app}"))?.collect();
        if resolved.iter().any(is_listen_address) {
            bail!("--listen and --app-addr are the same address: have the app listen on another port");
        }
        let is_loopback =
            resolved.iter().any(|resolved| resolved.ip().is_loopback() || resolved.ip().is_unspecified());
        let seen_as = if is_loopback { "loopback" } else { "this machine" };
        let (drain, is_slow) = Default::default();
        let target = Target { app, mode, location, summaries, files, drain, seen_as, bound, is_slow };
        Ok(Forwarder { listener, target: Arc::new(target) })
    }

    pub(crate) fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    pub(crate) fn drain(&self) -> Arc<ProxyDrain> {
        self.target.drain.clone()
    }

    /// A warning for the user if the app doesn't see its clients' real addresses.
    pub(crate) fn warning(&self) -> Option<String> {
        let remedy = match self.target.mode {
            ClientAddress::ProxyProtocol => return None,
            ClientAddress::None => "add --client-address headers or proxy-protocol",
            ClientAddress::Headers => "have it read X-Forwarded-For",
        };
        let seen_as = self.target.seen_as;
        Some(format!(
            "warning: the app sees every client as {seen_as}, which defeats rules by address; {remedy}"
        ))
    }

    /// Accepts and forwards connections, until the command is about to exit.
    pub(crate) fn serve(self) -> impl Future<Output = ()> {
        let Forwarder { listener, target } = self;
        let open = target.drain.open.subscribe();
        async move {
            let spawn = |client, permit| {
                let (target, open) = (target.clone(), open.clone());
                tokio::spawn(async move {
                    // Either end may disconnect at any time.
                    let _ = target.forward(client, vec![open]).await;
                    drop(permit);
                });
            };
            let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
            let accept = async {
                let full =
                    format!("--listen has its limit of {MAX_CONNECTIONS} connections, so new clients wait");
                let acquire = || permits.clone().acquire_owned();
                while let Ok(permit) =
                    faults::while_waiting(FaultCause::ProxyAtLimit, &full, STALL_TIME, acquire()).await
                {
                    match listener.accept().await {
                        Ok((client, _)) => spawn(client, Some(permit)),
                        Err(error) => {
                            let problem = format!(
                                "--listen can't accept connections: {error}. Check its limit on open files"
                            );
                            let retried = faults::while_waiting(
                                FaultCause::ProxyAtLimit,
                                &problem,
                                STALL_TIME,
                                retry_accept(&listener),
                            );
                            if let Some(client) = retried.await {
                                spawn(client, Some(permit));
                            }
                        }
                    }
                }
            };
            tokio::select! {
                () = accept => {}
                () = target.watch_hop() => {}
                () = target.drain.wait_closed() => {}
            }
            // Closing the listener would reset the connections that the kernel has accepted.
            let Ok(listener) = listener.into_std() else { return };
            let queued: Vec<_> = listener.incoming().map_while(Result::ok).take(MAX_CONNECTIONS).collect();
            drop(listener);
            let register =
                |client: std::net::TcpStream| client.set_nonblocking(true).and(TcpStream::from_std(client));
            queued.into_iter().flat_map(register).for_each(|client| spawn(client, None));
        }
    }
}

impl Target {
    async fn forward(self: Arc<Self>, mut client: TcpStream, mut guards: DrainGuards) -> io::Result<()> {
        client.set_nodelay(true)?;
        let mut endpoints = Endpoints::of(&client)?;
        let caller = tokio::select! {
            biased;
            caller = timeout(FIRST_BYTES_TIMEOUT, identify(&mut client)) => caller??,
            () = async { self.drain.wait_closed().await; sleep(LAST_BYTES_TIMEOUT).await } => return Ok(()),
        };
        let next = tokio::select! {
            biased;
            next = self.connect(caller, endpoints) => next,
            // A standby sends nothing before it gets a nonce, so it has left, as when the app has moved.
            _ = peek(&client), if caller == Caller::Standby => return Ok(()),
            // A standby that gets no nonce sends the 503 response to its client itself.
            () = self.give_up() => return if caller == Caller::Standby { Ok(()) } else { refuse(client).await },
            never = async { sleep(CONNECT_TIMEOUT).await; self.is_slow.notify_one(); std::future::pending().await } => never,
        };
        if caller == Caller::Standby {
            let signed = timeout(FIRST_BYTES_TIMEOUT, hop::challenge(&mut client, &self.keys())).await??;
            endpoints = signed.unwrap_or(endpoints);
        }
        match next {
            NextHop::App(app, delivered) => {
                guards.push(delivered);
                Box::pin(self.deliver(client, endpoints, app, guards)).await
            }
            NextHop::Active(active, location) => {
                Box::pin(self.relay(client, endpoints, active, location, guards)).await
            }
        }
    }

    /// Reports that this standby can't reach the active machine, from when a client has waited for it. A standby without
    /// clients has no fault, as a balancer may send them all to the active machine.
    async fn watch_hop(&self) {
        let mut location = self.location.clone();
        loop {
            self.is_slow.notified().await;
            let AppLocation::There(address) = location.borrow_and_update().clone() else { continue };
            let Err(why) = self.check_hop(&address).await else { continue };
            let problem = format!(
                "this standby can't forward its clients to {address}: {why}. The other machines must be able to reach each --listen"
            );
            let repaired = async {
                while timeout(HOP_CHECK_INTERVAL, location.changed()).await.is_err()
                    && self.check_hop(&address).await.is_err()
                {}
            };
            faults::while_waiting(FaultCause::ProxyUnreachable, &problem, STALL_TIME, repaired).await;
        }
    }

    /// Checks that another process accepts connections at the active machine's address.
    async fn check_hop(&self, address: &str) -> io::Result<()> {
        let Endpoints { source: peer, destination: local } = Endpoints::of(&dial(address).await?)?;
        let is_local = peer.ip().is_loopback() || peer.ip() == local.ip();
        let is_own_ip = peer.ip() == self.bound.ip() || self.bound.ip().is_unspecified() && is_local;
        match is_own_ip && peer.port() == self.bound.port() {
            true => Err(io::Error::other("that address leads back to this machine")),
            false => Ok(()),
        }
    }

    /// Returns when a connection has waited long enough for the app.
    async fn give_up(&self) {
        let (mut is_moving, mut location) = (self.drain.is_moving.subscribe(), self.location.clone());
        let timed_out = async {
            while timeout(MOVE_TIMEOUT, async { _ = is_moving.wait_for(|is| *is).await }).await.is_ok() {
                _ = is_moving.wait_for(|is| !*is).await;
            }
        };
        let closed = async {
            self.drain.wait_closed().await;
            _ = location.wait_for(|now| *now == AppLocation::Nowhere).await;
        };
        tokio::select! {
            () = timed_out => {}
            () = closed => {}
        }
    }

    /// Connects a client to the active `quire run`, until the app has moved. The client can then reconnect.
    async fn relay(
        self: &Arc<Self>,
        mut client: TcpStream,
        endpoints: Endpoints,
        active: TcpStream,
        location: AppLocation,
        guards: DrainGuards,
    ) -> io::Result<()> {
        let (target, (stream, writer)) = (self.clone(), active.into_split());
        let moved = async move {
            target.wait_moved(&location).await;
            sleep(MOVED_TIMEOUT).await;
        };
        let mut active = tokio::io::join(UntilMoved { stream, moved: Some(Box::pin(moved)) }, writer);
        match self.mode {
            ClientAddress::Headers => {
                http::proxy(client, endpoints.source.ip(), active, self.drain.wait_closed(), guards).await
            }
            _ => copy_bidirectional(&mut client, &mut active).await.map(drop),
        }
    }

    /// Connects a client to the app on this machine.
    async fn deliver(
        &self,
        client: TcpStream,
        endpoints: Endpoints,
        app: TcpStream,
        guards: DrainGuards,
    ) -> io::Result<()> {
        let Some(files) = &self.files else { return self.proxy(client, endpoints, app, guards).await };
        let (outer, inner) = tokio::io::duplex(BUFFER_BYTES);
        let ((mut from_client, mut to_client), (mut from_app, mut to_app)) =
            (tokio::io::split(inner), app.into_split());
        let requests = async {
            // An app may respond before it has read all of a request.
            while let Ok(UPLOAD_STEP_BYTES) =
                tokio::io::copy(&mut (&mut from_client).take(UPLOAD_STEP_BYTES), &mut to_app).await
            {
                // An error closes the connection at its response.
                let _ = files.flush().await;
            }
            let _ = to_app.shutdown().await;
            let _ = tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await;
            std::future::pending().await
        };
        // A response may acknowledge any earlier change of a file, and so may its end.
        let responses = async {
            let mut buffer = vec![0; BUFFER_BYTES];
            loop {
                let read = from_app.read(&mut buffer).await;
                files.flush().await.map_err(io::Error::other)?;
                match read {
                    Ok(0) | Err(_) => break,
                    Ok(n) => to_client.write_all(&buffer[..n]).await?,
                }
            }
            to_client.shutdown().await?;
            std::future::pending().await
        };
        tokio::select! {
            result = self.proxy(client, endpoints, outer, guards) => result,
            result = requests => result,
            result = responses => result,
        }
    }

    async fn proxy(
        &self,
        mut client: TcpStream,
        endpoints: Endpoints,
        mut app: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        guards: DrainGuards,
    ) -> io::Result<()> {
        match self.mode {
            ClientAddress::None => {}
            ClientAddress::ProxyProtocol => app.write_all(endpoints.proxy_header().as_bytes()).await?,
            ClientAddress::Headers => {
                let mut location = self.location.clone();
                let draining = async move {
                    if location.wait_for(|now| *now != AppLocation::Here).await.is_err() {
                        std::future::pending().await
                    }
                };
                return Box::pin(http::proxy(client, endpoints.source.ip(), app, draining, guards)).await;
            }
        }
        copy_bidirectional(&mut client, &mut app).await.map(drop)
    }

    fn keys(&self) -> Vec<String> {
        self.summaries.borrow().as_ref().map(|summary| summary.forwarding_keys.clone()).unwrap_or_default()
    }

    /// Returns once the app runs elsewhere.
    async fn wait_moved(&self, last: &AppLocation) {
        let mut location = self.location.clone();
        if location.wait_for(|now| now != last && *now != AppLocation::Nowhere).await.is_err() {
            std::future::pending().await
        }
    }

    /// Connects to the app, or to the active `quire run`. Retries until it succeeds.
    async fn connect(&self, caller: Caller, endpoints: Endpoints) -> NextHop {
        loop {
            let location = self.location.borrow().clone();
            let attempt = async {
                let stream = match &location {
                    AppLocation::Here => {
                        let delivered = self.drain.delivered.subscribe();
                        dial(&self.app).await.map(|app| NextHop::App(app, delivered))
                    }
                    AppLocation::There(address) if caller == Caller::Client => self
                        .hop(address, endpoints)
                        .await
                        .map(|active| NextHop::Active(active, location.clone())),
                    AppLocation::There(_) | AppLocation::Nowhere => std::future::pending().await,
                };
                if stream.is_err() {
                    sleep(RETRY_BACKOFF).await;
                }
                stream
            };
            tokio::select! {
                stream = attempt => if let Ok(stream) = stream {
                    return stream;
                },
                () = self.wait_moved(&location) => {}
            }
        }
    }

    /// Connects to the active `quire run`. No client data is sent before that process has reached the app.
    async fn hop(&self, address: &str, endpoints: Endpoints) -> io::Result<TcpStream> {
        let mut stream = dial(address).await?;
        stream.write_all(PREAMBLE_2).await?;
        let mut nonce = Nonce::default();
        if stream.read_exact(&mut nonce).await.is_ok() {
            stream.write_all(&endpoints.sign(&nonce, &self.keys())).await?;
        } else {
            stream = dial(address).await?;
            stream.write_all(PREAMBLE_1).await?;
        }
        Ok(stream)
    }
}

/// The header of the PROXY protocol for a connection that this process has opened.
pub(crate) fn proxy_header(stream: &TcpStream) -> io::Result<String> {
    let Endpoints { source, destination } = Endpoints::of(stream)?;
    Ok(Endpoints { source: destination, destination: source }.proxy_header())
}

/// Retries after a failure to accept, as when too many files are open. Returns `None` once no client waits.
async fn retry_accept(listener: &TcpListener) -> Option<TcpStream> {
    loop {
        sleep(RETRY_BACKOFF).await;
        if let Ok((client, _)) = timeout(RETRY_BACKOFF, listener.accept()).await.ok()? {
            return Some(client);
        }
    }
}

async fn dial(address: &str) -> io::Result<TcpStream> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Waits for a connection's first byte, and consumes its preamble if it has one.
async fn identify(stream: &mut TcpStream) -> io::Result<Caller> {
    if peek(stream).await? != PREAMBLE_1[0] {
        return Ok(Caller::Client);
    }
    let mut preamble = [0; PREAMBLE_1.len()];
    stream.read_exact(&mut preamble).await?;
    match &preamble {
        PREAMBLE_1 => Ok(Caller::OldStandby),
        PREAMBLE_2 => Ok(Caller::Standby),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

async fn peek(stream: &TcpStream) -> io::Result<u8> {
    let mut first = [0];
    match stream.peek(&mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first[0]),
    }
}

/// Responds to an HTTP client with 503, as the app runs nowhere; other clients can only be disconnected. The client's
/// data is drained for a short time, as closing a socket with unread bytes would discard the response.
async fn refuse(mut client: TcpStream) -> io::Result<()> {
    if !timeout(CONNECT_TIMEOUT, peek(&client)).await??.is_ascii_uppercase() {
        return Ok(());
    }
    client.write_all(UNAVAILABLE_RESPONSE).await?;
    client.shutdown().await?;
    timeout(CONNECT_TIMEOUT, tokio::io::copy(&mut client, &mut tokio::io::sink())).await?.map(drop)
}

#[cfg(test)]
mod tests;
