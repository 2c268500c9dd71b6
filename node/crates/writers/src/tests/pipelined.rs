//! Turns under a shared lease, the chain, and the leader's sequencer.

use super::*;
use crate::admission::FAILOVER_GRACE_PERIOD;
use crate::batch::{MAX_BACKLOG_DELAY, MAX_BATCH_DELAY, MAX_BATCH_LEN};
use crate::chain::MAX_DEPTH;
use crate::pipeline::MAX_CONTENDED_TIME;
use quire_node_core::head::{Decision, Rejection};
use quire_node_core::lease::Who;
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::PageHashes;
use quire_vfs::format::transaction::{Piece, Transaction, encode_piece};

type TurnReceiver = oneshot::Receiver<Result<Turn, Refusal>>;

/// The session number of the pipeline's first lease.
const PIPELINE: SessionId = 1001;
const IDLE_TTL: Duration = Duration::from_millis(2);

fn id(n: u8) -> TxnId {
    TxnId([n; 16])
}

fn turn(mut receiver: TurnReceiver) -> Turn {
    receiver.try_recv().unwrap().unwrap()
}

fn outcome(submitted: &mut Submitted) -> Option<Outcome> {
    submitted.decided.try_recv().ok().map(|decided| decided.outcome)
}

impl Fixture {
    fn begin_with(&mut self, session: SessionId, adjust: impl FnOnce(&mut TurnRequest)) -> TurnReceiver {
        let (since, timeout, idle_ttl) = (self.now, TIMEOUT, IDLE_TTL);
        let mut request =
            TurnRequest { session, since, timeout, reserves: false, overlaps: true, claim: None, idle_ttl };
        adjust(&mut request);
        self.step(|path| path.begin_turn(request))
    }

    fn begin(&mut self, session: SessionId) -> TurnReceiver {
        self.begin_with(session, |_| {})
    }

    /// Submits the transaction `id(session)`, which fills one page with that number.
    fn try_submit(
        &mut self,
        session: SessionId,
        token: u64,
        page: u32,
        drains: bool,
    ) -> Result<Submitted, ProposalError> {
        let (mut bytes, size) = (Vec::new(), PageSize::DEFAULT);
        encode_piece(&mut bytes, Piece::Complete, id(session as u8), size, 9, &[PageNo(page)], 0);
        bytes.resize(bytes.len() + size.bytes(), session as u8);
        let txn = Transaction::decode(&bytes).unwrap();
        let (_, route) = self.step(|path| path.check_turn(session, token, size))?;
        Ok(self.step(|path| {
            path.submit(route, &txn, (PageHashes::delta(9, txn.pages()), DbChecksum(0)), drains)
        }))
    }

    fn write(&mut self, session: SessionId, page: u32) -> Submitted {
        let token = turn(self.begin(session)).token;
        self.try_submit(session, token, page, false).unwrap()
    }

    /// Dispatches the commit of a session's transaction, as the next entry.
    fn commit(&mut self, session: SessionId) {
        let base = self.position.0;
        self.step(|path| path.on_commit(base + 1, id(session as u8), base));
        self.position.0 += 1;
        self.step(|path| path.poll());
    }

    fn publish(&mut self, index: u64) {
        self.position.1 = index;
        self.step(|path| path.poll());
    }

    /// A follower whose sessions 1 to `count` have each submitted a transaction, under the lease with token 7.
    fn with_chain(count: SessionId) -> (Fixture, Vec<Submitted>) {
        let mut node = Fixture::new(false);
        let first = node.begin(1);
        node.grant(PIPELINE, 7);
        let mut chain = vec![node.try_submit(1, turn(first).token, 2, false).unwrap()];
        chain.extend((2..=count).map(|session| node.write(session, 2)));
        (node, chain)
    }

    /// Dispatches the first entry of the next term.
    fn elect(&mut self) {
        self.cluster.elections.0 += 1;
        self.apply_first_entry();
    }

    /// The new leader grants the shared lease on this head.
    fn regrant_shared(&mut self, head: u64) {
        self.regrant(PIPELINE, Lease { token: 70, term: self.cluster.applied_term(), head });
    }

