//! Injects faults: crashes, partitions, elections, untimely checkpoints, dropped databases and corrupt files.
//!
//! Most seeds inject only a few kinds of fault (swarm testing). They also choose a few rare states: a fault often waits
//! until some replica is in one of them, and then strikes there.

use super::pairs::State;
use super::world::{World, note};
use super::{
    MAIN, OTHER, Options, Rule, check, disk, failover, file_faults, is_broken, ledger, liveness, witness,
};
use crate::maintenance::checkpointer::checkpoint_and_purge;
use crate::runtime::clock;
use quire_node_core::command::Command;
use quire_raft::rng::Rng;
use quire_vfs::format::PageSize;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How long a fault waits for a rare state.
const AIM_TIMEOUT: Duration = Duration::from_millis(700);
/// The faults of a pair last this many times longer, so that many outlast a takeover.
pub(super) const PAIR_TIME_SCALE: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Kill,
    PowerCut,
    LeaderCrash,
    Isolate,
    /// A firewall isolates a node, and rejects its packets.
    Reject,
    Partition,
    Reconnect,
    Election,
    Checkpoint,
    DropOrCreate,
    /// Apps stop writing for a while.
    Lull,
    /// A node is down while the others purge their logs.
    FallBehind,
    /// See [`liveness::stall_log`].
    StalledLog,
    Corrupt,
    Remove,
    Edit,
    Touch,
    Restore,
    /// Only the files of one database are restored.
    Stale,
    Upgrade,
    /// See [`fence_upgraded_leader`]. Seeds don't choose this fault by themselves.
    FencedLeader,
    /// See [`exclude_leader`]. Seeds don't choose this fault by themselves.
    ExcludedLeader,
    /// See [`prefer_unelectable`]. Seeds don't choose this fault by themselves.
    Unelectable,
    /// See [`liveness::narrow_leaders_path`]. Seeds don't choose this fault by themselves.
    NarrowPath,
    /// See [`failover`]. Seeds don't choose this fault by themselves.
    Failover,
    /// The archive's store is down. Seeds don't choose this fault by themselves.
    StoreOutage,
    /// Makes the run one of a [pair](witness). Alone, it stands for [`Fault::PAIR`]. The faults below need it.
    Pair,
    /// See [`witness::fail_one`].
    SingleFailure,
    /// See [`witness::interrupt_takeover`].
    InterruptedTakeover,
    /// See [`witness::flap`].
    Flap,
    /// See [`witness::stop_cleanly`].
    CleanStop,
    /// See [`witness::black_out`].
    Blackout,
    /// The disk of a node's log stalls for some seconds.
    DiskStall,
}

impl Fault {
    /// Faults of processes and the network.
    const PLAIN: [Fault; 10] = [
        Fault::Kill,
        Fault::PowerCut,
        Fault::LeaderCrash,
        Fault::Isolate,
        Fault::Reject,
        Fault::Partition,
        Fault::Reconnect,
        Fault::Election,
        Fault::Checkpoint,
        Fault::DropOrCreate,
    ];
    const RARE: [Fault; 10] = [
        Fault::Lull,
        Fault::FallBehind,
        Fault::StalledLog,
        Fault::Corrupt,
        Fault::Remove,
        Fault::Edit,
        Fault::Touch,
        Fault::Restore,
        Fault::Stale,
        Fault::Upgrade,
    ];
    /// The faults of a pair, with their weights.
    const PAIR: [(Fault, usize); 16] = [
        (Fault::SingleFailure, 8),
        (Fault::InterruptedTakeover, 8),
        (Fault::Flap, 4),
        (Fault::CleanStop, 5),
        (Fault::Blackout, 1),
        (Fault::DiskStall, 3),
        (Fault::StoreOutage, 4),
        (Fault::Kill, 3),
        (Fault::PowerCut, 3),
        (Fault::Isolate, 6),
        (Fault::Reject, 2),
        (Fault::Reconnect, 2),
        (Fault::Election, 3),
        (Fault::FallBehind, 2),
        (Fault::Checkpoint, 1),
        (Fault::DropOrCreate, 1),
    ];

