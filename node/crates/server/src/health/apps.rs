//! The findings about apps.

use super::responses::{Member, label_of};
use super::{FaultCause, FaultKind, Finding, Severity};
use quire_node_apps::{AppFault, AppState, AppStatus, FilesReport, OnNode, printable};
use quire_node_util::escape::quoted;

fn finding(app: &AppStatus, cause: FaultCause, what: &str) -> Finding {
    let finding = Finding::new(cause, &format!("app {} {what}", app.name));
    // A later version may report a cause that this one doesn't know.
    Finding { kind: FaultKind::App, app: Some(app.name.clone()), ..finding }
}

pub(super) fn check(app: &AppStatus, members: &[Member], findings: &mut Vec<Finding>) {
    use FaultCause::*;
    let name = &app.name;
    let fault = |cause, what: &str| finding(app, cause, what);
    let labels = |ids: &[String]| Vec::from_iter(ids.iter().map(|id| label_of(members, id))).join(", ");
    let see_output = app.exits.first().map_or("See the output of its `quire run`".into(), |exit| {
        let (node, why) = (label_of(members, &exit.node), &exit.item.reason);
        format!(
            "See its output on node {node}, where it last exited ({why}): `quire app logs {}`",
            quoted(name)
        )
    });
    let restart = restart_advice(app, members);
    findings.extend(app.revert.map(|revert| {
        fault(AppReverting, "is stopped for a revert")
            .advise(&format!("If that was interrupted, {}", revert.remedy(name)))
    }));
    let adds_path = |fault: &AppFault| fault.cause == PathsDiffer && fault.level == Severity::Warning;
    match app.state {
        _ if app.revert.is_some() => {}
        AppState::Running | AppState::Moving | AppState::Unhealthy => {}
        // Otherwise an app that fails at every start would be healthy most of the time.
        AppState::Starting if app.recent_failures > 0 => {
            let what = "has failed recently, and hasn't passed its health check since it restarted";
            findings.push(fault(AppFailing, what).advise(&see_output));
        }
        AppState::Starting if app.is_settling => {}
        AppState::Starting => findings.push(fault(AppStarting, "hasn't passed its health check yet")),
        AppState::Failing => {
            findings.push(fault(AppFailing, "has failed repeatedly").warn_if(true).advise(&see_output))
        }
        AppState::CrashLooping => findings.push(fault(AppFailing, "is crash-looping").advise(&see_output)),
        // Its start script may be waiting for `quire status` to succeed.
        AppState::Down if app.optional => {
            findings.push(fault(AppDown, "is down").warn_if(true).advise(&restart))
        }
        AppState::Down
            if app.service && app.standby.is_empty() && (app.exits.is_empty() || !app.stopped.is_empty()) =>
        {
            findings.push(fault(AppDown, "is down").advise(&restart));
        }
        AppState::Down if app.ready.is_empty() && app.faults.iter().any(|it| adds_path(&it.item)) => {
            let wait = "Standbys with an added path wait up to a minute for the machine that ran the app last. Then one \
                        of them imports its own content";
            findings.push(fault(AppDown, "is down").advise(&format!("{wait}. {see_output}")));
        }
        AppState::Down => findings.push(fault(AppDown, "is down").advise(&see_output)),
    }
    for it in &app.faults {
        let AppFault { cause, level, problem, remedy } = &it.item;
        // A standby with an added path isn't ready, which matters only if no other one is.
        let is_spare = adds_path(&it.item) && !app.ready.is_empty();
        let level = if is_spare { Severity::Ok } else { *level };
        let node = label_of(members, &it.node);
        let what = match level {
            Severity::Ok => format!("on node {node}: {problem}"),
            _ if *cause == AppStarting => format!("is starting on node {node}: {problem}"),
            _ => format!("has a fault on node {node}: {problem}"),
        };
        let advice = remedy.as_deref().map(printable);
        findings.push(Finding { level, advice, ..fault(*cause, &what).at(&it.node) });
    }
    let lost_standby = |cause, what: &str, ids: &[String]| match has_lost_standbys(app) {
        true => fault(cause, &format!("{what} on node {}, and has no standby left", labels(ids))),
        false => fault(cause, &format!("{what} on node {}", labels(ids))).warn_if(true),
    };
    if !app.failed_starts.is_empty() {
        let advice = format!(
            "See `quire app logs {}`. Fix that, then try `quire app move {name} --to NODE`",
            quoted(name)
        );
        findings
            .push(lost_standby(AppFailedToStart, "has failed to start", &app.failed_starts).advise(&advice));
    }
    findings.extend(
        app.moving_to
            .iter()
            .map(|to| fault(AppMoving, &format!("is moving to node {}", label_of(members, to)))),
    );
    if !app.stopped.is_empty() {
        findings.push(lost_standby(CommandStopped, "is stopped", &app.stopped).advise(&restart));
    }
    if let Some(first) = app.untried.first()
        && app.state == AppState::Running
    {
        let what = format!("is untried on node {}", labels(&app.untried));
        let command = format!("quire app move {} --to {}", quoted(name), quoted(&label_of(members, first)));
        findings.push(fault(StandbyUntried, &what).advise(&format!("Rehearse a failover with `{command}`")));
    }
    if !app.outdated.is_empty() {
        let what = format!("runs another version of Quire than its node {}", labels(&app.outdated));
        findings.push(fault(CommandOutdated, &what).advise("Restart its `quire run`"));
    }
    if app.unreplicated.iter().any(|paths| !paths.item.databases.is_empty()) {
        // The first database may name the app.
        let keep_name = if app.single {
            format!(", on the active machine last, and keep the app's name with --single={name}")
        } else {
            "".into()
        };
        let advice = format!("Name them with --db or --dir{keep_name}");
        findings.push(fault(DatabaseUnreplicated, "writes databases that aren't replicated").advise(&advice));
    }
    app.files.iter().for_each(|files| check_files(app, files, members, findings));
}

