//! The write path alone, without files, tasks or a clock.

mod deadlines;
mod pipelined;
mod resume;

use super::admission::ADMISSION_GRACE_PERIOD;
use super::prefetch::RESERVATION_TTL;
use super::*;
use quire_node_core::head::Head;
use quire_vfs::format::checksum::DbChecksum;
use quire_vfs::format::{FrameNo, PageSize};
use quire_vfs::gate::proto::{RefusalCode, WalTarget};
use std::mem::take;
use tokio::sync::oneshot::error::TryRecvError;

const TIMEOUT: Duration = Duration::from_secs(5);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
const ID: TxnId = TxnId([1; 16]);
/// The node that leads, unless the one under test does.
const LEADER: u64 = 9;

type GrantReceiver = oneshot::Receiver<Result<Grant, Refusal>>;

#[derive(Default)]
struct Cluster {
    is_leader: bool,
    fate: Option<Fate>,
    is_transferring: bool,
    lease_timeout: Option<Duration>,
    sessions: std::cell::Cell<u64>,
    /// The number of leader changes that are known, and of those whose first entry is applied.
    elections: (u64, u64),
    is_collecting: bool,
    previous_holder: Option<Who>,
}

impl ClusterView for Cluster {
    fn leader_term(&self) -> Result<u64, Refusal> {
        self.is_leader
            .then_some(self.applied_term())
            .ok_or_else(|| Refusal::new(RefusalCode::NotLeader, "a follower"))
    }

    fn current_term(&self) -> Option<u64> {
        Some(self.newest_term())
    }

    fn applied_term(&self) -> u64 {
        1 + self.elections.1
    }

    fn newest_term(&self) -> u64 {
        1 + self.elections.0
    }

    fn previous_holder(&self, _: u64, _: DbId) -> Poll<Option<Who>> {
        if self.is_collecting { Poll::Pending } else { Poll::Ready(self.previous_holder) }
    }

    fn is_reachable(&self, _: u64, _: Instant) -> bool {
        true
    }

    fn lease_timeouts(&self) -> LeaseTimeouts {
        LeaseTimeouts { progress: self.lease_timeout, ..LeaseTimeouts::default() }
    }

    fn commit_timeout(&self) -> Duration {
        COMMIT_TIMEOUT
    }

    fn expects_leader_change(&self) -> bool {
        self.is_transferring
    }

    fn has_paused_grants(&self) -> bool {
        self.is_transferring && self.is_leader
    }

    fn new_session(&self) -> SessionId {
        self.sessions.update(|count| count + 1);
        1000 + self.sessions.get()
    }

    fn commit_index(&self, _: DbId, _: TxnId) -> Option<u64> {
        if let Some(Fate::Committed(index)) = self.fate { Some(index) } else { None }
    }

    fn proven_fate(&self, _: DbId, _: TxnId, _: u64) -> Option<Fate> {
        self.fate
    }

    fn unix_time(&self, _: Instant) -> u64 {
        0
    }
}

/// Node 1, whose replica is at entry 1. It delivers replies, and records all other actions.
struct Fixture {
    path: WritePath,
    cluster: Cluster,
    now: Instant,
    /// The replica's last entry, which is the head, and the last one that is published.
    position: (u64, u64),
    /// How far the head is behind the replica instead.
    head_lag: u64,
    pages: u32,
    is_idle: bool,
    blocked_since: Option<Instant>,
    divergence: Option<String>,
    fenced: Option<String>,
    requested: Vec<SessionId>,
    returned: Vec<u64>,
    settling: Vec<Unsettled>,
    probed: Vec<Who>,
}

impl Fixture {
    fn new(is_leader: bool) -> Fixture {
        let database = DbDescriptor { id: DbId(1), name: "app".into(), page_size: PageSize::DEFAULT };
        Fixture {
            path: WritePath::new(database, 1, 0, LeaseTimeouts::default()),
            cluster: Cluster { is_leader, ..Cluster::default() },
            now: Instant::now(),
            position: (1, 1),
            head_lag: 0,
            pages: 1,
            is_idle: true,
            blocked_since: None,
            divergence: None,
            fenced: None,
            requested: Vec::new(),
            returned: Vec::new(),
            settling: Vec::new(),
            probed: Vec::new(),
        }
    }

