//! Dispatches requests from other nodes by their first byte.

use crate::events::{EventStore, exchange};
use crate::feed::member;
use crate::feed::store::Feeds;
use crate::sql::forward::{self, Forward, ForwardResponse};
use crate::sql::service::Service;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use quire_node_engine::cluster::leases;
use quire_node_engine::cluster::{PeerResponse, probe, serve};
use quire_node_engine::node::Node;
use quire_node_engine::transfer;
use quire_raft::{Bulk, NodeId, RequestHandler};
use std::sync::{Arc, OnceLock, Weak};

/// Serves requests from other nodes, once this node has started.
#[derive(Default)]
pub(crate) struct PeerHandler {
    node: OnceLock<Weak<Node>>,
    sql: OnceLock<Arc<Service>>,
    feeds: OnceLock<Arc<Feeds>>,
    events: OnceLock<Arc<EventStore>>,
}

impl PeerHandler {
    /// Called once the node has started.
    pub(crate) fn attach(&self, node: &Arc<Node>, events: Arc<EventStore>) {
        let _ = self.events.set(events);
        let _ = self.node.set(Arc::downgrade(node));
    }

    /// Called once SQL has started.
    pub(crate) fn attach_sql(&self, sql: Arc<Service>) {
        let _ = self.sql.set(sql);
    }

    /// Called once the change feeds have started.
    pub(crate) fn attach_feeds(&self, feeds: Arc<Feeds>) {
        let _ = self.feeds.set(feeds);
    }
}

impl RequestHandler for PeerHandler {
    fn handle(&self, from: NodeId, request: Bytes) -> BoxFuture<'static, Bytes> {
        let node = self.node.get().and_then(Weak::upgrade);
        let (sql, events) = (self.sql.get().cloned(), self.events.get().cloned());
        Box::pin(async move {
            if exchange::is_request(&request) {
                let served = node
                    .zip(events)
                    .and_then(|(node, events)| exchange::serve(&node, &events, from, &request));
                return served.unwrap_or_default();
            }
            if forward::is_request(&request) {
                return serve_sql(node, sql, from, &request).await.encode();
            }
            if forward::is_consent_request(&request) {
                // A node that is still starting has no pending requests, so it refuses consent.
                return sql.map_or_else(Bytes::new, |sql| sql.consent(from, &request));
            }
            if leases::is_lease_request(&request) {
                return match node {
                    Some(node) => leases::serve(&node, from, request).await,
                    None => leases::starting(),
                };
            }
            let response = match (node, serde_json::from_slice(&request)) {
                (None, _) => PeerResponse::Unavailable("the node is starting".into()),
                (Some(_), Err(error)) => PeerResponse::Refused(format!(
                    "node {from} sent a request that this version doesn't know; do all nodes run the same version? ({error})"
                )),
                (Some(node), Ok(request)) => serve::handle(&node, from, request).await,
            };
            probe::pad_response(&request, response.encode())
        })
    }

    /// A forwarded SQL request is cancelled when the node that sent it stops waiting.
    fn is_cancellable(&self, request: &[u8]) -> bool {
        forward::is_request(request)
    }

    fn bulk(&self, from: NodeId, mut stream: Bulk) -> BoxFuture<'static, ()> {
        let node = self.node.get().and_then(Weak::upgrade);
        let feeds = self.feeds.get().cloned();
        Box::pin(async move {
            let Some(node) = node else { return };
            match stream.recv().await {
                Ok(Some(request)) if member::is_request(&request) => {
                    member::serve(&node, feeds, from, &request, &mut stream).await;
                }
                Ok(Some(request)) => {
                    transfer::serve(
                        node.registry(),
                        node.machine().watch_dispatched(),
                        from,
                        request,
                        stream,
                    )
                    .await;
                }
                // The client is gone.
                Ok(None) | Err(_) => {}
            }
        })
    }
}

/// Runs another member's SQL request on the runtime for HTTP, not on Raft's.
async fn serve_sql(
    node: Option<Arc<Node>>,
    sql: Option<Arc<Service>>,
    from: NodeId,
    request: &Bytes,
) -> ForwardResponse {
    let not_leader = |why: &str| ForwardResponse::NotLeader(why.to_owned());
    let (Some(node), Some(sql)) = (node, sql) else { return not_leader("the node is starting") };
    if !node.raft_status().peers.contains_key(&from) {
        return not_leader(&format!("node {from} is not a member of this cluster"));
    }
    let Some(request) = Forward::decode(request) else {
        let body = format!(
            "node {from} sent a request that this version doesn't know; do all nodes run the same version?"
        );
        return ForwardResponse::Response { status: 500, retry: false, body: body.into() };
    };
    let work = sql.clone().threads.spawn(async move { sql.serve_forwarded(&node, from, request).await });
    // Dropping this future cancels the request.
    let _abort = AbortOnDrop(work.abort_handle());
    work.await.unwrap_or_else(|error| {
        let body = format!("outcome unknown: internal error: {error}").into();
        ForwardResponse::Response { status: 500, retry: false, body }
    })
}

struct AbortOnDrop(tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
