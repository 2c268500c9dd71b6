//! `--listen` and `--forward`: a proxy on every node that forwards to the app, wherever the app runs. The active `quire
//! run` connects clients to the app (`relay`). A standby forwards connections to the active `quire run` (`hop`),
//! which never forwards them again, so no connection can loop while the app moves.
//!
//! While the app runs nowhere, new connections wait. None of their bytes is read until the app has been reached, so they
//! can follow it anywhere. The proxy sees requests (`http`), and closes a connection between two of them when its app is
//! about to stop, or this runner is ([`drain`]).
//!
//! A machine whose release is untried refuses connections, so that probes and balancers avoid it ([`ProxyAccess`]).
//!
//! A standby learns of a move from its node. While that is down, it keeps forwarding to the app's previous machine.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod budget;
mod capacity;
pub mod drain;
mod headers;
mod hop;
mod http;
pub mod listener;
mod relay;
mod reply;
mod socket;
pub mod timer;

use anyhow::{Context as _, bail};
use budget::HeadBudget;
use capacity::{MAX_CONNECTIONS, ProxyCapacity};
use clap::ValueEnum;
use drain::{DrainGuards, ProxyDrain};
use headers::ClientHeaders;
use hop::{Caller, Endpoints, HopError};
use http::{HttpTracker, Traffic};
use ipnet::IpNet;
use listener::ListenerGuard;
use nix::libc::{EMFILE, ENFILE};
use quire_node_apps::NodeSummary;
use quire_node_apps::machine::ProxyAccess;
use quire_node_core::faults::FaultCause;
use quire_node_files::Files;
use quire_node_local::faults::{self, STALL_TIME};
use quire_node_local::note;
use quire_node_util::lock::lock;
use relay::ProxyRelay;
use socket::{CONNECT_TIMEOUT, check_free, dial, keep_alive, peek, wait_failed};
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;
use timer::{ResponseTimer, SharedCounts};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

/// How long to wait for a client's first bytes.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(30);
/// The same once the runner is about to exit.
const LAST_BYTES_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the app gets to fail over or start while connections wait.
pub const MOVE_TIMEOUT: Duration = Duration::from_secs(15);
/// How much longer connections wait during a move. It exceeds the default timeout of `quire app move`.
const MAX_MOVE_TIME: Duration = Duration::from_secs(360);
const RETRY_BACKOFF: Duration = Duration::from_millis(50);
/// How often a standby tries the active machine, while it reports that it can't reach it.
const HOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A port of the proxy.
#[derive(Clone, Debug)]
pub struct ProxyRoute {
    /// Where to accept connections.
    pub listen: SocketAddr,
    /// Where the app itself listens.
    pub app: String,
}

/// How `--listen` passes a client's address to the app.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum ClientAddress {
    /// Pass the client's bytes on unchanged, as from a proxy that sets the headers.
    #[default]
    None,
    /// Set X-Forwarded-For, X-Real-IP and Forwarded, and refuse all but HTTP/1.
    Headers,
    /// Begin each connection with a header of the PROXY protocol, version 1.
    ProxyProtocol,
}

/// Where the app runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppLocation {
    /// On no machine, as during a failover.
    Nowhere,
    /// On this machine.
    Here,
    /// On another node, whose `quire run` listens at this address.
    There(String),
}

/// What to forward, and how.
pub struct ProxyConfig {
    /// The route of `--listen`.
    pub listen: Option<ProxyRoute>,
    /// The routes of `--forward`.
    pub forwards: Vec<ProxyRoute>,
    /// How the app learns its clients' addresses.
    pub mode: ClientAddress,
    /// The load balancers whose headers name a client.
    pub trusted: Arc<[IpNet]>,
    /// How long a connection waits for the app, not counting a move.
    pub hold_time: Duration,
    /// The limit on open files.
    pub descriptors: usize,
    /// These check each connection to the app.
    pub guards: Arc<[ListenerGuard]>,
    /// Whose connections are accepted.
    pub access: watch::Receiver<ProxyAccess>,
    /// The page by which a platform may probe `--listen`.
    pub health_path: String,
    /// Where the responses to the clients of `--listen` are counted.
    pub responses: SharedCounts,
}