    /// Proposes a transaction of node 2, which has the lease with token 1.
    fn sequence(&mut self, n: u8, after: Option<u8>) -> oneshot::Receiver<Result<Base, ProposalError>> {
        let header = ProposalHeader { id: id(n), base: 1, term: 1, origin: 2 };
        let proposal =
            SharedProposal { from: 2, token: 1, header, after: after.map(id), deadline: self.now + TIMEOUT };
        self.step(|path| path.sequence(proposal))
    }

    fn acquire_on_node_2(&mut self) -> oneshot::Receiver<Result<Lease, Refusal>> {
        let deadline = self.now + TIMEOUT;
        self.step(|path| path.acquire_remote(Who { node: 2, session: 7 }, (1, 0), 0, deadline))
    }
}

/// Lets `writers` sessions queue, then submit one transaction each, every `turn_time`. Returns how many proposals had been
/// released after each submission.
fn releases(writers: SessionId, turn_time: Duration) -> Vec<usize> {
    let mut node = Fixture::new(true);
    let turns: Vec<_> = (1..=writers).map(|session| node.begin(session)).collect();
    let (mut delayed, mut counts) = (Vec::new(), Vec::new());
    for (session, receiver) in (1..).zip(turns) {
        node.now += turn_time;
        delayed.push(node.try_submit(session, turn(receiver).token, 2, false).unwrap().released);
        delayed.retain_mut(|released| released.try_recv().is_err());
        counts.push(counts.len() + 1 - delayed.len());
    }
    counts
}

#[test]
fn proposals_wait_for_the_next_writer_only_if_turns_are_short() {
    assert_eq!(releases(1, Duration::ZERO), [1], "a single writer never waits");
    assert_eq!(releases(3, Duration::ZERO), [0, 0, 3]);
    assert_eq!(releases(2, MAX_BATCH_DELAY), [1, 2]);
    assert_eq!(releases(3, MAX_BACKLOG_DELAY), [1, 2, 3]);
    assert_eq!(releases(4, MAX_BATCH_DELAY * 2 / 5), [0, 0, 3, 4], "a fourth turn would end too late");
    let full = releases(MAX_BATCH_LEN as SessionId + 2, Duration::ZERO);
    assert_eq!(full[MAX_BATCH_LEN - 2..], [0, MAX_BATCH_LEN, MAX_BATCH_LEN, MAX_BATCH_LEN + 2]);
}

#[test]
fn proposals_wait_longer_while_more_writers_are_queued_than_batched() {
    let turn_time = MAX_BACKLOG_DELAY / 5;
    assert_eq!(releases(16, turn_time)[..5], [0, 0, 0, 0, 5], "a sixth turn would end too late");
    assert_eq!(releases(6, turn_time), [0, 0, 3, 3, 5, 6]);
}

#[test]
fn a_delayed_proposal_is_released_if_the_next_writer_stalls_leaves_or_waits_for_it() {
    let events: [fn(&mut Fixture); 4] = [
        |node| {
            node.now += MAX_BATCH_DELAY;
            node.step(|path| path.poll());
        },
        |node| {
            node.step(|path| path.leave_pipeline(2));
            node.step(|path| path.poll());
        },
        |node| drop(node.step(|path| path.watch_link(2, id(1)))),
        |node| drop(node.step(|path| path.watch_tip())),
    ];
    for event in events {
        let mut node = Fixture::new(true);
        let (first, _second) = (node.begin(1), node.begin(2));
        let mut submitted = node.try_submit(1, turn(first).token, 2, false).unwrap();
        assert!(submitted.released.try_recv().is_err());
        event(&mut node);
        submitted.released.try_recv().unwrap();
    }
}

#[test]
fn a_turn_begins_on_undecided_pages_and_a_commit_is_reported_once_published() {
    let mut node = Fixture::new(true);
    let (mut first, mut second) = (node.write(1, 2), node.write(2, 3));
    assert_eq!(
        (first.proposal.link, second.proposal.link),
        (LinkTo::Shared(None), LinkTo::Shared(Some(id(1))))
    );
    let third = turn(node.begin(3));
    assert_eq!((third.tip, third.is_published, third.pages), (Some(id(2)), false, 9));
    assert_eq!(
        [2, 3, 4].map(|page| third.undecided.get(PageNo(page)).map(|image| image[0])),
        [Some(1), Some(2), None]
    );

    node.commit(1);
    node.commit(2);
    assert_eq!(outcome(&mut first), None, "its app could not read it yet");
    node.publish(2);
    assert_eq!((outcome(&mut first), outcome(&mut second)), (Some(Outcome::Committed(2)), None));
    let again = turn(node.begin(3));
    assert_eq!([2, 3].map(|page| again.undecided.get(PageNo(page)).is_some()), [false, true]);
}

