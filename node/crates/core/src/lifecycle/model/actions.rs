//! What can happen in the model, and what must hold afterwards.

use super::world::{Address, Archive, COPY, Disk, Log, Machine, Process, Stop, World};
use super::{Fault, GOAL, INVARIANTS, Invariant, Safeguard, Scenario};
use crate::lifecycle::{
    Lifecycle, LifecycleEvent, LifecycleRecord, MemberListing, Outcome, Phase, StartupPlan, Task,
};
use quire_raft::Incarnation;
use stateright::{Model, Property};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

/// The ids at the first three addresses. A new id is lower than all of them.
const IDS: [u8; 3] = [2, 4, 8];
const NEW_ID: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Action {
    /// A node that is down starts, also after a refusal, as under systemd.
    Start(Address),
    Run {
        at: Address,
        peer: Option<Address>,
    },
    Finish(Address),
    Campaign(Address),
    Replicate {
        from: Address,
        to: Address,
    },
    /// The entries arrive after the receiver has taken a task's result, and before that has closed it.
    ReplicateDuringFinish {
        from: Address,
        to: Address,
    },
    StepDown(Address),
    BeginEpoch(Address),
    Promote(Address),
    LendVote(Address),
    ContinueAlone(Address),
    Exit(Address),
    Heal,
    Write(Address),
    Upload(Address),
    DeliverLateManifest,
    Inject(Fault, Address),
}

impl Scenario {
    /// A disk of the first cluster, whose voters and members are at the first addresses.
    fn member(at: Address, (voters, members): (usize, usize)) -> Disk {
        let mut log =
            Log { cluster: 1, has_epoch: true, voters: IDS[..voters].iter().sum(), ..Log::default() };
        log.listed[..members].copy_from_slice(&IDS[..members]);
        let record = LifecycleRecord { incarnation: Incarnation::decode(1), ..LifecycleRecord::default() };
        Disk { id: IDS[at], record, term: 0, log: Some(log) }
    }

    fn start(&self, world: &mut World, at: Address) {
        let Machine { disk, process } = &mut world.machines[at];
        let has_join = self.bootstraps || disk.id != IDS[0];
        let founders = if self.bootstraps { Some(self.nodes) } else { (!has_join).then_some(1) };
        let non_voter = self.has_replica && disk.id == IDS[1];
        let plan = StartupPlan { id: disk.id.into(), founders, has_join, non_voter, takes_over: false };
        let lifecycle = Lifecycle::new(plan, LifecycleRecord { is_joiner: has_join, ..disk.record });
        *process = Some(Process { lifecycle, response: None, leader: None, stop: None, claim: 0 });
        world.stopped &= !disk.id;
    }

    /// The actions that need no fault and no client.
    fn progress(&self, world: &World, actions: &mut Vec<Action>) {
        actions.extend(world.isolated.map(|_| Action::Heal));
        for at in 0..4 {
            let Some(process) = world.running(at) else {
                actions.extend((world.id(at) != 0).then_some(Action::Start(at)));
                continue;
            };
            match process.lifecycle.task() {
                None => {}
                Some(_) if process.response.is_some() => actions.push(Action::Finish(at)),
                Some(task @ (Task::RequestAdmission | Task::Join | Task::Announce)) => {
                    let (peers, before) =
                        ((0..4).filter(|peer| self.responds(world, *peer, at, task)), actions.len());
                    actions.extend(peers.map(|peer| Action::Run { at, peer: Some(peer) }));
                    actions.extend((actions.len() == before).then_some(Action::Run { at, peer: None }));
                }
                Some(_) => actions.push(Action::Run { at, peer: None }),
            }
            match process.stop {
                Some(Stop::Begun) => actions.push(Action::LendVote(at)),
                Some(Stop::Ending { .. }) => actions.push(Action::Exit(at)),
                None => {}
            }
            actions.extend(self.may_continue_alone(world, at).then_some(Action::ContinueAlone(at)));
            let Some(log) = world.log(at) else { continue };
            let Some(leader) = process.leader else {
                let may_campaign =
                    log.voters & world.id(at) != 0 && self.participation(world, at).may_campaign;
                actions.extend((may_campaign && !self.has_leader(world, at)).then_some(Action::Campaign(at)));
                continue;
            };
            let lags = |to: &Address| leader.matched & world.id(*to) == 0 && self.follows(world, *to, at);
            for to in (0..4).filter(lags) {
                actions.push(Action::Replicate { from: at, to });
                if world.running(to).unwrap().response.is_some() {
                    actions.push(Action::ReplicateDuringFinish { from: at, to });
                }
            }
            let is_ahead = |to: Address| {
                world.machines[to].disk.term > world.machines[at].disk.term && self.delivers(world, at, to)
            };
            actions.extend((0..4).any(is_ahead).then_some(Action::StepDown(at)));
            actions.extend((!log.has_epoch).then_some(Action::BeginEpoch(at)));
            actions.extend((log.is_committed && leader.candidate != 0).then_some(Action::Promote(at)));
        }
    }