/// Listens for connections to the app.
pub struct Forwarder {
    /// In the order of [`Target::ports`]; `None` for one that is closed.
    listeners: Vec<Option<TcpListener>>,
    target: Arc<Target>,
}

struct Target {
    config: ProxyConfig,
    /// First the port that standbys connect to, which is that of `--listen` if there is one. Then each `--forward`.
    ports: Vec<Arc<Port>>,
    location: watch::Receiver<AppLocation>,
    summaries: watch::Receiver<Option<NodeSummary>>,
    /// The last keys of [`hop`] that the node has sent. They are still needed while the node restarts.
    keys: Mutex<Vec<String>>,
    files: Option<Arc<Files>>,
    drain: Arc<ProxyDrain>,
    capacity: ProxyCapacity,
    heads: HeadBudget,
    /// The address that the app sees its connections come from, for messages.
    seen_as: &'static str,
}

struct Port {
    bound: SocketAddr,
    /// The app's address; `None` if this port is only for standbys.
    app: Option<String>,
    /// The position among the `--forward` flags.
    forward: Option<u16>,
    /// Signals that a connection has waited long for the app.
    is_slow: Notify,
}

impl Port {
    fn is_open(&self, access: ProxyAccess) -> bool {
        match (&self.app, self.forward) {
            (None, _) => true,
            (Some(_), None) => access != ProxyAccess::Closed,
            (Some(_), Some(_)) => access == ProxyAccess::Open,
        }
    }
}

/// Where a connection towards the app leads.
enum NextHop {
    /// To the app, with a receiver of [`ProxyDrain::delivered`].
    App(watch::Receiver<()>),
    /// To the active `quire run`, at this location.
    Active(AppLocation),
}

impl Forwarder {
    /// Binds the ports. Connections wait until [`Forwarder::start`].
    pub async fn bind(
        config: ProxyConfig,
        location: watch::Receiver<AppLocation>,
        summaries: watch::Receiver<Option<NodeSummary>>,
        files: Option<Arc<Files>>,
    ) -> anyhow::Result<Forwarder> {
        let first = match &config.listen {
            Some(route) => Some((route.listen, Some(route.app.clone()), None)),
            None => config.forwards.first().map(|route| ((route.listen.ip(), 0).into(), None, None)),
        };
        let forwards = config
            .forwards
            .iter()
            .zip(0..)
            .map(|(route, n)| (route.listen, Some(route.app.clone()), Some(n)));
        let (mut listeners, mut ports, mut seen_as) = (Vec::new(), Vec::new(), "this machine");
        for (listen, app, forward) in first.into_iter().chain(forwards) {
            let flag = if app.is_some() && forward.is_none() { "--listen" } else { "--forward" };
            let context = || format!("{flag} {listen}");
            let mut port = Port { bound: listen, app, forward, is_slow: Notify::new() };
            if port.is_open(*config.access.borrow()) {
                let listener = bind(listen).await.with_context(context)?;
                port.bound = listener.local_addr()?;
                listeners.push(Some(listener));
            } else {
                port.bound = check_free(listen).with_context(context)?;
                listeners.push(None);
            }
            ports.push(Arc::new(port));
        }
        for port in &ports {
            let Some(app) = &port.app else { continue };
            let flag = if port.forward.is_some() { "the target of --forward" } else { "--app-addr" };
            for address in lookup_host(app).await.with_context(|| format!("{flag} {app}"))? {
                let is_own = |bound: SocketAddr| {
                    bound == address || bound.port() == address.port() && bound.ip().is_unspecified()
                };
                if let Some(own) = ports.iter().find(|port| is_own(port.bound)) {
                    let own = if own.forward.is_some() { "--forward" } else { "--listen" };
                    bail!("{own} and {flag} are the same address: have the app listen on another port");
                }
                if address.ip().is_loopback() || address.ip().is_unspecified() {
                    seen_as = "loopback";
                }
            }
        }
        let (drain, capacity) = (Arc::default(), ProxyCapacity::new(config.descriptors));
        let target = Target {
            config,
            ports,
            location,
            summaries,
            keys: Mutex::default(),
            files,
            drain,
            capacity,
            heads: HeadBudget::default(),
            seen_as,
        };
        Ok(Forwarder { listeners, target: Arc::new(target) })
    }

