//! What a `--single` app consists of, and which machine may change that.
//!
//! A path that isn't replicated yet has its real content where the app ran last. So that node, the *last holder*, adds and
//! removes paths, by starting the app with other flags:
//!
//! - A runner with a new path imports nothing until it has the claim, or the last holder has added that path.
//! - On another node, a runner whose paths differ isn't ready. It leaves a free claim to the last holder, unless that is
//!   lost or stays away for [`HOLDER_TIMEOUT`].
//! - If such a runner starts the app after all, it adds its paths, but removes none. The app is degraded while it lacks one.
//!
//! `data/model.rs` checks this for all orders of restarts.

#[cfg(test)]
mod model;

use super::AppFault;
use quire_node_core::faults::{FaultCause, Severity};
use quire_node_util::name::CATALOG_SUFFIX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a free claim is kept for the last holder. That covers a restart of its runner and its node.
pub const HOLDER_TIMEOUT: Duration = Duration::from_secs(60);

/// Paths, by the names that they have on all machines: `NAME` for `--db`, `NAME.dir` for `--dir`, and `NAME/` for `--files`.
pub type PathNames = BTreeSet<String>;

/// An app's paths and its last holder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct AppData {
    /// What each runner of the app should have.
    pub paths: PathNames,
    /// The node that has started the app last; `None` after a restore.
    pub holder: Option<u64>,
    /// The paths that this node has lacked ever since it took the app over.
    pub missing: PathNames,
}

/// What a machine can bring to an app's first start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DataKind {
    /// Those of `--db` and `--dir`.
    Databases,
    /// Those of `--files`.
    Files,
}

/// An import that a runner has yet to make, as a hash of its app and its kind. A collision only makes an app wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingImport(pub u32);

impl PendingImport {
    /// The same number on all machines and in all versions.
    pub fn new(app: &str, kind: DataKind) -> PendingImport {
        // FNV-1a.
        let add = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        PendingImport(app.bytes().chain([kind as u8]).fold(0x811c_9dc5, add))
    }
}

/// What the other members are about to import of an app.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OtherImports {
    /// The kinds of data that any of them has announced.
    pub pending: BTreeSet<DataKind>,
    /// Whether a member hasn't responded, or a founder of the cluster isn't a member yet.
    pub is_incomplete: bool,
}

impl AppData {
    /// The state after a node has started the app with these paths.
    pub fn after_start(&self, node: u64, paths: &PathNames) -> AppData {
        let kept = if self.holder == Some(node) { &self.missing } else { &self.paths };
        AppData { paths: kept | paths, holder: Some(node), missing: kept - paths }
    }

    /// Whether a runner may import its paths without the claim.
    pub fn may_import(&self, paths: &PathNames) -> bool {
        paths.is_subset(&self.paths)
    }

    /// The node to which a runner must leave a claim that has been free for this long.
    pub fn awaited_holder(&self, node: u64, paths: &PathNames, vacancy: Duration) -> Option<u64> {
        self.holder.filter(|holder| *holder != node && *paths != self.paths && vacancy < HOLDER_TIMEOUT)
    }

    /// What is wrong with the paths of a node's runner. `label` gives a node's name.
    pub fn fault(
        &self,
        node: u64,
        paths: &PathNames,
        app: &str,
        label: impl Fn(u64) -> String,
    ) -> Option<AppFault> {
        let holder = self.holder.filter(|holder| *holder != node).map(label);
        let restart = holder.map(|it| format!("restart the command on node {it} with the same flags"));
        let (level, problem, remedy) = match self.after_start(node, paths).missing.first() {
            Some(path) => {
                let remove =
                    restart.unwrap_or_else(|| format!("run `quire app remove {app}` while the app runs"));
                let advice = format!("Add that flag. If the app no longer needs that path, {remove}");
                (Severity::Degraded, format!("its command has no {}", flag(path)), advice)
            }
            // A rolling restart may wait for `quire status` to succeed before it goes on to the last holder.
            None => {
                let added = flag(paths.difference(&self.paths).next()?);
                (
                    Severity::Warning,
                    format!("its command adds {added}"),
                    format!("To import that path, {}", restart?),
                )
            }
        };
        Some(AppFault { cause: FaultCause::PathsDiffer, level, problem, remedy: Some(remedy) })
    }
}

fn flag(path: &str) -> String {
    match (path.strip_suffix('/'), path.strip_suffix(CATALOG_SUFFIX)) {
        (Some(name), _) => format!("--files for the directory {name}"),
        (_, Some(name)) => format!("--dir for the directory {name}"),
        _ => format!("--db or --dir for the database {path}"),
    }
}
