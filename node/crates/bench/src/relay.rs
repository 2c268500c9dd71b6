//! A UDP relay on loopback that delays the traffic between the nodes of a temporary cluster.
//!
//! Each node advertises one socket of the relay. A node sends and receives on a single socket, so a packet's source
//! identifies its sender, and the relay forwards it from the socket that the sender advertises. The delay is constant,
//! so one queue keeps the packets in the order in which they are due. One thread sleeps in `ppoll`, whose timeout,
//! unlike that of `poll` or of tokio's timers, is finer than a millisecond.

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::TimeSpec;
use quire_node_testbed::local::LocalCluster;
use std::collections::VecDeque;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How often an idle relay checks whether it should stop.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
const MAX_PACKET_BYTES: usize = 1 << 16;

/// A handle to the relay's thread, which stops when the handle is dropped.
pub(super) struct DelayRelay {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// The address that a node listens on, and the socket that it advertises instead.
struct Route {
    node: SocketAddr,
    advertised: UdpSocket,
}

struct Packet<'a> {
    due: Instant,
    from: &'a UdpSocket,
    to: SocketAddr,
    payload: Vec<u8>,
}

impl DelayRelay {
    /// Starts the nodes of `cluster` behind a relay that delays each direction by half of `round_trip`.
    pub(super) fn start_cluster(
        cluster: &mut LocalCluster,
        round_trip: Duration,
    ) -> anyhow::Result<DelayRelay> {
        let addresses = cluster.nodes.iter().map(|node| node.raft.parse::<SocketAddr>());
        let addresses = addresses.collect::<Result<Vec<_>, _>>()?;
        let (mut routes, mut advertised) = (Vec::new(), Vec::new());
        for (node, &address) in cluster.nodes.iter_mut().zip(&addresses) {
            let socket = bind(address, &addresses)?;
            let relayed = socket.local_addr()?.to_string();
            node.flags.extend(["--raft-adv-addr".to_owned(), relayed.clone()]);
            advertised.push(relayed);
            routes.push(Route { node: address, advertised: socket });
        }
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::Builder::new().name("relay".to_owned()).spawn(move || {
            if let Err(error) = forward(&routes, round_trip / 2, &stopped) {
                tracing::error!(%error, "the relay has failed");
            }
        })?;
        let relay = DelayRelay { stop, thread: Some(thread) };
        cluster.start_by(|cluster, id| {
            cluster.start_node(id)?;
            // Later nodes join the first one at this address, so that no connection bypasses the relay.
            if cluster.nodes[0].id == id {
                cluster.nodes[0].raft.clone_from(&advertised[0]);
            }
            Ok(())
        })?;
        Ok(relay)
    }
}

impl Drop for DelayRelay {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A nonblocking socket on the host of `node`. It avoids the `reserved` addresses, which the nodes have yet to bind.
fn bind(node: SocketAddr, reserved: &[SocketAddr]) -> anyhow::Result<UdpSocket> {
    loop {
        let socket = UdpSocket::bind((node.ip(), 0))?;
        if !reserved.contains(&socket.local_addr()?) {
            socket.set_nonblocking(true)?;
            setsockopt(&socket, sockopt::RcvBuf, &RECEIVE_BUFFER_BYTES)?;
            return Ok(socket);
        }
    }
}

/// Forwards each packet after `delay`, until `stop` is set. Packets that don't come from a node are dropped.
fn forward(routes: &[Route], delay: Duration, stop: &AtomicBool) -> nix::Result<()> {
    let mut sockets: Vec<_> =
        routes.iter().map(|route| PollFd::new(route.advertised.as_fd(), PollFlags::POLLIN)).collect();
    let mut queue: VecDeque<Packet<'_>> = VecDeque::new();
    let mut buffer = vec![0; MAX_PACKET_BYTES];
    while !stop.load(Ordering::Relaxed) {
        let timeout = queue
            .front()
            .map_or(STOP_POLL_INTERVAL, |packet| packet.due.saturating_duration_since(Instant::now()));
        match ppoll(&mut sockets, Some(TimeSpec::from_duration(timeout)), None) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error),
        }
        for (route, _) in routes.iter().zip(&sockets).filter(|(_, socket)| socket.any() == Some(true)) {
            while let Ok((length, source)) = route.advertised.recv_from(&mut buffer) {
                if let Some(sender) = routes.iter().find(|sender| sender.node == source) {
                    let (due, payload) = (Instant::now() + delay, buffer[..length].to_vec());
                    queue.push_back(Packet { due, from: &sender.advertised, to: route.node, payload });
                }
            }
        }
        let now = Instant::now();
        let due = queue.partition_point(|packet| packet.due <= now);
        for packet in queue.drain(..due) {
            // QUIC retransmits what is lost.
            let _ = packet.from.send_to(&packet.payload, packet.to);
        }
    }
    Ok(())
}
