//! Runs the write path ([`quire_node_writers`]): gives it the replica's position and the time, and performs its
//! actions. Events that also affect the apply queue have their own methods here.

use super::{Database, State};
use crate::db::apply::parts;
use crate::db::apply::queue::Work;
use crate::runtime::clock;
use quire_node_core::heads::Fate;
use quire_node_core::large_txn::LastPart;
use quire_node_core::lease::{Lease, ProbeReply, SessionId};
use quire_node_core::rule::Candidate;
use quire_node_util::process;
use quire_node_writers::{
    ClusterView, CoveredCommits, PendingPiece, PreparedProposal, ProposalError, ReplicaPosition, Resolution,
    Route, Submitted, Transition, Unsettled, WriteAction,
};
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::{DbChecksum, HashDelta, PageHashes};
use quire_vfs::format::transaction::{Piece, Transaction, TxnId};
use quire_vfs::gate::lock::HELD;
use quire_vfs::gate::proto::{Decided, Outcome, Refusal, RefusalCode, Turn, WalTarget};
use std::sync::Arc;
use std::time::Duration;

/// An app that can't take the gate lock has returned its lease by then.
const GATE_REFUSAL_TIME: Duration = Duration::from_secs(1);

impl Database {
    /// Applies events to the write path, with the database's lock held.
    pub(crate) fn write_path<T>(self: &Arc<Self>, events: impl FnOnce(&mut Transition<'_>) -> T) -> T {
        self.step(&mut self.state(), events)
    }

    /// Responds to the writers whose wait is over, for example after a deadline or a change of leader.
    pub(crate) fn poll_writers(self: &Arc<Self>) {
        self.write_path(|path| path.poll());
    }

    /// Settles what is overdue in the write path. Call it periodically.
    ///
    /// It also notices an app that holds the gate lock without a lease, as after a restart of the node. The write path
    /// knows nothing of that app, but no other can write.
    pub(crate) fn enforce_deadlines(self: &Arc<Self>) {
        let state = &mut *self.state();
        let last = state.applied.last();
        state.gate_held.take_if(|(_, index)| *index != last);
        // An admitted writer may hold the lock, or may be about to be refused it. Only the former keeps its lease.
        let writer_since = self.step(state, |path| path.writer_since());
        state
            .gate_held
            .take_if(|_| writer_since.is_some_and(|since| clock::since(since) > GATE_REFUSAL_TIME));
        if !state.write.has_admitted_writer() {
            let held = state.gate_held.unwrap_or((clock::now(), last));
            state.gate_held = (state.apply.is_idle() && self.is_gate_locked_by_app(state)).then_some(held);
        }
        self.step(state, |path| path.enforce_deadlines());
    }

    /// As [`Database::write_path`], for a caller that has the lock.
    pub(super) fn step<T>(
        self: &Arc<Self>,
        state: &mut State,
        events: impl FnOnce(&mut Transition<'_>) -> T,
    ) -> T {
        let is_idle = state.apply.is_idle();
        let replica = ReplicaPosition {
            last: state.applied.last(),
            published: state.applied.published(),
            pages: state.applied.pages(),
            head: state.apply.head(),
            queued: state.apply.queued(),
            is_idle,
            publisher: state.apply.publisher(),
            blocked_since: state.apply.blocked_since(),
            is_unproven: state.applied.unproven().is_some(),
            divergence: state.apply.head().filter(|_| is_idle).and_then(|head| self.divergence(state, &head)),
            fenced: state.health.fence().map(|fence| fence.why().into()),
            is_dropped: self.is_dropped(),
            retired: self.storage.retired(),
        };
        let (result, actions) = state.write.step(replica, &*self.context, clock::now(), events);
        actions.into_iter().for_each(|action| self.perform(state, action));
        result
    }

    fn perform(self: &Arc<Self>, state: &mut State, action: WriteAction) {
        match action {
            WriteAction::SendGrant(reply, grant) => _ = reply.send(grant),
            WriteAction::SendLease(reply, lease) => _ = reply.send(lease),
            WriteAction::SendOutcome(reply, outcome) => _ = reply.send(outcome),
            WriteAction::SendBase(reply, base) => _ = reply.send(base),
            WriteAction::SendTurn(reply, turn) => {
                _ = reply.send(turn.and_then(|turn| self.complete_turn(state, turn)))
            }
            WriteAction::SendDecided(reply, outcome) => {
                let is_newest = outcome == Outcome::Committed(state.applied.last());
                let header = self.storage.index_header().filter(|_| is_newest);
                let _ = reply.send(Decided { header, ..outcome.into() });
            }
            WriteAction::RequestLease { session, ticket, attempts, deadline } => {
                if let Some(leases) = self.context.leases() {
                    leases.acquire(self.clone(), session, (ticket, attempts), deadline);
                }
            }
            WriteAction::ReturnLease { lessor, token, linger } => {
                if let Some(leases) = self.context.leases() {
                    leases.release(lessor, self.id, token, linger);
                }
            }
            WriteAction::ReleaseProposal(release) => _ = release.send(()),
            WriteAction::RetryProposal(retry, proposal) => _ = retry.send(proposal),
            WriteAction::PollAt(at) => {
                let database = self.clone();
                self.context.spawn(async move {
                    tokio::time::sleep_until(at.into()).await;
                    database.poll_writers();
                });
            }
            WriteAction::Settle(what) => {
                if let Some(leases) = self.context.leases() {
                    leases.settle(self.clone(), what);
                }
            }
            WriteAction::Probe { who, token } => {
                if let Some(leases) = self.context.leases() {
                    leases.probe(self.clone(), who, token);
                }
            }
            WriteAction::Fence(why) => self.fence(state, why),
        }
    }

    /// Prepares a transaction, or the last part of one, for proposal: checks it against the lease, and computes the
    /// checksum that the database will have.
    pub(crate) fn begin_commit(
        self: &Arc<Self>,
        session: SessionId,
        token: u64,
        target: WalTarget,
        txn: &Transaction<'_>,
    ) -> Result<PreparedProposal, ProposalError> {
        self.check_wal()?;
        // The pages are hashed before the lock is taken; those of parts were hashed when they arrived.
        let delta = (txn.piece() == Piece::Complete).then(|| PageHashes::delta(txn.db_size(), txn.pages()));
        let state = &mut *self.state();
        let route = self.step(state, |path| path.route(session, token, txn.page_size()))?;
        let delta = complete_delta(state, route, txn, delta)?;
        let after = (state.applied.hashes().checksum_after(&delta), state.applied.omittable_pages(&delta));
        let piece = PendingPiece::Commit { target, delta: Some(delta) };
        self.step(state, |path| path.prepare(session, route, (txn.id(), piece), after))
    }

    /// Like `begin_commit`, for a pipelined transaction, which is written on the tip. Also returns the pages that its
    /// entry can omit. The node publishes the transaction after its commit point, so the space is allocated first.
    pub(crate) fn submit(
        self: &Arc<Self>,
        session: SessionId,
        token: u64,
        txn: &Transaction<'_>,
        drains: bool,
    ) -> Result<(Submitted, Vec<PageNo>), ProposalError> {
        self.check_wal()?;
        let is_complete = txn.piece() == Piece::Complete;
        let delta = is_complete.then(|| PageHashes::delta(txn.db_size(), txn.pages()));
        let check_turn =
            |state: &mut State| self.step(state, |path| path.check_turn(session, token, txn.page_size()));
        let (delta, unpublished) = {
            let state = &mut *self.state();
            let (_, route) = check_turn(state)?;
            (complete_delta(state, route, txn, delta)?, state.write.unpublished_frames())
        };
        self.storage.allocate_frames(unpublished + delta.hashes().len()).map_err(ProposalError::DiskFull)?;
        let state = &mut *self.state();
        let (_, route) = check_turn(state)?;
        let checksum = state.applied.hashes().checksum_after(&state.write.delta_to_tip(&delta));
        let known = if state.write.has_chain() { Vec::new() } else { state.applied.omittable_pages(&delta) };
        // A transaction that shrinks the database drains the pipeline, as the uncommitted pages that the next writer
        // receives can't represent a truncation.
        let drains = drains || !is_complete || txn.db_size() < tip_size(state);
        Ok((self.step(state, |path| path.submit(route, txn, (delta, checksum), drains)), known))
    }

    /// Checks that a snapshot has missed no commit up to the entry `index`, which must have been dispatched.
    pub(crate) fn check_snapshot(
        self: &Arc<Self>,
        covered: &CoveredCommits,
        index: u64,
    ) -> Result<(), Refusal> {
        self.check_wal().map_err(|error| Refusal::new(RefusalCode::Unavailable, error.to_string()))?;
        let last = self.write_path(|path| path.write_refusal().map_or(Ok(path.last_commit()), Err))?;
        let later = || self.context.heads().commits_between(self.id, covered.until, index);
        if last == covered.until
            || later().is_some_and(|ids| ids.iter().all(|id| covered.chained.contains(id)))
        {
            return Ok(());
        }
        Err(Refusal::new(
            RefusalCode::Busy,
            "its lease had ended, and another transaction has committed; retry it",
        ))
    }

    /// Refuses a transaction that may have read zeros in place of lost WAL frames. Its pages would spread them.
    fn check_wal(&self) -> Result<(), ProposalError> {
        if self.storage.check_wal() { Ok(()) } else { Err(ProposalError::WalTruncated) }
    }

    /// Adds the current wal-index header to a pipelined writer's turn. The database's lock is held, so the header
    /// includes every published transaction that has left the chain.
    fn complete_turn(&self, state: &State, turn: Turn) -> Result<Turn, Refusal> {
        /// The worker may be between writing the header's two copies.
        const ATTEMPTS: usize = 1000;
        // An app whose lease has ended may still hold the gate lock, and the node couldn't publish the turn's commit.
        if turn.tip.is_none() && self.is_gate_locked_by_app(state) {
            return Err(Refusal::new(RefusalCode::Busy, HELD));
        }
        let header = (0..ATTEMPTS).find_map(|_| self.storage.index_header());
        let torn = || Refusal::new(RefusalCode::Busy, "the wal-index is being changed; try again");
        Ok(Turn { header: header.ok_or_else(torn)?, ..turn })
    }

    /// The outcome of a transaction based on entry `base` or a later one, if this node knows it. The result is `Absent`
    /// only if all later entries are remembered.
    pub(crate) fn fate(&self, id: TxnId, base: u64) -> Option<Fate> {
        let published = self.state().apply.recent().find(|r| r.txn == id).map(|r| r.publication.index);
        published.map(Fate::Committed).or_else(|| self.context.proven_fate(self.id, id, base))
    }

    /// Prepares a part for proposal. Its outcome is "committed" once the part is in the log and has been accepted.
    pub(crate) fn begin_part(
        self: &Arc<Self>,
        session: SessionId,
        token: u64,
        txn: &Transaction<'_>,
        max_bytes: u64,
    ) -> Result<PreparedProposal, ProposalError> {
        let Piece::Part { sequence } = txn.piece() else { return Err(ProposalError::NotAPart) };
        let delta = PageHashes::delta(txn.db_size(), txn.pages());
        let state = &mut *self.state();
        let route = self.step(state, |path| path.route(session, token, txn.page_size()))?;
        let before = match state.apply.head().and_then(|at| at.head.large_txns.open().copied()) {
            _ if sequence == 0 => 0,
            Some(large_txn) if large_txn.id == txn.id() && large_txn.before.parts == sequence => {
                large_txn.before.pages
            }
            _ => return Err(ProposalError::LargeTxnInterrupted),
        };
        let bytes = (u64::from(before) + txn.page_count() as u64) * u64::from(self.page_size.get());
        if bytes > max_bytes {
            return Err(ProposalError::TooLarge(max_bytes));
        }
        let (piece, known) = (PendingPiece::Part(sequence), state.applied.omittable_pages(&delta));
        self.step(state, |path| path.prepare(session, route, (txn.id(), piece), (DbChecksum(0), known)))
    }

    /// Releases a session's lease.
    pub(crate) fn release(self: &Arc<Self>, session: SessionId, token: u64, linger: bool) {
        let state = &mut *self.state();
        self.step(state, |path| path.release(session, token, linger));
        self.end_publishing(state, session);
        self.step(state, |path| path.poll());
    }

    /// Ends a session: its app has closed the connection, was killed, or has given up.
    pub(crate) fn disconnect(self: &Arc<Self>, session: SessionId) {
        let state = &mut *self.state();
        if self.step(state, |path| path.disconnect(session)) {
            state.apply.push(Work::RepairIndex);
            self.wake(state);
        }
        self.end_publishing(state, session);
        self.step(state, |path| path.poll());
    }

    /// Records that a session has finished publishing, or is gone.
    fn end_publishing(self: &Arc<Self>, state: &mut State, session: SessionId) {
        if state.apply.end_publishing(session) && !self.confirm_publication(state) {
            self.wake(state);
        }
    }

    /// Ends the wait for a proposal, once every entry that could contain it has been dispatched or skipped.
    pub(crate) async fn conclude(self: &Arc<Self>, what: Unsettled) {
        let id = match what {
            _ if !self.write_path(|path| path.is_unsettled(what)) => return,
            Unsettled::Transaction { id, .. } => id.transaction,
            Unsettled::Proposal(number) => return self.write_path(|path| path.end_proposal(number)),
        };
        self.write_path(|path| path.end_proposal_of(id));
        if self.context.commit_index(self.id, id).is_some() {
            // The worker notifies the app.
            self.wait_until_applied().await;
        }
        self.write_path(|path| path.conclude(id));
    }

    /// Resolves the outcome of a transaction whose app lost its connection within COMMIT.
    pub(crate) fn resolve(
        self: &Arc<Self>,
        session: SessionId,
        base: u64,
        target: WalTarget,
        id: TxnId,
    ) -> Resolution {
        let state = &mut *self.state();
        let published = state.apply.recent().find(|r| r.txn == id).map(|record| record.publication.index);
        let processed = self.processed_index();
        let resolution =
            self.step(state, |path| path.resolve(session, (id, base, target), published, processed));
        if !matches!(resolution, Resolution::Known(_)) {
            // The worker may be waiting for the gate lock that this app holds.
            self.app_returned.notify_all();
        }
        resolution
    }

    /// Checks whether the app that holds the lease `token` is alive; `None` if `session` doesn't hold that lease.
    pub(crate) fn probe_writer(self: &Arc<Self>, session: SessionId, token: u64) -> Option<ProbeReply> {
        let (pid, process) = self.write_path(|path| path.probe_target(session, token))?;
        let Some(process) = process else { return Some(ProbeReply { pid, is_alive: true }) };
        #[cfg(test)]
        if let Some(is_stopped) = self.context.sim.is_stopped(process) {
            return Some(ProbeReply { pid, is_alive: !is_stopped });
        }
        let (is_stopped, ticks) = process::probe(process);
        // An app that a CPU limiter repeatedly stops and resumes still makes progress.
        let has_run = self.write_path(|path| path.record_cpu_time(ticks));
        Some(ProbeReply { pid, is_alive: !is_stopped || has_run })
    }
}

/// The size in pages of the state that the next transaction is written on.
fn tip_size(state: &State) -> u32 {
    state.write.tip_size().unwrap_or(state.applied.pages())
}

/// Checks that a transaction has all its parts and pages, and returns their hashes. `delta` has the hashes of a
/// transaction without parts.
fn complete_delta(
    state: &State,
    route: Route,
    txn: &Transaction<'_>,
    delta: Option<HashDelta>,
) -> Result<HashDelta, ProposalError> {
    let Lease { head: base, term, .. } = route.lease;
    let entry = Candidate { index: u64::MAX, term, base, lease_term: term, is_chained: false };
    let is_complete =
        |last| state.apply.head().is_some_and(|at| at.head.large_txns.is_complete(&entry, &last));
    let before = state.apply.large_txn().before(txn).filter(|_| LastPart::of(txn).is_none_or(is_complete));
    let before = before.ok_or(ProposalError::LargeTxnIncomplete)?;
    // The VFS sends every page by which the database grew, except the lock-byte page.
    let pages = txn.before().pages as usize + txn.page_count();
    if txn.db_size().saturating_sub(tip_size(state)) as usize > pages + 1 {
        return Err(ProposalError::MissingPages(txn.db_size()));
    }
    Ok(delta.unwrap_or_else(|| parts::delta(&before, txn)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::context::{Context, Leases};
    use crate::db::database::regressions::{admit, created};
    use crate::db::registry::{OpenLimits, Registry};
    use quire_node_core::command::DbId;
    use quire_node_core::lease::Who;
    use quire_raft::{LogPosition, NodeId};
    use quire_vfs::format::PageSize;
    use quire_vfs::gate::lock::GateLock;
    use std::sync::Mutex;
    use std::time::Instant;

    /// Records the sessions that request a lease, and the tokens that are returned.
    #[derive(Debug, Default)]
    struct Leader(Mutex<(Vec<SessionId>, Vec<u64>)>);

    impl Leases for Leader {
        fn acquire(self: Arc<Self>, _: Arc<Database>, session: SessionId, _: (u64, u32), _: Instant) {
            self.0.lock().unwrap().0.push(session);
        }

        fn release(self: Arc<Self>, _: NodeId, _: DbId, token: u64, _: bool) {
            self.0.lock().unwrap().1.push(token);
        }

        fn probe(self: Arc<Self>, _: Arc<Database>, _: Who, _: u64) {}

        fn settle(self: Arc<Self>, _: Arc<Database>, _: Unsettled) {}

        fn new_session(&self) -> SessionId {
            unreachable!("no session is pipelined")
        }
    }

    /// The next writer's long transaction doesn't count against the app that held the lock before it.
    #[tokio::test(start_paused = true)]
    async fn an_app_without_a_lease_is_reported_only_while_it_holds_the_gate_lock() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        database.wait_until_applied().await;
        let is_blocked_later = async || {
            database.enforce_deadlines();
            tokio::time::advance(database.context.commit_timeout()).await;
            database.enforce_deadlines();
            database.status().blocked.is_some()
        };
        let gate = GateLock::open(database.path(), false).unwrap();
        assert!(gate.try_lock().unwrap());
        // The applier becomes idle only after its signal.
        while database.state().gate_held.is_none() {
            database.enforce_deadlines();
            tokio::task::yield_now().await;
        }
        assert!(is_blocked_later().await);
        admit(&database, 5, 1).await;
        database.enforce_deadlines();
        assert!(database.status().blocked.is_some(), "this writer may yet be refused the lock");
        assert!(!is_blocked_later().await);
    }

    /// A pipelined writer must not get its turn while an app's lock keeps the node from publishing its commit.
    #[tokio::test]
    async fn an_apps_gate_lock_is_seen_while_the_node_uses_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        while !database.is_idle() {
            tokio::task::yield_now().await;
        }
        let _files = database.storage.files();
        assert!(database.storage.try_lock_gate().unwrap());
        assert!(!database.is_gate_locked_by_app(&database.state()));
        database.storage.unlock_gate();
        let app = GateLock::open(database.path(), false).unwrap();
        assert!(app.try_lock().unwrap());
        assert!(database.is_gate_locked_by_app(&database.state()));
    }

    /// The write path's own tests only record its actions.
    #[tokio::test(start_paused = true)]
    async fn leases_are_requested_returned_and_expired() {
        const TIMEOUT: Duration = Duration::from_secs(5);
        crate::db::sql::register().unwrap();
        let (dir, context, leader) =
            (tempfile::tempdir().unwrap(), Context::alone(), Arc::new(Leader::default()));
        context.leases.set(Arc::downgrade(&(leader.clone() as Arc<dyn Leases>))).unwrap();
        let keep = OpenLimits { max_open: 4, idle_timeout: Duration::from_secs(60) };
        let registry = Arc::new(Registry::new(dir.path(), Arc::new(context), keep).unwrap());
        assert!(registry.create(LogPosition { term: 1, leader: 1, index: 1 }, "app", PageSize::DEFAULT));
        let database = registry.open(DbId(1)).await.unwrap().unwrap();
        let messages = || std::mem::take(&mut *leader.0.lock().unwrap());
        let reserve = async |token| {
            let grant = database.write_path(|path| path.acquire(5, TIMEOUT, 0, true));
            assert_eq!(messages(), (vec![5], vec![]));
            database.write_path(|path| {
                path.receive_lease(5, path.last_ticket(), Lease { token, term: 1, head: 1 }, 9)
            });
            assert_eq!(grant.await.unwrap().unwrap().token, token);
        };

        reserve(1).await;
        database.release(5, 1, false);
        assert_eq!(messages(), (vec![], vec![1]));
        reserve(2).await;
        database.disconnect(5);
        assert_eq!(messages(), (vec![], vec![2]));
        reserve(3).await;
        tokio::time::sleep(TIMEOUT).await;
        assert_eq!(messages(), (vec![], vec![3]));
    }
}
