//! Faults in one node's files: corrupt pages, removed files, offline changes, and a directory restored from an old
//! backup.

use super::idle::{self, IDLE};
use super::nodes::Nodes;
use super::run::Shared;
use super::workload::{self, FILLERS};
use crate::breakpoint::is_stopped;
use crate::cluster::NodeState as _;
use crate::hosts::stock;
use crate::poll;
use crate::toolchains::run_step;
use anyhow::{Context as _, ensure};
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const PAGE: usize = 4096;
/// A node checks for changed files every two seconds.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a fault waits for nodes to catch up, before it is skipped.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);

/// Corrupts a page of a running node.
pub fn corrupt(nodes: &Nodes, id: u64, database: &str, pick: u64) -> anyhow::Result<()> {
    let node = nodes.cluster.node(id)?;
    let pid = node.pid().context("the node has ended")?;
    // No checkpoint may write between reading the file's time and restoring it.
    node.signal(Signal::SIGSTOP)?;
    let stopped = poll(DETECTION_TIMEOUT, || Ok(is_stopped(pid).then_some(())));
    let flipped = stopped.and_then(|stopped| stopped.context("the node doesn't stop"));
    let flipped = flipped.and_then(|()| flip_bytes(&node.database(database), pick));
    node.signal(Signal::SIGCONT)?;
    flipped
}

/// Corrupts a page and stops the node. `pick` selects the order: stop first, stop at once, or stop after detection.
pub fn corrupt_and_stop(nodes: &mut Nodes, id: u64, database: &str, pick: u64) -> anyhow::Result<()> {
    let (order, is_killed) = (pick % 3, (pick / 3).is_multiple_of(2));
    if order == 0 {
        nodes.end(id, is_killed)?;
        return flip_bytes(&nodes.cluster.node(id)?.database(database), pick);
    }
    corrupt(nodes, id, database, pick)?;
    if order == 1 {
        // Partition the node, so that it can't repair the page first.
        nodes.cut(id, true, true);
        let node = nodes.cluster.node(id)?;
        poll(DETECTION_TIMEOUT, || Ok(node.database_status(database)["fenced"].is_string().then_some(())))?;
    }
    nodes.end(id, is_killed)
}

/// Flips bytes in a page that no client reads. The modification time is preserved, as with a failing disk. With a new
/// one, the node might adopt the change as the owner's.
fn flip_bytes(path: &Path, pick: u64) -> anyhow::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let modified = file.metadata()?.modified()?;
    let mut bytes = Vec::new();
    (&file).read_to_end(&mut bytes)?;
    let text = workload::filler();
    // An overflow page of the filler: a page number, then text to its end.
    let is_filler =
        |page: &[u8]| (0..8).any(|shift| page[4 + shift..].starts_with(&text.as_bytes()[..PAGE / 2]));
    let pages = bytes.chunks_exact(PAGE).enumerate().filter(|(_, page)| is_filler(page));
    let pages: Vec<usize> = pages.map(|(number, _)| number).collect();
    ensure!(!pages.is_empty(), "{} has no page of the filler", path.display());
    let at = pages[pick as usize % pages.len()] * PAGE + 100 + pick as usize % 3000;
    let flipped: Vec<u8> = bytes[at..at + 16].iter().map(|byte| !byte).collect();
    file.write_all_at(&flipped, at as u64)?;
    Ok(file.set_modified(modified)?)
}

/// Removes one of a database's files under a running node.
pub fn remove(nodes: &Nodes, id: u64, database: &str, suffix: &str) -> anyhow::Result<()> {
    let path = nodes.cluster.node(id)?.database(database).with_extension(format!("db{suffix}"));
    Ok(std::fs::remove_file(path)?)
}

/// A change to a stopped node's replica of the idle database, made after the others have committed again.
#[derive(Debug)]
pub struct OfflineChange {
    id: u64,
    /// What a row of the filler was set to.
    text: String,
    /// The files that the node had kept aside before.
    kept: BTreeSet<PathBuf>,
}

