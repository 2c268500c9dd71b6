//! Decides whether this node has a live leader, when it campaigns, and which candidates it considers.
//!
//! openraft has its own election timer, but with timeouts sized for the longest supported round trip (`timing.rs`).
//! This task reacts faster:
//!
//! - **The leader** sends a heartbeat at each interval.
//! - **A leader is considered down** after [`Timing::patience`] of silence. This is detected sooner if it requests
//!   votes, which means that it has restarted, or if its port is closed (`net/probe.rs`). The port is probed only when
//!   heartbeats are late.
//! - **A campaign** always begins with a pre-vote. A voter that still has a live leader refuses it. So a false alarm
//!   costs only a message, and a leader that reaches a majority stays in place.
//! - **Slots**: voters campaign one after the other, in id order, each with enough time to win, so that they don't
//!   split the vote. They back off after each attempt. A term without a leader means that some candidate won a
//!   pre-vote: it gets a full round of slots. A voter whose log is shorter than this node's, such as a spare member
//!   (`majority.rs`), can't get this node's vote, so this node doesn't wait for its slot to end.
//!
//! openraft refuses to campaign or vote during the lease that the leader's last message granted. That lease only serves
//! stability: no read or write relies on it. A node whose leader is down ends it early ([`Elections::end_lease`]).

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use openraft::raft::TransferLeaderRequest;
use tokio::sync::{Notify, watch};

use crate::history::History;
use crate::machine::{Core, look};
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
const NO_NODE: NodeId = 0;

/// The election timer of one node.
pub(crate) struct Elections {
    node: NodeId,
    core: Core,
    links: Arc<Links>,
    timing: Arc<Timing>,
    status: watch::Receiver<RaftStatus>,
    history: Arc<History>,
    stands: AtomicBool,
    heard: Mutex<Heard>,
    /// Wakes the timer when this node's slot has moved earlier.
    sooner: Notify,
}

/// The last contact with the leader.
struct Heard {
    /// When the leader's last message arrived; initially, when this node started.
    at: Instant,
    from: Option<SocketAddr>,
    /// The term whose leader is known to be down.
    gone: Option<u64>,
    /// Slots that candidates with a shorter log have used up since then.
    lost_turns: u32,
    /// When this node last led with a quorum; initially, when it started.
    led: Instant,
    /// The last tick, and since when ticks have run without a stall. Silence during a stall says nothing about the
    /// leader.
    looked: Instant,
    awake: Instant,
}

impl Heard {
    fn was_paused(&self) -> bool {
        self.looked.elapsed() > STALL_THRESHOLD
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
        let heard = Mutex::new(Heard {
            at: now,
            from: None,
            gone: None,
            lost_turns: 0,
            led: now,
            looked: now,
            awake: now,
        });
        Elections {
            node,
            core,
            links,
            timing,
            status,
            history,
            stands: AtomicBool::new(true),
            heard,
            sooner: Notify::new(),
        }
    }

    fn last_heard(&self) -> MutexGuard<'_, Heard> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets whether this node may campaign.
    pub(crate) fn stand(&self, stand: bool) {
        self.stands.store(stand, Ordering::Relaxed);
    }

    /// Records a message from the leader of `term`.
    pub(crate) fn heard(&self, term: u64, from: SocketAddr) {
        if term < self.status.borrow().term {
            return;
        }
        let mut heard = self.last_heard();
        heard.at = Instant::now();
        heard.from = Some(from);
        heard.gone = heard.gone.filter(|gone| *gone != term);
        heard.lost_turns = 0;
    }

    /// Records a pre-vote request from a candidate whose log is shorter than this node's.
    pub(crate) fn candidate_lags(&self) {
        let mut heard = self.last_heard();
        heard.lost_turns = heard.lost_turns.saturating_add(1);
        self.sooner.notify_one();
    }

    /// Returns the live leader, or how long this node has been without one.
    pub(crate) fn leader(&self) -> Result<NodeId, Duration> {
        let status = self.status.borrow();
        let is_led = self.is_led(&status);
        let heard = self.last_heard();
        let silence = if status.state == ServerState::Leader {
            let silence = status.silence_of_quorum();
            match silence.filter(|silence| *silence > self.timing.patience()) {
                None => return Ok(self.node),
                Some(silence) => silence,
            }
        } else {
            match status.leader {
                // Right after a restart, the core still reports the previous leader.
                Some(leader) if is_led && heard.from.is_some() => return Ok(leader),
                _ => heard.at.max(heard.led).elapsed(),
            }
        };
        Err(if heard.was_paused() { Duration::ZERO } else { silence.min(heard.awake.elapsed()) })
    }

