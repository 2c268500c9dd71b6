//! Everything, one after the other: `quire bench all`.

use super::postgres::Postgres;
use super::{commits, http, large, reads, recovery, tell, writers};
use crate::config::args::{
    BenchAllArgs, BenchArgs, BenchHttpArgs, BenchLargeArgs, BenchReadsArgs, BenchRecoveryArgs,
    BenchWritersArgs,
};
use serde_json::{Value, json};

pub(super) fn measure(args: &BenchAllArgs) -> anyhow::Result<Value> {
    let &BenchAllArgs { nodes, seconds, turns, .. } = args;
    let (app, json) = (|| args.app.clone(), args.app.json);

    tell!(json, "\nCommits through the VFS");
    let (follower, trace, calls) = (false, false, false);
    let beside = args.beside.clone().filter(|url| Postgres::is_named_by(url));
    let wanted = BenchArgs { what: None, nodes, seconds, follower, trace, calls, turns, beside, app: app() };
    let commits = commits::measure(&wanted)?;
    tell!(json, "\nWriters");
    let writers = writers::measure(&BenchWritersArgs { nodes, databases: 8, seconds, turns, app: app() })?;
    tell!(json, "\nLarge transactions");
    let large = large::measure(&BenchLargeArgs { nodes, megabytes: 10, turns, app: app() })?;
    tell!(json, "\nAn app's reads");
    let reads = reads::measure(&BenchReadsArgs { nodes, rows: 100_000, seconds, turns, app: app() })?;
    tell!(json, "\nHTTP");
    let wanted = BenchHttpArgs {
        url: None,
        beside: args.beside.clone(),
        user: None,
        cacert: None,
        insecure: false,
        nodes,
        concurrency: args.concurrency.clone(),
        read: None,
        seconds,
        turns,
        json,
    };
    let http = http::measure(&wanted, &[None, Some("none"), Some("weak"), Some("linearizable")])?;
    tell!(json, "\nRecovery");
    let recovery = recovery::measure(&BenchRecoveryArgs { nodes, megabytes: 20, turns, app: app() })?;
    Ok(json!({ "commits": commits, "writers": writers, "large": large, "reads": reads,
        "http": http, "recovery": recovery }))
}
