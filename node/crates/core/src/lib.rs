//! The node's decisions, as sans-io state machines: they take events and the time, and return actions.
//!
//! | module | what it decides |
//! |---|---|
//! | [`lifecycle`] | whether a node votes, campaigns, serves or is ready |
//! | [`voters`] | how many voters the cluster should have |
//! | [`witness`] | which of two voters may continue alone |
//! | [`owner_lease`] | when an archive's owner may change |
//! | [`faults`] | what each fault means for the verdict, `/readyz` and the leadership |
//! | [`leadership`] | when the leadership moves, and to which voter |
//! | [`progress`] | when a leader that commits nothing resigns |
//! | [`lease`] | who may write a database next |
//! | [`head`] | a database's state according to the log, and what the next entry does to it |
//! | [`heads`], [`head_table`] | the heads of all databases; their encoding in manifests |
//! | [`rule`] | which committed entries change a database (the commit rule) |
//! | [`large_txn`] | which entries make a large transaction |
//! | [`recovery`] | whether a restarted node keeps or rebuilds a database's WAL |
//! | [`command`], [`settings`] | what log entries contain; the cluster's settings and epochs |
//! | [`cursor`] | which commits a reader that lags behind the log has to process |

pub mod abridged;
pub mod command;
pub mod cursor;
pub mod faults;
#[cfg(fuzzing)]
#[doc(hidden)]
pub mod fuzzing;
pub mod head;
pub mod head_table;
pub mod heads;
pub mod large_txn;
pub mod leadership;
pub mod lease;
pub mod lifecycle;
pub mod owner_lease;
pub mod progress;
pub mod recovery;
pub mod rule;
pub mod settings;
pub mod uncertain;
pub mod voters;
pub mod witness;
