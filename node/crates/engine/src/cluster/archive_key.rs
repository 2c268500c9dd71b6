//! Checks that every member could write an encrypted archive, before the cluster begins one. A leader with another key
//! would start it with a key that the others lack.

use super::client::call;
use super::message::{PeerRequest, PeerResponse};
use crate::node::Node;
use futures_util::future::join_all;
use quire_node_archive::key::{ArchiveKeys, KEY_VARIABLE};
use quire_node_archive::url::{is_encrypted, store_url};
use std::sync::Arc;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The response to [`PeerRequest::ArchiveKey`].
pub(super) fn serve() -> PeerResponse {
    let keys = ArchiveKeys::from_env().map_err(|why| why.to_string());
    PeerResponse::ArchiveKey(keys.map(|keys| keys.first().fingerprint().to_owned()))
}

fn logged_url(node: &Node) -> Option<String> {
    node.settings().cluster().borrow().archive_url().map(str::to_owned)
}

/// Whether a switch to this URL begins an encrypted archive. Fails if the prefix seems to be a mistake.
pub(super) fn begins_encryption(node: &Node, url: &str) -> Result<bool, String> {
    let Some(current) = logged_url(node) else { return Ok(is_encrypted(url)) };
    let location = |url: &str| store_url(url).trim_end_matches('/').to_owned();
    let why = match (is_encrypted(&current), is_encrypted(url)) {
        (true, false) => "the nodes would upload all data in plain: put age+ before the URL",
        // All uploads would fail, and the archive would be marked as out of date.
        (false, true) if location(&current) == location(url) => {
            "a plain archive can't become encrypted: give the new one another path"
        }
        _ => return Ok(is_encrypted(url) && current != url),
    };
    Err(format!("{why}. If this URL is right, run `quire config unset archive` first"))
}

/// Fails unless all members have the same first key. A sole voter, such as the survivor of a pair, may leave an
/// encrypted archive without the members that don't respond. One that returns without the key reports that.
pub(super) async fn check_members(node: &Arc<Node>) -> Result<(), PeerResponse> {
    let refused = |id, why: &str| {
        let member = node.label(id);
        PeerResponse::Refused(format!(
            "an encrypted archive needs its key on all members, and node {member} {why}"
        ))
    };
    let own = ArchiveKeys::from_env().map_err(|why| refused(node.id(), &format!("has none: {why}")))?;
    let status = node.raft_status();
    let is_sole_voter = status.voters.iter().all(|id| *id == node.id());
    let needs_all = !is_sole_voter || !logged_url(node).is_some_and(|url| is_encrypted(&url));
    let others = status.peers.into_keys().filter(|id| *id != node.id());
    let probes = others.map(async |id| (id, call(node, id, &PeerRequest::ArchiveKey, REQUEST_TIMEOUT).await));
    for (id, response) in join_all(probes).await {
        let why = match response {
            PeerResponse::ArchiveKey(Ok(first)) if first == own.first().fingerprint() => continue,
            PeerResponse::ArchiveKey(Ok(_)) => format!(
                "has another first key than node {}: give both the same {KEY_VARIABLE}, and restart them",
                node.label(node.id())
            ),
            PeerResponse::ArchiveKey(Err(why)) => format!("has none: {why}"),
            _ if needs_all => "doesn't respond: start it, or remove it".to_owned(),
            _ => continue,
        };
        return Err(refused(id, &why));
    }
    Ok(())
}
