//! Handles requests of other nodes, and this node's own requests while it leads.

use super::apps::{self, claims};
use super::client::{ATTEMPT_TIMEOUT, ServeLocally};
use super::discovery;
use super::fitness;
use super::handover;
use super::holders;
use super::leases;
use super::membership;
use super::message::{PeerRequest, PeerResponse, nonce};
use super::report;
use super::rotation;
use super::sampler;
use super::settings;
use super::vote_lending;
use crate::node::Node;
use crate::runtime::clock;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use quire_node_apps::claim::StandbyRank;
use quire_node_apps::data::RequestedPaths;
use quire_node_core::command::{Command, DbId};
use quire_node_core::leadership::Rank;
use quire_node_core::lease::Who;
use quire_node_core::lifecycle::Founder;
use quire_node_util::lock::lock;
use quire_raft::{Incarnation, LogPosition, NodeId, Peer, ProposeError, ServerState};
use quire_vfs::format::PageSize;
use quire_vfs::format::transaction::TxnId;
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Handles a peer's request, if the peer is permitted to send it.
pub async fn handle(node: &Arc<Node>, from: NodeId, request: PeerRequest) -> PeerResponse {
    if let Some(other) = request.claimed_sender().filter(|&id| id != from) {
        return PeerResponse::Refused(format!("node {from} can't send a request on behalf of node {other}"));
    }
    // A removed node may not know of its removal yet. Only the leader checks, as only it knows the newest members.
    let status = node.raft_status();
    let leads = status.leader == Some(node.id());
    if leads && request.is_for_members() && from != node.id() && !status.peers.contains_key(&from) {
        return PeerResponse::Refused(format!("node {from} is not a member of this cluster"));
    }
    if matches!(request, PeerRequest::ReadIndex { .. } | PeerRequest::Barrier) {
        // A reader on the requesting node waits for the entry that the response names.
        node.raft().notify_eagerly(from);
    }
    node.serve_locally(request).await
}

impl ServeLocally for Arc<Node> {
    fn serve_locally(&self, request: PeerRequest) -> BoxFuture<'_, PeerResponse> {
        Box::pin(async move { try_serve(self, request).await.unwrap_or_else(|refusal| refusal) })
    }
}

