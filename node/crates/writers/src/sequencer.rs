//! On the leader: puts the proposals of a shared lease (`pipeline`) in order, and gives each its base.
//!
//! Proposals may arrive in any order, so each waits until its named predecessor is in the log. The predecessor's
//! index is its base. If the predecessor is still undecided, the new entry is *chained* ([`quire_node_core::rule`]).
//! Where a member may be unable to read chained entries, a proposal waits until its predecessor has committed.
//!
//! A proposal that fails ends the lease, which fails all waiting proposals.

use super::chain::MAX_DEPTH;
use super::{ProposalError, ProposalHeader, Transition, WriteAction};
use quire_vfs::format::transaction::TxnId;
use std::time::Instant;
use tokio::sync::oneshot;

pub(crate) type BaseReply = oneshot::Sender<Result<Base, ProposalError>>;

/// The base of an accepted proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Base {
    /// The log index of the proposal's predecessor, or the lease's head if there is none.
    pub index: u64,
    /// Whether the entry at `index` is undecided.
    pub is_chained: bool,
}

/// A proposal under a shared lease.
#[derive(Clone, Copy, Debug)]
pub struct SharedProposal {
    /// The node that sends the proposal.
    pub from: u64,
    /// The token of the lease.
    pub token: u64,
    /// The header of the proposed entry.
    pub header: ProposalHeader,
    /// The previous transaction under that lease, if any.
    pub after: Option<TxnId>,
    /// When the proposal is refused if its predecessor hasn't arrived.
    pub deadline: Instant,
}

impl Transition<'_> {
    /// Queues a proposal. Once the receiver gets a base, the proposal is in flight, and must go to Raft. The caller
    /// must [`poll`](Self::poll) at the deadline.
    pub fn sequence(&mut self, proposal: SharedProposal) -> oneshot::Receiver<Result<Base, ProposalError>> {
        let (reply, base) = oneshot::channel();
        self.poll_sequencer();
        if self.lessor.unsequenced.len() < MAX_DEPTH {
            self.lessor.unsequenced.push((proposal, reply));
            self.poll_sequencer();
        } else {
            self.actions.push(WriteAction::SendBase(reply, Err(ProposalError::InProgress)));
        }
        base
    }

    /// Records the index at which Raft has appended a proposal, so that its successor can follow.
    pub fn on_appended(&mut self, id: TxnId, index: u64) {
        if let Some(proposal) = self.lessor.in_flight.iter_mut().find(|proposal| proposal.id == id) {
            proposal.index = Some(index);
            self.poll_sequencer();
        }
    }

    /// Accepts the proposal whose predecessor is in the log, and refuses those that can't be accepted any more.
    pub(crate) fn poll_sequencer(&mut self) {
        for (proposal, reply) in std::mem::take(&mut self.lessor.unsequenced) {
            match self.try_accept(&proposal).transpose() {
                Some(base) => self.actions.push(WriteAction::SendBase(reply, base)),
                None => self.lessor.unsequenced.push((proposal, reply)),
            }
        }
    }

    fn try_accept(&mut self, proposal: &SharedProposal) -> Result<Option<Base>, ProposalError> {
        let &SharedProposal { from, token, header, after, deadline } = proposal;
        let head = self.check_term(header)?.head;
        self.check_holder(from, token, header)?;
        let committed = |index| Some(Base { index, is_chained: false });
        let base = match (self.lessor.in_flight.back(), after) {
            (None, None) => committed(header.base),
            (None, Some(after)) => {
                self.lessor.last_commit.filter(|(id, _)| *id == after).and_then(|(_, index)| committed(index))
            }
            (Some(last), Some(after)) if last.id == after && last.token == token => {
                last.index.map(|index| Base { index, is_chained: true })
            }
            (Some(_), _) => None,
        };
        match base {
            None if deadline <= self.now => return Err(ProposalError::PredecessorMissing),
            Some(Base { index, is_chained: false }) if index != head => return Err(ProposalError::Conflict),
            Some(_) => self.put_in_flight(token, header, true),
            None => {}
        }
        Ok(base)
    }
}
