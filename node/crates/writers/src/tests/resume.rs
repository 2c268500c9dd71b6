//! Leases across a leader change.

use super::*;
use crate::admission::FAILOVER_GRACE_PERIOD;

const NEW_LEADER: u64 = 8;
const NEW_LEASE: Lease = Lease { token: 70, term: 2, head: 1 };

impl Fixture {
    /// A follower whose session 5 has the token 1, and that learns of a new leader.
    fn with_previous_holder() -> Fixture {
        let mut node = Fixture::new(false);
        let grant = node.acquire(5, TIMEOUT);
        node.grant(5, 1);
        assert_eq!((granted(grant), node.messages()), (1, (vec![5], vec![])));
        node.cluster.elections = (1, 0);
        node.step(|path| path.poll());
        assert_eq!(node.step(|path| path.previous_holder()), Some((5, lease(1))));
        assert_eq!(node.messages(), (vec![5], vec![]));
        node
    }

    pub(super) fn apply_first_entry(&mut self) {
        self.cluster.elections.1 = self.cluster.elections.0;
        let term = self.cluster.applied_term();
        self.step(|path| path.on_term(term));
        self.step(|path| path.poll());
    }

    pub(super) fn regrant(&mut self, session: SessionId, lease: Lease) {
        self.step(|path| path.receive_lease(session, path.last_ticket(), lease, NEW_LEADER));
    }

    fn state(&mut self) -> LeaseState {
        self.step(|path| path.lease_state(5))
    }
}

#[test]
fn a_transaction_continues_with_its_token_under_a_new_lease_on_its_base() {
    let mut node = Fixture::with_previous_holder();
    let route = |node: &mut Fixture| node.step(|path| path.route(5, 1, PageSize::DEFAULT));
    node.regrant(5, NEW_LEASE);
    assert_eq!(node.state(), LeaseState::Reacquiring, "an earlier proposal may still turn up in the log");
    node.apply_first_entry();
    let new = Route { lessor: NEW_LEADER, lease: NEW_LEASE };
    assert_eq!(node.state(), LeaseState::Reacquired(new));
    assert_eq!(node.is_admitted(5, NEW_LEASE.token), Some(true));
    assert!(matches!(route(&mut node), Err(ProposalError::LeaderChanged)), "its claim isn't checked yet");

    assert!(node.step(|path| path.resume(5, new)));
    assert_eq!(route(&mut node).unwrap(), new);
    node.release(5, 1);
    assert_eq!(node.messages(), (vec![], vec![NEW_LEASE.token]));
}

#[test]
fn a_lease_on_another_head_resumes_nothing() {
    let mut node = Fixture::with_previous_holder();
    node.apply_first_entry();
    node.regrant(5, Lease { head: 4, ..NEW_LEASE });
    assert_eq!((node.state(), node.messages()), (LeaseState::Lost, (vec![], vec![NEW_LEASE.token])));
}

#[test]
fn a_reacquired_lease_ends_with_the_next_election() {
    let mut node = Fixture::with_previous_holder();
    node.apply_first_entry();
    node.regrant(5, NEW_LEASE);
    node.cluster.elections = (2, 1);
    node.step(|path| path.poll());
    assert!(!node.step(|path| path.resume(5, Route { lessor: NEW_LEADER, lease: NEW_LEASE })));
    assert_eq!((node.state(), node.messages()), (LeaseState::Reacquiring, (vec![5], vec![])));
}

#[test]
fn a_listed_holder_that_has_ended_still_frees_its_reservation() {
    let mut node = Fixture::with_previous_holder();
    node.disconnect(5);
    assert!(node.step(|path| path.is_reacquiring(5)));
    node.regrant(5, NEW_LEASE);
    assert_eq!(node.messages(), (vec![], vec![1, NEW_LEASE.token]));
    assert!(node.path.is_idle());
}

#[test]
fn a_leader_that_briefly_lacks_a_quorum_keeps_the_holder_of_its_lease() {
    let mut node = Fixture::new(true);
    let (who, deadline) = (Who { node: 2, session: 7 }, node.now + TIMEOUT);
    let lease = node.step(|path| path.acquire_remote(who, (1, 0), 0, deadline)).try_recv().unwrap().unwrap();
    let _waiting = node.acquire(5, TIMEOUT);
    node.cluster.is_leader = false;
    node.elapse(Duration::ZERO);
    assert_eq!((node.messages().0, node.path.lessor.leases.holder()), (vec![5], Some((who, lease))));
}

#[test]
fn no_writer_is_admitted_under_a_lease_of_the_previous_leader() {
    let mut node = Fixture::new(false);
    let mut grant = node.acquire(5, TIMEOUT);
    node.cluster.elections = (1, 0);
    node.grant(5, 1);
    assert_eq!((grant.try_recv(), node.messages().0), (Err(TryRecvError::Empty), vec![5, 5]));
}

#[test]
fn a_new_leader_serves_the_previous_holder_first_but_does_not_wait_for_ever() {
    let holder = Who { node: 2, session: 7 };
    for returns in [true, false] {
        let mut node = Fixture::new(true);
        node.cluster.is_collecting = true;
        let mut other = node.acquire(5, TIMEOUT);
        // The holder's time begins only once the leader can grant leases.
        node.elapse(Duration::from_secs(2));
        let until = node.now + Duration::from_secs(1);
        (node.cluster.is_collecting, node.cluster.previous_holder) = (false, Some(holder));
        node.elapse(Duration::ZERO);
        node.elapse(Duration::from_millis(900));
        assert_eq!(other.try_recv(), Err(TryRecvError::Empty));
        if returns {
            let mut lease = node.step(|path| path.acquire_remote(holder, (1, 0), 0, until));
            let token = lease.try_recv().unwrap().unwrap().token;
            node.step(|path| path.release_remote(holder.node, token, false));
        } else {
            node.elapse(Duration::from_millis(100));
        }
        granted(other);
    }
}

#[test]
fn a_request_that_was_overtaken_does_not_end_the_sessions_lease() {
    let mut node = Fixture::new(true);
    let (who, deadline) = (Who { node: 2, session: 7 }, node.now + TIMEOUT);
    let lease = node.step(|path| path.acquire_remote(who, (6, 0), 0, deadline)).try_recv().unwrap().unwrap();
    assert!(node.step(|path| path.acquire_remote(who, (5, 0), 0, deadline)).try_recv().unwrap().is_err());
    assert_eq!(node.path.lessor.leases.holder(), Some((who, lease)));
}

#[test]
fn a_writer_that_was_waiting_outlasts_an_election_up_to_its_apps_limit() {
    let timeout = Duration::from_millis(100);
    let mut node = Fixture::new(false);
    let mut grant = node.acquire(5, timeout);
    node.cluster.is_transferring = true;
    node.elapse(timeout);
    node.step(|path| path.record_request(5, path.last_ticket()));
    node.elapse(FAILOVER_GRACE_PERIOD - Duration::from_millis(1));
    assert_eq!(grant.try_recv(), Err(TryRecvError::Empty));
    node.elapse(Duration::from_millis(1));
    refused(grant);
}
