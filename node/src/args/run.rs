//! Flags of `quire run`, `quire invite` and `quire extension`.

use super::ClientArgs;
use clap::parser::ValueSource;
use clap::{Arg, ArgGroup, ArgMatches, Args, Command, ValueEnum};
use quire_node_engine::config::args::NodeArgs;
use quire_node_run::{IpNet, ProxyRoute};
use std::ffi::{OsStr, OsString};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

const SINGLE: &str = "On one node at a time";

/// Flags of `quire run`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("databases").args(["db", "dir"]).multiple(true))]
#[command(group = ArgGroup::new("app_clients").args(["listen", "health"]).multiple(true))]
pub struct RunArgs {
    /// The app's database: import it, and link its path to the replicated database. May be given several times.
    #[arg(long, value_name = "FILE")]
    pub db: Vec<PathBuf>,
    /// Replicate every SQLite database below this directory, including those that the app creates later.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Paths that belong to this machine alone, such as 'cache' or '*.log': --dir and --files skip them, and they
    /// aren't reported as unreplicated. May be given several times.
    #[arg(long, value_name = "PATTERN")]
    pub ignore: Vec<String>,
    /// Name of the replicated database, or of the directory [default: the file's name without its extension,
    /// or the directory's name].
    #[arg(long, value_name = "NAME", requires = "databases")]
    pub name: Option<String>,
    /// Replace the link at the path of --db, or the links below --dir, by ordinary files with the current
    /// content.
    #[arg(long = "eject", alias = "undo", requires = "databases", conflicts_with_all = ["app", "restart"])]
    pub undo: bool,
    /// With --eject: use this node's replica without waiting for the cluster. It may lack the newest commits.
    #[arg(long, requires = "undo", conflicts_with = "app")]
    pub no_leader: bool,
    /// Intercept the app's writes instead of loading the extension into it. For Python, Node.js and other
    /// runtimes whose driver has its own SQLite, such as libsql.
    #[arg(long, conflicts_with = "undo")]
    pub supervise: bool,
    /// Add SA_RESTART to the signal handlers of a supervised app, so that signals can't fail its database calls.
    /// They then don't interrupt its blocking reads and waits either.
    #[arg(long, conflicts_with = "undo")]
    pub restart_syscalls: bool,
    /// Restart the app and the node when they fail.
    #[arg(long)]
    pub restart: bool,
    /// Name of the app in the cluster, which then reports it when it doesn't run [default: the database's name, or else the
    /// program's].
    #[arg(long = "app", value_name = "NAME", value_parser = parse_app_name, conflicts_with = "undo")]
    pub app_name: Option<String>,
    /// Request this URL, such as https://shop.example/up, from --app-addr every 2 s. It must respond with a 2xx; a mere path
    /// with any status below 500. Once it has, 30 s without such a response count as a crash.
    #[arg(long, value_name = "URL", requires = "app_addr", conflicts_with = "undo")]
    #[allow(rustdoc::bare_urls, reason = "this is the flag's help")]
    pub health: Option<quire_node_run::HealthCheck>,
    /// Print no summary at the start, and no unreplicated files other than databases. For cron jobs.
    #[arg(long, short)]
    pub quiet: bool,
    /// Kill the app if it still runs this many seconds after SIGTERM.
    #[arg(long, default_value_t = 10, value_name = "S")]
    pub stop_timeout: u64,
    /// Run the app on one node of the cluster at a time. Start this command on several nodes: the others
    /// stand by, and take over if it fails. NAME identifies the app in the cluster [default: the database's
    /// name, or else the program's].
    #[arg(long, value_name = "NAME", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    #[arg(conflicts_with = "undo", help_heading = SINGLE)]
    pub single: Option<String>,
    /// Run a job as part of this --single app, with its databases and files. On a standby, the job is skipped. With
    /// --restart it is a worker, which runs whenever the app is on this machine.
    #[arg(long, value_name = "APP", help_heading = SINGLE, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    #[arg(conflicts_with_all = ["single", "databases", "name", "files", "undo", "health", "listen", "forward", "on_active", "on_standby"])]
    pub with: Option<String>,
    /// Replicate the app's files below this directory, such as uploads and keys, so that they fail over with it. May be
    /// given several times.
    #[arg(long, value_name = "DIR", requires = "single", help_heading = SINGLE)]
    pub files: Vec<PathBuf>,
    /// Run this command before the app starts on this node.
    #[arg(long, value_name = "COMMAND", requires = "single", help_heading = SINGLE)]
    pub on_active: Option<String>,
    /// Run this command after the app has exited on this node.
    #[arg(long, value_name = "COMMAND", requires = "single", help_heading = SINGLE)]
    pub on_standby: Option<String>,
    /// Listen for HTTP at this address, on every node, and forward requests to the app, wherever it runs.
    #[arg(long, value_name = "ADDR", value_parser = quire_node_engine::config::args::parse_listen_addr, help_heading = SINGLE)]
    #[arg(requires_all = ["single", "app_addr"])]
    pub listen: Option<SocketAddr>,
    /// Where the app itself listens for HTTP, for --listen and --health.
    #[arg(long, value_name = "HOST:PORT", requires = "app_clients")]
    pub app_addr: Option<String>,
    /// How the app learns the addresses of the clients of --listen.
    #[arg(long, value_enum, default_value_t, value_name = "MODE", requires = "listen", help_heading = SINGLE)]
    pub client_address: ClientAddressArg,
    /// With --client-address headers: take the client's address and scheme from the headers of a load balancer at this
    /// address or in this network. May be given several times.
    #[arg(long, value_name = "CIDR", value_parser = parse_network, requires = "listen", help_heading = SINGLE)]
    pub trusted_proxy: Vec<IpNet>,
    /// Listen at ADDR, on every node, and forward any TCP protocol to the app's APP_ADDR, wherever it runs. May be given
    /// several times.
    #[arg(long, value_name = "ADDR=APP_ADDR", value_parser = parse_route, requires = "single", help_heading = SINGLE)]
    pub forward: Vec<ProxyRoute>,
    /// The loadable extension [default: the extension embedded in this program].
    #[arg(long, env = "QUIRE_EXTENSION", value_name = "FILE")]
    pub extension: Option<PathBuf>,
    /// The app and its arguments.
    #[arg(last = true, required_unless_present = "undo", value_name = "APP")]
    pub app: Vec<OsString>,
    #[command(flatten, next_help_heading = "Flags of the node, as for quire node")]
    pub node: NodeArgs,
    #[arg(skip)]
    pub raw: RawNodeArgs,
}