    fn is_possible(&self, world: &World, fault: Fault, at: Address) -> bool {
        let process = world.running(at);
        match fault {
            Fault::Crash => process.is_some(),
            Fault::Stop => process.is_some_and(|process| process.stop.is_none()),
            Fault::Isolate => process.is_some() && world.isolated.is_none(),
            Fault::Timeout => process
                .is_some_and(|process| process.lifecycle.task().is_some_and(|task| task != Task::Found)),
            Fault::Wipe => world.id(at) != 0,
            Fault::WipeWithNewId => world.id(at) != 0 && world.ids(|_| true) & NEW_ID == 0,
            Fault::ReturnVolume { .. } => at == 2 && world.returned_late.is_none(),
            Fault::Clone | Fault::Move | Fault::RecoverCopy => {
                at != COPY && world.log(at).is_some() && world.id(COPY) == 0
            }
            Fault::RemoveLast => {
                let is_idle = world.leader(at).is_some_and(|leader| !leader.is_promoting);
                at != 2 && is_idle && world.log(at).is_some_and(|log| log.is_committed && log.listed[2] != 0)
            }
        }
    }

    fn inject(&self, world: &mut World, fault: Fault, at: Address) {
        (world.faults, world.stopped) = (world.faults + 1, 0);
        let disk = match fault {
            Fault::Crash => return world.machines[at].process = None,
            Fault::Stop => return world.process(at).stop = Some(Stop::Begun),
            Fault::Isolate => return world.isolated = Some(at),
            Fault::RemoveLast => return self.remove(world, at, 2, false),
            Fault::Timeout => {
                let process = world.process(at);
                process.response = Some(match process.lifecycle.task() {
                    Some(Task::Discover) => LifecycleEvent::Discovered(BTreeMap::new()),
                    Some(Task::Restore) => LifecycleEvent::Finished(Outcome::Failed),
                    _ => LifecycleEvent::Finished(Outcome::NoLeader { foreign: 0 }),
                });
                return;
            }
            Fault::Clone => return world.machines[COPY].disk = world.machines[at].disk,
            Fault::Move => return world.machines[COPY].disk = std::mem::take(&mut world.machines[at]).disk,
            Fault::RecoverCopy => {
                // It gets a number of its own, for its epoch, and as it exchanges no messages with the others.
                world.clusters += 1;
                let (mut disk, cluster) = (world.machines[at].disk, world.clusters);
                let (listed, voters) = ([0, 0, 0, disk.id], disk.id);
                disk.log = disk.log.map(|log| Log { cluster, listed, voters, ..log });
                disk.record.incarnation = Incarnation::decode(cluster.into());
                return world.machines[COPY].disk = disk;
            }
            Fault::Wipe => Disk { id: world.id(at), ..Disk::default() },
            Fault::WipeWithNewId => Disk { id: NEW_ID, ..Disk::default() },
            Fault::ReturnVolume { is_only_voter } => {
                let has_polled = |process: &Process| {
                    let is_repolled =
                        process.lifecycle.task() == Some(Task::Discover) && process.response.is_some();
                    process.lifecycle.task() == Some(Task::Found)
                        || process.lifecycle.is_restored && is_repolled
                };
                world.returned_late = Some(world.ids(|at| world.running(at).is_some_and(has_polled)) != 0);
                let mut disk = Self::member(at, (3, 3));
                disk.log.as_mut().unwrap().voters &= if is_only_voter { disk.id } else { !0 };
                disk
            }
        };
        world.lost_disks += u8::from(world.log(at).is_some());
        world.machines[at] = Machine { disk, process: None };
    }

