use super::log::{EventKind, EventLog, MAX_EVENTS, NewEvent};
use super::notify::{DueMessage, is_sender, payload};
use super::observe::{self, Observer};
use super::tracker::FaultTracker;
use crate::health::responses::MemberList;
use crate::health::{RaftView, Severity, assess};
use proptest::prelude::*;
use quire_node_apps::record::AppRecords;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// The nodes a, b and c with the app `shop`, as a sees them while it leads. Time is virtual.
struct Cluster {
    members: Value,
    has_quorum: bool,
    records: AppRecords,
    log: EventLog,
    faults: FaultTracker,
    began: Instant,
    millis: u64,
    sent: Vec<&'static str>,
}

impl Cluster {
    /// A healthy cluster whose app runs on c.
    fn new() -> Cluster {
        let member = |n: u8| {
            let run = json!({ "app": "shop", "single": true, "is_service": true, "version": "1" });
            json!({
                "id": n.to_string(), "label": char::from(b'a' + n - 1), "voter": true, "leader": n == 1, "reachable": true,
                "profile": { "version": "1", "notifies": true },
                "details": { "ready": true, "has_leader": true, "apps": { "version": "1", "runs": [run] } },
            })
        };
        let (records, log, faults, sent) = Default::default();
        let members = (1..=3).map(member).collect();
        let mut cluster = Cluster {
            members,
            has_quorum: true,
            records,
            log,
            faults,
            began: Instant::now(),
            millis: 1 << 40,
            sent,
        };
        (1..=3).for_each(|id| cluster.log.record(id, 1, observe::node_start(id, "x", 1)));
        cluster.start_app(2);
        cluster.run(60);
        cluster
    }

    fn app(&mut self, node: usize) -> &mut Value {
        &mut self.members[node]["details"]["apps"]["runs"][0]
    }

    fn start_app(&mut self, node: usize) {
        (0..3).for_each(|other| self.app(other)["since"] = Value::Null);
        self.app(node)["since"] = json!(self.millis);
    }

    fn fail_app(&mut self, node: usize) {
        let exit = json!({ "time": self.millis, "failed": true, "reason": "exit status: 1" });
        let mut exits = self.app(node)["exits"].as_array().cloned().unwrap_or_default();
        exits.insert(0, exit);
        exits.truncate(5);
        self.app(node)["exits"] = json!(exits);
    }

    fn set_move(&mut self, [from, to]: [usize; 2], stage: &str, error: Option<&str>) {
        let end = |node| json!({ "node": node + 1, "failures": 0 });
        let last = json!({ "id": 7, "from": end(from), "to": end(to), "timeout_ms": 1, "stage": stage, "error": error });
        self.records.insert("shop".into(), serde_json::from_value(json!({ "last_move": last })).unwrap());
    }

    fn list(&self) -> MemberList {
        let mut members = self.members.clone();
        for member in members.as_array_mut().unwrap() {
            match member["reachable"] == true {
                true => member["details"]["apps"]["time"] = json!(self.millis),
                false => member["details"] = Value::Null,
            }
        }
        assess(
            &RaftView { is_confirmed: self.has_quorum, ..RaftView::default() },
            serde_json::from_value(members).unwrap(),
        )
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds / 2 {
            self.millis += 2000;
            let (list, now) = (self.list(), self.millis);
            self.faults.update(self.began + Duration::from_millis(now - (1 << 40)), now, &list);
            let (settings, records) = (Default::default(), self.records.clone());
            let (node, term, faults) = ("1".into(), Some(1), &self.faults);
            let observer =
                Observer { node, term, list: &list, faults, settings, records, epochs: &[], known_epochs: 0 };
            observer.record(&mut self.log, |log, event| log.record(1, now, event));
            if let Some(due) = DueMessage::due(&self.log, &list, &self.faults, now) {
                self.log.record(1, now, due.delivered());
                self.sent.push(due.headline);
            }
        }
    }

