//! Flags of the benchmarks.

use clap::{Args, Subcommand};
use std::ffi::OsString;
use std::path::PathBuf;

/// Flags of `quire bench`.
#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct BenchArgs {
    #[command(subcommand)]
    pub what: Option<BenchCommand>,
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_name = "N")]
    pub nodes: u32,
    /// Seconds per measurement; plain SQLite and Quire take turns.
    #[arg(long, default_value_t = 2, value_name = "S")]
    pub seconds: u64,
    /// Commit as an ORM does: a transaction that inserts a row into a table with three indexes. Otherwise a commit
    /// changes only one page.
    #[arg(long)]
    pub orm: bool,
    /// Write on a follower.
    #[arg(long)]
    pub follower: bool,
    /// Show when each step of a commit on the leader happens, instead of measuring.
    #[arg(long, conflicts_with = "follower")]
    pub trace: bool,
    /// Also count system calls and allocations, which slows the commits. Needs `perf`, and usually root.
    #[arg(long, conflicts_with = "trace")]
    pub calls: bool,
    /// Number of measurements of each.
    #[arg(long, default_value_t = 5, value_name = "N")]
    pub turns: u32,
    /// Measure one-row commits of PostgreSQL in turns, too, by `pgbench`: postgres://USER@HOST/DATABASE.
    #[arg(long, value_name = "URL")]
    pub beside: Option<String>,
    /// Simulate a slower disk: add this delay to each fsync and fdatasync. It doesn't apply to --beside and --url;
    /// start such a server with `quire bench exec`. Give it after the subcommand.
    #[arg(long, global = true, value_name = "MS", value_parser = clap::value_parser!(u64).range(..=100))]
    pub sync_delay_ms: Option<u64>,
    #[command(flatten)]
    pub app: BenchAppArgs,
}

/// Flags of all benchmarks of an app.
#[derive(Clone, Debug, Args)]
pub struct BenchAppArgs {
    /// The loadable extension [default: beside this program, else the embedded one].
    #[arg(long, env = "QUIRE_EXTENSION", value_name = "FILE")]
    pub extension: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Subcommand)]
pub enum BenchCommand {
    /// Measure one-row inserts or reads over HTTP, on any server with rqlite's API.
    Http(BenchHttpArgs),
    /// Measure writers on a leader and on a follower, both in turn, of several databases, or many of one.
    Writers(BenchWritersArgs),
    /// Measure an app's reads, of single rows and of many, from the write-ahead log and from the file.
    Reads(BenchReadsArgs),
    /// Measure large transactions: an INSERT of many rows, an UPDATE of all of them, and VACUUM.
    Large(BenchLargeArgs),
    /// Kill the leader, and measure how soon an app can write again, and the node is back.
    Recovery(BenchRecoveryArgs),
    /// Measure all of this in one run.
    All(BenchAllArgs),
    /// Run another server in the foreground, on the simulated disk of --sync-delay-ms.
    Exec {
        /// The program and its arguments.
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
}

/// Flags of `quire bench reads`.
#[derive(Clone, Debug, Args)]
pub struct BenchReadsArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    pub nodes: u32,
    /// Rows of 100 bytes in the table.
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1000..=10_000_000))]
    pub rows: u32,
    /// Seconds per measurement; plain SQLite and Quire take turns.
    #[arg(long, default_value_t = 1, value_name = "S", value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// Number of measurements of each.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub turns: u32,
    #[command(flatten)]
    pub app: BenchAppArgs,
}

/// Flags of `quire bench large`.
#[derive(Clone, Debug, Args)]
pub struct BenchLargeArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    pub nodes: u32,
    /// Size of the table, whose rows have 100 bytes.
    #[arg(long, default_value_t = 100, value_name = "MB", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub megabytes: u32,
    /// Number of measurements of each.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub turns: u32,
    #[command(flatten)]
    pub app: BenchAppArgs,
}

