//! The schedule of a run: which faults, when, for how long, together with which others. It comes from the seed and
//! nothing else; the cluster decides who leads at that time.

use super::idle::IDLE;
use super::workload::MAIN;
use quire_raft::rng::Rng;
use std::collections::VecDeque;
use std::time::Duration;

/// Whom a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The leader of the moment.
    Leader,
    /// One that doesn't lead.
    Follower(u64),
    /// One of all.
    Any(u64),
}

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL.
    Kill(Target),
    /// SIGKILL for all nodes.
    KillAll,
    /// SIGTERM: the node ends by itself, in good order.
    Stop(Target),
    /// SIGSTOP, later SIGCONT.
    Pause(Target),
    /// Nothing goes to a node, and nothing comes from it: the leader is in the minority, or a follower.
    Cut(Target),
    /// Nothing comes from a node, but it hears the others; or the other way round.
    OneWay(Target, bool),
    /// A node is cut off and not, in turns.
    Flap(Target),
    /// So many packets in a thousand are lost, everywhere.
    Loss(u64),
    /// Packets take longer, and not all as long, everywhere.
    Delay(u64),
    /// Packets come twice and in another order, everywhere.
    Disorder,
    /// The wall clock steps so many seconds ahead, or back.
    Clock(Target, i64),
    /// Syncs and writes take longer, so many milliseconds.
    SlowDisk(Target, u64),
    /// No write or sync ends, for longer than a node takes to notice.
    FrozenDisk(Target),
    /// A node loses its disk, and returns under its name.
    Wipe(Target),
    /// The cluster key is rotated.
    RotateKey,
    /// So many operations on the disk fail with EIO.
    BadDisk(Target, u64),
    /// Writes fail with ENOSPC.
    FullDisk(Target),
    /// Bytes of a database file change behind the node's back.
    Corrupt(Target, &'static str, u64),
    /// The same, and the node restarts.
    CorruptAndRestart(Target, &'static str, u64),
    /// The file of a database with this suffix is removed.
    RemoveFile(Target, &'static str, &'static str),
    /// A stopped node's copy of the idle database is changed, while the others commit to it.
    OfflineChange(Target, u64),
    /// A follower's directory is restored from an older copy; the copy is new, or that of the last time.
    RollBack(u64, bool),
    /// A large transaction on the idle database stands between two parts while the other faults last. Then it goes on.
    Large(Target, u64),
    /// The same, but its app is killed.
    AbandonedLarge(Target, u64),
    /// The lead is handed over.
    Transfer,
    /// A member is removed, and a new one joins.
    Replace(Target),
    /// A read replica joins, and is removed.
    Replica,
    /// An app is killed, wherever it is in a transaction.
    KillApp(u64),
    /// An app is stopped for a while, wherever it is in a transaction.
    PauseApp(u64),
    /// The archive's store can't be used, or fails in one of its ways.
    Store(u64),
}

impl Fault {
    /// Its kind, for the count.
    pub fn kind(&self) -> &'static str {
        match self {
            Fault::Kill(Target::Leader) => "kill -9 of the leader",
            Fault::Kill(_) => "kill -9 of a node",
            Fault::KillAll => "kill -9 of all nodes",
            Fault::Stop(_) => "SIGTERM of a node",
            Fault::Pause(Target::Leader) => "SIGSTOP of the leader",
            Fault::Pause(_) => "SIGSTOP of a node",
            Fault::Cut(Target::Leader) => "partition, leader in the minority",
            Fault::Cut(_) => "partition, leader in the majority",
            Fault::OneWay(..) => "one-way partition",
            Fault::Flap(_) => "flapping partition",
            Fault::Loss(_) => "packet loss",
            Fault::Delay(_) => "delay and jitter",
            Fault::Disorder => "duplicated and reordered packets",
            Fault::Clock(..) => "clock step",
            Fault::SlowDisk(..) => "slow disk",
            Fault::FrozenDisk(_) => "frozen file system",
            Fault::Wipe(_) => "wiped node",
            Fault::RotateKey => "key rotation",
            Fault::BadDisk(..) => "EIO",
            Fault::FullDisk(_) => "ENOSPC",
            Fault::Corrupt(..) => "corrupted page",
            Fault::CorruptAndRestart(..) => "corrupted page and restart",
            Fault::RemoveFile(..) => "removed file",
            Fault::OfflineChange(..) => "offline change",
            Fault::RollBack(..) => "directory restored from an older copy",
            Fault::Large(..) => "large transaction",
            Fault::AbandonedLarge(..) => "abandoned large transaction",
            Fault::Transfer => "leader transfer",
            Fault::Replace(_) => "member replaced",
            Fault::Replica => "read replica added and removed",
            Fault::KillApp(_) => "kill -9 of an app",
            Fault::PauseApp(_) => "SIGSTOP of an app",
            Fault::Store(_) => "failing archive",
        }
    }

    /// Faults of one lane exclude each other; those of different lanes come together.
    fn lane(&self) -> u8 {
        match self {
            Fault::Kill(_) | Fault::KillAll | Fault::Stop(_) | Fault::Pause(_) => 0,
            Fault::Cut(_) | Fault::OneWay(..) | Fault::Flap(_) => 1,
            Fault::Loss(_) | Fault::Delay(_) | Fault::Disorder => 2,
            Fault::Clock(..) => 3,
            Fault::SlowDisk(..) | Fault::BadDisk(..) | Fault::FullDisk(_) | Fault::FrozenDisk(_) => 4,
            // In the lane of the disks, so that only one node's copies are bad at a time.
            Fault::Corrupt(..)
            | Fault::CorruptAndRestart(..)
            | Fault::RemoveFile(..)
            | Fault::OfflineChange(..)
            | Fault::Wipe(_)
            | Fault::RollBack(..) => 4,
            Fault::Transfer | Fault::Replace(_) | Fault::Replica | Fault::RotateKey => 5,
            Fault::KillApp(_) | Fault::PauseApp(_) => 6,
            Fault::Store(_) => 7,
            Fault::Large(..) | Fault::AbandonedLarge(..) => 8,
        }
    }

    /// When it begins within its step. Those that need a commit come before the faults that may prevent one.
    fn rank(&self) -> u8 {
        match self {
            Fault::OfflineChange(..) | Fault::RollBack(..) | Fault::Wipe(_) => 0,
            Fault::Large(..) | Fault::AbandonedLarge(..) => 1,
            _ => 2,
        }
    }

    /// Whether it changes a node's files.
    pub fn changes_files(&self) -> bool {
        self.lane() == 4
            && !matches!(
                self,
                Fault::SlowDisk(..) | Fault::BadDisk(..) | Fault::FullDisk(_) | Fault::FrozenDisk(_)
            )
    }

    /// Whether it is a large transaction.
    pub fn is_large(&self) -> bool {
        self.lane() == 8
    }

    /// Whether it needs a network of our own.
    pub fn needs_network(&self) -> bool {
        matches!(self.lane(), 1 | 2)
    }
}

