//! The settings that a user may write on the command line, in the environment (`QUIRE_*`) and in a TOML file,
//! as typed. [`crate::config`] checks them.

mod bench;
mod client;
mod data;
mod node;
mod run;

use clap::{Parser, Subcommand};
use std::ffi::OsString;

pub use bench::{
    BenchAllArgs, BenchArgs, BenchHttpArgs, BenchLargeArgs, BenchReadsArgs, BenchRecoveryArgs, BenchWhat,
    BenchWritersArgs, DemoArgs, HostArgs,
};
pub use client::{ClientArgs, ConfigAction, LeaderArgs, RemoveArgs, ShellArgs, TxArgs, VerifyArgs};
pub use data::{BackupArgs, ChangesArgs, Db, DiffArgs, ImportArgs, Inspect, RestoreArgs};
pub use node::{NodeArgs, RecoverArgs};
pub use run::{ClientAddress, ExtensionArgs, InviteArgs, Libc, RunArgs};

/// Quire makes SQLite apps highly available: it replicates each committed transaction's pages by Raft.
#[derive(Debug, Parser)]
#[command(name = "quire", version, max_term_width = 100)]
pub struct Cli {
    #[command(subcommand)]
    pub command: CliCommand,
    /// Log filter, such as `info` or `quire_node=debug`.
    #[arg(
        long,
        global = true,
        env = "QUIRE_LOG",
        default_value = "info,openraft=error",
        value_name = "FILTER"
    )]
    pub log: String,
    /// Write log lines as JSON.
    #[arg(long, global = true, env = "QUIRE_LOG_JSON")]
    pub log_json: bool,
}

#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Run a node.
    Node(Box<NodeArgs>),
    /// Run an app on replicated databases.
    #[command(
        override_usage = "quire run [--db FILE]... [NODE'S FLAGS] -- APP [ARGUMENT]...\n       quire run --undo --db FILE...",
        long_about = "Run an app on replicated databases. If no node runs on the data directory, start one, wait until it \
        serves, and stop it after the app. Apps in Python, Node.js, Ruby, PHP, Perl, R and Java need no change: their runtime loads the extension. \
        Signals are passed on, and the exit status is the app's."
    )]
    Run(Box<RunArgs>),
    /// Print the command that adds a node to the cluster.
    Invite(InviteArgs),
    /// Give all members a new cluster key, and revoke the old one and its invitations.
    RotateKey(ClientArgs),
    /// Write the loadable SQLite extension to a file, and print its path.
    Extension(ExtensionArgs),
    /// Kill the leader of a three-node cluster while an app writes, and verify that nothing is lost.
    Demo(DemoArgs),
    /// Show a cluster's nodes and databases.
    Status(ClientArgs),
    /// Show or change the settings that all nodes share.
    #[command(subcommand)]
    Config(ConfigAction),
    /// Check that all nodes hold the same databases.
    Verify(VerifyArgs),
    /// Create, drop, list, import or export databases.
    #[command(subcommand)]
    Db(Db),
    /// Show which rows of a database each transaction has changed, and follow them.
    #[command(
        long_about = "Show which rows of a database each transaction has changed, with the values before and after: no triggers, \
        and no change to the app. Each line is a transaction, as JSON; one that only names a log entry says that all was read up to \
        there. Those of the past need an archive (quire node --archive), those that come need quire node --changes.",
        after_help = "Who changed this row, and when:\n  quire changes app --tables orders --key 42 --from -7d\n\n\
        All rows, then each change as it comes:\n  quire changes app --snapshot\n\n\
        A webhook, sent from one node at a time:\n  quire run --single=hook --restart -- quire changes app --to https://example.org/hook"
    )]
    Changes(ChangesArgs),
    /// Run SQL on any node, at a prompt or in a pipe.
    #[command(
        long_about = "Run SQL, at a prompt or in a pipe, on a node of Quire or any server with rqlite's API. At a prompt \
        there are history, completion (Tab), statements of several lines, and commands that begin with a dot: .help \
        lists them. BEGIN opens a transaction, which COMMIT ends. When a node dies, the shell goes on at another. Without \
        a terminal it reads statements from standard input, prints results without headings, columns separated by '|', \
        and fails if any statement did.",
        after_help = "Examples:\n  quire shell 10.0.0.1:4001\n  quire shell 10.0.0.1:4001,10.0.0.2:4001 --db shop\n  \
        quire shell 10.0.0.1:4001 'SELECT count(*) FROM orders'\n  quire shell --csv --headers <report.sql >report.csv"
    )]
    Shell(Box<ShellArgs>),
    /// Back up a database, or all, while apps read and write.
    #[command(
        long_about = "Back up a database, or with --all each of them, from any node, while apps read and write. The \
        backup contains everything that was committed before, and is consistent: the database as it was at one entry \
        of the log. By default it is a SQLite file that can be opened anywhere, with a rollback journal; --fmt sql \
        gives an SQL script. It is written under another name first, so that FILE is never half a backup."
    )]
    Backup(BackupArgs),
    /// Replace a database's content with a backup, a SQLite file or an SQL script.
    #[command(
        long_about = "Replace a database's content with a backup, any SQLite file or an SQL script, in one \
        transaction: apps that have it open see one switch, and if anything fails nothing is changed. A database \
        that does not exist is created. With --all, each FILE.db and FILE.sql of a directory, as quire backup --all \
        leaves it, becomes the database of its name. A database that has content is replaced with --force only."
    )]
    Restore(RestoreArgs),
    /// Show the contents of a node's files, whether it runs or not.
    #[command(subcommand)]
    Inspect(Inspect),
    /// Measure commits through the VFS against plain SQLite.
    Bench(BenchArgs),
    /// Remove a node from the cluster for good.
    #[command(
        long_about = "Remove a member from the cluster for good, voter or read replica, running or not. \
        A leader that is to go hands the lead over first. It takes a majority of the voters to remove one. \
        The removed node notices, says so in its log and its status, and serves no more writes; stop it. Its id \
        must never be used again: the machine may come back under a new id, with an empty directory and --join."
    )]
    Remove(RemoveArgs),
    /// Show the leader, or transfer the lead.
    #[command(
        long_about = "Without --to and --step-down: show which node leads. Otherwise transfer the lead to the \
        node named, or to the voter that can best take it, and wait until that one leads."
    )]
    Leader(LeaderArgs),
    /// Make a stopped node the only voter, after a majority was lost for good.
    #[command(
        long_about = "When a majority of the voters is gone for good: make one survivor, which must be \
        stopped, the only voter of its cluster. Without --yes-i-know-what-may-be-lost nothing is changed; it only \
        says what would be done and what may be lost. Afterwards start the node, and let others join under new \
        node ids with empty directories. Look at every survivor first, and recover the one with the greatest last \
        entry. Members that are up again by themselves, or can be repaired, need no recovery."
    )]
    Recover(RecoverArgs),
    /// Read a password from standard input, and print its hash for the file of --auth.
    Passwd,
    /// Look up the outcome of a transaction.
    #[command(
        long_about = "Look up the outcome of a transaction of which the app was not told: an error in COMMIT \
        whose line in SQLite's error log says `outcome of transaction ID on NAME unknown`. Any node may be asked; it \
        remembers the last 4096 transactions of each database, of those that it has read from its log since its start."
    )]
    Tx(TxArgs),
    /// Start the app of a `quire run`, which ends with that command.
    #[command(hide = true)]
    App {
        /// The app and its arguments.
        #[arg(last = true, required = true)]
        app: Vec<OsString>,
    },
    /// The app of the demo and the tests; not for other use.
    #[command(hide = true)]
    Host(HostArgs),
}
