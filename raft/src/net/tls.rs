//! Certificates and TLS configuration.
//!
//! From the cluster key every node derives the same Ed25519 CA key, so every node can issue its own leaf certificate,
//! and trusts only certificates issued by a holder of the cluster key. A leaf is issued with a new key at each start
//! and never leaves memory; it names `node-<id>.quire` and `cluster.quire`. A client that knows the peer's id verifies
//! `node-<id>.quire`; a client that joins by address verifies `cluster.quire`. A server demands a certificate and takes
//! the caller's id from its `node-<id>.quire` name.
//!
//! Validity runs from 1975 to 4096: trust rests on the key alone, and a node with a wrong clock (a board without a
//! battery starts in 1980) must still be able to connect. To revoke certificates, rotate the cluster key.
//!
//! TLS 1.3 only, no session resumption, no early data: nothing is ever replayed.

use std::ops::RangeInclusive;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;

use quinn::crypto::rustls::HandshakeData;

use crate::protocol::{alpn_name, parse_alpn_name};
use crate::{ClusterKey, NodeId};

/// The name that every node's certificate has.
pub(crate) const ANY_NODE: &str = "cluster.quire";
/// DER of a PKCS#8 v1 Ed25519 private key, up to the 32 byte seed.
const PKCS8_ED25519: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

/// The name in a node's certificate.
pub(crate) fn node_name(id: NodeId) -> String {
    format!("node-{id}.quire")
}

/// The TLS configurations of one node.
pub(crate) struct Tls {
    pub(crate) server: Arc<rustls::ServerConfig>,
    pub(crate) client: Arc<rustls::ClientConfig>,
    pub(crate) verifier: Arc<dyn ClientCertVerifier>,
}

/// The certificates or the TLS configuration can't be built.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsError {
    #[error(transparent)]
    Certificate(#[from] rcgen::Error),
    #[error(transparent)]
    Config(#[from] rustls::Error),
    #[error(transparent)]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

impl Tls {
    /// Builds the configurations for a node that speaks these protocol versions.
    pub(crate) fn new(key: &ClusterKey, id: NodeId, versions: RangeInclusive<u8>) -> Result<Self, TlsError> {
        let protocols: Vec<_> = versions.rev().map(alpn_name).collect();
        let validity = (rcgen::date_time_ymd(1975, 1, 1), rcgen::date_time_ymd(4096, 1, 1));
        let authority = |seed: [u8; 32]| {
            let mut der = PKCS8_ED25519.to_vec();
            der.extend_from_slice(&seed);
            let ca_key =
                KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(der), &rcgen::PKCS_ED25519);
            let ca_key = ca_key?;
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
            params.distinguished_name.push(DnType::CommonName, "quire cluster");
            (params.not_before, params.not_after) = validity;
            let ca = params.self_signed(&ca_key)?;
            Ok::<_, TlsError>((ca, Issuer::new(params, ca_key)))
        };
        let (_, issuer) = authority(key.ca_seed())?;

        let leaf_key = KeyPair::generate_for(&rcgen::PKCS_ED25519)?;
        let mut params = CertificateParams::new(vec![node_name(id), ANY_NODE.to_string()])?;
        params.distinguished_name.push(DnType::CommonName, node_name(id));
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        (params.not_before, params.not_after) = validity;
        let leaf = params.signed_by(&leaf_key, &issuer)?;

        let chain = vec![leaf.der().clone()];
        let private = || PrivateKeyDer::from(PrivatePkcs8KeyDer::from(leaf_key.serialize_der()));
        let mut roots = rustls::RootCertStore::empty();
        for secret in key.secrets() {
            roots.add(authority(secret.ca_seed())?.0.der().clone())?;
        }
        let roots = Arc::new(roots);
        let provider = Arc::new(rustls::crypto::ring::default_provider());

        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let verifier = verifier.build()?;
        let mut server = rustls::ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(verifier.clone())
            .with_single_cert(chain.clone(), private())?;
        server.alpn_protocols.clone_from(&protocols);
        server.send_tls13_tickets = 0;
        server.max_early_data_size = 0;

        let mut client = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, private())?;
        client.alpn_protocols = protocols;
        client.resumption = rustls::client::Resumption::disabled();
        client.enable_early_data = false;
        Ok(Tls { server: Arc::new(server), client: Arc::new(client), verifier })
    }
}

