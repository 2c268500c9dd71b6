//! The node's end of an app's connection, registered with epoll for reading only.
//!
//! When the app reads a message, the kernel wakes every waiter that is registered for writing. That would cause a
//! spurious wakeup after each message that the node sends, in the middle of a commit. So the node adds a second
//! registration, for writing, only once the socket's buffer is full.

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{MsgFlags, send};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::UnixStream;

/// The maximum size of one read, in bytes.
const MAX_READ_BYTES: usize = 256 << 10;

/// Messages from the app.
pub(super) struct ReadHalf {
    fd: Arc<AsyncFd<OwnedFd>>,
}

/// Messages to the app.
pub(super) struct WriteHalf {
    fd: Arc<AsyncFd<OwnedFd>>,
    /// The registration for writing, made when the socket was first full.
    writable: Option<AsyncFd<OwnedFd>>,
}

/// The two directions of a connection.
pub(super) fn split(stream: UnixStream) -> io::Result<(ReadHalf, WriteHalf)> {
    let fd = Arc::new(register(stream.into_std()?.into(), Interest::READABLE)?);
    Ok((ReadHalf { fd: fd.clone() }, WriteHalf { fd, writable: None }))
}

fn register(fd: OwnedFd, interest: Interest) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` stays open and keeps its number until it is dropped, and the result owns it.
    Ok(unsafe { AsyncFd::register_with_interest(fd, interest) }?)
}

impl AsyncRead for ReadHalf {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut ready = ready!(self.fd.poll_read_ready(cx))?;
            let len = buf.remaining().min(MAX_READ_BYTES);
            // SAFETY: the unfilled part has at least `len` bytes, and the kernel only writes initialized bytes to it.
            let read =
                unsafe { libc::recv(self.fd.as_raw_fd(), buf.unfilled_mut().as_mut_ptr().cast(), len, 0) };
            match Errno::result(read).map(isize::unsigned_abs) {
                Err(Errno::EAGAIN) => ready.clear_ready(),
                Err(Errno::EINTR) => {}
                Err(errno) => return Poll::Ready(Err(errno.into())),
                Ok(n) => {
                    // A short read means that the stream is empty, which saves another call.
                    if n > 0 && n < len {
                        ready.clear_ready();
                    }
                    // SAFETY: the kernel has written that many bytes.
                    unsafe { buf.assume_init(n) };
                    buf.advance(n);
                    return Poll::Ready(Ok(()));
                }
            }
        }
    }
}

impl AsyncWrite for WriteHalf {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            match send(self.fd.as_raw_fd(), bytes, MsgFlags::MSG_NOSIGNAL) {
                Ok(n) => return Poll::Ready(Ok(n)),
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => {
                    let fd = self.fd.clone();
                    let writable = match &mut self.writable {
                        Some(writable) => writable,
                        none => none.insert(register(fd.get_ref().try_clone()?, Interest::WRITABLE)?),
                    };
                    // The socket's buffer was full. If it has drained since, the next attempt succeeds.
                    ready!(writable.poll_write_ready(cx))?.clear_ready();
                }
                Err(errno) => return Poll::Ready(Err(errno.into())),
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn a_large_write_waits_for_capacity_and_arrives_intact() {
        let (app, node) = UnixStream::pair().unwrap();
        let (_reader, mut writer) = split(node).unwrap();
        let (mut reader, _writer) = split(app).unwrap();
        let sent: Vec<u8> = (0..4 << 20).map(|i: u32| i.to_le_bytes()[i as usize % 3]).collect();
        let expected = sent.clone();
        let sender = tokio::spawn(async move {
            for part in sent.chunks(100_000) {
                writer.write_all(part).await.unwrap();
            }
        });
        let mut got = Vec::new();
        while got.len() < expected.len() {
            assert_ne!(reader.read_buf(&mut got).await.unwrap(), 0);
            tokio::task::yield_now().await;
        }
        sender.await.unwrap();
        assert!(got == expected);
        drop(_writer);
    }

    #[tokio::test]
    async fn the_end_of_the_connection_is_read_as_such() {
        let (app, node) = UnixStream::pair().unwrap();
        let (mut reader, _writer) = split(node).unwrap();
        drop(app);
        assert_eq!(reader.read(&mut [0; 8]).await.unwrap(), 0);
    }
}
