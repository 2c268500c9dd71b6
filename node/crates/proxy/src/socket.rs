//! The proxy's operations on sockets.

use socket2::{SockRef, TcpKeepalive};
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead as _, Interest, ReadBuf};
use tokio::net::tcp::ReadHalf;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

/// Timeout for connecting to the app or another node.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The most bytes of a response that are read before the app's files are flushed.
pub(super) const BUFFER_BYTES: usize = 64 << 10;
/// The time between TCP keepalive probes. Linux gives up after nine.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn dial(address: &str) -> io::Result<TcpStream> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Has the kernel detect a peer that is gone. A listener's connections inherit that.
pub(super) fn keep_alive(socket: &impl AsFd) -> io::Result<()> {
    SockRef::from(socket).set_tcp_keepalive(
        &TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL),
    )
}

/// Passes the next bytes to `consume`; returns `None` at the end. A connection that waits here has no buffer.
pub(super) fn read<T>(
    stream: &mut ReadHalf<'_>,
    mut consume: impl FnMut(&[u8]) -> T,
) -> impl Future<Output = io::Result<Option<T>>> {
    thread_local!(static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_BYTES]));
    poll_fn(move |context| {
        ready!(stream.as_ref().poll_read_ready(context))?;
        BUFFER.with_borrow_mut(|bytes| {
            let mut buffer = ReadBuf::new(bytes);
            ready!(Pin::new(&mut *stream).poll_read(context, &mut buffer))?;
            Poll::Ready(Ok(if buffer.filled().is_empty() { None } else { Some(consume(buffer.filled())) }))
        })
    })
}

pub(super) async fn peek(stream: &TcpStream) -> io::Result<u8> {
    let mut first = [0];
    match stream.peek(&mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first[0]),
    }
}

/// Waits for a reset or a failed keepalive. Until then, a peer that has left looks like one that has half-closed.
pub(super) async fn wait_failed(stream: &TcpStream) -> io::Error {
    let _ = stream.ready(Interest::ERROR).await;
    stream.take_error().ok().flatten().unwrap_or(io::ErrorKind::BrokenPipe.into())
}

pub(super) fn reset(stream: TcpStream) -> io::Result<()> {
    SockRef::from(&stream).set_linger(Some(Duration::ZERO))
}

/// Fails as a listener at this address would, or returns the address that it would get. This doesn't listen, as a client that
/// connected meanwhile would be reset.
pub(super) fn check_free(address: SocketAddr) -> io::Result<SocketAddr> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.local_addr()
}
