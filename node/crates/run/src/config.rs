//! The settings of `quire run`.

pub use ipnet::IpNet;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use url::{Position, Url};

/// What to run, and what to replicate.
#[derive(Clone, Debug)]
pub struct RunConfig {
    /// The app and its arguments; empty for an eject.
    pub app: Vec<OsString>,
    /// The app's database files.
    pub db: Vec<PathBuf>,
    /// A directory whose databases are all replicated.
    pub dir: Option<PathBuf>,
    /// Patterns of paths that belong to this machine alone.
    pub ignore: Vec<String>,
    /// The name of the database, or of the directory.
    pub name: Option<String>,
    /// Whether to replace the links by ordinary files.
    pub eject: bool,
    /// Whether an eject may use this node's replica, however old.
    pub no_leader: bool,
    /// Whether to intercept the app's writes even if it can load the extension.
    pub supervise: bool,
    /// Whether a supervised app's signal handlers get `SA_RESTART`.
    pub restart_syscalls: bool,
    /// Whether to restart the app and the node when they fail.
    pub restart: bool,
    /// Whether to omit the summary, and unreplicated files other than databases.
    pub quiet: bool,
    /// Seconds between SIGTERM and SIGKILL.
    pub stop_timeout: u64,
    /// The name of an app that runs on one node at a time; empty for the default name.
    pub single: Option<String>,
    /// The app's name in the cluster, with or without `single`.
    pub app_name: Option<String>,
    /// The app that this command is a job or a worker of.
    pub with: Option<String>,
    /// What is probed at `app_addr`.
    pub health: Option<HealthCheck>,
    /// Directories whose files are replicated.
    pub files: Vec<PathBuf>,
    /// A command to run before the app starts here.
    pub on_active: Option<String>,
    /// A command to run after the app has exited here.
    pub on_standby: Option<String>,
    /// Where to accept connections for the app.
    pub listen: Option<SocketAddr>,
    /// Where the app itself listens.
    pub app_addr: Option<String>,
    /// How the app learns its clients' addresses.
    pub client_address: ClientAddress,
    /// The balancers whose headers name the client.
    pub trusted_proxy: Vec<IpNet>,
    /// Further ports of the app, with any protocol.
    pub forward: Vec<ProxyRoute>,
    /// The loadable extension, instead of the embedded one.
    pub extension: Option<PathBuf>,
    /// The URL of the node's archive, if it was given.
    pub archive: Option<String>,
    /// The flags that only a node started by this command would get.
    pub node_flags: Vec<String>,
    /// That node's settings, as environment variables.
    pub node_env: Vec<(OsString, OsString)>,
}

/// A port of the proxy.
#[derive(Clone, Debug)]
pub struct ProxyRoute {
    /// Where to accept connections.
    pub listen: SocketAddr,
    /// Where the app itself listens.
    pub app: String,
}

/// The value of `--health`: a path, or a URL.
#[derive(Clone, Debug)]
pub struct HealthCheck {
    /// A URL's scheme and host.
    pub(crate) origin: Option<(String, String)>,
    /// The path and the query.
    pub(crate) path: String,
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

/// How the proxy passes a client's address to the app.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAddress {
    /// Not at all.
    None,
    /// In HTTP headers.
    Headers,
    /// In a header of the PROXY protocol.
    ProxyProtocol,
}

impl RunConfig {
    /// The app's name, if a flag gives it.
    pub(crate) fn given_name(&self) -> Option<&str> {
        self.app_name.as_deref().or(self.single.as_deref().filter(|name| !name.is_empty()))
    }
}
