//! `quire leader`, `quire remove` and `quire rotate-key`: leadership, membership and the cluster key.

use crate::args::{ClientArgs, LeaderArgs, RemoveArgs};
use quire_node_client::removal::{confirm_removal, request_removal};
use quire_node_client::{Client, print};
use quire_node_server::health::responses::Member;
use quire_node_terminal::confirm;
use serde::Deserialize as _;
use serde_json::json;
use std::process::ExitCode;

/// Transfers leadership if requested, and prints the leader. Fails if there is none or the transfer fails.
pub fn leader(args: &LeaderArgs) -> anyhow::Result<ExitCode> {
    let client = Client::with(&args.client)?;
    if let Some(to) = &args.to {
        client.post_json("/leader?wait", &json!({ "id": to }))?;
    } else if args.step_down {
        client.post_json("/leader?wait", &json!({}))?;
    }
    let leader = client.get("/leader")?;
    let member = Member::deserialize(&leader)?;
    let (label, http, raft) = (member.label(), member.api_addr.trim_start_matches("http://"), &member.addr);
    print(args.client.json, &leader, format_args!("node {label} leads; http {http}, raft {raft}"));
    Ok(ExitCode::SUCCESS)
}

/// Removes a member, after a confirmation if that is needed.
pub fn remove(args: &RemoveArgs) -> anyhow::Result<ExitCode> {
    let id = &args.node;
    let client = Client::with(&args.client)?;
    if confirm::is_needed(args.confirm) {
        confirm_removal(&client, id)?;
    }
    request_removal(&client, id)?;
    print(
        args.client.json,
        &json!({ "removed": id }),
        format_args!("node {id} is not a member any more; stop it, and never use its id again"),
    );
    Ok(ExitCode::SUCCESS)
}

/// Rotates the cluster key; fails unless the old key is revoked on all members.
pub fn rotate_key(args: &ClientArgs) -> anyhow::Result<ExitCode> {
    let response = Client::with(args)?.post_json("/rotate-key", &json!({}))?;
    print(
        args.json,
        &response,
        format_args!(
            "the old key and its invitations are revoked. New nodes need a new invitation, or cluster.key from a \
             member's data directory"
        ),
    );
    Ok(ExitCode::SUCCESS)
}
