//! `quire run`: an app on a node, for as long as the app runs.
//!
//! | module | what it does |
//! |---|---|
//! | `keeper` | has a node run on the data directory |
//! | `adopt`, `source` | has the path of an app's database lead to a replicated one, and undoes that |
//! | `directory`, `catalog`, `ignore` | the same for all databases below a directory |
//! | `paths`, `watch` | which paths lead to which database, and whether they still do |
//! | `hooks` | has the app's runtime load the extension, or says that the app needs a supervisor |
//! | `launcher`, `diagnosis` | starts the app, and says why it can't write |
//! | `app`, `signals` | the app's process |
//! | `course`, `left` | what happens to the processes that it leaves |
//! | `manager` | what a service manager wants of the app, and gives it |
//! | `single`, `claim` | an app that runs on one node of the cluster at a time |
//! | `forward` | an address that leads to it |
//! | `channel`, `report`, `banner` | what this command and its node report to each other |
//! | `unreplicated` | files that the app changes on this machine only |
//! | `look` | what processes have open |

/// Prints a line for the user. A closed terminal ends neither this command nor the node.
macro_rules! note {
    ($($text:tt)*) => {{
        let line = format!("quire: {}\n", format_args!($($text)*));
        let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
    }};
}

mod adopt;
mod app;
mod banner;
mod catalog;
mod channel;
mod claim;
mod course;
mod diagnosis;
mod directory;
mod forward;
mod hooks;
mod ignore;
mod keeper;
mod launcher;
mod left;
mod look;
pub(super) mod manager;
pub(super) mod paths;
mod report;
mod signals;
mod single;
mod source;
mod unreplicated;
mod watch;

use super::node::{PARENT, end_with_parent};
use crate::backup::stop::Stop;
use crate::config::Config;
use crate::config::args::RunArgs;
use crate::supervisor;
use adopt::Databases;
use anyhow::{Context as _, bail, ensure};
use app::{App, AppExit, Restarts};
use directory::AppDirectory;
use hooks::Way;
use keeper::Keeper;
use launcher::Launcher;
use manager::Relay;
use nix::sys::signal::Signal;
use quire_vfs::gate::client::CLAIM_VARIABLE;
use signals::Signals;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;
use watch::Watch;

/// How long the import of a database may take.
const IMPORT: Duration = Duration::from_secs(6 * 3600);
/// Timeout for an interrupted import to put the app's file back.
const BACK: Duration = Duration::from_secs(10);

pub fn run(args: &RunArgs) -> anyhow::Result<ExitCode> {
    let config = super::configure::configure_for_app(args.node.clone())?;
    // Checked before a node is started.
    let program = args.app.first().map(|program| hooks::find(program)).transpose()?;
    ensure!(args.name.is_none() || args.db.len() <= 1, "--name is for one --db");
    ignore::Ignored::new(&args.ignore)?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let code = runtime.block_on(Box::pin(on_node(args, &config, program)));
    runtime.shutdown_timeout(BACK);
    code.map(ExitCode::from)
}

/// Becomes an app that ends when `quire run` does, however that ends: the one that a supervisor starts next has the place
/// for itself.
pub fn become_app(app: &[OsString]) -> anyhow::Result<ExitCode> {
    // An app with a claim must not outlive it, even if it ignores SIGTERM.
    let is_single = std::env::var_os(CLAIM_VARIABLE).is_some();
    // A supervised app can't run without its supervisor.
    let is_supervised = supervisor::attach()?;
    end_with_parent(if is_single || is_supervised { Signal::SIGKILL } else { Signal::SIGTERM })?;
    let (program, arguments) = app.split_first().context("no app is named")?;
    let mut app = Command::new(program);
    manager::readdress(&mut app);
    if is_supervised {
        app.env(supervisor::SUPERVISED, "1");
    }
    let error = app.args(arguments).env_remove(PARENT).env_remove(supervisor::VARIABLE).exec();
    Err(error).with_context(|| program.display().to_string())
}

