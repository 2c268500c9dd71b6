//! Gives each start of the app the working directory and the environment that a new command would have.
//!
//! The directory's path may lead elsewhere by then: a deploy switches a link, or a volume is mounted. This whole process
//! then changes to it, provided that the app finds the same data there. Otherwise it stays, and raises a fault. A move to
//! this machine then fails, but a failover doesn't, as the earlier release is better than none.

use crate::config::RunConfig;
use crate::databases::paths::{AppPath, follow};
use crate::faults::{self, RaisedFault};
use crate::system::env_file::{EnvFiles, VariableChanges};
use crate::system::procfs::{self, is_same};
use anyhow::{Context as _, bail, ensure};
use quire_node_apps::heartbeat::AppPaths;
use quire_node_core::faults::FaultCause;
use quire_node_util::files::exists;
use quire_node_util::lock::lock;
use quire_node_util::user_files;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex, Weak};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) static PATH: LazyLock<Option<PathBuf>> = LazyLock::new(working_directory);
static ENV_FILES: LazyLock<EnvFiles> = LazyLock::new(EnvFiles::read);

/// The working directory's path, with the links that the user has named.
pub fn working_directory() -> Option<PathBuf> {
    let mut paths = std::env::var_os("PWD").map(PathBuf::from).into_iter().chain(std::env::current_dir());
    paths.find(|path| path.is_absolute() && is_current(path))
}

/// Records what this command was started with. It must not have waited for anything yet.
pub(crate) fn record_initial() {
    LazyLock::force(&PATH);
    LazyLock::force(&ENV_FILES);
}

fn is_current(path: &Path) -> bool {
    matches!((path.metadata(), Path::new(".").metadata()), (Ok(one), Ok(other)) if is_same(&one, &other))
}

/// The links at these paths, and their databases.
pub(super) fn linked<'a>(
    files: impl IntoIterator<Item = &'a PathBuf>,
) -> impl Iterator<Item = (PathBuf, PathBuf)> {
    files.into_iter().filter_map(|file| match follow(file) {
        Ok(AppPath::Replicated { link, database }) => Some((link?, database)),
        _ => None,
    })
}

/// Keeps the command out of old releases, which get deleted, and has it report a fault before the next start. A running
/// app may enter a new release by itself, as Apache does, so that release gets its links at once.
pub(super) async fn follow_releases(deployment: Weak<Mutex<Deployment>>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(deployment) = deployment.upgrade() else { return };
        let _ = tokio::task::spawn_blocking(move || {
            // A link is switched once its release is complete. Any other new directory may still be being filled.
            let is_complete =
                |path: &PathBuf| is_current(path) || path.canonicalize().is_ok_and(|it| it != *path);
            let mut deployment = lock(&deployment);
            if deployment.fault.is_some() || PATH.iter().all(is_complete) {
                let _ = deployment.refresh(false);
            }
            deployment.check_former_releases();
        })
        .await;
    }
}

pub(super) struct Deployment {
    /// The paths of `--db` as they were given, and their databases.
    databases: Vec<(PathBuf, PathBuf)>,
    /// Those that have no link yet, as they are new to the app.
    unlinked: Vec<PathBuf>,
    /// The paths of `--dir`, `--files` and `--data-dir` as they were given, and their canonical forms.
    directories: Vec<(PathBuf, PathBuf)>,
    /// The links to the app's databases.
    pub links: Vec<PathBuf>,
    variables: VariableChanges,
    /// The releases that this command has left since the app's start, and the fault that a deleted one is in use.
    former: Vec<PathBuf>,
    pruned: Option<RaisedFault>,
    /// The working directory's path, which the kernel doesn't tell once that is deleted.
    entered: Option<PathBuf>,
    /// Why a start would be outdated.
    fault: Option<(String, RaisedFault)>,
}

impl Deployment {
    pub(super) fn new(args: &RunConfig, data_dir: &Path) -> Deployment {
        let directories = args.dir.iter().chain(&args.files).map(PathBuf::as_path).chain([data_dir]);
        let directories =
            directories.filter_map(|it| Some((it.to_owned(), it.canonicalize().ok()?))).collect();
        let mut deployment = Deployment {
            databases: Vec::new(),
            unlinked: args.db.clone(),
            directories,
            links: Vec::new(),
            variables: [].into(),
            former: Vec::new(),
            entered: std::env::current_dir().ok(),
            pruned: None,
            fault: None,
        };
        deployment.find_new_links();
        deployment
    }

    fn find_new_links(&mut self) {
        for given in std::mem::take(&mut self.unlinked) {
            let found = linked([&given]).next();
            match found {
                Some((link, database)) => {
                    self.links.push(link);
                    self.databases.push((given, database));
                }
                None => self.unlinked.push(given),
            }
        }
    }

    /// Returns the changes of the environment for a start.
    pub(super) fn begin_run(&mut self) -> VariableChanges {
        self.find_new_links();
        self.former.clear();
        self.variables.clone()
    }

