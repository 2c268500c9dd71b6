//! What a `--single` app consists of, and which machine may change that.
//!
//! A path that isn't replicated yet has its real content where the app ran last. So that node, the *last holder*, adds and
//! removes paths, by starting the app with other flags:
//!
//! - A runner with a new path imports nothing until it has the claim, or the last holder has added that path.
//! - On another node, a runner whose paths differ isn't ready. It leaves a free claim to the last holder, unless that
//!   stays away for [`HOLDER_TIMEOUT`].
//! - If such a runner starts the app after all, it adds its paths, but removes none. The app is degraded while it lacks one.
//! - A claim expires if its holder is killed or stalls, and that machine may be back soon. So a runner with a new path waits
//!   after an expiry too. One that only lacks a path has nothing to import, and doesn't wait then.
//!
//! The app may have left the machine with its uploads, as in the first step of a rolling restart. So a runner that adds only
//! directories counts their files, and says so in each request for the claim. A last holder with any files imports them: another
//! machine's may be outdated, however many they are. If it has none, the machine with the most files takes the claim and imports.
//! Counts aren't stored, so none is outdated:
//!
//! - A machine on which the app has never run counts no files.
//! - A former holder that still has the old flags gets the app instead, and counts when it is restarted.
//! - One that doesn't request the claim is awaited for [`FORMER_HOLDER_TIMEOUT`] only.
//! - Without a count, as after a failed start, only the last holder matters.
//!
//! The files of all other machines are set aside, and degrade the status.
//!
//! `data/model.rs` checks this for all orders of restarts.

#[cfg(test)]
mod model;

use super::AppFault;
use quire_node_core::faults::{FaultCause, Severity};
use quire_node_util::name::CATALOG_SUFFIX;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a free claim is kept for the last holder. That covers a restart of its runner and its node.
pub const HOLDER_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for a node that has run the app earlier. That covers runners that are restarted together. It is short, as the app is
/// down meanwhile, and that node may be dead.
pub const FORMER_HOLDER_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// The other nodes that have run the app.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub former_holders: BTreeSet<u64>,
}

/// What a request for the claim says about its runner's paths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestedPaths {
    /// All of them.
    pub paths: PathNames,
    /// See [`RunReport::new_files`](crate::RunReport::new_files). `None` once the runner has failed to start the app.
    pub new_files: Option<u32>,
    /// See [`StandbyRank::is_impaired`](crate::claim::StandbyRank::is_impaired).
    pub is_impaired: bool,
}

/// For how long a claim has been free, and why.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Vacancy {
    /// Zero while the claim is held.
    pub duration: Duration,
    /// Whether its holder has failed to renew it. A new leader can't tell that from a release.
    pub has_expired: bool,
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
        let former_holders = self.holders().filter(|id| *id != node).collect();
        AppData { paths: kept | paths, holder: Some(node), missing: kept - paths, former_holders }
    }

    /// The nodes that have run the app.
    fn holders(&self) -> impl Iterator<Item = u64> {
        self.former_holders.iter().copied().chain(self.holder)
    }

    /// Whether a runner may import its paths without the claim.
    pub fn may_import(&self, paths: &PathNames) -> bool {
        paths.is_subset(&self.paths)
    }

    /// The nodes to which `node` must leave a free claim. `requests` are the current ones of all nodes.
    pub fn awaited(&self, node: u64, requests: &BTreeMap<u64, RequestedPaths>, vacancy: Vacancy) -> Vec<u64> {
        let Some(own) = requests.get(&node).filter(|own| own.paths != self.paths) else { return Vec::new() };
        if vacancy.has_expired && self.may_import(&own.paths) {
            return Vec::new();
        }
        let adds_only_directories = self.paths.is_subset(&own.paths)
            && own.paths.difference(&self.paths).all(|name| name.ends_with('/'));
        let own_files = own.new_files.filter(|_| adds_only_directories);
        if self.holder == Some(node) && own_files > Some(0) {
            return Vec::new();
        }
        let priority = |id: u64, files: u32| {
            let is_last = self.holder == Some(id);
            (is_last && files > 0, files, is_last, id)
        };
        let is_awaited = |id: &u64| {
            let is_reserved = self.holder == Some(*id) && vacancy.duration < HOLDER_TIMEOUT;
            let Some(own_files) = own_files else { return is_reserved };
            match requests.get(id) {
                None => is_reserved || vacancy.duration < FORMER_HOLDER_TIMEOUT,
                Some(other) if other.paths == self.paths => {
                    is_reserved || self.holders().any(|it| it == *id) && !other.is_impaired
                }
                Some(RequestedPaths { paths, new_files: Some(files), .. }) if *paths == own.paths => {
                    priority(*id, *files) > priority(node, own_files)
                }
                Some(_) => is_reserved,
            }
        };
        // A record that 0.6.0 has written has no former holders.
        let others = BTreeSet::from_iter(self.holders().chain(requests.keys().copied()));
        others.into_iter().filter(|id| *id != node).filter(is_awaited).collect()
    }

    /// What is wrong with the paths of a node's runner. `label` gives a node's name.
    pub fn fault(
        &self,
        node: u64,
        paths: &PathNames,
        app: &str,
        label: impl Fn(u64) -> String,
    ) -> Option<AppFault> {
        let holder = self.holder.filter(|holder| *holder != node).map(&label);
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
                let mut advice = format!("To import that path from where the app ran last, {}", restart?);
                if !self.former_holders.is_empty() {
                    let nodes = Vec::from_iter(self.former_holders.iter().copied().map(label)).join(", ");
                    advice += &format!(
                        ". The app has also run on node {nodes}. Other content there is kept, and the status will say how to use it"
                    );
                }
                (Severity::Warning, format!("its command adds {added}"), advice)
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
