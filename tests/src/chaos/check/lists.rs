//! Checks list transactions for strict serializability, after Elle (Kingsbury and Alvaro, VLDB 2020). Every value is
//! appended once and every read returns the full list, so the final lists give the order of all writes, and each
//! read's position in that order. One transaction must precede another in these cases:
//!
//! - `ww`: its append precedes the other's in a list;
//! - `wr`: the other read what it appended;
//! - `rw`: the other appended what it did not see yet;
//! - `rt`: it had returned before the other was invoked. This doesn't apply to reads that may be stale.
//!
//! A serial order exists if and only if there is no cycle. In addition, a read that follows the transaction's own
//! append must end with that value, and every read must be a prefix of the final list.

use super::Status;
use super::cycles::Graph;
use crate::chaos::workload::Step;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A list's values, by its key.
pub type Lists = BTreeMap<u64, Vec<u64>>;

/// A transaction on lists.
#[derive(Clone, Debug)]
pub struct Txn {
    /// When it was invoked.
    pub invoked: Duration,
    /// When its outcome was known.
    pub returned: Duration,
    /// Its outcome.
    pub status: Status,
    /// Its reads may be stale.
    pub may_be_stale: bool,
    /// Its steps in order, each read with its result if known.
    pub steps: Vec<(Step, Option<Vec<u64>>)>,
}

/// Checks transactions against the final lists. Errors identify a transaction by its index in `txns`.
pub fn check(txns: &[Txn], final_lists: &Lists) -> Vec<String> {
    let mut checker = Checker { txns, final_lists, writers: BTreeMap::new(), errors: Vec::new() };
    checker.check_appends();
    let graph = checker.graph();
    for cycle in graph.cycles() {
        checker.errors.push(checker.describe(&cycle));
    }
    checker.errors
}

#[derive(Debug)]
struct Checker<'a> {
    txns: &'a [Txn],
    final_lists: &'a Lists,
    /// For each value, the transaction that appended it and the list's key.
    writers: BTreeMap<u64, (usize, u64)>,
    errors: Vec<String>,
}

