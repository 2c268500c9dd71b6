use super::responses::{Member, MemberList, VoterChange};
use super::{HealthVerdict, RaftView, Severity, assess};
use serde_json::{Value, json};

/// Healthy voters named a, b, c and so on, of which the first leads.
fn cluster(size: u8) -> Value {
    let member = |n: u8| {
        json!({
            "id": (n + 1).to_string(), "label": char::from(b'a' + n), "voter": true, "leader": n == 0,
            "reachable": true, "profile": { "version": "0.7.0", "wants_vote": true },
            "details": {
                "ready": true, "has_leader": true, "pipeline": false, "commit_index": 9, "applied_index": 9,
                "databases": [{ "name": "app" }],
            },
        })
    };
    (0..size).map(member).collect()
}

fn without(mut members: Value, down: &[usize]) -> Value {
    for &n in down {
        (members[n]["reachable"], members[n]["details"]) = (json!(false), Value::Null);
    }
    members
}

fn confirmed() -> RaftView {
    RaftView { is_confirmed: true, ..RaftView::default() }
}

fn list(view: &RaftView, members: &Value) -> MemberList {
    assess(view, serde_json::from_value(members.clone()).unwrap())
}

fn judge(view: &RaftView, members: &Value) -> HealthVerdict {
    list(view, members).verdict.unwrap()
}

#[track_caller]
fn check(members: &Value, level: Severity, writes: &str, tolerated: usize, text: &str) {
    let verdict = judge(&confirmed(), members);
    let found = (verdict.level, verdict.writes.as_str(), verdict.failures_tolerated);
    assert_eq!(found, (level, writes, tolerated), "{verdict:#?}");
    assert!(verdict.summary.contains(text) && !verdict.summary.contains("recover"), "{verdict:#?}");
}

#[test]
fn only_able_voters_count_towards_the_tolerated_failures() {
    check(&cluster(1), Severity::Ok, "available", 0, "the only node is healthy");
    check(&cluster(2), Severity::Ok, "available", 0, "tolerates no failure");
    check(&cluster(5), Severity::Ok, "available", 2, "all 5 nodes are healthy; writes work; tolerates 2");
    check(&without(cluster(3), &[2]), Severity::Degraded, "available", 0, "1 of 3 nodes is down (c); writes");
    let mut replica_down = without(cluster(4), &[3]);
    replica_down[3]["voter"] = json!(false);
    check(&replica_down, Severity::Degraded, "available", 1, "1 of 4 nodes is down (d)");
    for (key, value) in [("disk_full", json!("x")), ("rolled_back", json!("x")), ("has_leader", json!(false))]
    {
        let mut members = cluster(3);
        members[1]["details"][key] = value;
        check(&members, Severity::Degraded, "available", 0, "node b: ");
        check(&without(members, &[2]), Severity::Degraded, "limited", 0, "writes may fail");
    }
}

#[test]
fn a_filling_disk_and_an_expiring_certificate_are_warnings() {
    let disk = |free: u64, total: u64| json!({ "free_bytes": free << 20, "total_bytes": total << 20 });
    let days = |days: i64| json!(days * 86_400 - 1);
    for (key, value, level, text) in [
        ("disk", disk(12, 1500), Severity::Warning, "node b: the disk is filling: 12 of 1500 MiB are free"),
        ("disk", disk(151, 1500), Severity::Ok, "healthy"),
        ("disk", disk(6000, 1_000_000), Severity::Ok, "healthy"),
        ("certificate_valid_s", days(15), Severity::Ok, "healthy"),
        (
            "certificate_valid_s",
            days(14),
            Severity::Warning,
            "node b: its HTTPS certificate expires within 14 days",
        ),
        ("certificate_valid_s", days(1), Severity::Warning, "expires within a day"),
        ("certificate_valid_s", days(0), Severity::Degraded, "certificate has expired"),
    ] {
        let mut members = cluster(3);
        members[1]["details"][key] = value;
        check(&members, level, "available", 1, text);
    }
}

