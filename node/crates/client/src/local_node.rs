//! Finds the node on this machine, for commands that are given no address.
//!
//! A node writes its HTTP address to `DIR/http-addr`, as `--http-addr` of a command takes it. The file counts only while
//! that node runs, as another one may have the default port by now.

use anyhow::Context as _;
use quire_node_engine::config::Config;
use quire_node_util::files::directory_from_env;
use quire_vfs::gate::address::SocketPath;
use quire_vfs::shim::vfs::SOCKET;
use std::convert::Infallible;
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

/// The default of `--http-addr`, which [`resolve`] replaces. It is no valid address.
pub const LOCAL_NODE: &str = "the local node";
/// The address of a node without `--http-addr`.
const DEFAULT_HTTP_ADDR: &str = "127.0.0.1:4001";
const ADDRESS_FILE: &str = "http-addr";

/// Data directory of the system service.
pub const SERVICE_DIR: &str = "/var/lib/quire";

/// Default data directory of a node that a user starts.
pub fn user_data_dir() -> anyhow::Result<PathBuf> {
    let own = directory_from_env("XDG_DATA_HOME")
        .or_else(|| Some(directory_from_env("HOME")?.join(".local/share")));
    Ok(own
        .context("there is no home directory; name a directory for the node with --data-dir")?
        .join("quire"))
}

/// The value parser of `--http-addr`: replaces [`LOCAL_NODE`] with an address.
pub fn resolve(address: &str) -> Result<String, Infallible> {
    Ok(if address == LOCAL_NODE { default_address() } else { address.to_owned() })
}

/// The address of the node in `QUIRE_DATA_DIR`. Without that, the default address if it is in use, as by a node with another
/// directory or by a tunnel; or else that of the user's or the service's node.
pub(crate) fn default_address() -> String {
    let found = match std::env::var_os("QUIRE_DATA_DIR").filter(|given| !given.is_empty()) {
        Some(given) => address_in(Path::new(&given)),
        None => {
            let found =
                user_data_dir().into_iter().chain([SERVICE_DIR.into()]).find_map(|it| address_in(&it));
            found.filter(|found| found != DEFAULT_HTTP_ADDR && !is_default_taken_from(found))
        }
    };
    found.unwrap_or(DEFAULT_HTTP_ADDR.into())
}

/// Whether something other than the node at this address listens at the default one.
fn is_default_taken_from(address: &str) -> bool {
    // A node with HTTPS may listen on all addresses, and couldn't be used without its name.
    let may_be_own = address.starts_with("https://") && address.ends_with(":4001");
    !may_be_own && TcpStream::connect(DEFAULT_HTTP_ADDR).is_ok()
}

/// The address of the node that runs in a data directory.
pub fn address_in(data_dir: &Path) -> Option<String> {
    let address = std::fs::read_to_string(data_dir.join(ADDRESS_FILE)).ok()?;
    let socket = SocketPath::new(&data_dir.join("db").join(SOCKET));
    // A user who may not open databases can't tell, and may still use HTTP.
    let connected = socket.and_then(|socket| UnixStream::connect(socket.as_path()));
    let may_run = connected.err().is_none_or(|error| error.kind() == ErrorKind::PermissionDenied);
    may_run.then(|| address.trim_end().to_owned())
}

/// Writes a node's address for all who can enter its directory.
pub fn publish(config: &Config) -> io::Result<()> {
    let bound = config.http_addr;
    let address = match bound {
        // The certificate has the name that others use.
        _ if config.https.is_some() => format!("https://{}\n", config.http_adv_addr),
        _ if !bound.ip().is_unspecified() => format!("{bound}\n"),
        SocketAddr::V4(_) => format!("{}\n", SocketAddr::from((Ipv4Addr::LOCALHOST, bound.port()))),
        SocketAddr::V6(_) => format!("{}\n", SocketAddr::from((Ipv6Addr::LOCALHOST, bound.port()))),
    };
    let path = config.data_dir.join(ADDRESS_FILE);
    if !std::fs::read(&path).is_ok_and(|saved| saved == address.as_bytes()) {
        // On a full disk, no address is better than the former one.
        #[expect(clippy::disallowed_methods, reason = "the node's own file")]
        quire_node_util::files::remove_if_there(&path)?;
        #[expect(clippy::disallowed_methods, reason = "the node's own file")]
        quire_node_util::files::replace_file(&path, address.as_bytes())?;
    }
    File::open(path)?.set_permissions(Permissions::from_mode(0o644))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quire_node_engine::config::args::NodeArgs;
    use std::os::unix::net::UnixListener;

    #[test]
    fn an_address_counts_only_while_its_node_runs() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("db")).unwrap();
        let found = |bound: &str, pem: Option<&str>| {
            let args = NodeArgs {
                data_dir: Some(dir.path().into()),
                node_id: Some(1),
                http_addr: bound.parse().ok(),
                http_adv_addr: Some("db.example:443".into()),
                http_cert: pem.map(Into::into),
                http_key: pem.map(Into::into),
                ..NodeArgs::default()
            };
            publish(&Config::new(args).unwrap()).unwrap();
            address_in(dir.path())
        };
        assert_eq!(found("10.0.0.1:5001", None), None);
        let _gate = UnixListener::bind(dir.path().join("db").join(SOCKET)).unwrap();
        assert_eq!(found("10.0.0.1:5001", None).unwrap(), "10.0.0.1:5001");
        assert_eq!(found("0.0.0.0:5001", None).unwrap(), "127.0.0.1:5001");
        assert_eq!(found("[::]:5001", None).unwrap(), "[::1]:5001");
        assert_eq!(found("0.0.0.0:5001", Some("a.pem")).unwrap(), "https://db.example:443");
    }
}
