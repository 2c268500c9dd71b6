//! Decides whether this node has a live leader, when it campaigns, and which candidates it considers.
//!
//! openraft has its own election timer, but with timeouts sized for the longest supported round trip (`timing.rs`).
//! The timer in this module reacts faster:
//!
//! - **The leader** sends a heartbeat at each interval.
//! - **A leader is considered down** after [`Timing::liveness_timeout`] of silence. The failure is detected sooner if
//!   the leader requests votes, which means that it has restarted, if it resigns (`resign.rs`), or if its port is closed
//!   (`net/probe.rs`). The port is probed only when heartbeats are late.
//! - **A campaign** always begins with a pre-vote. A voter that still has a live leader refuses the pre-vote. So a
//!   false alarm costs only a message, and a leader that reaches a majority keeps its leadership.
//! - **Slots**: voters campaign one after the other, in id order, each with enough time to win, so that they don't
//!   split the vote. They back off after each attempt. A new term without a leader means that a candidate has won a
//!   pre-vote and may still win the election, so the voters then wait for a full round of slots. A voter whose log is
//!   shorter than this node's, such as a spare member (`majority.rs`), can't get this node's vote, so this node doesn't
//!   wait for its slot to end.
//!
//! openraft refuses to campaign or vote during the lease that the leader's last message granted, and renews that lease
//! at startup. It only prevents needless elections: no read or write relies on it. A node whose leader is down ends the
//! lease early ([`Elections::end_lease`]).

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::{Notify, watch};

use crate::history::History;
use crate::machine::{Core, read_core_state};
use crate::net::link::Links;
use crate::net::probe;
use crate::timing::Timing;

use crate::{NodeId, RaftStatus, ServerState};

/// The longest delay between two ticks, and the tick interval of a node that can't campaign.
const MAX_TICK_INTERVAL: Duration = Duration::from_secs(1);
/// A gap this long between ticks means that the process was stalled.
const STALL_THRESHOLD: Duration = Duration::from_secs(3);
/// The delay between election attempts of a sole voter.
const SINGLE_VOTER_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The interval between probes of the leader's port.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// Time for the voters to sync a vote. An election slot is this plus two round trips.
const VOTE_SYNC_TIME: Duration = Duration::from_millis(150);
/// The backoff stops doubling after this many attempts.
const MAX_BACKOFF_EXPONENT: u32 = 4;
/// An id that no node has.
pub(crate) const NO_NODE: NodeId = 0;

/// The election timer of one node.
pub(crate) struct Elections {
    node: NodeId,
    core: Core,
    links: Arc<Links>,
    timing: Arc<Timing>,
    status: watch::Receiver<RaftStatus>,
    history: Arc<History>,
    contact: Mutex<LeaderContact>,
    /// Wakes the timer when this node may campaign earlier.
    reschedule: Notify,
}

/// The last contact with the leader.
struct LeaderContact {
    /// When the leader's last message arrived; initially, when this node started.
    at: Instant,
    /// The address that this message came from.
    from: Option<SocketAddr>,
    /// The term whose leader is known to be down.
    dead_term: Option<u64>,
    /// The term whose leader has resigned. Its messages that are still on their way don't revive it.
    resigned_term: Option<u64>,
    /// Election slots that candidates with a shorter log have used up since the leader's last message.
    forfeited_slots: u32,
    /// When a quorum last acknowledged this node as leader; initially, when it started.
    last_led: Instant,
    /// When the timer last ticked. A long gap means that this process was stalled, and could not hear from the leader.
    last_tick: Instant,
    /// When the last stall ended.
    awake_since: Instant,
    terms: TermContacts,
}

/// Upper bounds for when this node last helped a leader to a quorum, as that leader or as a follower.
struct TermContacts {
    /// The highest such term, and its last contact.
    newest: (u64, Instant),
    /// The last contact in any other term; initially, when this node started.
    earlier: Instant,
}