#[test]
fn a_database_that_one_node_cannot_write_limits_the_writes() {
    let mut members = cluster(3);
    members[2]["details"]["databases"][0]["blocked"] = json!("why");
    check(
        &members,
        Severity::Degraded,
        "limited",
        1,
        "node c: app is blocked: why; writes to app fail on node c",
    );
}

#[test]
fn fewer_voters_than_intended_are_degraded() {
    let mut members = cluster(3);
    let view = RaftView { intended_voters: 3, ..confirmed() };
    assert_eq!(judge(&view, &members).level, Severity::Ok);
    members[2]["voter"] = json!(false);
    let verdict = judge(&view, &members);
    assert_eq!((verdict.level, verdict.findings.len()), (Severity::Degraded, 1), "{verdict:#?}");
    assert!(verdict.summary.starts_with("the cluster has 2 of its 3 voters; writes work"), "{verdict:#?}");
}

#[test]
fn a_pair_tolerates_a_failure_only_while_both_are_sound_and_have_proved_the_witness() {
    let ready = |membership| json!({ "state": "ready", "membership": membership });
    let mut pair = cluster(2);
    (0..2).for_each(|n| pair[n]["details"]["witness"] = ready("1.1.5"));
    check(&pair, Severity::Ok, "available", 1, "healthy; writes work; tolerates 1 failure");
    assert!(judge(&confirmed(), &pair).findings.is_empty());
    for (key, value, text) in [
        ("witness", ready("1.1.4"), "haven't both checked"),
        ("witness", Value::Null, "haven't both checked"),
        ("witness", json!({ "state": "of-a-later-version" }), "haven't both checked"),
        ("witness", json!({ "state": "not-ready", "why": "x" }), "node b: the witness isn't ready: x"),
        ("witness", json!({ "state": "refused", "why": "x" }), "no failure. Use a bucket"),
        ("databases", json!([{ "name": "app", "fenced": "x" }]), "node b: app"),
        ("archive", json!({ "error": "x" }), "the archive fails"),
    ] {
        let mut members = pair.clone();
        members[1]["details"][key] = value;
        check(&members, Severity::Degraded, "available", 0, text);
    }
    pair[1]["details"]["disk_full"] = json!("x");
    check(&pair, Severity::Degraded, "limited", 0, "node b: ");
}

#[test]
fn the_advice_for_a_sole_voter_names_its_peers_disk() {
    let view = RaftView { intended_voters: 2, intended_ids: [1, 2].into(), ..confirmed() };
    for (key, advice) in
        [("disk_full", "Free disk space on b"), ("disk_stalled", "Repair the stalled disk of b")]
    {
        let mut pair = cluster(2);
        pair[0]["details"]["witness"] = json!({ "state": "alone" });
        pair[1]["voter"] = json!(false);
        pair[1]["details"][key] = json!("x");
        let summary = judge(&view, &pair).summary;
        assert!(summary.contains("node a runs alone") && summary.contains(advice), "{summary}");
    }
}

/// A former leader's error doesn't mean that the sole voter's uploads fail too.
#[test]
fn commits_lack_the_archive_only_if_it_fails_on_the_sole_voter() {
    let view = RaftView { intended_voters: 2, intended_ids: [1, 2].into(), ..confirmed() };
    for (failing, message) in
        [(0, "fails on node a, so commits have one copy and no archive: x"), (1, "fails on node b: x")]
    {
        let mut pair = cluster(2);
        pair[0]["details"]["witness"] = json!({ "state": "alone" });
        pair[1]["voter"] = json!(false);
        pair[failing]["details"]["archive"] = json!({ "error": "x", "failed_on": failing + 1 });
        let findings = json!(judge(&view, &pair).findings).to_string();
        assert!(findings.contains(message), "{findings}");
    }
}

