//! Small helpers that the node's other crates share. None of them depends on Raft or on replicated databases.

pub mod allocator;
pub mod backoff;
pub mod escape;
pub mod extensions;
pub mod files;
pub mod header;
pub mod journal_mode;
pub mod keywords;
pub mod limits;
pub mod list;
pub mod lock;
pub mod name;
pub mod process;
pub mod text;
pub mod user_files;
pub mod words;
