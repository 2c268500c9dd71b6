//! `quire config`: shows and changes the cluster's settings.

use super::archive_key;
use crate::args::ConfigAction;
use quire_node_archive::url::archive_url;
use quire_node_client::{Client, list, text};
use quire_node_engine::config::shared::{ZERO_RETENTION, check_key, describe_default};
use quire_node_util::escape::visible;
use serde_json::{Value, json};
use std::process::ExitCode;

/// Applies the requested change, if any, and prints the settings. Fails if a requested setting has no value.
pub fn run(args: &ConfigAction) -> anyhow::Result<ExitCode> {
    let (ConfigAction::Get { client: flags, .. }
    | ConfigAction::Set { client: flags, .. }
    | ConfigAction::Unset { client: flags, .. }) = args;
    let client = Client::with(flags)?;
    let response = match args {
        ConfigAction::Get { key, .. } => {
            key.as_deref().map(check_key).transpose()?;
            client.get("/config")?
        }
        ConfigAction::Set { key, value, confirm, .. } => {
            if key == "archive-keep-days" && value.parse() == Ok(0) {
                eprintln!("quire: warning: {ZERO_RETENTION}");
            }
            quire_node_terminal::confirm::ask_if_destructive(*confirm, || {
                (key == "archive-keep-days")
                    .then(|| format!("This deletes the archive's history older than {value} days."))
            })?;
            match key.as_str() {
                "archive" => set_archive(&client, &archive_url(value))?,
                _ => client.post_json("/config", &json!({ "key": key, "value": value }))?,
            }
        }
        ConfigAction::Unset { key, .. } => {
            client.post_json("/config", &json!({ "key": key, "value": null }))?
        }
    };
    // A later version has other settings.
    let default =
        |key: &str| describe_default(key).map_or("(not set)".into(), |value| format!("{value} (default)"));
    if flags.json {
        println!("{response}");
    } else if let ConfigAction::Get { key: Some(key), .. } = args {
        let Some(value) = response["settings"][key].as_str() else {
            anyhow::bail!("{key} is not set: {}", default(key))
        };
        println!("{}", visible(value));
    } else {
        for (key, value) in response["settings"].as_object().into_iter().flatten() {
            println!("{key:<20} {}", visible(&value.as_str().map_or_else(|| default(key), str::to_owned)));
        }
        list(&response["ignored_flags"]).for_each(|line| println!("{}", visible(text(line))));
    }
    Ok(ExitCode::SUCCESS)
}

fn set_archive(client: &Client, url: &str) -> anyhow::Result<Value> {
    let former = archive_key::current_archive(client);
    let response = client.post_json("/config", &json!({ "key": "archive", "value": url }))?;
    if let Some(former) = former {
        archive_key::report_switch(client, &former, url);
    }
    Ok(response)
}