#[test]
fn a_refusal_ends_all_later_transactions_and_the_turn() {
    let mut node = Fixture::new(true);
    let mut chain = [node.write(1, 2), node.write(2, 2), node.write(3, 2)];
    let stale = turn(node.begin(4)).token;
    let mut next = node.begin(5);
    node.commit(1);
    node.step(|path| path.on_skipped(3, id(2), false, Decision::Rejected(Rejection::Conflict)));
    let refused = Some(Outcome::Refused(Rejection::Conflict.to_string()));
    assert_eq!(chain.each_mut().map(outcome), [None, refused.clone(), refused]);
    assert!(matches!(node.try_submit(4, stale, 2, false), Err(ProposalError::TurnRevoked(_))));

    node.elapse(Duration::ZERO);
    assert!(next.try_recv().is_err(), "the refused pages have replaced those of the first transaction");
    node.publish(2);
    let next = turn(next);
    assert!(next.is_published && next.undecided.is_empty());
}

#[test]
fn a_new_term_refuses_only_what_the_log_proves_absent() {
    for (fate, is_refused) in [(Some(Fate::Absent(Some(1))), true), (None, false)] {
        let mut node = Fixture::new(true);
        let mut chain = [node.write(1, 2), node.write(2, 2)];
        node.cluster.fate = fate;
        assert!(node.step(|path| path.stop_retrying(id(1), 1)));
        node.elect();
        let refused = chain.each_mut().map(|link| matches!(outcome(link).unwrap(), Outcome::Refused(_)));
        assert_eq!(refused, [is_refused; 2]);
    }
}

#[test]
fn the_next_turn_waits_for_a_draining_transaction_a_full_chain_and_by_choice() {
    for (depth, drains, overlaps) in [(1, true, true), (MAX_DEPTH as u64, false, true), (1, false, false)] {
        let mut node = Fixture::new(true);
        for session in 1..=depth {
            let token = turn(node.begin(session)).token;
            node.try_submit(session, token, 2, drains).unwrap();
        }
        let mut next = node.begin_with(99, |request| request.overlaps = overlaps);
        node.commit(1);
        assert!(next.try_recv().is_err());
        node.publish(2);
        assert_eq!(turn(next).is_published, depth == 1);
    }
}

#[test]
fn a_follower_passes_turns_without_the_leader_until_other_writers_wait() {
    let mut node = Fixture::new(false);
    let first = node.begin(1);
    node.grant(PIPELINE, 7);
    node.try_submit(1, turn(first).token, 2, false).unwrap();
    node.elapse(2 * MAX_CONTENDED_TIME);
    node.write(2, 2);
    assert_eq!(node.messages(), (vec![PIPELINE], vec![]));

    node.step(|path| path.record_contention(7, true));
    let mut third = node.begin(3);
    node.commit(1);
    node.commit(2);
    node.publish(3);
    assert!(third.try_recv().is_err());
    assert_eq!(node.messages(), (vec![PIPELINE + 1], vec![7]));
}

#[test]
fn a_distant_follower_keeps_its_lease_between_back_to_back_commits() {
    let mut node = Fixture::new(false);
    let first = node.begin(1);
    node.grant(PIPELINE, 7);
    node.try_submit(1, turn(first).token, 2, false).unwrap();
    node.elapse(2 * MAX_CONTENDED_TIME);
    node.commit(1);
    node.publish(2);
    node.write(2, 2);
    assert_eq!(node.messages(), (vec![PIPELINE], vec![]));
}