    pub(crate) fn named(names: &str) -> Vec<Fault> {
        let all = || {
            Fault::PLAIN.into_iter().chain(Fault::RARE).chain(Fault::PAIR.map(|(fault, _)| fault)).chain([
                Fault::FencedLeader,
                Fault::ExcludedLeader,
                Fault::Unelectable,
                Fault::NarrowPath,
                Fault::Failover,
                Fault::Pair,
            ])
        };
        names.split(',').filter_map(|name| all().find(|fault| name == format!("{fault:?}"))).collect()
    }

    /// Faults that make a pair of states likely.
    pub(super) fn leading_to((a, b): (State, State)) -> Vec<Fault> {
        let leads = |fault: &Fault| fault.states().iter().any(|state| [a, b].contains(state));
        let rare = Fault::RARE.into_iter().filter(leads).flat_map(|fault| [fault; 2]);
        rare.chain([Fault::Checkpoint, Fault::Election]).collect()
    }

    /// The rare states that this fault leads to.
    fn states(self) -> &'static [State] {
        match self {
            Fault::FallBehind | Fault::StalledLog => &[State::Snapshot],
            Fault::Corrupt => &[State::Corrupt, State::Fenced],
            Fault::Remove => &[State::Removed],
            Fault::Edit => &[State::Edited, State::Transfer],
            Fault::Touch => &[State::CtimeChanged],
            Fault::Restore => &[State::Restored],
            Fault::Stale => &[State::Stale, State::Transfer],
            Fault::Upgrade => &[State::Unverified],
            _ => &[],
        }
    }

    /// Whether this fault happens while a node is down.
    fn is_offline(self) -> bool {
        matches!(self, Fault::Edit | Fault::Touch | Fault::Restore | Fault::Stale | Fault::Upgrade)
    }
}

/// The faults of a run. They have their own random generator, so a shorter run has a prefix of the same faults.
#[derive(Debug)]
pub(crate) struct Nemesis {
    rng: Rng,
    steps: u64,
    /// The kinds to pick from, each repeated according to its weight.
    faults: Vec<Fault>,
    aims: Vec<State>,
    mean_interval_ms: u64,
}

pub(crate) fn create(world: &World, name: &str) {
    let page_size = PageSize::new(ledger::PAGE).unwrap();
    world.command(&Command::CreateDatabase { name: name.into(), page_size });
}

impl Nemesis {
    /// A storm has all plain faults; a swarm has a few of all kinds.
    pub(crate) fn new(rng: &mut Rng, options: &Options, is_storm: bool, is_swarm: bool) -> Nemesis {
        let mut rng = Rng::new(rng.number());
        let steps = (rng.below(25) + if is_storm { 15 } else { 5 * u64::from(is_swarm) }).min(options.steps);
        let mut weights =
            Fault::PLAIN.map(|_| if rng.chance(350) && !is_storm { 0 } else { 1 + rng.index(10) });
        // Favor repeated power cuts, which are otherwise rare.
        if is_broken(Rule::Void) {
            weights = [1, 20, 2, 0, 0, 0, 0, 1, 2, 0];
        }
        let mut faults: Vec<_> =
            Fault::PLAIN.into_iter().zip(weights).flat_map(|(fault, n)| vec![fault; n]).collect();
        let mut aims = Vec::new();
        if is_swarm {
            // Without checkpoints, database files have nothing that could be corrupted.
            faults = vec![Fault::Checkpoint];
            for _ in 0..1 + rng.below(3) {
                let rare = rng.pick(&Fault::RARE);
                faults.extend([rare; 2]);
                aims.extend(rare.states());
                faults.push(rng.pick(&Fault::PLAIN));
                aims.push(rng.pick(&[
                    State::OpenLargeTxn,
                    State::Committing,
                    State::StalledApp,
                    State::FreshRead,
                    State::Leader,
                    State::Election,
                    State::Replaying,
                ]));
            }
            if [Fault::Isolate, Fault::Reject, Fault::Partition].iter().any(|cut| faults.contains(cut)) {
                faults.push(Fault::Reconnect);
            }
        }
        if !options.faults.is_empty() {
            faults.clone_from(&options.faults);
        }
        if faults == [Fault::Pair] {
            faults = Fault::PAIR.into_iter().flat_map(|(fault, n)| vec![fault; n]).collect();
        }
        faults.retain(|fault| *fault != Fault::Pair);
        let mean_interval_ms =
            (20 + rng.below(300)) * if options.is_pair() { PAIR_TIME_SCALE.into() } else { 1 };
        Nemesis { rng, steps, faults, aims, mean_interval_ms }
    }

