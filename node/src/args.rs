//! The settings that a user may write on the command line, in the environment (`QUIRE_*`) and in a TOML file, before
//! validation. [`quire_node_engine::config`] validates them.
//!
//! All commands share one grammar: `--db NAME`, `--table TABLE`, `--at`, `--from` and `--to TIME`, `--force` to
//! overwrite, `--yes` to skip a confirmation, and `--dry-run`.

mod client;
mod common;
mod data;
mod definition;
mod demo;
mod file;
mod help;
mod history;
mod manual;
mod recover;
mod run;
mod service;
#[cfg(test)]
mod tests;

use clap::parser::ValueSource;
use clap::{Arg, Command, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use help::with_times;
use std::ffi::OsString;
use std::path::PathBuf;

pub use client::{
    AppAction, AppLogsArgs, AppRevertArgs, ConfigAction, EventsArgs, LeaderArgs, RemoveArgs, TxArgs,
    VerifyArgs,
};
pub use common::{DatabaseArgs, RequiredDatabaseArgs};
pub use data::{
    BackupArgs, BackupFormat, ChangesArgs, Db, DiffArgs, ExtractArgs, ForkArgs, ImportArgs, Inspect,
    RestoreArgs, RevertArgs,
};
pub use definition::{AppDefinition, AppField, FieldOwner, FieldSetting, InService, SidecarSpec, ValueKind};
pub use demo::{DemoArgs, HostArgs};
pub use file::AppFile;
pub(crate) use file::read_config;
pub use history::{ChangeKind, CommitFilterArgs, HistoryArgs, UndoArgs};
pub use manual::ManualArgs;
pub use quire_node_bench::BenchArgs;
pub use quire_node_client::ClientArgs;
pub use quire_node_engine::config::args::NodeArgs;
pub use quire_node_shell::ShellArgs;
pub use quire_node_terminal::confirm::ConfirmArgs;
pub use recover::RecoverArgs;
pub use run::{ExtensionArgs, InitArgs, InviteArgs, LibcArg, RunArgs};
pub use service::{InstallArgs, ServiceAction, ServiceCheckArgs};

/// Quire makes SQLite apps highly available: it replicates each committed transaction's pages by Raft.
#[derive(Debug, Parser)]
#[command(name = "quire", version, max_term_width = 100)]
pub struct Cli {
    #[command(subcommand)]
    pub command: CliCommand,
    /// Log filter, such as `quire_node=debug` [default: info; under quire run, warnings and the audit log].
    #[arg(
        long,
        global = true,
        env = "QUIRE_LOG",
        default_value = "info,openraft=error",
        hide_default_value = true,
        value_name = "FILTER"
    )]
    pub log: String,
    /// Write log lines as JSON.
    #[arg(long, global = true, env = "QUIRE_LOG_JSON")]
    pub log_json: bool,
}

impl Cli {
    /// All commands and flags, with the overview that `quire --help` prints.
    pub(crate) fn definition() -> Command {
        help::with_overview(Cli::command().mut_subcommand("run", help::with_common_flags_first))
    }

    /// Parses the command line, and records where values came from. Exits after `--help` or a usage error.
    pub fn from_command_line() -> Cli {
        let words = Vec::from_iter(std::env::args_os());
        Cli::from_words(&words).unwrap_or_else(|error| help::with_tip(error).exit())
    }

