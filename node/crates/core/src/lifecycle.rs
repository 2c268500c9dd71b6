//! A node's lifecycle: the one place that decides whether it votes, campaigns, serves or is ready.
//!
//! [`Lifecycle::step`] takes [`LifecycleEvent`]. The caller then stores [`Lifecycle::record`], applies
//! [`Lifecycle::participation`], and runs [`Lifecycle::task`], in that order. A task's result is the next evidence; a task
//! that is no longer named is cancelled.
//!
//! | phase | in Raft | leaves when |
//! |---|---|---|
//! | starting | no | it has looked at its log |
//! | empty | no | a leader admits it: joining. All founders are empty, and its id is the lowest: restoring |
//! | restoring | no | a founder isn't empty: empty. The archive is restored, or has nothing: founding |
//! | founding | once it has its log; it grants no lease | the cluster has an incarnation, and a majority of the founders vote: member |
//! | joining | yes | it has caught up, and has the vote that it wants: member. It finds no leader, and has no log: empty |
//! | checking | no | nothing shows that it is a clone, or that its peers are of another cluster |
//! | member | yes | a leader says that it was removed, or that it is a duplicate |
//! | removed | yes, but doesn't campaign | a leader replicates to it again |
//! | refused | no | never: the process exits |
//!
//! A node that is stopping keeps its phase, but neither campaigns nor runs a task.
//!
//! One node founds a cluster, as its only voter, and all others join it. A leader promotes only a node that has its
//! entries, so no voter is ever empty. Nothing that was learned before a wait is relied on after it: the founders are
//! polled again after each attempt to restore the archive, and the log is read again before each step.

use quire_raft::quorum::majority_of;
use quire_raft::{Incarnation, NodeId, Participation};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What a node's flags ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct StartupPlan {
    /// This node's id.
    pub id: NodeId,
    /// How many nodes start a cluster together: `--bootstrap-expect`, or 1. `None` for a node that only joins.
    pub founders: Option<usize>,
    /// Whether `--join` names an address.
    pub has_join: bool,
    /// `--non-voter`.
    pub non_voter: bool,
    /// `--archive-takeover`.
    pub takes_over: bool,
}

/// What a node remembers across restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct LifecycleRecord {
    /// Whether the directory was created to join other nodes, and so must not start a cluster alone.
    pub is_joiner: bool,
    /// How the node began to enter its cluster, until it has become a member.
    pub entering: Option<Entrance>,
    /// Whether the node asks for a vote when it has none, also without `--join`.
    pub wants_vote: bool,
    /// Whether the cluster has ever had another member.
    pub had_peers: bool,
    /// The cluster's incarnation. The log has it too, but a joining node needs it before its first entry.
    pub incarnation: Option<Incarnation>,
}

/// The ways into a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Entrance {
    /// The node has started the cluster.
    Founder,
    /// A leader has admitted the node.
    Joiner,
}

/// The phases of the module's table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "see the table")]
pub enum Phase {
    Starting,
    Empty,
    Restoring,
    Founding,
    Joining,
    Checking,
    Member,
    Removed,
    Refused(Refusal),
}

/// Why a node can't run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Refusal {
    /// `--non-voter` without `--join`, on an empty directory.
    NonVoterAlone,
    /// The directory was created to join a cluster, and now the node would start one.
    NeverJoined,
    /// The last task has found the reason.
    Rejected,
}

/// What a node does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Task {
    /// Polls the other founders. Ends with [`LifecycleEvent::Discovered`].
    Discover,
    /// Asks the leader whether this id is new.
    RequestAdmission,
    /// Makes one attempt to restore the archive, beside the node's databases.
    Restore,
    /// Starts the log, with what was restored.
    Found,
    /// Asks the leader to add this node, and to promote it.
    Join,
    /// Has this node and the members that it reaches probe its old address.
    CheckAddress,
    /// Checks that a node which needs no other vote isn't among the nodes of another cluster.
    CheckPeers,
    /// Tells the leader this node's addresses, and whether it wants a vote.
    Announce,
}

/// What a node sees of its own log, and of its leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Observation {
    /// Whether the node has a vote or an entry.
    pub has_log: bool,
    /// Whether all entries of its log are committed.
    pub is_committed: bool,
    /// The incarnation in the applied entries.
    pub incarnation: Option<Incarnation>,
    /// How the log's last membership lists this node.
    pub listing: MemberListing,
    /// Whether the node votes in that membership.
    pub is_voter: bool,
    /// The number of its other voters.
    pub other_voters: usize,
    /// The number of its other members.
    pub other_members: usize,
    /// Whether a member was ever removed.
    pub has_removed_members: bool,
    /// Whether `quire recover` has made this node the only voter at some time.
    pub was_recovered: bool,
    /// What the node knows of a leader.
    pub leader: LeaderState,
    /// Whether the node has caught up since its process started.
    pub has_caught_up: bool,
    /// Whether the process has begun to shut down.
    pub is_stopping: bool,
}