fn parse_app_name(name: &str) -> Result<String, &'static str> {
    let advice = "use 1 to 64 letters, digits, '_', '-' or '.', not starting with '.' or '-'";
    quire_node_util::name::check(name).map(|()| name.to_owned()).map_err(|_| advice)
}

fn parse_network(text: &str) -> Result<IpNet, &'static str> {
    text.parse()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from))
        .map_err(|_| "give an address or a network, such as 10.0.0.0/24")
}

fn parse_route(text: &str) -> Result<ProxyRoute, &'static str> {
    let advice = "give two addresses with ports, such as 0.0.0.0:22=127.0.0.1:2222";
    let (listen, app) = text.split_once('=').ok_or(advice)?;
    app.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok()).ok_or(advice)?;
    let listen = quire_node_engine::config::args::parse_listen_addr(listen).map_err(|_| advice)?;
    Ok(ProxyRoute { listen, app: app.into() })
}

impl RunArgs {
    /// Checks what clap's rules can't express.
    pub fn check(&self) -> anyhow::Result<()> {
        let has_headers = self.client_address == ClientAddressArg::Headers;
        anyhow::ensure!(
            has_headers || self.trusted_proxy.is_empty(),
            "--trusted-proxy needs --client-address headers"
        );
        Ok(())
    }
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

/// How `--listen` passes a client's address to the app.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum ClientAddressArg {
    /// Pass the client's bytes on unchanged, as from a proxy that sets the headers.
    #[default]
    None,
    /// Set X-Forwarded-For, X-Real-IP and Forwarded, and refuse all but HTTP/1.
    Headers,
    /// Begin each connection with a header of the PROXY protocol, version 1.
    ProxyProtocol,
}

/// Flags of `quire invite`.
#[derive(Clone, Debug, Args)]
pub struct InviteArgs {
    /// Print only the invitation, for QUIRE_JOIN or --join-file.
    #[arg(long)]
    pub token: bool,
    /// Print this machine's `quire service install` for the next one, with the invitation on its standard input.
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
