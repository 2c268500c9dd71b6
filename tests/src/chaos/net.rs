//! A virtual network. Each node has a network namespace whose only device is a TUN. One thread switches packets
//! between the devices, applying the rules in [`Links`]. Node `N` has 10.77.0.`N`; the harness has 10.77.0.254, and
//! its links are perfect.
//!
//! `tc netem`, iptables and nft would do the same, where the kernel has them; this needs /dev/net/tun and root.

use super::links::Links;
use super::tun;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns, unshare};
use quire_node::cli::local::{LocalCluster, LocalNode};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The last byte of the harness's address.
pub const HARNESS: u8 = 254;
/// Further packets are dropped, as by any switch.
const MAX_QUEUED_PACKETS: usize = 20_000;
/// The longest wait in the queue of a link with limited bandwidth.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(100);
/// How often the switch checks for new nodes and for shutdown.
const POLL_INTERVAL_MS: u8 = 20;

/// The ports on which a node listens in its namespace.
const HTTP_PORT: u16 = 4001;
const RAFT_PORT: u16 = 4002;

/// A node's address.
pub fn address(id: u8) -> String {
    format!("10.77.0.{id}")
}

/// A network namespace. It exists as long as this handle or a process in it does.
#[derive(Debug)]
pub struct Namespace {
    handle: File,
}

impl Namespace {
    fn create(id: u8) -> io::Result<(Namespace, File)> {
        let made = std::thread::scope(|scope| {
            scope
                .spawn(|| -> io::Result<(Namespace, File)> {
                    unshare(CloneFlags::CLONE_NEWNET)?;
                    let device = tun::open()?;
                    ip(&["link", "set", "lo", "up"])?;
                    ip(&["addr", "add", &format!("{}/24", address(id)), "dev", tun::DEVICE])?;
                    ip(&["link", "set", tun::DEVICE, "up"])?;
                    Ok((Namespace { handle: File::open("/proc/thread-self/ns/net")? }, device))
                })
                .join()
        });
        made.unwrap_or_else(|_| Err(io::Error::other("the thread that made a namespace panicked")))
    }

    /// Moves the calling thread into the namespace. Threads and processes that it starts afterwards inherit it.
    pub fn enter(&self) -> io::Result<()> {
        Ok(setns(self.handle.as_fd(), CloneFlags::CLONE_NEWNET)?)
    }

    /// Runs `body` in the namespace, on a separate thread.
    pub fn run_inside<T: Send>(&self, body: impl FnOnce() -> T + Send) -> T {
        let there = || {
            self.enter().unwrap();
            body()
        };
        std::thread::scope(|scope| scope.spawn(there).join().unwrap())
    }
}

fn ip(args: &[&str]) -> io::Result<()> {
    let output = Command::new("ip").args(args).output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("ip {args:?}: {}", String::from_utf8_lossy(&output.stderr))))
}

/// The network.
#[derive(Debug)]
pub struct Network {
    namespaces: BTreeMap<u8, Namespace>,
    shared: Arc<Shared>,
    switch: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    ports: Mutex<BTreeMap<u8, Arc<File>>>,
    links: Mutex<Links>,
    stop: AtomicBool,
}

impl Network {
    /// A network without nodes, which the calling thread enters.
    pub fn start(seed: u64) -> io::Result<Network> {
        let shared = Arc::new(Shared {
            ports: Mutex::default(),
            links: Mutex::new(Links::new(seed)),
            stop: AtomicBool::new(false),
        });
        let mut network = Network { namespaces: BTreeMap::new(), shared: shared.clone(), switch: None };
        network.add(HARNESS)?.enter()?;
        network.switch = Some(std::thread::spawn(move || switch(&shared)));
        Ok(network)
    }

    /// Creates a node's namespace and connects it to the switch.
    pub fn add(&mut self, id: u8) -> io::Result<&Namespace> {
        let (namespace, device) = Namespace::create(id)?;
        self.shared.ports.lock().unwrap().insert(id, Arc::new(device));
        Ok(self.namespaces.entry(id).or_insert(namespace))
    }

    /// Creates a namespace for a node, and assigns the node its addresses there.
    pub fn attach(&mut self, node: &mut LocalNode) -> anyhow::Result<()> {
        let id = u8::try_from(node.id)?;
        node.http = format!("{}:{HTTP_PORT}", address(id));
        node.raft = format!("{}:{RAFT_PORT}", address(id));
        self.add(id)?;
        Ok(())
    }

    /// Starts a node in its namespace, or in the current one if there is no virtual network.
    pub fn start_node(network: Option<&Network>, cluster: &mut LocalCluster, id: u64) -> anyhow::Result<()> {
        match network.and_then(|network| network.namespace(id as u8)) {
            Some(namespace) => namespace.run_inside(|| cluster.start_node(id)),
            None => cluster.start_node(id),
        }
    }

    /// Starts all nodes with [`Network::start_node`], and waits until all are voters.
    pub fn start_all(network: Option<&Network>, cluster: &mut LocalCluster) -> anyhow::Result<()> {
        cluster.start_by(|cluster, id| Network::start_node(network, cluster, id))
    }

    /// A node's namespace.
    pub fn namespace(&self, id: u8) -> Option<&Namespace> {
        self.namespaces.get(&id)
    }

    /// The link rules.
    pub fn links(&self) -> MutexGuard<'_, Links> {
        self.shared.links.lock().unwrap()
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(switch) = self.switch.take() {
            let _ = switch.join();
        }
    }
}

/// A packet in flight: delivery time, sequence number, destination and bytes.
type QueuedPacket = Reverse<(Instant, u64, u8, Vec<u8>)>;

