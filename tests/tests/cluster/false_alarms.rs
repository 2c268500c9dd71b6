//! States that work cause no misleading warning, no failing status and no restart of the app.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::cluster::{TestCluster, unique_loopback_address};
use quire_tests::programs;
use quire_tests::standby::Standby;

fn start(test: &TestCluster, id: u64, flags: &[&str], app: &[&str]) -> Standby {
    Standby::with_flags(&programs().quire, test.node(id), flags, app)
}

#[test]
fn only_an_app_that_gets_no_client_address_is_warned_of_loopback() {
    for (mode, is_warned) in [("none", true), ("headers", false)] {
        let (test, ip) = (TestCluster::start(1, &[]), unique_loopback_address());
        let flags = format!(
            "--single={mode} --app {mode} --listen {ip}:9000 --app-addr {ip}:8000 --client-address {mode}"
        );
        let mut command = start(&test, 1, &Vec::from_iter(flags.split(' ')), &["true"]);
        assert!(command.child.wait().unwrap().success(), "{}", command.stderr_text());
        assert_eq!(command.stderr_text().contains("sees every client as loopback"), is_warned, "{mode}");
    }
}
