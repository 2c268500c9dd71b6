//! A release is tried before it is trusted: its release command, its workers, and the probes of `--release`.

use super::*;

/// Records its release in the database, and leaves a process behind. The file `bad-migration` makes it fail.
const MIGRATE: &str = r#"test ! -e bad-migration || exit 4
    sleep 600 &
    while test -e slow-migration; do sleep 0.1; done
    sqlite3 -cmd '.timeout 60000' app.db "CREATE TABLE IF NOT EXISTS migrations(release);
        INSERT INTO migrations VALUES ('$(basename "$(pwd -P)")')""#;
/// Exits a second after its start if its release has the file `bad-worker`.
const FRAGILE_WORKER: &str =
    r#"basename "$(pwd -P)" >../worker; sleep 1; test ! -e bad-worker && exec sleep 600"#;

impl Site {
    /// The releases whose command has run, in that order.
    fn migrations(&self) -> Value {
        let query = "SELECT%20group_concat(release)%20FROM%20migrations";
        let path = format!("/db/query?db=app&level=strong&q={query}");
        get(&self.test.node(1).http, &path).json()["results"][0]["values"][0][0].take()
    }

    fn switch_all(&self, release: &str, files: &[&str]) {
        self.commands.keys().for_each(|node| self.switch(*node, release, files));
    }

    /// Starts this script as the worker of both machines, and waits until it runs on the first.
    fn spawn_workers(&self, script: &str) -> [Standby; 2] {
        let flags = ["--with", "web", "--app", "web.mail", "--restart"];
        let workers = [1, 2].map(|node| self.spawn_in_release(node, &flags, &["sh", "-c", script]));
        self.wait_text(1, "worker", "v1");
        self.wait("the other worker", || self.commands[&2].stderr_text().matches("standing by").count() == 2);
        workers
    }

    /// Replaces a machine's `quire run` by one with this `--release`, as a platform replaces a container.
    fn replace(&mut self, node: u64, release: &str) {
        if self.commands.contains_key(&node) {
            self.end_unsettled(node, Signal::SIGTERM);
        }
        self.launch_web(node, &["--restart", "--release", release]);
    }

    /// Whether a machine passes `/readyz?app`, and a probe of the app's port.
    fn probes(&self, node: u64) -> [bool; 2] {
        [(self.test.node(node).http.clone(), "/readyz?app"), (self.listen(node), "/")].map(
            |(address, path)| http::request(&address, "GET", path, &[], b"").is_ok_and(|it| it.status == 200),
        )
    }

    fn wait_probes(&self, node: u64) {
        self.wait("the probes", || self.probes(node) == [true; 2]);
    }

    /// Three machines that have started at once with the release `v1`. The app runs on the first.
    fn with_images(mut self) -> Site {
        (1..=3).for_each(|node| self.replace(node, "v1"));
        (1..=3).for_each(|node| self.wait_probes(node));
        quire_json(&self.app_command(&["move", "web", "--to", "1"]));
        self
    }

    fn all_starts(&self) -> usize {
        (1..=3).map(|node| self.starts_on(node)).sum()
    }
}

#[test]
fn the_release_command_runs_before_the_first_start_of_a_release() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_linked(2, &["--release-command", MIGRATE]);
    assert_eq!(site.migrations(), "v1");
    under_load(&mut site, |site| {
        site.switch_all("v2", &[]);
        assert_eq!(quire_json(&site.app_command(&["move", "web"]))["release"], "v2");
        assert_eq!(site.migrations(), "v1,v2");

        site.switch_all("v3", &["bad-migration"]);
        let error = quire_fails(&site.app_command(&["move", "web"]));
        let expected = "its release command has failed (exit status: 4). It serves on node 2 again";
        assert!(error.contains(expected), "{error}");
        assert_eq!(site.starts_on(1), 1);
    });

    // Neither that return nor a failover to a release that has passed runs it.
    site.switch_all("v2", &[]);
    site.expect("ok", "", json!({ "ready": ["1"] }));
    site.end(2, Signal::SIGKILL);
    assert!(site.responder().starts_with("1 "));
    assert_eq!(site.migrations(), "v1,v2");
}

