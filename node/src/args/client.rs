//! Flags of the commands that are clients of a running node.

use super::{ClientArgs, ConfirmArgs};
use clap::Args;

/// Flags of `quire events`.
#[derive(Clone, Debug, Args)]
pub struct EventsArgs {
    /// Only events from this time on, such as -1h, yesterday or 11:04 [default: all].
    #[arg(long, alias = "from", value_name = "TIME", allow_hyphen_values = true)]
    pub since: Option<String>,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Flags of `quire remove`.
#[derive(Clone, Debug, Args)]
pub struct RemoveArgs {
    /// The member's id or name.
    #[arg(value_name = "NODE")]
    pub node: String,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Flags of `quire leader`.
#[derive(Clone, Debug, Args)]
pub struct LeaderArgs {
    /// Transfer leadership to the voter with this id or name.
    #[arg(long, value_name = "NODE")]
    pub to: Option<String>,
    /// Transfer leadership to the most suitable voter.
    #[arg(long, conflicts_with = "to")]
    pub step_down: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Subcommands of `quire app`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum AppAction {
    /// Move a --single app to a standby, as to rehearse a failover.
    #[command(
        long_about = "Move a --single app to a standby, as to rehearse a failover. The app finishes its requests and \
        stops, while new connections wait. If it fails on the new node, or isn't healthy there in time, it moves back, and \
        this command exits 1."
    )]
    Move {
        /// The app, as `quire status` names it.
        #[arg(value_name = "APP")]
        app: String,
        /// The new node's id or name [default: the next standby that is ready].
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        /// Seconds to wait until the app is healthy there, whatever it responds meanwhile [default: 300, or until
        /// its health check has got three errors in a row].
        #[arg(long, value_name = "S")]
        timeout: Option<u64>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the last output of an app, a worker or a job.
    #[command(
        long_about = "Print the last output of an app, a worker or a job, from all machines: that of its last run on each, \
        and that of its last failure. For an app, this includes the last failures of its workers and jobs. It needs the \
        permission `backup`."
    )]
    Logs(AppLogsArgs),
    /// Return a --single app's databases and files to a point in time.
    #[command(
        long_about = "Return a --single app's databases and files to a point in time, from the archive. The app stops \
        meanwhile. If this command is interrupted, the app stays stopped until you repeat it."
    )]
    #[command(after_help = super::help::with_times("Example:\n  quire app revert shop --at -10m"))]
    Revert(AppRevertArgs),
    /// Stop expecting an app where it no longer runs, or forget a job. Its data stays.
    Remove {
        /// The app, as `quire status` names it.
        #[arg(value_name = "APP")]
        app: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// Flags of `quire app logs`.
#[derive(Clone, Debug, Args)]
pub struct AppLogsArgs {
    /// The app, worker or job, as `quire status` names it.
    #[arg(value_name = "APP")]
    pub app: String,
    /// The id or name of the only node to ask [default: all].
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// The most lines of each run.
    #[arg(short = 'n', long, value_name = "N", default_value_t = 50)]
    pub lines: usize,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Flags of `quire app revert`.
#[derive(Clone, Debug, Args)]
pub struct AppRevertArgs {
    /// The app, as `quire status` names it.
    #[arg(value_name = "APP")]
    pub app: String,
    /// The point in time to return to.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub at: String,
    /// Show what would be discarded, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Flags of `quire tx`.
#[derive(Clone, Debug, Args)]
pub struct TxArgs {
    /// The transaction's id, as in the app's log line.
    #[arg(value_name = "ID")]
    pub id: String,
    /// The transaction's database, if known.
    #[arg(long, value_name = "NAME")]
    pub db: Option<String>,
    /// The transaction's base index, as in the app's log line. It lets the node check that it remembers all
    /// transactions after that index.
    #[arg(long, value_name = "N")]
    pub base: Option<u64>,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Subcommands of `quire config`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum ConfigAction {
    /// Show all settings, or the value of one.
    Get {
        /// The setting.
        key: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Change a setting on all nodes.
    Set {
        /// The setting, named like its flag of `quire node`.
        key: String,
        /// The new value.
        value: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Reset a setting to its default on all nodes, regardless of their flags.
    Unset {
        /// The setting.
        key: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// Flags of `quire verify`.
#[derive(Clone, Debug, Args)]
pub struct VerifyArgs {
    #[command(flatten)]
    pub client: ClientArgs,
    /// Also checkpoint every database on every node, and compare SHA-256 of the files. Writers wait meanwhile.
    #[arg(long)]
    pub files: bool,
    /// Also have every node read all its pages, and repair corrupt ones.
    #[arg(long)]
    pub scrub: bool,
    /// Also restore each database from the archive into a temporary file, and compare its checksum. Needs the
    /// archive's credentials.
    #[arg(long)]
    pub archive: bool,
    /// Seconds to wait for a quorum, and then again for the nodes' results.
    #[arg(long, default_value_t = 30, value_name = "S")]
    pub timeout: u64,
}
