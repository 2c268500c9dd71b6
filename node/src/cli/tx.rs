//! `quire tx`: finds the outcome of a transaction whose COMMIT got no response.

use crate::args::TxArgs;
use anyhow::bail;
use quire_node_client::{Client, list, text};
use quire_vfs::format::transaction::TxnId;
use std::process::ExitCode;

/// Prints the outcome. Fails if it is unknown.
pub fn run(args: &TxArgs) -> anyhow::Result<ExitCode> {
    if TxnId::parse(&args.id).is_none() {
        bail!(
            "{:?} is not a valid transaction id: give the 32 hexadecimal digits of the app's log line",
            args.id
        );
    }
    let db = args.db.as_ref().map_or(String::new(), |db| format!("&db={db}"));
    if let Some(db) = &args.db {
        quire_node_util::name::check(db).map_err(|why| anyhow::anyhow!("--db {db}: {why}"))?;
    }
    let base = args.base.map_or(String::new(), |base| format!("&base={base}"));
    let response = Client::with(&args.client)?.get(&format!("/outcome?id={}{db}{base}", args.id))?;
    let outcome = response["outcome"].as_str().unwrap_or("unknown");
    let is_known = outcome != "unknown";
    if args.client.json {
        println!("{response}");
    } else {
        let (db, why, index) = (text(&response["db"]), text(&response["why"]), &response["index"]);
        match outcome {
            "committed" => println!("committed in {db}, at index {index}"),
            "refused" => println!("refused in {db}, at index {index}: {why}"),
            "not in the log" if args.base.is_some() => println!("not in the log, and never will be"),
            "not in the log" => {
                println!(
                    "not in the log, and never will be, as far as this node remembers (to be certain, give --base):"
                );
                for seen in list(&response["databases"]) {
                    let name = text(&seen["db"]);
                    match seen["since"].as_u64() {
                        Some(since) => println!("  {name}, from entry {since} on"),
                        None => println!("  {name}, for which this node remembers no transactions"),
                    }
                }
            }
            _ => println!("unknown: {why}"),
        }
    }
    Ok(if is_known { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