impl TermContacts {
    fn record(&mut self, term: u64, at: Instant) {
        if term < self.newest.0 {
            self.earlier = self.earlier.max(at);
        } else {
            self.earlier = self.before(term);
            self.newest = (term, at);
        }
    }

    fn before(&self, term: u64) -> Instant {
        if self.newest.0 < term { self.earlier.max(self.newest.1) } else { self.earlier }
    }
}

impl LeaderContact {
    fn was_stalled(&self) -> bool {
        self.last_tick.elapsed() > STALL_THRESHOLD
    }
}

impl Elections {
    pub(crate) fn new(
        node: NodeId,
        core: Core,
        links: Arc<Links>,
        timing: Arc<Timing>,
        status: watch::Receiver<RaftStatus>,
        history: Arc<History>,
    ) -> Self {
        let now = Instant::now();
        let contact = Mutex::new(LeaderContact {
            at: now,
            from: None,
            dead_term: None,
            resigned_term: None,
            forfeited_slots: 0,
            last_led: now,
            last_tick: now,
            awake_since: now,
            terms: TermContacts { newest: (0, now), earlier: now },
        });
        Elections { node, core, links, timing, status, history, contact, reschedule: Notify::new() }
    }

    fn contact(&self) -> MutexGuard<'_, LeaderContact> {
        self.contact.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the timer, as this node may campaign now.
    pub(crate) fn wake(&self) {
        self.reschedule.notify_one();
    }

    /// Records a message from the leader of `term`.
    pub(crate) fn record_leader_message(&self, term: u64, from: SocketAddr) {
        self.contact().terms.record(term, Instant::now());
        self.links.resignation.record_leader(term);
        if term < self.status.borrow().term {
            return;
        }
        let mut contact = self.contact();
        contact.at = Instant::now();
        contact.from = Some(from);
        if contact.resigned_term != Some(term) {
            contact.dead_term = contact.dead_term.filter(|dead_term| *dead_term != term);
        }
        contact.forfeited_slots = 0;
    }

    /// Records that the leader of `term` has resigned.
    pub(crate) fn record_resignation(&self, term: u64) {
        if term == self.status.borrow().term {
            let mut contact = self.contact();
            (contact.dead_term, contact.resigned_term) = (Some(term), Some(term));
            self.wake();
        }
    }

    /// See [`crate::Raft::silence_before`].
    pub(crate) fn silence_before(&self, term: u64) -> Duration {
        self.contact().terms.before(term).elapsed()
    }

    /// See [`crate::Raft::time_since_contact`].
    pub(crate) fn time_since_contact(&self) -> Option<Duration> {
        let status = self.status.borrow();
        if status.state == ServerState::Leader {
            return status.time_since_quorum_ack();
        }
        let contact = self.contact();
        Some(contact.at.max(contact.last_led).elapsed())
    }

    /// Records a pre-vote request from a candidate whose log is shorter than this node's.
    pub(crate) fn record_lagging_candidate(&self) {
        let mut contact = self.contact();
        contact.forfeited_slots = contact.forfeited_slots.saturating_add(1);
        self.reschedule.notify_one();
    }

    /// Returns the live leader, or how long this node has been without one.
    pub(crate) fn leader(&self) -> Result<NodeId, Duration> {
        let status = self.status.borrow();
        let has_live_leader = self.has_live_leader(&status);
        let contact = self.contact();
        let silence = if status.state == ServerState::Leader {
            let silence = status.time_since_quorum_ack();
            match silence.filter(|silence| *silence > self.timing.liveness_timeout()) {
                None => return Ok(self.node),
                Some(silence) => silence,
            }
        } else {
            match status.leader {
                // Right after a restart, the core still reports the previous leader.
                Some(leader) if has_live_leader && contact.from.is_some() => return Ok(leader),
                _ => contact.at.max(contact.last_led).elapsed(),
            }
        };
        Err(if contact.was_stalled() { Duration::ZERO } else { silence.min(contact.awake_since.elapsed()) })
    }