    fn step<T>(&mut self, events: impl FnOnce(&mut Transition<'_>) -> T) -> T {
        let (last, published) = self.position;
        let head = last - self.head_lag;
        let replica = ReplicaPosition {
            last,
            published,
            pages: self.pages,
            head: Some(HeadAt { head: Head::created(head, DbChecksum(1)), index: head }),
            is_idle: self.is_idle,
            blocked_since: self.blocked_since,
            divergence: self.divergence.clone(),
            ..ReplicaPosition::default()
        };
        let (result, actions) = self.path.step(replica, &self.cluster, self.now, events);
        for action in actions {
            match action {
                WriteAction::SendGrant(reply, grant) => _ = reply.send(grant),
                WriteAction::SendLease(reply, lease) => _ = reply.send(lease),
                WriteAction::SendOutcome(reply, outcome) => _ = reply.send(outcome),
                WriteAction::SendTurn(reply, turn) => _ = reply.send(turn),
                WriteAction::SendDecided(reply, outcome) => _ = reply.send(outcome.into()),
                WriteAction::SendBase(reply, base) => _ = reply.send(base),
                WriteAction::RequestLease { session, .. } => self.requested.push(session),
                WriteAction::ReturnLease { token, .. } => self.returned.push(token),
                WriteAction::Settle(what) => self.settling.push(what),
                WriteAction::Probe { who, .. } => self.probed.push(who),
                WriteAction::Fence(why) => self.fenced = Some(why),
                WriteAction::ReleaseProposal(release) => _ = release.send(()),
                WriteAction::RetryProposal(retry, proposal) => _ = retry.send(proposal),
                WriteAction::PollAt(_) => {}
            }
        }
        result
    }

    fn elapse(&mut self, time: Duration) {
        self.now += time;
        self.step(|path| path.poll());
    }

    fn acquire(&mut self, session: SessionId, timeout: Duration) -> GrantReceiver {
        self.step(|path| path.acquire(session, timeout, 0, false))
    }

    /// The leader grants the last request.
    fn grant(&mut self, session: SessionId, token: u64) {
        self.step(|path| path.receive_lease(session, path.last_ticket(), lease(token), LEADER));
    }

    fn reserve(&mut self, session: SessionId, token: u64) {
        let grant = self.step(|path| path.acquire(session, TIMEOUT, 0, true));
        assert_eq!(take(&mut self.requested), [session]);
        self.grant(session, token);
        assert_eq!(granted(grant), token);
    }

    fn release(&mut self, session: SessionId, token: u64) {
        self.step(|path| path.release(session, token, false));
        self.step(|path| path.poll());
    }

    fn disconnect(&mut self, session: SessionId) {
        self.step(|path| path.disconnect(session));
        self.step(|path| path.poll());
    }

    /// Session 5 gets the lease, and proposes this piece.
    fn propose(&mut self, piece: PendingPiece) -> oneshot::Receiver<Outcome> {
        let grant = self.acquire(5, TIMEOUT);
        self.grant(5, 1);
        let route = self.step(|path| path.route(5, granted(grant), PageSize::DEFAULT)).unwrap();
        self.step(|path| path.prepare(5, route, (ID, piece), (DbChecksum(0), Vec::new()))).unwrap().outcome
    }

    fn is_admitted(&mut self, session: SessionId, token: u64) -> Option<bool> {
        self.step(|path| path.is_admitted(session, token))
    }

    /// The sessions that have requested a lease from the leader, and the tokens returned to it, since the last call.
    fn messages(&mut self) -> (Vec<SessionId>, Vec<u64>) {
        (take(&mut self.requested), take(&mut self.returned))
    }
}

fn lease(token: u64) -> Lease {
    Lease { token, term: 1, head: 1 }
}

fn granted(mut grant: GrantReceiver) -> u64 {
    grant.try_recv().unwrap().unwrap().token
}

fn refused(mut grant: GrantReceiver) -> RefusalCode {
    grant.try_recv().unwrap().unwrap_err().code
}

#[test]
fn a_drop_and_a_transaction_are_never_in_flight_together() {
    let mut node = Fixture::new(true);
    let token = granted(node.acquire(5, TIMEOUT));
    let header = ProposalHeader { id: ID, base: 1, term: 1, origin: 1 };
    let drop = node.step(|path| path.accept_drop()).unwrap().unwrap();
    let commit = |node: &mut Fixture| node.step(|path| path.accept_proposal(1, token, header));
    assert!(matches!(commit(&mut node), Err(ProposalError::InProgress)));

    // The drop was not appended.
    node.step(|path| path.end_proposal(drop.number));
    commit(&mut node).unwrap();
    assert!(matches!(node.step(|path| path.accept_drop()), Err(ProposalError::Unsettled)));
    node.step(|path| path.end_proposal_of(ID));
    (node.position, node.pages, node.head_lag) = ((2, 2), 2, 1);
    assert!(matches!(node.step(|path| path.accept_drop()), Err(ProposalError::Unsettled)));
    node.head_lag = 0;
    assert_eq!(node.step(|path| path.accept_drop()).unwrap(), None);
}

/// The node can be paused past a writer's deadline, so it checks the lease before it refuses the writer.
#[test]
fn a_writer_past_its_deadline_gets_a_free_lease() {
    let mut node = Fixture::new(true);
    assert!(node.acquire(5, Duration::ZERO).try_recv().unwrap().is_ok());
    assert_eq!(refused(node.acquire(6, Duration::ZERO)), RefusalCode::Busy);
}

/// An app without a busy timeout writes alone, and the node is still at work on its last transaction, for longer than
/// the app would wait for another writer. It keeps waiting, as no other writer holds a lock.
#[test]
fn a_lone_writer_waits_for_its_own_node() {
    let mut node = Fixture::new(false);
    let wait_for_worker = |node: &mut Fixture, token| {
        let timeout = Duration::from_millis(100);
        node.is_idle = false;
        let mut grant = node.acquire(5, timeout);
        node.grant(5, token);
        node.elapse(timeout);
        assert_eq!(grant.try_recv().unwrap_err(), TryRecvError::Empty);
        grant
    };
    let grant = wait_for_worker(&mut node, 1);
    node.is_idle = true;
    node.elapse(Duration::ZERO);
    assert_eq!(granted(grant), 1);
    node.release(5, 1);
    // The wait is bounded.
    let grant = wait_for_worker(&mut node, 2);
    node.elapse(ADMISSION_GRACE_PERIOD);
    assert_eq!(refused(grant), RefusalCode::Busy);
    // The grace period doesn't apply to a wait for another writer.
    assert_eq!(refused(node.acquire(6, Duration::ZERO)), RefusalCode::Busy);
}

#[test]
fn a_replica_that_differs_from_the_head_is_fenced_instead_of_written() {
    let mut node = Fixture::new(false);
    node.divergence = Some("it differs".into());
    let grant = node.acquire(5, TIMEOUT);
    node.grant(5, 1);
    assert_eq!((refused(grant), node.fenced.take()), (RefusalCode::Fenced, Some("it differs".into())));
    assert_eq!(node.messages(), (vec![5], vec![1]));
}

#[test]
fn an_abandoned_grant_goes_to_the_next_writer() {
    let mut node = Fixture::new(true);
    let token = granted(node.acquire(5, TIMEOUT));
    let deadline = node.now + TIMEOUT;
    let remote = quire_node_core::lease::Who { node: 2, session: 1 };
    drop(node.step(|path| path.acquire_remote(remote, (1, 0), 0, deadline)));
    drop(node.acquire(6, TIMEOUT));
    let last = node.acquire(7, TIMEOUT);
    node.release(5, token);
    assert_eq!(granted(last), token + 3);
}

#[test]
fn a_reservation_keeps_others_out_and_becomes_the_lease() {
    let mut node = Fixture::new(false);

    // Another app waits; the one that has read gets the lease, without a request.
    node.reserve(5, 1);
    assert_eq!(node.is_admitted(5, 1), None, "it may not write yet");
    let mut other = node.acquire(6, TIMEOUT);
    assert_eq!(node.messages(), (vec![6], vec![]));
    assert_eq!(granted(node.acquire(5, TIMEOUT)), 1);
    assert_eq!((node.is_admitted(5, 1), node.messages()), (Some(true), (vec![], vec![])));
    assert!(other.try_recv().is_err());
    node.release(5, 1);
    assert_eq!(take(&mut node.returned), [1]);
    drop(other);
    node.disconnect(6);

    // The reserved lease is returned when the app has only read, ends, or takes too long.
    node.reserve(5, 2);
    node.release(5, 2);
    assert_eq!(take(&mut node.returned), [2]);
    node.reserve(5, 3);
    node.disconnect(5);
    assert_eq!(take(&mut node.returned), [3]);
    node.reserve(5, 4);
    node.elapse(RESERVATION_TTL);
    assert_eq!(take(&mut node.returned), [4]);

    // The leader has ended the reservation and granted another app the lease, which stays valid.
    node.reserve(5, 5);
    let other = node.acquire(6, TIMEOUT);
    node.grant(6, 6);
    assert_eq!(granted(other), 6);
    node.messages();
    let _late = node.acquire(5, TIMEOUT);
    assert_eq!((take(&mut node.requested), node.is_admitted(6, 6)), (vec![5], Some(true)));
}

#[test]
fn a_prefetched_lease_is_used_or_returned() {
    const TTL: Duration = Duration::from_millis(2);
    let mut node = Fixture::new(false);
    let begin = |node: &mut Fixture| node.step(|path| path.begin_prefetch(5, TTL));
    let finish = |node: &mut Fixture, ticket, token: Option<u64>| {
        node.step(|path| path.finish_prefetch(ticket, token.map(lease), LEADER));
    };

    // The lease arrives before the app requests it in the first round, and after in the second.
    for (token, is_first) in [(1, true), (2, false)] {
        let ticket = begin(&mut node);
        if is_first {
            finish(&mut node, ticket, Some(token));
        }
        let grant = node.acquire(5, TIMEOUT);
        if !is_first {
            finish(&mut node, ticket, Some(token));
        }
        assert_eq!(granted(grant), token);
        node.release(5, token);
        assert_eq!(node.messages(), (vec![], vec![token]), "the app has committed nothing");
    }

    // The leader has another writer: the app joins the queue.
    let ticket = begin(&mut node);
    let grant = node.acquire(5, TIMEOUT);
    assert!(node.requested.is_empty());
    finish(&mut node, ticket, None);
    assert_eq!(take(&mut node.requested), [5]);
    drop(grant);
    node.disconnect(5);

    // The node returns the lease after its time to live, when another app here requests it, and when its own app ends.
    let ticket = begin(&mut node);
    finish(&mut node, ticket, Some(3));
    node.elapse(TTL);
    assert_eq!(take(&mut node.returned), [3]);
    let ticket = begin(&mut node);
    finish(&mut node, ticket, Some(4));
    let other = node.acquire(6, TIMEOUT);
    assert_eq!(node.messages(), (vec![6], vec![4]));
    drop(other);
    node.disconnect(6);
    let ticket = begin(&mut node);
    node.disconnect(5);
    finish(&mut node, ticket, Some(5));
    assert_eq!(take(&mut node.returned), [5]);
}

#[test]
fn a_part_whose_outcome_is_lost_gets_a_response_and_blocks_no_writer() {
    let mut node = Fixture::new(false);
    let mut outcome = node.propose(PendingPiece::Part(3));
    assert!(node.step(|path| path.is_pending(ID)) && !node.path.is_awaited(ID), "it is not a COMMIT");
    node.step(|path| path.report_unknown("gone"));
    assert_eq!(outcome.try_recv().unwrap(), Outcome::Unknown("gone".into()));
    assert!(!node.step(|path| path.is_pending(ID)));
    node.step(|path| path.report_unknown("gone"));
}

/// The app holds the gate lock while it waits for the node, and the installation needs that lock.
#[test]
fn an_installation_ends_the_waits_of_a_writer() {
    let mut node = Fixture::new(false);
    let mut outcome = node.propose(PendingPiece::Part(3));
    assert_eq!(node.step(|path| path.lease_state(5)), LeaseState::Current);
    node.step(|path| path.abandon_writers("replaced"));
    assert_eq!(outcome.try_recv().unwrap(), Outcome::Unknown("replaced".into()));
    assert_eq!(node.step(|path| path.lease_state(5)), LeaseState::Lost);
}

#[test]
fn a_new_term_leaves_a_committed_transaction_to_the_replica() {
    let mut node = Fixture::new(false);
    let target = WalTarget { salts: Default::default(), frame: FrameNo(2) };
    let mut outcome = node.propose(PendingPiece::Commit { target, delta: None });
    node.cluster.fate = Some(Fate::Committed(2));
    node.step(|path| path.on_term(2));
    assert_eq!(outcome.try_recv().unwrap_err(), TryRecvError::Empty);
    assert_eq!(node.path.take_committer(ID).map(|app| (app.session, app.target)), Some((5, target)));
}

/// The writer's retry then needs no round trip to the leader.
#[test]
fn a_follower_keeps_the_lease_of_a_writer_whose_snapshot_was_stale() {
    let mut node = Fixture::new(false);
    let _first = node.acquire(5, TIMEOUT);
    node.grant(5, 1);
    node.step(|path| path.release(5, 1, true));
    let _other = node.acquire(6, TIMEOUT);
    assert_eq!(granted(node.acquire(5, TIMEOUT)), 1);
    assert_eq!(node.messages(), (vec![5, 6], vec![]));

    node.step(|path| path.release(5, 1, true));
    node.elapse(RESERVATION_TTL);
    assert_eq!(node.messages(), (vec![], vec![1]), "it is returned if the writer doesn't retry");
}

#[test]
fn a_writer_without_a_busy_timeout_waits_for_a_leadership_transfer() {
    let mut node = Fixture::new(true);
    node.cluster.is_transferring = true;
    let mut grant = node.acquire(5, Duration::from_millis(100));
    node.elapse(Duration::from_millis(500));
    assert_eq!(grant.try_recv(), Err(TryRecvError::Empty));
    assert!(!node.step(|path| path.is_lease_held()));

    node.cluster.is_leader = false;
    node.elapse(Duration::ZERO);
    node.grant(5, 1);
    assert_eq!(granted(grant), 1);
}

/// The leader granted a lease on its head, found it outdated, and granted it again, forever.
#[test]
fn a_leader_whose_replica_is_ahead_of_its_head_waits_for_the_log() {
    let mut node = Fixture::new(true);
    (node.position, node.head_lag) = ((2, 2), 1);
    let mut grant = node.acquire(5, TIMEOUT);
    assert_eq!(grant.try_recv(), Err(TryRecvError::Empty));
    node.head_lag = 0;
    node.elapse(Duration::ZERO);
    assert_eq!(grant.try_recv().unwrap().unwrap().base, 2);
}

#[test]
fn a_cancelled_request_returns_its_lease_whenever_that_arrives() {
    let mut node = Fixture::new(false);
    let _early = node.acquire(5, TIMEOUT);
    node.grant(5, 1);
    node.step(|path| path.cancel_request(5));
    let _late = node.acquire(5, TIMEOUT);
    node.step(|path| path.cancel_request(5));
    node.grant(5, 2);
    assert_eq!(node.messages(), (vec![5, 5], vec![1, 2]));
    assert!(node.path.is_idle());
}
