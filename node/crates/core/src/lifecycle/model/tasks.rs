//! The model of a node's tasks, and of the peers that serve them. It follows `engine/src/cluster` and
//! `engine/src/uploader/bootstrap.rs`.

use super::world::{Address, Log, Stop, World};
use super::{Invariant, Safeguard, Scenario};
use crate::lifecycle::{Founder, LifecycleEvent, Outcome, StartupPlan, Task};
use crate::owner_lease::OwnerLease;
use quire_raft::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

const ACCEPTED: Outcome = Outcome::Accepted(None);

impl Scenario {
    /// Runs a step of a node's task. `peer` is the node whose response arrives first, if the task asks a leader.
    pub(super) fn run(&self, world: &mut World, at: Address, peer: Option<Address>) {
        let lifecycle = world.process(at).lifecycle;
        let evidence = match (lifecycle.task().unwrap(), peer) {
            (Task::Discover, _) => Some(LifecycleEvent::Discovered(self.poll(world, at))),
            (Task::Restore, _) => self.restore(world, at).map(LifecycleEvent::Finished),
            (Task::Found, _) => Some(LifecycleEvent::Finished(found(world, at))),
            (Task::CheckPeers, _) => Some(LifecycleEvent::Finished(ACCEPTED)),
            (Task::CheckAddress, _) => Some(LifecycleEvent::Finished(self.check_address(world, at))),
            (task, Some(peer)) => self.serve(world, peer, at, task).map(LifecycleEvent::Finished),
            (_, None) => Some(LifecycleEvent::Finished(self.no_leader(world, at))),
        };
        // A result that changes nothing only makes the node try again.
        world.process(at).response = evidence.filter(|evidence| {
            let mut after = lifecycle;
            after.step(evidence.clone());
            after != lifecycle
        });
    }

    /// Passes a task's result to the state machine.
    pub(super) fn finish(&self, world: &mut World, at: Address) {
        let process = world.process(at);
        process.lifecycle.step(process.response.take().unwrap());
        let lifecycle = &mut process.lifecycle;
        if self.lacks(Safeguard::PollFollowsRestore) && lifecycle.is_restored {
            let others = (1..self.nodes as NodeId).map(|other| (NodeId::MAX - other, Founder::Empty));
            lifecycle.step(LifecycleEvent::Discovered(others.collect()));
        }
        if !lifecycle.is_restored {
            process.claim = 0;
        }
    }

    fn poll(&self, world: &World, at: Address) -> BTreeMap<NodeId, Founder> {
        let response = |peer| match world.running(peer).filter(|_| world.reaches(at, peer)) {
            Some(process) => match process.lifecycle.as_founder() {
                Founder::Busy if self.lacks(Safeguard::BusyFounderIsNotEmpty) => Some(Founder::Empty),
                founder => Some(founder),
            },
            None => self.lacks(Safeguard::SilentFounderIsNotEmpty).then_some(Founder::Empty),
        };
        let peers = (0..self.nodes).filter(|peer| *peer != at && self.bootstraps);
        peers.filter_map(|peer| Some((world.id(peer).into(), response(peer)?))).collect()
    }

    /// Claims the archive in one step, and records the takeover in the next.
    fn restore(&self, world: &mut World, at: Address) -> Option<Outcome> {
        if world.archive.manifest == 0 {
            return Some(ACCEPTED);
        }
        let (plan, claim) = (world.process(at).lifecycle.plan(), world.process(at).claim);
        if !plan.may_found(&self.poll(world, at)) || claim != 0 && claim != world.clusters {
            return Some(Outcome::Failed);
        }
        if claim == 0 {
            if self.has_too_few_founders(plan) || !self.may_take_over(world) {
                return Some(Outcome::Failed);
            }
            world.require(Invariant::LiveOwnerKeepsArchive, !self.has_live_owner(world));
            world.clusters += 1;
            (world.process(at).claim, world.archive.manifest) = (world.clusters, world.clusters);
            return None;
        }
        if !self.lacks(Safeguard::TakeoverIsRecorded) {
            world.archive.record = claim;
        }
        (world.archive.manifest, world.archive.completed) = (claim, claim);
        Some(ACCEPTED)
    }

    /// Whether the manifest of the scenario's running cluster counts more voters than there are founders.
    pub(super) fn has_too_few_founders(&self, plan: StartupPlan) -> bool {
        plan.founders < Some(self.voters) && !self.lacks(Safeguard::RestoreNeedsAllVoters)
    }

    /// Whether the archive's owner has a leader with a quorum, which renews the lease. Otherwise it may end at any time.
    fn has_live_owner(&self, world: &World) -> bool {
        (0..4).any(|at| {
            self.is_confirmed(world, at) && world.log(at).unwrap().cluster == world.archive.manifest
        })
    }

    fn may_take_over(&self, world: &World) -> bool {
        let duration = Duration::from_secs(60);
        // Another machine's clock may be ahead by any amount.
        let seems_old = !self.has_live_owner(world) || self.lacks(Safeguard::OwnerLeaseHasOneClock);
        let age = if seems_old { duration } else { Duration::ZERO };
        OwnerLease { duration, age, unchanged_for: Duration::ZERO }.remaining().is_none()
    }

