//! `quire run`: runs an app, and keeps a node running for as long as the app runs.
//!
//! Each module imports only those below it.
//!
//! | module | what it holds |
//! |---|---|
//! | `init` | `quire init`: watches an app without a node, and proposes its file |
//! | `volume` | where the node's directory is in a container |
//! | `preflight` | the checks that precede everything else |
//! | `process` | the app's process: its start, restarts and end |
//! | `cluster` | its place in the cluster: the node, the claim and reports |
//! | `unreplicated` | reports the files that the app changes on this machine only |
//! | `databases` | its databases: import, eject and `--dir` |
//! | `config` | the settings |
//! | `system` | the extension's file, the C library, signals and systemd |
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod cluster;
mod config;
mod databases;
pub mod init;
pub mod preflight;
mod process;
pub mod system;
mod unreplicated;
mod volume;

pub use cluster::report::app_startup;
pub use config::{ClientAddress, HealthCheck, IpNet, ProxyRoute, ReleaseCommand, RunConfig};
pub use process::deployment::working_directory;
pub use process::output::copy_output;
pub use process::state::exit_code;
pub use process::workers::WorkerCommand;
pub use volume::data_dir_on_volume;

use anyhow::Context as _;
use cluster::catch_up::CatchUpWaiter;
use cluster::first_start::FirstStart;
use cluster::links::AppLinks;
use cluster::node_process::NodeProcess;
use databases::IMPORT_TIMEOUT;
use databases::directory::AppDirectory;
use databases::eject::{Eject, eject_file, warn_of_files};
use nix::sys::signal::Signal;
use process::hooks::{self, WriteMode};
use process::launcher::Launcher;
use process::output::OutputCapture;
use process::signals::Signals;
use process::workers::WorkerManager;
use quire_node_apps::data::DataKind;
use quire_node_engine::config::Config;
use quire_node_load::Stop;
use quire_node_local::databases::Databases;
use quire_node_local::{note, procfs};
use quire_node_supervisor as supervisor;
use quire_vfs::gate::client::{CLAIM_VARIABLE, ClientError};
use quire_vfs::gate::proto::RefusalCode;
use quire_vfs::shim::vfs::OpenError;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;
use system::parent::{PARENT_PID_VARIABLE, end_with_parent};
use system::systemd::{self, Relay};
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;

/// Timeout for an interrupted import to roll back.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for other blocking tasks at the exit. One that needs the stopped node would wait for as long as an app does, and a
/// container's runtime would kill the runner meanwhile.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before the paths are linked again, while the node can't serve one of their databases.
const LINK_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs the app and its workers, or ejects its databases. `config` is that of its node. No thread may have started yet.
pub fn run(args: &RunConfig, workers: &[WorkerCommand], config: &Config) -> anyhow::Result<ExitCode> {
    process::deployment::record_initial();
    process::deployment::enter_pinned(args, &config.data_dir);
    let checked = preflight::check(args, workers, config);
    // The cluster records each run of a job with a name, so it must hear of one that can't start.
    if let Some(app) =
        args.with.as_ref().filter(|_| checked.is_err() && args.app_name.is_some() && !args.restart)
    {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        return runtime
            .block_on(Box::pin(process::sidecar::run(args, app, config, checked)))
            .map(ExitCode::from);
    }
    checked?;
    preflight::create_directories(args, config)?;
    if let Some(default) = &args.replaced_data_dir {
        volume::link_default(config, default)?;
    }
    let _hint = volume::warn_if_ephemeral(args, &config.data_dir);
    let program = args.app.first().map(|program| hooks::find(program)).transpose()?;
    let manager = match args.given_name() {
        Some(app) if !workers.is_empty() => Some(WorkerManager::start(app, workers, &config.data_dir)?),
        _ => None,
    };
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let code = match &args.with {
        Some(app) => runtime.block_on(Box::pin(process::sidecar::run(args, app, config, Ok(())))),
        None => runtime.block_on(Box::pin(run_with_node(args, config, program, manager))),
    };
    runtime.shutdown_timeout(if databases::is_changing_paths() {
        ROLLBACK_TIMEOUT
    } else {
        SHUTDOWN_TIMEOUT
    });
    code.map(ExitCode::from)
}

