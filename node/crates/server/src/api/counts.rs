//! Counts requests by path, for `/metrics`, and for `/debug/vars` under rqlite's names.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Paths, and rqlite's names for their counters.
const PATHS: [(&str, &str); 11] = [
    ("/db/execute", "executions"),
    ("/db/query", "queries"),
    ("/db/request", "requests"),
    ("/db/backup", "backups"),
    ("/db/load", "loads"),
    ("/boot", "boot"),
    ("/snapshot", "user_snapshots"),
    ("/reap", "user_reaps"),
    ("/status", "num_status"),
    ("/readyz", "num_readyz"),
    ("/console/", "ui"),
];
static COUNTS: [AtomicU64; PATHS.len()] = [const { AtomicU64::new(0) }; PATHS.len()];

pub(super) fn add(path: &str) {
    if let Some((_, count)) = PATHS.iter().zip(&COUNTS).find(|((counted, _), _)| *counted == path) {
        count.fetch_add(1, Relaxed);
    }
}

/// Returns each path with rqlite's name for its counter, and its number of requests.
pub(super) fn all() -> impl Iterator<Item = (&'static str, &'static str, u64)> {
    PATHS.iter().zip(&COUNTS).map(|((path, name), count)| (*path, *name, count.load(Relaxed)))
}
