//! Background work of a node: checkpoints, scrubs and repairs databases, purges the log, handles a full or stalled disk,
//! voids abandoned large transactions, verifies heads after an upgrade, monitors the other members,
//! and moves the leadership to the writes.

pub mod checkpointer;
pub mod disk;
pub mod leadership;
pub mod members;
pub mod repair;
pub(crate) mod runs;
pub(crate) mod seeds;
