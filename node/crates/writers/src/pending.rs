//! Tracks an app's transaction, or a part of a large one, from the proposal until the outcome is known. A
//! database has at most one at a time, and admits no other app until then.
//!
//! The outcome comes from the log ([`quire_node_core::heads`]), never from what this replica has applied: a replica
//! that is fenced, or was restarted or repaired, misses commits. "Refused" lets the app repeat the transaction, so it
//! requires proof; without proof, the outcome is unknown.

use super::deadlines::{ProposalId, Undecided};
use super::lessor::LoggedAs;
use super::{ProposalError, ProposalHeader, Route, Transition, VIOLATED, WriteAction, WritePath};
use quire_node_core::command::TransactionHead;
use quire_node_core::head::{Decision, Rejection};
use quire_node_core::heads::Fate;
use quire_node_core::lease::{Lease, SessionId};
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::{DbChecksum, HashDelta};
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::proto::{Outcome, WalTarget};
use tokio::sync::oneshot;
use tracing::debug;

/// The reason given to an app when this node's log doesn't show the outcome of its transaction.
pub const NOT_REMEMBERED: &str =
    "this node lacks entries that determine its outcome; run `quire tx` on another node";

/// A proposal whose outcome is unknown.
#[derive(Debug)]
pub(crate) struct Pending {
    id: TxnId,
    piece: PendingPiece,
    /// The term of the proposal; only an upper bound, if known, for a proposal from before this node's restart.
    term: Option<u64>,
    /// The lease of the proposal; `None` if it is from before this node's restart.
    pub lease: Option<Lease>,
    pub undecided: Undecided,
    base: u64,
    pub session: SessionId,
    /// The app's connection; `None` once the app has stopped waiting.
    pub waiter: Option<oneshot::Sender<Outcome>>,
}

/// Which piece of a transaction a proposal contains.
#[derive(Debug)]
pub enum PendingPiece {
    /// A part, with its sequence number. It has no effect by itself: *committed* only means that the log accepted it.
    Part(u32),
    /// The complete transaction, or its last part.
    Commit {
        /// Where the app's commit frame goes.
        target: WalTarget,
        /// The page hashes, computed when the transaction was proposed.
        delta: Option<HashDelta>,
    },
}

/// An app's transaction, or a part of one, that is ready to be proposed.
#[derive(Debug)]
pub struct PreparedProposal {
    /// Identifies the proposal.
    pub id: ProposalId,
    /// The header of the log entry.
    pub head: TransactionHead,
    /// The lessor that the proposal is sent to.
    pub route: Route,
    /// The outcome, once it is known.
    pub outcome: oneshot::Receiver<Outcome>,
    /// Pages that the database already has with the same content, and that the entry can omit.
    pub known: Vec<PageNo>,
}

/// An app that waits for its committed transaction, and will publish it.
#[derive(Debug)]
pub struct Committer {
    /// The app's session.
    pub session: SessionId,
    /// Where its commit frame goes.
    pub target: WalTarget,
    /// Receives the outcome.
    pub reply: oneshot::Sender<Outcome>,
}

/// The response to an app that requests a transaction's outcome.
#[derive(Debug)]
pub enum Resolution {
    /// The outcome is known.
    Known(Outcome),
    /// The transaction is pending. If this process didn't know it, it is being settled.
    Pending(oneshot::Receiver<Outcome>),
}

impl Pending {
    pub(crate) fn proposal_id(&self) -> ProposalId {
        let part = if let PendingPiece::Part(sequence) = self.piece { Some(sequence) } else { None };
        ProposalId { transaction: self.id, part }
    }

    /// Whether the proposal commits a transaction, rather than adding a part.
    pub(crate) fn is_commit(&self) -> bool {
        matches!(self.piece, PendingPiece::Commit { .. })
    }

    /// Whether the proposal commits the transaction `id`.
    fn commits(&self, id: TxnId) -> bool {
        self.id == id && self.is_commit()
    }
}

