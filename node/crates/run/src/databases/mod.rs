//! The app's databases.

pub(crate) mod adopt;
mod catalog;
pub(crate) mod directory;
pub(crate) mod link_monitor;
pub mod paths;
mod source;

use std::time::Duration;

/// How long the import of a database may take.
pub(crate) const IMPORT_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// The message that is printed while the cluster has no quorum.
pub(crate) const NO_MAJORITY: &str = "waiting for the cluster: a majority of its nodes has to run. If they \
                                      aren't running, start this command, or `quire node`, on the other machines, too";

/// [`NO_MAJORITY`], with the alternative that `--eject` has.
pub(crate) fn no_majority_to_eject() -> String {
    format!("{NO_MAJORITY}. Or add --no-leader to use this node's replica, which may lack the newest commits")
}
