//! The fault schedule for an app that runs on one node at a time. It depends only on the seed; the app's node is
//! resolved at injection.

use super::super::plan::{self, Bag};
use super::starts::{Defect, Image, Scenario};
use quire_raft::rng::Rng;
use std::time::Duration;

/// The number of steps between two exclusive faults.
const EXCLUSIVE_INTERVAL: usize = 3;

/// The node that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The node where the app runs.
    Active,
    /// One of the others.
    Standby(u64),
    /// The leader.
    Leader,
}

/// What runs on a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The node.
    Node,
    /// `quire run`.
    Command,
    /// The app, which `quire run` has started.
    App,
    /// All of them, and the machine's worker and jobs.
    Machine,
}

/// How `quire app revert` is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Revert {
    /// Once.
    Plain,
    /// It is killed after this many milliseconds, and repeated.
    Interrupted(u64),
    /// A second revert undoes it.
    Undone,
}

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL.
    Kill(Target, Part),
    /// A machine loses power, and boots again.
    PowerCut(Target),
    /// All machines do.
    PowerCutOfAll,
    /// SIGTERM.
    Stop(Target, Part),
    /// SIGSTOP, later SIGCONT.
    Pause(Target, Part),
    /// Partitions a node from all others.
    Cut(Target),
    /// Drops a node's outgoing packets (true) or its incoming ones.
    OneWay(Target, bool),
    /// Alternately partitions and reconnects a node.
    Flap(Target),
    /// Cuts the link of a pair during its promotions.
    FlapPromotions,
    /// A node's syncs hang, and with `true` its writes too.
    Stall(Target, bool),
    /// The witness's store fails in the way that this number selects.
    Store(u64),
    /// Partitions a node from that store.
    CutStore(Target),
    /// Packet loss on all links, in thousandths.
    Loss(u64),
    /// Latency and jitter on all links, in milliseconds.
    Delay(u64),
    /// A leadership transfer.
    Transfer,
    /// Shifts a node's wall clock by this many seconds.
    Clock(Target, i64),
    /// `quire app move`, whose caller leaves after this many milliseconds.
    Move(u64),
    /// A move to a node on which the app can't start.
    FailingMove(Target),
    /// The app exits on a node, and at each start there.
    Break(Target),
    /// The machine that starts the app next has this defect, while the step's other faults last.
    NextStart(Defect),
    /// A start with a defect and no other fault, which must follow [the rules](super::starts).
    Start(Scenario),
    /// A rolling update with `--release` to this image, and to a sound one if it has a defect. The machines keep that flag.
    Update(Image),
    /// SIGSTOP of the app, until its health check has ended it.
    Freeze,
    /// Restarts the node with this id, its command, or both, with the current build.
    Upgrade(u64, Part),
    /// SIGKILL of the active machine, just after its `child`, `worker` or `job` has committed the row of a large file.
    KillAfterUpload(&'static str),
    /// A rolling restart adds a database and a directory: with the active machine last (true), or in any order.
    AddPaths(bool),
    /// `quire app revert`.
    Revert(Revert),
    /// All disks are lost, and the cluster is restored from its archive.
    Restore,
    /// SIGKILL of all nodes but this one, for long enough to check its verdict.
    LostQuorum(Target),
    /// The app exits on every machine, for as long.
    DeadApp,
}

