//! The shell's flags.

use clap::Args;
use quire_node_client::local_node::{self, LOCAL_NODE};
use std::path::PathBuf;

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
    #[arg(long, env = "QUIRE_HTTP_ADDR", value_name = "HOST:PORT")]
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
