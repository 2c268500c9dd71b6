//! Tests of a snapshot that replaces a log with uncommitted entries, and of a crash during its installation.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::raft::AppendEntriesRequest;

use super::*;
use crate::types::{Snapshot, SnapshotMeta};
use crate::{
    Bulk, ClusterKey, Committed, Participation, Raft, RaftConfig, RequestHandler, ServerState, StateMachine,
};

const NODE: NodeId = 1;
const TIMEOUT: Duration = Duration::from_secs(60);
/// The last entry that the node knows to be committed before the snapshot.
const COMMITTED: LogPosition = at(1, 1);
/// The snapshot's last entry. The leader that sends it has a later term than any tail.
const SNAPSHOT: LogPosition = at(2, 6);
const LEADER_TERM: u64 = 4;
/// The ends of the uncommitted tails: shorter and longer than the snapshot, in an earlier, the same and a later term.
const TAILS: [LogPosition; 7] = [at(1, 3), at(2, 3), at(3, 3), at(3, 6), at(1, 9), at(2, 9), at(3, 9)];

const fn at(term: u64, index: u64) -> LogPosition {
    LogPosition { term, leader: 2, index }
}

fn key() -> ClusterKey {
    ClusterKey::from_bytes([1; 32])
}

/// The other voters have no addresses: the tests pass their messages to the core.
fn membership() -> Membership {
    let members = BTreeMap::from([1, 2, 3].map(|id| (id, Peer::default())));
    Membership::new(vec![members.keys().copied().collect()], members).unwrap()
}

fn blank(position: LogPosition) -> Entry {
    Entry { log_id: log_id(position), payload: EntryPayload::Blank }
}

/// A state machine in which only a snapshot is durable.
#[derive(Default)]
struct Replica {
    durable: Mutex<AppliedState>,
    /// The entries that were applied after the snapshot.
    applied: Mutex<Vec<LogPosition>>,
    /// Whether to stop the node once a snapshot is durable, before the log is purged.
    crashes: bool,
}

impl StateMachine for Replica {
    fn applied(&self) -> io::Result<AppliedState> {
        Ok(self.durable.lock().unwrap().clone())
    }

    fn apply(&self, batch: Vec<Committed>) -> io::Result<()> {
        let positions = batch.iter().map(|entry| entry.position);
        self.applied.lock().unwrap().extend(positions.filter(|at| at.index > COMMITTED.index));
        Ok(())
    }

    fn snapshot(&self) -> io::Result<(AppliedState, Bytes)> {
        Ok((self.applied()?, Bytes::new()))
    }

    fn fetch(self: Arc<Self>, _: NodeId, _: Bytes) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    fn install(self: Arc<Self>, state: AppliedState, _: Bytes) -> BoxFuture<'static, io::Result<()>> {
        *self.durable.lock().unwrap() = state;
        Box::pin(async move { if self.crashes { Err(io::Error::other("crashed")) } else { Ok(()) } })
    }

    fn abandon(&self) {}
}

impl RequestHandler for Replica {
    fn handle(&self, _: NodeId, request: Bytes) -> BoxFuture<'static, Bytes> {
        Box::pin(async { request })
    }

    fn bulk(&self, _: NodeId, _: Bulk) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

async fn start(dir: &Path, replica: &Arc<Replica>, may_campaign: bool) -> Raft {
    let mut config = RaftConfig::new(NODE, dir, ([127, 0, 0, 1], 0).into(), Peer::default(), key());
    config.segment_bytes = 1 << 20;
    config.participation = Participation { may_campaign, ..Participation::OPEN };
    Raft::start(config, replica.clone(), replica.clone()).await.unwrap()
}

async fn append(
    raft: &Raft,
    term: u64,
    after: Option<LogPosition>,
    entries: Vec<Entry>,
    commit: LogPosition,
) {
    let request = AppendEntriesRequest {
        vote: Vote::new_committed(term, 2),
        prev_log_id: after.map(log_id),
        entries,
        leader_commit: Some(log_id(commit)),
    };
    raft.inner.core.append_entries(request).await.unwrap().unwrap();
    raft.wait_status(TIMEOUT, "the commit", |status| status.applied_index >= Some(commit.index))
        .await
        .unwrap();
}

