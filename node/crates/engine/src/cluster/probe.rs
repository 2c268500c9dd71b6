//! Tests whether full-size packets pass between this node and a member, in both directions.
//!
//! The probe is a greeting that is padded with spaces, which JSON allows. The response is padded as well.

use super::message::PeerRequest;
use crate::node::Node;
use bytes::Bytes;
use quire_raft::NodeId;
use std::time::Duration;

/// The size of QUIC's smallest full packet. A message with this much padding doesn't fit into a smaller one.
const PADDING: &[u8] = &[b' '; 1200];

/// Whether the member responds to a probe in time.
pub(crate) async fn passes_full_packets(node: &Node, id: NodeId, timeout: Duration) -> bool {
    let mut message = PeerRequest::Hello.message();
    message.body.push(Bytes::from_static(PADDING));
    node.raft().request(id, message, timeout).await.is_ok()
}

pub(crate) fn is_probe(request: &[u8]) -> bool {
    request.ends_with(PADDING)
}

/// Pads the response if the request is a probe.
pub fn pad_response(request: &[u8], response: Bytes) -> Bytes {
    if is_probe(request) { [&response, PADDING].concat().into() } else { response }
}
