//! `quire db`: lists, creates and drops databases, and moves their content in and out.

use super::{diff, import, revert};
use crate::args::Db;
use anyhow::bail;
use quire_node_client::{Client, database, print, text};
use quire_node_terminal::confirm;
use serde_json::json;
use std::process::ExitCode;

pub fn run(what: &Db) -> anyhow::Result<ExitCode> {
    match what {
        Db::Create { database, page_size, client: args } => {
            let name = database.name();
            quire_node_util::name::check(name)?;
            let size = page_size.map(|size| format!("&page_size={size}")).unwrap_or_default();
            let created =
                Client::with(args)?.post_json(&format!("/db/create?db={name}{size}"), &json!({}))?;
            let size = &created["page_size"];
            print(args.json, &created, format_args!("Created {name}, with pages of {size} bytes."));
        }
        Db::Drop { database, force, confirm, client: args } => {
            let name = database.name();
            quire_node_util::name::check(name)?;
            let client = Client::with(args)?;
            let entry = database::databases(&client)?.into_iter().find(|db| db["name"] == name);
            let Some(entry) = entry else { bail!("there is no database {name}: `quire db list` lists them") };
            if !force && entry["pages"].as_u64() != Some(1) {
                bail!("{name} is not empty: {} bytes; drop it with --force", entry["bytes"]);
            }
            if confirm::is_needed(*confirm)
                && let Some(content) = database::describe_content(&client, name)
            {
                confirm::ask(&format!("This deletes {content} on all nodes."), Some(name))?;
            }
            // The list may be stale, so the leader checks again.
            let condition = if *force { "" } else { "&ifempty" };
            let path = format!("/db/drop?db={name}&id={}{condition}", entry["id"]);
            let dropped = client.post_json(&path, &json!({}));
            let dropped = dropped.map_err(|why| {
                if *force { why } else { quire_node_client::advise_on_conflict(why, "drop it with --force") }
            })?;
            print(args.json, &dropped, format_args!("Dropped {name}."));
        }
        Db::List { client: args } => {
            let databases = database::databases(&Client::with(args)?)?;
            if args.json {
                println!("{}", json!({ "databases": databases }));
                return Ok(ExitCode::SUCCESS);
            }
            println!("{:<24} {:>10} {:>14} {:>12}  state", "database", "page size", "bytes", "entry");
            for db in databases {
                let (name, state) = (text(&db["name"]), db["fenced"].as_str().unwrap_or("ok"));
                let [size, bytes, index] = ["page_size", "bytes", "index"].map(|key| db[key].to_string());
                println!("{name:<24} {size:>10} {bytes:>14} {index:>12}  {state}");
            }
        }
        Db::Import(args) => return import::run(args),
        Db::Diff(args) => return diff::run(args),
        Db::Extract(args) => return super::extract::run(args),
        Db::Fork(args) => return revert::fork(args),
        Db::Revert(args) => return revert::revert(args),
    }
    Ok(ExitCode::SUCCESS)
}
