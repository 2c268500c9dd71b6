//! The history of a run: one record for each operation, with its invocation and return times and its outcome.

use super::workload::Op;
use serde_json::Value;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The rows of one statement.
pub type Rows = Vec<Vec<Value>>;

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// Done; the rows of each statement.
    Done(Vec<Rows>),
    /// Definitely without effect, now and ever.
    Refused(String),
    /// It may take effect at any time after its invocation, or never.
    Unknown(String),
}

impl Outcome {
    /// Its name.
    pub fn name(&self) -> &'static str {
        match self {
            Outcome::Done(_) => "done",
            Outcome::Refused(_) => "refused",
            Outcome::Unknown(_) => "unknown",
        }
    }
}

/// Error messages that indicate corruption: SQLite's, and Python's for invalid text.
const CORRUPTION_MESSAGES: [&str; 4] =
    ["database disk image is malformed", "database corruption", "file is not a database", "Could not decode"];

impl Outcome {
    /// Whether the client saw a corrupt database. No fault excuses that: the nemesis only corrupts pages that no
    /// client reads.
    pub fn shows_corruption(&self) -> bool {
        let (Outcome::Refused(why) | Outcome::Unknown(why)) = self else { return false };
        CORRUPTION_MESSAGES.iter().any(|expected| why.contains(expected))
    }
}

/// One operation.
#[derive(Clone, Debug)]
pub struct Record {
    /// The client, which runs one operation at a time.
    pub client: usize,
    /// The transport, `vfs` or `http`, and the node's id.
    pub via: String,
    /// The operation.
    pub op: Op,
    /// When it was invoked, relative to the start of the run.
    pub invoked: Duration,
    /// When its outcome was known.
    pub returned: Duration,
    /// Its outcome.
    pub outcome: Outcome,
}

/// Collects the records of all clients.
#[derive(Debug)]
pub struct History {
    began: Instant,
    records: Mutex<Vec<Record>>,
    writes: AtomicU64,
}

impl Default for History {
    fn default() -> History {
        History { began: Instant::now(), records: Mutex::default(), writes: AtomicU64::new(0) }
    }
}

impl History {
    /// The time since the start of the run.
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Adds a record.
    pub fn add(&self, record: Record) {
        if matches!(record.outcome, Outcome::Done(_)) && record.op.always_changes() {
            self.writes.fetch_add(1, Ordering::Relaxed);
        }
        self.records.lock().unwrap().push(record);
    }

    /// The number of acknowledged writes that have certainly changed a database.
    pub fn done_writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    /// All records, sorted by invocation time.
    pub fn records(&self) -> Vec<Record> {
        let mut records = self.records.lock().unwrap().clone();
        records.sort_by_key(|record| record.invoked);
        records
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_errors_are_recognized() {
        let refused = |why: &str| Outcome::Refused(why.into()).shows_corruption();
        assert!(refused("database disk image is malformed"));
        assert!(refused("file is not a database; (26) file is encrypted or is not a database"));
        assert!(refused("COMMIT: x; database corruption at line 74 of [abc]"));
        assert!(Outcome::Unknown("Could not decode to UTF-8 column 'vs'".into()).shows_corruption());
        assert!(!refused("database is locked") && !refused("disk I/O error"));
        assert!(!Outcome::Done(vec![]).shows_corruption());
    }
}
