//! How many faults of each kind there were.

use std::collections::BTreeMap;
use std::fmt;

/// The faults of a run.
#[derive(Debug, Default)]
pub struct Tally {
    /// Those that took effect, by kind.
    counts: BTreeMap<&'static str, u64>,
    /// Faults that could not be injected, by kind: their count and the last reason.
    skipped: BTreeMap<&'static str, (u64, String)>,
}

impl Tally {
    /// Counts an injected fault.
    pub fn add(&mut self, kind: &'static str) {
        *self.counts.entry(kind).or_default() += 1;
    }

    /// Counts a fault that could not be injected.
    pub fn skip(&mut self, kind: &'static str, why: String) {
        let skipped = self.skipped.entry(kind).or_default();
        *skipped = (skipped.0 + 1, why);
    }

    /// Recounts an injected fault as skipped, because it had no effect.
    pub fn record_ineffective(&mut self, kind: &'static str, why: &str) {
        if let Some(count) = self.counts.get_mut(kind) {
            *count -= 1;
        }
        self.counts.retain(|_, count| *count > 0);
        self.skip(kind, why.to_owned());
    }

    /// Skips the test, or fails it in CI, unless each kind of fault that was tried has taken effect at least once.
    pub fn require_each_kind(&self) {
        for (kind, (_, why)) in self.skipped.iter().filter(|(kind, _)| !self.counts.contains_key(*kind)) {
            crate::hosts::skip(&format!("the fault \"{kind}\" was never injected: {why}"));
        }
    }

    /// How many took effect.
    pub fn total(&self) -> u64 {
        self.counts.values().sum()
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (kind, count) in &self.counts {
            writeln!(f, "  {count:5}  {kind}")?;
        }
        for (kind, (count, why)) in &self.skipped {
            writeln!(f, "  skipped: {count} x {kind}; last reason: {why}")?;
        }
        Ok(())
    }
}
