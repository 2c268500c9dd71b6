//! Copies a connection's bytes between a client and its upstream: the app, or the active `quire run`. Half-closes are
//! passed on, and so is a reset wherever the data would otherwise look complete.

use super::drain::{DrainGuards, ProxyDrain};
use super::http::{HttpSide, HttpTracker, MessageError, Traffic};
use super::reply::{self, ProxyReply};
use super::socket::{BUFFER_BYTES, read, reset, wait_failed};
use quire_node_apps::probe::PROBE_TIMEOUT;
use quire_node_files::Files;
use quire_node_local::note;
use quire_node_util::lock::lock;
use socket2::SockRef;
use std::future::pending;
use std::io::{self, ErrorKind};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// Timeout for the head of a request that is rewritten, which includes the idle time before it. It exceeds the idle
/// timeouts of load balancers.
const HEAD_TIMEOUT: Duration = Duration::from_secs(620);
const HEAD_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// A drain closes a connection only if it has been idle this long. A busier client might be sending a request at that
/// moment, so it gets `Connection: close` with its next response instead.
const DRAIN_IDLE_TIME: Duration = Duration::from_secs(1);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Where the proxy can't see requests, the app gets this long to accept the last connections before SIGTERM.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(250);
/// After a move, how long the app's last machine may be silent before its connection fails.
pub(super) const MOVED_TIMEOUT: Duration = Duration::from_millis(500);
/// How long after SIGTERM the app may close a WebSocket itself. Its close frame tells the client to reconnect.
const UPGRADE_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The app's files are flushed after each part of a request of at least this size. So an upload is no faster than its
/// replication, and other clients' commits don't wait for a long backlog.
const UPLOAD_STEP_BYTES: usize = 1 << 20;
/// An upload shows that the app reads only after this long, as the kernel accepts its beginning even for a hung app.
const MIN_UPLOAD_TIME: Duration = Duration::from_secs(2);

/// Why a connection ends.
enum RelayEnd {
    Closed,
    ClientFailed(io::Error),
    Refused(MessageError),
    /// The client gets this response if it still waits for one.
    UpstreamFailed(Option<ProxyReply>),
}

pub(super) struct ProxyRelay {
    http: Mutex<HttpTracker>,
    guards: Mutex<DrainGuards>,
    drain: Arc<ProxyDrain>,
    files: Option<Arc<Files>>,
    /// Signals that a pipelined request may be due.
    responded: Notify,
    /// Signals that the upstream gets no more bytes.
    sent_all: Notify,
    /// Whether a write has found the upstream reset. A read then reports an ordinary end.
    was_reset: AtomicBool,
}

impl ProxyRelay {
    pub(super) fn new(
        http: HttpTracker,
        guards: DrainGuards,
        drain: Arc<ProxyDrain>,
        files: Option<Arc<Files>>,
    ) -> ProxyRelay {
        let (responded, sent_all, was_reset) = Default::default();
        ProxyRelay {
            http: Mutex::new(http),
            guards: Mutex::new(guards),
            drain,
            files,
            responded,
            sent_all,
            was_reset,
        }
    }

