//! Flags of `quire service`.

use super::{NodeArgs, RunArgs};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, Subcommand};
use quire_node_run::RunConfig;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

/// Subcommands of `quire service`.
#[derive(Debug, Subcommand)]
pub enum ServiceAction {
    /// Run a node and an app as systemd services.
    #[command(
        override_usage = "quire service install --file quire.toml [FLAGS]\n       quire service install --app NAME --run-as USER [FLAGS OF quire run] -- APP [ARGUMENT]...",
        long_about = "Write and start two systemd units, quire for the node and quire-NAME for the app, and wait until both \
        work. Run it again to change their flags: that restarts only what has changed, and runs no job. A \
        command without any flag of the node leaves those settings as they are. Variables of the shell don't become \
        settings. With --file, each worker gets a unit too, and each job a timer. `--join-file -` reads an invitation from standard input.",
        after_help = super::help::INSTALL_EXAMPLES,
        // These flags of `quire run` make no service. They are parsed so that the error can explain that.
        mut_arg("eject", |arg| arg.hide(true)),
        mut_arg("no_leader", |arg| arg.hide(true))
    )]
    Install(Box<InstallArgs>),
    /// Stop these services and remove their units. All data stays.
    Remove {
        /// Remove only this app with its workers and jobs, and keep the node running.
        #[arg(value_name = "APP")]
        app: Option<String>,
    },
    /// Record that the node is in its cluster. Its unit runs this after each start.
    #[command(hide = true)]
    Started(Box<NodeArgs>),
    /// Print what would keep an app's unit from starting. `quire service install` runs this first.
    #[command(hide = true)]
    Check(Box<ServiceCheckArgs>),
    /// Fail unless the file systems of these paths are mounted. The units run this before each start.
    #[command(hide = true)]
    Mounted {
        /// Only warn, unless the node is empty.
        #[arg(long)]
        for_empty_node: bool,
        /// A directory, and further paths.
        paths: Vec<PathBuf>,
    },
}

/// Flags of `quire service check`.
#[derive(Debug, Args)]
pub struct ServiceCheckArgs {
    /// The unit's user.
    #[arg(long)]
    pub run_as: String,
    /// The unit's working directory.
    #[arg(long)]
    pub chdir: PathBuf,
    /// A process that the installation stops.
    #[arg(long)]
    pub replaced: Vec<u32>,
    /// Whether an app's file defines the unit.
    #[arg(long)]
    pub from_file: bool,
    #[command(flatten)]
    pub config: RunConfig,
}

/// Flags of `quire service install`.
#[derive(Debug, Args)]
pub struct InstallArgs {
    /// The user that the app runs as. It is added to the group quire.
    #[arg(long, value_name = "USER")]
    pub run_as: String,
    /// The app's working directory, which the paths of --db, --dir and --files are relative to [default: the current one].
    #[arg(long, value_name = "DIR")]
    pub chdir: Option<PathBuf>,
    /// Copy the NAME=VALUE lines of this file, such as the archive's credentials, to the node's settings. The app doesn't
    /// get them; its own variables go into /etc/default/quire-NAME.
    #[arg(long, value_name = "FILE")]
    pub env_file: Option<PathBuf>,
    /// Only show the files, without secrets.
    #[arg(long)]
    pub print: bool,
    /// Seconds to wait until the node and the app work.
    #[arg(long, default_value_t = 300, value_name = "S")]
    pub timeout: u32,
    #[command(flatten)]
    pub run: RunArgs,
    #[arg(skip)]
    pub given: Vec<GivenFlag>,
    /// The variables of the node's flags that only the shell has set.
    #[arg(skip)]
    pub exported: Vec<String>,
}

/// A flag of `quire run` with one value, from the command line. The shell's variables don't count: they are meant for
/// other commands, and would replace the node's settings.
#[derive(Clone, Debug)]
pub struct GivenFlag {
    /// Its name, without dashes.
    pub name: String,
    /// `None` for a switch.
    pub value: Option<OsString>,
    /// Its environment variable, if it is a flag of the node.
    pub node_variable: Option<String>,
}

/// See [`InstallArgs::exported`]. An invitation may come from the environment.
pub(super) fn exported(matches: &ArgMatches) -> Vec<String> {
    let node = NodeArgs::augment_args(Command::new(""));
    let is_exported = |arg: &&Arg| {
        let id = arg.get_id().as_str();
        !["join", "join_file", "data_dir"].contains(&id)
            && matches.value_source(id) == Some(ValueSource::EnvVariable)
    };
    node.get_arguments()
        .filter(is_exported)
        .filter_map(|arg| Some(arg.get_env()?.display().to_string()))
        .collect()
}

impl GivenFlag {
    pub(super) fn all(matches: &ArgMatches, global: &Command) -> Vec<GivenFlag> {
        let (run, node) = (RunArgs::augment_args(Command::new("")), NodeArgs::augment_args(Command::new("")));
        let mut given = Vec::new();
        for arg in run.get_arguments().chain(global.get_arguments()) {
            let id = arg.get_id().as_str();
            let is_given = matches.value_source(id) == Some(ValueSource::CommandLine);
            let Some(name) = arg.get_long().filter(|_| is_given) else { continue };
            let is_for_node = arg.is_global_set() || node.get_arguments().any(|it: &Arg| it.get_id() == id);
            let node_variable = arg.get_env().filter(|_| is_for_node).map(|it| it.display().to_string());
            let flag = |value: Option<&OsStr>| GivenFlag {
                name: name.into(),
                value: value.map(OsStr::to_owned),
                node_variable: node_variable.clone(),
            };
            if arg.get_action().takes_values() {
                given.extend(matches.get_raw(id).into_iter().flatten().map(Some).map(flag));
            } else if matches.get_flag(id) {
                given.push(flag(None));
            }
        }
        given
    }
}