    pub(crate) fn from_words(words: &[OsString]) -> clap::error::Result<Cli> {
        let mut definition = Cli::definition();
        // A URL is meant for the commands that connect to a node. It is no address to listen on.
        if std::env::var("QUIRE_HTTP_ADDR").is_ok_and(|address| address.contains("://")) {
            let without_env =
                |command: Command| command.mut_arg("http_addr", |arg: Arg| arg.env(None::<&str>));
            definition = definition
                .mut_subcommand("node", without_env)
                .mut_subcommand("run", without_env)
                .mut_subcommand("service", |service| service.mut_subcommand("install", without_env));
        }
        let (matches, app_file) = file::parse(definition, words)?;
        let mut cli = Cli::from_arg_matches(&matches)?;
        match (&mut cli.command, matches.subcommand()) {
            (CliCommand::Run(args), Some((_, command_matches))) => {
                args.raw = run::RawNodeArgs::new(command_matches);
                args.app_file = app_file;
            }
            (CliCommand::Service(ServiceAction::Install(args)), Some((_, command_matches))) => {
                let install = command_matches.subcommand_matches("install");
                args.definition = match &app_file {
                    Some(file) => file.definition.clone(),
                    None => install.map(AppDefinition::given).unwrap_or_default(),
                };
                args.run.app_file = app_file;
                args.exported = install.map(service::exported).unwrap_or_default();
            }
            (CliCommand::Restore(args), Some((_, command_matches))) => {
                args.is_archive_from_env =
                    command_matches.value_source("archive") == Some(ValueSource::EnvVariable);
            }
            _ => {}
        }
        Ok(cli)
    }
}

