//! Tells the app from another program at its addresses.
//!
//! The app's former service may still run there. It would pass the health check, and take writes that aren't replicated. But
//! a web server in front of the app, or a container's port forwarder, isn't one of the app's processes either. So the cluster
//! records where the app has listened itself at its last start. At the next start of the same command, on any machine,
//! [only the app gets connections](quire_node_proxy::listener) there. Another command may have put the app behind a forwarder.
//! So it is held to that only if something serves requests there before it has started, which no forwarder can.

use super::probe::{self, HealthError};
use crate::config::{ClientAddress, HealthCheck, RunConfig};
use nix::unistd::geteuid;
use quire_node_local::procfs;
use quire_node_local::sockets::{SocketTable, TcpSocket};
use quire_node_proxy::listener::describe;
use tokio::net::lookup_host;

/// The sockets that get the connections to an address.
pub(crate) async fn listeners(address: &str) -> Vec<TcpSocket> {
    for address in lookup_host(address).await.into_iter().flatten() {
        let found = SocketTable::read_listeners().receivers(address);
        if !found.is_empty() {
            return found;
        }
    }
    Vec::new()
}

/// How a listener treats a request while the app doesn't run here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IdleResponse {
    /// With 502 to 504, like a web server that waits for the app.
    Gateway,
    /// It closes the connection, like a port forwarder without a target.
    Closed,
    /// It serves the request, or takes long to.
    Served,
}

/// While the app doesn't run here: describes a listener that would take its place at one of these addresses. With
/// `allows_forwarders`, one that closes its connections doesn't count.
pub(crate) async fn find_rival(
    args: &RunConfig,
    addresses: &[&str],
    allows_forwarders: bool,
) -> Option<String> {
    for address in addresses {
        for socket in listeners(address).await {
            // Several runners of one app may share a machine, also from different containers.
            let processes = socket.processes();
            let is_managed = match processes.is_empty() {
                true => socket.uid == geteuid().as_raw(),
                false => procfs::managed().iter().any(|pid| processes.contains(pid)),
            };
            if is_managed {
                continue;
            }
            match idle_response(args, address).await {
                IdleResponse::Gateway => {}
                IdleResponse::Closed if allows_forwarders => {}
                IdleResponse::Closed | IdleResponse::Served => return Some(describe(&socket, &processes)),
            }
        }
    }
    None
}

pub(super) async fn idle_response(args: &RunConfig, address: &str) -> IdleResponse {
    let root = HealthCheck { origin: None, path: "/".into() };
    let (check, mode) = match args.app_addr.as_deref() == Some(address) {
        true => (args.health.as_ref().unwrap_or(&root), args.client_address),
        false => (&root, ClientAddress::None),
    };
    match probe::request(address, check, mode).await {
        Err(HealthError::Status(502..=504)) => IdleResponse::Gateway,
        Err(HealthError::Connect(_) | HealthError::Io(_) | HealthError::Malformed { is_empty: true }) => {
            IdleResponse::Closed
        }
        _ => IdleResponse::Served,
    }
}