impl OfflineChange {
    /// Stops the node, commits on the others, and changes the file with stock SQLite.
    pub fn make(shared: &Shared, nodes: &mut Nodes, id: u64, pick: u64) -> anyhow::Result<OfflineChange> {
        let file = nodes.cluster.node(id)?.database(IDLE);
        ensure!(nodes.cluster.node(id)?.is_ready() && file.exists(), "node {id} isn't ready");
        nodes.end(id, pick.is_multiple_of(2))?;
        idle::commit(shared, nodes)?;
        let text = format!("offline change {pick}");
        let update = format!("UPDATE filler SET body = '{text}' WHERE id = {}", pick % FILLERS + 1);
        stock(&file, &update)?;
        Ok(OfflineChange { id, text, kept: kept_aside(&file) })
    }

    /// Waits until the node has kept the changed file aside, unless it was replaced.
    pub fn check(&self, nodes: &mut Nodes) -> anyhow::Result<()> {
        let Ok(file) = nodes.cluster.node(self.id).map(|node| node.database(IDLE)) else { return Ok(()) };
        let count = format!("SELECT count(*) FROM filler WHERE body = '{}'", self.text);
        nodes.wait_until(&format!("node {} to keep an offline change aside", self.id), |_| {
            let has_change = |kept: &PathBuf| stock(kept, &count).is_ok_and(|count| count == "1");
            kept_aside(&file).difference(&self.kept).any(has_change)
        })
    }
}

/// The files `NAME.db.found-CHECKSUM` of a database.
fn kept_aside(database: &Path) -> BTreeSet<PathBuf> {
    let prefix = format!("{}.found-", database.display());
    let is_kept = |path: &PathBuf| {
        let checksum = path.to_str().and_then(|path| path.strip_prefix(&prefix));
        checksum.is_some_and(|checksum| checksum.chars().all(|digit| digit.is_ascii_hexdigit()))
    };
    let files = std::fs::read_dir(database.with_file_name("")).into_iter().flatten().flatten();
    files.map(|file| file.path()).filter(is_kept).collect()
}

/// Kills a follower and its app, and restores its directory from a backup: a new one, or the previous one.
///
/// The node forgets entries that it has acknowledged. Raft survives that only if they are on a majority without it, so
/// all other nodes have them first.
pub fn roll_back(
    shared: &Shared,
    nodes: &mut Nodes,
    id: u64,
    takes_new_backup: bool,
    kill_apps: impl Fn(),
) -> anyhow::Result<()> {
    let dir = nodes.cluster.node(id)?.dir.clone();
    let backup = Nodes::backup_dir(&dir);
    if takes_new_backup || !backup.exists() {
        ensure!(nodes.cluster.node(id)?.is_ready(), "node {id} isn't ready");
        nodes.end(id, true)?;
        kill_apps();
        replace_directory(&dir, &backup)?;
        nodes.start(id)?;
        commit_everywhere(shared, nodes)?;
    }
    nodes.end(id, true)?;
    kill_apps();
    commit_everywhere(shared, nodes)?;
    replace_directory(&backup, &dir)
}

/// Commits a transaction, and waits until all nodes that are up have it.
fn commit_everywhere(shared: &Shared, nodes: &Nodes) -> anyhow::Result<()> {
    let number = idle::commit(shared, nodes)?;
    let has_commit = |id: &u64| nodes.endpoint(*id).is_ok_and(|endpoint| idle::has_commit(&endpoint, number));
    poll(CATCH_UP_TIMEOUT, || Ok(nodes.up().iter().all(has_commit).then_some(())))?.context("a node lags")
}

/// Copies a directory with its modification times, as a backup tool does.
fn replace_directory(from: &Path, to: &Path) -> anyhow::Result<()> {
    let staged = to.with_extension("staged");
    run_step(Command::new("cp").arg("-aT").arg(from).arg(&staged))?;
    if to.exists() {
        std::fs::remove_dir_all(to)?;
    }
    Ok(std::fs::rename(staged, to)?)
}