    /// Where standbys connect.
    pub fn address(&self) -> SocketAddr {
        self.target.ports[0].bound
    }

    /// The handle that ends connections before the app or this runner stops.
    pub fn drain(&self) -> Arc<ProxyDrain> {
        self.target.drain.clone()
    }

    /// Warnings for the user if the app doesn't see its clients' real addresses.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let Target { config, seen_as, .. } = &*self.target;
        let listen = config.listen.as_ref().and(match config.mode {
            ClientAddress::ProxyProtocol | ClientAddress::Headers => None,
            ClientAddress::None => Some("add --client-address headers or proxy-protocol"),
        });
        let forward =
            config.forwards.first().map(|_| "it must not trust that address on a port of --forward");
        listen.into_iter().chain(forward).map(move |remedy| {
            format!(
                "warning: the app sees every client as {seen_as}, which defeats rules by address; {remedy}"
            )
        })
    }

    /// Starts to accept and forward connections, until the runner is about to exit.
    pub fn start(self) {
        let Forwarder { listeners, target } = self;
        for (listener, port) in listeners.into_iter().zip(&target.ports) {
            tokio::spawn(target.clone().serve(listener, port.clone(), target.drain.open.subscribe()));
        }
        tokio::spawn(async move { tokio::join!(target.watch_keys(), target.capacity.watch()) });
    }
}

impl Target {
    /// Serves a port whenever it is open, until the runner is about to exit.
    async fn serve(self: Arc<Self>, first: Option<TcpListener>, port: Arc<Port>, open: watch::Receiver<()>) {
        if let Some(listener) = first {
            self.accept_all(listener, &port, &open).await;
        }
        loop {
            tokio::select! {
                biased;
                () = self.drain.wait_closed() => return,
                listener = self.reopen(&port) => self.accept_all(listener, &port, &open).await,
            }
        }
    }

    /// Waits until a port is to be open, and binds it.
    async fn reopen(&self, port: &Port) -> TcpListener {
        let mut _fault = None;
        loop {
            self.wait_access(|access| port.is_open(access)).await;
            match bind(port.bound).await {
                Ok(listener) => return listener,
                Err(error) => {
                    let problem = format!("the proxy can't listen at {}: {error}", port.bound);
                    let remedy = "Stop the program that has taken that address";
                    _fault = Some(faults::raise(FaultCause::ProxyUnreachable, &problem, remedy));
                }
            }
            sleep(HOP_CHECK_INTERVAL).await;
        }
    }

    async fn wait_access(&self, condition: impl Fn(ProxyAccess) -> bool) -> ProxyAccess {
        let mut access = self.config.access.clone();
        let found = access.wait_for(|access| condition(*access)).await.map(|access| *access);
        match found {
            Ok(access) => access,
            Err(_) => pending().await,
        }
    }

    /// Accepts connections until the port is closed.
    async fn accept_all(
        self: &Arc<Self>,
        listener: TcpListener,
        port: &Arc<Port>,
        open: &watch::Receiver<()>,
    ) {
        // Errors are ignored, as either end may disconnect at any time.
        let spawn = |client| match self.capacity.admit(&client) {
            Some(permit) => {
                let (target, port, open) = (self.clone(), port.clone(), open.clone());
                tokio::spawn(async move {
                    let _ = target.forward(client, &port, open).await;
                    drop(permit);
                });
            }
            None if port.forward.is_none() => _ = self.capacity.refuse(client, self.timer(port)),
            None => {}
        };
        let accept = async {
            loop {
                match listener.accept().await {
                    Ok((client, _)) => spawn(client),
                    Err(error) => {
                        let problem = format!("the proxy can't accept connections: {error}");
                        let remedy = "Check its limit on open files";
                        let retry = retry_accept(&listener);
                        let client = faults::while_waiting(
                            FaultCause::ProxyAtLimit,
                            &problem,
                            remedy,
                            STALL_TIME,
                            retry,
                        )
                        .await;
                        client.into_iter().for_each(spawn);
                    }
                }
            }
        };
        tokio::select! {
            () = accept => {}
            () = self.watch_hop(port) => {}
            _ = self.wait_access(|access| !port.is_open(access)) => {}
            () = self.drain.wait_closed() => {}
        }
        // Closing the listener would reset the connections that the kernel has accepted.
        let Ok(listener) = listener.into_std() else { return };
        let queued: Vec<_> = listener.incoming().map_while(Result::ok).take(MAX_CONNECTIONS).collect();
        drop(listener);
        let register =
            |client: std::net::TcpStream| client.set_nonblocking(true).and(TcpStream::from_std(client));
        queued.into_iter().flat_map(register).for_each(spawn);
    }