/// A node's entry in a membership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum MemberListing {
    /// There is none.
    #[default]
    Absent,
    /// It has the node's addresses.
    Current,
    /// Only its HTTP address is outdated.
    Outdated,
    /// It has another Raft address.
    Moved,
}

/// What a node knows of a leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum LeaderState {
    /// This node leads with a quorum, or hears from a leader.
    Live,
    /// There may be an election.
    #[default]
    Unknown,
    /// There has been none for longer than an election takes.
    Silent,
}

/// How another founder has responded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Founder {
    /// It has no log, and waits.
    Empty,
    /// It has no log, but may be about to get one.
    Busy,
    /// It has a log.
    InCluster,
}

/// The result of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// It has succeeded. An admission names the cluster's incarnation.
    Accepted(Option<Incarnation>),
    /// It can never succeed.
    Rejected,
    /// A leader that a quorum has confirmed doesn't have this node as a member.
    NotMember,
    /// No leader has responded. This many of the node's voters belong to another incarnation.
    NoLeader {
        /// The number of such voters.
        foreign: usize,
    },
    /// It may succeed later.
    Failed,
}

/// What a node has learned.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LifecycleEvent {
    /// The current state of its log.
    Observed(Observation),
    /// The responses of the other founders, by id.
    Discovered(BTreeMap<NodeId, Founder>),
    /// The result of any other task.
    Finished(Outcome),
}

impl StartupPlan {
    /// Whether this node starts the cluster, given the responses of the other founders. Silence proves nothing, so all
    /// must have responded. A node that finds as many others isn't among the founders, who would never poll it.
    pub fn may_found(&self, others: &BTreeMap<NodeId, Founder>) -> bool {
        self.founders.is_some_and(|founders| others.len() + 1 == founders)
            && others.iter().all(|(id, founder)| *id > self.id && *founder == Founder::Empty)
    }
}

/// The state of one node's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Lifecycle {
    plan: StartupPlan,
    record: LifecycleRecord,
    observed: Observation,
    phase: Phase,
    task: Option<Task>,
    /// Whether the last attempt to restore has succeeded.
    is_restored: bool,
}

impl Lifecycle {
    /// A node that has just started.
    pub fn new(plan: StartupPlan, record: LifecycleRecord) -> Lifecycle {
        let observed = Observation::default();
        Lifecycle { plan, record, observed, phase: Phase::Starting, task: None, is_restored: false }
    }

    /// Advances the state.
    pub fn step(&mut self, evidence: LifecycleEvent) {
        match evidence {
            LifecycleEvent::Observed(observed) => self.observed = observed,
            LifecycleEvent::Discovered(others) => self.discovered(&others),
            LifecycleEvent::Finished(outcome) => self.finished(outcome),
        }
        if self.phase == Phase::Starting {
            self.start();
        }
        if self.observed.has_log {
            self.follow_log();
        }
        if matches!(self.phase, Phase::Founding | Phase::Joining | Phase::Member | Phase::Removed)
            && self.task != Some(Task::Found)
        {
            self.task = self.membership_task();
        }
    }

    fn start(&mut self) {
        let Lifecycle { plan, observed, .. } = *self;
        if !observed.has_log {
            return match plan.has_join {
                false if plan.non_voter => self.refuse(Refusal::NonVoterAlone),
                false if self.record.is_joiner && !plan.takes_over => self.refuse(Refusal::NeverJoined),
                _ => self.become_empty(),
            };
        }
        // The clone of a lone node is a cluster of its own.
        match observed.other_members > 0 && observed.listing == MemberListing::Moved {
            true => (self.phase, self.task) = (Phase::Checking, Some(Task::CheckAddress)),
            false => self.check_peers(),
        }
    }

    /// A node that needs other votes learns of another cluster when it asks for them. A sole voter has to look.
    fn check_peers(&mut self) {
        let Observation { other_members, other_voters, has_removed_members, was_recovered, .. } =
            self.observed;
        let is_due = match other_members {
            // A node that once had peers may have outlived those that `--join` names.
            0 => self.plan.has_join && !self.record.had_peers && !has_removed_members && !was_recovered,
            _ => other_voters == 0,
        };
        (self.phase, self.task) =
            if is_due { (Phase::Checking, Some(Task::CheckPeers)) } else { (self.open_phase(), None) };
    }

