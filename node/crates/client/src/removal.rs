//! Removes a member from the cluster.

use crate::client::{Client, list, members};
use quire_node_server::health::responses::Member;
use quire_node_terminal::confirm;
use serde::Deserialize as _;
use serde_json::{Value, json};

/// Removes member `id`, and prints the node's warnings.
pub fn request_removal(client: &Client, id: &str) -> anyhow::Result<()> {
    let response = client.delete_json("/remove", &json!({ "id": id }))?;
    for warning in list(&response["warnings"]).filter_map(Value::as_str) {
        eprintln!("quire: warning: {warning}; see `quire status`");
    }
    Ok(())
}

/// Shows the members, and prompts for confirmation before member `id` is removed.
pub fn confirm_removal(client: &Client, id: &str) -> anyhow::Result<()> {
    let mut loss = String::from("Members now:\n");
    // The user may lack the permission to list them.
    let nodes = client.get("/nodes?nonvoters&ver=2&details").map(|nodes| members(&nodes));
    for node in nodes.as_deref().unwrap_or_default() {
        let node = Member::deserialize(node)?;
        let state = if node.reachable { "up" } else { "unreachable" };
        let name = node.name.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
        loss += &format!("  node {}{name} at {}: {}, {state}\n", node.id, node.addr, node.role());
    }
    if nodes.is_err() {
        loss.clear();
    }
    loss += &format!(
        "This removes node {id} permanently. It can rejoin only with a new id and an empty data directory."
    );
    confirm::ask(&loss, Some(id))
}
