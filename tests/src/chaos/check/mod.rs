//! Checks a history against the guarantees of the databases.
//!
//! | what | how |
//! |---|---|
//! | lists | [`lists`]: strict serializability, by cycles |
//! | cells | [`cells`]: linearizability, by stateright's tester |
//! | serials, counter, version | [`numbers`]: unique, and growing in real time |
//! | accounts | [`bank`]: the total, and each transfer once |
//!
//! Every checker also gets the final state, which must contain every acknowledged write and no refused one. A write
//! with an unknown outcome may be present or absent, but not partly.
//!
//! A write transaction that commits without a change counts as a linearizable read of what it saw.

pub mod bank;
pub mod cells;
pub mod cycles;
pub mod lists;
pub mod numbers;

use super::history::{Outcome, Record, Rows};
use super::workload::{Level, Op, Step};
use serde_json::Value;
use std::collections::BTreeMap;

/// The outcome of an operation, without its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// Acknowledged.
    Done,
    /// Definitely without effect.
    Refused,
    /// May or may not have taken effect.
    Unknown,
}

impl Record {
    /// Its outcome, without the result.
    pub fn status(&self) -> Status {
        match self.outcome {
            Outcome::Done(_) => Status::Done,
            Outcome::Refused(_) => Status::Refused,
            Outcome::Unknown(_) => Status::Unknown,
        }
    }

    /// The rows of its first statement, if it was done.
    pub fn rows(&self) -> Option<&Rows> {
        if let Outcome::Done(all) = &self.outcome { all.first() } else { None }
    }

    /// The number that its last statement returned, if it was done.
    pub fn number(&self) -> Option<u64> {
        let Outcome::Done(all) = &self.outcome else { return None };
        all.last()?.first()?.first()?.as_u64()
    }
}

/// The contents of the databases at the end of a run.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FinalState {
    /// All lists.
    pub lists: lists::Lists,
    /// All cells.
    pub cells: BTreeMap<u64, u64>,
    /// Serial numbers and their tags.
    pub serials: BTreeMap<u64, u64>,
    /// The counter.
    pub counter: u64,
    /// The version.
    pub version: u64,
    /// Balances by account.
    pub balances: BTreeMap<u64, i64>,
    /// Transfers by id: from, to, how much.
    pub transfers: BTreeMap<u64, (u64, u64, i64)>,
}

/// Returns the violations in a history.
pub fn check(records: &[Record], final_state: &FinalState) -> Vec<String> {
    let mut errors = Vec::new();
    let txns: Vec<lists::Txn> = records.iter().filter_map(transaction).collect();
    errors.extend(lists::check(&txns, &final_state.lists));
    errors.extend(cells::check(records, final_state));
    errors.extend(numbers::check(records, final_state));
    errors.extend(numbers::check_version(records, final_state.version));
    errors.extend(bank::check(records, final_state));
    errors
}

/// Parses a list as it is stored: values separated by commas.
pub fn parse_list(text: &str) -> Option<Vec<u64>> {
    text.split(',').map(|value| value.parse().ok()).collect()
}

fn transaction(record: &Record) -> Option<lists::Txn> {
    let results = if let Outcome::Done(results) = &record.outcome { Some(results) } else { None };
    let read = |rows: &Rows, column: usize| match rows.first() {
        None => Some(Vec::new()),
        Some(row) => parse_list(row.get(column)?.as_str()?),
    };
    let steps = match &record.op {
        Op::Lists { steps, .. } => {
            let found = |(index, step): (usize, &Step)| match step {
                Step::Append(..) => (*step, None),
                Step::Read(_) => (*step, results.and_then(|all| read(all.get(index)?, 0))),
            };
            steps.iter().enumerate().map(found).collect()
        }
        Op::PollList(key, _) => vec![(Step::Read(*key), results.and_then(|all| read(all.get(1)?, 0)))],
        Op::ReadLists(keys, _) => {
            let rows = results.and_then(|all| all.first());
            let found = |key: &u64| {
                let row = rows?.iter().find(|row| row.first().and_then(Value::as_u64) == Some(*key));
                row.map_or(Some(Vec::new()), |row| parse_list(row.get(1)?.as_str()?))
            };
            keys.iter().map(|key| (Step::Read(*key), found(key))).collect()
        }
        _ => return None,
    };
    Some(lists::Txn {
        invoked: record.invoked,
        returned: record.returned,
        status: record.status(),
        may_be_stale: matches!(record.op, Op::ReadLists(_, Level::Local)),
        steps,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::workload::NoOp;
    use serde_json::json;
    use std::time::Duration;

    #[test]
    fn a_write_transaction_that_changes_nothing_must_see_earlier_appends() {
        let record = |op, (from, to), outcome| {
            let (invoked, returned) = (Duration::from_millis(from), Duration::from_millis(to));
            Record { client: 1, via: String::new(), op, invoked, returned, outcome }
        };
        let append = |value, span| {
            let op = Op::Lists { steps: vec![Step::Append(1, value)], ballast: false };
            record(op, span, Outcome::Done(vec![vec![]]))
        };
        let accepts = |span, outcome| {
            let records = [
                append(10, (0, 1)),
                append(11, (2, 4)),
                record(Op::PollList(1, NoOp::Delete), span, outcome),
            ];
            let txns: Vec<_> = records.iter().filter_map(transaction).collect();
            lists::check(&txns, &[(1, vec![10, 11])].into()).is_empty()
        };
        let saw = |list: &str| Outcome::Done(vec![vec![], vec![vec![json!(list)]]]);
        assert!(accepts((5, 6), saw("10,11")));
        assert!(accepts((3, 6), saw("10")), "concurrent with the second append");
        assert!(!accepts((5, 6), saw("10")));
        assert!(!accepts((5, 6), Outcome::Done(vec![vec![], vec![]])));
        assert!(accepts((5, 6), Outcome::Refused("stale".into())));
    }
}