    /// A process in a deleted release can't reach the app's data by relative paths, and may create private data there.
    fn check_former_releases(&mut self) {
        let deleted = if self.former.is_empty() { Vec::new() } else { procfs::deleted_working_directories() };
        let pruned = self.former.iter().find(|top| deleted.iter().any(|path| path.starts_with(top)));
        self.pruned = pruned.map(|top| {
            let problem = format!("it runs in the deleted release {}", top.display());
            faults::raise(FaultCause::LinkBroken, &problem, "Restart it")
        });
    }

    /// Looks again. Fails if the app must not start; with `is_move`, also if it would be outdated. Blocks.
    pub(super) fn refresh(&mut self, is_move: bool) -> anyhow::Result<()> {
        self.find_new_links();
        let entered = PATH.as_ref().filter(|path| !is_current(path)).map_or(Ok(()), |path| {
            self.enter(path).with_context(|| format!("the app can't start in the present {}", path.display()))
        });
        let can_start = entered.is_ok() || std::env::current_dir().is_ok_and(|it| self.enter(&it).is_ok());
        let result = entered.and(ENV_FILES.changes().map(|changes| self.variables = changes));
        let problem = result.as_ref().err().map(|why| format!("{why:#}"));
        if problem.as_ref() != self.fault.as_ref().map(|(known, _)| known) {
            self.fault = problem
                .map(|it| (it.clone(), faults::raise(FaultCause::StartOutdated, &it, faults::SEE_OUTPUT)));
            self.fault.iter().for_each(|(problem, _)| note!("warning: {problem}"));
        }
        if can_start && !is_move { Ok(()) } else { result }
    }

    /// Changes the working directory, if the app finds its data from there. Creates what is missing.
    fn enter(&mut self, top: &Path) -> anyhow::Result<()> {
        let top = top.canonicalize()?;
        check_directories(&top, &self.directories)?;
        link_databases(&top, &self.databases)?;

        self.former.extend(self.entered.replace(top.clone()).filter(|last| *last != top));
        std::env::set_current_dir(top)?;
        self.links = linked(self.databases.iter().map(|(given, _)| given)).map(|(link, _)| link).collect();
        Ok(())
    }
}

fn check_directories(top: &Path, directories: &[(PathBuf, PathBuf)]) -> anyhow::Result<()> {
    for (given, real) in directories {
        let path = top.join(given);
        if path == *real && given.is_relative() {
            std::fs::create_dir_all(&path).with_context(|| given.display().to_string())?;
        }
        ensure!(
            path.canonicalize().is_ok_and(|found| found == *real),
            "{} there isn't {}. Make it a link to that, or restart the app's command",
            given.display(),
            real.display()
        );
    }
    Ok(())
}

fn link_databases(top: &Path, databases: &[(PathBuf, PathBuf)]) -> anyhow::Result<()> {
    for (given, own) in databases {
        match follow(&top.join(given))? {
            AppPath::Replicated { database, .. } if database == *own => {}
            AppPath::Ordinary(file) if !exists(&file)? => {
                user_files::link(own, &file).with_context(|| given.display().to_string())?;
            }
            _ => bail!(
                "{} there isn't the replicated database. Move it away, and check it for rows",
                given.display()
            ),
        }
    }
    Ok(())
}

/// Links the app's databases into the other releases that a sidecar may run in, where it would create private ones. Those
/// are the current release, and the one that the sidecar is in. Returns the paths in all releases.
pub(super) fn link_releases(paths: &AppPaths) -> anyhow::Result<Vec<PathBuf>> {
    let (base, cwd, current) =
        (&paths.directory, std::env::current_dir()?, paths.release.canonicalize().ok());
    let database = |given: &PathBuf| match follow(&base.join(given))? {
        AppPath::Replicated { database, .. } => Ok((given.clone(), database)),
        _ => {
            bail!("{} no longer links to the app's database; see `quire status`", base.join(given).display())
        }
    };
    let databases = paths.db.iter().map(database).collect::<anyhow::Result<Vec<_>>>()?;
    let directories = paths.dir.iter().chain(&paths.files);
    let directories =
        Vec::from_iter(directories.filter_map(|it| Some((it.clone(), base.join(it).canonicalize().ok()?))));
    let staged = release_of(&cwd, &paths.release);
    let mut tops = vec![base];
    for top in current.iter().chain(&staged).filter(|top| *top != base) {
        match link_databases(top, &databases).and_then(|()| check_directories(top, &directories)) {
            Err(why) if cwd.starts_with(top) => {
                return Err(why.context(format!("{} lacks the app's data", top.display())));
            }
            // The app's command reports that.
            Err(_) => {}
            Ok(()) => tops.push(top),
        }
    }
    Ok(tops.into_iter().flat_map(|top| paths.db.iter().map(|file| top.join(file))).collect())
}

/// The counterpart of the app's directory that `cwd` is in. `named` leads through a link to one of several siblings.
fn release_of(cwd: &Path, named: &Path) -> Option<PathBuf> {
    let link = named.ancestors().find(|path| path.is_symlink())?;
    let current = link.canonicalize().ok()?;
    let own = cwd.ancestors().find(|path| path.parent() == current.parent())?;
    Some(own.join(named.strip_prefix(link).ok()?)).filter(|top| cwd.starts_with(top))
}
