//! Reads by an app through the VFS, beside the same reads of plain SQLite. Both databases hold the same rows, at first all in
//! the write-ahead log, then all in the file: a page in the log takes longer to find.

use super::{CREATE, Round, Testbed, WARM_UP, median_of, plain, print_line};
use crate::args::BenchReadsArgs;
use anyhow::{Context as _, ensure};
use rusqlite::Connection;
use serde_json::{Value, json};
use std::time::Duration;

/// Keeps the nodes from checkpointing automatically. Plain SQLite's autocheckpoint is turned off, too.
const NO_CHECKPOINT: [(&str, &str); 1] = [("QUIRE_CHECKPOINT_MIB", "16384")];
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(60);

const BY_ID: &str = "SELECT body FROM t WHERE id BETWEEN ?1 AND ?2";

/// The kinds of read: a name, the statement, and the number of rows that it reads beyond the first.
const KINDS: [(&str, &str, u32); 2] = [
    ("a row by its id", BY_ID, 0),
    ("1,000 rows in order", "SELECT sum(length(body)) FROM t WHERE id BETWEEN ?1 AND ?2", 999),
];

pub(super) fn measure(args: &BenchReadsArgs) -> anyhow::Result<Value> {
    let testbed = Testbed::start(args.app.extension.as_deref(), args.nodes, &NO_CHECKPOINT)?;
    let (quire, plain) = (testbed.open(testbed.leader, "bench")?, plain(testbed.dir.path())?);
    plain.pragma_update(None, "wal_autocheckpoint", 0)?;
    for connection in [&plain, &quire] {
        connection.execute_batch(CREATE)?;
        fill(connection, args.rows)?;
    }
    let mut report = Vec::new();
    for place in ["log", "file"] {
        if place == "file" {
            checkpoint(&plain, &testbed)?;
        }
        for (what, sql, more) in KINDS {
            let read = |connection: &Connection, length| reads(connection, sql, args.rows, more, length);
            read(&plain, WARM_UP)?;
            read(&quire, WARM_UP)?;
            let length = Duration::from_secs(args.seconds);
            let mut rows = Vec::new();
            for _ in 0..args.turns {
                let (a, b) = (read(&plain, length)?, read(&quire, length)?);
                rows.push(json!({ "plain_per_second": a.per_second, "quire_per_second": b.per_second,
                    "ratio": b.per_second / a.per_second, "p50_us": b.micros(0.5), "p99_us": b.micros(0.99) }));
            }
            let median = |key: &str| median_of(rows.iter().filter_map(|row| row[key].as_f64()));
            let ratio = median("ratio");
            if !args.app.json {
                let (a, b) = (median("plain_per_second"), median("quire_per_second"));
                print_line!(
                    "{what}, pages in the {place}: plain SQLite {a:.0}/s, Quire {b:.0}/s, ratio {ratio:.2}"
                );
            }
            report.push(json!({ "what": what, "pages_in": place, "median_ratio": ratio, "turns": rows }));
        }
    }
    Ok(json!({ "nodes": args.nodes, "rows": args.rows, "runs": report }))
}

/// Inserts rows of 100 bytes, with ids from 1.
pub(super) fn fill(connection: &Connection, rows: u32) -> anyhow::Result<()> {
    let insert = "INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1) \
                  SELECT i, printf('%0100d', i) FROM n";
    connection.execute(insert, [rows])?;
    Ok(())
}

/// Reads single rows by their ids, which range from 1 to `rows`.
pub(super) fn point_reads(connection: &Connection, rows: u32, length: Duration) -> anyhow::Result<Round> {
    reads(connection, BY_ID, rows, 0, length)
}

/// Reads rows spread over the whole table, in the same sequence on every call.
fn reads(
    connection: &Connection,
    sql: &str,
    rows: u32,
    more: u32,
    length: Duration,
) -> anyhow::Result<Round> {
    let mut statement = connection.prepare(sql)?;
    let starts = rows.saturating_sub(more).max(1);
    let mut n = 0u32;
    Round::measure(length, || {
        // Coprime to powers of ten, so that the reads reach all rows of the table.
        n = n.wrapping_add(7_368_787);
        let first = 1 + n % starts;
        statement.query_row([first, first + more], |_| Ok(()))?;
        Ok(())
    })
}

/// Moves all pages from both logs to the files.
fn checkpoint(plain: &Connection, testbed: &Testbed) -> anyhow::Result<()> {
    let (busy, log, moved) = plain.query_row("PRAGMA wal_checkpoint", [], |row| {
        Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?, row.get::<_, i64>(2)?))
    })?;
    ensure!(busy == 0 && log == moved, "plain SQLite moved {moved} of {log} pages");
    let node = testbed.cluster.node(testbed.leader)?;
    let response =
        node.client().send("/snapshot", "", CHECKPOINT_TIMEOUT).context("the node's checkpoint")?;
    ensure!(response.status().is_success(), "the node's checkpoint: HTTP {}", response.status());
    Ok(())
}
