//! The app's place in the cluster.
//!
//! | module | what it does |
//! |---|---|
//! | `node_process` | keeps a node running on the data directory |
//! | `volume_access` | the owner and the modes of that directory on the app's volume |
//! | `catch_up` | waits for that node before each start of the app |
//! | `identity` | the app's name |
//! | `first_start`, `links` | which machine's data a new app gets, and when its databases are imported and linked |
//! | `neighbors`, `strays` | the `--single` apps on the same machine, and files that are written on their standbys |
//! | `claim`, `heartbeat` | the right to run a `--single` app, and when that ends |
//! | `report`, `banner` | what this runner and its node report to each other |

pub(crate) mod banner;
pub(crate) mod catch_up;
pub(crate) mod claim;
pub(crate) mod first_start;
pub(crate) mod heartbeat;
pub(crate) mod identity;
pub(crate) mod links;
pub(crate) mod neighbors;
pub(crate) mod node_process;
pub(crate) mod report;
pub(crate) mod strays;
pub(crate) mod volume_access;
