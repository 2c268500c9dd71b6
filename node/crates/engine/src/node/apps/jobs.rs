//! This node's table of the cluster's jobs ([`quire_node_apps::jobs`]).
//!
//! `DIR/jobs` has the table as JSON. If it can't be read, the node gets the table from the other members again.

use crate::node::Node;
use crate::runtime::clock;
use quire_node_apps::RunReport;
use quire_node_apps::jobs::JobTable;
use quire_node_util::files::replace_file;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::watch;
use tracing::warn;

#[derive(Debug)]
pub(crate) struct LocalJobs {
    path: PathBuf,
    table: watch::Sender<JobTable>,
}

impl LocalJobs {
    pub(crate) fn load(directory: &Path) -> LocalJobs {
        let path = directory.join("jobs");
        let table = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        LocalJobs { path, table: watch::Sender::new(table.unwrap_or_default()) }
    }

    pub(crate) fn table(&self) -> JobTable {
        self.table.borrow().clone()
    }

    /// Writes the file. Blocks.
    fn store(&self) -> io::Result<()> {
        replace_file(&self.path, &serde_json::to_vec(&self.table())?)
    }
}

impl Node {
    /// Records the start or the end of a job. Its runner must still count as connected.
    pub(crate) fn observe_job(&self, report: &RunReport) {
        self.jobs.table.send_if_modified(|table| table.observe(self.id(), clock::unix_millis(), report));
    }

    /// Takes what other members know of the jobs, and concludes the runs that were lost on this machine.
    pub fn merge_jobs<'a>(&self, others: impl Iterator<Item = &'a JobTable>) {
        self.jobs.table.send_if_modified(|table| {
            let mut has_changed = false;
            for other in others {
                has_changed |= table.merge(other);
            }
            let connected = self.apps.connected(|run| run.with.is_some());
            table.abandon_lost(self.id(), clock::unix_millis(), &connected) || has_changed
        });
    }

    /// Forgets the job with this name, and the jobs of the app with this name. Returns whether there were any.
    pub fn remove_jobs(&self, name: &str) -> bool {
        self.jobs.table.send_if_modified(|table| table.remove(self.id(), clock::unix_millis(), name))
    }
}

/// Writes the file after each change, for as long as the node runs. So a stalled disk delays neither a job nor the status.
pub(crate) async fn keep_stored(node: Arc<Node>) {
    let (mut changes, mut has_failed) = (node.jobs.table.subscribe(), false);
    // A job may have reported before this task has begun.
    if !changes.borrow().is_empty() {
        changes.mark_changed();
    }
    while changes.changed().await.is_ok() {
        let task_node = node.clone();
        let error = node.context().on_thread(move || task_node.jobs.store()).await.ok().and_then(Result::err);
        if let Some(error) = error.as_ref().filter(|_| !has_failed) {
            warn!(
                "can't write {}, so only other members keep the jobs' results: {error}",
                node.jobs.path.display()
            );
        }
        has_failed = error.is_some();
    }
}
