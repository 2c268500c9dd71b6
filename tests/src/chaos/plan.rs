//! The fault schedule: which faults occur together, when, and for how long. It depends only on the seed; targets such
//! as the leader are resolved at injection.

use super::idle::IDLE;
use super::workload::MAIN;
use quire_raft::rng::Rng;
use std::collections::VecDeque;
use std::time::Duration;

/// The node that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The current leader.
    Leader,
    /// A follower.
    Follower(u64),
    /// Any node.
    Any(u64),
}

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL.
    Kill(Target),
    /// SIGKILL for all nodes.
    KillAll,
    /// SIGTERM: a graceful shutdown.
    Stop(Target),
    /// SIGSTOP, later SIGCONT.
    Pause(Target),
    /// The same for a follower that has just prefetched a lease. Its app begins a transaction just before the SIGCONT.
    PauseWithLease(u64),
    /// Partitions a node from all others.
    Cut(Target),
    /// The same by a firewall that rejects packets. Both sides conclude at once that the other's processes are gone.
    Reject(Target),
    /// Drops a node's outgoing packets (true) or its incoming ones.
    OneWay(Target, bool),
    /// Drops a node's large outgoing packets, and also its incoming ones (true), long enough for a leader to resign.
    NarrowPath(Target, bool),
    /// Alternately partitions and reconnects a node.
    Flap(Target),
    /// Packet loss on all links, in thousandths.
    Loss(u64),
    /// Latency and jitter on all links, in milliseconds.
    Delay(u64),
    /// Duplicated and reordered packets on all links.
    Disorder,
    /// Shifts a node's wall clock by this many seconds.
    Clock(Target, i64),
    /// Delays each sync by this many milliseconds, and each write by a tenth of that.
    SlowDisk(Target, u64),
    /// Blocks all writes and syncs, long enough for the node to detect it.
    FrozenDisk(Target),
    /// A node loses its disk, and returns under its name.
    Wipe(Target),
    /// The cluster key is rotated.
    RotateKey,
    /// This many disk operations fail with EIO.
    BadDisk(Target, u64),
    /// Writes fail with ENOSPC.
    FullDisk(Target),
    /// Bytes of a database file change behind the node's back.
    Corrupt(Target, &'static str, u64),
    /// The same, and the node restarts.
    CorruptAndRestart(Target, &'static str, u64),
    /// The file of a database with this suffix is removed.
    RemoveFile(Target, &'static str, &'static str),
    /// A stopped node's replica of the idle database is changed, while the others commit to it.
    OfflineChange(Target, u64),
    /// A follower's directory is restored from a backup: a new one (true), or the previous one.
    RollBack(u64, bool),
    /// A large transaction on the idle database pauses between two parts during the other faults, and then resumes.
    Large(Target, u64),
    /// The same, but its app is killed.
    AbandonedLarge(Target, u64),
    /// A follower receives no entries during its large transaction, and later needs a snapshot.
    StalledLog(u64),
    /// A leadership transfer.
    Transfer,
    /// A member is removed, and a new one joins.
    Replace(Target),
    /// A read replica joins, and is removed.
    Replica,
    /// An app is killed, wherever it is in a transaction.
    KillApp(u64),
    /// An app is stopped for a while, wherever it is in a transaction.
    PauseApp(u64),
    /// The archive's store is unavailable, or fails in one of several modes.
    Store(u64),
}

impl Fault {
    /// Its name in the report.
    pub fn kind(&self) -> &'static str {
        match self {
            Fault::Kill(Target::Leader) => "kill -9 of the leader",
            Fault::Kill(_) => "kill -9 of a node",
            Fault::KillAll => "kill -9 of all nodes",
            Fault::Stop(_) => "SIGTERM of a node",
            Fault::Pause(Target::Leader) => "SIGSTOP of the leader",
            Fault::Pause(_) => "SIGSTOP of a node",
            Fault::PauseWithLease(_) => "SIGSTOP of a follower with a lease",
            Fault::Reject(Target::Leader) => "rejecting firewall, leader in the minority",
            Fault::Reject(_) => "rejecting firewall, leader in the majority",
            Fault::Cut(Target::Leader) => "partition, leader in the minority",
            Fault::Cut(_) => "partition, leader in the majority",
            Fault::OneWay(..) => "one-way partition",
            Fault::NarrowPath(..) => "large packets dropped",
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
            Fault::StalledLog(_) => "follower without entries in a large transaction",
            Fault::Transfer => "leader transfer",
            Fault::Replace(_) => "member replaced",
            Fault::Replica => "read replica added and removed",
            Fault::KillApp(_) => "kill -9 of an app",
            Fault::PauseApp(_) => "SIGSTOP of an app",
            Fault::Store(_) => "failing archive",
        }
    }

    /// Faults in the same lane exclude each other; faults in different lanes can be combined.
    fn lane(&self) -> u8 {
        match self {
            Fault::Kill(_) | Fault::KillAll | Fault::Stop(_) | Fault::Pause(_) | Fault::PauseWithLease(_) => {
                0
            }
            Fault::Cut(_) | Fault::Reject(_) | Fault::OneWay(..) | Fault::NarrowPath(..) | Fault::Flap(_) => {
                1
            }
            Fault::Loss(_) | Fault::Delay(_) | Fault::Disorder => 2,
            Fault::Clock(..) => 3,
            Fault::SlowDisk(..) | Fault::BadDisk(..) | Fault::FullDisk(_) | Fault::FrozenDisk(_) => 4,
            // These share the disk lane, so that only one node's replicas are bad at a time.
            Fault::Corrupt(..)
            | Fault::CorruptAndRestart(..)
            | Fault::RemoveFile(..)
            | Fault::OfflineChange(..)
            | Fault::Wipe(_)
            | Fault::RollBack(..) => 4,
            Fault::Transfer | Fault::Replace(_) | Fault::Replica | Fault::RotateKey => 5,
            Fault::KillApp(_) | Fault::PauseApp(_) => 6,
            Fault::Store(_) => 7,
            Fault::Large(..) | Fault::AbandonedLarge(..) | Fault::StalledLog(_) => 8,
        }
    }

    /// Its injection order within a step. Faults that wait for a commit precede those that may prevent one.
    fn rank(&self) -> u8 {
        match self {
            Fault::OfflineChange(..) | Fault::RollBack(..) | Fault::Wipe(_) => 0,
            Fault::Large(..) | Fault::AbandonedLarge(..) | Fault::StalledLog(_) => 1,
            Fault::PauseWithLease(_) | Fault::Reject(_) => 2,
            _ => 3,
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

    /// Whether it needs the virtual network.
    pub fn needs_network(&self) -> bool {
        matches!(self.lane(), 1 | 2) || matches!(self, Fault::StalledLog(_))
    }
}

/// Concurrent faults, and what follows them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step<F = Fault, L = Duration> {
    /// The faults.
    pub faults: Vec<F>,
    /// How long they last.
    pub duration: L,
    /// The delay before the next step.
    pub cooldown: Duration,
    /// Whether the system must recover before the next step.
    pub awaits_recovery: bool,
}

/// The endless schedule of a seed.
pub fn plan(seed: u64) -> impl Iterator<Item = Step> {
    let (mut rng, mut bag) = (Rng::new(seed), Bag::default());
    std::iter::repeat_with(move || {
        let mut faults = bag.draw(&mut rng, all_kinds, Fault::lane);
        // Otherwise a replica would too rarely be replaced during a large transaction.
        if faults.iter().any(Fault::changes_files) && !faults.iter().any(Fault::is_large) && rng.below(3) > 0
        {
            faults.push(Fault::Large(Target::Any(rng.below(1 << 20)), rng.below(1 << 20)));
        }
        faults.sort_by_key(Fault::rank);
        let is_stall =
            faults.iter().any(|fault| matches!(fault, Fault::FrozenDisk(_) | Fault::NarrowPath(..)));
        let duration = if is_stall { rng.millis(7000, 10_000) } else { rng.millis(300, 3500) };
        Step { faults, duration, cooldown: rng.millis(100, 1500), awaits_recovery: rng.below(3) == 0 }
    })
}

/// Every kind of fault; quick ones appear more often.
fn all_kinds(rng: &mut Rng) -> Vec<Fault> {
    let mut all = Vec::new();
    for _ in 0..2 {
        let mut pick = || rng.below(1 << 20);
        all.extend([
            Fault::Kill(Target::Leader),
            Fault::Kill(Target::Any(pick())),
            Fault::Pause(Target::Leader),
            Fault::Pause(Target::Any(pick())),
            Fault::PauseWithLease(pick()),
            Fault::Reject(Target::Leader),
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
        Fault::Reject(Target::Follower(pick())),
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
        Fault::StalledLog(pick()),
        Fault::Replica,
        Fault::FrozenDisk(if pick() % 2 == 0 { Target::Leader } else { Target::Any(pick()) }),
        Fault::Wipe(Target::Any(pick())),
        Fault::RotateKey,
        Fault::PauseApp(pick()),
        Fault::NarrowPath(
            if pick() % 4 == 0 { Target::Any(pick()) } else { Target::Leader },
            pick() % 2 == 0,
        ),
    ]);
    all
}

/// The faults not yet drawn, in random order.
#[derive(Debug)]
pub struct Bag<F>(VecDeque<F>);

impl<F> Default for Bag<F> {
    fn default() -> Bag<F> {
        Bag(VecDeque::new())
    }
}

impl<F> Bag<F> {
    /// Draws up to three faults of different lanes. Refills from `all_kinds` when fewer than three are left.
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
        let steps: Vec<Step> = plan(3).take(50).collect();
        let kinds: BTreeSet<_> = steps.iter().flat_map(|step| &step.faults).map(Fault::kind).collect();
        assert_eq!(kinds.len(), 38, "{kinds:#?}");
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
