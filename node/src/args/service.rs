//! Flags of `quire service`.

use super::{AppDefinition, AppField, InService, NodeArgs, RunArgs};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Subcommand};
use quire_node_run::RunConfig;
use std::path::PathBuf;

/// Subcommands of `quire service`.
#[derive(Debug, Subcommand)]
pub enum ServiceAction {
    /// Run a node and an app as systemd services.
    #[command(
        override_usage = "quire service install --file quire.toml [FLAGS]\n       quire service install --app NAME --run-as USER [FLAGS OF quire run] -- APP [ARGUMENT]...",
        long_about = "Write and start two systemd units, quire for the node and quire-NAME for the app, and wait until both \
        work. Run it again to change their flags: that restarts the app, and the node if its settings have changed. A \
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
    /// The flags and the file. The shell's variables are meant for other commands, and would replace the node's settings.
    #[arg(skip)]
    pub definition: AppDefinition,
    /// The variables of the node's flags that only the shell has set.
    #[arg(skip)]
    pub exported: Vec<String>,
}

/// See [`InstallArgs::exported`]. The shell may have an invitation, a data directory or a log filter for this command itself.
pub(super) fn exported(matches: &ArgMatches) -> Vec<String> {
    let mut exported = Vec::new();
    for field in AppField::all().filter(|field| !field.arg.is_global_set()) {
        let is_setting = matches!(field.traits.in_service, InService::Passed | InService::Members);
        if is_setting && matches.value_source(field.id()) == Some(ValueSource::EnvVariable) {
            exported.extend(field.variable().map(String::from));
        }
    }
    exported
}
