//! The findings about jobs. They are hints, as the cluster and the app work regardless.

use super::responses::{Member, label_of};
use super::{FaultCause, Finding};
use quire_node_apps::jobs::{JobRun, JobStatus};
use quire_node_util::escape::quoted;

pub(super) fn check(job: &JobStatus, members: &[Member]) -> Option<Finding> {
    let (run, name) = (job.failure()?, quoted(&job.name));
    let advice =
        format!("See `quire app logs {name}`; if the job is gone for good, run `quire app remove {name}`");
    let finding = Finding::new(FaultCause::JobFailed, &describe_failure(job, run, members));
    Some(Finding { app: Some(job.name.clone()), ..finding }.at(&run.start.node).advise(&advice))
}

/// The sentence for a hint, an event and a notification.
pub(crate) fn describe_failure(job: &JobStatus, run: &JobRun, members: &[Member]) -> String {
    format!("job {} has failed on node {}: {}", job.name, label_of(members, &run.start.node), run.result)
}
