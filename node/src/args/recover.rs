//! Flags of `quire recover`.

use clap::Args;
use std::path::PathBuf;

/// Flags of `quire recover`.
#[derive(Clone, Debug, Args)]
pub struct RecoverArgs {
    /// The survivor's data directory.
    #[arg(long, env = "QUIRE_DATA_DIR", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// The survivor's node id. If given, it must match the directory's.
    #[arg(long, env = "QUIRE_NODE_ID", value_name = "N")]
    pub node_id: Option<u64>,
    /// Recover without asking. Required without a terminal.
    #[arg(long, short)]
    pub yes: bool,
    /// Recover one of a pair with --witness, although the other may have continued alone.
    #[arg(long)]
    pub force: bool,
    /// Show what may be lost, and change nothing.
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}