    pub(crate) fn may_inject(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }

    /// Injects all faults, and counts them in `steps`.
    pub(crate) async fn inject_all(mut self, world: &Arc<World>, steps: &mut u64) {
        note!(world, "faults: {:?}, aimed at {:?}", self.faults, self.aims);
        for _ in 0..self.steps {
            sleep(self.rng.millis(0, 2 * self.mean_interval_ms)).await;
            let rng = Rng::new(self.rng.number());
            *steps += 1;
            self.strike(world, rng).await;
            if world.profile.heals_each_fault {
                let rates = world.rates();
                sleep(self.rng.millis(0, 1000)).await;
                liveness::end_faults(world);
                liveness::repair(world).await;
                liveness::check(world).await;
                *world.rates.lock().unwrap() = rates;
            }
        }
        sleep(self.rng.millis(0, 500)).await;
    }

    /// Chooses a replica: often one that is in a rare state, else any.
    async fn aim(&self, world: &World, rng: &mut Rng) -> (u64, &'static str) {
        let mut nodes = world.nodes();
        rng.shuffle(&mut nodes);
        let name = if rng.chance(800) { MAIN } else { OTHER };
        if !self.aims.is_empty() && rng.chance(600) {
            let state = rng.pick(&self.aims);
            if let Some(node) = wait_for(world, &nodes, name, state).await {
                return (node, name);
            }
        }
        // Only a minority may have faulty files at a time, so prefer a node that may get another fault.
        let faulty = nodes.iter().find(|node| world.may_corrupt(**node)).filter(|_| rng.chance(500));
        (*faulty.unwrap_or(&nodes[0]), name)
    }

