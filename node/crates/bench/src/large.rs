//! `quire bench large`: how long transactions of many megabytes take, beside plain SQLite with `synchronous=FULL`.
//!
//! Both measurements end when the statement returns. Plain SQLite has checkpointed by then; nodes checkpoint
//! afterwards, and the next measurement waits until they are done.

use super::{CREATE, Testbed, median_of, plain, print_line_unless};
use crate::args::BenchLargeArgs;
use quire_node_testbed::local::{LocalNode, scaled_timeout};
use rusqlite::Connection;
use serde_json::{Value, json};
use std::time::Instant;

const DATABASE: &str = "bench";
/// Rows of 100 bytes in a megabyte of pages.
const ROWS_PER_MEGABYTE: u32 = 9000;

pub(super) fn measure(args: &BenchLargeArgs) -> anyhow::Result<Value> {
    let testbed = Testbed::start(args.app.extension.as_deref(), args.nodes, &[])?;
    let (quire, plain) = (testbed.open(testbed.leader, DATABASE)?, plain(testbed.dir.path())?);
    let insert = format!(
        "INSERT INTO t(body) WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {}) \
         SELECT hex(randomblob(50)) FROM n",
        args.megabytes * ROWS_PER_MEGABYTE
    );
    let statements =
        [("insert", &*insert), ("update", "UPDATE t SET body = hex(randomblob(50))"), ("vacuum", "VACUUM")];
    let mut ratios = statements.map(|_| Vec::new());
    for _ in 0..args.turns {
        for app in [&quire, &plain] {
            app.execute_batch(&format!("DROP TABLE IF EXISTS t; VACUUM; {CREATE}"))?;
        }
        for ((name, sql), ratios) in statements.iter().zip(&mut ratios) {
            await_checkpoints(&testbed)?;
            let (plain, quire) = (seconds(&plain, sql)?, seconds(&quire, sql)?);
            let ratio = quire / plain;
            print_line_unless!(
                args.app.json,
                "{name}   plain SQLite {plain:.2} s   quire {quire:.2} s: {ratio:.2} times"
            );
            ratios.push(ratio);
        }
    }
    let [insert, update, vacuum] = ratios.map(|ratios| median_of(ratios.into_iter()));
    print_line_unless!(
        args.app.json,
        "medians of {} turns, times plain SQLite: insert {insert:.2}, update {update:.2}, vacuum {vacuum:.2}",
        args.turns
    );
    Ok(
        json!({ "nodes": args.nodes, "megabytes": args.megabytes, "insert": insert, "update": update, "vacuum": vacuum }),
    )
}

fn seconds(app: &Connection, sql: &str) -> anyhow::Result<f64> {
    let began = Instant::now();
    app.execute_batch(sql)?;
    Ok(began.elapsed().as_secs_f64())
}

fn await_checkpoints(testbed: &Testbed) -> anyhow::Result<()> {
    let last = testbed.cluster.node(testbed.leader)?.database_status(DATABASE)["index"].as_u64();
    let is_done = |node: &LocalNode| {
        // Request a checkpoint that purges no log entries. The node refuses it while another checkpoint runs.
        let _ = node.client().post(&format!("/snapshot?trailing_logs={}", u64::MAX));
        node.database_status(DATABASE)["durable_index"].as_u64() >= last
    };
    testbed
        .cluster
        .wait("the checkpoints", 10 * scaled_timeout(), |cluster| cluster.nodes.iter().all(is_done))
}
