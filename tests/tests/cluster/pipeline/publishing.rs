//! The node publishes a pipelined transaction after its commit point, so that step must not fail.

use super::{APPEND, NAME, Rig, assert_cannot_begin, connect, error_code, last_error, run};
use rusqlite::ErrorCode;

/// The node must not keep the lease while the old transaction prevents it from publishing a commit.
#[test]
fn a_transaction_from_before_a_restart_blocks_only_its_own_node() {
    let mut rig = Rig::start_on_follower();
    let old = connect(&rig.uri("&pipeline=off"));
    run(&old, "BEGIN IMMEDIATE").unwrap();
    rig.test.kill(rig.node);
    rig.test.start_node(rig.node);
    let (remote, local) = (rig.test.open(rig.leader, NAME), connect(&rig.uri("")));
    remote.busy_timeout(quire_tests::scaled_timeout()).unwrap();
    local.busy_timeout(std::time::Duration::from_millis(200)).unwrap();
    rig.test.wait("a turn to be refused for the gate lock", || {
        assert_eq!(error_code(run(&local, APPEND)), ErrorCode::DatabaseBusy);
        last_error(&local).contains("gate file")
    });
    run(&remote, APPEND).unwrap();
    assert_cannot_begin(&local);
    run(&remote, APPEND).unwrap();
    drop(old);
    run(&local, APPEND).unwrap();
    rig.assert_keys(&[1, 2, 3]);
}
