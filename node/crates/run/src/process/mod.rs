//! The app's process.
//!
//! | module | what it does |
//! |---|---|
//! | `single` | runs the app on one node of the cluster at a time |
//! | `app`, `signals` | runs and restarts it |
//! | `state`, `orphans` | why a run ends, and the processes that the app leaves behind |
//! | `launcher`, `diagnosis` | start the app, and explain why it can't write |
//! | `hooks` | makes the app's runtime load the extension, or decides that the app needs a supervisor |

pub(crate) mod app;
mod diagnosis;
pub(crate) mod hooks;
pub(crate) mod launcher;
mod orphans;
pub(crate) mod signals;
pub(crate) mod single;
pub(crate) mod state;
