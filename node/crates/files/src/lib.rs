//! `--files`: replicates an app's files through the database `APP.files`.
//!
//! The active machine stores each change that inotify reports. Before the app's commit is proposed, the node asks for a
//! flush; so does `--listen` before it forwards a response. So a quorum has a file before anything refers to it. Standbys
//! follow the database, and the app starts only on directories that equal it.
//!
//! | module | what it does |
//! |---|---|
//! | `replica` | a machine's role: follows, takes over, flushes |
//! | `baseline` | lets a change of roles look only at what has changed |
//! | `watches` | the inotify watches, and their limit |
//! | `watcher`, `cut`, `content`, `blocks`, `publish`, `transaction`, `store` | from the directory to the database |
//! | `open`, `recent`, `file_system`, `truncation`, `torn` | finds the changes that inotify doesn't report, and those that can't be stored in time |
//! | `restore`, `aside` | from the database to the directory |
//! | `extract`, `sqlar` | from a point in time or a backup to any path |
//! | `browse` | from the database to a client of the node |
//! | `table`, `chunks`, `legacy` | the database: its names, its content, and format 1 |
//! | `version`, `index` | what is replicated of a file, and what this machine knows to be in the database |
//! | `root`, `tree`, `attributes`, `acl`, `rules`, `ignored` | a directory, safe access to it, and what is skipped |
//! | `imports`, `first_sync` | at a start: which machine imports the files, and which of them may become databases |
//! | `migration` | converts the state that earlier releases have left on a machine |
//! | `progress` | tells slow work from stalled work |
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod acl;
mod aside;
mod attributes;
mod baseline;
mod blocks;
pub mod browse;
mod chunks;
mod content;
mod cut;
pub mod extract;
mod file_system;
mod first_sync;
mod ignored;
pub mod imports;
mod index;
mod legacy;
mod migration;
mod open;
mod progress;
mod publish;
mod recent;
mod replica;
mod restore;
mod root;
mod rules;
pub mod sqlar;
mod store;
mod table;
#[cfg(test)]
mod tests;
mod torn;
mod transaction;
mod tree;
mod truncation;
mod version;
mod watcher;
mod watches;

use anyhow::{Context as _, anyhow, bail, ensure};
use progress::WorkProgress;
use quire_node_apps::{FilesReport, RunReport, printable};
use quire_node_core::faults::FaultCause;
use quire_node_local::channel::GateChannel;
use quire_node_local::databases::Databases;
use quire_node_local::{faults, note};
use quire_node_util::files::{exists, may_exist};
use quire_node_util::name::{self, FILES_SUFFIX};
use quire_node_util::text::truncate;
use quire_vfs::gate::proto::{FlushState, Request, Response};
use quire_vfs::shim::vfs::SOCKET;
use replica::Replica;
use root::Root;
use rules::Rules;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};
use transaction::Diverged;

pub use version::file_clock;

/// How often a standby looks for changes, and the active machine stores those that nothing waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Without enough watches, each such round lists directories. The next one waits this many times as long, up to a limit.
const LISTING_PAUSE_FACTOR: u32 = 4;
const MAX_LISTING_PAUSE: Duration = Duration::from_secs(5);
/// The delay after a failure.
pub const RETRY_BACKOFF: Duration = Duration::from_secs(3);
/// How often the node hears of a flush that makes progress.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// A standby that writes for longer than this isn't ready to take over.
const MAX_READY_DELAY: Duration = Duration::from_secs(2);
/// How often a takeover that stores files reports its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// An upload's flushes read at most this many unchanged bytes for each new one, which takes far longer to store.
const MAX_REREAD_RATIO: u64 = 16;
const COPYING: &str = "it is still copying files";
const SLOW: &str = "its responses and commits wait until its files are stored";
const SLOW_REMEDY: &str = "Add --ignore for large files that needn't fail over";
const MAX_PROBLEM_BYTES: usize = 500;

/// The settings of an app that decide which files are replicated.
#[derive(Clone, Copy, Debug)]
pub struct FilesConfig<'a> {
    /// The directories of `--files`.
    pub files: &'a [PathBuf],
    /// The patterns of `--ignore`.
    pub ignore: &'a [String],
    /// The paths of `--db`, which are replicated as databases.
    pub db: &'a [PathBuf],
    /// The directory of `--dir`, below which all databases are.
    pub dir: Option<&'a Path>,
    /// The URL of the node's archive, which may be a directory among the files.
    pub archive: Option<&'a String>,
}

