//! Who listens at the app's address.
//!
//! The app's former service may still run there. It would pass the health check, and take writes that aren't replicated. But
//! a web server in front of the app, or a container's port forwarder, isn't one of the app's processes either. So the cluster
//! records whether the app has listened there itself at its last start. If so, a start gets no request until it does so again.

use super::probe::{self, HealthError};
use crate::config::{HealthCheck, RunConfig};
use crate::system::procfs;
use crate::system::sockets::{self, SocketTable, TcpSocket};
use nix::unistd::geteuid;
use tokio::net::lookup_host;

/// What to do about another program at the app's address.
pub(crate) const REMEDY: &str = "Stop and disable that, as it may be the app's former service";

/// Who gets the connections to the app's address.
pub(super) enum AddressOwner {
    /// No socket of this network namespace listens there.
    Nobody,
    App,
    /// Some of the app's processes can't be inspected, as they have changed their user or have capabilities.
    Unknown,
    /// Another program, as described by this text.
    Other(String),
}

/// Another instance of the app would have all its addresses, so one is enough.
fn first_address(args: &RunConfig) -> Option<&str> {
    args.app_addr.as_deref().or(args.forward.first().map(|route| route.app.as_str()))
}

/// The sockets that get the connections to the app's address.
pub(crate) async fn listeners(args: &RunConfig) -> Vec<TcpSocket> {
    let Some(address) = first_address(args) else { return Vec::new() };
    let Ok(resolved) = lookup_host(address).await else { return Vec::new() };
    let table = SocketTable::read_listeners();
    resolved.map(|address| table.receivers(address)).find(|found| !found.is_empty()).unwrap_or_default()
}

pub(super) async fn owner(args: &RunConfig) -> AddressOwner {
    let listeners = listeners(args).await;
    if listeners.is_empty() {
        return AddressOwner::Nobody;
    }
    // With socket activation, this command has the socket before the app.
    let processes = procfs::with_descendants(&[std::process::id()]);
    let own = sockets::inodes(&processes);
    match listeners.iter().find(|socket| !own.contains(&socket.inode)) {
        None => AddressOwner::App,
        Some(_) if processes.iter().any(|pid| procfs::hides_descriptors(*pid)) => AddressOwner::Unknown,
        Some(socket) => AddressOwner::Other(describe(args, &socket.processes())),
    }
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
            return Some(describe(args, &processes));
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

fn describe(args: &RunConfig, processes: &[u32]) -> String {
    let program = match processes.first() {
        Some(pid) => procfs::process(*pid).to_string(),
        None => "a program of another user or container".into(),
    };
    let address = first_address(args).unwrap_or_default();
    quire_node_apps::printable(&format!("{program} listens at the app's address {address}"))
}