#[test]
fn a_link_that_is_switched_during_the_release_command_waits_for_the_next_start() {
    if !have_app() {
        return;
    }
    let site = Site::with_linked(2, &["--release-command", MIGRATE]);
    site.switch_all("v2", &["slow-migration"]);
    std::thread::scope(|scope| {
        let moved = scope.spawn(|| quire_json(&site.app_command(&["move", "web"])));
        site.wait("the command", || site.commands[&2].stderr_text().contains("running the release command"));
        site.switch_all("v3", &[]);
        // The first machine polls its link as often as the second.
        site.expect("warning", "", json!({ "releases": { "1": "v3", "2": "v2" } }));
        site.switch(1, "v4", &[]);
        site.expect("warning", "", json!({ "releases": { "1": "v4", "2": "v2" } }));
        fs::remove_file(site.file(2, "v2/slow-migration")).unwrap();
        assert_eq!(moved.join().unwrap()["release"], "v2");
    });
    assert_eq!(site.migrations(), "v1,v2");
}

/// Before a release is migrated, jobs run in the app's current one. `PWD` names the resolved directory, as Gunicorn follows
/// that variable.
#[test]
fn with_a_release_command_nothing_enters_a_release_before_its_app() {
    if !have_app() {
        return;
    }
    let site = Site::with_linked(1, &["--release-command", MIGRATE]);
    let pwd = format!("PWD={}", site.file(1, "v1").canonicalize().unwrap().display());
    let [app] = site.commands[&1].app().try_into().unwrap();
    let variables = fs::read_to_string(format!("/proc/{app}/environ")).unwrap();
    assert!(variables.split('\0').any(|variable| variable == pwd), "{variables}");

    site.switch_all("v2", &[]);
    let mut job = site.spawn_in_release(1, &["--with", "web"], &["sh", "-c", r#"basename "$PWD" >../job"#]);
    assert!(job.child.wait_in_time().unwrap().success());
    assert_eq!(fs::read_to_string(site.file(1, "job")).unwrap(), "v1\n");
}

/// New variables reach a worker only with a move, so a failure that they cause fails that move.
#[test]
fn a_worker_restarts_with_the_variables_that_it_had_beside_its_app() {
    if !have_app() {
        return;
    }
    let site = Site::with_releases();
    let _workers = site.spawn_workers(r#"echo v1 >../worker; echo $COLOR >>../batches; test $COLOR = red"#);
    [1, 2].into_iter().for_each(|node| fs::write(site.file(node, "env"), "COLOR=blue").unwrap());
    let batches = || fs::read_to_string(site.file(1, "batches")).unwrap_or_default();
    let before = batches().lines().count();
    site.wait("further batches", || batches().lines().count() >= before + 2);
    assert!(batches().lines().all(|color| color == "red"), "{}", batches());
    let error = quire_fails(&site.app_command(&["move", "web"]));
    assert!(error.contains("its worker web.mail has failed"), "{error}");
}

#[test]
fn releases_may_have_the_same_name_and_each_move_runs_the_command() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_linked(2, &["--release-command", MIGRATE]);
    quire_json(&site.app_command(&["move", "web"]));
    assert_eq!(site.migrations(), "v1,v1");
    site.expect("ok", "", json!({ "node": "2", "state": "running", "ready": ["1"] }));
    site.switch_all("later/v1", &[]);
    site.end(2, Signal::SIGTERM);
    site.wait("the failover", || site.starts_on(1) == 2);
    assert_eq!(site.migrations(), "v1,v1,v1");
}

/// The database's path in the new release belongs to the same app, even if the releases are in different directories.
#[test]
fn a_runner_that_starts_in_a_new_release_keeps_its_database() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_linked(2, &[]);
    site.end(2, Signal::SIGTERM);
    site.switch(2, "later/v2", &[]);
    site.launch_release_with(2, &[]);
    site.expect("ok", "", json!({ "ready": ["2"], "releases": { "1": "v1", "2": "v2" } }));

    // Here the running runner has linked the release.
    site.switch(2, "v3", &[]);
    site.expect("ok", "", json!({ "releases": { "1": "v1", "2": "v3" } }));
    site.end(2, Signal::SIGTERM);
    site.launch_release_with(2, &[]);
    assert_eq!(quire_json(&site.app_command(&["move", "web"]))["release"], "v3");
    assert!(!site.printed().contains("on purpose"), "{}", site.printed());
}

#[test]
fn without_a_release_the_command_runs_before_each_start() {
    let mut site = Site::new(1);
    let command = r#"["sh", "-c", "echo command >>log"]"#;
    let app = ["sh", "-c", "echo app >>log; test $(wc -l <log) -gt 2 && exec sleep 600"];
    site.launch(1, &["--single=shop", "--restart", "--release-command", command], &app);
    site.wait_text(1, "log", "command\napp\ncommand\napp");
}

#[test]
fn a_move_goes_back_if_a_worker_fails() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_releases();
    let _workers = site.spawn_workers(FRAGILE_WORKER);
    fs::remove_file(site.file(1, "worker")).unwrap();
    under_load(&mut site, |site| {
        site.switch_all("v2", &["bad-worker"]);
        let error = quire_fails(&site.app_command(&["move", "web"]));
        assert!(
            error.contains("its worker web.mail has failed (exit status: 1). It serves on node 1"),
            "{error}"
        );
    });
    site.wait_text(1, "worker", "v1");

    // The timeout is the app's, and doesn't count the time for which the worker must run.
    site.switch_all("v3", &[]);
    assert_eq!(quire_json(&site.app_command(&["move", "web", "--timeout", "12"]))["to"], "2");
    site.wait_text(2, "worker", "v3");
}

