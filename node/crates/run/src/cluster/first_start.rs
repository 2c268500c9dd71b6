//! At an app's first start in a cluster, the machines that have its data go before those that have none.
//!
//! A runner [announces](ImportAnnouncement) its databases and its files before it starts its node. Then it takes these
//! steps, once the node has caught up:
//!
//! 1. Unless it has databases, it waits for those of other machines. An image may contain a few files, so the machine
//!    with the databases gets the first chance to reserve the import of the files.
//! 2. It reserves that import if it has files, and imports its databases.
//! 3. Unless it has got the reservation, it waits until no other machine announces anything.
//!
//! Databases are announced until step 2 has ended, and reserved files until they are stored. No runner waits in step 1
//! while it announces databases, or in step 3 while it announces anything, so they can't wait for each other.
//!
//! The founders of a cluster (`--bootstrap-expect`) also wait until they have heard from each other, so no race decides
//! between them. Any other runner can't know who else is about to start, and only gives them [`HEAD_START`]. Data that
//! comes after the app has started is an import conflict, or is set aside.

use super::node_process::{NodeProcess, WAIT_NOTICE_DELAY};
use super::{identity, report};
use crate::config::RunConfig;
use crate::databases::{directory, source};
use quire_node_apps::data::{DataKind, PendingImport};
use quire_node_apps::{NodeSummary, RunReport};
use quire_node_engine::config::Config;
use quire_node_engine::node::access::Access;
use quire_node_engine::node::pending_imports::ImportAnnouncement;
use quire_node_files::imports;
use quire_node_local::{note, paths};
use quire_node_util::files::may_exist;
use quire_node_util::lock::lock;
use quire_node_util::name::FILES_SUFFIX;
use quire_vfs::shim::vfs::SOCKET;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a `--single` runner without data waits for a runner that is started at about the same time.
const HEAD_START: Duration = Duration::from_secs(2);
/// How long a founder waits for another one that has failed since the cluster was founded.
const FOUNDER_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the other machines are asked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct FirstStart {
    /// The directory of the node's databases.
    directory: PathBuf,
    /// The names of the app's databases, including its catalog and its files.
    names: Vec<String>,
    question: RunReport,
    has_files_flag: bool,
    /// Whether one of its paths has yet to be imported or linked here.
    is_new_here: bool,
    /// Whether its node is new, and has `--bootstrap-expect`.
    is_founder: bool,
    /// Whether it has seen that the cluster doesn't have the app's data yet. An import begins by creating the database.
    has_seen_no_data: AtomicBool,
    announced: Mutex<BTreeMap<DataKind, ImportAnnouncement>>,
    /// Until when it waits for founders that it hasn't heard from.
    founder_deadline: Mutex<Option<Instant>>,
}

impl FirstStart {
    /// Announces this machine's data. Call it before the node is started.
    pub(crate) fn announce(args: &RunConfig, config: &Config) -> FirstStart {
        let RunReport { app, single, paths: path_names, data, version, .. } = identity::describe(args);
        let files = (!args.files.is_empty()).then(|| format!("{app}{FILES_SUFFIX}"));
        let is_new_node = !may_exist(&config.data_dir.join("identity"));
        let mut start = FirstStart {
            directory: config.data_dir.join("db"),
            names: data.into_iter().chain(files).collect(),
            question: RunReport {
                app,
                single,
                paths: path_names,
                asks_for_imports: true,
                version,
                ..RunReport::default()
            },
            has_files_flag: !args.files.is_empty(),
            is_new_here: false,
            is_founder: is_new_node && config.bootstrap_expect.is_some_and(|founders| founders > 1),
            has_seen_no_data: AtomicBool::new(false),
            announced: Mutex::default(),
            founder_deadline: Mutex::default(),
        };
        if args.eject {
            return start;
        }
        start.is_new_here = start.lacks_database()
            || args.db.iter().any(|file| paths::replicated(file).is_none())
            || directory::has_data(args, &config.data_dir).unwrap_or(false);
        if start.is_new_here
            && let Err(error) = start.announce_data(args, config)
        {
            note!("warning: can't tell other machines to wait for this one's data: {error:#}");
        }
        start
    }

