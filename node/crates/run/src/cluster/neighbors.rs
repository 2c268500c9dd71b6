//! A command without `--single`, such as an app's admin tool, may change the files of that app's `--files`. They are
//! replicated only if the app is active on this machine.

use super::report::SummaryReceiver;
use crate::config::RunConfig;
use crate::databases::paths::locate;
use quire_node_core::apps::{NeighborApp, printable};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn current(summaries: &SummaryReceiver) -> Vec<NeighborApp> {
    summaries.borrow().as_ref().map(|summary| summary.neighbors.clone()).unwrap_or_default()
}

/// Whether another command runs this `--single` app on this node.
pub(crate) fn is_active(summaries: &SummaryReceiver, app: &str) -> bool {
    current(summaries).iter().any(|neighbor| neighbor.is_active && neighbor.app == app)
}

/// The directories that other commands replicate from this machine.
pub(crate) fn replicated_directories(summaries: &SummaryReceiver) -> Vec<PathBuf> {
    let active = current(summaries).into_iter().filter(|neighbor| neighbor.is_active);
    active.flat_map(|neighbor| neighbor.directories).map(PathBuf::from).collect()
}

/// Warns once for each directory near this command's paths, when its app is or becomes a standby.
pub(crate) fn warn_of_standbys(args: &RunConfig, mut summaries: SummaryReceiver) {
    let databases = args.db.iter().filter_map(|file| Some(locate(file)?.parent()?.to_owned()));
    // Services and containers start in `/` by default, which isn't theirs.
    let cwd = std::env::current_dir().ok().filter(|cwd| cwd.parent().is_some());
    let roots: Vec<_> =
        databases.chain(args.dir.iter().filter_map(|it| it.canonicalize().ok())).chain(cwd).collect();
    let mut warned = BTreeSet::new();
    let mut warn = move |summaries: &SummaryReceiver| {
        for NeighborApp { app, directories, .. } in current(summaries).into_iter().filter(|it| !it.is_active)
        {
            let is_near = |path: &&String| {
                roots.iter().any(|root| root.starts_with(path) || Path::new(path).starts_with(root))
            };
            for path in directories.iter().filter(is_near).filter(|path| warned.insert((*path).clone())) {
                note!(
                    "warning: this machine is a standby of {}, so changes of files below {} don't reach that app. Make \
                     them on its active machine, which `quire status` names",
                    printable(&app),
                    printable(path)
                );
            }
        }
    };
    warn(&summaries);
    tokio::spawn(async move {
        while summaries.changed().await.is_ok() {
            warn(&summaries);
        }
    });
}