/// What to do about a runner that is missing.
fn restart_advice(app: &AppStatus, members: &[Member]) -> String {
    let Some(leader) = members.iter().find(|member| member.leader) else {
        // A runner can't report before its node has a leader.
        return "Its `quire run` may only be waiting for a leader".into();
    };
    let archive = leader.details.as_ref().and_then(|report| report.archive.as_ref());
    let may_be_ahead = archive.is_some_and(|archive| archive.foreign || archive.complete_until.is_none());
    // Loading the archive's newer state would overwrite what the app has committed meanwhile.
    if may_be_ahead && app.state == AppState::Down {
        return "After `quire recover`, keep it stopped until the archive is up to date, as that may have newer data. \
                Without a recovery, start its `quire run`"
            .into();
    }
    format!("Start its `quire run`, or, if that is gone for good, run `quire app remove {}`", app.name)
}

fn check_files(
    app: &AppStatus,
    files: &OnNode<FilesReport>,
    members: &[Member],
    findings: &mut Vec<Finding>,
) {
    let (id, node, files) = (&files.node, label_of(members, &files.node), &files.item);
    if let Some(why) = &files.problem {
        let what = format!("has a fault in its files on node {node}: {why}");
        findings.push(finding(app, FaultCause::FilesFailing, &what).at(id));
    }
    if let Some((directory, aside)) = &files.lost_import {
        let what = format!(
            "doesn't use files that node {node} had in {directory}, as they were never replicated from there"
        );
        let (directory, aside) = (quoted(directory), quoted(aside));
        // A plain `cp` would overwrite the app's files, and write through the links to its databases.
        let advice = format!(
            "Check whether they are merely outdated, as after a new data directory. \
             To use them, run `quire app move {} --to {id}`, and there, as the app's user, \
             `cp -rT --backup=numbered {aside} {directory}`; a file that this replaces stays as NAME.~1~. \
             Once that has succeeded, or to discard them, run `rm -r {aside}` there",
            quoted(&app.name)
        );
        findings.push(finding(app, FaultCause::ImportLost, &what).at(id).advise(&advice));
    }
    // The worst comes first.
    if let Some(file) = files.skipped.first() {
        let advice = "Fix that, or add --ignore if the file needn't fail over";
        let level = if file.is_special { Severity::Ok } else { FaultCause::FileSkipped.severity() };
        let what = match file.is_stored {
            true => format!("may lose the file {} in a failover, as that is {}", file.path, file.reason),
            false => format!("has skipped the file {}, which is {}", file.path, file.reason),
        };
        findings
            .push(Finding { level, ..finding(app, FaultCause::FileSkipped, &what).at(id).advise(advice) });
    }
    let is_failing = matches!(app.state, AppState::CrashLooping | AppState::Unhealthy);
    if !files.lock_files.is_empty() && (is_failing || app.failed_starts.contains(id)) {
        let what =
            format!("was started on node {node} with replicated lock files: {}", files.lock_files.join(", "));
        let advice = "If they make it fail, add --ignore for them on all machines, and then delete them";
        findings.push(finding(app, FaultCause::LockFiles, &what).at(id).advise(advice));
    }
}