impl Fault {
    /// Its name in the report.
    pub fn kind(&self) -> &'static str {
        match self {
            Fault::Kill(_, Part::Node) => "kill -9 of the node",
            Fault::Kill(_, Part::Command) => "kill -9 of the command",
            Fault::Kill(_, Part::App) => "kill -9 of the app",
            Fault::Kill(_, Part::Machine) => "kill -9 of all three",
            Fault::PowerCut(_) => "power cut",
            Fault::PowerCutOfAll => "power cut of all machines",
            Fault::Stop(_, Part::Node) => "SIGTERM of the node",
            Fault::Stop(..) => "SIGTERM of the command",
            Fault::Pause(_, Part::Node) => "SIGSTOP of the node",
            Fault::Pause(_, Part::Command) => "SIGSTOP of the command",
            Fault::Pause(_, Part::App) => "SIGSTOP of the app",
            Fault::Pause(_, Part::Machine) => "SIGSTOP of all three",
            Fault::Cut(_) => "partition",
            Fault::OneWay(..) => "one-way partition",
            Fault::Flap(_) => "flapping partition",
            Fault::FlapPromotions => "flapping partition during promotions",
            Fault::Stall(..) => "disk stall",
            Fault::Store(_) => "failing store",
            Fault::CutStore(_) => "partition from the store",
            Fault::Loss(_) => "packet loss",
            Fault::Delay(_) => "delay and jitter",
            Fault::Transfer => "leader transfer",
            Fault::Clock(..) => "clock step",
            Fault::Move(_) => "move",
            Fault::FailingMove(_) => "move that fails",
            Fault::Break(_) => "broken app",
            Fault::NextStart(_) => "defective start during other faults",
            Fault::Start(Scenario(Defect::Exits, ..)) => "start that exits",
            Fault::Start(Scenario(Defect::Errors, ..)) => "start that responds with 500",
            Fault::Start(Scenario(Defect::Slow, ..)) => "slow start",
            Fault::Update(image) if image.works() => "rolling update",
            Fault::Update(_) => "rolling update to a broken release",
            Fault::Freeze => "frozen app",
            Fault::Upgrade(_, Part::Node) => "upgrade of a node",
            Fault::Upgrade(_, Part::Machine) => "upgrade of a machine",
            Fault::Upgrade(..) => "upgrade of a command",
            Fault::KillAfterUpload(_) => "kill -9 after an upload",
            Fault::AddPaths(_) => "added paths",
            Fault::Revert(Revert::Plain) => "revert",
            Fault::Revert(Revert::Interrupted(_)) => "interrupted revert",
            Fault::Revert(Revert::Undone) => "undone revert",
            Fault::Restore => "restore from the archive",
            Fault::LostQuorum(_) => "lasting loss of the quorum",
            Fault::DeadApp => "lasting outage of the app",
        }
    }

    /// Faults in the same lane exclude each other; faults in different lanes can be combined.
    pub(super) fn lane(&self) -> u8 {
        match self {
            Fault::Kill(Target::Active, _)
            | Fault::Stop(Target::Active, _)
            | Fault::Pause(Target::Active, _)
            | Fault::PowerCut(Target::Active)
            | Fault::Freeze
            | Fault::PowerCutOfAll => 0,
            Fault::PowerCut(_) | Fault::Kill(..) | Fault::Stop(..) | Fault::Pause(..) => 1,
            Fault::Cut(_) | Fault::OneWay(..) | Fault::Flap(_) | Fault::FlapPromotions => 2,
            Fault::Loss(_) | Fault::Delay(_) => 3,
            Fault::Transfer => 4,
            Fault::Clock(..) => 5,
            Fault::Move(_) | Fault::FailingMove(_) => 6,
            Fault::Break(_) => 7,
            Fault::Upgrade(..) => 8,
            Fault::KillAfterUpload(_)
            | Fault::AddPaths(_)
            | Fault::Revert(_)
            | Fault::Restore
            | Fault::LostQuorum(_)
            | Fault::DeadApp
            | Fault::Update(_)
            | Fault::Start(_) => 9,
            Fault::Stall(..) => 10,
            Fault::Store(_) | Fault::CutStore(_) => 11,
            Fault::NextStart(_) => 12,
        }
    }

    /// Whether it begins on a working app, and has a step to itself.
    pub fn is_exclusive(&self) -> bool {
        self.lane() == 9
    }

    /// A step with only this fault. If the app must move, the fault lasts until it has.
    pub fn alone(self) -> Step {
        let duration = match self {
            Fault::LostQuorum(_) | Fault::DeadApp => FaultDuration::UntilObserved,
            _ if self.moves() => FaultDuration::UntilMoved,
            _ => FaultDuration::Fixed(Duration::ZERO),
        };
        Step { faults: vec![self], duration, cooldown: Duration::from_millis(500), awaits_recovery: true }
    }

    /// Whether it needs the virtual network.
    pub fn needs_network(&self) -> bool {
        matches!(self.lane(), 2 | 3)
    }

    /// Whether the app must move to another node if this lasts.
    fn moves(&self) -> bool {
        match self {
            Fault::Kill(Target::Active, part) | Fault::Stop(Target::Active, part) => *part != Part::App,
            Fault::Pause(Target::Active, part) => matches!(part, Part::Node | Part::Machine),
            Fault::PowerCut(Target::Active)
            | Fault::KillAfterUpload(_)
            | Fault::Cut(Target::Active)
            | Fault::OneWay(Target::Active, _) => true,
            _ => false,
        }
    }
}

