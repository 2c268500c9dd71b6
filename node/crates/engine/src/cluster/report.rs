//! Reports the state of a node's databases to the others, so that each of them can describe the cluster to its
//! HTTP clients: a browser may query only the node that its page came from.

use super::client::call;
use super::message::{PeerRequest, PeerResponse};
use crate::db::repair::Progress;
use crate::db::repair::offline::kept::KeptFile;
use crate::db::repair::verification::{Hashed, Scrubbed};
use crate::db::storage::growth::LongRead;
use crate::node::archived::ArchiveStatus;
use crate::node::faults::{AWAITED, NodeFault};
use crate::node::headroom::{DiskSpace, Headroom};
use crate::node::{Node, leader};
use crate::runtime::clock;
use quire_node_apps::NodeApps;
use quire_node_core::faults::FaultCause;
use quire_node_core::witness::WitnessStatus;
use quire_node_util::lock::lock;
use quire_node_writers::LongWriter;
use quire_raft::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Maximum number of databases that a report lists. Those that need attention come first.
const MAX_DATABASES: usize = 500;

/// The state of a member.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the undocumented keys are those of `/status`")]
pub struct MemberReport {
    pub commit_index: Option<u64>,
    pub applied_index: Option<u64>,
    pub ready: bool,
    pub rolled_back: Option<String>,
    pub disk_full: Option<String>,
    pub disk_stalled: Option<String>,
    /// The space on its fullest disk.
    pub disk: Option<DiskSpace>,
    /// For how many more seconds its HTTPS certificate is valid; negative once that has expired.
    pub certificate_valid_s: Option<i64>,
    pub removed: Option<String>,
    pub archive: Option<ArchiveStatus>,
    pub ignored_flags: Vec<String>,
    pub arriving: Vec<Value>,
    pub awaited: Vec<String>,
    /// Whether it is in contact with a leader.
    pub has_leader: Option<bool>,
    /// The members that it can't reach.
    pub unreachable: BTreeSet<NodeId>,
    /// On the leader: the age of the oldest entry that isn't committed.
    pub uncommitted_ms: u64,
    /// On the leader: the age of the oldest entry that a member lacks, for those that lack any.
    pub lag_ms: BTreeMap<NodeId, u64>,
    /// On the leader of a pair: how long an entry waits for its commit, if all of them wait long.
    pub slow_commit_ms: Option<u64>,
    /// How long the latest syncs of its log have taken.
    pub sync_ms: Option<u64>,
    /// Whether all its recent syncs were slow.
    pub has_slow_syncs: bool,
    /// The cluster setting `pipeline`.
    pub pipeline: Option<bool>,
    /// `None` unless the setting `witness` is on.
    pub witness: Option<WitnessStatus>,
    /// Whether it has read the cluster's manifest, as a new node of a pair must.
    pub has_found_archive: Option<bool>,
    /// Its apps.
    pub apps: Option<NodeApps>,
    /// How many databases it has. `databases` may list fewer.
    pub database_count: usize,
    pub databases: Vec<ReplicaReport>,
    /// The faults that have no key of their own.
    pub other_faults: Vec<NodeFault>,
}

impl MemberReport {
    /// The member's faults.
    pub fn faults(&self) -> Vec<NodeFault> {
        use FaultCause::*;
        let not_ready = (!self.ready).then(|| "not ready yet".to_owned());
        let own = [
            (DiskFull, &self.disk_full),
            (DiskStalled, &self.disk_stalled),
            (RolledBack, &self.rolled_back),
            (Removed, &self.removed),
            (Starting, &not_ready),
        ];
        let own = own.into_iter().filter_map(|(cause, why)| Some(NodeFault::new(cause, why.as_ref()?)));
        own.chain(self.other_faults.iter().cloned())
            .chain(self.awaited.iter().map(|name| NodeFault::of(name, ReplicaAwaited, AWAITED)))
            .chain(self.databases.iter().flat_map(ReplicaReport::faults))
            .collect()
    }
}

