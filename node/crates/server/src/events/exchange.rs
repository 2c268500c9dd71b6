//! Two members exchange the events that the other lacks.
//!
//! A request is the byte [`REQUEST`] and a [`Delta`] in JSON, and its response a [`Delta`], or empty if it is refused. The
//! first request has no events, as its sender doesn't know yet what the receiver has.

use super::EventStore;
use super::log::{EventLog, StoredEvent, VersionVector};
use bytes::Bytes;
use quire_node_engine::node::Node;
use quire_raft::{Message, NodeId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const REQUEST: u8 = 0x13;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The most events in one message.
const MAX_DELTA_EVENTS: usize = 200;

#[derive(Default, Serialize, Deserialize)]
struct Delta {
    /// What the sender has.
    seen: VersionVector,
    events: Vec<StoredEvent>,
}

impl Delta {
    fn new(log: &EventLog, receiver: &VersionVector) -> Delta {
        Delta {
            seen: log.seen().clone(),
            events: log.after(receiver).take(MAX_DELTA_EVENTS).cloned().collect(),
        }
    }
}

pub(crate) fn is_request(bytes: &[u8]) -> bool {
    bytes.first() == Some(&REQUEST)
}

pub(crate) fn serve(node: &Node, events: &EventStore, from: NodeId, request: &[u8]) -> Option<Bytes> {
    let request = request.get(1..).filter(|_| node.raft_status().peers.contains_key(&from))?;
    let Delta { seen, events: new } = serde_json::from_slice(request).ok()?;
    events.log.send_if_modified(|log| log.merge(new));
    Some(serde_json::to_vec(&events.read(|log| Delta::new(log, &seen))).ok()?.into())
}

/// Exchanges events until neither member lacks any. After a failure, the next exchange continues.
pub(super) async fn with(node: &Node, events: &EventStore, member: NodeId) -> Option<()> {
    let mut delta = events.read(|log| Delta::new(log, log.seen()));
    loop {
        let body = [&[REQUEST][..], &serde_json::to_vec(&delta).ok()?].concat();
        let message = Message::from(Bytes::from(body));
        let timeout = REQUEST_TIMEOUT + node.raft().round_trip_allowance(member);
        let response = node.raft().request(member, message, timeout).await.ok()?;
        let Delta { seen, events: new } = serde_json::from_slice(&response).ok()?;
        let may_have_more = new.len() == MAX_DELTA_EVENTS;
        events.log.send_if_modified(|log| log.merge(new));
        delta = events.read(|log| Delta::new(log, &seen));
        if delta.events.is_empty() && !may_have_more {
            return Some(());
        }
    }
}
