//! Background work of a node: checkpoints, scrubs and repairs databases, purges the log, handles a full or stalled disk,
//! voids abandoned large transactions, verifies heads after an upgrade, and monitors the other members.

pub mod checkpointer;
pub mod disk;
pub mod members;
pub mod repair;
pub(crate) mod runs;
pub(crate) mod seeds;
