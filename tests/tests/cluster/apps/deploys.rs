//! Neither a bad release nor a planned stop fails a request.

use super::*;

/// Runs `change` while clients send requests through each machine.
fn under_load(site: &mut Site, change: impl FnOnce(&mut Site)) {
    let (count, stop) = (&AtomicU64::new(0), &AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(stop);
        for address in [1, 2, 3].map(|node| site.listen(node)) {
            scope.spawn(move || {
                while !stop.load(SeqCst) {
                    send_requests(&address, count, stop).with_context(|| address.clone()).unwrap();
                }
            });
        }
        site.wait("requests", || count.load(SeqCst) > 5);
        change(site);
    });
}

#[test]
fn a_release_that_responds_with_errors_gets_no_request() {
    if !have_app() {
        return;
    }
    under_load(&mut Site::with_web(), |site| {
        fs::write(site.file(2, "sick"), "").unwrap();
        let error = quire_fails(&site.app_command(&["move", "web", "--to", "2"]));
        assert!(error.contains("sent back to node 1: it fails its health check: status 500"), "{error}");
    });
}

#[test]
fn a_second_move_cancels_the_first() {
    if !have_app() {
        return;
    }
    let site = Site::with_web();
    fs::write(site.file(2, "sick"), "").unwrap();
    std::thread::scope(|scope| {
        let command = site.app_command(&["move", "web", "--to", "2", "--timeout", "200"]);
        let first = scope.spawn(move || quire_fails(&command));
        // With a timeout, errors don't end a move.
        site.expect("degraded", "status 500", json!({ "node": "2", "moving_to": "2" }));
        assert_eq!(quire_json(&site.app_command(&["move", "web"]))["to"], "1");
        assert!(first.join().unwrap().contains("a later move of web has cancelled this one"));
    });
    assert!(site.responder().starts_with("1 "));
}

#[test]
fn a_stopped_node_fails_no_request() {
    if !have_app() {
        return;
    }
    under_load(&mut Site::with_web(), |site| {
        [2, 3].into_iter().for_each(|node| fs::write(site.file(node, "cold"), "").unwrap());
        site.test.stop(1);
        assert!(!site.responder().starts_with("1 "));
    });
}

#[test]
fn a_health_check_without_a_2xx_is_a_warning() {
    if !have_app() {
        return;
    }
    let mut site = Site::new(1);
    let (host, address) = (site.ip.to_string(), format!("{}:8000", site.ip));
    let app = ["/usr/bin/python3", "-m", "http.server", "--bind", &host, "8000"];
    site.start(1, &["--health", "/up", "--app-addr", &address], &app);
    site.expect("warning", "gets only status 404", json!({ "state": "running" }));
    fs::write(site.file(1, "up"), "").unwrap();
    site.expect("ok", "", json!({}));
}

#[test]
fn an_app_that_hangs_in_its_transaction_is_restarted() {
    const APP: &str = "
import http.server, os, sqlite3, sys, time
db = sqlite3.connect('app.db', 60, isolation_level=None)
server = http.server.HTTPServer((sys.argv[1], 8000), http.server.SimpleHTTPRequestHandler)
while not os.path.exists('hang'): server.handle_request()
os.remove('hang'); db.execute('BEGIN IMMEDIATE'); time.sleep(600)
";
    if !have_app() {
        return;
    }
    let test = TestCluster::start(1, &["--lease-timeout-ms", "5000"]);
    let mut site = Site { commands: BTreeMap::new(), test, ip: unique_loopback_address() };
    let (host, address) = (site.ip.to_string(), format!("{}:8000", site.ip));
    site.start(
        1,
        &["--db", "app.db", "--health", "/", "--app-addr", &address],
        &["/usr/bin/python3", "-c", APP, &host],
    );
    site.expect("ok", "", json!({ "state": "running" }));
    fs::write(site.file(1, "hang"), "").unwrap();
    site.expect("degraded", "no response", json!({}));
    site.expect("ok", "", json!({ "state": "running", "recent_failures": 1 }));
}

/// Regression: the move succeeded, and the status was healthy.
#[test]
fn a_release_must_listen_at_its_forwarded_ports() {
    let mut site = Site::new(2);
    let listener = std::net::TcpListener::bind((site.ip, 8001)).unwrap();
    for node in [1, 2] {
        let route = format!("{}={}:{}", site.listen(node), site.ip, 8000 + node);
        site.start(node, &["--single=mail", "--forward", &route], IDLE);
        site.expect("ok", "", json!({ "node": "1" }));
    }
    site.expect("ok", "", json!({ "ready": ["2"] }));
    assert!(
        quire_fails(&site.app_command(&["move", "mail", "--timeout", "8"])).contains("sent back to node 1")
    );
    site.end(2, Signal::SIGINT);
    drop(listener);
    site.expect("degraded", "nothing listens at the --forward target", json!({}));
}
