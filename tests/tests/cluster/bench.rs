//! `quire bench all` runs every measurement, including the comparison with another server.
//! `quire bench writers --workers` reports each of its cases.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::cluster::TestCluster;
use quire_tests::http::get;
use quire_tests::programs;
use serde_json::Value;
use std::process::Command;

#[test]
fn bench_measures_everything_in_one_run() {
    let other = TestCluster::start(1, &[]);
    let url = &other.node(1).http;
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(&programs().quire);
    command.args(["bench", "all", "--turns", "1", "--concurrency", "1,3", "--json", "--beside", url]);
    let output = command.current_dir(dir.path()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();

    let is_positive = |value: &Value, key: &str| value[key].as_f64().is_some_and(|figure| figure > 0.0);
    for (part, keys) in [
        ("commits", &["median_ratio", "median_ratio_to_floor"][..]),
        ("writers", &["follower_to_leader", "many_to_one"]),
        ("large", &["insert", "update", "vacuum"]),
        ("recovery", &["failover_ms", "restart_ms", "catch_up_ms"]),
    ] {
        assert!(keys.iter().all(|key| is_positive(&report[part], key)), "{part}: {}", report[part]);
    }
    let counts = &report["commits"]["details"][0]["all_nodes_per_commit"];
    assert!(["syncs", "packets", "sent_bytes"].iter().all(|key| is_positive(counts, key)), "{counts}");
    let runs = |part: &str| report[part]["runs"].as_array().unwrap().clone();
    let reads: Vec<_> =
        runs("reads").iter().map(|run| run["pages_in"].as_str().unwrap().to_owned()).collect();
    assert_eq!(reads, ["log", "log", "file", "file"]);
    assert!(runs("reads").iter().all(|run| is_positive(run, "median_ratio")));
    let http: Vec<_> = runs("http").iter().map(|run| (run["read"].clone(), run["clients"].clone())).collect();
    let kinds = [Value::Null, "none".into(), "weak".into(), "linearizable".into()];
    assert_eq!(
        http,
        kinds.iter().flat_map(|kind| [1, 3].map(|n| (kind.clone(), n.into()))).collect::<Vec<_>>()
    );
    let keys = ["median_ratio", "median_ratio_to_beside"];
    assert!(runs("http").iter().all(|run| keys.iter().all(|key| is_positive(run, key))));

    // It leaves nothing behind.
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    let tables = get(url, "/db/query?q=SELECT+name+FROM+sqlite_schema");
    assert!(tables.status == 200 && !tables.body.contains("values"), "{tables:?}");
}

#[test]
fn bench_of_workers_reports_every_case_through_the_relay() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(&programs().quire);
    command.args(["bench", "writers", "--workers", "3", "--round-trip-ms", "2"]);
    command.args(["--turns", "1", "--seconds", "1", "--json"]);
    let output = command.current_dir(dir.path()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();

    assert!(report["workers"] == 3 && report["round_trip_ms"] == 2, "{report}");
    assert_eq!(report["turns"].as_array().unwrap().len(), 1);
    for (name, has_many_writers) in [
        ("leader_one", false),
        ("leader_many", true),
        ("follower_one", false),
        ("follower_many", true),
        ("spread", true),
        ("reader", false),
    ] {
        let case = &report["cases"][name];
        assert!(case["on_to_off"].is_f64() && case["to_beside"].is_null(), "{name}: {case}");
        for mode in ["off", "on"] {
            let keys = ["per_second", "p50_ms", "p99_ms", "smallest_node_share"];
            assert!(keys.iter().all(|key| case[mode][key].is_f64()), "{name}: {case}");
            assert_eq!(case["many_to_one"][mode].is_f64(), has_many_writers, "{name}: {case}");
        }
    }
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}

#[test]
fn a_simulated_disk_delays_the_syncs_of_nodes_and_baselines() {
    let dir = tempfile::tempdir().unwrap();
    let bench = |args: &str| {
        let mut command = Command::new(&programs().quire);
        command.arg("bench").args(args.split(' ')).current_dir(dir.path()).output().unwrap()
    };
    let output = bench("--sync-delay-ms 20 --nodes 1 --turns 1 --seconds 1 --json");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    for key in ["plain_per_second", "floor_per_second", "quire_per_second"] {
        assert!(report["details"][0][key].as_f64().unwrap() <= 50.0, "{key}: {report}");
    }
    assert_eq!(bench("exec --sync-delay-ms 1 -- sync .").status.code(), Some(0));
    assert_eq!(bench("exec --sync-delay-ms 1 -- false").status.code(), Some(1));
    // The program can still sync after its parent was told to stop.
    std::fs::write(
        dir.path().join("stop"),
        "trap 'sync . && exit 7' TERM; kill $PPID; while sleep 0.1; do :; done",
    )
    .unwrap();
    assert_eq!(bench("exec --sync-delay-ms 1 -- sh stop").status.code(), Some(7));
}

#[test]
fn the_commit_of_an_orm_is_measured() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(&programs().quire);
    command.args(["bench", "--orm", "--turns", "1", "--seconds", "1", "--json"]);
    let output = command.current_dir(dir.path()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let turn = &serde_json::from_slice::<Value>(&output.stdout).unwrap()["details"][0];
    assert!(
        ["quire_per_second", "sent_bytes_per_commit"].iter().all(|key| turn[key].as_f64() > Some(0.0)),
        "{turn}"
    );
}