#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Run a node.
    Node(Box<NodeArgs>),
    /// Watch an app, and write the quire.toml that describes it.
    #[command(
        long_about = "Run an app as it is, on its ordinary files and without a node, and watch which databases, directories \
        and ports it uses. When the app exits or you press Ctrl-C, write quire.toml in the current directory, for --file of \
        `quire run` and `quire service install`. Each port gets a GET request; one that serves HTTP gets more, to find a health check.",
        after_help = "Example:\n  quire init -- venv/bin/gunicorn shop.wsgi"
    )]
    Init(InitArgs),
    /// Run an app on replicated databases.
    #[command(
        override_usage = "quire run [--db FILE]... [NODE'S FLAGS] -- APP [ARGUMENT]...\n       quire run --file quire.toml [FLAGS]\n       quire run --eject --db FILE...",
        long_about = "Run an app on replicated databases. If no node runs on the data directory, start one, wait until it \
        serves, and stop it after the app. Apps in Python, Node.js, Ruby, PHP, Perl, R and Java need no change: their runtime loads the extension. \
        Signals are passed on, and the exit status is the app's."
    )]
    Run(Box<RunArgs>),
    /// Install or remove systemd services for a node and its app.
    #[command(subcommand)]
    Service(ServiceAction),
    /// Move an app to another node, revert it, or forget it.
    #[command(subcommand)]
    App(AppAction),
    /// Print the command that adds a node to the cluster.
    Invite(InviteArgs),
    /// Give all members a new cluster key, and revoke the old one and its invitations.
    RotateKey(ClientArgs),
    /// Write the loadable SQLite extension to a file, and print its path.
    Extension(ExtensionArgs),
    /// Kill the leader of three nodes while an app writes, and verify that nothing is lost.
    Demo(DemoArgs),
    /// Show a cluster's nodes and databases.
    Status(ClientArgs),
    /// Check that this node and its app are ready, as a container's health check.
    #[command(
        long_about = "Check that this node and its app are ready, as GET /readyz?app does: print each check, and exit 1 if one \
        fails. Faults of other machines don't count while there is a quorum. A --single app needs --release, and is ready once \
        that release has passed a start, and runs here or could take over."
    )]
    Ready(ClientArgs),
    /// List what has happened: elections, failovers, faults and restores.
    #[command(
        after_help = "Examples:\n  quire events --since -1h\n  quire events --since 'yesterday 17:00' --json"
    )]
    Events(EventsArgs),
    /// Send a test message to the node's --notify.
    Notify(ClientArgs),
    /// Print the link that opens the web console.
    #[command(
        long_about = "Print the link that opens the node's web console. With local-auth, the link contains the token, and \
        so logs you in.",
        after_help = "From another machine:\n  ssh -t -L 4001:127.0.0.1:4001 root@10.0.0.1 'quire console; cat'"
    )]
    Console(ClientArgs),
    /// Show or change the settings that all nodes share.
    #[command(subcommand)]
    Config(ConfigAction),
    /// Check that all nodes hold the same databases.
    Verify(VerifyArgs),
    /// List, create, drop, import, compare, fork or revert databases.
    #[command(subcommand)]
    Db(Db),
    /// List commits with their row counts, or show the rows of one.
    #[command(
        long_about = "List a database's commits, newest first, with the number of rows that each changed. With INDEX, show \
        the rows of that commit. The cluster needs an archive.",
        after_help = with_times("Examples:\n  quire history --kind delete --min-rows 100\n  \
        quire history --table orders --key 42 --from yesterday\n  quire history 4711")
    )]
    History(HistoryArgs),
    /// Undo one commit, and keep the later ones.
    #[command(
        long_about = "Undo one commit in a new transaction, and keep the later ones. Rows that have changed since are \
        skipped and listed. At a terminal, it shows a preview and asks first. The cluster needs an archive.",
        after_help = with_times("Examples:\n  quire undo 4711\n  quire undo 4711 --table orders --key 42\n  \
        quire undo --kind delete --min-rows 100 --dry-run")
    )]
    Undo(UndoArgs),
    /// Stream row changes as JSON, or send them to a webhook.
    #[command(
        long_about = "Show which rows of a database each transaction has changed, with the values before and after: no triggers, \
        and no change to the app. Each line is a transaction, as JSON; a line with only a log index marks that \
        all changes were read up to there. Earlier changes need an archive (quire node --archive), \
        and live ones need quire node --changes.",
        after_help = with_times("Who changed this row, and when:\n  quire changes --db app --table orders --key 42 --from -7d\n\n\
        All rows, then each change as it happens:\n  quire changes --db app --snapshot\n\n\
        A webhook, sent from one node at a time:\n  quire run --single=hook --restart -- quire changes --db app --to https://example.org/hook")
    )]
    Changes(ChangesArgs),
    /// Run SQL on any node, at a prompt or in a pipe.
    #[command(
        long_about = "Run SQL, at a prompt or in a pipe, on a node of Quire or any server with rqlite's API. At a prompt \
        there are history, completion (Tab), statements of several lines, and commands that begin with a dot: .help \
        lists them. BEGIN opens a transaction, which COMMIT ends. When a node dies, the shell fails over to another. Without \
        a terminal it reads statements from standard input, prints results without headings, columns separated by '|', \
        and fails if any statement did.",
        after_help = with_times("Examples:\n  quire shell --db shop\n  quire shell 10.0.0.1:4001,10.0.0.2:4001 --db shop\n  \
        quire shell 10.0.0.1:4001 'SELECT count(*) FROM orders'\n  quire shell --csv --headers <report.sql >report.csv")
    )]
    Shell(Box<ShellArgs>),
    /// Back up a database, or all, while apps read and write.
    #[command(
        long_about = "Back up a database, or with --all each of them, from any node, while apps read and write. The \
        backup contains everything that was committed before, and is consistent: the database as it was at one entry \
        of the log. By default it is a SQLite file that can be opened anywhere, with a rollback journal; --format sql \
        gives an SQL script. It is written under another name first, so that FILE is never an incomplete backup.",
        after_help = with_times("Examples:\n  quire backup night.db\n  quire backup --all /backups --force\n  \
        quire backup orders.sql --db shop --format sql --table orders --at -1h")
    )]
    Backup(BackupArgs),
    /// Load a backup into the cluster, or restore from an archive.
    #[command(
        long_about = "Replace a database's content with a backup, any SQLite file or an SQL script, in one \
        transaction: apps that have it open see one atomic change, and if anything fails nothing is changed. \
        A database that does not exist is created. With --all, each FILE.db and FILE.sql of a directory, as \
        quire backup --all leaves it, becomes the database of its name. A database that has content is \
        replaced with --force only.\n\n\
        With --archive, it reads the archive and writes FILE instead, or with --into the cluster.",
        after_help = with_times("Examples:\n  quire restore night.db --db app --force\n  \
        quire restore --archive /var/archive --db app --at -1h copy.db\n  quire restore --archive s3://bucket/prefix --all --into")
    )]
    Restore(RestoreArgs),
    /// Show the contents of a node's files, whether it runs or not.
    #[command(subcommand)]
    Inspect(Inspect),
    /// Measure commits through the VFS against plain SQLite.
    Bench(BenchArgs),
    /// Remove a node from the cluster permanently.
    #[command(
        long_about = "Remove a member from the cluster permanently, voter or read replica, running or not. \
        Its leadership and its --single apps first move to other nodes. Removal requires a majority of the voters. \
        The removed node reports this in its log and its status, and serves no more writes; stop it. Its id \
        must never be used again: the machine may come back under a new id, with an empty directory and --join."
    )]
    Remove(RemoveArgs),
    /// Show the leader, or transfer leadership.
    #[command(
        long_about = "Without --to and --step-down: show which node leads. Otherwise transfer leadership to the \
        node named, or to the most suitable voter, and wait until that node is the leader."
    )]
    Leader(LeaderArgs),
    /// Make a stopped node the only voter, after a majority was lost permanently.
    #[command(
        long_about = "When a majority of the voters is lost permanently: make one survivor, which must be \
        stopped, the only voter of its cluster. It shows what may be lost, and asks; without a terminal it \
        needs --yes. Afterwards start the node, and let others join under new \
        node ids with empty directories. Check every survivor with --dry-run first, and recover the one with the greatest last \
        entry. Members that are up again by themselves, or can be repaired, need no recovery."
    )]
    Recover(RecoverArgs),
    /// Read a password from standard input, and print its hash for the --auth file.
    Passwd,
    /// Generate the key of an encrypted archive.
    #[command(
        long_about = "Generate the key of an encrypted archive, and print it as a line for an environment file: \
        QUIRE_ARCHIVE_KEY=… Give every node that variable, and put age+ before the archive's URL. Keep a copy of the \
        key elsewhere: without it, nobody can restore the archive."
    )]
    ArchiveKey,
    /// Look up the outcome of a transaction.
    #[command(
        long_about = "Look up the outcome of a transaction whose result the app didn't get: an error in COMMIT \
        whose line in SQLite's error log says `outcome of transaction ID on NAME unknown`. Any node can answer: it \
        remembers the last 4096 transactions of each database that it has read from its log since it started."
    )]
    Tx(TxArgs),
    /// Read the manual: list its pages, or print one.
    #[command(
        long_about = "Read the manual of this version, which needs no network: list its pages, or print a page or a \
        section. At a terminal it uses $PAGER, or else less; an empty PAGER turns that off.",
        after_help = "Examples:\n  quire manual\n  quire manual getting-started\n  quire manual backup take a backup\n  \
        quire manual alerts QuireNoLeader"
    )]
    Manual(ManualArgs),
    /// Print a completion script for a shell.
    #[command(
        after_help = "Example:\n  quire completions bash >~/.local/share/bash-completion/completions/quire"
    )]
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the man pages to a directory.
    #[command(after_help = "Example:\n  quire man ~/.local/share/man/man1")]
    Man {
        /// The directory, created if it doesn't exist.
        dir: PathBuf,
    },
    /// Start the app for `quire run`, so that the app exits when that command does.
    #[command(hide = true)]
    ExecApp {
        /// The app and its arguments.
        #[arg(last = true, required = true)]
        app: Vec<OsString>,
    },
    /// Copy the app's output for `quire run`, even if that command is frozen or killed.
    #[command(hide = true)]
    CopyOutput,
    /// A plain SQLite app for the demo and the tests only.
    #[command(hide = true)]
    Host(HostArgs),
}