/// The hand-over of a committed transaction to the app or the worker that publishes it.
impl WritePath {
    /// Whether the commit of this transaction is pending; an earlier part doesn't count.
    pub fn is_commit_pending(&self, id: TxnId) -> bool {
        self.pending.as_ref().is_some_and(|pending| pending.commits(id))
    }

    /// Whether an app waits for this transaction to be committed.
    pub fn is_awaited(&self, id: TxnId) -> bool {
        self.pending.as_ref().is_some_and(|pending| pending.commits(id) && pending.waiter.is_some())
    }

    /// Takes the page hashes that were computed when this transaction was proposed.
    pub fn take_delta(&mut self, id: TxnId) -> Option<HashDelta> {
        if let Some(delta) = self.pipeline.chain.take_delta(id) {
            return Some(delta);
        }
        match &mut self.pending.as_mut().filter(|pending| pending.id == id)?.piece {
            PendingPiece::Commit { delta, .. } => delta.take(),
            PendingPiece::Part(_) => None,
        }
    }

    /// Ends a pending transaction that the replica has applied. Returns its app, if the app still waits. The caller
    /// replies, as the publication has to be recorded first.
    pub fn take_committer(&mut self, id: TxnId) -> Option<Committer> {
        let Pending { piece, session, waiter, .. } = self.pending.take_if(|pending| pending.commits(id))?;
        let PendingPiece::Commit { target, .. } = piece else { return None };
        Some(Committer { session, target, reply: waiter? })
    }
}

/// Events of the app and of its proposal.
impl Transition<'_> {
    /// Registers a transaction, or a part of one, as the pending proposal, and builds its entry's header. `route` comes
    /// from [`route`](Self::route); `checksum` is the database's checksum after the transaction. If this node is the
    /// lessor, it also accepts the proposal; otherwise the remote lessor does so on arrival.
    pub fn prepare(
        &mut self,
        session: SessionId,
        route: Route,
        (id, piece): (TxnId, PendingPiece),
        (checksum, known): (DbChecksum, Vec<PageNo>),
    ) -> Result<PreparedProposal, ProposalError> {
        let (origin, Lease { token, term, head: base }) = (self.node, route.lease);
        if route.lessor == origin {
            self.accept_proposal(origin, token, ProposalHeader { id, base, term, origin })?;
        }
        let head = TransactionHead {
            database: self.database.id,
            base,
            lease_term: term,
            checksum,
            origin,
            is_chained: false,
        };
        let (waiter, outcome) = oneshot::channel();
        let (term, lease, undecided) = (Some(term), Some(route.lease), Undecided::since(self.now));
        let pending = Pending { id, piece, term, lease, undecided, base, session, waiter: Some(waiter) };
        let id = self.pending.insert(pending).proposal_id();
        Ok(PreparedProposal { id, head, route, outcome, known })
    }

    /// Whether this transaction, or a part of it, is pending, or undecided in the chain.
    pub fn is_pending(&self, id: TxnId) -> bool {
        self.pending.as_ref().is_some_and(|pending| pending.id == id)
            || self.pipeline.chain.undecided(id).is_some()
    }

    /// Refuses this transaction, if it is pending, as it was definitely not proposed.
    pub fn abort(&mut self, id: TxnId, why: &str) {
        if let Some(at) = self.pipeline.chain.undecided(id) {
            self.fail_links(at, &Outcome::Refused(why.to_owned()));
        } else if self.is_pending(id) {
            self.refuse_pending(why);
        }
        self.poll();
    }

    /// Ends this transaction, if it is pending, as every entry that could contain it has been processed.
    pub fn conclude(&mut self, id: TxnId) {
        let why = "it is not in the log";
        if let Some(at) = self.pipeline.chain.undecided(id) {
            self.conclude_links(at, why);
        } else if self.is_pending(id) {
            self.conclude_pending(why);
        }
        self.poll();
    }

    /// Records that the app has stopped waiting for this transaction; the proposal continues.
    pub fn abandon(&mut self, id: TxnId) {
        if let Some(pending) = self.pending.as_mut().filter(|pending| pending.id == id) {
            pending.waiter = None;
        }
    }

    /// Resolves the outcome of a transaction whose app lost its connection within COMMIT. `published` is the
    /// transaction's entry if the replica has a record of it, and `processed` the replica's last processed entry.
    pub fn resolve(
        &mut self,
        session: SessionId,
        (id, base, target): (TxnId, u64, WalTarget),
        published: Option<u64>,
        processed: u64,
    ) -> Resolution {
        let is_processed = |index: &u64| *index <= processed || self.replica.fenced.is_some();
        if let Some(index) = published.or_else(|| self.commit_index(id).filter(is_processed)) {
            // Only the applier can have published it, after the app had released the lock.
            return Resolution::Known(committed_without_app(index));
        }
        let (waiter, outcome) = oneshot::channel();
        match &mut *self.pending {
            Some(pending) if pending.commits(id) => {
                (pending.session, pending.waiter) = (session, Some(waiter));
                Resolution::Pending(outcome)
            }
            Some(_) => Resolution::Known(self.final_outcome(id, base, "another transaction took its place")),
            None => {
                // The proposal's term is unknown, but can't be later than the current term.
                let term = self.cluster.current_term();
                let piece = PendingPiece::Commit { target, delta: None };
                let (undecided, waiter) = (Undecided::since(self.now), Some(waiter));
                *self.pending =
                    Some(Pending { id, piece, term, lease: None, undecided, base, session, waiter });
                self.settle(ProposalId::commit(id));
                Resolution::Pending(outcome)
            }
        }
    }
}

