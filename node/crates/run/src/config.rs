//! The settings of `quire run`. The comments of the flags are their help.

use clap::{ArgGroup, Args};
pub use ipnet::IpNet;
use quire_node_engine::config::args::parse_listen_addr;
use quire_node_files::FilesConfig;
pub use quire_node_proxy::{ClientAddress, ProxyRoute};
use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use url::{Position, Url};

const SINGLE: &str = "On one node at a time";
/// That of an image's tag. The app's record keeps many ids.
pub(crate) const MAX_RELEASE_BYTES: usize = 128;

/// What to run, and what to replicate.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("databases").args(["db", "dir"]).multiple(true))]
#[command(group = ArgGroup::new("app_clients").args(["listen", "health"]).multiple(true))]
pub struct RunConfig {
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
    #[arg(long, requires = "databases", conflicts_with_all = ["app", "restart"])]
    pub eject: bool,
    /// With --eject: use this node's replica without waiting for the cluster. It may lack the newest commits.
    #[arg(long, requires = "eject", conflicts_with = "app")]
    pub no_leader: bool,
    /// Intercept the app's writes instead of loading the extension into it. For Python, Node.js and other
    /// runtimes whose driver has its own SQLite, such as libsql.
    #[arg(long, conflicts_with = "eject")]
    pub supervise: bool,
    /// Add SA_RESTART to the signal handlers of a supervised app, so that signals can't fail its database calls.
    /// They then don't interrupt its blocking reads and waits either.
    #[arg(long, conflicts_with = "eject")]
    pub restart_syscalls: bool,
    /// Restart the app and the node when they fail.
    #[arg(long)]
    pub restart: bool,
    /// Name of the app in the cluster, which then reports it when it doesn't run [default: the database's name, or else the
    /// program's].
    #[arg(long = "app", value_name = "NAME", value_parser = parse_app_name, conflicts_with = "eject")]
    pub app_name: Option<String>,
    /// Request this URL, such as https://shop.example/up, from --app-addr every 2 s. It must respond with a 2xx; a mere path
    /// with any status below 500. Once it has, 30 s without such a response count as a crash.
    #[arg(long, value_name = "URL", requires = "app_addr", conflicts_with = "eject")]
    #[allow(rustdoc::bare_urls, reason = "this is the flag's help")]
    pub health: Option<HealthCheck>,
    /// Print no summary at the start, and no unreplicated files other than databases. For cron jobs.
    #[arg(long, short)]
    pub quiet: bool,
    /// Kill the app if it still runs this many seconds after its signal to stop.
    #[arg(long, default_value_t = 10, value_name = "S")]
    pub stop_timeout: u64,
    /// Run the app on one node of the cluster at a time. Start this command on several nodes: the others
    /// stand by, and take over if it fails. NAME identifies the app in the cluster [default: the database's
    /// name, or else the program's].
    #[arg(long, value_name = "NAME", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    #[arg(conflicts_with = "eject", help_heading = SINGLE)]
    pub single: Option<String>,
    /// Run a job as part of this --single app, with its databases and files. On a standby, the job is skipped. With
    /// --restart it is a worker, which runs whenever the app is on this machine.
    #[arg(long, value_name = "APP", help_heading = SINGLE, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    #[arg(conflicts_with_all = ["single", "databases", "name", "files", "eject", "health", "listen", "forward", "on_active", "on_standby"])]
    pub with: Option<String>,
    /// Replicate the app's files below this directory, such as uploads and keys, so that they fail over with it. May be
    /// given several times.
    #[arg(long, value_name = "DIR", requires = "single", help_heading = SINGLE)]
    pub files: Vec<PathBuf>,
    /// The id of the app's release, such as its image's tag. The app moves here once to try a new id, and only then does this
    /// machine serve clients and pass /readyz?app [default: the path of the directory behind the app's link, without that move].
    #[arg(long, env = "QUIRE_RELEASE", value_name = "ID", value_parser = parse_release, help_heading = SINGLE)]
    pub release: Option<String>,
    /// Run this before the app's first start with a new release, such as for a migration. It is a line for /bin/sh, or a JSON
    /// array of a program and its arguments. It must be safe to repeat.
    #[arg(long, value_name = "COMMAND", requires = "single", help_heading = SINGLE)]
    pub release_command: Option<ReleaseCommand>,
    /// Run this command before the app starts on this node.
    #[arg(long, value_name = "COMMAND", requires = "single", help_heading = SINGLE)]
    pub on_active: Option<String>,
    /// Run this command after the app has exited on this node.
    #[arg(long, value_name = "COMMAND", requires = "single", help_heading = SINGLE)]
    pub on_standby: Option<String>,
    /// Listen for HTTP at this address, on every node, and forward requests to the app, wherever it runs.
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_addr, help_heading = SINGLE)]
    #[arg(requires_all = ["single", "app_addr"])]
    pub listen: Option<SocketAddr>,
    /// Where the app itself listens for HTTP, for --listen and --health.
    #[arg(long, value_name = "HOST:PORT", requires = "app_clients")]
    pub app_addr: Option<String>,
    /// How the app learns the addresses of the clients of --listen.
    #[arg(long, value_enum, default_value_t, value_name = "MODE", requires = "listen", help_heading = SINGLE)]
    pub client_address: ClientAddress,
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
    #[arg(last = true, required_unless_present = "eject", value_name = "APP")]
    pub app: Vec<OsString>,
    /// A hash of the app's definition, without what properly differs between machines.
    #[arg(skip)]
    pub definition: Option<String>,
    /// Whether an app's file defines it.
    #[arg(skip)]
    pub is_from_file: bool,
    /// For a worker: the directory that counts as the target of its release's link.
    #[arg(skip)]
    pub kept_release: Option<PathBuf>,
    /// The URL of the node's archive, if it was given.
    #[arg(skip)]
    pub archive: Option<String>,
    /// Whether the node has `--ephemeral`.
    #[arg(skip)]
    pub is_ephemeral: bool,
    /// The node's default directory, if one beside the app's data is used instead.
    #[arg(skip)]
    pub replaced_data_dir: Option<PathBuf>,
    /// The flags that only a node started by this command would get.
    #[arg(skip)]
    pub node_flags: Vec<String>,
    /// That node's settings, as environment variables.
    #[arg(skip)]
    pub node_env: Vec<(OsString, OsString)>,
}

