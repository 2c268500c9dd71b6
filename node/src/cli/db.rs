//! `quire db`: lists, creates and drops databases, and moves their content in and out.

use super::client::{Client, print, text};
use super::{backup, import, past};
use crate::config::args::Db;
use anyhow::bail;
use past::RestoreTarget;
use serde_json::json;
use std::process::ExitCode;

pub fn run(what: &Db) -> anyhow::Result<ExitCode> {
    match what {
        Db::Create { name, page_size, client: args } => {
            crate::core::name::check(name)?;
            let size = page_size.map(|size| format!("&page_size={size}")).unwrap_or_default();
            let created =
                Client::with(args)?.post_json(&format!("/db/create?db={name}{size}"), &json!({}))?;
            let size = &created["page_size"];
            print(args.json, &created, format_args!("{name} is created, with pages of {size} bytes"));
        }
        Db::Drop { name, force, client: args } => {
            crate::core::name::check(name)?;
            let client = Client::with(args)?;
            let found = backup::databases(&client)?.into_iter().find(|db| db["name"] == name.as_str());
            let Some(found) = found else { bail!("there is no database {name}: `quire db list` lists them") };
            if !force && found["pages"].as_u64() != Some(1) {
                bail!("{name} is not empty: {} bytes; drop it with --force", found["bytes"]);
            }
            let path = format!("/db/drop?db={name}&id={}", found["id"]);
            let dropped = client.post_json(&path, &json!({}))?;
            print(args.json, &dropped, format_args!("{name} is dropped"));
        }
        Db::List { client: args } => {
            let databases = backup::databases(&Client::with(args)?)?;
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
        Db::Export(args) => return backup::run(args),
        Db::Diff(args) => return past::diff(args),
        Db::Fork { name, new, at, client } => {
            return past::revert(name, at, &RestoreTarget::New(new), client);
        }
        Db::Revert { name, at, tables, force, client } => {
            let target = if tables.is_empty() {
                RestoreTarget::Database
            } else {
                RestoreTarget::Tables(tables, *force)
            };
            return past::revert(name, at, &target, client);
        }
    }
    Ok(ExitCode::SUCCESS)
}