    /// Once `draining` is ready, the connection ends between two requests. Once `moved` is ready, it fails if the
    /// upstream is silent: a machine that loses power doesn't close its connections, whereas one that has drained still
    /// sends the rest of a response.
    pub(super) async fn run(
        self,
        (mut client, mut upstream): (TcpStream, TcpStream),
        draining: impl Future<Output = ()>,
        moved: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let ((from_client, to_client), (from_upstream, to_upstream)) = (client.split(), upstream.split());
        // In random order, so that a busy direction can't use up every turn of this task.
        let end = tokio::select! {
            end = self.copy_requests(from_client, to_upstream) => end.unwrap_or_else(RelayEnd::ClientFailed),
            end = self.copy_responses(from_upstream, to_client, moved) => end.unwrap_or_else(RelayEnd::ClientFailed),
            end = self.expire(draining) => end,
        };
        let reply = match (end, &*lock(&self.http)) {
            (RelayEnd::Closed, _) => None,
            // That client had closed its side in order.
            (RelayEnd::ClientFailed(error), _) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
            (RelayEnd::ClientFailed(_), _) => return reset(upstream),
            (_, http) if http.ends_at_close(HttpSide::App) => return reset(client).and(reset(upstream)),
            (RelayEnd::UpstreamFailed(reply), http) => reply.filter(|_| http.awaits_response()),
            (RelayEnd::Refused(_), http) if !http.awaits_request() && !http.awaits_response() => None,
            (RelayEnd::Refused(MessageError::TooLarge), _) => Some(reply::TOO_LARGE),
            (RelayEnd::Refused(MessageError::OverBudget), _) => Some(reply::OVER_BUDGET),
            (RelayEnd::Refused(MessageError::Malformed), _) => {
                static NOTED: Once = Once::new();
                NOTED.call_once(|| {
                    note!(
                        "--listen has refused a client that sent no valid HTTP/1, which --client-address headers needs. For \
                         TLS or another protocol, use --forward"
                    )
                });
                Some(reply::BAD_REQUEST)
            }
        };
        if let Some(reply) = reply {
            lock(&self.http).timer.finish(Some(reply.status));
        }
        drop((upstream, self));
        reply::close(client, reply).await
    }

    /// An error is the client's.
    async fn copy_requests(
        &self,
        mut client: ReadHalf<'_>,
        mut upstream: WriteHalf<'_>,
    ) -> io::Result<RelayEnd> {
        let is_local = lock(&self.guards).delivered.is_some();
        let (mut until_flush, mut upload_began, mut is_pipelined) =
            (UPLOAD_STEP_BYTES, None::<Instant>, false);
        loop {
            let (mut output, was_pipelined) = (Vec::new(), is_pipelined);
            let mut feed = |bytes: &[u8]| {
                let mut http = lock(&self.http);
                let fed = http.feed(HttpSide::Client, bytes, &mut output);
                is_pipelined = http.is_pipelined();
                fed.map(|()| http.is_uploading())
            };
            let fed = match was_pipelined {
                false => read(&mut client, feed).await?,
                true => tokio::select! {
                    () = self.responded.notified() => Some(feed(&[])),
                    error = wait_failed(client.as_ref()) => return Err(error),
                },
            };
            let is_uploading = match fed {
                Some(Ok(is_uploading)) => is_uploading,
                Some(Err(error)) => return Ok(RelayEnd::Refused(error)),
                None => break,
            };
            // An app may respond and close before it has read all of a request.
            if let Err(error) = upstream.write_all(&output).await {
                self.was_reset.store(error.kind() != ErrorKind::BrokenPipe, Relaxed);
                break;
            }
            match upload_began {
                _ if !is_uploading || !is_local => upload_began = None,
                Some(began) if began.elapsed() < MIN_UPLOAD_TIME => {}
                Some(_) => *lock(&self.drain.upload_progress) = Some(Instant::now()),
                None => {
                    upload_began = Some(Instant::now());
                    // Otherwise the kernel would accept megabytes that the app doesn't read.
                    let _ = SockRef::from(upstream.as_ref()).set_tcp_notsent_lowat(BUFFER_BYTES as u32);
                }
            }
            until_flush = until_flush.saturating_sub(output.len());
            if let Some(files) = self.files.as_ref().filter(|_| until_flush == 0) {
                until_flush = UPLOAD_STEP_BYTES + files.flush_upload().await;
            }
        }
        let _ = upstream.shutdown().await;
        self.sent_all.notify_one();
        while read(&mut client, |_| ()).await?.is_some() {}
        Err(wait_failed(client.as_ref()).await)
    }

