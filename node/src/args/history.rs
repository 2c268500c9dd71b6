//! Flags of `quire history` and `quire undo`.

use super::{ClientArgs, ConfirmArgs};
use clap::{Args, ValueEnum, value_parser};

/// Selects a database, and tables or a row in it.
#[derive(Clone, Debug, Args)]
pub struct RowFilterArgs {
    /// The database [default: the setting default-db, main, or the only one].
    #[arg(long, value_name = "NAME")]
    pub db: Option<String>,
    /// Only this table; may be repeated.
    #[arg(long = "table", value_name = "TABLE")]
    pub tables: Vec<String>,
    /// Only the row with this primary key; repeat it for each column of the key.
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub key: Vec<String>,
}

/// Selects commits.
#[derive(Clone, Debug, Args)]
pub struct CommitFilterArgs {
    /// Only commits after this time.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub from: Option<String>,
    /// Only commits up to this time [default: now].
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub to: Option<String>,
    /// Only commits with this kind of change; may be repeated.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub kind: Vec<ChangeKind>,
    /// Only commits with at least this many matching rows.
    #[arg(long, value_name = "N")]
    pub min_rows: Option<u64>,
}

/// The flags of [`CommitFilterArgs`].
const COMMIT_FILTERS: [&str; 4] = ["from", "to", "kind", "min_rows"];

/// Flags of `quire history`.
#[derive(Clone, Debug, Args)]
pub struct HistoryArgs {
    /// Show the rows of this commit instead of the list.
    #[arg(value_parser = value_parser!(u64).range(1..), conflicts_with_all = COMMIT_FILTERS)]
    pub index: Option<u64>,
    #[command(flatten)]
    pub rows: RowFilterArgs,
    #[command(flatten)]
    pub commits: CommitFilterArgs,
    /// Show at most this many commits; with INDEX, this many rows of each table.
    #[arg(long, short = 'n', default_value_t = 20, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub limit: u32,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// What a commit did to a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ChangeKind {
    Insert,
    Update,
    Delete,
    Schema,
}

/// Flags of `quire undo`.
#[derive(Clone, Debug, Args)]
pub struct UndoArgs {
    /// The commit, as quire history lists it [default: the newest that matches the filters].
    #[arg(value_parser = value_parser!(u64).range(1..))]
    #[arg(required_unless_present_any = COMMIT_FILTERS, conflicts_with_all = COMMIT_FILTERS)]
    pub index: Option<u64>,
    #[command(flatten)]
    pub rows: RowFilterArgs,
    #[command(flatten)]
    pub commits: CommitFilterArgs,
    /// Show what would change, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Undo it even if checks fail, such as those of foreign keys; each failure is shown as a note.
    #[arg(long)]
    pub skip_checks: bool,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    #[command(flatten)]
    pub client: ClientArgs,
}
