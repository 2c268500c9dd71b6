//! What the proxy counts for the metrics.

use super::*;
use quire_node_apps::responses::ResponseCounts;

const GET: &str = "GET / HTTP/1.1\r\n\r\n";
const EMPTY: &str = "HTTP/1.1 204 No Content\r\n\r\n";

fn counts(proxy: &TestProxy) -> ResponseCounts {
    lock(&proxy.target.config.responses).clone()
}

/// Waits until the proxy has only its listeners, so that nothing is left to count.
async fn until_idle(proxy: &TestProxy) {
    until(|| proxy.target.drain.open.receiver_count() == proxy.target.ports.len()).await;
}

async fn start_with_app(mode: ClientAddress, location: AppLocation) -> (TestProxy, TcpListener) {
    let app = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (start(config(app.local_addr().unwrap().to_string(), mode), location).await, app)
}

#[tokio::test]
async fn a_response_counts_once_and_where_its_client_has_connected() {
    for mode in [ClientAddress::None, ClientAddress::Headers] {
        let (active, app) = start_with_app(mode, AppLocation::Here).await;
        let (standby, _) = start_with_app(mode, AppLocation::There(active.address.clone())).await;
        let (mut client, mut served) = begin(&standby.address, &app, GET).await;
        // An interim response doesn't count.
        served.write_all(b"HTTP/1.1 103 Early Hints\r\n\r\n").await.unwrap();
        read_head(&mut client).await.unwrap();
        for status in [200, 302, 404, 404, 500] {
            served
                .write_all(format!("HTTP/1.1 {status} A\r\nContent-Length: 0\r\n\r\n").as_bytes())
                .await
                .unwrap();
            read_head(&mut client).await.unwrap();
            client.write_all(GET.as_bytes()).await.unwrap();
            read_head(&mut served).await.unwrap();
        }
        // The app crashes during the last request.
        drop(served);
        assert_eq!(request(client, "").await, "");
        until_idle(&standby).await;
        until_idle(&active).await;
        assert_eq!(counts(&standby).classes, [0, 1, 1, 2, 1, 1]);
        assert_eq!(counts(&active), ResponseCounts::default());
    }
}

#[tokio::test]
async fn the_latency_includes_the_wait_for_the_app_but_no_idle_time() {
    let (proxy, app) = start_with_app(ClientAddress::None, AppLocation::Nowhere).await;
    let mut client = connect(&proxy.address).await;
    client.write_all(GET.as_bytes()).await.unwrap();
    // The connection holds the counts from its first byte.
    until(|| Arc::strong_count(&proxy.target.config.responses) == 2).await;
    let pause = Duration::from_millis(100);
    sleep(pause).await;
    proxy.location.send_replace(AppLocation::Here);
    let (mut served, _) = app.accept().await.unwrap();
    let mut respond = async |client: &mut TcpStream| {
        read_head(&mut served).await.unwrap();
        served.write_all(EMPTY.as_bytes()).await.unwrap();
        read_head(client).await.unwrap();
    };
    respond(&mut client).await;
    let first = counts(&proxy);
    assert!(u128::from(first.micros) >= pause.as_micros(), "{first:?}");

    sleep(pause).await;
    let began = Instant::now();
    client.write_all(GET.as_bytes()).await.unwrap();
    respond(&mut client).await;
    let second = counts(&proxy).since(&first);
    assert_eq!(second.classes, [0, 1, 0, 0, 0, 0]);
    assert!(u128::from(second.micros) <= began.elapsed().as_micros(), "{second:?}");
}

#[tokio::test]
async fn a_stream_counts_when_it_begins() {
    let (proxy, app) = start_with_app(ClientAddress::None, AppLocation::Here).await;
    let upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\n\r\n";
    for (head, response, classes) in [
        (format!("GET / HTTP/1.1\r\n{upgrade}"), format!("HTTP/1.1 101 A\r\n{upgrade}"), [1, 0, 0, 0, 0, 0]),
        (GET.into(), "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n".into(), [1, 1, 0, 0, 0, 0]),
    ] {
        let (mut client, mut served) = begin(&proxy.address, &app, &head).await;
        served.write_all(response.as_bytes()).await.unwrap();
        read_head(&mut client).await.unwrap();
        assert_eq!(counts(&proxy).classes, classes);
    }
}

#[tokio::test]
async fn the_proxys_own_responses_count() {
    let app = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let usual = || config(app.local_addr().unwrap().to_string(), ClientAddress::Headers);
    let status = async |proxy: &TestProxy, text| round_trip(&proxy.address, text).await[9..12].to_owned();

    let proxy = start(usual(), AppLocation::Here).await;
    let (client, mut served) = begin(&proxy.address, &app, GET).await;
    served.write_all(b"Traceback").await.unwrap();
    assert!(request(client, "").await.starts_with("HTTP/1.1 502 "));
    assert_eq!(status(&proxy, "CONNECT a:1 HTTP/1.1\r\n\r\n").await, "400");
    until_idle(&proxy).await;
    assert_eq!(counts(&proxy).classes, [0, 0, 0, 1, 1, 0]);

    let proxy = start(ProxyConfig { hold_time: Duration::ZERO, ..usual() }, AppLocation::Nowhere).await;
    assert_eq!(status(&proxy, GET).await, "503");
    assert_eq!(counts(&proxy).classes, [0, 0, 0, 0, 1, 0]);

    let full = start(ProxyConfig { descriptors: 64, ..usual() }, AppLocation::Nowhere).await;
    let standby = start(usual(), AppLocation::There(full.address.clone())).await;
    let mut idle = Vec::new();
    for _ in 0..28 {
        idle.push(connect(&full.address).await);
    }
    assert_eq!([status(&full, GET).await, status(&standby, GET).await], ["503", "503"]);
    assert_eq!([counts(&full).classes, counts(&standby).classes], [[0, 0, 0, 0, 1, 0]; 2]);
}

#[tokio::test]
async fn what_the_proxy_can_not_follow_does_not_count() {
    let app = echo("").await;
    let config = ProxyConfig { forwards: vec![route(app.clone())], ..config(app, ClientAddress::None) };
    let proxy = start(config, AppLocation::Here).await;
    let forwarded = proxy.target.ports[1].bound.to_string();
    // TLS, pipelined requests, and HTTP on a port of `--forward`.
    for (address, text) in
        [(&proxy.address, "\x16\x03\x01"), (&proxy.address, &GET.repeat(2)), (&forwarded, GET)]
    {
        assert_eq!(round_trip(address, text).await, text);
    }
    until_idle(&proxy).await;
    assert_eq!(counts(&proxy), ResponseCounts::default());
}
