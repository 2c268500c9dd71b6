//! What this command knows to be broken. Each report to the node carries the list, and the verdict shows it.
//!
//! A fault is listed for as long as its [`RaisedFault`] exists. So it can't outlive the task, the request or the run of
//! the app that has found it. Like standard error, the list belongs to the process.

use quire_node_apps::{AppFault, ExitRecord};
use quire_node_core::faults::{FaultCause, Severity};
use quire_node_engine::runtime::clock::unix_millis;
use quire_node_util::lock::lock;
use quire_node_util::text::truncate;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::sleep;

/// The length of a fault's text, so that a report fits into one message.
const MAX_PROBLEM_BYTES: usize = 700;
/// The same for a remedy, whose commands repeat paths.
const MAX_REMEDY_BYTES: usize = 1400;
/// A shorter wait is ordinary.
const WARN_AFTER: Duration = Duration::from_secs(2);
/// How long clients may wait before that counts as a failure, like a stalled commit.
pub const STALL_TIME: Duration = Duration::from_secs(5);
/// The remedy if none is known.
pub const SEE_OUTPUT: &str = "See the output of its `quire run` there";

static FAULTS: Mutex<BTreeMap<u64, AppFault>> = Mutex::new(BTreeMap::new());
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// Keeps a fault in the list, until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct RaisedFault(u64);

impl Drop for RaisedFault {
    fn drop(&mut self) {
        lock(&FAULTS).remove(&self.0);
    }
}

/// An error whose remedy the status can show apart from its problem.
#[derive(Debug, thiserror::Error)]
#[error("{problem}. {remedy}")]
pub struct Remediable {
    /// What is wrong.
    pub problem: String,
    /// What to do.
    pub remedy: String,
}

impl Remediable {
    /// The remedy, unless a report would truncate it. Part of a command may do something else than the whole.
    pub fn reported_remedy(&self) -> &str {
        if self.remedy.len() < MAX_REMEDY_BYTES { &self.remedy } else { SEE_OUTPUT }
    }
}

/// An error's problem with its context, and its remedy if it is [`Remediable`].
pub fn explain(error: &anyhow::Error) -> (String, Option<String>) {
    let (mut problems, mut remedy) = (Vec::new(), None);
    for link in error.chain() {
        match link.downcast_ref::<Remediable>() {
            Some(found) => {
                problems.push(found.problem.clone());
                remedy = Some(found.reported_remedy().to_owned());
            }
            None => problems.push(link.to_string()),
        }
    }
    (truncate(&problems.join(": "), MAX_PROBLEM_BYTES), remedy)
}

/// The exit of a command that ends with this error.
pub fn exit_of(error: &anyhow::Error) -> ExitRecord {
    let (reason, remedy) = explain(error);
    ExitRecord { remedy, ..ExitRecord::failure(unix_millis(), reason) }
}

/// Lists a fault. `problem` says what is wrong, and `remedy` what to do.
pub fn raise(cause: FaultCause, problem: &str, remedy: &str) -> RaisedFault {
    raise_at(cause.severity(), cause, problem, remedy)
}

/// Lists an error as a fault.
pub fn raise_error(cause: FaultCause, error: &anyhow::Error) -> RaisedFault {
    let (problem, remedy) = explain(error);
    raise(cause, &problem, remedy.as_deref().unwrap_or(SEE_OUTPUT))
}

/// Lists a fault with another level than that of its cause.
pub fn raise_at(level: Severity, cause: FaultCause, problem: &str, remedy: &str) -> RaisedFault {
    let id = NEXT_ID.fetch_add(1, Relaxed);
    let (problem, remedy) = (truncate(problem, MAX_PROBLEM_BYTES), truncate(remedy, MAX_REMEDY_BYTES));
    lock(&FAULTS).insert(id, AppFault { cause, level, problem, remedy: Some(remedy) });
    RaisedFault(id)
}

/// Awaits `work`. While that takes long, lists a fault: first as a warning, and fully once `limit` has passed.
pub async fn while_waiting<T>(
    cause: FaultCause,
    problem: &str,
    remedy: &str,
    limit: Duration,
    work: impl Future<Output = T>,
) -> T {
    let escalate = async {
        sleep(WARN_AFTER).await;
        let _warning = raise_at(Severity::Warning, cause, problem, remedy);
        sleep(limit.saturating_sub(WARN_AFTER)).await;
        let _fault = raise(cause, problem, remedy);
        std::future::pending().await
    };
    tokio::select! {
        biased;
        result = work => result,
        never = escalate => never,
    }
}

/// The worst fault of each cause; of equal ones, the oldest.
pub fn current() -> Vec<AppFault> {
    let (faults, mut causes) = (lock(&FAULTS), BTreeSet::new());
    let mut all = Vec::from_iter(faults.values());
    all.sort_by_key(|fault| Reverse(fault.level));
    all.into_iter().filter(|fault| causes.insert(fault.cause)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_reported_whole_or_not_at_all() {
        for length in MAX_REMEDY_BYTES - 20..MAX_REMEDY_BYTES + 20 {
            let remedy = format!("`mv a {}`", "b".repeat(length));
            let (_, reported) =
                explain(&Remediable { problem: String::new(), remedy: remedy.clone() }.into());
            assert!([&remedy, SEE_OUTPUT].contains(&reported.unwrap().as_str()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_is_a_warning_and_then_a_fault_until_it_ends() {
        // No other test raises this cause.
        let cause = FaultCause::NoReport;
        let levels = || Vec::from_iter(current().iter().filter(|it| it.cause == cause).map(|it| it.level));
        let work = async {
            for expected in [&[][..], &[Severity::Warning], &[Severity::Degraded]] {
                assert_eq!(levels(), expected);
                sleep(Duration::from_secs(3)).await;
            }
        };
        tokio::join!(
            while_waiting(cause, "slow", "", STALL_TIME, work),
            while_waiting(cause, "", "", STALL_TIME, sleep(STALL_TIME))
        );
        assert_eq!(levels(), []);
    }
}
