//! The witness: an object store decides which of two voters may continue alone. The other becomes a learner.
//!
//! The store has up to two objects for a membership entry `M`, and creates each only if it is absent:
//!
//! 1. **Open.** A leader that finds its membership unopened, or won by its peer, proposes an identical one. Once that is
//!    committed, the task that proposed it creates `M.open`. Nobody else does, not even the same node after a restart.
//! 2. **Contend.** A voter that has lost its peer ([`PeerTimer`]) takes the last membership in its log, and creates
//!    `M.winner` with its id.
//! 3. **Read back.** It has won only if `M.winner` names it, `M.open` exists, and the archive has its history. The
//!    response to the create proves nothing: after a lost response, the retry tells the winner that the object exists.
//! 4. **Fence.** The winner votes for a dummy leader in the next term, and so acknowledges nothing from its peer.
//! 5. **Append.** Only now does it read the end of its log, and gives up unless `M` is still the last membership. Under
//!    the same vote, it appends a membership with itself as the only voter; if that is refused, it returns to rule 4. It
//!    then elects itself, and deletes `M.open`, so that an older copy of its disk can't win again. `M.winner` stays.
//! 6. **Close.** Before any change from two voters, the leader commits an identical membership that is never opened. The
//!    change requires that this is still the last. `quire-raft` does so in every cluster.
//!
//! An open membership is committed, so both logs have it, and every later commit. A newer one can't be opened before both
//! have it. So both voters contend for the same object, and the loser can't commit without the winner. No rule depends on
//! time. A survivor has to wait only for a peer that has failed after its own create, or during a membership change.
//!
//! [`WitnessStep`] is the state of rules 1 to 5. The caller performs it, and passes the result to [`WitnessStep::next`].
//! A crash may forget it at any point.

use quire_raft::{LogEnd, LogPosition, NodeId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The setting's key.
pub const WITNESS: &str = "witness";

/// How long a peer that responds may store none of the pending entries. A node reports its own disk as stalled then.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The head start that a node with a fenced replica gives its peer, as only the peer could repair that replica.
const IMPAIRED_DELAY: Duration = Duration::from_secs(5);

/// What a node knows of itself at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct PairView {
    /// This node.
    pub id: NodeId,
    /// The last membership in its log, if that has two voters, and this node is one of them.
    pub membership: Option<LogPosition>,
    /// Whether it leads.
    pub is_leader: bool,
    /// The result of its [`PeerTimer`].
    pub has_lost_peer: bool,
    /// Whether it could run alone. A winner that can't would block its peer, too.
    pub is_fit: bool,
}

/// What the store has for one membership. An error is never taken for a missing object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct WitnessReading {
    /// Whether `M.open` exists, and names this archive.
    pub is_open: bool,
    /// The node in `M.winner`.
    pub winner: Option<NodeId>,
    /// Whether the archive has this node's epoch, ends within its log, and isn't written by a stranger.
    pub has_own_archive: bool,
}

/// What a node does next. The position is that of the membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WitnessStep {
    /// Reads the objects and the manifest. Ends with [`StepResult::Read`].
    Read(LogPosition),
    /// Proposes an identical membership, if this one is still the last. Ends with [`StepResult::Committed`].
    Propose(LogPosition),
    /// Creates `M.open`.
    Open(LogPosition),
    /// Creates `M.winner`.
    Contend(LogPosition),
    /// Votes for the dummy leader. Ends with [`StepResult::Fenced`].
    Fence(LogPosition),
    /// Reads the end of the log, after the fence in this term. Ends with [`StepResult::End`].
    ReadEnd(LogPosition, u64),
    /// Appends the membership with one voter.
    Append {
        /// The term of the fence.
        term: u64,
        /// The end of the log, whose membership was won.
        end: LogEnd,
    },
    /// Stands for election.
    Elect(LogPosition),
    /// Deletes `M.open`.
    DeleteOpen(LogPosition),
}

/// How a [`WitnessStep`] has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StepResult {
    /// What the store has.
    Read(WitnessReading),
    /// The proposed membership is committed at this position.
    Committed(LogPosition),
    /// The vote is stored, with this term.
    Fenced(u64),
    /// The end of the log.
    End(LogEnd),
    /// Any other step has succeeded.
    Done,
    /// The step has failed. A request to the store, or a proposal, may still take effect.
    Failed,
}

impl WitnessStep {
    /// The step of a node that has none. It may begin at any time.
    pub fn first(view: PairView) -> Option<WitnessStep> {
        view.membership.map(WitnessStep::Read)
    }

