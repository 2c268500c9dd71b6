//! Apps with a VFS that borrows the methods of Quire's, wraps it, or is wrapped by it.

use super::{APPS, Machine, printed, refused};
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{skip, stock};
use quire_tests::programs;
use quire_tests::toolchains::{require_with_args, run_step};
use std::process::{Command, Output};

const PYTHON: &str = "/usr/bin/python3";

/// Runs the app on the first of two nodes, with the VFS that a function of `layers.c` installs.
fn run(function: &str, position: &str) -> Option<(TestCluster, Output)> {
    let dir = tempfile::tempdir().unwrap();
    let has_headers = require_with_args("gcc", &["-E", "-include", "sqlite3.h", "-xc", "/dev/null"]);
    if let Err(why) = has_headers.and_then(|()| require_with_args(PYTHON, &["-V"])) {
        skip(&why.to_string());
        return None;
    }
    let library = dir.path().join("layers.so");
    let mut gcc = Command::new("gcc");
    gcc.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(APPS.source("vfs/layers.c")).arg("-lsqlite3");
    run_step(&mut gcc).unwrap();

    let test = TestCluster::start(2, &[&format!("--archive file://{}/archive", dir.path().display())]);
    let mut command = Command::new(&programs().quire);
    command.args(["run", "--db", "app.db", "--data-dir"]).arg(&test.node(1).dir);
    command.args(["--", PYTHON]).arg(APPS.source("vfs/main.py")).arg(library).args([function, position]);
    command.current_dir(test.dir.path()).env("XDG_CACHE_HOME", dir.path().join("cache"));
    Some((test, command.output().unwrap()))
}

fn replicates(function: &str, position: &str) {
    let Some((test, output)) = run(function, position) else { return };
    printed(&output);
    test.wait_applied("app");
    let replica = test.node(2).database("app");
    assert_eq!(stock(&replica, "SELECT group_concat(n) FROM t").unwrap(), "1,2,3,4,5,6");
}

/// The methods can't rely on the VFS's `pAppData`, which is the borrower's, or tell files apart by their method table.
#[test]
fn a_vfs_may_copy_the_methods() {
    replicates("borrower", "above");
}

/// The file of a new database must offer shared memory as soon as it is opened.
#[test]
fn a_shim_may_be_above() {
    replicates("shim", "above");
}

/// The WAL must be recognized under a copy of its name, or its commits aren't replicated.
#[test]
fn a_shim_above_may_copy_file_names() {
    replicates("shim_that_copies_names", "above");
}

#[test]
fn a_shim_above_may_call_the_methods_of_any_version() {
    replicates("shim_that_ignores_versions", "above");
}

/// SQLite must get the time even if the shim lacks `xCurrentTimeInt64`.
#[test]
fn a_shim_may_be_below() {
    replicates("shim", "below");
}

#[test]
fn a_shim_below_may_have_version_1() {
    replicates("shim_of_version_1", "below");
}

#[test]
fn a_write_is_refused_if_the_wal_bypasses_the_extension() {
    let Some((test, output)) = run("shim_that_hides_the_wal", "above") else { return };
    let errors = refused(&output);
    assert!(errors.contains("another VFS has opened the WAL"), "{errors}");
    assert_eq!(stock(&test.node(1).database("app"), "SELECT count(*) FROM sqlite_schema").unwrap(), "0");
}

/// SpatiaLite's library PROJ borrows the default VFS's methods.
#[test]
fn spatialite_works() {
    const LOAD: &str = "import sqlite3; db = sqlite3.connect(NAME, isolation_level=None); \
                        db.enable_load_extension(True); db.load_extension('mod_spatialite')";
    const TRANSFORM: &str = "
db.execute('SELECT InitSpatialMetaData(1, ?)', ['WGS84'])
db.execute('CREATE TABLE city AS SELECT round(Y(Transform(MakePoint(3, 0.5, 4326), 32631))) AS northing')";
    // PROJ opens its own database before the extension is loaded, and closes it afterwards.
    const PROJ_FIRST: &str = "
import ctypes, ctypes.util
proj = ctypes.CDLL(ctypes.util.find_library('proj'))
assert proj.proj_create(None, b'EPSG:4326')
import sqlite3
proj.proj_cleanup()";
    if let Err(why) = require_with_args(PYTHON, &["-c", &LOAD.replace("NAME", "':memory:'")]) {
        return skip(&format!("libsqlite3-mod-spatialite: {why}"));
    }
    let machine = Machine::new();
    let run = |app: &str| {
        machine.run(&machine.app_dir("app"), &["--db", "app.db"], Command::new(PYTHON).args(["-c", app]))
    };
    run(PROJ_FIRST);
    run(&(LOAD.replace("NAME", "'app.db'") + TRANSFORM));
    assert_eq!(stock(&machine.data().join("db/app.db"), "SELECT northing FROM city").unwrap(), "55265.0");
}