    /// An error is the client's.
    async fn copy_responses(
        &self,
        mut upstream: ReadHalf<'_>,
        mut client: WriteHalf<'_>,
        moved: impl Future<Output = ()>,
    ) -> io::Result<RelayEnd> {
        let is_local = lock(&self.guards).delivered.is_some();
        let (mut moved, mut has_moved) = (pin!(moved), false);
        loop {
            let mut output = Vec::new();
            let feed = |bytes: &[u8]| lock(&self.http).feed(HttpSide::App, bytes, &mut output);
            let lost = async {
                if !has_moved {
                    moved.as_mut().await;
                    has_moved = true;
                }
                sleep(MOVED_TIMEOUT).await;
            };
            let fed = tokio::select! {
                biased;
                fed = read(&mut upstream, feed) => fed,
                () = lost => return Ok(RelayEnd::UpstreamFailed(None)),
            };
            if !matches!(fed, Ok(Some(_))) {
                let mut http = lock(&self.http);
                // Any delay would let the client send a request that gets no response.
                if http.is_idle() {
                    return Ok(RelayEnd::Closed);
                }
                output = http.take_remainder();
            }
            if is_local && lock(&self.http).response_time.take().is_some_and(|time| time >= PROBE_TIMEOUT) {
                *lock(&self.drain.late_response) = Some(Instant::now());
            }
            // A response may acknowledge any earlier change of a file, and so may its end.
            if !self.flush().await {
                return Ok(RelayEnd::UpstreamFailed(None));
            }
            client.write_all(&output).await?;
            let mut http = lock(&self.http);
            http.timer.record_sent();
            match fed {
                Ok(Some(Ok(()))) => {}
                Ok(Some(Err(_))) => return Ok(RelayEnd::UpstreamFailed(Some(reply::BAD_RESPONSE))),
                Ok(None) if !self.was_reset.load(Relaxed) => break,
                Ok(None) | Err(_) => return Ok(RelayEnd::UpstreamFailed(None)),
            }
            if http.is_pipelined() {
                self.responded.notify_one();
            }
            if http.record_delivery() {
                return Ok(RelayEnd::Closed);
            }
            if matches!(http.traffic, Traffic::Stream) {
                *lock(&self.guards) = DrainGuards::default();
            }
        }
        // A tunnel may stay half open.
        if lock(&self.http).ends_at_close(HttpSide::Client) {
            client.shutdown().await?;
            self.sent_all.notified().await;
        }
        Ok(RelayEnd::Closed)
    }

    /// Returns whether a quorum has the app's files.
    async fn flush(&self) -> bool {
        let Some(files) = &self.files else { return true };
        files.flush().await.is_ok()
    }

    /// Returns when the proxy itself ends the connection.
    async fn expire(&self, draining: impl Future<Output = ()>) -> RelayEnd {
        let (mut draining, mut ended) = (pin!(draining), self.drain.ended.subscribe());
        while timeout(HEAD_POLL_INTERVAL, &mut draining).await.is_err() {
            let http = lock(&self.http);
            if http.rewrites() && http.awaits_request() && http.responded_at.elapsed() >= HEAD_TIMEOUT {
                return RelayEnd::Closed;
            }
        }
        lock(&self.http).is_draining = true;
        let traffic = || lock(&self.http).traffic;
        let drained = async {
            while traffic() == Traffic::Requests {
                sleep(DRAIN_POLL_INTERVAL).await;
                let http = lock(&self.http);
                if http.is_idle() && http.responded_at.elapsed() >= DRAIN_IDLE_TIME {
                    return;
                }
            }
            if traffic() == Traffic::Opaque {
                sleep(ACCEPT_TIMEOUT).await;
                lock(&self.guards).delivered = None;
                pending::<()>().await;
            }
            let _ = ended.changed().await;
            if lock(&self.http).ends_at_close(HttpSide::Client) {
                sleep(UPGRADE_CLOSE_TIMEOUT).await;
            }
        };
        let mut is_exiting = self.drain.is_exiting.subscribe();
        tokio::select! {
            () = drained => RelayEnd::Closed,
            _ = is_exiting.wait_for(|is| *is) => match traffic() {
                Traffic::Stream => RelayEnd::Closed,
                Traffic::Requests | Traffic::Opaque => RelayEnd::UpstreamFailed(Some(reply::STOPPED)),
            },
        }
    }
}
