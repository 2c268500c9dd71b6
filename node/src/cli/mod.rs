//! The command line.

mod app_logs;
mod apps;
mod archive;
mod archive_key;
pub(crate) mod backup;
mod changes;
mod cleanup;
pub(crate) mod configure;
mod console;
pub(crate) mod db;
mod definition;
pub(crate) mod demo;
mod diff;
mod display;
mod events;
pub(crate) mod extension;
mod extract;
mod history;
pub mod host;
mod import;
pub mod in_process;
mod init;
pub(crate) mod inspect;
mod into;
pub(crate) mod invite;
mod log;
mod manual;
pub(crate) mod members;
pub(crate) mod node;
pub(crate) mod passwd;
mod process_1;
mod ready;
pub(crate) mod recover;
pub(crate) mod restore;
mod revert;
pub(crate) mod run;
mod service;
mod settings;
mod shell_setup;
pub(crate) mod status;
pub(crate) mod stock_app;
mod temp_dir;
pub(crate) mod tx;
mod undo;
pub mod verify;

pub use quire_node_testbed::local;

use crate::args::{ChangesArgs, Cli, CliCommand};
use quire_node_client::database;
use quire_node_client::failover::Failover;
use quire_node_terminal::pipe::{end_on_broken_pipe, handle_broken_pipe};
use quire_node_terminal::time;
use quire_node_util::escape::visible;
use quire_node_util::files::directory_from_env;
use std::process::ExitCode;

/// Prints the error of a command. Control characters are escaped, as the text may come from files, nodes and
/// databases.
pub fn print_error(error: &anyhow::Error) {
    eprintln!("quire: {}", visible(&format!("{error:#}")));
}

/// Resolves the default database, and converts local times to absolute times.
fn resolve_changes(mut args: ChangesArgs) -> anyhow::Result<ChangesArgs> {
    args.from = time::resolve_optional("--from", args.from.as_deref())?;
    if let Some(to) = args.to.as_mut().filter(|to| !to.contains("://")) {
        *to = time::resolve("--to", to)?;
    }
    let mut nodes = Failover::new(&args.client)?;
    let given = args.database.db.as_deref().or(args.positional_db.as_deref());
    args.name = nodes.on_any(|client| database::choose(client, given, database::Intent::Read))?;
    let tables = |client: &_| database::tables(client, &args.name, &args.tables, args.from.as_deref());
    // A feed may start while all nodes are down. It checks its tables later.
    args.tables = nodes
        .on_any(tables)
        .unwrap_or_else(|_| args.tables.iter().flat_map(|list| quire_node_util::list::split(list)).collect());
    Ok(args)
}

/// Runs a command.
pub fn run(cli: Cli) -> anyhow::Result<ExitCode> {
    process_1::leave_process_1()?;
    let logging = || log::init(&cli.log, cli.log_json);
    // These commands may die of SIGPIPE. The others must stop their child processes first, or write to sockets that may
    // be closed.
    let is_output_only = |command: &CliCommand| {
        use CliCommand::{
            App, Changes, Completions, Config, Db, Events, History, Inspect, Invite, Leader, Manual, Ready,
            Remove, Status, Tx, Undo, Verify,
        };
        matches!(
            command,
            Status(_)
                | Ready(_)
                | App(_)
                | Config(_)
                | Verify(_)
                | Inspect(_)
                | Db(_)
                | Events(_)
                | Changes(_)
                | History(_)
                | Undo(_)
                | Completions { .. }
                | Manual(_)
                | Tx(_)
                | Leader(_)
                | Remove(_)
                | Invite(_)
        )
    };
    if is_output_only(&cli.command) {
        end_on_broken_pipe();
    }
    // Other commands in a node's container know its directory only from the environment.
    if !matches!(
        cli.command,
        CliCommand::Node(_) | CliCommand::Run(_) | CliCommand::ExecApp { .. } | CliCommand::CopyOutput
    ) && let Some(data_dir) = directory_from_env("QUIRE_DATA_DIR")
    {
        temp_dir::fall_back_to(&data_dir);
    }
    match cli.command {
        CliCommand::Node(args) => {
            logging()?;
            node::node(*args)
        }
        CliCommand::Init(args) => init::run(&args),
        CliCommand::Run(args) => run::run(*args),
        CliCommand::ExecApp { app } => quire_node_run::exec_app(&app),
        CliCommand::CopyOutput => quire_node_run::copy_output(),
        CliCommand::Service(action) => handle_broken_pipe(service::run(&action)),
        CliCommand::App(action) => apps::run(&action),
        CliCommand::Invite(args) => invite::run(&args),
        CliCommand::Extension(args) => extension::run(&args),
        CliCommand::Demo(args) => handle_broken_pipe(demo::run(&args)),
        CliCommand::Status(args) => status::run(&args),
        CliCommand::Ready(args) => ready::run(&args),
        CliCommand::Events(args) => events::list(&args),
        CliCommand::Notify(args) => events::test_notification(&args),
        CliCommand::Console(args) => console::run(&args),
        CliCommand::Config(args) => settings::run(&args),
        CliCommand::Verify(args) => verify::run(&args),
        CliCommand::Db(what) => db::run(&what),
        CliCommand::Changes(args) => changes::run(&resolve_changes(args)?),
        CliCommand::History(args) => history::run(&args),
        CliCommand::Undo(args) => undo::run(&args),
        CliCommand::Completions { shell } => shell_setup::completions(shell),
        CliCommand::Man { dir } => shell_setup::man_pages(&dir),
        CliCommand::Manual(args) => manual::run(&args),
        CliCommand::Shell(args) => quire_node_shell::run(&args),
        CliCommand::Backup(args) => backup::run(&args),
        CliCommand::Restore(args) => restore::run(&args),
        CliCommand::Inspect(what) => inspect::run(&what),
        CliCommand::Bench(args) => handle_broken_pipe(quire_node_bench::run(&args)),
        CliCommand::Remove(args) => members::remove(&args),
        CliCommand::RotateKey(args) => members::rotate_key(&args),
        CliCommand::Leader(args) => members::leader(&args),
        CliCommand::Tx(args) => tx::run(&args),
        CliCommand::Recover(args) => recover::run(&args),
        CliCommand::Passwd => passwd::run(),
        CliCommand::ArchiveKey => archive_key::run(),
        CliCommand::Host(args) => host::run(&args),
    }
}
