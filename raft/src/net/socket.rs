//! The UDP socket, with fewer system calls than quinn's own, and counters of the traffic sent.
//!
//! The socket is registered with epoll for reading only, as the kernel would report it writable after every sent
//! packet. A sender that finds the send buffer full registers a duplicate descriptor for writing, until the socket is
//! writable again.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Payload of a UDP packet in a jumbo frame (9000 bytes, less the headers of IPv6 and UDP).
pub(super) const MAX_PACKET_BYTES: u16 = 8952;
/// The maximum payload of one `sendmsg`, even if the kernel splits it into packets.
const MAX_SEND_BYTES: usize = 65_507;

/// Traffic sent to all peers.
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

/// The socket of an endpoint.
#[derive(Debug)]
pub(crate) struct Socket {
    fd: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// Whether the last send found the socket buffer full.
    is_full: AtomicBool,
    sent: Arc<Sent>,
}

fn register(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    // SAFETY: a `UdpSocket` has one open descriptor for as long as it lives, and the result owns it.
    Ok(unsafe { AsyncFd::register_with_interest(socket, interest) }?)
}

impl Socket {
    /// Registers a bound socket with the current runtime. Its traffic is added to `sent`.
    pub(crate) fn new(socket: UdpSocket, sent: Arc<Sent>) -> io::Result<Socket> {
        let state = UdpSocketState::new((&socket).into())?;
        let fd = register(socket, Interest::READABLE)?;
        Ok(Socket { fd, state, is_full: AtomicBool::new(false), sent })
    }
}

/// Lets one connection wait until the socket is writable.
#[derive(Debug)]
struct WritePoller {
    socket: Arc<Socket>,
    waiting: Option<AsyncFd<UdpSocket>>,
}

impl UdpPoller for WritePoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let WritePoller { socket, waiting } = &mut *self;
        if socket.is_full.load(Ordering::Relaxed) {
            if waiting.is_none() {
                // If no descriptor is free, let quinn retry at once. An error would close the connection.
                let duplicate = socket.fd.get_ref().try_clone();
                *waiting = duplicate.and_then(|duplicate| register(duplicate, Interest::WRITABLE)).ok();
            }
            if let Some(waiting) = waiting {
                drop(ready!(waiting.poll_write_ready(cx))?);
            }
            socket.is_full.store(false, Ordering::Relaxed);
        }
        *waiting = None;
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritePoller { socket: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // `send` fails only if the buffer is full; it treats other errors as lost packets.
        let sent = self.state.send(self.fd.get_ref().into(), transmit);
        sent.inspect_err(|_| self.is_full.store(true, Ordering::Relaxed))?;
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
        loop {
            let mut ready = ready!(self.fd.poll_read_ready(cx))?;
            match self.state.recv(self.fd.get_ref().into(), bufs, meta) {
                Ok(count) => {
                    // A short batch means that the socket is drained, so skip the next `recv` call.
                    if count < bufs.len().min(BATCH_SIZE) {
                        ready.clear_ready();
                    }
                    return Poll::Ready(Ok(count));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => ready.clear_ready(),
                // An error from an earlier packet is reported once. Returning it would close the endpoint.
                Err(error) => tracing::debug!(%error, "failed to receive a packet"),
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.fd.get_ref().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        // quinn treats packets that the kernel refuses as lost: it slows down, and falls back to packets of 1200 bytes.
        self.state.max_gso_segments().min(MAX_SEND_BYTES / usize::from(MAX_PACKET_BYTES))
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use std::future::poll_fn;
    use std::time::Duration;

    /// A burst of jumbo packets must stay within the size that one system call can send.
    #[tokio::test]
    async fn the_largest_burst_of_the_largest_packets_arrives() {
        let [from, to] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let socket = Socket::new(from, Arc::default()).unwrap();
        let (packets, size) = (socket.max_transmit_segments(), usize::from(MAX_PACKET_BYTES));
        let (destination, contents) = (to.local_addr().unwrap(), &vec![7; packets * size]);
        socket
            .try_send(&Transmit { destination, ecn: None, contents, segment_size: Some(size), src_ip: None })
            .unwrap();
        to.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        for _ in 0..packets {
            assert_eq!(to.recv(&mut vec![0; 2 * size]).unwrap(), size);
        }
        assert_eq!(socket.sent.packets(), packets as u64);
    }

    #[tokio::test]
    async fn packets_arrive_after_full_batches_and_after_short_ones() {
        let [from, to] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        from.connect(to.local_addr().unwrap()).unwrap();
        let socket = Socket::new(to, Arc::default()).unwrap();
        let (mut buffer, mut meta) = ([[0; 8]; 2], [RecvMeta::default(); 2]);
        for packets in [5, 1, 2, 1] {
            (0..packets).for_each(|_| _ = from.send(b"packet").unwrap());
            let mut got = 0;
            while got < packets {
                let mut bufs = buffer.each_mut().map(|buffer| IoSliceMut::new(buffer));
                let batch = poll_fn(|cx| socket.poll_recv(cx, &mut bufs, &mut meta));
                got += tokio::time::timeout(Duration::from_secs(60), batch).await.unwrap().unwrap();
            }
        }
    }

    #[tokio::test]
    async fn blocked_senders_wake_when_the_socket_is_writable() {
        let socket = Arc::new(Socket::new(UdpSocket::bind("127.0.0.1:0").unwrap(), Arc::default()).unwrap());
        let mut senders = [(); 2].map(|()| socket.clone().create_io_poller());
        // A loopback socket's buffer never fills up, so set the flag directly.
        socket.is_full.store(true, Ordering::Relaxed);
        for sender in &mut senders {
            assert!(poll_fn(|cx| sender.as_mut().poll_writable(cx)).now_or_never().is_none());
        }
        for sender in &mut senders {
            let buffer = poll_fn(|cx| sender.as_mut().poll_writable(cx));
            tokio::time::timeout(Duration::from_secs(60), buffer).await.unwrap().unwrap();
        }
        assert!(!socket.is_full.load(Ordering::Relaxed));
    }
}