/// How long faults last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultDuration {
    /// For a fixed time.
    Fixed(Duration),
    /// Until the app writes on another node.
    UntilMoved,
    /// Until a verdict that denies the outage would be a violation.
    UntilObserved,
    /// From when a pair says that it tolerates a failure, until so long after the app writes again.
    UntilResumed(Duration),
}

/// Concurrent faults, and what follows them.
pub type Step = plan::Step<Fault, FaultDuration>;

/// The endless schedule of a seed.
pub fn plan(seed: u64) -> impl Iterator<Item = Step> {
    let (mut rng, mut bag, mut others) = (Rng::new(!seed), Bag::default(), combined_faults(seed));
    let round = move || {
        let exclusive = bag.draw(&mut rng, exclusive_kinds, Fault::lane).into_iter().map(Fault::alone);
        Vec::from_iter(others.by_ref().take(EXCLUSIVE_INTERVAL).chain(exclusive))
    };
    std::iter::repeat_with(round).flatten()
}

fn exclusive_kinds(rng: &mut Rng) -> Vec<Fault> {
    let reverts = [Revert::Plain, Revert::Interrupted(rng.below(6000)), Revert::Undone].map(Fault::Revert);
    let kills = ["child", "worker", "job"].map(Fault::KillAfterUpload);
    let starts = Vec::from_iter(Scenario::sample(rng).into_iter().map(Fault::Start));
    let survivor = rng.pick(&[Target::Active, Target::Leader, Target::Standby(0)]);
    let outages = [Fault::LostQuorum(survivor), Fault::DeadApp];
    let updates = Image::ALL.map(Fault::Update);
    [
        &reverts[..],
        &kills,
        &outages,
        &starts,
        &updates,
        &[true, false].map(Fault::AddPaths),
        &[Fault::Restore; 2],
    ]
    .concat()
}

/// Endless steps of the faults that can be combined.
fn combined_faults(seed: u64) -> impl Iterator<Item = Step> {
    let (mut rng, mut bag) = (Rng::new(seed), Bag::default());
    std::iter::repeat_with(move || {
        let mut faults = bag.draw(&mut rng, all_kinds, Fault::lane);
        let may_start = |fault: &Fault| fault.moves() || matches!(fault, Fault::Move(_));
        if faults.iter().any(may_start) && rng.chance(300) {
            faults.insert(0, Fault::NextStart(rng.pick(&Defect::ALL)));
        }
        // Other faults could excuse the app's failed probes, so they follow its restart.
        faults.sort_by_key(|fault| *fault != Fault::Freeze);
        let (least, most) = rng.pick(&[(100, 1000), (1000, 5000), (5000, 15_000)]);
        let duration = FaultDuration::Fixed(rng.millis(least, most));
        let moves = faults.len() == 1 && faults[0].moves();
        Step {
            duration: if moves && rng.below(2) == 0 { FaultDuration::UntilMoved } else { duration },
            faults,
            cooldown: rng.millis(100, 1500),
            awaits_recovery: rng.below(3) > 0,
        }
    })
}

