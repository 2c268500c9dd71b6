//! Accepts HTTP/1 connections, with or without TLS. Limits the number of connections, and the time for a TLS handshake
//! and for a request's headers. The certificate, key and users are reloaded when their files change, or on SIGHUP.

use super::auth::Auth;
use super::expiry;
use super::middleware::{Middleware, Port};
use crate::health::FaultCause;
use crate::sql::service::Service;
use axum::body::Body;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use quire_node_engine::db::memory::budget;
use quire_node_engine::node::Node;
use quire_node_engine::runtime::clock::unix_millis;
use quire_node_util::lock::lock;
use rustls::ServerConfig;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Semaphore, watch};
use tokio_rustls::TlsAcceptor;
use tracing::{debug, info, warn};

/// Limit for concurrent connections.
const MAX_CONNECTIONS: usize = 8192;
/// Limit for a connection's buffers, and so for a request's head. A URL has at most 64 KiB.
const MAX_BUFFER_BYTES: usize = 96 << 10;
/// A TLS handshake must be over within this time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A request's headers must arrive within this time, counted from the end of the previous request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(300);
/// How often the certificate, key and users files are checked for changes.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Why a file has no valid certificate or key.
#[derive(Debug, thiserror::Error)]
pub enum PemError {
    /// The file can't be read.
    #[error("{}: {error}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        error: std::io::Error,
    },
    /// The file has no PEM section of the expected kind.
    #[error("{}: no {what} in PEM", path.display())]
    Missing {
        /// The file.
        path: PathBuf,
        /// The kind of item that was expected.
        what: &'static str,
    },
    /// The file is not valid PEM. The parser's error is omitted, as it may quote a key.
    #[error("{}: no {what} in PEM: its BEGIN or END line, or the Base64 between them, is malformed", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The kind of item that was expected.
        what: &'static str,
    },
}

/// Why TLS can't be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The certificate or the key can't be loaded.
    #[error("--http-cert, --http-key: {0}")]
    Pem(PemError),
    /// rustls rejects the certificate or the key, for example if they don't match.
    #[error("--http-cert, --http-key: {}: {error}", cert.display())]
    Rejected {
        /// The certificate file.
        cert: PathBuf,
        /// The error from rustls.
        error: rustls::Error,
    },
    /// A reload has found a certificate that clients would refuse.
    #[error("--http-cert: {}: it has expired", .0.display())]
    Expired(PathBuf),
}

/// A certificate with its key, from files.
#[derive(Debug)]
pub struct Tls {
    cert: PathBuf,
    key: PathBuf,
    loaded: Mutex<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    config: Arc<ServerConfig>,
    /// When the node's own certificate expires, in seconds since 1970. Clients may not need the rest of the chain.
    expiry: Option<i64>,
    /// Why that may be wrong.
    unreadable: Option<String>,
}

impl Tls {
    /// Loads a certificate chain and its private key from PEM files. An expired certificate is accepted here, as the
    /// cluster needs the node's vote.
    pub fn load(cert: &Path, key: &Path) -> Result<Tls, TlsError> {
        let loaded = Mutex::new(read(cert, key)?);
        Ok(Tls { cert: cert.to_owned(), key: key.to_owned(), loaded })
    }

    fn reload(&self) -> Result<(), TlsError> {
        let loaded = read(&self.cert, &self.key)?;
        if loaded.expiry.is_some_and(|expiry| expiry < (unix_millis() / 1000).cast_signed()) {
            return Err(TlsError::Expired(self.cert.clone()));
        }
        *lock(&self.loaded) = loaded;
        Ok(())
    }

    fn acceptor(&self) -> TlsAcceptor {
        lock(&self.loaded).config.clone().into()
    }
}

/// Reads the certificates of a PEM file, which must have at least one.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let certs =
        read_pem(path).and_then(|pem| CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>());
    match certs {
        Ok(certs) if !certs.is_empty() => Ok(certs),
        Ok(_) => Err(pem_error("certificate", path, pem::Error::NoItemsFound)),
        Err(why) => Err(pem_error("certificate", path, why)),
    }
}

fn read_pem(path: &Path) -> Result<Vec<u8>, pem::Error> {
    quire_node_util::text::read_bytes(path).map_err(pem::Error::Io)
}

fn pem_error(what: &'static str, path: &Path, why: pem::Error) -> PemError {
    let path = path.to_owned();
    match why {
        pem::Error::Io(error) => PemError::Read { path, error },
        pem::Error::NoItemsFound => PemError::Missing { path, what },
        _ => PemError::Malformed { path, what },
    }
}

fn read(cert: &Path, key: &Path) -> Result<Loaded, TlsError> {
    let chain = certificates(cert).map_err(TlsError::Pem)?;
    // Clients skip an issuer that has expired, if they know another.
    let now = (unix_millis() / 1000).cast_signed();
    let expiries = chain
        .iter()
        .enumerate()
        .filter_map(|(at, it)| expiry::not_after(it).filter(|end| at == 0 || *end >= now));
    let expiry = expiries.min();
    let unreadable = chain.iter().any(|it| expiry::not_after(it).is_none()).then(|| {
        format!(
            "{} has a certificate whose expiry can't be read, so nothing warns of its end",
            cert.display()
        )
    });
    let secret = read_pem(key)
        .and_then(|pem| PrivateKeyDer::from_pem_slice(&pem))
        .map_err(|why| TlsError::Pem(pem_error("key", key, why)))?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, secret))
        .map_err(|error| TlsError::Rejected { cert: cert.to_owned(), error })?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Loaded { config: Arc::new(config), expiry, unreadable })
}

