//! Flags of the commands that are clients of a running node.

use super::ConfirmArgs;
use super::local_node::{self, LOCAL_NODE};
use clap::Args;
use std::path::PathBuf;

/// Flags of every command that connects to a running node.
#[derive(Clone, Debug, Args)]
pub struct ClientArgs {
    /// HTTP address of a node; https://HOST:PORT if it uses HTTPS.
    #[arg(long, env = "QUIRE_HTTP_ADDR", value_name = "HOST:PORT")]
    #[arg(default_value = LOCAL_NODE, value_parser = local_node::resolve)]
    pub http_addr: String,
    /// The user, if the node has users. QUIRE_PASSWORD may hold the password.
    #[arg(long, env = "QUIRE_USER", value_name = "NAME[:PASSWORD]", hide_env_values = true)]
    pub user: Option<String>,
    /// The CA certificate for the node's HTTPS, in PEM.
    #[arg(long, env = "QUIRE_CACERT", value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

impl ClientArgs {
    /// Whether the user gave a node address other than the default.
    pub(crate) fn has_custom_address(&self) -> bool {
        self.http_addr != local_node::default_address()
    }
}

/// Flags of `quire shell`.
#[derive(Clone, Debug, Args)]
pub struct ShellArgs {
    /// HTTP address of a node, or of several, separated by commas; https://HOST:PORT if they use HTTPS. A word that is
    /// not a known host is taken as a database name.
    #[arg(value_name = "ADDRESS")]
    pub address: Option<String>,
    /// Run these statements or dot commands, and exit. Without ADDRESS, the first one must contain a space or a
    /// semicolon, or begin with a dot; with --db, it may also be VACUUM, ANALYZE or REINDEX.
    #[arg(value_name = "SQL")]
    pub sql: Vec<String>,
    /// The same as ADDRESS.
    #[arg(long, alias = "node", env = "QUIRE_HTTP_ADDR", value_name = "HOST:PORT")]
    #[arg(default_value = LOCAL_NODE, value_parser = local_node::resolve)]
    pub http_addr: String,
    /// The database [default: the setting default-db, main, or the only one].
    #[arg(long, value_name = "NAME")]
    pub db: Option<String>,
    /// The user, if the node has users. Without a password, the shell reads QUIRE_PASSWORD, or prompts for one.
    #[arg(long, env = "QUIRE_USER", value_name = "NAME[:PASSWORD]", hide_env_values = true)]
    pub user: Option<String>,
    /// The CA certificate for the node's HTTPS, in PEM.
    #[arg(long, env = "QUIRE_CACERT", value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// Format of results: list, csv, spreadsheet, tabs, json, line, column, table, box, markdown, insert or quote
    /// [default: table at a terminal, else list].
    #[arg(long, value_name = "MODE")]
    pub mode: Option<String>,
    /// The same as --mode csv.
    #[arg(long, conflicts_with_all = ["mode", "json"])]
    pub csv: bool,
    /// The same as --mode json.
    #[arg(long, conflicts_with = "mode")]
    pub json: bool,
    /// Print headings, also in modes that have none by default.
    #[arg(long)]
    pub headers: bool,
    /// Text for NULL.
    #[arg(long, value_name = "TEXT")]
    pub nullvalue: Option<String>,
    /// Read consistency: none, weak, linearizable, strong or auto [default: weak].
    #[arg(long, value_name = "LEVEL")]
    pub level: Option<String>,
    /// Read the database as it was at this time. The cluster needs an archive.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub at: Option<String>,
    /// Exit at the first error.
    #[arg(long)]
    pub bail: bool,
}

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
