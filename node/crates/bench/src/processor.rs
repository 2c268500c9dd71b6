//! The CPU time and context switches of the app and its nodes, as the kernel counts them.

use super::Testbed;
use anyhow::Context as _;
use procfs_core::FromRead as _;
use procfs_core::process::Status;
use serde::Serialize;

/// `/proc` reports times in hundredths of a second (`USER_HZ`), whatever the kernel's own tick is.
const TICKS_PER_MILLISECOND: f64 = 0.1;

/// Processor time and switches, in total or per commit.
#[derive(Clone, Copy, Default, Serialize)]
struct CpuUsage {
    milliseconds: f64,
    switches: f64,
}

impl CpuUsage {
    /// The usage of one process since its start.
    fn by(pid: u32) -> anyhow::Result<CpuUsage> {
        let stat =
            quire_node_util::process::stat(pid).with_context(|| format!("can't read /proc/{pid}/stat"))?;
        let ticks = (stat.utime + stat.stime) as f64;
        let mut switches = 0.0;
        for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
            // The thread may have exited.
            let Ok(status) = Status::from_file(thread?.path().join("status")) else { continue };
            switches += status.voluntary_ctxt_switches.unwrap_or(0) as f64;
            switches += status.nonvoluntary_ctxt_switches.unwrap_or(0) as f64;
        }
        Ok(CpuUsage { milliseconds: ticks / TICKS_PER_MILLISECOND, switches })
    }

    fn with(self, other: CpuUsage, join: impl Fn(f64, f64) -> f64) -> CpuUsage {
        let milliseconds = join(self.milliseconds, other.milliseconds);
        CpuUsage { milliseconds, switches: join(self.switches, other.switches) }
    }

    fn plus(self, other: CpuUsage) -> CpuUsage {
        self.with(other, |one, other| one + other)
    }
}

/// The usage by role.
#[derive(Clone, Copy, Serialize)]
pub(super) struct ClusterUsage {
    app: CpuUsage,
    leader: CpuUsage,
    followers: CpuUsage,
}

impl ClusterUsage {
    /// The usage so far. This process is the app.
    pub(super) fn so_far(testbed: &Testbed) -> anyhow::Result<ClusterUsage> {
        let mut usage = ClusterUsage {
            app: CpuUsage::by(std::process::id())?,
            leader: CpuUsage::default(),
            followers: CpuUsage::default(),
        };
        for node in &testbed.cluster.nodes {
            let pid = node.pid().with_context(|| format!("node {} has ended", node.id))?;
            let part = if node.id == testbed.leader { &mut usage.leader } else { &mut usage.followers };
            *part = part.plus(CpuUsage::by(pid.as_raw().unsigned_abs())?);
        }
        Ok(usage)
    }

    /// The usage per commit since `before`.
    pub(super) fn since(self, before: ClusterUsage, commits: f64) -> ClusterUsage {
        let each = |now: CpuUsage, before| now.with(before, |now, before| (now - before) / commits);
        ClusterUsage {
            app: each(self.app, before.app),
            leader: each(self.leader, before.leader),
            followers: each(self.followers, before.followers),
        }
    }

    /// CPU milliseconds and context switches, summed over the app and all nodes.
    pub(super) fn total(&self) -> (f64, f64) {
        let all = self.app.plus(self.leader).plus(self.followers);
        (all.milliseconds, all.switches)
    }
}
