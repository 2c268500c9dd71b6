//! Authentication: a peer without the cluster key gets no response, a peer with it can't impersonate another, and
//! malformed data closes only its sender's connection.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use quinn::crypto::rustls::QuicClientConfig;
use quire_raft::*;
use rustls::DigitallySignedStruct;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use crate::common::*;

const ALPN: &str = "quire-raft/9";

/// Accepts any server certificate.
#[derive(Debug)]
struct AcceptAnyServer;

impl ServerCertVerifier for AcceptAnyServer {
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
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        vec![rustls::SignatureScheme::ED25519, rustls::SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

/// The certificate that a client presents.
enum Credential {
    Nothing,
    /// A self-signed certificate.
    Own(&'static str),
    /// A certificate from this CA, for these names, valid between these years.
    Issued(Ca, Vec<&'static str>, (i32, i32)),
    /// A node's real certificate, without its private key.
    Borrowed(Vec<u8>),
}

enum Ca {
    /// As `raft/src/key.rs` derives it from this key.
    Cluster([u8; 32]),
    /// A CA with the cluster's name and a different key.
    SameName,
    /// A cluster leaf certificate that is used as a CA.
    Leaf,
}

const ALWAYS_VALID: (i32, i32) = (1975, 4096);

fn issued(name: &'static str) -> Credential {
    Credential::Issued(Ca::Cluster(KEY), vec![name, "cluster.quire"], ALWAYS_VALID)
}

fn client(credential: Credential, alpn: &str) -> quinn::Endpoint {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServer));
    let leaf_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let named = |names: &[&str]| {
        rcgen::CertificateParams::new(names.iter().map(|name| name.to_string()).collect::<Vec<_>>()).unwrap()
    };
    let chain = match credential {
        Credential::Nothing => Vec::new(),
        Credential::Own(name) => vec![named(&[name]).self_signed(&leaf_key).unwrap().der().clone()],
        Credential::Borrowed(leaf) => vec![leaf.into()],
        Credential::Issued(issuer, names, (from, to)) => {
            let mut params = named(&names);
            (params.not_before, params.not_after) =
                (rcgen::date_time_ymd(from, 1, 1), rcgen::date_time_ymd(to, 1, 1));
            let sign = |params: &rcgen::CertificateParams, ca, ca_key| {
                params.signed_by(&leaf_key, &rcgen::Issuer::new(ca, ca_key)).unwrap().der().clone()
            };
            match issuer {
                Ca::Cluster(key) => {
                    let (ca, ca_key) = ca(key);
                    vec![sign(&params, ca, ca_key)]
                }
                Ca::SameName => {
                    let own = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
                    vec![sign(&params, ca(KEY).0, own)]
                }
                Ca::Leaf => {
                    let (ca, ca_key) = ca(KEY);
                    let middle_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
                    let mut middle = named(&["node-9.quire"]);
                    middle.distinguished_name.push(rcgen::DnType::CommonName, "node-9.quire");
                    let signed = middle.signed_by(&middle_key, &rcgen::Issuer::new(ca, ca_key)).unwrap();
                    let signed = signed.der().clone();
                    vec![sign(&params, middle, middle_key), signed]
                }
            }
        }
    };
    let mut tls = if chain.is_empty() {
        builder.with_no_client_auth()
    } else {
        // Not by `with_client_auth_cert`, which refuses a key that isn't the certificate's.
        let key = rustls::crypto::ring::sign::any_eddsa_type(&leaf_key.serialize_der().into()).unwrap();
        builder.with_client_cert_resolver(Arc::new(Always(Arc::new(rustls::sign::CertifiedKey::new(
            chain, key,
        )))))
    };
    tls.alpn_protocols = vec![alpn.as_bytes().to_vec()];
    let crypto = QuicClientConfig::try_from(tls).unwrap();
    let mut endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(crypto)));
    endpoint
}

#[derive(Debug)]
struct Always(Arc<rustls::sign::CertifiedKey>);