fn switch(shared: &Shared) {
    let mut heap: BinaryHeap<QueuedPacket> = BinaryHeap::new();
    let mut order = 0;
    let mut busy_until = BTreeMap::new();
    let mut buffer = [0; 65536];
    while !shared.stop.load(Ordering::Relaxed) {
        let ports: Vec<Arc<File>> = shared.ports.lock().unwrap().values().cloned().collect();
        let mut polled: Vec<PollFd<'_>> =
            ports.iter().map(|port| PollFd::new(port.as_fd(), PollFlags::POLLIN)).collect();
        let wait = heap
            .peek()
            .map_or(Duration::MAX, |Reverse((due, ..))| due.saturating_duration_since(Instant::now()));
        let wait = wait.as_micros().div_ceil(1000).min(u128::from(POLL_INTERVAL_MS)) as u8;
        if poll(&mut polled, PollTimeout::from(wait)).is_err() {
            continue;
        }
        let ready: Vec<bool> = polled.iter().map(|p| p.any() == Some(true)).collect();
        for (port, _) in ports.iter().zip(ready).filter(|(_, ready)| *ready) {
            // Read a bounded batch, so that other ports don't starve.
            for _ in 0..64 {
                let Ok(len) = port.as_ref().read(&mut buffer) else { break };
                // IPv4 only. The last byte of each address identifies the node.
                if len < 20 || buffer[0] >> 4 != 4 {
                    continue;
                }
                let (from, to) = (buffer[15], buffer[19]);
                let mut links = shared.links.lock().unwrap();
                if links.get(from, to).rejects {
                    let _ = port_unreachable(&buffer[..len]).map(|reply| port.as_ref().write(&reply));
                }
                if links.get(from, to).max_bytes.is_some_and(|max| len > max) {
                    continue;
                }
                let mut sent = Instant::now();
                if let Some(rate) = links.get(from, to).bits_per_second {
                    let busy_until = busy_until.entry((from, to)).or_insert(sent);
                    if *busy_until > sent + MAX_QUEUE_DELAY {
                        continue;
                    }
                    sent = sent.max(*busy_until) + Duration::from_micros(len as u64 * 8_000_000 / rate);
                    *busy_until = sent;
                }
                for delay in links.arrival_delays(from, to) {
                    if heap.len() < MAX_QUEUED_PACKETS {
                        order += 1;
                        heap.push(Reverse((sent + delay, order, to, buffer[..len].to_vec())));
                    }
                }
            }
        }
        while heap.peek().is_some_and(|Reverse((due, ..))| *due <= Instant::now()) {
            let Some(Reverse((_, _, to, packet))) = heap.pop() else { break };
            let port = shared.ports.lock().unwrap().get(&to).cloned();
            // If the destination is missing or its queue is full, the packet is lost.
            let _ = port.map(|port| port.as_ref().write(&packet));
        }
    }
}

/// The ICMP message (RFC 792) with which a firewall at the destination rejects an IPv4 packet. None for ICMP itself.
fn port_unreachable(packet: &[u8]) -> Option<Vec<u8>> {
    const ICMP: u8 = 1;
    const TTL: u8 = 64;
    /// The type "destination unreachable", the code "port unreachable", the checksum, and four unused bytes.
    const ICMP_HEADER: [u8; 8] = [3, 3, 0, 0, 0, 0, 0, 0];
    if packet[9] == ICMP {
        return None;
    }
    // The sender finds its socket by the quoted IP header and the 8 bytes that follow it.
    let quoted = packet.get(..usize::from(packet[0] & 0xf) * 4 + 8)?;
    let mut message = [&ICMP_HEADER, quoted].concat();
    set_checksum(&mut message, 2);
    let (source, destination, len) = (&packet[12..16], &packet[16..20], 20 + message.len() as u8);
    let mut header = [&[0x45, 0, 0, len, 0, 0, 0, 0, TTL, ICMP, 0, 0], destination, source].concat();
    set_checksum(&mut header, 10);
    Some([header, message].concat())
}

/// Stores the Internet checksum (RFC 1071) of an even number of bytes at `offset`, where they have two zeros.
fn set_checksum(bytes: &mut [u8], offset: usize) {
    let sum = bytes.chunks_exact(2).fold(0u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes([word[0], word[1]]));
        sum + u16::from(carry)
    });
    bytes[offset..offset + 2].copy_from_slice(&(!sum).to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::links::Link;
    use std::net::UdpSocket;

    #[test]
    fn a_firewall_makes_an_open_port_look_closed() {
        let mut network = match Network::start(1) {
            Ok(network) => network,
            Err(why) => {
                return crate::hosts::skip(&format!("a firewall, which needs root and /dev/net/tun: {why}"));
            }
        };
        let server = network.add(1).unwrap().run_inside(|| UdpSocket::bind((address(1), RAFT_PORT)).unwrap());
        let client = UdpSocket::bind((address(HARNESS), 0)).unwrap();
        client.connect(server.local_addr().unwrap()).unwrap();
        for socket in [&client, &server] {
            socket.set_read_timeout(Some(crate::scaled_timeout())).unwrap();
        }
        let mut received = [0];
        network.links().set(HARNESS, 1, Link { rejects: true, ..Link::default() });
        client.send(&[1]).unwrap();
        assert_eq!(client.recv(&mut received).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        network.links().heal();
        client.send(&[2]).unwrap();
        server.recv(&mut received).unwrap();
        assert_eq!(received, [2], "the rejected packet must not arrive");
    }
}