/// Starts a follower whose log continues after [`COMMITTED`] with uncommitted entries up to `tail`.
async fn follower(dir: &Path, replica: &Arc<Replica>, tail: LogPosition) -> Raft {
    println!("the log ends at {tail}");
    let raft = start(dir, replica, false).await;
    let first = Entry { log_id: log_id(at(1, 0)), payload: EntryPayload::Membership(membership()) };
    let mut entries = vec![first, blank(COMMITTED)];
    entries.extend((COMMITTED.index + 1..=tail.index).map(|index| blank(at(tail.term, index))));
    append(&raft, tail.term, None, entries, COMMITTED).await;
    raft
}

/// Returns whether the installation completed.
async fn install(raft: &Raft) -> bool {
    let last_membership = StoredMembership::new(Some(log_id(at(1, 0))), membership());
    let meta = SnapshotMeta { last_log_id: Some(log_id(SNAPSHOT)), last_membership };
    let snapshot = Snapshot { meta, snapshot: Bytes::new() };
    raft.inner.core.install_full_snapshot(Vote::new_committed(LEADER_TERM, 2), snapshot).await.is_ok()
}

/// Leaves a stopped follower whose state machine has the snapshot, and whose log wasn't purged.
async fn crash_during_installation(dir: &Path, tail: LogPosition) -> Arc<Replica> {
    let replica = Arc::new(Replica { crashes: true, ..Replica::default() });
    let raft = follower(dir, &replica, tail).await;
    assert!(!install(&raft).await);
    raft.shutdown().await;
    assert_eq!(raft.inner.log.purged(), None);
    replica
}

/// The node accepts and applies the leader's next entry, and still has it after a restart.
async fn assert_follows(dir: &Path, raft: Raft, replica: &Arc<Replica>) {
    let next = at(LEADER_TERM, SNAPSHOT.index + 1);
    append(&raft, LEADER_TERM, Some(SNAPSHOT), vec![blank(next)], next).await;
    assert_eq!(*replica.applied.lock().unwrap(), [next]);
    raft.shutdown().await;
    let raft = start(dir, replica, false).await;
    assert_eq!(raft.inner.log.last(), Some(next));
    raft.shutdown().await;
}

#[tokio::test]
async fn a_snapshot_replaces_any_uncommitted_tail() {
    for tail in TAILS {
        let (dir, replica) = (tempfile::tempdir().unwrap(), Arc::default());
        let raft = follower(dir.path(), &replica, tail).await;
        assert!(install(&raft).await);
        assert_follows(dir.path(), raft, &replica).await;
    }
}

#[tokio::test]
async fn a_start_completes_an_interrupted_installation() {
    for tail in TAILS {
        let dir = tempfile::tempdir().unwrap();
        let replica = crash_during_installation(dir.path(), tail).await;
        let raft = start(dir.path(), &replica, false).await;
        assert_follows(dir.path(), raft, &replica).await;
    }
}

/// Entries that conflict with the snapshot go even if the installation hasn't truncated them.
#[tokio::test]
async fn a_start_discards_entries_that_conflict_with_the_snapshot() {
    for tail in [at(1, 9), at(3, 6), at(3, 9)] {
        let [dir, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        follower(dir.path(), &Arc::default(), tail).await.shutdown().await;
        let replica = crash_during_installation(other.path(), tail).await;
        let raft = start(dir.path(), &replica, false).await;
        assert_eq!(raft.inner.log.last(), Some(SNAPSHOT));
        assert_follows(dir.path(), raft, &replica).await;
    }
}

#[tokio::test]
async fn a_recovery_continues_after_an_interrupted_installation() {
    for tail in [at(1, 3), at(3, 3), at(3, 9)] {
        let dir = tempfile::tempdir().unwrap();
        let replica = crash_during_installation(dir.path(), tail).await;
        let applied = replica.applied().unwrap();
        let recovery = Recovery::open(dir.path(), key().cluster_id(), NODE, &applied).await.unwrap();
        let entry = recovery.run().await.unwrap();
        assert_eq!(entry.index, SNAPSHOT.index + 1);

        let raft = start(dir.path(), &replica, true).await;
        let leads = raft.wait_status(TIMEOUT, "the election", |status| {
            status.state == ServerState::Leader && status.applied_index > Some(entry.index)
        });
        leads.await.unwrap();
        assert_eq!(replica.applied.lock().unwrap().first(), Some(&entry));
        raft.shutdown().await;
    }
}
