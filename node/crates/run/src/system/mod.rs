//! What `quire run` and other commands need of the machine.

pub(crate) mod access;
pub mod env_file;
pub mod extension;
pub mod libc;
pub mod parent;
pub mod restart;
pub mod signal_queue;
pub mod stop;
pub mod systemd;