/// Only outcomes report contention, so a stream of transactions without commits would starve other nodes.
#[test]
fn a_follower_returns_a_lease_that_is_idle_or_commits_nothing() {
    for is_busy in [false, true] {
        let mut node = Fixture::new(false);
        let mut next = node.begin(1);
        node.grant(PIPELINE, 7);
        let began = node.now;
        while node.returned.is_empty() {
            assert!(next.try_recv().is_ok() || !is_busy);
            node.step(|path| path.leave_pipeline(1));
            node.elapse(IDLE_TTL / 2);
            if is_busy {
                next = node.begin(1);
            }
            assert!(node.now - began < if is_busy { 2 * MAX_CONTENDED_TIME } else { 2 * IDLE_TTL });
        }
    }
}

#[test]
fn a_lease_serves_only_the_claim_that_it_was_granted_under() {
    let mut node = Fixture::new(false);
    let first = node.begin(1);
    let mut claimed = node.begin_with(2, |request| request.claim = Some(8));
    node.grant(PIPELINE, 7);
    turn(first);
    node.disconnect(1);
    assert!(claimed.try_recv().is_err());
    assert_eq!(node.step(|path| path.pipeline_claim(PIPELINE + 1)), Some(Some(8)));
}

#[test]
fn a_reserved_turn_expires_unless_it_writes_or_waits_for_the_chain() {
    let mut node = Fixture::new(true);
    node.write(1, 2);
    let reserved = turn(node.begin_with(2, |request| request.reserves = true)).token;
    assert!(node.try_submit(2, reserved, 2, false).is_err());
    let mut next = node.begin_with(3, |request| request.reserves = true);
    let _outcome = node.step(|path| path.watch_link(2, id(1))).unwrap();
    node.now += RESERVATION_TTL / 2;
    node.commit(1);
    node.publish(2);
    node.elapse(RESERVATION_TTL / 2);
    assert!(next.try_recv().is_err());
    node.elapse(RESERVATION_TTL);

    let reserved = turn(next).token;
    assert_eq!(turn(node.begin(3)).token, reserved);
    node.elapse(2 * RESERVATION_TTL);
    node.try_submit(3, reserved, 2, false).unwrap();
}

#[test]
fn a_stopped_app_loses_its_turn_to_a_writer_of_the_same_node() {
    let mut node = Fixture::new(true);
    let stopped = turn(node.begin(1)).token;
    let next = node.begin_with(2, |request| request.timeout = Duration::from_secs(60));
    node.enforce_after(Duration::from_secs(1));
    assert_eq!(node.probed, [Who { node: 1, session: PIPELINE }]);
    node.elapse(LeaseTimeouts::default().silence);
    turn(next);
    assert!(node.try_submit(1, stopped, 2, false).is_err());
}

#[test]
fn a_chain_whose_entries_never_arrive_is_settled_and_not_proposed_again() {
    let (mut node, mut chain) = Fixture::with_chain(2);
    let overdue = Unsettled::Transaction { id: ProposalId::commit(id(1)), lease: Some(lease(7)) };
    assert_eq!(node.enforce_after(COMMIT_TIMEOUT), [overdue]);
    assert!(node.begin(3).try_recv().is_err(), "no turn begins on it");
    node.cluster.elections = (1, 1);
    node.elapse(Duration::ZERO);
    assert_eq!(node.step(|path| path.shared_lease_state(1)), LeaseState::Lost);
    for link in &mut chain {
        assert!(link.proposal.retry.try_recv().is_err());
        assert!(matches!(outcome(link), Some(Outcome::Unknown(_))));
    }
}

#[test]
fn a_link_that_commits_without_its_predecessor_fences_the_replica() {
    let (mut node, _chain) = Fixture::with_chain(2);
    node.commit(2);
    assert!(node.fenced.is_some_and(|why| why.contains("invariant")));
}

#[test]
fn the_leader_orders_proposals_and_chains_them() {
    let mut node = Fixture::new(true);
    let _lease = node.acquire_on_node_2();
    let (mut second, mut first) = (node.sequence(2, Some(1)), node.sequence(1, None));
    assert_eq!(first.try_recv().unwrap().unwrap(), Base { index: 1, is_chained: false });
    assert!(second.try_recv().is_err());
    node.step(|path| path.on_appended(id(1), 2));
    assert_eq!(second.try_recv().unwrap().unwrap(), Base { index: 2, is_chained: true });
}