/// Flags of `quire bench recovery`.
#[derive(Clone, Debug, Args)]
pub struct BenchRecoveryArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(3..=9))]
    pub nodes: u32,
    /// Megabytes that are written while the node is down.
    #[arg(long, default_value_t = 20, value_name = "MB", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub megabytes: u32,
    /// How many times the leader is killed.
    #[arg(long, default_value_t = 5, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub turns: u32,
    #[command(flatten)]
    pub app: BenchAppArgs,
}

/// Flags of `quire bench all`.
#[derive(Clone, Debug, Args)]
pub struct BenchAllArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(3..=9))]
    pub nodes: u32,
    /// Seconds per measurement.
    #[arg(long, default_value_t = 1, value_name = "S", value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// Number of measurements of each.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub turns: u32,
    /// Number of concurrent HTTP clients; several numbers are measured one after the other.
    #[arg(long, default_value = "1,16,64,256", value_delimiter = ',', value_name = "C",
        value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub concurrency: Vec<u16>,
    /// Measure another server in turns: one with rqlite's API, http://HOST:PORT, or postgres://USER@HOST/DATABASE.
    #[arg(long, value_name = "URL")]
    pub beside: Option<String>,
    #[command(flatten)]
    pub app: BenchAppArgs,
}

/// Flags of `quire bench writers`.
#[derive(Clone, Debug, Args)]
pub struct BenchWritersArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(2..=9))]
    pub nodes: u32,
    /// Databases that are written at the same time.
    #[arg(long, default_value_t = 8, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub databases: u32,
    /// Measure one writer and this many on one database instead, with pipelining off and on.
    #[arg(long, value_name = "N", conflicts_with = "databases", value_parser = clap::value_parser!(u16).range(2..=256))]
    pub workers: Option<u16>,
    /// Add this delay to each round trip between two nodes, through a relay on loopback.
    #[arg(long, default_value_t = 0, value_name = "MS", value_parser = clap::value_parser!(u64).range(..=1000))]
    pub round_trip_ms: u64,
    /// Also measure PostgreSQL with as many clients as --workers, by `pgbench`: postgres://USER@HOST/DATABASE.
    /// --round-trip-ms doesn't apply to it.
    #[arg(long, value_name = "URL", requires = "workers")]
    pub beside: Option<String>,
    /// Seconds per measurement, of which there are five in a turn, or twelve with --workers.
    #[arg(long, default_value_t = 2, value_name = "S", value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// Number of turns.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub turns: u32,
    #[command(flatten)]
    pub app: BenchAppArgs,
}

/// Flags of `quire bench http`.
#[derive(Clone, Debug, Args)]
pub struct BenchHttpArgs {
    /// The server, http://HOST:PORT or https://HOST:PORT [default: a temporary cluster].
    #[arg(long, value_name = "URL")]
    pub url: Option<String>,
    /// Another such server, measured in turns with the first and with the same credentials; or
    /// postgres://USER@HOST/DATABASE, which `pgbench` measures.
    #[arg(long, value_name = "URL")]
    pub beside: Option<String>,
    /// Credentials, if the server requires authentication.
    #[arg(long, env = "QUIRE_USER", value_name = "NAME:PASSWORD", hide_env_values = true)]
    pub user: Option<String>,
    /// The CA certificate for the server's HTTPS, in PEM.
    #[arg(long, env = "QUIRE_CACERT", value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// Don't verify the server's certificate.
    #[arg(long)]
    pub insecure: bool,
    /// Number of nodes of the temporary cluster.
    #[arg(long, default_value_t = 3, value_name = "N")]
    pub nodes: u32,
    /// Number of concurrent clients; several numbers are measured one after the other.
    #[arg(long, default_value = "1,4,16,64", value_delimiter = ',', value_name = "C",
        value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub concurrency: Vec<u16>,
    /// Read a row by its id at this level, such as `none`, instead of inserting.
    #[arg(long, value_name = "LEVEL", value_parser = ["none", "weak", "linearizable", "strong", "auto"])]
    pub read: Option<String>,
    /// Seconds per measurement; plain SQLite and the server take turns.
    #[arg(long, default_value_t = 2, value_name = "S")]
    pub seconds: u64,
    /// Number of measurements of each.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub turns: u32,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}