/// The files of an app.
pub struct Files {
    /// The database's name.
    name: String,
    replica: Arc<Mutex<Replica>>,
    rules: Arc<Rules>,
    progress: Arc<WorkProgress>,
    socket: PathBuf,
    report: watch::Sender<RunReport>,
    /// Why the app has to stop.
    divergence: watch::Sender<Option<String>>,
    /// Whether a takeover has begun since this machine last stood by.
    has_taken_over: AtomicBool,
    /// Whether the app has ended, and all its changes are committed.
    has_ended_cleanly: AtomicBool,
}

/// Serves the node's requests for a flush, until this is dropped.
pub type FlushServer = JoinSet<anyhow::Result<()>>;

/// Fails if the cluster has files of an app that runs without `--files` here.
pub fn check_none(app: &str, data_dir: &Path) -> anyhow::Result<()> {
    let name = format!("{app}{FILES_SUFFIX}");
    ensure!(
        !exists(&data_dir.join("db").join(format!("{name}.db")))?,
        "the cluster has this app's files; add --files, or stop replicating them with: quire db drop {name} --force"
    );
    Ok(())
}

/// An error's text, short enough for a report.
pub fn describe(error: &anyhow::Error) -> String {
    truncate(&format!("{error:#}"), MAX_PROBLEM_BYTES)
}

/// The name of a directory in the database, which must be the same on all machines.
pub fn label(directory: &Path, app: &str) -> String {
    directory.file_name().map_or_else(|| app.to_owned(), |name| name.to_string_lossy().into_owned())
}

fn open_roots(args: FilesConfig<'_>, app: &str, rules: &Arc<Rules>) -> anyhow::Result<Vec<Root>> {
    let mut roots: Vec<Root> = Vec::new();
    for directory in args.files {
        let root = Root::open(app, label(directory, app), directory, rules.clone());
        let root = root.with_context(|| format!("--files {}", directory.display()))?;
        for other in &roots {
            let both = format!("--files {} and {}", other.path.display(), root.path.display());
            ensure!(
                other.label != root.label,
                "{both} have the same name; give one through a link of another name"
            );
            let is_reachable = |outer: &Root, inner: &Root| {
                let name = inner.path.strip_prefix(&outer.path);
                name.is_ok_and(|name| outer.tree.resolve(name, nix::fcntl::OFlag::O_PATH).is_ok())
            };
            ensure!(
                !is_reachable(other, &root) && !is_reachable(&root, other),
                "{both} overlap; give only the outer one"
            );
        }
        roots.push(root);
    }
    Ok(roots)
}

/// Cancels the current work on the blocking thread, if it is dropped before it is cleared.
struct CancelGuard<'a>(Option<&'a WorkProgress>);

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        self.0.inspect(|progress| progress.set_cancelled(true));
    }
}

impl Files {
    /// Opens the directories, and keeps them current in the background. `None` without `--files`.
    pub fn start(
        args: FilesConfig<'_>,
        app: &str,
        data_dir: &Path,
        report: watch::Sender<RunReport>,
    ) -> anyhow::Result<Option<Arc<Files>>> {
        let name = format!("{app}{FILES_SUFFIX}");
        if args.files.is_empty() {
            return Ok(None);
        }
        name::check(&name).context("name the app with --single=NAME")?;
        let databases = Databases::new(data_dir)?;
        let rules = Arc::new(Rules::from_args(args, data_dir)?);
        let roots = open_roots(args, app, &rules)?;
        let (progress, socket) = (Arc::<WorkProgress>::default(), databases.directory().join(SOCKET));
        let replica = Arc::new(Mutex::new(Replica::new(name.clone(), databases, roots, progress.clone())));
        let (divergence, has_taken_over, has_ended_cleanly) = Default::default();
        let files = Arc::new(Files {
            name,
            replica,
            rules,
            progress,
            socket,
            report,
            divergence,
            has_taken_over,
            has_ended_cleanly,
        });
        files.set_problem(Some(COPYING.into()));
        tokio::spawn(files.clone().run_in_background());
        Ok(Some(files))
    }