    async fn forward(&self, mut client: TcpStream, port: &Port, open: watch::Receiver<()>) -> io::Result<()> {
        client.set_nodelay(true)?;
        let (mut endpoints, mut port) = (Endpoints::of(&client)?, port);
        let caller =
            if port.forward.is_some() { Some(Caller::Client) } else { self.identify(&mut client).await };
        let Some(caller) = caller else { return Ok(()) };
        if let Caller::Forwarding(position) = caller {
            let Some(signed) = self.challenge(&mut client).await? else { return Ok(()) };
            let Some(found) = self.find_forward(position, signed.destination.port(), endpoints) else {
                return Ok(());
            };
            port = found;
            client.write_u8(0).await?;
        }
        let Some(app) = &port.app else { return Ok(()) };
        let mut timer = if caller == Caller::Client { self.timer(port) } else { ResponseTimer::default() };
        let awaits_handshake = matches!(caller, Caller::Standby | Caller::Forwarding(_));
        let connected = async {
            let is_decided = |access| access != ProxyAccess::Standbys;
            // After a failed trial, the old release serves those who have waited. That must not pass for this machine's.
            if caller == Caller::Client
                && self.wait_access(is_decided).await == ProxyAccess::Closed
                && may_be_probe(&client, &self.config.health_path).await
            {
                return Err(reply::NO_APP);
            }
            self.connect(caller, endpoints, app, port.forward).await.ok_or(reply::AT_LIMIT)
        };
        let next = tokio::select! {
            biased;
            next = connected => next,
            // A standby sends nothing before the app is reached, so it has left, as when the app has moved.
            _ = peek(&client), if awaits_handshake => return Ok(()),
            error = wait_failed(&client) => return Err(error),
            // A standby tries again, or sends the 503 response to its client itself.
            () = self.give_up() => if awaits_handshake { return Ok(()) } else { Err(reply::NO_APP) },
            never = async { sleep(CONNECT_TIMEOUT).await; port.is_slow.notify_one(); pending().await } => never,
        };
        match caller {
            Caller::Standby => endpoints = self.challenge(&mut client).await?.unwrap_or(endpoints),
            Caller::Forwarding(_) => client.write_u8(0).await?,
            Caller::Client | Caller::OldStandby => {}
        }
        let (mut upstream, next) = match next {
            Ok(next) => next,
            Err(reply) => {
                let is_http = port.forward.is_none()
                    && timeout(CONNECT_TIMEOUT, peek(&client)).await??.is_ascii_uppercase();
                if !is_http {
                    return Ok(());
                }
                timer.finish(Some(reply.status));
                return reply::close(client, Some(reply)).await;
            }
        };
        let mode = if port.forward.is_some() { ClientAddress::None } else { self.config.mode };
        let rewriter = || ClientHeaders { peer: endpoints.source.ip(), trusted: self.config.trusted.clone() };
        let mut http = HttpTracker::new((mode == ClientAddress::Headers).then(rewriter), &self.heads);
        http.timer = timer;
        if port.forward.is_some() {
            http.tunnel(Traffic::Opaque);
        }
        let relay = |delivered, files| {
            ProxyRelay::new(http, DrainGuards { _open: Some(open), delivered }, self.drain.clone(), files)
        };
        match next {
            NextHop::App(delivered) => {
                if mode == ClientAddress::ProxyProtocol {
                    upstream.write_all(endpoints.proxy_header().as_bytes()).await?;
                }
                let draining = self.wait_location(|now| *now != AppLocation::Here);
                relay(Some(delivered), self.files.clone()).run((client, upstream), draining, pending()).await
            }
            NextHop::Active(location) => {
                let moved = self.wait_moved(&location);
                relay(None, None).run((client, upstream), self.drain.wait_closed(), moved).await
            }
        }
    }

