//! Flags of the commands that write or read databases as files.

use super::ClientArgs;
use clap::builder::{OsStringValueParser, TypedValueParser as _};
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Clone, Debug, Subcommand)]
pub enum Db {
    /// Create an empty database on all nodes.
    Create {
        /// Its name.
        name: String,
        /// Page size, a power of two from 512 to 65536 [default: 4096].
        #[arg(long, value_name = "BYTES")]
        page_size: Option<u32>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Drop a database on all nodes, with all that it has.
    #[command(
        long_about = "Drop a database on all nodes, with all that it has. Apps that have it open are refused when they \
        write, and read on what they have until they close it. One of the same name that is created later is another \
        database."
    )]
    Drop {
        /// Its name.
        name: String,
        /// Drop it even if it is not empty.
        #[arg(long)]
        force: bool,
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
        and with whatever page size, or of an SQL script. A file that other processes write meanwhile is read as it is at \
        one moment; one in WAL mode is copied to the temporary directory for that. Into a database that exists, the pages \
        are converted to its page size.\n\n\
        Or put the rows of a text file, such as CSV, into a table. Separator, headings, encoding and types are found out. \
        A table that exists gets them in the columns that the headings name.\n\n\
        The file may have any size and be compressed by gzip. All of it becomes one transaction: apps see one switch, and \
        if anything fails nothing is changed."
    )]
    Import(ImportArgs),
    /// Write a database to a SQLite file, as quire backup does.
    Export(BackupArgs),
    /// Show the rows that differ between two moments of a database.
    #[command(
        long_about = "Show the rows that differ between two moments of a database, with - in front of those that only the \
        first one has, and + in front of those of the second one. The exit status is 1 if there are any. The node needs an \
        archive (quire node --archive)."
    )]
    Diff(DiffArgs),
    /// Create a database from a past state of another one.
    Fork {
        /// The database.
        name: String,
        /// The new database.
        new: String,
        /// The state: the index of a log entry, a time, or -10m for ten minutes ago.
        #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
        at: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Return a database to a past state, by one new transaction.
    #[command(
        long_about = "Put a database back to a past state, by one new transaction: apps that have it open see one switch, and \
        what they wrote since then stays in the archive. The node needs an archive (quire node --archive)."
    )]
    Revert {
        /// The database.
        name: String,
        /// The state: the index of a log entry, a time, or -10m for ten minutes ago.
        #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
        at: String,
        /// Return only this table, with its indexes and triggers; may be given several times. All other
        /// tables stay unchanged.
        #[arg(long = "table", value_name = "TABLE")]
        tables: Vec<String>,
        /// Return the tables even if that breaks foreign keys of others.
        #[arg(long, requires = "tables")]
        force: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// Flags of `quire db diff`.
#[derive(Clone, Debug, Args)]
pub struct DiffArgs {
    /// The database.
    pub name: String,
    /// The first moment: the index of a log entry, a time, or -10m for ten minutes ago.
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    pub from: String,
    /// The second one [default: now].
    #[arg(
        long,
        value_name = "MOMENT",
        allow_hyphen_values = true,
        default_value = "-0s",
        hide_default_value = true
    )]
    pub to: String,
    /// Show at most this many rows of each table.
    #[arg(long, value_name = "N", default_value_t = 1000)]
    pub limit: u32,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Flags of `quire changes`.
#[derive(Clone, Debug, Args)]
pub struct ChangesArgs {
    /// The database.
    pub name: String,
    /// Show changes after this moment: the index of a log entry, a time, or -7d for seven days ago.
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    pub from: Option<String>,
    /// Show changes up to this moment [default: now]. Or send new ones to a webhook, given by its URL.
    #[arg(long, value_name = "MOMENT|URL", allow_hyphen_values = true)]
    pub to: Option<String>,
    /// Continue with new changes as they happen.
    #[arg(long, short)]
    pub follow: bool,
    /// Begin with all present rows, and continue with new changes.
    #[arg(long, conflicts_with = "from")]
    pub snapshot: bool,
    /// Only these tables.
    #[arg(long, value_delimiter = ',', value_name = "TABLE")]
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
    /// Whether new changes are wanted, too.
    pub(crate) fn is_live(&self) -> bool {
        self.follow || self.snapshot
    }
}

