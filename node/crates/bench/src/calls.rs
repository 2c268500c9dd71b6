//! Counts the system calls of the app and its nodes by `perf stat`, as `/proc` has no such count.

use super::Testbed;
use anyhow::Context as _;
use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};

const EVENT: &str = "raw_syscalls:sys_enter";

/// Runs `work`, and returns its result and the number of system calls that the nodes and this process (the app) made.
pub(super) fn during<T>(
    testbed: &Testbed,
    work: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<(T, f64)> {
    let nodes = testbed.cluster.nodes.iter().filter_map(|node| node.pid()).map(|pid| format!(",{pid}"));
    let pids = format!("{}{}", std::process::id(), nodes.collect::<String>());
    let mut perf = Command::new("perf");
    perf.args(["stat", "--field-separator=,", "--event", EVENT, "--pid", &pids, "--", "cat"]);
    perf.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut perf = perf.spawn().context("--calls needs the program perf (Debian's package linux-perf)")?;
    // perf counts while `cat` runs: from its first echo until its input ends. If perf fails, its report says why.
    if let Some((input, output)) = perf.stdin.as_mut().zip(perf.stdout.as_mut()) {
        let _ = input.write_all(b"\n").and_then(|()| output.read_exact(&mut [0]));
    }
    let done = work();
    let report = String::from_utf8_lossy(&perf.wait_with_output()?.stderr).into_owned();
    let calls =
        count(&report).with_context(|| format!("perf can't count system calls; try as root: {report}"))?;
    Ok((done?, calls))
}

fn count(report: &str) -> Option<f64> {
    report.lines().find(|line| line.contains(EVENT))?.split(',').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_is_found_in_the_report() {
        assert_eq!(count("29,,raw_syscalls:sys_enter,1390482,100.00,,\n"), Some(29.0));
        assert_eq!(count("event syntax error: 'raw_syscalls:sys_enter'\n"), None);
    }
}
