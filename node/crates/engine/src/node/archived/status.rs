//! The archive's status: how far it has come, and which fault delays it.

use crate::node::faults::NodeFault;
use crate::runtime::clock::{self, rfc3339, unix_millis};
use quire_node_archive::key::abbreviate;
use quire_node_core::faults::FaultCause;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Uploads count as stalled if a transaction has waited this long without any upload. The timeout is long, as uploading
/// one part may take minutes.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// How long the delay of the last upload is shown.
const DELAY_REPORT_WINDOW: Duration = Duration::from_secs(60);

/// The remedy if a new archive has the key of the former one.
pub const ROTATE_KEY: &str = "To replace that key, put a new one first in QUIRE_ARCHIVE_KEY on all nodes, restart \
                              them, and switch to yet another archive";

/// The warning that a new archive has the key of the former one.
pub fn describe_kept_key(former_url: &str, fingerprint: &str) -> String {
    format!(
        "the archive has the same key as the former one, {former_url} (fingerprint {})",
        abbreviate(fingerprint)
    )
}

/// The state of the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, serde::Deserialize)]
#[serde(default)]
pub struct ArchiveStatus {
    /// The archive's URL.
    pub url: String,
    /// The fingerprint of an encrypted archive's key, once this node has read or written the archive's record.
    pub key_fingerprint: Option<String>,
    /// The URL of a former archive that has the same key, if this process has seen the cluster leave it.
    pub same_key_as: Option<String>,
    /// Whether this node is the one that uploads.
    pub uploads: bool,
    /// The archive has everything up to this entry.
    pub index: Option<u64>,
    /// The last entry in the archive's own record. The next leader continues there, so the log must keep what follows.
    pub recorded: u64,
    /// The archive has everything that was committed before this time, in milliseconds since 1970, according to its
    /// record as this node last read or wrote it.
    pub complete_until: Option<u64>,
    /// Commit time of the oldest transaction that the archive lacks, in milliseconds since 1970.
    pub waits_since: Option<u64>,
    /// The archive's delay: how long the oldest transaction has waited, or had waited at the last upload.
    pub delay_ms: u64,
    /// Bytes that this node has uploaded.
    pub(crate) bytes: u64,
    /// The archive's size, in bytes.
    pub size: u64,
    /// Its oldest point in time, in milliseconds since 1970.
    pub oldest: Option<u64>,
    /// The current fault. It is reported from the first failure until everything that was committed by then is
    /// archived.
    pub error: Option<String>,
    /// The node that has found the fault.
    pub failed_on: Option<u64>,
    /// Whether the archive has a different history than the cluster. If so, no historical views are served from the
    /// archive.
    pub foreign: bool,
    /// The latest commit time that this node has found in the archive, in milliseconds since 1970.
    #[serde(skip)]
    pub newest_time: u64,
    /// How many times history was lost: the log was purged before it was archived, or the archive's files are gone.
    pub gaps: u64,
    /// The current number of gaps in the databases' archived histories.
    pub holes: usize,
    /// Since when the archive has lacked the initial snapshot of a database, in milliseconds since 1970.
    #[serde(skip)]
    lacks_since: Option<u64>,
    #[serde(skip)]
    fault: Option<Fault>,
    #[serde(skip)]
    backlog: Option<Backlog>,
    /// A database that can't be read, with the reason.
    #[serde(skip)]
    pub delayed: Option<String>,
    /// The databases that a verification couldn't restore, and whether a snapshot has begun since.
    #[serde(skip)]
    pub(crate) damaged: BTreeMap<String, bool>,
    /// Since when surveys have failed, and the last reason.
    #[serde(skip)]
    pub(crate) survey_error: Option<(Instant, String)>,
    /// Why the last survey couldn't read the oldest file.
    #[serde(skip)]
    pub(crate) history_error: Option<String>,
    /// When this node, as a follower, began its last successful read of the record.
    #[serde(skip)]
    pub read_at: Option<Instant>,
    /// The leader's id, and the fault that it has reported.
    #[serde(skip)]
    leader_fault: Option<(u64, String)>,
    /// When uploads last made progress.
    #[serde(skip)]
    pub(super) progressed_at: Option<Instant>,
    /// How many attempts have failed.
    #[serde(skip)]
    pub(super) failures: u64,
}

/// Commits that this node had applied at the time `since`, and that the archive's record still lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Backlog {
    /// The last entry and the name of each database, by its id.
    databases: BTreeMap<u64, (u64, String)>,
    /// When the backlog was recorded, in seconds since 1970.
    since: u64,
    deadline: Instant,
}

