//! What `quire run` and other commands need of the machine.

pub(crate) mod access;
pub mod env_file;
pub mod extension;
pub(crate) mod file_systems;
pub(crate) mod inode;
pub mod libc;
pub mod parent;
pub(crate) mod procfs;
pub mod signal_queue;
pub(crate) mod sockets;
pub mod systemd;