/// Faults that come together, and what follows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step<F = Fault, L = Duration> {
    /// The faults.
    pub faults: Vec<F>,
    /// How long they last.
    pub duration: L,
    /// How long nothing follows.
    pub cooldown: Duration,
    /// All must work again before the next step.
    pub awaits_recovery: bool,
}

/// The endless schedule of a seed.
pub fn plan(seed: u64) -> impl Iterator<Item = Step> {
    let (mut rng, mut bag) = (Rng::new(seed), Bag::default());
    std::iter::repeat_with(move || {
        let mut faults = bag.draw(&mut rng, all_kinds, Fault::lane);
        // By chance alone, a copy would too seldom be replaced amid a large transaction.
        if faults.iter().any(Fault::changes_files) && !faults.iter().any(Fault::is_large) && rng.below(3) > 0
        {
            faults.push(Fault::Large(Target::Any(rng.below(1 << 20)), rng.below(1 << 20)));
        }
        faults.sort_by_key(Fault::rank);
        let is_frozen = faults.iter().any(|fault| matches!(fault, Fault::FrozenDisk(_)));
        let duration = if is_frozen { rng.millis(7000, 10_000) } else { rng.millis(300, 3500) };
        Step { faults, duration, cooldown: rng.millis(100, 1500), awaits_recovery: rng.below(3) == 0 }
    })
}