    /// A recovered node's first upload.
    pub(super) fn upload(&self, world: &mut World, at: Address) {
        if self.may_take_over(world) || self.lacks(Safeguard::RecoveredNodeAwaitsOwnerLease) {
            world.require(Invariant::LiveOwnerKeepsArchive, !self.has_live_owner(world));
            world.archive.manifest = world.log(at).unwrap().cluster;
        }
    }

    fn no_leader(&self, world: &World, at: Address) -> Outcome {
        let Log { voters, listed, .. } = world.log(at).copied().unwrap_or_default();
        let is_foreign = |peer: &Address| {
            voters & listed[*peer] != 0 && world.reaches(at, *peer) && self.is_foreign(world, at, *peer)
        };
        Outcome::NoLeader { foreign: (0..4).filter(is_foreign).count() }
    }

    fn check_address(&self, world: &mut World, at: Address) -> Outcome {
        let (log, id) = (*world.log(at).unwrap(), world.id(at));
        let old = log.listed.iter().position(|listed| *listed == id).unwrap();
        let is_member = |peer| peer != old && log.members() & world.id(peer) != 0 && world.reaches(at, peer);
        if world.ids(|peer| (peer == at || is_member(peer)) && world.reaches(peer, old)) != 0 {
            return Outcome::Rejected;
        }
        if log.voters != id && world.ids(is_member) == 0 {
            return self.no_leader(world, at);
        }
        // The original is down or cut off, and may return; or it is the only voter, and the clone is cut off.
        let is_undetectable = world.running(old).is_none() || world.isolated == Some(old) || log.voters == id;
        world.is_excluded |= world.id(old) == id && is_undetectable;
        ACCEPTED
    }

    /// Whether `peer` gives a response other than "not the leader".
    pub(super) fn responds(&self, world: &World, peer: Address, at: Address, task: Task) -> bool {
        if world.leader(at).is_some() {
            return peer == at;
        }
        world.reaches(at, peer)
            && !self.is_foreign(world, at, peer)
            && (world.leader(peer).is_some() || task == Task::RequestAdmission && self.knows(world, peer, at))
    }

    /// Whether `peer` knows that a node's id has had a log.
    fn knows(&self, world: &World, peer: Address, at: Address) -> bool {
        let voters = world.log(peer).map_or(0, |log| log.voters);
        let replicated = world.leader(peer).map_or(0, |leader| leader.replicated);
        (voters | replicated) & world.id(at) != 0 && !self.lacks(Safeguard::LostDiskIsRefused)
    }

    /// Serves a request about the membership. It waits while an entry is uncommitted, or a voter is being promoted.
    fn serve(&self, world: &mut World, peer: Address, at: Address, task: Task) -> Option<Outcome> {
        if task == Task::RequestAdmission && self.knows(world, peer, at) {
            return Some(Outcome::Rejected);
        }
        let (log, leader, id) = (*world.log(peer)?, world.leader(peer)?, world.id(at));
        let admits =
            world.process(peer).lifecycle.admits_nodes() || self.lacks(Safeguard::EpochPrecedesAdmission);
        if !self.is_confirmed(world, peer) || task != Task::Announce && !admits {
            return Some(Outcome::Failed);
        }
        if !log.is_committed || leader.is_promoting {
            return None;
        }
        let old = log.listed.iter().position(|listed| *listed == id);
        match (task, old) {
            (Task::Announce, None) => return Some(Outcome::NotMember),
            _ if log.removed & id != 0 => return Some(Outcome::Rejected),
            (Task::RequestAdmission, _) => {
                return Some(Outcome::Accepted(self.participation(world, peer).incarnation));
            }
            (Task::Join, Some(_)) if self.lacks(Safeguard::JoinIsRepeated) => return None,
            (_, Some(old)) if old == at => {}
            (_, Some(old)) if world.reaches(peer, old) => return Some(Outcome::Rejected),
            (_, Some(old)) => world.append(peer, |log| (log.listed[old], log.listed[at]) = (0, id)),
            (_, None) if log.listed[at] == 0 => world.append(peer, |log| log.listed[at] = id),
            // The node replaces the member that had its address.
            (_, None) => {
                self.remove(world, peer, at, !self.lacks(Safeguard::ReplacementLeavesAVacancy));
                return None;
            }
        }
        if world.process(at).lifecycle.wants_vote() && log.voters & id == 0 {
            world.process(peer).leader.as_mut()?.candidate = id;
        }
        Some(ACCEPTED)
    }

    /// Removes the member at an address, if the others have a quorum without it.
    pub(super) fn remove(&self, world: &mut World, leader: Address, at: Address, is_replaced: bool) {
        let mut log = *world.log(leader).unwrap();
        let old = log.listed[at].into();
        log.update_intended(|intended| {
            if is_replaced {
                intended.vacate(old);
            }
        });
        let id = std::mem::take(&mut log.listed[at]);
        (log.voters, log.removed) = (log.voters & !id, log.removed | id);
        if log.is_quorum(world.ids(|other| other == leader || self.follows(world, other, leader))) {
            world.append(leader, |own| *own = Log { position: own.position, is_committed: false, ..log });
        }
    }