/// A worker must not enter a new release before its app does, as the migration may not have run yet.
#[test]
fn a_worker_restarts_in_the_release_of_its_app() {
    if !have_app() {
        return;
    }
    let site = Site::with_releases();
    let _workers = site.spawn_workers(r#"basename "$(pwd -P)" | tee -a ../batches >../worker"#);
    let batches = || fs::read_to_string(site.file(1, "batches")).unwrap();
    let expect_old_batches = || {
        let before = batches().lines().count();
        site.wait("further batches", || batches().lines().count() >= before + 2);
        assert!(batches().lines().all(|release| release == "v1"), "{}", batches());
    };
    site.switch_all("v2", &["broken"]);
    expect_old_batches();
    quire_fails(&site.app_command(&["move", "web"]));
    expect_old_batches();

    // That ends the pin.
    site.switch_all("v3", &[]);
    site.expect_hint("release v1 on node 1, v3 on node 2", true);
    expect_old_batches();
    quire_json(&site.app_command(&["move", "web"]));
    site.wait_text(2, "worker", "v3");
}

/// The second move deploys the newest release, and doesn't count as a return to the first.
#[test]
fn a_move_while_the_last_one_waits_for_its_workers_is_the_next_deploy() {
    if !have_app() {
        return;
    }
    let site = Site::with_releases();
    let _workers = site.spawn_workers(FRAGILE_WORKER);
    site.switch_all("v2", &[]);
    std::thread::scope(|scope| {
        scope.spawn(|| quire(&site.app_command(&["move", "web"])));
        site.wait_text(2, "worker", "v2");
        site.switch_all("v3", &[]);
        assert_eq!(quire_json(&site.app_command(&["move", "web"]))["release"], "v3");
    });
}

#[test]
fn a_failover_prefers_the_release_and_the_variables_that_ran_last() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_linked(3, &[]);
    site.switch(2, "v2", &[]);
    fs::write(site.file(3, "env"), "COLOR=blue").unwrap();
    site.expect_hint("on node 2: it has release v2, but the active machine runs v1", true);
    site.expect_hint("on node 3: its variables differ", true);
    let status = quire(&["status", "--json", "--http-addr", &site.test.node(1).http]).stdout;
    assert!(!String::from_utf8(status).unwrap().contains("blue"));

    site.end(1, Signal::SIGTERM);
    site.launch_release(1);
    site.expect("ok", "", json!({ "node": "3", "state": "running", "ready": ["1", "2"] }));

    site.switch(2, "v1", &[]);
    fs::write(site.file(2, "env"), "COLOR=blue").unwrap();
    site.expect_hint("on node 1: its variables differ", true);
    site.expect_hint("on node 2: it has release", false);
    site.expect_hint("on node 2: its variables differ", false);

    // The leader learns of that only from the standby's next request for the claim. After a move, the standby prints the
    // response to one.
    let responses = |site: &Site| site.commands[&2].stderr_text().matches("on node 1; standing by").count();
    let before = responses(&site);
    fs::write(site.file(1, "env"), "COLOR=blue").unwrap();
    fs::write(site.file(3, "env"), "COLOR=red").unwrap();
    quire_json(&site.app_command(&["move", "web", "--to", "1"]));
    site.wait("the standby's next request", || responses(&site) > before);
    site.expect_hint("on node 3: its variables differ", true);
    site.end(1, Signal::SIGTERM);
    assert!(get(&site.listen(3), "/").body.starts_with("2 "));
}

