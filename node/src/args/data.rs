//! Flags of the commands that write or read databases as files.

use super::help::with_times;
use super::{ClientArgs, ConfirmArgs, DatabaseArgs, RequiredDatabaseArgs};
use clap::builder::{OsStringValueParser, TypedValueParser as _};
use clap::{Args, Subcommand, ValueEnum};
use std::path::PathBuf;

#[derive(Clone, Debug, Subcommand)]
pub enum Db {
    /// Create an empty database on all nodes.
    Create {
        #[command(flatten)]
        database: RequiredDatabaseArgs,
        /// Page size, a power of two from 512 to 65536 [default: 4096].
        #[arg(long, value_name = "BYTES")]
        page_size: Option<u32>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Drop a database on all nodes.
    #[command(
        long_about = "Drop a database on all nodes, with all its content. Apps that have it open get an error when \
        they write, and can read their last state until they close it. A database created later under the same name \
        is a different database."
    )]
    Drop {
        #[command(flatten)]
        database: RequiredDatabaseArgs,
        /// Drop it even if it is not empty.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the databases.
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Import a SQLite file or an SQL script as a database, or a CSV file as a table.
    #[command(
        long_about = "Make a database of a SQLite file, in whatever journal mode (its WAL, beside it, is read, too) \
        and with whatever page size, or of an SQL script. A file that other processes write meanwhile is read as of \
        one point in time; one in WAL mode is copied to the temporary directory for that. If the database exists, \
        the pages are converted to its page size.\n\n\
        Or put the rows of a text file, such as CSV, into a table. Separator, headings, encoding and types are detected. \
        In an existing table, the headings select the columns.\n\n\
        The file may have any size and be compressed by gzip. All of it becomes one transaction: apps see one \
        atomic change, and if anything fails nothing is changed."
    )]
    Import(ImportArgs),
    /// Show the rows that differ between two points in time.
    #[command(
        long_about = "Show the rows that differ between two points in time: - marks the rows that only the first \
        state has, and + the rows that only the second has. The exit status is 1 if there are any. \
        The cluster needs an archive.",
        after_help = with_times("Example:\n  quire db diff --from -10m --table orders")
    )]
    Diff(DiffArgs),
    /// Write a file or directory of quire run --files as of a point in time.
    #[command(
        long_about = "Write a file or directory of quire run --files as of a point in time. Run it on a machine with a \
        node; the cluster needs an archive. What it writes into the directory of the running app is replicated.",
        after_help = with_times("Example:\n  quire db extract data/uploads/logo.png --app shop --at -1h")
    )]
    Extract(ExtractArgs),
    /// Create a database from another one, as it is now or was earlier.
    #[command(after_help = with_times("Examples:\n  quire db fork staging\n  quire db fork app-test --db app --at yesterday"))]
    Fork(ForkArgs),
    /// Return a database or some tables to a point in time.
    #[command(
        long_about = "Return a database or some tables to a point in time, in one new transaction. Later changes are \
        discarded, but stay in the archive; quire undo reverses one commit and keeps them. The cluster needs an archive.",
        after_help = with_times("Examples:\n  quire db revert --at -10m\n  quire db revert --db app --table orders --at 11:04")
    )]
    Revert(RevertArgs),
}