/// A slow disk on the leader can pause an app for seconds.
#[test]
fn a_slow_disk_gets_a_hint_with_the_way_out() {
    // The app runs on the first of its nodes, and the others stand by.
    let hints_with = |slow: &[usize], app: &[usize], releases: [&str; 3]| {
        let mut members = cluster(3);
        for &n in slow {
            (members[n]["details"]["has_slow_syncs"], members[n]["details"]["sync_ms"]) =
                (json!(true), json!(2000));
        }
        for &n in app {
            let (since, release) = ((n == app[0]).then_some(1), releases[n]);
            let run = json!({ "app": "shop", "single": true, "is_service": true, "since": since, "release": release });
            members[n]["details"]["apps"] = json!({ "runs": [run] });
        }
        let verdict = judge(&confirmed(), &members);
        assert!(verdict.level == Severity::Ok && verdict.summary.contains("healthy"), "{verdict:#?}");
        let found = verdict.findings.into_iter().filter(|it| it.cause == super::FaultCause::DiskSlow);
        Vec::from_iter(found.map(|it| format!("{}. {}", it.message, it.advice.unwrap())))
    };
    let hints = |slow: &[usize], app: &[usize]| hints_with(slow, app, ["v1"; 3]);
    // The advice skips a standby with another release, as a move to it is a deploy.
    assert!(hints_with(&[0], &[0, 1, 2], ["v1", "v2", "v1"])[0].ends_with("--to c`"));
    assert!(hints(&[], &[0, 1]).is_empty());
    let [leader, follower] = hints(&[0, 1], &[0, 1, 2]).try_into().unwrap();
    assert!(leader.starts_with("node a: it leads, and its disk takes 2000 ms for a sync"), "{leader}");
    assert!(follower.starts_with("node b: its disk takes 2000 ms"), "{follower}");
    let cases: [(&[usize], &[usize], _); 6] = [
        (&[0, 1], &[0, 1, 2], "`quire app move shop --to c`"),
        (&[1], &[1, 0], "`quire app move shop --to a`"),
        (&[0], &[1, 0], "`quire config set leader not:a`"),
        (&[0], &[0], "Check that disk"),
        (&[0, 1], &[], "Check that disk"),
        (&[1], &[], "Check that disk"),
    ];
    for (slow, app, end) in cases {
        assert!(hints(slow, app)[0].ends_with(end), "{:?}", hints(slow, app));
    }
}

#[test]
fn a_slow_voter_is_named_with_its_cause() {
    let mut pair = cluster(2);
    pair[0]["details"]["slow_commit_ms"] = json!(1500);
    for (sync_ms, cause) in
        [(json!(1400), "its disk takes 1400 ms"), (json!(2), "the network"), (Value::Null, "stop b")]
    {
        pair[1]["details"]["sync_ms"] = sync_ms;
        check(&pair, Severity::Degraded, "available", 0, "node b: every commit waits 1500 ms for it");
        check(&pair, Severity::Degraded, "available", 0, cause);
    }
    pair[0]["details"]["sync_ms"] = json!(1400);
    check(
        &pair,
        Severity::Degraded,
        "available",
        0,
        "node a: every commit waits 1500 ms for it, as its disk",
    );
}

#[test]
fn a_joint_configuration_needs_both_majorities() {
    let change = Some(VoterChange { from: [1, 2, 3].into(), to: [1, 2].into() });
    let verdict = judge(&RaftView { change, ..confirmed() }, &cluster(3));
    assert_eq!((verdict.level, verdict.failures_tolerated), (Severity::Degraded, 0));
    assert!(verdict.summary.contains("from a, b, c to a, b"), "{verdict:#?}");
}