    async fn strike(&self, world: &Arc<World>, mut rng: Rng) {
        if self.faults.is_empty() {
            return;
        }
        let (fault, down) = (rng.pick(&self.faults), rng.millis(5, 1200));
        let outage = 4 * down;
        let down = if world.profile.is_pair { PAIR_TIME_SCALE * down } else { down };
        // Otherwise a pair would spend most of its run with one voter.
        if world.profile.is_pair && rng.chance(400) {
            witness::reset(world).await;
        }
        let (node, name) = self.aim(world, &mut rng).await;
        let nodes = world.nodes();
        match fault {
            Fault::Kill => crash(world, node, false, down).await,
            Fault::PowerCut => crash(world, node, true, down).await,
            Fault::LeaderCrash => {
                if let Some(leader) = world.leader() {
                    crash(world, leader, rng.chance(500), down).await;
                }
            }
            Fault::Isolate => {
                // Isolate the leader or another node, in one or both directions.
                let alone = world.leader().filter(|_| rng.chance(500)).unwrap_or(node);
                let ways = rng.below(3);
                let others = || nodes.iter().copied().filter(move |id| *id != alone);
                let out = others().map(|id| (alone, id)).filter(|_| ways != 0);
                let back = others().map(|id| (id, alone)).filter(|_| ways != 1);
                world.cut(out.chain(back));
            }
            Fault::Reject => {
                let alone = world.leader().filter(|_| rng.chance(700)).unwrap_or(node);
                if rng.chance(600) {
                    world.poll_only(alone, Duration::from_millis(1500));
                    sleep(rng.millis(0, 300)).await;
                }
                let others = nodes.iter().filter(|id| **id != alone);
                world.reject(others.flat_map(|id| [(alone, *id), (*id, alone)]));
                sleep(down).await;
                if rng.chance(700) {
                    world.cut([]);
                }
            }
            Fault::Partition => {
                let sides = rng.number();
                let side = |id: u64| sides >> id & 1;
                let pairs = nodes.iter().flat_map(|a| nodes.iter().map(move |b| (*a, *b)));
                world.cut(pairs.filter(|(a, b)| side(*a) != side(*b)));
            }
            Fault::Reconnect => world.cut([]),
            Fault::Election => {
                note!(world, "node {node} triggers an election");
                world.rush(if rng.chance(500) { node } else { world.leader().unwrap_or(node) });
            }
            Fault::Checkpoint if rng.chance(500) => world.close_idle(node),
            Fault::Checkpoint => world.checkpoint(node),
            Fault::DropOrCreate => {
                let id_of = |id: u64| world.live(id)?.node.registry().id_of(OTHER);
                match world.live_nodes().into_iter().find_map(id_of) {
                    Some(database) => world.command(&Command::DropDatabase { database }),
                    None => create(world, OTHER),
                }
                if rng.chance(500) {
                    create(world, OTHER);
                }
            }
            Fault::FencedLeader => fence_upgraded_leader(world, node).await,
            Fault::ExcludedLeader => exclude_leader(world).await,
            Fault::Unelectable => prefer_unelectable(world).await,
            Fault::NarrowPath => liveness::narrow_leaders_path(world, &mut rng).await,
            Fault::Failover => failover::change_leader(world, &mut rng).await,
            Fault::StoreOutage => *world.bucket.down_until.lock().unwrap() = Some(clock::now() + outage),
            Fault::Pair => unreachable!("it only selects the kind of run"),
            Fault::SingleFailure => witness::fail_one(world, node, &mut rng).await,
            Fault::InterruptedTakeover => witness::interrupt_takeover(world, &mut rng).await,
            Fault::Flap => witness::flap(world, node, &mut rng).await,
            Fault::CleanStop => witness::stop_cleanly(world, node, &mut rng).await,
            Fault::Blackout => witness::black_out(world, node).await,
            Fault::DiskStall => {
                world.set_disk_stalled(node, true);
                sleep(2 * down).await;
                world.set_disk_stalled(node, false);
            }
            Fault::Lull => world.lull(down * 2),
            Fault::FallBehind => {
                end(world, node, End::random(world)).await;
                sleep(down).await;
                purge_all(world).await;
                world.start(node);
            }
            Fault::StalledLog => liveness::stall_log(world, &mut rng).await,
            Fault::Corrupt | Fault::Remove => {
                // Sometimes pause the apps, as their next write would expose the fault's effects.
                let is_quiet = rng.chance(300);
                if is_quiet {
                    world.lull(Duration::from_secs(3));
                }
                match fault {
                    Fault::Corrupt => self.corrupt(world, (node, name), &mut rng).await,
                    _ => file_faults::remove(world, node, name),
                }
                if is_quiet && rng.chance(500) {
                    sleep(down).await;
                    restart_and_lead(world, node).await;
                }
            }
            Fault::Edit | Fault::Touch | Fault::Restore | Fault::Stale | Fault::Upgrade => {
                self.offline(world, (node, name), fault, &mut rng).await
            }
        }
    }

    /// Corrupts a page. Usually a scrub finds it soon, and often a crash, an offline change or an election follows at
    /// once.
    async fn corrupt(&self, world: &Arc<World>, (node, name): (u64, &str), rng: &mut Rng) {
        world.checkpoint(node);
        sleep(rng.millis(1, 60)).await;
        file_faults::corrupt(world, node, name);
        let Some(id) = world.model().id_of(name).filter(|_| rng.chance(750)) else { return };
        if rng.chance(600) {
            let state = if rng.chance(500) || self.aims.is_empty() {
                State::Committing
            } else {
                rng.pick(&self.aims)
            };
            wait_for(world, &[node], name, state).await;
        }
        if !file_faults::scrub(world, node, id).await {
            return;
        }
        sleep(rng.micros(0, 8000)).await;
        match rng.below(5) {
            0 => crash(world, node, rng.chance(300), rng.millis(5, 600)).await,
            1 => self.offline(world, (node, name), rng.pick(&[Fault::Edit, Fault::Touch]), rng).await,
            2 | 3 => world.rush(rng.pick(&world.nodes())),
            _ => {}
        }
    }

