//! Neither a bad release nor a planned stop fails a request.

use super::*;

/// Runs `change` while clients send requests through each machine.
pub(super) fn under_load(site: &mut Site, change: impl FnOnce(&mut Site)) {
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

/// The target must not take the leader's silence for the end of the move and let the waiting requests in.
#[test]
fn a_release_with_errors_gets_no_request_while_there_is_no_leader() {
    if !have_app() {
        return;
    }
    under_load(&mut Site::with_web(), |site| {
        let signal_others = |signal| [1, 3].map(|node| site.test.node(node).signal(signal).unwrap());
        fs::write(site.file(2, "sick"), "").unwrap();
        let moved = std::thread::scope(|scope| {
            // With a timeout, errors don't end a move.
            let moving =
                scope.spawn(|| quire(&site.app_command(&["move", "web", "--to", "2", "--timeout", "200"])));
            site.expect("degraded", "status 500", json!({ "node": "2", "moving_to": "2" }));
            signal_others(Signal::SIGSTOP);
            site.wait("the claim's loss", || site.commands[&2].stderr_text().contains("lost its claim"));
            fs::remove_file(site.file(2, "sick")).unwrap();
            signal_others(Signal::SIGCONT);
            moving.join().unwrap()
        });
        // The move may end with its leader. The app must serve either way.
        let responder = site.responder();
        assert!(responder.starts_with("2 ") || !moved.status.success(), "{responder}");
    });
}

#[test]
fn a_second_move_cancels_the_first() {
    if !have_app() {
        return;
    }
    let site = Site::with_web();
    // With a timeout, errors don't end a move.
    for (to, file, level, text) in [("2", "sick", "degraded", "status 500"), ("3", "slow", "warning", "")] {
        let node = to.parse().unwrap();
        fs::write(site.file(node, file), "").unwrap();
        std::thread::scope(|scope| {
            let words = ["move", "web", "--to", to, "--timeout", "200"];
            let site = &site;
            let first = scope.spawn(move || quire_fails(&site.app_command(&words)));
            site.wait("the start", || site.commands[&node].stderr_text().contains("web.py has started"));
            site.expect(level, text, json!({ "node": to, "moving_to": to }));
            assert_eq!(quire_json(&site.app_command(&["move", "web"]))["to"], "1");
            assert!(first.join().unwrap().contains("a later move of web has cancelled this one"));
        });
        assert!(site.responder().starts_with("1 "));
        // A standby that is only slow hasn't failed to start when its move is cancelled.
        site.expect("warning", "has failed to start on node 2", json!({ "ready": ["3"] }));
    }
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
        assert!(
            site.printed().contains("was stopped on this node: its node is stopping"),
            "{}",
            site.printed()
        );
    });
}

/// Removes the first node, and returns the command's warnings.
fn remove_first_node(site: &Site) -> String {
    let output = quire(&["remove", "1", "--yes", "--http-addr", &site.test.node(2).http]);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn an_app_moves_before_its_node_is_removed() {
    if !have_app() {
        return;
    }
    let mut site = Site::new(3);
    for (node, text) in [(1, "has started"), (2, "standing by")] {
        site.launch_web(node, &[]);
        site.wait(text, || site.commands[&node].stderr_text().contains(text));
    }
    site.test.make_leader(3);
    assert_eq!(remove_first_node(&site), "");
    assert!(site.commands[&2].stderr_text().contains("web.py has started"), "{}", site.printed());
    assert!(site.printed().contains("was stopped on this node: moved to another node"), "{}", site.printed());
}

#[test]
fn a_removal_warns_of_an_app_that_has_not_moved() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_web();
    [2, 3].into_iter().for_each(|node| fs::write(site.file(node, "broken"), "").unwrap());
    let warning = remove_first_node(&site);
    assert!(warning.contains("app web ran on that node, and may be down"), "{warning}");

    site = Site::new(3);
    site.start(1, &["--single=idle"], IDLE);
    let warning = remove_first_node(&site);
    assert!(warning.contains("it has no standby"), "{warning}");
}

/// A command that is in charge could replace the restarting node with one that lacks its flags.
#[test]
fn a_command_does_not_take_charge_of_a_node_that_runs_by_itself() {
    let mut site = Site::new(1);
    site.start(1, &["--app", "shop"], IDLE);
    fs::File::create(site.test.node(1).dir.join("run.lock")).unwrap().try_lock().unwrap();
}

/// Other apps keep their leases on the node that the app leaves.
#[test]
fn a_move_fails_no_transaction_of_another_app() {
    const APP: &str = "
import os, sqlite3, time
db = sqlite3.connect('app.db', 60, isolation_level=None)
db.executescript('BEGIN IMMEDIATE; CREATE TABLE t(n)'); open('begun', 'w')
while os.path.exists('begun'): time.sleep(0.05)
db.execute('COMMIT')
";
    if !have_app() {
        return;
    }
    let mut site = Site::new(2);
    for node in [1, 2] {
        site.start(node, &["--single=idle"], IDLE);
    }
    // One of them leads.
    for node in [1, 2] {
        let name = format!("shop{node}");
        let flags = ["--single", "--app", &name, "--db", "app.db", "--name", &name];
        let mut shop = site.spawn(node, &flags, &["/usr/bin/python3", "-c", APP]);
        site.wait("the transaction", || site.file(node, "begun").exists());
        quire_json(&site.app_command(&["move", "idle"]));
        fs::remove_file(site.file(node, "begun")).unwrap();
        site.wait("the commit", || {
            assert!(!shop.stderr_text().contains("Traceback"), "{}", shop.stderr_text());
            shop.child.try_wait().unwrap().is_some_and(|status| status.success())
        });
    }
}

#[test]
fn a_health_check_without_a_2xx_gets_a_hint() {
    if !have_app() {
        return;
    }
    let mut site = Site::new(1);
    let (host, address) = (site.ip.to_string(), format!("{}:8000", site.ip));
    let app = ["/usr/bin/python3", "-m", "http.server", "--bind", &host, "8000"];
    site.launch(1, &["--health", "/up", "--app-addr", &address], &app);
    site.expect_hint("gets only status 404", true);
    fs::write(site.file(1, "up"), "").unwrap();
    site.expect_hint("gets only status 404", false);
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
    fs::write(site.file(1, "hang"), "").unwrap();
    site.expect("degraded", "no response", json!({}));
    site.expect("ok", "", json!({ "state": "running", "recent_failures": 1 }));
}

#[test]
fn a_release_must_listen_at_its_forwarded_ports() {
    let mut site = Site::new(2);
    let listener = std::net::TcpListener::bind((site.ip, 8001)).unwrap();
    for node in [1, 2] {
        let route = format!("{}={}:{}", site.listen(node), site.ip, 8000 + node);
        site.start(node, &["--single=mail", "--forward", &route], IDLE);
    }
    assert!(
        quire_fails(&site.app_command(&["move", "mail", "--timeout", "8"])).contains("sent back to node 1")
    );
    site.interrupt(2);
    drop(listener);
    site.expect("degraded", "nothing listens at the --forward target", json!({}));
}
