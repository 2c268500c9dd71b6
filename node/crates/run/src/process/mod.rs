//! The app's process.
//!
//! | module | what it does |
//! |---|---|
//! | `workers` | starts the workers of `--file` |
//! | `sidecar` | `--with`: jobs and workers that follow an app |
//! | `driver`, `app` | observe and perform for [`quire_node_apps::machine`], which decides when the app starts and stops |
//! | `address` | tells the app from another program at its address |
//! | `role_hooks`, `probe` | `--on-active` and `--on-standby`; `--health` |
//! | `child`, `group`, `signals` | one run of the app |
//! | `state`, `orphans` | why a run ends, and the processes that the app leaves behind |
//! | `launcher`, `diagnosis` | start the app, and explain why it can't write |
//! | `output` | keeps the last output of the app, for `quire app logs` |
//! | `deployment`, `pin` | the working directory and the environment of each start |
//! | `marker`, `warm_up` | the files in which a machine remembers something of an app |
//! | `local_servers` | names a server beside the app, whose state a failover loses |
//! | `program` | checks that a program can be executed |
//! | `hooks` | makes the app's runtime load the extension, or decides that the app needs a supervisor |

pub(crate) mod address;
pub(crate) mod app;
mod child;
pub(crate) mod deployment;
mod diagnosis;
mod driver;
mod group;
pub(crate) mod hooks;
pub(crate) mod launcher;
pub(crate) mod local_servers;
mod marker;
pub(crate) mod orphans;
pub(crate) mod output;
mod pin;
mod probe;
pub(crate) mod program;
mod role_hooks;
pub(crate) mod sidecar;
pub(crate) mod signals;
pub(crate) mod state;
mod warm_up;
pub(crate) mod workers;