    /// Stops a node and its apps, changes its files, and starts it again. Apps on other nodes may write meanwhile.
    async fn offline(&self, world: &Arc<World>, (node, name): (u64, &str), fault: Fault, rng: &mut Rng) {
        let needs_backup = matches!(fault, Fault::Restore | Fault::Stale) && !world.has_backup(node);
        let other = world.nodes().into_iter().find(|id| needs_backup && world.has_backup(*id));
        let node = other.filter(|_| rng.chance(700)).unwrap_or(node);
        if rng.chance(300) {
            world.lull(rng.millis(500, 3000));
            sleep(rng.millis(0, 300)).await;
        }
        if rng.chance(500) {
            world.checkpoint(node);
            sleep(rng.millis(0, 60)).await;
        }
        end(world, node, if rng.chance(800) { End::Killed } else { End::random(world) }).await;
        // Apps may outlive an upgrade of their node.
        if fault != Fault::Upgrade || rng.chance(500) {
            world.end_apps(node).await;
        }
        let more = (0..2).map(|_| rng.pick(&self.faults)).filter(|more| more.is_offline() && *more != fault);
        for fault in [fault].into_iter().chain(more).collect::<Vec<_>>() {
            match fault {
                Fault::Edit => file_faults::edit(world, node, name),
                Fault::Touch => {
                    if rng.chance(400) {
                        file_faults::corrupt(world, node, name);
                    }
                    file_faults::touch(world, node, name);
                }
                Fault::Upgrade => world.downgrade(node),
                Fault::Restore => world.restore(node),
                _ => {
                    world.restore_database(node);
                    // Earlier versions could leave a stale replica, and not notice.
                    if rng.chance(500) {
                        world.downgrade(node);
                    }
                }
            }
        }
        if !world.has_backup(node) && rng.chance(700) {
            world.back_up(node);
        }
        let (world, down) = (world.clone(), rng.millis(5, 1500));
        let (purges, lull) = (rng.chance(300), rng.chance(400));
        tokio::spawn(async move {
            sleep(down).await;
            if purges {
                purge_all(&world).await;
            }
            if lull {
                world.lull(Duration::from_secs(1));
            }
            world.start(node);
        });
    }
}

/// Lets a node lead with a corrupt replica and an unverified head. Its repair needs the replicas of a majority to agree,
/// and another member needs a snapshot first.
async fn fence_upgraded_leader(world: &Arc<World>, node: u64) {
    let lagging = node % world.nodes().len() as u64 + 1;
    end(world, lagging, End::Killed).await;
    sleep(Duration::from_secs(2)).await;
    world.lull(Duration::from_secs(8));
    sleep(Duration::from_secs(1)).await;
    purge_all(world).await;
    end(world, node, End::Killed).await;
    world.end_apps(node).await;
    file_faults::corrupt(world, node, MAIN);
    file_faults::touch(world, node, MAIN);
    world.downgrade(node);
    world.start(node);
    world.rush(node);
    sleep(Duration::from_millis(200)).await;
    world.start(lagging);
    sleep(Duration::from_secs(6)).await;
}

/// Lowers the leader's rank for good, while all apps write and nothing else fails. The leadership must move once.
async fn exclude_leader(world: &Arc<World>) {
    *world.rates.lock().unwrap() = super::world::FaultRates::default();
    sleep(Duration::from_secs(5)).await;
    let Some(excluded) = world.leader() else { return };
    let (key, value) = ("leader".into(), Some(format!("not:{excluded}")));
    world.command(&Command::Configure(quire_node_core::settings::SettingChange::Set { key, value }));
    let mut leaders = vec![excluded];
    for _ in 0..1000 {
        sleep(Duration::from_millis(10)).await;
        leaders.extend(world.leader());
    }
    leaders.dedup();
    match leaders.len() {
        2 => world.saw(super::Visit::SettledLeader),
        _ => world.fail(format!("with constant ranks, the leaders were {leaders:?}")),
    }
}

/// Lets the setting `leader` name a voter that looks fit, but can't win. Each transfer to it would cost an election.
async fn prefer_unelectable(world: &Arc<World>) {
    *world.rates.lock().unwrap() = super::world::FaultRates::default();
    sleep(Duration::from_secs(5)).await;
    // Other runs hold a node down for only two seconds.
    let Some(leader) = world.leader().filter(|_| world.profile.has_defaults) else { return };
    let preferred = leader % world.nodes().len() as u64 + 1;
    let allow = |may| world.inner().members.get_mut(&preferred).expect("a member").replica.may_campaign = may;
    allow(false);
    let (key, value) = ("leader".into(), Some(preferred.to_string()));
    world.command(&Command::Configure(quire_node_core::settings::SettingChange::Set { key, value }));
    sleep(Duration::from_secs(20)).await;
    allow(true);
    let transfers = world.inner().transfers;
    match transfers {
        1 => world.saw(super::Visit::HeldDown),
        _ => world.fail(format!("{transfers} transfers went to a node that can't win")),
    }
}