/// The connection limit, chosen to leave enough file descriptors for the log, the databases and other nodes,
/// and enough memory.
fn connection_limit() -> usize {
    const RESERVED_FDS: u64 = 512;
    // Use at most half of the remaining descriptors: a reader or a writer may need files for its request.
    let connections = quire_node_util::limits::raise_open_file_limit().saturating_sub(RESERVED_FDS) / 2;
    let affordable = budget::capacity() / (2 * MAX_BUFFER_BYTES);
    usize::try_from(connections).unwrap_or(MAX_CONNECTIONS).min(affordable).clamp(64, MAX_CONNECTIONS)
}

/// Serves until `closed` is set. Then the port is closed, and each connection ends after its current request.
pub(crate) async fn serve(
    listener: TcpListener,
    port: Port,
    sql: Arc<Service>,
    middleware: Arc<Middleware>,
    tls: Option<Arc<Tls>>,
    mut closed: watch::Receiver<bool>,
) {
    // Clients without a password must leave descriptors for the others.
    let limit = connection_limit() / if port == Port::Monitor { 4 } else { 1 };
    let permits = Arc::new(Semaphore::new(limit));
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = closed.changed() => return,
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!("can't accept an HTTP connection: {error}");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        // HTTP needs fewer spare descriptors than apps do, so that an operator can still request the status.
        let has_descriptor = quire_node_util::limits::leaves_descriptors(&stream, 8);
        let Some(permit) = permits.clone().try_acquire_owned().ok().filter(|_| has_descriptor) else {
            debug!("refused an HTTP connection: {limit} are open, or too few file descriptors are left");
            continue;
        };
        let Ok(local) = stream.local_addr() else { continue };
        let from = Remote { ip: from.ip(), local };
        let _ = stream.set_nodelay(true);
        let (middleware, acceptor) = (middleware.clone(), tls.as_ref().map(|tls| tls.acceptor()));
        // Detach the socket from this runtime, so that the serving thread's runtime can register it.
        let Ok(stream) = stream.into_std() else { continue };
        let closed = closed.clone();
        sql.threads.spawn(async move {
            let stream = match TcpStream::from_std(stream) {
                Ok(stream) => stream,
                Err(error) => return warn!("can't register an HTTP connection with its thread: {error}"),
            };
            match acceptor {
                None => connection(stream, from, port, middleware, closed).await,
                Some(acceptor) => {
                    match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
                        Ok(Ok(stream)) => connection(stream, from, port, middleware, closed).await,
                        Ok(Err(error)) => debug!("TLS handshake failed: {error}"),
                        Err(_) => debug!("TLS: no handshake within {HANDSHAKE_TIMEOUT:?}"),
                    }
                }
            }
            drop(permit);
        });
    }
}

/// The addresses of a connection, added to each of its requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct Remote {
    pub(super) ip: IpAddr,
    /// The address that the client has connected to.
    pub(super) local: SocketAddr,
}

async fn connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    from: Remote,
    port: Port,
    middleware: Arc<Middleware>,
    mut closed: watch::Receiver<bool>,
) {
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(from);
        let middleware = middleware.clone();
        async move { Ok::<_, Infallible>(middleware.handle(port, request.map(Body::new)).await) }
    });
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(MAX_BUFFER_BYTES);
    let mut serving = std::pin::pin!(http.serve_connection(TokioIo::new(stream), service));
    let served = tokio::select! {
        biased;
        served = &mut serving => served,
        _ = closed.changed() => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = served {
        debug!("HTTP connection failed: {error}");
    }
}

/// Logs the result of a reload, and returns its failure.
fn log_reload(what: &str, result: Result<(), impl std::fmt::Display>) -> Option<String> {
    let failure = result.err().map(|why| format!("{what} not reloaded; keeping the previous version: {why}"));
    match &failure {
        None => info!("{what} reloaded"),
        Some(failure) => warn!("{failure}"),
    }
    failure
}

/// Reloads the users, the certificate and the key when their files change, or on SIGHUP.
pub(crate) async fn watch(node: Arc<Node>, auth: Option<Arc<Auth>>, tls: Option<Arc<Tls>>) {
    if auth.is_none() && tls.is_none() {
        return;
    }
    let Ok(mut hangup) = signal(SignalKind::hangup()) else { return };
    let files: Vec<PathBuf> = auth
        .iter()
        .map(|auth| auth.path().to_owned())
        .chain(tls.iter().flat_map(|tls| [tls.cert.clone(), tls.key.clone()]))
        .collect();
    let file_versions = || -> Vec<Option<(SystemTime, u64)>> {
        let of =
            |path: &PathBuf| std::fs::metadata(path).ok().and_then(|m| Some((m.modified().ok()?, m.len())));
        files.iter().map(of).collect()
    };
    let mut seen = file_versions();
    loop {
        let expiry = tls.as_ref().and_then(|tls| lock(&tls.loaded).expiry);
        lock(&node.headroom).certificate_expiry = expiry;
        let unreadable = tls.as_ref().and_then(|tls| lock(&tls.loaded).unreadable.clone());
        node.set_fault(FaultCause::CertificateUnreadable, unreadable);
        let is_sighup = tokio::select! {
            _ = hangup.recv() => true,
            () = tokio::time::sleep(FILE_POLL_INTERVAL) => false,
        };
        let now = file_versions();
        if !is_sighup && now == seen {
            continue;
        }
        seen = now;

        let users = auth.as_ref().and_then(|auth| log_reload("users", auth.reload()));
        let certificate = tls.as_ref().and_then(|tls| log_reload("certificate", tls.reload()));
        node.set_fault(FaultCause::ReloadFailed, users.or(certificate));
    }
}