/// Executes the app so that it dies with `quire run`, however `quire run` exits. So the app never runs beside the next
/// instance that a service manager starts.
pub fn exec_app(app: &[OsString]) -> anyhow::Result<ExitCode> {
    // An app with a claim must not outlive `quire run`, even if it ignores SIGTERM.
    let is_single = std::env::var_os(CLAIM_VARIABLE).is_some();
    // A supervised app can't run without its supervisor.
    let is_supervised = supervisor::attach()?;
    end_with_parent(if is_single || is_supervised { Signal::SIGKILL } else { Signal::SIGTERM })?;
    let (program, arguments) = app.split_first().context("no command to run was given")?;
    let mut app = Command::new(program);
    systemd::redirect_pid_variables(&mut app);
    if is_supervised {
        app.env(supervisor::SUPERVISED, "1");
    }
    let error = app.args(arguments).env_remove(PARENT_PID_VARIABLE).env_remove(supervisor::VARIABLE).exec();
    Err(error).with_context(|| program.display().to_string())
}

async fn run_with_node(
    args: &RunConfig,
    config: &Config,
    program: Option<PathBuf>,
    workers: Option<WorkerManager>,
) -> anyhow::Result<u8> {
    let first_start = Arc::new(FirstStart::announce(args, config));
    let mut signals = Signals::new()?;
    let mut node = NodeProcess::new(config, args.restart, args.node_env.clone());
    // An app that can't load the extension must find a database that it can't write, rather than create a file.
    let write_mode = program.as_deref().map(|program| hooks::choose_write_mode(args, program)).transpose()?;
    let has_extension = match (&write_mode, &program) {
        (Some(WriteMode::Extension(_)), Some(program)) => !hooks::has_unhooked_sqlite(program),
        (write_mode, _) => write_mode.is_some(),
    };
    if args.single.is_some() {
        tokio::spawn(process::local_servers::watch(config.data_dir.clone(), args.quiet));
    }
    // A one-off command keeps the runner's own streams.
    let own = cluster::identity::describe(args);
    let mut output =
        own.is_service.then(|| OutputCapture::start(&own.app, args, &config.data_dir)).transpose()?;
    let waiter = CatchUpWaiter::new(args, &config.data_dir);
    let prepared = tokio::select! {
        signal = signals.next_stop() => Ok(Err(128 + signal as u8)),
        prepared = prepare(args, config, has_extension, &mut node, &waiter, &first_start) => prepared.map(Ok),
    };
    let code = match (prepared, program.zip(write_mode)) {
        (Err(why), _) => Err(why),
        (Ok(Err(code)), _) => Ok(code),
        (Ok(Ok(_)), None) | (Ok(Ok(None)), _) => Ok(0),
        (Ok(Ok(Some(links))), Some((program, write_mode))) => {
            match launcher(args, config, program, write_mode, links.directory.clone()) {
                Ok(launcher) => {
                    process::app::run(
                        args,
                        &config.data_dir,
                        launcher,
                        links,
                        waiter,
                        &mut node,
                        &mut signals,
                    )
                    .await
                }
                Err(why) => Err(why),
            }
        }
    };
    if let Some(output) = &mut output {
        output.publish().await;
    }
    // They tell the node that they have stopped.
    if let Some(workers) = workers
        && let Err(error) = spawn_blocking(|| workers.stop()).await?
    {
        note!("can't wait for the workers: {error}");
    }
    if node.pid().is_some()
        && let Ok(databases) = config.data_dir.join("db").canonicalize()
        && let Some((process, database)) = procfs::foreign_process(&databases)
    {
        note!(
            "stopping the node, but {process} still has {} open. That process can keep reading, but can't write until \
             a node runs here. Start it with quire run, or keep a node running: quire node",
            database.display()
        );
    }
    let is_clean = node.stop().await;
    if let Some(output) = &output {
        output.flush(&mut signals).await;
    }
    // A node with a disk loses nothing by that.
    if args.is_ephemeral && !is_clean && code.is_ok() {
        anyhow::bail!("the node has not stopped cleanly; its last log line says why");
    }
    code
}

