//! Tracks the locks that a program holds through one descriptor of a wal-index, and finds locks that the program has
//! failed to release. This module does no I/O.
//!
//! A signal can interrupt a call that the supervisor hasn't received yet. If the handler lacks `SA_RESTART`, the call
//! then fails with `EINTR`, and SQLite doesn't retry an unlock. So the supervisor itself holds the locks that block
//! others, and releases them on the program's behalf:
//!
//! | lock | the unlock was lost if |
//! |---|---|
//! | WRITE, after a commit | the commit is published in the wal-index |
//! | WRITE, without a commit | no reader slot that the transaction can have used is held any more |
//! | a reader slot, exclusively | it is still held: SQLite keeps it for a few instructions |
//!
//! These states also occur briefly in a healthy program. So an unlock counts as lost only after [`GRACE_TICKS`], and
//! only if a call was interrupted since the lock was taken.

use quire_vfs::format::wal_index::READ_MARK_COUNT;

/// The number of watchdog ticks after which a lock counts as lost. The watchdog skips stopped processes.
const GRACE_TICKS: u8 = 5;

/// Reader slots, with bit `n` for slot `n`.
pub(super) type ReaderSlots = u8;

/// Iterates over the slots in a set.
pub(super) fn iter_slots(slots: ReaderSlots) -> impl Iterator<Item = usize> {
    (0..READ_MARK_COUNT).filter(move |slot| slots & 1 << slot != 0)
}

/// The age of a lock.
#[derive(Clone, Copy, Debug)]
struct Age {
    /// The number of interrupted calls when the lock was taken.
    interrupted: u64,
    ticks: u8,
}

impl Age {
    /// Counts a tick at which the lock looks lost. Returns true once it counts as lost.
    fn tick(&mut self, interrupted: u64) -> bool {
        self.ticks = self.ticks.saturating_add(1);
        self.ticks >= GRACE_TICKS && interrupted > self.interrupted
    }
}

#[derive(Clone, Copy, Debug)]
struct WriteLock {
    /// The held slots that may belong to the write transaction. Any other held slots belong to older readers, or were
    /// lost.
    slots: ReaderSlots,
    age: Age,
}

/// The wal-index's state when a writer begins.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReadMarks {
    pub(super) marks: [u32; READ_MARK_COUNT],
    /// Whether the database file has all frames, so that readers take slot 0.
    pub(super) is_backfilled: bool,
}

/// How far a writer's transaction has come.
#[derive(Clone, Copy, Debug)]
pub(super) enum CommitPhase {
    Uncommitted,
    /// SQLite may still rewrite checksums and sync the WAL, however long that takes.
    Committed,
    /// The commit is in the wal-index. SQLite only unlocks after that.
    Published,
}

/// The locks whose unlock was lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LostLocks {
    pub(super) write: bool,
    pub(super) exclusive: ReaderSlots,
}

#[derive(Debug, Default)]
pub(super) struct IndexLocks {
    shared: ReaderSlots,
    exclusive: [Option<Age>; READ_MARK_COUNT],
    write: Option<WriteLock>,
}

impl IndexLocks {
    pub(super) fn is_reading(&self) -> bool {
        self.shared != 0
    }

    pub(super) fn is_writing(&self) -> bool {
        self.write.is_some()
    }

    /// Whether any lock needs the watchdog.
    pub(super) fn blocks_others(&self) -> bool {
        self.is_writing() || self.exclusive.iter().any(Option::is_some)
    }

    pub(super) fn lock_shared(&mut self, slots: ReaderSlots) {
        self.shared |= slots;
        // A writer that restarts the WAL moves to another slot (`walRestartLog`).
        if let Some(write) = &mut self.write {
            write.slots |= slots;
        }
    }

    pub(super) fn lock_exclusive(&mut self, slots: ReaderSlots, interrupted: u64) {
        iter_slots(slots).for_each(|slot| self.exclusive[slot] = Some(Age { interrupted, ticks: 0 }));
    }

    /// Releases the exclusive locks on `slots`, and returns the slots that had one.
    pub(super) fn unlock_exclusive(&mut self, slots: ReaderSlots) -> ReaderSlots {
        iter_slots(slots)
            .filter(|slot| self.exclusive[*slot].take().is_some())
            .fold(0, |all, slot| all | 1 << slot)
    }

    pub(super) fn unlock_shared(&mut self, slots: ReaderSlots) {
        self.shared &= !slots;
        if let Some(write) = &mut self.write {
            write.slots &= !slots;
        }
    }