    /// The events after the first minute.
    fn story(&self) -> Vec<String> {
        self.log.list((1 << 40) + 60_000).into_iter().map(|event| event.message).collect()
    }
}

#[test]
fn a_lost_machine_is_one_message_and_its_return_another() {
    let mut cluster = Cluster::new();
    cluster.members[2]["reachable"] = json!(false);
    cluster.run(6);
    cluster.start_app(1);
    cluster.run(2);
    assert_eq!(cluster.sent, ["an app has failed over"]);
    cluster.run(7200);
    // A new leader has the events, but hasn't seen the faults begin.
    cluster.faults = FaultTracker::default();
    cluster.run(60);
    cluster.members[2]["reachable"] = json!(true);
    cluster.run(60);
    assert_eq!(cluster.sent, ["an app has failed over", "the cluster has recovered"]);
    let failover = "app shop has failed over from node c to node b: node c doesn't respond";
    assert_eq!(cluster.story(), ["node c is down", failover, "node c is back"]);
}

#[test]
fn a_job_that_keeps_failing_is_reported_once_an_hour() {
    let mut cluster = Cluster::new();
    let fail = |cluster: &mut Cluster, name: &str| {
        let (now, apps) = (cluster.millis, &mut cluster.members[2]["details"]["apps"]);
        let last =
            json!({ "node": "3", "started": now, "ended": now, "failed": true, "result": "exit status: 1" });
        apps["jobs"][name] = json!({ "version": [now, 3], "job": { "name": name, "last": last } });
        cluster.run(60);
    };
    (0..59).for_each(|_| fail(&mut cluster, "mail"));
    assert_eq!(cluster.sent, ["a job has failed"]);
    assert_eq!(cluster.story(), ["job mail has failed on node c: exit status: 1"]);
    assert_eq!(cluster.list().verdict.unwrap().level, Severity::Ok);
    fail(&mut cluster, "report");
    assert_eq!(cluster.sent.len(), 2);
    fail(&mut cluster, "mail");
    cluster.run(7200);
    assert_eq!((cluster.sent.len(), cluster.story().len()), (3, 3));
}

#[test]
fn failovers_are_sent_and_damped_whatever_the_senders_clock_says() {
    const HOURS: i64 = 7_200_000;
    for offset in [HOURS, -HOURS] {
        let mut cluster = Cluster::new();
        let due = |cluster: &Cluster| {
            let now = cluster.millis.saturating_add_signed(offset);
            DueMessage::due(&cluster.log, &cluster.list(), &cluster.faults, now)
        };
        let failover = || NewEvent::new(EventKind::AppFailover, "app/blog", "");
        cluster.log.record(2, cluster.millis - HOURS as u64, failover());
        assert!(due(&cluster).is_none(), "an old failover is no news");
        cluster.log.record(2, cluster.millis, failover());
        cluster.log.record(3, cluster.millis, due(&cluster).unwrap().delivered());
        cluster.log.record(2, cluster.millis, failover());
        assert!(due(&cluster).is_none());
        cluster.millis += 20_000;
        assert_eq!(due(&cluster).unwrap().headline, "an app has failed over");
    }
}

/// The isolated node's message is delivered last, and knows nothing of the failover.
#[test]
fn a_late_message_from_an_isolated_node_repeats_no_failover() {
    let (mut majority, mut isolated) = (Cluster::new(), Cluster::new());
    majority.members[2]["reachable"] = json!(false);
    majority.start_app(1);
    majority.run(60);
    isolated.has_quorum = false;
    isolated.run(60);
    let late = DueMessage::due(&EventLog::default(), &isolated.list(), &isolated.faults, isolated.millis);
    majority.log.record(3, majority.millis, late.unwrap().delivered());
    majority.run(600);
    assert_eq!(majority.sent, ["an app has failed over", "the cluster is degraded"]);
}