    async fn run_in_background(self: Arc<Self>) {
        // This task is dropped when the runner ends.
        let _cancel = CancelGuard(Some(&self.progress));
        loop {
            let replica = self.replica.clone().lock_owned().await;
            let (is_active, began) = (replica.is_active(), Instant::now());
            let lists = is_active && replica.lacks_watches();
            let step = self.run(replica, move |replica| {
                replica.check_watches();
                if is_active { replica.flush(false) } else { replica.follow().map(|()| false) }
            });
            let mut step = std::pin::pin!(step);
            let result = match timeout(MAX_READY_DELAY, &mut step).await {
                Ok(result) => result,
                Err(_) => {
                    if !is_active
                        && self.report.borrow().files.as_ref().is_some_and(|it| it.problem.is_none())
                    {
                        self.set_problem(Some(COPYING.into()));
                    }
                    step.await
                }
            };
            match result {
                Ok(_) if lists => {
                    sleep((LISTING_PAUSE_FACTOR * began.elapsed()).clamp(POLL_INTERVAL, MAX_LISTING_PAUSE))
                        .await
                }
                Ok(true) => {}
                Ok(false) => sleep(POLL_INTERVAL).await,
                Err(_) => sleep(RETRY_BACKOFF).await,
            }
        }
    }

    /// Runs `work` on a blocking thread, and reports its result.
    async fn run<T: Send + 'static>(
        &self,
        mut replica: OwnedMutexGuard<Replica>,
        work: impl FnOnce(&mut Replica) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        self.progress.set_cancelled(false);
        let done = spawn_blocking(move || (work(&mut replica), replica)).await;
        let (result, replica) = done?;
        if let Some(Diverged(why)) = result.as_ref().err().and_then(anyhow::Error::downcast_ref) {
            self.divergence.send_replace(Some(why.clone()));
        }
        let unusable = self.rules.first_unusable().filter(|_| !replica.is_active());
        let unusable =
            unusable.map(|(path, skip)| describe(&anyhow!("{} is {}", path.display(), skip.reason())));
        let problem = result.as_ref().err().map(describe).or(unusable);
        let is_new = self.report.borrow().files.as_ref().is_none_or(|files| files.problem != problem);
        if let Some(problem) = problem.as_ref().filter(|_| is_new) {
            note!("warning: --files: {}", printable(problem));
        }
        let ((skipped, more_skipped), excluded) = if replica.is_active() {
            (self.rules.skipped(), self.rules.excluded())
        } else {
            Default::default()
        };
        let aside = replica.roots.iter().map(Root::aside).filter(|aside| may_exist(aside));
        let set_aside = aside.map(|aside| aside.to_string_lossy().into_owned()).collect();
        let lost_import = replica.roots.iter().find_map(|root| {
            let aside = root.aside().join(first_sync::ASIDE_NAME);
            may_exist(&aside).then(|| (root.path.display().to_string(), aside.display().to_string()))
        });
        let (costly, lock_files) = (replica.costly_files(), replica.lock_files.clone());
        let files = Some(FilesReport {
            problem,
            skipped,
            more_skipped,
            set_aside,
            lost_import,
            costly,
            excluded,
            lock_files,
            unverified: replica.unverified_files(),
        });
        self.report.send_if_modified(|report| std::mem::replace(&mut report.files, files.clone()) != files);
        result
    }

    fn set_problem(&self, problem: Option<String>) {
        self.report.send_modify(|report| report.files.get_or_insert_default().problem = problem);
    }

    /// Waits until this standby has written the changes that it is busy with.
    pub async fn wait_idle(&self) {
        drop(self.replica.lock().await);
    }

    /// The first files that another program has written on this standby; for a job, since it began.
    pub async fn check_strays(&self, job_began: Option<i64>) -> anyhow::Result<Vec<String>> {
        let mut replica = self.replica.clone().lock_owned().await;
        spawn_blocking(move || replica.check_strays(job_began)).await?
    }

    /// Prepares the directories for the app, and makes its commits wait for them.
    pub async fn take_over(self: &Arc<Self>, claim: u64) -> anyhow::Result<FlushServer> {
        let mut channel =
            GateChannel::open(&self.socket, &Request::Files { claim, database: self.name.clone() }).await?;
        let response = channel.receive().await?;
        if response != Response::Flush {
            bail!("malformed response from the node: {response:?}");
        }
        let replica = self.replica.clone().lock_owned().await;
        self.divergence.send_replace(None);
        self.has_ended_cleanly.store(false, Relaxed);
        self.has_taken_over.store(true, Relaxed);
        let mut cancel = CancelGuard(Some(&self.progress));
        let taken = tokio::select! {
            taken = self.run(replica, move |replica| replica.take_over(claim)) => taken,
            never = self.report_import() => match never {},
        };
        cancel.0 = None;
        taken?;
        let (files, mut server) = (self.clone(), JoinSet::new());
        server.spawn(async move {
            loop {
                let state = files.flush_with_heartbeats(&mut channel).await?;
                channel.send(&Request::Flushed(state)).await?;
                channel.receive().await?;
            }
        });
        Ok(server)
    }

    /// Prints and reports how much a takeover has stored.
    async fn report_import(&self) -> std::convert::Infallible {
        let mut last = self.progress.read_bytes.load(Relaxed) >> 20;
        loop {
            sleep(PROGRESS_INTERVAL).await;
            let [read, found] =
                [&self.progress.read_bytes, &self.progress.found_bytes].map(|it| it.load(Relaxed) >> 20);
            if std::mem::replace(&mut last, read) != read && read > 0 {
                let progress = format!("importing files: {read} of {} MiB", found.max(read));
                note!("{progress}");
                self.set_problem(Some(progress));
            }
        }
    }

    async fn flush_with_heartbeats(&self, channel: &mut GateChannel) -> std::io::Result<FlushState> {
        let (mut flush, mut seen) = (std::pin::pin!(self.flush()), 0);
        loop {
            match timeout(HEARTBEAT_INTERVAL, &mut flush).await {
                Ok(Ok(())) => return Ok(FlushState::Done),
                Ok(Err(error)) => {
                    return Ok(FlushState::Failed(describe(&error)));
                }
                Err(_) if self.progress.has_advanced(&mut seen) => {
                    channel.send(&Request::Flushed(FlushState::Running)).await?
                }
                Err(_) => {}
            }
        }
    }

    /// Waits until a quorum has all earlier changes of the app's files.
    pub async fn flush(&self) -> anyhow::Result<()> {
        let arrived = Instant::now();
        let flush = async {
            let mut replica = self.replica.clone().lock_owned().await;
            if replica.is_flushed(arrived) || self.has_ended_cleanly.load(Relaxed) {
                return Ok(());
            }
            self.run(replica, |replica| replica.flush(true)).await.map(drop)
        };
        faults::while_waiting(FaultCause::FilesSlow, SLOW, SLOW_REMEDY, faults::STALL_TIME, flush).await
    }

    /// Flushes during an upload. Returns how many bytes must follow before another such flush is worth its cost. So the
    /// total cost is linear, even if each flush reads the whole file.
    pub async fn flush_upload(&self) -> usize {
        let before = self.progress.reread_bytes.load(Relaxed);
        // An error closes the connection at its response.
        let _ = self.flush().await;
        ((self.progress.reread_bytes.load(Relaxed) - before) / MAX_REREAD_RATIO) as usize
    }

    /// Waits until the app has to stop, and returns the reason.
    pub async fn wait_diverged(&self) -> String {
        let mut divergence = self.divergence.subscribe();
        divergence.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()).unwrap_or_default()
    }

    /// Stands by again, after the app has ended. With a valid claim, commits its last changes first.
    pub async fn stand_by(&self, has_claim: bool) -> anyhow::Result<()> {
        if !self.has_taken_over.swap(false, Relaxed) {
            return Ok(());
        }
        let replica = self.replica.clone().lock_owned().await;
        let flushes = has_claim && self.divergence.borrow().is_none();
        let ended = self.run(replica, move |replica| {
            replica.prepare_stop();
            let flushed = if flushes { replica.flush(true).map(drop) } else { Ok(()) };
            replica.stand_by();
            flushed
        });
        ended.await.map_err(|_| anyhow!("the app's last changes of files are only on this machine"))?;
        self.has_ended_cleanly.store(flushes, Relaxed);
        Ok(())
    }
}
