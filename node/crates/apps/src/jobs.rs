//! The last run of each job that has a name: a `quire run --with APP --app NAME` without `--restart`.
//!
//! The node beside a job derives its runs from its runner's reports. Each node has a [`JobTable`] with all jobs of the
//! cluster, and merges the tables in the other members' reports into it. So a result outlasts a move and its machine, and
//! a job that fails for lack of a quorum is recorded too. Of two records of a job, the one that was written later wins.
//!
//! Times are milliseconds since 1970, by the clock of the job's machine.

use crate::{AppStatus, NodeApps, RunReport};
use quire_node_util::text::truncate;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The number of jobs that are kept, including removed ones. Each report between nodes has them all.
const MAX_JOBS: usize = 200;
/// Longer results are truncated.
const MAX_RESULT_BYTES: usize = 300;

/// A job in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobStatus {
    /// The job's name.
    pub name: String,
    /// The app that it belongs to.
    pub app: String,
    /// The run that is under way.
    pub running: Option<JobStart>,
    /// The last run that has ended.
    pub last: Option<JobRun>,
    /// When a run last succeeded.
    pub last_success: Option<u64>,
    /// How many runs have failed since then.
    pub failures: u64,
}

/// Identifies a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobStart {
    /// The id of its node.
    pub node: String,
    /// When it began.
    pub started: u64,
}

/// A run that has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobRun {
    /// Where and when it began. In JSON, its keys are beside the others.
    #[serde(flatten)]
    pub start: JobStart,
    /// When it ended; `None` if nobody has seen its end.
    pub ended: Option<u64>,
    /// Whether it has failed, or may be incomplete.
    pub failed: bool,
    /// Why it has ended, as shown to the user.
    pub result: String,
}

/// What a node knows of all jobs, by their names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobTable(BTreeMap<String, JobRecord>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct JobRecord {
    /// A hybrid logical clock, and the node that has written the record. It exceeds that of the record which it replaced.
    version: (u64, u64),
    /// `None` if the job was removed. Without this record, other nodes would bring it back.
    job: Option<JobStatus>,
}

impl JobStatus {
    /// The last run, if that has failed.
    pub fn failure(&self) -> Option<&JobRun> {
        self.last.as_ref().filter(|run| run.failed)
    }

    fn finish(&mut self, run: JobRun) {
        // A run that overlaps this one is recorded again with its next report.
        self.running = None;
        // The runner's last report may follow a guess that its run was lost.
        if self.failure().is_some_and(|last| last.start == run.start) {
            self.failures = self.failures.saturating_sub(1);
        }
        match run.failed {
            true => self.failures = self.failures.saturating_add(1),
            false => (self.failures, self.last_success) = (0, run.ended),
        }
        self.last = Some(run);
    }

    /// Counts the run that is under way as failed.
    fn abandon(&mut self, result: &str) {
        if let Some(start) = self.running.clone() {
            self.finish(JobRun { start, ended: None, failed: true, result: result.into() });
        }
    }
}

/// The app of a runner that is a job with a name. A command without a name may be anything, such as a shell.
fn app_of(report: &RunReport) -> Option<&str> {
    report.with.as_deref().filter(|_| report.is_named && !report.is_service)
}