async fn on_node(args: &RunArgs, config: &Config, program: Option<PathBuf>) -> anyhow::Result<u8> {
    let mut signals = Signals::new()?;
    let mut keeper = Keeper::new(config, args.restart, args.raw.env.clone());
    // An app that can't load the extension must find a database that it can't write, rather than create a file.
    let way = |program| match (&args.dir, args.supervise) {
        (Some(_), _) => hooks::supervised("--dir", true),
        (None, true) => hooks::supervised("--supervise", args.single.is_some()),
        (None, false) => Ok(hooks::way(program, args.single.is_some())),
    };
    let way = program.as_deref().map(way).transpose()?;
    let is_reached = match (&way, &program) {
        (Some(Way::Extension(_)), Some(program)) => !hooks::is_out_of_reach(program),
        (way, _) => way.is_some(),
    };
    let prepared = tokio::select! {
        signal = signals.end() => Ok(Err(128 + signal as u8)),
        prepared = prepare(args, config, is_reached, &mut keeper) => prepared.map(Ok),
    };
    let code = match (prepared, program.zip(way)) {
        (Err(why), _) => Err(why),
        (Ok(Err(code)), _) => Ok(code),
        (Ok(Ok(_)), None) => Ok(0),
        (Ok(Ok(directory)), Some((program, way))) => match app(args, config, (program, way), directory) {
            Ok(app) => run_app(args, config, &app, &mut keeper, &mut signals).await,
            Err(why) => Err(why),
        },
    };
    if keeper.pid().is_some()
        && let Ok(databases) = config.data_dir.join("db").canonicalize()
        && let Some((process, database)) = look::stranger(&databases)
    {
        note!(
            "the node ends, and {process}, which this command hasn't started, has {} open: it can read, and write only while a node \
             runs here. Start it by quire run, or keep a node running: quire node",
            database.display()
        );
    }
    keeper.stop().await;
    code
}

async fn run_app(
    args: &RunArgs,
    config: &Config,
    app: &App<'_>,
    keeper: &mut Keeper,
    signals: &mut Signals,
) -> anyhow::Result<u8> {
    tokio::spawn(Watch::new(&args.db).run());
    let summaries = app.start_reporting(args, config).await;
    if args.single.is_some() {
        return single::run(args, config, app, summaries, keeper, signals).await;
    }
    match app.run(keeper, signals, None, &mut Restarts::default()).await? {
        AppExit::Ended(code) => Ok(code),
        AppExit::Moved(why) => bail!(why),
        AppExit::Failed { .. } => bail!("the app has failed"),
    }
}

/// Starts or finds the node, and links the databases' paths.
async fn prepare(
    args: &RunArgs,
    config: &Config,
    is_reached: bool,
    keeper: &mut Keeper,
) -> anyhow::Result<Option<Arc<AppDirectory>>> {
    keeper.start(args.undo).await?;
    let flags = &args.raw.flags;
    if keeper.pid().is_none() && !flags.is_empty() {
        note!(
            "a node already runs in {}, so these flags have no effect: {}. `quire config` shows and changes the \
             cluster's settings",
            config.data_dir.display(),
            flags.join(", ")
        );
    }
    let stop = Stop::after(IMPORT);
    // A signal drops this future, and with it the import.
    let _cancel = stop.cancel_on_drop();
    let (args, data_dir) = (args.clone(), config.data_dir.clone());
    spawn_blocking(move || {
        let databases = Databases::new(&data_dir)?;
        for file in &args.db {
            let done = match args.undo {
                true => databases.undo(file, &stop),
                false => databases.adopt(file, args.name.as_deref(), is_reached, &stop),
            };
            done.with_context(|| file.display().to_string())?;
        }
        let prepare = |root: &PathBuf| {
            let directory = Arc::new(AppDirectory::new(root, &args, &data_dir)?);
            match args.undo {
                true => directory.undo(&stop)?,
                false => directory.prepare(&stop).map(|()| directory.clone().follow_catalog())?,
            }
            anyhow::Ok(directory)
        };
        args.dir.as_ref().map(|root| prepare(root).with_context(|| root.display().to_string())).transpose()
    })
    .await?
}

fn app<'a>(
    args: &'a RunArgs,
    config: &Config,
    (program, way): (PathBuf, Way),
    directory: Option<Arc<AppDirectory>>,
) -> anyhow::Result<App<'a>> {
    let mut launcher = Launcher::new(args, config, program, way, directory)?;
    if let Some(relay) = Relay::new()? {
        launcher.set_variable(relay.variable());
        tokio::spawn(relay.run());
    }
    App::new(args, config, launcher)
}
