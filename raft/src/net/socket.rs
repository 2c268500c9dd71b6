//! The UDP socket, which counts what it sends.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

/// Payload of a UDP packet in a jumbo frame (9000 bytes, less the headers of IPv6 and UDP).
pub(super) const MAX_PACKET: u16 = 8952;
/// Payload that the kernel takes in one call, also if it is to split that into packets.
const MAX_CALL: usize = 65_507;

/// What was sent, to all peers.
#[derive(Debug, Default)]
pub(crate) struct Sent {
    bytes: AtomicU64,
    packets: AtomicU64,
}

impl Sent {
    /// Bytes in UDP packets, without the headers of UDP and IP.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn packets(&self) -> u64 {
        self.packets.load(Ordering::Relaxed)
    }
}

/// A socket that counts.
#[derive(Debug)]
pub(crate) struct Counting {
    pub(crate) socket: Arc<dyn AsyncUdpSocket>,
    pub(crate) sent: Arc<Sent>,
}

impl AsyncUdpSocket for Counting {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.socket.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.socket.try_send(transmit)?;
        let bytes = transmit.contents.len();
        let packets = transmit.segment_size.map_or(1, |size| bytes.div_ceil(size));
        self.sent.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.sent.packets.fetch_add(packets as u64, Ordering::Relaxed);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.socket.poll_recv(cx, bufs, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        // quinn treats packets that the kernel refuses as lost: it slows down, and falls back to packets of 1200 bytes.
        self.socket.max_transmit_segments().min(MAX_CALL / usize::from(MAX_PACKET))
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quinn::Runtime as _;
    use std::net::UdpSocket;
    use std::time::Duration;

    /// Eight or more jumbo packets in one call were lost.
    #[tokio::test]
    async fn the_largest_burst_of_the_largest_packets_arrives() {
        let [from, to] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let socket = quinn::TokioRuntime.wrap_udp_socket(from).unwrap();
        let socket = Arc::new(Counting { socket, sent: Arc::default() });
        let (packets, size) = (socket.max_transmit_segments(), usize::from(MAX_PACKET));
        let (destination, contents) = (to.local_addr().unwrap(), &vec![7; packets * size]);
        let mut poller = socket.clone().create_io_poller();
        std::future::poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
        socket
            .try_send(&Transmit { destination, ecn: None, contents, segment_size: Some(size), src_ip: None })
            .unwrap();
        to.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        for _ in 0..packets {
            assert_eq!(to.recv(&mut vec![0; 2 * size]).unwrap(), size);
        }
        assert_eq!(socket.sent.packets(), packets as u64);
    }
}
