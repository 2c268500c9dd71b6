//! The apps in `quire status`.

use quire_node_apps::{AppState, AppStatus, OnNode, printable};
use quire_node_engine::runtime::clock;
use quire_node_server::health::responses::{Member, label_of};
use quire_node_server::health::{Finding, Severity};
use quire_node_util::escape::quoted;

/// The table of apps, with their unreplicated paths, and the last exits of those that have a fault. Empty if there are no apps.
pub(super) fn lines(apps: &[AppStatus], members: &[Member], findings: &[Finding]) -> Vec<String> {
    if apps.is_empty() {
        return Vec::new();
    }
    let time = |millis: u64| clock::rfc3339(millis / 1000);
    let label = |id: &String| label_of(members, id);
    let row = |name: &str, state: &str, node: &str, since: &str, standby: &str| {
        format!("{name:<20} {state:<14} {node:<12} {since:<21} {standby}")
    };
    let mut lines = vec![String::new(), row("app", "state", "node", "since", "standby")];
    for app in apps {
        let state = app.state.as_str();
        let since = app.since.map_or_else(|| "-".into(), time);
        let standby = if app.standby.is_empty() {
            "-".into()
        } else {
            Vec::from_iter(app.standby.iter().map(label)).join(", ")
        };
        lines.push(row(&app.name, state, &app.node.as_ref().map_or("-".into(), label), &since, &standby));
        if !app.releases.is_empty() {
            let releases = app.releases.iter().map(|(node, name)| format!("{name} on node {}", label(node)));
            lines.push(format!("  release {}", Vec::from_iter(releases).join(", ")));
        }
        let has_fault =
            findings.iter().any(|it| it.level > Severity::Ok && it.app.as_ref() == Some(&app.name));
        let is_down = matches!(app.state, AppState::Down | AppState::CrashLooping);
        let exits = if has_fault || is_down { &app.exits[..] } else { &[] };
        for OnNode { node, item: exit } in exits {
            let (node, at, uptime) = (label(node), time(exit.time), exit.uptime_ms as f64 / 1000.0);
            lines.push(format!("  exited on node {node} at {at}, after {uptime:.1} s: {}", exit.reason));
        }
        for OnNode { node, item: files } in &app.files {
            let state = match (app.node.as_ref() == Some(node), &files.problem) {
                (true, None) => "replicated".into(),
                (true, Some(why)) => format!("NOT REPLICATED: {why}"),
                (false, None) => "ready to take over".into(),
                (false, Some(why)) => format!("CAN'T TAKE OVER: {why}"),
            };
            lines.push(format!("  files on node {}: {state}", label(node)));
            for file in &files.skipped {
                let what = if file.is_stored { "at risk:" } else { "skipped" };
                lines.push(format!("    {what} {}: {}", file.path, file.reason));
            }
            lines.extend(
                (files.more_skipped > 0).then(|| format!("    and at least {} more", files.more_skipped)),
            );
            lines.extend(files.excluded.iter().map(|path| {
                format!("    skipped {path}: excluded by its name, unless you add --ignore '!PATTERN'")
            }));
            lines.extend(
                files.unverified.iter().map(|file| format!("    unverified {}: {}", file.path, file.reason)),
            );
            lines.extend(files.costly.iter().map(|file| {
                let (percent, pattern) = (file.percent, quoted(&file.pattern));
                format!("    storing one file takes {percent} % of the time; to skip it: --ignore {pattern}")
            }));
            lines.extend(
                files.set_aside.iter().map(|path| format!("    local differences were set aside in {path}")),
            );
        }
        for OnNode { node, item: paths } in &app.unreplicated {
            let node = label(node);
            for (kind, list) in [("DATABASES", &paths.databases), ("files", &paths.files)] {
                if !list.is_empty() {
                    lines.push(format!("  unreplicated {kind} on node {node}: {}", list.join(", ")));
                }
            }
            if paths.truncated {
                lines.push(format!("  more unreplicated paths on node {node} are not listed"));
            }
        }
    }
    lines.iter().map(|line| printable(line)).collect()
}
