//! Reports what a test can't do on this machine. The tests of other crates include this file by its path.

use std::io::Write as _;

/// Says why something is not tested; with `CI=true` it is a failure.
#[allow(unreachable_pub, reason = "only quire-tests exports it")]
pub fn skip(why: &str) {
    assert!(std::env::var_os("CI").is_none_or(|ci| ci != "true"), "not to be skipped in CI: {why}");
    let line = format!("SKIPPED in {}: {why}\n", std::thread::current().name().unwrap_or("a test"));
    // Test runners hide what a passing test prints. libtest captures only macros such as `eprintln!`, but nextest
    // captures all output, so tests/all names a file.
    match std::env::var_os("QUIRE_SKIPPED") {
        Some(file) => std::fs::File::options().append(true).open(file).unwrap().write_all(line.as_bytes()),
        None => std::io::stderr().write_all(line.as_bytes()),
    }
    .unwrap();
}
