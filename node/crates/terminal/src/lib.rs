//! How commands deal with the user's terminal: prompts, progress bars, local times, and an output that is closed.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod confirm;
pub mod password;
pub mod pipe;
pub mod progress;
pub mod time;