/// Flags of `quire db fork`.
#[derive(Clone, Debug, Args)]
pub struct ForkArgs {
    /// The new database.
    #[arg(value_name = "NEW")]
    pub new: String,
    /// The database to copy [default: the setting default-db, main, or the only one].
    #[arg(long, value_name = "NAME")]
    pub db: Option<String>,
    /// The point in time to copy, from the archive [default: the present].
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub at: Option<String>,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Flags of `quire db revert`.
#[derive(Clone, Debug, Args)]
pub struct RevertArgs {
    #[command(flatten)]
    pub database: DatabaseArgs,
    /// The point in time to return to.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub at: String,
    /// Only this table, with its indexes and triggers; may be repeated.
    #[arg(long = "table", value_name = "TABLE")]
    pub tables: Vec<String>,
    /// Revert the tables even if checks fail, such as those of foreign keys; each failure is shown as a note.
    #[arg(long, requires = "tables")]
    pub skip_checks: bool,
    /// Show what would be discarded, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Flags of `quire db extract`.
#[derive(Clone, Debug, Args)]
pub struct ExtractArgs {
    /// The name of a --files directory, and a path below it.
    pub path: PathBuf,
    /// The app's name, as quire status shows it.
    #[arg(long, value_name = "NAME", required_unless_present = "backup")]
    pub app: Option<String>,
    /// The point in time.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, required_unless_present = "backup")]
    pub at: Option<String>,
    /// Read this backup of the database APP.files, instead of the archive.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["app", "at"])]
    pub backup: Option<PathBuf>,
    /// Where to write it [default: PATH, in the working directory].
    #[arg(long, value_name = "PATH")]
    pub output: Option<PathBuf>,
    /// Replace existing files.
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    /// Data directory of a node on this machine [default: ~/.local/share/quire, or else /var/lib/quire].
    #[arg(long, env = "QUIRE_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
}

/// Flags of `quire db diff`.
#[derive(Clone, Debug, Args)]
pub struct DiffArgs {
    #[command(flatten)]
    pub database: DatabaseArgs,
    /// The first point in time.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub from: String,
    /// The second point in time.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, default_value = "now")]
    pub to: String,
    /// Only this table; may be repeated.
    #[arg(long = "table", value_name = "TABLE")]
    pub tables: Vec<String>,
    /// Show at most this many rows of each table.
    #[arg(long, value_name = "N", default_value_t = 1000)]
    pub limit: u32,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Flags of `quire changes`.
#[derive(Clone, Debug, Args)]
pub struct ChangesArgs {
    #[command(flatten)]
    pub database: DatabaseArgs,
    /// The same as --db. The examples in the manual of 0.7.0 use this, and --tables.
    #[arg(hide = true, conflicts_with = "db")]
    pub positional_db: Option<String>,
    /// The chosen database, once the default is resolved.
    #[arg(skip)]
    pub name: String,
    /// Show changes after this time.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub from: Option<String>,
    /// Show changes up to this time [default: now]. Or send new ones to a webhook, given by its URL.
    #[arg(long, value_name = "TIME|URL", allow_hyphen_values = true)]
    pub to: Option<String>,
    /// Continue with new changes as they happen.
    #[arg(long, short)]
    pub follow: bool,
    /// Begin with all current rows, and continue with new changes.
    #[arg(long, conflicts_with = "from")]
    pub snapshot: bool,
    /// Only this table; may be repeated.
    #[arg(long = "table", alias = "tables", value_name = "TABLE")]
    pub tables: Vec<String>,
    /// Show only changes of the row with this primary key; given once for each column of the key.
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true, conflicts_with_all = ["follow", "snapshot"])]
    pub key: Vec<String>,
    /// Sign requests to the webhook with the secret in this file.
    #[arg(long, value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
    /// Store the webhook's position under this name, so that its URL can change [default: the URL without its query].
    #[arg(long = "name", value_name = "NAME")]
    pub webhook_name: Option<String>,
    /// Keep the type of each value: BLOBs are arrays of bytes, infinities are numbers, invalid text keeps its bytes.
    #[arg(long)]
    pub exact: bool,
    /// Accept tables that don't exist yet.
    #[arg(long)]
    pub allow_missing: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

impl ChangesArgs {
    /// Whether the command continues with new changes as they happen.
    pub(crate) fn is_live(&self) -> bool {
        self.follow || self.snapshot
    }
}

/// Flags of `quire db import`.
#[derive(Clone, Debug, Args)]
pub struct ImportArgs {
    /// The file; - for standard input.
    pub file: PathBuf,
    /// The database, created if it doesn't exist [default: the setting default-db, main, or the only one].
    #[arg(long, value_name = "NAME")]
    pub db: Option<String>,
    /// Overwrite the database's content; when importing into a table, the table's rows.
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    /// The table for the rows, created if it doesn't exist [default: the file's name].
    #[arg(long, value_name = "TABLE", help_heading = "Rows of a text file")]
    pub table: Option<String>,
    /// The separator of columns, such as ; or tab [default: detected].
    #[arg(long, value_name = "CHARACTER", help_heading = "Rows of a text file")]
    pub separator: Option<String>,
    /// The first row has headings.
    #[arg(long, conflicts_with = "no_header", help_heading = "Rows of a text file")]
    pub header: bool,
    /// The first row has values, and there are no headings.
    #[arg(long, help_heading = "Rows of a text file")]
    pub no_header: bool,
    /// Skip this many rows at the beginning, such as a title.
    #[arg(long, value_name = "N", help_heading = "Rows of a text file")]
    pub skip: Option<u64>,
    /// Numbers have a decimal comma, such as 1.234,50 [default: detected, unless commas separate the
    /// columns].
    #[arg(long, help_heading = "Rows of a text file")]
    pub decimal_comma: bool,
    /// Numbers have commas between thousands, such as 1,234.50 [default: detected].
    #[arg(long, conflicts_with = "decimal_comma", help_heading = "Rows of a text file")]
    pub thousands_comma: bool,
    /// The encoding, such as windows-1252 [default: UTF-8, or UTF-16 with a byte-order mark]. Also applies to an SQL script.
    #[arg(long, value_name = "NAME", help_heading = "Rows of a text file")]
    pub encoding: Option<String>,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Flags of `quire backup`.
#[derive(Clone, Debug, Args)]
pub struct BackupArgs {
    /// The file to write; - for standard output.
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    pub file: Option<PathBuf>,
    /// Back up all databases to files NAME.db (or .sql) in this directory.
    #[arg(long, value_name = "DIR", conflicts_with = "db")]
    pub all: Option<PathBuf>,
    /// The database [default: the setting default-db, main, or the only one].
    #[arg(long, value_name = "NAME")]
    pub db: Option<String>,
    /// The kind of file to write.
    #[arg(long, value_enum, default_value_t)]
    pub format: BackupFormat,
    /// Only this table; may be repeated. Needs --format sql.
    #[arg(long = "table", value_name = "TABLE")]
    pub tables: Vec<String>,
    /// Compact the file, as VACUUM does; the node needs free space for a copy.
    #[arg(long)]
    pub vacuum: bool,
    /// Save the state at this time, from the archive [default: now].
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub at: Option<String>,
    /// Compress with gzip.
    #[arg(long)]
    pub compress: bool,
    /// Save this node's own state, even without a leader.
    #[arg(long = "no-leader")]
    pub noleader: bool,
    /// Overwrite files that exist.
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// The kind of file that `quire backup` writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum BackupFormat {
    /// A SQLite file that opens anywhere.
    #[default]
    Sqlite,
    /// A SQLite file in WAL mode, identical to the node's.
    SqliteWal,
    /// An SQL script, like that of SQLite's .dump.
    Sql,
}

/// Flags of `quire restore`.
#[derive(Clone, Debug, Args)]
pub struct RestoreArgs {
    /// The backup; with --archive, the file to write.
    #[arg(required_unless_present_any = ["all", "list", "into"], conflicts_with = "all")]
    pub file: Option<PathBuf>,
    /// Restore each FILE.db and FILE.sql (also .gz) of this directory; with --archive, write all databases to it.
    #[arg(
        long,
        value_name = "DIR",
        conflicts_with = "db",
        num_args = 0..=1,
        default_missing_value = "",
        value_parser = OsStringValueParser::new().map(PathBuf::from)
    )]
    pub all: Option<PathBuf>,
    /// Restore from this archive: /DIR, or a URL such as s3://BUCKET/PREFIX.
    #[arg(long, env = "QUIRE_ARCHIVE", value_name = "URL", help_heading = "From an archive")]
    pub archive: Option<String>,
    /// Whether the archive's URL came from the environment rather than a flag.
    #[arg(skip)]
    pub is_archive_from_env: bool,
    /// Restore the state at this time [default: the newest].
    #[arg(
        long,
        value_name = "TIME",
        allow_hyphen_values = true,
        requires = "archive",
        help_heading = "From an archive"
    )]
    pub at: Option<String>,
    /// Restore into the cluster instead of a file.
    #[arg(long, requires = "archive", conflicts_with = "file", help_heading = "From an archive")]
    pub into: bool,
    /// List the databases and states in the archive.
    #[arg(long, requires = "archive", conflicts_with_all = ["file", "at", "into"], help_heading = "From an archive")]
    pub list: bool,
    /// The database, created if it doesn't exist [default: the setting default-db, main, or the only one].
    #[arg(long, value_name = "NAME")]
    pub db: Option<String>,
    /// Overwrite the database's content, or the file that is written.
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Inspect {
    /// The frames of a WAL file.
    Wal {
        /// The file, such as `DIR/db/main.db-wal`.
        file: PathBuf,
        /// Print JSON lines.
        #[arg(long)]
        json: bool,
    },
    /// The segments and records of a Raft log, and the vote.
    Log {
        /// The directory, such as `DIR/raft`.
        dir: PathBuf,
        /// Print JSON lines.
        #[arg(long)]
        json: bool,
    },
    /// A database's side file, in which the node keeps the database's replication state.
    Db {
        /// The database file, such as `DIR/db/main.db`.
        file: PathBuf,
    },
}