    fn become_empty(&mut self) {
        let task = if self.plan.founders.is_some() { Task::Discover } else { Task::RequestAdmission };
        (self.phase, self.task, self.is_restored) = (Phase::Empty, Some(task), false);
    }

    fn refuse(&mut self, refusal: Refusal) {
        (self.phase, self.task) = (Phase::Refused(refusal), None);
    }

    /// The phase in which the node takes part in Raft.
    fn open_phase(&self) -> Phase {
        match self.record.entering {
            Some(Entrance::Founder) => Phase::Founding,
            Some(Entrance::Joiner) => Phase::Joining,
            None => Phase::Member,
        }
    }

    fn enter(&mut self, entrance: Entrance, incarnation: Option<Incarnation>) {
        let wants_vote = !self.plan.non_voter;
        self.record = LifecycleRecord {
            entering: Some(entrance),
            wants_vote,
            had_peers: false,
            incarnation,
            ..self.record
        };
        (self.phase, self.task) = (self.open_phase(), (entrance == Entrance::Founder).then_some(Task::Found));
    }

    fn discovered(&mut self, others: &BTreeMap<NodeId, Founder>) {
        if self.task != Some(Task::Discover) {
            return;
        }
        if !self.plan.may_found(others) {
            self.become_empty();
            if others.values().any(|founder| *founder == Founder::InCluster) {
                self.task = Some(Task::RequestAdmission);
            }
        } else if self.is_restored {
            self.enter(Entrance::Founder, None);
        } else {
            (self.phase, self.task) = (Phase::Restoring, Some(Task::Restore));
        }
    }

    fn finished(&mut self, outcome: Outcome) {
        let Some(task) = self.task else { return };
        match (task, outcome) {
            (_, Outcome::Rejected) => self.refuse(Refusal::Rejected),
            (_, Outcome::NoLeader { foreign }) if self.is_outvoted_by(foreign) => {
                self.refuse(Refusal::Rejected)
            }
            (Task::RequestAdmission, Outcome::Accepted(incarnation)) => {
                self.enter(Entrance::Joiner, incarnation)
            }
            // A cluster without a quorum admits no node, and its last members may lose their disks, too.
            (Task::RequestAdmission, _) => self.become_empty(),
            (Task::Join, Outcome::NoLeader { .. }) if !self.observed.has_log => self.become_empty(),
            (Task::Restore, _) => {
                (self.task, self.is_restored) =
                    (Some(Task::Discover), matches!(outcome, Outcome::Accepted(_)));
            }
            (Task::CheckAddress, Outcome::Accepted(_)) => self.check_peers(),
            (Task::Found | Task::CheckPeers, Outcome::Accepted(_)) => {
                (self.phase, self.task) = (self.open_phase(), None);
            }
            (Task::Announce, Outcome::NotMember) => self.phase = Phase::Removed,
            _ => {}
        }
    }

    /// Whether this node is the stranger: it has just started, and its cluster can't have a quorum without the voters
    /// that belong to another incarnation.
    fn is_outvoted_by(&self, foreign: usize) -> bool {
        let has_quorum_without = self.voters().saturating_sub(foreign) >= majority_of(self.voters());
        !self.observed.has_caught_up && self.observed.has_log && foreign > 0 && !has_quorum_without
    }

    fn follow_log(&mut self) {
        let observed = self.observed;
        self.record.incarnation = observed.incarnation.or(self.record.incarnation);
        self.record.wants_vote = observed.is_voter || self.record.wants_vote && !self.plan.non_voter;
        self.record.had_peers |= observed.other_members > 0;
        let has_entered = match self.phase {
            Phase::Founding => {
                let has_majority = self.voters() >= majority_of(self.plan.founders.unwrap_or(1));
                (has_majority || observed.was_recovered)
                    && observed.is_committed
                    && observed.incarnation.is_some()
            }
            Phase::Joining => {
                observed.has_caught_up && observed.listing != MemberListing::Absent && !self.lacks_vote()
            }
            _ => false,
        };
        if has_entered {
            (self.record.entering, self.phase) = (None, Phase::Member);
        }
        match self.phase {
            // The first entries arrived just as the node gave up on the leader that had admitted it.
            Phase::Empty | Phase::Restoring => self.phase = self.open_phase(),
            Phase::Removed if observed.leader == LeaderState::Live => self.phase = self.open_phase(),
            _ => {}
        }
    }

