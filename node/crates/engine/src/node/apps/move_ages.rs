//! Since when this node has known of each move that is under way.

use crate::runtime::clock;
use quire_node_apps::MoveAge;
use quire_node_apps::record::AppMove;
use quire_node_util::lock::lock;
use quire_raft::NodeId;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Instant;

#[derive(Debug)]
struct KnownMove {
    id: u64,
    origin: NodeId,
    since: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct MoveAges(Mutex<BTreeMap<String, KnownMove>>);

impl MoveAges {
    /// Takes the moves that are under way now. One that replaces another keeps its origin unless the app has arrived. It
    /// then continues the same pause.
    pub(crate) fn update(&self, moves: &BTreeMap<String, AppMove>) {
        let mut known = lock(&self.0);
        let current = moves.iter().map(|(app, current)| {
            let continued = known.get(app).filter(|earlier| earlier.origin == current.from.node);
            let since = continued.map_or_else(clock::now, |earlier| earlier.since);
            (app.clone(), KnownMove { id: current.id, origin: current.from.node, since })
        });
        *known = current.collect();
    }

    pub(super) fn report(&self) -> BTreeMap<String, MoveAge> {
        let age = |known: &KnownMove| MoveAge {
            id: known.id,
            age_ms: clock::since(known.since).as_millis() as u64,
        };
        lock(&self.0).iter().map(|(app, known)| (app.clone(), age(known))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quire_node_apps::record::MoveEnd;
    use std::time::Duration;

    #[test]
    fn a_replacement_from_the_same_origin_continues_the_age() {
        let ages = MoveAges::default();
        // Begins a move a minute after the last one, and returns its age in minutes.
        let begin = |id: u64, from: u64| {
            lock(&ages.0).values_mut().for_each(|known| known.since -= Duration::from_secs(60));
            let [from, to] = [from, 3].map(|node| MoveEnd { node, failures: 0 });
            ages.update(&[("shop".into(), AppMove::new(id, from, to, 1000))].into());
            let age = ages.report()["shop"];
            assert_eq!(age.id, id);
            age.age_ms / 60_000
        };
        assert_eq!([begin(1, 1), begin(2, 1), begin(3, 2)], [0, 1, 0]);
        ages.update(&BTreeMap::new());
        assert_eq!(begin(4, 2), 0);
    }
}
