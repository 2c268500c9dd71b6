//! `quire app`: moves or reverts an app, shows its output, or has the cluster forget it.

use super::app_logs;
use crate::args::AppAction;
use quire_node_apps::printable;
use quire_node_client::{Client, StatusError, list, print, text};
use quire_node_util::files::uri_path;
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

pub(super) fn run(action: &AppAction) -> anyhow::Result<ExitCode> {
    let encode = |text: &str| uri_path(Path::new(text));
    match action {
        AppAction::Move { app, to, timeout, client: args } => {
            let to = to.as_ref().map(|to| format!("&to={}", encode(to))).unwrap_or_default();
            let timeout = timeout.map(|timeout| format!("&timeout={timeout}s")).unwrap_or_default();
            let path = format!("/apps/move?app={}{timeout}{to}", encode(app));
            let (client, began) = (Client::with(args)?, Instant::now());
            let moved = client.post_long(&path).inspect_err(|error| {
                if matches!(error.downcast_ref(), Some(StatusError { status: 409, .. })) {
                    app_logs::explain_move(&client, app, began.elapsed());
                }
            })?;
            let message = format!("{app} runs on node {}", text(&moved["to"]));
            print(args.json, &moved, format_args!("{}", printable(&message)));
            // Scripts read the node from the end of standard output.
            if let Some(release) = moved["release"].as_str().filter(|_| !args.json) {
                eprintln!("quire: its release is {}", printable(release));
            }
        }
        AppAction::Logs(args) => app_logs::run(args)?,
        AppAction::Revert(args) => super::revert::revert_app(args)?,
        AppAction::Remove { app, client: args } => {
            let removed = Client::with(args)?.post_long(&format!("/apps/remove?app={}", encode(app)))?;
            let message = match Vec::from_iter(list(&removed["running"]).map(text)).join(", ") {
                nodes if nodes.is_empty() => format!("{app} is no longer expected to run; its data stays"),
                nodes => format!(
                    "{app} is now expected only on node {nodes}, where its `quire run` is still running"
                ),
            };
            print(args.json, &removed, format_args!("{}", printable(&message)));
        }
    }
    Ok(ExitCode::SUCCESS)
}