#[test]
fn recovery_is_mentioned_only_by_a_member_that_reaches_no_majority() {
    let minority = without(cluster(3), &[1, 2]);
    let removed = RaftView { not_serving: Some("is out of service".into()), ..RaftView::default() };
    for (view, members, text, mentions) in [
        (&RaftView::default(), &minority, "reaches 1 of 3 voters; writes fail. Start b, c, or", true),
        (&RaftView::default(), &without(cluster(3), &[0]), "no leader", false),
        (&RaftView::default(), &cluster(0), "has no cluster yet", false),
        (&removed, &minority, "this node is out of service", false),
    ] {
        let verdict = judge(view, members);
        assert_eq!((verdict.level, verdict.writes.as_str()), (Severity::Down, "unavailable"));
        assert!(verdict.summary.contains(text), "{verdict:#?}");
        assert_eq!(json!(verdict).to_string().contains("quire recover"), mentions, "{verdict:#?}");
    }
    // The others may reach the leader, but not this node.
    check(&minority, Severity::Degraded, "limited", 0, "2 of 3 nodes are down");
}

#[test]
fn a_fenced_replica_limits_writes_only_on_the_leader() {
    for (n, writes) in [(0, "limited"), (1, "available")] {
        let mut members = cluster(3);
        members[n]["details"]["databases"][0]["fenced"] = json!("page 4\n is corrupt");
        check(&members, Severity::Degraded, writes, 1, "app: page 4");
        assert!(!judge(&confirmed(), &members).summary.contains('\n'));
    }
}

#[test]
fn heartbeats_alone_do_not_prove_that_writes_work() {
    let mut members = cluster(3);
    members[0]["details"]["lag_ms"] = json!({ "2": 4000, "3": 6000 });
    check(&members, Severity::Degraded, "available", 0, "node c: its log is 6 s behind");
    members[0]["details"]["lag_ms"] = json!({});
    members[0]["details"]["uncommitted_ms"] = json!(7000);
    check(
        &members,
        Severity::Degraded,
        "limited",
        0,
        "an entry has waited 7 s for its commit; writes may fail",
    );
    (members[0]["details"], members[0]["details_error"]) = (Value::Null, json!("timed out"));
    check(&members, Severity::Degraded, "limited", 1, "writes may fail");
}

#[test]
fn a_cut_link_costs_a_tolerated_failure() {
    let mut members = cluster(5);
    members[1]["details"]["unreachable"] = json!([3]);
    check(&members, Severity::Ok, "available", 2, "healthy");
    members[2]["details"]["unreachable"] = json!([2]);
    check(&members, Severity::Degraded, "available", 1, "nodes b and c can't reach each other");
}

#[test]
fn a_database_that_is_fenced_everywhere_gets_only_the_advice_to_restore() {
    let mut members = cluster(3);
    (0..3).for_each(|n| members[n]["details"]["databases"][0]["fenced"] = json!("corrupt: quire restore"));
    let summary = judge(&confirmed(), &members).summary;
    assert_eq!(summary, "node a: app: corrupt: quire restore; writes to app fail");
}

#[test]
fn the_last_usable_replica_must_not_fail() {
    let mut members = cluster(3);
    members[1]["details"]["databases"][0]["fenced"] = json!("corrupt");
    members[2]["details"]["awaited"] = json!(["other"]);
    check(&members, Severity::Degraded, "available", 0, "tolerates no failure");
}

#[test]
fn a_writer_on_a_stalled_disk_limits_writes() {
    let mut members = cluster(3);
    members[1]["details"]["disk_stalled"] = json!("for 9 s");
    check(&members, Severity::Degraded, "available", 0, "node b: the disk is stalled");
    members[0]["details"]["databases"][0]["writer"] = json!({ "node": 2, "pid": 7, "since": 0 });
    check(&members, Severity::Degraded, "limited", 0, "writes may fail");
}

#[test]
fn checksums_are_compared_only_at_the_same_entry() {
    let mut members = cluster(3);
    members[1]["details"]["databases"][0]["checksum"] = json!("other");
    check(&members, Severity::Degraded, "available", 1, "the replicas of app differ at entry 0");
    members[1]["details"]["databases"][0]["index"] = json!(1);
    check(&members, Severity::Ok, "available", 1, "healthy");
}