    /// The task that corrects this node's entry in the membership. A silent leader is asked too, as Raft sends nothing
    /// to a node that isn't a member.
    fn membership_task(&self) -> Option<Task> {
        let Observation { listing, leader, .. } = self.observed;
        let is_joining = self.phase == Phase::Joining;
        if self.observed.is_voter && self.observed.other_voters == 0 && leader != LeaderState::Live {
            // The only voter is about to elect itself.
            return None;
        }
        let is_due = match listing {
            MemberListing::Outdated | MemberListing::Moved => return Some(Task::Announce),
            MemberListing::Current => self.lacks_vote(),
            MemberListing::Absent => is_joining,
        };
        (is_due || leader == LeaderState::Silent).then_some(if is_joining {
            Task::Join
        } else {
            Task::Announce
        })
    }

    fn voters(&self) -> usize {
        self.observed.other_voters + usize::from(self.observed.is_voter)
    }

    fn lacks_vote(&self) -> bool {
        self.wants_vote() && !self.observed.is_voter
    }

    /// The flags.
    pub fn plan(&self) -> StartupPlan {
        self.plan
    }

    /// The current phase.
    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// What must be stored before the node acts on this state.
    pub fn record(&self) -> LifecycleRecord {
        self.record
    }

    /// What should be running.
    pub fn task(&self) -> Option<Task> {
        self.task.filter(|_| !self.observed.is_stopping)
    }

    /// What the node may do in Raft.
    pub fn participation(&self) -> Participation {
        let is_active = matches!(self.phase, Phase::Founding | Phase::Joining | Phase::Member);
        // A founder without its log has no incarnation, so any cluster could send it entries or get its vote.
        let is_installing = self.phase == Phase::Founding && !self.observed.has_log;
        let is_open = is_active && !is_installing || self.phase == Phase::Removed;
        Participation {
            is_open,
            may_campaign: is_active && !self.observed.is_stopping,
            // Without a log, the record is that of a cluster which the node has left behind.
            incarnation: self.record.incarnation.filter(|_| is_open || self.observed.has_log),
        }
    }

    /// How this node responds to the other founders.
    pub fn as_founder(&self) -> Founder {
        match self.phase {
            _ if self.observed.has_log => Founder::InCluster,
            Phase::Empty => Founder::Empty,
            _ => Founder::Busy,
        }
    }

    /// Whether the node has a log, and takes part in Raft.
    pub fn is_in_cluster(&self) -> bool {
        self.observed.has_log && self.participation().is_open
    }

    /// Whether the node admits others while it leads. They must learn the incarnation before their first entry.
    pub fn admits_nodes(&self) -> bool {
        self.phase != Phase::Founding || self.record.incarnation.is_some()
    }

    /// Whether the node grants leases while it leads. A founder alone would acknowledge commits that have one copy.
    pub fn grants_leases(&self) -> bool {
        matches!(self.phase, Phase::Joining | Phase::Member)
    }

    /// Whether the node asks for a vote when it has none.
    pub fn wants_vote(&self) -> bool {
        !self.plan.non_voter && (self.record.wants_vote || self.plan.has_join)
    }

    /// Whether a stopping node asks the leader to demote it, so that the one other voter can write alone. It does so
    /// without a vote too, as its promotion may be under way. A founder doesn't: the other voter would grant leases.
    pub fn lends_vote(&self) -> bool {
        let Observation { is_voter, other_voters, .. } = self.observed;
        matches!(self.phase, Phase::Joining | Phase::Member)
            && other_voters == 1
            && (is_voter || self.wants_vote())
    }

    /// Whether clients should be sent to this node.
    pub fn is_ready(&self) -> bool {
        self.phase == Phase::Member && self.observed.has_caught_up
    }

    /// Whether an app may start on the local replicas if there is no quorum: they were current at some time.
    pub fn may_start_app_without_quorum(&self) -> bool {
        matches!(self.phase, Phase::Member | Phase::Checking | Phase::Removed)
            && self.record.entering.is_none()
    }
}

impl Phase {
    /// The phase's name, in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            Phase::Starting => "starting",
            Phase::Empty => "empty",
            Phase::Restoring => "restoring",
            Phase::Founding => "founding",
            Phase::Joining => "joining",
            Phase::Checking => "checking",
            Phase::Member => "member",
            Phase::Removed => "removed",
            Phase::Refused(_) => "refused",
        }
    }
}

#[cfg(test)]
mod model;
