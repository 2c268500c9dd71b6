//! Tells a slow connection from a stuck one, while a large frame is on its way.
//!
//! QUIC accepts a whole window of data at once, and the peer responds only to a complete frame. In between, the only sign of
//! progress is that packets are sent and not lost.

use quinn::Connection;

/// Fewer bytes don't count: small packets pass where large ones don't, and a packet is known to be lost only later.
const MIN_BYTES: u64 = 32 << 10;

/// Follows the bytes that one connection delivers.
pub(crate) struct Delivery {
    connection: Connection,
    /// The bytes at the last progress.
    mark: u64,
}

impl Delivery {
    pub(crate) fn new(connection: Connection) -> Delivery {
        Delivery { mark: delivered_bytes(&connection), connection }
    }

    /// Whether the connection has made progress since this last returned true.
    pub(crate) fn has_advanced(&mut self) -> bool {
        let delivered = delivered_bytes(&self.connection);
        let has_advanced = delivered >= self.mark + MIN_BYTES;
        if has_advanced {
            self.mark = delivered;
        }
        has_advanced
    }
}

/// Includes the bytes in flight, which the congestion window bounds.
fn delivered_bytes(connection: &Connection) -> u64 {
    let stats = connection.stats();
    stats.udp_tx.bytes.saturating_sub(stats.path.lost_bytes)
}