/// An attempt that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Fault {
    why: String,
    /// The last dispatched entry at the time of the failure. Once that entry is archived, the fault is cleared.
    until: u64,
    /// Whether a write to the archive has succeeded since the failure.
    is_over: bool,
    /// When attempts began to fail.
    since: Instant,
}

/// The part of the leader's [`ArchiveStatus`] that the other nodes get.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct LeaderReport {
    waits_since: Option<u64>,
    delay_ms: u64,
    error: Option<String>,
    foreign: bool,
    gaps: u64,
    holes: usize,
    recorded: u64,
    complete_until: Option<u64>,
    size: u64,
    oldest: Option<u64>,
}

impl ArchiveStatus {
    /// The status of an archive about which nothing is known yet.
    pub(super) fn new(url: String) -> ArchiveStatus {
        ArchiveStatus { url, ..ArchiveStatus::default() }
    }

    /// Fills in the delay and the fault, which depend on the time. `node` is this node's id.
    pub(super) fn current(mut self, node: u64) -> ArchiveStatus {
        self.waits_since = self.waits_since.into_iter().chain(self.lacks_since).min();
        // The record says so only after its next write.
        self.complete_until.take_if(|_| self.lacks_since.is_some());
        self.delay_ms = match self.waits_since {
            Some(since) => unix_millis().saturating_sub(since),
            None if self
                .progressed_at
                .is_none_or(|progressed_at| clock::since(progressed_at) < DELAY_REPORT_WINDOW) =>
            {
                self.delay_ms
            }
            None => 0,
        };
        (self.failed_on, self.error) = self.fault(node).unzip();
        self
    }

    pub(super) fn record_failure(&mut self, why: String, dispatched: u64, waits: Option<u64>) {
        self.failures += 1;
        self.waits_since = self.waits_since.or(waits);
        let since = self.failing_since().unwrap_or_else(clock::now);
        self.fault = Some(Fault { why, until: dispatched, is_over: false, since });
    }

    /// Records the time of a commit that the archive lacks, unless it is known to lack an earlier one or a snapshot.
    pub(crate) fn record_missing(&mut self, time: Option<u64>) {
        if self.waits_since.is_none() && self.lacks_since.is_none() {
            self.waits_since = time;
        }
    }

    pub(super) fn take_over(&mut self, dispatched: u64) {
        self.progressed_at = Some(clock::now());
        if let Some((node, why)) = self.leader_fault.take() {
            let why = format!("node {node}: {why}");
            self.fault.get_or_insert(Fault { why, until: dispatched, is_over: false, since: clock::now() });
        }
    }

    /// Counts bytes that this node has uploaded.
    pub fn record_upload(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.size += bytes;
        if bytes > 0 {
            self.record_write();
        }
    }

    /// Records a successful write to the archive.
    pub fn record_write(&mut self) {
        self.progressed_at = Some(clock::now());
        self.fault.iter_mut().for_each(|fault| fault.is_over = true);
    }

    /// Records that the archive has everything up to this entry, if this node uploads. `None` means that the archive
    /// lacks the initial snapshot of a database.
    pub fn record_archived(&mut self, index: Option<u64>) {
        self.index = index.or(self.index);
        let since = self.lacks_since.unwrap_or_else(unix_millis);
        self.lacks_since = index.is_none().then_some(since);
        self.fault.take_if(|fault| fault.is_over && index >= Some(fault.until));
    }

    /// Records that this node could read the archive's record.
    pub fn record_followed(&mut self, index: Option<u64>) {
        (self.index, self.fault, self.delayed, self.lacks_since) = (index, None, None, None);
    }

    /// Compares the archive's record with this node's own log, so that the node needn't trust the leader's report.
    /// `archived` returns the last entry of a database in the record, and `missing` has the databases that have later
    /// entries.
    pub fn audit(
        &mut self,
        archived: impl Fn(u64) -> u64,
        missing: BTreeMap<u64, (u64, String)>,
        timeout: Duration,
    ) {
        if let Some(backlog) = &mut self.backlog {
            backlog.databases.retain(|id, (last, _)| missing.contains_key(id) && archived(*id) < *last);
        }
        if self.backlog.as_ref().is_none_or(|backlog| backlog.databases.is_empty()) {
            let (since, deadline) = (unix_millis() / 1000, clock::now() + timeout);
            self.backlog = Some(Backlog { databases: missing, since, deadline });
        }
    }

