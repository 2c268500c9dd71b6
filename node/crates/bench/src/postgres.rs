//! PostgreSQL as a baseline: one-row inserts and reads, measured by its own `pgbench`.
#![expect(clippy::disallowed_methods, reason = "it writes only temporary files")]

use super::workload::{ONE_PAGE, Workload};
use anyhow::{Context as _, ensure};
use std::process::{Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

const READ: &str = "SELECT body FROM quire_bench WHERE id = 1;";
const DROP: &str = "DROP TABLE quire_bench;";

/// A PostgreSQL server given by the user. Dropping this value drops the benchmark's table.
pub(super) struct Postgres {
    url: String,
    scripts: TempDir,
    workload: Workload,
}

impl Postgres {
    /// Whether `url` has a PostgreSQL scheme.
    pub(super) fn is_postgres_url(url: &str) -> bool {
        url.starts_with("postgres://") || url.starts_with("postgresql://")
    }

    /// Creates the table, with one row.
    pub(super) fn connect(url: &str) -> anyhow::Result<Postgres> {
        Postgres::with_workload(url, ONE_PAGE)
    }

    pub(super) fn with_workload(url: &str, workload: Workload) -> anyhow::Result<Postgres> {
        let server = Postgres { url: url.to_owned(), scripts: tempfile::tempdir()?, workload };
        server.run(workload.postgres_create, &["--transactions=1"])?;
        server.run(workload.postgres_commit, &["--transactions=1"])?;
        Ok(server)
    }

    /// Returns the transactions per second of `clients` clients that insert or read for `length` (at least 1 s).
    pub(super) fn measure(&self, reads: bool, clients: usize, length: Duration) -> anyhow::Result<f64> {
        let time = format!("--time={}", length.as_secs().max(1));
        let flags = [&time, &format!("--client={clients}"), "--protocol=prepared"];
        let report = self.run(if reads { READ } else { self.workload.postgres_commit }, &flags)?;
        per_second(&report).with_context(|| format!("pgbench reported no rate: {report}"))
    }

    fn run(&self, script: &str, flags: &[&str]) -> anyhow::Result<String> {
        let file = self.scripts.path().join("script.sql");
        std::fs::write(&file, script)?;
        let mut pgbench = Command::new("pgbench");
        pgbench.arg("--no-vacuum").args(flags).arg("--file").arg(file).arg(&self.url).stdin(Stdio::null());
        let output = pgbench.output().context("can't run pgbench; it is part of PostgreSQL")?;
        ensure!(output.status.success(), "pgbench: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // If that fails, a small table remains.
        let _ = self.run(DROP, &["--transactions=1"]);
    }
}

/// Parses this line, which is stable since PostgreSQL 14: `tps = 1280.123 (without initial connection time)`.
fn per_second(report: &str) -> Option<f64> {
    let rate = report.lines().rev().find_map(|line| line.strip_prefix("tps = "))?;
    rate.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_found_in_the_report() {
        let report = "number of clients: 1\nlatency average = 0.781 ms\ninitial connection time = 3.1 ms\n\
                      tps = 1279.871 (without initial connection time)\n";
        assert_eq!(per_second(report), Some(1279.871));
        assert_eq!(per_second("latency average = 0.781 ms\n"), None);
    }
}