/// A part of [`DatabaseStatus`](crate::db::database::DatabaseStatus).
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "see `DatabaseStatus`")]
pub struct ReplicaReport {
    pub name: String,
    pub id: u64,
    pub index: u64,
    pub checksum: String,
    pub pages: u32,
    pub queued: usize,
    pub waiting: usize,
    pub writer: Option<LongWriter>,
    pub lagging: Option<String>,
    pub blocked: Option<String>,
    pub fenced: Option<String>,
    pub unreadable: Option<String>,
    pub transfer: Option<Progress>,
    pub scrub_page: u32,
    pub scrubbed_at: u64,
    pub kept: Vec<KeptFile>,
    pub long_read: Option<LongRead>,
}

impl ReplicaReport {
    fn faults(&self) -> impl Iterator<Item = NodeFault> {
        let all = [
            (FaultCause::ReplicaUnreadable, self.fenced.as_ref().or(self.unreadable.as_ref())),
            (FaultCause::ReplicaBlocked, self.blocked.as_ref()),
            (FaultCause::ReplicaLagging, self.lagging.as_ref()),
        ];
        all.into_iter().filter_map(|(cause, why)| Some(NodeFault::of(&self.name, cause, why?)))
    }

    fn needs_attention(&self) -> bool {
        let is_busy =
            self.waiting > 0 && self.writer.is_some() || self.transfer.is_some() || self.scrub_page > 0;
        self.faults().next().is_some() || is_busy || !self.kept.is_empty() || self.long_read.is_some()
    }
}

/// This node's report. It lists the directory of the databases, which Raft's thread must not wait for.
pub(crate) async fn progress(node: &Arc<Node>) -> Value {
    let (guard, task_node) = (node.reporting.clone().lock_owned().await, node.clone());
    let report = node.context().on_thread(move || (json!(own_report(&task_node)), guard).0);
    report.await.unwrap_or_default()
}

fn own_report(node: &Node) -> MemberReport {
    use FaultCause::*;
    let status = node.raft_status();
    let databases = node.registry().statuses();
    let total = databases.len();
    let databases = databases.into_iter().map(|db| ReplicaReport {
        name: db.name,
        id: db.id,
        index: db.index,
        checksum: db.checksum,
        pages: db.pages,
        queued: db.queued,
        waiting: db.waiting,
        writer: db.writer,
        lagging: db.lagging,
        blocked: db.blocked,
        fenced: db.fenced,
        unreadable: db.unreadable,
        transfer: db.transfer,
        scrub_page: db.scrub_page,
        scrubbed_at: db.scrubbed_at,
        kept: db.kept,
        long_read: db.long_read,
    });
    let mut databases = Vec::from_iter(databases);
    // The sort is stable: the remaining databases stay in id order, so all nodes list the same ones.
    databases.sort_by_key(|db| !db.needs_attention());
    databases.truncate(MAX_DATABASES);
    let mut faults = node.faults();
    // The databases and `ready` show these.
    faults.retain(|fault| fault.database.is_none() && !matches!(fault.cause, Starting | Restoring));
    let mut take = |cause| faults.extract_if(.., |fault| fault.cause == cause).next().map(|fault| fault.why);
    let (awaited, arriving) = awaited(node);
    let age = |index| lock(&node.log_times).lag(index, clock::now()).as_millis() as u64;
    let lags = status.replication.iter().map(|(id, index)| (*id, age(*index)));
    let unreachable = lock(&node.names.unreachable).clone();
    let Headroom { disk, certificate_expiry } = *lock(&node.headroom);
    let witness = lock(&node.witness).clone();
    let slow_commit = lock(&node.commit_times).slow(clock::now());
    let has_slow_syncs = lock(&node.sync_times).slow(clock::now()).is_some();
    MemberReport {
        slow_commit_ms: slow_commit.map(|time| time.as_millis() as u64),
        sync_ms: Some(node.sync_ms.load(Relaxed)),
        has_slow_syncs,
        disk,
        witness,
        has_found_archive: Some(node.has_found_archive.load(Relaxed)),
        certificate_valid_s: certificate_expiry
            .map(|expiry| expiry - (clock::unix_millis() / 1000).cast_signed()),
        unreachable,
        uncommitted_ms: status.committed_index.map_or(0, age),
        lag_ms: lags.filter(|(_, lag)| *lag > 0).collect(),
        commit_index: status.committed_index,
        applied_index: status.applied_index,
        ready: is_ready(node),
        rolled_back: take(RolledBack),
        disk_full: take(DiskFull),
        disk_stalled: take(DiskStalled),
        removed: take(Removed),
        archive: node.archive().status(),
        ignored_flags: node.settings().ignored(),
        arriving,
        awaited,
        has_leader: Some(leader::current(node).is_some()),
        pipeline: Some(node.settings().get(|shared| shared.pipeline)),
        apps: Some(node.app_report()),
        database_count: total,
        databases,
        other_faults: faults,
    }
}

