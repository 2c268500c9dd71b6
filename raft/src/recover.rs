//! Recovers a cluster whose quorum is permanently lost: an offline operation on one survivor's log.
//!
//! A recovery appends one entry: a membership with the survivor as the only voter, in a higher term than any that this
//! node has seen. Nothing that is in the log is changed. At its next start the node elects itself, and so commits all
//! of its log, including entries at its end that it never knew to be committed.
//!
//! The changes are made durable in this order, so a crash before step 3 leaves the recovery without effect:
//!
//! 1. `DIR/recovered` (`recovered.rs`): the ids of the members that are abandoned, valid only if the log has the entry
//!    of step 3;
//! 2. the vote for this node in the new term, which makes it that term's leader, so no other node can lead in that
//!    term;
//! 3. the entry.
//!
//! A node that has diverged or was rolled back (`history.rs`) can be recovered, and the [`RecoveryPlan`] reports that
//! condition. The node's history then becomes the history of a separate cluster. The divergence and rollback markers
//! are cleared last; after a crash before that, run the recovery again.
//!
//! # Members that come back
//! If a majority of the *old* members came back, they would elect a leader among themselves. That leader would still
//! count this node as a member, and send it entries. Its term would eventually exceed any term that the recovery could
//! choose, and a Raft node follows any leader with a higher term, even an unknown one. Therefore a recovered node
//! ignores all Raft messages from the abandoned ids (`net/server.rs`), permanently, as no id is ever used again. Nodes
//! that join later are safe, as the old members don't know them. Requests other than Raft messages are still served, so
//! that an old member learns that it was removed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use openraft::EntryPayload;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};

use crate::log::{self, LogOptions, LogStore, segment, vote};
use crate::recovered::{self, RecoveryRecord};
use crate::types::{Entry, Membership, StoredMembership, Vote, log_id, position};
use crate::{AppliedState, LogError, LogPosition, NodeId, Peer, StartError, encode, history, inspect};

const FILE_NAME: &str = "recovered";
const MAX_FILE_BYTES: u64 = 1 << 20;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes of entries read at once.
const READ_BYTES: usize = 4 << 20;

/// A node can't be recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// There is nothing to recover, or this node is not suitable.
    #[error("{0}")]
    Refused(String),
    /// The log or the applied position can't be used.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The disk failed.
    #[error("{path}: {source}", path = path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl From<LogError> for RecoverError {
    fn from(e: LogError) -> Self {
        RecoverError::Start(e.into())
    }
}

/// The state that a recovery starts from, and its result.
#[derive(Clone, Debug)]
pub struct RecoveryPlan {
    /// The node that becomes the only voter.
    pub node_id: NodeId,
    /// The last entry in the node's log.
    pub last: LogPosition,
    /// The highest index that the node knows to be committed. Later entries may or may not be committed.
    pub committed: Option<u64>,
    /// The term of the new membership.
    pub term: u64,
    /// The voters before the recovery.
    pub voters: BTreeSet<NodeId>,
    /// The members before the recovery, including this node.
    pub members: BTreeMap<NodeId, Peer>,
    /// Whether the node has diverged: the other members have continued without some of its committed entries.
    pub has_diverged: bool,
    /// The last index that the node had acknowledged, if its log was rolled back and lacks that entry.
    pub lost: Option<u64>,
}

impl RecoveryPlan {
    /// The members that the recovery abandons.
    pub fn abandoned(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        self.members.iter().filter(|(id, _)| **id != self.node_id).map(|(id, peer)| (*id, peer))
    }
}

/// A planned recovery. The log stays locked while this value lives.
pub struct Recovery {
    log: LogStore,
    dir: PathBuf,
    plan: RecoveryPlan,
}

impl std::fmt::Debug for Recovery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recovery").field("plan", &self.plan).finish_non_exhaustive()
    }
}

impl Recovery {
    /// Opens the log of a stopped node as at startup (which truncates a torn tail, and completes a snapshot's
    /// installation), and plans the recovery. `dir` is the Raft directory, and `applied` is the state machine's durable
    /// state.
    pub async fn open(
        dir: &Path,
        cluster_id: [u8; 16],
        node_id: NodeId,
        applied: &AppliedState,
    ) -> Result<Recovery, RecoverError> {
        let io_at = |path: PathBuf| move |source| RecoverError::Io { path, source };
        // Opening creates missing files. A directory without a vote never belonged to a node.
        if !dir.join("log").join(vote::FILE_NAME).exists() {
            return Err(RecoverError::Refused(format!(
                "there is no Raft log in {}; nothing to recover",
                dir.display()
            )));
        }
        // Use the size of the existing segments, so that the spares can be reused.
        let segments = inspect::segments(dir).map_err(io_at(dir.to_owned()))?;
        let segment_bytes = segments.iter().map(|s| s.bytes).min().unwrap_or(16 << 20);
        let options = LogOptions {
            owner: segment::Owner { cluster: cluster_id, node: node_id },
            segment_bytes: segment_bytes.clamp(64 << 10, 1 << 30),
            cache_bytes: READ_BYTES,
            read_bytes: READ_BYTES,
            wait_for_space: false,
        };
        let path = dir.to_owned();
        let opened = tokio::task::spawn_blocking(move || log::open(&path, options)).await;
        let log = opened.map_err(|e| StartError::Raft(e.to_string()))??;
        match plan(dir, log.clone(), node_id, applied).await {
            Ok(plan) => Ok(Recovery { log, dir: dir.to_owned(), plan }),
            Err(e) => {
                log.close(CLOSE_TIMEOUT).await;
                Err(e)
            }
        }
    }