#[test]
fn a_killed_machine_that_returns_at_once_is_a_failover() {
    let mut cluster = Cluster::new();
    cluster.members[2]["details"]["apps"]["started"] = json!(cluster.millis);
    cluster.start_app(1);
    cluster.run(2);
    assert_eq!(
        cluster.story(),
        ["app shop has failed over from node c to node b: node c has restarted after a crash"]
    );
    assert_eq!(cluster.sent, ["an app has failed over"]);
}

#[test]
fn a_revert_is_no_failover() {
    let mut cluster = Cluster::new();
    let exit = json!({ "time": cluster.millis, "failed": false, "cause": "revert", "reason": "a revert was requested" });
    cluster.app(2)["exits"] = json!([exit]);
    cluster.start_app(1);
    cluster.run(60);
    assert_eq!(cluster.story(), ["app shop has moved from node c to node b: a revert was requested"]);
    assert!(cluster.sent.is_empty(), "{:?}", cluster.sent);
}

#[test]
fn a_removal_explains_why_an_app_has_left() {
    let mut cluster = Cluster::new();
    cluster.start_app(1);
    cluster.members.as_array_mut().unwrap().pop();
    cluster.run(2);
    assert_eq!(
        cluster.story().last().unwrap(),
        "app shop has moved from node 3 to node b: its node was removed"
    );
}

#[test]
fn a_rolling_restart_sends_nothing() {
    let mut cluster = Cluster::new();
    for (node, next) in [(2, 1), (1, 2), (2, 1)] {
        let id = node as u64 + 1;
        cluster.log.record(id, cluster.millis, observe::node_stop(id, "x"));
        cluster.members[node]["reachable"] = json!(false);
        cluster.run(4);
        cluster.start_app(next);
        cluster.run(4);
        cluster.log.record(id, cluster.millis, observe::node_start(id, "x", cluster.millis));
        cluster.members[node]["reachable"] = json!(true);
        cluster.run(2);
    }
    cluster.run(600);
    assert_eq!(cluster.sent, [""; 0], "{:#?}", cluster.story());
    assert!(cluster.story().contains(&"app shop has moved from node c to node b: node c was stopped".into()));
}

#[test]
fn faults_begin_and_end_once_and_a_further_one_is_reported() {
    let mut cluster = Cluster::new();
    cluster.members[1]["details"]["disk_full"] = json!("x");
    cluster.run(600);
    cluster.members[2]["details"]["disk_stalled"] = json!("y");
    cluster.run(600);
    // The fault of a node that is down hasn't ended.
    cluster.members[1]["reachable"] = json!(false);
    cluster.run(16);
    (cluster.members[1]["reachable"], cluster.members[2]["details"]["disk_stalled"]) =
        (json!(true), Value::Null);
    cluster.run(600);
    cluster.members[1]["details"]["disk_full"] = Value::Null;
    cluster.run(600);
    let (full, stalled) = ("node b: the disk is full: x", "node c: the disk is stalled: y");
    let mut story = cluster.story();
    story.retain(|line| line.contains("disk"));
    assert_eq!(story, [full, stalled, &format!("resolved: {stalled}"), &format!("resolved: {full}")]);
    assert_eq!(
        cluster.sent,
        ["the cluster is degraded", "the cluster is degraded", "the cluster has recovered"]
    );
}

#[test]
fn a_node_without_a_quorum_records_and_sends() {
    let mut cluster = Cluster::new();
    cluster.has_quorum = false;
    (1..3).for_each(|node| cluster.members[node]["reachable"] = json!(false));
    cluster.members[0]["leader"] = json!(false);
    cluster.run(24);
    assert!(is_sender("1", &cluster.list()));
    assert_eq!(cluster.sent, ["the cluster is down, as seen from this node"]);
    assert_eq!(cluster.story(), ["on node a, no quorum: this node reaches 1 of 3 voters"]);
}

#[test]
fn one_member_sends() {
    let mut cluster = Cluster::new();
    let senders = |cluster: &Cluster| ["1", "2", "3"].map(|id| is_sender(id, &cluster.list()));
    assert_eq!(senders(&cluster), [true, false, false]);
    cluster.members[0]["profile"]["notifies"] = json!(false);
    assert_eq!(senders(&cluster), [false, true, false]);
    cluster.members[1]["details"]["has_leader"] = json!(false);
    assert_eq!(senders(&cluster), [false, false, true]);
}

