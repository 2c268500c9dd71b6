//! Evaluates this node's verdict in the background, for those who can't wait for the members to respond.

use super::responses::MemberList;
use super::survey::{PROBE_TIMEOUT, survey};
use super::{FaultCause, Finding};
use quire_node_engine::node::Node;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The pause between two evaluations. Reports grow with the number of databases, so each of those adds to the pause.
const MIN_PAUSE: Duration = Duration::from_secs(2);
const PAUSE_PER_DATABASE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// An older evaluation proves nothing. This exceeds the longest pause and the timeouts of two evaluations.
const MAX_AGE: Duration = Duration::from_secs(30);

/// The latest evaluation; `None` before the first one. The channel closes when the node stops serving HTTP.
pub type Evaluations = watch::Receiver<Option<Arc<Evaluation>>>;

/// The response of `/nodes?nonvoters&ver=2&details` at one time.
#[derive(Debug)]
pub struct Evaluation {
    /// When the members were asked.
    pub began: Instant,
    /// The members, the apps and the verdict.
    pub list: MemberList,
}

/// Publishes evaluations until `closed` is set.
pub(crate) async fn run(
    node: Arc<Node>,
    latest: watch::Sender<Option<Arc<Evaluation>>>,
    mut closed: watch::Receiver<bool>,
) {
    let evaluate = async {
        loop {
            let began = Instant::now();
            let list = survey(&node, PROBE_TIMEOUT).await;
            let reports = list.nodes.iter().filter_map(|member| member.details.as_ref());
            let databases = reports.map(|report| report.database_count).max().unwrap_or(0);
            latest.send_replace(Some(Arc::new(Evaluation { began, list })));
            let pause = MIN_PAUSE + PAUSE_PER_DATABASE * u32::try_from(databases).unwrap_or(u32::MAX);
            tokio::time::sleep(pause.min(MAX_PAUSE)).await;
        }
    };
    tokio::select! {
        () = evaluate => {}
        _ = closed.wait_for(|is_closed| *is_closed) => {}
    }
}

/// The findings of the latest evaluation. If that is missing or stale, one finding says so.
pub(crate) fn findings(evaluations: &Evaluations) -> Vec<Finding> {
    let latest = evaluations.borrow().clone().filter(|latest| latest.began.elapsed() < MAX_AGE);
    let findings = latest.and_then(|latest| Some(latest.list.verdict.as_ref()?.findings.clone()));
    findings.unwrap_or_else(|| vec![Finding::new(FaultCause::NoReport, "this node has no recent verdict")])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::{RaftView, Severity, assess};

    #[test]
    fn a_missing_or_stale_evaluation_is_degraded() {
        let (latest, evaluations) = watch::channel(None);
        let levels = || Vec::from_iter(findings(&evaluations).iter().map(|it| it.level));
        assert_eq!(levels(), [Severity::Degraded]);
        for (age, expected) in [(Duration::ZERO, &[][..]), (MAX_AGE, &[Severity::Degraded])] {
            let mut list = assess(&RaftView::default(), Vec::new());
            list.verdict.as_mut().unwrap().findings.clear();
            latest.send_replace(Some(Arc::new(Evaluation { began: Instant::now() - age, list })));
            assert_eq!(levels(), expected);
        }
    }
}
