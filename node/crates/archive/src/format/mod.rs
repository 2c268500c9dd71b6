//! The archive's two file formats, and the rule by which their files chain into a state.

pub mod chain;
pub(crate) mod encryption;
pub mod journal;
pub mod ltx;