#[test]
fn a_rolling_update_takes_one_move_and_an_old_machine_moves_nothing() {
    if !have_app() {
        return;
    }
    let mut site = Site::new(3).with_images();
    let before = site.all_starts();
    under_load(&mut site, |site| {
        for node in [2, 3, 1] {
            site.replace(node, "v2");
            site.wait_probes(node);
        }
    });
    site.replace(3, "v1");
    site.wait_probes(3);
    site.expect("ok", "", json!({ "node": "2", "releases": { "1": "v2", "2": "v2", "3": "v1" } }));
    assert_eq!(site.all_starts(), before + 1);
}

/// A standby with a new image passes its probes only once it has run that image.
#[test]
fn a_broken_release_passes_no_probe_and_is_tried_once() {
    if !have_app() {
        return;
    }
    let mut site = Site::new(3).with_images();
    let before = site.starts_on(2);
    site.end(2, Signal::SIGTERM);
    fs::write(site.file(2, "sick"), "").unwrap();
    under_load(&mut site, |site| {
        site.replace(2, "v2");
        site.wait("the return", || {
            assert_eq!(site.probes(2), [false; 2]);
            let app = &get(&site.test.node(1).http, "/nodes?ver=2&details").json()["apps"][0];
            app["failed_starts"] == json!(["2"]) && app["node"] == "1" && app["moving_to"].is_null()
        });
    });
    assert!(TcpStream::connect(site.listen(2)).is_err());
    assert!(get(&site.test.node(2).http, "/readyz?app").body.contains("[-]app web has failed to start here"));
    assert_eq!(get(&site.test.node(2).http, "/readyz").status, 200);
    // A health check judges its own container.
    let ready = |node| quire(&["ready", "--http-addr", &site.test.node(node).http]);
    let (broken, sound) = (ready(2), ready(1));
    assert_eq!((broken.status.code(), sound.status.code()), (Some(1), Some(0)), "{broken:?} {sound:?}");
    assert!(String::from_utf8_lossy(&broken.stdout).contains("[-]app web has failed to start here"));

    // A failover avoids it too.
    site.end(1, Signal::SIGKILL);
    site.wait("the failover", || get(&site.listen(3), "/").body.starts_with("3 "));
    assert_eq!(site.starts_on(2), before + 1);

    fs::remove_file(site.file(2, "sick")).unwrap();
    site.replace(2, "v3");
    site.wait_probes(2);
    assert!(get(&site.listen(3), "/").body.starts_with("2 "));
}

#[test]
fn a_release_that_never_responds_fails_the_status_and_its_trial() {
    if !have_app() {
        return;
    }
    let mut site = Site::new(3).with_images();
    let before = site.starts_on(2);
    site.end(2, Signal::SIGTERM);
    fs::write(site.file(2, "slow"), "").unwrap();
    site.replace(2, "v2");
    site.wait("the start", || site.starts_on(2) == before + 1);
    site.expect(
        "degraded",
        "is starting on node 2: its move has taken over 30s",
        json!({ "moving_to": "2" }),
    );
    // Like many hung apps, it now ends only by SIGKILL.
    let [app] = site.commands[&2].app().try_into().unwrap();
    kill(app, Signal::SIGSTOP).unwrap();
    site.wait("the app's end", || {
        let status = quire(&["status", "--http-addr", &site.test.node(1).http]);
        let has_ended = !site.commands[&2].app().contains(&app);
        assert!(has_ended || !status.status.success(), "{status:?}");
        has_ended
    });
    let returned = json!({ "state": "running", "node": "1", "moving_to": null, "failed_starts": ["2"] });
    site.expect("warning", "has failed to start on node 2", returned);
    let status =
        String::from_utf8(quire(&["status", "--http-addr", &site.test.node(1).http]).stdout).unwrap();
    assert!(status.contains("within 60s of its start. If it is only slow, `quire app move`"), "{status}");
    assert_eq!(site.probes(2), [false; 2]);

    fs::remove_file(site.file(2, "slow")).unwrap();
    quire_json(&site.app_command(&["move", "web", "--to", "2"]));
    site.wait_probes(2);
}

