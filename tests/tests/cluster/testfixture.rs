//! SQLite's own transaction tests, run by its `testfixture` on plain files and through the VFS.
//! `tests/conformance/differences.txt` lists every case with a different result, and the reason.
//!
//! `QUIRE_CONFORMANCE=long` runs all files, on a single node and on the leader of three. `QUIRE_FIXTURE="wal wal2"`
//! selects files.
//!
//! The files `wal*` run on plain files as usual. For the others a plain file starts like a node's new database: empty, in WAL
//! mode, with pages of 1024 bytes, and for `incrvacuum*` and `autovacuum*` with `auto_vacuum`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use crate::conformance::{build_dir, source, support_dir};
use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;
use quire_node::cli::verify::verify;
use quire_tests::cluster::{NO_IDLE_CHECKPOINTS, TestCluster};
use quire_tests::hosts::skip;
use quire_tests::testfixture_output::{Differences, Outcomes, compare, outcomes};
use quire_tests::toolchains::run_step;
use quire_tests::{http, programs, scaled_timeout};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The files of the long form. These are left out, for the reasons defined in `tests/conformance/differences.txt`:
///
/// | file | why |
/// |---|---|
/// | `walfault` | half of its cases write into the index of a stacked VFS (`stack`, `ends`) or depend on the number of calls (`counts`) |
/// | `walbig`, `wal64k` | write a file of many GB directly; need a host VFS that lies about the system's page size |
/// | `walblock`, `crash5` | have no cases in this build of SQLite |
/// | `walcrash`, `walcrash3`, `walcrash4`, `savepoint4`, `crash`, `crash2` to `crash4`, `crash6` to `crash8`, `crashM` | use SQLite's crash-test VFS (`stack`), which writes frames in pieces; Quire refuses those. `writecrash`, `walcrash2`, `crash_app.rs` and the fault points cover apps that die inside a commit |
/// | `walprotocol`, `walprotocol2`, `walsetlk` | test apps that recover the wal-index (`recovery`, `stack`) |
/// | `walthread` | has no case that ends within 15 s, on plain files either |
/// | `walro`, `walro2`, `walrofault` | open the index read-only or not at all, and recover it in memory (`recovery`) |
/// | `walnoshm` | needs `locking_mode=EXCLUSIVE` |
/// | `pager2`, `pagerfault`, `pagerfault2`, `pagerfault3`, `autovacuum_ioerr2` | mostly test rollback journals |
const FILES: &str = "
    savepoint savepoint2 savepoint5 savepoint7 vacuum vacuum2 vacuum4 vacuum5 vacuum6 vacuum-into vacuummem e_vacuum
    incrvacuum incrvacuum2 incrvacuum3 autovacuum autovacuum2 pager1 pager3 pager4 pageropt
    wal wal2 wal3 wal4 wal5 wal6 wal7 wal8 wal9 walbak walcksum walcrash2 walfault2 walhook walmode waloverwrite
    walpersist walshared walslow walvfs writecrash incrvacuum_ioerr savepoint6 savepointfault vacuum3";
/// The files of the short form, which runs on a single node.
const SHORT: &str = "savepoint savepoint2 vacuum incrvacuum wal2 wal6 wal8 walmode";
/// A run without output for this long counts as hung.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(90);
/// A run is cut short after this, or `QUIRE_FIXTURE_SECONDS`; some files have thousands of cases, each on a database of
/// its own.
const MAX_RUN_DURATION: Duration = Duration::from_secs(120);

/// Builds `testfixture`, unless it is there.
fn build() -> anyhow::Result<PathBuf> {
    let source = source()?;
    let directory = build_dir().join("fixture");
    let program = directory.join("testfixture");
    let time = |path: &Path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
    let ours = ["names.c", "build.sh"].map(|file| time(&support_dir().join(file)));
    if time(&program).is_none_or(|built| ours.iter().any(|changed| *changed > Some(built))) {
        let _ = fs::remove_dir_all(&directory);
        run_step(Command::new("bash").arg(support_dir().join("build.sh")).arg(&source).arg(&directory))?;
    }
    Ok(program)
}

/// The results of a run.
struct Run {
    outcomes: Outcomes,
    is_cut: bool,
}