    /// Greets a leader's candidate in one step, and promotes it in the next.
    pub(super) fn promote(&self, world: &mut World, at: Address) {
        let mut leader = world.leader(at).unwrap();
        let id = leader.candidate;
        let is_fit = |peer| {
            world.reaches(at, peer)
                && (world.running(peer).unwrap().stop.is_none()
                    || self.lacks(Safeguard::StoppingNodeIsNotPromoted))
        };
        let was_promoting = leader.is_promoting;
        leader.is_promoting = !was_promoting && world.ids(is_fit) & leader.replicated & id != 0;
        leader.candidate = if leader.is_promoting { id } else { 0 };
        world.process(at).leader = Some(leader);
        if was_promoting {
            world.append(at, |log| {
                log.update_intended(|intended| intended.add(id.into()));
                log.voters |= id & log.members();
            });
        }
    }

    /// Whether the leader opens a committed membership in the witness.
    pub(super) fn opens(&self, log: &Log) -> bool {
        self.has_witness
            && log.voters.count_ones() == 2
            && (log.intended_voters().count == 2 || self.lacks(Safeguard::OnlyAClusterOfTwoHasAWitness))
    }

    /// Whether a voter has lost its peer, and would win.
    pub(super) fn may_continue_alone(&self, world: &World, at: Address) -> bool {
        world.open & world.id(at) != 0
            && world.log(at).is_some_and(|log| log.voters == world.open)
            && world.is_member(at)
            && world.running(at).is_some_and(|process| process.stop.is_none())
            && world.ids(|peer| self.delivers(world, at, peer)) & world.open == 0
    }

    /// The fence and the append. The winner's election is an ordinary one.
    pub(super) fn continue_alone(&self, world: &mut World, at: Address) {
        if !self.lacks(Safeguard::WitnessChoosesOneVoter) {
            world.open = 0;
        }
        world.process(at).leader = None;
        let disk = &mut world.machines[at].disk;
        disk.term += 1;
        let log = disk.log.as_mut().unwrap();
        // A real pair has stored the setting before its promotion.
        log.update_intended(|_| ());
        *log = Log { position: (disk.term, 0), is_committed: false, voters: disk.id, is_won: true, ..*log };
    }

    /// A step of a stopping node: with one other voter, it transfers the leadership, or lends its vote.
    pub(super) fn lend_vote(&self, world: &mut World, at: Address) {
        let (id, lifecycle) = (world.id(at), world.process(at).lifecycle);
        let voters = world.log(at).map_or(0, |log| log.voters);
        let other = (0..self.nodes).find(|other| *other != at && voters & world.id(*other) != 0);
        let allows_lending = |log: &Log| {
            log.intended_voters().allows_lending() || self.lacks(Safeguard::OnlyAClusterOfTwoLends)
        };
        let Some(other) = other.filter(|other| world.log(*other).is_some_and(allows_lending)) else {
            return world.process(at).stop = Some(Stop::Ending { is_clean: false });
        };
        let lends = lifecycle.lends_vote()
            && (lifecycle.observed.is_voter || !self.lacks(Safeguard::LearnerLendsItsVote));
        let is_clean = lifecycle.observed.other_voters == 1
            && world.running(other).is_some_and(|process| process.stop.is_none())
            && (self.is_confirmed(world, at) || self.is_confirmed(world, other) && world.reaches(at, other));
        if lends && is_clean {
            let Some(leader) = world.leader(other) else { return self.campaign(world, other, true) };
            let log = *world.log(other).unwrap();
            if leader.is_promoting || !log.is_committed {
                return;
            }
            if log.voters & id != 0 {
                world.append(other, |log| {
                    log.update_intended(|_| ());
                    log.voters &= !id;
                });
            }
        }
        world.process(at).stop = Some(Stop::Ending { is_clean });
    }
}

/// Starts a log. A restored one has its epoch from the start.
fn found(world: &mut World, at: Address) -> Outcome {
    world.require(Invariant::RestoreSparesMembers, world.log(at).is_none());
    let is_alone = world.ids(|peer| peer != at && world.log(peer).is_some()) == 0;
    world.require(Invariant::NoSecondCluster, is_alone || world.returned_late == Some(true));
    let (claim, mut listed) = (std::mem::take(&mut world.process(at).claim), [0; 4]);
    listed[at] = world.id(at);
    world.clusters += u8::from(claim == 0);
    let cluster = if claim == 0 { world.clusters } else { claim };
    let intended = world.process(at).lifecycle.plan().founders.unwrap() as u8;
    let log = Log { cluster, has_epoch: claim != 0, listed, voters: listed[at], intended, ..Log::default() };
    world.machines[at].disk.log = Some(log);
    ACCEPTED
}