/// Every kind; those that are quick more often.
fn all_kinds(rng: &mut Rng) -> Vec<Fault> {
    let mut all = Vec::new();
    for _ in 0..2 {
        let mut pick = || rng.below(1 << 20);
        all.extend([
            Fault::Kill(Target::Leader),
            Fault::Kill(Target::Any(pick())),
            Fault::Pause(Target::Leader),
            Fault::Pause(Target::Any(pick())),
            Fault::Cut(Target::Leader),
            Fault::Cut(Target::Follower(pick())),
            Fault::OneWay(
                if pick() % 2 == 0 { Target::Leader } else { Target::Any(pick()) },
                pick() % 2 == 0,
            ),
            Fault::Loss(pick() % 250 + 20),
            Fault::Delay(pick() % 60 + 2),
            Fault::Transfer,
            Fault::KillApp(pick()),
            Fault::Store(pick()),
            Fault::Clock(Target::Any(pick()), pick() as i64 % 200_000 - 100_000),
            Fault::Large(Target::Any(pick()), pick()),
        ]);
    }
    for database in [MAIN, IDLE] {
        let suffix = rng.pick(&["", "-wal", "-shm", "-quire"]);
        let mut pick = || rng.below(1 << 20);
        all.extend([
            Fault::Corrupt(Target::Any(pick()), database, pick()),
            Fault::CorruptAndRestart(Target::Any(pick()), database, pick()),
            Fault::RemoveFile(Target::Any(pick()), database, suffix),
        ]);
    }
    let mut pick = || rng.below(1 << 20);
    all.extend([
        Fault::KillAll,
        Fault::Stop(Target::Leader),
        Fault::Stop(Target::Any(pick())),
        Fault::Flap(Target::Any(pick())),
        Fault::Disorder,
        Fault::SlowDisk(Target::Leader, pick() % 80 + 5),
        Fault::SlowDisk(Target::Any(pick()), pick() % 80 + 5),
        Fault::BadDisk(Target::Any(pick()), pick() % 3 + 1),
        Fault::FullDisk(Target::Any(pick())),
        Fault::RemoveFile(Target::Follower(pick()), IDLE, "-shm"),
        Fault::OfflineChange(Target::Any(pick()), pick()),
        Fault::RollBack(pick(), pick() % 2 == 0),
        Fault::AbandonedLarge(Target::Any(pick()), pick()),
        Fault::Replace(Target::Any(pick())),
        Fault::Replica,
        Fault::FrozenDisk(if pick() % 2 == 0 { Target::Leader } else { Target::Any(pick()) }),
        Fault::Wipe(Target::Any(pick())),
        Fault::RotateKey,
        Fault::PauseApp(pick()),
    ]);
    all
}

/// Faults that are yet to come, in an order by chance.
#[derive(Debug)]
pub struct Bag<F>(VecDeque<F>);

impl<F> Default for Bag<F> {
    fn default() -> Bag<F> {
        Bag(VecDeque::new())
    }
}

impl<F> Bag<F> {
    /// Takes up to three faults of different lanes. Before it is empty, one of `all_kinds` kind comes in.
    pub fn draw(&mut self, rng: &mut Rng, all_kinds: fn(&mut Rng) -> Vec<F>, lane: fn(&F) -> u8) -> Vec<F> {
        if self.0.len() < 3 {
            let mut all = all_kinds(rng);
            rng.shuffle(&mut all);
            self.0.extend(all);
        }
        let count = rng.pick(&[1, 1, 2, 2, 2, 3]);
        let mut faults: Vec<F> = Vec::new();
        let mut index = 0;
        while faults.len() < count && index < self.0.len() {
            if faults.iter().all(|fault| lane(fault) != lane(&self.0[index])) {
                faults.extend(self.0.remove(index));
            } else {
                index += 1;
            }
        }
        faults
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_seed_determines_the_schedule() {
        let steps = |seed| plan(seed).take(100).collect::<Vec<_>>();
        assert_eq!(steps(1), steps(1));
        assert_ne!(steps(1), steps(2));
    }

    #[test]
    fn every_kind_occurs_early_and_steps_combine_lanes() {
        let steps: Vec<Step> = plan(3).take(45).collect();
        let kinds: BTreeSet<_> = steps.iter().flat_map(|step| &step.faults).map(Fault::kind).collect();
        assert_eq!(kinds.len(), 33, "{kinds:#?}");
        for step in &steps {
            let lanes: BTreeSet<u8> = step.faults.iter().map(Fault::lane).collect();
            assert_eq!(lanes.len(), step.faults.len(), "{step:?}");
        }
        assert!(steps.iter().any(|step| step.faults.len() == 3));
        let meet =
            |faults: &[Fault]| faults.iter().any(Fault::is_large) && faults.iter().any(Fault::changes_files);
        assert!(steps.iter().any(|step| meet(&step.faults)));
    }
}
