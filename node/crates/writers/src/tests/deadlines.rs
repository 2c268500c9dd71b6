//! What happens when the event that ends a wait never comes.

use super::*;

fn commit() -> PendingPiece {
    PendingPiece::Commit { target: WalTarget { salts: Default::default(), frame: FrameNo(2) }, delta: None }
}

impl Fixture {
    /// Enforces the deadlines after this time, and returns the proposals that begin to be settled.
    pub(super) fn enforce_after(&mut self, time: Duration) -> Vec<Unsettled> {
        self.now += time;
        self.step(|path| path.enforce_deadlines());
        take(&mut self.settling)
    }

    fn blocked_reason(&mut self) -> Option<String> {
        self.step(|path| path.blocked_reason(None))
    }
}

/// A snapshot can skip the entry, and the node must still admit writers afterwards.
#[test]
fn a_proposal_whose_entry_never_arrives_is_settled_once_and_reported_until_then() {
    for (piece, part) in [(PendingPiece::Part(0), Some(0)), (commit(), None)] {
        let mut node = Fixture::new(false);
        let mut outcome = node.propose(piece);
        node.release(5, 1);
        assert_eq!((node.enforce_after(COMMIT_TIMEOUT / 2), node.blocked_reason()), (vec![], None));

        let overdue =
            Unsettled::Transaction { id: ProposalId { transaction: ID, part }, lease: Some(lease(1)) };
        assert_eq!(node.enforce_after(COMMIT_TIMEOUT / 2), [overdue]);
        assert_eq!(node.enforce_after(COMMIT_TIMEOUT), []);
        assert!(node.blocked_reason().is_some_and(|why| why.contains("unknown for 20 s")));
        let mut next = node.acquire(6, TIMEOUT);
        node.grant(6, 2);
        assert_eq!(next.try_recv(), Err(TryRecvError::Empty));

        node.cluster.fate = Some(Fate::Absent(None));
        node.step(|path| path.conclude(ID));
        assert!(matches!(outcome.try_recv(), Ok(Outcome::Refused(_))));
        assert_eq!((granted(next), node.blocked_reason()), (2, None));
    }
}

/// The request of a part can fail after the log has accepted that part.
#[test]
fn a_late_failure_of_one_piece_does_not_settle_the_next() {
    let mut node = Fixture::new(false);
    let _outcome = node.propose(PendingPiece::Part(1));
    let id = ProposalId { transaction: ID, part: Some(0) };
    node.step(|path| path.settle(id));
    assert_eq!(node.settling, []);
    assert!(!node.step(|path| path.is_unsettled(Unsettled::Transaction { id, lease: None })));
}

#[test]
fn a_commit_that_takes_long_to_publish_is_not_reported() {
    let mut node = Fixture::new(false);
    let _outcome = node.propose(commit());
    node.cluster.fate = Some(Fate::Committed(2));
    node.elapse(COMMIT_TIMEOUT);
    assert_eq!(node.blocked_reason(), None);
}

/// A barrier could overtake a proposal that is still on its way to Raft.
#[test]
fn the_lessor_settles_a_proposal_only_once_raft_has_it() {
    let mut node = Fixture::new(true);
    node.step(|path| path.insert_proposal(ID));
    assert_eq!(node.enforce_after(COMMIT_TIMEOUT), []);
    assert!(node.blocked_reason().is_some());
    node.step(|path| path.mark_sent(1));
    assert_eq!(node.enforce_after(Duration::ZERO), [Unsettled::Proposal(1)]);
    let grant = node.acquire(5, TIMEOUT);
    node.step(|path| path.end_proposal(1));
    granted(grant);
}

#[test]
fn a_prefetch_without_a_response_is_requested_again() {
    let mut node = Fixture::new(false);
    node.step(|path| path.begin_prefetch(5, RESERVATION_TTL));
    let _grant = node.acquire(5, 2 * COMMIT_TIMEOUT);
    node.enforce_after(COMMIT_TIMEOUT / 2);
    assert_eq!(node.messages(), (vec![], vec![]));
    node.enforce_after(COMMIT_TIMEOUT / 2);
    assert_eq!(node.messages(), (vec![5], vec![]));
}

#[test]
fn an_open_transaction_is_reported_only_after_it_has_lost_its_lease() {
    let mut node = Fixture::new(true);
    let token = granted(node.acquire(5, TIMEOUT));
    node.elapse(COMMIT_TIMEOUT);
    assert_eq!(node.blocked_reason(), None);
    node.step(|path| path.revoke_lease(1));
    assert!(node.blocked_reason().is_some_and(|why| why.contains("in the middle of a transaction")));
    node.release(5, token);
    assert_eq!(node.blocked_reason(), None);
}

/// A restarted node can't use a lease until that app is done, and the writers of other nodes must not starve meanwhile.
#[test]
fn no_lease_is_kept_while_an_unknown_app_blocks_the_replica() {
    let mut node = Fixture::new(false);
    (node.is_idle, node.blocked_since) = (false, Some(node.now));
    let first = node.acquire(5, COMMIT_TIMEOUT);
    node.grant(5, 1);
    assert_eq!(node.messages(), (vec![5], vec![]));
    node.enforce_after(Duration::from_secs(2));
    let _second = node.acquire(6, COMMIT_TIMEOUT);
    assert_eq!(node.messages(), (vec![], vec![1]));
    (node.is_idle, node.blocked_since) = (true, None);
    node.step(|path| path.cancel_request(6));
    node.step(|path| path.unpark());
    assert_eq!(node.messages(), (vec![5], vec![]));
    node.grant(5, 2);
    assert_eq!(granted(first), 2);
}

#[test]
fn a_commit_on_another_base_than_its_own_fences_the_replica() {
    let mut node = Fixture::new(false);
    let _outcome = node.propose(commit());
    node.step(|path| path.on_commit(3, ID, 2));
    assert!(node.fenced.is_some_and(|why| why.contains("invariant")));
}