/// Flags of `quire db import`.
#[derive(Clone, Debug, Args)]
pub struct ImportArgs {
    /// The file; - for standard input.
    pub file: PathBuf,
    /// The database, created if it doesn't exist.
    #[arg(long, default_value = "main", value_name = "NAME")]
    pub db: String,
    /// Replace the database's content, or with a file of rows, those of the table.
    #[arg(long)]
    pub replace: bool,
    /// The table for the rows, created if it doesn't exist [default: the file's name].
    #[arg(long, value_name = "NAME", help_heading = "Rows of a text file")]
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
    /// The encoding, such as windows-1252 [default: UTF-8, or UTF-16]; also of a script.
    #[arg(long, value_name = "NAME", help_heading = "Rows of a text file")]
    pub encoding: Option<String>,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Flags of `quire backup` and `quire db export`.
#[derive(Clone, Debug, Args)]
pub struct BackupArgs {
    /// The file to write; - for standard output.
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    pub file: Option<PathBuf>,
    /// Back up all databases to files NAME.db (or .sql) in this directory.
    #[arg(long, value_name = "DIR", conflicts_with = "db")]
    pub all: Option<PathBuf>,
    /// The database.
    #[arg(long, default_value = "main", value_name = "NAME")]
    pub db: String,
    /// delete: a SQLite file with a rollback journal; binary: the same in WAL mode, identical to the node's
    /// file; sql: a script like that of SQLite's .dump.
    #[arg(long, default_value = "delete", value_parser = ["delete", "binary", "sql"], value_name = "FORM")]
    pub fmt: String,
    /// Only these tables; with --fmt sql.
    #[arg(long, value_delimiter = ',', value_name = "TABLE")]
    pub tables: Vec<String>,
    /// Compact the file, as VACUUM does; the node needs room for a copy.
    #[arg(long)]
    pub vacuum: bool,
    /// The past state to save, from the node's archive: the index of a log entry, a time, or -10m for ten
    /// minutes ago [default: the newest state].
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    pub at: Option<String>,
    /// Compress by gzip.
    #[arg(long)]
    pub compress: bool,
    /// Save this node's own state, even without a leader.
    #[arg(long)]
    pub noleader: bool,
    /// Overwrite files that exist.
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Flags of `quire restore`.
#[derive(Clone, Debug, Args)]
pub struct RestoreArgs {
    /// The backup; with --from, the file to write.
    #[arg(required_unless_present_any = ["all", "list", "into"], conflicts_with = "all")]
    pub file: Option<PathBuf>,
    /// Restore each FILE.db and FILE.sql (also .gz) of this directory; with --from, write all databases to it.
    #[arg(
        long,
        value_name = "DIR",
        conflicts_with = "db",
        num_args = 0..=1,
        default_missing_value = "",
        value_parser = OsStringValueParser::new().map(PathBuf::from)
    )]
    pub all: Option<PathBuf>,
    /// Restore from this archive, which quire node --archive has written, to a file.
    #[arg(long, env = "QUIRE_ARCHIVE", value_name = "URL", help_heading = "From an archive")]
    pub from: Option<String>,
    /// The state to restore: the index of a log entry, a time, @SECONDS since 1970, or -10m for ten minutes ago [default: the newest].
    #[arg(
        long,
        value_name = "MOMENT",
        allow_hyphen_values = true,
        requires = "from",
        help_heading = "From an archive"
    )]
    pub at: Option<String>,
    /// Restore into the cluster instead of a file.
    #[arg(long, requires = "from", conflicts_with = "file", help_heading = "From an archive")]
    pub into: bool,
    /// List the databases and states in the archive.
    #[arg(long, requires = "from", conflicts_with_all = ["file", "at", "into"], help_heading = "From an archive")]
    pub list: bool,
    /// The database, created if it doesn't exist.
    #[arg(long, default_value = "main", value_name = "NAME")]
    pub db: String,
    /// Replace the database's content.
    #[arg(long)]
    pub force: bool,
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
    /// A database's side file, in which the node keeps what it knows about the database.
    Db {
        /// The database file, such as `DIR/db/main.db`.
        file: PathBuf,
    },
}
