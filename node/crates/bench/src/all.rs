//! `quire bench all`: runs every benchmark in sequence.

use super::postgres::Postgres;
use super::{commits, http, large, print_line_unless, reads, recovery, writers};
use crate::args::{
    BenchAllArgs, BenchArgs, BenchHttpArgs, BenchLargeArgs, BenchReadsArgs, BenchRecoveryArgs,
    BenchWritersArgs,
};
use serde_json::{Value, json};

pub(super) fn measure(args: &BenchAllArgs) -> anyhow::Result<Value> {
    let &BenchAllArgs { nodes, seconds, turns, .. } = args;
    let (app, json) = (|| args.app.clone(), args.app.json);

    print_line_unless!(json, "\nCommits through the VFS");
    let (orm, follower, trace, calls) = (false, false, false, false);
    let beside = args.beside.clone().filter(|url| Postgres::is_postgres_url(url));
    let (what, sync_delay_ms) = (None, None);
    let options = BenchArgs {
        what,
        nodes,
        seconds,
        orm,
        follower,
        trace,
        calls,
        turns,
        beside,
        sync_delay_ms,
        app: app(),
    };
    let commits = commits::measure(&options)?;
    print_line_unless!(json, "\nWriters");
    let options = BenchWritersArgs {
        nodes,
        databases: 8,
        workers: None,
        round_trip_ms: 0,
        beside: None,
        seconds,
        turns,
        app: app(),
    };
    let writers = writers::measure(&options)?;
    print_line_unless!(json, "\nLarge transactions");
    let large = large::measure(&BenchLargeArgs { nodes, megabytes: 10, turns, app: app() })?;
    print_line_unless!(json, "\nAn app's reads");
    let reads = reads::measure(&BenchReadsArgs { nodes, rows: 100_000, seconds, turns, app: app() })?;
    print_line_unless!(json, "\nHTTP");
    let options = BenchHttpArgs {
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
    let http = http::measure(&options, &[None, Some("none"), Some("weak"), Some("linearizable")])?;
    print_line_unless!(json, "\nRecovery");
    let recovery = recovery::measure(&BenchRecoveryArgs { nodes, megabytes: 20, turns, app: app() })?;
    Ok(json!({ "commits": commits, "writers": writers, "large": large, "reads": reads,
        "http": http, "recovery": recovery }))
}
