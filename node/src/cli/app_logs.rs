//! `quire app logs`, and the output that a failed move shows.

use crate::args::AppLogsArgs;
use anyhow::{Context as _, ensure};
use quire_node_apps::output::{OutputSource, printable_line};
use quire_node_apps::printable;
use quire_node_client::{Client, StatusError};
use quire_node_server::api::logs::{AppLogs, RunLog};
use quire_node_terminal::time;
use serde::Deserialize as _;
use serde_json::Value;
use std::time::Duration;

/// How many lines of each failed process a move shows.
const MOVE_LINES: usize = 20;

pub(super) fn run(args: &AppLogsArgs) -> anyhow::Result<()> {
    let node = args.node.clone().map(|node| ("node", node));
    let response = fetch(&Client::with(&args.client)?, &args.app, args.lines, node)?;
    let AppLogs { runs, missing } = AppLogs::deserialize(&response).context("malformed response")?;
    if args.client.json {
        println!("{response}");
    } else if !runs.is_empty() {
        println!("{}", Vec::from_iter(runs.iter().map(describe)).join("\n\n"));
    }
    for it in &missing {
        eprintln!(
            "quire: {}",
            printable(&format!("the output on node {} is missing: {}", it.label, it.error))
        );
    }
    ensure!(
        !runs.is_empty(),
        "no output of {} is kept; `quire status` lists the apps, workers and jobs. A node that restarts forgets the \
         output of processes that have ended: see that machine's log",
        printable(&args.app)
    );
    Ok(())
}

/// Prints the last lines of the processes that have failed during a move, which began this long ago.
pub(super) fn explain_move(client: &Client, app: &str, duration: Duration) {
    let within = ("within", format!("{}ms", duration.as_millis()));
    let mut runs = match fetch(client, app, MOVE_LINES, Some(within)) {
        Ok(response) => AppLogs::deserialize(response).unwrap_or_default().runs,
        Err(error) => {
            if matches!(error.downcast_ref(), Some(StatusError { status: 401 | 403, .. })) {
                eprintln!("quire: the app's output isn't shown, as that needs the permission `backup`");
            }
            return;
        }
    };
    runs.retain(|run| run.source != OutputSource::Job);
    // A start that was only too slow has been stopped, and hasn't failed.
    let has_failures = runs.iter().any(|run| run.failed);
    runs.retain(|run| if has_failures { run.failed } else { run.ended.is_some() });
    runs.iter().for_each(|run| eprintln!("{}\n", describe(run)));
}

fn fetch(client: &Client, app: &str, lines: usize, filter: Option<(&str, String)>) -> anyhow::Result<Value> {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("app", app).append_pair("lines", &lines.to_string()).extend_pairs(filter);
    client.get(&format!("/apps/logs?{}", query.finish()))
}

/// A heading, and the lines. They are indented, so that none can pass for a heading.
fn describe(run: &RunLog) -> String {
    let what = match run.source {
        OutputSource::App => "app",
        OutputSource::Worker => "worker",
        OutputSource::Job => "job",
        OutputSource::ReleaseCommand => "release command of",
    };
    let state = match run.ended {
        None => format!("running since {}", time::local(run.started)),
        Some(ended) => {
            let (verb, result) = (if run.failed { "failed" } else { "ended" }, run.result.as_deref());
            let seconds = ended.saturating_sub(run.started) as f64 / 1000.0;
            format!("{verb} at {}, after {seconds:.1} s: {}", time::local(ended), result.unwrap_or("-"))
        }
    };
    let remark = match run {
        RunLog { terminal: true, .. } => " (what it writes to its terminal isn't kept)",
        RunLog { truncated: true, .. } => " (last lines)",
        RunLog { partial: true, .. } => " (its own log may have more)",
        RunLog { lines, .. } if lines.is_empty() => " (no output)",
        _ => "",
    };
    let mut text = printable(&format!("{what} {} on node {}, {state}{remark}", run.name, run.label));
    for line in &run.lines {
        text += &format!("\n  {}", printable_line(line));
    }
    text
}
