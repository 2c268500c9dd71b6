//! Periods in which a time doesn't identify a state. The archive's manifest lists them, and restores refuse such times.

use serde::{Deserialize, Serialize};

/// The times between `from` and `to`, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UncertainPeriod {
    /// The start of the period.
    pub from: u64,
    /// The end of the period.
    pub to: u64,
    /// Why the period's times are ambiguous.
    #[serde(flatten)]
    pub cause: Uncertainty,
}

/// Why the times in a period don't identify a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "cause", rename_all = "snake_case")]
pub enum Uncertainty {
    /// The system clock was set back, and passed through the period again. Commits during the second pass got the
    /// timestamp `paused_at`.
    Clock {
        /// The time at which the commit clock stalled, in milliseconds since 1970.
        paused_at: u64,
    },
    /// The archive was complete until `from`, and a cluster was restored from it at `to`.
    Restore,
}

impl UncertainPeriod {
    /// Adds this period to a list, or merges it into an overlapping period with the same cause.
    pub fn add_to(self, periods: &mut Vec<UncertainPeriod>) {
        let overlaps = |other: &&mut UncertainPeriod| {
            other.cause == self.cause && other.from <= self.to && self.from <= other.to
        };
        match periods.iter_mut().find(overlaps) {
            Some(other) => (other.from, other.to) = (other.from.min(self.from), other.to.max(self.to)),
            None => periods.push(self),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_overlapping_periods_are_merged() {
        let (mut periods, cause) = (Vec::new(), Uncertainty::Clock { paused_at: 90 });
        for (from, to) in [(10, 14), (12, 16), (10, 14), (30, 34)] {
            UncertainPeriod { from, to, cause }.add_to(&mut periods);
        }
        UncertainPeriod { from: 11, to: 40, cause: Uncertainty::Restore }.add_to(&mut periods);
        let stored = r#"[{"from":10,"to":16,"cause":"clock","paused_at":90},
            {"from":30,"to":34,"cause":"clock","paused_at":90},{"from":11,"to":40,"cause":"restore"}]"#;
        assert_eq!(periods, serde_json::from_str::<Vec<UncertainPeriod>>(stored).unwrap());
    }
}