#[test]
fn an_app_that_is_down_is_a_fault_and_an_unreplicated_database_a_warning() {
    let mut members = cluster(3);
    members[1]["details"]["apps"] =
        json!({ "runs": [{ "app": "shop", "single": true, "is_service": true }] });
    check(&members, Severity::Degraded, "available", 1, "app shop is down");
    let run =
        json!({ "app": "shop", "is_service": true, "since": 1, "unreplicated": { "databases": ["x.db"] } });
    members[1]["details"]["apps"] = json!({ "runs": [run] });
    check(&members, Severity::Warning, "available", 1, "app shop writes databases that aren't replicated");
}

#[test]
fn an_app_that_passes_its_health_check_is_healthy_before_its_start_ends() {
    let mut members = cluster(3);
    let mut run =
        json!({ "app": "shop", "is_service": true, "since": 1, "has_health": true, "phase": "starting" });
    members[1]["details"]["apps"] = json!({ "runs": [run] });
    check(&members, Severity::Warning, "available", 1, "hasn't passed its health check yet");
    run["responds"] = json!(true);
    members[1]["details"]["apps"] = json!({ "runs": [run] });
    check(&members, Severity::Ok, "available", 1, "healthy");
}

/// A rolling restart relies on the exit code of `quire status` to stop before the last machine.
#[test]
fn an_app_without_a_standby_or_that_restarts_after_a_failure_is_degraded() {
    use super::apps;
    use quire_node_apps::{AppState, AppStatus};
    let app = AppStatus { single: true, service: true, state: AppState::Running, ..AppStatus::default() };
    let stopped = AppStatus { stopped: vec!["2".into()], ..app.clone() };
    assert!(apps::is_degraded(&stopped));
    assert!(!apps::is_degraded(&AppStatus { standby: vec!["3".into()], ..stopped }));
    let starting = AppStatus { state: AppState::Starting, ..app };
    assert!(!apps::is_degraded(&starting));
    assert!(apps::is_degraded(&AppStatus { recent_failures: 1, ..starting }));
}

/// A degraded status stops a rolling upgrade, so these faults must not cause one.
#[test]
fn files_only_warn_of_pipes_and_of_what_an_upgrade_fixes() {
    use super::apps::is_degraded;
    use quire_node_apps::{AppState, AppStatus, FilesReport, OnNode, SkippedFile};
    let app = |item| AppStatus {
        single: true,
        state: AppState::Running,
        standby: vec!["2".into(), "3".into()],
        files: vec![OnNode { node: "2".into(), item }],
        ..AppStatus::default()
    };
    let skipping = |is_special| {
        let skipped = vec![SkippedFile { is_special, ..SkippedFile::default() }];
        app(FilesReport { skipped, ..FilesReport::default() })
    };
    assert!(is_degraded(&skipping(false)) && !is_degraded(&skipping(true)));
    let failing = app(FilesReport { problem: Some("why".into()), ..FilesReport::default() });
    assert!(is_degraded(&failing));
}

#[test]
fn a_member_of_an_incompatible_version_is_not_reported_as_down() {
    for (view, refused, level) in
        [(confirmed(), &[2][..], Severity::Degraded), (RaftView::default(), &[1, 2], Severity::Down)]
    {
        let mut members: Vec<Member> = serde_json::from_value(without(cluster(3), refused)).unwrap();
        refused.iter().for_each(|n| members[*n].is_incompatible = true);
        let verdict = assess(&view, members).verdict.unwrap();
        let text = json!(verdict.findings).to_string();
        assert_eq!(verdict.level, level, "{text}");
        assert!(
            text.contains("node c: its version of Quire is incompatible") && text.contains("Stop all nodes"),
            "{text}"
        );
        assert!(!text.contains("is down") && !text.contains("recover"), "{text}");
    }
}

