//! The jobs in `quire status`.

use quire_node_apps::jobs::{JobRun, JobStart, JobStatus};
use quire_node_apps::printable;
use quire_node_engine::runtime::clock;
use quire_node_server::health::responses::{Member, label_of};

/// The table of jobs, with the last run of each. Empty if there are no jobs.
pub(super) fn lines(jobs: &[JobStatus], members: &[Member]) -> Vec<String> {
    if jobs.is_empty() {
        return Vec::new();
    }
    let time = |millis: u64| clock::rfc3339(millis / 1000);
    let row = |name: &str, state: &str, node: &str, started: &str, result: &str| {
        format!("{name:<20} {state:<14} {node:<12} {started:<21} {result}")
    };
    let run_row = |name: &str, state: &str, start: &JobStart, result: &str| {
        row(name, state, &label_of(members, &start.node), &time(start.started), result)
    };
    let mut lines = vec![String::new(), row("job", "last run", "node", "started", "result")];
    for job in jobs {
        if let Some(run) = &job.last {
            let state = if run.failed { "failed" } else { "succeeded" };
            lines.push(run_row(&job.name, state, &run.start, &result(run)));
        }
        if job.failures > 1 {
            let success = job.last_success.map_or("no run is known to have succeeded".into(), |at| {
                format!("the last success was at {}", time(at))
            });
            lines.push(format!("  {} runs in a row have failed; {success}", job.failures));
        }
        lines.extend(job.running.iter().map(|start| run_row(&job.name, "running", start, "-")));
    }
    lines.iter().map(|line| printable(line)).collect()
}

fn result(run: &JobRun) -> String {
    match run.ended.map(|ended| ended.saturating_sub(run.start.started)) {
        Some(millis) => format!("after {:.1} s: {}", millis as f64 / 1000.0, run.result),
        None => run.result.clone(),
    }
}
