//! Warns of a disk that is filling and of a certificate that is about to expire. The alert rules have the same
//! thresholds. Also names the long reads that hold disk space.

use super::responses::Member;
use super::{FaultCause, Finding};
use nix::sys::statvfs::statvfs;
use quire_node_engine::cluster::report::MemberReport;
use quire_node_engine::node::Node;
use quire_node_engine::node::headroom::DiskSpace;
use quire_node_util::lock::lock;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

const DAY_S: i64 = 86_400;
/// Leaves time for a renewal, also over holidays.
const CERTIFICATE_WARNING_S: i64 = 14 * DAY_S;
/// A disk is filling if less than this share is free, and less than `LOW_BYTES`.
const LOW_PERCENT: u64 = 10;
/// A tenth of a large disk lasts long. This is more than the log keeps for an unreachable archive by default.
const LOW_BYTES: u64 = 5 << 30;
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);
/// The last measurement is discarded once the next one has taken this long.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(10);

/// Measures the node's disks for as long as it runs. A stalled disk blocks only this task.
pub(crate) async fn measure_disks(node: Arc<Node>) {
    loop {
        let directories = ["raft", "db"].map(|name| node.config().data_dir.join(name));
        let mut measured = spawn_blocking(move || fullest(&directories));
        let measured = match timeout(MEASURE_TIMEOUT, &mut measured).await {
            Ok(measured) => measured,
            Err(_) => {
                record(&node, Err(format!("no response within {MEASURE_TIMEOUT:?}")));
                measured.await
            }
        };
        record(&node, measured.unwrap_or_else(|panic| Err(panic.to_string())));
        sleep(MEASURE_INTERVAL).await;
    }
}

fn record(node: &Node, measured: Result<DiskSpace, String>) {
    lock(&node.headroom).disk = measured.as_ref().ok().copied();
    let why = measured.err().map(|why| format!("the free space on its disk is unknown: {why}"));
    node.set_fault(FaultCause::DiskUnmeasured, why);
}

fn fullest([log, databases]: &[PathBuf; 2]) -> Result<DiskSpace, String> {
    let share = |disk: &DiskSpace| u128::from(disk.free_bytes) * 1000 / u128::from(disk.total_bytes);
    Ok(std::cmp::min_by_key(space(log)?, space(databases)?, share))
}

fn space(path: &Path) -> Result<DiskSpace, String> {
    let found = statvfs(path).map_err(|error| format!("{}: {}", path.display(), error.desc()))?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
    let disk = DiskSpace { free_bytes: bytes(found.blocks_available()), total_bytes: bytes(found.blocks()) };
    (disk.total_bytes > 0).then_some(disk).ok_or_else(|| format!("{} reports no size", path.display()))
}

pub(super) fn check(member: &Member, report: &MemberReport, findings: &mut Vec<Finding>) {
    let is_low = |disk: &DiskSpace| disk.free_bytes < (disk.total_bytes / 100 * LOW_PERCENT).min(LOW_BYTES);
    if let Some(disk) = report.disk.filter(|disk| is_low(disk) && report.disk_full.is_none()) {
        let what = format!(
            "the disk is filling: {} of {} MiB are free",
            disk.free_bytes >> 20,
            disk.total_bytes >> 20
        );
        let finding = Finding::on(member, FaultCause::DiskFilling, &what);
        findings.push(finding.advise("Free up space, or grow the volume"));
    }
    check_long_reads(member, report, findings);
    let (cause, what) = match report.certificate_valid_s {
        Some(..0) => (FaultCause::CertificateExpired, "has expired".into()),
        Some(0..DAY_S) => (FaultCause::CertificateExpiring, "expires within a day".into()),
        Some(left @ DAY_S..CERTIFICATE_WARNING_S) => {
            (FaultCause::CertificateExpiring, format!("expires within {} days", left / DAY_S + 1))
        }
        _ => return,
    };
    let finding = Finding::on(member, cause, &format!("its HTTPS certificate {what}"));
    findings.push(finding.advise("Replace the file of --http-cert; the node reloads it"));
}

fn check_long_reads(member: &Member, report: &MemberReport, findings: &mut Vec<Finding>) {
    for db in &report.databases {
        let Some(read) = db.long_read else { continue };
        let process = read.pid.map(|pid| format!(" in process {pid}")).unwrap_or_default();
        let what = format!(
            "a long read of {}{process} holds {} MiB of its WAL and {} MiB of the Raft log on disk",
            db.name,
            read.wal_bytes >> 20,
            read.log_bytes >> 20
        );
        let advice = match read.pid {
            Some(_) => "To free the space, close that process's open cursor or transaction, or restart it",
            None => {
                "Unless it is a backup or a transfer, close the open cursor or transaction, or restart its app"
            }
        };
        findings.push(Finding::on(member, FaultCause::LongRead, &what).of_database(&db.name).advise(advice));
    }
}