    /// Describes the commits that the archive has lacked for too long.
    fn overdue(&self) -> Option<String> {
        let backlog = self.backlog.as_ref().filter(|backlog| clock::now() >= backlog.deadline)?;
        let (last, name) = backlog.databases.values().next()?;
        let others = match backlog.databases.len() - 1 {
            0 => String::new(),
            others => format!(" and commits of {others} more databases"),
        };
        Some(format!("it has lacked entry {last} of {name}{others} since {}", rfc3339(backlog.since)))
    }

    /// Whether this follower needn't read the archive's record again: it has read that all its entries up to
    /// `dispatched` are archived, the leader has recorded no more, and neither node has found a fault.
    pub fn is_current(&self, report: &LeaderReport, dispatched: u64) -> bool {
        let is_complete =
            self.read_at.is_some() && self.complete_until.is_some() && self.recorded >= dispatched;
        let agrees = report.recorded == self.recorded && report.complete_until.is_some();
        is_complete && agrees && self.fault.is_none() && report.error.is_none()
    }

    /// Records the leader's report. If the record [`is_current`](Self::is_current), the report also supplies the fields
    /// that change without commits.
    pub fn record_report(&mut self, leader: u64, report: LeaderReport, is_current: bool) {
        if is_current {
            (self.complete_until, self.size, self.oldest) =
                (report.complete_until, report.size, report.oldest);
        }
        (self.waits_since, self.delay_ms) = (report.waits_since, report.delay_ms);
        (self.gaps, self.holes, self.foreign) = (report.gaps, report.holes, report.foreign);
        self.leader_fault = report.error.map(|why| (leader, why));
    }

    /// Whether an attempt has failed, and the archive still lacks the commits that were pending then.
    pub fn has_failed(&self) -> bool {
        self.fault.is_some()
    }

    /// What the uploader has found wrong with the archive's files. Another leader would find the same, so unlike
    /// `error`, these faults don't move the leadership.
    pub(super) fn findings(&self) -> Vec<NodeFault> {
        let damaged = self.damaged.keys().next().map(|name| {
            format!("the archive has a bad file of {name}, which can't be restored until its new snapshot is uploaded")
        });
        let unlisted =
            self.survey_error.as_ref().map(|(_, why)| format!("the archive's files can't be listed: {why}"));
        let history =
            self.history_error.as_ref().map(|why| format!("the archive's oldest file can't be read: {why}"));
        [
            (FaultCause::ArchiveDamaged, damaged),
            (FaultCause::ArchiveUnlisted, unlisted),
            (FaultCause::HistoryUnreadable, history),
        ]
        .into_iter()
        .filter_map(|(cause, why)| Some(NodeFault::new(cause, why.filter(|_| self.uploads)?)))
        .collect()
    }

    /// Since when all attempts have failed.
    fn failing_since(&self) -> Option<Instant> {
        self.fault.as_ref().filter(|fault| !fault.is_over).map(|fault| fault.since)
    }

    /// The fault, and the node that has found it; `node` is this node's id.
    fn fault(&self, node: u64) -> Option<(u64, String)> {
        let own = self.fault.as_ref().map(|fault| &fault.why).or(self.delayed.as_ref());
        let stalled = || {
            let is_idle =
                self.progressed_at.is_none_or(|progressed_at| clock::since(progressed_at) > STALL_TIMEOUT);
            // Uploading all pages of a large database takes long.
            let is_uploading = self.uploads && self.waits_since.is_some() && self.lacks_since.is_none();
            let is_late = is_uploading && is_idle && self.delay_ms > STALL_TIMEOUT.as_millis() as u64;
            is_late.then(|| {
                format!(
                    "no upload has succeeded for {} s, and transactions are waiting",
                    self.delay_ms / 1000
                )
            })
        };
        let found =
            own.cloned().or_else(stalled).map(|why| (node, why)).or_else(|| self.leader_fault.clone());
        found.or_else(|| Some((node, self.overdue()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When the cluster returns to a former archive, that archive isn't up to date until it has the current databases.
    #[test]
    fn an_archive_is_not_complete_while_it_lacks_a_snapshot() {
        let mut status = ArchiveStatus { complete_until: Some(7), ..ArchiveStatus::default() };
        status.record_archived(None);
        assert_eq!(status.clone().current(1).complete_until, None);
        status.record_archived(Some(9));
        assert_eq!(status.current(1).complete_until, Some(7));
    }
}
