//! Power cuts: real nodes and real apps, whose machines lose power in the middle of their work, and the proof that what was
//! acknowledged is there.
//!
//! A killed process leaves the page cache; a power cut doesn't. So a library that is preloaded into all processes of a
//! machine ([`recorder`]) keeps a journal of what they do to files and of what they sync. From that journal the files are
//! built as a power cut may leave them ([`disk`]), by a seed ([`loss`]), and the nodes are started on them. One recorded
//! moment gives many such states.
//!
//! [`load`] is what the cluster is busy with, and remembers what was acknowledged; [`run`] cuts and checks.
//!
//! What is promised after a power cut: docs/operations.md. How to run this for long: docs/testing.md.

mod activity;
pub mod disk;
pub mod load;
pub mod loss;
pub mod recorder;
pub mod run;
pub mod tree;
