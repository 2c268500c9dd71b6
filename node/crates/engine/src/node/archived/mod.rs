//! Tracks the state of the archive: which entries the log must keep for it, and what `/status` shows.
//!
//! The leader uploads, and the other nodes poll its state every few seconds, so that all nodes report the same status.

mod error;
mod status;

pub(crate) use error::LogEntryFault;
pub use error::{HistoryError, LogEntryError};
pub use status::{ArchiveStatus, LeaderReport, ROTATE_KEY, describe_kept_key};

use super::faults::NodeFault;
use crate::runtime::clock;
use quire_node_archive::store::OwnerLeaseWatch;
use quire_node_core::uncertain::UncertainPeriod;
use quire_node_util::files::{is_absent, replace_file};
use quire_node_util::lock::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tracing::warn;

/// Timeout for a test of whether this node can write the archive.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a successful probe counts as proof that the archive works for this node.
const PROBE_VALIDITY: Duration = Duration::from_secs(10);

/// How long this node waits for a missing archive, whose disk may return, before it begins a new one.
const MISSING_TIMEOUT: Duration = Duration::from_secs(10);

/// The phase of this node's shutdown. The last node of a cluster to stop uploads the remaining entries, as no other
/// leader will.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ShutdownPhase {
    /// The node isn't stopping, or isn't the last one to stop.
    #[default]
    Running,
    /// The node will stop soon, and uploads everything at once.
    Stopping,
    /// No more transactions will be committed on this node.
    FinalUpload,
    /// The final upload has ended, with this result.
    Done(Result<(), FinalUploadError>),
}

/// A stopping node could not archive everything that was committed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FinalUploadError {
    /// The time limit of the shutdown expired.
    #[error("it took longer than --archive-stop-s allows")]
    TimedOut,
    /// The uploader gave up, with this fault.
    #[error("{0}")]
    Failed(String),
}

/// The state of a node's archive, if it has one.
#[derive(Debug, Default)]
pub struct ArchiveState {
    /// The manifest of another writer, while this node waits for its lease.
    pub owner_lease: OwnerLeaseWatch,
    /// Whether this node has had to wait for a writer that may be its original.
    pub(crate) may_be_copy: AtomicBool,
    /// The members that this process has met, with their instances.
    members: Mutex<BTreeSet<(u64, String)>>,
    node: u64,
    /// The data directory. A file in it names the archive that this node has seen, so that the node notices after a
    /// restart if that archive is gone.
    directory: PathBuf,
    instance: OnceLock<String>,
    status: watch::Sender<Option<ArchiveStatus>>,
    /// The last entry that a client has waited for.
    awaited: watch::Sender<u64>,
    seen: Mutex<Seen>,
    /// The last entry of each database in the archive's record, by its id.
    recorded: Mutex<Arc<BTreeMap<u64, u64>>>,
    uncertain: Mutex<Vec<UncertainPeriod>>,
    phase: watch::Sender<ShutdownPhase>,
    probe_requested: Notify,
    /// When the last probe ended, and its result.
    probed: watch::Sender<Option<(Instant, Result<u64, String>)>>,
}

/// What this node knows of the archive's own record.
#[derive(Debug, Default)]
struct Seen {
    /// Whether this node has ever seen the record.
    is_known: bool,
    /// Since when the record has been missing.
    missing_since: Option<Instant>,
}

impl Seen {
    fn may_begin(&self) -> bool {
        !self.is_known || self.missing_since.is_some_and(|since| clock::since(since) >= MISSING_TIMEOUT)
    }
}

/// Whether the node with this data directory may have seen the archive at `url` before.
pub(crate) fn is_known(directory: &Path, url: &str) -> bool {
    std::fs::read_to_string(marker_path(directory))
        .map_or_else(|error| !is_absent(&error), |stored| stored.trim_end() == url)
}

fn marker_path(directory: &Path) -> PathBuf {
    directory.join("archive")
}

impl ArchiveState {
    pub(crate) fn new(node: u64, directory: &Path) -> ArchiveState {
        ArchiveState { node, directory: directory.to_owned(), ..ArchiveState::default() }
    }

    /// Tells this node from its copies: the boot id and the identity of the lock file, which only one process can hold.
    pub(crate) fn instance(&self) -> &str {
        self.instance.get_or_init(|| {
            let boot = quire_node_util::process::boot_id().unwrap_or_default();
            let (device, inode) =
                self.directory.join("lock").metadata().map_or((0, 0), |it| (it.dev(), it.ino()));
            format!("{}/{device}/{inode}", boot.trim())
        })
    }

