//! Checks that addresses can be bound.

use super::Mistakes;
use crate::config::RunConfig;
use anyhow::{Context as _, anyhow, bail};
use quire_node_engine::config::Config;
use quire_node_local::procfs;
use quire_node_local::sockets::{self, SocketTable, accepts};
use socket2::{Domain, Socket, Type};
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, ToSocketAddrs as _, UdpSocket};

/// Tries the addresses of one runner.
#[derive(Debug)]
pub struct PortCheck {
    /// The TCP listeners of the processes that the runner replaces; `None` if it replaces none.
    released: Option<Vec<SocketAddr>>,
    /// The TCP addresses that were tried, with their flags.
    tried: Vec<(&'static str, SocketAddr)>,
}

impl PortCheck {
    /// The ports of the processes in `replaced`, and of their descendants, count as free.
    pub fn new(replaced: &[u32]) -> PortCheck {
        let listeners =
            || SocketTable::read().listeners(&sockets::inodes(&procfs::with_descendants(replaced)));
        PortCheck { released: (!replaced.is_empty()).then(listeners), tried: Vec::new() }
    }

    /// Tries a TCP address. It doesn't listen, so no client gets a connection that is then reset.
    pub fn tcp(&mut self, flag: &'static str, address: SocketAddr) -> anyhow::Result<()> {
        if let Some((other, _)) = self.tried.iter().find(|(_, other)| overlap(*other, address)) {
            bail!("{flag} {address}: {other} has that port, too. Choose another");
        }
        self.tried.push((flag, address));
        let bind = || {
            let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
            socket.set_reuse_address(true)?;
            socket.bind(&address.into())
        };
        let is_released = self.released.iter().flatten().any(|old| old.port() == address.port());
        match bind() {
            Err(error) if error.kind() == ErrorKind::AddrInUse && is_released => Ok(()),
            bound => bound.map_err(|error| explain(flag, address, &error)),
        }
    }

    /// Tries a UDP address.
    pub fn udp(&self, flag: &str, address: SocketAddr) -> anyhow::Result<()> {
        match UdpSocket::bind(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && self.released.is_some() => Ok(()),
            bound => bound.map(drop).map_err(|error| explain(flag, address, &error)),
        }
    }

    pub(super) fn check_proxy(mut self, args: &RunConfig, mistakes: &mut Mistakes) {
        for (flag, address) in proxy_addresses(args) {
            mistakes.check(self.tcp(flag, address));
        }
        if let (Some(_), Some(target)) = (args.listen, &args.app_addr) {
            mistakes.check(self.check_target("--app-addr", target));
        }
        for route in &args.forward {
            mistakes.check(self.check_target("the target of --forward", &route.app));
        }
    }

    fn check_target(&self, flag: &str, target: &str) -> anyhow::Result<()> {
        let advice = || format!("{flag} {target}: give HOST:PORT, such as 127.0.0.1:8000");
        for address in target.to_socket_addrs().with_context(advice)? {
            if let Some((own, _)) = self.tried.iter().find(|(_, bound)| accepts(*bound, address)) {
                bail!("{own} and {flag} are the same address: have the app listen on another port");
            }
        }
        Ok(())
    }
}

/// Checks that the node which a runner starts leaves the proxy its ports.
pub(super) fn check_distinct(args: &RunConfig, node: &Config, mistakes: &mut Mistakes) {
    for (flag, address) in proxy_addresses(args) {
        if node.monitor_addr.into_iter().chain([node.http_addr]).any(|own| overlap(own, address)) {
            mistakes.add(format!("{flag} {address}: the node has that port. Choose another"));
        }
    }
}

fn proxy_addresses(args: &RunConfig) -> impl Iterator<Item = (&'static str, SocketAddr)> {
    let forwards = args.forward.iter().map(|route| ("--forward", route.listen));
    args.listen.map(|address| ("--listen", address)).into_iter().chain(forwards)
}

/// Whether two addresses can't both be bound.
fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let is_comparable = one.port() != 0 && one.is_ipv4() == other.is_ipv4();
    is_comparable && (accepts(one, other) || accepts(other, one))
}

fn explain(flag: &str, address: SocketAddr, error: &io::Error) -> anyhow::Error {
    let fix = match error.kind() {
        ErrorKind::AddrInUse => "Stop the program that has this port, or choose another",
        ErrorKind::AddrNotAvailable => "It is not an address of this machine; `ip address` lists those",
        ErrorKind::PermissionDenied => "Choose a port from 1024 up, or grant CAP_NET_BIND_SERVICE",
        _ => "Choose another address",
    };
    anyhow!("{flag} {address}: {error}. {fix}")
}