impl Checker<'_> {
    /// Checks that each acknowledged append is in its list exactly once, no refused one is, and transactions are
    /// atomic.
    fn check_appends(&mut self) {
        let mut present: BTreeMap<u64, u64> = BTreeMap::new();
        for (key, values) in self.final_lists {
            for value in values {
                if present.insert(*value, *key).is_some() {
                    self.errors.push(format!("duplicate: {value} is there twice, in list {key}"));
                }
            }
        }
        for (number, txn) in self.txns.iter().enumerate() {
            let mut found = BTreeSet::new();
            for (step, _) in &txn.steps {
                let Step::Append(key, value) = step else { continue };
                self.writers.insert(*value, (number, *key));
                let is_present = present.get(value) == Some(key);
                found.insert(is_present);
                match txn.status {
                    Status::Done if !is_present => {
                        self.errors
                            .push(format!("lost: {value} of list {key}, appended by {number}: {txn:?}"));
                    }
                    Status::Refused if is_present => {
                        self.errors
                            .push(format!("refused, but there: {value} of list {key}: {number}: {txn:?}"));
                    }
                    _ => {}
                }
            }
            if found.len() > 1 {
                self.errors.push(format!("torn: only some of transaction {number} is there: {txn:?}"));
            }
        }
        for (value, key) in present {
            if self.writers.get(&value).is_none_or(|(_, wrote)| *wrote != key) {
                self.errors.push(format!("unexpected: no client appended {value} to list {key}"));
            }
        }
    }

    /// Whether the transaction was acknowledged, or one of its appends is in the final lists.
    fn took_effect(&self, txn: &Txn) -> bool {
        let is_there =
            |key: &u64, value: &u64| self.final_lists.get(key).is_some_and(|all| all.contains(value));
        txn.status == Status::Done
            || txn.steps.iter().any(|(step, _)| matches!(step, Step::Append(k, v) if is_there(k, v)))
    }

    fn graph(&mut self) -> Graph {
        let mut graph = Graph::new(self.txns.len());
        for values in self.final_lists.values() {
            for pair in values.windows(2) {
                if let (Some(a), Some(b)) = (self.writers.get(&pair[0]), self.writers.get(&pair[1])) {
                    graph.add_edge(a.0, b.0, "ww");
                }
            }
        }
        for number in 0..self.txns.len() {
            if self.txns[number].status == Status::Done {
                self.add_read_edges(number, &mut graph);
            }
        }
        self.add_real_time_edges(&mut graph);
        graph
    }

    /// Adds the `wr` and `rw` edges that follow from a transaction's reads.
    fn add_read_edges(&mut self, number: usize, graph: &mut Graph) {
        const EMPTY: &[u64] = &[];
        let txn = &self.txns[number];
        let mut own: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        let mut seen: BTreeMap<u64, &[u64]> = BTreeMap::new();
        for (step, found) in &txn.steps {
            let (key, found) = match (step, found) {
                (Step::Append(key, value), _) => {
                    own.entry(*key).or_default().push(*value);
                    continue;
                }
                (Step::Read(key), Some(found)) => (*key, found),
                // An acknowledged read must have returned a valid list.
                (Step::Read(key), None) => {
                    self.errors
                        .push(format!("what transaction {number} read of list {key} is none: {txn:?}"));
                    continue;
                }
            };
            let mine = own.get(&key).map_or(EMPTY, Vec::as_slice);
            let Some(others) = found.strip_suffix(mine) else {
                self.errors.push(format!("its own append is not in what {number} read of {key}: {txn:?}"));
                continue;
            };
            if seen.insert(key, others).is_some_and(|before| before != others) {
                self.errors.push(format!("list {key} changed under transaction {number}: {txn:?}"));
            }
            let final_lists = self.final_lists.get(&key).map_or(EMPTY, Vec::as_slice);
            if !final_lists.starts_with(others) {
                self.errors.push(format!(
                    "lost: what transaction {number} read of list {key} is not a prefix of {final_lists:?}: {txn:?}"
                ));
                continue;
            }
            let writer = |value: Option<&u64>| value.and_then(|value| self.writers.get(value));
            if let Some((writer, _)) = writer(others.last()) {
                graph.add_edge(*writer, number, "wr");
            }
            if let Some((writer, _)) = writer(final_lists.get(others.len())) {
                graph.add_edge(number, *writer, "rw");
            }
        }
    }

    /// Adds the `rt` edges through a chain of auxiliary nodes, one for each return, so that the number of edges is
    /// linear in the number of transactions.
    fn add_real_time_edges(&self, graph: &mut Graph) {
        let mut events = Vec::new();
        for (number, txn) in self.txns.iter().enumerate() {
            if txn.may_be_stale || !self.took_effect(txn) {
                continue;
            }
            // On equal timestamps, invocations sort first, so the transactions count as concurrent.
            events.push((txn.invoked, 0, number));
            if txn.status == Status::Done {
                events.push((txn.returned, 1, number));
            }
        }
        events.sort();
        let mut time_node = None;
        for (_, returns, number) in events {
            if returns == 1 {
                let next = graph.add_node();
                graph.add_edge(number, next, "rt");
                if let Some(before) = time_node {
                    graph.add_edge(before, next, "rt");
                }
                time_node = Some(next);
            } else if let Some(before) = time_node {
                graph.add_edge(before, number, "rt");
            }
        }
    }

    fn describe(&self, cycle: &[(usize, &str)]) -> String {
        let mut text = String::from("not serializable:");
        for (number, kind) in cycle {
            if let Some(txn) = self.txns.get(*number) {
                text += &format!("\n    {number} {txn:?}\n      before, by {kind}:");
            }
        }
        text
    }
}

#[cfg(test)]
#[path = "lists_tests.rs"]
mod tests;
