//! A request from one node to another. Its content is opaque to this crate.

use bytes::Bytes;

/// A request's body, and the protocol version that it needs.
#[derive(Clone, Debug)]
pub struct Message {
    /// The protocol version that introduced this request. Sending it to an older node fails with
    /// [`crate::RequestError::PeerTooOld`].
    pub since: u8,
    /// The body, in chunks.
    pub body: Vec<Bytes>,
}

impl From<Vec<Bytes>> for Message {
    /// A request that every protocol version supports.
    fn from(body: Vec<Bytes>) -> Message {
        Message { since: 1, body }
    }
}

impl From<Bytes> for Message {
    fn from(body: Bytes) -> Message {
        vec![body].into()
    }
}