    fn announce_data(&self, args: &RunConfig, config: &Config) -> anyhow::Result<()> {
        if NodeProcess::would_start(&config.data_dir)? {
            // The node's start reports a failure.
            let _ = Access::create_dir(&self.directory);
        }
        if !may_exist(&self.directory) {
            return Ok(());
        }
        let has_databases =
            args.db.iter().any(|file| source::has_data(file)) || directory::has_data(args, &config.data_dir)?;
        let has_files = imports::has_files(args.files_config(), &config.data_dir)?;
        for (kind, is_here) in [(DataKind::Databases, has_databases), (DataKind::Files, has_files)] {
            if is_here {
                let import = PendingImport::new(&self.question.app, kind);
                lock(&self.announced).insert(kind, ImportAnnouncement::new(&self.directory, import)?);
            }
        }
        Ok(())
    }

    /// Lets the other machines go on, as this kind of data is imported, or won't be.
    pub(crate) fn withdraw(&self, kind: DataKind) {
        lock(&self.announced).remove(&kind);
    }

    /// Step 1. Returns whether it has waited, so that the node may have to catch up again.
    pub(crate) async fn wait_for_databases(&self) -> bool {
        if lock(&self.announced).contains_key(&DataKind::Databases) {
            return false;
        }
        let Some(summary) = self.ask().await else { return false };
        let is_empty = lock(&self.announced).is_empty();
        let has_peers = summary.names.len() > 1;
        // With `--files`, a member that is just joining can still be the first.
        if self.question.single && is_empty && self.lacks_database() && (has_peers || self.has_files_flag) {
            sleep(HEAD_START).await;
        }
        self.wait_for(&[DataKind::Databases]).await;
        true
    }

    /// Step 3.
    pub(crate) async fn wait_for_all(&self) {
        if lock(&self.announced).is_empty() {
            self.wait_for(&[DataKind::Databases, DataKind::Files]).await;
        }
    }

    async fn wait_for(&self, kinds: &[DataKind]) {
        let (app, began, mut has_noted) = (&self.question.app, Instant::now(), false);
        while let Some(NodeSummary { imports: Some(imports), .. }) = self.ask().await {
            let is_pending = kinds.iter().any(|kind| imports.pending.contains(kind));
            self.has_seen_no_data.fetch_or(is_pending || self.lacks_database(), Relaxed);
            if !is_pending && !self.waits_for_founder(imports.is_incomplete) {
                return;
            }
            if began.elapsed() >= WAIT_NOTICE_DELAY && !std::mem::replace(&mut has_noted, true) {
                note!("waiting for the other machines to import their data of {app}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether a founder that hasn't responded may still have the app's data.
    fn waits_for_founder(&self, is_incomplete: bool) -> bool {
        let mut deadline = lock(&self.founder_deadline);
        if !is_incomplete {
            *deadline = None;
            return false;
        }
        // Without `--single`, only its databases show that the app has run, and that this node has merely rejoined.
        let is_new_app = self.question.single || self.has_seen_no_data.load(Relaxed);
        self.is_founder
            && is_new_app
            && Instant::now() < *deadline.get_or_insert(Instant::now() + FOUNDER_TIMEOUT)
    }

    /// Asks the node about the other machines. `None` if this isn't the app's first start.
    async fn ask(&self) -> Option<NodeSummary> {
        if self.names.is_empty() || !self.question.single && !self.is_new_here {
            return None;
        }
        let summary = report::ask(&self.directory.join(SOCKET), Some(&self.question)).await.ok()?;
        summary.may_import.is_none().then_some(summary)
    }

    fn lacks_database(&self) -> bool {
        self.names.iter().any(|name| !may_exist(&self.directory.join(format!("{name}.db"))))
    }
}