/// The TLS alert for peers that have no protocol in common.
const NO_APPLICATION_PROTOCOL: u8 = 120;

/// The TLS alerts for a rejected certificate (RFC 8446, section 6.2): `bad_certificate` to `certificate_unknown`,
/// `unknown_ca`, and `decrypt_error`, which rustls sends for a bad signature.
const CERTIFICATE_ALERTS: [u8; 7] = [42, 43, 44, 45, 46, 48, 51];

fn error_code(error: &quinn::ConnectionError) -> Option<quinn::TransportErrorCode> {
    match error {
        quinn::ConnectionError::ConnectionClosed(close) => Some(close.error_code),
        quinn::ConnectionError::TransportError(error) => Some(error.code),
        _ => None,
    }
}

/// Whether a handshake failed because one side rejected the other's certificate.
pub(crate) fn is_certificate_error(error: &quinn::ConnectionError) -> bool {
    CERTIFICATE_ALERTS
        .iter()
        .any(|&alert| error_code(error) == Some(quinn::TransportErrorCode::crypto(alert)))
}

/// Whether a handshake failed because the nodes have no protocol version in common.
pub(crate) fn is_version_mismatch(error: &quinn::ConnectionError) -> bool {
    error_code(error) == Some(quinn::TransportErrorCode::crypto(NO_APPLICATION_PROTOCOL))
}

/// Whether a handshake failed because one side rejected the other's key, cluster or version.
pub(crate) fn is_refusal(error: &quinn::ConnectionError) -> bool {
    // TLS alerts have 256 codes of their own (RFC 9001, section 4.8).
    let first = u64::from(quinn::TransportErrorCode::crypto(0));
    let is_alert = error_code(error).is_some_and(|code| (first..=first + 0xff).contains(&u64::from(code)));
    is_alert || *error == quinn::ConnectionError::VersionMismatch
}

/// Whether the peer ended a handshake because this node's certificate names another node than the one it has dialed.
/// A wrong cluster key causes other alerts.
pub(crate) fn expected_other_node(error: &quinn::ConnectionError) -> bool {
    let bad_certificate = quinn::TransportErrorCode::crypto(rustls::AlertDescription::BadCertificate.into());
    matches!(error, quinn::ConnectionError::ConnectionClosed(close) if close.error_code == bad_certificate)
}

/// The version that both ends of a connection speak.
pub(crate) fn version(connection: &quinn::Connection) -> u8 {
    let data = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    data.and_then(|data| parse_alpn_name(&data.protocol?)).unwrap_or(0)
}

/// The verified certificate of a connection's peer. A node gets a new certificate each time it starts.
pub(crate) fn certificate(connection: &quinn::Connection) -> Option<CertificateDer<'static>> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.first().cloned()
}

/// The node id in a verified peer certificate.
pub(crate) fn node_id_of(cert: &CertificateDer<'_>) -> Option<NodeId> {
    let cert = webpki::EndEntityCert::try_from(cert).ok()?;
    let mut ids =
        cert.valid_dns_names().filter_map(|n| n.strip_prefix("node-")?.strip_suffix(".quire")?.parse().ok());
    let id = ids.next()?;
    // A certificate must name exactly one node.
    if ids.next().is_some() || id == 0 { None } else { Some(id) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_protocol_is_preferred() {
        let tls = Tls::new(&ClusterKey::from_bytes([7; 32]), 42, 9..=10).unwrap();
        assert_eq!(tls.server.alpn_protocols, [&b"quire-raft/10"[..], b"quire-raft/9"]);
        assert_eq!(tls.client.alpn_protocols, tls.server.alpn_protocols);
    }

    #[test]
    fn a_peer_shutdown_is_not_a_refusal() {
        use quinn::{ConnectionError, TransportErrorCode};
        let failed = |code: TransportErrorCode| ConnectionError::TransportError(code.into());
        assert!(is_refusal(&failed(TransportErrorCode::crypto(NO_APPLICATION_PROTOCOL))));
        assert!(is_refusal(&failed(TransportErrorCode::crypto(255))));
        for code in [TransportErrorCode::CONNECTION_REFUSED, TransportErrorCode::APPLICATION_ERROR] {
            assert!(!is_refusal(&failed(code)));
        }
        assert!(!is_refusal(&ConnectionError::TimedOut) && !is_refusal(&ConnectionError::Reset));
    }
}
