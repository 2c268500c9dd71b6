//! Commands that inspect or change the cluster.

use super::cell::Cell;
use super::dot::usage_error;
use super::error::ShellError;
use super::mode::{Mode, Printer};
use super::nodes::error_message;
use super::reply::Rows;
use super::{Shell, Style};
use quire_node_client::query::escape;
use quire_node_client::{members, removal};
use serde_json::{Value, json};
use std::time::Duration;

/// Timeout of a request about the node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Prints objects as the rows of a result, with headings, in the current mode.
pub(super) fn print(shell: &mut Shell, columns: &[&str], objects: &[Value]) -> Result<(), ShellError> {
    // These results have too many columns to be readable in list mode.
    let mode = if shell.style.mode == Mode::List { Mode::Column } else { shell.style.mode };
    let style = Style { mode, headers: Some(true), ..shell.style.clone() };
    let mut printer = Printer::new(&style, &mut shell.output);
    printer.columns(columns.iter().map(|name| (*name).to_owned()).collect())?;
    for object in objects {
        let cell = |name: &&str| match &object[*name] {
            Value::Null if mode.is_table() => Cell::Text(style.null.clone()),
            // Print `true` and `false`, not 1 and 0.
            Value::Bool(value) if style.mode != Mode::Json => Cell::Text(value.to_string()),
            value => Cell::parse(&value.to_string()),
        };
        printer.row(columns.iter().map(cell).collect())?;
    }
    Ok(printer.end(true)?)
}

pub(super) fn nodes(shell: &mut Shell, _: &[String]) -> Result<(), ShellError> {
    let client = shell.session.nodes.reachable_client()?;
    let nodes = members(&client.get("/nodes?nonvoters&ver=2")?);
    print(shell, &["id", "api_addr", "addr", "voter", "leader", "reachable", "error", "name"], &nodes)
}

/// Prints the JSON at a path of the node's API, or the part of it under the given key.
pub(super) fn describe(shell: &mut Shell, path: &str, args: &[String]) -> Result<(), ShellError> {
    let client = shell.session.nodes.reachable_client()?;
    let key = args.first().map(|key| format!("?key={}", escape(key))).unwrap_or_default();
    let value = client.get(&format!("{path}{key}"))?;
    let text = serde_json::to_string_pretty(&value).unwrap_or_default();
    Ok(shell.output.line(&text)?)
}

pub(super) fn ready(shell: &mut Shell, _: &[String]) -> Result<(), ShellError> {
    let client = shell.session.nodes.reachable_client()?;
    let at = client.address();
    let response = client.fetch("/readyz", REQUEST_TIMEOUT);
    let response = response.map_err(|error| ShellError::message(format!("{at}: {error}")))?;
    let (status, text) = (response.status().as_u16(), error_message(response));
    match status {
        200 => shell.output.line(&text)?,
        401 => return Err(ShellError::message(client.unauthorized_message())),
        503 => return Err(ShellError::message(format!("{at} is not ready\n{text}"))),
        _ => return Err(ShellError::message(text)),
    }
    Ok(())
}

pub(super) fn leader(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    let to = match args {
        [] => None,
        [what] if what == "transfer" => Some(json!({})),
        [what, id] if what == "transfer" => Some(json!({ "id": id })),
        _ => return usage_error(),
    };
    if to.is_some() {
        shell.session.check_no_transaction(".leader transfer")?;
    }
    let client = shell.session.nodes.reachable_client()?;
    if let Some(to) = to {
        client.post_json("/leader?wait", &to)?;
    }
    let leader = client.get("/leader")?;
    print(shell, &["id", "api_addr", "addr", "name"], &[leader])
}

pub(super) fn remove(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    let Some(id) = args.first() else { return usage_error() };
    shell.check_not_diverged()?;
    shell.session.check_no_transaction(".remove")?;
    let client = shell.session.nodes.reachable_client()?;
    if shell.may_ask() {
        removal::confirm_removal(&client, id)?;
    }
    removal::request_removal(&client, id)?;
    Ok(shell.output.line(&format!("node {id} is removed"))?)
}
