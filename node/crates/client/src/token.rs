//! Finds the token of a cluster with `local-auth` on this machine, and hands it only to a server that has just proved to
//! be a node of that cluster ([`quire_node_server::api::token`]). Nothing is cached, as the node may have been replaced by
//! another listener, and the token by a key rotation.

use crate::local_node::{SERVICE_DIR, user_data_dir};
use quire_node_engine::node::local_auth::TOKEN_FILE;
use quire_node_server::api::token::{CHALLENGE, TokenProof};
use quire_node_util::files::directory_from_env;
use quire_node_util::lock::lock;
use quire_node_util::text::hex;
use ring::rand::{SystemRandom, generate};
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read as _};
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use ureq::{Agent, Timeout};

/// The length of a token.
const TOKEN_BYTES: usize = 64;
/// Enough for a signature per secret after many interrupted rotations.
const MAX_PROOF_BYTES: u64 = 64 << 10;

/// The token, and the URL that it may be sent to.
pub struct Login {
    /// The URL of the node that has proved to know the token.
    pub base: String,
    /// The secret itself.
    pub token: String,
}

/// What the clients of one command know about their cluster's token.
#[derive(Debug, Default)]
pub(crate) struct TokenFinder {
    /// Whether a node has asked for the token.
    pub(crate) is_required: AtomicBool,
    /// The file that last had it. Other members name their own files.
    file: Mutex<Option<PathBuf>>,
}

impl TokenFinder {
    /// Returns the token, if this user can read one that the server at `base` proves to know.
    pub(crate) fn find(
        &self,
        agent: &Agent,
        base: &str,
        timeout: Duration,
    ) -> Result<Option<Login>, ureq::Error> {
        let random = generate::<[u8; 16]>(&SystemRandom::new());
        let challenge = hex(&random.map_err(|_| io::Error::other("can't generate random numbers"))?.expose());
        let request = agent.options(format!("{base}/")).header(CHALLENGE, &challenge).config();
        let mut response =
            request.timeout_connect(Some(timeout)).max_redirects(0).build().call().map_err(not_sent)?;
        let Ok(proof) = response.body_mut().with_config().limit(MAX_PROOF_BYTES).read_json::<TokenProof>()
        else {
            return Ok(None);
        };
        let Some(base) = pin(base, proof.address) else { return Ok(None) };
        let directories =
            [directory_from_env("QUIRE_DATA_DIR"), user_data_dir().ok(), Some(SERVICE_DIR.into())];
        let mut last = lock(&self.file);
        let files = [last.clone(), proof.token_file.as_ref().map(PathBuf::from)].into_iter().flatten();
        for file in files.chain(directories.into_iter().flatten().map(|it| it.join(TOKEN_FILE))) {
            if let Some((token, metadata)) = read(&file)
                && proof.proves(&token, &metadata, &challenge)
            {
                *last = Some(file);
                return Ok(Some(Login { base, token }));
            }
        }
        Ok(None)
    }
}

/// Reports a failed challenge as a failure to connect: the request that was to follow is safe to repeat.
fn not_sent(error: ureq::Error) -> ureq::Error {
    use ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    match error {
        ureq::Error::Timeout(_) => ureq::Error::Timeout(Timeout::Connect),
        ureq::Error::Io(io) if matches!(io.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) => {
            ureq::Error::ConnectionFailed
        }
        error => error,
    }
}

/// The URL of the node at `proven`, if `base` names that address. A name may have others too, such as `[::1]` for
/// `localhost`, so it stays only where a certificate vouches for it.
fn pin(base: &str, proven: SocketAddr) -> Option<String> {
    let (scheme, host) = base.split_once("://")?;
    // A connection to 0.0.0.0 goes to loopback.
    let is_host =
        |it: SocketAddr| it.ip() == proven.ip() || it.ip().is_unspecified() && proven.ip().is_loopback();
    let is_named = host.to_socket_addrs().ok()?.any(|it| is_host(it) && it.port() == proven.port());
    is_named.then(|| if scheme == "https" { base.to_owned() } else { format!("http://{proven}") })
}

/// Reads a token. The server may have chosen the path, so this opens no other kind of file, and never blocks.
fn read(path: &Path) -> Option<(String, Metadata)> {
    let mut token = [0; TOKEN_BYTES];
    (path.ends_with(TOKEN_FILE) && path.is_file()).then_some(())?;
    let flags = nix::libc::O_NONBLOCK | nix::libc::O_NOFOLLOW;
    let mut file = File::options().read(true).custom_flags(flags).open(path).ok()?;
    file.read_exact(&mut token).ok()?;
    Some((String::from_utf8(token.into()).ok()?, file.metadata().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_counts_only_for_the_address_that_was_named() {
        let pinned = |base| pin(base, "127.0.0.1:4001".parse().unwrap());
        for base in ["http://127.0.0.1:4001", "http://localhost:4001", "http://0.0.0.0:4001"] {
            assert_eq!(pinned(base).unwrap(), "http://127.0.0.1:4001");
        }
        assert_eq!(pinned("https://localhost:4001").unwrap(), "https://localhost:4001");
        for base in ["http://127.0.0.1:4002", "http://127.0.0.2:4001", "http://[::1]:4001"] {
            assert_eq!(pinned(base), None, "{base}");
        }
    }
}