    /// Records the WRITE lock. A writer reads the newest state, so it has slot 0 or a slot with the highest mark
    /// (`walTryBeginRead`).
    pub(super) fn lock_write(&mut self, index: ReadMarks, interrupted: u64) {
        let marked = self.shared & !1;
        let highest = iter_slots(marked).map(|slot| index.marks[slot]).max();
        let newest = iter_slots(marked).filter(|slot| Some(index.marks[*slot]) == highest);
        let slots =
            newest.fold(self.shared & ReaderSlots::from(index.is_backfilled), |all, slot| all | 1 << slot);
        self.write = Some(WriteLock { slots, age: Age { interrupted, ticks: 0 } });
    }

    /// Returns whether WRITE was held.
    pub(super) fn unlock_write(&mut self) -> bool {
        self.write.take().is_some()
    }

    /// Advances the watchdog, and returns the lost locks. `interrupted` counts the calls interrupted so far.
    pub(super) fn tick(&mut self, interrupted: u64, phase: CommitPhase) -> LostLocks {
        let ended = self.write.as_mut().filter(|write| match phase {
            CommitPhase::Uncommitted => write.slots == 0,
            CommitPhase::Committed => false,
            CommitPhase::Published => true,
        });
        let write = ended.is_some_and(|write| write.age.tick(interrupted));
        let mut exclusive = 0;
        for (slot, age) in self.exclusive.iter_mut().enumerate() {
            exclusive |= ReaderSlots::from(age.as_mut().is_some_and(|age| age.tick(interrupted))) << slot;
        }
        LostLocks { write, exclusive }
    }
}

#[cfg(test)]
mod tests {
    use super::CommitPhase::*;
    use super::*;

    const NONE: LostLocks = LostLocks { write: false, exclusive: 0 };

    fn after_grace(locks: &mut IndexLocks, interrupted: u64) -> LostLocks {
        (0..GRACE_TICKS).map(|_| locks.tick(interrupted, Uncommitted)).last().unwrap()
    }

    /// A writer holds slot 2, and older readers hold slots 0 and 1.
    fn writing() -> IndexLocks {
        let mut locks = IndexLocks::default();
        locks.lock_shared(0b111);
        locks.lock_write(ReadMarks { marks: [0, 10, 20, 30, u32::MAX], is_backfilled: false }, 7);
        locks
    }

    #[test]
    fn an_open_transaction_keeps_its_lock_whatever_is_interrupted() {
        let mut locks = writing();
        locks.unlock_shared(0b011);
        assert_eq!(after_grace(&mut locks, 100), NONE);
        // The writer restarts the WAL.
        locks.unlock_shared(0b100);
        assert_eq!(locks.tick(100, Uncommitted), NONE);
        locks.lock_shared(0b010);
        assert_eq!(after_grace(&mut locks, 100), NONE);
    }

    #[test]
    fn a_write_lock_without_its_reader_slot_is_lost_only_after_an_interruption() {
        let mut locks = writing();
        locks.unlock_shared(0b100);
        assert_eq!(after_grace(&mut locks, 7), NONE);
        assert_eq!(locks.tick(8, Uncommitted), LostLocks { write: true, ..NONE });
        assert!(locks.unlock_write() && !locks.blocks_others());
    }

    #[test]
    fn a_write_lock_that_outlasts_its_commit_is_lost() {
        let mut locks = writing();
        let lost: Vec<_> = (0..GRACE_TICKS).map(|_| locks.tick(8, Published).write).collect();
        assert_eq!(lost, [false, false, false, false, true]);
    }

    #[test]
    fn a_committed_transaction_keeps_its_lock_until_it_is_published() {
        let mut locks = writing();
        locks.unlock_shared(0b111);
        assert!((0..2 * GRACE_TICKS).all(|_| locks.tick(8, Committed) == NONE));
    }

    #[test]
    fn a_writer_may_be_in_slot_0_while_the_file_has_all_frames() {
        let mut locks = IndexLocks::default();
        locks.lock_shared(0b11);
        locks.lock_write(ReadMarks { marks: [0, 10, 0, 0, 0], is_backfilled: true }, 0);
        locks.unlock_shared(0b10);
        assert_eq!(after_grace(&mut locks, 1), NONE);
    }

    #[test]
    fn exclusive_slots_that_stay_locked_are_lost() {
        let mut locks = IndexLocks::default();
        locks.lock_exclusive(0b11110, 3);
        assert_eq!(locks.unlock_exclusive(0b00011), 0b00010);
        assert_eq!(locks.tick(4, Uncommitted), NONE);
        assert_eq!(after_grace(&mut locks, 4), LostLocks { exclusive: 0b11100, ..NONE });
    }
}