    /// For a client that has connected to this port. Only `--listen` has responses.
    fn timer(&self, port: &Port) -> ResponseTimer {
        match port.app.is_some() && port.forward.is_none() {
            true => ResponseTimer::new(self.config.responses.clone()),
            false => ResponseTimer::default(),
        }
    }

    /// Finds out who has connected to `--listen`, and tells the user once if that may be a client of another protocol.
    async fn identify(&self, client: &mut TcpStream) -> Option<Caller> {
        static NOTED: Once = Once::new();
        let began = Instant::now();
        let is_other_protocol = tokio::select! {
            biased;
            caller = hop::identify(client) => match caller {
                Ok(Some(caller)) => return Some(caller),
                Ok(None) => true,
                // A balancer's check of the port leaves at once.
                Err(_) => began.elapsed() > CONNECT_TIMEOUT,
            },
            () = sleep(FIRST_BYTES_TIMEOUT) => true,
            () = async { self.drain.wait_closed().await; sleep(LAST_BYTES_TIMEOUT).await } => false,
        };
        if is_other_protocol {
            NOTED.call_once(|| {
                note!("a client of --listen sent no HTTP request. If it uses another protocol, use --forward")
            });
        }
        None
    }

    async fn challenge(&self, standby: &mut TcpStream) -> io::Result<Option<Endpoints>> {
        timeout(FIRST_BYTES_TIMEOUT, hop::challenge(standby, &self.keys())).await?
    }

    /// The `--forward` with the port number of a standby's. The flag's position decides among several, and for a standby
    /// on this machine, which needs other numbers.
    fn find_forward(&self, position: u16, number: u16, hop: Endpoints) -> Option<&Port> {
        let (forwards, has_number) = (&self.ports[1..], |port: &&Arc<Port>| port.bound.port() == number);
        let positioned = forwards.get(usize::from(position));
        let numbered = positioned.into_iter().chain(forwards).find(has_number);
        numbered.or(positioned.filter(|_| hop.is_local())).map(Arc::as_ref)
    }

    /// Reports that this standby can't reach the active machine, from when a client has waited for it. A standby without
    /// clients has no fault, as a balancer may send them all to the active machine.
    async fn watch_hop(&self, port: &Port) {
        let mut location = self.location.clone();
        loop {
            port.is_slow.notified().await;
            let AppLocation::There(address) = location.borrow_and_update().clone() else { continue };
            let Err(why) = self.check_hop(&address, port).await else { continue };
            let problem = format!("this standby can't forward its clients to {address}: {why}");
            let remedy =
                "The other machines must be able to reach each --listen, and need the same --forward ports";
            let repaired = async {
                while timeout(HOP_CHECK_INTERVAL, location.changed()).await.is_err()
                    && self.check_hop(&address, port).await.is_err()
                {}
            };
            faults::while_waiting(FaultCause::ProxyUnreachable, &problem, remedy, STALL_TIME, repaired).await;
        }
    }

    /// Checks that another process accepts this port's connections at the active machine's address.
    async fn check_hop(&self, address: &str, port: &Port) -> Result<(), HopError> {
        // A machine that tries its release listens only once the app responds.
        if *self.drain.is_moving.borrow() {
            return Ok(());
        }
        let sign =
            |nonce: &_| Endpoints { source: port.bound, destination: port.bound }.sign(nonce, &self.keys());
        let stream = match port.forward {
            Some(_) => timeout(CONNECT_TIMEOUT, hop::open(address, port.forward, sign))
                .await
                .map_err(io::Error::from)??,
            None => dial(address).await?,
        };
        let (hop, bound) = (Endpoints::of(&stream)?, self.ports[0].bound);
        let is_own_ip = hop.source.ip() == bound.ip() || bound.ip().is_unspecified() && hop.is_local();
        match is_own_ip && hop.source.port() == bound.port() {
            true => Err(io::Error::other("that address leads back to this machine").into()),
            false => Ok(()),
        }
    }

