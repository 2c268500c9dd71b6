//! Changes the cluster's settings ([`quire_node_core::settings`]): on request, and for this node's flags.

use super::client::{ATTEMPT_TIMEOUT, LeaderError, call_leader, read_index};
use super::message::{PeerRequest, PeerResponse};
use super::{archive_key, pair, voters};
use crate::config::ConfigError;
use crate::config::shared::{SharedSettings, check_key};
use crate::node::Node;
use crate::node::confirmed;
use quire_node_core::command::Command;
use quire_node_core::faults::FaultCause;
use quire_node_core::settings::SettingChange;
use quire_node_core::voters::VOTERS;
use quire_node_util::text::hex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

/// Timeout for a change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_BACKOFF: Duration = Duration::from_secs(2);

/// Sends a change to the leader, and waits until the change is in effect on this node.
pub async fn change(node: &Arc<Node>, change: SettingChange) -> Result<(), LeaderError> {
    let index = call_leader(node, PeerRequest::Configure(change), CHANGE_TIMEOUT).await?;
    let late =
        |_| LeaderError::Unavailable("the change is committed, but this node has not applied it yet".into());
    timeout(CHANGE_TIMEOUT, node.wait_dispatched(index)).await.map_err(late)?;
    node.settings().refresh();
    Ok(())
}

/// The values in effect on this node, with the intended number of voters.
pub fn values(node: &Node) -> BTreeMap<String, String> {
    let mut values = node.settings().values();
    values.insert(VOTERS.into(), voters::intended(node).count.to_string());
    values
}

/// A setting's key or value is invalid. The message names the setting without the dashes of its flag.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.to_string().trim_start_matches("--"))]
pub struct InvalidSetting(ConfigError);

/// Fails unless a setting can have this value.
pub fn check(key: &str, value: Option<&str>) -> Result<(), InvalidSetting> {
    let checked = value.map_or_else(|| check_key(key), |value| SharedSettings::default().set(key, value));
    checked.map_err(InvalidSetting)
}

/// On the leader: appends a change.
pub(super) async fn serve(node: &Arc<Node>, change: SettingChange) -> Result<PeerResponse, PeerResponse> {
    if let SettingChange::Set { key, value } = &change
        && key == VOTERS
    {
        return Ok(PeerResponse::Index(voters::set(node, value.as_deref()).await?));
    }
    if let SettingChange::Set { key, value } = &change
        && node.config().ephemeral
        && key == "archive"
        && value.as_ref() != node.config().shared.get(key)
    {
        return Err(PeerResponse::Refused(
            "a node with --ephemeral keeps its archive, as its replacement looks for it there. To switch, see \
             `quire manual archive switch-the-archive-of-such-a-node`"
                .into(),
        ));
    }
    if change.witness() == Some(false) && pair::has_witness(node) {
        return Ok(PeerResponse::Index(pair::turn_off(node, change).await?));
    }
    if let Some(url) = change.archive()
        && archive_key::begins_encryption(node, url).map_err(PeerResponse::Refused)?
    {
        archive_key::check_members(node).await?;
    }
    let proposed = node.raft().propose(Command::Configure(change).encode()).await;
    let index = proposed.map_err(|error| PeerResponse::Unavailable(error.to_string()))?.index;
    node.wait_dispatched(index).await;
    Ok(PeerResponse::Index(index))
}

/// The operating system's random number generator failed.
#[derive(Debug, thiserror::Error)]
#[error("can't generate random numbers: {0}")]
pub struct RandomError(getrandom::Error);

/// A random id for an epoch.
pub fn epoch_id() -> Result<String, RandomError> {
    let mut id = [0; 16];
    getrandom::fill(&mut id).map_err(RandomError)?;
    Ok(hex(&id))
}

/// Puts changes of the cluster's settings into effect, for as long as the node runs.
pub async fn follow(node: Arc<Node>) {
    let (mut cluster, mut reported) = (node.settings().cluster(), Vec::new());
    // A replay passes through outdated values.
    node.wait_ready().await;
    loop {
        cluster.mark_unchanged();
        node.settings().refresh();
        node.context().set_lease_timeout(node.settings().get(|shared| shared.lease_timeout));
        let ignored = node.settings().ignored();
        ignored.iter().filter(|line| !reported.contains(*line)).for_each(|line| warn!("{line}"));
        reported = ignored;
        if cluster.changed().await.is_err() {
            return;
        }
    }
}

/// Proposes this node's flags, and an epoch when one is due, for as long as the node runs.
pub async fn propose_flags(node: Arc<Node>) {
    let mut cluster = node.settings().cluster();
    let mut last_refusal = String::new();
    loop {
        cluster.mark_unchanged();
        let task_node = node.clone();
        if let Ok(Err(error)) = node.context().on_thread(move || task_node.settings().store()).await {
            warn!("can't store the flags, so the next start may not detect changes to them: {error}");
        }
        if next_change(&node).is_none() {
            node.set_fault(FaultCause::RefusedFlag, None);
            last_refusal.clear();
            if cluster.changed().await.is_err() {
                return;
            }
        } else if let Err(why) = propose_next(&node).await {
            let message = format!("can't store this node's flags as cluster settings yet: {why}");
            if matches!(why, LeaderError::Refused(_)) && message != last_refusal {
                warn!("{message}");
                node.set_fault(FaultCause::RefusedFlag, Some(message.clone()));
                last_refusal = message;
            } else {
                debug!("{message}");
            }
            sleep(RETRY_BACKOFF).await;
        }
    }
}

fn next_change(node: &Node) -> Option<SettingChange> {
    let (settings, recovered) = (node.settings(), node.raft().recovered_at());
    if settings.cluster().borrow().needs_epoch(recovered) {
        let id = epoch_id().inspect_err(|why| warn!("can't begin a new epoch: {why}")).ok()?;
        return Some(SettingChange::Epoch { id, recovered });
    }
    settings.next_change()
}

async fn propose_next(node: &Arc<Node>) -> Result<(), LeaderError> {
    // The log may have the change already.
    let newest = confirmed::newest(node, read_index, Instant::now() + ATTEMPT_TIMEOUT).await;
    let index = newest.map_err(|why| LeaderError::Unavailable(why.to_string()))?;
    node.wait_dispatched(index).await;
    let Some(next) = next_change(node) else { return Ok(()) };
    let changed = change(node, next.clone()).await;
    if let Err(LeaderError::Refused(_)) = changed {
        node.settings().refused(&next);
    }
    changed?;
    node.settings().applied(&next);
    if let SettingChange::Set { key, .. } = next {
        info!("--{key} has changed since the last start, and is the cluster's setting now");
    }
    Ok(())
}
