//! The TCP sockets of this network namespace, and the processes that have them, from `/proc`.

use super::procfs;
use procfs_core::net::{TcpNetEntries, TcpNetEntry, TcpState};
use procfs_core::{ExplicitSystemInfo, FromReadSI as _};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;

/// The state of a listening socket, as a column of `/proc/net/tcp`.
const LISTEN: &str = " 0A ";

/// A kernel without IPv6 lacks the second.
const TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];

/// A listener, or one end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpSocket {
    /// Its own address.
    pub local: SocketAddr,
    /// `None` for a listener.
    remote: Option<SocketAddr>,
    /// The user that has created it.
    pub uid: u32,
    /// Identifies it among the descriptors of processes.
    pub inode: u64,
}

impl TcpSocket {
    /// The visible processes that have it open.
    pub fn processes(&self) -> Vec<u32> {
        procfs::all().filter(|pid| inodes(&[*pid]).contains(&self.inode)).collect()
    }
}

/// The sockets at one moment.
pub struct SocketTable(Vec<TcpSocket>);

impl SocketTable {
    /// Reads all sockets.
    pub fn read() -> SocketTable {
        SocketTable(TABLES.iter().flat_map(File::open).flat_map(parse_sockets).collect())
    }

    /// Reads only the listeners, which precede the many connections of a busy machine.
    pub fn read_listeners() -> SocketTable {
        let mut sockets = Vec::new();
        for table in TABLES.iter().flat_map(File::open) {
            let mut lines = BufReader::new(table).lines().map_while(Result::ok);
            let heading = lines.next();
            let listeners =
                Vec::from_iter(heading.into_iter().chain(lines.take_while(|line| line.contains(LISTEN))));
            sockets.extend(parse_sockets(listeners.join("\n").as_bytes()));
        }
        SocketTable(sockets)
    }

    fn listening_at(&self, ip: impl Into<IpAddr>, port: u16) -> Vec<TcpSocket> {
        let address = SocketAddr::new(ip.into(), port);
        self.0.iter().filter(|socket| socket.remote.is_none() && socket.local == address).copied().collect()
    }

    /// The listeners at an address, or else those on all addresses of its family with its port.
    pub fn bound_to(&self, address: SocketAddr) -> Vec<TcpSocket> {
        let exact = self.listening_at(address.ip(), address.port());
        match address {
            _ if !exact.is_empty() || !is_local(address) => exact,
            SocketAddr::V4(_) => self.listening_at(Ipv4Addr::UNSPECIFIED, address.port()),
            SocketAddr::V6(_) => self.listening_at(Ipv6Addr::UNSPECIFIED, address.port()),
        }
    }

    /// The same, or else the listeners on all IPv6 addresses. The table doesn't say whether those accept IPv4.
    pub fn receivers(&self, address: SocketAddr) -> Vec<TcpSocket> {
        let bound = self.bound_to(address);
        if bound.is_empty() && is_local(address) {
            return self.listening_at(Ipv6Addr::UNSPECIFIED, address.port());
        }
        bound
    }

    /// The addresses at which the sockets with these inodes listen.
    pub fn listeners(&self, inodes: &BTreeSet<u64>) -> Vec<SocketAddr> {
        let listeners = self.0.iter().filter(|socket| socket.remote.is_none());
        listeners.filter(|socket| inodes.contains(&socket.inode)).map(|socket| socket.local).collect()
    }

    /// The servers on this machine that the sockets with these inodes are connected to, unless they are among them.
    pub fn local_servers(&self, inodes: &BTreeSet<u64>) -> BTreeSet<SocketAddr> {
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

/// Only this machine's addresses can be bound.
pub fn is_local(address: SocketAddr) -> bool {
    UdpSocket::bind((address.ip(), 0)).is_ok()
}

/// Whether a socket that is bound to `bound` gets the connections to an address of this machine.
pub fn accepts(bound: SocketAddr, address: SocketAddr) -> bool {
    bound.port() == address.port() && (bound.ip() == address.ip() || bound.ip().is_unspecified())
}

/// The inodes of the sockets that these processes have open.
pub fn inodes(processes: &[u32]) -> BTreeSet<u64> {
    let descriptors = processes.iter().flat_map(|pid| procfs::descriptors(*pid));
    descriptors.filter_map(|descriptor| inode_of(&descriptor)).collect()
}

/// The inode of the socket that a link in `/proc/PID/fd` stands for.
pub fn inode_of(descriptor: &Path) -> Option<u64> {
    let target = std::fs::read_link(descriptor).ok()?;
    target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
}

fn parse_sockets(table: impl Read) -> Vec<TcpSocket> {
    // Only the byte order matters for this table.
    let is_little_endian = cfg!(target_endian = "little");
    let system =
        ExplicitSystemInfo { boot_time_secs: 0, ticks_per_second: 0, page_size: 0, is_little_endian };
    let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    let socket = |entry: TcpNetEntry| TcpSocket {
        local: canonical(entry.local_address),
        remote: (entry.state != TcpState::Listen).then_some(canonical(entry.remote_address)),
        uid: entry.uid,
        inode: entry.inode,
    };
    TcpNetEntries::from_read(table, &system).into_iter().flat_map(|entries| entries.0).map(socket).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn a_listener_is_found_at_its_address_only() {
        let bound_to = |ip: [u8; 4], listener: &TcpListener| {
            SocketTable::read_listeners().bound_to((ip, listener.local_addr().unwrap().port()).into())
        };
        let listener = TcpListener::bind("127.0.0.77:0").unwrap();
        let [found] = bound_to([127, 0, 0, 77], &listener)[..] else { panic!() };
        assert!(found.processes().contains(&std::process::id()));
        assert_eq!(found.uid, nix::unistd::geteuid().as_raw());
        assert_eq!(bound_to([127, 0, 0, 78], &listener), []);
        let wildcard = TcpListener::bind("0.0.0.0:0").unwrap();
        assert_eq!(bound_to([127, 0, 0, 78], &wildcard).len(), 1);
        // This address is reserved for documentation, so it isn't this machine's.
        assert_eq!(bound_to([203, 0, 113, 7], &wildcard), []);
    }
}