#[test]
fn a_failed_proposal_ends_its_shared_lease_and_the_proposals_that_wait() {
    let mut node = Fixture::new(true);
    let _lease = node.acquire_on_node_2();
    let (_first, mut second) = (node.sequence(1, None), node.sequence(2, Some(1)));
    node.step(|path| path.end_proposal_of(id(1)));
    assert!(matches!(second.try_recv(), Ok(Err(ProposalError::LeaseExpired(_)))));
    assert!(!node.step(|path| path.is_lease_held()));
}

/// A busy follower nearly always holds a shared lease. After its restart, all writers waited for the silence timeout.
#[test]
fn a_lease_ends_when_its_node_denies_it_twice() {
    let mut node = Fixture::new(true);
    let _lease = node.acquire_on_node_2();
    let mut waiting = node.acquire(5, TIMEOUT);
    node.step(|path| path.record_denial(1));
    assert!(waiting.try_recv().is_err());
    node.step(|path| path.record_denial(1));
    assert_eq!(granted(waiting), 2);
}

#[test]
fn a_turn_without_changes_passes_on_and_keeps_the_lease_until_it_is_confirmed() {
    let mut node = Fixture::new(true);
    let base = turn(node.begin(1)).base;
    node.step(|path| path.pass_turn(1));
    let _next = node.write(2, 2);
    let mut remote = node.acquire_on_node_2();
    // That transaction began after the turn.
    let covered = |node: &mut Fixture| node.step(|path| path.covered_commits(1, base));
    assert_eq!(covered(&mut node), CoveredCommits { until: 1, chained: vec![id(2)] });
    node.commit(2);
    node.publish(2);
    node.elapse(2 * MAX_CONTENDED_TIME);
    assert!(remote.try_recv().is_err(), "the lease has ended early");
    assert_eq!(covered(&mut node), CoveredCommits { until: 2, chained: vec![] });
    node.step(|path| path.leave_pipeline(1));
    node.step(|path| path.poll());
    assert!(remote.try_recv().unwrap().is_ok());
}

#[test]
fn a_turn_does_not_cover_the_commit_of_another_lease() {
    let mut node = Fixture::new(false);
    let first = node.begin(1);
    node.grant(PIPELINE, 1);
    let base = turn(first).base;
    node.step(|path| path.pass_turn(1));
    node.commit(7);
    assert_eq!(node.step(|path| path.covered_commits(1, base)), CoveredCommits { until: 1, chained: vec![] });
}

/// A node that can't publish must not block the writers of all other nodes.
#[test]
fn a_decided_chain_keeps_no_lease_while_it_waits_to_be_published() {
    let mut node = Fixture::new(false);
    let first = node.begin(1);
    node.grant(PIPELINE, 7);
    node.try_submit(1, turn(first).token, 2, true).unwrap();
    let _next = node.begin(2);
    node.commit(1);
    node.elapse(2 * MAX_CONTENDED_TIME);
    assert_eq!(node.messages(), (vec![PIPELINE], vec![7]));
    node.publish(2);
    assert_eq!(node.messages(), (vec![PIPELINE + 1], vec![]));
}

#[test]
fn no_turn_is_granted_and_no_lease_requested_while_an_app_blocks_the_applier() {
    let mut node = Fixture::new(true);
    node.write(1, 2);
    node.blocked_since = Some(node.now);
    node.elapse(2 * MAX_CONTENDED_TIME);
    let mut next = node.begin(2);
    node.commit(1);
    node.publish(2);
    assert!(next.try_recv().is_err() && !node.step(|path| path.is_lease_held()));
    node.blocked_since = None;
    node.elapse(Duration::ZERO);
    turn(next);
}

/// The time that earlier turns have taken doesn't count against a transaction.
#[test]
fn the_lease_timeout_applies_to_each_turn() {
    const LIMIT: Duration = Duration::from_secs(1);
    let mut node = Fixture::new(true);
    node.cluster.lease_timeout = Some(LIMIT);
    turn(node.begin(1));
    node.step(|path| path.pass_turn(1));
    node.elapse(2 * LIMIT);
    let token = turn(node.begin(2)).token;
    let _remote = node.acquire_on_node_2();
    node.elapse(LIMIT / 2);
    node.step(|path| path.check_turn(2, token, PageSize::DEFAULT)).unwrap();
    node.elapse(LIMIT / 2);
    assert!(node.try_submit(2, token, 2, false).is_err());
}