    /// The planned recovery.
    pub fn plan(&self) -> &RecoveryPlan {
        &self.plan
    }

    /// Visits each command in the log, with its index.
    pub async fn scan_commands(&self, mut visit: impl FnMut(u64, &bytes::Bytes)) -> Result<(), RecoverError> {
        let scanned = scan(&self.log, self.plan.last.index, |entry| {
            if let EntryPayload::Normal(command) = &entry.payload {
                visit(entry.log_id.index(), &command.bytes);
            }
        });
        scanned.await.map_err(|source| RecoverError::Io { path: self.dir.clone(), source })
    }

    /// Closes the log without changing it.
    pub async fn cancel(self) {
        self.log.close(CLOSE_TIMEOUT).await;
    }

    /// Makes the node the only voter of its cluster. Returns the position of the new membership entry.
    pub async fn run(self) -> Result<LogPosition, RecoverError> {
        let log = self.log.clone();
        let done = self.write().await;
        if !log.close(CLOSE_TIMEOUT).await && done.is_ok() {
            return Err(StartError::Raft("the log writer didn't end in time".into()).into());
        }
        done
    }

    async fn write(self) -> Result<LogPosition, RecoverError> {
        let Recovery { mut log, dir, plan } = self;
        let me = plan.node_id;
        let at = LogPosition { term: plan.term, leader: me, index: plan.last.index + 1 };
        let failed = |e: &dyn std::fmt::Display| StartError::Raft(e.to_string());

        let mut records = load(&dir)?;
        records.retain(|record| record.is_complete(&log));
        records.push(RecoveryRecord { at, abandoned_ids: plan.abandoned().map(|(id, _)| id).collect() });
        store(&dir, &records)?;

        log.save_vote(&Vote::new_committed(at.term, me)).await.map_err(|e| failed(&e))?;
        let peer = plan.members.get(&me).cloned().unwrap_or_default();
        let membership = Membership::new(vec![BTreeSet::from([me])], BTreeMap::from([(me, peer)]));
        let membership = membership.map_err(|e| failed(&e))?;
        let entry = Entry { log_id: log_id(at), payload: EntryPayload::Membership(membership) };
        log.blocking_append([entry]).await.map_err(|e| failed(&e))?;
        history::file::reset(&dir)?;
        Ok(at)
    }
}

async fn plan(
    dir: &Path,
    mut log: LogStore,
    me: NodeId,
    applied: &AppliedState,
) -> Result<RecoveryPlan, RecoverError> {
    reconcile(applied, &log).await?;
    let disk = |e: io::Error| StartError::Raft(e.to_string());
    let vote = log.read_vote().await.map_err(disk)?;
    let Some(last) = log.last() else {
        return Err(RecoverError::Refused(format!(
            "node {me} was never part of a cluster: its log is empty; nothing to recover"
        )));
    };
    let membership = match last_membership(&log, last.index).await.map_err(disk)? {
        Some(found) => found,
        None => match &applied.membership {
            Some(bytes) => encode::read_membership(bytes.clone()).map_err(|e| disk(e.into()))?,
            None => StoredMembership::default(),
        },
    };
    let membership = membership.membership();
    let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
    let members: BTreeMap<NodeId, Peer> = membership.nodes().map(|(id, peer)| (*id, peer.clone())).collect();
    if !members.contains_key(&me) {
        return Err(RecoverError::Refused(format!(
            "node {me} is not a member of its cluster, whose voters are {voters:?}: it was removed, or it never had \
             all of the log; recover one of the members"
        )));
    }
    let has_diverged = history::file::divergence(dir)?.is_some();
    let lost = history::file::load(dir)?.acknowledged.filter(|at| *at > last).map(|at| at.index);
    if voters == BTreeSet::from([me]) && !has_diverged && lost.is_none() {
        return Err(RecoverError::Refused(format!(
            "node {me} is the only voter already; there is nothing to recover: start it"
        )));
    }
    let committed = log.read_committed().await.map_err(disk)?.map(|id| id.index());
    let voted = vote.map_or(0, |v| v.leader_id().term);
    Ok(RecoveryPlan {
        node_id: me,
        last,
        committed: committed.max(applied.position.map(|p| p.index)),
        term: voted.max(last.term) + 1,
        voters,
        members,
        has_diverged,
        lost,
    })
}

