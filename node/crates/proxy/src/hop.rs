//! The handshake of a connection that a standby forwards to the active `quire run`. Clients of `--listen` use version 2:
//!
//! ```text
//! standby → active   "\0quire run 2\n"
//! active → standby   16 random bytes, once it has connected to the app
//! standby → active   u8 length, "SOURCE DESTINATION" of the client's connection, HMAC-SHA256 of nonce and addresses
//! ```
//!
//! The client's bytes follow. Any client can send a preamble, so the addresses are trusted only with a valid MAC, whose
//! key the nodes derive from the cluster key. Otherwise the sender itself counts as the client, as it does in version
//! 1, `"\0quire run 1\n"`, where the client's bytes follow the preamble directly. Only a standby of 0.7.0 still sends
//! that, after its attempt with version 2 has failed.
//!
//! Clients of `--forward` use version 3. They go to the same address, as a preamble can't be told from the bytes of an
//! arbitrary protocol. The MAC must be valid, since `--listen` may be public while a `--forward` isn't.
//!
//! ```text
//! standby → active   "\0quire run 3\n", u16 position of the flag among the standby's --forward flags, big-endian
//! active → standby   16 random bytes
//! standby → active   the addresses and their MAC, as above
//! active → standby   a zero byte if it has that --forward, and another once it has connected to the app
//! ```
//!
//! A proxy at its limit may send a 503 response in place of the random bytes.

use super::reply::AT_LIMIT;
use super::socket::{dial, keep_alive, peek};
use ring::hmac;
use std::io;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// No HTTP or TLS connection begins with a preamble.
const PREAMBLE_1: &[u8; 13] = b"\0quire run 1\n";
pub(super) const PREAMBLE_2: &[u8; 13] = b"\0quire run 2\n";
const PREAMBLE_3: &[u8; 13] = b"\0quire run 3\n";

pub(super) type Nonce = [u8; 16];

/// The kind of peer that has connected.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller {
    Client,
    /// A standby with version 1 of the handshake.
    OldStandby,
    Standby,
    /// A standby with a client of the `--forward` at this position.
    Forwarding(u16),
}

/// The two ends of a client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Endpoints {
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

impl Endpoints {
    pub(super) fn of(stream: &TcpStream) -> io::Result<Endpoints> {
        // A socket that listens on `[::]` shows IPv4 addresses as IPv6.
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        Ok(Endpoints { source: canonical(stream.peer_addr()?), destination: canonical(stream.local_addr()?) })
    }

    /// Whether both ends are on this machine.
    pub(super) fn is_local(&self) -> bool {
        self.source.ip().is_loopback() || self.source.ip() == self.destination.ip()
    }

    /// The header of the PROXY protocol, version 1.
    pub(super) fn proxy_header(&self) -> String {
        let Endpoints { source: from, destination: to } = self;
        let family = if from.is_ipv4() { "TCP4" } else { "TCP6" };
        format!("PROXY {family} {} {} {} {}\r\n", from.ip(), to.ip(), from.port(), to.port())
    }

    /// The standby's response to a nonce. If `keys` is empty, the signature won't verify.
    pub(super) fn sign(&self, nonce: &Nonce, keys: &[String]) -> Vec<u8> {
        let text = format!("{} {}", self.source, self.destination);
        let key = hmac::Key::new(hmac::HMAC_SHA256, keys.first().map_or(b"", String::as_bytes));
        let mac = hmac::sign(&key, &[nonce, text.as_bytes()].concat());
        [&[text.len() as u8], text.as_bytes(), mac.as_ref()].concat()
    }
}

/// A connection to the app, or to the active `quire run`, has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum HopError {
    /// The active proxy is at its limit.
    #[error("quota exceeded")]
    AtLimit,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Connects to the active `quire run`. Without `forward`, the app has been reached when this returns; with it, one more
/// byte says so.
pub(super) async fn open(
    address: &str,
    forward: Option<u16>,
    sign: impl FnOnce(&Nonce) -> Vec<u8>,
) -> Result<TcpStream, HopError> {
    let (mut stream, mut nonce) = (dial(address).await?, Nonce::default());
    keep_alive(&stream)?;
    let preamble =
        forward.map_or(PREAMBLE_2.to_vec(), |position| [&PREAMBLE_3[..], &position.to_be_bytes()].concat());
    stream.write_all(&preamble).await?;
    let unknown = |_| io::Error::other("it accepts no --forward for that port");
    match stream.read_exact(&mut nonce).await {
        Ok(_) if AT_LIMIT.encode().starts_with(&nonce) => return Err(HopError::AtLimit),
        Ok(_) => stream.write_all(&sign(&nonce)).await?,
        Err(error) if forward.is_some() => return Err(unknown(error).into()),
        Err(error) => return Err(error.into()),
    }
    if forward.is_some() {
        stream.read_u8().await.map_err(unknown)?;
    }
    Ok(stream)
}

/// Whether a connection that begins with these bytes claims to be a standby's.
pub(super) fn is_preamble(start: &[u8]) -> bool {
    start.first() == PREAMBLE_1.first()
}

/// Waits for a connection's first byte, and consumes its preamble if it has one. `None` if that is no known preamble.
pub(super) async fn identify(stream: &mut TcpStream) -> io::Result<Option<Caller>> {
    if !is_preamble(&[peek(stream).await?]) {
        return Ok(Some(Caller::Client));
    }
    let mut preamble = [0; PREAMBLE_1.len()];
    stream.read_exact(&mut preamble).await?;
    Ok(match &preamble {
        PREAMBLE_1 => Some(Caller::OldStandby),
        PREAMBLE_2 => Some(Caller::Standby),
        PREAMBLE_3 => Some(Caller::Forwarding(stream.read_u16().await?)),
        _ => None,
    })
}

/// Requests a client's addresses from a standby. Returns `None` if they aren't authentic.
pub(super) async fn challenge(standby: &mut TcpStream, keys: &[String]) -> io::Result<Option<Endpoints>> {
    let mut nonce = Nonce::default();
    getrandom::fill(&mut nonce).map_err(|error| io::Error::other(error.to_string()))?;
    standby.write_all(&nonce).await?;
    let mut text = vec![0; usize::from(standby.read_u8().await?)];
    let mut mac = [0; 32];
    standby.read_exact(&mut text).await?;
    standby.read_exact(&mut mac).await?;
    let signed = [&nonce[..], &text].concat();
    let verifies = |key: &String| {
        hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), &signed, &mac).is_ok()
    };
    let parse = || {
        let (source, destination) = str::from_utf8(&text).ok()?.split_once(' ')?;
        Some(Endpoints { source: source.parse().ok()?, destination: destination.parse().ok()? })
    };
    Ok(if keys.iter().any(verifies) { parse() } else { None })
}