    /// Records that this instance has responded as a member.
    pub(crate) fn record_member(&self, id: u64, instance: String) {
        lock(&self.members).insert((id, instance));
    }

    /// Whether this instance is this node, or has responded to it as a member.
    pub(crate) fn has_met(&self, id: u64, instance: &str) -> bool {
        instance == self.instance() || lock(&self.members).contains(&(id, instance.to_owned()))
    }

    /// Switches to another archive, or to none.
    pub fn reset(&self, url: Option<String>) {
        let is_known = url.as_ref().is_some_and(|url| is_known(&self.directory, url));
        *lock(&self.seen) = Seen { is_known, missing_since: None };
        self.set_recorded(BTreeMap::new());
        self.uncertain().clear();
        self.probed.send_replace(None);
        self.status.send_replace(url.map(ArchiveStatus::new));
    }

    /// The uncertain periods to store in the archive's record: those already in it, and those that this node has
    /// noticed.
    pub fn uncertain(&self) -> MutexGuard<'_, Vec<UncertainPeriod>> {
        lock(&self.uncertain)
    }

    /// The last entry of each database in the archive's record, by database id.
    pub fn recorded(&self) -> Arc<BTreeMap<u64, u64>> {
        lock(&self.recorded).clone()
    }

    /// Replaces what [`Self::recorded`] returns.
    pub fn set_recorded(&self, databases: BTreeMap<u64, u64>) {
        *lock(&self.recorded) = Arc::new(databases);
    }

    /// The archive's URL, if there is one.
    pub fn url(&self) -> Option<String> {
        self.status.borrow().as_ref().map(|status| status.url.clone())
    }

    /// The current status, with its delay and fault; `None` if there is no archive.
    pub fn status(&self) -> Option<ArchiveStatus> {
        Some(self.status.borrow().clone()?.current(self.node))
    }

    /// The current fault, prefixed with the node that found it if that is another node.
    pub fn fault(&self) -> Option<String> {
        let status = self.status()?;
        let (why, on) = (status.error?, status.failed_on?);
        Some(if on == self.node { why } else { format!("node {on}: {why}") })
    }

    /// What this node, as the uploader, has found wrong with the archive's files.
    pub(super) fn findings(&self) -> Vec<NodeFault> {
        self.status.borrow().as_ref().map(ArchiveStatus::findings).unwrap_or_default()
    }

    /// Modifies the status and notifies its subscribers. Does nothing if there is no archive.
    pub fn update(&self, change: impl FnOnce(&mut ArchiveStatus)) {
        self.status.send_modify(|status| _ = status.as_mut().map(change));
    }

    /// Records that a part of a large upload has succeeded.
    pub fn record_progress(&self) {
        self.update(|status| status.progressed_at = Some(clock::now()));
    }

    /// Records a failed attempt. `dispatched` is the last committed entry, and `waits` is the commit time of the first
    /// entry that the archive lacks.
    pub fn record_failure(&self, why: String, dispatched: u64, waits: Option<u64>) {
        self.update(|status| status.record_failure(why, dispatched, waits));
    }

    /// Records that this node uploads from now on. Earlier faults stay until they are over.
    pub fn take_over(&self, dispatched: u64) {
        self.update(|status| status.take_over(dispatched));
    }

    /// Records the last entry in the archive's record, or `None` if the record is missing. Returns false if a record
    /// that this node has seen is missing, and may still return.
    pub fn observe_record(&self, index: Option<u64>) -> bool {
        let mut seen = lock(&self.seen);
        match index {
            Some(_) => _ = self.record_seen(&mut seen),
            None if seen.is_known => _ = seen.missing_since.get_or_insert_with(clock::now),
            None => {}
        }
        let is_missing = index.is_none() && !seen.may_begin();
        drop(seen);
        // From now on, the log keeps all later entries.
        self.update(|status| status.recorded = index.unwrap_or_default());
        !is_missing
    }

    /// Records that the archive exists. Returns whether this node had seen it before.
    fn record_seen(&self, seen: &mut Seen) -> bool {
        let before = std::mem::replace(seen, Seen { is_known: true, missing_since: None });
        if !before.is_known {
            let url = self.url().unwrap_or_default();
            let path = marker_path(&self.directory);
            // Write on a blocking thread, as Raft's thread must not wait for a sync.
            tokio::task::spawn_blocking(move || {
                if let Err(error) = replace_file(&path, format!("{url}\n").as_bytes()) {
                    let path = path.display();
                    warn!("{path}: {error}; after a restart, this node can't detect a missing archive");
                }
            });
        }
        before.is_known
    }

    /// Whether a new archive may replace a missing one.
    pub fn may_begin(&self) -> bool {
        lock(&self.seen).may_begin()
    }

    /// Records that a new archive has begun. Returns whether this node had seen an archive at this URL before.
    pub fn record_new_archive(&self) -> bool {
        self.record_seen(&mut lock(&self.seen))
    }

    /// Whether everything up to an entry is archived.
    pub fn has(&self, index: u64) -> bool {
        self.status.borrow().as_ref().is_some_and(|status| status.index >= Some(index))
    }

    /// The last entry that a client waits for. Entries up to there are uploaded at once.
    pub fn awaited(&self) -> u64 {
        *self.awaited.borrow()
    }

    /// Subscribes to changes of [`Self::awaited`].
    pub fn watch_awaited(&self) -> watch::Receiver<u64> {
        self.awaited.subscribe()
    }

    /// Waits until everything up to an entry is archived. If this node is the uploader, it uploads at once. Returns
    /// false on a timeout.
    pub async fn wait(&self, index: u64, timeout: Duration) -> bool {
        self.request_upload(index);
        self.wait_for(timeout, |status| status.index >= Some(index)).await
    }

    /// Like [`Self::wait`], until the manifest has the entry, so that the next leader needs no earlier one.
    pub(crate) async fn wait_recorded(&self, index: u64, timeout: Duration) -> bool {
        self.request_upload(index);
        self.wait_for(timeout, |status| status.recorded >= index).await
    }

    /// Requests that everything up to an entry is uploaded at once.
    fn request_upload(&self, index: u64) {
        self.awaited.send_if_modified(|awaited| {
            let is_later = *awaited < index;
            *awaited = index.max(*awaited);
            is_later
        });
    }

    /// Like [`Self::wait`], but also returns false as soon as an upload attempt fails.
    pub async fn wait_once(&self, index: u64, timeout: Duration) -> bool {
        self.request_upload(index);
        let failures = self.status.borrow().as_ref().map_or(0, |status| status.failures);
        let is_settled = |status: &ArchiveStatus| status.index >= Some(index) || status.failures > failures;
        self.wait_for(timeout, is_settled).await && self.has(index)
    }

    async fn wait_for(&self, timeout: Duration, is_met: impl Fn(&ArchiveStatus) -> bool) -> bool {
        let mut status = self.status.subscribe();
        let waited = status.wait_for(|status| status.as_ref().is_some_and(&is_met));
        tokio::time::timeout(timeout, waited).await.is_ok_and(|waited| waited.is_ok())
    }

    /// Waits until an archive other than `former_url` is in effect, and is known to have the key with this fingerprint.
    pub(crate) async fn wait_same_key(&self, former_url: &str, fingerprint: &str) {
        let has_key = |status: &ArchiveStatus| {
            status.url != former_url && status.key_fingerprint.as_deref() == Some(fingerprint)
        };
        // This can't fail, as `self` keeps the sender alive.
        let _ = self.status.subscribe().wait_for(|status| status.as_ref().is_some_and(has_key)).await;
    }

    /// Tests whether this node can write the archive. Returns the last entry in the archive's record.
    pub(crate) async fn probe(&self) -> Result<u64, String> {
        let mut probed = self.probed.subscribe();
        self.probe_requested.notify_one();
        let is_done = tokio::time::timeout(PROBE_TIMEOUT, probed.changed()).await.is_ok();
        let result = probed.borrow().clone().filter(|_| is_done).map(|(_, result)| result);
        result.unwrap_or_else(|| Err(format!("it has not responded within {PROBE_TIMEOUT:?}")))
    }

    /// Why the archive isn't known to work for this node, if it has one. Starts a probe unless one has just succeeded.
    pub(crate) fn unverified(&self) -> Option<String> {
        self.url()?;
        let probed = match self.probed.borrow().clone() {
            Some((at, result)) if result.is_err() || clock::since(at) < PROBE_VALIDITY => result,
            _ => Err("it has not responded yet".into()),
        };
        self.fault().or(probed.err().inspect(|_| self.probe_requested.notify_one()))
    }

    /// Runs the probes, one at a time, as each blocks a thread while a file system hangs. Never returns.
    pub async fn serve_probes<F: Future<Output = Result<u64, String>>>(&self, probe: impl Fn() -> F) {
        loop {
            self.probe_requested.notified().await;
            let result = probe().await;
            self.probed.send_replace(Some((clock::now(), result)));
        }
    }

    /// The current phase of this node's shutdown.
    pub fn shutdown_phase(&self) -> ShutdownPhase {
        self.phase.borrow().clone()
    }

    /// Enters the next phase of the shutdown.
    pub fn set_shutdown_phase(&self, phase: ShutdownPhase) {
        self.phase.send_replace(phase);
    }

    /// Waits until the shutdown has left the phase `from`.
    pub async fn wait_phase_change(&self, from: &ShutdownPhase) {
        let _ = self.phase.subscribe().wait_for(|phase| phase != from).await;
    }

    /// Waits for the result of the final upload, after [`ShutdownPhase::FinalUpload`].
    pub async fn wait_final_upload(&self, timeout: Duration) -> Result<(), FinalUploadError> {
        let mut phase = self.phase.subscribe();
        let over = phase.wait_for(|phase| matches!(phase, ShutdownPhase::Done(_)));
        match tokio::time::timeout(timeout, over).await {
            Ok(Ok(phase)) => match &*phase {
                ShutdownPhase::Done(done) => done.clone(),
                _ => Ok(()),
            },
            _ => Err(FinalUploadError::TimedOut),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive() -> ArchiveState {
        let archive = ArchiveState::new(1, Path::new("/nowhere"));
        archive.reset(Some("file:///archive".into()));
        archive
    }

    /// `quire service install` needs to know that the archive is still writable.
    #[test]
    fn only_a_recent_probe_verifies_the_archive() {
        let archive = archive();
        let probe_ago = |age| archive.probed.send_replace(Some((clock::now() - age, Ok(7))));
        probe_ago(Duration::ZERO);
        assert_eq!(archive.unverified(), None);
        probe_ago(PROBE_VALIDITY);
        assert_eq!(archive.unverified().as_deref(), Some("it has not responded yet"));
        assert!(futures_util::FutureExt::now_or_never(archive.probe_requested.notified()).is_some());
    }

    /// A leader without `--archive` uploads nothing, and reports no fault.
    #[test]
    fn a_commit_that_stays_out_of_the_record_is_a_fault_even_if_the_leader_reports_none() {
        let archive = archive();
        let audit = |archived: u64, last: u64, timeout| {
            let missing = (archived < last).then(|| (4, (last, "app".to_owned()))).into_iter().collect();
            archive.update(|status| status.audit(|_| archived, missing, timeout));
            archive.fault()
        };
        assert_eq!(audit(10, 20, Duration::from_secs(600)), None);
        // The record has reached what was missing, so the timeout restarts.
        assert!(audit(20, 30, Duration::ZERO).unwrap().starts_with("it has lacked entry 30 of app since"));
        assert!(audit(29, 40, Duration::from_secs(600)).unwrap().contains("entry 30"));
        assert_eq!(audit(30, 40, Duration::from_secs(600)), None);
        assert_eq!(audit(40, 40, Duration::ZERO), None);
    }

    /// The archive must not appear healthy between two failed attempts.
    #[test]
    fn a_failure_counts_until_the_pending_commits_are_archived() {
        let archive = archive();
        let reached = |index| archive.update(|status| status.record_archived(index));
        archive.record_failure("denied".into(), 20, Some(1000));
        assert_eq!(archive.status().unwrap().waits_since, Some(1000));
        // Without a write, nothing shows that the archive can be written again.
        reached(Some(25));
        assert_eq!(archive.fault().as_deref(), Some("denied"));
        archive.update(|status| status.record_upload(100));
        for index in [Some(19), None] {
            reached(index);
            assert_eq!(archive.fault().as_deref(), Some("denied"), "{index:?}");
        }
        reached(Some(20));
        assert_eq!(archive.fault(), None);
    }

    #[test]
    fn followers_and_the_next_leader_report_the_leaders_fault() {
        let archive = archive();
        let report =
            |error: Option<&str>| serde_json::from_value(serde_json::json!({ "error": error })).unwrap();
        let follow = |report: Option<(u64, LeaderReport)>| {
            archive.update(|status| {
                status.record_followed(Some(7));
                report.into_iter().for_each(|(leader, report)| status.record_report(leader, report, false));
            });
        };
        follow(Some((2, report(Some("denied")))));
        assert_eq!(archive.fault().as_deref(), Some("node 2: denied"));
        // The leader doesn't respond now.
        follow(None);
        let status = archive.status().unwrap();
        assert_eq!((status.failed_on, status.error.as_deref()), (Some(2), Some("denied")));
        archive.take_over(9);
        assert_eq!(archive.status().unwrap().failed_on, Some(1));
        archive.update(ArchiveStatus::record_write);
        archive.update(|status| status.record_archived(Some(9)));
        assert_eq!(archive.fault(), None);
        follow(Some((3, report(Some("away")))));
        follow(Some((3, report(None))));
        assert_eq!(archive.fault(), None);
    }
}
