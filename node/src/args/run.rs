//! Flags of `quire init`, `quire run`, `quire invite` and `quire extension`.

use super::{AppFile, ClientArgs};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, ValueEnum};
use quire_node_engine::config::args::NodeArgs;
use quire_node_run::RunConfig;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

/// Flags of `quire init`.
#[derive(Clone, Debug, Args)]
pub struct InitArgs {
    /// Overwrite an existing quire.toml.
    #[arg(long)]
    pub force: bool,
    /// The app and its arguments.
    #[arg(last = true, required = true, value_name = "APP")]
    pub app: Vec<String>,
}

/// Flags of `quire run`.
#[derive(Clone, Debug, Args)]
pub struct RunArgs {
    /// Read the app's command, flags, workers and jobs from this TOML file, whose directory becomes the working directory.
    /// Flags override it. It implies --single, --restart and --local-auth, unless it sets them to false.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["eject", "with"])]
    pub file: Option<PathBuf>,
    #[arg(skip)]
    pub app_file: Option<AppFile>,
    /// In an app's unit: the hash of the workers and jobs that were installed with it.
    #[arg(long, hide = true, value_name = "HASH")]
    pub sidecars: Option<String>,
    #[command(flatten)]
    pub config: RunConfig,
    #[command(flatten, next_help_heading = "Flags of the node, as for quire node")]
    pub node: NodeArgs,
    #[arg(skip)]
    pub raw: RawNodeArgs,
}

/// The node's settings as they were given, for the node that `quire run` starts.
#[derive(Clone, Debug, Default)]
pub struct RawNodeArgs {
    /// The node's flags on the command line, except for its directory.
    pub flags: Vec<String>,
    /// The settings as environment variables, since all users can read the flags of a process.
    pub env: Vec<(OsString, OsString)>,
}

impl RawNodeArgs {
    pub(super) fn new(matches: &ArgMatches) -> RawNodeArgs {
        let node = NodeArgs::augment_args(Command::new("node"));
        let is_on_command_line =
            |arg: &&Arg| matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine);
        let flags = node.get_arguments().filter(is_on_command_line).filter_map(Arg::get_long);
        let flags = flags.filter(|flag| !["data-dir", "config"].contains(flag));
        let variable = |arg: &Arg| {
            let values: Vec<&OsStr> = matches.get_raw(arg.get_id().as_str())?.collect();
            Some((arg.get_env()?.to_owned(), values.join(OsStr::new(","))))
        };
        let mut env: Vec<_> = node.get_arguments().filter_map(variable).collect();
        if matches.value_source("log") != Some(ValueSource::DefaultValue) {
            env.extend(matches.get_one::<String>("log").map(|filter| ("QUIRE_LOG".into(), filter.into())));
        }
        RawNodeArgs { flags: flags.map(|flag| format!("--{flag}")).collect(), env }
    }
}

/// Flags of `quire invite`.
#[derive(Clone, Debug, Args)]
pub struct InviteArgs {
    /// Print only the invitation, for QUIRE_JOIN or --join-file.
    #[arg(long)]
    pub token: bool,
    /// Print this machine's `quire service install` for the next one, with the invitation and the app's workers, jobs and
    /// variables on its standard input.
    #[arg(long, conflicts_with = "token")]
    pub service: bool,
    /// Data directory of a node on this machine, for its cluster.key [default: ~/.local/share/quire, or else /var/lib/quire].
    #[arg(long, env = "QUIRE_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// The cluster's key, if it is in another file.
    #[arg(long, env = "QUIRE_CLUSTER_KEY", value_name = "FILE")]
    pub cluster_key: Option<PathBuf>,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Flags of `quire extension`.
#[derive(Clone, Debug, Args)]
pub struct ExtensionArgs {
    /// Unpack the extension if necessary, and print its path. Each version of Quire has its own path.
    #[arg(long, required_unless_present = "install", conflicts_with = "install")]
    pub print_path: bool,
    /// Unpack the extension into this directory [default: ~/.cache/quire].
    #[arg(long, value_name = "DIR", conflicts_with = "install")]
    pub dir: Option<PathBuf>,
    /// Write the extension to this directory as libquire_vfs.so, replacing an existing file, and print its path.
    #[arg(long, value_name = "DIR")]
    pub install: Option<PathBuf>,
    /// The C library of the apps [default: that of this machine's shell].
    #[arg(long, value_enum)]
    pub libc: Option<LibcArg>,
}

/// A C library. An extension must be built for the same C library as the program that loads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LibcArg {
    /// glibc, as on Debian, Ubuntu and Fedora.
    Gnu,
    /// musl, as on Alpine.
    Musl,
}
