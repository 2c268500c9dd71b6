//! Tells the app from another program at its address.
//!
//! The app's former service may still run there. It would pass the health check, and take writes that aren't replicated. But
//! a web server in front of the app, or a container's port forwarder, isn't one of the app's processes either. So the cluster
//! records whether the app has listened there itself at its last start. If so, [only the app gets
//! connections](crate::cluster::listener) at the next one, on any machine.

use super::probe::{self, HealthError};
use crate::cluster::listener::{AddressOwner, ListenerGuard, describe};
use crate::config::{HealthCheck, RunConfig};
use crate::system::procfs;
use crate::system::sockets::{SocketTable, TcpSocket};
use nix::unistd::geteuid;
use std::net::SocketAddr;
use tokio::net::lookup_host;

async fn resolve(args: &RunConfig) -> Vec<SocketAddr> {
    let Some(address) = args.guarded_address() else { return Vec::new() };
    lookup_host(address).await.into_iter().flatten().collect()
}

/// The sockets that get the connections to the app's address.
pub(crate) async fn listeners(args: &RunConfig) -> Vec<TcpSocket> {
    for address in resolve(args).await {
        let found = SocketTable::read_listeners().receivers(address);
        if !found.is_empty() {
            return found;
        }
    }
    Vec::new()
}

pub(super) async fn owner(args: &RunConfig, guard: &ListenerGuard) -> AddressOwner {
    let mut owners = resolve(args).await.into_iter().map(|address| guard.owner(address));
    owners.find(|owner| *owner != AddressOwner::Nobody).unwrap_or(AddressOwner::Nobody)
}

/// While the app doesn't run here: describes one of these listeners that would take its place.
pub(crate) async fn find_rival(args: &RunConfig, listeners: &[TcpSocket]) -> Option<String> {
    for socket in listeners {
        // Several commands of one app may share a machine, also from different containers.
        let processes = socket.processes();
        let is_managed = match processes.is_empty() {
            true => socket.uid == geteuid().as_raw(),
            false => procfs::managed().iter().any(|pid| processes.contains(pid)),
        };
        if !is_managed && !is_gateway(args).await {
            return Some(describe(socket, &processes));
        }
    }
    None
}

/// While the app doesn't run here: whether a web server responds that it is waiting for the app.
pub(super) async fn is_gateway(args: &RunConfig) -> bool {
    let Some(address) = &args.app_addr else { return false };
    let check = args.health.clone().unwrap_or(HealthCheck { origin: None, path: "/".into() });
    matches!(probe::request(address, &check, args.client_address).await, Err(HealthError::Status(502..=504)))
}