    /// Whether this node follows a live leader, as far as it knows.
    fn has_live_leader(&self, status: &RaftStatus) -> bool {
        let contact = self.contact();
        status.leader.is_some_and(|leader| leader != self.node)
            && contact.dead_term != Some(status.term)
            && contact.at.elapsed() < self.timing.liveness_timeout()
    }

    /// Whether to pass a candidate's vote request to the core. Returns false if this node follows a live leader. If the
    /// leader is down, ends its lease so that the core can grant the vote.
    pub(crate) async fn admit_candidate(&self, candidate: NodeId) -> bool {
        let term = {
            let status = self.status.borrow();
            if status.state == ServerState::Leader {
                return true;
            }
            if status.leader == Some(candidate) {
                // A leader never requests votes, so this candidate is the leader after a restart.
                self.contact().dead_term = Some(status.term);
            }
            if self.has_live_leader(&status) {
                return false;
            }
            status.term
        };
        self.end_lease(term).await;
        true
    }

    /// Ends the lease of the leader of `term`. openraft does that only for a leadership transfer, so this fakes a
    /// transfer to no node.
    async fn end_lease(&self, term: u64) {
        let Ok(vote) = read_core_state(&self.core, |state| *state.vote_ref()).await else { return };
        if vote.is_committed() && vote.leader_id().term == term {
            // Fails only if the core has stopped.
            let _ = self.core.handle_transfer_leader(TransferLeaderRequest::new(vote, NO_NODE, None)).await;
        }
    }

    /// Runs until the core stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let key = |s: &RaftStatus| (s.term, s.leader, s.state, s.voters.len());
        let mut status = self.status.clone();
        let mut schedule = Schedule::default();
        loop {
            let now = status.borrow_and_update().clone();
            if now.running.is_err() {
                return;
            }
            let delay = self.tick(&now, &mut schedule).await;
            let delay = delay.min(MAX_TICK_INTERVAL);
            let changed = status.wait_for(|s| key(s) != key(&now) || s.running.is_err());
            tokio::select! {
                changed = changed => if changed.is_err() {
                    return;
                },
                () = self.reschedule.notified() => {}
                () = tokio::time::sleep(delay) => {}
            }
        }
    }

    /// Sends a heartbeat, probes the leader or campaigns, as needed. Returns the delay until the next tick.
    async fn tick(&self, status: &RaftStatus, schedule: &mut Schedule) -> Duration {
        {
            let (now, mut contact) = (Instant::now(), self.contact());
            if contact.was_stalled() {
                contact.awake_since = now;
            }
            contact.last_tick = now;
        }
        if status.state == ServerState::Leader {
            *schedule = Schedule::default();
            let silence = status.time_since_quorum_ack().unwrap_or_default();
            if let Some(at) = Instant::now().checked_sub(silence) {
                self.contact().last_led = at;
            }
            // This node may lead until the next tick.
            self.contact().terms.record(status.term, Instant::now() + self.timing.heartbeat);
            let _ = self.core.trigger().heartbeat().await;
            return self.timing.heartbeat;
        }
        if !self.links.endpoint.participation.borrow().may_campaign || !status.voters.contains(&self.node) {
            return MAX_TICK_INTERVAL;
        }
        if status.voters.len() == 1 {
            // openraft elects a sole voter at once, unless it has followed another leader. The status omits a dummy one.
            let leader = self.core.metrics().borrow_watched().current_leader;
            if leader.is_some_and(|leader| leader != self.node) {
                if self.contact().from.is_none() {
                    self.end_lease(status.term).await;
                }
                let _ = self.core.trigger().elect(true).await;
            }
            return SINGLE_VOTER_RETRY_DELAY;
        }
        if self.has_live_leader(status) {
            *schedule = Schedule::default();
            return self.watch_leader(status).await;
        }
        if !self.history.may_campaign() {
            return MAX_TICK_INTERVAL;
        }
        let is_silent = status.leader.is_some_and(|leader| leader != self.node)
            && self.contact().dead_term != Some(status.term);
        // A leader that is silent, but not known to be dead, may come back: wait one more election timeout.
        let grace = if is_silent { self.timing.election_timeout() } else { Duration::ZERO };
        let slot = VOTE_SYNC_TIME + 2 * self.timing.longest_round_trip();
        let due = schedule.plan_campaign(Instant::now(), status, grace, slot);
        let due = due.saturating_sub(slot * schedule.skipped_slots(status, self.contact().forfeited_slots));
        if !due.is_zero() {
            return due;
        }
        tracing::info!(
            node = self.node,
            term = status.term,
            leader = status.leader,
            "no leader; standing for election"
        );
        self.end_lease(status.term).await;
        let _ = self.core.trigger().elect(true).await;
        schedule.record_campaign(Instant::now(), status, slot)
    }

    /// Probes the leader's port when heartbeats are late, to detect early that its process has exited.
    async fn watch_leader(&self, status: &RaftStatus) -> Duration {
        let (silence, from) = {
            let contact = self.contact();
            (contact.at.elapsed(), contact.from)
        };
        let late_threshold = 2 * (self.timing.heartbeat + self.timing.longest_round_trip());
        if silence < late_threshold {
            return late_threshold - silence;
        }
        // No message has arrived since this node started, so the leader's address is unknown.
        let Some(from) = from else { return PROBE_INTERVAL };
        if !probe::refuses(from, PROBE_INTERVAL + 2 * self.timing.longest_round_trip()).await {
            return PROBE_INTERVAL;
        }
        let mut contact = self.contact();
        // Ignore the probe's result if a message has arrived meanwhile.
        if contact.at.elapsed() >= late_threshold {
            contact.dead_term = Some(status.term);
            drop(contact);
            tracing::info!(leader = status.leader, %from, "the leader's process has ended: its port refuses packets");
            // Make requests to the leader fail now, instead of when the connection times out.
            status.leader.into_iter().for_each(|leader| self.links.disconnect(leader));
        }
        Duration::ZERO
    }
}

