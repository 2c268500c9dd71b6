//! SQL requests that one node forwards to another.

use crate::sql::forward::{
    ConsentRequest, Forward, ForwardResponse, decode_consent, encode_consent, is_consent_request, is_request,
};
use bytes::Bytes;
use quire_node_engine::cluster::leases::is_lease_request;

/// A request survives a round trip, and its first byte differs from that of other kinds of request.
pub fn request(bytes: Bytes) {
    let Some(forward) = Forward::decode(&bytes) else { return };
    assert!(!is_lease_request(&bytes) && bytes[0] != b'{' && bytes[0] != b'"');
    assert_eq!(Forward::decode(&forward.encode()), Some(forward));
}

/// A response survives a round trip.
pub fn response(bytes: Bytes) {
    let Some(response) = ForwardResponse::decode(&bytes) else { return };
    assert_eq!(ForwardResponse::decode(&response.encode()), Some(response));
}

/// A consent request encodes to the same bytes, and is recognized by its first byte.
pub fn consent_request(bytes: Bytes) {
    let Some(request) = ConsentRequest::decode(&bytes) else { return };
    assert!(is_consent_request(&bytes) && !is_request(&bytes));
    assert_eq!(request.encode(), bytes);
}

/// A consent response encodes to the same bytes.
pub fn consent(bytes: Bytes) {
    let Some(abandoned) = decode_consent(&bytes) else { return };
    assert_eq!(encode_consent(&abandoned), bytes);
}
