//! `quire db diff`, `fork` and `revert` read past states of a database through a node that has an archive.

use super::backup::{escape, tables};
use super::client::{Client, LOAD_TIMEOUT, list, text};
use super::progress::at_work;
use crate::config::args::{ClientArgs, DiffArgs};
use anyhow::Context as _;
use serde_json::Value;
use std::process::ExitCode;

/// What to restore.
pub(super) enum RestoreTarget<'a> {
    Database,
    /// These tables. With `force`, even if foreign keys are violated then.
    Tables(&'a [String], bool),
    New(&'a str),
}

/// Puts a database back, or makes another one of a past state.
pub(super) fn revert(
    name: &str,
    at: &str,
    target: &RestoreTarget<'_>,
    args: &ClientArgs,
) -> anyhow::Result<ExitCode> {
    crate::core::name::check(name)?;
    let (route, parameters) = match target {
        RestoreTarget::Database => ("revert", String::new()),
        RestoreTarget::Tables(names, force) => {
            ("revert/tables", tables(names) + if *force { "&force" } else { "" })
        }
        RestoreTarget::New(new) => {
            crate::core::name::check(new)?;
            ("revert", format!("&to={new}"))
        }
    };
    let patience = LOAD_TIMEOUT.as_secs();
    let path = format!("/db/{route}?db={name}&at={}{parameters}&timeout={patience}s", escape(at));
    let client = leader(Client::with(args)?);
    let bar = at_work(name, "read and committed by the node");
    let done = client.post_long(&path);
    bar.finish_and_clear();
    let done = done?;
    if args.json {
        println!("{done}");
        return Ok(ExitCode::SUCCESS);
    }
    let (entry, time) = (&done["at"]["index"], text(&done["at"]["time"]));
    match target {
        RestoreTarget::New(new) => println!("{new} is made of {name} as of entry {entry} ({time})"),
        RestoreTarget::Database => {
            println!("{name} is as of entry {entry} ({time}) again, by entry {}", done["index"])
        }
        RestoreTarget::Tables(..) => {
            for table in list(&done["tables"]) {
                let before = match table["before"].as_u64() {
                    Some(before) => format!("it had {before}"),
                    None => "it was gone".into(),
                };
                println!(
                    "{} has {} rows, as of entry {entry} ({time}); {before}",
                    text(&table["table"]),
                    table["rows"]
                );
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The leader, if it has the archive and is reachable: it leaves out of the log the pages that the other
/// nodes have.
fn leader(node: Client) -> Client {
    let address = node.get("/leader").ok().and_then(|leader| Some(leader["api_addr"].as_str()?.to_owned()));
    let leader = address.map(|address| node.at(&address));
    let has_archive = |leader: &Client| {
        leader.get("/status?key=store.archive").is_ok_and(|archive| archive["url"].is_string())
    };
    leader.filter(has_archive).unwrap_or(node)
}

/// Prints the rows that differ, and returns 1 if there are any, as `diff` does.
pub(super) fn diff(args: &DiffArgs) -> anyhow::Result<ExitCode> {
    let DiffArgs { name, limit, .. } = args;
    crate::core::name::check(name)?;
    let client = Client::with(&args.client)?;
    let (from, to) = (escape(&args.from), escape(&args.to));
    let patience = LOAD_TIMEOUT.as_secs();
    let path = format!("/db/diff?db={name}&from={from}&to={to}&limit={limit}&timeout={patience}s");
    let bar = at_work(name, "compared by the node");
    let answer = client.post_long(&path);
    bar.finish_and_clear();
    let answer = answer?;
    let found = answer["differences"].as_array().context("malformed answer from the node")?;
    if args.client.json {
        println!("{answer}");
    } else {
        found.iter().for_each(|difference| print(difference, *limit as usize));
    }
    Ok(ExitCode::from(u8::from(!found.is_empty())))
}

/// Prints a difference, with so many rows at most.
fn print(difference: &Value, limit: usize) {
    let value = |value: &Value| value.as_str().unwrap_or("NULL").to_owned();
    let is_name = |key: &&str| difference[*key].is_string();
    let kind = ["table", "index", "trigger", "view"].into_iter().find(is_name).unwrap_or("table");
    println!("{kind} {}", text(&difference[kind]));
    let Some(rows) = difference["rows"].as_array() else {
        for (mark, side) in [('-', "was"), ('+', "is")] {
            if let Some(sql) = difference[side].as_str() {
                println!("{mark} {}", sql.replace('\n', "\n  "));
            }
        }
        return;
    };
    for row in rows.iter().take(limit) {
        let values: Vec<String> = list(row).map(value).collect();
        let (mark, values) =
            values.split_first().map_or(("", &[][..]), |(mark, values)| (mark.as_str(), values));
        println!("{mark} {}", values.join(" | "));
    }
    if rows.len() > limit {
        println!("… and more; --limit sets how many rows are shown");
    } else if difference["more"] == true {
        println!("… and more, which are too large to be compared as a whole");
    }
}
