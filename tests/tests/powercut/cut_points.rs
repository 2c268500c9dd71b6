//! Power cuts at exact points: right after a directory change, before the file's data is synced.

use quire_tests::cluster::TestCluster;
use quire_tests::http::{get, ok};
use quire_tests::powercut::disk::Recording;
use quire_tests::powercut::loss::DataLoss;
use quire_tests::powercut::recorder::{Machine, build};
use std::time::Duration;

/// Starts a single node on a recorded machine, and returns its HTTP address too.
fn start() -> (TestCluster, Machine, String) {
    let mut test = TestCluster::prepare(1, &["--log-segment-mib 1"]);
    let dir = test.dir.path().canonicalize().unwrap();
    let mut machine = Machine::new(&build(&dir).unwrap(), &dir.join("node1")).unwrap();
    machine.switch_on(Duration::ZERO).unwrap();
    let node = test.node_mut(1);
    node.env = machine.environment();
    let http = node.http.clone();
    test.cluster.start().unwrap();
    (test, machine, http)
}

fn cut_power(test: &mut TestCluster, machine: &mut Machine) -> Recording {
    machine.cut().unwrap();
    test.kill(1);
    machine.recording().unwrap()
}

/// Restarts the node on what a cut has left, and waits until it is ready.
fn restart(test: &mut TestCluster, machine: &mut Machine, cut: &Recording) {
    cut.image(&mut DataLoss::empty_files()).unwrap().restore(&machine.dir).unwrap();
    machine.switch_on(Duration::ZERO).unwrap();
    test.start_node(1);
    test.leader();
    let faults = get(&test.node(1).http, "/readyz");
    assert_eq!(faults.status, 200, "{faults:?}\n{}", test.cluster.logs(20));
}

/// The side file's content must be durable before its name.
#[test]
fn a_node_starts_after_a_cut_at_each_step_of_create_and_drop() {
    let (mut test, mut machine, http) = start();
    ok(&http, "/db/create?db=kept", "");
    ok(&http, "/db/create?db=gone", "");
    ok(&http, "/db/execute?db=gone", r#"["CREATE TABLE t(x)"]"#);
    ok(&http, "/db/drop?db=gone", "");
    let recording = cut_power(&mut test, &mut machine);
    for names in ["db/kept.db", "db/gone.db"] {
        let steps = (0..).map_while(|step| recording.up_to(step, names));
        let count = steps
            .inspect(|cut| {
                restart(&mut test, &mut machine, cut);
                cut_power(&mut test, &mut machine);
            })
            .count();
        assert!(count >= 3, "{count} steps of {names}");
    }
}

/// The recorder must see the rename that sets the file aside, so that rename can't be a raw system call.
#[test]
fn a_foreign_file_survives_a_cut_at_each_step_of_create() {
    const FOREIGN: &[u8] = b"not a file of this cluster";
    let (mut test, mut machine, http) = start();
    cut_power(&mut test, &mut machine);
    std::fs::write(machine.dir.join("db/taken.db"), FOREIGN).unwrap();
    machine.switch_on(Duration::ZERO).unwrap();
    test.start_node(1);
    test.leader();
    ok(&http, "/db/create?db=taken", "");
    let recording = cut_power(&mut test, &mut machine);
    let steps: Vec<_> = (0..).map_while(|step| recording.up_to(step, "db/taken.db")).collect();
    assert!(steps.len() >= 3, "{} steps", steps.len());
    for cut in &steps {
        restart(&mut test, &mut machine, cut);
        let files = cut_power(&mut test, &mut machine).image(&mut DataLoss::none()).unwrap();
        let mut names = files.0.keys().filter_map(|name| name.to_str());
        let kept = names.find(|name| files.file(name) == Some(FOREIGN));
        assert!(kept.is_some_and(|name| name.starts_with("db/taken.db.aside-")), "{kept:?}");
    }
}
