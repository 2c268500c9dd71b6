//! A runner without `--single`, such as an app's admin tool, may change the files of that app's `--files`. They are
//! replicated only if the app is active on this machine.

use super::report::SummaryReceiver;
use super::{identity, strays};
use crate::config::RunConfig;
use quire_node_apps::{NeighborApp, printable, uses_database};
use quire_node_files::file_clock;
use quire_node_local::note;
use quire_node_local::paths::locate;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::sleep;

/// How often a runner that keeps running has the standbys search for its files.
const SEARCH_INTERVAL: Duration = Duration::from_secs(15);

fn current(summaries: &SummaryReceiver) -> Vec<NeighborApp> {
    summaries.borrow().as_ref().map(|summary| summary.neighbors.clone()).unwrap_or_default()
}

/// Whether another runner runs this `--single` app on this node.
pub(crate) fn is_active(summaries: &SummaryReceiver, app: &str) -> bool {
    current(summaries).iter().any(|neighbor| neighbor.is_active && neighbor.app == app)
}

/// The directories that other runners replicate from this machine.
pub(crate) fn replicated_directories(summaries: &SummaryReceiver) -> Vec<PathBuf> {
    let active = current(summaries).into_iter().filter(|neighbor| neighbor.is_active);
    active.flat_map(|neighbor| neighbor.directories).map(PathBuf::from).collect()
}

/// The standbys on this machine whose files a runner may change: it uses their databases, or runs near their directories.
pub(crate) struct NearbyStandbys {
    roots: Vec<PathBuf>,
    data: BTreeSet<String>,
    summaries: SummaryReceiver,
    is_quiet: bool,
    printed: BTreeSet<String>,
    /// When the runner began, by the clock of files; 0 if that is unknown.
    began: i64,
}

impl NearbyStandbys {
    pub(crate) fn new(args: &RunConfig, summaries: SummaryReceiver) -> NearbyStandbys {
        let databases = args.db.iter().filter_map(|file| Some(locate(file)?.parent()?.to_owned()));
        // Services and containers start in `/` by default, which isn't theirs.
        let cwd = std::env::current_dir().ok().filter(|cwd| cwd.parent().is_some());
        let roots =
            databases.chain(args.dir.iter().filter_map(|it| it.canonicalize().ok())).chain(cwd).collect();
        let (data, printed) = (identity::describe(args).data, BTreeSet::new());
        NearbyStandbys {
            roots,
            data,
            summaries,
            is_quiet: args.quiet,
            printed,
            began: file_clock().unwrap_or(0),
        }
    }

    fn current(&self) -> Vec<NeighborApp> {
        let is_near = |path: &String| {
            self.roots.iter().any(|root| root.starts_with(path) || Path::new(path).starts_with(root))
        };
        let mut standbys = current(&self.summaries);
        standbys.retain_mut(|neighbor| {
            let shares_data = self.data.iter().any(|name| uses_database(&neighbor.data, name));
            neighbor.directories.retain(|path| shares_data || is_near(path));
            !neighbor.is_active && !neighbor.directories.is_empty()
        });
        standbys
    }

    fn warn_once(&mut self, text: String) {
        if self.printed.insert(text.clone()) {
            note!("warning: {}", printable(&text));
        }
    }

    /// Runs the runner's app, and warns of the files that it writes on a standby.
    pub(crate) async fn observe<T>(mut self, data_dir: &Path, run: impl Future<Output = T>) -> T {
        let mut has_warned = false;
        let periodically = async {
            loop {
                for NeighborApp { app, directories, .. } in
                    if self.is_quiet { Vec::new() } else { self.current() }
                {
                    self.warn_once(format!(
                        "this machine is a standby of {app}, so changes of files below {} don't reach that app. Make \
                         them with `quire run --with {app}` on its active machine, which `quire status` names",
                        directories.join(", ")
                    ));
                }
                sleep(SEARCH_INTERVAL).await;
                self.search(data_dir, &mut has_warned).await;
            }
        };
        let result = tokio::select! {
            biased;
            never = periodically => never,
            result = run => result,
        };
        self.search(data_dir, &mut has_warned).await;
        result
    }

    async fn search(&self, data_dir: &Path, has_warned: &mut bool) {
        for standby in self.current() {
            if let Some(problem) = strays::request(data_dir, &standby.app, self.began).await
                && !std::mem::replace(has_warned, true)
            {
                note!("warning: {}", printable(&problem));
            }
        }
    }
}
