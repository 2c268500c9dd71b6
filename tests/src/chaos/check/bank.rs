//! Checks transfers between accounts. Every read sees a transfer entirely or not at all, so the total never changes.
//! Each acknowledged transfer is stored exactly once, unaltered, and the final balances match the transfers.

use super::{FinalState, Status};
use crate::chaos::history::Record;
use crate::chaos::workload::{ACCOUNTS, OPENING_BALANCE, Op};
use std::collections::{BTreeMap, BTreeSet};

const TOTAL: i64 = ACCOUNTS as i64 * OPENING_BALANCE;

/// Checks transfers and balances.
pub fn check(records: &[Record], final_state: &FinalState) -> Vec<String> {
    let mut errors = Vec::new();
    let mut made = BTreeSet::new();
    for record in records {
        match &record.op {
            Op::Transfer { id, source, target, amount } => {
                made.insert(*id);
                let stored = final_state.transfers.get(id);
                match record.status() {
                    Status::Done if stored.is_none() => errors.push(format!("lost: {record:?}")),
                    Status::Refused if stored.is_some() => {
                        errors.push(format!("refused, but there: {record:?}"));
                    }
                    _ => {}
                }
                if stored.is_some_and(|stored| *stored != (*source, *target, *amount)) {
                    errors.push(format!("a different transfer is stored, {stored:?}: {record:?}"));
                }
            }
            Op::Balances(_) => {
                let Some(rows) = record.rows() else { continue };
                let total: Option<i64> = rows.iter().map(|row| row.get(1)?.as_i64()).sum();
                if rows.len() as u64 != ACCOUNTS || total != Some(TOTAL) {
                    errors.push(format!("the total is not {TOTAL}: {record:?}"));
                }
            }
            _ => {}
        }
    }
    let unexpected = final_state.transfers.keys().filter(|id| !made.contains(id));
    errors.extend(unexpected.map(|id| format!("unexpected: no client made transfer {id}")));
    let mut expected: BTreeMap<u64, i64> = (0..ACCOUNTS).map(|id| (id, OPENING_BALANCE)).collect();
    for (source, target, amount) in final_state.transfers.values() {
        *expected.entry(*source).or_default() -= amount;
        *expected.entry(*target).or_default() += amount;
    }
    if expected != final_state.balances {
        errors.push(format!("balances are {:?}; the transfers imply {expected:?}", final_state.balances));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::history::Outcome;
    use crate::chaos::workload::Level;
    use serde_json::json;
    use std::time::Duration;

    fn transfer(outcome: Outcome) -> Record {
        let op = Op::Transfer { id: 7, source: 0, target: 1, amount: 30 };
        let (invoked, returned) = (Duration::ZERO, Duration::from_millis(1));
        Record { client: 1, via: String::new(), op, invoked, returned, outcome }
    }

    fn state(moved: bool) -> FinalState {
        let mut balances: BTreeMap<u64, i64> = (0..ACCOUNTS).map(|id| (id, OPENING_BALANCE)).collect();
        let mut transfers = BTreeMap::new();
        if moved {
            balances.extend([(0, OPENING_BALANCE - 30), (1, OPENING_BALANCE + 30)]);
            transfers.insert(7, (0, 1, 30));
        }
        FinalState { balances, transfers, ..FinalState::default() }
    }

    #[test]
    fn a_transfer_must_match_its_reported_outcome() {
        let done = || transfer(Outcome::Done(vec![]));
        let refused = || transfer(Outcome::Refused("no".into()));
        let unknown = || transfer(Outcome::Unknown("?".into()));
        assert!(check(&[done()], &state(true)).is_empty());
        assert!(check(&[refused()], &state(false)).is_empty());
        assert!(check(&[unknown()], &state(true)).is_empty());
        assert!(check(&[unknown()], &state(false)).is_empty());
        assert!(!check(&[done()], &state(false)).is_empty(), "lost");
        assert!(!check(&[refused()], &state(true)).is_empty(), "refused, but there");
        assert!(!check(&[], &state(true)).is_empty(), "strange");
    }

    #[test]
    fn half_a_transfer_is_rejected() {
        let mut half = state(true);
        half.balances.insert(1, OPENING_BALANCE);
        assert!(!check(&[transfer(Outcome::Done(vec![]))], &half).is_empty());
        let rows =
            (0..ACCOUNTS).map(|id| vec![json!(id), json!(OPENING_BALANCE - i64::from(id == 0))]).collect();
        let mut read = transfer(Outcome::Done(vec![rows]));
        read.op = Op::Balances(Level::Local);
        assert!(!check(&[read], &state(false)).is_empty());
    }
}
