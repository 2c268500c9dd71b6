//! The events that a node knows: a bounded set that merges with those of other nodes. No I/O.

use quire_node_apps::printable;
use quire_node_engine::runtime::clock::rfc3339;
use quire_node_util::text::truncate;
use quire_raft::NodeId;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The number of events that are kept.
pub(super) const MAX_EVENTS: usize = 1000;
/// Longer messages are truncated.
const MAX_MESSAGE_BYTES: usize = 400;

/// What an event is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "docs/reference/events.md describes them")]
pub enum EventKind {
    Election,
    Member,
    Node,
    AppStart,
    AppMove,
    AppFailover,
    AppFailure,
    JobFailure,
    Fault,
    FaultEnd,
    Restore,
    Setting,
    /// State that isn't shown, such as that of notifications. Also stands for kinds that this version doesn't know.
    #[serde(other)]
    Other,
}

/// An event as it is stored, and sent to other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredEvent {
    /// A hybrid logical clock: greater than that of each event that the recording node knew.
    pub(super) sequence: u64,
    /// The recording node.
    pub(super) node: NodeId,
    /// When it happened, in milliseconds since 1970.
    pub(super) time: u64,
    pub(super) kind: EventKind,
    pub(super) subject: String,
    pub(super) state: String,
    /// Empty if the event isn't shown.
    pub(super) message: String,
}

/// An event in `/events`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListedEvent {
    /// When it happened, in RFC 3339.
    pub time: String,
    /// What it is about.
    pub kind: EventKind,
    /// What happened.
    pub message: String,
    /// The id of the node that has recorded it.
    pub recorded_by: String,
}

/// An event that is about to be recorded.
#[derive(Debug)]
pub(crate) struct NewEvent {
    kind: EventKind,
    pub(super) subject: String,
    pub(super) state: String,
    pub(super) message: String,
    time: Option<u64>,
}

impl NewEvent {
    pub(super) fn new(kind: EventKind, subject: impl Into<String>, state: impl Into<String>) -> NewEvent {
        NewEvent { kind, subject: subject.into(), state: state.into(), message: String::new(), time: None }
    }

    pub(super) fn saying(self, message: String) -> NewEvent {
        NewEvent { message: truncate(&printable(&message), MAX_MESSAGE_BYTES), ..self }
    }

    /// For an event that has happened before it is recorded.
    pub(super) fn at(self, time: u64) -> NewEvent {
        NewEvent { time: Some(time), ..self }
    }
}

/// The last sequence number that is known of each node.
pub(super) type VersionVector = BTreeMap<NodeId, u64>;

/// Events in the order of their sequence numbers.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    events: Vec<StoredEvent>,
    /// Includes evicted events, so that they aren't fetched again.
    seen: VersionVector,
}

impl EventLog {
    pub(super) fn events(&self) -> &[StoredEvent] {
        &self.events
    }

    pub(super) fn seen(&self) -> &VersionVector {
        &self.seen
    }

    /// The event that has last set a subject's state.
    pub(super) fn latest(&self, subject: &str) -> Option<&StoredEvent> {
        self.events.iter().rfind(|event| event.subject == subject)
    }

    /// The events that another node lacks, oldest first.
    pub(super) fn after<'a>(&'a self, seen: &'a VersionVector) -> impl Iterator<Item = &'a StoredEvent> {
        self.events.iter().filter(|event| seen.get(&event.node) < Some(&event.sequence))
    }

    /// The events to show, from this time on, oldest first.
    pub(crate) fn list(&self, since: u64) -> Vec<ListedEvent> {
        let mut shown =
            Vec::from_iter(self.events.iter().filter(|it| it.time >= since && !it.message.is_empty()));
        shown.sort_by_key(|event| event.time);
        let listed = |event: &StoredEvent| ListedEvent {
            time: rfc3339(event.time / 1000),
            kind: event.kind,
            message: event.message.clone(),
            recorded_by: event.node.to_string(),
        };
        shown.into_iter().map(listed).collect()
    }

    pub(super) fn record(&mut self, node: NodeId, now: u64, event: NewEvent) {
        let NewEvent { kind, subject, state, message, time } = event;
        let sequence = self.seen.values().map(|last| last.saturating_add(1)).fold(now, u64::max);
        self.merge(vec![StoredEvent {
            sequence,
            node,
            time: time.unwrap_or(now),
            kind,
            subject,
            state,
            message,
        }]);
    }

    /// Adds the events that are new. Returns whether there were any.
    pub(super) fn merge(&mut self, mut events: Vec<StoredEvent>) -> bool {
        events.retain(|event| self.seen.get(&event.node) < Some(&event.sequence));
        let has_new = !events.is_empty();
        for event in events {
            let seen = self.seen.entry(event.node).or_default();
            *seen = event.sequence.max(*seen);
            self.events.push(event);
        }
        self.events.sort_by_key(|event| (event.sequence, event.node));
        while self.events.len() > MAX_EVENTS {
            self.evict();
        }
        has_new
    }

    /// Removes the oldest event of the most frequent subject of the most frequent kind. So whatever recurs displaces only
    /// its own history.
    fn evict(&mut self) {
        let all = Vec::from_iter(self.events.iter().enumerate());
        let of_kind = largest_group(all, |event| event.kind);
        let oldest = largest_group(of_kind, |event| event.subject.as_str()).first().map_or(0, |(at, _)| *at);
        self.events.remove(oldest);
    }
}

/// Of groups of equal size, the one that begins first.
fn largest_group<'a, K: Ord>(
    events: Vec<(usize, &'a StoredEvent)>,
    key: impl Fn(&'a StoredEvent) -> K,
) -> Vec<(usize, &'a StoredEvent)> {
    let mut groups = BTreeMap::<K, Vec<_>>::new();
    events.into_iter().for_each(|(at, event)| groups.entry(key(event)).or_default().push((at, event)));
    groups.into_values().max_by_key(|group| (group.len(), Reverse(group[0].0))).unwrap_or_default()
}
