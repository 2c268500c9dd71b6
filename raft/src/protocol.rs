//! Versions of the protocol between nodes, and requests that need one.
//!
//! A node speaks its own release's version and the previous release's, and two nodes use the newest that both know. The
//! version is the ALPN name of a connection, so nodes without a common one fail the handshake, and exchange nothing.
//!
//! | version | release |
//! |---|---|
//! | 9 | 0.7.0 |
//! | 10 | 0.8.0 |

use bytes::Bytes;
use std::ops::RangeInclusive;

/// The versions that this build speaks.
pub const PROTOCOLS: RangeInclusive<u8> = 9..=10;
/// The oldest release that speaks one of them. A cluster upgrades from it node by node.
pub const OLDEST_RELEASE: &str = "0.7.0";

const ALPN_PREFIX: &str = "quire-raft/";

/// The ALPN name of a version.
pub(crate) fn alpn_name(version: u8) -> Vec<u8> {
    format!("{ALPN_PREFIX}{version}").into_bytes()
}

/// The inverse of [`alpn_name`].
pub(crate) fn parse_alpn_name(name: &[u8]) -> Option<u8> {
    str::from_utf8(name).ok()?.strip_prefix(ALPN_PREFIX)?.parse().ok()
}

/// A request from one node to another. Its content is opaque to this crate.
#[derive(Clone, Debug)]
pub struct Message {
    /// The protocol version that introduced this request. Sending it to an older node fails with
    /// [`crate::RequestError::PeerTooOld`].
    pub since: u8,
    /// The body, in chunks.
    pub body: Vec<Bytes>,
}

impl From<Vec<Bytes>> for Message {
    /// A request that all of [`PROTOCOLS`] know.
    fn from(body: Vec<Bytes>) -> Message {
        Message { since: *PROTOCOLS.start(), body }
    }
}

impl From<Bytes> for Message {
    fn from(body: Bytes) -> Message {
        vec![body].into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        assert_eq!(alpn_name(9), b"quire-raft/9");
        assert!((0..=u8::MAX).all(|version| parse_alpn_name(&alpn_name(version)) == Some(version)));
        assert_eq!(parse_alpn_name(b"h3"), None);
    }
}
