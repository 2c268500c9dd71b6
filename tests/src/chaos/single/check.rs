//! Checks the writes of an app that runs on one node at a time. Each run of the app reads the last number and then
//! counts in memory. So the database alone reveals two concurrent writers, a write after the next run has started,
//! and a run that started from stale data.

use super::rollback::{Rollback, expects};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

/// One write in the database, in the order of the commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The run that wrote it.
    pub run: String,
    /// The number.
    pub n: u64,
}

/// A write that the app reported as committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ack {
    /// Where the app ran.
    pub node: u64,
    /// The write.
    pub write: Write,
    /// When its transaction began, since 1970.
    pub began: Duration,
    /// When its commit had succeeded.
    pub ended: Duration,
}

impl Ack {
    fn parse(line: &str) -> Option<Ack> {
        let mut words = line.split(' ');
        let node = words.next()?.parse().ok()?;
        let write = Write { run: words.next()?.to_owned(), n: words.next()?.parse().ok()? };
        let mut time = || Some(Duration::from_nanos(words.next()?.parse().ok()?));
        Some(Ack { node, write, began: time()?, ended: time()? })
    }
}

/// The journal of all runs, on whatever node.
#[derive(Debug)]
pub struct Journal {
    file: File,
    /// A line that isn't complete yet.
    rest: String,
    acks: Vec<Ack>,
}

impl Journal {
    /// Creates an empty journal.
    pub fn create(path: &Path) -> io::Result<Journal> {
        let file = File::options().create_new(true).read(true).append(true).open(path)?;
        Ok(Journal { file, rest: String::new(), acks: Vec::new() })
    }

    /// Reads new lines, and returns all acknowledgements so far.
    pub fn acks(&mut self) -> &[Ack] {
        if self.file.read_to_string(&mut self.rest).is_ok()
            && let Some(end) = self.rest.rfind('\n')
        {
            let rest = self.rest.split_off(end + 1);
            self.acks.extend(std::mem::replace(&mut self.rest, rest).lines().filter_map(Ack::parse));
        }
        &self.acks
    }
}

/// Returns the violations in a history, which is in commit order.
pub fn check(history: &[Write], acks: &[Ack], rollbacks: &[Rollback]) -> Vec<String> {
    let mut errors = Vec::new();
    // Each run's last number.
    let mut runs: BTreeMap<&str, u64> = BTreeMap::new();
    let mut last: Option<&Write> = None;
    for write in history {
        let Write { run, n } = write;
        if let Some(last) = last {
            if last.run != *run && runs.contains_key(run.as_str()) {
                errors.push(format!("two writers: {run} wrote {n} after {last:?} of the next run"));
            }
            if *n != last.n + 1 {
                errors.push(format!("{run} wrote {n} after {last:?}: it missed that write"));
            }
        }
        runs.insert(run, *n);
        last = Some(write);
    }
    let written: BTreeSet<(&str, u64)> = history.iter().map(|write| (write.run.as_str(), write.n)).collect();
    for ack in acks {
        let is_written = written.contains(&(ack.write.run.as_str(), ack.write.n));
        match expects(rollbacks, &(ack.began..ack.ended), Duration::MAX) {
            Some(true) if !is_written => errors.push(format!("lost: {ack:?} was acknowledged")),
            Some(false) if is_written => errors.push(format!("not reverted: {ack:?}")),
            _ => {}
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(writes: &[(&str, u64)]) -> Vec<Write> {
        writes.iter().map(|(run, n)| Write { run: (*run).to_owned(), n: *n }).collect()
    }

    fn acks(writes: &[(&str, u64)]) -> Vec<Ack> {
        let (began, ended) = (Duration::ZERO, Duration::ZERO);
        history(writes).into_iter().map(|write| Ack { node: 1, write, began, ended }).collect()
    }

    const VALID: [(&str, u64); 5] = [("a", 1), ("a", 2), ("b", 3), ("c", 4), ("c", 5)];

    #[test]
    fn consecutive_runs_are_valid() {
        // A killed app may not have reported its last commit.
        assert_eq!(
            check(&history(&VALID), &acks(&[("a", 1), ("b", 3), ("c", 4)]), &[]),
            Vec::<String>::new()
        );
    }

    #[test]
    fn two_writers_are_detected() {
        for writes in [
            // The old run continues beside the new one, each with its own count.
            &[("a", 1), ("a", 2), ("b", 3), ("a", 3), ("b", 4)][..],
            // It commits once more after the new one has read the last number, and before that one's first write.
            &[("a", 1), ("a", 2), ("a", 3), ("b", 3), ("b", 4)],
            // Its number happens to be the next one.
            &[("a", 1), ("b", 2), ("a", 3)],
        ] {
            assert!(!check(&history(writes), &[], &[]).is_empty(), "{writes:?}");
        }
    }

    #[test]
    fn lost_writes_are_detected() {
        let errors = check(&history(&VALID), &acks(&[("a", 2), ("c", 6)]), &[]);
        assert!(errors.len() == 1 && errors[0].contains("lost"), "{errors:?}");
        let errors = check(&history(&[("a", 1), ("b", 3)]), &[], &[]);
        assert_eq!(errors.len(), 1, "a gap: {errors:?}");
    }

    #[test]
    fn a_journal_is_read_as_it_grows() {
        use std::io::Write as _;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let mut journal = Journal::create(&path).unwrap();
        let mut app = File::options().append(true).open(&path).unwrap();
        app.write_all(b"2 a 1 1000 2000\n2 a 2 30").unwrap();
        let expected = Ack {
            node: 2,
            write: Write { run: "a".into(), n: 1 },
            began: Duration::from_micros(1),
            ended: Duration::from_micros(2),
        };
        assert_eq!(journal.acks(), [expected]);
        app.write_all(b"00 4000\n").unwrap();
        assert_eq!(journal.acks()[1].began, Duration::from_micros(3));
        assert_eq!(journal.acks().len(), 2);
    }
}
