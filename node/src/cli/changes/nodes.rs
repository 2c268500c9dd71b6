//! Failover between a cluster's nodes, for a command that runs as long as one of them is reachable.
//!
//! The command reads `/nodes` once a minute to learn of new members. It uses only members with the same URL scheme as
//! the first node, so that it never sends a password for HTTPS in the clear.

use crate::args::ClientArgs;
use crate::cli::client::{Client, check, describe_error, error_message, unauthorized_message};
use crate::cli::shell::visible;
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
    client: Client,
    addresses: Vec<String>,
    /// How many addresses at the start of `addresses` were given by the user.
    named: usize,
    current: usize,
    discovered_at: Option<Instant>,
    checked_at: Option<Instant>,
    /// Whether the warning about waiting was printed.
    has_warned: bool,
}

impl FeedNodes {
    /// Parses the comma-separated node addresses of `--http-addr`.
    pub(super) fn from_args(args: &ClientArgs) -> anyhow::Result<FeedNodes> {
        let mut named = args.http_addr.split(',');
        let first = named.next().unwrap_or_default().to_owned();
        let client = Client::with(&ClientArgs { http_addr: first, ..args.clone() })?;
        let mut addresses = vec![client.address().to_owned()];
        for address in named {
            check(address)?;
            addresses.push(client.at(address).address().to_owned());
        }
        let named = addresses.len();
        Ok(FeedNodes {
            client,
            addresses,
            named,
            current: 0,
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
        let (mut tries, mut final_error) = (0, None);
        loop {
            let refused = match send(&self.client) {
                Ok(done) => {
                    self.discover();
                    return Ok(done);
                }
                Err(refused) => refused,
            };
            self.next_node();
            tries += 1;
            let is_round_complete = tries % self.addresses.len() == 0;
            let why = refused.why.clone();
            final_error = final_error.or(Some(refused).filter(FollowError::is_final));
            if is_round_complete {
                match final_error {
                    Some(refused) => return Err(refused),
                    None => self.wait(&why),
                }
            }
        }
    }

    /// Switches to the next node.
    pub(super) fn next_node(&mut self) {
        self.current = (self.current + 1) % self.addresses.len();
        self.client = self.client.at(&self.addresses[self.current]);
    }

    pub(super) fn address(&self) -> &str {
        self.client.address()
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
        let Some(members) = self.client.members() else { return };
        let current = self.client.address();
        self.addresses.truncate(self.named);
        for address in members {
            if !self.addresses.contains(&address) {
                self.addresses.push(address);
            }
        }
        self.current = self.addresses.iter().position(|address| address == current).unwrap_or(0);
    }

    /// The id of the node that gets the next request; empty if the user may not read it.
    pub(super) fn id(&self) -> String {
        let status = self.client.get("/status?key=store.node_id");
        status.ok().and_then(|id| Some(id.as_str()?.to_owned())).unwrap_or_default()
    }

    /// Whether the current node has no leader, and so can't have new transactions.
    pub(super) fn is_leaderless(&mut self) -> bool {
        if self.checked_at.is_some_and(|checked_at| checked_at.elapsed() < LEADER_CHECK_INTERVAL) {
            return false;
        }
        self.checked_at = Some(Instant::now());
        let response = self.client.fetch("/readyz", REQUEST_TIMEOUT);
        response
            .is_ok_and(|response| response.status() == 503 && error_message(response).contains("[-]leader"))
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

/// Rejects the response of a node that has ignored a request for exact values.
pub(super) fn check_exact(
    client: &Client,
    response: Response<Body>,
    exact: bool,
) -> Result<Response<Body>, FollowError> {
    if exact && !response.headers().contains_key("x-quire-exact") {
        let why = format!("{} runs a version of Quire without --exact: upgrade it", client.address());
        return Err(FollowError { status: Some(400), why });
    }
    Ok(response)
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
        401 => Err(FollowError { status: Some(status), why: unauthorized_message(address) }),
        _ => {
            Err(FollowError { status: Some(status), why: format!("{address}: {}", error_message(response)) })
        }
    }
}