/// When this node campaigns next.
#[derive(Debug, Default)]
struct Schedule {
    /// The term that the schedule applies to, and the time of the next campaign.
    due: Option<(u64, Instant)>,
    attempts: u32,
}

impl Schedule {
    /// Schedules this node's campaign for the current term, if necessary, and returns the time until then. The first
    /// slot begins after `grace`.
    fn plan_campaign(
        &mut self,
        now: Instant,
        status: &RaftStatus,
        grace: Duration,
        slot: Duration,
    ) -> Duration {
        let rank = rank(status);
        let due = match self.due {
            Some((term, due)) if term == status.term => due,
            // A term without a leader has a candidate: this node, or the node that it voted for. Give the candidate a
            // full round of slots.
            before if status.leader.is_none() => {
                let after_round = now + slot * (slots_per_round(status) + rank);
                before.map_or(after_round, |(_, due)| due.max(after_round))
            }
            _ => now + grace + slot * rank + jitter(slot / 4),
        };
        self.due = Some((status.term, due));
        due.saturating_duration_since(now)
    }

    /// How many earlier slots this node skips in the first round, given that `forfeited` voters can't use their slots.
    fn skipped_slots(&self, status: &RaftStatus, forfeited: u32) -> u32 {
        if self.attempts == 0 && status.leader.is_some() { forfeited.min(rank(status)) } else { 0 }
    }

    /// Records a campaign, and returns the backoff until the next one.
    fn record_campaign(&mut self, now: Instant, status: &RaftStatus, slot: Duration) -> Duration {
        let delay =
            slot * slots_per_round(status) * 2u32.pow(self.attempts.min(MAX_BACKOFF_EXPONENT)) + jitter(slot);
        self.attempts += 1;
        self.due = Some((status.term, now + delay));
        delay
    }
}

/// The number of slots in a round: one per voter.
fn slots_per_round(status: &RaftStatus) -> u32 {
    status.voters.len().min(8) as u32
}