    /// Whether this node follows a live leader, as far as it knows.
    fn is_led(&self, status: &RaftStatus) -> bool {
        let heard = self.last_heard();
        status.leader.is_some_and(|leader| leader != self.node)
            && heard.gone != Some(status.term)
            && heard.at.elapsed() < self.timing.patience()
    }

    /// Whether to pass a candidate's vote request to the core. False if this node has a live leader. Otherwise ends
    /// that leader's lease first.
    pub(crate) async fn lets_stand(&self, candidate: NodeId) -> bool {
        let term = {
            let status = self.status.borrow();
            if status.state == ServerState::Leader {
                return true;
            }
            if status.leader == Some(candidate) {
                // A leader never requests votes, so this one has restarted.
                self.last_heard().gone = Some(status.term);
            }
            if self.is_led(&status) {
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
        let Ok(vote) = look(&self.core, |state| *state.vote_ref()).await else { return };
        if vote.is_committed() && vote.leader_id().term == term {
            // Fails only if the core has stopped.
            let _ = self.core.handle_transfer_leader(TransferLeaderRequest::new(vote, NO_NODE, None)).await;
        }
    }

    /// Runs until the core stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let key = |s: &RaftStatus| (s.term, s.leader, s.state, s.voters.len());
        let mut status = self.status.clone();
        let mut turns = Turns::default();
        loop {
            let now = status.borrow_and_update().clone();
            if now.running.is_err() {
                return;
            }
            let pause = self.look(&now, &mut turns).await;
            let pause = pause.min(MAX_TICK_INTERVAL);
            let changed = status.wait_for(|s| key(s) != key(&now) || s.running.is_err());
            tokio::select! {
                changed = changed => if changed.is_err() {
                    return;
                },
                () = self.sooner.notified() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Sends a heartbeat, probes the leader or campaigns, as needed. Returns the delay until the next tick.
    async fn look(&self, status: &RaftStatus, turns: &mut Turns) -> Duration {
        {
            let (now, mut heard) = (Instant::now(), self.last_heard());
            if heard.was_paused() {
                heard.awake = now;
            }
            heard.looked = now;
        }
        if status.state == ServerState::Leader {
            *turns = Turns::default();
            let silence = status.silence_of_quorum().unwrap_or_default();
            if let Some(at) = Instant::now().checked_sub(silence) {
                self.last_heard().led = at;
            }
            let _ = self.core.trigger().heartbeat().await;
            return self.timing.heartbeat;
        }
        if !self.stands.load(Ordering::Relaxed) || !status.voters.contains(&self.node) {
            return MAX_TICK_INTERVAL;
        }
        if status.voters.len() == 1 {
            let _ = self.core.trigger().elect(true).await;
            return SINGLE_VOTER_RETRY_DELAY;
        }
        if self.is_led(status) {
            *turns = Turns::default();
            return self.watch_leader(status).await;
        }
        if !self.history.may_stand() {
            return MAX_TICK_INTERVAL;
        }
        let is_silent = status.leader.is_some_and(|leader| leader != self.node)
            && self.last_heard().gone != Some(status.term);
        // A leader that is merely silent may come back.
        let grace = if is_silent { self.timing.election() } else { Duration::ZERO };
        let slot = VOTE_SYNC_TIME + 2 * self.timing.round_trip();
        let due = turns.due(Instant::now(), status, grace, slot);
        let due = due.saturating_sub(slot * turns.skipped(status, self.last_heard().lost_turns));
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
        turns.has_stood(Instant::now(), status, slot)
    }

    /// Probes the leader's port when heartbeats are late, to detect early that its process has exited.
    async fn watch_leader(&self, status: &RaftStatus) -> Duration {
        let (silence, from) = {
            let heard = self.last_heard();
            (heard.at.elapsed(), heard.from)
        };
        let late = 2 * (self.timing.heartbeat + self.timing.round_trip());
        if silence < late {
            return late - silence;
        }
        // No message has arrived since this node started, so the leader's address is unknown.
        let Some(from) = from else { return PROBE_INTERVAL };
        if !probe::refuses(from, PROBE_INTERVAL + 2 * self.timing.round_trip()).await {
            return PROBE_INTERVAL;
        }
        let mut heard = self.last_heard();
        // Unless a message has arrived during the probe.
        if heard.at.elapsed() >= late {
            heard.gone = Some(status.term);
            drop(heard);
            tracing::info!(leader = status.leader, %from, "the leader's process has ended: its port refuses packets");
            // Requests to it fail now, instead of when the connection times out.
            status.leader.into_iter().for_each(|leader| self.links.lost(leader));
        }
        Duration::ZERO
    }
}

/// When this node campaigns next.
#[derive(Debug, Default)]
struct Turns {
    /// The term for which the time was computed, and the time.
    due: Option<(u64, Instant)>,
    attempts: u32,
}

impl Turns {
    /// The time until this node's slot. `grace` elapses before the first slot.
    fn due(&mut self, now: Instant, status: &RaftStatus, grace: Duration, slot: Duration) -> Duration {
        let rank = rank(status);
        let due = match self.due {
            Some((term, due)) if term == status.term => due,
            // No leader in this term: there is a candidate, either this node or the one that it voted for.
            before if status.leader.is_none() => {
                let elected = now + slot * (round(status) + rank);
                before.map_or(elected, |(_, due)| due.max(elected))
            }
            _ => now + grace + slot * rank + part_of(slot / 4),
        };
        self.due = Some((status.term, due));
        due.saturating_duration_since(now)
    }

    /// How many earlier slots this node skips in the first round, given that `lost` voters have forfeited theirs.
    fn skipped(&self, status: &RaftStatus, lost: u32) -> u32 {
        if self.attempts == 0 && status.leader.is_some() { lost.min(rank(status)) } else { 0 }
    }

    /// Records a campaign, and returns the backoff until the next one.
    fn has_stood(&mut self, now: Instant, status: &RaftStatus, slot: Duration) -> Duration {
        let pause = slot * round(status) * 2u32.pow(self.attempts.min(MAX_BACKOFF_EXPONENT)) + part_of(slot);
        self.attempts += 1;
        self.due = Some((status.term, now + pause));
        pause
    }
}

/// The number of slots in a round: one per voter.
fn round(status: &RaftStatus) -> u32 {
    status.voters.len().min(8) as u32
}

/// The number of voters whose slot comes before this node's.
fn rank(status: &RaftStatus) -> u32 {
    let before = status.voters.iter().filter(|id| **id < status.node_id && Some(**id) != status.leader);
    before.count().min(8) as u32
}

/// A random fraction of a duration.
fn part_of(time: Duration) -> Duration {
    use std::hash::{BuildHasher, RandomState};
    time * (RandomState::new().hash_one(0) as u16).into() / u32::from(u16::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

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
            purged_index: None,
            voters: [1, 2, 3, 4, 5].into(),
            peers: Default::default(),
            replication: Default::default(),
            heard: Default::default(),
            quorum_acked: None,
            patience: Duration::ZERO,
            running: Ok(()),
        }
    }

    #[test]
    fn voters_take_turns_and_leave_each_other_time() {
        let now = Instant::now();
        let first = |node, leader| Turns::default().due(now, &status(node, leader, 7), Duration::ZERO, SLOT);
        let turns = [1, 3, 4, 5].map(|node| first(node, Some(2)));
        assert!(turns[0] <= SLOT / 4, "the first waits for nobody: {turns:?}");
        assert!(turns.windows(2).all(|two| two[1] > two[0] + SLOT / 2), "{turns:?}");
    }

    #[test]
    fn turns_of_voters_with_shorter_logs_are_skipped_in_the_first_round() {
        let mut turns = Turns::default();
        assert_eq!([0, 1, 9].map(|lost| turns.skipped(&status(4, Some(2), 7), lost)), [0, 1, 2]);
        assert_eq!(turns.skipped(&status(4, None, 8), 1), 0, "a candidate has a majority's pre-votes");
        turns.has_stood(Instant::now(), &status(4, Some(2), 7), SLOT);
        assert_eq!(turns.skipped(&status(4, Some(2), 7), 1), 0);
    }

    /// Regression: the old leader had no schedule yet, and campaigned immediately.
    #[test]
    fn who_takes_the_lead_over_is_given_time_by_the_old_leader() {
        let mut turns = Turns::default();
        assert_eq!(turns.due(Instant::now(), &status(1, None, 8), Duration::ZERO, SLOT), 5 * SLOT);
    }

    #[test]
    fn a_candidate_is_given_time_and_attempts_become_rarer() {
        let now = Instant::now();
        let mut turns = Turns::default();
        assert!(turns.due(now, &status(3, Some(1), 7), Duration::ZERO, SLOT) < 2 * SLOT);
        // Node 2 campaigns.
        assert_eq!(turns.due(now, &status(3, None, 8), Duration::ZERO, SLOT), 7 * SLOT);
        let pauses: Vec<_> = (0..8).map(|_| turns.has_stood(now, &status(3, None, 8), SLOT)).collect();
        assert!(pauses[0] >= 5 * SLOT && pauses[2] >= 20 * SLOT, "{pauses:?}");
        assert!(pauses[7] <= 81 * SLOT, "{pauses:?}");
    }
}
