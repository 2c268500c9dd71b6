//! What users of the HTTP API must not learn, and what the log records of them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::admin::quire;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::http::get;

/// A user with only `status` read the cluster key in `/debug/vars`.
#[test]
fn invitations_and_passwords_in_flags_are_not_shown() {
    let mut test = TestCluster::start(1, &[]);
    let key = test.dir.path().join("cluster.key");
    let invited = quire(&[
        "invite",
        "--token",
        "--cluster-key",
        key.to_str().unwrap(),
        "--http-addr",
        &test.node(1).http,
    ]);
    let invitation = String::from_utf8(invited.stdout).unwrap().trim().to_owned();
    assert!(invitation.starts_with("quire-"), "{}", String::from_utf8_lossy(&invited.stderr));
    let archive = format!("file://{}/archive?sig=hunter2", test.dir.path().display());
    let id = test.cluster.add().unwrap();
    test.node_mut(id).set_flags(&[
        "--join",
        &invitation,
        &format!("--join={invitation}"),
        "--archive",
        &archive,
    ]);
    test.start_node(id);
    test.wait_voters(&[1, id]);
    test.wait("the archive to be set", || test.node(1).store()["settings"]["archive"].is_string());

    for node in &test.cluster.nodes {
        let paths = ["/debug/vars", "/status", "/config", "/metrics", "/nodes?details", "/readyz"];
        for text in paths.map(|path| get(&node.http, path).body).into_iter().chain([node.log()]) {
            assert!(!text.contains(&invitation[6..40]) && !text.contains("hunter2"), "{text}");
        }
    }
    let cmdline = get(&test.node(id).http, "/debug/vars").json()["cmdline"].to_string();
    assert!(cmdline.contains(r#""--join","REDACTED","--join=REDACTED","--archive","file://"#), "{cmdline}");
}
