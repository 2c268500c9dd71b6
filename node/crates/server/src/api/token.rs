//! The token of the setting `local-auth` in HTTP. A request gives it as `Authorization: Bearer TOKEN`, or as the password of
//! any user name, and then has all permissions.
//!
//! A command that has found the token in a file must not send it to anybody but the cluster's nodes: another user may
//! listen on the port of a node that is down. So it first sends `OPTIONS` with a random [`CHALLENGE`], and the node returns
//! a [`TokenProof`]. The proof covers the address at which the node has accepted that connection, so it is of no use to a
//! server that relays the challenge.
//!
//! All machines have the same loopback addresses, so a proof for one of those also covers the machine, in two ways. The boot
//! id also works with a copy of the token's file. But in a system container, a hardened
//! service sees another boot id than commands do. So a second signature covers the identity of that file.

use super::{server::Remote, users};
use axum::Json;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use quire_node_engine::node::Node;
use quire_node_engine::node::local_auth::{TOKEN_FILE, file_id};
use quire_node_util::process::boot_id;
use quire_node_util::text::hex;
use ring::digest::{SHA256, digest};
use ring::hmac;
use serde::{Deserialize, Serialize};
use std::fs::Metadata;
use std::net::SocketAddr;

/// The header of a 401 response that says that the token is accepted.
pub const ACCEPTS_TOKEN: &str = "x-quire-local-auth";
/// The header that requests a [`TokenProof`].
pub const CHALLENGE: &str = "x-quire-challenge";
/// The user name that commands send with the token, and that the audit log and the console show.
pub const TOKEN_USER: &str = "token";

/// Proves that a node knows the token, without revealing it.
#[derive(Debug, Serialize, Deserialize)]
pub struct TokenProof {
    /// The node's end of the connection.
    pub address: SocketAddr,
    /// Where the node has stored the token.
    pub token_file: Option<String>,
    /// One for each token that the node accepts, and each way to identify its machine.
    signatures: Vec<String>,
}

impl TokenProof {
    /// Whether a node that accepts this token, which was read from `file`, has responded to this challenge.
    pub fn proves(&self, token: &str, file: &Metadata, challenge: &str) -> bool {
        let machines = machine_ids(self.address, Some(file_id(file)));
        machines.iter().any(|machine| {
            self.signatures.contains(&sign(token, challenge.as_bytes(), self.address, machine))
        })
    }
}

fn machine_ids(address: SocketAddr, file_id: Option<String>) -> Vec<String> {
    if !address.ip().is_loopback() {
        return vec![String::new()];
    }
    [boot_id().unwrap_or_default()].into_iter().chain(file_id).collect()
}

fn sign(token: &str, challenge: &[u8], address: SocketAddr, machine: &str) -> String {
    let subject = format!("quire token proof v1\0{address}\0{machine}\0");
    let key = hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes());
    hex(hmac::sign(&key, &[subject.as_bytes(), challenge].concat()).as_ref())
}

/// The response to `OPTIONS`.
pub(super) fn respond_to_options(node: &Node, request: &Parts) -> Response {
    let tokens = node.local_auth.tokens().borrow().clone();
    let challenge = request.headers.get(CHALLENGE).filter(|_| !tokens.is_empty());
    let Some((challenge, Remote { local, .. })) = challenge.zip(request.extensions.get()) else {
        return StatusCode::OK.into_response();
    };
    let address = SocketAddr::new(local.ip().to_canonical(), local.port());
    let token_file = std::path::absolute(node.config().data_dir.join(TOKEN_FILE)).ok();
    let mut signatures = Vec::new();
    for machine in machine_ids(address, node.local_auth.file_id()) {
        signatures.extend(tokens.iter().map(|token| sign(token, challenge.as_bytes(), address, &machine)));
    }
    Json(TokenProof {
        address,
        token_file: token_file.and_then(|path| Some(path.to_str()?.to_owned())),
        signatures,
    })
    .into_response()
}

/// Whether a request has a token that this node accepts.
pub(super) fn is_given(node: &Node, headers: &HeaderMap) -> bool {
    let Some(value) = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()) else {
        return false;
    };
    let bearer = value.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    let given = bearer.map(|(_, token)| token.to_owned()).or_else(|| Some(users::credentials(value)?.1));
    // Timing may reveal where two digests differ, but nothing about the token.
    let hash = |token: &str| digest(&SHA256, token.trim().as_bytes());
    let tokens = node.local_auth.tokens();
    given.is_some_and(|given| tokens.borrow().iter().any(|it| hash(it).as_ref() == hash(&given).as_ref()))
}
