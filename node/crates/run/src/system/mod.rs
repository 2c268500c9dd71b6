//! What `quire run` and other commands need of the machine.

pub mod extension;
pub mod libc;
pub mod parent;
pub(crate) mod procfs;
pub mod systemd;
