//! Power-cut tests: the machines of real nodes and apps lose power under load, and every acknowledged commit must
//! survive.
//!
//! The page cache survives a killed process, but not a power cut. So a library that is preloaded into all processes
//! of a machine ([`recorder`]) journals their file operations and syncs. From that journal, [`disk`] builds the files
//! as a power cut may leave them, a seed choosing the [`loss`], and the nodes start on those files. One recording
//! yields many such states.
//!
//! [`load`] runs the workload and records what was acknowledged; [`run`] cuts the power and checks the result.
//!
//! docs/reference/guarantees.md lists the guarantees after a power cut, and tests/README.md describes long runs.

mod activity;
pub mod disk;
pub mod load;
pub mod loss;
pub mod recorder;
pub mod run;
pub mod tree;