/// The last membership in the log.
async fn last_membership(log: &LogStore, last: u64) -> io::Result<Option<StoredMembership>> {
    let mut found = None;
    let visit = |entry: Entry| {
        if let EntryPayload::Membership(m) = entry.payload {
            found = Some(StoredMembership::new(Some(entry.log_id), m));
        }
    };
    scan(log, last, visit).await?;
    Ok(found)
}

/// Visits the log's entries up to the index `last`.
async fn scan(log: &LogStore, last: u64, mut visit: impl FnMut(Entry)) -> io::Result<()> {
    let mut reader = log.clone().get_log_reader().await;
    let mut at = log.purged().map_or(0, |p| p.index + 1);
    while at <= last {
        let entries = reader.limited_get_log_entries(at, last + 1).await?;
        let Some(end) = entries.last().map(|e| position(&e.log_id).index) else { break };
        entries.into_iter().for_each(&mut visit);
        at = end + 1;
    }
    Ok(())
}

impl RecoveryRecord {
    /// Whether the recovery was completed: its entry is in the log (or was purged from it).
    fn is_complete(&self, log: &LogStore) -> bool {
        log.purged().is_some_and(|p| p.index >= self.at.index)
            || log.position_at(self.at.index) == Some(self.at)
    }
}

/// Checks the log against the state machine, and completes the installation of a snapshot that a crash has interrupted.
/// Afterwards the state machine's position is in the log, or is its purge mark.
///
/// openraft purges such a log at startup only if its last position is lower than the snapshot's. But a shorter log may
/// end with uncommitted entries of a later term, and a recovery appends to the log without openraft.
pub(crate) async fn reconcile(applied: &AppliedState, log: &LogStore) -> Result<(), StartError> {
    check_applied(applied, log)?;
    let Some(snapshot) = applied.position.filter(|at| log.position_at(at.index) != Some(*at)) else {
        return Ok(());
    };
    tracing::info!(%snapshot, last = ?log.last(), "completing the installation of a snapshot");
    let failed = |e: io::Error| StartError::Raft(e.to_string());
    let mut log = log.clone();
    // The snapshot's last entry is committed, so entries that follow a different one at its index are not.
    log.truncate_after(Some(log_id(snapshot))).await.map_err(failed)?;
    log.purge(log_id(snapshot)).await.map_err(failed)
}

/// Checks that the state machine's position is consistent with the log.
fn check_applied(applied: &AppliedState, log: &LogStore) -> Result<(), StartError> {
    let (purged, last) = (log.purged(), log.last());
    let describe = |p: Option<LogPosition>| p.map_or("nothing".to_string(), |p| p.to_string());
    if purged.map(|p| p.index) > applied.position.map(|p| p.index) {
        return Err(StartError::StateMachine(format!(
            "it is durable up to {}, but the log was purged up to {}: entries in between are lost; \
             remove the member and join again under a new node id",
            describe(applied.position),
            describe(purged)
        )));
    }
    if !applied.ahead && applied.position.map(|p| p.index) > last.map(|p| p.index) {
        return Err(StartError::StateMachine(format!(
            "it is durable up to {}, but the log ends at {}: the state was not built from this log; \
             remove the member and join again under a new node id",
            describe(applied.position),
            describe(last)
        )));
    }
    let in_log = applied.position.and_then(|at| log.position_at(at.index));
    if !applied.ahead && in_log.is_some() && in_log != applied.position {
        return Err(StartError::StateMachine(format!(
            "it is durable up to {}, but the log has {} there: the state was not built from this log; \
             remove the member and join again under a new node id",
            describe(applied.position),
            describe(in_log)
        )));
    }
    Ok(())
}

/// Returns the ids that completed recoveries have abandoned, and the log index of the last recovery (0 if none).
/// Removes the record of an incomplete recovery.
pub(crate) fn abandoned(dir: &Path, log: &LogStore) -> Result<(BTreeSet<NodeId>, u64), StartError> {
    let mut records = load(dir)?;
    let before = records.len();
    records.retain(|record| record.is_complete(log));
    if records.len() < before {
        tracing::warn!("discarding an incomplete recovery; this node is unchanged");
        store(dir, &records)?;
    }
    let last = records.last().map_or(0, |record| record.at.index);
    Ok((records.into_iter().flat_map(|record| record.abandoned_ids).collect(), last))
}

fn load(dir: &Path) -> Result<Vec<RecoveryRecord>, LogError> {
    let path = dir.join(FILE_NAME);
    let bytes = match std::fs::metadata(&path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(source) => return Err(LogError::Io { path, source }),
        Ok(m) if m.len() > MAX_FILE_BYTES => {
            let reason = format!("the file is too large ({} bytes)", m.len());
            return Err(LogError::Corrupt { path, offset: MAX_FILE_BYTES, reason });
        }
        Ok(_) => std::fs::read(&path),
    };
    let bytes = bytes.map_err(|source| LogError::Io { path: path.clone(), source })?;
    recovered::decode(&bytes).map_err(|fault| fault.at(path))
}

fn store(dir: &Path, records: &[RecoveryRecord]) -> Result<(), LogError> {
    history::file::replace(dir, FILE_NAME, &recovered::encode(records))
}

#[cfg(test)]
mod tests;