/// The value of `--health`: a path, or a URL.
#[derive(Clone, Debug)]
pub struct HealthCheck {
    /// A URL's scheme and host.
    pub(crate) origin: Option<(String, String)>,
    /// The path and the query.
    pub(crate) path: String,
}

impl HealthCheck {
    /// The request to an app at this address.
    pub(crate) fn request_head(&self, address: &str) -> String {
        let fields = match &self.origin {
            Some((scheme, host)) => {
                format!("Host: {host}\r\nX-Forwarded-Proto: {scheme}\r\nForwarded: proto={scheme}")
            }
            None => format!("Host: {address}"),
        };
        format!("GET {} HTTP/1.1\r\n{fields}\r\nUser-Agent: quire\r\nConnection: close\r\n\r\n", self.path)
    }
}

impl std::fmt::Display for HealthCheck {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some((scheme, host)) = &self.origin {
            write!(to, "{scheme}://{host}")?;
        }
        to.write_str(&self.path)
    }
}

impl std::str::FromStr for HealthCheck {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<HealthCheck, &'static str> {
        let parse = || {
            if text.starts_with('/') {
                return Some(HealthCheck { origin: None, path: text.to_owned() });
            }
            let url = Url::parse(text).ok()?;
            let origin =
                Some((url.scheme().to_owned(), url[Position::BeforeHost..Position::AfterPort].to_owned()));
            let path = url[Position::BeforePath..Position::AfterQuery].to_owned();
            (["http", "https"].contains(&url.scheme()) && !url.authority().contains('@'))
                .then_some(HealthCheck { origin, path })
        };
        let check = parse().filter(|_| text.bytes().all(|byte| byte.is_ascii_graphic()));
        check.ok_or("give a URL's path, such as /health, or a URL without a user, such as https://shop.example/health")
    }
}

/// The value of `--release-command`: a program and its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleaseCommand(pub Vec<String>);

impl std::str::FromStr for ReleaseCommand {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ReleaseCommand, &'static str> {
        let (words, program) = match serde_json::from_str::<Vec<String>>(text) {
            Ok(words) => (words.clone(), words.into_iter().next().unwrap_or_default()),
            Err(_) => (vec!["/bin/sh".into(), "-c".into(), text.into()], text.into()),
        };
        if program.trim().is_empty() {
            return Err("give a line for /bin/sh, or a list of a program and its arguments");
        }
        Ok(ReleaseCommand(words))
    }
}

/// An empty id is none, as an image that was built without one has an empty variable.
fn parse_release(id: &str) -> Result<String, String> {
    if id.len() > MAX_RELEASE_BYTES || id.contains(char::is_control) {
        return Err(format!("give at most {MAX_RELEASE_BYTES} bytes on one line, such as a tag or a commit"));
    }
    if id == "latest" || id.ends_with(":latest") {
        return Err(
            "an id is tried only once, so later images would be trusted untried; give each its own tag"
                .into(),
        );
    }
    Ok(id.to_owned())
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
    let listen = parse_listen_addr(listen).map_err(|_| advice)?;
    Ok(ProxyRoute { listen, app: app.into() })
}

impl RunConfig {
    pub(crate) fn files_config(&self) -> FilesConfig<'_> {
        let (files, ignore, db) = (&self.files, &self.ignore, &self.db);
        FilesConfig { files, ignore, db, dir: self.dir.as_deref(), archive: self.archive.as_ref() }
    }

    /// Checks what clap's rules can't express.
    pub fn check(&self) -> anyhow::Result<()> {
        let has_headers = self.client_address == ClientAddress::Headers;
        anyhow::ensure!(
            has_headers || self.trusted_proxy.is_empty(),
            "--trusted-proxy needs --client-address headers"
        );
        Ok(())
    }

    /// Whether `--on-active` may prepare this machine for the program. A worker by flags doesn't know its app's hooks.
    pub(crate) fn may_follow_hook(&self) -> bool {
        self.on_active.is_some() || self.with.is_some() && self.restart && !self.is_from_file
    }

    /// Where the app gets its requests: `--app-addr`, and then the targets of `--forward`.
    pub(crate) fn app_addresses(&self) -> Vec<&str> {
        let targets = self.forward.iter().map(|route| route.app.as_str());
        self.app_addr.as_deref().into_iter().chain(targets).collect()
    }

    /// The id of `--release`. Workers and jobs inherit its variable, but follow their app.
    pub(crate) fn release_id(&self) -> Option<&str> {
        self.release.as_deref().filter(|id| !id.is_empty() && self.single.is_some())
    }

    /// The app's name, if a flag gives it.
    pub fn given_name(&self) -> Option<&str> {
        self.app_name.as_deref().or(self.single.as_deref().filter(|name| !name.is_empty()))
    }
}
