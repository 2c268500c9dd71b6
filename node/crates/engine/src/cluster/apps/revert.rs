//! Keeps an app stopped for `quire app revert`. The revert is in the app's record ([`AppRevert`]), so it outlasts its
//! caller and the leader.

use super::claims::end_leases;
use super::{CHANGE_TIMEOUT, request, update};
use crate::cluster::client::{LeaderError, call_leader};
use crate::cluster::message::{AppRequest, PeerResponse, nonce};
use crate::node::Node;
use crate::runtime::clock;
use quire_node_apps::claim::ClaimResponse;
use quire_node_apps::record::AppRecord;
use quire_node_apps::revert::{AppRevert, RevertStep};
use quire_node_core::command::Command;
use quire_node_core::lease::{SessionId, Who};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for the app to finish its requests, exit, and store its files.
const STOP_TIMEOUT: Duration = Duration::from_secs(300);
const SUPERSEDED: &str = "another command has taken this revert over, or has removed the app";

pub(super) async fn serve(
    node: &Arc<Node>,
    app: &str,
    id: u64,
    step: RevertStep,
) -> Result<PeerResponse, PeerResponse> {
    match step {
        RevertStep::Check => Ok(PeerResponse::Index(0)),
        RevertStep::Begin(to) => update(node, app, |record| begin(record, app, id, to)).await,
        RevertStep::Fence => {
            let undo = fence(node, app).await?;
            update(node, app, |record| {
                let own = record.revert.as_mut().filter(|revert| revert.id == id).ok_or(SUPERSEDED)?;
                own.undo.get_or_insert(undo);
                Ok(())
            })
            .await
        }
        RevertStep::End => {
            let end = barrier(node, node.leadership().leading()?).await?;
            update(node, app, |record| {
                if record.revert.is_some_and(|revert| revert.id != id) {
                    return Err(SUPERSEDED.into());
                }
                record.finish_revert(end, node.machine().commit_clock().now());
                Ok(())
            })
            .await
        }
    }
}

fn begin(record: &mut AppRecord, app: &str, id: u64, to: u64) -> Result<(), String> {
    if record.target().is_some() {
        return Err(format!("{app} is moving; wait until that has ended"));
    }
    let undo = record.revert.and_then(|unfinished| unfinished.undo);
    if undo.is_some_and(|undo| to > undo) {
        return Err(format!("at entry {to}, {app} was only partly reverted"));
    }
    record.revert = Some(AppRevert { id, to, undo });
    Ok(())
}

/// Invalidates the app's last claim, once that is released or has expired. Returns an entry after all its commits.
async fn fence(node: &Arc<Node>, app: &str) -> Result<u64, PeerResponse> {
    let (term, who) = (node.leadership().leading()?, Who { node: node.id(), session: SessionId::MAX });
    let ClaimResponse::Reserved { before } = node.claims.table(term).request(app, who, "", clock::now())
    else {
        return Err(PeerResponse::Unavailable(format!("{app} hasn't stopped; stop its `quire run`")));
    };
    node.claims.table(term).release(app, who);
    if let Some(before) = before {
        end_leases(node, before).await;
    }
    barrier(node, term).await
}

/// Commits an entry that changes nothing, and returns its index.
async fn barrier(node: &Node, term: u64) -> Result<u64, PeerResponse> {
    let proposed = node.raft().propose_in_term(Command::Barrier { nonce: nonce() }.encode(), term).await;
    Ok(proposed.map_err(|error| PeerResponse::Unavailable(error.to_string()))?.index)
}

/// The caller's end of a revert. Dropping it leaves the app stopped.
#[derive(Debug)]
pub struct RevertHandle<'a> {
    node: &'a Arc<Node>,
    app: &'a str,
    id: u64,
}

impl<'a> RevertHandle<'a> {
    /// Begins a revert to an entry, or takes an unfinished one over.
    pub async fn begin(node: &'a Arc<Node>, app: &'a str, to: u64) -> Result<RevertHandle<'a>, LeaderError> {
        let handle = RevertHandle { node, app, id: nonce() };
        handle.send(RevertStep::Begin(to), CHANGE_TIMEOUT).await.map(|()| handle)
    }

    /// Waits until the app has stopped. Returns the entry that undoes the revert.
    pub async fn fence(&self) -> Result<u64, LeaderError> {
        self.send(RevertStep::Fence, STOP_TIMEOUT).await?;
        self.recorded().and_then(|revert| revert.undo).ok_or_else(|| LeaderError::Refused(SUPERSEDED.into()))
    }

    /// Lets the app start.
    pub async fn end(&self) -> Result<(), LeaderError> {
        self.send(RevertStep::End, CHANGE_TIMEOUT).await
    }

    /// The revert, for as long as it is this caller's.
    pub fn recorded(&self) -> Option<AppRevert> {
        self.node.app_record(self.app)?.revert.filter(|revert| revert.id == self.id)
    }

    /// Returns once the revert is no longer this caller's.
    pub async fn superseded(&self) -> LeaderError {
        let mut settings = self.node.settings().cluster();
        while self.recorded().is_some() && settings.changed().await.is_ok() {}
        LeaderError::Refused(SUPERSEDED.into())
    }

    async fn send(&self, step: RevertStep, limit: Duration) -> Result<(), LeaderError> {
        let &RevertHandle { node, app, id } = self;
        let index = call_leader(node, request(node, app, AppRequest::Revert(id, step)), limit).await?;
        let applied = timeout(CHANGE_TIMEOUT, node.wait_dispatched(index)).await;
        applied.map_err(|_| LeaderError::Unavailable("this node lags".into()))
    }
}
