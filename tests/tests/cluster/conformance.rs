//! SQLite's own test programs: `speedtest1`, whose results are hashed, and `mptester`, which runs and crashes many
//! processes on one database. They must give the same results on plain files, through the VFS, and under `quire run`
//! without the extension. Long form: `QUIRE_CONFORMANCE=long cargo test --test cluster conformance`.
//!
//! The programs get their database as a URI, so that their attempt to delete its file does nothing. Of `mptester`'s scripts,
//! `config01` and `config02` aren't run: they need all journal modes, and a replicated database stays in WAL mode.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{skip, uri};
use quire_tests::programs;
use quire_tests::sqlite::Sqlite;
use quire_tests::toolchains::{lock_build_dir, run_step};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The programs, built from the distribution's source of SQLite, once.
struct TestPrograms {
    speedtest: PathBuf,
    mptester: PathBuf,
    scripts: PathBuf,
}

/// How a test program accesses its databases.
enum Target {
    Plain(PathBuf),
    /// A node's databases, through the extension.
    Extension(PathBuf),
    /// As `Extension`, with another SQLite than the distribution's.
    Version(PathBuf, Sqlite),
    /// A node's databases, through the supervisor.
    Supervised(PathBuf),
}

/// This repository's files for SQLite's test programs.
pub(crate) fn support_dir() -> PathBuf {
    quire_tests::package_file("conformance")
}

/// Where the test programs are built.
pub(crate) fn build_dir() -> PathBuf {
    programs().extension.parent().and_then(Path::parent).unwrap().join("conformance")
}

/// SQLite's source tree, fetched once.
pub(crate) fn source() -> anyhow::Result<PathBuf> {
    let dir = build_dir();
    std::fs::create_dir_all(&dir)?;
    // Each test may be a process of its own.
    let _fetching = lock_build_dir(&dir)?;
    let source = dir.join("source");
    if !source.exists() {
        run_step(Command::new("bash").arg(support_dir().join("fetch.sh")).arg(&dir))?;
    }
    Ok(source)
}

fn build() -> anyhow::Result<TestPrograms> {
    let (dir, source) = (build_dir(), source()?);
    let compile = |file: PathBuf| {
        let program = dir.join(file.file_stem().unwrap());
        let mut gcc = Command::new("gcc");
        gcc.args(["-O1", "-w", "-DSQLITE_ENABLE_RTREE", "-o"])
            .arg(&program)
            .arg(file)
            .arg(support_dir().join("preload.c"));
        run_step(gcc.args(["-lsqlite3", "-lpthread"])).map(|()| program)
    };
    let speedtest = compile(source.join("test/speedtest1.c"))?;
    let mptester =
        compile(patch_mptester(&source, &dir).map_err(|error| anyhow::anyhow!("mptest.c: {error}"))?)?;
    Ok(TestPrograms { speedtest, mptester, scripts: source.join("mptest") })
}

/// Patches mptester's source to wait until its other processes have added their counters to the total. Unpatched, it
/// waits only 0.1 s, since `trySql` never returns the `SQLITE_ROW` that its loop checks for. Also raises the 10 s
/// timeouts, which are too short on a busy machine, and lets it run with any version of the library.
fn patch_mptester(source: &Path, dir: &Path) -> std::io::Result<PathBuf> {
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
        ("strcmp(sqlite3_sourceid(), SQLITE_SOURCE_ID)!=0", "0"),
        (
            r#""With SQLite " SQLITE_VERSION " " SQLITE_SOURCE_ID "\n""#,
            r#""With SQLite %s\n", sqlite3_libversion()"#,
        ),
    ] {
        assert!(text.contains(short), "{short}");
        text = text.replace(short, long);
    }
    let patched = dir.join("mptest.c");
    std::fs::write(&patched, text)?;
    Ok(patched)
}

