//! `quire leader` and `quire remove`: who leads, and changes of that and of the membership.

use super::client::{Client, print, text};
use crate::config::args::{LeaderArgs, RemoveArgs};
use serde_json::json;
use std::process::ExitCode;

/// Prints the leader, after it was changed if that was asked for. Fails if there is none or it didn't change.
pub fn leader(args: &LeaderArgs) -> anyhow::Result<ExitCode> {
    let client = Client::with(&args.client)?;
    if let Some(to) = &args.to {
        client.post_json("/leader?wait", &json!({ "id": to }))?;
    } else if args.step_down {
        client.post_json("/leader?wait", &json!({}))?;
    }
    let leader = client.get("/leader")?;
    let http = text(&leader["api_addr"]).trim_start_matches("http://");
    let (id, raft) = (text(&leader["id"]), text(&leader["addr"]));
    print(args.client.json, &leader, format_args!("node {id} leads; http {http}, raft {raft}"));
    Ok(ExitCode::SUCCESS)
}

/// Removes a member; fails unless it is gone.
pub fn remove(args: &RemoveArgs) -> anyhow::Result<ExitCode> {
    let id = &args.node;
    Client::with(&args.client)?.delete_json("/remove", &json!({ "id": id }))?;
    print(
        args.client.json,
        &json!({ "removed": id }),
        format_args!("node {id} is not a member any more; stop it, and never use its id again"),
    );
    Ok(ExitCode::SUCCESS)
}
