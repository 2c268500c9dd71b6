//! The TCP sockets of this network namespace, and the processes that have them, from `/proc`.

use super::procfs;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";

#[derive(Clone, Copy, Debug)]
struct TcpSocket {
    local: SocketAddr,
    /// `None` for a listener.
    remote: Option<SocketAddr>,
    inode: u64,
}

/// The sockets at one moment.
pub(crate) struct SocketTable(Vec<TcpSocket>);

impl SocketTable {
    pub(crate) fn read() -> SocketTable {
        let mut sockets = Vec::new();
        // A kernel without IPv6 has no second table.
        for table in ["/proc/net/tcp", "/proc/net/tcp6"].iter().flat_map(std::fs::read_to_string) {
            sockets.extend(table.lines().filter_map(parse_socket));
        }
        SocketTable(sockets)
    }

    /// The addresses at which the sockets with these inodes listen.
    pub(crate) fn listeners(&self, inodes: &BTreeSet<u64>) -> Vec<SocketAddr> {
        let listeners = self.0.iter().filter(|socket| socket.remote.is_none());
        listeners.filter(|socket| inodes.contains(&socket.inode)).map(|socket| socket.local).collect()
    }

    /// The servers on this machine that the sockets with these inodes are connected to, unless they are among them.
    pub(crate) fn local_servers(&self, inodes: &BTreeSet<u64>) -> BTreeSet<SocketAddr> {
        let is_foreign_listener = |it: &&TcpSocket| it.remote.is_none() && !inodes.contains(&it.inode);
        let listeners = Vec::from_iter(self.0.iter().filter(is_foreign_listener));
        let mut servers = BTreeSet::new();
        for socket in self.0.iter().filter(|socket| inodes.contains(&socket.inode)) {
            let Some(remote) = socket.remote else { continue };
            let is_local = remote.ip().is_loopback() || remote.ip() == socket.local.ip();
            if is_local && listeners.iter().any(|listener| accepts(listener.local, remote)) {
                servers.insert(remote);
            }
        }
        servers
    }
}

/// Whether a socket that is bound to `bound` gets the connections to an address of this machine.
pub(crate) fn accepts(bound: SocketAddr, address: SocketAddr) -> bool {
    bound.port() == address.port() && (bound.ip() == address.ip() || bound.ip().is_unspecified())
}

/// The inodes of the sockets that these processes have open.
pub(crate) fn inodes(processes: &[u32]) -> BTreeSet<u64> {
    let inode = |descriptor| {
        let target = std::fs::read_link(descriptor).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    };
    processes.iter().flat_map(|pid| procfs::descriptors(*pid)).filter_map(inode).collect()
}

fn parse_socket(line: &str) -> Option<TcpSocket> {
    let [_, local, remote, state, _, _, _, _, _, inode, ..] = Vec::from_iter(line.split_whitespace())[..]
    else {
        return None;
    };
    let remote = if state == LISTEN { None } else { Some(parse_address(remote)?) };
    Some(TcpSocket { local: parse_address(local)?, remote, inode: inode.parse().ok()? })
}

/// The kernel prints an address as 32-bit words in its own byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for at in (0..words.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(words.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some(SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}
