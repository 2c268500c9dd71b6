//! A node refuses an extension or a runner from before the previous release, and that changes nothing.

use crate::socket::{Raw, hello};
use quire_node_apps::{NodeSummary, RunReport};
use quire_tests::cluster::TestCluster;
use quire_vfs::gate::proto::{ClaimState, ProductVersion, Request, Response};
use std::path::Path;

#[test]
fn an_old_extension_creates_no_database() {
    let test = TestCluster::start(1, &[]);
    let path = test.node(1).database("app");
    let directory = path.parent().unwrap();
    let greet = |bytes: &[u8]| {
        let mut raw = Raw::connect(directory);
        raw.send(bytes);
        raw.receive().unwrap()
    };
    let unstated = Request::Hello(hello(directory, "app")).encode();
    let stating = |version| [unstated.clone(), Request::Version(version).encode()].concat();
    let mut without_flag = unstated.clone();
    without_flag[5] &= !64;
    for greeting in [without_flag, stating(ProductVersion(0, 6, 0))] {
        let Response::Refused(refusal) = greet(&greeting) else { panic!("{greeting:?} was accepted") };
        assert!(refusal.message.starts_with("the app's extension is too old"), "{refusal}");
        assert!(refusal.message.contains("quire extension --install"), "{refusal}");
    }
    assert!(!path.exists());

    // The previous release can't read a Welcome with a version.
    let current = ProductVersion::CURRENT;
    for (greeting, version) in [(unstated.clone(), None), (stating(current), Some(current))] {
        let Response::Welcome(welcome) = greet(&greeting) else { panic!("{greeting:?} was refused") };
        assert_eq!(welcome.version, version);
    }
}

/// Sends a report on a new connection.
fn report(directory: &Path, report: &RunReport) -> (Raw, NodeSummary) {
    let (mut raw, mut summary) = (Raw::connect(directory), NodeSummary::default());
    for json in [String::new(), serde_json::to_string(report).unwrap()] {
        raw.send(&Request::Report(json).encode());
        let Some(Response::Summary(json)) = raw.receive() else { panic!("no summary") };
        summary = serde_json::from_str(&json).unwrap();
    }
    (raw, summary)
}

#[test]
fn an_old_runner_gets_no_claim_and_no_record() {
    let test = TestCluster::start(1, &[]);
    let directory = &test.node(1).dir.join("db");
    let run = |app: &str, version: Option<&str>| {
        // After a restart of the node, the request for the claim may precede the first report.
        let mut claim = Raw::connect(directory);
        claim.send(&Request::Claim { app: app.into(), address: String::new() }.encode());
        let (app, version) = (app.into(), version.map(String::from));
        let run = RunReport { app, version, single: true, is_service: true, ..RunReport::default() };
        let (reports, summary) = report(directory, &run);
        let state = loop {
            match claim.receive() {
                Some(Response::Claim(ClaimState::StandsBy { .. })) => {}
                Some(Response::Claim(state)) => break state,
                other => panic!("{other:?} in response to Claim"),
            }
        };
        (reports, summary.conflict, state)
    };
    let refused = [("a", None), ("b", Some("0.6.0"))].map(|(app, version)| run(app, version));
    for (_, conflict, state) in &refused {
        let why = conflict.clone().unwrap();
        assert!(why.contains("`quire run` is too old") && why.contains("restart it"), "{why}");
        assert_eq!(*state, ClaimState::Lost(why));
    }
    let (_reports, conflict, state) = run("c", Some("0.7.0"));
    assert!(conflict.is_none() && matches!(state, ClaimState::Holds(_)), "{conflict:?}, {state:?}");
    let question = RunReport { app: "c".into(), asks_for_startup: true, ..RunReport::default() };
    assert!(report(directory, &question).1.startup.is_some(), "0.7.0 asks without a version");

    let nodes = quire_tests::http::get(&test.node(1).http, "/nodes?ver=2&details").json();
    let apps = Vec::from_iter(nodes["apps"].as_array().unwrap().iter().map(|app| &app["name"]));
    assert_eq!(apps, ["c"]);
}