impl JobTable {
    /// Whether it has no records.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn jobs(&self) -> impl Iterator<Item = &JobStatus> {
        self.0.values().filter_map(|record| record.job.as_ref())
    }

    /// Records what the report of a runner on `node` says. Returns whether the table has changed.
    pub fn observe(&mut self, node: u64, now: u64, report: &RunReport) -> bool {
        let Some(app) = app_of(report) else { return false };
        let mut job = self.jobs().find(|job| job.name == report.app).cloned().unwrap_or_default();
        let start = |started| JobStart { node: node.to_string(), started };
        let own = job.running.as_ref().filter(|it| it.node == node.to_string()).map(|it| it.started);
        match (report.ending, report.exits.first(), report.since) {
            (Some(_), Some(exit), _) => job.finish(JobRun {
                start: start(exit.time.saturating_sub(exit.uptime_ms)),
                ended: Some(exit.time),
                failed: true,
                result: truncate(&exit.reason, MAX_RESULT_BYTES),
            }),
            (Some(_), None, Some(since)) => job.finish(JobRun {
                start: start(since),
                ended: Some(now),
                failed: false,
                result: "exit status: 0".into(),
            }),
            // Of runs that overlap, the later one is shown.
            (None, _, Some(since)) if own.is_none_or(|started| started < since) => {
                job.running = Some(start(since));
            }
            // That includes a job that is skipped on a standby.
            _ => return false,
        }
        (job.name, job.app) = (report.app.clone(), app.to_owned());
        self.write(node, now, &report.app, Some(job));
        true
    }

    /// Counts the runs on `node` as failed whose runner isn't among `connected`. Returns whether there were any.
    pub fn abandon_lost(&mut self, node: u64, now: u64, connected: &[RunReport]) -> bool {
        let is_lost = |job: &&JobStatus| {
            job.running.as_ref().is_some_and(|running| running.node == node.to_string())
                && !connected.iter().any(|report| report.app == job.name && app_of(report).is_some())
        };
        let lost = Vec::from_iter(self.jobs().filter(is_lost).cloned());
        for mut job in lost.iter().cloned() {
            job.abandon("its `quire run` or its node has ended during the run");
            self.write(node, now, &job.name.clone(), Some(job));
        }
        !lost.is_empty()
    }

    /// Removes the job with this name, and the jobs of the app with this name. Returns whether there were any.
    pub fn remove(&mut self, node: u64, now: u64, name: &str) -> bool {
        let selected = self.jobs().filter(|job| job.name == name || job.app == name);
        let names = Vec::from_iter(selected.map(|job| job.name.clone()));
        names.iter().for_each(|name| self.write(node, now, name, None));
        !names.is_empty()
    }

    /// Takes the later records of another table. Returns whether this one has changed.
    pub fn merge(&mut self, other: &JobTable) -> bool {
        let mut taken = Vec::new();
        for (name, record) in &other.0 {
            if self.0.get(name).is_none_or(|known| known.version < record.version) {
                self.0.insert(name.clone(), record.clone());
                taken.push(name);
            }
        }
        self.evict();
        taken.into_iter().any(|name| self.0.contains_key(name))
    }

    fn write(&mut self, node: u64, now: u64, name: &str, job: Option<JobStatus>) {
        let record = self.0.entry(name.to_owned()).or_default();
        *record = JobRecord { version: (now.max(record.version.0.saturating_add(1)), node), job };
        self.evict();
    }

    /// Drops the oldest records beyond the limit.
    fn evict(&mut self) {
        while self.0.len() > MAX_JOBS {
            let oldest = self.0.iter().min_by_key(|(_, record)| record.version).map(|(name, _)| name.clone());
            self.0.remove(&oldest.unwrap_or_default());
        }
    }
}