/// Events of the log and of the replica. The caller polls after it has also passed the entry to the replica.
impl Transition<'_> {
    /// Handles the entry that commits a transaction on `base`. If that transaction is pending, it stays pending until
    /// the replica has applied it ([`WritePath::take_committer`]).
    pub fn on_commit(&mut self, index: u64, id: TxnId, base: u64) {
        let is_misplaced = self.pipeline.chain.is_out_of_order(id, base)
            || self.pending.as_ref().is_some_and(|pending| pending.id == id && pending.base != base);
        // A fenced replica may have missed the entries before this one.
        if is_misplaced && self.replica.fenced.is_none() {
            self.fence(format!(
                "{VIOLATED}: entry {index} commits a transaction on a state that it has not read"
            ));
        }
        self.complete_proposal(id, LoggedAs::Commit(index));
        self.commit_link(index, id, base);
        if self.pending.as_ref().is_some_and(|pending| pending.id != id && pending.base == base) {
            self.refuse_pending(&Rejection::Conflict.to_string());
        }
        if self.replica.fenced.is_some() {
            self.report_unpublishable();
        }
    }

    /// Handles the entry of an accepted part.
    pub fn on_part(&mut self, index: u64, id: TxnId, sequence: u32) {
        self.complete_proposal(id, LoggedAs::Part);
        let pending = self.pending.as_ref().filter(|pending| pending.id == id);
        if pending.is_some_and(|pending| matches!(pending.piece, PendingPiece::Part(it) if it == sequence)) {
            self.finish_pending(match &self.replica.fenced {
                Some(why) => {
                    Outcome::Refused(format!("{} is fenced on this node: {why}", self.database.name))
                }
                None => Outcome::Committed(index),
            });
        }
    }

    /// Handles the entry of a transaction or a part that wasn't accepted.
    pub fn on_skipped(&mut self, index: u64, id: TxnId, is_part: bool, decision: Decision) {
        debug!(database = self.database.name, index, transaction = %id, is_part, ?decision, "skipped");
        if decision == Decision::Rejected(Rejection::LateTerm) {
            // This proposal has ended with its term, and a later one may have the same id.
            return;
        }
        self.complete_proposal(id, LoggedAs::Skipped);
        let outcome = match decision {
            Decision::Rejected(why) => Outcome::Refused(why.to_string()),
            _ => Outcome::Unknown(NOT_REMEMBERED.into()),
        };
        if let Some(at) = self.pipeline.chain.undecided(id).filter(|_| !is_part) {
            self.fail_links(at, &outcome);
        } else if self
            .pending
            .as_ref()
            .is_some_and(|pending| pending.id == id && pending.is_commit() != is_part)
        {
            self.finish_pending(outcome);
        }
    }

    /// Handles the first entry of a term: older proposals that aren't in the log by now never will be.
    pub fn on_term(&mut self, term: u64) {
        self.lessor.end_proposals_before(term);
        let pending = self.pending.as_ref().filter(|pending| pending.term.is_some_and(|it| it < term));
        // The worker reports the outcome of a transaction that has committed.
        if pending.is_some_and(|pending| self.commit_index(pending.id).is_none()) {
            self.conclude_pending("the leader changed before it committed");
        }
        self.end_prefetch_before(term);
    }

    /// Called when the replica is fenced. If the pending transaction has committed, reports its outcome as unknown,
    /// because its app must not publish it.
    pub fn report_unpublishable(&mut self) {
        let pending = self.pending.as_ref().filter(|pending| pending.is_commit());
        if let Some(index) = pending.and_then(|pending| self.commit_index(pending.id)) {
            self.finish_pending(self.unpublishable_outcome(index));
        }
        self.complete_links();
    }

    /// Ends all unpublished transactions with an unknown outcome, as this node won't learn the real outcomes.
    pub fn report_unknown(&mut self, why: &str) {
        let outcome = Outcome::Unknown(why.to_owned());
        self.complete_links();
        self.fail_links(0, &outcome);
        self.finish_pending(outcome);
    }

    /// Ends this node's transactions, as another node's state is about to replace their base. An app that waits for an
    /// outcome or a new lease holds the gate lock, which the installation needs.
    pub fn abandon_writers(&mut self, why: &str) {
        self.end_shared_lease();
        self.report_unknown(why);
        if let Some(session) = self.writers.admitted.as_ref().map(|admitted| admitted.session) {
            self.writers.revoke(session);
        }
    }

    /// Refuses all undecided transactions, as the database was dropped.
    pub fn refuse_undecided(&mut self, why: &str) {
        if let Some(at) = self.pipeline.chain.first_undecided() {
            self.fail_links(at, &Outcome::Refused(why.to_owned()));
        }
        self.refuse_pending(why);
    }
}