/// Whether a `--single` app should have standbys, but none of them can take over.
pub(super) fn has_lost_standbys(app: &AppStatus) -> bool {
    let has_losses = !app.stopped.is_empty() || !app.failed_starts.is_empty();
    app.single && has_losses && app.standby.iter().all(|id| app.failed_starts.contains(id))
}

/// Whether a failover would start what a move has just gone back from.
pub(super) fn is_pinned(app: &AppStatus) -> bool {
    app.faults.iter().any(|fault| fault.item.cause == FaultCause::ReleasePinned)
}

/// Whether the app makes the verdict `degraded`.
pub(crate) fn is_degraded(app: &AppStatus) -> bool {
    let mut findings = Vec::new();
    check(app, &[], &mut findings);
    findings.iter().any(|finding| finding.level >= Severity::Degraded)
}

/// Says that an app's commits fail: they are refused, or wait for files that its machine doesn't store.
pub(super) fn failing_writes(app: &AppStatus) -> Option<String> {
    let is_active = |node: &String| app.node.as_ref() == Some(node);
    let stops_writes = |fault: &AppFault| match fault.cause {
        FaultCause::FilesSlow => fault.level >= Severity::Degraded,
        cause => cause == FaultCause::WritesRefused,
    };
    let fails = app.files.iter().any(|files| is_active(&files.node) && files.item.problem.is_some())
        || app.faults.iter().any(|fault| is_active(&fault.node) && stops_writes(&fault.item));
    fails.then(|| format!("writes of app {} may fail", printable(&app.name)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quire_node_engine::cluster::report::MemberReport;
    use quire_node_engine::node::archived::ArchiveStatus;

    #[test]
    fn removing_an_app_is_advised_only_under_a_leader() {
        let app =
            AppStatus { single: true, service: true, stopped: vec!["1".into()], ..AppStatus::default() };
        for leader in [true, false] {
            let mut findings = Vec::new();
            check(&app, &[Member { leader, ..Member::default() }], &mut findings);
            assert_eq!(format!("{findings:?}").contains("quire app remove"), leader, "{findings:?}");
        }
    }

    /// The rest of a recovery would overwrite the app's commits.
    #[test]
    fn starting_an_app_is_not_advised_while_the_archive_may_be_ahead() {
        let is_advised = |state, complete_until, foreign| {
            let mut archive = ArchiveStatus::default();
            (archive.complete_until, archive.foreign) = (complete_until, foreign);
            let details = Some(MemberReport { archive: Some(archive), ..MemberReport::default() });
            let app = AppStatus {
                state,
                single: true,
                service: true,
                stopped: vec!["1".into()],
                ..AppStatus::default()
            };
            let mut findings = Vec::new();
            check(&app, &[Member { leader: true, details, ..Member::default() }], &mut findings);
            format!("{findings:?}").contains("Start its `quire run`")
        };
        assert!(is_advised(AppState::Down, Some(1), false));
        assert!(!is_advised(AppState::Down, None, false));
        assert!(!is_advised(AppState::Down, Some(1), true));
        assert!(is_advised(AppState::Running, None, false));
    }
}