/// The status of all jobs, by name, from the reports of the members that respond.
pub fn statuses(nodes: &BTreeMap<u64, NodeApps>, apps: &[AppStatus]) -> Vec<JobStatus> {
    let mut table = JobTable::default();
    nodes.values().for_each(|node| _ = table.merge(&node.jobs));
    let mut jobs = Vec::from_iter(table.jobs().cloned());
    for job in &mut jobs {
        let Some(JobStart { node, .. }) = &job.running else { continue };
        // A job doesn't outlast its app's claim. A node that responds records that itself.
        let has_moved = |app: &AppStatus| {
            app.single && app.name == job.app && app.node.as_ref().is_some_and(|active| active != node)
        };
        if apps.iter().any(has_moved) && !nodes.keys().any(|id| id.to_string() == *node) {
            job.abandon("its node has stopped responding during the run");
        }
    }
    jobs
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Ending, ExitRecord};

    fn report(since: Option<u64>, ending: Option<Ending>) -> RunReport {
        let with = Some("shop".into());
        RunReport { app: "shop.mail".into(), with, is_named: true, since, ending, ..RunReport::default() }
    }

    fn failure(started: u64, time: u64) -> RunReport {
        let exit =
            ExitRecord { uptime_ms: time - started, ..ExitRecord::failure(time, "exit status: 1".into()) };
        RunReport { exits: vec![exit], ..report(None, Some(Ending::Failed)) }
    }

    fn only(table: &JobTable) -> &JobStatus {
        let [job] = Vec::from_iter(table.jobs()).try_into().unwrap();
        job
    }

    #[test]
    fn a_failure_lasts_until_a_run_succeeds() {
        let mut table = JobTable::default();
        for started in [10, 20] {
            assert!(table.observe(1, started, &report(Some(started), None)));
            assert!(!table.observe(1, started + 1, &report(Some(started), None)));
            table.observe(1, started + 5, &failure(started, started + 5));
        }
        table.observe(1, 30, &report(Some(30), None));
        let job = only(&table);
        assert_eq!(
            (job.failures, job.failure().unwrap().start.started, job.running.is_some()),
            (2, 20, true)
        );
        table.observe(1, 35, &report(Some(30), Some(Ending::Retired)));
        let job = only(&table);
        assert_eq!((job.failures, job.failure(), job.last_success, &job.running), (0, None, Some(35), &None));
    }

    #[test]
    fn skipped_runs_workers_and_commands_without_a_name_are_not_recorded() {
        let failed = failure(1, 2);
        let (worker, unnamed) =
            (RunReport { is_service: true, ..failed.clone() }, RunReport { is_named: false, ..failed });
        for report in [report(None, Some(Ending::Retired)), worker, unnamed] {
            assert!(!JobTable::default().observe(1, 2, &report));
        }
    }

    #[test]
    fn a_later_run_wins_even_if_its_clock_is_behind() {
        let (mut first, mut second) = (JobTable::default(), JobTable::default());
        first.observe(1, 1000, &report(Some(999), Some(Ending::Retired)));
        assert!(second.merge(&first));
        second.observe(2, 20, &failure(10, 20));
        assert!(!second.merge(&first) && first.merge(&second));
        assert_eq!(only(&first).failures, 1);
        assert!(first.remove(1, 0, "shop") && !first.merge(&second) && second.merge(&first));
        assert_eq!(second.jobs().count(), 0);
    }

    #[test]
    fn a_run_that_is_lost_has_failed() {
        let (mut table, running) = (JobTable::default(), report(Some(10), None));
        table.observe(1, 10, &running);
        let failures = |active: &str| {
            let node = NodeApps { jobs: table.clone(), ..NodeApps::default() };
            let app = AppStatus {
                name: "shop".into(),
                single: true,
                node: Some(active.into()),
                ..Default::default()
            };
            statuses(&BTreeMap::from([(2, node)]), &[app])[0].failures
        };
        assert_eq!([failures("1"), failures("2")], [0, 1]);

        assert!(!table.abandon_lost(2, 11, &[]) && !table.abandon_lost(1, 11, &[running]));
        assert!(table.abandon_lost(1, 11, &[]));
        assert_eq!((only(&table).failures, &only(&table).running), (1, &None));
        // Its runner reconnects.
        table.observe(1, 12, &failure(10, 12));
        assert_eq!((only(&table).failures, only(&table).failure().unwrap().ended), (1, Some(12)));
    }

    #[test]
    fn the_oldest_jobs_are_dropped_for_good() {
        let (mut table, mut first) = (JobTable::default(), None);
        for at in 0..=MAX_JOBS as u64 {
            table.observe(1, at + 1, &RunReport { app: at.to_string(), ..failure(0, at) });
            first.get_or_insert_with(|| table.clone());
        }
        assert!(!table.merge(&first.unwrap()));
        assert_eq!((table.0.len(), table.0.contains_key("0")), (MAX_JOBS, false));
    }

    #[test]
    fn the_stored_format_is_read() {
        let stored = r#"{"shop.mail":{"version":[15,1],"job":{"name":"shop.mail","app":"shop","running":null,"last":{"node":"1","started":10,"ended":15,"failed":true,"result":"exit status: 1"},"last_success":null,"failures":1}}}"#;
        let mut table = JobTable::default();
        table.observe(1, 15, &failure(10, 15));
        assert_eq!(serde_json::from_str::<JobTable>(stored).unwrap(), table);
    }
}