/// Runs a test program on a database and returns its output.
fn run(executable: &Path, target: &Target, name: &str, arguments: &[&str]) -> String {
    let (mut command, database) = match target {
        Target::Plain(directory) => {
            (Command::new(executable), directory.join(format!("{name}.db")).display().to_string())
        }
        Target::Extension(directory) => {
            (Command::new(executable), uri(&directory.join(format!("{name}.db"))))
        }
        Target::Version(directory, sqlite) => {
            (sqlite.command_for(executable), uri(&directory.join(format!("{name}-{}.db", sqlite.name))))
        }
        Target::Supervised(directory) => {
            let mut command = Command::new(&programs().quire);
            command.env("XDG_CACHE_HOME", build_dir());
            command.args(["run", "--data-dir"]).arg(directory.parent().unwrap());
            // With this variable, `preload.c` would load the extension.
            command.args(["--", "env", "-u", "QUIRE_EXTENSION"]).arg(executable);
            (command, format!("file:{}", directory.join(format!("{name}-supervised.db")).display()))
        }
    };
    command.env_remove("QUIRE_SOCKET").env_remove("QUIRE_DEFAULT_VFS").env_remove("QUIRE_EXTENSION");
    if matches!(target, Target::Extension(_) | Target::Version(..)) {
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
    let clusters =
        [TestCluster::start(1, &[]), TestCluster::start(3, &[]), TestCluster::start_pipelined(3, &[])];
    // On a plain file, on a single node, on a leader both with the extension and supervised, and pipelined.
    let [alone, leading, pipelined] = [0, 1, 2].map(|n| {
        let test: &TestCluster = &clusters[n];
        test.node(test.leader()).database("app").parent().unwrap().to_owned()
    });
    let targets = [
        Target::Plain(clusters[0].dir.path().to_owned()),
        Target::Extension(alone),
        Target::Extension(leading.clone()),
        Target::Supervised(leading),
        Target::Extension(pipelined.clone()),
    ];
    let everywhere = |run_at: &(dyn Fn(&Target) -> String + Sync), what: &str| {
        let verdicts: Vec<_> = std::thread::scope(|scope| {
            let running: Vec<_> = targets.iter().map(|target| scope.spawn(move || run_at(target))).collect();
            running.into_iter().map(|thread| verdict(&thread.join().unwrap(), what)).collect()
        });
        assert!(verdicts.iter().all(|verdict| *verdict == verdicts[0]), "{what}: {verdicts:?}");
        verdicts[0].clone()
    };
    for (testset, size) in testsets {
        let arguments = ["--verify", "--journal", "wal", "--size", size, "--testset", testset];
        let run_at =
            |target: &Target| run(&test_programs.speedtest, target, &format!("speed-{testset}"), &arguments);
        println!("{testset}: {}", everywhere(&run_at, "Verification Hash"));
    }
    for script in ["multiwrite01", "crash01"] {
        let path = test_programs.scripts.join(format!("{script}.test"));
        let arguments = ["--journalmode", "wal", "--repeat", repeat, path.to_str().unwrap()];
        let found =
            everywhere(&|target| run(&test_programs.mptester, target, script, &arguments), "Summary:");
        println!("{script}: {found}");
        assert!(found.contains("Summary: 0 errors out of"), "{found}");
    }
    // Pipelining relies on SQLite's locking order, so it also runs on the oldest and the newest version.
    for sqlite in Sqlite::libraries() {
        let (version, target) = (&sqlite.version, Target::Version(pipelined.clone(), sqlite.clone()));
        for script in ["multiwrite01", "crash01"] {
            let path = test_programs.scripts.join(format!("{script}.test"));
            let arguments = ["--journalmode", "wal", "--repeat", repeat, path.to_str().unwrap()];
            let printed = run(&test_programs.mptester, &target, script, &arguments);
            assert_eq!(verdict(&printed, "With SQLite"), format!("With SQLite {version}"));
            let found = verdict(&printed, "Summary:");
            println!("{script}, pipelined on SQLite {version}: {found}");
            assert!(found.contains("Summary: 0 errors out of"), "{found}");
            clusters[2].assert_identical(
                &format!("{script}-{}", sqlite.name),
                &["SELECT count(*) FROM sqlite_schema"],
            );
        }
    }
    for name in ["speed-main", "multiwrite01", "crash01"] {
        clusters[2].assert_identical(name, &["SELECT count(*) FROM sqlite_schema"]);
        for name in [name.to_owned(), format!("{name}-supervised")] {
            clusters[1].assert_identical(&name, &["SELECT count(*) FROM sqlite_schema"]);
        }
    }
}
