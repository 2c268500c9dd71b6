//! Tests of entries that are applied before openraft applies them.

use super::*;
use crate::NodeId;
use crate::log::segment::Owner;
use crate::log::{self, LogOptions};
use futures_util::future::BoxFuture;
use futures_util::stream;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// A state machine that records the indexes that it is given.
#[derive(Default)]
pub(crate) struct Target {
    applied_indexes: Mutex<Vec<u64>>,
    is_full: AtomicBool,
    is_broken: AtomicBool,
    /// Lets an installation finish.
    installed: Notify,
}

impl Target {
    fn applied_indexes(&self) -> Vec<u64> {
        std::mem::take(&mut self.applied_indexes.lock().unwrap())
    }
}

impl StateMachine for Arc<Target> {
    fn applied(&self) -> io::Result<AppliedState> {
        Ok(AppliedState::default())
    }

    fn apply(&self, batch: Vec<Committed>) -> io::Result<()> {
        if self.is_broken.load(Ordering::Relaxed) {
            return Err(io::Error::other("broken"));
        }
        for Committed { position, payload } in &batch {
            assert!(matches!(payload, Payload::Command(command) if command[..] == [position.index as u8]));
        }
        self.applied_indexes.lock().unwrap().extend(batch.iter().map(|entry| entry.position.index));
        Ok(())
    }

    fn wait_for_capacity(&self) -> BoxFuture<'static, ()> {
        match self.is_full.load(Ordering::Relaxed) {
            true => Box::pin(std::future::pending()),
            false => Box::pin(std::future::ready(())),
        }
    }

    fn snapshot(&self) -> io::Result<(AppliedState, Bytes)> {
        let state = AppliedState { position: Some(at(1)), ..AppliedState::default() };
        Ok((state, Bytes::new()))
    }

    fn fetch(self: Arc<Self>, _: NodeId, _: Bytes) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn install(self: Arc<Self>, _: AppliedState, _: Bytes) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            self.installed.notified().await;
            Ok(())
        })
    }

    fn abandon(&self) {}
}

pub(crate) fn at(index: u64) -> LogPosition {
    LogPosition { term: 1, leader: 1, index }
}

pub(crate) fn entry(index: u64) -> Entry {
    let payload = EntryPayload::Normal(Bytes::from(vec![index as u8]).into());
    Entry { log_id: log_id(at(index)), payload }
}

/// Applies entries as openraft does.
async fn apply(machine: &mut Machine, entries: std::ops::Range<u64>) -> io::Result<()> {
    machine.apply(stream::iter(entries.map(|index| Ok((entry(index), None))))).await
}

/// A log with the entries 0 to 9, on disk, and a machine.
async fn begin(dir: &std::path::Path) -> (LogStore, Machine, Arc<Target>) {
    let owner = Owner { cluster: [1; 16], node: 1 };
    let (segment_bytes, cache_bytes, read_bytes) = (1 << 20, 1 << 20, 1 << 20);
    let options = LogOptions { owner, segment_bytes, cache_bytes, read_bytes, wait_for_space: false };
    let mut log = log::open(dir, options).unwrap();
    let (flushed, wait) = C::oneshot();
    log.append((0..10).map(entry), IOFlushed::signal(flushed)).await.unwrap();
    wait.await.unwrap().unwrap();
    let target = Arc::new(Target::default());
    let machine =
        Machine::new(Arc::new(target.clone()), log.clone(), AppliedState::default(), Arc::default()).unwrap();
    (log, machine, target)
}

#[tokio::test]
async fn entries_applied_early_are_not_applied_twice() {
    let dir = tempfile::tempdir().unwrap();
    let (log, mut machine, target) = begin(dir.path()).await;
    machine.apply_early(at(2));
    assert_eq!(target.applied_indexes(), [0, 1, 2]);
    assert_eq!(log.committed(), Some(at(2)));
    machine.apply_early(at(1));
    machine.apply_early(LogPosition { term: 2, ..at(4) });
    machine.apply_early(at(10));
    assert_eq!(
        target.applied_indexes(),
        [],
        "entries that are already applied, of another term, or missing are skipped"
    );

    apply(&mut machine, 0..2).await.unwrap();
    assert_eq!(target.applied_indexes(), []);
    apply(&mut machine, 2..5).await.unwrap();
    assert_eq!(target.applied_indexes(), [3, 4]);

    target.is_full.store(true, Ordering::Relaxed);
    machine.apply_early(at(6));
    assert_eq!(target.applied_indexes(), [], "no capacity");
    target.is_full.store(false, Ordering::Relaxed);
    machine.apply_early(at(6));
    assert_eq!(target.applied_indexes(), [5, 6]);
    log.close(Duration::from_secs(60)).await;
}

#[tokio::test]
async fn nothing_is_applied_early_during_a_snapshot_install() {
    let dir = tempfile::tempdir().unwrap();
    let (log, mut machine, target) = begin(dir.path()).await;
    let early = machine.clone();
    let meta = SnapshotMeta { last_log_id: Some(log_id(at(3))), ..SnapshotMeta::default() };
    let mut installing = Box::pin(machine.install_snapshot(&meta, Bytes::new()));
    assert!((&mut installing).now_or_never().is_none());
    early.apply_early(at(5));
    assert_eq!(target.applied_indexes(), []);
    target.installed.notify_one();
    installing.await.unwrap();
    early.apply_early(at(5));
    assert_eq!(target.applied_indexes(), [4, 5]);
    log.close(Duration::from_secs(60)).await;
}

#[tokio::test]
async fn snapshots_wait_for_openraft_and_early_failures_reach_it() {
    let dir = tempfile::tempdir().unwrap();
    let (log, mut machine, target) = begin(dir.path()).await;
    machine.apply_early(at(1));
    let mut builder = machine.get_snapshot_builder().await;
    let mut building = Box::pin(builder.build_snapshot());
    assert!((&mut building).now_or_never().is_none(), "openraft has yet to apply entry 1");
    apply(&mut machine, 0..2).await.unwrap();
    assert_eq!(building.await.unwrap().meta.last_log_id, Some(log_id(at(1))));

    target.is_broken.store(true, Ordering::Relaxed);
    machine.apply_early(at(2));
    target.is_broken.store(false, Ordering::Relaxed);
    machine.apply_early(at(3));
    assert_eq!(target.applied_indexes(), [0, 1], "nothing follows a failure");
    assert!(apply(&mut machine, 2..3).await.unwrap_err().to_string().contains("broken"));
    log.close(Duration::from_secs(60)).await;
}

/// openraft holds all committed entries in memory while the state machine is busy, so they must not carry their commands.
#[tokio::test]
async fn commands_are_read_only_when_they_are_applied() {
    let dir = tempfile::tempdir().unwrap();
    let (log, mut machine, target) = begin(dir.path()).await;
    let entries: Vec<_> = log.reader().entries_stream(0..10).await.map(Result::unwrap).collect().await;
    assert!(
        entries.iter().all(|entry| matches!(&entry.payload, EntryPayload::Normal(c) if c.bytes.is_empty()))
    );
    machine.apply(stream::iter(entries.into_iter().map(|entry| Ok((entry, None))))).await.unwrap();
    assert_eq!(target.applied_indexes(), Vec::from_iter(0..10));
    assert!(apply(&mut machine, 10..11).await.is_err(), "the log lacks that entry");
    log.close(Duration::from_secs(60)).await;
}