    fn apply(&self, world: &mut World, action: Action) {
        match action {
            Action::Start(at) => self.start(world, at),
            Action::Run { at, peer } => self.run(world, at, peer),
            Action::Finish(at) => self.finish(world, at),
            Action::Campaign(at) => self.campaign(world, at, false),
            Action::Replicate { from, to } => world.replicate(from, to),
            Action::ReplicateDuringFinish { from, to } => {
                self.finish(world, to);
                world.replicate(from, to);
            }
            Action::StepDown(at) => world.process(at).leader = None,
            Action::BeginEpoch(at) => world.append(at, |log| log.has_epoch = true),
            Action::Promote(at) => self.promote(world, at),
            Action::LendVote(at) => self.lend_vote(world, at),
            Action::ContinueAlone(at) => self.continue_alone(world, at),
            Action::Exit(at) => {
                let is_clean = world.process(at).stop == Some(Stop::Ending { is_clean: true });
                (world.machines[at].process, world.stopped) = (None, if is_clean { world.id(at) } else { 0 });
            }
            Action::Heal => world.isolated = None,
            Action::Write(at) => {
                world.has_proposed = true;
                world.append(at, |log| log.has_write = true);
            }
            Action::Upload(at) => self.upload(world, at),
            Action::DeliverLateManifest => {
                world.archive.manifest = std::mem::take(&mut world.archive.late_manifest)
            }
            Action::Inject(fault, at) => self.inject(world, fault, at),
        }
        self.propagate(world);
        let Archive { manifest, record, completed, .. } = world.archive;
        world.require(Invariant::TakeoverIsFinal, if record == 0 { manifest } else { record } >= completed);
        // Restorers or candidates that keep overtaking each other would make the search endless.
        let newest =
            world.machines.iter().fold(world.clusters, |newest, machine| newest.max(machine.disk.term));
        world.require(Invariant::ClusterRecovers, newest <= 2 + 2 * world.faults);
        if world.lost_disks == 0 && world.returned_late.is_none() {
            let is_removed =
                |at| (0..4).any(|peer| world.log(peer).is_some_and(|log| log.removed & world.id(at) != 0));
            let refused = world.ids(|at| world.is_refused(at) && !is_removed(at));
            world.require(Invariant::RefusalHasACause, refused & !world.id(COPY) == 0);
        }
        if world.acknowledged != 0 && world.lost_disks == 1 {
            let copies = world.ids(|at| world.log(at).is_some_and(|log| log.has_write));
            world.require(Invariant::CommitsAreKept, copies != 0 || world.may_have_one_copy);
        }
        if world.stopped != 0 {
            let voters = |at| world.leader(at).and(world.log(at)).map_or(0, |log| log.voters);
            world.require(Invariant::StopKeepsWrites, (voters(0) | voters(1)) & world.stopped == 0);
        }
    }

    /// Whether a leader takes writes, and each node is ready with the vote that it wants, or says why not.
    pub(super) fn is_healthy(&self, world: &World) -> bool {
        let is_settled = |Machine { disk, process }: &Machine| match process {
            None => disk.id == 0,
            Some(Process { lifecycle, stop, .. }) => {
                let is_listed = lifecycle.observed.listing == MemberListing::Current;
                matches!(lifecycle.phase(), Phase::Refused(_) | Phase::Removed)
                    || lifecycle.phase() == Phase::Restoring && self.has_too_few_founders(lifecycle.plan())
                    || lifecycle.is_ready() && is_listed && !lifecycle.lacks_vote() && stop.is_none()
            }
        };
        world.machines.iter().all(is_settled)
            && (0..4).any(|at| self.takes_writes(world, at) && self.is_confirmed(world, at))
    }

    fn takes_writes(&self, world: &World, at: Address) -> bool {
        world.running(at).is_some_and(|Process { leader, lifecycle, .. }| {
            leader.is_some() && (lifecycle.grants_leases() || self.lacks(Safeguard::FounderGrantsNoLease))
        })
    }

