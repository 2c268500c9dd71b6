//! SQLite's own test programs: `speedtest1`, whose results are hashed, and `mptester`, many processes on one database, some of
//! which die. On plain files, through the VFS, and under `quire run` without the extension, they must come to the same. The
//! long form: `QUIRE_CONFORMANCE=long cargo test -p quire-tests --test cluster conformance`.
//!
//! The programs get their database as a URI, so that their attempt to delete its file does nothing. Of `mptester`'s scripts,
//! `config01` and `config02` aren't run: they need all journal modes, and a replicated database stays in WAL mode.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{skip, uri};
use quire_tests::programs;
use quire_tests::toolchains::{alone, step};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The programs, built from the distribution's source of SQLite, once.
struct TestPrograms {
    speedtest: PathBuf,
    mptester: PathBuf,
    scripts: PathBuf,
}

/// Where a test program finds its databases.
enum Place {
    Plain(PathBuf),
    /// Those of a node, by the extension.
    Extension(PathBuf),
    /// The same, through a supervisor.
    Supervised(PathBuf),
}

/// This repository's files for SQLite's test programs.
pub(crate) fn here() -> PathBuf {
    quire_tests::package_file("conformance")
}

/// Where the test programs are built.
pub(crate) fn place() -> PathBuf {
    programs().extension.parent().and_then(Path::parent).unwrap().join("conformance")
}

/// SQLite's source tree, fetched once.
pub(crate) fn source() -> Result<PathBuf, String> {
    let place = place();
    std::fs::create_dir_all(&place).map_err(|error| error.to_string())?;
    // Each test may be a process of its own.
    let _fetching = alone(&place)?;
    let source = place.join("source");
    if !source.exists() {
        step(Command::new("bash").arg(here().join("fetch.sh")).arg(&place))?;
    }
    Ok(source)
}

fn build() -> Result<TestPrograms, String> {
    let (place, source) = (place(), source()?);
    let compile = |file: PathBuf| {
        let program = place.join(file.file_stem().unwrap());
        let mut gcc = Command::new("gcc");
        gcc.args(["-O1", "-w", "-DSQLITE_ENABLE_RTREE", "-o"])
            .arg(&program)
            .arg(file)
            .arg(here().join("preload.c"));
        step(gcc.args(["-lsqlite3", "-lpthread"])).map(|()| program)
    };
    let speedtest = compile(source.join("test/speedtest1.c"))?;
    let mptester =
        compile(with_long_timeouts(&source, &place).map_err(|error| format!("mptest.c: {error}"))?)?;
    Ok(TestPrograms { speedtest, mptester, scripts: source.join("mptest") })
}

/// mptester's source, which waits here until its other processes have added what they counted to the sum: as it is, it
/// gives them a tenth of a second for that, since `trySql` never returns the `SQLITE_ROW` that its loop waits on. A busy machine
/// also needs more than 10 s for some of its tasks.
fn with_long_timeouts(source: &Path, place: &Path) -> std::io::Result<PathBuf> {
    const READS_THE_SUM: &str = r#"pStmt = prepareSql("SELECT nError, nTest FROM counters");"#;
    const WAITS: &str = r#"pStmt = prepareSql("SELECT 1 FROM client");
    for(iTimeout=60000; iTimeout>0 && sqlite3_step(pStmt)!=SQLITE_DONE; iTimeout-=10){
      sqlite3_reset(pStmt);
      sqlite3_sleep(10);
    }
    sqlite3_finalize(pStmt);
    "#;
    let mut text = std::fs::read_to_string(source.join("mptest/mptest.c"))?;
    let waits_for_the_sum = format!("{WAITS}{READS_THE_SUM}");
    for (short, long) in [
        (READS_THE_SUM, waits_for_the_sum.as_str()),
        ("waitForClient(0, 2000,", "waitForClient(0, 60000,"),
        ("atoi(azArg[1]) : 10000;", "atoi(azArg[1]) : 60000;"),
        ("DEFAULT_TIMEOUT 10000", "DEFAULT_TIMEOUT 60000"),
    ] {
        assert!(text.contains(short), "{short}");
        text = text.replace(short, long);
    }
    let patched = place.join("mptest.c");
    std::fs::write(&patched, text)?;
    Ok(patched)
}

