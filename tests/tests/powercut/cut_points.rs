//! Power cuts at exact points: right after a directory change, before the file's data is synced.

use quire_tests::cluster::TestCluster;
use quire_tests::http::{get, ok};
use quire_tests::powercut::loss::DataLoss;
use quire_tests::powercut::recorder::{Machine, build};
use std::time::Duration;

/// Regression: the side file's name was durable before its content, and the node never started again.
#[test]
fn a_node_starts_after_a_cut_at_each_step_of_create_and_drop() {
    let mut test = TestCluster::prepare(1, &["--log-segment-mib 1"]);
    let dir = test.dir.path().canonicalize().unwrap();
    let mut machine = Machine::new(&build(&dir).unwrap(), &dir.join("node1")).unwrap();
    machine.switch_on(Duration::ZERO).unwrap();
    let node = test.node_mut(1);
    node.env = machine.environment();
    let http = node.http.clone();
    test.cluster.start().unwrap();
    ok(&http, "/db/create?db=kept", "");
    ok(&http, "/db/create?db=gone", "");
    ok(&http, "/db/drop?db=gone", "");
    machine.cut().unwrap();
    test.kill(1);
    let recording = machine.recording().unwrap();
    for names in ["db/kept.db", "db/gone.db"] {
        let steps = (0..).map_while(|step| recording.up_to(step, names));
        let count = steps
            .inspect(|cut| {
                cut.image(&mut DataLoss::empty_files()).unwrap().restore(&machine.dir).unwrap();
                machine.switch_on(Duration::ZERO).unwrap();
                test.start_node(1);
                test.leader();
                let faults = get(&http, "/readyz");
                assert_eq!(faults.status, 200, "{faults:?}\n{}", test.cluster.logs(20));
                machine.cut().unwrap();
                test.kill(1);
            })
            .count();
        assert!(count >= 3, "{count} steps of {names}");
    }
}
