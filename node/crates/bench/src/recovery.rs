//! How long an app's commits stop when the leader is killed, and how soon the restarted node is up to date.

use super::{Testbed, median_of, millis, print_line_unless, sorted};
use crate::args::BenchRecoveryArgs;
use anyhow::{Context as _, ensure};
use quire_node_testbed::local::scaled_timeout;
use rusqlite::Connection;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const NAME: &str = "bench";
const RETRY_DELAY: Duration = Duration::from_millis(1);

pub(super) fn measure(args: &BenchRecoveryArgs) -> anyhow::Result<Value> {
    let mut testbed = Testbed::start(args.app.extension.as_deref(), args.nodes, &[])?;
    let leader = testbed.open(testbed.leader, NAME)?;
    leader.execute_batch("CREATE TABLE t(n INTEGER PRIMARY KEY); CREATE TABLE big(body)")?;
    drop(leader);
    let (mut rows, limit) = (Vec::new(), scaled_timeout());
    for _ in 0..args.turns {
        let (killed, other) = (testbed.leader, testbed.follower().context("no other node")?);
        let app = testbed.open(other, NAME)?;
        write(&app, limit)?;
        let began = Instant::now();
        testbed.cluster.kill(killed)?;
        write(&app, limit)?;
        let failover = began.elapsed();
        // One megabyte each, so that the log gets ordinary entries.
        for _ in 0..args.megabytes {
            app.execute("INSERT INTO big VALUES (randomblob(1000000))", [])?;
        }
        testbed.leader = testbed.cluster.wait_leader()?;
        let began = Instant::now();
        testbed.cluster.start_node(killed)?;
        let node = testbed.cluster.node(killed)?;
        retry("the node to be ready", limit, || {
            let status = node.client().fetch("/readyz", limit)?.status();
            ensure!(status.is_success(), "it responds with HTTP {status}");
            Ok(())
        })?;
        let start = began.elapsed();
        testbed.cluster.wait_applied(NAME)?;
        let catch_up = began.elapsed();
        print_line_unless!(
            args.app.json,
            "leader killed: an app on another node writes after {:.0} ms; the restarted node responds after \
             {:.0} ms, and catches up on {} MB after {:.0} ms",
            millis(failover),
            millis(start),
            args.megabytes,
            millis(catch_up),
        );
        rows.push([failover, start, catch_up].map(millis));
    }
    let [failovers, starts, catch_ups] = [0, 1, 2].map(|n| sorted(rows.iter().map(|row| row[n])));
    let [failover, start, catch_up] =
        [&failovers, &starts, &catch_ups].map(|times| median_of(times.iter().copied()));
    print_line_unless!(
        args.app.json,
        "medians of {} turns: {failover:.0}, {start:.0} and {catch_up:.0} ms",
        args.turns
    );
    Ok(json!({ "nodes": args.nodes, "megabytes": args.megabytes,
        "failover_ms": failover, "restart_ms": start, "catch_up_ms": catch_up,
        "failovers_ms": failovers, "restarts_ms": starts, "catch_ups_ms": catch_ups }))
}

/// Commits a row, retrying until that succeeds.
fn write(app: &Connection, limit: Duration) -> anyhow::Result<()> {
    retry("an app to write", limit, || Ok(app.execute("INSERT INTO t DEFAULT VALUES", []).map(drop)?))
}

/// Retries until `act` succeeds. The delay is short, as the wait is measured.
fn retry(what: &str, limit: Duration, mut act: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let began = Instant::now();
    while let Err(why) = act() {
        if began.elapsed() > limit {
            return Err(why).with_context(|| format!("waited {:.0?} for {what}", began.elapsed()));
        }
        std::thread::sleep(RETRY_DELAY);
    }
    Ok(())
}