/// Runs a test program on a database and returns its output.
fn run(executable: &Path, place: &Place, name: &str, arguments: &[&str]) -> String {
    let (mut command, database) = match place {
        Place::Plain(directory) => {
            (Command::new(executable), directory.join(format!("{name}.db")).display().to_string())
        }
        Place::Extension(directory) => (Command::new(executable), uri(&directory.join(format!("{name}.db")))),
        Place::Supervised(directory) => {
            let mut command = Command::new(&programs().quire);
            command.env("XDG_CACHE_HOME", self::place());
            command.args(["run", "--data-dir"]).arg(directory.parent().unwrap());
            // It would load the extension.
            command.args(["--", "env", "-u", "QUIRE_EXTENSION"]).arg(executable);
            (command, format!("file:{}", directory.join(format!("{name}-supervised.db")).display()))
        }
    };
    command.env_remove("QUIRE_SOCKET").env_remove("QUIRE_DEFAULT_VFS").env_remove("QUIRE_EXTENSION");
    if matches!(place, Place::Extension(_)) {
        command.env("QUIRE_EXTENSION", &programs().extension);
    }
    let output = command.arg(&database).args(arguments).stdin(Stdio::null()).output().unwrap();
    let printed =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).join("\n");
    assert!(output.status.success(), "{command:?}: {}\n{printed}", output.status);
    printed
}

/// The line of a test program's output that has the result.
fn verdict(printed: &str, what: &str) -> String {
    let line = printed.lines().find(|line| line.contains(what));
    line.unwrap_or_else(|| panic!("no {what:?} in: {printed}")).to_owned()
}

#[test]
fn sqlite_test_programs_pass_as_on_plain_files() {
    let test_programs = match build() {
        Ok(test_programs) => test_programs,
        Err(why) => return skip(&format!("SQLite's test programs: {why}")),
    };
    // Test sets, each with its size; that of rtree grows with the square.
    let (testsets, repeat): (&[(&str, &str)], _) = if quire_tests::is_long("QUIRE_CONFORMANCE") {
        (&[("main", "100"), ("cte", "100"), ("fp", "100"), ("orm", "100"), ("rtree", "10")], "5")
    } else {
        (&[("main", "10"), ("orm", "10")], "1")
    };
    let clusters = [TestCluster::start(1, &[]), TestCluster::start(3, &[])];
    // On a plain file, on a node alone, and in both ways on a node that leads others.
    let [alone, leading] = [0, 1].map(|n| {
        let test: &TestCluster = &clusters[n];
        test.node(test.leader()).database("app").parent().unwrap().to_owned()
    });
    let places = [
        Place::Plain(clusters[0].dir.path().to_owned()),
        Place::Extension(alone),
        Place::Extension(leading.clone()),
        Place::Supervised(leading),
    ];
    let everywhere = |run_at: &(dyn Fn(&Place) -> String + Sync), what: &str| {
        let verdicts: Vec<_> = std::thread::scope(|scope| {
            let running: Vec<_> = places.iter().map(|place| scope.spawn(move || run_at(place))).collect();
            running.into_iter().map(|thread| verdict(&thread.join().unwrap(), what)).collect()
        });
        assert!(verdicts.iter().all(|verdict| *verdict == verdicts[0]), "{what}: {verdicts:?}");
        verdicts[0].clone()
    };
    for (testset, size) in testsets {
        let arguments = ["--verify", "--journal", "wal", "--size", size, "--testset", testset];
        let run_at =
            |place: &Place| run(&test_programs.speedtest, place, &format!("speed-{testset}"), &arguments);
        println!("{testset}: {}", everywhere(&run_at, "Verification Hash"));
    }
    for script in ["multiwrite01", "crash01"] {
        let path = test_programs.scripts.join(format!("{script}.test"));
        let arguments = ["--journalmode", "wal", "--repeat", repeat, path.to_str().unwrap()];
        let found = everywhere(&|place| run(&test_programs.mptester, place, script, &arguments), "Summary:");
        println!("{script}: {found}");
        assert!(found.contains("Summary: 0 errors out of"), "{found}");
    }
    for name in ["speed-main", "multiwrite01", "crash01"] {
        for name in [name.to_owned(), format!("{name}-supervised")] {
            clusters[1].assert_identical(&name, &["SELECT count(*) FROM sqlite_schema"]);
        }
    }
}
