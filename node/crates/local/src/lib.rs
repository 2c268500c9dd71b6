//! What the parts of `quire run` share on their machine: its node, the app's paths and processes, and the list of faults.
//!
//! | module | what it holds |
//! |---|---|
//! | [`databases`], [`channel`] | connections to the node's databases, and to its gate |
//! | [`paths`], [`ignore`] | which of the app's paths link to which database, and the patterns of `--ignore` |
//! | [`faults`] | what the command knows to be broken |
//! | [`procfs`], [`sockets`], [`inode`], [`file_systems`] | what the kernel says about processes, sockets and files |
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

/// Prints a line to standard error. Write errors are ignored, so a closed terminal stops neither this command nor the
/// node.
#[macro_export]
macro_rules! note {
    ($($text:tt)*) => {{
        let line = format!("quire: {}\n", format_args!($($text)*));
        let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
    }};
}

pub mod channel;
pub mod databases;
pub mod faults;
pub mod file_systems;
pub mod ignore;
pub mod inode;
pub mod paths;
pub mod procfs;
pub mod sockets;
