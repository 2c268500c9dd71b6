//! Metrics of a cluster with a fault, and the alert rules that use them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::archive_history::write;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::http::{get, post};
use quire_tests::standby::Standby;
use serde_json::Value;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

fn metric(test: &TestCluster, node: u64, name: &str) -> Option<f64> {
    let text = get(&test.node(node).http, "/metrics").body;
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// A new leader doesn't know how many entries that member lacks, so it reports the lag only in seconds.
#[test]
fn the_lag_of_a_dead_member_grows_until_it_is_back() {
    let mut test = TestCluster::start(3, &[]);
    write(&test, "main", 1);
    test.kill(3);
    test.make_leader(2);
    let of =
        |test: &TestCluster, name, id| metric(test, 2, &format!("quire_raft_{name}{{follower=\"{id}\"}}"));
    test.wait("the lag to grow", || of(&test, "replication_lag_seconds", 3) > Some(2.0));
    assert_eq!((of(&test, "member_up", 3), of(&test, "replication_lag_entries", 3)), (Some(0.0), None));
    test.start_node(3);
    for id in [1, 3] {
        let all = || {
            ["member_up", "replication_lag_entries", "replication_lag_seconds"]
                .map(|name| of(&test, name, id))
        };
        test.wait("no lag", || all() == [1.0, 0.0, 0.0].map(Some));
    }
}

/// A fault that fails the status also shows in a metric.
#[test]
fn every_node_exports_its_findings_also_without_a_quorum() {
    let mut test = TestCluster::start(3, &[]);
    test.make_leader(1);
    let findings = |test: &TestCluster| {
        [("node", "degraded"), ("quorum", "down")].map(|(kind, level)| {
            metric(test, 2, &format!("quire_findings{{kind=\"{kind}\",level=\"{level}\"}}"))
        })
    };
    test.wait("no findings", || findings(&test) == [0.0, 0.0].map(Some));
    test.kill(3);
    test.wait("the lost member", || findings(&test) == [1.0, 0.0].map(Some));
    test.kill(1);
    test.wait("the lost quorum", || findings(&test) == [1.0, 1.0].map(Some));
    [1, 3].into_iter().for_each(|id| test.start_node(id));
    test.wait("the recovery", || findings(&test) == [0.0, 0.0].map(Some));
}

/// The node that is asked neither leads nor writes.
#[test]
fn every_node_keeps_the_history_of_the_whole_cluster() {
    let mut test = TestCluster::start(3, &[]);
    test.make_leader(1);
    write(&test, "main", 1);
    let address = test.node(3).http.clone();
    let history = || get(&address, "/metrics/history?range=10m").json();
    let is_positive =
        |series: &Value| series.as_array().into_iter().flatten().any(|n| n.as_f64() > Some(0.0));
    let app = test.open(2, "main");
    test.wait("the commits of another follower's app", || {
        app.execute_batch("CREATE TABLE IF NOT EXISTS t(n); INSERT INTO t VALUES (2)").unwrap();
        let history = history();
        ["commits_per_second", "latency_p50_ms", "latency_p99_ms"]
            .iter()
            .all(|key| is_positive(&history[key]))
    });
    drop(app);
    test.make_leader(2);
    test.kill(1);
    write(&test, "main", 3);
    test.wait("the leader change, and the lag of the dead node", || {
        let history = history();
        history["leader_changes"].as_object().unwrap().values().any(|id| id == 2)
            && is_positive(&history["lag_ms"]["1"])
    });
    let history = history();
    // Before the node started, and without an archive, nothing was measured.
    assert_eq!(history["commits_per_second"].as_array().unwrap().len(), 120);
    assert!(history["commits_per_second"][0].is_null(), "{history}");
    assert!(history["archive_lag_ms"].as_array().unwrap().iter().all(Value::is_null), "{history}");
    assert_eq!(get(&address, "/metrics/history?range=day").status, 400);
}

#[test]
fn the_monitor_address_needs_no_user_and_shows_no_names() {
    let mut test = TestCluster::start(1, &[]);
    write(&test, "ann-secret", 1);
    let id = test.node(1).database_status("ann-secret")["id"].clone();
    test.stop(1);
    let (monitor, _) = test.cluster.unused_ports().unwrap();
    let users = test.dir.path().join("users.json");
    std::fs::write(&users, r#"[{"username": "admin", "password": "x", "perms": ["all"]}]"#).unwrap();
    test.node_mut(1).set_flags(&["--monitor-addr", &monitor, "--auth", users.to_str().unwrap()]);
    test.start_node(1);
    test.wait("the listener", || std::net::TcpStream::connect(&monitor).is_ok());
    test.wait("the node to be ready", || get(&monitor, "/readyz").status == 200);
    assert_eq!(get(&test.node(1).http, "/metrics").status, 401);

    let scrape = || get(&monitor, "/metrics").body;
    test.wait("the database's metrics", || scrape().contains(&format!("\nquire_db_bytes{{db=\"{id}\"}} ")));
    test.wait("the verdict", || scrape().contains("\nquire_findings{kind=\"node\",level=\"degraded\"} 0\n"));
    assert!(!scrape().contains("secret"));
    let without_app = get(&monitor, "/readyz?app");
    assert_eq!(without_app.status, 503);
    assert!(
        without_app.body.contains("[+]node ok\n") && without_app.body.ends_with("[-]app failed\n"),
        "{without_app:?}"
    );
    for path in
        ["/", "/status", "/nodes", "/db/list", "/db/query?q=SELECT+1", "/debug/vars", "/metrics/history"]
    {
        assert_eq!(get(&monitor, path).status, 404, "{path}");
    }
    assert_eq!(post(&monitor, "/db/execute", r#"["CREATE TABLE t(a)"]"#).status, 404);
    assert_eq!(post(&monitor, "/metrics", "").status, 405);
}

#[test]
fn an_expiring_certificate_is_reported_and_an_expired_one_is_not_reloaded() {
    let mut test = TestCluster::prepare(1, &[]);
    let (monitor, _) = test.cluster.unused_ports().unwrap();
    let (cert, key) = (test.dir.path().join("cert.pem"), test.dir.path().join("key.pem"));
    let secret = rcgen::KeyPair::generate().unwrap();
    std::fs::write(&key, secret.serialize_pem()).unwrap();
    let host = monitor.split_once(':').unwrap().0;
    let sign = |expiry: u64| {
        let mut params = rcgen::CertificateParams::new([host.to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(expiry);
        params.self_signed(&secret).unwrap().pem()
    };
    let issue = |expiry: u64| {
        let pem = sign(expiry);
        std::fs::write(cert.with_extension("new"), &pem).unwrap();
        std::fs::rename(cert.with_extension("new"), &cert).unwrap();
        pem
    };
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let (soon, trusted) = (now + 5 * 86_400 - 1, test.dir.path().join("trusted.pem"));
    std::fs::write(&trusted, issue(soon)).unwrap();
    let (cert_path, key_path) = (cert.to_str().unwrap(), key.to_str().unwrap());
    test.node_mut(1).set_flags(&[
        "--monitor-addr",
        &monitor,
        "--http-cert",
        cert_path,
        "--http-key",
        key_path,
    ]);
    test.start_node(1);
    test.wait("the listener", || std::net::TcpStream::connect(&monitor).is_ok());
    let expires = |at: u64| {
        get(&monitor, "/metrics")
            .body
            .contains(&format!("\nquire_http_certificate_expiry_timestamp_seconds {at}\n"))
    };
    test.wait("the expiry", || expires(soon));
    let status = || {
        let mut status = Command::new(&quire_tests::programs().quire);
        status
            .arg("status")
            .env_clear()
            .env("QUIRE_DATA_DIR", &test.node(1).dir)
            .env("QUIRE_CACERT", &trusted);
        String::from_utf8(status.output().unwrap().stdout).unwrap()
    };
    let warns = || status().contains("certificate expires within 5 days");
    test.wait("the warning", warns);

    issue(now - 86_400);
    test.wait("the refusal", || test.node(1).log().contains("cert.pem: it has expired"));
    assert!(expires(soon));
    test.wait("a connection with the previous certificate", warns);
    test.wait("the failed reload in the status", || status().contains("certificate not reloaded"));

    // From 2050 on, a certificate has another format of times.
    let renewed = issue(4_000_000_000);
    test.wait("the renewal", || expires(4_000_000_000));
    let is_repaired = "quire_findings{kind=\"protection\",level=\"warning\"} 0\n";
    test.wait("the end of both warnings", || get(&monitor, "/metrics").body.contains(is_repaired));

    std::fs::write(
        cert.with_extension("new"),
        renewed.clone() + "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
    )
    .unwrap();
    std::fs::rename(cert.with_extension("new"), &cert).unwrap();
    std::fs::write(&trusted, &renewed).unwrap();
    test.wait("a hint at the malformed issuer", || status().contains("expiry can't be read"));

    // An issuer that expires first counts, unless it has expired already.
    std::fs::write(cert.with_extension("new"), renewed + &[now - 86_400, soon + 1].map(sign).concat())
        .unwrap();
    std::fs::rename(cert.with_extension("new"), &cert).unwrap();
    test.wait("the issuer's expiry", || expires(soon + 1));
}

#[test]
fn free_space_is_in_the_metrics_and_the_report() {
    let test = TestCluster::start(1, &[]);
    test.wait("the first measurement", || metric(&test, 1, "quire_disk_size_bytes").is_some());
    let nodes = get(&test.node(1).http, "/nodes?ver=2&details").json();
    let disk = &nodes["nodes"][0]["details"]["disk"];
    let (free, total) = (disk["free_bytes"].as_u64().unwrap(), disk["total_bytes"].as_u64().unwrap());
    assert!(0 < free && free <= total, "{disk}");
    assert!(metric(&test, 1, "quire_disk_free_bytes") > Some(0.0));
}

#[test]
fn each_alert_has_its_metrics_and_a_runbook() {
    let test = TestCluster::start(2, &["--witness"]);
    write(&test, "main", 1);
    let (listen, app_addr) = test.cluster.unused_ports().unwrap();
    let _app =
        Standby::start(test.node(1), &["--listen", &listen, "--app-addr", &app_addr], &["sleep", "600"]);
    let scrape = || get(&test.node(1).http, "/metrics").body;
    test.wait("the app's metrics", || scrape().contains("\nquire_app_running{"));
    test.wait("the proxy's metrics", || scrape().contains("\nquire_proxy_responses_total{"));
    let _job = Standby::with_flags(
        &quire_tests::programs().quire,
        test.node(1),
        &["--with=counter", "--app=job"],
        &["true"],
    );
    test.wait("the job's metrics", || scrape().contains("\nquire_job_consecutive_failures{"));
    test.wait("the disk's metrics", || scrape().contains("\nquire_disk_free_bytes "));
    let metrics = scrape();
    let read = |name| std::fs::read_to_string(quire_tests::package_file(name)).unwrap();
    let (rules, runbook) = (read("../packaging/helm/quire/alerts.yaml"), read("../docs/alerts.md"));
    let alerts: Vec<_> = rules.split("- alert: ").skip(1).collect();
    assert_eq!(alerts.len(), runbook.matches("\n## ").count());
    for rule in alerts {
        let name = rule.lines().next().unwrap();
        assert!(runbook.contains(&format!("\n## {name}\n")), "{name}");
        assert!(rule.contains(&format!("runbook_url: docs/alerts.md#{}\n", name.to_lowercase())), "{name}");
        let words = rule.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for used in words.filter(|word| word.starts_with("quire_")) {
            assert!(
                metrics.lines().any(|line| line.split([' ', '{']).next() == Some(used)),
                "{name}: {used}"
            );
        }
    }
    // `promtool` checks that each of these series fires an alert.
    let cases = read("../packaging/helm/alerts-test.yaml");
    let series = metrics.lines().filter_map(|line| line.strip_prefix("quire_findings{")?.split_once(' '));
    let failing = Vec::from_iter(series.map(|(labels, _)| labels).filter(|it| !it.contains("warning")));
    assert!(failing.len() >= 7, "{failing:?}");
    for labels in failing {
        assert!(cases.contains(&format!(",{labels}', values: 1x")), "no test of an alert for {labels}");
    }
    let dashboard = read("../docs/grafana.json");
    serde_json::from_str::<Value>(&dashboard).unwrap();
    let words = dashboard.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    for used in words.filter(|word| word.starts_with("quire_")) {
        let is_family = metrics.contains(&format!("# TYPE {used} "));
        assert!(is_family || metrics.contains(&format!("\n{used}")), "Grafana: {used}");
    }
}
