mod responses;

use super::hop::{Nonce, PREAMBLE_2};
use super::*;
use quire_raft::rng::{Rng, seed};
use tokio::io::AsyncBufReadExt as _;
use tokio::net::TcpSocket;

/// The clients' address, which differs from that of the forwarders.
const CLIENT: &str = "127.0.0.9";
const REQUEST: &str = "GET / HTTP/1.1\r\nConnection: close\r\nX-Forwarded-For: 127.0.0.1\r\n\r\n";

async fn serve<F: Future<Output = ()> + Send + 'static>(
    handle: impl Fn(TcpStream) -> F + Send + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            tokio::spawn(handle(stream));
        }
    });
    address
}

/// An app that responds with its name and all that it was sent.
async fn echo(name: &'static str) -> String {
    serve(move |mut stream| async move {
        let mut sent = Vec::new();
        stream.read_to_end(&mut sent).await.unwrap();
        let _ = stream.write_all(&[name.as_bytes(), &sent].concat()).await;
    })
    .await
}

async fn read_head(stream: &mut TcpStream) -> Option<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?);
    }
    String::from_utf8(head).ok()
}

/// An app that responds to each request with its head, and echoes after an upgrade.
async fn web() -> String {
    serve(|mut stream| async move {
        while let Some(head) = read_head(&mut stream).await {
            if head.contains("websocket") {
                let response = b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\nhi ";
                stream.write_all(response).await.unwrap();
                let (mut read, mut write) = stream.split();
                tokio::io::copy(&mut read, &mut write).await.unwrap();
                return;
            }
            let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{head}", head.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    })
    .await
}

fn route(app: String) -> ProxyRoute {
    ProxyRoute { listen: "127.0.0.1:0".parse().unwrap(), app }
}

fn config(app: String, mode: ClientAddress) -> ProxyConfig {
    ProxyConfig {
        listen: Some(route(app)),
        forwards: Vec::new(),
        mode,
        trusted: Arc::default(),
        hold_time: MOVE_TIMEOUT,
        descriptors: 1024,
        guards: Arc::new([]),
        access: watch::channel(ProxyAccess::Open).1,
        health_path: "/up?full".into(),
        responses: Arc::default(),
    }
}

#[tokio::test]
async fn after_a_failed_trial_waiting_clients_reach_the_old_release_but_probes_do_not() {
    let (old, _location) = forwarder(web().await, ClientAddress::None, AppLocation::Here).await;
    let access = watch::Sender::new(ProxyAccess::Standbys);
    let config = ProxyConfig { access: access.subscribe(), ..config(web().await, ClientAddress::None) };
    let new = start(config, AppLocation::There(old)).await;
    let mut clients = Vec::new();
    for (line, status) in [("POST /up", 200), ("GET /orders", 200), ("GET /up", 503), ("HEAD /up?x", 503)] {
        let mut client = connect(&new.address).await;
        client.write_all(format!("{line} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes()).await.unwrap();
        clients.push((client, status));
    }
    access.send_replace(ProxyAccess::Closed);
    for (mut client, status) in clients {
        let head = read_head(&mut client).await.unwrap();
        assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{head}");
    }
}

/// The port must not listen even for a moment at the start, as a load balancer can retry a refusal but not a reset.
#[tokio::test]
async fn a_closed_port_never_accepts_a_connection() {
    // Keeps the port from other tests.
    let reserved = TcpSocket::new_v4().unwrap();
    reserved.set_reuseaddr(true).unwrap();
    reserved.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let listen = reserved.local_addr().unwrap();
    let bind_closed = async || {
        let listen = Some(ProxyRoute { listen, app: "127.0.0.1:1".into() });
        let access = watch::channel(ProxyAccess::Closed).1;
        let config = ProxyConfig { listen, access, ..config(String::new(), ClientAddress::None) };
        Forwarder::bind(config, watch::channel(AppLocation::Nowhere).1, watch::channel(None).1, None).await
    };
    let client = std::thread::spawn(move || {
        for _ in 0..20_000 {
            let error = std::net::TcpStream::connect(listen).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        }
    });
    while !client.is_finished() {
        bind_closed().await.unwrap();
    }
    client.join().unwrap();

    let _rival = reserved.listen(1).unwrap();
    assert!(bind_closed().await.is_err(), "a taken port must still be refused at the start");
}

struct TestProxy {
    address: String,
    location: watch::Sender<AppLocation>,
    target: Arc<Target>,
}

/// Starts a proxy, whose node then goes away.
async fn start(config: ProxyConfig, location: AppLocation) -> TestProxy {
    let location = watch::Sender::new(location);
    let summary = NodeSummary { forwarding_keys: vec!["secret".into()], ..NodeSummary::default() };
    let node = watch::Sender::new(Some(summary));
    let forwarder = Forwarder::bind(config, location.subscribe(), node.subscribe(), None).await.unwrap();
    let (address, target) = (forwarder.address().to_string(), forwarder.target.clone());
    forwarder.start();
    until(|| !target.keys().is_empty()).await;
    node.send_replace(None);
    TestProxy { address, location, target }
}

async fn until(condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(120), poll).await.unwrap();
}

async fn forwarder(
    app: String,
    mode: ClientAddress,
    location: AppLocation,
) -> (String, watch::Sender<AppLocation>) {
    let proxy = start(config(app, mode), location).await;
    (proxy.address, proxy.location)
}

/// Starts an active forwarder and a standby, and returns their addresses.
async fn pair(app: String, mode: ClientAddress) -> [String; 2] {
    let (active, _) = forwarder(app.clone(), mode, AppLocation::Here).await;
    let (standby, _) = forwarder(app, mode, AppLocation::There(active.clone())).await;
    [active, standby]
}

async fn connect(address: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(format!("{CLIENT}:0").parse().unwrap()).unwrap();
    socket.connect(address.parse().unwrap()).await.unwrap()
}

async fn finish(mut stream: TcpStream, request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Like `finish`, for HTTP, whose client keeps its side open until it has the response.
async fn request(mut stream: TcpStream, request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

async fn round_trip(address: &str, request: &str) -> String {
    finish(connect(address).await, request).await
}

fn forwarded_for(response: &str) -> Vec<&str> {
    response.lines().filter_map(|line| line.strip_prefix("X-Forwarded-For: ")).collect()
}

#[tokio::test]
async fn every_address_leads_to_the_app_while_it_moves() {
    let (first, first_location) =
        forwarder(echo("first ").await, ClientAddress::None, AppLocation::Here).await;
    let there = AppLocation::There(first.clone());
    let (second, second_location) = forwarder(echo("second ").await, ClientAddress::None, there).await;
    assert_eq!([round_trip(&first, "GET ").await, round_trip(&second, "GET ").await], ["first GET "; 2]);

    // Each forwarder believes that the other runs the app: a connection waits until one does.
    first_location.send_replace(AppLocation::There(second.clone()));
    let pending = tokio::spawn(async move { round_trip(&first, "GET ").await });
    tokio::task::yield_now().await;
    second_location.send_replace(AppLocation::Here);
    assert_eq!(pending.await.unwrap(), "second GET ");
}

#[tokio::test]
async fn a_waiting_connection_follows_the_app() {
    let failing = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let there = AppLocation::There(failing.local_addr().unwrap().to_string());
    let (standby, location) = forwarder(echo("here ").await, ClientAddress::None, there).await;
    let pending = tokio::spawn(async move { round_trip(&standby, "GET ").await });
    let _waiting = failing.accept().await.unwrap();
    location.send_replace(AppLocation::Here);
    assert_eq!(pending.await.unwrap(), "here GET ");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_client_of_an_app_that_runs_nowhere_gets_503_from_every_node() {
    let app = echo("").await;
    let (active, _) = forwarder(app.clone(), ClientAddress::None, AppLocation::Nowhere).await;
    let (standby, _) = forwarder(app, ClientAddress::None, AppLocation::There(active.clone())).await;
    let old_standby = "\0quire run 1\nGET ";
    let responses = tokio::join!(
        round_trip(&active, "GET "),
        round_trip(&standby, "GET "),
        round_trip(&active, old_standby)
    );
    for response in <[String; 3]>::from(responses) {
        assert!(
            response.starts_with("HTTP/1.1 503 ") && response.ends_with("no node at present"),
            "{response}"
        );
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.ends_with(&format!("Content-Length: {}", body.len())));
    }
}

#[tokio::test]
async fn every_request_names_its_client() {
    for address in pair(web().await, ClientAddress::Headers).await {
        let response =
            request(connect(&address).await, &format!("GET /first HTTP/1.1\r\n\r\n{REQUEST}")).await;
        assert_eq!(forwarded_for(&response), [CLIENT; 2], "{response}");
    }
}

/// An abandoned long poll must free both of its descriptors.
#[tokio::test]
async fn the_app_is_disconnected_when_a_waiting_client_leaves() {
    let app = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for address in pair(app.local_addr().unwrap().to_string(), ClientAddress::Headers).await {
        let mut client = connect(&address).await;
        client.write_all(b"GET /poll HTTP/1.1\r\n\r\n").await.unwrap();
        let (mut served, _) = app.accept().await.unwrap();
        read_head(&mut served).await.unwrap();
        drop(client);
        timeout(Duration::from_secs(120), served.read_u8()).await.unwrap().unwrap_err();
    }
}

#[tokio::test]
async fn a_client_is_disconnected_when_the_app_closes_its_connection() {
    let app = serve(|mut stream| async move {
        read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
    });
    let [active, _] = pair(app.await, ClientAddress::Headers).await;
    let mut stream = connect(&active).await;
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut response = String::new();
    timeout(Duration::from_secs(120), stream.read_to_string(&mut response)).await.unwrap().unwrap();
    assert!(response.ends_with("\r\n\r\nok"), "{response}");
}

#[tokio::test]
async fn a_client_can_not_pose_as_a_standby() {
    let [active, _] = pair(web().await, ClientAddress::Headers).await;
    assert_eq!(
        forwarded_for(&request(connect(&active).await, &format!("\0quire run 1\n{REQUEST}")).await),
        [CLIENT]
    );
    let forged =
        Endpoints { source: "127.0.0.1:1".parse().unwrap(), destination: "127.0.0.1:2".parse().unwrap() };
    // Without the key, and with a signature of another connection.
    for (keys, is_replay) in [(vec![], false), (vec!["guess".into()], false), (vec!["secret".into()], true)] {
        let mut stream = connect(&active).await;
        stream.write_all(PREAMBLE_2).await.unwrap();
        let mut nonce = Nonce::default();
        stream.read_exact(&mut nonce).await.unwrap();
        nonce[0] ^= u8::from(is_replay);
        stream.write_all(&forged.sign(&nonce, &keys)).await.unwrap();
        assert_eq!(forwarded_for(&request(stream, REQUEST).await), [CLIENT]);
    }
}

#[tokio::test]
async fn websockets_and_other_protocols_pass() {
    for address in pair(web().await, ClientAddress::Headers).await {
        let mut stream = connect(&address).await;
        stream
            .write_all(b"GET / HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
            .await
            .unwrap();
        assert!(read_head(&mut stream).await.unwrap().starts_with("HTTP/1.1 101 "));
        assert_eq!(finish(stream, "frames").await, "hi frames");
        // A client can send frames without waiting for the 101.
        let eager = round_trip(&address, "GET / HTTP/1.1\r\nUpgrade: websocket\r\n\r\nframes");
        assert!(timeout(Duration::from_secs(120), eager).await.unwrap().ends_with("hi frames"));
    }
    for address in pair(echo("").await, ClientAddress::None).await {
        for request in ["\x16\x03\x01hello", "PING\r\n", REQUEST] {
            assert_eq!(round_trip(&address, request).await, request);
        }
    }
    let [strict, _] = pair(echo("").await, ClientAddress::Headers).await;
    assert!(request(connect(&strict).await, "\x16\x03\x01hello").await.starts_with("HTTP/1.1 400 "));
}

#[tokio::test]
async fn the_proxy_protocol_names_both_ends() {
    for address in pair(echo("").await, ClientAddress::ProxyProtocol).await {
        let stream = connect(&address).await;
        let (from, to) = (stream.local_addr().unwrap().port(), stream.peer_addr().unwrap().port());
        assert_eq!(
            finish(stream, "\x16").await,
            format!("PROXY TCP4 {CLIENT} 127.0.0.1 {from} {to}\r\n\x16")
        );
    }
}

#[tokio::test]
async fn a_standby_of_the_previous_release_may_use_the_first_handshake() {
    let (active, _location) = forwarder(echo("").await, ClientAddress::None, AppLocation::Here).await;
    assert_eq!(round_trip(&active, &format!("\0quire run 1\n{REQUEST}")).await, REQUEST);
}

/// Reads a response of [`web`], and returns its head.
async fn exchange(stream: &mut TcpStream) -> String {
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let head = read_head(stream).await.unwrap();
    read_head(stream).await.unwrap();
    head.to_lowercase()
}

#[tokio::test]
async fn a_drain_closes_connections_between_requests() {
    let app = web().await;
    let (active, location) = forwarder(app.clone(), ClientAddress::Headers, AppLocation::Here).await;
    let (standby, _) = forwarder(app, ClientAddress::Headers, AppLocation::There(active.clone())).await;
    for address in [active, standby] {
        location.send_replace(AppLocation::Here);
        let (mut idle, mut busy) = (connect(&address).await, connect(&address).await);
        assert!(!exchange(&mut idle).await.contains("close") && !exchange(&mut busy).await.contains("close"));
        location.send_replace(AppLocation::Nowhere);
        assert!(exchange(&mut busy).await.contains("connection: close"));
        assert_eq!((read_head(&mut busy).await, read_head(&mut idle).await), (None, None));
    }
}

/// A stream may never end, and all other requests are held during a drain.
#[tokio::test]
async fn a_drain_does_not_wait_for_streams() {
    for response in
        ["200 OK\r\nContent-Type: text/event-stream", "101 OK\r\nConnection: upgrade\r\nUpgrade: websocket"]
    {
        let app = serve(move |mut stream| async move {
            read_head(&mut stream).await.unwrap();
            stream.write_all(format!("HTTP/1.1 {response}\r\n\r\n").as_bytes()).await.unwrap();
            std::future::pending().await
        });
        let proxy = start(config(app.await, ClientAddress::Headers), AppLocation::Here).await;
        let (mut client, drain) = (connect(&proxy.address).await, &proxy.target.drain);
        client
            .write_all(b"GET / HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
            .await
            .unwrap();
        let head = read_head(&mut client).await.unwrap().to_lowercase();
        assert!(
            head.contains("101 ") || head.contains("200 ") && head.contains("connection: close"),
            "{head}"
        );
        assert_eq!(
            (drain.delivered.receiver_count(), drain.open.receiver_count()),
            (0, 1),
            "only the listener"
        );
    }
}

#[tokio::test]
async fn a_connection_to_a_lost_machine_ends_when_the_app_moves() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let app = silent.local_addr().unwrap().to_string();
    let (active, _) = forwarder(app.clone(), ClientAddress::None, AppLocation::Here).await;
    let (standby, location) = forwarder(app, ClientAddress::None, AppLocation::There(active)).await;
    let mut client = connect(&standby).await;
    client.write_all(b"GET ").await.unwrap();
    let (mut served, _) = silent.accept().await.unwrap();
    served.read_u8().await.unwrap();
    served.set_nodelay(true).unwrap();
    location.send_replace(AppLocation::Here);
    // A download isn't cut while its rest is still arriving. A blocking task keeps the clock from advancing by itself.
    tokio::time::pause();
    let (running, ended) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || ended.recv());
    for byte in 0..10 {
        served.write_u8(byte).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), byte);
        tokio::time::advance(relay::MOVED_TIMEOUT / 2).await;
    }
    tokio::time::resume();
    drop(running);
    timeout(Duration::from_secs(120), client.read_u8()).await.unwrap().unwrap_err();
}

/// An abandoned connection must not delay the exit of a stopped runner.
#[tokio::test]
async fn a_waiting_connection_ends_when_its_standby_leaves() {
    let proxy =
        start(config(echo("").await, ClientAddress::None), AppLocation::There("127.0.0.1:1".into())).await;
    // The connection would time out only after the move.
    proxy.target.drain.set_moving(true);
    let mut standby = connect(&proxy.address).await;
    standby.write_all(PREAMBLE_2).await.unwrap();
    until(|| proxy.target.drain.open.receiver_count() == 2).await;
    drop(standby);
    until(|| proxy.target.drain.open.receiver_count() == 1).await;
}

/// Sends a head, and returns both ends of its connection.
async fn begin(address: &str, app: &TcpListener, head: &str) -> (TcpStream, TcpStream) {
    let mut client = connect(address).await;
    client.write_all(head.as_bytes()).await.unwrap();
    let (mut served, _) = app.accept().await.unwrap();
    read_head(&mut served).await.unwrap();
    (client, served)
}

/// An open stream can keep the app from exiting. The drain works the same in every `ClientAddress` mode.
#[tokio::test]
async fn a_drain_finishes_requests_and_then_closes_streams() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let app = listener.local_addr().unwrap().to_string();
    for mode in [ClientAddress::None, ClientAddress::Headers, ClientAddress::ProxyProtocol] {
        for is_forwarded in [false, true] {
            let active = start(config(app.clone(), mode), AppLocation::Here).await;
            let standby = start(config(app.clone(), mode), AppLocation::There(active.address.clone())).await;
            let address = if is_forwarded { &standby.address } else { &active.address };
            let mut slow = begin(address, &listener, "GET / HTTP/1.1\r\n\r\n").await;
            let get = || begin(address, &listener, "GET / HTTP/1.1\r\n\r\n");
            let (mut short, poll, mut stream, mut download) =
                (get().await, get().await, get().await, get().await);
            let mut other = begin(address, &listener, "GET / HTTP/1.1\r\nUpgrade: other\r\n\r\n").await;
            for (ends, head) in [
                (&mut stream, "200 OK\r\nContent-Type: text/event-stream"),
                (&mut download, "200 OK"),
                (&mut other, "101 OK"),
            ] {
                ends.1.write_all(format!("HTTP/1.1 {head}\r\n\r\n").as_bytes()).await.unwrap();
                read_head(&mut ends.0).await.unwrap();
            }
            active.location.send_replace(AppLocation::Nowhere);
            tokio::task::yield_now().await;
            assert_eq!(active.target.drain.delivered.receiver_count(), 4);
            short.1.write_all(b"HTTP/1.1 204 OK\r\nConnection: keep-alive\r\n\r\n").await.unwrap();
            assert_eq!(request(short.0, "").await, "HTTP/1.1 204 OK\r\nConnection: close\r\n\r\n");

            active.target.drain.drain_app(Duration::ZERO).await;
            assert_eq!(request(stream.0, "").await, "");
            other.1.write_all(b"close frame").await.unwrap();
            assert_eq!(request(other.0, "").await, "close frame");
            slow.1.write_all(b"HTTP/1.1 204 OK\r\n\r\n").await.unwrap();
            assert!(request(slow.0, "").await.starts_with("HTTP/1.1 204 "));

            active.target.drain.close(Duration::ZERO, Duration::ZERO).await;
            assert!(request(poll.0, "").await.starts_with("HTTP/1.1 502 "));
            assert_eq!(download.0.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
            for mut served in [short.1, poll.1, stream.1, download.1, other.1] {
                served.read_u8().await.unwrap_err();
            }
        }
    }
}

#[tokio::test]
async fn held_connections_follow_a_move_that_goes_back() {
    let app = echo("app ").await;
    let start = async |location| {
        let forwards = vec![route(echo("first ").await), route(echo("second ").await)];
        let proxy = start(
            ProxyConfig {
                forwards,
                hold_time: Duration::from_millis(1),
                ..config(app.clone(), ClientAddress::None)
            },
            location,
        )
        .await;
        proxy.target.drain.set_moving(true);
        proxy
    };
    let target = start(AppLocation::Nowhere).await;
    let there = AppLocation::There(target.address.clone());
    let (source, standby) = (start(there.clone()).await, start(there).await);
    let ports = [&source, &target, &standby].into_iter().flat_map(|proxy| &proxy.target.ports);
    let addresses = ports.map(|port| port.bound.to_string());
    let clients =
        Vec::from_iter(addresses.map(|it| tokio::spawn(async move { round_trip(&it, "GET").await })));
    until(|| target.target.drain.open.receiver_count() >= 3 + clients.len()).await;
    for proxy in [&target, &standby] {
        proxy.location.send_replace(AppLocation::There(source.address.clone()));
    }
    source.location.send_replace(AppLocation::Here);
    for (client, expected) in clients.into_iter().zip(["app GET", "first GET", "second GET"].repeat(3)) {
        assert_eq!(client.await.unwrap(), expected);
    }
}

#[tokio::test]
async fn a_forwarded_port_needs_no_listen_and_admits_only_standbys() {
    let app = echo("").await;
    let alone = || ProxyConfig {
        listen: None,
        forwards: vec![route(app.clone())],
        ..config(app.clone(), ClientAddress::None)
    };
    let active = start(alone(), AppLocation::Here).await;
    let standby = start(alone(), AppLocation::There(active.address.clone())).await;
    let port = standby.target.ports[1].bound;
    assert_eq!(round_trip(&port.to_string(), "\0").await, "\0");
    for (key, position, is_admitted) in [("secret", 0, true), ("guess", 0, false), ("secret", 1, false)] {
        let sign = |nonce: &_| Endpoints { source: port, destination: port }.sign(nonce, &[key.into()]);
        assert_eq!(hop::open(&active.address, Some(position), sign).await.is_ok(), is_admitted);
    }
    let remote = Endpoints { source: "192.0.2.1:1".parse().unwrap(), destination: port };
    assert!(active.target.find_forward(0, port.port(), remote).is_none());
    assert!(standby.target.find_forward(5, port.port(), remote).is_some());
}

#[tokio::test]
async fn a_malformed_response_becomes_502() {
    let app = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for address in pair(app.local_addr().unwrap().to_string(), ClientAddress::Headers).await {
        for response in
            ["Traceback", "HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n", "HTTP/1.1 101 Unasked\r\n\r\n"]
        {
            let (client, mut served) = begin(&address, &app, REQUEST).await;
            served.write_all(response.as_bytes()).await.unwrap();
            assert!(request(client, "").await.starts_with("HTTP/1.1 502 "), "{response}");
        }
    }
}

/// A web server's timeouts would otherwise excuse the hung app behind it.
#[tokio::test(start_paused = true)]
async fn a_server_error_is_no_late_response() {
    let delay = Duration::from_secs(7);
    for (status, expected) in [(200, Some(delay)), (404, Some(delay)), (500, None), (504, None)] {
        let mut http = HttpTracker::new(None, &HeadBudget::default());
        http.feed(http::HttpSide::Client, REQUEST.as_bytes(), &mut Vec::new()).unwrap();
        tokio::time::advance(delay).await;
        let response = format!("HTTP/1.1 {status} A\r\nContent-Length: 0\r\n\r\n");
        http.feed(http::HttpSide::App, response.as_bytes(), &mut Vec::new()).unwrap();
        assert_eq!(http.response_time, expected);
    }
}

#[test]
fn ambiguous_requests_are_refused_only_where_they_are_rewritten() {
    let feed = |rewrites: bool, text: &str, step: usize| {
        let rewriter = ClientHeaders { peer: CLIENT.parse().unwrap(), trusted: Arc::default() };
        let (mut http, mut output) =
            (HttpTracker::new(rewrites.then_some(rewriter), &HeadBudget::default()), Vec::new());
        text.as_bytes()
            .chunks(step)
            .try_for_each(|part| http.feed(http::HttpSide::Client, part, &mut output))
            .ok()?;
        String::from_utf8(output).ok()
    };
    let chunked = "POST / HTTP/1.1\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n";
    let heads = [
        "Content-Length: 1\r\nContent-Length: 2",
        "Content-Length: +1",
        "Content-Length: 1, 1",
        "Content-Length:",
        "Content-Length : 1",
        "Transfer-Encoding: chunked, gzip",
        "A: b\r\n Content-Length: 1",
        "A: b\rContent-Length: 1",
    ];
    let heads = heads.map(|headers| format!("POST / HTTP/1.1\r\n{headers}\r\n\r\n"));
    let bodies =
        ["\r\n", "1\na\r\n", "1;\na\r\n", "1\r\nabc\r\n", "10000000000000000\r\n", "0\r\nGET / HTTP/1.1\r\n"];
    let others = [chunked.replace("1.1", "1.0"), "CONNECT a:1 HTTP/1.1\r\n\r\n".into(), "A".repeat(420_000)];
    for step in [1, 7, 1 << 16] {
        for text in heads.iter().chain(&bodies.map(|body| format!("{chunked}{body}"))).chain(&others) {
            assert_eq!((feed(true, text, step), feed(false, text, step).as_ref()), (None, Some(text)));
        }
        let sent =
            feed(true, &format!("{chunked}0\r\nX-Real-IP: forged\r\nA: b\r\n\r\n{REQUEST}"), step).unwrap();
        assert!(!sent.contains("Length") && sent.ends_with("\r\n\r\n0\r\nA: b\r\n\r\n"), "{sent}");
    }
}

/// One head can take 408 KiB, so a limit per connection doesn't bound the memory of thousands.
#[tokio::test]
async fn unfinished_heads_share_a_budget() {
    let head = |bytes| format!("GET / HTTP/1.1\r\nConnection: close\r\nCookie: {}", "a".repeat(bytes));
    for mode in [ClientAddress::Headers, ClientAddress::None] {
        let app = serve(|stream| async move {
            let mut stream = tokio::io::BufReader::new(stream);
            let mut line = String::new();
            while line != "\r\n" {
                line.clear();
                if !matches!(stream.read_line(&mut line).await, Ok(1..)) {
                    return;
                }
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        });
        let proxy = start(config(app.await, mode), AppLocation::Here).await;
        let reserved = || proxy.target.heads.reserved();
        // A reservation leaves out the first 16 KiB. Four heads take what others have left of the budget.
        let mut others = proxy.target.heads.empty_reservation();
        assert!(others.resize(budget::BUDGET_BYTES - (1 << 20) + (16 << 10)));
        let unfinished = head(((256 + 16) << 10) - head(0).len());
        let mut clients = Vec::new();
        for _ in 0..4 {
            let mut client = connect(&proxy.address).await;
            client.write_all(unfinished.as_bytes()).await.unwrap();
            clients.push(client);
        }
        until(|| reserved() == budget::BUDGET_BYTES).await;

        let status = async |bytes| {
            let response = request(connect(&proxy.address).await, &(head(bytes) + "\r\n\r\n")).await;
            response["HTTP/1.1 ".len()..][..3].to_owned()
        };
        assert_eq!(status(400_000).await, if mode == ClientAddress::Headers { "503" } else { "200" });
        assert_eq!(reserved(), budget::BUDGET_BYTES);
        // An ordinary head passes, however it is split.
        let rewriter = ClientHeaders { peer: CLIENT.parse().unwrap(), trusted: Arc::default() };
        let mut http = HttpTracker::new(Some(rewriter), &proxy.target.heads);
        http.feed(http::HttpSide::Client, head(16_000).as_bytes(), &mut Vec::new()).unwrap();
        assert_eq!(status(16_000).await, "200");

        // A head returns its room when it is complete, or its client leaves.
        assert!(request(clients.pop().unwrap(), "\r\n\r\n").await.starts_with("HTTP/1.1 200 "));
        assert!(reserved() < budget::BUDGET_BYTES);
        drop((clients, others));
        until(|| reserved() == 0).await;
        assert_eq!(status(400_000).await, "200");
    }
}

/// A message with a random kind of body, which may look like the end of a message.
fn random_message(rng: &mut Rng, start: &str) -> Vec<u8> {
    let body = rng.pick(&["a", "\r\n", "0\r\n\r\n", "GET / HTTP/1.1\r\n\r\n"]).repeat(1 + rng.index(3));
    let chunks = format!("{:x}{}\r\n{body}\r\n", body.len(), rng.pick(&["", ";a=b"])).repeat(rng.index(3));
    let rest = match rng.below(3) {
        0 => "Content-Length: 0\r\n\r\n".into(),
        1 => format!("Content-Length: {}\r\n\r\n{body}", body.len()),
        _ => format!("Transfer-Encoding: chunked\r\n\r\n{chunks}0\r\n{}\r\n", rng.pick(&["", "A: b\r\n"])),
    };
    format!("{start}\r\n{rest}").into()
}

/// Feeds a request and its response in random parts. Returns the output, and whether another request may follow.
fn track(rng: &mut Rng, rewrites: bool, messages: &[Vec<u8>; 2], max_part: usize) -> ([Vec<u8>; 2], bool) {
    let rewriter = ClientHeaders { peer: CLIENT.parse().unwrap(), trusted: Arc::default() };
    let (mut http, mut output) =
        (HttpTracker::new(rewrites.then_some(rewriter), &HeadBudget::default()), [Vec::new(), Vec::new()]);
    for side in [http::HttpSide::Client, http::HttpSide::App] {
        let mut rest = &messages[side as usize][..];
        // The last part is empty, which parses an incomplete line.
        loop {
            let part = rest.split_off(..rest.len().min(1 + rng.index(max_part))).unwrap();
            if http.feed(side, part, &mut output[side as usize]).is_err() {
                return (output, false);
            }
            http.record_delivery();
            if part.is_empty() {
                break;
            }
        }
    }
    output[1].extend(http.take_remainder());
    (output, http.is_idle())
}

#[test]
fn framing_does_not_depend_on_how_bytes_are_split() {
    let rng = &mut Rng::new(seed());
    for _ in 0..3000 {
        let status = rng.pick(&["HTTP/1.1 200 OK", "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK"]);
        let mut messages = ["PUT / HTTP/1.1", status].map(|start| random_message(rng, start));
        let mutations = rng.pick(&[0, 1, 1, 2, 3, 100]);
        for _ in 0..mutations {
            let message = &mut messages[rng.index(2)];
            let at = rng.index(message.len() + 1);
            let bytes = [rng.number() as u8, rng.pick(b"\r\n :;,019f")];
            message.splice(at..message.len().min(at + rng.index(3)), bytes.into_iter().skip(rng.index(3)));
        }
        let text = messages.each_ref().map(|it| it.escape_ascii().to_string());
        for rewrites in [false, true] {
            let whole = track(rng, rewrites, &messages, 1 << 20);
            for max_part in [1, 20] {
                assert_eq!(track(rng, rewrites, &messages, max_part), whole, "{text:?}");
            }
            let (output, is_idle) = &whole;
            assert!(rewrites || *output == messages, "{text:?}");
            assert!(mutations > 0 || *is_idle && output[1] == messages[1], "{text:?}");
            // The active machine parses what a standby has rewritten.
            assert!(!is_idle || track(rng, rewrites, output, 20) == whole, "{text:?}");
        }
    }
}

#[tokio::test]
async fn only_a_long_upload_counts_as_progress() {
    let app = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy =
        start(config(app.local_addr().unwrap().to_string(), ClientAddress::None), AppLocation::Here).await;
    for length in [1, 1200] {
        let head = format!("PUT / HTTP/1.1\r\nContent-Length: {length}\r\n\r\n");
        let (mut client, mut served) = begin(&proxy.address, &app, &head).await;
        let has_progress = || proxy.target.drain.last_upload_progress().is_some();
        for _ in (0..length).take_while(|_| !has_progress()) {
            client.write_u8(0).await.unwrap();
            served.read_u8().await.unwrap();
            sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(has_progress(), length > 1);
    }
}