    /// Whether only an operator can help: the newest cluster has lost the disks of a quorum, two clusters have one each,
    /// or all other founders have lost their disks before the first promotion. With a witness, one member of an open
    /// pair is enough.
    fn needs_operator(&self, world: &World) -> bool {
        if world.lost_disks == 0 && world.returned_late.is_none() {
            return false;
        }
        let logs = || (0..4).filter_map(|at| world.log(at));
        let Some(newest) = logs().max_by_key(|log| (log.cluster, log.position)) else { return false };
        let is_intact = |log: &Log| {
            log.is_quorum(world.ids(|at| world.log(at).is_some_and(|own| own.cluster == log.cluster)))
        };
        let could_win = |at| world.log(at).is_some() && world.machines[at].disk.record.entering.is_none();
        !is_intact(newest) && world.ids(could_win) & world.open == 0
            || logs().any(|log| log.cluster != newest.cluster && is_intact(log))
            || world.lost_disks > 1 && (0..3).filter(|at| world.is_refused(*at)).count() == self.nodes - 1
    }

    /// Whether some sequence of actions without faults leads to a healthy cluster. Stateright's own `eventually` doesn't
    /// see a cycle, such as a task that is retried forever.
    fn can_recover(&self, world: &World, visited: &mut BTreeSet<u64>) -> bool {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(world);
        if self.recovering.lock().unwrap().contains(&hash) {
            return true;
        }
        let mut actions = Vec::new();
        self.progress(world, &mut actions);
        let mut next = actions.into_iter().filter_map(|action| self.next_state(world, action));
        let recovers = world.is_excluded
            || world.violated.is_some()
            || self.is_healthy(world)
            || self.needs_operator(world)
            || visited.insert(hash) && next.any(|next| self.can_recover(&next, visited));
        if recovers {
            self.recovering.lock().unwrap().insert(hash);
        }
        recovers
    }
}

impl Model for Scenario {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let mut world = World { clusters: 1, ..World::default() };
        if self.has_archive {
            world.archive = Archive { manifest: 1, late_manifest: 1, ..Archive::default() };
        }
        let members = self.voters + usize::from(self.has_replica);
        for (at, id) in IDS.into_iter().enumerate().take(self.nodes) {
            let disk = if at < members { Self::member(at, (self.voters, members)) } else { Disk::default() };
            world.machines[at].disk = Disk { id, ..disk };
            self.apply(&mut world, Action::Start(at));
        }
        if members > 0 {
            self.apply(&mut world, Action::Campaign(0));
            (1..members).for_each(|to| self.apply(&mut world, Action::Replicate { from: 0, to }));
        }
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        if world.violated.is_some() {
            return;
        }
        self.progress(world, actions);
        actions.extend((world.archive.late_manifest != 0).then_some(Action::DeliverLateManifest));
        if world.leader(COPY).is_some() && self.has_archive && world.archive.manifest == 1 {
            actions.push(Action::Upload(COPY));
        }
        for at in 0..4 {
            if self.has_write && !world.has_proposed && self.takes_writes(world, at) {
                actions.push(Action::Write(at));
            }
            if world.faults < self.max_faults {
                let faults = self.faults.iter().filter(|fault| self.is_possible(world, **fault, at));
                actions.extend(faults.map(|fault| Action::Inject(*fault, at)));
            }
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        self.apply(&mut next, action);
        (next != *world).then_some(next)
    }

    fn within_boundary(&self, world: &World) -> bool {
        !world.is_excluded
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let holds = Property::always(INVARIANTS, |scenario: &Self, world: &World| {
            let is_checked = |invariant| scenario.only.is_none_or(|only| only == invariant);
            !world.violated.is_some_and(is_checked)
                && (!is_checked(Invariant::ClusterRecovers)
                    || scenario.can_recover(world, &mut BTreeSet::new()))
        });
        let goal = Property::sometimes(GOAL, |scenario: &Self, world: &World| {
            (scenario.goal)(world) && scenario.is_healthy(world)
        });
        if self.only.is_some() { vec![holds] } else { vec![holds, goal] }
    }
}
