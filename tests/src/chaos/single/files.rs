//! Checks the app's directory (`--files`) against a model.
//!
//! Each run of the app logs what it finds at its start, and then each operation before it does it (`app_files.py`). An
//! operation precedes a commit, whose number it has. So the model is the previous run's log up to its last commit in
//! the database. At a start, each name must have its version of the model, or one that it got before the next commit.
//!
//! A run changes no file before its first commit. One that never commits may have started without a valid claim, and
//! isn't checked.

use super::check::Write;
use anyhow::Context as _;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

/// How the version of a regular file begins: a version is the octal mode, the size, a hash, the owner and a time.
const REGULAR: &str = "100";
/// A file of this size counts as large in the report.
const LARGE_BYTES: u64 = 1 << 20;

/// A line of a run's log. The first one lists the directory.
#[derive(Debug)]
struct Operation {
    /// The number of the commit that follows.
    n: u64,
    kind: String,
    /// The new version of each name; `None` deletes it.
    changes: BTreeMap<String, Option<String>>,
    /// The file that is incomplete during the operation.
    partial: Option<String>,
    /// Why the previous line's operation has failed.
    error: Option<String>,
}

impl Operation {
    fn parse(line: &str) -> Option<Operation> {
        let line: Value = serde_json::from_str(line).ok()?;
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let changes = line["changes"].as_object().into_iter().flatten();
        Some(Operation {
            n: line["n"].as_u64()?,
            kind: text(&line["kind"])?,
            changes: changes.map(|(name, version)| (name.clone(), text(version))).collect(),
            partial: text(&line["partial"]),
            error: text(&line["error"]),
        })
    }

    fn version(&self, name: &str) -> Option<Option<&str>> {
        self.changes.get(name).map(Option::as_deref)
    }

    /// Whether a name can have this version during or after the operation.
    fn may_leave(&self, name: &str, version: Option<&str>) -> bool {
        self.version(name) == Some(version)
            || self.partial.as_deref() == Some(name) && version.is_some_and(|it| it.starts_with(REGULAR))
    }

    fn writes_large_file(&self) -> bool {
        let size = || self.version(self.partial.as_ref()?)??.split(' ').nth(1)?.parse::<u64>().ok();
        size() >= Some(LARGE_BYTES)
    }
}

/// What was checked.
#[derive(Debug, Default)]
pub struct Counts {
    /// The starts of the app that were compared with the model.
    pub starts: usize,
    /// The names that they found.
    pub names: usize,
    /// The operations, by kind.
    pub operations: BTreeMap<String, usize>,
    /// How many of them wrote a large file.
    pub large_files: usize,
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counts { starts, names, operations, large_files } = self;
        let total: usize = operations.values().sum();
        writeln!(
            f,
            "  {starts} starts with {names} files, links and directories were compared with the model"
        )?;
        writeln!(f, "  {total} operations, {large_files} with 1 to 4 MiB: {operations:?}")
    }
}

/// Checks the start of each run in `history`, whose logs are in `logs`. Returns the violations.
pub fn check(logs: &Path, history: &[Write]) -> anyhow::Result<(Counts, Vec<String>)> {
    let (mut counts, mut violations) = (Counts::default(), Vec::new());
    let mut previous: Option<(&Write, Vec<Operation>)> = None;
    for last in history.chunk_by(|one, next| one.run == next.run).filter_map(<[Write]>::last) {
        let run = &last.run;
        let text = std::fs::read_to_string(logs.join(run)).with_context(|| format!("the log of {run}"))?;
        // A run that is killed within a line hasn't begun that operation.
        let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let log = lines.map(Operation::parse).collect::<Option<Vec<_>>>();
        let log = log.with_context(|| format!("the log of {run} is invalid"))?;
        let (start, operations) = log.split_first().with_context(|| format!("the log of {run} is empty"))?;
        if let Some((write, log)) = &previous {
            let differences = compare(log, write.n, start).into_iter();
            violations
                .extend(differences.map(|what| format!("at the start of {run}, after {write:?}: {what}")));
            counts.starts += 1;
            counts.names += start.changes.len();
        }
        for operation in operations {
            *counts.operations.entry(operation.kind.clone()).or_default() += 1;
            counts.large_files += usize::from(operation.writes_large_file());
            if operation.error.is_some() {
                violations
                    .push(format!("the directory of {run} is inconsistent, or was changed: {operation:?}"));
            }
        }
        previous = Some((last, log));
    }
    Ok((counts, violations))
}

