//! Checks serial numbers, the counter and the version. All issue unique, increasing numbers, so each must exceed every
//! number returned before it was requested. This checks linearizability in one pass.

use super::{FinalState, Status};
use crate::chaos::history::Record;
use crate::chaos::workload::{FIRST_VERSION, Op};
use std::collections::{BTreeMap, BTreeSet};

/// Checks serial numbers and the counter.
pub fn check(records: &[Record], final_state: &FinalState) -> Vec<String> {
    let mut errors = Vec::new();
    check_serials(records, final_state, &mut errors);
    check_counter(records, final_state, &mut errors);
    errors
}

/// Checks that each number exceeds all that were returned before its invocation. A read (the third field) may also
/// equal them, and need not be unique.
fn check_monotonic(records: &[(&Record, u64, bool)], errors: &mut Vec<String>) {
    let mut issued: BTreeMap<u64, &Record> = BTreeMap::new();
    for (record, number, is_read) in records {
        if !is_read && let Some(other) = issued.insert(*number, record) {
            errors.push(format!("{number} was issued twice: {other:?}, {record:?}"));
        }
    }
    let mut by_return = records.to_vec();
    by_return.sort_by_key(|(record, ..)| record.returned);
    let mut by_begin = records.to_vec();
    by_begin.sort_by_key(|(record, ..)| record.invoked);
    let mut returned = by_return.into_iter().peekable();
    let mut highest: Option<(&Record, u64)> = None;
    for (record, number, is_read) in by_begin {
        while let Some((before, n, _)) = returned.next_if(|(before, ..)| before.returned < record.invoked) {
            if highest.is_none_or(|(_, highest)| n > highest) {
                highest = Some((before, n));
            }
        }
        if let Some((before, highest)) = highest
            && (number < highest || (number == highest && !is_read))
        {
            errors.push(format!("{number} came after {highest}: {record:?} began after {before:?}"));
        }
    }
}

fn check_serials(records: &[Record], final_state: &FinalState, errors: &mut Vec<String>) {
    let tags: BTreeMap<u64, u64> = final_state.serials.iter().map(|(number, tag)| (*tag, *number)).collect();
    let mut requested = BTreeSet::new();
    let mut issued = Vec::new();
    for record in records {
        let Op::Serial(tag) = record.op else { continue };
        requested.insert(tag);
        let stored = tags.get(&tag).copied();
        match (record.status(), record.number()) {
            (Status::Done, None) => errors.push(format!("a serial without a number: {record:?}")),
            (Status::Done, Some(number)) => {
                issued.push((record, number, false));
                if stored != Some(number) {
                    errors.push(format!("lost: serial {number}; its tag has {stored:?}: {record:?}"));
                }
            }
            (Status::Refused, _) if stored.is_some() => {
                errors.push(format!("refused, but there: {record:?}"));
            }
            _ => {}
        }
    }
    let unexpected = tags.keys().filter(|tag| !requested.contains(tag));
    errors.extend(unexpected.map(|tag| format!("unexpected: no client requested the serial with tag {tag}")));
    check_monotonic(&issued, errors);
}

fn check_counter(records: &[Record], final_state: &FinalState, errors: &mut Vec<String>) {
    let (mut done, mut unknown, mut issued) = (0, 0, Vec::new());
    for record in records {
        match (&record.op, record.status()) {
            (Op::Increment, Status::Done) => done += 1,
            (Op::Increment, Status::Unknown) => unknown += 1,
            _ => {}
        }
        let is_read = record.op == Op::ReadCounter;
        if !is_read && record.op != Op::Increment {
            continue;
        }
        match record.number() {
            Some(number) => issued.push((record, number, is_read)),
            None if record.status() == Status::Done => {
                errors.push(format!("the counter without a number: {record:?}"));
            }
            None => {}
        }
    }
    if final_state.counter < done || final_state.counter > done + unknown {
        let count = final_state.counter;
        errors.push(format!(
            "the counter is {count} after {done} increments and {unknown} with an unknown outcome"
        ));
    }
    if let Some((record, number, _)) = issued.iter().find(|(_, number, _)| *number > final_state.counter) {
        errors.push(format!(
            "lost: the counter was {number} and is {} in the end: {record:?}",
            final_state.counter
        ));
    }
    check_monotonic(&issued, errors);
}