#[test]
fn what_is_unknown_is_not_healthy() {
    for (key, value, text) in [
        ("profile", json!({ "version": "0.8.0" }), "different versions (0.7.0, 0.8.0)"),
        ("details", json!({}), "node c: not ready"),
    ] {
        let mut members = cluster(3);
        members[2][key] = value;
        check(&members, Severity::Warning, "available", 1, text);
    }
    let mut members = cluster(3);
    (members[2]["details"], members[2]["details_error"]) = (Value::Null, json!("timed out"));
    check(&members, Severity::Degraded, "available", 1, "its state is unknown: timed out");
    assert!(!serde_json::from_value::<Member>(json!({ "id": "1" })).unwrap().reachable);
    assert_eq!(serde_json::from_value::<Severity>(json!("new")).unwrap(), Severity::Down);
}

#[test]
fn a_member_with_less_protection_is_named() {
    for (key, flag) in [("auth", "--auth"), ("https", "--http-cert")] {
        let mut members = cluster(2);
        members[0]["profile"][key] = json!(true);
        check(&members, Severity::Warning, "available", 0, "node b: serves HTTP without");
        check(&members, Severity::Warning, "available", 0, flag);
        members[1]["profile"][key] = json!(true);
        check(&members, Severity::Ok, "available", 0, "healthy");
    }
}

#[test]
fn an_archive_error_is_reported_once_for_the_node_that_found_it() {
    let mut members = cluster(3);
    for n in [0, 1] {
        members[n]["details"]["archive"] = json!({ "error": "denied", "failed_on": 2 });
    }
    members[2]["details"]["archive"] = json!({ "error": "away" });
    let messages = Vec::from_iter(judge(&confirmed(), &members).findings.into_iter().map(|it| it.message));
    assert_eq!(messages, ["the archive fails on node b: denied", "the archive fails on node c: away"]);
}

#[test]
fn queued_writers_get_a_hint_while_pipelining_is_off() {
    let mut members = cluster(3);
    let hints = |members: &Value| json!(judge(&confirmed(), members).findings).to_string();
    assert_eq!(hints(&members), "[]");
    members[0]["details"]["databases"][0]["waiting"] = json!(3);
    assert!(hints(&members).contains("quire config set pipeline on"));
    check(&members, Severity::Ok, "available", 1, "healthy");
    members[0]["details"]["pipeline"] = json!(true);
    assert_eq!(hints(&members), "[]");
    // Pipelining doesn't help behind a long transaction.
    members[0]["details"]["pipeline"] = json!(false);
    members[0]["details"]["databases"][0]["writer"] = json!({ "node": 2, "pid": 7, "since": 0 });
    assert!(hints(&members).contains("process 7 on node b") && !hints(&members).contains("pipelin"));
}

#[test]
fn lags_and_roles_are_derived() {
    let mut members = without(cluster(4), &[3]);
    members[1]["details"]["applied_index"] = json!(4);
    (1..4).for_each(|n| members[n]["voter"] = json!(false));
    (members[2]["profile"]["wants_vote"], members[3]["profile"]) = (json!(false), Value::Null);
    let found = Vec::from_iter(list(&confirmed(), &members).nodes.iter().map(|it| (it.role(), it.lag)));
    assert_eq!(
        found,
        [("leader", Some(0)), ("joining", Some(5)), ("read replica", Some(0)), ("learner", None)]
    );
    assert_eq!(list(&confirmed(), &without(members, &[1])).nodes[1].role(), "learner");
}

/// A replacement can't finish without a quorum.
#[test]
fn nodes_are_replaced_only_with_a_quorum() {
    let advises_replacing = |view: &RaftView, down: &[usize]| {
        let findings = judge(view, &without(cluster(3), down)).findings;
        findings.iter().flat_map(|finding| &finding.advice).any(|advice| advice.contains("replace"))
    };
    assert!(advises_replacing(&confirmed(), &[2]));
    assert!(!advises_replacing(&RaftView::default(), &[1, 2]));
}

