//! Which acknowledged writes a revert or a restore may undo, and which it must. All times are since 1970.

use std::ops::Range;
use std::time::Duration;

/// A log index, and the time within which it was committed.
#[derive(Clone, Debug)]
pub struct Point {
    /// The index.
    pub index: u64,
    /// The time.
    pub time: Range<Duration>,
}

/// A return to an earlier state.
#[derive(Clone, Debug)]
pub struct Rollback {
    /// That state is from some moment of this time.
    pub to: Range<Duration>,
    /// It took effect at some moment of this time.
    pub during: Range<Duration>,
}

impl Rollback {
    /// Whether a write that took this time may be gone.
    pub fn may_undo(&self, write: &Range<Duration>) -> bool {
        write.end >= self.to.start && write.start <= self.during.end
    }

    /// Whether it must be gone.
    pub fn must_undo(&self, write: &Range<Duration>) -> bool {
        write.start > self.to.end && write.end < self.during.start
    }
}

/// Whether a read that begins `at` this time must find an acknowledged write, or must not. `None` if both are right.
pub fn expects(rollbacks: &[Rollback], write: &Range<Duration>, at: Duration) -> Option<bool> {
    if rollbacks.iter().any(|it| it.during.end < at && it.must_undo(write)) {
        return Some(false);
    }
    let is_excused = rollbacks.iter().any(|it| it.during.start < at && it.may_undo(write));
    (write.end < at && !is_excused).then_some(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_at_the_edges_of_a_rollback_are_open() {
        let at = Duration::from_secs;
        let rollbacks = [Rollback { to: at(10)..at(12), during: at(20)..at(25) }];
        let read = |time| {
            [5, 11, 15, 22, 27].map(|began| expects(&rollbacks, &(at(began)..at(began + 1)), at(time)))
        };
        assert_eq!(read(19), [Some(true), Some(true), Some(true), None, None]);
        assert_eq!(read(24), [Some(true), None, None, None, None]);
        assert_eq!(read(30), [Some(true), None, Some(false), None, Some(true)]);
    }
}