/// The move's duration counts from its beginning, even if the old machine's command and node restart meanwhile.
#[test]
fn a_hung_release_fails_the_status_after_the_old_machine_and_the_leader_have_changed() {
    if !have_app() {
        return;
    }
    let mut site = Site::new(3).with_images();
    site.test.make_leader(1);
    let before = site.starts_on(2);
    site.end(2, Signal::SIGTERM);
    fs::write(site.file(2, "slow"), "").unwrap();
    site.replace(2, "v2");
    site.wait("the start", || site.starts_on(2) == before + 1);
    site.end(1, Signal::SIGTERM);
    site.test.stop(1);
    fs::remove_file(site.test.node(1).dir.join("apps")).unwrap();
    site.test.start_node(1);
    site.launch_web(1, &["--restart", "--release", "v1"]);
    site.expect("degraded", "its move has taken over 30s", json!({ "moving_to": "2" }));
}

/// The new release gets enough time for its slow start, even while the app is still starting on a standby.
#[test]
fn a_slow_app_is_updated_on_its_active_machine() {
    if !have_app() {
        return;
    }
    let mut site = Site::new(3).with_images();
    let update = |site: &mut Site, release, seconds| {
        fs::write(site.file(2, "delay"), seconds).unwrap();
        site.replace(2, release);
        let status = || quire(&["status", "--json", "--http-addr", &site.test.node(1).http]).stdout;
        let app = || serde_json::from_slice::<Value>(&status()).unwrap()["apps"][0].take();
        site.wait("the trial", || app()["moving_to"] == "2");
        // A move may take longer than `wait` does.
        let deadline = Instant::now() + Duration::from_secs(300);
        while app()["moving_to"] == "2" {
            assert!(Instant::now() < deadline, "{}", site.printed());
            std::thread::sleep(Duration::from_millis(500));
        }
        assert_eq!(app()["failed_starts"], json!([]), "{}", site.printed());
        site.wait_probes(2);
    };
    update(&mut site, "v2", "40");
    [1, 3].into_iter().for_each(|node| fs::write(site.file(node, "slow"), "").unwrap());
    update(&mut site, "v3", "65");
}

/// Health checks that time out behind those requests must not send the app back to the old release.
#[test]
fn a_release_may_take_long_for_the_requests_that_have_waited_for_its_migration() {
    if !have_app() {
        return;
    }
    let mut site = Site::new(3).with_images();
    let before = site.starts_on(2);
    site.end(2, Signal::SIGTERM);
    ["slow-migration", "busy"].into_iter().for_each(|name| fs::write(site.file(2, name), "").unwrap());
    let migrate = "while test -e slow-migration; do sleep 0.1; done";
    site.launch_web(2, &["--restart", "--release", "v2", "--release-command", migrate]);
    site.wait("the command", || site.commands[&2].stderr_text().contains("running the release command"));
    // They take the app 75 s.
    let clients = [(); 150].map(|()| {
        let mut client = TcpStream::connect(site.listen(1)).unwrap();
        client.set_read_timeout(Some(Duration::from_secs(240))).unwrap();
        client.write_all(b"GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n").unwrap();
        client
    });
    fs::remove_file(site.file(2, "slow-migration")).unwrap();
    for client in clients {
        let response = std::io::read_to_string(client).unwrap();
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("\r\n\r\n2 "), "{response}");
    }
    site.wait_probes(2);
    site.expect("ok", "", json!({ "state": "running", "node": "2", "moving_to": null }));
    assert_eq!(site.starts_on(2), before + 1);
}
