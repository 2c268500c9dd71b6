//! The replication engine of a Quire node: its databases, the gate through which apps write them, and its part in the
//! cluster. It knows neither HTTP nor SQL requests.
//!
//! A commit's path continues here after [`quire_vfs::capture`]: `gate/commit.rs` takes the transaction from the
//! app and proposes it; Raft logs and replicates it; `node/machine.rs` hands it to its database;
//! `db/database/worker.rs` verifies it, and `db/apply/applier.rs` publishes it on the nodes where no app does.
//!
//! Each module imports only from the rows below its own.
//!
//! | module | what it holds |
//! |---|---|
//! | [`startup`] | assembles a node, real or simulated |
//! | [`tasks`] | a node's background tasks |
//! | [`witness`] | lets the archive's store decide which of two voters continues alone |
//! | [`uploader`] | uploads the log to the archive, and restores a new cluster from it |
//! | [`gate`] | the node's end of an app's connection |
//! | [`maintenance`] | checkpoints, scrubs, repairs and log compaction; full and stalled disks; lagging and dead members |
//! | [`cluster`] | requests between nodes: leases, proposals, membership, the catalog of databases |
//! | [`node`] | a running node: its handle, its state machine, its data directory |
//! | [`transfer`] | streams a database's pages to another node |
//! | [`config`] | a node's flags, and the validated configuration |
//! | [`db`] | the databases: write path, apply, storage, repair, registry |
//! | [`runtime`] | clocks, blocking threads and Raft, as the simulation can replace them |

pub mod cluster;
pub mod config;
pub mod db;
#[cfg(fuzzing)]
#[doc(hidden)]
pub mod fuzzing;
pub mod gate;
#[cfg(test)]
mod golden;
pub mod maintenance;
pub mod node;
pub mod runtime;
#[cfg(test)]
mod sim;
pub mod startup;
pub mod tasks;
pub mod transfer;
pub mod uploader;
pub mod witness;
