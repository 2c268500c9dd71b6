//! The findings about apps.

use super::responses::{Member, label_of};
use super::{Finding, Severity};
use quire_node_core::apps::{AppState, AppStatus, printable};

pub(super) fn check(app: &AppStatus, members: &[Member], findings: &mut Vec<Finding>) {
    let name = &app.name;
    let finding = |level, what: &str| Finding::new(level, "app", &format!("app {name} {what}"));
    let fault = |what: &str| finding(Severity::Degraded, what);
    let warning = |what: &str| finding(Severity::Warning, what);
    let labels = |ids: &[String]| Vec::from_iter(ids.iter().map(|id| label_of(members, id))).join(", ");
    let see_output = app.exits.first().map_or("See the output of its `quire run`".into(), |exit| {
        let (node, why) = (label_of(members, &exit.node), &exit.item.reason);
        format!("See its output on node {node}, where it last exited ({why})")
    });
    let restart =
        format!("Start its `quire run`, or, if that is gone for good, run `quire app remove {name}`");
    match app.state {
        AppState::Running | AppState::Moving | AppState::Unhealthy => {}
        // Otherwise an app that fails at every start would be healthy most of the time.
        AppState::Starting if app.recent_failures > 0 => {
            let what = "has failed recently, and hasn't passed its health check since it restarted";
            findings.push(fault(what).advise(&see_output));
        }
        AppState::Starting => findings.push(warning("hasn't passed its health check yet")),
        AppState::Failing => findings.push(warning("has failed repeatedly").advise(&see_output)),
        AppState::CrashLooping => findings.push(fault("is crash-looping").advise(&see_output)),
        AppState::Down
            if app.service && app.standby.is_empty() && (app.exits.is_empty() || !app.stopped.is_empty()) =>
        {
            findings.push(fault("is down").advise(&restart));
        }
        AppState::Down => findings.push(fault("is down").advise(&see_output)),
    }
    for it in &app.faults {
        let what = format!("has a fault on node {}: {}", label_of(members, &it.node), it.item.problem);
        findings.push(fault(&what).advise("See the output of its `quire run` there, then restart that"));
    }
    let lacks_standby = app.single && app.standby.iter().all(|id| app.failed_starts.contains(id));
    let lost_standby = |what: &str, ids: &[String]| match lacks_standby {
        true => fault(&format!("{what} on node {}, and has no standby left", labels(ids))),
        false => warning(&format!("{what} on node {}", labels(ids))),
    };
    if !app.failed_starts.is_empty() {
        let advice = format!("Fix that, then try `quire app move {name} --to NODE`");
        findings.push(lost_standby("has failed to start", &app.failed_starts).advise(&advice));
    }
    findings.extend(
        app.moving_to.iter().map(|to| warning(&format!("is moving to node {}", label_of(members, to)))),
    );
    if !app.stopped.is_empty() {
        findings.push(lost_standby("is stopped", &app.stopped).advise(&restart));
    }
    if !app.outdated.is_empty() {
        let what = format!("runs another version of Quire than its node {}", labels(&app.outdated));
        findings.push(warning(&what).advise("Restart its `quire run`"));
    }
    if app.unreplicated.iter().any(|paths| !paths.item.databases.is_empty()) {
        // The first database may name the app.
        let keep_name =
            if app.single { format!(", and keep the app's name with --single={name}") } else { "".into() };
        let advice = format!("Name them with --db or --dir{keep_name}");
        findings.push(warning("writes databases that aren't replicated").advise(&advice));
    }
    for files in &app.files {
        let (node, problem) = (label_of(members, &files.node), files.item.problem.as_ref());
        findings.extend(problem.map(|why| fault(&format!("has a fault in its files on node {node}: {why}"))));
        findings.extend(files.item.skipped.first().map(|file| {
            fault(&format!("has skipped the file {}, which is {}", printable(&file.path), file.reason))
                .advise("Fix that, or add --ignore if the file needn't fail over")
        }));
    }
}

/// Whether the app makes the verdict `degraded`.
pub(crate) fn is_degraded(app: &AppStatus) -> bool {
    let mut findings = Vec::new();
    check(app, &[], &mut findings);
    findings.iter().any(|finding| finding.level >= Severity::Degraded)
}

/// Says that an app's commits fail, if they wait for files that its machine can't store.
pub(super) fn failing_writes(app: &AppStatus) -> Option<String> {
    let active = app.files.iter().find(|files| app.node.as_ref() == Some(&files.node))?;
    active.item.problem.as_ref().map(|_| format!("writes of app {} may fail", printable(&app.name)))
}