#[test]
fn a_long_error_leaves_room_for_the_state_of_writes() {
    let mut members = cluster(3);
    let error = format!("{}: no space left", "é".repeat(500));
    members[1]["details"]["disk_full"] = json!(error);
    let verdict = judge(&confirmed(), &members);
    let (finding, _) = verdict.summary.split_once("no space left; writes work").unwrap();
    assert!(finding.starts_with("node b: the disk is full") && finding.chars().count() < 160, "{finding}");
    assert!(verdict.findings[0].message.ends_with(&error));
}

#[test]
fn a_fault_keeps_its_id_while_its_message_changes() {
    let findings = |seconds: u64| {
        let mut members = cluster(3);
        members[0]["details"]["lag_ms"] = json!({ "2": seconds * 1000, "3": seconds * 1000 });
        let db = |name| json!({ "name": name, "lagging": format!("for {seconds} s") });
        members[1]["details"]["databases"] = json!([db("one"), db("two")]);
        let run = |app| json!({ "app": app, "is_service": true, "since": 1, "hook_error": "x", "health_error": seconds.to_string() });
        members[2]["details"]["apps"] = json!({ "runs": [run("shop"), run("blog")] });
        judge(&confirmed(), &members).findings
    };
    let ids =
        |seconds| std::collections::BTreeSet::from_iter(findings(seconds).iter().map(super::Finding::id));
    assert_eq!((ids(6).len(), findings(6).len()), (8, 8), "{:#?}", findings(6));
    assert_eq!(ids(6), ids(60));
    assert_ne!(findings(6)[0].message, findings(60)[0].message);
}

#[test]
fn faults_and_findings_of_other_versions_are_read() {
    let mut members = cluster(3);
    members[1]["details"]["other_faults"] = json!([{ "cause": "of-a-later-version", "why": "it is new" }]);
    check(&members, Severity::Warning, "available", 1, "node b: it is new");
    let released =
        json!({ "level": "degraded", "kind": "archive", "node": null, "message": "", "advice": null });
    let finding: super::Finding = serde_json::from_value(released.clone()).unwrap();
    assert!(finding.is_archive());
    released.as_object().unwrap().iter().for_each(|(key, value)| assert_eq!(&json!(finding)[key], value));
}

#[test]
fn an_open_api_beside_an_app_is_named_but_keeps_the_level() {
    let with_app = RaftView { records: [("shop".into(), Default::default())].into(), ..confirmed() };
    let warning = |view: &RaftView, members: &Value| {
        let verdict = judge(view, members);
        assert_eq!(verdict.level, Severity::Ok, "{verdict:#?}");
        let found = verdict.findings.into_iter().find(|it| it.cause == super::FaultCause::OpenApi)?;
        Some(format!("{}. {}", found.message, found.advice?))
    };
    let mut members = cluster(3);
    assert_eq!(warning(&confirmed(), &members), None);
    let text = warning(&with_app, &members).unwrap();
    assert!(text.contains("node a, b, c is open") && text.contains("config set local-auth on"), "{text}");
    (0..2).for_each(|n| members[n]["profile"]["local_auth"] = json!(true));
    let text = warning(&with_app, &members).unwrap();
    assert!(text.contains("node c is open"), "{text}");
    members[2]["profile"]["local_auth"] = json!(true);
    assert_eq!(warning(&with_app, &members), None);
}

