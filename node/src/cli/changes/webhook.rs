//! `quire changes --to URL`: posts each transaction in the envelope of rqlite's change data capture.
//!
//! ```text
//! {"service_id":"app","node_id":"1","payload":[{"index":1207,"commit_timestamp":1777630830123,"events":[…]}]}
//! ```
//!
//! The receiver acknowledges a request with any 2xx status; otherwise the command retries it. The command stores each
//! acknowledged position in the cluster ([`super::position`]) before it sends the next request. So a restarted command
//! repeats at most the last request. After a 413, it halves the size of its requests.

use super::batch::{Payload, PendingLines};
use super::lines::LineHead;
use super::position::Position;
use anyhow::{Context as _, ensure};
use quire_node_client::describe_error;
use quire_node_server::webhook::{PostError, WebhookClient};
use quire_node_util::backoff::doubled;
use quire_node_util::text::hex;
use ring::hmac;
use serde_json::json;
use std::path::Path;
use std::sync::mpsc::Receiver;
use std::thread::sleep;
use std::time::Duration;
use ureq::http::StatusCode;
use url::Url;

/// Timeout of each phase of a request to the receiver.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Bounds of the exponential backoff between attempts.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// The largest body, unless a single event is larger. By default, Express accepts 100 KiB and nginx 1 MiB.
const MAX_BODY_BYTES: usize = 100_000;
/// After this many entries, the command stores the position even if it had nothing to send.
const IDLE_STORE_ENTRIES: u64 = 100;

/// A line's parsed fields, and the line to send.
pub(super) type Delivery = (LineHead, Vec<u8>);

pub(super) struct Webhook {
    client: WebhookClient,
    secret: Option<hmac::Key>,
    /// The JSON of the envelope that precedes the payload.
    envelope_prefix: Vec<u8>,
}

/// Parses an HTTP URL.
pub(super) fn url(text: &str) -> anyhow::Result<Url> {
    let url: Url = text.parse().with_context(|| format!("{text:?} is not a valid URL"))?;
    ensure!(matches!(url.scheme(), "http" | "https"), "{text:?}: changes are sent to https://… or http://…");
    Ok(url)
}

impl Webhook {
    /// Creates a webhook whose envelopes name `database` and `node`.
    pub(super) fn new(
        url: Url,
        secret: Option<&Path>,
        database: &str,
        node: &str,
    ) -> anyhow::Result<Webhook> {
        let (database, node) = (json!(database), json!(node));
        let envelope_prefix =
            format!("{{\"service_id\":{database},\"node_id\":{node},\"payload\":[").into_bytes();
        Ok(Webhook {
            client: WebhookClient::new(url, REQUEST_TIMEOUT),
            secret: secret.map(key).transpose()?,
            envelope_prefix,
        })
    }

    /// Sends the queued lines, and stores the position after each request. Returns once the channel is closed.
    pub(super) fn send(&self, lines: &Receiver<Delivery>, position: &mut Position) -> anyhow::Result<()> {
        let (mut pending, mut limit) =
            (PendingLines::default(), MAX_BODY_BYTES.saturating_sub(self.envelope_prefix.len()));
        loop {
            if pending.is_empty() {
                let Ok((head, line)) = lines.recv() else { return Ok(()) };
                pending.push(head, &line)?;
            }
            while pending.bytes < limit
                && let Ok((head, line)) = lines.try_recv()
            {
                pending.push(head, &line)?;
            }
            let payload = pending.peek(limit);
            let has_events = !payload.json.is_empty();
            if has_events && !self.deliver(&payload) {
                limit = payload.json.len() / 2;
                continue;
            }
            pending.pop(&payload);
            let is_due =
                |index: &u64| has_events || position.at.is_none_or(|at| *index >= at + IDLE_STORE_ENTRIES);
            if let Some(index) = payload.complete.filter(is_due) {
                position.store(index)?;
            }
        }
    }

    /// Retries a request until the receiver acknowledges it. Returns false if the payload is too large and can be
    /// split.
    fn deliver(&self, payload: &Payload) -> bool {
        let body = [&self.envelope_prefix, &payload.json, &b"]}"[..]].concat();
        let (mut backoff, mut reported) = (MIN_BACKOFF, None);
        let signature = self.secret.as_ref().map(|secret| ("x-quire-signature", signature(secret, &body)));
        while let Err(why) = self.client.post(&body, signature.clone()) {
            let is_too_large = matches!(why, PostError::Status { status: StatusCode::PAYLOAD_TOO_LARGE, .. });
            if is_too_large && payload.events > 1 {
                return false;
            }
            if reported.replace(is_too_large) != Some(is_too_large) {
                let origin = self.client.origin();
                let why = match why {
                    PostError::Unreachable(error) => {
                        format!("is not responding ({})", describe_error(&error))
                    }
                    why => why.to_string(),
                };
                match is_too_large {
                    true => eprintln!(
                        "quire: {origin} {why} to a single event of entry {}, which can't be split: raise its body \
                         limit to {} bytes or more; retrying until then",
                        payload.index,
                        body.len()
                    ),
                    false => {
                        eprintln!("quire: {origin} {why}; retrying until it accepts the changes")
                    }
                }
            }
            sleep(backoff);
            backoff = doubled(backoff, MAX_BACKOFF);
        }
        true
    }
}

/// Reads the signing key from a file, without trailing whitespace.
fn key(file: &Path) -> anyhow::Result<hmac::Key> {
    let secret = quire_node_util::text::read_bytes(file).with_context(|| file.display().to_string())?;
    let secret = secret.trim_ascii_end();
    ensure!(!secret.is_empty(), "{}: the secret file is empty", file.display());
    if matches!(secret, [b'"', .., b'"'] | [b'\'', .., b'\'']) {
        eprintln!("quire: {}: the quotes count as part of the secret", file.display());
    }
    Ok(hmac::Key::new(hmac::HMAC_SHA256, secret))
}

/// A signature in the format of GitHub's webhooks.
fn signature(key: &hmac::Key, body: &[u8]) -> String {
    format!("sha256={}", hex(hmac::sign(key, body).as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_signed_as_github_does() {
        // The example of GitHub's documentation.
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"It's a Secret to Everybody");
        let expected = "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17";
        assert_eq!(signature(&key, b"Hello, World!"), expected);
    }

    #[test]
    fn the_envelope_names_the_database_and_the_node() {
        let webhook = Webhook::new(url("https://example.org/x").unwrap(), None, "app", "1").unwrap();
        assert_eq!(webhook.envelope_prefix, br#"{"service_id":"app","node_id":"1","payload":["#);
    }

    #[test]
    fn other_schemes_are_refused() {
        assert!(super::url("ftp://example.org").unwrap_err().to_string().contains("https://"));
    }
}
