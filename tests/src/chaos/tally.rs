//! How many faults of each kind there were.

use std::collections::BTreeMap;
use std::fmt;

/// The faults of a run.
#[derive(Debug, Default)]
pub struct Tally {
    /// Those that took effect, by kind.
    counts: BTreeMap<&'static str, u64>,
    /// Those that could not be brought about, by kind, and why the last one.
    skipped: BTreeMap<&'static str, (u64, String)>,
}

impl Tally {
    /// A fault has come about.
    pub fn add(&mut self, kind: &'static str) {
        *self.counts.entry(kind).or_default() += 1;
    }

    /// A fault could not be brought about.
    pub fn skip(&mut self, kind: &'static str, why: String) {
        let skipped = self.skipped.entry(kind).or_default();
        *skipped = (skipped.0 + 1, why);
    }

    /// A fault that was begun has met nothing: it doesn't count.
    pub fn record_ineffective(&mut self, kind: &'static str, why: &str) {
        if let Some(count) = self.counts.get_mut(kind) {
            *count -= 1;
        }
        self.counts.retain(|_, count| *count > 0);
        self.skip(kind, why.to_owned());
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
            writeln!(f, "  not brought about: {count} x {kind}, the last as {why}")?;
        }
        Ok(())
    }
}
