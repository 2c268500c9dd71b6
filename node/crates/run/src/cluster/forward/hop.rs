//! The handshake of a connection that a standby forwards to the active `quire run`, version 2.
//!
//! ```text
//! standby → active   "\0quire run 2\n"
//! active → standby   16 random bytes, once it has connected to the app
//! standby → active   u8 length, "SOURCE DESTINATION" of the client's connection, HMAC-SHA256 of nonce and addresses
//! ```
//!
//! The client's bytes follow. Any client can send a preamble, so the addresses are trusted only with a valid MAC, whose
//! key the nodes derive from the cluster key. Otherwise the sender itself counts as the client, as it does in version
//! 1, `"\0quire run 1\n"`, where the client's bytes follow the preamble directly. A `quire run` that only knows version
//! 1 closes the connection at the preamble of version 2.

use ring::hmac;
use std::io;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// No HTTP or TLS connection begins with either preamble.
pub(super) const PREAMBLE_1: &[u8; 13] = b"\0quire run 1\n";
pub(super) const PREAMBLE_2: &[u8; 13] = b"\0quire run 2\n";

pub(super) type Nonce = [u8; 16];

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
