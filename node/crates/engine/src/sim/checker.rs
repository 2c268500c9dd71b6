//! The invariants of a run.
//!
//! The checker records what apps sent and which outcomes they received, and compares that with the [model](super::model):
//! - every acknowledged transaction took effect, at the index that was reported to its app; no refused one did;
//! - of the attempts to send one transaction, at most one took effect, on the state that the transaction read;
//! - the ledger of each database lists exactly the transactions that took effect, and each node's files have it;
//! - a transaction that began after another was acknowledged is ordered after it;
//! - a write transaction that succeeded without changing a page has read a committed state, and is ordered there;
//! - within a leader's term, each transaction's token is higher than that of the one before.

use super::Visit;
use super::ledger::{self, Content};
use super::model::{History, Version};
use super::world::World;
use crate::runtime::clock;
use quire_raft::LogPosition;
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::proto::Outcome;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// A transaction that was sent to a node. The ids of one transaction's attempts differ only in their last byte.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub(crate) id: TxnId,
    /// Whether the transaction adds itself to the ledger.
    pub(crate) is_listed: bool,
    /// The token of its lease. A pipelined app doesn't know it.
    pub(crate) token: Option<u64>,
    /// The term that its node had applied before the transaction began. If it commits in this term, it wasn't resumed.
    pub(crate) term: u64,
    pub(crate) base: u64,
    pub(crate) seen: Content,
    pub(crate) name: &'static str,
    pub(crate) app: (u64, u64),
    pub(crate) began: Instant,
}

#[derive(Clone, Debug)]
struct ReportedOutcome {
    outcome: Outcome,
    at: Instant,
}

#[derive(Debug, Default)]
struct Records {
    attempts: BTreeMap<[u8; 16], Attempt>,
    outcomes: BTreeMap<[u8; 16], ReportedOutcome>,
    /// The longest ledger that was seen of each database: what was read once must never disappear.
    seen: BTreeMap<&'static str, Vec<u64>>,
    committed: BTreeMap<(u64, u64, &'static str), u64>,
    sent: Vec<TxnId>,
    /// The transactions that took effect, by the id of their first attempt.
    applied: BTreeSet<[u8; 16]>,
    /// The last entry of the main database that a successful transaction has written or read.
    acknowledged: u64,
    queries: Vec<Query>,
}

/// The result of an outcome query.
#[derive(Debug)]
struct Query {
    id: TxnId,
    node: u64,
    /// The index, if the transaction is committed.
    reported: Option<u64>,
    /// See [`Checker::record_early_absence`].
    is_early: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Checker {
    records: Mutex<Records>,
    over: AtomicBool,
}

/// Totals of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sum {
    pub(crate) committed: u64,
    pub(crate) refused: u64,
    pub(crate) unknown: u64,
    pub(crate) dead: u64,
    pub(crate) entries: u64,
}

impl Checker {
    pub(crate) fn begin(&self, attempt: Attempt) {
        let mut records = self.records.lock().unwrap();
        records.sent.push(attempt.id);
        records.attempts.insert(attempt.id.0, attempt);
    }

    /// Whether an app has sent this transaction.
    pub(crate) fn knows(&self, id: TxnId) -> bool {
        self.records.lock().unwrap().attempts.contains_key(&id.0)
    }

    /// One of the last transactions that were sent.
    pub(crate) fn some_attempt(&self, which: u64) -> Option<Attempt> {
        let records = self.records.lock().unwrap();
        let id = records.sent.iter().rev().nth(which as usize % 4)?;
        records.attempts.get(&id.0).cloned()
    }

    /// Records a node's report that a transaction is committed, or never will be.
    pub(crate) fn record_query(&self, id: TxnId, node: u64, reported: Option<u64>) {
        self.records.lock().unwrap().queries.push(Query { id, node, reported, is_early: false });
    }

    /// Records that a transaction was reported absent by a query that began before its app had an outcome. Its node may
    /// still propose it in a later term. No user can make such a query, as an app logs an id only with its outcome.
    pub(crate) fn record_early_absence(&self, id: TxnId, node: u64) {
        self.records.lock().unwrap().queries.push(Query { id, node, reported: None, is_early: true });
    }

    /// Whether the app of a transaction has stopped waiting for it.
    pub(crate) fn has_outcome(&self, id: TxnId) -> bool {
        self.records.lock().unwrap().outcomes.contains_key(&id.0)
    }