async fn try_serve(node: &Arc<Node>, request: PeerRequest) -> Result<PeerResponse, PeerResponse> {
    let command = match request {
        PeerRequest::Hello => {
            node.was_greeted.store(true, Ordering::Relaxed);
            let (me, lifecycle) = (&node.peer, node.lifecycle());
            let members = node.raft_status().peers;
            return Ok(PeerResponse::Hello {
                node_id: node.id(),
                initialized: node.raft().is_initialized(),
                raft_addr: me.raft_addr.clone(),
                http_addr: me.http_addr.clone(),
                busy: lifecycle.as_founder() != Founder::Empty || discovery::surviving_voter(node).is_some(),
                time: clock::unix_millis(),
                stopping: node.is_stopping(),
                archive: node.archive().url(),
                restore_from: node.config().restore_from.clone(),
                instance: node.archive().instance().to_owned(),
                name: node.config().node_name.clone(),
                profile: node.own_profile().into(),
                names: node.names.of(|id| members.contains_key(&id)).into_iter().collect(),
            });
        }
        PeerRequest::Join { node_id, raft_addr, http_addr, voter } => {
            // Changes of membership are boxed, as their futures nest deeper than the compiler allows in callers.
            membership::join(node, node_id, Peer { raft_addr, http_addr }, voter).boxed().await?;
            return Ok(PeerResponse::Index(0));
        }
        PeerRequest::MayJoin { node_id, raft_addr, http_addr } => {
            membership::may_join(node, node_id, Peer { raft_addr, http_addr }).await?;
            return Ok(PeerResponse::Index(Incarnation::encode(
                node.lifecycle().participation().incarnation,
            )));
        }
        PeerRequest::CheckAddress { node_id, raft_addr } => {
            return Ok(membership::check_address(node, node_id, &raft_addr).await);
        }
        PeerRequest::Announce { node_id, raft_addr, http_addr, voter, committed } => {
            if voter {
                *lock(&node.last_announcement) = Some((clock::now(), raft_addr.clone()));
            }
            let peer = Peer { raft_addr, http_addr };
            let committed = committed.map(|(term, leader, index)| LogPosition { term, leader, index });
            return Ok(membership::serve_announce(node, node_id, peer, voter, committed).boxed().await?);
        }
        PeerRequest::Remove { node_id } => {
            return Ok(membership::serve_remove(node, node_id).boxed().await?);
        }
        PeerRequest::LendVote { node_id } => {
            vote_lending::serve(node, node_id).await?;
            return Ok(PeerResponse::Index(0));
        }
        PeerRequest::StepDown { to } => {
            handover::step_down(node, to).boxed().await?;
            return Ok(PeerResponse::Index(0));
        }
        PeerRequest::Configure(change) => return settings::serve(node, change).await,
        PeerRequest::Witness { node_id } if node.raft().is_abandoned(node_id) => {
            return Ok(PeerResponse::NotMember);
        }
        PeerRequest::KnowsSettings | PeerRequest::Witness { .. } => return Ok(PeerResponse::Index(0)),
        PeerRequest::ArchiveKey => return Ok(super::archive_key::serve()),
        PeerRequest::KeyGeneration => return Ok(PeerResponse::Index(node.latest_key_generation())),
        PeerRequest::RotateKey(step) => return Ok(rotation::serve(node, step).await),
        PeerRequest::ExpectTransfer => {
            node.leadership().expect_leader_change();
            return Ok(PeerResponse::Index(0));
        }
        PeerRequest::Fitness { .. } if quire_vfs::fault::claims_fitness() => {
            return Ok(PeerResponse::Fitness(fitness::with_rank(node, Rank::Fit, "")));
        }
        PeerRequest::Fitness { probe } => {
            return Ok(PeerResponse::Fitness(fitness::as_successor(node, probe).await));
        }
        PeerRequest::Counters => return Ok(PeerResponse::Counters(sampler::counters(node))),
        PeerRequest::Holders { term } => return Ok(PeerResponse::Holders(holders::list(node, term))),
        PeerRequest::AwaitArchive { index } => {
            return match node.archive().wait(index, ATTEMPT_TIMEOUT.mul_f32(0.8)).await {
                true => Ok(PeerResponse::Index(index)),
                false => Err(PeerResponse::Unavailable(format!("entry {index} is not archived yet"))),
            };
        }
        PeerRequest::Claim {
            node_id,
            session,
            app,
            address,
            number,
            is_impaired,
            paths,
            difference,
            new_files,
        } => {
            let (who, rank) = (Who { node: node_id, session }, StandbyRank { is_impaired, difference });
            let paths = paths.map(|paths| RequestedPaths { paths, new_files, is_impaired });
            return claims::serve(node, who, &app, &address, number, rank, paths).await;
        }
        PeerRequest::GiveUp { node_id, session, app } => {
            let term = node.leadership().leading()?;
            node.claims.table(term).release(&app, Who { node: node_id, session });
            return Ok(PeerResponse::Index(0));
        }
        PeerRequest::Silence { term } => return Ok(PeerResponse::Silence(node.raft().silence_before(term))),
        PeerRequest::App { node_id, app, request } => {
            return apps::handle(node, node_id, &app, request).boxed().await;
        }
        PeerRequest::Apps => return Ok(PeerResponse::Apps(apps::report_with_imports(node).into())),
        PeerRequest::RepairArchive { database } => {
            node.leadership().leading()?;
            if node.registry().id_of(&database).is_none() || node.archive().url().is_none() {
                return Err(PeerResponse::Refused(format!("the cluster archives no database {database}")));
            }
            node.archive().update(|status| _ = status.damaged.entry(database).or_default());
            return Ok(PeerResponse::Index(0));
        }
        PeerRequest::Archive => {
            return Ok(PeerResponse::Report(json!(node.archive().status().filter(|_| leads(node)))));
        }
        PeerRequest::HasMet { writer, instance } => {
            return Ok(PeerResponse::Index(node.archive().has_met(writer, &instance).into()));
        }
        PeerRequest::ReadsArchive { from } => {
            if node.disk_fault().is_some() || node.raft_status().purged_index >= Some(from) {
                return Err(PeerResponse::Unavailable("this node can't take over the uploads".into()));
            }
            let status = node.archive().status().filter(|status| !status.has_failed());
            let age = status.and_then(|status| status.read_at).map(|at| at.elapsed().as_millis() as u64);
            return Ok(PeerResponse::Index(age.unwrap_or(u64::MAX)));
        }
        PeerRequest::Report { verification } => {
            return Ok(PeerResponse::Report(match verification {
                Some(index) => report::verification(node, index),
                None => report::progress(node).await,
            }));
        }
        PeerRequest::CreateDatabase { name, page_size } => {
            let invalid_size = || PeerResponse::Refused(format!("{page_size} is not a valid page size"));
            let page_size = PageSize::new(page_size).ok_or_else(invalid_size)?;
            quire_node_util::name::check(&name).map_err(|why| PeerResponse::Refused(why.to_string()))?;
            Command::CreateDatabase { name, page_size }
        }
        PeerRequest::DropDatabase { id } => Command::DropDatabase { database: DbId(id) },
        PeerRequest::DropEmptyDatabase { id } => return leases::drop_if_empty(node, DbId(id)).boxed().await,
        PeerRequest::Barrier => Command::Barrier { nonce: nonce() },
        PeerRequest::ReadIndex { confirm: false } => {
            node.leadership().leading()?;
            // Another node may have notified an app of entries that this node hasn't applied yet.
            return Ok(PeerResponse::Index(node.raft().announced_commit()));
        }
        PeerRequest::ReadIndex { confirm: true } => {
            return Ok(PeerResponse::Index(node.raft().read_barrier(ATTEMPT_TIMEOUT).await?));
        }
        PeerRequest::Void { database, transaction } => {
            Command::Void { database: DbId(database), transaction: TxnId(transaction) }
        }
        PeerRequest::Verify { files, scrub } => Command::Verify { files, scrub, nonce: nonce() },
    };
    match node.raft().propose(command.encode()).await {
        Ok(position) => Ok(PeerResponse::Index(position.index)),
        Err(ProposeError::NotLeader { leader }) => {
            Err(PeerResponse::NotLeader(leader.map(|(_, p)| p.raft_addr)))
        }
        Err(ProposeError::TooLarge { size, limit }) => {
            Err(PeerResponse::Refused(format!("the entry has {size} bytes, and the limit is {limit}")))
        }
        // Appending these entries twice is harmless, so the caller can retry after an unknown outcome.
        Err(error) => Err(PeerResponse::Unavailable(error.to_string())),
    }
}

fn leads(node: &Node) -> bool {
    node.raft_status().state == ServerState::Leader
}