    /// The step after this one. `view` is from after the result.
    pub fn next(self, result: StepResult, view: PairView) -> Option<WitnessStep> {
        use WitnessStep::*;
        let is_last = |membership| view.membership == Some(membership);
        match (self, result) {
            (Read(at), StepResult::Read(found)) if is_last(at) && found.has_own_archive => {
                match (found.is_open, found.winner) {
                    (true, Some(winner)) if winner == view.id => view.is_fit.then_some(Fence(at)),
                    (true, None) => (view.is_fit && view.has_lost_peer).then_some(Contend(at)),
                    _ => (view.is_leader && !view.has_lost_peer).then_some(Propose(at)),
                }
            }
            (Propose(_), StepResult::Committed(at)) => Some(Open(at)),
            (Open(at), StepResult::Failed) => is_last(at).then_some(Open(at)),
            (Open(at) | Contend(at), _) => Some(Read(at)),
            (Fence(won), StepResult::Fenced(term)) => Some(ReadEnd(won, term)),
            (ReadEnd(won, term), StepResult::End(end)) => {
                (end.membership == won).then_some(Append { term, end })
            }
            (Append { end, .. }, StepResult::Done) => Some(Elect(end.membership)),
            (Append { end, .. }, _) => Some(Fence(end.membership)),
            (Elect(won), _) => Some(DeleteOpen(won)),
            // A new pair must be opened first, as it can't fail over until then.
            (DeleteOpen(won), StepResult::Failed) => {
                view.membership.is_none_or(|last| last == won).then_some(self)
            }
            _ => None,
        }
    }
}

/// What a voter observes of its peer at one tick.
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerObservation {
    /// Whether this node leads. A candidate counts as a follower.
    pub is_leader: bool,
    /// The time since the last contact, if that is known.
    pub silence: Option<Duration>,
    /// On a leader with pending entries: the last entry that the peer has stored.
    pub behind_at: Option<u64>,
    /// On the leader: whether only the peer runs apps with `--single`.
    pub has_all_apps: bool,
    /// Whether one of this node's replicas needs a repair.
    pub is_impaired: bool,
    /// Raft's liveness timeout: 1 s between nearby nodes.
    pub timeout: Duration,
}

/// Decides when a voter has lost its peer. It counts ticks, so that a pause of this process doesn't count as silence.
///
/// If both voters reach the store but not each other, the one that waits less wins. That is the leader, unless only the
/// follower runs apps, which would then have to move.
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerTimer {
    last: PeerObservation,
    silent: Duration,
    stalled: Duration,
}

impl PeerTimer {
    /// Records a tick of this length, and returns whether the peer is lost.
    pub fn tick(&mut self, length: Duration, now: PeerObservation) -> bool {
        // A new leader has just got its peer's vote.
        let silence = if now.is_leader && !self.last.is_leader { Some(Duration::ZERO) } else { now.silence };
        self.silent = (self.silent + length).min(silence.unwrap_or(Duration::MAX));
        let is_stalled = now.behind_at.is_some() && now.behind_at == self.last.behind_at;
        self.stalled = if is_stalled { self.stalled + length } else { Duration::ZERO };
        self.last = now;
        let timeout = match now.is_leader {
            true if now.has_all_apps => now.timeout * 2,
            true => now.timeout,
            false => now.timeout * 3 / 2,
        };
        let delay = if now.is_impaired { IMPAIRED_DELAY } else { Duration::ZERO };
        self.silent >= timeout + delay || self.stalled >= STALL_TIMEOUT.max(timeout) + delay
    }
}

/// What a node reports about the witness, while that setting is on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "kebab-case")]
pub enum WitnessStatus {
    /// The cluster isn't meant to have two voters, or this node is a read replica.
    Unused,
    /// This node has recently proved that it could take over.
    Ready {
        /// The membership of that proof. The pair tolerates a failure if both voters report the same one.
        membership: String,
    },
    /// This node can't take over now, and keeps checking.
    NotReady {
        /// The cause.
        why: String,
    },
    /// The archive can't be a witness. That lasts until a setting is changed, or the node is restarted.
    Refused {
        /// The cause.
        why: String,
    },
    /// This node is the only voter, after a takeover or a lent vote.
    Alone,
    /// Another node may have commits that this one lacks, so this one waits for it.
    Waiting {
        /// That node.
        node: NodeId,
    },
    /// A state of a later version.
    #[serde(other)]
    Unknown,
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
