//! `quire events` and `quire notify`: what has happened in the cluster, and a test of its notifications.

use crate::args::{ClientArgs, EventsArgs};
use quire_node_apps::printable;
use quire_node_client::{Client, print, text};
use quire_node_terminal::time;
use serde_json::json;
use std::process::ExitCode;

pub fn list(args: &EventsArgs) -> anyhow::Result<ExitCode> {
    let since = time::resolve_optional("--since", args.since.as_deref())?;
    let query =
        form_urlencoded::Serializer::new(String::new()).extend_pairs(since.map(|it| ("since", it))).finish();
    let response = Client::with(&args.client)?.get(&format!("/events?{query}"))?;
    if args.client.json {
        println!("{response}");
    } else {
        for event in quire_node_client::list(&response["events"]) {
            println!("{}  {}", time::local_of(&event["time"]), printable(text(&event["message"])));
        }
    }
    Ok(ExitCode::SUCCESS)
}

pub fn test_notification(args: &ClientArgs) -> anyhow::Result<ExitCode> {
    let response = Client::with(args)?.post_json("/notify", &json!({}))?;
    print(args.json, &response, format_args!("{} has accepted a test message", text(&response["sent_to"])));
    Ok(ExitCode::SUCCESS)
}
