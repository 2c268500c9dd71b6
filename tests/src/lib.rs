//! What the end-to-end tests share: the programs under test, stock hosts, and clusters to run them on.
//!
//! Every test runs real processes: nodes (`quire node`), and hosts that load `libquire_vfs.so` into their own
//! SQLite. A host that is not on this machine makes its test print why it is skipped; with `CI=true` it is a
//! failure.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "test support")]

pub mod admin;
pub mod archive;
pub mod breakpoint;
pub mod chaos;
pub mod cluster;
pub mod crash;
pub mod deadline;
pub mod feed;
pub mod hosts;
pub mod http;
pub mod matrix;
pub mod memory;
pub mod partition;
pub mod powercut;
pub mod receiver;
pub mod released;
pub mod samples;
pub mod seaweedfs;
mod skip;
pub mod sqlite;
pub mod standby;
pub mod terminal;
pub mod testfixture_output;
pub mod toolchains;

pub use quire_node::cli::local::{MAX_SCALED_TIMEOUT, poll, scaled_timeout};

use anyhow::Context as _;
use nix::libc::SIGKILL;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// The programs under test.
#[derive(Debug)]
pub struct Programs {
    /// The `quire` binary.
    pub quire: PathBuf,
    /// The loadable extension.
    pub extension: PathBuf,
}

/// Whether a test is to run in its long form: `QUIRE_LONG=1` selects it for all tests, `VARIABLE=long` for this one.
pub fn is_long(variable: &str) -> bool {
    let all = std::env::var_os("QUIRE_LONG").is_some_and(|value| !value.is_empty() && value != "0");
    all || std::env::var_os(variable).is_some_and(|form| form == "long")
}

/// A step of a long test, which prints its duration.
pub fn step(name: &str, body: impl FnOnce()) {
    let began = Instant::now();
    body();
    println!("{name}: {:.1} s", began.elapsed().as_secs_f64());
}

/// Sets a stop flag when dropped, so that a failing test does not wait forever for its scoped threads.
#[derive(Debug)]
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// A path in this package. Prefers Cargo's run-time variable, as another clone may have compiled this code.
pub fn package_file(name: &str) -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR");
    package.map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from).join(name)
}

/// Builds the programs with the tests' own profile, once per test binary. `QUIRE_TEST_BUILT=1` skips the build.
pub fn programs() -> &'static Programs {
    static PROGRAMS: OnceLock<Programs> = OnceLock::new();
    PROGRAMS.get_or_init(|| {
        let test = std::env::current_exe().unwrap();
        // Tests are one level deeper than binaries.
        let target = test.parent().unwrap();
        let target = if target.ends_with("deps") { target.parent().unwrap() } else { target };
        let mut build = toolchains::cargo();
        build.args(["build", "--workspace", "--quiet", "--manifest-path"]);
        build.arg(package_file("../Cargo.toml"));
        build.arg("--target-dir").arg(target.parent().unwrap());
        build.args(["--profile", profile_of(target)]);
        let is_built = std::env::var_os("QUIRE_TEST_BUILT").is_some() || build.status().unwrap().success();
        assert!(is_built, "the programs under test don't build");
        let extension = target.join("libquire_vfs.so");
        let programs = Programs { quire: target.join("quire"), extension };
        assert!(programs.quire.exists() && programs.extension.exists(), "{programs:?}");
        programs
    })
}

/// The Cargo profile that builds into a directory such as `target/debug`.
fn profile_of(directory: &Path) -> &str {
    match directory.file_name().unwrap().to_str().unwrap() {
        "debug" => "dev",
        profile => profile,
    }
}

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Whether a process ended by SIGKILL, as at a fault point.
pub fn was_killed(status: ExitStatus) -> bool {
    status.signal() == Some(SIGKILL)
}

/// Retries until it succeeds. After [`scaled_timeout`], returns the error of the last attempt.
pub fn retry<T>(mut attempt: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    poll(scaled_timeout(), || Ok(attempt().ok()))?.map_or_else(attempt, Ok)
}

/// Waits for a condition.
pub fn wait(what: &str, mut condition: impl FnMut() -> bool) -> anyhow::Result<()> {
    let timeout = scaled_timeout();
    poll(timeout, || Ok(condition().then_some(())))?.with_context(|| format!("waited {timeout:?} for {what}"))
}
