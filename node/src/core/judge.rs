//! Judges the entries of a database in log order: which transactions change it, by the commit rule ([`super::rule`]) and the rule
//! of runs ([`super::run`]).

use super::rule::{self, Candidate, Verdict};
use super::run::{LastPart, Part, Runs, Taken};

/// The state of a database that the rules need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Judge {
    /// The last entry that changed it.
    pub last: u64,
    pub runs: Runs,
}

/// The effect of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Judged {
    /// It changes the database.
    Counts,
    Skipped,
    /// The database contains it already: the log is being read again.
    Known,
    /// This node lacks entries before it.
    Missing,
}

impl Judge {
    /// Judges the next entry, a transaction; `last` if it is the last part of a large one.
    pub fn transaction(&mut self, entry: &Candidate, last: Option<&LastPart>) -> Judged {
        match rule::judge(self.last, entry) {
            Verdict::Known => Judged::Known,
            Verdict::Missing => Judged::Missing,
            Verdict::LateTerm | Verdict::Conflict => Judged::Skipped,
            Verdict::Apply if last.is_some_and(|last| !self.runs.is_complete(entry, last)) => Judged::Skipped,
            Verdict::Apply => {
                self.last = entry.index;
                self.runs.moved_to(entry.index);
                Judged::Counts
            }
        }
    }

    /// The next entry is a part of a large transaction.
    pub fn part(&mut self, entry: &Candidate, part: &Part) -> Taken {
        self.runs.part(rule::judge(self.last, entry), part)
    }
}