impl Transition<'_> {
    /// Refuses the pending transaction, which has no effect.
    fn refuse_pending(&mut self, why: &str) {
        self.finish_pending(Outcome::Refused(why.to_owned()));
    }

    /// The outcome of a transaction that has committed, on a replica that is fenced.
    pub(crate) fn unpublishable_outcome(&self, index: u64) -> Outcome {
        Outcome::Unknown(format!(
            "it is committed at index {index}, but {} is fenced on this node",
            self.database.name
        ))
    }

    fn finish_pending(&mut self, outcome: Outcome) {
        if let Some(waiter) = self.pending.take().and_then(|pending| pending.waiter) {
            self.actions.push(WriteAction::SendOutcome(waiter, outcome));
        }
    }

    /// Ends the pending transaction, which no later entry can commit, with the outcome that the log shows.
    fn conclude_pending(&mut self, why: &str) {
        match &*self.pending {
            Some(pending) if pending.is_commit() => {
                self.finish_pending(self.final_outcome(pending.id, pending.base, why));
            }
            _ => self.refuse_pending(why),
        }
    }

    /// The outcome of a transaction that no later entry can commit, for an app that can't publish it any more.
    pub(crate) fn final_outcome(&self, id: TxnId, base: u64, why: &str) -> Outcome {
        match self.cluster.proven_fate(self.database.id, id, base) {
            Some(Fate::Committed(index)) => committed_without_app(index),
            Some(Fate::Refused(_) | Fate::Absent(_)) => Outcome::Refused(why.to_owned()),
            None => Outcome::Unknown(NOT_REMEMBERED.into()),
        }
    }

    pub(crate) fn commit_index(&self, id: TxnId) -> Option<u64> {
        self.cluster.commit_index(self.database.id, id)
    }
}

/// The outcome for an app whose transaction has committed, and must not be published a second time.
fn committed_without_app(index: u64) -> Outcome {
    Outcome::Unknown(format!("it is committed at index {index} and its node publishes it"))
}
