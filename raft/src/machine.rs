//! Adapts the caller's state machine to openraft.
//!
//! `apply` reads entries from the log and passes them on in batches, and then resolves their proposals. Some entries
//! are known to be committed before openraft detects the commit, from a majority's responses (`majority.rs`) or from
//! the leader's commit notice (`net/server.rs`). They are applied early, and `apply` skips them.
//!
//! # Snapshots
//! A Raft snapshot copies no data. It names the entry up to which the state machine is durable, which permits
//! a purge ([`crate::Raft::purge`]), and carries the caller's description of that state. A member that needs purged
//! entries is offered the snapshot, fetches the state from the leader through the caller's own protocol
//! ([`StateMachine::fetch`]), and installs it.
//!
//! # Invariants
//! - Each entry is applied once per process, in log order.
//! - A snapshot's position never exceeds the position that the caller has reported as durable.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt};
use openraft::errors::Fatal;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftState};
use tokio::sync::watch;

use crate::log::LogStore;
use crate::read::AnnouncedCommit;
use crate::types::{Applied, C, Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, log_id, position};
use crate::{AppliedState, Committed, LogPosition, Payload, StateMachine, encode};

/// The maximum number of entries in one batch.
const BATCH_ENTRIES: usize = 256;

struct Inner {
    /// The last entry passed to the state machine.
    applied: Option<LogPosition>,
    /// The membership at `applied`.
    membership: StoredMembership,
    /// Whether a snapshot is replacing the applied state.
    is_installing: bool,
    /// Why the state machine has failed.
    failed: Option<io::Error>,
}

/// The openraft instance, typed with this state machine.
pub(crate) type Core = openraft::Raft<C, Machine>;

/// Reads the core's state, in a separate task. The task waits for the result even if the caller has given up, as
/// openraft logs an error otherwise.
pub(crate) async fn read_core_state<V: Send + 'static>(
    core: &Core,
    read: impl FnOnce(&RaftState<C>) -> V + Send + 'static,
) -> Result<V, Fatal<C>> {
    let core = core.clone();
    let task = tokio::spawn(async move { core.with_raft_state(read).await });
    task.await.unwrap_or(Err(Fatal::Stopped))
}

/// The adapter between openraft and the caller's state machine. Clones share their state.
#[derive(Clone)]
pub(crate) struct Machine {
    target: Arc<dyn StateMachine>,
    log: LogStore,
    inner: Arc<Mutex<Inner>>,
    /// Held while entries are applied.
    apply_lock: Arc<Mutex<()>>,
    /// The last entry that openraft had applied.
    core_applied: Arc<watch::Sender<Option<LogPosition>>>,
    announced: Arc<AnnouncedCommit>,
}

impl Machine {
    /// An adapter for a state machine that reported `state` as durable.
    pub(crate) fn new(
        target: Arc<dyn StateMachine>,
        log: LogStore,
        state: AppliedState,
        announced: Arc<AnnouncedCommit>,
    ) -> io::Result<Self> {
        let membership = match state.membership {
            Some(bytes) => encode::read_membership(bytes)?,
            None => StoredMembership::default(),
        };
        let core_applied = Arc::new(watch::Sender::new(state.position));
        let inner = Arc::new(Mutex::new(Inner {
            applied: state.position,
            membership,
            is_installing: false,
            failed: None,
        }));
        Ok(Machine { target, log, inner, apply_lock: Arc::default(), core_applied, announced })
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(|e| e.into_inner())
    }

    fn apply_lock(&self) -> MutexGuard<'_, ()> {
        self.apply_lock.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// The last entry that was applied, or installed with a snapshot.
    pub(crate) fn applied(&self) -> Option<LogPosition> {
        self.inner().applied
    }

    /// The last entry up to which the caller's state is durable.
    pub(crate) fn durable(&self) -> io::Result<Option<LogPosition>> {
        Ok(self.target.applied()?.position)
    }

    /// A snapshot of the current durable state; `None` if nothing is durable yet.
    fn snapshot(&self) -> io::Result<Option<Snapshot>> {
        let (state, snapshot) = self.target.snapshot()?;
        let Some(at) = state.position else { return Ok(None) };
        let last_membership = state.membership.map(encode::read_membership).transpose()?.unwrap_or_default();
        let meta = SnapshotMeta { last_log_id: Some(log_id(at)), last_membership };
        Ok(Some(Snapshot { meta, snapshot }))
    }

    /// The highest index known to be committed, from the log or from what the state machine applied before the restart.
    async fn committed(&self) -> io::Result<Option<u64>> {
        let log = &self.log;
        let known = log.committed().map(|at| at.index).max(self.applied().map(|at| at.index));
        let (first, last) = (log.purged().map_or(0, |at| at.index + 1), log.last().map(|at| at.index));
        let is_candidate = |index: &u64| Some(*index) > known && *index >= first && Some(*index) <= last;
        for index in self.target.recently_applied().into_iter().filter(is_candidate) {
            let entry = log.read_batch(index, index + 1).await?.into_iter().next();
            if entry.is_some_and(|entry| self.target.has_applied(&to_committed(entry))) {
                tracing::info!(index, known, "the log holds entries that were applied before the restart");
                return Ok(Some(index));
            }
        }
        Ok(known)
    }

    /// Applies the committed entries that aren't applied yet, a few megabytes at a time. openraft would apply 64 at
    /// once, whatever their size.
    pub(crate) async fn replay(&self) -> io::Result<()> {
        // Repeat: while applying entries, the state machine may open files that prove later entries to be committed.
        while let Some(committed) = self.committed().await? {
            let before = self.applied();
            // After a gap, openraft reports the missing entries.
            self.apply_up_to(committed).await?;
            if self.applied() == before {
                break;
            }
        }
        self.core_applied.send_replace(self.applied());
        Ok(())
    }

