//! The network: mutually authenticated QUIC.
//!
//! | file | what it does |
//! |---|---|
//! | `tls.rs` | issues the certificates |
//! | `endpoint.rs` | the QUIC endpoint and its tuning |
//! | `codec.rs`, `buffer.rs`, `pack.rs` | encodes frames; splits streams into them; compresses them |
//! | `delta.rs` | sends pages as their differences from earlier ones |
//! | `link.rs` | keeps the connections to peers |
//! | `client.rs`, `appends.rs`, `eager.rs` | openraft's network; one stream of appends; eager commit notification |
//! | `delivery.rs` | tells a slow connection from a stuck one |
//! | `server.rs` | the receiving side |
//! | `snapshot.rs`, `bulk.rs` | sends and receives snapshots; streams for bulk data |
//! | `distance.rs` | measures round-trip times to the voters |
//! | `probe.rs` | probes whether a peer's port is closed |
//!
//! Up to three connections go from each node to each peer it talks to: *control* (votes, heartbeats, leader transfer),
//! *data* (appends, forwarded requests), and *bulk* (snapshot offers and data). They are separate so that flow
//! control and congestion on a bulk or data connection can't delay more urgent traffic. The streams of one connection
//! take turns, so a backlog of appends doesn't starve the requests that decide whether a member is down.

pub(crate) mod appends;
pub(crate) mod buffer;
pub(crate) mod bulk;
pub(crate) mod client;
pub(crate) mod codec;
pub(crate) mod delivery;
pub(crate) mod delta;
pub(crate) mod distance;
pub(crate) mod eager;
pub(crate) mod endpoint;
pub(crate) mod frame;
pub(crate) mod link;
pub(crate) mod pack;
pub(crate) mod probe;
pub(crate) mod server;
pub(crate) mod snapshot;
pub(crate) mod socket;
pub(crate) mod tls;

#[cfg(test)]
mod tests;