/// The number of voters whose slot comes before this node's.
fn rank(status: &RaftStatus) -> u32 {
    let before = status.voters.iter().filter(|id| **id < status.node_id && Some(**id) != status.leader);
    before.count().min(8) as u32
}

/// A random fraction of a duration.
fn jitter(time: Duration) -> Duration {
    use std::hash::{BuildHasher, RandomState};
    time * (RandomState::new().hash_one(0) as u16).into() / u32::from(u16::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contacts_with_the_current_leader_do_not_hide_those_with_earlier_ones() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut terms = TermContacts { newest: (0, start), earlier: start };
        [(1, 1), (1, 2), (3, 4), (3, 5)].into_iter().for_each(|(term, time)| terms.record(term, at(time)));
        assert_eq!([3, 4].map(|term| terms.before(term)), [at(2), at(5)]);
        terms.record(2, at(6));
        assert_eq!(terms.before(3), at(6));
    }

    const SLOT: Duration = Duration::from_millis(200);

    fn status(node_id: NodeId, leader: Option<NodeId>, term: u64) -> RaftStatus {
        RaftStatus {
            node_id,
            term,
            state: ServerState::Follower,
            leader,
            last_log_index: None,
            committed_index: None,
            applied_index: None,
            snapshot_index: None,
            membership: None,
            purged_index: None,
            voters: [1, 2, 3, 4, 5].into(),
            peers: Default::default(),
            replication: Default::default(),
            heard: Default::default(),
            quorum_acked: None,
            liveness_timeout: Duration::ZERO,
            member_timeouts: Default::default(),
            running: Ok(()),
        }
    }

    #[test]
    fn voters_campaign_in_separate_slots() {
        let now = Instant::now();
        let first = |node, leader| {
            Schedule::default().plan_campaign(now, &status(node, leader, 7), Duration::ZERO, SLOT)
        };
        let schedule = [1, 3, 4, 5].map(|node| first(node, Some(2)));
        assert!(schedule[0] <= SLOT / 4, "the first voter campaigns at once: {schedule:?}");
        assert!(schedule.windows(2).all(|two| two[1] > two[0] + SLOT / 2), "{schedule:?}");
    }

    #[test]
    fn slots_of_lagging_voters_are_skipped_in_the_first_round() {
        let mut schedule = Schedule::default();
        assert_eq!([0, 1, 9].map(|lost| schedule.skipped_slots(&status(4, Some(2), 7), lost)), [0, 1, 2]);
        assert_eq!(
            schedule.skipped_slots(&status(4, None, 8), 1),
            0,
            "a candidate has a majority's pre-votes"
        );
        schedule.record_campaign(Instant::now(), &status(4, Some(2), 7), SLOT);
        assert_eq!(schedule.skipped_slots(&status(4, Some(2), 7), 1), 0);
    }

    /// It must not campaign immediately, even though it has no schedule yet.
    #[test]
    fn the_old_leader_waits_for_its_successor() {
        let mut schedule = Schedule::default();
        assert_eq!(
            schedule.plan_campaign(Instant::now(), &status(1, None, 8), Duration::ZERO, SLOT),
            5 * SLOT
        );
    }

    #[test]
    fn campaigns_wait_for_a_candidate_and_back_off() {
        let now = Instant::now();
        let mut schedule = Schedule::default();
        assert!(schedule.plan_campaign(now, &status(3, Some(1), 7), Duration::ZERO, SLOT) < 2 * SLOT);
        // Node 2 campaigns.
        assert_eq!(schedule.plan_campaign(now, &status(3, None, 8), Duration::ZERO, SLOT), 7 * SLOT);
        let delays: Vec<_> =
            (0..8).map(|_| schedule.record_campaign(now, &status(3, None, 8), SLOT)).collect();
        assert!(delays[0] >= 5 * SLOT && delays[2] >= 20 * SLOT, "{delays:?}");
        assert!(delays[7] <= 81 * SLOT, "{delays:?}");
    }
}