#[test]
fn a_crash_loop_is_a_few_events_and_one_message() {
    let mut cluster = Cluster::new();
    for _ in 0..300 {
        cluster.fail_app(2);
        cluster.start_app(2);
        cluster.run(2);
    }
    let story = cluster.story();
    assert!(story.len() <= 6 && story.contains(&"app shop is crash-looping".into()), "{story:#?}");
    assert_eq!(story[0], "app shop has failed on node c: exit status: 1");
    assert_eq!(cluster.sent, ["the cluster is degraded"]);
}

/// With standbys, the loop can exceed its limit before the leader has seen any failure.
#[test]
fn a_quick_crash_loop_shows_its_cause() {
    let mut cluster = Cluster::new();
    for _ in 0..100 {
        [2, 0, 1, 2].into_iter().for_each(|node| cluster.fail_app(node));
        cluster.run(2);
    }
    let causes = cluster.story().iter().filter(|line| line.ends_with("exit status: 1")).count();
    assert_eq!(causes, 3, "{:#?}", cluster.story());
}

/// The start that ends the loop isn't a failover.
#[test]
fn only_a_lost_machine_is_a_failover_during_a_crash_loop() {
    let looping = || {
        let mut cluster = Cluster::new();
        for (failed, next) in [(2, 0), (0, 1), (1, 2)].repeat(5).into_iter().chain([(2, 1)]) {
            cluster.fail_app(failed);
            cluster.start_app(next);
            cluster.run(4);
        }
        cluster
    };
    let failovers =
        |cluster: &Cluster| cluster.story().iter().filter(|it| it.contains("failed over")).count();
    let mut cluster = looping();
    let before = failovers(&cluster);
    cluster.run(600);
    assert_eq!((failovers(&cluster), cluster.sent.last()), (before, Some(&"the cluster has recovered")));
    assert!(cluster.story().contains(&"app shop has started on node b".into()), "{:#?}", cluster.story());

    let mut cluster = looping();
    cluster.members[1]["reachable"] = json!(false);
    cluster.start_app(2);
    cluster.run(2);
    let failover = "app shop has failed over from node b to node c: node b doesn't respond";
    assert_eq!(cluster.story().last().unwrap(), failover);
}

/// After a move to the node that already has the app, the next failover doesn't count as requested.
#[test]
fn a_move_explains_only_its_own_route() {
    let mut cluster = Cluster::new();
    cluster.set_move([2, 2], "done", None);
    cluster.run(60);
    cluster.fail_app(2);
    cluster.start_app(1);
    cluster.run(2);
    assert_eq!(cluster.sent, ["an app has failed over"]);

    let mut cluster = Cluster::new();
    cluster.set_move([2, 1], "out", None);
    cluster.start_app(1);
    cluster.run(4);
    cluster.fail_app(1);
    cluster.set_move([2, 1], "done", Some("exit status: 1"));
    cluster.start_app(2);
    cluster.run(2);
    let story = cluster.story();
    assert_eq!(story[0], "app shop has moved from node c to node b: a move was requested");
    assert_eq!(
        story.last().unwrap(),
        "app shop has moved from node b to node c: the requested move has failed"
    );
}

/// This holds even if a failover is still waiting to be reported.
#[test]
fn a_recovery_has_its_own_headline() {
    let mut cluster = Cluster::new();
    cluster.members[1]["reachable"] = json!(false);
    cluster.run(60);
    cluster.members[1]["reachable"] = json!(true);
    cluster.run(18);
    cluster.fail_app(2);
    cluster.start_app(1);
    cluster.run(2);
    assert_eq!(cluster.sent, ["the cluster is degraded", "the cluster has recovered"]);
}