/// Compares what a run has found with the log of the previous one, whose last commit is `committed`.
fn compare(log: &[Operation], committed: u64, start: &Operation) -> Vec<String> {
    let (durable, later) = log.split_at(log.partition_point(|operation| operation.n <= committed));
    // The log continues beyond that commit if the app was reverted or restored.
    let later = &later[..later.partition_point(|operation| operation.n == committed + 1)];
    let model: BTreeMap<&String, &Operation> = durable
        .iter()
        .flat_map(|operation| operation.changes.keys().map(move |name| (name, operation)))
        .collect();
    let names: BTreeSet<&String> = model.keys().copied().chain(start.changes.keys()).collect();
    let difference = |name: &String| {
        let (found, last) = (start.version(name).flatten(), model.get(name));
        let expected = last.and_then(|operation| operation.version(name)).flatten();
        if found == expected || later.iter().any(|operation| operation.may_leave(name, found)) {
            return None;
        }
        let [found, expected] = [found, expected].map(|version| version.unwrap_or("absent"));
        let cause = last.map_or_else(|| "never written".into(), |last| format!("{} {}", last.kind, last.n));
        Some(format!("{name} is {found}, but must be {expected} ({cause})"))
    };
    names.into_iter().filter_map(difference).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The number of violations if the second run finds the state of commit 2 with these changes.
    fn violations(changes: &Value) -> usize {
        let first = [
            json!({"n": 0, "kind": "start", "changes": {"kept": "100644 1 k", "deleted": "100644 1 d"}}),
            json!({"n": 2, "kind": "delete", "changes": {"deleted": null}}),
            json!({"n": 2, "kind": "create", "changes": {"old": "100644 1 o"}, "partial": "old"}),
            json!({"n": 3, "kind": "rename", "changes": {"old": null, "new": "100644 1 o"}}),
            json!({"n": 3, "kind": "create", "changes": {"upload": "100644 9 u"}, "partial": "upload"}),
            json!({"n": 4, "kind": "create", "changes": {"reverted": "100644 1 r"}}),
        ];
        let mut found = json!({"kept": "100644 1 k", "old": "100644 1 o"});
        found.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let second = json!({"n": 0, "kind": "start", "changes": found});
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a"), first.map(|line| format!("{line}\n")).concat() + "{\"n")
            .unwrap();
        std::fs::write(dir.path().join("b"), format!("{second}\n")).unwrap();
        let history = [("a", 1), ("a", 2), ("b", 3)].map(|(run, n)| Write { run: run.into(), n });
        check(dir.path(), &history).unwrap().1.len()
    }

    #[test]
    fn uncommitted_operations_may_be_applied_in_any_combination() {
        for changes in [
            json!({}),
            json!({"new": "100644 1 o"}),
            json!({"old": null, "new": "100644 1 o", "upload": "100644 9 u"}),
            json!({"upload": "100644 4 x"}),
        ] {
            assert_eq!(violations(&changes), 0, "{changes}");
        }
    }

    #[test]
    fn any_other_difference_is_detected() {
        for changes in [
            json!({"kept": null}),
            json!({"kept": "100600 1 k"}),
            json!({"old": "100644 0 x"}),
            json!({"new": "100644 0 x"}),
            json!({"deleted": "100644 1 d"}),
            json!({"upload": "40755 0 x"}),
            json!({"reverted": "100644 1 r"}),
            json!({"unknown": "100644 1 x"}),
        ] {
            assert_eq!(violations(&changes), 1, "{changes}");
        }
    }
}
