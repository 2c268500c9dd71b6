//! The decisions about apps, as sans-io state machines. A [`record`] says what should run, each runner's [`RunReport`] says
//! what does, and [`statuses`] compares the two.
//!
//! | module | what it decides |
//! |---|---|
//! | [`machine`] | when `quire run` starts, restarts, hands over and stops its app |
//! | [`probe`], [`health`] | what one probe, and all those of one run, say about the app |
//! | [`release`] | which release a start uses |
//! | [`heartbeat`] | when an app's workers and jobs may run |
//! | [`claim`] | which node runs a single-instance app |
//! | [`record`], [`revert`] | which apps should run; the stages of a move and of a revert |
//! | [`data`] | which node may add or remove a path of an app |
//! | [`jobs`] | the last run and result of each job |
//! | [`output`] | which output of an app is kept, and how it is shown |

pub mod claim;
pub mod data;
mod differences;
pub mod health;
pub mod heartbeat;
pub mod jobs;
pub mod machine;
pub mod output;
mod phase;
pub mod probe;
pub mod record;
pub mod release;
mod report;
pub mod responses;
pub mod revert;
mod startup;
mod status;

pub use phase::AppPhase;
pub use report::*;
pub use startup::AppStartup;
pub use status::{AppFault, AppState, AppStatus, OnNode, statuses};
