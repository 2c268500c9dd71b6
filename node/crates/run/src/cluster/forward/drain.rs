//! Lets the proxy's connections end without a failed request, when the app moves or the command stops.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::tcp::OwnedReadHalf;
use tokio::sync::watch;
use tokio::time::timeout;

/// The receivers by which a connection delays a drain.
pub(super) type DrainGuards = Vec<watch::Receiver<()>>;

/// The state that a proxy shares with its command. Each connection holds receivers, so the senders count them.
#[derive(Debug, Default)]
pub(crate) struct ProxyDrain {
    /// Whether the command is about to exit.
    pub(super) is_closed: watch::Sender<bool>,
    /// Whether `quire app move` is under way.
    pub(super) is_moving: watch::Sender<bool>,
    /// The listener, and all connections.
    pub(super) open: watch::Sender<()>,
    /// The connections to the app on this machine.
    pub(super) delivered: watch::Sender<()>,
}

impl ProxyDrain {
    pub(crate) fn set_moving(&self, is_moving: bool) {
        self.is_moving.send_if_modified(|last| std::mem::replace(last, is_moving) != is_moving);
    }

    /// Waits until the app on this machine has no connections.
    pub(crate) async fn wait_delivered(&self, limit: Duration) {
        let _ = timeout(limit, self.delivered.closed()).await;
    }

    /// Stops listening, and waits until all connections have ended.
    pub(crate) async fn close(&self, limit: Duration) {
        self.is_closed.send_replace(true);
        let _ = timeout(limit, self.open.closed()).await;
    }

    pub(super) async fn wait_closed(&self) {
        let _ = self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await;
    }
}

/// Reads from another machine, and fails instead of waiting once `moved` is ready. A machine that loses power doesn't
/// close its connections, whereas the rest of a response from one that has drained is in the socket's buffer.
pub(super) struct UntilMoved {
    pub stream: OwnedReadHalf,
    /// `None` once it has been ready.
    pub moved: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl AsyncRead for UntilMoved {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        // A read is also pending if the task has to yield.
        if read.is_ready()
            || !tokio::task::coop::has_budget_remaining()
            || self.moved.as_mut().is_some_and(|moved| moved.as_mut().poll(context).is_pending())
        {
            return read;
        }
        self.moved = None;
        Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()))
    }
}