/// Restarts a node, which then stands for election, as in a rolling upgrade.
async fn restart_and_lead(world: &Arc<World>, node: u64) {
    world.checkpoint(node);
    sleep(Duration::from_millis(100)).await;
    end(world, node, End::Killed).await;
    world.start(node);
    sleep(Duration::from_millis(200)).await;
    world.rush(node);
}

/// Waits for a while until the replica on one of these nodes is in a state, and returns that node.
async fn wait_for(world: &World, nodes: &[u64], name: &str, state: State) -> Option<u64> {
    let began = clock::now();
    while clock::since(began) < AIM_TIMEOUT {
        if let Some(node) = nodes.iter().find(|node| check::states(world, **node, name) & state.bit() != 0) {
            return Some(*node);
        }
        sleep(Duration::from_millis(2)).await;
    }
    None
}

/// Purges the logs of all running nodes, including entries that lagging nodes still need.
pub(super) async fn purge_all(world: &World) {
    for live in world.live_nodes().into_iter().filter_map(|id| world.live(id)) {
        let node = live.node.clone();
        live.node.spawn(async move { checkpoint_and_purge(&node, 0).await });
    }
    sleep(world.rng(|rng| rng.millis(10, 200))).await;
}

/// How a node ends.
#[derive(Clone, Copy, Debug)]
pub(crate) enum End {
    /// Its process is killed.
    Killed,
    /// Its machine loses power.
    Power,
    /// Its machine loses power after this many file changes, or after a short timeout.
    PowerAfterChanges(u64),
}

impl End {
    pub(crate) fn random(world: &World) -> End {
        match world.rng(|rng| (rng.below(3), rng.below(4), rng.below(60))) {
            (0, ..) => End::Killed,
            (1, ..) => End::Power,
            (_, 0, after) => End::PowerAfterChanges(after),
            (_, _, after) => End::PowerAfterChanges(after / 6),
        }
    }
}

/// Ends a node.
pub(crate) async fn end(world: &Arc<World>, node: u64, how: End) {
    let Some(live) = world.live(node) else { return };
    drop(live);
    if let End::PowerAfterChanges(changes) = how {
        disk::cut_after(Some((node, changes)));
        world.checkpoint(node);
        let time_limit = world.rng(|rng| rng.millis(1, 100));
        let ended = async {
            while world.live(node).is_some() {
                sleep(Duration::from_micros(100)).await;
            }
        };
        let _ = tokio::time::timeout(time_limit, ended).await;
        disk::cut_after(None);
    }
    world.crash(node, !matches!(how, End::Killed)).await;
    while !world.is_down(node) && world.failure().is_none() {
        sleep(Duration::from_millis(1)).await;
    }
}

/// Ends a node, and starts it again after `down`.
pub(super) async fn crash(world: &Arc<World>, node: u64, power: bool, down: Duration) {
    if world.live(node).is_none() {
        return;
    }
    let mid_write = world.rng(|rng| (rng.chance(500), rng.below(20)));
    let how = match (power, mid_write) {
        (false, _) => End::Killed,
        (true, (false, _)) => End::Power,
        (true, (true, after)) => End::PowerAfterChanges(after),
    };
    end(world, node, how).await;
    let world = world.clone();
    tokio::spawn(async move {
        sleep(down).await;
        if !world.is_down(node) || world.failure().is_some() {
            return;
        }
        world.start(node);
        // Sometimes the node crashes again during its recovery.
        let (likely, most) = if is_broken(Rule::Void) { (900, 15) } else { (300, 120) };
        let (again, soon, later) =
            world.rng(|rng| (rng.chance(likely), rng.millis(1, most), rng.millis(1, 300)));
        if again {
            sleep(soon).await;
            world.crash(node, false).await;
            sleep(later).await;
            if world.is_down(node) && world.failure().is_none() {
                world.start(node);
            }
        }
    });
}