/// Starts or finds the node, and links or ejects the databases' paths.
async fn prepare(
    args: &RunConfig,
    config: &Config,
    has_extension: bool,
    node: &mut NodeProcess,
    waiter: &CatchUpWaiter<'_>,
    first_start: &Arc<FirstStart>,
) -> anyhow::Result<Option<Arc<AppLinks>>> {
    node.start().await?;
    let flags = &args.node_flags;
    if node.pid().is_none() && !flags.is_empty() {
        note!(
            "a node already runs in {}, so these flags have no effect: {}. `quire config` shows and changes the \
             cluster's settings",
            config.data_dir.display(),
            flags.join(", ")
        );
    }
    // A conflict with the cluster's database shows only after the join, when the quorum may depend on this node.
    let keeps_vote =
        node.pid().is_some() && !config.join.is_empty() && (args.single.is_some() || args.restart);
    let (mut last_error, mut has_conflict) = (None, false);
    let links = loop {
        // What is imported or linked depends on what the cluster has.
        let caught_up = async {
            if last_error.is_some() {
                tokio::time::sleep(LINK_RETRY_DELAY).await;
            }
            if !args.no_leader {
                tokio::try_join!(cluster::report::check_node(&config.data_dir), async {
                    waiter.wait().await;
                    Ok(())
                })?;
            }
            if !args.eject && first_start.wait_for_databases().await {
                waiter.wait().await;
            }
            cluster::identity::check(args, &config.data_dir).await
        };
        let may_import = tokio::select! {
            why = node.keep_running() => return Err(why),
            checked = caught_up => checked?,
        };
        node.set_served();
        if args.eject {
            return eject(args, config).await.map(|()| None);
        }
        let error =
            match AppLinks::start(args, &config.data_dir, has_extension, may_import, first_start).await {
                Ok(links) => break links,
                Err(error) => error,
            };
        if keeps_vote && error.is::<databases::ImportConflict>() {
            has_conflict = true;
            first_start.withdraw(DataKind::Databases);
            first_start.withdraw(DataKind::Files);
        }
        // An exit would stop the node, which alone can repair a fenced database. While the operator resolves a conflict,
        // the file may be open, or vanish.
        if !is_unavailable(&error) && !has_conflict {
            return Err(error);
        }
        let text = format!("{error:#}");
        if last_error.replace(text.clone()).as_ref() != Some(&text) {
            note!("the app waits for its database: {}", quire_node_apps::printable(&text));
        }
    };
    tokio::select! {
        why = node.keep_running() => Err(why),
        () = first_start.wait_for_all() => Ok(Some(links)),
    }
}

/// Whether the node has refused to open a database for now.
fn is_unavailable(error: &anyhow::Error) -> bool {
    let opened = match error.downcast_ref() {
        Some(OpenError::Node(error)) => Some(error),
        _ => error.downcast_ref(),
    };
    matches!(opened, Some(ClientError::Refused(it)) if matches!(it.code, RefusalCode::Unavailable | RefusalCode::Fenced))
}

/// Ejects the databases.
async fn eject(args: &RunConfig, config: &Config) -> anyhow::Result<()> {
    let stop = Stop::after(IMPORT_TIMEOUT);
    // A signal drops this future, and with it the eject.
    let _cancel = stop.cancel_on_drop();
    let (args, data_dir) = (args.clone(), config.data_dir.clone());
    spawn_blocking(move || {
        let (databases, _change) = (Databases::new(&data_dir)?, databases::begin_path_change());
        let how =
            Eject { name: args.name.as_deref(), is_local: args.no_leader, is_listed: false, stop: &stop };
        warn_of_files(&databases)?;
        for file in &args.db {
            eject_file(&databases, file, how).with_context(|| file.display().to_string())?;
        }
        let Some(root) = &args.dir else { return Ok(()) };
        let directory = AppDirectory::new(root, &args, &data_dir);
        directory
            .and_then(|it| it.eject(Eject { name: None, ..how }))
            .with_context(|| root.display().to_string())
    })
    .await?
}

fn launcher<'a>(
    args: &'a RunConfig,
    config: &Config,
    program: PathBuf,
    write_mode: WriteMode,
    directory: Option<Arc<AppDirectory>>,
) -> anyhow::Result<Launcher<'a>> {
    let mut launcher = Launcher::new(args, config, program, write_mode, directory)?;
    if let Some(relay) = Relay::new()? {
        launcher.set_variable(relay.variable());
        tokio::spawn(relay.run());
    }
    Ok(launcher)
}
