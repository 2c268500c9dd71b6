//! The clients' record of one database, and the states that it allows.
//!
//! Each insert has an id of its own, so a state is a set of ids. An *era* lasts from a cluster's start, restore or
//! recovery to the next one.

use anyhow::ensure;
use std::collections::BTreeSet;

/// The ids of a database's rows.
pub type State = BTreeSet<u64>;

/// An insert. Times are in milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct Insert {
    /// The row's id.
    pub id: u64,
    /// When it was sent.
    pub sent: u64,
    /// Its log entry and the time of its acknowledgement; `None`: the outcome is unknown.
    pub ack: Option<(u64, u64)>,
}

/// One database in one era.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    /// The state with which the era began.
    pub base: State,
    /// In the order in which one client sent them, each after the previous response.
    pub inserts: Vec<Insert>,
}

impl Ledger {
    /// The acknowledged inserts: id, entry and time.
    pub fn acks(&self) -> impl Iterator<Item = (u64, u64, u64)> + Clone {
        self.inserts.iter().filter_map(|insert| insert.ack.map(|(entry, time)| (insert.id, entry, time)))
    }

    /// Fails unless this is the state just after the acknowledged insert `id`.
    pub fn check_entry(&self, state: &State, id: u64) -> anyhow::Result<()> {
        self.check(state, |insert| insert.id <= id, |insert| insert.id <= id)
    }

    /// Fails unless the state has all that was acknowledged before `from`, and nothing that was sent after `to`.
    pub fn check_time(&self, state: &State, from: u64, to: u64) -> anyhow::Result<()> {
        self.check(
            state,
            |insert| insert.ack.is_some_and(|(_, time)| time < from),
            |insert| insert.sent <= to,
        )
    }

    fn check(
        &self,
        state: &State,
        is_required: impl Fn(&Insert) -> bool,
        is_allowed: impl Fn(&Insert) -> bool,
    ) -> anyhow::Result<()> {
        let acked = || self.inserts.iter().filter(|insert| insert.ack.is_some());
        // The log has acknowledged inserts in their order, so none may be missing before the last one.
        let last = acked().rfind(|insert| state.contains(&insert.id)).map_or(0, |insert| insert.id);
        let required =
            acked().filter(|insert| insert.id < last || is_required(insert)).map(|insert| insert.id);
        let missing: Vec<_> =
            required.chain(self.base.iter().copied()).filter(|id| !state.contains(id)).collect();
        ensure!(missing.is_empty(), "rows are missing: {missing:?}");
        let allowed: State =
            self.inserts.iter().filter(|insert| is_allowed(insert)).map(|insert| insert.id).collect();
        let extra: Vec<_> = state.difference(&self.base).filter(|id| !allowed.contains(id)).collect();
        ensure!(extra.is_empty(), "rows of another point in time or history: {extra:?}");
        Ok(())
    }
}

#[test]
fn states_with_missing_or_foreign_rows_are_refused() {
    let insert =
        |id, is_acked: bool| Insert { id, sent: 10 * id, ack: is_acked.then_some((id, 10 * id + 5)) };
    let ledger = Ledger {
        base: [1].into(),
        inserts: vec![insert(3, true), insert(4, false), insert(5, true), insert(6, true)],
    };
    let at_entry = |ids: &[u64]| ledger.check_entry(&ids.iter().copied().collect(), 5).is_ok();
    assert!(at_entry(&[1, 3, 5]) && at_entry(&[1, 3, 4, 5]));
    assert!(![&[3, 5][..], &[1, 3], &[1, 3, 5, 6], &[1, 2, 3, 5]].into_iter().any(at_entry));
    let at_time = |ids: &[u64]| ledger.check_time(&ids.iter().copied().collect(), 40, 60).is_ok();
    assert!(at_time(&[1, 3]) && at_time(&[1, 3, 5, 6]));
    assert!(!at_time(&[1]) && !at_time(&[1, 3, 6]));
}
