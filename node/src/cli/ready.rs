//! `quire ready`: the probe `/readyz?app` as a command, for the health check of an image without an HTTP client.

use crate::args::ClientArgs;
use anyhow::bail;
use quire_node_apps::printable;
use quire_node_client::{Client, error_message};
use serde_json::json;
use std::process::ExitCode;
use std::time::Duration;

/// Timeout of `/readyz`, which waits two seconds for a quorum.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// Prints the checks, and fails unless all have passed.
pub(super) fn run(args: &ClientArgs) -> anyhow::Result<ExitCode> {
    let client = Client::with(args)?;
    // The route is open to all, but gives the reasons of faults only to those who log in.
    client.send_token_unasked();
    let response = match client.fetch("/readyz?app", READY_TIMEOUT) {
        Ok(response) if matches!(response.status().as_u16(), 200 | 503) => response,
        other => {
            client.read(other)?;
            bail!("{}: unexpected response", client.address());
        }
    };
    let is_ready = response.status().is_success();
    let body = error_message(response);
    if args.json {
        println!("{}", json!({ "ready": is_ready, "checks": Vec::from_iter(body.lines()) }));
    } else {
        body.lines().for_each(|line| println!("{}", printable(line)));
    }
    Ok(if is_ready { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