    /// Checks an app's transaction that has taken effect on the version `before`.
    pub(super) fn took_effect(&self, world: &World, id: TxnId, before: &Version) {
        let mut records = self.records.lock().unwrap();
        let mut first = id.0;
        first[15] = 0;
        if !records.applied.insert(first) {
            world.fail_early(format!("DIFFERENT: {id} took effect after another attempt of its transaction"));
        }
        let attempt = &records.attempts[&id.0];
        // A pipelined transaction may have read a state after its base.
        if before.content() != attempt.seen || attempt.token.is_some() && before.index != attempt.base {
            let index = before.index;
            world
                .fail_early(format!("LOST: {id} took effect on entry {index}, but read a different history"));
        }
    }

    pub(crate) fn end(&self, world: &World, id: TxnId, outcome: &Outcome, app: (u64, u64, &'static str)) {
        let mut records = self.records.lock().unwrap();
        if let Some(why) = wrong_outcome(&records.attempts[&id.0], outcome, world.model().index_of(id)) {
            world.fail_early(why);
        }
        records.outcomes.insert(id.0, ReportedOutcome { outcome: outcome.clone(), at: clock::now() });
        if let Outcome::Committed(index) = outcome {
            *records.committed.entry(app).or_default() += 1;
            if app.2 == super::MAIN {
                records.acknowledged = records.acknowledged.max(*index);
            }
        }
    }

    /// The entry of the main database after which a transaction that begins now must be ordered.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.records.lock().unwrap().acknowledged
    }

    /// Checks a write transaction that has reported success without changing a page. It read `seen`, and began when
    /// [`Self::acknowledged`] was `least`.
    pub(crate) fn end_unchanged(&self, world: &World, app: (u64, u64, &str), least: u64, seen: &Content) {
        if app.2 != super::MAIN {
            return; // It may be another database of that name.
        }
        let model = world.model();
        let history = model.history(model.id_of(app.2).expect("a database that is never dropped"));
        let is_seen = |version: &&Version| version.content() == *seen;
        // A database may return to an earlier content. The earliest match constrains later transactions least.
        if let Some(version) = history.since(least).iter().find(is_seen) {
            let mut records = self.records.lock().unwrap();
            records.acknowledged = records.acknowledged.max(version.index);
            return world.saw(Visit::Unchanged);
        }
        let read = history.since(0).iter().rfind(is_seen).map_or_else(
            || "a state that is not committed".to_owned(),
            |version| {
                format!("entry {}, though it began after entry {least} was acknowledged", version.index)
            },
        );
        world.fail(format!("STALE: a write of app {app:?} changed nothing and succeeded; it read {read}"));
    }

