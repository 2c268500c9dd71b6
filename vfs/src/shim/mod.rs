//! The shim: a VFS that wraps the default VFS of the host's SQLite. The *host* is the program that has loaded this
//! library. The shim intercepts only the main file and the WAL of replicated databases.
//!
//! | module | what it is |
//! |---|---|
//! | [`ffi`] | SQLite's C interface, and its functions as pointers |
//! | [`vfs`] | the VFS object: decides which files are replicated |
//! | [`mod@file`] | the trampolines of an open main file and of its WAL |
//! | [`connection`] | the logic behind the trampolines, in safe code |
//! | [`reads`] | read consistency levels |
//! | [`pragma`] | Quire's own pragmas, and those that it overrides |
//! | `deferred` | the empty file of a database that is created at its first use |
//! | `historical` | the read-only file of a point in time |
//! | `backpressure` | when a writer waits for a checkpoint, so that the WAL can restart |
//! | `busy_timeout` | how long a writer waits at the gate, by its busy timeout |
//! | `caller` | the calling SQLite connection, and the statement that it runs |
//! | `stack` | whether that connection is in `sqlite3_step` |
//! | [`checkpoints`] | which of an app's checkpoints the node runs |
//! | `write_intent` | predicts which transactions will write |
//! | `pages` | a transaction's pages, read back from the WAL piece by piece |
//! | `private_wal`, `snapshot` | a pipelined connection's private WAL, and its snapshots of the shared files |
//! | `writers` | keeps a handle from writing to two replicated databases at once |
//! | `error_log` | writes to SQLite's error log |
//! | [`report`] | error messages, for apps whose driver hides SQLite's error log |
//! | [`host`] | safe access to a file of the host's VFS |
//! | [`interrupts`] | repeats system calls that a signal has interrupted under a supervisor |
//! | [`plain`] | the WAL of a connection whose SQLite is in another process |
//! | [`extension`] | the entry points of the loadable extension |

mod backpressure;
mod busy_timeout;
mod caller;
pub mod checkpoints;
pub mod connection;
mod deferred;
mod error_log;
pub mod extension;
pub mod ffi;
pub mod file;
mod historical;
pub mod host;
pub mod interrupts;
mod ordinary_open;
mod pages;
pub mod plain;
pub mod pragma;
mod private_wal;
pub mod reads;
pub mod report;
mod snapshot;
mod stack;
pub mod vfs;
mod write_intent;
mod writers;