impl rustls::client::ResolvesClientCert for Always {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<rustls::sign::CertifiedKey>> {
        Some(self.0.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn ca(key: [u8; 32]) -> (rcgen::CertificateParams, rcgen::KeyPair) {
    struct Len;
    impl ring::hkdf::KeyType for Len {
        fn len(&self) -> usize {
            32
        }
    }
    let prk = ring::hkdf::Salt::new(ring::hkdf::HKDF_SHA256, b"quire cluster key v1").extract(&key);
    let mut seed = [0; 32];
    prk.expand(&[b"ca ed25519 seed"], Len).unwrap().fill(&mut seed).unwrap();
    let mut der =
        vec![0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];
    der.extend(seed);
    let der = rustls::pki_types::PrivatePkcs8KeyDer::from(der);
    let ca_key = rcgen::KeyPair::from_pkcs8_der_and_sign_algo(&der, &rcgen::PKCS_ED25519).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
    params.distinguished_name.push(rcgen::DnType::CommonName, "quire cluster");
    (params, ca_key)
}

/// Sends a stream and returns what comes back.
async fn send(endpoint: &quinn::Endpoint, addr: SocketAddr, bytes: &[u8]) -> Result<Vec<u8>, String> {
    let connection = endpoint.connect(addr, "cluster.quire").unwrap().await.map_err(|e| e.to_string())?;
    let (mut tx, mut rx) = connection.open_bi().await.map_err(|e| e.to_string())?;
    tx.write_all(bytes).await.map_err(|e| e.to_string())?;
    let _ = tx.finish();
    match tokio::time::timeout(TEST_TIMEOUT, rx.read_to_end(1 << 20)).await {
        Ok(Ok(reply)) if !reply.is_empty() => Ok(reply),
        Ok(_) => Err(connection.closed().await.to_string()),
        Err(e) => Err(e.to_string()),
    }
}

/// Makes a call as the member `from`. Returns the response's frame.
pub(crate) async fn call(from: NodeId, to: SocketAddr, body: &[u8]) -> Vec<u8> {
    let name = format!("node-{from}.quire").leak();
    send(&client(issued(name), ALPN), to, &stream(1, from, body)).await.unwrap().split_off(4)
}

/// A stream of this kind with one frame, from a node without an incarnation.
fn stream(kind: u8, from: u64, body: &[u8]) -> Vec<u8> {
    [&[kind][..], &from.to_le_bytes(), &[0; 8], &(body.len() as u32).to_le_bytes(), body].concat()
}

fn request(from: u64, body: &[u8]) -> Vec<u8> {
    stream(3, from, body)
}

/// Another cluster can have the same key and node ids, but its nodes have different entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_incarnation_gets_no_entry_and_no_response() {
    let tmp = tempfile::tempdir().unwrap();
    let nodes = steady_cluster(tmp.path()).await;
    let at = leader(&nodes).await;
    let (lead, other, stranger) = (&nodes[at], &nodes[(at + 1) % 3], &nodes[(at + 2) % 3]);
    let of = |number| Participation { incarnation: Incarnation::decode(number), ..Participation::OPEN };
    lead.raft.set_participation(of(7));
    propose(&rafts(&nodes), Bytes::from_static(b"first")).await;
    for refusing in [Participation::default(), of(8)] {
        stranger.raft.set_participation(Participation { may_campaign: false, ..refusing });
        let ping = lead.raft.request(stranger.id, Bytes::from_static(b"ping"), TEST_TIMEOUT).await;
        assert_eq!(matches!(ping, Err(RequestError::Foreign)), refusing.is_open, "{ping:?}");
    }
    let at = lead.raft.propose(Bytes::from_static(b"second")).await.unwrap();
    until("a node without an incarnation has the entry", || other.raft.has_entry(at)).await;
    assert!(!stranger.raft.has_entry(at));
    stranger.raft.set_participation(of(7));
    converge(&nodes, at.index).await;
    for node in &nodes {
        node.raft.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_holders_of_the_key_get_a_response() {
    let tmp = tempfile::tempdir().unwrap();
    let node = Node::start(1, tmp.path()).await;
    node.raft.initialize(BTreeMap::from([(1, node.peer())])).await.unwrap();
    until("node 1 leads", || node.raft.status().state == ServerState::Leader).await;
    let good = request(9, b"ping");

    let newest = client(issued("node-9.quire"), "quire-raft/10");
    let nine = client(issued("node-9.quire"), ALPN);
    for endpoint in [&newest, &nine] {
        let reply = send(endpoint, node.addr, &good).await.unwrap();
        assert_eq!(&reply[12..], b"gnip", "the test speaks the protocol");
    }
    // Any peer can obtain a node's certificate, but it is useless without the private key.
    let connection = nine.connect(node.addr, "cluster.quire").unwrap().await.unwrap();
    let theirs = connection.peer_identity().unwrap().downcast::<Vec<CertificateDer<'static>>>().unwrap();
    drop(connection);

    let cluster = |names: &[&'static str], valid| Credential::Issued(Ca::Cluster(KEY), names.to_vec(), valid);
    for (what, credential, alpn) in [
        ("no certificate", Credential::Nothing, ALPN),
        ("a certificate of its own", Credential::Own("node-9.quire"), ALPN),
        (
            "another cluster's key",
            Credential::Issued(Ca::Cluster([1; 32]), vec!["node-9.quire", "cluster.quire"], ALWAYS_VALID),
            ALPN,
        ),
        ("a CA of the same name", Credential::Issued(Ca::SameName, vec!["node-9.quire"], ALWAYS_VALID), ALPN),
        ("a leaf that signs", Credential::Issued(Ca::Leaf, vec!["node-9.quire"], ALWAYS_VALID), ALPN),
        ("an expired certificate", cluster(&["node-9.quire"], (1975, 2001)), ALPN),
        ("one that isn't valid yet", cluster(&["node-9.quire"], (4000, 4096)), ALPN),
        ("one that names no node", cluster(&["example.org"], ALWAYS_VALID), ALPN),
        ("one that names two", cluster(&["node-9.quire", "node-8.quire"], ALWAYS_VALID), ALPN),
        ("one that names node 0", cluster(&["node-0.quire"], ALWAYS_VALID), ALPN),
        ("the node's own certificate, without its key", Credential::Borrowed(theirs[0].to_vec()), ALPN),
        ("an older protocol version", issued("node-9.quire"), "quire-raft/8"),
        ("a newer protocol version", issued("node-9.quire"), "quire-raft/99"),
        ("another protocol", issued("node-9.quire"), "h3"),
    ] {
        let reply = send(&client(credential, alpn), node.addr, &good).await;
        assert!(reply.is_err(), "{what}: {reply:?}");
    }
    // The right CA, but another node's name in the stream: nothing of it is read.
    let reply = send(&nine, node.addr, &request(1, b"ping")).await;
    assert!(reply.as_ref().is_err_and(|why| why.contains("malformed")), "{reply:?}");
    assert_eq!(
        node.echo.handled.load(std::sync::atomic::Ordering::Relaxed),
        2,
        "only those two requests came through to a handler"
    );

    // A node with another key is refused too.
    let mut other = config(2, &tmp.path().join("other"), any_port());
    other.key = ClusterKey::from_bytes([1; 32]);
    let other = start_with(other, Arc::default()).await.unwrap();
    let refused =
        other.raft.request_addr(&node.addr.to_string(), Bytes::from_static(b"hi"), TEST_TIMEOUT).await;
    assert!(matches!(refused, Err(RequestError::KeyMismatch(_))), "{refused:?}");
    other.raft.shutdown().await;
    node.raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impostors_and_garbage_lose_their_connection_only() {
    let tmp = tempfile::tempdir().unwrap();
    let node = Node::start(1, tmp.path()).await;
    node.raft.initialize(BTreeMap::from([(1, node.peer())])).await.unwrap();
    until("node 1 leads", || node.raft.status().state == ServerState::Leader).await;
    let term = node.raft.status().term;
    let bystander = client(issued("node-8.quire"), ALPN);
    let steady = bystander.connect(node.addr, "cluster.quire").unwrap().await.unwrap();

    let nine = || client(issued("node-9.quire"), ALPN);
    let frame = |kind: u8, body: &[u8]| stream(kind, 9, body);
    // A vote request for a high term, in the name of node 3.
    let mut vote = vec![2];
    vote.extend(1000u64.to_le_bytes());
    vote.extend(3u64.to_le_bytes());
    vote.extend([0, 0, 0]);
    let mut huge = frame(3, b"");
    let at = huge.len() - 4;
    huge[at..].copy_from_slice(&u32::MAX.to_le_bytes());
    let mut append = vec![];
    append.extend(7u64.to_le_bytes());
    append.extend(9u64.to_le_bytes());
    append.extend([1, 0, 0]);
    append.extend(u32::MAX.to_le_bytes());
    for (what, bytes) in [
        ("another's name in the hello", request(8, b"ping")),
        ("another's name in a vote", frame(1, &vote)),
        ("an unknown stream kind", frame(77, b"abc")),
        ("an unknown call", frame(1, &[200, 1, 2])),
        ("an empty call", frame(1, b"")),
        ("a frame beyond all limits", huge),
        ("an append with four billion entries", frame(1, &[&[1], &append[..]].concat())),
        ("a truncated append", frame(1, &[&[1], &append[..10]].concat())),
        ("a malformed packed append", frame(6, &[200; 10])),
    ] {
        let reply = send(&nine(), node.addr, &bytes).await;
        assert!(reply.as_ref().is_err_and(|e| e.contains("malformed")), "{what}: {reply:?}");
    }
    assert_eq!(node.raft.status().term, term);
    assert!(steady.close_reason().is_none(), "a bystander lost its connection");
    node.raft.propose(Bytes::from_static(b"still here")).await.unwrap();
    node.raft.shutdown().await;
}
