//! Lists the apps that have a record, a command or a claim, and finds the commands that are missing.

use super::command::Run;
use super::instances::instances;
use super::single::single_status;
use super::summary::status;
use super::{AppState, AppStatus};
use crate::record::{AppRecord, AppRecords};
use crate::{Ending, NodeApps};
use std::collections::{BTreeMap, BTreeSet};

/// Derives the status of each app. The result is sorted by name.
pub fn statuses(nodes: &BTreeMap<u64, NodeApps>, records: &AppRecords) -> Vec<AppStatus> {
    let runs = nodes.iter().flat_map(|(&id, node)| {
        node.runs.iter().chain(&node.departed).map(move |report| Run { id, node, report })
    });
    let is_expected =
        |run: &Run<'_>| records.get(&run.report.app).is_some_and(|it| it.nodes.contains_key(&run.id));
    let (one_offs, services): (Vec<_>, Vec<_>) = runs.partition(Run::is_one_off);
    let claimed = || nodes.values().flat_map(|node| &node.claims).map(|claim| &claim.app);
    let names: BTreeSet<&String> =
        services.iter().map(|run| &run.report.app).chain(claimed()).chain(records.keys()).collect();
    let mut all = Vec::new();
    for (name, single) in names.into_iter().flat_map(|name| [(name, true), (name, false)]) {
        let is_part = |run: &&Run<'_>| {
            run.report.app == *name
                && run.report.single == single
                && (!run.has_departed() || is_expected(run))
        };
        let runs: Vec<Run<'_>> = services.iter().filter(is_part).copied().collect();
        let declared = records.get(name).into_iter().flat_map(|record| &record.nodes);
        let mut declared = declared.filter(|(_, it)| it.has(single));
        let expected: Vec<u64> = declared.clone().map(|(id, _)| *id).collect();
        let mut rows = match single {
            false => instances(name, &runs, !expected.is_empty()),
            true if runs.is_empty() && expected.is_empty() && claimed().all(|app| app != name) => continue,
            true => vec![single_status(name, &runs, nodes, records.get(name).and_then(AppRecord::target))],
        };
        // A node that doesn't respond is reported as such.
        let is_stopped = |id: &&u64| {
            let is_accounted_for =
                |run: &Run<'_>| run.id == **id && matches!(run.report.ending, None | Some(Ending::Failed));
            let has_claim = |node: &NodeApps| single && node.claims.iter().any(|claim| claim.app == *name);
            // Commands with a default name may be different programs, such as a server and its worker.
            let is_missing = |run: &Run<'_>| {
                run.id == **id
                    && !single
                    && !run.report.is_named
                    && run.report.ending == Some(Ending::Stopped)
            };
            nodes.get(*id).is_some_and(|node| !has_claim(node)) && !runs.iter().any(is_accounted_for)
                || runs.iter().any(is_missing)
        };
        if let Some(first) = rows.first_mut() {
            first.stopped = expected.iter().filter(is_stopped).map(u64::to_string).collect();
            first.revert = records.get(name).filter(|_| single).and_then(|record| record.revert);
            first.optional = !single
                && declared.all(|(_, it)| it.is_optional)
                && runs.iter().all(|run| run.report.ending == Some(Ending::Stopped));
        }
        all.extend(rows);
    }
    excuse_workers(&mut all, &services);
    for run in one_offs {
        let status = status(&run.report.app, &[run], None);
        match status.state {
            AppState::CrashLooping => all.push(AppStatus { state: AppState::Failing, ..status }),
            // It is about to start its app, or to exit after it.
            AppState::Down => {}
            _ => all.push(status),
        }
    }
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all
}

/// A worker that waits is down only if its app runs on a node that has no such worker, or under a command of 0.4.0 or
/// earlier, which admits none.
fn excuse_workers(all: &mut [AppStatus], runs: &[Run<'_>]) {
    let admits = |app: &String| {
        runs.iter().any(|it| it.report.app == *app && it.report.since.is_some() && it.report.paths.is_some())
    };
    let running = all.iter().filter(|app| app.single && app.state == AppState::Running);
    let nodes: BTreeMap<_, _> =
        running.filter_map(|app| Some((app.name.clone(), app.node.clone()?))).collect();
    let apps: BTreeSet<_> = all.iter().filter(|app| app.single).map(|app| app.name.clone()).collect();
    for worker in all.iter_mut().filter(|it| it.state == AppState::Down && !it.standby.is_empty()) {
        let is_due = |app| {
            apps.contains(app) && nodes.get(app).is_none_or(|node| worker.ready.contains(node) && admits(app))
        };
        if worker.with.as_ref().is_some_and(is_due) {
            worker.state = AppState::Moving;
        }
    }
}