/// Whether this node has applied the entries that its log held at startup, and has lost no entry that it acknowledged.
pub fn is_ready(node: &Node) -> bool {
    node.is_ready() && node.raft().rollback_reason().is_none() && node.restoring.borrow().is_none()
}

/// Databases that this node doesn't have yet, and the progress of their transfers.
pub fn awaited(node: &Node) -> (Vec<String>, Vec<Value>) {
    let all = node.registry().arriving();
    let transfers = all.iter().filter(|(_, transfer)| transfer.is_some());
    let transfers = transfers.map(|(name, transfer)| json!({ "name": name, "transfer": transfer }));
    let transfers = transfers.collect();
    (all.into_iter().map(|(name, _)| name).collect(), transfers)
}

/// This node's results of a verification. `complete` is false while a database hasn't reached that entry.
/// `skipped` means that the node got past the entry by a snapshot, a transfer or a restart, so that only a new verification
/// can compare it.
pub fn verification(node: &Node, index: u64) -> Value {
    let is_applied = node.raft_status().applied_index.is_some_and(|at| at >= index);
    let mut skipped = is_applied && !node.registry().has_dispatched_verification(index);
    let mut complete = is_applied;
    // Databases that aren't served may take long to reach the entry.
    let (compared, faults) = (node.registry().compared(), node.registry().faults());
    let databases: Vec<Value> = node
        .registry()
        .verifications(index)
        .into_iter()
        .map(|(name, id, result)| match result {
            None => {
                let fault = faults.iter().find(|(faulty, _)| *faulty == name).map(|(_, why)| why);
                complete &= fault.is_some();
                json!({ "name": name, "id": id.0, "error": fault, "comparing": compared.contains(&name) })
            }
            Some(result) => {
                complete &= result.scrubbed != Scrubbed::InProgress && result.file != Hashed::InProgress;
                let (sha256, mut fault) = match result.file {
                    Hashed::NotRequested | Hashed::InProgress => (None, None),
                    Hashed::Sha256(hash) => (Some(hash), None),
                    Hashed::Failed(why) => (None, Some(why)),
                };
                if let Scrubbed::Corrupt(why) = result.scrubbed {
                    fault = Some(why);
                }
                skipped |= result.last_index > index && fault.is_none();
                json!({
                    "name": name,
                    "id": id.0,
                    "last_index": result.last_index,
                    "checksum": result.checksum.to_string(),
                    "pages": result.pages,
                    "sha256": sha256,
                    "error": fault,
                    "comparing": result.was_compared,
                })
            }
        })
        .collect();
    json!({ "node_id": node.id(), "index": index, "complete": complete, "skipped": skipped, "databases": databases })
}

/// A member's report can't be fetched.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    /// The member can't be reached, or has rejected the request, for this reason.
    #[error("{0}")]
    Unavailable(String),
    /// The member's response is not a report.
    #[error("malformed response from the node: {0:?}")]
    Malformed(Box<PeerResponse>),
}

impl From<PeerResponse> for ReportError {
    fn from(unexpected: PeerResponse) -> ReportError {
        match unexpected {
            PeerResponse::Refused(why) | PeerResponse::Unavailable(why) => ReportError::Unavailable(why),
            other => ReportError::Malformed(Box::new(other)),
        }
    }
}

/// Fetches any member's report: its results of the verification at `index`, or else its progress.
pub async fn fetch(
    node: &Arc<Node>,
    id: NodeId,
    index: Option<u64>,
    timeout: Duration,
) -> Result<Value, ReportError> {
    if id == node.id() {
        return Ok(match index {
            Some(index) => verification(node, index),
            None => tokio::time::timeout(timeout, progress(node))
                .await
                .map_err(|_| ReportError::Unavailable("timed out".into()))?,
        });
    }
    match call(node, id, &PeerRequest::Report { verification: index }, timeout).await {
        PeerResponse::Report(report) => Ok(report),
        other => Err(other.into()),
    }
}
