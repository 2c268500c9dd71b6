//! The transport of `quire bench http`: TCP, or TLS over it. A read leaves nothing buffered, so `poll(2)` on the
//! socket is enough to wait for more.

use anyhow::{Context as _, bail};
use quire_node_server::api::server::certificates;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore, SignatureScheme};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// A server's address and TLS configuration.
#[derive(Clone, Debug)]
pub(super) struct ServerAddress {
    /// The URL, including its scheme.
    pub(super) url: String,
    /// `HOST:PORT`.
    pub(super) address: String,
    tls: Option<Arc<ClientConfig>>,
}

impl ServerAddress {
    /// Parses `http://HOST:PORT` or `https://HOST:PORT`. The default scheme is `http`.
    pub(super) fn new(url: &str, cacert: Option<&Path>, insecure: bool) -> anyhow::Result<ServerAddress> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        let address = rest.trim_end_matches('/');
        if address.is_empty() || address.contains('/') || !["http", "https"].contains(&scheme) {
            bail!("--url {url}: give http://HOST:PORT or https://HOST:PORT");
        }
        let tls = match (scheme, cacert) {
            ("http", _) => None,
            (_, None) if !insecure => {
                bail!(
                    "--url {url}: name the certificate of the CA with --cacert, or skip verification with --insecure"
                )
            }
            (_, cacert) => Some(Arc::new(config(cacert.filter(|_| !insecure))?)),
        };
        Ok(ServerAddress { url: format!("{scheme}://{address}"), address: address.to_owned(), tls })
    }

    /// Connects, and completes the TLS handshake. `timeout` applies to each read and write.
    pub(super) fn connect(&self, timeout: Duration) -> anyhow::Result<Stream> {
        let unreachable = || format!("can't reach {}", self.url);
        let mut socket = TcpStream::connect(&self.address).with_context(unreachable)?;
        socket.set_nodelay(true)?;
        socket.set_write_timeout(Some(timeout))?;
        socket.set_read_timeout(Some(timeout))?;
        let Some(config) = &self.tls else { return Ok(Stream { socket, tls: None }) };
        let host = self.address.rsplit_once(':').map_or(&*self.address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(host.to_owned()).with_context(unreachable)?;
        let mut tls = ClientConnection::new(config.clone(), name).with_context(unreachable)?;
        while tls.is_handshaking() {
            tls.complete_io(&mut socket).with_context(unreachable)?;
        }
        Ok(Stream { socket, tls: Some(Box::new(tls)) })
    }
}

/// A TLS configuration that trusts the CA in `cacert`, or any certificate if `cacert` is `None`.
fn config(cacert: Option<&Path>) -> anyhow::Result<ClientConfig> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder =
        ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
    let Some(path) = cacert else {
        let verifier = Arc::new(NoVerifier(provider));
        return Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth());
    };
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        roots.add(certificate).with_context(|| path.display().to_string())?;
    }
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

#[derive(Debug)]
pub(super) struct Stream {
    socket: TcpStream,
    tls: Option<Box<ClientConnection>>,
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Stream {
    pub(super) fn send(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        let Some(tls) = &mut self.tls else { return self.socket.write_all(bytes) };
        tls.writer().write_all(bytes)?;
        while tls.wants_write() {
            tls.write_tls(&mut self.socket)?;
        }
        Ok(())
    }

    /// Reads once from the socket, and appends the plaintext, which may be empty. False at the end of the stream.
    pub(super) fn receive(&mut self, response: &mut Vec<u8>) -> std::io::Result<bool> {
        let mut buffer = [0; 4096];
        let Some(tls) = &mut self.tls else {
            let n = self.socket.read(&mut buffer)?;
            response.extend_from_slice(&buffer[..n]);
            return Ok(n > 0);
        };
        if tls.read_tls(&mut self.socket)? == 0 {
            return Ok(false);
        }
        tls.process_new_packets().map_err(|why| std::io::Error::new(ErrorKind::InvalidData, why))?;
        let before = response.len();
        loop {
            match tls.reader().read(&mut buffer) {
                Ok(0) => return Ok(response.len() > before),
                Ok(n) => response.extend_from_slice(&buffer[..n]),
                Err(why) if why.kind() == ErrorKind::WouldBlock => return Ok(true),
                Err(why) => return Err(why),
            }
        }
    }
}

/// Accepts any certificate.
#[derive(Debug)]
struct NoVerifier(Arc<CryptoProvider>);

impl ServerCertVerifier for NoVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, signed, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, signed, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls() {
        let url = |url: &str, insecure| ServerAddress::new(url, None, insecure).map(|target| target.url);
        for given in ["127.0.0.1:4001", "http://127.0.0.1:4001", "http://127.0.0.1:4001/"] {
            assert_eq!(url(given, false).unwrap(), "http://127.0.0.1:4001");
        }
        assert_eq!(url("https://db.example:4001/", true).unwrap(), "https://db.example:4001");
        for (given, insecure) in
            [("https://a:1", false), ("ftp://a:1", true), ("http://a:1/db", false), ("http://", false)]
        {
            assert!(url(given, insecure).is_err(), "{given}");
        }
    }
}