    /// Returns when a connection has waited long enough for the app.
    async fn give_up(&self) {
        let (mut is_moving, mut location) = (self.drain.is_moving.subscribe(), self.location.clone());
        let timed_out = async {
            while timeout(self.config.hold_time, async { _ = is_moving.wait_for(|is| *is).await })
                .await
                .is_ok()
            {
                _ = is_moving.wait_for(|is| !*is).await;
            }
        };
        let closed = async {
            self.drain.wait_closed().await;
            _ = location.wait_for(|now| *now == AppLocation::Nowhere).await;
        };
        tokio::select! {
            _ = timeout(self.config.hold_time.saturating_add(MAX_MOVE_TIME), timed_out) => {}
            () = closed => {}
        }
    }

    async fn watch_keys(&self) {
        let mut summaries = self.summaries.clone();
        summaries.mark_changed();
        while summaries.changed().await.is_ok() {
            if let Some(summary) = summaries.borrow().as_ref().filter(|it| !it.forwarding_keys.is_empty()) {
                lock(&self.keys).clone_from(&summary.forwarding_keys);
            }
        }
    }

    fn keys(&self) -> Vec<String> {
        lock(&self.keys).clone()
    }

    async fn wait_location(&self, condition: impl FnMut(&AppLocation) -> bool) {
        if self.location.clone().wait_for(condition).await.is_err() {
            pending().await
        }
    }

    /// Returns once the app runs elsewhere.
    async fn wait_moved(&self, last: &AppLocation) {
        self.wait_location(|now| now != last && *now != AppLocation::Nowhere).await
    }

    async fn dial_app(&self, app: &str) -> io::Result<TcpStream> {
        let stream = dial(app).await?;
        if let Some(guard) = self.config.guards.iter().find(|guard| guard.address == app)
            && !guard.admits(stream.peer_addr()?)
        {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(stream)
    }

    /// Connects to the app, or to the active `quire run` once that has reached the app. Retries until it succeeds, or
    /// either proxy is at a limit.
    async fn connect(
        &self,
        caller: Caller,
        endpoints: Endpoints,
        app: &str,
        forward: Option<u16>,
    ) -> Option<(TcpStream, NextHop)> {
        loop {
            let location = self.location.borrow().clone();
            let attempt = async {
                match &location {
                    AppLocation::Here => {
                        let delivered = self.drain.delivered.subscribe();
                        Ok::<_, HopError>((self.dial_app(app).await?, NextHop::App(delivered)))
                    }
                    AppLocation::There(address) if caller == Caller::Client => {
                        let _held = self.drain.held.subscribe();
                        let mut active =
                            hop::open(address, forward, |nonce| endpoints.sign(nonce, &self.keys())).await?;
                        if forward.is_some() {
                            active.read_u8().await?;
                        }
                        Ok((active, NextHop::Active(location.clone())))
                    }
                    AppLocation::There(_) | AppLocation::Nowhere => pending().await,
                }
            };
            let result = tokio::select! {
                biased;
                () = self.wait_moved(&location) => continue,
                result = attempt => result,
            };
            match result {
                Ok(next) => return Some(next),
                Err(HopError::AtLimit) => return None,
                Err(HopError::Io(error)) if matches!(error.raw_os_error(), Some(EMFILE | ENFILE)) => {
                    self.capacity.refused.notify_one();
                    return None;
                }
                Err(_) => _ = timeout(RETRY_BACKOFF, self.wait_moved(&location)).await,
            }
        }
    }
}

/// The header of the PROXY protocol for a connection that this process has opened.
pub fn proxy_header(stream: &TcpStream) -> io::Result<String> {
    let Endpoints { source, destination } = Endpoints::of(stream)?;
    Ok(Endpoints { source: destination, destination: source }.proxy_header())
}

/// Whether a client requests this page, or hasn't sent a whole line of HTTP.
async fn may_be_probe(client: &TcpStream, health_path: &str) -> bool {
    let mut bytes = vec![0; socket::BUFFER_BYTES];
    let length = client.peek(&mut bytes).await.unwrap_or(0);
    let mut request = httparse::Request::new(&mut []);
    // It has read the first line by the time that it finds no room for a header.
    let _ = request.parse(&bytes[..length]);
    let page = |path: &str| path.split('?').next().map(str::to_owned);
    match (request.method, request.path) {
        (Some("GET" | "HEAD" | "OPTIONS"), Some(path)) => page(path) == page(health_path),
        (_, path) => path.is_none(),
    }
}

async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address).await?;
    keep_alive(&listener)?;
    Ok(listener)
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

#[cfg(test)]
mod tests;