/// A schedule that upgrades all nodes and commands in random order, between and during other faults.
pub fn with_upgrades(seed: u64, nodes: u64) -> Vec<Step> {
    let (mut rng, mut others) = (Rng::new(!seed), combined_faults(seed));
    let mut upgrades = Vec::new();
    for id in 1..=nodes {
        let parts = rng.pick(&[&[Part::Machine][..], &[Part::Node, Part::Command]]);
        upgrades.extend(parts.iter().map(|part| Fault::Upgrade(id, *part)));
    }
    rng.shuffle(&mut upgrades);
    let mut steps = Vec::new();
    for upgrade in upgrades {
        // Its processes stay down until the step ends, so the app may have nowhere to move.
        let duration = FaultDuration::Fixed(rng.millis(0, 3000));
        let concurrent = others.next().filter(|_| rng.chance(300)).into_iter().flat_map(|step| step.faults);
        let faults =
            [upgrade].into_iter().chain(concurrent.filter(|fault| *fault != Fault::Freeze)).collect();
        steps.push(Step { faults, duration, cooldown: rng.millis(100, 1500), awaits_recovery: true });
        steps.extend(others.by_ref().take(1 + rng.index(2)));
    }
    steps
}

/// Every kind of fault that can be combined; those that hit the app's node appear more often.
fn all_kinds(rng: &mut Rng) -> Vec<Fault> {
    let mut pick = || rng.below(1 << 20);
    let parts = [Part::Node, Part::Command, Part::App, Part::Machine];
    let mut all = Vec::new();
    for part in parts {
        all.extend([Fault::Kill(Target::Active, part), Fault::Pause(Target::Active, part)]);
    }
    // No app runs where a command stands by.
    let others = [Part::Node, Part::Command, Part::Machine];
    let [killed, paused] = [0; 2].map(|_| others[pick() as usize % others.len()]);
    let target = |pick: u64| if pick.is_multiple_of(2) { Target::Leader } else { Target::Standby(pick / 2) };
    all.extend([
        Fault::Stop(Target::Active, Part::Node),
        Fault::Stop(Target::Active, Part::Command),
        Fault::Kill(target(pick()), killed),
        Fault::Pause(target(pick()), paused),
        Fault::Stop(target(pick()), Part::Node),
        Fault::PowerCut(Target::Active),
        Fault::PowerCut(target(pick())),
        Fault::PowerCutOfAll,
        Fault::Cut(Target::Active),
        Fault::Cut(target(pick())),
        Fault::OneWay(Target::Active, true),
        Fault::OneWay(Target::Active, false),
        Fault::OneWay(target(pick()), pick() % 2 == 0),
        Fault::Flap(Target::Active),
        Fault::Flap(target(pick())),
        Fault::Loss(pick() % 250 + 20),
        Fault::Delay(pick() % 60 + 2),
        Fault::Transfer,
        Fault::Transfer,
        Fault::Move(pick() % 1500 + 20),
        Fault::Move(pick() % 1500 + 20),
        Fault::Move(20_000),
        Fault::FailingMove(Target::Standby(pick())),
        Fault::Break(Target::Active),
        Fault::Break(target(pick())),
        Fault::Freeze,
        Fault::Clock(Target::Active, pick() as i64 % 200_000 - 100_000),
        Fault::Clock(target(pick()), pick() as i64 % 200_000 - 100_000),
    ]);
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_seed_determines_a_schedule_with_every_kind() {
        let steps = |seed| plan(seed).take(130).collect::<Vec<_>>();
        assert_eq!(steps(1), steps(1));
        assert_ne!(steps(1), steps(2));
        let steps = steps(1);
        let kinds: BTreeSet<_> = steps.iter().flat_map(|step| &step.faults).map(Fault::kind).collect();
        assert_eq!(kinds.len(), 37, "{kinds:?}");
        assert!(steps.iter().any(|step| step.duration == FaultDuration::UntilMoved));
    }
}
