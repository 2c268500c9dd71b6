//! Starts of an app that has served before.

use super::*;

/// The start isn't stopped during its warm-up, even if a standby is ready.
#[test]
fn a_release_that_has_warmed_up_with_errors_may_do_so_again() {
    if !have_app() {
        return;
    }
    let mut site = Site::new(2);
    fs::write(site.file(1, "sick"), "").unwrap();
    site.launch_web(1, &[]);
    site.expect("degraded", "status 500", json!({ "state": "unhealthy" }));
    fs::remove_file(site.file(1, "sick")).unwrap();
    site.wait("the pass", || site.test.node(1).dir.join("db/.web.warm-up").exists());

    // The machine remembers that beyond its command.
    site.end(1, Signal::SIGTERM);
    fs::write(site.file(1, "sick"), "").unwrap();
    site.launch_web(1, &[]);
    site.wait("the second start", || site.starts_on(1) == 2);
    site.launch_web(2, &[]);
    let app = site.expect("degraded", "is starting on node 1", json!({ "node": "1", "ready": ["2"] }));
    fs::remove_file(site.file(1, "sick")).unwrap();
    site.expect("ok", "", json!({ "since": app["since"], "ready": ["2"] }));
    assert_eq!(site.starts_on(2), 0);
}

/// The kept release may not work after a migration, so its machine falls back on the deployed one.
#[test]
fn a_kept_release_that_fails_to_start_is_given_up() {
    if !have_app() {
        return;
    }
    for defect in ["broken", "sick"] {
        let site = Site::with_releases();
        site.switch(1, "v2", &[]);
        site.switch(2, "v2", &["broken"]);
        fs::write(site.file(1, "v1").join(defect), "").unwrap();
        assert!(quire_fails(&site.app_command(&["move", "web"])).contains("exit status: 3"));
        let app = json!({ "state": "running", "node": "1", "releases": { "1": "v2", "2": "v2" } });
        site.expect("degraded", "has failed to start on node 2", app);
        assert!(site.responder().starts_with("1 "));
        assert!(!site.test.node(1).dir.join("db/.web.pin").exists());
    }
}

/// The app may depend on a hook before each start, for example to remove a stale lock.
#[test]
fn hooks_run_around_a_restart_beside_a_worker() {
    let mut site = Site::new(1);
    let hooks = ["--on-active", "echo active >>events", "--on-standby", "echo standby >>events"];
    let app = "echo start >>events; until rm crash 2>&-; do sleep 0.1; done; exit 1";
    site.launch(1, &[&["--single=shop", "--restart"][..], &hooks].concat(), &["sh", "-c", app]);
    let busy = "trap '' TERM; echo run >>runs; exec sleep 600";
    let _worker =
        site.spawn(1, &["--with", "shop", "--restart", "--stop-timeout", "600"], &["sh", "-c", busy]);
    site.wait_text(1, "runs", "run");
    fs::write(site.file(1, "crash"), "").unwrap();
    site.wait_text(1, "events", "active\nstart\nstandby\nactive\nstart");
}

#[test]
fn a_start_that_hangs_fails_the_status_unless_it_is_the_first() {
    if !have_app() {
        return;
    }
    let (mut site, script) = (Site::new(2), ProgramGroup("apps").source("python/web.py"));
    for node in [1, 2] {
        fs::write(site.file(node, "slow"), "").unwrap();
        let (listen, address) = (site.listen(node), format!("{}:{}", site.ip, 8000 + node));
        let flags = ["--single=web", "--db", "app.db", "--listen", &listen, "--app-addr", &address];
        site.launch(
            node,
            &flags,
            &["/usr/bin/python3", script.to_str().unwrap(), &node.to_string(), &address],
        );
        site.expect("warning", "is starting on node 1: nothing listens at", json!({ "node": "1" }));
    }
    fs::remove_file(site.file(1, "slow")).unwrap();
    site.wait_passed(1, "web");
    site.expect("ok", "", json!({ "ready": ["2"] }));

    // The standby has never run the app, and knows from the cluster that it has served.
    site.interrupt(1);
    let text = "is starting on node 2: it isn't ready after 15s (nothing listens at --app-addr";
    let app = site.expect("degraded", text, json!({ "node": "2" }));
    fs::remove_file(site.file(2, "slow")).unwrap();
    site.expect("ok", "", json!({ "since": app["since"] }));
}

/// The app hangs before its start has passed.
#[test]
fn an_app_that_hangs_after_its_first_response_is_restarted() {
    const APP: &str = "
import os, socket, sys, time
listener = socket.create_server((sys.argv[1], 8001))
while True:
    client, _ = listener.accept()
    if client.recv(1000): client.sendall(b'HTTP/1.0 200 OK\\r\\n\\r\\n')
    client.close()
    if not os.path.exists('hung'):
        open('hung', 'w').close()
        time.sleep(600)
";
    if !have_app() {
        return;
    }
    let mut site = Site::new(1);
    let ip = site.ip.to_string();
    let flags = ["--single=web", "--restart", "--health", "/", "--app-addr", &format!("{ip}:8001")];
    site.launch(1, &flags, &["/usr/bin/python3", "-c", APP, &ip]);
    let app = site.expect("ok", "", json!({ "state": "running", "recent_failures": 1 }));
    assert!(app["exits"][0]["reason"].as_str().unwrap().contains("no response"), "{app}");
}