/// Replaces a transaction's proposal by the next one. Returns its term, its base and its predecessor.
fn retried(submitted: &mut Submitted) -> Option<(u64, u64, LinkTo)> {
    submitted.proposal = submitted.proposal.retry.try_recv().ok()?;
    let LinkProposal { head, link, is_resumed, .. } = submitted.proposal;
    assert!(is_resumed);
    Some((head.lease_term, head.base, link))
}

#[test]
fn undecided_transactions_and_the_open_turn_continue_under_each_new_leader() {
    let (mut node, mut chain) = Fixture::with_chain(3);
    let open = turn(node.begin(4)).token;
    node.commit(1);
    for term in [2, 3] {
        node.elect();
        assert_eq!(node.step(|path| path.pipeline_claim(PIPELINE)), Some(None));
        assert!(chain.iter_mut().all(|link| outcome(link).is_none() && retried(link).is_none()));
        node.regrant_shared(2);
        assert_eq!(
            chain.iter_mut().map(retried).collect::<Vec<_>>(),
            [None, Some((term, 2, LinkTo::Shared(None))), Some((term, 2, LinkTo::Shared(Some(id(2)))))]
        );
    }
    let LinkProposal { head, link, is_resumed, .. } = node.try_submit(4, open, 2, false).unwrap().proposal;
    assert_eq!((head.lease_term, link, is_resumed), (3, LinkTo::Shared(Some(id(3))), true));
    assert!(!node.write(5, 2).proposal.is_resumed);
}

#[test]
fn the_failure_of_an_earlier_attempt_does_not_end_a_later_one() {
    let (mut node, mut chain) = Fixture::with_chain(1);
    node.elect();
    node.regrant_shared(1);
    assert!(retried(&mut chain[0]).is_some());
    assert!(!node.step(|path| path.stop_retrying(id(1), 1)));
    node.step(|path| path.on_skipped(3, id(1), false, Decision::Rejected(Rejection::LateTerm)));
    node.commit(1);
    node.publish(2);
    assert_eq!(outcome(&mut chain[0]), Some(Outcome::Committed(2)));
}

#[test]
fn a_chain_is_refused_if_another_writer_came_first_or_a_session_has_stopped_waiting() {
    for (head, has_stopped_waiting) in [(2, false), (1, true)] {
        let (mut node, mut chain) = Fixture::with_chain(2);
        node.cluster.fate = Some(Fate::Absent(Some(1)));
        if has_stopped_waiting {
            chain[0].proposal.retry.close();
        }
        node.elect();
        node.regrant_shared(head);
        assert!(
            chain
                .iter_mut()
                .all(|it| retried(it).is_none() && matches!(outcome(it), Some(Outcome::Refused(_))))
        );
        assert_eq!(node.returned.iter().filter(|token| **token == 70).count(), 1);
    }
}

#[test]
fn a_writer_without_a_timeout_waits_for_the_reacquired_lease_but_not_forever() {
    for is_regranted in [true, false] {
        let (mut node, _chain) = Fixture::with_chain(1);
        node.elect();
        let mut next = node.begin_with(2, |request| request.timeout = Duration::ZERO);
        node.elapse(FAILOVER_GRACE_PERIOD / 2);
        assert!(next.try_recv().is_err());
        if is_regranted {
            node.regrant_shared(1);
        }
        node.elapse(FAILOVER_GRACE_PERIOD / 2);
        assert_eq!(next.try_recv().unwrap().is_ok(), is_regranted);
    }
}

/// The lease that the pipeline requests for its waiting sessions must not end its own chain.
#[test]
fn a_waiting_session_does_not_overtake_the_chain_under_a_new_leader() {
    let (mut node, mut chain) = Fixture::with_chain(1);
    let (_open, _waiting) = (node.begin(2), node.begin(3));
    node.elapse(MAX_CONTENDED_TIME);
    assert_eq!(node.messages(), (vec![PIPELINE, PIPELINE + 1], vec![]));
    node.regrant(PIPELINE + 1, Lease { token: 69, term: 2, head: 1 });
    assert_eq!(node.messages(), (vec![PIPELINE + 1], vec![69]));
    node.elect();
    node.regrant_shared(1);
    assert!(retried(&mut chain[0]).is_some());
}
