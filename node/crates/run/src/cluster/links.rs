//! Decides when a runner imports and links its databases. Most do that at their start. A `--single` runner with a new path
//! stands by without its links, until it has the claim or another machine has imported that path
//! ([`quire_node_apps::data`]).

use super::first_start::FirstStart;
use super::{identity, report};
use crate::config::RunConfig;
use crate::databases::directory::{AppDirectory, FileOrigin};
use crate::databases::link_monitor::LinkMonitor;
use crate::databases::{IMPORT_TIMEOUT, ImportConflict, begin_path_change, import};
use anyhow::Context as _;
use quire_node_apps::data::DataKind;
use quire_node_apps::{Ending, RunReport, printable};
use quire_node_core::faults::FaultCause;
use quire_node_files::RETRY_BACKOFF;
use quire_node_files::imports::ImportGuard;
use quire_node_load::Stop;
use quire_node_local::databases::Databases;
use quire_node_local::{faults, note};
use quire_node_util::lock::lock;
use quire_vfs::shim::vfs::SOCKET;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// How often the files of a new directory are counted, as its owner may still copy or remove some.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// The paths of `--db` and `--dir`.
pub(crate) struct AppLinks {
    pub directory: Option<Arc<AppDirectory>>,
    pub first_start: Arc<FirstStart>,
    args: RunConfig,
    run: RunReport,
    data_dir: PathBuf,
    has_extension: bool,
    is_linked: AtomicBool,
    /// Held during an attempt, which outlasts its cancelled caller while it rolls back.
    linking: Mutex<()>,
}

impl AppLinks {
    /// Links the paths, unless that has to wait. `may_import` is what the app's record says.
    pub(crate) async fn start(
        args: &RunConfig,
        data_dir: &Path,
        has_extension: bool,
        may_import: bool,
        first_start: &Arc<FirstStart>,
    ) -> anyhow::Result<Arc<AppLinks>> {
        let (run, args, data_dir) = (identity::describe(args), args.clone(), data_dir.to_owned());
        let first_start = first_start.clone();
        let opened = spawn_blocking(move || {
            let open = |root: &PathBuf| {
                AppDirectory::new(root, &args, &data_dir).with_context(|| root.display().to_string())
            };
            let directory = args.dir.as_ref().map(open).transpose()?.map(Arc::new);
            let guard = ImportGuard::new(args.files_config(), &run.app, &data_dir)?;
            let mut obstacle = guard.obstacle()?;
            let has_reserved = may_import && guard.reserve()?;
            if !has_reserved {
                first_start.withdraw(DataKind::Files);
            }
            if !may_import {
                obstacle.get_or_insert(format!(
                    "{} has a new path, which is imported by a machine that has run the app",
                    run.app
                ));
            }
            let (is_linked, linking) = Default::default();
            anyhow::Ok((
                Arc::new(AppLinks {
                    directory,
                    first_start,
                    args,
                    run,
                    data_dir,
                    has_extension,
                    is_linked,
                    linking,
                }),
                obstacle,
            ))
        });
        let (links, obstacle) = opened.await??;
        if let Some(why) = obstacle {
            note!("{}", printable(&why));
        } else if let Err(error) = links.link().await {
            if links.run.is_service && error.is::<ImportConflict>() {
                links.report_failure(&error).await;
            }
            return Err(error);
        }
        links.first_start.withdraw(DataKind::Databases);
        Ok(links)
    }

    pub(crate) fn is_linked(&self) -> bool {
        self.is_linked.load(Relaxed)
    }

    /// Imports and links the databases, unless that is done. Dropping the future cancels the import.
    pub(crate) async fn link(self: &Arc<Self>) -> anyhow::Result<()> {
        let (links, stop) = (self.clone(), Stop::after(IMPORT_TIMEOUT));
        let _cancel = stop.cancel_on_drop();
        spawn_blocking(move || links.link_blocking(&stop)).await?
    }

    fn link_blocking(&self, stop: &Stop) -> anyhow::Result<()> {
        let (args, _linking) = (&self.args, lock(&self.linking));
        if self.is_linked() {
            return Ok(());
        }
        let guard = ImportGuard::new(args.files_config(), &self.run.app, &self.data_dir)?;
        guard.obstacle()?.map_or(Ok(()), |why| Err(anyhow::Error::msg(why)))?;
        let (databases, _change) = (Databases::new(&self.data_dir)?, begin_path_change());
        for file in &args.db {
            let linked = import::adopt(
                &databases,
                file,
                args.name.as_deref(),
                args.given_name(),
                self.has_extension,
                stop,
            );
            linked.with_context(|| file.display().to_string())?;
        }
        if let Some((directory, root)) = self.directory.as_ref().zip(args.dir.as_ref()) {
            directory.prepare(&guard, stop).with_context(|| root.display().to_string())?;
            directory.clone().follow_catalog();
        }
        tokio::spawn(LinkMonitor::new(&args.db).run());
        self.is_linked.store(true, Relaxed);
        Ok(())
    }

    /// Links the paths as soon as the app's record has them. A failure is a fault, until a later attempt succeeds.
    pub(crate) async fn link_when_recorded(self: Arc<Self>, mut summaries: report::SummaryReceiver) {
        let (mut last_problem, mut _fault) = (String::new(), None);
        while !self.is_linked() && summaries.changed().await.is_ok() {
            let may_import = summaries.borrow().as_ref().is_some_and(|it| it.may_import == Some(true));
            if may_import && let Err(error) = self.link().await {
                let problem = printable(&format!("{error:#}"));
                _fault = Some(faults::raise_error(FaultCause::ImportFailed, &error));
                if problem != last_problem {
                    note!("this machine can't take over: {problem}");
                    last_problem = problem;
                }
                sleep(RETRY_BACKOFF).await;
            }
        }
    }

    /// Sets [`RunReport::new_files`]. It has to be in the first report, or the last holder would import without a comparison.
    pub(crate) async fn count_new_files(self: &Arc<Self>, report: &watch::Sender<RunReport>) {
        let (links, is_untried) = (self.clone(), report.borrow().is_untried);
        let counted = spawn_blocking(move || {
            if links.is_linked() || links.args.files.is_empty() {
                return None;
            }
            // No app has written what is there.
            if is_untried {
                return Some(0);
            }
            let guard = ImportGuard::new(links.args.files_config(), &links.run.app, &links.data_dir);
            // The import reports such an error.
            guard.and_then(|guard| guard.count_new_files()).ok()
        });
        let count = counted.await.ok().flatten();
        report.send_if_modified(|report| std::mem::replace(&mut report.new_files, count) != count);
    }

    /// Keeps that count current, until the paths are linked.
    pub(crate) async fn recount_new_files(self: Arc<Self>, report: watch::Sender<RunReport>) {
        while !self.is_linked() {
            sleep(COUNT_INTERVAL).await;
            self.count_new_files(&report).await;
        }
    }

    /// Has the status show why this runner ends, until it is started again.
    async fn report_failure(&self, error: &anyhow::Error) {
        let mut run = RunReport { ending: Some(Ending::Failed), ..self.run.clone() };
        run.record_exit(faults::exit_of(error));
        let socket = self.data_dir.join("db").join(SOCKET);
        let _ = timeout(report::FINISH_TIMEOUT, report::ask(&socket, Some(&run))).await;
    }
}

impl FileOrigin for ImportGuard<'_> {
    fn is_replicated(&self, path: &Path) -> anyhow::Result<bool> {
        ImportGuard::is_replicated(self, path)
    }

    fn is_copy(&self, path: &Path) -> anyhow::Result<bool> {
        ImportGuard::is_copy(self, path)
    }
}
