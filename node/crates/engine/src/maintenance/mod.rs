//! A node's background maintenance.
//!
//! | module | purpose |
//! |---|---|
//! | [`checkpointer`] | checkpoints databases, and purges the log |
//! | [`disk`] | detects a full or stalled disk |
//! | [`drain`] | lets transactions end before a shutdown |
//! | [`leadership`] | moves the leadership to a fitter voter, or to the one that writes most |
//! | [`members`] | measures replication lag, and removes dead members |
//! | [`progress`] | makes a leader resign that commits nothing |
//! | [`repair`] | scrubs and repairs databases |
//! | `large_txns` | voids abandoned large transactions |
//! | `seeds` | verifies heads after an upgrade |
//! | `slow_voter` | measures whether one voter of a pair slows every commit, and whether this node's syncs are slow |

pub mod checkpointer;
pub mod disk;
pub mod drain;
pub(crate) mod large_txns;
pub mod leadership;
pub mod members;
pub mod progress;
pub mod repair;
pub(crate) mod seeds;
pub(crate) mod slow_voter;
