//! Flags of the demo, and of the app that it runs.

use clap::Args;
use std::path::PathBuf;

/// Flags of `quire demo`.
#[derive(Clone, Debug, Args)]
pub struct DemoArgs {
    /// Orders that the app writes.
    #[arg(long, default_value_t = 600, value_name = "N")]
    pub orders: u32,
    /// The loadable extension [default: beside this program, else the embedded one].
    #[arg(long, env = "QUIRE_EXTENSION", value_name = "FILE")]
    pub extension: Option<PathBuf>,
    /// Keep the data directories, and print their paths.
    #[arg(long)]
    pub keep: bool,
}

/// Flags of `quire host`.
#[derive(Clone, Debug, Args)]
pub struct HostArgs {
    /// The loadable extension.
    #[arg(long)]
    pub extension: Option<PathBuf>,
    /// The database, as a path or a URI.
    #[arg(long)]
    pub database: String,
    /// The SQL to run [default: each line of standard input].
    #[arg(long)]
    pub run: Option<String>,
}