    /// How often this app has committed.
    pub(crate) fn commits(&self, app: (u64, u64, &'static str)) -> u64 {
        self.records.lock().unwrap().committed.get(&app).copied().unwrap_or(0)
    }

    /// Records a ledger that a writer has read. Of any two ledgers, one must be a prefix of the other.
    pub(crate) fn saw(&self, name: &'static str, ledger: &[u64], world: &World) {
        if name != super::MAIN {
            return; // It may be another database of that name.
        }
        let mut records = self.records.lock().unwrap();
        let seen = records.seen.entry(name).or_default();
        let common = seen.len().min(ledger.len());
        if seen[..common] != ledger[..common] {
            world.fail_early(format!("a writer of {name} reads a different history than an earlier writer"));
        }
        if ledger.len() > seen.len() {
            *seen = ledger.to_vec();
        }
    }

    pub(crate) fn finish(&self) {
        self.over.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    /// Checks a run that has settled.
    pub(crate) fn verify(&self, world: &World) -> Sum {
        let records = self.records.lock().unwrap();
        let model = world.model();
        for (id, history) in model.histories() {
            self.order(world, &records, history);
            let replicas = world.nodes().into_iter().filter_map(|node| {
                let database = world.live(node)?.node.registry().get(id)?;
                Some((node, database.contents().0))
            });
            files(world, &records, history, &replicas.collect::<Vec<_>>());
        }
        let mut sum = Sum { entries: world.last_committed().map_or(0, |index| index + 1), ..Sum::default() };
        for (id, attempt) in &records.attempts {
            let outcome = records.outcomes.get(id).map(|reported| &reported.outcome);
            if let Some(why) =
                outcome.and_then(|outcome| wrong_outcome(attempt, outcome, model.index_of(attempt.id)))
            {
                world.fail(why);
            }
            match outcome {
                Some(Outcome::Committed(_)) => sum.committed += 1,
                Some(Outcome::Refused(_)) => sum.refused += 1,
                Some(Outcome::Unknown(_)) => sum.unknown += 1,
                None => sum.dead += 1,
            }
        }
        for Query { id, node, reported, is_early } in &records.queries {
            let found = model.index_of(*id);
            let is_later = |index| world.entries(index, index)[0].0.term > records.attempts[&id.0].term;
            if found != *reported && !(*is_early && found.is_some_and(is_later)) {
                world.fail(format!(
                    "node {node} reported the outcome of {id}: committed at {reported:?}; found: {found:?}"
                ));
            }
        }
        for node in world.nodes() {
            let Some(live) = world.live(node) else { continue };
            let found = live.node.registry().ids();
            let expected = model.histories().filter(|(_, history)| !history.is_dropped).map(|(id, _)| id);
            if found != expected.collect::<BTreeSet<_>>() {
                world.fail(format!("node {node} has the databases {found:?}"));
            }
        }
        sum
    }

    fn order(&self, world: &World, records: &Records, history: &History) {
        let mut before: Option<(LogPosition, u64)> = None;
        let mut latest_start: Option<Instant> = None;
        for (txn, at) in history.transactions() {
            // Transactions that no app sent are offline changes that a node has adopted.
            let Some(attempt) = records.attempts.get(&txn.0) else { continue };
            // An app doesn't learn the token of a reacquired lease.
            let token = attempt.token.filter(|_| attempt.term == at.term);
            if let Some(((last, earlier), token)) = before.zip(token)
                && (last.term, last.leader) == (at.term, at.leader)
                && earlier >= token
            {
                world.fail(format!("{at} was written under token {token}, {last} under {earlier}"));
            }
            before = token.map(|token| (at, token)).or(before);
            if let Some(reported) = records.outcomes.get(&txn.0)
                && matches!(reported.outcome, Outcome::Committed(_))
                && latest_start.is_some_and(|start| start > reported.at)
            {
                world.fail(format!("{txn} at {at} was acknowledged before one that precedes it began"));
            }
            latest_start = latest_start.max(Some(attempt.began));
        }
    }
}

/// Compares the pages of each node's replica with the model.
fn files(world: &World, records: &Records, history: &History, replicas: &[(u64, Vec<Vec<u8>>)]) {
    let name = &history.name;
    let list =
        |pages: &[Vec<u8>]| ledger::read(|page| pages[page.0 as usize - 1].clone(), pages.len() as u32);
    let is_listed = |id: &TxnId| records.attempts.get(&id.0).is_some_and(|attempt| attempt.is_listed);
    let listed: Vec<_> = history.transactions().map(|(id, _)| id).filter(is_listed).collect();
    let lists: Vec<BTreeSet<_>> =
        replicas.iter().map(|(_, pages)| list(pages).into_iter().collect()).collect();
    for id in listed.iter().filter(|_| !lists.is_empty()) {
        if let Some(ReportedOutcome { outcome: Outcome::Committed(index), .. }) = records.outcomes.get(&id.0)
            && lists.iter().all(|list| !list.contains(&word(id)))
        {
            return world.fail(format!(
                "LOST on all nodes: {id}, which was acknowledged at {index}, is not in {name}"
            ));
        }
    }
    let expected = &history.newest().pages;
    if list(expected) != listed.iter().map(word).collect::<Vec<_>>() {
        world.fail(format!("LOST: the ledger of {name} doesn't list the transactions that took effect"));
    }
    for (node, _) in replicas.iter().filter(|(_, pages)| pages != expected) {
        world.fail(format!(
            "DIFFERENT: in the end, the pages of {name} on node {node} are not those of the log"
        ));
    }
}

/// Describes an outcome that contradicts `found`, the index at which the transaction took effect, if it did.
fn wrong_outcome(attempt: &Attempt, outcome: &Outcome, found: Option<u64>) -> Option<String> {
    let (txn, app) = (attempt.id, attempt.app);
    match (outcome, found) {
        (Outcome::Committed(index), _) if found != Some(*index) => {
            Some(format!("LOST: {txn} of app {app:?} was acknowledged at {index}; found: {found:?}"))
        }
        (Outcome::Refused(why), Some(index)) => {
            Some(format!("{txn} of app {app:?} was reported as refused ({why}); it is committed at {index}"))
        }
        _ => None,
    }
}

fn word(id: &TxnId) -> u64 {
    u64::from_le_bytes(id.0[..8].try_into().unwrap())
}