#[test]
fn a_flapping_fault_is_damped() {
    let mut cluster = Cluster::new();
    for minute in 0..60 {
        cluster.members[1]["reachable"] = json!(minute % 2 == 1);
        cluster.run(60);
    }
    assert!((3..=6).contains(&cluster.sent.len()), "{:?}", cluster.sent);
    cluster.run(3600);
    assert_eq!(cluster.sent.last(), Some(&"the cluster has recovered"));
}

/// An app's outage is sent promptly even while another fault is flapping.
#[test]
fn a_new_fault_is_not_damped() {
    for has_quorum in [true, false] {
        let mut cluster = Cluster::new();
        for _ in 0..4 {
            cluster.members[1]["reachable"] = json!(false);
            cluster.run(30);
            cluster.members[1]["reachable"] = json!(true);
            cluster.run(200);
        }
        (cluster.members[1]["reachable"], cluster.has_quorum) = (json!(false), has_quorum);
        cluster.run(30);
        assert_eq!(std::mem::take(&mut cluster.sent).len(), 9);
        (cluster.app(2)["since"], cluster.has_quorum) = (Value::Null, true);
        cluster.run(24);
        assert_eq!(cluster.sent, ["the cluster is degraded"]);
        cluster.run(7200);
        assert_eq!(cluster.sent.len(), 1);
    }
}

#[test]
fn what_recurs_displaces_only_itself() {
    let mut log = EventLog::default();
    let mut record =
        |kind, subject: &str| log.record(1, 1, NewEvent::new(kind, subject, "").saying(subject.into()));
    record(EventKind::Election, "leader");
    record(EventKind::AppFailure, "exit/blog");
    for n in 0..MAX_EVENTS {
        record(EventKind::AppFailure, "exit/shop");
        record(EventKind::Fault, &format!("fault/{n}"));
    }
    let kept = log.list(0);
    assert_eq!((kept.len(), &*kept[0].message, &*kept[1].message), (MAX_EVENTS, "leader", "exit/blog"));
}

proptest! {
    /// Nodes with wrong clocks record events, and pass parts of them on, in any order.
    #[test]
    fn all_nodes_get_the_same_events(steps in prop::collection::vec((0..3_usize, 0..3_usize, 0..50_u64), 0..60)) {
        let mut logs: [EventLog; 3] = Default::default();
        let pass = |logs: &mut [EventLog; 3], from: usize, to: usize, limit: usize| {
            let events = logs[from].after(logs[to].seen()).take(limit).cloned().collect();
            logs[to].merge(events);
        };
        let mut recorded = 0;
        for (from, to, number) in steps {
            if from == to {
                recorded += 1;
                logs[from].record(from as u64, number, NewEvent::new(EventKind::Setting, "key", recorded.to_string()));
                prop_assert_eq!(&logs[from].latest("key").unwrap().state, &recorded.to_string());
            } else {
                pass(&mut logs, from, to, number as usize % 4);
            }
        }
        [(0, 1), (1, 2), (2, 0), (2, 1)].into_iter().for_each(|(from, to)| pass(&mut logs, from, to, usize::MAX));
        prop_assert!(logs.iter().all(|log| log.events() == logs[0].events() && log.events().len() == recorded));
    }
}

#[test]
fn users_text_stays_text_and_fits_each_service() {
    let lines = ["```<!channel> <https://a.example|b> @here".to_owned(), "é".repeat(5000)];
    let body = payload("a", Severity::Degraded, "the cluster is degraded", &lines);
    let text = body["text"].as_str().unwrap();
    let quoted =
        text.strip_prefix("Quire: the cluster is degraded\n```\n").unwrap().strip_suffix("\n```").unwrap();
    assert!(quoted.contains("@here") && !quoted.contains(['`', '<', '>']), "{quoted}");
    assert!(text.len() < 2000 && body["content"] == text);
    assert_eq!(body["allowed_mentions"], json!({ "parse": [] }));
    assert!(body["message"].as_str().unwrap().contains(&lines[0]));
}
