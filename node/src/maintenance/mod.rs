//! Background work of a node: checkpoints, scrubs and repairs databases, purges the log, handles a full or stalled disk,
//! voids abandoned large transactions, and verifies heads after an upgrade.

pub(crate) mod checkpointer;
pub mod disk;
pub mod repair;
pub(crate) mod runs;
pub(crate) mod seeds;
