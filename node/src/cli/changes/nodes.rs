//! Failover between a cluster's nodes, for a command that runs as long as one of them is reachable.
//!
//! The command reads `/nodes` once a minute to learn of new members. It uses only members with the same URL scheme as
//! the first node, so that it never sends a password for HTTPS in the clear.

use crate::args::ClientArgs;
use quire_node_client::failover::Failover;
use quire_node_client::{Client, describe_error, error_message};
use quire_node_server::health::readiness::lacks_leader;
use quire_node_util::escape::visible;
use serde_json::Value;
use std::thread::sleep;
use std::time::{Duration, Instant};
use ureq::{Body, http::Response};

/// Delay after each round in which every node refused or failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout of a short request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between two requests for `/nodes`.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between two checks whether a node has a leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A refusal or a failed request.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub(super) struct FollowError {
    /// The HTTP status, if the node responded.
    pub(super) status: Option<u16>,
    pub(super) why: String,
}

impl FollowError {
    /// Whether the error is permanent, so that a retry would get the same response.
    fn is_final(&self) -> bool {
        self.status.is_some_and(|status| (400..500).contains(&status) && status != 408 && status != 429)
    }
}

/// The known nodes. Each request goes to one of them.
#[derive(Clone, Debug)]
pub(super) struct FeedNodes {
    nodes: Failover,
    discovered_at: Option<Instant>,
    checked_at: Option<Instant>,
    /// Whether the warning about waiting was printed.
    has_warned: bool,
}

impl FeedNodes {
    /// Parses the comma-separated node addresses of `--http-addr`.
    pub(super) fn from_args(args: &ClientArgs) -> anyhow::Result<FeedNodes> {
        Ok(FeedNodes {
            nodes: Failover::new(args)?,
            discovered_at: None,
            checked_at: None,
            has_warned: false,
        })
    }

    /// Tries the nodes in turn until a request succeeds. Fails after a full round in which any node returned a
    /// permanent error. Prints a warning once while it waits.
    pub(super) fn request<T>(
        &mut self,
        send: impl Fn(&Client) -> Result<T, FollowError>,
    ) -> Result<T, FollowError> {
        loop {
            let mut final_error = None;
            let sent = self.nodes.on_any(|client| {
                send(client).map_err(|refused| {
                    let why = refused.why.clone();
                    final_error = final_error.take().or(Some(refused).filter(FollowError::is_final));
                    why
                })
            });
            match (sent, final_error) {
                (Ok(done), _) => {
                    self.discover();
                    return Ok(done);
                }
                (Err(_), Some(refused)) => return Err(refused),
                (Err(why), None) => self.wait(&why),
            }
        }
    }

    /// Switches to the next node.
    pub(super) fn next_node(&mut self) {
        self.nodes.next_node();
    }

    pub(super) fn address(&self) -> &str {
        self.nodes.client.address()
    }

    /// Records that the wait is over, so that the next wait prints a warning again.
    pub(super) fn record_progress(&mut self) {
        self.has_warned = false;
        self.discover();
    }

    pub(super) fn wait(&mut self, why: &str) {
        if !std::mem::replace(&mut self.has_warned, true) {
            eprintln!("quire: {}; waiting for an available node", visible(why));
        }
        sleep(RETRY_DELAY);
    }

    /// Refreshes the node addresses from `/nodes` once a minute. Keeps the old addresses if the request fails.
    fn discover(&mut self) {
        if self.discovered_at.is_some_and(|discovered_at| discovered_at.elapsed() < DISCOVERY_INTERVAL) {
            return;
        }
        self.discovered_at = Some(Instant::now());
        self.nodes.discover();
    }

    /// The id of the node that gets the next request; empty if the user may not read it.
    pub(super) fn id(&self) -> String {
        let status = self.nodes.client.get("/status?key=store.node_id");
        status.ok().and_then(|id| Some(id.as_str()?.to_owned())).unwrap_or_default()
    }

    /// Whether the current node has no leader, and so can't have new transactions.
    pub(super) fn is_leaderless(&mut self) -> bool {
        if self.checked_at.is_some_and(|checked_at| checked_at.elapsed() < LEADER_CHECK_INTERVAL) {
            return false;
        }
        self.checked_at = Some(Instant::now());
        let response = self.nodes.client.fetch("/readyz", REQUEST_TIMEOUT);
        response.is_ok_and(|response| response.status() == 503 && lacks_leader(&error_message(response)))
    }

    pub(super) fn post(&mut self, path: &str, body: &Value) -> Result<Value, FollowError> {
        let body = body.to_string();
        self.request(|client| {
            let mut response = check_response(client, client.send(path, &body, REQUEST_TIMEOUT))?;
            let response: Result<Value, _> = response.body_mut().read_json();
            let response = response.map_err(|why| FollowError { status: None, why: describe_error(&why) })?;
            // For example, the error of a statement that a change of leader interrupted.
            let failed = response["error"].as_str().or(response["results"][0]["error"].as_str());
            match failed {
                Some(why) => Err(FollowError { status: None, why: format!("{}: {why}", client.address()) }),
                None => Ok(response),
            }
        })
    }
}

/// Returns the response if its status is 2xx, and otherwise its error.
pub(super) fn check_response(
    client: &Client,
    response: Result<Response<Body>, ureq::Error>,
) -> Result<Response<Body>, FollowError> {
    let address = client.address();
    let response = response.map_err(|why| FollowError {
        status: None,
        why: format!("{address} is not responding ({})", describe_error(&why)),
    })?;
    let status = response.status().as_u16();
    match status {
        200..300 => Ok(response),
        401 => Err(FollowError { status: Some(status), why: client.unauthorized_message() }),
        _ => {
            Err(FollowError { status: Some(status), why: format!("{address}: {}", error_message(response)) })
        }
    }
}