#[test]
fn the_faults_of_a_command_count_by_their_level_and_only_warn_for_a_one_off() {
    let with = |is_service: bool, cause: &str, level: &str| {
        let faults = [json!({ "cause": cause, "level": level, "problem": "why" })];
        let run = json!({ "app": "shop", "since": 1, "is_service": is_service, "faults": faults });
        let mut members = cluster(3);
        members[1]["details"]["apps"] = json!({ "runs": [run] });
        members
    };
    let refused = "app shop has a fault on node b: why; writes of app shop may fail";
    check(&with(true, "writes-refused", "degraded"), Severity::Degraded, "limited", 1, refused);
    check(&with(false, "writes-refused", "degraded"), Severity::Warning, "limited", 1, refused);
    check(&with(true, "files-slow", "warning"), Severity::Warning, "available", 1, "why; writes work");
    check(&with(true, "of-a-later-version", "new"), Severity::Degraded, "available", 1, "why; writes work");
}

/// The verdict if the second node's standby reports these keys, beside an active command and a ready standby.
fn with_standby(keys: Value) -> super::HealthVerdict {
    let mut members = cluster(3);
    for (n, own) in [json!({ "since": 1 }), keys, json!({})].iter().enumerate() {
        let mut run = json!({ "app": "shop", "single": true, "is_service": true, "files": {} });
        own.as_object().unwrap().iter().for_each(|(key, value)| run[key] = value.clone());
        members[n]["details"]["apps"] = json!({ "runs": [run] });
    }
    judge(&confirmed(), &members)
}

fn with_app_fault(cause: &str, level: &str) -> super::HealthVerdict {
    with_standby(json!({ "faults": [{ "cause": cause, "level": level, "problem": "why" }] }))
}

fn with_node_fault(cause: &str) -> super::HealthVerdict {
    let mut members = cluster(3);
    members[1]["details"]["other_faults"] = json!([{ "cause": cause, "why": "why" }]);
    judge(&confirmed(), &members)
}

#[track_caller]
fn assert_hint(verdict: super::HealthVerdict, cause: &str) {
    assert_eq!(verdict.summary, "all 3 nodes are healthy; writes work; tolerates 1 failure", "{cause}");
    assert_eq!(verdict.level, Severity::Ok, "{cause}");
    assert!(verdict.findings.iter().any(|finding| json!(finding.cause) == cause), "{cause}: {verdict:#?}");
}

/// A script that waits for a healthy status after a reboot reads the first line, so no hint may replace it.
#[test]
fn advice_follows_below_a_healthy_first_line() {
    for cause in [
        "notify-failing",
        "disk-unmeasured",
        "certificate-unreadable",
        "reload-failed",
        "long-read",
        "archive-key-unused",
        "refused-flag",
    ] {
        assert_hint(with_node_fault(cause), cause);
    }
    for cause in ["health-unproven", "call-refused", "stray-files", "start-outdated"] {
        assert_hint(with_app_fault(cause, "ok"), cause);
    }
    assert_hint(with_standby(json!({ "files": { "skipped": [{ "is_special": true }] } })), "file-skipped");
}

#[test]
fn what_can_lose_data_or_fail_requests_takes_the_first_line() {
    let of_apps = "app-not-listening writes-refused link-broken directory-out-of-sync proxy-unreachable proxy-at-limit \
                   files-slow stray-files import-failed paths-differ start-impossible";
    for cause in of_apps.split(' ') {
        assert_eq!(with_app_fault(cause, "degraded").level, Severity::Degraded, "{cause}");
    }
    for files in
        [json!({ "skipped": [{}] }), json!({ "lost_import": ["a", "b"] }), json!({ "problem": "why" })]
    {
        assert_eq!(with_standby(json!({ "files": files })).level, Severity::Degraded, "{files}");
    }
    for cause in ["raft-stopped", "archive-damaged", "archive-unlisted"] {
        assert_eq!(with_node_fault(cause).level, Severity::Degraded, "{cause}");
    }
    for cause in ["log-cannot-grow", "history-unreadable", "stopping", "restoring"] {
        assert_eq!(with_node_fault(cause).level, Severity::Warning, "{cause}");
    }
}