/// Checks the version, whose final value is `last`. A failed compare-and-set counts as a read, like any other
/// transaction that commits without a change.
pub fn check_version(records: &[Record], last: u64) -> Vec<String> {
    let (mut errors, mut seen, mut unknown) = (Vec::new(), Vec::new(), BTreeSet::new());
    for record in records {
        let expected = match record.op {
            Op::CompareAndSet(expected) => Some(expected),
            Op::PollVersion(_) => None,
            _ => continue,
        };
        match record.status() {
            Status::Done => {}
            Status::Unknown => {
                unknown.extend(expected.map(|expected| expected + 1));
                continue;
            }
            Status::Refused => continue,
        }
        let Some(number) = record.number().filter(|number| (FIRST_VERSION..=last).contains(number)) else {
            errors.push(format!(
                "lost: the version is {last} in the end, and never had this value: {record:?}"
            ));
            continue;
        };
        let is_set = record.rows().is_some_and(|rows| !rows.is_empty());
        let before = number - u64::from(is_set);
        if is_set != (expected == Some(before)) {
            errors.push(format!("a wrong comparison with version {before}: {record:?}"));
        }
        seen.push((record, number, !is_set));
    }
    let set: BTreeSet<u64> =
        seen.iter().filter(|(.., is_read)| !is_read).map(|(_, number, _)| *number).collect();
    let unexpected =
        (FIRST_VERSION + 1..=last).filter(|number| !set.contains(number) && !unknown.contains(number));
    errors.extend(unexpected.map(|number| format!("unexpected: no client set the version to {number}")));
    check_monotonic(&seen, &mut errors);
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::history::Outcome;
    use crate::chaos::workload::NoOp;
    use serde_json::json;
    use std::time::Duration;

    fn record(op: Op, span: (u64, u64), number: Option<u64>) -> Record {
        let time = Duration::from_millis;
        let outcome = match number {
            Some(number) => Outcome::Done(vec![vec![vec![json!(number)]]]),
            None => Outcome::Unknown("?".into()),
        };
        Record { client: 1, via: String::new(), op, invoked: time(span.0), returned: time(span.1), outcome }
    }

    fn state(serials: &[(u64, u64)], counter: u64) -> FinalState {
        FinalState { serials: serials.iter().copied().collect(), counter, ..FinalState::default() }
    }

    #[test]
    fn numbers_in_order_are_accepted() {
        let records = [
            record(Op::Serial(70), (0, 5), Some(2)),
            record(Op::Serial(71), (1, 4), Some(1)),
            record(Op::Serial(72), (6, 7), None),
            record(Op::Increment, (0, 3), Some(1)),
            record(Op::ReadCounter, (4, 5), Some(1)),
            record(Op::Increment, (6, 7), None),
        ];
        for end in [state(&[(1, 71), (2, 70)], 1), state(&[(1, 71), (2, 70), (3, 72)], 2)] {
            assert_eq!(check(&records, &end), Vec::<String>::new());
        }
    }

    #[test]
    fn numbers_that_are_doubled_lost_or_out_of_order_are_rejected() {
        let (a, b) = (Op::Serial(70), Op::Serial(71));
        let twice = [record(a.clone(), (0, 1), Some(1)), record(b.clone(), (2, 3), Some(1))];
        assert!(!check(&twice, &state(&[(1, 70)], 0)).is_empty());
        let lost = [record(a.clone(), (0, 1), Some(1))];
        assert!(!check(&lost, &state(&[], 0)).is_empty());
        let back = [record(a, (0, 1), Some(2)), record(b, (2, 3), Some(1))];
        assert_eq!(check(&back, &state(&[(2, 70), (1, 71)], 0)).len(), 1);
        let unexpected = check(&[], &state(&[(1, 70)], 0));
        assert_eq!(unexpected.len(), 1, "{unexpected:?}");
    }

    #[test]
    fn a_counter_that_lost_or_invented_increments_is_rejected() {
        let two = [record(Op::Increment, (0, 1), Some(1)), record(Op::Increment, (2, 3), Some(2))];
        assert!(check(&two, &state(&[], 2)).is_empty());
        assert!(!check(&two, &state(&[], 1)).is_empty());
        assert!(!check(&two, &state(&[], 3)).is_empty());
        let stale = [two[0].clone(), two[1].clone(), record(Op::ReadCounter, (4, 5), Some(1))];
        assert!(!check(&stale, &state(&[], 2)).is_empty());
    }

    /// A compare-and-set that has succeeded.
    fn set(expected: u64, span: (u64, u64)) -> Record {
        let outcome = Outcome::Done(vec![vec![vec![json!(expected + 1)]]; 2]);
        Record { outcome, ..record(Op::CompareAndSet(expected), span, None) }
    }

    /// A transaction that has committed without a change.
    fn saw(op: Op, span: (u64, u64), version: u64) -> Record {
        Record { outcome: Outcome::Done(vec![vec![], vec![vec![json!(version)]]]), ..record(op, span, None) }
    }

    #[test]
    fn a_write_transaction_that_changes_nothing_must_see_the_current_version() {
        for op in [Op::PollVersion(NoOp::Rewrite), Op::PollVersion(NoOp::Delete), Op::CompareAndSet(0)] {
            let errors = |span, version| check_version(&[set(1, (0, 2)), saw(op.clone(), span, version)], 2);
            assert_eq!((errors((3, 4), 2), errors((1, 4), 1)), (vec![], vec![]), "{op:?}");
            assert!(errors((3, 4), 1)[0].starts_with("1 came after 2"), "{op:?}");
            // The write is still in flight, but another poller has seen it.
            let back = [set(1, (0, 9)), saw(op.clone(), (1, 2), 2), saw(op.clone(), (3, 4), 1)];
            assert_eq!(check_version(&back, 2).len(), 1, "{op:?}");
        }
    }

    #[test]
    fn a_compare_and_set_succeeds_once_and_only_on_its_value() {
        let rejects = |records: &[Record], last, why: &str| {
            let errors = check_version(records, last);
            assert!(errors.len() == 1 && errors[0].contains(why), "{why}: {errors:#?}");
        };
        rejects(&[saw(Op::CompareAndSet(1), (0, 1), 1)], 1, "wrong comparison");
        rejects(&[Record { op: Op::CompareAndSet(7), ..set(1, (0, 1)) }], 2, "wrong comparison");
        rejects(&[set(1, (0, 3)), set(1, (1, 2))], 2, "issued twice");
        rejects(&[set(1, (0, 1))], 1, "lost");
        rejects(&[Record { outcome: Outcome::Refused("no".into()), ..set(1, (0, 1)) }], 2, "unexpected");
        let unknown = [record(Op::CompareAndSet(1), (0, 1), None)];
        assert_eq!((check_version(&unknown, 1), check_version(&unknown, 2)), (vec![], vec![]));
    }
}
