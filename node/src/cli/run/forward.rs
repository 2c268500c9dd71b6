//! An address on every node that leads to the app, wherever it runs: connections are passed on as they are. A command whose
//! app runs passes them to the app; another one to that command, and says so by a few bytes first, so that no connection
//! goes in circles while the app moves.

use anyhow::{Context as _, bail};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// First bytes of another command's connection; they can't begin HTTP or TLS.
const PREAMBLE: &[u8] = b"\0quire run 1\n";
const MAX_CONNECTIONS: usize = 4096;
/// Timeout of a client's first bytes.
const FIRST_BYTES: Duration = Duration::from_secs(30);
/// How long a connection waits while the app moves or starts.
const MOVE: Duration = Duration::from_secs(15);
/// Timeout of a connection to another node, and of sending a refusal.
const CONNECT: Duration = Duration::from_secs(2);
/// Between two attempts.
const PAUSE: Duration = Duration::from_millis(50);
const NOWHERE: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: text/plain\r\nRetry-After: 1\r\n\
                         Connection: close\r\nContent-Length: 34\r\n\r\nthe app runs on no node at present";

/// Where the app runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum AppLocation {
    Nowhere,
    Here,
    /// Where another command listens.
    There(String),
}

/// Listens for connections to the app.
#[derive(Debug)]
pub(super) struct Forwarder {
    listener: TcpListener,
    target: Arc<Target>,
}

#[derive(Debug)]
struct Target {
    app: String,
    place: watch::Receiver<AppLocation>,
}

impl Forwarder {
    pub(super) async fn bind(
        listen: SocketAddr,
        app: String,
        place: watch::Receiver<AppLocation>,
    ) -> anyhow::Result<Forwarder> {
        let listener = TcpListener::bind(listen).await.with_context(|| format!("--listen {listen}"))?;
        let ours = listener.local_addr()?;
        let is_ours = |address: SocketAddr| {
            address.port() == ours.port() && (ours.ip().is_unspecified() || address.ip() == ours.ip())
        };
        if lookup_host(&app).await.with_context(|| format!("--app-addr {app}"))?.any(is_ours) {
            bail!("--listen and --app-addr are the same address: have the app listen on another port");
        }
        Ok(Forwarder { listener, target: Arc::new(Target { app, place }) })
    }

    pub(super) fn address(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Passes connections on.
    pub(super) async fn serve(self) {
        let places = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        loop {
            let Ok(place) = places.clone().acquire_owned().await else { return };
            match self.listener.accept().await {
                Ok((client, _)) => {
                    let target = self.target.clone();
                    tokio::spawn(async move {
                        // Either end may break off at any time.
                        let _ = target.pass_on(client).await;
                        drop(place);
                    });
                }
                // For example, too many files are open.
                Err(_) => sleep(PAUSE).await,
            }
        }
    }
}

impl Target {
    async fn pass_on(&self, mut client: TcpStream) -> std::io::Result<()> {
        let mut first = [0; 1];
        let peeked = timeout(FIRST_BYTES, client.peek(&mut first)).await;
        if !matches!(peeked, Ok(Ok(1))) {
            return Ok(());
        }
        let is_passed_on = first[0] == PREAMBLE[0];
        if is_passed_on {
            let mut preamble = [0; PREAMBLE.len()];
            timeout(CONNECT, client.read_exact(&mut preamble)).await??;
            if preamble != PREAMBLE {
                return Ok(());
            }
        }
        match self.connect(is_passed_on).await {
            Some((mut app, place)) => tokio::select! {
                copied = copy_bidirectional(&mut client, &mut app) => copied.map(drop),
                // A machine without power closes no connection. So this side does, and the client can connect
                // again.
                () = self.moved(place) => Ok(()),
            },
            // A TLS client can only be disconnected.
            None if first[0].is_ascii_uppercase() => refuse(client).await,
            None => Ok(()),
        }
    }

    /// Returns once the app runs elsewhere.
    async fn moved(&self, last: AppLocation) {
        let mut place = self.place.clone();
        if place.wait_for(|now| *now != last && *now != AppLocation::Nowhere).await.is_err() {
            std::future::pending().await
        }
    }

    /// Connects to the app as soon as that is possible. Returns the connection and the app's place.
    async fn connect(&self, is_passed_on: bool) -> Option<(TcpStream, AppLocation)> {
        let mut place = self.place.clone();
        let deadline = Instant::now() + MOVE;
        while Instant::now() < deadline {
            let now = place.borrow_and_update().clone();
            let attempt = match &now {
                AppLocation::Here => Some(self.app.as_str()),
                AppLocation::There(address) if !is_passed_on => Some(address.as_str()),
                AppLocation::There(_) | AppLocation::Nowhere => None,
            };
            if let Some(address) = attempt
                && let Ok(Ok(mut stream)) = timeout(CONNECT, TcpStream::connect(address)).await
                && (now == AppLocation::Here || stream.write_all(PREAMBLE).await.is_ok())
            {
                return Some((stream, now));
            }
            let pause = if attempt.is_some() { Instant::now() + PAUSE } else { deadline };
            tokio::select! {
                () = sleep_until(pause) => {}
                changed = place.changed() => changed.ok()?,
            }
        }
        None
    }
}

/// Answers an HTTP client with 503, as the app runs nowhere. What it has sent is read first, and what it
/// still sends for a moment: a connection that is closed with unread bytes loses the answer.
async fn refuse(mut client: TcpStream) -> std::io::Result<()> {
    client.write_all(NOWHERE).await?;
    client.shutdown().await?;
    let mut rest = [0; 4096];
    let read = async {
        while client.read(&mut rest).await? > 0 {}
        Ok(())
    };
    timeout(CONNECT, read).await.unwrap_or(Ok(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An app that says who it is, and what it was asked.
    async fn app(name: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut asked = [0; 4];
                stream.read_exact(&mut asked).await.unwrap();
                stream.write_all(&[name.as_bytes(), &asked].concat()).await.unwrap();
            }
        });
        address
    }

    async fn forwarder(app: String) -> (String, watch::Sender<AppLocation>) {
        let place = watch::Sender::new(AppLocation::Nowhere);
        let forwarder =
            Forwarder::bind("127.0.0.1:0".parse().unwrap(), app, place.subscribe()).await.unwrap();
        let address = forwarder.address().unwrap().to_string();
        tokio::spawn(forwarder.serve());
        (address, place)
    }

    async fn ask(address: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"GET ").await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn every_address_leads_to_the_app_while_it_moves() {
        let (first, first_place) = forwarder(app("first ").await).await;
        let (second, second_place) = forwarder(app("second ").await).await;
        first_place.send_replace(AppLocation::Here);
        second_place.send_replace(AppLocation::There(first.clone()));
        assert_eq!((ask(&first).await, ask(&second).await), ("first GET ".into(), "first GET ".into()));

        // Each takes the other for the one that runs it: a connection waits there until one does.
        first_place.send_replace(AppLocation::There(second.clone()));
        let asked = tokio::spawn({
            let first = first.clone();
            async move { ask(&first).await }
        });
        tokio::task::yield_now().await;
        second_place.send_replace(AppLocation::Here);
        assert_eq!(asked.await.unwrap(), "second GET ");
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_of_an_app_that_runs_nowhere_is_told() {
        let (address, _place) = forwarder("127.0.0.1:1".into()).await;
        let answer = ask(&address).await;
        assert!(answer.starts_with("HTTP/1.1 503 ") && answer.ends_with("no node at present"), "{answer}");
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.ends_with(&format!("Content-Length: {}", body.len())));
    }
}