/// Runs a test file: through the VFS if a node's `db/` directory is given, and otherwise on plain files.
fn run(program: &Path, file: &str, node: Option<&Path>) -> Run {
    let directory = tempfile::Builder::new().prefix("quire-fixture-").tempdir().unwrap();
    let output = directory.path().join("output");
    let script = source().unwrap().join("test").join(format!("{file}.test"));
    let mut command = Command::new(program);
    command.arg(support_dir().join("fixture.tcl")).arg(script).current_dir(directory.path());
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("QUIRE_")) {
        command.env_remove(name);
    }
    if ["incrvacuum", "autovacuum"].iter().any(|kind| file.starts_with(kind)) {
        command.env("QUIRE_FIXTURE_VACUUM", "1");
    }
    match node {
        Some(db) => command.env("QUIRE_EXTENSION", &programs().extension).env("QUIRE_FIXTURE_DB", db),
        // The WAL tests set that mode themselves, and the crash tests' VFS doesn't support it.
        None if ["wal", "crash", "savepoint4"].iter().any(|kind| file.starts_with(kind)) => &mut command,
        None => command.env("QUIRE_FIXTURE_WAL", "1"),
    };
    let out = File::create(&output).unwrap();
    let errors = File::create(directory.path().join("errors")).unwrap();
    // A process group, so that its children can be killed with it.
    command.process_group(0).stdin(Stdio::null()).stdout(out).stderr(errors);
    let mut child = command.spawn().unwrap();
    let group = Pid::from_raw(i32::try_from(child.id()).unwrap());
    let began = Instant::now();
    let seconds = std::env::var("QUIRE_FIXTURE_SECONDS").ok().and_then(|seconds| seconds.parse().ok());
    let longest = seconds.map_or(MAX_RUN_DURATION, Duration::from_secs);
    let (mut length, mut last_output) = (0, began);
    let (mut is_cut, mut hangs) = (false, false);
    // The child stays unreaped, so that the group id isn't reused before the group is killed.
    let ended = || waitid(Id::Pid(group), WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT);
    while !is_cut && !hangs && ended().unwrap() == WaitStatus::StillAlive {
        let now = fs::metadata(&output).unwrap().len();
        if now != length {
            (length, last_output) = (now, Instant::now());
        }
        is_cut = began.elapsed() > longest;
        hangs = last_output.elapsed() > SILENCE_TIMEOUT;
        sleep(Duration::from_millis(20));
    }
    killpg(group, Signal::SIGKILL).unwrap();
    let status = child.wait().unwrap();
    let text = fs::read(&output).unwrap();
    let text = String::from_utf8_lossy(&text);
    assert!(!hangs, "{file} hangs, {node:?}: {:?}", text.lines().rev().take(5).collect::<Vec<_>>());
    let testdir = fs::canonicalize(directory.path()).unwrap().join("testdir");
    let outcomes = outcomes(&text, testdir.to_str().unwrap());
    println!("  {file} {node:?}: {status}, {} cases, {:.1} s", outcomes.len(), began.elapsed().as_secs_f64());
    Run { outcomes, is_cut }
}

/// Saves the results of two runs under `target/conformance/found` for inspection: case, plain, Quire.
fn save_results(name: &str, plain: &Outcomes, quire: &Outcomes) {
    let cases: BTreeSet<_> = plain.keys().chain(quire.keys()).collect();
    let of = |run: &Outcomes, case: &String| run.get(case).cloned().unwrap_or_default();
    let lines = cases.iter().map(|case| format!("{case}\t{}\t{}\n", of(plain, case), of(quire, case)));
    let directory = build_dir().join("found");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join(name), lines.collect::<String>()).unwrap();
}

/// A cluster and its leader's database directory.
struct Target {
    test: TestCluster,
    db: PathBuf,
}

impl Target {
    fn start(count: u64) -> Target {
        // Cases read the size of the file, which must not depend on when the node checkpoints.
        let test = TestCluster::start(count, &[NO_IDLE_CHECKPOINTS]);
        let leader = test.leader();
        let db = test.node(leader).database("app").parent().unwrap().to_owned();
        Target { test, db }
    }

    /// Verifies the replicas, and drops the databases: a test file creates hundreds.
    fn check_and_clear(&self, file: &str) {
        let address = &self.test.cluster.nodes[0].http;
        let report = verify(address, false, false, scaled_timeout()).unwrap();
        assert!(report.identical, "{file}: {report:#?}\n{}", self.test.cluster.logs(30));
        for name in report.databases.keys().filter(|name| name.starts_with('f')) {
            http::ok(address, &format!("/db/drop?db={name}"), "");
        }
    }
}

#[test]
fn tcl_tests_give_the_same_results_as_on_plain_files() {
    let program = match build() {
        Ok(program) => program,
        Err(why) => return skip(&format!("SQLite's testfixture: {why}")),
    };
    let mut expected =
        Differences::parse(&fs::read_to_string(support_dir().join("differences.txt")).unwrap());
    let named = std::env::var("QUIRE_FIXTURE").ok();
    let is_long = quire_tests::is_long("QUIRE_CONFORMANCE");
    let files = named.as_deref().unwrap_or(if is_long { FILES } else { SHORT });
    let targets: Vec<_> =
        if is_long { vec![Target::start(1), Target::start(3)] } else { vec![Target::start(1)] };
    let (mut cases, mut different, mut wrong) = (0, BTreeMap::<String, usize>::new(), Vec::new());
    for file in files.split_whitespace() {
        let (plain, runs) = std::thread::scope(|scope| {
            let plain = scope.spawn(|| run(&program, file, None));
            let runs: Vec<_> =
                targets.iter().map(|p| scope.spawn(|| run(&program, file, Some(&p.db)))).collect();
            (plain.join().unwrap(), runs.into_iter().map(|run| run.join().unwrap()).collect::<Vec<_>>())
        });
        assert!(!plain.outcomes.is_empty(), "{file} has run no case");
        for (target, found) in targets.iter().zip(runs) {
            let nodes = target.test.cluster.nodes.len();
            let is_cut = plain.is_cut || found.is_cut;
            cases += found.outcomes.len();
            save_results(&format!("{file}.{nodes}"), &plain.outcomes, &found.outcomes);
            expected.begin(file);
            for difference in compare(&plain.outcomes, &found.outcomes, is_cut) {
                let reason = expected.reason(file, &difference.case);
                match reason.filter(|reason| *reason != "counts" || difference.is_extra_case()) {
                    Some(reason) => *different.entry(reason.to_owned()).or_default() += 1,
                    None => wrong.push(format!("{nodes} {file}: {difference:?}")),
                }
            }
            if !is_cut {
                let unheard = expected.unseen(file);
                wrong.extend(unheard.iter().map(|case| format!("{nodes} {file}: {case} does not differ")));
            }
            target.check_and_clear(file);
        }
    }
    println!("{cases} cases, different: {different:?}");
    assert!(wrong.is_empty(), "{} more differences:\n{}", wrong.len(), wrong.join("\n"));
}