    /// Applies the log's entries up to `upto` that aren't applied yet, a few megabytes at a time. Stops at a gap.
    async fn apply_up_to(&self, upto: u64) -> io::Result<()> {
        loop {
            let next = self.applied().map_or(0, |at| at.index + 1);
            if next > upto {
                return Ok(());
            }
            self.target.wait_for_capacity().await;
            let mut entries = self.log.read_batch(next, (upto + 1).min(next + BATCH_ENTRIES as u64)).await?;
            if entries.first().is_none_or(|first| first.log_id.index() != next) {
                return Ok(());
            }
            let _guard = self.apply_lock();
            if let Some(error) = self.inner().failed.take() {
                return Err(error);
            }
            // Some may have been applied early meanwhile.
            let applied = self.applied().map(|at| at.index);
            entries.retain(|entry| Some(entry.log_id.index()) > applied);
            self.apply_batch(entries.into_iter().map(to_committed).collect())?;
        }
    }

    /// Applies the next entries up to `upto`, which are committed and locally durable, if all are cached and the state
    /// machine has capacity. Otherwise openraft applies them later.
    pub(crate) fn apply_early(&self, upto: LogPosition) {
        let _guard = self.apply_lock();
        let next = match &*self.inner() {
            Inner { is_installing: false, failed: None, applied, .. } => applied.map_or(0, |at| at.index + 1),
            _ => return,
        };
        let Some(entries) = self.log.cached_entries(next, upto) else { return };
        let are_commands = entries.iter().all(|entry| matches!(entry.payload, EntryPayload::Normal(_)));
        if !are_commands || self.target.wait_for_capacity().now_or_never().is_none() {
            return;
        }
        let proposers = entries.iter().filter_map(|entry| match &entry.payload {
            EntryPayload::Normal(command) => Some((command.proposer.clone()?, position(&entry.log_id))),
            _ => None,
        });
        let proposers: Vec<_> = proposers.collect();
        self.log.advance_committed(upto);
        match self.apply_batch(entries.into_iter().map(to_committed).collect()) {
            Ok(()) => proposers.iter().for_each(|(proposer, at)| proposer.notify_applied(*at)),
            // openraft learns of the error when it applies these entries, and the node stops.
            Err(error) => self.inner().failed = Some(error),
        }
    }

    fn apply_batch(&self, batch: Vec<Committed>) -> io::Result<()> {
        let Some(last) = batch.last().map(|c| c.position) else { return Ok(()) };
        let mut membership = None;
        for c in &batch {
            if let Payload::Membership(bytes) = &c.payload {
                membership = Some(encode::read_membership(bytes.clone())?);
            }
        }
        tracing::trace!(target: "quire_commit", "entry committed");
        self.announced.advance(Some(&log_id(last)));
        self.target.apply(batch)?;
        let mut s = self.inner();
        if let Some(membership) = membership {
            s.membership = membership;
        }
        s.applied = Some(last);
        Ok(())
    }
}

/// Converts an entry for the caller's state machine.
pub(crate) fn to_committed(entry: Entry) -> Committed {
    let position = position(&entry.log_id);
    let payload = match entry.payload {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Normal(c) => Payload::Command(c.bytes),
        EntryPayload::Membership(m) => Payload::Membership(encode::membership(Some(position), &m)),
    };
    Committed { position, payload }
}

impl RaftStateMachine<C> for Machine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let s = self.inner();
        Ok((s.applied.map(log_id), s.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = Result<EntryResponder<C>, io::Error>> + Unpin + OptionalSend,
    {
        let mut chunks = entries.ready_chunks(BATCH_ENTRIES);
        while let Some(chunk) = chunks.next().await {
            let mut last = None;
            let mut responders = Vec::new();
            // These entries lack their commands: see `entries_stream` in `log/store.rs`.
            for item in chunk {
                let (entry, responder) = item?;
                last = Some(position(&entry.log_id));
                responders.extend(responder);
            }
            let Some(upto) = last else { continue };
            self.apply_up_to(upto.index).await?;
            if self.applied().is_none_or(|applied| applied.index < upto.index) {
                return Err(io::Error::other(format!("the log lacks committed entries up to {upto}")));
            }
            self.core_applied.send_replace(last);
            responders.into_iter().for_each(|r| r.send(Applied));
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Builder> {
        Some(Builder(self.clone()))
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder(self.clone())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        {
            let _guard = self.apply_lock();
            self.inner().is_installing = true;
        }
        let at = meta.last_log_id.as_ref().map(position);
        let membership = meta.last_membership.clone();
        let bytes = encode::membership(membership.log_id().as_ref().map(position), membership.membership());
        let state = AppliedState { position: at, membership: Some(bytes), ahead: true };
        self.target.clone().install(state, snapshot).await?;
        let mut s = self.inner();
        (s.applied, s.membership, s.is_installing) = (at, membership, false);
        self.core_applied.send_replace(at);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.snapshot()
    }
}

/// Builds a snapshot of the durable state.
pub(crate) struct Builder(Machine);

impl RaftSnapshotBuilder<C> for Builder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let snapshot = self.0.snapshot()?.ok_or_else(|| io::Error::other("nothing is durable yet"))?;
        // openraft must not see a snapshot that is newer than what it has applied.
        let at = snapshot.meta.last_log_id.as_ref().map(LogId::index);
        let core_applied = self
            .0
            .core_applied
            .subscribe()
            .wait_for(|core_applied| core_applied.map(|core_applied| core_applied.index) >= at)
            .await
            .map(drop);
        core_applied.map_err(io::Error::other)?;
        Ok(snapshot)
    }
}

#[cfg(test)]
pub(crate) mod tests;
